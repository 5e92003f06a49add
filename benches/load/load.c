/*
 * Load generator of the benchmarks. Each client has its own connection to the leader, and executes one
 * operation after the other. It also has its own thread, unless the workload has a fixed number of clients.
 *
 *     load [-r RATE] [-w PAUSE_US] [-n COUNT] [-p] [-l] WORKLOAD THREADS WARM_UP_MS DURATION_MS DATABASE ADDRESS...
 *
 * The addresses are those of the servers 1, 2, ... Most workloads need a new database. The program creates
 * the tables, and prints "begin" and "end" when the measured time begins and ends. Then it waits for the last
 * operations, checks that the database contains all acknowledged writes, and prints one JSON object. Exit
 * code 1 means that an answer was wrong or a write is lost. The measured time ends early on SIGTERM, or when
 * each thread has done COUNT operations in it.
 *
 * An operation that is refused because of another writer (SQLITE_BUSY) is retried after a random backoff that
 * grows from 50 us to 12.8 ms, as a program would do it; the backoff is part of its latency. Latencies
 * include all operations that were under way in the measured time, and the throughput all that ended in it.
 *
 * Its requests go through c-tests/wire_client.c, or through via_client.c or via_sqlite.c in its place.
 *
 * With RATE the loop is open: so many operations a second are planned at equal distances, and the threads
 * take them in turns. A latency counts from the planned time, so a stall also delays what should have begun
 * meanwhile. Latencies include all operations that were planned for the measured time.
 *
 * With PAUSE_US a thread waits that long after each operation, which is no part of a latency.
 *
 * A single address is taken for the leader, whatever its id. With -l it may be a follower, which then
 * answers linearizable reads itself; this needs wire_client.c, and a DATABASE of at most 7 bytes.
 *
 * With -p each client is a process instead of a thread, and the measured time cannot end early.
 *
 * Each client uses a blocking socket, with one send and one receive for each request. An epoll loop would
 * need as many system calls, and would be harder to read. The result contains the processor time of this
 * program.
 */
#include <inttypes.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "load.h"

enum { THREADS_MAX = 1024, STACK_SIZE = 256 << 10 };
enum { TIMEOUT_MS = 60000, LEADER_WAIT_MS = 600000, DRAIN_MS = 20000 };
enum { PAUSE_MIN_US = 50, PAUSE_DOUBLINGS = 8 };
/* Room for the latencies of a client that is a process. Only the used part takes memory. */
enum { PROCESS_LATENCIES_MAX = 1 << 25 };
enum { WARMING_UP, MEASURED, OVER };

static char **addresses;
static int address_count;
static const char *database;
static atomic_int *phase;
static int has_processes;
static int reads_locally;
static double pause_us;
static unsigned client_count, thread_count;
static double offered_rate; /* 0: a closed loop */
static uint64_t operation_limit = UINT64_MAX;
static atomic_uint threads_at_limit;
static double started_at_us, measured_from_us;
static _Atomic double measured_until_us;

static double now_us(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (double)time.tv_sec * 1e6 + (double)time.tv_nsec / 1e3;
}

static struct timespec timespec_of(double us)
{
    struct timespec time;
    time.tv_sec = (time_t)(us / 1e6);
    time.tv_nsec = (long)((us - (double)time.tv_sec * 1e6) * 1e3);
    return time;
}

static void sleep_until(double us)
{
    struct timespec time = timespec_of(us);
    clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &time, NULL);
}

static void sleep_us(double us)
{
    sleep_until(now_us() + us);
}

/* Returns zeroed memory that the processes of the clients share. */
static void *shared_memory(size_t size)
{
    void *memory = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (memory == MAP_FAILED) {
        perror("load");
        exit(1);
    }
    return memory;
}

/* xorshift64* */
uint64_t next_random(struct client *client)
{
    client->random ^= client->random >> 12;
    client->random ^= client->random << 25;
    client->random ^= client->random >> 27;
    return client->random * UINT64_C(2685821657736338717) >> 16;
}

void wrong(const struct client *client, const char *format, ...)
{
    va_list arguments;
    fprintf(stderr, "load: %s, client %u: ", client->workload->name, client->index);
    va_start(arguments, format);
    vfprintf(stderr, format, arguments);
    va_end(arguments);
    fputc('\n', stderr);
    exit(1);
}

