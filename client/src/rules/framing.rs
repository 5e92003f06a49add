//! Frames of responses in the bytes that a connection has received.

use std::io;

use crate::values::{CallError, SqlError};
use crate::wire::frame::{HEADER_SIZE, Header, TooLarge};
use crate::wire::handshake;
use crate::wire::response::Response;

/// Progress of the first frame in a buffer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    /// The frame lacks at least this number of bytes.
    Missing(usize),
    /// The frame has arrived, with this header and a body of this size.
    Complete(Header, usize),
}

/// Looks at the first frame. Refuses a body above `limit` as soon as its header is there.
pub(crate) fn first_frame(received: &[u8], limit: u64) -> Result<Frame, TooLarge> {
    let Some((header, body)) = received.split_first_chunk() else {
        return Ok(Frame::Missing(HEADER_SIZE - received.len()));
    };
    let header = Header::decode(*header);
    let size = header.body_size();
    if size > limit {
        return Err(TooLarge { size, limit });
    }
    let size = size as usize;
    Ok(if body.len() < size { Frame::Missing(size - body.len()) } else { Frame::Complete(header, size) })
}

/// Turns the response FAILURE into an error.
pub(crate) fn refusal_as_error(response: Response) -> Result<Response, CallError> {
    match response {
        Response::Failure { code, message } => Err(CallError::Refused(SqlError::new(code, &message))),
        response => Ok(response),
    }
}

/// Returns the error for a stream that has ended after these bytes of a frame.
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
        let header = Header { words: 2, kind: 7, schema: 0, extra: 0 };
        let bytes = [header.encode(), [1; 8], [2; 8], [3; 8]].concat();
        for (received, limit, expected) in [
            (3, 16, Ok(Frame::Missing(5))),
            (23, 16, Ok(Frame::Missing(1))),
            (24, 16, Ok(Frame::Complete(header, 16))),
            (32, 16, Ok(Frame::Complete(header, 16))),
            (8, 15, Err(TooLarge { size: 16, limit: 15 })),
        ] {
            assert_eq!(first_frame(&bytes[..received], limit), expected);
        }
    }
}
