/*
 * Operations of the clients. Every answer is checked: the number of changed rows, row ids, and the rows that
 * were read. The acknowledged writes are summed up, and compared with the database at the end.
 *
 * Statements are prepared once for each connection and executed with parameters, as Go clients do; BEGIN,
 * COMMIT and ROLLBACK are sent as text, as go-dqlite does.
 */
#include "load.h"

#include <inttypes.h>
#include <stdatomic.h>
#include <stdio.h>
#include <string.h>

#define TEXT_100 \
    "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ-+0123456789abcdefghijklmnopqrstuvwxyz"

enum {
    SEEDED_ROWS = 10000,
    MANY_ROWS = 50000,
    SCANNED_ROWS = 1000,
    BATCH_ROWS = 100,
    TRANSACTION_ROWS = 10,
    UPSERT_KEYS = 5000,
    SMALL_ROWS = 1000,
    LARGE_SIZE = 64 << 10,
    JOINED_ROWS = 2000,
    KINE_KEYS = KEYS_MAX,    /* of each client */
    KINE_VALUE_SIZE = 1024,
    KINE_EVENTS = 500,       /* a watcher reads at most so many at once */
    KINE_COMPACT_EVERY = 256 /* operations of the first client */
};

/* Names are sorted by client and key, so all names with a prefix form a range. */
#define KINE_NAME "/registry/client-%03u/key-%03u"
#define KINE_FIRST "/registry/client-%03u/"
#define KINE_LAST "/registry/client-%03u0"

static struct wire_value integer(int64_t number)
{
    struct wire_value value;
    memset(&value, 0, sizeof value);
    value.kind = WIRE_INTEGER;
    value.integer = number;
    return value;
}

static struct wire_value text(const char *bytes)
{
    struct wire_value value;
    memset(&value, 0, sizeof value);
    value.kind = WIRE_TEXT;
    value.bytes = bytes;
    value.size = strlen(bytes);
    return value;
}

static struct wire_value blob(const char *bytes, size_t size)
{
    struct wire_value value = text("");
    value.kind = WIRE_BLOB;
    value.bytes = bytes;
    value.size = size;
    return value;
}

/* ---- answers ---- */

/* After SQLITE_BUSY, its extended codes and SQLITE_IOERR_NOT_LEADER, nothing was executed. */
#define PRIMARY(code) ((code) & 0xff)
#define SQLITE_BUSY 5
#define SQLITE_IOERR_NOT_LEADER 10250

static enum outcome refused(struct client *client, int result)
{
    uint64_t code = result == WIRE_REFUSED ? client->wire.code : 0;
    if (code != 0 && PRIMARY(code) == SQLITE_BUSY)
        return BUSY;
    if (code != SQLITE_IOERR_NOT_LEADER)
        client->unknown += client->under_way;
    return REFUSED;
}

/* Executes a statement that must change this number of rows; -1 if the number is unknown. */
static enum outcome change(struct client *client, int statement, size_t count,
                           const struct wire_value *values, int rows)
{
    int result = wire_exec_values(&client->wire, client->statements[statement], count, values);
    if (result != WIRE_OK)
        return refused(client, result);
    if (rows >= 0 && client->wire.row_count != (uint64_t)rows)
        wrong(client, "%" PRIu64 " rows changed instead of %d", client->wire.row_count, rows);
    return DONE;
}

/* Executes an INSERT outside of a transaction, and counts its rows. */
static enum outcome add_rows(struct client *client, int statement, size_t count,
                             const struct wire_value *values, int rows)
{
    enum outcome outcome;
    int64_t last;
    client->under_way = rows;
    outcome = change(client, statement, count, values, rows);
    client->under_way = 0;
    if (outcome != DONE)
        return outcome;
    last = (int64_t)client->wire.last_id;
    if (last < client->last_id + rows)
        wrong(client, "last insert id %" PRId64 " after %" PRId64, last, client->last_id);
    client->last_id = last;
    client->written += rows;
    /* Rows of one statement have consecutive ids. */
    client->written_sum += rows * last - (int64_t)rows * (rows - 1) / 2;
    return DONE;
}

static void sum_first_column(void *arg, size_t count, const char *const *columns,
                             const struct wire_value *values)
{
    struct client *client = arg;
    (void)columns;
    client->rows++;
    client->bytes += values[count - 1].size;
    client->sum += values[0].kind == WIRE_INTEGER ? values[0].integer : 0;
}

