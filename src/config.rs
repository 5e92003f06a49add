//! Collects the default settings and the limits of a node as constants, each with the reason for its value.
//!
//! A constant belongs here if users can observe it, such as a timeout or a size limit, or if several source
//! files share it. A number that only one file uses is defined in that file. The limits that clients need too
//! come from `dqlite_protocol::config`, and are re-exported here.
//!
//! Several values must match [C dqlite], Canonical's original C implementation, because the two
//! implementations can share a cluster and a data directory. The comment of such a constant says so.
//!
//! [C dqlite]: ../docs/internals/glossary.md#c-dqlite

use std::ops::RangeInclusive;

pub use dqlite_protocol::config::*;

/// Release of C dqlite whose API and behaviour this library reproduces.
pub const COMPATIBLE_VERSION: &str = "1.18.7";
/// [`COMPATIBLE_VERSION`] in the form that `dqlite_version_number` returns.
pub const COMPATIBLE_VERSION_NUMBER: i32 = 11807;

/// Whether pointers have 32 bits. Such a process has only 2 to 4 GiB of address space for its data and the
/// stacks of all its threads, so several limits are lower.
pub const SHORT_ADDRESSES: bool = usize::BITS == 32;

/// Number of committed WAL frames at which a database is checkpointed. In this VFS a checkpoint only moves
/// references to pages, so it is cheap and is done early. Hundreds of databases then keep few outdated pages,
/// and new pages reuse memory that is still in the processor's cache.
pub const CHECKPOINT_THRESHOLD_FRAMES: u32 = 16;

/// Multiple of [`CHECKPOINT_THRESHOLD_FRAMES`] at which a checkpoint stops waiting for long read
/// transactions. The checkpoint then goes ahead, and keeps the old pages that those readers need.
pub const CHECKPOINT_OVERDUE_FACTOR: u32 = 250;

/// Limit on the old page versions that readers may keep in memory, in pages: 1 GiB. The limit applies to the
/// pages that are written while a DUMP request is copying a database, and to the old pages that a node keeps
/// for slow read transactions. If the database itself is larger, its size is the limit.
pub const PINNED_PAGES_MAX: u32 = 262_144;

/// Number of free pages in the scratch file at which their space is returned to the file system: 64 MiB. The
/// scratch file is the temporary file that holds most pages in disk mode.
pub const SCRATCH_PAGES_FREE: usize = 16_384;
/// Number of pages that are moved from memory to the scratch file in one batch. The database is locked while
/// the pages are selected and replaced, but not while they are written.
pub const MOVED_PAGES_MAX: usize = 256;
/// Time after which a node that has started from its page cache begins to check the files that it has not
/// read. The node first catches up and serves the clients that have waited for it.
pub const FIRST_SCRUB_DELAY: std::time::Duration = std::time::Duration::from_secs(30);
/// Pause of that check after each 8 MiB. The pauses add up to about four minutes for 10 GB.
pub const FIRST_SCRUB_PAUSE: std::time::Duration = std::time::Duration::from_millis(200);

/// Number of freed bytes at which memory is returned to the operating system. The amount must be freed by the
/// databases at once, or by SQLite within [`HOUSEKEEPING_PERIOD_MS`]. An ordinary checkpoint frees far less,
/// and that memory is soon needed again.
pub const RETURNED_BYTES_MIN: usize = 16 << 20;
/// Interval of the periodic checks of a node that is not idle, in milliseconds. One of them is whether the
/// node can return freed memory.
pub const HOUSEKEEPING_PERIOD_MS: u64 = 1000;

/// Default duration of one pass of the scrub, in milliseconds: a day. The scrub rereads the files of a
/// running node, and so finds a damaged file within this time.
pub const SCRUB_PERIOD_MS: u64 = 24 * 3600 * 1000;

