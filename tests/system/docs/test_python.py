"""The programs of docs/guide/python.md as they stand there."""

import re

import pytest

from harness.manual import blocks

PAGE = "docs/guide/python.md"
PACKAGES = "sqlalchemy-dqlite==0.8.0", "sqlalchemy==2.0.59", "alembic==1.20.1"
LIBRARY = """
    CREATE TABLE author (id INTEGER PRIMARY KEY, name TEXT, age INTEGER);
    CREATE TABLE book (author INTEGER REFERENCES author ON DELETE CASCADE);
    INSERT INTO author VALUES (1, 'Ada', 36); INSERT INTO book VALUES (1), (1)"""
MIGRATION = """
from alembic import op

revision = "1"
down_revision = None


def upgrade():
    with op.batch_alter_table("author") as table:
        table.drop_column("age")
"""


@pytest.fixture
def python(python_with, clients_python):
    return python_with(*PACKAGES, python=clients_python)


def program(heading, address):
    return blocks(heading, PAGE)["python"].replace("127.0.0.1:9301", address)


def test_sqlalchemy_begins_with_foreign_keys(python, run, serve, work):
    (work / "example.py").write_text(program("SQLAlchemy", serve(1).servers))
    assert run(python, work / "example.py") == "1\n"


@pytest.mark.parametrize(("setting", "books"), [("OFF", 2), ("ON", 0), (None, 2)])
def test_a_batch_migration_loses_child_rows_only_if_it_turns_foreign_keys_on(python, run, serve, work, setting, books):
    cluster = serve(1)
    cluster.exec(LIBRARY, "app")
    run(python, "-m", "alembic", "init", "migrations", cwd=work)
    settings = work / "alembic.ini"
    url = f"sqlalchemy.url = dqlite://{cluster.servers}/app"
    settings.write_text(re.sub(r"(?m)^sqlalchemy\.url = .*", url, settings.read_text()))
    environment = work / "migrations/env.py"
    code = program("Alembic", cluster.servers).replace(" = OFF", f" = {setting}" if setting else "")
    environment.write_text(code + environment.read_text())
    (work / "migrations/versions/first.py").write_text(MIGRATION)
    upgrade = python, "-m", "alembic", "upgrade", "head"
    if setting:
        run(*upgrade, cwd=work)
        assert cluster.query("SELECT * FROM author, alembic_version", "app") == [(1, "Ada", "1")]
    else:
        assert "PRAGMA foreign_keys=OFF" in run("sh", "-c", '! "$@"', "sh", *upgrade, cwd=work)
        assert cluster.query("SELECT * FROM author", "app") == [(1, "Ada", 36)]
    assert cluster.query("SELECT count(*) FROM book", "app") == [(books,)]


def test_tls(python, run, stage, work, launch):
    """The example for TLS reads a database with a read-only client certificate."""
    files = "-c", "cluster.crt", "-k", "cluster.key"
    run(stage.program, "certificate", "cluster", cwd=work)
    run(stage.program, "certificate", "client", "reports", "--rights", "read-only", cwd=work)
    address = launch(*files, "--allow", "reports=read-only").address
    run(stage.program, "-s", address, *files, "app", LIBRARY, cwd=work)
    (work / "example.py").write_text(program("TLS", address))
    assert run(python, "example.py", cwd=work).splitlines()[-1] == "2"
