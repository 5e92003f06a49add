/*
 * dqlite: a library that embeds a replicated SQLite database in your application.
 *
 * A cluster consists of one or more servers, typically three or five, which replicate their databases with
 * the Raft protocol. It works as long as a majority of its voting servers is running. A node is one such
 * server, running inside your process. It has an id, an address and a data directory. By default it keeps
 * the databases in memory, and makes them durable with a log and snapshots in the data directory.
 *
 * This header starts and stops nodes. It has no functions for SQL. To execute SQL, a client connects to the
 * address of a node and speaks dqlite's wire protocol; the cluster's leader then executes the reads and
 * writes. There are clients for C (dqlite_client.h), Rust, Go (go-dqlite) and Python.
 *
 * This library is a compatible replacement for Canonical's original implementation, which the comments in
 * this file call "C dqlite".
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
 * The life cycle of a node:
 *
 *     create --> set ... --> set_bind_address --> start --> (running) --> handover --> stop --> destroy
 *
 * If dqlite_node_start fails, it may be called again. A stopped node cannot be restarted; create a new node
 * instead. dqlite_node_recover, dqlite_node_recover_ext and dqlite_node_describe_last_entry require a node
 * that is not running.
 *
 * There are two ways to build a cluster.
 *
 * With dqlite_node, the application manages the membership. The node with id 1 bootstraps the cluster.
 * Create each further node with an id from dqlite_generate_node_id and an empty directory, and start it.
 * Then have a client ask the leader to add the new server and to give it one of three roles:
 *
 * - A voter replicates the log and votes. A transaction is committed once a majority of the voters has
 *   stored it.
 * - A stand-by replicates the log but does not vote.
 * - A spare neither replicates nor votes.
 *
 * After dqlite_node_enable_role_management, the leader assigns the roles automatically.
 *
 * With dqlite_server, each server finds and joins its cluster by itself, and remembers the other
 * servers. These functions are experimental, as in C dqlite.
 *
 *     const char *all[] = {"10.0.0.1:9001", "10.0.0.2:9001", "10.0.0.3:9001"};
 *     dqlite_server *server;
 *     dqlite_server_create("/var/lib/myapp", &server);
 *     dqlite_server_set_address(server, "10.0.0.2:9001");
 *     dqlite_server_set_cluster(server, all, 3);
 *     dqlite_server_start(server);
 *
 * Pass the same list to every server, and create the cluster once with the command `dqlite init`.
 * C dqlite does not have dqlite_server_set_cluster. There, the first server calls
 * dqlite_server_set_auto_bootstrap and the others call dqlite_server_set_auto_join, which also works with
 * this library. Without dqlite_server_enable_role_management, servers that join in that way remain
 * spares. To shut a server down, call dqlite_server_handover, dqlite_server_stop and dqlite_server_destroy.
 *
 * Rules for all functions:
 *
 * - A function that returns int returns DQLITE_OK or one of the error codes below. dqlite_node_errmsg
 *   returns the reason for a failure. A failed call changes nothing, unless its comment says otherwise.
 * - If a handle or a required argument is NULL, the function returns DQLITE_MISUSE. Only the destroy
 *   functions accept a NULL handle. Neither an invalid argument nor a wrong order of calls aborts the
 *   process.
 * - Strings are NUL-terminated UTF-8, except that paths may contain any bytes. The library copies the
 *   strings that you pass to it. Strings that it returns belong to the library, and must not be freed.
 * - A function that changes a setting of a node returns DQLITE_MISUSE while the node is running, unless its
 *   comment says that it may be called in any state. After the node has stopped, the call succeeds but has
 *   no effect.
 * - Any thread may call any function, with two restrictions. The application must make sure that the
 *   settings, the start and the stop of a node happen in the right order. And no thread may use a handle
 *   during or after its destruction.
 * - A note such as "Since 1.9.0" names the release of C dqlite that introduced a function. This library has
 *   all of these functions. "Not in C dqlite" marks a function that only this library has.
 *
 * Effects on your process:
 *
 * - The library uses the same SQLite library as the process. When the first node is created, it switches
 *   SQLite to the serialized threading mode, unless the application has already initialized SQLite. It
 *   registers one VFS for each node, named dqlite-1, dqlite-2 and so on.
 * - It starts threads in dqlite_node_start and ends them in dqlite_node_stop.
 * - It does not change the application's signal handlers or signal masks, and never raises SIGPIPE. Its own
 *   threads, including those that call the application's callbacks, block all signals except those that
 *   report faults, such as SIGSEGV.
 * - If the application has closed one of the file descriptors 0 to 2, the library opens /dev/null in its
 *   place.
 * - It writes log lines to standard error if the environment variable LIBDQLITE_TRACE is set when a node
 *   starts. The value is the minimum level: 1 for debug, 2 for info, 3 for warnings, and 4 or 5 for errors.
 *   Any other value shows everything. With LIBDQLITE_TRACE_FORMAT=json, each line is a JSON object. See
 *   also dqlite_set_log_func.
 * - An internal error halts the node but not the process, unless the environment variable
 *   DQLITE_ABORT_ON_PANIC is 1.
 *
 * This file is generated. To change it, edit src/ffi or cbindgen.toml, and run make fix.
 */
#ifndef DQLITE_H
#define DQLITE_H

#include <sqlite3.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/*
 * The version of the C API that this header declares. dqlite_version_number() returns the version of the
 * loaded library, in the same form as DQLITE_VERSION_NUMBER.
 */
#define DQLITE_VERSION_MAJOR 1
#define DQLITE_VERSION_MINOR 18
#define DQLITE_VERSION_RELEASE 7
#define DQLITE_VERSION_NUMBER \
    (DQLITE_VERSION_MAJOR * 10000 + DQLITE_VERSION_MINOR * 100 + DQLITE_VERSION_RELEASE)

/* Marks a function as exported. An application may define it differently before including this file. */
#ifndef DQLITE_API
#define DQLITE_API __attribute__((visibility("default")))
#endif

/* Marks a function whose interface may still change. Expands to nothing. */
#ifndef DQLITE_EXPERIMENTAL
#define DQLITE_EXPERIMENTAL
#endif

/* An alias of DQLITE_API. This file does not use it, but applications written for C dqlite may. */
#ifndef DQLITE_VISIBLE_TO_TESTS
#define DQLITE_VISIBLE_TO_TESTS DQLITE_API
#endif

/* Result codes of the functions that return int. The name DQLITE_OK was added in 1.18.2. */
enum {
    DQLITE_OK = 0,     /* success */
    DQLITE_ERROR = 1,  /* a failure in the environment, such as an unusable file or address */
    DQLITE_MISUSE = 2, /* a bug in the application: an invalid argument, or a call in the wrong state */
    DQLITE_NOMEM = 3   /* returned only for a negative number of servers; see dqlite_node_recover_ext */
};

