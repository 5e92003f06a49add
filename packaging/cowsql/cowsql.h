/*
 * The interface of libcowsql.so.0, for Incus and other programs that are written for cowsql.
 *
 * Each function and type here is the one of dqlite.h whose name has "dqlite" in the place of "cowsql", and is
 * described there. The comments in this file name the exceptions. New programs should use dqlite.h.
 */
#ifndef COWSQL_H
#define COWSQL_H

#include <sqlite3.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* The releases 1.15.6 to 1.15.9 of cowsql all report this version. */
#define COWSQL_VERSION_MAJOR 1
#define COWSQL_VERSION_MINOR 15
#define COWSQL_VERSION_RELEASE 6
#define COWSQL_VERSION_NUMBER \
    (COWSQL_VERSION_MAJOR * 10000 + COWSQL_VERSION_MINOR * 100 + COWSQL_VERSION_RELEASE)

#ifndef COWSQL_API
#define COWSQL_API __attribute__((visibility("default")))
#endif
#define COWSQL_EXPERIMENTAL
#define COWSQL_VISIBLE_TO_TESTS COWSQL_API

#define COWSQL_NODE_INFO_EXT_SZ_ORIG 32U

/* Failures. Success is 0 and has no name. */
enum { COWSQL_ERROR = 1, COWSQL_MISUSE = 2, COWSQL_NOMEM = 3 };

#ifdef __cplusplus
extern "C" {
#endif

typedef struct cowsql_node cowsql_node;
typedef struct cowsql_server cowsql_server;
typedef unsigned long long cowsql_node_id;
typedef int (*cowsql_connect_func)(void *arg, const char *address, int *fd);

typedef struct cowsql_node_info {
    cowsql_node_id id;
    const char *address;
} cowsql_node_info;

typedef struct cowsql_node_info_ext {
    uint64_t size;
    uint64_t id;
    uint64_t address;
    uint64_t cowsql_role;
} cowsql_node_info_ext;

/* Returns COWSQL_VERSION_NUMBER. */
COWSQL_API int cowsql_version_number(void);
COWSQL_API cowsql_node_id cowsql_generate_node_id(const char *address);

/* ---- nodes ---- */

/* The node writes its snapshots without compression, because cowsql may be built without LZ4. */
COWSQL_API int cowsql_node_create(cowsql_node_id id, const char *address, const char *dir, cowsql_node **n);
COWSQL_API void cowsql_node_destroy(cowsql_node *n);
COWSQL_API const char *cowsql_node_errmsg(cowsql_node *n);

COWSQL_API int cowsql_node_set_bind_address(cowsql_node *n, const char *address);
COWSQL_API const char *cowsql_node_get_bind_address(cowsql_node *n);
COWSQL_API int cowsql_node_set_connect_func(cowsql_node *n, cowsql_connect_func f, void *arg);
COWSQL_API int cowsql_node_set_network_latency(cowsql_node *n, unsigned long long nanoseconds);
COWSQL_API int cowsql_node_set_network_latency_ms(cowsql_node *n, unsigned milliseconds);
COWSQL_API int cowsql_node_set_failure_domain(cowsql_node *n, unsigned long long code);
COWSQL_API int cowsql_node_set_snapshot_params(cowsql_node *n, unsigned threshold, unsigned trailing);
COWSQL_API int cowsql_node_set_block_size(cowsql_node *n, size_t size);
COWSQL_API int cowsql_node_set_auto_recovery(cowsql_node *n, bool enabled);
COWSQL_API int cowsql_node_set_target_voters(cowsql_node *n, int voters);
COWSQL_API int cowsql_node_set_target_standbys(cowsql_node *n, int standbys);
COWSQL_API int cowsql_node_enable_role_management(cowsql_node *n);

/* If LIBCOWSQL_TRACE is set, to whatever value, all log lines go to standard error from here on. */
COWSQL_API int cowsql_node_start(cowsql_node *n);
COWSQL_API int cowsql_node_handover(cowsql_node *n);
COWSQL_API int cowsql_node_stop(cowsql_node *n);

COWSQL_API int cowsql_node_recover(cowsql_node *n, cowsql_node_info infos[], int count);
COWSQL_API int cowsql_node_recover_ext(cowsql_node *n, cowsql_node_info_ext infos[], int count);

/* ---- servers ---- */

COWSQL_API int cowsql_server_create(const char *dir, cowsql_server **s);
COWSQL_API void cowsql_server_destroy(cowsql_server *s);

COWSQL_API int cowsql_server_set_address(cowsql_server *s, const char *address);
COWSQL_API int cowsql_server_set_bind_address(cowsql_server *s, const char *address);
COWSQL_API int cowsql_server_set_connect_func(cowsql_server *s, cowsql_connect_func f, void *arg);
COWSQL_API int cowsql_server_set_auto_bootstrap(cowsql_server *s, bool enabled);
COWSQL_API int cowsql_server_set_auto_join(cowsql_server *s, const char *const *addresses, unsigned count);

/* Reads LIBCOWSQL_TRACE like cowsql_node_start. */
COWSQL_API int cowsql_server_start(cowsql_server *s);
COWSQL_API cowsql_node_id cowsql_server_get_id(cowsql_server *s);
COWSQL_API int cowsql_server_handover(cowsql_server *s);
COWSQL_API int cowsql_server_stop(cowsql_server *s);

/* ---- the VFS without a node ---- */

/* cowsql has deprecated these functions. Here they do nothing; their result is COWSQL_ERROR. */

typedef struct cowsql_vfs_frame {
    unsigned long page_number;
    void *data;
} cowsql_vfs_frame;

struct cowsql_buffer {
    void *base;
    size_t len;
};

COWSQL_API int cowsql_vfs_init(sqlite3_vfs *vfs, const char *name);
COWSQL_API void cowsql_vfs_close(sqlite3_vfs *vfs);
COWSQL_API int cowsql_vfs_poll(sqlite3_vfs *vfs, const char *file, cowsql_vfs_frame **frames, unsigned *n);
COWSQL_API int cowsql_vfs_apply(sqlite3_vfs *vfs, const char *file, unsigned count, unsigned long *numbers,
                                void *pages);
COWSQL_API int cowsql_vfs_abort(sqlite3_vfs *vfs, const char *file);
COWSQL_API int cowsql_vfs_num_pages(sqlite3_vfs *vfs, const char *file, unsigned *count);
COWSQL_API int cowsql_vfs_snapshot(sqlite3_vfs *vfs, const char *file, void **data, size_t *size);
COWSQL_API int cowsql_vfs_shallow_snapshot(sqlite3_vfs *vfs, const char *file,
                                           struct cowsql_buffer buffers[], unsigned count);
COWSQL_API int cowsql_vfs_restore(sqlite3_vfs *vfs, const char *file, const void *data, size_t size);

#ifdef __cplusplus
}
#endif

#endif
