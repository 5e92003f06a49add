//! Defines the interface between a [`Replica`], the layer that drives Raft on one server, and the code around
//! it.
//!
//! A replica does no I/O and knows nothing of SQLite, so that the same code runs on a real node and in our
//! deterministic test simulators. Its caller supplies the rest through the items in this module:
//!
//! * [`ReplicaEvent`] is everything that the caller can pass in, such as a timeout, a message from another
//!   server, a finished disk write or a client's request. [`AcceptedEvents`] says which events the [replica]
//!   currently accepts.
//! * [`StateMachine`] is the replicated data, to which committed entries are applied. On a real node, these
//!   are the SQLite databases.
//! * [`Ports`] is the replica's access to the disk, to the other servers, and to the queue of client
//!   requests.
//!
//! [replica]: ../../../docs/internals/glossary.md#replica

use super::{HeldMessages, Replica};
use crate::db::RequestRefusal;
use crate::raft::message::InstallSnapshot;
use crate::raft::{
    Entry, Index, MembershipChange, Message, Output, PeerIdentity, RaftRefusal, Seq, ServerId, SnapshotData,
    SnapshotPoint, Term, Time, Token,
};
use crate::store;
use bytes::Bytes;

/// Fatal error after which the node must halt, with a description of the cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ReplicaFault(pub String);

/// The replicated data, to which committed log entries are applied.
///
/// A *proposal* is a command that this server has already executed, on top of all earlier proposals, before
/// the command is in the log. When its entry is committed, the proposal is *published*: its effects become
/// visible to readers. If the proposal is refused instead, all proposals that were executed on top of it are
/// *void*, and must be refused too.
pub trait StateMachine {
    /// A command that was executed on this server, together with the recipient of its result.
    type Proposal;
    /// Recipient of the result of a read, a configuration change or a leadership transfer.
    type ReplyTo;
    /// The complete state at one log index.
    type Snapshot;

    /// Returns the payload of the log entry for a proposal.
    fn command(proposal: &Self::Proposal) -> Bytes;
    /// Whether a proposal is void, because it was executed on top of a proposal that was refused.
    fn is_void(&self, proposal: &Self::Proposal) -> bool;
    /// Whether a proposal must not be committed yet, for example because a client holds a read lease on its
    /// database.
    ///
    /// `has_quorum` says that a quorum has stored the entry, so that only this method delays the commit. Once
    /// the method has returned false for a proposal, it must never return true for that proposal.
    fn must_hold(&self, _: &Self::Proposal, _has_quorum: bool) -> bool {
        false
    }
    /// Makes the effects of a committed proposal visible, and reports success to its recipient.
    fn publish(&mut self, proposal: Self::Proposal) -> Result<(), ReplicaFault>;
    /// Drops the effects of a proposal, and of all proposals that were executed on top of it.
    /// [`StateMachine::refuse`] is called next.
    fn void(&mut self, proposal: &Self::Proposal);
    /// Reports to the recipient of a proposal that the proposal was refused.
    fn refuse(&mut self, proposal: Self::Proposal, why: RequestRefusal);
    /// Applies a committed command for which this server has no proposal. Returns false if a session blocks
    /// that, and the replica then retries later.
    fn apply(&mut self, command: &Bytes) -> Result<bool, ReplicaFault>;
    /// Reports the result of a read, a configuration change or a leadership transfer.
    fn answer(&mut self, reply_to: Self::ReplyTo, result: Result<(), RaftRefusal>);
    /// Reports the success of a [`ReplicaRequest::ReadLease`]: the read is confirmed, and no other server or
    /// process will commit anything for the given number of milliseconds. The default only confirms the read,
    /// which is enough for a state machine that grants no leases.
    fn grant(&mut self, reply_to: Self::ReplyTo, _duration_ms: u64) {
        self.answer(reply_to, Ok(()));
    }

