"""A backup merges its change files, and takes no base backup of unchanged data."""

import json
import signal
import time
import urllib.request

import pytest

from cluster import PATIENCE_S, wait_for
from logs import whole_lines

# The interval between base backups also limits the window of a merge and its grace period.
QUICK = "--copy-every=2s"
LONG = pytest.mark.long


class Scene:
    """A node with the database app, and its backup in `place`. `files` has an entry for each file of that backup."""

    def __init__(self, dqlite, run, stage, work, node):
        self.dqlite = dqlite
        self.run = run
        self.program = stage.program
        self.log = work / "events"
        self.servers = ["-s", node.address]
        self.place = self.files = work / "place"
        self.what = "app"
        self.sql("CREATE TABLE t (v)")

    def sql(self, text):
        return self.dqlite(*self.servers, "app", text)

    def follow(self, *options):
        command = ["backup", *self.servers, self.what, "--continuous", self.place, "--store-every=1ms", "--json"]
        with open(self.log, "w") as log:
            return self.run.start(self.program, *command, *options, stdout=log)

    def stop(self, process):
        process.terminate()
        assert process.wait(PATIENCE_S) == -signal.SIGTERM

    def events(self):
        return [json.loads(line)["event"] for line in whole_lines(self.log).splitlines()]

    def folder(self):
        return "/app" if self.what == "--all" else ""

    def paths(self, start):
        return set((self.files / self.folder()[1:]).glob(f"{start}-*"))

    def restore(self, *target):
        command = "restore", f"--from-backup={self.place}{self.folder()}", "--to-file=state.db", "--yes", "--json"
        state = json.loads(self.dqlite(*command, *target).splitlines()[-1])
        return state["index"], state["time"], state["digest"]

    def commit(self):
        """Commits a transaction, and returns its state once the backup has stored it."""
        before = self.restore("--at=now")
        self.sql("INSERT INTO t VALUES (1)")
        wait_for("the commit", lambda: self.restore("--at=now")[2] != before[2])
        return self.restore("--at=now")

    def has_mergeable_files(self):
        """Whether two change files with transactions end in the same window of QUICK."""
        names = [path.name.split(".")[0].split("-") for path in self.paths("changes")]
        windows = [int(time_ms) // 2000 for _, after, end, _, time_ms in names if after != end]
        return len(set(windows)) < len(windows)


@pytest.fixture
def scene(request, dqlite, run, stage, work, launch, monkeypatch):
    scene = Scene(dqlite, run, stage, work, launch())
    traits = request.param.split("-")
    if "all" in traits:
        scene.what = "--all"
    if "encrypted" in traits:
        run("age-keygen", "-o", work / "key")
        monkeypatch.setenv("DQLITE_ENCRYPTION_KEY", str(work / "key"))
    if "bucket" in traits:
        scene.place = "s3://backups/place"
        scene.files = request.getfixturevalue("bucket") / "place"
    return scene


@pytest.fixture
def bucket(minio, run, work, free_address, monkeypatch):
    """Starts MinIO, and returns the directory of its bucket, in which each object is a directory."""
    address = free_address()
    (work / "s3/backups").mkdir(parents=True)
    account = {"MINIO_ROOT_USER": "operator", "MINIO_ROOT_PASSWORD": "only for tests"}
    quiet = {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
    run.start(minio, "server", "--address", address, work / "s3", env=account | quiet)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{address}")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "operator")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "only for tests")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def is_ready():
        try:
            with direct.open(f"http://{address}/minio/health/cluster", timeout=PATIENCE_S):
                return True
        except OSError:
            return False

    wait_for("MinIO", is_ready)
    return work / "s3/backups"


@pytest.mark.parametrize(
    "scene", ["all", pytest.param("one-bucket", marks=LONG), pytest.param("all-bucket-encrypted", marks=LONG)], indirect=True
)
def test_merged_commits_are_restored(scene):
    process = scene.follow()
    wait_for("the base backup", lambda: "copied" in scene.events())
    states = [scene.commit() for _ in range(3)]
    wait_for("two files in one window", lambda: scene.has_mergeable_files() or scene.sql("INSERT INTO t VALUES (2)"))
    scene.stop(process)
    process = scene.follow(QUICK)
    wait_for("the merge", lambda: "merged" in scene.events())
    wait_for("the removal of the sources", lambda: not scene.has_mergeable_files())
    newest = scene.commit()
    scene.stop(process)
    assert not {"damaged", "prune_failed", "failed"} & set(scene.events())
    assert scene.restore("--at=now")[2] == newest[2]
    for index, _, digest in states:
        assert scene.restore(f"--index={index}")[2] == digest
    scene.dqlite("backup", "verify", scene.place)


@pytest.mark.parametrize("scene", ["all"], indirect=True)
def test_a_cron_job_copies_only_changed_data(scene, dqlite):
    def copies():
        dqlite("backup", *scene.servers, "--all", scene.place, "--copy-every=1ms")
        return len(scene.paths("copy"))

    assert [copies(), copies()] == [1, 1]
    dqlite(*scene.servers, "other", "CREATE TABLE t (v)")
    assert copies() == 1
    scene.sql("INSERT INTO t VALUES (1)")
    assert [copies(), copies()] == [2, 2]


@pytest.mark.parametrize("scene", ["all", pytest.param("one", marks=LONG)], indirect=True)
def test_the_only_base_backup_of_an_unchanged_database_is_replaced_if_it_is_corrupt(scene):
    process = scene.follow("--copy-every=300ms")
    wait_for("the base backup", lambda: "copied" in scene.events())
    *_, digest = scene.restore("--at=now")
    (copy,) = scene.paths("copy")
    copy.write_text("rotten")
    wait_for("another base backup", lambda: scene.events().count("copied") == 2)
    scene.stop(process)
    assert "damaged" in scene.events() and scene.restore("--at=now")[2] == digest


@LONG
@pytest.mark.parametrize("scene", ["one-bucket", "all-bucket-encrypted"], indirect=True)
def test_the_base_backup_of_an_unchanged_database_is_renewed_in_s3(scene, dqlite):
    process = scene.follow("--copy-every=500ms", "--keep=2s")
    wait_for("the base backup", lambda: "copied" in scene.events())
    (copy,) = scene.paths("copy")
    later = time.time() + 3
    wait_for("a new upload", lambda: (copy / "xl.meta").stat().st_mtime > later)
    scene.stop(process)
    assert scene.paths("copy") == {copy}
    dqlite("backup", "verify", scene.place)
