"""`dqlite undo` on random schemas and histories.

The modules `undo_histories` and `undo_applications` describe the oracles.
"""

import json
import random
import re
import sqlite3
import subprocess
import time
from collections import Counter
from contextlib import closing

import pytest

import undo_applications
from cluster import PATIENCE_S
from undo_histories import History, content


class Trial:
    """One history, played in a database of its own."""

    def __init__(self, cluster, dqlite, work, seed):
        self.cluster, self.dqlite, self.work = cluster, dqlite, work
        self.history = History(seed)
        self.random = random.Random(seed)
        self.name = f"seed{seed}"
        self.play(self.history.earlier[:1])
        self.back_up()
        first = self.play(self.history.earlier[1:]) + 1
        last = self.play(self.history.mistake)
        # What the backup lacks must come from the log of the leader.
        count = self.random.randint(0, len(self.history.later))
        self.play(self.history.later[:count])
        if self.random.random() < 0.7:
            self.back_up()
        self.play(self.history.later[count:])
        self.arguments = ["undo", "-s", cluster.servers, self.name, "--from-backup", f"{self.name}.backup"]
        self.arguments += ["--index", f"{first}-{last}"]

    def play(self, transactions):
        def on_one_connection(client):
            client.exec("PRAGMA foreign_keys = ON")
            for sql in transactions:
                client.exec(sql)
            return client.query("SELECT commit_index FROM dqlite_status")[0][0]

        return self.cluster.on_leader(on_one_connection, database=self.name)

    def back_up(self):
        self.dqlite("backup", "-s", self.cluster.servers, "--all", f"{self.name}.backup")

    def stored(self):
        """The content of the database in the cluster, after all of SQLite's checks."""
        self.dqlite("backup", "-s", self.cluster.servers, self.name, "copy.db")
        with closing(sqlite3.connect(self.work / "copy.db")) as db:
            assert db.execute("PRAGMA foreign_key_check").fetchall() == []
            for (index,) in db.execute("SELECT name FROM sqlite_master WHERE name GLOB 'f?'").fetchall():
                db.execute(f"INSERT INTO {index} ({index}, rank) VALUES ('integrity-check', 1)")
            for oracle in self.history.actual, self.history.clean:
                for name, least in sequences(oracle).items():
                    assert (
                        oracle is self.history.clean
                        and not self.is_undone(db)
                        or sequences(db)[name] >= least
                    )
            return content(db)

    def is_undone(self, db):
        return not self.history.conflict and content(db) == content(self.history.clean)

    def undo(self, code):
        return json.loads(self.dqlite(*self.arguments, "--yes", "--json", code=code))["result"]

    def drop(self):
        # A new leader may not know yet that no node runs C dqlite.
        self.dqlite("database", "drop", "-s", self.cluster.servers, self.name, "--yes", "--force")


def sequences(db):
    has_table = db.execute("SELECT 1 FROM sqlite_master WHERE name = 'sqlite_sequence'").fetchone()
    return dict(db.execute("SELECT name, seq FROM sqlite_sequence")) if has_table else {}


def has_value_of_taken_rowid(history, script):
    """Whether the script rightly says that a column had a taken rowid, which random numbers do now and then."""
    claim = re.search(r"its rowid (\d+), to which (\w+)\.(\w+) may refer", script)
    if not claim:
        return False
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript("; ".join(["PRAGMA foreign_keys = ON", *history.earlier]))
        return bool(db.execute(f"SELECT 1 FROM {claim[2]} WHERE {claim[3]} = {claim[1]}").fetchone())


@pytest.mark.takes(15)
def test_an_undo_gives_the_history_without_the_mistake_or_changes_nothing(serve, dqlite, work, setting, seed):
    cluster = serve(1)
    outcomes = Counter()
    for number in range(seed(), seed() + setting("UNDO_SEEDS", 12, long=150, campaign=2000)):
        print(f"SEED={number} UNDO_SEEDS=1")
        trial = Trial(cluster, dqlite, work, number)
        history = trial.history
        script = "" if history.conflict else dqlite(*trial.arguments, "--print-sql")
        if has_value_of_taken_rowid(history, script):
            history.conflict = "rowid"
        outcomes[history.conflict or "none"] += 1
        if history.conflict:
            assert trial.undo(code=1) in ("conflicts", "already_undone"), history.conflict
            assert trial.stored() == content(history.actual)
        else:
            assert trial.undo(code=0) == "done"
            assert trial.undo(code=1) in ("conflicts", "already_undone")
            assert trial.stored() == content(history.clean)
            history.actual.executescript(script)
            assert content(history.actual) == content(history.clean)
        trial.drop()
    print(f"undo: {outcomes.total()} histories, with these conflicts: {dict(outcomes)}")