/* ---- connections ---- */

/* Sends the request LOCAL, whose answer is EMPTY. */
static int ask_for_local_reads(const struct wire_client *wire)
{
    unsigned char request[40] = {4, 0, 0, 0, 16, 0, 0, 0, 0, 0, 0, 'l', 'a', 'c', 'o', 'l'}, answer[16];
    snprintf((char *)request + 32, 8, "%s", database);
    return write(wire->fd, request, sizeof request) == sizeof request
           && recv(wire->fd, answer, sizeof answer, MSG_WAITALL) == sizeof answer && answer[4] == 8;
}

/* Asks the servers in turn who leads, and connects to that one. */
static int connect_to_leader(struct client *client, int first)
{
    int i;
    for (i = 0; i < address_count; i++) {
        const char *address = addresses[(first + i) % address_count];
        uint64_t id = 0;
        if (wire_connect(&client->wire, address, TIMEOUT_MS) == WIRE_OK
            && wire_leader(&client->wire, &id) == WIRE_OK && id >= 1
            && (address_count == 1 || id <= (uint64_t)address_count)) {
            if (reads_locally && !ask_for_local_reads(&client->wire))
                wrong(client, "%s refuses local reads", address);
            if (address_count == 1 || strcmp(addresses[id - 1], address) == 0)
                return 1;
            wire_close(&client->wire);
            if (wire_connect(&client->wire, addresses[id - 1], TIMEOUT_MS) == WIRE_OK)
                return 1;
        }
        wire_close(&client->wire);
    }
    return 0;
}

/* Connects to the leader, opens the database and prepares all statements. */
static int reconnect(struct client *client)
{
    double end = now_us() + LEADER_WAIT_MS * 1e3;
    char name[256];
    int attempt, i;
    snprintf(name, sizeof name, client->database == 0 ? "%s" : "%s-%u", database, client->database);
    wire_close(&client->wire);
    for (attempt = 0; now_us() < end; attempt++) {
        if (connect_to_leader(client, attempt)) {
            const char *const *statements = client->workload->statements;
            int result = wire_open(&client->wire, name);
            for (i = 0; result == WIRE_OK && i < STATEMENTS_MAX && statements[i] != NULL; i++)
                result = wire_prepare(&client->wire, statements[i], &client->statements[i]);
            if (result == WIRE_OK)
                return 1;
            wire_close(&client->wire);
        }
        /* A single client may measure the time until the first answer. */
        sleep_us(client_count == 1 ? 1000 : 20000);
    }
    return 0;
}

/* ---- a client ---- */

static void count_refusal(struct client *client)
{
    int broken = client->wire.fd < 0 || client->wire.code == 0, i;
    uint64_t code = broken ? 0 : client->wire.code;
    for (i = 0; i < CODES_MAX - 1 && client->codes[i].count > 0; i++)
        if (client->codes[i].code == code)
            break;
    if (client->codes[i].count++ == 0) {
        client->codes[i].code = code;
        snprintf(client->codes[i].text, sizeof client->codes[i].text, "%.60s", client->wire.error);
    }
}

static void pause_busy(struct client *client, int attempt)
{
    double longest = PAUSE_MIN_US * (double)(1 << (attempt < PAUSE_DOUBLINGS ? attempt : PAUSE_DOUBLINGS));
    sleep_us(longest * (0.5 + (double)(next_random(client) % 1000) / 2000));
}

/* Retries an operation until it succeeds. Returns 0 if this takes too long after the measured time. */
static int operate_until_done(struct client *client)
{
    int attempt;
    for (attempt = 0;; attempt++) {
        enum outcome outcome;
        int at = atomic_load(phase);
        if (at == OVER && now_us() > measured_until_us + DRAIN_MS * 1e3)
            return 0;
        client->wire.code = 0;
        outcome = client->workload->operate(client);
        if (outcome == DONE)
            return 1;
        if (outcome == BUSY) {
            client->busy += at == MEASURED;
            pause_busy(client, attempt);
            continue;
        }
        count_refusal(client);
        if (atomic_load(phase) == OVER)
            return 0;
        sleep_us(1000);
        if (!reconnect(client))
            wrong(client, "no leader in %d ms: %s", LEADER_WAIT_MS, client->wire.error);
    }
}

