/*
 * The functions of wire_client.h that the load generator uses, with the client of dqlite_client.h in place
 * of plain requests. An address is the list of all servers.
 */
#include <dqlite_client.h>

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "load.h"

struct connection {
    const char *addresses;
    dqlite_client *database;
    dqlite_client_stmt *statements[STATEMENTS_MAX];
    uint32_t statement_count;
};

/* Returns the state of a client, which stands in place of its buffer for requests. */
static struct connection *connection_of(const struct wire_client *client)
{
    return (struct connection *)client->request;
}

static int result_of(struct wire_client *client, int code)
{
    dqlite_client *database = connection_of(client)->database;
    if (code == DQLITE_OK || code == DQLITE_CLIENT_DONE) {
        client->last_id = (uint64_t)dqlite_client_last_insert_rowid(database);
        client->row_count = (uint64_t)dqlite_client_changes(database);
        return WIRE_OK;
    }
    client->code = (uint64_t)dqlite_client_errcode(database);
    snprintf(client->error, sizeof client->error, "%s", dqlite_client_errmsg(database));
    return code == DQLITE_ERROR ? WIRE_REFUSED : WIRE_BROKEN;
}

int wire_connect(struct wire_client *client, const char *address, int timeout_ms)
{
    struct connection *connection = calloc(1, sizeof *connection);
    (void)timeout_ms;
    if (connection == NULL) {
        fprintf(stderr, "load: out of memory\n");
        exit(1);
    }
    memset(client, 0, sizeof *client);
    connection->addresses = address;
    client->request = (unsigned char *)connection;
    return WIRE_OK;
}

void wire_close(struct wire_client *client)
{
    struct connection *connection = connection_of(client);
    if (connection != NULL) {
        while (connection->statement_count > 0)
            dqlite_client_finalize(connection->statements[--connection->statement_count]);
        dqlite_client_close(connection->database);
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

int wire_open(struct wire_client *client, const char *database)
{
    struct connection *connection = connection_of(client);
    return result_of(client, dqlite_client_open(connection->addresses, database, &connection->database));
}

int wire_exec(struct wire_client *client, const char *sql)
{
    return result_of(client, dqlite_client_exec(connection_of(client)->database, sql));
}

int wire_prepare(struct wire_client *client, const char *sql, uint32_t *statement)
{
    struct connection *connection = connection_of(client);
    *statement = connection->statement_count++;
    return result_of(client,
                     dqlite_client_prepare(connection->database, sql, &connection->statements[*statement]));
}

static struct wire_value column(dqlite_client_stmt *statement, int index)
{
    struct wire_value value = {.kind = dqlite_client_column_type(statement, index)};
    if (value.kind == WIRE_INTEGER) {
        value.integer = dqlite_client_column_int64(statement, index);
    } else {
        value.bytes = dqlite_client_column_blob(statement, index);
        value.size = dqlite_client_column_bytes(statement, index);
    }
    return value;
}

static int run(struct wire_client *client, dqlite_client_stmt *statement, wire_row_function row, void *arg)
{
    struct wire_value values[COLUMNS_MAX];
    int code, i;
    while ((code = dqlite_client_step(statement)) == DQLITE_CLIENT_ROW) {
        int count = dqlite_client_column_count(statement);
        if (row == NULL || count > COLUMNS_MAX)
            break;
        for (i = 0; i < count; i++)
            values[i] = column(statement, i);
        row(arg, (size_t)count, NULL, values);
    }
    code = result_of(client, code);
    dqlite_client_reset(statement);
    return code;
}

static dqlite_client_stmt *bound(const struct wire_client *client, uint32_t number, size_t count,
                                 const struct wire_value *values)
{
    dqlite_client_stmt *statement = connection_of(client)->statements[number];
    int i;
    for (i = 0; i < (int)count; i++) {
        if (values[i].kind == WIRE_INTEGER)
            dqlite_client_bind_int64(statement, i + 1, values[i].integer);
        else if (values[i].kind == WIRE_TEXT)
            dqlite_client_bind_text(statement, i + 1, values[i].bytes);
        else
            dqlite_client_bind_blob(statement, i + 1, values[i].bytes, values[i].size);
    }
    return statement;
}

int wire_query_values(struct wire_client *client, uint32_t number, size_t count,
                      const struct wire_value *values, wire_row_function row, void *arg)
{
    return run(client, bound(client, number, count, values), row, arg);
}

int wire_commit(struct wire_client *client, const struct step *steps, size_t count, wire_row_function row,
                void *arg)
{
    dqlite_client_batch_item items[STATEMENTS_MAX] = {0};
    size_t i;
    int result;
    for (i = 0; i < count; i++) {
        items[i].stmt = bound(client, steps[i].statement, steps[i].count, steps[i].values);
        items[i].expected_changes = !steps[i].is_query;
    }
    result = result_of(client, dqlite_client_commit(connection_of(client)->database, items, (int)count, NULL));
    for (i = 0; i < count; i++) {
        if (result == WIRE_OK && steps[i].is_query)
            result = run(client, items[i].stmt, row, arg);
        else
            dqlite_client_reset(items[i].stmt);
    }
    return result;
}

int wire_exec_values(struct wire_client *client, uint32_t number, size_t count,
                     const struct wire_value *values)
{
    return wire_query_values(client, number, count, values, NULL, NULL);
}

int wire_query(struct wire_client *client, const char *sql, wire_row_function row, void *arg)
{
    dqlite_client_stmt *statement = NULL;
    int code = dqlite_client_prepare(connection_of(client)->database, sql, &statement);
    code = code == DQLITE_OK ? run(client, statement, row, arg) : result_of(client, code);
    dqlite_client_finalize(statement);
    return code;
}
