"""Runs the steps of tests/check.sh, several at a time, and ends with a summary and the line that continuous integration
reads. The steps come from standard input, one a line, their fields apart by U+001F; check.sh says what the fields are.

A step begins when everything that it needs has passed, and its kind leaves room. Steps come in the order of the list,
but a later one that fits may overtake an earlier one that does not. A failed step stops no other, except those that
need it, which then count as failed. Logs are in build/check.

Two settings are for machines that may be slow: after CHECK_MINUTES no further step begins, and each step may take
CHECK_PATIENCE times as long as check.sh says. With CI=true, a step that is skipped or not reached fails the run.
"""

import glob
import os
import re
import signal
import subprocess
import sys
import time

LOGS = "build/check"
PROCESSORS = len(os.sched_getaffinity(0))
# How many steps of each kind run at a time. `builds` use one directory of cargo, on which a second would only wait.
# Steps that wait leave the processors idle most of the time, but have several nodes each, so memory bounds them.
ROOM = {"builds": 1, "works": PROCESSORS, "waits": 2 * PROCESSORS, "alone": 1}
# What keeps processors busy gives way at once to steps that wait, whose clients and nodes have patience with each other.
BUSY = ("builds", "works")
NICENESS = 5
# Ports for the nodes of all steps, outside the range from which the kernel gives ports to clients. Each step has a part
# of its own: between a look whether a port is free and its use another step could take it.
PORTS = range(10000, 32000)
CHECK_MINUTES = float(os.environ.get("CHECK_MINUTES") or "inf")
CHECK_PATIENCE = int(os.environ.get("CHECK_PATIENCE") or 1)
IS_CI = os.environ.get("CI", "").lower() in ("true", "1")
# The exit code of a step that cannot run here; the line "skipped: " in its log says why.
SKIPPED = 77
TAIL_LINES = 60
# The summary repeats the reasons for each failure, since some services keep only the end of the output: lines that
# name failed tests, those after a panic, and the last ones.
REASON = re.compile(
    r"\S.* \.\.\. FAILED$|thread '.*' .*panicked at |error(\[E[0-9]+\])?: |Traceback|\S*Error: "
    r"|\S+\.c:[0-9]+: |==[0-9]+== Process terminating"
)
REPEATED_REASONS = 20
REPEATED_LINES = 10
# Lines that a reader wants to see even when all is well.
TOLD = re.compile(
    r"test result:|torture: seed |crash simulation: |sim: |kill9: |exchange: |full_disk: |disk_faults: |benchmark: [0-9]"
    r"|fuzz: |cluster: [0-9]|chaos: [0-9]|checkers: |mixed: upgrade|go: v|python_cluster: [0-9]|deb_swap: to our"
)


class Step:
    def __init__(self, line):
        self.name, seconds, self.kind, needs, *self.command = line.split("\x1f")[:-1]
        self.limit_s = int(seconds) * CHECK_PATIENCE
        self.needs = [name for name in needs.split(",") if name != "-"]
        self.log = f"{LOGS}/{self.name}.log"
        self.ports = PORTS
        assert self.kind in ROOM, f"{self.name} has the unknown kind {self.kind}"

    def begin(self):
        print(f"check: {self.name}: {' '.join(self.command)}", flush=True)
        # Ends with this program, whatever ends it.
        command = ["setpriv", "--pdeathsig", "TERM", "timeout", "-k", "10", str(self.limit_s), *self.command]
        if self.kind in BUSY:
            command = ["nice", "-n", str(NICENESS), *command]
        environment = dict(os.environ, PORT_FIRST=str(self.ports.start), PORT_COUNT=str(len(self.ports)))
        with open(self.log, "wb") as log:
            self.begun = time.monotonic()
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=environment,
                start_new_session=True,
            )

    def signal_all(self, number):
        """Reaches what the step started in process groups of their own, too, as `timeout` does."""
        for path in glob.glob("/proc/[0-9]*/stat"):
            try:
                with open(path) as stat:
                    pid, (_, _, _, session, *_) = int(path.split("/")[2]), stat.read().rpartition(")")[2].split()
                if int(session) == self.process.pid:
                    os.kill(pid, number)
            except (FileNotFoundError, ProcessLookupError):
                pass

    def lines(self):
        with open(self.log, errors="replace") as log:
            return log.read().splitlines()


