/* An SQLite extension with a function, a collation, and entry points that do what some real ones do. */

#include <sqlite3ext.h>
#include <string.h>
SQLITE_EXTENSION_INIT1

static void twice(sqlite3_context *context, int count, sqlite3_value **values)
{
	(void)count;
	sqlite3_result_int64(context, 2 * sqlite3_value_int64(values[0]));
}

static int backwards(void *data, int size, const void *text, int other_size, const void *other)
{
	int order = memcmp(other, text, (size_t)(size < other_size ? size : other_size));
	(void)data;
	return order ? order : other_size - size;
}

int sqlite3_twice_init(sqlite3 *db, char **error, const sqlite3_api_routines *api)
{
	int flags = SQLITE_UTF8 | SQLITE_DETERMINISTIC | SQLITE_INNOCUOUS;
	SQLITE_EXTENSION_INIT2(api);
	(void)error;
	sqlite3_create_collation(db, "backwards", SQLITE_UTF8, 0, backwards);
	return sqlite3_create_function(db, "twice", 1, flags, 0, twice, 0, 0);
}

/* Opens a connection of its own, and asks to stay in memory. */
int permanent(sqlite3 *db, char **error, const sqlite3_api_routines *api)
{
	sqlite3 *own;
	SQLITE_EXTENSION_INIT2(api);
	(void)error;
	sqlite3_open(":memory:", &own);
	sqlite3_close(own);
	sqlite3_create_function(db, "doubled", 1, SQLITE_UTF8, 0, twice, 0, 0);
	return SQLITE_OK_LOAD_PERMANENTLY;
}

int failing(sqlite3 *db, char **error, const sqlite3_api_routines *api)
{
	SQLITE_EXTENSION_INIT2(api);
	(void)db;
	*error = sqlite3_mprintf("no dictionary");
	return SQLITE_ERROR;
}
