//! Defines the messages that Raft servers exchange, as plain Rust values. The module `wire::raft` encodes
//! them as bytes.
//!
//! The six message types are those of the Raft dissertation (figure 3.1, and sections 3.10, 5 and 9.6). A
//! reply does not name its sender, because the receiver knows the sender from the connection.
//!
//! A cluster may mix this library with [C dqlite] (Canonical's original C implementation) and with cowsql (a
//! fork of C dqlite). Those servers do not send all the fields that this library sends. So each such field
//! has a value that means "absent", and every message is usable without these fields.
//!
//! The fields that we have added must not disturb those servers either. So they occupy only bytes that C
//! dqlite fills with garbage or zeros and never reads:
//!
//! * [`AppendEntries::stamp`] is a sequence number that the follower repeats in its reply, so that the leader
//!   knows which message was acknowledged.
//! * [`Features`] is a 64-bit field in AppendEntriesResult. It carries the repeated sequence number and the
//!   capabilities of the follower.
//! * RequestVote and its reply have additional flag bits.
//!
//! The added fields help to make reads linearizable (see [`lease`](super::lease)), and to keep a server that
//! has lost data from voting (see [`amnesia`](super::amnesia)).
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::configuration::Configuration;
use super::input::SnapshotPoint;
use super::newest_configuration::LoggedConfiguration;
use super::types::{Entry, Index, ServerId, Stamp, Term};
use bytes::Bytes;
use std::any::Any;
use std::fmt;
use std::io::{self, Read};
use std::sync::Arc;

/// Message from one Raft server to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// Requests a vote or a pre-vote.
    RequestVote(RequestVote),
    /// Replies to RequestVote.
    RequestVoteResult(RequestVoteResult),
    /// Replicates entries, or serves as a heartbeat if it has none.
    AppendEntries(AppendEntries),
    /// Replies to AppendEntries or InstallSnapshot.
    AppendEntriesResult(AppendEntriesResult),
    /// Replaces the state of a follower that is far behind.
    InstallSnapshot(InstallSnapshot),
    /// Asks a follower to start an election at once.
    TimeoutNow(TimeoutNow),
}

/// Requests a vote (dissertation figure 3.1), or asks whether a vote would be granted (pre-vote, dissertation
/// 9.6). Servers with amnesia also use this message type for their requests, so that C dqlite can parse them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestVote {
    /// Term of the election. In a pre-vote, this is the term after the candidate's current term.
    pub term: Term,
    /// Id of the candidate.
    pub candidate: ServerId,
    /// Index of the candidate's last durable entry.
    pub last_index: Index,
    /// Term of the entry at `last_index`.
    pub last_term: Term,
    /// Whether the leader itself has asked for this election, so that voters grant their vote although they
    /// have a leader (dissertation 4.2.3). Flag bit 0.
    pub disrupt_leader: bool,
    /// Whether the message is a pre-vote, which changes no persistent state. Flag bit 1.
    pub pre_vote: bool,
    /// Whether the sender observes the voting rule on which a leader's [lease](super::lease) depends. Flag
    /// bit 2; C dqlite sends 0.
    pub supports_lease: bool,
    /// Whether a recovery by this library has forced the entry at `last_index` onto the log, so that
    /// `last_term` makes the log look newer than it is. Flag bit 28; C dqlite sends 0.
    pub is_forced: bool,
    /// Present if the message requests no vote, but is the request of a server with amnesia for the end of
    /// the leader's log. C dqlite refuses the request like any other pre-vote. Flag bit 3, with the nonce in
    /// bits 4 to 15; C dqlite sends 0.
    pub asks_log_end: Option<Nonce>,
    /// Present if the message belongs to a [roll call](super::roll_call). `asks_log_end` then holds a nonce.
    /// Flag bits 19 to 21; C dqlite sends 0.
    pub roll_call: Option<RollCall>,
}

/// Role of a [`RequestVote`] message in a [roll call](super::roll_call), the poll that finds the most
/// complete log when too many voters have amnesia.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RollCall {
    /// Tells a candidate that amnesia keeps the sender from voting, so that the candidate holds a roll call.
    Invitation,
    /// Asks a server for the state of its log. The nonce identifies the round.
    Question,
    /// Answers a question, and repeats its nonce. The other fields of the message hold the sender's term and
    /// the end of its log.
    Reply(Box<RollCallReply>),
    /// Tells a voter with amnesia where the most complete log ends. The nonce is that of the receiver's
    /// amnesia, and the term of the message is the highest term of all replies.
    Verdict {
        /// Whether that log may lack committed entries.
        may_have_lost_commits: bool,
    },
}

