//! Wraps a connection that is borrowed from the client's pool, and decides afterwards whether it can be
//! reused.
//!
//! A connection may be reused only if its next user cannot notice the previous use. [`PooledConnection`]
//! therefore tracks whether the server still owes a response, and whether the connection has state such as an
//! open transaction or a changed setting. When the wrapper is dropped, a connection with neither goes back to
//! the pool, and any other connection is closed.
//!
//! The wrapper also applies the caller's deadline to each request.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::handle::Database;
use super::pool::{ConnectionPool, IdleConnection};
use super::router::{ChosenServer, Router};
use crate::config::CONNECTION_CHECK_MS;
use crate::transport::ServerConnection;
use crate::values::sql::pieces;
use crate::values::{Cause, OutgoingStatement, RoundTripError, Row, RowBatch, Want};
use crate::wire::request::Request;
use crate::wire::result_code::int::ERROR;
use crate::wire::rows::ReceivedRows;

/// Idle time after which a connection must answer a cheap request before it is used for a request that can
/// commit.
///
/// The server or a firewall may have dropped the connection without notice, and the commit would then wait in
/// vain. The response also carries a recent log index. If the commit's response is lost, a leader searches
/// its log from that index, and with an old index no leader might be able to determine the outcome.
const PROOF_OF_LIFE: Duration = Duration::from_millis(500);

/// Connection that a call is using.
///
/// When it is dropped, a connection from the pool returns to the pool, provided that the server has answered
/// every request and the connection has no state. Any other connection is closed, which rolls back an open
/// transaction.
pub(crate) struct PooledConnection {
    /// The connection. It is `None` only during `drop`.
    connection: Option<ServerConnection>,
    peer: ChosenServer,
    database: Arc<str>,
    pool: Arc<ConnectionPool>,
    /// Permit that counts the connection toward the size of the pool. A dedicated connection has none.
    slot: Option<OwnedSemaphorePermit>,
    /// Whether the connection may have state that the next user must not see: a transaction, a setting or a
    /// temporary table.
    pub(crate) keeps_state: bool,
    /// Whether the client's latest change of rows in this database was made on this connection. Only then do
    /// `last_insert_rowid()` and `changes()` refer to that change.
    pub(crate) has_latest_change: bool,
    /// Whether the current user has sent an INSERT, UPDATE or DELETE.
    changes_rows: bool,
    /// Value of the pool's `writers` counter when the current user took the connection.
    writers: usize,
}

impl PooledConnection {
    /// Takes a connection from the pool, or opens a new one. The database is open on it. Waits until
    /// `deadline` if the pool is exhausted.
    pub(crate) async fn take(
        database: &Database,
        deadline: Instant,
    ) -> Result<PooledConnection, RoundTripError> {
        let for_followers = database.max_staleness_ms.is_some();
        let slots = &database.pool.sub_pool(for_followers).slots;
        let slot = match slots.clone().try_acquire_owned() {
            Ok(slot) => slot,
            Err(_) => match timeout_at(deadline, slots.clone().acquire_owned()).await {
                Ok(Ok(slot)) => slot,
                _ => return Err(RoundTripError::NotSent(Cause::PoolExhausted)),
            },
        };
        let mut taken = loop {
            let Some(mut idle) = database.pool.take_idle(for_followers, &database.name) else {
                break Box::pin(PooledConnection::dedicated(database, 0, deadline)).await?;
            };
            if is_open(&mut idle.connection).await {
                let mut taken = PooledConnection::new(database, idle.connection);
                taken.has_latest_change = idle.has_latest_change;
                break taken;
            }
        };
        taken.slot = Some(slot);
        taken.writers = database.pool.sub_pool(for_followers).writers.load(Ordering::Relaxed);
        Ok(taken)
    }

    /// Opens a connection that does not belong to the pool, opens the database on it, and runs the client's
    /// setup SQL.
    pub(crate) async fn dedicated(
        database: &Database,
        last_insert_id: i64,
        deadline: Instant,
    ) -> Result<PooledConnection, RoundTripError> {
        let Database { pool, name, max_staleness_ms, .. } = database;
        let mut new =
            PooledConnection::new(database, pool.router.connect(name, *max_staleness_ms, deadline).await?);
        let (router, peer, connection) = new.parts();
        let opening = async {
            connection.open(name, last_insert_id).await?;
            for piece in pieces(pool.setup.as_deref().unwrap_or_default()) {
                connection.run(&OutgoingStatement::piece(piece)).await?;
            }
            Ok(())
        };
        router.supervise(peer, deadline, opening).await?;
        Ok(new)
    }

    /// Opens a connection for downloading a dump. It does not belong to the pool, and the database is not
    /// opened on it.
    pub(crate) async fn for_copy(
        database: &Database,
        deadline: Instant,
    ) -> Result<PooledConnection, RoundTripError> {
        let Database { pool, name, max_staleness_ms, .. } = database;
        let connection = match max_staleness_ms {
            Some(_) => pool.router.connect(name, *max_staleness_ms, deadline).await?,
            None => pool.router.connect_to_leader(deadline).await?,
        };
        Ok(PooledConnection::new(database, connection))
    }

    fn new(database: &Database, mut connection: ServerConnection) -> PooledConnection {
        connection.freshness.max_staleness_ms = database.max_staleness_ms;
        PooledConnection {
            peer: ChosenServer::of(&connection),
            connection: Some(connection),
            database: database.name.clone(),
            pool: database.pool.clone(),
            slot: None,
            keeps_state: false,
            has_latest_change: false,
            changes_rows: false,
            writers: 0,
        }
    }

