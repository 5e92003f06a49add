//! Provides the code that dqlite's nodes and clients share: the client protocol, and the network connections
//! that carry it.
//!
//! This is a separate crate so that a client can be built without SQLite and without Raft. The crate is not a
//! public API, and everything in it can change without notice. Applications use the crate `dqlite`.
//!
//! | module | content |
//! |---|---|
//! | [`wire`] | encoding and decoding of messages; the access permissions that each request needs |
//! | [`codec`] | encoding and decoding of single numbers, strings and blobs |
//! | [`net`] | addresses, DNS lookups, sockets, TLS, and the splitting of a byte stream into frames |
//! | [`cluster_id`] | the random id of a cluster, and the check that a server belongs to a cluster |
//! | [`config`] | shared limits and timeouts |
//! | [`digest`] | the checksum of a database's content |
//! | [`wal_index`] | an in-memory replacement for SQLite's WAL-index (the `-shm` file) |
//! | [`sql_tokens`] | a tokenizer for SQL |
//! | [`lock_database`] | names and schema of the databases in which `dqlite run` stores distributed locks |
//! | [`token_search`] | finds the fencing token of a process that runs under such a lock |
//! | [`host`] | keeps the library from taking an application's signals or its file descriptors 0 to 2 |
//! | [`system_memory`] | free memory of the machine and of the process's cgroups |
//! | [`resource_limits`] | the limits that `ulimit` sets |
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
pub mod resource_limits;
pub mod sql_tokens;
pub mod system_memory;
pub mod terminal;
pub mod token_search;
pub mod units;
pub mod wal_index;
pub mod wire;
