//! Known defects on the way of a transaction from SQLite to readers, in this module and those above it. The
//! simulator switches them on, for all databases of a VFS, to prove that it finds them. Without the feature
//! `planted-bugs`, every switch is the constant `false`.

use super::{Page, Vfs, VfsDatabase, View};

defects! {
    DatabaseDefect:

    /// Transactions become visible to readers when their entry is appended instead of committed.
    PublishAtAppend,
    /// Clients get the response when their entry is appended.
    AnswerAtAppend,
    /// Clients get the response when their entry is durable on the leader only.
    AnswerWhenDurableHere,
    /// Responses that depend on the speculative view are sent before that view is committed.
    AnswerIgnoresBase,
    /// A former leader answers "not leader" although the entry may be in the log.
    LostIsNotLeader,
    /// Transactions on top of dropped ones are proposed.
    VoidIsProposed,
    /// Transactions that were speculative while a session held the write lock are not dropped when it
    /// releases the lock.
    VoidStaysSpeculative,
    /// A transaction is committed before the holders of read leases have answered.
    CommitIgnoresHolders,
    /// A holder that has answered a recall gets its next lease before the outcome of the transaction.
    LeaseBeforeOutcome,
    /// An idle lock and its lease last longer than the promise of the leader.
    IdleLockOutlivesLeader,
    /// A leader takes the end of a connection for the return of its lease, which the client goes on using.
    LeaseOutlivesSocket,
    /// A follower that lacks a version answers with the pages that it has.
    LaggingServerSendsPages,
    /// A response brings the pages of a transaction that is not committed, and may fail.
    ImagesAreSpeculative,
    /// A new term applies the pieces of an unfinished transaction instead of dropping them.
    FailoverAppliesPieces,
    /// The pieces of a transaction that was rolled back stay, and the next transaction applies them.
    PiecesSurviveRollback,
    /// Reads are not confirmed.
    ReadUnconfirmed,
    /// A connection keeps its page cache although others have written.
    CacheOutlivesCommit,
    /// An abort does not remove the frames of the newest transaction.
    AbortKeepsNewestFrames,
    /// Connections stay in the speculative view after a write.
    ReaderStaysSpeculative,
    /// Readers see the speculative view.
    ReaderIsSpeculative,
    /// Checkpoints do not wait for readers.
    CheckpointUnderReaders,
    /// Checkpoints remove the speculative frames from the index of the WAL.
    CheckpointForgetsSpeculation,
    /// Images contain speculative transactions.
    CaptureIsSpeculative,
    /// Databases of a follower are restored during open transactions.
    RestoreUnderReaders,
    /// A follower that catches up by difference keeps a range of pages that have changed.
    CatchUpSkipsChangedRange,
    /// Commits of page clients are accepted on an old version.
    CommitIgnoresVersion,
    /// Commits of page clients are executed again when they are retried.
    CommitIgnoresRetry,
    /// A follower lets its readers begin when the leader has answered, before it has applied that index.
    ReadBeforeIndexIsApplied,
    /// A follower counts the age of its copy from the answer of the leader instead of its own question.
    AgeCountsFromAnswer,
    /// A leader answers "not committed" although its ids do not reach back to the request.
    ShortHistoryDenies,
    /// A leader tells the outcome of a request while its session goes on.
    OutcomeIgnoresSession,
    /// A server tells the outcome of a request without confirming that it leads.
    OutcomeUnconfirmed,
}

/// Defect that is switched on, if any.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Planted {
    defect: Option<DatabaseDefect>,
}

impl Planted {
    /// Whether this defect is switched on.
    #[inline(always)]
    pub(super) fn has(self, defect: DatabaseDefect) -> bool {
        cfg!(feature = "planted-bugs") && self.defect == Some(defect)
    }
}

impl Vfs {
    /// Switches a defect on, for databases that are created afterwards.
    #[cfg(feature = "planted-bugs")]
    pub fn plant(&mut self, defect: DatabaseDefect) {
        self.planted.defect = Some(defect);
    }

    /// Whether this defect is switched on.
    #[inline(always)]
    pub fn has(&self, defect: DatabaseDefect) -> bool {
        self.planted.has(defect)
    }
}

impl VfsDatabase {
    /// Returns a page of the speculative view, for [`DatabaseDefect::ImagesAreSpeculative`].
    pub fn speculative_page(&self, number: u32) -> Option<Page> {
        let state = self.state.read();
        state.page(number, state.revision_of(View::Speculative).last_frame).cloned()
    }

    /// Whether this defect is switched on.
    #[inline(always)]
    pub fn has(&self, defect: DatabaseDefect) -> bool {
        self.planted.has(defect)
    }
}
