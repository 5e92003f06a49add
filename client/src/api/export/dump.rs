//! Downloads a consistent copy (a dump) of a database as an SQLite file.
//!
//! A database can be larger than the client's memory, so [`Dump`] returns the file in pieces as they arrive
//! from the socket. The dump also carries its position in the Raft log, from which a backup can follow the
//! later changes.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::routing::{Database, PooledConnection};
use crate::rules::retry::Retry;
use crate::transport::deadline_after;
use crate::values::{Error, RoundTripError, SqlError};
use crate::wire::changes::Position;
use crate::wire::failure;
use crate::wire::files::{FilesDecoder, FilesPart};

/// Copy of a database that is being downloaded. See [`Database::dump`].
pub struct Dump {
    socket: PooledConnection,
    files: FilesDecoder,
    position: Option<Position>,
    /// Number of files that have started to arrive. The first file is the database, and the second is its
    /// WAL.
    begun: u32,
    timeout: Duration,
}

/// The next bytes of one of the files of a [`Dump`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DumpPiece {
    /// Bytes of the database file.
    Database(Bytes),
    /// Bytes of the write-ahead log. Store them next to the database file, under the same name with the
    /// suffix `-wal`. Only C dqlite before release 1.18 sends a write-ahead log, after the database file.
    Wal(Bytes),
}

impl Database {
    /// Starts to download a copy of the whole database as an SQLite file.
    ///
    /// The copy is consistent: it shows the state after a committed transaction, and includes everything that
    /// was committed before the call. Writers continue during the download. If this handle has a [read
    /// mode](Database::with_read_mode), the copy comes from the node that serves its reads, and may be as
    /// stale as such a read.
    ///
    /// ```
    /// # async fn example(db: dqlite::Database) -> Result<(), Box<dyn std::error::Error>> {
    /// use dqlite::DumpPiece;
    /// use std::io::Write;
    ///
    /// let mut dump = db.dump().await?;
    /// let mut file = std::fs::File::create("app.db")?;
    /// while let Some(piece) = dump.next().await? {
    ///     match piece {
    ///         DumpPiece::Database(bytes) => file.write_all(&bytes)?,
    ///         DumpPiece::Wal(_) => return Err("the cluster has C servers".into()),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Sql`] if the database does not exist or has no tables. [`Error::NotCommitted`] if no leader
    /// responds within the timeout.
    pub async fn dump(&self) -> Result<Dump, Error> {
        let mut retry = Retry::new(self.timeout);
        loop {
            let attempt = async {
                let mut socket = self.connect_to_copy(retry.deadline).await?;
                let (router, peer, connection) = socket.parts();
                let (position, files) =
                    router.supervise(peer, retry.deadline, connection.dump(&self.name)).await?;
                self.note_seen(position.map(|position| position.index));
                Ok(Dump { socket, files, position, begun: 0, timeout: self.timeout })
            };
            match attempt.await {
                Ok(dump) => return Ok(dump),
                Err(error) => retry.after(RoundTripError::for_read(error)).await?,
            }
        }
    }

    /// Returns a handle whose [`Database::dump`] also works if the database has lost all its tables. Used by
    /// the `dqlite` command.
    #[doc(hidden)]
    pub fn dumping_without_tables(self) -> Database {
        Database { dumps_without_tables: true, ..self }
    }

    /// Returns a connection to a server whose copy of the database is recent enough for a dump.
    ///
    /// A C dqlite server sends its copy even if that copy is stale. So the client first runs a query, which
    /// succeeds only on the leader. The query is refused if the client has only the right `dump`. Skipping it
    /// is safe in that case: only nodes of this library check rights, and they confirm their leadership
    /// before they send a copy.
    async fn connect_to_copy(&self, deadline: Instant) -> Result<PooledConnection, RoundTripError> {
        if self.max_staleness_ms.is_some() {
            return PooledConnection::for_copy(self, deadline).await;
        }
        let mut socket = match PooledConnection::take(self, deadline).await {
            Err(error) if error.says(failure::NOT_PERMITTED) => {
                return PooledConnection::for_copy(self, deadline).await;
            }
            socket => socket?,
        };
        let is_empty = match socket.collect("SELECT 1 FROM sqlite_master LIMIT 1", deadline).await {
            // The application that writes this database may have a newer SQLite than the server, which then
            // cannot parse the schema. A dump does not need the schema.
            Err(RoundTripError::Refused(error)) if error.message.starts_with("malformed database schema") => {
                false
            }
            tables => tables?.is_empty(),
        };
        if is_empty && self.dumps_without_tables {
            // On a connection that has not opened the database, the leader itself refuses a missing one.
            return PooledConnection::for_copy(self, deadline).await;
        }
        if is_empty {
            let text = "the database does not exist, or has no tables";
            return Err(RoundTripError::Refused(SqlError::new(
                failure::NO_SUCH_DATABASE.code,
                text.as_bytes(),
            )));
        }
        Ok(socket)
    }
}

impl Dump {
    /// Returns the total size of the dump in bytes, accurate to about a kilobyte.
    pub fn size(&self) -> u64 {
        self.files.size()
    }

    /// Returns the position in the cluster's log at which the dump was taken. Pass it to
    /// [`Database::changes`] to follow the later changes. Returns `None` if the leader runs C dqlite.
    pub fn position(&self) -> Option<Position> {
        self.position
    }

    /// Returns the next piece, or `None` when the dump is complete. Each call has the timeout of the database
    /// handle.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if the connection fails. The pieces received so far are then useless, and you
    /// must start a new dump.
    pub async fn next(&mut self) -> Result<Option<DumpPiece>, Error> {
        let deadline = deadline_after(self.timeout);
        let (router, peer, connection) = self.socket.parts();
        loop {
            let part = router.supervise(peer, deadline, connection.next_part(&mut self.files)).await;
            match part.map_err(RoundTripError::for_read)? {
                FilesPart::Content(bytes) if self.begun == 1 => return Ok(Some(DumpPiece::Database(bytes))),
                FilesPart::Content(bytes) => return Ok(Some(DumpPiece::Wal(bytes))),
                FilesPart::End => return Ok(None),
                FilesPart::File => self.begun += 1,
                FilesPart::Incomplete => {}
            }
        }
    }
}
