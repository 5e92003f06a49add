//! Implements *[quick failover]*: replaces a leader that has gone silent, long before the election timeout.
//!
//! # The problem
//!
//! If the leader's process dies, its connections close, and the followers start an election almost at once.
//! If the leader's machine loses power or its network, the followers see only silence, and writes would stall
//! for an election timeout of 3 to 6 seconds. Simply shortening that timeout would depose healthy leaders
//! that are briefly slow.
//!
//! # The solution
//!
//! The leader sends heartbeats much more often, so that followers can use a short timeout. That timeout
//! starts at [`RaftOptions::quick_timeout_ms`](super::RaftOptions::quick_timeout_ms), 300 ms by default, and
//! grows if it proves too short.
//!
//! * **The leader** sends four *fast heartbeats* in each `quick_timeout_ms`. While it does so, it is in
//!   *quick mode*, and sets a [flag](super::types::Stamp::quick) in its messages that tells the followers to
//!   expect the next message soon. During very large writes the leader may be too busy for that pace, so it
//!   leaves quick mode and clears the flag.
//! * **A follower** starts the short timeout after each message with that flag. The end of the timeout is its
//!   *silence deadline*. If the deadline passes without another message, the follower suspects that the
//!   leader has failed: it campaigns soon, and grants votes to other candidates.
//! * **A leader that can send but not receive** commits nothing, and yet its heartbeats would keep the
//!   followers from electing another leader. So if no quorum has replied for a third of the short timeout,
//!   the leader stops sending, which lets the silence deadlines expire. If no quorum has replied for the
//!   entire short timeout, the leader steps down.
//! * **The short timeout adapts** to slow networks and machines. Each server remembers the longest recent
//!   silence, such as a gap between two messages from the leader. If twice that silence is more than
//!   `quick_timeout_ms`, the server uses the larger value as its short timeout.
//! * **A false alarm raises the timeout further.** A *false alarm* means that a leader lost its leadership
//!   because of a silence, but no server had failed. The short timeout then becomes three times that silence,
//!   and stays raised for much longer.
//! * **A server that has just started** does not wait for the election timeout either, because all servers
//!   may have restarted. Its node passes [`Input::CampaignEarly`](super::Input::CampaignEarly). If a leader
//!   is running, that leader and its followers refuse the pre-vote, and nothing changes.
//!
//! # Example
//!
//! S1 leads S2 and S3, and sends a fast heartbeat every 75 ms. The last heartbeat arrives at time 1000, and
//! then S1 loses power. At 1300 the silence deadlines of S2 and S3 expire. Each waits for a random time of up
//! to 75 ms, so that they do not split the vote. S2 campaigns first, and S3 grants its vote. Without quick
//! failover, the election would start between 4000 and 7000.
//!
//! Suppose instead that S1 was only stalled, and that its next heartbeat reaches S2 at 1400, after the
//! election. S2 records a false alarm of 400 ms, and uses a timeout of 1200 ms for the next ten minutes.
//!
//! # Why this is safe
//!
//! An early election could endanger the leader's *lease*: the time during which the leader answers reads
//! without contacting its followers, because they have promised not to vote. Each promise lasts at most 150
//! ms, so by default it has ended before the silence deadline. If the deadline does come first, the follower
//! still waits for the end of its promise before it votes. Likewise, a server that has just started waits for
//! the end of the longest promise that its previous process can have made. So the proofs in
//! [`lease`](super::lease) and [`read_leases`](super::read_leases) depend on nothing in this module.
//!
//! [quick failover]: ../../docs/internals/glossary.md#quick-failover

use super::leader::LeaderState;
use super::message::{Message, RequestVote};
use super::output::Outputs;
use super::progress::FollowerProgress;
use super::types::{ServerId, Term, Time};
use super::{Raft, StateData};
use crate::config::QUICK_BACKLOG_BYTES_MAX;

/// Number of fast heartbeats that a leader sends in each `quick_timeout_ms`.
const FAST_HEARTBEATS_PER_TIMEOUT: u64 = 4;
/// Factor by which the timeout exceeds the longest remembered silence.
const DELAY_FACTOR: u64 = 2;
/// Factor by which the timeout exceeds the longest remembered silence that was a false alarm.
const FALSE_ALARM_FACTOR: u64 = 3;
/// Time after which a remembered silence is halved, in election timeouts: 30 seconds by default.
const DELAY_HALF_LIFE: u64 = 10;
/// Time after which a remembered false alarm is halved, in election timeouts: 10 minutes by default.
const FALSE_ALARM_HALF_LIFE: u64 = 200;
/// Speed at which a leader expects its backlog of entries to reach the followers, in bytes per millisecond.
/// The leader waits correspondingly longer for replies, because the end of a long message sits in network
/// buffers, where the leader cannot see its progress.
const BACKLOG_BYTES_PER_MS: u64 = 4096;

