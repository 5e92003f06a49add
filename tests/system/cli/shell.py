"""The SQL shell of the program `dqlite`: shell.py PROGRAM ADDRESS ours|C. The node must run."""

import json
import os
import pty
import re
import select
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import termios
import time

PROGRAM, ADDRESS, LIBRARY = sys.argv[1:]
SHELL = [PROGRAM, "-s", ADDRESS, "test"]
PATIENCE_S = 20 * int(os.environ.get("CHECK_PATIENCE") or 1)


def run(*arguments, typed="", code=0, program=SHELL, folder=None):
    command = [*program, *arguments]
    done = subprocess.run(command, input=typed, capture_output=True, text=True, timeout=PATIENCE_S,
                          cwd=folder)
    assert done.returncode == code, f"{arguments} {typed}: {done}"
    return done.stderr if code else done.stdout


def rows_look_as_in_go():
    run("CREATE TABLE numbers (id INTEGER PRIMARY KEY, name TEXT, size REAL, raw BLOB)")
    run("INSERT INTO numbers VALUES (1, 'one', 1.5, x'01ff'), (2, NULL, 1e300, NULL), (3, 'it''s', -2, x'')")
    run("CREATE TABLE declared (a BOOLEAN, b DATETIME, c DATE, d TIMESTAMP)")
    run("""INSERT INTO declared VALUES (1, '2020-01-02 03:04:05.120', '2020-01-02', 1577934245),
        (0, '2020-01-02T03:04', NULL, -1), (1, '2020-01-02 03:04:05+02:00', NULL, 951825600)""")
    for command in ["SELECT * FROM numbers", "SELECT * FROM declared", "SELECT 1e6, 999999.5, -1234567.5, 1e-5",
                    "PRAGMA user_version = 3", "SELECT 1; SELECT 2", "", ".leader", ".cluster", f".describe {ADDRESS}"]:
        expected = run(command, program=["dqlite", "-s", ADDRESS, "test"])
        assert run(command) == expected, f"{command}: {run(command)}, not {expected}"


def the_shell_of_debian_reads_the_tables_about_the_node():
    sql = "SELECT address, state, library FROM dqlite_status JOIN dqlite_servers USING (address)"
    assert run(sql, program=["dqlite", "-s", ADDRESS, "test"]) == f"{ADDRESS}|leader|Rust\n"


def sessions_of_go_dqlite_have_the_same_answers():
    session = f"""CREATE TABLE model (key TEXT, value TEXT, UNIQUE(key));
INSERT INTO model (key, value) VALUES ('my-key', 'my-value');
SELECT * FROM model;
.weight {ADDRESS} 3
.describe {ADDRESS}
.cluster
.leader
"""
    expected = run(typed=session, program=["dqlite", "-s", ADDRESS, "go"]).replace("dqlite> ", "")
    answers = run(typed=session, program=[PROGRAM, "-s", ADDRESS, "ours"])
    assert "my-key|my-value" in answers and answers == expected, f"{answers}, not {expected}"


def scripts_end_at_the_first_error():
    script = """-- A comment; with a semicolon.
        CREATE TRIGGER copy AFTER INSERT ON numbers BEGIN SELECT 1; SELECT 2; END;
        BEGIN;
        INSERT INTO numbers(id)
            VALUES (4);
        COMMIT;
        SELECT count(*) FROM numbers"""
    assert run(typed=script) == "4\n"
    error = run(typed="BEGIN; DELETE FROM numbers; SELECT * FROM missing; COMMIT;", code=1)
    assert error.startswith("Error: line 1: no such table: missing\nThe open transaction was rolled"), error
    assert run("SELECT count(*) FROM numbers") == "4\n", "the transaction was rolled back"
    assert "no transaction is active" in run("COMMIT", code=1)
    assert f"For the command, write: {PROGRAM.rsplit('/')[-1]} remove" in run(
        "7", program=[PROGRAM, "-s", ADDRESS, "remove"], code=1)
    assert "the addresses of the cluster are missing" in run("test", program=[PROGRAM], code=2)


def rows_can_be_read_by_programs():
    rows = json.loads(run("--format", "json", "SELECT id, name FROM numbers"))
    assert rows[2] == {"id": 3, "name": "it's"}, rows
    copy = sqlite3.connect(":memory:")
    copy.executescript(run(".dump"))
    sql = "SELECT id, name, quote(size), quote(raw) FROM numbers"
    copied = "".join("|".join("<nil>" if value is None else str(value) for value in row) + "\n"
                     for row in copy.execute(sql))
    assert copied == run(sql), copied


