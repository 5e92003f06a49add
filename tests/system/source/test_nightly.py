"""The driver of `make campaign NAME=nightly`, with a script in the place of the tests."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from harness import ROOT

# The driver runs the Rust tests itself, the second tests a checker, and the third needs Maven.
LEFT_OUT = {"source/test_rust.py", "faults/test_porcupine.py", "sqlite/test_mount_drivers.py"}


@pytest.fixture
def nightly(work):
    """nightly(script, NAME=value) returns the exit code and the last line for the chaos, which the script plays."""

    def play(script, **env):
        (work / "tests").mkdir(exist_ok=True)
        for name in "nightly.py", "campaigns.py":
            shutil.copy(ROOT / "tests" / name, work / "tests")
        (work / "pytest").write_text(f"#!/bin/sh\necho $SEED >> seeds\n{script}\n")
        (work / "pytest").chmod(0o755)
        env = {"PYTEST": "./pytest", "MAKE": "true", "MINUTES": "0.05", "SEED": "", "ONLY": "host-chaos"} | env
        command = [sys.executable, work / "tests/nightly.py"]
        done = subprocess.run(command, env=os.environ | env, capture_output=True, text=True, check=False)
        return done.returncode, (done.stdout + done.stderr).splitlines()[-1]

    return play


def test_each_round_has_a_new_seed_and_is_counted(nightly, work):
    code, line = nightly("sleep 0.1; echo 'chaos: 7 faults'; echo '1 passed'")
    seeds = (work / "seeds").read_text().split()
    assert code == 0 and len(set(seeds)) == len(seeds)
    assert line.split()[2:] == [str(len(seeds)), str(7 * len(seeds)), "-", "passed"]


@pytest.mark.parametrize(
    "script", ["echo '1 passed'; exit 1", "echo '0 passed'"], ids=["fails", "runs nothing"]
)
def test_a_failed_round_fails_the_run_and_its_log_has_the_seed(nightly, work, script):
    code, line = nightly(script, MINUTES="1")
    assert code == 1 and "FAILED" in line
    assert f"SEED={(work / 'seeds').read_text().strip()} " in (work / line.split()[-1]).read_text()


def test_a_skipped_test_has_not_passed(nightly):
    assert nightly("echo '=== 1 skipped in 1s ==='", MINUTES="1")[1].endswith(" skipped")


@pytest.mark.parametrize("name", ["MINUTES", "SEED", "ONLY"])
def test_a_wrong_setting_is_named(nightly, name):
    code, line = nightly("", **{name: "4h"})
    assert code == 1 and name in line


@pytest.mark.long
def test_it_has_every_system_test_with_a_seed():
    folder = ROOT / "tests/system"
    seeded = [file for file in folder.rglob("test_*.py") if re.search(r"(?<![\w.])seed\(", file.read_text())]
    names = {str(file.relative_to(folder)) for file in seeded}
    listing = "import nightly; print(*map(nightly.command_of, sum(nightly.RANDOM.values(), [])))"
    commands = subprocess.check_output([sys.executable, "-c", listing], cwd=ROOT / "tests", text=True)
    assert {name for name in names if name not in commands} == LEFT_OUT
