//! Encodes and decodes the ROWS frames in which a node sends the result of a query.
//!
//! A result is split into frames of about 4096 bytes, so that neither side must hold all of it in memory.
//! Each frame repeats the column names, and ends with a marker:
//!
//! ```text
//! u64 number of columns
//! the name of each column, as text
//! any number of rows, encoded by the module `tuple`
//! u64 ff..ff: the result is complete ("done")   or   u64 ee..ee: another frame follows ("part")
//! ```
//!
//! Existing clients depend on the exact bytes, so a result is divided into frames as in [C dqlite],
//! Canonical's original implementation. A row is never split. A frame is full when it has reached
//! `ROWS_FRAME_SIZE` bytes, including its header. The node sends a full frame before it asks SQLite whether
//! there is another row. So if the last row fills a frame, that frame ends with "part", and a final frame
//! follows with no rows and "done".
//!
//! There is one difference from C dqlite. If the column names alone fill a frame, C dqlite endlessly sends
//! frames without rows. Here, a frame counts as full only once it also has at least one row.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use std::cell::Cell;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::frame::{self, HEADER_SIZE};
use super::response::ResponseType;
use super::tuple::{self, RowEncoder, Unfit, ValueError, WireValue};
use crate::codec::{Reader, Truncated, Writer, pad8};
use crate::config::LARGE_ALLOCATION;

/// Size at which a ROWS frame is complete, in bytes including its header. The row that reaches this size is
/// the frame's last row. Clients rely on the value, so it must not change.
const ROWS_FRAME_SIZE: usize = 4096;

const DONE: u64 = 0xffff_ffff_ffff_ffff;
const PART: u64 = 0xeeee_eeee_eeee_eeee;

/// Initial capacity of a frame's buffer. A frame exceeds `ROWS_FRAME_SIZE` by a part of its last row.
const FRAME_CAPACITY: usize = 2 * ROWS_FRAME_SIZE;