/// The part of a reply to a roll call that does not fit into the fields of [`RequestVote`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RollCallReply {
    /// Present if the sender has amnesia. A verdict must repeat this nonce.
    pub amnesia: Option<Nonce>,
    /// Whether the amnesia is a mere precaution, because the sender has found no sign of a loss.
    pub is_precaution: bool,
    /// Index and term of a committed entry that the sender's log has lost.
    pub lost_commit: Option<(Index, Term)>,
    /// Whether the sender's configuration allows the sender to lead.
    pub is_electable: bool,
    /// Leader of the sender's term, if the sender knows one.
    pub leader: Option<ServerId>,
    /// Newest configuration that the sender has had, even if its log has lost that entry.
    pub configuration: LoggedConfiguration,
}

/// Random 12-bit number that a reply must repeat. The nonce distinguishes replies to this process from late
/// replies to an earlier process of the same server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Nonce(pub u16);

impl Nonce {
    /// Number of distinct nonces.
    pub const COUNT: u64 = 1 << 12;
}

/// Reply to [`RequestVote`]. A leader also uses this message type for its notices to a server that has lost
/// data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestVoteResult {
    /// Term of the responder. The reply to a pre-vote has the term of the request instead, unless the
    /// responder's term is higher.
    pub term: Term,
    /// Whether the vote is granted or, for a pre-vote, would be granted.
    pub granted: bool,
    /// Whether this is the reply to a pre-vote; `None` from early releases of C dqlite, which send no flags.
    /// Flag bit 0.
    pub pre_vote: Option<bool>,
    /// Whether the sender observes the voting rule on which a leader's [lease](super::lease) depends. Flag
    /// bit 1; C dqlite sends 0.
    pub supports_lease: bool,
    /// Whether the message is a leader's notice that the receiver has lost acknowledged entries. The notice
    /// answers no request; C dqlite takes it for a late reply to an old request. Flag bit 2; C dqlite
    /// sends 0.
    pub log_lost: bool,
    /// Reply to [`RequestVote::asks_log_end`]: the nonce of the request, and the last index of the leader's
    /// log. Flag bit 3, with the nonce in bits 4 to 15 and the index in bits 16 to 63; C dqlite sends 0.
    pub log_end: Option<(Nonce, Index)>,
}

/// Replicates log entries from the leader to a follower, or serves as a heartbeat (dissertation figure 3.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendEntries {
    /// Term of the leader.
    pub term: Term,
    /// Index of the entry just before the first entry of the message (prevLogIndex).
    pub prev_index: Index,
    /// Term of the entry at `prev_index`; 0 at index 0 (prevLogTerm).
    pub prev_term: Term,
    /// Commit index of the leader. A leader of this library lowers the value to the last index of the
    /// message.
    pub leader_commit: Index,
    /// Entries to append; empty in a heartbeat.
    pub entries: Vec<Entry>,
    /// Sequence number that the reply repeats, with the flag bits of [`Stamp::marked`]. C dqlite sends 0 or
    /// an arbitrary value.
    ///
    /// The stamp is the last 8 bytes before the data of the entries. Only its low 48 bits are the sequence
    /// number.
    ///
    /// Repeating the stamp does not disturb a leader of another implementation. A C dqlite leader sends
    /// uninitialised memory as the stamp, and ignores the repeated value. A cowsql leader always sends 0, and
    /// so gets back the 0 that it expects.
    pub stamp: Stamp,
}

impl Stamp {
    const NUMBER: u64 = (1 << 48) - 1;
    /// Fixed pattern in bits 49 to 63 that identifies a leader of this library. A single bit would not do,
    /// because it would often be set in the uninitialised memory that a C dqlite leader sends.
    const MARK: u64 = 0xd91e << 48;
    const IS_PARTIAL: u64 = 1 << 48;
    /// Flag for quick failover. This bit is 0 in `MARK`.
    const IS_QUICK: u64 = 1 << 53;

    /// Adds the fixed bit pattern (the *mark*) with which a leader shows that the flags of the stamp are
    /// meaningful. `is_partial` adds a flag which says that the leader has committed entries beyond the end
    /// of this message.
    pub fn marked(self, is_partial: bool) -> Stamp {
        Stamp(self.0 | Stamp::MARK | if is_partial { Stamp::IS_PARTIAL } else { 0 })
    }

    /// Whether the stamp has the bit pattern that [`Stamp::marked`] adds.
    pub fn is_marked(self) -> bool {
        self.0 & !(Stamp::NUMBER | Stamp::IS_PARTIAL | Stamp::IS_QUICK) == Stamp::MARK
    }

    /// Adds to a marked stamp the flag which promises that the next message follows soon; see
    /// [`quick_failover`](super::quick_failover). The flag alters the bit pattern of the mark, so it may be
    /// sent only to servers that have [announced quick failover](Features::with_quick_failover).
    pub fn quick(self) -> Stamp {
        Stamp(self.0 | Stamp::IS_QUICK)
    }

