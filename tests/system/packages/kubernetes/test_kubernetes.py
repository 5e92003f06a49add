"""The chart, the plain manifests and the examples under a control plane, by the commands of docs/guide/kubernetes.md."""

import importlib
import json
import os
import subprocess
import threading
import urllib.request
from http.client import HTTPException

import pytest

from harness import BUILD, ROOT
from harness.fixtures import LAST_RELEASE
from harness.manual import blocks
from instances import LOCK_LOST

pytestmark = [pytest.mark.campaign, pytest.mark.inside("own_machine", needs=["images"])]

INSTALL = blocks("Install the chart", "docs/guide/kubernetes.md")["sh"]
UPGRADE = blocks("Upgrade the chart", "docs/guide/kubernetes.md")["sh"].strip()
NODES = {"dqlite-0", "dqlite-1", "dqlite-2"}


def install(kube, options=""):
    kube(INSTALL.replace("--wait", f"--set mayShareMachines=true {options} --wait", 1))


def identities(kube):
    return {pod["metadata"]["uid"] for pod in kube.pods("dqlite").values()}


def replace_nodes(kube, commands):
    """Runs commands that must replace all three nodes, one at a time."""
    before = identities(kube)
    counts = []
    field = "jsonpath={.status.readyReplicas}{'\\n'}"
    command = ["kubectl", "get", "statefulset", "dqlite", "--watch", "-o", field]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        reader = threading.Thread(
            target=lambda: counts.extend(int(line.strip() or 0) for line in watch.stdout)
        )
        reader.start()
        try:
            kube(commands)
        finally:
            watch.kill()
            reader.join()
    assert min(counts) == 2
    assert not before & identities(kube)
    kube("kubectl exec dqlite-0 -- dqlite status")


def lose_a_volume(kube):
    """No volume is free at first, so the node stays down, and nothing may stop a second one."""
    kube("kubectl delete pvc/data-dqlite-0 pod/dqlite-0")
    kube.wait_until("kubectl get pod dqlite-0 | grep Pending")
    before = identities(kube)
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "dqlite-1"}})
    evict = "kubectl create --raw /api/v1/namespaces/default/pods/dqlite-1/eviction -f -"
    assert "disruption budget" in kube.refusal(evict, eviction)
    assert "dqlite-upgrade-check" in kube.refusal(f"{UPGRADE} --set env.DQLITE_SLOW_REQUESTS=2s")
    assert "dqlite-0.dqlite.default.svc:9001 does not answer" in kube("kubectl logs job/dqlite-upgrade-check")
    assert identities(kube) == before
    kube.add_volumes(1)
    kube.wait_until_healthy()


def freeze(kube, writes, name):
    """Freezes the active pod until the other one takes writes. It must then give up, and wait."""
    frozen = kube.active(name)
    (other,) = kube.pods(name).keys() - {frozen}
    restarts = kube.containers(frozen)[name]["restartCount"]

    def take_over():
        kube.control(frozen, "cgroup.freeze", "1")
        kube.wait_for("the other pod", lambda: kube.ready(name) == [other])

    writes.during("the active pod is frozen", take_over)
    kube.control(frozen, "cgroup.freeze", "0")
    assert kube.active(name) == other
    # The restarted container can wait for the lock before the kubelet has reported the restart.
    kube.wait_for("the report of the restart", lambda: kube.containers(frozen)[name]["restartCount"] > restarts)
    container = kube.containers(frozen)[name]
    assert container["restartCount"] == restarts + 1
    assert container["lastState"]["terminated"]["exitCode"] == LOCK_LOST


def replace_pods(kube, writes, name):
    active = kube.active(name)
    writes.during("the active pod is deleted", lambda: kube(f"kubectl delete pod {active}"))
    kube.active(name)
    old = kube.pods(name).keys()

    def update():
        kube(f"kubectl rollout restart deployment/{name}")
        kube.wait_for("the end of the old pods", lambda: not old & kube.pods(name).keys())

    writes.during(f"{name} is updated", update)
    kube.active(name)


