//! Quick failover with the default timing of a node, in worlds that have one chosen fault at a time.

use super::{Event, World};
use crate::random::Random;
use crate::settings::Settings;
use dqlite::internals::config::{ELECTION_TIMEOUT_MS, HEARTBEAT_TIMEOUT_MS, QUICK_TIMEOUT_MS};

/// Way in which a leader goes silent. No connection ends.
#[derive(Debug, Clone, Copy)]
pub(super) enum Outage {
    Stopped,
    CutOff,
    CannotSend,
    CannotReceive,
}

const ALL: [Outage; 4] = [Outage::Stopped, Outage::CutOff, Outage::CannotSend, Outage::CannotReceive];

impl World {
    /// Creates a world with a leader and two clients. `quick` says for each server whether it has quick
    /// failover.
    pub(super) fn without_faults(seed: u64, quick: &[bool]) -> World {
        let mut random = Random::new(seed);
        let settings = Settings {
            nodes: quick.len(),
            plain: vec![false; quick.len()],
            election_ms: ELECTION_TIMEOUT_MS,
            heartbeat_ms: HEARTBEAT_TIMEOUT_MS,
            quick_ms: quick.iter().map(|is_quick| is_quick.then_some(QUICK_TIMEOUT_MS)).collect(),
            sync_us: (500, 5000),
            late: 0,
            // The simulated disk takes election timeouts for some snapshots and old entries.
            threshold: u64::MAX / 8,
            log_memory: 1 << 30,
            think_us: (1000, 40_000),
            clients: 2,
            appends: 500,
            lease_faults: false,
            ..Settings::for_lease_faults(&mut random, 0)
        };
        let mut world = World::with_settings(settings, random, None, false);
        world.await_leader_after(0);
        world.pass(1000);
        world
    }

    /// Lets so many milliseconds pass without random faults.
    pub(super) fn pass(&mut self, duration_ms: u64) {
        let end = self.now + duration_ms * 1000;
        while self.events.peek().is_some_and(|next| next.0.0 <= end) {
            match self.next_event() {
                None | Some(Event::Fault | Event::Suppose { .. } | Event::Recover) => {}
                Some(event) => self.handle_event(event),
            }
            // A busy Raft thread would leave messages until its next event, which is a delay of its own.
            for node in 0..self.nodes.len() {
                if self.is_running(node) {
                    self.go_on(node);
                }
            }
            assert_eq!(self.failure, None);
        }
        self.now = end;
    }

    /// Returns the milliseconds until a leader after the first `leaders` executes transactions.
    pub(super) fn await_leader_after(&mut self, leaders: u64) -> u64 {
        let begin = self.now;
        let is_ready = |world: &World| world.nodes[world.leader_hint].raft().unwrap().is_ready_to_execute();
        while self.summary.leaders == leaders || !is_ready(self) {
            assert!(self.now < begin + 30_000_000, "no leader");
            self.pass(5);
        }
        (self.now - begin) / 1000
    }

    pub(super) fn silence_leader(&mut self, how: Outage, duration_ms: u64) {
        let leader = self.leader_hint;
        let until = self.now + duration_ms * 1000;
        if matches!(how, Outage::Stopped) {
            self.nodes[leader].paused_until = until;
        }
        if matches!(how, Outage::CutOff | Outage::CannotSend) {
            self.blocked[leader].fill(until);
        }
        if matches!(how, Outage::CutOff | Outage::CannotReceive) {
            self.blocked.iter_mut().for_each(|sender| sender[leader] = until);
        }
    }

    /// Lets the leader go silent for longer than an election timeout. Returns the milliseconds without a
    /// leader.
    fn failover_ms(&mut self, how: Outage) -> u64 {
        let former = self.leader_hint;
        self.silence_leader(how, 7000);
        let pause_ms = self.await_leader_after(self.summary.leaders);
        if self.is_running(former) {
            self.pass(100);
            assert!(!self.nodes[former].raft().unwrap().is_ready_to_execute(), "{how:?}: it still leads");
        }
        self.pass(8000);
        pause_ms
    }
}