def texts_keep_their_bytes():
    run(typed="""CREATE TABLE texts (id INTEGER PRIMARY KEY, a DATETIME);
        INSERT INTO texts VALUES (1, 'a\r\nb'), (2, CAST(x'610062' AS TEXT)), (3, CAST(x'ff' AS TEXT)),
            (4, ''), (5, x'00ff'), (6, NULL), (7, 0.1), (8, 7)""")
    sql = "SELECT id, typeof(a), hex(a) FROM texts"
    rows = run(sql)
    assert rows.startswith("1|text|610D0A62\n2|text|610062\n3|text|FF\n4|text|\n5|blob|00FF\n6|null|\n"), rows
    dump = run(".dump texts")
    copy = sqlite3.connect(":memory:")
    copy.executescript(dump)
    copied = "".join("|".join(map(str, row)) + "\n" for row in copy.execute(sql))
    assert copied == rows, copied
    assert run(typed=f"DROP TABLE texts; {dump} {sql}") == rows
    wide = [PROGRAM, "-s", ADDRESS, "wide"]
    run(typed="""BEGIN; PRAGMA encoding = 'UTF-16le'; CREATE TABLE texts (a); INSERT INTO texts VALUES ('aé');
        COMMIT""", program=wide)
    assert "VALUES('aé');" in run(".dump", program=wide)


def dumps_with_foreign_keys_can_be_loaded():
    run(typed="""CREATE TABLE child (parent REFERENCES parent); CREATE TABLE parent (id INTEGER PRIMARY KEY);
        INSERT INTO parent VALUES (1); INSERT INTO child VALUES (1);""")
    loaded = [PROGRAM, "-s", ADDRESS, "loaded"]
    assert run(typed=run(".dump") + "SELECT * FROM child", program=loaded) == "1\n"
    script = "INSERT INTO child VALUES (2); PRAGMA foreign_keys = ON; INSERT INTO child VALUES (3);"
    assert "FOREIGN KEY constraint failed" in run(typed=script, program=loaded, code=1)
    assert "FOREIGN KEY" in run(typed=f"PRAGMA foreign_keys = OFF; {script}", program=loaded, code=1)
    assert run("SELECT * FROM child", program=loaded) == "1\n2\n"


def files_are_imported_as_by_sqlite3():
    with tempfile.TemporaryDirectory() as folder:
        with open(f"{folder}/two words.csv", "w") as file:
            file.write('id,note\n1,"a ""quote"", and\na line"\n2,\n')
            file.writelines(f"{number},é\n" for number in range(3, 12_001))
        script = ".import 'two words.csv' %s\nSELECT count(*), max(length(note)), typeof(id) FROM %s;"
        run(typed="CREATE TABLE known (id INTEGER PRIMARY KEY, note);")
        new = run(typed=script % ("new", "new"), folder=folder)
        assert new == "12000|21|text\n", new
        known = run(typed=script.replace("import", "import --csv --skip 1") % ("known", "known"), folder=folder)
        assert known == "12000|21|integer\n", known
        assert run("SELECT note = '', id FROM new WHERE id = '2'") == "1|2\n"
        with open(f"{folder}/wrong.csv", "w") as file:
            file.write("12001,\n5,again\n12002\n12003,a,b\nfive,\n")
        error = run(typed=".import wrong.csv known", code=1, folder=folder)
        for text in ["wrong.csv:2: not imported: UNIQUE", "wrong.csv:3: 1 values for 2 columns",
                     "wrong.csv:4: not imported: 3 values", "wrong.csv:5: not imported: datatype", "Error: line 1: 3 rows of wrong.csv"]:
            assert text in error, error
        assert run("SELECT id, note FROM known WHERE id > 12000") == "12001|\n12002|<nil>\n"
        run(typed="BEGIN;\n.import --skip 3 wrong.csv other\nROLLBACK;", folder=folder)
        assert "other" not in run(".tables")
        assert "use: .import" in run(".import wrong.csv", code=1)
        # What the shell writes as CSV comes back: NULL is an empty text then, as in sqlite3.
        assert run("--format", "csv", "SELECT '', NULL, 'a,b'") == '"",,"a,b"\n'


