//! Outgoing connections to other servers. They carry the protocol version and CONNECT, followed by messages;
//! responses arrive on other connections. [`Peers`] belongs to the Raft thread and never blocks. Each server
//! has a queue, and a task that connects, writes, and notices when the other side closes the connection. The
//! tasks also run in the Raft thread, so messages are sent without waking another thread, and all messages of
//! one step are written together. Only connecting uses another runtime, because a function of the application
//! may block for long, and a runtime cannot end during such a call.
//!
//! ```text
//! waiting --(something to send)--> connecting --> connected
//!    ^                                 |              |
//!    +------ delay, 20 ms to 1 s <-----+--- failed <--+      the queue is dropped, Unreachable is reported
//! ```
//!
//! If a connection that was used recently fails, the task connects again immediately, without waiting for a
//! message, so that a follower loses contact with its leader as briefly as possible. The delay doubles while
//! connections last less than the longest delay, because a server that is not ready accepts connections and
//! closes them.
//!
//! If the other server closes the connection, the task waits until that server sends something, at most for
//! the longest delay. The server is probably stopping, and a proxy in front of it (for TLS, or an HTTP server
//! that passes connections on) may still accept connections. A process with go-dqlite panics in this case.
//!
//! One connection can be *kept*: it is opened without a message, and again within [`KEPT_RECONNECT`] after
//! its server has begun to listen. So a founder that has lost its directory hears of its cluster before it
//! serves clients.
//!
//! A connection to a name ends when its server is silent and the name has got other addresses: another server
//! may have the old one, and accepts all messages.
//!
//! Messages on one connection stay in order. When a connection fails, messages may be lost, and some may
//! arrive after those on the next connection. Raft permits both.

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
use super::difference::{Answerer, answer_all};
use super::framed::TryRead;
use super::outbox::{Difference, Outbox, Pushed, Ticket, Writing};
use super::stream::{Detached, Stream};
use crate::cluster_id::record::IdRecord;
use crate::config::{CONTACT_PERIOD_MS, PEER_RECONNECT_MAX_MS, PEERS_MAX};
use crate::raft::input::Peer;
use crate::raft::message::{InstallSnapshot, Message};
use crate::raft::types::ServerId;
use crate::wire::handshake::{NEEDS_TLS, Protocol, TLS_ALERT};
use crate::wire::raft::{Encoded, encode};
use crate::wire::request::{Request, Server};

/// Shortest delay between attempts to connect to another server, in milliseconds. C always waits 1000 ms.
const PEER_RECONNECT_MIN_MS: u64 = 20;
/// Time since the last message to a server for which a broken connection is restored without a new message,
/// in milliseconds.
const PEER_RECENT_MS: u64 = 5000;

/// Delay between attempts to open the kept connection while nothing listens at its address. A founder waits
/// several times as long at its start.
const KEPT_RECONNECT: Duration = Duration::from_millis(50);

/// Silence of a server after which its name is looked up again, and the time between two such checks.
const NAME_CHECK_PERIOD: Duration = Duration::from_secs(1);

/// Event for the Raft core about messages to other servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerEvent {
    /// The content of a snapshot cannot be read.
    SnapshotDamaged,
    /// The connection was full, and the server has accepted more bytes since.
    Accepting {
        /// Id of the server.
        id: ServerId,
    },
    /// Messages to this server were dropped, or may have been lost with their connection.
    Unreachable {
        /// Id of the server.
        id: ServerId,
    },
    /// A snapshot was written to the socket completely, or cannot be sent.
    SnapshotSent {
        /// Id of the receiver.
        to: ServerId,
        /// Whether the snapshot was written completely.
        ok: bool,
    },
}

/// Function that receives the events. It may be called in any thread, and during a call of [`Peers`]. It must
/// not block.
pub type Events = Arc<dyn Fn(PeerEvent) + Send + Sync>;

/// Outgoing connections of a node. They end when this is dropped.
pub struct Peers {
    outgoing: BTreeMap<ServerId, Outgoing>,
    /// Ids of the servers in the cluster.
    members: BTreeSet<ServerId>,
    /// Address in the configuration and current address of each server that has moved.
    moved: BTreeMap<ServerId, (String, String)>,
    shared: Arc<Shared>,
    runtime: Handle,
    /// Number of messages sent, to find the connection that was unused for longest.
    sends: u64,
}

