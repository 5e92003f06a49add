//! Lets an application wait for the next commit to a database instead of polling its tables.
//!
//! A [`Watch`] remembers the Raft log index of the last change that the application has seen.
//! [`Database::changed`] sends that index to the leader with `PRAGMA dqlite_wait`, and the leader responds as
//! soon as the database has changed again. A log index means the same on every server, so no commit is missed
//! during a failover.
//!
//! [C dqlite] (Canonical's original implementation) does not know this PRAGMA. With such a leader, the client
//! instead polls `PRAGMA data_version`. The values of that PRAGMA are comparable only within one connection,
//! so after a reconnect the watch cannot tell whether it has missed a commit. It then reports a change, even
//! though there may have been none.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::config::COMMIT_WAIT_MAX_MS;
use crate::routing::{ChosenServer, ConnectionPool, Database, Router};
use crate::rules::retry::Retry;
use crate::transport::ServerConnection;
use crate::values::{Cause, Error, RoundTripError, RowBatch};

/// Interval at which the client polls a leader that does not support `PRAGMA dqlite_wait`.
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// Remembers which state of a database the caller of [`Database::changed`] has seen. A new watch has seen
/// nothing.
///
/// A watch has a connection of its own, which does not count toward the size of the pool. Dropping the watch
/// closes that connection.
#[derive(Default)]
pub struct Watch {
    /// The client and the database name that the other fields refer to.
    subject: Option<(Weak<ConnectionPool>, Arc<str>)>,
    seen: Option<WatchedState>,
    waiter: Option<WatchConnection>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WatchedState {
    /// Log index of the last change to the database. It means the same on all servers.
    Index(i64),
    /// Value of `PRAGMA data_version`, which is meaningful only on the current connection.
    DataVersion(i64),
}

/// Connection of a watch to the leader. `can_wait` says whether the leader supports `PRAGMA dqlite_wait`.
struct WatchConnection {
    connection: ServerConnection,
    can_wait: bool,
}

impl Watch {
    /// Creates a watch that has seen nothing, so that the first wait with it returns immediately.
    pub fn new() -> Watch {
        Watch::default()
    }

