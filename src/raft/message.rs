//! The messages between servers as plain values (dissertation figure 3.1 and sections 3.10, 5 and 9.6). The
//! module `wire::raft` encodes them.
//!
//! A field that older servers do not send has a value that means "absent", and no message depends on its
//! presence. Answers do not name their sender, which is known from the connection and passed in
//! `Input::Receive`.
//!
//! Two extensions use fields that C fills with garbage or zeros and never reads. [`lease`](super::lease) and
//! [`amnesia`](super::amnesia) explain their use:
//!
//! * [`AppendEntries::stamp`] is the last word of the header, after the entry headers. C leaders send
//!   uninitialised memory there. The arbitrary number is returned to them in the features word, which they
//!   ignore. cowsql leaders send 0 and must get 0 back, see [`Features`]. Only the low 48 bits are returned;
//!   the others are those of [`Stamp::marked`].
//! * [`Features`] is the features word of AppendEntriesResult, where C sends 0. RequestVote and its answer
//!   have further flag bits, which are 0 from C.

use super::configuration::Configuration;
use super::input::SnapshotPoint;
use super::types::{Entry, Index, ServerId, Stamp, Term};
use bytes::Bytes;
use std::any::Any;
use std::fmt;
use std::io::{self, Read};
use std::sync::Arc;

/// Message between two servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// Requests a vote.
    RequestVote(RequestVote),
    /// Answers RequestVote.
    RequestVoteResult(RequestVoteResult),
    /// Replicates entries, or serves as a heartbeat.
    AppendEntries(AppendEntries),
    /// Answers AppendEntries and InstallSnapshot.
    AppendEntriesResult(AppendEntriesResult),
    /// Replaces the state of a follower that is far behind.
    InstallSnapshot(InstallSnapshot),
    /// Asks a follower to start an election at once.
    TimeoutNow(TimeoutNow),
}

/// Requests a vote (dissertation figure 3.1), or asks whether it would be granted (pre-vote, 9.6).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestVote {
    /// Term of the election. In a pre-vote it is the term after the candidate's current one.
    pub term: Term,
    /// Id of the candidate.
    pub candidate: ServerId,
    /// Index of the candidate's last durable entry.
    pub last_index: Index,
    /// Term of that entry.
    pub last_term: Term,
    /// The leader itself asked for this election, so voters do not protect it (dissertation 4.2.3). Flag bit
    /// 0.
    pub disrupt_leader: bool,
    /// The message is a pre-vote, which changes no persistent state. Flag bit 1.
    pub pre_vote: bool,
    /// The sender observes the rule for voters on which leases rest. Flag bit 2; 0 from C.
    pub supports_lease: bool,
    /// Question of a server with amnesia: where does the leader's log end? The message then requests no vote.
    /// C refuses it like any other pre-vote. Flag bit 3, with the nonce in the 12 bits from bit 4 on; 0 from
    /// C.
    pub asks_log_end: Option<Nonce>,
    /// Turns that question into a part of a [roll call](super::roll_call). Flag bits 16 and 17; 0 from C.
    pub roll_call: Option<RollCall>,
}

/// Part of a roll call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RollCall {
    /// Question to the voters.
    Question,
    /// Answer, with the term of the sender and the end of its log.
    Answer {
        /// Whether the sender has amnesia.
        has_amnesia: bool,
        /// Newest configuration that the sender knows.
        configuration: Configuration,
        /// Whether the sender knows that this configuration is committed.
        is_committed: bool,
    },
}

/// Random number that distinguishes questions of this process from those of an earlier one. It has 12 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Nonce(pub u16);

impl Nonce {
    /// Number of possible values.
    pub const COUNT: u64 = 1 << 12;
}

/// Answers [`RequestVote`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestVoteResult {
    /// Term of the responder. The answer to a pre-vote has the term of the request, unless the responder's is
    /// higher.
    pub term: Term,
    /// Whether the vote is granted, or would be.
    pub granted: bool,
    /// Whether a pre-vote is answered; `None` from servers that do not tell. Flag bit 0.
    pub pre_vote: Option<bool>,
    /// The sender observes the rule for voters on which leases rest. Flag bit 1; 0 from C.
    pub supports_lease: bool,
    /// Notice of a leader to a server that has lost entries and does not know it. It answers no request. C
    /// takes it for a late answer to an old one. Flag bit 2; 0 from C.
    pub log_lost: bool,
    /// Answer to [`RequestVote::asks_log_end`]: the nonce and the last index of the leader's log. Flag bit 3,
    /// the nonce in the 12 bits from bit 4 on, and the index in the 48 bits from bit 16 on; 0 from C.
    pub log_end: Option<(Nonce, Index)>,
}

