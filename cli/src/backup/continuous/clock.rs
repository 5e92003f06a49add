//! Compares the clock of this machine with the leader's, so that one wrong clock does no harm to a backup.
//!
//! A machine that boots with its clock a year ahead would find the whole backup expired, and prune it. A
//! machine whose clock is a year behind would date its base backup a year back, and the next run would prune
//! everything before that base backup. Nothing tells which of two clocks is the wrong one, so each decision
//! takes the side on which an error is harmless:
//!
//! | decision | clock | effect of a wrong clock |
//! |---|---|---|
//! | which states have expired | the earlier one | files stay longer |
//! | the time of a base backup or a deletion | the later one | files stay longer |
//! | the time of a transaction | the leader's | a restore by time fails (see `archive::timeline`) |
//! | how far the backup is complete | this machine's | the same |
//!
//! No request returns the leader's time. But the leader reports the time of each transaction by its own
//! clock, which therefore shows at least that time. If the cluster has been idle, its newest transaction is
//! old. The times in the table `dqlite_events` and the leader's uptime then give a better estimate. Each such
//! *reading* is carried forward with the monotonic clock, which nobody sets.
//!
//! For example, this machine's clock shows 2028, and the newest transaction is from 4 January 2027. With a
//! retention of 7 days, the backup keeps all states since 28 December 2026. Without any reading, as in a run
//! that has never reached the cluster, nothing is pruned.

use std::time::{Duration, Instant};

use dqlite::{Client, Error, Position};
use parking_lot::Mutex;

use super::context::Context;
use super::history::LeaderStatus;
use crate::backup::time::{DAY_MS, is_clearly_after, is_future, milliseconds, now_ms, utc};
use crate::cluster::tables::{self, EventRow};

/// A reading confirms this machine's clock if it differs by at most this many milliseconds.
const CONFIRMING_MS: u64 = 60_000;
/// Minimum time between two inquiries, unless there are signs that a clock has been set.
const INQUIRY_PERIOD: Duration = Duration::from_secs(5);
/// Maximum number of requests with which an inquiry searches the log for a transaction.
const SEARCHES_MAX: usize = 16;
/// Minimum time between two warnings about the clocks.
const WARNING_PERIOD: Duration = Duration::from_secs(3600);

/// The time of the last transaction that the backup has received. A process follows only one cluster, so the
/// backups of all its databases share the readings.
static RECEIVED: Mutex<Option<ClockReading>> = Mutex::new(None);
static INQUIRY: Mutex<ClockInquiry> = Mutex::new(ClockInquiry { ended: None, commit: None, events: None });
static WARNED_AT: Mutex<Option<Instant>> = Mutex::new(None);

/// A time that a clock had reached at the moment `taken_at`, in milliseconds since 1970.
#[derive(Clone, Copy)]
struct ClockReading {
    time_ms: u64,
    taken_at: Instant,
}

impl ClockReading {
    fn new(time_ms: u64) -> ClockReading {
        ClockReading { time_ms, taken_at: Instant::now() }
    }

    /// Returns the time that the clock has reached by now, unless it has been set.
    fn current_ms(self) -> u64 {
        self.time_ms.saturating_add(self.taken_at.elapsed().as_millis() as u64)
    }
}

/// The readings for which the leader was asked.
#[derive(Clone, Copy)]
struct ClockInquiry {
    /// This machine's clock at the end of the last inquiry.
    ended: Option<ClockReading>,
    /// The time of the newest transaction in the leader's log.
    commit: Option<ClockReading>,
    events: Option<ClockReading>,
}

fn differ(time_ms: u64, other_ms: u64) -> bool {
    is_clearly_after(time_ms, other_ms) || is_clearly_after(other_ms, time_ms)
}

fn confirms(reading: ClockReading) -> bool {
    reading.current_ms().abs_diff(now_ms()) <= CONFIRMING_MS
}

impl ClockInquiry {
    /// Returns current readings. If the leader does not respond, the earlier readings stay valid.
    fn current(context: &Context) -> ClockInquiry {
        let mut inquiry = INQUIRY.lock();
        let is_ahead = |reading: ClockReading| is_future(reading.current_ms());
        let was_ahead = inquiry.commit.is_some_and(is_ahead);
        let received = *RECEIVED.lock();
        let is_recent = |ended: ClockReading| {
            let is_own_set = differ(ended.current_ms(), now_ms());
            let is_leaders_set =
                received.is_some_and(|news| news.taken_at > ended.taken_at && is_ahead(news) != was_ahead);
            ended.taken_at.elapsed() < INQUIRY_PERIOD && !is_own_set && !is_leaders_set
        };
        if !inquiry.ended.is_some_and(is_recent) {
            let _ = context.runtime.block_on(inquiry.repeat(&context.client, context.db.name()));
            inquiry.ended = Some(ClockReading::new(now_ms()));
        }
        *inquiry
    }

