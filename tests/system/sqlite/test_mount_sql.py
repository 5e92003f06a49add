"""SQL through `dqlite mount`, with SQLites of many kinds. Plain SQLite on a WAL file is the oracle."""

import os
import shutil
from pathlib import Path

import pytest

from harness import building, downloaded

DRIVERS = Path(__file__).parent / "drivers"
GO = {"GOTOOLCHAIN": "local", "GOWORK": "off", "GOFLAGS": "-buildvcs=false", "GOGC": 400, "CGO_CFLAGS": "-O0"}
# Without optimisation and debug information, SQLite in Go compiles much faster.
QUICK = ["-gcflags=modernc.org/...=-N -l -dwarf=false", "-ldflags=-s -w"]
# Build tags, and the release in place of that of go.mod.
GO_DRIVERS = {
    "modernc": ("", None),
    "modernc-newest": ("", "modernc.org/sqlite@v1.64.0"),
    "mattn": ("mattn", "github.com/mattn/go-sqlite3@v1.14.53"),
    "oldest": ("mattn", "github.com/mattn/go-sqlite3@v1.14.6"),
}
BETTER_SQLITE3 = "12.11.1"
LONG = ["newest", "oldest", "modernc", "modernc-newest", "mattn", "better-sqlite3"]


def go_driver(run, work, tags, release):
    if not shutil.which("go"):
        pytest.skip("there is no Go here")
    source = shutil.copytree(DRIVERS, work / "drivers")
    with building():
        if release:
            run("go", "get", release, cwd=source, env=GO)
        run("go", "build", "-mod=mod", f"-tags={tags}", *QUICK, "-o", "driver", cwd=source, env=GO)
    return {"DRIVER": source / "driver"}


def node_driver(run):
    if not (node := shutil.which("node")):
        pytest.skip("there is no Node.js here")
    # From source and with the installed headers, so that nothing but the registry is asked.
    prefix = os.path.dirname(os.path.dirname(os.path.realpath(node)))
    env = {"npm_config_build_from_source": "true", "npm_config_nodedir": prefix, "CFLAGS": "-O0"}

    def fetch(folder):
        run("npm", "install", "--prefix", folder, f"better-sqlite3@{BETTER_SQLITE3}", env=env)

    folder = downloaded(f"better-sqlite3-{BETTER_SQLITE3}", fetch)
    return {"DRIVER": f"node '{DRIVERS}/driver.js'", "NODE_PATH": folder / "node_modules"}


@pytest.mark.takes(40)
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("sqlite", ["system", *(pytest.param(name, marks=pytest.mark.long) for name in LONG)])
def test_random_sql(sqlite, request, mount_host, serve, program, run, work, setting, seed):
    """Random SQL gives the same results through a mount as on a WAL file."""
    python = request.getfixturevalue("apsw_python") if sqlite == "newest" else None
    env = {}
    if sqlite in GO_DRIVERS:
        env = go_driver(run, work, *GO_DRIVERS[sqlite])
    elif sqlite == "better-sqlite3":
        env = node_driver(run)
    servers = serve(1).servers
    mount = mount_host.mount(servers, "-p", "cache_size=400kB")
    first = seed()
    steps = setting("MODEL_STEPS", 300, long=1500)
    for number in range(first, first + setting("MODEL_ROUNDS", 2, long=4, campaign=50)):
        # With a busy timeout, some releases take their locks in another order.
        env["BUSY_TIMEOUT_MS"] = 5 * (number % 2)
        arguments = number, steps, f"model{number}", "shrink"
        output = program("model.py", servers, *arguments, python=python, mount=mount, env=env)
        assert sqlite != "oldest" or "SQLite 3.34." in output
