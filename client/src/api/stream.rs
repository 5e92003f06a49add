//! Results that are read row by row, for any size.

use std::time::Duration;

use crate::routing::PooledConnection;
use crate::transport::deadline_after;
use crate::values::{CallError, Error, Row, RowBatch};

/// Result that the server sends while it is read. It takes the memory of one row, or of a few kilobytes if
/// the rows are small.
///
/// Dropping it before the end stops the statement. This closes the connection, which costs more than
/// [`RowStream::stop`].
pub struct RowStream<'a> {
    /// Connection on which further rows arrive.
    socket: Option<Holder<'a>>,
    rows: RowBatch,
    timeout: Duration,
}

/// Connection of a stream.
pub(super) enum Holder<'a> {
    Own(Box<PooledConnection>),
    /// Connection of a transaction or of a [`Connection`](crate::Connection).
    Borrowed(&'a mut PooledConnection),
}

impl<'a> RowStream<'a> {
    pub(super) fn new(socket: Option<Holder<'a>>, rows: RowBatch, timeout: Duration) -> RowStream<'a> {
        RowStream { socket, rows, timeout }
    }

    /// Returns the connection, unless all rows have arrived.
    fn source(&mut self) -> Option<&mut PooledConnection> {
        match self.socket.as_mut()? {
            _ if self.rows.is_complete() => None,
            Holder::Own(socket) => Some(socket),
            Holder::Borrowed(socket) => Some(socket),
        }
    }

    /// Returns the names of the columns, also of a result without rows.
    pub fn columns(&self) -> impl Iterator<Item = std::borrow::Cow<'_, str>> {
        self.rows.names().iter().map(|name| String::from_utf8_lossy(name))
    }

    /// Returns the next row, or `None` at the end. Each call has the time limit of the database. If the
    /// future is dropped, no row is lost.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if the connection or the leadership ends: the rows so far are valid, and the
    /// others are missing. [`Error::Sql`] if the statement fails.
    pub async fn next(&mut self) -> Result<Option<Row>, Error> {
        loop {
            if let Some(row) = self.rows.next().map_err(CallError::for_read)? {
                return Ok(Some(row));
            }
            let timeout = self.timeout;
            let Some(socket) = self.source() else { return Ok(None) };
            self.rows = socket.next_frame(deadline_after(timeout)).await.map_err(CallError::for_read)?.into();
        }
    }

    /// Interrupts the statement and keeps the connection for others.
    pub async fn stop(mut self) {
        let deadline = deadline_after(self.timeout);
        if let Some(socket) = self.source().filter(|socket| socket.is_sending_rows()) {
            // If this fails, the connection is closed, which also stops the statement.
            let _ = socket.interrupt(deadline).await;
        }
    }
}
