"""Whatever request of a transaction fails, and however the program reacts, it is told the truth."""

import os
import random
import re
import shutil

import pytest
from failed_requests import Sweep, cases_of_faults, cases_of_statements
from failed_requests_corpus import MOST_FRAGILE
from failed_requests_program import OTHER_LIBRARY, VERSION, Connection

from harness import downloaded

# Packages of conda-forge, with their releases of SQLite.
PACKAGES = {"oldest": ("sqlite", "3.34.0"), "newest": ("libsqlite", "3.54.1")}
# Each run commits a whole database, which the node need not keep.
SHORT_LOG = ["--snapshot-threshold", 256, "--snapshot-trailing", 256]
LONG = pytest.mark.long
PRELOADED = pytest.mark.inside("preloaded")
MOUNTED = pytest.mark.inside("own_mounts")
OLDEST = pytest.mark.inside("oldest_sqlite")
NEWEST = pytest.mark.inside("newest_sqlite")


def library_of(run, package, release):
    def fetch(folder):
        if not shutil.which("micromamba"):
            pytest.skip("micromamba is missing, which installs other releases of SQLite")
        run("micromamba", "create", "-yq", "-p", folder / "env", "-c", "conda-forge", f"{package}={release}")

    return downloaded(f"sqlite-{release}", fetch) / "env/lib/libsqlite3.so.0"


@pytest.fixture
def oldest_sqlite(run):
    return ["env", f"SQLITE_LIBRARY={library_of(run, *PACKAGES['oldest'])}"]


@pytest.fixture
def newest_sqlite(run):
    return ["env", f"SQLITE_LIBRARY={library_of(run, *PACKAGES['newest'])}"]


@pytest.fixture
def check(launch, local_mounts, vfs, work, free_address, seed, setting, monkeypatch):
    """check(cases, way) sweeps the subjects that match FAILING_ONLY.

    FAILING_SIZE is "long", or "short", in which the seed chooses one form of transaction for each case.
    """
    monkeypatch.chdir(work)
    monkeypatch.setenv("DQLITE_VFS_QUIET", "1")
    size = setting("FAILING_SIZE", "short", long="long")

    def play(cases, way):
        if way == "link" and OTHER_LIBRARY:
            Connection(":memory:").load_extension(str(vfs))
        node = free_address()
        sweep = Sweep(launch("--listen", node, *SHORT_LOG).address, node, way, local_mounts)
        chosen = list(cases(size == "long", random.Random(str(seed()))))
        if size == "short" and way == "mount" and not os.environ.get("FAILING_ONLY"):
            # A run on a mount takes three times as long.
            chosen = [case for n, case in enumerate(chosen) if n % 3 == 0 or case.subject in MOST_FRAGILE]
        for case in chosen:
            if re.search(os.environ.get("FAILING_ONLY", ""), case.subject):
                sweep.fail_each_request(case)
        for (subject, problem), count in sweep.violations.items():
            print(f"{count:5} {subject}: {problem}")
        print(f"SQLite {VERSION}, {way}: failed {dict(sweep.requests)}, codes {dict(sweep.codes)}")
        print(f"{sweep.requests.total()} runs, {sweep.excuses} with an excused answer")
        assert not sweep.violations, f"{sweep.violations.total()} violations in {sweep.requests.total()} runs"
        assert {"version", "readpage", "lockpage", "commit"} <= sweep.requests.keys()

    return play


@pytest.mark.takes(90)
@pytest.mark.timeout(7200)
@pytest.mark.parametrize(
    ("sqlite", "way"),
    [
        pytest.param("system", "link", marks=PRELOADED),
        pytest.param("system", "mount", marks=MOUNTED),
        pytest.param("oldest", "link", marks=[LONG, OLDEST]),
        pytest.param("oldest", "mount", marks=[LONG, OLDEST, MOUNTED]),
        pytest.param("newest", "link", marks=[LONG, NEWEST]),
        pytest.param("newest", "mount", marks=[LONG, NEWEST, MOUNTED]),
    ],
)
def test_each_request_of_each_statement_fails(check, sqlite, way):
    assert sqlite == "system" or PACKAGES[sqlite][1] == VERSION
    check(cases_of_statements, way)


@pytest.mark.takes(20)
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "way", [pytest.param("link", marks=PRELOADED), pytest.param("mount", marks=[LONG, MOUNTED])]
)
def test_each_request_meets_each_fault(check, way):
    check(cases_of_faults, way)
