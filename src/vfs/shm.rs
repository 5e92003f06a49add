//! WAL-index of one database in two views. SQLite finds the newest frame of a page through the WAL-index and
//! ignores all frames after the `mxFrame` of its header. So one index with two headers represents two states
//! of the database: the *committed* view for readers, and the *speculative* view for the next writer. See
//! SQLite's "WAL-mode File Format", section 2.
//!
//! ```text
//! region 0, 32 KiB, native byte order
//!      0  header, copy 1 (48 bytes)       48  header, copy 2
//!     96  nBackfill u32     100  read marks 5 x u32     120  lock bytes
//!    128  nBackfillAttempted u32                        132  unused
//!    136  page numbers of frames 1..4062, u32 each
//!  16384  hash slots 8192 x u16: 1-based entry of this region, 0 = empty
//!         hash = page * 383 mod 8192, linear probing
//! region k >= 1: page numbers 4096 x u32 (from frame 4063 + 4096 (k - 1)), then 8192 hash slots
//!
//! header: version 3007000 u32, 0 u32, change counter u32, isInit u8 = 1, big-endian checksums u8,
//!         page size u16, mxFrame u32, database size u32, frame checksum 2 x u32, salts 2 x 4 bytes,
//!         checksum of bytes 0..40 2 x u32
//!
//! memory: C = 32 KiB, S = one OS page, both in a slot of the arena; regions >= 1 are heap memory
//!   committed view   = C[0 .. 32 KiB]
//!   speculative view = S[0 .. page] + C[page .. 32 KiB]
//!   a handle switches by mapping the first page of the one over that of the other, at the same address
//! ```
//!
//! The WAL-index exists only while a connection has mapped it. Otherwise only the two headers are kept. The
//! first connection that maps it rebuilds it from the frames of the WAL, and the last one drops it. So
//! thousands of unused databases need no mappings and hardly any memory, and followers need not update an
//! index.
//!
//! Both views share everything after the first OS page: the hash slots, and with pages of 4 KiB most page
//! numbers. This is safe because frames are only appended after both `mxFrame`s, and a reader ignores entries
//! after its own `mxFrame`. New frames are entered in the speculative view, and after their commit in the
//! part of the committed view that is not shared. With OS pages of 64 KiB, as on POWER, the views share
//! nothing of region 0, and the committed view has hash slots of its own.
//!
//! SQLite reads and writes this memory in other threads at the same time. All accesses here are atomic.
//! Headers are written in the same order as in SQLite (copy 2, fence, copy 1), so that readers notice an
//! incomplete header.

use std::ffi::c_void;
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering, fence};

use crate::config::PAGE_SIZE;
use rustix::io;

use super::View;
use super::arena::{Arena, Mapping, Slot};
use super::pages::PageNumber;

/// Size of a WAL-index region in bytes, which SQLite determines.
pub(super) const REGION_SIZE: usize = 32 << 10;

const HEADER_SIZE: usize = 48;
const HEADER_WORDS: usize = HEADER_SIZE / 4;
const CHECKPOINT_INFO_OFFSET: usize = 96;
const BACKFILL_ATTEMPTED_OFFSET: usize = 128;
const FIRST_ENTRY_OFFSET: usize = 136;
const HASH_OFFSET: usize = 16 << 10;
const HASH_SLOTS: usize = 8192;
const ENTRIES: usize = 4096;
const FIRST_REGION_ENTRIES: usize = (HASH_OFFSET - FIRST_ENTRY_OFFSET) / 4;
const VERSION: u32 = 3_007_000;
const MARK_UNUSED: u32 = u32::MAX;
/// Initial `nBackfill`, followed by the read marks. Mark 0 means "main file only", mark 1 is free for
/// readers.
const FRESH_CHECKPOINT_INFO: [u32; 6] = [0, 0, 0, MARK_UNUSED, MARK_UNUSED, MARK_UNUSED];

/// Variable fields of the header of one view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// Change counter. Grows with every header, whether SQLite or this module writes it.
    pub(super) change_counter: u32,
    /// Last frame of this view (`mxFrame`).
    pub(super) last_frame: u32,
    /// Size of the database in this view, in pages.
    pub(super) size: u32,
    /// Unique number. SQLite stores the checksum of the last frame here, and never checks it.
    pub(super) frame_checksum: [u32; 2],
    /// Salts 1 and 2. Big-endian in memory, as in the WAL file.
    pub(super) salts: [u32; 2],
}

