//! Limits and defaults of the library. Every number that bounds a queue, a buffer, a loop or a retry is
//! defined here, with the reason for its value.

use std::ops::RangeInclusive;

/// C release whose API and behaviour this library reproduces.
pub const COMPATIBLE_VERSION: &str = "1.18.7";
/// [`COMPATIBLE_VERSION`] in the form that `dqlite_version_number` returns.
pub const COMPATIBLE_VERSION_NUMBER: i32 = 11807;

/// Whether addresses have 32 bits. They reach 2 to 4 GiB, which data and the stacks of all threads share.
pub const SHORT_ADDRESSES: bool = usize::BITS == 32;

/// Page size of all databases in bytes. The format of replicated commands allows others, but no public
/// function sets one.
pub const PAGE_SIZE: usize = 4096;

/// Number of pages in one part of a page table. A copy of the table of 1 GB takes 8192 references, and the
/// first checkpoint after it at most 32,000.
pub const PAGE_TABLE_PART_PAGES: usize = 32;

/// Number of committed WAL frames at which a database is checkpointed.
pub const CHECKPOINT_THRESHOLD_FRAMES: u32 = 1000;
/// Number of committed WAL frames at which an idle node checkpoints a database, to free old versions of
/// pages.
pub const IDLE_CHECKPOINT_FRAMES: u32 = 64;

/// Multiple of [`CHECKPOINT_THRESHOLD_FRAMES`] at which new readers are delayed so that a checkpoint can run.
/// Without it, overlapping readers could let the WAL grow without bound.
pub const CHECKPOINT_OVERDUE_FACTOR: u32 = 4;
/// Longest delay of new readers for a checkpoint, in milliseconds. If older readers are still active then,
/// the attempt has failed.
pub const CHECKPOINT_GATE_MS: u64 = 5;
/// Interval between the starts of two such attempts, in milliseconds.
pub const CHECKPOINT_GATE_PERIOD_MS: u64 = 100;

/// Number of WAL-indexes in one shared memory segment of 2.3 MiB (with memory pages of 4 KiB). The segment is
/// small enough for systems that do not overcommit memory (`vm.overcommit_memory = 2`).
pub const INDEX_SLOTS_IN_CHUNK: usize = 64;
/// Number of WAL-indexes of closed databases whose memory is kept for reuse, 36 KiB each.
pub const INDEX_SLOTS_KEPT: usize = 16;

/// Number of pages that may be written while a reader of a database is active, unless the database itself is
/// larger: 128 MiB. All of them stay in memory, and twice as many if readers overlap without a gap. At a
/// write rate of 10 MB/s this allows queries of 6 to 13 seconds.
pub const PINNED_PAGES_MAX: u32 = 32_768;

/// Number of pages that checkpoints leave in memory in disk mode, for all databases together: 16 MiB. Pages
/// that are written often stay there for a while, and are not written to the disk each time.
pub const SCRATCH_PAGES_KEPT: usize = 4096;
/// Number of pages that may wait for the scratch file before transactions must wait: 64 MiB. One transaction
/// may add more.
pub const SCRATCH_PAGES_WAITING_MAX: usize = 16_384;
/// Number of free pages in the scratch file at which their space returns to the file system: 64 MiB.
pub const SCRATCH_PAGES_FREE: usize = 16_384;
/// Number of pages that are moved to the scratch file together. The lock of the database is held while they
/// are selected and replaced, but not while they are written.
pub const MOVED_PAGES_MAX: usize = 256;
/// Longest time for which a transaction waits until pages are moved, in milliseconds.
pub const SCRATCH_PATIENCE_MS: u64 = 10_000;
/// Pause between two checks of a waiting transaction, in milliseconds.
pub const SCRATCH_CHECK_MS: u64 = 5;

/// Number of freed bytes at which memory is returned to the operating system. It counts what databases free
/// at once, or SQLite within [`RETURN_MEMORY_PERIOD_MS`]. A checkpoint after [`CHECKPOINT_THRESHOLD_FRAMES`]
/// frees far less, and that memory is soon needed again.
pub const RETURNED_BYTES_MIN: usize = 16 << 20;
/// Number of sessions that must have ended, more than have begun, for the same. An idle one takes 5 KiB.
pub const RETURNED_SESSIONS_MIN: usize = 256;
/// Longest pause between attempts of an idle process to return memory, if they do not help, in intervals of
/// [`RETURN_MEMORY_PERIOD_MS`].
pub const RETURN_PAUSE_PERIODS_MAX: u32 = 8;
/// Number of such intervals without a statement after which memory is returned in any case. Extra threads end
/// after ten idle seconds, and free their memory only then.
pub const LAST_RETURN_PERIODS: u32 = 15;
/// Interval at which freed memory is checked, in milliseconds.
pub const RETURN_MEMORY_PERIOD_MS: u64 = 1000;
/// Free memory that glibc may keep at the end of each of its heaps, in bytes (`M_TRIM_THRESHOLD`).
#[cfg(target_env = "gnu")]
pub const HEAP_END_BYTES_MAX: i32 = 256 << 10;
/// Size from which glibc gives an allocation a mapping of its own, in bytes (`M_MMAP_THRESHOLD`). On 32-bit
/// processors it accepts no more than 512 KiB.
#[cfg(target_env = "gnu")]
pub const OWN_MAPPING_BYTES_MIN: i32 = if SHORT_ADDRESSES { 512 << 10 } else { 4 << 20 };
/// Interval at which the size of all databases is compared with the memory, in milliseconds.
pub const DATABASES_CHECK_MS: u64 = 10_000;

