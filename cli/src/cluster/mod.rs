//! Implements the subcommands of `dqlite` that inspect and change a running cluster, and the connection
//! options that other subcommands share.
//!
//! # Shared code
//!
//! * `arguments`: the options that name a cluster, such as `--servers`, and the messages for failed requests.
//! * `survey`: asks every server for its leader and its list of servers. Most subcommands start this way.
//! * `status_tables`: fetches the read-only SQL tables in which each server describes its own state.
//! * `change`: the steps that the subcommands for membership and roles have in common.
//! * `json`: the representation of servers in `--json` output.
//!
//! # Subcommands
//!
//! * `members`: `add`, `remove`, `assign` and `reconfigure`, which add and remove servers, and change their
//!   roles, for example from voter to non-voter.
//! * `maintenance`: `transfer`, which moves the leadership; `drain`, which prepares a server for maintenance;
//!   `weight`, which influences which servers become voters; and `describe`, which shows one server.
//! * `address_change`: `move`, which changes the address of a server.
//! * `blockers`: `end-transaction`, which rolls back a transaction that blocks other writers.
//! * `status`: `status`, which shows the servers and diagnoses problems.
//!
//! # Parts of `dqlite status`
//!
//! * `readiness`: finds voters that respond, but lag behind the leader or refuse to vote.
//! * `loading`: finds servers that are loading their data, and how far they are.
//! * `digests`: finds servers whose databases differ.
//! * `failure_domains`: finds a failure domain, such as a zone, whose loss would cost the quorum.
//! * `memory`: finds servers near their memory limits, and databases near their size limits.
//! * `rights`: finds servers that disagree about the access rights of clients.
//! * `cluster_ids`: collects the [cluster id], a random number that identifies the cluster, from each server.
//! * `backups`: finds the backups that follow the cluster, and their age.
//! * `locks`: shows the state of `dqlite run --lock`. That command uses a lock to run an application on only
//!   one machine at a time, and this module reads which process holds the lock.
//! * `checks`: the options that make a missing application, standby, backup or member a problem.
//! * `textfile`: writes the results for Prometheus.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id

pub mod address_change;
pub mod arguments;
mod backups;
pub mod blockers;
pub mod change;
mod checks;
mod cluster_ids;
pub mod digests;
mod failure_domains;
pub mod json;
mod loading;
pub mod locks;
pub mod maintenance;
pub mod members;
mod memory;
mod readiness;
mod rights;
pub mod status;
pub mod status_tables;
pub mod survey;
mod textfile;
