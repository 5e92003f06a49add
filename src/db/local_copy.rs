//! Decides when this node's copy of the databases is fresh enough for a client to read, even if the node is a
//! follower.
//!
//! A follower lags behind the leader by an unknown amount. A client that reads from a follower asks either
//! for a linearizable read, or for data that is at most a given number of milliseconds old. Both are
//! implemented with the read index of section 6.4 of the Raft dissertation.
//!
//! The follower sends a *read-index request* ([`ReadIndexRequest`]) to the leader. The leader confirms that
//! it is still the leader, and replies with the log position that it has applied. Once the follower has
//! applied that position too, its copy contains every commit that was acknowledged before the request was
//! *sent*. Therefore:
//!
//! * A linearizable read must wait for a request that is sent after the read has arrived.
//! * If the follower sent a request at time T, and has applied the position in the reply, its copy is at
//!   least as fresh as the leader's was at T. The age of the copy is measured from the latest such T. Only
//!   the follower's own clock is used, so clocks need not be synchronised.
//!
//! For example, follower S2 has applied index 40, and sends a request at 100 ms. The leader S1 replies with
//! index 42, which S2 applies at 104 ms. At 130 ms the copy counts as 30 ms old, so a reader that accepts 50
//! ms proceeds at once. A linearizable reader that arrives at 130 ms needs a new request, because S1 may have
//! acknowledged index 43 meanwhile.
//!
//! One request serves all readers of all databases. While readers are active, requests are also sent
//! periodically, so that readers who accept some staleness rarely wait. Readers never delay the thread that
//! runs Raft.
//!
//! This module does no network I/O, so that tests can run it in a simulated cluster. In a real node,
//! `node::follower_reads` carries the requests and replies.

use super::{Leadership, RequestFailure, RequestRefusal, Resources, clock_ms};
use crate::vfs::{DatabaseDefect, Vfs};
use crate::wire::changes::Position;
use crate::wire::failure;
use crate::wire::reads::{ANY_AGE, Freshness, ReadIndex};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How long a reader waits for the leader's reply and for the log entries that this node lacks. After that,
/// the read fails, and its client can try another node.
pub const FOLLOWER_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of read-index requests that may be in flight to a leader that has a leader lease. Requests are
/// pipelined because a reader that had to wait for the replies to earlier requests would pay up to a second
/// round trip.
const REQUESTS_IN_FLIGHT_MAX: usize = 64;
/// How long a reader counts as active after its last read, in milliseconds. The time is longer for a reader
/// that accepts a greater staleness than this.
const ACTIVE_MS: u64 = 5000;
/// The number of periodic requests within a reader's maximum staleness. With four, the reader never waits if
/// a reply takes less than three quarters of that staleness.
const REQUESTS_PER_AGE: u64 = 4;
/// The shortest interval between two periodic requests, in milliseconds.
const PERIOD_MIN_MS: u64 = 5;
/// The interval between periodic requests while linearizable readers are active, in milliseconds. These
/// requests keep the leader's lease alive. Without a lease, the leader needs a round of heartbeats before
/// each reply.
const LEASE_PERIOD_MS: u64 = 30;
/// The interval between periodic requests for readers that accept any staleness, in milliseconds. From the
/// replies, a server learns if it has become a spare, which gets no log entries and must not be read.
const ANY_AGE_PERIOD_MS: u64 = 1000;
/// The shortest interval at which a leader renews its lease because of its followers' requests, in
/// milliseconds.
const RENEWAL_PERIOD_MS: u64 = 10;

type Clock = Box<dyn Fn() -> u64 + Send + Sync>;

