//! Defines [`Input`], the events that drive the Raft state machine.
//!
//! The state machine (`Raft`, also called the [Raft core]) has no clock, sockets or files, so that tests can
//! run it deterministically. Everything that happens outside therefore reaches it as an `Input`, which the
//! caller passes to `Raft::step`. There are four kinds: timer ticks, messages and connection events from
//! other servers, requests such as a write or a membership change, and reports that the caller has finished
//! work that an earlier `Output` requested.
//!
//! A request carries a token that the caller chooses, and the output with the result repeats that token. The
//! first input must be [`Input::Start`], with the state that was loaded from disk.
//!
//! [Raft core]: ../../docs/internals/glossary.md#raft-core

use super::configuration::Configuration;
use super::lost_commits::RecordedCommits;
use super::message::Message;
use super::stored_log::StoredLog;
use super::types::{Entry, Index, RaftRole, Seq, ServerId, Term, Token};
use bytes::Bytes;

/// Metadata of a snapshot: the position in the log at which the snapshot ends, and the configuration at that
/// position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotPoint {
    /// Index of the last entry that the snapshot contains.
    pub index: Index,
    /// Term of the entry at `index`.
    pub term: Term,
    /// Newest configuration at or before `index`, which is therefore committed.
    pub configuration: Configuration,
    /// Index of the entry that holds `configuration`.
    pub configuration_index: Index,
}

/// Persistent state of a server, as the caller has loaded it from the data directory.
#[derive(Debug, Clone)]
pub struct Start {
    /// Current term, from the metadata on disk.
    pub term: Term,
    /// Candidate for which the server has voted in `term`.
    pub voted_for: Option<ServerId>,
    /// Newest snapshot. The caller has already restored the databases from this snapshot.
    pub snapshot: Option<SnapshotPoint>,
    /// Size of the snapshot's file in bytes; 0 without a snapshot.
    pub snapshot_bytes: u64,
    /// Entries of the log. The log may begin before the end of the snapshot, because trailing entries are
    /// kept.
    pub log: StoredLog,
    /// Whether the server may have forgotten votes or acknowledged entries. This is the value last written
    /// for [`Output::PersistAmnesia`](super::Output::PersistAmnesia), or false if none was written.
    pub has_amnesia: bool,
    /// Whether loading has found signs that the disk lacks votes or entries that it once had.
    pub has_losses: bool,
    /// Whether clients may still hold [read leases](super::read_leases) that the previous process granted.
    pub has_lease_mark: bool,
    /// Positions of committed entries that the previous process recorded on disk.
    pub recorded_commits: RecordedCommits,
}

/// Id and address of another server, as that server stated them when it opened its connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    /// Id of the server.
    pub id: ServerId,
    /// Address to which replies are sent. The address is not looked up in the configuration, because this
    /// server's configuration may not list the other server yet.
    pub address: String,
}

/// Requested change of the configuration. Each change alters the membership or role of at most one server
/// (dissertation 4.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a server as a spare, which neither replicates the log nor votes.
    Add {
        /// Id of the new server.
        id: ServerId,
        /// Address at which other servers reach the new server.
        address: String,
    },
    /// Changes the role of a server. A server that is to become a voter must first catch up with the log
    /// (dissertation 4.2.1).
    Assign {
        /// Server whose role changes.
        id: ServerId,
        /// New role.
        role: RaftRole,
    },
    /// Removes a server, which may be the leader itself.
    Remove {
        /// Server to remove.
        id: ServerId,
    },
    /// Changes the addresses of servers. This affects no quorum, so one change may cover several servers, and
    /// two servers can swap their addresses.
    ChangeAddresses {
        /// The servers with their new addresses.
        servers: Vec<PeerIdentity>,
    },
}

