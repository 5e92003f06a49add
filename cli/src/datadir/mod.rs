//! Commands for the data directories of nodes that do not run.

mod advice;
pub mod check;
mod check_json;
mod identity;
pub mod recover;
pub mod repair;
mod report;
mod servers;
mod steps;
