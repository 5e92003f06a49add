//! Sends Raft messages to the other servers, and opens and reopens the connections for them.
//!
//! The thread that runs Raft must never wait for the network. It hands its messages to [`Peers`], which has a
//! bounded queue and an async task for each other server. The task connects when there is something to send,
//! writes the queued messages, and reconnects after a failure. Connections are one-way: each starts with the
//! protocol version and a CONNECT request that identifies this server, and then carries Raft messages.
//! Responses arrive on a connection that the other server opens.
//!
//! Messages on one connection stay in order. When a connection fails, messages may be lost, and some may
//! arrive after messages that were sent on the next connection. Raft tolerates both.
//!
//! # Threads
//!
//! The tasks run on the Raft thread's own async runtime. So sending wakes no other thread, and the messages
//! that Raft has queued for a server before it yields go out in one write.
//!
//! Only the opening of a connection runs on another runtime. The application may supply its own connect
//! function, which can block for a long time. A runtime cannot shut down during such a call, so the call
//! would otherwise keep the Raft thread from stopping.
//!
//! # Reconnecting
//!
//! ```text
//! waiting --(something to send)--> connecting --> connected
//!    ^                                 |              |
//!    +------ delay, 20 ms to 1 s <-----+--- failed <--+
//! ```
//!
//! After a failure, the task drops its queued messages, and tells Raft that messages may have been lost. If
//! Raft has queued any message for the server in the last 5 s, more are likely to follow. The task then
//! reconnects right after the delay, even with an empty queue, so that the next message need not wait for a
//! connection.
//!
//! The delay doubles after each failure. A server that is not ready accepts connections and then closes them,
//! so merely connecting does not reset the delay. Only a connection that has lasted 1 s resets it to 20 ms.
//! If the other side has closed the connection, [`reconnect`](super::reconnect) may prolong the delay.
//! After a refused connection, a sign of life from the server ends the delay, unless the application has
//! supplied a connect function.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinError, JoinHandle, JoinSet};
use tracing::debug;

use super::advertised::look_up;
use super::connect::{Connect, ConnectError};
use super::difference::{DifferenceResponder, answer_all};
use super::framed::TryRead;
use super::outbox::{Difference, Outbox, Pushed, SnapshotCompletion, WriteBatch};
use super::reconnect::{ClosedConnections, DECISION_DELAY, LAST_STOP_IN_PROCESS};
use super::stream::{Detached, Stream};
use crate::cluster_id::record::IdRecord;
use crate::config::{CONTACT_PERIOD_MS, KEPT_RECONNECT_MAX_MS, PEER_RECONNECT_MAX_MS, PEERS_MAX};
use crate::raft::input::PeerIdentity;
use crate::raft::message::{InstallSnapshot, Message};
use crate::raft::types::ServerId;
use crate::wire::handshake::{NEEDS_TLS, Protocol, TLS_ALERT};
use crate::wire::raft::{Encoded, encode};
use crate::wire::request::{Request, ServerIdAndAddress};

/// Initial delay between attempts to connect to another server, in milliseconds. C dqlite always waits 1000
/// ms.
const PEER_RECONNECT_MIN_MS: u64 = 20;
/// A broken connection is reopened without waiting for a new message if the last message was queued less than
/// this many milliseconds ago.
const PEER_RECENT_MS: u64 = 5000;

/// Delay between attempts to open the connection of [`Peers::keep`] without a connect function, while its
/// machine refuses connections. The startup grace period of a bootstrap node is several times as long.
const KEPT_RECONNECT: Duration = Duration::from_millis(50);

/// How long a server must be silent before its host name is looked up again, and also the pause between two
/// such checks.
const NAME_CHECK_PERIOD: Duration = Duration::from_secs(1);

/// More bytes than the kernel buffers for one socket. If that much of one message was written, the other
/// server has received some of it.
const SOCKET_BUFFER_BYTES_MAX: usize = 16 << 20;

