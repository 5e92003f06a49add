//! Reads the locks of `dqlite run --lock` from a cluster, so that `dqlite status` can show who holds each
//! lock and who waits for it.
//!
//! `dqlite run --lock DATABASE` is started on several machines, and runs an application only on the machine
//! that holds the lock. Each lock is stored in a small replicated database of its own, so it survives a
//! change of leader. The `dqlite run` process that holds the lock has a row in that database, and so has each
//! process that waits for the lock. Each process refreshes its row regularly.
//!
//! A process that crashes leaves its row behind. To recognise such rows, each row records the wall-clock time
//! of its last refresh, taken from the leader's clock. A row is stale if that time is longer ago than the
//! process's `--lock-timeout`. If the holder's row is stale, the lock is shown as expired. A waiting process
//! with a stale row is not shown.
//!
//! The lock protocol does not use these timestamps to decide who holds the lock. So a wrong wall clock can
//! make this output wrong, but cannot make the application run twice.

use std::fmt;

use dqlite::tooling::lock_database::locked_database;
use dqlite::{Client, Database, Error, params};
use serde::{Deserialize, Serialize};

use super::arguments::explain_read;
use crate::foreign_messages;

/// SQL condition for a stale row of `holder` or `waiters`: its process has not refreshed the row for longer
/// than the process's timeout. The extra second allows for rounding.
pub const IS_SILENT: &str = "strftime('%s') - seen_s > timeout_ms / 1000 + 1";

/// Describes a `dqlite run` process that holds a lock or waits for it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    pub host: String,
    pub pid: u32,
    /// File name of the application that the process runs.
    pub program: String,
}

impl fmt::Display for Instance {
    /// Names that a client has chosen are quoted, so that they cannot be mistaken for advice from the
    /// `dqlite` command.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} on {:?} (process {})", self.program, self.host, self.pid)
    }
}

/// The state of the lock for one database.
#[derive(Serialize)]
pub struct RunLockStatus {
    database: String,
    holder: Option<Instance>,
    /// Whether the holder has not renewed the lock within its timeout, so that its application should no
    /// longer be running.
    expired: bool,
    waiters: Vec<Instance>,
}

impl fmt::Display for RunLockStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "The lock of {:?} ", self.database)?;
        match &self.holder {
            Some(holder) if self.expired => write!(f, "has expired. It was held by {holder}.")?,
            Some(holder) => write!(f, "is held by {holder}.")?,
            None => write!(f, "is free.")?,
        }
        let waiters: Vec<_> = self.waiters.iter().map(Instance::to_string).collect();
        match waiters.is_empty() {
            true => write!(f, " Nobody waits for it."),
            false => write!(f, " Waiting: {}.", waiters.join(", ")),
        }
    }
}

/// Runs a query on the lock database `lock`. A lock that nobody has taken yet has no tables, so a missing
/// table gives an empty result.
pub async fn rows_of(lock: &Database, sql: &str) -> Result<Vec<dqlite::Row>, Error> {
    match lock.query(sql, params![]).await {
        Err(Error::Sql(refusal)) if foreign_messages::is_missing_table(&refusal.message) => Ok(Vec::new()),
        rows => rows,
    }
}

/// Returns the locks that have a holder or a waiter, sorted by database, and warnings about locks that cannot
/// be read. `leader` is the address of the leader.
pub async fn locks_of(client: &Client, leader: &str) -> (Vec<RunLockStatus>, Vec<String>) {
    let mut locks = Vec::new();
    let mut warnings = Vec::new();
    // A leader that runs C dqlite has no such table, so no locks are shown then.
    for row in client.status_of(leader, "dqlite_databases").await.unwrap_or_default() {
        let Ok(name) = row.get::<String>("name") else { continue };
        let Some(database) = locked_database(name.as_bytes()).map(String::from_utf8_lossy) else { continue };
        match read(&client.database(&name), &database).await {
            Ok(lock) if lock.holder.is_none() && lock.waiters.is_empty() => {}
            Ok(lock) => locks.push(lock),
            Err(Error::NotCommitted(cause)) => {
                warnings.push(format!("The locks cannot be read at the moment: {cause}"));
                break;
            }
            Err(error) => {
                warnings.push(format!("The lock of {database:?} cannot be read: {}", explain_read(&error)))
            }
        }
    }
    locks.sort_by(|one, other| one.database.cmp(&other.database));
    (locks, warnings)
}

async fn read(lock: &Database, database: &str) -> Result<RunLockStatus, Error> {
    let holder = format!("SELECT host, pid, program, {IS_SILENT} AS is_silent FROM holder");
    let holder = rows_of(lock, &holder).await?.pop();
    let waiters = format!(
        "SELECT host, pid, program FROM waiters WHERE NOT {IS_SILENT} \
         AND token NOT IN (SELECT token FROM holder) ORDER BY host, pid"
    );
    Ok(RunLockStatus {
        database: database.into(),
        holder: holder.as_ref().map(dqlite::Row::to).transpose()?,
        expired: holder.map_or(Ok(false), |row| row.get("is_silent"))?,
        waiters: rows_of(lock, &waiters).await?.iter().map(dqlite::Row::to).collect::<Result<_, _>>()?,
    })
}
