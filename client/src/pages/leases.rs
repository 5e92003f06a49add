//! Acquires, renews and returns the [read leases] that a process holds on one database.
//!
//! An application's own SQLite reads a replicated database from a local page cache. For reads to be
//! linearizable, every transaction would first have to ask the leader whether the database has changed. A
//! *read lease* avoids that round trip: the leader promises not to commit to the database for a short time,
//! at most 150 ms. If another client wants to commit earlier, the leader *recalls* the lease, which means
//! that it asks for the lease back. It holds the commit until the lease is returned or has expired.
//!
//! # Messages
//!
//! A lease belongs to the network connection (the *channel*) on which it was granted.
//!
//! * The client asks for a lease with the request WATCH. It can also ask as part of a commit, or as part of
//!   the request VERSION, which fetches the Raft log index of the database's current state.
//! * The leader recalls a lease by sending the message EMPTY. It also does so when half of the lease is over,
//!   so that the client can get a new lease before the old one expires.
//! * The client returns the lease by sending its next request on that channel. If the client wants another
//!   lease, it sends WATCH. Otherwise it sends UNLOCK, which normally releases the database's write lock, but
//!   here only returns the lease.
//!
//! # Example
//!
//! 1. At 0 ms, process P sends VERSION. The leader responds with the log index 40 and a lease of 144 ms. To
//!    allow for clock drift, P counts from the moment at which it sent the request, and uses only seven
//!    eighths of the lease. So for P the lease ends at 126 ms.
//! 2. P's transactions now begin and read from the cache without any message.
//! 3. At 50 ms, process Q sends a commit that changes page 7. The leader replicates it as entry 41, and sends
//!    EMPTY to P.
//! 4. A background thread of P stops using the lease, and only then sends WATCH. New transactions of P wait
//!    briefly for the next lease.
//! 5. The leader commits entry 41. It responds to the WATCH with the index 41, the new page 7 and a new
//!    lease, and P's transactions continue.
//!
//! If P had been suspended in step 4, Q would have waited until the lease expired on the leader at about 144
//! ms. P's own clock would have ended the lease before that.
//!
//! # Invariant
//!
//! The cache must never use a lease that has been returned, or it would serve stale pages. So the cache stops
//! using a lease before the request that returns the lease is sent.
//!
//! A new lease may arrive on one channel before an old lease on another channel has been returned. The cache
//! then uses only the new lease. The old lease is returned, and is not renewed.
//!
//! The functions of this module run under a process-wide mutex, so they must never wait for a server.
//!
//! [read leases]: ../../../docs/internals/glossary.md#read-lease

use std::sync::Arc;
use std::time::Duration;

use super::channel::{PageChannel, until};
use super::core::{Cache, CacheSnapshot, LeasePolicy};
use super::database::PageDatabase;
use super::now;
use super::socket::GuardedSocket;
use crate::routing::search::ANSWER_TIMEOUT;
use crate::values::RoundTripError;
use crate::wire::pages::{CommittedResponse, Operation, Version, VersionResponse, Wants};
use crate::wire::response::Response;

/// Maximum number of changed pages whose content the client wants to receive along with a lease or a lock.
pub(super) const IMAGES_MAX: u32 = 48;
/// After a lease was returned, readers wait for the next lease for one round trip plus this time. That covers
/// a commit on a fast disk. After that, asking the leader directly is quicker.
const PAUSE_SLACK: Duration = Duration::from_millis(2);
/// Additional time for which a session that polls for the write lock waits for the next lease.
const POLLER_PAUSE_SLACK: Duration = Duration::from_millis(10);
/// Upper bound on the round trip that is used for the readers' pause.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(50);
/// If a connection begins transactions at shorter intervals than this, it always waits for the next lease
/// instead of asking the leader.
const BUSY_READER_GAP: Duration = Duration::from_micros(200);

