"""Debian 12 in QEMU, with the packages of this tree and of the last release. Each test has a new machine."""

import hashlib
import os
import platform
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from harness import BUILD, ROOT, TARGET, downloaded
from harness.fixtures import LAST_RELEASE
from harness.guest import QEMU, Guest

HERE = Path(__file__).parent
PACKAGES = ["dqlite-tools", "dqlite-vfs", "libdqlite0"]


@pytest.fixture
def image(run):
    """The folder with disk and kernel, which is kept until the script changes."""
    if os.geteuid() != 0 or platform.machine() != "x86_64" or not shutil.which(QEMU[0]):
        pytest.skip("the virtual machine needs root rights on x86-64, and QEMU (sh tests/deps.sh vm)")
    digest = hashlib.sha256((HERE / "image.sh").read_bytes()).hexdigest()[:12]
    return downloaded(f"vm-{digest}", lambda folder: run("sh", HERE / "image.sh", folder))


@pytest.fixture
def boot(run, builds, work, image):
    """boot(*programs, has_old=) returns a `Guest`. Its /share has these programs, and packages in new and old."""
    share = work / "share"
    guests = []

    def build_old(folder):
        run("sh", "-c", f'git archive {LAST_RELEASE} | tar -x -C "$0"', folder)
        run("env", "-u", "MAKEFLAGS", "-u", "CARGO_TARGET_DIR", "make", "cowsql", cwd=folder)

    def add_packages(name, source, commit=""):
        folder = Path(source) if any(Path(source).glob("*.deb")) else BUILD / f"vm-{name}"

        def pack(run):
            shutil.rmtree(folder, ignore_errors=True)
            run("sh", HERE / "pack.sh", source, folder, commit)

        if folder != Path(source):
            builds.once(folder.name, pack)
        (share / name).mkdir()
        for package in PACKAGES:
            (file,) = folder.glob(f"{package}_*.deb")
            shutil.copy(file, share / name)

    def start(*programs, has_old=False):
        shutil.copytree(HERE / "guest", share)
        shutil.copytree(ROOT / "packaging/containers", share / "containers")
        for name in programs:
            if not (program := shutil.which(BUILD / name / "bin" / name) or shutil.which(name)):
                pytest.skip(f"{name} is missing (sh tests/deps.sh vm)")
            shutil.copy(program, share)
        add_packages("new", os.environ.get("VM_NEW") or TARGET / "release")
        if has_old:
            old = os.environ.get("VM_OLD") or downloaded(LAST_RELEASE, build_old) / "target/release"
            add_packages("old", old, LAST_RELEASE)
        guest = Guest(run, work, image, share)
        guest.boot()
        guests.append(guest)
        return guest

    yield start
    for guest in guests:
        # A machine that hangs or has crashed tells nothing.
        with suppress(OSError, ValueError):
            logs = guest.attempt("journalctl; tail -n 100 /var/log/pods/*/*/*.log").stdout
            run.log.with_suffix(".journal.log").write_text(logs)
        guest.cut_power()
