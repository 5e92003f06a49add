"""Backup, restore and load while clients write, and while leaders and the commands themselves are killed.

    copies.py DIRECTORY PROGRAM LIBRARIES KILLS SEED

Each write moves money between two accounts, counts itself and adds a row, all in one transaction. So every
state of the database between two transactions has the same sum, and as many rows as the counter says.
"""

import json
import os
import random
import sqlite3
import subprocess
import sys
import threading
import time

import copies_file
from cluster import PATIENCE_S, Cluster, Refused, Session, Work, wait_for

DATABASE = "test.db"
ACCOUNTS = 10
SUM = 1000 * ACCOUNTS
# Rows of other tables, so that a copy takes as long as the death of a leader.
BALLAST_MB = 60

SCHEMA = [
    "CREATE TABLE account (id INTEGER PRIMARY KEY, balance INTEGER)",
    "CREATE TABLE counter (n INTEGER)",
    "CREATE TABLE move (n INTEGER PRIMARY KEY, note TEXT)",
    "CREATE INDEX notes ON move (note)",
    "CREATE TABLE ballast (content BLOB)",
    """CREATE TRIGGER moved AFTER INSERT ON move BEGIN
        UPDATE account SET balance = balance - 1 WHERE id = new.n % 10;
        UPDATE account SET balance = balance + 1 WHERE id = (new.n + 3) % 10;
        UPDATE counter SET n = n + 1;
    END""",
    "INSERT INTO counter VALUES (0)",
    f"WITH RECURSIVE a(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM a WHERE i < {ACCOUNTS - 1}) "
    "INSERT INTO account SELECT i, 1000 FROM a",
]


class Bank:
    """A client that writes all the time, and knows how many of its writes are committed at least and at most."""

    def __init__(self, cluster):
        self.session = Session(cluster)
        self.acknowledged = self.sent = 0
        self.is_over = threading.Event()
        self.work = Work(self.write)

    def write(self):
        while not self.is_over.is_set():
            number = self.sent + 1
            try:
                self.sent = number
                sql = f"INSERT INTO move VALUES ({number}, 'note {number % 97}')"
                self.session.call(lambda client: client.exec(sql))
                self.acknowledged += 1
            except (OSError, Refused):
                # It may be committed. The next one has another number.
                time.sleep(0.02)

    def close(self):
        self.is_over.set()
        self.work.finish()


def operands(command, database, file):
    return ["--yes", "--to-database", database, "--from-file", file] if command == "restore" else [database, file]


def prepare(cluster):
    for sql in SCHEMA:
        cluster.exec(sql)
    for _ in range(BALLAST_MB):
        cluster.exec("INSERT INTO ballast VALUES (randomblob(1000000))")


class Program:
    """The program `dqlite` with the addresses of a cluster."""

    def __init__(self, path, cluster):
        self.path = path
        self.servers = ",".join(member.address for member in cluster.members)

    def start(self, command, *arguments):
        command = [self.path, command, "-s", self.servers, "--json", *arguments]
        return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def run(self, *arguments, code=0):
        process = self.start(*arguments)
        output, errors = process.communicate(timeout=3 * PATIENCE_S)
        assert process.returncode == code, f"{arguments}: exit code {process.returncode}, {output}{errors}"
        return json.loads(output)["error"] if code else json.loads(output)


def count_in(file):
    """Checks that a copy has the state between two transactions. Returns the number of writes in it."""
    database = sqlite3.connect(f"file:{file}?mode=ro", uri=True)
    try:
        one = lambda sql: database.execute(sql).fetchone()[0]
        assert one("PRAGMA integrity_check") == "ok"
        assert one("PRAGMA journal_mode") == "delete"
        assert one("SELECT sum(balance) FROM account") == SUM
        count = one("SELECT n FROM counter")
        assert one("SELECT count(*) FROM move") == count
        assert one("SELECT sum(length(content)) FROM ballast") == BALLAST_MB * 1_000_000
        return count
    finally:
        database.close()


def copy_while_writing(program, bank, file):
    acknowledged = bank.acknowledged
    size = program.run("backup", DATABASE, file)["size"]
    assert size == os.path.getsize(file)
    assert os.listdir(os.path.dirname(file)) == [os.path.basename(file)], "other files are left"
    count = count_in(file)
    assert acknowledged <= count <= bank.sent, f"{acknowledged} to {bank.sent} writes, the copy has {count}"


def kill_the_leader_while_copying(program, cluster, bank, file):
    """The copy is whole or refused, and an earlier one of the same name stays until then."""
    before = os.stat(file)
    acknowledged, leader = bank.acknowledged, cluster.leader()
    process = program.start("backup", "--quick", DATABASE, file)
    time.sleep(random.uniform(0, 0.6))
    leader.kill()
    output, errors = process.communicate(timeout=3 * PATIENCE_S)
    is_new = os.stat(file).st_ino != before.st_ino
    assert is_new == (process.returncode == 0), f"exit code {process.returncode}: {output}{errors}"
    assert os.listdir(os.path.dirname(file)) == [os.path.basename(file)], "other files are left"
    count = count_in(file)
    assert not is_new or acknowledged <= count, f"{acknowledged} writes were committed, the copy has {count}"
    leader.start(leader.library)
    return "begins again" in errors, is_new


