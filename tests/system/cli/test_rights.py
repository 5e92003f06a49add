"""A certificate for one database, as an application and its operator use it."""

import json
import re
import shutil
import sqlite3
import sys
from contextlib import closing

import pytest

from logs import whole_lines

CLUSTER = ["-c", "cluster.crt", "-k", "cluster.key"]
SHOP = ["-c", "shop.crt", "-k", "shop.key"]


@pytest.fixture
def start(launch, dqlite):
    """start(address, *options) starts a node with the certificate of the cluster, and returns its log."""
    dqlite("certificate", "cluster")
    return lambda address, *options: launch(*options, address=address).log


@pytest.mark.smoke
def test_one_command_lets_an_application_use_its_database_and_no_other(dqlite, start, work, free_address):
    servers = ["-s", free_address()]
    start(servers[1], *CLUSTER)
    dqlite(*servers, *CLUSTER, "other", "CREATE TABLE t AS SELECT 1 AS a")
    assert "cluster.rights" in dqlite("certificate", "client", "shop", "--database", "shop")
    with closing(sqlite3.connect(work / "app.db")) as file:
        file.execute("CREATE TABLE t AS SELECT 1 AS a")
    dqlite("link", *servers, *SHOP, "--move", "shop", "app.db")
    program = (
        "import sqlite3; sqlite3.connect('app.db').executescript('UPDATE t SET a = 42; CREATE TABLE u(a)')"
    )
    dqlite("run", "--", sys.executable, "-c", program)
    assert dqlite(*servers, *SHOP, "shop", "SELECT a FROM t") == "42\n"
    dqlite("backup", *servers, *SHOP, "shop", "copy.db")
    dqlite("restore", *servers, *SHOP, "--yes", "--to-database=shop", "--from-file=copy.db")
    for right, *command in (
        ("read-only", *servers, *SHOP, "other", "SELECT 1"),
        ("read-only", "link", *servers, *SHOP, "other", "other.db"),
        ("dump", "backup", *servers, *SHOP, "other", "other.db"),
    ):
        assert f"needs the right {right} for the database other" in dqlite(*command, code=1)
    refusal = f"without a limit to databases (code {sqlite3.SQLITE_AUTH}) (at"
    assert refusal in dqlite("status", *servers, *SHOP, code=1)
    dqlite("link", "--move-back", "app.db")
    with closing(sqlite3.connect(work / "app.db")) as file:
        assert file.execute("SELECT a FROM t").fetchall() == [(42,)]


REVOKED = """
import pathlib, sqlite3, time
db = sqlite3.connect("app.db")
db.execute("CREATE TABLE t(a)")
pathlib.Path("cluster.rights").write_text("shop = none")
end = time.monotonic() + 100
try:
    while time.monotonic() < end:
        db.execute("SELECT * FROM t").fetchall()
        time.sleep(0.05)
except sqlite3.Error as error:
    print(error)
"""


def test_a_program_whose_rights_are_revoked_is_not_told_to_retry(dqlite, start, free_address):
    address = free_address()
    start(address, *CLUSTER)
    dqlite("certificate", "client", "shop", "--database", "shop")
    dqlite("link", "-s", address, *SHOP, "shop", "app.db")
    assert "unable to open database file" in dqlite("run", "--", sys.executable, "-c", REVOKED)


def test_a_mount_has_only_the_databases_of_its_certificate(dqlite, start, work, free_address, mount_host):
    address = free_address()
    start(address, *CLUSTER)
    dqlite("-s", address, *CLUSTER, "other", "CREATE TABLE t(a)")
    dqlite("certificate", "client", "shop", "--database", "shop*")
    mount = mount_host.mount(address, "-c", work / "shop.crt", "-k", work / "shop.key")
    mount_host.connect(mount.db / "shop2").exec("CREATE TABLE t(a)")
    assert mount_host.output("ls", mount.db) == "shop2"
    mount_host.refusal("cat", mount.db / "other")
    assert "for the database other" in mount.logged()


