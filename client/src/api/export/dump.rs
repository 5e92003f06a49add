//! Copies of databases, received in pieces so that they need no memory.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::routing::{Database, PooledConnection};
use crate::rules::retry::Retry;
use crate::transport::deadline_after;
use crate::values::{CallError, Error, SqlError};
use crate::wire::changes::Position;
use crate::wire::failure;
use crate::wire::files::{FilesDecoder, FilesPart};

/// Copy of a database while it is received, see [`Database::dump`].
pub struct Dump {
    socket: PooledConnection,
    files: FilesDecoder,
    position: Option<Position>,
    /// Number of files whose content has begun.
    begun: u32,
    timeout: Duration,
}

/// Next bytes of a file of a [`Dump`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DumpPiece {
    /// Bytes of the database file.
    Database(Bytes),
    /// Bytes of its write-ahead log, which SQLite expects beside it in a file with the suffix `-wal`. Only C
    /// servers before release 1.18 send it, after the database file.
    Wal(Bytes),
}

impl Database {
    /// Returns a copy of the whole database, as an SQLite file. The copy has the state after a committed
    /// transaction, and everything that was committed before the call. Writers continue meanwhile. With a
    /// [read mode](Database::with_read_mode), the copy comes from that node and may be as old as a read.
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
    /// [`Error::Sql`] if the database does not exist or has no tables.
    /// [`Error::NotCommitted`] if no leader responds within the time limit.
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
                Err(error) => retry.after(CallError::for_read(error)).await?,
            }
        }
    }

    /// Returns a connection to a server that has all transactions. A server of C dqlite would send its copy
    /// even if that is old, so a read proves that it is the leader. Only nodes of this library refuse that
    /// read, to a client with the right `dump`. They confirm their leadership before they copy.
    async fn connect_to_copy(&self, deadline: Instant) -> Result<PooledConnection, CallError> {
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
            // The program of the database may have a newer SQLite than the server. A copy needs no schema.
            Err(CallError::Refused(error)) if error.message.starts_with("malformed database schema") => false,
            tables => tables?.is_empty(),
        };
        if is_empty {
            let text = "the database does not exist, or has no tables";
            return Err(CallError::Refused(SqlError::new(failure::NO_SUCH_DATABASE.code, text.as_bytes())));
        }
        Ok(socket)
    }
}

impl Dump {
    /// Returns the size of the whole copy in bytes, to the nearest kilobyte.
    pub fn size(&self) -> u64 {
        self.files.size()
    }

    /// Returns the position of the copy in the history of the cluster, from which [`Database::changes`]
    /// continues; `None` if the leader is a C server.
    pub fn position(&self) -> Option<Position> {
        self.position
    }

    /// Returns the next piece, or `None` at the end. Each call has the time limit of the database.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if the connection ends. Then the pieces so far are useless.
    pub async fn next(&mut self) -> Result<Option<DumpPiece>, Error> {
        let deadline = deadline_after(self.timeout);
        let (router, peer, connection) = self.socket.parts();
        loop {
            let part = router.supervise(peer, deadline, connection.next_part(&mut self.files)).await;
            match part.map_err(CallError::for_read)? {
                FilesPart::Content(bytes) if self.begun == 1 => return Ok(Some(DumpPiece::Database(bytes))),
                FilesPart::Content(bytes) => return Ok(Some(DumpPiece::Wal(bytes))),
                FilesPart::End => return Ok(None),
                FilesPart::File => self.begun += 1,
                FilesPart::Incomplete => {}
            }
        }
    }
}
