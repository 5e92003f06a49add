//! Interface of a [`Replica`]: its events, its state machine, and the ports through which it
//! reaches the disk, the other servers and the queue of requests.

use super::{HeldMessages, Replica};
use crate::db::Refused;
use crate::raft::message::InstallSnapshot;
use crate::raft::{
    Entry, Index, MembershipChange, Message, Output, Peer, Refusal, Seq, ServerId, SnapshotData,
    SnapshotPoint, Term, Time, Token,
};
use crate::store;
use bytes::Bytes;

/// Fault after which the node must stop, with the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Fault(pub String);

/// State machine to which the log is applied. A *proposal* is a command that was executed on this server
/// before it is in the log, on top of earlier proposals. It is published when its entry is committed and
/// applied. If it is refused instead, all proposals that were built on it are void.
pub trait StateMachine {
    /// Command that was executed on this server, and the recipient of its result.
    type Proposal;
    /// Recipient of the result of a read or an order.
    type ReplyTo;
    /// Complete state at one index.
    type Snapshot;

    /// Returns the payload of the log entry for a proposal.
    fn command(proposal: &Self::Proposal) -> Bytes;
    /// Whether a proposal is void, because it was built on one that was refused.
    fn is_void(&self, proposal: &Self::Proposal) -> bool;
    /// Whether a proposal must not be committed yet. `has_quorum` says that nothing else delays it. Once this
    /// is false, it must stay so.
    fn must_hold(&self, _: &Self::Proposal, _has_quorum: bool) -> bool {
        false
    }
    /// Makes the effects of a committed proposal visible, and reports success to its recipient.
    fn publish(&mut self, proposal: Self::Proposal) -> Result<(), Fault>;
    /// Drops the effects of a proposal and of all proposals that were built on it. [`StateMachine::refuse`]
    /// is called next.
    fn void(&mut self, proposal: &Self::Proposal);
    /// Reports to the recipient of a proposal that the proposal was refused.
    fn refuse(&mut self, proposal: Self::Proposal, why: Refused);
    /// Applies a command that has no proposal on this server. Returns false if a session blocks that; the
    /// replica then tries again.
    fn apply(&mut self, command: &Bytes) -> Result<bool, Fault>;
    /// Reports the result of a read or an order.
    fn answer(&mut self, reply_to: Self::ReplyTo, result: Result<(), Refusal>);
    /// Reports that the read of a [`ReplicaRequest::ReadLease`] is confirmed, and for how many milliseconds
    /// no other server or process commits anything. A state machine that gives no leases needs only the
    /// former.
    fn grant(&mut self, reply_to: Self::ReplyTo, _duration_ms: u64) {
        self.answer(reply_to, Ok(()));
    }

    /// Called before a command is published or applied, or a snapshot is restored, with its index.
    fn set_index(&mut self, _: Index) {}
    /// Returns the size of the current state in bytes, as far as it matters for the cost of a snapshot.
    fn size_bytes(&self) -> u64 {
        0
    }
    /// Called after the first entry of a term was applied, with its index.
    fn begin_term(&mut self, _: Index) {}
    /// Returns the last index at which no transaction of several entries was unfinished, if one is now.
    fn staging_after(&self) -> Option<Index> {
        None
    }
    /// Sets the result of [`Raft::may_stage`](crate::raft::Raft::may_stage).
    fn set_may_stage(&mut self, _: Option<bool>) {}
    /// Sets the result of [`Raft::lacks_quorum_with_space`](crate::raft::Raft::lacks_quorum_with_space).
    fn set_followers_full(&mut self, _: bool) {}
    /// Returns the state at [`StateMachine::staging_after`], or else the current one.
    fn capture(&self) -> Self::Snapshot;
    /// Whether a follower with the entries up to `after` catches up more cheaply by a difference than by so
    /// many bytes of log.
    fn is_difference_cheaper(&self, _after: Index, _log_bytes: u64) -> bool {
        true
    }
    /// Replaces the state by that of a snapshot. Returns false if a session blocks that; the replica then
    /// tries again.
    fn restore(&mut self, snapshot: &Self::Snapshot) -> Result<bool, Fault>;

    /// Called when this server has become the leader.
    fn begin_leading(&mut self);
    /// Called when this server has become a follower or a candidate. The entries of `unfinished` proposals
    /// are in the log and may still be committed. All other unpublished proposals are void.
    fn end_leading(&mut self, unfinished: impl Iterator<Item = Self::Proposal>);
    /// Sets whether commands may be executed, and the end of the lease, until which reads need no
    /// confirmation.
    fn set_ready(&mut self, is_ready: bool, lease_until: Option<Time>);
    /// Sets whether a transfer of the leadership is in progress.
    fn set_transferring(&mut self, is_transferring: bool);
    /// Sets whether the disk lacks space for new commands.
    fn set_space_low(&mut self, is_low: bool);
    /// Returns the reason why the state machine is unusable, if it is.
    fn fault(&self) -> Option<String>;

