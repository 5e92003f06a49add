//! Checkpoints: the pages of committed frames replace those of the main file, by reference. Speculative
//! frames stay in the WAL and are renumbered from 1.
//!
//! A checkpoint is attempted whenever a lock is released or a transaction is committed; the pipeline need not
//! be empty. It waits for the holders of locks. Once it is overdue it passes the readers of the committed
//! view, and keeps the pages that they need (`old_states`).
//!
//! If these are too many, the oldest readers lose their view: the database releases their locks (`locks`),
//! and refuses every further page access until their transaction ends (`handle`). The pages that SQLite still
//! has belong to the old view, so the reader never sees a mixture.
//!
//! SQLite before 3.51.3 has a [bug](https://sqlite.org/wal.html#walresetbug): if a transaction restarts the
//! WAL while a checkpoint begins, that marks frames as copied that are not. It cannot happen here. SQLite
//! never gets the lock for checkpoints, no two connections share a WAL-index, and these wait for writers.

use crate::config::CHECKPOINT_OVERDUE_FACTOR;

use super::DatabaseDefect;
use super::database::{DatabaseState, VfsDatabase};
use super::pages::{PageNumber, free_in_background, note_freed_pages};
use super::scratch::Page;

/// Result of [`DatabaseState::reclaim_frames`], to be finished without the lock of the database.
#[must_use]
#[derive(Default)]
pub(super) struct Reclaimed {
    /// Pages that a checkpoint has replaced.
    unused: Vec<Page>,
    /// Whether readers have lost their view.
    has_evicted: bool,
}

impl Reclaimed {
    /// Frees the pages and logs that readers lost their view. Must be called after all locks were released:
    /// both may take long, the log if nobody reads standard error, and the Raft thread needs the lock.
    pub(super) fn finish(self, database: &VfsDatabase) {
        free_in_background(self.unused);
        if self.has_evicted {
            let database = String::from_utf8_lossy(database.name());
            tracing::warn!(%database, "ended read transactions that kept too much memory");
        }
    }
}

impl VfsDatabase {
    /// Frees what past writes have left: checkpoints all committed frames, however few they are, and frees
    /// unused room in queues. Does nothing and returns `false` if a connection holds a lock.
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
    /// Checkpoints if enough frames are committed. Must be called after frames were committed or a lock was
    /// released.
    pub(super) fn reclaim_frames(&mut self, database: &VfsDatabase) -> Reclaimed {
        let reclaimed = self.checkpoint_if_due(database.checkpoint_threshold);
        self.request_move(database.checkpoint_threshold);
        reclaimed
    }

    /// Checkpoints if at least `threshold` frames are committed and the locks allow it.
    fn checkpoint_if_due(&mut self, threshold: u32) -> Reclaimed {
        let ignores_readers = self.planted.has(DatabaseDefect::CheckpointUnderReaders);
        let is_overdue = self.committed >= threshold.saturating_mul(CHECKPOINT_OVERDUE_FACTOR);
        let is_free = self.write_is_free() && (ignores_readers || self.locks.allow_checkpoint(is_overdue));
        // Without enough memory, the WAL grows until the next attempt.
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

    /// Keeps the pages for readers that the next checkpoint replaces or cuts off. Returns whether readers
    /// have lost their view instead.
    fn pass_readers(&mut self, unused: &mut Vec<Page>) -> bool {
        let mut last_frame = 0;
        let mut largest_size = self.pages.len() as u32;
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

    /// Returns the numbers of the pages in the frames after `before`, up to `last`.
    fn written_between(&self, before: u32, last: u32) -> Vec<PageNumber> {
        (before + 1..=last).map(|frame| self.wal.frame(frame).0).collect()
    }

    /// Offers pages to the newest old state, as they were at a frame.
    fn keep_pages(&mut self, numbers: Vec<PageNumber>, last_frame: u32, unused: &mut Vec<Page>) {
        let image = |number| Some((number, self.page(number, last_frame)?.clone()));
        let pages: Vec<_> = numbers.into_iter().filter_map(image).collect();
        self.locks.passed.note_replaced(pages.into_iter(), unused);
    }

    /// Replaces pages of the main file by those of the committed frames, and resizes the file to `size`
    /// pages. Pages that no transaction has written, such as the lock-byte page, are zeros.
    fn move_committed_pages(&mut self, size: usize) -> Vec<Page> {
        let old_size = self.pages.len();
        let mut unused = self.pages.resize(size);
        for (number, page) in self.wal.take_first(self.committed) {
            match self.pages.get_mut(number as usize - 1) {
                Some(place) => {
                    if let Some(movable) = &mut self.movable {
                        if page.in_memory().is_some()
                            && (place.in_memory().is_none() || number as usize > old_size)
                        {
                            movable.add(number);
                        }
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
