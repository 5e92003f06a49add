"""One tenant cannot stop the others: by the memory of its connections, or by the size of its database."""

import contextlib
import json
import sqlite3
from pathlib import Path

import pytest

# Each of the two pools has 16 MiB.
BUDGET = ["--memory-budget", 32]
TEMPORARY = "PRAGMA temp_store = MEMORY; CREATE TEMP TABLE t (v);"
NOMEM = 7
FULL = 13
PREPARE = 4
STATEMENT = 5


def rows(kilobytes):
    return f"""WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {kilobytes // 4})
        SELECT printf('%4000d', i) FROM n"""


def insert(kilobytes):
    return f"INSERT INTO t {rows(kilobytes)}"


def connect(cluster, database, sql="CREATE TABLE IF NOT EXISTS t (v)"):
    from cluster import PATIENCE_S, Client

    client = Client(cluster.leader().address, PATIENCE_S)
    client.open(database)
    client.exec(sql)
    return client


def refusal(client, sql):
    from cluster import Refused

    with pytest.raises(Refused) as refused:
        client.exec(sql)
    return refused.value


def status(cluster, column):
    return cluster.query(f"SELECT {column} FROM dqlite_status", "operator")[0][0]


def hold_temporary_table(cluster):
    return [connect(cluster, "noisy", TEMPORARY + insert(12_000))]


def hold_many_connections(cluster):
    """Each is smaller than that of the other tenant."""
    return [connect(cluster, "noisy", TEMPORARY + insert(1000)) for _ in range(11)]


def hold_statements(cluster):
    from cluster import text, word

    client = connect(cluster, "noisy")
    for _ in range(40):
        client.call(PREPARE, word(0) + text(f"SELECT '{'x' * 100_000}'"), STATEMENT)
    return [client]


def hold_sorter(cluster):
    """Each reads few of its rows, which are more than the buffers of a socket take."""
    clients = [connect(cluster, "noisy", "PRAGMA temp_store = MEMORY") for _ in range(3)]
    for client in clients:
        client.ask(f"SELECT *, zeroblob(50000) FROM ({rows(3500)} GROUP BY 1)")
        client.receive()
    return clients


def hold_dirty_pages(cluster):
    client = connect(cluster, "noisy")
    client.exec("PRAGMA cache_spill = OFF; BEGIN;" + insert(12_000))
    return [client]


@pytest.mark.parametrize(
    "hold", [hold_temporary_table, hold_many_connections, hold_statements, hold_sorter, hold_dirty_pages]
)
def test_the_largest_holder_of_the_heap_is_evicted(hold, serve):
    from cluster import wait_for

    cluster = serve(1, *BUDGET)
    noisy = hold(cluster)
    quiet = connect(cluster, "quiet", TEMPORARY + insert(6000))
    # The connection that asks has some memory too.
    wait_for("an eviction", lambda: status(cluster, "memory_evictions AND heap_size < heap_limit + 200000"))
    assert quiet.query("SELECT count(*) FROM t")[0][0] == 1500
    events = quiet.query("SELECT text FROM dqlite_events WHERE text LIKE 'evicted%'")
    assert 1 <= len(events) <= len(noisy)
    assert all('"noisy"' in text for (text,) in events)


def test_the_largest_holder_is_refused_and_named_and_keeps_what_nobody_needs(serve, dqlite):
    from cluster import wait_for

    cluster = serve(1, *BUDGET)
    noisy = connect(cluster, "noisy", TEMPORARY + insert(13_000))
    assert refusal(noisy, insert(4000)).code == NOMEM
    connect(cluster, "quiet").exec(insert(500))
    [warning] = json.loads(dqlite("status", "-s", cluster.servers, "--json"))["warnings"]
    assert 'Those of "noisy" hold' in warning
    assert noisy.query("SELECT count(*) FROM t")[0][0] == 3250
    noisy.exec("PRAGMA temp_store = FILE")
    wait_for("an empty heap", lambda: status(cluster, "heap_size") < 1 << 20)


def test_a_host_that_has_used_sqlite_before_its_node_still_finds_the_holder(launch, cc, work, monkeypatch):
    from cluster import PATIENCE_S, Client, wait_for

    source = "#include <sqlite3.h>\n__attribute__((constructor)) static void use(void) { sqlite3_malloc(8); }"
    (work / "early.c").write_text(source)
    early = cc("early.so", work / "early.c", "-shared", "-fPIC", "-lsqlite3")
    with monkeypatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(early))
        server = launch(*BUDGET)
    wait_for("the node", server.was_ready)
    noisy, quiet = (Client(server.address, PATIENCE_S) for _ in range(2))
    for client, name, kilobytes in (quiet, "quiet", 100), (noisy, "noisy", 18_000):
        client.open(name)
        client.exec(TEMPORARY + insert(kilobytes))
    wait_for("an eviction", lambda: quiet.query("SELECT memory_evictions FROM dqlite_status")[0][0])
    assert refusal(noisy, insert(4)).code == NOMEM


def test_an_evicted_transaction_is_rolled_back_and_its_rest_cannot_commit(serve):
    from cluster import wait_for

    cluster = serve(1, *BUDGET)
    noisy = connect(cluster, "noisy")
    quiet = connect(cluster, "quiet")
    noisy.exec("PRAGMA cache_size = 10; BEGIN;" + insert(6500))
    quiet.exec("PRAGMA cache_size = 10; BEGIN;" + insert(2500))
    wait_for("an eviction", lambda: status(cluster, "memory_evictions"))
    quiet.exec("COMMIT")
    assert "other clients needed the memory" in refusal(noisy, insert(4)).text
    with pytest.raises(ConnectionError):
        noisy.exec(insert(4))
    assert [cluster.query("SELECT count(*) FROM t", name)[0][0] for name in ("noisy", "quiet")] == [0, 625]


