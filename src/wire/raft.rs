//! Encodes and decodes the Raft messages that servers send each other.
//!
//! The format is that of [C dqlite], Canonical's original C implementation, so that one cluster can mix both
//! implementations. Our extensions use only bits that C dqlite ignores, or are sent only to servers that have
//! announced support. This module works on byte buffers, without sockets or a clock. [`super::raft_decoder`]
//! splits a stream into messages, and [`crate::raft::message`] explains the meaning of each field.
//!
//! # Framing
//!
//! ```text
//! u64 type | u64 size of the header | header | payload
//! ```
//!
//! Integers are little-endian. Only the low 16 bits of the type are significant, and the other bits are sent
//! as 0.
//!
//! # Extensions
//!
//! The headers have bits for these extensions, which C dqlite lacks:
//!
//! * *Leases.* Each AppendEntries carries a *stamp* with a sequence number. The reply repeats the number, and
//!   promises not to vote for some milliseconds. While the promises of a quorum last, the leader has a
//!   *lease*, and answers reads without contacting other servers.
//! * *[Amnesia]* is the state of a server that may have lost data and must not vote. The server may vote
//!   again once it has caught up, so it asks the leader for the last index of the leader's log. The request
//!   carries a random number (a nonce), which the reply repeats.
//! * A *[roll call]* ends amnesia when so many voters have it that no leader can be elected. A voter polls
//!   the other servers to find the most complete log. All messages of a roll call are
//!   RequestVote messages.
//! * *[Staging]* replicates one large transaction as several entries.
//! * *[Quick failover]* replaces a silent leader before the election timeout.
//!
//! # Headers
//!
//! In the layouts below, each field is preceded by its byte offset in the header, and is a u64 unless noted.
//! "Old servers" are early releases of C dqlite.
//!
//! ```text
//! type 1, AppendEntries
//!     0 term | 8 previous index | 16 previous term | 24 leader's commit index | 32 number of entries n |
//!     40 n times { u64 term | u8 kind | 3 unused bytes | u32 size } | 40+16n stamp
//!     payload: the entries without gaps; every size is a multiple of 8
//!     kind:    1 command, 2 barrier (no-op), 3 configuration
//!     stamp:   bits 0 to 47   sequence number
//!              bits 48 to 63  the constant 0xd91e, in which bits 48 and 53 are free for the flags below.
//!                             C dqlite sends uninitialised memory in place of a stamp, and the constant
//!                             tells the two apart.
//!              bit 48         flag: the leader has committed entries that come after those in this message
//!              bit 53         flag for quick failover: the leader's next message will follow soon
//!                             (sent only to servers that support quick failover)
//!
//! type 2, AppendEntriesResult
//!     0 term | 8 rejected | 16 last index | 24 features (absent from old servers; 0 from C dqlite)
//!     rejected: 0 for success; else the "previous index" of the rejected AppendEntries,
//!               or the last index of a snapshot that could not be installed
//!     features: bits 0 to 47   sequence number of the stamp
//!               bits 48 to 55  promised lease in milliseconds
//!               bit 57         the disk is nearly full
//!               bit 58         asks the leader not to stage a transaction that fits into one entry
//!               bit 59         accepts the message Difference (type 53759, below)
//!               bit 60         supports staging
//!               bit 61         supports quick failover
//!               bit 62         has amnesia
//!               bit 63         supports leases
//!
//! type 3, RequestVote
//!     0 term | 8 candidate | 16 last index | 24 last term | 32 flags (absent from old servers) |
//!     only in the reply to a roll call: 40 leader, or 0 | 48 configuration's index | 56 configuration |
//!         with bit 27, the last two words: index and term of a commit that the sender has lost
//!     flags: bit 0          the leader has requested this election
//!            bit 1          pre-vote; C dqlite sends all higher bits as 0
//!            bit 2          supports leases
//!            bit 3          asks for the end of the log, with a nonce in bits 4 to 15
//!            bits 16 to 18  ignored
//!            bits 19 to 21  roll call: 1 invitation, 2 question, 3 reply, 4 verdict
//!            bit 22         verdict: commits may be lost
//!            bit 23         reply: the configuration is committed
//!            bit 24         reply: the sender may be elected
//!            bit 25         reply: the sender has amnesia, with a nonce in bits 36 to 47
//!            bit 26         reply: the amnesia is a precaution, and the sender has found no loss
//!            bit 27         reply: a lost commit follows the configuration, where release 0.4.0 ignores it
//!            bit 28         a recovery has forced the last entry onto the log
//!
//! type 4, RequestVoteResult
//!     0 term | 8 granted (nonzero for yes) | 16 flags (absent from old servers)
//!     flags: bit 0          pre-vote; C dqlite sends all higher bits as 0
//!            bit 1          supports leases
//!            bit 2          not a vote: the leader tells a follower that the follower has lost entries
//!            bit 3          reports the end of the log: nonce in bits 4 to 15, index in bits 16 to 63
//!
//! type 5, InstallSnapshot
//!     0 term | 8 last index | 16 last term | 24 configuration's index | 32 size c of the configuration |
//!     40 configuration | 40+c size of the payload | 48+c unused word
//!     payload: the snapshot, not compressed
//!
//! type 6, TimeoutNow
//!     0 term | 8 last index | 16 last term
//!
//! type 53759, Difference: like InstallSnapshot, but transfers only the pages that the receiver lacks
//!     the header of type 5, with the size of the whole snapshot; sent only to servers with feature bit 59
//!     no payload; the exchange described in `net::difference` follows instead
//! ```
//!
//! [`crate::raft::configuration`] describes the encoding of a configuration.
//!
//! # Other implementations
//!
//! C dqlite sends uninitialised memory in unused fields and in the stamp. This implementation sends unused
//! fields as 0.
//!
//! C dqlite may omit the last word of the header of AppendEntries and of InstallSnapshot. In the headers of
//! these two messages, the decoder also ignores extra bytes after the last field. In the headers of types 2,
//! 3, 4 and 6, extra bytes are an error.
//!
//! cowsql, a fork of C dqlite, puts a message version into bits 16 to 23 of the type. It uses bits 0 to 31 of
//! the features of type 2, and bits 16 to 47 of the flags of type 4, for its own features and its free disk
//! space. Its stamp is always 0.
//!
//! [Amnesia]: ../../docs/internals/glossary.md#amnesia
//! [Quick failover]: ../../docs/internals/glossary.md#quick-failover
//! [roll call]: ../../docs/internals/glossary.md#roll-call
//! [Staging]: ../../docs/internals/glossary.md#staging
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::codec::{Reader, Truncated};
use crate::config::{
    APPEND_BYTES_MAX, APPEND_PAYLOAD_SIZE_MAX, RAFT_HEADER_SIZE_MAX, SNAPSHOT_PAYLOAD_SIZE_MAX,
};
use crate::raft::LoggedConfiguration;
use crate::raft::configuration::{Configuration, ConfigurationError};
use crate::raft::message::{
    AppendEntries, AppendEntriesResult, Features, InstallSnapshot, Message, Nonce, RequestVote,
    RequestVoteResult, RollCall, RollCallReply, SnapshotData, TimeoutNow,
};
use crate::raft::types::{Entry, EntryKind, Index, ServerId, Stamp, Term};

