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
//! The caller sends the requests to the leader (their names are in capitals), and calls this module between
//! them:
//!
//! * **To begin a transaction**, the caller checks `Cache::leased`. With a valid lease, no request is needed.
//!   Otherwise `Cache::snapshot` returns the database version that is cached, and the request VERSION asks
//!   which pages have changed since that version. `Cache::apply` updates the cache with the response.
//! * **To read a page**, the caller tries `Cache::get`. After a miss, `Miss::pages_to_fetch` chooses the
//!   pages for a READ request, and `Cache::insert` stores them.
//! * **To write**, the caller takes the database's write lock with LOCK, and sends the changed pages with
//!   COMMIT. After a failure, `CommitRetry::decide` says whether to send the COMMIT again. After a success,
//!   `Cache::committed` updates the cache.
//!
//! There are three ways to ask for a lease. In each case, the caller first updates the cache with the
//! response, and then calls `Cache::take_lease`.
//!
//! | request | `LeasePolicy` method that decides whether to ask |
//! |---|---|
//! | VERSION, with the lease as an extra | `wants_lease_with_read` |
//! | COMMIT, with the lease as an extra | `wants_for_commit` |
//! | WATCH, whose only purpose is to get a lease | `note_read` |
//!
//! When the leader wants the lease back, it sends an empty message (EMPTY). The leader counts the client's
//! next request, of any kind, as the return of the lease. So the caller must call `Cache::end_lease` before
//! it sends that request.
//!
//! [page client]: ../../../../docs/internals/glossary.md#page-client
//! [read lease]: ../../../../docs/internals/glossary.md#read-lease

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
