//! Captures the committed content of an in-memory database as a [`DatabaseImage`], and replaces databases by
//! such images.
//!
//! Raft snapshots and dumps for clients need a consistent copy of a whole database. Writing that copy takes
//! long, and must not block transactions. Pages are immutable and reference-counted, so a capture copies only
//! references, and later transactions leave the image unchanged. When the image is written, each page is
//! checked against its hash, so that a page that was corrupted in memory does not get into a snapshot.
//!
//! In the other direction, a follower that receives a snapshot from its leader calls [`replace_all`]. That
//! function locks all affected databases at once and replaces either all or none of them, so that no reader
//! sees a partly installed snapshot.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::config::PAGE_SIZE;

use super::database::{DatabaseState, VfsDatabase};
use super::page_table::PageTable;
use super::pages::{PageNumber, deleted_database, is_wal_page1, note_freed_pages};
use super::scratch::VfsPage;
use super::{DatabaseDefect, Error, View};

/// The number of pages that [`DatabaseImage::write_to`] reads at once.
const WRITTEN_PAGES: usize = 16;

/// An immutable copy of the committed content of a database.
#[derive(Debug, Clone)]
pub struct DatabaseImage {
    /// All pages of the database, starting with page 1. Page 1 is always in memory.
    pub pages: PageTable,
    /// Shared with the database from which the image was captured, so that `write_to` can report a damaged
    /// page to that database.
    damage: Arc<DamagedPageRecord>,
}

/// The error for a page whose bytes no longer match its hash, for example because of faulty memory.
#[derive(Debug, thiserror::Error)]
#[error("page {0} has changed in memory without a transaction")]
pub struct DamagedPage(PageNumber);

/// The number of the damaged page that the last written image of a database contained, or 0 if that image was
/// intact.
#[derive(Debug, Default)]
pub(super) struct DamagedPageRecord(AtomicU32);

impl DatabaseImage {
    /// Creates an image from `pages` that come from elsewhere, such as a snapshot file.
    pub fn new(pages: Vec<VfsPage>) -> DatabaseImage {
        DatabaseImage { pages: pages.into_iter().collect(), damage: Arc::default() }
    }

    /// Writes all pages to `out` in order.
    ///
    /// Fails with [`DamagedPage`] if a page in memory no longer matches its hash.
    /// [`VfsDatabase::damaged_page`] then returns the number of that page, until an image of the database is
    /// written without this error.
    pub fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut room = vec![0; self.pages.len().min(WRITTEN_PAGES) * PAGE_SIZE];
        for first in (0..self.pages.len()).step_by(WRITTEN_PAGES) {
            let content = &mut room[..(self.pages.len() - first).min(WRITTEN_PAGES) * PAGE_SIZE];
            self.read_pages(first, content).map_err(|(position, error)| {
                if error.kind() != io::ErrorKind::InvalidData {
                    return error;
                }
                let number = position as PageNumber + 1;
                self.damage.0.store(number, Ordering::Relaxed);
                io::Error::other(DamagedPage(number))
            })?;
            out.write_all(content)?;
        }
        self.damage.0.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether this image can be restored. Its first page must describe a database in WAL mode with
    /// pages of [`PAGE_SIZE`] bytes.
    pub fn is_database(&self) -> bool {
        self.pages.get(0).and_then(VfsPage::in_memory).is_some_and(|page| is_wal_page1(page))
            && u32::try_from(self.pages.len()).is_ok()
    }
}

impl VfsDatabase {
    /// Returns an image of the committed view. Only references are copied, not pages. Later writes do not
    /// change the image.
    pub fn capture(&self) -> DatabaseImage {
        let state = self.state.read();
        let speculative = self.has(DatabaseDefect::CaptureIsSpeculative) && state.writer.is_none();
        let view = if speculative { View::Speculative } else { View::Committed };
        let revision = state.revision_of(view);
        let mut pages = state.pages.clone();
        pages.resize(revision.size as usize);
        for (number, page) in state.wal.range(1, revision.last_frame) {
            if let Some(place) = pages.get_mut(number as usize - 1) {
                *place = page.clone();
            }
        }
        DatabaseImage { pages, damage: Arc::clone(&self.damage) }
    }

    /// Returns the number of the page that failed its hash check when an image of this database was last
    /// written, or `None` if that image was intact.
    pub fn damaged_page(&self) -> Option<PageNumber> {
        Some(self.damage.0.load(Ordering::Relaxed)).filter(|number| *number != 0)
    }

