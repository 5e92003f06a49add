//! Staleness of this node's copy of the databases, for follower reads.
//!
//! The node puts *questions* to its leader, which answers with its applied position, confirmed like a read
//! (dissertation 6.4). Once this node has applied that position, its copy has every commit that was
//! acknowledged before the question was *sent*. So a linearizable read waits for a question that leaves after
//! it, and the staleness of the copy is the time since the last such question left. Only this node's clock is
//! read.
//!
//! One question serves all readers of all databases. While readers are active, questions are also asked ahead
//! of them. This module has no sockets: `node::follower_reads` and the simulator carry the questions.

use super::{Failure, Leadership, Refused, Resources, clock_ms};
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

/// Longest time for which a reader waits for the leader and for the entries that are missing here. Its client
/// can then try another node.
pub const FOLLOWER_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of questions that may be on their way to a leader with a lease. A reader must not wait for the
/// answers to earlier ones, which would cost it up to a second round trip.
const QUESTIONS_MAX: usize = 64;
/// Time after its last read for which a reader counts as active, in milliseconds. It is longer for a reader
/// that accepts a greater age.
const ACTIVE_MS: u64 = 5000;
/// Number of questions within the maximum staleness of a reader. It never waits if an answer takes less than
/// three quarters of this age.
const QUESTIONS_PER_AGE: u64 = 4;
/// Shortest time between two questions for which no reader waits, in milliseconds.
const PERIOD_MIN_MS: u64 = 5;
/// Time between two questions for linearizable readers, in milliseconds. They keep the lease of the leader
/// alive, without which its answer takes a round trip of its own.
const LEASE_PERIOD_MS: u64 = 30;
/// Time between two questions for readers of any age, in milliseconds. The answers tell a server that it has
/// become a spare.
const ANY_AGE_PERIOD_MS: u64 = 1000;
/// Shortest time between two renewals of a leader's lease for its followers, in milliseconds.
const RENEWAL_PERIOD_MS: u64 = 10;

type Clock = Box<dyn Fn() -> u64 + Send + Sync>;

/// State of this node's copy; see the [module documentation](self).
pub struct LocalCopy {
    vfs: Arc<Vfs>,
    leadership: Arc<Leadership>,
    state: Mutex<CopyState>,
    /// Notification for readers that the state has changed.
    progress: Notify,
    /// Notification that the next question is due earlier.
    urged: Notify,
    /// Time at which this node, as the leader, has last renewed its lease for a follower.
    renewed_ms: AtomicU64,
    /// Replacement of [`clock_ms`] in the simulator.
    clock: OnceLock<Clock>,
}

/// Question to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Question {
    number: u64,
    sent_ms: u64,
}

/// Need of active readers for questions ahead of them.
#[derive(Debug, Clone, Copy, Default)]
struct Demand {
    period_ms: u64,
    until_ms: u64,
}

struct CopyState {
    applied: Position,
    /// Reason why the copy must not be read at all.
    unusable: Option<failure::Failure>,
    /// Whether the leader has said that it sends no entries to this server.
    is_dismissed: bool,
    /// Entry that was committed before the node started, and is not applied again yet.
    recovered: Option<Position>,
    /// Last question that was asked.
    asked: Question,
    /// Whether a reader waits for a question that is not asked yet.
    is_awaited: bool,
    /// Demands of readers with a maximum staleness, and of linearizable ones.
    demands: [Demand; 2],
    /// Whether the leader had a lease at its last answer.
    is_leased: bool,
    /// Answers whose positions are not applied yet, oldest first.
    unapplied: VecDeque<(Question, Position)>,
    /// Last question whose answer is applied.
    confirmed: Option<Question>,
    /// Number of times that the leader could not be asked, and the last reason.
    obstacle: (u64, failure::Failure),
}

/// State of the questions when a read began.
#[derive(Clone, Copy)]
struct Arrival {
    at_ms: u64,
    asked: u64,
    obstacles: u64,
}