/// Size in bytes of the preamble, which precedes every header and holds the message type and the size of the
/// header.
pub const PREAMBLE_SIZE: usize = 16;

const ENTRY_HEADER_SIZE: usize = 16;
const APPEND_ENTRIES_SIZE_MIN: usize = 40;
const INSTALL_SNAPSHOT_SIZE_MIN: usize = 48;

const VOTE_DISRUPT: u64 = 1;
const VOTE_PRE_VOTE: u64 = 1 << 1;
const VOTE_SUPPORTS_LEASE: u64 = 1 << 2;
const VOTE_ASKS_LOG_END: u64 = 1 << 3;
const VOTE_FORCED: u64 = 1 << 28;
const RESULT_PRE_VOTE: u64 = 1;
const RESULT_SUPPORTS_LEASE: u64 = 1 << 1;
const RESULT_LOG_LOST: u64 = 1 << 2;
const RESULT_LOG_END: u64 = 1 << 3;
const NONCE_SHIFT: u32 = 4;
const LOG_END_SHIFT: u32 = 16;
const ROLL_CALL_SHIFT: u32 = 19;
const ROLL_CALL_MASK: u64 = 0b111;
const ROLL_CALL_INVITATION: u64 = 1;
const ROLL_CALL_QUESTION: u64 = 2;
const ROLL_CALL_REPLY: u64 = 3;
const ROLL_CALL_VERDICT: u64 = 4;
const VERDICT_MAY_HAVE_LOST: u64 = 1 << 22;
const REPLY_COMMITTED: u64 = 1 << 23;
const REPLY_ELECTABLE: u64 = 1 << 24;
const REPLY_AMNESIA: u64 = 1 << 25;
const REPLY_PRECAUTION: u64 = 1 << 26;
const REPLY_LOST_COMMIT: u64 = 1 << 27;
const LOST_COMMIT_SIZE: usize = 16;
/// Distance in bits from the nonce of the round to the nonce of the sender's amnesia.
const REPLY_NONCE_SHIFT: u32 = 32;

