/*
 * libcowsql.so.0: the functions of cowsql.h, which call those of dqlite.h.
 *
 * The Makefile links libdqlite.a into it and hides the symbols of that library. A dependency on
 * libdqlite.so.0 could be resolved by the C library, and would make Incus change together with LXD.
 */
#include <cowsql.h>
#include <dqlite.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>

/* Handles and lists are passed on as they are. */
#define NODE(n) ((dqlite_node *)(n))
#define SERVER(s) ((dqlite_server *)(s))
_Static_assert(sizeof(cowsql_node_info) == sizeof(dqlite_node_info), "cowsql_node_info");
_Static_assert(sizeof(cowsql_node_info_ext) == sizeof(dqlite_node_info_ext), "cowsql_node_info_ext");

/* ---- log lines ---- */

/* cowsql exports these two without declaring them in its header. */
COWSQL_API atomic_bool _cowsqlTracingEnabled;
COWSQL_API void cowsqlTracingMaybeEnable(bool enabled);

static void print_line(void *arg, int level, const char *target, const char *message,
                       const char *const *fields)
{
    (void)arg, (void)level;
    if (!_cowsqlTracingEnabled)
        return;
    flockfile(stderr);
    fprintf(stderr, "LIBCOWSQL %s: %s", target, message);
    for (; fields[0] != NULL; fields += 2)
        fprintf(stderr, " %s=%s", fields[0], fields[1]);
    fputc('\n', stderr);
    funlockfile(stderr);
}

static void start_printing(void)
{
    dqlite_set_log_func(DQLITE_LOG_DEBUG, print_line, NULL);
}

void cowsqlTracingMaybeEnable(bool enabled)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    if (getenv("LIBCOWSQL_TRACE") == NULL)
        return;
    _cowsqlTracingEnabled = enabled;
    pthread_once(&once, start_printing);
}

/* ---- functions that differ from those of dqlite.h ---- */

int cowsql_version_number(void)
{
    return COWSQL_VERSION_NUMBER;
}

int cowsql_node_create(cowsql_node_id id, const char *address, const char *dir, cowsql_node **n)
{
    int rc = dqlite_node_create(id, address, dir, (dqlite_node **)n);
    return rc == DQLITE_OK ? dqlite_node_set_snapshot_compression(NODE(*n), false) : rc;
}

int cowsql_node_start(cowsql_node *n)
{
    cowsqlTracingMaybeEnable(true);
    return dqlite_node_start(NODE(n));
}

int cowsql_server_start(cowsql_server *s)
{
    cowsqlTracingMaybeEnable(true);
    return dqlite_server_start(SERVER(s));
}

/* ---- functions that are passed on ---- */

cowsql_node_id cowsql_generate_node_id(const char *address)
{
    return dqlite_generate_node_id(address);
}

void cowsql_node_destroy(cowsql_node *n)
{
    dqlite_node_destroy(NODE(n));
}

const char *cowsql_node_errmsg(cowsql_node *n)
{
    return dqlite_node_errmsg(NODE(n));
}

int cowsql_node_set_bind_address(cowsql_node *n, const char *address)
{
    return dqlite_node_set_bind_address(NODE(n), address);
}

const char *cowsql_node_get_bind_address(cowsql_node *n)
{
    return dqlite_node_get_bind_address(NODE(n));
}

int cowsql_node_set_connect_func(cowsql_node *n, cowsql_connect_func f, void *arg)
{
    return dqlite_node_set_connect_func(NODE(n), f, arg);
}

int cowsql_node_set_network_latency(cowsql_node *n, unsigned long long nanoseconds)
{
    return dqlite_node_set_network_latency(NODE(n), nanoseconds);
}

int cowsql_node_set_network_latency_ms(cowsql_node *n, unsigned milliseconds)
{
    return dqlite_node_set_network_latency_ms(NODE(n), milliseconds);
}

int cowsql_node_set_failure_domain(cowsql_node *n, unsigned long long code)
{
    return dqlite_node_set_failure_domain(NODE(n), code);
}

int cowsql_node_set_snapshot_params(cowsql_node *n, unsigned threshold, unsigned trailing)
{
    return dqlite_node_set_snapshot_params(NODE(n), threshold, trailing);
}

int cowsql_node_set_block_size(cowsql_node *n, size_t size)
{
    return dqlite_node_set_block_size(NODE(n), size);
}