/// Replicates entries (dissertation figure 3.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendEntries {
    /// Term of the leader.
    pub term: Term,
    /// Index of the entry before the first one in the message (prevLogIndex).
    pub prev_index: Index,
    /// Term of that entry; 0 at index 0 (prevLogTerm).
    pub prev_term: Term,
    /// Commit index of the leader.
    pub leader_commit: Index,
    /// Entries to append; empty in a heartbeat.
    pub entries: Vec<Entry>,
    /// Stamp that the answer returns, with the bits of [`Stamp::marked`]; 0 or arbitrary from C.
    pub stamp: Stamp,
}

impl Stamp {
    const NUMBER: u64 = (1 << 48) - 1;
    /// Bits 49 to 63. A single bit would often be set in the uninitialised memory of a C leader.
    const MARK: u64 = 0xd91e << 48;
    const IS_PARTIAL: u64 = 1 << 48;
    /// Bit that is 0 in the mark.
    const IS_QUICK: u64 = 1 << 53;

    /// Adds the mark of a leader whose lease rests on the promises of its voters, which 0.1.0 does
    /// not send. `is_partial` says that it has committed entries after those of the message.
    pub fn marked(self, is_partial: bool) -> Stamp {
        Stamp(self.0 | Stamp::MARK | if is_partial { Stamp::IS_PARTIAL } else { 0 })
    }

    /// Whether the stamp has that mark.
    pub fn is_marked(self) -> bool {
        self.0 & !(Stamp::NUMBER | Stamp::IS_PARTIAL | Stamp::IS_QUICK) == Stamp::MARK
    }

    /// Adds to a marked stamp that the next message follows soon: see [`suspicion`](super::suspicion). Only
    /// servers that have [asked for it](Features::with_quick_failover) still recognise the mark.
    pub fn quick(self) -> Stamp {
        Stamp(self.0 | Stamp::IS_QUICK)
    }

    /// Whether the stamp says that the next message follows soon.
    pub fn is_quick(self) -> bool {
        self.is_marked() && self.0 & Stamp::IS_QUICK != 0
    }

    /// Whether a marked stamp says that entries after its message are committed.
    pub fn is_partial(self) -> bool {
        self.0 & Stamp::IS_PARTIAL != 0
    }

    /// Returns the stamp without the mark.
    pub fn unmarked(self) -> Stamp {
        Stamp(self.0 & Stamp::NUMBER)
    }
}

/// Answers [`AppendEntries`] and [`InstallSnapshot`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendEntriesResult {
    /// Term of the responder.
    pub term: Term,
    /// `prev_index` of a refused AppendEntries, or index of a snapshot that could not be installed; 0 means
    /// success.
    pub rejected: Index,
    /// In a success, the index up to which the responder stores the same log as the leader. In a refusal, a
    /// hint at which index the logs may match.
    pub last_index: Index,
    /// Capabilities of the responder and the stamp; 0 from C, absent before raft 0.18.
    pub features: Features,
}

/// Features word of AppendEntriesResult: bit 63 for lease support, bit 62 for amnesia, bit 61 for quick
/// failover, bit 60 for staging, bit 59 for differences, bit 58 if staging is avoided, bit 57 for a full
/// disk, the promise in bits 48 to 55, and the stamp in the low 48 bits.
///
/// A cowsql leader reads bits 0 to 15 as features and bits 16 to 31 as free disk space, and refuses writes if
/// that is too little. So these bits may only return a stamp that the leader of the answer's term has sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Features(pub u64);

impl Features {
    const SUPPORTS_LEASE: u64 = 1 << 63;
    const HAS_AMNESIA: u64 = 1 << 62;
    const HAS_QUICK_FAILOVER: u64 = 1 << 61;
    const HAS_STAGING: u64 = 1 << 60;
    const TAKES_DIFFERENCES: u64 = 1 << 59;
    const AVOIDS_STAGING: u64 = 1 << 58;
    const IS_SPACE_LOW: u64 = 1 << 57;
    const PROMISE_SHIFT: u32 = 48;

