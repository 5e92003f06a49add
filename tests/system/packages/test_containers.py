"""The files in packaging/containers."""

import pytest

YAML = "pyyaml==6.0.5"


@pytest.mark.takes(15)
@pytest.mark.parametrize("kind", ["compose", pytest.param("kubernetes", marks=pytest.mark.long)])
def test_their_commands_run_a_cluster(run, stage, work, namespaces, python_with, kind):
    run(*namespaces, python_with(YAML), "tests/system/packages/containers.py", work, stage.program, kind)


@pytest.mark.long
def test_the_schema_of_kubernetes_accepts_them(run, python_with):
    validate = python_with(YAML, "kubernetes-validate==1.37.0").parent / "kubernetes-validate"
    assert run(validate, "--strict", "packaging/containers/kubernetes.yaml").count("passed for resource") == 3
    assert "passed for resource" in run(validate, "--strict", "packaging/containers/kubernetes-mount.yaml")
