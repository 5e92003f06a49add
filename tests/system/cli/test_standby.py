"""`dqlite run --lock-for` takes the lock only where its path opens the cluster's database."""

import itertools
import json
import shutil
import signal
import sqlite3
from contextlib import closing

import pytest

from cluster import PATIENCE_S, wait_for
from harness import PATIENCE
from instances import Instance
from logs import whole_lines

ADMIN = ["-c", "cluster.crt", "-k", "cluster.key"]
APP = ["-c", "app.crt", "-k", "app.key"]
CANNOT_TAKE = "cannot take the lock of app at the moment"


@pytest.fixture
def contend(run, work, stage):
    numbers = itertools.count(1)

    def start(*options, enter=(), timeout="10m"):
        command = [*enter, stage.program, "run", "--lock-timeout", timeout, *options]
        return Instance(run, work, f"instance{next(numbers)}", command)

    return start


@pytest.fixture
def encrypted(dqlite, launch):
    """The address of a node with TLS, whose client "app" may write the database app."""
    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "app", "--database", "app")
    dqlite("certificate", "client", "reader", "--database", "app", "--rights", "read-write")
    address = launch(*ADMIN).address
    dqlite("status", "-s", address, *ADMIN, "--wait", PATIENCE_S)
    return address


def write_sqlite_file(path):
    path.unlink(missing_ok=True)
    with closing(sqlite3.connect(path)) as db:
        db.execute("CREATE TABLE t (a)")


def waiters(dqlite, *cluster):
    (lock,) = json.loads(dqlite("status", *cluster, "--json"))["locks"]
    return {waiter["pid"]: waiter["checked"] for waiter in lock["waiters"]}


@pytest.mark.smoke
def test_both_forms_share_one_lock_and_only_one_is_checked(encrypted, dqlite, contend, work):
    cluster = ["-s", encrypted, *ADMIN]
    # The database does not exist yet, the certificate's path is relative, and a symbolic link leads to the link.
    (work / "link.db").write_text(
        f"# by hand\r\nfile:app?vfs=dqlite&servers={encrypted}&cert=app.crt&key=app.key\r\n"
    )
    (work / "srv").mkdir()
    (work / "srv/app.db").symlink_to("../link.db")
    holder = contend("-s", encrypted, *APP, "--lock", "app").await_running()
    checked = contend("--lock-for", "srv/app.db").await_output("waiting for the lock of app, held by")
    wait_for("a checked waiter", lambda: waiters(dqlite, *cluster) == {checked.process.pid: True})
    assert "[checked]" in dqlite("status", *cluster, "--require-holder=app", "--require-standby=app")
    holder.process.terminate()
    checked.await_running()
    assert holder.times()[-1] < checked.times()[0]
    unchecked = contend("-s", encrypted, *APP, "--lock", "app")
    wait_for("an unchecked waiter", lambda: waiters(dqlite, *cluster) == {unchecked.process.pid: False})
    assert "No checked instance" in dqlite("status", *cluster, "--require-standby=app", "--wait=0", code=1)


def test_a_path_that_does_not_open_the_database_is_refused(encrypted, dqlite, work):
    def link(name, *options):
        dqlite("link", "-s", encrypted, *options, "app", name)
        return (work / name).read_text()

    # A single node chooses its cluster id at the first write.
    link("first.db", *ADMIN)
    good = link("good.db", *APP)
    link("read-only.db", *APP, "-p", "mode=ro")
    link("no-right.db", "-c", "reader.crt", "-k", "reader.key")
    write_sqlite_file(work / "plain.db")
    dqlite("certificate", "client", "stranger")
    cluster_id = json.loads(dqlite("status", "-s", encrypted, *ADMIN, "--json"))["cluster_id"]
    for name, text in {
        "empty.db": "",
        "text.db": "hello",
        "copy.db": good,
        "no-key.db": f"file:app?vfs=dqlite&servers={encrypted}&cert=app.crt&key=gone.key",
        "stranger.db": f"file:app?vfs=dqlite&servers={encrypted}&cert=stranger.crt&key=stranger.key",
        "elsewhere.db": good.partition("&_original")[0].replace(cluster_id, "f" * 32),
        "typo.db": good.partition("&_original")[0] + "&timeuot=5",
    }.items():
        (work / name).write_text(text)
    for name, reason in {
        "plain.db": "plain.db is an ordinary SQLite file",
        "missing.db": "missing.db is missing or empty",
        "empty.db": "empty.db is missing or empty",
        "text.db": "neither a link file nor",
        ".": "is no file",
        "copy.db": "is a copy of the link",
        "read-only.db": "it is read-only",
        "no-right.db": "lacks the right write-pages",
        "no-key.db": "gone.key",
        "stranger.db": "copy cluster.rights",
        "elsewhere.db": "f" * 32,
        "typo.db": "timeuot",
    }.items():
        assert reason in dqlite("run", "--lock-for", name, "--", "touch", "started", code=1)
    assert not (work / "started").exists()
    assert json.loads(dqlite("status", "-s", encrypted, *ADMIN, "--json"))["locks"] == []
    good = "run", "--lock-for", "good.db"
    assert "no effect" in dqlite(*good, "-s", "127.0.0.1:1", "--", "touch", "started", code=1)
    dqlite(*good, "--", "touch", "started")
    assert (work / "started").exists()


