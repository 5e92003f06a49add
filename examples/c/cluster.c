/* One node of a cluster of three. README.md has the commands. */
#include <dqlite_client.h>
#include <signal.h>
#include <stdio.h>

int main(int argc, char **argv)
{
    const char *all[] = {"127.0.0.1:9001", "127.0.0.1:9002", "127.0.0.1:9003"};
    sigset_t stop;
    sigemptyset(&stop);
    sigaddset(&stop, SIGINT);
    sigaddset(&stop, SIGTERM);
    sigprocmask(SIG_BLOCK, &stop, NULL);

    dqlite_server *node;
    if (argc != 3 || dqlite_server_create(argv[1], &node) != DQLITE_OK) {
        fputs("usage: cluster DIRECTORY ADDRESS\n", stderr);
        return 2;
    }
    dqlite_server_set_address(node, argv[2]);
    dqlite_server_set_cluster(node, all, 3);
    if (dqlite_server_start(node) != DQLITE_OK) {
        fprintf(stderr, "%s\n", dqlite_server_errmsg(node));
        return 1;
    }

    dqlite_client *db;
    int rc = dqlite_client_open(argv[2], "app", &db);
    if (rc == DQLITE_OK)
        rc = dqlite_client_exec(db, "CREATE TABLE IF NOT EXISTS starts (at TEXT);"
                                    "INSERT INTO starts VALUES (datetime())");
    fprintf(stderr, "%s\n", rc == DQLITE_OK ? "stored a row" : dqlite_client_errmsg(db));
    dqlite_client_close(db);

    sigwait(&stop, &(int){0});
    dqlite_server_handover(node);
    dqlite_server_stop(node);
    dqlite_server_destroy(node);
    return rc;
}
