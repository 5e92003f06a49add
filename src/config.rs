//! Defaults and limits of a node that users see or several files share, each with the reason for its
//! value. A number that one file uses stands in that file.

use std::ops::RangeInclusive;

pub use dqlite_protocol::config::*;

/// C release whose API and behaviour this library reproduces.
pub const COMPATIBLE_VERSION: &str = "1.18.7";
/// [`COMPATIBLE_VERSION`] in the form that `dqlite_version_number` returns.
pub const COMPATIBLE_VERSION_NUMBER: i32 = 11807;

/// Whether addresses have 32 bits. They reach 2 to 4 GiB, which data and the stacks of all threads share.
pub const SHORT_ADDRESSES: bool = usize::BITS == 32;

/// Number of committed WAL frames at which a database is checkpointed. A checkpoint only moves references,
/// so it is done early: hundreds of databases then keep few old pages, and new pages reuse warm memory.
pub const CHECKPOINT_THRESHOLD_FRAMES: u32 = 16;

/// Multiple of [`CHECKPOINT_THRESHOLD_FRAMES`] at which a checkpoint stops waiting for readers, and keeps the
/// pages that they need.
pub const CHECKPOINT_OVERDUE_FACTOR: u32 = 250;

/// Number of pages that may be written during a DUMP, and of old pages for the slow readers of a node, unless
/// the database itself is larger: 1 GiB.
pub const PINNED_PAGES_MAX: u32 = 262_144;

/// Number of free pages in the scratch file at which their space returns to the file system: 64 MiB.
pub const SCRATCH_PAGES_FREE: usize = 16_384;
/// Number of pages that are moved to the scratch file together. The lock of the database is held while they
/// are selected and replaced, but not while they are written.
pub const MOVED_PAGES_MAX: usize = 256;

/// Number of freed bytes at which memory is returned to the operating system. It counts what databases free
/// at once, or SQLite within [`RETURN_MEMORY_PERIOD_MS`]. A checkpoint after [`CHECKPOINT_THRESHOLD_FRAMES`]
/// frees far less, and that memory is soon needed again.
pub const RETURNED_BYTES_MIN: usize = 16 << 20;
/// Interval at which freed memory is checked, in milliseconds.
pub const RETURN_MEMORY_PERIOD_MS: u64 = 1000;

/// Default time within which the scrub finds a damaged file, in milliseconds: a day.
pub const SCRUB_PERIOD_MS: u64 = 24 * 3600 * 1000;

/// Number of pages above which a transaction is staged in several log entries: 8 MiB. A single entry of this
/// size delays the commits of other databases by about 30 ms on a disk with 250 MB/s.
pub const UNSTAGED_PAGES_MAX: u32 = 2048;
/// Largest number of executed transactions of one database that wait for their commit.
pub const PIPELINE_TRANSACTIONS_MAX: usize = 4096;
/// Total size of these transactions in bytes from which the next one must wait. A small write waits for the
/// commit of all of them, which takes about 60 ms on a disk with 250 MB/s.
pub const PIPELINE_BYTES_MAX: usize = 16 << 20;
/// Number of proposals for which the queues of a leader keep room while they are empty.
pub const IDLE_PROPOSALS_CAPACITY: usize = 256;

/// Memory for the bodies of all client requests above [`LARGE_ALLOCATION`] together, in bytes. Two of the
/// largest fit into it.
pub const LARGE_REQUESTS_SIZE_MAX: u64 = 2 * REQUEST_SIZE_MAX;
/// Longest time for which such a request waits for this memory, in milliseconds, before its connection is
/// closed. Without a limit, a client that blocks other writers could wait for them for ever.
pub const LARGE_REQUEST_WAIT_MS: u64 = 60_000;
/// Number of bytes of such a request that must arrive in a second while others wait for memory. Even the
/// largest one then ends before those that wait give up. Without others, a slow line may take its time.
pub const LARGE_REQUEST_RATE_MIN: u64 = 10 << 20;
/// Time that a large request may take in addition to that, and interval at which this is checked, in
/// milliseconds.
pub const LARGE_REQUEST_GRACE_MS: u64 = 2000;
/// Time limit for each answer, or part of a long one, to a client that has closed its sending side, in
/// milliseconds. It is enough for requests sent right before that, and stops endless statements for which
/// nobody waits.
pub const HALF_CLOSED_TIMEOUT_MS: u64 = 10_000;
/// Number of file descriptors that are kept free of client connections, for segments, snapshots, temporary
/// files of SQLite, and connections between servers. It is reduced to a quarter of the process's limit if
/// that is less.
pub const DESCRIPTORS_RESERVED: u64 = 32;
/// Number of further descriptors for new connections that may turn out to come from other servers, which must
/// be accepted even if clients use all others. It is reduced to an eighth of the process's limit if that is
/// less.
pub const DESCRIPTORS_FOR_SERVERS: u64 = 16;

