//! Reads requests from a client's socket and writes responses to it, while limiting what a slow or vanished
//! client can cost the node.
//!
//! [`ConnectedClient`] holds the socket and its input buffer. The task that serves the connection uses it for
//! all I/O. During a long statement, SQLite's progress handler also uses it, to check whether the client has
//! interrupted the statement or has gone.
//!
//! A client may stay silent between requests for as long as it likes. But a half-sent request or a very large
//! response occupies memory, so the node closes the connection if either of them stops making progress. Large
//! requests also share one memory limit for the whole node ([`RequestMemory`]), and are not read until memory
//! is available. They count toward the node's memory budget, and so do all but the smallest of the other
//! requests, because thousands of clients may each have sent a part of one.
//!
//! # End of file
//!
//! An end of file does not prove that the client has gone. After `shutdown(SHUT_WR)` the client still waits
//! for its responses, and after `close` it does not. Over TCP, both calls look the same to the node. So the
//! node executes and answers all requests that it has received, as [C dqlite] (Canonical's original
//! implementation) does.
//!
//! A client that has really gone could then keep the node busy. Unlike C dqlite, the node limits that work:
//!
//! * After the end of file, the connection is closed if the node neither starts a request nor sends part of a
//!   response for 10 s ([`HALF_CLOSED_TIMEOUT_MS`]).
//! * A long statement is interrupted as soon as `poll` reports a hang-up or an error on the socket. Over TCP,
//!   that happens when the node sends data after the client's `close`, and the client's machine rejects the
//!   data.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use crate::config::{
    ANSWER_MEMORY_MAX, CLIENT_DEAD_AFTER_MS, HALF_CLOSED_TIMEOUT_MS, LARGE_ALLOCATION,
    LARGE_REQUEST_GRACE_MS, LARGE_REQUEST_RATE_MIN, LARGE_REQUEST_WAIT_MS, LARGE_REQUESTS_SIZE_MAX,
};
use crate::db::{ClientState, WatchedClient};
use crate::memory_budget::{Charge, MemoryBudget};
use crate::net::client_socket::ClientSocket;
use crate::net::framed::{ProtocolFrame, ReadBuffer, ReadOutcome};
use crate::net::grants::ConnectionGrant;
use crate::net::stream::{Detached, ShownCertificate, Stream};
use crate::wire::frame::{FrameHeader, TooLarge};
use crate::wire::handshake;
use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Time for which a session polls its socket before it sleeps, in microseconds. A client that also polls has
/// sent its next request by then, even on a slow machine.
const BUSY_POLLING_US: u64 = 100;
/// Size in bytes above which the client must read a response without long pauses. A session never buffers
/// this much from ordinary rows, so the client must be in the middle of one large value.
const UNTIMED_ANSWER_SIZE_MAX: usize = 2 * crate::config::HELD_ROWS_SIZE_MAX;
/// Number of bytes that a client must transfer within [`CLIENT_DEAD_AFTER_MS`] while it sends a request or
/// reads a very large response. Even a slow link needs less than two seconds for that.
///
/// For a response, the time is longer if the kernel has a large send buffer: see
/// [`ConnectedClient::send_timeout`].
const SLOW_PIECE_SIZE: usize = 256 << 10;

/// Size in bytes of the largest request that is not charged to the memory budget. A connection reads ahead
/// this much in any case.
const UNCHARGED_REQUEST_SIZE_MAX: usize = 64 << 10;

/// Error which says that the connection is over, because the client has disconnected, the socket has failed,
/// or the input was malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Closed;

/// Limits the total memory that the large requests of all clients of a node take.
#[derive(Clone)]
pub struct RequestMemory {
    /// Free memory, in units of [`LARGE_ALLOCATION`].
    free: Arc<Semaphore>,
    /// Number of clients that wait for memory.
    waiting: Arc<AtomicUsize>,
    budget: Arc<MemoryBudget>,
}

