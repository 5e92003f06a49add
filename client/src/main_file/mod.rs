//! Makes a replicated database look like an ordinary database file to an application's SQLite.
//!
//! An application can keep its own SQLite and still use a cluster, through our SQLite extension or through
//! the [mount]. Either way, SQLite believes that it works on a local database in WAL mode: it reads pages
//! from the main database file, and commits by appending pages to a write-ahead log (WAL). This module
//! emulates those two files for one SQLite connection. The extension and the mount both use this module, and
//! each adds its own WAL-index and file locks.
//!
//! [`MainFile`] gives SQLite two guarantees:
//!
//! * During a transaction, the file shows the state of the database at the start of the transaction, or after
//!   the connection's own last commit. Commits of other clients stay invisible.
//! * After a read has failed, the whole transaction fails: its later reads, its request for the write lock,
//!   and its commit. SQLite and its extensions sometimes carry on after a read error, and could otherwise
//!   commit a result that is based on a missing page.
//!
//! The module uses no network itself. It gets and commits pages through the trait [`PageSource`], which
//! normally leads to the cluster.
//!
//! * [`wal`] stores what SQLite writes to the WAL, and detects commits.
//! * [`spill`] keeps most of a large transaction in a temporary file.
//! * [`first_page`] adjusts the database header, so that SQLite never keeps a stale schema.
//! * [`codes`] lists the SQLite result codes that failures map to.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

pub mod codes;
pub mod first_page;
mod source;
pub mod spill;
pub mod wal;

pub use crate::pages::{Bookmark, CommitPages, Error, PAGE_SIZE, PageImage, TransactionView};
pub use crate::wire::pages::Version;
pub use codes::error;
pub use source::PageSource;

use crate::pages::CommitTicket;
use codes::{IOERR_READ, is_busy};
use first_page::Cookie;

/// Phase of a connection's transaction, as inferred from SQLite's locks on the WAL-index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TransactionPhase {
    /// No transaction is open. A checkpoint may hold locks.
    #[default]
    Idle,
    /// The header of the WAL-index has changed, so SQLite is about to release its read lock and take it
    /// again.
    Relocking,
    /// SQLite holds a read lock.
    Reading,
    /// SQLite holds the write lock.
    Writing,
}

/// The main database file as one SQLite connection sees it, across all its transactions.
pub struct MainFile {
    source: Box<dyn PageSource>,
    /// The state of the database that SQLite's page cache and the header of its WAL-index belong to. `None`
    /// if the transaction has failed, or if SQLite must drop its cache.
    view: Option<TransactionView>,
    /// [`TransactionView::generation`] of the latest view, even if that view has been invalidated.
    generation: Option<u64>,
    cookie: Cookie,
    /// Reason why the current transaction has failed permanently.
    failure: Option<Error>,
    /// Whether page 1 shows `auto_vacuum` as enabled while the database does not exist yet.
    begins_with_auto_vacuum: bool,
}

/// Result of [`MainFile::begin_read`].
#[derive(Debug, Clone, Copy)]
pub struct BegunRead {
    /// The state of the database that the transaction reads.
    pub view: TransactionView,
    /// Whether SQLite's page cache belongs to a different state. The caller must then present an empty WAL to
    /// SQLite.
    pub has_changed: bool,
}

impl MainFile {
    /// Creates a file that has no open transaction.
    pub fn new(source: Box<dyn PageSource>) -> MainFile {
        MainFile {
            source,
            view: None,
            generation: None,
            cookie: Cookie::default(),
            failure: None,
            begins_with_auto_vacuum: false,
        }
    }

    /// Creates a file that has no open transaction, for an SQLite connection that another process has served
    /// until now. `cookie` is the state of the schema cookie from that process.
    pub fn resume(source: Box<dyn PageSource>, cookie: Cookie) -> MainFile {
        MainFile { cookie, ..MainFile::new(source) }
    }

    /// Continues a transaction at the state that `bookmark` names.
    ///
    /// `size` is the size of the database in pages. It is used only if the connection's own commit has
    /// superseded the bookmark. `ticket` identifies a commit that may already have been sent.
    pub fn return_to(&mut self, bookmark: Bookmark, size: u32, ticket: Option<CommitTicket>) {
        self.source.resume(bookmark, ticket);
        let view = TransactionView { exists: bookmark.exists, size, ..TransactionView::default() };
        let known = TransactionView { size: bookmark.size, version: bookmark.version, ..view };
        self.view = Some(if bookmark.is_overtaken { view } else { known });
    }

    /// Returns whether [`MainFile::view`] would succeed.
    #[inline]
    pub fn has_view(&self) -> bool {
        self.view.is_some()
    }

    /// Returns the state of the schema cookie translation.
    pub fn cookie(&self) -> &Cookie {
        &self.cookie
    }

    /// Returns the source of the pages, for calls that do not depend on the current view.
    pub fn source(&mut self) -> &mut dyn PageSource {
        &mut *self.source
    }

    /// Begins a read transaction on the newest state of the database. [`PageSource::end`] ends it.
    #[inline]
    pub fn begin_read(&mut self) -> Result<BegunRead, Error> {
        let view = self.source.begin_read().inspect_err(|_| self.source.end())?;
        self.failure = None;
        if self.generation.replace(view.generation) != Some(view.generation) {
            self.cookie.note_gap();
        }
        let has_changed = self.view.replace(view) != Some(view);
        Ok(BegunRead { view, has_changed })
    }