/// Number of pages above which a transaction is staged, which means replicated as several log entries: 8 MiB.
/// A single entry of this size delays the commits of other databases by about 30 ms on a disk that writes 250
/// MB/s.
pub const UNSTAGED_PAGES_MAX: u32 = 2048;
/// Largest number of transactions of one database that SQLite has executed and Raft has not committed yet.
pub const PIPELINE_TRANSACTIONS_MAX: usize = 4096;
/// Total size in bytes of a database's executed but uncommitted transactions at which the next transaction
/// must wait. Even a small write waits for the commit of all earlier transactions, which at this size takes
/// about 60 ms on a disk that writes 250 MB/s.
pub const PIPELINE_BYTES_MAX: usize = 16 << 20;
/// Capacity, in proposals, that the queues of a leader keep allocated while they are empty.
pub const IDLE_PROPOSALS_CAPACITY: usize = 256;

/// Memory, in bytes, that all large client requests together may use. A request is large if its body exceeds
/// [`LARGE_ALLOCATION`]. Two requests of the maximum size fit.
pub const LARGE_REQUESTS_SIZE_MAX: u64 = 2 * REQUEST_SIZE_MAX;
/// Longest time for which a large request waits for its share of [`LARGE_REQUESTS_SIZE_MAX`], in
/// milliseconds. After that, its connection is closed. Without this limit, a client that blocks other writers
/// could wait for ever for the memory that those writers hold.
pub const LARGE_REQUEST_WAIT_MS: u64 = 60_000;
/// Lowest rate, in bytes per second, at which a large request must arrive while other requests wait for
/// memory. At this rate even the largest request is complete before the waiting requests time out. While no
/// other request waits, a slow client may take as long as it needs.
pub const LARGE_REQUEST_RATE_MIN: u64 = 10 << 20;
/// Time that a large request may take beyond what [`LARGE_REQUEST_RATE_MIN`] allows, in milliseconds. The
/// rate is also checked at this interval.
pub const LARGE_REQUEST_GRACE_MS: u64 = 2000;
/// Time limit, in milliseconds, for each response or part of a long response to a client that has closed its
/// sending side. The limit is enough for requests that the client sent just before, and stops an endless
/// statement whose client is gone.
pub const HALF_CLOSED_TIMEOUT_MS: u64 = 10_000;
/// Number of file descriptors that client connections must leave free, for log segments, snapshots, SQLite's
/// temporary files and connections between servers. If a quarter of the process's limit is less, that quarter
/// applies.
pub const DESCRIPTORS_RESERVED: u64 = 32;
/// Number of additional descriptors that are kept for new connections, because a new connection may turn out
/// to come from another server. Servers must be accepted even if clients use all other descriptors. If an
/// eighth of the process's limit is less, that eighth applies.
pub const DESCRIPTORS_FOR_SERVERS: u64 = 16;

/// Stack size of the threads that run client statements, in bytes. This is twice what SQLite needs for the
/// deepest nesting that it resolves before it calls the authorizer, where the stack is first checked. Unused
/// stack takes address space but no memory.
pub const STATEMENT_STACK_SIZE: usize = if SHORT_ADDRESSES { 32 << 20 } else { 64 << 20 };
/// Free stack, in bytes, that is required before SQLite compiles a subquery, view or trigger. With less, the
/// statement fails. The amount covers the longest chains of definitions that `sqlite/guard/nesting.rs`
/// allows. Everything else needs less than 4 MB; for example, a `LIKE` pattern of 50,000 bytes needs 3 MB.
pub const STATEMENT_STACK_RESERVE: usize = STATEMENT_STACK_SIZE / 2;
/// Largest number of path steps that a JSON function may create. Each step takes 125 bytes of stack, and
/// SQLite itself has no limit. The value equals SQLite's limit for `LIKE` patterns.
pub const JSON_PATH_STEPS_MAX: usize = 50_000;
/// Largest depth of an SQL expression. This limit and the next three are SQLite's defaults. They are set
/// explicitly, in case the system's SQLite was built without them.
pub const EXPRESSION_DEPTH_MAX: i32 = 1000;
/// Largest number of terms in a compound SELECT.
pub const COMPOUND_TERMS_MAX: i32 = 500;
/// Longest pattern of a `LIKE` or `GLOB` operator in bytes.
pub const LIKE_PATTERN_MAX: i32 = 50_000;
/// Largest depth of recursive triggers.
pub const TRIGGER_DEPTH_MAX: i32 = 1000;

