//! Encodes and decodes SQL values, and the two kinds of tuple that contain them: the parameters of a
//! statement, and a row of a result.
//!
//! A tuple starts with the type codes of its values, and the values follow. It is padded to *words* of 8
//! bytes. Parameters have two layouts, and the field `schema` in the header of the request says which one is
//! used.
//!
//! ```text
//! parameters   schema 0: u8 count  |  schema 1: u32 count
//!              count x u8 type code, zeros up to a whole word
//!              count x value
//! row          one 4-bit type code per column, zeros up to a whole word
//!              (columns 0, 2, 4, ... use the low half of a byte)
//!              one value per column
//!
//! type           code   encoding of the value
//! INTEGER        1      i64
//! FLOAT          2      f64
//! TEXT           3      text
//! BLOB           4      blob
//! NULL           5      one word
//! UNIXTIME       9      i64
//! ISO8601        10     text
//! BOOLEAN        11     u64
//! SIZED_TEXT     12     blob
//! NULL_BOOLEAN   13     one word
//! ```
//!
//! [`crate::codec`] defines the encodings `text` and `blob`.
//!
//! The codes up to 11 are those of [C dqlite], Canonical's original implementation. With only these codes,
//! a text ends at its first NUL, and NULL cannot be marked as coming from a BOOLEAN column. The codes 12 and
//! 13 express such values. A connection uses these two codes only if its client has asked for them, with the
//! option *exact values* (see [`super::options`]).
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::{Reader, Truncated, Writer, pad8};
use crate::config::ROW_SIZE_MAX;

const INTEGER: u8 = 1;
const FLOAT: u8 = 2;
const TEXT: u8 = 3;
const BLOB: u8 = 4;
const NULL: u8 = 5;
const UNIX_TIME: u8 = 9;
const ISO8601: u8 = 10;
const BOOLEAN: u8 = 11;
const SIZED_TEXT: u8 = 12;
const NULL_BOOLEAN: u8 = 13;

/// The value of a parameter or of a column. `B` holds the bytes of a text or blob: a slice that SQLite owns
/// when encoding, and a [`Bytes`] slice of the frame when decoding.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum WireValue<B> {
    /// Integer.
    Integer(i64),
    /// Floating-point number. A NaN is a valid parameter here; SQLite converts it to NULL when it is bound.
    Float(f64),
    /// Text in the encoding of the database, which need not be valid UTF-8. Encoded up to its first NUL.
    Text(B),
    /// Blob. An empty blob is not NULL.
    Blob(B),
    /// NULL.
    Null,
    /// Seconds since 1970, from an integer in a DATETIME, DATE or TIMESTAMP column. Not allowed as a
    /// parameter.
    UnixTime(i64),
    /// A date as text, from a DATETIME, DATE or TIMESTAMP column. "" represents NULL. As a parameter, the
    /// value is bound as text.
    Iso8601(B),
    /// An integer from a BOOLEAN column, which is sent unchanged. As a parameter, the value is converted to 0
    /// or 1.
    Boolean(i64),
    /// Text that may contain NULs. The receiver decodes it as [`WireValue::Text`].
    SizedText(B),
    /// NULL from a BOOLEAN column. Not allowed as a parameter.
    NullBoolean,
}

impl<B: AsRef<[u8]>> WireValue<B> {
    /// Returns the value that preserves all bytes of `text`: [`WireValue::SizedText`] if it contains a NUL,
    /// and otherwise [`WireValue::Text`].
    pub fn exact_text(text: B) -> WireValue<B> {
        if text.as_ref().contains(&0) { WireValue::SizedText(text) } else { WireValue::Text(text) }
    }

    fn code(&self) -> u8 {
        match self {
            WireValue::Integer(_) => INTEGER,
            WireValue::Float(_) => FLOAT,
            WireValue::Text(_) => TEXT,
            WireValue::Blob(_) => BLOB,
            WireValue::Null => NULL,
            WireValue::UnixTime(_) => UNIX_TIME,
            WireValue::Iso8601(_) => ISO8601,
            WireValue::Boolean(_) => BOOLEAN,
            WireValue::SizedText(_) => SIZED_TEXT,
            WireValue::NullBoolean => NULL_BOOLEAN,
        }
    }

