//! Way to the right server: the leader, or a node for follower reads, and the pool of connections to them.

mod awake;
pub mod census;
mod followers;
mod handle;
mod locator;
mod pool;
mod pooled;
mod router;
pub(crate) mod search;
pub mod server_list;

pub use handle::Database;

pub(crate) use locator::{Locator, confirm_leader};
pub(crate) use pool::Pool;
pub(crate) use pooled::PooledConnection;
pub(crate) use router::{Peer, Router};
