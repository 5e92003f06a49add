/*
 * dqlite_client: executes SQL on a dqlite cluster, with an API that is modelled on SQLite's.
 *
 * The cluster's leader executes all reads and writes. A client finds the leader, and finds it again when
 * the leader changes. For that it needs either the addresses of some servers or a node in the same process.
 * A client from dqlite_client_open_reader instead reads the local copy of a node that need not be the
 * leader.
 *
 * A complete program:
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
 * Errors
 *
 * The error code tells you what happened to the changes that the call was meant to make:
 *
 *     DQLITE_ERROR                  SQLite or the server refused the call; nothing was changed
 *     DQLITE_MISUSE                 the application used the API incorrectly; nothing was changed
 *     DQLITE_CLIENT_NOT_COMMITTED   nothing was changed, and the call can be retried
 *     DQLITE_CLIENT_UNKNOWN         the changes may have been committed, or may be committed shortly
 *
 * If the cluster has definitely not executed a call, the client retries it automatically until the call's
 * timeout. If the connection or the leader is lost during a commit, the client asks the next leader whether
 * the commit succeeded, and then either returns the real result or retries the call. So
 * DQLITE_CLIENT_UNKNOWN is returned only in these cases:
 *
 * - No leader answers in time.
 * - The leader's history does not reach back far enough.
 * - The leader runs C dqlite (Canonical's original implementation).
 * - The call was interrupted.
 *
 * After DQLITE_CLIENT_UNKNOWN, the write may still be committed later, so a query that does not find the
 * write proves nothing. Retry only in a way that cannot apply the write twice, for example with an INSERT
 * that has the same primary key as the first attempt.
 *
 * Transactions
 *
 * Outside of a transaction, each call is a transaction of its own. For a longer transaction, pass "BEGIN"
 * to dqlite_client_exec, and finally "COMMIT" or "ROLLBACK". Nothing is committed before COMMIT, so within
 * a transaction only COMMIT can return DQLITE_CLIENT_UNKNOWN. If any other call returns
 * DQLITE_CLIENT_NOT_COMMITTED, the transaction is lost: execute ROLLBACK and start again. If SQLite itself
 * rolls the transaction back after an error, all statements fail until you execute ROLLBACK, COMMIT or
 * BEGIN.
 *
 * Connection state
 *
 * A client behaves like one SQLite connection. PRAGMA settings, temporary tables and the last inserted
 * rowid persist from call to call, and several statements may be open at once.
 *
 * When the leader changes, the client restores the settings and the rowid. But temporary tables and
 * attached databases are lost when the leader changes or a call is interrupted. The next statement then
 * returns DQLITE_ERROR with a message that says so. If a lost temporary table had the same name as a
 * permanent table, later statements could reach the permanent table by mistake. Such statements also return
 * DQLITE_ERROR, until a table of that name is created or dropped again.
 *
 * Threads
 *
 * A client and its statements may be used by only one thread at a time, although threads may take turns. If
 * two threads use them at once, the second gets DQLITE_MISUSE. The exception is dqlite_client_interrupt,
 * which is meant to be called from another thread. Threads that work concurrently need one client each.
 *
 * Effects on your process
 *
 * - The calling thread does all the work. As long as responses arrive within 60 microseconds, it busy-polls
 *   for them instead of sleeping.
 * - The client starts short-lived threads only to look up host names and to call the function of
 *   dqlite_node_set_connect_func. These threads block signals. A slow lookup may continue after the call
 *   has returned.
 * - The client changes no signal handlers and never raises SIGPIPE.
 * - After fork, the child process cannot use its parent's clients.
 * - If the application has closed one of the file descriptors 0 to 2, the client opens /dev/null in its
 *   place.
 *
 * Handles and strings
 *
 * A handle that is NULL, closed or otherwise invalid is refused with DQLITE_MISUSE. Strings are
 * NUL-terminated UTF-8. Strings that a function returns belong to the library, and must not be freed.
 *
 * C dqlite does not have the functions in this file.
 *
 * This file is generated. To change it, edit src/ffi or cbindgen-client.toml, and run make fix.
 */