    /// Returns the length of a text or a blob in bytes, and 0 for other values.
    fn size(&self) -> usize {
        match self {
            WireValue::Text(bytes)
            | WireValue::SizedText(bytes)
            | WireValue::Iso8601(bytes)
            | WireValue::Blob(bytes) => bytes.as_ref().len(),
            _ => 0,
        }
    }

    fn encode(&self, out: &mut impl Writer) {
        match self {
            WireValue::Integer(n) | WireValue::UnixTime(n) | WireValue::Boolean(n) => out.put_i64_le(*n),
            WireValue::Float(x) => out.put_f64_le(*x),
            WireValue::Text(text) | WireValue::Iso8601(text) => out.put_text(text.as_ref()),
            WireValue::Blob(blob) | WireValue::SizedText(blob) => out.put_blob(blob.as_ref()),
            WireValue::Null | WireValue::NullBoolean => out.put_u64_le(0),
        }
    }
}

/// Reason why a value cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The type code is unknown, or is not allowed in this kind of tuple.
    #[error("unknown value type {code}")]
    UnknownType {
        /// Type code.
        code: u8,
    },
    /// The body ends inside the value.
    #[error(transparent)]
    Truncated(#[from] Truncated),
}

fn decode(code: u8, values: &mut Reader) -> Result<WireValue<Bytes>, ValueError> {
    Ok(match code {
        INTEGER => WireValue::Integer(values.u64()? as i64),
        FLOAT => WireValue::Float(f64::from_bits(values.u64()?)),
        TEXT => WireValue::Text(values.text()?),
        BLOB => WireValue::Blob(values.blob()?),
        NULL => values.u64().map(|_| WireValue::Null)?,
        UNIX_TIME => WireValue::UnixTime(values.u64()? as i64),
        ISO8601 => WireValue::Iso8601(values.text()?),
        BOOLEAN => WireValue::Boolean(values.u64()? as i64),
        SIZED_TEXT => WireValue::Text(values.blob()?),
        NULL_BOOLEAN => values.u64().map(|_| WireValue::NullBoolean)?,
        _ => return Err(ValueError::UnknownType { code }),
    })
}

/// Version of the layout of a request that contains SQL or parameters. The frame header carries this number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Schema {
    /// The parameter count has 8 bits. PREPARE refuses a text with several statements.
    V0 = 0,
    /// The parameter count has 32 bits. The response to PREPARE contains the offset of the text after the
    /// first statement.
    V1 = 1,
}

impl Schema {
    /// Returns the highest number of parameters that a tuple of this schema can contain.
    pub const fn params_max(self) -> usize {
        match self {
            Schema::V0 => u8::MAX as usize,
            Schema::V1 => u32::MAX as usize,
        }
    }

    fn count_size(self) -> usize {
        match self {
            Schema::V0 => 1,
            Schema::V1 => 4,
        }
    }
}

/// The parameters of a request, as an iterator that decodes them one at a time.
///
/// Decoding is lazy for two reasons. A request may have several statements, each of which takes some of the
/// parameters. And an invalid value after the last parameter that is used must not cause an error, because it
/// causes none in C dqlite.
///
/// After an error, the iterator returns `None`.
#[derive(Debug, Clone)]
pub struct WireParams {
    types: Reader,
    values: Reader,
    /// Whether the padding of a decoded text has contained other bytes than zeros.
    has_filled_padding: bool,
    /// Whether the client has asked for exact values, and so may send `SIZED_TEXT`.
    pub is_exact: bool,
}

impl WireParams {
    /// Returns an empty list of parameters.
    pub fn none() -> WireParams {
        WireParams::new(Bytes::new(), Bytes::new())
    }

    fn new(types: Bytes, values: Bytes) -> WireParams {
        WireParams {
            types: Reader::new(types),
            values: Reader::new(values),
            has_filled_padding: false,
            is_exact: false,
        }
    }

    /// Returns the size of the remaining values and their types, in bytes.
    pub fn size(&self) -> usize {
        self.types.remaining() + self.values.remaining()
    }

