/*
 * A program that forks while it uses clients. Not for valgrind: a child cannot free what the threads of its parent
 * had allocated. The node runs in a process of its own.
 */
#include <dqlite_client.h>

#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "checks.h"

enum { THREADS = 2, FORKS = 100, PATIENCE_S = 60 };

static atomic_int is_over;
static dqlite_client *shared;

/* Holds the locks of the table of handles, and those of a client with an error, as often as it can. */
static void *use_clients(void *unused)
{
    while (!is_over) {
        dqlite_client *client;
        int i;
        dqlite_client_open(address, "forks", &client);
        for (i = 0; i < 200; i++) {
            dqlite_client_exec(shared, NULL);
            dqlite_client_errmsg(shared);
        }
        dqlite_client_close(client);
    }
    return unused;
}

static int work_as_a_child(void)
{
    dqlite_client *own;
    alarm(PATIENCE_S);
    if (dqlite_client_exec(shared, "SELECT 1") != DQLITE_MISUSE || !strstr(dqlite_client_errmsg(shared), "fork"))
        return 1;
    dqlite_client_close(shared);
    if (dqlite_client_open(address, "forks", &own) != DQLITE_OK || dqlite_client_exec(own, "SELECT 1") != DQLITE_OK)
        return 2;
    dqlite_client_close(own);
    return 0;
}

static void children_work_whatever_the_threads_of_their_parent_do(void)
{
    pthread_t threads[THREADS];
    int i, status = 0;
    CHECK(dqlite_client_open(address, "forks", &shared), DQLITE_OK);
    CHECK(dqlite_client_exec(shared, "SELECT 1"), DQLITE_OK);
    for (i = 0; i < THREADS; i++)
        pthread_create(&threads[i], NULL, use_clients, NULL);
    for (i = 0; i < FORKS && status == 0; i++) {
        pid_t child = fork();
        if (child == 0)
            _exit(work_as_a_child());
        CHECK(waitpid(child, &status, 0), child);
        CHECK(status, 0);
    }
    is_over = 1;
    for (i = 0; i < THREADS; i++)
        pthread_join(threads[i], NULL);
    CHECK(dqlite_client_exec(shared, "SELECT 1"), DQLITE_OK);
    dqlite_client_close(shared);
}

static void a_child_does_not_keep_the_transaction_of_a_closed_client_open(void)
{
    dqlite_client *client;
    pid_t child;
    CHECK(dqlite_client_open(address, "forks", &client), DQLITE_OK);
    CHECK(dqlite_client_exec(client, "BEGIN"), DQLITE_OK);
    CHECK(dqlite_client_exec(client, "CREATE TABLE t (n)"), DQLITE_OK);
    child = fork();
    if (child == 0) {
        sleep(PATIENCE_S);
        _exit(0);
    }
    dqlite_client_close(client);
    CHECK(dqlite_client_open(address, "forks", &client), DQLITE_OK);
    CHECK(dqlite_client_exec(client, "CREATE TABLE t (n)"), DQLITE_OK);
    dqlite_client_close(client);
    kill(child, SIGKILL);
    waitpid(child, NULL, 0);
}

int main(int argc, char **argv)
{
    const char *data;
    pid_t server;
    checks_begin(argc, argv);
    data = directory("forks");
    server = fork();
    if (server == 0) {
        start_node(data, address);
        sleep(5 * PATIENCE_S);
        _exit(0);
    }
    RUN(children_work_whatever_the_threads_of_their_parent_do);
    RUN(a_child_does_not_keep_the_transaction_of_a_closed_client_open);
    kill(server, SIGKILL);
    waitpid(server, NULL, 0);
    return checks_end();
}
