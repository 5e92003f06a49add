"""The static library and the static program for musl, built more quickly than for a release."""

import json
import re
import shutil
from pathlib import Path

import pytest

from harness import CARGO, ROOT, SUPPORT
from harness.musl import PREFIX, make, output

pytestmark = [
    pytest.mark.long,
    pytest.mark.takes(60),
    pytest.mark.xdist_group("static"),
    # The builds here have a low priority and lock the directory of the stage, for which most tests wait.
    pytest.mark.usefixtures("stage"),
]
# What a host has of its own, beside our library.
HOST = PREFIX / "host"
INCLUDES = [f"-I{PREFIX}/include", f"-I{HOST}"]
# As in the builds of Juju and of MicroK8s.
LIBRARIES = [f"-L{PREFIX}/lib", f"-L{HOST}", "-luv", "-ldqlite", "-llz4", "-lsqlite3"]


def build_host_libraries(run):
    """SQLite with its default options. libuv and liblz4 are empty: nothing of them is needed."""
    packages = json.loads(output(*CARGO, "metadata", "--format-version=1"))["packages"]
    manifest = next(package["manifest_path"] for package in packages if package["name"] == "libsqlite3-sys")
    source = Path(manifest).parent / "sqlite3"
    shutil.rmtree(HOST, ignore_errors=True)
    HOST.mkdir(parents=True)
    shutil.copy(source / "sqlite3.h", HOST)
    run("musl-gcc", "-c", source / "sqlite3.c", cwd=HOST)
    for archive in ["libsqlite3.a", "sqlite3.o"], ["libuv.a"], ["liblz4.a"]:
        run("ar", "rc", *archive, cwd=HOST)


@pytest.fixture
def library(builds):
    """Optimised, because the calls would not fit into musl's default stack otherwise."""
    builds.once("static-library", lambda run: make(run, "static-library", 2), niceness=12)
    builds.once("static-host", build_host_libraries, niceness=12)


@pytest.fixture
def program(static_program):
    return static_program


@pytest.fixture
def c_test(library, run, work, free_address):
    """c_test(NAME, *flags) links a program of c-tests statically, runs it, and returns its output."""

    def play(name, *flags):
        sources = [f"c-tests/{each}.c" for each in (name, "checks", "wire_client")]
        run("musl-gcc", "-static", *INCLUDES, "-o", work / name, *sources, *flags, *LIBRARIES)
        (work / "data").mkdir()
        return run(work / name, work / "data", free_address(), free_address(), env={"RUST_BACKTRACE": 1})

    return play


def assert_static(path):
    headers = output("readelf", "--program-headers", "--dynamic", "--wide", path)
    assert "LOAD" in headers
    assert not re.search("INTERP|NEEDED", headers)


def test_library_has_only_the_symbols_of_the_api(library):
    """So it neither replaces the host's malloc nor collides with another library in Rust."""
    found = output("nm", "--extern-only", "--defined-only", "--just-symbols", PREFIX / "lib/libdqlite.a")
    expected = re.findall(r"(?m)^[A-Z]\S* (\S+)$", (ROOT / "c-tests/symbols.txt").read_text())
    assert sorted(found.split()) == sorted(expected)


def test_flags_of_pkg_config_suffice(library, run, work):
    flags = run("pkg-config", "--static", "--cflags", "--libs", PREFIX / "lib/pkgconfig/dqlite.pc").split()
    run("musl-gcc", "-static", f"-I{HOST}", f"-L{HOST}", "-o", work / "link", "c-tests/link.c", *flags)
    run(work / "link")


@pytest.mark.parametrize("name", ["lifecycle", "threads", "server", "client"])
def test_calls_fit_into_the_default_stack(c_test, name):
    c_test(name, "c-tests/on_thread.c", "-Wl,--wrap=main")


@pytest.mark.parametrize("option", ["", ",--gc-sections", ",--eh-frame-hdr"])
def test_host_survives_panics(c_test, monkeypatch, option):
    # The allocator reads the clock to return memory later. It would take the one failure, and ignore it.
    monkeypatch.setenv("MIMALLOC_PURGE_DELAY", "-1")
    assert c_test("panics", f"-Wl,--wrap=clock_gettime{option}").count(" panicked at ") == 2


@pytest.mark.parametrize("flags", [[], ["-DOWN_ALLOCATOR"]], ids=["ours", "own"])
def test_sqlite_uses_our_allocator_unless_the_host_has_its_own(c_test, flags):
    c_test("allocators", "-Wl,--wrap=malloc", *flags)


@pytest.mark.compiles
def test_cluster_of_go_dqlite(library, namespaces, run, work):
    """Without the larger stacks for which Juju and MicroK8s ask the linker."""
    run("sh", SUPPORT / "go_modules.sh")
    env = {
        "CC": "musl-gcc",
        "CGO_CFLAGS": " ".join(INCLUDES),
        "CGO_LDFLAGS": " ".join(LIBRARIES),
        "GOTOOLCHAIN": "local",
        "GOWORK": "off",
    }
    flags = ["-buildvcs=false", "-tags=libsqlite3", "-ldflags=-s -w -linkmode external -extldflags -static"]
    run("go", "build", *flags, "-o", work / "go-app", ".", env=env, cwd=SUPPORT / "go-app")
    assert_static(work / "go-app")
    (work / "data").mkdir()
    run(*namespaces, "sh", "tests/system/compat/go_alone.sh", work / "go-app", work / "data", 9001)


def test_cluster_of_the_program(program, serve, run):
    assert_static(program)
    cluster = serve(3, program=program)
    by_name = cluster.servers.replace("127.0.0.1", "localhost")
    run(program, "-s", by_name, "test", "CREATE TABLE t (a); INSERT INTO t VALUES ('kept')")
    lost = cluster.leader()
    lost.kill()
    assert "kept" in run(program, "-s", by_name, "test", "SELECT a FROM t")
    assert "Sound" in run(program, "check", lost.directory)


def test_the_program_mounts(program, mount_host, serve):
    cluster = serve(1)
    mount = mount_host.mount(cluster.servers, program=program)
    mount_host.connect(mount.db / "app").exec("CREATE TABLE t AS SELECT 1 AS a")
    mount.stop()
    assert cluster.query("SELECT a FROM t", "app") == [(1,)]
