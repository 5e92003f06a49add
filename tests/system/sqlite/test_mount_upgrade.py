"""This build takes over a running mount of the last release, with its open connections and transactions."""

import shutil
import signal

import pytest
from test_mount_restarts import INCREMENT, VALUE, is_stopped, unread_bytes
from test_spilling import INTACT_ROWS, insert

from cluster import Work, wait_for


# With 12 MB, a transaction is in the mount's temporary file. The supervisor hands that file over after a reload
# or a crash, and the worker does so after a restart or a stop.
@pytest.mark.long
@pytest.mark.parametrize(("way", "megabytes"), [("reload", 3), ("crash", 12), ("restart", 12), ("stop", 3)])
def test_connections_outlive_the_upgrade(last_release, mount_host, serve, stage, work, way, megabytes):
    cluster = serve(1)
    [node] = cluster.members
    names = ["idle", "exclusive", "reading", "committing"]
    for name in names:
        cluster.exec("CREATE TABLE t AS SELECT 1 AS a", name)
    cluster.exec("CREATE TABLE t (n, text)", "writing")
    installed = work / "dqlite"
    shutil.copy(last_release().program, installed)
    mount = mount_host.mount(cluster.servers, "--timeout=2m", program=installed)
    idle, exclusive, reading, committing, writing = (
        mount_host.connect(mount.db / name, 60) for name in [*names, "writing"]
    )
    exclusive.query("PRAGMA locking_mode = EXCLUSIVE")
    for db in idle, exclusive:
        db.exec(INCREMENT)
    for db in reading, committing, writing:
        db.exec("BEGIN")
    assert reading.query("SELECT count(*) FROM sqlite_master") == [(1,)]
    cluster.exec(INCREMENT, "reading")
    committing.exec(INCREMENT)
    writing.exec(insert(megabytes))
    installed.unlink()
    shutil.copy(stage.program, installed)

    if way == "crash":
        # The worker dies after the cluster has stored a commit, and before the program has learned that.
        node.pause()
        wait_for("the pause of the node", lambda: is_stopped(node.process.pid))
        commit = Work(lambda: committing.exec("COMMIT"))
        wait_for("the commit", lambda: unread_bytes(node.address) > 4096)
        mount.pause()
        wait_for("the pause of the worker", lambda: is_stopped(*mount.workers()))
        node.resume()
        wait_for("its outcome", lambda: cluster.query(VALUE, "committing") == [(2,)])
        mount.kill_worker()
        commit.finish()
    else:
        if way == "reload":
            assert mount.reload()
        else:
            mount.stop(signal.SIGUSR2 if way == "restart" else signal.SIGTERM)
            mount.start()
        committing.exec("COMMIT")
    assert installed.samefile(f"/proc/{mount.workers()[0]}/exe")

    assert reading.query(VALUE) == [(1,)]
    writing.exec("COMMIT")
    assert cluster.query(INTACT_ROWS, "writing") == [(250 * megabytes,)]
    for name, db in ("idle", idle), ("exclusive", exclusive), ("committing", committing):
        db.exec(INCREMENT)
        assert db.query(VALUE) == cluster.query(VALUE, name) == [(3,)]
