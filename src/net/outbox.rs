//! Queues the outgoing Raft messages for one other server, so that sending never blocks the thread that runs
//! Raft.
//!
//! The other server may be slow or unreachable. The Raft thread therefore only adds messages to an
//! [`Outbox`], and the connection's async task writes them to the socket. To bound memory, the queue is
//! limited in bytes and in number of messages, counting the messages that the task is writing. Once the queue
//! has reached a limit, further messages are dropped, which is safe because Raft retransmits.
//!
//! When a follower's disk-writing thread has stored new entries, that thread itself sends the acknowledgement
//! to the leader. Queuing the acknowledgement would delay it until the async task has woken up. So as a fast
//! path, [`Outbox::push_now`] writes a message directly to the socket, without blocking. It does so only
//! while no other message is queued or being written, which keeps the messages in order.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::difference::DifferenceResponder;
use super::stream::Stream;
use crate::config::{PEER_QUEUE_BYTES_MAX, SNAPSHOT_PIECE_SIZE};
use crate::lock_order::{OUTBOX, Ordered};
use crate::raft::message::SnapshotData;
use crate::wire::raft::Encoded;

/// Maximum number of messages that may be queued for one server.
const PEER_QUEUE_MESSAGES_MAX: usize = 8192;
/// Maximum number of buffers in one vectored write. The kernel accepts at most 1024.
const PEER_WRITE_PIECES: usize = 256;

/// Tracks the outcome of a queued snapshot for its sender. The value is dropped when the snapshot has been
/// written or cannot be sent.
pub trait SnapshotCompletion: Send {
    /// Called when the snapshot has been written to the socket completely.
    fn sent(&mut self);
    /// Takes the object that responds to the follower's requests, if the snapshot is sent as a difference
    /// (see `difference.rs`). Returns `None` for an ordinary snapshot.
    fn take_answerer(&mut self) -> Option<Box<dyn DifferenceResponder>> {
        None
    }
}

/// The result of adding a message to an [`Outbox`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pushed {
    /// The message was queued or written.
    Queued,
    /// The queue is full and the message was dropped. This is the first drop since the queue became full.
    FirstDropped,
    /// The queue is still full, and this message was dropped too.
    Dropped,
}

/// A queued message.
struct QueuedMessage {
    encoded: Encoded,
    /// The number of bytes with which the message counts toward the queue's limit.
    charge: usize,
    ticket: Option<Box<dyn SnapshotCompletion>>,
}

#[derive(Default)]
struct OutboxState {
    messages: VecDeque<QueuedMessage>,
    /// Total size of the messages that are queued or being written. `count` is their number.
    bytes: usize,
    count: usize,
    /// Whether one of those messages is a snapshot.
    snapshot: bool,
    overflowing: bool,
    last_push: Option<Instant>,
    /// The connection to which other threads may write directly. `None` while there is no connection, and
    /// while the task is writing the handshake, which `count` does not include.
    connection: Option<Arc<Stream>>,
    /// Whether a thread is writing directly to the connection. The task takes no messages meanwhile, because
    /// queued messages must follow that write.
    is_written_to: bool,
    /// Whether the task has ended, so that queued messages would never be sent.
    closed: bool,
}

impl OutboxState {
    /// Begins a direct write and returns the connection, if no other message is queued or being written. The
    /// caller must then call [`Outbox::end_write`].
    fn begin_write(&mut self) -> Option<Arc<Stream>> {
        let is_free = self.count == 0 && !self.is_written_to;
        let connection = if is_free { self.connection.clone() } else { None };
        self.is_written_to |= connection.is_some();
        connection
    }

    /// Whether messages are queued and no direct write is in progress, so that the task may take them.
    fn is_ready(&self) -> bool {
        !self.messages.is_empty() && !self.is_written_to
    }
}

/// The queue of outgoing messages for one server.
///
/// # How the limits apply
///
/// * A message of any size is accepted as long as the queue is below its limits. Otherwise a large message
///   would never fit while small messages keep arriving. The overshoot costs no extra memory, because the
///   message shares its entries with the Raft log.
/// * The byte limit does not apply to messages without log entries, such as a heartbeat that follows a large
///   entry. A dropped message makes the server count as unreachable, so the leader would conclude that the
///   entry was lost, and would send it again.
/// * The content of a snapshot does not count, because at most one snapshot is queued, and it is read from
///   disk piece by piece while it is sent. Later messages wait behind the snapshot.
#[derive(Default)]
pub struct Outbox {
    state: Ordered<Mutex<OutboxState>, OUTBOX>,
    pushed: Notify,
    /// Whether a long message is in progress: the socket did not accept all of the task's last write, or a
    /// snapshot is being sent as a difference.
    pub is_stalled: AtomicBool,
}

