//! Commands for running clusters, and how all commands reach a cluster.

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