/// Memory that is reserved for one request.
struct Reserved {
    /// The share of a large request in [`RequestMemory::free`].
    units: Option<OwnedSemaphorePermit>,
    charge: Option<Charge>,
    waiting: Arc<AtomicUsize>,
    /// Time by which the request must have arrived completely, if other clients are waiting for memory.
    due: Instant,
}

impl Reserved {
    /// Whether the request has missed its deadline while other clients are waiting for memory.
    fn is_overdue(&self) -> bool {
        self.units.is_some() && self.waiting.load(Ordering::Relaxed) > 0 && Instant::now() >= self.due
    }
}

/// Guard that counts a client as waiting for memory until the guard is dropped.
struct MemoryWaiter<'a>(&'a AtomicUsize);

impl MemoryWaiter<'_> {
    fn new(count: &AtomicUsize) -> MemoryWaiter<'_> {
        count.fetch_add(1, Ordering::Relaxed);
        MemoryWaiter(count)
    }
}

impl Drop for MemoryWaiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl RequestMemory {
    /// Creates the limit for one node. Requests are also charged to `budget`.
    pub fn new(budget: Arc<MemoryBudget>) -> RequestMemory {
        let free = Semaphore::new(LARGE_REQUESTS_SIZE_MAX as usize / LARGE_ALLOCATION);
        RequestMemory { free: Arc::new(free), waiting: Arc::default(), budget }
    }

    /// Reserves memory for a request of `size` bytes. Fails if none becomes available within
    /// [`LARGE_REQUEST_WAIT_MS`].
    async fn reserve(&self, size: usize) -> Result<Reserved, Closed> {
        if size <= LARGE_ALLOCATION {
            return Ok(Reserved {
                units: None,
                charge: None,
                waiting: self.waiting.clone(),
                due: Instant::now(),
            });
        }
        let units = size.div_ceil(LARGE_ALLOCATION) as u32;
        let waiting = MemoryWaiter::new(&self.waiting);
        let reserving = self.free.clone().acquire_many_owned(units);
        let reserved = tokio::time::timeout(Duration::from_millis(LARGE_REQUEST_WAIT_MS), reserving).await;
        drop(waiting);
        let Ok(Ok(units)) = reserved else {
            tracing::debug!(size, "connection closed: other requests take all memory for large ones");
            return Err(Closed);
        };
        let arrival_ms = LARGE_REQUEST_GRACE_MS + size as u64 * 1000 / LARGE_REQUEST_RATE_MIN;
        let due = Instant::now() + Duration::from_millis(arrival_ms);
        Ok(Reserved { units: Some(units), charge: None, waiting: self.waiting.clone(), due })
    }
}

/// The node's end of a client's connection.
pub struct ConnectedClient {
    /// Address of the client, or an empty string for a Unix socket.
    pub address: String,
    /// Certificate of the client, if the connection is encrypted.
    pub certificate: Option<ShownCertificate>,
    /// Access rights of the client, which are fixed for the lifetime of the connection.
    pub grant: ConnectionGrant,
    memory: RequestMemory,
    socket: ClientSocket,
    input: Mutex<ClientInput>,
    /// Whether the connection is set to fail if the client reads nothing for
    /// [`crate::config::CLIENT_DEAD_AFTER_MS`]. See [`ConnectedClient::set_urgent`].
    urgent: AtomicBool,
    /// Number of chunks of responses that the socket has accepted, which shows whether sending makes
    /// progress.
    pieces_sent: AtomicU64,
    /// Shortest time between two requests, in microseconds.
    round_trip_us: AtomicU64,
    /// Whether another task has asked to close this connection with [`WatchedClient::dismiss`], for example
    /// because the client has abandoned it or its rights have changed.
    is_dismissed: AtomicBool,
    dismissal: Notify,
}