/// An event about outgoing messages, which the caller passes on to the Raft core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerEvent {
    /// The content of a snapshot that was being sent could not be read.
    SnapshotDamaged,
    /// A long message is making progress: the server has accepted more bytes than the socket can buffer.
    /// This shows that the server is alive, although it cannot respond to the message yet.
    Accepting {
        /// The id of the receiving server.
        id: ServerId,
    },
    /// Messages to a server were dropped, or may have been lost when their connection failed.
    Unreachable {
        /// The id of that server.
        id: ServerId,
    },
    /// The transfer of a snapshot has ended, successfully or not.
    SnapshotSent {
        /// The id of the receiving server.
        to: ServerId,
        /// Whether the snapshot was written to the socket completely.
        ok: bool,
    },
}

/// The callback that receives each [`PeerEvent`]. It may be called on any thread, even from within a method
/// of [`Peers`], and must not block.
pub type PeerEventCallback = Arc<dyn Fn(PeerEvent) + Send + Sync>;

/// All outgoing connections of a node. Dropping this value closes them.
pub struct Peers {
    outgoing: BTreeMap<ServerId, Outgoing>,
    /// The ids of the servers in the current Raft configuration.
    members: BTreeSet<ServerId>,
    /// For each server whose address has changed: the address in the configuration, and its current address.
    moved: BTreeMap<ServerId, (String, String)>,
    shared: Arc<PeersShared>,
    runtime: Handle,
    /// The number of sends so far. Serves as a logical clock to find the least recently used connection.
    sends: u64,
}

/// The state that [`Peers`] shares with the tasks of all connections.
struct PeersShared {
    /// The encoded handshake with which each new connection starts.
    greeting: Mutex<Bytes>,
    connect: Connect,
    /// The runtime on which connections are opened.
    connecting: Handle,
    events: PeerEventCallback,
    /// The server whose connection is kept open. See [`Peers::keep`].
    kept: watch::Sender<Option<PeerIdentity>>,
    closed: Mutex<ClosedConnections>,
    /// [`LAST_STOP_IN_PROCESS`], except in a test.
    last_stop: &'static Mutex<Option<Instant>>,
}

/// The reason why there is currently no connection to a server, in words for the operator.
type ConnectionProblem = Arc<Mutex<Option<String>>>;

/// The queue and the task for one server at one address.
struct Outgoing {
    address: String,
    outbox: Arc<Outbox>,
    heard: Arc<Notify>,
    problem: ConnectionProblem,
    task: JoinHandle<Infallible>,
    last_send: u64,
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.task.abort();
        self.outbox.close();
    }
}

/// A handle with which threads other than the Raft thread send messages to one server.
pub struct Recipient {
    to: ServerId,
    outbox: Arc<Outbox>,
    shared: Arc<PeersShared>,
}

impl Recipient {
    /// Writes a message to the socket or queues it, without blocking. Returns the message as an error if
    /// [`Peers`] has removed the connection.
    pub fn send_now(&self, encoded: Encoded) -> Result<(), Encoded> {
        let pushed = self.outbox.push_now(encoded)?;
        self.shared.note(self.to, pushed);
        Ok(())
    }
}

impl PeersShared {
    /// Reports the server as unreachable when its queue first overflows.
    fn note(&self, to: ServerId, pushed: Pushed) {
        if pushed == Pushed::FirstDropped {
            debug!(%to, "the queue of messages to a node is full");
            (self.events)(PeerEvent::Unreachable { id: to });
        }
    }
}

impl Peers {
    /// Creates the set of connections, which is initially empty.
    ///
    /// `own` is this server's id and address. They are sent in CONNECT, and the other servers send their
    /// responses to that address. Connections are always opened on `runtime`. Their tasks also run there,
    /// until [`Peers::run_on`] sets another runtime.
    pub fn new(own: &PeerIdentity, connect: Connect, runtime: Handle, events: PeerEventCallback) -> Peers {
        let greeting = Mutex::new(greeting(own, None));
        let kept = watch::Sender::default();
        let connecting = runtime.clone();
        let (closed, last_stop) = (Mutex::default(), &LAST_STOP_IN_PROCESS);
        let shared = Arc::new(PeersShared { greeting, connect, connecting, events, kept, closed, last_stop });
        Peers {
            outgoing: BTreeMap::new(),
            members: BTreeSet::new(),
            moved: BTreeMap::new(),
            shared,
            runtime,
            sends: 0,
        }
    }

