//! Quick failover: replaces a leader that has vanished without closing its connections, long before the
//! election timeout. Part of the core.
//!
//! Servers with [`Options::quick_timeout_ms`](super::Options::quick_timeout_ms) say so in their answers
//! ([`Features`](super::message::Features)), and a leader with that option sends these voters a *pulse*: four
//! heartbeats in the shortest timeout, also between entries. Heartbeats are answered without the disk, so a
//! slow one is no silence. The leader is *quick*, and [says so](super::types::Stamp::quick), if a quorum of
//! the voters has the option and none has answered without it.
//!
//! * **A follower** that hears nothing of a quick leader for its timeout raises an *alarm*: it acts as if the
//!   connection had ended. So it keeps its promises, and the proofs in [`lease`](super::lease) and
//!   [`read_leases`](super::read_leases) depend on nothing here.
//! * **A leader** that no quorum answers falls silent after a third of its timeout, and steps down after all
//!   of it. Its messages may still arrive, and would keep the followers from electing another one.
//! * **The timeout** is twice the longest silence that the server remembers, at least the option and at most
//!   the election timeout. A silence is remembered if it ends within an election timeout, which would have
//!   tolerated it. One that has cost a leadership is a *false alarm*: it counts three times, and fades much
//!   more slowly. With the default settings, two of them raise the timeout from 0.3 s to at least 2.7 s.
//! * **Large entries** keep the Raft threads busy, and a full disk queue keeps them from reading messages. So
//!   a leader is not quick while it has a large backlog.

use super::leader::Leader;
use super::message::{Message, RequestVote};
use super::output::Outputs;
use super::progress::Progress;
use super::types::{ServerId, Term, Time};
use super::{Raft, StateData};
use crate::config::QUICK_BACKLOG_BYTES_MAX;

/// Number of pulses in the shortest timeout.
const PULSES_PER_TIMEOUT: u64 = 4;
/// Ratio of the timeout to the longest silence.
const DELAY_FACTOR: u64 = 2;
/// Ratio of the timeout to the longest silence that was a false alarm.
const FALSE_ALARM_FACTOR: u64 = 3;
/// Half-life of the memory of a silence, in election timeouts: 30 seconds by default.
const DELAY_HALF_LIFE: u64 = 10;
/// Half-life of the memory of a false alarm, in election timeouts: 10 minutes by default.
const FALSE_ALARM_HALF_LIFE: u64 = 200;
/// Speed at which a leader expects its backlog to reach the followers, in bytes per millisecond. The end of a
/// long message waits in the buffers of the network, where its progress does not show.
const BACKLOG_BYTES_PER_MS: u64 = 4096;

/// Longest of some silences, which is halved after each half-life.
#[derive(Debug, Clone, Copy, Default)]
struct LongestSilence {
    silence_ms: u64,
    halves_at: Time,
    half_life_ms: u64,
}

impl LongestSilence {
    fn at(&self, now: Time) -> u64 {
        let Some(since_ms) = now.0.checked_sub(self.halves_at.0) else { return self.silence_ms };
        let halvings = 1 + since_ms / self.half_life_ms.max(1);
        self.silence_ms >> halvings.min(63)
    }

    fn note(&mut self, silence_ms: u64, now: Time, half_life_ms: u64) {
        if silence_ms >= self.at(now) {
            *self = LongestSilence { silence_ms, halves_at: Time(now.0 + half_life_ms), half_life_ms };
        }
    }
}

/// Silence that has outlasted the timeout.
#[derive(Debug, Clone, Copy)]
struct Alarm {
    /// Silent leader; `None` if this server has led, and its voters were silent.
    leader: Option<ServerId>,
    term: Term,
    since: Time,
}

/// Experience of a server with silences, which outlasts terms and states.
#[derive(Debug, Clone, Default)]
pub struct Suspicion {
    delays: LongestSilence,
    false_alarms: LongestSilence,
    /// Last alarm, until it is known whether it was false.
    alarm: Option<Alarm>,
}

/// Wait of a follower for the next message of a quick leader.
#[derive(Debug, Clone, Copy)]
pub struct LeaderSilence {
    since: Time,
    pub alarm_at: Time,
    /// Whether the alarm was postponed after a pause of the process.
    is_postponed: bool,
}