#[derive(Default)]
struct ClientInput {
    buffer: ReadBuffer,
    /// An INTERRUPT request that was next in the buffer. It is moved here as soon as it is complete. An
    /// incomplete INTERRUPT must not stop a query, because the session would then have to wait for its rest.
    interrupt: Option<ProtocolFrame>,
    /// Progress of an incomplete request: the time at which the wait for it began, or at which the last
    /// [`SLOW_PIECE_SIZE`] bytes of it were complete, and the size of the buffer at that time.
    last_piece: Option<(Instant, usize)>,
    /// Memory reserved for the next request, unless that request is very small.
    reserved: Option<Reserved>,
    /// Memory reserved for the request that is being served, unless that request is very small.
    in_use: Option<Reserved>,
    /// Time of the end of file, or of the latest progress after it. `None` while the client can still send.
    ended: Option<Instant>,
}

impl ClientInput {
    /// Records the result of a read. Returns `false` if another read would be useless, because the input has
    /// ended or the buffer is full.
    fn note(&mut self, read: io::Result<ReadOutcome>) -> bool {
        match read {
            Ok(ReadOutcome::Bytes) => true,
            Ok(ReadOutcome::Full) => false,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => true,
            Ok(ReadOutcome::Eof | ReadOutcome::EofInFrame) | Err(_) => {
                self.ended.get_or_insert_with(Instant::now);
                false
            }
        }
    }

    /// Restarts the time limit that applies after an end of file. Called when the session takes the next
    /// request, or has sent part of a response.
    fn note_progress(&mut self) {
        if let Some(since) = &mut self.ended {
            *since = Instant::now();
        }
    }

    /// Returns the time at which the connection is closed after an end of file. Returns `None` while the
    /// client can still send.
    fn deadline(&self) -> Option<Instant> {
        self.ended.map(|since| since + Duration::from_millis(HALF_CLOSED_TIMEOUT_MS))
    }

    /// Whether the next request is a complete INTERRUPT.
    fn interrupted(&mut self) -> bool {
        if self.interrupt.is_none() && self.buffer.peek_header().is_some_and(FrameHeader::is_interrupt) {
            // If the frame is too large, ignore the error here. The buffer returns the same error when the
            // next request is read.
            self.interrupt = self.buffer.next_frame().unwrap_or_default();
        }
        self.interrupt.is_some()
    }

    fn next_frame(&mut self) -> Result<Option<ProtocolFrame>, TooLarge> {
        let frame = match self.interrupt.take() {
            Some(interrupt) => Some(interrupt),
            None => self.buffer.next_frame()?,
        };
        if frame.is_some() {
            self.last_piece = None;
            self.in_use = self.reserved.take();
        }
        Ok(frame)
    }

    /// Returns what the incomplete next request is waiting for.
    fn missing(&mut self) -> MissingInput {
        let Some(header) = self.buffer.peek_header() else { return MissingInput::Header };
        let charged = header.request_size().ok().filter(|size| *size > UNCHARGED_REQUEST_SIZE_MAX);
        if let (Some(size), None) = (charged, &self.reserved) {
            return MissingInput::Memory { size };
        }
        let size = self.buffer.size();
        let (since, size_then) = self.last_piece.get_or_insert_with(|| (Instant::now(), size));
        if size >= *size_then + SLOW_PIECE_SIZE {
            *since = Instant::now();
            *size_then = size;
        }
        MissingInput::Rest { end: *since + Duration::from_millis(CLIENT_DEAD_AFTER_MS) }
    }

    /// Whether the incomplete request must give up its memory, because it arrives too slowly and other
    /// clients are waiting.
    fn is_overdue(&self) -> bool {
        self.reserved.as_ref().is_some_and(Reserved::is_overdue)
    }
}

/// The next thing that an incomplete request needs.
enum MissingInput {
    /// The header has not arrived. There is no time limit for that.
    Header,
    /// The request is not read further until memory is reserved for it.
    Memory { size: usize },
    /// More bytes of the body must arrive. The next [`SLOW_PIECE_SIZE`] bytes are due by `end`.
    Rest { end: Instant },
}