static void note_latency(struct client *client, double us)
{
    if (client->latency_count == client->latency_capacity) {
        if (has_processes)
            wrong(client, "too many operations: measure a shorter time");
        client->latency_capacity = client->latency_capacity * 2 + 4096;
        client->latencies_us =
            realloc(client->latencies_us, client->latency_capacity * sizeof *client->latencies_us);
        if (client->latencies_us == NULL)
            wrong(client, "out of memory");
    }
    client->latencies_us[client->latency_count++] = us;
}

/* Runs the clients of a thread: the given one, and each that follows at a distance of `thread_count`. */
static void *run_clients(void *arg)
{
    struct client *first = arg;
    unsigned own = (client_count - first->index + thread_count - 1) / thread_count;
    uint64_t turn, measured = 0;
    /* By default a sleep may take 50 us longer, which an open loop would count as latency. */
    if (offered_rate > 0)
        prctl(PR_SET_TIMERSLACK, 1UL);
    for (turn = first->index;; turn += thread_count) {
        struct client *client = own == 1 ? first : first + next_random(first) % own * thread_count;
        double now = now_us();
        double begin = offered_rate > 0 ? started_at_us + (double)turn * 1e6 / offered_rate : now;
        int done;
        if (begin >= measured_until_us)
            return NULL;
        if (begin > now)
            sleep_until(begin);
        done = operate_until_done(client);
        now = now_us();
        client->operations++;
        if ((offered_rate > 0 ? begin : now) >= measured_from_us)
            note_latency(client, now - begin);
        client->done += done && now >= measured_from_us && now < measured_until_us;
        if (now >= measured_from_us && ++measured == operation_limit) {
            if (atomic_fetch_add(&threads_at_limit, 1) + 1 == thread_count)
                kill(getpid(), SIGUSR1);
            return NULL;
        }
        if (pause_us > 0)
            sleep_us(pause_us);
    }
}

static void start_process(struct client *client)
{
    pid_t child;
    client->latency_capacity = PROCESS_LATENCIES_MAX;
    client->latencies_us = shared_memory(PROCESS_LATENCIES_MAX * sizeof *client->latencies_us);
    child = fork();
    if (child < 0)
        wrong(client, "no process");
    if (child > 0)
        return;
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (!reconnect(client))
        wrong(client, "no leader: %s", client->wire.error);
    run_clients(client);
    wire_close(&client->wire);
    exit(0);
}

static void wait_for_process(const struct client *clients)
{
    int status;
    if (wait(&status) < 0 || status != 0)
        wrong(clients, "the process of a client has failed");
}

/* ---- before and after ---- */

static unsigned database_count(const struct workload *workload)
{
    return workload->databases > 0 ? workload->databases : 1;
}

static void create_tables(struct client maker)
{
    struct workload nothing = *maker.workload;
    unsigned i;
    nothing.statements[0] = NULL;
    maker.workload = &nothing;
    if (!reconnect(&maker))
        wrong(&maker, "no leader: %s", maker.wire.error);
    for (i = 0; nothing.schema[i] != NULL; i++)
        if (wire_exec(&maker.wire, nothing.schema[i]) != WIRE_OK)
            wrong(&maker, "%s: %s", nothing.schema[i], maker.wire.error);
    wire_close(&maker.wire);
}

static void prepare(struct client *clients)
{
    unsigned i;
    for (i = 0; i < database_count(clients->workload); i++)
        create_tables(clients[i]);
    for (i = 0; i < client_count && !has_processes; i++)
        if (!reconnect(&clients[i]))
            wrong(&clients[i], "no leader: %s", clients[i].wire.error);
}

struct held {
    int64_t written;
    int64_t sum;
    int has_sum;
};

static void take_held(void *arg, size_t count, const char *const *columns, const struct wire_value *values)
{
    struct held *held = arg;
    (void)columns;
    held->written = values[0].integer;
    held->has_sum = count > 1 && values[1].kind == WIRE_INTEGER;
    held->sum = held->has_sum ? values[1].integer : 0;
}

/* Checks that the database of a client has all acknowledged writes, and otherwise only those whose outcome is
 * unknown. The client is the first one of that database. */
