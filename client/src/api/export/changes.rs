//! Streams the committed transactions of a database as changed pages, for backups, caches and external
//! replicas.
//!
//! A consumer starts from a dump of the database and from the position in the Raft log at which that dump was
//! taken. [`Changes`] then long-polls the leader for the transactions after that position, and advances the
//! position as it returns them. A position (an index and a term) means the same on every server. So after a
//! failover or a restart of the consumer, the stream continues without a gap or a duplicate, provided that
//! the leader's log still reaches back that far.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use tokio::time::Instant;

use crate::routing::{ChosenServer, Database, confirm_leader};
use crate::rules::retry::Retry;
use crate::transport::ServerConnection;
use crate::values::{Error, RoundTripError};
use crate::wire::changes::{self, Change, ChangesFlags, Position};
use crate::wire::request::Request;

/// Time for which the server may hold a request while it waits for changes, in milliseconds. If the leader
/// disappears during this wait, the client notices only afterwards.
const CHANGES_WAIT_MS: u64 = 1000;

/// Stream of the committed changes of a database, in commit order. See [`Database::changes`].
pub struct Changes {
    database: Database,
    /// Connection to the leader, which is kept between calls. No database is open on it.
    connection: Option<ServerConnection>,
    /// Number of connection attempts so far.
    connections: u64,
    position: Position,
    /// Changes that have been received but not yet returned to the caller.
    received: VecDeque<Change>,
    /// Position after the last change in `received`. The next request starts here.
    end: Position,
    has_backlog: bool,
    spool: Option<PageSpool>,
}

/// Temporary file for the pages of a response that is too large to hold in memory.
struct PageSpool {
    create: Box<dyn Fn() -> io::Result<File> + Send + Sync>,
    /// File with the pages of the last response, and the number of bytes that have been read back from it.
    file: Option<(File, u64)>,
    /// Kind of the error with which the last response could not be written, if there was such an error.
    failure: Option<io::ErrorKind>,
}

impl PageSpool {
    fn write(&mut self, page: &[u8]) -> io::Result<()> {
        let (file, _) = match &mut self.file {
            Some(file) => file,
            none => none.insert(((self.create)()?, 0)),
        };
        file.write_all(page)
    }
}

impl Database {
    /// Returns a stream of the changes that are committed after the position `after`, including future
    /// changes. Take the first position from a dump: see [`Dump::position`](crate::Dump::position).
    ///
    /// Each change describes one transaction, and contains the new content of every page that the transaction
    /// wrote. If you apply the changes to the dump in order, you get exactly the state of the database after
    /// each transaction. The stream works on pages, and knows nothing about rows.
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
        Changes {
            database,
            connection: None,
            connections: 0,
            position: after,
            received,
            end: after,
            has_backlog: false,
            spool: None,
        }
    }
}

impl Changes {
    /// Returns the position up to which all changes have been returned. A new stream that starts at this
    /// position continues without a gap.
    ///
    /// All databases of a cluster share one log, so the position also advances when other databases are
    /// written.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Returns how many times the stream has started to connect.
    ///
    /// When this number grows, the stream may have reached a different cluster at the same address, whose log
    /// may have an entry with the same index and term. To rule that out, compare the digest of the database:
    /// see [`Client::past_digest`](crate::Client::past_digest).
    pub fn connections(&self) -> u64 {
        self.connections
    }

    /// Returns the next change, or `None` if nothing was committed for a second.
    ///
    /// Each call has the timeout of the database handle. If the leader changes, the stream continues with the
    /// new leader. This method is cancellation safe: dropping the future loses no change.
    ///
    /// # Errors
    /// * [`Error::NotCommitted`] if no leader responds within the timeout. You can call this method again.
    /// * An error for which [`Error::is_position_unknown`] is true, if the log no longer reaches back to the
    ///   position. Servers keep about the last 8192 transactions.
    /// * [`Error::Misuse`] if the leader runs C dqlite.
    pub async fn next(&mut self) -> Result<Option<Change>, Error> {
        let mut retry = Retry::new(self.database.timeout);
        let begun = Instant::now();
        while self.received.is_empty() {
            match self.receive(retry.deadline, Duration::from_millis(CHANGES_WAIT_MS), false).await {
                Ok(changes::ChangesResponse { position, changes, has_backlog, .. }) => {
                    self.has_backlog = has_backlog;
                    self.end = position;
                    self.database.note_seen(Some(position.index));
                    self.received = changes.into();
                    if self.received.is_empty() {
                        self.position = position;
                        // Ask again only if enough time is left, because the server may hold the next request
                        // for up to half of the timeout.
                        let has_time = begun.elapsed() < self.database.timeout / 4;
                        if !(has_backlog && has_time) {
                            return Ok(None);
                        }
                    }
                }
                Err(error) => retry.after(RoundTripError::for_read(error)).await?,
            }
        }
        let change = self.received.pop_front();
        if let Some(Change { position, .. }) = &change {
            self.position = if self.received.is_empty() { self.end } else { *position };
        }
        Ok(change)
    }