/// Type of a message. The discriminant is the number that the protocol uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageType {
    /// Message [`AppendEntries`].
    AppendEntries = 1,
    /// Message [`AppendEntriesResult`].
    AppendEntriesResult = 2,
    /// Message [`RequestVote`].
    RequestVote = 3,
    /// Message [`RequestVoteResult`].
    RequestVoteResult = 4,
    /// Message [`InstallSnapshot`].
    InstallSnapshot = 5,
    /// Message [`TimeoutNow`].
    TimeoutNow = 6,
    /// Message [`InstallSnapshot`] whose content follows as a difference: only the pages that the receiver
    /// lacks. The number is far from the numbers that C dqlite uses.
    Difference = 53759,
}

impl MessageType {
    fn from_word(word: u64) -> Option<MessageType> {
        Some(match word & 0xffff {
            1 => MessageType::AppendEntries,
            2 => MessageType::AppendEntriesResult,
            3 => MessageType::RequestVote,
            4 => MessageType::RequestVoteResult,
            5 => MessageType::InstallSnapshot,
            6 => MessageType::TimeoutNow,
            53759 => MessageType::Difference,
            _ => return None,
        })
    }

    fn allows_header_of(self, size: usize) -> bool {
        match self {
            MessageType::AppendEntries => size >= APPEND_ENTRIES_SIZE_MIN,
            MessageType::AppendEntriesResult => matches!(size, 24 | 32),
            MessageType::RequestVote => size >= 32 && size.is_multiple_of(8),
            MessageType::RequestVoteResult => matches!(size, 16 | 24),
            MessageType::InstallSnapshot | MessageType::Difference => size >= INSTALL_SNAPSHOT_SIZE_MIN,
            MessageType::TimeoutNow => size == 24,
        }
    }
}

/// Reason why received bytes are not a valid message. After such an error, the rest of the stream cannot be
/// decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The message type is unknown.
    #[error("message type {0} is unknown: the other node may have a newer release")]
    UnknownType(u64),
    /// The header has a size that this message type cannot have.
    #[error("header of {kind:?} announces {size} bytes")]
    HeaderSize {
        /// Message type.
        kind: MessageType,
        /// Size that the message announces for its header, in bytes.
        size: u64,
    },
    /// The header ends before its last field.
    #[error("header is {0}")]
    Truncated(#[from] Truncated),
    /// A log entry has an unknown kind.
    #[error("entry has the unknown kind {0}")]
    EntryKind(u8),
    /// The size of a log entry is not a multiple of 8.
    #[error("entry of {0} bytes is not a whole number of words")]
    EntrySize(u32),
    /// The payload is larger than the receiver accepts.
    #[error("payload of {size} bytes is larger than the limit of {limit} bytes")]
    PayloadSize {
        /// Size that the message announces for its payload, in bytes.
        size: u64,
        /// Largest size accepted, in bytes.
        limit: u64,
    },
    /// The configuration in a snapshot or in a roll call reply is invalid.
    #[error(transparent)]
    Configuration(#[from] ConfigurationError),
}

/// Encoded message, ready to be written to a socket: `head`, followed by either the payloads of log entries
/// or a snapshot. The payloads are shared with the log, not copied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Encoded {
    /// Preamble and header of the message.
    pub head: Bytes,
    /// Payloads of the log entries, in order. Empty payloads are left out.
    pub payloads: Vec<Bytes>,
    /// Content of a snapshot, which is read from disk while it is being sent.
    pub snapshot: Option<SnapshotData>,
}

