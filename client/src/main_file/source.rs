//! Defines [`PageSource`], the interface through which the emulated database file of an SQLite connection
//! reads and commits pages.
//!
//! When an application's own SQLite works on a replicated database, the parent module emulates its database
//! file. In production the pages come from the cluster, through a [`PageSession`]. The trait exists so that
//! the same emulation can also run on pages in memory. Tests use that. So does the SQLite extension, which
//! tries a commit in memory at startup to check that it understands the application's SQLite release.

use std::time::Duration;

use crate::pages::{Bookmark, CommitPages, CommitTicket, Error, FencingToken, PageSession, TransactionView};

/// Transactions of one connection on the pages of a database. The methods of [`PageSession`] with the same
/// names have the details.
pub trait PageSource: Send {
    /// Begins a read transaction on the newest state of the database.
    fn begin_read(&mut self) -> Result<TransactionView, Error>;
    /// Fills `buffer` with the part of page `number` that starts at `offset`.
    fn read(&mut self, number: u32, offset: usize, buffer: &mut [u8]) -> Result<(), Error>;
    /// Takes the write lock for the open read transaction, without waiting.
    fn lock(&mut self) -> Result<(), Error>;
    /// Waits up to `limit` for the write lock, before a transaction begins. Returns whether the lock is now
    /// held.
    fn wait_for_lock(&mut self, limit: Duration) -> Result<bool, Error>;
    /// Commits these pages and releases the write lock. The read transaction continues on the new state.
    fn commit(&mut self, pages: &CommitPages<'_>) -> Result<TransactionView, Error>;
    /// Releases the write lock if it is held.
    fn unlock(&mut self);
    /// Sets whether the write lock is kept between transactions, as in SQLite's exclusive locking mode.
    fn keep_lock(&mut self, keeps: bool);
    /// Ends the read transaction, and releases the write lock if it is held.
    fn end(&mut self);

    /// Returns the state that the transaction reads. This method and the following ones matter only for
    /// sources whose transactions can pass to another process.
    fn bookmark(&self) -> Bookmark {
        Bookmark::default()
    }
    /// Continues a transaction that another process has begun.
    fn resume(&mut self, _: Bookmark, _: Option<CommitTicket>) {}
    /// Turns the open transaction into a write transaction without asking for the lock.
    fn assume_lock(&mut self) {}
    /// Takes the write lock again if it has been lost.
    fn renew_lock(&mut self) -> Result<(), Error> {
        Ok(())
    }
    /// Replaces the fencing token that is sent with writes.
    fn set_token(&mut self, _: Option<FencingToken>) {}
}

impl PageSource for PageSession {
    fn begin_read(&mut self) -> Result<TransactionView, Error> {
        PageSession::begin_read(self)
    }

    fn read(&mut self, number: u32, offset: usize, buffer: &mut [u8]) -> Result<(), Error> {
        PageSession::read(self, number, offset, buffer)
    }

    fn lock(&mut self) -> Result<(), Error> {
        PageSession::lock(self)
    }

    fn wait_for_lock(&mut self, limit: Duration) -> Result<bool, Error> {
        PageSession::wait_for_lock(self, limit)
    }

    fn commit(&mut self, pages: &CommitPages<'_>) -> Result<TransactionView, Error> {
        PageSession::commit_pages(self, pages)
    }

    fn unlock(&mut self) {
        PageSession::unlock(self);
    }

    fn keep_lock(&mut self, keeps: bool) {
        PageSession::keep_lock(self, keeps);
    }

    fn end(&mut self) {
        PageSession::end(self);
    }

    fn bookmark(&self) -> Bookmark {
        PageSession::bookmark(self)
    }

    fn resume(&mut self, bookmark: Bookmark, ticket: Option<CommitTicket>) {
        PageSession::resume(self, bookmark, ticket);
    }

    fn assume_lock(&mut self) {
        PageSession::assume_lock(self);
    }

    fn renew_lock(&mut self) -> Result<(), Error> {
        PageSession::renew_lock(self)
    }

    fn set_token(&mut self, token: Option<FencingToken>) {
        PageSession::set_token(self, token);
    }
}
