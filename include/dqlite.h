/*
 * dqlite: a library that puts a replicated SQLite database into your program.
 *
 * A node is one server of a cluster. It has an id, an address and a data directory. The databases are in
 * memory; the log and the snapshots in the data directory make them durable. A cluster has one, three,
 * five or more servers, and works while a majority of its voters runs.
 *
 * This header starts and stops nodes. It has no functions for SQL: clients connect to the address of a
 * node and use the protocol of dqlite. There are clients for Go (go-dqlite) and Python. The leader of the
 * cluster executes all reads and writes.
 *
 * A complete program with one node:
 *
 *     #include <dqlite.h>
 *     #include <stdio.h>
 *
 *     int main(void)
 *     {
 *         dqlite_node *node;
 *         int rc = dqlite_node_create(1, "127.0.0.1:9001", "/tmp/myapp", &node);
 *         if (rc == DQLITE_OK)
 *             rc = dqlite_node_set_bind_address(node, "127.0.0.1:9001");
 *         if (rc == DQLITE_OK)
 *             rc = dqlite_node_start(node);
 *         if (rc == DQLITE_OK) {
 *             getchar();
 *             dqlite_node_handover(node);
 *             rc = dqlite_node_stop(node);
 *         }
 *         if (rc != DQLITE_OK)
 *             fprintf(stderr, "dqlite: %s\n", dqlite_node_errmsg(node));
 *         dqlite_node_destroy(node);
 *         return rc;
 *     }
 *
 *     mkdir -p /tmp/myapp && cc myapp.c $(pkg-config --cflags --libs dqlite) -o myapp && ./myapp
 *
 * States of a node:
 *
 *     create --> set ... --> set_bind_address --> start --> (running) --> handover --> stop --> destroy
 *
 * If dqlite_node_start fails, it may be called again. After a stop, create another node to start again.
 * The functions dqlite_node_recover, dqlite_node_recover_ext and dqlite_node_describe_last_entry need a
 * node that does not run.
 *
 * How to build a cluster from nodes: the node with id 1 creates the cluster. Create each further node
 * with an id from dqlite_generate_node_id and an empty directory, and start it. Then a client asks the
 * leader to add the server and to give it a role:
 *
 * - A voter stores the log and votes. Transactions are committed by a majority of the voters.
 * - A stand-by stores the log and does not vote.
 * - A spare does neither.
 *
 * dqlite_node_enable_role_management assigns the roles without a client.
 *
 * How to build a cluster from servers: a dqlite_server creates or joins a cluster by itself, and
 * remembers the other servers. These functions are experimental, as in C.
 *
 *     const char *all[] = {"10.0.0.1:9001", "10.0.0.2:9001", "10.0.0.3:9001"};
 *     dqlite_server *server;
 *     dqlite_server_create("/var/lib/myapp", &server);
 *     dqlite_server_set_address(server, "10.0.0.2:9001");
 *     dqlite_server_set_cluster(server, all, 3);
 *     dqlite_server_enable_role_management(server);
 *     dqlite_server_start(server);
 *
 * All servers have the same list. The C library lacks that call: there, the first server calls
 * dqlite_server_set_auto_bootstrap and the others dqlite_server_set_auto_join, which works here too.
 * Without dqlite_server_enable_role_management, servers that join later stay spares. To end a server,
 * call dqlite_server_handover, dqlite_server_stop and dqlite_server_destroy.
 *
 * Rules for all functions:
 *
 * - Functions of type int return DQLITE_OK or one of the other codes below. dqlite_node_errmsg returns
 *   the reason of a failure. A call that fails changes nothing, unless its comment says otherwise.
 * - If a handle or a required argument is NULL, the function returns DQLITE_MISUSE. Only the destroy
 *   functions accept NULL. No wrong argument and no wrong order of calls ends the process.
 * - Strings end with a NUL byte and are UTF-8; paths may have any bytes. The library copies the strings
 *   that it gets. Strings that it returns belong to the library: never free them.
 * - A function that changes a setting returns DQLITE_MISUSE while the node runs, unless its comment says
 *   "allowed in every state". After a stop the call succeeds and has no effect.
 * - Every thread may call every function, with two limits. The program must make sure that settings,
 *   start and stop of one node follow each other in the right order. And nobody may use a handle while it
 *   is destroyed or later.
 * - "Since 1.9.0" names the release of the C library that introduced the function. This library has all
 *   of them.
 *
 * What the library does to the process:
 *
 * - It uses the SQLite library of the process. When the first node is created, it switches SQLite to the
 *   serialized threading mode, unless the program has initialised SQLite before. It registers one VFS for
 *   each node, named dqlite-1, dqlite-2 and so on.
 * - It starts threads in dqlite_node_start and ends them in dqlite_node_stop.
 * - It changes no signal handler and no signal mask of the program, and causes no SIGPIPE. Its own threads,
 *   also those that call functions of the program, block all signals but those of faults such as SIGSEGV.
 * - If the program has closed one of the descriptors 0 to 2, /dev/null takes its place.
 * - It writes log lines to standard error if LIBDQLITE_TRACE is set in the environment when a node
 *   starts: 1 debug, 2 info, 3 warnings, 4 and 5 errors. Every other value shows everything.
 *   With LIBDQLITE_TRACE_FORMAT=json, each line is a JSON object. See also dqlite_set_log_func.
 * - An internal error stops the node and not the process, unless DQLITE_ABORT_ON_PANIC is 1.
 *
 * This file is generated from src/ffi. To change it: make fix.
 */
#ifndef DQLITE_H
#define DQLITE_H

#include <sqlite3.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/*
 * The version of the C API in this file. dqlite_version_number() returns the version of the loaded library in
 * the same form.
 */
#define DQLITE_VERSION_MAJOR 1
#define DQLITE_VERSION_MINOR 18
#define DQLITE_VERSION_RELEASE 7
#define DQLITE_VERSION_NUMBER \
    (DQLITE_VERSION_MAJOR * 10000 + DQLITE_VERSION_MINOR * 100 + DQLITE_VERSION_RELEASE)

/* Stands before every function and exports it. A program may define it differently before it includes this file. */
#ifndef DQLITE_API
#define DQLITE_API __attribute__((visibility("default")))
#endif

