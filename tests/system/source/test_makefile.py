"""The targets of the Makefile, judged by the commands that `make --dry-run` prints."""

import os
import re
import subprocess

import pytest

from harness import ROOT

# What releases have offered, with the settings that their descriptions named. None may go away.
RELEASED_CAMPAIGNS = {
    "architectures": "ARCHITECTURES",
    "chaos": "MINUTES CHAOS_SEED CHAOS_ONLY",
    "client-faults": "CLIENT_ROUNDS CLIENT_CANCELLED CLIENT_MEGABYTES",
    "deb-swap": "",
    "faults": "FAULT_ROUNDS FAULT_SEED",
    "fuzz": "SECONDS FUZZ_TOTAL_S FUZZ_TARGETS",
    "go": "GO_SUITES GO_RACE GO_PREFIX",
    "incus": "",
    "kill9": "KILL9_ROUNDS KILL9_SMALL KILL9_SEED",
    "lxd": "LXD_SUITES",
    "mixed": "MIXED_ROUNDS MIXED_SECONDS PEER_LIBRARY",
    "mutants": "MUTANTS_ONLY MUTANTS_CONTINUE",
    "nightly": "",
    "sim-databases": "SIM_DB_RUNS SIM_DB_FIRST SIM_DB_TENTHS SIM_ONCE SIM_THREADS",
    "sim-long": "SIM_RUNS SIM_FIRST SIM_SECONDS SIM_ONCE SIM_THREADS",
    "sqlite-suites": "DIR MODEL_ROUNDS MODEL_SEED",
    "sqllogictest": "DIR NODES",
    "torture": "TORTURE_TOOL TORTURE_SECONDS TORTURE_SEED",
}
RELEASED_MEASUREMENTS = {
    "compare": "",
    "compare-store": "STORE_PARTS STORE_MB",
    "copies": "COPIES_MB",
    "failover": "FAILOVER_ROUNDS FAILOVER_CASES",
    "peers": "PEERS_ONLY PEERS_ROUNDS",
    "read-times": "READS_SECONDS",
    "waiters": "WAITERS WAIT_NODES",
}
RELEASED_OTHERS = """all bench book check clean cowsql deb demo demo-c demo-django deps deps-build dist fix install
    install-cowsql install-strip install-systemd stage static-library static-program test"""
LATER_NAMES = """ansible bank coverage drivers elections forged-pages growth habits kubernetes large-chaos late-packets
    life lock-chaos memory pages pauses portable served-chaos soak vanishing vm website demo-mount"""
BY_NAME = [("campaign", RELEASED_CAMPAIGNS), ("bench", RELEASED_MEASUREMENTS)]
# The settings that the Makefile itself puts into commands. Scripts read the others from their environment.
SUBSTITUTED = {
    "all": "CARGO LIBRARIES_ONLY QUICK",
    "chaos": "MINUTES PYTEST",
    "check": "ALL SINCE",
    "fuzz": "SECONDS",
    "install": "DESTDIR PREFIX LIBDIR BINDIR INCLUDEDIR MANDIR BASHDIR ZSHDIR FISHDIR LIBRARIES_ONLY",
    "install-cowsql": "DESTDIR PREFIX LIBDIR",
    "install-systemd": "DESTDIR PREFIX SYSCONFDIR",
    "static-library": "STATIC",
    "static-program": "STATIC",
}


