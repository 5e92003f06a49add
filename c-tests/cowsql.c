/*
 * A program for cowsql, which prints what it finds out about the header and the library.
 *
 *     cowsql DIRECTORY ADDRESS
 *
 * cowsql.txt is its output with cowsql 1.15.8. It makes no call that crashes that library.
 */
#include <cowsql.h>

#include <glob.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "wire_client.h"

#define SHOW(value) printf("%s: %lld\n", #value, (long long)(value))
#define TIMEOUT_MS 30000

static const char *address;

/* The sizes of pointers differ between processors, so some layouts are printed as comparisons. */
static void declarations(void)
{
    SHOW(COWSQL_VERSION_MAJOR);
    SHOW(COWSQL_VERSION_MINOR);
    SHOW(COWSQL_VERSION_RELEASE);
    SHOW(COWSQL_VERSION_NUMBER);
    SHOW(cowsql_version_number());
    SHOW(COWSQL_ERROR);
    SHOW(COWSQL_MISUSE);
    SHOW(COWSQL_NOMEM);
    SHOW(COWSQL_NODE_INFO_EXT_SZ_ORIG);
    SHOW(sizeof(cowsql_node_id));
    SHOW(offsetof(struct cowsql_node_info, address));
    SHOW(sizeof(cowsql_node_info_ext));
    SHOW(offsetof(struct cowsql_node_info_ext, id));
    SHOW(offsetof(struct cowsql_node_info_ext, address));
    SHOW(offsetof(struct cowsql_node_info_ext, cowsql_role));
    SHOW(offsetof(struct cowsql_vfs_frame, data) == sizeof(long));
    SHOW(offsetof(struct cowsql_buffer, len) == sizeof(void *));
    SHOW(cowsql_generate_node_id(address) > 1);
}

static void failed_creation(void)
{
    cowsql_node *n = NULL;
    SHOW(cowsql_node_create(1, address, "absent", &n));
    SHOW(*cowsql_node_errmsg(n) != 0);
    cowsql_node_destroy(n);
    SHOW(strcmp(cowsql_node_errmsg(NULL), "node is NULL"));
}

static int refuse_connection(void *arg, const char *to, int *fd)
{
    (void)arg, (void)to, (void)fd;
    return 1;
}

static void settings(cowsql_node *n)
{
    SHOW(cowsql_node_set_bind_address(n, "no address"));
    SHOW(cowsql_node_set_connect_func(n, refuse_connection, NULL));
    SHOW(cowsql_node_set_network_latency(n, 999999));
    SHOW(cowsql_node_set_network_latency(n, 3600000000001));
    SHOW(cowsql_node_set_network_latency(n, 20000000));
    SHOW(cowsql_node_set_network_latency_ms(n, 0));
    SHOW(cowsql_node_set_network_latency_ms(n, 3600001));
    SHOW(cowsql_node_set_network_latency_ms(n, 20));
    SHOW(cowsql_node_set_failure_domain(n, 7));
    SHOW(cowsql_node_set_snapshot_params(n, 2, 3));
    SHOW(cowsql_node_set_snapshot_params(n, 9, 8));
    SHOW(cowsql_node_set_snapshot_params(n, 4, 4));
    SHOW(cowsql_node_set_block_size(n, 1000));
    SHOW(cowsql_node_set_block_size(n, 4096));
    SHOW(cowsql_node_set_auto_recovery(n, true));
    SHOW(cowsql_node_set_target_voters(n, 3));
    SHOW(cowsql_node_set_target_standbys(n, 1));
}

static void write_rows(int count)
{
    struct wire_client client;
    SHOW(wire_connect(&client, address, TIMEOUT_MS));
    SHOW(wire_wait_for_leader(&client, TIMEOUT_MS));
    SHOW(wire_open(&client, "test"));
    SHOW(wire_exec(&client, "CREATE TABLE IF NOT EXISTS t (n)"));
    for (int row = 0; row < count; row++)
        if (wire_exec(&client, "INSERT INTO t VALUES (zeroblob(1000))") != WIRE_OK)
            puts(client.error);
    SHOW(wire_query(&client, "SELECT n FROM t", NULL, NULL));
    SHOW(client.row_count);
    wire_close(&client);
}

/* A snapshot that is being replaced may be gone before it is opened. */
static bool first_snapshot_is_lz4(void)
{
    for (int waited_ms = 0; waited_ms < TIMEOUT_MS; waited_ms += 10, usleep(10000)) {
        glob_t found;
        char magic[4];
        bool exists = glob("node/snapshot-*[0-9]", 0, NULL, &found) == 0;
        FILE *file = exists ? fopen(found.gl_pathv[0], "r") : NULL;
        size_t size = file == NULL ? 0 : fread(magic, 1, sizeof magic, file);
        globfree(&found);
        if (file != NULL)
            fclose(file);
        if (size == sizeof magic)
            return memcmp(magic, "\x04\x22\x4d\x18", size) == 0;
    }
    exit(1);
}

static void node(void)
{
    cowsql_node *n;
    mkdir("node", 0700);
    SHOW(cowsql_node_create(1, address, "node", &n));
    SHOW(cowsql_node_get_bind_address(n) == NULL);
    settings(n);
    SHOW(cowsql_node_enable_role_management(n));
    SHOW(cowsql_node_set_bind_address(n, address));
    SHOW(strcmp(cowsql_node_get_bind_address(n), address));
    SHOW(cowsql_node_start(n));
    settings(n);
    write_rows(20);
    SHOW(first_snapshot_is_lz4());
    SHOW(cowsql_node_handover(n) != 0);
    SHOW(cowsql_node_stop(n));
    cowsql_node_destroy(n);
}

static void recovery(void)
{
    cowsql_node *n;
    cowsql_node_info info = {1, address};
    cowsql_node_info_ext ext = {sizeof ext, 1, (uintptr_t)address, 0}, too_small = {24, 1, ext.address, 0};
    SHOW(cowsql_node_create(1, address, "node", &n));
    SHOW(cowsql_node_recover_ext(n, &too_small, 1));
    SHOW(cowsql_node_recover_ext(n, &ext, 1));
    cowsql_node_destroy(n);
    SHOW(cowsql_node_create(1, address, "node", &n));
    SHOW(cowsql_node_recover(n, &info, 1));
    cowsql_node_destroy(n);
    SHOW(cowsql_node_create(1, address, "node", &n));
    SHOW(cowsql_node_set_bind_address(n, address));
    SHOW(cowsql_node_start(n));
    write_rows(1);
    SHOW(cowsql_node_stop(n));
    cowsql_node_destroy(n);
}

static void server(void)
{
    cowsql_server *s;
    mkdir("server", 0700);
    SHOW(cowsql_server_create("server", &s));
    SHOW(cowsql_server_get_id(s));
    SHOW(cowsql_server_stop(s));
    SHOW(cowsql_server_set_address(s, address));
    SHOW(cowsql_server_set_bind_address(s, address));
    SHOW(cowsql_server_set_auto_bootstrap(s, true));
    SHOW(cowsql_server_start(s));
    SHOW(cowsql_server_start(s));
    SHOW(cowsql_server_get_id(s));
    write_rows(1);
    SHOW(cowsql_server_stop(s));
    cowsql_server_destroy(s);
}

int main(int argc, char **argv)
{
    if (argc != 3 || chdir(argv[1]) != 0)
        return 2;
    address = argv[2];
    signal(SIGPIPE, SIG_IGN);
    setvbuf(stdout, NULL, _IOLBF, 0);
    declarations();
    failed_creation();
    node();
    recovery();
    server();
    return 0;
}
