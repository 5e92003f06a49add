/*
 * A panic ends a call or a node, and not the program. For the static library: the program is linked with
 * --wrap=clock_gettime, and Rust's standard library panics when that function fails.
 *
 *     panics DIRECTORY ADDRESS OTHER_ADDRESS
 */
#include "checks.h"

#include <errno.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

/* The name of the thread for which the clock fails, once. */
static const char *_Atomic victim;

int __real_clock_gettime(clockid_t clock, struct timespec *time);

int __wrap_clock_gettime(clockid_t clock, struct timespec *time)
{
    const char *wanted = victim;
    char name[16] = "";
    if (wanted != NULL && prctl(PR_GET_NAME, name) == 0 && strcmp(name, wanted) == 0) {
        victim = NULL;
        errno = EINVAL;
        return -1;
    }
    return __real_clock_gettime(clock, time);
}

static void a_panic_of_the_raft_thread_fences_the_node(void)
{
    dqlite_node *node = start_node(directory("fenced"), address);
    victim = "dqlite/raft";
    while (victim != NULL)
        usleep(1000);
    CHECK(dqlite_node_stop(node), DQLITE_ERROR);
    CHECK(strstr(dqlite_node_errmsg(node), "internal error on thread") != NULL, 1);
    dqlite_node_destroy(node);
}

static void a_panic_in_a_call_is_its_error(void)
{
    dqlite_node *node;
    CHECK(dqlite_node_create(1, other_address, directory("refused"), &node), DQLITE_OK);
    CHECK(dqlite_node_set_bind_address(node, other_address), DQLITE_OK);
    /* This thread passes its panic on to the caller, so both stacks are unwound. */
    victim = "dqlite/start";
    CHECK(dqlite_node_start(node), DQLITE_ERROR);
    CHECK(strstr(dqlite_node_errmsg(node), "internal error") != NULL, 1);
    dqlite_node_destroy(node);
}

int main(int argc, char **argv)
{
    checks_begin(argc, argv);
    /* Without the search for leaks of RUN: the clock may fail inside the runtime, which then leaves tasks. */
    a_panic_of_the_raft_thread_fences_the_node();
    a_panic_in_a_call_is_its_error();
    return checks_end();
}