/* Log levels, for dqlite_set_log_func. Not in C dqlite. */
enum { DQLITE_LOG_DEBUG = 1, DQLITE_LOG_INFO = 2, DQLITE_LOG_WARNING = 3, DQLITE_LOG_ERROR = 4 };

/* How many log entries to keep after a snapshot, for dqlite_node_set_snapshot_params_v2. Since 1.18.2. */
enum {
    /* Keep snapshot_trailing entries. */
    DQLITE_SNAPSHOT_TRAILING_STATIC = 0,
    /*
     * Keep as many entries as add up to the size of the snapshot, but at least snapshot_threshold and at
     * most snapshot_trailing.
     */
    DQLITE_SNAPSHOT_TRAILING_DYNAMIC = 1
};

/*
 * Extended SQLite result codes that a node may send to its clients. No function in this file returns them.
 *
 * - SQLITE_IOERR_NOT_LEADER (10250): the node is not the leader, and has done nothing. Retry the request on
 *   the leader.
 * - SQLITE_IOERR_LEADERSHIP_LOST (10506): the node lost the leadership during the request. A write may or
 *   may not have been committed.
 *
 * Since 1.18.2.
 */
#ifndef SQLITE_IOERR_NOT_LEADER
#define SQLITE_IOERR_NOT_LEADER (SQLITE_IOERR | (40 << 8))
#endif
#ifndef SQLITE_IOERR_LEADERSHIP_LOST
#define SQLITE_IOERR_LEADERSHIP_LOST (SQLITE_IOERR | (41 << 8))
#endif

/* The original size of dqlite_node_info_ext in bytes, which is also its current size. */
#define DQLITE_NODE_INFO_EXT_SZ_ORIG 32U

/**
 * A node: one server of a dqlite cluster, running inside this process. A process may have several nodes,
 * each with its own data directory and address.
 */
typedef struct dqlite_node dqlite_node;

/**
 * A server: a node that bootstraps or joins its cluster by itself, and remembers its own id and the other
 * servers in files in its directory. Unlike a dqlite_node, a server may be started again after a stop.
 *
 * The dqlite_server functions that return int return DQLITE_OK on success, DQLITE_ERROR on failure, and
 * DQLITE_MISUSE if the handle or a required pointer is NULL. dqlite_server_errmsg returns the reason for an
 * error. All functions may be called from any thread.
 *
 * Since 1.15.1.
 */
typedef struct dqlite_server dqlite_server;

/**
 * The id of a server within its cluster. An id is never 0, and is chosen once for each data directory, for
 * example with dqlite_generate_node_id. The ids 1 and 3297041220608546238 make a node bootstrap a new
 * cluster; see dqlite_node_create.
 */
typedef unsigned long long dqlite_node_id;

/**
 * A callback with which the application opens a connection to another server on behalf of the library.
 *
 * `arg` is the pointer that was registered together with the callback. `address` is the server's address as
 * it appears in the cluster's configuration; the string is valid only during the call.
 *
 * On success, the callback stores a connected stream socket in `*fd` and returns 0. The socket may be a TCP
 * or Unix socket, blocking or non-blocking. From then on the library owns the descriptor and will close it.
 * Any other return value means failure: the library does not take over `*fd`, and tries again later.
 *
 * The library calls the callback on its own threads, possibly on several threads at once, even for the same
 * address. The callback may block, but dqlite_node_stop waits for calls that are in progress. The callback
 * must not stop or destroy the node that is calling it.
 *
 * Wherever a callback of this type is expected, NULL selects the built-in connect function, which uses TCP
 * with a timeout of 2 seconds. For a dqlite_node it accepts only numeric IPv4 and IPv6 addresses. For a
 * dqlite_server it also looks up host names.
 */
typedef int (*dqlite_connect_func)(void *arg, const char *address, int *fd);

/**
 * Describes one server for dqlite_node_recover. The library reads the structure and its string only during
 * that call.
 *
 * Since 1.1.0.
 */
typedef struct dqlite_node_info {
    /**
     * The id of the server. It must not be 0, and must not occur twice in a list.
     */
    dqlite_node_id id;
    /**
     * The address at which other servers reach the server, such as "10.0.0.1:9001". It must not be NULL, and
     * must not occur twice in a list.
     */
    const char *address;
} dqlite_node_info;

/**
 * Describes one server and its role for dqlite_node_recover_ext. The library reads the structure and its
 * string only during that call. An array element may be longer than this structure, if `size` gives its real
 * length and all additional bytes are zero.
 *
 * Since 1.9.0.
 */
typedef struct dqlite_node_info_ext {
    /**
     * The size of this element in bytes, normally sizeof(dqlite_node_info_ext). It must be at least 32 and a
     * multiple of 8.
     */
    uint64_t size;
    /**
     * The id of the server. It must not be 0, and must not occur twice in a list.
     */
    uint64_t id;
    /**
     * The address at which other servers reach the server. This is a pointer to a string, cast with
     * (uint64_t)(uintptr_t).
     */
    uint64_t address;
    /**
     * The role of the server: 0 for a voter, 1 for a stand-by (replicates the log but does not vote), or 2
     * for a spare (neither replicates nor votes).
     */
    uint64_t dqlite_role;
} dqlite_node_info_ext;

/**
 * A callback that receives one log line. See dqlite_set_log_func.
 *
 * - `arg` is the pointer that was registered together with the callback.
 * - `level` is DQLITE_LOG_DEBUG, DQLITE_LOG_INFO, DQLITE_LOG_WARNING or DQLITE_LOG_ERROR.
 * - `target` names the part of the library that wrote the line, for example "dqlite::store::writer".
 * - `message` says what happened.
 * - `fields` is a NULL-terminated array of details, in which names and values alternate.
 *
 * All strings are UTF-8 without control characters, and are valid only during the call.
 */
typedef void (*dqlite_log_func)(void *arg,
                                int level,
                                const char *target,
                                const char *message,
                                const char *const *fields);

/**
 * One page of a transaction. Used only by the obsolete functions dqlite_vfs_poll and dqlite_vfs_apply.
 */
typedef struct dqlite_vfs_frame {
    /**
     * The number of the page in the database, starting at 1.
     */
    unsigned long page_number;
    /**
     * The content of the page.
     */
    void *data;
} dqlite_vfs_frame;

/**
 * A block of memory. Used only by the obsolete functions dqlite_vfs_shallow_snapshot and
 * dqlite_vfs_snapshot_disk.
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
 * Generates an id for a new server from its address and the current time in nanoseconds. The chance that two
 * calls return the same id is 1 in 2^64. Returns 0, which is not a valid id, if `address` is NULL.
 *
 * May be called from any thread, and does not need a node. Since 1.4.0.
 */
DQLITE_API
dqlite_node_id dqlite_generate_node_id(const char *address);