/// The read lease of one database, with the channels on which leases are held or requested.
///
/// The messages on one channel follow this pattern:
///
/// ```text
/// VERSION, WATCH or COMMIT --> lease --> EMPTY --> WATCH: returns the lease and asks for the next one
///                                |             --> UNLOCK: only returns it, if leases have gone unused
///                                +--> LOCK: a write transaction takes over the channel
/// ```
///
/// The last arrow applies if the lease includes an [`IdleLock`]. That LOCK is the only request that does not
/// return the lease.
#[derive(Default)]
pub(super) struct ClientLeases {
    watches: Vec<LeaseChannel>,
    pub(super) demand: LeasePolicy,
    /// Whether a VERSION request that asks for a lease is in flight.
    pub(super) is_asking: bool,
    /// Time until which readers wait for the next lease, which is expected soon. Zero if there is no such
    /// pause.
    pause_end: Duration,
    /// Time that the last VERSION request took.
    round_trip: Duration,
}

/// Lease that a response has granted.
pub(super) struct GrantedLease {
    version: Version,
    lease_us: u64,
    has_idle_lock: bool,
    has_firm_lock: bool,
    /// Time at which the request was sent, from which the client times the lease.
    sent: Duration,
}

impl GrantedLease {
    /// Returns the lease in the response to a VERSION or WATCH that was sent at `sent`. Unless the response
    /// `is_applied` to the cache, the lease gets the duration 0: it cannot be used, but must still be
    /// returned.
    pub(super) fn of_version(current: &VersionResponse, is_applied: bool, sent: Duration) -> GrantedLease {
        let VersionResponse { version, has_idle_lock, has_firm_lock, .. } = *current;
        let lease_us = if is_applied { current.lease_us } else { 0 };
        GrantedLease { version, lease_us, has_idle_lock, has_firm_lock, sent }
    }

    /// Returns the lease in the response to a commit that was sent at `sent`, if the response has one.
    pub(super) fn of_commit(committed: &CommittedResponse, sent: Duration) -> Option<GrantedLease> {
        let CommittedResponse { lease_us, has_idle_lock, has_firm_lock, .. } = *committed;
        let version = committed.version()?;
        (lease_us > 0).then_some(GrantedLease { version, lease_us, has_idle_lock, has_firm_lock, sent })
    }
}

/// Write lock that the process keeps between transactions, as part of a read lease.
#[derive(Clone, Copy)]
pub(super) struct IdleLock {
    pub(super) version: Version,
    /// Time at which the lease ends.
    pub(super) end: Duration,
    /// Whether the lock is firm: the leader keeps it even for a LOCK that arrives after the lease has ended.
    pub(super) is_firm: bool,
}

/// The most that the process may ask for when it returns a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Renewal {
    Nothing,
    Lease,
    LeaseAndLock,
}

/// Channel on which a lease is held or requested.
struct LeaseChannel {
    channel: PageChannel,
    awaited: ExpectedMessage,
    /// Time at which the last request was sent.
    sent: Duration,
    /// Whether the process wants to use and renew this channel's lease. Otherwise the lease is returned and
    /// not renewed. Only the channel with the newest lease has this flag. The cache must stop using that
    /// lease before the flag is cleared.
    is_wanted: bool,
}

/// The message that a [`LeaseChannel`] expects next.
#[derive(Clone, Copy)]
enum ExpectedMessage {
    /// None, because no request has been sent yet.
    Nothing,
    /// The response to a WATCH, which named this snapshot as the state of the cache.
    Lease(CacheSnapshot),
    /// EMPTY, with which the leader recalls the lease. The lease may include the idle lock.
    Recall(Option<IdleLock>),
    /// The response to the UNLOCK that has returned the lease.
    Receipt,
}

impl ClientLeases {
    /// Whether any channel holds a lease or has a request in flight.
    pub(super) fn has_channels(&self) -> bool {
        !self.watches.is_empty()
    }

    /// Returns the sockets on which a response or a recall is expected.
    pub(super) fn sockets(&self) -> impl Iterator<Item = Arc<GuardedSocket>> {
        self.watches.iter().map(|watch| watch.channel.socket.clone())
    }

