//! Moves database pages from memory into a file, so that a node's databases can be larger than its memory.
//!
//! By default, all pages of all databases are in memory. In *[disk mode]*, which the application can turn on,
//! most pages are in one *scratch file* instead, and the kernel's page cache keeps as many of them in memory
//! as fit. The type [`VfsPage`] hides the difference: it refers either to memory or to a slot of the file.
//!
//! ```text
//! memory:        page 1 of each database, the newest pages, small transactions that are not committed
//! scratch file:  the other pages, one per slot of 4096 bytes, in any order
//! ```
//!
//! The Raft log and the snapshots make the databases durable, so the file is not synced while the node runs.
//! Without a sync, however, the kernel does not report a failed writeback. So the hash of each page stays in
//! memory and is checked whenever the page is read. After a mismatch, the page is
//! [repaired](super::scratch_repair). A clean stop [keeps the file](super::scratch_index) for the next start.
//!
//! # Who moves the pages
//!
//! The thread that runs Raft must not wait for a disk, so it never accesses the file. Committed pages stay in
//! memory at first. When more than 16 MiB have accumulated, the node calls [`Vfs::move_pages`] on a thread
//! that may block, and that call writes the oldest pages to the file. The pages of a restored snapshot go to
//! the file at once.
//!
//! A slow disk must not let pages pile up in memory. So while 64 MiB are waiting to be written, a leader
//! delays new transactions, and a follower delays applying them: see [`VfsDatabase::has_room`]. Only a
//! [start on a full disk](super::scratch_overflow) may exceed that limit.
//!
//! # Why the file is not mapped
//!
//! The file is accessed with `pread` and `pwrite`, and not with `mmap`, for three reasons. A disk error in a
//! mapping raises a signal, which would kill the application that embeds us. A page fault would block a
//! thread while it holds locks. And a 32-bit process has no address space for a large database.
//!
//! [disk mode]: ../../docs/internals/glossary.md#disk-mode

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::{Mutex, RwLock};
use rustix::fs::FallocateFlags;
use tokio::sync::Notify;

use crate::config::{
    CHECKPOINT_OVERDUE_FACTOR, MOVED_PAGES_MAX, PAGE_SIZE, SCRATCH_PAGES_FREE, SNAPSHOT_SPACE_LEFT,
};

use super::database::{DatabaseState, VfsDatabase};
use super::digest::hash;
use super::pages::{PageNumber, PageRef, ZEROS, page_from, zeros};
use super::scratch_overflow::StartOverflow;
use super::scratch_repair::ScratchRepairs;
use super::{Vfs, VfsFault};

/// In disk mode, this many pages of all main files together stay in memory after checkpoints: 16 MiB. A page
/// that is written often can then be replaced several times before it goes to the disk.
const SCRATCH_PAGES_KEPT: usize = 4096;
/// When this many pages (64 MiB) are waiting to be moved to the scratch file, new transactions must wait. A
/// single transaction may exceed the limit.
pub(super) const SCRATCH_PAGES_WAITING_MAX: usize = 16_384;
/// The largest number of adjacent slots (256 KiB) that one system call writes.
const WRITE_PAGES_MAX: usize = 64;
/// The value in [`ScratchSlots::hashes`] for a slot without a page.
pub(super) const FREE_SLOT: u64 = 0;

/// One page of a main file, a WAL or an image, which may be in memory or in the scratch file. Clones share
/// the content, which never changes.
#[derive(Debug, Clone)]
pub struct VfsPage {
    /// The hash of the content, computed when the page was created.
    pub(super) hash: u64,
    pub(super) content: PageStorage,
}

/// The location of a [`VfsPage`]'s bytes: in memory or in the scratch file.
#[derive(Debug, Clone)]
pub(super) enum PageStorage {
    Memory(PageRef),
    File(Arc<FilePage>),
}

/// A page in the scratch file. Dropping the value frees its slot.
///
/// If the page can be neither read nor repaired, the node halts, because its databases are incomplete until
/// the next start rebuilds them.
#[derive(Debug)]
pub struct FilePage {
    pub(super) file: Arc<ScratchFile>,
    pub(super) slot: u32,
    pub(super) hash: u64,
}

