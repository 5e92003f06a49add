//! Events that a server reacts to. The driver creates them, and only the core reads them.

use super::configuration::Configuration;
use super::lost_commits::Recollection;
use super::message::Message;
use super::stored_log::StoredLog;
use super::types::{Entry, Index, Role, Seq, ServerId, Term, Token};
use bytes::Bytes;

/// Position and configuration of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotPoint {
    /// Last index that the snapshot contains.
    pub index: Index,
    /// Term of that entry.
    pub term: Term,
    /// Latest configuration committed at that index.
    pub configuration: Configuration,
    /// Index of the entry with that configuration.
    pub configuration_index: Index,
}

/// Persistent state that was loaded from the disk.
#[derive(Debug, Clone)]
pub struct Start {
    /// Persisted term.
    pub term: Term,
    /// Persisted vote of that term.
    pub voted_for: Option<ServerId>,
    /// Newest snapshot. The driver has restored the databases from it already.
    pub snapshot: Option<SnapshotPoint>,
    /// Size of its file in bytes; 0 without one.
    pub snapshot_bytes: u64,
    /// Log. It may begin before the index of the snapshot (trailing entries).
    pub log: StoredLog,
    /// Value last written by [`Output::PersistAmnesia`](super::Output::PersistAmnesia), or false: whether the
    /// server may have forgotten votes and acknowledgements.
    pub has_amnesia: bool,
    /// Whether the disk lacks votes or entries that it once had, as far as that shows.
    pub has_losses: bool,
    /// Whether clients may still hold [read leases](super::read_leases) of an earlier process.
    pub has_lease_mark: bool,
    /// Committed entries that an earlier process has noted.
    pub recollection: Recollection,
}

/// Another server, as it introduced itself when the connection was opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Id of the server.
    pub id: ServerId,
    /// Address for answers. The server may be missing from our configuration, so its address is not looked up
    /// there.
    pub address: String,
}

/// Change of the configuration that concerns a single server (dissertation 4.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a server as a spare.
    Add {
        /// The new server.
        id: ServerId,
        /// Address at which other servers reach it.
        address: String,
    },
    /// Changes the role of a server. A server that becomes a voter catches up first (dissertation 4.2.1).
    Assign {
        /// The server.
        id: ServerId,
        /// New role.
        role: Role,
    },
    /// Removes a server, possibly this one.
    Remove {
        /// The server.
        id: ServerId,
    },
    /// Gives servers other addresses. No quorum changes, so there may be several: two can swap theirs.
    Move {
        /// The servers with their new addresses.
        servers: Vec<Peer>,
    },
}

