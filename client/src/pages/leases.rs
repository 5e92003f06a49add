//! Read leases of one database, and the channels on which the process holds them.
//!
//! ```text
//! VERSION, WATCH, COMMIT -> lease -> EMPTY, at a recall or at half of it -> WATCH, if the lease is used
//!                             |                                          -> UNLOCK, which only returns it
//!                             +----> LOCK: a session takes the channel, and begins with the idle lock
//! ```
//!
//! The cache never uses a lease that is returned. So the lease of the cache ends before a wanted channel
//! sends a request, and when a channel stops being wanted. At most one channel is wanted, and only that one
//! takes leases.
//!
//! All of this runs under the lock of the registry, and nothing waits for a server.

use std::sync::Arc;
use std::time::Duration;

use super::channel::{Channel, until};
use super::core::{Cache, Demand, Snapshot};
use super::database::Database;
use super::now;
use super::socket::Socket;
use crate::routing::search::ANSWER_TIMEOUT;
use crate::values::CallError;
use crate::wire::pages::{Committed, Current, Operation, Version, Wants};
use crate::wire::response::Response;

/// Largest number of changed pages that a process wants with a lease or a lock.
pub(super) const IMAGES_MAX: u32 = 48;
/// Time by which the pause of the readers may exceed a round trip. It covers a commit on a fast disk. After
/// that, asking the leader is quicker.
const PAUSE_SLACK: Duration = Duration::from_millis(2);
/// Time by which the pause is longer for a session that polls for the write lock.
const POLLER_PAUSE_SLACK: Duration = Duration::from_millis(10);
/// Longest round trip that counts for the pause.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(50);
/// Time between two transactions of a connection below which it always waits for the next lease.
const BUSY_READER_GAP: Duration = Duration::from_micros(200);

/// Leases of one database.
#[derive(Default)]
pub(super) struct Leases {
    watches: Vec<Watch>,
    pub(super) demand: Demand,
    /// Whether a read that asks for a lease is under way.
    pub(super) is_asking: bool,
    /// Time until which readers wait for the next lease, which is on its way.
    pause_end: Duration,
    /// Duration of the last VERSION.
    round_trip: Duration,
}

/// Lease that an answer has brought.
pub(super) struct Grant {
    version: Version,
    lease_us: u64,
    has_idle_lock: bool,
    has_firm_lock: bool,
    /// Time at which its request was sent.
    sent: Duration,
}

impl Grant {
    /// Returns the lease of a VERSION or WATCH that was sent at this time. It is only good for its return
    /// unless the answer `is_applied` to the cache.
    pub(super) fn of_version(current: &Current, is_applied: bool, sent: Duration) -> Grant {
        let Current { version, has_idle_lock, has_firm_lock, .. } = *current;
        let lease_us = if is_applied { current.lease_us } else { 0 };
        Grant { version, lease_us, has_idle_lock, has_firm_lock, sent }
    }

    /// Returns the lease of a commit that was sent at this time, if it has one.
    pub(super) fn of_commit(committed: &Committed, sent: Duration) -> Option<Grant> {
        let Committed { lease_us, has_idle_lock, has_firm_lock, .. } = *committed;
        let version = committed.version()?;
        (lease_us > 0).then_some(Grant { version, lease_us, has_idle_lock, has_firm_lock, sent })
    }
}

/// Write lock that the process keeps between transactions.
#[derive(Clone, Copy)]
pub(super) struct IdleLock {
    pub(super) version: Version,
    /// End of its lease.
    pub(super) end: Duration,
    /// Whether the leader keeps it for a LOCK that arrives after that.
    pub(super) is_firm: bool,
}

/// Most that the process may ask for when it returns a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Renewal {
    Nothing,
    Lease,
    LeaseAndLock,
}

/// Channel with a lease, or with a request for one.
struct Watch {
    channel: Channel,
    awaited: Awaited,
    /// Time at which the last request was sent.
    sent: Duration,
    is_wanted: bool,
}

#[derive(Clone, Copy)]
enum Awaited {
    /// Nothing, because no request was sent yet.
    Nothing,
    /// Answer to the WATCH that has named this state.
    Lease(Snapshot),
    /// EMPTY, which asks for the lease back.
    Recall(Option<IdleLock>),
    /// Answer to the request that has returned the lease.
    Receipt,
}