    /// Creates the word of a server that supports leases, with the stamp of the message that it answers.
    pub fn lease(stamp: Stamp) -> Features {
        Features(Features::SUPPORTS_LEASE | stamp.unmarked().0)
    }

    /// Adds the longest [lease](super::lease) that may rest on this answer, in milliseconds.
    pub fn with_promise(self, lease_ms: u64) -> Features {
        Features(self.0 | lease_ms.min(u8::MAX.into()) << Features::PROMISE_SHIFT)
    }

    /// Returns that lease in milliseconds; 0 from C and 0.1.0, which do not tell it.
    pub fn promise_ms(self) -> u64 {
        self.stamp().map_or(0, |_| ((self.0 >> Features::PROMISE_SHIFT) as u8).into())
    }

    /// Adds that the sender may have forgotten votes and acknowledgements. See [`amnesia`](super::amnesia).
    pub fn with_amnesia(self) -> Features {
        Features(self.0 | Features::HAS_AMNESIA)
    }

    /// Whether the sender may have forgotten votes and acknowledgements.
    pub fn has_amnesia(self) -> bool {
        self.stamp().is_some() && self.0 & Features::HAS_AMNESIA != 0
    }

    /// Adds that the sender applies staged transactions. See [`staging`](super::staging).
    pub fn with_staging(self) -> Features {
        Features(self.0 | Features::HAS_STAGING)
    }

    /// Whether the sender applies staged transactions.
    pub fn has_staging(self) -> bool {
        self.stamp().is_some() && self.0 & Features::HAS_STAGING != 0
    }

    /// Adds that the sender wants no staged transactions that a single entry could hold.
    pub fn with_staging_avoided(self) -> Features {
        Features(self.0 | Features::AVOIDS_STAGING)
    }

    /// Whether the sender wants no staged transactions that a single entry could hold.
    pub fn avoids_staging(self) -> bool {
        self.stamp().is_some() && self.0 & Features::AVOIDS_STAGING != 0
    }

    /// Adds that only the reserve of the sender's disk is left.
    pub fn with_space_low(self) -> Features {
        Features(self.0 | Features::IS_SPACE_LOW)
    }

    /// Whether only the reserve of the sender's disk is left.
    pub fn is_space_low(self) -> bool {
        self.stamp().is_some() && self.0 & Features::IS_SPACE_LOW != 0
    }

    /// Adds that the sender takes a snapshot as a difference.
    pub fn with_differences(self) -> Features {
        Features(self.0 | Features::TAKES_DIFFERENCES)
    }

    /// Whether the sender takes a snapshot as a difference.
    pub fn takes_differences(self) -> bool {
        self.stamp().is_some() && self.0 & Features::TAKES_DIFFERENCES != 0
    }

    /// Adds that the sender takes part in quick failover. See [`suspicion`](super::suspicion).
    pub fn with_quick_failover(self) -> Features {
        Features(self.0 | Features::HAS_QUICK_FAILOVER)
    }

    /// Whether the sender takes part in quick failover.
    pub fn has_quick_failover(self) -> bool {
        self.stamp().is_some() && self.0 & Features::HAS_QUICK_FAILOVER != 0
    }

    /// Returns the stamp; `None` from servers that do not support leases.
    pub fn stamp(self) -> Option<Stamp> {
        (self.0 & Features::SUPPORTS_LEASE != 0).then_some(Stamp(self.0).unmarked())
    }
}

/// Replaces the state of a follower by a snapshot (dissertation 5). The snapshot is not divided into chunks,
/// as in C.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstallSnapshot {
    /// Term of the leader.
    pub term: Term,
    /// Last index that the snapshot contains.
    pub last_index: Index,
    /// Term of that entry.
    pub last_term: Term,
    /// Index of the entry with the configuration.
    pub configuration_index: Index,
    /// Latest configuration committed at `last_index`.
    pub configuration: Configuration,
    /// Content of all databases.
    pub data: SnapshotData,
}

impl InstallSnapshot {
    /// Creates the message of a leader in `term` for the snapshot at `point`.
    pub fn new(term: Term, point: SnapshotPoint, data: SnapshotData) -> InstallSnapshot {
        let SnapshotPoint { index: last_index, term: last_term, configuration, configuration_index } = point;
        InstallSnapshot { term, last_index, last_term, configuration_index, configuration, data }
    }
}

