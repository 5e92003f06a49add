//! Checkpoints: the pages of committed frames replace those of the main file, by reference. Speculative
//! frames stay in the WAL and are renumbered from 1.
//!
//! A checkpoint is possible only while no connection holds a WAL lock; the pipeline need not be empty. It is
//! attempted whenever a lock is released or a transaction is committed. Readers that always overlap would
//! prevent it for ever. So if the WAL is far too long, new readers are delayed for a few milliseconds.
//!
//! A long read transaction keeps all pages in memory that are written meanwhile. If they are too many, the
//! oldest readers lose their view: the database releases their locks (`locks`), which makes the checkpoint
//! possible, and refuses every further page access until their transaction ends (`handle`). The pages that
//! SQLite still has belong to the old view, so the reader never sees a mixture.

use std::time::{Duration, Instant};

use crate::config::CHECKPOINT_OVERDUE_FACTOR;

use super::DatabaseDefect;
use super::database::{DatabaseState, VfsDatabase};
use super::pages::note_freed_pages;
use super::scratch::Page;

/// Longest delay of new readers for a checkpoint, in milliseconds. If older readers are still active then,
/// the attempt has failed.
const CHECKPOINT_GATE_MS: u64 = 5;
/// Interval between the starts of two such attempts, in milliseconds.
const CHECKPOINT_GATE_PERIOD_MS: u64 = 100;

/// Schedule for delays of new readers.
#[derive(Debug, Default)]
pub(super) struct ReaderDelay {
    began_at: Option<Instant>,
}

impl ReaderDelay {
    /// Whether a reader that starts now must wait. New readers are delayed for [`CHECKPOINT_GATE_MS`] at the
    /// start of each [`CHECKPOINT_GATE_PERIOD_MS`].
    ///
    /// The limit also counts from the `first_attempt` of a reader. On a busy machine, each of its attempts
    /// could otherwise begin a new period, until SQLite gives up with the error "locking protocol".
    fn is_active(&mut self, now: Instant, first_attempt: Option<Instant>) -> bool {
        let is_within = |at, limit_ms| now.saturating_duration_since(at) < Duration::from_millis(limit_ms);
        if first_attempt.is_some_and(|at| !is_within(at, CHECKPOINT_GATE_MS)) {
            return false;
        }
        let began_at = self.began_at.filter(|at| is_within(*at, CHECKPOINT_GATE_PERIOD_MS)).unwrap_or(now);
        self.began_at = Some(began_at);
        is_within(began_at, CHECKPOINT_GATE_MS)
    }
}

/// Result of [`DatabaseState::reclaim_frames`], to be finished without the lock of the database.
#[must_use]
pub(super) struct Reclaimed {
    /// Pages that a checkpoint has replaced.
    unused: Vec<Page>,
    /// Number of committed frames when readers lost their view, if any did.
    evicted_at: Option<u32>,
}

impl Reclaimed {
    /// Frees the pages and logs that readers lost their view. Must be called after all locks were released:
    /// both may take long, the log if nobody reads standard error, and the Raft thread needs the lock.
    pub(super) fn finish(self, database: &VfsDatabase) {
        drop(self.unused);
        if let Some(pages) = self.evicted_at {
            let database = String::from_utf8_lossy(database.name());
            tracing::warn!(%database, pages, "ended read transactions that kept too much memory");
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
        let unused = state.checkpoint_if_due(1);
        state.request_move(self.checkpoint_threshold);
        state.pipeline.shrink_to_fit();
        state.wal.shrink_to_fit();
        drop(state);
        drop(unused);
        true
    }
}

impl DatabaseState {
    /// Whether a new reader of the committed view must try again later, to make a checkpoint possible.
    /// `first_attempt` is the time at which this reader was first delayed.
    pub(super) fn must_delay_reader(&mut self, threshold: u32, first_attempt: Option<Instant>) -> bool {
        self.committed >= threshold.saturating_mul(CHECKPOINT_OVERDUE_FACTOR)
            && !self.locks.are_free()
            && self.reader_delay.is_active(Instant::now(), first_attempt)
    }

