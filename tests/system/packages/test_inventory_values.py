"""Which commands and values the Ansible role accepts. The folder ansible runs the role."""

import runpy

import pytest

from harness import ROOT

FILTERS = runpy.run_path(str(ROOT / "packaging/ansible/roles/dqlite/filter_plugins/inventory_values.py"))


def mistakes(backup=None, node_settings=None, **settings):
    application = {"name": "shop", "file": "/srv/db", "processes": ["server"], **settings}
    return " ".join(FILTERS["find_mistakes"]([application], backup or {}, node_settings or {}))


@pytest.mark.parametrize(
    "command",
    [
        "venv/bin/gunicorn --allow * --format '%%(h)s > %%(r)s' --bind=:${PORT} $OPTIONS",
        "%h/bin/server --price 5$$ --match 'a$' \\; \"a && b\"",
        "sh -c 'migrate && exec server --bind :$PORT > log'",
        "server \\\n  # a comment\n  --workers 3\n",
    ],
)
def test_a_line_of_a_unit_is_accepted(command):
    assert mistakes(processes=[command], before_start=command) == ""


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        *[(f"migrate{operator}server", "operator") for operator in (" && ", "&&", "; ", " ; ", " | ", " 2>")],
        *[
            (f"{start}server", "must begin")
            for start in ("-", "+", "@", "A=1 ", "ExecStart=", "${BIN}/", "~/")
        ],
        *[(f"server {word}", "would not replace") for word in (":$PORT", "$(hostname)", "${PORT:-80}")],
        ("server 'secret", "not closed"),
        ("server \\", "backslash"),
        ("", "empty"),
        ("migrate\nserver", "several lines"),
    ],
)
def test_a_line_for_a_shell_is_refused_in_every_setting(command, reason):
    timer = {"name": "job", "schedule": "daily", "command": command}
    for setting in {"processes": [command]}, {"before_start": [command]}, {"timers": [timer]}:
        found = mistakes(**setting)
        assert reason in found and "secret" not in found


def test_continued_lines_are_joined_also_after_yaml_has_folded_them():
    for command in "server \\\n -w 'a \\ b'", "server \\ -w 'a \\ b'":
        assert FILTERS["one_line"](command).split(maxsplit=1) == ["server", "-w 'a \\ b'"]


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"service": [{"Environment=A": "b"}]}, "item 1 of service is no text"),
        ({"service": "Type=forking"}, "foreground"),
        ({"service": ['Environment="A=1']}, "not closed"),
        ({"user": 33}, "user must be one line"),
        ({"health": "localhost:8000"}, "must be a URL"),
        ({"timers": [{"name": "job", "schedule": 750, "command": "job"}]}, "in quotes"),
        ({"node_settings": "DQLITE_WEIGHT=5"}, "must be a mapping"),
        ({"node_settings": {"DQLITE_WEIGHT=5": None}}, "NAME: value"),
        ({"backup": {"settings": {"DQLITE_KEEP": ["7d"]}}}, "text or a number"),
    ],
)
def test_a_value_of_the_wrong_type_is_refused(settings, reason):
    assert reason in mistakes(**settings)
