/*
 * The client of dqlite_client.h: values, transactions, errors, threads, and refusals for every misuse. With a
 * fourth argument, which is for valgrind, the program leaves out TLS and reads fewer large rows.
 */
#include <dqlite_client.h>

#include <dirent.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "checks.h"

enum { THREADS = 4, INSERTS = 25, ROWS = 20000 };

#define ENDLESS "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"
/* More than the buffers of a connection hold, and with a pause before each row. */
#define LARGE                                                                                       \
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) "                  \
    "SELECT hex(zeroblob(500000)), (WITH RECURSIVE m(j) AS "                                        \
    "(SELECT i UNION ALL SELECT j + 1 FROM m WHERE j < 20000) SELECT count(*) FROM m) FROM n"
#define MANY "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000) SELECT i FROM n"

/* A failed call must leave a reason. */
#define FAILS(client, call, code)                                                                   \
    do {                                                                                            \
        check_int(__FILE__, __LINE__, #call, (call), (code));                                       \
        check_some_text(__FILE__, __LINE__, "errmsg after " #call, dqlite_client_errmsg(client));   \
    } while (0)

static dqlite_node *node;
static dqlite_client *db;
static int large_rows = 20;

/* A node and a client with the table t. */
static void begin_with(const char *name)
{
    node = start_node(directory(name), address);
    CHECK(dqlite_client_open(address, "test", &db), DQLITE_OK);
    CHECK(dqlite_client_exec(db, "CREATE TABLE t (id INTEGER PRIMARY KEY, x)"), DQLITE_OK);
}

static void end(void)
{
    dqlite_client_close(db);
    CHECK(dqlite_node_stop(node), DQLITE_OK);
    dqlite_node_destroy(node);
}

static dqlite_client_stmt *prepare(dqlite_client *client, const char *sql)
{
    dqlite_client_stmt *stmt = NULL;
    CHECK(dqlite_client_prepare(client, sql, &stmt), DQLITE_OK);
    return stmt;
}

static int64_t number(dqlite_client *client, const char *sql)
{
    dqlite_client_stmt *stmt = prepare(client, sql);
    int64_t value;
    CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_ROW);
    value = dqlite_client_column_int64(stmt, 0);
    dqlite_client_finalize(stmt);
    return value;
}

static void values_of_all_types_return_as_they_were_bound(void)
{
    dqlite_client_stmt *stmt;
    const char blob[] = {0, 1, 0};
    begin_with("values");
    stmt = prepare(db, "SELECT ? AS a, ?, ?, ?, ?, ?");
    CHECK(dqlite_client_column_count(stmt), 0);
    CHECK(dqlite_client_bind_int64(stmt, 1, INT64_MIN), DQLITE_OK);
    CHECK(dqlite_client_bind_double(stmt, 2, 0.5), DQLITE_OK);
    CHECK(dqlite_client_bind_text(stmt, 3, "41 \xc3\xa9"), DQLITE_OK);
    CHECK(dqlite_client_bind_blob(stmt, 4, blob, sizeof blob), DQLITE_OK);
    CHECK(dqlite_client_bind_text(stmt, 5, NULL), DQLITE_OK);
    CHECK(dqlite_client_bind_text(stmt, 6, "42"), DQLITE_OK);
    CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_ROW);
    CHECK(dqlite_client_column_count(stmt), 6);
    CHECK_TEXT(dqlite_client_column_name(stmt, 0), "a");
    CHECK(dqlite_client_column_type(stmt, 0), SQLITE_INTEGER);
    CHECK(dqlite_client_column_int64(stmt, 0) == INT64_MIN, 1);
    CHECK_TEXT(dqlite_client_column_text(stmt, 0), "-9223372036854775808");
    CHECK(dqlite_client_column_type(stmt, 1), SQLITE_FLOAT);
    CHECK(dqlite_client_column_double(stmt, 1) == 0.5, 1);
    CHECK(dqlite_client_column_type(stmt, 2), SQLITE_TEXT);
    CHECK_TEXT(dqlite_client_column_text(stmt, 2), "41 \xc3\xa9");
    CHECK((int)dqlite_client_column_bytes(stmt, 2), 5);
    CHECK(dqlite_client_column_type(stmt, 3), SQLITE_BLOB);
    CHECK((int)dqlite_client_column_bytes(stmt, 3), sizeof blob);
    CHECK(memcmp(dqlite_client_column_blob(stmt, 3), blob, sizeof blob), 0);
    CHECK(dqlite_client_column_type(stmt, 4), SQLITE_NULL);
    CHECK(dqlite_client_column_text(stmt, 4) == NULL, 1);
    CHECK(dqlite_client_column_int64(stmt, 5), 42);
    CHECK(dqlite_client_column_double(stmt, 5) == 42.0, 1);
    CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_DONE);
    dqlite_client_finalize(stmt);
    end();
}

