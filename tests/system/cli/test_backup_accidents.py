"""A backup stays restorable through wrong clocks, unreadable files, emptied databases and a lost cluster."""

import errno
import json
import random
import re
import shutil
import sqlite3
import subprocess
import threading
import time
from collections import Counter
from contextlib import closing
from datetime import datetime

import pytest

from cluster import PATIENCE_S, wait_for
from harness.accidents import Bucket, Machine
from harness.served import Server
from logs import whole_lines

MINUTE, HOUR, DAY = 60, 3600, 86400
YEAR = 365 * DAY
# BACKUPS_DATABASE in protocol/src/config.rs. The leader updates it when a backup has advanced by 10 minutes.
SAVED_AGES = "dqlite_limits_7f3a9c1e.lock_7f3a9c1e"
LONG = pytest.mark.long
# "cron" runs `--all` once for each update. "one" and "all" keep running.
SCENES = [f"{kind}-{place}" for kind in ("cron", "one", "all") for place in ("directory", "bucket")]


def scenes(*names, gate=None):
    cases = [pytest.param(name, marks=[] if name == gate else [LONG]) for name in names or SCENES]
    return pytest.mark.parametrize("scene", cases, indirect=True)


class Scene:
    """A node with the database app and its backup, on machines with clocks of their own."""

    def __init__(self, traits, run, program, work, address):
        self.kind, place = traits.split("-")
        self.run = run
        self.program = program
        self.work = work
        self.shift_s = 0
        self.machines = {name: Machine(run, work, name) for name in ("leader", "backup")}
        self.bucket = Bucket(self.now)
        self.place = "s3://b/place" if place == "bucket" else "place"
        self.folder = self.place if self.kind == "one" else f"{self.place}/app"
        self.options = ["--keep=30d", "--copy-every=15m"]
        self.process = None
        self.log = work / "events"
        # The true time, the log index and the rows of each state that the backup must keep.
        self.states = []
        # The index of the last commit to which the leader has given a time in the future.
        self.future_index = 0
        self.wrong_times = []
        self.node = Server(program, work / "node", address, ())
        self.node.enter = self.machines["leader"].enter
        self.node.launch()
        self.rows = 0
        self.sql("CREATE TABLE t (v)")

    def now(self):
        return time.time() + self.shift_s

    def advance(self, seconds):
        """Lets the true time pass, and sets all clocks to it."""
        self.shift_s += seconds
        for machine in self.machines.values():
            machine.set_clock(self.shift_s)

    def command(self, *arguments):
        variables = [f"{name}={value}" for name, value in self.bucket.env.items()]
        command = [*self.machines["backup"].enter, *variables, f"TMPDIR={self.work}", self.program]
        return [*map(str, command), *arguments]

    def call(self, *arguments):
        """Returns the exit status and all output of a command on the backup's machine."""
        command = self.command(*arguments)
        options = {"cwd": self.work, "timeout": 3 * PATIENCE_S, "capture_output": True, "text": True}
        done = subprocess.run(command, check=False, **options)
        return done.returncode, done.stdout + done.stderr

    def sql(self, text, database="app"):
        code, output = self.call("-s", self.node.address, database, text)
        assert code == 0, output
        return output.strip()

    def start(self, *options):
        what = {"cron": ["--all"], "all": ["--all", "--continuous"], "one": ["app", "--continuous"]}[
            self.kind
        ]
        arguments = ["backup", "-s", self.node.address, *what, self.place, "--store-every=1ms", "--json"]
        command = self.command(*arguments, *self.options, *options)
        with self.log.open("a") as log:
            self.process = self.run.start(*command, cwd=self.work, stdout=log, stderr=log)

    def stop(self):
        if self.process:
            assert self.process.poll() is None, whole_lines(self.log)
            self.process.terminate()
            self.process.wait(PATIENCE_S)
            self.process = None

    def run_once(self, *options):
        self.start(*options)
        code = self.process.wait(3 * PATIENCE_S)
        self.process = None
        return code

    def events(self):
        lines = whole_lines(self.log).splitlines() if self.log.exists() else []
        return Counter(json.loads(line)["event"] for line in lines if line.startswith("{"))

    def listed(self):
        code, output = self.call("backup", "list", self.folder, "--json")
        return json.loads(output)["databases"][0] if code == 0 else {"ranges": [], "copies": []}

    def update(self):
        """Runs the cron job, or makes sure that the continuous backup runs."""
        if self.kind == "cron":
            assert self.run_once() == 0, whole_lines(self.log)
        elif not self.process:
            before = self.events()
            self.start()
            wait_for("the start", lambda: {"copied", "continued"} & set(self.events() - before))

    def commit(self, text="CREATE TABLE IF NOT EXISTS t (v); INSERT INTO t VALUES (1)"):
        """Commits and stores a transaction. Its state must be the one of five minutes later."""
        self.update()
        self.sql(text)
        self.rows = (self.rows or 0) + 1 if "INSERT" in text else None
        index = int(self.sql("SELECT max(first_index) FROM dqlite_digests WHERE database = 'app'"))
        self.update()
        wait_for(
            "the commit", lambda: any(each["last"]["index"] >= index for each in self.listed()["ranges"])
        )
        self.states.append((self.now() + 5 * MINUTE, index, self.rows))

    def restore(self, target, folder=None):
        """Returns the number of rows, None without a table, or the error. Also returns the output."""
        source = f"--from-backup={folder or self.folder}"
        code, output = self.call("restore", source, target, "--to-file=state.db", "--yes")
        if code != 0:
            return output, output
        with closing(sqlite3.connect(self.work / "state.db")) as state:
            has_table = state.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]
            return state.execute("SELECT count(*) FROM t").fetchone()[0] if has_table else None, output

    def refuse(self, part, reason):
        """Makes the files unreadable whose paths contain `part`. The reason None ends that."""
        if self.place == "place":
            self.machines["backup"].refuse(part, {None: 0, "denied": errno.EACCES, "lost": errno.EIO}[reason])
        else:
            code = {None: None, "denied": "AccessDenied", "lost": "InvalidObjectState"}[reason]
            self.bucket.refusal = lambda key: code if part in key else None

    def calm(self):
        self.advance(10 * MINUTE)
        self.commit()

    def wrong_clock(self, machine, error_s, restarts=False):
        self.advance(10 * MINUTE)
        if restarts:
            self.stop()
        for name in self.machines if machine == "both" else [machine]:
            self.machines[name].set_clock(self.shift_s + error_s)
        self.commit()
        self.wrong_times.append(self.now() + error_s)
        if machine != "backup" and error_s > 0:
            self.future_index = self.states[-1][1]
        if restarts:
            self.stop()
        self.advance(0)

    def has_saved_age(self):
        """Runs the backup once more. Returns whether the leader has no reason to commit its age again soon."""
        self.stop()
        self.update()
        self.stop()
        saved_s = int(self.sql("SELECT time_ms / 1000 FROM backups", SAVED_AGES))
        return 0 <= self.now() - saved_s < MINUTE

    def unreadable(self, reason):
        # Any commit between the last change file and the new base backup is a gap, also that of an age.
        self.advance(20 * MINUTE)
        wait_for("the saved age", self.has_saved_age)
        self.commit()
        self.stop()
        self.refuse(self.listed()["copies"][-1]["file"], reason)
        before = self.events()
        # A backup of all databases reads the files of an idle database only when its base backup is due.
        options, self.options = self.options, ["--copy-every=1ms"]
        self.update()
        self.stop()
        self.options = options
        self.advance(10 * MINUTE)
        self.commit()
        assert {"damaged", "copied"} <= set(self.events() - before)
        assert self.restore("--at=now")[0] == self.rows
        self.refuse("", None)

    def emptied(self):
        self.advance(10 * MINUTE)
        self.commit("CREATE TABLE IF NOT EXISTS t (v); DROP TABLE t")
        self.advance(20 * MINUTE)
        self.stop()
        self.update()

    def await_exact_times(self):
        """Waits until a restore by time gives the newest state, as it must once the backup has healed."""
        moment, _, rows = self.states[-1]

        def has_healed():
            self.update()
            newest = self.listed()["copies"][-1]
            copied_at = datetime.fromisoformat(f"{newest['time']}Z").timestamp()
            return newest["index"] >= self.future_index and copied_at < moment

        # Only moments after the new base backup are exact, so that must come before the clocks move on.
        wait_for("a base backup with the right time", has_healed)
        self.advance(6 * MINUTE)
        self.update()
        wait_for("exact times", lambda: self.restore(f"--at=@{int(moment)}")[0] == rows)

    def check(self):
        """No state is lost, and none is wrong without a word. The state after the accidents is exact."""
        # Once a wrong time has really come, it contradicts the moments before it. So let it come first.
        for wrong in sorted(self.wrong_times):
            if self.now() < wrong < self.now() + HOUR:
                self.advance(round(wrong - self.now()))
        self.calm()
        self.await_exact_times()
        self.calm()
        self.advance(10 * MINUTE)
        self.commit()
        self.await_exact_times()
        self.stop()
        for moment, index, rows in self.states:
            assert self.restore(f"--index={index}")[0] == rows
            found, output = self.restore(f"--at=@{int(moment)}")
            assert found == rows or "contradictory times" in output or "no times for" in output, output
        moment, _, rows = self.states[-2]
        assert self.restore(f"--at=@{int(moment)}")[0] == rows
        code, output = self.call("backup", "verify", self.place)
        assert code == 0, output
        assert not {"failed", "copy_failed", "prune_failed"} & set(self.events())

    def age_s(self):
        return int(self.sql("SELECT backup_age_ms / 1000 FROM dqlite_databases WHERE name = 'app'"))