/**
 * Returns the version of the C API that the loaded library implements, in the same form as
 * DQLITE_VERSION_NUMBER: for example, 11807 for 1.18.7. If the result is less than DQLITE_VERSION_NUMBER,
 * the library is older than the header.
 *
 * May be called from any thread, and does not need a node. Since 1.8.0.
 */
DQLITE_API
int dqlite_version_number(void);

/**
 * Creates a node and stores its handle in `*n`. The function checks the data directory, removes unfinished
 * files from it unless another node is using it, and reads its metadata. It does not start threads or open
 * sockets.
 *
 * - `id` identifies the server within its cluster.
 * - `address` is where clients and the other servers reach this server. The id and the address belong to the
 *   data directory, and must be the same at every start.
 * - `data_dir` is an existing directory that the process can write to and that no other node uses. Its path
 *   may have at most 894 bytes.
 *
 * The function copies its arguments.
 *
 * If the directory is empty and `id` is 1 or 3297041220608546238 (the id that a dqlite_server uses to
 * bootstrap a cluster), the first start creates a new cluster with this server as its only voter. With any
 * other id, the node waits until a client asks the leader of an existing cluster to add it.
 *
 * A handle is stored even if the function fails, and must be passed to dqlite_node_destroy. After a failure,
 * dqlite_node_errmsg returns the reason, and all other functions return DQLITE_MISUSE for the handle.
 *
 * Returns DQLITE_OK; DQLITE_ERROR if the directory is missing, unusable or has damaged metadata, or if
 * SQLite cannot be used; or DQLITE_MISUSE if an argument is NULL. If `n` is NULL, no handle is stored.
 *
 * Since 1.0.0.
 */
DQLITE_API
int dqlite_node_create(dqlite_node_id id,
                       const char *address,
                       const char *data_dir,
                       struct dqlite_node **n);

/**
 * Destroys a node and frees its resources. If the node is still running, the function first stops it as
 * dqlite_node_stop does, and ignores the result. Threads that did not end in time are left running. In a
 * forked child process, a node of the parent is left untouched.
 *
 * Every handle from dqlite_node_create must be destroyed, even if dqlite_node_create failed. This function
 * may be called in any state, but not while another thread is using the handle. Afterwards the handle, and
 * all strings that were obtained from it, are invalid. Passing NULL does nothing.
 *
 * Since 1.0.0.
 */
DQLITE_API
void dqlite_node_destroy(struct dqlite_node *n);

/**
 * Returns an English message that describes the most recent failed call on this node. Returns "" if no call
 * has failed, and "node is NULL" if `n` is NULL.
 *
 * A successful call does not clear the message, so read it only after a failure. The one exception is
 * dqlite_node_start, which can succeed and leave a warning here. It does so if the data directory belongs to
 * another id or address, or if the start has moved damaged files aside.
 *
 * May be called in any state and from any thread. If calls fail on several threads, the message of the last
 * one replaces the others. The string belongs to the node. It is valid until this function is called again
 * on the node, or until the node is destroyed.
 *
 * Since 1.2.0.
 */
DQLITE_API
const char *dqlite_node_errmsg(struct dqlite_node *n);

/**
 * Binds the node to the address on which it will listen. This call is required before dqlite_node_start, and
 * clients can connect only after dqlite_node_start. If the function is called several times, the last
 * address is used.
 *
 * `address` has one of these forms:
 *
 * - A numeric IP address with a port, such as "10.0.0.1:9001" or "[2001:db8::1]:9001". Host names are not
 *   allowed. The default port is 8080. With port 0 the kernel chooses a port.
 * - "@name", for an abstract Unix socket that accepts connections only from this process. The name may have
 *   at most 107 bytes. With "@" alone, the kernel chooses a name.
 *
 * Returns DQLITE_OK; DQLITE_ERROR if `address` is malformed or cannot be bound; or DQLITE_MISUSE if
 * `address` is NULL or the node has already been started.
 *
 * Since 1.0.0. IPv6 does not work in C dqlite 1.11.1.
 */
DQLITE_API
int dqlite_node_set_bind_address(struct dqlite_node *n,
                                 const char *address);

/**
 * Returns the address that was passed to dqlite_node_set_bind_address, or NULL if none was set. If that
 * address was "@", the result contains the name that the kernel chose. If it had port 0, the result does not
 * contain the port that the kernel chose.
 *
 * May be called in any state and from any thread. The string belongs to the node. It is valid until this
 * function is called again on the node, or until the node is destroyed.
 *
 * Since 1.0.0.
 */
DQLITE_API
const char *dqlite_node_get_bind_address(struct dqlite_node *n);

/**
 * Makes the node open its connections to other servers by calling `f`, for example to go through a TLS
 * proxy. Passing NULL for `f` restores plain TCP. See dqlite_connect_func.
 *
 * The library passes `arg` to `f` and does not use it otherwise, so it may be NULL. `f`, and the data to
 * which `arg` points, must stay valid until dqlite_node_stop or dqlite_node_destroy has returned.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE if the node is running.
 *
 * Since 1.0.0.
 */
DQLITE_API
int dqlite_node_set_connect_func(struct dqlite_node *n,
                                 dqlite_connect_func f,
                                 void *arg);

/**
 * Like dqlite_node_set_network_latency_ms, but takes nanoseconds. The value must be between one millisecond
 * and one hour, and is rounded down to whole milliseconds.
 *
 * Deprecated. Since 1.0.0.
 */
DQLITE_API
int dqlite_node_set_network_latency(struct dqlite_node *n,
                                    unsigned long long nanoseconds);

/**
 * Sets the expected one-way network latency between servers, from one millisecond to one hour. The node
 * derives two Raft timers from this value:
 *
 * - The leader sends a heartbeat at intervals of 1.5 times the latency, rounded down to whole milliseconds.
 *   Without this call, the interval is 500 ms.
 * - A server that does not hear from a leader starts an election after 15 to 30 times the latency. Without
 *   this call, it waits 3000 to 6000 ms.
 *
 * All servers of a cluster must use the same value.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE if the value is out of range or the node is running.
 *
 * Since 1.9.0.
 */
DQLITE_API
int dqlite_node_set_network_latency_ms(struct dqlite_node *n,
                                       unsigned int milliseconds);

/**
 * Enables or disables quick failover. It is disabled by default.
 *
 * If the leader disappears without closing its connections, for example after a power failure, the other
 * voters normally wait for the election timeout of 3000 to 6000 ms. With quick failover they replace the
 * leader after 300 ms of silence. That time grows automatically if the servers or the network are slow.
 *
 * Quick failover works only if it is enabled on all voters, and no voter has set a latency with
 * dqlite_node_set_network_latency_ms.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE if the node is running.
 *
 * Not in C dqlite.
 */
DQLITE_API
int dqlite_node_set_quick_failover(struct dqlite_node *n,
                                   bool enabled);