/// Tracks how fresh this node's copy of the databases is. See the [module documentation](self).
pub struct LocalCopy {
    vfs: Arc<Vfs>,
    leadership: Arc<Leadership>,
    state: Mutex<CopyState>,
    /// Wakes waiting readers when `state` has changed.
    progress: Notify,
    /// Wakes [`LocalCopy::due`] when the next request may be due earlier than planned.
    due_earlier: Notify,
    /// When this node, as the leader, last renewed its lease because of a follower's request.
    renewed_ms: AtomicU64,
    /// The clock that replaces [`clock_ms`] in the simulator.
    clock: OnceLock<Clock>,
}

/// Identifies a read-index request to the leader, by its sequence number and the time at which it was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadIndexRequest {
    number: u64,
    sent_ms: u64,
}

/// The schedule of periodic requests that active readers need: one every `period_ms`, until `until_ms`.
#[derive(Debug, Clone, Copy, Default)]
struct RequestSchedule {
    period_ms: u64,
    until_ms: u64,
}

struct CopyState {
    applied: Position,
    /// The reason why the copy must not be read at all, if there is one.
    unusable: Option<failure::Failure>,
    /// Whether the leader has said that it sends no log entries to this server.
    is_dismissed: bool,
    /// An entry that was committed before the node started, and that the node has not applied again yet.
    /// Without a new reply from the leader, reads wait for this entry.
    recovered: Option<Position>,
    /// The last request that was sent.
    asked: ReadIndexRequest,
    /// Whether a reader is waiting for a request that has not been sent yet.
    is_awaited: bool,
    /// The schedules for readers that accept some staleness (index 0), and for linearizable readers (index
    /// 1).
    demands: [RequestSchedule; 2],
    /// Whether the leader had a lease when it sent its last reply.
    is_leased: bool,
    /// The replies whose positions this node has not applied yet, oldest first.
    unapplied: VecDeque<(ReadIndexRequest, Position)>,
    /// The last request whose position this node has applied.
    confirmed: Option<ReadIndexRequest>,
    /// How many times the leader could not be asked, and the most recent reason.
    obstacle: (u64, failure::Failure),
}

/// The time, the number of the last request and the number of failures at the moment when a read arrived.
#[derive(Clone, Copy)]
struct Arrival {
    at_ms: u64,
    asked: u64,
    obstacles: u64,
}

impl CopyState {
    fn has_applied(&self, position: Position) -> bool {
        // Also compare the terms. A server may have a higher index that belongs to another history of the
        // cluster, and then its term is older.
        self.applied.index >= position.index && self.applied.term >= position.term
    }

    fn is_young(&self, max_age_ms: u64, at_ms: u64) -> bool {
        // Both times are rounded down to milliseconds, so an age that seems to equal the limit may exceed it.
        let is_recent = |question: ReadIndexRequest| at_ms < question.sent_ms.saturating_add(max_age_ms);
        max_age_ms == ANY_AGE || self.confirmed.is_some_and(is_recent)
    }

    fn is_acceptable(&self, freshness: Freshness, arrival: Arrival) -> bool {
        let has_seen = self.applied.index >= freshness.seen && self.recovered.is_none();
        self.confirmed.is_some_and(|question| question.number > arrival.asked)
            || has_seen && self.is_young(freshness.max_age_ms, arrival.at_ms)
    }

    fn refusal(&self) -> Option<failure::Failure> {
        self.unusable.or(self.is_dismissed.then_some(failure::NO_COPY))
    }

    /// Records that a reader with this maximum staleness is active. Returns whether requests are due more
    /// often than before.
    fn note_reader(&mut self, max_age_ms: u64, now_ms: u64) -> bool {
        let (demand, period_ms) = match max_age_ms {
            0 if !self.is_leased => return false,
            0 => (&mut self.demands[1], LEASE_PERIOD_MS),
            ANY_AGE => (&mut self.demands[0], ANY_AGE_PERIOD_MS),
            _ => (&mut self.demands[0], (max_age_ms / REQUESTS_PER_AGE).max(PERIOD_MIN_MS)),
        };
        let is_more = demand.until_ms <= now_ms || period_ms < demand.period_ms;
        if is_more || period_ms == demand.period_ms {
            let active_ms = ACTIVE_MS.max(period_ms.saturating_mul(REQUESTS_PER_AGE));
            *demand = RequestSchedule { period_ms, until_ms: now_ms.saturating_add(active_ms) };
        }
        is_more
    }

