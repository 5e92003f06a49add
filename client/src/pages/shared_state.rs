//! Holds the network state that all SQLite connections of a process share for one replicated database.
//!
//! The client fetches and commits database pages for an application's own SQLite. If each SQLite connection
//! had its own sockets, every newly opened connection would have to find the leader and connect again. So the
//! process keeps one [`SharedDatabaseState`] for each database. It contains:
//!
//! * a pool of idle sockets to the leader (*channels*);
//! * the addresses of the known servers;
//! * the *[read leases]*, which are the leader's promises that the database will not change for a short time;
//! * a record of which SQLite connection of the process is writing.
//!
//! A single mutex in [`super::registry`] protects the states of all databases. So no function in this module
//! may wait for the network, or it would block every database of the process.
//!
//! [read leases]: ../../../docs/internals/glossary.md#read-lease

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::channel::PageChannel;
use super::core::{LeasePolicy, Misses};
use super::database::PageDatabase;
use super::leases::{ClientLeases, Renewal};
use super::now;
use super::open_writer::OpenWriter;
use super::route::KnownCluster;
use super::turn::{RefusalSeries, WriteTurn};

/// Age of the list of servers at which the client asks for a new list along with its next request.
const LIST_REFRESH_PERIOD: Duration = Duration::from_secs(2);
/// Number of idle channels that are kept in addition to one for each session.
const SPARE_CHANNELS: usize = 2;
/// Number of times that requests may borrow the channel of the read lease before the process opens another
/// channel. Borrowing ends the lease, which costs the next transaction one round trip. A new channel costs
/// three.
const BORROWINGS_MAX: u32 = 3;

/// Channel to a follower that is closer than the leader, with its backoff times. One session uses the channel
/// at a time.
#[derive(Default)]
pub(super) struct Nearby {
    pub(super) channel: Option<PageChannel>,
    pub(super) next_read_at: Duration,
    pub(super) next_connect_at: Duration,
}

impl Nearby {
    /// Takes the channel, unless the follower has just refused a request.
    pub(super) fn take_channel(&mut self) -> Option<PageChannel> {
        self.channel.take_if(|_| now() >= self.next_read_at)
    }
}

/// Channels, servers and leases of one database, shared by all its sessions in this process.
pub(super) struct SharedDatabaseState {
    pub(super) database: Arc<PageDatabase>,
    sessions: usize,
    /// Time at which a session was last closed.
    pub(super) closed_at: Duration,
    /// Time until which the channels of closed sessions stay open ("linger"), in case the application opens
    /// the database again.
    lingers_until: Option<Duration>,
    /// Whether the channels have outlived the last session at least once before.
    pub(super) has_lingered: bool,
    /// Channels to the leader that have no request in flight, and hold neither a lock nor a lease.
    pub(super) idle: Vec<PageChannel>,
    idle_max: usize,
    /// Number of times that a request has borrowed the channel of the read lease.
    borrowings: u32,
    pub(super) nearby: Nearby,
    pub(super) misses: Misses,
    pub(super) known: KnownCluster,
    /// Time at which the list of servers was last received or requested.
    pub(super) listed_at: Duration,
    pub(super) leases: ClientLeases,
    /// Whether the last response to VERSION said that this client has the right to write pages.
    pub(super) may_write: bool,
    /// The process's latest write transaction, for as long as it is open.
    pub(super) writer: Weak<OpenWriter>,
    /// The turn of the session that is currently writing or asking for the write lock.
    pub(super) turn: Weak<WriteTurn>,
    /// Recent attempts of any session to take the write lock during another session's turn.
    pub(super) refusals: RefusalSeries,
}

impl SharedDatabaseState {
    pub(super) fn new(database: PageDatabase) -> SharedDatabaseState {
        SharedDatabaseState {
            known: KnownCluster { cluster: database.identity.cluster, ..KnownCluster::default() },
            database: Arc::new(database),
            sessions: 0,
            closed_at: Duration::ZERO,
            lingers_until: None,
            has_lingered: false,
            idle: Vec::new(),
            idle_max: 0,
            borrowings: 0,
            nearby: Nearby::default(),
            misses: Misses::default(),
            listed_at: Duration::ZERO,
            leases: ClientLeases::default(),
            may_write: false,
            writer: Weak::new(),
            turn: Weak::new(),
            refusals: RefusalSeries::default(),
        }
    }

