"""What the Helm chart renders. The folder kubernetes runs it under a control plane."""

import os
import shutil
import subprocess

import pytest

from harness import ROOT, downloaded

pytestmark = pytest.mark.long

CHART = "packaging/helm/dqlite"


@pytest.fixture
def helm(run, monkeypatch):
    """helm(*arguments) returns the finished process."""
    if not shutil.which("helm"):
        if not shutil.which("micromamba"):
            pytest.skip("there is no helm here, and no micromamba to install it")
        create = ["micromamba", "create", "-y", "-q", "-c", "conda-forge", "kubernetes-helm=4.2", "-p"]
        folder = downloaded("helm-4.2", lambda folder: run(*create, folder / "env"))
        monkeypatch.setenv("PATH", f"{folder}/env/bin", prepend=":")
    return lambda *arguments: subprocess.run(
        ["helm", *arguments], capture_output=True, text=True, check=False
    )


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
