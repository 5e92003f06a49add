//! Defines [`Output`], the actions that the Raft state machine asks its caller to carry out.
//!
//! The state machine (`Raft`, also called the [Raft core]) performs no I/O, so that tests can run it
//! deterministically. Instead, each call of `Raft::step` appends actions to a list: write these entries, send
//! this message, apply entries up to this index. The caller must carry out all actions in order before it
//! calls `step` again.
//!
//! # Durability
//!
//! Raft is safe only if a vote or an entry is on disk before another server is told of it. But the caller
//! must not block on the disk, so it merely queues each disk request. Each request carries a sequence number
//! ([`Seq`]), requests become durable in that order, and the caller reports their completion with
//! `Input::Persisted`.
//!
//! A message that must wait for the disk names the request in its field `after`. For example, a follower that
//! receives entries emits `Append { seq: 7 }` and then an acknowledgement with `after: Some(7)`. The caller
//! holds that message back until request 7 is durable.
//!
//! All other actions may be carried out at once. This includes `Commit`, which tells the caller to apply
//! entries, and `Complete`, which reports the outcome of a request such as a write. Neither has to wait for
//! the disk, because the state machine reports a commit or a successful write only after a quorum has stored
//! the entries durably. This server counts towards that quorum only after its own `Input::Persisted` (section
//! 10.2.1 of the Raft dissertation).
//!
//! [Raft core]: ../../docs/internals/glossary.md#raft-core

use super::configuration::Configuration;
use super::input::{PeerIdentity, SnapshotPoint};
use super::message::{Message, SnapshotData};
use super::types::{Entry, Index, RaftRole, Seq, ServerId, Term, Token};

/// Actions that one or more steps have requested, oldest first.
pub type Outputs = Vec<Output>;

/// Reason why a proposal, a read, a configuration change or a leadership transfer has failed. The error texts
/// are those of C dqlite.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RaftRefusal {
    /// This server is not the leader, or is transferring its leadership. Nothing was appended.
    #[error("not leader")]
    NotLeader,
    /// The leadership ended before the request completed. The next leader may or may not commit the request's
    /// entries.
    #[error("leadership lost")]
    LeadershipLost,
    /// The leader's disk was full. No server has stored the entry.
    #[error("database or disk is full")]
    DiskFull,
    /// The server to remove is not a member, or the target of a transfer is not another voter.
    #[error("server ID is not valid")]
    BadId,
    /// The id of the new server already belongs to a member.
    #[error("server ID already in use")]
    DuplicateId,
    /// The address already belongs to another member.
    #[error("server address already in use")]
    DuplicateAddress,
    /// The server already has the requested role.
    #[error("server is already {}", .0.name())]
    AlreadyInRole(RaftRole),
    /// No member has this id.
    #[error("no server has ID {0}")]
    UnknownServer(ServerId),
    /// The configuration cannot be changed at the moment, and the client may retry. One of these applies: the
    /// previous change or the first entry of this leader's term is not committed yet; a promotion is in
    /// progress; another change or a transfer is waiting for read leases; or the change would reduce the
    /// number of voters while a remaining voter has [`amnesia`](super::amnesia).
    #[error("a configuration change is already in progress")]
    CantChange,
    /// The new configuration is too large for the metadata of a snapshot.
    #[error("data is too big")]
    TooBig,
    /// The server that was to become a voter did not catch up with the log in time.
    #[error("no connection to remote server available")]
    NoConnection,
    /// The change would leave no voter, or there is no other voter to transfer the leadership to.
    #[error("there's no other voting server")]
    NoOtherVoter,
    /// The target of the transfer was not elected in time, or another server was elected.
    #[error("leadership was not transferred")]
    NotTransferred,
}

/// The three states of a Raft server (dissertation figure 3.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum ServerState {
    /// The server replicates the log of a leader, or waits for a leader.
    #[default]
    Follower,
    /// The server is requesting votes or pre-votes.
    Candidate,
    /// The server appends entries and replicates them to the followers.
    Leader,
}