/// Data that all connections share.
struct Shared {
    greeting: Mutex<Bytes>,
    connect: Connect,
    /// Runtime in which connections are opened.
    connecting: Handle,
    events: Events,
    /// Server whose connection is kept.
    kept: watch::Sender<Option<Peer>>,
}

/// Reason why there is no connection to a server, for operators.
type Problem = Arc<Mutex<Option<String>>>;

/// Connection to one server at one address.
struct Outgoing {
    address: String,
    outbox: Arc<Outbox>,
    heard: Arc<Notify>,
    problem: Problem,
    task: JoinHandle<Infallible>,
    last_send: u64,
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.task.abort();
        self.outbox.close();
    }
}

/// Access to a connection for threads other than the Raft thread.
pub struct Recipient {
    to: ServerId,
    outbox: Arc<Outbox>,
    shared: Arc<Shared>,
}

impl Recipient {
    /// Sends a message, or queues it, without blocking. Returns the message as an error if the connection was
    /// removed.
    pub fn send_now(&self, encoded: Encoded) -> Result<(), Encoded> {
        let pushed = self.outbox.push_now(encoded)?;
        self.shared.note(self.to, pushed);
        Ok(())
    }
}

impl Shared {
    fn note(&self, to: ServerId, pushed: Pushed) {
        if pushed == Pushed::FirstDropped {
            debug!(%to, "the queue of messages to a server is full");
            (self.events)(PeerEvent::Unreachable { id: to });
        }
    }
}

impl Peers {
    /// Creates an object without connections. `own` is the identity in CONNECT, to which the other servers
    /// send their responses. Connections are opened and used in `runtime`, until [`Peers::run_on`] sets
    /// another runtime for using them.
    pub fn new(own: &Peer, connect: Connect, runtime: Handle, events: Events) -> Peers {
        let greeting = Mutex::new(greeting(own, None));
        let kept = watch::Sender::default();
        let shared = Arc::new(Shared { greeting, connect, connecting: runtime.clone(), events, kept });
        Peers {
            outgoing: BTreeMap::new(),
            members: BTreeSet::new(),
            moved: BTreeMap::new(),
            shared,
            runtime,
            sends: 0,
        }
    }

    /// Sets the id of the cluster that new connections tell, if it is settled.
    pub fn introduce(&self, own: &Peer, record: Option<&IdRecord>) {
        *self.shared.greeting.lock() = greeting(own, IdRecord::settled(record));
    }

    /// Queues a message, without blocking.
    pub fn send(&mut self, to: ServerId, address: &str, message: Message) {
        self.send_encoded(to, address, encode(message));
    }

    /// Queues an encoded message, which must not be a snapshot.
    pub fn send_encoded(&mut self, to: ServerId, address: &str, encoded: Encoded) {
        let pushed = self.outgoing_to(to, address).outbox.push(encoded);
        self.shared.note(to, pushed);
    }

    /// Returns access to the connection to a server. It is valid until the server is removed or has another
    /// address.
    pub fn recipient(&mut self, to: ServerId, address: &str) -> Recipient {
        let outbox = self.outgoing_to(to, address).outbox.clone();
        Recipient { to, outbox, shared: self.shared.clone() }
    }

    /// Queues a snapshot, and reports [`PeerEvent::SnapshotSent`] when it was written or cannot be. Later
    /// messages wait behind it.
    pub fn send_snapshot(&mut self, to: ServerId, address: &str, message: InstallSnapshot) {
        let ticket = SnapshotTicket { to, sent: false, answerer: None, shared: self.shared.clone() };
        let encoded = encode(Message::InstallSnapshot(message));
        self.outgoing_to(to, address).outbox.push_snapshot(encoded, Box::new(ticket));
    }

    /// Does the same for a snapshot that the message `head` offers as a difference.
    pub fn send_difference(&mut self, to: ServerId, address: &str, head: Bytes, answerer: Box<dyn Answerer>) {
        let ticket =
            SnapshotTicket { to, sent: false, answerer: Some(answerer), shared: self.shared.clone() };
        let encoded = Encoded { head, payloads: Vec::new(), snapshot: None };
        self.outgoing_to(to, address).outbox.push_snapshot(encoded, Box::new(ticket));
    }

    /// Sets the runtime for the tasks of new connections. Existing tasks stay in theirs.
    pub fn run_on(&mut self, runtime: Handle) {
        self.runtime = runtime;
    }