/// Default number of threads that serve client sessions. A machine with fewer processors gets fewer threads,
/// because a thread that waits for a processor delays all its sessions.
pub const CLIENT_THREADS_DEFAULT: u32 = 4;
/// Largest number of client threads that an application can configure.
pub const CLIENT_THREADS_MAX: u32 = if SHORT_ADDRESSES { 16 } else { 512 };
/// Largest number of statements that may run longer than [`STATEMENT_BUDGET_US`] at the same time. Each such
/// statement occupies a thread, even while it waits for its turn on a processor. Further long statements
/// fail, because they would block a thread that other sessions need.
pub const LONG_STATEMENTS_MAX: usize = if SHORT_ADDRESSES { 16 } else { 1024 };
/// Time, in microseconds, that a statement may run before the other sessions of its thread are moved to
/// another thread.
pub const STATEMENT_BUDGET_US: u64 = 1000;

/// Default election timeout in milliseconds. Applies unless the application sets a network latency.
pub const ELECTION_TIMEOUT_MS: u64 = 3000;
/// Default heartbeat interval in milliseconds. Applies unless the application sets a network latency.
pub const HEARTBEAT_TIMEOUT_MS: u64 = 500;
/// Shortest silence, in milliseconds, after which quick failover replaces a leader. The leader then sends
/// heartbeats at a quarter of this interval, which leaves TCP time to retransmit a lost packet.
pub const QUICK_TIMEOUT_MS: u64 = 300;
/// Size in bytes of the entries waiting for their commit or for the leader's disk at which quick failover is
/// suspended. The value is well below [`DISK_QUEUE_BYTES_MAX`], and a smaller backlog is applied within
/// milliseconds.
pub const QUICK_BACKLOG_BYTES_MAX: u64 = 8 << 20;
/// Largest network latency that an application can set, in milliseconds: one hour.
pub const NETWORK_LATENCY_MAX_MS: u64 = 3_600_000;

/// Longest lease of a leader in milliseconds, during which the leader answers reads without contacting other
/// servers. The lease is also limited to a quarter of the election timeouts of the leader and of its voters.
/// At this length one round of heartbeats serves many reads, and the lease does not delay a failover
/// noticeably. Never change the value: servers of all releases rely on each other to use it.
pub const LEASE_MS_MAX: u64 = 150;
/// Largest number of servers that an error text or log line lists.
pub const SERVERS_NAMED_MAX: usize = 5;
/// Highest term that is always accepted from another server. Real terms are far lower: an election adds 1,
/// and a forced recovery adds [`FORCED_TERM_STEP`]. The limit keeps a single faulty message from raising the
/// term so far that no further elections are possible.
pub const PEER_TERM_MAX: u64 = 1 << 62;
/// Highest snapshot index that is always accepted from another server. At a million entries per second, a log
/// would reach this index after four years. The value is half of what
/// [`crate::raft::message::RequestVoteResult::log_end`] can hold.
pub const PEER_INDEX_MAX: u64 = 1 << 47;
/// Largest amount by which a term or index from another server may exceed [`PEER_TERM_MAX`] or
/// [`PEER_INDEX_MAX`], or this server's own value if that is higher. A cluster that was pushed to one of
/// those limits can thus continue, and still cannot reach the absolute maximum in any realistic time.
pub const PEER_STEP_MAX: u64 = 1 << 32;
/// Largest number of entries that this library sends in one AppendEntries message. Since release 1.18.7, C
/// dqlite accepts headers of up to 4 MiB, which is 262,141 entries.
pub const APPEND_ENTRIES_MAX: usize = 4096;
/// Largest payload that this library sends in one AppendEntries message, in bytes. A single larger entry is
/// sent in a message of its own.
pub const APPEND_BYTES_MAX: usize = 1 << 20;
/// Memory for log entries that are already applied and durable, in bytes. The value is twice
/// `INFLIGHT_BYTES_MAX`, so that all unacknowledged entries can be sent again from memory. On the leader,
/// entries that every follower already has may use only 1/64 of this memory.
pub const LOG_MEMORY_BYTES: usize = 16 << 20;
/// Number of unacknowledged messages at which the leader stops sending further entries to a follower.
pub const INFLIGHT_MESSAGES_MAX: usize = 4096;
/// Time without progress, in milliseconds, after which the leader stops waiting for a follower to confirm a
/// snapshot, and may send the snapshot again. A follower makes progress while it accepts bytes of the
/// snapshot, and while it replies that it is installing the snapshot.
pub const INSTALL_SNAPSHOT_TIMEOUT_MS: u64 = 30_000;

