"""What earlier releases have stored opens whole. cli/tests/fixtures/stored/README.md describes the files.

The nodes and the link file in those files have a fixed address, so each test has a network of its own. The
expected content comes from plain SQLite, which executes the statements that the fixtures were made with.
"""

import ctypes
import json
import re
import shutil
import sqlite3
import struct
import sys
import tarfile
import time
from contextlib import closing

import pytest

from cluster import PATIENCE_S, wait_for
from harness import ROOT
from harness.accidents import Machine
from harness.served import Server

pytestmark = pytest.mark.inside("own_loopback")

FIXTURES = ROOT / "cli/tests/fixtures/stored"
ADDRESS = "127.0.0.1:9001"
SERVERS = "-s", ADDRESS
HISTORY = (FIXTURES / "history.sql").read_text(encoding="utf-8").splitlines()
# The log index of the first statement. In the fixtures with a backup, each further one has the next index.
FIRST_INDEX = 2
LARGE = "CREATE TABLE large AS SELECT 'begin' || hex(zeroblob(4300000)) || 'end' AS v"
NEW = "INSERT INTO t VALUES (8, 'new')"


def content_of(db):
    assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    return list(db.iterdump())


def after(*statements):
    """Returns the content of a plain SQLite database after these statements."""
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(";".join(statements))
        return content_of(db)


class Site:
    """The directory `work`, into which a test unpacks a fixture."""

    def __init__(self, dqlite, program, work):
        self.dqlite = dqlite
        self.program = program
        self.work = work

    def unpack(self, name):
        """Returns the time at which the newest file of the fixture was written."""
        with tarfile.open(FIXTURES / f"{name}.tar.gz") as archive:
            archive.extractall(self.work)
            return max(member.mtime for member in archive)

    def serve(self, *options):
        Server(self.program, self.work / "node", ADDRESS, options).launch()

    def check(self):
        """Returns the report of `dqlite check`, which must know every file and have no complaint."""
        report = json.loads(self.dqlite("check", "node", "--json"))
        assert (report["result"], report["notes"], report["identity_notes"]) == ("sound", [], [])
        assert "foreign" not in [file["code"] for file in report["files"]]
        return report

    def content(self, database="app"):
        self.dqlite("backup", *SERVERS, database, "copy.db")
        with closing(sqlite3.connect(self.work / "copy.db")) as db:
            return content_of(db)

    def expect_and_write(self, *statements):
        """Checks that the node has the content after these statements, and that it accepts one more."""
        assert self.content() == after(*statements)
        self.dqlite(*SERVERS, "app", NEW)
        assert self.content() == after(*statements, NEW)

    def restore(self, place, target):
        """Returns the content of a state of the backup, and the result in JSON. A warning is a failure."""
        output = self.dqlite(
            "restore", f"--from-backup={place}", target, "--to-file=state.db", "--yes", "--json"
        )
        assert "warning" not in output.lower(), output
        with closing(sqlite3.connect(self.work / "state.db")) as db:
            return content_of(db), json.loads(output)

    def expect_states(self, place, statements):
        """Checks that the backup has the state after each of these statements."""
        for number in range(len(statements)):
            content, _ = self.restore(place, f"--index={FIRST_INDEX + number}")
            assert content == after(*statements[: number + 1])


@pytest.fixture
def site(dqlite, stage, work):
    return Site(dqlite, stage.program, work)


@pytest.fixture
def set_clock(run, work, monkeypatch):
    """set_clock(TIME) sets the clock of all programs, for stored data whose age matters."""
    machine = Machine(run, work, "clock")
    for name, value in machine.env.items():
        monkeypatch.setenv(name, value)
    return lambda moment: machine.set_clock(int(moment - time.time()))


@pytest.mark.parametrize("name", ["directory-1", "directory-1-raw"])
def test_a_directory_of_a_host_application(site, cc, run, stage, work, name):
    site.unpack(name)
    report = site.check()
    assert (report["snapshot"]["index"], report["last_index"]) == (8, 10)
    member = cc("member", "c-tests/member.c", "-Wno-address", "-ldqlite")
    run.start(member, 1, ADDRESS, work / "node", env={"LD_LIBRARY_PATH": stage.lib})
    assert site.content("other") == after(*HISTORY[:2])
    site.expect_and_write(*HISTORY)


def test_a_directory_after_a_forced_recovery(site, dqlite):
    site.unpack("recovered")
    report = site.check()
    assert report["cluster_id"] == "18da6a9e6235b0e7303f4d2b1b95fc9f"
    assert report["former_cluster_ids"] == ["6a692f26b744f6e9a2fd4872acb45d3d"]
    site.serve()
    site.expect_and_write(*HISTORY)
    assert report["cluster_id"] in dqlite("status", *SERVERS)


