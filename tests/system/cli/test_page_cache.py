"""Restarts in disk mode: the page cache after a clean stop, and one pass over the log after a kill.

The oracle is that every kind of start gives the digest and the rows of a start without the cache.
"""

import os
import re
import shutil
from pathlib import Path

import pytest

from cluster import wait_for
from logs import whole_lines

MB = 1 << 20
ROWS = "SELECT count(*), sum(unicode(hex(substr(v, -1)))) FROM t"
DIGESTS = "SELECT first_index, digest FROM dqlite_digests"


@pytest.fixture(autouse=True)
def verbose_nodes(monkeypatch):
    """Only this level of the log says how a node has loaded its directory."""
    monkeypatch.setenv("LIBDQLITE_TRACE", "2")


def fill(cluster, megabytes):
    cluster.exec("CREATE TABLE IF NOT EXISTS t (v)")
    for _ in range(megabytes):
        cluster.exec(
            "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 256) "
            "INSERT INTO t SELECT randomblob(4000) FROM c"
        )


def state(cluster):
    return cluster.query(ROWS), cluster.query(DIGESTS)


def last_load(server):
    return re.findall(r"loaded in \d+ ms: .*", whole_lines(server.log))[-1]


def has_used_cache(server):
    return "from the page cache" in last_load(server)


def counter(server, name):
    text = Path(f"/proc/{server.process.pid}/io").read_text()
    return int(re.search(rf"^{name}: (\d+)", text, re.MULTILINE)[1])


def overwrite(path, offset, size=1):
    with open(path, "r+b") as file:
        old = os.pread(file.fileno(), size, offset)
        os.pwrite(file.fileno(), bytes(byte ^ 1 for byte in old), offset)


@pytest.mark.smoke
def test_a_clean_restart_reads_only_the_index_and_a_kill_costs_one_pass(serve):
    cluster = serve(1, "--disk-mode")
    (node,) = cluster.members
    fill(cluster, 48)
    for _ in range(2):
        cluster.exec("UPDATE t SET v = randomblob(4000) WHERE rowid % 100 = 0")
        expected = state(cluster)
        node.stop()
        node.start()
        assert cluster.query("SELECT count(*) FROM t WHERE rowid = 1") == [(1,)]
        assert counter(node, "rchar") < 0.02 * 48 * MB
        assert state(cluster) == expected
    node.kill()
    stored = sum(file.stat().st_size for file in node.directory.iterdir() if file.name != "page-cache")
    node.start()
    assert cluster.query("SELECT count(*) FROM t WHERE rowid = 1") == [(1,)]
    assert counter(node, "rchar") < stored + MB
    assert not has_used_cache(node)
    assert state(cluster) == expected


