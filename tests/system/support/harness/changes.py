"""Chooses the tests that are nearest to a change: `make check SINCE=HEAD`."""

import re
import subprocess

import pytest

from harness import ROOT

# Patterns for the ids of tests, such as "cli/test_lock.py::test_name" and "source/test_rust.py::test_rust[node]".
ALWAYS = r"\[tidy\]|::test_(format|clippy)$|test_lint"
NODE = r"\[(unit-dqlite|node)\]"
PAGE_CLIENT = (
    r"\[unit-dqlite-(client|mount)\]|^sqlite/|^cli/test_(lock|fenc)|^docs/test_(recipes|one_instance)"
)
# Patterns for paths, with their tests. The first row that matches counts, and any other path chooses all tests.
AREAS = {
    r".*\.md$|docs/": r"^docs/",
    r"src/raft/": NODE
    + r"|\[(raft_scenarios|sim|conformance)\]|^faults/test_(chaos|healing|moves)|test_mixed",
    r"src/store/": NODE + r"|\[store\]|^faults/test_(disks|kill9|healing|catch_up|written)|test_directories",
    r"src/(sqlite|vfs|db)/": NODE + r"|\[(vfs|memory_budget|sqlite_heap_limit)\]|^sqlite/|test_forged",
    r"src/ffi/|include/|c-tests/": r"\[unit-dqlite\]|^compat/test_(c_api|cowsql)|^clients/",
    r"src/": NODE + r"|\[conformance\]|^cli/|^faults/test_(chaos|healing|moves)|test_mixed",
    r"protocol/": r"\[(unit-dqlite-(protocol|client)|conformance|node)\]|^clients/|^cli/test_(rights|cert)",
    r"client/src/(pages|main_file)/|extension/|mount/": PAGE_CLIENT,
    r"client/": r"\[(unit-dqlite-client|node|program)\]|^clients/",
    r"cli/": r"\[(unit-dqlite-cli|program)\]|^cli/|^docs/",
    r"packaging/|debian/|pkgconfig/": r"^packages/|^docs/",
    r"Makefile|tests/(campaigns|nightly)\.py": r"test_(makefile|nightly)|^packages/",
    r"benches/": r"test_(load|measurements)",
    # Tests choose themselves, with the group of the path in the place of {}.
    r"tests/system/(\w+/test_\w+\.py)": "^{}",
    r"tests/system/(?!support)(\w+)/": "^{}/",
    r"tests/(node|vfs|store|sim|conformance|tidy|raft)\b": r"::test_rust\[{}",
}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("dqlite").addoption(
        "--since", help="only the tests nearest to the changes since a commit"
    )


def changed_paths(commit: str) -> list[str]:
    paths = []
    for command in (
        ["diff", "--name-only", "--no-renames", commit, "--"],
        ["ls-files", "--others", "--exclude-standard"],
    ):
        done = subprocess.run(["git", *command], cwd=ROOT, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise pytest.UsageError(f"SINCE={commit}: {done.stderr.strip()}")
        paths += done.stdout.splitlines()
    return paths


def pattern_for(path: str) -> str:
    for paths, tests in AREAS.items():
        if found := re.match(paths, path):
            return tests.format(*map(re.escape, found.groups(""))) if "{}" in tests else tests
    return "."


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.option.since:
        return
    pattern = re.compile("|".join({ALWAYS, *map(pattern_for, changed_paths(config.option.since))}))
    # xdist appends the name of a group.
    is_chosen = {item: pattern.search(item.nodeid.partition("@")[0]) for item in items}
    config.hook.pytest_deselected(items=[item for item in items if not is_chosen[item]])
    items[:] = filter(is_chosen.get, items)