static void forget_rows(struct client *client)
{
    client->rows = 0;
    client->sum = 0;
    client->bytes = 0;
}

static enum outcome query(struct client *client, int statement, size_t count, const struct wire_value *values)
{
    int result;
    forget_rows(client);
    result = wire_query_values(&client->wire, client->statements[statement], count, values, sum_first_column,
                               client);
    return result == WIRE_OK ? DONE : refused(client, result);
}

/* Checks the size of the last column in the rows that were read. */
static void expect_size(const struct client *client, uint64_t size)
{
    if (client->bytes != client->rows * size)
        wrong(client, "%" PRIu64 " bytes in %" PRIu64 " rows", client->bytes, client->rows);
}

static void expect_read(const struct client *client, uint64_t rows, int64_t sum, uint64_t size)
{
    expect_size(client, size);
    if (client->rows != rows || client->sum != sum)
        wrong(client, "%" PRIu64 " rows with the sum %" PRId64 " instead of %" PRIu64 " with %" PRId64,
              client->rows, client->sum, rows, sum);
}

/* ---- rows ---- */

static const char *const ROWS_SCHEMA[] = {
    "CREATE TABLE seeded (id INTEGER PRIMARY KEY, number INTEGER, value TEXT)",
    "INSERT INTO seeded WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10000) "
    "SELECT i, i * 7, '" TEXT_100 "' FROM n",
    "CREATE TABLE rows (id INTEGER PRIMARY KEY AUTOINCREMENT, client INTEGER, value)",
    NULL,
};
/* These rows do not fit into SQLite's own cache. */
static const char *const MANY_ROWS_SCHEMA[] = {
    "CREATE TABLE seeded (id INTEGER PRIMARY KEY, number INTEGER, value TEXT)",
    "INSERT INTO seeded WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50000) "
    "SELECT i, i * 7, '" TEXT_100 "' FROM n",
    "CREATE TABLE rows (id INTEGER PRIMARY KEY, client INTEGER, value)",
    NULL,
};
#define ROWS_HELD "SELECT count(*), coalesce(sum(id), 0) FROM rows"
#define INSERT_ROW "INSERT INTO rows (client, value) VALUES (?, ?)"
#define READ_ROW "SELECT number, value FROM seeded WHERE id = ?"

static enum outcome insert(struct client *client)
{
    struct wire_value values[2];
    values[0] = integer(client->index);
    values[1] = text(TEXT_100);
    return add_rows(client, 0, 2, values, 1);
}

static enum outcome large(struct client *client)
{
    static const char zeros[LARGE_SIZE];
    struct wire_value values[2];
    values[0] = integer(client->index);
    values[1] = blob(zeros, sizeof zeros);
    return add_rows(client, 0, 2, values, 1);
}

static enum outcome batch(struct client *client)
{
    struct wire_value values[2 * BATCH_ROWS];
    int i;
    for (i = 0; i < BATCH_ROWS; i++) {
        values[2 * i] = integer(client->index);
        values[2 * i + 1] = text(TEXT_100);
    }
    return add_rows(client, 0, 2 * BATCH_ROWS, values, BATCH_ROWS);
}

static enum outcome exec_text(struct client *client, const char *sql)
{
    int result = wire_exec(&client->wire, sql);
    return result == WIRE_OK ? DONE : refused(client, result);
}

static enum outcome rolled_back(struct client *client, enum outcome outcome)
{
    if (outcome == BUSY && exec_text(client, "ROLLBACK") != DONE)
        return REFUSED;
    return outcome;
}

static enum outcome transaction(struct client *client)
{
    struct wire_value values[2];
    int64_t sum = 0, last = client->last_id;
    enum outcome outcome = exec_text(client, "BEGIN");
    int i;
    values[0] = integer(client->index);
    values[1] = text(TEXT_100);
    if (outcome != DONE)
        return outcome;
    for (i = 0; i < TRANSACTION_ROWS; i++) {
        outcome = change(client, 0, 2, values, 1);
        if (outcome != DONE)
            return rolled_back(client, outcome);
        if ((int64_t)client->wire.last_id <= last)
            wrong(client, "last insert id %" PRIu64 " after %" PRId64, client->wire.last_id, last);
        last = (int64_t)client->wire.last_id;
        sum += last;
    }
    client->under_way = TRANSACTION_ROWS;
    outcome = exec_text(client, "COMMIT");
    client->under_way = 0;
    if (outcome != DONE)
        return rolled_back(client, outcome);
    client->last_id = last;
    client->written += TRANSACTION_ROWS;
    client->written_sum += sum;
    return DONE;
}

