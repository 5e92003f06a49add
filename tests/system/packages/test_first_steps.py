"""The commands of README.md and docs/packaging.md, as they stand there, in a bare Debian that does not see this checkout."""

import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from harness import BUILD, ROOT
from harness.builds import BUILD_S, LEAN, UNOPTIMISED

pytestmark = [pytest.mark.long, pytest.mark.busy, pytest.mark.timeout(1500), pytest.mark.takes(300)]
# Its Rust is the oldest that the library allows.
SUITE = "trixie"
README = (ROOT / "README.md").read_text()
INSTALLING = (ROOT / "docs/packaging.md").read_text()
# Ends the leader, which may be any node, and asks the others.
WITHOUT_THE_LEADER = r"""
until dqlite status -s $ALL > status; do sleep 0.2; done
kill -KILL %$(sed -n 's/^Leader: 127.0.0.1:930\(.\).*/\1/p' status)
dqlite -s $ALL app "SELECT 'replicated: ' || text FROM notes"
"""
VENDORED = '[source.crates-io]\nreplace-with = "vendored"\n[source.vendored]\ndirectory = "/vendor"\n'


def block(text):
    """The one block of code that has this text."""
    (found,) = [each for each in re.findall(r"(?ms)^```\w+\n(.*?)^```", README) if text in each]
    return found


def line(text):
    """The one line of code that has this text."""
    (found,) = [each for each in block(text).splitlines() if text in each]
    return found


def way_to_install(pattern):
    """The one command of the page on installing that matches."""
    (found,) = re.findall(pattern, INSTALLING)
    return found


def first_table(without=None):
    """The commands for a cluster with a table. The status may have problems while servers get their roles."""
    lines = [each for each in block("dqlite serve").splitlines() if not (without and without in each)]
    return re.sub(r"(?m)^dqlite status[^#\n]*", r"\g<0> || [ $? = 1 ] ", "\n".join(lines))


class Debian:
    """A Debian in a folder. Its processes end with each script."""

    def __init__(self, run, root, namespaces):
        self.run, self.root, self.namespaces = run, root, namespaces

    def shell(self, script, is_online=False):
        """Only apt needs the network. Without it, the ports of the README are free."""
        offline = [*self.namespaces, "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        enter = ["unshare", "--pid", "--fork", "--kill-child", f"--root={self.root}", "--mount-proc"]
        env = (
            LEAN
            | UNOPTIMISED
            | {"HOME": "/root", "URL": "file:///dqlite", "DEBIAN_FRONTEND": "noninteractive"}
        )
        env |= {name: value for name, value in os.environ.items() if name.lower() == "http_proxy"}
        env["PATH"] = "/root/.cargo/bin:/usr/local/bin:/usr/sbin:/usr/bin"
        shell = ["/usr/bin/env", "-i", *map("=".join, env.items()), "bash", "-euc"]
        return self.run(*([] if is_online else offline), *enter, *shell, f'sudo() {{ "$@"; }}\ncd\n{script}')

    def install(self, command):
        self.shell(f"apt-get update -qq\n{command}", is_online=True)

    def add_repository(self):
        """The working tree as a repository at $URL, and a folder of crates in the place of a registry."""
        (clone := self.root / "dqlite").mkdir()
        files = "git ls-files -z --cached --others --exclude-standard"
        self.run("sh", "-c", f'{files} | tar -c --null -T - --ignore-failed-read | tar -x -C "$0"', clone)
        git = ["git", "-C", clone, "-c", "user.name=test", "-c", "user.email=test@dqlite.invalid"]
        for command in ["init"], ["add", "--force", "."], ["commit", "--quiet", "--message=Test"]:
            self.run(*git, *command)
        self.run("cargo", "vendor", "--quiet", "--locked", self.root / "vendor")
        (self.root / "root/.cargo").mkdir()
        (self.root / "root/.cargo/config.toml").write_text(VENDORED)


@pytest.fixture
def root():
    """A folder outside the checkout, where cargo would search it for sources. /tmp may forbid devices."""
    with tempfile.TemporaryDirectory(prefix="dqlite-debian.", dir="/var/tmp") as folder:
        yield Path(folder)


@pytest.fixture
def debian(run, builds, work, root, namespaces):
    if os.geteuid() != 0 or not shutil.which("mmdebstrap"):
        pytest.skip("a Debian in a folder needs root rights and mmdebstrap (make deps)")
    archive = BUILD / f"bare-{SUITE}.tar"

    def make(run):
        mirror = subprocess.run(
            ["sh", "tests/packaging/mirror.sh"], capture_output=True, text=True, check=False
        )
        if mirror.returncode != 0:
            pytest.skip(mirror.stdout)
        run("mmdebstrap", "--variant=apt", SUITE, work / "part.tar", mirror.stdout.strip(), seconds=BUILD_S)
        (work / "part.tar").rename(archive)

    builds.once("bare-debian", lambda run: None if archive.exists() else make(run))
    run("tar", "-x", "--numeric-owner", "-C", root, "-f", archive)
    for name in "hosts", "resolv.conf":
        shutil.copy(f"/etc/{name}", root / "etc")
    (root / "etc/apt/apt.conf.d/yes").write_text(
        'APT::Get::Assume-Yes "true";\nDPkg::Options { "--force-unsafe-io"; };\n'
    )
    return Debian(run, root, namespaces)


def test_packages(packages, debian):
    (folder := debian.root / "root/build/deb").mkdir(parents=True)
    for package in packages.glob("*.deb"):
        shutil.copy(package, folder)
    debian.install(way_to_install(r"sudo apt-get install \./build/deb/\S+") + " sqlite3")
    output = debian.shell(first_table() + WITHOUT_THE_LEADER).splitlines()
    assert output.count("hello") == 2 and "replicated: hello" in output


def test_cargo(run, debian):
    """The compiler of this machine stands for that of rustup. Debian's own builds the crate."""
    debian.add_repository()
    debian.install(line("libsqlite3-dev"))
    sysroot = Path(run("rustc", "--print", "sysroot").strip())
    run("cp", "--archive", "--no-preserve=ownership", sysroot / "bin", sysroot / "lib", debian.root / "opt")
    install = way_to_install(r"cargo install [^`]* URL [^`]*").replace("URL", "$URL")
    debian.shell(f"PATH=/opt/bin:$PATH\n{install}")
    debian.install("apt-get install --no-install-recommends cargo")
    (debian.root / "root/main.rs").write_text(block("fn main"))
    crate = block("cargo new").replace("\ncargo run", "\ncp ../main.rs src\ncargo run")
    script = [first_table(without="dqlite run"), "rustc --version", crate, WITHOUT_THE_LEADER]
    output = debian.shell("\n".join(script))
    assert {"hello", "Ada 36", "replicated: hello"} <= set(output.splitlines()) and "rustc 1.85" in output
