//! Implements the subcommands of `dqlite` that inspect and change a running cluster, and the connection
//! options that other subcommands share.
//!
//! # Shared code
//!
//! * `arguments`: the options that name a cluster, such as `--servers`, and the messages for failed requests.
//! * `survey`: asks every server for its view of the cluster. Most subcommands here start with that.
//! * `reports`: fetches the tables in which each server describes its own state.
//! * `change`: the steps that the subcommands for membership and roles have in common.
//! * `json`: the representation of servers in `--json` output.
//!
//! # Subcommands
//!
//! * `members`: `add`, `remove`, `assign` and `reconfigure`, which change the membership and the roles.
//! * `duties`: `transfer` and `drain`, which move the leadership or the vote away from a server; also
//!   `weight` and `describe`.
//! * `moves`: `move`, which changes the address of a server.
//! * `blockers`: `end-transaction`, which rolls back a transaction that blocks other writers.
//! * `status`: `status`, which shows the servers and diagnoses problems.
//!
//! # Checks of `dqlite status`
//!
//! * `readiness`: voters that respond, but lag behind or may not vote.
//! * `digests`: servers whose databases differ.
//! * `memory`: clients and databases that are near their limits.
//! * `rights`: servers that give clients different access rights.
//! * `ids`: the id by which each server identifies its cluster.
//! * `locks`: who holds the locks of `dqlite run --lock`.

pub mod arguments;
pub mod blockers;
pub mod change;
pub mod digests;
pub mod duties;
mod ids;
pub mod json;
pub mod locks;
pub mod members;
mod memory;
pub mod moves;
mod readiness;
pub mod reports;
mod rights;
pub mod status;
pub mod survey;