/// Longest name of a database in bytes, without the final NUL. The C library limits SQLite paths to 512 bytes
/// with it.
pub const DATABASE_NAME_MAX: usize = 511;

/// Largest number of executed transactions of one database that wait for their commit.
pub const PIPELINE_TRANSACTIONS_MAX: usize = 4096;
/// Total size of these transactions in bytes from which the next one must wait. A small write waits for the
/// commit of all of them, which takes about 60 ms on a disk with 250 MB/s.
pub const PIPELINE_BYTES_MAX: usize = 16 << 20;
/// Number of proposals for which the queues of a leader keep room while they are empty.
pub const IDLE_PROPOSALS_CAPACITY: usize = 256;
/// Number of writers in the queue of a lane from which a transaction waits for them before it is proposed.
/// Fewer could not keep SQLite busy during the commit.
pub const GROUP_WRITERS_MIN: usize = 3;
/// Largest number of transactions in such a group for each writer that is still in the queue.
pub const GROUP_PER_WRITER: usize = 2;
/// Size at which such a group ends, in bytes. The overhead of its write is then about 3 percent.
pub const GROUP_BYTES_MAX: usize = 256 << 10;
/// Longest wait of a transaction for the end of its group, in milliseconds. The timer may add a
/// millisecond.
pub const GROUP_WAIT_MS: u64 = 1;

/// Time that a request with many statements may keep the write lane while others wait, in milliseconds. After
/// that the request waits for the commit of its finished statements.
pub const LANE_SHARE_MS: u64 = 5;

/// Largest body of a client request in bytes. A connection with a larger one is closed before the body is
/// read.
pub const REQUEST_SIZE_MAX: u64 = 512 << 20;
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
/// Size at which a ROWS frame is complete, in bytes with its header. The row that reaches it is the last.
/// Clients rely on it, so it must not change.
pub const ROWS_FRAME_SIZE: usize = 4096;
/// Heartbeat timeout that the WELCOME response announces, in milliseconds. It has no effect, as in C.
pub const CLIENT_HEARTBEAT_TIMEOUT_MS: u64 = 15_000;
/// Idle time after which TCP keepalive probes are sent to a client, in milliseconds.
pub const CLIENT_KEEPALIVE_IDLE_MS: u64 = 10_000;
/// Interval of keepalive probes to a client, in milliseconds.
pub const CLIENT_KEEPALIVE_INTERVAL_MS: u64 = 2000;
/// Time without an acknowledgement after which a client's connection is closed, in milliseconds. The same
/// limit applies to a client that does not read its answer while it holds a write transaction. It is longer
/// than for other servers, because a virtual machine may pause for seconds when it moves to another host.
pub const CLIENT_DEAD_AFTER_MS: u64 = 20_000;
/// Time limit for each answer, or part of a long one, to a client that has closed its sending side, in
/// milliseconds. It is enough for requests sent right before that, and stops endless statements for which
/// nobody waits.
pub const HALF_CLOSED_PATIENCE_MS: u64 = 10_000;
/// Time for which further requests are read and discarded after an error that closes the connection, in
/// milliseconds. Closing at once could destroy the error message before the client reads it.
pub const DISMISSAL_MS: u64 = 100;
/// Number of bytes that a client may send ahead while its current request runs.
pub const READ_AHEAD_MAX: usize = 64 << 10;
/// Smallest size of a read from a client's socket in bytes, and the buffer size of an idle connection.
pub const READ_SIZE: usize = 4096;
/// Largest size of a read into a large request, in bytes. Valgrind checks the whole buffer before each read
/// and stops all threads meanwhile, for more than a second if a client announces the largest request.
pub const READ_SIZE_MAX: usize = 1 << 20;
/// Backlog of the listening socket: connections that the kernel accepts in advance.
pub const LISTEN_BACKLOG: i32 = 128;
/// Number of file descriptors that are kept free of client connections, for segments, snapshots, temporary
/// files of SQLite, and connections between servers. It is reduced to a quarter of the process's limit if
/// that is less.
pub const DESCRIPTORS_RESERVED: u64 = 32;
/// Number of further descriptors for new connections that may turn out to come from other servers, which must
/// be accepted even if clients use all others. It is reduced to an eighth of the process's limit if that is
/// less.
pub const DESCRIPTORS_FOR_SERVERS: u64 = 16;
/// Longest time for which a client may use such a descriptor, in milliseconds. It is enough to ask which
/// server leads.
pub const BRIEF_SESSION_MS: u64 = 1000;
/// Shortest delay before accepting again after a lack of descriptors or memory, in milliseconds.
pub const ACCEPT_RETRY_MIN_MS: u64 = 10;
/// Longest such delay, in milliseconds.
pub const ACCEPT_RETRY_MAX_MS: u64 = 1000;