static void compare(struct client *first)
{
    struct held held = {0, 0, 0};
    int64_t written = 0, sum = 0, unknown = 0;
    unsigned i;
    for (i = 0; first->index + i < client_count; i += database_count(first->workload)) {
        written += first[i].written;
        sum += first[i].written_sum;
        unknown += first[i].unknown;
    }
    if (!reconnect(first) || wire_query(&first->wire, first->workload->held, take_held, &held) != WIRE_OK)
        wrong(first, "the database cannot be compared: %s", first->wire.error);
    if (held.written < written || held.written > written + unknown)
        wrong(first, "%" PRId64 " in the database, %" PRId64 " acknowledged, %" PRId64 " unknown",
              held.written, written, unknown);
    if (held.has_sum && unknown == 0 && held.sum != sum)
        wrong(first, "the row ids in the database have the sum %" PRId64 ", those acknowledged %" PRId64,
              held.sum, sum);
}

static void print_writes(const struct client *clients, unsigned count)
{
    int64_t written = 0, unknown = 0;
    unsigned i;
    for (i = 0; i < count; i++) {
        written += clients[i].written;
        unknown += clients[i].unknown;
    }
    printf("\"written\": %" PRId64 ", \"unknown\": %" PRId64 ", ", written, unknown);
}

static int compare_numbers(const void *one, const void *other)
{
    double a = *(const double *)one, b = *(const double *)other;
    return (a > b) - (a < b);
}

static double percentile(const double *sorted, size_t count, double share)
{
    size_t at = (size_t)((double)count * share);
    return count == 0 ? 0 : sorted[at < count ? at : count - 1];
}

static void print_latencies(const struct client *clients, unsigned count)
{
    size_t total = 0;
    double *all;
    unsigned i;
    for (i = 0; i < count; i++)
        total += clients[i].latency_count;
    all = malloc((total + 1) * sizeof *all);
    if (all == NULL)
        wrong(clients, "out of memory");
    for (i = 0, total = 0; i < count; i++) {
        if (clients[i].latency_count > 0)
            memcpy(all + total, clients[i].latencies_us, clients[i].latency_count * sizeof *all);
        total += clients[i].latency_count;
    }
    qsort(all, total, sizeof *all, compare_numbers);
    printf("\"samples\": %zu, \"p50_us\": %.1f, \"p99_us\": %.1f, ", total, percentile(all, total, 0.5),
           percentile(all, total, 0.99));
    printf("\"p999_us\": %.1f, \"max_us\": %.1f, ", percentile(all, total, 0.999), percentile(all, total, 1));
    printf("\"second_max_us\": %.1f, ", total > 1 ? all[total - 2] : 0);
    free(all);
}

/* Prints a text of a server as a JSON string. Special characters become spaces. */
static void print_text(const char *text)
{
    for (; *text != '\0'; text++)
        putchar(*text < ' ' || *text == '"' || *text == '\\' ? ' ' : *text);
}

static void print_refusals(const struct client *clients, unsigned count)
{
    unsigned i, j, more = 0;
    printf("\"refusals\": [");
    for (i = 0; i < count; i++)
        for (j = 0; j < CODES_MAX && clients[i].codes[j].count > 0; j++) {
            printf("%s{\"code\": %" PRIu64 ", \"count\": %" PRIu64 ", \"text\": \"", more++ > 0 ? ", " : "",
                   clients[i].codes[j].code, clients[i].codes[j].count);
            print_text(clients[i].codes[j].text);
            printf("\"}");
        }
    printf("]}\n");
}

static double processor_us(void)
{
    struct rusage usage;
    getrusage(RUSAGE_SELF, &usage);
    return (double)(usage.ru_utime.tv_sec + usage.ru_stime.tv_sec) * 1e6
           + (double)(usage.ru_utime.tv_usec + usage.ru_stime.tv_usec);
}

static void say(const char *word)
{
    puts(word);
    fflush(stdout);
}

/* Waits for the end of the measured time, which one of these blocked signals brings forward. */
static void wait_for_end(const sigset_t *signals)
{
    double left_us;
    while ((left_us = measured_until_us - now_us()) > 0) {
        struct timespec time = timespec_of(left_us);
        if (sigtimedwait(signals, NULL, &time) > 0)
            measured_until_us = now_us();
    }
}

