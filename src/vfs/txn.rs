//! Speculative transactions: begin and end of a write transaction, its replication, and its publication after
//! the commit or its abort. Followers append the transactions of the leader instead.
//!
//! ```text
//! WAL frames   1 ......... committed | speculative 1 | speculative 2 | open transaction (spilled) |
//! committed view ------------------^                                 |
//! speculative view --------------------------------------------------^
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::config::PAGE_SIZE;
use crate::memory_budget::{Charge, MemoryBudget};

use super::database::{DatabaseState, Revision, RevisionId, VfsDatabase};
use super::pages::{PageNumber, PageRef, declared_size, deleted_database, schema_cookie};
use super::scratch::Page;
use super::{DatabaseDefect, Error, View};

/// Largest size of a command without its pages, in bytes: the name of a database and some fields.
const COMMAND_HEAD_MAX: usize = 1024;
/// Number of pages that a transaction writes between two checks for free memory: 1 MiB.
const MEMORY_LOOK_PAGES: u32 = 256;
/// Memory that must be free at such a check besides that for the command, in bytes. It is for allocations
/// that cannot fail, in all threads that handle the command. `malloc` returns a block of this size to the
/// system at once, so the check itself uses no memory.
const MEMORY_SPARE: usize = 64 << 20;

/// Open write transaction of the connection that holds the WRITE lock.
#[derive(Debug, Clone, Copy)]
pub(super) struct OpenWrite {
    /// Last frame before the transaction.
    pub(super) base: u32,
    /// Revision after the commit of SQLite; until then that on which the transaction builds.
    result: Revision,
    pub(super) deletion: Deletion,
}

/// Whether a write transaction deletes its database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deletion {
    /// Ordinary transaction.
    None,
    /// `PRAGMA delete_database` was executed. The database is deleted if the transaction commits.
    Requested,
    /// The last frame is page 1 of a deleted database.
    Written,
}

/// Transaction that SQLite has committed and Raft has not.
#[derive(Debug)]
pub(super) struct Speculative {
    pub(super) id: TransactionId,
    /// Number of its frames.
    frames: u32,
    /// Revision after the transaction.
    pub(super) result: Revision,
    taken: bool,
    deletes: bool,
    room: Vec<u8>,
    _charge: Option<Charge>,
}

/// Number of a speculative transaction. Later transactions of the same database have greater numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionId(u64);

impl TransactionId {
    /// Returns the number. The first transaction has number 1.
    pub fn number(self) -> u64 {
        self.0
    }
}

/// Pages that a write transaction has changed, in the order in which they must be applied. If a page occurs
/// twice, the later image is valid.
#[derive(Debug, Clone)]
pub struct Transaction {
    /// Id for [`VfsDatabase::publish_next`].
    pub id: TransactionId,
    /// Numbers and images of the pages.
    pub pages: Vec<(PageNumber, PageRef)>,
    /// Empty buffer for the command that contains the pages. If the command is large, its memory was
    /// allocated while the transaction could still fail.
    pub room: Vec<u8>,
}

impl VfsDatabase {
    /// Returns the oldest transaction that was closed and not taken yet. Must be called after each step that
    /// may close a transaction, until it returns `None`, and before another connection may write. Otherwise
    /// the order of the log differs from the order of execution.
    pub fn take_transaction(&self) -> Option<Transaction> {
        let mut state = self.state.write();
        let state = &mut *state;
        let taken = state.pipeline.partition_point(|s| s.taken);
        let speculative = state.pipeline.get_mut(taken)?;
        speculative.taken = true;
        // The deletion makes all earlier frames of the transaction obsolete, and C accepts a deletion only as
        // a single page.
        let last = speculative.result.last_frame;
        let frames =
            state.wal.range(if speculative.deletes { last } else { last + 1 - speculative.frames }, last);
        let in_memory =
            |page: &Page| page.in_memory().cloned().expect("uncommitted pages never leave memory");
        let pages = frames.map(|(number, page)| (number, in_memory(page))).collect();
        let room = std::mem::take(&mut speculative.room);
        Some(Transaction { id: speculative.id, pages, room })
    }

