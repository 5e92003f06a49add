//! Provides a private, in-memory WAL-index for one SQLite connection, and writes its header to control
//! SQLite's page cache.
//!
//! SQLite expects the WAL-index (the `-shm` file) to be shared by all connections to a database, and detects
//! other connections' commits by changes of its header. In dqlite, commits can come from other machines,
//! which share no memory with the connection. So each connection gets a private WAL-index, which SQLite
//! maintains as usual for its own writes. When another connection has changed the database, dqlite writes a
//! new header into that WAL-index, which makes SQLite drop its outdated page cache.
//!
//! Three components use this module: the SQLite VFS inside a node, the VFS that an application can load into
//! its own SQLite as an extension, and the [mount].
//!
//! This module writes only the first 34 words of the WAL-index. Each word has 32 bits and is in native byte
//! order. The layout is SQLite's (see <https://sqlite.org/walformat.html>):
//!
//! ```text
//! words      content
//!  0         format version
//!  1         unused
//!  2         change counter
//!  3         "is initialised" flag (1 byte), byte order of checksums (1 byte), page size (2 bytes)
//!  4         number of committed frames in the WAL
//!  5         number of pages in the database
//!  6 to 7    checksum of the last frame
//!  8 to 9    salt of the WAL
//! 10 to 11   checksum of words 0 to 9
//! 12 to 23   copy of words 0 to 11
//! 24         number of frames that checkpoints have copied to the database file
//! 25 to 29   read marks
//! 30 to 31   bytes reserved for file locks
//! 32         number of frames that checkpoints have attempted to copy
//! 33         unused
//! ```
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::ffi::c_void;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use crate::config::PAGE_SIZE;

/// Size of the regions in which SQLite maps the WAL-index.
pub const REGION_BYTES: usize = 32 * 1024;
/// Number of frames that the first region has room for. Later regions have room for more, because they have
/// no header.
const REGION_FRAMES_MIN: usize = 4062;

const FORMAT_VERSION: u32 = 3_007_000;
const HEADER_WORDS: usize = 12;
const UNUSED: usize = 1;
const CHANGES: usize = 2;
const FRAMES: usize = 4;
const PAGES: usize = 5;
const CHECKPOINTED: usize = 24;
const CHECKPOINT_TRIED: usize = 32;
const WORDS_BEFORE_FRAMES: usize = 34;
/// Size in bytes of the two header copies and the checkpoint information at the start of the WAL-index.
pub const START_BYTES: usize = 4 * WORDS_BEFORE_FRAMES;
/// Byte offsets of the three words in the first [`START_BYTES`] that SQLite does not use. SQLite preserves
/// their values when it writes a header, so the mount stores a sequence number (the stamp) there.
pub const STAMP_OFFSETS: [usize; 3] = [4 * UNUSED, 4 * (HEADER_WORDS + UNUSED), START_BYTES - 4];

/// Counter for the second salt of new headers. The counter is shared by the whole process, so that
/// `sqlite3_snapshot_open` cannot mistake a header of another state or connection for the current header.
static NEXT_SALT: AtomicU32 = AtomicU32::new(1);

/// The memory of one connection's WAL-index. The words are atomics because SQLite writes to them through
/// pointers that it keeps.
#[derive(Debug, Default)]
pub struct WalIndex {
    regions: Vec<Vec<AtomicU32>>,
}

impl WalIndex {
    /// Returns the address of a region, and allocates the region if necessary. The address stays valid until
    /// the WAL-index is dropped.
    pub fn map(&mut self, region: usize) -> *mut c_void {
        let is_new = self.regions.is_empty();
        while self.regions.len() <= region {
            self.regions.push((0..REGION_BYTES / 4).map(|_| AtomicU32::new(0)).collect());
        }
        if is_new {
            self.restart(0, 0);
        }
        self.regions[region].as_ptr().cast_mut().cast()
    }

    /// Allocates the regions for `frames` frames in advance. SQLite itself asks for them only after the
    /// frames are committed.
    pub fn reserve(&mut self, frames: usize) {
        self.map(frames / REGION_FRAMES_MIN);
    }

