//! Carries the requests and responses of a snapshot transfer that sends only the pages that differ from the
//! follower's.
//!
//! A follower that is too far behind needs a snapshot, but often has most of its pages already. So the leader
//! can offer the snapshot with a `Difference` message. Much as in rsync, the follower then sends hashes of
//! its pages, and the leader responds with the pages that differ. `db::replication::difference` computes the
//! content of these requests and responses, and this module only transports them.
//!
//! Connections between servers are normally one-way. This exchange runs on the connection that the leader has
//! opened, directly after the `Difference` message, and is the only time that the follower writes to that
//! connection. Both sides send frames:
//!
//! ```text
//! frame    u32 size, little-endian | content
//! ```
//!
//! The leader sends one response for each request, in order. Before its first request, the follower applies
//! the committed entries in its log, so that it does not fetch pages that it can produce itself. That may
//! take long. Meanwhile the follower sends empty frames and gets empty frames back, so that each side knows
//! that the other is alive. After the last response, the connection carries Raft messages again. Any failure
//! closes the connection.
//!
//! These functions run as tasks on the thread that runs Raft, which must never block. So they hand all
//! hashing and disk I/O to a blocking thread.

use std::future::Future;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::BufMut;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::framed::TryRead;
use super::stream::Stream;
use crate::config::CONTACT_PERIOD_MS;
use crate::raft::message::SnapshotData;

/// Maximum size of a frame in bytes. A batch of incompressible pages fits with room to spare.
const FRAME_SIZE_MAX: usize = 2 << 20;
/// The transfer fails if no byte arrives for this long, or if writing one frame takes this long.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long the leader waits for the follower's first request if the databases are small. The follower may
/// have to apply its whole log first. The follower itself stops waiting when that work stalls, so this limit
/// matters only if the follower is faulty.
const PREPARATION_BASE: Duration = Duration::from_secs(600);
/// The leader waits one second more than [`PREPARATION_BASE`] for each this many bytes of the snapshot.
const PREPARATION_BYTES_PER_S: u64 = 1 << 20;

/// The leader's side of a transfer, which computes the responses.
pub trait DifferenceResponder: Send {
    /// Returns the response to `request`. May block.
    fn answer(&mut self, request: &[u8]) -> io::Result<Vec<u8>>;
    /// Whether the last request has been answered.
    fn is_complete(&self) -> bool;
    /// Returns the uncompressed size of the whole snapshot in bytes.
    fn snapshot_bytes(&self) -> u64;
}

/// The follower's side of a transfer, which computes the requests and assembles the snapshot. A request must
/// not be empty, because an empty frame is a keepalive.
pub trait DifferenceRequester: Send {
    /// Returns the request that starts the transfer.
    fn first_request(&self) -> Vec<u8>;
    /// Processes the response to the oldest outstanding request, and returns any further requests to send.
    /// May block.
    fn accept(&mut self, answer: &[u8]) -> io::Result<Vec<Vec<u8>>>;
    /// Completes the snapshot after all requests have been answered. May block.
    fn finish(self: Box<Self>) -> io::Result<SnapshotData>;
}

/// Runs the leader's side: sends `head`, the encoded `Difference` message, and responds to the follower's
/// requests. Calls `heard` whenever bytes arrive.
pub(super) async fn answer_all(
    stream: &Stream,
    head: &[u8],
    mut answerer: Box<dyn DifferenceResponder>,
    mut heard: impl FnMut(),
) -> io::Result<()> {
    within_silence(stream.write_all(head)).await?;
    let begin = Instant::now();
    let preparation_max =
        PREPARATION_BASE + Duration::from_secs(answerer.snapshot_bytes() / PREPARATION_BYTES_PER_S);
    while !answerer.is_complete() {
        let request = read_frame(stream, &mut heard).await?;
        let mut answer = Vec::new();
        if !request.is_empty() {
            (answer, answerer) = blocking(move || Ok((answerer.answer(&request)?, answerer))).await?;
        } else if begin.elapsed() > preparation_max {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the other node does not get ready"));
        }
        write_frame(stream, &answer).await?;
    }
    // Drop the answerer on a blocking thread. It may hold the last references to many pages, and freeing
    // those takes time.
    spawn_blocking(move || drop(answerer));
    Ok(())
}

/// Runs the follower's side: exchanges keepalives until `preparing` has completed, then sends the requests,
/// and returns the assembled snapshot. Calls `heard` whenever bytes arrive.
pub(super) async fn ask_all(
    stream: &Stream,
    preparing: impl Future<Output = io::Result<Box<dyn DifferenceRequester>>>,
    mut heard: impl FnMut(),
) -> io::Result<SnapshotData> {
    let mut preparing = pin!(preparing);
    let mut asker = loop {
        if let Ok(prepared) = timeout(Duration::from_millis(CONTACT_PERIOD_MS), &mut preparing).await {
            break prepared?;
        }
        write_frame(stream, &[]).await?;
        if !read_frame(stream, &mut heard).await?.is_empty() {
            return Err(unrequested());
        }
    };
    let mut requests = vec![asker.first_request()];
    let mut unanswered = 1;
    while unanswered > 0 {
        for request in &requests {
            write_frame(stream, request).await?;
        }
        let answer = read_frame(stream, &mut heard).await?;
        (requests, asker) = blocking(move || Ok((asker.accept(&answer)?, asker))).await?;
        unanswered = unanswered - 1 + requests.len();
    }
    blocking(move || asker.finish()).await
}

