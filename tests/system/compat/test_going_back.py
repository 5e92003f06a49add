"""Nodes, backups and mounts go back to the last release, as upgrading.md says, and forward again."""

import shutil
import sqlite3
from contextlib import closing

import pytest

from cluster import wait_for

pytestmark = pytest.mark.long

INCREMENT = "UPDATE t SET a = a + 1"
VALUE = "SELECT a FROM t"


@pytest.fixture
def previous(last_release):
    return last_release().program


@pytest.mark.parametrize("mode", [[], ["--disk-mode"]], ids=["memory", "disk"])
def test_nodes_go_back_one_at_a_time(serve, dqlite, stage, previous, mode):
    cluster = serve(3, *mode, quick_elections=True)
    servers = "-s", cluster.servers
    dqlite(*servers, "app", "CREATE TABLE t AS SELECT 0 AS a, randomblob(20000000) AS staged")
    commits = 0
    for program in previous, stage.program:
        for member in cluster.members:
            member.stop()
            dqlite("check", member.directory, program=program)
            # One node deletes its page cache, so that the last release must rebuild it. The other nodes keep
            # their caches, as the manual lets them.
            if mode and program == previous and member is cluster.members[0]:
                for name in "page-cache", "page-index":
                    (member.directory / name).unlink()
            member.program = program
            member.start()
            cluster.wait_for_voters(3)
            dqlite(*servers, "app", INCREMENT, program=program)
            commits += 1
        for member in cluster.members:
            own = "-s", member.address, "--max-age=any", "app", VALUE
            wait_for("its replica", lambda own=own, commits=commits: dqlite(*own).split() == [str(commits)])
    assert dqlite("status", *servers).count(dqlite("--version").split()[-1]) == 3


@pytest.mark.parametrize("key", [[], ["--encryption-key=key"]], ids=["plain", "encrypted"])
def test_both_releases_continue_and_restore_one_backup(launch, dqlite, run, work, stage, previous, key):
    servers = "-s", launch().address
    run("age-keygen", "-o", work / "key")
    dqlite(*servers, "app", "CREATE TABLE t AS SELECT 0 AS a")
    for value, writer in enumerate([stage.program, stage.program, previous, stage.program], start=1):
        dqlite(*servers, "app", INCREMENT)
        dqlite("backup", *servers, "--all", "all", "--keep=6mo", *key, program=writer)
        for number, reader in enumerate([previous, stage.program]):
            file = f"restored-{value}-{number}.db"
            dqlite("backup", "verify", "all", *key, program=reader)
            dqlite("restore", "--from-backup=all/app", "--at=now", "--to-file", file, *key, program=reader)
            with closing(sqlite3.connect(work / file)) as db:
                assert db.execute(VALUE).fetchall() == [(value,)]


@pytest.mark.parametrize("way", ["reload", "restart"])
def test_a_mount_goes_back_in_the_middle_of_a_transaction(serve, mount_host, stage, work, previous, way):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t AS SELECT 0 AS a", "app")
    installed = work / "dqlite"
    shutil.copy(stage.program, installed)
    mount = mount_host.mount(cluster.servers, "--timeout=2m", program=installed)
    db = mount_host.connect(mount.db / "app", 60)
    for value, program in enumerate([previous, stage.program], start=1):
        db.exec("BEGIN")
        db.exec(INCREMENT)
        installed.unlink()
        shutil.copy(program, installed)
        if way == "reload":
            assert mount.reload()
        else:
            mount.stop()
            mount.start()
        assert installed.samefile(f"/proc/{mount.workers()[0]}/exe")
        db.exec("COMMIT")
        assert cluster.query(VALUE, "app") == [(value,)]