@pytest.fixture
def scene(request, run, stage, work, free_address):
    scene = Scene(request.param, run, stage.program, work, free_address())
    yield scene
    if scene.node.running():
        scene.node.kill()
    scene.bucket.close()


@LONG
@pytest.mark.timeout(1800)
@scenes()
def test_a_backup_survives_random_accidents(request, scene, setting, seed):
    draw = random.Random(f"{seed()} {request.node.name}")
    accidents = {
        "wrong clock": lambda: scene.wrong_clock(
            draw.choice(["leader", "backup"]),
            draw.choice([-YEAR, -8 * HOUR, HOUR, 8 * HOUR, YEAR]),
            restarts=draw.random() < 0.5,
        ),
        "unreadable file": lambda: scene.unreadable(draw.choice(["denied", "lost"])),
        "emptied database": scene.emptied,
    }
    names = [
        *accidents,
        *draw.choices([*accidents], [3, 1, 1], k=setting("CONTINUOUS_ACCIDENTS", 3, campaign=40)),
    ]
    draw.shuffle(names)
    scene.commit()
    for name in names:
        accidents[name]()
        if draw.random() < 0.5:
            scene.calm()
    scene.check()
    print(", ".join(f"{count} x {name}" for name, count in Counter(names).items()))


@scenes(gate="cron-directory")
@pytest.mark.parametrize("machine", ["backup", pytest.param("leader", marks=LONG)])
def test_a_wrong_clock_destroys_and_hides_nothing(scene, machine):
    scene.commit()
    scene.calm()
    for error_s in YEAR, -YEAR:
        scene.wrong_clock(machine, error_s)
        scene.calm()
    scene.check()
    assert scene.events()["warning"]