@pytest.mark.parametrize("accident", ["replaced", "key-removed"])
def test_a_standby_that_breaks_does_not_take_the_lock_until_it_is_repaired(
    encrypted, dqlite, contend, work, accident
):
    cluster = ["-s", encrypted, *ADMIN]
    dqlite("link", "-s", encrypted, *APP, "app", "app.db")
    holder = contend(*cluster, "--lock", "app").await_running()
    standby = contend("--lock-for", "app.db")
    wait_for("the standby", lambda: any(waiters(dqlite, *cluster).values()))
    victim = work / ("app.db" if accident == "replaced" else "app.key")
    shutil.move(victim, work / "kept")
    if accident == "replaced":
        write_sqlite_file(victim)
        # The lock becomes free before the next periodic check.
        holder.process.terminate()
        standby.await_output("app.db is an ordinary SQLite file")
    else:
        standby.await_output("app.key")
        wait_for("the standby to withdraw", lambda: not waiters(dqlite, *cluster))
        holder.process.terminate()
    holder.process.wait(PATIENCE_S)
    assert "Nobody holds the lock" in dqlite("status", *cluster, "--require-holder=app", "--wait=2", code=1)
    assert whole_lines(standby.log).count(CANNOT_TAKE) == 1 and standby.beats() == []
    shutil.move(work / "kept", victim)
    standby.await_running()


def test_an_unreachable_cluster_means_waiting_and_another_database_an_exit(serve, dqlite, contend, work):
    cluster = serve(1)
    dqlite("link", "-s", cluster.servers, "app", "app.db")
    cluster.members[0].stop()
    holder = contend("--lock-for", "app.db", timeout=8 * PATIENCE).await_output(CANNOT_TAKE)
    cluster.members[0].start()
    holder.await_running()
    dqlite("link", "-s", cluster.servers, "app", "second.db")
    standby = contend("--lock-for", "second.db").await_output("waiting")
    dqlite("link", "-s", cluster.servers, "--yes", "other", "second.db")
    holder.process.terminate()
    assert standby.process.wait(PATIENCE_S) == 1
    assert "now leads to another database" in whole_lines(standby.log) and standby.beats() == []


def test_a_mount_supplies_the_cluster_and_is_checked(encrypted, dqlite, contend, mount_host, stage, work):
    def refusal(path):
        return mount_host.refusal(stage.program, "run", "--lock-for", path, "--", "true")

    def tls(name):
        return ["-c", work / f"{name}.crt", "-k", work / f"{name}.key"]

    for suffix in "crt", "key":
        shutil.copy(work / f"app.{suffix}", work / f"mount.{suffix}")
    mount = mount_host.mount(encrypted, *tls("mount"), "--link", f"{work}/app.db=app")
    assert "lacks the right write-pages" in refusal(mount_host.mount(encrypted, *tls("reader")).db / "app")
    assert "the cluster refuses the mount" in refusal(mount.db / "other")
    assert "is no database" in refusal(mount.db.parent / ".snapshots/app")
    holder = contend("--lock-for", mount.db / "app", enter=mount_host.enter).await_running()

    # The application's user may be unable to read the mount's key.
    (work / "mount.key").unlink()
    assert "give others with -c and -k" in refusal("app.db")
    standby = contend("--lock-for", "app.db", *APP, enter=mount_host.enter).await_output("waiting")
    mount.kill()
    holder.process.send_signal(signal.SIGTERM)
    standby.await_output(CANNOT_TAKE)
    assert "Start `dqlite mount` again" in refusal(mount.db / "app")
    assert standby.beats() == []
    shutil.copy(work / "app.key", work / "mount.key")
    mount.start()
    standby.await_running()