/// Pulse of a leader.
#[derive(Debug, Clone, Default)]
pub struct Pulse {
    pub is_quick: bool,
    /// Time of the last pulse, also if it was not sent because the leader has fallen silent.
    last: Time,
    /// Time of the first pulse since which no quorum was heard.
    unanswered_since: Option<Time>,
    /// Time before which the leader is not quick because of a large backlog.
    slow_until: Time,
}

impl Raft {
    /// Returns the silence after which this server raises an alarm, in milliseconds.
    fn suspicion_timeout_ms(&self) -> u64 {
        let Suspicion { delays, false_alarms, .. } = &self.suspicion;
        let adapted_ms =
            (DELAY_FACTOR * delays.at(self.now)).max(FALSE_ALARM_FACTOR * false_alarms.at(self.now));
        let shortest_ms = self.options.quick_timeout_ms.unwrap_or(u64::MAX);
        adapted_ms.max(shortest_ms).min(self.options.election_timeout_ms)
    }

    fn pulse_ms(&self) -> u64 {
        (self.options.quick_timeout_ms.unwrap_or(0) / PULSES_PER_TIMEOUT).max(1)
    }

    /// Remembers a silence that ends now, unless it was an outage.
    fn note_silence(&mut self, silence_ms: u64, has_cost_leadership: bool) {
        let election_ms = self.options.election_timeout_ms;
        let Suspicion { delays, false_alarms, .. } = &mut self.suspicion;
        match has_cost_leadership {
            _ if silence_ms >= election_ms => {}
            true => false_alarms.note(silence_ms, self.now, FALSE_ALARM_HALF_LIFE * election_ms),
            false => delays.note(silence_ms, self.now, DELAY_HALF_LIFE * election_ms),
        }
    }

    /// Whether an alarm was raised, and an ordinary election would not have begun yet.
    pub(super) fn is_alarmed(&self) -> bool {
        let election_ms = self.options.election_timeout_ms;
        self.suspicion.alarm.is_some_and(|alarm| self.now.0 < alarm.since.0 + election_ms)
    }

    /// Learns from a message, before it is handled, whether the last alarm was false.
    pub(super) fn review_alarm(&mut self, from: ServerId, message: &Message) {
        self.note_own_pause();
        let Some(Alarm { leader, term, since }) = self.suspicion.alarm else { return };
        let ends_silence = match message {
            Message::AppendEntries(_) => leader == Some(from),
            Message::AppendEntriesResult(result) if leader.is_none() => {
                result.term == term && self.configurations.current().is_voter(from)
            }
            Message::AppendEntriesResult(_) => leader == Some(from),
            _ => false,
        };
        if ends_silence {
            self.suspicion.alarm = None;
            self.note_silence(self.now.0 - since.0, leader.is_none() || self.term > term);
        }
    }

    /// Whether this server should campaign at once because of a pre-vote that it refuses. After an alarm, it
    /// may be the only one that can be elected.
    pub(super) fn is_better_candidate(&self, request: &RequestVote) -> bool {
        self.is_alarmed() && !self.log_is_up_to_date(request)
    }

    // ---- follower ----

    /// Ends the silence of the leader, and begins the next one if the leader `is_quick`. `None` stands for a
    /// sign of life that does not tell.
    pub(super) fn watch_leader(&mut self, is_quick: Option<bool>) {
        let StateData::Follower(follower) = &mut self.state else { return };
        let ended = follower.silence.take();
        if let Some(LeaderSilence { since, .. }) = ended {
            self.note_silence(self.now.0 - since.0, false);
        }
        if self.options.quick_timeout_ms.is_none() || !is_quick.unwrap_or(ended.is_some()) {
            return;
        }
        let alarm_at = Time(self.now.0 + self.suspicion_timeout_ms());
        if let StateData::Follower(follower) = &mut self.state {
            follower.silence = Some(LeaderSilence { since: self.now, alarm_at, is_postponed: false });
        }
    }