    /// Announces the index of the entry that is about to be published or applied, or of the snapshot that is
    /// about to be restored.
    fn set_index(&mut self, _: Index) {}
    /// Returns the size of the current state in bytes, from which the cost of a snapshot is estimated.
    fn size_bytes(&self) -> u64 {
        0
    }
    /// Called after the first entry of a term was applied, with that entry's index.
    fn begin_term(&mut self, _: Index) {}
    /// If a staged transaction, which spans several entries, is unfinished, returns the last index at which
    /// none was unfinished.
    fn staging_after(&self) -> Option<Index> {
        None
    }
    /// Receives the current result of [`Raft::may_stage`](crate::raft::Raft::may_stage).
    fn set_may_stage(&mut self, _: Option<bool>) {}
    /// Receives the current result of
    /// [`Raft::lacks_quorum_with_space`](crate::raft::Raft::lacks_quorum_with_space).
    fn set_followers_full(&mut self, _: bool) {}
    /// Captures the state for a snapshot. That is the state at the index of [`StateMachine::staging_after`]
    /// if there is one, and otherwise the current state.
    fn capture(&self) -> Self::Snapshot;
    /// Whether a follower that has the entries up to `after` catches up more cheaply by receiving only the
    /// differing pages than by receiving `log_bytes` bytes of log.
    fn is_difference_cheaper(&self, _after: Index, _log_bytes: u64) -> bool {
        true
    }
    /// Replaces the state by `snapshot`. Returns false if a session blocks that, and the replica then retries
    /// later.
    fn restore(&mut self, snapshot: &Self::Snapshot) -> Result<bool, ReplicaFault>;

    /// Called when this server has become the leader.
    fn begin_leading(&mut self);
    /// Called when this server has become a follower or a candidate. The `unfinished` proposals are in the
    /// log, and another leader may still commit them. All other unpublished proposals are void.
    fn end_leading(&mut self, unfinished: impl Iterator<Item = Self::Proposal>);
    /// Sets whether this server may execute commands, and the end of the leader's lease, until which reads
    /// need no confirmation.
    fn set_ready(&mut self, is_ready: bool, lease_until: Option<Time>);
    /// Sets whether a leadership transfer is in progress.
    fn set_transferring(&mut self, is_transferring: bool);
    /// Sets whether the disk lacks space for new commands.
    fn set_space_low(&mut self, is_low: bool);
    /// Returns the reason why the state machine is unusable, if it is.
    fn fault(&self) -> Option<String>;

    /// Called when the Raft core has appended a proposal that is not committed yet. Only the deliberate bugs
    /// for simulator tests use this hook.
    #[cfg(feature = "planted-bugs")]
    fn appended(&mut self, _: &mut Self::Proposal) {}
    /// Called when a proposal is durable on this server but not yet published. Only the deliberate bugs for
    /// simulator tests use this hook.
    #[cfg(feature = "planted-bugs")]
    fn durable_here(&mut self, _: &mut Self::Proposal) {}
}

/// The replica's access to the disk, to the other servers and to the queue of requests.
///
/// No method may block. The result of a longer operation arrives later as a [`ReplicaEvent`]. Each disk
/// request has a sequence number `seq`, with which the store reports that the request is durable.
pub trait Ports<M: StateMachine> {
    /// A message that waits until a disk request is durable, together with its connection.
    type Held;
    /// File in which a snapshot from the leader was stored while it arrived.
    type Spooled;

    /// Whether the backlog of disk requests is within its limit. If not, messages and session requests must
    /// wait; see [`AcceptedEvents`].
    fn disk_has_room(&self) -> bool;
    /// Writes the term and the vote durably.
    fn persist_vote(&mut self, term: Term, voted_for: Option<ServerId>, seq: Seq);
    /// Durably records whether this server has amnesia, that is, may have forgotten votes and acknowledged
    /// entries.
    fn persist_amnesia(&mut self, has_amnesia: bool, seq: Seq);
    /// Appends entries durably to the log.
    fn append(&mut self, first_index: Index, entries: Vec<Entry>, seq: Seq);
    /// Removes the entry `from` and all later entries from the log on disk.
    fn truncate(&mut self, from: Index, seq: Seq);
    /// Makes the store accept appends again after it has reported [`store::StoreEvent::Full`].
    fn resume_appends(&mut self);
    /// Reads the entries `first` to `last` from the disk, for the server `to`. The result arrives as
    /// [`ReplicaEvent::EntriesRead`].
    fn read_entries(&mut self, to: ServerId, first: Index, last: Index);
    /// Reads entries like [`Ports::read_entries`], but for this server, `own`, to apply. The result therefore
    /// need not fit into one message.
    fn read_to_apply(&mut self, own: ServerId, first: Index, last: Index) {
        self.read_entries(own, first, last);
    }

