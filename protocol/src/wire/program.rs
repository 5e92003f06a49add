//! Attaches the name and process id of a client application to a request, so that operators can see who is
//! behind a connection.
//!
//! For example, when a transaction blocks other writers, the node's status tables can name the application
//! that holds the lock. The information is appended to a request that the client sends anyway, and is
//! announced in the `extra` field of the frame header:
//!
//! ```text
//! header     `extra` is set to "pg"
//! body       the request's ordinary body
//!            8 bytes: the process id
//!            32 bytes: the application's name, padded with zeros
//! ```
//!
//! Servers that do not know this extension ignore both `extra` and the 40 appended bytes, so no negotiation
//! is needed. The name applies to the connection until the client sends another name. A client can claim any
//! name, so the name is only for display, and must never decide what the client may do.

use std::os::unix::ffi::OsStrExt;

use bytes::{BufMut, Bytes, BytesMut};

use super::frame::{FrameHeader, HEADER_SIZE};

/// Value of [`FrameHeader::extra`] in a request that ends with a [`Program`].
const HAS_PROGRAM: u16 = u16::from_le_bytes(*b"pg");
/// Maximum length of the name in bytes.
const NAME_SIZE: usize = 32;
/// Encoded size of process id and name in bytes.
const SIZE: usize = 8 + NAME_SIZE;

/// The application process that uses a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Program {
    /// Process id on the client's machine.
    pub pid: u32,
    name: [u8; NAME_SIZE],
}

impl Program {
    /// Returns the value for this process id and name. A name longer than 32 bytes is cut off.
    pub fn new(pid: u32, name: &[u8]) -> Program {
        let mut program = Program { pid, name: [0; NAME_SIZE] };
        let size = name.len().min(NAME_SIZE);
        program.name[..size].copy_from_slice(&name[..size]);
        program
    }

    /// Returns the current process, with the name of its executable file. Opens no file descriptor in the
    /// host application.
    pub fn current() -> Program {
        let path = std::env::current_exe().unwrap_or_default();
        Program::new(std::process::id(), path.file_name().unwrap_or_default().as_bytes())
    }

    /// Returns the name, which may be empty and need not be UTF-8.
    pub fn name(&self) -> &[u8] {
        self.name.split(|byte| *byte == 0).next().unwrap_or_default()
    }

    /// Appends process id and name to the request that occupies `out` from `start` to the end, and updates
    /// that request's header. The request must be of a type whose receivers ignore additional words.
    pub fn append(&self, out: &mut BytesMut, start: usize) {
        let place = out[start..].first_chunk_mut::<HEADER_SIZE>().expect("a request begins with a header");
        let header = FrameHeader::decode(*place);
        *place = FrameHeader { words: header.words + SIZE as u32 / 8, extra: HAS_PROGRAM, ..header }.encode();
        out.put_u64_le(self.pid.into());
        out.put_slice(&self.name);
    }

    /// Removes process id and name from the end of a request's body and returns them, if `header` announces
    /// them.
    pub fn take(header: FrameHeader, body: &mut Bytes) -> Option<Program> {
        if header.extra != HAS_PROGRAM || body.len() <= SIZE {
            return None;
        }
        let end = body.split_off(body.len() - SIZE);
        let (pid, name) = end.split_first_chunk()?;
        Some(Program::new(u64::from_le_bytes(*pid) as u32, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::options::ProtocolOptions;
    use crate::wire::request::Request;

    #[test]
    fn a_request_with_a_program_is_the_same_request_for_those_who_ignore_it() {
        let mut out = BytesMut::from("earlier!");
        Request::Options { options: ProtocolOptions::default(), last_insert_id: 7, token: None }
            .encode(&mut out)
            .unwrap();
        let plain = out[16..].to_vec();
        Program::new(4711, &[b'x'; 100]).append(&mut out, 8);
        let header = FrameHeader::decode(out[8..16].try_into().unwrap());
        let mut body = out.freeze().slice(16..);
        assert_eq!(header.body_size(), body.len() as u64);
        let decoded = Request::decode(header, body.clone());
        assert!(matches!(decoded, Ok(Request::Options { last_insert_id: 7, .. })));

        assert_eq!(Program::take(FrameHeader { extra: 0, ..header }, &mut body), None);
        assert_eq!(Program::take(header, &mut body.slice(..SIZE)), None);
        let program = Program::take(header, &mut body).unwrap();
        assert_eq!((program.pid, program.name()), (4711, &[b'x'; NAME_SIZE][..]));
        assert_eq!(body, plain);
    }
}
