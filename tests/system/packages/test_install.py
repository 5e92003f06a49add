"""`make install` replaces no other library by accident, and `make uninstall` removes only what is ours."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from harness import ROOT


@pytest.fixture
def make(builds, stage, work):
    """make(*arguments) installs the build under test below `work`, and returns the finished process."""
    command = ["make", "-s", f"BUILT={builds.staged_build}", f"PREFIX={work}/usr", f"SYSCONFDIR={work}/etc"]
    env = {"PATH": os.environ["PATH"]}
    return lambda *arguments: subprocess.run(
        [*command, *arguments], cwd=ROOT, env=env, capture_output=True, text=True, check=False
    )


def files(folder):
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if not path.is_dir()}


@pytest.mark.smoke
def test_uninstall_removes_all_but_the_settings(make, work):
    for _ in "installation", "upgrade":
        assert make("install", "install-cowsql", "install-systemd").returncode == 0
    assert {"bin/dqlite", "lib/libdqlite.so.0", "lib/libcowsql.so.0"} <= files(work / "usr")
    assert make("uninstall").returncode == 0
    assert files(work / "usr") == set() and "default/dqlite" in files(work / "etc")


@pytest.mark.parametrize(("target", "name"), [("install", "libdqlite"), ("install-cowsql", "libcowsql")])
def test_another_library_in_the_same_directory_is_kept(make, work, target, name):
    other = work / f"usr/lib/{name}.so.0"
    other.parent.mkdir(parents=True)
    other.write_text("another library")
    for arguments in [target], [target, "REPLACE=1"], ["uninstall"]:
        assert make(*arguments).returncode != 0
        assert files(work / "usr") == {f"lib/{name}.so.0"} and other.read_text() == "another library"
    assert make(target, f"REPLACE={other}").returncode == 0
    assert other.is_symlink()


def test_uninstalling_the_libraries_leaves_another_command_alone(make, work):
    assert make("install", "LIBRARIES_ONLY=1").returncode == 0
    (work / "usr/bin").mkdir()
    (work / "usr/bin/dqlite").write_text("the shell of go-dqlite")
    assert make("uninstall").returncode == 0
    assert files(work / "usr") == {"bin/dqlite"}


@pytest.mark.inside("small_disks")
def test_the_library_of_the_distribution_is_shadowed_only_by_name(make, run):
    cache = run(shutil.which("ldconfig") or "/sbin/ldconfig", "-p")
    if not (found := re.search(r"=> (\S+/libdqlite\.so\.0)$", cache, re.MULTILINE)):
        pytest.skip("Debian's libdqlite0 is not installed (make deps)")
    local = Path("/usr/local/lib")
    run("mount", "-t", "tmpfs", "tmpfs", local)
    refused = make("install", f"LIBDIR={local}")
    assert refused.returncode != 0 and f"REPLACE={found[1]}" in refused.stderr
    assert files(local) == set()
    assert make("install", f"LIBDIR={local}", f"REPLACE={found[1]}").returncode == 0
    assert "libdqlite.so.0" in files(local)
