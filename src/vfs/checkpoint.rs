//! Checkpoints an in-memory database: moves the committed pages from its write-ahead log (WAL) into its main
//! file, even while slow readers are open.
//!
//! Without checkpoints, the WAL would keep every version of every page. SQLite's own checkpoint cannot be
//! used here, because the WAL also holds *speculative* frames, whose transactions SQLite has executed but
//! Raft has not committed yet. So our VFS (SQLite's file layer) checkpoints by itself. It moves references to
//! the committed pages without copying them, and leaves the speculative frames in the WAL, renumbered from 1.
//!
//! A checkpoint is attempted whenever a connection ends a transaction and whenever Raft commits a
//! transaction. The checkpoint is due once the WAL has 16 committed frames (`CHECKPOINT_THRESHOLD_FRAMES`),
//! but it normally waits until no transaction is open on the database.
//!
//! # Checkpoints past slow readers
//!
//! A checkpoint overwrites pages that an open read transaction may still need. But if checkpoints always
//! waited, one forgotten reader would let the WAL grow without limit. So at 4000 committed frames, a
//! checkpoint is *overdue*, and runs although readers are open. We say that it *passes* these readers. The
//! checkpoint first saves the old versions of the pages that it replaces (see `old_states`), and the readers
//! then use those saved pages.
//!
//! For example, the reader R starts when the WAL has 10 committed frames:
//!
//! 1. Writers keep changing the pages 7 and 9. From frame 16 on, a checkpoint is due, but waits for R.
//! 2. At frame 4000, the checkpoint saves the pages 7 and 9 as they were at frame 10, and empties the WAL. R
//!    now reads these two pages from the saved state, and all other pages from the main file. R sees the same
//!    data as before, at the cost of 2 pages instead of 4000 frames.
//! 3. R has been passed and no longer delays anything, so checkpoints run every 16 frames again. When one of
//!    them replaces page 3, the old page 3 is saved for R too. Page 7 is not saved a second time.
//! 4. R ends, and the three saved pages are freed.
//!
//! If the saved pages exceed their memory limit, the pages of the oldest readers are dropped. These readers
//! *lose their view*: every further page that they request is refused with an error, until their transactions
//! end (see `locks` and `handle`). The pages that such a reader already has in SQLite's cache all belong to
//! its old view, so the reader gets an error and never a mixture of two states.
//!
//! Even an overdue checkpoint waits for two kinds of transaction: a write transaction, and a read transaction
//! that may see speculative frames.
//!
//! # SQLite's WAL-reset bug
//!
//! SQLite before 3.51.3 has a [bug](https://sqlite.org/wal.html#walresetbug): if a transaction restarts the
//! WAL just as a checkpoint starts, frames are marked as copied although they were not. That cannot happen
//! here. SQLite never gets its checkpoint lock, no two connections share a WAL-index, and our checkpoints
//! wait for writers.

use crate::config::CHECKPOINT_OVERDUE_FACTOR;

use super::DatabaseDefect;
use super::database::{DatabaseState, VfsDatabase};
use super::pages::{PageNumber, free_in_background, note_freed_pages};
use super::scratch::VfsPage;

/// The work that remains after [`DatabaseState::reclaim_frames`], and that must be done without the lock of
/// the database.
#[must_use]
#[derive(Default)]
pub(super) struct Reclaimed {
    /// The pages that a checkpoint has replaced and that must be freed.
    unused: Vec<VfsPage>,
    /// Whether slow readers have lost their view, which must be logged.
    has_evicted: bool,
}

impl Reclaimed {
    /// Frees the pages, and logs a warning if readers have lost their view.
    ///
    /// The caller must have released all locks, because the Raft thread needs the lock of the database and
    /// both steps can be slow. Logging can even block, if nobody reads standard error.
    pub(super) fn finish(self, database: &VfsDatabase) {
        free_in_background(self.unused);
        if self.has_evicted {
            let database = String::from_utf8_lossy(database.name());
            tracing::warn!(%database, "ended read transactions that kept too much memory");
        }
    }
}

impl VfsDatabase {
    /// Frees the memory that past writes have left behind: checkpoints all committed frames, however few
    /// there are, and shrinks the WAL and the pipeline. If a connection has a transaction open, does nothing
    /// and returns `false`.
    pub fn checkpoint(&self) -> bool {
        let mut state = self.state.write();
        if !state.locks.are_free() {
            return false;
        }
        let reclaimed = state.checkpoint_if_due(1);
        state.request_move(self.checkpoint_threshold);
        state.pipeline.shrink_to_fit();
        state.wal.shrink_to_fit();
        drop(state);
        reclaimed.finish(self);
        true
    }
}