    /// Sends a message at once.
    fn send(&mut self, to: ServerId, address: &str, message: Message);
    /// Prepares a message that will be sent when a disk request is durable.
    fn prepare(&mut self, to: ServerId, address: String, message: Message) -> Self::Held;
    /// Returns the messages that wait for disk requests.
    fn held(&self) -> &HeldMessages<Self::Held>;
    /// Sends a prepared message whose disk request is durable. Returns the message if its connection has been
    /// removed in the meantime.
    fn send_held(&self, message: Self::Held) -> Option<Self::Held>;
    /// Sends a prepared message over the current connection, because the connection for which it was prepared
    /// has been removed.
    fn send_again(&mut self, message: Self::Held);

    /// Writes a snapshot of this server's state to disk. The result arrives as [`ReplicaEvent::Disk`].
    fn store_snapshot(&mut self, point: SnapshotPoint, content: M::Snapshot);
    /// Opens the stored snapshot at `index`, in order to send it to a follower. The result arrives as
    /// [`ReplicaEvent::SnapshotOpened`].
    fn open_snapshot(&mut self, to: ServerId, address: String, term: Term, index: Index);
    /// Sends a whole snapshot. The result arrives as [`ReplicaEvent::SnapshotSent`].
    fn send_snapshot(&mut self, to: ServerId, address: &str, message: InstallSnapshot);
    /// Offers a state for a catch-up by difference, which transfers only the differing pages. The message
    /// itself has no data. The result arrives as [`ReplicaEvent::SnapshotSent`]. This method is called only
    /// if the Raft core was created [with differences](crate::raft::Raft::with_differences).
    fn send_difference(&mut self, _: ServerId, _address: &str, _: InstallSnapshot, _: M::Snapshot) {
        unreachable!("the owner of these ports has not turned differences on");
    }
    /// Loads a snapshot that was received from the leader. The result arrives as
    /// [`ReplicaEvent::SnapshotRead`].
    fn read_snapshot(&mut self, point: SnapshotPoint, data: SnapshotData) -> Result<(), ReplicaFault>;
    /// Replaces the log on disk by a snapshot from the leader. The result arrives as [`ReplicaEvent::Disk`].
    fn install_snapshot(&mut self, point: SnapshotPoint, content: Self::Spooled);

    /// Takes the next session request from the queue without waiting, so that the replica can batch it with
    /// the current request.
    fn next_request(&mut self) -> Option<ReplicaRequest<M>>;
    /// Called with each output of the Raft core, immediately before the replica carries that output out.
    fn observe(&mut self, replica: &Replica<M>, output: &Output);
}

/// Request from a client's session to the replica.
#[derive(Clone)]
pub enum ReplicaRequest<M: StateMachine> {
    /// Replicates and commits a command that was executed on this server.
    Propose(M::Proposal),
    /// Confirms a linearizable read. On success, all entries that were committed at the time of the request
    /// are applied, and this server was the leader at some moment since the request.
    Read(M::ReplyTo),
    /// Confirms a read like [`ReplicaRequest::Read`], and also asks for a [read
    /// lease](crate::raft::read_leases).
    ReadLease(M::ReplyTo),
}

/// Administrative request that the leader carries out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdminAction {
    /// Changes the configuration.
    Change(MembershipChange),
    /// Transfers the leadership to the given server. With `None`, the Raft core chooses the server.
    Transfer(Option<ServerId>),
}

