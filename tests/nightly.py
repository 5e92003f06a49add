"""Runs all random tests with new seeds for a given time: `make campaign NAME=nightly`.

The scenarios of campaigns.py take turns in rounds, one on each processor. A round has one seed, and grows with the
time of the whole run. No round begins after that time. The log of a failed round stays in build/nightly, and begins
with the command that repeats it.

MINUTES is the time, without the builds. SEED repeats the seeds of a run. ONLY names campaigns or scenarios.
"""

import os
import random
import re
import shlex
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from campaigns import CAMPAIGNS, CARGO, ROOT, new_seed, only, prepare, take_settings

LOGS = Path("build/nightly")
# A run of so many minutes has rounds of the sizes in campaigns.py.
SMALLEST_MINUTES = 15
# Only a hang reaches this limit of a round.
ROUND_LIMIT_S = 7200
# Exit code of a script that cannot run here.
SKIPPED = 77
RANDOM = {name: [each for each in scenarios if each.round] for name, scenarios in CAMPAIGNS.items()}


@dataclass
class Tally:
    runs: int = 0
    faults: int = 0
    simulated_minutes: float = 0
    seconds: float = 0
    failed_log: Path | None = None
    is_skipped: bool = False
    is_running: bool = False


def command_of(test):
    return test.round.command or test.command


def build(tests):
    """Compiles what the tests need, so that their time is their own."""
    prepare(tests)
    if any("--workspace" in command_of(test) for test in tests):
        subprocess.run([*CARGO.split(), "build", "--workspace", "--lib", "--bins", "--tests"], check=True)
    has_fuzzer = any(test.name == "libfuzzer" for test in tests)
    if has_fuzzer and shutil.which("c++") and "FUZZ_PROGRAM" not in os.environ:
        subprocess.run(["sh", "tests/fuzz/build.sh"], check=True, stdout=subprocess.DEVNULL)


def total(pattern, output):
    return sum(map(int, re.findall(pattern, output, re.MULTILINE))) if pattern else 0


def play(test, tally, seed, scale, ports):
    """Runs one round, and adds it to the tally."""
    short = test.round
    variables = {name: size * scale for name, size in short.sizes.items()} | short.settings | {"SEED": seed}
    command = ["env", *(f"{name}={value}" for name, value in variables.items()), *shlex.split(command_of(test))]
    # Each pytest clears the records of its builds when it starts.
    own = ports | {"PYTEST_ADDOPTS": f"--logs={LOGS / test.name}"}
    log = LOGS / f"{test.name}-{seed}.log"
    begun = time.monotonic()
    with open(log, "w") as file:
        print(shlex.join(command), file=file, flush=True)
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        limited = ["timeout", "--foreground", str(ROUND_LIMIT_S), *command]
        code = subprocess.run(limited, env=os.environ | own, check=False, **streams).returncode
    tally.seconds += time.monotonic() - begun
    output = log.read_text(errors="replace")
    if code == SKIPPED or re.search(r"(?m)^=+ \d+ skipped in ", output):
        tally.is_skipped = True
        print(f"{test.name}: skipped, see {log}", flush=True)
        return
    runs = total(short.runs, output) if short.runs else variables.get(short.runs_size, 1)
    # A test that was renamed must not pass because nothing has run.
    has_run = runs and (test.name == "libfuzzer" or total(r"(\d+) passed", output))
    if code != 0 or not has_run:
        tally.failed_log = log
        print(f"{test.name}: FAILED, see {log}", flush=True)
        return
    tally.runs += runs
    tally.faults += total(short.faults, output)
    # The last report of a simulator has the sum.
    tally.simulated_minutes += float([0, *re.findall(r"([\d.]+) simulated minutes", output)][-1])
    log.replace(LOGS / f"{test.name}.log")


def take_turns(tests, minutes, first_seed):
    """Gives each free processor to the test that has had least of its share. Returns the tallies by name."""
    tallies = {test.name: Tally() for test in tests}
    seeds = {test.name: random.Random(f"{first_seed} {test.name}") for test in tests}
    end = time.monotonic() + 60 * minutes
    choosing = threading.Lock()
    lanes = min(len(os.sched_getaffinity(0)), len(tests))
    first_port = int(os.environ.get("PORT_FIRST") or 20000)
    port_count = int(os.environ.get("PORT_COUNT") or 12000) // lanes

    def work(lane):
        # Some programs count up from the port that they are given.
        ports = {"PORT_FIRST": str(first_port + lane * port_count), "PORT_COUNT": str(port_count - 10)}
        while (left_minutes := (end - time.monotonic()) / 60) > 0:
            with choosing:
                # A test that has failed would mostly find the same again.
                unfit = {
                    name for name, of in tallies.items() if of.is_running or of.is_skipped or of.failed_log
                }
                unfit |= {test.name for test in tests if test.round.once_minutes and tallies[test.name].runs}
                unfit |= {test.name for test in tests if test.round.once_minutes > left_minutes}
                if not (ready := [test for test in tests if test.name not in unfit]):
                    return
                test = min(ready, key=lambda test: tallies[test.name].seconds / test.round.weight)
                tally = tallies[test.name]
                tally.is_running = True
            # The last rounds are short, so that the run ends on time.
            scale = max(1, int(min(minutes / SMALLEST_MINUTES, left_minutes / 3)))
            play(test, tally, new_seed(seeds[test.name]), scale, ports)
            tally.is_running = False

    pool = ThreadPoolExecutor(lanes)
    try:
        list(pool.map(work, range(lanes)))
    finally:
        # After Ctrl-C, no further round begins.
        end = 0
        pool.shutdown()
    return tallies


def report(tests, tallies):
    print(f"{'test':18}{'minutes':>8}{'runs':>10}{'injected faults':>17}{'simulated hours':>17}  result")
    for test in tests:
        tally = tallies[test.name]
        faults = tally.faults if test.round.faults else "-"
        hours = f"{tally.simulated_minutes / 60:.2f}" if tally.simulated_minutes else "-"
        result = "passed" if tally.runs else "skipped" if tally.is_skipped else "not reached"
        if tally.failed_log:
            result = f"FAILED: {tally.failed_log}"
        print(f"{test.name:18}{tally.seconds / 60:8.1f}{tally.runs:10}{faults:>17}{hours:>17}  {result}")


def main():
    os.chdir(ROOT)
    given = take_settings()
    minutes, first_seed = given.get("MINUTES", "240"), given.get("SEED") or new_seed()
    tests = only(RANDOM, os.environ.get("ONLY", ""))
    LOGS.mkdir(parents=True, exist_ok=True)
    try:
        build(tests)
    except subprocess.CalledProcessError as error:
        sys.exit(f"this build has failed: {shlex.join(error.cmd)}")
    print(f"nightly: {len(tests)} tests for {minutes} minutes, SEED={first_seed}", flush=True)
    tallies = take_turns(tests, float(minutes), first_seed)
    report(tests, tallies)
    sys.exit(any(tally.failed_log for tally in tallies.values()))


if __name__ == "__main__":
    main()
