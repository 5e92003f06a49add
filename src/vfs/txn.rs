//! Keeps a write transaction invisible to readers between its commit in SQLite and its commit in Raft.
//!
//! When SQLite commits on the leader, the transaction is not replicated yet and may still be lost. So its
//! frames stay in the in-memory write-ahead log (WAL) as a *speculative* transaction, in a queue called the
//! *pipeline*. Readers see the *[committed view]*, which ends before the pipeline. The next writer sees the
//! *[speculative view]*, which includes the pipeline, and so need not wait for the replication.
//!
//! ```text
//! WAL frames   1 ......... committed | speculative 1 | speculative 2 | open transaction (spilled) |
//! committed view ------------------^
//! speculative view --------------------------------------------------^
//! ```
//!
//! Each `^` marks the end of a view. The open transaction at the right consists of pages that SQLite has
//! spilled from its cache before its commit. Only the writing connection sees them.
//!
//! For example, the frames 1 to 3 are committed, and SQLite commits a transaction T1 with the frames 4 and 5,
//! and then T2 with frame 6:
//!
//! 1. After each of SQLite's commits, the task that serves the client calls [`VfsDatabase::take_transaction`]
//!    and proposes the pages as a Raft log entry.
//! 2. When Raft has committed T1's entry, [`VfsDatabase::publish_next`] extends the committed view to
//!    frame 5. No page is copied. Transactions must be published in order, because T2 was computed on top of
//!    T1.
//! 3. If the node now loses its leadership, [`VfsDatabase::abort`] truncates the WAL to frame 5, which drops
//!    T2.
//!
//! A follower has no pipeline. It adds the pages of each committed entry directly to the committed view, with
//! [`VfsDatabase::append_with`].
//!
//! [committed view]: ../../docs/internals/glossary.md#committed-view
//! [speculative view]: ../../docs/internals/glossary.md#speculative-view

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use crate::config::PAGE_SIZE;
use crate::memory_budget::Charge;

use super::database::{DatabaseState, Revision, RevisionId, VfsDatabase};
use super::pages::{
    PageNumber, PageRef, declared_size, deleted_database, free_in_background, note_freed_pages, schema_cookie,
};
use super::scratch::{PageStore, VfsPage};
use super::{DatabaseDefect, Error, Limit, View};

/// The maximum size in bytes of a log entry's payload without its pages: the name of the database and a few
/// fields.
const COMMAND_HEAD_MAX: usize = 1024;
/// A transaction writes this many pages (1 MiB) between two checks for free memory.
const MEMORY_CHECK_PAGES: u32 = 256;
/// The memory in bytes that must be available at such a check, in addition to the buffer for the log entry.
/// This headroom is for the allocations that cannot fail gracefully, in all threads that handle the entry.
/// `malloc` returns a block of this size to the system at once, so the check itself uses no memory.
const MEMORY_SPARE: usize = 64 << 20;
/// Additional headroom in bytes for each page of the transaction, for the lists that will refer to the page.
const MEMORY_SPARE_PER_PAGE: usize = 128;

/// The open write transaction of the connection that holds SQLite's WRITE lock.
#[derive(Debug, Clone, Copy)]
pub(super) struct OpenWrite {
    /// The number of the last frame before the transaction.
    pub(super) base: u32,
    /// The revision that results from SQLite's commit. Until that commit, the revision on which the
    /// transaction builds.
    result: Revision,
    pub(super) deletion: Deletion,
}

/// Says whether a write transaction deletes its database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deletion {
    /// The transaction does not delete the database.
    None,
    /// `PRAGMA delete_database` was executed. The database will be deleted if the transaction commits.
    Requested,
    /// The deletion has been written: the transaction's last frame is page 1 of a deleted database.
    Written,
}

/// A transaction in the pipeline: SQLite has committed it, but Raft has not.
#[derive(Debug)]
pub(super) struct Speculative {
    pub(super) id: TransactionId,
    /// The number of frames that the transaction has written.
    frames: u32,
    /// The revision that the transaction has produced.
    pub(super) result: Revision,
    taken: bool,
    deletes: bool,
    room: Vec<u8>,
    _charge: Option<Charge>,
}

