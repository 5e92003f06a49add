/*
 * A node ends, and frees its directory, even if the clock fails meanwhile. This program replaces
 * clock_gettime, and Rust's standard library panics when that function fails.
 *
 *     failing_clock DIRECTORY ADDRESS OTHER_ADDRESS
 */
#include "checks.h"

#include <errno.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* The name of the thread for which the clock fails, once, after so many good readings. */
static const char *_Atomic victim;
static atomic_int good_readings;

int clock_gettime(clockid_t clock, struct timespec *time)
{
    const char *wanted = victim;
    char name[16] = "";
    if (wanted != NULL && prctl(PR_GET_NAME, name) == 0 && strcmp(name, wanted) == 0 && good_readings-- == 0) {
        errno = EINVAL;
        return -1;
    }
    return (int)syscall(SYS_clock_gettime, clock, time);
}

/* Starts and destroys a node. The start shows that the node before it has freed directory and address. */
static void destroy_with_failure(const char *data_dir, const char *thread, int readings)
{
    struct wire_client client;
    dqlite_node *node = start_node(data_dir, address);
    connect_client(&client, address);
    CHECK(query_integer(&client, "SELECT 7"), 7);
    wire_close(&client);
    good_readings = readings;
    victim = thread;
    dqlite_node_destroy(node);
    victim = NULL;
    CHECK(good_readings < 0, 1);
}

int main(int argc, char **argv)
{
    checks_begin(argc, argv);
    const char *data_dir = directory("node");
    prctl(PR_SET_NAME, "caller");
    /* The caller reads the clock three times for page clients, and then to wait for the stop. */
    for (int readings = 0; readings < 4; readings++)
        destroy_with_failure(data_dir, "caller", readings);
    destroy_with_failure(data_dir, "dqlite/stop", 0);
    dqlite_node_destroy(start_node(data_dir, address));
    return checks_end();
}