    /// Whether a read that must ask the leader anyway should also ask for a lease.
    pub(super) fn is_wanted_with_read(&self) -> bool {
        !self.is_asking && !self.has_wanted_channel() && self.demand.wants_lease_with_read()
    }

    fn has_wanted_channel(&self) -> bool {
        self.watches.iter().any(|watch| watch.is_wanted)
    }

    /// Stops the cache from using its lease. Returns whether any transaction has used the lease.
    fn stop_using(&mut self, database: &PageDatabase) -> bool {
        let was_used = database.end_lease();
        if was_used {
            self.demand.note_use();
        }
        was_used
    }

    /// Records a read that had to ask the leader. Returns whether the process should now ask for a lease with
    /// WATCH.
    pub(super) fn note_read(&mut self, found_change: bool, sent: Duration) -> bool {
        let now = now();
        self.round_trip = now.saturating_sub(sent).min(ROUND_TRIP_MAX);
        self.demand.note_round_trip(self.round_trip);
        self.demand.note_read(found_change, now) && !self.has_wanted_channel()
    }

    /// Adds a channel on which the lease thread will ask for a lease.
    pub(super) fn watch(&mut self, channel: PageChannel) {
        self.watches.push(LeaseChannel {
            channel,
            awaited: ExpectedMessage::Nothing,
            sent: now(),
            is_wanted: true,
        });
    }

    /// Starts to use the lease that a response has granted on this channel, and gives up any previous lease.
    pub(super) fn adopt(&mut self, database: &PageDatabase, channel: PageChannel, grant: &GrantedLease) {
        self.give_up(database);
        self.demand.note_answer(true, now());
        self.watches.push(LeaseChannel {
            channel,
            awaited: take(database, grant),
            sent: now(),
            is_wanted: true,
        });
    }

    /// Stops using the lease, and leaves it to the lease thread to return it.
    pub(super) fn give_up(&mut self, database: &PageDatabase) {
        if self.has_wanted_channel() {
            self.stop_using(database);
        }
        for watch in &mut self.watches {
            watch.is_wanted = false;
        }
        self.end_pause(database);
    }

    /// Stops using the lease, and closes the channels without returning it. The leader must then wait for the
    /// lease to expire.
    pub(super) fn abandon(&mut self, database: &PageDatabase) {
        self.give_up(database);
        self.watches.clear();
    }

    /// Takes the channel that holds the idle lock, if that lock is still valid and is for the state with this
    /// `digest`. The cache keeps using the lease, because the LOCK that follows does not return it.
    pub(super) fn take_idle_lock(&mut self, digest: u64) -> Option<(PageChannel, IdleLock)> {
        let position = self.holder()?;
        let ExpectedMessage::Recall(Some(lock)) = self.watches[position].awaited else { return None };
        if lock.version.digest != digest || now() >= lock.end {
            return None;
        }
        Some((self.take_channel(position), lock))
    }

    /// Stops using the lease, and takes its channel. The caller's next request on that channel returns the
    /// lease.
    pub(super) fn take_holder(&mut self, database: &PageDatabase) -> Option<PageChannel> {
        let position = self.holder()?;
        self.stop_using(database);
        Some(self.take_channel(position))
    }

    fn holder(&self) -> Option<usize> {
        self.watches
            .iter()
            .position(|watch| watch.is_wanted && matches!(watch.awaited, ExpectedMessage::Recall(_)))
    }

    fn take_channel(&mut self, position: usize) -> PageChannel {
        let mut channel = self.watches.swap_remove(position).channel;
        // The leader sends its EMPTY before the response to the next request.
        channel.skip_answer();
        channel
    }

    /// Makes readers wait briefly for the next lease instead of asking the leader.
    pub(super) fn begin_pause(&mut self) {
        self.pause_end = now() + self.round_trip + PAUSE_SLACK;
    }

    /// Ends the pause, and wakes the readers that are waiting for the next lease.
    pub(super) fn end_pause(&mut self, database: &PageDatabase) {
        if !std::mem::take(&mut self.pause_end).is_zero() {
            database.pause_ended.notify_all();
        }
    }