/// Identifies a speculative transaction. Later transactions of the same database have greater ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionId(u64);

impl TransactionId {
    /// An id that no transaction has. It is less than all real ids.
    pub const NONE: TransactionId = TransactionId(0);

    /// Returns the id as a number. A database's first transaction has the number 1.
    pub fn number(self) -> u64 {
        self.0
    }
}

/// The pages that a write transaction has changed, for replication. The pages must be applied in order: if a
/// page occurs twice, the later content is valid.
#[derive(Debug, Clone)]
pub struct ExecutedTransaction {
    /// The id that must be passed to [`VfsDatabase::publish_next`].
    pub id: TransactionId,
    /// The numbers and the contents of the pages. Empty if `large_pages` is used instead.
    pub pages: Vec<(PageNumber, PageRef)>,
    /// The pages of a transaction that is large, or that has pages in the scratch file. Empty otherwise.
    pub large_pages: Vec<(PageNumber, VfsPage)>,
    /// An empty buffer for encoding the log entry. For a transaction with many pages, the buffer's capacity
    /// was allocated while SQLite could still roll the transaction back, so that encoding cannot run out of
    /// memory.
    pub room: Vec<u8>,
}

impl VfsDatabase {
    /// Returns the oldest transaction that SQLite has committed and that has not been taken yet. The
    /// transaction stays in the pipeline until it is published or aborted.
    ///
    /// After each step of a statement that may commit, the caller must call this method until it returns
    /// `None`, and must do so before another connection may write. Otherwise the order of the log could
    /// differ from the order of execution.
    pub fn take_transaction(&self) -> Option<ExecutedTransaction> {
        let mut state = self.state.write();
        let state = &mut *state;
        let taken = state.pipeline.partition_point(|s| s.taken);
        let speculative = state.pipeline.get_mut(taken)?;
        speculative.taken = true;
        // A deletion makes all earlier frames of the transaction obsolete, and C dqlite accepts a deletion
        // only as a single page.
        let last = speculative.result.last_frame;
        let first = if speculative.deletes { last } else { last + 1 - speculative.frames };
        let id = speculative.id;
        let room = std::mem::take(&mut speculative.room);
        Some(ExecutedTransaction { room, ..self.transaction_of(state, id, first, last) })
    }

    /// Builds an `ExecutedTransaction` from the frames `first` to `last`. Even a small transaction may have
    /// pages in the scratch file, if it was large before a `ROLLBACK TO`.
    fn transaction_of(
        &self,
        state: &DatabaseState,
        id: TransactionId,
        first: u32,
        last: u32,
    ) -> ExecutedTransaction {
        let frames = || state.wal.range(first, last);
        let mut transaction =
            ExecutedTransaction { id, pages: Vec::new(), large_pages: Vec::new(), room: Vec::new() };
        if self.transaction_limits.is_large(last + 1 - first)
            || frames().any(|(_, page)| page.in_memory().is_none())
        {
            transaction.large_pages = frames().map(|(number, page)| (number, page.clone())).collect();
        } else {
            let in_memory = |page: &VfsPage| page.in_memory().cloned().expect("this was checked above");
            transaction.pages = frames().map(|(number, page)| (number, in_memory(page))).collect();
        }
        transaction
    }

    /// Checks the limits for the open transaction, which is large. In disk mode, first moves the frames that
    /// it has written since the last check to the scratch file.
    ///
    /// Only the writing connection may call this method. The frames therefore cannot change while the lock is
    /// released for the disk write.
    pub(super) fn admit_fresh_frames(&self) -> Result<(), Limit> {
        let mut state = self.state.write();
        let written = state.open_frames();
        let filled_pages = state.filled_pages;
        let frames = std::mem::take(&mut state.fresh_frames);
        let pages = frames.iter().map(|frame| state.wal.frame(*frame));
        let mut pages: Vec<_> = pages.map(|(number, page)| (number, page.clone())).collect();
        drop(state);
        PageStore(self.file.clone()).take_numbered(&mut pages).map_err(|_| Limit::Disk)?;
        let mut state = self.state.write();
        for (frame, (_, moved)) in frames.into_iter().zip(&mut pages) {
            std::mem::swap(state.wal.page_mut(frame).expect("the transaction is still open"), moved);
        }
        drop(state);
        self.transaction_limits.check(written, filled_pages, self.file.is_some())
    }