impl Encoded {
    /// Returns the number of bytes that remain to be sent, including a snapshot.
    pub fn size(&self) -> u64 {
        let payloads = self.payloads.iter().map(Bytes::len).sum::<usize>();
        (self.head.len() + payloads) as u64 + self.snapshot.as_ref().map_or(0, SnapshotData::size)
    }

    /// Removes the first `size` bytes from `head` and `payloads`, after these bytes have been sent. Never
    /// removes bytes of a snapshot.
    pub fn advance(&mut self, size: usize) {
        let mut left = size;
        for piece in std::iter::once(&mut self.head).chain(&mut self.payloads) {
            let here = left.min(piece.len());
            piece.advance(here);
            left -= here;
        }
        self.payloads.retain(|piece| !piece.is_empty());
    }
}

/// Encodes a message. A [`RequestVoteResult`] whose `pre_vote` is `None` is encoded without flags, as old
/// servers send it, and so announces no support for leases.
///
/// # Panics
/// Panics if an entry is larger than 4 GiB, which a log segment cannot hold either.
pub fn encode(message: Message) -> Encoded {
    let mut payloads = Vec::new();
    let mut snapshot = None;
    let head = match message {
        Message::AppendEntries(message) => encode_append_entries(message, &mut payloads),
        Message::AppendEntriesResult(AppendEntriesResult { term, rejected, last_index, features }) => {
            encode_words(MessageType::AppendEntriesResult, &[term.0, rejected.0, last_index.0, features.0])
        }
        Message::RequestVote(message) => encode_request_vote(&message),
        Message::RequestVoteResult(message) => encode_request_vote_result(&message),
        Message::InstallSnapshot(message) => {
            let head = encode_install_snapshot(MessageType::InstallSnapshot, &message, message.data.size());
            snapshot = Some(message.data);
            head
        }
        Message::TimeoutNow(TimeoutNow { term, last_index, last_term }) => {
            encode_words(MessageType::TimeoutNow, &[term.0, last_index.0, last_term.0])
        }
    };
    Encoded { head, payloads, snapshot }
}

fn begin(kind: MessageType, header_size: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(PREAMBLE_SIZE + header_size);
    out.put_u64_le(kind as u64);
    out.put_u64_le(header_size as u64);
    out
}

fn encode_words(kind: MessageType, words: &[u64]) -> Bytes {
    let mut out = begin(kind, words.len() * 8);
    for word in words {
        out.put_u64_le(*word);
    }
    out.freeze()
}

fn encode_append_entries(message: AppendEntries, payloads: &mut Vec<Bytes>) -> Bytes {
    let entries = message.entries;
    let size = APPEND_ENTRIES_SIZE_MIN + entries.len() * ENTRY_HEADER_SIZE + 8;
    let mut out = begin(MessageType::AppendEntries, size);
    out.put_u64_le(message.term.0);
    out.put_u64_le(message.prev_index.0);
    out.put_u64_le(message.prev_term.0);
    out.put_u64_le(message.leader_commit.0);
    out.put_u64_le(entries.len() as u64);
    for entry in &entries {
        out.put_u64_le(entry.term.0);
        out.put_u8(entry.kind as u8);
        out.put_bytes(0, 3);
        let size = entry.payload.len();
        out.put_u32_le(u32::try_from(size).expect("the log holds no entry of more than 32 bits of size"));
    }
    out.put_u64_le(message.stamp.0);
    payloads.extend(entries.into_iter().map(|entry| entry.payload).filter(|payload| !payload.is_empty()));
    out.freeze()
}

fn flag(set: bool, bit: u64) -> u64 {
    if set { bit } else { 0 }
}