    /// Whether the stamp promises that the leader's next message follows soon.
    pub fn is_quick(self) -> bool {
        self.is_marked() && self.0 & Stamp::IS_QUICK != 0
    }

    /// Whether a marked stamp says that the leader has committed entries beyond the end of this message.
    pub fn is_partial(self) -> bool {
        self.0 & Stamp::IS_PARTIAL != 0
    }

    /// Returns the sequence number alone, without the mark and the flags.
    pub fn unmarked(self) -> Stamp {
        Stamp(self.0 & Stamp::NUMBER)
    }
}

/// Reply to [`AppendEntries`] or [`InstallSnapshot`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendEntriesResult {
    /// Term of the responder.
    pub term: Term,
    /// 0 for a success. Otherwise the `prev_index` of the rejected AppendEntries, or the index of a snapshot
    /// that could not be installed.
    pub rejected: Index,
    /// In a success, the index up to which the responder durably stores the leader's log. In a rejection, a
    /// hint: an index at which the two logs may match.
    pub last_index: Index,
    /// Capabilities of the responder, and the repeated stamp. C dqlite sends 0, and its Raft library omits
    /// the field before release 0.18.
    pub features: Features,
}

impl AppendEntriesResult {
    /// Whether this is a success at index 0, the reply of a follower that is installing a snapshot or has a
    /// full disk.
    pub(super) fn is_busy(&self) -> bool {
        self.rejected == Index(0) && self.last_index == Index(0)
    }
}

/// The features word of [`AppendEntriesResult`], in which a follower repeats the leader's stamp and describes
/// itself.
///
/// | bits | meaning |
/// |---|---|
/// | 63 | observes the voting rule for leases; the other bits count only if this bit is set |
/// | 62 | has amnesia |
/// | 61 | takes part in quick failover |
/// | 60 | can apply staged transactions |
/// | 59 | accepts catch-up by difference |
/// | 58 | wants leaders to avoid staging |
/// | 57 | is short of disk space |
/// | 56 | is loading its databases |
/// | 48 to 55 | promised lease in milliseconds |
/// | 0 to 47 | stamp of the message that is answered |
///
/// A cowsql leader reads bits 0 to 15 as its own feature flags and bits 16 to 31 as free disk space, and
/// refuses writes if that space is too small. So the low bits may only repeat a stamp that the leader of the
/// reply's term has sent.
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
    const IS_LOADING: u64 = 1 << 56;
    const PROMISE_SHIFT: u32 = 48;

    /// Creates the features word of a server that observes the voting rule for leases. `stamp` is the stamp
    /// of the message that is being answered.
    pub fn lease(stamp: Stamp) -> Features {
        Features(Features::SUPPORTS_LEASE | stamp.unmarked().0)
    }

    /// Adds the sender's promise: the longest [lease](super::lease), in milliseconds, that the leader may
    /// base on this reply.
    pub fn with_promise(self, lease_ms: u64) -> Features {
        Features(self.0 | lease_ms.min(u8::MAX.into()) << Features::PROMISE_SHIFT)
    }

    /// Returns the promised lease in milliseconds. The result is 0 for C dqlite, which sends no promise.
    pub fn promise_ms(self) -> u64 {
        self.stamp().map_or(0, |_| ((self.0 >> Features::PROMISE_SHIFT) as u8).into())
    }

    /// Sets the flag which says that the sender may have forgotten votes or acknowledged entries; see
    /// [`amnesia`](super::amnesia).
    pub fn with_amnesia(self) -> Features {
        Features(self.0 | Features::HAS_AMNESIA)
    }

    /// Whether the sender may have forgotten votes or acknowledged entries.
    pub fn has_amnesia(self) -> bool {
        self.stamp().is_some() && self.0 & Features::HAS_AMNESIA != 0
    }

    /// Sets the flag which says that the sender can apply transactions that span several entries; see
    /// [`staging`](super::staging).
    pub fn with_staging(self) -> Features {
        Features(self.0 | Features::HAS_STAGING)
    }

    /// Whether the sender can apply staged transactions.
    pub fn has_staging(self) -> bool {
        self.stamp().is_some() && self.0 & Features::HAS_STAGING != 0
    }

    /// Sets the flag which asks the leader not to stage any transaction that would fit into a single entry.
    pub fn with_staging_avoided(self) -> Features {
        Features(self.0 | Features::AVOIDS_STAGING)
    }

    /// Whether the sender asks the leader not to stage any transaction that would fit into a single entry.
    pub fn avoids_staging(self) -> bool {
        self.stamp().is_some() && self.0 & Features::AVOIDS_STAGING != 0
    }

    /// Sets the flag which says that the sender's disk is full except for its reserve of log space.
    pub fn with_space_low(self) -> Features {
        Features(self.0 | Features::IS_SPACE_LOW)
    }

    /// Whether the sender's disk is full except for its reserve of log space.
    pub fn is_space_low(self) -> bool {
        self.stamp().is_some() && self.0 & Features::IS_SPACE_LOW != 0
    }

    /// Sets the flag which says that the sender is [loading](super::Raft::is_loading) its databases.
    pub fn with_loading(self) -> Features {
        Features(self.0 | Features::IS_LOADING)
    }

    /// Whether the sender is loading its databases.
    pub fn is_loading(self) -> bool {
        self.stamp().is_some() && self.0 & Features::IS_LOADING != 0
    }

    /// Sets the flag which says that the sender accepts a snapshot as a difference: only the pages that the
    /// sender lacks.
    pub fn with_differences(self) -> Features {
        Features(self.0 | Features::TAKES_DIFFERENCES)
    }

    /// Whether the sender accepts a snapshot as a difference.
    pub fn takes_differences(self) -> bool {
        self.stamp().is_some() && self.0 & Features::TAKES_DIFFERENCES != 0
    }

    /// Sets the flag which says that the sender takes part in quick failover; see
    /// [`quick_failover`](super::quick_failover).
    pub fn with_quick_failover(self) -> Features {
        Features(self.0 | Features::HAS_QUICK_FAILOVER)
    }

    /// Whether the sender takes part in quick failover.
    pub fn has_quick_failover(self) -> bool {
        self.stamp().is_some() && self.0 & Features::HAS_QUICK_FAILOVER != 0
    }

    /// Returns the repeated stamp, or `None` if the sender does not support leases and so repeats no stamps.
    pub fn stamp(self) -> Option<Stamp> {
        (self.0 & Features::SUPPORTS_LEASE != 0).then_some(Stamp(self.0).unmarked())
    }
}