/// Stack size of the threads that run client statements, in bytes: twice the need of the deepest nesting that
/// SQLite resolves before it calls the authorizer. Unused stack takes address space but no memory.
pub const STATEMENT_STACK_SIZE: usize = if SHORT_ADDRESSES { 32 << 20 } else { 64 << 20 };
/// Free stack required for compiling each subquery, view and trigger, in bytes. With less, the statement
/// fails. It is for the chains of definitions that `sqlite/guard/nesting.rs` allows. Everything else needs
/// less than 4 MB (3 MB for a `LIKE` pattern of 50,000 bytes).
pub const STATEMENT_STACK_RESERVE: usize = STATEMENT_STACK_SIZE / 2;
/// Largest number of path steps that a JSON function may create, at 125 bytes of stack each. SQLite has no
/// limit; the value is that of its limit for `LIKE` patterns.
pub const JSON_PATH_STEPS_MAX: usize = 50_000;
/// Largest depth of an expression. This limit and the next three are SQLite's defaults, set in case the
/// library was built without them.
pub const EXPRESSION_DEPTH_MAX: i32 = 1000;
/// Largest number of terms in a compound SELECT.
pub const COMPOUND_TERMS_MAX: i32 = 500;
/// Longest pattern of a `LIKE` or `GLOB` operator in bytes.
pub const LIKE_PATTERN_MAX: i32 = 50_000;
/// Largest depth of recursive triggers.
pub const TRIGGER_DEPTH_MAX: i32 = 1000;

/// Default number of client threads. Fewer are started on machines with fewer processors, where a thread that
/// waits for a processor would delay all its sessions.
pub const CLIENT_THREADS_DEFAULT: u32 = 4;
/// Largest number of client threads that can be set.
pub const CLIENT_THREADS_MAX: u32 = if SHORT_ADDRESSES { 16 } else { 512 };
/// Largest number of statements that run beyond their time budget at once. Each occupies a thread, even while
/// it waits for its turn. Further ones fail, because they would block a thread that other sessions need.
pub const LONG_STATEMENTS_MAX: usize = if SHORT_ADDRESSES { 16 } else { 1024 };
/// Time that a statement may run before the other sessions of its thread are moved to another one, in
/// microseconds.
pub const STATEMENT_BUDGET_US: u64 = 1000;

/// Default election timeout in milliseconds, if no network latency was set.
pub const ELECTION_TIMEOUT_MS: u64 = 3000;
/// Default heartbeat interval in milliseconds, if no network latency was set.
pub const HEARTBEAT_TIMEOUT_MS: u64 = 500;
/// Shortest silence after which a leader counts as vanished with quick failover, in milliseconds. It leaves
/// time for the interval of heartbeats, which is a quarter of it, and for TCP to repeat a lost packet.
pub const QUICK_TIMEOUT_MS: u64 = 300;
/// Size of the entries that wait for their commit or for the leader's disk from which quick failover is
/// suspended, in bytes. It is well below [`DISK_QUEUE_BYTES_MAX`], and less is applied in milliseconds.
pub const QUICK_BACKLOG_BYTES_MAX: u64 = 8 << 20;
/// Largest network latency that can be set, in milliseconds: one hour.
pub const NETWORK_LATENCY_MAX_MS: u64 = 3_600_000;

