"""Checks of the source that compile nothing."""

import pytest

from harness import CARGO

pytestmark = pytest.mark.busy


def test_format(run):
    run(*CARGO, "fmt", "--all", "--check")


def test_scripts(run):
    run("sh", "tests/lint.sh")
