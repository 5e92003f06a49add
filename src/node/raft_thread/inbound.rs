//! Reads and validates the Raft messages that other servers send to this node.
//!
//! Other servers connect to the same port as clients. Once a server has sent its id and address, its
//! connection is handed to [`Receivers`], which reads it in a task on the Raft thread, so that no other
//! thread has to wake the Raft thread for each message.
//!
//! A single bad message can do permanent damage. For example, an invalid log entry would be stored, and would
//! then make every later start of this node fail. So this module checks each sender and each message first.
//! The checks protect against mistakes, such as a misconfigured server of another cluster. Only TLS or a
//! firewall protects against attackers, because without TLS servers do not authenticate each other.
//!
//! # Checks
//!
//! No message is read until [`admissions`](crate::node::membership::admissions) has accepted the sender's
//! address and its *[cluster id]*, the random but not secret number that identifies its cluster. After that,
//! the connection is closed if a message:
//!
//! * comes from a server with this server's own id;
//! * is a snapshot of another cluster, whose installation would replace all data of this node;
//! * contains a log entry with an invalid command or configuration.
//!
//! # Memory
//!
//! A sender can begin a large message and never finish it. So all incomplete large messages share one memory
//! limit. If a new message would exceed the limit, its connection does not wait for memory, because the
//! leader's heartbeats on that connection would wait too. Instead, the oldest incomplete message is dropped
//! and its connection is closed. Messages from servers outside the Raft configuration are dropped first, so
//! that such servers cannot displace the messages of members.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id

use super::differences::{ConnectionSpools, DifferenceOffer};
use crate::cluster_id::record::IdRecord;
use crate::config::{INBOUND_CONNECTIONS_MAX, INBOUND_MESSAGES_MAX, INBOUND_PER_SERVER_MAX};
use crate::db::check_command;
use crate::net::grants::ConnectionGrant;
use crate::net::receive::{NotTaken, ReceiveEnd, SpoolSource, receive};
use crate::net::stream::Detached;
use crate::node::joint_stop::ConnectedServers;
use crate::node::membership::Membership;
use crate::node::membership::admissions::ConnectingServer;
use crate::raft::message::Message;
use crate::raft::{Configuration, Entry, EntryKind, PeerIdentity, ServerId};
use bytes::BytesMut;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;

/// Limit on the total size of all incomplete messages that are larger than `LARGE_ALLOCATION`, in bytes. Two
/// messages of the maximum size fit, or one on 32-bit platforms.
const INBOUND_LARGE_BYTES_MAX: u64 = (if crate::config::SHORT_ADDRESSES { 1 } else { 2 })
    * (crate::config::APPEND_PAYLOAD_SIZE_MAX + crate::config::RAFT_HEADER_SIZE_MAX as u64);
/// Shortest interval between two log lines about unusable messages, in milliseconds. The limit is needed
/// because anybody who connects can send such messages.
const UNUSABLE_MESSAGE_REPORT_MS: u64 = 1000;

/// New connection from another server, which has introduced itself.
pub struct Inbound {
    /// Id and address that the server has sent.
    pub peer: PeerIdentity,
    /// The server's record of its cluster id, if it has sent one.
    pub record: Option<IdRecord>,
    /// Says when the server's certificate has lost its rights.
    pub grant: Box<ConnectionGrant>,
    /// Socket of the connection.
    pub stream: Detached,
    /// Bytes that were already read from the socket, but not processed.
    pub received: BytesMut,
    /// Storage for the snapshots that the server sends.
    pub spools: Arc<dyn SpoolSource>,
}

impl Inbound {
    /// Returns the id, address and cluster id that the server has sent.
    pub fn connecting_server(&self) -> ConnectingServer<'_> {
        ConnectingServer { server: &self.peer, record: self.record.as_ref() }
    }
}

/// Event that [`Receivers`] delivers to the Raft thread.
pub enum InboundEvent {
    /// A complete message has arrived from this server.
    Message(PeerIdentity, Message),
    /// Part of a long message has arrived from this server, which shows that the server is alive.
    Part(ServerId),
    /// A server offers a catch-up by difference.
    Offer(DifferenceOffer),
    /// A connection has closed. If the cause was an unusable message, the last field says which.
    Closed(ConnectionNumber, PeerIdentity, Option<ReceiveEnd>),
    /// The [admissions](crate::node::membership::admissions) have changed.
    Admissions,
}

/// Sequence number of a connection. An older connection has a lower number.
type ConnectionNumber = u64;

