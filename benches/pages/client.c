/*
 * One client of pages.py. It runs the same statements with SQLite, on a file or through the extension, or
 * with the client of dqlite_client.h. Every answer is checked.
 *
 *     client sqlite URI EXTENSION WORKLOAD ROWS PERIOD_US
 *     client wire ADDRESSES DATABASE WORKLOAD ROWS PERIOD_US
 *     client copy ADDRESS DATABASE read ROWS PERIOD_US       linearizable reads on that node, leader or not
 *
 * WORKLOAD is fill, read, scan, cold (one scan, without a warm-up) or write. An operation begins every
 * PERIOD_US, or with 0 at once. The client warms up, prints "ready", reads the seconds to run from its input,
 * and runs that long or until SIGTERM. Then it prints the operations per second, and of the time of a write
 * the median, the second longest and the longest in milliseconds.
 */
#include <dqlite_client.h>

#include <signal.h>
#include <sqlite3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#include "../../c-tests/wire_client.h"

enum { VALUE_SIZE = 100, WRITES_MAX = 1 << 20, CALLS_PER_CLOCK = 64 };
enum workload { FILL, READ, SCAN, COLD, WRITE, WORKLOADS };

static const char *const NAMES[WORKLOADS] = {"fill", "read", "scan", "cold", "write"};
static const char *const TEXTS[WORKLOADS] = {
    ("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) "
     "INSERT INTO rows SELECT i, printf('%100d', i) FROM n"),
    "SELECT length(value) FROM rows WHERE id = ?",
    "SELECT sum(length(value)) FROM rows WHERE id <= ?",
    "SELECT sum(length(value)) FROM rows WHERE id <= ?",
    "UPDATE rows SET value = printf('%100d', random()) WHERE id = ?",
};
static const char SCHEMA[] = "CREATE TABLE rows (id INTEGER PRIMARY KEY, value TEXT)";

static sqlite3 *local;
static sqlite3_stmt *local_statement;
static dqlite_client *remote;
static dqlite_client_stmt *remote_statement;
static struct wire_client copy = {.fd = -1};
static uint32_t copy_statement;
static volatile sig_atomic_t is_stopped;
static double write_times[WRITES_MAX];

