"""Lists of databases are whole, also while a new leader applies its log or a mount is reloaded."""

import json

import pytest

from cluster import PATIENCE_S, Work, wait_for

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
def test_database_list_is_complete_after_a_crash(dqlite, server, certificate):
    crash(server)
    listed = json.loads(dqlite("database", "list", *reaching(server, certificate), "--json"))
    assert [database["name"] for database in listed["databases"]] == NAMES


def test_a_mount_lists_all_its_databases_after_a_crash(mount_host, server, work):
    mount = mount_host.mount(*reaching(server, ["-c", work / "shop.crt", "-k", work / "shop.key"])[1:])
    crash(server)
    assert mount_host.output("ls", mount.directory / ".snapshots").split() == NAMES


def test_a_backup_of_all_finds_all_its_databases_after_a_crash(dqlite, server, work):
    crash(server)
    dqlite("backup", *reaching(server, SHOP), "--all", "all")
    assert json.loads((work / "all/databases").read_text()) == NAMES


def test_a_failover_fails_no_listing(mount_host, serve, work):
    cluster = serve(3)
    cluster.exec("CREATE TABLE t (a)", "app")
    mount = mount_host.mount(cluster.servers, f"--timeout={PATIENCE_S}s")
    lister = """
        import os, sys
        while not os.path.exists("stop"):
            assert os.listdir(sys.argv[1]) == ["app"]
            open("listed", "w").close()"""
    listing = Work(lambda: mount_host.python(lister, mount.db))
    for _ in range(5):
        (work / "listed").unlink(missing_ok=True)
        wait_for("a listing", lambda: (work / "listed").exists() or listing.error)
        cluster.leader().restart()
    (work / "stop").touch()
    listing.finish()


def test_a_listing_goes_on_at_its_name_after_another_one_is_dropped(mount_host, serve):
    """A second handle knows only the offset, as the next worker does."""
    cluster = serve(1)
    for name in "abcde":
        cluster.exec("CREATE TABLE t (a)", name)
    mount = mount_host.mount(cluster.servers, "--allow-remove=*")
    source = """
        import ctypes, os, sys
        libc = ctypes.CDLL(None)
        libc.opendir.restype = libc.readdir64.restype = ctypes.c_void_p
        libc.telldir.restype = ctypes.c_long
        first, second = (ctypes.c_void_p(libc.opendir(sys.argv[1].encode())) for _ in range(2))
        def read(handle):
            entry = libc.readdir64(handle)
            return entry and ctypes.string_at(entry + 19).decode()
        seen = [read(first) for _ in range(4)]
        os.unlink(f"{sys.argv[1]}/{seen[2]}")
        libc.seekdir(second, ctypes.c_long(libc.telldir(first)))
        print(*sorted(seen + list(iter(lambda: read(second), None))))"""
    assert mount_host.python(source, mount.db) == ". .. a b c d e"