    /// Sets the handshake for new connections. The handshake includes the cluster id from `record`, unless
    /// that id is still only a proposal.
    pub fn introduce(&self, own: &PeerIdentity, record: Option<&IdRecord>) {
        *self.shared.greeting.lock() = greeting(own, IdRecord::settled(record));
    }

    /// Queues `message` for the server `to` at `address`, without blocking. The message is dropped if the
    /// queue is full.
    pub fn send(&mut self, to: ServerId, address: &str, message: Message) {
        self.send_encoded(to, address, encode(message));
    }

    /// Like [`Peers::send`], for a message that is already encoded. The message must not be a snapshot.
    pub fn send_encoded(&mut self, to: ServerId, address: &str, encoded: Encoded) {
        let pushed = self.outgoing_to(to, address).outbox.push(encoded);
        self.shared.note(to, pushed);
    }

    /// Returns a handle with which another thread can send to the server `to`. The handle works until the
    /// server's connection is removed, for example because the server has left or changed its address.
    pub fn recipient(&mut self, to: ServerId, address: &str) -> Recipient {
        let outbox = self.outgoing_to(to, address).outbox.clone();
        Recipient { to, outbox, shared: self.shared.clone() }
    }

    /// Queues a snapshot. [`PeerEvent::SnapshotSent`] is reported when the snapshot has been written or
    /// cannot be sent. Later messages to the server wait behind the snapshot.
    pub fn send_snapshot(&mut self, to: ServerId, address: &str, message: InstallSnapshot) {
        let ticket = SnapshotSentReporter { to, sent: false, answerer: None, shared: self.shared.clone() };
        let encoded = encode(Message::InstallSnapshot(message));
        self.outgoing_to(to, address).outbox.push_snapshot(encoded, Box::new(ticket));
    }

    /// Like [`Peers::send_snapshot`], but sends only the pages that the follower lacks (see
    /// [`super::difference`]). `head` is the encoded message that offers the snapshot, and `answerer`
    /// responds to the follower's requests.
    pub fn send_difference(
        &mut self,
        to: ServerId,
        address: &str,
        head: Bytes,
        answerer: Box<dyn DifferenceResponder>,
    ) {
        let ticket =
            SnapshotSentReporter { to, sent: false, answerer: Some(answerer), shared: self.shared.clone() };
        let encoded = Encoded { head, payloads: Vec::new(), snapshot: None };
        self.outgoing_to(to, address).outbox.push_snapshot(encoded, Box::new(ticket));
    }

    /// Sets the runtime on which the tasks of new connections run. Existing tasks stay on their runtime.
    pub fn run_on(&mut self, runtime: Handle) {
        self.runtime = runtime;
    }

    /// Records a sign of life from the server `id`, which ends the wait before a reconnect. Must be called
    /// whenever a server has connected to this server or has sent a message.
    pub fn record_contact(&self, id: ServerId) {
        if let Some(peer) = self.outgoing.get(&id) {
            peer.heard.notify_waiters();
        }
    }

    /// Returns the servers to which the last connection has failed and has not been restored, each with the
    /// reason.
    pub fn problems(&self) -> Vec<(ServerId, String)> {
        self.outgoing.iter().filter_map(|(id, peer)| Some((*id, peer.problem.lock().clone()?))).collect()
    }

    /// Sets the servers of the current configuration, and closes the connections to all other servers.
    pub fn set_members(&mut self, members: BTreeSet<ServerId>) {
        self.outgoing.retain(|id, _| members.contains(id));
        self.members = members;
    }

