//! Implements the [page client], which lets an application's own SQLite work on a replicated database by
//! exchanging database pages, not SQL, with the cluster.
//!
//! Many applications have SQLite built in and cannot be changed to use a network client. Our SQLite extension
//! and the [mount] intercept the file operations of such an application, and turn them into calls of this
//! module. All calls block.
//!
//! # A transaction
//!
//! 1. At the start of a transaction, the client asks the leader for the current *[version]* of the database:
//!    a Raft log index and a checksum of the content. It skips this request while it holds a *[read lease]*,
//!    the leader's promise that the database will not change for a short time.
//! 2. The client serves SQLite's reads from a cache, and fetches missing pages of that version from a server.
//! 3. Before SQLite writes, the client takes the database's write lock on the leader.
//! 4. At the commit, the client sends the changed pages together with the version that the transaction has
//!    read.
//!
//! The leader accepts a commit only if the database has not changed since that version. So losing the write
//! lock can make a commit fail, but never corrupts data. A commit can also be resent safely after a failover:
//! if the first copy was committed, the database has changed, and the second copy cannot be applied again.
//!
//! # Submodules
//!
//! ```text
//! session            runs the transactions of one SQLite connection; start here
//! commit_pages       lists the pages of a commit, which may be in memory or on disk
//! temporary_file     the files without a name that hold the pages of large transactions
//! call               sends one request to whichever server leads, with retries
//! route              finds the leader and connects to it
//! channel, socket    one blocking connection to a server
//! read_ahead         fetches the next pages of a scan while SQLite works
//! nearby             fetches pages from a follower that is closer than the leader
//! registry           the table of the databases that the process has opened
//! shared_state       the sockets and known servers that all SQLite connections of a process share
//! database           the page cache that all SQLite connections of a process share
//! core               decides what to cache, what to prefetch and when to ask for a lease; does no I/O
//! leases             read leases, and the connections on which they are held
//! lease_thread       renews leases in the background, and gives them back when the leader asks
//! long_transactions  asks the servers to keep the old pages that long transactions may still read
//! turn               decides locally which SQLite connection of the process may write
//! open_writer        after a failover, lets an open write transaction finish before other local writers
//! fork, process      keep the client usable in the child of a fork()
//! descriptor         notices when the application has closed a socket or file of the client
//! options, error     URI parameters; errors with SQLite's result codes
//! ```
//!
//! [mount]: ../../../docs/internals/glossary.md#mount
//! [page client]: ../../../docs/internals/glossary.md#page-client
//! [read lease]: ../../../docs/internals/glossary.md#read-lease
//! [version]: ../../../docs/internals/glossary.md#version

mod call;
mod channel;
mod commit_pages;
pub mod core;
mod database;
mod descriptor;
mod error;
mod fork;
mod lease_thread;
mod leases;
mod long_transactions;
mod nearby;
mod open_writer;
mod options;
mod process;
mod read_ahead;
mod registry;
mod route;
mod session;
mod shared_state;
mod socket;
pub mod temporary_file;
mod turn;

use std::time::Duration;

pub use self::core::set_memory_low;
pub(crate) use commit_pages::SpilledPages;
pub use commit_pages::{CommitPages, PageRoom};
pub use database::empty_caches;
pub use error::{Denial, Error};
pub use fork::{after_fork_in_child, after_fork_in_parent, before_fork};
pub use options::{LINGER, UriOptions};
pub use process::InodeId;
pub use registry::before_exit;
pub use session::{Bookmark, CommitTicket, PageSession, TransactionView};

pub use crate::config::PAGE_SIZE;
pub use crate::host::set_signal_blocker;
pub use crate::wire::program::Program;
pub use crate::wire::token::FencingToken;

/// Content of one database page.
pub type PageImage = [u8; PAGE_SIZE];

/// Returns the time since boot. This clock keeps running while the machine is suspended, which is necessary
/// so that a read lease also expires during a suspend.
fn now() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec as u32)
}
