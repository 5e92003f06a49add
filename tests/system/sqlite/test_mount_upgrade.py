"""A mount of 0.1.2 is upgraded under its programs. MOUNT_RELEASED is a `dqlite` of that release."""

import os
import shutil
import signal

import pytest
from test_mount_restarts import unread_bytes

from cluster import Refused, Work, wait_for

pytestmark = pytest.mark.campaign

RELEASED_COMMIT = "b25df1cc"
VALUE = "SELECT a FROM t"
INCREMENT = "UPDATE t SET a = a + 1"


@pytest.fixture
def released(last_release):
    return os.environ.get("MOUNT_RELEASED") or last_release(RELEASED_COMMIT).program


@pytest.mark.parametrize("way", ["reload", "restart", "stop", "crash"])
def test_connections_outlive_the_upgrade(released, mount_host, serve, stage, work, way):
    cluster = serve(1)
    names = ["idle", "exclusive", "reading", "writing", "committing"]
    for name in names:
        cluster.exec("CREATE TABLE t AS SELECT 1 AS a", name)
    installed = work / "dqlite"
    shutil.copy(released, installed)
    mount = mount_host.mount(cluster.servers, "--timeout=2m", program=installed)
    idle, exclusive, reading, writing, committing = (mount_host.connect(mount.db / name, 60) for name in names)
    exclusive.query("PRAGMA locking_mode = EXCLUSIVE")
    for db in idle, exclusive:
        db.exec(INCREMENT)
    reading.exec("BEGIN")
    assert reading.query(VALUE) == [(1,)]
    for db in writing, committing:
        db.exec("BEGIN")
        db.exec(INCREMENT)
    installed.unlink()
    shutil.copy(stage.program, installed)

    if way == "crash":
        cluster.members[0].pause()
    commit = Work(lambda: committing.exec("COMMIT"))
    if way == "crash":
        wait_for("the commit", lambda: unread_bytes(cluster.servers) > 4096)
        mount.pause()
        cluster.members[0].resume()
        wait_for("its outcome", lambda: cluster.query(VALUE, "committing") == [(2,)])
        mount.kill_worker()
    commit.finish()
    if way == "reload":
        assert mount.reload()
    elif way != "crash":
        mount.stop(signal.SIGUSR2 if way == "restart" else signal.SIGTERM)
        mount.start()
    assert installed.samefile(f"/proc/{mount.workers()[0]}/exe")

    with pytest.raises(Refused):
        writing.exec("COMMIT")
    assert cluster.query(VALUE, "writing") == [(1,)]
    cluster.exec(INCREMENT, "reading")
    with pytest.raises(Refused):
        reading.exec(INCREMENT)
    # The supervisor may still be the old one.
    for value, change in enumerate([mount.kill_worker, lambda: mount.stop() or mount.start()], start=3):
        for db in idle, exclusive, committing:
            db.exec("BEGIN")
            db.exec(INCREMENT)
        change()
        for db in idle, exclusive, committing:
            db.exec("COMMIT")
            assert db.query(VALUE) == [(value,)]