@scenes("cron-directory", "one-bucket", "all-bucket")
def test_a_commit_with_a_future_time_leads_to_a_base_backup_once_the_clocks_agree(scene):
    scene.options = ["--copy-every=1y"]
    scene.commit()
    for copies in 2, 3:
        scene.wrong_clock("leader", 8 * HOUR)
        scene.calm()
        scene.await_exact_times()
        assert len(scene.listed()["copies"]) == copies


@scenes("cron-bucket", "one-directory", "all-directory")
@pytest.mark.parametrize("error_s", [8 * HOUR, -YEAR])
def test_a_wrong_clock_that_backup_and_leader_share_hides_nothing(scene, error_s):
    scene.commit()
    scene.calm()
    scene.wrong_clock("both", error_s)
    scene.check()


@scenes("cron-directory", "one-bucket", "all-directory", gate="cron-directory")
@pytest.mark.parametrize("is_dropped", [False, True], ids=["written", "dropped"])
def test_a_jump_of_all_clocks_costs_at_most_a_quarter_of_the_retention(scene, is_dropped):
    scene.options = ["--keep=8d"]
    for _ in range(5):
        scene.commit()
        scene.stop()
        scene.advance(DAY + MINUTE)
    scene.sql("CREATE TABLE t (v)", "other")
    if is_dropped:
        assert scene.call("database", "drop", "-s", scene.node.address, "app", "--yes")[0] == 0

    def run_after(seconds):
        scene.stop()
        scene.advance(seconds)
        scene.sql("INSERT INTO t VALUES (1)", "other" if is_dropped else "app")
        before = scene.events()
        if scene.kind == "cron":
            scene.update()
        else:
            scene.start()
            wait_for("the work", lambda: (scene.events() - before)["deleted" if is_dropped else "copied"])
            scene.stop()

    for seconds in 0, YEAR, *([] if scene.kind != "cron" else [HOUR, HOUR]):
        run_after(seconds)
    for _, index, rows in scene.states:
        assert scene.restore(f"--index={index}")[0] == rows
    # If the clocks were right, the old states expire as the backup goes on.
    for _ in range(3):
        run_after(2 * DAY)
    _, said = scene.restore(f"--index={scene.states[0][1]}")
    assert re.search("begins later|nothing is there|no complete base", said), said


