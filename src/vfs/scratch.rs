//! Scratch file of disk mode. It contains most pages of the databases, so that these may be larger than
//! memory. The page cache of the kernel keeps as many of them in memory as fit.
//!
//! ```text
//! memory:        page 1 of each database, the newest pages, small transactions that are not committed
//! scratch file:  the other pages, one per slot of 4096 bytes, in any order
//! ```
//!
//! The file has no name and is never synced. Log and snapshots make databases durable, so nobody needs the
//! file after the end of the process. The hash of each page is kept in memory and compared when the page is
//! read: the kernel reports a failed write of its page cache only to a sync.
//!
//! The file is read and written with system calls and not mapped. Otherwise an error of the disk would be a
//! signal, which ends the process of the application. Reads would block threads that hold locks, and 32-bit
//! processes would have no address space for large databases.
//!
//! The Raft thread never accesses the file. A checkpoint leaves pages in memory, and the node calls
//! [`Vfs::move_pages`] on a thread that may wait for the disk. If too many pages wait for this, transactions
//! must wait as well: see [`VfsDatabase::has_room`]. The pages of a snapshot go to the file at once.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;
use rustix::fs::FallocateFlags;
use tokio::sync::Notify;

use crate::config::{
    CHECKPOINT_OVERDUE_FACTOR, MOVED_PAGES_MAX, PAGE_SIZE, SCRATCH_PAGES_FREE, SNAPSHOT_SPACE_LEFT,
};

use super::database::{DatabaseState, VfsDatabase};
use super::digest::hash;
use super::pages::{PageNumber, PageRef, page_from, zeros};
use super::{Fault, Vfs};

/// Number of pages that checkpoints leave in memory in disk mode, for all databases together: 16 MiB. Pages
/// that are written often stay there for a while, and are not written to the disk each time.
const SCRATCH_PAGES_KEPT: usize = 4096;
/// Number of pages that may wait for the scratch file before transactions must wait: 64 MiB. One transaction
/// may add more.
const SCRATCH_PAGES_WAITING_MAX: usize = 16_384;

/// Page of a main file, of a WAL or of an image. Copies refer to the same content, which never changes.
#[derive(Debug, Clone)]
pub struct Page {
    /// Hash of the content when the page was written.
    pub(super) hash: u64,
    pub(super) content: Content,
}

/// Content of a [`Page`], in memory or in the scratch file.
#[derive(Debug, Clone)]
pub(super) enum Content {
    Memory(PageRef),
    File(Arc<FilePage>),
}

/// Page in the scratch file. Its slot becomes free when this is dropped. If it cannot be read, the node
/// stops, because its databases are incomplete until the next start.
#[derive(Debug)]
pub struct FilePage {
    file: Arc<ScratchFile>,
    slot: u32,
    hash: u64,
}

impl Page {
    /// Creates a page in memory.
    pub fn new(page: PageRef) -> Page {
        Page { hash: hash(&page), content: Content::Memory(page) }
    }

    /// Copies an image of [`PAGE_SIZE`] bytes. All pages of zeros share their memory, because
    /// `secure_delete` turns a whole table into them.
    pub fn copy_of(image: &[u8]) -> Page {
        if image == [0; PAGE_SIZE] { zeros() } else { Page::new(page_from(image).expect("a whole page")) }
    }

    /// Returns the page if it is in memory. Page 1 of a database always is.
    pub fn in_memory(&self) -> Option<&PageRef> {
        match &self.content {
            Content::Memory(page) => Some(page),
            Content::File(_) => None,
        }
    }

    /// Returns the content. If it is in the scratch file, reads it into `room`, which may wait for the disk.
    /// Fails if the content has changed since it was written.
    pub fn read<'a>(&'a self, room: &'a mut [u8; PAGE_SIZE]) -> io::Result<&'a [u8; PAGE_SIZE]> {
        match &self.content {
            Content::Memory(page) if hash(page) == self.hash => Ok(page),
            Content::Memory(_) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, "a page has changed in memory"))
            }
            Content::File(page) => page.read(room).map(|()| &*room),
        }
    }

    /// Returns a copy in memory. For tests.
    #[cfg(feature = "internals")]
    pub fn load(&self) -> PageRef {
        Arc::new(*self.read(&mut [0; PAGE_SIZE]).expect("the disk of a test works"))
    }

    /// Whether both are the same page in memory.
    fn is(&self, other: &Page) -> bool {
        matches!((self.in_memory(), other.in_memory()), (Some(one), Some(other)) if Arc::ptr_eq(one, other))
    }
}