impl ConnectedClient {
    /// Wraps an accepted connection. The client has all rights, unless [`ConnectedClient::with_grant`]
    /// limits them.
    pub fn new(stream: Stream, memory: RequestMemory) -> ConnectedClient {
        ConnectedClient {
            address: stream.peer_address(),
            certificate: stream.shown_certificate(),
            grant: ConnectionGrant::ADMIN,
            memory,
            socket: ClientSocket::new(stream),
            input: Mutex::default(),
            urgent: AtomicBool::new(false),
            pieces_sent: AtomicU64::new(0),
            round_trip_us: AtomicU64::new(u64::MAX),
            is_dismissed: AtomicBool::new(false),
            dismissal: Notify::new(),
        }
    }

    /// Replaces the client's access rights.
    pub fn with_grant(self, grant: ConnectionGrant) -> ConnectedClient {
        ConnectedClient { grant, ..self }
    }

    /// Records the time between two requests, for [`WatchedClient::round_trip`]. The kernel's own estimate
    /// would not do, because LXD and Juju pass their connections on through a local socket.
    pub fn note_interval(&self, interval_us: u32) {
        if u64::from(interval_us) < self.round_trip_us.load(Ordering::Relaxed) {
            self.round_trip_us.store(interval_us.into(), Ordering::Relaxed);
        }
    }

    /// Reads the first word of the connection, which contains the protocol version.
    pub async fn read_protocol(&self) -> Result<[u8; handshake::SIZE], Closed> {
        loop {
            if let Some(word) = self.input.lock().buffer.next_version() {
                return Ok(word);
            }
            self.receive().await?;
        }
    }

    /// Reads the next request. This method is cancel safe.
    ///
    /// A client may stay silent before a request indefinitely, but not in the middle of a request, because
    /// the first part would stay in memory and a transaction might stay open. A large request is not read
    /// until memory is reserved for it. While other clients wait for memory, it must arrive at a rate of at
    /// least [`LARGE_REQUEST_RATE_MIN`]. A request that exceeds the node's memory budget is returned without
    /// its body.
    pub async fn next_frame(&self) -> Result<(FrameHeader, Bytes), Closed> {
        loop {
            if let Some(frame) = self.take_frame()? {
                return Ok(frame);
            }
            let missing = self.input.lock().missing();
            match missing {
                MissingInput::Memory { size } => {
                    let mut reserved = self.memory.reserve(size).await?;
                    let mut input = self.input.lock();
                    if !self.memory.budget.charge(&mut reserved.charge, size) {
                        input.buffer.discard_body();
                    }
                    input.reserved = Some(reserved);
                }
                MissingInput::Rest { end } => self.receive_rest(end).await?,
                MissingInput::Header => self.receive().await?,
            }
        }
    }

    /// Returns the next request if it has arrived, without waiting.
    pub fn try_next_frame(&self) -> Result<Option<(FrameHeader, Bytes)>, Closed> {
        if self.has_arrived() { self.take_frame() } else { Ok(None) }
    }

    /// Reads more of an incomplete request. Fails at the time `end`, or if the request is overdue while other
    /// clients wait for memory.
    async fn receive_rest(&self, end: Instant) -> Result<(), Closed> {
        let next_check = Instant::now() + Duration::from_millis(LARGE_REQUEST_GRACE_MS);
        match tokio::time::timeout_at(end.min(next_check), self.receive()).await {
            Ok(received) => received?,
            Err(_) if Instant::now() >= end => return Err(Closed),
            Err(_) => {}
        }
        if self.input.lock().is_overdue() {
            tracing::debug!("connection closed: others wait for the memory of a slow request");
            return Err(Closed);
        }
        Ok(())
    }

