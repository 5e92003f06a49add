//! Shared memory for the WAL-indexes of a node. Every connection maps the part that belongs to its database.
//!
//! ```text
//! chunk: SLOTS slots, one anonymous shared mapping
//! slot:  speculative first page (one OS page) | committed region 0 (32 KiB, or one larger OS page)
//! ```
//!
//! `mremap` with an old size of 0 creates a second mapping of shared memory. So neither databases nor
//! connections need a file descriptor, of which a process may have only 1024, and the arena needs no system
//! call that a sandbox or an old kernel lacks (`memfd_create`, `fallocate`). Where `mremap` does not support
//! this, for instance under valgrind, the chunks are parts of one memory file, which takes one descriptor per
//! node.
//!
//! Only databases with open connections have a slot. The memory of a free slot returns to the system. A few
//! free slots keep their memory for the next databases, because the page faults for nine new pages take
//! longer than all other steps of opening a connection. Emulators of other processors keep all memory and
//! report that it was removed, so the arena tests this once.

use std::ffi::c_void;
use std::os::fd::OwnedFd;
use std::ptr::{self, NonNull};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::MemfdFlags;
use rustix::io;
use rustix::mm::{Advice, MapFlags, MremapFlags, ProtFlags};

use crate::lock_order::{ARENA, Ordered};

/// Number of WAL-indexes in one shared memory segment of 2.3 MiB (with memory pages of 4 KiB). The segment is
/// small enough for systems that do not overcommit memory (`vm.overcommit_memory = 2`).
const INDEX_SLOTS_IN_CHUNK: usize = 64;
/// Number of WAL-indexes of closed databases whose memory is kept for reuse, 36 KiB each.
const INDEX_SLOTS_KEPT: usize = 16;

#[cfg(test)]
thread_local! {
    /// Error with which the next changes of a mapping in this thread fail, for tests.
    pub(super) static REFUSAL: std::cell::Cell<Option<io::Errno>> = const { std::cell::Cell::new(None) };
}

const PROTECTION: ProtFlags = ProtFlags::READ.union(ProtFlags::WRITE);

/// Source of shared memory. It determines how a part of the memory is mapped a second time.
#[derive(Debug)]
enum Source {
    /// Anonymous shared mappings.
    Anonymous,
    /// Memory file without a name.
    File(OwnedFd),
}

impl Source {
    /// Returns a source that works on this system. If none works, the first allocation returns the error.
    fn find(os_page_size: usize) -> Source {
        let is_refused = |probe: Mapping| {
            let copy = remap(probe.address, os_page_size);
            copy.and_then(|copy| remap_to(probe.address, os_page_size, &copy)).is_err()
        };
        if Source::Anonymous.create(0, os_page_size).is_ok_and(is_refused) {
            if let Ok(file) = rustix::fs::memfd_create("dqlite-index", MemfdFlags::CLOEXEC) {
                return Source::File(file);
            }
        }
        Source::Anonymous
    }

    /// Allocates shared memory filled with zeros. `offset` is the current end of the memory file, if the
    /// source is one.
    fn create(&self, offset: u64, len: usize) -> io::Result<Mapping> {
        match self {
            Source::Anonymous => {
                // SAFETY: a new mapping at an address of the kernel's choice touches nothing that exists.
                let address = unsafe {
                    rustix::mm::mmap_anonymous(ptr::null_mut(), len, PROTECTION, MapFlags::SHARED)
                }?;
                Ok(Mapping::at(address.cast(), len))
            }
            Source::File(file) => {
                rustix::fs::ftruncate(file, offset + len as u64)?;
                map(file, offset, len)
            }
        }
    }

    /// Returns whether memory is full of zeros after `removal`. The source must not be in use yet.
    fn is_emptied_by(&self, removal: Advice, os_page_size: usize) -> bool {
        let Ok(probe) = self.create(0, os_page_size) else { return false };
        let first = probe.address.as_ptr();
        // SAFETY: the page belongs to this function, which alone reads and writes it. The accesses are
        // volatile, because the compiler does not know that `madvise` changes memory. The first slot of a
        // memory file begins with this byte, so it must become 0 again.
        unsafe {
            first.write_volatile(1);
            let is_removed = rustix::mm::madvise(first.cast(), os_page_size, removal).is_ok();
            let is_empty = first.read_volatile() == 0;
            first.write_volatile(0);
            is_removed && is_empty
        }
    }
}

