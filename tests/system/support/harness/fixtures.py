"""The fixtures of the system tests.

The modules `cluster` and `network` read the environment when they are imported, which must be after a worker
has got its ports. So fixtures import them.
"""

import contextlib
import hashlib
import itertools
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness import BUILD, INSIDE_WORK, PATIENCE, ROOT, SUPPORT, building, downloaded, locked
from harness.builds import BUILD_S, Builds
from harness.processes import Runner, descendants, end_descendants, excerpt, succeeds
from harness.rules import log_of, logs

WORK = pytest.StashKey[Path]()
HAS_FAILED = pytest.StashKey[bool]()
LAST_RELEASE = "ad547b92"
SHOWN_LOGS = 6
SHOWN_LINES = 10
NAMESPACES = ["sh", SUPPORT / "namespaces.sh"]
# Disks that a test mounts end with this namespace, whatever becomes of the test.
OWN_MOUNTS = ["unshare", "--mount", "--propagation", "private"]
# Parameters of the fixture `release`: the installed C library, and those of Debian 13 and of unstable.
RELEASES = [
    pytest.param(None, id="installed"),
    *(pytest.param(release, marks=pytest.mark.other_release) for release in ("1.18.1", "unstable")),
]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and WORK in item.stash and any(item.stash[WORK].glob("*")):
        item.stash[HAS_FAILED] = True
        work = item.stash[WORK]
        text = ""
        for log in sorted(work.rglob("node*.log"), key=os.path.getmtime)[-SHOWN_LOGS:]:
            lines = excerpt(re.sub(r"(?m)^LIBRAFT .*\n", "", log.read_text(errors="replace"))).splitlines()
            # A backtrace pushes the text of a panic out of the last lines.
            panics = [
                f"{line} {after}" for line, after in itertools.pairwise(lines) if " panicked at " in line
            ]
            text += "\n".join([f"--- {log.relative_to(work)}", *panics, *lines[-SHOWN_LINES:], ""])
        report.sections.append((f"files kept in {work}", text))
    return report


@pytest.fixture(autouse=True)
def work(request: pytest.FixtureRequest) -> Iterator[Path]:
    """An empty directory, which stays if the test fails. All processes of the test end before it is removed."""
    if INSIDE_WORK:
        yield Path(INSIDE_WORK)
        return
    BUILD.mkdir(exist_ok=True)
    # The name is short, because that of a Unix socket has at most 107 bytes.
    path = Path(tempfile.mkdtemp(prefix=f"{request.node.originalname[5:17]}.", dir=BUILD))
    request.node.stash[WORK] = path
    older = descendants()
    yield path
    end_descendants(spared=older)
    if HAS_FAILED not in request.node.stash:
        shutil.rmtree(path, ignore_errors=True)


@pytest.fixture
def run(request: pytest.FixtureRequest) -> Runner:
    """run(*command, env={}, cwd=, seconds=) returns the output; run.start(...) returns a Popen."""
    busy = request.node.get_closest_marker("busy")
    niceness = busy.kwargs.get("niceness", 5) if busy else 0
    is_shown = request.config.option.capture == "no" and not INSIDE_WORK
    return Runner(log_of(request.node), niceness, is_shown)


@pytest.fixture
def setting(request: pytest.FixtureRequest) -> Callable:
    """setting(NAME, gate, long=, campaign=): the environment variable, or the value for this kind of run."""

    def choose(name: str, gate, long=None, campaign=None):
        options = request.config.option
        long = gate if long is None else long
        campaign = long if campaign is None else campaign
        value = campaign if options.campaign else long if options.long else gate
        return type(value)(os.environ[name]) if os.environ.get(name) else value

    return choose


@pytest.fixture
def seed(setting: Callable) -> Callable[..., int]:
    """seed(): the environment variable SEED, or 1, or in a campaign a new number."""

    def choose() -> int:
        value = setting("SEED", 1, campaign=int(time.time()))
        print(f"SEED={value}")
        return value

    return choose