impl Header {
    fn to_words(self) -> [u32; HEADER_WORDS] {
        let page_size = (PAGE_SIZE as u16).to_ne_bytes();
        let kind = [1, u8::from(cfg!(target_endian = "big")), page_size[0], page_size[1]];
        let mut words = [0; HEADER_WORDS];
        words[0] = VERSION;
        words[2] = self.change_counter;
        words[3] = u32::from_ne_bytes(kind);
        words[4] = self.last_frame;
        words[5] = self.size;
        words[6..8].copy_from_slice(&self.frame_checksum);
        words[8] = self.salts[0].to_be();
        words[9] = self.salts[1].to_be();
        let checksum = checksum(&words[..10]);
        words[10..].copy_from_slice(&checksum);
        words
    }

    fn from_words(words: &[u32; HEADER_WORDS]) -> Header {
        assert_eq!(words[10..], checksum(&words[..10]), "a WAL-index header is damaged: {words:x?}");
        Header {
            change_counter: words[2],
            last_frame: words[4],
            size: words[5],
            frame_checksum: [words[6], words[7]],
            salts: [u32::from_be(words[8]), u32::from_be(words[9])],
        }
    }
}

/// Computes SQLite's checksum over words in native byte order. Their number must be even.
fn checksum(words: &[u32]) -> [u32; 2] {
    words.chunks_exact(2).fold([0, 0], |[s0, s1], pair| {
        let s0 = s0.wrapping_add(pair[0]).wrapping_add(s1);
        [s0, s1.wrapping_add(pair[1]).wrapping_add(s0)]
    })
}

/// Returns the region and the entry of a frame, both counted from 0.
fn locate(frame: u32) -> (usize, usize) {
    let entry = frame as usize - 1;
    match entry.checked_sub(FIRST_REGION_ENTRIES) {
        None => (0, entry),
        Some(rest) => (1 + rest / ENTRIES, rest % ENTRIES),
    }
}

fn entry_offset(region: usize, entry: usize) -> usize {
    entry * 4 + if region == 0 { FIRST_ENTRY_OFFSET } else { 0 }
}

fn entries_in(region: usize) -> usize {
    if region == 0 { FIRST_REGION_ENTRIES } else { ENTRIES }
}

fn first_slot(page: PageNumber) -> usize {
    page.wrapping_mul(383) as usize % HASH_SLOTS
}

/// Mapping of region 0 for one open file.
#[derive(Debug)]
pub(super) struct ViewMapping {
    mapping: Mapping,
    shows: View,
    slot: Arc<Slot>,
}

impl ViewMapping {
    /// Maps region 0 in a view.
    pub(super) fn new(slot: Arc<Slot>, view: View) -> io::Result<ViewMapping> {
        let mapping = Mapping::duplicate(slot.committed_region())?;
        let mut mapping = ViewMapping { mapping, shows: View::Committed, slot };
        mapping.show(view)?;
        Ok(mapping)
    }

    /// Switches to a view without a change of the address. Keeps the current view if it fails.
    pub(super) fn show(&mut self, view: View) -> io::Result<()> {
        if self.shows != view {
            self.mapping.show_at_start(match view {
                View::Committed => self.slot.committed_page(),
                View::Speculative => self.slot.speculative_page(),
            })?;
            self.shows = view;
        }
        Ok(())
    }

    /// Returns the address of region 0 for SQLite.
    pub(super) fn address(&self) -> *mut c_void {
        self.mapping.address().cast()
    }
}

/// Region that all views and all open files share. Its address does not change while the index is mapped.
type Region = [AtomicU32; REGION_SIZE / 4];

/// WAL-index that no open file has mapped any more. Must be dropped without a lock, because this takes long.
#[derive(Debug)]
#[must_use]
pub(super) struct Unused {
    _index: SharedIndex,
}

/// Access of the database to both views. Methods that write must be called under the lock of the database.
#[derive(Debug)]
pub(super) struct WalIndex {
    /// Headers of the committed and of the speculative view. Valid only while `shared` is `None`.
    headers: [Header; 2],
    shared: Option<SharedIndex>,
    /// Number of open files that have mapped the index.
    users: usize,
}

impl WalIndex {
    /// Creates an index that no open file has mapped, with the same header for both views.
    pub(super) fn new(header: Header) -> WalIndex {
        WalIndex { headers: [header, header], shared: None, users: 0 }
    }

    /// Returns the memory for one more open file. The first call creates the index from `frames`, the page
    /// numbers of all frames of the WAL in order. Each call must be followed by [`WalIndex::detach`].
    pub(super) fn attach(
        &mut self,
        arena: &Arc<Arena>,
        frames: impl Iterator<Item = PageNumber>,
    ) -> io::Result<Arc<Slot>> {
        let shared = match &mut self.shared {
            Some(shared) => shared,
            none => {
                let mut filled = SharedIndex::new(arena.take()?);
                filled.reset(&self.headers);
                for (frame, page) in (1..).zip(frames) {
                    filled.extend(frame, page);
                }
                filled.publish_entries(1, self.headers[View::Committed as usize].last_frame);
                none.insert(filled)
            }
        };
        self.users += 1;
        Ok(Arc::clone(&shared.slot))
    }