/* Marks functions that may still change. Expands to nothing. */
#ifndef DQLITE_EXPERIMENTAL
#define DQLITE_EXPERIMENTAL
#endif

/* Means the same as DQLITE_API. This file does not use it, but programs written for the C library may. */
#ifndef DQLITE_VISIBLE_TO_TESTS
#define DQLITE_VISIBLE_TO_TESTS DQLITE_API
#endif

/* Results of functions of type int. The name DQLITE_OK exists since 1.18.2. */
enum {
    DQLITE_OK = 0,     /* success */
    DQLITE_ERROR = 1,  /* a failure outside the program, for instance of a file or an address */
    DQLITE_MISUSE = 2, /* a mistake of the program: a wrong argument, or a call that this state does not allow */
    DQLITE_NOMEM = 3   /* a negative number of servers, see dqlite_node_recover_ext */
};

/* Levels of log lines, for dqlite_set_log_func. Not in C. */
enum { DQLITE_LOG_DEBUG = 1, DQLITE_LOG_INFO = 2, DQLITE_LOG_WARNING = 3, DQLITE_LOG_ERROR = 4 };

/* How many log entries to keep after a snapshot, for dqlite_node_set_snapshot_params_v2. Since 1.18.2. */
enum {
    /* Keep snapshot_trailing entries. */
    DQLITE_SNAPSHOT_TRAILING_STATIC = 0,
    /* Keep as many entries as take the space of the snapshot: from snapshot_threshold to snapshot_trailing. */
    DQLITE_SNAPSHOT_TRAILING_DYNAMIC = 1
};

/*
 * Extended SQLite result codes that the clients of a node may get. No function in this file returns them.
 * NOT_LEADER (10250): the node is not the leader and did nothing; repeat the request on the leader.
 * LEADERSHIP_LOST (10506): the node lost the leadership during the request; a write may have been committed or not.
 * Since 1.18.2.
 */
#ifndef SQLITE_IOERR_NOT_LEADER
#define SQLITE_IOERR_NOT_LEADER (SQLITE_IOERR | (40 << 8))
#endif
#ifndef SQLITE_IOERR_LEADERSHIP_LOST
#define SQLITE_IOERR_LEADERSHIP_LOST (SQLITE_IOERR | (41 << 8))
#endif

/* The size in bytes of dqlite_node_info_ext, in its first version and in this one. */
#define DQLITE_NODE_INFO_EXT_SZ_ORIG 32U

/**
 * A node: one server of a dqlite cluster, which runs inside this process. A process may have several nodes.
 * Each of them needs a data directory and an address of its own.
 */
typedef struct dqlite_node dqlite_node;

/**
 * A server: a node that creates or joins its cluster by itself. It remembers the other servers in files of
 * its own. Unlike a node it may be started again after a stop.
 *
 * Functions of type int return DQLITE_OK, DQLITE_ERROR, or DQLITE_MISUSE if the handle or a required pointer
 * is NULL. dqlite_server_errmsg returns the reason of an error. All functions may be called from every
 * thread.
 *
 * Since 1.15.1.
 */
typedef struct dqlite_server dqlite_server;

/**
 * Identifies a server in its cluster. The number is never 0, and is chosen once for each data directory.
 * dqlite_generate_node_id makes one. The ids 1 and 3297041220608546238 create a new cluster, see
 * dqlite_node_create.
 */
typedef unsigned long long dqlite_node_id;

/**
 * A function of the host program that connects to another server.
 *
 * `arg` is the pointer that was given together with the function. `address` is the address of a server as
 * the cluster knows it; the string is valid during the call. To report success, the function stores a
 * connected stream socket in `*fd` and returns 0. The socket may be TCP or Unix, blocking or not. From then
 * on the library owns the descriptor and closes it. Every other return value is a failure: the descriptor
 * stays with the host program, and the library tries again later.
 *
 * The library calls the function on its own threads, possibly on several threads at once and for the same
 * address. The function may block. dqlite_node_stop waits for calls that have not returned. The function
 * must not stop or destroy the node that calls it.
 *
 * Where a function of this type is expected, NULL selects the connect function of the library: TCP to a
 * numeric IPv4 or IPv6 address, with a timeout of 2 seconds.
 */
typedef int (*dqlite_connect_func)(void *arg, const char *address, int *fd);

/**
 * A server of a cluster, for dqlite_node_recover. The library reads the structure and its string only during
 * the call.
 *
 * Since 1.1.0.
 */
typedef struct dqlite_node_info {
    /**
     * The id of the server. It must not be 0, and must not occur twice in a list.
     */
    dqlite_node_id id;
    /**
     * The address at which other servers reach it, such as "10.0.0.1:9001". It must not be NULL, and must
     * not occur twice in a list.
     */
    const char *address;
} dqlite_node_info;

/**
 * A server of a cluster and its role, for dqlite_node_recover_ext. The library reads the structure and its
 * string only during the call. An element may be longer than this structure if `size` says so and the
 * additional bytes are zero.
 *
 * Since 1.9.0.
 */
typedef struct dqlite_node_info_ext {
    /**
     * The size of this element in bytes: sizeof(dqlite_node_info_ext). It is at least 32 and a multiple of
     * 8.
     */
    uint64_t size;
    /**
     * The id of the server. It must not be 0, and must not occur twice in a list.
     */
    uint64_t id;
    /**
     * The address at which other servers reach it: a pointer to a string, converted with
     * (uint64_t)(uintptr_t).
     */
    uint64_t address;
    /**
     * The role: 0 voter, 1 stand-by (stores the log and does not vote), 2 spare (does neither).
     */
    uint64_t dqlite_role;
} dqlite_node_info_ext;

/**
 * A function of the host program that gets a log line.
 *
 * `arg` is the pointer that was given together with the function. `level` is one of DQLITE_LOG_DEBUG to
 * DQLITE_LOG_ERROR. `target` names the part of the library, as in "dqlite::store::writer". `message` says
 * what has happened. `fields` has the details: a name, its value, the next name, and so on, and then NULL.
 * All texts are UTF-8 without control characters, and are valid during the call.
 */
typedef void (*dqlite_log_func)(void *arg,
                                int level,
                                const char *target,
                                const char *message,
                                const char *const *fields);

/**
 * A page of a transaction, for the withdrawn functions dqlite_vfs_poll and dqlite_vfs_apply.
 */
