//! Defaults and limits of the client, each with the reason for its value.

pub use dqlite_protocol::config::*;

/// Idle time of a connection after which a client lets its runtime look whether the server has closed it, in
/// milliseconds. This is a system call, which a program that sends one request after the other saves.
pub const CONNECTION_CHECK_MS: u64 = 1;
/// Default number of connections that a client uses at a time.
pub const POOL_SIZE: usize = 16;
/// Largest number of prepared statements of a client's connection.
pub const CACHED_STATEMENTS_MAX: usize = 64;
/// Longest text of such a statement in bytes. Longer ones are prepared for each use.
pub const CACHED_TEXT_MAX: usize = 16 << 10;
/// Largest result in bytes that a client collects in memory. Larger ones must be read as a stream.
pub const COLLECTED_SIZE_MAX: usize = 1 << 30;