def reasons(lines):
    """The lines of a failed step's log that tell why it failed."""
    found = {number for number, line in enumerate(lines) if REASON.match(line)}
    # The message of a panic is in the line after its place.
    found |= {number + 1 for number in found if "panicked at" in lines[number]}
    last = range(max(0, len(lines) - REPEATED_LINES), len(lines))
    return [lines[number] for number in [*sorted(found.difference(last))[:REPEATED_REASONS], *last] if number < len(lines)]


def room_for(step, running):
    """Whether a step may begin beside those that run."""
    if any(other.kind == "alone" for other in running):
        return False
    if step.kind == "alone":
        return not running
    kinds = [other.kind for other in running]
    if step.kind in BUSY and sum(kind in BUSY for kind in kinds) >= PROCESSORS:
        return False
    return kinds.count(step.kind) < ROOM[step.kind]


class Run:
    def __init__(self, steps):
        self.waiting, self.running, self.results, self.summary, self.failures = list(steps), [], {}, [], []
        self.begun = time.monotonic()
        known = set()
        count = len(PORTS) // max(1, len(steps))
        for number, step in enumerate(steps):
            step.ports = PORTS[number * count : (number + 1) * count]
            assert known.issuperset(step.needs), f"{step.name} needs a step that is not before it: {step.needs}"
            assert step.name not in known, f"two steps are called {step.name}"
            known.add(step.name)

    def note(self, step, result, took, text):
        if result == "skipped" and IS_CI:
            result, text = "FAILED", f"{text} (with CI=true, nothing may be skipped)"
        self.results[step.name] = result
        self.summary.append(f"{result:<8} {took}  {text}")
        print(f"check: {self.summary[-1]}", flush=True)

    def begin_what_fits(self):
        if time.monotonic() - self.begun > 60 * CHECK_MINUTES:
            for step in self.waiting:
                text = f"{step.name}: not run, since {CHECK_MINUTES:.0f} minutes are over"
                self.note(step, "skipped", " " * 17, text)
            self.waiting = []
        for step in list(self.waiting):
            lost = [name for name in step.needs if self.results.get(name, "passed") != "passed"]
            if lost:
                self.waiting.remove(step)
                result = "FAILED" if any(self.results[name] == "FAILED" for name in lost) else "skipped"
                self.note(step, result, " " * 17, f"{step.name}: not run, since it needs {', '.join(lost)}")
            elif all(name in self.results for name in step.needs) and room_for(step, self.running):
                self.waiting.remove(step)
                step.begin()
                self.running.append(step)

    def end_one(self):
        """Waits for the next step that ends, and takes down how it went and what it cost."""
        pid, status, usage = os.wait3(0)
        step = next((step for step in self.running if step.process.pid == pid), None)
        if step is None:
            return
        self.running.remove(step)
        step.signal_all(signal.SIGKILL)
        step.process.returncode = code = os.waitstatus_to_exitcode(status)
        took = f"{time.monotonic() - step.begun:4.0f} s ({usage.ru_utime + usage.ru_stime:4.0f} s cpu)"
        if code == 0:
            self.note(step, "passed", took, step.name)
            for line in filter(TOLD.match, step.lines()):
                print(line, flush=True)
        elif code == SKIPPED:
            why = [line.split("skipped: ", 1)[1] for line in step.lines() if "skipped: " in line]
            self.note(step, "skipped", took, f"{step.name}: {' '.join(why)}")
        else:
            late = f", stopped after {step.limit_s} s" if code in (124, 137) else ""
            self.note(step, "FAILED", took, f"{step.name}{late} (all of it: {step.log})")
            lines = step.lines()
            print("\n".join(lines[-TAIL_LINES:]), flush=True)
            self.failures += [f"{step.name}: {line}" for line in reasons(lines)]

    def all(self):
        try:
            self.begin_what_fits()
            while self.running:
                self.end_one()
                self.begin_what_fits()
        finally:
            # Asked to end, scripts remove what they made.
            for step in self.running:
                step.signal_all(signal.SIGTERM)


def main():
    os.makedirs(LOGS, exist_ok=True)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    run = Run([Step(line) for line in sys.stdin.read().split("\n") if line])
    run.all()
    cost = os.times()
    print("\nSummary\n" + "\n".join(run.summary + run.failures))
    took, used = time.monotonic() - run.begun, cost.children_user + cost.children_system
    print(f"{took:.0f} s, in which {used:.0f} s of processor time")
    results = list(run.results.values())
    passed, failed, skipped = (results.count(result) for result in ("passed", "FAILED", "skipped"))
    print(f"{passed} passed, {failed} failed, {skipped} skipped")
    sys.exit(failed > 0 or not results)


if __name__ == "__main__":
    main()
