"""Client commands take their cluster from client.env, unless they are told of one."""

import subprocess

import pytest

from cluster import PATIENCE_S

ADMIN = ["-c", "cluster.crt", "-k", "cluster.key"]


@pytest.fixture
def client_env(work):
    (work / "config/dqlite").mkdir(parents=True)
    return work / "config/dqlite/client.env"


@pytest.fixture
def encrypted(dqlite, launch):
    dqlite("certificate", "cluster")
    address = launch(*ADMIN).address
    dqlite("status", "-s", address, *ADMIN, "--wait", PATIENCE_S)
    return address


@pytest.mark.smoke
def test_the_file_supplies_all_three_values_or_none(encrypted, dqlite, client_env, work, monkeypatch):
    text = f'# production\r\nDQLITE_SERVERS="{encrypted}"\r\nexport DQLITE_CERT=../../cluster.crt # ours\r\n'
    text += f"DQLITE_KEY='{work}/cluster.key'\r\n"
    for encoding in "utf-8", "utf-8-sig", "utf-16":
        client_env.write_bytes(text.encode(encoding))
        assert f"Leader: {encrypted}" in dqlite("status")
    assert dqlite("shop", "CREATE TABLE t (a); SELECT 1") == "1\n"
    assert dqlite("--", "database", "SELECT 2") == "2\n"
    dqlite("backup", "--all", "backup")
    assert "write: dqlite status" in dqlite("stauts", code=2)
    origin = f"the cluster is {encrypted}, from {client_env}"
    assert origin not in dqlite("database", "list")
    assert origin in dqlite("database", "reset", "shop", code=1)
    assert origin in dqlite("restore", "--from-backup=backup", "--at=now", "--all", "--yes")
    assert origin in dqlite("database", "drop", "shop", "--yes")

    # From here on, reading the file would fail.
    client_env.write_text("DQLITE_SERVERS: nonsense\n")
    assert f"{client_env}: line 1: expected NAME=VALUE" in dqlite("status", code=2)
    assert "not a command" not in dqlite("shop", "SELECT 1", code=2)
    assert "the node encrypts" in dqlite("status", "-s", encrypted, code=1)
    assert "--servers" in dqlite("status", *ADMIN, code=2)
    dqlite("backup", "verify", "backup")
    dqlite("restore", "--from-backup=backup/shop", "--at=now", "--to-file=one.db")
    dqlite("certificate", "client", "app")
    dqlite("status", "--help")
    assert "DQLITE_KEY" not in dqlite("run", "--", "env")
    for command in ["link", "shop", "link.db"], ["mount", "."], ["run", "--lock=shop", "true"]:
        assert "--servers" in dqlite(*command, code=2)
    assert "client.env" not in dqlite("serve", code=2) + dqlite("check", "missing", code=2)
    monkeypatch.setenv("DQLITE_KEY", "cluster.key")
    assert "client.env" not in dqlite("status", code=2)


def test_a_name_selects_its_own_file_and_no_other(encrypted, dqlite, client_env, monkeypatch):
    text = f"DQLITE_SERVERS={encrypted}\nDQLITE_CERT=../../cluster.crt\nDQLITE_KEY=../../cluster.key\n"
    staging = client_env.with_name("staging.env")
    staging.write_text(text)
    client_env.write_text(text)
    assert "no cluster has the name stagign" in dqlite("status", "-C", "stagign", code=2)
    client_env.write_text("nonsense")
    assert dqlite("-C", "staging", "shop", "CREATE TABLE t (a); SELECT 1") == "1\n"
    assert f"from {staging}" in dqlite("database", "drop", "-C", "staging", "shop", "--yes")
    assert "cannot be used with" in dqlite("status", "-C", "staging", "-s", encrypted, code=2)
    assert "operator's key" in dqlite("link", "-C", "staging", "shop", "link.db", code=2)

    # What is typed wins over a variable, in both directions.
    monkeypatch.setenv("DQLITE_CLUSTER_NAME", "staging")
    assert f"Leader: {encrypted}" in dqlite("status")
    assert "the node encrypts" in dqlite("status", "-s", encrypted, code=1)
    monkeypatch.setenv("DQLITE_SERVERS", "nonsense")
    monkeypatch.setenv("DQLITE_CERT", "missing")
    assert f"Leader: {encrypted}" in dqlite("status", "-C", "staging")


def test_mistakes_in_the_file_are_named(dqlite, client_env):
    for text, problem in {
        "DQLITE_SERVER=127.0.0.1:1": "DQLITE_SERVER has no effect",
        "DQLITE_SERVERS=localhost": "expected HOST:PORT",
        "DQLITE_SERVERS=127.0.0.1:1\nDQLITE_CERT=a.crt": "TLS needs both",
    }.items():
        client_env.write_text(text)
        assert problem in dqlite("status", code=2)


def test_only_status_and_describe_use_the_settings_of_a_node(encrypted, stage, work, small_disks, client_env):
    (work / "default").mkdir()
    # systemd accepts these lines, although a shell would not. It starts the node in the root directory.
    (work / "default/dqlite").write_text(
        f'; the nodes\nDQLITE_CLUSTER="{encrypted},\n  {encrypted}"\nNOTE=it\'s ours\nno assignment\n'
        f"DQLITE_CERT = {work}/cluster.crt\nDQLITE_KEY={work.relative_to('/')}/cluster.key\n"
    )

    def on_node(*arguments):
        script = 'mount --bind default /etc/default && exec "$@"'
        command = [*small_disks, "sh", "-c", script, "sh", stage.program, *arguments]
        variables = {"XDG_CONFIG_HOME": str(work / "config"), "PATH": "/usr/bin:/bin"}
        return subprocess.run(command, cwd=work, env=variables, capture_output=True, check=False).returncode

    assert [on_node("status"), on_node("describe", encrypted)] == [0, 0]
    assert [on_node("database", "list"), on_node("shop", "SELECT 1"), on_node("remove", encrypted)] == [
        2,
        2,
        2,
    ]
    client_env.write_text(f"DQLITE_SERVERS={encrypted}\n")
    assert on_node("status") == 1