    fn take_frame(&self) -> Result<Option<(FrameHeader, Bytes)>, Closed> {
        let mut input = self.input.lock();
        input.in_use = None;
        let frame = input.next_frame().map_err(|error| {
            tracing::debug!(%error, "connection closed: request too large");
            Closed
        })?;
        input.note_progress();
        Ok(frame.map(|frame| (frame.header, frame.body)))
    }

    /// Polls the socket for a request, for at most [`BUSY_POLLING_US`]. Returns whether anything has arrived.
    /// The thread yields between two attempts, because the client may need the same processor.
    pub fn poll_for_request(&self) -> bool {
        self.socket.unregister();
        let begin = Instant::now();
        while !self.has_arrived() {
            if begin.elapsed() >= Duration::from_micros(BUSY_POLLING_US) {
                return false;
            }
            std::thread::yield_now();
        }
        true
    }

    /// Reads from the socket without waiting. Returns whether data or the end of the input has arrived.
    fn has_arrived(&self) -> bool {
        let mut input = self.input.lock();
        if input.ended.is_some() || input.interrupt.is_some() || input.buffer.peek_header().is_some() {
            return true;
        }
        match input.buffer.try_fill(&self.socket) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => false,
            read => {
                input.note(read);
                true
            }
        }
    }

    async fn receive(&self) -> Result<(), Closed> {
        if self.input.lock().ended.is_some() {
            return Err(Closed);
        }
        self.readable().await?;
        let mut input = self.input.lock();
        let read = input.buffer.try_fill(&self.socket);
        input.note(read);
        Ok(())
    }

    async fn readable(&self) -> Result<(), Closed> {
        let stream = self.socket.registered().map_err(|_| Closed)?;
        stream.readable().await.map_err(|_| Closed)
    }

    /// Completes when the client has sent an end of file and the time limit after that has expired.
    /// Meanwhile, reads further requests into the buffer until the buffer is full. The session must poll this
    /// future while it executes a request.
    pub async fn gone(&self) {
        loop {
            let deadline = self.input.lock().deadline();
            match deadline {
                Some(end) if end <= Instant::now() => return,
                Some(end) => tokio::time::sleep_until(end).await,
                None if self.readable().await.is_err() => return,
                None => {
                    if self.read_ahead() && self.input.lock().ended.is_none() {
                        return std::future::pending().await;
                    }
                }
            }
        }
    }

    /// Waits until [`WatchedClient::dismiss`] has been called. Only the session itself may wait for this.
    pub async fn dismissed(&self) {
        self.dismissal.notified().await;
    }

    /// Waits until the next request is an INTERRUPT, or the client has sent an end of file.
    pub async fn interrupted_or_ended(&self) {
        loop {
            let takes_no_more = self.read_ahead();
            if self.is_interrupted() || self.input.lock().ended.is_some() {
                return;
            }
            if takes_no_more {
                return std::future::pending().await;
            }
            if self.readable().await.is_err() {
                return;
            }
        }
    }

    /// Reads further requests into the buffer without waiting. Returns `true` if the buffer is full or the
    /// input has ended.
    fn read_ahead(&self) -> bool {
        let mut input = self.input.lock();
        let read = input.buffer.try_fill_ahead(&self.socket);
        !input.note(read)
    }

    /// Sets whether this client holds a lock that blocks other writers. If so, the connection fails when the
    /// client accepts none of the data sent to it for [`CLIENT_DEAD_AFTER_MS`].
    ///
    /// This limit is not always on, because other clients are allowed to stop reading for longer, and the
    /// kernel cannot distinguish that from a failure of their machine.
    pub fn set_urgent(&self, urgent: bool) {
        if self.urgent.swap(urgent, Ordering::Relaxed) != urgent {
            // If the socket has failed, its next use returns the error.
            let _ = self.socket.registered().and_then(|stream| stream.limit_silence_of_client(urgent));
        }
    }

    /// Whether the next request is an INTERRUPT.
    pub fn is_interrupted(&self) -> bool {
        self.input.lock().interrupted()
    }

    /// Removes the INTERRUPT that has stopped a query from the input, because the query and the INTERRUPT get
    /// a single response.
    pub fn take_interrupt(&self) -> Result<(), Closed> {
        let mut input = self.input.lock();
        // If there is no INTERRUPT, the query was stopped because the client has disconnected.
        if input.interrupted() { input.next_frame().map(drop).map_err(|_| Closed) } else { Err(Closed) }
    }

    /// Returns the socket and the unprocessed input, so that the Raft thread's runtime can continue with
    /// them.
    pub fn hand_over(&self) -> Result<(Detached, BytesMut), Closed> {
        let stream = self.socket.registered().and_then(|stream| stream.detach()).map_err(|_| Closed)?;
        Ok((stream, self.input.lock().buffer.take_rest()))
    }

    /// Completes when sending has made no progress for the time `limit`. Never completes if `limit` is
    /// `None`.
    pub async fn stalled(&self, limit: Option<Duration>) {
        let Some(limit) = limit else { return std::future::pending().await };
        loop {
            let before = self.pieces_sent.load(Ordering::Relaxed);
            tokio::time::sleep(limit).await;
            if self.pieces_sent.load(Ordering::Relaxed) == before {
                return;
            }
        }
    }

    /// Returns how long the socket may refuse the next [`SLOW_PIECE_SIZE`] bytes even though the client is
    /// reading.
    ///
    /// The kernel's send buffer for a TCP connection has up to several megabytes. Once that buffer is full,
    /// the kernel accepts more data only after a third of it has become free.
    pub fn send_timeout(&self) -> Duration {
        let pieces = 1 + self.socket.send_buffer_size() / 3 / SLOW_PIECE_SIZE;
        Duration::from_millis(CLIENT_DEAD_AFTER_MS) * pieces as u32
    }

    /// Sends as much of `out` as the socket accepts without waiting, and removes that part. Returns whether
    /// `out` is empty afterwards. Sends nothing if `out` has a large allocation, which
    /// [`ConnectedClient::send`] must free.
    pub fn try_send(&self, out: &mut BytesMut) -> bool {
        if out.capacity() > ANSWER_MEMORY_MAX {
            return false;
        }
        let size = self.socket.write_now(out);
        if size == out.len() {
            out.clear();
        } else {
            out.advance(size);
        }
        out.is_empty()
    }

    /// Sends the content of `out` and clears it. Frees the allocation of `out` if it is larger than
    /// [`ANSWER_MEMORY_MAX`].
    ///
    /// The client may normally pause while it reads. But if `out` is larger than [`UNTIMED_ANSWER_SIZE_MAX`],
    /// the client must accept each [`SLOW_PIECE_SIZE`] bytes within [`ConnectedClient::send_timeout`].
    pub async fn send(&self, out: &mut BytesMut) -> Result<(), Closed> {
        let is_large = out.len() > UNTIMED_ANSWER_SIZE_MAX;
        let mut sent = Ok(());
        for piece in out.chunks(SLOW_PIECE_SIZE) {
            let sending = self.socket.write_all(piece);
            sent = match is_large {
                false => sending.await.map_err(|_| Closed),
                true => match tokio::time::timeout(self.send_timeout(), sending).await {
                    Ok(Ok(())) => Ok(()),
                    Ok(Err(_)) | Err(_) => Err(Closed),
                },
            };
            if sent.is_err() {
                break;
            }
            self.pieces_sent.fetch_add(1, Ordering::Relaxed);
            self.input.lock().note_progress();
        }
        if out.capacity() > ANSWER_MEMORY_MAX {
            *out = BytesMut::new();
        }
        out.clear();
        sent
    }
}

