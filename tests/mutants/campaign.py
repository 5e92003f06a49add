"""Mutation testing: switches on one defect after the other (weave.py), and looks for a test that fails.

    campaign.py DIRECTORY

First each test runs by itself without a mutant, which shows its cost and the mutants that it reaches. Then
each mutant gets the tests that reach it, those first that have caught most of its neighbours for their cost.
A mutant is caught by a test that fails or takes far too long. It survives if no test has caught it within
MUTANTS_SECONDS of processor time, or within ten times as much if survivors.txt has no reason for it.

DIRECTORY/journal.jsonl records every result. A campaign continues from there, with more tests for the
survivors. It fails if a survivor has no reason in survivors.txt.

    MUTANTS_SECONDS  8, processor time for each mutant
    MUTANTS_ONLY     a regular expression for the names of the mutants
    MUTANTS_TESTS    a regular expression for tests that are new or changed: only these run, also without a mutant
    MUTANTS_SUITES   programs of tests beside the unit tests, if not all should be compiled
    MUTANTS_WORKERS  tests that run at the same time
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import weave

ROOT = Path(__file__).resolve().parents[2]
CARGO = os.environ.get("CARGO", "cargo")
MUTATED = ("src/raft/*.rs", "src/store/*.rs", "src/vfs/*.rs", "src/db/lane.rs")
# Programs of tests beside the unit tests.
ALL_SUITES = "node raft_scenarios sim store vfs"
SUITES = os.environ.get("MUTANTS_SUITES", ALL_SUITES).split()
CORE_SEEDS, DATABASE_SEEDS = 200, 20
# Only the library and its tests are optimised. The simulator has C servers with this feature.
PROFILE = "--config=profile.dev.package.dqlite"
BUILD = ["--features=planted-bugs", f"{PROFILE}.opt-level=1", f"{PROFILE}.debug=false"]
# Many tests wait most of the time.
WORKERS = int(os.environ.get("MUTANTS_WORKERS", 6 * os.cpu_count()))
SECONDS = float(os.environ.get("MUTANTS_SECONDS", 8))
# Limits of a test without a mutant. Longer tests are not used.
TEST_CPU_S, TEST_WALL_S = 15, 120


class Test(NamedTuple):
    program: str
    function: str
    settings: dict


class Outcome(NamedTuple):
    # "passed", "failed" or "too long".
    verdict: str
    cpu_s: float
    wall_s: float

    @property
    def cost_s(self):
        return self.cpu_s + self.wall_s / 20


def output(*command, cwd=ROOT):
    return subprocess.run(command, cwd=cwd, check=True, stdout=subprocess.PIPE, text=True).stdout


def list_mutants(numbers_file):
    files = (f"--file={pattern}" for pattern in MUTATED)
    numbers = json.loads(numbers_file.read_text()) if numbers_file.exists() else {}
    mutants = weave.read_mutants(output(CARGO, "mutants", "--list", "--json", "--exclude=planted.rs", *files), numbers)
    numbers_file.write_text(json.dumps(numbers))
    return mutants


def prepare(copy, mutants, journal):
    """Copies the project and compiles it with the mutants. Returns the tests by their names."""
    for mutant in mutants:
        mutant.left_out = journal.left_out.get(mutant.name, "")
    rewritten = {"src/lib.rs", *(mutant.file for mutant in mutants)}
    for name in output("git", "ls-files", "--cached", "--others", "--exclude-standard").splitlines():
        if name not in rewritten and (ROOT / name).is_file():
            weave.write(copy / name, (ROOT / name).read_bytes())
    weave.weave(ROOT, copy, mutants, [CARGO, "check", "--quiet", "--lib", "--features=internals,planted-bugs"])
    for mutant in mutants:
        if mutant.left_out and mutant.name not in journal.left_out:
            journal.add(mutant=mutant.name, left_out=mutant.left_out)
    suites = (f"--test={suite}" for suite in SUITES)
    json_format = "--message-format=json-render-diagnostics"
    built = output(CARGO, "test", "--no-run", "--lib", *suites, *BUILD, json_format, cwd=copy)
    tests = {}
    for artifact in map(json.loads, built.splitlines()):
        if artifact.get("executable") and artifact["profile"]["test"]:
            tests.update(tests_of(artifact["target"]["name"], artifact["executable"]))
    return tests


def tests_of(suite, program):
    """Each seed of a simulator is a test of its own."""
    if suite != "sim":
        for function in re.findall(r"^(.*): test$", output(program, "--list"), re.MULTILINE):
            yield f"{suite} {function}", Test(program, function, {})
        return
    once = {"SIM_ONCE": "1", "SIM_THREADS": "1", "SIM_RUNS": "1", "SIM_DB_RUNS": "1", "SIM_SECONDS": "20"}
    for seed in range(1, CORE_SEEDS + 1):
        yield f"sim seed {seed}", Test(program, "no_seed_breaks_a_promise", {**once, "SEED": str(seed)})
    function = "databases::campaign::no_seed_breaks_a_promise_of_the_databases"
    for seed in range(1, DATABASE_SEEDS + 1):
        yield f"sim databases seed {seed}", Test(program, function, {**once, "SEED": str(seed)})


def run(test, copy, settings, cpu_s, wall_s):
    """Runs a test within limits, because a mutant may loop, and fill memory or disk."""
    limits = ["prlimit", f"--cpu={int(cpu_s)}", f"--fsize={4 << 30}", "--core=0", "choom", "-n", "1000", "--"]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        environment = {**os.environ, **test.settings, **settings, "TMPDIR": directory, "RUST_BACKTRACE": "0"}
        quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        command = [*limits, test.program, "--exact", test.function]
        begin = time.monotonic()
        process = subprocess.Popen(command, cwd=copy, env=environment, process_group=0, **quiet)
        # WNOWAIT leaves the process to `wait4`, which also returns its processor time.
        limit = threading.Timer(wall_s, os.killpg, [process.pid, signal.SIGKILL])
        limit.start()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        limit.cancel()
        limit.join()
        os.killpg(process.pid, signal.SIGKILL)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        verdict = {0: "passed", -signal.SIGKILL: "too long"}.get(process.returncode, "failed")
        return Outcome(verdict, round(usage.ru_utime + usage.ru_stime, 3), round(time.monotonic() - begin, 3))


class Journal:
    """Results so far, in memory and in a file."""

    def __init__(self, path):
        self.left_out, self.plain, self.reaching = {}, {}, defaultdict(set)
        self.tried, self.caught = defaultdict(dict), {}
        for line in path.read_text().splitlines() if path.exists() else ():
            self.note(**json.loads(line))
        self.file, self.lock = path.open("a", buffering=1), threading.Lock()

    def add(self, **result):
        with self.lock:
            self.file.write(json.dumps(result) + "\n")
            self.note(**result)

    def note(self, mutant=None, test=None, outcome=None, left_out=None, reaches=()):
        if left_out:
            self.left_out[mutant] = left_out
        elif mutant:
            self.tried[mutant][test] = Outcome(*outcome)
            if self.tried[mutant][test].verdict != "passed":
                self.caught[mutant] = test
        else:
            if test in self.plain:
                self.forget(test)
            self.plain[test] = Outcome(*outcome)
            for name in reaches if self.plain[test].verdict == "passed" else ():
                self.reaching[name].add(test)

    def forget(self, test):
        for tests in self.reaching.values():
            tests.discard(test)
        for outcomes in self.tried.values():
            outcomes.pop(test, None)
        self.caught = {mutant: catcher for mutant, catcher in self.caught.items() if catcher != test}


class Campaign:
    def __init__(self, directory):
        self.copy, self.journal = directory / "copy", Journal(directory / "journal.jsonl")
        self.mutants = list_mutants(directory / "numbers.json")
        self.names = {mutant.number: mutant.name for mutant in self.mutants}
        tests = prepare(self.copy, self.mutants, self.journal)
        only, self.changed = os.environ.get("MUTANTS_ONLY", ""), os.environ.get("MUTANTS_TESTS", "")
        self.chosen = [mutant for mutant in self.mutants if re.search(only, mutant.name)]
        self.tests = {name: test for name, test in tests.items() if re.search(self.changed, name)}
        lines = (ROOT / "tests/mutants/survivors.txt").read_text().splitlines()
        self.explained = {line.strip() for line in lines if line.startswith("    ")}
        self.spent_s = Counter()
        # For a test in a file and in a function: how many mutants it has run with, and how many it has caught.
        self.runs, self.catches = Counter(), Counter()
        for mutant in self.mutants:
            for test, outcome in self.journal.tried[mutant.name].items():
                self.learn(mutant, test, outcome)

    def measure(self, name):
        with tempfile.NamedTemporaryFile("r") as reached:
            outcome = run(self.tests[name], self.copy, {"MUTANTS_REACHED": reached.name}, TEST_CPU_S, TEST_WALL_S)
            reaches = [self.names[number] for number in sorted(set(map(int, reached)))]
        if outcome.verdict != "passed":
            print(f"mutants: {name} is not used: {outcome.verdict} without a mutant", flush=True)
        self.journal.add(test=name, outcome=outcome, reaches=reaches)

    def learn(self, mutant, test, outcome):
        for place in ((test, mutant.file), (test, mutant.file, mutant.function)):
            self.runs[place] += 1
            self.catches[place] += outcome.verdict != "passed"

    def promise(self, mutant, test):
        """Estimated chance that the test catches the mutant, for each second."""
        chance = 0.2
        for place in ((test, mutant.file), (test, mutant.file, mutant.function)):
            chance = (self.catches[place] + chance) / (self.runs[place] + 1)
        return chance / self.journal.plain[test].cost_s

    def untried(self, mutant):
        return (self.journal.reaching[mutant.name] & self.tests.keys()) - self.journal.tried[mutant.name].keys()

    def hunt(self, mutant, seconds):
        for test in sorted(self.untried(mutant), key=lambda test: (-self.promise(mutant, test), test)):
            plain = self.journal.plain[test]
            if mutant.name in self.journal.caught:
                return
            if self.spent_s[mutant.name] + plain.cost_s <= seconds:
                limits = 4 * plain.cpu_s + 2, 5 * plain.wall_s + 20
                outcome = run(self.tests[test], self.copy, {"MUTANT": str(mutant.number)}, *limits)
                self.journal.add(mutant=mutant.name, test=test, outcome=outcome)
                self.learn(mutant, test, outcome)
                self.spent_s[mutant.name] += outcome.cost_s

    def alive(self):
        return [mutant for mutant in self.chosen if not mutant.left_out and mutant.name not in self.journal.caught]

    def unexplained(self):
        return [mutant for mutant in self.alive() if mutant.name not in self.explained]

    def run(self):
        with ThreadPoolExecutor(WORKERS) as pool:
            new = [name for name in self.tests if self.changed or name not in self.journal.plain]
            print(f"mutants: running {len(new)} tests without a mutant", flush=True)
            list(pool.map(self.measure, new))
            # The first rounds show cheaply which tests catch much.
            for seconds in (SECONDS / 25, SECONDS / 5, SECONDS):
                print(f"mutants: {len(self.alive())} are alive, and get {seconds:g} s each", flush=True)
                list(pool.map(lambda mutant: self.hunt(mutant, seconds), self.alive()))
            # The one test that catches a mutant may come late, because it has caught none of its neighbours.
            print(f"mutants: {len(self.unexplained())} have no reason, and get {10 * SECONDS:g} s each", flush=True)
            list(pool.map(lambda mutant: self.hunt(mutant, 10 * SECONDS), self.unexplained()))

    def report(self):
        """Prints the results. Returns whether all survivors have a reason."""
        for name in sorted(self.explained - {mutant.name for mutant in self.mutants}):
            print(f"no such mutant any more: {name}")
        for mutant in self.unexplained():
            tests = f"{len(self.journal.tried[mutant.name])} tests, {len(self.untried(mutant))} not tried"
            print(f"survives without a reason: {mutant.name} [line {mutant.span['start']['line']}, {tests}]")
        counts = defaultdict(Counter)
        for mutant in self.chosen:
            test = self.journal.caught.get(mutant.name)
            verdict = self.journal.tried[mutant.name][test].verdict if test else "survive"
            counts[mutant.file.split("/")[1]][mutant.left_out or verdict] += 1
        for module, count in sorted(counts.items()):
            print(
                f"mutants: {module}: {count['failed']} caught, {count['too long']} caught by a time limit, "
                f"{count['survive']} survive; {count[weave.UNVIABLE]} do not compile, "
                f"{count[weave.UNSWITCHABLE]} cannot have a switch"
            )
        return not self.unexplained()


if __name__ == "__main__":
    campaign = Campaign(Path(sys.argv[1]).resolve())
    campaign.run()
    sys.exit(not campaign.report())
