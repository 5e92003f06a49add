"""A backup remembers its retention, and no run without --keep prunes more than that retention allows."""

import json

import pytest

from cluster import PATIENCE_S, wait_for
from harness.accidents import Machine
from harness.backups import start_bucket
from logs import whole_lines

DAY_MS = 86_400_000
long = pytest.mark.long
both_kinds = pytest.mark.parametrize("what", ["--all", pytest.param("app", marks=long)], ids=["all", "one"])


@pytest.fixture(params=[pytest.param("plain", marks=long), "encrypted"])
def backup(request, launch, dqlite, run, stage, work, monkeypatch):
    if request.param == "encrypted":
        run("age-keygen", "-o", work / "key")
        monkeypatch.setenv("DQLITE_ENCRYPTION_KEY", str(work / "key"))
    machine = Machine(run, work, "both")
    node = launch()
    node.kill()
    node.enter += machine.enter
    node.launch()
    servers = "-s", node.address
    dqlite(*servers, "app", "CREATE TABLE t (v)")

    class Backup:
        place = "place"
        record = work / "place" / (".retention.age" if request.param == "encrypted" else ".retention")

        def update(self, what, *options, days_ago=0, folder="", program=stage.program):
            """Commits a row, and runs the backup until it has taken a base backup and pruned. Returns its output."""
            dqlite(*servers, "app", "INSERT INTO t VALUES (1)")
            machine.set_clock(-days_ago * DAY_MS // 1000)
            env = machine.env
            command = program, "backup", *servers, *options, *([] if days_ago else ["--copy-every=1ms"]), what
            if what == "--all":
                return run(*command, self.place, cwd=work, env=env)
            log = work / "backup.log"
            with log.open("w") as file:
                arguments = *command, "--continuous", self.place + folder
                process = run.start(*arguments, cwd=work, env=env, stdout=file, stderr=file)
            wait_for("a base backup", lambda: "copy of index" in whole_lines(log))
            process.terminate()
            process.wait(PATIENCE_S)
            return whole_lines(log)

        def listed(self):
            return json.loads(dqlite("backup", "list", self.place, "--json"))["databases"][0]

        def oldest(self):
            return self.listed()["ranges"][0]["first"]["index"]

        def retention(self):
            found = self.listed()["retention"]
            return found["keep_ms"] and found["keep_ms"] / DAY_MS, found["origin"]

        def with_history(self, what, **options):
            """Takes base backups 150 and 140 days ago, with --keep 6mo. Returns the index of the first."""
            for days in 150, 140:
                self.update(what, "--keep=6mo", days_ago=days, **options)
            return self.oldest()

    return Backup()


@pytest.mark.smoke
@both_kinds
def test_only_keep_changes_the_retention(backup, dqlite, what):
    oldest = backup.with_history(what)
    assert "retention is 186 days, as stored" in backup.update(what)
    assert backup.oldest() == oldest
    assert "retention is 186 days" in dqlite("backup", "list", "place")
    assert "30 seconds, as --keep says, instead of 186 days" in backup.update(what, "--keep=30s")
    assert backup.oldest() > oldest
    assert backup.retention() == (30_000 / DAY_MS, "given")


@both_kinds
def test_a_missing_retention_is_inferred_once_so_that_pruning_goes_on(backup, what):
    oldest = backup.with_history(what)
    backup.record.unlink()
    assert backup.retention() == (None, "missing")
    assert "101 days, inferred from its oldest state" in backup.update(what, days_ago=50)
    assert backup.oldest() == oldest
    # Each of the pauses counts as at most a quarter of the retention.
    for days in 25, 0, -25, -50:
        backup.update(what, days_ago=days)
    assert backup.oldest() > oldest
    assert backup.retention() == (101, "inferred")


@both_kinds
def test_a_damaged_retention_prunes_nothing_until_keep_replaces_it(backup, dqlite, what):
    oldest = backup.with_history(what)
    backup.record.write_bytes(backup.record.read_bytes()[1:])
    assert "Nothing is pruned" in backup.update(what, days_ago=130)
    assert '"prune_failed"' in backup.update(what, "--json")
    assert backup.retention() == (None, "unreadable")
    assert backup.record.name in dqlite("backup", "verify", "place", code=1)
    dqlite("restore", "--from-backup", backup.listed()["location"], "--index", oldest, "--to-file=old.db")
    backup.update(what, "--keep=1y")
    assert backup.retention() == (366, "given")
    dqlite("backup", "verify", "place")


@long
@both_kinds
def test_a_run_against_another_cluster_does_not_shorten_the_retention(backup, dqlite, launch, what):
    backup.with_history(what)
    other = "-s", launch().address
    dqlite(*other, "app", "CREATE TABLE other (v)")
    dqlite("backup", *other, what, "--continuous=place", "--keep=1h", code=1)
    assert backup.retention() == (186, "given")


@long
@pytest.mark.parametrize("place", ["place", "s3://backups/all"], ids=["directory", "s3"])
def test_a_folder_and_its_set_respect_each_others_retention(
    request, backup, place, run, work, free_address, monkeypatch
):
    if place.startswith("s3:"):
        start_bucket(request.getfixturevalue("minio"), run, work, free_address(), monkeypatch)
    backup.place = place
    assert "7 days, the default" in backup.update("--all")
    backup.update("--all", "--keep=1ms")
    assert "retention is 1 millisecond" in backup.update("app", folder="/app")
    backup.update("app", "--keep=1y", folder="/app")
    oldest = backup.oldest()
    assert "retention is 366 days" in backup.update("app", folder="/app")
    assert "a retention of its own, 366 days" in backup.update("--all")
    assert backup.oldest() == oldest
    backup.update("--all", "--keep=6mo")
    assert backup.retention() == (186, "given")


@long
@both_kinds
def test_the_retention_that_the_last_release_has_stored_is_respected(backup, last_release, what):
    oldest = backup.with_history(what, program=last_release().program)
    assert "retention is 186 days, as stored" in backup.update(what)
    assert backup.oldest() == oldest
