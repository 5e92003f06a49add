"""Locks, modes, threads and interfaces of SQLite on a database of a cluster, below `dqlite run` or on a mount."""

import os
import resource
import sqlite3
import subprocess
import threading
import unittest

from linked import MOUNTED, SERVERS, link, on_the_wire

PATIENCE_S = 120


class Transactions(unittest.TestCase):
    def setUp(self):
        self.name = link()
        self.db = self.connect()
        self.db.executescript("CREATE TABLE t(a); INSERT INTO t VALUES (0)")

    def connect(self, name=None, timeout=0):
        db = sqlite3.connect(name or self.name, timeout, isolation_level=None, check_same_thread=False)
        self.addCleanup(db.close)
        return db

    def value(self, sql, db=None):
        return (db or self.db).execute(sql).fetchall()[0][0]

    def assert_fails(self, code, db, sql):
        with self.assertRaises(sqlite3.Error) as caught:
            db.execute(sql)
        self.assertEqual(caught.exception.sqlite_errorname, code)

    def test_locks_are_those_of_a_wal_file(self):
        local = self.connect(f"{self.name}.local")
        local.executescript("PRAGMA journal_mode=WAL; CREATE TABLE t(a); INSERT INTO t VALUES (0)")
        for first, second in (local, self.connect(f"{self.name}.local")), (self.db, self.connect()):
            # A mount cannot choose the extended code.
            outdated = "SQLITE_BUSY" if MOUNTED and first is self.db else "SQLITE_BUSY_SNAPSHOT"
            first.execute("BEGIN IMMEDIATE")
            self.assert_fails("SQLITE_BUSY", second, "BEGIN IMMEDIATE")
            first.execute("UPDATE t SET a = 1")
            second.execute("BEGIN")
            self.assertEqual(self.value("SELECT a FROM t", second), 0)
            first.execute("COMMIT")
            self.assertEqual(self.value("SELECT a FROM t", second), 0)
            self.assert_fails(outdated, second, "UPDATE t SET a = 2")
            second.execute("ROLLBACK")
            self.assertEqual(self.value("UPDATE t SET a = a + 1 RETURNING a", second), 2)

    def test_a_commit_succeeds_after_the_rollback_of_pages_that_were_written_twice(self):
        self.db.executescript("""
            PRAGMA cache_size = 2;
            BEGIN; UPDATE t SET a = 1; SAVEPOINT s;
            WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n LIMIT 300)
                INSERT INTO t SELECT zeroblob(3000) FROM n;
            UPDATE t SET a = randomblob(3000) WHERE rowid > 100;
            ROLLBACK TO s; COMMIT""")
        self.assertEqual(on_the_wire(self.name, "SELECT group_concat(a) FROM t"), "1")

    def test_a_commit_is_stored_although_sqlite_has_left_out_its_checksums(self):
        """SQLite before 3.50.2 does so after it has rolled back frames that it had overwritten."""
        self.db.executescript("""
            PRAGMA cache_size = 4; CREATE TABLE u(k INTEGER PRIMARY KEY, v);
            BEGIN;
            WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n LIMIT 20)
                INSERT INTO u SELECT k, randomblob(3000) FROM n;
            SAVEPOINT s;
            INSERT INTO u SELECT k + 100, v FROM u; INSERT INTO u SELECT k + 200, v FROM u WHERE k > 100;
            UPDATE u SET v = randomblob(3001) WHERE k BETWEEN 105 AND 115; SELECT count(v || '') FROM u;
            ROLLBACK TO s; INSERT INTO u VALUES (2000, 'kept'); COMMIT""")
        self.assertEqual(on_the_wire(self.name, "SELECT count(*) FROM u"), "21")

    def test_a_writer_that_gives_up_keeps_no_lock(self):
        self.db.execute("BEGIN IMMEDIATE")
        self.assert_fails("SQLITE_BUSY", self.connect(timeout=0.05), "DELETE FROM t")
        self.db.execute("ROLLBACK")
        self.connect().execute("DELETE FROM t")

    def test_threads_and_children_lose_no_update(self):
        def count(db):
            for _ in range(25):
                db.execute("UPDATE t SET a = a + 1")

        inherited, children = self.connect(timeout=PATIENCE_S), []
        self.value("SELECT a FROM t", inherited)
        for _ in range(2):
            if not (child := os.fork()):
                try:
                    count(inherited)
                finally:
                    os._exit(0)
            children.append(child)
        threads = [threading.Thread(target=count, args=[self.connect(timeout=PATIENCE_S)]) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        for child in children:
            os.waitpid(child, 0)
        self.assertEqual(
            (self.value("SELECT a FROM t"), on_the_wire(self.name, "SELECT a FROM t")), (150, "150")
        )

    def test_the_modes_stay_and_other_settings_are_harmless(self):
        answers = {"journal_mode=DELETE": "wal", "journal_mode=off": "wal", "journal_mode=WAL": "wal"}
        answers |= {"locking_mode=NORMAL": "normal", "mmap_size=1000000": 0, "journal_size_limit=0": 0}
        answers |= {f"wal_checkpoint({mode})": 0 for mode in ("PASSIVE", "FULL", "RESTART", "TRUNCATE")}
        answers |= {"wal_autocheckpoint=1": 1}
        if MOUNTED:
            # SQLite answers by itself. Its next statement finds the database in WAL mode again.
            modes = ("delete", "truncate", "persist", "memory", "off")
            answers |= {f"journal_mode={mode}": mode for mode in modes}
            answers |= {"journal_mode=DELETE": "delete", "mmap_size=1000000": 1000000}
        for count, (pragma, answer) in enumerate(answers.items(), start=1):
            for db in self.connect(), self.db:
                self.assertEqual(self.value(f"PRAGMA {pragma}", db), answer, pragma)
                db.execute("UPDATE t SET a = a + 1")
                self.assertEqual(self.value("PRAGMA journal_mode", db), "wal", pragma)
            self.assertEqual(self.value("SELECT a FROM t", self.connect()), 2 * count, pragma)
        self.connect().executescript("PRAGMA page_size=8192; PRAGMA synchronous=OFF; VACUUM")
        self.assertEqual(self.value("PRAGMA page_size"), 4096)

    def test_data_version_changes_only_with_commits_of_others(self):
        before = self.value("PRAGMA data_version")
        self.db.execute("UPDATE t SET a = 1")
        self.assertEqual(self.value("PRAGMA data_version"), before)
        on_the_wire(self.name, "UPDATE t SET a = 2")
        self.assertNotEqual(self.value("PRAGMA data_version"), before)

    def test_a_new_database_takes_an_encoding(self):
        db = self.connect(name := link())
        db.executescript("PRAGMA encoding='UTF-16le'; CREATE TABLE u AS SELECT 'ä' AS a")
        self.assertEqual(self.value("SELECT hex(a) FROM u", self.connect(name)), "E400")

    def test_backups_blobs_and_copies(self):
        self.db.execute("INSERT INTO t(rowid, a) VALUES (9, zeroblob(50000))")
        with self.db.blobopen("t", "a", 9) as blob:
            blob.seek(30000)
            blob.write(b"inside")
        local, other, image = (
            self.connect(":memory:"),
            self.connect(link()),
            self.connect(f"{self.name}.copy"),
        )
        self.db.backup(local, pages=3)
        local.backup(other, pages=3)
        self.db.execute(f"VACUUM INTO '{self.name}.copy'")
        for db in local, other, image:
            self.assertEqual(self.value("SELECT substr(a, 30001, 6) FROM t WHERE rowid = 9", db), b"inside")
        self.assertEqual(len(self.db.serialize()), 4096 * self.value("PRAGMA page_count"))
        local = self.connect(":memory:")
        local.executescript("PRAGMA page_size=1024; CREATE TABLE u(a)")
        self.assertRaisesRegex(sqlite3.OperationalError, "readonly", local.backup, other)

    def test_one_transaction_writes_to_local_files_and_clusters(self):
        far = link()
        self.db.executescript(f"""
            ATTACH '{far}' AS far; ATTACH '{far}.local' AS near; CREATE TEMP TABLE passing AS SELECT 5 AS a;
            BEGIN; CREATE TABLE far.u AS SELECT * FROM passing; CREATE TABLE near.u AS SELECT * FROM far.u;
            UPDATE t SET a = 5; COMMIT""")
        self.assertEqual(
            (on_the_wire(far, "SELECT a FROM u"), on_the_wire(self.name, "SELECT a FROM t")), ("5", "5")
        )
        self.assertEqual(self.value("SELECT a FROM u", self.connect(f"{far}.local")), 5)

    def test_commits_beside_an_open_cursor_do_not_add_up_in_memory(self):
        db = self.connect(link(more="&cache_size=1MiB"))
        db.executescript("PRAGMA cache_size=10; CREATE TABLE u(a); INSERT INTO u VALUES (1), (2), (3), (4)")
        cursor = db.execute("SELECT rowid FROM u")
        for number in range(100):
            if number == 20:
                before_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            db.execute("UPDATE u SET a = randomblob(250000) WHERE rowid = ?", [1 + number % 2])
        self.assertLess(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kib, 10_000)
        self.assertEqual(self.value("PRAGMA integrity_check", db), "ok")
        self.assertEqual(cursor.fetchall(), [(1,), (2,), (3,), (4,)])

    def test_a_connection_notices_another_schema_with_the_same_cookie(self):
        self.assertEqual(self.value("PRAGMA schema_version"), 1)
        on_the_wire(self.name, "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT")
        on_the_wire(self.name, "CREATE TABLE u(b); PRAGMA schema_version = 1")
        self.assertEqual(on_the_wire(self.name, "PRAGMA schema_version"), "1")
        self.assertRaisesRegex(
            sqlite3.OperationalError, "no such table", self.db.execute, "INSERT INTO t VALUES (1)"
        )
        self.db.execute("CREATE TABLE v(c)")
        self.assertEqual(on_the_wire(self.name, "PRAGMA schema_version"), "2")
        on_the_wire(self.name, "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT")
        self.assertEqual(self.value("SELECT count(*) FROM sqlite_schema"), 0)
        self.db.execute("CREATE TABLE w AS SELECT 3 AS d")
        self.assertEqual(on_the_wire(self.name, "SELECT d FROM w"), "3")

    def test_a_connection_follows_a_copy_over_its_database_a_reset_and_a_drop(self):
        def manage(*arguments):
            subprocess.run([os.environ["DQLITE"], "database", *arguments, "-s", SERVERS, "--yes"], check=True)

        on_the_wire(f"{self.name}-other", "CREATE TABLE u(b); CREATE TABLE t(a); INSERT INTO t VALUES (7)")
        reader = self.connect()
        for verb in "reset", "drop":
            manage("copy", f"{self.name}-other", self.name)
            self.assertEqual(self.value("SELECT a FROM t"), 7)
            reader.execute("BEGIN")
            self.assertEqual(self.value("SELECT count(*) FROM u", reader), 0)
            manage(verb, self.name)
            try:
                self.assertEqual(self.value("SELECT a FROM t", reader), 7)
            except sqlite3.OperationalError as error:
                self.assertEqual((verb, str(error)), ("drop", "disk I/O error"))
            reader.rollback()
            self.assertRaisesRegex(sqlite3.OperationalError, "no such table", self.db.execute, "SELECT a FROM t")
            self.db.execute("CREATE TABLE t AS SELECT 3 AS a")
            self.assertEqual(on_the_wire(self.name, "SELECT a FROM t"), "3")
            self.assertEqual(self.value("PRAGMA integrity_check", reader), "ok")


unittest.main()
