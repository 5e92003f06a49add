//! Runs *members*: nodes that bootstrap or join their cluster by themselves.
//!
//! A bare node (`node::RawNode`) leaves membership to the application, which must choose the node's id,
//! remember it across restarts, and ask the leader to add the node. A member does all this automatically,
//! given a data directory and some addresses. Two APIs offer members: [`app`] is the public Rust API
//! (`Node`), and [`server`] backs `dqlite_server` in the C API.
//!
//! Both APIs share one startup procedure. They differ mainly in the files that store the server's id and the
//! list of its peers. Each API can take over the data directory of an existing implementation: `app` uses the
//! files of go-dqlite, Canonical's Go library, and `server` uses the files of Canonical's original C library.
//!
//! | module | job |
//! |---|---|
//! | `start` | runs the startup procedure that both APIs share |
//! | [`bootstrap`] | at the first start, decides with the other servers whether to bootstrap or to join |
//! | [`membership_thread`] | runs the thread that joins the cluster and keeps the list of servers current |
//! | [`identity`] | reads and writes both sets of files, and updates them after `dqlite recover` |
//! | `scrub` | rewrites those files if they are damaged while the server runs |

pub mod app;
pub mod bootstrap;
pub mod identity;
pub mod membership_thread;
mod scrub;
pub mod server;
mod start;

use crate::client::Server;
use crate::raft;

impl From<raft::ConfiguredServer> for Server {
    fn from(server: raft::ConfiguredServer) -> Server {
        Server { id: server.id.0, address: server.address, role: server.role.into() }
    }
}
