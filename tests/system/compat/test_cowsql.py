"""libcowsql.so.0, its header and its file for pkg-config, beside those of Debian 13."""

import re
import sys
from pathlib import Path

import pytest

from harness import BUILD, ROOT

EXPECTED = ROOT / "c-tests/cowsql.txt"
STRICT = ["-Wall", "-Wextra", "-Werror"]
# Starts a node with each library, in one process.
BOTH = """
import ctypes, signal, sys
for name, directory, address in zip(*[iter(argument.encode() for argument in sys.argv[1:])] * 3):
    library, node = ctypes.CDLL(f"lib{name.decode()}.so.0"), ctypes.c_void_p()
    call = lambda function, *arguments: getattr(library, f"{name.decode()}_node_{function}")(*arguments)
    assert call("create", ctypes.c_ulonglong(1), address, directory, ctypes.byref(node)) == 0
    assert call("set_bind_address", node, address) == 0 and call("start", node) == 0
signal.pause()
"""


@pytest.fixture
def debian(run):
    """The folder /usr of cowsql and of the libraries that it needs."""
    folder, architecture = BUILD / "peers/cowsql", run("dpkg", "--print-architecture").strip()
    packages = "libcowsql0 libcowsql-dev libraft0 libc6 libgcc-s1 liblz4-1 libsqlite3-0 libuv1t64"
    unpack = f'sh tests/packaging/unpack.sh trixie {architecture} "$1" {packages} || exit 77'
    run("sh", "-c", unpack, "sh", folder)
    return folder / "usr"


@pytest.fixture
def probe(run, stage, work, free_address):
    """probe(*flags, enter=(), env={}) compiles c-tests/cowsql.c, runs it and returns its output."""

    def compile_and_run(*flags, enter=(), env=None):
        directory = work / str(len(list(work.iterdir())))
        directory.mkdir()
        ours = run("pkg-config", "--cflags", "--libs", stage.lib / "pkgconfig/cowsql.pc")
        sources = ["c-tests/cowsql.c", "c-tests/wire_client.c"]
        run("cc", *STRICT, *flags, "-o", directory / "cowsql", *sources, *ours.split())
        # The library must work without the other files of the stage.
        (directory / "libcowsql.so.0").symlink_to(stage.lib / "libcowsql.so.0")
        env = {"LD_LIBRARY_PATH": directory, **(env or {})}
        return run(*enter, directory / "cowsql", directory, free_address(), env=env)

    return compile_and_run


def exported(run, library):
    """Kind and name of each symbol."""
    return {tuple(line.split()[1:]) for line in run("nm", "-D", "--defined-only", library).splitlines()}


@pytest.mark.smoke
def test_a_program_sees_what_it_sees_with_cowsql(probe):
    assert probe() == EXPECTED.read_text()


def test_the_variable_of_cowsql_turns_log_lines_on(probe):
    assert re.search(r"^LIBCOWSQL dqlite::", probe(env={"LIBCOWSQL_TRACE": "1"}), re.MULTILINE)


def test_the_library_exports_its_header_and_needs_no_libdqlite(run, stage):
    header, library = stage.include / "cowsql.h", stage.lib / "libcowsql.so.0"
    declared = {("T", name) for name in re.findall(r"\b(cowsql_\w+)\(", header.read_text())}
    assert len(declared) == 42
    tracing = {("T", "cowsqlTracingMaybeEnable"), ("B", "_cowsqlTracingEnabled")}
    assert exported(run, library) == declared | tracing
    dynamic = run("readelf", "-d", library)
    assert "soname: [libcowsql.so.0]" in dynamic and "libdqlite" not in dynamic
    run("cc", "-std=c99", "-Wpedantic", *STRICT, "-fsyntax-only", header)
    run("c++", "-x", "c++", "-Wpedantic", *STRICT, "-fsyntax-only", header)


def test_install_leaves_cowsql_out(run, stage):
    assert "cowsql" not in run("make", "--dry-run", "install", "install-strip")


def test_nodes_of_both_libraries_in_one_process_have_their_own_databases(run, stage, work, free_address):
    from cluster import Client, Refused, wait_for

    addresses, arguments = {"dqlite": free_address(), "cowsql": free_address()}, []
    for name, address in addresses.items():
        (work / name).mkdir()
        arguments += [name, work / name, address]
    run.start(sys.executable, "-c", BOTH, *arguments, env={"LD_LIBRARY_PATH": stage.lib})

    def opened(address):
        try:
            client = Client(address)
            client.open("test")
        except (OSError, Refused):
            return None
        return client

    clients = {name: wait_for(name, lambda at=address: opened(at)) for name, address in addresses.items()}
    for name, client in clients.items():
        client.exec(f"CREATE TABLE {name} (n)")
    for name, client in clients.items():
        with client:
            assert client.query("SELECT name FROM sqlite_master") == [(name,)]


@pytest.mark.long
def test_either_header_works_with_either_library(probe, debian):
    [loader] = debian.glob("lib/*/ld-linux*.so.*")
    with_cowsql, their_header = [loader, "--library-path", loader.parent], f"-I{debian}/include"
    assert probe(their_header, enter=with_cowsql) == EXPECTED.read_text()
    assert probe(their_header) == EXPECTED.read_text()
    assert probe(enter=with_cowsql) == EXPECTED.read_text()


@pytest.mark.long
def test_symbols_prototypes_macros_and_version_are_those_of_cowsql(run, stage, debian):
    [library], [package] = debian.glob("lib/*/libcowsql.so.0"), debian.glob("lib/*/pkgconfig/cowsql.pc")
    public = {symbol for symbol in exported(run, library) if "cowsql" in symbol[1]}
    assert exported(run, stage.lib / "libcowsql.so.0") == public
    run("cc", *STRICT, "-fsyntax-only", f"-I{debian}/include", "-Iinclude", "packaging/cowsql/cowsql.c")

    def macros(folder: Path):
        return set(re.findall(r"#define (COWSQL\w+)", run("cc", "-dM", "-E", folder / "cowsql.h")))

    assert macros(stage.include) == macros(debian / "include")
    ours = stage.lib / "pkgconfig/cowsql.pc"
    assert run("pkg-config", "--modversion", ours) == run("pkg-config", "--modversion", package)