def test_the_command_adds_one_line_and_never_changes_the_rights_of_a_name(dqlite, work):
    dqlite("certificate", "cluster")
    rights = work / "cluster.rights"
    dqlite("certificate", "client", "unlisted")
    assert not rights.exists()
    rights.write_text("old=none")
    command = ["certificate", "client", "shop", "--database", "b,a-*", "--rights", "dump"]
    assert json.loads(dqlite(*command, "--json"))["rights_file"] == "cluster.rights"
    dqlite(*command, "--out", "renewed")
    renewal = json.loads(dqlite("certificate", "client", "shop", "--out", "again", "--json"))
    assert (renewal["allow"], renewal["rights_file"]) == ("shop=dump:a-*,b", "cluster.rights")
    for cause, *arguments in (
        ("old=none", "old", "--database", "a"),
        ("old=none", "old"),
        ("shop=dump:a-*,b", "shop", "--rights", "read-only", "--out", "new"),
        ("whole cluster", "new", "--database", "a", "--rights", "admin"),
        ("exists already", "unlisted", "--database", "a"),
    ):
        assert cause in dqlite("certificate", "client", *arguments, code=1)
    assert "%20" in dqlite("certificate", "client", "new", "--database", "a admin", code=2)
    assert rights.read_text() == "old=none\nshop=dump:a-*,b\n"
    assert not [*work.glob("old.*"), *work.glob("new.*")]


def test_allow_takes_spaces_and_databases(dqlite, start, free_address):
    dqlite("certificate", "client", "shop")
    servers = ["-s", free_address()]
    allowed = ["shop =dump", "shop = read-write:shop", "=admin"]
    start(servers[1], *CLUSTER, *(f"--allow={each}" for each in allowed))
    dqlite(*servers, *CLUSTER, "other", "CREATE TABLE t(a)")
    dqlite(*servers, *SHOP, "shop", "CREATE TABLE t(a)")
    dqlite("backup", *servers, *SHOP, "other", "other.db")
    assert "needs the right read-only" in dqlite(*servers, *SHOP, "other", "SELECT 1", code=1)


def test_a_node_says_whose_certificate_it_refuses_until_the_rights_file_allows_it(
    dqlite, start, work, free_address
):
    from cluster import wait_for

    dqlite("certificate", "client", "shop")
    servers = ["-s", free_address()]
    log = start(servers[1], *CLUSTER)
    dqlite(*servers, *CLUSTER, "shop", "CREATE TABLE t(a)")
    assert "gives no rights" in dqlite(*servers, *SHOP, "--timeout=1", "shop", "SELECT 1", code=1)
    wait_for("the warning", lambda: "(DNS names: dqlite, shop)" in whole_lines(log))
    assert whole_lines(log).count("DNS names") == 1
    (work / "cluster.rights").write_text("shop = read-only\n")
    assert dqlite(*servers, *SHOP, "shop", "SELECT 1") == "1\n"


def own_copy(work, name):
    """Copies the certificate or the key of the cluster, as for another machine, and returns the name."""
    shutil.copy((work / name).with_stem("cluster"), work / name)
    return name


def test_status_names_a_changed_file_that_a_node_cannot_use(dqlite, start, work, free_address):
    from cluster import wait_for

    admin = ["-s", free_address(), *CLUSTER]
    start(admin[1], "-c", own_copy(work, "own.crt"), "-k", own_copy(work, "own.key"))
    dqlite(*admin, "shop", "CREATE TABLE t(a)")

    def unusable_file():
        [server] = json.loads(dqlite("status", *admin, "--table", "status", "--json"))
        return server["rows"][0]["unusable_file"]

    (work / "own.rights").write_text("# revoked\nshop = non\n")
    assert "own.rights: line 2: the rights are" in dqlite("status", *admin, code=1)
    (work / "own.rights").write_text("shop = none\n")
    dqlite("status", *admin)
    (work / "own.key").write_text("")
    wait_for("the node to read the key", unusable_file)
    assert "own.key" in dqlite("status", *admin, code=1)
    own_copy(work, "own.key")
    dqlite("status", *admin)