    async fn repeat(&mut self, client: &Client, database: &str) -> Result<(), Error> {
        let leader = LeaderStatus::ask(client).await?;
        // A reading of the same transaction is kept, because the time since then counts too.
        if let Some(time_ms) = newest_commit_ms(client, &leader, database).await?
            && self.commit.is_none_or(|earlier| differ(earlier.time_ms, time_ms))
        {
            self.commit = Some(ClockReading::new(time_ms));
        }
        if !self.commit.is_some_and(confirms) {
            // A certificate that is limited to some databases may not read this table.
            let events = tables::read(client, &leader.address).await?;
            let times = events.iter().filter_map(|event| time_after_event(event, leader.uptime_ms));
            self.events = times.max().map(ClockReading::new);
        }
        Ok(())
    }

    fn readings(self) -> impl Iterator<Item = ClockReading> {
        [self.commit, self.events, *RECEIVED.lock()].into_iter().flatten()
    }

    /// Returns the time of the newest transaction, if that is in the future by this machine's clock.
    fn future_commit_ms(self) -> Option<u64> {
        self.commit.or(*RECEIVED.lock()).map(ClockReading::current_ms).filter(|time_ms| is_future(*time_ms))
    }
}

/// Returns a time that the leader's clock has reached according to a row of `dqlite_events`. The first event
/// is the leader's start, so the uptime has passed since.
fn time_after_event(event: &EventRow, uptime_ms: u64) -> Option<u64> {
    let time: jiff::Timestamp = event.time.parse().ok()?;
    let passed_ms = if event.number == 1 { uptime_ms } else { 0 };
    Some(u64::try_from(time.as_millisecond()).ok()?.saturating_add(passed_ms))
}

/// Returns the time of one of the newest transactions that the client may read. Looks ever further back from
/// the end of the log, whose last entries may be of another kind.
async fn newest_commit_ms(
    client: &Client,
    leader: &LeaderStatus,
    database: &str,
) -> Result<Option<u64>, Error> {
    let mut distance = 1;
    let mut term = leader.term;
    for _ in 0..SEARCHES_MAX {
        let index = leader.applied_index.saturating_sub(distance).max(1);
        let mut changes = client.database(database).changes(Position { index, term });
        match changes.next_of_all(Duration::ZERO).await {
            Ok(batch) => match batch.changes.last() {
                Some(change) => return Ok(Some(milliseconds(change.time))),
                None if index == 1 => break,
                None => distance *= 4,
            },
            // The status does not tell the term of an entry.
            Err(error) if error.is_position_unknown() && term > 1 => term -= 1,
            Err(error @ Error::NotCommitted(_)) => return Err(error),
            Err(_) => break,
        }
    }
    Ok(None)
}

/// Takes note of the time that the leader has reported for a received transaction.
pub fn note_commit(time_ms: u64) {
    *RECEIVED.lock() = Some(ClockReading::new(time_ms));
}

/// Returns the time that both clocks have reached, in milliseconds since 1970. Returns `None` if nothing is
/// known about the leader's clock.
pub fn earlier_clock_ms(context: &Context, stored_index: u64) -> Option<u64> {
    let leader_ms = ClockInquiry::current(context).readings().map(ClockReading::current_ms).max()?;
    let own_ms = now_ms();
    if own_ms.saturating_sub(leader_ms) > DAY_MS {
        warn(context, stored_index, leader_ms, "Old files are pruned only as the earlier time allows");
    }
    Some(if own_ms.saturating_sub(leader_ms) <= CONFIRMING_MS { own_ms } else { leader_ms })
}

/// Returns the leader's time if it is later than that of this machine, and otherwise 0. A base backup or a
/// deletion must not get an earlier time than this.
pub fn leader_ahead_ms(context: &Context) -> u64 {
    ClockInquiry::current(context).future_commit_ms().unwrap_or(0)
}

/// Returns whether the leader's clock agrees with this machine's, so that a time in the future is wrong.
pub fn is_confirmed(context: &Context) -> bool {
    let inquiry = ClockInquiry::current(context);
    inquiry.future_commit_ms().is_none() && inquiry.readings().any(confirms)
}

/// Prints the event `warning` about `leader_ms`, a time of the leader that does not fit this machine's clock.
pub fn warn(context: &Context, stored_index: u64, leader_ms: u64, consequence: &str) {
    let mut warned_at = WARNED_AT.lock();
    if warned_at.is_some_and(|at| at.elapsed() < WARNING_PERIOD) {
        return;
    }
    *warned_at = Some(Instant::now());
    let text = format!(
        "A clock may be wrong: this machine has {} UTC, and the leader has reported {} UTC. {consequence}. \
         Check the clocks of both machines",
        utc(now_ms()),
        utc(leader_ms)
    );
    context.print_event(stored_index, "warning", &text);
}

/// Returns whether a timer for `due_ms` has run out at `now_ms`. The timer was set for at most `longest_ms`.
/// If more time than that is left, the clock has been set back, and the timer counts as run out too.
pub fn is_due(due_ms: u64, longest_ms: u64, now_ms: u64) -> bool {
    due_ms <= now_ms || is_clearly_after(due_ms, now_ms.saturating_add(longest_ms))
}
