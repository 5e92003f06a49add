//! Queue of messages to one server. The Raft thread adds messages, and a task writes them to the socket. The
//! queue is limited in bytes and in messages, including those that the task is writing. Other threads write
//! to the socket themselves while the queue is empty: [`Outbox::push_now`].
//!
//! A message is accepted if the queue is below its limits, whatever the size of the message. Otherwise a
//! large message would never fit while small ones keep arriving. Its payload is shared with the log, so it
//! takes no additional memory. Snapshots do not count, because there is at most one. A snapshot is read from
//! disk while it is written to the socket, and later messages wait behind it.
//!
//! Messages without entries are limited only by their number. If a heartbeat behind a large entry were
//! dropped, the leader would take the entry for lost and send it again.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::difference::Answerer;
use super::stream::Stream;
use crate::config::{PEER_QUEUE_BYTES_MAX, SNAPSHOT_PIECE_SIZE};
use crate::lock_order::{OUTBOX, Ordered};
use crate::raft::message::SnapshotData;
use crate::wire::raft::Encoded;

/// Largest number of messages that wait to be sent to one server.
const PEER_QUEUE_MESSAGES_MAX: usize = 8192;
/// Largest number of buffers in one write to another server's socket. The kernel accepts at most 1024.
const PEER_WRITE_PIECES: usize = 256;

/// Observer of a snapshot in the queue. Dropped when the snapshot was written or cannot be sent.
pub trait Ticket: Send {
    /// The snapshot was written to the socket completely.
    fn sent(&mut self);
    /// Takes the leader's side of the dialogue, if the snapshot is sent as a difference.
    fn take_answerer(&mut self) -> Option<Box<dyn Answerer>> {
        None
    }
}

/// Result of adding a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pushed {
    /// The message was added.
    Queued,
    /// The message was dropped. The previous one was not.
    FirstDropped,
    /// The message was dropped, and so was the previous one.
    Dropped,
}

struct Parcel {
    encoded: Encoded,
    /// Size with which the message counts in the queue, in bytes.
    charge: usize,
    ticket: Option<Box<dyn Ticket>>,
}

#[derive(Default)]
struct Queue {
    parcels: VecDeque<Parcel>,
    /// Size and number of the messages that are queued or being written.
    bytes: usize,
    count: usize,
    /// Whether one of them is a snapshot.
    snapshot: bool,
    overflowing: bool,
    last_push: Option<Instant>,
    /// Connection that threads may write to. `None` while there is none, and while the task writes something
    /// that is not counted above.
    connection: Option<Arc<Stream>>,
    /// Whether a thread writes to the connection. The task takes no messages meanwhile, because they must
    /// follow that write.
    is_written_to: bool,
    /// Whether the task has ended, so that messages would never be sent.
    closed: bool,
}

impl Queue {
    /// Returns the connection if a thread may write to it, which requires that no other message is queued or
    /// being written. The thread must then call [`Outbox::end_write`].
    fn begin_write(&mut self) -> Option<Arc<Stream>> {
        let is_free = self.count == 0 && !self.is_written_to;
        let connection = if is_free { self.connection.clone() } else { None };
        self.is_written_to |= connection.is_some();
        connection
    }

    /// Whether the task can take messages.
    fn is_ready(&self) -> bool {
        !self.parcels.is_empty() && !self.is_written_to
    }
}

/// Queue of messages to one server.
#[derive(Default)]
pub struct Outbox {
    state: Ordered<Mutex<Queue>, OUTBOX>,
    pushed: Notify,
    /// Whether the socket had no room for the rest of what the task wrote last.
    pub is_stalled: AtomicBool,
}

impl Outbox {
    /// Adds a message, or drops it if the queue is full.
    pub fn push(&self, encoded: Encoded) -> Pushed {
        self.queue(&mut self.state.lock(), encoded)
    }

