"""`dqlite run` checks, prepares and reports the application under a lock, and runs its periodic jobs."""

import json
import re
import signal
import subprocess
import time

import pytest

from cluster import PATIENCE_S, wait_for
from instances import LOCK_LOST, Instance, frozen
from logs import whole_lines

LOCK = "app.lock_7f3a9c1e"
RUN = ["run", "--lock-for=app.db", "--lock-timeout=10m"]
OPENS = ["sh", "-c", "sqlite3 app.db 'SELECT * FROM t'; exec sleep 1000"]


@pytest.fixture
def cluster(serve, dqlite):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t (a)", "app")
    dqlite("link", "-s", cluster.servers, "app", "app.db")
    return cluster


@pytest.fixture
def instance(cluster, run, stage, work):
    return lambda name, *options: Instance(run, work, name, [stage.program, *RUN, *options])


@pytest.fixture
def status(cluster, stage):
    """status() returns the codes of the problems and the lock, as `--require-holder` finds them."""

    def call():
        command = [stage.program, "status", "-s", cluster.servers, "--require-holder=app", "--json"]
        report = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)
        problems = {finding["code"] for finding in report["findings"] if finding["severity"] == "problem"}
        return problems, next(iter(report["locks"]), {})

    return call


@pytest.mark.smoke
def test_a_sick_holder_gives_way_at_once_and_pauses_after_its_restart(instance, work):
    def checked(name):
        return instance(name, f"--health=test ! -e {name}.sick", "--startup-time=0", "--health-timeout=2s")

    first = checked("first").await_running()
    second = checked("second").await_output("waiting for the lock")
    (work / "first.sick").touch()
    assert first.process.wait(PATIENCE_S) == LOCK_LOST
    assert "killed the program: its health check has failed" in whole_lines(first.log) and not first.programs()
    second.await_running()
    restarted = checked("restarted").await_output("pausing for")
    (work / "second.sick").touch()
    assert second.process.wait(PATIENCE_S) == LOCK_LOST
    pause_s = int(re.search(r"pausing for (\d+)s", whole_lines(restarted.log))[1])
    restarted.await_running()
    assert restarted.times()[0] - first.times()[-1] >= pause_s > 5


def test_a_check_that_hangs_fails_but_only_after_the_start_up_time(instance):
    begin = time.monotonic()
    holder = instance("holder", "--health=sleep 1000", "--startup-time=4s", "--health-timeout=1s")
    assert holder.process.wait(PATIENCE_S) == LOCK_LOST
    assert time.monotonic() - begin >= 5
    assert "has not finished" in whole_lines(holder.log)


def test_an_outage_of_the_cluster_is_not_the_fault_of_the_application(cluster, instance, work):
    options = ["--health=echo >> checks; test ! -e sick", "--startup-time=0", "--health-timeout=3s"]
    holder = instance("holder", *options).await_running()
    cluster.members[0].kill()
    (work / "sick").touch()
    time.sleep(8)
    assert holder.process.poll() is None and (work / "checks").stat().st_size >= 3
    cluster.members[0].start()
    assert holder.process.wait(PATIENCE_S) == LOCK_LOST


def test_the_preparation_runs_first_and_names_the_index_before_it(cluster, dqlite):
    ((index,),) = cluster.query("PRAGMA dqlite_wait", "app")
    migration = "--before-start=sqlite3 app.db \"INSERT INTO t VALUES ('migrated')\""
    output = dqlite(*RUN, migration, "--", "sqlite3", "app.db", "SELECT a FROM t")
    assert output.endswith(f"To undo it, restore app to --index {index}\nmigrated\n")


def test_a_failed_preparation_starts_nothing_and_frees_the_lock(cluster, dqlite, instance, work):
    output = dqlite(*RUN, "--before-start=exit 3", "--", "touch", "started", code=LOCK_LOST)
    assert "--before-start has failed (exit status: 3)" in output and not (work / "started").exists()
    assert cluster.query("SELECT * FROM holder", LOCK) == []
    instance("next").await_output("pausing for")


def test_a_stop_during_the_preparation_starts_nothing_and_is_no_failure(cluster, instance):
    holder = instance("holder", "--before-start=trap 'exit 0' TERM; echo migrating; sleep 1000 & wait")
    holder.await_output("migrating").process.terminate()
    assert holder.process.wait(PATIENCE_S) == -signal.SIGTERM
    assert not holder.beats()
    assert cluster.query("SELECT name FROM sqlite_master WHERE name = 'failures'", LOCK) == []


