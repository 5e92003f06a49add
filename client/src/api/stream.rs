//! Provides [`RowStream`], which reads the result of a query row by row.
//!
//! Collecting a result in a `Vec` needs memory for all of its rows. A stream instead receives the next
//! message with rows from the server only when the application has consumed the previous message, so a result
//! can have any size. In exchange, the stream occupies its connection until the last row, and cannot be
//! retried after a failover.

use std::time::Duration;

use crate::routing::PooledConnection;
use crate::transport::deadline_after;
use crate::values::{Error, RoundTripError, Row, RowBatch};

/// Result of a query that is received from the server while the application reads it. The stream holds one
/// row in memory, or a few kilobytes of rows if the rows are small.
///
/// Dropping the stream before its end stops the statement by closing the connection. [`RowStream::stop`] is
/// cheaper, because it keeps the connection.
pub struct RowStream<'a> {
    /// Connection on which the remaining rows arrive.
    socket: Option<StreamSocket<'a>>,
    rows: RowBatch,
    timeout: Duration,
}

/// Connection of a stream, which the stream either owns or borrows.
pub(super) enum StreamSocket<'a> {
    Own(Box<PooledConnection>),
    /// The connection belongs to a transaction or to a [`Connection`](crate::Connection).
    Borrowed(&'a mut PooledConnection),
}

impl<'a> RowStream<'a> {
    pub(super) fn new(socket: Option<StreamSocket<'a>>, rows: RowBatch, timeout: Duration) -> RowStream<'a> {
        RowStream { socket, rows, timeout }
    }

    /// Returns the connection, or `None` if all rows have arrived.
    fn source(&mut self) -> Option<&mut PooledConnection> {
        match self.socket.as_mut()? {
            _ if self.rows.is_complete() => None,
            StreamSocket::Own(socket) => Some(socket),
            StreamSocket::Borrowed(socket) => Some(socket),
        }
    }

    /// Returns the names of the columns. They are available even if the result has no rows.
    pub fn columns(&self) -> impl Iterator<Item = std::borrow::Cow<'_, str>> {
        self.rows.names().iter().map(|name| String::from_utf8_lossy(name))
    }

    /// Returns the next row, or `None` after the last row.
    ///
    /// Each call has the timeout of the database handle. This method is cancellation safe: dropping the
    /// future loses no row.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if the connection fails or the leader changes. The rows returned so far are
    /// valid, but the result is incomplete. [`Error::Sql`] if the statement fails.
    pub async fn next(&mut self) -> Result<Option<Row>, Error> {
        loop {
            if let Some(row) = self.rows.next().map_err(RoundTripError::for_read)? {
                return Ok(Some(row));
            }
            let timeout = self.timeout;
            let Some(socket) = self.source() else { return Ok(None) };
            self.rows =
                socket.next_frame(deadline_after(timeout)).await.map_err(RoundTripError::for_read)?.into();
        }
    }

    /// Interrupts the statement, and keeps the connection open for later calls.
    pub async fn stop(mut self) {
        let deadline = deadline_after(self.timeout);
        if let Some(socket) = self.source().filter(|socket| socket.is_sending_rows()) {
            // If this fails, the connection is closed, which also stops the statement.
            let _ = socket.interrupt(deadline).await;
        }
    }
}