/// Decaying maximum of the silences that a server has observed. The value is halved after each half-life.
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

/// Silence that has outlasted the timeout, so that this server has suspected a failure.
#[derive(Debug, Clone, Copy)]
struct ExpiredSilence {
    /// Leader that was silent. `None` if this server was the leader, and its voters were silent.
    leader: Option<ServerId>,
    term: Term,
    since: Time,
}

/// Silences that a server has observed, from which it derives its timeout. Kept across terms and changes of
/// state.
#[derive(Debug, Clone, Default)]
pub struct SilenceHistory {
    delays: LongestSilence,
    false_alarms: LongestSilence,
    /// Latest expired silence deadline. Kept until a message from the silent server shows how long the
    /// silence lasted.
    expired: Option<ExpiredSilence>,
}

/// A follower's wait for the next message from a leader in quick mode.
#[derive(Debug, Clone, Copy)]
pub struct LeaderSilence {
    since: Time,
    /// Silence deadline: the time at which the follower suspects that the leader has failed.
    pub deadline: Time,
    /// Whether the deadline has already been postponed once, because this process itself was paused.
    is_postponed: bool,
}

/// A leader's state for sending fast heartbeats.
#[derive(Debug, Clone, Default)]
pub struct FastHeartbeats {
    /// Whether the leader is in quick mode, in which followers may expect the next message soon.
    pub is_quick: bool,
    /// Time at which the last fast heartbeat was due, even if it was not sent because no quorum replies.
    last: Time,
    /// Time of the oldest fast heartbeat after which no quorum has been heard.
    unanswered_since: Option<Time>,
    /// Time before which the leader stays out of quick mode because of a large backlog.
    slow_until: Time,
}

impl Raft {
    /// Returns the current timeout of quick failover in milliseconds: the length of silence after which this
    /// server suspects a failure.
    ///
    /// The timeout is twice the longest remembered silence, or three times the longest remembered false alarm
    /// if that is more. It is at least `quick_timeout_ms` and at most the election timeout. With the default
    /// settings, two false alarms raise the timeout from 0.3 s to at least 2.7 s.
    fn silence_timeout_ms(&self) -> u64 {
        let SilenceHistory { delays, false_alarms, .. } = &self.silence_history;
        let adapted_ms =
            (DELAY_FACTOR * delays.at(self.now)).max(FALSE_ALARM_FACTOR * false_alarms.at(self.now));
        let shortest_ms = self.options.quick_timeout_ms.unwrap_or(u64::MAX);
        adapted_ms.max(shortest_ms).min(self.options.election_timeout_ms)
    }

    fn fast_heartbeat_ms(&self) -> u64 {
        (self.options.quick_timeout_ms.unwrap_or(0) / FAST_HEARTBEATS_PER_TIMEOUT).max(1)
    }

    /// Remembers a silence that ends now. A silence of an election timeout or more was a real outage, and is
    /// ignored.
    fn note_silence(&mut self, silence_ms: u64, has_cost_leadership: bool) {
        let election_ms = self.options.election_timeout_ms;
        let SilenceHistory { delays, false_alarms, .. } = &mut self.silence_history;
        if silence_ms >= election_ms {
            return;
        }
        if has_cost_leadership {
            false_alarms.note(silence_ms, self.now, FALSE_ALARM_HALF_LIFE * election_ms);
        } else {
            delays.note(silence_ms, self.now, DELAY_HALF_LIFE * election_ms);
        }
    }

    /// Whether a silence deadline has expired, and the silence is still shorter than an election timeout, so
    /// that an ordinary election would not have started yet.
    pub(super) fn has_silence_expired(&self) -> bool {
        let election_ms = self.options.election_timeout_ms;
        self.silence_history.expired.is_some_and(|alarm| self.now.0 < alarm.since.0 + election_ms)
    }

    /// Checks whether a message ends the silence that made this server suspect a failure. If so, remembers
    /// the silence, as a false alarm if a leadership has ended meanwhile. Must be called before the message
    /// is handled.
    pub(super) fn note_end_of_silence(&mut self, from: ServerId, message: &Message) {
        self.note_own_pause();
        let Some(ExpiredSilence { leader, term, since }) = self.silence_history.expired else { return };
        let ends_silence = match message {
            Message::AppendEntries(_) => leader == Some(from),
            Message::AppendEntriesResult(result) if leader.is_none() => {
                result.term == term && self.configurations.current().is_voter(from)
            }
            Message::AppendEntriesResult(_) => leader == Some(from),
            _ => false,
        };
        if ends_silence {
            self.silence_history.expired = None;
            self.note_silence(self.now.0 - since.0, leader.is_none() || self.term > term);
        }
    }