    /// Releases the memory for one open file. Returns the index if this was the last file that used it.
    pub(super) fn detach(&mut self) -> Option<Unused> {
        assert!(self.users > 0, "a handle that leaves the WAL-index has it mapped");
        self.users -= 1;
        if self.users > 0 {
            return None;
        }
        // Only now, because SQLite may write the headers for another file.
        self.headers = [View::Committed, View::Speculative].map(|view| self.header(view));
        self.shared.take().map(|index| Unused { _index: index })
    }

    /// Returns the header of a view. The caller must ensure that no thread writes it at the same time.
    pub(super) fn header(&self, view: View) -> Header {
        match &self.shared {
            Some(shared) => shared.header(view),
            None => self.headers[view as usize],
        }
    }

    /// Writes the header of a view. A concurrent reader sees the old header, the new one, or two different
    /// copies, which it reads again.
    pub(super) fn set_header(&mut self, view: View, header: &Header) {
        match &self.shared {
            Some(shared) => shared.set_header(view, header),
            None => self.headers[view as usize] = *header,
        }
    }

    /// Starts a new generation of the WAL, which has no committed frames yet: resets the backfill counters
    /// and the read marks, then writes the headers.
    pub(super) fn reset(&mut self, committed: &Header, speculative: &Header) {
        let headers = [*committed, *speculative];
        match &self.shared {
            Some(shared) => shared.reset(&headers),
            None => self.headers = headers,
        }
    }

    /// Adds a frame at the end of the index, for the speculative view.
    pub(super) fn extend(&mut self, frame: u32, page: PageNumber) {
        if let Some(shared) = &mut self.shared {
            shared.extend(frame, page);
        }
    }

    /// Adds published frames to the part of the committed view that is not shared. They must follow those
    /// that were published before.
    pub(super) fn publish_entries(&self, first: u32, last: u32) {
        if let Some(shared) = &self.shared {
            shared.publish_entries(first, last);
        }
    }

    /// Returns the address of a region from 1 on for SQLite, or NULL if it does not exist and `create` is
    /// false.
    pub(super) fn region_address(&mut self, region: usize, create: bool) -> *mut c_void {
        self.shared.as_mut().map_or(ptr::null_mut(), |shared| shared.region_address(region, create))
    }

    /// Returns the number of regions, region 0 included.
    #[cfg(feature = "internals")]
    pub(super) fn region_count(&self) -> usize {
        self.shared.as_ref().map_or(0, |shared| 1 + shared.regions.iter().flatten().count())
    }
}

/// WAL-index in shared memory. Exists while open files have mapped it.
#[derive(Debug)]
struct SharedIndex {
    slot: Arc<Slot>,
    /// Regions from 1 on. SQLite may request them in any order.
    regions: Vec<Option<Arc<Region>>>,
}

impl SharedIndex {
    /// Creates an index without frames. Its headers are zeros until [`SharedIndex::reset`] is called.
    fn new(slot: Slot) -> SharedIndex {
        SharedIndex { slot: Arc::new(slot), regions: Vec::new() }
    }

    /// See [`WalIndex::header`].
    fn header(&self, view: View) -> Header {
        let mut words = [0; HEADER_WORDS];
        for (i, word) in words.iter_mut().enumerate() {
            *word = self.word(view, 0, i * 4).load(Ordering::Relaxed);
        }
        Header::from_words(&words)
    }

    /// See [`WalIndex::set_header`]. Writes the copies in the same order as SQLite.
    fn set_header(&self, view: View, header: &Header) {
        let words = header.to_words();
        fence(Ordering::SeqCst);
        for copy in [1, 0] {
            for (i, word) in words.iter().enumerate() {
                self.word(view, 0, copy * HEADER_SIZE + i * 4).store(*word, Ordering::Relaxed);
            }
            fence(Ordering::SeqCst);
        }
    }

    /// See [`WalIndex::reset`].
    fn reset(&self, headers: &[Header; 2]) {
        for (view, header) in [View::Committed, View::Speculative].into_iter().zip(headers) {
            for (i, value) in FRESH_CHECKPOINT_INFO.iter().enumerate() {
                self.word(view, 0, CHECKPOINT_INFO_OFFSET + i * 4).store(*value, Ordering::Relaxed);
            }
            self.word(view, 0, BACKFILL_ATTEMPTED_OFFSET).store(0, Ordering::Relaxed);
            self.set_header(view, header);
        }
    }