int cowsql_node_set_auto_recovery(cowsql_node *n, bool enabled)
{
    return dqlite_node_set_auto_recovery(NODE(n), enabled);
}

int cowsql_node_set_target_voters(cowsql_node *n, int voters)
{
    return dqlite_node_set_target_voters(NODE(n), voters);
}

int cowsql_node_set_target_standbys(cowsql_node *n, int standbys)
{
    return dqlite_node_set_target_standbys(NODE(n), standbys);
}

int cowsql_node_enable_role_management(cowsql_node *n)
{
    return dqlite_node_enable_role_management(NODE(n));
}

int cowsql_node_handover(cowsql_node *n)
{
    return dqlite_node_handover(NODE(n));
}

int cowsql_node_stop(cowsql_node *n)
{
    return dqlite_node_stop(NODE(n));
}

int cowsql_node_recover(cowsql_node *n, cowsql_node_info infos[], int count)
{
    return dqlite_node_recover(NODE(n), (dqlite_node_info *)infos, count);
}

int cowsql_node_recover_ext(cowsql_node *n, cowsql_node_info_ext infos[], int count)
{
    return dqlite_node_recover_ext(NODE(n), (dqlite_node_info_ext *)infos, count);
}

int cowsql_server_create(const char *dir, cowsql_server **s)
{
    return dqlite_server_create(dir, (dqlite_server **)s);
}

void cowsql_server_destroy(cowsql_server *s)
{
    dqlite_server_destroy(SERVER(s));
}

int cowsql_server_set_address(cowsql_server *s, const char *address)
{
    return dqlite_server_set_address(SERVER(s), address);
}

int cowsql_server_set_bind_address(cowsql_server *s, const char *address)
{
    return dqlite_server_set_bind_address(SERVER(s), address);
}

int cowsql_server_set_connect_func(cowsql_server *s, cowsql_connect_func f, void *arg)
{
    return dqlite_server_set_connect_func(SERVER(s), f, arg);
}

int cowsql_server_set_auto_bootstrap(cowsql_server *s, bool enabled)
{
    return dqlite_server_set_auto_bootstrap(SERVER(s), enabled);
}

int cowsql_server_set_auto_join(cowsql_server *s, const char *const *addresses, unsigned count)
{
    return dqlite_server_set_auto_join(SERVER(s), addresses, count);
}

cowsql_node_id cowsql_server_get_id(cowsql_server *s)
{
    return dqlite_server_get_id(SERVER(s));
}

int cowsql_server_handover(cowsql_server *s)
{
    return dqlite_server_handover(SERVER(s));
}

int cowsql_server_stop(cowsql_server *s)
{
    return dqlite_server_stop(SERVER(s));
}

int cowsql_vfs_init(sqlite3_vfs *vfs, const char *name)
{
    return dqlite_vfs_init(vfs, name);
}

void cowsql_vfs_close(sqlite3_vfs *vfs)
{
    dqlite_vfs_close(vfs);
}

int cowsql_vfs_poll(sqlite3_vfs *vfs, const char *file, cowsql_vfs_frame **frames, unsigned *n)
{
    return dqlite_vfs_poll(vfs, file, (dqlite_vfs_frame **)frames, n);
}

int cowsql_vfs_apply(sqlite3_vfs *vfs, const char *file, unsigned count, unsigned long *numbers, void *pages)
{
    return dqlite_vfs_apply(vfs, file, count, numbers, pages);
}

int cowsql_vfs_abort(sqlite3_vfs *vfs, const char *file)
{
    return dqlite_vfs_abort(vfs, file);
}

int cowsql_vfs_num_pages(sqlite3_vfs *vfs, const char *file, unsigned *count)
{
    return dqlite_vfs_num_pages(vfs, file, count);
}

int cowsql_vfs_snapshot(sqlite3_vfs *vfs, const char *file, void **data, size_t *size)
{
    return dqlite_vfs_snapshot(vfs, file, data, size);
}

int cowsql_vfs_shallow_snapshot(sqlite3_vfs *vfs, const char *file, struct cowsql_buffer buffers[],
                                unsigned count)
{
    return dqlite_vfs_shallow_snapshot(vfs, file, (dqlite_buffer *)buffers, count);
}

int cowsql_vfs_restore(sqlite3_vfs *vfs, const char *file, const void *data, size_t size)
{
    return dqlite_vfs_restore(vfs, file, data, size);
}