impl Outbox {
    /// Adds a message to the queue, or drops the message if the queue is full.
    pub fn push(&self, encoded: Encoded) -> Pushed {
        self.queue(&mut self.state.lock(), encoded)
    }

    /// Writes a message directly to the socket if the queue is empty, which saves waking the task from
    /// another thread. Never blocks. If other messages are waiting, or the socket accepts only a part, the
    /// remainder is queued.
    ///
    /// Returns the message as an error if the outbox is closed.
    pub fn push_now(&self, encoded: Encoded) -> Result<Pushed, Encoded> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(encoded);
        }
        let connection = if encoded.snapshot.is_none() { state.begin_write() } else { None };
        let Some(connection) = connection else { return Ok(self.queue(&mut state, encoded)) };
        // Release the lock during the system call, because the Raft thread needs the lock to add messages.
        drop(state);
        let pieces = std::iter::once(&encoded.head).chain(&encoded.payloads);
        let slices: Vec<_> = pieces.map(|piece| IoSlice::new(piece)).collect();
        // Treat an error as nothing written. The task will get the same error and handle it.
        let sent = connection.write_now(&slices).unwrap_or(0);
        self.end_write(&connection, encoded, sent)
    }

    /// Ends a direct write that [`OutboxState::begin_write`] has begun. The socket has accepted `sent` bytes
    /// of `encoded`, and the remainder goes to the front of the queue.
    fn end_write(
        &self,
        connection: &Arc<Stream>,
        mut encoded: Encoded,
        sent: usize,
    ) -> Result<Pushed, Encoded> {
        let mut state = self.state.lock();
        state.is_written_to = false;
        state.last_push = Some(Instant::now());
        let is_complete = sent as u64 == encoded.size();
        let is_connected = state.connection.as_ref().is_some_and(|current| Arc::ptr_eq(current, connection));
        if state.closed && sent == 0 {
            return Err(encoded);
        }
        // If the connection was replaced after a partial write, drop the remainder. Half a message would be
        // invalid on the new connection.
        if !is_complete && (is_connected || sent == 0) {
            encoded.advance(sent);
            let charge = encoded.size() as usize;
            state.bytes += charge;
            state.count += 1;
            state.messages.push_front(QueuedMessage { encoded, charge, ticket: None });
        }
        if !state.messages.is_empty() {
            self.pushed.notify_one();
        }
        Ok(Pushed::Queued)
    }

    fn queue(&self, state: &mut OutboxState, encoded: Encoded) -> Pushed {
        state.last_push = Some(Instant::now());
        let has_entries = !encoded.payloads.is_empty();
        if has_entries && state.bytes >= PEER_QUEUE_BYTES_MAX || state.count >= PEER_QUEUE_MESSAGES_MAX {
            let first = !std::mem::replace(&mut state.overflowing, true);
            return if first { Pushed::FirstDropped } else { Pushed::Dropped };
        }
        state.overflowing &= state.bytes >= PEER_QUEUE_BYTES_MAX;
        let charge = encoded.size() as usize;
        self.put(state, QueuedMessage { encoded, charge, ticket: None });
        Pushed::Queued
    }

    /// Allows other threads to write directly to `connection`. Any message that is partly written on that
    /// connection must count in the queue, so that no direct write lands in the middle of it.
    pub fn attach(&self, connection: Arc<Stream>) {
        let mut state = self.state.lock();
        if !state.closed {
            state.connection = Some(connection);
        }
    }

    /// Closes the outbox and discards its messages. [`Outbox::push_now`] fails afterwards.
    pub fn close(&self) {
        // Set the flag first. In the opposite order, a message could be added between the two steps and would
        // stay in the queue.
        self.state.lock().closed = true;
        self.clear();
    }

    /// Adds a snapshot to the queue. If another snapshot is queued or being written, drops the new snapshot
    /// and its `ticket`.
    pub fn push_snapshot(&self, encoded: Encoded, ticket: Box<dyn SnapshotCompletion>) {
        let mut state = self.state.lock();
        state.last_push = Some(Instant::now());
        if state.snapshot {
            // Release the lock first, because dropping the ticket runs the sender's callback.
            drop(state);
            drop(ticket);
            return;
        }
        state.snapshot = true;
        let charge = encoded.head.len();
        self.put(&mut state, QueuedMessage { encoded, charge, ticket: Some(ticket) });
    }

    fn put(&self, state: &mut OutboxState, queued: QueuedMessage) {
        state.bytes += queued.charge;
        state.count += 1;
        state.messages.push_back(queued);
        self.pushed.notify_one();
    }

    /// Waits until [`Outbox::take`] has messages to return. This method is cancel safe.
    pub async fn ready(&self) {
        while !self.state.lock().is_ready() {
            self.pushed.notified().await;
        }
    }

    /// Waits until a connection is needed. Returns at once if a message was added within the last `recently`,
    /// and otherwise waits for the next message.
    pub async fn wanted(&self, recently: Duration) {
        let recent = self.state.lock().last_push.is_some_and(|at| at.elapsed() < recently);
        if !recent {
            self.ready().await;
        }
    }

    /// Moves the queued messages to `writing`, up to and including the first snapshot. `writing` must hold no
    /// other messages from the queue.
    pub fn take(&self, writing: &mut WriteBatch) {
        let mut state = self.state.lock();
        while writing.payload.is_none() && writing.difference.is_none() && state.is_ready() {
            let Some(queued) = state.messages.pop_front() else { break };
            writing.add(queued);
        }
    }

    /// Subtracts messages that have been written completely from the queue's size.
    fn written(&self, written: WrittenTotals) {
        let mut state = self.state.lock();
        // Saturate, because another thread may have cleared the outbox meanwhile. That is possible if the
        // task was started before the Raft thread, and so runs on another thread.
        state.bytes = state.bytes.saturating_sub(written.bytes);
        state.count = state.count.saturating_sub(written.count);
        state.snapshot &= !written.snapshot;
    }

    /// Discards all queued messages and forgets the connection. Returns whether any message was queued. The
    /// task must already have dropped the messages in its [`WriteBatch`].
    pub fn clear(&self) -> bool {
        let mut state = self.state.lock();
        let dropped = std::mem::take(&mut state.messages);
        state.bytes = 0;
        state.count = 0;
        state.snapshot = false;
        self.is_stalled.store(false, Ordering::Relaxed);
        let connection = state.connection.take();
        drop(state);
        drop(connection);
        !dropped.is_empty()
    }

    #[cfg(test)]
    pub fn bytes(&self) -> usize {
        self.state.lock().bytes
    }
}