impl DatabaseState {
    /// Checkpoints if enough frames are committed, and in disk mode asks for pages to be moved to the scratch
    /// file. Must be called after frames were committed or a lock was released.
    pub(super) fn reclaim_frames(&mut self, database: &VfsDatabase) -> Reclaimed {
        let reclaimed = self.checkpoint_if_due(database.checkpoint_threshold);
        self.request_move(database.checkpoint_threshold);
        reclaimed
    }

    /// Checkpoints if at least `threshold` frames are committed and the open transactions allow it.
    fn checkpoint_if_due(&mut self, threshold: u32) -> Reclaimed {
        let ignores_readers = self.planted.has(DatabaseDefect::CheckpointUnderReaders);
        let is_overdue = self.committed >= threshold.saturating_mul(CHECKPOINT_OVERDUE_FACTOR);
        let is_free = self.write_is_free() && (ignores_readers || self.locks.allow_checkpoint(is_overdue));
        // If there is no memory to enlarge the page table, let the WAL grow until the next attempt.
        if self.committed < threshold.max(1)
            || !is_free
            || self.pages.try_reserve(self.size as usize).is_err()
        {
            return Reclaimed::default();
        }
        let mut evicted = Vec::new();
        let has_evicted = !ignores_readers && !self.locks.are_free() && self.pass_readers(&mut evicted);
        for speculative in &mut self.pipeline {
            speculative.result.last_frame -= self.committed;
        }
        let mut unused = self.move_committed_pages(self.size as usize);
        unused.append(&mut evicted);
        if self.planted.has(DatabaseDefect::CheckpointForgetsSpeculation) {
            self.wal.forget_index();
        }
        self.checkpoints += 1;
        Reclaimed { unused, has_evicted }
    }

    /// Saves, for the open readers, the pages that the imminent checkpoint will replace or cut off. Returns
    /// whether that has exceeded the memory limit, so that the oldest readers have lost their view.
    fn pass_readers(&mut self, unused: &mut Vec<VfsPage>) -> bool {
        let mut last_frame = 0;
        let mut largest_size = self.pages.len() as u32;
        // Walk through the readers' revisions from oldest to newest. The pages that were written between two
        // revisions are saved for the earlier revision, as they were before those writes.
        for revision in self.locks.pass_readers() {
            self.keep_pages(self.written_between(last_frame, revision.last_frame), last_frame, unused);
            self.locks.passed.push(revision.id, revision.size, ());
            last_frame = revision.last_frame;
            largest_size = largest_size.max(revision.size);
        }
        let mut numbers = self.written_between(last_frame, self.committed);
        numbers.extend(self.size.saturating_add(1)..=largest_size);
        self.keep_pages(numbers, last_frame, unused);
        self.locks.evict(unused)
    }

    /// Returns the page numbers of the frames from `before + 1` to `last`.
    fn written_between(&self, before: u32, last: u32) -> Vec<PageNumber> {
        (before + 1..=last).map(|frame| self.wal.frame(frame).0).collect()
    }

    /// Saves the pages `numbers`, as they were at the frame `last_frame`, in the newest old state. Pages that
    /// this state does not need go to `unused`.
    fn keep_pages(&mut self, numbers: Vec<PageNumber>, last_frame: u32, unused: &mut Vec<VfsPage>) {
        let image = |number| Some((number, self.page(number, last_frame)?.clone()));
        let pages: Vec<_> = numbers.into_iter().filter_map(image).collect();
        self.locks.passed.note_replaced(pages.into_iter(), unused);
    }

    /// Moves the pages of the committed frames into the main file, and resizes that file to `size` pages. New
    /// pages that no transaction has written, such as SQLite's lock-byte page, are zeros. Returns the
    /// replaced pages.
    fn move_committed_pages(&mut self, size: usize) -> Vec<VfsPage> {
        let old_size = self.pages.len();
        let mut unused = self.pages.resize(size);
        for (number, page) in self.wal.take_first(self.committed) {
            match self.pages.get_mut(number as usize - 1) {
                Some(place) => {
                    if let Some(movable) = &mut self.movable
                        && page.in_memory().is_some()
                        && (place.in_memory().is_none() || number as usize > old_size)
                    {
                        movable.add(number);
                    }
                    unused.push(std::mem::replace(place, page));
                }
                None => unused.push(page),
            }
        }
        if let Some(movable) = &mut self.movable {
            movable.forget_frames();
        }
        self.committed = 0;
        note_freed_pages(unused.len());
        unused
    }
}
