//! Speculative transactions: begin and end of a write transaction, its replication, and its publication after
//! the commit or its abort. Followers append the transactions of the leader instead.
//!
//! ```text
//! WAL frames   1 ......... committed | speculative 1 | speculative 2 | open transaction (spilled) |
//! C.mxFrame    --------------------^                                 |
//! S.mxFrame    ------------------------------------------------------^
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::config::PAGE_SIZE;
use crate::memory_budget::{Charge, MemoryBudget};

use super::database::{DatabaseState, VfsDatabase};
use super::locks::WRITE;
use super::pages::{PageNumber, PageRef, declared_size, deleted_database, schema_cookie};
use super::scratch::Page;
use super::shm::Header;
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
    pub(super) first: u32,
    pub(super) last: u32,
    /// Header of the committed view after the transaction was published.
    pub(super) header: Header,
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
        let first = if speculative.deletes { speculative.last } else { speculative.first };
        let frames = state.wal.range(first, speculative.last);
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
        let (first, mut header) = (state.committed + 1, Header { size, ..state.committed_header() });
        for (number, page) in pages {
            header.last_frame += 1;
            state.wal.push_hashed(number, page);
            state.index.extend(header.last_frame, number);
        }
        let newest = state.speculative_header().change_counter;
        state.stamp(&mut header, newest);
        state.index.set_header(View::Speculative, &header);
        let (id, last) = (TransactionId(state.next_transaction), header.last_frame);
        state.next_transaction += 1;
        let (taken, deletes, room) = (true, false, Vec::new());
        state.pipeline.push_back(Speculative {
            id,
            first,
            last,
            header,
            taken,
            deletes,
            room,
            _charge: charge,
        });
        Ok(Transaction { id, pages: images, room: Vec::new() })
    }

    /// Makes the oldest speculative transaction visible to readers, after its log entry was committed.
    pub fn publish_next(&self, id: TransactionId) -> Result<(), Error> {
        let mut state = self.state.write();
        match state.pipeline.front() {
            Some(oldest) if oldest.id == id => {}
            oldest => return Err(Error::NotOldest { expected: oldest.map(|s| s.id), given: id }),
        }
        let Some(oldest) = state.pipeline.pop_front() else { return Ok(()) };
        assert_eq!(
            oldest.first,
            state.committed + 1,
            "a published transaction must follow the committed frames"
        );
        let forgotten = self.record(&state, oldest.last, oldest.header.size, oldest.deletes);
        if !self.has(DatabaseDefect::PublishForgetsPages) {
            state.index.publish_entries(oldest.first, oldest.last);
        }
        state.index.set_header(View::Committed, &oldest.header);
        state.written += u64::from(oldest.last - state.committed);
        state.committed = oldest.last;
        state.is_new = false;
        self.note_commit(&mut state, oldest.first);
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
        let forgotten = self.histories.interrupt(self.serial);
        state.append(pages);
        self.note_commit(&mut state, first);
        let reclaimed = state.reclaim_frames(self);
        drop((state, forgotten));
        reclaimed.finish(self);
        Ok(())
    }

    /// Must be called after the frames from `first` on were committed.
    fn note_commit(&self, state: &mut DatabaseState, first: u32) {
        let (index, existed) = (self.index.load(Ordering::Relaxed), state.digest.current().is_some());
        state.update_digest(first, index);
        if state.digest.current().is_none() {
            self.last_deletion.store(index, Ordering::Release);
        }
        self.note_schema(state, first, existed);
    }
}

impl DatabaseState {
    /// Begins a write transaction. Must be called after the WRITE lock was acquired.
    pub(super) fn begin_write(&mut self) {
        let base = self.speculative_header().last_frame;
        let frames = self.wal.frame_count();
        assert_eq!(base, frames, "frames of nobody lie above the speculative view");
        self.writer = Some(OpenWrite { base, deletion: Deletion::None });
    }

