//! Tracks which of a Raft server's disk writes are still in flight, and from that, how much of its log is
//! durable.
//!
//! The Raft state machine never waits for the disk. It appends an entry to its log in memory and asks its
//! caller to write the entry. But the server must not acknowledge that entry, or count it towards a commit,
//! before the entry is durable, because a crash would lose it (section 10.2.1 of the Raft dissertation). The
//! same holds for a vote.
//!
//! So each disk request gets a sequence number. The disk carries out the requests in order, and the caller
//! reports the highest number that is durable. [`Persistence`] maps that number back to a log index. For
//! example, request 7 appends entries 10 to 12 and request 8 appends entry 13. The report "7 is durable"
//! moves the durable index to 12. If the log was truncated from index 12 in the meantime, the same report
//! moves the durable index only to 11.

use super::error::StepError;
use super::types::{Index, Seq};
use std::collections::VecDeque;

/// Append request that is not durable yet, with the range of entries that it writes.
#[derive(Debug, Clone)]
struct Append {
    seq: Seq,
    first: Index,
    last: Index,
}

/// The disk requests that are in flight, and the index up to which the log is durable.
#[derive(Debug, Clone, Default)]
pub struct Persistence {
    last_seq: Seq,
    durable_seq: Seq,
    /// First request that has failed. The disk carries out neither this request nor any later one.
    failed: Option<Seq>,
    persisted_index: Index,
    appends: VecDeque<Append>,
    /// Newest request that writes metadata: the term, the vote, or the file that records amnesia.
    metadata: Seq,
}

impl Persistence {
    /// Creates the state after loading a log that is durable up to `persisted_index`.
    pub fn new(persisted_index: Index) -> Persistence {
        Persistence { persisted_index, ..Persistence::default() }
    }

    /// Returns the highest index up to which the log in memory is durable.
    pub fn persisted_index(&self) -> Index {
        self.persisted_index
    }

    /// Whether a disk request has failed. No later request can become durable.
    pub fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Registers a request that appends the entries from `first` to `last`, and returns its sequence number.
    pub fn append(&mut self, first: Index, last: Index) -> Seq {
        assert_eq!(first, self.last_index().next(), "append leaves a gap or overlaps on disk");
        assert!(last >= first, "append from {first} to {last} is empty");
        assert!(!self.has_failed(), "append after the disk failed");
        self.last_seq = self.last_seq.next();
        self.appends.push_back(Append { seq: self.last_seq, first, last });
        self.last_seq
    }

    /// Registers a request that removes the entries from `from` on, and returns its sequence number. These
    /// entries stop counting as durable at once, even if an earlier append of them is reported later.
    pub fn truncate(&mut self, from: Index) -> Seq {
        assert!(!self.has_failed(), "truncation after the disk failed");
        self.forget_from(from);
        self.last_seq = self.last_seq.next();
        self.last_seq
    }

    /// Registers a request that writes metadata, and returns its sequence number.
    pub fn write_metadata(&mut self) -> Seq {
        assert!(!self.has_failed(), "term or vote changed after the disk failed");
        self.last_seq = self.last_seq.next();
        self.metadata = self.last_seq;
        self.last_seq
    }

    /// Records that an installed snapshot, which ends at `index`, has replaced the whole log.
    pub fn replace_log(&mut self, index: Index) {
        self.appends.clear();
        self.persisted_index = index;
    }

    /// Whether the request `seq` has been reported as durable.
    pub fn is_durable(&self, seq: Seq) -> bool {
        seq <= self.durable_seq
    }

    /// Returns the newest request that writes metadata, unless that request is durable already.
    pub fn metadata_in_flight(&self) -> Option<Seq> {
        (self.metadata > self.durable_seq).then_some(self.metadata)
    }

    /// Returns the request that appends the entry at `index`, if that request is still in flight.
    pub fn append_in_flight(&self, index: Index) -> Option<Seq> {
        if index <= self.persisted_index {
            return None;
        }
        let position = self.appends.partition_point(|append| append.last < index);
        self.appends.get(position).map(|append| append.seq)
    }

