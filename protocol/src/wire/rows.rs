//! Frames with the rows of a query (ROWS).
//!
//! ```text
//! u64 columns, columns x text name
//! any number of rows, see [`super::tuple`]
//! u64 ff..ff: the result is complete ("done")   or   u64 ee..ee: another frame follows ("part")
//! ```
//!
//! A row is never divided. A frame is full when it has at least one row and [`ROWS_FRAME_SIZE`] bytes
//! including its header. This is checked before each step of the statement. So if the last row fills a frame,
//! another frame without rows follows. Clients compare these bytes. C checks only the size, and sends empty
//! frames without end if the column names alone fill a frame.

use std::cell::Cell;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::frame::{self, HEADER_SIZE};
use super::response::ResponseType;
use super::tuple::{self, RowEncoder, Unfit, Value, ValueError};
use crate::codec::{Reader, Truncated, Writer, pad8};
use crate::config::LARGE_ALLOCATION;

/// Size at which a ROWS frame is complete, in bytes with its header. The row that reaches it is the last.
/// Clients rely on it, so it must not change.
const ROWS_FRAME_SIZE: usize = 4096;

const DONE: u64 = 0xffff_ffff_ffff_ffff;
const PART: u64 = 0xeeee_eeee_eeee_eeee;

/// Capacity of a frame under construction. A frame exceeds its limit by a part of the last row.
const FRAME_CAPACITY: usize = 2 * ROWS_FRAME_SIZE;

thread_local! {
    /// Buffer of the last frame. The next one finds it in the processor's cache, which a new one is not in.
    static SPARE_FRAME: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// End of a ROWS frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowsEnd {
    /// The result is complete.
    Done,
    /// More frames follow.
    Part,
}

/// ROWS frame under construction. It owns the output buffer meanwhile, so that a statement can continue in
/// another thread with a partly filled frame. The previous content of the buffer is kept.
///
/// The frame has its own `Vec`, because appending many small values to a `BytesMut` takes three times as
/// long.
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

    /// Whether the frame takes no further row. Must be checked before each step of the statement.
    pub fn is_full(&self) -> bool {
        self.rows > 0 && (self.frame.len() >= ROWS_FRAME_SIZE || self.unfit.is_some())
    }

    /// Returns the number of rows in the frame.
    #[cfg(test)]
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Ends the frame and returns the buffer with it. If a row or the names did not fit, returns the buffer
    /// without the frame.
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

    /// Discards the frame and returns the buffer with its previous content, so that a FAILURE can follow.
    pub fn abandon(self) -> BytesMut {
        self.out
    }
}

/// Appends a frame to the buffer. A large frame is not copied into the buffer: the content of the buffer is
/// copied in front of it.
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

/// Returns the size of the column names at the beginning of a frame, or `None` if they are not `names`.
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

/// Rows of a received frame, decoded one at a time.
#[derive(Debug, Clone)]
pub struct Rows {
    /// Names of the columns.
    pub columns: Arc<[Bytes]>,
    body: Reader,
}

/// Next item in a received frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowsStep {
    /// A row.
    Row,
    /// The end of the frame.
    End(RowsEnd),
}

impl Rows {
    /// Decodes the column names.
    pub fn decode(mut body: Reader) -> Result<Rows, Truncated> {
        let count = body.u64()?;
        // Each name takes at least one word, so a count that does not fit into the body is an error.
        if count > (body.remaining() / 8) as u64 {
            return Err(Truncated { offset: body.offset() });
        }
        let columns = (0..count).map(|_| body.text()).collect::<Result<Vec<_>, _>>()?;
        Ok(Rows { columns: columns.into(), body })
    }

    /// Decodes a frame whose columns are probably called like those of an earlier one. It then shares the
    /// names.
    pub fn decode_after(mut body: Reader, earlier: &Arc<[Bytes]>) -> Result<Rows, Truncated> {
        match size_of_equal_names(body.rest(), earlier) {
            Some(size) => {
                body.skip(size)?;
                Ok(Rows { columns: earlier.clone(), body })
            }
            None => Rows::decode(body),
        }
    }

    /// Returns the size of the remaining rows in bytes, with the marker at the end.
    pub fn size(&self) -> usize {
        self.body.remaining()
    }

    /// Returns the marker at the end of the frame, or `None` if the frame is invalid.
    pub fn end(&self) -> Option<RowsEnd> {
        marker(*self.body.rest().last_chunk()?)
    }

    /// Decodes the next row into `row`, or the marker at the end of the frame. The marker is not consumed:
    /// further calls return it again.
    pub fn step(&mut self, row: &mut Vec<Value<Bytes>>) -> Result<RowsStep, ValueError> {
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