static enum outcome read_among(struct client *client, int statement, uint64_t rows)
{
    int64_t id = (int64_t)(next_random(client) % rows) + 1;
    struct wire_value value = integer(id);
    enum outcome outcome = query(client, statement, 1, &value);
    if (outcome == DONE)
        expect_read(client, 1, id * 7, 100);
    return outcome;
}

static enum outcome point_read(struct client *client)
{
    return read_among(client, 0, SEEDED_ROWS);
}

/* Sends the key as part of the SQL text, so the server prepares a new statement for each read. */
static enum outcome text_read(struct client *client)
{
    int64_t id = (int64_t)(next_random(client) % SEEDED_ROWS) + 1;
    char sql[80];
    int result;
    snprintf(sql, sizeof sql, "SELECT number, value FROM seeded WHERE id = %" PRId64, id);
    forget_rows(client);
    result = wire_query(&client->wire, sql, sum_first_column, client);
    if (result != WIRE_OK)
        return refused(client, result);
    expect_read(client, 1, id * 7, 100);
    return DONE;
}

static enum outcome mix(struct client *client)
{
    return client->operations % 10 == client->index % 10 ? insert(client) : read_among(client, 1, SEEDED_ROWS);
}

static enum outcome no_writes(struct client *client)
{
    return read_among(client, 1, MANY_ROWS);
}

static enum outcome one_write_in(struct client *client, unsigned period)
{
    return client->operations % period == client->index % period ? insert(client) : no_writes(client);
}

static enum outcome rare_writes(struct client *client)
{
    return one_write_in(client, 1000);
}

static enum outcome some_writes(struct client *client)
{
    return one_write_in(client, 100);
}

static enum outcome scan(struct client *client)
{
    int64_t first = (int64_t)(next_random(client) % (SEEDED_ROWS - SCANNED_ROWS)) + 1;
    struct wire_value value = integer(first);
    enum outcome outcome = query(client, 0, 1, &value);
    if (outcome == DONE)
        expect_read(client, SCANNED_ROWS,
                    SCANNED_ROWS * first + (int64_t)SCANNED_ROWS * (SCANNED_ROWS - 1) / 2, 100);
    return outcome;
}

/* Executes a SELECT that joins 2000 rows with themselves: about half a second of processor time. */
static enum outcome beside(struct client *client)
{
    enum outcome outcome;
    if (client->index == 0)
        return insert(client);
    outcome = query(client, 1, 0, NULL);
    if (outcome == DONE)
        expect_read(client, 1, (int64_t)JOINED_ROWS * JOINED_ROWS, 0);
    return outcome;
}

/* ---- keys and values ---- */

static const char *const KEYS_SCHEMA[] = {
    "CREATE TABLE keys (key TEXT PRIMARY KEY, value TEXT, version INTEGER) WITHOUT ROWID",
    NULL,
};

static enum outcome upsert(struct client *client)
{
    struct wire_value values[2];
    enum outcome outcome;
    char key[32];
    snprintf(key, sizeof key, "key-%08u", (unsigned)(next_random(client) % UPSERT_KEYS));
    values[0] = text(key);
    values[1] = text(TEXT_100);
    client->under_way = 1;
    outcome = change(client, 0, 2, values, 1);
    client->under_way = 0;
    if (outcome == DONE)
        client->written++;
    return outcome;
}

/* ---- a table of revisions, as kine creates it for Kubernetes ---- */

static const char *const KINE_SCHEMA[] = {
    "CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, created INTEGER, deleted INTEGER, "
    "create_revision INTEGER, prev_revision INTEGER, lease INTEGER, value BLOB, old_value BLOB)",
    "CREATE INDEX kine_name ON kine (name, id)",
    "CREATE UNIQUE INDEX kine_name_revision ON kine (name, prev_revision)",
    NULL,
};
enum { KINE_INSERT, KINE_GET, KINE_LIST, KINE_AFTER, KINE_MAX, KINE_COMPACT };
#define KINE_COLUMNS \
    "kv.id, kv.name, kv.created, kv.deleted, kv.create_revision, kv.prev_revision, kv.lease, kv.value"