    /// Adds a transaction that SQLite has executed elsewhere to the pipeline, and takes it. It gives the
    /// database `size` pages; `charge` ends with it. Fails unless both views are equal and nobody writes.
    pub fn add_transaction(
        &self,
        pages: Vec<(PageNumber, Page)>,
        size: u32,
        charge: Option<Charge>,
    ) -> Result<Transaction, Error> {
        let shared = |(number, page): &(PageNumber, Page)| Some((*number, page.in_memory()?.clone()));
        let images: Vec<_> = pages.iter().filter_map(shared).collect();
        assert!(!pages.is_empty() && images.len() == pages.len(), "a transaction has pages in memory");
        let state = &mut *self.state.write();
        if !state.write_is_free() || !state.pipeline.is_empty() || state.wal.frame_count() != state.committed
        {
            return Err(Error::Busy);
        }
        if let Some(page1) = newest_page1_of(&images) {
            self.note_next_cookie(schema_cookie(page1), state.digest.current().is_some());
        }
        pages.into_iter().for_each(|(number, page)| state.wal.push_hashed(number, page));
        let result = state.new_revision(state.wal.frame_count(), size);
        let speculative = state.add_speculative(result);
        speculative.taken = true;
        speculative._charge = charge;
        Ok(Transaction { id: speculative.id, pages: images, room: Vec::new() })
    }

    /// Makes the oldest speculative transaction visible to readers, after its log entry was committed.
    pub fn publish_next(&self, id: TransactionId) -> Result<(), Error> {
        let mut state = self.state.write();
        match state.pipeline.front() {
            Some(oldest) if oldest.id == id => {}
            oldest => return Err(Error::NotOldest { expected: oldest.map(|s| s.id), given: id }),
        }
        let Some(oldest) = state.pipeline.pop_front() else { return Ok(()) };
        let first = state.committed + 1;
        let last = oldest.result.last_frame;
        assert_eq!(state.committed + oldest.frames, last, "a transaction must follow the committed frames");
        let forgotten = self.record(&state, last, oldest.result.size, oldest.deletes);
        state.written += u64::from(oldest.frames);
        state.commit(oldest.result);
        self.note_commit(&mut state, first);
        let reclaimed = state.reclaim_frames(self);
        drop((state, forgotten));
        reclaimed.finish(self);
        Ok(())
    }

    /// Drops all speculative transactions. Fails if a connection has a transaction in the speculative view:
    /// the caller must interrupt the statement, roll back, and reset all statements that read.
    pub fn abort(&self) -> Result<(), Error> {
        let mut state = self.state.write();
        if !state.write_is_free() || state.speculative_holders > 0 {
            return Err(Error::Busy);
        }
        let unused = state.drop_speculation();
        self.history.fetch_add(1, Ordering::AcqRel);
        drop(state);
        drop(unused);
        Ok(())
    }

    /// Applies a transaction that the leader has executed. Fails if the database has speculative
    /// transactions, or while too many pages wait for the scratch file.
    pub fn append(&self, pages: &[(PageNumber, PageRef)]) -> Result<(), Error> {
        if pages.iter().any(|(number, _)| *number == 0) {
            return Err(Error::PageZero);
        }
        let mut state = self.state.write();
        if !state.write_is_free() || !state.pipeline.is_empty() || !state.has_room() {
            return Err(Error::Busy);
        }
        if state.is_deleted() {
            // The leader may have begun with a new database, whose schema cookies repeat those of the old
            // one.
            self.history.fetch_add(1, Ordering::AcqRel);
        }
        let first = state.committed + 1;
        let mut forgotten = VecDeque::new();
        if !pages.is_empty() {
            let revision = state.add_frames(pages);
            let deletes = newest_page1_of(pages).is_some_and(|page1| declared_size(page1) == 0);
            forgotten = self.record(&state, revision.last_frame, revision.size, deletes);
            state.written += pages.len() as u64;
            state.commit(revision);
        }
        self.note_commit(&mut state, first);
        let reclaimed = state.reclaim_frames(self);
        drop((state, forgotten));
        reclaimed.finish(self);
        Ok(())
    }