/// Interval, in milliseconds, at which the sender and the receiver of a long message report its progress to
/// Raft as a sign of life. The interval is shorter than any election timeout that can be configured.
pub const CONTACT_PERIOD_MS: u64 = 5;
/// Number of election timeouts for which a leader accepts the progress of a long message as a sign of life,
/// without getting any reply. By default that is one minute, in which the largest message is transmitted at 9
/// MB/s. The limit does not apply to a snapshot, which can have any size.
pub const CONTACT_CHECKS_MAX: u32 = 20;

/// Largest header of a message between servers, in bytes. C dqlite has the same limit.
pub const RAFT_HEADER_SIZE_MAX: usize = 4 << 20;
/// Largest payload of an AppendEntries message that a server accepts, in bytes. C dqlite has the same limit.
pub const APPEND_PAYLOAD_SIZE_MAX: u64 = 500 << 20;
/// Largest size of a snapshot that another server may announce, in bytes. No disk is that large: the limit
/// only keeps sums of sizes from overflowing. C dqlite refuses snapshots above 500 MiB, so a C dqlite server
/// can never catch up from a larger snapshot.
pub const SNAPSHOT_PAYLOAD_SIZE_MAX: u64 = 1 << 56;
/// Size of the chunks in which a snapshot is copied between the disk and a socket, in bytes.
pub const SNAPSHOT_PIECE_SIZE: usize = 256 << 10;
/// Disk space, in bytes, that a snapshot must leave free for the log.
pub const SNAPSHOT_SPACE_LEFT: u64 = 2 * SEGMENT_SIZE as u64;
/// Free disk space, in bytes, below which a snapshot need not leave [`SNAPSHOT_SPACE_LEFT`]. On such a full
/// disk, a snapshot is the only way to free the space that the log takes.
pub const SNAPSHOT_RESERVE_FROM: u64 = 2 * SNAPSHOT_SPACE_LEFT;
/// Largest total size of the messages that wait to be sent to one server, in bytes. Further messages with
/// entries are dropped, and Raft sends those entries again later.
pub const PEER_QUEUE_BYTES_MAX: usize = 16 << 20;
/// Largest number of servers for which a node keeps a send queue. To make room, the queue that has been
/// unused for the longest time is removed, preferably that of a server outside the configuration. The limit
/// is needed because any peer can claim to be such a server.
pub const PEERS_MAX: usize = 256;
/// Largest number of connections from other servers. Above this limit, the oldest connection from a server
/// outside the configuration is closed. The limit is needed because any peer can claim to be such a server.
pub const INBOUND_CONNECTIONS_MAX: usize = 256;
/// Largest number of connections from one server. A server uses only one connection, but dead connections may
/// remain after its machine or the network has failed. At the limit, a new connection replaces the oldest.
pub const INBOUND_PER_SERVER_MAX: usize = 4;
/// Longest delay between attempts to connect to another server, in milliseconds.
pub const PEER_RECONNECT_MAX_MS: u64 = 1000;
/// Longest delay between two calls of the connect function with which a voter looks for the bootstrap node,
/// in milliseconds. The grace period of that node must be longer: see `node::membership::split_brain`.
pub const KEPT_RECONNECT_MAX_MS: u64 = 550;
/// Time after its start, in milliseconds, at which a `dqlite_server` campaigns if it has no leader. A running
/// leader has reconnected by then. With a shorter delay, followers that restart together would depose that
/// leader.
pub const START_CAMPAIGN_DELAY_MS: u64 = PEER_RECONNECT_MAX_MS + 2 * HEARTBEAT_TIMEOUT_MS;