impl VfsPage {
    /// Creates a page in memory, and computes its hash.
    pub fn new(page: PageRef) -> VfsPage {
        VfsPage { hash: hash(&page), content: PageStorage::Memory(page) }
    }

    /// Creates a page from a copy of `image`, which must have [`PAGE_SIZE`] bytes. All pages of zeros share
    /// one allocation, because `PRAGMA secure_delete` can turn a whole table into such pages.
    pub fn copy_of(image: &[u8]) -> VfsPage {
        if image == [0; PAGE_SIZE] { zeros() } else { VfsPage::new(page_from(image).expect("a whole page")) }
    }

    /// Returns the bytes if the page is in memory, which is always true of a database's page 1.
    pub fn in_memory(&self) -> Option<&PageRef> {
        match &self.content {
            PageStorage::Memory(page) => Some(page),
            PageStorage::File(_) => None,
        }
    }

    /// Returns the bytes of the page, after checking them against its hash. A page in the scratch file is
    /// read into `room`, which may block on the disk.
    pub fn read<'a>(&'a self, room: &'a mut [u8; PAGE_SIZE]) -> io::Result<&'a [u8; PAGE_SIZE]> {
        match &self.content {
            PageStorage::Memory(page) if hash(page) == self.hash => Ok(page),
            PageStorage::Memory(_) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, "a page has changed in memory"))
            }
            PageStorage::File(page) => page.read(room).map(|()| &*room),
        }
    }

    /// Returns a copy of the bytes, wherever the page is. For tests.
    #[cfg(feature = "internals")]
    pub fn load(&self) -> PageRef {
        Arc::new(*self.read(&mut [0; PAGE_SIZE]).expect("the disk of a test works"))
    }

    /// Returns whether this is the shared page of zeros, which takes no memory of its own.
    pub fn is_shared_zeros(&self) -> bool {
        self.is(&ZEROS)
    }

    /// Returns whether `self` and `other` refer to the same allocation in memory.
    fn is(&self, other: &VfsPage) -> bool {
        matches!((self.in_memory(), other.in_memory()), (Some(one), Some(other)) if Arc::ptr_eq(one, other))
    }
}

impl FilePage {
    fn read(&self, out: &mut [u8; PAGE_SIZE]) -> io::Result<()> {
        let FilePage { file, slot, hash } = self;
        file.read_slot(*slot, *hash, out).or_else(|_| file.read_repaired(*slot, *hash, out))
    }

    /// Fills `out` with the bytes of the page from the offset `start` on. The whole page is read, so that its
    /// hash can be checked.
    pub(super) fn read_part(&self, out: &mut [u8], start: usize) -> io::Result<()> {
        if let Ok(out) = out.try_into() {
            return self.read(out);
        }
        let mut page = [0; PAGE_SIZE];
        self.read(&mut page)?;
        let part = page.get(start..start + out.len()).ok_or(io::ErrorKind::InvalidInput)?;
        out.copy_from_slice(part);
        Ok(())
    }
}

impl Drop for FilePage {
    fn drop(&mut self) {
        let mut slots = self.file.slots.lock();
        slots.hashes[self.slot as usize] = FREE_SLOT;
        slots.free.push(self.slot);
        if slots.free.len() == SCRATCH_PAGES_FREE {
            self.file.work.notify_one();
        }
    }
}

/// Returns the number of committed frames whose pages may stay in memory. A WAL gets longer than this only if
/// open transactions delay the checkpoint.
fn frames_kept(checkpoint_threshold: u32) -> u32 {
    checkpoint_threshold.saturating_mul(CHECKPOINT_OVERDUE_FACTOR)
}

pub(super) fn offset(slot: u32) -> u64 {
    u64::from(slot) * PAGE_SIZE as u64
}