/**
 * Sets the failure domain of the server: a number that identifies its rack or availability zone. The default
 * is 0. Role management, and clients that assign roles, use the number to spread the voters over different
 * domains. The value is not stored in the data directory, so set it after every dqlite_node_create.
 *
 * May be called in any state and from any thread. Returns DQLITE_OK.
 *
 * Since 1.5.0.
 */
DQLITE_API
int dqlite_node_set_failure_domain(struct dqlite_node *n,
                                   unsigned long long code);

/**
 * Equivalent to dqlite_node_set_snapshot_params_v2 with DQLITE_SNAPSHOT_TRAILING_STATIC.
 *
 * Deprecated. Since 1.8.0.
 */
DQLITE_API
int dqlite_node_set_snapshot_params(struct dqlite_node *n,
                                    unsigned int snapshot_threshold,
                                    unsigned int snapshot_trailing);

/**
 * Sets how often the node takes a snapshot of all databases, and how much of the log it keeps afterwards.
 * Both are counted in log entries; one transaction is one entry. If this function is never called, the node
 * does not strictly follow the defaults below, but keeps the size of snapshots and log in proportion to the
 * size of the data.
 *
 * - `snapshot_threshold` is the minimum number of entries between two snapshots. The default is 1024. After
 *   that many entries, the node also waits until the log written since the last snapshot is as large as that
 *   snapshot, so that snapshots do not cause more disk writes than the log. It waits for at most 4 times
 *   `snapshot_trailing` entries.
 * - `snapshot_trailing` is the number of entries that the node keeps although the snapshot already contains
 *   them, so that a follower that has fallen behind can catch up without the snapshot. The default is 8192.
 *   The value must be at least 4, and at least `snapshot_threshold`.
 * - `trailing_strategy` is DQLITE_SNAPSHOT_TRAILING_STATIC (the default) or
 *   DQLITE_SNAPSHOT_TRAILING_DYNAMIC. The strategy affects only which entries the node keeps available for
 *   followers. Log files are always deleted according to `snapshot_trailing`.
 *
 * Returns DQLITE_OK. Returns DQLITE_MISUSE, and changes nothing, if a value is invalid or the node is
 * running.
 *
 * Since 1.18.2.
 */
DQLITE_API
int dqlite_node_set_snapshot_params_v2(struct dqlite_node *n,
                                       unsigned int snapshot_threshold,
                                       unsigned int snapshot_trailing,
                                       int trailing_strategy);

/**
 * Validates `size` and has no other effect. In C dqlite this function sets the block size for direct I/O.
 * This library chooses the block size itself.
 *
 * Returns DQLITE_OK; DQLITE_ERROR if `size` is not a power of two from 512 to 262144; or DQLITE_MISUSE if
 * the node is running.
 *
 * Since 1.15.0.
 */
DQLITE_API
int dqlite_node_set_block_size(struct dqlite_node *n,
                               size_t size);

/**
 * Sets the number of voters that role management aims for. The default is 3, and an odd number is best.
 * Values below 1 are treated as 1, because the leader is always a voter. The value has no effect without
 * dqlite_node_enable_role_management.
 *
 * May be called in any state and from any thread, and takes effect within a second. Returns DQLITE_OK.
 *
 * Since 1.15.0.
 */
DQLITE_API
int dqlite_node_set_target_voters(struct dqlite_node *n,
                                  int voters);

/**
 * Sets the number of stand-bys that role management aims for. The default is 0, and negative values are
 * treated as 0. The value has no effect without dqlite_node_enable_role_management.
 *
 * May be called in any state and from any thread, and takes effect within a second. Returns DQLITE_OK.
 *
 * Since 1.15.0.
 */
DQLITE_API
int dqlite_node_set_target_standbys(struct dqlite_node *n,
                                    int standbys);

/**
 * Enables role management: while this node is the leader, it assigns the roles of all servers automatically.
 * Role management is off by default. dqlite_node_handover turns it off, and it may be enabled again
 * afterwards.
 *
 * Every second, the leader checks which servers are alive. A server that does not answer within 5 seconds
 * becomes a spare. The leader then promotes and demotes servers, one at a time, until the cluster has the
 * target numbers of voters and stand-bys. It prefers servers in other failure domains, then servers with a
 * lower weight (a number that clients can set for each server), and then stand-bys over spares. It changes
 * nothing unless a majority of the voters answers.
 *
 * When the targets are met, the leader moves votes to failure domains that have too few, and then to servers
 * with a lower weight. It also transfers the leadership to a voter with a lower weight than its own.
 *
 * Enable role management on all nodes of a cluster, with the same targets. Do not enable it if a client
 * assigns the roles, as the `app` package of go-dqlite does.
 *
 * May be called in any state and from any thread. Returns DQLITE_OK.
 *
 * Since 1.15.0.
 */
DQLITE_API
int dqlite_node_enable_role_management(struct dqlite_node *n);

/**
 * Sets the number of threads that serve clients and execute their SQL, from 1 to 512. 0 is treated as 1, and
 * larger numbers as 512. The default is the number of processors, but at most 4. The node starts additional
 * threads for long-running statements.
 *
 * May be called in any state, and takes effect at dqlite_node_start. Returns DQLITE_OK.
 *
 * Since 1.16.5.
 */
DQLITE_API
int dqlite_node_set_pool_thread_count(struct dqlite_node *n,
                                      unsigned int thread_count);

/**
 * Sets whether dqlite_node_start may repair a damaged data directory. If `enabled` is false, the start fails
 * with DQLITE_ERROR instead. If it is true, which is the default, the start proceeds as follows:
 *
 * - If the end of the log is damaged, the node renames the affected files to "corrupt-..." and continues
 *   with the entries before them.
 * - If the damage is anywhere else, the node looks for a leader among the other servers for up to 30
 *   seconds. If it finds one, it moves the damaged files into a subdirectory "removed-N" and catches up from
 *   the leader. Otherwise the start fails with DQLITE_ERROR.
 *
 * An incomplete last write, such as a power failure leaves behind, is discarded regardless of this setting.
 *
 * May be called in any state, and takes effect at dqlite_node_start, dqlite_node_recover_ext and
 * dqlite_node_describe_last_entry. Returns DQLITE_OK.
 *
 * Since 1.16.0.
 */
DQLITE_API
int dqlite_node_set_auto_recovery(struct dqlite_node *n,
                                  bool enabled);

/**
 * Sets whether the node compresses its snapshots with LZ4. The default is true. The node can read both
 * compressed and uncompressed snapshots. C dqlite 1.18.3 and later can read only the kind that it writes
 * itself, so keep the default if you may want to downgrade to C dqlite.
 *
 * May be called in any state and from any thread, and takes effect at the next snapshot. Returns DQLITE_OK.
 *
 * Since 1.16.2.
 */
DQLITE_API
int dqlite_node_set_snapshot_compression(struct dqlite_node *n,
                                         bool enabled);