    /// Returns a copy of the remaining values that does not keep the whole request in memory.
    pub fn detached(&self) -> WireParams {
        let copy = |reader: &Reader| Reader::new(Bytes::copy_from_slice(reader.rest()));
        WireParams { types: copy(&self.types), values: copy(&self.values), ..*self }
    }

    /// Whether a text among the values so far has evidently contained a NUL.
    ///
    /// go-dqlite sends such a text whole, although the NUL ends it for the receiver. The rest of the text
    /// then shows in its padding, or as bytes that are left after the last value. A rest of only NULs that
    /// fits into the padding cannot be noticed.
    pub fn has_cut_text(&self) -> bool {
        self.has_filled_padding || self.types.remaining() == 0 && self.values.remaining() > 0
    }

    /// Decodes the count and the type codes of the tuple that fills the rest of `body`. If nothing is left of
    /// `body`, there are no parameters.
    pub fn decode(schema: Schema, body: &mut Reader) -> Result<WireParams, Truncated> {
        if body.remaining() == 0 {
            return Ok(WireParams::none());
        }
        let truncated = Truncated { offset: body.offset() };
        let count = match schema {
            Schema::V0 => usize::from(body.u8()?),
            Schema::V1 => usize::try_from(body.u32()?).map_err(|_| truncated)?,
        };
        let types = body.take(count)?;
        let header = schema.count_size() + count;
        body.take(pad8(header) - header)?;
        Ok(WireParams::new(types, body.take_all()))
    }

    /// Builds a tuple from `values`, to be sent with [`WireParams::encode`].
    pub fn from_values<B: AsRef<[u8]>>(values: impl Iterator<Item = WireValue<B>> + Clone) -> WireParams {
        let mut types: Vec<u8> = values.clone().map(|value| value.code()).collect();
        let count = types.len();
        for value in values {
            value.encode(&mut types);
        }
        let values = types.split_off(count);
        WireParams::new(types.into(), values.into())
    }

    /// Appends the tuple to `out`, without the values that the iterator has already returned. Appends nothing
    /// if no value is left.
    pub fn encode(&self, schema: Schema, out: &mut BytesMut) -> Result<(), TooManyParams> {
        let types = self.types.rest();
        if types.is_empty() {
            return Ok(());
        }
        put_count(schema, types.len(), out)?;
        out.put_slice(types);
        out.put_padding(schema.count_size() + types.len());
        out.put_slice(self.values.rest());
        Ok(())
    }
}

fn put_count(schema: Schema, count: usize, out: &mut BytesMut) -> Result<(), TooManyParams> {
    let too_many = TooManyParams { count, limit: schema.params_max() };
    match schema {
        Schema::V0 => out.put_u8(u8::try_from(count).map_err(|_| too_many)?),
        Schema::V1 => out.put_u32_le(u32::try_from(count).map_err(|_| too_many)?),
    }
    Ok(())
}

/// Appends the tuple of the given parameters to `out`, or nothing if there are none.
pub(super) fn encode_params<B: AsRef<[u8]>>(
    schema: Schema,
    params: impl ExactSizeIterator<Item = WireValue<B>> + Clone,
    out: &mut BytesMut,
) -> Result<(), TooManyParams> {
    let count = params.len();
    if count > 0 {
        put_count(schema, count, out)?;
        for value in params.clone() {
            out.put_u8(value.code());
        }
        out.put_padding(schema.count_size() + count);
        for value in params {
            value.encode(out);
        }
    }
    Ok(())
}

/// Error for a request with more parameters than its schema allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{count} parameters, at most {limit} can be sent")]
pub struct TooManyParams {
    /// Number of parameters.
    pub count: usize,
    /// Maximum number that the schema allows.
    pub limit: usize,
}

impl Iterator for WireParams {
    type Item = Result<WireValue<Bytes>, ValueError>;

