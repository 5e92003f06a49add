/* hosts VFS COPY LINK DIRECTORY ADDRESS: what only a program in C can do with the extension.
 *
 * COPY is a second copy of SQLite's library. LINK leads to the database "app" of a node, which this program
 * runs in DIRECTORY with the first copy. If VFS is empty, the preloaded library must find the extension. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <dqlite.h>
#include <sqlite3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define CHECK(condition)                                                  \
	do {                                                              \
		if (!(condition)) {                                       \
			printf("hosts.c:%d: %s\n", __LINE__, #condition); \
			exit(1);                                          \
		}                                                         \
	} while (0)
/* A function of the second copy. */
#define IN(copy, name) ((__typeof__(&name))dlsym(copy, #name))

static int keep(void *sum, int columns, char **row, char **names)
{
	(void)columns, (void)names;
	*(int *)sum = atoi(row[0]);
	return 0;
}

static double now_ms(void)
{
	struct timespec now;
	clock_gettime(CLOCK_MONOTONIC, &now);
	return now.tv_sec * 1e3 + now.tv_nsec / 1e6;
}

/* Loads the extension twice, with connections that are closed afterwards. */
static void load(void *sqlite, const char *vfs)
{
	for (int time = 0; time < 2; time++) {
		sqlite3 *db;
		CHECK(IN(sqlite, sqlite3_open)(":memory:", &db) == SQLITE_OK);
		IN(sqlite, sqlite3_enable_load_extension)(db, 1);
		CHECK(IN(sqlite, sqlite3_load_extension)(db, vfs, time ? "sqlite3_vfs_init" : NULL, NULL) == SQLITE_OK);
		CHECK(IN(sqlite, sqlite3_close)(db) == SQLITE_OK);
	}
}

int main(int count, char **arguments)
{
	CHECK(count == 6);
	const char *vfs = arguments[1], *link = arguments[3];
	dqlite_node *node;
	CHECK(dqlite_node_create(1, arguments[5], arguments[4], &node) == 0);
	CHECK(dqlite_node_set_bind_address(node, arguments[5]) == 0 && dqlite_node_start(node) == 0);
	void *copy = dlopen(arguments[2], RTLD_NOW | RTLD_DEEPBIND);
	CHECK(copy != NULL && IN(copy, sqlite3_exec) != sqlite3_exec);
	if (*vfs) {
		load(RTLD_DEFAULT, vfs);
	}

	sqlite3 *first, *second, *wide, *far;
	CHECK(sqlite3_open(link, &first) == SQLITE_OK);
	CHECK(sqlite3_exec(first, "CREATE TABLE t(a); INSERT INTO t VALUES (1)", NULL, NULL, NULL) == SQLITE_OK);
	unsigned short wide_link[4096] = {0};
	for (size_t at = 0; link[at]; at++) {
		wide_link[at] = link[at];
	}
	CHECK(sqlite3_open16(wide_link, &wide) == SQLITE_OK);
	CHECK(sqlite3_exec(wide, "INSERT INTO t VALUES (2)", NULL, NULL, NULL) == SQLITE_OK);

	/* The second copy has VFSes of its own. As an automatic extension, the entry point runs for each connection. */
	CHECK(IN(copy, sqlite3_vfs_find)("dqlite") == NULL);
	void *extension = dlopen("vfs.so", RTLD_NOW);
	CHECK(IN(copy, sqlite3_auto_extension)((void (*)(void))dlsym(extension, "sqlite3_vfs_init")) == SQLITE_OK);
	CHECK(IN(copy, sqlite3_open)(":memory:", &far) == SQLITE_OK && IN(copy, sqlite3_close)(far) == SQLITE_OK);
	CHECK(dlclose(extension) == 0);
	CHECK(IN(copy, sqlite3_open)(link, &far) == SQLITE_OK);
	CHECK(IN(copy, sqlite3_exec)(far, "INSERT INTO t VALUES (4)", NULL, NULL, NULL) == SQLITE_OK);
	int sum = 0;
	CHECK(sqlite3_exec(first, "SELECT sum(a) FROM t", keep, &sum, NULL) == SQLITE_OK && sum == 7);

	/* sqlite3_sleep after a refusal sleeps, and takes no lock. */
	CHECK(sqlite3_open_v2(link, &second, SQLITE_OPEN_READWRITE, "dqlite") == SQLITE_OK);
	CHECK(sqlite3_exec(first, "BEGIN IMMEDIATE", NULL, NULL, NULL) == SQLITE_OK);
	CHECK(sqlite3_exec(second, "BEGIN IMMEDIATE", NULL, NULL, NULL) == SQLITE_BUSY);
	double start_ms = now_ms();
	sqlite3_sleep(30);
	CHECK(now_ms() - start_ms >= 30);
	CHECK(sqlite3_exec(first, "COMMIT; BEGIN IMMEDIATE; COMMIT", NULL, NULL, NULL) == SQLITE_OK);

	/* The guard. Changing the WAL-index is what a SQLite does whose commit the VFS has missed. */
	sqlite3_file *file;
	volatile void *index;
	CHECK(sqlite3_file_control(first, "main", SQLITE_FCNTL_FILE_POINTER, &file) == SQLITE_OK);
	CHECK(file->pMethods->xShmMap(file, 0, 32768, 0, &index) == SQLITE_OK);
	CHECK(sqlite3_file_control(first, "main", SQLITE_FCNTL_COMMIT_PHASETWO, NULL) == SQLITE_OK);
	((volatile unsigned *)index)[4]++;
	CHECK(sqlite3_file_control(first, "main", SQLITE_FCNTL_COMMIT_PHASETWO, NULL) == SQLITE_IOERR_WRITE);

	CHECK(sqlite3_close(first) == SQLITE_OK && sqlite3_close(second) == SQLITE_OK);
	CHECK(sqlite3_close(wide) == SQLITE_OK && IN(copy, sqlite3_close)(far) == SQLITE_OK);

	CHECK(dqlite_node_stop(node) == 0);
	dqlite_node_destroy(node);
	puts("ok");
	return 0;
}
