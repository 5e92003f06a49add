//! Stand-ins for the parts of the library that the files under test name. Only the pipeline takes part in a
//! handshake. It is behind a read-write lock, as in `src/vfs/database.rs`.

use crate::leadership::Leadership;
use crate::read_leases::{DatabaseLeases, LeaseStats};
use crate::wrappers::oneshot;
use loom::sync::RwLock;
use std::sync::Arc;
use std::time::Duration;

pub const LEASE_MS_MAX: u64 = 150;

/// Numbers of transactions.
#[derive(Default)]
pub struct Transactions {
    pub in_pipeline: u32,
    pub committed: u32,
}

#[derive(Default)]
pub struct Vfs(RwLock<Transactions>);

impl Vfs {
    pub fn change(&self, change: impl FnOnce(&mut Transactions)) {
        change(&mut self.0.write().expect("a panic ends the search"));
    }

    pub fn committed(&self) -> u32 {
        self.0.read().expect("a panic ends the search").committed
    }

    pub fn drained(&self) -> bool {
        self.0.read().expect("a panic ends the search").in_pipeline == 0
    }

    pub fn has(&self, _: DatabaseDefect) -> bool {
        false
    }
}

pub enum DatabaseDefect {
    LeaseBeforeOutcome,
    LeaseOutlivesSocket,
}

#[derive(Default)]
pub struct ReplicatedDatabase {
    pub name: (),
    pub vfs: Vfs,
    pub leases: DatabaseLeases,
}

impl ReplicatedDatabase {
    pub fn void_count(&self) -> u64 {
        0
    }

    pub async fn wait_published(&self, _: u64, _: impl FnMut(u64) -> bool) {}
}

/// Registry with one database.
#[derive(Default)]
pub struct DatabaseRegistry(pub Arc<ReplicatedDatabase>);

impl DatabaseRegistry {
    pub fn open(&self, _: &()) -> Option<Arc<ReplicatedDatabase>> {
        Some(self.0.clone())
    }

    pub fn close(&self, _: &ReplicatedDatabase) {}
}

#[derive(Default)]
pub struct Resources {
    pub leadership: Leadership,
    pub leases: Arc<LeaseStats>,
    pub registry: DatabaseRegistry,
}

impl Resources {
    /// Answers at once, with the longest lease.
    pub fn send(&self, SessionRequest::ReadLease { done, .. }: SessionRequest) {
        let _ = done.send(Ok(Duration::from_millis(LEASE_MS_MAX)));
    }

    pub fn try_read_permit(&self) -> Option<ReadPermit> {
        Some(ReadPermit)
    }

    pub async fn read_permit(&self) -> ReadPermit {
        ReadPermit
    }

    pub fn renew_lease(&self) {}
}

pub enum SessionRequest {
    ReadLease {
        done: oneshot::Sender<Result<Duration, RequestRefusal>>,
        #[expect(dead_code, reason = "only the code under test names it")]
        place: ReadPermit,
    },
}

pub struct ReadPermit;

pub enum RequestRefusal {
    NotLeader,
}

#[derive(Debug, Default)]
pub struct PageLocks;

#[derive(Clone)]
pub struct ClientWatch;

impl ClientWatch {
    pub fn has_input(&self) -> bool {
        false
    }

    pub fn round_trip(&self) -> Duration {
        Duration::ZERO
    }
}

pub mod failure {
    pub struct Failure;

    pub const LOCKED_BY_BACKLOG: Failure = Failure;
    pub const LOCKED_BY_ROWS: Failure = Failure;
    pub const LOCKED_BY_STATEMENT: Failure = Failure;
    pub const LOCKED_BY_TRANSACTION: Failure = Failure;
}
