/*
 * dqlite_client: SQL for clusters of dqlite, in the manner of SQLite's C API.
 *
 * The leader of a cluster executes all reads and writes. A client finds the leader, also when it changes. The
 * client needs the addresses of some servers, or a node in the same process. With dqlite_client_open_reader,
 * any node reads its own copy instead.
 *
 *     #include <dqlite_client.h>
 *     #include <stdio.h>
 *
 *     int main(void)
 *     {
 *         dqlite_client *db;
 *         dqlite_client_stmt *stmt;
 *         int rc = dqlite_client_open("127.0.0.1:9001", "app", &db);
 *         if (rc == DQLITE_OK)
 *             rc = dqlite_client_exec(db, "CREATE TABLE IF NOT EXISTS people (name TEXT, age INTEGER)");
 *         if (rc == DQLITE_OK)
 *             rc = dqlite_client_exec(db, "INSERT INTO people VALUES ('Ada', 36), ('Alan', 41)");
 *         if (rc == DQLITE_OK)
 *             rc = dqlite_client_prepare(db, "SELECT name, age FROM people WHERE age > ?", &stmt);
 *         if (rc == DQLITE_OK) {
 *             dqlite_client_bind_int64(stmt, 1, 40);
 *             while ((rc = dqlite_client_step(stmt)) == DQLITE_CLIENT_ROW)
 *                 printf("%s\n", dqlite_client_column_text(stmt, 0));
 *             dqlite_client_finalize(stmt);
 *         }
 *         if (rc != DQLITE_CLIENT_DONE)
 *             fprintf(stderr, "%s\n", dqlite_client_errmsg(db));
 *         dqlite_client_close(db);
 *         return rc != DQLITE_CLIENT_DONE;
 *     }
 *
 *     cc people.c $(pkg-config --cflags --libs dqlite) -o people
 *
 * Errors say what happened to the changes of the call:
 *
 *     DQLITE_ERROR                  SQLite or the server refused the call; nothing was changed
 *     DQLITE_MISUSE                 the program made a mistake; nothing was changed
 *     DQLITE_CLIENT_NOT_COMMITTED   nothing was changed, and the call can be repeated
 *     DQLITE_CLIENT_UNKNOWN         the changes may be committed, or become so a moment later
 *
 * The client repeats a call that the cluster has certainly not executed, until the time limit of the call. If
 * the connection or the leader is lost during a commit, it asks the next leader, and then succeeds with the
 * true result or repeats the call. DQLITE_CLIENT_UNKNOWN remains if no leader answers in time, if its history
 * does not reach back, if it runs C dqlite or early 0.1.0, and after an interruption. Then look at the
 * data before you repeat the call.
 *
 * Transactions: pass "BEGIN", and at the end "COMMIT" or "ROLLBACK", to dqlite_client_exec. Nothing is
 * committed before COMMIT, so only COMMIT can return DQLITE_CLIENT_UNKNOWN. If any other call of a
 * transaction returns DQLITE_CLIENT_NOT_COMMITTED, the transaction is lost: call ROLLBACK and begin again.
 * If SQLite rolls a transaction back after an error, statements fail until ROLLBACK, COMMIT or BEGIN. Outside
 * of a transaction, each call is a transaction of its own.
 *
 * A client is like one SQLite connection: PRAGMA settings, temporary tables and the last row id last, and
 * several statements may be open. When the leader changes, the client restores the settings and the row id.
 * Temporary tables and attached databases are lost then, or when a call is interrupted. The next statement
 * returns DQLITE_ERROR and says so, and so does every later one that would reach a table which a temporary
 * one had hidden, until that name is created or dropped again.
 *
 * Threads: a client and its statements serve one thread at a time. Threads may take turns. If two threads use
 * them at once, the second gets DQLITE_MISUSE. Only dqlite_client_interrupt is meant for other threads.
 * Threads that work at the same time need a client each.
 *
 * The calling thread does all the work. The client starts a thread only for a moment: to look up a host name,
 * and to call a function of dqlite_node_set_connect_func. Such a thread receives no signals. The client
 * changes no signal handler and causes no SIGPIPE. A process made by fork cannot use the clients of its
 * parent. While answers come within 60 microseconds, the calling thread polls for them and does not sleep.
 * A slow lookup goes on after the call. If the program has closed one of the descriptors 0 to 2, /dev/null
 * takes its place.
 *
 * A handle that is NULL, closed or no handle at all is refused with DQLITE_MISUSE. Strings are UTF-8 and end
 * with a NUL. Strings that a function returns belong to the library.
 *
 * Canonical's C library does not have these functions. This file is generated: to change it, edit src/ffi or
 * cbindgen-client.toml, and run make fix.
 */
#ifndef DQLITE_CLIENT_H
#define DQLITE_CLIENT_H