#ifndef DQLITE_CLIENT_H
#define DQLITE_CLIENT_H

#include <dqlite.h>

/* Result codes in addition to those of dqlite.h. */
enum {
    DQLITE_CLIENT_ROW = 100,           /* dqlite_client_step: a row is available */
    DQLITE_CLIENT_DONE = 101,          /* dqlite_client_step: there are no more rows */
    DQLITE_CLIENT_NOT_COMMITTED = 102, /* nothing was changed, and the call can be retried */
    DQLITE_CLIENT_UNKNOWN = 103        /* the changes may have been committed; see "Errors" above */
};

/* The value of max_age_ms in dqlite_client_open_reader that accepts any committed state, however old. */
enum { DQLITE_CLIENT_ANY_AGE = -1 };

/**
 * A client: a connection to one database of a cluster. It follows the leader when the leader changes.
 */
typedef struct dqlite_client dqlite_client;

/**
 * A prepared statement. It belongs to the client that prepared it.
 */
typedef struct dqlite_client_stmt dqlite_client_stmt;

/**
 * One statement of a transaction for dqlite_client_commit, with fields for its results.
 */
typedef struct dqlite_client_batch_item {
    /**
     * The statement, with its parameters bound. It must be newly prepared or reset, and may occur only once
     * in the array.
     */
    struct dqlite_client_stmt *stmt;
    /**
     * The number of rows that the statement must change. If it changes a different number, the transaction
     * fails. 0 disables this check, unless `has_expected_changes` is set.
     */
    uint64_t expected_changes;
    /**
     * Set this to a nonzero value to check `expected_changes` even if that is 0.
     */
    int has_expected_changes;
    /**
     * Output: the number of rows that the statement changed.
     */
    int64_t changes;
    /**
     * Output: the rowid of the most recent INSERT, as of the end of this statement.
     */
    int64_t last_insert_rowid;
} dqlite_client_batch_item;