    fn forget_from(&mut self, from: Index) {
        let before = Index(from.0 - 1);
        self.persisted_index = self.persisted_index.min(before);
        self.appends.retain(|append| append.first < from);
        if let Some(append) = self.appends.back_mut() {
            append.last = append.last.min(before);
        }
    }

    /// Records that all requests up to `seq` are durable. Repeating a report has no effect.
    pub fn acknowledge(&mut self, seq: Seq) -> Result<(), StepError> {
        self.check_known(seq)?;
        if self.failed.is_some_and(|failed| seq >= failed) {
            return Err(StepError::ContradictoryRequest { seq });
        }
        self.durable_seq = self.durable_seq.max(seq);
        while self.appends.front().is_some_and(|append| append.seq <= seq) {
            let append = self.appends.pop_front().expect("front() has just returned it");
            assert_eq!(append.first, self.persisted_index.next(), "appends become durable in log order");
            self.persisted_index = append.last;
        }
        Ok(())
    }

    /// Records that no request from `seq` on is durable or ever will be. Returns the index of the first entry
    /// that is therefore not written, if any.
    pub fn fail(&mut self, seq: Seq) -> Result<Option<Index>, StepError> {
        self.check_known(seq)?;
        if seq <= self.durable_seq {
            return Err(StepError::ContradictoryRequest { seq });
        }
        self.failed = Some(self.failed.map_or(seq, |failed| failed.min(seq)));
        let keep = self.appends.partition_point(|append| append.seq < seq);
        let lost = self.appends.get(keep).map(|append| append.first);
        self.appends.truncate(keep);
        Ok(lost)
    }

    /// Records that the disk was full, and has dropped the appends from `seq` on. Entries up to `stored` were
    /// written nevertheless.
    pub fn drop_appends(&mut self, seq: Seq, stored: Index) -> Result<(), StepError> {
        self.check_known(seq)?;
        let earlier = self.appends.front().is_some_and(|append| append.seq < seq);
        if seq <= self.durable_seq || self.has_failed() || earlier {
            return Err(StepError::ContradictoryRequest { seq });
        }
        // If a truncation was requested after this append, some of the stored entries are no longer in the
        // log. `append.last` excludes those entries.
        if let Some(append) = self.appends.front().filter(|append| append.seq == seq) {
            self.persisted_index = self.persisted_index.max(stored.min(append.last));
        }
        self.appends.clear();
        Ok(())
    }

    /// Returns the last index that is durable or is being written.
    pub fn last_index(&self) -> Index {
        self.appends.back().map_or(self.persisted_index, |append| append.last)
    }

