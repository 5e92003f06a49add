//! Rules for when a process asks for a lease, and for the idle lock. A lease costs messages at every write,
//! an idle lock costs another writer a round trip, and a refusal costs a request.
//!
//! The first read brings a lease, because most requests of a program have several. That ends when writers
//! make such leases useless, and begins again when a lease is used or a read finds nothing new.
//!
//! A firm lock saves each transaction a round trip, but costs other writers seconds if this process is
//! stopped. So it is for a process that is far from the leader, while it commits with hardly a pause.

use std::time::Duration;

use crate::wire::pages::Wants;

/// Number of reads in a row that must have found nothing new, before a process waits for a lease.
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

/// Round trip below which the leader is near, so that the wait for LOCK adds little to a commit.
const NEAR_ROUND_TRIP: Duration = Duration::from_micros(400);
/// Number of answers from which their shortest time counts as the round trip. The first ones are slow,
/// because they bring a lease and pages.
const ANSWERS_MIN: u32 = 10;
/// Time in which one wait for LOCK is negligible, as a multiple of that wait.
const LOCK_WAIT_FACTOR: u32 = 50;
/// Longest wait for LOCK that counts.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(40);
/// Credit for a short burst of commits, which needs no firm lock: that of 5 ms of waits.
const BURST_CREDIT: Duration = Duration::from_millis(250);

/// Recent reads, commits and refusals of one database.
#[derive(Debug, Default)]
pub struct Demand {
    quiet_reads: u32,
    /// Time of the first refusal since the last lease.
    refused_since: Option<Duration>,
    pause_end: Duration,
    unused_leases: u32,
    /// Number of leases in a row that have come with a read, and not saved another one so far.
    wasted_leases: u32,
    /// Time of the last lease or commit.
    active_at: Option<Duration>,
    /// Digest of the state that the last commit has produced.
    written: Option<u64>,
    /// Number of answers of this leader, and the shortest time that one has taken.
    answers: u32,
    round_trip: Duration,
    /// Time by which a wait for LOCK in each commit so far is negligible.
    waits_repaid_at: Duration,
}

impl Demand {
    /// Whether a read that must ask the leader should ask for a lease too.
    pub fn wants_lease_with_read(&self) -> bool {
        self.wasted_leases < UNUSED_LEASES_MAX
    }

    /// Notes a lease that a read has brought. Must follow [`Demand::note_read`].
    pub fn note_lease_with_read(&mut self) {
        self.wasted_leases = self.wasted_leases.saturating_add(1);
    }

    /// Notes that a lease has saved a request.
    pub fn note_use(&mut self) {
        self.wasted_leases = 0;
    }

    /// Notes a read that had to ask the leader. Returns whether the process should send WATCH.
    pub fn note_read(&mut self, found_change: bool, now: Duration) -> bool {
        self.quiet_reads = if found_change { 0 } else { self.quiet_reads.saturating_add(1) };
        if !found_change {
            self.wasted_leases = 0;
        }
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
        let cost = self.far_round_trip().unwrap_or_default() * LOCK_WAIT_FACTOR;
        self.waits_repaid_at = self.waits_repaid_at.clamp(now, now + BURST_CREDIT + cost) + cost;
    }

    /// Notes how long an answer of the leader has taken.
    pub fn note_round_trip(&mut self, time: Duration) {
        self.round_trip = time.min(if self.answers == 0 { LOCK_WAIT_MAX } else { self.round_trip });
        self.answers = self.answers.saturating_add(1);
    }

    /// Returns the round trip to the leader, if that is known to be far.
    pub fn far_round_trip(&self) -> Option<Duration> {
        (self.answers >= ANSWERS_MIN && self.round_trip >= NEAR_ROUND_TRIP).then_some(self.round_trip)
    }

    /// Forgets the round trip, because the next leader may be elsewhere.
    pub fn forget_round_trip(&mut self) {
        self.answers = 0;
    }

    /// Whether the process commits so often that it should not wait for LOCK.
    pub fn needs_firm_lock(&self, now: Duration) -> bool {
        self.waits_repaid_at > now + BURST_CREDIT
    }

    /// Returns what a transaction on the state with this digest should ask for its commit. The idle lock is
    /// for a process that writes twice in a row: where processes take turns, it would only be recalled.
    pub fn wants_for_commit(&self, digest: u64, now: Duration) -> Wants {
        let lease = self.active_at.is_some_and(|at| now < at + ACTIVE_PERIOD);
        let idle_lock = lease && self.written == Some(digest);
        Wants { lease, idle_lock, firm_lock: idle_lock && self.needs_firm_lock(now), ..Wants::default() }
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
    fn reads_bring_leases_unless_writers_end_them_before_they_are_used() {
        for (found_change, is_used, expected) in [(false, false, 9), (true, true, 9), (true, false, 2)] {
            let mut demand = Demand::default();
            let mut leases = 0;
            while leases < 9 && demand.wants_lease_with_read() {
                leases += 1;
                demand.note_read(found_change, Duration::ZERO);
                demand.note_lease_with_read();
                if is_used {
                    demand.note_use();
                }
            }
            assert_eq!(leases, expected);
            demand.note_read(false, Duration::ZERO);
            assert!(demand.wants_lease_with_read());
        }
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
    fn a_firm_lock_is_for_a_far_process_that_would_wait_for_more_than_a_fiftieth_of_its_time() {
        for (wait_us, period_us, commits_without) in
            [(50, 500, 1000), (500, 2000, 11), (10_000, 20_000, 1), (500, 25_000, 1000), (500, 100_000, 1000)]
        {
            let wait = Duration::from_micros(wait_us);
            let mut demand = Demand::default();
            (1..=ANSWERS_MIN).for_each(|factor| demand.note_round_trip(wait * factor));
            let mut now = Duration::ZERO;
            for commits in 0..1000 {
                assert_eq!(demand.needs_firm_lock(now), commits >= commits_without, "{wait:?} {commits}");
                demand.note_write(None, now);
                now += Duration::from_micros(period_us);
            }
            assert!(!demand.needs_firm_lock(now + 100 * wait));
        }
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