static void the_tables_about_the_node_can_be_read(void)
{
    begin_with("status");
    CHECK(number(db, "SELECT id FROM dqlite_status WHERE state = 'leader'"), 1);
    CHECK(number(db, "SELECT size FROM dqlite_databases"), 8192);
    end();
}

static void a_statement_serves_again_after_a_reset(void)
{
    dqlite_client_stmt *insert, *select;
    const char *name;
    int64_t i;
    begin_with("reset");
    insert = prepare(db, "INSERT INTO t (x) VALUES (?)");
    for (i = 1; i <= 3; i++) {
        CHECK(dqlite_client_bind_int64(insert, 1, i * i), DQLITE_OK);
        CHECK(dqlite_client_step(insert), DQLITE_CLIENT_DONE);
        CHECK(dqlite_client_last_insert_rowid(db), i);
        CHECK(dqlite_client_changes(db), 1);
        /* A loop that ignores the result must not insert again. */
        FAILS(db, dqlite_client_step(insert), DQLITE_MISUSE);
        CHECK(dqlite_client_reset(insert), DQLITE_OK);
    }
    CHECK(number(db, "SELECT sum(x) FROM t"), 14);
    /* A result that is larger than a message, of which only a part is read. */
    select = prepare(db, MANY);
    for (i = 1; i <= ROWS / 2; i++) {
        CHECK(dqlite_client_step(select), DQLITE_CLIENT_ROW);
        CHECK(dqlite_client_column_int64(select, 0), i);
    }
    CHECK(number(db, "SELECT count(*) FROM t"), 3);
    CHECK(dqlite_client_reset(select), DQLITE_OK);
    for (i = 0; dqlite_client_step(select) == DQLITE_CLIENT_ROW; i++)
        ;
    CHECK(i, ROWS);
    dqlite_client_finalize(select);
    /* A column with another name than before. The old name stays valid. */
    select = prepare(db, "SELECT * FROM t");
    CHECK(dqlite_client_step(select), DQLITE_CLIENT_ROW);
    name = dqlite_client_column_name(select, 1);
    CHECK(dqlite_client_reset(select), DQLITE_OK);
    CHECK(dqlite_client_exec(db, "ALTER TABLE t RENAME COLUMN x TO y"), DQLITE_OK);
    CHECK(dqlite_client_step(select), DQLITE_CLIENT_ROW);
    CHECK_TEXT(dqlite_client_column_name(select, 1), "y");
    CHECK_TEXT(name, "x");
    dqlite_client_finalize(select);
    dqlite_client_finalize(insert);
    CHECK(dqlite_client_exec(db, "INSERT INTO t VALUES (7, 1); INSERT INTO t VALUES (8, 1)"), DQLITE_OK);
    CHECK(dqlite_client_exec(db, "SELECT * FROM t"), DQLITE_OK);
    end();
}

static void a_transaction_counts_as_a_whole_or_not_at_all(void)
{
    dqlite_client *other;
    dqlite_client_stmt *insert;
    begin_with("transaction");
    CHECK(dqlite_client_open_node(node, "test", &other), DQLITE_OK);
    CHECK(dqlite_client_exec(db, "BEGIN"), DQLITE_OK);
    insert = prepare(db, "INSERT INTO t (x) VALUES (1) RETURNING id");
    CHECK(dqlite_client_step(insert), DQLITE_CLIENT_ROW);
    CHECK(dqlite_client_column_int64(insert, 0), 1);
    CHECK(number(db, "SELECT count(*) FROM t"), 1);
    CHECK(number(other, "SELECT count(*) FROM t"), 0);
    /* The refusal must arrive within a tenth of this time, also under valgrind. */
    CHECK(dqlite_client_set_timeout(other, 4000), DQLITE_OK);
    FAILS(other, dqlite_client_exec(other, "INSERT INTO t (x) VALUES (2)"), DQLITE_CLIENT_NOT_COMMITTED);
    CHECK(dqlite_client_set_timeout(other, 0), DQLITE_OK);
    FAILS(db, dqlite_client_exec(db, "BEGIN"), DQLITE_MISUSE);
    CHECK(dqlite_client_exec(db, "ROLLBACK"), DQLITE_OK);
    CHECK(number(other, "SELECT count(*) FROM t"), 0);
    CHECK(dqlite_client_exec(db, "BEGIN IMMEDIATE"), DQLITE_OK);
    CHECK(dqlite_client_exec(db, "INSERT INTO t VALUES (1, 1)"), DQLITE_OK);
    /* A refused statement leaves the others as they are. */
    FAILS(db, dqlite_client_exec(db, "INSERT INTO t VALUES (1, 2)"), DQLITE_ERROR);
    CHECK(dqlite_client_errcode(db), SQLITE_CONSTRAINT_PRIMARYKEY);
    CHECK(dqlite_client_exec(db, "COMMIT"), DQLITE_OK);
    CHECK(number(other, "SELECT sum(x) FROM t"), 1);
    FAILS(db, dqlite_client_exec(db, "COMMIT"), DQLITE_MISUSE);
    CHECK(dqlite_client_exec(db, "BEGIN DEFERRED"), DQLITE_OK);
    CHECK(dqlite_client_exec(other, "DELETE FROM t"), DQLITE_OK);
    CHECK(dqlite_client_exec(db, "END"), DQLITE_OK);
    dqlite_client_finalize(insert);
    dqlite_client_close(other);
    end();
}