def test_a_snapshot_with_a_checksum(site, dqlite, work):
    site.unpack("snapshot-checksum")
    assert site.check()["snapshot"]["index"] == 8
    shutil.copytree(work / "node", work / "damaged")
    (snapshot,) = (work / "damaged").glob("snapshot-*[0-9]")
    snapshot.write_bytes(snapshot.read_bytes()[:-1] + b"!")
    assert "checksum" in dqlite("check", "damaged", code=1)
    site.serve()
    site.expect_and_write(*HISTORY)


def test_a_staged_transaction(site):
    site.unpack("staged")
    assert "entry 18 commits a staged transaction" in site.check()["c_obstacle"]
    site.serve()
    site.expect_and_write(*HISTORY, LARGE)


def renew_fingerprint(directory):
    """Makes `page-index` valid for the unpacked files, whose inodes and change times differ from the originals."""
    xxh3 = ctypes.CDLL("libxxhash.so.0").XXH3_64bits
    xxh3.argtypes = [ctypes.c_char_p, ctypes.c_size_t]
    xxh3.restype = ctypes.c_uint64
    facts = b""
    for path in sorted(directory.iterdir()):
        if re.fullmatch(r"\d+-\d+|metadata.|page-cache", path.name):
            found = path.stat()
            changed = divmod(found.st_ctime_ns, 10**9)
            facts += path.name.encode() + struct.pack("<4Q", found.st_size, found.st_ino, *changed)
    old = (directory / "page-index").read_bytes()
    new = old[:8] + struct.pack("<Q", xxh3(facts, len(facts))) + old[16:-8]
    (directory / "page-index").write_bytes(new + struct.pack("<Q", xxh3(new, len(new))))


@pytest.mark.parametrize("is_in_place", [True, False], ids=["in-place", "copied"])
def test_the_page_cache(site, dqlite, work, is_in_place):
    site.unpack("page-cache")
    if is_in_place:
        renew_fingerprint(work / "node")
    site.check()
    site.serve("--disk-mode")
    site.expect_and_write(*HISTORY)
    assert ("from the page cache" in dqlite("status", *SERVERS, "--table=events")) == is_in_place


def test_the_lock_of_a_holder_that_has_died(site, set_clock, dqlite):
    set_clock(site.unpack("lock") + 3600)
    site.check()
    site.serve()
    site.expect_and_write(*HISTORY)
    (lock,) = json.loads(dqlite("status", *SERVERS, "--json"))["locks"]
    holder = {"host": "example", "pid": 15114, "program": "sleep"}
    assert (lock["database"], lock["holder"], lock["expired"]) == ("app", holder, True)
    begun = time.monotonic()
    assert "taken" in dqlite("run", *SERVERS, "--lock=app", "--lock-timeout=1s", "--", "echo", "taken")
    assert time.monotonic() - begun >= 3, "the stored timeout of the holder counts"


def test_a_link_file(site, dqlite, work):
    site.unpack("recovered")
    site.serve()
    shutil.copy(FIXTURES / "link-1", work / "app.db")
    program = (
        "import json, sqlite3, sys; db = sqlite3.connect('app.db'); db.executescript(sys.argv[1]); "
        "print(json.dumps(list(db.iterdump())))"
    )
    assert json.loads(dqlite("run", "--", sys.executable, "-c", program, NEW)) == after(*HISTORY, NEW)
    assert site.content() == after(*HISTORY, NEW)


def test_a_rights_file(site, dqlite, work):
    dqlite("certificate", "cluster")
    for client in "shop", "reports", "backups":
        dqlite("certificate", "client", client, "--database=none")
    shutil.copy(FIXTURES / "cluster.rights", work)
    site.serve("-c", work / "cluster.crt", "-k", work / "cluster.key")
    for database in "app", "app-2", "other":
        dqlite(*SERVERS, "-c", "cluster.crt", "-k", "cluster.key", database, HISTORY[0])
    # From the weakest right to the strongest. Each of them includes the weaker ones.
    requests = [
        ("dump", ["backup"], "copy.db"),
        ("read-only", [], "SELECT * FROM t"),
        ("read-write", [], "INSERT INTO t (v) VALUES (1)"),
    ]
    # The number of these requests that each client may make on each of the three databases.
    granted = {"shop": [3, 3, 0], "reports": [2, 0, 0], "backups": [1, 1, 1]}
    for client, counts in granted.items():
        options = *SERVERS, "-c", f"{client}.crt", "-k", f"{client}.key"
        for database, count in zip(["app", "app-2", "other"], counts, strict=True):
            for _, command, operand in requests[:count]:
                dqlite(*command, *options, database, operand)
            for right, command, operand in requests[count : count + 1]:
                assert f"needs the right {right}" in dqlite(*command, *options, database, operand, code=1)