/// Totals of the messages that one write to the socket has completed.
#[derive(Default)]
struct WrittenTotals {
    bytes: usize,
    count: usize,
    snapshot: bool,
}

/// The messages that the task has taken from the queue and is writing to the socket.
#[derive(Default)]
pub struct WriteBatch {
    pieces: VecDeque<Bytes>,
    messages: VecDeque<Remaining>,
    /// The content of a snapshot that has yet to be read. It belongs to the last message, and follows
    /// `pieces`.
    payload: Option<Payload>,
    /// A snapshot to send as a difference, once the other messages have been written.
    difference: Option<(Difference, Box<dyn DifferenceResponder>)>,
}

/// The message that offers a snapshot as a difference. It counts in the queue until the whole transfer has
/// ended.
pub struct Difference {
    /// The encoded message.
    pub head: Bytes,
    ticket: Option<Box<dyn SnapshotCompletion>>,
}

impl Difference {
    /// Removes the message from the queue's size and notifies its ticket. Called after the last response of
    /// the transfer was written.
    pub fn sent(self, outbox: &Outbox) {
        outbox.written(WrittenTotals { bytes: self.head.len(), count: 1, snapshot: true });
        if let Some(mut ticket) = self.ticket {
            ticket.sent();
        }
    }
}

/// The progress of one message in a [`WriteBatch`]. `size` is the number of bytes that are still to be
/// written.
struct Remaining {
    size: u64,
    charge: usize,
    /// How much the message adds to the queue's `count`: 0 for the handshake, and otherwise 1.
    count: usize,
    ticket: Option<Box<dyn SnapshotCompletion>>,
}