    /// Checks whether the open transaction may give the database a size of `size` pages.
    pub(super) fn admit_size(&self, size: u32) -> Result<(), Limit> {
        let state = self.state.read();
        if size <= state.revision_of(View::Speculative).size {
            return Ok(());
        }
        let growth = size.saturating_sub(state.size);
        let written = state.open_frames();
        drop(state);
        self.transaction_limits.growth.admit(self.name(), growth, written, self.file.is_some())
    }

    /// Adds a transaction that was executed by a page client's own SQLite to the pipeline, and returns it as
    /// [`take_transaction`](VfsDatabase::take_transaction) would.
    ///
    /// After the transaction, the database has `size` pages. `charge` is released when the transaction leaves
    /// the pipeline. Fails with [`Error::Busy`] unless the pipeline is empty and no write transaction is
    /// open.
    pub fn add_transaction(
        &self,
        pages: Vec<(PageNumber, VfsPage)>,
        size: u32,
        charge: Option<Charge>,
    ) -> Result<ExecutedTransaction, Error> {
        assert!(!pages.is_empty(), "a transaction has pages");
        let state = &mut *self.state.write();
        if !state.write_is_free() || !state.pipeline.is_empty() || state.wal.frame_count() != state.committed
        {
            return Err(Error::Busy);
        }
        if let Some(page1) = newest_page1_of(&pages) {
            self.note_next_cookie(schema_cookie(page1), state.digest.current().is_some());
        }
        for (number, page) in pages {
            state.wal.push_hashed(number, page);
        }
        let result = state.new_revision(state.wal.frame_count(), size);
        let speculative = state.add_speculative(result);
        speculative.taken = true;
        speculative._charge = charge;
        let id = speculative.id;
        Ok(self.transaction_of(state, id, state.committed + 1, result.last_frame))
    }