/* Steps through rows of a statement that counts, from the one with the number `first` to `last`. */
static void read_numbers(dqlite_client_stmt *stmt, int64_t first, int64_t last)
{
    int64_t i;
    for (i = first; i <= last; i++) {
        CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_ROW);
        CHECK(dqlite_client_column_int64(stmt, 0), i);
    }
}

static void several_statements_are_open_on_one_connection(void)
{
    dqlite_client_stmt *outer, *inner;
    begin_with("open");
    CHECK(dqlite_client_exec(db, "PRAGMA recursive_triggers = ON; INSERT INTO t VALUES (7, 0)"), DQLITE_OK);
    /* A result without an end keeps its socket, and the client continues on another. */
    outer = prepare(db, "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) "
                        "SELECT i, zeroblob(4000) FROM n");
    read_numbers(outer, 1, 2);
    CHECK(number(db, "SELECT last_insert_rowid() + recursive_triggers FROM pragma_recursive_triggers"), 8);
    read_numbers(outer, 3, 1000);
    dqlite_client_finalize(outer);
    /* With a temporary table and a transaction, the socket must stay. */
    CHECK(dqlite_client_exec(db, "BEGIN; CREATE TEMP TABLE n AS " MANY " LIMIT 1000"), DQLITE_OK);
    outer = prepare(db, "SELECT i FROM n");
    inner = prepare(db, "SELECT i FROM n");
    read_numbers(outer, 1, 2);
    read_numbers(inner, 1, 500);
    CHECK(dqlite_client_exec(db, "INSERT INTO t (x) SELECT count(*) FROM n"), DQLITE_OK);
    CHECK(dqlite_client_reset(inner), DQLITE_OK);
    read_numbers(inner, 1, 2);
    dqlite_client_finalize(inner);
    CHECK(dqlite_client_exec(db, "COMMIT"), DQLITE_OK);
    read_numbers(outer, 3, 1000);
    CHECK(dqlite_client_step(outer), DQLITE_CLIENT_DONE);
    dqlite_client_finalize(outer);
    CHECK(number(db, "SELECT sum(x) + (SELECT count(*) FROM n) FROM t"), 2000);
    /* An error behind the rows belongs to its own statement. */
    outer = prepare(db, "SELECT i, abs(-9223372036854775807 - i / 1000) FROM n");
    read_numbers(outer, 1, 2);
    CHECK(number(db, "SELECT count(*) FROM n"), 1000);
    while (dqlite_client_step(outer) == DQLITE_CLIENT_ROW)
        ;
    CHECK_TEXT(dqlite_client_errmsg(db), "integer overflow (code 1)");
    dqlite_client_finalize(outer);
    end();
}

static void values_are_not_changed_on_their_way(void)
{
    dqlite_client_stmt *stmt;
    begin_with("exact");
    CHECK(dqlite_client_exec(db, "CREATE TABLE v (a BOOLEAN, b DATE)"), DQLITE_OK);
    CHECK(dqlite_client_exec(db, "INSERT INTO v VALUES (NULL, '')"), DQLITE_OK);
    stmt = prepare(db, "SELECT a, b, 'a' || char(0) || 'b', 'inf' FROM v");
    CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_ROW);
    CHECK(dqlite_client_column_type(stmt, 0), SQLITE_NULL);
    CHECK(dqlite_client_column_int64(stmt, 0), 0);
    CHECK(dqlite_client_column_type(stmt, 1), SQLITE_TEXT);
    CHECK((int)dqlite_client_column_bytes(stmt, 2), 3);
    CHECK(memcmp(dqlite_client_column_text(stmt, 2), "a\0b", 4), 0);
    CHECK(dqlite_client_column_double(stmt, 3) == 0, 1);
    dqlite_client_finalize(stmt);
    end();
}