/// Creates a second mapping of the anonymous shared memory at `start`.
fn remap(start: NonNull<u8>, len: usize) -> io::Result<Mapping> {
    // SAFETY: an old size of 0 keeps the old mapping, and the new one overlaps no other mapping.
    let address = unsafe { rustix::mm::mremap(start.as_ptr().cast(), 0, len, MremapFlags::MAYMOVE) }?;
    Ok(Mapping::at(address.cast(), len))
}

/// Replaces the beginning of `target` by a second mapping of the anonymous shared memory at `start`. With the
/// feature `use-libc`, rustix 1.1 passes a wrong flag, and the kernel refuses this.
fn remap_to(start: NonNull<u8>, len: usize, target: &Mapping) -> io::Result<()> {
    #[cfg(test)]
    REFUSAL.get().map_or(Ok(()), Err)?;
    let (from, to) = (start.as_ptr().cast(), target.beginning(len));
    // SAFETY: an old size of 0 keeps the source mapping. Only memory inside the target is replaced. It is
    // never left unmapped, because the kernel checks its limits before it unmaps the old part, or needs no
    // more memory than it frees.
    unsafe { rustix::mm::mremap_fixed(from, 0, len, MremapFlags::MAYMOVE, to) }?;
    Ok(())
}

/// Maps a part of the memory file.
fn map(file: &OwnedFd, offset: u64, len: usize) -> io::Result<Mapping> {
    // SAFETY: the kernel chooses an address where nothing is mapped.
    let address =
        unsafe { rustix::mm::mmap(ptr::null_mut(), len, PROTECTION, MapFlags::SHARED, file, offset) }?;
    Ok(Mapping::at(address.cast(), len))
}

/// Mapping of shared memory. Unmapped when dropped.
#[derive(Debug)]
pub(super) struct Mapping {
    address: NonNull<u8>,
    len: usize,
}

// SAFETY: the memory belongs to no thread, and every access to it is atomic.
unsafe impl Send for Mapping {}
// SAFETY: see `Send`.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Creates a second mapping of `part`.
    pub(super) fn duplicate(part: Part<'_>) -> io::Result<Mapping> {
        match &part.slot.arena.source {
            Source::Anonymous => remap(part.start, part.len),
            Source::File(file) => map(file, part.offset, part.len),
        }
    }

    /// Replaces the beginning of this mapping by `part`. Changes nothing if it fails.
    pub(super) fn show_at_start(&self, part: Part<'_>) -> io::Result<()> {
        match &part.slot.arena.source {
            Source::Anonymous => remap_to(part.start, part.len, self),
            Source::File(file) => {
                #[cfg(test)]
                REFUSAL.get().map_or(Ok(()), Err)?;
                let (to, flags) = (self.beginning(part.len), MapFlags::SHARED | MapFlags::FIXED);
                // SAFETY: as in `remap_to`.
                unsafe { rustix::mm::mmap(to, part.len, PROTECTION, flags, file, part.offset) }?;
                Ok(())
            }
        }
    }

    fn at(address: *mut u8, len: usize) -> Mapping {
        let address = NonNull::new(address).expect("the kernel never maps at address 0 unasked");
        Mapping { address, len }
    }

    /// Returns the address of the first `len` bytes, which may be replaced.
    fn beginning(&self, len: usize) -> *mut c_void {
        assert!(len <= self.len, "{len} bytes do not fit the mapping of {}", self.len);
        self.address.as_ptr().cast()
    }

    /// Returns the address of the mapping.
    pub(super) fn address(&self) -> *mut u8 {
        self.address.as_ptr()
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the mapping belongs to this object and is not used any more. If the kernel has no memory to
        // split a larger mapping, the memory stays mapped.
        let _ = unsafe { rustix::mm::munmap(self.address.as_ptr().cast(), self.len) };
    }
}

/// Part of a slot. The lifetime keeps the slot allocated.
#[derive(Debug, Clone, Copy)]
pub(super) struct Part<'a> {
    start: NonNull<u8>,
    /// Offset in the memory file, if there is one.
    offset: u64,
    len: usize,
    slot: &'a Slot,
}

