"""The commands of docs/guide/shell.md, as they stand there. tests/system/cli/shell.py types its sessions."""

import os

from harness.manual import blocks

AUTHORS = """
    CREATE TABLE authors (id INTEGER PRIMARY KEY, name TEXT, born INTEGER);
    INSERT INTO authors (name, born) VALUES ('Ada', 1815), ('Grace', 1906)"""


def test_sql_comes_from_an_argument_or_from_standard_input(run, serve, stage, work):
    cluster = serve(1)
    cluster.exec(AUTHORS, "app")
    (work / "schema.sql").write_text("CREATE TABLE more (a);\n")
    (work / "commands.sh").write_text(blocks("Scripts", "docs/guide/shell.md")["sh"])
    settings = {"DQLITE_SERVERS": cluster.servers, "PATH": f"{stage.program.parent}:{os.environ['PATH']}"}
    assert run("sh", "-eu", "commands.sh", cwd=work, env=settings) == "Grace\n"
    assert (work / "authors.csv").read_text().splitlines() == ["1,Ada,1815", "2,Grace,1906"]
    assert cluster.query("SELECT count(*) FROM more", "app") == [(0,)]
