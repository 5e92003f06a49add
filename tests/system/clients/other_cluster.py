"""other_cluster.py WORK PREFIX ADDRESS: the cluster of clients is recovered, and then replaced by another one."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

from hosted import CClient, Library, PageClient

from cluster import wait_for
from harness.served import Server

WORK, PREFIX, ADDRESS = Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3]
PROGRAM, LIBRARY = PREFIX / "bin/dqlite", Library(PREFIX / "lib")
PATIENCE_MS = 60_000
WRITE, READ = "INSERT INTO t VALUES (1)", "SELECT count(*) FROM t"
CREATE = "CREATE TABLE t (n)"
OTHER = "belongs to another cluster"
PLACES = {WORK / "one": ["app"], WORK / "all": ["--all"]}


def dqlite(*arguments: object, code: int = 0) -> str:
    ended = subprocess.run([PROGRAM, *arguments], capture_output=True, text=True, check=False)
    assert ended.returncode == code, ended
    return ended.stdout + ended.stderr


def found() -> Server:
    shutil.rmtree(WORK / "node", ignore_errors=True)
    server = Server(PROGRAM, WORK / "node", ADDRESS, [])
    server.start()
    return server


def create_table() -> None:
    """The first write gives a server that is alone its id."""
    dqlite("-s", ADDRESS, "app", CREATE)
    wait_for("the id", linked_id)


def linked_id() -> str:
    dqlite("link", "-s", ADDRESS, "app", WORK / "link")
    return (WORK / "link").read_text().partition("&_cluster=")[2][:32]


def recorded_id(place: Path) -> str | None:
    listed = subprocess.run([PROGRAM, "backup", "list", "--json", place], capture_output=True, check=False)
    return next(iter(json.loads(listed.stdout).get("databases", [])), {}).get("cluster_id")


def back_up(cluster_id: str) -> None:
    for place, what in PLACES.items():
        backup = subprocess.Popen([PROGRAM, "backup", "-s", ADDRESS, *what, "--continuous", place])
        wait_for(f"the id in {place}", lambda place=place: recorded_id(place) == cluster_id)
        backup.terminate()
        backup.wait()


def named(parameter: str) -> str:
    return PageClient(ADDRESS, PATIENCE_MS, more=f"&{parameter}").run(READ)


node = found()
create_table()
first = linked_id()
back_up(first)
clients = LIBRARY.clients(ADDRESS, PATIENCE_MS)
assert [client.run(WRITE) for client in clients] == ["ok", "ok"]
readers = [CClient(LIBRARY.c, ADDRESS, 2000).reader(), PageClient(ADDRESS, 2000, more="&max_age=0")]
wait_for("the readers", lambda: all(reader.run(READ) == "ok" for reader in readers))
shell = subprocess.Popen(
    [PROGRAM, "-s", ADDRESS, "app"], stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True, bufsize=1
)
print(f"{WRITE};", file=shell.stdin)
wait_for("the shell", lambda: dqlite("-s", ADDRESS, "app", READ) == "3\n")

server_id = dqlite("-s", ADDRESS, "app", "SELECT id_text FROM dqlite_status").strip()
node.stop()
dqlite("recover", "--from", node.directory, "--yes", "--server", f"{server_id}@{ADDRESS}")
node.start()
assert [client.run(WRITE) for client in clients] == ["ok", "ok"]
assert named(f"cluster={first}") == "ok"
recovered = linked_id()
assert recovered != first
back_up(recovered)
shutil.copy(WORK / "link", WORK / "former")

node.kill()
node = found()
assert all(client.run(CREATE) != "ok" for client in clients)
create_table()
for client in clients + readers:
    assert client.run(READ) != "ok", vars(client)
assert all(client.run(WRITE) != "ok" for client in clients)
assert OTHER in clients[0].run(WRITE)
assert OTHER in shell.communicate(f"{WRITE};\n")[1]
assert "ok" not in [named(f"{name}={recovered}") for name in ("cluster", "_cluster")]
assert OTHER in dqlite("link", "-s", ADDRESS, "-p", f"cluster={first}", "app", WORK / "link", code=1)
assert OTHER in dqlite("link", "--move-back", WORK / "former", "--yes", code=1)
for place, what in PLACES.items():
    assert OTHER in dqlite("backup", "-s", ADDRESS, *what, "--continuous", place, code=1)
    assert recorded_id(place) == recovered
assert dqlite("-s", ADDRESS, "app", READ) == "0\n"
assert named(f"_cluster={linked_id()}") == "ok"
dqlite("link", "-s", ADDRESS, "-p", "cluster=any", "app", WORK / "link")
assert "cluster=" not in (WORK / "link").read_text()
node.kill()
