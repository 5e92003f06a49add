//! Makes the caching decisions of a [page client], without sockets, threads or clocks.
//!
//! A page client runs its own SQLite, and fetches and commits database pages over the network. It caches
//! these pages. It can also hold a *[read lease]*, the leader's promise that the database will not change for
//! a short time, during which the client reads its cache without sending any request. A mistake in this logic
//! would silently return stale data. So the logic is free of I/O, which lets deterministic tests run it under
//! simulated network faults and clock drift. Times are passed in as a [`Duration`](std::time::Duration) since
//! an arbitrary origin.
//!
//! * [`Cache`] holds the pages and the lease, and decides which transaction may use which page.
//! * [`LeasePolicy`] decides when it pays to ask for a lease.
//! * [`Miss`] decides how many pages to prefetch after a cache miss.
//!
//! # Order of calls
//!
//! The caller does the I/O, and calls this module in the order that the table below shows. Words in capitals
//! are messages:
//!
//! * VERSION asks the leader for the current state of the database, and READ fetches pages of that state.
//! * LOCK takes the database's write lock, and COMMIT sends the changed pages.
//! * WATCH asks for a lease. The responses to VERSION and COMMIT can also grant a lease, if the client asks.
//! * The leader sends EMPTY when it wants the lease back. The leader then counts the client's next request,
//!   of any kind, as the return of the lease.
//!
//! ```text
//! to begin a transaction    Cache::leased; without a lease: Cache::snapshot, VERSION, Cache::apply
//! to read a page            Cache::get; on a miss: Miss::pages_to_fetch, READ, Cache::insert
//! to write                  LOCK, COMMIT (repeated while CommitRetry::decide says so), Cache::committed
//! to ask only for a lease   LeasePolicy::note_read, WATCH, Cache::apply, Cache::take_lease
//! to get one with a read    LeasePolicy::wants_lease_with_read, VERSION, Cache::apply, Cache::take_lease
//! to get one with a commit  LeasePolicy::wants_for_commit, LOCK, COMMIT, Cache::committed, Cache::take_lease
//! to give a lease back      EMPTY arrives, Cache::end_lease, any request
//! ```
//!
//! [page client]: ../../../../docs/glossary.md#page-client
//! [read lease]: ../../../../docs/glossary.md#read-lease

mod cache;
mod lease_policy;
mod prefetch;

pub use cache::{Cache, CacheSnapshot, set_memory_low};
pub use lease_policy::LeasePolicy;
pub use prefetch::{Miss, Misses};

pub use crate::rules::page_commit::{CommitAttempt, CommitDecision, CommitRetry};

/// Deliberate bug that the simulator can enable, to prove that its checks detect the bug.
#[cfg_attr(not(feature = "planted-bugs"), allow(dead_code))]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientDefect {
    /// The cache fails to evict the last page in a list of changed pages.
    CacheKeepsChangedPage,
    /// A lease is timed from the arrival of the response instead of from the sending of the request.
    LeaseCountsFromAnswer,
    /// A lease is still used after it has been returned to the leader.
    LeaseOutlivesReturn,
}

impl ClientDefect {
    /// Every defect, so that the simulator can try each in turn.
    pub const ALL: &[ClientDefect] = &[
        ClientDefect::CacheKeepsChangedPage,
        ClientDefect::LeaseCountsFromAnswer,
        ClientDefect::LeaseOutlivesReturn,
    ];
}