    /// Returns the time until the next request is due, or `None` if no reader needs a request.
    fn due_in_ms(&self, now_ms: u64) -> Option<u64> {
        let active = self.demands.iter().filter(|demand| now_ms < demand.until_ms);
        let ahead = active.map(|demand| match self.asked.number {
            0 => 0,
            _ => self.asked.sent_ms.saturating_add(demand.period_ms).saturating_sub(now_ms),
        });
        if self.is_awaited { Some(0) } else { ahead.min() }
    }

    fn confirm_applied(&mut self, is_hasty: bool) {
        while let Some(&(question, position)) = self.unapplied.front() {
            if !self.has_applied(position) && !is_hasty {
                break;
            }
            self.confirmed = Some(question);
            self.recovered = None;
            self.unapplied.pop_front();
        }
    }
}

impl LocalCopy {
    pub(super) fn new(vfs: Arc<Vfs>, leadership: Arc<Leadership>) -> LocalCopy {
        let state = Mutex::new(CopyState {
            applied: Position::NONE,
            unusable: Some(failure::NO_COPY),
            is_dismissed: false,
            recovered: None,
            asked: ReadIndexRequest { number: 0, sent_ms: 0 },
            is_awaited: false,
            demands: Default::default(),
            is_leased: true,
            unapplied: VecDeque::new(),
            confirmed: None,
            obstacle: (0, failure::COPY_UNCONFIRMED),
        });
        LocalCopy {
            vfs,
            leadership,
            state,
            progress: Notify::new(),
            due_earlier: Notify::new(),
            renewed_ms: AtomicU64::new(0),
            clock: OnceLock::new(),
        }
    }

    /// Replaces the clock with a simulated clock that counts milliseconds.
    #[cfg(feature = "internals")]
    pub fn set_clock(&self, clock: impl Fn() -> u64 + Send + Sync + 'static) {
        self.clock.get_or_init(|| Box::new(clock));
    }

    fn now_ms(&self) -> u64 {
        self.clock.get().map_or_else(clock_ms, |clock| clock())
    }

    fn update(&self, change: impl FnOnce(&mut CopyState)) {
        change(&mut self.state.lock());
        self.progress.notify_waiters();
    }

    // ---- readers ----

    /// Whether the copy meets `freshness` without any wait. Also counts the reader as active, which keeps the
    /// periodic requests going.
    pub fn is_fresh(&self, freshness: Freshness) -> bool {
        let has_lease = self.leadership.has_lease();
        if has_lease && freshness.max_age_ms == 0 {
            return true;
        }
        let mut state = self.state.lock();
        let at_ms = self.now_ms();
        if state.unusable.is_none() && state.note_reader(freshness.max_age_ms, at_ms) {
            self.due_earlier.notify_one();
        }
        let arrival = Arrival { at_ms, asked: state.asked.number, obstacles: state.obstacle.0 };
        has_lease || state.refusal().is_none() && state.is_acceptable(freshness, arrival)
    }

