//! Implements the commands that inspect or change the data directory of a stopped node.
//!
//! An operator needs these commands when a node refuses to start, or when a cluster has lost its quorum for
//! good. No running cluster can help in those situations, so the commands work directly on the files. They
//! read the files with the same library code as a starting node.
//!
//! * `check` implements `dqlite check`, which reports what a directory contains and whether it is damaged.
//!   `check_json` has its JSON output.
//! * `repair` implements `dqlite repair`, which keeps the intact part of a damaged directory and moves the
//!   rest aside.
//! * `recover` implements `dqlite recover`, which forces a new Raft configuration into the log. `server_list`
//!   validates that configuration, and `restart_steps` prints how to restart the cluster afterwards.
//! * `identity` reads the files that store a server's id, its address and the list of the cluster's servers.
//! * `advice` builds shell commands for the operator to run, and `report` has the other output that the
//!   commands share.

mod advice;
pub mod check;
mod check_json;
mod identity;
pub mod recover;
pub mod repair;
mod report;
mod restart_steps;
mod server_list;
