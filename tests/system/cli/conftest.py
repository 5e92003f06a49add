"""Fixtures for the tests of the program."""

import subprocess

import pytest

from harness import PATIENCE


@pytest.fixture
def dqlite(stage, work):
    """dqlite(*arguments, code=0) runs the program in `work`, checks its exit code, and returns all output."""

    def call(*arguments, code=0, program=stage.program):
        done = subprocess.run(
            [program, *map(str, arguments)],
            cwd=work,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=60 * PATIENCE,
            check=False,
        )
        assert done.returncode == code, done.stdout
        return done.stdout

    return call
