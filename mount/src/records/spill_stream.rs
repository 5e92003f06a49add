//! Stores the WAL frames of one large transaction on disk, so that the [mount]'s next worker finds them.
//!
//! The mount's *worker* is the process that answers the kernel's requests.
//!
//! The frames are in extents of a temporary file that all connections share (`spill_file`). A table in shared
//! memory says which frames these are, and lists their extents. It consists of 32-bit words:
//!
//! ```text
//! position in the WAL of the first frame | position after the last committed frame | extents ... | 0
//! ```
//!
//! An *extent* is a numbered block of the file. The table stores that number plus one, so that 0 can end the
//! list.
//!
//! An extent is added to the table before it is written, and the table is erased before its extents are
//! freed. So whenever the worker is killed, the table has all written extents, and no extent is in two
//! tables.
//!
//! The table exists only while frames are on disk.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;

use dqlite_client::main_file::spill::SpillStorage;
use dqlite_client::pages::temporary_file;
use dqlite_protocol::resource_limits::{Resource, soft_limit};
use parking_lot::Mutex;

use super::cells::MountRecords;
use super::spill_file::EXTENT_BYTES;
use super::transaction::RecordStream;
use crate::log;

const FIRST_FRAME_WORD: usize = 0;
const COMMITTED_END_WORD: usize = 1;
const FIRST_EXTENT_WORD: usize = 2;

/// One connection's storage on disk. The connection's WAL and its record each hold a clone.
#[derive(Clone)]
pub struct SpillStream(Arc<Mutex<SpillTable>>);

struct SpillTable {
    records: Arc<MountRecords>,
    words: RecordStream,
    extents: Vec<u32>,
}

impl SpillStream {
    /// Takes over the storage whose table is in `words`. That stream is empty if no frames are on disk.
    pub fn open(words: RecordStream) -> SpillStream {
        let mut table = SpillTable { records: words.records().clone(), words, extents: Vec::new() };
        table.extents = (FIRST_EXTENT_WORD..).map_while(|word| table.word(word).checked_sub(1)).collect();
        table.records.spill.claim(&table.extents);
        SpillStream(Arc::new(Mutex::new(table)))
    }

    /// Returns the positions of the frames on disk, for a WAL whose uncommitted frames are `open`.
    pub fn frames(&self, open: Range<usize>) -> Range<usize> {
        let table = self.0.lock();
        if table.extents.is_empty() {
            return 0..0;
        }
        let first = table.word(FIRST_FRAME_WORD) as usize;
        if first >= open.start { first..open.end } else { first..table.word(COMMITTED_END_WORD) as usize }
    }

    /// Returns the position of the first frame on disk, unless the storage is free.
    pub fn first_frame(&self) -> Option<usize> {
        let table = self.0.lock();
        (!table.extents.is_empty()).then(|| table.word(FIRST_FRAME_WORD) as usize)
    }

    /// Saves where the frames on disk end. Must be called before a record says that they are committed.
    pub fn set_committed_end(&self, end: usize) {
        self.0.lock().set_word(COMMITTED_END_WORD, end as u32);
    }

    /// Frees the storage. The connection's saved record must not need the frames.
    pub fn free(&self) {
        self.0.lock().free();
    }
}

impl SpillTable {
    fn word(&self, position: usize) -> u32 {
        let mut bytes = [0; 4];
        self.words.read(4 * position as u64, &mut bytes);
        u32::from_ne_bytes(bytes)
    }

    fn set_word(&mut self, position: usize, value: u32) {
        self.words.write(4 * position as u64, &value.to_ne_bytes());
    }

    fn add_extent(&mut self, extent: u32) {
        self.set_word(FIRST_EXTENT_WORD + self.extents.len(), extent + 1);
        self.extents.push(extent);
    }

    /// Translates an offset in this storage to an offset in the spill file.
    fn locate(&self, offset: u64) -> io::Result<u64> {
        let extent = self.extents.get((offset / EXTENT_BYTES) as usize).ok_or(ErrorKind::UnexpectedEof)?;
        Ok(u64::from(*extent) * EXTENT_BYTES + offset % EXTENT_BYTES)
    }

    fn free(&mut self) {
        self.words.clear();
        if !self.extents.is_empty() {
            self.records.spill.free(&std::mem::take(&mut self.extents));
        }
    }
}

impl Drop for SpillTable {
    fn drop(&mut self) {
        self.free();
    }
}

impl SpillStorage for SpillStream {
    fn begin(&mut self, first_frame: usize) -> bool {
        let mut table = self.0.lock();
        table.free();
        let Some(extent) = table.records.spill.allocate(0) else {
            if table.records.spill.descriptor().is_err() {
                log::say_once(
                    "a large transaction stays in memory, because the mount has no temporary file: restart \
                     the mount, with a writable directory in SQLITE_TMPDIR",
                );
            }
            return false;
        };
        table.set_word(FIRST_FRAME_WORD, first_frame as u32);
        table.add_extent(extent);
        true
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut table = self.0.lock();
        while table.extents.len() as u64 <= offset / EXTENT_BYTES {
            let last = table.extents.last().copied().unwrap_or(0);
            let extent = table.records.spill.allocate(last).ok_or(ErrorKind::StorageFull)?;
            table.add_extent(extent);
        }
        temporary_file::write_at(table.records.spill.descriptor()?, table.locate(offset)?, bytes)
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let table = self.0.lock();
        temporary_file::read_at(table.records.spill.descriptor()?, table.locate(offset)?, buffer)
    }

    fn is_in_memory(&self) -> bool {
        self.0.lock().records.spill.descriptor().is_ok_and(temporary_file::is_in_memory)
    }

    fn free_bytes(&self) -> Option<u64> {
        temporary_file::free_bytes(self.0.lock().records.spill.descriptor().ok()?)
    }

    /// The WAL has one copy, and the connection's record has another for the next worker. The records
    /// are in a file too, which must stay well below `ulimit -f`, because their writes cannot fail.
    fn copies_in_memory(&self, transaction_bytes: u64) -> Option<u64> {
        soft_limit(Resource::FSIZE).is_none_or(|limit| 2 * transaction_bytes < limit).then_some(2)
    }

    /// Does nothing, because the next worker would need the frames until the connection's record is saved.
    /// [`SpillStream::free`] follows then.
    fn end(&mut self) {}
}