/* The certificate is that of the tests in tests/node. */
static void a_client_of_an_encrypted_node_connects_as_the_node_does(void)
{
    dqlite_client *plain, *encrypted;
    CHECK(dqlite_node_create(1, address, directory("tls"), &node), DQLITE_OK);
    CHECK(dqlite_node_set_bind_address(node, address), DQLITE_OK);
    CHECK(dqlite_node_set_tls(node, "tests/node/tls/cluster.crt", "tests/node/tls/cluster.key"), DQLITE_OK);
    CHECK(dqlite_client_open_node(node, "test", &db), DQLITE_OK);
    CHECK(dqlite_node_start(node), DQLITE_OK);
    CHECK(dqlite_client_exec(db, "CREATE TABLE t (x)"), DQLITE_OK);
    CHECK(dqlite_client_exec(db, "INSERT INTO t VALUES (zeroblob(500000))"), DQLITE_OK);
    CHECK(number(db, "SELECT length(x) FROM t"), 500000);
    CHECK(number(db, "SELECT hex(x) FROM t"), 0);
    CHECK(dqlite_client_open(address, "test", &plain), DQLITE_OK);
    CHECK(dqlite_client_set_timeout(plain, 200), DQLITE_OK);
    FAILS(plain, dqlite_client_exec(plain, "DELETE FROM t"), DQLITE_CLIENT_NOT_COMMITTED);
    dqlite_client_close(plain);
    /* As in a program without a node. */
    CHECK(dqlite_client_open_tls(address, "test", "tests/node/tls/cluster.crt", "tests/node/tls/cluster.key",
                                 &encrypted),
          DQLITE_OK);
    CHECK(number(encrypted, "SELECT length(x) FROM t"), 500000);
    dqlite_client_close(encrypted);
    CHECK(dqlite_client_open_tls(address, "test", "/nowhere.crt", "/nowhere.key", &encrypted), DQLITE_ERROR);
    CHECK(encrypted == NULL, 1);
    end();
}

/* What is known after a failure, without a leader and with one. */
static void errors_say_what_happened(void)
{
    dqlite_client *lost;
    dqlite_client_stmt *stmt;
    begin_with("errors");
    FAILS(db, dqlite_client_prepare(db, "SELECT x FROM nowhere", &stmt), DQLITE_ERROR);
    CHECK_TEXT(dqlite_client_errmsg(db), "no such table: nowhere (code 1)");
    CHECK(stmt == NULL, 1);
    CHECK(dqlite_client_open(other_address, "test", &lost), DQLITE_OK);
    CHECK(dqlite_client_set_timeout(lost, 50), DQLITE_OK);
    FAILS(lost, dqlite_client_exec(lost, "CREATE TABLE u (a)"), DQLITE_CLIENT_NOT_COMMITTED);
    CHECK(dqlite_client_errcode(lost), 0);
    dqlite_client_close(lost);
    /* The transaction is lost with the node, and nothing is written outside of it. */
    CHECK(dqlite_client_exec(db, "BEGIN"), DQLITE_OK);
    CHECK(dqlite_node_stop(node), DQLITE_OK);
    dqlite_node_destroy(node);
    node = start_node(path("errors"), address);
    FAILS(db, dqlite_client_exec(db, "INSERT INTO t (x) VALUES (1)"), DQLITE_CLIENT_NOT_COMMITTED);
    FAILS(db, dqlite_client_exec(db, "INSERT INTO t (x) VALUES (2)"), DQLITE_CLIENT_NOT_COMMITTED);
    {
        /* A prepared ROLLBACK ends it, as dqlite_client_exec would. */
        dqlite_client_stmt *rollback = NULL;
        CHECK(dqlite_client_prepare(db, "ROLLBACK", &rollback), DQLITE_OK);
        CHECK(dqlite_client_step(rollback), DQLITE_CLIENT_DONE);
        dqlite_client_finalize(rollback);
    }
    CHECK(number(db, "SELECT count(*) FROM t"), 0);
    /* A connection that was closed while it was idle leaves no doubt about the next write. */
    stmt = prepare(db, "INSERT INTO t (x) VALUES (3)");
    CHECK(dqlite_node_stop(node), DQLITE_OK);
    dqlite_node_destroy(node);
    node = start_node(path("errors"), address);
    CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_DONE);
    dqlite_client_finalize(stmt);
    end();
}

