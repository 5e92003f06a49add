"""Debian 12 with systemd in containers, and the packages of this tree. Each test has new machines."""

import hashlib
import os
import shutil
import sys
from pathlib import Path

import pytest

from harness import BUILD, TARGET, downloaded
from harness.fixtures import LAST_RELEASE

HERE = Path(__file__).parent
PACKAGES = ["dqlite-tools", "dqlite-vfs"]
# The files that pack.sh needs, and their places in an installation.
BUILT_FILES = {
    "dqlite": "bin/dqlite",
    "dqlite.1": "share/man/man1/dqlite.1",
    "dqlite.bash": "share/bash-completion/completions/dqlite",
    "dqlite.fish": "share/fish/vendor_completions.d/dqlite.fish",
    "dqlite.zsh": "share/zsh/site-functions/_dqlite",
    "libcowsql.so": "lib/libcowsql.so",
    "libdqlite.a": "lib/libdqlite.a",
    "libdqlite.so": "lib/libdqlite.so",
    "libdqlite_preload.so": "lib/dqlite/preload.so",
    "libdqlite_vfs.so": "lib/dqlite/vfs.so",
}


@pytest.fixture
def image(run):
    """The root file system, which is kept until the script changes."""
    if os.geteuid() != 0 or not shutil.which("systemd-nspawn"):
        pytest.skip("the machines need root rights and systemd-nspawn (sh tests/deps.sh ansible)")
    digest = hashlib.sha256((HERE / "image.sh").read_bytes()).hexdigest()[:12]
    return downloaded(f"ansible-{digest}", lambda folder: run("sh", HERE / "image.sh", folder)) / "root"


@pytest.fixture
def share(run, builds, work):
    """The machines' /share. Its folder "first" has the packages, and "second" the same with a higher version."""
    source = Path(os.environ.get("VM_NEW") or TARGET / "release")
    packed = source if any(source.glob("*.deb")) else BUILD / "vm-new"

    def pack(run):
        shutil.rmtree(packed, ignore_errors=True)
        run("sh", HERE.parent / "vm/pack.sh", source, packed)

    if packed != source:
        builds.once(packed.name, pack)
    share = work / "share"
    for name in "first", "second":
        (share / name).mkdir(parents=True)
    for package in PACKAGES:
        (file,) = packed.glob(f"{package}_*.deb")
        shutil.copy(file, share / "first")
        run("dpkg-deb", "--raw-extract", file, work / package)
        run("sed", "-i", "/^Version:/s/$/+second/", work / package / "DEBIAN/control")
        run("dpkg-deb", "-Znone", "--build", work / package, share / "second")
    shutil.copy(HERE / "shop.py", share)
    return share


@pytest.fixture
def old_packages(run, work, share, last_release):
    """Puts the packages of the last release, with its role, into /share/old."""
    prefix = last_release().path
    (built := work / "built").mkdir()
    for name, path in BUILT_FILES.items():
        (built / name).symlink_to(prefix / path)
    run("sh", HERE.parent / "vm/pack.sh", built, work / "old", LAST_RELEASE)
    (share / "old").mkdir()
    for package in PACKAGES:
        shutil.copy(*(work / "old").glob(f"{package}_*.deb"), share / "old")


def install_ansible(run, share, desk, version):
    """Replaces Debian's ansible-core on the workstation."""
    wheels = ["--python-version=3.11", "--only-binary=:all:", f"ansible-core=={version}"]
    run(sys.executable, "-m", "pip", "install", "--quiet", "--target", share / "ansible", *wheels)
    start = "PYTHONPATH=/share/ansible exec python3 -m ansible playbook"
    desk.write("/usr/bin/ansible-playbook", f'#!/bin/sh\n{start} "$@"\n')
    assert version in desk("ansible-playbook --version")


@pytest.fixture
def empty_site(run, work, image, share):
    """Only the workstation."""
    from harness.production import Site

    site = Site(run, work, image, share)
    try:
        site.desk("apt-get install --yes /share/first/dqlite-tools_*.deb")
        if version := os.environ.get("ANSIBLE_CORE"):
            install_ansible(run, share, site.desk, version)
        yield site
    finally:
        site.close()


@pytest.fixture
def small_site(empty_site):
    """One machine for a node, and two for applications. web2 runs the backup."""
    empty_site.add("db1", dqlite_zone=1)
    for name in "web1", "web2":
        empty_site.add(name)
    empty_site.settings["dqlite_backup"]["machine"] = "web2"
    return empty_site


@pytest.fixture
def site(empty_site):
    """Three machines for nodes and two for the application, which runs on a plain file on web1."""
    site = empty_site
    for zone in 1, 2, 3:
        site.add(f"db{zone}", dqlite_zone=zone)
    for name in "web1", "web2":
        site.add(name)
    site.start_old_application("web1")
    site.shop |= {"machines": ["web1", "web2"], "move_from": "web1", "old_units": ["shop.service"]}
    return site