thread_local! {
    /// The buffer of this thread's previous frame. Reusing it is faster than a new buffer, because it is
    /// still in the processor's cache.
    static SPARE_FRAME: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The marker at the end of a ROWS frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowsEnd {
    /// The result is complete.
    Done,
    /// More frames follow.
    Part,
}

/// A ROWS frame under construction. The value owns the connection's output buffer meanwhile, so that a
/// statement can continue on another thread with a partly filled frame. The previous content of the output
/// buffer is kept.
///
/// The frame is built in a separate `Vec`, because appending many small values to a `BytesMut` takes three
/// times as long.
#[derive(Debug)]
pub struct RowsFrame {
    out: BytesMut,
    frame: Vec<u8>,
    columns: usize,
    rows: usize,
    unfit: Option<Unfit>,
}

impl RowsFrame {
    /// Starts a frame with the column names, which are repeated in every frame of a result.
    pub fn begin<I>(out: BytesMut, names: I) -> RowsFrame
    where
        I: IntoIterator<IntoIter: ExactSizeIterator, Item: AsRef<[u8]>>,
    {
        let names = names.into_iter();
        let columns = names.len();
        let mut frame = SPARE_FRAME.take();
        frame.clear();
        frame.reserve_exact(FRAME_CAPACITY);
        frame.put_bytes(0, HEADER_SIZE);
        frame.put_u64_le(columns as u64);
        let mut unfit = None;
        for name in names {
            match tuple::reserve(&mut frame, name.as_ref().len()) {
                Ok(()) => frame.put_text(name.as_ref()),
                Err(error) => unfit = Some(error),
            }
        }
        RowsFrame { out, frame, columns, rows: 0, unfit }
    }

    /// Appends a row. `fill` must push exactly one value for each column.
    pub fn row(&mut self, fill: impl FnOnce(&mut RowEncoder<'_>)) {
        let mut row = RowEncoder::new(&mut self.frame, self.columns);
        fill(&mut row);
        self.unfit = self.unfit.or(row.finish().err());
        self.rows += 1;
    }

    /// Returns whether the frame must take no further row. The caller must check this before each step of the
    /// statement.
    pub fn is_full(&self) -> bool {
        self.rows > 0 && (self.frame.len() >= ROWS_FRAME_SIZE || self.unfit.is_some())
    }

    /// Returns the number of rows in the frame.
    #[cfg(test)]
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Completes the frame, and returns the output buffer with the frame appended. If a row or the column
    /// names did not fit, the error has the output buffer without the frame.
    pub fn finish(mut self, end: RowsEnd) -> Result<BytesMut, (BytesMut, Unfit)> {
        if let Some(unfit) = self.unfit {
            return Err((self.out, unfit));
        }
        self.frame.put_u64_le(match end {
            RowsEnd::Done => DONE,
            RowsEnd::Part => PART,
        });
        match frame::header(ResponseType::Rows as u8, 0, (self.frame.len() - HEADER_SIZE) as u64) {
            Ok(header) => {
                self.frame[..HEADER_SIZE].copy_from_slice(&header.encode());
                append(self.out, self.frame)
            }
            Err(_) => Err((self.out, Unfit::TooLarge)),
        }
    }

    /// Discards the frame, and returns the output buffer with its previous content, so that a FAILURE can
    /// follow.
    pub fn abandon(self) -> BytesMut {
        self.out
    }
}

/// Appends a frame to the output buffer. To avoid a second large allocation, a large frame becomes the new
/// buffer, and the content of the old buffer is copied in front of it.
fn append(mut out: BytesMut, mut frame: Vec<u8>) -> Result<BytesMut, (BytesMut, Unfit)> {
    if frame.len() < LARGE_ALLOCATION {
        out.extend_from_slice(&frame);
        if frame.capacity() <= FRAME_CAPACITY {
            SPARE_FRAME.set(frame);
        }
        return Ok(out);
    }
    let front = out.len();
    let len = frame.len();
    if frame.try_reserve_exact(front).is_err() {
        return Err((out, Unfit::NoMemory));
    }
    frame.resize(front + len, 0);
    frame.copy_within(..len, front);
    frame[..front].copy_from_slice(&out);
    Ok(Bytes::from(frame).into())
}

fn marker(word: [u8; 8]) -> Option<RowsEnd> {
    match u64::from_le_bytes(word) {
        DONE => Some(RowsEnd::Done),
        PART => Some(RowsEnd::Part),
        _ => None,
    }
}

/// Returns the encoded size of the column names at the start of a frame's body, or `None` if they differ from
/// `names`.
fn size_of_equal_names(body: &[u8], names: &[Bytes]) -> Option<usize> {
    let mut rest = body.strip_prefix(&(names.len() as u64).to_le_bytes())?;
    for name in names {
        let (text, tail) = rest.split_at_checked(pad8(name.len() + 1))?;
        if text.strip_prefix(&name[..])?.first() != Some(&0) {
            return None;
        }
        rest = tail;
    }
    Some(body.len() - rest.len())
}

/// The rows of a received frame, which are decoded one at a time.
#[derive(Debug, Clone)]
pub struct ReceivedRows {
    /// Names of the columns.
    pub columns: Arc<[Bytes]>,
    body: Reader,
}

/// The next item in a received frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowsStep {
    /// A row.
    Row,
    /// The end of the frame.
    End(RowsEnd),
}

impl ReceivedRows {
    /// Decodes the column names at the start of a frame's body. [`ReceivedRows::step`] decodes the rows.
    pub fn decode(mut body: Reader) -> Result<ReceivedRows, Truncated> {
        let count = body.u64()?;
        // Each name takes at least one word, so a count that does not fit into the body is an error.
        if count > (body.remaining() / 8) as u64 {
            return Err(Truncated { offset: body.offset() });
        }
        let columns = (0..count).map(|_| body.text()).collect::<Result<Vec<_>, _>>()?;
        Ok(ReceivedRows { columns: columns.into(), body })
    }

    /// Decodes a frame whose column names probably equal `earlier`, those of a previous frame. If they do,
    /// the names are shared instead of being allocated again.
    pub fn decode_after(mut body: Reader, earlier: &Arc<[Bytes]>) -> Result<ReceivedRows, Truncated> {
        match size_of_equal_names(body.rest(), earlier) {
            Some(size) => {
                body.skip(size)?;
                Ok(ReceivedRows { columns: earlier.clone(), body })
            }
            None => ReceivedRows::decode(body),
        }
    }

    /// Returns the size in bytes of the remaining rows, including the marker at the end.
    pub fn size(&self) -> usize {
        self.body.remaining()
    }

    /// Returns the marker at the end of the frame, or `None` if the frame has no valid marker.
    pub fn end(&self) -> Option<RowsEnd> {
        marker(*self.body.rest().last_chunk()?)
    }

    /// Decodes the next row into `row`, or returns the marker at the end of the frame. The marker is not
    /// consumed, so further calls return it again.
    pub fn step(&mut self, row: &mut Vec<WireValue<Bytes>>) -> Result<RowsStep, ValueError> {
        let truncated = Truncated { offset: self.body.offset() };
        let next = self.body.rest().first_chunk().ok_or(truncated)?;
        if let Some(end) = marker(*next) {
            return Ok(RowsStep::End(end));
        }
        if self.columns.is_empty() {
            // A row without columns has no bytes, so only a marker can follow.
            return Err(ValueError::Truncated(truncated));
        }
        tuple::decode_row(self.columns.len(), &mut self.body, row)?;
        Ok(RowsStep::Row)
    }
}

#[cfg(test)]
#[path = "rows_test.rs"]
mod tests;
