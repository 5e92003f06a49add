//! Defines the errors with which [`Raft::step`](super::Raft::step), the entry point of the Raft state
//! machine, rejects an invalid input.
//!
//! Each error means either a bug in the calling code, such as reporting a disk write that was never
//! requested, or a data directory whose snapshot, log and term contradict each other. Acting on such an input
//! could corrupt the replicated log, so `step` leaves its state unchanged and produces no output. A message
//! from another server never causes one of these errors: invalid messages are ignored, so that a faulty peer
//! cannot stop this server.

use super::configuration::ConfigurationError;
use super::types::{Index, Seq, ServerId, Term, Time};

/// Reason why the Raft core has rejected an input. The state is unchanged, and there are no outputs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// Another input arrived before `Input::Start`.
    #[error("the server is not started")]
    NotStarted,
    /// `Input::Start` was passed a second time.
    #[error("the server is started already")]
    AlreadyStarted,
    /// The time is earlier than that of the previous input.
    #[error("the time went back from {before} to {now}")]
    ClockWentBack {
        /// Time of the previous input.
        before: Time,
        /// Time of the rejected input.
        now: Time,
    },
    /// The stored state has no snapshot, and yet its log does not begin with a configuration at index 1.
    #[error(
        "without a snapshot the log must begin with a configuration at index 1, not at index {first_index}"
    )]
    NoBeginning {
        /// Index of the first entry.
        first_index: Index,
    },
    /// Entries are missing between the end of the stored snapshot and the beginning of the stored log.
    #[error("the snapshot ends at index {snapshot_index}, but the log begins at index {first_index}")]
    GapAfterSnapshot {
        /// Last index of the snapshot.
        snapshot_index: Index,
        /// First index of the log.
        first_index: Index,
    },
    /// The stored log ends before the last entry of the stored snapshot.
    #[error("the log ends at index {last_index}, before the end of its snapshot at index {snapshot_index}")]
    BehindSnapshot {
        /// Last index of the snapshot.
        snapshot_index: Index,
        /// Last index of the log.
        last_index: Index,
    },
    /// The stored log and the stored snapshot have different terms at the same index, so they belong to
    /// different histories.
    #[error("entry {index} has term {entry_term}, but the snapshot that ends there has term {snapshot_term}")]
    SnapshotTermDiffers {
        /// Last index of the snapshot.
        index: Index,
        /// Term of the snapshot.
        snapshot_term: Term,
        /// Term of the log entry at that index.
        entry_term: Term,
    },
    /// The stored log or snapshot has a higher term than the stored metadata, which means that the metadata
    /// was lost.
    #[error("index {index} is of term {term}, later than the persisted term {persisted_term}")]
    TermFromFuture {
        /// Index of the entry or snapshot.
        index: Index,
        /// Term found at that index.
        term: Term,
        /// Term in the metadata.
        persisted_term: Term,
    },
    /// The stored log or snapshot has an index that no real log can have: 0, or an absurdly high number.
    #[error("index {0} is out of range")]
    IndexOutOfRange(Index),
    /// The payload of a configuration entry cannot be decoded.
    #[error("the configuration at index {index} cannot be read: {source}")]
    Configuration {
        /// Index of the entry.
        index: Index,
        /// Error of the decoder.
        source: ConfigurationError,
    },
    /// The caller has reported the result of a disk request that was never made.
    #[error("disk request {seq} was never made: the last one was {last}")]
    UnknownRequest {
        /// Reported request.
        seq: Seq,
        /// Last request that was made.
        last: Seq,
    },
    /// The caller's reports contradict each other: a disk request was reported durable although that request
    /// or an earlier one had failed, or was reported failed after it was durable.
    #[error("disk request {seq} was reported both durable and failed")]
    ContradictoryRequest {
        /// Reported request.
        seq: Seq,
    },
    /// The proposal contains no commands.
    #[error("a proposal needs at least one command")]
    EmptyProposal,
    /// The length of a command is not a multiple of 8 bytes, as the log format requires.
    #[error("a command of {len} bytes is not a multiple of 8")]
    UnalignedCommand {
        /// Length of the command in bytes.
        len: usize,
    },
    /// The index that the caller reports as applied is not committed, or is lower than in an earlier report.
    #[error("index {index} cannot be applied: {applied} is applied, {committed} is committed")]
    AppliedOutOfOrder {
        /// Reported index.
        index: Index,
        /// Highest index applied before.
        applied: Index,
        /// Highest committed index.
        committed: Index,
    },
    /// The caller has reported the result of a snapshot that was not requested.
    #[error("no snapshot at index {index} was requested")]
    UnknownSnapshot {
        /// Index of the snapshot.
        index: Index,
    },
    /// The caller has delivered entries from the disk that were not requested.
    #[error("no entries were requested for server {to}")]
    UnknownRead {
        /// Follower for which the entries were read.
        to: ServerId,
    },
    /// The caller has reported the installation of a snapshot that was not requested.
    #[error("no snapshot at index {index} is being installed")]
    UnknownInstallation {
        /// Index of the snapshot.
        index: Index,
    },
    /// An address contains a NUL byte, which the encoding of a configuration uses to terminate addresses.
    #[error("the address {address:?} contains a NUL")]
    AddressWithNul {
        /// Refused address.
        address: String,
    },
}
