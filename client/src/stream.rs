//! Results that are read row by row, for any size.

use std::time::Duration;

use super::database::Repetition;
use super::error::{CallError, Error};
use super::pool::Lease;
use super::row::{Pages, Row};

/// Result that the server sends while it is read. It takes the memory of one row, or of a few kilobytes if
/// the rows are small.
///
/// Dropping it before the end stops the statement. This closes the connection, which costs more than
/// [`RowStream::stop`].
pub struct RowStream<'a> {
    lease: Holder<'a>,
    pages: Pages,
    timeout: Duration,
}

/// Connection of a stream.
pub(crate) enum Holder<'a> {
    Own(Box<Lease>),
    /// Connection of a transaction or of a [`Connection`](super::Connection).
    Borrowed(&'a mut Lease),
    /// None, because all rows were received.
    None,
}

impl Holder<'_> {
    fn lease(&mut self) -> Option<&mut Lease> {
        match self {
            Holder::Own(lease) => Some(lease),
            Holder::Borrowed(lease) => Some(lease),
            Holder::None => None,
        }
    }
}

impl<'a> RowStream<'a> {
    pub(crate) fn new(lease: Holder<'a>, pages: Pages, timeout: Duration) -> RowStream<'a> {
        RowStream { lease, pages, timeout }
    }

    /// Returns the names of the columns, also of a result without rows.
    pub fn columns(&self) -> impl Iterator<Item = std::borrow::Cow<'_, str>> {
        self.pages.names().iter().map(|name| String::from_utf8_lossy(name))
    }

    /// Returns the next row, or `None` at the end. Each call has the time limit of the database. If the
    /// future is dropped, no row is lost.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if the connection or the leadership ends: the rows so far are valid, and the
    /// others are missing. [`Error::Sql`] if the statement fails.
    pub async fn next(&mut self) -> Result<Option<Row>, Error> {
        loop {
            if let Some(row) = self.pages.next().map_err(CallError::for_read)? {
                return Ok(Some(row));
            }
            let Some(lease) = self.lease.lease().filter(|_| !self.pages.is_complete()) else {
                return Ok(None);
            };
            let page = lease.next_page(Repetition::new(self.timeout).deadline).await;
            self.pages = page.map_err(CallError::for_read)?.into();
        }
    }

    /// Interrupts the statement and keeps the connection for others.
    pub async fn stop(mut self) {
        if let Some(lease) = self.lease.lease().filter(|lease| lease.is_sending_rows()) {
            // If this fails, the connection is closed, which also stops the statement.
            let _ = lease.interrupt(Repetition::new(self.timeout).deadline).await;
        }
    }
}