@pytest.mark.parametrize(
    ("name", "version", "first", "last", "retention"),
    [
        ("backup-1", 1, "20:40:52.893", "20:41:16.627", None),
        ("backup-2", 2, "20:36:53.017", "20:37:07.683", None),
        ("backup-3", 3, "20:37:09.939", "20:37:23.465", None),
        ("backup-merged", 2, "20:37:26.942", "20:38:07.423", 186 * 86_400_000),
    ],
    ids=["1", "2", "3", "merged"],
)
def test_a_backup_is_restored_and_continued(
    site, set_clock, dqlite, run, work, monkeypatch, name, version, first, last, retention
):
    set_clock(site.unpack(name) + 3600)
    if version == 3:
        monkeypatch.setenv("DQLITE_ENCRYPTION_KEY", str(work / "key"))
    what, place = ("app", "backup") if version == 1 else ("--all", "backup/app")

    def verified():
        (found,) = json.loads(dqlite("backup", "verify", "backup", "--json"))["databases"]
        (states,) = found["ranges"]
        return found, states

    found, states = verified()
    assert (found["database"], found["format"], found["retention"]["keep_ms"]) == ("app", version, retention)
    assert states["first"] == {"index": 2, "time": f"2027-01-05 {first}"}
    assert states["last"] == {"index": 8, "time": f"2027-01-05 {last}"}
    site.expect_states(place, HISTORY)
    # The statements are a second and a half apart, so the time of a commit selects that commit.
    content, state = site.restore(place, "--index=5")
    assert site.restore(place, f"--at={state['time']} UTC")[0] == content

    site.serve()
    dqlite(*SERVERS, "app", NEW)
    writer = run.start(
        site.program, "backup", *SERVERS, what, "--continuous=backup", "--store-every=1ms", cwd=work
    )

    def last_index():
        (listed,) = json.loads(dqlite("backup", "list", place, "--json"))["databases"]
        return listed["ranges"][-1]["last"]["index"]

    wait_for("the new commit", lambda: last_index() >= 9)
    writer.terminate()
    writer.wait(PATIENCE_S)
    assert verified()[0]["copies"] == found["copies"], "the stored files are continued without a base backup"
    site.expect_states(place, [*HISTORY, NEW])


@pytest.mark.parametrize("name", ["backup-1", "backup-3", "backup-merged"])
def test_a_mistake_in_a_backup_is_undone(site, set_clock, dqlite, name):
    set_clock(site.unpack(name) + 3600)
    key = ["--encryption-key=key"] if name == "backup-3" else []
    site.serve()
    dqlite(*SERVERS, "app", NEW)
    query = "SELECT count(*) FROM t WHERE n = 2"
    dqlite("undo", *SERVERS, "app", "--from-backup=backup", *key, "--was-true", query, "--yes")
    assert site.content() == after(*(sql for sql in HISTORY if not sql.startswith("DELETE")), NEW)


def test_a_backup_whose_later_files_all_have_a_time_in_the_future(site, set_clock, dqlite):
    written_at = site.unpack("backup-future")
    set_clock(written_at)
    site.serve()
    statements = [*HISTORY, NEW, "DELETE FROM t"]
    for hours, statement in enumerate(statements[-2:], start=1):
        set_clock(written_at + hours * 3600)
        # To the backup, the jump of the clock looks like a restart of the leader, which loses commit times.
        dqlite("backup", *SERVERS, "--all", "backup")
        index = int(dqlite(*SERVERS, "app", f"{statement}; SELECT commit_index FROM dqlite_status"))
        dqlite("backup", *SERVERS, "--all", "backup")
        assert site.restore("backup/app", f"--index={index}")[0] == after(*statements[: len(HISTORY) + hours])
    dqlite("backup", "verify", "backup")
    site.expect_states("backup/app", HISTORY)
    assert site.restore("backup/app", f"--at=@{written_at + 5400}")[0] == after(*HISTORY, NEW)


def test_a_remembered_backup_and_the_record_of_its_last_run(site, set_clock, dqlite, work):
    written_at = site.unpack("backup-remembered")
    set_clock(written_at + 3600)
    site.check()
    site.serve()
    (backup,) = json.loads(dqlite("status", *SERVERS, "--json", "--wait=60"))["continuous_backups"]
    assert (backup["database"], backup["location"]) == ("app", "example:/srv/backup")
    assert backup["age_ms"] > 3_600_000
    site.expect_and_write(*HISTORY)
    (record,) = work.glob("backup/app/ran-*")
    dqlite("backup", *SERVERS, "--all", "backup")
    dqlite("backup", "verify", "backup")
    assert site.restore("backup/app", "--at=now")[0] == after(*HISTORY, NEW)
    dqlite("backup", *SERVERS, "--all", "backup", "--keep=1ms", "--copy-every=1ms")
    assert not record.exists()
