"""The commands of README.md and of the pages on installing, as they stand there, in a bare Debian that does not see this checkout."""

import re
import shutil
from pathlib import Path

import pytest

from harness import ROOT
from harness.manual import blocks

pytestmark = [pytest.mark.long, pytest.mark.busy, pytest.mark.timeout(1500), pytest.mark.takes(300)]
README = (ROOT / "README.md").read_text()
INSTALLING = (ROOT / "docs/guide/install.md").read_text()
CLIENTS = "docs/guide/clients.md"
BUILDS = (ROOT / "docs/reference/builds.md").read_text()
# Ends the leader, which may be any node, and asks the others.
WITHOUT_THE_LEADER = r"""
until dqlite status -s $ALL > status; do sleep 0.2; done
kill -KILL %$(sed -n 's/^Leader: 127.0.0.1:930\(.\).*/\1/p' status)
dqlite -s $ALL app "SELECT 'replicated: ' || text FROM notes"
"""


def block(text):
    """The one block of code that has this text."""
    (found,) = [each for each in re.findall(r"(?ms)^```\w+\n(.*?)^```", README) if text in each]
    return found


def way_to_install(pattern, page=INSTALLING):
    """The one command of the page that matches."""
    (found,) = re.findall(pattern, page)
    return found


def first_table(without=None):
    """The commands for a cluster with a table. The status may have problems while servers get their roles."""
    lines = [each for each in block("dqlite serve").splitlines() if not (without and without in each)]
    return re.sub(r"(?m)^dqlite status[^#\n]*", r"\g<0> || [ $? = 1 ] ", "\n".join(lines))


def test_packages(packages, debian):
    """The quick start runs after an installation from the Debian packages."""
    (folder := debian.root / "root/build/deb").mkdir(parents=True)
    for package in packages.glob("*.deb"):
        shutil.copy(package, folder)
    debian.install(way_to_install(r"sudo apt-get install \./build/deb/\S*dqlite-tools\S+") + " sqlite3")
    output = debian.shell(first_table() + WITHOUT_THE_LEADER).splitlines()
    assert output.count("hello") == 2 and "replicated: hello" in output
    debian.install(way_to_install(r"sudo apt-get install \./build/deb/libdqlite0\S+"))


@pytest.mark.compiles
def test_cargo(run, debian):
    """The compiler of this machine stands for that of rustup."""
    debian.add_repository()
    debian.install("apt-get install gcc libc6-dev pkg-config libsqlite3-dev")
    sysroot = Path(run("rustc", "--print", "sysroot").strip())
    run("cp", "--archive", "--no-preserve=ownership", sysroot / "bin", sysroot / "lib", debian.root / "opt")
    install = way_to_install(r"cargo install .* URL .*", BUILDS).replace("URL", "$URL")
    debian.shell(f"PATH=/opt/bin:$PATH\n{install}")
    (debian.root / "root/main.rs").write_text(blocks("In Rust", CLIENTS)["rust"])
    crate = blocks("In Rust", CLIENTS)["sh"].replace("\ncargo run", "\ncp ../main.rs src\ncargo run")
    crate = crate.replace("--path ../dqlite", "--git $URL dqlite")
    script = [first_table(without="dqlite run"), "PATH=/opt/bin:$PATH", crate, WITHOUT_THE_LEADER]
    output = debian.shell("\n".join(script))
    assert {"hello", "Ada 36", "replicated: hello"} <= set(output.splitlines())
