//! Remembers recent moves of votes and of the leadership, so that the leader neither repeats a move too soon
//! nor undoes what an operator has done.
//!
//! The leader moves votes and the leadership of its own accord, to spread the voters over failure domains and
//! to prefer servers with a lower weight. That needs two brakes:
//!
//! * **Backoff.** A server that keeps failing would get the leadership back after each failure, and each
//!   failure would then interrupt the cluster. So a server must have been ready for some time before it gets
//!   anything, and that time doubles with each move to the server.
//! * **Holds.** An operator who has taken the leadership or the vote from a server wants to work on that
//!   server. For [`OPERATOR_HOLD_MS`], the leader does not reverse the operator's change.
//!
//! Both brakes must outlast the leader, whose failure is the very event that they deal with. The Raft log
//! cannot store them, because C dqlite could not apply a new type of entry. So each node keeps a
//! [`RoleHistory`] in memory, and the leader exchanges its history with every server in each health check.
//! The history is lost only if all servers are down at once, which costs at most a few early moves.
//!
//! # Example
//!
//! S1 has the lowest weight, and crashes whenever it leads. S2 transfers the leadership to S1 when S1 has
//! been ready for 10 s, and tells S3 about that move. S1 crashes, and S3 is elected. S3 waits until S1 has
//! been ready for 20 s, the next leader waits for 40 s, and so on up to 43 minutes.
//!
//! # Encoding
//!
//! The servers' clocks are unrelated, so a history states the age of each event. An event is five u64: the
//! server id, the [`EventTopic`], a stamp that identifies the event, a value whose meaning depends on the
//! topic, and the age in milliseconds.

use super::rules::Fitness;
use crate::codec::Reader;
use crate::config::{
    BACKOFF_FORGOTTEN_MS, BACKOFF_WAIT_MAX_MS, LEADER_STEADY_MS, OPERATOR_HOLD_MS, SPREAD_WAIT_MAX_MS,
    VOTER_STEADY_MS,
};
use crate::raft::ServerId;
use bytes::{BufMut, Bytes};
use std::collections::BTreeMap;

/// Largest number of events in a history, which is enough for 200 servers.
const EVENTS_MAX: usize = 1000;
/// Largest number of moves that are counted. The longest wait is reached long before.
const MOVES_COUNTED_MAX: u64 = 20;
/// Value of an [`EventTopic::Transfer`] event for the server that has lost the leadership.
const TRANSFER_SOURCE: u64 = 0;
/// Value of an [`EventTopic::Transfer`] event for the server that has got the leadership.
const TRANSFER_TARGET: u64 = 1;

/// The kind of an event. A history has only the latest event of each topic for each server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventTopic {
    /// The leader has made the server a stand-by in place of another. The value counts these moves.
    Standby = 0,
    /// The leader has moved a vote to the server. The value counts these moves.
    Vote = 1,
    /// The leader has moved the leadership to the server. The value counts these moves.
    Leadership = 2,
    /// An operator has moved the leadership from or to the server.
    Transfer = 3,
    /// An operator has drained the server.
    Drain = 4,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RoleEvent {
    /// The time of the event on the clock of the node that recorded it. Only identifies the event.
    stamp: u64,
    value: u64,
    /// The time of the event on this node's clock. Negative if the event is older than that clock.
    at_ms: i64,
}

impl RoleEvent {
    fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_add_signed(-self.at_ms)
    }
}

/// The recent events, by server and topic. Topics are numbers, so that those of later releases are passed on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoleHistory(BTreeMap<(ServerId, u64), RoleEvent>);

impl RoleHistory {
    /// Records that the leader moves a role or the leadership to the server `id` of its own accord.
    pub fn note_move(&mut self, id: ServerId, topic: EventTopic, now_ms: u64) {
        let moves = self.value_within(BACKOFF_FORGOTTEN_MS, id, topic, now_ms).unwrap_or(0);
        self.note(id, topic, moves.min(MOVES_COUNTED_MAX) + 1, now_ms);
    }

    /// Records that an operator has transferred the leadership. `to` is `None` if the operator has named no
    /// server.
    pub fn note_transfer(&mut self, from: ServerId, to: Option<ServerId>, now_ms: u64) {
        self.note(from, EventTopic::Transfer, TRANSFER_SOURCE, now_ms);
        if let Some(to) = to {
            self.note(to, EventTopic::Transfer, TRANSFER_TARGET, now_ms);
        }
    }

    /// Records that an operator drains the server `id`.
    pub fn note_drain(&mut self, id: ServerId, now_ms: u64) {
        self.note(id, EventTopic::Drain, 0, now_ms);
    }

    fn note(&mut self, id: ServerId, topic: EventTopic, value: u64, now_ms: u64) {
        self.0.insert((id, topic as u64), RoleEvent { stamp: now_ms, value, at_ms: now_ms as i64 });
    }