/// Longest lease of a leader in milliseconds. It is also limited to a quarter of the election timeouts of
/// the leader and its voters. One round of heartbeats then serves many reads, and the lease does not delay a
/// failover noticeably. Servers of all releases rely on each other to have this value.
pub const LEASE_MS_MAX: u64 = 150;
/// Largest number of servers that an error text or log line lists.
pub const SERVERS_NAMED_MAX: usize = 5;
/// Highest term that is always accepted from another server. Real terms are far lower: an election adds 1,
/// and a forced configuration adds [`FORCED_TERM_STEP`]. A single message must not raise the term so far that
/// no further elections are possible.
pub const PEER_TERM_MAX: u64 = 1 << 62;
/// Highest last index of a snapshot that is always accepted from another server. A million entries in a
/// second would reach it after four years, and it is half of what
/// [`crate::raft::message::RequestVoteResult::log_end`] can hold.
pub const PEER_INDEX_MAX: u64 = 1 << 47;
/// Largest difference by which a term or an index of another server may exceed the limits above, or our own
/// value if that is higher. A cluster that was raised that far can continue, and cannot reach the highest
/// value in any realistic time.
pub const PEER_STEP_MAX: u64 = 1 << 32;
/// Largest number of entries in an AppendEntries message. C servers since 1.18.7 accept headers of up to 4
/// MiB, which is 262,141 entries.
pub const APPEND_ENTRIES_MAX: usize = 4096;
/// Largest payload of an AppendEntries message in bytes. A single larger entry is sent alone.
pub const APPEND_BYTES_MAX: usize = 1 << 20;
/// Memory for applied and durable log entries in bytes. It is twice `INFLIGHT_BYTES_MAX`, so that all
/// entries of a full window can be sent again from memory. Entries that all servers have take 1/64 of it
/// on the leader.
pub const LOG_MEMORY_BYTES: usize = 16 << 20;
/// Number of unacknowledged messages above which no further entries are sent to a follower.
pub const INFLIGHT_MESSAGES_MAX: usize = 4096;
/// Time after which an unconfirmed snapshot is sent again, in milliseconds.
pub const INSTALL_SNAPSHOT_TIMEOUT_MS: u64 = 30_000;

/// Interval at which both sides of a connection note that a long message makes progress, in milliseconds. It
/// is shorter than every election timeout that can be set.
pub const CONTACT_PERIOD_MS: u64 = 5;
/// Number of election timeouts for which a leader relies on such progress without an answer: a minute by
/// default, in which the largest message passes at 9 MB/s.
pub const CONTACT_CHECKS_MAX: u32 = 20;

/// Largest header of a message between servers in bytes, as in C.
pub const RAFT_HEADER_SIZE_MAX: usize = 4 << 20;
/// Largest payload of an AppendEntries message that is accepted, in bytes, as in C.
pub const APPEND_PAYLOAD_SIZE_MAX: u64 = 500 << 20;
/// Largest snapshot that is accepted from another server, in bytes. C refuses snapshots above 500 MiB, and
/// such a server can never catch up.
pub const SNAPSHOT_PAYLOAD_SIZE_MAX: u64 = if SHORT_ADDRESSES { 1 << 30 } else { 64 << 30 };
/// Size of the pieces in which a snapshot is copied between the disk and a socket, in bytes.
pub const SNAPSHOT_PIECE_SIZE: usize = 256 << 10;
/// Disk space in bytes that must stay free for the log when a snapshot is written.
pub const SNAPSHOT_SPACE_LEFT: u64 = 2 * SEGMENT_SIZE as u64;
/// Free space in bytes below which a snapshot may take all of it. It is the only way to free the log.
pub const SNAPSHOT_RESERVE_FROM: u64 = 2 * SNAPSHOT_SPACE_LEFT;
/// Largest size of the messages that wait to be sent to one server, in bytes. Further ones with entries are
/// dropped; Raft sends them again.
pub const PEER_QUEUE_BYTES_MAX: usize = 16 << 20;
/// Largest number of servers with a send queue. To make room, the queue that was unused for longest is
/// removed, if possible one of a server outside the configuration. Anybody can claim to be such a server.
pub const PEERS_MAX: usize = 256;
/// Largest number of connections from other servers. Above it, the oldest connection of a server outside the
/// configuration is closed. Anybody can claim to be such a server.
pub const INBOUND_CONNECTIONS_MAX: usize = 256;
/// Largest number of connections from one server. A server uses one, but old ones may remain after a failure
/// of its host or the network. A new connection replaces the oldest.
pub const INBOUND_PER_SERVER_MAX: usize = 4;
/// Longest delay between attempts to connect to another server, in milliseconds.
pub const PEER_RECONNECT_MAX_MS: u64 = 1000;
/// Time after its start at which a `dqlite_server` without a leader campaigns, in milliseconds. A running
/// leader has reached it by then. Sooner, followers that restart together would depose that leader.
pub const START_CAMPAIGN_DELAY_MS: u64 = PEER_RECONNECT_MAX_MS + 2 * HEARTBEAT_TIMEOUT_MS;

/// Time limit for stopping a node in milliseconds, a third of it for client sessions. Everything that can be
/// interrupted ends in a fraction of a second. A host program that shuts down slowly may be killed.
pub const STOP_TIMEOUT_MS: u64 = 10_000;