/// Reference to the databases in a snapshot, which usually are in a file. The core never reads them.
#[derive(Clone)]
pub struct SnapshotData(Arc<dyn SnapshotSource>);

/// Content to which [`SnapshotData`] refers.
pub trait SnapshotSource: IntoAny {
    /// Returns the uncompressed size in bytes.
    fn size(&self) -> u64;
    /// Opens the content for reading from its beginning. The reader returns [`size`](SnapshotSource::size)
    /// bytes, or an error if the content is damaged.
    fn open(&self) -> io::Result<Box<dyn Read + Send>>;
}

/// Turns a trait object into `Any`, which the language itself does only from Rust 1.86 on.
pub trait IntoAny: Any + Send + Sync {
    /// Returns the same object.
    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
}

impl<T: Any + Send + Sync> IntoAny for T {
    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }
}

impl SnapshotData {
    /// Creates a reference to this content.
    pub fn new(source: impl SnapshotSource) -> SnapshotData {
        SnapshotData(Arc::new(source))
    }

    /// See [`SnapshotSource::size`].
    pub fn size(&self) -> u64 {
        self.0.size()
    }

    /// See [`SnapshotSource::open`].
    pub fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        self.0.open()
    }

    /// Returns the content if it has this type.
    pub fn downcast<T: SnapshotSource>(self) -> Option<Arc<T>> {
        self.0.into_any().downcast().ok()
    }
}

impl SnapshotSource for Bytes {
    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(io::Cursor::new(self.clone())))
    }
}

/// Compares references, not content, so that nothing is read. Empty contents are equal.
impl PartialEq for SnapshotData {
    fn eq(&self, other: &SnapshotData) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || (self.size(), other.size()) == (0, 0)
    }
}

impl Eq for SnapshotData {}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.size())
    }
}

/// Asks a follower to start an election at once, as part of a transfer of leadership (dissertation 3.10).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimeoutNow {
    /// Term of the leader.
    pub term: Term,
    /// Last index of the leader's log.
    pub last_index: Index,
    /// Term of that entry.
    pub last_term: Term,
}

impl Message {
    /// Returns the term of the message.
    pub fn term(&self) -> Term {
        match self {
            Message::RequestVote(message) => message.term,
            Message::RequestVoteResult(message) => message.term,
            Message::AppendEntries(message) => message.term,
            Message::AppendEntriesResult(message) => message.term,
            Message::InstallSnapshot(message) => message.term,
            Message::TimeoutNow(message) => message.term,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_features_word_of_a_c_server_carries_no_stamp() {
        assert_eq!(Features(0).stamp(), None);
        assert_eq!(Features(77).stamp(), None);
        assert_eq!(Features::lease(Stamp(77)).stamp(), Some(Stamp(77)));
        assert_eq!(Features::lease(Stamp(0)).stamp(), Some(Stamp(0)));
    }

    #[test]
    fn garbage_from_a_c_leader_is_sent_back_without_pretending_anything() {
        assert_eq!(Features::lease(Stamp(u64::MAX)).0, (1 << 63) | ((1 << 48) - 1));
    }

    #[test]
    fn marks_and_promises_leave_the_stamp_as_earlier_releases_read_it() {
        let stamp = Stamp(77);
        let low_bits = (1 << 48) - 1;
        for marked in [stamp.marked(false), stamp.marked(true), stamp.marked(true).quick()] {
            assert!(marked.is_marked());
            let features = Features::lease(marked).with_promise(150).with_quick_failover();
            assert_eq!((features.0 & low_bits, features.promise_ms()), (77, 150));
            assert!(!features.has_amnesia());
        }
        assert!(!stamp.is_marked() && !Stamp(u64::MAX).is_marked());
        assert!(!stamp.marked(true).is_quick() && !Stamp(u64::MAX).is_quick());
        assert_eq!(Features::lease(stamp).promise_ms(), 0);
        assert_eq!(Features(u64::MAX >> 1).promise_ms(), 0);
    }

    #[test]
    fn snapshots_are_compared_and_printed_without_their_content() {
        let data = |content: &'static str| SnapshotData::new(Bytes::from(content));
        let snapshot = data("secret");
        assert_eq!(snapshot, snapshot.clone());
        assert_ne!(snapshot, data("secret"));
        assert_ne!(snapshot, data(""));
        assert_eq!(data(""), SnapshotData::new(Bytes::new()));
        assert_eq!(format!("{snapshot:?}"), "6 bytes");
    }
}
