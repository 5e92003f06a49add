//! Decisions of a page client, without sockets, threads and clocks, so that the simulator can run them. A
//! time is the [`Duration`](std::time::Duration) since any origin.
//!
//! ```text
//! begin    Cache::leased, or else: held = Cache::snapshot; VERSION; Cache::apply
//! read     Cache::get, or else: Miss::pages_to_fetch; READ; Cache::insert
//! write    LOCK; COMMIT for as long as CommitRetry::decide says so; Cache::committed
//! lease    Demand::note_read; WATCH; Cache::apply; Cache::take_lease; EMPTY; Cache::end_lease; any request
//!          or: Demand::wants_lease_with_read; VERSION; Cache::apply; Cache::take_lease; and so on
//!          or: Demand::wants_for_commit; LOCK; COMMIT; Cache::committed; Cache::take_lease; and so on
//! ```

mod cache;
mod demand;
mod prefetch;

pub use cache::{Cache, Snapshot, set_memory_low};
pub use demand::Demand;
pub use prefetch::{Miss, Misses};

pub use crate::rules::page_commit::{Attempt, CommitRetry, Decision};

/// Known defect that the simulator switches on, to prove that it finds it.
#[cfg_attr(not(feature = "planted-bugs"), allow(dead_code))]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientDefect {
    /// The cache keeps the last of the pages that have changed.
    CacheKeepsChangedPage,
    /// A lease counts from the arrival of the answer instead of the sending of the request.
    LeaseCountsFromAnswer,
    /// A lease is used after it was returned.
    LeaseOutlivesReturn,
}

impl ClientDefect {
    /// All defects.
    pub const ALL: &[ClientDefect] = &[
        ClientDefect::CacheKeepsChangedPage,
        ClientDefect::LeaseCountsFromAnswer,
        ClientDefect::LeaseOutlivesReturn,
    ];
}