/// Event that a replica handles.
pub enum ReplicaEvent<M: StateMachine, S> {
    /// The deadline in [`AcceptedEvents`] has passed.
    Deadline,
    /// The replica should retry what it could not do before: apply an entry or a snapshot that a session has
    /// blocked, read committed entries from the disk, or commit entries that read leases hold back.
    Retry,
    /// The store reports the result of a request, or a change of the disk's state.
    Disk(store::StoreEvent),
    /// A message has arrived from another server.
    Received {
        /// Id and address of the sender.
        from: PeerIdentity,
        /// The decoded message.
        message: Message,
    },
    /// A long message from or to another server is making progress, which shows that the other server is
    /// alive.
    Contact {
        /// The other server.
        id: ServerId,
    },
    /// The connection on which another server sends to this server has closed.
    ConnectionLost {
        /// Server at the other end. The event is ignored unless that server is the current leader.
        leader: ServerId,
    },
    /// The cluster probably has no leader, so an election need not wait for the election timeout. That is the
    /// case if the servers have just bootstrapped the cluster, if they have found each other after address
    /// changes, or if this server has just started.
    CampaignEarly,
    /// Another cluster counts this bootstrap node as a member, so the node should rejoin that cluster.
    ClaimedByOtherCluster,
    /// A forced recovery has left this server out.
    LeftOut,
    /// Messages to a server may have been lost, because its connection failed or its queue was full.
    Unreachable {
        /// Server to which the messages were addressed.
        id: ServerId,
    },
    /// A snapshot was sent, or sending it has failed.
    SnapshotSent {
        /// Server to which the snapshot was sent.
        to: ServerId,
        /// Whether all of the snapshot was sent.
        ok: bool,
    },
    /// The newest snapshot on the disk cannot be read.
    SnapshotDamaged,
    /// A client that streams the log has asked for committed entries, and is expected to ask for the
    /// following entries too.
    LogFollowed {
        /// Index after which the client reads.
        after: Index,
    },
    /// The entry at this position is committed, according to the leader or to the position that an earlier
    /// run saved on disk.
    Committed {
        /// Index of the entry.
        index: Index,
        /// Term of the entry.
        term: Term,
    },
    /// [`Ports::open_snapshot`] has finished.
    SnapshotOpened(SnapshotOpened),
    /// [`Ports::read_snapshot`] has finished.
    SnapshotRead(SnapshotRead<M, S>),
    /// This server's own snapshot was read again, after
    /// [`Replica::take_reread_request`](super::Replica::take_reread_request).
    SnapshotReread(Result<M::Snapshot, String>),
    /// Log entries were read from the disk.
    EntriesRead {
        /// Server for which the entries were read.
        to: ServerId,
        /// The entries, or an empty list if the read has failed.
        entries: Vec<Entry>,
    },
    /// A session sends a proposal or a read.
    Request(ReplicaRequest<M>),
    /// A configuration change or a leadership transfer is requested. The second field receives the result.
    Admin(AdminAction, M::ReplyTo),
}

/// Result of [`Ports::open_snapshot`].
pub struct SnapshotOpened {
    /// Server to which the snapshot will be sent.
    pub to: ServerId,
    /// Address of that server.
    pub address: String,
    /// Term in which the Raft core requested the snapshot.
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
    /// File that holds the received snapshot.
    pub content: S,
    /// State in the snapshot, or the reason why it cannot be read.
    pub snapshot: Result<M::Snapshot, String>,
}

/// The events that a replica currently accepts. The caller must get a fresh value from [`Replica::awaits`]
/// before each wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AcceptedEvents {
    /// Time at which the caller must pass [`ReplicaEvent::Deadline`].
    pub deadline: Option<Time>,
    /// Whether the caller must pass [`ReplicaEvent::Retry`] after a short delay.
    pub retry: bool,
    /// Whether messages from other servers are accepted. While the disk has a backlog, messages stay in their
    /// connections, which applies backpressure to the senders.
    pub messages: bool,
    /// Whether requests from sessions are accepted. Requests wait while the disk has a backlog, and during a
    /// leadership transfer. After the transfer, either this server still leads and handles the requests, or
    /// it refuses them and the clients find the new leader at once.
    pub requests: bool,
}

/// Counter that generates the tokens by which the Raft core identifies requests.
#[derive(Debug, Clone, Default)]
pub(super) struct TokenCounter(u64);

impl TokenCounter {
    pub(super) fn next(&mut self) -> Token {
        self.0 += 1;
        Token(self.0)
    }
}
