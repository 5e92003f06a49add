"""The builds and downloads that tests need. Each runs once in a run, in the first worker that asks for it."""

import json
import os
import re
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from harness import BUILD_S, CARGO, ROOT, SUPPORT, TARGET, building, locked
from harness.processes import Runner, excerpt

# Debug information and incremental state cost time, and a run of the gate uses neither.
LEAN = {"CARGO_INCREMENTAL": "0", "CARGO_PROFILE_DEV_DEBUG": "false"}
UNOPTIMISED = {"CARGO_PROFILE_RELEASE_OPT_LEVEL": "0", "CARGO_PROFILE_LIBRARY_LTO": "off"}


def processor_s() -> float:
    """Processor time of this process, and of the children that it has waited for."""
    return sum(os.times()[:4])


class Builds:
    def __init__(self, logs: Path, is_gate: bool, is_long: bool) -> None:
        self.logs, self.is_gate, self.is_long = logs, is_gate, is_long
        # The long form has other commands of cargo in the same directory, which would compile all again.
        self.is_one_build = is_gate and not is_long
        # Variables for each command of cargo that uses the build of `rust`.
        self.rust_env = {"RUSTC_WORKSPACE_WRAPPER": SUPPORT / "compile.sh"} if self.is_one_build else {}
        # The directory of cargo from which build/stage is installed. make cannot take a path with blanks.
        self.staged_build = Path(os.path.relpath(TARGET, ROOT), "debug" if self.is_one_build else "release")

    def once(self, name: str, build: Callable[[Runner], object], niceness: int = 0):
        """Returns the result of `build`, which must fit into JSON. If it fails, so do all that need it."""
        __tracebackhide__ = True
        log, record = self.logs / f"build-{name}.log", self.logs / f"builds/{name}.json"
        with building(), locked(record.with_suffix(".lock")):
            if not record.exists():
                begun, used = time.monotonic(), processor_s()
                try:
                    found = {"outcome": "passed", "result": build(Runner(log, niceness))}
                except pytest.skip.Exception as error:
                    found = {"outcome": "skipped", "result": str(error)}
                except pytest.fail.Exception as error:
                    found = {"outcome": "failed", "result": f"{error}\n{excerpt(log.read_text())}"}
                found |= {"seconds": time.monotonic() - begun, "processor_s": processor_s() - used}
                record.write_text(json.dumps(found))
        found = json.loads(record.read_text())
        if found["outcome"] == "skipped":
            pytest.skip(found["result"])
        if found["outcome"] == "failed":
            pytest.fail(f"not run, because the build '{name}' has failed: see {log}", pytrace=False)
        return found["result"]

    def download(self, name: str) -> str:
        """Installs one tool of tests/deps.sh into build, unless it is there. Returns what that has printed."""
        command = ["sh", "tests/deps.sh", "download", name]
        return self.once(f"download-{name}", lambda run: run(*command, seconds=BUILD_S))

    def rust(self) -> str:
        """Builds the libraries, the program, the Rust tests, the examples and testkit with one call of cargo.

        Separate calls would choose different features, and so compile many crates again. Returns the output.
        """
        command = [*CARGO, "build", "--workspace", "--lib", "--bins", "--examples", "--tests"]
        return self.once("rust", lambda run: run(*command, env=self.rust_env, seconds=BUILD_S))

    def stage(self) -> None:
        """Installs library and program into build/stage. Without --build, `make stage` must have done that.

        The long form compiles them as for a release. The short form takes them from the build of the Rust tests.
        """
        if not self.is_gate:
            return
        command = ["make", "--no-print-directory", f"CARGO={' '.join(CARGO)}", f"BUILT={self.staged_build}"]
        if self.is_long:
            command += [f"CARGO_TARGET_DIR={TARGET}", "QUICK=0", "stage"]
        else:
            self.rust()
            command += ["--assume-old=all", self.staged_build / "dqlite.1", "stage"]
        self.once("stage", lambda run: run(*command, seconds=BUILD_S))

    def program(self, name: str) -> Path:
        """A program of testkit, or an example as in "examples/people"."""
        if self.is_gate:
            self.rust()
        else:
            target = ["--example" if "/" in name else "--bin", name.rpartition("/")[2]]
            # With a test among the targets, the library has the features with which `cargo test` builds it.
            command = [*CARGO, "build", "--workspace", *target, "--test", "tidy"]
            self.once(re.sub(r"\W", "-", name), lambda run: run(*command, seconds=BUILD_S))
        return TARGET / "debug" / name

    def simulator(self) -> Path:
        """The simulator, optimised and with the planted defects."""
        program = self.logs / "builds/simulator"
        self.once("simulator", lambda run: run("sh", "tests/sim/build.sh", program, seconds=BUILD_S))
        return program
