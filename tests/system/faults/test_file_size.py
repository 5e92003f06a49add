"""A limit for the size of files (`ulimit -f`) counts as a full disk, and its signal ends no process."""

import resource
import subprocess

import pytest

# Above the size of a segment.
LIMIT = 9 << 20
FULL = 13


def limit_files(member, size):
    resource.prlimit(member.process.pid, resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))


def limited(size, *command):
    """Runs a command whose files may have this size."""
    words = ["prlimit", f"--fsize={size}", *map(str, command)]
    return subprocess.run(words, capture_output=True, text=True, timeout=120, check=False)


def refusal(member, sql):
    """Returns the code with which a member refuses SQL, or None."""
    from cluster import PATIENCE_S, Client, Refused

    with Client(member.address, PATIENCE_S) as client:
        client.open("app")
        try:
            client.exec(sql)
        except Refused as refused:
            return refused.code
    return None


@pytest.mark.parametrize("host", ["C program", "serve"])
def test_a_node_refuses_what_its_files_cannot_hold_and_goes_on(host, members, serve):
    from cluster import wait_for

    cluster = serve(1) if host == "serve" else members("ours")
    member = cluster.leader()
    cluster.exec("CREATE TABLE files (content)", "app")
    limit_files(member, LIMIT)
    assert refusal(member, f"INSERT INTO files VALUES (zeroblob({LIMIT}))") == FULL
    assert refusal(member, "INSERT INTO files VALUES (1)") is None

    # The next segment cannot be created.
    limit_files(member, (8 << 20) - 4096)
    insert = "INSERT INTO files VALUES (zeroblob(3000000))"
    codes = [refusal(member, insert) for _ in range(9)]
    assert set(codes) - {None} == {FULL}
    limit_files(member, resource.RLIM_INFINITY)
    wait_for("space", lambda: refusal(member, "INSERT INTO files VALUES (2)") is None)
    assert cluster.query("SELECT count(*) FROM files", "app") == [(2 + codes.count(None),)]
    member.stop()


def test_a_cluster_refuses_the_pages_of_a_transaction_that_no_file_can_hold(serve, stage):
    cluster = serve(3)
    for member in cluster.members:
        limit_files(member, LIMIT)
    shell = [stage.program, "run", "--", "sqlite3", f"file:app?vfs=dqlite&servers={cluster.servers}"]
    done = limited("unlimited", *shell, f"CREATE TABLE files AS SELECT zeroblob({LIMIT})")
    assert "database or disk is full" in done.stderr and "ulimit -f" in done.stderr
    assert limited("unlimited", *shell, "CREATE TABLE files (content)").returncode == 0


@pytest.mark.usefixtures("members")
def test_a_start_that_can_write_nothing_fails_with_the_reason(stage, work, free_address):
    from cluster import with_library

    for command in (
        with_library("ours", work / "member", 1, free_address(), work / "embedded"),
        [stage.program, "serve", "--dir", work / "served", "--address", free_address()],
    ):
        done = limited(0, *command)
        assert done.returncode > 0 and "File too large" in done.stdout + done.stderr, done


def test_a_backup_that_is_too_large_fails_and_leaves_no_file(serve, stage, work):
    cluster = serve(1)
    cluster.exec("CREATE TABLE files AS SELECT randomblob(200000)", "app")
    (place := work / "backups").mkdir()
    done = limited(100_000, stage.program, "backup", "-s", cluster.servers, "app", place / "app.db")
    assert done.returncode == 1 and "File too large" in done.stdout + done.stderr, done
    assert not list(place.iterdir())
