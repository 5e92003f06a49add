// The client of dqlite_client.h in C++: handles that close themselves, and errors as exceptions.
//
//     people DIRECTORY ADDRESS
//
// Runs a node, writes in a transaction, and reads the rows again.
#include <dqlite_client.h>

#include <cstdint>
#include <cstdio>
#include <memory>
#include <stdexcept>
#include <string>

struct Close {
    void operator()(dqlite_node *node) const { dqlite_node_destroy(node); }
    void operator()(dqlite_client *client) const { dqlite_client_close(client); }
    void operator()(dqlite_client_stmt *stmt) const { dqlite_client_finalize(stmt); }
};
using Node = std::unique_ptr<dqlite_node, Close>;
using Client = std::unique_ptr<dqlite_client, Close>;
using Statement = std::unique_ptr<dqlite_client_stmt, Close>;

static void check(int code, const char *reason)
{
    if (code != DQLITE_OK)
        throw std::runtime_error(reason);
}

static Node start(const std::string &directory, const std::string &address)
{
    dqlite_node *created = nullptr;
    int code = dqlite_node_create(1, address.c_str(), directory.c_str(), &created);
    Node node(created);
    check(code, dqlite_node_errmsg(created));
    check(dqlite_node_set_bind_address(created, address.c_str()), dqlite_node_errmsg(created));
    check(dqlite_node_start(created), dqlite_node_errmsg(created));
    return node;
}

static void execute(const Client &db, const char *sql)
{
    int code = dqlite_client_exec(db.get(), sql);
    check(code, dqlite_client_errmsg(db.get()));
}

static Statement prepare(const Client &db, const char *sql)
{
    dqlite_client_stmt *stmt = nullptr;
    int code = dqlite_client_prepare(db.get(), sql, &stmt);
    check(code, dqlite_client_errmsg(db.get()));
    return Statement(stmt);
}

int main(int argc, char **argv)
try {
    if (argc < 3)
        throw std::runtime_error("usage: people DIRECTORY ADDRESS");
    Node node = start(argv[1], argv[2]);
    dqlite_client *opened = nullptr;
    check(dqlite_client_open_node(node.get(), "people", &opened), "open");
    Client db(opened);
    execute(db, "CREATE TABLE people (name TEXT, age INTEGER)");
    execute(db, "BEGIN");
    Statement insert = prepare(db, "INSERT INTO people VALUES (?, ?)");
    for (int64_t age : {36, 41}) {
        dqlite_client_bind_text(insert.get(), 1, age == 36 ? "Ada" : "Alan");
        dqlite_client_bind_int64(insert.get(), 2, age);
        if (dqlite_client_step(insert.get()) != DQLITE_CLIENT_DONE)
            throw std::runtime_error(dqlite_client_errmsg(db.get()));
        dqlite_client_reset(insert.get());
    }
    execute(db, "COMMIT");
    Statement select = prepare(db, "SELECT name, age FROM people ORDER BY age");
    while (dqlite_client_step(select.get()) == DQLITE_CLIENT_ROW)
        std::printf("%s %s\n", dqlite_client_column_text(select.get(), 0),
                    dqlite_client_column_text(select.get(), 1));
    return 0;
} catch (const std::exception &error) {
    std::fprintf(stderr, "people: %s\n", error.what());
    return 1;
}