    /// Must be called when a server has connected to this one or has sent a message.
    pub fn note_contact(&self, id: ServerId) {
        if let Some(peer) = self.outgoing.get(&id) {
            peer.heard.notify_waiters();
        }
    }

    /// Returns why there is no connection to some servers.
    pub fn problems(&self) -> Vec<(ServerId, String)> {
        self.outgoing.iter().filter_map(|(id, peer)| Some((*id, peer.problem.lock().clone()?))).collect()
    }

    /// Sets the servers of the cluster and ends the connections to all others.
    pub fn set_members(&mut self, members: BTreeSet<ServerId>) {
        self.outgoing.retain(|id, _| members.contains(id));
        self.members = members;
    }

    /// Sets the servers whose messages go to the second address instead of the first. Returns whether they
    /// have changed.
    pub fn set_moved(&mut self, moved: BTreeMap<ServerId, (String, String)>) -> bool {
        std::mem::replace(&mut self.moved, moved) != self.moved
    }

    /// Keeps a connection to this server even if there is nothing to send, and to no other one.
    pub fn keep(&mut self, server: Option<Peer>) {
        self.shared.kept.send_replace(server);
        self.open_kept();
    }

    fn open_kept(&mut self) {
        let kept = self.shared.kept.borrow().clone();
        if let Some(Peer { id, address }) = kept.filter(|kept| !self.outgoing.contains_key(&kept.id)) {
            self.outgoing_to(id, &address);
        }
    }

    /// Closes the connections on which a long message is on its way. Must be called when this server leads
    /// no more: each part of such a message would keep its receiver from electing another leader.
    pub fn abandon_long_messages(&mut self) {
        self.outgoing.retain(|_, peer| !peer.outbox.is_stalled.load(Ordering::Relaxed));
        self.open_kept();
    }