#define TEXT_500 TEXT_100 TEXT_100 TEXT_100 TEXT_100 TEXT_100
static const char KINE_VALUE[] = TEXT_500 TEXT_500 TEXT_100;

/* Reads the newest revision of one of the client's keys. */
static enum outcome kine_get(struct client *client, unsigned key)
{
    struct wire_value value;
    enum outcome outcome;
    char name[64];
    snprintf(name, sizeof name, KINE_NAME, client->index, key);
    value = text(name);
    outcome = query(client, KINE_GET, 1, &value);
    if (outcome == DONE && client->unknown == 0)
        expect_read(client, client->versions[key] != 0, client->versions[key], KINE_VALUE_SIZE);
    return outcome;
}

/* Reads the newest revision of one of the client's keys, and adds the next one. */
static enum outcome kine_update(struct client *client)
{
    unsigned key = (unsigned)(next_random(client) % KINE_KEYS);
    enum outcome outcome = kine_get(client, key);
    int64_t previous = client->sum;
    struct wire_value values[8];
    char name[64];
    if (outcome != DONE)
        return outcome;
    snprintf(name, sizeof name, KINE_NAME, client->index, key);
    values[0] = text(name);
    values[1] = integer(previous == 0);
    values[2] = integer(0);
    values[3] = integer(previous);
    values[4] = integer(previous);
    values[5] = integer(0);
    values[6] = blob(KINE_VALUE, KINE_VALUE_SIZE);
    values[7] = blob(KINE_VALUE, previous == 0 ? 0 : KINE_VALUE_SIZE);
    outcome = add_rows(client, KINE_INSERT, 8, values, 1);
    if (outcome == DONE)
        client->versions[key] = client->last_id;
    return outcome;
}

static enum outcome kine_list(struct client *client)
{
    struct wire_value values[2];
    char first[64], last[64];
    unsigned key, keys = 0;
    int64_t sum = 0;
    enum outcome outcome;
    snprintf(first, sizeof first, KINE_FIRST, client->index);
    snprintf(last, sizeof last, KINE_LAST, client->index);
    values[0] = text(first);
    values[1] = text(last);
    outcome = query(client, KINE_LIST, 2, values);
    for (key = 0; key < KINE_KEYS; key++) {
        keys += client->versions[key] != 0;
        sum += client->versions[key];
    }
    if (outcome == DONE && client->unknown == 0)
        expect_read(client, keys, sum, KINE_VALUE_SIZE);
    return outcome;
}

/* Reads like a watcher: the greatest id, and the revisions since the last read. */
static enum outcome kine_poll(struct client *client)
{
    struct wire_value value;
    enum outcome outcome = query(client, KINE_MAX, 0, NULL);
    if (outcome != DONE)
        return outcome;
    if (client->sum < client->last_id)
        wrong(client, "the greatest id is %" PRId64 " after %" PRId64, client->sum, client->last_id);
    value = integer(client->sum - KINE_EVENTS / 10);
    outcome = query(client, KINE_AFTER, 1, &value);
    if (outcome != DONE)
        return outcome;
    if (client->rows > KINE_EVENTS || (client->rows == 0 && client->last_id > 0))
        wrong(client, "%" PRIu64 " events", client->rows);
    expect_size(client, KINE_VALUE_SIZE);
    return DONE;
}

/* Removes old revisions that have a newer one. */
static enum outcome kine_compact(struct client *client)
{
    struct wire_value value = integer(client->last_id - KINE_EVENTS);
    return change(client, KINE_COMPACT, 1, &value, -1);
}

/* Of ten operations, four are updates, three gets, two lists and one a poll. */
static enum outcome kine(struct client *client)
{
    if (client->index == 0 && client->operations % KINE_COMPACT_EVERY == KINE_COMPACT_EVERY - 1)
        return kine_compact(client);
    switch (client->operations % 10) {
    case 0:
    case 3:
    case 5:
    case 8:
        return kine_update(client);
    case 1:
    case 6:
        return kine_list(client);
    case 4:
        return kine_poll(client);
    default:
        return kine_get(client, (unsigned)(next_random(client) % KINE_KEYS));
    }
}

/* ---- models with a log of changes, as Juju has them ---- */

