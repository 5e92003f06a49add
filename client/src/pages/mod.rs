//! Page client: gives the pages of a database to a SQLite in this process, and commits those that it writes.
//! All calls block. The VFS of the extension is its user.
//!
//! ```text
//! Session             transactions of one SQLite connection
//!   Call              one request until its time limit: leader, retries
//!     Channel, Socket frames and TLS on one connection
//!   WriteLock         the lock in the cluster, and the wish to keep it
//!   ReadAhead         the next READ of a scan
//!   Database          the cache that the sessions of a process share
//!     core            cache and lease, without input and output
//!   Registry, Entry   all else that they share: idle channels, servers
//!     Nearby          channel to a follower that is nearer than the leader
//!     Leases          channels with a read lease or the idle lock, and the pause between two leases
//!     Writer          the open write transaction, which outlives a lost lock
//!     Turn            the session whose turn it is to write
//!   LeaseThread       answers recalls while the program does something else
//!   OpenView          has the servers keep the version of a long transaction
//! fork                takes all locks of the process
//! ```

mod call;
mod channel;
pub mod core;
mod database;
mod entry;
mod error;
mod fork;
mod lease_thread;
mod leases;
mod nearby;
mod options;
mod process;
mod read_ahead;
mod registry;
mod route;
mod session;
mod slow_readers;
mod socket;
mod turn;
mod writer;

use std::time::Duration;

pub use self::core::set_memory_low;
pub use database::empty_caches;
pub use error::{Denial, Error};
pub use fork::{after_fork_in_child, after_fork_in_parent, before_fork};
pub use options::{LINGER, Options};
pub use process::Inode;
pub use registry::before_exit;
pub use session::{Bookmark, CommitTicket, Session, View};

pub use crate::config::PAGE_SIZE;
pub use crate::host::set_signal_blocker;
pub use crate::wire::program::Program;
pub use crate::wire::token::Token;

/// Content of a page.
pub type Page = [u8; PAGE_SIZE];

/// Returns the time on a clock that continues while the machine sleeps, as leases need.
fn now() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec as u32)
}
