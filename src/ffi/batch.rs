//! Implements `dqlite_client_commit`, the C API function that sends a whole transaction to the leader in one
//! request.
//!
//! If a client sends one request for each statement, it holds the database's write lock during every network
//! round trip, and all other writers wait. With `dqlite_client_commit` the application prepares and binds its
//! statements first, and the leader executes them without waiting for the client in between. The application
//! cannot inspect results midway, so it can instead state how many rows each statement must change. A
//! mismatch fails the transaction.

use std::ffi::c_int;
use std::sync::Arc;

use super::client::{ClientHandle, call};
use super::client_handles::{self, CClientError, CStatementState, no_object};
use super::statement::StatementHandle;
use crate::client::Error;

/// One statement of a transaction for dqlite_client_commit, with fields for its results.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct BatchItem {
    /// The statement, with its parameters bound. It must be newly prepared or reset, and may occur only once
    /// in the array.
    pub stmt: *mut StatementHandle,
    /// The number of rows that the statement must change. If it changes a different number, the transaction
    /// fails. 0 disables this check, unless `has_expected_changes` is set.
    pub expected_changes: u64,
    /// Set this to a nonzero value to check `expected_changes` even if that is 0.
    pub has_expected_changes: c_int,
    /// Output: the number of rows that the statement changed.
    pub changes: i64,
    /// Output: the rowid of the most recent INSERT, as of the end of this statement.
    pub last_insert_rowid: i64,
}

/// Executes the `count` statements in `items` as one transaction and commits it, all in one round trip. Other
/// writers have to wait only while the leader executes the statements. The client must not have an open
/// transaction. If the leader runs C dqlite, the client sends the statements one by one, with the same
/// result.
///
/// DQLITE_OK means that the transaction is committed. Call dqlite_client_step to read the rows that each
/// statement returned, and reset the statements before you use them again. If the leader's reply was lost and
/// the next leader has confirmed the commit, the results are not available: `changes` is -1 in all items, and
/// dqlite_client_step returns DQLITE_ERROR.
///
/// The error codes are described at the top of this file. If a statement changed an unexpected number of
/// rows, dqlite_client_errcode returns SQLITE_CONSTRAINT (19). After an error the statements do not need a
/// reset.
///
/// `failed` may be NULL. Otherwise `*failed` is set to the index of the item that failed, or to -1 if there
/// is none.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_commit(
    client: *mut ClientHandle,
    items: *mut BatchItem,
    count: c_int,
    failed: *mut c_int,
) -> c_int {
    let mut position = None;
    let code = call(client, |session, interruption| {
        let Some(count) = usize::try_from(count).ok().filter(|_| !items.is_null()) else {
            return Err(CClientError::misuse("items is NULL, or count is negative"));
        };
        // SAFETY: by the module's contract the array has `count` elements, and nothing else uses it during
        // the call.
        let items = unsafe { std::slice::from_raw_parts_mut(items, count) };
        let statements = statements_of(client, items, &mut position)?;
        let mut executions = Vec::new();
        for (number, statement) in statements.iter().enumerate() {
            // This call holds the session's lock, which guards all statements of the client. So if the
            // statement is locked, an earlier item of this batch has locked it.
            let execution = statement.execution.try_lock();
            position = Some(number);
            executions.push(
                execution
                    .ok_or_else(|| CClientError::misuse("a statement occurs twice: prepare it again"))?,
            );
        }
        let expected = items.iter().map(|item| {
            Some(item.expected_changes).filter(|changes| *changes != 0 || item.has_expected_changes != 0)
        });
        let mut batch: Vec<_> = executions.iter_mut().map(|each| &mut each.statement).zip(expected).collect();
        let committed = session.commit(&mut batch, interruption);
        position = committed.as_ref().err().and_then(|error| error.statement);
        let counters = committed.map_err(Error::from)?;
        for (number, item) in items.iter_mut().enumerate() {
            let executed = counters.as_ref().and_then(|counters| counters.get(number));
            item.changes = executed.and_then(|executed| executed.rows_affected.try_into().ok()).unwrap_or(-1);
            item.last_insert_rowid = executed.map_or(0, |executed| executed.last_insert_id);
        }
        Ok(())
    });
    if !failed.is_null() {
        // SAFETY: an output pointer, checked for NULL.
        unsafe { failed.write(position.and_then(|position| position.try_into().ok()).unwrap_or(-1)) };
    }
    code
}

/// Looks up the statement of each item. If an item is not an open statement of `client`, fails and stores the
/// item's index in `position`.
fn statements_of(
    client: *const ClientHandle,
    items: &[BatchItem],
    position: &mut Option<usize>,
) -> Result<Vec<Arc<CStatementState>>, CClientError> {
    let owner = client_handles::client(client).ok_or_else(|| no_object("client"))?;
    let own = |(number, item): (usize, &BatchItem)| {
        let statement =
            client_handles::statement(item.stmt).filter(|statement| Arc::ptr_eq(&statement.client, &owner));
        *position = statement.is_none().then_some(number);
        statement.ok_or_else(|| CClientError::misuse("stmt is no open statement of this client"))
    };
    items.iter().enumerate().map(own).collect()
}
