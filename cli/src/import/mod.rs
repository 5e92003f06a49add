//! The way of plain SQLite files into a cluster: `dqlite restore` and `dqlite load`.
//!
//! Everything is copied through SQL, which every release of dqlite understands, and is then read back and
//! compared with the file.

mod compare;
mod existing;
mod fingerprint;
mod full_text;
pub mod load;
mod plan;
pub mod reading;
pub mod restore;
pub mod rows;
pub mod schema;
pub mod source;
mod target;
mod tokens;