/// Action that the Raft core asks its caller to carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Write the term and the vote durably, and then report `Input::Persisted`.
    PersistVote {
        /// Current term.
        term: Term,
        /// Candidate for which this server has voted in `term`.
        voted_for: Option<ServerId>,
        /// Sequence number of this disk request.
        seq: Seq,
    },
    /// Record durably whether this server has [`amnesia`](super::amnesia), and then report
    /// `Input::Persisted`.
    PersistAmnesia {
        /// Whether the server may have forgotten votes or acknowledged entries.
        has_amnesia: bool,
        /// Sequence number of this disk request.
        seq: Seq,
    },
    /// Append entries durably to the log on disk, and then report `Input::Persisted`.
    Append {
        /// Index of the first entry.
        first_index: Index,
        /// Entries to append, in log order.
        entries: Vec<Entry>,
        /// Sequence number of this disk request.
        seq: Seq,
    },
    /// Remove the entry at `from` and all later entries from the disk, and then report `Input::Persisted`.
    Truncate {
        /// First index to remove.
        from: Index,
        /// Sequence number of this disk request.
        seq: Seq,
    },
    /// Send a message to another server. A message may be lost, but must not be altered. If the send queue is
    /// full, drop the message and report `Input::PeerUnreachable`.
    Send {
        /// Id of the receiver.
        to: ServerId,
        /// Address of the receiver.
        address: String,
        /// Message to send.
        message: Message,
        /// Disk request that must be durable before the message is sent. Drop the message if the disk fails,
        /// or if there was no space for this request or an earlier one.
        after: Option<Seq>,
    },
    /// Send a snapshot to a follower in an InstallSnapshot message, and then report `Input::SnapshotSent`.
    SendSnapshot {
        /// Id of the receiver.
        to: ServerId,
        /// Address of the receiver.
        address: String,
        /// Current term, which the message must carry.
        term: Term,
        /// Last index of the snapshot.
        index: Index,
        /// Whether to send the current state of the databases as a difference (only the pages that the
        /// follower lacks), instead of the newest snapshot on disk.
        is_difference: bool,
    },
    /// Read log entries from the disk for a follower, and then report `Input::EntriesRead` with as many
    /// entries as fit into one message, but at least one. All requested entries have been durable, but a
    /// newer snapshot may have replaced them on disk. At most one such request is outstanding for each
    /// follower.
    ReadEntries {
        /// Follower for which the entries are read.
        to: ServerId,
        /// Index of the first entry.
        first: Index,
        /// Index of the last entry that may be read.
        last: Index,
    },
    /// Replace the snapshot, the log and the databases by a snapshot from the leader, and then report
    /// `Input::SnapshotInstalled`. The replacement must be durable and atomic, and must follow all earlier
    /// disk requests. Afterwards the log is empty and continues after the snapshot. Until the report, the
    /// Raft core emits no `Append`, `Truncate` or `TakeSnapshot`.
    InstallSnapshot {
        /// Position and configuration of the snapshot.
        snapshot: SnapshotPoint,
        /// Content of the databases, as received.
        data: SnapshotData,
    },
    /// Reports the log position that a proposal was given. `Complete` follows when the outcome is known.
    Accepted {
        /// Identifies the proposal.
        token: Token,
        /// Index of the proposal's first entry.
        first_index: Index,
        /// Term of the proposal's entries.
        term: Term,
    },
    /// Reports that all entries up to an index are committed. Apply them in order, and then report
    /// `Input::Applied`.
    Commit {
        /// Highest committed index.
        up_to: Index,
    },
    /// Reports the outcome of a proposal, a read, a configuration change or a leadership transfer. A success
    /// comes after the `Commit` that covers the request's entries.
    Complete {
        /// Identifies the request.
        token: Token,
        /// On success, the index of the last entry of a proposal or change, the applied index for a read, or
        /// the commit index for a transfer. Otherwise the reason for the failure.
        result: Result<Index, RaftRefusal>,
    },
    /// Completes a request for a [read lease](super::read_leases), whose read has been confirmed.
    ReadLease {
        /// Identifies the request.
        token: Token,
        /// Time, counted from this step, during which no other server and no later process commits anything.
        /// 0 means that the read is confirmed but no lease is granted.
        duration_ms: u64,
    },
    /// Take a snapshot of all databases at `index`, and then report `Input::SnapshotTaken` or
    /// `Input::SnapshotFailed`. `index` is the applied index or, during a staged transaction, the index
    /// before that transaction's first piece.
    ///
    /// If [`Raft::snapshot_replaces_log`](super::Raft::snapshot_replaces_log) is true, the snapshot replaces
    /// the log on disk as in `InstallSnapshot`, and no `Append` or `Truncate` is emitted until the report.
    TakeSnapshot {
        /// Last index that the snapshot contains.
        index: Index,
        /// Term of the entry at `index`.
        term: Term,
        /// Newest configuration at or before `index`.
        configuration: Configuration,
        /// Index of the entry that holds `configuration`.
        configuration_index: Index,
    },
    /// Reports that the state of this server, its term or its leader has changed.
    RoleChanged {
        /// Current state.
        state: ServerState,
        /// Current term.
        term: Term,
        /// Current leader, if known.
        leader: Option<PeerIdentity>,
    },
    /// Warns that a follower has lost entries that it had acknowledged, because its directory was emptied or
    /// restored from a backup. The leader sends the entries again. Until then, the follower counts towards no
    /// quorum.
    LogLost {
        /// Follower that has lost entries.
        id: ServerId,
        /// Last index that the follower had acknowledged.
        acknowledged: Index,
        /// Last index that the follower reports now. The leader may have a different entry at this index.
        stored: Index,
    },
    /// Warns that this server has bootstrapped a cluster of its own, and that the leader of a cluster with a
    /// different history is sending it messages. The two histories must not be merged.
    HistoriesDiffer {
        /// Leader of the other cluster.
        leader: ServerId,
        /// An index at which the histories differ, not necessarily the lowest.
        index: Index,
    },
    /// Warns that a leader lacks entries that this server knows to be committed; see
    /// [`lost_commits`](super::lost_commits). Set a copy of the snapshot and the log aside before carrying
    /// out any later disk request.
    CommitsContradicted {
        /// Leader that lacks the entries.
        leader: ServerId,
        /// Last index that this server knows to be committed.
        index: Index,
        /// Term of the entry at `index`.
        term: Term,
    },
    /// Warns that the cluster may continue without committed entries that no server has any more; see
    /// [`roll_call`](super::roll_call) and [`lost_commits`](super::lost_commits).
    CommitsMayBeLost,
    /// Reports that another configuration has taken effect. That configuration may not be committed yet.
    ConfigurationChanged {
        /// Configuration in effect.
        configuration: Configuration,
    },
}
