//! Sends the transactions that a SQL connection has executed to Raft, each tagged with the id of the client's
//! request.
//!
//! When SQLite commits a transaction on the leader, the changed pages are only in memory.
//! [`DatabaseConnection::propose`] collects them after each statement, and sends them to the thread that runs
//! Raft, to become a log entry.
//!
//! A client that loses its connection during a write does not know whether the write was committed, and a
//! retry could execute it twice. A client can therefore ask that its requests get ids. Each log entry then
//! carries the id of its request, and a *receipt* with the request's result: the last row id, the number of
//! changed rows and a result code. Because both are in the log, any later leader can tell the client what
//! happened. [`crate::db::outcomes`] implements that lookup.

use super::DatabaseConnection;
use super::statement_savepoint::StatementEnding;
use crate::db::outcomes::TrackedRegistration;
use crate::db::replication::command::{Additions, CommitTag};
use crate::db::{Proposal, RequestFailure};
use crate::sqlite::{self, SqliteTransactionState};
use crate::vfs::{ExecutedTransaction, VfsConnection};
use crate::wire::outcome::{Receipt, Tracking};
use crate::wire::result_code::CONSTRAINT;
use crate::wire::rights::Rights;
use std::sync::Arc;

/// The ids of a connection's requests. Client and server both count the requests, so the ids need not be
/// sent.
pub(super) struct RequestIds {
    /// The random number from which the ids count up. 0 if the connection cannot write.
    first: u64,
    /// The id of the current request.
    current: u64,
    registration: Option<Arc<TrackedRegistration>>,
}

impl DatabaseConnection {
    /// Starts to give this connection's requests ids, unless they already have ids. `first_id` must be
    /// random, and not 0. Returns `None` if ids are not possible, for example because the connection's
    /// leadership has ended.
    pub fn track_commits(&mut self, first_id: u64, rights: &Rights) -> Option<Tracking> {
        // First check that the node leads, and then that no leadership has ended since the connection was
        // opened. In this order, the two checks show that the current leadership is the connection's.
        let leads = || self.resources.leadership.is_leading() && !self.budget.leadership_ended();
        if self.ids.is_none() && self.is_read_only {
            self.ids = Some(RequestIds { first: 0, current: 0, registration: None });
        } else if self.ids.is_none() && leads() {
            let name = &self.database.name;
            let registration =
                self.resources.tracked.register(first_id, name, rights, &self.budget.client())?;
            self.ids =
                Some(RequestIds { first: first_id, current: first_id, registration: Some(registration) });
        }
        self.tracking()
    }

    /// Advances the request id. Must be called for each request of a type that executes SQL, even if the
    /// request is refused, because the client counts in the same way.
    pub fn count_request(&mut self) {
        if let Some(ids) = &mut self.ids {
            ids.current = ids.current.wrapping_add(1);
        }
    }

    /// Returns what the client needs in order to ask for the outcome of later requests: the first id, and a
    /// log index after which their entries would be. Returns `None` if the requests have no ids.
    pub fn tracking(&self) -> Option<Tracking> {
        let first_id = self.ids.as_ref()?.first;
        let index = if first_id == 0 { 0 } else { self.resources.registry.vfs().index() };
        Some(Tracking { first_id, index })
    }

    /// Sends the transactions that the last statement has completed to the Raft thread. `code` returns the
    /// result code for the receipt of the last of these transactions.
    ///
    /// This function never waits. If the session were cancelled during a wait, a transaction would stay in
    /// the speculative view and never be published.
    pub(super) fn propose(&mut self, code: impl Fn() -> u16) {
        if self.lane.is_none() {
            return;
        }
        // One step may complete several transactions: `PRAGMA optimize` commits after each table.
        let mut next = self.database.vfs.take_transaction();
        let has_committed = next.is_some();
        let writes = |sqlite: &VfsConnection| sqlite.transaction_state() == SqliteTransactionState::Write;
        if has_committed || !self.sqlite.as_ref().is_some_and(writes) {
            self.finish_transaction(has_committed);
        }
        while let Some(transaction) = next {
            next = self.database.vfs.take_transaction();
            let mark = self.commit_tag(|| if next.is_some() { Receipt::PART } else { code() });
            self.send_proposal(transaction, mark);
        }
        self.conditions.is_void |= self.database.void_count() != self.void_count;
    }

    /// Returns the id and the receipt of the current request, or `None` if the requests have no ids.
    fn commit_tag(&self, code: impl FnOnce() -> u16) -> Option<CommitTag> {
        let id = self.ids.as_ref()?.current;
        let receipt = self.state().map_or(Receipt::NONE, |state| Receipt::new(state.counters, code()));
        Some(CommitTag { id, receipt })
    }

    fn send_proposal(&mut self, transaction: ExecutedTransaction, mark: Option<CommitTag>) {
        let additions = Additions {
            id: mark.map_or(0, |mark| mark.id),
            receipt: mark.map(|mark| mark.receipt),
            has_page_clients: self.database.vfs.has_page_clients(),
        };
        // The proposal may be held back to form a group with the waiting writers. But if this transaction
        // spanned several requests, theirs probably do too, and they need this commit before they can
        // proceed. So report no waiting writers in that case.
        let began_earlier = self.conditions.base.is_none();
        let writers = if began_earlier { 0 } else { self.database.lane.waiting() };
        let (mut proposal, outcome) = Proposal::new(&self.database, transaction.id, self.void_count);
        proposal._registration = self.ids.as_ref().and_then(|ids| ids.registration.clone());
        proposal._admission.clone_from(&self.admission);
        self.conditions.own = Some(outcome);
        self.conditions.proposals += 1;
        self.progress.count_pages(transaction.pages.len() + transaction.large_pages.len());
        self.resources.propose(proposal, transaction, additions, writers);
    }

    /// If a transaction has failed because it exceeded one of our size limits, replaces SQLite's generic
    /// message with a message that names the limit and the remedy.
    pub(super) fn name_limit(&self, failure: RequestFailure) -> RequestFailure {
        let limit = self.sqlite.as_ref().and_then(VfsConnection::take_exceeded_limit);
        limit.map(RequestFailure::from).filter(|named| named.code == failure.code).unwrap_or(failure)
    }
}

/// Returns the result code for the receipt of a statement in EXEC or EXEC_SQL. `tail` is the SQL that follows
/// the statement in the request.
pub(super) fn code_of_exec(outcome: &Result<(), RequestFailure>, tail: &[u8]) -> u16 {
    match outcome {
        Ok(()) if sqlite::has_statement(tail) => Receipt::PART,
        Ok(()) => Receipt::DONE,
        Err(failure) => u16::try_from(failure.code).ok().filter(|code| *code != 0).unwrap_or(Receipt::PART),
    }
}

/// Returns the result code for the receipt of a query that has written.
pub(super) fn code_of_query(ending: StatementEnding, has_columns: bool) -> u16 {
    match ending {
        StatementEnding::Keep if has_columns => Receipt::ROWS,
        StatementEnding::Keep => Receipt::DONE,
        // A failed statement has something to commit only after a constraint violation with `OR FAIL`. After
        // other failures, SQLite keeps no changes.
        StatementEnding::Failed => CONSTRAINT as u16,
        StatementEnding::Undo => Receipt::PART,
    }
}
