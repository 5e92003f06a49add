//! Images of whole databases: captured by reference for a snapshot, restored from one.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::config::PAGE_SIZE;

use super::database::{DatabaseState, VfsDatabase};
use super::page_table::PageTable;
use super::pages::{PageNumber, deleted_database, is_wal_page1, note_freed_pages};
use super::scratch::Page;
use super::{DatabaseDefect, Error, View};

/// Committed state of a database: all its pages, page 1 first.
#[derive(Debug, Clone)]
pub struct Image {
    /// Pages of the database. The first one is in memory.
    pub pages: PageTable,
    /// Record of the database from which the image was captured.
    damage: Arc<Damage>,
}

/// Page that has changed in memory without a transaction.
#[derive(Debug, thiserror::Error)]
#[error("page {0} has changed in memory without a transaction")]
pub struct DamagedPage(PageNumber);

/// Number of such a page that an image of a database had; 0 if there was none.
#[derive(Debug, Default)]
pub(super) struct Damage(AtomicU32);

impl Image {
    /// Creates an image that was not captured here.
    pub fn new(pages: Vec<Page>) -> Image {
        Image { pages: pages.into_iter().collect(), damage: Arc::default() }
    }

    /// Writes all pages. Fails with [`DamagedPage`] if one has changed in memory without a transaction.
    /// [`VfsDatabase::damaged_page`] then returns it until an image is written without this error.
    pub fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut room = [0; PAGE_SIZE];
        for (number, page) in (1..).zip(self.pages.iter()) {
            let content = page.read(&mut room).map_err(|error| {
                if error.kind() != io::ErrorKind::InvalidData {
                    return error;
                }
                self.damage.0.store(number, Ordering::Relaxed);
                io::Error::other(DamagedPage(number))
            })?;
            out.write_all(content)?;
        }
        self.damage.0.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Whether this image can be restored: its first page must be that of a database in WAL mode with pages
    /// of [`PAGE_SIZE`].
    pub fn is_database(&self) -> bool {
        self.pages.get(0).and_then(Page::in_memory).is_some_and(|page| is_wal_page1(page))
            && u32::try_from(self.pages.len()).is_ok()
    }
}

impl VfsDatabase {
    /// Returns the current committed state. Copies references, no pages. Later writes do not change the
    /// image.
    pub fn capture(&self) -> Image {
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
        Image { pages, damage: Arc::clone(&self.damage) }
    }

    /// Returns the number of a page that has changed in memory without a transaction, if the last image that
    /// was written had one.
    pub fn damaged_page(&self) -> Option<PageNumber> {
        Some(self.damage.0.load(Ordering::Relaxed)).filter(|number| *number != 0)
    }

    /// Captures the committed state for a client that may take it slowly. Everything that is written
    /// meanwhile stays in memory twice. So the image must be dropped when [`VfsDatabase::written_pages`]
    /// exceeds the second value.
    pub fn capture_for_client(&self) -> (Image, u64) {
        let written = self.written_pages();
        let image = self.capture();
        let written_max = written + u64::from(self.pinned_pages_max).max(image.pages.len() as u64);
        (image, written_max)
    }

    /// Lets snapshots take the view from open readers from now on. Readers on a follower could otherwise keep
    /// it from following its leader.
    pub fn let_readers_yield(&self) {
        self.state.write().readers_yield = true;
    }

    /// Replaces the whole content by an image and drops all speculative transactions. Fails if a connection
    /// holds a WAL lock.
    #[cfg(feature = "internals")]
    pub fn restore(&self, image: Image) -> Result<(), Error> {
        replace_all(&[(self, Replacement::Image(image))]).map_err(|(_, error)| error)
    }
}

/// New content of a database.
#[derive(Debug, Clone)]
pub enum Replacement {
    /// Content of an image.
    Image(Image),
    /// Deleted database, as after `PRAGMA delete_database`.
    Deleted,
}

/// Replaces the content of several databases in one step. All must be different. Speculative transactions are
/// dropped. Open connections stay open and see the new content in their next statement. Images that were
/// captured earlier do not change.
///
/// Fails without a change if an image is invalid or a connection holds a WAL lock of one of the databases.
/// The error contains the position of that database in `changes`.
pub fn replace_all(changes: &[(&VfsDatabase, Replacement)]) -> Result<(), (usize, Error)> {
    for (position, (_, replacement)) in changes.iter().enumerate() {
        check(replacement).map_err(|error| (position, error))?;
    }
    // Declared first, so that the pages are freed after the locks were released.
    let mut evicted = Vec::new();
    // No other code locks the state of two databases at the same time, so the order does not matter.
    let mut states: Vec<_> =
        changes.iter().map(|(database, _)| database.state.write_beside_others()).collect();
    for state in states.iter_mut().filter(|state| state.readers_yield) {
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
            Replacement::Image(image) => image.pages.clone(),
            Replacement::Deleted => {
                PageTable::from_iter([Page::new(deleted_database(state.newest_page1(state.committed)))])
            }
        };
        unused.push((state.replace(pages), database.histories.interrupt(database.serial)));
        state.restart_digest(database.index.load(Ordering::Relaxed));
        database.note_schema(state, 1, true);
        database.history.fetch_add(1, Ordering::AcqRel);
    }
    drop(states);
    drop(unused);
    Ok(())
}

fn check(replacement: &Replacement) -> Result<(), Error> {
    match replacement {
        Replacement::Image(image) if !image.is_database() => Err(Error::BadImage),
        Replacement::Image(_) | Replacement::Deleted => Ok(()),
    }
}

impl DatabaseState {
    fn replace(&mut self, pages: PageTable) -> (Vec<Page>, PageTable) {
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