fn encode_request_vote(message: &RequestVote) -> Bytes {
    let RequestVote { term, candidate, last_index, last_term, .. } = *message;
    let (roll_call, reply) = message.roll_call.as_ref().map(encode_roll_call).unwrap_or_default();
    let flags = flag(message.disrupt_leader, VOTE_DISRUPT)
        | roll_call
        | flag(message.pre_vote, VOTE_PRE_VOTE)
        | flag(message.supports_lease, VOTE_SUPPORTS_LEASE)
        | flag(message.is_forced, VOTE_FORCED)
        | message.asks_log_end.map_or(0, |nonce| VOTE_ASKS_LOG_END | encode_nonce(nonce));
    let words = [term.0, candidate.0, last_index.0, last_term.0, flags];
    let mut out = begin(MessageType::RequestVote, words.len() * 8 + reply.len());
    for word in words {
        out.put_u64_le(word);
    }
    out.put_slice(&reply);
    out.freeze()
}

/// Returns the flags of a roll call message, and the bytes that follow the flags.
fn encode_roll_call(part: &RollCall) -> (u64, Vec<u8>) {
    let mut rest = Vec::new();
    let (kind, details) = match part {
        RollCall::Invitation => (ROLL_CALL_INVITATION, 0),
        RollCall::Question => (ROLL_CALL_QUESTION, 0),
        RollCall::Verdict { may_have_lost_commits } => {
            (ROLL_CALL_VERDICT, flag(*may_have_lost_commits, VERDICT_MAY_HAVE_LOST))
        }
        RollCall::Reply(reply) => {
            let LoggedConfiguration { index, configuration, is_committed } = &reply.configuration;
            rest.put_u64_le(reply.leader.map_or(0, |leader| leader.0));
            rest.put_u64_le(index.0);
            rest.put_slice(&configuration.encode());
            if let Some((index, term)) = reply.lost_commit {
                rest.put_u64_le(index.0);
                rest.put_u64_le(term.0);
            }
            let amnesia = |nonce| REPLY_AMNESIA | encode_nonce(nonce) << REPLY_NONCE_SHIFT;
            let details = flag(*is_committed, REPLY_COMMITTED)
                | flag(reply.is_electable, REPLY_ELECTABLE)
                | flag(reply.is_precaution, REPLY_PRECAUTION)
                | flag(reply.lost_commit.is_some(), REPLY_LOST_COMMIT)
                | reply.amnesia.map_or(0, amnesia);
            (ROLL_CALL_REPLY, details)
        }
    };
    (kind << ROLL_CALL_SHIFT | details, rest)
}

fn encode_request_vote_result(message: &RequestVoteResult) -> Bytes {
    let words = [message.term.0, u64::from(message.granted)];
    let Some(pre_vote) = message.pre_vote else {
        return encode_words(MessageType::RequestVoteResult, &words);
    };
    let log_end = |(nonce, Index(index))| RESULT_LOG_END | encode_nonce(nonce) | index << LOG_END_SHIFT;
    let flags = flag(pre_vote, RESULT_PRE_VOTE)
        | flag(message.supports_lease, RESULT_SUPPORTS_LEASE)
        | flag(message.log_lost, RESULT_LOG_LOST)
        | message.log_end.map_or(0, log_end);
    encode_words(MessageType::RequestVoteResult, &[words[0], words[1], flags])
}

fn encode_nonce(Nonce(nonce): Nonce) -> u64 {
    (u64::from(nonce) % Nonce::COUNT) << NONCE_SHIFT
}

fn decode_nonce(flags: u64) -> Nonce {
    Nonce((flags >> NONCE_SHIFT & (Nonce::COUNT - 1)) as u16)
}

/// Encodes the preamble and header that offer a snapshot as a difference. `size` is the size of the whole
/// snapshot in bytes.
pub fn encode_difference(offer: &InstallSnapshot, size: u64) -> Bytes {
    encode_install_snapshot(MessageType::Difference, offer, size)
}

fn encode_install_snapshot(kind: MessageType, message: &InstallSnapshot, size: u64) -> Bytes {
    let configuration = message.configuration.encode();
    // C dqlite up to 1.18.6 sends an unused word at the end of this header. We send that word too, since no
    // receiver is known to refuse it.
    let mut out = begin(kind, INSTALL_SNAPSHOT_SIZE_MIN + configuration.len() + 8);
    out.put_u64_le(message.term.0);
    out.put_u64_le(message.last_index.0);
    out.put_u64_le(message.last_term.0);
    out.put_u64_le(message.configuration_index.0);
    out.put_u64_le(configuration.len() as u64);
    out.put_slice(&configuration);
    out.put_u64_le(size);
    out.put_u64_le(0);
    out.freeze()
}