/// The file that holds pages of all databases of a node.
#[derive(Debug)]
pub struct ScratchFile {
    pub(super) file: File,
    pub(super) fault: Arc<VfsFault>,
    pub(super) slots: Mutex<ScratchSlots>,
    /// Whether the file belongs to the next start, and so must not change. Every change of the file holds
    /// this lock, which is taken before `slots`, and never by the Raft thread.
    pub(super) is_sealed: RwLock<bool>,
    pub(super) repairs: ScratchRepairs,
    pub(super) overflow: StartOverflow,
    /// The number of pages in all main files that are in memory and could be moved to this file.
    pub(super) movable: AtomicUsize,
    /// Whether the last attempt to move pages has failed.
    pub(super) has_failed: AtomicBool,
    /// Signals that there are pages to move, or that the space of many free slots can be returned to the file
    /// system.
    pub(super) work: Notify,
}

#[derive(Debug, Default)]
pub(super) struct ScratchSlots {
    /// For each slot of the file, the hash of its page, or [`FREE_SLOT`].
    pub(super) hashes: Vec<u64>,
    /// Free slots that still occupy disk space.
    pub(super) free: Vec<u32>,
    /// Free slots whose disk space has been returned by punching a hole.
    holes: Vec<u32>,
}

impl ScratchFile {
    fn new(file: File, fault: Arc<VfsFault>) -> ScratchFile {
        ScratchFile {
            file,
            fault,
            slots: Mutex::default(),
            is_sealed: RwLock::new(false),
            repairs: ScratchRepairs::default(),
            overflow: StartOverflow::default(),
            movable: AtomicUsize::new(0),
            has_failed: AtomicBool::new(false),
            work: Notify::new(),
        }
    }

    /// Reads a slot, and fails unless its content has the hash `expected`.
    pub(super) fn read_slot(&self, slot: u32, expected: u64, out: &mut [u8; PAGE_SIZE]) -> io::Result<()> {
        self.file.read_exact_at(out, offset(slot))?;
        if hash(out) == expected { Ok(()) } else { Err(io::Error::other("the disk has lost or changed it")) }
    }

    /// Writes `pages` to the file, and changes each `VfsPage` to refer to its slot. After an error, some of
    /// the pages are still in memory.
    pub(super) fn take(self: &Arc<ScratchFile>, pages: &mut [VfsPage]) -> io::Result<()> {
        self.check_space(pages.iter().filter(|page| page.in_memory().is_some()).count())?;
        self.write(pages.iter_mut())
    }

    fn write<'a>(self: &Arc<ScratchFile>, pages: impl Iterator<Item = &'a mut VfsPage>) -> io::Result<()> {
        let is_sealed = self.is_sealed.read();
        if *is_sealed {
            return Err(io::Error::other("the node has stopped"));
        }
        let mut pages = pages.filter(|page| page.in_memory().is_some()).peekable();
        let mut bytes = Vec::new();
        while pages.peek().is_some() {
            let mut batch = Vec::with_capacity(WRITE_PAGES_MAX);
            for place in pages.by_ref().take(WRITE_PAGES_MAX) {
                let slot = self.slots.lock().take(place.hash).ok_or(io::ErrorKind::FileTooLarge)?;
                batch.push((FilePage { file: Arc::clone(self), slot, hash: place.hash }, place));
            }
            batch.sort_unstable_by_key(|(moved, _)| moved.slot);
            for run in batch.chunk_by(|(one, _), (next, _)| one.slot + 1 == next.slot) {
                bytes.clear();
                for page in run.iter().filter_map(|(_, place)| place.in_memory()) {
                    bytes.extend_from_slice(&page[..]);
                }
                self.file.write_all_at(&bytes, offset(run[0].0.slot))?;
            }
            for (moved, place) in batch {
                place.content = PageStorage::File(Arc::new(moved));
            }
        }
        Ok(())
    }

    /// Fails if writing this number of `pages` would leave less than `SNAPSHOT_SPACE_LEFT` free. The last
    /// space on the disk is reserved for the log and for snapshots.
    fn check_space(&self, pages: usize) -> io::Result<()> {
        if self.slots.lock().free.len() >= pages {
            return Ok(());
        }
        let found = rustix::fs::fstatvfs(&self.file)?;
        let free = found.f_bavail.saturating_mul(found.f_frsize);
        // Some file systems report no sizes.
        if found.f_blocks > 0 && free < SNAPSHOT_SPACE_LEFT + pages as u64 * PAGE_SIZE as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Punches holes for the free slots if there are many, to return their space to the file system. If the
    /// file system does not support holes, the slots keep their space until they are reused.
    fn return_space(&self) {
        let is_sealed = self.is_sealed.read();
        let mut free = match &mut *self.slots.lock() {
            slots if !*is_sealed && slots.free.len() >= SCRATCH_PAGES_FREE => std::mem::take(&mut slots.free),
            _ => return,
        };
        free.sort_unstable();
        let mut is_supported = true;
        for run in free.chunk_by(|one, next| one + 1 == *next) {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let len = (run.len() * PAGE_SIZE) as u64;
            is_supported &= rustix::fs::fallocate(&self.file, flags, offset(run[0]), len).is_ok();
            if !is_supported {
                break;
            }
        }
        let mut slots = self.slots.lock();
        if is_supported { slots.holes.append(&mut free) } else { slots.free.append(&mut free) }
    }
}