/// Time limit for stopping a node, in milliseconds, of which client sessions get a third. Everything that can
/// be interrupted stops within a fraction of a second. The limit matters because a host application that
/// shuts down slowly may be killed.
pub const STOP_TIMEOUT_MS: u64 = 10_000;

/// Time limit, in milliseconds, for a request that a node sends to another server in the client protocol,
/// including the time to connect. C dqlite has the same limit, but excludes the time to connect.
pub const SERVER_ANSWER_TIMEOUT_MS: u64 = 5000;
/// Number of servers that a node polls concurrently to check their availability.
pub const POLLED_SERVERS_MAX: usize = 16;
/// Interval at which the leader checks whether servers need other roles, in milliseconds. C dqlite uses the
/// same interval.
pub const ROLE_MANAGEMENT_PERIOD_MS: u64 = 1000;
/// Time for which a server must have been ready before the leader gives it the role of another running
/// server, in milliseconds. The time doubles with each such move to the server.
pub const VOTER_STEADY_MS: u64 = 5000;
/// Time for which a voter must have been ready before the leader transfers the leadership to it because of
/// its lower weight, in milliseconds. The time doubles with each such transfer to the voter.
pub const LEADER_STEADY_MS: u64 = 10_000;
/// Limit of the doubling of [`VOTER_STEADY_MS`] and [`LEADER_STEADY_MS`]: about 43 minutes.
pub const BACKOFF_WAIT_MAX_MS: u64 = 2_560_000;
/// Lower limit than [`BACKOFF_WAIT_MAX_MS`] for a vote that spreads the voters over more failure domains,
/// because the cluster is less fault tolerant while such a move waits.
pub const SPREAD_WAIT_MAX_MS: u64 = 320_000;
/// Time without a move to a server after which its earlier moves no longer count, in milliseconds.
pub const BACKOFF_FORGOTTEN_MS: u64 = 2 * 60 * 60 * 1000;
/// Time for which role management does not undo an operator's transfer or drain, in milliseconds.
pub const OPERATOR_HOLD_MS: u64 = 15 * 60 * 1000;
/// Time limit, in milliseconds, for a handover, in which a server gives up its leadership and its role before
/// it stops. The limit allows an election timeout for the transfer of leadership, a reply from every server,
/// and time for the successor to catch up. Host applications hand over while they shut down, and may be
/// killed if that takes long.
pub const HANDOVER_TIMEOUT_MS: u64 = 15_000;
/// Time for which the caller of a handover waits, in milliseconds. This exceeds [`HANDOVER_TIMEOUT_MS`], in
/// case no thread is free to run the handover at once.
pub const HANDOVER_WAIT_MS: u64 = 16_000;
/// Time for which a requested configuration change waits for another change to finish, in milliseconds. This
/// is shorter than [`SERVER_ANSWER_TIMEOUT_MS`], for which a requesting server waits for the response.
pub const CHANGE_WAIT_MS: u64 = 4000;
/// Delay between two attempts to change the configuration, in milliseconds.
pub const CHANGE_RETRY_MS: u64 = 50;

