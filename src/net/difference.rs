//! Dialogue in which a snapshot is sent as a difference. It follows the message Difference on the leader's
//! connection, and is the only time at which the follower writes there. `db::difference` has the content of
//! the frames. The tasks of the Raft thread only move them; all work on them runs on a blocking thread.
//!
//! ```text
//! frame    u32 size | content
//! ```
//!
//! The leader answers each frame with one. A follower that is not ready yet sends empty frames and gets empty
//! ones back, so that both know that the other lives. After the last answer, messages go on as before. Every
//! failure ends the connection.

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

/// Largest frame in bytes: a batch of pages that cannot be compressed fits with room to spare.
const FRAME_SIZE_MAX: usize = 2 << 20;
/// Time without a byte, or for writing one frame, after which the dialogue fails.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Time for which a leader waits until the follower is ready, which may have to apply its whole log.
const PREPARATION_MAX: Duration = Duration::from_secs(600);

/// Leader's side of the dialogue.
pub trait Answerer: Send {
    /// Returns the answer to a request. Blocks.
    fn answer(&mut self, request: &[u8]) -> io::Result<Vec<u8>>;
    /// Whether no further request follows.
    fn is_complete(&self) -> bool;
}

/// Follower's side of the dialogue. No request is empty.
pub trait Asker: Send {
    /// Returns the first request.
    fn first_request(&self) -> Vec<u8>;
    /// Takes the answer to the oldest request, and returns further requests. Blocks.
    fn accept(&mut self, answer: &[u8]) -> io::Result<Vec<Vec<u8>>>;
    /// Completes the snapshot after all requests were answered. Blocks.
    fn finish(self: Box<Self>) -> io::Result<SnapshotData>;
}

/// Sends the message `head`, and answers the requests that follow. Calls `heard` when bytes arrive.
pub(super) async fn answer_all(
    stream: &Stream,
    head: &[u8],
    mut answerer: Box<dyn Answerer>,
    mut heard: impl FnMut(),
) -> io::Result<()> {
    within_silence(stream.write_all(head)).await?;
    let begin = Instant::now();
    while !answerer.is_complete() {
        let request = read_frame(stream, &mut heard).await?;
        let mut answer = Vec::new();
        if !request.is_empty() {
            (answer, answerer) = blocking(move || Ok((answerer.answer(&request)?, answerer))).await?;
        } else if begin.elapsed() > PREPARATION_MAX {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the other server does not get ready"));
        }
        write_frame(stream, &answer).await?;
    }
    // It may have the last references to many pages, and freeing them takes time.
    spawn_blocking(move || drop(answerer));
    Ok(())
}

/// Asks for a snapshot as soon as `preparing` has ended. Calls `heard` when bytes arrive.
pub(super) async fn ask_all(
    stream: &Stream,
    preparing: impl Future<Output = io::Result<Box<dyn Asker>>>,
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

/// Returns the error for bytes that answer no request.
pub(super) fn unrequested() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the other server has answered before it was asked")
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

async fn within_silence(step: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    let silent = |_| io::Error::new(io::ErrorKind::TimedOut, "the other server has fallen silent");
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

/// Reads exactly these bytes, because those after the last frame belong to the next message.
async fn fill(stream: &Stream, mut rest: &mut [u8], heard: &mut impl FnMut()) -> io::Result<()> {
    while rest.has_remaining_mut() {
        within_silence(stream.readable()).await?;
        match stream.try_read(&mut rest) {
            Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "closed by the other server")),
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

    impl Answerer for Countdown {
        fn answer(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
            self.0 -= 1;
            Ok(vec![request[0]; FRAME_SIZE_MAX])
        }

        fn is_complete(&self) -> bool {
            self.0 == 0
        }
    }

    impl Asker for Countdown {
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
            Ok(Box::new(Countdown(3)) as Box<dyn Asker>)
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