static double now_s(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

static void expect(int worked)
{
    if (!worked) {
        const char *text = remote ? dqlite_client_errmsg(remote) : local ? sqlite3_errmsg(local) : copy.error;
        fprintf(stderr, "client: %s\n", text);
        exit(1);
    }
}

static void stop(int number)
{
    is_stopped = number;
}

static int compare(const void *one, const void *other)
{
    double a = *(const double *)one, b = *(const double *)other;
    return (a > b) - (a < b);
}

static void open_local(const char *uri, const char *extension, enum workload workload)
{
    expect(sqlite3_open(":memory:", &local) == SQLITE_OK);
    expect(sqlite3_enable_load_extension(local, 1) == SQLITE_OK);
    expect(sqlite3_load_extension(local, extension, NULL, NULL) == SQLITE_OK);
    sqlite3_close(local);
    int flags = SQLITE_OPEN_READWRITE | SQLITE_OPEN_CREATE | SQLITE_OPEN_URI;
    expect(sqlite3_open_v2(uri, &local, flags, NULL) == SQLITE_OK);
    sqlite3_busy_timeout(local, 30000);
    expect(sqlite3_exec(local, "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL", 0, 0, 0) == SQLITE_OK);
    expect(workload != FILL || sqlite3_exec(local, SCHEMA, 0, 0, 0) == SQLITE_OK);
    expect(sqlite3_prepare_v2(local, TEXTS[workload], -1, &local_statement, NULL) == SQLITE_OK);
}

static void open_remote(const char *addresses, const char *database, enum workload workload)
{
    expect(dqlite_client_open(addresses, database, &remote) == DQLITE_OK);
    expect(workload != FILL || dqlite_client_exec(remote, SCHEMA) == DQLITE_OK);
    expect(dqlite_client_prepare(remote, TEXTS[workload], &remote_statement) == DQLITE_OK);
}

/* Sends the request LOCAL itself, so that it stays with this node. The name has at most 7 bytes. */
static void open_copy(const char *address, const char *database, enum workload workload)
{
    unsigned char request[40] = {4, 0, 0, 0, 16, 0, 0, 0, 0, 0, 0, 'l', 'a', 'c', 'o', 'l'}, empty[16];
    snprintf((char *)request + 32, 8, "%s", database);
    expect(wire_connect(&copy, address, 30000) == WIRE_OK);
    expect(write(copy.fd, request, sizeof request) == sizeof request);
    expect(recv(copy.fd, empty, sizeof empty, MSG_WAITALL) == sizeof empty && empty[4] == 8);
    expect(wire_open(&copy, database) == WIRE_OK);
    expect(wire_prepare(&copy, TEXTS[workload], &copy_statement) == WIRE_OK);
}

static void take_row(void *value, size_t count, const char *const *columns, const struct wire_value *values)
{
    (void)columns;
    *(int64_t *)value = count == 1 ? values[0].integer : 0;
}

/* Executes the statement. Returns the value of its row, or the number of rows that it has changed. */
static int64_t execute(int64_t parameter, int has_row)
{
    int64_t value = 0;
    if (copy.fd >= 0) {
        expect(wire_query_prepared(&copy, copy_statement, 1, &parameter, take_row, &value) == WIRE_OK);
        return value;
    }
    if (remote) {
        expect(dqlite_client_bind_int64(remote_statement, 1, parameter) == DQLITE_OK);
        if (has_row) {
            expect(dqlite_client_step(remote_statement) == DQLITE_CLIENT_ROW);
            value = dqlite_client_column_int64(remote_statement, 0);
        }
        expect(dqlite_client_step(remote_statement) == DQLITE_CLIENT_DONE);
        expect(dqlite_client_reset(remote_statement) == DQLITE_OK);
        return has_row ? value : dqlite_client_changes(remote);
    }
    sqlite3_bind_int64(local_statement, 1, parameter);
    if (has_row) {
        expect(sqlite3_step(local_statement) == SQLITE_ROW);
        value = sqlite3_column_int64(local_statement, 0);
    }
    expect(sqlite3_step(local_statement) == SQLITE_DONE);
    sqlite3_reset(local_statement);
    return has_row ? value : sqlite3_changes(local);
}

static void operate(enum workload workload, int64_t rows)
{
    if (workload == READ)
        expect(execute(random() % rows + 1, 1) == VALUE_SIZE);
    else if (workload == WRITE)
        expect(execute(random() % rows + 1, 0) == 1);
    else
        expect(execute(rows, workload != FILL) == (workload == FILL ? rows : rows * VALUE_SIZE));
}

static void measure(enum workload workload, int64_t rows, double period_s, double seconds)
{
    int batch = workload == READ && period_s == 0 ? CALLS_PER_CLOCK : 1;
    double begin = now_s(), now = begin, due = begin;
    size_t count = 0, writes = 0;
    do {
        double start = now;
        for (int i = 0; i < batch; i++, count++)
            operate(workload, rows);
        now = now_s();
        if (workload == WRITE && writes < WRITES_MAX)
            write_times[writes++] = (now - start) * 1e3;
        due += period_s;
        if (due > now) {
            usleep((useconds_t)((due - now) * 1e6));
            now = now_s();
        } else {
            due = now;
        }
    } while (now < begin + seconds && !is_stopped && workload != FILL && workload != COLD);
    qsort(write_times, writes, sizeof *write_times, compare);
    printf("%f %f %f %f\n", (double)count / (now - begin), write_times[writes / 2],
           write_times[writes > 1 ? writes - 2 : 0], write_times[writes > 0 ? writes - 1 : 0]);
}

int main(int argc, char **argv)
{
    enum workload workload = FILL;
    while (argc == 7 && workload < WORKLOADS && strcmp(argv[4], NAMES[workload]) != 0)
        workload++;
    if (argc != 7 || workload == WORKLOADS) {
        fprintf(stderr, "usage: see the top of benches/pages/client.c\n");
        return 2;
    }
    int64_t rows = atoll(argv[5]);
    srandom((unsigned)getpid());
    signal(SIGTERM, stop);
    if (strcmp(argv[1], "copy") == 0)
        open_copy(argv[2], argv[3], workload);
    else
        (strcmp(argv[1], "wire") == 0 ? open_remote : open_local)(argv[2], argv[3], workload);
    if (local && workload == READ)
        expect(sqlite3_exec(local, "SELECT sum(length(value)) FROM rows", 0, 0, 0) == SQLITE_OK);
    int warm_up = workload == READ ? 200 : workload == SCAN || workload == WRITE ? 2 : 0;
    while (warm_up-- > 0)
        operate(workload, rows);
    printf("ready\n");
    fflush(stdout);
    double seconds;
    if (scanf("%lf", &seconds) == 1)
        measure(workload, rows, atof(argv[6]) / 1e6, seconds);
    sqlite3_finalize(local_statement);
    sqlite3_close(local);
    if (remote) {
        dqlite_client_finalize(remote_statement);
        dqlite_client_close(remote);
    }
    return 0;
}