@scenes(gate="cron-directory")
def test_a_restore_fails_for_a_time_after_the_end_of_the_backup(scene):
    scene.commit()
    scene.stop()
    scene.advance(3 * DAY)
    scene.sql("INSERT INTO t VALUES (1)")
    live = "-s", scene.node.address, "--yes"
    for destination in ["--to-file=state.db"], [*live, "--to-database=app"], [*live, "--all"]:
        for output in [], ["--json"]:
            source = f"--from-backup={scene.place if '--all' in destination else scene.folder}"
            code, said = scene.call("restore", source, "--at=10 minutes ago", *destination, *output)
            assert code == 1 and "the backup ends at" in said and "--at now" in said, said
    assert scene.sql("SELECT count(*) FROM t") == "2" and not (scene.work / "state.db").exists()
    assert "needs its offset" in scene.restore(f"--at=@{int(scene.now()) + HOUR}")[1]
    rows, said = scene.restore("--at=now")
    assert rows == 1 and "which was 3 days ago" in said, said


@scenes("cron-directory", gate="cron-directory")
@pytest.mark.parametrize("error_s", [8 * HOUR, -YEAR])
def test_an_undo_selects_no_commit_by_contradictory_times(scene, error_s):
    scene.commit()
    since = f"--since=@{int(scene.now())}"
    undo = "undo", "-s", scene.node.address, "app", "--from-backup=place", "--dry-run"
    search = *undo, "--was-true=SELECT count(*) = 1 FROM t"
    scene.calm()
    assert scene.call(*search, since)[0] == 0
    scene.wrong_clock("both", error_s)
    for option in since, f"--until=@{int(scene.now()) + DAY}":
        code, said = scene.call(*search, option)
        assert code == 1 and "contradictory times" in said and "--index" in said, said


