//! Rules for when a process asks for a lease, and for the idle lock. A lease costs messages at every write,
//! an idle lock costs another writer a round trip, and a refusal costs a request.

use std::time::Duration;

use crate::wire::pages::Wants;

/// Number of reads in a row that must have found nothing new.
const QUIET_READS: u32 = 4;
/// Shortest pause after a refusal.
const PAUSE_MIN: Duration = Duration::from_micros(200);
/// Longest pause after a refusal, which a process reaches if the leader has turned leases off.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Number of unused leases in a row after which a process asks for no further one. Between two quick writes,
/// a busy reader may not get a processor.
const UNUSED_LEASES_MAX: u32 = 2;
/// Time after a lease or a commit in which the process asks for a lease with its next commit.
const ACTIVE_PERIOD: Duration = Duration::from_secs(2);

/// Recent reads, commits and refusals of one database.
#[derive(Debug, Default)]
pub struct Demand {
    quiet_reads: u32,
    /// Time of the first refusal since the last lease.
    refused_since: Option<Duration>,
    pause_end: Duration,
    unused_leases: u32,
    /// Time of the last lease or commit.
    active_at: Option<Duration>,
    /// Digest of the state that the last commit has produced.
    written: Option<u64>,
}

impl Demand {
    /// Notes a read that had to ask the leader. Returns whether the process should ask for a lease.
    pub fn note_read(&mut self, found_change: bool, now: Duration) -> bool {
        self.quiet_reads = if found_change { 0 } else { self.quiet_reads.saturating_add(1) };
        self.quiet_reads >= QUIET_READS && now >= self.pause_end
    }

    /// Notes the answer to a request for a lease. The pause after a refusal is a quarter of the time for
    /// which they last.
    pub fn note_answer(&mut self, is_granted: bool, now: Duration) {
        self.quiet_reads = 0;
        if is_granted {
            self.refused_since = None;
            self.active_at = Some(now);
        } else {
            let since = *self.refused_since.get_or_insert(now);
            self.pause_end = now + (now.saturating_sub(since) / 4).clamp(PAUSE_MIN, PAUSE_MAX);
        }
    }

    /// Notes the recall of a lease. Returns whether the process should ask for the next one.
    pub fn note_recall(&mut self, was_used: bool, has_idle_lock: bool) -> bool {
        self.unused_leases = if was_used { 0 } else { self.unused_leases.saturating_add(1) };
        has_idle_lock || self.unused_leases < UNUSED_LEASES_MAX
    }

    /// Notes a commit of this process, and the digest after it if that is known.
    pub fn note_write(&mut self, digest: Option<u64>, now: Duration) {
        self.quiet_reads = 0;
        self.active_at = Some(now);
        self.written = digest;
    }

    /// Returns what a transaction on the state with this digest should ask for its commit. The idle lock is
    /// for a process that writes twice in a row: where processes take turns, it would only be recalled.
    pub fn wants_for_commit(&self, digest: u64, now: Duration) -> Wants {
        let lease = self.active_at.is_some_and(|at| now < at + ACTIVE_PERIOD);
        Wants { lease, idle_lock: lease && self.written == Some(digest), ..Wants::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fourth_quiet_read_in_a_row_asks() {
        let mut demand = Demand::default();
        let changes = [false, false, false, true, false, false, false, false];
        let asks = changes.map(|found_change| demand.note_read(found_change, Duration::ZERO));
        assert_eq!(asks, [false, false, false, false, false, false, false, true]);
    }

    #[test]
    fn only_a_process_that_writes_twice_in_a_row_asks_for_the_idle_lock() {
        let mut demand = Demand::default();
        let wanted = |demand: &Demand, digest, now| {
            let wants = demand.wants_for_commit(digest, now);
            (wants.lease, wants.idle_lock)
        };
        assert_eq!(wanted(&demand, 7, Duration::ZERO), (false, false));
        demand.note_write(Some(7), Duration::ZERO);
        assert_eq!(wanted(&demand, 7, Duration::ZERO), (true, true));
        assert_eq!(wanted(&demand, 8, Duration::ZERO), (true, false));
        assert_eq!(wanted(&demand, 7, ACTIVE_PERIOD), (false, false));
    }

    #[test]
    fn a_leader_without_leases_gets_ten_requests_a_second() {
        let mut demand = Demand::default();
        let mut requests = 0;
        for now in (0..2_000_000).step_by(50).map(Duration::from_micros) {
            if demand.note_read(false, now) {
                demand.note_answer(false, now);
                requests += u32::from(now.as_secs() == 1);
            }
        }
        assert_eq!(requests, 10);
    }
}
