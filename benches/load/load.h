/* Declarations that the main program of the load generator (load.c) and its workloads (workloads.c) share. */
#ifndef LOAD_H
#define LOAD_H

#include <stddef.h>
#include <stdint.h>

#include "../../c-tests/wire_client.h"

enum { STATEMENTS_MAX = 8, COLUMNS_MAX = 16, CODES_MAX = 16, KEYS_MAX = 20 };

/* Result of an operation. */
enum outcome {
    DONE,   /* all answers were correct */
    BUSY,   /* refused without an effect, because another client writes; is retried */
    REFUSED /* any other refusal, or a broken connection; the client searches for the leader */
};

/* Client with its own connection, which executes one operation at a time. */
struct client {
    const struct workload *workload;
    unsigned index;
    unsigned database; /* number of the one that it opens */
    struct wire_client wire;
    uint32_t statements[STATEMENTS_MAX];
    uint64_t random;     /* state of the generator */
    uint64_t operations; /* started so far, without retries */
    int64_t last_id;     /* greatest row id of this client, or last revision that it read */
    uint64_t rows;       /* rows that the current operation has read so far */
    int64_t sum;         /* of their first column */
    uint64_t bytes;      /* in their last column */
    int64_t versions[KEYS_MAX]; /* newest one that it knows of each of its keys */
    /* Expected rows at the end: those that were acknowledged, and those that may or may not be there. */
    int64_t written;
    int64_t written_sum;
    int64_t unknown;
    int64_t under_way; /* rows that the current request may write */
    /* Results within the measured time. */
    uint64_t done;
    uint64_t busy;
    double *latencies_us;
    size_t latency_count;
    size_t latency_capacity;
    struct {
        uint64_t code; /* 0 for a broken connection */
        uint64_t count;
        char text[64];
    } codes[CODES_MAX];
};

struct workload {
    const char *name;
    const char *const *schema;                 /* statements before the load, ends with NULL */
    const char *statements[STATEMENTS_MAX];    /* prepared by every client */
    enum outcome (*operate)(struct client *client);
    /* Query for one row, with the expected sum of `written`, and of `written_sum` or NULL. A workload without
     * this query can continue in a database that it has used before. */
    const char *held;
    /* Whether only the first client writes and is measured, while the others produce load. */
    int beside;
    /* Number of clients, among which the threads take turns; 0: one for each thread. */
    unsigned clients;
    /* Number of databases, over which the clients are spread evenly; 0: one. */
    unsigned databases;
};

const struct workload *find_workload(const char *name);
void print_workloads(void);

/* Prepared statement of wire_commit, with integer parameters. It either changes one row or returns one. */
struct step {
    uint32_t statement;
    int is_query;
    size_t count;
    struct wire_value values[4];
};

/* Executes a transaction in one request. Only via_client.c has this function; otherwise it is NULL. */
__attribute__((weak)) int wire_commit(struct wire_client *client, const struct step *steps, size_t count,
                                      wire_row_function row, void *arg);

uint64_t next_random(struct client *client);

/* Ends the program after a wrong answer, because the measurement is then worthless. */
void wrong(const struct client *client, const char *format, ...);

#endif