    fn next(&mut self) -> Option<Self::Item> {
        let code = self.types.u8().ok()?;
        let value = match code {
            // C dqlite accepts UNIXTIME only in rows, not in parameters.
            UNIX_TIME | NULL_BOOLEAN => Err(ValueError::UnknownType { code }),
            SIZED_TEXT if !self.is_exact => Err(ValueError::UnknownType { code }),
            _ => decode(code, &mut self.values),
        };
        if let (TEXT, Ok(WireValue::Text(text))) = (code, &value) {
            let end = self.values.offset();
            let padding = end - (pad8(text.len() + 1) - text.len() - 1)..end;
            self.has_filled_padding |= padding.into_iter().any(|offset| self.values.at(offset) != 0);
        }
        Some(match value {
            Ok(WireValue::Boolean(n)) => Ok(WireValue::Boolean(i64::from(n != 0))),
            Err(error) => {
                *self = WireParams::none();
                Err(error)
            }
            other => other,
        })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.types.remaining(), Some(self.types.remaining()))
    }
}

impl ExactSizeIterator for WireParams {}

const fn row_header_size(columns: usize) -> usize {
    pad8(columns.div_ceil(2))
}

/// Encoder that appends one row to a buffer. Each value also sets its type code in the row's header.
#[derive(Debug)]
pub struct RowEncoder<'a> {
    out: &'a mut Vec<u8>,
    header: usize,
    columns: usize,
    filled: usize,
    unfit: Option<Unfit>,
}

/// Reason why a row or the column names could not be added to a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    /// The frame would have more than [`ROW_SIZE_MAX`] bytes.
    #[error("the row is too large")]
    TooLarge,
    /// The memory for the frame could not be allocated.
    #[error("out of memory")]
    NoMemory,
}

/// Reserves `more` bytes for a value, plus space for the value's length and padding and for the end of the
/// frame.
#[inline]
pub(super) fn reserve(out: &mut Vec<u8>, more: usize) -> Result<(), Unfit> {
    const REST: usize = 64;
    if out.capacity() - out.len() >= more + REST { Ok(()) } else { grow(out, more + REST) }
}

#[cold]
fn grow(out: &mut Vec<u8>, more: usize) -> Result<(), Unfit> {
    if out.len() + more > ROW_SIZE_MAX {
        return Err(Unfit::TooLarge);
    }
    // `try_reserve` doubles the capacity, so that growing is seldom needed. If that much memory is not
    // available, reserve only the required size.
    out.try_reserve(more).or_else(|_| out.try_reserve_exact(more)).map_err(|_| Unfit::NoMemory)
}

impl<'a> RowEncoder<'a> {
    pub(super) fn new(out: &'a mut Vec<u8>, columns: usize) -> RowEncoder<'a> {
        let header = out.len();
        out.put_bytes(0, row_header_size(columns));
        RowEncoder { out, header, columns, filled: 0, unfit: None }
    }

    /// Appends the value of the next column. If the value does not fit, the error is reported when the frame
    /// is finished.
    pub fn push(&mut self, value: WireValue<&[u8]>) {
        assert!(self.filled < self.columns, "a row of {} columns got one more value", self.columns);
        let shift = self.filled % 2 * 4;
        self.out[self.header + self.filled / 2] |= value.code() << shift;
        match reserve(self.out, value.size()) {
            Ok(()) => value.encode(self.out),
            Err(unfit) => self.unfit = Some(unfit),
        }
        self.filled += 1;
    }

    pub(super) fn finish(self) -> Result<(), Unfit> {
        assert_eq!(self.filled, self.columns, "a row has fewer values than columns");
        match self.unfit {
            Some(unfit) => Err(unfit),
            None => Ok(()),
        }
    }
}

/// Decodes the row at the position of `body` into `row`.
pub(super) fn decode_row(
    columns: usize,
    body: &mut Reader,
    row: &mut Vec<WireValue<Bytes>>,
) -> Result<(), ValueError> {
    row.clear();
    row.reserve_exact(columns);
    let header = body.offset();
    body.skip(row_header_size(columns))?;
    for column in 0..columns {
        let code = body.at(header + column / 2) >> (column % 2 * 4) & 0xf;
        row.push(decode(code, body)?);
    }
    Ok(())
}

#[cfg(test)]
#[path = "tuple_test.rs"]
mod tests;