/// Replaces the state of a follower by a snapshot (dissertation 5). The whole snapshot travels in one
/// message. This matches C dqlite, whereas the dissertation divides a snapshot into chunks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstallSnapshot {
    /// Term of the leader.
    pub term: Term,
    /// Last index that the snapshot contains.
    pub last_index: Index,
    /// Term of the entry at `last_index`.
    pub last_term: Term,
    /// Index of the entry that holds `configuration`.
    pub configuration_index: Index,
    /// Newest configuration at or before `last_index`.
    pub configuration: Configuration,
    /// Content of all databases.
    pub data: SnapshotData,
}

impl InstallSnapshot {
    /// Creates the message with which the leader of `term` sends the snapshot that `point` describes.
    pub fn new(term: Term, point: SnapshotPoint, data: SnapshotData) -> InstallSnapshot {
        let SnapshotPoint { index: last_index, term: last_term, configuration, configuration_index } = point;
        InstallSnapshot { term, last_index, last_term, configuration_index, configuration, data }
    }
}

/// Shared handle to the content of a snapshot, which is usually in a file. The Raft core passes the handle
/// along and never reads the content.
#[derive(Clone)]
pub struct SnapshotData(Arc<dyn SnapshotSource>);

/// Storage behind a [`SnapshotData`], such as a file or a buffer in memory.
pub trait SnapshotSource: Any + Send + Sync {
    /// Returns the uncompressed size in bytes.
    fn size(&self) -> u64;
    /// Opens the content for reading from the start. The reader yields exactly [`size`](SnapshotSource::size)
    /// bytes, or fails if the content is damaged.
    fn open(&self) -> io::Result<Box<dyn Read + Send>>;
}

impl SnapshotData {
    /// Wraps `source` in a shared handle.
    pub fn new(source: impl SnapshotSource) -> SnapshotData {
        SnapshotData(Arc::new(source))
    }

    /// Returns the uncompressed size of the content in bytes.
    pub fn size(&self) -> u64 {
        self.0.size()
    }

    /// Opens the content for reading; see [`SnapshotSource::open`].
    pub fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        self.0.open()
    }

    /// Returns the underlying source if its concrete type is `T`.
    pub fn downcast<T: SnapshotSource>(self) -> Option<Arc<T>> {
        (self.0 as Arc<dyn Any + Send + Sync>).downcast().ok()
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

/// Compares the handles and not the content, so that nothing is read from disk. Two empty snapshots are
/// always equal.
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

/// Asks a follower to start an election at once. The leader sends this message to the target of a leadership
/// transfer (dissertation 3.10).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimeoutNow {
    /// Term of the leader.
    pub term: Term,
    /// Last index of the leader's log.
    pub last_index: Index,
    /// Term of the entry at `last_index`.
    pub last_term: Term,
}

impl Message {
    /// Returns the term that the message carries, whatever its type.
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
    fn marks_and_promises_leave_the_sequence_number_intact() {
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