/// Stack size of the threads that run client statements, in bytes: twice the need of the deepest nesting that
/// SQLite resolves before it calls the authorizer. Unused stack takes address space but no memory.
pub const STATEMENT_STACK_SIZE: usize = if SHORT_ADDRESSES { 32 << 20 } else { 64 << 20 };
/// Free stack required for compiling each subquery, view and trigger, in bytes. With less, the statement
/// fails. It is for the chains of definitions that `sqlite/nesting.rs` allows. Everything else needs less
/// than 4 MB (3 MB for a `LIKE` pattern of 50,000 bytes).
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
/// Number of requests that a session serves before other sessions of the same thread. A client that asks
/// again at once finds its session in the processor's caches: with one request at a time, readers are 10 to
/// 20 % slower.
pub const REQUESTS_IN_A_ROW_MAX: u32 = 6;
/// The limit for a session while no other client is active. Each time a session yields, the runtime wakes
/// another thread, which takes the session over about 100 us later.
pub const LONE_REQUESTS_IN_A_ROW_MAX: u32 = 64;
/// Time for which a session polls its socket before it sleeps, in microseconds. A client that polls too has
/// sent its next request by then, even on a slow machine.
pub const BUSY_POLLING_US: u64 = 100;
/// Longest median time between requests for which polling is tried, in microseconds. With longer times there
/// is too little to gain.
pub const POLLED_MEDIAN_MAX_US: u64 = 400;
/// Number of measuring windows after which polling is compared with sleeping again.
pub const POLLING_WINDOWS: u32 = 64;
/// Number of windows without polling before the first trial.
pub const POLLING_PAUSE_WINDOWS_MIN: u32 = 4;
/// Largest number of windows without polling, reached after trials that failed.
pub const POLLING_PAUSE_WINDOWS_MAX: u32 = 1024;
/// Number of threads of a node that serve no clients: `disk`, `segments`, `snap`, `read`, `raft`, `restore`,
/// one that stops the node, the client worker in reserve, and the thread that the client runtime always has
/// beside its workers.
pub const OWN_THREADS: usize = 9;
/// Number of checks whether ended threads have left the process. The kernel needs microseconds.
pub const THREAD_EXIT_CHECKS: u32 = 100;
/// Interval of these checks in milliseconds.
pub const THREAD_EXIT_CHECK_MS: u64 = 1;
/// Time after which the Raft thread's runtime ends an idle blocking thread, in seconds: practically never. If
/// the system refuses a new thread, work can wait for an existing one; without any, the runtime would panic.
pub const RESTORE_THREAD_KEPT_S: u64 = u32::MAX as u64;
/// Largest number of statements that run beyond their time budget at once. Each occupies a thread, even while
/// it waits for its turn. Further ones fail, because they would block a thread that other sessions need.
pub const LONG_STATEMENTS_MAX: usize = if SHORT_ADDRESSES { 16 } else { 1024 };
/// Number of additional threads for blocking work: receiving snapshots, and connect functions of the host
/// program.
pub const BLOCKING_THREADS_MAX: usize = if SHORT_ADDRESSES { 8 } else { 64 };
/// Number of waiting long statements that each check their client every [`CLIENT_CHECK_INTERVAL_MS`]. With
/// more, each checks less often, which limits the total to about a thousand checks a second.
pub const TURN_LOOKS_TOGETHER: usize = 64;
/// Number of virtual machine instructions between two calls of SQLite's progress handler.
pub const PROGRESS_OPCODES: i32 = 4000;
/// Number of calls of the authorizer between two checks whether the compilation of a statement must end. An
/// ordinary statement needs fewer calls.
pub const CHECKED_AUTHORIZATIONS: u32 = 64;
/// Time that a statement may run before the other sessions of its thread are moved to another one, in
/// microseconds.
pub const STATEMENT_BUDGET_US: u64 = 1000;

/// Default election timeout in milliseconds, if no network latency was set.
pub const ELECTION_TIMEOUT_MS: u64 = 3000;
/// Default heartbeat interval in milliseconds, if no network latency was set.
pub const HEARTBEAT_TIMEOUT_MS: u64 = 500;
/// Largest network latency that can be set, in milliseconds: one hour.
pub const NETWORK_LATENCY_MAX_MS: u64 = 3_600_000;

