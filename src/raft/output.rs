//! Actions that the Raft core requests. The core appends them to [`Outputs`]; the replica carries out all of
//! them, in order, before it calls `step` again.
//!
//! **Durability.** Disk requests carry a [`Seq`] and become durable in that order. The replica only queues
//! them; it reports their completion with `Input::Persisted`. An output that must not leave before a request
//! is durable, such as the answer to an AppendEntries message, names that request in `after`. All other
//! outputs may be carried out at once. In particular, `Commit` and `Complete` are produced only when a quorum
//! stores the entries durably, and this server counts towards the quorum only after its own `Persisted`
//! (dissertation 10.2.1).

use super::configuration::Configuration;
use super::input::{Peer, SnapshotPoint};
use super::message::{Message, SnapshotData};
use super::types::{Entry, Index, Role, Seq, ServerId, Term, Token};

/// Requested actions, oldest first.
pub type Outputs = Vec<Output>;

/// Reason why a proposal, barrier, read, change or transfer failed. The texts are those of the C library.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// This server is not the leader. Nothing was appended.
    #[error("not leader")]
    NotLeader,
    /// The leadership ended before the entry was committed. The entry may survive or not.
    #[error("leadership lost")]
    LeadershipLost,
    /// The disk was full. No server has stored the entry.
    #[error("database or disk is full")]
    DiskFull,
    /// The server to remove is not a member, or the target of a transfer is not one of the other voters.
    #[error("server ID is not valid")]
    BadId,
    /// A member has this id already.
    #[error("server ID already in use")]
    DuplicateId,
    /// A member has this address already.
    #[error("server address already in use")]
    DuplicateAddress,
    /// The server has the requested role already.
    #[error("server is already {}", .0.name())]
    AlreadyInRole(Role),
    /// No member has this id.
    #[error("no server has ID {0}")]
    UnknownServer(ServerId),
    /// The previous change, or the first entry of this leader's term, is not committed yet; or a promotion is
    /// in progress; or the change would reduce the number of voters while a remaining voter has
    /// [`amnesia`](super::amnesia). The client may retry.
    #[error("a configuration change is already in progress")]
    CantChange,
    /// The new configuration is too large for the metadata of a snapshot.
    #[error("data is too big")]
    TooBig,
    /// The server to be promoted did not catch up in time.
    #[error("no connection to remote server available")]
    NoConnection,
    /// No other voter exists.
    #[error("there's no other voting server")]
    NoOtherVoter,
    /// The target was not elected in time, or another server was.
    #[error("leadership was not transferred")]
    NotTransferred,
}

/// Raft states of a server (dissertation figure 3.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum ServerState {
    /// Replicates the log of a leader.
    #[default]
    Follower,
    /// Requests votes.
    Candidate,
    /// Appends entries and replicates them.
    Leader,
}

