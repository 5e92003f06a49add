//! Decodes the response FILES incrementally, so that a client can save a database dump without holding it in
//! memory.
//!
//! FILES carries whole database files in a single frame, which can have many gigabytes. The caller passes the
//! bytes to [`FilesDecoder`] as they arrive, and gets the content of each file back in pieces. The body is a
//! count, followed by the name, the size and the bytes of each file; see [`super::response`].
//!
//! A frame header counts the body's words in 32 bits, which limits a frame to 32 GiB. A larger copy gets a
//! *long header*: its `schema` is 1, and `extra` holds 16 more bits of the number of words. A server sends a
//! long header only to a client that has set the flag `any_size` in its request (see [`super::changes`]).

use std::ffi::CStr;

use bytes::{Buf, Bytes, BytesMut};

use super::frame::FrameHeader;
use super::response::ResponseType;
use crate::codec::{Truncated, pad8};
use crate::config::DATABASE_NAME_MAX;

/// Maximum size of a file name in bytes, including its NUL. The limit leaves room for the suffix `-wal`.
const NAME_SIZE_MAX: usize = 2 * (DATABASE_NAME_MAX + 1);

/// Value of `schema` in a long header.
const LONG_SCHEMA: u8 = 1;

/// Returns the long header for a body of `size` bytes, or `None` if even that header cannot hold the size.
pub(super) fn long_header(size: u64) -> Option<FrameHeader> {
    let words = size / 8;
    let extra = u16::try_from(words >> 32).ok()?;
    Some(FrameHeader { words: words as u32, kind: ResponseType::Files as u8, schema: LONG_SCHEMA, extra })
}

/// Result of one step of [`FilesDecoder::next`].
#[derive(Debug, PartialEq, Eq)]
pub enum FilesPart {
    /// The next file begins. Its content follows.
    File,
    /// The next bytes of the current file.
    Content(Bytes),
    /// The caller must receive more bytes first.
    Incomplete,
    /// The response is complete.
    End,
}

/// Incremental decoder for the body of one FILES response.
#[derive(Debug)]
pub struct FilesDecoder {
    /// Size of the whole body in bytes.
    size: u64,
    /// Number of bytes of the body that were not decoded yet.
    left: u64,
    /// Number of files after the current file, or `None` until the count has been read.
    files: Option<u64>,
    /// Number of bytes of the current file that were not returned yet.
    content: u64,
}

impl FilesDecoder {
    /// Returns a decoder for the body that follows `header`, or `None` if the response is not FILES.
    pub fn new(header: FrameHeader) -> Option<FilesDecoder> {
        let high_words = if header.schema == LONG_SCHEMA { u64::from(header.extra) << 32 } else { 0 };
        let size = header.body_size() + high_words * 8;
        let is_files = header.kind == ResponseType::Files as u8;
        is_files.then_some(FilesDecoder { size, left: size, files: None, content: 0 })
    }

    /// Returns the size of the body in bytes, which is slightly more than the total size of the files.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Decodes the next part of the response, and removes its bytes from `received`.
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
    use super::super::response::{FileEntry, file_head, files_head, files_head_with};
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
        let header = FrameHeader::decode(*response.split_to(HEADER_SIZE).first_chunk().unwrap());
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
    fn a_copy_of_a_hundred_gigabytes_is_sent_only_to_a_client_that_accepts_any_size() {
        let file = FileEntry { name: b"app", size: 100 << 30 };
        let mut out = BytesMut::new();
        assert!(files_head(&mut out, &[file]).is_err());
        files_head_with(&mut out, &[file], true).unwrap();
        file_head(&mut out, file);
        let header = FrameHeader::decode(*out.split_to(HEADER_SIZE).first_chunk().unwrap());
        let mut decoder = FilesDecoder::new(header).unwrap();
        assert_eq!(decoder.next(&mut out).unwrap(), FilesPart::File);
        assert_eq!((decoder.content, decoder.left), (file.size, file.size));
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