/// Handle of an open connection. Dropping it makes the connection's task send [`InboundEvent::Closed`] and
/// exit.
struct OpenInbound {
    peer: PeerIdentity,
    _keep_open: oneshot::Sender<()>,
}

/// Large message that is still arriving.
struct LargeMessage {
    connection: ConnectionNumber,
    from: ServerId,
    size: u64,
    /// Notifying this closes the message's connection.
    ending: Arc<Notify>,
}

/// Large messages that are still arriving on any connection, oldest first.
#[derive(Default)]
struct LargeMessages(Mutex<Vec<LargeMessage>>);

impl LargeMessages {
    /// Reserves memory for the message that is arriving on a connection. If the limit would be exceeded,
    /// closes the connections of older messages, beginning with senders outside the configuration.
    ///
    /// Fails if the new message's sender is outside the configuration, and only members could be displaced.
    fn add(&self, new: LargeMessage, membership: &Membership) -> Result<(), String> {
        let mut messages = self.0.lock();
        if messages.iter().any(|one| one.connection == new.connection && one.size >= new.size) {
            return Ok(());
        }
        messages.retain(|one| one.connection != new.connection);
        let members = membership.servers();
        let is_member = |one: &LargeMessage| members.iter().any(|member| member.id == one.from);
        while messages.iter().map(|one| one.size).sum::<u64>() + new.size > INBOUND_LARGE_BYTES_MAX {
            let stranger = messages.iter().position(|one| !is_member(one));
            let oldest = stranger.or((is_member(&new) && !messages.is_empty()).then_some(0));
            let oldest = oldest.ok_or("messages of other nodes take all memory for large ones")?;
            messages.remove(oldest).ending.notify_one();
        }
        messages.push(new);
        Ok(())
    }

    /// Registers an arriving snapshot. The node receives one snapshot at a time, and the leader's snapshot
    /// must not wait for another. So the leader's snapshot closes the connections of all other snapshots, and
    /// while it arrives, snapshots from other servers fail.
    fn add_snapshot(&self, new: LargeMessage, membership: &Membership) -> Result<(), String> {
        let leader = membership.known_leader().map(|leader| leader.id);
        let is_from_leader = |one: &LargeMessage| Some(one.from) == leader;
        let mut snapshots = self.0.lock();
        if is_from_leader(&new) {
            for other in snapshots.drain(..) {
                other.ending.notify_one();
            }
        } else if snapshots.iter().any(is_from_leader) {
            return Err("the leader sends a snapshot at the same time".into());
        }
        snapshots.push(new);
        Ok(())
    }

    /// Removes the message of a connection, because the message is complete or the connection has closed.
    fn remove(&self, connection: ConnectionNumber) {
        self.0.lock().retain(|one| one.connection != connection);
    }
}

/// The connections from other servers, with the tasks that read them.
///
/// As in C dqlite, a connection without TLS is not authenticated. With TLS, only a peer whose certificate has
/// all access rights may send Raft messages. A sender that is not in this node's configuration can be
/// accepted, because a lagging follower may not know its leader yet.
pub struct Receivers {
    membership: Arc<Membership>,
    open: BTreeMap<ConnectionNumber, OpenInbound>,
    /// The servers of `open`, for other threads.
    pub connected: Arc<ConnectedServers>,
    count: ConnectionNumber,
    large: Arc<LargeMessages>,
    /// Snapshots that are arriving. They are tracked apart from `large`, because they go to a file and take
    /// no memory.
    snapshots: Arc<LargeMessages>,
    tasks: JoinSet<()>,
    received: (mpsc::Sender<InboundEvent>, mpsc::Receiver<InboundEvent>),
    /// Time of the last log line about an unusable message.
    warned_at: Option<Instant>,
}

impl Receivers {
    /// Creates an empty set of connections.
    pub fn new(membership: Arc<Membership>) -> Receivers {
        Receivers {
            membership,
            open: BTreeMap::new(),
            connected: Arc::default(),
            count: 0,
            large: Arc::default(),
            snapshots: Arc::default(),
            tasks: JoinSet::new(),
            received: mpsc::channel(INBOUND_MESSAGES_MAX),
            warned_at: None,
        }
    }