impl FilePage {
    fn read(&self, out: &mut [u8; PAGE_SIZE]) -> io::Result<()> {
        let read = self.file.file.read_exact_at(out, offset(self.slot)).and_then(|()| {
            let is_intact = hash(out) == self.hash;
            if is_intact { Ok(()) } else { Err(io::Error::other("the disk has lost or changed it")) }
        });
        read.inspect_err(|error| {
            self.file.fault.record(&format!("cannot read a page of a database from the disk: {error}"));
        })
    }

    /// Reads the part of the page that begins at `start`.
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
        slots.free.push(self.slot);
        if slots.free.len() == SCRATCH_PAGES_FREE {
            self.file.work.notify_one();
        }
    }
}

/// Number of committed frames whose pages stay in memory. More of them mean that readers delay a checkpoint.
fn frames_kept(checkpoint_threshold: u32) -> u32 {
    checkpoint_threshold.saturating_mul(CHECKPOINT_OVERDUE_FACTOR)
}

fn offset(slot: u32) -> u64 {
    u64::from(slot) * PAGE_SIZE as u64
}

/// File without a name that contains pages of all databases of a node.
#[derive(Debug)]
pub struct ScratchFile {
    file: File,
    fault: Arc<Fault>,
    slots: Mutex<Slots>,
    /// Number of pages of main files that are in memory and can be moved.
    movable: AtomicUsize,
    /// Whether the last attempt to write failed.
    has_failed: AtomicBool,
    /// Signals that there are pages to be moved, or that much free space can be returned.
    work: Notify,
}

#[derive(Debug, Default)]
struct Slots {
    /// Number of slots in the file.
    count: u32,
    /// Free slots that still take space on the disk.
    free: Vec<u32>,
    /// Free slots without space.
    holes: Vec<u32>,
}

impl ScratchFile {
    /// Uses an empty file.
    fn new(file: File, fault: Arc<Fault>) -> ScratchFile {
        ScratchFile {
            file,
            fault,
            slots: Mutex::default(),
            movable: AtomicUsize::new(0),
            has_failed: AtomicBool::new(false),
            work: Notify::new(),
        }
    }

    /// Moves pages from memory to the file. After an error, some of them are still in memory.
    fn take(self: &Arc<ScratchFile>, pages: &mut [Page]) -> io::Result<()> {
        self.check_space(pages.len())?;
        self.write(pages.iter_mut())
    }

    fn write<'a>(self: &Arc<ScratchFile>, pages: impl Iterator<Item = &'a mut Page>) -> io::Result<()> {
        for place in pages {
            let Some(page) = place.in_memory() else { continue };
            let slot = self.slots.lock().take().ok_or(io::ErrorKind::FileTooLarge)?;
            let moved = FilePage { file: Arc::clone(self), slot, hash: place.hash };
            self.file.write_all_at(&page[..], offset(slot))?;
            place.content = Content::File(Arc::new(moved));
        }
        Ok(())
    }

    /// Leaves the last space of the disk to the log and to snapshots, as snapshots do for the log.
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

    /// Returns the space of free slots to the file system, if there are many. Where this is not supported,
    /// they keep it until they are used again.
    fn return_space(&self) {
        let mut free = match &mut *self.slots.lock() {
            slots if slots.free.len() >= SCRATCH_PAGES_FREE => std::mem::take(&mut slots.free),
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

impl Slots {
    /// Returns a free slot. A slot that was used last is probably still in the page cache.
    fn take(&mut self) -> Option<u32> {
        self.free.pop().or_else(|| self.holes.pop()).or_else(|| {
            let added = self.count;
            self.count = added.checked_add(1)?;
            Some(added)
        })
    }
}

/// Place for the pages of new images: memory, or the scratch file in disk mode.
#[derive(Debug, Clone, Default)]
pub struct PageStore(pub(super) Option<Arc<ScratchFile>>);

impl PageStore {
    /// Moves pages to this place, which may wait for the disk.
    pub fn take(&self, pages: &mut [Page]) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), |file| file.take(pages))
    }

    /// Does the same for the pages of a transaction, except for page 1.
    pub fn take_numbered(&self, pages: &mut [(PageNumber, Page)]) -> io::Result<()> {
        let Some(file) = &self.0 else { return Ok(()) };
        file.check_space(pages.iter().filter(|(_, page)| page.in_memory().is_some()).count())?;
        file.write(pages.iter_mut().filter(|(number, _)| *number != 1).map(|(_, page)| page))
    }

    /// Whether this place is the scratch file.
    pub fn is_on_disk(&self) -> bool {
        self.0.is_some()
    }

    /// Requests a call of [`Vfs::move_pages`].
    pub fn request_move(&self) {
        self.0.iter().for_each(|file| file.work.notify_one());
    }
}