    /// Returns the value of the server's latest event with this topic, if that event is younger than
    /// `age_max_ms`.
    fn value_within(&self, age_max_ms: u64, id: ServerId, topic: EventTopic, now_ms: u64) -> Option<u64> {
        let event = self.0.get(&(id, topic as u64))?;
        (event.age_ms(now_ms) < age_max_ms).then_some(event.value)
    }

    /// Returns what the backoff and the holds allow for the server `id`. `ready_ms` is the time for which the
    /// server has been ready without interruption, or `None` if it is not ready.
    pub fn fitness(&self, id: ServerId, ready_ms: Option<u64>, now_ms: u64) -> Fitness {
        let has_waited = |topic: EventTopic, first_wait_ms: u64, wait_max_ms: u64| {
            let moves = self.value_within(BACKOFF_FORGOTTEN_MS, id, topic, now_ms).unwrap_or(0);
            let wait_ms = (first_wait_ms << moves.min(MOVES_COUNTED_MAX)).min(wait_max_ms);
            // A move that has failed leaves the server ready, so the wait also counts from the last move.
            let is_recent = self.value_within(wait_ms, id, topic, now_ms).is_some();
            !is_recent && ready_ms.is_some_and(|ready_ms| ready_ms >= wait_ms)
        };
        let transfer = self.value_within(OPERATOR_HOLD_MS, id, EventTopic::Transfer, now_ms);
        let is_drained = self.value_within(OPERATOR_HOLD_MS, id, EventTopic::Drain, now_ms).is_some();
        Fitness {
            is_ready: ready_ms.is_some(),
            may_stand_by: has_waited(EventTopic::Standby, VOTER_STEADY_MS, BACKOFF_WAIT_MAX_MS),
            may_vote_for_spread: has_waited(EventTopic::Vote, VOTER_STEADY_MS, SPREAD_WAIT_MAX_MS),
            may_vote_for_weight: !is_drained
                && has_waited(EventTopic::Vote, VOTER_STEADY_MS, BACKOFF_WAIT_MAX_MS),
            may_lead: !is_drained
                && transfer != Some(TRANSFER_SOURCE)
                && has_waited(EventTopic::Leadership, LEADER_STEADY_MS, BACKOFF_WAIT_MAX_MS),
            may_lead_as_second_choice: has_waited(
                EventTopic::Leadership,
                2 * LEADER_STEADY_MS,
                BACKOFF_WAIT_MAX_MS,
            ),
            is_chosen_leader: transfer == Some(TRANSFER_TARGET),
            ..Fitness::default()
        }
    }

    /// Returns the history in the form in which it is sent to another server.
    pub fn encode(&self, now_ms: u64) -> Bytes {
        let mut out = Vec::new();
        for ((id, topic), event) in &self.0 {
            for word in [id.0, *topic, event.stamp, event.value, event.age_ms(now_ms)] {
                out.put_u64_le(word);
            }
        }
        out.into()
    }

    /// Adds the events in `encoded`, the history of another server, and drops the events that have expired.
    /// Ignores an incomplete event at the end.
    pub fn merge(&mut self, encoded: Bytes, now_ms: u64) {
        self.0.retain(|_, event| event.age_ms(now_ms) < BACKOFF_FORGOTTEN_MS);
        let mut reader = Reader::new(encoded);
        while let [Ok(id), Ok(topic), Ok(stamp), Ok(value), Ok(age_ms)] = [(); 5].map(|()| reader.u64()) {
            if age_ms >= BACKOFF_FORGOTTEN_MS {
                continue;
            }
            let key = (ServerId(id), topic);
            let theirs = RoleEvent { stamp, value, at_ms: now_ms as i64 - age_ms as i64 };
            let is_adopted = match self.0.get(&key) {
                // Equal stamps mean the same event, which the transit time makes seem younger. If the younger
                // copy won, an event that is sent back and forth might never expire.
                Some(ours) if ours.stamp == stamp => theirs.at_ms < ours.at_ms,
                Some(ours) => theirs.at_ms > ours.at_ms,
                None => self.0.len() < EVENTS_MAX,
            };
            if is_adopted {
                self.0.insert(key, theirs);
            }
        }
    }
}

/// Measures for how long the leader has seen each server ready, or in another state, without interruption.
#[derive(Debug, Default)]
pub struct ReadyTimes(BTreeMap<ServerId, u64>);

impl ReadyTimes {
    /// Records the result of a health check. `ready` lists the servers that are ready.
    pub fn observe(&mut self, ready: impl Iterator<Item = ServerId>, now_ms: u64) {
        self.0 = ready.map(|id| (id, self.0.get(&id).copied().unwrap_or(now_ms))).collect();
    }

    /// Returns the time for which the server `id` has been ready, or `None` if it is not ready.
    pub fn ready_ms(&self, id: ServerId, now_ms: u64) -> Option<u64> {
        self.0.get(&id).map(|since| now_ms.saturating_sub(*since))
    }
}

#[cfg(test)]
#[path = "history_test.rs"]
mod tests;