impl ScratchSlots {
    /// Allocates a slot for a page with this hash. Prefers the most recently freed slot, which is probably
    /// still in the kernel's cache.
    fn take(&mut self, hash: u64) -> Option<u32> {
        if let Some(slot) = self.free.pop().or_else(|| self.holes.pop()) {
            self.hashes[slot as usize] = hash;
            return Some(slot);
        }
        let count = u32::try_from(self.hashes.len() + 1).ok()?;
        self.hashes.push(hash);
        Some(count - 1)
    }
}

/// The destination for pages that are being loaded, for example from a snapshot: the scratch file in disk
/// mode, and otherwise memory.
#[derive(Debug, Clone, Default)]
pub struct PageStore(pub(super) Option<Arc<ScratchFile>>);

impl PageStore {
    /// In disk mode, moves `pages` to the scratch file, which may block on the disk. Otherwise does nothing.
    /// During a start on a full disk, pages may [stay in memory](super::scratch_overflow).
    pub fn take(&self, pages: &mut [VfsPage]) -> io::Result<()> {
        let Some(file) = &self.0 else { return Ok(()) };
        file.take(pages).or_else(|error| {
            file.overflow_snapshot(pages.iter().filter_map(VfsPage::in_memory).count(), error)
        })
    }

    /// Like [`take`](PageStore::take), for pages with their numbers. Page 1 stays in memory.
    pub fn take_numbered(&self, pages: &mut [(PageNumber, VfsPage)]) -> io::Result<()> {
        let Some(file) = &self.0 else { return Ok(()) };
        file.check_space(pages.iter().filter(|(_, page)| page.in_memory().is_some()).count())?;
        file.write(pages.iter_mut().filter(|(number, _)| *number != 1).map(|(_, page)| page))
    }

    /// Returns whether the node is in disk mode.
    pub fn is_on_disk(&self) -> bool {
        self.0.is_some()
    }

    /// Returns whether the last attempt to move pages to the scratch file has failed.
    pub fn has_full_disk(&self) -> bool {
        self.0.as_ref().is_some_and(|file| file.has_failed.load(Ordering::Relaxed))
    }

    /// Wakes [`Vfs::wait_for_pages`], so that the node calls [`Vfs::move_pages`]. Does nothing outside disk
    /// mode.
    pub fn request_move(&self) {
        if let Some(file) = &self.0 {
            file.work.notify_one();
        }
    }
}

/// Tracks which pages of one database are in memory and can be moved to the scratch file.
#[derive(Debug)]
pub(super) struct Movable {
    file: Arc<ScratchFile>,
    /// The numbers of the main file's pages that are in memory, oldest first. Page 1 is never included.
    pages: VecDeque<PageNumber>,
    /// The number of frames at the start of the WAL whose pages have already been moved.
    frames: u32,
}

impl Movable {
    pub(super) fn new(file: Arc<ScratchFile>) -> Movable {
        Movable { file, pages: VecDeque::new(), frames: 0 }
    }