@pytest.fixture
def free_address() -> Callable[[], str]:
    """Each call returns another "127.0.0.1:PORT" that is free, and that no other worker uses."""
    from network import Loopback

    loopback = Loopback()
    return lambda: loopback.address(None)


@pytest.fixture
def builds(request: pytest.FixtureRequest) -> Builds:
    return Builds(logs(request.config), request.config.option.build, request.config.option.long)


@dataclass
class Prefix:
    """An installation of library and program."""

    path: Path

    def __post_init__(self) -> None:
        self.program, self.lib, self.include = (self.path / part for part in ("bin/dqlite", "lib", "include"))


@pytest.fixture
def stage(builds: Builds) -> Prefix:
    """The installation under test, in build/stage."""
    builds.stage()
    prefix = Prefix(BUILD / "stage")
    if not (prefix.lib / "libdqlite.so.0").exists():
        pytest.fail("there is no library in build/stage; run: make stage", pytrace=False)
    return prefix


@pytest.fixture
def cc(run: Runner, stage: Prefix, work: Path) -> Callable[..., Path]:
    """cc(NAME, *sources_and_flags) compiles a C program with the staged headers, and returns its path."""

    def build(name: str, *arguments: object) -> Path:
        flags = ["-std=gnu23", "-g", "-pthread", "-Wall", "-Wextra", f"-I{stage.include}", f"-L{stage.lib}"]
        run("cc", *flags, "-o", work / name, *arguments)
        return work / name

    return build


@pytest.fixture
def script(run: Runner, stage: Prefix) -> Callable[..., str]:
    """script(PATH, *arguments, NAME=value) runs a shell script that needs build/stage."""
    return lambda path, *arguments, **env: run("sh", path, *arguments, env=env)


@pytest.fixture
def release(request: pytest.FixtureRequest, builds: Builds, monkeypatch: pytest.MonkeyPatch) -> str | None:
    """The C release of a test, if it is not the installed one. `each_release` runs a test with all of them."""
    if chosen := getattr(request, "param", None):
        monkeypatch.setenv("PEER_RELEASE", chosen)
    if chosen := os.environ.get("PEER_RELEASE"):
        # The scripts that ask for it again then find it, or skip their test with the reason.
        builds.once(f"peer-{chosen}", lambda _: succeeds("sh", SUPPORT / "peer.sh", chosen))
    return chosen or None


each_release = pytest.mark.parametrize("release", RELEASES, indirect=True)


@pytest.fixture
def libraries(stage: Prefix, release: str | None) -> dict[str, Path]:
    """The folders of libdqlite.so.0: "ours", and "C" if there is one. With LIBRARY=debian, both are C."""
    listed = subprocess.run(["ldconfig", "-p"], capture_output=True, text=True, check=True).stdout
    installed = re.search(r"libdqlite\.so\.0 .* => (.*)/", listed)
    peer = os.environ.get("PEER_LIBRARY") or installed and installed[1]
    if release:
        done = subprocess.run(
            ["sh", SUPPORT / "peer.sh", release], capture_output=True, text=True, check=False
        )
        if done.returncode != 0:
            pytest.skip(done.stdout + done.stderr)
        peer = f"{done.stdout.strip()}/lib"
    found = {"ours": stage.lib} | ({"C": Path(peer)} if peer else {})
    return found | ({"ours": found["C"]} if os.environ.get("LIBRARY") == "debian" else {})


@pytest.fixture
def c_library(libraries: dict[str, Path]) -> Path:
    """The folder of the C library. Skips the test if there is none."""
    if "C" not in libraries:
        pytest.skip("Debian's libdqlite0 is not installed (make deps)")
    return libraries["C"]


