"""The commands of docs/guide/deploy-by-hand.md, docs/guide/deploy.md and docs/guide/link-files.md, with TLS."""

import os
import re

from harness import ROOT
from harness.manual import blocks
from harness.production import PLAYBOOK


def commands(page, pattern):
    """The command lines of a page that begin with the pattern, for this user and below the working directory."""
    text = (ROOT / page).read_text()
    lines = re.findall(rf"(?m)^ *(?:sudo (?:-u \S+ )?)?((?:{pattern}) .*)", text)
    assert lines, f"{page} has no {pattern}"
    return re.sub(r" -[go] \S+", "", "\n".join(lines)).replace("/etc/", "etc/")


def test_a_site_and_its_backup_get_only_the_rights_that_they_need(run, launch, stage, work, free_address):
    address = free_address()

    def shell(text):
        path = f"{stage.program.parent}:{os.environ['PATH']}"
        home = {"HOME": str(work), "XDG_CONFIG_HOME": str(work / ".config")}
        return run("sh", "-euc", text, cwd=work, env={"ALL": address, "PATH": path, **home})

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

    # The workstation's commands have no options.
    def here(text):
        return re.sub(r"10\.0\.0\.\d:9001", address, text)

    (work / "dqlite-certs").symlink_to(work)
    (work / ".config/dqlite").mkdir(parents=True)
    settings = blocks("Run commands without options", "docs/guide/deploy-by-hand.md")["ini"]
    (work / ".config/dqlite/client.env").write_text(here(settings))
    output = shell(here(blocks("Step 5: Create and check the cluster", "docs/guide/deploy-by-hand.md")["sh"]))
    assert f"Leader: {address}" in output and "failure domain" in output


def test_the_inventory_of_the_guide_is_a_part_of_the_example():
    def lines(text):
        return [line for line in re.sub(r" *#.*", "", text).splitlines() if line]

    example = iter(lines((ROOT / "packaging/ansible/inventory.example.yml").read_text()))
    for line in lines(blocks("Write the inventory", "docs/guide/deploy.md")["yaml"]):
        # The search consumes the iterator, so the order must be the same too.
        assert line in example


def test_a_machine_is_replaced_with_the_command_that_the_tests_of_the_role_run():
    assert commands("docs/guide/replace-a-machine.md", "ansible-playbook") == PLAYBOOK
