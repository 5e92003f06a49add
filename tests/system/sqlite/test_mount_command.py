"""The command `dqlite mount`: bad input, TLS, and other users than root."""

import os
import re
import shutil
import sqlite3
from pathlib import Path

import pytest

from cluster import Refused, wait_for
from harness import ROOT

TLS = ROOT / "tests/node/tls"
# Users that need no account, and the one that every system has.
OWNER, STRANGER, NOBODY = 64001, 64002, 65534


def as_user(user):
    return ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]


@pytest.fixture
def refused(mount_host, stage, work):
    """refused(servers, *options) returns the error of a mount on work/place, which must leave none."""
    (work / "place").mkdir()

    def attempt(servers, *options, status=1, place=work / "place", program=(stage.program,)):
        before = mount_host.output("cat", "/proc/self/mounts")
        done = mount_host.attempt(*program, "mount", "-s", servers, *options, place)
        print(done.stdout)
        assert done.returncode == status, done.stdout
        assert mount_host.output("cat", "/proc/self/mounts") == before
        return done.stdout

    return attempt


@pytest.fixture
def public(mount_host, stage):
    """/mnt of the namespace, which all users can reach. It has the program, and `place` of the user NOBODY."""
    if os.geteuid() != 0:
        pytest.skip("only root can act as other users")
    mount_host.output("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/mnt")
    mount_host.output("install", stage.program, "/mnt/dqlite")
    mount_host.output("install", "-d", "-o", NOBODY, "/mnt/place")
    return Path("/mnt")


def set_mode_of_fuse(mount_host, public, mode):
    """Gives the namespace a /dev/fuse of its own. Most systems have the mode 666, and some 600."""
    mount_host.output("cp", "-a", "/dev/fuse", public / "fuse")
    mount_host.output("chmod", mode, public / "fuse")
    mount_host.output("mount", "--bind", public / "fuse", "/dev/fuse")


@pytest.mark.long
def test_wrong_options_are_named(refused, free_address):
    wrong = {
        "colour": ["-p", "colour=red"],
        "cache_size": ["-p", "cache_size=much"],
        "--mode": ["--mode", "999"],
        "no-such-user": ["--owner", "no-such-user"],
        "--allow-other": ["--owner", OWNER],
        "--link": ["--link", "app=/var/lib/app.db"],
        "--allow-remove": ["--allow-remove", "app", "-p", "mode=ro"],
    }
    for name, options in wrong.items():
        assert name in refused(free_address(), *options, status=2)


@pytest.mark.long
def test_without_fuse(refused, mount_host, serve):
    servers = serve(1).servers
    mount_host.output("mount", "-t", "tmpfs", "tmpfs", "/dev")
    assert "/dev/fuse" in refused(servers)


@pytest.mark.long
@pytest.mark.parametrize("lacking", ["/dev/fuse", "fusermount3"])
def test_without_the_right_to_mount(refused, mount_host, public, serve, lacking):
    set_mode_of_fuse(mount_host, public, 600 if lacking == "/dev/fuse" else 666)
    if lacking == "fusermount3" and (installed := shutil.which("fusermount3")):
        mount_host.output("mount", "--bind", "/dev/null", installed)
    program = [*as_user(NOBODY), public / "dqlite"]
    assert lacking in refused(serve(1).servers, place=public / "place", program=program)


def test_without_a_leader(refused, free_address):
    address = free_address()
    assert address in refused(address, "--timeout=300ms")


@pytest.mark.long
def test_with_a_c_leader(refused, members, c_library):
    assert "C dqlite" in refused(members("C").members[0].address)


def test_a_place_that_is_missing_or_in_use_stays_as_it_is(refused, mount_host, serve, work):
    servers = serve(1).servers
    assert str(work / "missing") in refused(servers, place=work / "missing")
    (work / "place/data.db").write_text("precious")
    assert "not empty" in refused(servers)
    assert [(file.name, file.read_text()) for file in (work / "place").iterdir()] == [("data.db", "precious")]
    mount = mount_host.mount(servers)
    db = mount_host.connect(mount.db / "app")
    db.exec("CREATE TABLE t AS SELECT 1 AS a")
    assert "in use" in refused(servers, place=mount.directory)
    assert db.exec("UPDATE t SET a = 2") == 1
    mount.kill()
    mount.start()
    assert f"removed the dead mount of an earlier run at {mount.directory}" in mount.logged()
    assert mount_host.connect(mount.db / "app").query("SELECT a FROM t") == [(2,)]


@pytest.mark.long
def test_a_paused_mount_is_not_taken_for_a_dead_one(refused, mount_host, serve):
    servers = serve(1).servers
    mount = mount_host.mount(servers)
    mount.pause()
    assert "in use" in refused(servers, place=mount.directory)
    mount.resume()
    mount_host.connect(mount.db / "app").exec("CREATE TABLE t (a)")


@pytest.mark.long
def test_it_ends_after_an_unmount(mount_host, serve):
    mount = mount_host.mount(serve(1).servers)
    mount_host.output("umount", mount.directory)
    assert mount.process.wait(60) == 0


@pytest.mark.long
def test_it_never_unmounts_another_mount_at_its_path(mount_host, serve, stage):
    servers = serve(1).servers
    first = mount_host.mount(servers)
    mount_host.connect(first.db / "app").exec("CREATE TABLE t AS SELECT 1 AS a")
    mount_host.output("umount", "--lazy", first.directory)
    second = mount_host.mount_at(first.directory, stage.program, servers)
    first.stop()
    mount_host.pools[0].close()
    wait_for("the end of the first worker", lambda: not first.workers())
    assert mount_host.connect(second.db / "app").query("SELECT a FROM t") == [(1,)]