@pytest.fixture
def members(
    work: Path, cc: Callable, libraries: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable]:
    """members("ours", "C", ...) forms a `Cluster` of c-tests/member.c. Its keywords are those of `Cluster`."""
    import cluster

    monkeypatch.setenv("MEMBER", str(cc("member", "c-tests/member.c", "-Wno-address", "-ldqlite")))
    for name, variable in (cluster.OURS, "OUR_LIBRARY_PATH"), (cluster.C, "C_LIBRARY_PATH"):
        monkeypatch.setenv(variable, str(libraries.get(name, "")))
        monkeypatch.setitem(cluster.LIBRARIES, name, os.environ[variable])
    with contextlib.ExitStack() as stack:
        yield lambda *kinds, **settings: stack.enter_context(cluster.Cluster(work, **settings)).form(kinds)


@pytest.fixture
def scenario(
    request: pytest.FixtureRequest, run: Runner, work: Path, members: Callable
) -> Callable[..., str]:
    """scenario(FILE, *arguments) runs a Python program beside the test. Its first argument is `work`.

    It can form clusters as `members` does. `enter` is a command that runs it in surroundings of its own.
    """

    def play(file: str, *arguments: object, enter=(), python: object = sys.executable, **options) -> str:
        __tracebackhide__ = True
        return run(*enter, python, request.path.parent / file, work, *arguments, **options)

    return play


@pytest.fixture
def serve(work: Path, stage: Prefix, free_address: Callable[[], str]) -> Iterator[Callable]:
    """serve(3, *options) forms a `ServedCluster`. `program` is another `dqlite` than the staged one.

    Its elections are slow, and its term must stay as that of a `Cluster`. A test that waits for the election
    timeout asks for `quick_elections`, which are the default of the program, or sets a network latency.
    """
    from cluster import STEADY_MS
    from harness.served import ServedCluster

    def form(
        count: int = 3, *options: object, program: Path = stage.program, quick_elections: bool = False
    ) -> ServedCluster:
        cluster = stack.enter_context(ServedCluster(work, free_address))
        has_latency = any(str(option).startswith("--network-latency") for option in options)
        is_steady = not quick_elections and not has_latency
        if is_steady:
            cluster.timing_options = [f"--network-latency={STEADY_MS}ms"]
        for _ in range(count):
            cluster.serve(program, options)
        # With two servers, only one votes.
        cluster.wait_for_voters(3 if count >= 3 and "--voters" not in options else 1)
        if is_steady:
            cluster.keep_term()
        return cluster

    with contextlib.ExitStack() as stack:
        yield form


@pytest.fixture
def launch(work: Path, stage: Prefix, free_address: Callable[[], str]) -> Callable:
    """launch(*options, address=) starts one `Server` in `work`, and waits for nothing.

    It is for nodes that `serve` cannot ask: with rights, behind a proxy, or before they have a cluster.
    """
    from harness.served import Server

    numbers = itertools.count(1)

    def start(*options: object, address: str | None = None) -> Server:
        server = Server(stage.program, work / f"node{next(numbers)}", address or free_address(), options)
        server.enter = ["env", "-C", work]
        server.launch()
        return server

    return start


@pytest.fixture
def dqlite(stage, work):
    """dqlite(*arguments, code=0) runs the program in `work`, checks its exit code, and returns all output.

    Its client.env is that of `work`/config, and not that of whoever runs the tests.
    """

    def call(*arguments, code=0, program=stage.program):
        done = subprocess.run(
            [program, *map(str, arguments)],
            cwd=work,
            env=os.environ | {"XDG_CONFIG_HOME": str(work / "config")},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=60 * PATIENCE,
            check=False,
        )
        assert done.returncode == code, done.stdout
        return done.stdout

    return call