def test_a_preparation_that_outlasts_the_start_up_time_is_a_problem_until_it_ends(run, stage, status, work):
    migration = "--before-start=until test -e migrated; do sleep 0.1; done"
    run.start(stage.program, *RUN, migration, "--startup-time=1s", "--", *OPENS, cwd=work)
    wait_for("the problem", lambda: status()[0] == {"holder_failing"})
    (work / "migrated").touch()
    wait_for("its end", lambda: not status()[0])


def test_holders_that_keep_failing_are_a_problem_until_one_works(dqlite, run, stage, status, work):
    for _ in range(3):
        dqlite(*RUN, "--", "sh", "-c", "exit 4", code=4)
    run.start(stage.program, *RUN, "--health=test -e cured", "--", *OPENS, cwd=work)
    wait_for("the holder", lambda: status()[1]["application"])
    problems, lock = status()
    assert problems == {"holder_failing"}
    assert lock["failures"] == 3 and "exit status: 4" in lock["last_failure"]
    (work / "cured").touch()
    wait_for("the end of the problem", lambda: not status()[0])
    assert status()[1]["application"] == {"started": True, "starting": True, "opened": True, "healthy": True}


def test_a_holder_that_does_not_open_its_database_is_a_problem(run, stage, status, work):
    script = f"until test -e go; do sleep 0.1; done; {OPENS[-1]}"
    run.start(stage.program, *RUN, "--startup-time=1s", "--", "sh", "-c", script, cwd=work)
    wait_for("the problem", lambda: status()[0] == {"database_unopened"})
    (work / "go").touch()
    wait_for("the end of the problem", lambda: not status()[0])


def test_a_job_runs_only_beside_a_prepared_holder_and_is_fenced(cluster, dqlite, instance, run, stage, work):
    insert = "sqlite3 app.db 'INSERT INTO t VALUES (1)'"
    job = [*RUN, "--if-holder", "--", "sh", "-c"]
    assert "skipped the job: nobody holds" in dqlite(*job, insert)
    holder = instance("holder", "--before-start=echo migrating; until test -e go; do sleep 0.1; done")
    holder.await_output("migrating")
    assert "skipped the job" in dqlite(*job, insert)
    (work / "go").touch()
    wait_for("the job", lambda: dqlite(*job, insert) == "")
    dqlite(*job, "exit 5", code=5)
    waiting = f"touch begun; read line; {insert}"
    late = run.start(stage.program, *job, waiting, stdin=subprocess.PIPE, cwd=work)
    wait_for("the late job", (work / "begun").exists)
    with frozen([holder.process.pid]):
        # Another machine takes over.
        cluster.exec("UPDATE holder SET token = 7", LOCK)
        late.stdin.close()
        assert late.wait(PATIENCE_S) != 0
        assert "held elsewhere" in dqlite(*job, insert)
    assert cluster.query("SELECT a FROM t", "app") == [(1,)]


def test_a_sql_client_of_a_former_holder_neither_writes_nor_blocks(cluster, dqlite, run, stage, work):
    shell = [str(stage.program), "-s", cluster.servers, "app"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    script = '"$@"; "$@" "INSERT INTO t VALUES (3)"; "$@" "SELECT sum(a) FROM t"'
    old = run.start(stage.program, *RUN, "--", "sh", "-c", script, "sh", *shell, **pipes, cwd=work)
    print("INSERT INTO t VALUES (1); BEGIN; INSERT INTO t VALUES (2); SELECT 'open';", file=old.stdin, flush=True)
    assert old.stdout.readline() == "open\n"
    with frozen([old.pid]):
        cluster.exec("DELETE FROM holder", LOCK)
        dqlite(*RUN, "--", *shell, "INSERT INTO t VALUES (10)")
        print("COMMIT;", file=old.stdin, flush=True)
        old.stdin.close()
        lines = list(iter(lambda: old.stdout.readline() or "11\n", "11\n"))
    assert "has lost the lock" in "".join(lines)
    assert cluster.query("SELECT a FROM t", "app") == [(1,), (10,)]


@pytest.mark.long
def test_the_last_release_shares_the_lock_and_is_not_blamed_for_failures(
    dqlite, instance, last_release, run, status, work
):
    for _ in range(3):
        dqlite(*RUN, "--", "false", code=1)
    old = Instance(run, work, "old", [last_release().program, *RUN]).await_running()
    new = instance("new").await_output("waiting for the lock")
    problems, lock = status()
    assert not problems and lock["application"] is None
    old.process.terminate()
    new.await_running()
    again = Instance(run, work, "again", [last_release().program, *RUN]).await_output("waiting for the lock")
    new.process.terminate()
    again.await_running()
