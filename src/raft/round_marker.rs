//! Rounds for reads with C servers, which return no stamps ([`lease`](super::lease)). Part of the core.
//!
//! A C server gets a *round marker* instead of the round's heartbeat: an AppendEntries at an index far beyond
//! any log, like the markers of [`answer_counter`](super::answer_counter). It refuses the message without
//! using its disk. The refusal has its term and returns the index, which contains the stamp of the round:
//!
//! ```text
//! bits 60 to 63: 3 | bits 44 to 59: the leader's term, modulo 2^16 | bits 0 to 43: the stamp
//! ```
//!
//! The term is in the index because a server refuses a message of an earlier term in the same way, and with
//! its own term. The sender may lead again in that term, and its stamps then begin anew.

use super::types::{Index, Stamp, Term, Time};

const STAMP_BITS: u32 = 44;
const TERM_BITS: u32 = 16;
/// Highest four bits of the index. It is above those of other markers, and servers still accept it.
const TAG: u64 = 3;

/// Returns the part of the index above the stamp.
fn prefix(term: Term) -> u64 {
    TAG << TERM_BITS | (term.0 % (1 << TERM_BITS))
}

/// Round markers for one C server.
#[derive(Debug, Clone, Default)]
pub struct RoundMarkers {
    /// Round and time of the last marker that may still be answered.
    sent: Option<(Stamp, Time)>,
    /// Newest round that the server answered.
    answered: Stamp,
}

impl RoundMarkers {
    /// Returns the newest round that the server answered. It confirms reads and never counts for a lease.
    pub fn answered(&self) -> Stamp {
        self.answered
    }

    /// Returns the index of the marker to send now, if the server has not answered this round. A marker is
    /// repeated after `heartbeat_ms`, because it or its answer may be lost.
    pub fn next(&mut self, term: Term, round: Stamp, now: Time, heartbeat_ms: u64) -> Option<Index> {
        let is_awaited = self.sent.is_some_and(|(sent, at)| sent == round && now.0 < at.0 + heartbeat_ms);
        if self.answered >= round || is_awaited {
            return None;
        }
        self.sent = Some((round, now));
        Some(Index(prefix(term) << STAMP_BITS | (round.0 % (1 << STAMP_BITS))))
    }

    /// Handles a refusal in `term`, whose newest round is `round`. It counts only if it answers a marker of
    /// this term.
    pub fn refused(&mut self, term: Term, round: Stamp, rejected: Index) {
        let stamp = Stamp(rejected.0 % (1 << STAMP_BITS));
        if rejected.0 >> STAMP_BITS == prefix(term) && stamp <= round {
            self.answered = self.answered.max(stamp);
        }
    }

    /// Notes that the last marker may be lost, so that the next one need not wait.
    pub fn messages_lost(&mut self) {
        self.sent = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::answer_counter::AnswerCounter;
    use crate::raft::log::INDEX_MAX;

    #[test]
    fn every_marker_has_an_index_that_servers_accept_and_that_no_log_reaches() {
        for (term, round) in [(0, 1), (u64::MAX, u64::MAX)] {
            let index = RoundMarkers::default().next(Term(term), Stamp(round), Time(0), 1).unwrap();
            assert!(AnswerCounter::is_marker(index) && index.0 <= INDEX_MAX.0 / 2);
        }
    }

    #[test]
    fn only_a_marker_that_was_sent_in_this_term_counts() {
        let marker =
            |term, round| RoundMarkers::default().next(Term(term), Stamp(round), Time(0), 1).unwrap();
        let mut markers = RoundMarkers::default();
        for other in [marker(3, 5), marker(4, 8), AnswerCounter::new().marker_sent(), Index(5)] {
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
