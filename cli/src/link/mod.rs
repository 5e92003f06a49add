//! `dqlite link` and `dqlite run`: let an unchanged SQLite program use a database of a cluster.

pub mod create;
mod inherited;
pub mod run;