/// Time limit for a request to another server in the client protocol, connecting included, in milliseconds. C
/// has the same limit without the time for connecting.
pub const SERVER_ANSWER_TIMEOUT_MS: u64 = 5000;
/// Number of servers that are checked for availability at the same time.
pub const POLLED_SERVERS_MAX: usize = 16;
/// Interval of role management in milliseconds, as in C.
pub const ROLE_MANAGEMENT_PERIOD_MS: u64 = 1000;
/// Time limit for a handover in milliseconds: an election timeout for the transfer of leadership, an answer
/// of every server, and time for the successor to catch up. Host programs hand over while they shut down, and
/// may be killed if that takes long.
pub const HANDOVER_TIMEOUT_MS: u64 = 15_000;
/// Time for which the caller of a handover waits, in milliseconds. It is longer than [`HANDOVER_TIMEOUT_MS`],
/// in case no thread is free to run the handover.
pub const HANDOVER_WAIT_MS: u64 = 16_000;
/// Time for which a requested change of the configuration waits for the end of another one, in milliseconds.
/// It is shorter than [`SERVER_ANSWER_TIMEOUT_MS`], the time for which another server waits for the answer.
pub const CHANGE_WAIT_MS: u64 = 4000;
/// Delay between two attempts to change the configuration, in milliseconds.
pub const CHANGE_RETRY_MS: u64 = 50;

/// Time limit for a `dqlite_server` to find the leader, to be added to the cluster and to get its list of
/// servers, in milliseconds. C allows 5 seconds but fails at once without a leader, so that servers that
/// start together all fail. An election takes up to twice [`ELECTION_TIMEOUT_MS`].
pub const SERVER_JOIN_TIMEOUT_MS: u64 = 10_000;
/// Default time limit for a node of the Rust API to join a cluster at its first start, in milliseconds. The
/// first server of the cluster may be starting, too.
pub const NODE_JOIN_TIMEOUT_MS: u64 = 30_000;
/// Default number of voters in a cluster of the Rust API, and the number of stand-bys below: those of
/// go-dqlite, so that programs in both languages agree in one cluster.
pub const NODE_VOTERS: u32 = 3;
/// Default number of stand-bys.
pub const NODE_STANDBYS: u32 = 3;
/// Default busy timeout of the Rust API in milliseconds, as in rusqlite. Without it, programs would have to
/// retry writes that meet a longer transaction.
pub const NODE_BUSY_TIMEOUT_MS: u64 = 5000;

/// Default of the smallest number of log entries between two snapshots.
pub const SNAPSHOT_THRESHOLD: u64 = 1024;
/// Default number of log entries that are kept before a snapshot.
pub const SNAPSHOT_TRAILING: u64 = 8192;
/// Smallest and largest size of the log between two snapshots if the host has set snapshot parameters, in
/// bytes. Within these limits, the log is as large as the last snapshot. Less than a segment saves nothing,
/// because a snapshot closes the current one.
pub const SNAPSHOT_LOG_BYTES: RangeInclusive<u64> = SEGMENT_SIZE as u64..=256 << 20;

/// Size of an open segment in bytes.
pub const SEGMENT_SIZE: usize = 8 << 20;
/// Smallest segment size that can be set, in bytes. It must hold one page of a database with its frame
/// header.
#[cfg(feature = "internals")]
pub const SEGMENT_SIZE_MIN: usize = 8 << 10;
/// Largest number of entries in a batch of a segment. A higher number is treated as damage.
pub const BATCH_ENTRIES_MAX: u64 = 262_144;
/// Largest encoded configuration in the metadata of a snapshot, in bytes.
pub const CONFIGURATION_SIZE_MAX: u64 = 1 << 20;
/// Size of a huge page of memory on most processors, in bytes.
pub const HUGE_PAGE_SIZE: usize = 2 << 20;
/// Number of bytes of a snapshot that are written, or freed, before each sync. A single sync for a snapshot
/// of 500 MB would delay those of the log by 200 ms or more, even on a fast disk.
pub const SNAPSHOT_SYNC_BYTES: usize = 4 << 20;
/// Number of snapshots that are kept, as in C. The older one is a spare in case the newest cannot be read.
pub const SNAPSHOTS_KEPT: usize = 2;
/// Increase of the term when a configuration is forced upon a log, or when lost metadata is replaced.
/// Elections raise the term far less, so no server can have voted or written in the new term. The jump is
/// easy to see in a decimal number.
pub const FORCED_TERM_STEP: u64 = 1_000_000;
/// Number of bytes waiting for the disk above which no further proposals are accepted.
pub const DISK_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Backoff before a retry of what failed on a full disk, in milliseconds. Writes are accepted
/// again within two seconds after space is available, when two spare segments are ready.
pub const DISK_FULL_RETRY_MS: u64 = 250;
/// Longest path of a data directory in bytes, as in C.
pub const DATA_DIR_PATH_MAX: usize = 894;