    /// Returns the connection, together with the router and the peer that [`Router::supervise`] needs for a
    /// request.
    pub(crate) fn parts(&mut self) -> (&Router, &ChosenServer, &mut ServerConnection) {
        (&self.pool.router, &self.peer, self.connection.as_mut().expect("only drop takes the connection"))
    }

    /// Executes a statement once, and returns the rows that it asks for.
    pub(crate) async fn run(
        &mut self,
        statement: &OutgoingStatement<'_>,
        deadline: Instant,
    ) -> Result<RowBatch, RoundTripError> {
        self.changes_rows |= statement.outline.changes_rows;
        self.keeps_state |= statement.outline.keeps_state;
        let (router, peer, connection) = self.parts();
        let running = async {
            match peer.is_follower {
                true => router.followers.refresh_servers(&router.locator, connection).await?,
                false => router.locator.refresh_servers(connection).await?,
            }
            connection.set_limits(deadline)?;
            connection.run(statement).await
        };
        // A request that was abandoned before it was sent has had no effect. After a timeout, find out
        // whether the statement was waiting for another client's write lock.
        match router.supervise(peer, deadline, running).await {
            Err(RoundTripError::Lost(cause)) if !self.has_sent_statement() => {
                Err(RoundTripError::NotSent(cause))
            }
            Err(RoundTripError::Lost(Cause::Timeout)) => {
                let locator = &self.pool.router.locator;
                let explaining = locator.explain_timeout(&self.peer.address, &self.database, self.sent_at);
                Err(RoundTripError::Lost(Box::pin(explaining).await))
            }
            result => result,
        }
    }

    /// Executes a statement that the client needs for itself, and returns all its rows.
    pub(crate) async fn collect(&mut self, sql: &str, deadline: Instant) -> Result<Vec<Row>, RoundTripError> {
        self.run(&OutgoingStatement::implicit(sql, Want::Everything), deadline).await?.into_rows()
    }

    /// Receives the next frame of rows. The previous frame must not have been the last one.
    pub(crate) async fn next_frame(&mut self, deadline: Instant) -> Result<ReceivedRows, RoundTripError> {
        let (router, peer, connection) = self.parts();
        router.supervise(peer, deadline, connection.more_rows()).await
    }

    /// Stops a query whose rows were not all read.
    pub(crate) async fn interrupt(&mut self, deadline: Instant) -> Result<(), RoundTripError> {
        let (router, peer, connection) = self.parts();
        router.supervise(peer, deadline, connection.interrupt()).await
    }

    /// Checks that the server is still reachable, before a request that can commit. If that request were sent
    /// on a dead connection, the client could not tell whether it had committed. `is_fresh` says that the
    /// connection was just taken from the pool or opened, so its socket has already been checked.
    pub(crate) async fn check_idle(
        &mut self,
        is_fresh: bool,
        deadline: Instant,
    ) -> Result<(), RoundTripError> {
        let (router, peer, connection) = self.parts();
        if connection.used_at.elapsed() < PROOF_OF_LIFE && (is_fresh || is_open(connection).await) {
            return Ok(());
        }
        // If the server has terminated the transaction, this request also receives the reason.
        let asking = Box::pin(router.supervise(peer, deadline, connection.call(&Request::Leader)));
        asking.await.map(drop).map_err(RoundTripError::before_execution)
    }

    /// Returns whether a transaction is open on the server. If the server does not report its state, this
    /// probes with BEGIN, which fails inside a transaction.
    pub(crate) async fn is_in_transaction(&mut self, deadline: Instant) -> Result<bool, RoundTripError> {
        if let Some(state) = self.state() {
            return Ok(state.is_in_transaction);
        }
        match self.collect("BEGIN", deadline).await {
            Err(RoundTripError::Refused(error)) if error.code == ERROR => Ok(true),
            Ok(_) => self.collect("ROLLBACK", deadline).await.map(|_| false),
            Err(error) => Err(error),
        }
    }
}

/// Whether an idle connection is still open, as far as this machine's kernel knows.
async fn is_open(connection: &mut ServerConnection) -> bool {
    if connection.used_at.elapsed() > Duration::from_millis(CONNECTION_CHECK_MS) {
        // A runtime that runs only during calls has not polled the sockets since the last call. Yielding
        // makes it poll them. Yield twice, because the C API polls a call once before it starts the runtime,
        // and that first poll does not count.
        yield_now().await;
        yield_now().await;
    }
    connection.is_open()
}

impl Deref for PooledConnection {
    type Target = ServerConnection;

    fn deref(&self) -> &ServerConnection {
        self.connection.as_ref().expect("only drop takes the connection")
    }
}

impl DerefMut for PooledConnection {
    fn deref_mut(&mut self) -> &mut ServerConnection {
        self.parts().2
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        if self.slot.is_none() {
            return;
        }
        let Some(connection) = self.connection.take() else { return };
        let places = self.pool.sub_pool(self.peer.is_follower);
        let mut idle = places.idle.lock();
        if self.changes_rows {
            for other in idle.iter_mut().filter(|idle| idle.database == self.database) {
                other.has_latest_change = false;
            }
            places.writers.fetch_add(1, Ordering::Relaxed);
        }
        if connection.is_ready() && !self.keeps_state {
            if idle.len() >= self.pool.size {
                idle.remove(0);
            }
            let is_last_writer = places.writers.load(Ordering::Relaxed) == self.writers;
            let has_latest_change = self.changes_rows || self.has_latest_change && is_last_writer;
            idle.push(IdleConnection { database: self.database.clone(), connection, has_latest_change });
        }
    }
}
