//! Defines deliberate bugs that tests can switch on in the code that commits and reads transactions.
//!
//! Our test simulator runs whole clusters with random faults and checks the results that clients see. A
//! passing run means little unless those checks can really detect bugs. So the code in the VFS and in the
//! layers above it contains switches for realistic mistakes, such as showing a transaction before it is
//! committed. A test enables one [`DatabaseDefect`] for all databases of a VFS, and requires the simulator to
//! find it.
//!
//! The switches work only with the Cargo feature `planted-bugs`. In all other builds every switch is the
//! constant `false`, so the compiler removes the faulty code.

use super::{Vfs, VfsDatabase, VfsPage, View};

defects! {
    DatabaseDefect:

    /// A transaction becomes visible to readers when its entry is appended, instead of when the entry is
    /// committed.
    PublishAtAppend,
    /// A client gets its response as soon as its entry is appended.
    AnswerAtAppend,
    /// A client gets its response when its entry is durable on the leader only.
    AnswerWhenDurableHere,
    /// A response that depends on the speculative view is sent before that view is committed.
    AnswerIgnoresBase,
    /// A former leader replies "not leader", which invites a retry, although the request's entry may be in
    /// the log.
    LostIsNotLeader,
    /// A transaction is proposed although it builds on speculative transactions that were dropped.
    VoidIsProposed,
    /// Speculative transactions that became invalid while a session held the write lock are not dropped when
    /// the session releases the lock.
    VoidStaysSpeculative,
    /// A transaction is committed before the holders of read leases have replied to the recall of their
    /// leases.
    CommitIgnoresHolders,
    /// A client that has returned its read lease after a recall gets a new lease before the outcome of the
    /// transaction is known.
    LeaseBeforeOutcome,
    /// An idle lock (a write lock that a page client keeps between transactions) and its read lease outlast
    /// the leader's promise.
    IdleLockOutlivesLeader,
    /// A leader treats a closed connection as the return of its read lease, although the client continues to
    /// use the lease.
    LeaseOutlivesSocket,
    /// A follower that lacks the requested version replies with the pages of its own current version.
    LaggingServerSendsPages,
    /// A response carries the pages of a transaction that is not committed and may still fail.
    ImagesAreSpeculative,
    /// At a new term, the pieces of an unfinished staged transaction are applied instead of being dropped.
    FailoverAppliesPieces,
    /// The pieces of a staged transaction that was rolled back are kept, and the next transaction applies
    /// them.
    PiecesSurviveRollback,
    /// A read is served without confirming that the node is still the leader, or that its copy is fresh.
    ReadUnconfirmed,
    /// A connection keeps its page cache although other connections have written.
    CacheOutlivesCommit,
    /// A transaction goes on to write although a repeated read has given another reply.
    ChangedReadIsIgnored,
    /// A transaction whose write is refused reads a newer state from then on.
    RefusalForgetsSnapshot,
    /// An abort leaves the frames of the speculative transactions in the WAL.
    AbortKeepsNewestFrames,
    /// A connection stays in the speculative view after a write.
    ReaderStaysSpeculative,
    /// Readers see the speculative view.
    ReaderIsSpeculative,
    /// A checkpoint ignores readers: it neither waits for them nor saves their pages.
    CheckpointUnderReaders,
    /// A checkpoint removes the speculative frames from the WAL's lookup index.
    CheckpointForgetsSpeculation,
    /// A captured image contains speculative transactions.
    CaptureIsSpeculative,
    /// A follower restores its databases from a snapshot while transactions are open.
    RestoreUnderReaders,
    /// A follower that catches up by receiving only the differing pages keeps a range of pages that has
    /// changed.
    CatchUpSkipsChangedRange,
    /// A page client's commit is accepted although it is based on an outdated version.
    CommitIgnoresVersion,
    /// A page client's commit is executed again when the client retries it.
    CommitIgnoresRetry,
    /// A follower lets its readers start as soon as the leader has reported its commit index, before the
    /// follower has applied that index.
    ReadBeforeIndexIsApplied,
    /// A follower measures the age of its copy from the leader's reply, instead of from its own request.
    AgeCountsFromAnswer,
    /// A leader reports a request as "not committed" although the request ids that it remembers do not reach
    /// back that far.
    ShortHistoryDenies,
    /// A leader reports the outcome of a request while the session that is executing the request is still
    /// running.
    OutcomeIgnoresSession,
    /// A server reports the outcome of a request without confirming that it is still the leader.
    OutcomeUnconfirmed,
}

/// The defect that is switched on, if any.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Planted {
    defect: Option<DatabaseDefect>,
}

impl Planted {
    /// Returns whether `defect` is switched on.
    #[inline(always)]
    pub(super) fn has(self, defect: DatabaseDefect) -> bool {
        cfg!(feature = "planted-bugs") && self.defect == Some(defect)
    }
}

impl Vfs {
    /// Switches `defect` on for this VFS and for the databases that are created afterwards.
    #[cfg(feature = "planted-bugs")]
    pub fn plant(&mut self, defect: DatabaseDefect) {
        self.planted.defect = Some(defect);
    }

    /// Returns whether `defect` is switched on.
    #[inline(always)]
    pub fn has(&self, defect: DatabaseDefect) -> bool {
        self.planted.has(defect)
    }
}

impl VfsDatabase {
    /// Returns a page from the speculative view. Used only to implement
    /// [`DatabaseDefect::ImagesAreSpeculative`].
    pub fn speculative_page(&self, number: u32) -> Option<VfsPage> {
        let state = self.state.read();
        state.page(number, state.revision_of(View::Speculative).last_frame).cloned()
    }

    /// Returns whether `defect` is switched on for this database.
    #[inline(always)]
    pub fn has(&self, defect: DatabaseDefect) -> bool {
        self.planted.has(defect)
    }
}
