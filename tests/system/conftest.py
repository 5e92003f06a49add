"""Loads the rules of a run and the fixtures. CONTRIBUTING.md says how to run and to write a system test."""

from harness import INSIDE_WORK

OUTER = ["harness.rules", "harness.summary", "harness.inside", "harness.pauses", "harness.changes"]
RULES = ["harness.inner"] if INSIDE_WORK else OUTER
pytest_plugins = [*RULES, "harness.fixtures", "harness.mounting"]
