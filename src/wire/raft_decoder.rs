//! Splits the byte stream from another Raft server into messages.
//!
//! A socket delivers bytes in arbitrary chunks, so a read may end in the middle of a message.
//! [`MessageDecoder`] buffers the bytes and returns each message once it is complete. The decoder does no I/O
//! itself: its caller reads from the socket into [`MessageDecoder::space`], and then calls
//! [`MessageDecoder::next_message`].
//!
//! ```text
//! preamble (16 bytes) | header (up to RAFT_HEADER_SIZE_MAX) | payload (up to *_PAYLOAD_SIZE_MAX) | ...
//! ```
//!
//! The preamble announces the size of the header, and the header announces the size of the payload. A faulty
//! or hostile peer could announce 500 MiB and send nothing. So memory grows with the bytes that really
//! arrive: beyond 1 MiB, a buffer at most doubles at each step.
//!
//! Each payload gets a buffer of its own. Log entries are slices of that buffer and may stay in memory for
//! long, so they must not keep unrelated bytes alive. The caller reads a payload from the socket directly
//! into that buffer, except for the first bytes, which may arrive together with the header.
//!
//! A snapshot may be too large for memory, so the decoder returns only its header. The caller then reads the
//! snapshot from the socket itself.

use bytes::buf::Limit;
use bytes::{Buf, BufMut, BytesMut};

use super::raft::{MessageError, MessageHead, PREAMBLE_SIZE, Preamble};
use crate::config::APPEND_BYTES_MAX;
use crate::raft::message::Message;

/// Smallest buffer space that is offered for a read of headers, in bytes. An idle connection keeps a buffer
/// of this size.
const PEER_READ_SIZE: usize = 16 << 10;

/// Incremental decoder for the messages on one connection.
#[derive(Debug, Default)]
pub struct MessageDecoder {
    /// Received bytes that have not been decoded yet, and that do not belong to the payload in `partial`.
    bytes: BytesMut,
    /// Message whose header is decoded, but whose payload has not arrived completely.
    partial: Option<PartialMessage>,
}

/// Item that the decoder has extracted from the stream.
#[derive(Debug, PartialEq, Eq)]
pub enum Decoded {
    /// A complete message.
    Message(Message),
    /// Header of a snapshot. Unless the snapshot is offered as a difference, the next
    /// [`MessageHead::payload_size`] bytes of the stream are its content. [`MessageDecoder::take`] returns
    /// the bytes that have already arrived, and the caller must read the rest without this decoder.
    Snapshot(MessageHead),
}

#[derive(Debug)]
struct PartialMessage {
    head: MessageHead,
    payload: BytesMut,
}

impl PartialMessage {
    fn missing(&self) -> usize {
        self.head.payload_size() as usize - self.payload.len()
    }

    /// Returns the number of bytes to reserve next for the payload. A payload of at most
    /// [`APPEND_BYTES_MAX`], as leaders of this implementation send, gets exactly the memory that it needs in
    /// one allocation.
    fn room(&self) -> usize {
        self.missing().min(self.payload.len().max(APPEND_BYTES_MAX))
    }
}

impl MessageDecoder {
    /// Creates a decoder. `bytes` are the first bytes of the stream, which the caller has already read from
    /// the connection.
    pub fn new(bytes: BytesMut) -> MessageDecoder {
        MessageDecoder { bytes, partial: None }
    }

    /// Returns the next message, or `None` if more bytes are needed. After an error, the rest of the stream
    /// cannot be decoded.
    pub fn next_message(&mut self) -> Result<Option<Decoded>, MessageError> {
        let mut partial = match self.partial.take() {
            Some(partial) => partial,
            None => match self.next_head()? {
                Some(head) if head.has_snapshot() => return Ok(Some(Decoded::Snapshot(head))),
                Some(head) => PartialMessage { head, payload: BytesMut::new() },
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

    /// Returns the next header, or `None` if more bytes are needed. An invalid preamble fails at once, before
    /// the header has arrived.
    fn next_head(&mut self) -> Result<Option<MessageHead>, MessageError> {
        let Some(preamble) = self.bytes.first_chunk() else { return Ok(None) };
        let preamble = Preamble::decode(*preamble)?;
        let size = PREAMBLE_SIZE + preamble.header_size;
        if self.bytes.len() < size {
            return Ok(None);
        }
        self.bytes.advance(PREAMBLE_SIZE);
        let header = self.bytes.split_to(preamble.header_size).freeze();
        if size > PEER_READ_SIZE {
            // Move the remaining bytes to a new buffer. Otherwise the memory of this large header would be
            // kept until the connection closes.
            self.bytes = BytesMut::from(&self.bytes[..]);
        }
        MessageHead::decode(preamble, header).map(Some)
    }

    /// Removes and returns up to `size_max` of the buffered bytes, which are the start of a snapshot.
    pub fn take(&mut self, size_max: u64) -> BytesMut {
        let here = self.bytes.len().min(usize::try_from(size_max).unwrap_or(usize::MAX));
        self.bytes.split_to(here)
    }

    /// Returns the buffer into which the caller must read the next bytes from the socket. The buffer has room
    /// for at least one byte.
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

    /// Returns the memory that the incomplete message will need, in bytes, as far as its preamble or header
    /// has announced that.
    pub fn size_announced(&self) -> u64 {
        let header_size = |preamble: &[u8; PREAMBLE_SIZE]| {
            Preamble::decode(*preamble).map_or(0, |preamble| preamble.header_size as u64)
        };
        match &self.partial {
            Some(partial) => partial.head.size_in_memory(),
            None => self.bytes.first_chunk().map_or(0, header_size),
        }
    }

    /// Whether the bytes received so far end exactly between two messages, so that closing the connection now
    /// would cut off no message.
    pub fn is_between_messages(&self) -> bool {
        self.partial.is_none() && self.bytes.is_empty()
    }
}

#[cfg(test)]
#[path = "raft_decoder_test.rs"]
mod tests;
