//! Decides when it pays for a [page client] to ask the leader for a [read lease], or to keep the write lock
//! between transactions.
//!
//! A page client runs its own SQLite on database pages from the cluster. Normally it asks the leader before
//! each transaction whether its cached pages are current. Before it writes, it also asks for the database's
//! write lock, with the request LOCK. The leader offers three optimisations for these requests, but each of
//! them can delay other clients. [`LeasePolicy`] watches the recent reads and commits of this process, and
//! asks for an optimisation only while it helps. These are heuristics: no decision here affects correctness.
//!
//! # Read lease
//!
//! A read lease is the leader's promise that the database will not change for a short time. While the lease
//! lasts, transactions begin without a request. But if another client wants to commit, the leader must first
//! ask for the lease back, which delays that commit.
//!
//! A process asks for a lease with its first read, because more reads usually follow. If two leases in a row
//! end before any transaction has used them, the process stops asking. It starts again when a read finds that
//! nobody has written since the previous read.
//!
//! # Idle lock
//!
//! Normally LOCK ends the process's read lease, so during a write transaction the process's other threads
//! must ask the leader before each read. To avoid that, a lease can include the write lock, which the process
//! then keeps between its transactions. With this *[idle lock]*, the lease continues during a write
//! transaction, and the transaction does not queue behind other writers.
//!
//! But any other writer must wait while the leader asks for the lock back. So the process asks for the idle
//! lock only when it writes twice in a row, with no other writer in between.
//!
//! A process with an idle lock still sends LOCK at the start of each write transaction. The leader frees an
//! unused idle lock when the lease expires, and LOCK tells the leader that the lock is now in use. The
//! transaction must wait for the response, because LOCK might reach the leader after the expiry.
//!
//! # Firm lock
//!
//! A *firm lock* is an idle lock that the leader keeps for up to 10 s after the lease has expired. A delayed
//! LOCK then still arrives in time, so the transaction need not wait for the response. But if the process
//! hangs, other writers are blocked for those 10 s. So the process asks for a firm lock only if the round
//! trip to the leader takes at least 0.4 ms, and if the process would otherwise spend more than 2% of the
//! elapsed time waiting for LOCK.
//!
//! For example, suppose that the round trip takes 1 ms. A process that commits every 100 ms waits for 1% of
//! the time, and never asks for a firm lock. A process that commits every 5 ms waits for 20% of the time, and
//! asks for a firm lock after its first few commits.
//!
//! [idle lock]: ../../../../docs/internals/glossary.md#idle-lock
//! [page client]: ../../../../docs/internals/glossary.md#page-client
//! [read lease]: ../../../../docs/internals/glossary.md#read-lease

use std::time::Duration;

use crate::wire::pages::Wants;

/// Number of consecutive reads that must find the database unchanged before the process sends WATCH, which
/// waits for a lease.
const QUIET_READS: u32 = 4;
/// Minimum backoff after the leader has refused a lease.
const PAUSE_MIN: Duration = Duration::from_micros(200);
/// Maximum backoff after a refused lease. A process reaches it if leases are turned off on the leader.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Number of consecutive unused leases after which the process stops asking for leases. One unused lease
/// proves little, because a busy reader may not be scheduled between two quick writes.
const UNUSED_LEASES_MAX: u32 = 2;
/// Time after a lease or a commit during which the process asks for a lease with its next commit.
const ACTIVE_PERIOD: Duration = Duration::from_secs(2);

/// Round trip below which the leader counts as near, so that the wait for LOCK adds little to a commit.
const NEAR_ROUND_TRIP: Duration = Duration::from_micros(400);
/// Number of responses that are needed before their shortest time counts as the round trip. The first
/// responses are slow, because they carry a lease and pages.
const ANSWERS_MIN: u32 = 10;
/// A wait for LOCK is negligible if it happens at most once in a period this many times as long as the wait.
const LOCK_WAIT_FACTOR: u32 = 50;
/// Upper bound on the round trip that is used in the decision about a firm lock.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(40);
/// Allowance for a short burst of commits, which needs no firm lock. It corresponds to 5 ms of waiting for
/// LOCK.
const BURST_CREDIT: Duration = Duration::from_millis(250);

/// Statistics about a process's recent reads, commits and refused leases on one database.
#[derive(Debug, Default)]
pub struct LeasePolicy {
    quiet_reads: u32,
    /// Time of the first refusal since the last granted lease.
    refused_since: Option<Duration>,
    pause_end: Duration,
    unused_leases: u32,
    /// Number of consecutive leases that came with a read and have not saved a later request.
    wasted_leases: u32,
    /// Time of the last lease or commit.
    active_at: Option<Duration>,
    /// Digest of the state that this process's last commit produced.
    written: Option<u64>,
    /// Number of responses from the current leader. `round_trip` is the shortest time that one of them took.
    answers: u32,
    round_trip: Duration,
    /// Time at which the debt from the waits for LOCK is paid off. Each commit adds [`LOCK_WAIT_FACTOR`]
    /// round trips.
    waits_repaid_at: Duration,
}