/// Shared memory of a node.
#[derive(Debug)]
pub(super) struct Arena {
    source: Source,
    /// Advice by which the system removes the memory of a slot, or nothing if it would keep the memory.
    removal: Option<Advice>,
    os_page_size: usize,
    region_size: usize,
    slots: Ordered<Mutex<Slots>, ARENA>,
}

#[derive(Debug, Default)]
struct Slots {
    /// Mappings that the slots are parts of. They stay until the arena is dropped; without slots in use they
    /// take address space only.
    chunks: Vec<Mapping>,
    /// Free slots that are filled with zeros.
    empty: Vec<Start>,
    /// Free slots that still have their old content.
    used: Vec<Start>,
}

/// Address of a slot in one of the chunks, and its offset in the memory file, if there is one.
#[derive(Debug, Clone, Copy)]
struct Start(NonNull<u8>, u64);

// SAFETY: the memory belongs to no thread, and the owner of the address decides who uses it.
unsafe impl Send for Start {}
// SAFETY: see `Send`.
unsafe impl Sync for Start {}

impl Arena {
    /// Creates an arena without memory. Its slots are for a region of `region_size` bytes in two views.
    pub(super) fn new(os_page_size: usize, region_size: usize) -> Arena {
        Arena::with(Source::find(os_page_size), Advice::LinuxRemove, os_page_size, region_size)
    }

    fn with(source: Source, removal: Advice, os_page_size: usize, region_size: usize) -> Arena {
        let region_size = region_size.next_multiple_of(os_page_size);
        let removal = source.is_emptied_by(removal, os_page_size).then_some(removal);
        Arena { source, removal, os_page_size, region_size, slots: Ordered::default() }
    }

    /// Checks that this system can map memory a second time and replace a part of a mapping.
    pub(super) fn check_system(self: &Arc<Arena>) -> io::Result<()> {
        let slot = self.take()?;
        Mapping::duplicate(slot.committed_region())?.show_at_start(slot.speculative_page())
    }

    /// Returns a free slot filled with zeros.
    pub(super) fn take(self: &Arc<Arena>) -> io::Result<Slot> {
        let mut slots = self.slots.lock();
        let used = slots.used.pop();
        let start = match used {
            Some(start) => start,
            None => match slots.empty.pop() {
                Some(start) => start,
                None => self.add_chunk(&mut slots)?,
            },
        };
        drop(slots);
        if used.is_some() {
            // SAFETY: the slot is inside a chunk and has no other user.
            unsafe { start.0.write_bytes(0, self.slot_size()) };
        }
        Ok(Slot { arena: Arc::clone(self), start })
    }

    /// Maps another chunk, adds its slots to the free ones, and returns one of them.
    fn add_chunk(&self, slots: &mut Slots) -> io::Result<Start> {
        let len = INDEX_SLOTS_IN_CHUNK * self.slot_size();
        let offset = (slots.chunks.len() * len) as u64;
        let chunk = self.source.create(offset, len)?;
        let slot = |i: usize| {
            let begin = i * self.slot_size();
            // SAFETY: the slot is inside the chunk.
            Start(unsafe { chunk.address.add(begin) }, offset + begin as u64)
        };
        slots.empty.extend((1..INDEX_SLOTS_IN_CHUNK).rev().map(slot));
        let first = slot(0);
        slots.chunks.push(chunk);
        Ok(first)
    }

    fn give_back(&self, start: Start) {
        let mut slots = self.slots.lock();
        let removal = match self.removal {
            Some(removal) if slots.used.len() >= INDEX_SLOTS_KEPT => removal,
            // The memory stays allocated and is cleared when the slot is used again.
            _ => return slots.used.push(start),
        };
        drop(slots);
        // SAFETY: the slot is inside a chunk and has no user, so its memory may be removed.
        let emptied = unsafe { rustix::mm::madvise(start.0.as_ptr().cast(), self.slot_size(), removal) };
        let mut slots = self.slots.lock();
        match emptied {
            Ok(()) => slots.empty.push(start),
            Err(_) => slots.used.push(start),
        }
    }

