"""The end of a run: its slowest builds and tests, the logs of failures, and the tests that were not reached."""

import json
import time
from collections.abc import Generator

import pytest

from harness.builds import processor_s
from harness.processes import excerpt
from harness.rules import BEGUN, log_of, logs

# The number of builds and tests that a run prints. The file times.txt beside the logs has all.
SLOWEST = 20
USED = pytest.StashKey[float]()
finished: set[str] = set()


def pytest_runtest_call(item: pytest.Item) -> None:
    item.stash[USED] = processor_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "call":
        report.processor_s = processor_s() - item.stash.get(USED, processor_s())
        report.ended_s = time.monotonic() - BEGUN
    if report.failed and (log := log_of(item)).exists():
        report.sections.append((f"log {log}", excerpt(log.read_text(errors="replace"))))
    return report


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.when == "teardown":
        finished.add(report.nodeid)


def not_reached(session: pytest.Session) -> int:
    return 0 if session.config.option.collectonly else session.testscollected - len(finished)


def pytest_sessionfinish(session: pytest.Session) -> None:
    if not hasattr(session.config, "workerinput") and not_reached(session) > 0:
        session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED
        if terminal := session.config.pluginmanager.get_plugin("terminalreporter"):
            terminal.write_line(f"\nFAILED: {not_reached(session)} tests were not reached", red=True)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.option.collectonly:
        return
    rows = []
    for record in sorted(logs(config).glob("builds/*.json")):
        build = json.loads(record.read_text())
        rows.append((build["outcome"], build["seconds"], build["processor_s"], f"build {record.stem}"))
        if build["outcome"] == "failed":
            terminalreporter.section(f"build {record.stem}", red=True)
            terminalreporter.write_line(build["result"])
    reports = [each for outcome in ("passed", "failed") for each in terminalreporter.stats.get(outcome, [])]
    for report in reports:
        if hasattr(report, "ended_s"):
            name = f"{report.nodeid.partition('@')[0]}, until {report.ended_s:.0f} s"
            rows.append((report.outcome, report.duration, report.processor_s, name))
    rows.sort(key=lambda row: row[1], reverse=True)
    lines = [
        f"{outcome:<7} {seconds:4.0f} s ({used_s:4.0f} s cpu)  {name}\n"
        for outcome, seconds, used_s, name in rows
    ]
    (logs(config) / "times.txt").write_text("".join(lines))
    terminalreporter.section(f"slowest steps; all times and the logs are in {logs(config)}")
    terminalreporter.write("".join(lines[:SLOWEST]))
    terminalreporter.write_line(f"{sum(row[2] for row in rows):.0f} s of processor time")