impl LeasePolicy {
    /// Returns whether a read that must ask the leader anyway should also ask for a lease.
    ///
    /// Returns `false` after `UNUSED_LEASES_MAX` leases in a row have saved no request. The result becomes
    /// `true` again when a lease is used, or when a read finds the database unchanged.
    pub fn wants_lease_with_read(&self) -> bool {
        self.wasted_leases < UNUSED_LEASES_MAX
    }

    /// Records that the response to a read came with a lease. Must be called after
    /// [`LeasePolicy::note_read`].
    pub fn note_lease_with_read(&mut self) {
        self.wasted_leases = self.wasted_leases.saturating_add(1);
    }

    /// Records that a lease has saved a request.
    pub fn note_use(&mut self) {
        self.wasted_leases = 0;
    }

    /// Records a read that had to ask the leader. Returns whether the process should now ask for a lease with
    /// WATCH.
    pub fn note_read(&mut self, found_change: bool, now: Duration) -> bool {
        self.quiet_reads = if found_change { 0 } else { self.quiet_reads.saturating_add(1) };
        if !found_change {
            self.wasted_leases = 0;
        }
        self.quiet_reads >= QUIET_READS && now >= self.pause_end
    }

    /// Records the response to a request for a lease. After a refusal, the process backs off for a quarter of
    /// the time for which the refusals have lasted so far.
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

    /// Records that the leader has asked for a lease back. Returns whether the process should ask for the
    /// next lease.
    pub fn note_recall(&mut self, was_used: bool, has_idle_lock: bool) -> bool {
        self.unused_leases = if was_used { 0 } else { self.unused_leases.saturating_add(1) };
        has_idle_lock || self.unused_leases < UNUSED_LEASES_MAX
    }

    /// Records a commit of this process. `digest` is that of the resulting state, if it is known.
    pub fn note_write(&mut self, digest: Option<u64>, now: Duration) {
        self.quiet_reads = 0;
        self.active_at = Some(now);
        self.written = digest;
        let cost = self.far_round_trip().unwrap_or_default() * LOCK_WAIT_FACTOR;
        self.waits_repaid_at = self.waits_repaid_at.clamp(now, now + BURST_CREDIT + cost) + cost;
    }

    /// Records how long the leader took to respond to a request.
    pub fn note_round_trip(&mut self, time: Duration) {
        self.round_trip = time.min(if self.answers == 0 { LOCK_WAIT_MAX } else { self.round_trip });
        self.answers = self.answers.saturating_add(1);
    }

    /// Returns the round trip to the leader if the leader is known to be far away, and `None` otherwise.
    pub fn far_round_trip(&self) -> Option<Duration> {
        (self.answers >= ANSWERS_MIN && self.round_trip >= NEAR_ROUND_TRIP).then_some(self.round_trip)
    }

    /// Discards the measured round trip, because the next leader may be at a different distance.
    pub fn forget_round_trip(&mut self) {
        self.answers = 0;
    }

    /// Returns whether the process commits so often that it should ask for a firm lock, with which it need
    /// not wait for LOCK.
    ///
    /// The waits for LOCK are measured with a leaky bucket. Each commit adds `LOCK_WAIT_FACTOR` round trips
    /// to a debt, which shrinks by the time that passes. A firm lock is needed while the debt exceeds
    /// `BURST_CREDIT`. For example, with a round trip of 1 ms, each commit adds 50 ms. With a commit every
    /// 100 ms, the debt is always paid off before the next commit. With a commit every 5 ms, the debt is 275
    /// ms after the sixth commit, which exceeds the 250 ms of `BURST_CREDIT`.
    pub fn needs_firm_lock(&self, now: Duration) -> bool {
        self.waits_repaid_at > now + BURST_CREDIT
    }

    /// Returns what a write transaction on the state with this `digest` should ask to receive with the
    /// response to its commit.
    ///
    /// The transaction asks for the idle lock only if this process has also made the previous commit. If
    /// processes take turns at writing, the leader would just have to ask for the lock back each time.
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
        let mut demand = LeasePolicy::default();
        let changes = [false, false, false, true, false, false, false, false];
        let asks = changes.map(|found_change| demand.note_read(found_change, Duration::ZERO));
        assert_eq!(asks, [false, false, false, false, false, false, false, true]);
    }

    #[test]
    fn reads_bring_leases_unless_writers_end_them_before_they_are_used() {
        for (found_change, is_used, expected) in [(false, false, 9), (true, true, 9), (true, false, 2)] {
            let mut demand = LeasePolicy::default();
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
        let mut demand = LeasePolicy::default();
        let wanted = |demand: &LeasePolicy, digest, now| {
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
            let mut demand = LeasePolicy::default();
            for factor in 1..=ANSWERS_MIN {
                demand.note_round_trip(wait * factor);
            }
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
        let mut demand = LeasePolicy::default();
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