/// Decoded first 16 bytes of a message. The type is known, and `header_size` is valid for that type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preamble {
    /// Type of the message.
    pub kind: MessageType,
    /// Size of the header in bytes, at most [`RAFT_HEADER_SIZE_MAX`].
    pub header_size: usize,
}

impl Preamble {
    /// Decodes a preamble. Fails if the type is unknown, or if the header size is impossible for that type.
    pub fn decode(bytes: [u8; PREAMBLE_SIZE]) -> Result<Preamble, MessageError> {
        let mut bytes = &bytes[..];
        let word = bytes.get_u64_le();
        let size = bytes.get_u64_le();
        let kind = MessageType::from_word(word).ok_or(MessageError::UnknownType(word))?;
        let refused = MessageError::HeaderSize { kind, size };
        let header_size = usize::try_from(size).map_err(|_| refused.clone())?;
        if header_size > RAFT_HEADER_SIZE_MAX || !kind.allows_header_of(header_size) {
            return Err(refused);
        }
        Ok(Preamble { kind, header_size })
    }
}

/// Message whose header has been decoded, and whose payload has not been attached yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageHead {
    message: Message,
    /// Payload sizes of the entries, in bytes. The entries in `message` still have empty payloads.
    entry_sizes: Vec<u32>,
    payload_size: u64,
    is_difference: bool,
}

impl MessageHead {
    /// Decodes the header of a message. Fails unless `header` has the size that the preamble announces.
    pub fn decode(preamble: Preamble, header: Bytes) -> Result<MessageHead, MessageError> {
        let size = header.len() as u64;
        if header.len() != preamble.header_size || !preamble.kind.allows_header_of(header.len()) {
            return Err(MessageError::HeaderSize { kind: preamble.kind, size });
        }
        let mut header = Reader::new(header);
        let message = match preamble.kind {
            MessageType::AppendEntries => return decode_append_entries(&mut header),
            MessageType::InstallSnapshot => return decode_install_snapshot(&mut header, false),
            MessageType::Difference => return decode_install_snapshot(&mut header, true),
            MessageType::AppendEntriesResult => decode_append_entries_result(&mut header),
            MessageType::RequestVote => decode_request_vote(&mut header),
            MessageType::RequestVoteResult => decode_request_vote_result(&mut header),
            MessageType::TimeoutNow => decode_timeout_now(&mut header),
        }?;
        Ok(MessageHead { message, entry_sizes: Vec::new(), payload_size: 0, is_difference: false })
    }

    /// Returns the size of the payload that follows the header, in bytes.
    pub fn payload_size(&self) -> u64 {
        self.payload_size
    }

    /// Returns the memory that the decoded entries and their payloads will take together, in bytes.
    pub fn size_in_memory(&self) -> u64 {
        self.payload_size + (self.entry_sizes.len() * (size_of::<Entry>() + size_of::<u32>())) as u64
    }

    /// Returns the decoded message, whose entries or snapshot are still empty.
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// Whether the message is an InstallSnapshot. Complete such a message with
    /// [`MessageHead::complete_with_snapshot`].
    pub fn has_snapshot(&self) -> bool {
        matches!(self.message, Message::InstallSnapshot(_))
    }

    /// Returns the message if it offers its snapshot as a difference, in which case no payload follows.
    pub fn offer(&self) -> Option<&InstallSnapshot> {
        match &self.message {
            Message::InstallSnapshot(offer) if self.is_difference => Some(offer),
            _ => None,
        }
    }

    /// Attaches the payload and returns the complete message. The entries are normally slices of `payload`.
    ///
    /// # Panics
    /// Panics if `payload` does not have the announced size.
    pub fn complete(self, payload: Bytes) -> Message {
        assert_eq!(payload.len() as u64, self.payload_size, "the payload must be complete");
        let mut message = self.message;
        let mut payload = Reader::new(payload);
        if let Message::AppendEntries(message) = &mut message {
            // A slice keeps the whole payload in memory. This implementation sends small messages, but a
            // message from C dqlite may contain a whole log, so the entries of a large message are copied.
            let apart = self.payload_size > APPEND_BYTES_MAX as u64 && message.entries.len() > 1;
            for (entry, size) in message.entries.iter_mut().zip(self.entry_sizes) {
                let slice = payload.take(size as usize).expect("the payload is the sum of all sizes");
                entry.payload = if apart { Bytes::copy_from_slice(&slice) } else { slice };
            }
        }
        message
    }