typedef struct dqlite_vfs_frame {
    /**
     * The number of the page in the database, from 1 on.
     */
    unsigned long page_number;
    /**
     * The content of the page.
     */
    void *data;
} dqlite_vfs_frame;

/**
 * A piece of memory, for the withdrawn functions dqlite_vfs_shallow_snapshot and dqlite_vfs_snapshot_disk.
 */
typedef struct dqlite_buffer {
    /**
     * The address of the first byte.
     */
    void *base;
    /**
     * The number of bytes.
     */
    size_t len;
} dqlite_buffer;

#ifdef __cplusplus
extern "C" {
#endif // __cplusplus

/**
 * Makes an id for a new server from its address and the current time in nanoseconds. The chance that two
 * calls return the same id is 1 in 2^64. Returns 0, which is not a valid id, if `address` is NULL.
 *
 * Allowed from every thread and without a node. Since 1.4.0.
 */
DQLITE_API
dqlite_node_id dqlite_generate_node_id(const char *address);

/**
 * Returns the version of the C API that the loaded library has, in the form of DQLITE_VERSION_NUMBER: 11807
 * for 1.18.7. If the result is less than DQLITE_VERSION_NUMBER, the library is older than the header.
 *
 * Allowed from every thread and without a node. Since 1.8.0.
 */
DQLITE_API
int dqlite_version_number(void);

/**
 * Creates a node. The function checks the data directory, removes unfinished files from it unless another
 * node uses it, and reads its metadata. It starts no thread and opens no socket.
 *
 * `id` identifies the server in its cluster. `address` is where clients and the other servers reach it. Both
 * belong to the data directory and must be the same at every start. `data_dir` is an existing directory that
 * the process may write to. No other node may use it, and its path has at most 894 bytes. The function
 * copies all three arguments.
 *
 * If `id` is 1 or 3297041220608546238 (the id that a dqlite_server gives to the founder) and the directory
 * is empty, the first start creates a new cluster with this server as its only voter. With every other id
 * the node waits until a client asks the leader of a cluster to add it.
 *
 * The function stores a handle in `*n`, also if it fails. The caller must pass the handle to
 * dqlite_node_destroy. After a failure dqlite_node_errmsg returns the reason, and every other call on the
 * handle returns DQLITE_MISUSE.
 *
 * Returns DQLITE_OK; DQLITE_ERROR if the directory is missing, cannot be used or has damaged metadata, or if
 * SQLite cannot be used; DQLITE_MISUSE if an argument is NULL. No handle is stored if `n` is NULL.
 *
 * Since 1.0.0.
 */
DQLITE_API
int dqlite_node_create(dqlite_node_id id,
                       const char *address,
                       const char *data_dir,
                       struct dqlite_node **n);

/**
 * Destroys a node and frees everything that belongs to it. If the node still runs, the function first stops
 * it like dqlite_node_stop and ignores the result. It leaves two things alone: threads that did not end in
 * time, and a node that belongs to the parent of a forked process.
 *
 * Every handle from dqlite_node_create must be destroyed, also if dqlite_node_create failed. The function
 * may be called in every state, but not while another thread uses the handle. Afterwards the handle and all
 * strings that came from it are invalid. NULL is allowed.
 *
 * Since 1.0.0.
 */
DQLITE_API
void dqlite_node_destroy(struct dqlite_node *n);

/**
 * Returns the reason of the last call on this node that failed, in English. The result is "" if no call has
 * failed, and "node is NULL" if `n` is NULL.
 *
 * A call that succeeds does not clear the text, so ask for it only after a failure. There is one exception:
 * dqlite_node_start can succeed and leave a warning here. It does so if the data directory belongs to
 * another id or address, and if the start has set damaged files aside.
 *
 * Allowed in every state and from every thread. If calls fail on several threads, the last failure replaces
 * the others. The string belongs to the node. It is valid until the next call of this function on the node,
 * or until the node is destroyed.
 *
 * Since 1.2.0.
 */
DQLITE_API
const char *dqlite_node_errmsg(struct dqlite_node *n);

/**
 * Binds the node to the address on which it will listen. Required before dqlite_node_start. If it is called
 * several times, the last call counts. Clients can connect only after dqlite_node_start.
 *
 * `address` has one of these forms:
 *
 * - "10.0.0.1:9001" or "[2001:db8::1]:9001". Host names are not allowed. The default port is 8080; with port
 *   0 the kernel chooses a port.
 * - "@name" for an abstract Unix socket that only this process can reach. The name has at most 107 bytes.
 *   With "@" alone the kernel chooses a name.
 *
 * Returns DQLITE_OK; DQLITE_ERROR if the text is not an address or the address cannot be bound;
 * DQLITE_MISUSE if `address` is NULL or the node was started before.
 *
 * Since 1.0.0. IPv6 does not work in C 1.11.1.
 */
DQLITE_API
int dqlite_node_set_bind_address(struct dqlite_node *n,
                                 const char *address);

/**
 * Returns the address that was given to dqlite_node_set_bind_address, or NULL if there is none. If it was
 * "@", the result has the name that the kernel chose. A port that the kernel chose is not returned.
 *
 * Allowed in every state and from every thread. The string belongs to the node. It is valid until the next
 * call of this function on the node, or until the node is destroyed.
 *
 * Since 1.0.0.
 */
DQLITE_API
const char *dqlite_node_get_bind_address(struct dqlite_node *n);

/**
 * Makes the node connect to other servers through `f`, for instance with TLS. NULL restores plain TCP. See
 * dqlite_connect_func.
 *
 * The library passes `arg` to `f` and does not use it otherwise; it may be NULL. `f` and the data behind
 * `arg` must stay valid until dqlite_node_stop or dqlite_node_destroy has returned.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE while the node runs.
 *
 * Since 1.0.0.
 */
DQLITE_API
int dqlite_node_set_connect_func(struct dqlite_node *n,
                                 dqlite_connect_func f,
                                 void *arg);

/**
 * Does the same as dqlite_node_set_network_latency_ms with a value in nanoseconds, from
 * one millisecond to one hour. The value is rounded down to milliseconds.
 *
 * Deprecated. Since 1.0.0.
 */
DQLITE_API
int dqlite_node_set_network_latency(struct dqlite_node *n,
                                    unsigned long long nanoseconds);

/**
 * Sets the time that a message takes from one server to another, from one millisecond to one
 * hour. The node derives two intervals from it:
 *
 * - A leader sends a heartbeat every 1.5 times this value, rounded down to milliseconds. The default is 500
 *   ms.
 * - A server that hears from no leader starts an election after 15 to 30 times this value. The default is
 *   3000 to 6000 ms.
 *
 * All servers of a cluster must have the same value.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE if the value is not allowed or the node runs.
 *
 * Since 1.9.0.
 */
DQLITE_API
int dqlite_node_set_network_latency_ms(struct dqlite_node *n,
                                       unsigned int milliseconds);

/**
 * Sets whether a leader that has vanished without closing its connections is replaced after a silence of 300
 * ms, instead of 3000 to 6000 ms. The default is false. The time grows by itself where servers or the
 * network are slow. It applies only if all voters have this setting, and none has a network latency.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE while the node runs.
 *
 * Not in C.
 */
DQLITE_API
int dqlite_node_set_quick_failover(struct dqlite_node *n,
                                   bool enabled);

/**
 * Sets the failure domain of the server: a number that stands for its rack or availability zone. The default
 * is 0. Role management, and clients that assign roles, use it to place the voters in different domains. The
 * value is not stored in the data directory, so set it after every dqlite_node_create.
 *
 * Allowed in every state and from every thread. Returns DQLITE_OK.
 *
 * Since 1.5.0.
 */
DQLITE_API
int dqlite_node_set_failure_domain(struct dqlite_node *n,
                                   unsigned long long code);

/**
 * Does the same as dqlite_node_set_snapshot_params_v2 with DQLITE_SNAPSHOT_TRAILING_STATIC.
 *
 * Deprecated. Since 1.8.0.
 */
DQLITE_API
int dqlite_node_set_snapshot_params(struct dqlite_node *n,
                                    unsigned int snapshot_threshold,
                                    unsigned int snapshot_trailing);

/**
 * Sets how often the node takes a snapshot of all databases, and how much of the log it keeps afterwards.
 * One transaction is one log entry. Without this call, the node departs from the defaults below to keep
 * snapshots and log in proportion to the data, in bytes.
 *
 * - `snapshot_threshold`: the smallest number of entries between two snapshots. The default is 1024. The
 *   node then waits until the log since the last snapshot is as large as that snapshot, so that snapshots
 *   never write more than the log. It waits for at most 4 times `snapshot_trailing` entries.
 * - `snapshot_trailing`: the node keeps this many entries that the snapshot already contains, for followers
 *   that are behind. The default is 8192. It must be at least 4 and not less than `snapshot_threshold`.
 * - `trailing_strategy`: DQLITE_SNAPSHOT_TRAILING_STATIC, which is the default, or
 *   DQLITE_SNAPSHOT_TRAILING_DYNAMIC. It affects only the entries that the node holds ready for followers.
 *   Files of the log are always removed according to `snapshot_trailing`.
 *
 * Returns DQLITE_OK. Returns DQLITE_MISUSE and changes nothing if a value is not allowed or the node runs.
 *
 * Since 1.18.2.
 */
DQLITE_API
int dqlite_node_set_snapshot_params_v2(struct dqlite_node *n,
                                       unsigned int snapshot_threshold,
                                       unsigned int snapshot_trailing,
                                       int trailing_strategy);

/**
 * Checks `size` and has no other effect. Programs call it to tune the direct I/O of the C library; this
 * library chooses the block size itself.
 *
 * Returns DQLITE_OK; DQLITE_ERROR if `size` is not a power of two from 512 to 262144; DQLITE_MISUSE while
 * the node runs.
 *
 * Since 1.15.0.
 */
DQLITE_API
int dqlite_node_set_block_size(struct dqlite_node *n,
                               size_t size);

/**
 * Sets how many voters role management tries to have. The default is 3, and an odd number is best. Values
 * below 1 count as 1, because the leader is always a voter. Without dqlite_node_enable_role_management the
 * value has no effect.
 *
 * Allowed in every state and from every thread; takes effect within a second. Returns DQLITE_OK.
 *
 * Since 1.15.0.
 */
DQLITE_API
int dqlite_node_set_target_voters(struct dqlite_node *n,
                                  int voters);

/**
 * Sets how many stand-bys role management tries to have. The default is 0, and values below 0 count as 0.
 * Without dqlite_node_enable_role_management the value has no effect.
 *
 * Allowed in every state and from every thread; takes effect within a second. Returns DQLITE_OK.
 *
 * Since 1.15.0.
 */
DQLITE_API
int dqlite_node_set_target_standbys(struct dqlite_node *n,
                                    int standbys);

/**
 * Makes the node assign the roles of all servers while it is the leader. Role management is off by default.
 * dqlite_node_handover ends it; then it may be enabled again.
 *
 * Every second the leader asks all servers whether they are alive. A server that does not answer within 5
 * seconds becomes a spare. Then the leader promotes and demotes servers, one after the other, until the
 * numbers of voters and stand-bys are as configured. It prefers servers in other failure domains, then
 * servers with a lower weight (clients set weights), then stand-bys over spares. It changes nothing while
 * less than a majority of the voters answers.
 *
 * Enable role management on all nodes of a cluster, with the same targets. Do not enable it if a client
 * assigns the roles, as the `app` package of go-dqlite does.
 *
 * Allowed in every state and from every thread. Returns DQLITE_OK.
 *
 * Since 1.15.0.
 */
DQLITE_API
int dqlite_node_enable_role_management(struct dqlite_node *n);

/**
 * Sets how many threads serve clients and execute their SQL, from 1 to 512. 0 counts as 1, and larger
 * numbers as 512. The default is the number of processors, but at most 4. Long statements get additional
 * threads.
 *
 * Allowed in every state; takes effect at dqlite_node_start. Returns DQLITE_OK.
 *
 * Since 1.16.5.
 */
DQLITE_API
int dqlite_node_set_pool_thread_count(struct dqlite_node *n,
                                      unsigned int thread_count);

/**
 * Decides what dqlite_node_start does with a damaged directory. With false it returns DQLITE_ERROR. With
 * true, which is the default:
 *
 * - If the end of the log is damaged, it renames these files to corrupt-... and continues with the entries
 *   before them.
 * - With damage in any other place, it looks for a leader among the other servers, for up to 15 seconds. If
 *   there is one, it moves the damaged files into a folder removed-N, and the node catches up. Otherwise it
 *   returns DQLITE_ERROR.
 *
 * An incomplete last write, as a power failure leaves it, is always dropped.
 *
 * Allowed in every state; takes effect at dqlite_node_start, dqlite_node_recover_ext and
 * dqlite_node_describe_last_entry. Returns DQLITE_OK.
 *
 * Since 1.16.0.
 */
DQLITE_API
int dqlite_node_set_auto_recovery(struct dqlite_node *n,
                                  bool enabled);

/**
 * Decides whether the node writes its snapshots as LZ4 frames. The default is true. The node can read
 * snapshots of both kinds. C releases from 1.18.3 on read only the kind that they write themselves, so keep
 * the default if you may go back to the C library.
 *
 * Allowed in every state and from every thread; takes effect at the next snapshot. Returns DQLITE_OK.
 *
 * Since 1.16.2.
 */
DQLITE_API
int dqlite_node_set_snapshot_compression(struct dqlite_node *n,
                                         bool enabled);

/**
 * Sets how long a statement that writes waits for other writers of the same database, in milliseconds. After
 * that its client gets SQLITE_BUSY. The default is 0.
 *
 * Some waiting takes place even with 0:
 *
 * - An open transaction is waited for up to 15 s while its client stays active. After
 *   a pause of 5 ms, a statement with a timeout of 0 gets SQLITE_BUSY.
 * - Each statement that is executing, or whose rows are being read, is waited for up to 15 s.
 * - A backlog of commits is waited for until none has been committed for 15 s.
 *
 * Allowed in every state and from every thread; takes effect at the next statement. Returns DQLITE_OK.
 *
 * Since 1.18.2.
 */
DQLITE_API
int dqlite_node_set_busy_timeout(struct dqlite_node *n,
                                 unsigned int msecs);

/**
 * Sets how long a client may send nothing while it has a transaction open, in milliseconds. The default is
 * 0: there is no limit, as in C.
 *
 * After that time the node rolls the transaction back, so that others can write. The next request of the
 * client fails with SQLITE_ABORT_ROLLBACK (516), and the node closes the connection. Later requests of the
 * same transaction therefore have no effect. Independent of this setting, the node notices within 20 seconds
 * if the host of a client has disappeared.
 *
 * Allowed in every state and from every thread; takes effect at the next request of each client. Returns
 * DQLITE_OK.
 *
 * Not in C.
 */
DQLITE_API
int dqlite_node_set_transaction_timeout(struct dqlite_node *n,
                                        unsigned int msecs);

/**
 * Limits the memory that the work of all clients may take, in bytes. The default is 0: there is no budget. A
 * request that would exceed the budget fails with SQLITE_NOMEM.
 *
 * One half is for large requests, rows and transactions. The other half is for statements, sorting and
 * temporary tables. The start makes that half the limit of sqlite3_hard_heap_limit64, which applies to the
 * whole process, also after the stop. The databases themselves are no part of the budget.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE for less than 32 MiB or while the node runs.
 *
 * Not in C.
 */
DQLITE_API
int dqlite_node_set_memory_budget(struct dqlite_node *n,
                                  uint64_t bytes);

/**
 * Sets whether the node, while it leads, grants read leases to programs that run their own SQLite on the
 * pages of a database. The default is true.
 *
 * With a lease, a program reads without a message, and a write waits for it for up to 150 ms if it is
 * stopped or cut off. Without leases, each read transaction begins with a round trip, and nothing depends on
 * the clocks of clients.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE while the node runs.
 *
 * Not in C.
 */
DQLITE_API
int dqlite_node_set_read_leases(struct dqlite_node *n,
                                bool enabled);

/**
 * Sets whether transactions above 8 MiB are written to the log in pieces, so that other databases do not
 * wait for them, and they need less memory. It takes effect if all servers that get the log have it.
 *
 * C dqlite cannot read such a log. So the default is false, unless there is a memory budget. With false,
 * only a transaction that C could not commit is staged, and a snapshot then replaces it in the log.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE while the node runs.
 *
 * Not in C.
 */
DQLITE_API
int dqlite_node_set_staging(struct dqlite_node *n,
                            bool enabled);

/**
 * Sets within how many milliseconds the node reads its log and snapshots again, and replaces damaged ones
 * from its memory; 0 disables this. The default is a day.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE while the node runs.
 *
 * Not in C.
 */
DQLITE_API
int dqlite_node_set_scrub_period(struct dqlite_node *n,
                                 uint64_t milliseconds);

/**
 * Sets after how many milliseconds a request of a client is reported as slow; 0 disables these reports. The
 * default is 1000.
 *
 * A report says how long the request has waited for other writers, for SQLite and for the commit. It is a
 * line in the log and in the table `dqlite_events`, at most every 10 seconds. With `show_sql`, the default,
 * the report and the table `dqlite_statements` contain the first 200 bytes of the SQL text.
 *
 * Allowed in every state and from every thread; takes effect at the next request of each client. Returns
 * DQLITE_OK.
 *
 * Not in C.
 */
DQLITE_API
int dqlite_node_set_slow_requests(struct dqlite_node *n,
                                  unsigned int msecs,
                                  bool show_sql);

/**
 * Makes the running node answer HTTP requests at `address`, a numeric `ip:port`: `/metrics` has its metrics
 * in the format of Prometheus, `/healthz` says whether it works, and `/readyz` whether it is up to date.
 *
 * Everybody who reaches the address can read the names of databases and servers. Strangers cannot delay the
 * node there, but each other.
 *
 * Returns DQLITE_OK, DQLITE_MISUSE for NULL or while the node runs, or DQLITE_ERROR if the address is
 * invalid or in use.
 *
 * Not in C.
 */
DQLITE_API
int dqlite_node_set_metrics_address(struct dqlite_node *n,
                                    const char *address);

/**
 * Lets databases be larger than memory. Only their newest pages and those of transactions in flight stay in
 * memory. The others are in a file without a name in the data directory, and the system caches them as
 * memory allows. Without this setting, which is the default, databases are in memory.
 *
 * The log and the snapshots make databases durable in both modes. The file takes as much space as the
 * databases, and each change is written to it as well. If the disk is full, writes fail with SQLITE_FULL.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE while the node runs.
 *
 * Since 1.13.0; removed from C in 1.18.3.
 */
DQLITE_API
int dqlite_node_enable_disk_mode(struct dqlite_node *n);

/**
 * Starts the node: locks and loads the data directory, starts the threads, and listens for connections.
 *
 * The function returns when clients can connect. At that time the cluster may not have a leader yet. The
 * duration depends on the size of the newest snapshot and of the log. If a start fails, the node is
 * unchanged and the start may be retried. After a stop, create another node.
 *
 * Returns:
 *
 * - DQLITE_OK. dqlite_node_errmsg may have a warning: the data directory belongs to another id or address,
 *   or damaged files were set aside. A wrong id and damage are also reported on standard error.
 * - DQLITE_ERROR if a node uses the directory already, which may be this one ("couldn't lock the raft
 *   directory"); if files are damaged ("raft_start(): io: ..." with the name of the file; the program
 *   `dqlite check` says what to do); or if the node cannot listen on its address.
 * - DQLITE_MISUSE if there is no bind address, or after dqlite_node_stop.
 *
 * Since 1.0.0.
 */
DQLITE_API
int dqlite_node_start(struct dqlite_node *n);

/**
 * Stops the node: interrupts statements, rolls back open transactions, closes the connections, completes the
 * files, ends the threads, and unlocks the data directory. A write whose client got no answer may have been
 * committed or not.
 *
 * Call dqlite_node_handover first, so that another server becomes the leader without an election timeout.
 * Any thread may call dqlite_node_stop, also while dqlite_node_handover blocks. If several threads call it
 * at once, one of them stops the node.
 *
 * Returns:
 *
 * - DQLITE_OK.
 * - DQLITE_ERROR if the node had stopped working before, because of a failed disk or an internal error.
 *   dqlite_node_errmsg has the reason. The node is stopped now, and acknowledged transactions are safe.
 * - DQLITE_ERROR if something is still running after 10 seconds, see below.
 * - DQLITE_MISUSE if the node does not run. In a forked child process, this function and all others return
 *   DQLITE_MISUSE for the nodes of the parent, and change nothing.
 *
 * Three things cannot be interrupted: a call of the connect function, a single instruction of SQLite, and a
 * disk that does not respond. If one of them lasts longer than 10 seconds, the function returns DQLITE_ERROR
 * and dqlite_node_errmsg names it ("the node takes no part any more, but is not gone: ..."). The threads
 * concerned end by themselves later, and own all the memory that they use. The program may call
 * dqlite_node_destroy. It may also start another node on the directory, unless the text says that the
 * directory stays locked. The connect function with its argument, and SQL functions of the host program,
 * must then stay valid until the process ends.
 *
 * Since 1.0.0.
 */
DQLITE_API
int dqlite_node_stop(struct dqlite_node *n);

/**
 * Gives up the duties of the node before dqlite_node_stop. Another voter becomes the leader. Then a stand-by
 * or spare takes over the role of this node, which becomes a spare. The function also ends role management
 * on this node.
 *
 * With role management, one of only two voters becomes a stand-by if nobody can take over its role, so that
 * the other one can go on alone. It gets the vote back after its next start.
 *
 * It blocks for at most 16 seconds. Any thread may call it; dqlite_node_stop interrupts it.
 *
 * Returns DQLITE_OK if the node has no duties any more. Returns DQLITE_ERROR if it kept one;
 * dqlite_node_errmsg says which and why. For instance, if all servers are voters, the leadership moves but
 * nobody can take over the role. The node may be stopped in both cases. Returns DQLITE_MISUSE if the node
 * does not run.
 *
 * Since 1.15.0.
 */
DQLITE_API
int dqlite_node_handover(struct dqlite_node *n);

/**
 * Does the same as dqlite_node_recover_ext and makes all servers voters.
 *
 * Deprecated. Since 1.1.0.
 */
DQLITE_API
int dqlite_node_recover(struct dqlite_node *n,
                        struct dqlite_node_info *infos,
                        int n_info);

/**
 * Replaces the list of servers in a data directory. Use it when a cluster has lost so many servers that the
 * others cannot elect a leader. The node must not run. The id and the address that it was created with do
 * not matter.
 *
 * 1. Stop all servers. Among the remaining data directories choose the one with the newest last entry, see
 *    dqlite_node_describe_last_entry. Transactions that only other directories have are lost.
 * 2. Call this function for the chosen directory with the new list of servers. At least one of them must be
 *    a voter.
 * 3. Start each other server of the list with a copy of this directory. Or leave it out of the list, start
 *    it with an empty directory, and add it to the cluster later. Never start a server with its old
 *    directory: it can bring back what the recovery dropped.
 *
 * The function appends the new list to the log, in a new term. Each call appends it again. Afterwards the
 * same node may be started. The program `dqlite recover` does the same and chooses the directory itself.
 *
 * `infos` is an array of `n_info` elements. Each element is as long as its `size` says.
 *
 * Returns DQLITE_OK; DQLITE_ERROR if the directory is in use or cannot be loaded ("raft_recover(): ...");
 * DQLITE_MISUSE if the list is empty or has an invalid id, address, role or size; DQLITE_NOMEM if `n_info`
 * is negative.
 *
 * Since 1.9.0.
 */
DQLITE_API
int dqlite_node_recover_ext(struct dqlite_node *n,
                            struct dqlite_node_info_ext *infos,
                            int n_info);

/**
 * Returns index and term of the last entry in the log. The node must not have been started. For an empty log
 * both are 0. The function changes no file.
 *
 * To recover a cluster, compare the data directories: use the one with the highest term, and among those
 * with the same term the one with the highest index. There is one exception: if dqlite_node_recover_ext of
 * the C library was used on a directory, its last entry has term 1 and it is the newest.
 *
 * If the end of the log is damaged, the result is the last entry that a start would keep. With
 * dqlite_node_set_auto_recovery off, damage is an error.
 *
 * Returns DQLITE_OK; DQLITE_ERROR if the log is damaged or the directory is in use; DQLITE_MISUSE if a
 * pointer is NULL or the node was started. After a failure nothing is stored.
 *
 * Since 1.17.0.
 */
DQLITE_API
int dqlite_node_describe_last_entry(struct dqlite_node *n,
                                    uint64_t *last_entry_index,
                                    uint64_t *last_entry_term);

/**
 * Encrypts all connections of the node with TLS, those of clients too, and refuses everybody without a
 * certificate of the cluster.
 *
 * `certificate` and `key` are PEM files, as programs with go-dqlite have them: all servers of a cluster
 * share one certificate with its key. If the first file has several certificates, the first one belongs to
 * the key, and all are accepted from others. The node reads the files again when they have changed.
 *
 * Returns DQLITE_OK, DQLITE_MISUSE for NULL or while the node runs, or DQLITE_ERROR if a file cannot be used
 * or the library was built without TLS.
 *
 * Not in C.
 */
DQLITE_API
int dqlite_node_set_tls(struct dqlite_node *n,
                        const char *certificate,
                        const char *key);

/**
 * Accepts clients whose certificate contains the DNS name `name` and is signed with the key of the node.
 * `access` says what they may do: "admin" everything, "read-write" SQL, "read-only" SQL that changes
 * nothing, "dump" only copy databases, "write-pages" SQL and the writes of SQLite programs. All but "admin"
 * can be limited to databases, as in "write-pages:shop,shop-* read-only:catalog".
 *
 * Allowed in every state after dqlite_node_set_tls, and from every thread; applies to new connections. A
 * line NAME=ACCESS in the file cluster.rights, beside cluster.crt, takes its place, also for open
 * connections. Returns DQLITE_OK, or DQLITE_MISUSE for NULL, another `access`, or a node without a
 * certificate.
 *
 * Not in C.
 */
DQLITE_API
int dqlite_node_set_tls_access(struct dqlite_node *n,
                               const char *name,
                               const char *access);

/**
 * Creates a server that keeps its files in the existing directory `path`. The function reads and writes no
 * file yet. It copies `path` and stores a handle in `*server`, which the caller must pass to
 * dqlite_server_destroy.
 *
 * Returns DQLITE_OK. Returns DQLITE_MISUSE and stores no handle if an argument is NULL.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_create(const char *path,
                         struct dqlite_server **server);

/**
 * Destroys a server. If it still runs, the function stops it first. It may be called in every state, but not
 * while another thread uses the handle. NULL is allowed.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
void dqlite_server_destroy(struct dqlite_server *server);

/**
 * Returns the reason of the last call on this server that failed, in English. The result is "" if no call
 * has failed, and "server is NULL" if `server` is NULL. A call that succeeds does not clear the text.
 *
 * The string belongs to the server. It is valid until the next call of this function on the server, or until
 * the server is destroyed.
 *
 * Not in C.
 */
DQLITE_API DQLITE_EXPERIMENTAL
const char *dqlite_server_errmsg(struct dqlite_server *server);

/**
 * Sets the address at which the other servers reach this one, in the form of dqlite_node_set_bind_address
 * or as "NAME:PORT". It is required before the first start. Later starts keep the stored address, unless the
 * server has moved: this machine does not have that address, or the new one is also the bind address, or the
 * list of dqlite_server_set_cluster has only the new one.
 * The name of a host is looked up for each connection. Servers of the C library accept numbers only.
 *
 * This setting and the others may be changed at any time. They take effect at the next start, which also
 * checks their values.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_address(struct dqlite_server *server,
                              const char *address);

/**
 * Makes the first start create a new cluster with this server as its only voter. The default is false. Later
 * starts return to the existing cluster and ignore the setting. It cannot be combined with
 * dqlite_server_set_auto_join.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_auto_bootstrap(struct dqlite_server *server,
                                     bool on);

/**
 * Makes the first start join an existing cluster. `addrs` has the addresses of `n` servers of that cluster.
 * At least one of them should be a voter, because the others do not know the leader. The server joins as a
 * spare; dqlite_server_enable_role_management or a client can make it a voter.
 *
 * Further calls add addresses to the list. Later starts also use the list to find the cluster. The function
 * copies the array and its strings. `addrs` may be NULL if `n` is 0.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_auto_join(struct dqlite_server *server,
                                const char *const *addrs,
                                unsigned int n);

/**
 * Names all `n` servers of the cluster. Each of them gets the same list at every start, and they may start
 * in any order. The own address may be left out. This replaces dqlite_server_set_auto_bootstrap and
 * dqlite_server_set_auto_join, and cannot be combined with them.
 *
 * The first start asks all listed servers. If they have a cluster, the server joins it: it takes the id and
 * the role of the server that had its address before, or is added as a spare. If every one answers that it
 * has none, they found it together, with up to 3 voters, or 5 or 7 if that many are listed; the others stand
 * by. So a server that has lost its directory never founds a second cluster.
 *
 * dqlite_server_start waits for the others for at most 30 seconds, and may be retried. A program that
 * starts several servers of a new cluster needs a thread for each.
 *
 * A further call replaces the list. The function copies the array and its strings. `addrs` may be NULL if
 * `n` is 0, which turns the setting off.
 *
 * Not in C.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_cluster(struct dqlite_server *server,
                              const char *const *addrs,
                              unsigned int n);

/**
 * Sets the address on which the server listens, in the form of dqlite_server_set_address. It is needed
 * only if this is not the address of dqlite_server_set_address.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_bind_address(struct dqlite_server *server,
                                   const char *addr);

/**
 * Makes the server connect to all servers, itself included, through `f`. NULL restores plain TCP. `f` and
 * the data behind `arg` must stay valid until the server is stopped. See dqlite_connect_func.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_connect_func(struct dqlite_server *server,
                                   dqlite_connect_func f,
                                   void *arg);

/**
 * Makes the server assign the roles of all servers while it is the leader, as
 * dqlite_node_enable_role_management does. Three servers then become voters. Without this function every
 * server that joins stays a spare unless a client assigns roles, and the cluster stops when the first server
 * is lost.
 *
 * Call it on all servers of a cluster. It takes effect at the next start.
 *
 * Not in C.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_enable_role_management(struct dqlite_server *server);

/**
 * Encrypts all connections of the server, as dqlite_node_set_tls does. The next start reads the files.
 *
 * Not in C.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_tls(struct dqlite_server *server,
                          const char *certificate,
                          const char *key);

/**
 * Accepts clients with a certificate of their own, as dqlite_node_set_tls_access does. It takes effect at
 * the next start, and needs dqlite_server_set_tls. Returns DQLITE_MISUSE for an unknown `access`.
 *
 * Not in C.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_tls_access(struct dqlite_server *server,
                                 const char *name,
                                 const char *access);

/**
 * Makes the server answer HTTP requests for metrics and health, as dqlite_node_set_metrics_address does.
 * `address` may have the name of a host. The next start binds it.
 *
 * Not in C.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_metrics_address(struct dqlite_server *server,
                                      const char *address);

/**
 * Starts the server. It creates a cluster, joins one, or returns to the cluster that it belongs to.
 *
 * After loading its data the server tries for at most 10 seconds to reach the leader; a connect function
 * that does not return can make this longer. While it runs, the server updates the list of servers in `path`
 * every 30 seconds. After a stop it may be started again.
 *
 * Returns DQLITE_OK. Returns DQLITE_ERROR in these cases:
 *
 * - The leader was not reached. Nothing runs then; the start may be retried, and the server keeps its id.
 * - The server runs already.
 * - The settings ask it to create a cluster and also to join one.
 * - Its files are damaged.
 * - This is the first start, and the directory has the data of a
 *   dqlite_node that has another id.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_start(struct dqlite_server *server);

/**
 * Returns the id of the server. It is 0 before the first start, and if `server` is NULL.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL dqlite_node_id dqlite_server_get_id(struct dqlite_server *server);

/**
 * Gives up the duties of the server before a stop, like dqlite_node_handover. It blocks for at most 16
 * seconds.
 *
 * Returns DQLITE_OK. Returns DQLITE_ERROR if the server does not run, or if it kept a duty.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_handover(struct dqlite_server *server);

/**
 * Stops the server within 20 seconds, like dqlite_node_stop. If several threads call it at once, one of them
 * stops the server.
 *
 * Returns DQLITE_OK. Returns DQLITE_ERROR if the server does not run, if it had stopped working before
 * because of a failed disk, or if something is still running that cannot be interrupted; dqlite_node_stop
 * describes that case. In a forked child process, this function and all others return DQLITE_MISUSE for the
 * servers of the parent, and change nothing.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_stop(struct dqlite_server *server);

/**
 * Passes the log lines of all nodes of this process to `f`, if their level is `level` or higher. NULL for
 * `f` ends this. The lines on standard error (LIBDQLITE_TRACE) do not depend on this setting.
 *
 * A thread of the library calls `f` for one line after the other. `f` may block: nodes never wait for it.
 * While 4096 lines wait, further ones are dropped, and a warning then says how many.
 *
 * Allowed at any time and from every thread, except in `f` itself. Waits until the previous function has got
 * all its lines; that function is not called afterwards. So pass NULL before the program ends. Returns
 * DQLITE_OK, DQLITE_MISUSE for an unknown level or a call in `f`, or DQLITE_ERROR if no thread can be
 * started.
 *
 * Not in C.
 */
DQLITE_API
int dqlite_set_log_func(int level,
                        dqlite_log_func f,
                        void *arg);

/**
 * Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be
 * loaded; C removed the function in 1.18.2.
 */
DQLITE_API
int dqlite_vfs_init(sqlite3_vfs *vfs,
                    const char *name);

/**
 * Does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be loaded; C removed the
 * function in 1.18.2.
 */
DQLITE_API
void dqlite_vfs_close(sqlite3_vfs *vfs);

/**
 * Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be
 * loaded; C removed the function in 1.18.2.
 */
DQLITE_API
int dqlite_vfs_poll(sqlite3_vfs *vfs,
                    const char *filename,
                    struct dqlite_vfs_frame **frames,
                    unsigned int *n);

/**
 * Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be
 * loaded; C removed the function in 1.18.2.
 */
DQLITE_API
int dqlite_vfs_apply(sqlite3_vfs *vfs,
                     const char *filename,
                     unsigned int n,
                     unsigned long *page_numbers,
                     void *frames);

/**
 * Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be
 * loaded; C removed the function in 1.18.2.
 */
DQLITE_API
int dqlite_vfs_abort(sqlite3_vfs *vfs,
                     const char *filename);

/**
 * Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be
 * loaded; C removed the function in 1.18.2.
 */
DQLITE_API
int dqlite_vfs_snapshot(sqlite3_vfs *vfs,
                        const char *filename,
                        void **data,
                        size_t *n);

/**
 * Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be
 * loaded; C removed the function in 1.18.2.
 */
DQLITE_API
int dqlite_vfs_restore(sqlite3_vfs *vfs,
                       const char *filename,
                       const void *data,
                       size_t n);

/**
 * Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.10.0 to 1.18.1 can
 * be loaded; C removed the function in 1.18.2.
 */
DQLITE_API
int dqlite_vfs_num_pages(sqlite3_vfs *vfs,
                         const char *filename,
                         unsigned int *n);

/**
 * Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.10.0 to 1.18.1 can
 * be loaded; C removed the function in 1.18.2.
 */
DQLITE_API
int dqlite_vfs_shallow_snapshot(sqlite3_vfs *vfs,
                                const char *filename,
                                struct dqlite_buffer *bufs,
                                unsigned int n);

/**
 * Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.13.0 to 1.18.1 can
 * be loaded; C removed the function in 1.18.2.
 */
DQLITE_API
int dqlite_vfs_enable_disk(sqlite3_vfs *vfs);

/**
 * Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.13.0 to 1.18.1 can
 * be loaded; C removed the function in 1.18.2.
 */
DQLITE_API
int dqlite_vfs_snapshot_disk(sqlite3_vfs *vfs,
                             const char *filename,
                             struct dqlite_buffer *bufs,
                             unsigned int n);

/**
 * Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.13.0 to 1.18.1 can
 * be loaded; C removed the function in 1.18.2.
 */
DQLITE_API
int dqlite_vfs_restore_disk(sqlite3_vfs *vfs,
                            const char *filename,
                            const void *data,
                            size_t main_size,
                            size_t wal_size);

#ifdef __cplusplus
}  // extern "C"
#endif  // __cplusplus

#ifdef __cplusplus
extern "C" {
#endif

/**
 * The version of the C API and the version of this library, as in "1.18.7@rust-0.2.0". The string is constant.
 *
 * Since 1.18.3.
 */
DQLITE_API extern const char *dqlite_version_string;

#ifdef __cplusplus
}
#endif

#endif /* DQLITE_H */