/* ---- threads ---- */

static atomic_int stopped;

/* Tries again while the other thread, which waits for the beginning of this call, uses the client itself. */
static void *run_endless(void *arg)
{
    int code;
    do
        code = dqlite_client_exec(arg, ENDLESS);
    while (code == DQLITE_MISUSE);
    return (void *)(intptr_t)code;
}

/* Interrupts until the call ends, because it may not have begun yet. */
static void *interrupt(void *arg)
{
    struct timespec pause = {0, 1000000};
    while (!stopped) {
        CHECK(dqlite_client_interrupt(arg), DQLITE_OK);
        nanosleep(&pause, NULL);
    }
    return NULL;
}

static void a_wait_reports_each_commit_once(void)
{
    pthread_t thread;
    int changed = 0;
    begin_with("wait");
    CHECK(dqlite_client_wait(db, 60000, &changed) == DQLITE_OK && changed == 1, 1);
    CHECK(dqlite_client_wait(db, 30, &changed) == DQLITE_OK && changed == 0, 1);
    CHECK(dqlite_client_exec(db, "BEGIN"), DQLITE_OK);
    CHECK(dqlite_client_exec(db, "INSERT INTO t (x) VALUES (1)"), DQLITE_OK);
    FAILS(db, dqlite_client_wait(db, 0, &changed), DQLITE_MISUSE);
    CHECK(dqlite_client_exec(db, "COMMIT"), DQLITE_OK);
    CHECK(dqlite_client_wait(db, 0, &changed) == DQLITE_OK && changed == 1, 1);
    stopped = 0;
    pthread_create(&thread, NULL, interrupt, db);
    FAILS(db, dqlite_client_wait(db, (unsigned)-1, &changed), DQLITE_CLIENT_NOT_COMMITTED);
    stopped = 1;
    pthread_join(thread, NULL);
    CHECK(dqlite_client_wait(db, 0, &changed) == DQLITE_OK && changed == 0, 1);
    FAILS(db, dqlite_client_wait(db, 0, NULL), DQLITE_MISUSE);
    CHECK(dqlite_client_wait(NULL, 0, &changed), DQLITE_MISUSE);
    end();
}

static void another_thread_can_interrupt_a_call(void)
{
    pthread_t thread;
    dqlite_client_stmt *stmt;
    void *code;
    int misuse = 0;
    begin_with("interrupt");
    stopped = 0;
    pthread_create(&thread, NULL, interrupt, db);
    FAILS(db, dqlite_client_exec(db, ENDLESS), DQLITE_CLIENT_NOT_COMMITTED);
    stopped = 1;
    pthread_join(thread, NULL);
    CHECK(number(db, "SELECT count(*) FROM t"), 0);
    /* Closing ends the call of another thread, which is the only one that may use the client. */
    stmt = prepare(db, "SELECT ?");
    pthread_create(&thread, NULL, run_endless, db);
    while (!misuse)
        misuse = dqlite_client_set_timeout(db, 0) == DQLITE_MISUSE;
    FAILS(db, dqlite_client_exec(db, "SELECT 1"), DQLITE_MISUSE);
    FAILS(db, dqlite_client_bind_int64(stmt, 1, 1), DQLITE_MISUSE);
    FAILS(db, dqlite_client_step(stmt), DQLITE_MISUSE);
    FAILS(db, dqlite_client_column_count(stmt), 0);
    CHECK_TEXT(dqlite_client_errmsg(db), "another thread uses the client at this moment");
    dqlite_client_finalize(stmt);
    dqlite_client_close(db);
    pthread_join(thread, &code);
    CHECK((intptr_t)code == DQLITE_CLIENT_NOT_COMMITTED, 1);
    CHECK(dqlite_client_interrupt(db), DQLITE_MISUSE);
    end();
}

static void *insert_rows(void *arg)
{
    dqlite_client *own;
    int i;
    (void)arg;
    CHECK(dqlite_client_open(address, "test", &own), DQLITE_OK);
    for (i = 0; i < INSERTS; i++)
        CHECK(dqlite_client_exec(own, "INSERT INTO t (x) VALUES (1)"), DQLITE_OK);
    dqlite_client_close(own);
    return NULL;
}

static int threads_of_process(void)
{
    DIR *tasks = opendir("/proc/self/task");
    int count = 0;
    while (readdir(tasks) != NULL)
        count++;
    closedir(tasks);
    return count;
}

