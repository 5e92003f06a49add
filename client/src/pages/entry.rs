//! Channels and servers of one database, which its sessions share under the lock of the registry.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::channel::Channel;
use super::core::{Demand, Misses};
use super::database::Database;
use super::leases::{Leases, Renewal};
use super::now;
use super::route::Known;
use super::turn::{Refusals, Turn};
use super::writer::Writer;

/// Age of the list of servers at which a client asks for it with a request.
const LIST_REFRESH_PERIOD: Duration = Duration::from_secs(2);
/// Number of idle channels beyond one for each session.
const SPARE_CHANNELS: usize = 2;
/// Number of times that requests take the channel of the lease before the process opens another one. Each
/// time costs the next transaction a round trip, and a new channel costs three.
const BORROWINGS_MAX: u32 = 3;

/// Channel to a follower that is nearer than the leader. One session uses it at a time.
#[derive(Default)]
pub(super) struct Nearby {
    pub(super) channel: Option<Channel>,
    pub(super) next_read_at: Duration,
    pub(super) next_connect_at: Duration,
}

impl Nearby {
    /// Takes the channel, unless the follower has just refused.
    pub(super) fn take_channel(&mut self) -> Option<Channel> {
        self.channel.take_if(|_| now() >= self.next_read_at)
    }
}

/// Connections of one database.
pub(super) struct Entry {
    pub(super) database: Arc<Database>,
    sessions: usize,
    /// Time at which a session was last closed.
    pub(super) closed_at: Duration,
    /// Time until which the channels of closed sessions stay open.
    lingers_until: Option<Duration>,
    /// Whether channels have outlived the last session before.
    pub(super) has_lingered: bool,
    /// Channels to the leader that have no request under way, and hold nothing.
    pub(super) idle: Vec<Channel>,
    idle_max: usize,
    /// Number of times that a request has taken the channel of the lease.
    borrowings: u32,
    pub(super) nearby: Nearby,
    pub(super) misses: Misses,
    pub(super) known: Known,
    /// Time of the last list of servers.
    pub(super) listed_at: Duration,
    pub(super) leases: Leases,
    /// Whether the last version has come with the right to write.
    pub(super) may_write: bool,
    /// Latest write transaction, while it is open.
    pub(super) writer: Weak<Writer>,
    /// Latest turn at the write lock, while it lasts.
    pub(super) turn: Weak<Turn>,
    /// Attempts of all sessions that have met the turn of another one.
    pub(super) refusals: Refusals,
}

impl Entry {
    pub(super) fn new(database: Database) -> Entry {
        Entry {
            known: Known { cluster: database.identity.cluster, ..Known::default() },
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
            leases: Leases::default(),
            may_write: false,
            writer: Weak::new(),
            turn: Weak::new(),
            refusals: Refusals::default(),
        }
    }

    /// Adds a session.
    pub(super) fn open(&mut self) {
        self.sessions += 1;
        self.idle_max = self.idle_max.max(self.sessions + SPARE_CHANNELS);
    }

    /// Removes a session, whose channels stay for this time.
    pub(super) fn close(&mut self, linger: Duration) {
        self.sessions -= 1;
        self.closed_at = now();
        self.lingers_until = Some(self.closed_at + linger);
        if linger.is_zero() {
            self.stop_lingering();
        }
    }

    /// Closes the channels that the open sessions do not need. Without any, gives up the lease too.
    pub(super) fn stop_lingering(&mut self) {
        self.lingers_until = None;
        self.idle_max = if self.is_open() { self.sessions + SPARE_CHANNELS } else { 0 };
        self.idle.truncate(self.idle_max);
        if !self.is_open() {
            self.borrowings = 0;
            self.nearby = Nearby::default();
            self.leases.give_up(&self.database);
            self.leases.demand = Demand::default();
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.sessions > 0
    }

    /// Whether the process has only one connection to the database.
    pub(super) fn has_one_session(&self) -> bool {
        self.sessions == 1
    }

    /// Whether the database is open or lingers.
    pub(super) fn keeps_channels(&self) -> bool {
        self.is_open() || self.lingers_until.is_some()
    }

    /// Whether there are channels to the leader that no session is using.
    pub(super) fn has_channels(&self) -> bool {
        !self.idle.is_empty() || self.leases.has_channels()
    }

    /// Whether the list of servers is so old that the next request should ask for it. Leases end then,
    /// because a process that only renewed them would never learn of new servers.
    pub(super) fn needs_list(&self, now: Duration) -> bool {
        now >= self.listed_at + LIST_REFRESH_PERIOD
    }

    /// Takes a channel for a request, unless the caller should connect.
    pub(super) fn take_channel(&mut self, now: Duration) -> Option<Channel> {
        self.idle.retain(|channel| channel.stands_in_until.is_none_or(|until| now < until));
        if !self.idle.is_empty() || self.borrowings >= BORROWINGS_MAX || self.known.leader.is_none() {
            return self.idle.pop();
        }
        self.leases.take_holder(&self.database).inspect(|_| self.borrowings += 1)
    }

    /// Keeps a channel for the next request, unless there are enough or the leader is another server.
    pub(super) fn keep(&mut self, channel: Channel) {
        let is_useful =
            channel.stands_in_until.is_some() || self.known.leader.as_ref() == Some(&channel.address);
        if is_useful && self.idle.len() < self.idle_max {
            self.idle.push(channel);
        }
    }

    /// Forgets the leader if it has this address, so that the next request begins with a search.
    pub(super) fn forget_leader(&mut self, address: &str) {
        self.known.leader.take_if(|leader| **leader == *address);
        self.leases.demand.forget_round_trip();
        self.idle.retain(|channel| *channel.address != *address);
    }

    /// Does the work of the lease thread.
    pub(super) fn proceed(&mut self, now: Duration) {
        if self.lingers_until.is_some_and(|until| until <= now) {
            self.stop_lingering();
        }
        let renewal = match self.is_open() {
            _ if self.needs_list(now) => Renewal::Nothing,
            true => Renewal::LeaseAndLock,
            false => Renewal::Lease,
        };
        self.leases.proceed(&self.database, renewal).into_iter().for_each(|channel| self.keep(channel));
    }

    /// Drops the channels of the parent, in a child of `fork`.
    pub(super) fn forget_parent(&mut self) {
        self.idle.clear();
        self.nearby = Nearby::default();
        self.leases = Leases::default();
        self.borrowings = 0;
        self.closed_at = Duration::ZERO;
        self.lingers_until = None;
        self.has_lingered = false;
    }
}
