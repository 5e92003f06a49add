"""The builds for musl, which are quicker than those of a release."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from harness import BUILD, BUILD_S, ROOT
from harness.processes import succeeds

# Not build/static, where these files would pass for optimised ones.
PREFIX = BUILD / "static-tests"
QUICK = {
    "CARGO_PROFILE_RELEASE_LTO": "off",
    "CARGO_PROFILE_RELEASE_DEBUG": 0,
    "CARGO_PROFILE_RELEASE_CODEGEN_UNITS": 16,
}


def output(*command):
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout


def make(run, goal, opt_level):
    target = re.search(r"host: (.*)", output("rustc", "-vV"))[1].replace("-gnu", "-musl")
    if not shutil.which("musl-gcc"):
        pytest.skip("musl-gcc is missing (make deps)")
    is_there = Path(output("rustc", "--print", "target-libdir", "--target", target).strip()).exists()
    if not is_there and not succeeds("rustup", "target", "add", target):
        pytest.skip(f"Rust's standard library for {target} is missing")
    env = QUICK | {"CARGO_PROFILE_RELEASE_OPT_LEVEL": opt_level}
    run("make", goal, f"STATIC={PREFIX}", env=env, seconds=BUILD_S)