/// Longest lease of a leader in milliseconds. It is also limited to a quarter of the election timeout. One
/// round of heartbeats then serves many reads, and the lease does not delay a failover noticeably.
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
/// Number of consecutive campaigns with a short timeout after the connection to the leader has ended.
pub const FAST_CAMPAIGNS_MAX: u8 = 4;
/// Largest number of entries in an AppendEntries message. C servers since 1.18.7 accept headers of up to 4
/// MiB, which is 262,141 entries.
pub const APPEND_ENTRIES_MAX: usize = 4096;
/// Largest payload of an AppendEntries message in bytes. A single larger entry is sent alone.
pub const APPEND_BYTES_MAX: usize = 1 << 20;
/// Number of unacknowledged bytes above which no further entries are sent to a follower.
pub const INFLIGHT_BYTES_MAX: usize = 8 << 20;
/// Memory for applied and durable log entries in bytes. It is twice [`INFLIGHT_BYTES_MAX`], so that all
/// entries of a full window can be sent again from memory. Entries that all servers have take 1/64 of it
/// on the leader.
pub const LOG_MEMORY_BYTES: usize = 16 << 20;
/// Number of consecutive failures to read entries from the disk after which a follower gets the snapshot
/// instead. The delay between attempts doubles, up to 16 heartbeat intervals.
pub const READ_BACK_ATTEMPTS_MAX: u32 = 4;
/// Number of times that a leader tells a server that it has lost entries. Ten outlast a few lost messages.
pub const LOSS_NOTICES_MAX: u32 = 10;
/// Time for which a segment that was read for a follower is cached for its next message, in milliseconds.
pub const READ_BACK_KEEP_MS: u64 = 1000;
/// Largest number of cached segments: one for each follower in a cluster of five.
pub const READ_BACK_SEGMENTS_MAX: usize = 4;
/// Number of unacknowledged messages above which no further entries are sent to a follower.
pub const INFLIGHT_MESSAGES_MAX: usize = 4096;
/// Time after which an unconfirmed snapshot is sent again, in milliseconds.
pub const INSTALL_SNAPSHOT_TIMEOUT_MS: u64 = 30_000;
/// Number of times that the shortest delay between two snapshots for one server doubles after failures: to 16
/// seconds with the default heartbeat interval.
pub const SNAPSHOT_DOUBLINGS_MAX: u32 = 5;
/// Largest number of rounds in which a new voter may catch up before its promotion fails.
pub const CATCH_UP_ROUNDS_MAX: u32 = 100;
/// Longest such round in milliseconds.
pub const CATCH_UP_ROUND_MS_MAX: u64 = 50_000;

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
/// Memory for incomplete messages of other servers above [`LARGE_ALLOCATION`] together, in bytes. Two of the
/// largest fit into it, or one where addresses have 32 bits.
pub const INBOUND_LARGE_BYTES_MAX: u64 =
    (if SHORT_ADDRESSES { 1 } else { 2 }) * (APPEND_PAYLOAD_SIZE_MAX + RAFT_HEADER_SIZE_MAX as u64);
/// Size of the pieces in which a snapshot is copied between the disk and a socket, in bytes.
pub const SNAPSHOT_PIECE_SIZE: usize = 256 << 10;
/// Time for which a snapshot may wait until another one is received and installed, in milliseconds. Then its
/// connection is closed, and the leader sends it again. It is longer than [`SNAPSHOT_SILENCE_MS`], so that an
/// interrupted transfer does not block others.
pub const SNAPSHOT_WAIT_MS: u64 = 15_000;
/// Interval at which a waiting snapshot checks whether it can begin, in milliseconds.
pub const SNAPSHOT_WAIT_STEP_MS: u64 = 50;
/// Time without data after which the transfer of a snapshot is aborted, in milliseconds, because it blocks
/// all others.
pub const SNAPSHOT_SILENCE_MS: u64 = 10_000;
/// Disk space in bytes that must stay free for the log when a snapshot is written.
pub const SNAPSHOT_SPACE_LEFT: u64 = 2 * SEGMENT_SIZE as u64;
/// Interval at which free space is checked after a snapshot failed for lack of it, in milliseconds.
pub const SNAPSHOT_SPACE_CHECK_MS: u64 = 1000;
/// Smallest size of a read from another server's socket in bytes, and the buffer size of an idle connection.
pub const PEER_READ_SIZE: usize = 16 << 10;
/// Largest size of the messages that wait to be sent to one server, in bytes. Further ones are dropped; Raft
/// sends them again.
pub const PEER_QUEUE_BYTES_MAX: usize = 16 << 20;
/// Largest number of messages that wait to be sent to one server.
pub const PEER_QUEUE_MESSAGES_MAX: usize = 8192;
/// Largest number of servers with a send queue. To make room, the queue that was unused for longest is
/// removed, if possible one of a server outside the configuration. Anybody can claim to be such a server.
pub const PEERS_MAX: usize = 256;
/// Largest number of connections from other servers. Above it, the oldest connection of a server outside the
/// configuration is closed. Anybody can claim to be such a server.
pub const INBOUND_CONNECTIONS_MAX: usize = 256;
/// Largest number of connections from one server. A server uses one, but old ones may remain after a failure
/// of its host or the network. A new connection replaces the oldest.
pub const INBOUND_PER_SERVER_MAX: usize = 4;
/// Longest address that another server may claim to have, in bytes. Host names have up to 253, and paths of
/// sockets up to 107.
pub const SERVER_ADDRESS_MAX: usize = 4096;
/// Largest number of buffers in one write to another server's socket. The kernel accepts at most 1024.
pub const PEER_WRITE_PIECES: usize = 256;
/// Time limit for connecting to another server, in milliseconds. C leaves it to the kernel, which takes about
/// two minutes.
pub const PEER_CONNECT_TIMEOUT_MS: u64 = 2000;
/// Shortest delay between attempts to connect to another server, in milliseconds. C always waits 1000 ms.
pub const PEER_RECONNECT_MIN_MS: u64 = 20;
/// Longest delay between attempts to connect to another server, in milliseconds.
pub const PEER_RECONNECT_MAX_MS: u64 = 1000;
/// Time since the last message to a server for which a broken connection is restored without a new message,
/// in milliseconds.
pub const PEER_RECENT_MS: u64 = 5000;
/// Idle time after which TCP keepalive probes are sent to another server, in milliseconds.
pub const PEER_KEEPALIVE_IDLE_MS: u64 = 5000;
/// Interval of keepalive probes to another server, in milliseconds.
pub const PEER_KEEPALIVE_INTERVAL_MS: u64 = 1000;
/// Time without an acknowledgement of data or probes after which the connection to another server is closed,
/// in milliseconds.
pub const PEER_DEAD_AFTER_MS: u64 = 10_000;

