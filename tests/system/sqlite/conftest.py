"""Fixtures for programs that use a cluster through their own SQLite."""

import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
# The release with the newest SQLite. It is linked statically, and writes the page of a frame before its header.
APSW = "apsw==3.55.0.0"


@pytest.fixture
def vfs(stage):
    return stage.lib / "dqlite/vfs.so"


@pytest.fixture
def apsw_python(python_with):
    return python_with(APSW)


@pytest.fixture
def program(stage, run, work, vfs):
    """program(FILE, servers, *arguments) runs a Python program of this folder in `work`, below `dqlite run`.

    With `python`, it runs without the preloaded library, and so it does with a `mount`, which it then uses.
    """

    def play(file, servers, *arguments, python=None, mount=None, enter=(), env=None, **options):
        command = [python] if python else [stage.program, "run", "--", sys.executable]
        settings = {"SERVERS": servers, "DQLITE": stage.program, "VFS": vfs, "PYTHONPATH": HERE}
        if mount:
            command = [*mount.enter, python or sys.executable]
            settings["MOUNTED"] = mount.db
        return run(*enter, *command, HERE / file, *arguments, env=settings | (env or {}), cwd=work, **options)

    return play


@pytest.fixture
def node(serve, stage, vfs, work, monkeypatch):
    """One node for the functions of link_files.py. The test runs in an empty directory."""
    cluster = serve(1)
    for name, value in {"SERVERS": cluster.servers, "DQLITE": stage.program, "VFS": vfs}.items():
        monkeypatch.setenv(name, str(value))
    (work / "here").mkdir()
    monkeypatch.chdir(work / "here")
    return cluster.members[0]


@pytest.fixture(
    params=[
        pytest.param("link", marks=pytest.mark.inside("preloaded")),
        pytest.param("mount", marks=pytest.mark.inside("own_mounts")),
    ]
)
def each_way(request, node, local_mounts, monkeypatch):
    """Runs a test twice: its own SQLite follows the paths of `link` through the extension, and to a mount."""
    if request.param == "mount":
        monkeypatch.setenv("MOUNTED", str(local_mounts.mount(node.address, "-p", "cache_size=1MiB").db))
