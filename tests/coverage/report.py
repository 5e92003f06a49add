"""Measures which lines of the core the Rust tests reach: `make campaign ONLY=coverage`.

It prints a line for each part, and writes the lines that no test has reached to build/coverage/missed.txt. Code of
tests does not count, and neither do the system tests. COVERAGE_ONLY has parts of the names of the tests to run.
COVERAGE_ADD=1 adds the run to the last one, which must have had the same source.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "build/coverage"
CARGO = (os.environ.get("CARGO") or "cargo").split()
PARTS = ["src/raft", "src/store", "src/vfs", "src/db", "client/src/pages"]
# Besides the unit tests. The tests of the program are left out, because they kill most of their processes.
PROGRAMS = ["conformance", "node", "raft_scenarios", "sim", "store", "vfs"]
TEST_FILE = re.compile(r"_test\.rs$|/testing[/.]|/tests[/.]")
TEST_MODULE = re.compile(r"^#\[cfg\(test\)\]\n(#.*\n)*(pub\S* )?mod \w+ \{", re.MULTILINE)


def output(*command, **options):
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE, **options).stdout


def tool(name):
    """A program of the LLVM that rustc has. Another release cannot read its counters."""
    path = Path(output("rustc", "--print", "target-libdir").strip()).parent / "bin" / name
    if not path.exists():
        sys.exit(f"{path} is missing: rustup component add llvm-tools")
    return path


def run_tests():
    if not os.environ.get("COVERAGE_ADD"):
        shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir(parents=True, exist_ok=True)
    env = os.environ | {"CARGO_INCREMENTAL": "0", "CARGO_PROFILE_DEV_DEBUG": "false"}
    env["RUSTC_WORKSPACE_WRAPPER"] = str(ROOT / "tests/coverage/instrument.sh")
    command = [*CARGO, "test", "--workspace", "--lib", *(f"--test={name}" for name in PROGRAMS)]
    # Build scripts have counters, too.
    building = env | {"LLVM_PROFILE_FILE": os.devnull}
    messages = output(*command, "--no-run", "--message-format=json-render-diagnostics", env=building)
    programs = filter(None, (json.loads(line).get("executable") for line in messages.splitlines()))
    (FOLDER / "programs").write_text("\n".join(programs))
    command += ["--quiet", "--no-fail-fast", "--", *os.environ.get("COVERAGE_ONLY", "").split()]
    env["LLVM_PROFILE_FILE"] = f"{FOLDER}/%m.profraw"
    return subprocess.run(command, check=False, env=env).returncode


def counts_by_file(profdata, cov):
    """How often each line has run, in all programs together."""
    merged = FOLDER / "merged.profdata"
    output(profdata, "merge", "--sparse", "-o", merged, *FOLDER.glob("*.profraw"))
    counts = defaultdict(lambda: defaultdict(int))
    # One at a time: of a function that several programs have, llvm-cov would read only the first.
    for program in (FOLDER / "programs").read_text().splitlines():
        export = [cov, "export", "--format=lcov", "--skip-functions", f"--instr-profile={merged}", program]
        for line in output(*export).splitlines():
            if line.startswith("SF:"):
                lines = counts[os.path.relpath(line[3:], ROOT)]
            elif line.startswith("DA:"):
                number, count = map(int, line[3:].split(","))
                lines[number] += count
    return counts


def report(counts):
    missed = []
    for part in PARTS:
        total = reached = 0
        for name in sorted(counts):
            if not name.startswith(f"{part}/") or TEST_FILE.search(name):
                continue
            text = (ROOT / name).read_text()
            source = TEST_MODULE.split(text)[0].splitlines()
            lines = {number: count for number, count in counts[name].items() if number <= len(source)}
            total += len(lines)
            reached += sum(count > 0 for count in lines.values())
            missed += [f"{name}:{each}:{source[each - 1]}\n" for each in sorted(lines) if not lines[each]]
        print(f"{part:18}{reached:6} of {total:6} lines, {100 * reached / total:5.1f} %")
    (FOLDER / "missed.txt").write_text("".join(missed))
    print(f"The other lines are in {FOLDER / 'missed.txt'}")


def main():
    os.chdir(ROOT)
    tools = tool("llvm-profdata"), tool("llvm-cov")
    code = run_tests()
    report(counts_by_file(*tools))
    sys.exit(code and "Tests have failed, so the figures may be too low.")


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"{Path(error.cmd[0]).name} has failed with exit code {error.returncode}")
