//! Splits the bytes that a client receives from a server into response frames.
//!
//! Each frame of the client protocol is a fixed-size header followed by a body whose size the header states.
//! A socket delivers these bytes in arbitrary chunks. [`first_frame`] tells the caller whether a complete
//! frame has arrived, or how many more bytes to read. It refuses an oversized frame as soon as the header is
//! there, so a faulty server cannot exhaust the client's memory. The module does no I/O, so both the async
//! and the blocking connections of this crate can use it.

use std::io;

use crate::values::{RoundTripError, SqlError};
use crate::wire::frame::{FrameHeader, HEADER_SIZE, TooLarge};
use crate::wire::handshake;
use crate::wire::response::Response;

/// Says whether the first frame in a buffer is complete.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FrameStatus {
    /// At least this many more bytes are needed.
    Missing(usize),
    /// The frame is complete. It has this header, and a body of this size.
    Complete(FrameHeader, usize),
}

/// Examines the first frame in `received`. Refuses a body larger than `limit` as soon as the header has
/// arrived.
pub(crate) fn first_frame(received: &[u8], limit: u64) -> Result<FrameStatus, TooLarge> {
    let Some((header, body)) = received.split_first_chunk() else {
        return Ok(FrameStatus::Missing(HEADER_SIZE - received.len()));
    };
    let header = FrameHeader::decode(*header);
    let size = header.body_size();
    if size > limit {
        return Err(TooLarge { size, limit });
    }
    let size = size as usize;
    Ok(if body.len() < size {
        FrameStatus::Missing(size - body.len())
    } else {
        FrameStatus::Complete(header, size)
    })
}

/// Turns a FAILURE response into an error, and passes any other response through.
pub(crate) fn refusal_as_error(response: Response) -> Result<Response, RoundTripError> {
    match response {
        Response::Failure { code, message } => Err(RoundTripError::Refused(SqlError::new(code, &message))),
        response => Ok(response),
    }
}

/// Returns the error for a stream that has ended in the middle of a frame, of which the bytes `received` have
/// arrived. If those bytes are a TLS alert, the error says that the server needs TLS.
pub(crate) fn end_of_stream(received: &[u8]) -> io::Error {
    match handshake::is_tls_alert(received) {
        true => io::Error::other(handshake::NEEDS_TLS),
        false => io::ErrorKind::UnexpectedEof.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_complete_with_its_last_byte_and_refused_by_its_header() {
        let header = FrameHeader { words: 2, kind: 7, schema: 0, extra: 0 };
        let bytes = [header.encode(), [1; 8], [2; 8], [3; 8]].concat();
        for (received, limit, expected) in [
            (3, 16, Ok(FrameStatus::Missing(5))),
            (23, 16, Ok(FrameStatus::Missing(1))),
            (24, 16, Ok(FrameStatus::Complete(header, 16))),
            (32, 16, Ok(FrameStatus::Complete(header, 16))),
            (8, 15, Err(TooLarge { size: 16, limit: 15 })),
        ] {
            assert_eq!(first_frame(&bytes[..received], limit), expected);
        }
    }
}
