"""`dqlite run --lock` runs a program in one place at a time."""

import contextlib
import itertools
import json
import os
import pty
import shutil
import signal
import subprocess
import sys
import time

import pytest

from cluster import PATIENCE_S, wait_for
from harness import PATIENCE
from harness.manual import blocks
from instances import LOCK_LOST, Instance, frozen, send
from logs import whole_lines
from suspension import suspend_all

LOCK_DATABASE = "app.lock_7f3a9c1e"
# For tests in which a lock expires. The others take one that outlasts them.
SHORT_S = 4 * PATIENCE


@pytest.fixture
def contend(run, work, stage):
    numbers = itertools.count(1)

    def start(servers, *options, timeout_s=600):
        command = [stage.program, "run", "-s", servers, "--lock", "app", "--lock-timeout", timeout_s, *options]
        return Instance(run, work, f"instance{next(numbers)}", command)

    return start


def locks(dqlite, cluster):
    return json.loads(dqlite("status", "-s", cluster.servers, "--json"))["locks"]


def assert_in_turn(first, second):
    assert first.programs() == []
    assert first.times()[-1] < second.times()[0]


@pytest.mark.smoke
def test_the_holder_keeps_the_lock_through_restarts_and_hands_it_over_at_its_end(serve, contend, dqlite):
    cluster = serve(3)
    cluster.exec("CREATE TABLE t (a)", "app")
    holder = contend(cluster.servers, timeout_s=20 * PATIENCE).await_running()
    waiter = contend(cluster.servers).await_output("waiting for the lock of app, held by")
    assert f"(process {holder.process.pid})" in whole_lines(waiter.log)
    (lock,) = wait_for("a waiter", lambda: [lock for lock in locks(dqlite, cluster) if lock["waiters"]])
    assert (lock["database"], lock["holder"]["pid"]) == ("app", holder.process.pid)
    assert [each["pid"] for each in lock["waiters"]] == [waiter.process.pid]
    assert 'The lock of "app" is held by' in dqlite("status", "-s", cluster.servers)
    cluster.leader().restart()
    for member in cluster.members:
        member.stop()
        member.start()
    waiter.process.send_signal(signal.SIGHUP)
    holder.await_running()
    assert waiter.beats() == []
    holder.process.terminate()
    assert holder.process.wait(PATIENCE_S) == -signal.SIGTERM
    assert_in_turn(holder, waiter.await_running())
    assert cluster.query("SELECT name FROM sqlite_master", "app") == [("t",)]


@pytest.mark.parametrize("accident", ["killed", "group-killed", "stopped", "guard-killed", "guard-stopped"])
def test_the_program_ends_before_its_successor_starts(serve, contend, accident):
    cluster = serve(1)
    holder = contend(cluster.servers, timeout_s=SHORT_S).await_running()
    # The timeout of the holder counts.
    waiter = contend(cluster.servers).await_output("waiting")
    whom = {"group": -holder.process.pid, "guard": holder.guard()}.get(accident[:5], holder.process.pid)
    if accident.endswith("killed"):
        os.kill(whom, signal.SIGKILL)
    else:
        suspend_all([whom])
    if accident == "guard-stopped":
        with frozen([cluster.members[0].process.pid]):
            assert holder.process.wait(PATIENCE_S) == LOCK_LOST
        assert "was not renewed in" in whole_lines(holder.log)
    assert_in_turn(holder, waiter.await_running())
    holder.process.send_signal(signal.SIGCONT)
    expected = -signal.SIGKILL if accident in ("killed", "group-killed") else LOCK_LOST
    assert holder.process.wait(PATIENCE_S) == expected


def test_a_machine_that_wakes_up_late_kills_its_program_without_the_cluster(serve, contend, dqlite):
    cluster = serve(1)
    holder = contend(cluster.servers, timeout_s=SHORT_S).await_running()
    with frozen(holder.machine()):
        wait_for("an expired lock", lambda: locks(dqlite, cluster)[0]["expired"])
        cluster.members[0].kill()
    assert holder.process.wait(PATIENCE_S) == LOCK_LOST
    assert holder.programs() == []