/// Event passed to [`Raft::step`](super::Raft::step).
#[derive(Debug, Clone)]
pub enum Input {
    /// Starts the server. The first input, passed once.
    Start(Start),
    /// Handles timers. Needed when [`Raft::deadline`](super::Raft::deadline) has passed, harmless at any
    /// other time.
    Tick,
    /// Delivers a message.
    Receive {
        /// Sender.
        from: Peer,
        /// Content.
        message: Message,
    },
    /// Reports that messages to a server may be lost: its connection failed, or its queue was full.
    PeerUnreachable {
        /// The server.
        id: ServerId,
    },
    /// Reports that the transfer of a long message from or to another server makes progress.
    Contact {
        /// The other server.
        id: ServerId,
    },
    /// Reports the end of the connection on which the leader sends to this server. It is a hint that the
    /// leader has failed, no proof: see [`lease`](super::lease).
    ConnectionLost {
        /// Server at the other end. Ignored unless it is the current leader.
        leader: ServerId,
    },
    /// Reports that there may be no leader, as in a cluster that was just founded, so that the first
    /// election need not wait for a timeout.
    Founded,
    /// Reports that another cluster counts this server as a member. Ignored unless it is a founder that is
    /// alone and has written nothing: see [`amnesia`](super::amnesia).
    ClaimedByOtherCluster,
    /// Reports that all disk requests up to `seq` are durable.
    Persisted {
        /// Highest durable request.
        seq: Seq,
    },
    /// Reports a failed disk request. No request from `seq` on is durable or will be; earlier ones may still
    /// be reported durable. The server steps down and never leads again. The driver must fence the node.
    DiskFailed {
        /// First request that failed.
        seq: Seq,
    },
    /// Reports that there was no space for the append `seq`. All requests before it are durable. Appends from
    /// `seq` on that were requested so far are dropped, other requests are carried out. The core retries the
    /// appends after [`DISK_FULL_RETRY_MS`](crate::config::DISK_FULL_RETRY_MS).
    DiskFull {
        /// First append that was dropped.
        seq: Seq,
        /// Last entry of the log on disk. A part of the dropped append may be stored.
        stored: Index,
    },
    /// Proposes commands. Refused unless this server leads.
    Propose {
        /// Identifies the proposal in the outputs.
        token: Token,
        /// Payloads of the log entries, in order.
        commands: Vec<Bytes>,
    },
    /// Reports that all entries up to `index` are applied.
    Applied {
        /// Highest applied index.
        index: Index,
    },
    /// Reports that the snapshot requested by [`Output::TakeSnapshot`](super::Output::TakeSnapshot) is
    /// durable.
    SnapshotTaken {
        /// Index of the snapshot.
        index: Index,
        /// Size of the databases in the snapshot, uncompressed. The dynamic trailing strategy compares it
        /// with the log.
        size_bytes: u64,
        /// Size of the log that is worth the next snapshot, in bytes: what this one takes on the disk.
        log_bytes_due: u64,
    },
    /// Reports that the snapshot could not be written. The core requests one again when it would have been
    /// time for the next one.
    SnapshotFailed {
        /// Index of the snapshot.
        index: Index,
    },
    /// Reports that the next snapshot should not wait: the cause of the last failed one is gone, the last one
    /// is damaged, or the disk is nearly full.
    RetrySnapshot,
    /// Requests a snapshot to replace files, even if the last one has the same entries.
    RenewSnapshot {
        /// Entry that it must contain.
        through: Index,
    },
    /// Reports that entries which the snapshot contains have left the disk.
    LogRemoved {
        /// Last such entry.
        through: Index,
    },
    /// A client has asked for committed entries, and will ask for the next ones.
    LogFollowed {
        /// Index after which the client reads.
        after: Index,
    },
    /// Reports the size of the data, when [`Raft::wants_data_size`](super::Raft::wants_data_size) says so.
    DataMeasured {
        /// Size of all databases in bytes.
        size_bytes: u64,
    },
    /// Reports that the entry at this position is committed.
    Committed {
        /// Index of the entry.
        index: Index,
        /// Term of the entry.
        term: Term,
    },
    /// Reports that the disk has no space for more log, or has it again. The next snapshot, which allows to
    /// remove log, should then not wait.
    Space {
        /// Whether space is missing.
        is_low: bool,
    },
    /// Requests a linearizable read (dissertation 6.4): it completes when all entries committed at this
    /// moment are applied and this server is known to have been the leader since.
    Read {
        /// Identifies the read in the outputs.
        token: Token,
    },
    /// Requests a read like `Read`, and with it a [read lease](super::read_leases). Ends with
    /// [`Output::ReadLease`](super::Output::ReadLease), or with the failure of the read. The owner must have
    /// made sure that its next start has [`Start::has_lease_mark`].
    ReadLease {
        /// Identifies the request in the outputs.
        token: Token,
    },
    /// Makes a leader replicate an entry and those after it, but not commit them, because they would break a
    /// read lease. It replaces an earlier hold, and ends with the leadership.
    HoldCommits {
        /// First such entry; `None` ends the hold.
        from: Option<Index>,
    },
    /// Says whether the entries up to the next [`Input::Applied`] leave a transaction unfinished.
    Staging {
        /// Last index at which none was; `None` if none is.
        after: Option<Index>,
    },
    /// Changes the configuration. Refused unless this server leads.
    Change {
        /// Identifies the change in the outputs.
        token: Token,
        /// Requested change.
        change: MembershipChange,
    },
    /// Transfers the leadership to another voter (dissertation 3.10).
    Transfer {
        /// Identifies the transfer in the outputs.
        token: Token,
        /// New leader; `None` lets the core choose.
        to: Option<ServerId>,
    },
    /// Chooses how a follower with a [gap](super::Raft::gap) catches up. The core must know the applied
    /// index.
    CloseGap {
        /// The follower.
        id: ServerId,
        /// Whether it gets a difference instead of the log.
        by_difference: bool,
    },
    /// Reports the end of [`Output::SendSnapshot`](super::Output::SendSnapshot).
    SnapshotSent {
        /// Receiver.
        to: ServerId,
        /// Whether all of the snapshot was sent.
        ok: bool,
    },
    /// Answers [`Output::ReadEntries`](super::Output::ReadEntries). Every such request gets exactly one
    /// answer, even if this server does not lead any more.
    EntriesRead {
        /// Server for which the entries were read.
        to: ServerId,
        /// Entries from the requested first index on; empty if they could not be read.
        entries: Vec<Entry>,
    },
    /// Reports the end of [`Output::InstallSnapshot`](super::Output::InstallSnapshot).
    SnapshotInstalled {
        /// Index of the snapshot.
        index: Index,
        /// True if the snapshot is durable and the databases are restored from it; false if nothing has
        /// changed.
        ok: bool,
    },
}