#include <dqlite.h>

/* Further results of functions of type int. */
enum {
    DQLITE_CLIENT_ROW = 100,           /* dqlite_client_step: there is a row */
    DQLITE_CLIENT_DONE = 101,          /* dqlite_client_step: there is no further row */
    DQLITE_CLIENT_NOT_COMMITTED = 102, /* nothing was changed, and the call can be repeated */
    DQLITE_CLIENT_UNKNOWN = 103        /* the changes may be committed: look at the data first */
};

/* Age for dqlite_client_open_reader with which every committed state is accepted. */
enum { DQLITE_CLIENT_ANY_AGE = -1 };

/**
 * A connection to one database of a cluster.
 */
typedef struct dqlite_client dqlite_client;

/**
 * A prepared statement of a client.
 */
typedef struct dqlite_client_stmt dqlite_client_stmt;

/**
 * One statement of dqlite_client_commit.
 */
typedef struct dqlite_client_batch_item {
    /**
     * Statement with its parameters bound. It must be new or reset, and may occur only once.
     */
    struct dqlite_client_stmt *stmt;
    /**
     * Unless this is 0, the transaction fails if the statement changes another number of rows.
     */
    uint64_t expected_changes;
    /**
     * Unless this is 0, `expected_changes` is demanded also if it is 0.
     */
    int has_expected_changes;
    /**
     * Set by the call: the number of rows that the statement has changed.
     */
    int64_t changes;
    /**
     * Set by the call: the row id of the last INSERT after the statement.
     */
    int64_t last_insert_rowid;
} dqlite_client_batch_item;