/// Action requested from the replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Writes the term and the vote durably; reported with `Persisted { seq }`.
    PersistVote {
        /// Current term.
        term: Term,
        /// Vote given in that term.
        voted_for: Option<ServerId>,
        /// Number of the request.
        seq: Seq,
    },
    /// Writes durably whether this server has [`amnesia`](super::amnesia); reported with `Persisted { seq }`.
    PersistAmnesia {
        /// Whether it may have forgotten votes and acknowledgements.
        has_amnesia: bool,
        /// Number of the request.
        seq: Seq,
    },
    /// Appends entries durably to the log; reported with `Persisted { seq }`.
    Append {
        /// Index of the first entry.
        first_index: Index,
        /// The entries.
        entries: Vec<Entry>,
        /// Number of the request.
        seq: Seq,
    },
    /// Removes the entry `from` and all later entries on disk; reported with `Persisted { seq }`.
    Truncate {
        /// First index to remove.
        from: Index,
        /// Number of the request.
        seq: Seq,
    },
    /// Sends a message. Messages may be lost but not altered. If the queue to the receiver is full, the
    /// message is dropped and reported with `PeerUnreachable`.
    Send {
        /// Receiver.
        to: ServerId,
        /// Address of the receiver.
        address: String,
        /// Content.
        message: Message,
        /// Disk request that must be durable before the message is sent. The message is dropped if the disk
        /// fails, or if there was no space for this request or one before it.
        after: Option<Seq>,
    },
    /// Sends the newest snapshot in an InstallSnapshot message; reported with `SnapshotSent`.
    SendSnapshot {
        /// Receiver.
        to: ServerId,
        /// Address of the receiver.
        address: String,
        /// Current term, for the message.
        term: Term,
        /// Last index of the snapshot.
        index: Index,
        /// Whether the owner sends its current state as a difference, instead of the snapshot on disk.
        is_difference: bool,
    },
    /// Reads log entries from the disk for a follower; reported with `EntriesRead`. The answer has as many
    /// entries as fit in one message, at least one. All of them are durable, but a newer snapshot may have
    /// replaced them on disk. At most one such request for each follower is under way.
    ReadEntries {
        /// Server for which the entries are read.
        to: ServerId,
        /// Index of the first entry.
        first: Index,
        /// Index of the last entry that may be read.
        last: Index,
    },
    /// Replaces snapshot, log and databases by a snapshot of the leader, durably and atomically, after all
    /// earlier disk requests; reported with `SnapshotInstalled`. The log is then empty and continues after
    /// the snapshot. Until the report the core requests no `Append`, `Truncate` or `TakeSnapshot`.
    InstallSnapshot {
        /// Position and configuration of the snapshot.
        snapshot: SnapshotPoint,
        /// Content of the databases, as received.
        data: SnapshotData,
    },
    /// Tells which indexes a proposal got in the log. `Complete` follows later.
    Accepted {
        /// Identifies the proposal.
        token: Token,
        /// Index of its first entry.
        first_index: Index,
        /// Term of its entries.
        term: Term,
    },
    /// Tells that all entries up to an index are committed. The replica applies them in order and reports
    /// `Applied`.
    Commit {
        /// Highest committed index.
        up_to: Index,
    },
    /// Ends a proposal, barrier, read, change or transfer. It follows the `Commit` that contains the entry.
    Complete {
        /// Identifies the request.
        token: Token,
        /// Index of the last entry of a proposal, barrier or change; applied index of a read; commit index of
        /// a transfer; or the reason of the failure.
        result: Result<Index, Refusal>,
    },
    /// Ends a request for a [read lease](super::read_leases) whose read is confirmed.
    ReadLease {
        /// Identifies the request.
        token: Token,
        /// Time from this step on in which no other server or process commits anything; 0 if there is no such
        /// promise.
        duration_ms: u64,
    },
    /// Takes a snapshot of all databases at this index, which is the applied index; reported with
    /// `SnapshotTaken` or `SnapshotFailed`.
    TakeSnapshot {
        /// Last index that the snapshot contains.
        index: Index,
        /// Term of that entry.
        term: Term,
        /// Latest configuration committed at that index.
        configuration: Configuration,
        /// Index of the entry with that configuration.
        configuration_index: Index,
    },
    /// Tells a new state, term or leader of this server.
    RoleChanged {
        /// Current state.
        state: ServerState,
        /// Current term.
        term: Term,
        /// Current leader, if known.
        leader: Option<Peer>,
    },
    /// Warns that a server has lost entries that it had acknowledged: its directory was emptied or replaced
    /// by an old copy. The leader sends them again. Until then the server does not count towards any quorum.
    LogLost {
        /// Id of that server.
        id: ServerId,
        /// Last entry that it had acknowledged.
        acknowledged: Index,
        /// Last entry that it reports now. The leader may have a different entry at this index.
        stored: Index,
    },
    /// Warns that this server has bootstrapped a cluster of its own, and that a leader with a different
    /// history now sends messages to it. The two histories must not be merged.
    HistoriesDiffer {
        /// Id of that leader.
        leader: ServerId,
        /// An index at which the histories differ. There may be lower ones.
        index: Index,
    },
    /// Warns that a leader lacks entries that this server knows as committed; see
    /// [`lost_commits`](super::lost_commits). Snapshot and log must be kept aside before any later disk
    /// request.
    CommitsContradicted {
        /// Id of that leader.
        leader: ServerId,
        /// Last entry that this server knows as committed.
        index: Index,
        /// Term of that entry.
        term: Term,
    },
    /// Tells the configuration that is now in effect. It may be uncommitted.
    ConfigurationChanged {
        /// Configuration in effect.
        configuration: Configuration,
    },
}
