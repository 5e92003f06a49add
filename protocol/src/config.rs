//! Defaults and limits that nodes and clients share, each with the reason for its value.

/// Page size of all databases in bytes. The format of replicated commands allows others, but no public
/// function sets one.
pub const PAGE_SIZE: usize = 4096;
/// Longest name of a database in bytes, without the final NUL. The C library limits SQLite paths to 512 bytes
/// with it.
pub const DATABASE_NAME_MAX: usize = 511;
/// Largest number of pages in a transaction that is one log entry. That must fit in a message to a C server,
/// which accepts 500 MiB.
pub const TRANSACTION_PAGES_MAX: u32 = 127_000;

/// Largest body of a client request in bytes. A connection with a larger one is closed before the body is
/// read.
pub const REQUEST_SIZE_MAX: u64 = 512 << 20;
/// Largest row in bytes. It has room for SQLite's largest value of 1,000,000,000 bytes. Rows are never split.
pub const ROW_SIZE_MAX: usize = 1 << 30;
/// Size in bytes above which an allocation may fail without ending the process. It matters where a client
/// chooses the size.
pub const LARGE_ALLOCATION: usize = 1 << 20;
/// Smallest size of a read from a client's socket in bytes, and the buffer size of an idle connection.
pub const READ_SIZE: usize = 4096;
/// Longest time for which `PRAGMA dqlite_wait` waits for a commit, in milliseconds.
pub const COMMIT_WAIT_MAX_MS: u64 = 10_000;

/// Time without an acknowledgement after which a client's connection is closed, in milliseconds. The same
/// limit applies to a client that does not read its answer while it holds a write transaction. It is longer
/// than for other servers, because a virtual machine may pause for seconds when it moves to another host.
pub const CLIENT_DEAD_AFTER_MS: u64 = 20_000;
/// Time limit for connecting to another server, in milliseconds. C leaves it to the kernel, which takes about
/// two minutes.
pub const PEER_CONNECT_TIMEOUT_MS: u64 = 2000;
/// Longest wait for the first lookup of a host name, in milliseconds: enough for two dead name servers. A
/// later result is still kept.
pub const NAME_LOOKUP_TIMEOUT_MS: u64 = 15_000;
/// Time limit for one server to tell who leads, in milliseconds. A server that is down must not use up the
/// time for the others.
pub const LEADER_ANSWER_TIMEOUT_MS: u64 = 1500;
/// Interval at which a `dqlite_server` updates its list of servers, in milliseconds, as in C.
pub const SERVER_REFRESH_PERIOD_MS: u64 = 30_000;
/// Default time limit of a call of the client, in milliseconds. It includes the search for the leader and all
/// retries. Two elections of C servers fit into it, which take up to 6 seconds each.
pub const CALL_TIMEOUT_MS: u64 = 20_000;

/// Largest number of connections whose other side has not shown a certificate yet. Each may need 64 KiB.
pub const TLS_HANDSHAKES_MAX: usize = 256;
/// Shortest time between two checks whether the files with certificate and key have changed, in milliseconds.
pub const TLS_FILES_CHECK_MS: u64 = 1000;

/// Node ids that bootstrap a new cluster: 1, and the id derived from the text "1" at time 0.
pub const BOOTSTRAP_IDS: [u64; 2] = [1, 0x2dc1_7185_8c31_55be];

/// Name of the database with the size limits of all others. Only administrators can write to it. No name
/// was reserved for this, so the random part keeps it apart from the databases of existing programs.
pub const LIMITS_DATABASE: &str = "dqlite_limits_7f3a9c1e";