    /// Whether this server should campaign soon, because it refuses a pre-vote of a candidate with a less
    /// complete log. This server may be the only one that can be elected, and its own early campaigns may
    /// have ended before the candidate was started.
    pub(super) fn is_better_candidate(&self, request: &RequestVote) -> bool {
        self.options.quick_timeout_ms.is_some() && !self.log_is_up_to_date(request)
    }

    // ---- follower ----

    /// Records a sign of life from the leader, and sets a new silence deadline if the leader is in quick
    /// mode. `is_quick` is `None` if the sign of life does not show the mode, as with a part of a long
    /// message; the previous mode then continues.
    pub(super) fn watch_leader(&mut self, is_quick: Option<bool>) {
        let StateData::Follower(follower) = &mut self.state else { return };
        let ended = follower.silence.take();
        if let Some(LeaderSilence { since, .. }) = ended {
            self.note_silence(self.now.0 - since.0, false);
        }
        if self.options.quick_timeout_ms.is_none() || !is_quick.unwrap_or(ended.is_some()) {
            return;
        }
        let alarm_at = Time(self.now.0 + self.silence_timeout_ms());
        if let StateData::Follower(follower) = &mut self.state {
            follower.silence =
                Some(LeaderSilence { since: self.now, deadline: alarm_at, is_postponed: false });
        }
    }

    /// Checks the silence deadline of a follower. If the deadline has expired, suspects that the leader has
    /// failed.
    pub(super) fn silence_tick(&mut self) {
        let heartbeat_ms = self.fast_heartbeat_ms();
        let StateData::Follower(follower) = &mut self.state else { return };
        let (Some(silence), Some(leader)) = (&mut follower.silence, &follower.leader) else { return };
        if self.now < silence.deadline {
            return;
        }
        // A tick that comes this late means that this process was paused, and messages may be waiting to be
        // read. Allow one more interval of fast heartbeats for reading them, but only once.
        let is_late = self.now.0 > silence.deadline.0 + heartbeat_ms / 2;
        if is_late && !std::mem::replace(&mut silence.is_postponed, true) {
            silence.deadline = Time(self.now.0 + heartbeat_ms);
            return;
        }
        let id = leader.id;
        self.silence_history.expired =
            Some(ExpiredSilence { leader: Some(id), term: self.term, since: silence.since });
        self.suspect_leader(id, self.now);
    }

    // ---- leader ----