    /// Must be called after the frames from `first` on were committed.
    fn note_commit(&self, state: &mut DatabaseState, first: u32) {
        let index = self.index.load(Ordering::Relaxed);
        let existed = state.digest.current().is_some();
        state.update_digest(first, index);
        if state.digest.current().is_none() {
            self.last_deletion.store(index, Ordering::Release);
        }
        self.note_schema(state, first, existed);
    }
}

impl DatabaseState {
    /// Begins a write transaction. No other one may be open.
    pub(super) fn begin_write(&mut self) {
        let result = self.revision_of(View::Speculative);
        let frames = self.wal.frame_count();
        assert_eq!(result.last_frame, frames, "frames of nobody lie above the speculative view");
        self.writer = Some(OpenWrite { base: frames, result, deletion: Deletion::None });
    }

    /// Records what SQLite regards as committed when it releases the WRITE lock: the frames up to `last`, and
    /// a database of `size` pages. Returns the revision that its page cache has.
    pub(super) fn note_outcome(&mut self, last: u32, size: u32) -> RevisionId {
        let mut writer = self.writer.expect("the WRITE lock is held exactly while `writer` is set");
        let frames = self.wal.frame_count();
        assert!(writer.base <= last && last <= frames, "base {}, last {last}, {frames} frames", writer.base);
        if last > writer.base {
            writer.result = self.new_revision(last, size);
        }
        self.writer.insert(writer).result.id
    }

    /// Whether there is enough memory for another frame of the open write transaction, and for the steps
    /// after its commit, which cannot fail. Checks this every [`MEMORY_LOOK_PAGES`] frames, while SQLite can
    /// still roll the transaction back.
    pub(super) fn has_memory(&mut self, budget: &Arc<MemoryBudget>) -> bool {
        if self.wal.frames_ever() % u64::from(MEMORY_LOOK_PAGES) != 0 {
            return true;
        }
        let frames = self.wal.frame_count();
        let written = frames - self.writer.map_or(frames, |writer| writer.base);
        if written > 0 {
            let size = COMMAND_HEAD_MAX + (written + MEMORY_LOOK_PAGES) as usize * (PAGE_SIZE + 8);
            // Small transactions are not charged, so that they succeed whatever other clients do.
            if written >= MEMORY_LOOK_PAGES && !budget.charge(&mut self.charge, 2 * size) {
                return false;
            }
            // A new buffer, because growing the old one could copy its unused memory.
            self.room = Vec::new();
            if self.room.try_reserve_exact(size).is_err() {
                return false;
            }
        }
        let mut spare = Vec::<u8>::new();
        spare.try_reserve_exact(std::hint::black_box(MEMORY_SPARE)).is_ok()
    }

    /// Ends the open write transaction. Frames after its result belong to a savepoint or transaction that was
    /// rolled back. Returns their pages, which the caller must drop after it has released all locks.
    #[must_use]
    pub(super) fn end_write(&mut self) -> Vec<Page> {
        let writer = self.writer.take().expect("the WRITE lock is held exactly while `writer` is set");
        let unused = self.wal.truncate(writer.result.last_frame);
        let room = std::mem::take(&mut self.room);
        let charge = self.charge.take();
        if writer.result.last_frame > writer.base {
            let closed = self.add_speculative(writer.result);
            closed.deletes = writer.deletion == Deletion::Written;
            closed.room = room;
            closed._charge = charge;
        }
        unused
    }

    /// Adds the frames after the speculative view to the pipeline, as one transaction.
    fn add_speculative(&mut self, result: Revision) -> &mut Speculative {
        let frames = result.last_frame - self.revision_of(View::Speculative).last_frame;
        let id = TransactionId(self.next_transaction);
        self.next_transaction += 1;
        self.wal.index_new_frames();
        let taken = false;
        let deletes = false;
        let room = Vec::new();
        self.pipeline.push_back(Speculative { id, frames, result, taken, deletes, room, _charge: None });
        self.pipeline.back_mut().expect("it was added above")
    }