def undo_mistakes_of(application, name, cluster, dqlite, program, work):
    """Plays the history, and undoes its mistakes together or one by one. Returns the result of each undo."""
    servers = "-s", cluster.servers

    def play(sql):
        def commit(client):
            client.exec(sql)
            return client.query("SELECT commit_index FROM dqlite_status")[0][0]

        return cluster.on_leader(commit, database=name)

    def stored():
        dqlite("backup", *servers, name, "copy.db")
        with closing(sqlite3.connect(work / "copy.db")) as db:
            return undo_applications.content(db)

    play(application.transactions[0][0])
    dqlite("backup", *servers, "--all", f"{name}.backup")
    indexes = [(play(sql), is_mistake) for sql, is_mistake in application.transactions[1:]]
    mistakes = [str(index) for index, is_mistake in indexes if is_mistake]
    is_one_by_one = application.chance(0.5)
    results = []
    while mistakes:
        kept = len(mistakes) - 1 if is_one_by_one else 0
        undo = ["undo", *servers, name, f"--from-backup={name}.backup", "--index", ",".join(mistakes[kept:])]
        last_index = play("")
        command = [program, *undo, "--yes", "--json"]
        ended = subprocess.run(command, cwd=work, stdout=subprocess.PIPE, timeout=PATIENCE_S, check=False)
        report = json.loads(ended.stdout)
        if ended.returncode != 0:
            is_known = (
                report["result"] in ("conflicts", "already_undone") or "nothing to revert" in report["error"]
            )
            assert is_known and play("") == last_index, report
            # Without this, an undo that refuses everything would pass.
            assert any(not is_mistake and index > int(mistakes[kept]) for index, is_mistake in indexes), (
                report
            )
            results.append("refused")
            break
        assert stored() == undo_applications.content(application.oracles[kept]), report
        results.append("done")
        del mistakes[kept:]
    dqlite("database", "drop", *servers, name, "--yes", "--force")
    return results


@pytest.mark.takes(15)
def test_an_undo_in_the_schema_of_an_application_is_right_or_refused(
    serve, dqlite, stage, work, setting, seed
):
    cluster = serve(1)
    outcomes = Counter()
    for number in range(seed(), seed() + setting("UNDO_APPLICATIONS", 12, long=300, campaign=4000)):
        print(f"SEED={number} UNDO_APPLICATIONS=1")
        application = undo_applications.Application(number)
        outcomes.update(undo_mistakes_of(application, f"seed{number}", cluster, dqlite, stage.program, work))
    print(f"undo: {outcomes.total()} undos in applications: {dict(outcomes)}")


@pytest.mark.long
def test_an_undo_is_all_or_nothing_if_the_leader_or_the_command_is_killed(
    serve, dqlite, work, stage, setting, seed
):
    cluster = serve(3, quick_elections=True)
    cluster.allow_elections()
    outcomes = Counter()
    number = seed()
    while outcomes.total() < setting("UNDO_KILLS", 10, campaign=300):
        number += 1
        if History(number).conflict:
            continue
        print(f"SEED={number - 1} UNDO_KILLS=1")
        trial = Trial(cluster, dqlite, work, number)
        begun = time.monotonic()
        dqlite(*trial.arguments, "--dry-run")
        duration = time.monotonic() - begun
        leader = cluster.leader()
        command = subprocess.Popen(
            [stage.program, *trial.arguments, "--yes"], cwd=work, stdout=subprocess.DEVNULL
        )
        time.sleep(trial.random.uniform(0.5, 1.5) * duration)
        victim = trial.random.choice(["leader", "command"])
        (leader if victim == "leader" else command).kill()
        code = command.wait(PATIENCE_S)
        if victim == "leader":
            leader.start()
            cluster.wait_for_voters(3)
        # This waits for a commit that the killed command has already sent.
        cluster.exec_repeatable("BEGIN IMMEDIATE; ROLLBACK", trial.name)
        found = trial.stored()
        is_undone = found == content(trial.history.clean)
        assert is_undone or (code != 0 and found == content(trial.history.actual))
        assert code == 0 or victim == "command", "a failover must not make the undo fail"
        trial.undo(code=1 if is_undone else 0)
        assert trial.stored() == content(trial.history.clean)
        outcomes[victim, is_undone] += 1
        trial.drop()
    print(f"undo: {outcomes.total()} kills; victim and whether the undo was committed: {dict(outcomes)}")
