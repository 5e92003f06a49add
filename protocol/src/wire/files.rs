//! Decoder of the response FILES for clients that do not keep it in memory. The caller passes the bytes as
//! they arrive and gets the content of the files in pieces. [`super::response`] describes the format.

use std::ffi::CStr;

use bytes::{Buf, Bytes, BytesMut};

use super::frame::Header;
use super::response::ResponseType;
use crate::codec::{Truncated, pad8};
use crate::config::DATABASE_NAME_MAX;

/// Longest name of a file in bytes, with its NUL. It may have the suffix `-wal`.
const NAME_SIZE_MAX: usize = 2 * (DATABASE_NAME_MAX + 1);

/// Part of a response.
#[derive(Debug, PartialEq, Eq)]
pub enum FilesPart {
    /// Beginning of the next file. Its content follows.
    File,
    /// Next bytes of the current file.
    Content(Bytes),
    /// More bytes must be received.
    Incomplete,
    /// End of the response.
    End,
}

/// State between two parts.
#[derive(Debug)]
pub struct FilesDecoder {
    /// Size of the whole body in bytes.
    size: u64,
    /// Number of bytes of the body that were not decoded yet.
    left: u64,
    /// Number of files after the current one, or `None` before it was read.
    files: Option<u64>,
    /// Number of bytes of the current file that were not returned yet.
    content: u64,
}

impl FilesDecoder {
    /// Returns a decoder for the body after this header, or `None` if it is another response.
    pub fn new(header: Header) -> Option<FilesDecoder> {
        let size = header.body_size();
        let is_files = header.kind == ResponseType::Files as u8;
        is_files.then_some(FilesDecoder { size, left: size, files: None, content: 0 })
    }

    /// Returns the size of the body in bytes, which is little more than that of the files.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Removes the next part from the received bytes.
    pub fn next(&mut self, received: &mut BytesMut) -> Result<FilesPart, Truncated> {
        let Some(files) = self.files else {
            let Some(count) = received.first_chunk().map(|word| u64::from_le_bytes(*word)) else {
                return Ok(FilesPart::Incomplete);
            };
            self.skip(8, received)?;
            self.files = Some(count);
            return self.next(received);
        };
        if self.content > 0 {
            let size = self.content.min(received.len() as u64);
            self.content -= size;
            self.left -= size;
            let piece = received.split_to(size as usize).freeze();
            return Ok(if size > 0 { FilesPart::Content(piece) } else { FilesPart::Incomplete });
        }
        if files == 0 {
            return if self.left == 0 { Ok(FilesPart::End) } else { Err(self.wrong()) };
        }
        let Ok(name) = CStr::from_bytes_until_nul(received) else {
            let is_possible = received.len() < NAME_SIZE_MAX;
            return if is_possible { Ok(FilesPart::Incomplete) } else { Err(self.wrong()) };
        };
        let head = pad8(name.count_bytes() + 1);
        let Some(size) = received.get(head..).and_then(|rest| rest.first_chunk()) else {
            return Ok(FilesPart::Incomplete);
        };
        self.content = u64::from_le_bytes(*size);
        self.skip(head + 8, received)?;
        if self.content > self.left {
            return Err(self.wrong());
        }
        self.files = Some(files - 1);
        Ok(FilesPart::File)
    }

    fn skip(&mut self, size: usize, received: &mut BytesMut) -> Result<(), Truncated> {
        self.left = self.left.checked_sub(size as u64).ok_or(self.wrong())?;
        received.advance(size);
        Ok(())
    }

    fn wrong(&self) -> Truncated {
        Truncated { offset: (self.size - self.left) as usize }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;

    use super::super::frame::HEADER_SIZE;
    use super::super::response::{FileEntry, file_head, files_head};
    use super::*;

    fn response() -> BytesMut {
        let mut out = BytesMut::new();
        let files = [FileEntry { name: b"app", size: 4096 }, FileEntry { name: b"app-wal", size: 0 }];
        files_head(&mut out, &files).unwrap();
        file_head(&mut out, files[0]);
        out.put_bytes(7, 4096);
        file_head(&mut out, files[1]);
        out
    }

    /// Decodes a response that arrives in pieces of this size. Returns the content of each file.
    fn decode(mut response: BytesMut, step: usize) -> Result<Vec<Vec<u8>>, Truncated> {
        let header = Header::decode(*response.split_to(HEADER_SIZE).first_chunk().unwrap());
        let mut decoder = FilesDecoder::new(header).unwrap();
        let mut received = BytesMut::new();
        let mut files = Vec::<Vec<u8>>::new();
        loop {
            match decoder.next(&mut received)? {
                FilesPart::File => files.push(Vec::new()),
                FilesPart::Content(piece) => files.last_mut().unwrap().extend(piece),
                FilesPart::Incomplete if response.is_empty() => return Err(decoder.wrong()),
                FilesPart::Incomplete => {
                    received.unsplit(response.split_to(step.min(response.len())));
                }
                FilesPart::End => return Ok(files),
            }
        }
    }

    #[test]
    fn files_are_the_same_however_their_bytes_arrive() {
        for step in [1, 7, 8, 4096, 10_000] {
            assert_eq!(decode(response(), step).unwrap(), [vec![7; 4096], vec![]], "{step} bytes at a time");
        }
    }

    #[test]
    fn sizes_that_contradict_the_header_are_an_error_and_never_a_short_file() {
        let whole = response();
        for end in HEADER_SIZE..whole.len() {
            assert!(decode(BytesMut::from(&whole[..end]), 512).is_err(), "cut at {end}");
        }
        // The header is the first word, followed by the number of files, a name, and the size of that file.
        for (offset, name) in [(0, "body"), (8, "number of files"), (24, "size of the file")] {
            for change in [1, 255] {
                let mut wrong = whole.clone();
                wrong[offset] = wrong[offset].wrapping_add(change);
                assert!(decode(wrong, 512).is_err(), "{name} changed by {change}");
            }
        }
        let endless = [&whole[..16], &[b'x'; 5000][..]].concat();
        assert!(decode(BytesMut::from(&endless[..]), 512).is_err());
    }
}