    /// Begins a new read transaction for an SQLite connection that cannot be made to drop its page cache.
    /// Fails unless the database still has the content with this `digest` (checksum), to which that cache
    /// belongs.
    pub fn continue_at(&mut self, digest: u64) -> Result<(), Error> {
        if self.begin_read()?.view.version.digest == digest {
            self.cookie.close_gap();
            return Ok(());
        }
        self.source.end();
        let problem = "it has changed, which a program that reads without locks or in exclusive locking mode \
            cannot follow: open it again";
        let changed = error(IOERR_READ, problem);
        self.fail(&changed);
        Err(changed)
    }

    /// Returns the state of the database that SQLite currently sees, or the reason why the transaction has
    /// failed.
    #[inline]
    pub fn view(&self) -> Result<TransactionView, Error> {
        let unexplained = || error(IOERR_READ, "the transaction has failed: end it, and begin another");
        self.view.ok_or_else(|| self.failure.clone().unwrap_or_else(unexplained))
    }

    /// Makes the next transaction report a changed database. Call this when SQLite has lost its WAL-index.
    pub fn forget_view(&mut self) {
        self.view = None;
    }

    /// Sets whether the database gets `auto_vacuum` if this connection creates it. Must be called between
    /// transactions. Returns whether SQLite must read page 1 again to see the setting.
    pub fn begin_with_auto_vacuum(&mut self, is_on: bool) -> bool {
        let has_changed = std::mem::replace(&mut self.begins_with_auto_vacuum, is_on) != is_on;
        has_changed && self.view.take_if(|view| !view.exists).is_some()
    }

    /// Makes the rest of the transaction fail, and makes SQLite drop its page cache and its schema before the
    /// next transaction. Call this when SQLite's idea of the database may differ from the cluster's.
    pub fn invalidate(&mut self) {
        self.view = None;
        self.cookie.note_failure();
    }

    /// Works like [`MainFile::invalidate`], and also stores the error that later calls in this transaction
    /// return.
    pub fn fail(&mut self, reason: &Error) {
        self.invalidate();
        self.failure = Some(reason.clone());
    }

    /// Reads from the file during a transaction. Returns `false` if the file ends before the buffer is full,
    /// and fills the rest with zeros.
    ///
    /// Any error other than a busy error makes the whole transaction fail.
    pub fn read(&mut self, offset: u64, buffer: &mut [u8]) -> Result<bool, Error> {
        self.read_patiently(offset, buffer, |_| false)
    }

    /// Works like [`MainFile::read`]. But whenever the cluster has not served a page within the timeout,
    /// passes the error to `keeps_waiting`, and tries again if that returns true.
    pub fn read_patiently(
        &mut self,
        offset: u64,
        buffer: &mut [u8],
        keeps_waiting: impl Fn(&Error) -> bool,
    ) -> Result<bool, Error> {
        loop {
            match self.read_pages(offset, buffer) {
                Err(error) if self.view.is_some() && error.is_timeout() && keeps_waiting(&error) => {}
                Err(error) if !is_busy(&error) => {
                    self.fail(&error);
                    return Err(error);
                }
                read => return read,
            }
        }
    }

    fn read_pages(&mut self, mut offset: u64, mut buffer: &mut [u8]) -> Result<bool, Error> {
        while !buffer.is_empty() {
            let start = (offset % PAGE_SIZE as u64) as usize;
            let number = u32::try_from(offset / PAGE_SIZE as u64 + 1).unwrap_or(u32::MAX);
            if number > self.view()?.size {
                buffer.fill(0);
                return Ok(false);
            }
            let (part, rest) = buffer.split_at_mut(buffer.len().min(PAGE_SIZE - start));
            if number == 1 {
                part.copy_from_slice(&self.first_page()?[start..start + part.len()]);
            } else {
                self.source.read(number, start, part)?;
            }
            offset += part.len() as u64;
            buffer = rest;
        }
        Ok(true)
    }

    fn first_page(&mut self) -> Result<PageImage, Error> {
        let mut page = [0; PAGE_SIZE];
        self.source.read(1, 0, &mut page)?;
        self.cookie.show(&mut page);
        if self.begins_with_auto_vacuum && !self.view()?.exists {
            first_page::set_auto_vacuum(&mut page);
        }
        Ok(page)
    }

    /// Takes the write lock for the open transaction, without waiting.
    pub fn lock(&mut self) -> Result<(), Error> {
        self.view()?;
        self.source.lock()
    }

    /// Returns whether the file lacks the pages of the connection's last commit, because the version that the
    /// commit has produced is unknown. The WAL must then keep those pages.
    pub fn lacks_last_commit(&self) -> bool {
        self.view.is_some_and(|view| view.version == Version::default())
    }

    /// Commits a transaction. `pages` are the pages as SQLite has written them.
    pub fn commit(&mut self, pages: CommitPages<'_>) -> Result<(), Error> {
        self.view()?;
        let mut first_page;
        // The new binding has a shorter lifetime, so that the list can borrow the local `first_page`.
        let mut pages = pages;
        if let Some(position) = pages.position_of(1) {
            first_page = *pages.page(position, &mut None)?;
            first_page::check(&first_page)?;
            self.cookie.store(&mut first_page);
            first_page::set_wal_mode(&mut first_page);
            pages.first_page = Some(&first_page);
        }
        // SQLite keeps its page cache and its schema after its own commit, and both belong to the new state.
        let view = self.view.insert(self.source.commit(&pages)?);
        // The version after the commit is unknown. The source keeps following the history from the state
        // before the commit, so it cannot tell whether a later state descends from this one. Treat that as a
        // gap in the history.
        if view.version == Version::default() {
            self.generation = None;
        }
        Ok(())
    }
}

/// Returns the byte offset of a page in the main file. Page numbers start at 1.
pub fn page_offset(number: u32) -> u64 {
    u64::from(number.saturating_sub(1)) * PAGE_SIZE as u64
}
