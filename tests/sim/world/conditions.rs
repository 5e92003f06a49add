//! Checks that a cluster recovers quickly although its machines only half work.
//!
//! The random faults of the other worlds show that a cluster recovers eventually. They allow a minute for
//! that, and so miss an election that takes twenty terms. The worlds here have the default timing of a node,
//! and a seed chooses their lasting conditions: slow disks, a full disk, and a voter that stays switched off.
//! Then all connections close once, which must change nothing, and then the leader fails.

use super::quick_failover::Outage;
use super::{Event, World};
use crate::history::{Operation, Outcome};
use dqlite::internals::config::ELECTION_TIMEOUT_MS;

/// Longest time in which a leader reopens its connections after a proxy has closed them; see
/// `net::reconnect`.
const RECONNECT_US: u64 = 130_000;
/// Largest number of terms in which a failed leader must be replaced.
const TERMS_MAX: u64 = 2;
/// Elections are random, so a rival candidate and a lost vote can coincide in any term. One of this many runs
/// may therefore miss the limits, but by no more than two terms with their election timeouts.
const RUNS_FOR_EACH_UNLUCKY: u64 = 1000;
/// Largest number of consecutive syncs between the failure of a leader and the next commit. Each term needs
/// two, one on the candidate and one on its voters. The others are for the entries that were being written,
/// for the new leader's first entry, and for the write itself, each of which may wait for a running sync.
const SYNCS_MAX: u64 = 2 * TERMS_MAX + 6;
/// Time for the short timers of a failover, and for clocks that run slow. Without quick failover, a silent
/// leader costs election timeouts in addition.
const SHORT_TIMERS_MS: u64 = 1000;

impl World {
    fn highest_term(&self) -> u64 {
        self.nodes.iter().filter_map(|node| Some(node.raft()?.status().term.0)).max().unwrap()
    }

    /// Returns the milliseconds until a new write has been committed.
    fn await_write(&mut self) -> u64 {
        let begin = self.now;
        let mut probe = None;
        while !self.probe_ended(probe, |outcome| outcome == Outcome::Appended) {
            assert!(self.now < begin + 60_000_000, "no write succeeds");
            if let Some((leader, _)) = self.leader()
                && (probe.is_none() || self.probe_ended(probe, |_| true))
            {
                self.next_value += 1;
                probe = Some(self.probe_with(Operation::Append { value: self.next_value }, leader));
            }
            self.pass(5);
        }
        (self.now - begin) / 1000
    }

    /// Closes all connections, as a reloaded proxy does. The messages of the next moment wait for the new
    /// connections.
    fn close_all_connections(&mut self) {
        let reconnect_us = self.random.between(20_000, RECONNECT_US);
        self.lags.iter_mut().for_each(|sender| sender.fill((self.now + reconnect_us, reconnect_us)));
        for peer in 0..self.nodes.len() {
            self.end_connections(peer);
            for node in (0..self.nodes.len()).filter(|node| *node != peer) {
                let delay = self.random.between(50, 3000);
                self.schedule(delay, Event::Unreachable { node, life: self.nodes[node].life, peer });
            }
        }
    }

    /// Ends the process of a server for the rest of the run, and closes its connections.
    fn switch_off(&mut self, node: usize) {
        self.nodes[node].gone = true;
        self.crash(node);
        // A connection delivers its last messages before it ends.
        self.pass(5);
        self.end_connections(node);
    }

    /// Draws the lasting conditions. Without the leader, a majority of the voters stays healthy.
    fn draw_conditions(&mut self) {
        // Messages stay in order, as on TCP. Otherwise the leader would often probe a follower, and a
        // follower that is being probed has no quick failover.
        let delay_us = self.random.between(50, 2000);
        self.settings.delay_us = (delay_us, delay_us);
        let common_us = self.random.between(30_000, 500_000);
        let kind = self.random.between(0, 3);
        for node in 0..self.nodes.len() {
            self.nodes[node].slow_sync_us = match kind {
                0 => None,
                1 => Some(common_us),
                2 => Some(self.random.between(30_000, 500_000)),
                _ => self.random.permille(500).then_some(common_us),
            };
        }
        if self.nodes.len() > 3 {
            let follower = (self.leader_hint + 1) % self.nodes.len();
            match self.random.between(0, 2) {
                0 => self.switch_off(follower),
                1 => self.nodes[follower].full_until = u64::MAX,
                _ => {}
            }
        }
        if self.random.permille(300) {
            // An idle leader sends only heartbeats.
            self.settings.think_us = (5_000_000, 10_000_000);
        }
    }
}

/// Runs one seed. Returns the milliseconds that the recovery took, and a description if the run was unlucky.
/// With `is_traced`, prints the events of that recovery.
fn run(seed: u64, is_traced: bool) -> (u64, Option<String>) {
    let voters = if seed.is_multiple_of(3) { 5 } else { 3 };
    let is_quick = !seed.is_multiple_of(4);
    let mut world = World::without_faults(seed, &vec![is_quick; voters]);
    world.draw_conditions();
    let syncs_ms: Vec<u64> =
        world.nodes.iter().map(|node| node.slow_sync_us.unwrap_or(5000) / 1000).collect();
    let what = format!("SEED={seed}, quick failover {is_quick}, syncs of {syncs_ms:?} ms");
    let term = world.highest_term();
    let pause_ms = world.random.between(2000, 3000);
    world.pass(pause_ms);
    world.close_all_connections();
    world.pass(2000);
    world.await_write();
    assert_eq!(world.highest_term(), term, "{what}: an election although no server has failed");

    let pause_ms = world.random.between(0, 1000);
    world.pass(pause_ms);
    world.trace = is_traced.then(Vec::new);
    let leader = world.leader_hint;
    let is_silent = world.random.permille(500);
    if is_silent {
        world.silence_leader(Outage::Stopped, 100_000);
        world.nodes[leader].gone = true;
    } else {
        world.switch_off(leader);
    }
    let took_ms = world.await_write();
    for line in world.trace.take().unwrap_or_default() {
        println!("{line}");
    }
    let terms = world.highest_term() - term;
    let timeouts_ms = if is_silent && !is_quick { 2 * ELECTION_TIMEOUT_MS * terms } else { 0 };
    let limit_ms = timeouts_ms + SHORT_TIMERS_MS + SYNCS_MAX * syncs_ms.iter().max().unwrap();
    let what = format!("{what}, silent leader {is_silent}: {terms} terms, {took_ms} of {limit_ms} ms");
    assert!(terms <= TERMS_MAX + 2 && took_ms <= limit_ms + 4 * ELECTION_TIMEOUT_MS, "{what}");
    assert_eq!(world.history.check(world.checker.list()), Ok(()), "{what}");
    (took_ms, (terms > TERMS_MAX || took_ms > limit_ms).then_some(what))
}

#[test]
fn a_healthy_leader_stays_and_a_failed_one_is_soon_replaced() {
    let first = crate::number("SEED", 1);
    let runs = crate::number("SIM_CONDITIONS_RUNS", 60);
    let mut unlucky = Vec::new();
    let mut longest_ms = 0;
    for seed in first..first + runs {
        let (took_ms, description) = run(seed, runs == 1);
        longest_ms = longest_ms.max(took_ms);
        unlucky.extend(description);
    }
    println!("{runs} runs, of which the longest recovery took {longest_ms} ms. Unlucky: {unlucky:#?}");
    assert!(unlucky.len() as u64 <= runs / RUNS_FOR_EACH_UNLUCKY, "too many runs have missed the limits");
}
