/*
 * A host program: runs one dqlite node inside itself and executes the SQL lines that it reads.
 *
 *     host ADDRESS DIRECTORY < statements.sql
 *
 * It prints "ready" when the node serves clients, then the rows or "ok" for every line, and stops the node
 * cleanly at the end of its input. Other clients can use the node at the same time. Exit code 0 if everything
 * worked.
 */
#include <dqlite_client.h>

#include <stdio.h>
#include <string.h>
#include <sys/stat.h>

static void print_row(dqlite_client_stmt *stmt)
{
    int i;
    for (i = 0; i < dqlite_client_column_count(stmt); i++) {
        const char *text = dqlite_client_column_text(stmt, i);
        printf("%s%s", i > 0 ? "|" : "", text != NULL ? text : "NULL");
    }
    printf("\n");
}

/* Returns whether it worked. */
static int run_line(dqlite_client *client, const char *sql)
{
    dqlite_client_stmt *stmt;
    int rows = 0;
    int rc = dqlite_client_prepare(client, sql, &stmt);
    if (rc == DQLITE_OK) {
        while ((rc = dqlite_client_step(stmt)) == DQLITE_CLIENT_ROW) {
            print_row(stmt);
            rows++;
        }
        dqlite_client_finalize(stmt);
    }
    if (rc != DQLITE_CLIENT_DONE)
        printf("error: %s\n", dqlite_client_errmsg(client));
    else if (rows == 0)
        printf("ok\n");
    return rc == DQLITE_CLIENT_DONE;
}

static int run_lines(dqlite_node *node)
{
    static char line[1 << 16];
    dqlite_client *client;
    int worked = dqlite_client_open_node(node, "demo", &client) == DQLITE_OK;
    while (fgets(line, sizeof line, stdin) != NULL) {
        line[strcspn(line, "\r\n")] = '\0';
        if (line[0] != '\0')
            worked &= run_line(client, line);
    }
    dqlite_client_close(client);
    return worked;
}

int main(int argc, char **argv)
{
    dqlite_node *node = NULL;
    int rc, worked = 0;
    if (argc != 3) {
        fprintf(stderr, "usage: host ADDRESS DIRECTORY < statements.sql\n");
        return 2;
    }
    setvbuf(stdout, NULL, _IOLBF, 0);
    mkdir(argv[2], 0755);

    rc = dqlite_node_create(1, argv[1], argv[2], &node);
    if (rc == DQLITE_OK)
        rc = dqlite_node_set_bind_address(node, argv[1]);
    if (rc == DQLITE_OK)
        rc = dqlite_node_start(node);
    if (rc == DQLITE_OK) {
        printf("ready\n");
        worked = run_lines(node);
        rc = dqlite_node_stop(node);
    }
    if (rc != DQLITE_OK)
        fprintf(stderr, "host: error %d: %s\n", rc, dqlite_node_errmsg(node));
    dqlite_node_destroy(node);
    return !worked || rc != DQLITE_OK;
}