def test_a_start_rebuilds_the_pages_if_anything_has_changed(serve, work):
    cluster = serve(1, "--disk-mode")
    (node,) = cluster.members
    pages = node.directory / "page-cache"
    index = node.directory / "page-index"
    fill(cluster, 1)
    node.stop()
    older = [shutil.copy2(file, work) for file in (pages, index)]
    node.start()
    assert has_used_cache(node) and not index.exists()
    for change in [
        pages.unlink,
        index.unlink,
        lambda: overwrite(pages, MB // 2),
        lambda: overwrite(index, index.stat().st_size // 2),
        lambda: os.truncate(pages, 4096),
        lambda: os.truncate(index, 0),
        lambda: [shutil.copy2(file, node.directory) for file in older],
    ]:
        cluster.exec("UPDATE t SET v = randomblob(4000) WHERE rowid % 9 = 0")
        expected = state(cluster)
        node.stop()
        change()
        node.start()
        assert not has_used_cache(node)
        assert state(cluster) == expected
    node.stop()
    node.options.remove("--disk-mode")
    node.start()
    assert state(cluster) == expected
    assert not list(node.directory.glob("page-*"))


def test_damaged_pages_are_written_again_from_the_snapshot_and_the_log(serve):
    cluster = serve(1, "--disk-mode", "--snapshot-threshold=4", "--snapshot-trailing=4")
    (node,) = cluster.members
    fill(cluster, 1)

    def has_dropped_the_first_rows():
        cluster.exec("INSERT INTO t VALUES (randomblob(4000))")
        try:
            sizes = [file.stat().st_size for file in node.directory.glob("0*")]
        except FileNotFoundError:
            # The node is removing segments at this moment.
            return False
        return all(size < MB for size in sizes) and any(node.directory.glob("snapshot-*"))

    wait_for("a snapshot that replaces the log", has_dropped_the_first_rows)
    fill(cluster, 1)
    expected = state(cluster)
    node.stop()
    node.start()
    overwrite(node.directory / "page-cache", 0, 4 * MB)
    assert state(cluster) == expected
    assert "page-cache has lost" in whole_lines(node.log)


@pytest.mark.parametrize("snapshots", [[], ["--snapshot-threshold=4", "--snapshot-trailing=8"]], ids=len)
def test_cached_commits_that_the_leader_lacks_are_given_up(serve, work, snapshots):
    cluster = serve(3, "--disk-mode", *snapshots, quick_elections=True)
    *others, ahead = cluster.members
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (v PRIMARY KEY)")
    for number in range(33):
        cluster.exec_repeatable(f"REPLACE INTO t VALUES ({number})")
    for node in cluster.members:
        node.kill()
        # Without this file, the copy is as hard to detect as a disk that was rolled back.
        (shutil.copytree(node.directory, work / f"old-{node.id}") / "file-identity").unlink()
    for node in cluster.members:
        node.start()
    cluster.lead(ahead)
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS lost AS SELECT 1")
    assert cluster.query("SELECT count(*) FROM lost") == [(1,)]
    ahead.stop()
    for node in others:
        node.kill()
        shutil.rmtree(node.directory)
        (work / f"old-{node.id}").rename(node.directory)
    # Several elections give the restored servers a term that the lost entries cannot have.
    for node in others:
        node.start()
    for node in others * 3:
        cluster.lead(node)
    cluster.exec_repeatable("REPLACE INTO t VALUES ('new')")
    ahead.start()
    assert has_used_cache(ahead)
    wait_for("the lost commits to be set aside", lambda: any(ahead.directory.glob("dropped-*")))
    cluster.lead(ahead)
    assert cluster.query("SELECT name FROM sqlite_master WHERE type = 'table'") == [("t",)]
    assert cluster.query("SELECT count(*) FROM t") == [(34,)]


@pytest.mark.long
def test_a_slow_disk_costs_the_cache_but_does_not_fail_the_stop(serve, cc, work):
    library = cc("slow_syncs.so", "-shared", "-fPIC", "tests/system/faults/slow_syncs.c")
    cluster = serve(1, "--disk-mode")
    (node,) = cluster.members
    node.enter = ["env", f"LD_PRELOAD={library}", f"SLOW_SYNCS={work / 'slow'}"]
    fill(cluster, 1)
    node.restart()
    expected = state(cluster)
    (work / "slow").touch()
    node.stop()
    (work / "slow").unlink()
    assert "the disk did not store the pages in time" in whole_lines(node.log)
    node.start()
    assert not has_used_cache(node)
    assert state(cluster) == expected


@pytest.mark.long
def test_the_files_are_checked_soon_after_a_quick_start(serve):
    cluster = serve(1, "--disk-mode")
    (node,) = cluster.members
    fill(cluster, 2)
    expected = cluster.query(ROWS)
    node.stop()
    node.start()
    overwrite(max(node.directory.glob("0*"), key=os.path.getsize), MB)
    wait_for("a snapshot in place of the segment", lambda: any(node.directory.glob("snapshot-*[0-9]")), 90)
    node.stop()
    node.start()
    overwrite(node.directory / "page-cache", MB)
    wait_for("the repair of the page", lambda: "page-cache has lost 1 " in whole_lines(node.log), 90)
    node.restart()
    assert cluster.query(ROWS) == expected


@pytest.mark.parametrize("options", [["--disk-mode"], []], ids=["disk", "memory"])
def test_a_first_node_reports_its_start_without_a_quorum(serve, options):
    """The node has its data, although no leader has confirmed the commits. It must not count as loading."""
    cluster = serve(3, *options)
    first, *others = cluster.members
    # A start applies the log early only if the log is too long to stay in memory.
    fill(cluster, 48)
    recorded = first.directory / "committed"
    [(last,)] = cluster.query("SELECT last_index FROM dqlite_status")
    wait_for(
        "the record of the last commit",
        lambda: recorded.exists() and int.from_bytes(recorded.read_bytes()[:8], "little") >= last,
    )
    for node in others:
        node.kill()
    for end in first.stop, first.kill:
        end()
        first.log.write_text("")
        first.start()
        wait_for("the report of the start", first.was_ready)
        assert "stop no other node" in whole_lines(first.log)