    /// See [`WalIndex::extend`].
    fn extend(&mut self, frame: u32, page: PageNumber) {
        let (region, entry) = locate(frame);
        self.ensure_region(region);
        self.enter(View::Speculative, region, entry, page);
    }

    /// Writes an entry and its hash slot. As in SQLite, the first entry of a region clears the region, and a
    /// frame that replaces dropped ones removes their entries.
    fn enter(&self, view: View, region: usize, entry: usize, page: PageNumber) {
        let number = self.word(view, region, entry_offset(region, entry));
        if entry == 0 || number.load(Ordering::Relaxed) != 0 {
            self.clear_from(view, region, entry);
        }
        let mut slot = first_slot(page);
        let mut probes = 0;
        while self.hash_slot(view, region, slot).load(Ordering::Relaxed) != 0 {
            slot = (slot + 1) % HASH_SLOTS;
            probes += 1;
            assert!(probes <= entry, "region {region} holds more hash entries than its {entry} frames");
        }
        number.store(page, Ordering::Relaxed);
        let value = u16::try_from(entry + 1).expect("a region has at most 4096 entries");
        self.hash_slot(view, region, slot).store(value, Ordering::Release);
    }

    /// See [`WalIndex::publish_entries`].
    fn publish_entries(&self, first: u32, last: u32) {
        let unshared = self.slot.os_page_size().min(HASH_OFFSET) - FIRST_ENTRY_OFFSET;
        let has_own_hash = self.slot.os_page_size() > HASH_OFFSET;
        for frame in first..=last.min(unshared as u32 / 4) {
            let entry = frame as usize - 1;
            let offset = entry_offset(0, entry);
            let page = self.word(View::Speculative, 0, offset).load(Ordering::Relaxed);
            if has_own_hash {
                self.enter(View::Committed, 0, entry, page);
            } else {
                self.word(View::Committed, 0, offset).store(page, Ordering::Relaxed);
            }
        }
    }

    /// See [`WalIndex::region_address`].
    fn region_address(&mut self, region: usize, create: bool) -> *mut c_void {
        if create {
            self.ensure_region(region);
        }
        match self.regions.get(region - 1) {
            Some(Some(memory)) => memory.as_ptr().cast_mut().cast(),
            _ => ptr::null_mut(),
        }
    }

    fn ensure_region(&mut self, region: usize) {
        if region > self.regions.len() {
            self.regions.resize(region, None);
        }
        if let Some(missing @ None) = region.checked_sub(1).and_then(|i| self.regions.get_mut(i)) {
            *missing = Some(Arc::new([const { AtomicU32::new(0) }; REGION_SIZE / 4]));
        }
    }

    /// Removes the entries of a region from `entry` on, and their hash slots. The search still finds the
    /// other entries: they were added earlier, so the removed ones do not precede them in a chain of probes.
    fn clear_from(&self, view: View, region: usize, entry: usize) {
        for slot in 0..HASH_SLOTS {
            let slot = self.hash_slot(view, region, slot);
            if usize::from(slot.load(Ordering::Relaxed)) > entry {
                slot.store(0, Ordering::Relaxed);
            }
        }
        for entry in entry..entries_in(region) {
            self.word(view, region, entry_offset(region, entry)).store(0, Ordering::Relaxed);
        }
    }

    fn word(&self, view: View, region: usize, offset: usize) -> &AtomicU32 {
        let address = self.region_start(view, region, offset).wrapping_add(offset).cast();
        // SAFETY: the offset is a multiple of 4 in a region that lives as long as `self`. All accesses except
        // those of SQLite are atomic, and SQLite expects changes at any time.
        unsafe { AtomicU32::from_ptr(address) }
    }

    fn hash_slot(&self, view: View, region: usize, slot: usize) -> &AtomicU16 {
        let offset = HASH_OFFSET + slot * 2;
        let address = self.region_start(view, region, offset).wrapping_add(offset).cast();
        // SAFETY: see `word`. The offset is a multiple of 2.
        unsafe { AtomicU16::from_ptr(address) }
    }

    /// Returns the address of the region that contains `offset`, for one view.
    fn region_start(&self, view: View, region: usize, offset: usize) -> *mut u8 {
        assert!(offset < REGION_SIZE, "offset {offset} is outside a WAL-index region");
        match region.checked_sub(1) {
            None if view == View::Speculative && offset < self.slot.os_page_size() => {
                self.slot.speculative_page().address()
            }
            None => self.slot.committed_region().address(),
            Some(i) => {
                let memory = self.regions[i].as_ref().expect("a frame's region exists once it was entered");
                memory.as_ptr().cast_mut().cast()
            }
        }
    }
}

#[cfg(test)]
#[path = "shm_test.rs"]
mod tests;
