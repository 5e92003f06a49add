/*
 * The functions of wire_client.h that the load generator uses, with SQLite in place of a socket. Linked
 * with this file, it runs its workloads on plain files, or as an unchanged program through the extension.
 *
 * An address is the URI of a database, with {} for its name. LOAD_EXTENSION in the environment is the path
 * of an extension to load, and LOAD_BUSY_TIMEOUT_MS the time for which SQLite's own busy handler waits.
 * Files are in WAL mode and synced at each commit, so a commit is as durable as on
 * one node.
 */
#include <sqlite3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "load.h"

struct connection {
    const char *address;
    sqlite3 *database;
    sqlite3_stmt *statements[STATEMENTS_MAX];
    uint32_t statement_count;
};

__attribute__((constructor)) static void load_extension(void)
{
    const char *path = getenv("LOAD_EXTENSION");
    char *error = NULL;
    sqlite3 *database;
    if (path == NULL)
        return;
    if (sqlite3_open(":memory:", &database) != SQLITE_OK
        || sqlite3_enable_load_extension(database, 1) != SQLITE_OK
        || sqlite3_load_extension(database, path, NULL, &error) != SQLITE_OK) {
        fprintf(stderr, "load: %s\n", error != NULL ? error : sqlite3_errmsg(database));
        exit(1);
    }
    sqlite3_close(database);
}

/* Returns the state of a client, which stands in place of its buffer for requests. */
static struct connection *connection_of(const struct wire_client *client)
{
    return (struct connection *)client->request;
}

static int result_of(struct wire_client *client, int code)
{
    sqlite3 *database = connection_of(client)->database;
    if (code == SQLITE_OK || code == SQLITE_DONE) {
        client->last_id = (uint64_t)sqlite3_last_insert_rowid(database);
        client->row_count = (uint64_t)sqlite3_changes(database);
        return WIRE_OK;
    }
    client->code = (uint64_t)sqlite3_extended_errcode(database);
    snprintf(client->error, sizeof client->error, "%s", sqlite3_errmsg(database));
    return WIRE_REFUSED;
}

int wire_connect(struct wire_client *client, const char *address, int timeout_ms)
{
    struct connection *connection = calloc(1, sizeof *connection);
    (void)timeout_ms;
    if (connection == NULL || strstr(address, "{}") == NULL) {
        fprintf(stderr, "load: out of memory, or no {} in %s\n", address);
        exit(1);
    }
    memset(client, 0, sizeof *client);
    connection->address = address;
    client->request = (unsigned char *)connection;
    return WIRE_OK;
}

void wire_close(struct wire_client *client)
{
    struct connection *connection = connection_of(client);
    if (connection != NULL) {
        while (connection->statement_count > 0)
            sqlite3_finalize(connection->statements[--connection->statement_count]);
        sqlite3_close(connection->database);
        free(connection);
    }
    client->request = NULL;
    client->fd = -1;
}

int wire_leader(struct wire_client *client, uint64_t *id)
{
    (void)client;
    *id = 1;
    return WIRE_OK;
}

int wire_exec(struct wire_client *client, const char *sql)
{
    return result_of(client, sqlite3_exec(connection_of(client)->database, sql, NULL, NULL, NULL));
}

int wire_open(struct wire_client *client, const char *database)
{
    struct connection *connection = connection_of(client);
    const char *address = connection->address, *name = strstr(address, "{}");
    int flags = SQLITE_OPEN_READWRITE | SQLITE_OPEN_CREATE | SQLITE_OPEN_URI | SQLITE_OPEN_NOMUTEX, code;
    const char *busy_timeout_ms = getenv("LOAD_BUSY_TIMEOUT_MS");
    char uri[4096];
    snprintf(uri, sizeof uri, "%.*s%s%s", (int)(name - address), address, database, name + 2);
    code = sqlite3_open_v2(uri, &connection->database, flags, NULL);
    if (code != SQLITE_OK)
        return result_of(client, code);
    if (busy_timeout_ms != NULL)
        sqlite3_busy_timeout(connection->database, atoi(busy_timeout_ms));
    return wire_exec(client, "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL");
}

int wire_prepare(struct wire_client *client, const char *sql, uint32_t *statement)
{
    struct connection *connection = connection_of(client);
    *statement = connection->statement_count++;
    return result_of(
        client, sqlite3_prepare_v2(connection->database, sql, -1, &connection->statements[*statement], NULL));
}

static struct wire_value column(sqlite3_stmt *statement, int index)
{
    struct wire_value value = {.kind = sqlite3_column_type(statement, index)};
    if (value.kind == WIRE_INTEGER) {
        value.integer = sqlite3_column_int64(statement, index);
    } else {
        value.bytes = sqlite3_column_blob(statement, index);
        value.size = (size_t)sqlite3_column_bytes(statement, index);
    }
    return value;
}

static int run(struct wire_client *client, sqlite3_stmt *statement, wire_row_function row, void *arg)
{
    struct wire_value values[COLUMNS_MAX];
    int count = sqlite3_column_count(statement), code, i;
    while ((code = sqlite3_step(statement)) == SQLITE_ROW && row != NULL && count <= COLUMNS_MAX) {
        for (i = 0; i < count; i++)
            values[i] = column(statement, i);
        row(arg, (size_t)count, NULL, values);
    }
    code = result_of(client, code);
    sqlite3_reset(statement);
    return code;
}

int wire_query_values(struct wire_client *client, uint32_t number, size_t count,
                      const struct wire_value *values, wire_row_function row, void *arg)
{
    sqlite3_stmt *statement = connection_of(client)->statements[number];
    int i;
    for (i = 0; i < (int)count; i++) {
        if (values[i].kind == WIRE_INTEGER)
            sqlite3_bind_int64(statement, i + 1, values[i].integer);
        else if (values[i].kind == WIRE_TEXT)
            sqlite3_bind_text(statement, i + 1, values[i].bytes, (int)values[i].size, SQLITE_STATIC);
        else
            sqlite3_bind_blob(statement, i + 1, values[i].bytes, (int)values[i].size, SQLITE_STATIC);
    }
    return run(client, statement, row, arg);
}

int wire_exec_values(struct wire_client *client, uint32_t number, size_t count,
                     const struct wire_value *values)
{
    return wire_query_values(client, number, count, values, NULL, NULL);
}

int wire_query(struct wire_client *client, const char *sql, wire_row_function row, void *arg)
{
    sqlite3_stmt *statement = NULL;
    int code = sqlite3_prepare_v2(connection_of(client)->database, sql, -1, &statement, NULL);
    code = code == SQLITE_OK ? run(client, statement, row, arg) : result_of(client, code);
    sqlite3_finalize(statement);
    return code;
}