impl CopyState {
    fn has_applied(&self, position: Position) -> bool {
        // A server with a longer log of another history has an older term.
        self.applied.index >= position.index && self.applied.term >= position.term
    }

    fn is_young(&self, max_age_ms: u64, at_ms: u64) -> bool {
        // Both times are rounded down, so an age that equals the limit may be above it.
        let is_recent = |question: Question| at_ms < question.sent_ms.saturating_add(max_age_ms);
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

    /// Records an active reader. Returns whether questions are due more often than before.
    fn note_reader(&mut self, max_age_ms: u64, now_ms: u64) -> bool {
        let (demand, period_ms) = match max_age_ms {
            0 if !self.is_leased => return false,
            0 => (&mut self.demands[1], LEASE_PERIOD_MS),
            ANY_AGE => (&mut self.demands[0], ANY_AGE_PERIOD_MS),
            _ => (&mut self.demands[0], (max_age_ms / QUESTIONS_PER_AGE).max(PERIOD_MIN_MS)),
        };
        let is_more = demand.until_ms <= now_ms || period_ms < demand.period_ms;
        if is_more || period_ms == demand.period_ms {
            let active_ms = ACTIVE_MS.max(period_ms.saturating_mul(QUESTIONS_PER_AGE));
            *demand = Demand { period_ms, until_ms: now_ms.saturating_add(active_ms) };
        }
        is_more
    }

    /// Returns the time until the next question is due; `None` if nobody needs one.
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
            asked: Question { number: 0, sent_ms: 0 },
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
            urged: Notify::new(),
            renewed_ms: AtomicU64::new(0),
            clock: OnceLock::new(),
        }
    }

    /// Replaces the clock, whose unit is a millisecond.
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

    /// Whether the copy can be read at once. Counts the reader as active.
    pub fn is_fresh(&self, freshness: Freshness) -> bool {
        let has_lease = self.leadership.has_lease();
        if has_lease && freshness.max_age_ms == 0 {
            return true;
        }
        let mut state = self.state.lock();
        let at_ms = self.now_ms();
        if state.unusable.is_none() && state.note_reader(freshness.max_age_ms, at_ms) {
            self.urged.notify_one();
        }
        let arrival = Arrival { at_ms, asked: state.asked.number, obstacles: state.obstacle.0 };
        has_lease || state.refusal().is_none() && state.is_acceptable(freshness, arrival)
    }

    /// Waits until the copy is as fresh as a reader asks, at most for [`FOLLOWER_READ_TIMEOUT`].
    pub async fn reach(&self, freshness: Freshness) -> Result<(), Failure> {
        if self.is_fresh(freshness) {
            return Ok(());
        }
        let arrival = {
            let mut state = self.state.lock();
            state.is_awaited = state.unusable.is_none();
            Arrival { at_ms: self.now_ms(), asked: state.asked.number, obstacles: state.obstacle.0 }
        };
        self.urged.notify_one();
        let reached = self.wait_for(|state| {
            if let Some(refusal) = state.refusal() {
                return Some(Err(refusal));
            }
            if state.is_acceptable(freshness, arrival) {
                return Some(Ok(()));
            }
            let is_young = state.is_young(freshness.max_age_ms, arrival.at_ms);
            // These entries come from the disk, and need no leader.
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

    /// Waits until `decide` returns a result. Returns `None` after [`FOLLOWER_READ_TIMEOUT`].
    async fn wait_for<T>(&self, decide: impl Fn(&CopyState) -> Option<T>) -> Option<T> {
        let waiting = async {
            loop {
                // It notices every notification from its creation on.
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

    // ---- Raft thread ----

    /// Publishes the last applied entry, and whether leaders send entries to this server.
    pub fn set_applied(&self, applied: Position, is_replicated: bool) {
        self.update(|state| {
            state.is_dismissed &= state.applied == applied;
            state.applied = applied;
            state.unusable = (!is_replicated).then_some(failure::NO_COPY);
            state.recovered.take_if(|last| last.index <= applied.index);
            state.confirm_applied(false);
        });
    }

    /// Sets an entry that was committed before the start. Readers see no older state.
    pub fn set_recovered(&self, last: Position) {
        self.update(|state| state.recovered = (state.applied.index < last.index).then_some(last));
    }

    /// Refuses all readers, because the node has stopped or is fenced.
    pub fn close(&self) {
        self.update(|state| state.unusable = Some(failure::COPY_CLOSED));
    }

    // ---- questions ----

    /// Returns the entry of [`LocalCopy::set_recovered`] while it is not applied.
    pub fn recovered(&self) -> Option<Position> {
        self.state.lock().recovered
    }

    /// Waits until a question is due. Only one task may call this.
    pub async fn due(&self) {
        loop {
            let due_in_ms = self.state.lock().due_in_ms(self.now_ms());
            match due_in_ms {
                Some(0) => return,
                Some(ms) => drop(timeout(Duration::from_millis(ms), self.urged.notified()).await),
                None => self.urged.notified().await,
            }
        }
    }

    /// Whether another question may follow so many without an answer. A leader without a lease needs a round
    /// of messages for each.
    pub fn may_ask(&self, unanswered: usize) -> bool {
        unanswered == 0 || unanswered < QUESTIONS_MAX && self.state.lock().is_leased
    }

    /// Returns the next question, which must be sent after this call.
    pub fn ask(&self) -> Question {
        let mut state = self.state.lock();
        state.asked = Question { number: state.asked.number + 1, sent_ms: self.now_ms() };
        state.is_awaited = false;
        state.asked
    }

    /// Records an answer of the leader. Returns whether its position is not applied yet: the Raft core then
    /// needs it, because the leader's next message may be a heartbeat away.
    pub fn answered(&self, mut question: Question, answer: ReadIndex) -> bool {
        if self.vfs.has(DatabaseDefect::AgeCountsFromAnswer) {
            question.sent_ms = self.now_ms();
        }
        let mut is_ahead = false;
        self.update(|state| {
            state.is_leased = answer.has_lease;
            state.is_dismissed = false;
            if !answer.has_lease {
                state.demands[1] = Demand::default();
            }
            // This answer also serves the readers of those that it replaces. After `dqlite recover` the
            // positions of earlier ones may never be reached.
            state.unapplied.retain(|(_, earlier)| earlier.index < answer.position.index);
            state.unapplied.truncate(QUESTIONS_MAX);
            state.unapplied.push_back((question, answer.position));
            state.confirm_applied(self.vfs.has(DatabaseDefect::ReadBeforeIndexIsApplied));
            is_ahead = !state.has_applied(answer.position);
        });
        is_ahead
    }

    /// Makes a question due, because those without an answer have gone to a former leader.
    pub fn ask_again(&self) {
        self.state.lock().is_awaited = true;
    }

    /// Gives the waiting readers the reason why the leader cannot be asked. No question is due before the
    /// next read.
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
    /// Answers a question, as the leader.
    pub async fn read_index(&self) -> Result<ReadIndex, Refused> {
        let copy = &self.copy;
        if !self.leadership.has_lease() {
            self.confirm_read().await?;
        } else if copy.now_ms() >= copy.renewed_ms.load(Ordering::Relaxed) + RENEWAL_PERIOD_MS {
            copy.renewed_ms.store(copy.now_ms(), Ordering::Relaxed);
            self.renew_lease();
        }
        // A client has its answer a moment before the Raft thread publishes the position.
        let begun = copy.vfs.index();
        let applied = copy.wait_for(|state| (state.applied.index >= begun).then_some(state.applied)).await;
        Ok(ReadIndex { position: applied.ok_or(Refused::NotLeader)?, has_lease: self.leadership.has_lease() })
    }

    /// Waits until the copy is as fresh as a reader asks. Fails if the database does not exist. Only the
    /// leader can say that: an old copy without the database is no empty database.
    pub async fn reach_database(&self, name: &[u8], freshness: Freshness) -> Result<(), Failure> {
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
