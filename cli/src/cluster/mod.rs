//! Implements the subcommands of `dqlite` that inspect and change a running cluster, and the connection
//! options that other subcommands share.
//!
//! # Shared code
//!
//! * `arguments`: the options that name a cluster, such as `--servers`, and the messages for failed requests.
//! * `survey`: asks every server for its leader and its list of servers. Most subcommands start this way.
//! * `tables`: reads the SQL tables in which each server describes its own state, as typed rows.
//! * `readiness`: finds voters that respond, but lag behind the leader or refuse to vote.
//! * `loading`: finds out how far a server is with loading its data.
//! * `locks`: reads which process holds a lock of `dqlite run --lock`, and which processes wait for it.
//! * `change`: the steps that the subcommands for membership and roles have in common.
//! * `json`: the representation of servers in `--json` output.
//!
//! # Subcommands
//!
//! * `init`: `init`, which creates a cluster from waiting nodes.
//! * `members`: `add`, `remove`, `assign` and `reconfigure`, which add and remove servers, and change their
//!   roles, for example from voter to non-voter.
//! * `maintenance`: `transfer`, which moves the leadership; `drain`, which prepares a server for maintenance;
//!   `weight`, which influences which servers become voters; and `describe`, which shows one server.
//! * `address_change`: `move`, which changes the address of a server.
//! * `blockers`: `end-transaction`, which rolls back a transaction that blocks other writers.
//! * `status`: `status`, which shows the servers and diagnoses problems.

pub mod address_change;
pub mod arguments;
pub mod blockers;
pub mod change;
pub mod init;
pub mod json;
mod loading;
pub mod locks;
pub mod maintenance;
pub mod members;
mod readiness;
pub mod status;
pub mod survey;
pub mod tables;
