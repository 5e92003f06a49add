"""`dqlite certificate`, judged by OpenSSL, by go-dqlite and by a node."""

import json
import os
import ssl
import subprocess
import time
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path

import pytest

from cluster import Client, text, tls_context, wait_for, word
from harness import PATIENCE
from harness.processes import succeeds

DAY_S = 86400
# The request with which a server introduces itself to another one.
CONNECT = 11
GO_SHELLS = [Path("/usr/bin/dqlite-go"), Path("/usr/bin/dqlite")]


def files(name):
    return ["-c", f"{name}.crt", "-k", f"{name}.key"]


def days_left(made):
    return round((datetime.fromisoformat(json.loads(made)["expires"]).timestamp() - time.time()) / DAY_S)


@pytest.fixture
def verifies(work):
    def verify(authority, name, purpose):
        options = ["-x509_strict", "-purpose", purpose, "-CAfile", work / f"{authority}.crt"]
        return succeeds("openssl", "verify", *options, work / f"{name}.crt")

    return verify


@pytest.fixture
def node(launch, dqlite):
    """node(*options) starts a node with the files of the cluster, and returns the option that names it."""

    def start(*options):
        address = launch(*files("cluster"), *options).address
        dqlite("-s", address, *files("cluster"), "app", "CREATE TABLE t AS SELECT 42 AS a")
        return ["-s", address]

    return start


def test_openssl_accepts_them_and_a_client_is_no_server(dqlite, run, work, verifies):
    assert days_left(dqlite("certificate", "cluster", "--name", "10.0.0.1,DB.example", "--json")) == 3650
    assert days_left(dqlite("certificate", "client", "reports", "--json")) == 365
    assert days_left(dqlite("certificate", "client", "long", "--valid-for", "9999", "--json")) == 3650
    assert verifies("cluster", "cluster", "sslserver") and verifies("cluster", "cluster", "sslclient")
    assert verifies("cluster", "reports", "sslclient") and not verifies("cluster", "reports", "sslserver")
    for name, names in (
        ("cluster", "IP Address:10.0.0.1, DNS:db.example"),
        ("reports", "DNS:db.example, DNS:reports"),
    ):
        assert names in run(
            "openssl", "x509", "-in", work / f"{name}.crt", "-noout", "-ext", "subjectAltName"
        )
        public = run("openssl", "x509", "-in", work / f"{name}.crt", "-noout", "-pubkey")
        assert run("openssl", "pkey", "-in", work / f"{name}.key", "-pubout") == public


def test_keys_are_private_and_no_file_is_replaced(dqlite, stage, work):
    subprocess.run([stage.program, "certificate", "cluster"], cwd=work, umask=0, check=True)
    assert [(work / f"cluster.{kind}").stat().st_mode & 0o777 for kind in ("key", "crt")] == [0o600, 0o644]
    (work / "half.crt").write_text("mine")
    (work / "link.key").symlink_to("elsewhere")

    def content():
        return {path: path.exists() and path.read_bytes() for path in work.iterdir()}

    before = content()
    for arguments, code, cause in [
        (["cluster"], 1, "cluster.key exists already"),
        (["cluster", "--out", "half"], 1, "half.crt exists already"),
        (["cluster", "--out", "half.crt"], 1, "half.crt exists already"),
        (["client", "app", "--out", "cluster.key"], 1, "cluster.key exists already"),
        (["cluster", "--out", "link"], 1, "link.key exists already"),
        (["cluster", "--out", "none/new"], 1, "cannot write none/new.key"),
        (["cluster", "--out", "."], 1, "the name of the files"),
        (["cluster", "--out", "ssl.key/"], 1, "the name of the files"),
        (["cluster", "--out", "new", "--name", "10.0.0.1"], 1, "needs a DNS name"),
        (["cluster", "--out", "new", "--valid-for", "0"], 2, "at least 1s"),
        (["client", "cluster"], 1, "cluster.key exists already"),
        (["client", "DQLITE"], 1, "a name of the cluster itself"),
        (["client", "../app"], 2, "expected a DNS name"),
        (["client", "*.app"], 2, "expected a DNS name"),
        (["client", "app", "--rights", "all"], 2, "read-only or dump"),
        (["client", "app", *files("none")], 1, "there is no none.crt"),
        (["client", "app", "-c", "half.crt"], 1, "no certificate in this file"),
    ]:
        assert cause in dqlite("certificate", *arguments, code=code)
    assert content() == before


def test_only_a_valid_authority_signs(dqlite):
    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "app")
    assert "CA:TRUE" in dqlite("certificate", "client", "other", *files("app"), code=1)
    assert "not the key of a certificate" in dqlite("certificate", "client", "other", "-k", "app.key", code=1)
    made = json.loads(dqlite("certificate", "cluster", "--out", "old", "--valid-for", "1s", "--json"))
    while time.time() < datetime.fromisoformat(made["expires"]).timestamp():
        time.sleep(0.05)
    assert "has expired" in dqlite("certificate", "client", "other", *files("old"), code=1)