    fn outgoing_to(&mut self, to: ServerId, address: &str) -> &mut Outgoing {
        let moved = self.moved.get(&to).filter(|(listed, _)| listed == address);
        let address = moved.map_or(address, |(_, current)| current);
        if self.outgoing.get(&to).is_some_and(|peer| peer.address != address) {
            self.outgoing.remove(&to);
            (self.shared.events)(PeerEvent::Unreachable { id: to });
        }
        if !self.outgoing.contains_key(&to) && self.outgoing.len() >= PEERS_MAX {
            // Servers outside the cluster are removed first, because one server can connect with many ids.
            let rank = |(id, peer): &(&ServerId, &Outgoing)| (self.members.contains(id), peer.last_send);
            let oldest = self.outgoing.iter().min_by_key(rank).map(|(id, _)| *id);
            oldest.map(|id| self.outgoing.remove(&id));
        }
        self.sends += 1;
        let peer = self.outgoing.entry(to).or_insert_with(|| {
            let outbox = Arc::new(Outbox::default());
            let heard = Arc::new(Notify::new());
            let address = address.to_owned();
            let problem = Problem::default();
            let task = Task {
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

/// Encodes the protocol version and CONNECT.
fn greeting(own: &Peer, record: Option<&IdRecord>) -> Bytes {
    let mut out = BytesMut::new();
    out.put_slice(&Protocol::Current.encode());
    let address = Bytes::copy_from_slice(own.address.as_bytes());
    let server = Server { id: own.id.0, address };
    let connect = match record {
        Some(record) => Request::ConnectWithId(server, Box::new(record.clone())),
        None => Request::Connect(server),
    };
    connect.encode(&mut out).expect("an address is smaller than the largest frame");
    out.freeze()
}

struct SnapshotTicket {
    to: ServerId,
    sent: bool,
    answerer: Option<Box<dyn Answerer>>,
    shared: Arc<Shared>,
}

impl Ticket for SnapshotTicket {
    fn sent(&mut self) {
        self.sent = true;
    }

    fn take_answerer(&mut self) -> Option<Box<dyn Answerer>> {
        self.answerer.take()
    }
}

impl Drop for SnapshotTicket {
    fn drop(&mut self) {
        (self.shared.events)(PeerEvent::SnapshotSent { to: self.to, ok: self.sent });
    }
}

/// Reason why a connection ended or could not be opened.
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

/// Task that serves one connection until it is aborted.
struct Task {
    to: ServerId,
    address: String,
    shared: Arc<Shared>,
    outbox: Arc<Outbox>,
    /// Notified when the other server sends something.
    heard: Arc<Notify>,
    problem: Problem,
}

impl Task {
    async fn run(self) -> Infallible {
        let longest = Duration::from_millis(PEER_RECONNECT_MAX_MS);
        let shortest = Duration::from_millis(PEER_RECONNECT_MIN_MS);
        let mut delay = shortest;
        loop {
            self.wanted().await;
            let begin = Instant::now();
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
            debug!(to = %self.to, address = self.address, %error, "no connection to a server");
            *self.problem.lock() = Some(format!("no connection to {}: {error}", self.address));
            if self.outbox.clear() || connected {
                (self.shared.events)(PeerEvent::Unreachable { id: self.to });
            }
            let is_kept = self.is(&self.shared.kept.borrow());
            let pause = if is_kept { self.pause_if_kept(&error, begin.elapsed()) } else { None };
            if let Some(pause) = pause {
                tokio::time::sleep(pause.min(longest)).await;
                delay = shortest;
                continue;
            }
            tokio::time::sleep(delay).await;
            delay = longest.min(delay * 2);
            // No proxy is in front of a server that plain TCP reaches.
            let is_plain = matches!(self.shared.connect, Connect::Tcp | Connect::TcpWithNames);
            if matches!(error, PeerError::Closed) && !(is_kept && is_plain) {
                let _ = tokio::time::timeout(longest, self.heard.notified()).await;
            }
        }
    }

    fn is(&self, server: &Option<Peer>) -> bool {
        server.as_ref().is_some_and(|server| server.id == self.to)
    }

    /// Waits until there is something to send, or this connection is the kept one.
    async fn wanted(&self) {
        let mut kept = self.shared.kept.subscribe();
        tokio::select! {
            () = self.outbox.wanted(Duration::from_millis(PEER_RECENT_MS)) => {}
            _ = async { kept.wait_for(|kept| self.is(kept)).await.is_ok() } => {}
        }
    }

    /// Returns the delay after an attempt to open the kept connection, if it is not the usual one. A function
    /// of the application does not tell why it failed, so the delay grows with the time that it took.
    fn pause_if_kept(&self, error: &PeerError, took: Duration) -> Option<Duration> {
        let PeerError::Connect(ConnectError::Io(error)) = error else { return None };
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Some(KEPT_RECONNECT),
            _ if self.shared.connect.is_built_in() => None,
            _ => Some(KEPT_RECONNECT.max(took * 10)),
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
        // If this task is aborted, the set aborts the task in it.
        let mut opening = JoinSet::new();
        opening.spawn_on(open, &self.shared.connecting);
        let opened: Option<Result<Result<Detached, PeerError>, JoinError>> = opening.join_next().await;
        let opened = opened.expect("one task is in the set").map_err(io::Error::other)?;
        Ok(opened?.attach()?)
    }

    /// Waits until the server is silent, and its name does not lead to the other end of `stream` any more.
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

    /// Holds the dialogue of a difference, which counts as a long message.
    async fn send_difference(
        &self,
        stream: &Stream,
        difference: Difference,
        answerer: Box<dyn Answerer>,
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

    /// Writes messages from the queue until the connection ends.
    async fn converse(&self, stream: &Arc<Stream>) -> PeerError {
        let mut ended = pin!(end(stream));
        let mut writing = Writing::greeting(self.shared.greeting.lock().clone());
        let mut attached = false;
        // A socket takes some bytes even if the other host has disappeared. Only a full one proves, by taking
        // more, that the other side has accepted some.
        let mut is_full = false;
        let mut reported = Instant::now();
        self.outbox.take(&mut writing);
        loop {
            if let Some((difference, answerer)) = writing.take_difference() {
                if let Err(error) = self.send_difference(stream, difference, answerer).await {
                    tracing::warn!(to = %self.to, %error, "a difference cannot be sent");
                    return if error.kind() == io::ErrorKind::UnexpectedEof {
                        PeerError::Closed
                    } else {
                        error.into()
                    };
                }
            }
            if writing.is_empty() && !stream.has_unsent() {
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
            // A damaged snapshot must not end like a valid one, so the connection is closed instead.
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
                    if is_full && reported.elapsed() >= Duration::from_millis(CONTACT_PERIOD_MS) {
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

/// Waits for the end of the connection. The other server writes on it only during a difference.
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
