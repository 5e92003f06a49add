"""The pods of the manifests for Kubernetes, as static pods of a kubelet with containerd and no control plane.

Directories of the machine stand for secrets and volume claims, and a hosts file for the DNS of the cluster.
"""

import copy
import json
import subprocess

import pytest

from harness.guest import Ledger

pytestmark = pytest.mark.campaign

TO_JSON = "import json, sys, yaml; print(json.dumps(list(yaml.safe_load_all(open(sys.argv[1])))))"
NODES = ["dqlite-0", "dqlite-1", "dqlite-2"]
ADMIN = "-s dqlite-0.dqlite:9001 -c /srv/cluster.crt -k /srv/cluster.key"


def static_pod(stateful_set, name, cluster_id):
    spec = copy.deepcopy(stateful_set["spec"]["template"]["spec"])
    for volume in spec["volumes"]:
        if secret := volume.pop("secret", None):
            volume["hostPath"] = {"path": f"/srv/secrets/{secret['secretName']}"}
    spec["volumes"].append({"name": "data", "hostPath": {"path": f"/srv/{name}"}})
    spec["volumes"].append({"name": "hosts", "hostPath": {"path": "/etc/hosts"}})
    for container in spec.get("initContainers", []) + spec["containers"]:
        container["volumeMounts"].append({"name": "hosts", "mountPath": "/etc/hosts"})
        # A static pod cannot read a ConfigMap.
        for variable in container.get("env", []):
            if variable["name"] == "CLUSTER_ID":
                del variable["valueFrom"]
                variable["value"] = cluster_id
    if name in NODES:
        variables = spec["containers"][0]["env"]
        # The kubelet appends the name of its machine to that of a static pod.
        variables[0] = {"name": "POD", "value": name}
        # The heartbeats of the default would take much of an emulated processor.
        variables.append({"name": "DQLITE_NETWORK_LATENCY", "value": "300ms"})
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def status(guest, name):
    pods = json.loads(guest("busybox wget -q -O - http://127.0.0.1:10255/pods"))["items"] or []
    return next((pod["status"] for pod in pods if pod["metadata"]["name"] == f"{name}-guest"), {})


def wait_until_ready(guest, name):
    def is_ready():
        conditions = status(guest, name).get("conditions", [])
        return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)

    guest.wait_for(f"the readiness of {name}", is_ready)


def restarts(guest):
    found = status(guest, "gitea")
    containers = found["initContainerStatuses"] + found["containerStatuses"]
    return {each["name"]: each["restartCount"] for each in containers}


def test_three_nodes_and_a_program_with_its_sidecar(boot, python_with):
    def start_pod(file, name, cluster_id=None):
        python = python_with("pyyaml==6.0.5")
        objects = subprocess.check_output([python, "-c", TO_JSON, f"packaging/containers/{file}"])
        guest.write("/srv/pod.json", json.dumps(static_pod(json.loads(objects)[-1], name, cluster_id)))
        guest(f"mkdir -m 777 /srv/{name}; mv /srv/pod.json /srv/pods/{name}.json")

    guest = boot("kubelet")
    guest("sh /share/install.sh new")
    guest("sh /share/images.sh")
    guest("sh /share/kubelet.sh")
    guest.wait_until("busybox wget -q -O - http://127.0.0.1:10255/pods")
    guest.tell("the kubelet runs")

    guest("cd /srv; dqlite certificate cluster")
    guest("cd /srv; for end in crt key; do install -D -m 444 cluster.$end secrets/dqlite/tls.$end; done")
    for name in NODES:
        start_pod("kubernetes.yaml", name)
    for name in NODES:
        address = guest.wait_for(f"an address of {name}", lambda name=name: status(guest, name).get("podIP"))
        guest(f"echo {address} {name}.dqlite.default.svc {name}.dqlite >> /etc/hosts")
    guest(f"dqlite init {ADMIN} --timeout 200s")
    for name in NODES:
        wait_until_ready(guest, name)
    guest.tell("three nodes are ready")

    guest("cd /srv; dqlite certificate client gitea --database gitea")
    guest("cd /srv; for end in crt key; do install -D -m 400 gitea.$end secrets/gitea-dqlite/tls.$end; done")
    guest("cd /srv; install -m 444 cluster.rights secrets/dqlite/tls.rights")
    cluster_id = guest(f"dqlite {ADMIN} gitea 'SELECT cluster_id FROM dqlite_status'")
    start_pod("kubernetes-mount.yaml", "gitea", cluster_id)
    wait_until_ready(guest, "gitea")
    ledger = Ledger(guest, "/srv/gitea/ledger", f"dqlite {ADMIN} gitea")
    ledger.expect_pause("start of the pod")

    supervisor = "$(pgrep --oldest -f '^/usr/bin/dqlite mount --allow-other')"
    guest(f"kill -KILL $(pgrep -P {supervisor})")
    ledger.expect_pause("kill of the worker")
    assert not any(restarts(guest).values())
    ledger.verify()

    guest(f"kill -KILL {supervisor}")
    guest.wait_for("a restart of the program", lambda: restarts(guest)["gitea"])
    ledger.errors_after("kill of the sidecar")

    # A new sandbox runs the init container again, which then meets the dead mount.
    guest(f"kill -KILL $(pgrep --newest -f '^/bin/busybox sleep') {supervisor}")
    guest.wait_for("the init container", lambda: restarts(guest)["mount-point"])
    ledger.errors_after("kill of the sidecar and of the sandbox")
    ledger.verify(has_lost_mount=True)

    guest("rm /srv/pods/gitea.json")
    guest.wait_until("! ls -d /var/lib/kubelet/pods/*/volumes/*/mnt")
    guest.tell("the deleted pod has left no mount")