/// Time limit for stopping a node in milliseconds, a third of it for client sessions. Everything that can be
/// interrupted ends in a fraction of a second. A host program that shuts down slowly may be killed.
pub const STOP_TIMEOUT_MS: u64 = 10_000;

/// Time limit for a request to another server in the client protocol, connecting included, in milliseconds. C
/// has the same limit without the time for connecting.
pub const SERVER_ANSWER_TIMEOUT_MS: u64 = 5000;
/// Largest answer to such a request in bytes: a configuration of [`CONFIGURATION_SIZE_MAX`] in the longer
/// encoding of the client protocol.
pub const ANSWER_SIZE_MAX: u64 = 4 << 20;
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
/// Time limit for one server to tell who leads, in milliseconds. A server that is down must not use up the
/// time for the others.
pub const LEADER_ANSWER_TIMEOUT_MS: u64 = 1500;
/// Default time limit for a node of the Rust API to join a cluster at its first start, in milliseconds. The
/// first server of the cluster may be starting, too.
pub const NODE_JOIN_TIMEOUT_MS: u64 = 30_000;
/// Largest number of connections whose other side has not shown a certificate yet. Each may need 64 KiB.
pub const TLS_HANDSHAKES_MAX: usize = 256;
/// Longest time for the beginning of an encrypted connection, in milliseconds.
#[cfg(feature = "tls")]
pub const TLS_HANDSHAKE_MS: u64 = 5000;
/// Shortest time between two checks whether the files with certificate and key have changed, in milliseconds.
#[cfg(feature = "tls")]
pub const TLS_FILES_CHECK_MS: u64 = 1000;
/// Default number of voters in a cluster of the Rust API, and the number of stand-bys below: those of
/// go-dqlite, so that programs in both languages agree in one cluster.
pub const NODE_VOTERS: u32 = 3;
/// Default number of stand-bys.
pub const NODE_STANDBYS: u32 = 3;
/// Default busy timeout of the Rust API in milliseconds, as in rusqlite. Without it, programs would have to
/// repeat writes that meet a longer transaction.
pub const NODE_BUSY_TIMEOUT_MS: u64 = 5000;
/// Interval at which a `dqlite_server` updates its list of servers, in milliseconds, as in C.
pub const SERVER_REFRESH_PERIOD_MS: u64 = 30_000;
/// Largest file of a `dqlite_server` in bytes. It can list as many servers as an answer of
/// [`ANSWER_SIZE_MAX`].
pub const SERVER_FILE_SIZE_MAX: u64 = 4 << 20;

/// Default of the smallest number of log entries between two snapshots.
pub const SNAPSHOT_THRESHOLD: u64 = 1024;
/// Default number of log entries that are kept before a snapshot.
pub const SNAPSHOT_TRAILING: u64 = 8192;
/// Smallest and largest size of the log between two snapshots, in bytes. Within these limits, the log is as
/// large as the last snapshot, so that snapshots write about as much as the log. Less than a segment saves
/// nothing, because a snapshot closes the current one. More would delay the next start, which applies the
/// log.
pub const SNAPSHOT_LOG_BYTES: RangeInclusive<u64> = SEGMENT_SIZE as u64..=256 << 20;
/// Largest number of log entries between two snapshots, as a multiple of the number that is kept before one.
/// With the defaults the log has at most 40,960 entries. A C server needs about a millisecond for each at its
/// start, and must remain able to start with this log.
pub const SNAPSHOT_DISTANCE_FACTOR: u64 = 4;
/// Size of the log that a leader keeps in any case for a follower that gets a snapshot, in bytes. A larger
/// log is kept if the snapshot is larger.
pub const CATCH_UP_LOG_BYTES_MIN: u64 = 64 << 20;
/// Time without any contact after which the leader no longer keeps the log for such a follower, in
/// milliseconds. The next start would load that log, which can be as large as the snapshot.
pub const CATCH_UP_SILENCE_MS_MAX: u64 = 60_000;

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
/// Longest wait of the disk thread for the clients of its last write, in microseconds.
pub const RETURN_WAIT_US_MAX: u64 = 2000;
/// Largest number of writes between two such waits if they fail. Fewer than one write in a hundred is then
/// delayed in vain.
pub const RETURN_PAUSE_WRITES_MAX: u32 = 256;
/// Size of a huge page of memory on most processors, in bytes.
pub const HUGE_PAGE_SIZE: usize = 2 << 20;
/// Size from which a buffer for the log asks for huge pages, in bytes. Smaller writes gain nothing.
pub const HUGE_BUFFER_BYTES_MIN: usize = 64 << 10;
/// Number of spare open segments that are kept ready, as in C.
pub const SPARE_SEGMENTS: usize = 2;
/// Average size of the writes to the log from which segments are not filled with zeros first, in bytes. A
/// disk with 250 MB/s writes that many zeros in the time that they save an append.
pub const LARGE_BATCH_BYTES: usize = 32 << 10;
/// Size of a write of zeros between large batches, in bytes. Only file systems that cannot reserve space need
/// these zeros.
pub const SPARE_FILL_BYTES: usize = 1 << 20;
/// Size of a write of zeros between small batches, in bytes. One in a hundred writes of a single client waits
/// for such a write.
pub const FILL_AHEAD_BYTES: usize = 128 << 10;
/// Largest write of zeros ahead of an entry that is larger than a segment, in bytes. Each takes a sync.
pub const FILL_PIECE_BYTES: usize = 16 << 20;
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
/// Delay between two attempts to repeat what failed on a full disk, in milliseconds. Writes are accepted
/// again within two seconds after space is available, when two spare segments are ready.
pub const DISK_FULL_RETRY_MS: u64 = 250;
/// Longest path of a data directory in bytes, as in C.
pub const DATA_DIR_PATH_MAX: usize = 894;