/// Time limit, in milliseconds, for a `dqlite_server` to find the leader, be added to the cluster and get the
/// list of servers. An election alone takes up to twice [`ELECTION_TIMEOUT_MS`]. C dqlite allows 5 seconds
/// but fails at once if there is no leader, so that servers which start together all fail.
pub const SERVER_JOIN_TIMEOUT_MS: u64 = 10_000;
/// Default time limit, in milliseconds, for a node of the Rust API to join its cluster at its first start.
/// The limit is generous because the first server of the cluster may still be starting too.
pub const NODE_JOIN_TIMEOUT_MS: u64 = 30_000;
/// Default number of voters that role management maintains. It equals that of go-dqlite, so that Rust and Go
/// programs in one cluster aim for the same roles.
pub const NODE_VOTERS: u32 = 3;

/// Default for the smallest number of log entries between two snapshots.
pub const SNAPSHOT_THRESHOLD: u64 = 1024;
/// Default number of entries that stay in the log although a snapshot contains them.
pub const SNAPSHOT_TRAILING: u64 = 8192;
/// Bounds for the amount of log between two snapshots, in bytes, if the host application has set snapshot
/// parameters. Within these bounds, the log grows as large as the last snapshot. Less than one segment would
/// save nothing, because each snapshot closes the current segment.
pub const SNAPSHOT_LOG_BYTES: RangeInclusive<u64> = SEGMENT_SIZE as u64..=256 << 20;

/// Size of an open segment, the log file to which entries are being appended, in bytes.
pub const SEGMENT_SIZE: usize = 8 << 20;
/// Smallest segment size that tests can set, in bytes. A segment must hold one database page with its frame
/// header.
#[cfg(feature = "internals")]
pub const SEGMENT_SIZE_MIN: usize = 8 << 10;
/// Largest number of entries in one batch of a segment file. A higher count in a file is treated as damage.
pub const BATCH_ENTRIES_MAX: u64 = 262_144;
/// Largest size of an encoded configuration in the metadata of a snapshot, in bytes.
pub const CONFIGURATION_SIZE_MAX: u64 = 1 << 20;
/// Size of a huge page of memory on most processors, in bytes.
pub const HUGE_PAGE_SIZE: usize = 2 << 20;
/// Number of bytes of a snapshot file that are written, or deleted, between two syncs. A single sync of a 500
/// MB snapshot would delay the syncs of the log by 200 ms or more, even on a fast disk.
pub const SNAPSHOT_SYNC_BYTES: usize = 4 << 20;
/// Number of snapshots that are kept on disk, the same as in C dqlite. The older snapshot is a fallback in
/// case the newest cannot be read.
pub const SNAPSHOTS_KEPT: usize = 2;
/// Amount by which the term is raised when a recovery forces a configuration upon a log, or when lost
/// metadata is replaced. Elections raise the term far less, so no server can have voted or written in the new
/// term. The jump is also easy to recognise in a decimal number.
pub const FORCED_TERM_STEP: u64 = 1_000_000;
/// Number of bytes waiting to be written to the log at which the leader stops accepting further proposals.
pub const DISK_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Backoff, in milliseconds, before an operation that failed on a full disk is retried. Writes are accepted
/// again within two seconds after space becomes available, once two spare segments have been prepared.
pub const DISK_FULL_RETRY_MS: u64 = 250;
/// Longest path of a data directory, in bytes. C dqlite has the same limit.
pub const DATA_DIR_PATH_MAX: usize = 894;

/// Interval at which a long-running statement checks whether its client has disconnected or interrupted it,
/// in milliseconds.
pub const CLIENT_CHECK_INTERVAL_MS: u64 = 50;
/// Largest total size of the column names of a result, in bytes. The limit is needed because an expression
/// without an alias is named by its whole text, and every frame of the response repeats all names.
pub const COLUMN_NAMES_SIZE_MAX: usize = 64 << 20;
/// Size of the buffer that a session keeps allocated for its next response, in bytes.
pub const ANSWER_MEMORY_MAX: usize = 256 << 10;
/// Number of bytes of result rows (ROWS frames) that are collected before they are written to the socket.
pub const ROWS_CHUNK_SIZE: usize = 64 << 10;
/// Number of bytes of result rows that a writing statement, such as one with `RETURNING`, holds back until
/// its commit. A larger result is sent before the commit.
pub const HELD_ROWS_SIZE_MAX: usize = 16 << 20;
/// Total time, in milliseconds, that one writing statement may spend sending rows before its commit, while it
/// blocks other writers. After this time, the statement is undone as soon as another writer has waited for it
/// in vain. A client on a fast network reads 100 MB in this time.
pub const HELD_ROWS_GRACE_MS: u64 = 1000;
/// Largest number of reads that wait for confirmation by the Raft thread, including reads of sessions that
/// have closed. Further reads wait in their sessions.
pub const READS_WAITING_MAX: usize = 1024;