@pytest.mark.parametrize("key", ["rsa:2048", "ed25519", "ec -pkeyopt ec_paramgen_curve:P-384"])
def test_a_cluster_certificate_of_openssl_signs_too(dqlite, run, work, verifies, key):
    def make(name, subject):
        outputs = ["-nodes", "-keyout", f"{name}.key", "-out", f"{name}.crt"]
        usage = ["-addext", "keyUsage=critical,keyCertSign,digitalSignature"]
        run(
            "openssl",
            "req",
            "-x509",
            "-newkey",
            *key.split(),
            *outputs,
            *usage,
            "-utf8",
            "-subj",
            subject,
            cwd=work,
        )

    make("cluster", "/C=DE/O=Müller/CN=app/emailAddress=a@example.com")
    dqlite("certificate", "client", "app")
    assert verifies("cluster", "app", "sslclient")
    make("twice", "/DC=com/DC=example")
    assert "repeated or unusual" in dqlite("certificate", "client", "other", *files("twice"), code=1)


@pytest.mark.smoke
def test_a_node_grants_the_printed_rights(dqlite, node):
    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "stranger")
    allowed = [
        dqlite("certificate", "client", name, "--rights", name).split()[-2:]
        for name in ("dump", "read-only", "read-write", "admin")
    ]
    servers = node(*(word for option in allowed for word in option))
    statements = ["SELECT a FROM t", "UPDATE t SET a = 42", "PRAGMA writable_schema = ON"]
    for count, name in enumerate(["dump", "read-only", "read-write", "admin"]):
        dqlite("backup", *servers, *files(name), "app", "copy.db")
        for number, sql in enumerate(statements):
            dqlite(*servers, *files(name), "app", sql, code=0 if number < count else 1)
    dqlite(*servers, *files("stranger"), "--timeout=1", "app", "SELECT 1", code=1)


def test_the_shell_of_go_dqlite_connects_with_both_kinds(dqlite, node):
    if not (shell := next(filter(os.path.exists, GO_SHELLS), None)):
        pytest.skip("Debian's go-dqlite is not installed (make deps)")
    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "app")
    servers = node("--allow", "app=read-write")
    for name in "cluster", "app":
        assert dqlite(*servers, *files(name), "app", "SELECT a FROM t", program=shell) == "42\n"


def test_a_new_client_works_before_and_after_the_cluster_changes_its_certificate(
    dqlite, node, work, verifies
):
    dqlite("certificate", "cluster")
    dqlite("certificate", "cluster", "--out", "next")
    old, new = ((work / f"{name}.crt").read_text() for name in ("cluster", "next"))
    (work / "cluster.crt").write_text(old + new)
    dqlite("certificate", "client", "app", "-k", "next.key")
    assert verifies("next", "app", "sslclient") and verifies("cluster", "app", "sslclient")
    servers = node("--allow", "app=read-only")
    assert dqlite(*servers, *files("app"), "app", "SELECT a FROM t") == "42\n"
    for kind in "key", "crt":
        (work / f"cluster.{kind}").write_text((work / f"next.{kind}").read_text())
    connect = ["openssl", "s_client", "-connect", servers[1], "-cert", "app.crt", "-key", "app.key"]

    def shows_new():
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
        return new in subprocess.run(connect, cwd=work, check=False, **options).stdout

    wait_for("the new certificate", shows_new)
    assert dqlite(*servers, *files("app"), "app", "SELECT a FROM t") == "42\n"


def is_closed(client):
    """Whether the node has closed a connection, which sends nothing for this."""
    client.socket.settimeout(0.05)
    try:
        return not client.socket.recv(1)
    except TimeoutError:
        return False
    except OSError:
        return True


@pytest.fixture
def connect(work):
    """connect(address, name) opens a connection with the certificate of this name."""
    with ExitStack() as stack:

        def open_one(address, name):
            tls = tls_context(work / f"{name}.crt", work / f"{name}.key")
            # OpenSSL would try only the first of two authorities with the same name.
            tls.verify_mode = ssl.CERT_NONE
            client = stack.enter_context(Client(address, tls=tls))
            client.leader()
            return client

        yield open_one


def test_a_connection_ends_with_the_trust_in_its_certificate(dqlite, node, work, connect, free_address):
    dqlite("certificate", "cluster")
    dqlite("certificate", "cluster", "--out", "old")
    own, old = ((work / f"{name}.crt").read_text() for name in ("cluster", "old"))
    (work / "cluster.crt").write_text(own + old)
    dqlite("certificate", "client", "kept")
    dqlite("certificate", "client", "stolen", "-k", "old.key")
    _, address = node("--allow", "kept=read-write,stolen=read-write")
    admin, kept, old_admin, stolen, old_server = (
        connect(address, name) for name in ("cluster", "kept", "old", "stolen", "old")
    )
    old_server.send(CONNECT, word(7) + text(free_address()))
    stolen.open("app")
    stolen.exec("BEGIN; DELETE FROM t")
    time.sleep(1)
    assert not any(map(is_closed, [old_admin, stolen, old_server]))
    (work / "cluster.crt").write_text(own)
    for client in old_admin, stolen, old_server:
        wait_for("the end of a connection", lambda client=client: is_closed(client))
    assert admin.leader()
    kept.open("app")
    kept.exec("UPDATE t SET a = a + 1")
    assert kept.query("SELECT a FROM t") == [(43,)]


def test_a_connection_ends_when_its_certificate_expires(dqlite, node, connect):
    dqlite("certificate", "cluster")
    _, address = node("--allow", "app=read-only")
    made = dqlite("certificate", "client", "app", f"--valid-for={2 * PATIENCE}s", "--json")
    client = connect(address, "app")
    wait_for("the end of the connection", lambda: is_closed(client))
    assert time.time() >= datetime.fromisoformat(json.loads(made)["expires"]).timestamp()