    /// Called when the core has appended a proposal that is not committed. Only planted defects use it.
    #[cfg(feature = "planted-bugs")]
    fn appended(&mut self, _: &mut Self::Proposal) {}
    /// Called when a proposal is durable on this server but not yet published. Only planted defects use it.
    #[cfg(feature = "planted-bugs")]
    fn durable_here(&mut self, _: &mut Self::Proposal) {}
}

/// Access to the disk, the other servers and the queue of requests. No method blocks. Results of longer
/// operations arrive as an [`Event`].
pub trait Ports<M: StateMachine> {
    /// Message that waits for a disk request, with its connection.
    type Held;
    /// Storage of a snapshot that was received from the leader.
    type Spooled;

    /// Whether the disk keeps up with the requests. If not, messages and requests wait; see [`Awaited`].
    fn disk_has_room(&self) -> bool;
    /// Writes the term and the vote durably.
    fn persist_vote(&mut self, term: Term, voted_for: Option<ServerId>, seq: Seq);
    /// Writes durably whether this server may have forgotten votes and acknowledgements.
    fn persist_amnesia(&mut self, has_amnesia: bool, seq: Seq);
    /// Appends entries durably to the log.
    fn append(&mut self, first_index: Index, entries: Vec<Entry>, seq: Seq);
    /// Removes all entries from `from` on from the log on disk.
    fn truncate(&mut self, from: Index, seq: Seq);
    /// Accepts appends again after [`store::Event::Full`].
    fn resume_appends(&mut self);
    /// Reads log entries from the disk for a follower, or for this server itself, which applies them;
    /// reported with [`Event::EntriesRead`].
    fn read_entries(&mut self, to: ServerId, first: Index, last: Index);
    /// Does the same for entries that this server, `own`, applies. They need not fit in one message.
    fn read_to_apply(&mut self, own: ServerId, first: Index, last: Index) {
        self.read_entries(own, first, last);
    }

    /// Sends a message.
    fn send(&mut self, to: ServerId, address: &str, message: Message);
    /// Prepares a message that is sent when a disk request is durable.
    fn prepare(&mut self, to: ServerId, address: String, message: Message) -> Self::Held;
    /// Returns the messages that wait for disk requests.
    fn held(&self) -> &HeldMessages<Self::Held>;
    /// Sends a message whose disk request is durable. Returns the message if its connection was removed.
    fn send_held(&self, message: Self::Held) -> Option<Self::Held>;
    /// Sends a message over the current connection, after the one for which it was prepared was removed.
    fn send_again(&mut self, message: Self::Held);

    /// Writes a snapshot of this server's state; reported with [`Event::Disk`].
    fn store_snapshot(&mut self, point: SnapshotPoint, content: M::Snapshot);
    /// Opens the snapshot at `index` for a follower; reported with [`Event::SnapshotOpened`].
    fn open_snapshot(&mut self, to: ServerId, address: String, term: Term, index: Index);
    /// Sends a snapshot; reported with [`Event::SnapshotSent`].
    fn send_snapshot(&mut self, to: ServerId, address: &str, message: InstallSnapshot);
    /// Sends a state as a difference; reported with [`Event::SnapshotSent`]. The message has no data. Only a
    /// core [with differences](crate::raft::Raft::with_differences) needs this.
    fn send_difference(&mut self, _: ServerId, _address: &str, _: InstallSnapshot, _: M::Snapshot) {
        unreachable!("the owner of these ports has not turned differences on");
    }
    /// Reads a snapshot that was received from the leader into memory; reported with [`Event::SnapshotRead`].
    fn read_snapshot(&mut self, point: SnapshotPoint, data: SnapshotData) -> Result<(), Fault>;
    /// Replaces the log on disk by a snapshot of the leader; reported with [`Event::Disk`].
    fn install_snapshot(&mut self, point: SnapshotPoint, content: Self::Spooled);

    /// Takes the next request from the queue, if there is one, to handle it together with the current one.
    fn next_request(&mut self) -> Option<ReplicaRequest<M>>;
    /// Called with each output of the core immediately before the replica carries it out.
    fn observe(&mut self, replica: &Replica<M>, output: &Output);
}

