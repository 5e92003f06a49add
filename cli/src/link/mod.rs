//! `dqlite link` and `dqlite run`: let an unchanged SQLite program use a database of a cluster.

mod access;
pub mod create;
mod inherited;
mod move_back;
mod move_in;
mod original;
pub mod parameters;
pub mod run;
mod writing;