    /// Sets the address changes that the configuration does not reflect yet. Messages to such a server at the
    /// first address of its pair are sent to the second address instead. Returns whether the map has changed.
    pub fn set_moved(&mut self, moved: BTreeMap<ServerId, (String, String)>) -> bool {
        let has_changed = self.moved != moved;
        self.moved = moved;
        has_changed
    }

    /// Keeps a connection to `server` open even when there is nothing to send. Replaces the server from the
    /// previous call.
    ///
    /// Voters do this for the bootstrap node. If that node loses its data directory, it bootstraps a second
    /// cluster at its next start. The kept connection is reopened within [`KEPT_RECONNECT`] after the node
    /// begins to listen, or within [`KEPT_RECONNECT_MAX_MS`] through a connect function. So the node learns
    /// of its real cluster before it serves clients. See
    /// `node::membership::split_brain`.
    pub fn keep(&mut self, server: Option<PeerIdentity>) {
        self.shared.kept.send_replace(server);
        self.open_kept();
    }

    fn open_kept(&mut self) {
        let kept = self.shared.kept.borrow().clone();
        if let Some(PeerIdentity { id, address }) = kept.filter(|kept| !self.outgoing.contains_key(&kept.id))
        {
            self.outgoing_to(id, &address);
        }
    }

    /// Sets whether this server is the leader. Must be called after each change of its Raft state.
    pub fn set_leading(&mut self, is_leading: bool) {
        self.shared.closed.lock().is_leading = is_leading;
        if !is_leading {
            self.abandon_long_messages();
        }
    }

    /// Closes the connections on which a long message is in progress. The receiver takes each arriving part
    /// of such a message as a sign of life from its leader, and so would not start an election.
    fn abandon_long_messages(&mut self) {
        self.outgoing.retain(|_, peer| !peer.outbox.is_stalled.load(Ordering::Relaxed));
        self.open_kept();
    }

    /// Returns the connection to the server `to`, and creates it if there is none. A connection to another
    /// address of that server is replaced.
    fn outgoing_to(&mut self, to: ServerId, address: &str) -> &mut Outgoing {
        let moved = self.moved.get(&to).filter(|(listed, _)| listed == address);
        let address = moved.map_or(address, |(_, current)| current);
        if self.outgoing.get(&to).is_some_and(|peer| peer.address != address) {
            self.outgoing.remove(&to);
            (self.shared.events)(PeerEvent::Unreachable { id: to });
        }
        if !self.outgoing.contains_key(&to) && self.outgoing.len() >= PEERS_MAX {
            // Evict the least recently used connection. Prefer servers outside the configuration, because a
            // single peer can connect under many different ids.
            let rank = |(id, peer): &(&ServerId, &Outgoing)| (self.members.contains(id), peer.last_send);
            let oldest = self.outgoing.iter().min_by_key(rank).map(|(id, _)| *id);
            if let Some(id) = oldest {
                self.outgoing.remove(&id);
            }
        }
        self.sends += 1;
        let peer = self.outgoing.entry(to).or_insert_with(|| {
            let outbox = Arc::new(Outbox::default());
            let heard = Arc::new(Notify::new());
            let address = address.to_owned();
            let problem = ConnectionProblem::default();
            let task = PeerTask {
                to,
                address: address.clone(),
                shared: self.shared.clone(),
                outbox: outbox.clone(),
                heard: heard.clone(),
                problem: problem.clone(),
            };
            Outgoing { address, outbox, heard, problem, task: self.runtime.spawn(task.run()), last_send: 0 }
        });
        peer.last_send = self.sends;
        peer
    }
}

/// Encodes the handshake of a connection: the protocol version and the CONNECT request.
fn greeting(own: &PeerIdentity, record: Option<&IdRecord>) -> Bytes {
    let mut out = BytesMut::new();
    out.put_slice(&Protocol::Current.encode());
    let address = Bytes::copy_from_slice(own.address.as_bytes());
    let server = ServerIdAndAddress { id: own.id.0, address };
    let connect = match record {
        Some(record) => Request::ConnectWithId(server, Box::new(record.clone())),
        None => Request::Connect(server),
    };
    connect.encode(&mut out).expect("an address is smaller than the largest frame");
    out.freeze()
}

