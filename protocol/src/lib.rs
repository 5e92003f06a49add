//! Parts of dqlite that its nodes and its clients share: the client protocol, and the connections below it.
//!
//! Not a public API: everything here changes without notice. Programs use the crate `dqlite`.

#![forbid(unsafe_code)]

pub mod cluster_id;
pub mod codec;
pub mod config;
pub mod digest;
pub mod host;
pub mod lock_database;
pub mod net;
pub mod sql_tokens;
pub mod system_memory;
pub mod terminal;
pub mod units;
pub mod wal_index;
pub mod wire;
