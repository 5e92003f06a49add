//! The way of plain SQLite files into a cluster: `dqlite restore` and `dqlite load`.
//!
//! Where it is possible, they copy the [`pages`] of the file. Otherwise everything is copied through SQL,
//! which every release of dqlite understands, and is then read back and compared with the file.

mod all_databases;
mod compare;
pub mod delivery;
mod existing;
mod fingerprint;
mod full_text;
pub mod load;
pub mod operands;
mod pages;
mod plan;
mod point_in_time;
pub mod reading;
pub mod restore;
pub mod rows;
pub mod schema;
pub mod source;
mod target;
mod tokens;

pub use pages::{Header, Way, may_have_c_server};