/// Node ids that bootstrap a new cluster: 1, and the id derived from the text "1" at time 0.
pub const BOOTSTRAP_IDS: [u64; 2] = [1, 0x2dc1_7185_8c31_55be];

/// Interval at which a long statement checks the socket of its client, in milliseconds.
pub const CLIENT_CHECK_INTERVAL_MS: u64 = 50;
/// Largest row in bytes. It has room for SQLite's largest value of 1,000,000,000 bytes. Rows are never split.
pub const ROW_SIZE_MAX: usize = 1 << 30;
/// Largest total size of the column names of a result, in bytes. An expression without a name is named by its
/// text, and every frame repeats the names.
pub const COLUMN_NAMES_SIZE_MAX: usize = 64 << 20;
/// Longest error text of SQLite that is sent to a client, in bytes. It may quote the statement.
pub const ERROR_TEXT_MAX: usize = 64 << 10;
/// Memory that a session keeps for its next answer, in bytes.
pub const ANSWER_MEMORY_MAX: usize = 256 << 10;
/// Size in bytes above which an allocation may fail without ending the process. It matters where a client
/// chooses the size.
pub const LARGE_ALLOCATION: usize = 1 << 20;
/// Number of bytes of ROWS frames that are collected before they are written to the socket.
pub const ROWS_CHUNK_SIZE: usize = 64 << 10;
/// Number of bytes of rows that a writing statement holds back until its commit. Larger results are sent
/// before the commit.
pub const HELD_ROWS_SIZE_MAX: usize = 16 << 20;
/// Time for sending such rows in milliseconds, in total for one statement. After it, the statement is undone
/// as soon as another writer has waited for it in vain. A client on a fast network reads 100 MB in this time.
pub const HELD_ROWS_PATIENCE_MS: u64 = 1000;
/// Number of pages in one write of a DUMP response.
pub const DUMP_CHUNK_PAGES: usize = 64;
/// Multiple of [`PINNED_PAGES_MAX`] that may be written during a DUMP, unless the database itself is larger:
/// 1 GiB. The old images of all these pages stay in memory until the response is sent.
pub const DUMP_PINNED_FACTOR: u32 = 8;
/// Size above which a response must be read without long pauses, in bytes. It is more than a session collects
/// from ordinary rows, so the client is in the middle of a large value.
pub const PATIENT_ANSWER_SIZE_MAX: usize = 2 * HELD_ROWS_SIZE_MAX;
/// Number of bytes for which a client has [`CLIENT_DEAD_AFTER_MS`] while it reads such a response or sends a
/// large request. Even a slow line needs less than two seconds. For a response, the time is longer if the
/// kernel has a large buffer.
pub const SLOW_PIECE_SIZE: usize = 256 << 10;
/// Largest number of reads that wait for the Raft thread, including those of closed sessions. Further ones
/// wait in their sessions.
pub const READS_WAITING_MAX: usize = 1024;
/// Interval at which a long statement makes sure that another thread runs the other sessions, in
/// milliseconds.
pub const HAND_OVER_INTERVAL_MS: u64 = 5;
/// Time that a long statement runs before it yields its processor, in microseconds.
pub const LONG_YIELD_US: u64 = 200;
/// Time that a long statement runs before another one gets its turn, in milliseconds.
pub const LONG_TURN_MS: u64 = 20;

