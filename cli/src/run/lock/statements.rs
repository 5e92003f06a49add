//! Builds the SQL statements with which `dqlite run --lock` reads and changes its lock.
//!
//! `dqlite run --lock` is started on several machines, and runs an application only on the machine that holds
//! a lock. The lock is stored in a small database of the cluster. The table `holder` has one row while the
//! lock is held. The table `waiters` lists the processes that wait for the lock, so that `dqlite status` can
//! show them. Two further tables are created when they are first needed: `checked_waiters` has the waiters
//! that run with `--lock-for`, and `handover` has the time at which a holder last gave up the lock because
//! its application could not open the database.
//!
//! Each change is a single statement, whose `WHERE` clause contains the condition for the change. A
//! transaction of several requests would be dangerous: a process that froze in the middle would leave its
//! write transaction open. That transaction would block all other writers of the database, so no other
//! machine could take the lock over. [`rules`](super::rules) decides which change to make, and when.

use std::time::Duration;

use dqlite::Value::{self, Integer, Null, Text};
use dqlite::tooling::lock_database::RENEW;

use super::rules::LockChange;
use crate::cluster::locks::{IS_SILENT, Instance};

/// Query for the row of the lock's holder. Returns no row if the lock is free.
pub const READ: &str = "SELECT token, version, is_warned, timeout_ms, host, pid, program FROM holder";

/// Statements that create the tables which only some locks need.
const CHECKED_SCHEMA: &str = "CREATE TABLE IF NOT EXISTS checked_waiters (token INTEGER PRIMARY KEY)";
pub const HANDOVER_SCHEMA: &str =
    "CREATE TABLE IF NOT EXISTS handover (one INTEGER PRIMARY KEY, token INTEGER, at_s INTEGER)";

/// An SQL statement and the values of its parameters.
pub type LockStatement = (String, Vec<Value>);

/// Returns the statement that records a handover by the holder `token`. It changes no row unless another
/// process waits, and the last handover of another holder is at least `interval` ago. The leader's clock may
/// have been set back, so a time that far in the future counts as well.
pub fn claim_handover(token: i64, interval: Duration) -> LockStatement {
    let sql = format!(
        "REPLACE INTO handover SELECT 1, ?1, strftime('%s') \
         WHERE EXISTS (SELECT 1 FROM waiters WHERE token != ?1 AND NOT {IS_SILENT}) \
         AND NOT EXISTS (SELECT 1 FROM handover WHERE token != ?1 AND abs(strftime('%s') - at_s) < {})",
        interval.as_secs()
    );
    (sql, vec![Integer(token)])
}

/// The values that this process writes about itself into the lock database.
pub struct ContenderIdentity {
    /// Random number that identifies this process. It is also the number in the fencing token.
    pub token: i64,
    /// The value of `--lock-timeout`.
    pub timeout: Duration,
    /// Description of this process for people.
    pub instance: Instance,
}

impl ContenderIdentity {
    /// Returns the statement for `change`. The statement changes one row if the condition of the change is
    /// met, and no row otherwise.
    pub fn change(&self, change: LockChange) -> LockStatement {
        let (sql, values) = match change {
            LockChange::Take(version) => (
                "REPLACE INTO holder (one, version, is_warned, seen_s, token, timeout_ms, host, pid, \
                 program) SELECT 1, random(), 0, strftime('%s'), ?, ?, ?, ?, ? \
                 WHERE (SELECT version FROM holder) IS ?",
                [self.values(), vec![version.map_or(Null, Integer)]].concat(),
            ),
            LockChange::Warn(version) => (
                "UPDATE holder SET version = random(), is_warned = 1 WHERE version = ?",
                vec![Integer(version)],
            ),
            LockChange::Renew => (RENEW, vec![Integer(self.token)]),
            LockChange::Release(token) => ("DELETE FROM holder WHERE token = ?", vec![Integer(token)]),
        };
        (sql.into(), values)
    }

    /// Returns the statement that adds or refreshes the row of this process in `waiters`. A row that is not
    /// refreshed within the process's timeout becomes stale ([`IS_SILENT`]).
    pub fn join_waiters(&self) -> LockStatement {
        let sql = "REPLACE INTO waiters (seen_s, token, timeout_ms, host, pid, program) \
                   VALUES (strftime('%s'), ?, ?, ?, ?, ?)";
        (sql.into(), self.values())
    }

    /// Returns the statements that mark this waiter as checked, and remove the marks of former waiters. They
    /// change nothing if the table is up to date.
    pub fn mark_checked(&self) -> [LockStatement; 3] {
        [
            (CHECKED_SCHEMA.into(), Vec::new()),
            ("INSERT OR IGNORE INTO checked_waiters VALUES (?)".into(), vec![Integer(self.token)]),
            ("DELETE FROM checked_waiters WHERE token NOT IN (SELECT token FROM waiters)".into(), Vec::new()),
        ]
    }

    /// Returns the statement that deletes the row of this process from `waiters`.
    pub fn leave_waiters(&self) -> LockStatement {
        ("DELETE FROM waiters WHERE token = ?".into(), vec![Integer(self.token)])
    }

    /// Returns the statement that deletes all stale rows from `waiters`.
    pub fn remove_silent_waiters() -> LockStatement {
        (format!("DELETE FROM waiters WHERE {IS_SILENT}"), Vec::new())
    }

    /// Returns the values of the columns `token`, `timeout_ms`, `host`, `pid` and `program`.
    fn values(&self) -> Vec<Value> {
        let Instance { host, pid, program } = &self.instance;
        let timeout_ms = i64::try_from(self.timeout.as_millis()).expect("the timeout is at most an hour");
        vec![
            Integer(self.token),
            Integer(timeout_ms),
            Text(host.clone()),
            Integer((*pid).into()),
            Text(program.clone()),
        ]
    }
}
