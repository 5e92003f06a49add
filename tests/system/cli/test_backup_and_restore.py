"""Backup, restore and load while clients write, and while leaders and the commands are killed."""

import subprocess

import pytest


@pytest.mark.takes(30)
@pytest.mark.timeout(700)
@pytest.mark.parametrize(
    "nodes", ["ours,ours,ours", "ours,C,ours", pytest.param("C,C,C", marks=pytest.mark.long)]
)
def test_backup_restore_and_load_survive_kills(scenario, stage, setting, seed, nodes, c_library):
    """Each command is interrupted COPIES_KILLS times."""
    kills = setting("COPIES_KILLS", 1, long=6)
    scenario("copies.py", stage.program, nodes, kills, seed(), seconds=kills * 60 + 300)


@pytest.mark.parametrize("leader", ["ours", "C"])
def test_databases_with_a_c_server(members, stage, leader, c_library):
    with members(leader, "C" if leader == "ours" else "ours") as cluster:
        cluster.database = "copy"
        cluster.lead(cluster.members[0])

        def database(*arguments):
            command = [stage.program, "database", *arguments, "-s", cluster.members[0].address]
            done = subprocess.run(command, check=False, capture_output=True, text=True)
            return done.returncode, done.stdout + done.stderr

        cluster.exec("CREATE TABLE t AS SELECT 7 AS a, zeroblob(100000) AS b", "app")
        code, output = database("list")
        assert code == (0 if leader == "ours" else 1)
        assert ("app" if leader == "ours" else "C dqlite") in output
        assert database("copy", "app", "copy")[0] == 0
        assert cluster.query("SELECT a FROM t") == [(7,)]
        code, output = database("drop", "copy", "--yes")
        assert code == 1 and "--force" in output
        assert database("reset", "copy", "--yes")[0] == 0
        assert cluster.query("SELECT count(*) FROM sqlite_master") == [(0,)]
        # A C server before 1.17.3 could not follow a database that shrinks.
        assert cluster.query("PRAGMA page_count")[0][0] > 1
        cluster.databases = {"app", "copy"}
        cluster.converge()


@pytest.mark.long
@pytest.mark.takes(60)
@pytest.mark.timeout(600)
def test_large_copies(scenario, stage, setting):
    """Prints how long writers wait while a large file is loaded, and while it is copied."""
    megabytes = setting("COPIES_MB", 100, campaign=1000)
    scenario("large_copies.py", stage.program, megabytes, seconds=megabytes + 300)


@pytest.mark.smoke
@pytest.mark.takes(20)
@pytest.mark.timeout(600)
def test_continuous_backup(scenario, stage, setting, seed):
    """A continuous backup of a busy cluster can be restored, although leaders and the backup are killed."""
    seconds = setting("CONTINUOUS_SECONDS", 20, long=120, campaign=600)
    restores = setting("CONTINUOUS_RESTORES", 4, long=12, campaign=20)
    arguments = [stage.program, seconds, restores, seed()]
    scenario("continuous.py", *arguments, seconds=seconds * 3 + 600)


@pytest.mark.takes(25)
def test_continuous_backup_in_s3(minio, scenario, stage, setting, seed):
    seconds = setting("CONTINUOUS_SECONDS", 15, campaign=600)
    restores = setting("CONTINUOUS_RESTORES", 3, campaign=20)
    arguments = [stage.program, seconds, restores, seed(), minio]
    scenario("continuous.py", *arguments, seconds=seconds * 3 + 600)