/**
 * Sets how long a write statement waits for other writers of the same database before it fails with
 * SQLITE_BUSY, in milliseconds. The default is 0.
 *
 * Even with a timeout of 0, a write waits in these cases:
 *
 * - It waits up to 15 s for another client's open transaction, as long as that client stays active. If that
 *   client pauses for 5 ms, the write fails with SQLITE_BUSY.
 * - It waits up to 15 s for each statement ahead of it that is executing or whose rows are being read.
 * - It waits for a backlog of uncommitted transactions, unless none of them has been committed for 15 s.
 *
 * May be called in any state and from any thread, and takes effect at the next statement. Returns DQLITE_OK.
 *
 * Since 1.18.2.
 */
DQLITE_API
int dqlite_node_set_busy_timeout(struct dqlite_node *n,
                                 unsigned int msecs);

/**
 * Sets how long a client may stay idle while it has an open transaction, in milliseconds. The default is 0,
 * which means no limit, as in C dqlite.
 *
 * After that time the node rolls the transaction back, so that other clients can write. The idle client's
 * next request fails with SQLITE_ABORT_ROLLBACK (516), and the node then closes the connection, so later
 * requests of the same transaction have no effect. Regardless of this setting, the node notices within 20
 * seconds if a client's machine has disappeared.
 *
 * May be called in any state and from any thread, and takes effect at each client's next request. Returns
 * DQLITE_OK.
 *
 * Not in C dqlite.
 */
DQLITE_API
int dqlite_node_set_transaction_timeout(struct dqlite_node *n,
                                        unsigned int msecs);

/**
 * Limits the total memory that the node uses to serve clients, in bytes. The default is 0, which means no
 * limit. A request that would exceed the budget fails with SQLITE_NOMEM. The databases themselves do not
 * count toward the budget.
 *
 * Half of the budget is for large requests, rows and transactions. The other half is for SQLite's
 * statements, sorting and temporary tables. SQLite may overdraw its half, so dqlite_node_start passes three
 * quarters of the budget to sqlite3_hard_heap_limit64. That limit applies to the whole process, and stays in
 * force after the node has stopped.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE if `bytes` is neither 0 nor at least 32 MiB, or if the node is
 * running.
 *
 * Not in C dqlite.
 */
DQLITE_API
int dqlite_node_set_memory_budget(struct dqlite_node *n,
                                  uint64_t bytes);

/**
 * Sets whether the node grants read leases while it is the leader. The default is true.
 *
 * Read leases concern only applications that run their own SQLite and fetch database pages from the cluster,
 * through dqlite's SQLite extension or `dqlite mount`. A lease is the leader's promise that a database will
 * not change for a short time, during which the application reads its cached pages without contacting the
 * leader. In return, a write waits up to 150 ms if an application that holds a lease is suspended or
 * unreachable. Without leases, each read transaction starts with a round trip to the leader, and nothing
 * depends on the clocks of clients.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE if the node is running.
 *
 * Not in C dqlite.
 */
DQLITE_API
int dqlite_node_set_read_leases(struct dqlite_node *n,
                                bool enabled);

/**
 * Enables or disables staging, which replicates a transaction of more than 8 MiB as several smaller log
 * entries. A staged transaction needs less memory, and does not hold up the transactions of other databases.
 * Staging takes effect only if it is enabled on all voters and stand-bys.
 *
 * C dqlite cannot read a log that contains a staged transaction. Staging is therefore disabled by default,
 * unless a memory budget is set. While staging is disabled, a transaction is staged only if it is too large
 * for C dqlite to commit, and a snapshot then replaces it in the log.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE if the node is running.
 *
 * Not in C dqlite.
 */
DQLITE_API
int dqlite_node_set_staging(struct dqlite_node *n,
                            bool enabled);

/**
 * Sets the period of the scrub, in milliseconds. Within each period, the node rereads its log and snapshot
 * files, and replaces damaged files from the data in its memory. The default is one day, and 0 disables the
 * scrub.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE if the node is running.
 *
 * Not in C dqlite.
 */
DQLITE_API
int dqlite_node_set_scrub_period(struct dqlite_node *n,
                                 uint64_t milliseconds);

/**
 * Sets the duration, in milliseconds, from which a client's request is reported as slow. The default is
 * 1000, and 0 disables the reports.
 *
 * A report says how long the request waited for other writers, for SQLite and for the commit. It appears as
 * a log line and in the table `dqlite_events`, at most once every 10 seconds. It contains the first 200
 * bytes of the SQL text, with `?` in place of each value. `show_sql` has no effect.
 *
 * May be called in any state and from any thread, and takes effect at each client's next request. Returns
 * DQLITE_OK.
 *
 * Not in C dqlite.
 */
DQLITE_API
int dqlite_node_set_slow_requests(struct dqlite_node *n,
                                  unsigned int msecs,
                                  bool show_sql);

/**
 * Makes the node serve HTTP on `address` while it runs. `address` is a numeric IP address with a port. The
 * node answers these paths:
 *
 * - `/metrics` returns its metrics in the Prometheus format.
 * - `/healthz` says whether the node is working.
 * - `/readyz` says whether the node is up to date.
 *
 * There is no authentication: anyone who can reach the address can read the names of databases and servers.
 * HTTP clients can delay each other, but cannot delay the node.
 *
 * Returns DQLITE_OK; DQLITE_MISUSE if `address` is NULL or the node is running; or DQLITE_ERROR if the
 * address is invalid or in use.
 *
 * Not in C dqlite.
 */
DQLITE_API
int dqlite_node_set_metrics_address(struct dqlite_node *n,
                                    const char *address);

/**
 * Enables disk mode, in which databases may be larger than memory. By default, databases are kept entirely
 * in memory.
 *
 * In disk mode, only recently written pages and the pages of transactions in progress stay in memory. All
 * other pages are in the file `page-cache` in the data directory, which the kernel caches as memory allows.
 * That file is as large as the databases, and every change is written to it as well as to the log. A clean
 * stop keeps the file, so that the next start need not rebuild it. If the disk is full, writes fail with
 * SQLITE_FULL. Durability comes from the log and the snapshots in both modes.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE if the node is running.
 *
 * Since 1.13.0. C dqlite removed the function in 1.18.3.
 */
DQLITE_API
int dqlite_node_enable_disk_mode(struct dqlite_node *n);

