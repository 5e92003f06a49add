"""Loads the rules of a run and the fixtures. CONTRIBUTING.md says how to run and to write a system test."""

from harness import INSIDE_WORK

RULES = ["harness.inner"] if INSIDE_WORK else ["harness.rules", "harness.summary", "harness.inside"]
pytest_plugins = [*RULES, "harness.fixtures", "harness.mounting"]
