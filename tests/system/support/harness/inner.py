"""The plugin of the second pytest of inside.py. The first one keeps the rules of the run."""

import pytest

from harness import rules
from harness.processes import SKIPPED

pytest_addoption = rules.pytest_addoption
reasons: list[str] = []


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.skipped:
        reasons.append(getattr(report, "wasxfail", None) or str(report.longrepr))


def pytest_sessionfinish(session: pytest.Session) -> None:
    if reasons and not session.exitstatus:
        print("\nskipped:", *reasons)
        session.exitstatus = SKIPPED