    /// Waits until the copy meets `freshness`. Fails after [`FOLLOWER_READ_TIMEOUT`], or earlier if the
    /// leader cannot be asked.
    pub async fn reach(&self, freshness: Freshness) -> Result<(), RequestFailure> {
        if self.is_fresh(freshness) {
            return Ok(());
        }
        let arrival = {
            let mut state = self.state.lock();
            state.is_awaited = state.unusable.is_none();
            Arrival { at_ms: self.now_ms(), asked: state.asked.number, obstacles: state.obstacle.0 }
        };
        self.due_earlier.notify_one();
        let reached = self.wait_for(|state| {
            if let Some(refusal) = state.refusal() {
                return Some(Err(refusal));
            }
            if state.is_acceptable(freshness, arrival) {
                return Some(Ok(()));
            }
            let is_young = state.is_young(freshness.max_age_ms, arrival.at_ms);
            // If the reader lacks only entries that were committed before this node started, keep waiting
            // even without a leader. Those entries come from the local disk.
            let is_loading = is_young && state.recovered.is_some_and(|last| freshness.seen <= last.index);
            match state.obstacle {
                (count, _) if count == arrival.obstacles || is_loading => None,
                (_, failure::COPY_UNCONFIRMED) if is_young => Some(Err(failure::COPY_OLDER_THAN_SEEN)),
                (_, obstacle) => Some(Err(obstacle)),
            }
        });
        Ok(reached.await.unwrap_or_else(|| {
            let state = self.state.lock();
            let is_behind = !state.unapplied.is_empty() || state.recovered.is_some();
            Err(if is_behind { failure::COPY_BEHIND } else { failure::COPY_UNCONFIRMED })
        })?)
    }

    /// Waits until `decide` returns `Some`, and returns that result. Returns `None` after
    /// [`FOLLOWER_READ_TIMEOUT`].
    async fn wait_for<T>(&self, decide: impl Fn(&CopyState) -> Option<T>) -> Option<T> {
        let waiting = async {
            loop {
                // Subscribe before the check. The future receives every notification from its creation on.
                let progress = self.progress.notified();
                let decided = decide(&self.state.lock());
                match decided {
                    Some(result) => return result,
                    None => progress.await,
                }
            }
        };
        timeout(FOLLOWER_READ_TIMEOUT, waiting).await.ok()
    }

    // ---- called by the Raft thread ----

    /// Records the last entry that this node has applied. `is_replicated` says whether this server has a role
    /// in which leaders send it entries. If not, the copy must not be read.
    pub fn set_applied(&self, applied: Position, is_replicated: bool) {
        self.update(|state| {
            state.is_dismissed &= state.applied == applied;
            state.applied = applied;
            state.unusable = (!is_replicated).then_some(failure::NO_COPY);
            state.recovered.take_if(|last| last.index <= applied.index);
            state.confirm_applied(false);
        });
    }

    /// Records an entry that is known to have been committed before the node started. Readers wait until that
    /// entry is applied again, so that a restart does not show them an older state.
    pub fn set_recovered(&self, last: Position) {
        self.update(|state| state.recovered = (state.applied.index < last.index).then_some(last));
    }

    /// Refuses all readers from here on, because the node has stopped or has halted after an error.
    pub fn close(&self) {
        self.update(|state| state.unusable = Some(failure::COPY_CLOSED));
    }

    // ---- called by the task that sends read-index requests ----

    /// Returns the entry that was passed to [`LocalCopy::set_recovered`], as long as it is not applied.
    pub fn recovered(&self) -> Option<Position> {
        self.state.lock().recovered
    }

    /// Waits until a read-index request is due. Only one task may call this.
    pub async fn due(&self) {
        loop {
            let due_in_ms = self.state.lock().due_in_ms(self.now_ms());
            match due_in_ms {
                Some(0) => return,
                Some(ms) => {
                    let _ = timeout(Duration::from_millis(ms), self.due_earlier.notified()).await;
                }
                None => self.due_earlier.notified().await,
            }
        }
    }

    /// Whether another request may be sent while `unanswered` requests are in flight. A leader without a
    /// lease needs a round of heartbeats for each request, so it gets only one request at a time.
    pub fn may_ask(&self, unanswered: usize) -> bool {
        unanswered == 0 || unanswered < REQUESTS_IN_FLIGHT_MAX && self.state.lock().is_leased
    }

