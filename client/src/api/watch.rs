//! Waiting for the next commit, with `PRAGMA dqlite_wait`. A leader that does not know it is polled with
//! `PRAGMA data_version`, whose values can be compared only on one connection.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::config::COMMIT_WAIT_MAX_MS;
use crate::routing::{Database, Peer, Pool, Router};
use crate::rules::retry::Retry;
use crate::transport::ServerConnection;
use crate::values::{CallError, Cause, Error, RowBatch};

/// Time between two questions to a leader that cannot wait.
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// State of a database that one waiter has seen, for [`Database::changed`]. A new one has seen nothing.
///
/// It has a connection of its own, which does not count for the size of the pool. Dropping it closes that.
#[derive(Default)]
pub struct Watch {
    /// Client and name of the database that the other fields are about.
    subject: Option<(Weak<Pool>, Arc<str>)>,
    seen: Option<Seen>,
    waiter: Option<Waiter>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Seen {
    /// Index of the last change, which means the same on all servers.
    Index(i64),
    DataVersion(i64),
}

/// Connection to the leader.
struct Waiter {
    connection: ServerConnection,
    can_wait: bool,
}

impl Watch {
    /// Returns a watch that has seen nothing.
    pub fn new() -> Watch {
        Watch::default()
    }

    /// Returns the present state. If that is the one seen, waits for another, at most for `max_wait`.
    async fn look(
        &mut self,
        db: &Database,
        max_wait: Duration,
        deadline: Instant,
    ) -> Result<Seen, CallError> {
        // While it is taken out, an error or a dropped future closes it, which ends the server's wait.
        let mut waiter = match self.waiter.take() {
            Some(waiter) => waiter,
            None => {
                self.seen = self.seen.filter(|seen| matches!(seen, Seen::Index(_)));
                Waiter::open(db, deadline).await?
            }
        };
        let (sql, wait) = match self.seen {
            _ if !waiter.can_wait => ("PRAGMA data_version".into(), Duration::ZERO),
            Some(Seen::Index(index)) => {
                let wait_ms = max_wait.as_nanos().div_ceil(1_000_000);
                (format!("PRAGMA dqlite_wait='{index},{wait_ms}'"), max_wait)
            }
            _ => ("PRAGMA dqlite_wait".into(), Duration::ZERO),
        };
        let number = waiter.number(&db.pool.router, &sql, wait, deadline).await?;
        let missing = || CallError::lost(format!("the server has no answer to {sql}"));
        let state =
            if waiter.can_wait { Seen::Index } else { Seen::DataVersion }(number.ok_or_else(missing)?);
        self.waiter = Some(waiter);
        if matches!(state, Seen::DataVersion(_)) && self.seen == Some(state) {
            sleep(max_wait.min(POLL_PERIOD)).await;
        }
        Ok(state)
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("seen", &self.seen).finish_non_exhaustive()
    }
}

impl Waiter {
    async fn open(db: &Database, deadline: Instant) -> Result<Waiter, CallError> {
        let router = &db.pool.router;
        let mut connection = router.connect_to_leader(deadline).await?;
        router.supervise(&Peer::of(&connection), deadline, connection.open(&db.name, 0)).await?;
        let mut waiter = Waiter { connection, can_wait: false };
        waiter.can_wait = match waiter.number(router, "PRAGMA dqlite_wait", Duration::ZERO, deadline).await {
            // Some releases of C dqlite refuse a query without columns.
            Err(CallError::Refused(error)) if !error.is_temporary() && waiter.connection.is_ready() => false,
            index => index?.is_some(),
        };
        Ok(waiter)
    }

    /// Returns the number that a statement returns, if any. The server may take `wait` for it: that time is
    /// added to the deadline, and does not count as silence of the leader.
    async fn number(
        &mut self,
        router: &Router,
        sql: &str,
        wait: Duration,
        deadline: Instant,
    ) -> Result<Option<i64>, CallError> {
        let peer = Peer::of(&self.connection);
        let rows =
            router.supervise_after(wait, &peer, deadline + wait, self.connection.query(sql, &[])).await?;
        Ok(RowBatch::from(rows).next()?.and_then(|row| row.get(0).ok()))
    }
}

impl Database {
    /// Waits until something is committed that `watch` has not seen. With a new one it returns at once. So a
    /// loop that waits and then reads misses no commit, also if the leader changes:
    ///
    /// ```
    /// # async fn example(db: dqlite::Database) -> Result<(), dqlite::Error> {
    /// let mut watch = dqlite::Watch::new();
    /// loop {
    ///     db.changed(&mut watch).await?;
    ///     let jobs: Vec<i64> = db.query_as("SELECT id FROM jobs WHERE NOT done", dqlite::params![]).await?;
    ///     println!("{jobs:?}");
    /// }
    /// # }
    /// ```
    ///
    /// One return may stand for several commits, and after a change of the leader for none. The future may be
    /// dropped at any time: the next call reports what was committed meanwhile. A leader that runs C dqlite
    /// or early 0.1.0 is asked ten times a second. With any read mode, the wait needs the leader,
    /// and the next read includes the commit.
    ///
    /// # Errors
    /// The wait has no time limit. [`Error::NotCommitted`] means that no leader has responded for as long as
    /// the time limit of a call; `watch` can be used again.
    pub async fn changed(&self, watch: &mut Watch) -> Result<(), Error> {
        self.changed_within(watch, Duration::MAX).await.map(drop)
    }

    /// Does the same as [`Database::changed`], but returns false if nothing is committed within `limit`. With
    /// zero it only looks.
    ///
    /// # Errors
    /// The errors are those of [`Database::changed`].
    pub async fn changed_within(&self, watch: &mut Watch, limit: Duration) -> Result<bool, Error> {
        let pool = Arc::downgrade(&self.pool);
        if !watch.subject.as_ref().is_some_and(|(own, name)| own.ptr_eq(&pool) && *name == self.name) {
            *watch = Watch { subject: Some((pool, self.name.clone())), seen: None, waiter: None };
        }
        let begin = Instant::now();
        let longest = Duration::from_millis(COMMIT_WAIT_MAX_MS);
        let mut retry = Retry::new(self.timeout);
        let mut is_retrying = false;
        // A first wait has the same text in each call of a loop, so the server keeps it prepared.
        let mut max_wait = limit.min(longest);
        loop {
            // After an error, the new leader must answer at once: that shows that the cluster works again.
            let wait = if is_retrying { Duration::ZERO } else { max_wait };
            match Box::pin(watch.look(self, wait, retry.deadline)).await {
                Ok(state) if watch.seen.replace(state) != Some(state) => {
                    // A handle that reads on another node must not read an older state next.
                    match state {
                        Seen::Index(index) => self.note_seen(Some(index as u64)),
                        Seen::DataVersion(_) => self.note_seen(None),
                    }
                    return Ok(true);
                }
                Ok(_) if begin.elapsed() >= limit => return Ok(false),
                Ok(_) => {
                    retry = Retry::new(self.timeout);
                    is_retrying = false;
                }
                Err(error) => {
                    // The time limit counts from the end of a wait, unless no leader was found for it.
                    let has_waited = !wait.is_zero()
                        && watch.seen.is_some()
                        && !matches!(error, CallError::NotSent(Cause::NoLeader(_) | Cause::Timeout));
                    is_retrying = true;
                    if has_waited {
                        retry = Retry::new(self.timeout);
                    }
                    retry.after(error.for_read()).await?;
                }
            }
            max_wait = limit.saturating_sub(begin.elapsed()).min(longest);
        }
    }
}