def make(*arguments, **environment):
    """Without the settings of the make that runs the tests."""
    environment["PATH"] = os.environ["PATH"]
    return subprocess.run(["make", *arguments], cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


def commands(*arguments, **environment):
    # Even a dry run executes the lines that call make.
    done = make("--dry-run", "MAKE=true", *arguments, **environment)
    assert done.returncode == 0, done.stderr
    return done.stdout


def descriptions(output):
    return dict(line.split(maxsplit=1) for line in output.splitlines())


def test_released_targets_run_files_that_exist():
    for target in [*RELEASED_CAMPAIGNS, *RELEASED_MEASUREMENTS, *RELEASED_OTHERS.split(), *LATER_NAMES.split()]:
        printed = commands(target)
        assert "Nothing to be done" not in printed and "up to date" not in printed, target
        for path in re.findall(r"(?<= )[\w/-]+\.(?:sh|py|toml)\b", printed):
            assert (ROOT / path).exists(), target


def test_released_settings_change_the_commands():
    for target, settings in SUBSTITUTED.items():
        for setting in settings.split():
            assert commands(target, f"{setting}=1") != commands(target), f"{target} {setting}"


@pytest.mark.parametrize(("chooser", "released"), BY_NAME)
def test_a_name_runs_the_commands_of_its_target(chooser, released):
    for name in released:
        settings = [f"{setting}=1" for setting in released[name].split()]
        # The first line is the call of the table.
        chosen = commands(chooser, f"NAME={name}", *settings).splitlines()[1:]
        assert chosen == commands(name, *settings).splitlines()[1:] != []


@pytest.mark.parametrize(("chooser", "released"), BY_NAME)
@pytest.mark.parametrize("name", ["", "nothing", "%", "help", "fuzz peers"])
def test_a_wrong_name_fails_with_the_names_and_their_settings(chooser, released, name):
    # A mistake in the choice must not start a campaign.
    assert make("--dry-run", chooser, f"NAME={name}").returncode == 2
    done = make(chooser, f"NAME={name}")
    assert done.returncode == 2 and f"make {chooser} NAME=" in done.stderr
    listed = descriptions(done.stdout)
    for target, settings in released.items():
        assert set(settings.split()) <= set(re.findall(r"(\w+)=", listed[target])), target


@pytest.mark.parametrize(
    ("target", "given", "passed"),
    [
        ("torture", "SEED=7", "TORTURE_SEED=7"),
        ("torture", "MINUTES=0.5", "TORTURE_SECONDS=30"),
        ("mixed", "MINUTES=2", "MIXED_SECONDS=120"),
        ("sim-long", "SEED=7", "SIM_FIRST=7"),
        ("sim-databases", "SEED=7", "SIM_DB_FIRST=7"),
    ],
)
def test_seed_and_minutes_apply_unless_the_released_setting_is_given(target, given, passed):
    assert passed in commands(target, given)
    assert passed not in commands(target, given, f"{passed.partition('=')[0]}=1")


def test_settings_that_the_shell_puts_into_a_command(work):
    show = work / "show"
    show.write_text('#!/bin/sh\necho "$SQLLOGICTEST_DIR|$SQLLOGICTEST_NODES|$*"\n')
    show.chmod(0o755)
    assert f"{ROOT}/docs|3|test " in make("sqllogictest", f"CARGO={show}", "DIR=docs", "NODES=3").stdout
    paused = make("pauses", f"MAKE={show}", "SEED=7", "PAUSES_ONLY=a or b").stdout
    assert "check PART=all SEED= CHECK_OPTIONS=--pauses=7 --busy=0 -k 'a or b'" in paused


@pytest.mark.parametrize(
    ("settings", "packages", "markers"),
    [
        ([], "smoke", ["-m smoke"]),
        (["PART=rest"], "runner", ["-m 'not smoke'"]),
        (["PART=all"], "runner", []),
        (["ALL=1"], "runner", []),
        (["SINCE=HEAD"], "runner", []),
    ],
)
def test_each_form_of_check_has_its_tests_and_leaves_the_release_build_alone(settings, packages, markers):
    printed = commands("check", *settings)
    assert f"deps.sh {packages}\n" in printed
    assert re.findall(r"-m (?:'.*'|\w+)", printed) == markers
    assert "CARGO_TARGET_DIR='target/check'" in printed


def test_a_misspelt_target_fails():
    done = make("instal")
    assert done.returncode == 2 and "make help" in done.stderr


def test_a_name_in_the_environment_chooses_nothing():
    assert "tables.sh" in commands("bench")
    for name in "DESKTOP-1", "peers", "fuzz":
        assert commands("bench", NAME=name) == commands("bench")
        assert make("campaign", NAME=name).stdout == make("campaign", "NAME=").stdout


def test_scripts_get_the_settings_but_not_the_name():
    done = make("--eval=environment: ; @env", "environment", "NAME=fuzz", "FUZZ_TARGETS=wire")
    variables = done.stdout.splitlines()
    assert "FUZZ_TARGETS=wire" in variables and "NAME=fuzz" not in variables


def test_help_is_short_and_leads_to_every_target():
    shown = make("help").stdout
    assert len(descriptions(shown)) <= 24
    found = {"help", *descriptions(shown), *re.findall(r"`make ([\w-]+)`", shown)}
    assert found == set(re.findall(r"(?m)^([a-z0-9-]+):", (ROOT / "Makefile").read_text()))
