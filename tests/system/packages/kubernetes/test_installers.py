"""The chart as companies install it: over the last release, under a quota, as a subchart, and by Argo CD."""

import json
import re
import shutil

import pytest

from harness import ROOT
from harness.fixtures import LAST_RELEASE
from harness.manual import blocks

pytestmark = [pytest.mark.campaign, pytest.mark.inside("own_machine", needs=["images"])]

SECRETS = blocks("Install the chart", "docs/guide/kubernetes.md")["sh"].partition("helm install")[0]
RESTRICT = "kubectl label namespace default pod-security.kubernetes.io/enforce=restricted"
# The tests have one machine.
SHARE = "mayShareMachines=true"
TABLE = "CREATE TABLE t AS SELECT 42 AS n"


def make_secrets(kube, name):
    folder = f"certificates-{name}"
    kube(f"mkdir {folder}; cd {folder}\n" + re.sub(r"(secret( tls)?) dqlite", rf"\1 {name}", SECRETS))


def released_chart(kube):
    kube(f"git -C {ROOT} archive {LAST_RELEASE} packaging/helm | tar -x")
    return kube.work / "packaging/helm/dqlite"


def identities(kube, name):
    return {pod["metadata"]["uid"] for pod in kube.pods(name).values()}


def test_the_released_chart_is_upgraded_under_a_quota(kube):
    kube(RESTRICT)
    kube("kubectl create quota all --hard=requests.cpu=1,requests.memory=2Gi,limits.cpu=5,limits.memory=5Gi")
    kube.add_volumes(4)
    make_secrets(kube, "dqlite")
    limits = [f"{part}resources.limits.{it}" for part in ("", "backup.") for it in ("cpu=1", "memory=1Gi")]
    kube(f"helm install dqlite {released_chart(kube)} --set image=dqlite,{','.join(limits)}")
    kube.create_cluster()
    kube.query("app", TABLE)

    before = identities(kube, "dqlite")
    for values in "--reset-then-reuse-values", "--reuse-values", "--reset-values":
        assert "share the machine machine" in kube.refusal(f"helm upgrade dqlite $CHART {values}")
    assert identities(kube, "dqlite") == before
    assert kube.get("statefulset dqlite")["metadata"]["generation"] == 1
    kube(f"helm upgrade dqlite $CHART --reset-then-reuse-values --set {SHARE} --wait")
    assert not before & identities(kube, "dqlite")
    assert kube.query("app", "SELECT n FROM t") == ["42"]
    kube.wait_until("kubectl exec deployment/dqlite-backup -- dqlite backup verify /backup/all/app")

    kube("helm rollback dqlite 1 --wait")
    assert kube.query("app", "SELECT n FROM t") == ["42"]


def test_nodes_wait_for_new_cluster_which_must_then_be_unset(kube):
    kube.add_volumes(3)
    make_secrets(kube, "dqlite")
    assert "--set newCluster=true" in kube(f"helm install dqlite $CHART --set {SHARE},backup.enabled=false")
    for number in range(3):
        kube.wait_until(f"kubectl exec dqlite-{number} -- dqlite probe --alive")
    kube.refusal("kubectl exec dqlite-0 -- dqlite status")
    assert not kube.ready("dqlite")

    upgrade = "helm upgrade dqlite $CHART --reset-then-reuse-values --wait --wait-for-jobs"
    assert "--set newCluster=false" in kube(f"{upgrade} --set newCluster=true")
    kube.query("app", TABLE)
    before = identities(kube, "dqlite")
    assert "newCluster is still set" in kube.refusal(upgrade)
    kube(f"{upgrade} --set newCluster=false")
    assert identities(kube, "dqlite") == before and not kube.get("jobs")["items"]


def application(kube, service):
    """Writes the chart of an application that has a Service, and our chart as a subchart."""
    folder = kube.work / "application"
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(ROOT / "packaging/helm/dqlite", folder / "charts/dqlite")
    (folder / "Chart.yaml").write_text("{apiVersion: v2, name: application, version: 1.0.0}")
    (folder / "templates").mkdir()
    spec = {"selector": {"app.kubernetes.io/name": service}, "ports": [{"port": 80}]}
    whole = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": service}, "spec": spec}
    (folder / "templates/service.yaml").write_text(json.dumps(whole))
    return folder


def test_a_subchart_leaves_the_names_to_the_application_unless_it_has_them(kube):
    kube(RESTRICT)
    kube.add_volumes(7)
    make_secrets(kube, "dqlite")
    parent = application(kube, "web")
    values = f"dqlite.{SHARE},dqlite.backup.enabled=false,dqlite.fullnameOverride=dqlite"
    kube(f"helm install dqlite {parent} --set {values}")
    kube.create_cluster()
    kube.query("app", TABLE)
    for _ in range(2):
        kube(f"helm upgrade dqlite {parent} --reset-then-reuse-values --set dqlite.fullnameOverride= --wait")
        assert kube("kubectl get statefulsets -o name").split() == ["statefulset.apps/dqlite"]
        assert kube.query("app", "SELECT n FROM t") == ["42"]
    kube("helm uninstall dqlite")

    # OpenShift gives a pod such a user and group.
    context = "dqlite.podSecurityContext"
    user = f"--set {context}.runAsUser=1000680000,{context}.runAsGroup=0,{context}.fsGroup=1000680000"
    make_secrets(kube, "shop-dqlite")
    for verb, is_new in ("install", "true"), ("upgrade", "false"):
        values = f"dqlite.{SHARE},dqlite.newCluster={is_new}"
        kube(f"helm {verb} shop {application(kube, 'shop')} {user} --set {values} --wait")
    assert not kube.pods("shop")
    assert kube.get("service shop")["spec"]["ports"][0]["port"] == 80
    kube(f"kubectl exec shop-dqlite-0 -- dqlite app '{TABLE}'")
    kube.wait_until("kubectl exec deployment/shop-dqlite-backup -- dqlite backup verify /backup/all/app")
    assert (kube.volume("data-shop-dqlite-0") / "node").stat().st_uid == 1000680000


