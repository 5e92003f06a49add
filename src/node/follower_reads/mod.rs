//! Follower reads: reads on any node. [`LocalCopy`](crate::db::LocalCopy) decides when a reader may read. The
//! two parts here supply it: [`Publisher`] with the position of the Raft thread, and [`Asker`] with answers
//! of the leader.

mod asker;
mod publisher;

pub(super) use asker::Asker;
pub use publisher::Publisher;
