"""`dqlite add` takes back a member that a recovery has left out."""

import json

from cluster import wait_for


def test_a_former_member_is_added_although_it_knows_none_of_the_addresses(serve, dqlite, free_address):
    cluster = serve(3)
    cluster.allow_elections()

    def know_their_cluster():
        servers = json.loads(dqlite("status", "-s", cluster.servers, "--wait", 20, "--json"))["servers"]
        return all(server["cluster_id"] for server in servers)

    wait_for("the cluster id", know_their_cluster, pause_s=0.2)
    survivor, returned, _ = cluster.members
    for member in cluster.members:
        member.kill()
    survivor.address = free_address()
    dqlite("recover", "--yes", "--from", survivor.directory, "--server", f"{survivor.id}@{survivor.address}")
    survivor.start()
    cluster.exec("CREATE TABLE later AS SELECT 42", "app")
    returned.start()

    dqlite("add", "-s", survivor.address, returned.id, returned.address, "--role", "stand-by")
    assert returned.address in cluster.roles()
    assert dqlite("-s", returned.address, "--max-age", "any", "app", "SELECT * FROM later").strip() == "42"