def a_copy_replaces_all_files_of_an_older_one():
    with tempfile.TemporaryDirectory() as folder:
        older = sqlite3.connect(f"{folder}/older")
        older.executescript("PRAGMA journal_mode = WAL; CREATE TABLE stale (a);")
        for suffix in ["", "-wal"]:
            shutil.copy(f"{folder}/older{suffix}", f"{folder}/test{suffix}")
        older.close()
        run(f".dump {ADDRESS} test", folder=folder)
        names = {"older", "test"} | ({"test-wal"} if LIBRARY == "C" else set())
        assert set(os.listdir(folder)) == names, os.listdir(folder)
        assert os.stat(f"{folder}/test").st_mode & 0o777 == 0o600
        copy = sqlite3.connect(f"{folder}/test")
        assert copy.execute("SELECT count(*) FROM numbers").fetchone() == (4,)


def a_script_whose_output_is_closed_fails():
    reader, writer = os.pipe()
    os.close(reader)
    script = "INSERT INTO numbers(id) VALUES (5); SELECT 1; DELETE FROM numbers;"
    done = subprocess.run(SHELL, input=script, stdout=writer, stderr=subprocess.PIPE, text=True,
                          timeout=PATIENCE_S)
    os.close(writer)
    committed = "The input is committed up to a statement in line 1. To go on, leave that part out.\n"
    assert (done.returncode, done.stderr) == (1, committed), done
    assert run("SELECT count(*) FROM numbers") == "5\n"


def a_benchmark_leaves_nothing_behind():
    bench = [PROGRAM, "bench", "-s", ADDRESS, "test", "--seconds", "1"]
    measured = json.loads(run("--json", program=bench))
    assert all(measured[work]["per_second"] > 0 for work in ["writes", "reads"]), measured
    assert "dqlite_bench" not in run(".tables")
    run("CREATE TABLE dqlite_bench (a)")
    assert "DROP TABLE dqlite_bench" in run(program=bench, code=1)
    run("DROP TABLE dqlite_bench")


def servers_can_be_added_and_removed():
    run(".add 7 127.0.0.1:1")
    assert "7|127.0.0.1:1|spare" in run(".cluster").splitlines()
    assert "is not voter, stand-by or spare" in run(".assign 7 leader", code=1)
    run(".remove 7")
    assert "|127.0.0.1:1|" not in run(".cluster")
    assert "no node has the id or address 7" in run(".remove 7", code=1)


class Terminal:
    """The shell in a terminal of its own."""

    def __init__(self, database="test", folder="."):
        self.process, self.screen = pty.fork()
        if self.process == 0:
            os.chdir(folder)
            os.execve(PROGRAM, [*SHELL[:-1], database], {**os.environ, "TERM": "xterm"})
        self.seen = ""

    def expect(self, text):
        """Waits until the text appears, and forgets everything before its end."""
        deadline = time.monotonic() + PATIENCE_S
        while text not in self.seen:
            left = deadline - time.monotonic()
            assert left > 0 and select.select([self.screen], [], [], left)[0], f"no {text!r} in {self.seen!r}"
            self.seen += os.read(self.screen, 65536).decode(errors="replace")
        self.seen = self.seen.split(text, 1)[1]

    def type(self, text):
        os.write(self.screen, text.encode())

    def wait_until_it_executes(self):
        """While the shell reads a line, Ctrl-C is a key like others."""
        deadline = time.monotonic() + PATIENCE_S
        while not termios.tcgetattr(self.screen)[3] & termios.ISIG:
            assert time.monotonic() < deadline, "the shell executes nothing"
            time.sleep(0.01)