    /// Returns the complete InstallSnapshot message. `data` refers to the snapshot, which the caller has
    /// received and stored separately.
    pub fn complete_with_snapshot(mut self, data: SnapshotData) -> Message {
        if let Message::InstallSnapshot(message) = &mut self.message {
            message.data = data;
        }
        self.message
    }
}

fn payload_size(size: u64, limit: u64) -> Result<u64, MessageError> {
    if size > limit { Err(MessageError::PayloadSize { size, limit }) } else { Ok(size) }
}

fn decode_append_entries(header: &mut Reader) -> Result<MessageHead, MessageError> {
    let term = Term(header.u64()?);
    let prev_index = Index(header.u64()?);
    let prev_term = Term(header.u64()?);
    let leader_commit = Index(header.u64()?);
    let (entries, entry_sizes) = decode_entry_headers(header)?;
    let stamp = if header.remaining() < 8 { Stamp(0) } else { Stamp(header.u64()?) };
    let sum = entry_sizes.iter().map(|size| u64::from(*size)).sum();
    let payload_size = payload_size(sum, APPEND_PAYLOAD_SIZE_MAX)?;
    let message = AppendEntries { term, prev_index, prev_term, leader_commit, entries, stamp };
    Ok(MessageHead {
        message: Message::AppendEntries(message),
        entry_sizes,
        payload_size,
        is_difference: false,
    })
}

/// Decodes the entry headers of an AppendEntries. Returns the entries with empty payloads, and the size of
/// each payload.
fn decode_entry_headers(header: &mut Reader) -> Result<(Vec<Entry>, Vec<u32>), MessageError> {
    let offset = header.offset();
    let count = usize::try_from(header.u64()?).unwrap_or(usize::MAX);
    if count > header.remaining() / ENTRY_HEADER_SIZE {
        return Err(Truncated { offset }.into());
    }
    let mut entries = Vec::with_capacity(count);
    let mut sizes = Vec::with_capacity(count);
    for _ in 0..count {
        let term = Term(header.u64()?);
        let kind = match header.u8()? {
            1 => EntryKind::Command,
            2 => EntryKind::Barrier,
            3 => EntryKind::Change,
            kind => return Err(MessageError::EntryKind(kind)),
        };
        header.take(3)?;
        let size = header.u32()?;
        if size % 8 != 0 {
            return Err(MessageError::EntrySize(size));
        }
        entries.push(Entry { term, kind, payload: Bytes::new() });
        sizes.push(size);
    }
    Ok((entries, sizes))
}

fn decode_append_entries_result(header: &mut Reader) -> Result<Message, MessageError> {
    Ok(Message::AppendEntriesResult(AppendEntriesResult {
        term: Term(header.u64()?),
        rejected: Index(header.u64()?),
        last_index: Index(header.u64()?),
        features: Features(optional_word(header)?.unwrap_or(0)),
    }))
}

fn decode_request_vote(header: &mut Reader) -> Result<Message, MessageError> {
    let term = Term(header.u64()?);
    let candidate = ServerId(header.u64()?);
    let last_index = Index(header.u64()?);
    let last_term = Term(header.u64()?);
    let flags = optional_word(header)?.unwrap_or(0);
    let roll_call = decode_roll_call(flags, header)?;
    if header.remaining() > 0 {
        let size = (header.offset() + header.remaining()) as u64;
        return Err(MessageError::HeaderSize { kind: MessageType::RequestVote, size });
    }
    Ok(Message::RequestVote(RequestVote {
        term,
        candidate,
        last_index,
        last_term,
        disrupt_leader: flags & VOTE_DISRUPT != 0,
        pre_vote: flags & VOTE_PRE_VOTE != 0,
        supports_lease: flags & VOTE_SUPPORTS_LEASE != 0,
        is_forced: flags & VOTE_FORCED != 0,
        asks_log_end: (flags & VOTE_ASKS_LOG_END != 0).then(|| decode_nonce(flags)),
        roll_call,
    }))
}

