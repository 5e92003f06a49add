//! Defines the limits and default timeouts that both nodes and clients use.
//!
//! Each constant gives the reason for its value where there is one. Several values are dictated by
//! compatibility with [C dqlite], Canonical's original implementation. Limits that concern only nodes are in
//! the module `config` of the crate `dqlite`.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

/// Page size of all databases in bytes. The format of replicated commands allows other sizes, but no public
/// function can set one.
pub const PAGE_SIZE: usize = 4096;
/// Maximum length of a database name in bytes, without the final NUL. C dqlite limits SQLite's paths to 512
/// bytes including the NUL.
pub const DATABASE_NAME_MAX: usize = 511;
/// Maximum number of pages in a transaction that is replicated as a single log entry. The entry must fit into
/// a message to a server of C dqlite, which accepts up to 500 MiB.
pub const TRANSACTION_PAGES_MAX: u32 = 127_000;

/// Maximum size of the body of a client request in bytes. If a header announces more, the connection is
/// closed before the body is read.
pub const REQUEST_SIZE_MAX: u64 = 512 << 20;
/// Maximum size of a row in bytes. A row is never split across frames, so the limit leaves room for SQLite's
/// largest value of 1,000,000,000 bytes.
pub const ROW_SIZE_MAX: usize = 1 << 30;
/// Size in bytes above which an allocation is made in a way that can fail without aborting the process. This
/// matters where a client chooses the size.
pub const LARGE_ALLOCATION: usize = 1 << 20;
/// Minimum number of bytes that one read from a client's socket asks for. Also the buffer size of an idle
/// connection.
pub const READ_SIZE: usize = 4096;
/// Maximum time for which `PRAGMA dqlite_wait` waits for a commit, in milliseconds.
pub const COMMIT_WAIT_MAX_MS: u64 = 10_000;

/// Time without a TCP acknowledgement after which a client's connection is closed, in milliseconds. The same
/// limit applies to a client that does not read its response while it holds a write transaction.
///
/// The limit is longer than that for connections between servers, because a client's virtual machine may
/// pause for seconds during a live migration.
pub const CLIENT_DEAD_AFTER_MS: u64 = 20_000;
/// Timeout for connecting to another server, in milliseconds. C dqlite leaves this to the kernel, which takes
/// about two minutes.
pub const PEER_CONNECT_TIMEOUT_MS: u64 = 2000;
/// Maximum wait for the first DNS lookup of a host name, in milliseconds. This is enough to get past two dead
/// name servers. A result that arrives later is still cached.
pub const NAME_LOOKUP_TIMEOUT_MS: u64 = 15_000;
/// Time that one server gets to say which server is the leader, in milliseconds. A server that is down must
/// not use up the time for asking the remaining servers.
pub const LEADER_ANSWER_TIMEOUT_MS: u64 = 1500;
/// Interval at which a `dqlite_server` refreshes its list of servers, in milliseconds, as in C dqlite.
pub const SERVER_REFRESH_PERIOD_MS: u64 = 30_000;
/// Default timeout for one call of the client, in milliseconds, including the search for the leader and all
/// retries. It covers two elections among servers of C dqlite, which take up to 6 seconds each.
pub const CALL_TIMEOUT_MS: u64 = 20_000;

/// Maximum number of accepted connections whose peer has not presented a certificate yet. Each may need 64
/// KiB.
pub const TLS_HANDSHAKES_MAX: usize = 256;
/// Minimum time between two checks for changes to the certificate and key files, in milliseconds.
pub const TLS_FILES_CHECK_MS: u64 = 1000;

/// The node ids that bootstrap a new cluster: 1, and the id that is derived from the text "1" at time 0.
pub const BOOTSTRAP_IDS: [u64; 2] = [1, 0x2dc1_7185_8c31_55be];

/// Name of the database that stores the size limits of all other databases. Only administrators can write to
/// it. dqlite has no reserved names, so the random suffix avoids a clash with the databases of existing
/// applications.
pub const LIMITS_DATABASE: &str = "dqlite_limits_7f3a9c1e";

/// Name of the database in which the leader remembers the continuous backups. It is the name that a lock of
/// [`LIMITS_DATABASE`] would have. So release 0.4.0 too lets only administrators write to it, and leaves it
/// out of listings, backups and alerts.
pub const BACKUPS_DATABASE: &str = "dqlite_limits_7f3a9c1e.lock_7f3a9c1e";