#ifdef __cplusplus
extern "C" {
#endif // __cplusplus

/**
 * Opens the database named `database` in a cluster, and stores a new client in `*client`. Close the client
 * with dqlite_client_close.
 *
 * `addresses` lists one or more servers of the cluster, separated by commas, for example
 * "10.0.0.1:9001,10.0.0.2:9001". Host names are allowed, and "@name" means an abstract Unix socket. One
 * reachable server is enough: the client learns the other servers from it and finds the leader.
 *
 * This function copies its arguments and does not use the network. The client connects during the first call
 * that needs the cluster. If the database does not exist, the first write creates it.
 *
 * Returns DQLITE_OK; DQLITE_MISUSE if an argument is NULL or `addresses` contains no address; or
 * DQLITE_ERROR if the system is out of file descriptors. After a failure `*client` is NULL.
 */
DQLITE_API
int dqlite_client_open(const char *addresses,
                       const char *database,
                       struct dqlite_client **client);

/**
 * Like dqlite_client_open, but for a cluster that uses TLS (see dqlite_node_set_tls).
 *
 * `certificate` and `key` are the paths of PEM files. They hold either the cluster's own certificate and
 * key, or a client certificate that the cluster accepts and its key. The client reloads the files when they
 * change.
 *
 * Returns the same codes as dqlite_client_open. Also returns DQLITE_ERROR if a file cannot be used or the
 * library was built without TLS.
 */
DQLITE_API
int dqlite_client_open_tls(const char *addresses,
                           const char *database,
                           const char *certificate,
                           const char *key,
                           struct dqlite_client **client);

/**
 * Like dqlite_client_open, but finds the cluster through `node`, a node in this process.
 *
 * The client asks that node for the leader, and connects to other servers in the same way as the node does.
 * It uses TLS if dqlite_node_set_tls was called, and the connect function if dqlite_node_set_connect_func
 * was called. Call those two functions before this one. The connect function must stay valid until the
 * client is closed.
 *
 * The client may be opened before the node is started, and may stay open after the node has stopped.
 *
 * Returns the same codes as dqlite_client_open.
 */
DQLITE_API
int dqlite_client_open_node(dqlite_node *node,
                            const char *database,
                            struct dqlite_client **client);

/**
 * Opens a reader, and stores it in `*reader`. A reader is a second, read-only client for the database of
 * `client`, whose statements do not have to run on the leader.
 *
 * The reader's statements run on the local copy of the database at the first server in the address list, or
 * at the node that was passed to dqlite_client_open_node. If that server cannot answer, another server does.
 * `max_age_ms` says how stale a result may be:
 *
 * * 0: the result includes every commit that was acknowledged before the call, as on the leader.
 * * A positive number: the result includes every commit that was acknowledged at least that many
 *   milliseconds before the call.
 * * DQLITE_CLIENT_ANY_AGE: the result may come from any committed state. This works even if the cluster has
 *   no leader or has lost its majority.
 *
 * In all cases, the reader never sees a state older than one that `client` or another of its readers has
 * read or written. Statements that write return DQLITE_ERROR. If the database does not exist, all statements
 * return DQLITE_ERROR.
 *
 * The reader starts with the timeout of `client`. The two may be used by different threads, and may be
 * closed in any order.
 *
 * Returns DQLITE_OK; DQLITE_MISUSE if `reader` is NULL or `max_age_ms` is any other negative number; or
 * DQLITE_ERROR if the system is out of file descriptors. After a failure `*reader` is NULL.
 */
DQLITE_API
int dqlite_client_open_reader(struct dqlite_client *client,
                              int64_t max_age_ms,
                              struct dqlite_client **reader);

/**
 * Closes a client. An open transaction is rolled back, and a call that another thread is making with the
 * client is interrupted. Afterwards, the only valid operation on the client's statements is
 * dqlite_client_finalize. Passing NULL does nothing.
 */
DQLITE_API
void dqlite_client_close(struct dqlite_client *client);

/**
 * Sets the timeout for each call on this client, in milliseconds. The timeout covers finding the leader,
 * waiting for other writers, and all retries. 0 restores the default of 20 seconds. An open transaction
 * keeps the timeout that was in force when it began.
 */
DQLITE_API
int dqlite_client_set_timeout(struct dqlite_client *client,
                              unsigned int milliseconds);

/**
 * Executes one or more SQL statements that have no parameters, and discards any rows that they return.
 *
 * Several statements in one string are atomic: if one fails, none has an effect. There are three exceptions:
 *
 * - In an open transaction, the statements before the failing one keep their effect.
 * - A string that has its own BEGIN or COMMIT among other statements runs like a script in the sqlite3
 *   shell. After an error, a transaction that the string has begun and would have ended is rolled back.
 * - Some statements do not work inside a transaction, such as "PRAGMA foreign_keys" and VACUUM, and so run
 *   outside of one. In the middle of a string, such a statement commits the statements before it.
 *
 * In the last two cases, whatever was committed before an error stays committed, and the error message says
 * so.
 *
 * A string that is just "BEGIN" starts a transaction and takes the write lock at once, unless the client is
 * read-only. "BEGIN DEFERRED" takes the write lock at the first write. "COMMIT" and "ROLLBACK" end the
 * transaction even if they fail.
 *
 * Returns DQLITE_OK, or one of the error codes described at the top of this file.
 */
DQLITE_API
int dqlite_client_exec(struct dqlite_client *client,
                       const char *sql);

/**
 * Waits for a commit to the database that no earlier call of this function has reported. Waits at most
 * `milliseconds`; with 0 the function only checks. Sets `*changed` to 1 if there is such a commit, and to 0
 * if the time ran out.
 *
 * The first call reports a change immediately. So a loop that calls this function and then reads the
 * database misses no commit, even if the leader changes. One report may stand for several commits. After a
 * change of the leader, there may be a report without any commit.
 *
 * The function uses a second connection to the leader. If the leader runs C dqlite, the function polls ten
 * times a second.
 *
 * Returns DQLITE_OK; DQLITE_MISUSE if a transaction is open or `changed` is NULL; or
 * DQLITE_CLIENT_NOT_COMMITTED if the call is interrupted or no leader responds within the timeout of
 * dqlite_client_set_timeout.
 */
DQLITE_API
int dqlite_client_wait(struct dqlite_client *client,
                       unsigned int milliseconds,
                       int *changed);

/**
 * Returns the rowid of the most recent INSERT on this client, or 0 if there has been none.
 */
DQLITE_API int64_t dqlite_client_last_insert_rowid(struct dqlite_client *client);

/**
 * Returns the number of rows that the most recent INSERT, UPDATE or DELETE on this client changed. Returns 0
 * after a string with several statements was executed.
 */
DQLITE_API
int64_t dqlite_client_changes(struct dqlite_client *client);

/**
 * Interrupts the call that another thread is currently making with this client, if there is one. The
 * interrupted call returns DQLITE_CLIENT_NOT_COMMITTED or DQLITE_CLIENT_UNKNOWN, and an open transaction is
 * lost.
 *
 * Any thread may call this function at any time, even after the client was closed.
 *
 * Returns DQLITE_OK, or DQLITE_MISUSE if the client is not open.
 */
DQLITE_API
int dqlite_client_interrupt(struct dqlite_client *client);

/**
 * Returns an English message that describes the most recent failed call on this client or on one of its
 * statements. Returns "" if no call has failed.
 *
 * The string is valid until this function is called again on the client, or until the client is closed.
 */
DQLITE_API
const char *dqlite_client_errmsg(struct dqlite_client *client);

/**
 * Returns SQLite's extended result code for the most recent failed call, for example
 * SQLITE_CONSTRAINT_UNIQUE (2067). Returns 0 if the failure did not come from SQLite.
 */
DQLITE_API int dqlite_client_errcode(struct dqlite_client *client);

/**
 * Prepares a single SQL statement and stores it in `*stmt`. The leader compiles the SQL, so errors in the
 * SQL are reported by this call.
 *
 * Use the statement like one of SQLite: bind its parameters, step through its rows, reset it to execute it
 * again, and finalize it at the end. The statement stays valid when the leader changes.
 *
 * Returns DQLITE_OK, or one of the error codes described at the top of this file. After a failure `*stmt` is
 * NULL.
 */
DQLITE_API
int dqlite_client_prepare(struct dqlite_client *client,
                          const char *sql,
                          struct dqlite_client_stmt **stmt);

/**
 * Binds an integer to a parameter. `number` is the position of the parameter, starting at 1. A parameter is
 * NULL until it is bound, and keeps its value when the statement is reset.
 *
 * All bind functions return DQLITE_OK, or DQLITE_MISUSE if the statement has no such parameter or has not
 * been reset since it was last executed.
 */
DQLITE_API
int dqlite_client_bind_int64(struct dqlite_client_stmt *stmt,
                             int number,
                             int64_t value);

/**
 * Binds a floating-point number to a parameter. See dqlite_client_bind_int64.
 */
DQLITE_API int dqlite_client_bind_double(struct dqlite_client_stmt *stmt, int number, double value);

/**
 * Binds a copy of the NUL-terminated UTF-8 string `value` to a parameter. Binds SQL NULL if `value` is NULL.
 * See dqlite_client_bind_int64.
 */
DQLITE_API
int dqlite_client_bind_text(struct dqlite_client_stmt *stmt,
                            int number,
                            const char *value);

/**
 * Binds a copy of the `size` bytes at `value` to a parameter, as a blob. Binds SQL NULL if `value` is NULL.
 * See dqlite_client_bind_int64.
 */
DQLITE_API
int dqlite_client_bind_blob(struct dqlite_client_stmt *stmt,
                            int number,
                            const void *value,
                            size_t size);

/**
 * Starts executing a statement, or advances it to its next row.
 *
 * Outside of a transaction, the first step of a write statement also commits it.
 *
 * The rows of a SELECT are streamed while the application reads them, so a result may have any size. In two
 * cases the rows are buffered in memory instead, up to 1 GiB: if the statement writes, and if another
 * statement is executed before the last row was read while the client has an open transaction or temporary
 * tables.
 *
 * Returns DQLITE_CLIENT_ROW if a row is available, which the column functions can then read;
 * DQLITE_CLIENT_DONE after the last row; or an error code. After DQLITE_CLIENT_DONE or an error, the
 * statement must be reset before it can be executed again.
 */
DQLITE_API
int dqlite_client_step(struct dqlite_client_stmt *stmt);

/**
 * Resets a statement, so that it can be executed again. Rows that have not been read are discarded.
 *
 * Returns DQLITE_OK or DQLITE_MISUSE.
 */
DQLITE_API int dqlite_client_reset(struct dqlite_client_stmt *stmt);

/**
 * Frees a statement. May be called in any state, even after the statement's client was closed. Passing NULL
 * does nothing.
 */
DQLITE_API
void dqlite_client_finalize(struct dqlite_client_stmt *stmt);

/**
 * Returns the number of columns in the current row, or 0 if there is no current row.
 */
DQLITE_API int dqlite_client_column_count(struct dqlite_client_stmt *stmt);

/**
 * Returns the name of a column of the current row, or NULL if there is no such column. In all column
 * functions, `index` starts at 0. The string is valid until the statement is finalized.
 */
DQLITE_API
const char *dqlite_client_column_name(struct dqlite_client_stmt *stmt,
                                      int index);

/**
 * Returns the type of a column in the current row: SQLITE_INTEGER, SQLITE_FLOAT, SQLITE_TEXT, SQLITE_BLOB or
 * SQLITE_NULL.
 *
 * The column functions below convert a value of another type where that is possible. For an SQL NULL they
 * return 0 or NULL. They also return 0 or NULL, and this function returns SQLITE_NULL, if there is no
 * current row or no such column; dqlite_client_errmsg then gives the reason.
 */
DQLITE_API
int dqlite_client_column_type(struct dqlite_client_stmt *stmt,
                              int index);

/**
 * Returns a column of the current row as an integer. Text that is not a number gives 0.
 */
DQLITE_API int64_t dqlite_client_column_int64(struct dqlite_client_stmt *stmt, int index);

/**
 * Returns a column of the current row as a floating-point number. Text that is not a number gives 0.
 */
DQLITE_API
double dqlite_client_column_double(struct dqlite_client_stmt *stmt,
                                   int index);

/**
 * Returns a column of the current row as a NUL-terminated string. The string may contain embedded NUL bytes;
 * use dqlite_client_column_bytes to get its length. It is valid until the statement is stepped, reset or
 * finalized.
 */
DQLITE_API
const char *dqlite_client_column_text(struct dqlite_client_stmt *stmt,
                                      int index);

/**
 * Returns a pointer to the bytes of a blob or text column in the current row, or NULL for an empty blob.
 * dqlite_client_column_bytes returns the number of bytes. The pointer is valid until the statement is
 * stepped, reset or finalized.
 */
DQLITE_API
const void *dqlite_client_column_blob(struct dqlite_client_stmt *stmt,
                                      int index);

/**
 * Returns the size in bytes of a blob or text column in the current row, not counting the terminating NUL.
 */
DQLITE_API
size_t dqlite_client_column_bytes(struct dqlite_client_stmt *stmt,
                                  int index);

/**
 * Executes the `count` statements in `items` as one transaction and commits it, all in one round trip. Other
 * writers have to wait only while the leader executes the statements. The client must not have an open
 * transaction. If the leader runs C dqlite, the client sends the statements one by one, with the same
 * result.
 *
 * DQLITE_OK means that the transaction is committed. Call dqlite_client_step to read the rows that each
 * statement returned, and reset the statements before you use them again. If the leader's reply was lost and
 * the next leader has confirmed the commit, the results are not available: `changes` is -1 in all items, and
 * dqlite_client_step returns DQLITE_ERROR.
 *
 * The error codes are described at the top of this file. If a statement changed an unexpected number of
 * rows, dqlite_client_errcode returns SQLITE_CONSTRAINT (19). After an error the statements do not need a
 * reset.
 *
 * `failed` may be NULL. Otherwise `*failed` is set to the index of the item that failed, or to -1 if there
 * is none.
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
