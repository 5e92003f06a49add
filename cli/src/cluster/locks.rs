//! Reads the locks of `dqlite run --lock` from a cluster, so that `dqlite status` can show who holds each
//! lock and who waits for it, and so that a destructive command can name the application that it would hit.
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

use dqlite::tooling::lock_database::{lock_database_of, locked_database};
use dqlite::{Client, Database, Error, params};
use serde::{Deserialize, Serialize};

use super::arguments::explain_read;
use super::tables::{self, DatabaseRow};
use crate::foreign_messages;
use crate::output::{print_warning, printable};

/// SQL condition for a stale row of `holder` or `waiters`: its process has not refreshed the row for longer
/// than the process's timeout. The extra second allows for rounding.
pub const IS_SILENT: &str = "strftime('%s') - seen_s > timeout_ms / 1000 + 1";

/// Number of holders in a row that must fail until that is a problem. One crash is what a failover is for.
const FAILURES_MIN: u32 = 3;
/// Age in seconds after which a failure is no longer shown.
const FAILURE_AGE_MAX_S: u32 = 3600;

/// How far the application of a lock's holder has got. `cli/src/run/lock/health.rs` writes this.
#[derive(Clone, Copy, PartialEq, Serialize)]
pub struct ApplicationState {
    /// Whether the holder runs with `--lock-for`, so that its application is meant to open the database.
    #[serde(skip)]
    pub needs_database: bool,
    /// Whether `--before-start` has finished, and the application has been started.
    pub started: bool,
    /// Whether `--startup-time` has not passed yet.
    pub starting: bool,
    /// Whether the application has opened the locked database.
    pub opened: bool,
    /// The result of the last run of `--health`. `None` without that option.
    pub healthy: Option<bool>,
}

impl ApplicationState {
    fn from_row(row: &dqlite::Row) -> Result<ApplicationState, Error> {
        Ok(ApplicationState {
            needs_database: row.get("needs_database")?,
            started: row.get("started")?,
            starting: row.get("starting")?,
            opened: row.get("opened")?,
            healthy: row.get("healthy")?,
        })
    }
}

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

/// A `dqlite run` process that waits for a lock.
#[derive(Serialize)]
struct Waiter {
    #[serde(flatten)]
    instance: Instance,
    /// Whether the process runs with `--lock-for`, and so waits only while its path opens the database.
    checked: bool,
}

impl fmt::Display for Waiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.instance, if self.checked { " [checked]" } else { "" })
    }
}

/// The state of the lock for one database.
#[derive(Default, Serialize)]
pub struct RunLockStatus {
    database: String,
    holder: Option<Instance>,
    /// Whether the holder has not renewed the lock within its timeout, so that its application should no
    /// longer be running.
    expired: bool,
    waiters: Vec<Waiter>,
    /// `None` without a live holder, and for a holder of release 0.4.0.
    application: Option<ApplicationState>,
    /// Number of holders in a row whose application has failed.
    failures: u32,
    last_failure: Option<String>,
}

impl RunLockStatus {
    /// Reads the lock of `database`. A lock that nobody has ever taken is free.
    pub async fn read(client: &Client, database: &str) -> Result<RunLockStatus, Error> {
        let lock = &client.database(&lock_database_of(database));
        let holder = format!("SELECT host, pid, program, {IS_SILENT} AS is_silent FROM holder");
        let holder = rows_of(lock, &holder).await?.pop();
        let waiting = format!(
            "SELECT token, host, pid, program FROM waiters WHERE NOT {IS_SILENT} \
             AND token NOT IN (SELECT token FROM holder) ORDER BY host, pid"
        );
        let waiting = rows_of(lock, &waiting).await?;
        let checked = rows_of(lock, "SELECT token FROM checked_waiters").await?;
        let checked = checked.iter().map(|row| row.get("token")).collect::<Result<Vec<i64>, _>>()?;
        let mut waiters = Vec::new();
        for row in waiting {
            waiters.push(Waiter { instance: row.to()?, checked: checked.contains(&row.get("token")?) });
        }
        let application =
            format!("SELECT application.* FROM application JOIN holder USING (token) WHERE NOT {IS_SILENT}");
        let application = rows_of(lock, &application).await?.pop();
        let failures = format!(
            "SELECT count, host, reason FROM failures WHERE strftime('%s') - at_s < {FAILURE_AGE_MAX_S}"
        );
        let failures = rows_of(lock, &failures).await?.pop();
        let expired = holder.as_ref().map_or(Ok(false), |row| row.get("is_silent"))?;
        // A holder of release 0.4.0 does not delete the failures when its application works.
        let failures = failures.filter(|_| application.is_some() || holder.is_none() || expired);
        let describe = |row: &dqlite::Row| {
            Ok::<_, Error>(format!(
                "on {:?}, {}",
                row.get::<String>("host")?,
                printable(&row.get::<String>("reason")?)
            ))
        };
        Ok(RunLockStatus {
            application: application.as_ref().map(ApplicationState::from_row).transpose()?,
            failures: failures.as_ref().map_or(Ok(0), |row| row.get("count"))?,
            last_failure: failures.as_ref().map(describe).transpose()?,
            database: database.into(),
            holder: holder.as_ref().map(dqlite::Row::to).transpose()?,
            expired,
            waiters,
        })
    }

