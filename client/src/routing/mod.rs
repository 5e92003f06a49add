//! Decides which server a request goes to, and provides a connection to that server.
//!
//! Most requests must go to the Raft leader, which changes over time. Reads may go to a follower if the
//! application allows that. The addresses that the application passes in may be incomplete or out of date,
//! and may even lead to a different cluster.
//!
//! | module | purpose |
//! |---|---|
//! | `handle` | defines `Database`, the handle through which an application makes its calls |
//! | `pool`, `pooled` | keep idle connections, and lend them to calls |
//! | `router` | connects to the right server, and abandons a server that stops responding |
//! | `locator` | caches the leader's address and the list of servers, and keeps both up to date |
//! | `search` | finds the leader by asking the servers |
//! | `cluster_choice` | groups the servers that respond by cluster, and picks the client's own cluster |
//! | `followers` | chooses the node that serves follower reads |
//! | `stall_aware_clock` | provides timeouts that exclude the time for which this process was suspended |
//! | `server_list` | saves the list of servers, so that it survives a restart of the application |

pub mod cluster_choice;
mod followers;
mod handle;
mod locator;
mod pool;
mod pooled;
mod router;
pub(crate) mod search;
pub mod server_list;
mod stall_aware_clock;

pub use handle::Database;

pub(crate) use locator::{LeaderLocator, confirm_leader};
pub(crate) use pool::ConnectionPool;
pub(crate) use pooled::PooledConnection;
pub(crate) use router::{ChosenServer, Router};
