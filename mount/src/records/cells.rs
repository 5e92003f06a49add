//! Stores small JSON records in a memfd (an in-memory file), so that each record stays intact if the writing
//! process is killed.
//!
//! The [mount]'s *worker* is the process that answers the kernel's requests. After a crash or an upgrade, a
//! new worker must continue with the state of the old worker. So the worker saves its state as records in a
//! memfd. The worker's parent process keeps the memfd open, and passes it to the new worker.
//!
//! The memfd is an array of *cells* of a fixed size. Each cell holds one record, which is erased when the
//! worker drops the corresponding [`RecordCell`].
//!
//! ```text
//! cell:   head (4096 bytes)   area 1 (32 KiB)   area 2 (32 KiB)
//! head:   kind of record (1 byte; 0 if the cell is free)
//!         place of the record (1 byte: 0 for the head itself, or the number of an area)
//!         the record as JSON, if it is in the head, and a NUL
//! ```
//!
//! A short record is stored in the head. The head is replaced by a single `write` call within one memory
//! page, which no signal can cut short. A record that does not fit into the head is first written to the area
//! that is not in use, and the head is then replaced to point to that area. Either way, the new worker finds
//! the old record or the new record, never a mixture.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use memmap2::MmapMut;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::spill_file::MountSpillFile;
use crate::shared_memory;

const HEAD_BYTES: usize = 4096;
const AREA_BYTES: usize = 32 << 10;
pub(super) const DATA_BYTES: usize = 2 * AREA_BYTES;
const CELL_BYTES: u64 = (HEAD_BYTES + DATA_BYTES) as u64;
const UNUSED: u8 = 0;
const WRITE_SUCCEEDS: &str = "only a lack of memory fails this write, which ends a process anyway";

/// Says what the record in a cell describes. The number is the first byte of the cell.
#[derive(Clone, Copy)]
pub enum MountRecordKind {
    Cluster = 1,
    Serials = 2,
    Connection = 3,
    NewName = 5,
    Mapped = 6,
    Piece = 7,
    Announcement = 8,
}

/// The file of records, with the bookkeeping of its free cells.
pub struct MountRecords {
    file: File,
    space: Mutex<Space>,
    /// The file on disk to which the records of large transactions refer.
    pub(super) spill: MountSpillFile,
}

#[derive(Default)]
struct Space {
    is_owned: bool,
    cells: u64,
    unused: Vec<u64>,
    /// Cells that were dropped before [`MountRecords::own`] was called, and that are not erased yet.
    abandoned: Vec<u64>,
    /// Number, kind and JSON text of each cell of earlier workers that has not been taken over yet.
    inherited: Vec<(u64, u8, Vec<u8>)>,
}

/// Storage for one record. Dropping the cell erases the record, once [`MountRecords::own`] has been called.
pub struct RecordCell {
    records: Arc<MountRecords>,
    kind: MountRecordKind,
    number: u64,
}

impl MountRecords {
    /// Reads all records in the file. Only the one process that serves the mount may write to the file
    /// afterwards.
    pub fn open(file: &OwnedFd) -> io::Result<Arc<MountRecords>> {
        MountRecords::with_spill_file(file, None)
    }

    /// Works like [`MountRecords::open`], and lets large transactions use the file `spill`.
    pub fn with_spill_file(file: &OwnedFd, spill: Option<&OwnedFd>) -> io::Result<Arc<MountRecords>> {
        let spill = MountSpillFile::new(spill.map(OwnedFd::try_clone).transpose()?);
        let file = File::from(file.try_clone()?);
        let mut space = Space { cells: file.metadata()?.len().div_ceil(CELL_BYTES), ..Space::default() };
        for number in 0..space.cells {
            let [kind, area] = read_head(&file, number)?;
            if kind == UNUSED {
                space.unused.push(number);
                continue;
            }
            let mut text = vec![0; if area == 0 { HEAD_BYTES } else { AREA_BYTES }];
            let length = file.read_at(&mut text, record_offset(number, area))?;
            text.truncate(memchr::memchr(0, &text).unwrap_or(length));
            space.inherited.push((number, kind, text));
        }
        Ok(Arc::new(MountRecords { file, space: Mutex::new(space), spill }))
    }

    /// Returns the records of one kind that earlier workers have left, without taking over their cells.
    pub fn peek<T: DeserializeOwned>(&self, kind: MountRecordKind) -> io::Result<Vec<T>> {
        let space = self.space.lock();
        let cells = space.inherited.iter().filter(|(_, found, _)| *found == kind as u8);
        cells.map(|(.., text)| Ok(serde_json::from_slice(text)?)).collect()
    }

    /// Takes over the records of one kind that earlier workers have left, and returns each with its cell.
    pub fn take<T: DeserializeOwned>(
        self: &Arc<Self>,
        kind: MountRecordKind,
    ) -> io::Result<Vec<(T, RecordCell)>> {
        let values = self.peek(kind)?;
        let mut space = self.space.lock();
        let taken = space.inherited.extract_if(.., |(_, found, _)| *found == kind as u8);
        let cells = taken.map(|(number, ..)| RecordCell { records: self.clone(), kind, number });
        Ok(values.into_iter().zip(cells).collect())
    }

    /// Takes over the record of a kind that has at most one. If there is none, returns the default value and
    /// a new cell.
    pub fn take_single<T: DeserializeOwned + Default>(
        self: &Arc<Self>,
        kind: MountRecordKind,
    ) -> io::Result<(T, RecordCell)> {
        Ok(self.take(kind)?.pop().unwrap_or_else(|| (T::default(), self.cell(kind))))
    }

