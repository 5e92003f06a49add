"""The packages, and a bare Debian for them. The other tests have the optimised library, so these build without optimisation."""

import importlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from harness import BUILD, CARGO, SUPPORT, building, downloaded, musl
from harness.builds import BUILD_S, LEAN, UNOPTIMISED

# Its Rust is the oldest that the library allows.
SUITE = "trixie"
VENDORED = '[source.crates-io]\nreplace-with = "vendored"\n[source.vendored]\ndirectory = "/vendor"\n'
# The same author and time give each copy of the tree the same commit.
COMMIT = """
git ls-files -z --cached --others --exclude-standard | tar -c --null -T - --ignore-failed-read | tar -x -C "$0"
cd "$0" && git init --quiet && git add --force .
export GIT_AUTHOR_DATE=2026-01-01T00:00Z GIT_COMMITTER_DATE=2026-01-01T00:00Z
git -c user.name=test -c user.email=test@dqlite.invalid commit --quiet --message=Test
"""


@pytest.fixture
def packages(builds):
    """The folder with the packages of `make deb`."""
    env = UNOPTIMISED | {"DPKG_DEB_COMPRESSOR_LEVEL": 1}
    builds.once("deb", lambda run: run("sh", "debian/build.sh", env=env, seconds=BUILD_S), niceness=12)
    return BUILD / "deb"


@pytest.fixture
def build_release(builds):
    """build_release(NAME) returns the folder of a release that was built in a tree with this name."""
    cargo = " ".join([*CARGO, "--config=tests/system/support/unoptimised.toml"])
    env = UNOPTIMISED | {"DPKG_DEB_COMPRESSOR_LEVEL": 1}

    def build(name):
        tree = BUILD / name

        def make(run):
            shutil.rmtree(tree, ignore_errors=True)
            tree.mkdir()
            run("sh", "-euc", COMMIT, tree)
            run("make", "-C", tree, "release", f"CARGO={cargo}", env=env, seconds=2 * BUILD_S)

        builds.once(name, make, niceness=12)
        return tree / "build/release"

    return build


@pytest.fixture
def release(build_release):
    """The folder of `make release`, for a commit of the working tree."""
    return build_release("release-tests")


@pytest.fixture
def static_program(builds, stage):
    builds.once("static-program", lambda run: musl.make(run, "static-program", 0), niceness=12)
    return musl.PREFIX / "bin/dqlite"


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


@pytest.fixture
def yaml(python_with, monkeypatch):
    monkeypatch.syspath_prepend(*python_with("pyyaml==6.0.5").parents[1].glob("lib/*/site-packages"))
    return importlib.import_module("yaml")


@pytest.fixture
def stand_in(run, work):
    """stand_in(FOLDER, NAME, VERSION, files, depends) builds a package. A text in `files` is a link."""
    if not shutil.which("dpkg-scanpackages"):
        pytest.skip("dpkg-dev is missing (make deps)")
    architecture = run("dpkg", "--print-architecture").strip()

    def build(folder, name, version, files, depends=None):
        tree = Path(tempfile.mkdtemp(dir=work)) / name
        (tree / "DEBIAN").mkdir(parents=True)
        (tree / "DEBIAN").chmod(0o755)
        fields = {"Package": name, "Version": version, "Architecture": architecture, "Multi-Arch": "same"}
        fields |= {"Depends": depends, "Maintainer": "Test <test@dqlite.invalid>", "Description": "stand-in"}
        lines = [f"{field}: {value}\n" for field, value in fields.items() if value]
        (tree / "DEBIAN/control").write_text("".join(lines))
        for path, source in files.items():
            (tree / path).parent.mkdir(parents=True, exist_ok=True)
            (os.symlink if isinstance(source, str) else shutil.copy)(source, tree / path)
        folder.mkdir(exist_ok=True)
        run("dpkg-deb", "--root-owner-group", "-Znone", "--build", tree, folder)

    return build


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
        with building():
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
        profile = (SUPPORT / "unoptimised.toml").read_text()
        (self.root / "root/.cargo/config.toml").write_text(VENDORED + profile)


@pytest.fixture
def root():
    """A folder outside the checkout, where cargo would search it for sources. /tmp may forbid devices."""
    with tempfile.TemporaryDirectory(prefix="dqlite-debian.", dir="/var/tmp") as folder:
        yield Path(folder)


@pytest.fixture
def debian(request, run, builds, work, root, namespaces):
    """A bare Debian. An indirect parameter chooses its suite."""
    suite = getattr(request, "param", SUITE)
    if os.geteuid() != 0 or not shutil.which("mmdebstrap"):
        pytest.skip("a Debian in a folder needs root rights and mmdebstrap (make deps)")
    archive = BUILD / f"bare-{suite}.tar"

    def make(run):
        mirror = subprocess.run(
            ["sh", "tests/packaging/mirror.sh"], capture_output=True, text=True, check=False
        )
        if mirror.returncode != 0:
            pytest.skip(mirror.stdout)
        run("mmdebstrap", "--variant=apt", suite, work / "part.tar", mirror.stdout.strip(), seconds=BUILD_S)
        (work / "part.tar").rename(archive)

    builds.once(f"bare-{suite}", lambda run: None if archive.exists() else make(run))
    run("tar", "-x", "--numeric-owner", "-C", root, "-f", archive)
    for name in "hosts", "resolv.conf":
        shutil.copy(f"/etc/{name}", root / "etc")
    (root / "etc/apt/apt.conf.d/yes").write_text(
        'APT::Get::Assume-Yes "true";\nDPkg::Options { "--force-unsafe-io"; };\n'
    )
    return Debian(run, root, namespaces)