    /// Returns the current state of the database. If the watch has already seen that state, first waits up to
    /// `max_wait` for a change.
    async fn look(
        &mut self,
        db: &Database,
        max_wait: Duration,
        deadline: Instant,
    ) -> Result<WatchedState, RoundTripError> {
        // The connection is moved out of the watch during the request. So an error or a dropped future closes
        // the connection, which also ends the wait on the server.
        let mut waiter = match self.waiter.take() {
            Some(waiter) => waiter,
            None => {
                self.seen = self.seen.filter(|seen| matches!(seen, WatchedState::Index(_)));
                WatchConnection::open(db, deadline).await?
            }
        };
        let (sql, wait) = match self.seen {
            _ if !waiter.can_wait => ("PRAGMA data_version".into(), Duration::ZERO),
            Some(WatchedState::Index(index)) => {
                let wait_ms = max_wait.as_nanos().div_ceil(1_000_000);
                (format!("PRAGMA dqlite_wait='{index},{wait_ms}'"), max_wait)
            }
            _ => ("PRAGMA dqlite_wait".into(), Duration::ZERO),
        };
        let number = waiter.number(&db.pool.router, &sql, wait, deadline).await?;
        let missing = || RoundTripError::lost(format!("the node has no answer to {sql}"));
        let number = number.ok_or_else(missing)?;
        let state =
            if waiter.can_wait { WatchedState::Index(number) } else { WatchedState::DataVersion(number) };
        self.waiter = Some(waiter);
        if matches!(state, WatchedState::DataVersion(_)) && self.seen == Some(state) {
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

impl WatchConnection {
    async fn open(db: &Database, deadline: Instant) -> Result<WatchConnection, RoundTripError> {
        let router = &db.pool.router;
        let mut connection = router.connect_to_leader(deadline).await?;
        router.supervise(&ChosenServer::of(&connection), deadline, connection.open(&db.name, 0)).await?;
        let mut waiter = WatchConnection { connection, can_wait: false };
        waiter.can_wait = match waiter.number(router, "PRAGMA dqlite_wait", Duration::ZERO, deadline).await {
            // Some releases of C dqlite refuse a query without columns.
            Err(RoundTripError::Refused(error)) if !error.is_temporary() && waiter.connection.is_ready() => {
                false
            }
            index => index?.is_some(),
        };
        Ok(waiter)
    }

    /// Runs a query and returns the integer in its first row, if there is one. The server may hold the query
    /// for `wait`. That time is added to the deadline, and does not count as the leader being unresponsive.
    async fn number(
        &mut self,
        router: &Router,
        sql: &str,
        wait: Duration,
        deadline: Instant,
    ) -> Result<Option<i64>, RoundTripError> {
        let peer = ChosenServer::of(&self.connection);
        let rows =
            router.supervise_after(wait, &peer, deadline + wait, self.connection.query(sql, &[])).await?;
        Ok(RowBatch::from(rows).next()?.and_then(|row| row.get(0).ok()))
    }
}

impl Database {
    /// Waits for a commit that `watch` has not seen yet. With a new watch, this returns immediately. So a
    /// loop that first waits and then reads misses no commit, even if the leader changes:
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
    /// One return can stand for several commits. After a change of the leader, the method may also return
    /// although nothing was committed. It is cancellation safe: if you drop the future, the next call reports
    /// what was committed in the meantime.
    ///
    /// A leader that runs C dqlite is polled ten times a second. The wait always needs the leader, whatever
    /// the read mode of this handle is, and the next read is guaranteed to include the commit.
    ///
    /// # Errors
    /// The wait itself has no timeout. [`Error::NotCommitted`] means that no leader has responded for as long
    /// as the timeout of a call. You can keep using `watch` after that error.
    pub async fn changed(&self, watch: &mut Watch) -> Result<(), Error> {
        self.changed_within(watch, Duration::MAX).await.map(drop)
    }

    /// Works like [`Database::changed`], but returns `false` if nothing is committed within `limit`. With a
    /// `limit` of zero, the method checks for a change without waiting.
    ///
    /// # Errors
    /// As for [`Database::changed`].
    pub async fn changed_within(&self, watch: &mut Watch, limit: Duration) -> Result<bool, Error> {
        let pool = Arc::downgrade(&self.pool);
        if !watch.subject.as_ref().is_some_and(|(own, name)| own.ptr_eq(&pool) && *name == self.name) {
            *watch = Watch { subject: Some((pool, self.name.clone())), seen: None, waiter: None };
        }
        let begin = Instant::now();
        let longest = Duration::from_millis(COMMIT_WAIT_MAX_MS);
        let mut retry = Retry::new(self.timeout);
        let mut is_retrying = false;
        // The first wait does not subtract the elapsed time. So its SQL text is the same each time that a
        // loop calls this method, and the prepared statement is reused.
        let mut max_wait = limit.min(longest);
        loop {
            // After an error, ask without waiting. An immediate response shows that the cluster works again.
            let wait = if is_retrying { Duration::ZERO } else { max_wait };
            match Box::pin(watch.look(self, wait, retry.deadline)).await {
                Ok(state) if watch.seen.replace(state) != Some(state) => {
                    // Record the change, so that a follower read of this client cannot return an older state
                    // next.
                    match state {
                        WatchedState::Index(index) => self.note_seen(Some(index as u64)),
                        WatchedState::DataVersion(_) => self.note_seen(None),
                    }
                    return Ok(true);
                }
                Ok(_) if begin.elapsed() >= limit => return Ok(false),
                Ok(_) => {
                    retry = Retry::new(self.timeout);
                    is_retrying = false;
                }
                Err(error) => {
                    // The time spent waiting for a commit does not count toward the timeout, so restart the
                    // timeout. The exception is an attempt that found no leader, and so never waited.
                    let has_waited = !wait.is_zero()
                        && watch.seen.is_some()
                        && !matches!(error, RoundTripError::NotSent(Cause::NoLeader(_) | Cause::Timeout));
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
