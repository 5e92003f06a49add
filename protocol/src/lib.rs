//! Provides the code that dqlite's nodes and clients share: the client protocol, and the network connections
//! that carry it.
//!
//! This is a separate crate so that a client can be built without SQLite and without Raft. The crate is not a
//! public API, and everything in it can change without notice. Applications use the crate `dqlite`.
//!
//! | module | content |
//! |---|---|
//! | [`wire`] | encoding and decoding of requests and responses; the rights that each request needs |
//! | [`codec`] | the numbers, texts and blobs of which all formats consist |
//! | [`net`] | addresses, DNS lookups, sockets, TLS, and the splitting of a byte stream into frames |
//! | [`cluster_id`] | the random id of a cluster, and tests of whether a server belongs to a cluster |
//! | [`config`] | shared limits and timeouts |
//! | [`digest`] | the checksum of a database's content |
//! | [`wal_index`] | a private WAL-index for one SQLite connection |
//! | [`sql_tokens`] | a tokenizer for SQL |
//! | [`lock_database`] | names and schema of the databases that hold the locks of `dqlite run --lock` |
//! | [`host`] | protection of the embedding application's file descriptors and signals |
//! | [`system_memory`] | free memory of the machine and of the process's cgroups |
//! | [`units`] | parsing of durations and sizes |
//! | [`terminal`] | escaping of untrusted text for a terminal |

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
