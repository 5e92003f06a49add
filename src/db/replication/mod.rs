//! Databases as the Raft thread sees them: commands, their way into the log and out of it, and snapshots.

pub mod command;
pub mod commit_ids;
pub mod difference;
pub mod fsm;
pub mod leadership;
pub mod page_locks;
pub mod proposal_group;
pub mod snapshot;
pub mod staging;