    /// Returns the replication state of every voter except this server.
    fn other_voters<'a>(
        &'a self,
        leader: &'a LeaderState,
    ) -> impl Iterator<Item = (ServerId, &'a FollowerProgress)> {
        let voters = self.configurations.current().voters();
        voters.filter_map(|voter| Some((voter.id, leader.progress.get(&voter.id)?)))
    }

    /// Whether the other voters that satisfy `has_property` form a quorum together with this server.
    fn is_quorum(&self, leader: &LeaderState, has_property: impl Fn(&FollowerProgress) -> bool) -> bool {
        let configuration = self.configurations.current();
        let others = self.other_voters(leader).filter(|(_, voter)| has_property(voter)).count();
        others + usize::from(configuration.is_voter(self.options.id)) >= configuration.quorum()
    }

    /// Returns the time of the next fast heartbeat, or `None` if this leader sends none.
    pub(super) fn fast_heartbeat_deadline(&self, leader: &LeaderState) -> Option<Time> {
        self.options.quick_timeout_ms?;
        let is_wanted = || self.other_voters(leader).any(|(_, voter)| voter.has_quick_failover == Some(true));
        let due = Time(leader.fast_heartbeats.last.0 + self.fast_heartbeat_ms()).max(self.now);
        (leader.fast_heartbeats.is_quick || is_wanted()).then_some(due)
    }

    /// Sends fast heartbeats if they are due, and decides whether the leader is in quick mode. Steps down
    /// instead if the leader is in quick mode and no quorum has replied for the whole timeout.
    ///
    /// A server that has the option `quick_timeout_ms` announces the option in its replies, and each such
    /// voter gets fast heartbeats, even while entries are flowing. The leader is in quick mode if a quorum of
    /// the voters has the option and no voter has replied without it. A follower replies to heartbeats
    /// without waiting for its disk, so a slow disk does not look like silence.
    pub(super) fn fast_heartbeat_tick(&mut self, out: &mut Outputs) {
        self.note_own_pause();
        let StateData::Leader(leader) = &self.state else { return };
        if self.fast_heartbeat_deadline(leader).is_none_or(|deadline| self.now < deadline) {
            return;
        }
        let committed_and_durable = self.commit_index.min(self.persistence.persisted_index());
        let backlog_bytes = self.log.size_between(committed_and_durable, self.log.last_index());
        self.note_backlog(backlog_bytes);
        let limit_ms = self.silence_timeout_ms() + backlog_bytes / BACKLOG_BYTES_PER_MS;
        let StateData::Leader(leader) = &self.state else { return };
        let wanting = self.other_voters(leader).filter(|(_, voter)| voter.has_quick_failover == Some(true));
        let receivers: Vec<ServerId> = wanting.map(|(id, _)| id).collect();
        let is_quick = self.now >= leader.fast_heartbeats.slow_until
            && !receivers.is_empty()
            && self.is_quorum(leader, |voter| voter.has_quick_failover == Some(true))
            && self.other_voters(leader).all(|(_, voter)| voter.has_quick_failover != Some(false));
        let since = leader.fast_heartbeats.unanswered_since.unwrap_or(self.now);
        if is_quick && self.now.0 >= since.0 + limit_ms {
            self.silence_history.expired = Some(ExpiredSilence { leader: None, term: self.term, since });
            self.step_down(out);
            return;
        }
        let StateData::Leader(leader) = &mut self.state else { return };
        leader.fast_heartbeats.is_quick = is_quick;
        leader.fast_heartbeats.last = self.now;
        leader.fast_heartbeats.unanswered_since = is_quick.then_some(since);
        for id in receivers {
            self.replicate_to(id, true, out);
        }
    }

    /// Detects that this leader was paused, because its fast heartbeat is overdue. The followers have seen
    /// the pause as a silence, so the leader remembers it too. Their replies may be waiting to be read, so
    /// the wait for a quorum starts again.
    fn note_own_pause(&mut self) {
        let heartbeat_ms = self.fast_heartbeat_ms();
        let StateData::Leader(leader) = &mut self.state else { return };
        let silence_ms = self.now.0 - leader.fast_heartbeats.last.0;
        if leader.fast_heartbeats.is_quick && silence_ms > heartbeat_ms + heartbeat_ms / 2 {
            leader.fast_heartbeats.unanswered_since = None;
            self.note_silence(silence_ms, silence_ms >= self.silence_timeout_ms());
        }
    }

    /// Reports the size of the entries that are not yet both committed and durable. A backlog of
    /// [`QUICK_BACKLOG_BYTES_MAX`] or more suspends quick mode, and keeps it suspended for a further election
    /// timeout, during which the entries are applied.
    ///
    /// Quick mode would cause false alarms under such a load: large entries keep the Raft threads busy, and a
    /// full disk queue keeps those threads from reading messages.
    pub(super) fn note_backlog(&mut self, size_bytes: u64) {
        let StateData::Leader(leader) = &mut self.state else { return };
        if size_bytes >= QUICK_BACKLOG_BYTES_MAX {
            leader.fast_heartbeats.is_quick = false;
            leader.fast_heartbeats.unanswered_since = None;
            leader.fast_heartbeats.slow_until = Time(self.now.0 + self.options.election_timeout_ms);
        }
    }

    /// Ends the leader's wait for replies, if a quorum has been heard since the oldest unanswered fast
    /// heartbeat.
    pub(super) fn note_fast_heartbeat_reply(&mut self) {
        let StateData::Leader(leader) = &self.state else { return };
        let Some(since) = leader.fast_heartbeats.unanswered_since else { return };
        if !self.is_quorum(leader, |voter| voter.last_contact >= since) {
            return;
        }
        self.note_silence(self.now.0 - since.0 + self.fast_heartbeat_ms(), false);
        if let StateData::Leader(leader) = &mut self.state {
            leader.fast_heartbeats.unanswered_since = None;
        }
    }

    /// Whether this server leads, but has stopped sending entries and heartbeats because no quorum has
    /// replied for a third of the timeout.
    pub(super) fn has_fallen_silent(&self) -> bool {
        let StateData::Leader(leader) = &self.state else { return false };
        let is_overdue = |since: Time| self.now.0 > since.0 + self.silence_timeout_ms() / 3;
        leader.fast_heartbeats.unanswered_since.is_some_and(is_overdue)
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