    /// Returns whether the lock has a holder or a waiter, or its holders keep failing.
    pub fn is_used(&self) -> bool {
        self.holder.is_some() || !self.waiters.is_empty() || self.repeated_failure().is_some()
    }

    /// Returns a sentence about the holders in a row that have failed, if they are enough for a problem.
    pub fn repeated_failure(&self) -> Option<String> {
        let last = self.last_failure.as_ref().filter(|_| self.failures >= FAILURES_MIN)?;
        Some(format!("The last {} holders have failed: {last}.", self.failures))
    }

    /// Returns whether the holder's application should have opened the database by now, and has not.
    pub fn is_database_unopened(&self) -> bool {
        self.application
            .is_some_and(|state| state.needs_database && state.started && !state.starting && !state.opened)
    }

    /// Returns whether the holder's `--before-start` has run for longer than its start-up time.
    pub fn is_start_overdue(&self) -> bool {
        self.application.is_some_and(|state| !state.started && !state.starting)
    }

    /// Returns the holder, unless the lock is free or has expired.
    pub fn live_holder(&self) -> Option<&Instance> {
        self.holder.as_ref().filter(|_| !self.expired)
    }

    /// Returns the number of waiting processes that run with `--lock-for`.
    pub fn checked_standbys(&self) -> usize {
        self.waiters.iter().filter(|waiter| waiter.checked).count()
    }
}

impl fmt::Display for RunLockStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "The lock of {:?} ", self.database)?;
        match &self.holder {
            Some(holder) if self.expired => write!(f, "has expired. It was held by {holder}.")?,
            Some(holder) => write!(f, "is held by {holder}.")?,
            None => write!(f, "is free.")?,
        }
        if self
            .application
            .is_some_and(|state| state.healthy == Some(false) && state.started && !state.starting)
        {
            write!(f, " Its health check fails.")?;
        }
        if let Some(failure) = self.repeated_failure() {
            write!(f, " {failure}")?;
        }
        let waiters: Vec<_> = self.waiters.iter().map(Waiter::to_string).collect();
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

/// Returns the names of the databases that have a lock, given the leader's list of all databases.
pub fn locked_databases(listed: &[DatabaseRow]) -> Vec<String> {
    let names = listed.iter().filter_map(|row| locked_database(row.name.as_bytes()));
    names.map(|name| String::from_utf8_lossy(name).into_owned()).collect()
}

/// Reads the locks of those of `databases` that have one.
async fn existing_locks(client: &Client, databases: &[&str]) -> Vec<(String, Result<RunLockStatus, Error>)> {
    let mut locks = Vec::new();
    let Ok(leader) = client.leader().await else { return locks };
    // A leader that runs C dqlite cannot list its databases.
    let listed = tables::read(client, &leader.address).await.unwrap_or_default();
    for database in locked_databases(&listed) {
        if databases.contains(&&*database) {
            let lock = RunLockStatus::read(client, &database).await;
            locks.push((database, lock));
        }
    }
    locks
}

/// Returns why `database` is or may be in use, given its lock.
fn use_of(database: &str, lock: &Result<RunLockStatus, Error>) -> Option<String> {
    match lock.as_ref().map(RunLockStatus::live_holder) {
        Ok(holder) => Some(format!("the database {database:?} is in use: its lock is held by {}", holder?)),
        Err(error) => Some(format!(
            "the database {database:?} may be in use: its lock cannot be read: {}",
            explain_read(error)
        )),
    }
}

/// Prints a warning for each of `databases` whose lock is held. Commands call this before they ask whether to
/// replace the content of these databases.
pub async fn warn_of_holders(client: &Client, databases: &[&str]) {
    for (database, lock) in existing_locks(client, databases).await {
        if let Some(warning) = use_of(&database, &lock) {
            print_warning(&warning);
        }
    }
}

/// Fails if the lock of `database` is held. Its application would create the database again, and the lock's
/// record of former holders would be deleted later, so that they were no longer fenced.
pub async fn demand_no_holder(client: &Client, database: &str) -> anyhow::Result<()> {
    match existing_locks(client, &[database]).await.iter().find_map(|(_, lock)| use_of(database, lock)) {
        Some(reason) => {
            anyhow::bail!("{reason}. Nothing was deleted. Stop all instances of the application first")
        }
        None => Ok(()),
    }
}