def test_caches_shrink_before_anybody_is_refused(serve):
    cluster = serve(1, *BUDGET)
    connect(cluster, "app").exec(insert(4000))
    readers = [connect(cluster, "app", "PRAGMA cache_size = 100000") for _ in range(15)]
    for reader in readers * 2:
        assert reader.query("SELECT sum(v > '') FROM t")[0][0] == 1000
    assert status(cluster, "memory_evictions") == 0


def test_the_memory_of_a_deleted_database_returns_while_another_one_is_written(serve):
    from cluster import wait_for

    cluster = serve(1)
    large = connect(cluster, "large")
    busy = connect(cluster, "busy")
    for _ in range(10):
        large.exec(insert(4000))

    def resident_pages():
        busy.exec("REPLACE INTO t (rowid, v) VALUES (1, random())")
        return int(Path(f"/proc/{cluster.members[0].process.pid}/statm").read_text().split()[1])

    before = resident_pages()
    large.exec("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT")
    wait_for("less memory", lambda: resident_pages() < before - 7000)


@pytest.mark.smoke
@pytest.mark.parametrize("way", ["sql", "extension", "mount"])
def test_a_database_cannot_grow_beyond_its_limit_and_can_shrink(way, request, serve, dqlite, stage, work):
    from pools import Pool

    cluster = serve(1)
    client = connect(cluster, "app")
    if way == "mount":
        host = request.getfixturevalue("mount_host")
        client = host.connect(host.mount(cluster.servers).db / "app")
    elif way == "extension":
        dqlite("link", "-s", cluster.servers, "app", "app.db")
        pool = Pool(1, [stage.program, "run", "--"])
        client = pool.connections[0].open(work / "app.db")
    client.exec(insert(400))
    limit = ["database", "limit", "-s", cluster.servers, "app"]
    assert "app may grow to 100 kB. It has 417 kB" in dqlite(*limit, "100kB")
    assert '"app" (417 %)' in dqlite("status", "-s", cluster.servers)
    client.query("PRAGMA max_page_count = 100000")
    assert refusal(client, insert(4)).code == FULL
    for sql in "DELETE FROM t WHERE rowid > 50", insert(40), "VACUUM", "DELETE FROM t", "VACUUM", insert(88):
        client.exec(sql)
    assert [refusal(client, insert(size)).code for size in (4, 4000)] == [FULL, FULL]
    assert "has no size limit" in dqlite(*limit, "none")
    client.exec(insert(4))
    assert client.query("SELECT count(*) FROM t")[0][0] == 23


def test_a_limit_holds_for_restore_and_outlives_drop_failover_and_restart(serve, dqlite, work):
    cluster = serve(3, "--network-latency", "200ms")
    servers = ["-s", cluster.servers]
    assert "does not exist yet" in dqlite("database", "limit", *servers, "app", "100kB")
    assert "at least 8KiB" in dqlite("database", "limit", *servers, "app", "100", code=2)
    with contextlib.closing(sqlite3.connect(work / "large.db")) as file:
        file.executescript("CREATE TABLE t (v);" + insert(200))
    restore = ["restore", *servers, "--from-file", "large.db", "--to-database", "app"]
    assert "size limit" in dqlite(*restore, code=1)
    assert "size limit" in dqlite(*restore, "--sql", code=1)
    connect(cluster, "app").exec("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT")
    cluster.leader().kill()
    assert "size limit" in dqlite(*restore, code=1)
    for member in cluster.members:
        member.restart()
    assert "size limit" in dqlite(*servers, "app", "CREATE TABLE t (v);" + insert(200), code=1)
    listed = json.loads(dqlite("database", "list", *servers, "--json"))["databases"]
    assert listed[0] == {"name": "app", "size": 8192, "size_limit": 100_000}


def test_only_an_administrator_changes_limits(launch, dqlite, free_address):
    address = free_address()
    admin, tenant = (["-c", f"{name}.crt", "-k", f"{name}.key"] for name in ("cluster", "tenant"))
    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "tenant", "--database", "*")
    launch(*admin, address=address)
    dqlite("database", "limit", "-s", address, *admin, "app", "100kB")
    tenant += ["-s", address]
    assert "needs the right admin" in dqlite("database", "limit", *tenant, "app", "1GB", code=1)
    limits = "dqlite_limits_7f3a9c1e"
    assert "100000" in dqlite(*tenant, limits, "SELECT size FROM size_limits")
    dqlite(*tenant, "dqlite_limits", "CREATE TABLE size_limits (database, size)")
    dqlite(*tenant, limits, "DELETE FROM size_limits", code=1)
    for verb in "reset", "drop":
        dqlite("database", verb, *tenant, "--yes", limits, code=1)
    assert "size limit" in dqlite(*tenant, "app", "CREATE TABLE t (v);" + insert(200), code=1)


def test_a_pattern_limits_each_database_that_has_no_limit_by_name(serve, dqlite):
    cluster = serve(1)

    def limit(name, size):
        return dqlite("database", "limit", "-s", cluster.servers, name, size)

    assert "Each database that matches shop-* may grow to 100 kB" in limit("shop-*", "100kB")
    limit("*", "300kB")
    limit("shop-large", "1MB")
    for database, kilobytes, fits in [("shop-1", 200, False), ("blog", 200, True), ("blog", 200, False), ("shop-large", 500, True)]:
        with connect(cluster, database) as client:
            if fits:
                client.exec(insert(kilobytes))
            else:
                assert refusal(client, insert(kilobytes)).code == FULL
    assert "may grow to 100 kB" in limit("shop-large", "none")