/// Record of the pages of one database that are in memory and can be moved.
#[derive(Debug)]
pub(super) struct Movable {
    file: Arc<ScratchFile>,
    /// Numbers of pages of the main file, the oldest ones first. Page 1 is never among them.
    pages: VecDeque<PageNumber>,
    /// Number of WAL frames, from the first one, whose pages were moved.
    frames: u32,
}

impl Movable {
    pub(super) fn new(file: Arc<ScratchFile>) -> Movable {
        Movable { file, pages: VecDeque::new(), frames: 0 }
    }

    /// Adds a page of the main file that was not in memory before.
    pub(super) fn add(&mut self, number: PageNumber) {
        if number > 1 {
            self.pages.push_back(number);
            self.file.movable.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Must be called after the first frames of the WAL were removed.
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
    /// Must be called after the content was replaced, when the WAL is empty.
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

    /// Whether there is room in memory for another transaction, as far as disk mode limits it.
    pub(super) fn has_room(&self) -> bool {
        self.movable.as_ref().is_none_or(|movable| {
            movable.file.movable.load(Ordering::Relaxed) < SCRATCH_PAGES_WAITING_MAX
                && ((self.committed - movable.frames) as usize) < SCRATCH_PAGES_WAITING_MAX
        })
    }

    /// Requests a call of [`Vfs::move_pages`] if there is something to do. `threshold` is that of
    /// checkpoints.
    pub(super) fn request_move(&self, threshold: u32) {
        let Some(movable) = &self.movable else { return };
        if movable.file.movable.load(Ordering::Relaxed) > SCRATCH_PAGES_KEPT
            || self.has_frames_to_move(frames_kept(threshold))
        {
            movable.file.work.notify_one();
        }
    }

    /// Whether the pages of more than `kept` committed frames are in memory.
    fn has_frames_to_move(&self, kept: u32) -> bool {
        self.movable.as_ref().is_some_and(|movable| self.committed - movable.frames > kept)
    }
}

impl VfsDatabase {
    /// Whether another transaction may begin. In disk mode it must wait while too many pages are in memory.
    pub fn has_room(&self) -> bool {
        self.file.is_none() || self.state.read().has_room()
    }

    /// Whether pages stay in memory because the scratch file cannot be written.
    pub fn has_full_disk(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.has_failed.load(Ordering::Relaxed))
    }

    fn movable_pages(&self) -> usize {
        self.state.read().movable.as_ref().map_or(0, |movable| movable.pages.len())
    }

    /// Moves the oldest pages of the main file that are in memory.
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
            // The page was written again, or not moved.
            if let (Some(_), Some(movable)) = (place.in_memory(), &mut state.movable) {
                movable.add(number);
            }
        }
        result
    }

    /// Moves the pages of committed frames, if there are more than `kept`.
    fn move_frames(&self, file: &Arc<ScratchFile>, kept: u32) -> io::Result<()> {
        loop {
            let state = self.state.read();
            let Some(movable) = &state.movable else { return Ok(()) };
            if !state.has_frames_to_move(kept) {
                return Ok(());
            }
            let first = movable.frames + 1;
            let last = state.committed.min(movable.frames + MOVED_PAGES_MAX as u32);
            let in_use = |(number, page): (PageNumber, &Page)| (number != 1).then(|| page.clone());
            let before: Vec<Option<Page>> = state.wal.range(first, last).map(in_use).collect();
            drop(state);
            let mut after: Vec<Page> = before.iter().flatten().cloned().collect();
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
            // A checkpoint may have removed these frames meanwhile.
            let committed = state.committed;
            if let Some(movable) = state.movable.as_mut().filter(|movable| movable.frames + 1 == first) {
                movable.frames = last.min(committed);
            }
        }
    }
}

impl Vfs {
    /// Turns disk mode on for databases that are created afterwards. Their pages are written to `file`, which
    /// must be empty.
    pub fn use_file(&self, file: File) {
        let fault = Arc::clone(&self.registration.fault);
        *self.file.lock() = Some(Arc::new(ScratchFile::new(file, fault)));
    }

    /// Returns the place for the pages of new images.
    pub fn page_store(&self) -> PageStore {
        PageStore(self.file.lock().clone())
    }

    /// Moves pages from memory to the scratch file until [`SCRATCH_PAGES_KEPT`] are left. Waits for the disk.
    /// Does nothing without disk mode.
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
            // Staged pages may keep coming, so they take turns with the others.
            if self.staged.move_some(&self.page_store())? {
                file.work.notify_one();
            }
            Ok(())
        };
        let moved = move_all();
        file.has_failed.store(moved.is_err(), Ordering::Relaxed);
        file.return_space();
        moved
    }

    /// Waits until [`Vfs::move_pages`] has something to do. Never returns without disk mode.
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