    /// Writes a message to the socket immediately if the queue is empty. Adds it to the queue if the socket
    /// does not take all of it. This saves waking the task when another thread sends. Returns the message as
    /// an error if the outbox is closed.
    pub fn push_now(&self, encoded: Encoded) -> Result<Pushed, Encoded> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(encoded);
        }
        let connection = if encoded.snapshot.is_none() { state.begin_write() } else { None };
        let Some(connection) = connection else { return Ok(self.queue(&mut state, encoded)) };
        // The lock is released during the system call, because the Raft thread needs it to add messages.
        drop(state);
        let pieces = std::iter::once(&encoded.head).chain(&encoded.payloads);
        let slices: Vec<_> = pieces.map(|piece| IoSlice::new(piece)).collect();
        // If the write fails, the task gets the same error.
        let sent = connection.write_now(&slices).unwrap_or(0);
        self.end_write(&connection, encoded, sent)
    }

    /// Ends a write that [`Queue::begin_write`] has allowed, after the socket has taken `sent` bytes.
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
        // If the connection was replaced, the rest of the message is dropped, because it would be invalid on
        // the next one.
        if !is_complete && (is_connected || sent == 0) {
            encoded.advance(sent);
            let charge = encoded.size() as usize;
            state.bytes += charge;
            state.count += 1;
            state.parcels.push_front(Parcel { encoded, charge, ticket: None });
        }
        if !state.parcels.is_empty() {
            self.pushed.notify_one();
        }
        Ok(Pushed::Queued)
    }

    fn queue(&self, state: &mut Queue, encoded: Encoded) -> Pushed {
        state.last_push = Some(Instant::now());
        let has_entries = !encoded.payloads.is_empty();
        if has_entries && state.bytes >= PEER_QUEUE_BYTES_MAX || state.count >= PEER_QUEUE_MESSAGES_MAX {
            let first = !std::mem::replace(&mut state.overflowing, true);
            return if first { Pushed::FirstDropped } else { Pushed::Dropped };
        }
        state.overflowing &= state.bytes >= PEER_QUEUE_BYTES_MAX;
        let charge = encoded.size() as usize;
        self.put(state, Parcel { encoded, charge, ticket: None });
        Pushed::Queued
    }

    /// Sets the connection that threads may write to. If a message is partly written on it, that message must
    /// count in the queue.
    pub fn attach(&self, connection: Arc<Stream>) {
        let mut state = self.state.lock();
        if !state.closed {
            state.connection = Some(connection);
        }
    }

    /// Closes the outbox, after which it accepts no messages.
    pub fn close(&self) {
        // In the opposite order, a message could be added between the two steps and would stay in the queue.
        self.state.lock().closed = true;
        self.clear();
    }

    /// Adds a snapshot. Drops it, and its ticket, if another snapshot is in the queue.
    pub fn push_snapshot(&self, encoded: Encoded, ticket: Box<dyn Ticket>) {
        let mut state = self.state.lock();
        state.last_push = Some(Instant::now());
        if state.snapshot {
            // The lock is released first, because dropping the ticket calls other code.
            drop(state);
            drop(ticket);
            return;
        }
        state.snapshot = true;
        let charge = encoded.head.len();
        self.put(&mut state, Parcel { encoded, charge, ticket: Some(ticket) });
    }

    fn put(&self, state: &mut Queue, parcel: Parcel) {
        state.bytes += parcel.charge;
        state.count += 1;
        state.parcels.push_back(parcel);
        self.pushed.notify_one();
    }

    /// Waits until [`Outbox::take`] returns messages. May be cancelled.
    pub async fn ready(&self) {
        while !self.state.lock().is_ready() {
            self.pushed.notified().await;
        }
    }

    /// Waits for the next message, unless one was added less than `recently` ago.
    pub async fn wanted(&self, recently: Duration) {
        let recent = self.state.lock().last_push.is_some_and(|at| at.elapsed() < recently);
        if !recent {
            self.ready().await;
        }
    }

    /// Moves all messages up to the first snapshot to `writing`, which must be empty.
    pub fn take(&self, writing: &mut Writing) {
        let mut state = self.state.lock();
        while writing.payload.is_none() && writing.difference.is_none() && state.is_ready() {
            let Some(parcel) = state.parcels.pop_front() else { break };
            writing.add(parcel);
        }
    }

    /// Updates the size of the queue after messages were written to the socket.
    fn written(&self, written: Written) {
        let mut state = self.state.lock();
        // Another thread may have cleared the outbox meanwhile, if the task began before the Raft thread.
        state.bytes = state.bytes.saturating_sub(written.bytes);
        state.count = state.count.saturating_sub(written.count);
        state.snapshot &= !written.snapshot;
    }

    /// Removes all messages and the connection. Returns whether the queue contained messages. The messages in
    /// `writing` must have been dropped before.
    pub fn clear(&self) -> bool {
        let mut state = self.state.lock();
        let dropped = std::mem::take(&mut state.parcels);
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

#[derive(Default)]
struct Written {
    bytes: usize,
    count: usize,
    snapshot: bool,
}

/// Messages that the task is writing to the socket.
#[derive(Default)]
pub struct Writing {
    pieces: VecDeque<Bytes>,
    parcels: VecDeque<Remaining>,
    /// Snapshot that follows the pieces and belongs to the last message.
    payload: Option<Payload>,
    /// Difference that follows the messages.
    difference: Option<(Difference, Box<dyn Answerer>)>,
}

/// Message that begins a difference. It counts in the queue until its dialogue has ended.
pub struct Difference {
    /// Encoded message.
    pub head: Bytes,
    ticket: Option<Box<dyn Ticket>>,
}

impl Difference {
    /// Removes the message from the queue after the last answer was written.
    pub fn sent(self, outbox: &Outbox) {
        outbox.written(Written { bytes: self.head.len(), count: 1, snapshot: true });
        if let Some(mut ticket) = self.ticket {
            ticket.sent();
        }
    }
}

struct Remaining {
    size: u64,
    charge: usize,
    /// 0 for the greeting, which does not count in the queue, otherwise 1.
    count: usize,
    ticket: Option<Box<dyn Ticket>>,
}

impl Writing {
    /// Returns a message with the first bytes of a connection, which come from no queue.
    pub fn greeting(bytes: Bytes) -> Writing {
        let greeting = Remaining { size: bytes.len() as u64, charge: 0, count: 0, ticket: None };
        Writing { pieces: VecDeque::from([bytes]), parcels: VecDeque::from([greeting]), ..Writing::default() }
    }

    fn add(&mut self, parcel: Parcel) {
        let Parcel { encoded, charge, mut ticket } = parcel;
        if let Some(answerer) = ticket.as_mut().and_then(|ticket| ticket.take_answerer()) {
            self.difference = Some((Difference { head: encoded.head, ticket }, answerer));
            return;
        }
        self.parcels.push_back(Remaining { size: encoded.size(), charge, count: 1, ticket });
        self.pieces.push_back(encoded.head);
        self.pieces.extend(encoded.payloads);
        self.payload = encoded.snapshot.map(Payload::new);
    }

    /// Takes the difference, once all messages before it were written.
    pub fn take_difference(&mut self) -> Option<(Difference, Box<dyn Answerer>)> {
        self.difference.take_if(|_| self.parcels.is_empty())
    }

    /// Whether all messages were written. A difference may still follow them.
    pub fn is_empty(&self) -> bool {
        self.parcels.is_empty()
    }

    /// Reads the next piece of a snapshot in a blocking thread if there is nothing else to write. After an
    /// error, the current message cannot be completed.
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

    /// Returns the bytes to write next, in order.
    pub fn slices(&self) -> Vec<IoSlice<'_>> {
        self.pieces.iter().take(PEER_WRITE_PIECES).map(|piece| IoSlice::new(piece)).collect()
    }

    /// Removes the first `size` bytes, which the socket has taken.
    pub fn advance(&mut self, mut size: usize, outbox: &Outbox) {
        let mut written = Written::default();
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

    /// Updates the first message after `size` bytes of it were written.
    fn count(&mut self, size: usize, written: &mut Written) {
        let parcel = self.parcels.front_mut().expect("pieces are parts of messages");
        parcel.size -= size as u64;
        if parcel.size > 0 {
            return;
        }
        written.bytes += parcel.charge;
        written.count += parcel.count;
        if let Some(ticket) = &mut parcel.ticket {
            written.snapshot = true;
            ticket.sent();
        }
        self.parcels.pop_front();
    }
}

/// Snapshot that is read while it is written.
struct Payload {
    data: SnapshotData,
    /// Open snapshot. `None` before the first piece is read.
    source: Option<Box<dyn Read + Send>>,
    left: u64,
}

impl Payload {
    fn new(data: SnapshotData) -> Payload {
        Payload { source: None, left: data.size(), data }
    }

    /// Reads the next piece. Blocks. An error in the snapshot may be found only at its end, so the last piece
    /// is returned only after the end was read.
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