def restore_everything(program, directory):
    """A restored or loaded file is there with all its details, and a damaged one changes nothing."""
    file, copy = os.path.join(directory, "details.db"), os.path.join(directory, "back.db")
    copies_file.create(file)
    expected = copies_file.content(file)
    for command, database in [("restore", "restored"), ("restore", "restored"), ("load", "loaded")]:
        program.run(command, *operands(command, database, file))
        program.run("backup", database, copy)
        copies_file.compare(expected, copy)

    with open(file, "rb") as whole:
        content = whole.read()
    middle = len(content) // 2
    for name, damaged in {
        "empty": b"",
        "text": b"CREATE TABLE t (a);\n" * 1000,
        "cut": content[:middle],
        "overwritten": content[:middle] + bytes(16384) + content[middle + 16384 :],
    }.items():
        with open(copy, "wb") as broken:
            broken.write(damaged)
        for command in ["restore", "load"]:
            error = program.run(command, *operands(command, "restored", copy), code=1)
            assert error.startswith(f"{copy}: "), f"{name}: {error}"
    program.run("backup", "restored", copy)
    copies_file.compare(expected, copy)


def make_rows(file, schema, insert, count):
    database = sqlite3.connect(file)
    database.executescript(schema)
    numbers = f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})"
    database.execute(f"{numbers} INSERT INTO {insert} FROM n")
    database.commit()
    database.close()


def load_rows_without_parents(program, cluster, directory):
    """They are there, but this is no success."""
    file = os.path.join(directory, "orphans.db")
    schema = "CREATE TABLE child (id INTEGER PRIMARY KEY, p REFERENCES parent (id))"
    cluster.exec("CREATE TABLE parent (id INTEGER PRIMARY KEY)", database="family")
    cluster.exec(schema, database="family")
    cluster.exec("INSERT INTO parent VALUES (1), (2)", database="family")
    make_rows(file, schema, "child SELECT i, i", 2)
    program.run("load", "family", file)
    make_rows(file, "DELETE FROM child", "child SELECT i + 2, i", 5)
    error = program.run("load", "family", file, code=1)
    assert "3 rows of child refer to missing rows of parent" in error, error
    assert cluster.query("SELECT count(*) FROM child", database="family") == [(7,)]
    tables = cluster.query("SELECT group_concat(name) FROM sqlite_master", database="family")
    assert tables == [("parent,child",)], "the load has ended"


def kill_a_restore(program, cluster, directory, kills):
    """The database has the old content or the new one, and others can write at once."""
    files = [os.path.join(directory, f"{number}.db") for number in (0, 1)]
    for number, file in enumerate(files):
        schema = f"CREATE TABLE t (a, b); CREATE TABLE only{number} (a)"
        make_rows(file, schema, f"t SELECT {number}, randomblob(9000)", 2000)
    program.run("restore", *operands("restore", "killed", files[0]))
    replaced = 0
    for kill in range(kills):
        process = program.start("restore", *operands("restore", "killed", files[1]))
        time.sleep(random.uniform(0, 3))
        process.kill()
        process.communicate()
        cluster.exec("CREATE TABLE after (a)", database="killed")
        tables = cluster.query("SELECT group_concat(name) FROM sqlite_master", database="killed")
        rows = cluster.query("SELECT a, count(*) FROM t GROUP BY a", database="killed")
        number = rows[0][0]
        assert rows == [(number, 2000)] and tables == [(f"t,only{number},after",)], (rows, tables)
        replaced += number
        program.run("restore", *operands("restore", "killed", files[0]))
    return replaced


def load_in_spite_of_kills(program, cluster, bank, directory, kills, all_ours):
    """Every row is there once, whoever was killed, and the other clients go on."""
    file = os.path.join(directory, "rows.db")
    # A leader in C takes a hundred rows in a second while others write.
    count = 10000 if all_ours else 2000
    make_rows(file, "CREATE TABLE loaded (a, b); CREATE TABLE last (a)", "loaded SELECT i, randomblob(2000)", count)
    for kill in range(kills):
        acknowledged = bank.acknowledged
        process = program.start("load", DATABASE, file)
        time.sleep(random.uniform(0.1, 1))
        leader = cluster.leader()
        # C 1.11 may crash when its leader is killed now, and then too few servers are left.
        victim = random.choice([process, leader]) if all_ours else process
        victim.kill()
        output, errors = process.communicate(timeout=3 * PATIENCE_S)
        if victim is leader:
            assert process.returncode == 0, f"{output}{errors}"
            leader.start(leader.library)
        else:
            # Also after a load that has ended.
            program.run("load", DATABASE, file)
        rows = cluster.query("SELECT count(*), count(DISTINCT a), sum(a), sum(length(b)) FROM loaded")
        assert rows == [(count, count, count * (count + 1) // 2, count * 2000)], rows
        assert bank.acknowledged > acknowledged, "nobody could write"
        cluster.exec_repeatable("DROP TABLE IF EXISTS loaded")
        cluster.exec_repeatable("DROP TABLE IF EXISTS last")


def main(directory, path, libraries, kills, seed):
    random.seed(int(seed))
    kills = int(kills)
    directory = os.path.join(directory, libraries)
    file = os.path.join(directory, "copies", "copy.db")
    os.makedirs(os.path.dirname(file))
    with Cluster(directory).form(libraries.split(",")) as cluster:
        program = Program(path, cluster)
        restore_everything(program, directory)
        load_rows_without_parents(program, cluster, directory)
        replaced = kill_a_restore(program, cluster, directory, kills)
        prepare(cluster)
        bank = Bank(cluster)
        wait_for("writes", lambda: bank.acknowledged > 10)
        for _ in range(3):
            copy_while_writing(program, bank, file)
        outcomes = [kill_the_leader_while_copying(program, cluster, bank, file) for _ in range(kills)]
        load_in_spite_of_kills(program, cluster, bank, directory, kills, "C" not in libraries)
        bank.close()
        again, whole = (sum(outcome) for outcome in zip(*outcomes))
        print(f"{libraries}: {bank.acknowledged} writes; {kills} leaders killed, {again} copies began again, "
              f"{whole} were completed; {kills} restores killed, {replaced} were completed", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