    /// Spawns a task that reads the connection. If there are too many connections, closes an old one. Must be
    /// called inside a runtime with I/O enabled.
    pub fn add(&mut self, inbound: Inbound) {
        while self.tasks.try_join_next().is_some() {}
        let peer = inbound.peer.clone();
        self.make_room_for(peer.id);
        self.count += 1;
        let (keep_open, closing) = oneshot::channel();
        self.open.insert(self.count, OpenInbound { peer, _keep_open: keep_open });
        self.publish_connected();
        let connection = InboundTask {
            number: self.count,
            membership: self.membership.clone(),
            large: self.large.clone(),
            snapshots: self.snapshots.clone(),
            received_by: self.received.0.clone(),
            closing,
        };
        self.tasks.spawn(receive_all(inbound, connection));
    }

    /// Spawns a task that sends [`InboundEvent::Admissions`] once at first, and then after each change of the
    /// admissions. Must be called inside a runtime.
    pub fn follow_admissions(&mut self) {
        let mut decisions = self.membership.admissions.subscribe();
        let received_by = self.received.0.clone();
        self.tasks.spawn(async move {
            while received_by.send(InboundEvent::Admissions).await.is_ok()
                && decisions.changed().await.is_ok()
            {}
        });
    }

    /// Closes all connections whose server has this id and address.
    pub fn close(&mut self, peer: &PeerIdentity) {
        self.open.retain(|_, open| open.peer != *peer);
    }

    /// Closes one connection, if that is needed to stay within the limits when the server `id` opens another.
    ///
    /// If that server has [`INBOUND_PER_SERVER_MAX`] connections, closes its oldest connection, preferring
    /// one that is not admitted. Otherwise, if there are [`INBOUND_CONNECTIONS_MAX`] connections in total,
    /// closes the oldest, preferring one from a server outside the configuration.
    fn make_room_for(&mut self, id: ServerId) {
        let servers = self.membership.servers();
        let is_unknown = |open: &OpenInbound| servers.iter().all(|server| server.id != open.peer.id);
        let oldest = |is_one: &dyn Fn(&OpenInbound) -> bool| {
            self.open.iter().find(|(_, open)| is_one(open)).map(|(number, _)| *number)
        };
        let of_server = self.open.values().filter(|open| open.peer.id == id).count();
        let ending = if of_server >= INBOUND_PER_SERVER_MAX {
            let is_waiting = |open: &OpenInbound| open.peer.id == id && !self.membership.admits(&open.peer);
            oldest(&is_waiting).or_else(|| oldest(&|open| open.peer.id == id))
        } else if self.open.len() >= INBOUND_CONNECTIONS_MAX {
            oldest(&is_unknown).or_else(|| oldest(&|_| true))
        } else {
            None
        };
        if let Some(OpenInbound { peer, .. }) = ending.and_then(|number| self.open.remove(&number)) {
            tracing::debug!(peer = %peer.id, "too many connections, closed the oldest one of this node");
        }
    }

    /// Waits for the next event of any connection.
    pub async fn next(&mut self) -> InboundEvent {
        self.received.1.recv().await.expect("a sender is kept beside the receiver")
    }

    /// Forgets a connection that has closed. Returns true if its server has no admitted connection left.
    pub fn remove(&mut self, number: ConnectionNumber, peer: &PeerIdentity) -> bool {
        self.open.remove(&number);
        self.publish_connected();
        if self.open.values().all(|open| open.peer != *peer) {
            self.membership.admissions.decide(|decisions| decisions.revoke_unverified(peer));
        }
        self.open.values().all(|open| open.peer.id != peer.id || !self.membership.admits(&open.peer))
    }

    /// Logs why a server's message cannot be used, at most once every [`UNUSABLE_MESSAGE_REPORT_MS`]. Returns
    /// whether a line was logged.
    pub fn warn_unusable(&mut self, PeerIdentity { id, address }: &PeerIdentity, why: &str) -> bool {
        let silence = Duration::from_millis(UNUSABLE_MESSAGE_REPORT_MS);
        let is_due = self.warned_at.is_none_or(|at| at.elapsed() >= silence);
        if is_due {
            tracing::warn!(%id, address, why, "a message of another node cannot be used");
            self.warned_at = Some(Instant::now());
        }
        is_due
    }

    /// Aborts the tasks of all connections.
    pub fn abort(&mut self) {
        self.tasks.abort_all();
        self.connected.clear();
    }

    fn publish_connected(&self) {
        self.connected.set(self.open.values().map(|open| open.peer.id).collect(), &self.membership);
    }
}

