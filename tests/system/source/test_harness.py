"""Promises of the harness, tried with small suites in a pytest of their own."""

import os
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from harness import PATIENCE, ROOT


@pytest.fixture
def suite(run, work):
    """suite(TEXT, *options, NAME=value) returns the exit code and the output."""

    for name in "conftest.py", "pytest.ini":
        shutil.copy(ROOT / "tests/system" / name, work)

    def play(text, *options, **env):
        header = f"import os, time, pytest\nfrom pathlib import Path\nHERE = Path({str(work)!r})\n"
        (work / "test_small.py").write_text(header + textwrap.dedent(text))
        env = {"CI": "", "CHECK_MINUTES": "", "CHECK_PATIENCE": 1} | env
        command = [sys.executable, "-m", "pytest", f"--logs={work}/logs", *options, work / "test_small.py"]
        process = run.start(*command, env=env, stdout=subprocess.PIPE, text=True)
        output = process.communicate()[0]
        print(output)
        return process.returncode, output

    return play


def closing(output):
    return re.fullmatch(r"=+ (.*) in [\d.]+s.* =+", output.splitlines()[-1])[1]


def test_with_ci_nothing_may_be_skipped(suite):
    text = """
        def test_passes(): pass
        def test_skips(): pytest.skip("no reason")
        def test_script_skips(run): run("sh", "-c", "echo 'skipped: no disk'; exit 77")
        @pytest.mark.xfail
        def test_known_failure(): assert False
        @pytest.mark.long
        def test_long(): assert False
    """
    code, output = suite(text)
    assert (code, closing(output)) == (0, "1 passed, 2 skipped, 1 deselected, 1 xfailed")
    code, output = suite(text, CI="true")
    assert (code, closing(output)) == (1, "3 failed, 1 passed, 1 deselected")
    assert "no disk (with CI=true, nothing may be skipped)" in output
    assert suite("pytest.importorskip('nothing_of_this_name')", CI="true")[0] == pytest.ExitCode.INTERRUPTED


def test_a_test_that_is_not_reached_fails_the_run(suite):
    text = """
        def test_ends_the_run(): pytest.exit("enough", returncode=0)
        def test_other(): pass
    """
    code, output = suite(text)
    assert code == 1 and "2 tests were not reached" in output
    assert suite("def test_late(): pass", CI="true", CHECK_MINUTES="0")[0] == 1


def test_a_test_that_hangs_ends_with_all_its_processes(suite, work):
    """The process that is left has no parent, has a session of its own, is stopped, and ignores SIGTERM."""
    text = """
        @pytest.fixture
        def orphan(run):
            run("setsid", "-f", "sh", "-c", f"trap '' TERM; echo $$ > {HERE}/pid; kill -STOP $$; exec sleep 1000")
            while not (HERE / "pid").exists() or not (HERE / "pid").read_text(): time.sleep(0.01)
            from suspension import await_suspended
            await_suspended(int((HERE / "pid").read_text()))
        @pytest.mark.timeout(0.5)
        def test_hangs(run, orphan): run("sleep", 1000)
        def test_next(): assert not Path("/proc", (HERE / "pid").read_text().strip()).exists()
    """
    code, output = suite(text)
    assert (code, closing(output)) == (1, "1 failed, 1 passed")
    assert "Timeout" in output and f"log {work}/logs/small.hangs.log" in output


def test_what_gives_way_to_others_has_more_time_in_the_long_form(suite):
    text = """
        @pytest.mark.busy
        @pytest.mark.timeout(0.5)
        def test_busy(): time.sleep(1000)
        def test_build(builds): builds.once("slow", lambda run: run("sleep", 1000, seconds=0.25), niceness=12)
    """
    output = suite(text, "--long")[1]
    assert "Timeout (>1.5s)" in output and "no end after 0.75 s" in output


def test_workers_share_builds_but_no_ports_and_leave_a_test_alone(suite, work):
    text = """
        @pytest.mark.alone
        def test_alone():
            for _ in range(20):
                assert not list(HERE.glob("running-*"))
                time.sleep(0.01)
        @pytest.mark.parametrize("number", range(4))
        def test_builds(builds, number):
            (HERE / f"running-{number}").touch()
            builds.once("sound", lambda run: run("sh", "-c", f"sleep 0.5; echo x >> {HERE}/built"))
            (HERE / f"ports-{os.getpid()}").write_text(os.environ["PORT_FIRST"])
            time.sleep(0.2 * number)
            (HERE / f"running-{number}").unlink()
        @pytest.mark.parametrize("number", range(2))
        def test_needs_a_broken_build(builds, number):
            builds.once("broken", lambda run: run("sh", "-c", "echo the cause; false"))
    """
    code, output = suite(text, "-n2")
    assert (code, closing(output)) == (1, "2 failed, 5 passed")
    assert (work / "built").read_text() == "x\n" and "\nthe cause\n" in output
    first, count = int(os.environ["PORT_FIRST"]), int(os.environ["PORT_COUNT"])
    assert {int(text) for text in map(Path.read_text, work.glob("ports-*"))} == {first, first + count // 2}


def test_a_build_stops_the_clock_of_its_test(suite, work):
    text = """
        @pytest.mark.timeout(2)
        def test_hangs_after_a_build(builds):
            builds.once("slow", lambda run: run("sleep", 3))
            (HERE / "built").touch()
            time.sleep(1000)
    """
    assert "Timeout" in suite(text)[1]
    assert (work / "built").exists()


def test_a_test_inside_other_surroundings_passes_fails_or_is_skipped(suite, stage):
    text = """
        pytestmark = pytest.mark.inside("marked")
        @pytest.fixture
        def marked(): return ["env", "MARK=inside"]
        def test_passes(): assert os.environ["MARK"] == "inside"
        def test_fails(): assert os.environ["MARK"] == "outside"
        def test_skips(): pytest.skip("no disk")
    """
    code, output = suite(text)
    assert (code, closing(output)) == (1, "1 failed, 1 passed, 1 skipped")
    assert "'inside' == 'outside'" in output and "no disk" in output


def test_an_election_fails_a_test_that_has_not_allowed_it(suite, stage):
    text = """
        @pytest.mark.parametrize("is_allowed", [False, True])
        def test_transfers(serve, dqlite, is_allowed):
            cluster = serve(3)
            if is_allowed: cluster.allow_elections()
            dqlite("transfer", "-s", cluster.servers)
    """
    code, output = suite(text, CHECK_PATIENCE=PATIENCE)
    assert (code, closing(output)) == (1, "2 passed, 1 error")
    assert "teardown of test_transfers[False]" in output and "the term changed" in output


def test_exec_does_not_repeat_what_may_have_been_executed(serve):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t (n)")
    with pytest.raises(AssertionError, match="no such table"):
        cluster.exec("INSERT INTO t VALUES (1); DELETE FROM missing")
    assert cluster.query("SELECT count(*) FROM t") == [(1,)]


def test_pauses_stop_a_node_and_do_not_end_a_pause_of_the_test(suite, stage):
    text = """
        def test_is_paused(serve):
            from cluster import wait_for
            from harness.pauses import PAUSE_MAX_S, status
            [node] = serve(1).members
            def state(): return status(node.process.pid, "State")
            wait_for("a pause", lambda: state() == "T")
            wait_for("its end", lambda: state() != "T")
            wait_for("another pause", lambda: state() == "T")
            node.pause()
            time.sleep(PAUSE_MAX_S)
            assert state() == "T"
    """
    assert suite(text, "--pauses=1", CHECK_PATIENCE=PATIENCE)[0] == 0
