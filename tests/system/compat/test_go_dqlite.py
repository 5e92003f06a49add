"""go-dqlite on our library: Debian's unmodified programs, a program of ours, and its own tests."""

import pytest

from harness import BUILD, BUILD_S, SUPPORT
from harness.fixtures import each_release


@pytest.fixture
def encrypted_node(builds):
    return builds.program("encrypted")


@pytest.fixture
def compiled(builds, stage):
    """Fills the cache of Go for go.sh, with its flags, so that the suite does not compile while it runs alone."""
    raft = BUILD / "go/raft"
    env = {"GOTOOLCHAIN": "local", "GOWORK": "off", "GOFLAGS": "-buildvcs=false"}
    env |= {"CGO_CFLAGS": f"-O1 -I{stage.include} -I{raft}", "CGO_LDFLAGS": f"-L{stage.lib} -L{raft}"}
    command = ["go", "list", "-export", "-deps", "-tags", "libsqlite3"]

    def build(run):
        run("sh", SUPPORT / "go_modules.sh")
        run(*command, ".", cwd=SUPPORT / "go-app", env=env, seconds=BUILD_S)
        run(*command, "-test", "./...", cwd=BUILD / "go/v3", env=env, seconds=BUILD_S)

    builds.once("go-dqlite", build)


def test_demo_with_one_node(script):
    script("tests/system/compat/demo.sh")


@each_release
@pytest.mark.takes(20)
def test_demo_with_three_nodes(script, release):
    script("tests/system/compat/cluster.sh")


def test_benchmark(script, setting):
    """Debian's dqlite-benchmark reads and writes on our library without an error."""
    script("tests/system/compat/benchmark.sh", BENCHMARK_SECONDS=setting("BENCHMARK_SECONDS", 5, long=30))


def test_reconfigure(script):
    """The command `.reconfigure` of Debian's shell recovers a stopped cluster on our library."""
    script("tests/system/compat/go_reconfigure.sh")


@pytest.mark.takes(30)
@pytest.mark.compiles
def test_encrypted_cluster_of_go_and_rust(script, encrypted_node):
    script("tests/system/compat/encrypted.sh")


@pytest.mark.takes(60)
@pytest.mark.timeout(600)
def test_go_app(script, compiled):
    """The program in support/go-app is built with our header, and passes its checks on our library."""
    script("tests/system/compat/go.sh", GO_SUITES="")


@pytest.mark.alone
@pytest.mark.timeout(600)
def test_suite_of_go_dqlite(script, compiled):
    """Some of its tests give a commit 100 ms."""
    script("tests/system/compat/go.sh", GO_SUITES="3", GO_APP=0)
