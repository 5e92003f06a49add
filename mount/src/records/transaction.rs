//! Saves the state of open SQLite transactions in shared memory, so that they survive a crash of the process
//! that serves the [mount].
//!
//! The mount's *worker* is the process that answers the kernel's requests.
//!
//! If the worker crashes, a new worker must continue the applications' open transactions. So before the
//! worker answers a request, it saves what the request has changed, such as the locks or the WAL of an SQLite
//! connection. It saves this state in an in-memory file that outlives the worker.
//!
//! The module `cells` divides that file into fixed-size slots called *cells*, each with one JSON record. But
//! JSON is too slow for data that changes in every transaction, and one cell is too small for a WAL. This
//! module therefore puts only a short JSON label into a cell, and stores raw bytes in the cell's remaining
//! space. The label says to which SQLite connection the bytes belong. There are two kinds of such storage.
//!
//! A [`MappedRecord`] is a small value in mapped memory, which is stored without a system call:
//!
//! ```text
//! mapped record:   copy in use (1 byte: 1 or 2)   copy 1   copy 2
//! ```
//!
//! A new value is written to the copy that is not in use, and then the first byte is switched. So the new
//! worker finds a complete value, at whichever moment the old worker was killed.
//!
//! A [`RecordStream`] is a byte array of any length, such as the content of a WAL. It is spread over as many
//! cells as it needs.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use memmap2::MmapMut;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::cells::{DATA_BYTES, MountRecordKind, MountRecords, RecordCell};

const COPY_BYTES: usize = 512;

/// Says which data of a connection a stream holds: WAL frames, the page numbers of committed frames, the
/// WAL-index, or the table of the frames that are on disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StreamName {
    Frames,
    PageNumbers,
    Index,
    SpillTable,
}

/// Identifies one cell (a piece) of a stream: the connection's serial number, the stream, and the piece's
/// position in the stream.
type PieceName = (u64, StreamName, usize);

/// The mapped records and streams of earlier workers that no connection has taken over yet.
pub struct Inherited {
    records: Arc<MountRecords>,
    mapped: BTreeMap<u64, RecordCell>,
    pieces: BTreeMap<PieceName, RecordCell>,
}

impl Inherited {
    /// Returns an empty set, from which a new connection gets fresh storage.
    pub fn none(records: &Arc<MountRecords>) -> Inherited {
        Inherited { records: records.clone(), mapped: BTreeMap::new(), pieces: BTreeMap::new() }
    }

    /// Takes over all mapped records and streams that earlier workers have left in `records`.
    pub fn take(records: &Arc<MountRecords>) -> io::Result<Inherited> {
        let mapped = records.take(MountRecordKind::Mapped)?.into_iter().collect();
        Ok(Inherited {
            records: records.clone(),
            mapped,
            pieces: records.take(MountRecordKind::Piece)?.into_iter().collect(),
        })
    }

    /// Takes over the mapped record of the connection `serial`, or creates one with the default value.
    pub fn mapped_record<T: DeserializeOwned + Default>(
        &mut self,
        serial: u64,
    ) -> io::Result<MappedRecord<T>> {
        let cell = self
            .mapped
            .remove(&serial)
            .unwrap_or_else(|| self.records.data_cell(MountRecordKind::Mapped, &serial));
        let memory = cell.map_data(1 + 2 * COPY_BYTES)?;
        let value = match memory[0] {
            0 => T::default(),
            copy => postcard::from_bytes(&memory[place_of(copy)]).map_err(io::Error::other)?,
        };
        Ok(MappedRecord { value, memory, _cell: cell })
    }

    /// Takes over a stream of the connection `serial`, or creates an empty stream.
    pub fn stream(&mut self, serial: u64, name: StreamName) -> RecordStream {
        let pieces = (0..).map_while(|position| self.pieces.remove(&(serial, name, position))).collect();
        RecordStream { records: self.records.clone(), serial, name, pieces }
    }
}

fn place_of(copy: u8) -> Range<usize> {
    let start = 1 + usize::from(copy - 1) * COPY_BYTES;
    start..start + COPY_BYTES
}

/// A small value that changes often. The saved copy is complete at whichever moment the process is killed.
pub struct MappedRecord<T> {
    value: T,
    memory: MmapMut,
    _cell: RecordCell,
}

impl<T: Serialize + PartialEq> MappedRecord<T> {
    pub fn get(&self) -> &T {
        &self.value
    }

    pub fn set(&mut self, value: T) {
        if value == self.value {
            return;
        }
        let copy = self.memory[0] % 2 + 1;
        postcard::to_slice(&value, &mut self.memory[place_of(copy)]).expect("a record has no lists");
        // `black_box` keeps the compiler from moving this switch before the writes to the copy.
        std::hint::black_box(&mut self.memory[..])[0] = copy;
        self.value = value;
    }
}

/// A growable byte array in shared memory. Bytes that were never written are 0.
pub struct RecordStream {
    records: Arc<MountRecords>,
    serial: u64,
    name: StreamName,
    pieces: Vec<RecordCell>,
}

impl RecordStream {
    pub fn write(&mut self, offset: u64, bytes: &[u8]) {
        for (position, start, part) in parts(offset, bytes.len()) {
            while self.pieces.len() <= position {
                let name: PieceName = (self.serial, self.name, self.pieces.len());
                self.pieces.push(self.records.data_cell(MountRecordKind::Piece, &name));
            }
            self.pieces[position].write_data(start, &bytes[part]);
        }
    }

    /// Reads from `offset` into `buffer`, which must be zeroed.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) {
        for (position, start, part) in parts(offset, buffer.len()) {
            if let Some(piece) = self.pieces.get(position) {
                piece.read_data(start, &mut buffer[part]);
            }
        }
    }

    pub(super) fn records(&self) -> &Arc<MountRecords> {
        &self.records
    }

    /// Frees all pieces. The first piece goes first, so that the next worker finds all of the stream or none.
    pub(super) fn clear(&mut self) {
        self.pieces.clear();
    }

    /// Frees all pieces but the first. The last piece goes first, so that a crash leaves no gap.
    pub fn shrink(&mut self) {
        while self.pieces.len() > 1 {
            self.pieces.pop();
        }
    }
}

/// Splits a byte range of a stream at the boundaries of its pieces. Yields for each part the position of its
/// piece, its offset in that piece, and its range within the `length` bytes.
fn parts(offset: u64, length: usize) -> impl Iterator<Item = (usize, usize, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let offset = offset + done as u64;
        let start = (offset % DATA_BYTES as u64) as usize;
        let part = done..length.min(done + DATA_BYTES - start);
        done = part.end;
        (!part.is_empty()).then_some(((offset / DATA_BYTES as u64) as usize, start, part))
    })
}