/// State of [`Receivers`] that the task of one connection needs.
struct InboundTask {
    number: ConnectionNumber,
    membership: Arc<Membership>,
    large: Arc<LargeMessages>,
    snapshots: Arc<LargeMessages>,
    received_by: mpsc::Sender<InboundEvent>,
    /// Resolves when the connection must be closed.
    closing: oneshot::Receiver<()>,
}

/// Waits until the connection is admitted, and then reads its messages and queues them for
/// [`Receivers::next`], until the connection closes.
async fn receive_all(inbound: Inbound, connection: InboundTask) {
    let Inbound { peer, record, grant, stream, received, spools } = inbound;
    let connecting = ConnectingServer { server: &peer, record: record.as_ref() };
    let InboundTask { number, membership, large, snapshots, received_by, closing } = connection;
    let spools: Arc<dyn SpoolSource> =
        Arc::new(ConnectionSpools { spools, from: peer.id, received_by: received_by.clone() });
    let ending = Arc::new(Notify::new());
    let receiving = async {
        if !membership.await_admission(connecting).await {
            return Ok(ReceiveEnd::Closed);
        }
        let stream = stream.attach()?;
        let incomplete =
            |size| LargeMessage { connection: number, from: peer.id, size, ending: ending.clone() };
        let check = |message: &Message| {
            check(&membership, &peer, message)?;
            match message {
                Message::InstallSnapshot(_) => snapshots.add_snapshot(incomplete(0), &membership),
                _ => Ok(()),
            }
        };
        let hold = |size| large.add(incomplete(size), &membership);
        let deliver = |message| async {
            snapshots.remove(number);
            let sent = received_by.send(InboundEvent::Message(peer.clone(), message)).await;
            // Release the reservation only here, because a message that waits for the channel still occupies
            // its memory.
            large.remove(number);
            sent.map_err(|_| NotTaken)
        };
        // If the channel is full, this report is dropped. The next part of the message causes another one.
        let arriving = || {
            let _ = received_by.try_send(InboundEvent::Part(peer.id));
        };
        Ok::<_, std::io::Error>(receive(&stream, received, &spools, check, hold, arriving, deliver).await)
    };
    let ended = tokio::select! {
        why = membership.await_refusal(connecting) => ReceiveEnd::Refused(why),
        ended = receiving => ended.unwrap_or_else(ReceiveEnd::from),
        _ = closing => ReceiveEnd::Closed,
        () = grant.outdated() => ReceiveEnd::Closed,
        () = ending.notified() => ReceiveEnd::Refused("a more important message needs its place".into()),
    };
    large.remove(number);
    snapshots.remove(number);
    tracing::debug!(peer = %peer.id, %ended, "connection of another node ended");
    let is_problem =
        matches!(&ended, ReceiveEnd::NotStored { .. } | ReceiveEnd::Malformed(_) | ReceiveEnd::Refused(_));
    let problem = is_problem.then_some(ended);
    // Sending fails only after the node has stopped.
    let _ = received_by.send(InboundEvent::Closed(number, peer, problem)).await;
}

fn check_entry(entry: &Entry) -> Result<(), String> {
    match entry.kind {
        EntryKind::Command => check_command(&entry.payload).map_err(|e| e.to_string()),
        EntryKind::Change => Configuration::decode(entry.payload.clone()).map_err(|e| e.to_string())?.check(),
        EntryKind::Barrier => Ok(()),
    }
}

