"""What the Helm chart renders. The folder kubernetes runs it under a control plane."""

import os
import shutil
import subprocess

import pytest

from harness import ROOT

pytestmark = pytest.mark.long

CHART = "packaging/helm/dqlite"


def test_the_plain_manifest_is_what_the_chart_renders(helm):
    file = ROOT / "packaging/containers/kubernetes.yaml"
    rendered = subprocess.check_output(["sh", "packaging/helm/plain.sh"], text=True)
    if os.environ.get("UPDATE_DOCS"):
        file.write_text(rendered)
    assert file.read_text() == rendered, "UPDATE_DOCS=1 writes the file"


@pytest.mark.parametrize(
    ("value", "name"),
    [("replicas=2", "replicas"), ("replica=5", "replica"), ("backup.place=/tmp/all", "place")],
)
def test_a_wrong_value_is_refused_by_name(helm, value, name):
    done = helm("template", "dqlite", CHART, "--set", value)
    assert done.returncode != 0 and name in done.stderr


def test_variables_keep_their_text_and_null_removes_one(helm, work):
    (work / "values.yaml").write_text("env: {DQLITE_A: 4000000000, DQLITE_B: 'a: b', DQLITE_LISTEN: null}")
    rendered = helm("template", "shop", CHART, "--values", work / "values.yaml").stdout
    assert '{name: DQLITE_A, value: "4000000000"}' in rendered
    assert '{name: DQLITE_B, value: "a: b"}' in rendered
    assert "DQLITE_LISTEN" not in rendered


@pytest.fixture
def render(helm, yaml):
    """render(*options) returns the objects by kind and name."""

    def objects(*options, release="shop", chart=CHART):
        done = helm("template", release, chart, *options)
        assert done.returncode == 0, done.stderr
        found = [each for each in yaml.safe_load_all(done.stdout) if each]
        named = {(each["kind"], each["metadata"]["name"]): each for each in found}
        assert len(named) == len(found)
        return named

    return objects


def pods(objects):
    return [each["spec"]["template"] for each in objects.values() if "template" in each.get("spec", {})]


def names(objects, kind):
    return [name for its_kind, name in objects if its_kind == kind]


@pytest.mark.parametrize(
    ("values", "name"),
    [("replicas=3", "shop"), ("nameOverride=db", "shop-db"), ("fullnameOverride=db", "db")],
)
def test_the_names_follow_the_overrides(render, values, name):
    objects = render("--set", values)
    assert names(objects, "StatefulSet") == names(objects, "Service") == [name]
    assert all(its_name.startswith(name) for _, its_name in objects)
    secrets = {
        it["secret"]["secretName"] for pod in pods(objects) for it in pod["spec"]["volumes"] if "secret" in it
    }
    assert secrets == {name, f"{name}-backup"}


def test_subcharts_share_no_name_or_selector_with_the_application_or_each_other(render, work):
    shutil.copytree(CHART, work / "parent/charts/dqlite")
    twice = "[{name: dqlite, version: '*'}, {name: dqlite, version: '*', alias: Other_db}]"
    (work / "parent/Chart.yaml").write_text(
        f"{{apiVersion: v2, name: shop, version: 1.0.0, dependencies: {twice}}}"
    )
    objects = render(chart=work / "parent")
    assert sorted(names(objects, "Service")) == ["shop-dqlite", "shop-other-db"]
    labels = [pod["metadata"]["labels"]["app.kubernetes.io/name"] for pod in pods(objects)]
    assert "shop" not in labels and len(set(labels)) == len(labels) == 6


@pytest.mark.parametrize("length", [49, 50, 52, 53])
def test_long_names_fit_into_labels_and_stay_apart(render, length):
    values = "--set=backup.restoreAt=now,newCluster=true"
    one, other = (render(values, release="a" * (length - 1) + end) for end in "xy")
    assert not one.keys() & other.keys()
    assert all(len(name) <= 63 for name in names(one, "Job"))
    assert [len(name) for name in names(one, "StatefulSet")] == [min(length, 52)]
    for each in one.values():
        assert len(each["metadata"]["labels"]["app.kubernetes.io/name"]) <= 63


@pytest.mark.parametrize(
    ("values", "image"),
    [
        ("image: r:5000/d:1", "r:5000/d:1"),
        ("image: {repository: 'r:5000/d', tag: 20270131}", "r:5000/d:20270131"),
        ("image: {tag: '1.10'}", "dqlite:1.10"),
    ],
)
def test_the_image_is_a_text_or_a_map(render, work, values, image):
    (work / "values.yaml").write_text(values)
    objects = render("--values", work / "values.yaml")
    assert {pod["spec"]["containers"][0]["image"] for pod in pods(objects)} == {image}