/* Each model has three clients that write and three that poll. Only the number of databases differs between
 * the two workloads: clients, statements and the rows that they write and read are the same. */
enum { JUJU_MODELS = 400, JUJU_WRITERS = 3, JUJU_POLLERS = 3 };
enum { JUJU_CLIENTS = JUJU_MODELS * (JUJU_WRITERS + JUJU_POLLERS) };
enum { JUJU_WRITE, JUJU_POLL };

#define JUJU_TRIGGER(event) \
    "CREATE TRIGGER log_" event " AFTER " event " ON unit BEGIN " \
    "INSERT INTO change_log (model, unit, version) VALUES (new.model, new.number, new.version); END"
static const char *const JUJU_SCHEMA[] = {
    "BEGIN",
    "CREATE TABLE unit (model INTEGER, number INTEGER, version INTEGER, status TEXT, "
    "PRIMARY KEY (model, number)) WITHOUT ROWID",
    "CREATE TABLE change_log (id INTEGER PRIMARY KEY AUTOINCREMENT, model INTEGER, unit INTEGER, "
    "version INTEGER)",
    "CREATE INDEX change_log_model ON change_log (model, id)",
    JUJU_TRIGGER("insert"),
    JUJU_TRIGGER("update"),
    "COMMIT",
    NULL,
};
#define JUJU_STATEMENTS \
    {"INSERT INTO unit VALUES (?, ?, 1, ?) " \
     "ON CONFLICT (model, number) DO UPDATE SET status = excluded.status, version = version + 1", \
     "SELECT id, unit, version FROM change_log WHERE model = ? AND id > ? ORDER BY id"}
#define JUJU_HELD "SELECT count(*), NULL FROM change_log"

/* Number of acknowledged writes of each unit. */
static _Atomic int64_t juju_versions[JUJU_MODELS][JUJU_WRITERS];

static enum outcome juju_write(struct client *client, unsigned model, unsigned unit)
{
    struct wire_value values[3];
    enum outcome outcome;
    values[0] = integer(model);
    values[1] = integer(unit);
    values[2] = text(TEXT_100);
    client->under_way = 1;
    outcome = change(client, JUJU_WRITE, 3, values, 1);
    client->under_way = 0;
    if (outcome == DONE)
        atomic_store(&juju_versions[model][unit], ++client->written);
    return outcome;
}

static void take_change(void *arg, size_t count, const char *const *columns, const struct wire_value *values)
{
    struct client *client = arg;
    int64_t id = values[0].integer, unit = values[1].integer, version = values[2].integer;
    (void)count;
    (void)columns;
    if (id <= client->last_id || unit < 0 || unit >= JUJU_WRITERS || version != client->versions[unit] + 1)
        wrong(client, "change %" PRId64 " has version %" PRId64 " of unit %" PRId64, id, version, unit);
    client->last_id = id;
    client->versions[unit] = version;
}

/* Reads the changes since the last poll. It must get each once, and all that were acknowledged before. */
static enum outcome juju_poll(struct client *client, unsigned model)
{
    struct wire_value values[2];
    int64_t acknowledged[JUJU_WRITERS];
    int unit, result;
    for (unit = 0; unit < JUJU_WRITERS; unit++)
        acknowledged[unit] = atomic_load(&juju_versions[model][unit]);
    values[0] = integer(model);
    values[1] = integer(client->last_id);
    result = wire_query_values(&client->wire, client->statements[JUJU_POLL], 2, values, take_change, client);
    if (result != WIRE_OK)
        return refused(client, result);
    for (unit = 0; unit < JUJU_WRITERS; unit++)
        if (client->versions[unit] < acknowledged[unit])
            wrong(client, "version %" PRId64 " of unit %d is missing", acknowledged[unit], unit);
    return DONE;
}

static enum outcome juju(struct client *client)
{
    unsigned model = client->index % JUJU_MODELS, role = client->index / JUJU_MODELS;
    return role < JUJU_WRITERS ? juju_write(client, model, role) : juju_poll(client, model);
}

/* ---- a large database, which store.sh grows and uses in many runs ---- */