    fn check_known(&self, seq: Seq) -> Result<(), StepError> {
        if seq > self.last_seq {
            return Err(StepError::UnknownRequest { seq, last: self.last_seq });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a state with the entries 1 to 3 durable, 4 to 5 in flight as request 1, and 6 as request 2.
    fn two_in_flight() -> Persistence {
        let mut disk = Persistence::new(Index(3));
        assert_eq!(disk.append(Index(4), Index(5)), Seq(1));
        assert_eq!(disk.append(Index(6), Index(6)), Seq(2));
        disk
    }

    #[test]
    fn nothing_counts_as_durable_before_the_disk_says_so() {
        let mut disk = two_in_flight();
        assert_eq!(disk.persisted_index(), Index(3));
        disk.acknowledge(Seq(1)).unwrap();
        assert_eq!(disk.persisted_index(), Index(5));
        disk.acknowledge(Seq(2)).unwrap();
        assert_eq!(disk.persisted_index(), Index(6));
    }

    #[test]
    fn one_report_covers_all_requests_before_it_and_may_be_repeated() {
        let mut disk = two_in_flight();
        disk.acknowledge(Seq(2)).unwrap();
        disk.acknowledge(Seq(1)).unwrap();
        disk.acknowledge(Seq(2)).unwrap();
        assert_eq!(disk.persisted_index(), Index(6));
    }

    #[test]
    fn a_failure_loses_its_request_and_all_after_it_but_none_before() {
        let mut disk = two_in_flight();
        assert_eq!(disk.fail(Seq(2)), Ok(Some(Index(6))));
        assert!(disk.has_failed());
        disk.acknowledge(Seq(1)).unwrap();
        assert_eq!(disk.persisted_index(), Index(5));
        assert_eq!(disk.acknowledge(Seq(2)), Err(StepError::ContradictoryRequest { seq: Seq(2) }));

        let mut disk = two_in_flight();
        assert_eq!(disk.fail(Seq(1)), Ok(Some(Index(4))));
        assert_eq!(disk.fail(Seq(2)), Ok(None), "already lost");
        assert_eq!(disk.acknowledge(Seq(1)), Err(StepError::ContradictoryRequest { seq: Seq(1) }));
        assert_eq!(disk.persisted_index(), Index(3));
    }

    #[test]
    fn reports_about_requests_never_made_or_already_durable_are_refused() {
        let mut disk = two_in_flight();
        assert_eq!(disk.acknowledge(Seq(3)), Err(StepError::UnknownRequest { seq: Seq(3), last: Seq(2) }));
        assert_eq!(disk.fail(Seq(3)), Err(StepError::UnknownRequest { seq: Seq(3), last: Seq(2) }));
        disk.acknowledge(Seq(1)).unwrap();
        assert_eq!(disk.fail(Seq(1)), Err(StepError::ContradictoryRequest { seq: Seq(1) }));
        assert_eq!(
            disk.fail(Seq(0)),
            Err(StepError::ContradictoryRequest { seq: Seq(0) }),
            "no request is 0"
        );
    }

    #[test]
    fn what_is_truncated_counts_as_durable_no_more_whatever_is_reported_later() {
        let mut disk = two_in_flight();
        assert_eq!(disk.truncate(Index(5)), Seq(3));
        assert_eq!(disk.append(Index(5), Index(9)), Seq(4));
        disk.acknowledge(Seq(2)).unwrap();
        assert_eq!(disk.persisted_index(), Index(4), "entries 5 and 6 on disk are not those in memory");
        disk.acknowledge(Seq(4)).unwrap();
        assert_eq!(disk.persisted_index(), Index(9));

        let mut disk = two_in_flight();
        disk.truncate(Index(2));
        assert_eq!(disk.persisted_index(), Index(1));
        disk.acknowledge(Seq(3)).unwrap();
        assert_eq!(disk.persisted_index(), Index(1));
    }

    #[test]
    fn term_and_vote_are_in_flight_until_their_own_request_is_durable() {
        let mut disk = two_in_flight();
        assert_eq!(disk.metadata_in_flight(), None);
        let seq = disk.write_metadata();
        disk.append(Index(7), Index(7));
        assert_eq!(disk.metadata_in_flight(), Some(seq));
        disk.acknowledge(Seq(2)).unwrap();
        assert_eq!(disk.metadata_in_flight(), Some(seq));
        disk.acknowledge(seq).unwrap();
        assert_eq!(disk.metadata_in_flight(), None);
        assert!(disk.is_durable(seq));
    }

    #[test]
    fn an_entry_is_in_flight_with_the_request_that_writes_it() {
        let mut disk = two_in_flight();
        assert_eq!(disk.append_in_flight(Index(3)), None);
        assert_eq!(disk.append_in_flight(Index(5)), Some(Seq(1)));
        assert_eq!(disk.append_in_flight(Index(6)), Some(Seq(2)));
        disk.acknowledge(Seq(2)).unwrap();
        assert_eq!(disk.append_in_flight(Index(6)), None);
    }

    #[test]
    fn a_snapshot_replaces_everything_durable_or_in_flight() {
        let mut disk = two_in_flight();
        disk.replace_log(Index(50));
        disk.acknowledge(Seq(2)).unwrap();
        assert_eq!(disk.persisted_index(), Index(50));
        disk.append(Index(51), Index(51));
    }

    #[test]
    #[should_panic(expected = "gap or overlaps")]
    fn an_append_that_does_not_continue_the_disk_is_a_bug() {
        two_in_flight().append(Index(8), Index(8));
    }

    #[test]
    fn the_failure_of_an_append_that_was_truncated_completely_loses_no_entry() {
        let mut disk = two_in_flight();
        disk.truncate(Index(6));
        assert_eq!(disk.fail(Seq(2)), Ok(None));
    }
}
