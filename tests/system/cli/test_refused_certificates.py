"""A refused certificate names its cause first and once, however many servers refuse it."""

import subprocess
from pathlib import Path

import pytest

TLS = Path(__file__).parents[2] / "node" / "tls"
CLUSTER = ["-c", TLS / "cluster.crt", "-k", TLS / "cluster.key"]
COMMANDS = [
    ["app", "SELECT 1"],
    ["--max-age=any", "app", "SELECT 1"],
    ["status"],
    ["remove", "2"],
    ["database", "list"],
    ["backup", "app", "app.db"],
    ["link", "app", "link.db"],
]


@pytest.mark.parametrize(
    ("certificates", "cause"),
    [
        ([], "the node encrypts its connections"),
        (["next"], "the node's certificate does not belong to this cluster"),
        (["next", "cluster"], "the node refuses the certificate of this side, which it does not know"),
        (["expired", "cluster"], "the node refuses the certificate of this side, which has expired"),
        (["client", "cluster"], "the node gives no rights to the certificate of this side"),
    ],
    ids=["none", "other_cluster", "unknown", "expired", "no_rights"],
)
def test_the_cause_comes_first_and_once(stage, dqlite, work, launch, certificates, cause):
    addresses = [launch(*CLUSTER).address for _ in range(2)]
    for address in addresses:
        dqlite("-s", address, *CLUSTER, "app", "SELECT 1")
    options = ["-s", ",".join(addresses), "--timeout=3"]
    if certificates:
        (work / "own.crt").write_text("".join((TLS / f"{name}.crt").read_text() for name in certificates))
        options += ["-c", "own.crt", "-k", TLS / f"{certificates[0]}.key"]
    running = [
        subprocess.Popen([stage.program, *command, *options], cwd=work, stderr=subprocess.PIPE, text=True)
        for command in COMMANDS
    ]
    for process in running:
        text = process.communicate()[1]
        before, _, after = text.partition(cause)
        assert process.returncode != 0
        assert before in ("dqlite: ", "Error: ", 'dqlite: database "app": '), (process.args, text)
        assert cause not in after
        assert "leader" not in after
        if "no rights" in cause:
            assert "copy cluster.rights" in after and "Check " not in after, text
        assert all(after.count(address) == 1 for address in addresses), text


def test_a_missing_right_is_named_once(dqlite, launch):
    address = launch(*CLUSTER, "--allow=client=read-only:other").address
    client = ["-c", TLS / "client-chain.crt", "-k", TLS / "client.key"]
    assert dqlite("link", "-s", address, *client, "app", "link.db", code=1).count("needs the right") == 1