@scenes("cron-directory")
def test_a_database_that_was_created_under_a_wrong_clock_is_not_left_out(scene, launch):
    scene.commit()
    scene.machines["backup"].set_clock(YEAR)
    scene.update()
    scene.sql("CREATE TABLE t (v)", "new")
    scene.update()
    scene.advance(20 * MINUTE)
    restore = "restore", "-s", launch().address, "--all", "--from-backup=place", "--yes"
    code, output = scene.call(*restore, f"--at=@{int(scene.now())}")
    assert code == 1 and "left out" not in output, output
    scene.commit()
    moment = int(scene.now()) + 1
    scene.advance(MINUTE)
    scene.update()
    code, output = scene.call(*restore, f"--at=@{moment}")
    assert code == 0 and "Restored 2 databases" in output, output


@scenes("one-bucket", "all-bucket")
def test_a_changed_database_is_renewed_after_its_cluster_is_lost(scene):
    scene.options = ["--keep=30d", "--timeout=500ms"]
    scene.commit()
    scene.node.kill()
    wait_for("the loss", lambda: scene.events()["waiting"])
    scene.advance(20 * DAY)
    needed = [key for key in scene.bucket.objects if "/copy-" in key or ".retention" in key]
    wait_for("the renewal", lambda: all(scene.bucket.written[key] > scene.now() - DAY for key in needed))


@scenes("cron-directory", "one-bucket")
def test_a_wrong_clock_does_not_expire_a_dropped_database(scene):
    scene.commit()
    assert scene.call("database", "drop", "-s", scene.node.address, "app", "--yes")[0] == 0
    scene.sql("CREATE TABLE t (v)", "other")
    for error_s in -YEAR, YEAR, 0:
        scene.stop()
        scene.machines["backup"].set_clock(error_s)
        before = scene.events()
        if scene.kind == "cron":
            scene.update()
        else:
            scene.start()
            wait_for("the deletion", lambda before=before: (scene.events() - before)["deleted"])
    scene.stop()
    assert scene.restore(f"--index={scene.states[0][1]}")[0] == 1


@scenes("cron-directory")
def test_no_retention_is_inferred_with_a_clock_that_is_behind(scene):
    scene.options = ["--keep=1y"]
    scene.commit()
    scene.advance(100 * DAY)
    scene.commit()
    (scene.work / "place/.retention").unlink()
    scene.options = []
    scene.machines["backup"].set_clock(-YEAR)
    scene.update()
    scene.advance(0)
    scene.update()
    assert scene.listed()["retention"]["keep_ms"] >= 100 * DAY * 1000


@scenes("cron-directory")
def test_an_idle_cluster_is_pruned_although_its_last_transaction_is_older_than_the_retention(scene):
    scene.options = ["--keep=70s", "--copy-every=1ms"]
    scene.commit()
    scene.commit()
    copies = len(scene.listed()["copies"])
    # One pause would count as only a minute.
    for _ in range(2):
        time.sleep(36)
        scene.update()
    assert len(scene.listed()["copies"]) == 1 < copies


@scenes(gate="cron-bucket")
def test_an_unreadable_base_backup_is_replaced(scene):
    scene.commit()
    for reason in "denied", "lost":
        scene.unreadable(reason)


@scenes("cron-directory", "cron-bucket")
def test_a_storage_that_refuses_all_files_gets_few_base_backups_and_no_low_age(scene):
    scene.commit()
    scene.refuse("place/app/", "denied")
    scene.sql("INSERT INTO t VALUES (1)")
    assert scene.run_once() == 1 and scene.events()["copied"] == 1
    scene.refuse("app/copy-0", "denied")
    codes = []
    for _ in range(4):
        scene.sql("INSERT INTO t VALUES (1)")
        codes.append(scene.run_once())
    assert codes == [0, 0, 1, 1] and "have not helped" in whole_lines(scene.log)
    scene.node.kill()
    scene.advance(MINUTE)
    scene.node.launch()
    assert scene.run_once() == 1
    assert scene.age_s() >= MINUTE
    scene.refuse("", None)
    scene.update()
    assert scene.age_s() < MINUTE