/**
 * Starts the node: locks and loads the data directory, starts the node's threads, and listens for
 * connections.
 *
 * The function returns as soon as clients can connect, even if the cluster has no leader yet. How long that
 * takes depends on the size of the newest snapshot and of the log. If the start fails, the node is unchanged
 * and the call may be retried. A stopped node cannot be started again; create a new node instead.
 *
 * Returns:
 *
 * - DQLITE_OK on success. dqlite_node_errmsg may then return a warning that the data directory belongs to
 *   another id or address, or that damaged files were moved aside. Warnings about a wrong id and about
 *   damage are also printed to standard error.
 * - DQLITE_ERROR if a node, possibly this one, is already using the directory. The message contains
 *   "couldn't lock the raft directory".
 * - DQLITE_ERROR if files are damaged. The message starts with "raft_start(): io:" and names the file. The
 *   command `dqlite check` says what to do.
 * - DQLITE_ERROR if the node cannot listen on its address.
 * - DQLITE_MISUSE if no bind address is set, or if the node has been stopped.
 *
 * Since 1.0.0.
 */
DQLITE_API
int dqlite_node_start(struct dqlite_node *n);

/**
 * Stops the node: interrupts running statements, rolls back open transactions, closes all connections,
 * finishes writing its files, ends its threads, and unlocks the data directory. A write whose client
 * received no reply may or may not have been committed.
 *
 * Call dqlite_node_handover first, so that another server becomes the leader without waiting for an election
 * timeout. Any thread may call dqlite_node_stop, even while dqlite_node_handover is blocking. If several
 * threads call it at once, one of them stops the node.
 *
 * If another voter has just left, and the remaining voters need this node for their quorum, the node first
 * goes on serving for up to 2 seconds. When all members are stopped together, each can then finish its last
 * transaction.
 *
 * Returns:
 *
 * - DQLITE_OK on success.
 * - DQLITE_ERROR if the node had already halted because of a disk failure or an internal error.
 *   dqlite_node_errmsg gives the reason. The node is stopped, and acknowledged transactions are safe.
 * - DQLITE_ERROR if part of the node is still running after 10 seconds; see below.
 * - DQLITE_MISUSE if the node is not running. In a forked child process, this function and all others return
 *   DQLITE_MISUSE for the parent's nodes, and change nothing.
 *
 * Three things cannot be interrupted: a call of the connect function, a single instruction of SQLite's
 * virtual machine, and I/O on a disk that does not respond. If one of these takes longer than 10 seconds,
 * the function returns DQLITE_ERROR, and dqlite_node_errmsg names the cause ("the node takes no part any
 * more, but is not gone: ..."). The affected threads end by themselves later, and own all the memory that
 * they use, so the application may call dqlite_node_destroy. It may also start another node on the same
 * directory, unless the message says that the directory stays locked. After this error, the connect
 * function, its argument, and any SQL functions that the application has registered must stay valid until
 * the process exits.
 *
 * Since 1.0.0.
 */
DQLITE_API
int dqlite_node_stop(struct dqlite_node *n);

/**
 * Hands the node's responsibilities to other servers, in preparation for dqlite_node_stop. If the node is
 * the leader, another voter becomes the leader. Then a stand-by or a spare takes over the node's role, and
 * the node becomes a spare. The function also turns off role management on this node.
 *
 * The function blocks for at most 16 seconds. Any thread may call it, and dqlite_node_stop interrupts it.
 *
 * Returns DQLITE_OK if everything was handed over. Returns DQLITE_ERROR if the node had to keep the
 * leadership or its role; dqlite_node_errmsg says which and why. For example, if all servers are voters, the
 * leadership moves but no server can take over the role. In both cases the node may be stopped afterwards.
 * Returns DQLITE_MISUSE if the node is not running.
 *
 * Since 1.15.0.
 */
DQLITE_API
int dqlite_node_handover(struct dqlite_node *n);

/**
 * Like dqlite_node_recover_ext, but makes every listed server a voter.
 *
 * Deprecated. Since 1.1.0.
 */
DQLITE_API
int dqlite_node_recover(struct dqlite_node *n,
                        struct dqlite_node_info *infos,
                        int n_info);

/**
 * Forces a new cluster configuration (the list of servers) into the node's data directory. Use this function
 * when a cluster has lost so many servers that the remaining ones cannot elect a leader. The node must not
 * be running. The id and the address with which the node was created do not matter.
 *
 * To recover a cluster:
 *
 * 1. Stop all servers. Among the remaining data directories, choose the one with the newest last entry (see
 *    dqlite_node_describe_last_entry). Transactions that exist only in other directories will be lost.
 * 2. Call this function on the chosen directory, with the new list of servers. At least one server must be a
 *    voter.
 * 3. Start every other server in the list with a copy of the chosen directory. Alternatively, leave a server
 *    out of the list, and add it to the cluster later. With its old directory, that server then sets its
 *    log aside and gets the recovered data. Until then, old voters can form a second cluster.
 *
 * The function appends the new configuration to the log, in a new term. A repeated call replaces that entry,
 * so repeat step 3 too. The same node may be started afterwards. The command `dqlite recover` does the same,
 * and also chooses the directory for you.
 *
 * `infos` is an array of `n_info` elements. The `size` field of each element gives the length of that
 * element.
 *
 * Returns DQLITE_OK; DQLITE_ERROR if the directory is in use or cannot be loaded ("raft_recover(): ...");
 * DQLITE_MISUSE if the list is empty or contains an invalid id, address, role or size; or DQLITE_NOMEM if
 * `n_info` is negative.
 *
 * Since 1.9.0.
 */
DQLITE_API
int dqlite_node_recover_ext(struct dqlite_node *n,
                            struct dqlite_node_info_ext *infos,
                            int n_info);

/**
 * Stores the index and the term of the last entry in the node's log in `*last_entry_index` and
 * `*last_entry_term`. Both are 0 if the log is empty. The node must not have been started. The function
 * changes no file.
 *
 * Use this function to choose the data directory from which to recover a cluster. Choose the directory with
 * the highest term and, among those with the same term, the highest index. There is one exception: if C
 * dqlite's dqlite_node_recover_ext has been run on a directory, its last entry has term 1, and that
 * directory is nevertheless the newest.
 *
 * If the end of the log is damaged, the result is the last entry that a start would keep. If
 * dqlite_node_set_auto_recovery has disabled repairs, such damage is an error.
 *
 * Returns DQLITE_OK; DQLITE_ERROR if the log is damaged or the directory is in use; or DQLITE_MISUSE if a
 * pointer is NULL or the node has been started. After a failure nothing is stored.
 *
 * Since 1.17.0.
 */
DQLITE_API
int dqlite_node_describe_last_entry(struct dqlite_node *n,
                                    uint64_t *last_entry_index,
                                    uint64_t *last_entry_term);

/**
 * Enables TLS for all connections of the node, including those of clients. The node then refuses every peer
 * that does not present a certificate of the cluster.
 *
 * `certificate` and `key` are the paths of PEM files. As in applications that use go-dqlite, all servers of
 * a cluster share one certificate and its key. If the certificate file contains several certificates, the
 * first must match the key, and the node accepts any of them from its peers. The node reloads the files when
 * they change.
 *
 * Returns DQLITE_OK; DQLITE_MISUSE if an argument is NULL or the node is running; or DQLITE_ERROR if a file
 * cannot be used or the library was built without TLS.
 *
 * Not in C dqlite.
 */
