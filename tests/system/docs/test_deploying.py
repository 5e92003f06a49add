"""The commands of docs/guide/deploy-by-hand.md and docs/guide/link-files.md that move a site in, with TLS and the least rights."""

import os
import re

from harness import ROOT


def commands(page, pattern):
    """The command lines of a page that begin with the pattern, for this user and below the working directory."""
    text, _, _ = (ROOT / page).read_text().partition("\n## Containers\n")
    lines = re.findall(rf"(?m)^ *(?:sudo (?:-u \S+ )?)?((?:{pattern}) .*)", text)
    assert lines, f"{page} has no {pattern}"
    return re.sub(r" -[go] \S+", "", "\n".join(lines)).replace("/etc/", "etc/")


def test_a_site_and_its_backup_get_only_the_rights_that_they_need(run, launch, stage, work, free_address):
    address = free_address()

    def shell(text):
        path = f"{stage.program.parent}:{os.environ['PATH']}"
        return run("sh", "-euc", text, cwd=work, env={"ALL": address, "PATH": path})

    def files(name):
        return f"-c etc/dqlite/{name}.crt -k etc/dqlite/{name}.key"

    shell(commands("docs/guide/deploy-by-hand.md", "dqlite certificate|install -[Dg]"))
    launch(*files("cluster").split(), address=address)
    shell("sqlite3 db.sqlite3 'CREATE TABLE orders AS SELECT 20 AS n'")
    shell(commands("docs/guide/link-files.md", "dqlite link .* --move"))
    shell("dqlite run -- sqlite3 db.sqlite3 'INSERT INTO orders VALUES (22)'")
    shell(f"dqlite backup -s $ALL {files('backup')} shop copy.db")
    assert "42" in shell("sqlite3 copy.db 'SELECT sum(n) FROM orders'").splitlines()
    for name, database in ("shop", "other"), ("backup", "shop"):
        assert "does not permit" in shell(f"! dqlite -s $ALL {files(name)} {database} 'CREATE TABLE t (a)'")
