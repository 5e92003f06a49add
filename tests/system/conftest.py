"""Loads the rules of a run and the fixtures. CONTRIBUTING.md says how to run and to write a system test."""

pytest_plugins = ["harness.rules", "harness.summary", "harness.fixtures", "harness.mounting"]