/// Size of a statement, in bytes, above which its compilation must wait for one of a limited number of slots.
/// The size includes everything that SQLite expands into the statement. A smaller statement compiles within a
/// few milliseconds.
pub const LONG_COMPILATION_SIZE: usize = 4096;

/// Time, in milliseconds, that a thread may be stuck in a single SQLite instruction before it is barred from
/// one processor, which then stays free for other threads. This is also the interval of that check, which
/// runs only while the reserve client thread is in use; see `db/fairness/confinement.rs`.
pub const CONFINED_AFTER_MS: u64 = 25;

/// Delay between two attempts to apply an entry to a database that a session has locked for writing, in
/// milliseconds.
pub const APPLY_RETRY_MS: u64 = 2;
/// Delay between two attempts to read a committed entry from the disk in order to apply it, in milliseconds.
pub const APPLY_READ_RETRY_MS: u64 = 50;
/// Number of consecutive failures to read a committed entry after which the node stops. The attempts span a
/// minute, because a shortage of memory or file descriptors may last that long.
pub const APPLY_READ_ATTEMPTS_MAX: u32 = 1200;
/// Number of messages from other servers that may be queued for the Raft thread. Further messages wait in
/// their connections.
pub const INBOUND_MESSAGES_MAX: usize = 64;
/// Number of requests, such as changes of the cluster or reads of the log, that may wait in one queue for the
/// Raft thread.
pub const RAFT_REQUESTS_MAX: usize = 16;
/// Number of sessions that may hold log entries in memory at the same time, in order to send them to clients
/// that follow the changes of a database. Further sessions wait.
pub const LOG_READERS_MAX: usize = 4;
/// Time, in milliseconds, for which a client counts as following the log after it has asked for changes.
/// During this time the leader keeps the full [`LOG_MEMORY_BYTES`] of its log in memory.
pub const LOG_FOLLOWED_MS: u64 = 2 * CHANGES_WAIT_MAX_MS;
/// Longest time for which a request for changes waits if no new transaction is available, in milliseconds.
pub const CHANGES_WAIT_MAX_MS: u64 = 10_000;

/// Largest size of a text that describes a problem with another server in a status report, in bytes.
pub const PROBLEM_SIZE_MAX: usize = 200;
/// Duration of a write to the log at which the disk is reported as slow, in milliseconds.
pub const SLOW_DISK_MS: u64 = 1000;
/// Default duration at which a client request is reported as slow, in milliseconds.
pub const SLOW_REQUEST_MS: u32 = 1000;
/// Time without a message from the leader after which a server reports that it is not ready, in milliseconds.
/// If twice the election timeout is longer, that time applies.
pub const READY_SILENCE_MS: u64 = 10_000;
/// Number of committed entries that a server may have left to apply and still report that it is ready.
pub const READY_LAG_MAX: u64 = 1000;
/// Amount of data, in bytes, from which a server that reads or receives this data counts as loading. Less
/// data takes only milliseconds.
pub const LOADING_BYTES_MIN: u64 = 1 << 20;

/// Smallest memory budget that an application can set, in bytes. SQLite's heap gets half of the budget, which
/// at this size is enough for the caches of 8 connections.
pub const MEMORY_BUDGET_MIN: u64 = 32 << 20;
