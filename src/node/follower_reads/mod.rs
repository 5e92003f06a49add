//! Lets a follower answer queries from its own copy of the databases, which takes load off the leader.
//!
//! A follower may lag, so a query must first wait until the follower's copy is fresh enough. As in Raft's
//! ReadIndex protocol, the follower asks the leader how far the log is applied, and then waits until it has
//! applied the log that far itself. [`LocalCopy`](crate::db::LocalCopy) implements this rule, but does no
//! I/O. The two submodules supply its inputs:
//!
//! * [`ReadIndexTask`] sends the requests to the leader and passes the responses on.
//! * [`Publisher`] reports how far this node has applied the log.

mod publisher;
mod read_index;

pub use publisher::Publisher;
pub(super) use read_index::ReadIndexTask;
