/*
 * Log lines for a function of the program, and the functions for debuggers: log lines on and off, stacks.
 *
 *     tracing DIRECTORY ADDRESS OTHER_ADDRESS
 */
#include <dqlite_client.h>

#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "checks.h"

extern bool _dqliteTracingEnabled;
void dqliteTracingMaybeEnable(bool enabled);
void dqlite_print_crash_trace(int fd);
void dqlite_print_trace(int skip);

static int standard_error;

/* Standard error goes into a file, of which the tests look at the size. */
static void redirect(void)
{
    int fd = open(path("stderr"), O_CREAT | O_TRUNC | O_WRONLY | O_APPEND, 0600);
    CHECK(fd >= 0, 1);
    standard_error = dup(2);
    dup2(fd, 2);
    close(fd);
}

static void restore(void)
{
    dup2(standard_error, 2);
    close(standard_error);
}

static long long written(void)
{
    struct stat status;
    return fstat(2, &status) == 0 ? (long long)status.st_size : -1;
}

/* A life of a node gives log lines, of starting and stopping at least. */
static long long lines_of_a_life(bool enabled)
{
    long long before = written();
    dqlite_node *node = NULL;
    CHECK(dqlite_node_create(1, address, directory("life"), &node), DQLITE_OK);
    CHECK(dqlite_node_set_bind_address(node, address), DQLITE_OK);
    CHECK(dqlite_node_start(node), DQLITE_OK);
    dqliteTracingMaybeEnable(enabled);
    CHECK(dqlite_node_stop(node), DQLITE_OK);
    dqlite_node_destroy(node);
    return written() - before;
}

static void log_lines_can_be_turned_on_and_off(void)
{
    redirect();
    unsetenv("LIBDQLITE_TRACE");
    CHECK(lines_of_a_life(true), 0); /* the environment has not asked for them */
    CHECK(_dqliteTracingEnabled, 0);
    setenv("LIBDQLITE_TRACE", "1", 1);
    CHECK(lines_of_a_life(true) > 0, 1);
    CHECK(_dqliteTracingEnabled, 1);
    dqliteTracingMaybeEnable(false);
    CHECK(_dqliteTracingEnabled, 0);
    CHECK(lines_of_a_life(false), 0);
    _dqliteTracingEnabled = true; /* as a debugger does */
    CHECK(lines_of_a_life(true) > 0, 1);
    restore();
}

/* Numbers of the lines that the log function has got. The function waits for the gate. */
struct lines {
    pthread_mutex_t gate;
    int all, debug, started, connected, with_sql, with_value, dropped, nested_result;
};

static void count_line(void *arg, int level, const char *target, const char *message, const char *const *fields)
{
    struct lines *lines = arg;
    pthread_mutex_lock(&lines->gate);
    pthread_mutex_unlock(&lines->gate);
    lines->all += strncmp(target, "dqlite::", 8) == 0;
    lines->debug += level == DQLITE_LOG_DEBUG;
    lines->started += level == DQLITE_LOG_INFO && strstr(message, "can connect to") != NULL;
    lines->connected += strcmp(message, "a client has connected") == 0;
    lines->dropped += strstr(message, "lines were dropped") != NULL;
    for (; *fields != NULL; fields += 2) {
        lines->with_sql += strcmp(fields[0], "sql") == 0 && strcmp(fields[1], "SELECT ? WHERE ?") == 0;
        lines->with_value += strstr(fields[1], "secret") != NULL;
    }
    lines->nested_result = dqlite_set_log_func(0, NULL, NULL);
}

/* Runs a node and a client while the log function is blocked. */
static void log_requests(struct lines *lines, int level, int requests)
{
    dqlite_node *node;
    dqlite_client *db;
    memset(lines, 0, sizeof *lines);
    pthread_mutex_init(&lines->gate, NULL);
    pthread_mutex_lock(&lines->gate);
    CHECK(dqlite_set_log_func(level, count_line, lines), DQLITE_OK);
    node = start_node(directory("function"), address);
    CHECK(dqlite_node_set_slow_requests(node, 0, true), DQLITE_OK);
    CHECK(dqlite_client_open(address, "test", &db), DQLITE_OK);
    while (requests-- > 0)
        CHECK(dqlite_client_exec(db, "SELECT 'secret' WHERE 0"), DQLITE_OK);
    dqlite_client_close(db);
    CHECK(dqlite_node_stop(node), DQLITE_OK);
    dqlite_node_destroy(node);
    pthread_mutex_unlock(&lines->gate);
    CHECK(dqlite_set_log_func(0, NULL, NULL), DQLITE_OK);
}

static void a_function_gets_the_log_lines_and_delays_no_node(void)
{
    struct lines lines;
    CHECK(dqlite_set_log_func(5, count_line, &lines), DQLITE_MISUSE);
    log_requests(&lines, DQLITE_LOG_INFO, 1);
    CHECK(lines.started == 1 && lines.debug == 0 && lines.all > 1, 1);
    CHECK(lines.nested_result, DQLITE_MISUSE);
    log_requests(&lines, DQLITE_LOG_DEBUG, 1);
    CHECK(lines.connected > 0 && lines.with_sql > 0 && lines.with_value == 0 && lines.dropped == 0, 1);
    log_requests(&lines, DQLITE_LOG_DEBUG, 5000);
    CHECK(lines.with_sql > 0 && lines.with_sql < 5000 && lines.dropped == 1, 1);
}

static void there_is_no_crash_trace_and_a_stack_can_be_printed(void)
{
    char text[256] = "";
    int ends[2];
    long long before;
    CHECK(pipe(ends), 0);
    dqlite_print_crash_trace(ends[1]);
    dqlite_print_crash_trace(-1);
    close(ends[1]);
    CHECK(read(ends[0], text, sizeof text - 1) > 0, 1);
    CHECK(strncmp(text, "dqlite: no crash trace", 22), 0);
    close(ends[0]);
    redirect();
    before = written();
    dqlite_print_trace(0);
    CHECK(written() > before, 1);
    restore();
}

int main(int argc, char **argv)
{
    checks_begin(argc, argv);
    RUN(a_function_gets_the_log_lines_and_delays_no_node);
    RUN(log_lines_can_be_turned_on_and_off);
    RUN(there_is_no_crash_trace_and_a_stack_can_be_printed);
    return checks_end();
}
