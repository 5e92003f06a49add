"""The unchanged Compose files under Docker."""

import pytest

from harness.guest import ADMIN, NODES, OPENER, Ledger

pytestmark = pytest.mark.campaign

CLUSTER = "/share/docker-compose -f /share/containers/compose.yaml"
PROGRAM = "/share/docker-compose -f /share/containers/compose-mount.yaml"
SHELL = f"{CLUSTER} exec -T node1 dqlite app"


@pytest.fixture
def guest(boot):
    guest = boot("docker-compose")
    guest("sh /share/install.sh new")
    guest("sh /share/images.sh")
    guest.tell("the images are built")
    return guest


def test_three_nodes_keep_their_data(guest):
    guest(f"{CLUSTER} run --rm -T certificate cluster")
    guest(f"{CLUSTER} up --detach")
    guest(f"{CLUSTER} exec -T node1 dqlite init")
    guest(f"{CLUSTER} up --wait")
    guest(f"{SHELL} 'CREATE TABLE t AS SELECT 1 AS a'")
    guest.tell("three containers are healthy")

    guest("kill -KILL $(docker inspect -f '{{.State.Pid}}' dqlite-node1-1)")
    state = "docker inspect -f '{{.RestartCount}} {{.State.Health.Status}}' dqlite-node1-1"
    guest.wait_for("the return of the killed node", lambda: guest(state) == "1 healthy")
    guest(f"{SHELL} 'INSERT INTO t VALUES (2)'")

    guest(f"{CLUSTER} stop")
    assert guest("docker inspect -f '{{.State.ExitCode}}' $(docker ps -aq)").split() == ["0"] * 3
    guest(f"{CLUSTER} down; {CLUSTER} up --wait")
    assert guest(f"{SHELL} 'SELECT a FROM t'").split() == ["1", "2"]
    guest.tell("new containers have the data")


def test_a_container_outlives_the_mount_of_its_host(guest):
    guest("sh /share/configure.sh; echo MOUNT_DIR=/mnt/gitea/dqlite >> /etc/default/dqlite-mount")
    guest(f"systemctl start {' '.join(NODES)} dqlite-mount")
    guest(f"{PROGRAM} up --wait")
    ledger = Ledger(guest, "/var/lib/docker/volumes/gitea_data/_data/ledger", f"dqlite {ADMIN} gitea")
    ledger.expect_pause("start of the container")
    for action in "reload", "restart":
        guest(f"systemctl {action} dqlite-mount")
        ledger.expect_pause(action)
    guest("systemctl stop dqlite-mount; systemctl start dqlite-mount")
    assert set(ledger.errors_after("stop and start")) <= {OPENER}
    assert guest("docker inspect -f '{{.RestartCount}}' gitea-gitea-1") == "0"
    ledger.verify()
