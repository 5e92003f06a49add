//! Defines the defaults and limits of the SQL client, such as the size of its connection pool and of its
//! cache of prepared statements.
//!
//! Values that the client shares with the server, such as the page size and the default timeout of a call,
//! are defined in the crate `dqlite_protocol` and re-exported here.

pub use dqlite_protocol::config::*;

/// Idle time after which a connection is checked before its reuse, in milliseconds. The client then lets its
/// runtime poll the sockets, to see whether the server has closed the connection. That costs a system call,
/// which an application that sends requests back to back avoids.
pub const CONNECTION_CHECK_MS: u64 = 1;
/// Default for the maximum number of pooled connections that a client uses at the same time.
pub const POOL_SIZE: usize = 16;
/// Maximum number of prepared statements that are cached for each connection.
pub const CACHED_STATEMENTS_MAX: usize = 64;
/// Maximum length of the SQL text of a cached statement, in bytes. Longer statements are prepared again for
/// each use. An INSERT with 2,000 long column names fits, which takes SQLite milliseconds to compile.
pub const CACHED_TEXT_MAX: usize = 256 << 10;
/// Maximum total length of the SQL texts that are cached for each connection, in bytes.
pub const CACHED_TEXTS_SIZE_MAX: usize = 1 << 20;
/// Maximum size of a result that the client collects in memory, in bytes. Larger results must be read as a
/// stream.
pub const COLLECTED_SIZE_MAX: usize = 1 << 30;
