"""The targets of the Makefile, judged by the commands that `make --dry-run` prints."""

import os
import re
import shlex
import subprocess

import pytest

from harness import ROOT

# The settings that the Makefile itself puts into commands. Scripts read the others from their environment.
SUBSTITUTED = {
    "all": "CARGO LIBRARIES_ONLY QUICK",
    "check": "ALL SINCE",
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


def table(kind):
    """The names of the scenarios in each campaign or benchmark."""
    listed = re.findall(r"(?m)^(\S+)\n((?:  .*\n)+)", make(kind, "NAME=").stdout)
    return {name: list(descriptions(lines)) for name, lines in listed}


@pytest.fixture
def fake_pytest(work):
    """fake_pytest(script) returns the settings with which make builds nothing, and runs this for pytest."""

    def write(script):
        (work / "pytest").write_text(f"#!/bin/sh\n{script}\n")
        (work / "pytest").chmod(0o755)
        return "MAKE=true", f"PYTEST={work / 'pytest'}"

    return write


def test_targets_and_campaigns_run_files_that_exist():
    choices = [[target] for target in descriptions(make("help").stdout) if target != "campaign"]
    choices += [[kind, f"NAME={name}"] for kind in ("campaign", "bench") for name in table(kind)]
    assert ["campaign", "NAME=life"] in choices
    for choice in choices:
        for path in re.findall(r"(?<=[ '])[\w/-]+\.(?:sh|py|toml)\b", commands(*choice)):
            assert (ROOT / path).exists(), choice


def test_settings_change_the_commands():
    for target, settings in SUBSTITUTED.items():
        for setting in settings.split():
            assert commands(target, f"{setting}=1") != commands(target), f"{target} {setting}"


@pytest.mark.parametrize("kind", ["campaign", "bench"])
def test_a_name_never_has_two_meanings(kind):
    campaigns = table(kind)
    scenarios = [each for names in campaigns.values() for each in names]
    assert len(set(scenarios)) == len(scenarios)
    assert all(names == [name] for name, names in campaigns.items() if name in scenarios)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["campaign", "NAME=%"], "make campaign NAME="),
        (["campaign", "NAME=tables"], "make campaign NAME="),
        (["bench", "NAME=chaos"], "make bench NAME="),
        (["campaign", "ONLY=kill9 nothing"], "ONLY=nothing is none"),
        (["campaign", "NAME=sim", "ONLY=kill9"], "ONLY=kill9 is none"),
        (["campaign", "NAME=chaos", "MINUTES=4h"], "MINUTES=4h"),
        (["campaign", "NAME=chaos", "SEED=x"], "SEED=x"),
        (["campaign", "NAME=soak", "MINUTES=5"], "MINUTES applies to none"),
    ],
)
def test_a_wrong_choice_starts_nothing(arguments, message):
    done = make("--dry-run", "MAKE=true", *arguments)
    assert done.returncode == 2 and message in done.stderr
    assert "deps stage" not in done.stdout and "--campaign" not in done.stdout


@pytest.mark.parametrize("arguments", [["campaign"], ["bench", "NAME="]])
def test_no_choice_lists_the_scenarios_and_starts_nothing(arguments):
    done = make("--dry-run", "MAKE=true", *arguments)
    assert done.returncode == 0 and f"make {arguments[0]} NAME=" in done.stdout
    assert "deps stage" not in done.stdout and "--campaign" not in done.stdout


def test_a_scenario_gets_only_the_settings_that_it_takes(fake_pytest):
    settings = fake_pytest('echo "got $SEED|$MINUTES|$MIXED_SECONDS"')
    done = make("campaign", "ONLY=lock-chaos kill9 mixed", "SEED=7", "MINUTES=0.5", *settings)
    assert re.findall(r"(?m)^got (.*)", done.stdout) == ["7|0.5|", "7||", "||30"]


def test_a_failure_stops_no_other_scenario_and_prints_its_replay(fake_pytest):
    settings = fake_pytest('echo "got $SEED $MINUTES $*"; case $* in *served*) exit 1; esac')
    done = make("campaign", "NAME=chaos", "MINUTES=2", "CHECK_OPTIONS=-k 'a or b'", *settings)
    played = re.findall(r"(?m)^got .*", done.stdout)
    assert done.returncode == 2 and len(played) == len(table("campaign")["chaos"])
    (replay,) = re.findall(r"To replay it: make (.*)", done.stderr)
    replayed = re.findall(r"(?m)^got .*", make(*shlex.split(replay)).stdout)
    assert replayed == [line for line in played if "served" in line]


def test_the_seed_of_the_pauses_does_not_reach_the_tests(fake_pytest, work):
    fake_pytest('echo "got ${SEED-none} ${MAKEFLAGS-none} $*"')
    done = make("campaign", "NAME=pauses", f"MAKE={work / 'pytest'}", "SEED=7", "CHECK_OPTIONS=-k 'a or b'")
    assert "got none none --no-print-directory check PART=all CHECK_OPTIONS=--pauses=7 -k 'a or b'" in done.stdout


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


def test_a_name_in_the_environment_chooses_nothing():
    assert "bench.sh" in commands("bench")
    for name in "DESKTOP-1", "others", "fuzz":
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