def test_django_outlives_upgrades_and_losses(kube, load, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "examples/django")
    demo = importlib.import_module("demo")
    kube("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    kube.add_volumes(4)
    kube.load_images("django-dqlite")
    install(kube)
    kube.follow_header("examples/django/kubernetes.yaml")
    active = kube.active("django")
    kube.tell("the chart and Django are installed")

    manage = f"env 'DJANGO_SUPERUSER_PASSWORD={demo.PASSWORD}' dqlite run -- python manage.py"
    kube(f"kubectl exec {active} -- {manage} createsuperuser --no-input --username admin --email ''")
    browser = demo.Browser(kube.address("django"))
    kube.wait_for("a login", browser.log_in)
    writes = load(lambda name: browser.submit("/admin/auth/group/add/", {"name": name}))

    kube.tag("dqlite", "library/dqlite:next")
    monkeypatch.setenv("IMAGE", "dqlite:next")
    assert writes.during("helm upgrade", lambda: replace_nodes(kube, UPGRADE)) == 0
    assert writes.during("a node loses pod and volume", lambda: lose_a_volume(kube)) == 0
    assert kube.active("django") == active
    assert kube.containers(active)["django"]["restartCount"] == 0

    freeze(kube, writes, "django")
    replace_pods(kube, writes, "django")
    writes.verify("django", "SELECT name FROM auth_group")
    kube("kubectl exec deployment/dqlite-backup -- dqlite backup verify /backup/all")


def test_a_new_pod_of_an_application_refuses_another_cluster(kube):
    kube.add_volumes(6)
    kube.load_images("django-dqlite")
    install(kube, "--set backup.enabled=false")
    kube.follow_header("examples/django/kubernetes.yaml")
    kube.active("django")
    kube("kubectl delete " + " ".join(f"pvc/data-{node} pod/{node}" for node in NODES))
    kube.create_cluster()
    kube("kubectl delete pods -l app.kubernetes.io/name=django")
    kube.wait_until("kubectl logs deployment/django -c link | grep 'another cluster'")
    assert kube.query("django", "SELECT name FROM sqlite_schema") == []


def call_gitea(address, token, path, content):
    """Whether Gitea has created the object."""
    headers = {"Content-Type": "application/json", "Authorization": f"token {token}"}
    request = urllib.request.Request(f"http://{address}/api/v1{path}", json.dumps(content).encode(), headers)
    try:
        with urllib.request.urlopen(request, timeout=30) as answer:
            return json.load(answer).get("id", 0) > 0
    except (OSError, HTTPException):
        return False


def test_released_manifests_move_to_the_chart_and_to_two_instances_of_gitea(kube, load):
    kube.add_volumes(6)
    kube.load_images("gitea-dqlite")
    kube.tag("gitea-dqlite", "gitea/gitea:1.25.5-rootless")
    kube(INSTALL.partition("helm install")[0])
    kube(f"git -C {ROOT} show {LAST_RELEASE}:packaging/containers/kubernetes.yaml | kubectl apply -f -")
    kube.create_cluster()
    # The image that stands in for Gitea's has no wget.
    single = "packaging/containers/kubernetes-mount.yaml"
    kube.follow_header(single, lambda text: text.replace("wget -q -O", "curl -sf -o"))
    kube.wait_until("kubectl exec gitea-0 -- curl -sf http://127.0.0.1:3000/api/healthz")
    user = "kubectl exec gitea-0 -- gitea --config /etc/gitea/app.ini admin user"
    kube(f"{user} create --username=ada --email=ada@example.com --random-password")
    token = kube(f"{user} generate-access-token --username=ada --raw").split()[-1]
    address = f"{kube.get('pod gitea-0')['status']['podIP']}:3000"
    assert call_gitea(address, token, "/user/repos", {"name": "notes", "auto_init": True})
    kube.tell("the released manifests run")

    # The name `address` changes below, and the load follows it.
    writes = load(lambda name: call_gitea(address, token, "/repos/ada/notes/issues", {"title": name}))
    before = identities(kube)
    # There is only one machine. It lacks this label, so the rule that keeps the nodes apart does not apply.
    plain = kube.work / "plain.yaml"
    manifest = (ROOT / "packaging/containers/kubernetes.yaml").read_text()
    plain.write_text(manifest.replace("kubernetes.io/hostname", "unused"))
    kube(f"kubectl apply -f {plain}")
    assert identities(kube) == before
    assert writes.during("the loop of the plain manifest", lambda: kube.follow_header(plain)) == 0
    kube.wait_until_healthy()
    kube.wait_for("the readiness of all nodes", lambda: set(kube.ready("dqlite")) == NODES)
    kube.tag("dqlite", "library/dqlite:next")
    values = "image=dqlite:next,mayShareMachines=true"
    take_over = f"helm install dqlite $CHART --take-ownership --force-conflicts --set {values} --wait"
    assert writes.during("the chart takes over", lambda: replace_nodes(kube, take_over)) == 0

    kube("kubectl delete statefulset gitea; kubectl wait --for=delete pod/gitea-0 --timeout=90s")
    example = ROOT / "examples/mount/kubernetes.yaml"
    kube(f"sed '/^---/q' {example} | kubectl apply -f -")
    kube.wait_until("kubectl get pvc gitea | grep Bound")
    kube(f"cp -a {kube.volume('data-gitea-0')}/. {kube.volume('gitea')}; kubectl apply -f {example}")
    address = kube.address("gitea")
    freeze(kube, writes, "gitea")

    active = kube.active("gitea")
    writes.during("the sidecar is killed", lambda: kube.control(active, "cgroup.kill", "1", only="mount"))
    replace_pods(kube, writes, "gitea")
    # The repository has moved with Gitea.
    assert call_gitea(address, token, "/repos/ada/notes/releases", {"tag_name": "v1"})
    writes.verify("gitea", "SELECT name FROM issue")
    kube("kubectl delete deployment gitea")
    kube.wait_until("! grep fuse.dqlite /proc/mounts")


def test_the_cluster_grows_and_shrinks_and_has_alerts(kube):
    # These stand in for the definitions of the Prometheus Operator, and accept any content.
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in "PodMonitor", "PrometheusRule":
        spec = {"group": "monitoring.coreos.com", "scope": "Namespaced"}
        spec["names"] = {"kind": kind, "plural": f"{kind.lower()}s"}
        spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        name = f"{kind.lower()}s.{spec['group']}"
        kube.apply("CustomResourceDefinition", name, spec, "apiextensions.k8s.io/v1")
    kube.add_volumes(5)
    install(kube, "--set prometheus.podMonitor=true,prometheus.alerts=true,backup.enabled=false")
    (group,) = kube.get("prometheusrule dqlite")["spec"]["groups"]
    assert len(group["rules"]) == (ROOT / "docs/alerts.yml").read_text().count("- alert:")
    monitor = kube.get("podmonitor dqlite")["spec"]
    for pod in kube.pods("dqlite").values():
        assert monitor["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
        ports = {port["name"]: port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]}
        url = f"http://{pod['status']['podIP']}:{ports[monitor['podMetricsEndpoints'][0]['port']]}/metrics"
        with urllib.request.urlopen(url) as answer:
            assert b"dqlite_info" in answer.read()

    kube.query("app", "CREATE TABLE t AS SELECT 42 AS n")
    kube(f"{UPGRADE} --set replicas=5")
    kube.wait_until("kubectl exec dqlite-0 -- dqlite status | grep '5 of 5 voters'")
    for number in 4, 3:
        kube(f"kubectl exec dqlite-0 -- dqlite remove dqlite-{number}.dqlite.default.svc:9001")
    kube(f"{UPGRADE} --set replicas=3; kubectl delete pvc data-dqlite-3 data-dqlite-4")
    assert "3 of 3 voters" in kube("kubectl exec dqlite-0 -- dqlite status")

    # An image that does not start replaces no node.
    before = identities(kube)
    kube.refusal(f"IMAGE=dqlite:missing; {UPGRADE} --set imagePullPolicy=Never --timeout=10s")
    assert identities(kube) == before
    assert kube.query("app", "SELECT n FROM t") == ["42"]


@pytest.mark.parametrize("place", ["/backup", "s3://backups"])
def test_all_nodes_are_lost_and_the_encrypted_backup_brings_them_back(kube, run, work, place):
    options = f"--set backup.place={place}/all,backup.encryptionSecret=key"
    if place.startswith("s3:"):
        (work / "s3/backups").mkdir(parents=True)
        password = os.urandom(8).hex()
        account = {"MINIO_ROOT_USER": "test", "MINIO_ROOT_PASSWORD": password, "MINIO_UPDATE": "off"}
        run.start(BUILD / "minio/bin/minio", "server", "--address=10.88.0.1:9000", work / "s3", env=account)
        keys = f"--from-literal=AWS_ACCESS_KEY_ID=test --from-literal=AWS_SECRET_ACCESS_KEY={password}"
        kube(f"kubectl create secret generic s3 {keys}")
        options += ",backup.envSecret=s3,backup.env.AWS_ENDPOINT_URL=http://10.88.0.1:9000"
    kube.add_volumes(7)
    kube("age-keygen -o key; kubectl create secret generic key --from-file=key")
    install(kube, options)
    for database in "one", "two":
        kube.query(database, "CREATE TABLE t AS SELECT 42 AS n")
    backup = "kubectl exec deployment/dqlite-backup --"
    kube.wait_until(
        f"{backup} dqlite backup verify {place}/all/one; {backup} dqlite backup verify {place}/all/two"
    )
    files = work / "s3/backups" if place.startswith("s3:") else kube.volume("dqlite-backup")
    kube(f"grep -r -q age-encryption.org {files}/all/one")

    kube("kubectl delete " + " ".join(f"pvc/data-{node} pod/{node}" for node in NODES))
    kube.wait_until("kubectl exec dqlite-0 -- dqlite probe --alive")
    assert "dqlite-upgrade-check" in kube.refusal(f"{UPGRADE} --set backup.restoreAt=now")
    assert not kube.ready("dqlite")
    kube.create_cluster()
    kube(f"{UPGRADE} --set backup.restoreAt=now")
    kube("kubectl wait --for=condition=Complete job/dqlite-restore --timeout=0")
    kube(f"{UPGRADE} --set backup.restoreAt=,backup.place={place}/new")
    for database in "one", "two":
        assert kube.query(database, "SELECT n FROM t") == ["42"]
        kube.wait_until(f"{backup} dqlite backup verify {place}/new/{database}")