/// Reports [`PeerEvent::SnapshotSent`] when it is dropped, so that every queued snapshot gets exactly one
/// report.
struct SnapshotSentReporter {
    to: ServerId,
    sent: bool,
    answerer: Option<Box<dyn DifferenceResponder>>,
    shared: Arc<PeersShared>,
}

impl SnapshotCompletion for SnapshotSentReporter {
    fn sent(&mut self) {
        self.sent = true;
    }

    fn take_answerer(&mut self) -> Option<Box<dyn DifferenceResponder>> {
        self.answerer.take()
    }
}

impl Drop for SnapshotSentReporter {
    fn drop(&mut self) {
        (self.shared.events)(PeerEvent::SnapshotSent { to: self.to, ok: self.sent });
    }
}

/// The reason why a connection has ended or could not be opened.
#[derive(Debug, thiserror::Error)]
enum PeerError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("closed by the peer")]
    Closed,
    #[error("the name has got another address")]
    Renamed,
    #[error("the peer wrote on a connection on which it only reads")]
    Wrote,
    #[error("{}", NEEDS_TLS)]
    NeedsTls,
    #[error("the snapshot cannot be read: {0}")]
    Snapshot(io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The task that connects to one server and writes its messages. It runs until it is aborted.
struct PeerTask {
    to: ServerId,
    address: String,
    shared: Arc<PeersShared>,
    outbox: Arc<Outbox>,
    /// Notified when the other server connects to this server or sends a message.
    heard: Arc<Notify>,
    problem: ConnectionProblem,
}

impl PeerTask {
    async fn run(self) -> Infallible {
        let longest = Duration::from_millis(PEER_RECONNECT_MAX_MS);
        let shortest = Duration::from_millis(PEER_RECONNECT_MIN_MS);
        let mut delay = shortest;
        let mut was_closed = false;
        loop {
            self.wanted().await;
            let (connected, error) = match self.open().await {
                Ok(stream) => {
                    *self.problem.lock() = None;
                    let since = Instant::now();
                    let stream = Arc::new(stream);
                    let is_name = self.shared.connect.looks_up(&self.address);
                    let error = tokio::select! {
                        biased;
                        error = self.converse(&stream) => error,
                        () = self.renamed(&stream), if is_name => PeerError::Renamed,
                    };
                    if since.elapsed() >= longest {
                        delay = shortest;
                    }
                    (true, error)
                }
                Err(error) => (false, error),
            };
            debug!(to = %self.to, address = self.address, %error, "no connection to a node");
            *self.problem.lock() = Some(format!("no connection to {}: {error}", self.address));
            if self.outbox.clear() || connected {
                (self.shared.events)(PeerEvent::Unreachable { id: self.to });
            }
            let is_kept = self.is(&self.shared.kept.borrow());
            let is_leading = self.shared.closed.lock().is_leading;
            let follows_close = std::mem::replace(&mut was_closed, matches!(error, PeerError::Closed));
            let is_refused = matches!(&error, PeerError::Connect(ConnectError::Io(error))
                if error.kind() == io::ErrorKind::ConnectionRefused);
            match (self.shared.connect.is_built_in(), error) {
                // A refused connection is cheap, unlike a call of the connect function, which may prepare TLS
                // under a lock of the host application.
                (true, _) if is_refused && is_kept => {
                    tokio::time::sleep(KEPT_RECONNECT).await;
                    delay = shortest;
                    continue;
                }
                (true, PeerError::Closed) if is_leading || is_kept => tokio::time::sleep(delay).await,
                (_, PeerError::Closed) => self.wait_after_close(delay).await,
                // The server has closed its connection and accepts no new one, so it has stopped.
                (true, _) if follows_close && !is_kept => {
                    let _ = tokio::time::timeout(longest, self.heard.notified()).await;
                }
                // A server that has just started asks for votes, and the reply must not wait for the delay.
                (true, _) if is_refused => {
                    let _ = tokio::time::timeout(delay, self.heard.notified()).await;
                }
                (false, _) if is_kept => {
                    tokio::time::sleep(delay.min(Duration::from_millis(KEPT_RECONNECT_MAX_MS))).await;
                }
                _ => tokio::time::sleep(delay).await,
            }
            delay = longest.min(delay * 2);
        }
    }

    /// Waits for `delay`, and then for as long as the server that has closed the connection may be stopping.
    /// See [`reconnect`](super::reconnect).
    async fn wait_after_close(&self, delay: Duration) {
        let closed_at = Instant::now();
        self.shared.closed.lock().note(self.to, closed_at);
        // Messages that arrive during this delay may have been sent before the stop.
        tokio::time::sleep(delay).await;
        let is_reload = async {
            tokio::time::sleep_until((closed_at + DECISION_DELAY).into()).await;
            let last_stop = *self.shared.last_stop.lock();
            self.shared.closed.lock().is_proxy_reload(self.to, last_stop)
        };
        tokio::select! {
            () = self.heard.notified() => {}
            true = is_reload => {}
            () = tokio::time::sleep(Duration::from_millis(PEER_RECONNECT_MAX_MS)) => {}
        }
    }

    fn is(&self, server: &Option<PeerIdentity>) -> bool {
        server.as_ref().is_some_and(|server| server.id == self.to)
    }

    /// Waits until a connection is needed: there is a message to send, one was sent recently, or this is the
    /// connection of [`Peers::keep`].
    async fn wanted(&self) {
        let mut kept = self.shared.kept.subscribe();
        tokio::select! {
            () = self.outbox.wanted(Duration::from_millis(PEER_RECENT_MS)) => {}
            _ = async { kept.wait_for(|kept| self.is(kept)).await.is_ok() } => {}
        }
    }

    async fn open(&self) -> Result<Stream, PeerError> {
        let connect = self.shared.connect.clone();
        let address = self.address.clone();
        let open = async move {
            let stream = connect.connect(&address).await?;
            stream.notice_dead_host()?;
            Ok(stream.detach()?)
        };
        // Use a `JoinSet`, so that aborting this task also aborts the attempt to connect.
        let mut opening = JoinSet::new();
        opening.spawn_on(open, &self.shared.connecting);
        let opened: Option<Result<Result<Detached, PeerError>, JoinError>> = opening.join_next().await;
        let opened = opened.expect("one task is in the set").map_err(io::Error::other)?;
        Ok(opened?.attach()?)
    }

    /// Waits until the server has been silent for a while, and its host name no longer resolves to the
    /// address to which `stream` is connected.
    ///
    /// The caller then closes the connection. A different server may have the old address by now, and would
    /// swallow all messages.
    async fn renamed(&self, stream: &Stream) {
        let connected = stream.peer_address();
        loop {
            tokio::time::sleep(NAME_CHECK_PERIOD).await;
            if tokio::time::timeout(NAME_CHECK_PERIOD, self.heard.notified()).await.is_ok() {
                continue;
            }
            let name = self.address.clone();
            let found = self.shared.connecting.spawn(async move { look_up(&name).await }).await;
            let found = found.unwrap_or_default();
            if !found.is_empty() && found.iter().all(|address| address.to_string() != connected) {
                return;
            }
        }
    }

    /// Sends a snapshot as a difference. The whole transfer counts as one long message for
    /// [`Peers::abandon_long_messages`].
    async fn send_difference(
        &self,
        stream: &Stream,
        difference: Difference,
        answerer: Box<dyn DifferenceResponder>,
    ) -> io::Result<()> {
        let mut reported = Instant::now();
        let heard = || {
            if reported.elapsed() >= Duration::from_millis(CONTACT_PERIOD_MS) {
                reported = Instant::now();
                (self.shared.events)(PeerEvent::Accepting { id: self.to });
            }
        };
        self.outbox.is_stalled.store(true, Ordering::Relaxed);
        answer_all(stream, &difference.head, answerer, heard).await?;
        self.outbox.is_stalled.store(false, Ordering::Relaxed);
        difference.sent(&self.outbox);
        Ok(())
    }

    /// Writes the handshake and then the queued messages, until the connection ends. Returns the reason for
    /// the end.
    async fn converse(&self, stream: &Arc<Stream>) -> PeerError {
        let mut ended = pin!(end(stream));
        let mut writing = WriteBatch::greeting(self.shared.greeting.lock().clone());
        let mut attached = false;
        // A successful write does not prove that the other server is alive, because the kernel buffers some
        // bytes even if the other machine has disappeared. But if a full socket accepts more bytes, the other
        // side must have received some. The socket may never fill if reading a snapshot is slower than the
        // network, so a long run of bytes counts too.
        let mut is_full = false;
        let mut run_bytes: usize = 0;
        let mut reported = Instant::now();
        self.outbox.take(&mut writing);
        loop {
            if let Some((difference, answerer)) = writing.take_difference()
                && let Err(error) = self.send_difference(stream, difference, answerer).await
            {
                tracing::warn!(to = %self.to, %error, "a difference cannot be sent (the changed pages \
                        that a follower needs to catch up)");
                return if error.kind() == io::ErrorKind::UnexpectedEof {
                    PeerError::Closed
                } else {
                    error.into()
                };
            }
            if writing.is_empty() && !stream.has_unsent() {
                run_bytes = 0;
                if !std::mem::replace(&mut attached, true) {
                    self.outbox.attach(stream.clone());
                }
                tokio::select! {
                    biased;
                    error = &mut ended => return error,
                    () = self.outbox.ready() => self.outbox.take(&mut writing),
                }
                continue;
            }
            // If the snapshot cannot be read, close the connection. The receiver must not see a damaged
            // snapshot end like a valid one.
            let refilled = tokio::select! {
                biased;
                error = &mut ended => return error,
                refilled = writing.refill() => refilled,
            };
            if let Err(error) = refilled {
                tracing::warn!(to = %self.to, %error, "a snapshot cannot be sent");
                (self.shared.events)(PeerEvent::SnapshotDamaged);
                return PeerError::Snapshot(error);
            }
            let slices = writing.slices();
            let size_max: usize = slices.iter().map(|slice| slice.len()).sum();
            let sent = tokio::select! {
                biased;
                error = &mut ended => return error,
                sent = stream.write_some(&slices) => sent,
            };
            match sent {
                Ok(size) => {
                    run_bytes = run_bytes.saturating_add(size);
                    let is_accepting = is_full || run_bytes > SOCKET_BUFFER_BYTES_MAX;
                    if is_accepting && reported.elapsed() >= Duration::from_millis(CONTACT_PERIOD_MS) {
                        reported = Instant::now();
                        (self.shared.events)(PeerEvent::Accepting { id: self.to });
                    }
                    is_full = stream.is_full_after(size, size_max);
                    self.outbox.is_stalled.store(is_full, Ordering::Relaxed);
                    writing.advance(size, &self.outbox);
                }
                Err(error) => return error.into(),
            }
        }
    }
}

/// Waits for the connection to end, and returns the reason. Any received byte is an error too, because the
/// other server writes to this connection only during the transfer of a difference.
async fn end(stream: &Stream) -> PeerError {
    let mut bytes = [0; 1];
    loop {
        let read = match stream.readable().await {
            Ok(()) => stream.try_read(&mut &mut bytes[..]),
            Err(error) => return error.into(),
        };
        match read {
            Ok(0) => return PeerError::Closed,
            Ok(_) if bytes == [TLS_ALERT] => return PeerError::NeedsTls,
            Ok(_) => return PeerError::Wrote,
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(error) => return error.into(),
        }
    }
}

#[cfg(test)]
#[path = "peer_test.rs"]
mod tests;
