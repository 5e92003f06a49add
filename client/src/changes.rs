//! Stream of the committed changes of a database, for backups, caches and copies elsewhere.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout_at;

use super::Client;
use super::connection::Connection;
use super::database::{Database, Repetition};
use super::error::{CallError, Cause, Error};
use super::leader::locator::confirm_leader;
use crate::wire::changes::{self, Change, Position};
use crate::wire::request::Request;
use crate::wire::response::Response;

/// Time for which the client lets a server wait for changes, in milliseconds. It is less than
/// `LEADER_DOUBT_MS`, so that a silent server is one that has failed.
const CHANGES_WAIT_MS: u64 = 1000;

/// Committed changes of a database, in the order of their commit, see [`Database::changes`].
pub struct Changes {
    database: Database,
    /// Connection without a database, which is kept between calls.
    connection: Option<Connection>,
    /// Number of attempts to connect.
    connections: u64,
    position: Position,
    /// Changes that were received and not returned.
    received: VecDeque<Change>,
    /// Position behind them.
    end: Position,
}

impl Database {
    /// Returns the changes that were committed behind a position, and those that will be. The first position
    /// is that of a copy, see [`Dump::position`](super::Dump::position).
    ///
    /// A change is what one transaction has done: the new content of all pages that it has written. Applied
    /// in order to a copy, they give exactly the state of the database after each transaction. The stream
    /// does not know rows.
    ///
    /// ```
    /// # async fn example(db: dqlite::Database) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut copy = db.dump().await?;
    /// let position = copy.position().ok_or("the cluster has C servers")?;
    /// while let Some(piece) = copy.next().await? {
    ///     // Store the copy.
    /// }
    /// let mut changes = db.changes(position);
    /// loop {
    ///     if let Some(change) = changes.next().await? {
    ///         println!("transaction {} has changed {} pages", change.position.index, change.pages.len());
    ///     }
    ///     // Store `changes.position()` together with what the changes have led to, to continue there.
    /// }
    /// # }
    /// ```
    pub fn changes(&self, after: Position) -> Changes {
        let database = self.with_read_mode(super::ReadMode::Leader);
        let received = VecDeque::new();
        Changes { database, connection: None, connections: 0, position: after, received, end: after }
    }
}

impl Client {
    /// Returns the digest that a database had on the server with this address behind the log entry `index`.
    /// Returns `None` if the database has not changed since, in which case the table `dqlite_digests` has the
    /// digest, or if the server does not know it. A server knows those of the last 16,384 entries, as far as
    /// it has applied them since its start.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if the server does not respond.
    pub async fn past_digest(&self, address: &str, database: &str, index: u64) -> Result<Option<u64>, Error> {
        let request = Request::Digest { index, name: Bytes::copy_from_slice(database.as_bytes()) };
        let asking = async {
            match self.pool.locator.dial(address).await?.call(&request).await {
                Ok(Response::Result(result)) if result.rows_affected > 0 => {
                    Ok(Some(result.last_insert_id as u64))
                }
                Err(CallError::Refused(error)) if error.is_unknown_format() => Ok(None),
                answer => answer.map(|_| None),
            }
        };
        let answer = timeout_at(Repetition::new(self.timeout).deadline, asking).await;
        answer.unwrap_or(Err(CallError::Lost(Cause::Timeout))).map_err(CallError::for_read)
    }
}

impl Changes {
    /// Returns the position up to which everything was returned. A new stream continues there without a gap.
    /// It also advances with the transactions of other databases.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Returns the number of times that the stream has begun to connect. When it grows, another cluster may
    /// answer at the same address, and may have an entry with the same index and term. A digest tells them
    /// apart, see [`Client::past_digest`].
    pub fn connections(&self) -> u64 {
        self.connections
    }

    /// Returns the next change, or `None` if there was none for a second. Each call has the time limit of the
    /// database. If the leader changes, the stream continues with the next one. If the future is dropped, no
    /// change is lost.
    ///
    /// # Errors
    /// * [`Error::NotCommitted`] if no leader responds within the time limit: call again.
    /// * An error for which [`Error::is_position_unknown`] is true if the log does not reach back to the
    ///   position any more. Servers keep about the last 8192 transactions.
    /// * [`Error::Misuse`] if the leader is a C server.
    pub async fn next(&mut self) -> Result<Option<Change>, Error> {
        let mut repetition = Repetition::new(self.database.timeout);
        while self.received.is_empty() {
            match self.receive(&repetition).await {
                Ok(changes::Changes { position, changes }) => {
                    self.end = position;
                    self.database.pool.nodes.horizon.note(position.index);
                    self.received = changes.into();
                    if self.received.is_empty() {
                        self.position = position;
                        return Ok(None);
                    }
                }
                Err(error) => repetition.after(CallError::for_read(error)).await?,
            }
        }
        let change = self.received.pop_front();
        if let Some(Change { position, .. }) = &change {
            self.position = if self.received.is_empty() { self.end } else { *position };
        }
        Ok(change)
    }

    async fn receive(&mut self, repetition: &Repetition) -> Result<changes::Changes, CallError> {
        let Database { pool, name, timeout } = &self.database;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                self.connections += 1;
                pool.connect_without_database(repetition.deadline).await?
            }
        };
        let wait = (*timeout / 2).min(Duration::from_millis(CHANGES_WAIT_MS));
        let address = connection.address.clone();
        let receiving = async {
            pool.locator.refresh_servers(&mut connection).await?;
            let changes = connection.changes(name, self.end, wait).await?;
            if changes.changes.is_empty() {
                // A former leader that is cut off from the others has no news for ever.
                confirm_leader(&mut connection).await?;
            }
            Ok(changes)
        };
        let changes = pool.supervise(&address, repetition.deadline, receiving).await?;
        self.connection = Some(connection);
        Ok(changes)
    }
}