static void threads_write_with_a_client_each(void)
{
    pthread_t threads[THREADS];
    int i, before;
    begin_with("threads");
    for (i = 0; i < THREADS; i++)
        pthread_create(&threads[i], NULL, insert_rows, NULL);
    for (i = 0; i < THREADS; i++)
        pthread_join(threads[i], NULL);
    CHECK(number(db, "SELECT count(*) FROM t"), THREADS * INSERTS);
    before = threads_of_process();
    insert_rows(NULL);
    CHECK(threads_of_process() > before, 0);
    end();
}

/* ---- misuse ---- */

static void refuse_all(dqlite_client *client, dqlite_client_stmt *stmt)
{
    dqlite_client_stmt *out;
    CHECK(dqlite_client_set_timeout(client, 1), DQLITE_MISUSE);
    CHECK(dqlite_client_exec(client, "SELECT 1"), DQLITE_MISUSE);
    CHECK(dqlite_client_interrupt(client), DQLITE_MISUSE);
    CHECK(dqlite_client_prepare(client, "SELECT 1", &out), DQLITE_MISUSE);
    CHECK(dqlite_client_last_insert_rowid(client), 0);
    CHECK(dqlite_client_changes(client), 0);
    CHECK(dqlite_client_errcode(client), 0);
    CHECK_TEXT(dqlite_client_errmsg(client), "client is NULL, or was closed");
    CHECK(dqlite_client_bind_int64(stmt, 1, 1), DQLITE_MISUSE);
    CHECK(dqlite_client_bind_double(stmt, 1, 1), DQLITE_MISUSE);
    CHECK(dqlite_client_bind_text(stmt, 1, ""), DQLITE_MISUSE);
    CHECK(dqlite_client_bind_blob(stmt, 1, "", 1), DQLITE_MISUSE);
    CHECK(dqlite_client_step(stmt), DQLITE_MISUSE);
    CHECK(dqlite_client_reset(stmt), DQLITE_MISUSE);
    CHECK(dqlite_client_column_count(stmt), 0);
    CHECK(dqlite_client_column_name(stmt, 0) == NULL, 1);
    CHECK(dqlite_client_column_type(stmt, 0), SQLITE_NULL);
    CHECK(dqlite_client_column_int64(stmt, 0), 0);
    CHECK(dqlite_client_column_double(stmt, 0) == 0, 1);
    CHECK(dqlite_client_column_text(stmt, 0) == NULL, 1);
    CHECK(dqlite_client_column_blob(stmt, 0) == NULL, 1);
    CHECK((int)dqlite_client_column_bytes(stmt, 0), 0);
    dqlite_client_finalize(stmt);
    dqlite_client_close(client);
}

static void every_handle_that_is_none_is_refused(void)
{
    dqlite_client_stmt *stmt;
    dqlite_client *closed;
    begin_with("handles");
    stmt = prepare(db, "SELECT 1, ?");
    closed = db;
    refuse_all(NULL, NULL);
    refuse_all((dqlite_client *)&stmt, (dqlite_client_stmt *)&closed);
    refuse_all((dqlite_client *)stmt, (dqlite_client_stmt *)db);
    CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_ROW);
    dqlite_client_close(db);
    /* The client is closed before its statement. */
    CHECK(dqlite_client_column_int64(stmt, 0), 0);
    CHECK(dqlite_client_step(stmt), DQLITE_MISUSE);
    CHECK(dqlite_client_reset(stmt), DQLITE_MISUSE);
    CHECK(dqlite_client_bind_int64(stmt, 1, 1), DQLITE_MISUSE);
    dqlite_client_finalize(stmt);
    /* New ones do not take the place of those that were closed. */
    CHECK(dqlite_client_open(address, "test", &db), DQLITE_OK);
    refuse_all(closed, stmt);
    end();
}

