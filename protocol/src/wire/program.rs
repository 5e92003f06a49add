//! Name and process id of the program behind a connection, which operators see.
//!
//! ```text
//! header     "pg" in the unused field
//! body       the body of the request, u64 process id, 32 bytes: the name, filled up with zeros
//! ```
//!
//! They travel at the end of a request that the client sends anyway. Servers that do not know them ignore
//! both that field and further words, so they cost no round trip. They hold until the connection names
//! another program. The client can claim anything, so nothing but reports may depend on them.

use std::os::unix::ffi::OsStrExt;

use bytes::{BufMut, Bytes, BytesMut};

use super::frame::{HEADER_SIZE, Header};

/// Value of [`Header::extra`] in a request that ends with a program.
const HAS_PROGRAM: u16 = u16::from_le_bytes(*b"pg");
/// Longest name in bytes.
const NAME_SIZE: usize = 32;
/// Size of process id and name in bytes.
const SIZE: usize = 8 + NAME_SIZE;

/// Program that uses a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Program {
    /// Id of its process, on its own machine.
    pub pid: u32,
    name: [u8; NAME_SIZE],
}

impl Program {
    /// Returns the program with this process id and name. A long name is cut off.
    pub fn new(pid: u32, name: &[u8]) -> Program {
        let mut program = Program { pid, name: [0; NAME_SIZE] };
        let size = name.len().min(NAME_SIZE);
        program.name[..size].copy_from_slice(&name[..size]);
        program
    }

    /// Returns this process, with the name of its executable file. Opens no descriptor of the host.
    pub fn current() -> Program {
        let path = std::env::current_exe().unwrap_or_default();
        Program::new(std::process::id(), path.file_name().unwrap_or_default().as_bytes())
    }

    /// Returns the name, which may be empty and need not be UTF-8.
    pub fn name(&self) -> &[u8] {
        self.name.split(|byte| *byte == 0).next().unwrap_or_default()
    }

    /// Adds the program to the request that begins at `start` and ends with the buffer. The request must be
    /// one that ignores further words.
    pub fn append(&self, out: &mut BytesMut, start: usize) {
        let place = out[start..].first_chunk_mut::<HEADER_SIZE>().expect("a request begins with a header");
        let header = Header::decode(*place);
        *place = Header { words: header.words + SIZE as u32 / 8, extra: HAS_PROGRAM, ..header }.encode();
        out.put_u64_le(self.pid.into());
        out.put_slice(&self.name);
    }

    /// Removes the program from the body of a request, if it has one.
    pub fn take(header: Header, body: &mut Bytes) -> Option<Program> {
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
    use crate::wire::options::Options;
    use crate::wire::request::Request;

    #[test]
    fn a_request_with_a_program_is_the_same_request_for_those_who_ignore_it() {
        let mut out = BytesMut::from("earlier!");
        Request::Options { options: Options::default(), last_insert_id: 7 }.encode(&mut out).unwrap();
        let plain = out[16..].to_vec();
        Program::new(4711, &[b'x'; 100]).append(&mut out, 8);
        let header = Header::decode(out[8..16].try_into().unwrap());
        let mut body = out.freeze().slice(16..);
        assert_eq!(header.body_size(), body.len() as u64);
        let decoded = Request::decode(header, body.clone());
        assert!(matches!(decoded, Ok(Request::Options { last_insert_id: 7, .. })));

        assert_eq!(Program::take(Header { extra: 0, ..header }, &mut body), None);
        assert_eq!(Program::take(header, &mut body.slice(..SIZE)), None);
        let program = Program::take(header, &mut body).unwrap();
        assert_eq!((program.pid, program.name()), (4711, &[b'x'; NAME_SIZE][..]));
        assert_eq!(body, plain);
    }
}