impl Leases {
    /// Whether any channel has a lease, or a request under way.
    pub(super) fn has_channels(&self) -> bool {
        !self.watches.is_empty()
    }

    /// Returns the sockets on which an answer or a recall is due.
    pub(super) fn sockets(&self) -> impl Iterator<Item = Arc<Socket>> {
        self.watches.iter().map(|watch| watch.channel.socket.clone())
    }

    /// Whether a read that must ask the leader should ask for a lease too.
    pub(super) fn is_wanted_with_read(&self) -> bool {
        !self.is_asking && !self.has_wanted_channel() && self.demand.wants_lease_with_read()
    }

    fn has_wanted_channel(&self) -> bool {
        self.watches.iter().any(|watch| watch.is_wanted)
    }

    /// Ends the lease of the cache. Returns whether a transaction has used it.
    fn stop_using(&mut self, database: &Database) -> bool {
        let was_used = database.end_lease();
        if was_used {
            self.demand.note_use();
        }
        was_used
    }

    /// Notes a read that had to ask the leader. Returns whether the process should send WATCH.
    pub(super) fn note_read(&mut self, found_change: bool, sent: Duration) -> bool {
        let now = now();
        self.round_trip = now.saturating_sub(sent).min(ROUND_TRIP_MAX);
        self.demand.note_round_trip(self.round_trip);
        self.demand.note_read(found_change, now) && !self.has_wanted_channel()
    }

    /// Adds a channel on which the lease thread is to ask for a lease.
    pub(super) fn watch(&mut self, channel: Channel) {
        self.watches.push(Watch { channel, awaited: Awaited::Nothing, sent: now(), is_wanted: true });
    }

    /// Takes the lease that an answer has brought on this channel, in the place of any other.
    pub(super) fn adopt(&mut self, database: &Database, channel: Channel, grant: &Grant) {
        self.give_up(database);
        self.demand.note_answer(true, now());
        self.watches.push(Watch { channel, awaited: take(database, grant), sent: now(), is_wanted: true });
    }

    /// Stops using the lease. The lease thread returns it.
    pub(super) fn give_up(&mut self, database: &Database) {
        if self.has_wanted_channel() {
            self.stop_using(database);
        }
        self.watches.iter_mut().for_each(|watch| watch.is_wanted = false);
        self.end_pause(database);
    }

    /// Stops using the lease, and closes the channels without returning it.
    pub(super) fn abandon(&mut self, database: &Database) {
        self.give_up(database);
        self.watches.clear();
    }

    /// Takes the channel that has the idle lock on the state with this digest. The lease continues.
    pub(super) fn take_idle_lock(&mut self, digest: u64) -> Option<(Channel, IdleLock)> {
        let position = self.holder()?;
        let Awaited::Recall(Some(lock)) = self.watches[position].awaited else { return None };
        (lock.version.digest == digest && now() < lock.end).then(|| (self.take_channel(position), lock))
    }

    /// Stops using the lease, and takes its channel for a request that returns it.
    pub(super) fn take_holder(&mut self, database: &Database) -> Option<Channel> {
        let position = self.holder()?;
        self.stop_using(database);
        Some(self.take_channel(position))
    }

    fn holder(&self) -> Option<usize> {
        self.watches.iter().position(|watch| watch.is_wanted && matches!(watch.awaited, Awaited::Recall(_)))
    }

    fn take_channel(&mut self, position: usize) -> Channel {
        let mut channel = self.watches.swap_remove(position).channel;
        // EMPTY precedes the next answer.
        channel.skip_answer();
        channel
    }

    /// Lets readers wait for the next lease for a moment.
    pub(super) fn begin_pause(&mut self) {
        self.pause_end = now() + self.round_trip + PAUSE_SLACK;
    }

    /// Wakes the readers that wait for the next lease.
    pub(super) fn end_pause(&mut self, database: &Database) {
        if !std::mem::take(&mut self.pause_end).is_zero() {
            database.pause_ended.notify_all();
        }
    }

