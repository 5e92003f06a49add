"""The builds that tests need. Each runs once in a run, in the first worker that asks for it."""

import json
import os
import re
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from harness import BUILD_S, CARGO, SUPPORT, TARGET, building, locked
from harness.processes import Runner, excerpt

# Debug information and incremental state cost time, and a run of the gate uses neither.
LEAN = {"CARGO_INCREMENTAL": "0", "CARGO_PROFILE_DEV_DEBUG": "false"}
UNOPTIMISED = {"CARGO_PROFILE_RELEASE_OPT_LEVEL": "0", "CARGO_PROFILE_RELEASE_LTO": "off"}


def processor_s() -> float:
    """Processor time of this process, and of the children that it has waited for."""
    return sum(os.times()[:4])


class Builds:
    def __init__(self, logs: Path, is_gate: bool, is_long: bool) -> None:
        self.logs, self.is_gate, self.is_long = logs, is_gate, is_long
        # The long form has other commands of cargo in the same directory, which would compile all again.
        self.includes_clippy = is_gate and not is_long
        # Variables for each command of cargo that uses the build of `rust`.
        self.rust_env = {"RUSTC_WORKSPACE_WRAPPER": SUPPORT / "clippy.sh"} if self.includes_clippy else {}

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

    def downloads(self) -> str:
        """What `make deps` installs into build, which the gate downloads while the compilers run."""
        if not self.is_gate:
            return ""
        return self.once("downloads", lambda run: run("sh", "tests/deps.sh", seconds=BUILD_S))

    def stage(self) -> str | None:
        """Library and program in build/stage. Only the gate builds them. Returns what the build has printed."""
        if not self.is_gate:
            return None
        settings = f"CARGO={' '.join(CARGO)}", f"QUICK={0 if self.is_long else 1}"
        command = ["make", "--no-print-directory", "stage", *settings]
        return self.once("stage", lambda run: run(*command, seconds=BUILD_S))

    def rust(self) -> dict[str, str]:
        """Builds the Rust tests, the examples and testkit. Returns the test programs by their source files."""

        def build(run: Runner) -> dict[str, str]:
            targets = ["--workspace", "--lib", "--bins", "--examples", "--tests"]
            messages = self.logs / "builds/rust.messages"
            with open(messages, "w") as file:
                run(
                    *CARGO,
                    "build",
                    *targets,
                    "--message-format=json-render-diagnostics",
                    env=self.rust_env,
                    stdout=file,
                    seconds=BUILD_S,
                )
            made = [json.loads(line) for line in messages.read_text().splitlines()]
            tests = [each for each in made if each.get("executable") and each["profile"]["test"]]
            return {test["target"]["src_path"]: test["executable"] for test in tests}

        return self.once("rust", build)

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