/// Size of a statement, with everything that SQLite inserts into it, above which its compilation waits for a
/// place, in bytes. A few milliseconds are enough for less.
pub const LONG_COMPILATION_SIZE: usize = 4096;
/// Such a size above which a session hands the others of its thread over before the compilation, in bytes. A
/// request with several statements then also releases the write lane, which costs it a wait for the commit of
/// its earlier statements.
pub const VERY_LONG_COMPILATION_SIZE: usize = 16 * LONG_COMPILATION_SIZE;
/// Time after which another long compilation may begin although the last one has not ended, in milliseconds.
/// It limits how long one client can delay them.
pub const LONG_COMPILATION_MS: u64 = 1000;
/// Number of passes in which the sizes of definitions are added to those that use them. With each pass, the
/// sizes are correct for one more level, or for all levels if the definitions are in their order.
pub const EXPANSION_PASSES: usize = 32;

/// Interval at which it is checked whether all client workers are stuck in SQLite, in milliseconds.
pub const RESERVE_LOOK_MS: u64 = 5;
/// Time in which one of them must start a task to prove that it is not stuck, in milliseconds. The kernel may
/// stop a thread for longer than 10 ms when other processes are busy. Together with [`RESERVE_LOOK_MS`], a
/// client waits about 50 ms until the worker in reserve serves it.
pub const RESERVE_ANSWER_MS: u64 = 40;
/// Value of [`RESERVE_ANSWER_MS`] while the worker in reserve serves clients, in milliseconds.
pub const RESERVE_ANSWER_IN_USE_MS: u64 = 10;
/// Number of checks without any activity, a fifth of a second, after which the checks pause. The next
/// statement resumes them, which costs it some microseconds.
pub const RESERVE_LOOKS_AWAKE: u32 = 40;
/// Time for which the worker in reserve serves clients before it checks whether the others are available
/// again, in milliseconds. If they are not, the check has cost [`RESERVE_ANSWER_IN_USE_MS`].
pub const RESERVE_USE_MS: u64 = 500;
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
/// Pause after the Raft thread has copied a database for a client, as a multiple of the time for the copy. So
/// copies take at most a tenth of the time of this thread.
pub const COPY_PAUSE_FACTOR: u32 = 9;
/// Longest time for which a request for changes waits for the first one, in milliseconds.
pub const CHANGES_WAIT_MAX_MS: u64 = 10_000;
/// Pause before a session looks for changes again, in milliseconds. Without it, every transaction of a busy
/// database would wake the session, and be a response of its own.
pub const CHANGES_PAUSE_MS: u64 = 5;
/// Exactness of the time of a committed entry, in milliseconds.
pub const COMMIT_TIME_STEP_MS: u64 = 1000;
/// Number of such times that are kept. In a busy cluster they reach back for an hour.
pub const COMMIT_TIMES_MAX: usize = 4096;

/// Shortest time between two publications of the Raft thread's state for operators, in milliseconds.
pub const VIEW_INTERVAL_MS: u64 = 100;
/// Longest delay of such a publication after an event, in milliseconds. It is long, so that an idle server is
/// seldom woken for it.
pub const VIEW_DELAY_MS: u64 = 500;
/// Time without a leader after which a server logs the reasons, in milliseconds. Elections take less.
pub const LEADERLESS_LOGGED_MS: u64 = 10_000;
/// Time after the last message of a server for which its network counts as working, in milliseconds.
pub const HEARD_LATELY_MS: u64 = 5000;
/// Delay of the Raft thread that is reported as a pause of the process, in milliseconds.
pub const PAUSE_NOTED_MS: u64 = 2000;
/// Largest size of the text of a problem with another server, in bytes.
pub const PROBLEM_SIZE_MAX: usize = 200;
/// Time for which writing to the log may take before the disk is reported as slow, in milliseconds.
pub const SLOW_DISK_MS: u64 = 1000;
/// Shortest time between two such reports, in milliseconds.
pub const SLOW_DISK_REPORT_MS: u64 = 60_000;
/// Largest part of a log line that is written at once, in bytes. If the kernel reports room in a pipe, a
/// write of this size does not wait.
pub const LOG_PIECE_SIZE: usize = 4096;
/// Largest number of log lines that wait for the log function of the application. Further ones are dropped.
pub const LOG_LINES_QUEUED_MAX: usize = 4096;
/// Largest number of entries whose size is added up for the lag of a server. The Raft thread does this ten
/// times a second. With the default settings the log has fewer entries.
pub const LAG_ENTRIES_MAX: u64 = 65_536;
/// Time after which a request is reported as slow unless the application sets another one, in milliseconds.
pub const SLOW_REQUEST_MS: u32 = 1000;
/// Shortest time between two such reports, in milliseconds.
pub const SLOW_REQUEST_REPORT_MS: u64 = 10_000;
/// Number of connections that may ask for metrics at the same time.
pub const HTTP_CONNECTIONS_MAX: usize = 8;
/// Shortest time between two of them, in milliseconds. It limits what strangers can make the node compute.
pub const HTTP_PAUSE_MS: u64 = 50;
/// Largest size of their requests in bytes.
pub const HTTP_REQUEST_SIZE_MAX: usize = 8192;
/// Longest time for a request and its answer together, in milliseconds.
pub const HTTP_TIMEOUT_MS: u64 = 5000;
/// Number of servers or databases that have metrics of their own, which limits the size of an answer.
pub const METRICS_ROWS_MAX: usize = 1000;
/// Time without a message of the leader after which a server is not ready for clients, in milliseconds.
/// Longer if the election timeout is.
pub const READY_SILENCE_MS: u64 = 10_000;
/// Number of committed entries that a server may lack and still be ready for clients.
pub const READY_LAG_MAX: u64 = 1000;
/// Longest part of the text of a request that operators see, in bytes.
pub const SQL_SHOWN_SIZE_MAX: usize = 200;
/// Number of log entries from which a database keeps one earlier digest for the table `dqlite_digests`.
pub const DIGEST_PERIOD_ENTRIES: u64 = 4096;
/// Largest number of earlier digests of a database. At 16,000 transactions a second they reach back for eight
/// seconds. Servers are compared by them that are asked one after the other.
pub const DIGESTS_KEPT: usize = 32;
/// Number of events that a node keeps for the table `dqlite_events`.
pub const EVENTS_KEPT: usize = 256;
/// Time in which an event replaces the same one in this table, in milliseconds.
pub const REPEATED_EVENT_MS: u64 = 60_000;
/// Number of lines that the log has of such an event, until it does not happen for [`REPEATED_EVENT_MS`].
pub const REPEATED_EVENT_LINES_MAX: u32 = 5;
/// Shortest time between two lines of the log about messages of other servers that cannot be used, in
/// milliseconds. Anybody can send them.
pub const UNUSABLE_MESSAGE_REPORT_MS: u64 = 1000;