/// Event that the caller passes to [`Raft::step`](super::Raft::step).
#[derive(Debug, Clone)]
pub enum Input {
    /// Starts the server from its stored state. Must be the first input, and must be passed only once.
    Start(Start),
    /// Runs the timers that have expired. Required when [`Raft::deadline`](super::Raft::deadline) has passed,
    /// and harmless at any other time.
    Tick,
    /// Delivers a message from another server.
    Receive {
        /// Server that sent the message.
        from: PeerIdentity,
        /// The decoded message.
        message: Message,
    },
    /// Reports that messages to a server may have been lost, because the connection failed or the send queue
    /// was full.
    PeerUnreachable {
        /// Server to which the messages were addressed.
        id: ServerId,
    },
    /// Reports progress in sending or receiving a long message. This counts as a sign of life, because
    /// heartbeats are queued behind that message.
    Contact {
        /// Server at the other end of the connection.
        id: ServerId,
    },
    /// Reports that the connection on which the leader sends to this server has closed. This is a hint that
    /// the leader has failed, not a proof; see [`lease`](super::lease).
    ConnectionLost {
        /// Server at the other end. The input is ignored unless that server is the current leader.
        leader: ServerId,
    },
    /// Reports that the cluster probably has no leader, so that this server campaigns without waiting for an
    /// election timeout. Passed after a cluster was bootstrapped, after address changes, and by some nodes
    /// shortly after their start.
    CampaignEarly,
    /// Reports that another cluster lists this server as a member. Ignored unless this server is a bootstrap
    /// node that is still alone and has written nothing; see [`amnesia`](super::amnesia).
    ClaimedByOtherCluster,
    /// Reports that a forced recovery has left this server out. The server becomes a follower without a
    /// leader, and remains one as long as the caller passes neither ticks nor messages.
    LeftOut,
    /// Reports that all disk requests up to `seq` are durable.
    Persisted {
        /// Highest durable request.
        seq: Seq,
    },
    /// Reports a failed disk request. No request from `seq` on is durable or ever will be, but earlier
    /// requests may still be reported as durable. The server steps down and never leads again, and the caller
    /// must halt the node.
    DiskFailed {
        /// First request that failed.
        seq: Seq,
    },
    /// Reports that the disk had no space for the append `seq`. All earlier requests are durable. That append
    /// and all later appends requested so far are dropped, whereas other kinds of request are still carried
    /// out. The Raft core retries the appends after
    /// [`DISK_FULL_RETRY_MS`](crate::config::DISK_FULL_RETRY_MS).
    DiskFull {
        /// First append that was dropped.
        seq: Seq,
        /// Last index of the log on disk. A part of the dropped append may have been stored.
        stored: Index,
    },
    /// Asks the leader to append commands to the log and commit them. Refused unless this server is the
    /// leader.
    Propose {
        /// Identifies the proposal in the outputs.
        token: Token,
        /// Payloads of the log entries, in order.
        commands: Vec<Bytes>,
    },
    /// Reports that the caller has applied all entries up to `index` to the databases.
    Applied {
        /// Highest applied index.
        index: Index,
    },
    /// Reports that the snapshot requested by [`Output::TakeSnapshot`](super::Output::TakeSnapshot) is
    /// durable.
    SnapshotTaken {
        /// Index of the snapshot.
        index: Index,
        /// Uncompressed size of the databases in the snapshot, in bytes. `TrailingStrategy::Dynamic` compares
        /// this size with the size of the log.
        size_bytes: u64,
        /// Size of the snapshot on disk, in bytes. The Raft core takes this as the cost of the next snapshot,
        /// and so as the amount of log that justifies the next snapshot.
        log_bytes_due: u64,
    },
    /// Reports that the requested snapshot could not be written. The Raft core tries again when the following
    /// snapshot would have been due.
    SnapshotFailed {
        /// Index of the snapshot.
        index: Index,
    },
    /// Requests a snapshot as soon as it would contain anything new. Used when the cause of a failed snapshot
    /// is gone, when the last snapshot is damaged, or when the disk is nearly full.
    RetrySnapshot,
    /// Requests a snapshot in order to replace files on disk, even if the last snapshot contains the same
    /// entries.
    RenewSnapshot {
        /// Index that the new snapshot must include.
        through: Index,
    },
    /// Reports that entries which the snapshot contains have been removed from the disk, so that they can no
    /// longer be sent to followers.
    LogRemoved {
        /// Last index that was removed.
        through: Index,
    },
    /// Reports that a client, such as a continuous backup, has read committed entries and will ask for the
    /// following entries. The Raft core then keeps more of the log.
    LogFollowed {
        /// Index after which the client is reading.
        after: Index,
    },
    /// Reports the size of the databases, from which snapshots are scheduled. Passed whenever
    /// [`Raft::wants_data_size`](super::Raft::wants_data_size) returns true.
    DataMeasured {
        /// Size of all databases in bytes.
        size_bytes: u64,
    },
    /// Reports that the entry with this index and term is committed, when the caller has learnt that from
    /// another source than AppendEntries. Ignored on a leader.
    Committed {
        /// Index of the entry.
        index: Index,
        /// Term of the entry.
        term: Term,
    },
    /// Reports that the disk has run short of space for the log, or has space again. When space runs short,
    /// the Raft core takes a snapshot early, because a snapshot allows old entries to be removed.
    Space {
        /// Whether the disk is short of space.
        is_low: bool,
    },
    /// Requests a linearizable read (dissertation 6.4). The read completes when all entries that are
    /// committed at this moment have been applied, and this server is known to have still been the leader at
    /// this moment.
    Read {
        /// Identifies the read in the outputs.
        token: Token,
    },
    /// Requests a linearizable read together with a [read lease](super::read_leases) for a client. The result
    /// is [`Output::ReadLease`](super::Output::ReadLease), or a failure as for `Read`. The caller must first
    /// ensure that the next start of this server sets [`Start::has_lease_mark`].
    ReadLease {
        /// Identifies the request in the outputs.
        token: Token,
    },
    /// Makes the leader replicate the entries from an index on, but not commit them, because their commit
    /// would violate a read lease. Replaces any earlier `HoldCommits`, and lasts at most until the leadership
    /// ends.
    HoldCommits {
        /// First entry that must not be committed. `None` releases all entries.
        from: Option<Index>,
    },
    /// Reports whether the index of the next [`Input::Applied`] lies in the middle of a staged transaction,
    /// which is a transaction that spans several entries.
    Staging {
        /// Last index at which no staged transaction was unfinished. `None` if no transaction is unfinished.
        after: Option<Index>,
    },
    /// Requests a change of the configuration. Refused unless this server is the leader.
    Change {
        /// Identifies the change in the outputs.
        token: Token,
        /// Requested change.
        change: MembershipChange,
    },
    /// Requests the transfer of the leadership to another voter (dissertation 3.10).
    Transfer {
        /// Identifies the transfer in the outputs.
        token: Token,
        /// Voter that is to become leader. With `None`, the Raft core chooses the voter.
        to: Option<ServerId>,
    },
    /// Chooses how a follower with a [gap](super::Raft::gap) catches up. The caller must first have reported
    /// its current applied index, because a difference ends there.
    CloseGap {
        /// Follower that has the gap.
        id: ServerId,
        /// Whether the follower gets only the pages that differ, instead of the log or the snapshot file.
        by_difference: bool,
    },
    /// Reports that the transmission requested by [`Output::SendSnapshot`](super::Output::SendSnapshot) has
    /// ended.
    SnapshotSent {
        /// Follower to which the snapshot was sent.
        to: ServerId,
        /// Whether the snapshot was sent completely.
        ok: bool,
    },
    /// Delivers the entries requested by [`Output::ReadEntries`](super::Output::ReadEntries). The caller must
    /// reply to every such request exactly once, even if this server is no longer the leader.
    EntriesRead {
        /// Follower for which the entries were read.
        to: ServerId,
        /// Entries from the requested first index on; empty if they could not be read.
        entries: Vec<Entry>,
    },
    /// Reports that the installation requested by [`Output::InstallSnapshot`](super::Output::InstallSnapshot)
    /// has ended.
    SnapshotInstalled {
        /// Index of the snapshot.
        index: Index,
        /// True if the snapshot is durable and the databases have been restored from it. False if the
        /// installation failed and nothing has changed.
        ok: bool,
    },
}