@scenes("one-bucket", "all-bucket")
def test_a_running_backup_replaces_a_base_backup_that_it_cannot_renew(scene):
    scene.update()
    scene.refuse(scene.listed()["copies"][-1]["file"], "lost")
    scene.advance(16 * DAY)
    wait_for("a new base backup", lambda: scene.events()["copied"] == 2)
    assert scene.events()["damaged"] and scene.restore("--at=now")[0] == 0


@scenes("cron-bucket", "one-bucket", "all-bucket", gate="cron-bucket")
def test_a_backup_that_starts_without_its_cluster_renews_and_merges_but_does_not_prune(scene):
    scene.options = ["--keep=30d", "--copy-every=1d"]
    for _ in range(3):
        scene.commit()
    scene.stop()
    scene.node.kill()
    scene.advance(20 * DAY)
    scene.options = ["--keep=10d", "--timeout=500ms"]
    if scene.kind == "cron":
        assert scene.run_once() == 1
    else:
        scene.start()
    wait_for("the merge", lambda: scene.events()["merged"])
    scene.stop()
    for key in list(scene.bucket.objects):
        if scene.bucket.written[key] < scene.now() - 11 * DAY:
            del scene.bucket.objects[key]
    assert scene.restore(f"--index={scene.states[0][1]}")[0] == 1
    assert scene.restore("--at=now")[0] == 3
    assert scene.listed()["retention"]["keep_ms"] == 30 * DAY * 1000


@scenes("cron-directory", "one-directory", "all-bucket", gate="cron-directory")
@pytest.mark.parametrize("way", ["drop table", pytest.param("reset", marks=LONG)])
def test_the_rows_of_an_emptied_database_expire(scene, way):
    scene.commit()
    if way == "reset":
        assert scene.call("database", "reset", "-s", scene.node.address, "app", "--yes")[0] == 0
    else:
        scene.sql("DROP TABLE t")
    scene.stop()
    scene.advance(DAY)
    scene.update()
    wait_for("a base backup", lambda: scene.events()["copied"] == 2)
    for _ in range(5):
        scene.advance(7 * DAY)
        scene.stop()
        scene.update()
    wait_for("the pruning", lambda: "begins later" in scene.restore(f"--index={scene.states[0][1]}")[1])
    assert scene.restore("--at=now")[0] is None
    assert not {"failed", "copy_failed", "deleted"} & set(scene.events())


@scenes("all-bucket", "all-directory", "one-bucket")
def test_a_copy_in_the_other_kind_of_storage_reaches_as_far(scene):
    scene.commit()
    scene.sql("CREATE TABLE t (v)", "other")
    index = int(scene.sql("SELECT commit_index FROM dqlite_status"))
    wait_for("the idle time", lambda: scene.restore(f"--index={index}")[0] == 1)
    scene.process.kill()
    scene.process.wait()
    if scene.place == "place":
        for file in filter(lambda file: file.is_file(), (scene.work / "place").rglob("*")):
            scene.bucket.objects[str(file.relative_to(scene.work))] = file.read_bytes()
        shutil.rmtree(scene.work / "place")
        copy = f"s3://b/{scene.folder}"
    else:
        for key, content in scene.bucket.objects.items():
            (scene.work / key).parent.mkdir(parents=True, exist_ok=True)
            (scene.work / key).write_bytes(content)
        copy = scene.folder.removeprefix("s3://b/")
    assert scene.restore(f"--index={index}", folder=copy)[0] == 1


@scenes("cron-bucket")
def test_large_base_backups_are_downloaded_one_at_a_time(scene):
    for database in "app", "other":
        scene.sql(
            "CREATE TABLE large (v);" + "INSERT INTO large VALUES (randomblob(2000000));" * 17, database
        )
    scene.update()
    downloading = threading.Lock()
    overlaps = []

    def download_slowly(key):
        if "/copy-" in key:
            overlaps.append(downloading.locked())
            with downloading:
                time.sleep(1)

    scene.bucket.refusal = download_slowly
    scene.advance(16 * DAY)
    scene.update()
    assert overlaps == [False] * 4