/// Checks whether a decoded message may be passed to the Raft core. The error says why not.
///
/// Snapshots need a check of their own because a snapshot replaces even applied entries, which no other
/// message does. Apart from this function, the node also refuses terms and indexes near the end of their
/// range; see [`PEER_TERM_MAX`](crate::config::PEER_TERM_MAX).
fn check(membership: &Membership, from: &PeerIdentity, message: &Message) -> Result<(), String> {
    if from.id == membership.own_id() {
        return Err(
            "it has the id of this node: two nodes have the same id, or one has the address of the other"
                .into(),
        );
    }
    match message {
        // Every start applies the committed entries again, so a single invalid entry would make every start
        // fail.
        Message::AppendEntries(message) => message.entries.iter().try_for_each(check_entry),
        Message::InstallSnapshot(message) => membership.check_snapshot(from.id, &message.configuration),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::membership::admissions::AdmissionReason;
    use crate::node::testing::{NoSpools, configuration, max_wait, peer};
    use crate::raft::message::{AppendEntries, InstallSnapshot, SnapshotData, TimeoutNow};
    use crate::raft::{Index, RaftRole, Stamp, Term};
    use crate::wire::raft::encode;
    use bytes::Bytes;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use tokio::time::timeout;

    /// Creates the receivers of server 1 in a cluster of two.
    fn receivers() -> Receivers {
        let membership = Membership::new(peer(1));
        membership.set_configuration(configuration(&[RaftRole::Voter; 2]));
        Receivers::new(Arc::new(membership))
    }

    /// Adds a connection of the server `id`, which has sent `received` already.
    fn connect(receivers: &mut Receivers, id: u64, received: &[u8]) -> UnixStream {
        connect_with(receivers, id, received, Arc::new(NoSpools))
    }

    fn connect_with(
        receivers: &mut Receivers,
        id: u64,
        received: &[u8],
        spools: Arc<dyn SpoolSource>,
    ) -> UnixStream {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let stream = Detached::Unix(ours);
        let received = received.into();
        let grant = Box::new(ConnectionGrant::ADMIN);
        receivers.add(Inbound { peer: peer(id), record: None, grant, stream, received, spools });
        theirs
    }

    /// Returns the sender of the next message and its term, or the server of a closed connection and whether
    /// it has no other one.
    async fn next(receivers: &mut Receivers) -> (u64, Result<u64, bool>) {
        loop {
            match timeout(max_wait(), receivers.next()).await.expect("an event") {
                InboundEvent::Message(from, message) => return (from.id.0, Ok(message.term().0)),
                // On a busy machine, any message can take so long that its parts are reported.
                InboundEvent::Part(_) => {}
                InboundEvent::Closed(number, peer, _) => {
                    return (peer.id.0, Err(receivers.remove(number, &peer)));
                }
                InboundEvent::Offer(_) => unreachable!("no difference is sent"),
                InboundEvent::Admissions => unreachable!("the admissions are not followed"),
            }
        }
    }

    fn timeout_now(term: u64) -> Vec<u8> {
        let message = TimeoutNow { term: Term(term), last_index: Index(1), last_term: Term(1) };
        encode(Message::TimeoutNow(message)).head.to_vec()
    }

    fn command(payload: &'static [u8]) -> Vec<u8> {
        let payload = Bytes::from_static(payload);
        let entry = Entry { term: Term(1), kind: EntryKind::Command, payload: payload.clone() };
        let message = AppendEntries {
            term: Term(1),
            prev_index: Index(1),
            prev_term: Term(1),
            leader_commit: Index(1),
            entries: vec![entry],
            stamp: Stamp(1),
        };
        [encode(Message::AppendEntries(message)).head, payload].concat()
    }

    #[tokio::test]
    async fn messages_arrive_in_order_and_the_end_of_the_connection_after_them() {
        let mut receivers = receivers();
        let mut other = connect(&mut receivers, 2, &timeout_now(3));
        other.write_all(&[timeout_now(4), timeout_now(5)].concat()).unwrap();
        drop(other);
        for expected in [Ok(3), Ok(4), Ok(5), Err(true)] {
            assert_eq!(next(&mut receivers).await, (2, expected));
        }
    }

    #[tokio::test]
    async fn a_message_that_would_prevent_the_next_start_ends_its_connection() {
        let mut receivers = receivers();
        let _open = connect(&mut receivers, 2, &command(b"not a command..."));
        assert_eq!(next(&mut receivers).await, (2, Err(true)));
        let _open = connect(&mut receivers, 1, &timeout_now(3));
        assert_eq!(next(&mut receivers).await, (1, Err(true)), "the sender has the id of this node");
    }

    /// Storage whose place is always taken.
    struct Taken;

    impl SpoolSource for Taken {
        fn begin(&self, _: u64) -> std::io::Result<Box<dyn crate::net::receive::SnapshotSpool>> {
            Err(std::io::ErrorKind::WouldBlock.into())
        }
    }

    #[tokio::test]
    async fn the_snapshot_of_the_leader_gets_the_place_of_others_and_no_other_gets_its_place() {
        let mut receivers = receivers();
        receivers.membership.set_leader(Some(peer(2)));
        // No task checks the strangers.
        let cluster = receivers.membership.configuration();
        for id in 7..=9 {
            receivers
                .membership
                .admissions
                .decide(|all| all.accept(peer(id), AdmissionReason::Unverified, &cluster));
        }
        let snapshot = encode(Message::InstallSnapshot(InstallSnapshot {
            term: Term(1),
            last_index: Index(1),
            last_term: Term(1),
            configuration_index: Index(1),
            configuration: configuration(&[RaftRole::Voter; 2]),
            data: SnapshotData::new(Bytes::from_static(&[0; 64])),
        }));
        let send =
            |receivers: &mut Receivers, id| connect_with(receivers, id, &snapshot.head, Arc::new(Taken));
        let _others = [send(&mut receivers, 7), send(&mut receivers, 8)];
        while receivers.snapshots.0.lock().len() < 2 {
            tokio::task::yield_now().await;
        }
        let _leader = send(&mut receivers, 2);
        let ended = [next(&mut receivers).await.0, next(&mut receivers).await.0];
        assert!(ended == [7, 8] || ended == [8, 7], "{ended:?}");
        let _late = send(&mut receivers, 9);
        assert_eq!(next(&mut receivers).await, (9, Err(true)));
        assert_eq!(receivers.open.values().map(|open| open.peer.id.0).collect::<Vec<_>>(), [2]);
    }

    #[tokio::test]
    async fn a_server_with_too_many_connections_keeps_the_newest_ones() {
        let mut receivers = receivers();
        let mut others: Vec<_> =
            (0..=INBOUND_PER_SERVER_MAX).map(|_| connect(&mut receivers, 2, b"")).collect();
        assert_eq!(next(&mut receivers).await, (2, Err(false)));
        assert_eq!(others.remove(0).read(&mut [0]).unwrap(), 0, "the oldest connection is closed");
        others[0].write_all(&timeout_now(3)).unwrap();
        assert_eq!(next(&mut receivers).await, (2, Ok(3)));
    }

    #[test]
    fn strangers_take_no_memory_for_large_messages_from_servers_of_the_cluster() {
        let receivers = receivers();
        let ending = Arc::new(Notify::new());
        let add = |connection, from, size| {
            let message = LargeMessage { connection, from: ServerId(from), size, ending: ending.clone() };
            receivers.large.add(message, &receivers.membership).is_ok()
        };
        let connections = || receivers.large.0.lock().iter().map(|one| one.connection).collect::<Vec<_>>();
        let half = INBOUND_LARGE_BYTES_MAX / 2;
        assert!(add(1, 7, half) && add(2, 8, half) && add(3, 9, half), "a stranger replaces the oldest one");
        assert_eq!(connections(), [2, 3]);
        assert!(add(4, 2, half) && add(5, 2, half) && !add(6, 7, half), "members replace strangers");
        assert_eq!(connections(), [4, 5]);
        assert!(add(5, 2, half - 1) && add(7, 2, 1) && add(8, 1, half), "and after them the oldest member");
        assert_eq!(connections(), [7, 8]);
        receivers.large.remove(8);
        assert!(add(9, 7, half));
    }

    #[tokio::test]
    async fn a_large_message_that_is_not_completed_ends_when_others_need_its_memory() {
        let mut receivers = receivers();
        // The header announces a large payload, which never arrives.
        let mut command = command(&[0; 0x0203]);
        command.truncate(command.len() - 0x0203);
        let place = command.windows(4).rposition(|bytes| bytes == 0x0203_u32.to_le_bytes()).unwrap();
        command[place..place + 4].copy_from_slice(&(400_u32 << 20).to_le_bytes());
        let _strangers = [7, 8].map(|id| connect(&mut receivers, id, &command));
        let both_arrive = async {
            while receivers.large.0.lock().len() < 2 {
                tokio::task::yield_now().await;
            }
        };
        timeout(max_wait(), both_arrive).await.expect("two incomplete messages");
        let _member = connect(&mut receivers, 2, &command);
        assert_eq!(next(&mut receivers).await, (7, Err(true)));
        assert_eq!(receivers.large.0.lock().len(), 2);
    }

    #[test]
    fn messages_that_cannot_be_used_do_not_fill_the_log() {
        let mut receivers = receivers();
        let lines = (0..1000).filter(|id| receivers.warn_unusable(&peer(*id), "invalid"));
        assert!((1..100).contains(&lines.count()));
    }

    #[test]
    fn servers_of_the_cluster_keep_their_connections_when_strangers_open_too_many() {
        let mut receivers = receivers();
        for number in 1..=INBOUND_CONNECTIONS_MAX as u64 {
            // The oldest connection belongs to server 2, and each stranger has one.
            let open = OpenInbound { peer: peer(number + 1), _keep_open: oneshot::channel().0 };
            receivers.open.insert(number, open);
        }
        receivers.make_room_for(ServerId(1000));
        assert!(receivers.open.contains_key(&1) && !receivers.open.contains_key(&2));
    }
}