    /// Returns whether the server was still scanning older log entries when [`Changes::next`] last returned
    /// `None`. If so, the stream has not caught up yet. Used by the `dqlite` command.
    #[doc(hidden)]
    pub fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    /// Lets the stream follow transactions of any size. Used by the `dqlite` command.
    ///
    /// The pages of a large response are written to a temporary file from `create` instead of being held in
    /// memory. In the returned changes, these pages have empty content, and the caller reads them with
    /// [`Changes::read_spooled`]. Page 1 of the database always stays in the change.
    #[doc(hidden)]
    pub fn spooling(self, create: impl Fn() -> io::Result<File> + Send + Sync + 'static) -> Changes {
        Changes { spool: Some(PageSpool { create: Box::new(create), file: None, failure: None }), ..self }
    }

    /// Returns the kind of the I/O error if the last call has failed because it could not write the temporary
    /// file of [`Changes::spooling`]. The [`Error`] of that call has only the message, but the `dqlite`
    /// command must recognise a full disk.
    #[doc(hidden)]
    pub fn spool_failure(&self) -> Option<io::ErrorKind> {
        self.spool.as_ref()?.failure
    }

    /// Reads the next page from the temporary file of [`Changes::spooling`].
    #[doc(hidden)]
    pub fn read_spooled(&mut self, page: &mut [u8]) -> io::Result<()> {
        let spooled = self.spool.as_mut().and_then(|spool| spool.file.as_mut());
        let (file, offset) = spooled.ok_or(io::ErrorKind::NotFound)?;
        file.read_exact_at(page, *offset)?;
        *offset += page.len() as u64;
        Ok(())
    }

    /// Returns the next changes of all databases. Call this instead of [`Changes::next`]. Used by the
    /// `dqlite` command.
    #[doc(hidden)]
    pub async fn next_of_all(&mut self, wait: Duration) -> Result<changes::ChangesResponse, Error> {
        let changes = self.peek_at_all(wait).await?;
        self.end = changes.position;
        Ok(changes)
    }

    /// Connects to the leader, and fails if its log does not contain the stream's position. The stream does
    /// not advance. Used by the `dqlite` command.
    #[doc(hidden)]
    pub async fn check_position(&mut self) -> Result<(), Error> {
        self.peek_at_all(Duration::ZERO).await.map(drop)
    }

    async fn peek_at_all(&mut self, wait: Duration) -> Result<changes::ChangesResponse, Error> {
        let mut retry = Retry::new(self.database.timeout);
        loop {
            match self.receive(retry.deadline, wait, true).await {
                Ok(changes) => return Ok(changes),
                Err(error) => retry.after(error.for_read()).await?,
            }
        }
    }

    async fn receive(
        &mut self,
        deadline: Instant,
        wait: Duration,
        all_databases: bool,
    ) -> Result<changes::ChangesResponse, RoundTripError> {
        if let Some(spool) = &mut self.spool {
            spool.file = None;
            spool.failure = None;
        }
        let Database { pool, name, timeout, .. } = &self.database;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                self.connections += 1;
                pool.router.connect_to_leader(deadline).await?
            }
        };
        let wait = (*timeout / 2).min(wait);
        let request = Request::Changes {
            after: self.end,
            wait_ms: wait.as_millis() as u64,
            name: name.as_bytes().to_vec().into(),
            extras: ChangesFlags { any_size: self.spool.is_some(), all_databases, backlog: true },
        };
        let peer = ChosenServer::of(&connection);
        let receiving = async {
            pool.router.locator.refresh_servers(&mut connection).await?;
            let changes = connection.changes(&request).await?;
            if changes.as_ref().is_some_and(|changes| changes.changes.is_empty()) {
                // An empty response may come from a former leader that is cut off from its cluster. Such a
                // server would report "no changes" forever.
                confirm_leader(&mut connection).await?;
            }
            Ok(changes)
        };
        let changes = match pool.router.supervise_after(wait, &peer, deadline, receiving).await? {
            Some(changes) => changes,
            None => {
                let spool = |page: &[u8]| match &mut self.spool {
                    Some(spool) => spool.write(page).inspect_err(|error| spool.failure = Some(error.kind())),
                    None => Ok(()),
                };
                connection.spool_changes(*timeout, spool).await?
            }
        };
        self.connection = Some(connection);
        Ok(changes)
    }
}