def test_the_health_check_notices_links_cluster_and_processes(mount_host, serve, stage, work):
    cluster = serve(1)
    link = work / "data.db"
    mount = mount_host.mount(cluster.servers, f"--link={link}=app")
    ready = [stage.program, "mount", "--check", mount.directory]
    alive = [[*ready, "--alive"], ["cat", mount.directory / ".health"]]
    mount_host.output("sqlite3", link, "CREATE TABLE t AS SELECT 1 AS a")
    assert cluster.query("SELECT a FROM t", "app") == [(1,)]
    assert [mount_host.output(*probe) for probe in [ready, *alive]] == ["ready", "alive", "ok"]

    mount_host.output("sh", "-c", "cp data.db restored.db && mv restored.db data.db")
    assert "not replicated" in mount_host.refusal(*ready)
    # A restart would not help. Some builds of `cat` read nothing from a file that seems empty.
    assert [mount_host.output(*probe) for probe in alive] == ["alive", "ok"]
    mount_host.refusal("sh", "-c", ': < "$0"', mount.directory / ".ready")
    mount.await_line(f"error: {link} is not a link")
    link.unlink()
    assert "is gone" in mount_host.refusal(*ready)
    assert mount.reload()

    cluster.members[0].kill()
    assert cluster.servers in mount_host.refusal(*ready)
    assert [mount_host.output(*probe) for probe in alive] == ["alive", "ok"]
    mount.pause()
    assert "no answer" in mount_host.refusal(*ready, "--timeout=200ms")
    mount.kill()
    assert "have ended" in mount_host.refusal(*ready)
    assert "not the DIR" in mount_host.refusal(*ready[:-1], work)


def test_a_link_replaces_no_file(refused, work, free_address):
    (work / "data.db").write_text("precious")
    assert "dqlite restore" in refused(free_address(), "--link=data.db=app")
    assert (work / "data.db").read_text() == "precious"


@pytest.mark.long
def test_tls_and_rights(refused, mount_host, launch, work):
    admin = ["--cert", TLS / "cluster.crt", "--key", TLS / "cluster.key"]
    address = launch(*admin, "--allow", "client=read-write:app").address
    db = mount_host.connect(mount_host.mount(address, *admin).db / "app")
    db.exec("CREATE TABLE t AS SELECT 1 AS a")
    assert re.search("TLS|encrypt|certificate", refused(address, "--timeout=2s"))
    (work / "client.crt").write_text((TLS / "client.crt").read_text() + (TLS / "cluster.crt").read_text())
    mount = mount_host.mount(address, "--cert", work / "client.crt", "--key", TLS / "client.key")
    client = mount_host.connect(mount.db / "app")
    assert client.query("SELECT a FROM t") == [(1,)]
    with pytest.raises(Refused) as caught:
        client.exec("DELETE FROM t")
    assert caught.value.code & 0xFF == sqlite3.SQLITE_READONLY
    assert "write-pages" in mount.logged()
    assert db.query("SELECT a FROM t") == [(1,)]
    assert "Permission denied" in mount_host.refusal("cat", mount.db / "other")
    assert 'refused: database "other"' in mount.logged()
    mount_host.output(mount_host.program, "run", "--", "sqlite3", mount.db / "app", "SELECT a FROM t")
    assert ".dqlite" not in mount.logged(), "the search for a link marker is no refusal"


@pytest.mark.long
def test_an_ordinary_user_mounts_with_fusermount3(mount_host, public, serve, work):
    if not shutil.which("fusermount3"):
        pytest.skip("fuse3 is not installed (make deps)")
    set_mode_of_fuse(mount_host, public, 666)
    cluster = serve(1)
    user = [*as_user(NOBODY), "env", "-C", "/"]
    mount = mount_host.mount_at(public / "place", public / "dqlite", cluster.servers, user=user)
    mount_host.output(*user, "sqlite3", mount.db / "app", "CREATE TABLE t AS SELECT 1 AS a")
    assert "Permission denied" in mount_host.refusal(*as_user(STRANGER), "cat", mount.db / "app")
    mount.kill()
    mount.start()
    mount_host.output(*user, "sqlite3", mount.db / "app", "UPDATE t SET a = 2")
    assert mount.reload()
    mount.stop()
    assert str(mount.directory) not in mount_host.output("cat", "/proc/self/mounts")
    assert cluster.query("SELECT a FROM t", "app") == [(2,)]


@pytest.mark.long
def test_owner_and_mode_decide_who_may_read_and_write(mount_host, public, serve):
    cluster = serve(1)
    options = ["--allow-other", "--owner", f"{OWNER}:{NOBODY}", "--mode", "640"]
    path = mount_host.mount_at(public / "place", public / "dqlite", cluster.servers, *options).db / "app"
    mount_host.output(*as_user(OWNER), "sqlite3", path, "CREATE TABLE t AS SELECT 1 AS a")
    assert mount_host.output("stat", "-L", "-c", "%u %g %a", path) == f"{OWNER} {NOBODY} 640"
    assert mount_host.output(*as_user(NOBODY), "sqlite3", path, "SELECT a FROM t").endswith("1")
    assert "readonly" in mount_host.refusal(*as_user(NOBODY), "sqlite3", path, "DELETE FROM t")
    assert "unable to open" in mount_host.refusal(*as_user(STRANGER), "sqlite3", path, "SELECT a FROM t")
    assert cluster.query("SELECT a FROM t", "app") == [(1,)]