@pytest.mark.parametrize("restore_at", ["", "now"])
def test_the_usual_values_reach_every_object_and_pod(render, work, restore_at):
    (work / "values.yaml").write_text("""
        commonLabels: {team: a, app.kubernetes.io/name: wrong}
        commonAnnotations: {owner: b}
        podLabels: {tier: c, app.kubernetes.io/name: wrong}
        podAnnotations: {mesh: d}
        podSecurityContext: {fsGroup: null}
        securityContext: {runAsUser: 1000680000}
        priorityClassName: high
        newCluster: true
        affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: []}}
        prometheus: {podMonitor: true, alerts: true}
    """)
    objects = render("--values", work / "values.yaml", f"--set=backup.restoreAt={restore_at}")
    for metadata in [each["metadata"] for each in [*objects.values(), *pods(objects)]]:
        assert (metadata["labels"]["team"], metadata["annotations"]["owner"]) == ("a", "b")
        assert metadata["labels"]["app.kubernetes.io/name"].startswith("shop")
    assert len(pods(objects)) == 4
    for pod in pods(objects):
        assert (pod["metadata"]["labels"]["tier"], pod["metadata"]["annotations"]["mesh"]) == ("c", "d")
        spec = pod["spec"]
        assert "fsGroup" not in spec["securityContext"] and spec["securityContext"]["runAsNonRoot"]
        assert spec["priorityClassName"] == "high" and "nodeAffinity" in spec["affinity"]
        (container,) = spec["containers"]
        assert ("podAntiAffinity" in spec["affinity"]) == (container["name"] == "dqlite")
        assert container["securityContext"]["runAsUser"] == 1000680000
        assert container["resources"]["requests"].keys() == {"cpu", "memory"}
    # Kubernetes refuses to change this.
    assert objects["StatefulSet", "shop"]["spec"]["volumeClaimTemplates"][0]["metadata"] == {"name": "data"}


@pytest.mark.parametrize("options", [[], ["--is-upgrade"]])
def test_only_new_cluster_creates_a_cluster_and_its_job_is_no_hook(render, options):
    assert all(pod["spec"]["containers"][0]["args"][0] != "init" for pod in pods(render(*options)))
    objects = render("--set=newCluster=true", *options)
    job = objects["Job", "shop-init-1"]
    assert "annotations" not in job["metadata"]
    nodes = objects["StatefulSet", "shop"]["spec"]["template"]
    (cluster,) = [word for word in nodes["spec"]["containers"][0]["args"] if word.startswith("--cluster=")]
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert container["args"][:2] == ["init", cluster.replace("--cluster", "--servers")]
    # Creating the cluster replaces no pod.
    assert nodes == render(*options)["StatefulSet", "shop"]["spec"]["template"]


@pytest.mark.parametrize(
    ("values", "rule"),
    [
        ("replicas=3", "required"),
        ("mayShareMachines=true", "preferred"),
        # These are the defaults of 0.4.0, as --reuse-values keeps them.
        ("mayShareMachines=true,defaultsRevision=null,newCluster=null", "required"),
    ],
)
def test_nodes_share_machines_only_by_choice(render, values, rule):
    pod = render("--set", values)["StatefulSet", "shop"]["spec"]["template"]
    (kind,) = pod["spec"]["affinity"]["podAntiAffinity"]
    assert kind == f"{rule}DuringSchedulingIgnoredDuringExecution"


def test_a_restore_needs_no_running_backup(render):
    objects = render("--set=backup.enabled=false,backup.restoreAt=now")
    assert "shop-restore" in names(objects, "Job") and not names(objects, "Deployment")


@pytest.mark.parametrize(
    ("values", "is_refused"),
    [
        ("backup.env.AWS_REGION=eu-west-1", True),
        ("backup.env.AWS_ENDPOINT_URL=https://s3", True),
        ("backup.env.AWS_ENDPOINT_URL=http://s3,backup.env.AWS_ENDPOINT_URL_S3=https://s3", True),
        ("backup.enabled=false,backup.restoreAt=now", True),
        ("backup.enabled=false", False),
        ("backup.env.AWS_ENDPOINT_URL=http://s3", False),
        ("backup.env.AWS_CA_BUNDLE=/own.crt", False),
        ("backup.caConfigMap=ca", False),
    ],
)
def test_s3_over_tls_needs_certificates(helm, values, is_refused):
    done = helm("template", "shop", CHART, f"--set=backup.place=s3://b/all,{values}")
    assert (done.returncode != 0, "backup.caConfigMap" in done.stderr) == (is_refused, is_refused)
