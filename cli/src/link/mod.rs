//! `dqlite link`: lets an unchanged SQLite program use a database of a cluster.

mod access;
mod cluster_id;
pub mod create;
mod move_back;
mod move_in;
mod original;
pub mod parameters;
mod writing;