#ifdef __cplusplus
extern "C" {
#endif // __cplusplus

/**
 * Opens a database of a cluster. `addresses` has the addresses of one or more of its servers, separated by
 * commas: "10.0.0.1:9001,10.0.0.2:9001". Host names are allowed, and "@name" is an abstract Unix socket. One
 * server that can be reached is enough: the client learns the others and finds the leader.
 *
 * The function copies its arguments and does not wait for the network: the first call connects. The first
 * write creates the database. Close the client with dqlite_client_close.
 *
 * Returns DQLITE_OK; DQLITE_MISUSE if an argument is NULL or there is no address; DQLITE_ERROR if the system
 * has no more file descriptors. `*client` is NULL after a failure.
 */
DQLITE_API
int dqlite_client_open(const char *addresses,
                       const char *database,
                       struct dqlite_client **client);

/**
 * Opens a database of a cluster whose servers encrypt their connections, as after dqlite_node_set_tls. Is
 * otherwise like dqlite_client_open. `certificate` and `key` are PEM files: those of the cluster, or a
 * certificate of this client that the cluster accepts. The client reads them again when they have changed.
 *
 * Returns the codes of dqlite_client_open, and also DQLITE_ERROR if a file cannot be used or the library was
 * built without TLS.
 */
DQLITE_API
int dqlite_client_open_tls(const char *addresses,
                           const char *database,
                           const char *certificate,
                           const char *key,
                           struct dqlite_client **client);

/**
 * Opens a database of the cluster to which a node of this process belongs. The client asks the node for the
 * leader, and connects to the other servers as the node does: encrypted after dqlite_node_set_tls, and with
 * the connect function of dqlite_node_set_connect_func if there is one. Set these two before this call. The
 * connect function must stay valid until the client is closed.
 *
 * Returns the codes of dqlite_client_open. The client may be opened before the node is started, and may stay
 * open after the node has stopped.
 */
DQLITE_API
int dqlite_client_open_node(dqlite_node *node,
                            const char *database,
                            struct dqlite_client **client);

/**
 * Opens a second client for the database of `client`, which only reads, and needs no leader to execute its
 * statements. The first of the addresses answers from its own copy, or the node of dqlite_client_open_node;
 * if that one cannot, another server does. `max_age_ms` says how old a result may be:
 *
 * * 0: it has every commit that was acknowledged before the call, as on the leader.
 * * A positive number: it has every commit that was acknowledged so many milliseconds before.
 * * DQLITE_CLIENT_ANY_AGE: any committed state, also without a leader or a majority.
 *
 * The reader never sees an older state than `client` and its other readers have read or written. Statements
 * that write return DQLITE_ERROR, and so do all if the database does not exist. The reader begins with the
 * time limit of `client`. Each of the two may be used by another thread, and may be closed first.
 *
 * Returns DQLITE_OK; DQLITE_MISUSE if `reader` is NULL or the age is another negative number; DQLITE_ERROR
 * if the system has no more file descriptors. `*reader` is NULL after a failure.
 */
DQLITE_API
int dqlite_client_open_reader(struct dqlite_client *client,
                              int64_t max_age_ms,
                              struct dqlite_client **reader);

/**
 * Closes a client. An open transaction is rolled back, and a call of another thread is interrupted. The
 * statements of the client can then only be finalized. NULL is allowed.
 */
DQLITE_API
void dqlite_client_close(struct dqlite_client *client);

/**
 * Sets the time limit of each call in milliseconds. It includes the search for the leader, waiting for other
 * writers, and all retries. 0 restores the default of 20 seconds. An open transaction keeps the limit
 * with which it began.
 */
DQLITE_API
int dqlite_client_set_timeout(struct dqlite_client *client,
                              unsigned int milliseconds);

/**
 * Executes SQL without parameters, and ignores the rows. If the text has several statements and one of them
 * fails, none has an effect. In an open transaction, the statements before the one that fails stay.
 *
 * A text with its own BEGIN or COMMIT among other statements runs as a script of sqlite3 does. Statements
 * that cannot act in a transaction, such as "PRAGMA foreign_keys" and VACUUM, run outside of one: in the
 * middle of a text, they commit what is before them. In both cases, what was committed before an error
 * stays, and the text of the error says so.
 *
 * As a text of its own, "BEGIN" takes the write lock, unless the client may only read. "BEGIN DEFERRED"
 * takes it at the first write. "COMMIT" and "ROLLBACK" end a transaction, also if they fail.
 */
DQLITE_API
int dqlite_client_exec(struct dqlite_client *client,
                       const char *sql);

/**
 * Waits until something is committed to the database that no earlier call of this function has reported, at
 * most for `milliseconds`; with 0 it only looks. Sets `*changed` to 1 if so, and to 0 if the time is over.
 * The first call reports a change at once. So a loop that waits and then reads misses no commit, also if the
 * leader changes. One report may stand for several commits, and after a change of the leader for none.
 *
 * The wait uses a second connection. A leader that runs the C library or early 0.1.0 is asked ten
 * times a second.
 *
 * Returns DQLITE_OK; DQLITE_MISUSE in a transaction or if `changed` is NULL; DQLITE_CLIENT_NOT_COMMITTED if
 * the call is interrupted, or no leader responds within the time limit of dqlite_client_set_timeout.
 */
DQLITE_API
int dqlite_client_wait(struct dqlite_client *client,
                       unsigned int milliseconds,
                       int *changed);

/**
 * Returns the row id of the last INSERT of this client, or 0.
 */
DQLITE_API int64_t dqlite_client_last_insert_rowid(struct dqlite_client *client);

/**
 * Returns the number of rows that the last INSERT, UPDATE or DELETE of this client has changed. The result
 * is 0 after a text with several statements.
 */
DQLITE_API
int64_t dqlite_client_changes(struct dqlite_client *client);

/**
 * Interrupts the call that another thread makes with this client at this moment, if any. That call returns
 * DQLITE_CLIENT_NOT_COMMITTED or DQLITE_CLIENT_UNKNOWN, and an open transaction is lost. Allowed from every
 * thread at every time, also after the client was closed.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE if the client is not open.
 */
DQLITE_API
int dqlite_client_interrupt(struct dqlite_client *client);

/**
 * Returns a text in English that describes the last failure of a call for this client or one of its
 * statements. The text is "" if no call has failed. It is valid until the next call of this function or
 * until the client is closed.
 */
DQLITE_API
const char *dqlite_client_errmsg(struct dqlite_client *client);

/**
 * Returns the extended result code of SQLite for the last call that failed, for instance 2067 for a violated
 * UNIQUE constraint. The result is 0 if SQLite was not the reason.
 */
DQLITE_API
int dqlite_client_errcode(struct dqlite_client *client);

/**
 * Prepares one statement. The leader checks its text, so mistakes in it are found here. The statement is
 * used like one of SQLite: bind its parameters, step through its rows, reset it to execute it again, and
 * finalize it. It stays valid if the leader changes.
 *
 * Returns DQLITE_OK, or an error as described at the top of this file. `*stmt` is NULL after a failure.
 */
DQLITE_API
int dqlite_client_prepare(struct dqlite_client *client,
                          const char *sql,
                          struct dqlite_client_stmt **stmt);

/**
 * Sets a parameter to an integer. `number` is the position of the parameter, counted from 1. Parameters are
 * NULL until they are set, and keep their values when the statement is reset.
 *
 * This function and the three that follow return DQLITE_OK, or DQLITE_MISUSE if the statement has no such
 * parameter or was not reset after its last execution.
 */
DQLITE_API
int dqlite_client_bind_int64(struct dqlite_client_stmt *stmt,
                             int number,
                             int64_t value);

/**
 * Sets a parameter to a floating-point number.
 */
DQLITE_API int dqlite_client_bind_double(struct dqlite_client_stmt *stmt, int number, double value);

/**
 * Sets a parameter to a copy of a text in UTF-8, or to NULL if `value` is NULL.
 */
DQLITE_API
int dqlite_client_bind_text(struct dqlite_client_stmt *stmt,
                            int number,
                            const char *value);

/**
 * Sets a parameter to a copy of `size` bytes, or to NULL if `value` is NULL.
 */
DQLITE_API
int dqlite_client_bind_blob(struct dqlite_client_stmt *stmt,
                            int number,
                            const void *value,
                            size_t size);

/**
 * Executes a statement, or continues to its next row.
 *
 * Outside of a transaction, the first step of a statement that writes also commits it. The rows of a SELECT
 * arrive while the program reads them, so a result may have any size. Rows are kept in memory, up to 1 GiB,
 * if the statement writes, and if another statement runs before their end while the client has a transaction
 * or temporary tables.
 *
 * Returns DQLITE_CLIENT_ROW if there is a row, whose values the column functions return; DQLITE_CLIENT_DONE
 * after the last row; or the code of an error. After DQLITE_CLIENT_DONE and after an error, the statement
 * must be reset before it can be executed again.
 */
DQLITE_API
int dqlite_client_step(struct dqlite_client_stmt *stmt);

/**
 * Ends the execution of a statement, so that it can be executed again. Rows that were not read are dropped.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE.
 */
DQLITE_API
int dqlite_client_reset(struct dqlite_client_stmt *stmt);

/**
 * Frees a statement, in every state and also after its client was closed. NULL is allowed.
 */
DQLITE_API void dqlite_client_finalize(struct dqlite_client_stmt *stmt);

/**
 * Returns the number of columns of the current row, or 0 if there is none.
 */
DQLITE_API int dqlite_client_column_count(struct dqlite_client_stmt *stmt);

/**
 * Returns the name of a column of the current row, or NULL if there is no such column. In all functions,
 * `index` counts from 0. The name is valid until the statement is finalized.
 */
DQLITE_API
const char *dqlite_client_column_name(struct dqlite_client_stmt *stmt,
                                      int index);

/**
 * Returns the type of a value: SQLITE_INTEGER, SQLITE_FLOAT, SQLITE_TEXT, SQLITE_BLOB or SQLITE_NULL. The
 * functions that follow convert values of other types, as far as that is possible.
 *
 * They return 0 or NULL for the value NULL. They do the same if there is no current row or no such column;
 * dqlite_client_errmsg then has the reason.
 */
DQLITE_API
int dqlite_client_column_type(struct dqlite_client_stmt *stmt,
                              int index);

/**
 * Returns a value as an integer. A text that is not a number is 0.
 */
DQLITE_API int64_t dqlite_client_column_int64(struct dqlite_client_stmt *stmt, int index);

/**
 * Returns a value as a floating-point number. A text that is not a number is 0.
 */
DQLITE_API double dqlite_client_column_double(struct dqlite_client_stmt *stmt, int index);

/**
 * Returns a value as a text that ends with a NUL. It may contain further NULs: dqlite_client_column_bytes
 * returns its size. It is valid until the next step, reset or finalize.
 */
DQLITE_API
const char *dqlite_client_column_text(struct dqlite_client_stmt *stmt,
                                      int index);

/**
 * Returns the bytes of a blob or text, or NULL if there are none. dqlite_client_column_bytes returns their
 * number. The bytes are valid until the next step, reset or finalize.
 */
DQLITE_API
const void *dqlite_client_column_blob(struct dqlite_client_stmt *stmt,
                                      int index);

/**
 * Returns the size of a blob or text in bytes, without the NUL at its end.
 */
DQLITE_API size_t dqlite_client_column_bytes(struct dqlite_client_stmt *stmt, int index);

/**
 * Executes `count` statements as one transaction, in one round trip, and commits it. Other writers wait only
 * while the leader executes them. The client must have no open transaction. A leader that runs the C library
 * or a release up to 0.1.2 gets the statements one by one, with the same result.
 *
 * After DQLITE_OK, the transaction is committed, and dqlite_client_step returns the rows of each statement.
 * Reset the statements before their next use. If the answer was lost and the next leader has confirmed the
 * commit, all `changes` are -1, and dqlite_client_step returns DQLITE_ERROR.
 *
 * Other results are described at the top of this file; a wrong number of changes has the SQLite code 19.
 * The statements then need no reset. Unless `failed` is NULL, `*failed` is set to the position of the
 * statement that has failed, or to -1.
 */
DQLITE_API
int dqlite_client_commit(struct dqlite_client *client,
                         struct dqlite_client_batch_item *items,
                         int count,
                         int *failed);

#ifdef __cplusplus
}  // extern "C"
#endif  // __cplusplus

#endif /* DQLITE_CLIENT_H */