DQLITE_API
int dqlite_node_set_tls(struct dqlite_node *n,
                        const char *certificate,
                        const char *key);

/**
 * Grants access to clients whose certificate contains the DNS name `name` and is signed with the node's key.
 * `access` says what these clients may do:
 *
 * - "admin": everything.
 * - "read-write": execute SQL.
 * - "read-only": execute SQL that changes nothing.
 * - "dump": only copy databases.
 * - "write-pages": execute SQL, and also write database pages directly, as applications do that run their
 *   own SQLite through dqlite's SQLite extension or `dqlite mount`.
 *
 * All rights except "admin" can be limited to certain databases, as in "write-pages:shop,shop-*
 * read-only:catalog".
 *
 * May be called in any state after dqlite_node_set_tls, and from any thread. The call affects only new
 * connections. A line NAME=ACCESS in the file cluster.rights, next to cluster.crt, overrides this call, even
 * for open connections.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE if an argument is NULL, `access` is invalid, or the node has no
 * certificate.
 *
 * Not in C dqlite.
 */
DQLITE_API
int dqlite_node_set_tls_access(struct dqlite_node *n,
                               const char *name,
                               const char *access);

/**
 * Creates a server that will keep its files in the existing directory `path`, and stores its handle in
 * `*server`. The function copies `path`, and does not read or write any file yet. The caller must pass the
 * handle to dqlite_server_destroy.
 *
 * Returns DQLITE_OK. If an argument is NULL, returns DQLITE_MISUSE and stores no handle.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_create(const char *path,
                         struct dqlite_server **server);

/**
 * Destroys a server, after stopping it if it is still running. May be called in any state, but not while
 * another thread is using the handle. Passing NULL does nothing.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
void dqlite_server_destroy(struct dqlite_server *server);

/**
 * Returns an English message that describes the most recent failed call on this server. Returns "" if no
 * call has failed, and "server is NULL" if `server` is NULL. A successful call does not clear the message.
 *
 * The string belongs to the server. It is valid until this function is called again on the server, or until
 * the server is destroyed.
 *
 * Not in C dqlite.
 */
DQLITE_API DQLITE_EXPERIMENTAL
const char *dqlite_server_errmsg(struct dqlite_server *server);

/**
 * Sets the address at which the other servers reach this server. This call is required before the first
 * start.
 *
 * `address` has one of the forms that dqlite_node_set_bind_address accepts, or is "HOSTNAME:PORT". A host
 * name is looked up for each connection. Servers that run C dqlite accept only numeric addresses.
 *
 * The first start stores the address in the server's directory. If a later start is given a different
 * address, the server keeps the stored one, unless one of these signs shows that its address has really
 * changed:
 *
 * - The new address is also the address of dqlite_server_set_bind_address.
 * - The list of dqlite_server_set_cluster contains the new address, but not the stored one.
 * - The stored address does not belong to this machine, and no connect function is set.
 *
 * This setting, like all other settings of a server, may be changed at any time. Settings take effect at the
 * next start, which also validates them.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_address(struct dqlite_server *server,
                              const char *address);

/**
 * If `on` is true, the first start bootstraps a new cluster with this server as its only voter. The default
 * is false. Later starts ignore the setting and rejoin the existing cluster. The setting cannot be combined
 * with dqlite_server_set_auto_join. With dqlite_server_set_cluster, the new cluster has all listed servers.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_auto_bootstrap(struct dqlite_server *server,
                                     bool on);

/**
 * Makes the first start join an existing cluster. `addrs` is an array with the addresses of `n` servers of
 * that cluster. At least one of them should be a voter, because other servers may not know the leader. The
 * server joins as a spare; dqlite_server_enable_role_management or a client can promote it to voter.
 *
 * Each call adds its addresses to those of earlier calls. Later starts also use the addresses to find the
 * cluster. The function copies the array and its strings. `addrs` may be NULL if `n` is 0.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_auto_join(struct dqlite_server *server,
                                const char *const *addrs,
                                unsigned int n);

/**
 * Sets the addresses of all `n` servers of the cluster. Pass the same list to every server at every start;
 * the servers may then start in any order. A server's own address may be left out of its list. This function
 * implies dqlite_server_enable_role_management, with up to 3 stand-bys. It cannot be combined with
 * dqlite_server_set_auto_join.
 *
 * At its first start, the server contacts all listed servers:
 *
 * - If they already have a cluster, the server joins it. If the cluster had a server at this address before,
 *   the new server takes over that server's id and role. Otherwise it is added.
 * - If every listed server replies that it has no cluster, they wait until the command `dqlite init` creates
 *   one. Up to 3 of them become voters, or 5 if at least 5 are listed, or 7 if at least 7 are listed. The
 *   rest become stand-bys. The command is not needed if all addresses are loopback addresses, or if all
 *   servers have dqlite_server_set_auto_bootstrap.
 *
 * So servers that have lost their directories do not bootstrap a second cluster.
 *
 * dqlite_server_start waits at most 30 seconds for a cluster, and may be retried. If one application starts
 * several servers of a new cluster, it must therefore start each of them on a separate thread.
 *
 * Each call replaces the list of earlier calls. The function copies the array and its strings. If `n` is 0,
 * `addrs` may be NULL and the setting is turned off.
 *
 * Not in C dqlite.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_cluster(struct dqlite_server *server,
                              const char *const *addrs,
                              unsigned int n);

/**
 * Sets the address on which the server listens, in one of the forms that dqlite_server_set_address accepts.
 * This call is needed only if the address differs from that of dqlite_server_set_address.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_bind_address(struct dqlite_server *server,
                                   const char *addr);

/**
 * Makes the server open all its connections by calling `f`, including connections to itself. Passing NULL
 * for `f` restores plain TCP. `f`, and the data to which `arg` points, must stay valid until the server is
 * stopped. See dqlite_connect_func.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_connect_func(struct dqlite_server *server,
                                   dqlite_connect_func f,
                                   void *arg);

/**
 * Enables role management, as dqlite_node_enable_role_management does: while this server is the leader, it
 * assigns the roles of all servers, so that three of them become voters. Without role management, a server
 * that joins stays a spare until a client gives it another role. The cluster would then stop working when
 * its first server is lost.
 *
 * Call this function on all servers of a cluster, unless they have dqlite_server_set_cluster, which implies
 * it. It takes effect at the next start.
 *
 * Not in C dqlite.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_enable_role_management(struct dqlite_server *server);

/**
 * Enables TLS for all connections of the server, as dqlite_node_set_tls does. The files are read at the next
 * start.
 *
 * Not in C dqlite.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_tls(struct dqlite_server *server,
                          const char *certificate,
                          const char *key);

/**
 * Grants access to clients that have their own certificate, as dqlite_node_set_tls_access does. Takes effect
 * at the next start, and requires dqlite_server_set_tls. Returns DQLITE_MISUSE if `access` is invalid.
 *
 * Not in C dqlite.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_tls_access(struct dqlite_server *server,
                                 const char *name,
                                 const char *access);

/**
 * Makes the server serve metrics and health checks over HTTP, as dqlite_node_set_metrics_address does. Here
 * `address` may also contain a host name. The address is bound at the next start.
 *
 * Not in C dqlite.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_set_metrics_address(struct dqlite_server *server,
                                      const char *address);

/**
 * Starts the server. The server bootstraps a new cluster, joins an existing one, or rejoins the cluster to
 * which it already belongs.
 *
 * After loading its data, the server tries to reach the leader for at most 10 seconds, or 20 seconds if its
 * address has changed. A connect function that does not return can make this take longer. While the server
 * runs, it updates the list of servers in its directory every 30 seconds. A stopped server may be started
 * again.
 *
 * Returns DQLITE_OK on success. Returns DQLITE_ERROR in these cases:
 *
 * - The leader could not be reached. The server is not running then, but keeps its id, and the start may be
 *   retried.
 * - The server is already running.
 * - The settings ask the server both to bootstrap a cluster and to join one.
 * - The server's files are damaged.
 * - This is the first start, and the directory contains the data of a dqlite_node with a different id.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_start(struct dqlite_server *server);

/**
 * Returns the id of the server. Returns 0 before the first start, and if `server` is NULL.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL dqlite_node_id dqlite_server_get_id(struct dqlite_server *server);

/**
 * Hands the server's leadership and role to other servers before a stop, as dqlite_node_handover does.
 * Blocks for at most 16 seconds.
 *
 * Returns DQLITE_OK, or DQLITE_ERROR if the server is not running or had to keep the leadership or its role.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_handover(struct dqlite_server *server);

/**
 * Stops the server, as dqlite_node_stop does. Blocks for at most 20 seconds. If several threads call this
 * function at once, one of them stops the server.
 *
 * Returns DQLITE_OK on success. Returns DQLITE_ERROR if the server is not running, if it had already halted
 * because of a disk failure, or if something that cannot be interrupted is still running (see
 * dqlite_node_stop). In a forked child process, this function and all others return DQLITE_MISUSE for the
 * parent's servers, and change nothing.
 *
 * Since 1.15.1.
 */