/// Interval at which a long statement checks the socket of its client, in milliseconds.
pub const CLIENT_CHECK_INTERVAL_MS: u64 = 50;
/// Largest total size of the column names of a result, in bytes. An expression without a name is named by its
/// text, and every frame repeats the names.
pub const COLUMN_NAMES_SIZE_MAX: usize = 64 << 20;
/// Memory that a session keeps for its next answer, in bytes.
pub const ANSWER_MEMORY_MAX: usize = 256 << 10;
/// Number of bytes of ROWS frames that are collected before they are written to the socket.
pub const ROWS_CHUNK_SIZE: usize = 64 << 10;
/// Number of bytes of rows that a writing statement holds back until its commit. Larger results are sent
/// before the commit.
pub const HELD_ROWS_SIZE_MAX: usize = 16 << 20;
/// Time for sending such rows in milliseconds, in total for one statement. After it, the statement is undone
/// as soon as another writer has waited for it in vain. A client on a fast network reads 100 MB in this time.
pub const HELD_ROWS_GRACE_MS: u64 = 1000;
/// Largest number of reads that wait for the Raft thread, including those of closed sessions. Further ones
/// wait in their sessions.
pub const READS_WAITING_MAX: usize = 1024;

/// Size of a statement, with everything that SQLite inserts into it, above which its compilation waits for a
/// place, in bytes. A few milliseconds are enough for less.
pub const LONG_COMPILATION_SIZE: usize = 4096;

/// Time in a single instruction of SQLite after which a thread leaves one processor to others, in
/// milliseconds. It is also the interval of the check, which runs only while the reserve is in use.
pub const CONFINED_AFTER_MS: u64 = 25;

/// Delay between two attempts to apply an entry to a database that a session has locked for writing, in
/// milliseconds.
pub const APPLY_RETRY_MS: u64 = 2;
/// Delay between two attempts to read a committed entry from the disk to apply it, in milliseconds.
pub const APPLY_READ_RETRY_MS: u64 = 50;
/// Number of consecutive failures to read a committed entry after which the node stops. A shortage of memory
/// or file descriptors may last for a minute.
pub const APPLY_READ_ATTEMPTS_MAX: u32 = 1200;
/// Number of messages from other servers that wait for the Raft thread. Further ones wait in their
/// connections.
pub const INBOUND_MESSAGES_MAX: usize = 64;
/// Number of requested changes of the cluster that wait for the Raft thread.
pub const ORDERS_MAX: usize = 16;
/// Number of sessions that may have entries of the log in memory at the same time, to send them to clients
/// that follow a database. Further ones wait.
pub const LOG_READERS_MAX: usize = 4;
/// Time for which a leader keeps [`LOG_MEMORY_BYTES`] of its log in memory after a client has asked for
/// changes, in milliseconds.
pub const LOG_FOLLOWED_MS: u64 = 2 * CHANGES_WAIT_MAX_MS;
/// Longest time for which a request for changes waits for the first one, in milliseconds.
pub const CHANGES_WAIT_MAX_MS: u64 = 10_000;

/// Largest size of the text of a problem with another server, in bytes.
pub const PROBLEM_SIZE_MAX: usize = 200;
/// Time for which writing to the log may take before the disk is reported as slow, in milliseconds.
pub const SLOW_DISK_MS: u64 = 1000;
/// Time after which a request is reported as slow unless the application sets another one, in milliseconds.
pub const SLOW_REQUEST_MS: u32 = 1000;
/// Time without a message of the leader after which a server is not ready for clients, in milliseconds.
/// Longer if the election timeout is.
pub const READY_SILENCE_MS: u64 = 10_000;
/// Number of committed entries that a server may lack and still be ready for clients.
pub const READY_LAG_MAX: u64 = 1000;

/// Smallest memory budget that can be set, in bytes. SQLite's half is enough for the caches of 8 connections.
pub const MEMORY_BUDGET_MIN: u64 = 32 << 20;