    /// Writes the header of an empty WAL for a database of `pages` pages. The header differs from all earlier
    /// headers, so SQLite drops its page cache. If `pages` is 0, SQLite gets the size from the main file.
    /// `log_index` is the position of the database's state in the Raft log.
    pub fn restart(&self, pages: u32, log_index: u64) {
        let Some(words) = self.regions.first() else { return };
        write_header(words, empty_header(pages, log_index, NEXT_SALT.fetch_add(1, Relaxed)));
        for word in &words[CHECKPOINTED..WORDS_BEFORE_FRAMES] {
            word.store(0, Relaxed);
        }
    }

    /// Changes the header, so that SQLite drops its page cache and gets the size from the main file. Unlike
    /// [`WalIndex::restart`], this keeps the frames, because SQLite clears a whole region when it writes the
    /// first frame of an empty WAL.
    pub fn announce_change(&self) {
        let Some(words) = self.regions.first() else { return };
        let mut header = std::array::from_fn(|position| words[position].load(Relaxed));
        header[PAGES] = 0;
        write_header(words, header);
    }

    /// Returns the number of frames that SQLite regards as committed.
    pub fn frames(&self) -> u32 {
        self.word(FRAMES)
    }

    /// Returns the number of frames that are marked as checkpointed.
    pub fn checkpointed(&self) -> u32 {
        self.word(CHECKPOINTED)
    }

    /// Returns the size of the database in pages, as SQLite has recorded it at its last commit.
    pub fn pages(&self) -> u32 {
        self.word(PAGES)
    }

    fn word(&self, position: usize) -> u32 {
        self.regions.first().map_or(0, |words| words[position].load(Relaxed))
    }

    /// Marks all frames as checkpointed. SQLite then reads from the main file only, and keeps its page cache.
    pub fn mark_checkpointed(&self) {
        let Some(words) = self.regions.first() else { return };
        for position in [CHECKPOINTED, CHECKPOINT_TRIED] {
            words[position].store(words[FRAMES].load(Relaxed), Relaxed);
        }
    }
}

/// Returns the first bytes of a WAL-index whose WAL is empty. This is for the mount, whose WAL-index is in
/// the memory of another process. `stamp` is stored at [`STAMP_OFFSETS`]; the other arguments are as for
/// [`WalIndex::restart`].
pub fn start_for_empty_wal(pages: u32, log_index: u64, stamp: u32) -> [u8; START_BYTES] {
    start_with(empty_header(pages, log_index, stamp), stamp)
}

/// Returns the first bytes of a WAL-index with a valid checksum but a format version that no SQLite knows.
/// SQLite fails every transaction that finds such a header.
pub fn start_in_unknown_format(stamp: u32) -> [u8; START_BYTES] {
    let mut header = empty_header(0, 0, 0);
    header[0] = u32::MAX;
    start_with(header, stamp)
}

fn start_with(mut header: [u32; HEADER_WORDS], stamp: u32) -> [u8; START_BYTES] {
    let words = [const { AtomicU32::new(0) }; WORDS_BEFORE_FRAMES];
    header[UNUSED] = stamp;
    write_header(&words, header);
    words[WORDS_BEFORE_FRAMES - 1].store(stamp, Relaxed);
    std::array::from_fn(|offset| words[offset / 4].load(Relaxed).to_ne_bytes()[offset % 4])
}

/// Returns the header of an empty WAL.
fn empty_header(pages: u32, log_index: u64, salt: u32) -> [u32; HEADER_WORDS] {
    let page_size = (PAGE_SIZE as u16).to_ne_bytes();
    let mut header = [0; HEADER_WORDS];
    header[0] = FORMAT_VERSION;
    header[3] = u32::from_ne_bytes([1, 0, page_size[0], page_size[1]]);
    header[PAGES] = pages;
    // `sqlite3_snapshot_cmp` orders states by the first salt.
    header[8] = log_index as u32;
    header[9] = salt;
    header
}

/// Writes both copies of a header, with an incremented change counter and a new checksum.
fn write_header(words: &[AtomicU32], mut header: [u32; HEADER_WORDS]) {
    header[CHANGES] = words[CHANGES].load(Relaxed).wrapping_add(1);
    (header[10], header[11]) = header[..10].chunks(2).fold((0_u32, 0_u32), |(first, second), pair| {
        let first = first.wrapping_add(pair[0]).wrapping_add(second);
        (first, second.wrapping_add(pair[1]).wrapping_add(first))
    });
    for (word, value) in words.iter().zip(header.iter().chain(&header)) {
        word.store(*value, Relaxed);
    }
}
