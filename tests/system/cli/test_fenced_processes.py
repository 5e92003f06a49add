"""Every process below a lock is fenced, or gets a warning, however it has lost sight of its fencing token."""

import json
import os
import shutil
import signal
import socket
import struct
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from cluster import PATIENCE_S, wait_for
from harness.mounting import SIDECAR
from instances import LOCK_LOST, frozen
from logs import whole_lines

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
LONG = pytest.mark.long
REASON = "has the fencing token of a former holder"
BECOME_WORKER = "ctypes.CDLL(None).clearenv(); os.setgid(65534); os.setuid(65534)"
HIDEPID = ["unshare", "--mount", "sh", "-c", 'mount -t proc -o hidepid=2,gid=1 proc /proc && exec "$@"', "sh"]
WITHOUT_TOKEN = ["env", "-u", "DQLITE_LOCK_TOKEN"]
# Executes each line of its input, and prints the error or null.
INTERPRETER = """
import ctypes, json, os, sqlite3, sys
for line in sys.stdin:
    try:
        print(json.dumps(exec(line)), flush=True)
    except Exception as error:
        print(json.dumps(str(error)), flush=True)
"""


class Program:
    def __init__(self, site, *prefix):
        self.log = site.work / f"program{len(list(site.work.glob('program*.log')))}.log"
        command = [*site.host.enter, *prefix, sys.executable, "-S", "-c", INTERPRETER]
        with open(self.log, "w") as log:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
            self.process = site.run.start(*command, **pipes, text=True)
        assert self.do("pass") is None

    def do(self, line):
        print(line, file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def insert(self, path, author):
        """Writes on a new connection, and returns the error."""
        connect = f"db = sqlite3.connect('{path}', timeout=0.2, isolation_level=None)"
        return self.do(f"{connect}; db.execute('INSERT INTO t VALUES (?)', ['{author}']); db.close()")


class Site:
    """A machine and a node with the database `app`."""

    def __init__(self, cluster, host, run):
        self.cluster = cluster
        self.host = host
        self.run = run
        self.work = host.work
        self.mount = None
        self.supervisor = host.program
        cluster.exec("CREATE TABLE t (author)", "app")

    def lock(self, name="app", program=None):
        options = ["-s", self.cluster.servers, "--lock", name, "--lock-timeout", "1h"]
        return [program or self.supervisor, "run", *options, "--"]

    def path(self, way, program=None):
        """Returns a path of `app` that all users can write. The directory of the test appears as /run."""
        if way != "link":
            options = ["--allow-other", "--mode=666", "--allow-remove=app"]
            place = SIDECAR if way == "sidecar" else ()
            self.mount = self.host.mount(self.cluster.servers, *options, user=place, program=program)
        if way == "sidecar":
            return self.mount.db / "app"
        self.work.chmod(0o755)
        self.host.output("mount", "--no-mtab", "--rbind", self.work, "/run")
        if way == "mount":
            return "/run" / self.mount.db.relative_to(self.work) / "app"
        self.host.output(self.host.program, "link", "-s", self.cluster.servers, "app", "/run/app.db")
        (self.work / "app.db").chmod(0o666)
        return Path("/run/app.db")

    @contextmanager
    def successor(self, name="app"):
        """Freezes the holder's `dqlite run`, but not its program, and yields the program of a successor."""
        lock = f"{name}.lock_7f3a9c1e"
        ((pid,),) = self.cluster.query("SELECT pid FROM holder", lock)
        with frozen([pid]):
            # This saves the wait for the timeout.
            self.cluster.exec("DELETE FROM holder", lock)
            yield Program(self, *self.lock(name))

    def authors(self):
        return [author for (author,) in self.cluster.query("SELECT author FROM t", "app")]

    def check_fenced(self, old, path, name="app"):
        assert old.insert(path, "early") is None
        with self.successor(name) as new:
            assert old.insert(path, "late") is not None
            assert new.insert(path, "new") is None
        assert self.authors() == ["early", "new"]

    def explanations(self, program):
        return self.mount.logged() if self.mount else whole_lines(program.log)


@pytest.fixture
def site(serve, mount_host, run):
    return Site(serve(1), mount_host, run)


@pytest.mark.parametrize(
    ("way", "prefix"),
    [("link", WITHOUT_TOKEN), ("link", HIDEPID), pytest.param("mount", WITHOUT_TOKEN, marks=LONG)],
    ids=["link", "hidepid", "mount"],
)
def test_a_worker_of_another_user_is_fenced_and_learns_why(site, way, prefix):
    path = site.path(way)
    old = Program(site, *site.lock(), *prefix)
    assert old.do(BECOME_WORKER) is None
    site.check_fenced(old, path)
    assert REASON in site.explanations(old)
    assert "warning" not in old.log.read_text()


def test_a_process_that_cannot_find_a_token_is_warned_only_if_there_is_a_lock(site, stage):
    path = site.path("link")
    for start, warnings in ([stage.program, "run", "--"], 0), (site.lock(), 1):
        program = Program(site, *start, *WITHOUT_TOKEN, *HIDEPID)
        assert program.do(BECOME_WORKER) is None
        assert program.insert(path, "first") is None and program.insert(path, "second") is None
        assert ["is not fenced" in line for line in whole_lines(program.log).splitlines()] == [True] * warnings


@LONG
def test_a_sandbox_that_hides_the_token_is_refused(site):
    sandbox = [*site.lock(), *SIDECAR, "--mount-proc"]
    assert site.host.output(*sandbox, "true") == ""
    assert "is not fenced" in site.host.refusal(*sandbox, "env", "-i", "true")


@pytest.mark.parametrize("lost", ["outer", pytest.param("app", marks=LONG)])
@pytest.mark.parametrize("way", ["link", pytest.param("mount", marks=LONG)])
def test_the_loss_of_either_nested_lock_fences(site, way, lost):
    path = site.path(way)
    old = Program(site, *site.lock("outer"), *site.lock())
    assert old.do(f"held = sqlite3.connect('{path}'); held.execute('INSERT INTO t VALUES (1)')") is None
    if site.mount:
        site.mount.kill_worker()
    with site.successor(lost):
        site.cluster.exec("BEGIN IMMEDIATE; ROLLBACK", "app")
        assert old.do("held.commit()") is not None
        assert old.insert(path, "late") is not None
    assert site.authors() == []
    assert REASON in site.explanations(old)


@LONG
def test_a_saved_token_does_not_lock_out_the_program_of_a_new_holder(site):
    path = site.path("link")
    token = site.host.output(*site.lock(), "printenv", "DQLITE_LOCK_TOKEN")
    saved = ["env", f"DQLITE_LOCK_TOKEN={token}"]
    assert Program(site, *saved, *site.lock()).insert(path, "above") is None
    site.cluster.exec("DELETE FROM holder", "app.lock_7f3a9c1e")
    assert "would not fence it" in site.host.refusal(*saved, *site.lock("other"), "true")
    assert Program(site, *site.lock(), *saved).insert(path, "below") is None


def test_only_the_holder_removes_the_database(site):
    path = site.path("mount")
    old = Program(site, *site.lock())
    with site.successor() as new:
        assert new.insert(path, "new") is None
        assert "not permitted" in old.do(f"os.remove('{path}')")
        assert site.authors() == ["new"]
    assert REASON in site.mount.logged()
    assert old.process.wait(PATIENCE_S) == LOCK_LOST
    assert "not permitted" in Program(site).do(f"os.remove('{path}')")
    assert new.do(f"os.remove('{path}')") is None
    assert site.cluster.query("SELECT name FROM sqlite_master", "app") == []


def test_a_program_cannot_use_a_sidecar_that_does_not_see_it(site):
    path = site.path("sidecar")
    for command in [site.host.program, "run", "--lock-for", path, "true"], [*site.lock(), "echo", path]:
        refusal = site.host.refusal(*command)
        assert "the program was not started" in refusal and "shareProcessNamespace" in refusal
    program = Program(site, *site.lock())
    print(f"held = sqlite3.connect('{path}'); held.execute('SELECT * FROM t')", file=program.process.stdin, flush=True)
    assert program.process.wait(PATIENCE_S) == LOCK_LOST
    assert "cannot see the program" in whole_lines(program.log)


@LONG
def test_a_sidecar_tells_two_holders_of_the_last_release_apart(site, last_release):
    site.supervisor = last_release().program
    path = site.path("sidecar")
    site.check_fenced(Program(site, *site.lock()), path)
    assert REASON in site.mount.logged() and "not fenced" not in site.mount.logged()


@LONG
@pytest.mark.parametrize("way", ["link", "mount"])
@pytest.mark.parametrize("older", ["run", "client"])
def test_fencing_works_together_with_the_last_release(site, stage, last_release, way, older):
    supervisor, client = (last_release(), stage) if older == "run" else (stage, last_release())
    path = site.path(way, client.program)
    preload = f"LD_PRELOAD={client.lib}/dqlite/preload.so"
    site.check_fenced(Program(site, *site.lock(program=supervisor.program), *WITHOUT_TOKEN, preload), path)


@LONG
@pytest.mark.parametrize("way", ["mount", "sidecar"])
def test_tokens_survive_the_upgrade_of_a_mount(site, stage, last_release, work, way):
    before = last_release().program
    installed = Path(shutil.copy(before, work))
    path = site.path(way, installed)
    old = Program(site, *site.lock("outer", before), *site.lock("app", before))
    assert old.do(f"held = sqlite3.connect('{path}', timeout=0.2, isolation_level=None)") is None
    installed.unlink()
    shutil.copy(stage.program, installed)
    pid = site.mount.process.pid
    if way == "sidecar":
        # The mount is the child of `unshare`.
        pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
    os.kill(pid, signal.SIGHUP)
    site.mount.await_line("reloaded")
    assert "not reloaded" not in site.mount.logged()
    assert old.do(f"later = sqlite3.connect('{path}', timeout=0.2, isolation_level=None)") is None
    inserts = [f"{name}.execute('INSERT INTO t VALUES (1)')" for name in ("held", "later")]
    assert [old.do(insert) for insert in inserts] == [None, None]
    with site.successor():
        assert None not in [old.do(insert) for insert in inserts]
    assert site.authors() == [1, 1]


PAGE = """<?php
try {
    $db = new PDO("sqlite:{$_SERVER['DATABASE']}", options: [PDO::ATTR_TIMEOUT => 1]);
    $db->prepare("INSERT INTO t VALUES (?)")->execute([$_SERVER['AUTHOR']]);
    echo "stored by ", posix_getpwuid(posix_geteuid())["name"], " with token '", getenv("DQLITE_LOCK_TOKEN"), "'";
} catch (PDOException $error) {
    echo "refused: ", $error->getMessage();
}
"""


def fastcgi(address, **variables):
    """Sends one request, and returns the raw reply."""
    pairs = b"".join(bytes([len(name), len(value)]) + (name + value).encode() for name, value in variables.items())
    with socket.socket(socket.AF_UNIX) as server:
        server.settimeout(PATIENCE_S)
        server.connect(str(address))
        # The records are BEGIN_REQUEST, PARAMS, the end of PARAMS, and the end of STDIN.
        records = [(1, struct.pack(">H6x", 1)), (4, pairs), (4, b""), (5, b"")]
        server.sendall(b"".join(struct.pack(">BBHH2x", 1, kind, 1, len(body)) + body for kind, body in records))
        with server.makefile("rb") as reply:
            return reply.read().decode("latin-1")


@LONG
@pytest.mark.parametrize("way", ["link", "mount"])
def test_php_fpm_with_the_defaults_of_debian_is_fenced(builds, site, run, work, way):
    builds.once("php-fpm", lambda run: run("sh", "tests/deps.sh", "php-fpm"))
    version = run("php", "-r", "echo PHP_MAJOR_VERSION, '.', PHP_MINOR_VERSION;").strip()
    path = site.path(way)
    # The configuration stays as it is, but its socket and its log end up in the directory of the test.
    (work / "php").mkdir()
    site.host.output("mount", "--no-mtab", "--bind", work / "php", "/var/log")
    (work / "page.php").write_text(PAGE)
    shutil.chown(work / "page.php", "www-data")
    holder = run.start(*site.host.enter, *site.lock(), f"/usr/sbin/php-fpm{version}", "--nodaemonize")
    log = work / f"php/php{version}-fpm.log"
    wait_for("php-fpm", lambda: log.exists() and "ready to handle connections" in whole_lines(log))

    def request(author):
        page = {"REQUEST_METHOD": "GET", "SCRIPT_FILENAME": "/run/page.php"}
        return fastcgi(work / f"php/php{version}-fpm.sock", **page, DATABASE=str(path), AUTHOR=author)

    assert "stored by www-data with token ''" in request("early")
    with site.successor() as new:
        assert new.insert(path, "new") is None
        # The two workers take turns, and one of them has never opened the database.
        for _ in range(2):
            assert "database is locked" in request("late")
    assert site.authors() == ["early", "new"]
    assert holder.wait(PATIENCE_S) == LOCK_LOST
