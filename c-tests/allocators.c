/*
 * Who allocates for SQLite in a program with the static library for musl. The program is linked with
 * --wrap=malloc. With OWN_ALLOCATOR it gives SQLite an allocator before the library can.
 *
 *     allocators DIRECTORY ADDRESS OTHER_ADDRESS
 */
#include "checks.h"

#include <malloc.h>
#include <sqlite3.h>
#include <stdatomic.h>
#include <stdlib.h>

enum { LARGE = 1 << 20 };

static atomic_int large_blocks;

void *__real_malloc(size_t size);

void *__wrap_malloc(size_t size)
{
    large_blocks += size >= LARGE;
    return __real_malloc(size);
}

#ifdef OWN_ALLOCATOR
static void *allocate(int size) { return malloc(size); }
static void *reallocate(void *block, int size) { return realloc(block, size); }
static int size_of(void *block) { return malloc_usable_size(block); }
static int round_up(int size) { return (size + 7) & ~7; }
static int begin(void *unused) { return SQLITE_OK; }

__attribute__((constructor(200))) static void choose_allocator(void)
{
    sqlite3_mem_methods methods = {allocate, free, reallocate, size_of, round_up, begin, NULL, NULL};
    CHECK(sqlite3_config(SQLITE_CONFIG_MALLOC, &methods), SQLITE_OK);
}

enum { USES_MALLOC = 1 };
#else
enum { USES_MALLOC = 0 };
#endif

static void a_large_value_comes_from_the_allocator_of_sqlite(void)
{
    struct wire_client client;
    dqlite_node *node = start_node(directory("node"), address);
    connect_client(&client, address);
    CHECK(query_integer(&client, "SELECT length(randomblob(2000000))"), 2000000);
    CHECK(sqlite3_memory_highwater(0) > 2000000, 1);
    CHECK(large_blocks > 0, USES_MALLOC);
    wire_close(&client);
    CHECK(dqlite_node_stop(node), DQLITE_OK);
    dqlite_node_destroy(node);
}

int main(int argc, char **argv)
{
    /* go-dqlite does this, and panics if SQLite is initialised already. */
    CHECK(sqlite3_config(SQLITE_CONFIG_SINGLETHREAD), SQLITE_OK);
    checks_begin(argc, argv);
    RUN(a_large_value_comes_from_the_allocator_of_sqlite);
    return checks_end();
}