    /// Lets the open write transaction delete the database, by a frame with page 1 of a deleted database. If
    /// the transaction has written after the pragma, it stays as it is, because the client has been told that
    /// its writes succeeded. Returns pages, which the caller must drop after it has released all locks.
    pub(super) fn write_deletion(&mut self) -> Vec<Page> {
        let unchanged = self.writer.filter(|writer| writer.result.last_frame == writer.base);
        let Some(OpenWrite { base, .. }) = unchanged else { return Vec::new() };
        let unused = self.wal.truncate(base);
        self.wal.push(1, deleted_database(self.newest_page1(base)));
        let result = self.new_revision(base + 1, 1);
        self.writer = Some(OpenWrite { base, result, deletion: Deletion::Written });
        unused
    }

    /// Makes the speculative view equal to the committed one.
    fn drop_speculation(&mut self) -> Vec<Page> {
        let keeps = self.planted.has(DatabaseDefect::AbortKeepsNewestFrames);
        let kept = self.revision_of(if keeps { View::Speculative } else { View::Committed });
        self.pipeline.clear();
        self.wal.truncate(kept.last_frame)
    }

    /// Adds the pages of a transaction after the committed frames. Returns the revision that they form.
    fn add_frames(&mut self, pages: &[(PageNumber, PageRef)]) -> Revision {
        for (number, page) in pages {
            self.wal.push(*number, PageRef::clone(page));
        }
        self.wal.index_new_frames();
        // SQLite writes every page that it adds, except the lock-byte page. The limit protects against a
        // wrong size, which would take memory for all pages up to it at every start.
        let most = self.size.saturating_add(u32::try_from(pages.len() * 2).unwrap_or(u32::MAX));
        let size = newest_page1_of(pages).map_or(self.size, |page1| declared_size(page1).clamp(1, most));
        self.new_revision(self.wal.frame_count(), size)
    }
}

/// Returns the last image of page 1 in a transaction, if there is one. It contains the size of the database.
fn newest_page1_of(pages: &[(PageNumber, PageRef)]) -> Option<&[u8; PAGE_SIZE]> {
    pages.iter().rev().find_map(|(number, page)| (*number == 1).then_some(&**page))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vfs::Vfs;

    const LOOK: u32 = MEMORY_LOOK_PAGES;

    /// Returns the largest size of a command with this number of pages, each with its page number.
    fn command_size(pages: u32) -> usize {
        COMMAND_HEAD_MAX + pages as usize * (PAGE_SIZE + 8)
    }

    /// Writes a transaction of `pages` frames after `base` others. Returns the capacity of the buffer for its
    /// command, or nothing if a budget of `limit` bytes refuses it.
    fn room_after(base: u32, pages: u32, limit: usize) -> Option<usize> {
        let vfs = Vfs::register(u32::MAX).unwrap();
        vfs.memory_budget().set_limit(limit as u64);
        let database = vfs.create_database("test.db").unwrap();
        let page = database.capture().pages[0].load();
        database.append(&vec![(1, PageRef::clone(&page)); base as usize]).unwrap();
        let mut state = database.state.write();
        state.begin_write();
        for _ in 0..pages {
            state.has_memory(&database.budget).then_some(())?;
            state.wal.push(1, PageRef::clone(&page));
        }
        Some(state.room.capacity())
    }

    #[test]
    fn a_small_transaction_needs_no_budget_wherever_it_begins_in_the_wal() {
        assert_eq!(room_after(0, LOOK, 0), Some(0));
        assert!(room_after(LOOK - 1, LOOK + 1, 0).unwrap() >= command_size(LOOK + 1));
    }

    #[test]
    fn a_large_transaction_is_charged_twice_its_command_and_gets_the_buffer_for_it_before_the_commit() {
        let size = command_size(3 * LOOK);
        assert!(room_after(LOOK, 3 * LOOK, 2 * size).unwrap() >= size);
        assert_eq!(room_after(LOOK, 3 * LOOK, 2 * size - 1), None);
    }
}
