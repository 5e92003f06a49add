//! `dqlite_client_commit`: a transaction of the C client in one request.

use std::ffi::c_int;
use std::sync::Arc;

use super::client::{ClientHandle, call};
use super::objects::{self, Prepared, Problem, no_object};
use super::statement::StatementHandle;
use crate::client::Error;

/// One statement of dqlite_client_commit.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct BatchItem {
    /// Statement with its parameters bound. It must be new or reset, and may occur only once.
    pub stmt: *mut StatementHandle,
    /// Unless this is 0, the transaction fails if the statement changes another number of rows.
    pub expected_changes: u64,
    /// Unless this is 0, `expected_changes` is demanded also if it is 0.
    pub has_expected_changes: c_int,
    /// Set by the call: the number of rows that the statement has changed.
    pub changes: i64,
    /// Set by the call: the row id of the last INSERT after the statement.
    pub last_insert_rowid: i64,
}

/// Executes `count` statements as one transaction, in one round trip, and commits it. Other writers wait only
/// while the leader executes them. The client must have no open transaction. A leader that runs the C library
/// or a release up to 0.1.2 gets the statements one by one, with the same result.
///
/// After DQLITE_OK, the transaction is committed, and dqlite_client_step returns the rows of each statement.
/// Reset the statements before their next use. If the answer was lost and the next leader has confirmed the
/// commit, all `changes` are -1, and dqlite_client_step returns DQLITE_ERROR.
///
/// Other results are described at the top of this file; a wrong number of changes has the SQLite code 19.
/// The statements then need no reset. Unless `failed` is NULL, `*failed` is set to the position of the
/// statement that has failed, or to -1.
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
            return Err(Problem::misuse("items is NULL, or count is negative"));
        };
        // SAFETY: according to the contract, the array has this size, and nothing else uses it meanwhile.
        let items = unsafe { std::slice::from_raw_parts_mut(items, count) };
        let statements = statements_of(client, items, &mut position)?;
        let mut executions = Vec::new();
        for (number, statement) in statements.iter().enumerate() {
            // The lock of the session guards all its statements, so only this call can hold this one.
            let execution = statement.execution.try_lock();
            position = Some(number);
            executions.push(
                execution.ok_or_else(|| Problem::misuse("a statement occurs twice: prepare it again"))?,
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

/// Returns the statements of the items. Sets `position` if one is not a statement of this client.
fn statements_of(
    client: *const ClientHandle,
    items: &[BatchItem],
    position: &mut Option<usize>,
) -> Result<Vec<Arc<Prepared>>, Problem> {
    let owner = objects::client(client).ok_or_else(|| no_object("client"))?;
    let own = |(number, item): (usize, &BatchItem)| {
        let statement =
            objects::statement(item.stmt).filter(|statement| Arc::ptr_eq(&statement.client, &owner));
        *position = statement.is_none().then_some(number);
        statement.ok_or_else(|| Problem::misuse("stmt is no open statement of this client"))
    };
    items.iter().enumerate().map(own).collect()
}
