/* A plain SQLite program, which docs/reference/sqlite-programs.md runs on a link file. */
#include <sqlite3.h>
#include <stdio.h>

int main(void)
{
	sqlite3 *db;
	int code = sqlite3_open("db.sqlite3", &db);
	if (code == SQLITE_OK)
		code = sqlite3_exec(db, "INSERT INTO greetings VALUES ('C')", NULL, NULL, NULL);
	if (code != SQLITE_OK)
		fprintf(stderr, "%s\n", sqlite3_errmsg(db));
	sqlite3_close(db);
	return code;
}