    /// Returns how long a reader should still wait for the next lease, if its last transaction began `gap`
    /// ago. A reader that comes seldom is served sooner by the leader. One that polls for the write lock
    /// gains nothing before the commit.
    pub(super) fn pause_left(&self, gap: Duration, is_polling: bool) -> Option<Duration> {
        if is_polling && !self.pause_end.is_zero() {
            return (self.pause_end + POLLER_PAUSE_SLACK).checked_sub(now());
        }
        if gap > self.round_trip.max(BUSY_READER_GAP) {
            return None;
        }
        self.pause_end.checked_sub(now())
    }

    /// Handles what has arrived. Returns the channels that are free for other requests now.
    pub(super) fn proceed(&mut self, database: &Database, renewal: Renewal) -> Vec<Channel> {
        let mut free = Vec::new();
        for mut watch in std::mem::take(&mut self.watches) {
            let is_waiting = self.exchange(database, &mut watch, renewal);
            if matches!(is_waiting, Ok(true)) && now() < watch.sent + ANSWER_TIMEOUT {
                self.watches.push(watch);
                continue;
            }
            if watch.is_wanted {
                database.end_lease();
                self.end_pause(database);
            }
            match is_waiting {
                Ok(false) => free.push(watch.channel),
                _ => self.demand.note_answer(false, now()),
            }
        }
        free
    }

    /// Answers the frames that have arrived on a channel. Returns whether another one is due.
    fn exchange(
        &mut self,
        database: &Database,
        watch: &mut Watch,
        renewal: Renewal,
    ) -> Result<bool, CallError> {
        if let Awaited::Nothing = watch.awaited {
            watch.ask(database, Wants::default())?;
        }
        while let Some(response) = watch.channel.try_receive()? {
            match (watch.awaited, response) {
                (Awaited::Lease(held), Response::Version(current)) => {
                    let is_applied = database.change_cache(|cache| cache.apply(&held, &current).is_some());
                    self.demand.note_answer(current.lease_us > 0, now());
                    if current.lease_us == 0 {
                        return Ok(false);
                    }
                    watch.awaited = Awaited::Recall(None);
                    if watch.is_wanted {
                        watch.awaited = take(database, &Grant::of_version(&current, is_applied, watch.sent));
                        self.end_pause(database);
                    }
                }
                (Awaited::Recall(lock), Response::Empty) => {
                    let lock = lock.filter(|_| renewal == Renewal::LeaseAndLock);
                    if watch.is_wanted {
                        let was_used = self.stop_using(database);
                        watch.is_wanted =
                            self.demand.note_recall(was_used, lock.is_some()) && renewal != Renewal::Nothing;
                    }
                    if watch.is_wanted {
                        self.begin_pause();
                    }
                    let firm_lock = self.demand.needs_firm_lock(now());
                    watch
                        .ask(database, Wants { idle_lock: lock.is_some(), firm_lock, ..Wants::default() })?;
                }
                (Awaited::Receipt, Response::Empty) => return Ok(false),
                _ => return Err(watch.channel.invalid("it does not follow WATCH")),
            }
        }
        if !watch.is_wanted && matches!(watch.awaited, Awaited::Recall(_)) {
            watch.channel.skip_answer();
            watch.ask(database, Wants::default())?;
        }
        Ok(true)
    }
}

/// Lets the cache use a lease. Returns what its channel waits for.
fn take(database: &Database, grant: &Grant) -> Awaited {
    let end = database.change_cache(|cache| {
        cache.take_lease(grant.version, Duration::from_micros(grant.lease_us), grant.sent, now())
    });
    let lock = IdleLock { version: grant.version, end, is_firm: grant.has_firm_lock };
    Awaited::Recall(grant.has_idle_lock.then_some(lock))
}

impl Watch {
    /// Sends the next request, which returns the last lease.
    fn ask(&mut self, database: &Database, wants: Wants) -> Result<(), CallError> {
        let held = database.with_cache(Cache::snapshot);
        let (operation, awaited) = match self.is_wanted {
            true => (Operation::Watch { held: held.version }, Awaited::Lease(held)),
            false => (Operation::Unlock, Awaited::Receipt),
        };
        let wants = Wants { images_max: IMAGES_MAX, first_pages: true, ..wants };
        self.awaited = awaited;
        self.sent = now();
        // The socket has room for a small request, because the last one has been answered.
        self.channel.send(&database.request_with(operation, wants), &mut until(Duration::ZERO))
    }
}