    /// Raises the alarm of a follower if it is time.
    pub(super) fn suspicion_tick(&mut self) {
        let pulse_ms = self.pulse_ms();
        let StateData::Follower(follower) = &mut self.state else { return };
        let (Some(silence), Some(leader)) = (&mut follower.silence, &follower.leader) else { return };
        if self.now < silence.alarm_at {
            return;
        }
        // After a pause of the process, messages wait to be read. They get the time of one pulse, once.
        let is_late = self.now.0 > silence.alarm_at.0 + pulse_ms / 2;
        if is_late && !std::mem::replace(&mut silence.is_postponed, true) {
            silence.alarm_at = Time(self.now.0 + pulse_ms);
            return;
        }
        let id = leader.id;
        self.suspicion.alarm = Some(Alarm { leader: Some(id), term: self.term, since: silence.since });
        self.connection_lost(id);
    }

    // ---- leader ----

    /// Returns the records of the other voters.
    fn other_voters<'a>(&'a self, leader: &'a Leader) -> impl Iterator<Item = (ServerId, &'a Progress)> {
        let voters = self.configurations.current().voters();
        voters.filter_map(|voter| Some((voter.id, leader.progress.get(&voter.id)?)))
    }

    /// Whether this server and the other voters with a property are a quorum.
    fn is_quorum(&self, leader: &Leader, has_property: impl Fn(&Progress) -> bool) -> bool {
        let configuration = self.configurations.current();
        let others = self.other_voters(leader).filter(|(_, voter)| has_property(voter)).count();
        others + usize::from(configuration.is_voter(self.options.id)) >= configuration.quorum()
    }

    /// Returns the time of the next pulse, if there is one.
    pub(super) fn pulse_deadline(&self, leader: &Leader) -> Option<Time> {
        self.options.quick_timeout_ms?;
        let is_wanted = || self.other_voters(leader).any(|(_, voter)| voter.wants_pulse == Some(true));
        let due = Time(leader.pulse.last.0 + self.pulse_ms()).max(self.now);
        (leader.pulse.is_quick || is_wanted()).then_some(due)
    }

    /// Sends the pulse if it is time, or steps down if no quorum has answered for the timeout.
    pub(super) fn pulse_tick(&mut self, out: &mut Outputs) {
        self.note_own_pause();
        let StateData::Leader(leader) = &self.state else { return };
        if self.pulse_deadline(leader).is_none_or(|deadline| self.now < deadline) {
            return;
        }
        let settled = self.commit_index.min(self.persistence.persisted_index());
        let backlog_bytes = self.log.size_between(settled, self.log.last_index());
        self.note_backlog(backlog_bytes);
        let limit_ms = self.suspicion_timeout_ms() + backlog_bytes / BACKLOG_BYTES_PER_MS;
        let StateData::Leader(leader) = &self.state else { return };
        let wanting = self.other_voters(leader).filter(|(_, voter)| voter.wants_pulse == Some(true));
        let receivers: Vec<ServerId> = wanting.map(|(id, _)| id).collect();
        let is_quick = self.now >= leader.pulse.slow_until
            && !receivers.is_empty()
            && self.is_quorum(leader, |voter| voter.wants_pulse == Some(true))
            && self.other_voters(leader).all(|(_, voter)| voter.wants_pulse != Some(false));
        let since = leader.pulse.unanswered_since.unwrap_or(self.now);
        if is_quick && self.now.0 >= since.0 + limit_ms {
            self.suspicion.alarm = Some(Alarm { leader: None, term: self.term, since });
            return self.step_down(out);
        }
        let StateData::Leader(leader) = &mut self.state else { return };
        leader.pulse.is_quick = is_quick;
        leader.pulse.last = self.now;
        leader.pulse.unanswered_since = is_quick.then_some(since);
        for id in receivers {
            self.replicate_to(id, true, out);
        }
    }

    /// Remembers a pulse that is overdue, which the followers have seen as a silence. Their answers may be
    /// waiting to be read, so the wait for them begins anew.
    fn note_own_pause(&mut self) {
        let pulse_ms = self.pulse_ms();
        let StateData::Leader(leader) = &mut self.state else { return };
        let silence_ms = self.now.0 - leader.pulse.last.0;
        if leader.pulse.is_quick && silence_ms > pulse_ms + pulse_ms / 2 {
            leader.pulse.unanswered_since = None;
            self.note_silence(silence_ms, silence_ms >= self.suspicion_timeout_ms());
        }
    }

    /// Notes the size of entries that are not committed or not durable. A large one suspends quick failover,
    /// and for an election timeout longer, in which the entries are applied.
    pub(super) fn note_backlog(&mut self, size_bytes: u64) {
        let StateData::Leader(leader) = &mut self.state else { return };
        if size_bytes >= QUICK_BACKLOG_BYTES_MAX {
            leader.pulse.is_quick = false;
            leader.pulse.unanswered_since = None;
            leader.pulse.slow_until = Time(self.now.0 + self.options.election_timeout_ms);
        }
    }

    /// Ends the wait for an answer to the pulse if a quorum was heard since.
    pub(super) fn note_pulse_answered(&mut self) {
        let StateData::Leader(leader) = &self.state else { return };
        let Some(since) = leader.pulse.unanswered_since else { return };
        if !self.is_quorum(leader, |voter| voter.last_contact >= since) {
            return;
        }
        self.note_silence(self.now.0 - since.0 + self.pulse_ms(), false);
        if let StateData::Leader(leader) = &mut self.state {
            leader.pulse.unanswered_since = None;
        }
    }

    /// Whether this server leads, but sends no entries and no heartbeats because no quorum answers.
    pub(super) fn has_fallen_silent(&self) -> bool {
        let StateData::Leader(leader) = &self.state else { return false };
        let is_overdue = |since: Time| self.now.0 > since.0 + self.suspicion_timeout_ms() / 3;
        leader.pulse.unanswered_since.is_some_and(is_overdue)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::message::{AppendEntriesResult, Features};
    use crate::raft::tests::{change, force_leader, receive, start_of, started, step, voters};
    use crate::raft::{Index, Input, Output, Seq, ServerState, Stamp, Token};

    /// Lets server 2 acknowledge the whole log, and the disk store it.
    fn acknowledge(raft: &mut Raft, seq: Option<Seq>) {
        let features = Features::lease(Stamp(1)).with_quick_failover();
        let last_index = raft.log.last_index();
        let result = AppendEntriesResult { term: raft.term, rejected: Index(0), last_index, features };
        step(raft, receive(2, Message::AppendEntriesResult(result)));
        seq.map(|seq| step(raft, Input::Persisted { seq }));
    }

    /// Returns the milliseconds until a leader that hears nothing steps down, or at most 2000.
    fn silence_ms(mut raft: Raft) -> u64 {
        let since = raft.now;
        while raft.status().state == ServerState::Leader && raft.now.0 < since.0 + 2000 {
            raft.step(raft.deadline().unwrap().max(raft.now), Input::Tick, &mut Outputs::new()).unwrap();
        }
        (raft.now.0 - since.0).min(2000)
    }

    #[test]
    fn a_leader_waits_longer_for_a_backlog_and_is_not_quick_while_a_large_one_is_stored_and_applied() {
        let mut raft = started(start_of(1, vec![change(1, &voters(&[1, 2]))]));
        raft.options.quick_timeout_ms = Some(300);
        raft.now = Time(1000);
        force_leader(&mut raft);
        acknowledge(&mut raft, None);
        let proposed = |size: u64| {
            let mut raft = raft.clone();
            let commands = vec![vec![0; size as usize].into()];
            let outputs = step(&mut raft, Input::Propose { token: Token(1), commands });
            let seq = outputs.iter().find_map(|output| match output {
                Output::Append { seq, .. } => Some(*seq),
                _ => None,
            });
            (raft, seq)
        };
        assert_eq!(silence_ms(proposed(8).0), 300);
        assert_eq!(silence_ms(proposed(1 << 20).0), 600);
        let (mut raft, seq) = proposed(QUICK_BACKLOG_BYTES_MAX);
        acknowledge(&mut raft, seq);
        assert_eq!(raft.commit_index, raft.log.last_index());
        assert_eq!(silence_ms(raft), 2000);
    }

    #[test]
    fn the_longest_silence_is_halved_after_each_half_life_and_shorter_ones_do_not_keep_it() {
        let mut longest = LongestSilence::default();
        assert_eq!(longest.at(Time(0)), 0);
        longest.note(800, Time(1000), 100);
        longest.note(799, Time(1099), 100);
        assert_eq!(
            [1099, 1100, 1199, 1200, 1 << 40].map(|now| longest.at(Time(now))),
            [800, 400, 400, 200, 0]
        );
        longest.note(300, Time(1200), 100);
        assert_eq!(longest.at(Time(1299)), 300);
    }
}
