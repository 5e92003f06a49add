//! Locks of `dqlite run --lock` as the cluster stores them, and as `status` shows them.
//!
//! Each lock is a small database, so that every leader keeps it. Times of day are those of the leader. They
//! serve only to show who is still there, and never decide who may run.

use std::fmt;

use dqlite::tooling::lock_database::locked_database;
use dqlite::{Client, Database, Error, params};
use serde::{Deserialize, Serialize};

use super::arguments::explain_read;
use crate::foreign_messages;

/// Condition for a row whose process has been silent for longer than its timeout.
pub const IS_SILENT: &str = "strftime('%s') - seen_s > timeout_ms / 1000 + 1";

/// Process of `dqlite run` that holds a lock or waits for it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    pub host: String,
    pub pid: u32,
    pub program: String,
}

impl fmt::Display for Instance {
    /// Quotes what clients have chosen, so that it cannot pass for advice.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} on {:?} (process {})", self.program, self.host, self.pid)
    }
}

/// Lock of one database.
#[derive(Serialize)]
pub struct Lock {
    database: String,
    holder: Option<Instance>,
    /// Whether the holder has failed to renew the lock, so that its program no longer runs.
    expired: bool,
    waiters: Vec<Instance>,
}

impl fmt::Display for Lock {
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

/// Returns the rows of a query about a lock. One that nobody has taken yet has no tables, and no rows.
pub async fn rows_of(lock: &Database, sql: &str) -> Result<Vec<dqlite::Row>, Error> {
    match lock.query(sql, params![]).await {
        Err(Error::Sql(refusal)) if foreign_messages::is_missing_table(&refusal.message) => Ok(Vec::new()),
        rows => rows,
    }
}

/// Returns the locks that are in use, and a warning for each that cannot be read.
pub async fn locks_of(client: &Client, leader: &str) -> (Vec<Lock>, Vec<String>) {
    let mut locks = Vec::new();
    let mut warnings = Vec::new();
    // A leader that runs C dqlite lists no databases.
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

async fn read(lock: &Database, database: &str) -> Result<Lock, Error> {
    let holder = format!("SELECT host, pid, program, {IS_SILENT} AS is_silent FROM holder");
    let holder = rows_of(lock, &holder).await?.pop();
    let waiters = format!(
        "SELECT host, pid, program FROM waiters WHERE NOT {IS_SILENT} \
         AND token NOT IN (SELECT token FROM holder) ORDER BY host, pid"
    );
    Ok(Lock {
        database: database.into(),
        holder: holder.as_ref().map(dqlite::Row::to).transpose()?,
        expired: holder.map_or(Ok(false), |row| row.get("is_silent"))?,
        waiters: rows_of(lock, &waiters).await?.iter().map(dqlite::Row::to).collect::<Result<_, _>>()?,
    })
}