/// Decodes the part of a RequestVote that belongs to a roll call. `header` is positioned after the flags.
fn decode_roll_call(flags: u64, header: &mut Reader) -> Result<Option<RollCall>, MessageError> {
    Ok(match flags >> ROLL_CALL_SHIFT & ROLL_CALL_MASK {
        ROLL_CALL_INVITATION => Some(RollCall::Invitation),
        ROLL_CALL_QUESTION => Some(RollCall::Question),
        ROLL_CALL_VERDICT => {
            Some(RollCall::Verdict { may_have_lost_commits: flags & VERDICT_MAY_HAVE_LOST != 0 })
        }
        ROLL_CALL_REPLY => {
            let leader = Some(ServerId(header.u64()?)).filter(|leader| leader.0 != 0);
            let index = Index(header.u64()?);
            let has_lost_commit = flags & REPLY_LOST_COMMIT != 0;
            let size = header.remaining().saturating_sub(if has_lost_commit { LOST_COMMIT_SIZE } else { 0 });
            let configuration = Configuration::decode(header.take(size)?)?;
            let lost_commit =
                if has_lost_commit { Some((Index(header.u64()?), Term(header.u64()?))) } else { None };
            let is_committed = flags & REPLY_COMMITTED != 0;
            Some(RollCall::Reply(Box::new(RollCallReply {
                amnesia: (flags & REPLY_AMNESIA != 0).then(|| decode_nonce(flags >> REPLY_NONCE_SHIFT)),
                is_precaution: flags & REPLY_PRECAUTION != 0,
                lost_commit,
                is_electable: flags & REPLY_ELECTABLE != 0,
                leader,
                configuration: LoggedConfiguration { index, configuration, is_committed },
            })))
        }
        _ => None,
    })
}

fn decode_request_vote_result(header: &mut Reader) -> Result<Message, MessageError> {
    let term = Term(header.u64()?);
    let granted = header.u64()? != 0;
    let flags = optional_word(header)?;
    let has = |bit| flags.is_some_and(|flags| flags & bit != 0);
    let log_end = flags.map(|flags| (decode_nonce(flags), Index(flags >> LOG_END_SHIFT)));
    Ok(Message::RequestVoteResult(RequestVoteResult {
        term,
        granted,
        pre_vote: flags.map(|flags| flags & RESULT_PRE_VOTE != 0),
        supports_lease: has(RESULT_SUPPORTS_LEASE),
        log_lost: has(RESULT_LOG_LOST),
        log_end: if has(RESULT_LOG_END) { log_end } else { None },
    }))
}

fn decode_install_snapshot(header: &mut Reader, is_difference: bool) -> Result<MessageHead, MessageError> {
    let term = Term(header.u64()?);
    let last_index = Index(header.u64()?);
    let last_term = Term(header.u64()?);
    let configuration_index = Index(header.u64()?);
    let size = usize::try_from(header.u64()?).unwrap_or(usize::MAX);
    let configuration = Configuration::decode(header.take(size)?)?;
    let payload_size = payload_size(header.u64()?, SNAPSHOT_PAYLOAD_SIZE_MAX)?;
    let data = SnapshotData::new(Bytes::new());
    let message = InstallSnapshot { term, last_index, last_term, configuration_index, configuration, data };
    Ok(MessageHead {
        message: Message::InstallSnapshot(message),
        entry_sizes: Vec::new(),
        payload_size,
        is_difference,
    })
}

fn decode_timeout_now(header: &mut Reader) -> Result<Message, MessageError> {
    let term = Term(header.u64()?);
    let last_index = Index(header.u64()?);
    let last_term = Term(header.u64()?);
    Ok(Message::TimeoutNow(TimeoutNow { term, last_index, last_term }))
}

/// Decodes the last word of a header, or returns `None` if the sender is an old server that omits that word.
fn optional_word(header: &mut Reader) -> Result<Option<u64>, Truncated> {
    if header.remaining() == 0 { Ok(None) } else { header.u64().map(Some) }
}

#[cfg(test)]
#[path = "raft_test.rs"]
mod tests;