    fn slot_size(&self) -> usize {
        self.os_page_size + self.region_size
    }

    /// Returns the number of free slots with memory, of free slots without memory, and of chunks.
    #[cfg(test)]
    fn counts(&self) -> (usize, usize, usize) {
        let slots = self.slots.lock();
        (slots.used.len(), slots.empty.len(), slots.chunks.len())
    }
}

/// Memory of one WAL-index. Becomes free when dropped.
#[derive(Debug)]
pub(super) struct Slot {
    arena: Arc<Arena>,
    start: Start,
}

impl Slot {
    /// Returns the first page of the speculative view.
    pub(super) fn speculative_page(&self) -> Part<'_> {
        Part { start: self.start.0, offset: self.start.1, len: self.arena.os_page_size, slot: self }
    }

    /// Returns the first page of the committed view.
    pub(super) fn committed_page(&self) -> Part<'_> {
        Part { len: self.arena.os_page_size, ..self.committed_region() }
    }

    /// Returns the whole region of the committed view.
    pub(super) fn committed_region(&self) -> Part<'_> {
        // SAFETY: the region is inside the slot, after the speculative page.
        let start = unsafe { self.start.0.add(self.arena.os_page_size) };
        let offset = self.start.1 + self.arena.os_page_size as u64;
        Part { start, offset, len: self.arena.region_size, slot: self }
    }

    /// Returns the size of the part that the two views do not share, in bytes.
    pub(super) fn os_page_size(&self) -> usize {
        self.arena.os_page_size
    }
}

