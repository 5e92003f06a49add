//! The way of plain SQLite files into a cluster: `dqlite restore` and `dqlite load`.

pub mod load;
pub mod restore;
pub mod rows;
pub mod source;
