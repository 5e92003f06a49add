//! Decoder that divides the bytes of a connection between servers into messages. It reads no socket: its user
//! passes the bytes.
//!
//! ```text
//! preamble (16 bytes) | header (up to RAFT_HEADER_SIZE_MAX) | payload (up to *_PAYLOAD_SIZE_MAX) | ...
//! ```
//!
//! Memory grows with the bytes received, not with the sizes announced: above 1 MiB, both buffers at most
//! double. A payload has its own buffer, so that log entries do not keep the bytes around them in memory.
//! Payloads are read from the socket directly into this buffer, except for the first bytes, which may arrive
//! together with the header.
//!
//! The decoder does not collect the payload of a snapshot. Its user reads it from the socket.

use bytes::buf::Limit;
use bytes::{Buf, BufMut, BytesMut};

use super::raft::{Head, MessageError, PREAMBLE_SIZE, Preamble};
use crate::config::APPEND_BYTES_MAX;
use crate::raft::message::Message;

/// Smallest size of a read from another server's socket in bytes, and the buffer size of an idle connection.
const PEER_READ_SIZE: usize = 16 << 10;

/// Decoder of one connection.
#[derive(Debug, Default)]
pub struct MessageDecoder {
    /// Received bytes that do not belong to the payload in `partial`.
    bytes: BytesMut,
    /// Message whose payload has not arrived completely.
    partial: Option<Partial>,
}

/// Part of a decoded stream.
#[derive(Debug, PartialEq, Eq)]
pub enum Decoded {
    /// Complete message.
    Message(Message),
    /// Start of a snapshot. The next [`Head::payload_size`] bytes of the stream are its payload.
    /// [`MessageDecoder::take`] returns those that have arrived; the others must be read without this
    /// decoder.
    Snapshot(Head),
}

#[derive(Debug)]
struct Partial {
    head: Head,
    payload: BytesMut,
}

impl Partial {
    fn missing(&self) -> usize {
        self.head.payload_size() as usize - self.payload.len()
    }

    /// Returns the number of bytes to reserve. A payload of at most [`APPEND_BYTES_MAX`], which is what
    /// leaders of this implementation send, gets exactly the memory that it needs.
    fn room(&self) -> usize {
        self.missing().min(self.payload.len().max(APPEND_BYTES_MAX))
    }
}

impl MessageDecoder {
    /// Creates a decoder. `bytes` were already read from the connection.
    pub fn new(bytes: BytesMut) -> MessageDecoder {
        MessageDecoder { bytes, partial: None }
    }

    /// Returns the next message if it has arrived completely. After an error, the rest of the stream cannot
    /// be decoded.
    pub fn next_message(&mut self) -> Result<Option<Decoded>, MessageError> {
        let mut partial = match self.partial.take() {
            Some(partial) => partial,
            None => match self.next_head()? {
                Some(head) if head.has_snapshot() => return Ok(Some(Decoded::Snapshot(head))),
                Some(head) => Partial { head, payload: BytesMut::new() },
                None => return Ok(None),
            },
        };
        let here = partial.missing().min(self.bytes.len());
        if here > 0 {
            partial.payload.reserve(partial.room().max(here));
            partial.payload.put_slice(&self.bytes[..here]);
            self.bytes.advance(here);
        }
        if partial.missing() > 0 {
            self.partial = Some(partial);
            return Ok(None);
        }
        Ok(Some(Decoded::Message(partial.head.complete(partial.payload.freeze()))))
    }

    /// Returns the next header if it has arrived completely. Checks the preamble before the rest arrives.
    fn next_head(&mut self) -> Result<Option<Head>, MessageError> {
        let Some(preamble) = self.bytes.first_chunk() else { return Ok(None) };
        let preamble = Preamble::decode(*preamble)?;
        let size = PREAMBLE_SIZE + preamble.header_size;
        if self.bytes.len() < size {
            return Ok(None);
        }
        self.bytes.advance(PREAMBLE_SIZE);
        let header = self.bytes.split_to(preamble.header_size).freeze();
        if size > PEER_READ_SIZE {
            // Frees the memory of a large header, which the buffer would keep until the connection is closed.
            self.bytes = BytesMut::from(&self.bytes[..]);
        }
        Head::decode(preamble, header).map(Some)
    }

    /// Removes and returns the bytes that have arrived, at most `size_max`.
    pub fn take(&mut self, size_max: u64) -> BytesMut {
        let here = self.bytes.len().min(usize::try_from(size_max).unwrap_or(usize::MAX));
        self.bytes.split_to(here)
    }

    /// Returns the buffer for the next bytes from the socket. It has room for at least one byte.
    pub fn space(&mut self) -> Limit<&mut BytesMut> {
        let (buffer, room) = match &mut self.partial {
            Some(partial) => {
                if partial.payload.len() == partial.payload.capacity() {
                    partial.payload.reserve(partial.room());
                }
                let room = partial.missing().min(partial.payload.capacity() - partial.payload.len());
                (&mut partial.payload, room)
            }
            None => {
                let room = self.bytes.len().max(PEER_READ_SIZE);
                self.bytes.reserve(room);
                (&mut self.bytes, room)
            }
        };
        buffer.limit(room)
    }

    /// Returns the memory that the arriving message needs as far as known, in bytes.
    pub fn size_announced(&self) -> u64 {
        let header_size = |preamble: &[u8; PREAMBLE_SIZE]| {
            Preamble::decode(*preamble).map_or(0, |preamble| preamble.header_size as u64)
        };
        match &self.partial {
            Some(partial) => partial.head.size_in_memory(),
            None => self.bytes.first_chunk().map_or(0, header_size),
        }
    }

    /// Whether the stream ends between two messages, so that no message is incomplete.
    pub fn is_between_messages(&self) -> bool {
        self.partial.is_none() && self.bytes.is_empty()
    }
}

#[cfg(test)]
#[path = "raft_decoder_test.rs"]
mod tests;