def test_a_waiter_ends_on_request_and_a_holder_when_its_row_is_deleted(serve, contend, dqlite):
    cluster = serve(1)
    holder = contend(cluster.servers).await_running().await_output("there is no database app yet")
    waiter = contend(cluster.servers)
    wait_for("a waiter", lambda: locks(dqlite, cluster)[0]["waiters"])
    waiter.process.terminate()
    assert waiter.process.wait(PATIENCE_S) == -signal.SIGTERM
    assert locks(dqlite, cluster)[0]["waiters"] == []
    dqlite("-s", cluster.servers, LOCK_DATABASE, "DELETE FROM holder")
    assert holder.process.wait(PATIENCE_S) == LOCK_LOST
    assert holder.programs() == []
    assert locks(dqlite, cluster) == []


def test_the_program_inherits_and_ends_as_without_a_lock(serve, stage, work):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t (a)", "app")
    (work / "forbidden").touch()

    def change_inherited_state():
        for number in (signal.SIGHUP, signal.SIGPIPE, signal.SIGCHLD):
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
        os.close(0)

    def outcome(options, program):
        command = [stage.program, "run", *options, "--", *program]
        env = os.environ | {"DQLITE_SERVERS": cluster.servers}
        done = subprocess.run(
            command, cwd=work, env=env, capture_output=True, preexec_fn=change_inherited_state, check=False
        )
        return done.returncode, done.stdout, done.stderr

    for program in [
        ["grep", "^Sig[BI]", "/proc/self/status"],
        ["ls", "/proc/self/fd"],
        ["env", "-u", "DQLITE_LOCK_TOKEN", "-u", "DQLITE_LOCAL_RULES"],
        ["sh", "-c", "echo out; echo err >&2; exit 7"],
        ["sh", "-c", "kill -USR1 $$"],
        ["sh", "-c", "kill -KILL $$"],
        ["no-such-program"],
        ["./forbidden"],
    ]:
        assert outcome(["--lock", "app"], program) == outcome([], program), program


def test_variables_for_other_commands_do_not_disturb_a_run_without_a_lock(run, stage, dqlite):
    run(stage.program, "run", "true", env={"DQLITE_SERVERS": "?", "DQLITE_CERT": "?", "DQLITE_LOCK_TIMEOUT": "?"})
    assert "DQLITE_LOCK?" in run(stage.program, "run", "true", env={"DQLITE_LOKC": "app"})
    assert "--lock" in dqlite("run", "-s", "127.0.0.1:1", "true", code=2)
    assert "--servers" in dqlite("run", "--lock", "app", "true", code=2)
    assert "1s to 1h" in dqlite("run", "-s", "127.0.0.1:1", "--lock", "a", "--lock-timeout", 10000, "true", code=2)


COUNTING = """
import signal
wanted = {signal.SIGINT, signal.SIGUSR1, signal.SIGRTMIN + 2}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
print("read", input(), flush=True)
while True:
    print("got", int(signal.sigwait(wanted)), flush=True)
"""


def test_the_program_has_the_terminal_and_gets_each_signal_once(serve, run, stage):
    cluster = serve(1)
    keyboard, terminal = pty.openpty()
    command = [stage.program, "run", "-s", cluster.servers, "--lock", "app", sys.executable, "-c", COUNTING]
    attach = ["sh", "-c", 'exec "$@" <"$0" >"$0" 2>&1', os.ttyname(terminal)]
    # Under nohup, the program would inherit that hangups are ignored.
    process = run.start("env", "--default-signal=HUP", *attach, *command)
    screen = bytearray()
    os.set_blocking(keyboard, False)

    def shows(text):
        with contextlib.suppress(BlockingIOError):
            screen.extend(os.read(keyboard, 4096))
        return text.encode() in screen

    os.write(keyboard, b"hello\n")
    wait_for("the input", lambda: shows("read hello"))
    os.write(keyboard, b"\x03")
    wait_for("the interrupt", lambda: shows("got 2"))
    for number in (signal.SIGUSR1, signal.SIGRTMIN + 2):
        send([process.pid], number)
        # An unbuffered Python writes the end of the line by itself, and fails if the terminal is gone by then.
        wait_for("the signal", lambda number=number: shows(f"got {int(number)}\r\n"))
    assert screen.count(b"got") == 3
    os.close(terminal)
    os.close(keyboard)
    assert process.wait(PATIENCE_S) == -signal.SIGHUP