static const char *const STORE_SCHEMA[] = {
    "CREATE TABLE IF NOT EXISTS small (id INTEGER PRIMARY KEY, number INTEGER)",
    "CREATE TABLE IF NOT EXISTS filler (id INTEGER PRIMARY KEY, dense BLOB, sparse BLOB)",
    NULL,
};
static const char *const NO_SCHEMA[] = {NULL};
/* Half of these bytes can be compressed. */
#define FILL(rows, half) \
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < " #rows ") " \
    "INSERT INTO filler (dense, sparse) SELECT randomblob(" #half "), zeroblob(" #half ") FROM n"

static enum outcome fill(struct client *client)
{
    return change(client, 0, 0, NULL, -1);
}

static enum outcome replace_small(struct client *client)
{
    struct wire_value values[2];
    values[0] = integer((int64_t)client->operations % SMALL_ROWS + 1);
    values[1] = integer((int64_t)client->operations);
    return change(client, 0, 2, values, 1);
}

static enum outcome read_small(struct client *client)
{
    enum outcome outcome = query(client, 0, 0, NULL);
    if (outcome == DONE)
        expect_read(client, 1, 1, 0);
    return outcome;
}

/* ---- databases that pages.py and growth.py have filled ---- */

enum { PAGES_SMALL_ROWS = 5000, PAGES_LARGE_ROWS = 200000, PAGES_VALUE_SIZE = 100 };
#define SUM_ROWS "SELECT sum(length(value)) FROM rows"
#define LOOK_UP_ROW "SELECT length(value) FROM rows WHERE id = ?"
#define UPDATE_ROW "UPDATE rows SET value = printf('%100d', random()) WHERE id = ?"

static enum outcome sum_of(struct client *client, int rows)
{
    enum outcome outcome = query(client, 0, 0, NULL);
    if (outcome == DONE)
        expect_read(client, 1, rows * PAGES_VALUE_SIZE, 0);
    return outcome;
}

/* The first operation is a scan, which fills the caches. */
static enum outcome look_up_among(struct client *client, int rows)
{
    struct wire_value id = integer((int64_t)next_random(client) % rows + 1);
    enum outcome outcome;
    if (client->operations == 0)
        return sum_of(client, rows);
    outcome = query(client, 1, 1, &id);
    if (outcome == DONE)
        expect_read(client, 1, PAGES_VALUE_SIZE, 0);
    return outcome;
}

static enum outcome look_up_small(struct client *client)
{
    return look_up_among(client, PAGES_SMALL_ROWS);
}

static enum outcome look_up_large(struct client *client)
{
    return look_up_among(client, PAGES_LARGE_ROWS);
}

static enum outcome sum_large(struct client *client)
{
    return sum_of(client, PAGES_LARGE_ROWS);
}

static enum outcome update_small(struct client *client)
{
    struct wire_value id = integer((int64_t)next_random(client) % PAGES_SMALL_ROWS + 1);
    return change(client, 0, 1, &id, 1);
}

static enum outcome count_up(struct client *client)
{
    return change(client, 0, 0, NULL, 1);
}

/* ---- the transaction of pgbench, on the database that bank.py has filled and checks ---- */

enum { BANK_ACCOUNTS = 100000, BANK_TELLERS = 100, BANK_BRANCHES = 10, BANK_AMOUNT_MAX = 5000 };
enum { BANK_STEPS = 5 };

/* Fills the page cache of a SQLite program, which the processes of the clients inherit. */
static const char *const BANK_WARM_UP[] = {"SELECT sum(balance) FROM accounts", NULL};
#define BANK_STATEMENTS \
    {"UPDATE accounts SET balance = balance + ? WHERE id = ?", "SELECT balance FROM accounts WHERE id = ?", \
     "UPDATE tellers SET balance = balance + ? WHERE id = ?", \
     "UPDATE branches SET balance = balance + ? WHERE id = ?", \
     "INSERT INTO history VALUES (?, ?, ?, ?, CURRENT_TIMESTAMP)"}

static struct wire_value random_between(struct client *client, int64_t first, int64_t last)
{
    return integer(first + (int64_t)next_random(client) % (last - first + 1));
}

static void choose_transfer(struct client *client, struct step steps[BANK_STEPS])
{
    struct wire_value account = random_between(client, 1, BANK_ACCOUNTS);
    struct wire_value teller = random_between(client, 1, BANK_TELLERS);
    struct wire_value branch = random_between(client, 1, BANK_BRANCHES);
    struct wire_value amount = random_between(client, -BANK_AMOUNT_MAX, BANK_AMOUNT_MAX);
    steps[0] = (struct step){client->statements[0], 0, 2, {amount, account}};
    steps[1] = (struct step){client->statements[1], 1, 1, {account}};
    steps[2] = (struct step){client->statements[2], 0, 2, {amount, teller}};
    steps[3] = (struct step){client->statements[3], 0, 2, {amount, branch}};
    steps[4] = (struct step){client->statements[4], 0, 4, {teller, branch, account, amount}};
}

