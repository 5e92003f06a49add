//! Connects the databases to Raft: turns transactions into log entries, and applies committed entries and
//! snapshots.
//!
//! Raft treats log entries and snapshots as opaque bytes. The modules here give them their meaning. A log
//! entry contains the database pages that a transaction has changed, not its SQL, so applying an entry only
//! copies pages and never runs SQLite.
//!
//! | module | job |
//! |---|---|
//! | [`command`] | encodes and decodes the payload of log entries |
//! | [`snapshot`] | encodes and decodes the content of snapshots |
//! | [`fsm`] | the replicated state machine: applies entries, and captures and restores snapshots |
//! | `saved_state` | saves the state machine at a clean stop in disk mode, and restores it |
//! | [`proposal_group`] | batches transactions on their way to the thread that runs Raft |
//! | [`staging`] | replicates a large transaction as several log entries |
//! | [`difference`] | transfers a snapshot by sending only the pages that the follower lacks |
//! | [`commit_ids`] | remembers the ids of recent commits, for clients that have lost a reply |
//! | [`leadership`] | tells the tasks that serve clients whether this node is the leader |
//! | [`page_locks`] | lets clients finish their transactions before a planned change of the leader |

pub mod command;
pub mod commit_ids;
pub mod difference;
pub mod fsm;
pub mod leadership;
pub mod page_locks;
pub mod proposal_group;
mod saved_state;
pub mod snapshot;
pub mod staging;