    /// Checkpoints if enough frames are committed, and takes the view from readers that prevent it for too
    /// long. Must be called after frames were committed or a lock was released.
    pub(super) fn reclaim_frames(&mut self, database: &VfsDatabase) -> Reclaimed {
        let committed = self.committed;
        let has_evicted = committed >= database.pinned_pages_max / 2 && self.evict_readers(database);
        let unused = self.checkpoint_if_due(database.checkpoint_threshold);
        self.request_move(database.checkpoint_threshold);
        Reclaimed { unused, evicted_at: has_evicted.then_some(committed) }
    }

    /// Releases the locks of readers during whose transaction between half the limit and the whole limit was
    /// written. If there was no checkpoint even at twice the limit, because new readers kept following old
    /// ones, releases the locks of all readers. The limit grows with the database, because reading a large
    /// one takes longer and needs the memory anyway. Returns whether any reader lost its view.
    fn evict_readers(&mut self, database: &VfsDatabase) -> bool {
        let limit = database.pinned_pages_max.max(u32::try_from(self.pages.len()).unwrap_or(u32::MAX));
        let written = self.committed - self.generation_began;
        let is_hopeless = self.committed / 2 >= limit && written > 0;
        if written < limit / 2 && !is_hopeless {
            return false;
        }
        self.generation_began = self.committed;
        let mut taken = self.locks.begin_generation();
        if is_hopeless {
            taken |= self.locks.begin_generation();
        }
        taken
    }

    /// Checkpoints if at least `threshold` frames are committed and no connection holds a lock. Returns the
    /// replaced pages, which the caller must drop after it has released all locks.
    #[must_use]
    pub(super) fn checkpoint_if_due(&mut self, threshold: u32) -> Vec<Page> {
        let ignores_readers = self.planted.has(DatabaseDefect::CheckpointUnderReaders);
        let is_free = self.write_is_free() && (ignores_readers || self.locks.are_free());
        // Without enough memory, the WAL grows until the next attempt.
        if self.committed < threshold.max(1)
            || !is_free
            || self.pages.try_reserve(self.size as usize).is_err()
        {
            return Vec::new();
        }
        for speculative in &mut self.pipeline {
            speculative.result.last_frame -= self.committed;
        }
        let unused = self.move_committed_pages(self.size as usize);
        if self.planted.has(DatabaseDefect::CheckpointForgetsSpeculation) {
            self.wal.forget_index();
        }
        self.checkpoints += 1;
        self.reader_delay = ReaderDelay::default();
        unused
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
        self.generation_began = 0;
        note_freed_pages(unused.len());
        unused
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vfs::Vfs;

    #[test]
    fn readers_are_held_back_for_a_small_part_of_the_time() {
        let mut gate = ReaderDelay::default();
        let start = Instant::now();
        let closed =
            (0..400).filter(|ms| gate.is_active(start + Duration::from_millis(*ms), None)).count() as u64;
        assert_eq!(closed, 4 * CHECKPOINT_GATE_MS * 100 / CHECKPOINT_GATE_PERIOD_MS);
    }

    #[test]
    fn a_reader_that_sleeps_through_a_whole_period_is_delayed_only_once() {
        let mut gate = ReaderDelay::default();
        let start = Instant::now();
        assert!(gate.is_active(start, None));
        assert!(gate.is_active(start + Duration::from_millis(1), Some(start)));
        let next_period = start + Duration::from_millis(CHECKPOINT_GATE_PERIOD_MS);
        assert!(!gate.is_active(next_period, Some(start)));
        assert!(gate.is_active(next_period, None));
        assert!(!gate.is_active(next_period, Some(start)), "another reader has begun this delay");
    }

    #[test]
    fn at_twice_the_limit_even_the_youngest_reader_loses_its_view_and_this_is_reported() {
        let vfs = Vfs::register(u32::MAX).unwrap();
        vfs.set_pinned_pages_max(20);
        let database = vfs.create_database("test.db").unwrap();
        let mut state = database.state.write();
        state.locks.acquire(0);
        state.committed = 40;
        assert_eq!(state.reclaim_frames(&database).evicted_at, Some(40));
        assert!(state.locks.are_free());
    }
}
