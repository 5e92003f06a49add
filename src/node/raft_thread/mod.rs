//! Implements the thread `dqlite/raft`, which runs Raft for a node and applies committed entries to its
//! databases.
//!
//! The consensus logic is in [`Replica`](crate::node::replica::Replica), which does no I/O, so that
//! simulation tests can run it too. This module supplies what a real node needs around that logic: an event
//! loop, and adapters to the real databases, disk and sockets. The thread must never block, because a delay
//! would hold up heartbeats and every commit.
//!
//! | module | job |
//! |---|---|
//! | `driver` | runs the event loop |
//! | `applier` | applies committed entries to the SQLite databases |
//! | `ports` | passes disk writes and outgoing messages to the threads and sockets that handle them |
//! | `inbound` | reads and validates the messages of other servers |
//! | `admin_requests` | queues requests to change the configuration or to transfer the leadership |
//! | `spools` | writes incoming snapshots to temporary files |
//! | `differences` | lets a follower fetch only the pages of a snapshot that differ from its own |
//! | `bulk_load` | notices the end of an import, so that compressed snapshots can replace its log |
//! | `rejoin` | gives up the log and the databases of a server that rejoins a recovered cluster |
//! | `downgrade` | reports log entries that an older dqlite could not apply, and removes them on request |

pub(super) mod admin_requests;
pub mod applier;
mod bulk_load;
mod differences;
mod downgrade;
pub(super) mod driver;
pub(super) mod inbound;
pub(super) mod ports;
mod rejoin;
pub(super) mod spools;
