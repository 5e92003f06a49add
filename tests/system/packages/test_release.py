"""What `make release` publishes. It is built without optimisation, from a commit of the working tree."""

import re
import shutil
import subprocess

import pytest
from packages.test_first_steps import WITHOUT_THE_LEADER, first_table
from packages.test_portable import ARCHIVE, WHEEL

from harness import ROOT

pytestmark = [pytest.mark.long, pytest.mark.busy, pytest.mark.timeout(900), pytest.mark.takes(300)]
VERSION = re.search(r'(?m)^version = "(.*)"', (ROOT / "Cargo.toml").read_text())[1]
WAYS = {
    "packages": "apt-get install ./{libdqlite0,dqlite-tools,dqlite-vfs}_*.deb",
    "archive": ARCHIVE,
    "wheel": WHEEL,
}


@pytest.fixture
def second_release(build_release):
    return build_release("release-tests-elsewhere")


@pytest.mark.parametrize("way", WAYS)
def test_each_way_to_install_runs_the_quick_start(release, debian, way):
    shutil.copytree(release, debian.root / "root", dirs_exist_ok=True)
    debian.shell("sha256sum --check --strict SHA256SUMS")
    debian.install("apt-get install --no-install-recommends sqlite3" + " python3-venv" * (way == "wheel"))
    if way == "packages":
        debian.install(WAYS[way])
    script = ["" if way == "packages" else WAYS[way], "dqlite --version", first_table(), WITHOUT_THE_LEADER]
    output = debian.shell("\n".join(script))
    assert output.splitlines().count("hello") == 2 and "replicated: hello" in output
    build_id = re.search(rf"(?m)^dqlite {VERSION} .*, build (\w{{8}})$", output)[1]
    assert build_id != "00000000" and f"{VERSION}+{build_id}" in output


def test_the_chart_renders_what_its_sources_do(release, helm):
    chart = release / f"dqlite-{VERSION}.tgz"
    assert f"version: {VERSION}" in helm("show", "chart", chart).stdout
    values = "--set=backup.place=s3://a/b,backup.caConfigMap=ca,prometheus.alerts=true"
    packed = helm("template", "dqlite", chart, values)
    assert packed.returncode == 0 and "alert: Dqlite" in packed.stdout, packed.stderr
    assert packed.stdout == helm("template", "dqlite", "packaging/helm/dqlite", values).stdout


def test_a_tree_with_changes_is_refused(release):
    tree = release.parents[1]
    (tree / "new").touch()
    done = subprocess.run(["make", "-C", tree, "release"], capture_output=True, text=True, check=False)
    (tree / "new").unlink()
    assert done.returncode != 0 and "commit them first" in done.stderr


@pytest.mark.campaign
def test_another_folder_gives_the_same_bytes(release, second_release):
    assert (release / "SHA256SUMS").read_text() == (second_release / "SHA256SUMS").read_text()