def test_the_certificate_of_the_application_takes_its_own_lock_only(launch, contend, dqlite):
    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "app", "--database", "app")
    dqlite("certificate", "client", "reader", "--database", "app", "--rights", "read-only")
    dqlite("certificate", "client", "other", "--database", "other")
    node = launch("-c", "cluster.crt", "-k", "cluster.key")
    for name in ("app", "reader", "other"):
        instance = contend(node.address, "-c", f"{name}.crt", "-k", f"{name}.key")
        if name == "app":
            instance.await_running()
        else:
            assert instance.process.wait(PATIENCE_S) == 1
            assert "needs the right read-write" in whole_lines(instance.log)


def test_a_lock_is_no_database_of_the_user(serve, contend, dqlite, run, stage, work):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t (a)", "app")
    holder = contend(cluster.servers, timeout_s=SHORT_S).await_running()
    backup = run.start(stage.program, "backup", "-s", cluster.servers, "--all", "--continuous", work / "place")
    wait_for("a backup", (work / "place/app").exists)
    version = cluster.query("SELECT version FROM holder", LOCK_DATABASE)
    wait_for("a renewal", lambda: cluster.query("SELECT version FROM holder", LOCK_DATABASE) != version)
    backup.terminate()
    backup.wait(PATIENCE_S)
    assert list((work / "place").glob("*lock_*")) == []
    assert "lock_" not in dqlite("database", "list", "-s", cluster.servers)
    assert "lock_" not in dqlite("-s", cluster.servers, "app", ".databases")
    with pytest.raises(AssertionError, match="disk is full"):
        cluster.exec("CREATE TABLE hoard AS SELECT zeroblob(300000)", LOCK_DATABASE)
    holder.await_running()


@pytest.mark.inside("small_disks")
def test_the_holder_keeps_the_lock_while_the_disk_is_full(serve, contend, run, work):
    run("mount", "-t", "tmpfs", "-o", "size=48m", "tmpfs", work)
    # The files of the instances must have room.
    (work / "instances").mkdir()
    run("mount", "-t", "tmpfs", "tmpfs", work / "instances")
    cluster = serve(1)
    cluster.exec("CREATE TABLE t (a)", "app")
    holder = contend(cluster.servers, timeout_s=SHORT_S).await_running()
    waiter = contend(cluster.servers).await_output("waiting")
    with open(work / "ballast", "wb", buffering=0) as ballast, contextlib.suppress(OSError):
        while True:
            ballast.write(bytes(1 << 16))
    with pytest.raises(AssertionError, match="disk is full"):
        for _ in range(100):
            cluster.exec("INSERT INTO t VALUES (randomblob(1000000))", "app")
    holder.await_output("full")
    time.sleep(SHORT_S + 2)
    holder.await_running()
    (work / "ballast").unlink()
    version = cluster.query("SELECT version FROM holder", LOCK_DATABASE)
    wait_for("a change", lambda: cluster.query("SELECT version FROM holder", LOCK_DATABASE) != version)
    holder.await_running()
    assert waiter.beats() == []


def test_a_cluster_of_c_dqlite_keeps_a_lock_too(members, contend):
    cluster = members("C")
    address = cluster.leader().address
    holder = contend(address).await_running()
    waiter = contend(address).await_output("waiting")
    holder.process.terminate()
    assert_in_turn(holder, waiter.await_running())


def test_the_commands_of_the_manual(serve, run, stage, work, dqlite):
    cluster = serve(1)
    dqlite("link", "-s", cluster.servers, "shop", "shop.db")
    (work / "gunicorn").write_text('#!/bin/sh\nsqlite3 shop.db "CREATE TABLE started_$$ (a)"\n')
    (work / "gunicorn").chmod(0o755)
    page = blocks("Application failover", "docs/guide/application-failover.md")
    env = {"PATH": f"{work}:{stage.program.parent}:/usr/bin:/bin"}
    run("sh", "-c", page["sh"], cwd=work, env=env)
    assert cluster.query("SELECT count(*) FROM sqlite_master", "shop") == [(1,)]


def test_a_lock_needs_no_libraries(serve, run, stage, work):
    (work / "bin").mkdir()
    shutil.copy(stage.program, work / "bin")
    output = run(work / "bin/dqlite", "run", "-s", serve(1).servers, "--lock", "app", "env")
    assert "PATH=" in output and "preload.so" not in output
