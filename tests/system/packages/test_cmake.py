"""The package file for CMake, in an installation that has been moved."""

import subprocess

import pytest

PROJECT = "tests/system/packages/cmake"


@pytest.fixture
def configure(run, stage, work):
    """The command that configures the project with a copy of the stage, for a request of a version."""
    (moved := work / "moved here").mkdir()
    run("cp", "--archive", "--link", stage.lib, stage.include, moved)
    command = ["cmake", "-S", PROJECT, "-B", work / "built", f"-DCMAKE_PREFIX_PATH={moved}"]
    return lambda wanted: [*command, "-Udqlite_DIR", f"-DWANTED={wanted}"]


@pytest.mark.takes(10)
def test_programs_are_built_and_run(run, configure, stage, work, free_address):
    run(*configure("1.18"))
    commands = run("cmake", "--build", work / "built", "--verbose")
    assert "moved here/include" in commands and str(stage.path) not in commands
    address = free_address()
    (work / "script.sql").write_text(
        "CREATE TABLE IF NOT EXISTS t (a)\nINSERT INTO t VALUES (1)\nSELECT count(*) FROM t\n"
    )
    for rows, kind in enumerate(["shared", "static"], 1):
        program = work / "built" / kind
        assert ("moved here/lib/libdqlite.so.0" in run("ldd", program)) == (kind == "shared")
        with open(work / "script.sql") as script:
            assert run(program, address, work / "data", stdin=script).split()[-1] == str(rows)


def test_versions(configure):
    """CMake finds the package only if the requested version is compatible."""
    served = ["", "1", "1.11.1", "1.18.7;EXACT", "1.15...1.18.7", "0.9...<2"]
    refused = ["0.9", "1.18.8", "2", "1.18;EXACT", "1.15...<1.18.7", "1.19...2"]
    for wanted in served + refused:
        done = subprocess.run(configure(wanted), capture_output=True, text=True, check=False)
        assert (done.returncode == 0) == (wanted in served), f"{wanted}: {done.stderr}"
        assert ("version: 1.18.7" in done.stderr) == (wanted in refused)
