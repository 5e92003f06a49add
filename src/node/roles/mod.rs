//! Keeps the right number of servers in each of dqlite's three roles, as servers fail, return and stop.
//!
//! A *voter* replicates the log and votes, a *stand-by* replicates without voting, and a *spare* does
//! neither. If a failed voter were not replaced, the cluster would tolerate one failure less. So the leader
//! can promote and demote servers automatically, and a server can pass its role on before it is stopped.
//!
//! * `health` checks which servers are online.
//! * `exchange` lets a server say whether it is ready for a role, and passes the `history` on.
//! * `history` remembers recent moves, for the backoff and so that an operator's changes are not undone.
//! * `applications` finds the servers on the machine of the applications that `dqlite run` supervises.
//! * [`rules`] computes the next role change or leadership transfer from all that, as pure functions.
//! * `manager` is the leader's background task, which applies these changes every second.
//! * [`handover_steps`] decides how a server gives away its leadership and role, as a pure rule.
//! * `handover` carries out these steps before a planned stop of this server.

mod applications;
pub mod exchange;
pub(super) mod handover;
pub mod handover_steps;
pub(super) mod health;
mod history;
pub(super) mod manager;
pub mod rules;