    /// Records that the page `number` of the main file is now in memory. Must not be called if the page was
    /// in memory before.
    pub(super) fn add(&mut self, number: PageNumber) {
        if number > 1 {
            self.pages.push_back(number);
            self.file.movable.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Must be called after a checkpoint has removed the committed frames from the WAL.
    pub(super) fn forget_frames(&mut self) {
        self.frames = 0;
    }

    fn take_pages(&mut self, count: usize) -> Vec<PageNumber> {
        let taken: Vec<_> = self.pages.drain(..count.min(self.pages.len())).collect();
        self.file.movable.fetch_sub(taken.len(), Ordering::Relaxed);
        taken
    }
}

impl Drop for Movable {
    fn drop(&mut self) {
        self.take_pages(usize::MAX);
    }
}

impl DatabaseState {
    /// Rebuilds the list of movable pages. Must be called after the content of the database was replaced,
    /// when the WAL is empty.
    pub(super) fn note_replaced(&mut self) {
        let Some(movable) = &mut self.movable else { return };
        movable.frames = 0;
        movable.take_pages(usize::MAX);
        for (number, page) in (1..).zip(self.pages.iter()) {
            if page.in_memory().is_some() {
                movable.add(number);
            }
        }
    }

    /// Returns whether few enough pages are waiting for the scratch file that another transaction may start.
    /// Always true outside disk mode.
    pub(super) fn has_room(&self) -> bool {
        self.movable.as_ref().is_none_or(|movable| {
            movable.file.movable.load(Ordering::Relaxed) < SCRATCH_PAGES_WAITING_MAX
                && ((self.committed - movable.frames) as usize) < SCRATCH_PAGES_WAITING_MAX
        })
    }

    /// Like [`DatabaseState::has_room`], for applying the committed log entry `index`.
    pub(super) fn has_room_for_entry(&self, index: u64) -> bool {
        self.has_room()
            || self.movable.as_ref().is_some_and(|movable| {
                movable.file.lets_overflow(index, (self.committed - movable.frames) as usize)
            })
    }

    /// Asks for a call of [`Vfs::move_pages`] if too many pages are in memory. `threshold` is the database's
    /// checkpoint threshold.
    pub(super) fn request_move(&self, threshold: u32) {
        let Some(movable) = &self.movable else { return };
        if movable.file.movable.load(Ordering::Relaxed) > SCRATCH_PAGES_KEPT
            || self.has_frames_to_move(frames_kept(threshold))
        {
            movable.file.work.notify_one();
        }
    }

    /// Returns whether the pages of more than `kept` committed frames are still in memory.
    fn has_frames_to_move(&self, kept: u32) -> bool {
        self.movable.as_ref().is_some_and(|movable| self.committed - movable.frames > kept)
    }
}

impl VfsDatabase {
    /// Returns whether another transaction may start. In disk mode, transactions must wait while too many
    /// pages are waiting to be moved to the scratch file.
    pub fn has_room(&self) -> bool {
        self.file.is_none() || self.state.read().has_room()
    }

    /// Returns whether the last attempt to move pages to the scratch file has failed, so that pages stay in
    /// memory.
    pub fn has_full_disk(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.has_failed.load(Ordering::Relaxed))
    }

    fn movable_pages(&self) -> usize {
        self.state.read().movable.as_ref().map_or(0, |movable| movable.pages.len())
    }

    /// Moves up to `MOVED_PAGES_MAX` of the main file's oldest in-memory pages to `file`. The lock of the
    /// database is released during the write.
    fn move_oldest(&self, file: &Arc<ScratchFile>) -> io::Result<()> {
        let mut state = self.state.write();
        let numbers = state.movable.as_mut().map(|movable| movable.take_pages(MOVED_PAGES_MAX));
        let numbers = numbers.unwrap_or_default();
        let place = |number: &PageNumber| Some((*number, state.pages.get(*number as usize - 1)?.clone()));
        let (numbers, before): (Vec<_>, Vec<_>) = numbers.iter().filter_map(place).unzip();
        drop(state);
        let mut after = before.clone();
        let result = file.take(&mut after);
        let mut state = self.state.write();
        let state = &mut *state;
        for (number, (before, after)) in numbers.into_iter().zip(before.iter().zip(&mut after)) {
            let Some(place) = state.pages.get_mut(number as usize - 1) else { continue };
            if place.is(before) {
                std::mem::swap(place, after);
            }
            // The page is still in memory, because it was replaced meanwhile or because the write failed.
            // Queue it again.
            if let (Some(_), Some(movable)) = (place.in_memory(), &mut state.movable) {
                movable.add(number);
            }
        }
        result
    }

    /// Moves the pages of committed frames to `file`, until at most `kept` such pages remain in memory.
    fn move_frames(&self, file: &Arc<ScratchFile>, kept: u32) -> io::Result<()> {
        loop {
            let state = self.state.read();
            let Some(movable) = &state.movable else { return Ok(()) };
            if !state.has_frames_to_move(kept) {
                return Ok(());
            }
            let first = movable.frames + 1;
            let last = state.committed.min(movable.frames + MOVED_PAGES_MAX as u32);
            let in_use = |(number, page): (PageNumber, &VfsPage)| (number != 1).then(|| page.clone());
            let before: Vec<Option<VfsPage>> = state.wal.range(first, last).map(in_use).collect();
            drop(state);
            let mut after: Vec<VfsPage> = before.iter().flatten().cloned().collect();
            file.take(&mut after)?;
            let mut state = self.state.write();
            let mut moved = after.iter_mut();
            for (frame, before) in (first..=last).zip(&before) {
                let Some(before) = before else { continue };
                let (Some(place), Some(after)) = (state.wal.page_mut(frame), moved.next()) else { break };
                if place.is(before) {
                    std::mem::swap(place, after);
                }
            }
            // A checkpoint may have removed these frames while the lock was released.
            let committed = state.committed;
            if let Some(movable) = state.movable.as_mut().filter(|movable| movable.frames + 1 == first) {
                movable.frames = last.min(committed);
            }
        }
    }
}

impl Vfs {
    /// Turns on disk mode for the databases that are created afterwards. Their pages are moved to `file`,
    /// which must be empty, unless a [`ScratchIndexReader`](super::ScratchIndexReader) is used next.
    pub fn use_file(&self, file: File) {
        let fault = Arc::clone(&self.registration.fault);
        *self.file.lock() = Some(Arc::new(ScratchFile::new(file, fault)));
    }