impl Part<'_> {
    /// Returns the address of this part.
    pub(super) fn address(self) -> *mut u8 {
        self.start.as_ptr()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.arena.give_back(self.start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    unsafe extern "C" {
        fn mincore(address: *mut std::ffi::c_void, len: usize, out: *mut u8) -> std::ffi::c_int;
    }

    fn sources() -> [Source; 2] {
        let file = rustix::fs::memfd_create("dqlite-test", MemfdFlags::CLOEXEC).unwrap();
        [Source::Anonymous, Source::File(file)]
    }

    fn arena(source: Source, removal: Advice) -> Arc<Arena> {
        Arc::new(Arena::with(source, removal, rustix::param::page_size(), 32 << 10))
    }

    /// Returns an arena for each source.
    fn arenas() -> [Arc<Arena>; 2] {
        sources().map(|source| arena(source, Advice::LinuxRemove))
    }

    fn bytes(slot: &Slot) -> &[u8] {
        // SAFETY: the slot belongs to the caller, and no thread writes to it.
        unsafe { std::slice::from_raw_parts(slot.start.0.as_ptr(), slot.arena.slot_size()) }
    }

    fn fill(slot: &Slot) {
        // SAFETY: see `bytes`.
        unsafe { slot.start.0.write_bytes(7, slot.arena.slot_size()) };
    }

    /// Takes more slots than a chunk has, and expects that each is full of zeros and belongs to nobody else.
    /// Repeats this with slots that are full of other bytes.
    fn expect_empty_slots(arena: &Arc<Arena>) {
        for _ in 0..3 {
            let slots: Vec<_> = (0..INDEX_SLOTS_IN_CHUNK + 5).map(|_| arena.take().unwrap()).collect();
            for slot in &slots {
                assert!(bytes(slot).iter().all(|byte| *byte == 0));
                fill(slot);
            }
        }
    }

    #[test]
    fn every_slot_is_full_of_zeros_and_nobody_elses() {
        for arena in arenas() {
            expect_empty_slots(&arena);
            let (used, empty, chunks) = arena.counts();
            assert_eq!((used + empty, chunks), (2 * INDEX_SLOTS_IN_CHUNK, 2));
        }
    }

    #[test]
    fn slots_are_full_of_zeros_although_the_system_keeps_memory_that_it_reports_as_removed() {
        // This advice succeeds and changes nothing, like every advice under qemu.
        for arena in sources().map(|source| arena(source, Advice::Normal)) {
            expect_empty_slots(&arena);
            assert_eq!(arena.counts(), (INDEX_SLOTS_IN_CHUNK + 5, INDEX_SLOTS_IN_CHUNK - 5, 2));
        }
    }

    #[test]
    fn a_system_that_replaces_no_mapping_by_anonymous_memory_gets_a_file() {
        REFUSAL.set(Some(io::Errno::INVAL));
        let arena = Arc::new(Arena::new(rustix::param::page_size(), 32 << 10));
        REFUSAL.set(None);
        assert!(matches!(arena.source, Source::File(_)));
        arena.check_system().unwrap();
    }

    #[test]
    fn memory_of_slots_that_nobody_has_goes_back_to_the_system() {
        for arena in arenas() {
            let slots: Vec<_> = (0..INDEX_SLOTS_IN_CHUNK).map(|_| arena.take().unwrap()).collect();
            slots.iter().for_each(fill);
            let resident = || {
                let chunk = arena.slots.lock().chunks[0].address();
                let mut pages = vec![0; INDEX_SLOTS_IN_CHUNK * arena.slot_size() / arena.os_page_size];
                let len = pages.len() * arena.os_page_size;
                // SAFETY: the vector has one byte for each page of the chunk.
                let code = unsafe { mincore(chunk.cast(), len, pages.as_mut_ptr()) };
                assert_eq!(code, 0);
                pages.iter().filter(|page| **page & 1 != 0).count() * arena.os_page_size / arena.slot_size()
            };
            assert_eq!(resident(), INDEX_SLOTS_IN_CHUNK);
            drop(slots);
            assert_eq!(resident(), INDEX_SLOTS_KEPT);
            assert_eq!(arena.counts(), (INDEX_SLOTS_KEPT, INDEX_SLOTS_IN_CHUNK - INDEX_SLOTS_KEPT, 1));
        }
    }

    #[test]
    fn a_mapping_shows_the_memory_of_its_slot_in_either_view() {
        for arena in arenas() {
            let slot = arena.take().unwrap();
            let mapping = Mapping::duplicate(slot.committed_region()).unwrap();
            let first = || {
                // SAFETY: the address is inside the mapping, and no thread writes to it.
                unsafe { mapping.address().read_volatile() }
            };
            // SAFETY: the address is inside the slot.
            unsafe { slot.committed_page().address().write_volatile(1) };
            // SAFETY: the address is inside the slot.
            unsafe { slot.speculative_page().address().write_volatile(2) };
            assert_eq!(first(), 1);
            mapping.show_at_start(slot.speculative_page()).unwrap();
            assert_eq!(first(), 2);
            mapping.show_at_start(slot.committed_page()).unwrap();
            assert_eq!(first(), 1);
        }
    }

    #[test]
    fn mappings_of_different_slots_show_different_parts_of_the_memory_file() {
        let [_, arena] = arenas();
        let slots: Vec<_> = (0..INDEX_SLOTS_IN_CHUNK + 5).map(|_| arena.take().unwrap()).collect();
        for slot in &slots {
            let parts = [slot.speculative_page(), slot.committed_region()];
            let mappings = parts.map(|part| Mapping::duplicate(part).unwrap());
            // SAFETY: the address is inside the mapping, and no thread writes to it.
            let first = |mapping: &Mapping| unsafe { mapping.address().read_volatile() };
            assert_eq!(mappings.each_ref().map(first), [0, 0]);
            fill(slot);
            assert_eq!(mappings.each_ref().map(first), [7, 7]);
        }
    }

    #[test]
    fn a_dropped_arena_leaves_no_mapping_in_the_process() {
        let is_mapped = || std::fs::read_to_string("/proc/self/maps").unwrap().contains("dqlite-dropped");
        let file = rustix::fs::memfd_create("dqlite-dropped", MemfdFlags::CLOEXEC).unwrap();
        let arena = arena(Source::File(file), Advice::LinuxRemove);
        arena.check_system().unwrap();
        assert!(is_mapped());
        drop(arena);
        assert!(!is_mapped());
    }

    #[test]
    fn a_system_that_replaces_no_mapping_at_all_gets_no_vfs() {
        REFUSAL.set(Some(io::Errno::PERM));
        let error = crate::vfs::Vfs::register(1000).err();
        REFUSAL.set(None);
        assert_eq!(error, Some(crate::vfs::Error::NoSecondMapping(io::Errno::PERM)));
    }
}
