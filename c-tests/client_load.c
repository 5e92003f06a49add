/*
 * Load of the C client for rust_client.py, which kills, pauses and replaces the leaders meanwhile.
 *
 *     client_load load|count 0 SEED ADDRESS...
 *
 * Threads insert numbers that are used once, and note what the client says about each of them, until the
 * input ends. Then the program compares this with the tables: a committed number is there once, one that was
 * not committed is missing, and no number is there twice. Reads must not fail.
 *
 * With "count", threads increment counters instead. No increment may fail, and each counter must equal the
 * number of its increments.
 */
#include <dqlite_client.h>

#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { THREADS = 9, WRITERS = 16, KINDS = 3, NUMBERS_MAX = 1 << 20, PAUSE_NS = 1000000 };

#define NEWEST "SELECT ifnull(max(rowid), 0) FROM single"
#define TABLES "CREATE TABLE single (n); CREATE TABLE first (n); CREATE TABLE second (n)"
#define COUNTERS "CREATE TABLE counters (writer, n)"

static char addresses[1024];
static atomic_int next_number, over, reads, increments;
/* The code of the call that inserted each number. */
static int codes[NUMBERS_MAX];
static unsigned char found[NUMBERS_MAX][2];

static void check(int worked, const char *what, dqlite_client *client)
{
    if (!worked) {
        fprintf(stderr, "client_load: %s: %s\n", what, dqlite_client_errmsg(client));
        exit(1);
    }
}

static dqlite_client *open_client(void)
{
    dqlite_client *client;
    check(dqlite_client_open(addresses, "test.db", &client) == DQLITE_OK, "open", client);
    return client;
}

static int insert(dqlite_client *client, const char *table, int number)
{
    char sql[100];
    snprintf(sql, sizeof sql, "INSERT INTO %s VALUES (%d)", table, number);
    return dqlite_client_exec(client, sql);
}

static int insert_both(dqlite_client *client, int number)
{
    int rc = dqlite_client_exec(client, "BEGIN");
    if (rc != DQLITE_OK)
        return rc;
    rc = insert(client, "first", number);
    if (rc == DQLITE_OK)
        rc = insert(client, "second", number);
    if (rc == DQLITE_OK)
        return dqlite_client_exec(client, "COMMIT");
    dqlite_client_exec(client, "ROLLBACK");
    return rc;
}

static void read_newest(dqlite_client *client, dqlite_client_stmt *stmt, int64_t *last)
{
    int64_t newest;
    check(dqlite_client_step(stmt) == DQLITE_CLIENT_ROW, "read", client);
    newest = dqlite_client_column_int64(stmt, 0);
    check(newest >= *last, "a read went back in time", client);
    *last = newest;
    check(dqlite_client_reset(stmt) == DQLITE_OK, "reset", client);
    reads++;
}

static void *work(void *arg)
{
    int kind = (int)(intptr_t)arg % KINDS;
    struct timespec pause = {0, PAUSE_NS};
    dqlite_client *client = open_client();
    dqlite_client_stmt *stmt;
    int64_t last = 0;
    check(dqlite_client_prepare(client, NEWEST, &stmt) == DQLITE_OK, "prepare", client);
    while (!over) {
        int number = kind == 0 ? 0 : next_number++, rc;
        check(number < NUMBERS_MAX, "too many numbers", client);
        if (kind == 0) {
            read_newest(client, stmt, &last);
        } else {
            rc = kind == 1 ? insert(client, "single", number) : insert_both(client, number);
            check(rc != DQLITE_ERROR && rc != DQLITE_MISUSE, "write", client);
            codes[number] = rc;
        }
        nanosleep(&pause, NULL);
    }
    dqlite_client_finalize(stmt);
    dqlite_client_close(client);
    return NULL;
}