    /// Returns how much longer a reader should wait for the next lease, or `None` if it should ask the leader
    /// now.
    ///
    /// `gap` is the time since the reader's previous transaction began. A reader that comes rarely is served
    /// sooner by the leader. A session that `is_polling` for the write lock waits longer, because it cannot
    /// get the lock before the pending commit is done.
    pub(super) fn pause_left(&self, gap: Duration, is_polling: bool) -> Option<Duration> {
        if is_polling && !self.pause_end.is_zero() {
            return (self.pause_end + POLLER_PAUSE_SLACK).checked_sub(now());
        }
        if gap > self.round_trip.max(BUSY_READER_GAP) {
            return None;
        }
        self.pause_end.checked_sub(now())
    }

    /// Handles the messages that have arrived on all channels. Returns the channels that hold no lease any
    /// more and are free for other requests.
    pub(super) fn proceed(&mut self, database: &PageDatabase, renewal: Renewal) -> Vec<PageChannel> {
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

    /// Handles the messages that have arrived on one channel, and sends the requests that follow from them.
    /// Returns whether another message is expected.
    fn exchange(
        &mut self,
        database: &PageDatabase,
        watch: &mut LeaseChannel,
        renewal: Renewal,
    ) -> Result<bool, RoundTripError> {
        if let ExpectedMessage::Nothing = watch.awaited {
            watch.ask(database, Wants::default())?;
        }
        while let Some(response) = watch.channel.try_receive()? {
            match (watch.awaited, response) {
                (ExpectedMessage::Lease(held), Response::Version(current)) => {
                    let is_applied = database.change_cache(|cache| cache.apply(&held, &current).is_some());
                    self.demand.note_answer(current.lease_us > 0, now());
                    if current.lease_us == 0 {
                        return Ok(false);
                    }
                    watch.awaited = ExpectedMessage::Recall(None);
                    if watch.is_wanted {
                        watch.awaited =
                            take(database, &GrantedLease::of_version(&current, is_applied, watch.sent));
                        self.end_pause(database);
                    }
                }
                (ExpectedMessage::Recall(lock), Response::Empty) => {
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
                (ExpectedMessage::Receipt, Response::Empty) => return Ok(false),
                _ => return Err(watch.channel.invalid("it does not follow WATCH")),
            }
        }
        if !watch.is_wanted && matches!(watch.awaited, ExpectedMessage::Recall(_)) {
            watch.channel.skip_answer();
            watch.ask(database, Wants::default())?;
        }
        Ok(true)
    }
}

/// Lets the cache use a granted lease. Returns what the lease's channel must wait for next.
fn take(database: &PageDatabase, grant: &GrantedLease) -> ExpectedMessage {
    let end = database.change_cache(|cache| {
        cache.take_lease(grant.version, Duration::from_micros(grant.lease_us), grant.sent, now())
    });
    let lock = IdleLock { version: grant.version, end, is_firm: grant.has_firm_lock };
    ExpectedMessage::Recall(grant.has_idle_lock.then_some(lock))
}

impl LeaseChannel {
    /// Sends the channel's next request, which also returns its previous lease: WATCH if another lease is
    /// wanted, and UNLOCK otherwise.
    fn ask(&mut self, database: &PageDatabase, wants: Wants) -> Result<(), RoundTripError> {
        let held = database.with_cache(Cache::snapshot);
        let (operation, awaited) = match self.is_wanted {
            true => (Operation::Watch { held: held.version }, ExpectedMessage::Lease(held)),
            false => (Operation::Unlock, ExpectedMessage::Receipt),
        };
        let wants = Wants { images_max: IMAGES_MAX, first_pages: true, ..wants };
        self.awaited = awaited;
        self.sent = now();
        // This need not wait: the previous request has been answered, so the socket buffer has room for a
        // small request.
        self.channel.send(&database.request_with(operation, wants), &mut until(Duration::ZERO))
    }
}
