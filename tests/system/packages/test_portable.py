"""The wheel and the archive of `make portable`, installed as the manual says, and the jobs of docs/guide/tutorial.md."""

import platform
import re
import shutil
import subprocess
import sys
import zipfile

import pytest

from harness import ROOT
from harness.manual import blocks

INSTALLING = (ROOT / "docs/guide/install.md").read_text()
WHEEL, ARCHIVE = re.findall(r"(?ms)^```sh\n(.*?)^```", INSTALLING.split("\n## A wheel and an archive\n")[1])[:2]
NODE = """
dqlite serve --dir node --address 127.0.0.1:9301 &
dqlite -s 127.0.0.1:9301 app "CREATE VIRTUAL TABLE t USING fts5 (a); INSERT INTO t VALUES ('served ' || sqrt(4))"
mkdir mount
dqlite mount -s 127.0.0.1:9301 mount &
timeout 60 sh -c 'until [ -d mount/db ]; do sleep 0.1; done'
grep -q -a "served 2.0" mount/db/app
"""
PROGRAM = """
import sqlite3, sys
with sqlite3.connect(sys.argv[1]) as db:
    db.execute("INSERT INTO t VALUES (?)", sys.argv[1:])
"""


def in_bare_debian(test):
    for mark in pytest.mark.long, pytest.mark.busy, pytest.mark.timeout(900), pytest.mark.takes(200):
        test = mark(test)
    return test


@pytest.fixture
def home(release, debian):
    """The home directory in the Debian, with the wheel and the archive."""
    for file in [*release.glob("*.whl"), *release.glob("*.tar.gz")]:
        shutil.copy(file, debian.root / "root")
    return debian.root / "root"


@pytest.fixture
def mountable(fuse, run, debian):
    run("cp", "--archive", "/dev/fuse", debian.root / "dev")


@in_bare_debian
@pytest.mark.parametrize("debian", ["bookworm"], indirect=True)
def test_the_archive_needs_no_sqlite(debian, home, mountable):
    assert not list(debian.root.glob("usr/lib/*/libsqlite3*"))
    debian.shell(f"{ARCHIVE}{NODE}dqlite run -- grep -q /usr/local/lib/dqlite/preload.so /proc/self/maps")


@in_bare_debian
@pytest.mark.parametrize("debian", ["bookworm"], indirect=True)
def test_the_wheel_works_through_a_link_into_a_path_with_spaces(debian, home, mountable):
    debian.install("apt-get install --no-install-recommends python3-venv")
    (home / "program.py").write_text(PROGRAM)
    debian.shell(f"mkdir 'my project' && mv ./*.whl 'my project' && cd 'my project'\n{WHEEL}")
    (debian.root / "usr/local/bin/dqlite").symlink_to("/root/my project/venv/bin/dqlite")
    commands = """
        dqlite link -s 127.0.0.1:9301 app linked.db
        dqlite run -- 'my project/venv/bin/python' program.py linked.db
        python3 program.py mount/db/app
        dqlite -s 127.0.0.1:9301 app "SELECT a FROM t" > rows
        'my project/venv/bin/pip' uninstall --yes dqlite"""
    debian.shell(NODE + commands)
    assert (home / "rows").read_text().splitlines() == ["served 2.0", "linked.db", "mount/db/app"]
    assert not [file for file in (home / "my project/venv").rglob("*") if file.is_file() and "dqlite" in str(file.relative_to(home))]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_its_newer_sqlite_loads_and_backs_up_what_that_of_debian_12_does(release, run, serve, work):
    run("tar", "-xf", *release.glob("*.tar.gz"), "--strip-components=1", "-C", work)
    program = work / "bin/dqlite"
    servers = "-s", serve(1, program=program).servers
    run("sqlite3", work / "narrow.db", "CREATE TABLE t AS SELECT 'é' || char(0) || 'x' AS a")
    wide = "BEGIN; PRAGMA encoding = 'UTF-16le'; CREATE VIRTUAL TABLE f USING fts4 (a, content=''); COMMIT"
    run(program, *servers, "app", wide)
    run(program, "load", *servers, "app", work / "narrow.db")
    assert "Not checked: table f" in run(program, "backup", *servers, "app", work / "copy.db")
    assert run("sqlite3", work / "copy.db", "SELECT hex(a) FROM t") == "E90000007800\n"


@in_bare_debian
def test_everyday_jobs(debian, home):
    """Every section of docs/guide/tutorial.md runs as printed."""
    debian.install("apt-get install --no-install-recommends python3-venv")
    (home / "jobs").mkdir()
    (home / "jobs/A wheel and an archive").write_text(WHEEL)
    for heading in re.findall(r"(?m)^## (.*)", (ROOT / "docs/guide/tutorial.md").read_text()):
        (home / "jobs" / heading).write_text(blocks(heading, "docs/guide/tutorial.md")["sh"])
    shutil.copy(ROOT / "tests/system/packages/everyday.sh", home)
    played = re.findall(r"(?m)^--- (.*)", debian.shell("bash everyday.sh"))
    assert set(played) == {job.name for job in (home / "jobs").iterdir()}


@pytest.fixture
def pack(run, work):
    """pack(LIBRARY, VERSION) packs a program that needs a symbol with this version of this library."""

    def play(library, version):
        (work / "library.c").write_text("int needed(void) { return 0; }")
        (work / "program.c").write_text("int needed(void); int main(void) { return needed(); }")
        (work / "versions").write_text(f"{version} {{ needed; }};")
        (work / "prefix/bin").mkdir(parents=True)
        flags = ["-shared", "-nostdlib", f"-Wl,-soname,{library},--version-script=versions"]
        run("cc", *flags, "-o", "library.so", "library.c", cwd=work)
        run("cc", "-nostdlib", "-Wl,--entry=main", "-o", "prefix/bin/dqlite", "program.c", "library.so", cwd=work)
        command = [sys.executable, ROOT / "packaging/portable/pack.py", work / "prefix", "1.2", work]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    return play


@pytest.mark.parametrize(("version", "tag"), [("GLIBC_2.9", "2_28"), ("GLIBC_2.34", "2_34"), ("GLIBC_2.35", "2_35")])
def test_the_tag_names_the_needed_glibc(pack, work, version, tag):
    assert pack("libm.so.6", version).returncode == 0
    tag = f"py3-none-manylinux_{tag}_{platform.machine()}"
    with zipfile.ZipFile(work / f"dqlite-1.2-{tag}.whl") as wheel:
        assert f"Tag: {tag}\n" in wheel.read("dqlite-1.2.dist-info/WHEEL").decode()


@pytest.mark.parametrize(
    ("library", "version", "named"),
    [
        ("libm.so.6", "GLIBC_2.36", "GLIBC_2.36"),
        ("libc.so.6", "GLIBC_ABI_DT_RELR", "GLIBC_ABI_DT_RELR"),
        ("libgcc_s.so.1", "GCC_13.0.0", "GCC_13.0.0"),
        ("libsqlite3.so.0", "GLIBC_2.2.5", "libsqlite3.so.0"),
    ],
)
def test_files_that_need_too_much_are_not_packed(pack, work, library, version, named):
    done = pack(library, version)
    assert done.returncode == 1 and f"dqlite needs {named}," in done.stderr
    assert not list(work.glob("dqlite-*"))