def test_status_fails_while_the_rights_of_the_nodes_differ(dqlite, start, work, free_address):
    from cluster import STEADY_MS, wait_for

    addresses = [free_address() for _ in range(3)]
    admin = ["-s", addresses[0], *CLUSTER]
    options = ["-k", "cluster.key", "--cluster", ",".join(addresses), f"--network-latency={STEADY_MS}ms"]
    logs = [start(address, "-c", "cluster.crt", *options) for address in addresses[:2]]
    logs.append(start(addresses[2], "-c", own_copy(work, "own.crt"), *options, "--allow", "reports=dump"))
    # The shell waits only 10 s for its first contact with a leader.
    wait_for("all nodes", lambda: all("is ready at" in whole_lines(log) for log in logs))
    wait_for("a leader", lambda: all("leader 127." in whole_lines(log) for log in logs))
    dqlite(*admin, "shop", "CREATE TABLE t(a)")

    def problems(code):
        return json.loads(dqlite("status", *admin, "--json", code=code))["problems"]

    [problem] = problems(1)
    assert "different rights with --allow" in problem
    (work / "cluster.rights").write_text("shop = write-pages:shop\nreports = none\n")
    [problem] = problems(1)
    assert "different files of rights" in problem and all(address in problem for address in addresses)
    (work / "own.rights").write_text("# the same\r\nReports=none\r\nshop=write-pages:shop\r\n")
    assert problems(0) == []


def test_status_names_a_file_that_no_node_has_and_a_revocation_without_effect(
    dqlite, start, work, free_address
):
    from cluster import wait_for

    dqlite("certificate", "client", "shop", "--database", "shop")
    servers = ["-s", free_address()]
    status = ["status", *servers, *CLUSTER]
    log = start(servers[1], "-c", own_copy(work, "own.crt"), "-k", "cluster.key")
    dqlite(*servers, *CLUSTER, "shop", "CREATE TABLE t(a)")
    assert "No node has the rights that cluster.rights has" in dqlite(*status)
    assert "gives no rights" in dqlite(*servers, *SHOP, "--timeout=1", "shop", "SELECT 1", code=1)
    assert "own.rights does not exist" in dqlite(*status, code=1)
    own_copy(work, "own.rights")
    assert "rights" not in dqlite(*status)
    (work / "own.rights").write_text("shop = read-only\nsh* = none\n")
    assert "own.rights: line 2 has no effect" in dqlite(*status, code=1)
    wait_for("the warning", lambda: "line 2 has no effect" in whole_lines(log))


def test_the_variable_of_allow_takes_several_names_with_several_databases(
    dqlite, start, free_address, monkeypatch
):
    dqlite("certificate", "client", "shop")
    servers = ["-s", free_address()]
    monkeypatch.setenv("DQLITE_ALLOW", "a=dump:x,y, shop=read-write:shop,shop-*,b=dump")
    start(servers[1], *CLUSTER)
    dqlite(*servers, *SHOP, "shop-eu", "CREATE TABLE t(a)")
    assert "needs the right" in dqlite(*servers, *SHOP, "b", "SELECT 1", code=1)


def test_a_command_works_with_the_right_that_its_refusal_names(dqlite, start, work, free_address):
    dqlite("certificate", "client", "shop", "--database", "shop")
    client = ["-s", free_address(), *SHOP]
    start(client[1], *CLUSTER)
    dqlite(*client, "shop", "CREATE TABLE t AS SELECT 1 AS a")
    dqlite("backup", *client, "shop", "copy.db")
    for command in (
        "database copy shop new",
        "database reset --yes new",
        "load new copy.db",
        "restore --yes --to-database=new --from-file=copy.db",
        "database drop --yes new",
        "link --move new copy.db",
    ):
        (work / "cluster.rights").write_text("shop = read-only:shop")
        refusal = dqlite(*command.split(), *client, code=1)
        [right] = re.findall(r"needs the right (\S+) for the database new", refusal)
        (work / "cluster.rights").write_text(f"shop = read-only:shop {right}:new")
        dqlite(*command.split(), *client)


def test_an_unknown_verb_of_database_never_leads_to_reset(dqlite, free_address):
    servers = ["-s", free_address()]
    for verb in "create", "rename", "delete", "restore":
        for words in [verb, *servers], [*servers, verb], [verb]:
            said = dqlite("database", *words, "shop", code=2)
            assert "--help" in said and "reset" not in said