static void wrong_arguments_are_refused(void)
{
    dqlite_client_stmt *stmt = NULL;
    dqlite_client *none = (dqlite_client *)&stmt;
    begin_with("arguments");
    CHECK(dqlite_client_open(NULL, "test", &none), DQLITE_MISUSE);
    CHECK(none == NULL, 1);
    CHECK(dqlite_client_open(" ,", "test", &none), DQLITE_MISUSE);
    CHECK(dqlite_client_open(address, NULL, &none), DQLITE_MISUSE);
    CHECK(dqlite_client_open(address, "test", NULL), DQLITE_MISUSE);
    CHECK(dqlite_client_open_node(NULL, "test", &none), DQLITE_MISUSE);
    CHECK(dqlite_client_open_tls(address, "test", NULL, "cluster.key", &none), DQLITE_MISUSE);
    CHECK(dqlite_client_open_tls(address, "test", "cluster.crt", NULL, &none), DQLITE_MISUSE);
    FAILS(db, dqlite_client_exec(db, NULL), DQLITE_MISUSE);
    FAILS(db, dqlite_client_exec(db, "SELECT '\xff'"), DQLITE_MISUSE);
    FAILS(db, dqlite_client_prepare(db, NULL, &stmt), DQLITE_MISUSE);
    FAILS(db, dqlite_client_prepare(db, "SELECT 1", NULL), DQLITE_MISUSE);
    FAILS(db, dqlite_client_prepare(db, "", &stmt), DQLITE_MISUSE);
    FAILS(db, dqlite_client_prepare(db, "SELECT 1; SELECT 2", &stmt), DQLITE_MISUSE);
    stmt = prepare(db, "SELECT ?");
    FAILS(db, dqlite_client_bind_int64(stmt, 0, 1), DQLITE_MISUSE);
    FAILS(db, dqlite_client_bind_int64(stmt, 2, 1), DQLITE_MISUSE);
    FAILS(db, dqlite_client_bind_int64(stmt, -1, 1), DQLITE_MISUSE);
    FAILS(db, dqlite_client_bind_text(stmt, 1, "\xff"), DQLITE_MISUSE);
    FAILS(db, dqlite_client_bind_blob(stmt, 1, "", SIZE_MAX), DQLITE_MISUSE);
    FAILS(db, dqlite_client_column_type(stmt, 0), SQLITE_NULL);
    CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_ROW);
    FAILS(db, dqlite_client_bind_int64(stmt, 1, 1), DQLITE_MISUSE);
    CHECK(dqlite_client_column_text(stmt, 1) == NULL, 1);
    CHECK_TEXT(dqlite_client_errmsg(db), "no column 1: the row has 1, counted from 0");
    CHECK(dqlite_client_column_text(stmt, -1) == NULL, 1);
    CHECK(dqlite_client_column_name(stmt, 1) == NULL, 1);
    CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_DONE);
    FAILS(db, dqlite_client_column_type(stmt, 0), SQLITE_NULL);
    FAILS(db, dqlite_client_bind_int64(stmt, 1, 1), DQLITE_MISUSE);
    FAILS(db, dqlite_client_step(stmt), DQLITE_MISUSE);
    dqlite_client_finalize(stmt);
    end();
}

static void a_forked_process_cannot_use_the_client(void)
{
    dqlite_client_stmt *stmt;
    int i, status = -1;
    pid_t child;
    begin_with("fork");
    stmt = prepare(db, LARGE);
    CHECK(dqlite_client_bind_int64(stmt, 1, large_rows), DQLITE_OK);
    CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_ROW);
    child = fork();
    if (child == 0) {
        int code = dqlite_client_exec(db, "SELECT 1");
        if (dqlite_client_interrupt(db) != DQLITE_MISUSE)
            code = DQLITE_OK;
        dqlite_client_finalize(stmt);
        dqlite_client_close(db);
        /* The exit code by way of a shell, because valgrind would report the memory of the parent as lost. */
        execl("/bin/sh", "sh", "-c", code == DQLITE_MISUSE ? "exit 0" : "exit 1", (char *)NULL);
    }
    CHECK(waitpid(child, &status, 0) == child, 1);
    CHECK(status, 0);
    /* The parent can still read the other rows. */
    for (i = 1; dqlite_client_step(stmt) == DQLITE_CLIENT_ROW; i++)
        ;
    CHECK(i, large_rows);
    dqlite_client_finalize(stmt);
    CHECK(dqlite_client_exec(db, "SELECT 1"), DQLITE_OK);
    end();
}

static void a_reader_sees_the_writes_of_its_client_and_writes_nothing(void)
{
    const int64_t ages_ms[] = {0, 60000, DQLITE_CLIENT_ANY_AGE};
    dqlite_client *reader = NULL;
    begin_with("reader");
    for (int i = 0; i < 3; i++) {
        dqlite_client_close(reader);
        CHECK(dqlite_client_open_reader(db, ages_ms[i], &reader), DQLITE_OK);
        CHECK(dqlite_client_exec(db, "INSERT INTO t (x) VALUES (1)"), DQLITE_OK);
        CHECK(dqlite_client_exec(reader, "BEGIN"), DQLITE_OK);
        CHECK(number(reader, "SELECT count(*) FROM t"), i + 1);
        FAILS(reader, dqlite_client_exec(reader, "DELETE FROM t"), DQLITE_ERROR);
        CHECK(dqlite_client_errcode(reader), SQLITE_READONLY);
        CHECK(dqlite_client_exec(reader, "COMMIT"), DQLITE_OK);
    }
    dqlite_client_close(db);
    CHECK(number(reader, "SELECT count(*) FROM t"), 3);
    FAILS(reader, dqlite_client_open_reader(reader, 0, NULL), DQLITE_MISUSE);
    FAILS(reader, dqlite_client_open_reader(reader, -2, &db), DQLITE_MISUSE);
    CHECK(db == NULL, 1);
    dqlite_client_close(reader);
    end();
}