    /// Returns the destination for pages that are being loaded, which depends on whether disk mode is on.
    pub fn page_store(&self) -> PageStore {
        PageStore(self.file.lock().clone())
    }

    /// Moves pages from memory to the scratch file until at most [`SCRATCH_PAGES_KEPT`] pages of the main
    /// files are left. Blocks on the disk. Does nothing outside disk mode.
    pub fn move_pages(&self) -> io::Result<()> {
        self.move_until(frames_kept(self.checkpoint_threshold), SCRATCH_PAGES_KEPT)
    }

    /// Moves all pages that can leave memory. For tests.
    #[cfg(feature = "internals")]
    pub fn move_all_pages(&self) -> io::Result<()> {
        self.move_until(0, 0)
    }

    fn move_until(&self, frames_kept: u32, pages_kept: usize) -> io::Result<()> {
        let Some(file) = self.file.lock().clone() else { return Ok(()) };
        let databases = self.databases();
        let move_all = || {
            databases.iter().try_for_each(|database| database.move_frames(&file, frames_kept))?;
            while file.movable.load(Ordering::Relaxed) > pages_kept {
                match databases.iter().max_by_key(|database| database.movable_pages()) {
                    Some(largest) if largest.movable_pages() > 0 => largest.move_oldest(&file)?,
                    _ => break,
                }
            }
            // The pieces of a staged transaction may keep arriving. So move only some of them, and request
            // another call, which lets the other pages have their turn first.
            if self.staged.move_some(&self.page_store())? {
                file.work.notify_one();
            }
            Ok(())
        };
        let moved = move_all();
        if *file.is_sealed.read() {
            return Ok(());
        }
        file.has_failed.store(moved.is_err(), Ordering::Relaxed);
        file.return_space();
        moved
    }

    /// Waits until [`Vfs::move_pages`] has work to do. Outside disk mode, the future never completes.
    pub async fn wait_for_pages(&self) {
        let file = self.file.lock().clone();
        match file {
            Some(file) => file.work.notified().await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
#[path = "scratch_test.rs"]
mod tests;
