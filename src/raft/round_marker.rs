//! Lets followers that run [C dqlite], Canonical's original C implementation, take part in confirming
//! linearizable reads.
//!
//! Before a leader answers a read, it must check that it is still the leader (see [`lease`](super::lease)).
//! In a cluster with a C dqlite voter, the leader always checks this with a *round*: heartbeats that are sent
//! after the read arrived, and that a quorum answers. Each round has a sequence number, the *stamp*, which a
//! follower repeats in its reply if it runs our implementation. A C dqlite follower repeats no stamp, so the
//! leader could mistake the reply to an older heartbeat for a confirmation, and return stale data.
//!
//! A C dqlite follower does repeat one value: when it rejects an AppendEntries, the reply contains the
//! rejected index. So instead of the round's heartbeat, such a follower gets a *round marker*: an empty
//! AppendEntries at an index far beyond any real log, with the stamp encoded in that index. The follower
//! rejects the message without touching its disk. The rejection carries the follower's term and the index,
//! and so proves that the follower was still in the leader's term after the round started.
//!
//! ```text
//! bits 60 to 63   the constant 3, which identifies the index as a round marker
//! bits 44 to 59   the leader's term, modulo 2^16
//! bits  0 to 43   the stamp
//! ```
//!
//! The index also contains the term, because stamps start again from 1 in each term. For example, S1 sends a
//! marker with stamp 9 in term 5, and the marker is delayed until S1 leads again in term 7. The follower
//! rejects the outdated message in the usual way, with its own term 7. Without the 5 in the index, S1 would
//! take that reply for a confirmation of round 9 of term 7.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::types::{Index, Stamp, Term, Time};

const STAMP_BITS: u32 = 44;
const TERM_BITS: u32 = 16;
/// Highest four bits of a round marker's index. The value puts round markers above the markers of
/// `reply_counter`, and still within the range of indexes that servers accept. That module also provokes
/// rejections, to match ordinary replies with their requests. The separate ranges keep the two kinds of
/// rejection from being confused.
const TAG: u64 = 3;

/// Returns the bits of a marker's index above the stamp: the tag and the term.
fn prefix(term: Term) -> u64 {
    TAG << TERM_BITS | (term.0 % (1 << TERM_BITS))
}

/// A leader's state of the round markers for one C dqlite follower.
#[derive(Debug, Clone, Default)]
pub struct RoundMarkers {
    /// Round and sending time of the last marker, while a reply to that marker may still arrive.
    sent: Option<(Stamp, Time)>,
    /// Newest round whose marker the follower has rejected.
    answered: Stamp,
}

impl RoundMarkers {
    /// Returns the newest round that the follower has confirmed. Such a confirmation counts for waiting
    /// reads, but never for a lease.
    pub fn answered(&self) -> Stamp {
        self.answered
    }

    /// Returns the index of the marker to send now, or `None` if the follower has confirmed this round or a
    /// marker is still on its way. A marker is repeated after `heartbeat_ms`, because the marker or its reply
    /// may have been lost.
    pub fn next(&mut self, term: Term, round: Stamp, now: Time, heartbeat_ms: u64) -> Option<Index> {
        let is_awaited = self.sent.is_some_and(|(sent, at)| sent == round && now.0 < at.0 + heartbeat_ms);
        if self.answered >= round || is_awaited {
            return None;
        }
        self.sent = Some((round, now));
        Some(Index(prefix(term) << STAMP_BITS | (round.0 % (1 << STAMP_BITS))))
    }

    /// Handles a rejection of the index `rejected`. `term` is the leader's term, and `round` is its newest
    /// round. The rejection counts only if the index is a marker of this term.
    pub fn refused(&mut self, term: Term, round: Stamp, rejected: Index) {
        let stamp = Stamp(rejected.0 % (1 << STAMP_BITS));
        if rejected.0 >> STAMP_BITS == prefix(term) && stamp <= round {
            self.answered = self.answered.max(stamp);
        }
    }

    /// Records that the last marker may have been lost, so that the next marker is sent without waiting.
    pub fn messages_lost(&mut self) {
        self.sent = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log::INDEX_MAX;
    use crate::raft::reply_counter::ReplyCounter;

    #[test]
    fn every_marker_has_an_index_that_servers_accept_and_that_no_log_reaches() {
        for (term, round) in [(0, 1), (u64::MAX, u64::MAX)] {
            let index = RoundMarkers::default().next(Term(term), Stamp(round), Time(0), 1).unwrap();
            assert!(ReplyCounter::is_marker(index) && index.0 <= INDEX_MAX.0 / 2);
        }
    }

    #[test]
    fn only_a_marker_that_was_sent_in_this_term_counts() {
        let marker =
            |term, round| RoundMarkers::default().next(Term(term), Stamp(round), Time(0), 1).unwrap();
        let mut markers = RoundMarkers::default();
        for other in [marker(3, 5), marker(4, 8), ReplyCounter::new().marker_sent(), Index(5)] {
            markers.refused(Term(4), Stamp(7), other);
            assert_eq!(markers.answered(), Stamp(0));
        }
        for late in [7, 5] {
            markers.refused(Term(4), Stamp(7), marker(4, late));
            assert_eq!(markers.answered(), Stamp(7));
        }
    }

    #[test]
    fn a_marker_is_repeated_until_it_is_answered() {
        let mut markers = RoundMarkers::default();
        let next = |markers: &mut RoundMarkers, now| markers.next(Term(4), Stamp(7), Time(now), 100);
        let index = next(&mut markers, 1000).unwrap();
        assert_eq!(next(&mut markers, 1099), None);
        assert_eq!(next(&mut markers, 1100), Some(index));
        markers.messages_lost();
        assert_eq!(next(&mut markers, 1101), Some(index));
        markers.refused(Term(4), Stamp(7), index);
        assert_eq!(next(&mut markers, 2000), None);
    }
}