static void *increment(void *arg)
{
    int writer = (int)(intptr_t)arg, acknowledged = 0;
    dqlite_client *client = open_client();
    dqlite_client_stmt *stmt;
    char sql[100];
    snprintf(sql, sizeof sql, "INSERT INTO counters (rowid, writer, n) VALUES (%d, %d, 0)", writer + 1, writer);
    check(dqlite_client_exec(client, sql) == DQLITE_OK, sql, client);
    snprintf(sql, sizeof sql, "UPDATE counters SET n = n + 1 WHERE writer = %d", writer);
    for (; !over; acknowledged++) {
        check(dqlite_client_exec(client, sql) == DQLITE_OK, sql, client);
        check(dqlite_client_changes(client) == 1, "wrong number of changes", client);
        check(dqlite_client_last_insert_rowid(client) == writer + 1, "wrong row id", client);
    }
    snprintf(sql, sizeof sql, "SELECT n FROM counters WHERE writer = %d", writer);
    check(dqlite_client_prepare(client, sql, &stmt) == DQLITE_OK, sql, client);
    check(dqlite_client_step(stmt) == DQLITE_CLIENT_ROW, sql, client);
    check(dqlite_client_column_int64(stmt, 0) == acknowledged, "wrong counter", client);
    increments += acknowledged;
    dqlite_client_finalize(stmt);
    dqlite_client_close(client);
    return NULL;
}

static void count_numbers(dqlite_client *client, const char *sql, int table)
{
    dqlite_client_stmt *stmt;
    int rc;
    check(dqlite_client_prepare(client, sql, &stmt) == DQLITE_OK, sql, client);
    while ((rc = dqlite_client_step(stmt)) == DQLITE_CLIENT_ROW)
        found[dqlite_client_column_int64(stmt, 0)][table]++;
    check(rc == DQLITE_CLIENT_DONE, sql, client);
    dqlite_client_finalize(stmt);
}

static void audit(dqlite_client *client)
{
    int writes[3] = {0, 0, 0}, there[3] = {0, 0, 0}, number;
    const char *names[3] = {"committed", "not committed", "unknown"};
    count_numbers(client, "SELECT n FROM single UNION ALL SELECT n FROM first", 0);
    count_numbers(client, "SELECT n FROM single UNION ALL SELECT n FROM second", 1);
    for (number = 0; number < next_number; number++) {
        int code = codes[number], count = found[number][0];
        int kind = code == DQLITE_OK ? 0 : code == DQLITE_CLIENT_NOT_COMMITTED ? 1 : 2;
        int is_wrong = (kind == 0 && count == 0) || (kind == 1 && count == 1);
        if (is_wrong || count != found[number][1] || count > 1) {
            fprintf(stderr, "client_load: number %d is %s, and there %d times\n", number, names[kind], count);
            exit(1);
        }
        writes[kind]++;
        there[kind] += count;
    }
    printf("%d reads without an error\n", reads);
    for (number = 0; number < 3; number++)
        printf("%s: %d writes, %d are in the database\n", names[number], writes[number], there[number]);
}

int main(int argc, char **argv)
{
    pthread_t threads[WRITERS];
    int counts = strcmp(argv[1], "count") == 0, started = counts ? WRITERS : THREADS;
    dqlite_client *client;
    char input[64];
    intptr_t i;
    for (i = 4; i < argc; i++)
        snprintf(addresses + strlen(addresses), sizeof addresses - strlen(addresses), "%s,", argv[i]);
    client = open_client();
    check(dqlite_client_exec(client, counts ? COUNTERS : TABLES) == DQLITE_OK, "create", client);
    for (i = 0; i < started; i++)
        pthread_create(&threads[i], NULL, counts ? increment : work, (void *)i);
    printf("ready\n");
    fflush(stdout);
    while (read(STDIN_FILENO, input, sizeof input) > 0)
        ;
    over = 1;
    for (i = 0; i < started; i++)
        pthread_join(threads[i], NULL);
    if (counts)
        printf("%d increments without an error, and the counters are right\n", increments);
    else
        audit(client);
    dqlite_client_close(client);
    return 0;
}