    /// Starts the next request and records the current time for it. The request must be sent after this call,
    /// not before, or the copy would seem fresher than it is.
    pub fn ask(&self) -> ReadIndexRequest {
        let mut state = self.state.lock();
        state.asked = ReadIndexRequest { number: state.asked.number + 1, sent_ms: self.now_ms() };
        state.is_awaited = false;
        state.asked
    }

    /// Records the leader's reply to `question`. Returns whether this node has yet to apply the position in
    /// the reply. The caller should then pass the position to the Raft core, which might otherwise learn of
    /// the commit only with the next heartbeat.
    pub fn answered(&self, mut question: ReadIndexRequest, answer: ReadIndex) -> bool {
        if self.vfs.has(DatabaseDefect::AgeCountsFromAnswer) {
            question.sent_ms = self.now_ms();
        }
        let mut is_ahead = false;
        self.update(|state| {
            state.is_leased = answer.has_lease;
            state.is_dismissed = false;
            if !answer.has_lease {
                state.demands[1] = RequestSchedule::default();
            }
            // Drop earlier replies with the same or a higher index; this reply also serves their readers.
            // After `dqlite recover` has cut the log, those higher positions may never be reached.
            state.unapplied.retain(|(_, earlier)| earlier.index < answer.position.index);
            state.unapplied.truncate(REQUESTS_IN_FLIGHT_MAX);
            state.unapplied.push_back((question, answer.position));
            state.confirm_applied(self.vfs.has(DatabaseDefect::ReadBeforeIndexIsApplied));
            is_ahead = !state.has_applied(answer.position);
        });
        is_ahead
    }

    /// Makes a new request due, because the unanswered requests went to a former leader.
    pub fn ask_again(&self) {
        self.state.lock().is_awaited = true;
    }

    /// Reports to the waiting readers why the leader cannot be asked. No further request is due until the
    /// next read arrives.
    pub fn refuse(&self, why: failure::Failure) {
        self.update(|state| {
            state.obstacle = (state.obstacle.0 + 1, why);
            state.is_dismissed |= why == failure::NO_COPY;
            state.is_awaited = false;
            state.demands = Default::default();
        });
    }
}

impl Resources {
    /// Handles a follower's read-index request on the leader: confirms the leadership, and returns the
    /// applied position.
    pub async fn read_index(&self) -> Result<ReadIndex, RequestRefusal> {
        let copy = &self.copy;
        if !self.leadership.has_lease() {
            self.confirm_read().await?;
        } else if copy.now_ms() >= copy.renewed_ms.load(Ordering::Relaxed) + RENEWAL_PERIOD_MS {
            copy.renewed_ms.store(copy.now_ms(), Ordering::Relaxed);
            self.renew_lease();
        }
        // A client can get the acknowledgement of its commit a moment before the Raft thread calls
        // `set_applied`. Wait for that call, so that the position covers every acknowledged commit.
        let begun = copy.vfs.index();
        let applied = copy.wait_for(|state| (state.applied.index >= begun).then_some(state.applied)).await;
        Ok(ReadIndex {
            position: applied.ok_or(RequestRefusal::NotLeader)?,
            has_lease: self.leadership.has_lease(),
        })
    }

    /// Waits until the copy meets `freshness`, and fails if the database `name` does not exist. A stale copy
    /// may simply not have the database yet, so the database is reported as missing only after a check with
    /// the leader.
    pub async fn reach_database(&self, name: &[u8], freshness: Freshness) -> Result<(), RequestFailure> {
        let exists = || self.registry.get(name).is_some_and(|database| database.vfs.exists());
        self.copy.reach(freshness).await?;
        if !exists() && freshness.max_age_ms > 0 {
            let newest = self.copy.reach(Freshness { max_age_ms: 0, seen: 0 }).await;
            if newest.is_err() && !exists() {
                return Err(failure::DATABASE_NOT_HERE.into());
            }
        }
        if exists() { Ok(()) } else { Err(failure::NO_SUCH_DATABASE.into()) }
    }
}
