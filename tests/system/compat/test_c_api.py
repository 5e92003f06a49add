"""C programs with the installed library, and its ABI."""

import re
import warnings

import pytest

from harness.fixtures import each_release


@pytest.mark.takes(180)
@pytest.mark.timeout(1200)
@pytest.mark.compiles
def test_c_programs(script, setting):
    """The programs of c-tests pass with the shared and with the static library."""
    script("c-tests/run.sh", C_TESTS_LONG=setting("C_TESTS_LONG", 0, long=1))


@pytest.mark.busy
def test_torture(script, setting, seed):
    """The library withstands the random calls of c-tests/torture.c."""
    seconds = setting("TORTURE_SECONDS", 5, long=20)
    script("c-tests/torture.sh", TORTURE_TOOL="none", TORTURE_SECONDS=seconds, SEED=seed())


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.timeout(400)
def test_torture_under_valgrind(script, seed):
    """A stop has 10 s, also under valgrind. The first one takes 3 s, while valgrind translates the code."""
    script("c-tests/torture.sh", TORTURE_TOOL="valgrind", TORTURE_SECONDS=40, SEED=seed())


@each_release
def test_abidiff(script, release):
    """Our ABI differs from that of C dqlite only as tests/packaging/abidiff.txt allows."""
    output = script("tests/packaging/abidiff.sh")
    if added := re.findall(r"a later C release adds (\w+)", output):
        warnings.warn(f"a later C release adds {', '.join(added)}", stacklevel=1)
