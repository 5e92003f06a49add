//! Way to the right server: the leader, or a node for follower reads, and the pool of connections to them.

pub mod census;
mod followers;
pub(crate) mod handle;
pub(crate) mod locator;
pub(crate) mod pool;
pub(crate) mod pooled;
pub(crate) mod router;
pub(crate) mod search;
pub mod server_list;
