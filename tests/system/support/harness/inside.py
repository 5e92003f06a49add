"""The marker `inside`, for a test whose own process needs other surroundings, and the usual surroundings.

Each argument of the marker names a fixture that returns a command, such as `unshare --mount`. A second pytest
runs the test and its fixtures below these commands, with the same `work` and log. Without arguments, the test
only gets a process of its own. `needs` names fixtures with builds or downloads, which run outside first.
"""

import sys
from collections.abc import Generator
from pathlib import Path

import pytest

from harness.processes import Runner
from harness.rules import logs


def run_inside(request: pytest.FixtureRequest, run: Runner, work: Path, stage) -> None:
    item = request.node
    enter = []
    for marker in item.iter_markers("inside"):
        for name in marker.kwargs.get("needs", []):
            request.getfixturevalue(name)
        for name in marker.args:
            enter += request.getfixturevalue(name)
    options = [f"--{name}" for name in ("build", "long", "campaign") if item.config.getoption(name)]
    options += [f"--logs={logs(item.config)}", "--override-ini=addopts=", "--import-mode=importlib"]
    options += ["-qq", "--capture=no", "--tb=short", "--disable-warnings", "-pno:cacheprovider"]
    env = {"INSIDE_WORK": work, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": 1}
    run(*enter, sys.executable, "-u", "-m", "pytest", f"{item.path}::{item.name}", *options, env=env)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> Generator[None, None, None]:
    """Replaces each marked test by one that has its name and markers, but not its fixtures."""
    for index, item in enumerate(items):
        if item.get_closest_marker("inside"):
            items[index] = pytest.Function.from_parent(item.parent, name=item.name, callobj=run_inside)
            items[index].originalname = item.originalname
            items[index].own_markers = item.own_markers
    return (yield)


@pytest.fixture
def preloaded(stage) -> list[object]:
    """A command that runs another one with the preloaded library, so that its SQLite follows link files."""
    return [stage.program, "run", "--"]


@pytest.fixture
def own_mounts(fuse: None) -> list[str]:
    """A command that runs another one in a mount namespace, where it may use the fixture `local_mounts`."""
    from mounts import UNSHARE

    return UNSHARE


@pytest.fixture
def own_loopback(namespaces: list[object]) -> list[object]:
    """Like `namespaces`, with all addresses and ports of the loopback device."""
    return [*namespaces, "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