    /// Captures the committed view for a client that may download the image slowly. Returns the image and a
    /// limit.
    ///
    /// Every page that is overwritten while the image exists stays in memory twice. To bound that memory, the
    /// caller must drop the image once [`VfsDatabase::written_pages`] exceeds the returned limit.
    pub fn capture_for_client(&self) -> (DatabaseImage, u64) {
        let written = self.written_pages();
        let image = self.capture();
        let written_max = written + u64::from(self.pinned_pages_max).max(image.pages.len() as u64);
        (image, written_max)
    }

    /// From now on, lets [`replace_all`] cancel the open read transactions of this database instead of
    /// failing. Otherwise a long read on a follower could keep that follower from installing its leader's
    /// snapshot.
    pub fn let_restores_cancel_readers(&self) {
        self.state.write().restore_cancels_readers = true;
    }

    /// Replaces the whole content by `image`, and drops all speculative transactions. Fails if a connection
    /// has a transaction open.
    #[cfg(feature = "internals")]
    pub fn restore(&self, image: DatabaseImage) -> Result<(), Error> {
        replace_all(&[(self, ReplacementContent::Image(image))]).map_err(|(_, error)| error)
    }
}

/// The new content of a database in [`replace_all`].
#[derive(Debug, Clone)]
pub enum ReplacementContent {
    /// The database gets the content of the image.
    Image(DatabaseImage),
    /// The database becomes a deleted database, as after `PRAGMA delete_database`.
    Deleted,
}

/// Replaces the content of several databases atomically. No database may occur twice in `changes`.
///
/// Speculative transactions are dropped. Open connections stay open, and see the new content in their next
/// statement. Images that were captured earlier do not change.
///
/// Fails without changing any content if an image is invalid, or if a connection has a transaction open on
/// one of the databases. (Read transactions are cancelled instead after
/// [`VfsDatabase::let_restores_cancel_readers`].) The error contains the position of the offending database
/// in `changes`.
pub fn replace_all(changes: &[(&VfsDatabase, ReplacementContent)]) -> Result<(), (usize, Error)> {
    for (position, (_, replacement)) in changes.iter().enumerate() {
        check(replacement).map_err(|error| (position, error))?;
    }
    // Declared first, so that these pages are freed only after the locks are released.
    let mut evicted = Vec::new();
    // No other code locks two databases at the same time, so the order of locking cannot cause a deadlock.
    let mut states: Vec<_> =
        changes.iter().map(|(database, _)| database.state.write_beside_others()).collect();
    for state in states.iter_mut().filter(|state| state.restore_cancels_readers) {
        state.locks.evict_all(&mut evicted);
    }
    let is_in_use = |state: &DatabaseState| {
        !state.locks.are_free() && !state.planted.has(DatabaseDefect::RestoreUnderReaders)
    };
    if let Some(position) = states.iter().position(|state| is_in_use(state)) {
        return Err((position, Error::Busy));
    }
    let mut unused = Vec::with_capacity(changes.len());
    for (state, (database, replacement)) in states.iter_mut().zip(changes) {
        let pages = match replacement {
            ReplacementContent::Image(image) => image.pages.clone(),
            ReplacementContent::Deleted => {
                PageTable::from_iter([VfsPage::new(deleted_database(state.newest_page1(state.committed)))])
            }
        };
        unused.push((state.replace(pages), database.histories.interrupt(database.serial)));
        state.restart_digest(database.index.load(Ordering::Relaxed));
        database.note_schema(state, 1, true);
        database.invalidations.fetch_add(1, Ordering::AcqRel);
    }
    drop(states);
    drop(unused);
    Ok(())
}

fn check(replacement: &ReplacementContent) -> Result<(), Error> {
    match replacement {
        ReplacementContent::Image(image) if !image.is_database() => Err(Error::BadImage),
        ReplacementContent::Image(_) | ReplacementContent::Deleted => Ok(()),
    }
}

impl DatabaseState {
    fn replace(&mut self, pages: PageTable) -> (Vec<VfsPage>, PageTable) {
        let size = u32::try_from(pages.len()).expect("the number of pages was checked before");
        let frames = self.wal.truncate(0);
        let pages = std::mem::replace(&mut self.pages, pages);
        self.note_replaced();
        self.pipeline.clear();
        self.written += pages.len() as u64;
        let revision = self.new_revision(0, size);
        self.commit(revision);
        note_freed_pages(frames.len() + pages.len());
        (frames, pages)
    }
}