def test_a_release_with_the_longest_name_is_restored_twice(kube):
    release = "a" * 53
    kube.add_volumes(4)
    make_secrets(kube, release)
    kube(f"helm install {release} $CHART --set {SHARE},newCluster=true --wait")
    nodes = kube("kubectl get statefulsets -o name").strip().partition("/")[2]
    dqlite = f"kubectl exec {nodes}-0 -- dqlite"
    upgrade = f"helm upgrade {release} $CHART --reset-then-reuse-values --wait --set newCluster=false --set"
    copy = f"kubectl exec deployment/{nodes}-backup -- dqlite restore --from-backup /backup/all/app"

    kube(f"{dqlite} app '{TABLE}'")
    kube.wait_until(f"{copy} --at now --to-file /tmp/copy --yes")
    kube(f"{dqlite} app 'UPDATE t SET n = 43'; sleep 2")
    earlier = kube("date -u +%FT%TZ; sleep 2").strip()
    kube(f"{dqlite} app 'UPDATE t SET n = 44'")
    # A backup that stops has stored all commits.
    kube(f"{upgrade} backup.enabled=false")
    kube.wait_for("the end of the backup", lambda: not kube.pods(f"{nodes}-backup"))

    for time, content in ("now", "44"), (earlier, "43"):
        kube(f"{dqlite} database drop app --yes")
        kube(f"{upgrade} backup.restoreAt={time}")
        assert kube(f"{dqlite} app 'SELECT n FROM t'").split() == [content]

    # Other content stays, and the upgrade says so.
    assert f"{nodes}-restore" in kube.refusal(f"{upgrade} backup.restoreAt=now")
    assert kube(f"{dqlite} app 'SELECT n FROM t'").split() == ["43"]


def sync(kube, options="", after_hooks=""):
    """Applies the chart as Argo CD does, and returns whether the hooks before the objects have succeeded.

    It renders each sync as an installation. The hooks pre-install and pre-upgrade both run first, in the order of
    their weights, and each replaces its earlier object.
    """
    documents = kube(f"helm template dqlite $CHART --set {SHARE} {options}").split("\n---\n")
    hooks = [text for text in documents if "helm.sh/hook:" in text]
    assert all("helm.sh/hook: pre-" in text and "argocd.argoproj.io/hook" not in text for text in hooks)
    for text in sorted(hooks, key=lambda text: int([*re.findall(r'hook-weight: "(.*)"', text), 0][0])):
        kube("kubectl delete --ignore-not-found -f -", text)
        made = kube("kubectl apply --server-side -o name -f -", text).strip()
        if made.startswith("job"):
            kube.wait_until(f"kubectl get {made} | grep -E 'Complete|Failed'")
            if not kube.get(made)["status"].get("succeeded"):
                return False
    kube(after_hooks)
    kube("kubectl apply --server-side -f -", "\n---\n".join(text for text in documents if text not in hooks))
    return True


def test_argo_cd_installs_the_chart_and_checks_the_cluster_before_later_syncs(kube):
    kube.add_volumes(4)
    # The secrets may be objects of the same application.
    assert sync(kube, "--set newCluster=true", after_hooks=SECRETS)
    kube.wait_until_healthy()
    kube.query("app", TABLE)
    assert sync(kube, "--set podAnnotations.sync=second")
    assert "3 of 3 voters" in kube("kubectl logs job/dqlite-upgrade-check")
    kube("kubectl rollout status statefulset/dqlite")
    assert kube.query("app", "SELECT n FROM t") == ["42"]

    # No volume is free, so the node stays down.
    kube("kubectl delete pvc/data-dqlite-0 pod/dqlite-0")
    assert not sync(kube, "--set podAnnotations.sync=third")
    assert "dqlite-0.dqlite.default.svc:9001 does not answer" in kube("kubectl logs job/dqlite-upgrade-check")


def test_s3_without_certificates_is_refused_unless_a_secret_turns_tls_off(kube):
    # No pod starts.
    install = "helm install dqlite $CHART --set nodeSelector.pool=none,backup.place=s3://b/all"
    assert "backup.caConfigMap" in kube.refusal(install)
    kube("kubectl create secret generic s3 --from-literal=AWS_ENDPOINT_URL=http://10.88.0.1:9000")
    kube(f"{install},backup.envSecret=s3")


def test_the_nodes_spread_over_zones(kube):
    # These machines have no kubelet, which the scheduler does not need. It would prefer the large ones.
    zones = {"a1": 64, "a2": 64, "a3": 64, "b1": 1, "c1": 1}
    for name, cores in zones.items():
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": name[0], "pool": "zones"}
        status = {"capacity": {"cpu": cores, "memory": f"{cores}Gi", "pods": 10}}
        node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}}
        kube("kubectl create -f -", json.dumps(node | {"status": status}))
    kube.add_volumes(3)
    values = "backup.enabled=false,nodeSelector.pool=zones,tolerations[0].operator=Exists"
    kube(f"helm install dqlite $CHART --set '{values}'")

    def machines():
        found = [pod["spec"].get("nodeName") for pod in kube.pods("dqlite").values()]
        return len(found) == 3 and all(found) and found

    assert sorted(name[0] for name in kube.wait_for("three machines", machines)) == ["a", "b", "c"]