    /// Records that a session has been opened.
    pub(super) fn open(&mut self) {
        self.sessions += 1;
        self.idle_max = self.idle_max.max(self.sessions + SPARE_CHANNELS);
    }

    /// Records that a session has been closed. Its channels stay open for the time `linger`.
    pub(super) fn close(&mut self, linger: Duration) {
        self.sessions -= 1;
        self.closed_at = now();
        self.lingers_until = Some(self.closed_at + linger);
        if linger.is_zero() {
            self.stop_lingering();
        }
    }

    /// Closes the channels that the open sessions do not need. If no session is open, also gives up the read
    /// lease.
    pub(super) fn stop_lingering(&mut self) {
        self.lingers_until = None;
        self.idle_max = if self.is_open() { self.sessions + SPARE_CHANNELS } else { 0 };
        self.idle.truncate(self.idle_max);
        if !self.is_open() {
            self.borrowings = 0;
            self.nearby = Nearby::default();
            self.leases.give_up(&self.database);
            self.leases.demand = LeasePolicy::default();
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.sessions > 0
    }

    /// Whether the process has exactly one open session of the database.
    pub(super) fn has_one_session(&self) -> bool {
        self.sessions == 1
    }

    /// Whether the database has an open session, or its channels are lingering after the last session.
    pub(super) fn keeps_channels(&self) -> bool {
        self.is_open() || self.lingers_until.is_some()
    }

    /// Whether there are channels to the leader that no session is using.
    pub(super) fn has_channels(&self) -> bool {
        !self.idle.is_empty() || self.leases.has_channels()
    }

    /// Whether the list of servers is so old that the next request should refresh it. Read leases are not
    /// renewed while this is true, because a process that only renewed its lease would never learn of new
    /// servers.
    pub(super) fn needs_list(&self, now: Duration) -> bool {
        now >= self.listed_at + LIST_REFRESH_PERIOD
    }

    /// Takes an idle channel for a request, or else borrows the channel of the read lease. Returns `None` if
    /// the caller should open a new channel.
    pub(super) fn take_channel(&mut self, now: Duration) -> Option<PageChannel> {
        self.idle.retain(|channel| channel.fallback_until.is_none_or(|until| now < until));
        if !self.idle.is_empty() || self.borrowings >= BORROWINGS_MAX || self.known.leader.is_none() {
            return self.idle.pop();
        }
        let channel = self.leases.take_holder(&self.database)?;
        self.borrowings += 1;
        Some(channel)
    }

    /// Keeps a channel for later requests. Closes it instead if there are enough idle channels, or if its
    /// server is no longer the leader.
    pub(super) fn keep(&mut self, channel: PageChannel) {
        let is_useful =
            channel.fallback_until.is_some() || self.known.leader.as_ref() == Some(&channel.address);
        if is_useful && self.idle.len() < self.idle_max {
            self.idle.push(channel);
        }
    }

    /// Forgets the leader if it has this address, so that the next request starts with a search.
    pub(super) fn forget_leader(&mut self, address: &str) {
        self.known.leader.take_if(|leader| **leader == *address);
        self.leases.demand.forget_round_trip();
        self.idle.retain(|channel| *channel.address != *address);
    }

    /// Does the lease thread's periodic work for this database: ends the lingering when it is due, and
    /// handles the messages about leases.
    pub(super) fn proceed(&mut self, now: Duration) {
        if self.lingers_until.is_some_and(|until| until <= now) {
            self.stop_lingering();
        }
        let renewal = match self.is_open() {
            _ if self.needs_list(now) => Renewal::Nothing,
            true => Renewal::LeaseAndLock,
            false => Renewal::Lease,
        };
        for channel in self.leases.proceed(&self.database, renewal) {
            self.keep(channel);
        }
    }

    /// Drops the channels that a child of `fork` has inherited from its parent.
    pub(super) fn forget_parent(&mut self) {
        self.idle.clear();
        self.nearby = Nearby::default();
        self.leases = ClientLeases::default();
        self.borrowings = 0;
        self.closed_at = Duration::ZERO;
        self.lingers_until = None;
        self.has_lingered = false;
    }
}
