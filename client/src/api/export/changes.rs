//! Stream of the committed changes of a database, for backups, caches and copies elsewhere.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::routing::{Database, Peer, confirm_leader};
use crate::rules::retry::Retry;
use crate::transport::ServerConnection;
use crate::values::{CallError, Error};
use crate::wire::changes::{self, Change, Position};

/// Time for which the client lets a server wait for changes, in milliseconds. A leader that
/// vanishes meanwhile is noticed only after it.
const CHANGES_WAIT_MS: u64 = 1000;

/// Committed changes of a database, in the order of their commit, see [`Database::changes`].
pub struct Changes {
    database: Database,
    /// Connection without a database, which is kept between calls.
    connection: Option<ServerConnection>,
    /// Number of attempts to connect.
    connections: u64,
    position: Position,
    /// Changes that were received and not returned.
    received: VecDeque<Change>,
    /// Position after them.
    end: Position,
}

impl Database {
    /// Returns the changes that were committed after a position, and those that will be. The first position
    /// is that of a copy, see [`Dump::position`](crate::Dump::position).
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
        let database = self.clone();
        let received = VecDeque::new();
        Changes { database, connection: None, connections: 0, position: after, received, end: after }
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
    /// apart, see [`Client::past_digest`](crate::Client::past_digest).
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
        let mut retry = Retry::new(self.database.timeout);
        while self.received.is_empty() {
            match self.receive(retry.deadline).await {
                Ok(changes::Changes { position, changes }) => {
                    self.end = position;
                    self.database.note_seen(Some(position.index));
                    self.received = changes.into();
                    if self.received.is_empty() {
                        self.position = position;
                        return Ok(None);
                    }
                }
                Err(error) => retry.after(CallError::for_read(error)).await?,
            }
        }
        let change = self.received.pop_front();
        if let Some(Change { position, .. }) = &change {
            self.position = if self.received.is_empty() { self.end } else { *position };
        }
        Ok(change)
    }

    async fn receive(&mut self, deadline: Instant) -> Result<changes::Changes, CallError> {
        let Database { pool, name, timeout, .. } = &self.database;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                self.connections += 1;
                pool.router.connect_to_leader(deadline).await?
            }
        };
        let wait = (*timeout / 2).min(Duration::from_millis(CHANGES_WAIT_MS));
        let peer = Peer::of(&connection);
        let receiving = async {
            pool.router.locator.refresh_servers(&mut connection).await?;
            let changes = connection.changes(name, self.end, wait).await?;
            if changes.changes.is_empty() {
                // A former leader that is cut off from the others has no news for ever.
                confirm_leader(&mut connection).await?;
            }
            Ok(changes)
        };
        let changes = pool.router.supervise_after(wait, &peer, deadline, receiving).await?;
        self.connection = Some(connection);
        Ok(changes)
    }
}