static enum outcome count_transfer(struct client *client)
{
    if (client->rows != 1)
        wrong(client, "%" PRIu64 " balances of one account", client->rows);
    client->written++;
    return DONE;
}

static enum outcome transfer_after(struct client *client, const char *begin)
{
    struct step steps[BANK_STEPS];
    enum outcome outcome = exec_text(client, begin);
    int i;
    if (outcome != DONE)
        return outcome;
    choose_transfer(client, steps);
    for (i = 0; i < BANK_STEPS && outcome == DONE; i++) {
        if (steps[i].is_query)
            outcome = query(client, i, steps[i].count, steps[i].values);
        else
            outcome = change(client, i, steps[i].count, steps[i].values, 1);
    }
    if (outcome == DONE)
        outcome = exec_text(client, "COMMIT");
    return outcome == DONE ? count_transfer(client) : rolled_back(client, outcome);
}

static enum outcome deferred_transfer(struct client *client)
{
    return transfer_after(client, "BEGIN");
}

static enum outcome immediate_transfer(struct client *client)
{
    return transfer_after(client, "BEGIN IMMEDIATE");
}

static enum outcome batched_transfer(struct client *client)
{
    struct step steps[BANK_STEPS];
    int result;
    if (wire_commit == NULL)
        wrong(client, "only the C client sends a transaction in one request");
    choose_transfer(client, steps);
    forget_rows(client);
    result = wire_commit(&client->wire, steps, BANK_STEPS, sum_first_column, client);
    return result == WIRE_OK ? count_transfer(client) : refused(client, result);
}

/* ---- list of all workloads ---- */

#define TEN_ROWS "(?, ?), (?, ?), (?, ?), (?, ?), (?, ?), (?, ?), (?, ?), (?, ?), (?, ?), (?, ?)"

