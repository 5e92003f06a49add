"""Checks of the source, of its dependencies, and of the crates that would be published."""

import os
import re
import shutil

import pytest

from harness import BUILD, CARGO, ROOT

pytestmark = pytest.mark.busy


def test_scripts(run, builds):
    builds.download("linters")
    run("sh", "tests/lint.sh")


def test_the_ansible_role(run, python_with, work):
    tools = python_with("ansible-core==2.22.1", "ansible-lint==27.1.0").parent
    settings = {"PATH": f"{tools}:{os.environ['PATH']}", "ANSIBLE_HOME": work, "LC_ALL": "C.UTF-8"}
    # A copy, because the linter leaves a cache beside the files.
    copy = shutil.copytree(ROOT / "packaging/ansible", work / "ansible")
    run("ansible-lint", "--offline", "--strict", "--profile=production", "--project-dir=.", cwd=copy, env=settings)
    run("ansible-inventory", "-i", "inventory.example.yml", "--host", "db1", cwd=copy, env=settings)


def test_dependencies_keep_the_rules(run, builds):
    """Advisories are left out, because they change without a change of the source."""
    builds.download("cargo-deny")
    if not (deny := shutil.which("cargo-deny") or shutil.which(BUILD / "cargo-deny/bin/cargo-deny")):
        pytest.skip("there is no cargo-deny, and micromamba has not installed it")
    run(deny, "--locked", "check", "--hide-inclusion-graph", "licenses", "bans", "sources")


@pytest.mark.parametrize(
    ("package", "folder"),
    [("dqlite", "."), *((f"dqlite-{folder}", folder) for folder in ("cli", "client", "mount", "protocol"))],
    ids=["library", "program", "client", "mount", "protocol"],
)
def test_a_crate_has_no_fixtures_and_no_private_keys(run, work, package, folder):
    with open(work / "files", "w") as listed:
        run(*CARGO, "package", "--list", "--locked", "--allow-dirty", "-p", package, stdout=listed)
    names = (work / "files").read_text().splitlines()
    assert "src/lib.rs" in names or "src/main.rs" in names
    assert [name for name in names if re.search(r"tests/|fixtures|\.(key|pem|crt|zst|test)$", name)] == []
    # Cargo generates a few of the files.
    files = [path for name in names if (path := ROOT / folder / name).exists()]
    key = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----(\s|\\n?)+[A-Za-z0-9+/]{16}")
    assert [path for path in files if key.search(path.read_bytes())] == []


def test_the_chart_is_complete_without_the_repository():
    chart = ROOT / "packaging/helm/dqlite"
    assert [path for path in chart.rglob("*") if path.is_symlink()] == []
    rules = (ROOT / "docs/alerts.yml").read_text()
    assert (chart / "alerts.yml").read_text() == rules, f"run: cp docs/alerts.yml {chart}"