    /// Makes dropped cells erase their records, including the cells that were dropped earlier. A worker calls
    /// this once it has restored its state. A worker that fails before then leaves all records for its
    /// successor.
    pub fn own(self: &Arc<Self>) {
        self.space.lock().is_owned = true;
        let abandoned = std::mem::take(&mut self.space.lock().abandoned);
        for number in abandoned {
            // Dropping the cell erases its record and frees its data.
            drop(RecordCell { records: self.clone(), kind: MountRecordKind::Piece, number });
        }
        self.spill.own();
    }

    /// Allocates a cell. The file has no record in the cell until [`RecordCell::store`] is called.
    pub fn cell(self: &Arc<Self>, kind: MountRecordKind) -> RecordCell {
        let mut space = self.space.lock();
        let number = space.unused.pop().unwrap_or(space.cells);
        space.cells = space.cells.max(number + 1);
        RecordCell { records: self.clone(), kind, number }
    }

    /// Allocates a cell for raw data, which starts as zeros. `record` identifies the data, and must fit into
    /// the head.
    ///
    /// Such a short record leaves both areas of the cell free, and the data is stored there. The module
    /// `transaction` uses this for data such as WAL frames.
    pub(super) fn data_cell(self: &Arc<Self>, kind: MountRecordKind, record: &impl Serialize) -> RecordCell {
        let cell = self.cell(kind);
        cell.free_data();
        cell.store(record);
        cell
    }
}

impl RecordCell {
    /// Replaces the cell's record atomically.
    pub fn store(&self, record: &impl Serialize) {
        let mut head = Vec::with_capacity(HEAD_BYTES / 4);
        head.extend([self.kind as u8, 0]);
        serde_json::to_writer(&mut head, record).expect("a record is plain data");
        head.push(0);
        self.write(head).expect(WRITE_SUCCEEDS);
    }

    fn data_offset(&self, start: usize) -> u64 {
        self.number * CELL_BYTES + (HEAD_BYTES + start) as u64
    }

    pub(super) fn write_data(&self, start: usize, bytes: &[u8]) {
        self.records.file.write_all_at(bytes, self.data_offset(start)).expect(WRITE_SUCCEEDS);
    }

    /// Reads raw data into `buffer`. The buffer must be zeroed, because the file may end before the data
    /// does.
    pub(super) fn read_data(&self, start: usize, buffer: &mut [u8]) {
        self.records.file.read_at(buffer, self.data_offset(start)).expect("a file in memory can be read");
    }

    pub(super) fn map_data(&self, length: usize) -> io::Result<MmapMut> {
        shared_memory::map(&self.records.file, self.data_offset(0), length)
    }

    fn free_data(&self) {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&self.records.file, flags, self.data_offset(0), DATA_BYTES as u64).expect(WRITE_SUCCEEDS);
    }

    fn write(&self, mut head: Vec<u8>) -> io::Result<()> {
        let file = &self.records.file;
        if head.len() > HEAD_BYTES {
            let text = head.split_off(2);
            assert!(text.len() <= AREA_BYTES, "names and lists in a record have limits");
            let [_, area] = read_head(file, self.number)?;
            head[1] = area % 2 + 1;
            file.write_all_at(&text, record_offset(self.number, head[1]))?;
        }
        file.write_all_at(&head, self.number * CELL_BYTES)
    }
}

/// Returns the first two bytes of a cell: its kind, and the area that holds its record.
fn read_head(file: &File, number: u64) -> io::Result<[u8; 2]> {
    let mut head = [UNUSED, 0];
    file.read_at(&mut head, number * CELL_BYTES).map(|_| head)
}

fn record_offset(number: u64, area: u8) -> u64 {
    let start = if area == 0 { 2 } else { HEAD_BYTES + usize::from(area - 1) * AREA_BYTES };
    number * CELL_BYTES + start as u64
}

impl Drop for RecordCell {
    fn drop(&mut self) {
        let mut space = self.records.space.lock();
        if !space.is_owned {
            space.abandoned.push(self.number);
            return;
        }
        self.write(vec![UNUSED]).expect(WRITE_SUCCEEDS);
        if matches!(self.kind, MountRecordKind::Piece) {
            self.free_data();
        }
        space.unused.push(self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_finds_the_latest_records_and_reuses_only_free_cells() {
        let file = OwnedFd::from(tempfile::tempfile().unwrap());
        let records = MountRecords::open(&file).unwrap();
        let [dropped, kept, other] =
            [MountRecordKind::Piece, MountRecordKind::Piece, MountRecordKind::NewName]
                .map(|kind| records.cell(kind));
        records.own();
        dropped.store(&"dropped");
        for length in [30_000, 20_000, 10_000, 10] {
            let text = "x".repeat(length);
            kept.store(&text);
            assert_eq!(
                MountRecords::open(&file).unwrap().peek::<String>(MountRecordKind::Piece).unwrap(),
                ["dropped", &text]
            );
        }
        kept.store(&"a\0b");
        other.store(&7);
        drop(dropped);

        let next = MountRecords::open(&file).unwrap();
        let cells = [MountRecordKind::Cluster; 2].map(|kind| next.cell(kind));
        assert_eq!(cells.map(|cell| cell.number), [0, 3]);
        assert!(next.take::<String>(MountRecordKind::NewName).is_err());
        assert_eq!(next.take_single::<String>(MountRecordKind::Piece).unwrap().0, "a\0b");
        assert_eq!(MountRecords::open(&file).unwrap().peek::<u32>(MountRecordKind::NewName).unwrap(), [7]);
    }
}
