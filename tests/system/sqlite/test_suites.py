"""Suites that others wrote. Each runs on WAL files, and on a cluster through the extension or a mount.

differences.toml explains what differs.
"""

import importlib.util
import json
import platform
import subprocess
import sys
import tarfile
import tomllib
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from harness import downloaded

HERE = Path(__file__).parent
DIFFERENCES = tomllib.loads((HERE / "differences.toml").read_text())
SQLALCHEMY = "2.0.59"
SQLALCHEMY_TESTS = ["test/dialect/sqlite", "test/dialect/test_suite.py", "test/engine/test_transaction.py"]


@pytest.fixture(params=["extension", pytest.param("mount", marks=pytest.mark.long)])
def mounting(request):
    """A `MountHost` if the test is to use a mount, and None for the extension."""
    return request.getfixturevalue("mount_host") if request.param == "mount" else None


@pytest.fixture
def compare(mounting, serve, stage, run, vfs, work):
    """compare(suite, python, passed_min, *arguments) runs a suite of redirect.py twice."""

    def play(suite, python, passed_min, *arguments):
        results = []
        for place, servers in ("file", ""), ("cluster", serve(1).servers):
            (work / place).mkdir()
            prefix = [stage.program, "run"] if servers and suite != "apsw" else []
            env = {"SERVERS": servers, "VFS": vfs}
            if servers and mounting:
                prefix = mounting.enter
                env["MOUNTED"] = mounting.mount(servers).db
            run(*prefix, python, HERE / "redirect.py", suite, *arguments, env=env, cwd=work / place)
            results.append(json.loads((work / place / "outcomes.json").read_text()))
        file, cluster = (result["outcomes"] for result in results)
        passed, databases = list(cluster.values()).count("passed"), results[1]["databases"]
        different = {name for name in file | cluster if file.get(name) != cluster.get(name)}
        print(
            f"{suite}: {passed} of {len(cluster)} pass on {databases} databases; these differ: {sorted(different)}"
        )
        known = DIFFERENCES[f"{suite}-mount" if mounting else suite]
        assert not {name for name in different if not any(fnmatchcase(name, pattern) for pattern in known)}
        assert passed >= passed_min and databases >= 50

    return play


@pytest.mark.takes(20)
def test_cpython(compare, run, work):
    if importlib.util.find_spec("test.test_sqlite3"):
        compare("cpython", sys.executable, 400)
        return
    # This Python lacks its tests, so Debian's Python runs its own. Only the source package has those of sqlite3.
    python = Path("/usr/bin/python3").resolve()

    def fetch(folder):
        release = f"Release: {platform.freedesktop_os_release()['VERSION_CODENAME']}"
        listing = ["apt-get", "indextargets", "--no-release-info", release, "Component: main"]
        sources = subprocess.check_output([*listing, "--format", "deb-src $(REPO_URI) $(RELEASE) main"], text=True)
        (work / "sources.list").write_text(sources.splitlines()[0])
        (work / "lists/partial").mkdir(parents=True)
        options = [f"Dir::Etc::SourceList={work}/sources.list", "Dir::Etc::SourceParts=-", f"Dir::Cache={work}"]
        options += [f"Dir::State::Lists={work}/lists", "APT::Sandbox::User=root"]
        apt = ["apt-get", *(f"-o{option}" for option in options)]
        run(*apt, "update")
        run(*apt, "source", "--download-only", python.name, cwd=work)
        (archive,) = work.glob("*.orig.tar.?z")
        run("tar", "-xf", archive, "-C", folder, "--strip-components=2", "--wildcards", "*/Lib/test")

    compare("cpython", python, 400, downloaded(f"{python.name}-tests", fetch))


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_sqlalchemy(compare, run, python_with, work):
    def fetch(folder):
        options = ["--no-deps", "--no-binary", "sqlalchemy", "--dest", folder]
        run(sys.executable, "-m", "pip", "download", *options, f"sqlalchemy=={SQLALCHEMY}")

    with tarfile.open(next(downloaded(f"sqlalchemy-{SQLALCHEMY}", fetch).glob("*.tar.gz"))) as archive:
        archive.extractall(work, filter="data")
    python = python_with("pytest==8.4.2", "greenlet==3.2.4", "typing-extensions==4.15.0")
    compare("sqlalchemy", python, 1700, work / f"sqlalchemy-{SQLALCHEMY}", *SQLALCHEMY_TESTS)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_apsw(compare, apsw_python):
    compare("apsw", apsw_python, 150, *DIFFERENCES["apsw-left-out"])