/// Largest number of pages that a transaction may write. Its entry must fit in a message to a C server, which
/// accepts 500 MiB.
pub const TRANSACTION_PAGES_MAX: u32 = 127_000;
/// Largest size of a command without its pages, in bytes: the name of a database and some fields.
pub const COMMAND_HEAD_MAX: usize = 1024;
/// Number of pages that a transaction writes between two checks for free memory: 1 MiB.
pub const MEMORY_LOOK_PAGES: u32 = 256;
/// Memory that must be free at such a check besides that for the command, in bytes. It is for allocations
/// that cannot fail, in all threads that handle the command. `malloc` returns a block of this size to the
/// system at once, so the check itself uses no memory.
pub const MEMORY_SPARE: usize = 64 << 20;
/// Smallest memory budget that can be set, in bytes. SQLite's half is enough for the caches of 8 connections.
pub const MEMORY_BUDGET_MIN: u64 = 32 << 20;

/// Default time limit of a call of the client, in milliseconds. It includes the search for the leader and all
/// repetitions. Two elections of C servers fit into it, which take up to 6 seconds each.
pub const CALL_TIMEOUT_MS: u64 = 20_000;
/// Longest time that closing a C client waits for a lookup of a host name or for a connect function, in
/// milliseconds.
pub const CLOSE_TIMEOUT_MS: u64 = 10_000;
/// Time for which a C client waits for an answer without looking at time limits and interruptions, in
/// milliseconds. Longer than nearly all requests take.
pub const DIRECT_WAIT_MS: u64 = 10;
/// Time for which a C client polls for an answer if the last one took less, in microseconds. Writes and
/// answers over a network take longer, so the client sleeps for them.
pub const ANSWER_POLLING_US: u64 = 60;
/// Idle time of a connection after which a client lets its runtime look whether the server has closed it, in
/// milliseconds. This is a system call, which a program that sends one request after the other saves.
pub const CONNECTION_CHECK_MS: u64 = 1;
/// Default number of connections that a client uses at a time.
pub const POOL_SIZE: usize = 16;
/// Shortest delay before the client repeats a request, in milliseconds. It doubles each time.
pub const REPEAT_MIN_MS: u64 = 2;
/// Longest delay before the client repeats a request, in milliseconds.
pub const REPEAT_MAX_MS: u64 = 200;
/// Time without a response after which the client asks other servers whether the leader has changed, in
/// milliseconds.
pub const LEADER_DOUBT_MS: u64 = 2000;
/// Number of servers that a client asks for the leader at the same time.
pub const ASKED_SERVERS_MAX: usize = 10;
/// Largest number of prepared statements of a client's connection.
pub const CACHED_STATEMENTS_MAX: usize = 64;
/// Longest text of such a statement in bytes. Longer ones are prepared for each use.
pub const CACHED_TEXT_MAX: usize = 16 << 10;
/// Time for which the client lets a server wait for changes, in milliseconds. It is less than
/// [`LEADER_DOUBT_MS`], so that a silent server is one that has failed.
pub const CHANGES_WAIT_MS: u64 = 1000;
/// Smallest free size of the buffer into which a client reads, in bytes.
pub const RECEIVE_SIZE: usize = 16 << 10;
/// Smallest free size of this buffer while a client receives a copy of a database, in bytes.
pub const DUMP_RECEIVE_SIZE: usize = 256 << 10;
/// Largest response that a client accepts, in bytes: a row of [`ROW_SIZE_MAX`] with its column names.
pub const RESPONSE_SIZE_MAX: usize = ROW_SIZE_MAX + (64 << 20);
/// Largest result in bytes that a client collects in memory. Larger ones must be read as a stream.
pub const COLLECTED_SIZE_MAX: usize = 1 << 30;