static void a_transaction_in_one_request_has_the_results_of_its_statements(void)
{
    dqlite_client_batch_item items[2];
    dqlite_client_stmt *select;
    int failed;
    begin_with("commit");
    memset(items, 0, sizeof items);
    items[0].stmt = prepare(db, "INSERT OR IGNORE INTO t VALUES (?, 'a')");
    items[0].expected_changes = 1;
    items[1].stmt = select = prepare(db, "SELECT max(id) FROM t");
    CHECK(dqlite_client_bind_int64(items[0].stmt, 1, 7), DQLITE_OK);
    CHECK(dqlite_client_commit(db, items, 2, &failed), DQLITE_OK);
    CHECK(failed, -1);
    CHECK(items[0].changes == 1 && items[0].last_insert_rowid == 7 && items[1].changes == 0, 1);
    CHECK(dqlite_client_last_insert_rowid(db), 7);
    CHECK(dqlite_client_step(select), DQLITE_CLIENT_ROW);
    CHECK(dqlite_client_column_int64(select, 0), 7);
    CHECK(dqlite_client_step(items[0].stmt), DQLITE_CLIENT_DONE);
    FAILS(db, dqlite_client_commit(db, items, 2, NULL), DQLITE_MISUSE);
    dqlite_client_reset(items[0].stmt);
    dqlite_client_reset(select);
    FAILS(db, dqlite_client_commit(db, items, 2, &failed), DQLITE_ERROR);
    CHECK(failed == 0 && dqlite_client_errcode(db) == SQLITE_CONSTRAINT, 1);

    CHECK(dqlite_client_bind_int64(items[0].stmt, 1, 8), DQLITE_OK);
    CHECK(dqlite_client_exec(db, "BEGIN"), DQLITE_OK);
    FAILS(db, dqlite_client_commit(db, items, 2, &failed), DQLITE_MISUSE);
    CHECK(dqlite_client_exec(db, "COMMIT"), DQLITE_OK);
    items[1].stmt = items[0].stmt;
    FAILS(db, dqlite_client_commit(db, items, 2, &failed), DQLITE_MISUSE);
    items[1].stmt = NULL;
    FAILS(db, dqlite_client_commit(db, items, 2, &failed), DQLITE_MISUSE);
    CHECK(failed, 1);
    FAILS(db, dqlite_client_commit(db, NULL, 2, &failed), DQLITE_MISUSE);
    FAILS(db, dqlite_client_commit(db, items, -1, &failed), DQLITE_MISUSE);
    CHECK(number(db, "SELECT count(*) FROM t"), 1);
    dqlite_client_finalize(items[0].stmt);
    dqlite_client_finalize(select);
    end();
}

static void *run_all(void *with_tls)
{
    RUN(values_of_all_types_return_as_they_were_bound);
    RUN(the_tables_about_the_node_can_be_read);
    RUN(a_statement_serves_again_after_a_reset);
    RUN(a_transaction_counts_as_a_whole_or_not_at_all);
    RUN(a_transaction_in_one_request_has_the_results_of_its_statements);
    RUN(a_reader_sees_the_writes_of_its_client_and_writes_nothing);
    RUN(several_statements_are_open_on_one_connection);
    RUN(values_are_not_changed_on_their_way);
    if (with_tls != NULL)
        RUN(a_client_of_an_encrypted_node_connects_as_the_node_does);
    RUN(errors_say_what_happened);
    RUN(another_thread_can_interrupt_a_call);
    RUN(a_wait_reports_each_commit_once);
    RUN(threads_write_with_a_client_each);
    RUN(every_handle_that_is_none_is_refused);
    RUN(wrong_arguments_are_refused);
    RUN(a_forked_process_cannot_use_the_client);
    return NULL;
}

/* In a thread, because what the Rust runtime keeps for each thread is never freed for the first one. */
int main(int argc, char **argv)
{
    pthread_t thread;
    checks_begin(argc, argv);
    if (argc > 4)
        large_rows = 2;
    pthread_create(&thread, NULL, run_all, argc == 4 ? argv : NULL);
    pthread_join(thread, NULL);
    return checks_end();
}
