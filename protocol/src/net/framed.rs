//! Buffers the bytes that arrive on a connection, and splits them into the initial protocol version and the
//! frames that follow.
//!
//! A frame is an 8-byte header, which states the size of the body, and the body. A client could announce a
//! huge body and never send it. So memory grows with the bytes that have actually arrived, not with the
//! announced size. The buffer at most doubles with each read. A large body gets an anonymous memory mapping,
//! whose pages the kernel allocates only as they are written.
//!
//! While a node executes a request, it keeps reading up to `READ_AHEAD_MAX` bytes. That lets it notice when
//! the client disconnects, or sends INTERRUPT to cancel a running query.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use memmap2::MmapMut;

use crate::config::{LARGE_ALLOCATION, READ_SIZE};
use crate::wire::frame::{FrameHeader, HEADER_SIZE, TooLarge};
use crate::wire::handshake;

/// Maximum number of bytes that are read ahead while the client's current request runs.
const READ_AHEAD_MAX: usize = 64 << 10;
/// Maximum size of one read into the body of a large request, in bytes. Valgrind checks the whole buffer
/// before each read, and stops all threads meanwhile. For the largest request, that would take more than a
/// second.
const READ_SIZE_MAX: usize = 1 << 20;

/// A complete frame that was received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProtocolFrame {
    /// Header of the frame.
    pub header: FrameHeader,
    /// Body of the frame, with the length that the header states. Empty after [`ReadBuffer::discard_body`].
    pub body: Bytes,
}

/// Result of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadOutcome {
    /// Some bytes were read.
    Bytes,
    /// The peer closed its sending side after a complete frame.
    Eof,
    /// The peer closed its sending side within a frame.
    EofInFrame,
    /// Nothing was read, because the buffer already contains `READ_AHEAD_MAX` bytes.
    Full,
}

/// A socket that can be read without blocking.
pub trait TryRead {
    /// Reads as many available bytes as `buffer` has room for, without blocking. Returns 0 at the end of the
    /// stream, and fails with `WouldBlock` if nothing has arrived.
    fn try_read<B: BufMut>(&self, buffer: &mut B) -> io::Result<usize>;
}

/// The bytes that were received on a connection and are not processed yet.
#[derive(Debug, Default)]
pub struct ReadBuffer {
    bytes: BytesMut,
    /// The next frame, if it is large and its body is still arriving. `bytes` is empty meanwhile.
    large: Option<LargeFrame>,
}

/// A frame whose body is larger than [`LARGE_ALLOCATION`]. The body has a memory mapping of its own, so the
/// system gets the memory back as soon as the request is done. The allocator would keep much of that memory
/// for later.
#[derive(Debug)]
struct LargeFrame {
    header: FrameHeader,
    /// Memory for the body; `None` if the body is discarded.
    body: Option<MmapMut>,
    /// Number of bytes of the body that have arrived.
    received: usize,
}

impl ReadBuffer {
    /// Creates an empty buffer, without an allocation.
    pub fn new() -> ReadBuffer {
        ReadBuffer::default()
    }

    /// Removes and returns the protocol version, the first 8 bytes of a connection. Returns `None` if they
    /// have not all arrived.
    pub fn next_version(&mut self) -> Option<[u8; handshake::SIZE]> {
        let word = *self.bytes.first_chunk()?;
        self.bytes.advance(word.len());
        Some(word)
    }

    /// Returns the header of the next frame without removing it. The body may be incomplete or too large.
    pub fn peek_header(&self) -> Option<FrameHeader> {
        let large = self.large.as_ref().map(|frame| frame.header);
        large.or_else(|| self.bytes.first_chunk().map(|header| FrameHeader::decode(*header)))
    }

    /// Returns the number of bytes in the buffer.
    pub fn size(&self) -> usize {
        self.large.as_ref().map_or(self.bytes.len(), |frame| HEADER_SIZE + frame.received)
    }

    /// Removes and returns the next frame if it is complete. After an error, the rest of the stream cannot be
    /// decoded.
    pub fn next_frame(&mut self) -> Result<Option<ProtocolFrame>, TooLarge> {
        let Some(header) = self.peek_header() else { return Ok(None) };
        let size = header.request_size()?;
        if self.size() - HEADER_SIZE < size {
            return Ok(None);
        }
        if let Some(LargeFrame { header, body, .. }) = self.large.take() {
            return Ok(Some(ProtocolFrame { header, body: body.map(Bytes::from_owner).unwrap_or_default() }));
        }
        self.bytes.advance(HEADER_SIZE);
        let body = self.bytes.split_to(size).freeze();
        if size > READ_AHEAD_MAX {
            // Copying the rest to a new buffer lets the memory of a large body be freed. The old buffer would
            // keep that memory until the connection is closed.
            self.bytes = BytesMut::from(&self.bytes[..]);
        }
        Ok(Some(ProtocolFrame { header, body }))
    }

