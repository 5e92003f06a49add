use super::*;
use crate::node::roles::rules::{CheckedServer, RoleChange, RoleMetadata, RoleStep, Targets, next_step};
use crate::raft::RaftRole;
use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng};

const S1: ServerId = ServerId(1);
const S2: ServerId = ServerId(2);
const ALWAYS: Option<u64> = Some(u64::MAX);
const HOUR_MS: u64 = 60 * 60 * 1000;

#[test]
fn the_wait_doubles_with_each_move_up_to_its_limit_and_is_forgotten() {
    let mut history = RoleHistory::default();
    let mut now_ms = 0;
    for wait_s in [10, 20, 40, 80, 160, 320, 640, 1280, 2560, 2560] {
        assert_eq!(history.fitness(S1, ALWAYS, now_ms + wait_s * 1000 - 1).may_lead, now_ms == 0);
        now_ms += wait_s * 1000;
        assert!(!history.fitness(S1, Some(wait_s * 1000 - 1), now_ms).may_lead, "{wait_s}");
        assert!(history.fitness(S1, Some(wait_s * 1000), now_ms).may_lead, "{wait_s}");
        history.note_move(S1, EventTopic::Leadership, now_ms);
        history.note_move(S1, EventTopic::Vote, now_ms);
    }
    let fitness = history.fitness(S1, ALWAYS, now_ms + SPREAD_WAIT_MAX_MS);
    assert!(fitness.may_vote_for_spread && !fitness.may_vote_for_weight);
    assert!(history.fitness(S2, Some(LEADER_STEADY_MS), now_ms).may_lead, "another node");
    assert!(history.fitness(S1, Some(LEADER_STEADY_MS), now_ms + BACKOFF_FORGOTTEN_MS).may_lead);
    assert_eq!(history.fitness(S2, None, now_ms), Fitness::default());
}

#[test]
fn a_transfer_and_a_drain_hold_for_their_time_on_a_node_with_another_clock() {
    let mut recorder = RoleHistory::default();
    recorder.note_transfer(S1, Some(S2), 5 * HOUR_MS);
    recorder.note_drain(ServerId(3), 5 * HOUR_MS);
    // The events are older than the clock of the second node.
    let mut history = RoleHistory::default();
    history.merge(recorder.encode(5 * HOUR_MS + 1000), 0);
    for (now_ms, holds) in [(OPERATOR_HOLD_MS - 1001, true), (OPERATOR_HOLD_MS - 1000, false)] {
        let [from, to, drained] = [1, 2, 3].map(|id| history.fitness(ServerId(id), ALWAYS, now_ms));
        assert_eq!([!from.may_lead, to.is_chosen_leader], [holds; 2]);
        assert_eq!([!drained.may_lead, !drained.may_vote_for_weight], [holds; 2]);
        assert!(from.may_vote_for_weight && drained.may_vote_for_spread);
    }
    // A transfer in the other direction replaces both holds, and the old events do not come back.
    history.note_transfer(S2, Some(S1), 1000);
    history.merge(recorder.encode(5 * HOUR_MS + 2000), 1000);
    assert!(history.fitness(S1, ALWAYS, 1000).may_lead && !history.fitness(S2, ALWAYS, 1000).may_lead);
}

#[test]
fn a_slow_network_does_not_keep_an_event_alive() {
    let mut histories = [RoleHistory::default(), RoleHistory::default()];
    histories[0].note_drain(S1, 0);
    for second in 0..OPERATOR_HOLD_MS / 1000 + 2 {
        let sender = second as usize % 2;
        let sent = histories[sender].encode(second * 1000);
        histories[1 - sender].merge(sent, second * 1000 + 1000);
    }
    assert!(histories.iter().all(|history| history.fitness(S1, ALWAYS, OPERATOR_HOLD_MS + 1000).may_lead));
}

#[test]
fn a_malformed_or_huge_history_is_harmless() {
    let mut history = RoleHistory::default();
    let mut encoded = Vec::new();
    for id in 0..3 * EVENTS_MAX as u64 {
        for word in [id, id % 7, u64::MAX, u64::MAX, if id % 2 == 0 { 0 } else { u64::MAX }] {
            encoded.put_u64_le(word);
        }
    }
    encoded.extend([1; 13]);
    history.merge(encoded.into(), 5);
    assert_eq!(history.0.len(), EVENTS_MAX);
    history.note_move(S2, EventTopic::Leadership, 5);
    assert!(!history.fitness(S2, ALWAYS, 6).may_lead);
    history.merge(Bytes::new(), 5 + BACKOFF_FORGOTTEN_MS);
    assert_eq!(history, RoleHistory::default());
}

/// A node of [`SimulatedCluster`].
struct SimulatedNode {
    metadata: RoleMetadata,
    role: RaftRole,
    /// The second at which the node runs again, or has last started.
    starts_at: u64,
    history: RoleHistory,
    /// The seconds at which the leader has moved a vote or the leadership to this node.
    moves: [Vec<u64>; 2],
}

/// Runs the rules and the histories of a cluster in steps of one second. Changes take effect at once.
struct SimulatedCluster {
    nodes: Vec<SimulatedNode>,
    leader: usize,
    ready: ReadyTimes,
}

