/*
 * The client of dqlite_client.h learns the outcome of a commit whose request or answer is lost. It connects
 * through a proxy in this process, which breaks the connection at a chosen statement.
 */
#include <dqlite_client.h>

#include <arpa/inet.h>
#include <poll.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "checks.h"

enum { CONNECTIONS_MAX = 200, FRAME_MAX = 4096, WORD = 8, EXEC = 5, QUERY = 6, EXEC_SQL = 8 };

enum fault { LOSE_REQUEST, LOSE_ANSWER };

static pthread_t relays[CONNECTIONS_MAX];
static int relay_count, listener;
/* The number of statements until the one that meets the fault, including it; 0 or less if none does. */
static atomic_int countdown, fault;

static struct sockaddr_in socket_address(const char *text)
{
    struct sockaddr_in parsed = {.sin_family = AF_INET};
    char host[INET_ADDRSTRLEN] = "";
    sscanf(text, "%15[^:]", host);
    inet_pton(AF_INET, host, &parsed.sin_addr);
    parsed.sin_port = htons((uint16_t)atoi(strchr(text, ':') + 1));
    return parsed;
}

static int receive(int from, unsigned char *bytes, size_t size)
{
    return recv(from, bytes, size, MSG_WAITALL) == (ssize_t)size;
}

static int pass(int to, const unsigned char *bytes, size_t size)
{
    return send(to, bytes, size, MSG_NOSIGNAL) == (ssize_t)size;
}

/* Passes one request on. Returns whether the connection goes on. */
static int relay_request(int client, int node)
{
    unsigned char frame[FRAME_MAX];
    size_t size;
    if (!receive(client, frame, WORD))
        return 0;
    size = WORD * (size_t)(frame[0] | frame[1] << 8);
    if (WORD + size > sizeof frame || !receive(client, frame + WORD, size))
        return 0;
    if ((frame[4] != EXEC && frame[4] != QUERY && frame[4] != EXEC_SQL) || --countdown != 0)
        return pass(node, frame, WORD + size);
    if (fault == LOSE_ANSWER && pass(node, frame, WORD + size))
        receive(node, frame, WORD);
    return 0;
}

static void *relay(void *argument)
{
    struct sockaddr_in target = socket_address(other_address);
    int client = (int)(intptr_t)argument, node = socket(AF_INET, SOCK_STREAM, 0);
    struct pollfd ends[] = {{.fd = client, .events = POLLIN}, {.fd = node, .events = POLLIN}};
    unsigned char bytes[FRAME_MAX];
    int goes_on = connect(node, (struct sockaddr *)&target, sizeof target) == 0;
    goes_on = goes_on && receive(client, bytes, WORD) && pass(node, bytes, WORD);
    while (goes_on && poll(ends, 2, -1) > 0) {
        if (ends[1].revents) {
            ssize_t size = recv(node, bytes, sizeof bytes, 0);
            goes_on = size > 0 && pass(client, bytes, (size_t)size);
        } else {
            goes_on = relay_request(client, node);
        }
    }
    close(client);
    close(node);
    return NULL;
}

static void *accept_clients(void *unused)
{
    int client;
    while (relay_count < CONNECTIONS_MAX && (client = accept(listener, NULL, NULL)) >= 0)
        pthread_create(&relays[relay_count++], NULL, relay, (void *)(intptr_t)client);
    while (relay_count > 0)
        pthread_join(relays[--relay_count], NULL);
    return unused;
}

static int64_t number(dqlite_client *db, const char *sql)
{
    dqlite_client_stmt *stmt = NULL;
    int64_t value;
    CHECK(dqlite_client_prepare(db, sql, &stmt), DQLITE_OK);
    CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_ROW);
    value = dqlite_client_column_int64(stmt, 0);
    dqlite_client_finalize(stmt);
    return value;
}

/* Each kind of write meets the fault at its commit. The table t is empty before. */
static void write_with_fault(dqlite_client *db)
{
    dqlite_client_stmt *stmt = NULL;
    countdown = 1;
    CHECK(dqlite_client_exec(db, "INSERT INTO t VALUES (1), (1)"), DQLITE_OK);
    CHECK(dqlite_client_last_insert_rowid(db), 2);
    CHECK(dqlite_client_changes(db), 2);

    CHECK(dqlite_client_prepare(db, "INSERT INTO t VALUES (2) RETURNING rowid", &stmt), DQLITE_OK);
    countdown = 3;
    CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_ROW);
    CHECK(dqlite_client_column_int64(stmt, 0), 3);
    CHECK(dqlite_client_step(stmt), DQLITE_CLIENT_DONE);
    dqlite_client_finalize(stmt);
    CHECK(countdown <= 0, 1);

    countdown = 1;
    CHECK(dqlite_client_exec(db, "INSERT INTO t VALUES (3); INSERT INTO t VALUES (3)"), DQLITE_OK);
    CHECK(dqlite_client_last_insert_rowid(db), 5);
    CHECK(countdown <= 0, 1);

    CHECK(dqlite_client_exec(db, "BEGIN"), DQLITE_OK);
    CHECK(dqlite_client_exec(db, "INSERT INTO t VALUES (4)"), DQLITE_OK);
    countdown = 1;
    CHECK(dqlite_client_exec(db, "COMMIT"), fault == LOSE_ANSWER ? DQLITE_OK : DQLITE_CLIENT_NOT_COMMITTED);
    CHECK(number(db, "SELECT count(*) FROM t"), fault == LOSE_ANSWER ? 6 : 5);
}

static void a_write_happens_once_and_has_its_result_whatever_is_lost(void)
{
    struct sockaddr_in own = socket_address(address);
    dqlite_node *node;
    dqlite_client *db;
    pthread_t acceptor;
    int on = 1;
    listener = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    CHECK(bind(listener, (struct sockaddr *)&own, sizeof own), 0);
    CHECK(listen(listener, CONNECTIONS_MAX), 0);
    pthread_create(&acceptor, NULL, accept_clients, NULL);
    /* The node names the proxy as its address. */
    CHECK(dqlite_node_create(1, address, directory("outcome"), &node), DQLITE_OK);
    CHECK(dqlite_node_set_bind_address(node, other_address), DQLITE_OK);
    CHECK(dqlite_node_start(node), DQLITE_OK);
    CHECK(dqlite_client_open(address, "test", &db), DQLITE_OK);
    for (fault = LOSE_REQUEST; fault <= LOSE_ANSWER; fault++) {
        CHECK(dqlite_client_exec(db, "DROP TABLE IF EXISTS t; CREATE TABLE t (n)"), DQLITE_OK);
        write_with_fault(db);
    }
    dqlite_client_close(db);
    CHECK(dqlite_node_stop(node), DQLITE_OK);
    dqlite_node_destroy(node);
    shutdown(listener, SHUT_RDWR);
    pthread_join(acceptor, NULL);
    close(listener);
}

int main(int argc, char **argv)
{
    checks_begin(argc, argv);
    RUN(a_write_happens_once_and_has_its_result_whatever_is_lost);
    return checks_end();
}
