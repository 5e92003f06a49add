//! Encodes and decodes the 8-byte header that precedes every request and response of the client protocol.
//!
//! A header and its body form a *frame*. The header tells the receiver how long the body is, and how to
//! decode it. Numbers are little-endian.
//!
//! ```text
//! offset 0  u32  words    length of the body in 8-byte words
//!        4  u8   kind     request or response type
//!        5  u8   schema   version of the body's layout; each type has its own version numbers
//!        6  u16  extra    normally 0; a request can set it to say that its body ends with optional fields
//! ```

use bytes::{BufMut, BytesMut};

use super::request::RequestType;
use crate::config::REQUEST_SIZE_MAX;

/// Size of a frame header in bytes.
pub const HEADER_SIZE: usize = 8;

/// Error for a frame body that is larger than a header can express, or than the receiver accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("frame body of {size} bytes is larger than the limit of {limit} bytes")]
pub struct TooLarge {
    /// Length of the body in bytes.
    pub size: u64,
    /// Maximum allowed length in bytes.
    pub limit: u64,
}

/// Header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHeader {
    /// Length of the body in 8-byte words. [`super::request`] refuses a request with length 0.
    pub words: u32,
    /// Request or response type.
    pub kind: u8,
    /// Version of the body's layout.
    pub schema: u8,
    /// Unused in C dqlite. Sent as 0, unless the request ends with a checksum (see [`super::pages`]) or with
    /// the name of the client's process (see [`super::program`]).
    pub extra: u16,
}

impl FrameHeader {
    /// Decodes a header. Any 8 bytes are a valid header.
    pub fn decode(bytes: [u8; HEADER_SIZE]) -> FrameHeader {
        let [w0, w1, w2, w3, kind, schema, e0, e1] = bytes;
        FrameHeader {
            words: u32::from_le_bytes([w0, w1, w2, w3]),
            kind,
            schema,
            extra: u16::from_le_bytes([e0, e1]),
        }
    }

    /// Encodes the header.
    pub fn encode(self) -> [u8; HEADER_SIZE] {
        let [w0, w1, w2, w3] = self.words.to_le_bytes();
        let [e0, e1] = self.extra.to_le_bytes();
        [w0, w1, w2, w3, self.kind, self.schema, e0, e1]
    }

    /// Returns whether this is the header of an INTERRUPT request, which cancels a running query.
    pub fn is_interrupt(self) -> bool {
        self.kind == RequestType::Interrupt as u8
    }

    /// Returns whether this is the header of a request that executes SQL.
    pub fn executes_sql(self) -> bool {
        use RequestType::{Exec, ExecSql, Query, QuerySql};
        matches!(RequestType::from_u8(self.kind), Some(Exec | ExecSql | Query | QuerySql))
    }

    /// Returns the length of the body in bytes.
    pub fn body_size(self) -> u64 {
        u64::from(self.words) * 8
    }

    /// Returns the length of a request's body in bytes. Fails if the length exceeds [`REQUEST_SIZE_MAX`].
    pub fn request_size(self) -> Result<usize, TooLarge> {
        let size = self.body_size();
        let too_large = TooLarge { size, limit: REQUEST_SIZE_MAX };
        if size > REQUEST_SIZE_MAX {
            return Err(too_large);
        }
        usize::try_from(size).map_err(|_| too_large)
    }
}

/// Builds the header for a body of `size` bytes, which must be a multiple of 8.
pub(super) fn header(kind: u8, schema: u8, size: u64) -> Result<FrameHeader, TooLarge> {
    assert!(size.is_multiple_of(8), "frame body of {size} bytes is not a whole number of words");
    let words = u32::try_from(size / 8).map_err(|_| TooLarge { size, limit: u64::from(u32::MAX) * 8 })?;
    Ok(FrameHeader { words, kind, schema, extra: 0 })
}

/// Appends a placeholder for a header to `out` and returns its offset, for [`end`].
pub(super) fn begin(out: &mut BytesMut) -> usize {
    let start = out.len();
    out.put_bytes(0, HEADER_SIZE);
    start
}

/// Writes the header of the frame that [`begin`] started. Everything after the placeholder is the body.
pub(super) fn end(out: &mut BytesMut, start: usize, kind: u8, schema: u8) -> Result<(), TooLarge> {
    let size = (out.len() - start - HEADER_SIZE) as u64;
    let header = header(kind, schema, size)?;
    out[start..start + HEADER_SIZE].copy_from_slice(&header.encode());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_read_back_as_written() {
        let header = FrameHeader { words: 0x0102_0304, kind: 5, schema: 6, extra: 0x0708 };
        assert_eq!(header.encode(), [4, 3, 2, 1, 5, 6, 8, 7]);
        assert_eq!(FrameHeader::decode(header.encode()), header);
    }

    #[test]
    fn a_request_above_the_limit_is_refused_and_one_at_the_limit_is_not() {
        let at = |words| FrameHeader { words, kind: 0, schema: 0, extra: 0 }.request_size();
        let limit_words = u32::try_from(REQUEST_SIZE_MAX / 8).unwrap();
        assert_eq!(at(0), Ok(0));
        assert_eq!(at(limit_words), Ok(REQUEST_SIZE_MAX as usize));
        for words in [limit_words + 1, 0x1000_0001, 0x2000_0000, u32::MAX] {
            assert_eq!(at(words), Err(TooLarge { size: u64::from(words) * 8, limit: REQUEST_SIZE_MAX }));
        }
    }

    #[test]
    fn a_body_beyond_the_word_count_of_a_header_is_an_error() {
        assert!(header(0, 0, u64::from(u32::MAX) * 8).is_ok());
        assert!(header(0, 0, (u64::from(u32::MAX) + 1) * 8).is_err());
    }
}