    /// Removes and returns all buffered bytes. After a CONNECT request, these are the first bytes of the Raft
    /// messages.
    pub fn take_rest(&mut self) -> BytesMut {
        std::mem::take(&mut self.bytes)
    }

    /// Reads more bytes of the next frame without blocking. Call this when [`ReadBuffer::next_frame`] has
    /// returned `None` and the stream is readable. Fails with `WouldBlock` if nothing has arrived.
    pub fn try_fill(&mut self, stream: &impl TryRead) -> io::Result<ReadOutcome> {
        if self.large.is_none() {
            self.large = self.begin_large_frame()?;
        }
        match &mut self.large {
            Some(LargeFrame { header, body, received }) => {
                let missing = header.body_size() as usize - *received;
                let read = match body {
                    Some(body) => read_once(stream, &mut (&mut body[*received..]).limit(READ_SIZE_MAX))?,
                    None => read_once(stream, &mut Vec::with_capacity(READ_AHEAD_MAX).limit(missing))?,
                };
                *received += read;
                Ok(if read == 0 { ReadOutcome::EofInFrame } else { ReadOutcome::Bytes })
            }
            None => self.try_read(stream, self.missing() + READ_SIZE),
        }
    }

    /// Makes the buffer read and drop the body of the next frame. The body must be incomplete.
    pub fn discard_body(&mut self) {
        let Some(header) = self.peek_header() else { return };
        let received = self.size() - HEADER_SIZE;
        self.bytes = BytesMut::new();
        self.large = Some(LargeFrame { header, body: None, received });
    }

    /// If the next frame is large, maps memory for its body, and moves the bytes that have arrived there.
    /// Fails if there is not enough memory, which closes only this connection.
    fn begin_large_frame(&mut self) -> io::Result<Option<LargeFrame>> {
        let Some(header) = self.peek_header() else { return Ok(None) };
        let size = header.request_size().unwrap_or(0);
        if size <= LARGE_ALLOCATION {
            return Ok(None);
        }
        let mut body = MmapMut::map_anon(size)?;
        let received = self.bytes.split_off(HEADER_SIZE);
        body[..received.len()].copy_from_slice(&received);
        self.bytes = BytesMut::new();
        Ok(Some(LargeFrame { header, body: Some(body), received: received.len() }))
    }

    /// Reads ahead while a request runs, without blocking. After [`ReadOutcome::Full`], further calls read
    /// nothing until a frame has been removed.
    pub fn try_fill_ahead(&mut self, stream: &impl TryRead) -> io::Result<ReadOutcome> {
        match READ_AHEAD_MAX.saturating_sub(self.bytes.len()) {
            0 => Ok(ReadOutcome::Full),
            room => self.try_read(stream, room),
        }
    }

    /// Reads once, at most `room` bytes.
    fn try_read(&mut self, stream: &impl TryRead, room: usize) -> io::Result<ReadOutcome> {
        self.bytes.reserve(room.min(self.bytes.len().max(READ_SIZE)));
        Ok(match read_once(stream, &mut (&mut self.bytes).limit(room))? {
            0 if self.ends_in_frame() => ReadOutcome::EofInFrame,
            0 => ReadOutcome::Eof,
            _ => ReadOutcome::Bytes,
        })
    }

    /// Returns how many bytes are missing from the next frame, or from its header if that is incomplete.
    fn missing(&self) -> usize {
        let Some(header) = self.peek_header() else { return HEADER_SIZE - self.bytes.len() };
        (HEADER_SIZE + header.request_size().unwrap_or(0)).saturating_sub(self.bytes.len())
    }

    fn ends_in_frame(&self) -> bool {
        let mut rest = &self.bytes[..];
        while let Some((header, body)) = rest.split_first_chunk() {
            let size = usize::try_from(FrameHeader::decode(*header).body_size()).unwrap_or(usize::MAX);
            let Some(next) = body.get(size..) else { return true };
            rest = next;
        }
        !rest.is_empty()
    }
}

fn read_once(stream: &impl TryRead, buffer: &mut impl BufMut) -> io::Result<usize> {
    loop {
        match stream.try_read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            read => return read,
        }
    }
}

#[cfg(test)]
#[path = "framed_test.rs"]
mod tests;