impl SimulatedCluster {
    fn new(rng: &mut TestRng) -> SimulatedCluster {
        let node = |position| SimulatedNode {
            metadata: RoleMetadata { failure_domain: rng.next_u64() % 3, weight: rng.next_u64() % 4 },
            role: if position < 3 { RaftRole::Voter } else { RaftRole::Standby },
            starts_at: 0,
            history: RoleHistory::default(),
            moves: Default::default(),
        };
        SimulatedCluster { nodes: (0..5).map(node).collect(), leader: 0, ready: ReadyTimes::default() }
    }

    /// Stops a node until the second `until`. The node forgets its history, and another voter may be elected.
    fn crash(&mut self, position: usize, until: u64, rng: &mut TestRng) {
        self.nodes[position].starts_at = until;
        self.nodes[position].history = RoleHistory::default();
        while self.leader == position || self.nodes[self.leader].role != RaftRole::Voter {
            self.leader = rng.next_u64() as usize % self.nodes.len();
            self.ready = ReadyTimes::default();
        }
    }

    /// Runs a health check and one step of the leader. Returns whether there was something to do.
    fn round(&mut self, second: u64) -> bool {
        let now_ms = second * 1000;
        let mut history = self.nodes[self.leader].history.clone();
        let mut members = Vec::new();
        for (id, node) in (0..).map(ServerId).zip(&mut self.nodes) {
            let online = (node.starts_at <= second).then_some(node.metadata);
            if online.is_some() && node.history != history {
                node.history.merge(history.encode(now_ms), now_ms);
                history.merge(node.history.encode(now_ms), now_ms);
            }
            members.push(CheckedServer { id, role: node.role, online });
        }
        self.ready.observe(members.iter().filter(|m| m.online.is_some()).map(|m| m.id), now_ms);
        let fitness = |m: &CheckedServer| history.fitness(m.id, self.ready.ready_ms(m.id, now_ms), now_ms);
        let fitness: Vec<Fitness> = members.iter().map(fitness).collect();
        let step = next_step(&members, &fitness, Targets { voters: 3, standbys: 2 }, members[self.leader].id);
        let old_leader = self.leader;
        if let Some(RoleStep::Required(change) | RoleStep::Rebalance(change)) = step {
            self.nodes[change.id.0 as usize].role = change.role;
        }
        if let Some(
            RoleStep::Rebalance(RoleChange { id, role: RaftRole::Voter }) | RoleStep::ReplaceLeader(id),
        ) = step
        {
            history.note_move(id, EventTopic::Vote, now_ms);
            self.nodes[id.0 as usize].role = RaftRole::Voter;
            self.nodes[id.0 as usize].moves[0].push(second);
        }
        if let Some(RoleStep::Transfer(id) | RoleStep::ReplaceLeader(id)) = step {
            history.note_move(id, EventTopic::Leadership, now_ms);
            self.nodes[id.0 as usize].moves[1].push(second);
            self.leader = id.0 as usize;
            self.ready = ReadyTimes::default();
        }
        self.nodes[old_leader].history = history;
        step.is_some()
    }
}

/// Returns the largest number of `moves` in any two hours.
fn most_in_two_hours(moves: &[u64]) -> usize {
    let from = |first: &u64| moves.iter().filter(|second| (*first..first + 7200).contains(second)).count();
    moves.iter().map(from).max().unwrap_or(0)
}

/// For three hours, the leader crashes soon after each transfer, and other nodes crash at random.
#[test]
fn nodes_that_keep_failing_get_a_bounded_number_of_transfers_and_votes() {
    const FAULTS_END: u64 = 3 * 3600;
    let mut most_transfers = 0;
    for seed in 0..12 {
        let rng = &mut TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        let mut cluster = SimulatedCluster::new(rng);
        let seconds_between_crashes = [20, 200, 5000][usize::from(seed % 3)];
        let mut calm_from = 0;
        for second in 0..FAULTS_END {
            if cluster.round(second) {
                calm_from = calm_from.max(second + 1);
            }
            let last_transfer = cluster.nodes[cluster.leader].moves[1].last();
            let has_just_got_it = last_transfer.is_some_and(|at| second < at + 10);
            let victim = match rng.next_u64() % seconds_between_crashes {
                0 => rng.next_u64() as usize % cluster.nodes.len(),
                _ if has_just_got_it => cluster.leader,
                _ => continue,
            };
            // One node fails at a time, so that the cluster keeps its quorum.
            if second >= calm_from {
                calm_from = second + 2 + rng.next_u64() % 10;
                cluster.crash(victim, calm_from, rng);
            }
        }
        for node in &cluster.nodes {
            let [votes, transfers] = node.moves.each_ref().map(|moves| most_in_two_hours(moves));
            assert!(transfers <= 9 && votes <= 28, "seed {seed}: {:?}", node.moves);
            most_transfers = most_transfers.max(transfers);
        }
        // Without further faults, the backoff ends, and the lightest voter leads.
        for second in (FAULTS_END..FAULTS_END + 3 * BACKOFF_WAIT_MAX_MS / 1000).step_by(10) {
            cluster.round(second);
        }
        let voters = cluster.nodes.iter().filter(|node| node.role == RaftRole::Voter);
        let lightest = voters.map(|node| node.metadata.weight).min();
        assert_eq!(Some(cluster.nodes[cluster.leader].metadata.weight), lightest, "seed {seed}");
    }
    assert!(most_transfers >= 8, "the faults have caused only {most_transfers} transfers");
}
