"""Waiting for the next commit, with the clients of others and with a leader that runs C dqlite.

`make bench ONLY=waiters` runs these tests at their full size, where their output is the measurement.
"""

import resource
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from harness import BUILD, SUPPORT

PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}


@pytest.fixture
def waiter(builds):
    """The program waiter.go."""
    folder = BUILD / "go/waiter"

    def build(run):
        if not shutil.which("go"):
            pytest.skip("there is no Go here")
        folder.mkdir(parents=True, exist_ok=True)
        for file in Path(__file__).with_name("waiter.go"), *(SUPPORT / "go-app").glob("go.*"):
            shutil.copy(file, folder)
        go = {"GOTOOLCHAIN": "local", "GOWORK": "off", "GOFLAGS": "-buildvcs=false"}
        run("go", "build", "-tags", "libsqlite3,nosqlite3", "-o", "waiter", cwd=folder, env=go)

    builds.once("waiter", build)
    return folder / "waiter"


def begin_commits(process, count):
    process.stdin.write(b"%d\n" % count)
    process.stdin.flush()


def times_ms(process):
    line = process.stdout.readline()
    assert line, "the waiter has failed"
    return [int(word) / 1000 for word in line.split()]


def threads_and_processor_s(member):
    threads = list(Path(f"/proc/{member.process.pid}/task").iterdir())
    # The clock of the process, whose number Linux derives from its id, also counts threads that have ended.
    return len(threads), time.clock_gettime(~member.process.pid << 3 | 2)


def test_go_dqlite_misses_no_commit_while_the_leader_changes(serve, run, waiter, setting):
    cluster = serve(3)
    process = run.start(waiter, cluster.servers, "follow", **PIPES)
    commits, changes = setting("WAIT_COMMITS", 8, campaign=1000), setting("WAIT_CHANGES", 2, campaign=12)
    begin_commits(process, commits)
    median, worst, whole = times_ms(process)
    print(f"\nwake-up after the writer's answer: median {median} ms, at most {worst} ms")
    print(f"wake-up after the writer's request: median {whole} ms")
    for change in range(changes):
        leader = cluster.leader()
        begin_commits(process, 20)
        if change % 2 == 0:
            cluster.lead(next(member for member in cluster.members if member is not leader))
        else:
            leader.restart()
        times_ms(process)
    begin_commits(process, 4)
    times_ms(process)
    print(f"no commit was missed during {changes} transfers and kills of the leader")


def test_waiters_cost_no_thread(serve, run, waiter, setting):
    count, seconds = setting("WAITERS", 100, campaign=1000), setting("WAIT_SECONDS", 0, campaign=20)
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    cluster = serve(setting("WAIT_NODES", 1, campaign=3))
    leader = cluster.leader()
    process = run.start(waiter, cluster.servers, "crowd", count, count * 2 // 5, **PIPES)
    assert process.stdout.readline() == b"ready\n"
    # The node tidies up for a while after the databases were created.
    time.sleep(seconds)
    _, before = threads_and_processor_s(leader)
    time.sleep(seconds)
    threads, after = threads_and_processor_s(leader)
    assert process.poll() is None
    assert threads < count / 2
    if seconds:
        share = (after - before) / seconds
        print(f"\n{count} waiters, {count * 2 // 5} databases: {share:.2%} of a processor, {threads} threads")


def test_python_clients_wait(serve, run, clients_python):
    run(clients_python, "tests/system/clients/python_waiter.py", serve(1).servers, seconds=60)


def test_the_shell_watches_whichever_library_leads(members, c_library, run, stage):
    with members("C", "ours", "ours") as cluster:
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n UNIQUE)", "app")
        servers = ",".join(member.address for member in cluster.members)
        shell = run.start(stage.program, "-s", servers, "app", ".watch SELECT count(*) FROM t", **PIPES)
        assert shell.stdout.readline() == b"0\n"
        for count, leader in enumerate([0, 0, 1, 1, 0, 0], 1):
            cluster.lead(cluster.members[leader])
            cluster.exec_repeatable(f"INSERT OR IGNORE INTO t VALUES ({count})", "app")
            assert shell.stdout.readline() == b"%d\n" % count
