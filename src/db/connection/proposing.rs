//! Proposals of a connection. If the client has asked for it, each one carries the id and the result of its
//! request. So any later leader can answer a client that has lost the response: see [`crate::db::outcomes`].

use super::DatabaseConnection;
use super::undo_point::Ending;
use crate::db::outcomes::Registration;
use crate::db::replication::command::{Additions, Mark};
use crate::db::{Failure, Proposal};
use crate::sqlite::{self, TransactionState};
use crate::vfs::{Transaction, VfsConnection};
use crate::wire::outcome::{Receipt, Tracking};
use crate::wire::result_code::CONSTRAINT;
use crate::wire::rights::Rights;
use std::sync::Arc;

/// Ids of the requests of a connection.
pub(super) struct RequestIds {
    /// First id; 0 if the connection cannot write.
    first: u64,
    /// Id of the current request.
    current: u64,
    registration: Option<Arc<Registration>>,
}

impl DatabaseConnection {
    /// Gives the requests ids from now on, unless they have some. `first_id` must be random, and not 0.
    /// Returns `None` if that is not possible.
    pub fn track_commits(&mut self, first_id: u64, rights: &Rights) -> Option<Tracking> {
        // In this order, the two checks show that the current leadership is that of the connection.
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

    /// Must be called for each request of a type that executes SQL, also if it is refused.
    pub fn count_request(&mut self) {
        if let Some(ids) = &mut self.ids {
            ids.current = ids.current.wrapping_add(1);
        }
    }

    /// Returns what the client needs to ask for the outcome of later requests, if they have ids.
    pub fn tracking(&self) -> Option<Tracking> {
        let first_id = self.ids.as_ref()?.first;
        let index = if first_id == 0 { 0 } else { self.resources.registry.vfs().index() };
        Some(Tracking { first_id, index })
    }

    /// Sends the transactions that a statement has closed to the Raft thread. `code` returns the code for the
    /// receipt of the last one. Never waits: if the session ended meanwhile, the transaction would stay in
    /// the pipeline and never be published.
    pub(super) fn propose(&mut self, code: impl Fn() -> u16) {
        if self.lane.is_none() {
            return;
        }
        // One step may close several transactions: `PRAGMA optimize` commits after each table.
        let mut next = self.database.vfs.take_transaction();
        let has_committed = next.is_some();
        let writes = |sqlite: &VfsConnection| sqlite.transaction_state() == TransactionState::Write;
        if has_committed || !self.sqlite.as_ref().is_some_and(writes) {
            self.finish_transaction(has_committed);
        }
        while let Some(transaction) = next {
            next = self.database.vfs.take_transaction();
            let mark = self.mark(|| if next.is_some() { Receipt::PART } else { code() });
            self.send_proposal(transaction, mark);
        }
        self.conditions.is_void |= self.database.void_count() != self.void_count;
    }

    /// Returns the id of the current request with its receipt, if it has one.
    fn mark(&self, code: impl FnOnce() -> u16) -> Option<Mark> {
        let id = self.ids.as_ref()?.current;
        let receipt = self.state().map_or(Receipt::NONE, |state| Receipt::new(state.counters, code()));
        Some(Mark { id, receipt })
    }

    fn send_proposal(&mut self, transaction: Transaction, mark: Option<Mark>) {
        let additions = Additions {
            id: mark.map_or(0, |mark| mark.id),
            receipt: mark.map(|mark| mark.receipt),
            has_page_clients: self.database.vfs.has_page_clients(),
        };
        // Behind a transaction of several requests there are probably others, which need its commit.
        let began_earlier = self.conditions.base.is_none();
        let writers = if began_earlier { 0 } else { self.database.lane.waiting() };
        let (mut proposal, outcome) = Proposal::new(&self.database, transaction.id, self.void_count);
        proposal._registration = self.ids.as_ref().and_then(|ids| ids.registration.clone());
        self.conditions.own = Some(outcome);
        self.conditions.proposals += 1;
        self.progress.count_pages(transaction.pages.len() + transaction.large_pages.len());
        self.resources.propose(proposal, transaction, additions, writers);
    }

    /// Replaces SQLite's text for a transaction that has grown too large by one with limit and remedy.
    pub(super) fn name_limit(&self, failure: Failure) -> Failure {
        let limit = self.sqlite.as_ref().and_then(VfsConnection::take_exceeded_limit);
        limit.map(Failure::from).filter(|named| named.code == failure.code).unwrap_or(failure)
    }
}

/// Returns the code for the receipt of a statement of EXEC or EXEC_SQL, after which the request has `tail`.
pub(super) fn code_of_exec(outcome: &Result<(), Failure>, tail: &[u8]) -> u16 {
    match outcome {
        Ok(()) if sqlite::has_statement(tail) => Receipt::PART,
        Ok(()) => Receipt::DONE,
        Err(failure) => u16::try_from(failure.code).ok().filter(|code| *code != 0).unwrap_or(Receipt::PART),
    }
}

/// Returns the code for the receipt of a query.
pub(super) fn code_of_query(ending: Ending, has_columns: bool) -> u16 {
    match ending {
        Ending::Keep if has_columns => Receipt::ROWS,
        Ending::Keep => Receipt::DONE,
        // After other failures, SQLite keeps no changes.
        Ending::Failed => CONSTRAINT as u16,
        Ending::Undo => Receipt::PART,
    }
}