impl WatchedClient for ConnectedClient {
    fn client_state(&self) -> ClientState {
        self.read_ahead();
        let mut input = self.input.lock();
        let is_over = input.deadline().is_some_and(|end| end <= Instant::now());
        let stop = is_over || input.interrupted() || self.socket.is_closed();
        if stop || self.is_dismissed.load(Ordering::Relaxed) {
            ClientState::Stop
        } else {
            ClientState::Waiting
        }
    }

    fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_us.load(Ordering::Relaxed))
    }

    fn dismiss(&self) {
        self.is_dismissed.store(true, Ordering::Relaxed);
        self.dismissal.notify_one();
    }

    fn has_input(&self) -> bool {
        // If the lock is taken, the session is reading at this moment, which counts as input.
        self.input.try_lock().is_none_or(|input| input.buffer.size() > 0) || self.socket.has_input()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::testing::pass;
    use std::io::{Read, Write};
    use std::net::Shutdown;
    use std::os::unix::net::UnixStream as Other;

    const TIMEOUT: Duration = Duration::from_millis(HALF_CLOSED_TIMEOUT_MS);

    fn pair() -> (ConnectedClient, Other) {
        let (own, other) = Other::pair().unwrap();
        own.set_nonblocking(true).unwrap();
        (
            ConnectedClient::new(Detached::Unix(own).attach().unwrap(), RequestMemory::new(Arc::default())),
            other,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_closed_its_sending_side_has_some_time_for_each_answer() {
        let (client, other) = pair();
        other.shutdown(Shutdown::Write).unwrap();
        let begin = Instant::now();
        assert_eq!(client.client_state(), ClientState::Waiting);
        tokio::time::sleep(TIMEOUT / 2).await;
        assert_eq!(client.client_state(), ClientState::Waiting);
        client.send(&mut BytesMut::from("an answer")).await.unwrap();
        client.gone().await;
        assert_eq!(begin.elapsed(), TIMEOUT / 2 + TIMEOUT);
        assert_eq!(client.client_state(), ClientState::Stop);
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_sent_before_the_end_is_taken_one_by_one() {
        let (client, mut other) = pair();
        for kind in [16, 17] {
            other.write_all(&[1, 0, 0, 0, kind, 0, 0, 0, 9, 9, 9, 9, 9, 9, 9, 9]).unwrap();
        }
        drop(other);
        assert_eq!(client.next_frame().await.unwrap().0.kind, 16);
        let early = tokio::time::timeout(TIMEOUT / 2, client.gone()).await;
        assert!(early.is_err(), "a request that waits is not given up at once");
        assert_eq!(client.next_frame().await.unwrap().0.kind, 17);
        assert_eq!(client.next_frame().await, Err(Closed));
    }

    #[tokio::test]
    async fn a_large_request_waits_until_there_is_memory_beside_those_of_other_clients() {
        let memory = RequestMemory::new(Arc::default());
        let connect = || {
            let (own, other) = Other::pair().unwrap();
            own.set_nonblocking(true).unwrap();
            (ConnectedClient::new(Detached::Unix(own).attach().unwrap(), memory.clone()), other)
        };
        let header = |size: usize| [&(size as u32 / 8).to_le_bytes()[..], &[16, 0, 0, 0]].concat();
        let is_served = async |client: &ConnectedClient| {
            tokio::time::timeout(Duration::from_millis(100), client.next_frame()).await.is_ok()
        };
        let serve = async |client: &ConnectedClient| client.next_frame().await.unwrap();
        let mut first = connect();
        let mut second = connect();
        for (client, other) in [&mut first, &mut second] {
            other.write_all(&header(crate::config::REQUEST_SIZE_MAX as usize)).unwrap();
            assert!(!is_served(client).await, "the request is not complete");
        }
        let (third, mut other) = connect();
        let size = 2 * LARGE_ALLOCATION;
        let writing = std::thread::spawn(move || {
            for size in [8, size, size] {
                other.write_all(&[header(size), vec![0; size]].concat()).unwrap();
            }
            other
        });
        // A small request needs none of this memory.
        serve(&third).await;
        assert!(!is_served(&third).await);
        drop(first);
        serve(&third).await;
        serve(&third).await;
        let left = memory.free.available_permits();
        assert!(!is_served(&third).await);
        assert_eq!(memory.free.available_permits(), left + 2, "an idle client keeps no memory");
        writing.join().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_request_keeps_its_memory_only_while_nobody_waits_for_it() {
        let memory = RequestMemory::new(Arc::default());
        let begin = Instant::now();
        let mut slow = Vec::new();
        for _ in 0..2 {
            let reserved = memory.reserve(crate::config::REQUEST_SIZE_MAX as usize).await.unwrap();
            slow.push(reserved);
        }
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert!(!slow[0].is_overdue(), "nobody waits");
        let others = memory.clone();
        let waiting = tokio::spawn(async move { others.reserve(2 * LARGE_ALLOCATION).await.is_ok() });
        tokio::task::yield_now().await;
        assert!(slow[0].is_overdue());
        slow.clear();
        assert!(waiting.await.unwrap());
        assert_eq!(memory.waiting.load(Ordering::Relaxed), 0);
        assert_eq!(begin.elapsed(), Duration::from_secs(3600));
        // The largest request has enough time even if others wait from the beginning, and they outlast it.
        let reserved = memory.reserve(crate::config::REQUEST_SIZE_MAX as usize).await.unwrap();
        let arrival = reserved.due - Instant::now();
        assert!(arrival < Duration::from_millis(LARGE_REQUEST_WAIT_MS));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_sends_slowly_loses_its_connection_to_one_that_waits() {
        let (client, mut other) = pair();
        let memory = client.memory.clone();
        let size = crate::config::REQUEST_SIZE_MAX as usize;
        other.write_all(&[&(size as u32 / 8).to_le_bytes()[..], &[16, 0, 0, 0]].concat()).unwrap();
        let slow = tokio::spawn(async move { client.next_frame().await });
        while memory.free.available_permits() > size / LARGE_ALLOCATION {
            tokio::task::yield_now().await;
        }
        let second = memory.reserve(size).await.unwrap();
        let feeding = tokio::spawn(async move {
            other.set_nonblocking(true).unwrap();
            loop {
                let _ = other.write(&[0; 64 << 10]);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
        assert!(memory.reserve(size).await.is_ok(), "it gets the memory of the slow one");
        assert_eq!(slow.await.unwrap(), Err(Closed));
        feeding.abort();
        drop(second);
    }

    /// The kernel reports no progress for as long as such a client needs for a third of its buffer.
    #[tokio::test]
    async fn a_client_on_a_slow_line_may_take_its_time_for_what_the_kernel_has_buffered() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut other = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (own, _) = listener.accept().unwrap();
        own.set_nonblocking(true).unwrap();
        let client =
            ConnectedClient::new(Detached::Tcp(own).attach().unwrap(), RequestMemory::new(Arc::default()));
        let mut out = BytesMut::zeroed(2 * UNTIMED_ANSWER_SIZE_MAX);
        let size = out.len();
        let sending = tokio::spawn(async move { client.send(&mut out).await });
        tokio::time::sleep(Duration::from_millis(200)).await;
        pass(Duration::from_millis(CLIENT_DEAD_AFTER_MS)).await;
        let reading = std::thread::spawn(move || other.read_exact(&mut vec![0; size]));
        assert_eq!(sending.await.unwrap(), Ok(()));
        reading.join().unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_long_statement_of_a_closed_connection_stops_at_once() {
        let (client, other) = pair();
        assert_eq!(client.client_state(), ClientState::Waiting);
        drop(other);
        assert_eq!(client.client_state(), ClientState::Stop);
        let (client, mut other) = pair();
        // More than is read ahead, so that the end is not seen by reading.
        other.set_nonblocking(true).unwrap();
        while other.write(&[0; 4096]).is_ok() {}
        assert_eq!(client.client_state(), ClientState::Waiting);
        drop(other);
        assert_eq!(client.client_state(), ClientState::Stop);
    }
}
