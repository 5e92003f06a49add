//! Messages from another server, on a connection that it has opened with CONNECT. They are received in the
//! task that serves this connection.
//!
//! Messages are delivered in order, one at a time. Nothing is read during a delivery, so TCP slows down a
//! server that sends too fast. This side writes only during a [`difference`]; responses are sent on an
//! outgoing connection, see [`super::peer`].
//!
//! A snapshot is written to disk while it arrives. The node receives one snapshot at a time. Other
//! connections that bring one wait.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut, BytesMut};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::difference::{self, Asker};
use super::stream::Stream;
use crate::config::{CONTACT_PERIOD_MS, LARGE_ALLOCATION, SNAPSHOT_PIECE_SIZE};
use crate::raft::message::{InstallSnapshot, Message, SnapshotData};
use crate::wire::raft::{Head, MessageError};
use crate::wire::raft_decoder::{Decoded, MessageDecoder};

/// Time for which a snapshot may wait until another one is received and installed, in milliseconds. Then its
/// connection is closed, and the leader sends it again. It is longer than [`SNAPSHOT_SILENCE_MS`], so that an
/// interrupted transfer does not block others.
const SNAPSHOT_WAIT_MS: u64 = 15_000;
/// Interval at which a waiting snapshot checks whether it can begin, in milliseconds.
const SNAPSHOT_WAIT_STEP_MS: u64 = 50;
/// Time without data after which the transfer of a snapshot is aborted, in milliseconds, because it blocks
/// all others.
const SNAPSHOT_SILENCE_MS: u64 = 10_000;

/// Reason why no more messages arrive.
#[derive(Debug, thiserror::Error)]
pub enum Ended {
    /// The other server closed the connection after a complete message.
    #[error("closed by the other server")]
    Closed,
    /// The other server closed the connection within a message.
    #[error("closed by the other server in the middle of a message")]
    ClosedInMessage,
    /// The connection failed.
    #[error(transparent)]
    Failed(#[from] io::Error),
    /// The received data is not a valid message.
    #[error(transparent)]
    Malformed(#[from] MessageError),
    /// The node refuses the message.
    #[error("refused: {0}")]
    Refused(String),
    /// The snapshot could not be stored.
    #[error("a snapshot of {size} bytes was not received: {error}")]
    NotStored {
        /// Size of the snapshot in bytes.
        size: u64,
        /// Error of the system.
        error: io::Error,
    },
    /// The node is stopping and accepts no messages.
    #[error("this node is stopping")]
    NotTaken,
}

/// The receiver of the messages has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotTaken;

/// Storage for snapshots during their transfer.
pub trait SpoolSource: Send + Sync {
    /// Begins to store a snapshot of `size` bytes. Returns [`io::ErrorKind::WouldBlock`] while another one is
    /// stored. This and the methods of [`Spool`] block.
    fn begin(&self, size: u64) -> io::Result<Box<dyn Spool>>;

    /// Prepares to build an offered snapshot of `size` bytes in a spool, from a difference. Does not block.
    fn prepare_difference(&self, _: &InstallSnapshot, _size: u64, _: Box<dyn Spool>) -> Preparing<'_> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
}

/// Result of [`SpoolSource::prepare_difference`].
pub type Preparing<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn Asker>>> + Send + 'a>>;

/// Snapshot that is being received. Removed when dropped.
pub trait Spool: Send {
    /// Appends bytes.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Completes the snapshot after all bytes were written.
    fn finish(self: Box<Self>) -> io::Result<SnapshotData>;
}

/// Receives messages until the connection ends or a message is refused. `received` contains the bytes that
/// were read after CONNECT. The caller must close the stream.
///
/// * `check` is called for each message, and for a snapshot before its content is stored. It may refuse the
///   message.
/// * `hold` is called with the size of a message above [`LARGE_ALLOCATION`] while it arrives. It may refuse
///   the message.
/// * `arriving` is called every [`CONTACT_PERIOD_MS`] while a long message arrives.
/// * `deliver` gets each accepted message. The next one is read when its future has ended.
pub async fn receive<F, D>(
    stream: &Stream,
    received: BytesMut,
    spools: &Arc<dyn SpoolSource>,
    check: impl Fn(&Message) -> Result<(), String>,
    hold: impl Fn(u64) -> Result<(), String>,
    arriving: impl Fn() + Sync,
    mut deliver: F,
) -> Ended
where
    F: FnMut(Message) -> D,
    D: Future<Output = Result<(), NotTaken>>,
{
    if let Err(error) = stream.notice_dead_host() {
        return error.into();
    }
    let mut decoder = MessageDecoder::new(received);
    loop {
        let mut contact = Contact { since: Instant::now(), report: &arriving };
        let message = match next_message(stream, &mut decoder, spools, &check, &hold, &mut contact).await {
            Ok(message) => message,
            Err(ended) => return ended,
        };
        if deliver(message).await == Err(NotTaken) {
            return Ended::NotTaken;
        }
    }
}

/// Reporter of the parts of a long message.
struct Contact<'a> {
    /// Time at which the message began or was last reported.
    since: Instant,
    report: &'a (dyn Fn() + Sync),
}

impl Contact<'_> {
    /// Handles the arrival of some bytes while the message is incomplete.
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
    contact: &mut Contact<'_>,
) -> Result<Message, Ended> {
    loop {
        match decoder.next_message()? {
            Some(Decoded::Message(message)) => {
                check(&message).map_err(Ended::Refused)?;
                return Ok(message);
            }
            Some(Decoded::Snapshot(head)) => {
                check(head.message()).map_err(Ended::Refused)?;
                return receive_snapshot(stream, decoder, spools, head, contact).await;
            }
            None => contact.has_arrived(),
        }
        let size = decoder.size_announced();
        if size > LARGE_ALLOCATION as u64 {
            hold(size).map_err(Ended::Refused)?;
        }
        let is_first = decoder.is_between_messages();
        match read(stream, &mut decoder.space()).await? {
            0 if decoder.is_between_messages() => return Err(Ended::Closed),
            0 => return Err(Ended::ClosedInMessage),
            _ if is_first => contact.since = Instant::now(),
            _ => {}
        }
    }
}

async fn receive_snapshot(
    stream: &Stream,
    decoder: &mut MessageDecoder,
    spools: &Arc<dyn SpoolSource>,
    head: Head,
    contact: &mut Contact<'_>,
) -> Result<Message, Ended> {
    let size = head.payload_size();
    let not_stored = |error| Ended::NotStored { size, error };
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
                Ok(Ok(0)) => return Err(Ended::ClosedInMessage),
                Ok(read) => drop(read?),
                Err(_) => return Err(not_stored(io::Error::other("the other server has stopped sending"))),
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

/// Waits until no other snapshot is being received, then begins to store this one.
async fn begin(spools: &Arc<dyn SpoolSource>, size: u64) -> io::Result<Box<dyn Spool>> {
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
