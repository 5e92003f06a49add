"""The cluster of clients is recovered, and then replaced by another one."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from in_process_clients import CClient, Library, PageClient

from cluster import wait_for

PATIENCE_MS = 60_000
WRITE, READ = "INSERT INTO t VALUES (1)", "SELECT count(*) FROM t"
CREATE = "CREATE TABLE t (n)"
OTHER = "belongs to another cluster"


def recorded_id(program: Path, place: Path) -> str | None:
    listed = subprocess.run([program, "backup", "list", "--json", place], capture_output=True, check=False)
    return next(iter(json.loads(listed.stdout).get("databases", [])), {}).get("cluster_id")


@pytest.mark.inside
def test_clients_links_and_backups_keep_to_their_cluster(serve, stage, work, dqlite):
    node = serve(1).members[0]
    address = node.address
    library = Library(stage.lib)
    places = {work / "one": ["app"], work / "all": ["--all"]}

    def create_table() -> None:
        """The first write gives a server that is alone its id."""
        dqlite("-s", address, "app", CREATE)
        wait_for("the id", linked_id)

    def linked_id() -> str:
        dqlite("link", "-s", address, "app", work / "link")
        return (work / "link").read_text().partition("&_cluster=")[2][:32]

    def back_up(cluster_id: str) -> None:
        for place, what in places.items():
            backup = subprocess.Popen([stage.program, "backup", "-s", address, *what, "--continuous", place])
            wait_for(
                f"the id in {place}", lambda place=place: recorded_id(stage.program, place) == cluster_id
            )
            backup.terminate()
            backup.wait()

    def named(parameter: str) -> str:
        return PageClient(address, PATIENCE_MS, more=f"&{parameter}").run(READ)

    create_table()
    first = linked_id()
    back_up(first)
    clients = library.clients(address, PATIENCE_MS)
    assert [client.run(WRITE) for client in clients] == ["ok", "ok"]
    readers = [CClient(library.c, address, 2000).reader(), PageClient(address, 2000, more="&max_age=0")]
    wait_for("the readers", lambda: all(reader.run(READ) == "ok" for reader in readers))
    shell = subprocess.Popen(
        [stage.program, "-s", address, "app"],
        stdin=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        bufsize=1,
    )
    print(f"{WRITE};", file=shell.stdin)
    wait_for("the shell", lambda: dqlite("-s", address, "app", READ) == "3\n")

    server_id = dqlite("-s", address, "app", "SELECT id_text FROM dqlite_status").strip()
    node.stop()
    dqlite("recover", "--from", node.directory, "--yes", "--server", f"{server_id}@{address}")
    node.start()
    assert [client.run(WRITE) for client in clients] == ["ok", "ok"]
    assert named(f"cluster={first}") == "ok"
    recovered = linked_id()
    assert recovered != first
    back_up(recovered)
    shutil.copy(work / "link", work / "former")

    node.kill()
    shutil.rmtree(node.directory)
    node.start()
    assert all(client.run(CREATE) != "ok" for client in clients)
    create_table()
    for client in clients + readers:
        assert client.run(READ) != "ok", vars(client)
    assert all(client.run(WRITE) != "ok" for client in clients)
    assert OTHER in clients[0].run(WRITE)
    assert OTHER in shell.communicate(f"{WRITE};\n")[1]
    assert "ok" not in [named(f"{name}={recovered}") for name in ("cluster", "_cluster")]
    assert OTHER in dqlite("link", "-s", address, "-p", f"cluster={first}", "app", work / "link", code=1)
    assert OTHER in dqlite("link", "--move-back", work / "former", "--yes", code=1)
    for place, what in places.items():
        assert OTHER in dqlite("backup", "-s", address, *what, "--continuous", place, code=1)
        assert recorded_id(stage.program, place) == recovered
    assert dqlite("-s", address, "app", READ) == "0\n"
    assert named(f"_cluster={linked_id()}") == "ok"
    dqlite("link", "-s", address, "-p", "cluster=any", "app", work / "link")
    assert "cluster=" not in (work / "link").read_text()