static const struct workload WORKLOADS[] = {
    {"insert", ROWS_SCHEMA, {INSERT_ROW}, insert, ROWS_HELD, 0, 0, 0},
    {"transaction", ROWS_SCHEMA, {INSERT_ROW}, transaction, ROWS_HELD, 0, 0, 0},
    {"batch",
     ROWS_SCHEMA,
     {"INSERT INTO rows (client, value) VALUES " TEN_ROWS ", " TEN_ROWS ", " TEN_ROWS ", " TEN_ROWS
      ", " TEN_ROWS ", " TEN_ROWS ", " TEN_ROWS ", " TEN_ROWS ", " TEN_ROWS ", " TEN_ROWS},
     batch,
     ROWS_HELD,
     0, 0, 0},
    {"upsert",
     KEYS_SCHEMA,
     {"INSERT INTO keys (key, value, version) VALUES (?, ?, 1) "
      "ON CONFLICT (key) DO UPDATE SET value = excluded.value, version = version + 1"},
     upsert,
     "SELECT coalesce(sum(version), 0), NULL FROM keys",
     0, 0, 0},
    {"read", ROWS_SCHEMA, {READ_ROW}, point_read, ROWS_HELD, 0, 0, 0},
    {"read-text", ROWS_SCHEMA, {NULL}, text_read, ROWS_HELD, 0, 0, 0},
    {"scan",
     ROWS_SCHEMA,
     {"SELECT id, number, value FROM seeded WHERE id >= ? ORDER BY id LIMIT 1000"},
     scan,
     ROWS_HELD,
     0, 0, 0},
    {"mix", ROWS_SCHEMA, {INSERT_ROW, READ_ROW}, mix, ROWS_HELD, 0, 0, 0},
    {"writes-0", MANY_ROWS_SCHEMA, {INSERT_ROW, READ_ROW}, no_writes, ROWS_HELD, 0, 0, 0},
    {"writes-0.1", MANY_ROWS_SCHEMA, {INSERT_ROW, READ_ROW}, rare_writes, ROWS_HELD, 0, 0, 0},
    {"writes-1", MANY_ROWS_SCHEMA, {INSERT_ROW, READ_ROW}, some_writes, ROWS_HELD, 0, 0, 0},
    {"large", ROWS_SCHEMA, {INSERT_ROW}, large, ROWS_HELD, 0, 0, 0},
    {"kine",
     KINE_SCHEMA,
     {"INSERT INTO kine (name, created, deleted, create_revision, prev_revision, lease, value, old_value) "
      "VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
      "SELECT " KINE_COLUMNS " FROM kine AS kv WHERE kv.name = ? ORDER BY kv.id DESC LIMIT 1",
      "SELECT " KINE_COLUMNS " FROM kine AS kv JOIN (SELECT max(id) AS id FROM kine "
      "WHERE name >= ? AND name < ? GROUP BY name) AS newest ON newest.id = kv.id "
      "WHERE kv.deleted = 0 ORDER BY kv.name",
      "SELECT " KINE_COLUMNS " FROM kine AS kv WHERE kv.id > ? ORDER BY kv.id LIMIT 500",
      "SELECT max(id) FROM kine",
      "DELETE FROM kine WHERE id <= ? AND EXISTS (SELECT 1 FROM kine AS newer WHERE newer.name = kine.name "
      "AND newer.id > kine.id)"},
     kine,
     /* AUTOINCREMENT counts every row that was committed, also those that a compaction removed. */
     "SELECT coalesce((SELECT seq FROM sqlite_sequence WHERE name = 'kine'), 0), NULL",
     0, 0, 0},
    {"beside",
     ROWS_SCHEMA,
     {INSERT_ROW,
      "SELECT count(*) FROM (SELECT id FROM seeded LIMIT 2000) AS a, "
      "(SELECT number FROM seeded LIMIT 2000) AS b WHERE a.id + b.number > 0"},
     beside,
     ROWS_HELD,
     1, 0, 0},
    {"juju", JUJU_SCHEMA, JUJU_STATEMENTS, juju, JUJU_HELD, 0, JUJU_CLIENTS, JUJU_MODELS},
    {"juju-4", JUJU_SCHEMA, JUJU_STATEMENTS, juju, JUJU_HELD, 0, JUJU_CLIENTS, 4},
    {"fill-1mb", STORE_SCHEMA, {FILL(250, 2000)}, fill, NULL, 0, 0, 0},
    {"fill-40kb", STORE_SCHEMA, {FILL(1, 20000)}, fill, NULL, 0, 0, 0},
    {"replace-small", STORE_SCHEMA, {"REPLACE INTO small VALUES (?, ?)"}, replace_small, NULL, 0, 0, 0},
    {"read-small", NO_SCHEMA, {"SELECT id FROM small WHERE id = 1"}, read_small, NULL, 0, 0, 0},
    {"lookup-small", NO_SCHEMA, {SUM_ROWS, LOOK_UP_ROW}, look_up_small, NULL, 0, 0, 0},
    {"lookup-large", NO_SCHEMA, {SUM_ROWS, LOOK_UP_ROW}, look_up_large, NULL, 0, 0, 0},
    {"sum-large", NO_SCHEMA, {SUM_ROWS}, sum_large, NULL, 0, 0, 0},
    {"update-small", NO_SCHEMA, {UPDATE_ROW}, update_small, NULL, 0, 0, 0},
    {"count", NO_SCHEMA, {"UPDATE counter SET n = n + 1"}, count_up, NULL, 0, 0, 0},
    {"deferred-bank", NO_SCHEMA, BANK_STATEMENTS, deferred_transfer, NULL, 0, 0, 0},
    {"immediate-bank", BANK_WARM_UP, BANK_STATEMENTS, immediate_transfer, NULL, 0, 0, 0},
    {"batched-bank", NO_SCHEMA, BANK_STATEMENTS, batched_transfer, NULL, 0, 0, 0},
};

const struct workload *find_workload(const char *name)
{
    size_t i;
    for (i = 0; i < sizeof WORKLOADS / sizeof *WORKLOADS; i++)
        if (strcmp(WORKLOADS[i].name, name) == 0)
            return &WORKLOADS[i];
    return NULL;
}

void print_workloads(void)
{
    size_t i;
    for (i = 0; i < sizeof WORKLOADS / sizeof *WORKLOADS; i++)
        fprintf(stderr, " %s", WORKLOADS[i].name);
}