    /// Whether there is enough memory for another frame of the open write transaction, and for the steps
    /// after its commit, which cannot fail. Checks this every [`MEMORY_LOOK_PAGES`] frames, while SQLite can
    /// still roll the transaction back.
    pub(super) fn has_memory(&mut self, budget: &Arc<MemoryBudget>) -> bool {
        let frames = self.wal.frame_count();
        if frames % MEMORY_LOOK_PAGES != 0 {
            return true;
        }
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

    /// Ends the open write transaction and releases the WRITE lock. The header that SQLite has written
    /// determines which frames are committed. Frames after its last one belong to a savepoint or transaction
    /// that was rolled back. Returns their pages, which the caller must drop after it has released all locks.
    #[must_use]
    pub(super) fn end_write(&mut self) -> Vec<Page> {
        let writer = self.writer.take().expect("the WRITE lock is held exactly while `writer` is set");
        let header = self.speculative_header();
        let last = header.last_frame;
        let frames = self.wal.frame_count();
        assert!(writer.base <= last && last <= frames, "base {}, last {last}, {frames} frames", writer.base);
        let unused = self.wal.truncate(last);
        let (room, _charge) = (std::mem::take(&mut self.room), self.charge.take());
        if last > writer.base {
            let id = TransactionId(self.next_transaction);
            self.next_transaction += 1;
            let first = writer.base + 1;
            let deletes = writer.deletion == Deletion::Written;
            let closed = Speculative { id, first, last, header, taken: false, deletes, room, _charge };
            self.pipeline.push_back(closed);
        }
        self.locks.release_exclusive(WRITE);
        unused
    }

    /// Whether SQLite has committed frames of the open write transaction.
    pub(super) fn has_written(&self) -> bool {
        let last = self.speculative_header().last_frame;
        self.writer.is_some_and(|writer| last > writer.base)
    }

    /// Adds page 1 of a deleted database to the open write transaction. Returns pages, which the caller must
    /// drop after it has released all locks.
    pub(super) fn write_deletion(&mut self) -> Vec<Page> {
        let mut header = self.speculative_header();
        let unused = self.wal.truncate(header.last_frame);
        let page = deleted_database(self.newest_page1(header.last_frame));
        header.last_frame += 1;
        header.size = 1;
        self.wal.push(1, page);
        self.index.extend(header.last_frame, 1);
        let change_counter = header.change_counter;
        self.stamp(&mut header, change_counter);
        self.index.set_header(View::Speculative, &header);
        if let Some(writer) = &mut self.writer {
            writer.deletion = Deletion::Written;
        }
        unused
    }

    /// Makes the speculative view equal to the committed one. Both get a new header, so that no page cache
    /// takes the state for an old one.
    fn drop_speculation(&mut self) -> Vec<Page> {
        let newest =
            self.pipeline.back().filter(|_| self.planted.has(DatabaseDefect::AbortKeepsNewestFrames));
        let unused = self.wal.truncate(newest.map_or(self.committed, |newest| newest.last));
        self.pipeline.clear();
        let mut header = self.committed_header();
        let newest = self.speculative_header().change_counter;
        self.stamp(&mut header, newest);
        self.index.set_header(View::Speculative, &header);
        self.index.set_header(View::Committed, &header);
        unused
    }

    fn append(&mut self, pages: &[(PageNumber, PageRef)]) {
        if pages.is_empty() {
            return;
        }
        let mut header = self.committed_header();
        for (number, page) in pages {
            header.last_frame += 1;
            self.wal.push(*number, PageRef::clone(page));
            self.index.extend(header.last_frame, *number);
        }
        self.index.publish_entries(self.committed + 1, header.last_frame);
        if let Some(page1) = newest_page1_of(pages) {
            // SQLite writes every page that it adds, except the lock-byte page. The limit protects against a
            // wrong size, which would take memory for all pages up to it at every start.
            let most = header.size.saturating_add(u32::try_from(pages.len() * 2).unwrap_or(u32::MAX));
            header.size = declared_size(page1).clamp(1, most);
        }
        let newest = self.speculative_header().change_counter;
        self.stamp(&mut header, newest);
        self.index.set_header(View::Speculative, &header);
        self.index.set_header(View::Committed, &header);
        self.written += pages.len() as u64;
        self.committed = header.last_frame;
        self.is_new = false;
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