/// Returns the error for a leader that has sent data for which there was no request.
pub(super) fn unrequested() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the other node has answered before it was asked")
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

async fn within_silence(step: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    let silent = |_| io::Error::new(io::ErrorKind::TimedOut, "the other node has fallen silent");
    timeout(SILENCE_MAX, step).await.map_err(silent)?
}

async fn write_frame(stream: &Stream, content: &[u8]) -> io::Result<()> {
    let frame = [&(content.len() as u32).to_le_bytes(), content].concat();
    within_silence(stream.write_all(&frame)).await
}

async fn read_frame(stream: &Stream, heard: &mut impl FnMut()) -> io::Result<Vec<u8>> {
    let mut size = [0; 4];
    fill(stream, &mut size, heard).await?;
    let size = u32::from_le_bytes(size) as usize;
    if size > FRAME_SIZE_MAX {
        let text = format!("a frame of {size} bytes is larger than the limit of {FRAME_SIZE_MAX} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let mut content = vec![0; size];
    fill(stream, &mut content, heard).await?;
    Ok(content)
}

/// Fills `rest` from the stream. Never reads ahead, because the bytes after the last frame belong to the next
/// Raft message.
async fn fill(stream: &Stream, mut rest: &mut [u8], heard: &mut impl FnMut()) -> io::Result<()> {
    while rest.has_remaining_mut() {
        within_silence(stream.readable()).await?;
        match stream.try_read(&mut rest) {
            Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "closed by the other node")),
            Ok(_) => heard(),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::stream::Detached;
    use bytes::Bytes;
    use std::os::unix::net::UnixStream;

    /// Side that counts its frames down.
    struct Countdown(u8);

    impl DifferenceResponder for Countdown {
        fn answer(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
            self.0 -= 1;
            Ok(vec![request[0]; FRAME_SIZE_MAX])
        }

        fn is_complete(&self) -> bool {
            self.0 == 0
        }

        fn snapshot_bytes(&self) -> u64 {
            0
        }
    }

    impl DifferenceRequester for Countdown {
        fn first_request(&self) -> Vec<u8> {
            vec![3]
        }

        fn accept(&mut self, answer: &[u8]) -> io::Result<Vec<Vec<u8>>> {
            assert!(answer == vec![self.0; FRAME_SIZE_MAX]);
            self.0 -= 1;
            Ok(if self.0 == 2 { vec![vec![2], vec![1]] } else { Vec::new() })
        }

        fn finish(self: Box<Self>) -> io::Result<SnapshotData> {
            assert_eq!(self.0, 0);
            Ok(SnapshotData::new(Bytes::new()))
        }
    }

    fn pair() -> [Stream; 2] {
        <[_; 2]>::from(UnixStream::pair().unwrap()).map(|end| {
            end.set_nonblocking(true).unwrap();
            Detached::Unix(end).attach().unwrap()
        })
    }

    #[tokio::test]
    async fn a_follower_keeps_contact_until_it_is_ready_and_leaves_the_next_message_unread() {
        let [leader, follower] = pair();
        let contact = tokio::sync::Notify::new();
        let preparing = async {
            contact.notified().await;
            Ok(Box::new(Countdown(3)) as Box<dyn DifferenceRequester>)
        };
        let leading = async {
            answer_all(&leader, &[], Box::new(Countdown(3)), || {}).await?;
            write_frame(&leader, b"next").await
        };
        tokio::try_join!(leading, ask_all(&follower, preparing, || contact.notify_one())).unwrap();
        assert_eq!(read_frame(&follower, &mut || {}).await.unwrap(), b"next");
    }

    #[tokio::test]
    async fn a_frame_that_is_too_large_cut_off_or_not_requested_ends_the_dialogue() {
        for (bytes, words) in
            [(&[255; 4][..], "larger than"), (&[2, 0, 0, 0, 7], "closed"), (&[1, 0, 0, 0, 7], "was asked")]
        {
            let [leader, follower] = pair();
            leader.write_all(bytes).await.unwrap();
            rustix::net::shutdown(&leader, rustix::net::Shutdown::Write).unwrap();
            let error = ask_all(&follower, std::future::pending(), || {}).await.unwrap_err();
            assert!(error.to_string().contains(words), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_follower_is_given_up() {
        let [leader, _follower] = pair();
        let error = answer_all(&leader, &[], Box::new(Countdown(1)), || {}).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