/* Runs the clients, and prints the first members of the result. */
static void run(struct client *clients, double warm_up_ms, double duration_ms)
{
    static pthread_t threads[THREADS_MAX];
    pthread_attr_t attributes;
    double processor;
    uint64_t done = 0, busy = 0, surroundings = 0;
    unsigned i, measured = clients->workload->beside ? 1 : client_count;
    sigset_t signals;
    sigemptyset(&signals);
    sigaddset(&signals, SIGTERM);
    sigaddset(&signals, SIGUSR1);
    pthread_sigmask(SIG_BLOCK, &signals, NULL);
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, STACK_SIZE);
    started_at_us = now_us();
    measured_from_us = started_at_us + warm_up_ms * 1e3;
    measured_until_us = measured_from_us + duration_ms * 1e3;
    for (i = 0; i < thread_count; i++)
        if (has_processes)
            start_process(&clients[i]);
        else if (pthread_create(&threads[i], &attributes, run_clients, &clients[i]) != 0)
            wrong(&clients[i], "no thread");
    sleep_until(measured_from_us);
    processor = processor_us();
    atomic_store(phase, MEASURED);
    say("begin");
    wait_for_end(&signals);
    atomic_store(phase, OVER);
    processor = processor_us() - processor;
    say("end");
    for (i = 0; i < thread_count; i++)
        if (has_processes)
            wait_for_process(clients);
        else
            pthread_join(threads[i], NULL);
    for (i = 0; i < client_count; i++) {
        *(i < measured ? &done : &surroundings) += clients[i].done;
        busy += clients[i].busy;
    }
    printf("{\"seconds\": %.6f, \"done\": %" PRIu64 ", \"busy\": %" PRIu64 ", \"beside\": %" PRIu64
           ", \"load_cpu_us\": %.0f, ",
           (measured_until_us - measured_from_us) / 1e6, done, busy, surroundings, processor);
    print_latencies(clients, measured);
}

static int usage(void)
{
    fprintf(stderr, "usage: load [-r RATE] [-w PAUSE_US] [-n COUNT] [-p] [-l] WORKLOAD THREADS WARM_UP_MS "
                    "DURATION_MS DATABASE ADDRESS...\nworkloads:");
    print_workloads();
    fprintf(stderr, "\n");
    return 2;
}

int main(int argc, char **argv)
{
    const struct workload *workload;
    struct client *clients;
    unsigned i;
    for (; argc > 2 && argv[1][0] == '-'; argc--, argv++) {
        if (strcmp(argv[1], "-p") == 0) {
            has_processes = 1;
            continue;
        }
        if (strcmp(argv[1], "-l") == 0) {
            reads_locally = 1;
            continue;
        }
        if (strcmp(argv[1], "-r") == 0 && atof(argv[2]) > 0)
            offered_rate = atof(argv[2]);
        else if (strcmp(argv[1], "-w") == 0 && atof(argv[2]) > 0)
            pause_us = atof(argv[2]);
        else if (strcmp(argv[1], "-n") == 0 && atoll(argv[2]) > 0)
            operation_limit = (uint64_t)atoll(argv[2]);
        else
            return usage();
        argc--;
        argv++;
    }
    workload = argc > 6 ? find_workload(argv[1]) : NULL;
    thread_count = argc > 6 ? (unsigned)atoi(argv[2]) : 0;
    if (workload == NULL || thread_count < 1 || thread_count > THREADS_MAX)
        return usage();
    signal(SIGPIPE, SIG_IGN);
    database = argv[5];
    addresses = argv + 6;
    address_count = argc - 6;
    client_count = workload->clients > 0 ? workload->clients : thread_count;
    if (has_processes && client_count != thread_count)
        return usage();
    clients = shared_memory(client_count * sizeof *clients);
    phase = shared_memory(sizeof *phase);
    for (i = 0; i < client_count; i++) {
        clients[i].workload = workload;
        clients[i].index = i;
        clients[i].database = i % database_count(workload);
        clients[i].wire.fd = -1;
        clients[i].random = UINT64_C(88172645463325252) + i * UINT64_C(0x9E3779B97F4A7C15);
    }
    prepare(clients);
    run(clients, atof(argv[3]), atof(argv[4]));
    for (i = 0; workload->held != NULL && i < database_count(workload); i++)
        compare(&clients[i]);
    print_writes(clients, client_count);
    print_refusals(clients, client_count);
    for (i = 0; i < client_count; i++) {
        wire_close(&clients[i].wire);
        if (!has_processes)
            free(clients[i].latencies_us);
    }
    return 0;
}