@pytest.fixture
def python_with(builds: Builds) -> Callable[..., Path]:
    """python_with("django==5.2.7", ...) returns a Python that has these packages. It is kept in build/python."""

    def install(*packages: str, python: object = sys.executable) -> Path:
        assert all("==" in package for package in packages), "every package needs its exact version"
        name = hashlib.sha256(repr((str(python), sorted(packages))).encode()).hexdigest()[:12]
        folder = BUILD / "python" / name
        pip = [sys.executable, "-m", "pip", "--python", folder / "bin/python", "--disable-pip-version-check"]

        def build(run: Runner) -> None:
            with locked(folder.with_suffix(".lock")):
                if not (folder / "packages").exists():
                    run(python, "-m", "venv", "--clear", "--without-pip", folder)
                    run(*pip, "install", "--no-compile", *packages, seconds=BUILD_S)
                    (folder / "packages").write_text("\n".join(packages))

        builds.once(f"python-{name}", build)
        return folder / "bin/python"

    return install


@pytest.fixture
def clients_python(builds: Builds) -> Path:
    """A Python with the clients of dqlite from PyPI."""
    builds.download("python-clients")
    if not (python := BUILD / "venv/bin/python").exists():
        pytest.skip("the Python clients are missing (make deps)")
    return python


@pytest.fixture
def minio(builds: Builds) -> str:
    """The program of the S3 server MinIO."""
    builds.download("minio")
    if not (program := shutil.which("minio") or shutil.which(BUILD / "minio/bin/minio")):
        pytest.skip("there is no MinIO, and micromamba has not installed it")
    return program


@pytest.fixture
def promtool(run: Runner) -> Path:
    """The checker of Prometheus. Its package is only unpacked, because an installation would start a server."""
    architecture = run("dpkg", "--print-architecture").strip()
    unpack = ["sh", "tests/packaging/unpack.sh", "bookworm", architecture, BUILD / "prometheus", "prometheus"]
    with building():
        done = subprocess.run(unpack, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        pytest.skip(done.stdout)
    return BUILD / "prometheus/usr/bin/promtool"


@pytest.fixture
def last_release(run: Runner) -> Callable[[], Prefix]:
    """last_release() builds and installs it from the history of git, once."""

    def build(folder: Path) -> None:
        run("sh", "-c", f'git archive {LAST_RELEASE} | tar -x -C "$0"', folder)
        cargo = f"CARGO=cargo --config={SUPPORT / 'unoptimised.toml'}"
        run("env", "-u", "CARGO_TARGET_DIR", "make", "stage", cargo, cwd=folder, seconds=BUILD_S)
        shutil.rmtree(folder / "target")

    return lambda: Prefix(downloaded(f"release-{LAST_RELEASE}", build) / "build/stage")


@pytest.fixture
def namespaces() -> list[object]:
    """A command that runs another one with a network, processes and mounts of its own."""
    if missing := subprocess.run(NAMESPACES, capture_output=True, text=True, check=True).stdout:
        pytest.skip(missing)
    return NAMESPACES


@pytest.fixture
def small_disks(work: Path) -> list[str]:
    """A command that runs another one where it may mount a tmpfs."""
    if not succeeds(*OWN_MOUNTS, "mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", work):
        pytest.skip("this user may not mount a tmpfs")
    return OWN_MOUNTS


@pytest.fixture
def loop_disks(work: Path) -> list[str]:
    """A command that runs another one where it may mount a file as a disk."""
    image, place = work / "probe.img", work / "probe"
    place.mkdir()
    image.write_bytes(bytes(4 << 20))
    if not succeeds("mkfs.ext4", "-q", image):
        pytest.skip("there is no mkfs.ext4")
    if not succeeds(*OWN_MOUNTS, "mount", "-o", "loop", image, place):
        pytest.skip("this user may not mount a file as a disk")
    return OWN_MOUNTS


@pytest.fixture(autouse=True)
def at_the_root(monkeypatch: pytest.MonkeyPatch) -> None:
    """Relative paths in tests begin at the root of the repository."""
    monkeypatch.chdir(ROOT)
