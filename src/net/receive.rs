//! Reads Raft messages from a connection that another server has opened to this node.
//!
//! Connections between servers are one-way. This node only reads from such a connection, and sends its
//! responses over a second connection, which it opens itself ([`super::peer`]). The async task that serves
//! the incoming connection calls [`receive`], which decodes the messages and passes them to a callback, one
//! at a time. Nothing is read until the callback has finished, so TCP flow control slows down a sender that
//! is too fast, and memory stays bounded.
//!
//! A snapshot can be larger than memory, so it is written to a temporary file while it arrives. The node
//! receives only one snapshot at a time, and other connections that bring a snapshot wait.
//!
//! Instead of a whole snapshot, the leader may offer to send only the database pages that this node lacks.
//! This node then replies with hashes of its pages (see [`difference`]). That is the only case in which this
//! node writes to the incoming connection.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut, BytesMut};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::difference::{self, DifferenceRequester};
use super::stream::Stream;
use crate::config::{CONTACT_PERIOD_MS, LARGE_ALLOCATION, SNAPSHOT_PIECE_SIZE};
use crate::raft::message::{InstallSnapshot, Message, SnapshotData};
use crate::wire::raft::{MessageError, MessageHead};
use crate::wire::raft_decoder::{Decoded, MessageDecoder};

/// How long an incoming snapshot waits for another snapshot to be received and installed, in milliseconds.
/// After that its connection is closed, and the leader sends the snapshot again. The value exceeds
/// [`SNAPSHOT_SILENCE_MS`], so that a waiting snapshot outlasts a transfer that has stalled.
const SNAPSHOT_WAIT_MS: u64 = 15_000;
/// Interval at which a waiting snapshot checks whether its transfer can begin, in milliseconds.
const SNAPSHOT_WAIT_STEP_MS: u64 = 50;
/// A snapshot transfer is aborted if no data arrives for this many milliseconds, because it blocks all other
/// transfers.
const SNAPSHOT_SILENCE_MS: u64 = 10_000;

/// The reason why [`receive`] has returned.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveEnd {
    /// The other server closed the connection after a complete message.
    #[error("closed by the other node")]
    Closed,
    /// The other server closed the connection in the middle of a message.
    #[error("closed by the other node in the middle of a message")]
    ClosedInMessage,
    /// Reading from the connection failed.
    #[error(transparent)]
    Failed(#[from] io::Error),
    /// The received data is not a valid message.
    #[error(transparent)]
    Malformed(#[from] MessageError),
    /// A check of this node has refused a message, for the given reason.
    #[error("refused: {0}")]
    Refused(String),
    /// A snapshot could not be received or stored.
    #[error("a snapshot of {size} bytes was not received: {error}")]
    NotStored {
        /// The size of the snapshot in bytes.
        size: u64,
        /// The underlying error.
        error: io::Error,
    },
    /// The node is stopping and accepts no messages.
    #[error("this node is stopping")]
    NotTaken,
}

/// The error with which the `deliver` callback of [`receive`] says that the node accepts no more messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotTaken;

/// Provides temporary storage for snapshots while they are being received.
pub trait SpoolSource: Send + Sync {
    /// Begins to store a snapshot of `size` bytes. Fails with [`io::ErrorKind::WouldBlock`] while another
    /// snapshot is being stored. This method and those of [`SnapshotSpool`] may block.
    fn begin(&self, size: u64) -> io::Result<Box<dyn SnapshotSpool>>;

    /// Prepares to receive the offered snapshot of `size` bytes as a difference, and to assemble it in the
    /// given spool. Must not block. The default implementation fails with [`io::ErrorKind::Unsupported`].
    fn prepare_difference(
        &self,
        _: &InstallSnapshot,
        _size: u64,
        _: Box<dyn SnapshotSpool>,
    ) -> Preparing<'_> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
}

/// The future that [`SpoolSource::prepare_difference`] returns. It yields the follower's side of the
/// transfer.
pub type Preparing<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn DifferenceRequester>>> + Send + 'a>>;

/// The temporary storage of one snapshot that is being received. Dropping it deletes the partial snapshot.
pub trait SnapshotSpool: Send {
    /// Appends `bytes` to the snapshot.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Appends `bytes`, which have arrived compressed as an LZ4 block. The spool may store that block.
    fn write_compressed(&mut self, bytes: &[u8], _block: &[u8]) -> io::Result<()> {
        self.write(bytes)
    }
    /// Completes the snapshot after all its bytes have been written.
    fn finish(self: Box<Self>) -> io::Result<SnapshotData>;
}

/// Receives messages until the connection ends or a message is refused, and returns the reason. The caller
/// must then close the stream.
///
/// `received` contains the bytes that were already read after the CONNECT request. The callbacks are:
///
/// * `check` is called for each message, and may refuse it. For a snapshot it is called before the content is
///   stored.
/// * `hold` is called with the announced size of a message that is larger than [`LARGE_ALLOCATION`], while
///   the message arrives. It may refuse the message.
/// * `arriving` is called at most every [`CONTACT_PERIOD_MS`] while a long message arrives, as a sign that
///   the sender is alive.
/// * `deliver` gets each accepted message. The next message is read only after its future has completed.
pub async fn receive<F, D>(
    stream: &Stream,
    received: BytesMut,
    spools: &Arc<dyn SpoolSource>,
    check: impl Fn(&Message) -> Result<(), String>,
    hold: impl Fn(u64) -> Result<(), String>,
    arriving: impl Fn() + Sync,
    mut deliver: F,
) -> ReceiveEnd
where
    F: FnMut(Message) -> D,
    D: Future<Output = Result<(), NotTaken>>,
{
    if let Err(error) = stream.notice_dead_host() {
        return error.into();
    }
    let mut decoder = MessageDecoder::new(received);
    loop {
        let mut contact = ProgressReporter { since: Instant::now(), report: &arriving };
        let message = match next_message(stream, &mut decoder, spools, &check, &hold, &mut contact).await {
            Ok(message) => message,
            Err(ended) => return ended,
        };
        if deliver(message).await == Err(NotTaken) {
            return ReceiveEnd::NotTaken;
        }
    }
}

/// Reports at a limited rate that parts of a long message keep arriving.
struct ProgressReporter<'a> {
    /// When the message began to arrive, or when its progress was last reported.
    since: Instant,
    report: &'a (dyn Fn() + Sync),
}

