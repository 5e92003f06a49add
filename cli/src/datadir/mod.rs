//! Commands for the data directories of nodes that do not run.

pub mod check;
pub mod recover;
pub mod repair;