DQLITE_API DQLITE_EXPERIMENTAL
int dqlite_server_stop(struct dqlite_server *server);

/**
 * Registers `f` to receive the log lines of all nodes in this process whose level is `level` or higher.
 * `arg` is passed to `f`. Pass NULL for `f` to unregister the callback. This setting is independent of the
 * log lines that LIBDQLITE_TRACE sends to standard error.
 *
 * One thread of the library calls `f`, for one line at a time. `f` may block, because nodes never wait for
 * it. Up to 4096 lines are queued. Further lines are dropped, and a later warning says how many.
 *
 * This function may be called at any time and from any thread, but not from `f` itself. It waits until the
 * previous callback has received all its queued lines, and that callback is never called afterwards. So
 * unregister the callback before the application exits.
 *
 * Returns DQLITE_OK; DQLITE_MISUSE if `level` is unknown or the call comes from `f`; or DQLITE_ERROR if the
 * thread cannot be started.
 *
 * Not in C dqlite.
 */
DQLITE_API
int dqlite_set_log_func(int level,
                        dqlite_log_func f,
                        void *arg);

/**
 * Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.6.0 to 1.18.1. The
 * symbol remains so that applications built for those releases can be loaded.
 */
DQLITE_API
int dqlite_vfs_init(sqlite3_vfs *vfs,
                    const char *name);

/**
 * Obsolete: does nothing. C dqlite had this function from 1.6.0 to 1.18.1. The symbol remains so that
 * applications built for those releases can be loaded.
 */
DQLITE_API
void dqlite_vfs_close(sqlite3_vfs *vfs);

/**
 * Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.6.0 to 1.18.1. The
 * symbol remains so that applications built for those releases can be loaded.
 */
DQLITE_API
int dqlite_vfs_poll(sqlite3_vfs *vfs,
                    const char *filename,
                    struct dqlite_vfs_frame **frames,
                    unsigned int *n);

/**
 * Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.6.0 to 1.18.1. The
 * symbol remains so that applications built for those releases can be loaded.
 */
DQLITE_API
int dqlite_vfs_apply(sqlite3_vfs *vfs,
                     const char *filename,
                     unsigned int n,
                     unsigned long *page_numbers,
                     void *frames);

/**
 * Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.6.0 to 1.18.1. The
 * symbol remains so that applications built for those releases can be loaded.
 */
DQLITE_API
int dqlite_vfs_abort(sqlite3_vfs *vfs,
                     const char *filename);

/**
 * Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.6.0 to 1.18.1. The
 * symbol remains so that applications built for those releases can be loaded.
 */
DQLITE_API
int dqlite_vfs_snapshot(sqlite3_vfs *vfs,
                        const char *filename,
                        void **data,
                        size_t *n);

/**
 * Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.6.0 to 1.18.1. The
 * symbol remains so that applications built for those releases can be loaded.
 */
DQLITE_API
int dqlite_vfs_restore(sqlite3_vfs *vfs,
                       const char *filename,
                       const void *data,
                       size_t n);

/**
 * Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.10.0 to 1.18.1. The
 * symbol remains so that applications built for those releases can be loaded.
 */
DQLITE_API
int dqlite_vfs_num_pages(sqlite3_vfs *vfs,
                         const char *filename,
                         unsigned int *n);

/**
 * Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.10.0 to 1.18.1. The
 * symbol remains so that applications built for those releases can be loaded.
 */
DQLITE_API
int dqlite_vfs_shallow_snapshot(sqlite3_vfs *vfs,
                                const char *filename,
                                struct dqlite_buffer *bufs,
                                unsigned int n);

/**
 * Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.13.0 to 1.18.1. The
 * symbol remains so that applications built for those releases can be loaded.
 */
DQLITE_API
int dqlite_vfs_enable_disk(sqlite3_vfs *vfs);

/**
 * Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.13.0 to 1.18.1. The
 * symbol remains so that applications built for those releases can be loaded.
 */
DQLITE_API
int dqlite_vfs_snapshot_disk(sqlite3_vfs *vfs,
                             const char *filename,
                             struct dqlite_buffer *bufs,
                             unsigned int n);

/**
 * Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.13.0 to 1.18.1. The
 * symbol remains so that applications built for those releases can be loaded.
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
 * A constant string with the version of the C API and the version of this library, for example
 * "1.18.7@rust-0.5.0".
 *
 * Since 1.18.3.
 */
DQLITE_API extern const char *dqlite_version_string;

#ifdef __cplusplus
}
#endif

#endif /* DQLITE_H */