impl ProgressReporter<'_> {
    /// Records that more bytes of an incomplete message have arrived, and reports that if a report is due.
    fn has_arrived(&mut self) {
        if self.since.elapsed() >= Duration::from_millis(CONTACT_PERIOD_MS) {
            self.since = Instant::now();
            (self.report)();
        }
    }
}

async fn next_message(
    stream: &Stream,
    decoder: &mut MessageDecoder,
    spools: &Arc<dyn SpoolSource>,
    check: impl Fn(&Message) -> Result<(), String>,
    hold: impl Fn(u64) -> Result<(), String>,
    contact: &mut ProgressReporter<'_>,
) -> Result<Message, ReceiveEnd> {
    loop {
        match decoder.next_message()? {
            Some(Decoded::Message(message)) => {
                check(&message).map_err(ReceiveEnd::Refused)?;
                return Ok(message);
            }
            Some(Decoded::Snapshot(head)) => {
                check(head.message()).map_err(ReceiveEnd::Refused)?;
                return receive_snapshot(stream, decoder, spools, head, contact).await;
            }
            None => contact.has_arrived(),
        }
        let size = decoder.size_announced();
        if size > LARGE_ALLOCATION as u64 {
            hold(size).map_err(ReceiveEnd::Refused)?;
        }
        let is_first = decoder.is_between_messages();
        match read(stream, &mut decoder.space()).await? {
            0 if decoder.is_between_messages() => return Err(ReceiveEnd::Closed),
            0 => return Err(ReceiveEnd::ClosedInMessage),
            _ if is_first => contact.since = Instant::now(),
            _ => {}
        }
    }
}

async fn receive_snapshot(
    stream: &Stream,
    decoder: &mut MessageDecoder,
    spools: &Arc<dyn SpoolSource>,
    head: MessageHead,
    contact: &mut ProgressReporter<'_>,
) -> Result<Message, ReceiveEnd> {
    let size = head.payload_size();
    let not_stored = |error| ReceiveEnd::NotStored { size, error };
    if let Some(offer) = head.offer() {
        if !decoder.is_between_messages() {
            return Err(not_stored(difference::unrequested()));
        }
        let preparing = async { spools.prepare_difference(offer, size, begin(spools, size).await?).await };
        let data = difference::ask_all(stream, preparing, || contact.has_arrived()).await;
        return Ok(head.complete_with_snapshot(data.map_err(not_stored)?));
    }
    let mut spool = begin(spools, size).await.map_err(not_stored)?;
    let mut left = size;
    let mut piece = decoder.take(left);
    while left > 0 {
        let full = left.min(SNAPSHOT_PIECE_SIZE as u64) as usize;
        piece.reserve(full.saturating_sub(piece.len()));
        while piece.len() < full {
            let room = full - piece.len();
            let silence = Duration::from_millis(SNAPSHOT_SILENCE_MS);
            match timeout(silence, read(stream, &mut (&mut piece).limit(room))).await {
                Ok(Ok(0)) => return Err(ReceiveEnd::ClosedInMessage),
                Ok(Ok(_)) => {}
                Ok(Err(error)) => return Err(error.into()),
                Err(_) => return Err(not_stored(io::Error::other("the other node has stopped sending"))),
            }
        }
        left -= piece.len() as u64;
        contact.has_arrived();
        let written = spawn_blocking(move || {
            spool.write(&piece)?;
            piece.clear();
            Ok((spool, piece))
        });
        (spool, piece) = written.await.map_err(io::Error::other).and_then(|done| done).map_err(not_stored)?;
    }
    let finished = spawn_blocking(move || spool.finish());
    let data = finished.await.map_err(io::Error::other).and_then(|done| done).map_err(not_stored)?;
    Ok(head.complete_with_snapshot(data))
}

/// Waits until no other snapshot is being received, for at most [`SNAPSHOT_WAIT_MS`], and then begins to
/// store this snapshot.
async fn begin(spools: &Arc<dyn SpoolSource>, size: u64) -> io::Result<Box<dyn SnapshotSpool>> {
    for _ in 0..SNAPSHOT_WAIT_MS / SNAPSHOT_WAIT_STEP_MS {
        let spools = spools.clone();
        match spawn_blocking(move || spools.begin(size)).await.map_err(io::Error::other)? {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            begun => return begun,
        }
        sleep(Duration::from_millis(SNAPSHOT_WAIT_STEP_MS)).await;
    }
    Err(io::Error::other("another one is still being received or installed"))
}

async fn read(stream: &Stream, buffer: &mut impl BufMut) -> io::Result<usize> {
    loop {
        stream.readable().await?;
        match stream.try_read_all(buffer) {
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            done => return done,
        }
    }
}

#[cfg(test)]
#[path = "receive_test.rs"]
mod tests;
