"""A new leader shows its status before it has applied its log. Lists of its databases must be whole anyway."""

import json

import pytest

from cluster import PATIENCE_S

CLUSTER = ["-c", "cluster.crt", "-k", "cluster.key"]
SHOP = ["-c", "shop.crt", "-k", "shop.key"]
NAMES = ["shop1", "shop2"]


@pytest.fixture
def server(dqlite, launch):
    """A node whose second database is at the end of a long log."""
    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "shop", "--database", "shop*")
    server = launch(*CLUSTER, "--snapshot-threshold=100000")
    filling = "UPDATE t SET a = randomblob(1000000);" * 100
    dqlite(*reaching(server, CLUSTER), "shop1", f"CREATE TABLE t AS SELECT 1 AS a; {filling}")
    dqlite(*reaching(server, CLUSTER), "shop2", "CREATE TABLE t (a)")
    return server


def reaching(server, certificate):
    return ["-s", server.address, f"--timeout={PATIENCE_S}s", *certificate]


def crash(server):
    server.kill()
    server.launch()


@pytest.mark.parametrize("certificate", [CLUSTER, SHOP], ids=["all rights", "limited"])
def test_the_command(dqlite, server, certificate):
    crash(server)
    listed = json.loads(dqlite("database", "list", *reaching(server, certificate), "--json"))
    assert [database["name"] for database in listed["databases"]] == NAMES


def test_a_mount(mount_host, server, work):
    mount = mount_host.mount(*reaching(server, ["-c", work / "shop.crt", "-k", work / "shop.key"])[1:])
    crash(server)
    assert mount_host.output("ls", mount.directory / ".snapshots").split() == NAMES


def test_a_backup_of_all(dqlite, server, work):
    crash(server)
    dqlite("backup", *reaching(server, SHOP), "--all", "all")
    assert json.loads((work / "all/databases").read_text()) == NAMES
