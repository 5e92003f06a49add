"""A reader that pauses ends with the rows of its beginning, however much is written meanwhile."""

import pytest

ROWS = 200
FILL = f"""CREATE TABLE IF NOT EXISTS t AS
    WITH s (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {ROWS})
    SELECT 0 AS n, zeroblob(3000) AS pad FROM s"""
# The smallest budget, with which the history has 4 MiB.
BUDGET = ["--memory-budget", 32]


def wait_for_old_copies(cluster, count):
    from cluster import wait_for

    sql = f"SELECT old_pages_size / 4096 / {ROWS} FROM dqlite_status"
    wait_for(f"{count} old copies", lambda: cluster.query(sql, "app")[0][0] == count)


def rewrite(cluster):
    for _ in range(7):
        cluster.exec("UPDATE t SET n = n + 1", "app")


def begin(connection):
    """Begins a transaction, mostly under a lease, that has fetched few of its pages."""
    for _ in range(30):
        connection.query("SELECT n FROM t LIMIT 1")
    connection.exec("BEGIN")
    connection.query("SELECT n FROM t LIMIT 1")


@pytest.mark.parametrize("way", ["extension", "mount"])
def test_only_open_transactions_keep_old_pages(way, request, serve, stage, run, work):
    from pools import Pool

    cluster = serve(1, *BUDGET)
    cluster.exec(FILL, "app")
    if way == "mount":
        host = request.getfixturevalue("mount_host")
        path = host.mount(cluster.servers).db / "app"
        pool = host.pool(2)
    else:
        path = work / "app.db"
        run(stage.program, "link", "-s", cluster.servers, "app", path)
        pool = Pool(2, [stage.program, "run", "--"])
    slow, quick = (connection.open(path) for connection in pool.connections)
    begin(slow)
    rewrite(cluster)
    assert quick.query("SELECT sum(n) FROM t") == [(7 * ROWS,)]
    rewrite(cluster)
    # The state that was shown later goes, so time alone does not keep the earlier one.
    wait_for_old_copies(cluster, 1)
    assert slow.query("SELECT sum(n), count(*) FROM t") == [(0, ROWS)]
    slow.exec("COMMIT")
    wait_for_old_copies(cluster, 0)


def test_a_slow_reader_continues_on_the_next_leader(serve, stage, run, work):
    from cluster import wait_for
    from pools import Pool

    cluster = serve(3, *BUDGET)
    cluster.exec(FILL, "app")
    run(stage.program, "link", "-s", cluster.servers, "app", work / "app.db")
    pool = Pool(1, [stage.program, "run", "--"])
    slow = pool.connections[0].open(work / "app.db")
    begin(slow)
    leader = cluster.leader()

    def is_told(member):
        sql = "SELECT page_clients FROM dqlite_databases"
        return run(stage.program, "-s", member.address, "--max-age", "any", "app", sql).strip() == "1"

    wait_for("KEEP", lambda: all(is_told(member) for member in cluster.members if member is not leader))
    rewrite(cluster)
    leader.kill()
    rewrite(cluster)
    assert slow.query("SELECT sum(n), count(*) FROM t") == [(0, ROWS)]
