"""The rules of a run: which tests it has, their order, time limits and ports, and what counts as a failure."""

import fcntl
import os
import re
import shutil
import signal
import time
from collections.abc import Generator
from pathlib import Path

import pytest

from harness import BUILD, BUILDING_S, LOW_PRIORITY_FACTOR, PATIENCE, ROOT, SUPPORT, locked
from harness.builds import LEAN
from harness.processes import adopt_orphans, end_descendants

IS_CI = os.environ.get("CI", "").lower() in ("true", "1")
WORKERS_MAX = 16
# Groups that only the long form has, each of which occupies a worker for most of the run.
LONG_GROUPS = 4
# Fixtures with a slow build. The tests of each form a group, so that only one worker waits for it.
SLOW_FIXTURES = {"build_release", "packages"}
# Above the port of the recordings in tests/conformance/wire, and below those that the kernel gives to clients.
PORTS = range(20000, 32000)
# Unused ports after those of a worker: some programs count up from the port that they are given.
PORT_GAP = 10
BEGUN = time.monotonic()


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("dqlite")
    group.addoption(
        "--build", action="store_true", help="build all that the tests need, as `make check` does"
    )
    group.addoption("--long", action="store_true", help="the long form: `make check ALL=1`")
    group.addoption("--campaign", action="store_true", help="full sizes, new seeds, no time limit for a test")
    group.addoption("--logs", type=Path, default=BUILD / "check", help="folder of the logs (build/check)")


def logs(config: pytest.Config) -> Path:
    return ROOT / config.option.logs


def log_of(item: pytest.Item) -> Path:
    name = re.sub(r"[^\w.]+", "-", f"{item.path.stem}.{item.name}".replace("test_", "")).strip("-")
    return logs(item.config) / f"{name}.log"


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Scenarios wait most of the time, so there are more of them than processors. Memory sets the bound."""
    workers = min(2 * len(os.sched_getaffinity(0)) + 5, WORKERS_MAX)
    return workers + (LONG_GROUPS if config.option.long else 0)


def pytest_configure(config: pytest.Config) -> None:
    # Each module is compiled once for all tests, and the tree stays clean.
    os.environ |= {"PYTHONPYCACHEPREFIX": str(BUILD / "bytecode"), "PYTHONPATH": str(SUPPORT)}
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    # Debian gives only root the directories of ldconfig and mkfs.ext4.
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    if config.option.build:
        os.environ |= LEAN
    first = int(os.environ.setdefault("PORT_FIRST", str(PORTS.start)))
    count = int(os.environ.setdefault("PORT_COUNT", str(PORTS.stop - first)))
    if worker := getattr(config, "workerinput", None):
        # Many kernels share the processors between sessions first. In one session, all workers and their nodes
        # together would get as much as a single program of `run`.
        os.setsid()
        # Between the check that a port is free and its use, another worker could take it.
        share = count // worker["workercount"]
        first += share * int(worker["workerid"].removeprefix("gw"))
        os.environ |= {"PORT_FIRST": str(first), "PORT_COUNT": str(share - PORT_GAP)}
    elif not config.option.collectonly:
        shutil.rmtree(logs(config) / "builds", ignore_errors=True)
        for log in logs(config).glob("*.log" if config.option.build else "build-*.log"):
            log.unlink()
        logs(config).mkdir(parents=True, exist_ok=True)
    # A new worker would get the ports after the last one's.
    config.option.maxworkerrestart = "0"
    adopt_orphans()
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def pytest_unconfigure() -> None:
    end_descendants()


def is_selected(item: pytest.Item) -> bool:
    options = item.config.option
    if item.get_closest_marker("campaign"):
        return options.campaign
    if item.get_closest_marker("other_release"):
        return options.long
    return options.long or options.campaign or not item.get_closest_marker("long")


def turn(item: pytest.Item) -> tuple[int, float]:
    """Groups start first and keep their order. The longest of the others follow, and those alone are last."""
    if item.get_closest_marker("alone"):
        return 2, 0
    if item.get_closest_marker("xdist_group"):
        return 0, 0
    takes = item.get_closest_marker("takes")
    return 1, -takes.args[0] if takes else -10


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    for item in items:
        if config.option.long and item.get_closest_marker("timed"):
            item.add_marker(pytest.mark.alone)
        for name in SLOW_FIXTURES.intersection(getattr(item, "fixturenames", ())):
            item.add_marker(pytest.mark.xdist_group(name))
    items[:] = sorted(filter(is_selected, items), key=turn)
    for item in items:
        if item.get_closest_marker("alone"):
            item.add_marker(pytest.mark.xdist_group("alone"))
        marker = item.get_closest_marker("timeout")
        seconds = marker.args[0] if marker else float(config.getini("timeout"))
        if config.option.long and item.get_closest_marker("busy"):
            seconds *= LOW_PRIORITY_FACTOR
        if item.get_closest_marker("compiles"):
            seconds += BUILDING_S
        limit = pytest.mark.timeout(0 if config.option.campaign else seconds * PATIENCE, func_only=True)
        item.add_marker(limit, append=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    kind = fcntl.LOCK_EX if item.get_closest_marker("alone") else fcntl.LOCK_SH
    with locked(logs(item.config) / "machine.lock", kind):
        log_of(item).unlink(missing_ok=True)
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    minutes = float(os.environ.get("CHECK_MINUTES") or "inf")
    if time.monotonic() - BEGUN > 60 * minutes:
        pytest.skip(f"not run, because {minutes:g} minutes are over")


def refuse_skip(report: pytest.TestReport | pytest.CollectReport) -> None:
    if IS_CI and report.skipped:
        reason = vars(report).pop("wasxfail", None)
        reason = report.longrepr[2] if reason is None else f"Expected to fail: {reason}"
        report.outcome, report.longrepr = "failed", f"{reason} (with CI=true, nothing may be skipped)"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    refuse_skip(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    refuse_skip(report)
    return report