/// Request of a session.
#[derive(Clone)]
pub enum ReplicaRequest<M: StateMachine> {
    /// Commits a command that was executed on this server.
    Propose(M::Proposal),
    /// Confirms a linearizable read: all entries that were committed when this was requested are applied, and
    /// this server was the leader at some time since.
    Read(M::ReplyTo),
    /// Does the same, and asks for a [read lease](crate::raft::read_leases).
    ReadLease(M::ReplyTo),
}

/// Request to change the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OrderKind {
    /// Changes the configuration.
    Change(MembershipChange),
    /// Transfers the leadership to a server; `None` lets the core choose.
    Transfer(Option<ServerId>),
}

/// Event that a replica handles.
pub enum Event<M: StateMachine, S> {
    /// The deadline in [`Awaited`] has passed.
    Deadline,
    /// The replica must retry something that has failed: to apply an entry or a snapshot that a session has
    /// blocked, or to read committed entries from the disk.
    Retry,
    /// Report of the store.
    Disk(store::Event),
    /// Message of another server.
    Received {
        /// Sender.
        from: Peer,
        /// Content.
        message: Message,
    },
    /// The transfer of a long message from or to another server makes progress.
    Contact {
        /// The other server.
        id: ServerId,
    },
    /// The connection on which the leader sends to this server has ended.
    ConnectionLost {
        /// Server at the other end. Ignored unless it is the current leader.
        leader: ServerId,
    },
    /// The cluster may have no leader to wait for: its servers have just founded it or found each other
    /// after a move, or this one has started.
    Founded,
    /// Another cluster counts this server as a member.
    ClaimedByOtherCluster,
    /// Messages to a server may be lost: its connection failed, or its queue was full.
    Unreachable {
        /// The server.
        id: ServerId,
    },
    /// A snapshot was sent, or sending it has failed.
    SnapshotSent {
        /// Receiver.
        to: ServerId,
        /// Whether all of the snapshot was sent.
        ok: bool,
    },
    /// The newest snapshot on the disk cannot be read.
    SnapshotDamaged,
    /// A client has asked for committed entries, and will ask for the next ones.
    LogFollowed {
        /// Index after which the client reads.
        after: Index,
    },
    /// The leader or the disk says that the entry at this position is committed.
    Committed {
        /// Index of the entry.
        index: Index,
        /// Term of the entry.
        term: Term,
    },
    /// The snapshot for a follower was opened, or cannot be.
    SnapshotOpened(SnapshotOpened),
    /// A snapshot of the leader was read into memory, or cannot be.
    SnapshotRead(SnapshotRead<M, S>),
    /// Log entries were read from the disk.
    EntriesRead {
        /// Server for which the entries were read.
        to: ServerId,
        /// The entries; empty if they could not be read.
        entries: Vec<Entry>,
    },
    /// Request of a session.
    Request(ReplicaRequest<M>),
    /// Request to change the cluster, and the recipient of its result.
    Order(OrderKind, M::ReplyTo),
}

/// Result of [`Ports::open_snapshot`].
pub struct SnapshotOpened {
    /// Receiver of the snapshot.
    pub to: ServerId,
    /// Address of the receiver.
    pub address: String,
    /// Term in which the core requested the snapshot.
    pub term: Term,
    /// Last index of the snapshot.
    pub index: Index,
    /// Position and content of the snapshot, or the reason why it cannot be read.
    pub found: Result<(SnapshotPoint, SnapshotData), String>,
}

/// Result of [`Ports::read_snapshot`].
pub struct SnapshotRead<M: StateMachine, S> {
    /// Position and configuration of the snapshot.
    pub point: SnapshotPoint,
    /// Storage of the received snapshot.
    pub content: S,
    /// State in the snapshot, or the reason why it cannot be read.
    pub snapshot: Result<M::Snapshot, String>,
}

/// Events that a replica accepts at the moment. Its owner must call [`Replica::awaits`] before each wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Awaited {
    /// Time at which [`Event::Deadline`] is needed.
    pub deadline: Option<Time>,
    /// Whether [`Event::Retry`] is needed after a short delay.
    pub retry: bool,
    /// Whether messages are accepted. While the disk is behind they stay in their connections, which slows
    /// their senders down.
    pub messages: bool,
    /// Whether requests of sessions are accepted. They wait while the disk is behind, and during a transfer
    /// of the leadership. After the transfer, either this server still leads and handles them, or it refuses
    /// them and the clients find the new leader at once.
    pub requests: bool,
}

/// Generator of the tokens that identify requests to the core.
#[derive(Debug, Clone, Default)]
pub(super) struct Tokens(u64);

impl Tokens {
    pub(super) fn next(&mut self) -> Token {
        self.0 += 1;
        Token(self.0)
    }
}