#[test]
fn a_silent_leader_is_replaced_within_a_second_again_and_again() {
    for (seed, voters) in [(1, 3), (2, 5)] {
        let mut world = World::without_faults(seed, &vec![true; voters]);
        for how in ALL {
            let mut pauses_ms = [(); 5].map(|()| world.failover_ms(how));
            pauses_ms.sort_unstable();
            println!("{voters} voters, {how:?}: {pauses_ms:?}");
            assert!(pauses_ms[2] <= 550 && pauses_ms[4] <= 1000, "{voters} voters, {how:?}: {pauses_ms:?}");
        }
        assert_eq!(world.summary.leaders, 21);
        assert_eq!(world.history.check(world.checker.list()), Ok(()));
    }
}

#[test]
fn one_voter_without_quick_failover_keeps_the_election_timeout_for_all() {
    for seed in 1..=2 {
        let mut world = World::without_faults(seed, &[true, true, true, true, false]);
        for how in ALL {
            world.silence_leader(how, 1000);
            world.pass(4000);
        }
        assert_eq!(world.summary.leaders, 1);
        assert!(world.failover_ms(Outage::Stopped) >= ELECTION_TIMEOUT_MS - HEARTBEAT_TIMEOUT_MS);
    }
}

#[test]
fn slow_disks_and_jitter_cause_no_election() {
    let conditions = [((2_000_000, 2_000_000), (50, 500)), ((500, 5000), (50, 100_000))];
    for (seed, (sync_us, delay_us)) in (1..).zip(conditions) {
        let mut world = World::without_faults(seed, &[true; 3]);
        world.settings.sync_us = sync_us;
        world.settings.delay_us = delay_us;
        let (appends, _) = world.history.successes();
        world.pass(60_000);
        assert_eq!(world.summary.leaders, 1, "syncs of {sync_us:?}, delays of {delay_us:?}");
        assert!(world.history.successes().0 > appends + 5);
    }
}

#[test]
fn leaders_that_stall_again_and_again_cause_at_most_two_elections() {
    for seed in 1..=2 {
        let mut world = World::without_faults(seed, &[true; 3]);
        for stall_ms in (400..2400).step_by(200) {
            world.silence_leader(Outage::Stopped, stall_ms);
            // The memory of a mere delay fades meanwhile.
            world.settings.think_us = (100_000, 1_000_000);
            world.pass(40_000);
        }
        assert!((2..=3).contains(&world.summary.leaders), "{} leaders", world.summary.leaders);
    }
}

#[test]
fn writes_go_on_soon_after_the_whole_network_was_down_for_less_than_an_election_timeout() {
    for (seed, voters, down_ms) in [(1, 2, 500), (2, 2, 2500), (3, 3, 500), (4, 3, 2500)] {
        let mut world = World::without_faults(seed, &vec![true; voters]);
        let until = world.now + down_ms * 1000;
        world.blocked.iter_mut().for_each(|sender| sender.fill(until));
        world.pass(down_ms);
        let pause_ms = world.await_leader_after(1);
        assert!(pause_ms <= 700, "{voters} voters, down for {down_ms} ms: {pause_ms} ms");
    }
}

#[test]
fn a_restarted_cluster_has_a_leader_as_soon_as_after_a_failover_whichever_log_returns_first() {
    for (seed, gap_ms) in (1..).zip([0, 100, 2000, 7000].repeat(2)) {
        let mut world = World::without_faults(seed, &[true; 3]);
        let mut order = [world.leader_hint, (world.leader_hint + 1) % 3];
        // This follower misses entries, so only the leader can win with its vote.
        world.blocked[order[0]][order[1]] = world.now + 60_000_000;
        world.pass(200);
        // A server that is cut off stands for one that is down. The third server never returns.
        world.blocked.iter_mut().for_each(|sender| sender.fill(world.now + 60_000_000));
        order.rotate_left(usize::from(seed > 4));
        world.quick_restart(order[0]);
        world.pass(gap_ms);
        world.quick_restart(order[1]);
        world.blocked[order[0]][order[1]] = 0;
        world.blocked[order[1]][order[0]] = 0;
        let pause_ms = world.await_leader_after(1);
        assert!((170..=600).contains(&pause_ms), "seed {seed}, gap of {gap_ms} ms: {pause_ms} ms");
        assert_eq!(world.history.check(world.checker.list()), Ok(()));
    }
}

#[test]
fn a_restarted_follower_does_not_depose_a_leader_that_cannot_reach_it_yet() {
    let mut world = World::without_faults(1, &[true; 3]);
    let follower = (world.leader_hint + 1) % 3;
    world.blocked[world.leader_hint][follower] = world.now + 1_000_000;
    world.quick_restart(follower);
    world.pass(4000);
    assert_eq!(world.summary.leaders, 1);
}
