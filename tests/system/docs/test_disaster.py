"""The commands of docs/guide/restore.md as they stand there, after the loss of a cluster with TLS."""

import os
import shutil

import pytest

from harness.manual import blocks

TLS = ["-c", "cluster.crt", "-k", "cluster.key"]


@pytest.mark.smoke
def test_all_machines_are_lost(dqlite, launch, mount_host, run, stage, work, free_address):
    address = free_address()

    (work / "config/dqlite").mkdir(parents=True)
    client = f"DQLITE_SERVERS={address}\nDQLITE_CERT={work}/cluster.crt\nDQLITE_KEY={work}/cluster.key\n"
    (work / "config/dqlite/client.env").write_text(client)

    def shell(commands):
        settings = {
            "ALL": address,
            "BACKUP": "old",
            "NEW_BACKUP": "new",
            "DQLITE_ENCRYPTION_KEY": "backup-key.txt",
        }
        settings |= {
            "XDG_CONFIG_HOME": str(work / "config"),
            "PATH": f"{stage.program.parent}:{os.environ['PATH']}",
        }
        return run("sh", "-euc", commands, cwd=work, env=settings)

    def follow(heading):
        commands = blocks(heading, "docs/guide/restore.md")["sh"]
        return shell(commands.replace("10.0.0.1:9001,10.0.0.2:9001,10.0.0.3:9001", address))

    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "backup", "--rights", "dump", "--database", "*")
    dqlite("certificate", "client", "shop", "--database", "shop")
    run("age-keygen", "-o", work / "backup-key.txt")
    node = launch(*TLS, address=address)
    dqlite("database", "limit", "-s", address, *TLS, "shop", "1MB")
    shell("dqlite link -s $ALL -c shop.crt -k shop.key shop db.sqlite3")
    shell("dqlite run -- sqlite3 db.sqlite3 'CREATE TABLE orders AS SELECT 42 AS n'")
    shell("dqlite backup -s $ALL -c backup.crt -k backup.key --all $BACKUP --encryption-key backup-key.txt")
    node.kill()
    shutil.rmtree(node.directory)
    launch(*TLS, address=address)
    dqlite("database", "list", "-s", address, *TLS)

    follow("1. Start an empty cluster")
    assert "Restored 2 databases" in follow("2. Restore all databases")
    assert "1.0 MB" in dqlite("database", "list", "-s", address, *TLS)
    shell("! dqlite run -- sqlite3 db.sqlite3 'SELECT * FROM orders'")
    assert "orders" in follow("3. Reconnect the applications").splitlines()
    mount = mount_host.mount(address, "-c", work / "shop.crt", "-k", work / "shop.key")
    assert (
        mount_host.output("sqlite3", mount.directory / "db/shop", "UPDATE orders SET n = n + 1 RETURNING n")
        == "43"
    )
    assert "Sound" in follow("4. Start a new backup")
