"""Chooses the tests that are nearest to a change: `make check SINCE=HEAD`."""

import re
import subprocess

import pytest

from harness import ROOT

# A choice is a pattern for the ids of system tests, such as "cli/test_lock.py::test_name", and of the programs
# with Rust tests. Those have the names that nextest gives them, in brackets: "[dqlite]" has the unit tests of
# that crate, and "[dqlite::node]" has tests/node.
ALWAYS = r"\[dqlite::tidy\]|::test_(rust|rust_as_root|format|clippy)$|what_is_shipped|test_lint"
NODE = r"\[dqlite(::node)?\]"
PAGE_CLIENT = r"\[dqlite-(client|mount)\]|^sqlite/|^cli/test_(lock|fenc)|^docs/test_(recipes|one_instance)"
# Patterns for paths, with their tests. The first row that matches counts, and any other path chooses all tests.
AREAS = {
    r".*\.md$|docs/": r"^docs/",
    r"src/raft/": NODE + r"|::(raft_scenarios|sim|conformance)\]|^faults/test_(chaos|healing|moves)|test_mixed",
    r"src/store/": NODE + r"|::store\]|^faults/test_(disks|kill9|healing|catch_up|written)|test_directories",
    r"src/(sqlite|vfs|db)/": NODE + r"|::(vfs|memory_budget|sqlite_heap_limit)\]|^sqlite/|test_forged",
    r"src/ffi/|include/|c-tests/": r"\[dqlite\]|^compat/test_(c_api|cowsql)|^clients/",
    r"src/": NODE + r"|::conformance\]|^cli/|^faults/test_(chaos|healing|moves)|test_mixed",
    r"protocol/": r"\[dqlite-(protocol|client)\]|::(conformance|node)\]|^clients/|^cli/test_(rights|cert)",
    r"client/src/(pages|main_file)/|extension/|mount/": PAGE_CLIENT,
    r"client/": r"\[dqlite-client\]|::(node|program)\]|^clients/",
    r"cli/": r"\[dqlite-cli::|^cli/|^docs/",
    r"packaging/|debian/|pkgconfig/": r"^packages/|^docs/",
    r"Makefile|tests/(campaigns|nightly)\.py": r"test_(makefile|nightly)|^packages/",
    r"benches/": r"test_(load|measurements)",
    # Tests choose themselves, with the group of the path in the place of {}.
    r"tests/system/source/test_rust\.py": r"^source/test_rust|^\[",
    r"tests/system/(\w+/test_\w+\.py)": "^{}",
    r"tests/system/(?!support)(\w+)/": "^{}/",
    r"tests/(node|vfs|store|sim|conformance|tidy|raft)\b": r"\[dqlite::{}",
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


def chosen_since(commit: str) -> re.Pattern[str]:
    return re.compile("|".join({ALWAYS, *map(pattern_for, changed_paths(commit))}))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.option.since:
        return
    pattern = chosen_since(config.option.since)
    # xdist appends the name of a group.
    is_chosen = {item: pattern.search(item.nodeid.partition("@")[0]) for item in items}
    config.hook.pytest_deselected(items=[item for item in items if not is_chosen[item]])
    items[:] = filter(is_chosen.get, items)