    /// Makes the oldest speculative transaction visible to readers. The caller calls this when Raft has
    /// committed the transaction's log entry. Fails if `id` is not the oldest transaction in the pipeline.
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
        drop(state);
        free_in_background(Vec::from(forgotten));
        reclaimed.finish(self);
        Ok(())
    }

    /// Drops all speculative transactions, for example because the node has lost its leadership.
    ///
    /// Fails with [`Error::Busy`] if a connection has a transaction open in the speculative view. The caller
    /// must then interrupt that connection's statement, roll back, and reset all its statements that read.
    pub fn abort(&self) -> Result<(), Error> {
        let mut state = self.state.write();
        if !state.write_is_free() || state.speculative_holders > 0 {
            return Err(Error::Busy);
        }
        let unused = state.drop_speculation();
        self.invalidations.fetch_add(1, Ordering::AcqRel);
        drop(state);
        free_in_background(unused);
        Ok(())
    }

    /// Like [`VfsDatabase::append_with`], for a slice of pages that is checked first. For tests.
    #[cfg(feature = "internals")]
    pub fn append(&self, pages: &[(PageNumber, PageRef)]) -> Result<(), Error> {
        if pages.iter().any(|(number, _)| *number == 0) {
            return Err(Error::PageZero);
        }
        self.append_with(|| {
            pages.iter().map(|(number, page)| (*number, VfsPage::new(page.clone()))).collect()
        })
    }

    /// Applies a committed transaction that another server has executed, or that is replayed from the log.
    /// `take_pages` supplies its pages.
    ///
    /// Fails with [`Error::Busy`], without calling `take_pages`, if the database has an open write
    /// transaction or speculative transactions, or while too many pages are waiting for the scratch file.
    pub fn append_with(&self, take_pages: impl FnOnce() -> Vec<(PageNumber, VfsPage)>) -> Result<(), Error> {
        let mut state = self.state.write();
        let has_room = state.has_room_for_entry(self.index.load(Ordering::Relaxed));
        if !state.write_is_free() || !state.pipeline.is_empty() || !has_room {
            return Err(Error::Busy);
        }
        if state.is_deleted() {
            // The leader may have started over with a new database, whose schema cookies repeat those of the
            // deleted database. So force all connections to reload their schema.
            self.invalidations.fetch_add(1, Ordering::AcqRel);
        }
        let first = state.committed + 1;
        let mut forgotten = VecDeque::new();
        let pages = take_pages();
        if !pages.is_empty() {
            let declared = newest_page1_of(&pages).map(declared_size);
            let deletes = declared == Some(0);
            let revision = state.add_frames(pages, declared);
            forgotten = self.record(&state, revision.last_frame, revision.size, deletes);
            state.written += u64::from(revision.last_frame - state.committed);
            state.commit(revision);
        }
        self.note_commit(&mut state, first);
        let reclaimed = state.reclaim_frames(self);
        drop(state);
        free_in_background(Vec::from(forgotten));
        reclaimed.finish(self);
        Ok(())
    }

    /// Updates the digest, the index of the last deletion and the schema cookie. Must be called after the
    /// frames from `first` on were committed.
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
    /// Starts a write transaction on top of the speculative view. No other write transaction may be open.
    pub(super) fn begin_write(&mut self) {
        let result = self.revision_of(View::Speculative);
        let frames = self.wal.frame_count();
        assert_eq!(result.last_frame, frames, "frames of nobody lie above the speculative view");
        self.writer = Some(OpenWrite { base: frames, result, deletion: Deletion::None });
    }

    /// Records what SQLite regards as committed when it releases the WRITE lock: the frames up to `last`, and
    /// a database of `size` pages. After a rollback, `last` is the frame before the transaction. Returns the
    /// id of the revision that SQLite's page cache now holds.
    pub(super) fn note_outcome(&mut self, last: u32, size: u32) -> RevisionId {
        let mut writer = self.writer.expect("the WRITE lock is held exactly while `writer` is set");
        let frames = self.wal.frame_count();
        assert!(writer.base <= last && last <= frames, "base {}, last {last}, {frames} frames", writer.base);
        if last > writer.base {
            writer.result = self.new_revision(last, size);
        }
        self.writer.insert(writer).result.id
    }

    /// Returns the number of frames that the open write transaction has written, or 0 if no write transaction
    /// is open.
    fn open_frames(&self) -> u32 {
        self.writer.map_or(0, |writer| self.wal.frame_count() - writer.base)
    }

    /// Checks that there is memory for further frames of the open write transaction, and for the steps after
    /// SQLite's commit.
    ///
    /// Those later steps cannot fail gracefully, so their memory must be secured while SQLite can still roll
    /// the transaction back. The check runs once every [`MEMORY_CHECK_PAGES`] frames.
    pub(super) fn reserve_memory(&mut self, database: &VfsDatabase) -> Result<(), Limit> {
        if !self.wal.frames_ever().is_multiple_of(u64::from(MEMORY_CHECK_PAGES)) {
            return Ok(());
        }
        let limits = &database.transaction_limits;
        let written = self.open_frames();
        let pages = written.saturating_add(MEMORY_CHECK_PAGES);
        let charged = limits.charged_bytes(pages, database.file.is_some());
        // Small transactions are not charged to the budget, so that they succeed whatever other clients do.
        if written >= MEMORY_CHECK_PAGES && !database.budget.charge_transaction(&mut self.charge, charged) {
            return Err(Limit::Budget);
        }
        if written > 0 && !limits.is_large(written) {
            let size = COMMAND_HEAD_MAX + pages as usize * (PAGE_SIZE + 8);
            // Allocate a new buffer, because growing the old buffer could copy its unused capacity.
            self.room = Vec::new();
            self.room.try_reserve_exact(size).map_err(|_| Limit::Memory)?;
        }
        let spare = MEMORY_SPARE.saturating_add((written as usize).saturating_mul(MEMORY_SPARE_PER_PAGE));
        Vec::<u8>::new().try_reserve_exact(std::hint::black_box(spare)).map_err(|_| Limit::Memory)
    }

    /// Ends the open write transaction, and adds it to the pipeline if SQLite has committed any frames.
    ///
    /// Frames after the committed result belong to a savepoint or a transaction that was rolled back. Returns
    /// their pages, which the caller must drop only after it has released all locks.
    #[must_use]
    pub(super) fn end_write(&mut self) -> Vec<VfsPage> {
        let writer = self.writer.take().expect("the WRITE lock is held exactly while `writer` is set");
        let unused = self.wal.truncate(writer.result.last_frame);
        let room = std::mem::take(&mut self.room);
        let charge = self.charge.take();
        self.fresh_frames = Vec::new();
        self.filled_pages = 0;
        note_freed_pages(unused.len());
        if writer.result.last_frame > writer.base {
            let closed = self.add_speculative(writer.result);
            closed.deletes = writer.deletion == Deletion::Written;
            closed.room = room;
            closed._charge = charge;
        }
        unused
    }

    /// Appends a transaction to the pipeline. The transaction consists of the frames from the end of the
    /// speculative view up to `result.last_frame`.
    fn add_speculative(&mut self, result: Revision) -> &mut Speculative {
        let frames = result.last_frame - self.revision_of(View::Speculative).last_frame;
        let id = TransactionId(self.next_transaction);
        self.next_transaction += 1;
        self.wal.index_new_frames();
        self.pipeline.push_back(Speculative {
            id,
            frames,
            result,
            taken: false,
            deletes: false,
            room: Vec::new(),
            _charge: None,
        });
        self.pipeline.back_mut().expect("it was added above")
    }

    /// Turns the open write transaction into a deletion, by writing a single frame with page 1 of a deleted
    /// database.
    ///
    /// If the transaction has written anything after the pragma, it stays an ordinary transaction, because
    /// the client has been told that those writes succeeded. Returns unused pages, which the caller must drop
    /// only after it has released all locks.
    pub(super) fn write_deletion(&mut self) -> Vec<VfsPage> {
        let unchanged = self.writer.filter(|writer| writer.result.last_frame == writer.base);
        let Some(OpenWrite { base, .. }) = unchanged else { return Vec::new() };
        let unused = self.wal.truncate(base);
        self.wal.push(1, deleted_database(self.newest_page1(base)));
        let result = self.new_revision(base + 1, 1);
        self.writer = Some(OpenWrite { base, result, deletion: Deletion::Written });
        unused
    }

    /// Empties the pipeline, so that the speculative view equals the committed view. Returns the pages of the
    /// dropped frames.
    fn drop_speculation(&mut self) -> Vec<VfsPage> {
        let keeps = self.planted.has(DatabaseDefect::AbortKeepsNewestFrames);
        let kept = self.revision_of(if keeps { View::Speculative } else { View::Committed });
        self.pipeline.clear();
        self.wal.truncate(kept.last_frame)
    }

    /// Appends `pages` as frames after the committed frames, and returns the resulting revision. `declared`
    /// is the size of the database according to the transaction's page 1, if the transaction contains that
    /// page.
    fn add_frames(&mut self, pages: Vec<(PageNumber, VfsPage)>, declared: Option<u32>) -> Revision {
        let count = pages.len();
        for (number, page) in pages {
            self.wal.push_hashed(number, page);
        }
        self.wal.index_new_frames();
        // Limit the growth to a plausible amount: SQLite writes every page that it adds, except for the
        // lock-byte page. A wrong size in the log would otherwise allocate memory for all pages up to that
        // size, at every start.
        let most = self.size.saturating_add(u32::try_from(count * 2).unwrap_or(u32::MAX));
        let size = declared.map_or(self.size, |size| size.clamp(1, most));
        self.new_revision(self.wal.frame_count(), size)
    }
}

/// Returns the last content of page 1 among `pages`, if the transaction has written that page. Page 1
/// contains the size of the database.
fn newest_page1_of(pages: &[(PageNumber, VfsPage)]) -> Option<&[u8; PAGE_SIZE]> {
    let (_, page) = pages.iter().rfind(|(number, _)| *number == 1)?;
    Some(page.in_memory().expect("page 1 never leaves memory"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vfs::Vfs;

    const LOOK: u32 = MEMORY_CHECK_PAGES;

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
            state.reserve_memory(&database).ok()?;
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
        let charged = 2 * (size - COMMAND_HEAD_MAX);
        assert!(room_after(LOOK, 3 * LOOK, charged).unwrap() >= size);
        assert_eq!(room_after(LOOK, 3 * LOOK, charged - 1), None);
    }
}
