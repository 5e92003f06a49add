"""`backup --all` with a certificate for some of the databases."""

import subprocess

from cluster import PATIENCE_S, wait_for

CLUSTER = ["-c", "cluster.crt", "-k", "cluster.key"]


def test_a_limited_certificate_is_told_only_of_its_own_databases(dqlite, launch, stage, work):
    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "shop", "--database", "shop*", "--rights", "dump")
    servers = ["-s", launch(*CLUSTER).address]
    dqlite(*servers, *CLUSTER, "shop1", "CREATE TABLE t(a)")
    command = ["backup", *servers, "-c", "shop.crt", "-k", "shop.key", "--all", "--continuous", "all"]
    backup = subprocess.Popen([stage.program, *command], cwd=work, stdout=subprocess.PIPE, text=True)
    wait_for("the first copy", lambda: list(work.glob("all/shop1/copy-*")))
    for name in ("secret", "shop2"):
        dqlite(*servers, *CLUSTER, name, "CREATE TABLE t(a)")
    backup.terminate()
    assert "secret" not in backup.communicate(timeout=PATIENCE_S)[0]
    assert (work / "all/databases").read_text() == '["shop1","shop2"]\n'
    dqlite("backup", "verify", "all")