impl WriteBatch {
    /// Starts with `bytes`, the handshake of a new connection. The handshake does not count in the queue.
    pub fn greeting(bytes: Bytes) -> WriteBatch {
        let greeting = Remaining { size: bytes.len() as u64, charge: 0, count: 0, ticket: None };
        WriteBatch {
            pieces: VecDeque::from([bytes]),
            messages: VecDeque::from([greeting]),
            ..WriteBatch::default()
        }
    }

    fn add(&mut self, queued: QueuedMessage) {
        let QueuedMessage { encoded, charge, mut ticket } = queued;
        if let Some(answerer) = ticket.as_mut().and_then(|ticket| ticket.take_answerer()) {
            self.difference = Some((Difference { head: encoded.head, ticket }, answerer));
            return;
        }
        self.messages.push_back(Remaining { size: encoded.size(), charge, count: 1, ticket });
        self.pieces.push_back(encoded.head);
        self.pieces.extend(encoded.payloads);
        self.payload = encoded.snapshot.map(Payload::new);
    }

    /// Takes the pending difference, but only after all messages before it have been written.
    pub fn take_difference(&mut self) -> Option<(Difference, Box<dyn DifferenceResponder>)> {
        self.difference.take_if(|_| self.messages.is_empty())
    }

    /// Whether all ordinary messages have been written. A difference may still be pending.
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// If a snapshot is being sent and its previous piece has been written, reads the next piece on a
    /// blocking thread. After an error the message cannot be completed.
    pub async fn refill(&mut self) -> io::Result<()> {
        if !self.pieces.is_empty() || self.is_empty() {
            return Ok(());
        }
        let mut payload = self.payload.take().expect("a message without pieces has a payload to come");
        let read = tokio::task::spawn_blocking(move || payload.next().map(|piece| (piece, payload)));
        let (piece, payload) = read.await.map_err(io::Error::other)??;
        self.pieces.push_back(piece);
        self.payload = Some(payload).filter(|payload| payload.left > 0);
        Ok(())
    }

    /// Returns the buffers for the next vectored write, in order.
    pub fn slices(&self) -> Vec<IoSlice<'_>> {
        self.pieces.iter().take(PEER_WRITE_PIECES).map(|piece| IoSlice::new(piece)).collect()
    }

    /// Consumes the first `size` bytes, which the socket has accepted, and subtracts completed messages from
    /// the size of `outbox`.
    pub fn advance(&mut self, mut size: usize, outbox: &Outbox) {
        let mut written = WrittenTotals::default();
        while size > 0 {
            let piece = self.pieces.front_mut().expect("no more is written than there is");
            let here = size.min(piece.len());
            piece.advance(here);
            if piece.is_empty() {
                self.pieces.pop_front();
            }
            size -= here;
            self.count(here, &mut written);
        }
        outbox.written(written);
    }

    /// Records that `size` more bytes of the first message have been written. If that completes the message,
    /// adds it to `written`.
    fn count(&mut self, size: usize, written: &mut WrittenTotals) {
        let queued = self.messages.front_mut().expect("pieces are parts of messages");
        queued.size -= size as u64;
        if queued.size > 0 {
            return;
        }
        written.bytes += queued.charge;
        written.count += queued.count;
        if let Some(ticket) = &mut queued.ticket {
            written.snapshot = true;
            ticket.sent();
        }
        self.messages.pop_front();
    }
}

/// The content of a snapshot, which is read piece by piece while it is sent.
struct Payload {
    data: SnapshotData,
    /// The reader of the snapshot. `None` until the first piece is read.
    source: Option<Box<dyn Read + Send>>,
    left: u64,
}

impl Payload {
    fn new(data: SnapshotData) -> Payload {
        Payload { source: None, left: data.size(), data }
    }

    /// Reads the next piece, which blocks. Damage in a snapshot may be detected only at its end. So the last
    /// piece is returned only after the end was read without an error, and a damaged snapshot is never sent
    /// completely.
    fn next(&mut self) -> io::Result<Bytes> {
        let source = match &mut self.source {
            Some(source) => source,
            None => self.source.insert(self.data.open()?),
        };
        let size = self.left.min(SNAPSHOT_PIECE_SIZE as u64) as usize;
        let mut piece = vec![0; size];
        source.read_exact(&mut piece)?;
        self.left -= size as u64;
        if self.left == 0 && source.read(&mut [0])? > 0 {
            return Err(io::Error::other("the snapshot is larger than it was"));
        }
        Ok(piece.into())
    }
}

#[cfg(test)]
#[path = "outbox_test.rs"]
mod tests;