def a_terminal_has_lines_history_and_interrupts():
    run(typed="""CREATE TABLE long (a);
        WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n WHERE x < 50000)
            INSERT INTO long SELECT printf('%0100d', x) FROM n;""")
    terminal, prompt = Terminal(), f"test@{ADDRESS}> "
    terminal.expect(prompt)
    terminal.type("SELECT 6 *\r")
    terminal.expect("   ...> ")
    terminal.type("7 AS answer;\r")
    terminal.expect("| 42     |")
    terminal.expect(prompt)
    endless = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT"
    # C executes a statement without rows to its end, and serves nobody meanwhile.
    terminal.type(f"{endless} {'count(*)' if LIBRARY == 'ours' else 'x'} FROM n;\r")
    terminal.wait_until_it_executes()
    terminal.type("\x03")
    terminal.expect("Error: interrupted\r\n")
    terminal.expect(prompt)
    terminal.type("\x1b[A\x1b[A\r")
    terminal.expect("| 42     |")
    terminal.expect(prompt)
    terminal.type("sel\tname fr\tnumb\t where id = 1;\r")
    terminal.expect("| one  |")
    terminal.expect(prompt)
    terminal.type("BEGIN;\r")
    terminal.expect(f"test@{ADDRESS}*> ")
    terminal.type(".dump long\r")
    terminal.expect("INSERT INTO")
    terminal.type("\x03")
    terminal.expect("Error: interrupted. The transaction was rolled back\r\n")
    terminal.expect(prompt)
    terminal.type("quit\r")
    _, status = os.waitpid(terminal.process, 0)
    assert status == 0, status
    with open(os.path.expanduser("~/.dqlite_history")) as history:
        assert "AS answer" in history.read()


def a_terminal_commits_nothing_of_a_transaction_that_was_ended():
    run("CREATE TABLE ended (a)")
    terminal = Terminal()
    terminal.type("BEGIN; INSERT INTO ended VALUES (1);\r")
    terminal.expect(f"test@{ADDRESS}*> ")
    writer = subprocess.Popen([*SHELL, "INSERT INTO ended VALUES (0)"], stderr=subprocess.DEVNULL)
    deadline = time.monotonic() + PATIENCE_S
    while not (blocker := run("SELECT transaction_id FROM dqlite_blockers").strip()):
        assert time.monotonic() < deadline, "there is no blocker"
        time.sleep(0.2)
    run("end-transaction", "-s", ADDRESS, blocker, program=[PROGRAM])
    writer.wait()
    for statement in "INSERT INTO ended VALUES (2)", "INSERT INTO ended VALUES (3)", "COMMIT":
        terminal.type(f"{statement};\r")
        terminal.expect("Error: ")
        terminal.expect("> ")
    terminal.type("quit\r")
    os.waitpid(terminal.process, 0)
    assert run("SELECT count(*) FROM ended WHERE a > 0") == "0\n"


def sessions_of_the_manual_look_as_they_stand_there():
    with open("docs/guide/shell.md") as page:
        blocks = re.findall("^```(text|csv)\n(.*?)^```$", page.read(), re.M | re.S)
    with tempfile.TemporaryDirectory() as folder:
        with open(f"{folder}/towns.csv", "w") as towns:
            towns.write(next(text for language, text in blocks if language == "csv"))
        terminal = Terminal("app", folder)
        is_typed = False
        sessions = "".join(text for language, text in blocks if language == "text")
        for line in sessions.replace("127.0.0.1:9301", ADDRESS).splitlines():
            if prompt := re.match(r"app@[0-9.:]*\*?> |   \.\.\.> ", line):
                # The editor begins with it. Each key draws the prompt again.
                terminal.expect("\x1b[?2004h")
                terminal.expect(prompt[0])
                line, is_typed = line[prompt.end():], True
            if is_typed:
                terminal.type(line + "\r")
                is_typed = not line.endswith(";") and not line.startswith(".")
            elif line.startswith("^C"):
                terminal.wait_until_it_executes()
                terminal.type("\x03")
                terminal.expect(line)
            else:
                terminal.expect(f"{line}\r\n")
        terminal.expect(f"app@{ADDRESS}> ")
        terminal.type("\x04")
        assert os.waitpid(terminal.process, 0)[1] == 0


rows_look_as_in_go()
sessions_of_go_dqlite_have_the_same_answers()
scripts_end_at_the_first_error()
rows_can_be_read_by_programs()
texts_keep_their_bytes()
dumps_with_foreign_keys_can_be_loaded()
files_are_imported_as_by_sqlite3()
a_copy_replaces_all_files_of_an_older_one()
a_script_whose_output_is_closed_fails()
a_benchmark_leaves_nothing_behind()
servers_can_be_added_and_removed()
a_terminal_has_lines_history_and_interrupts()
# C executes the endless statement to its end.
if LIBRARY == "ours":
    sessions_of_the_manual_look_as_they_stand_there()
    the_shell_of_debian_reads_the_tables_about_the_node()
    a_terminal_commits_nothing_of_a_transaction_that_was_ended()
