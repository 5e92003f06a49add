"""How the Ansible role takes the variables out of an application's unit. The folder ansible runs the role."""

import runpy

import pytest

from harness import ROOT

FILTER = ROOT / "packaging/ansible/roles/dqlite/filter_plugins/service_lines.py"
split_service = runpy.run_path(str(FILTER))["split_service"]


@pytest.mark.parametrize(
    ("service", "variables", "lines"),
    [
        ([], {}, []),
        (
            ["Nice=5", "Environment=A=1 B=", "EnvironmentFile=/f"],
            {"A": "1", "B": ""},
            ["Nice=5", "EnvironmentFile=/f"],
        ),
        (["""Environment = "A=x y" B='"$z"' C=a=b"""], {"A": "x y", "B": '"$z"', "C": "a=b"}, []),
        ([r'Environment="A=\"\\\s\t" B=\xc3\xa9\u00e9 C=5%%d'], {"A": '"\\ \t', "B": "éé", "C": "5%d"}, []),
        (["Environment=A=1 \\", " B=2\nEnvironment=A=3"], {"A": "3", "B": "2"}, []),
        (["Environment=A=1", "Environment=", "Environment=B=2"], {"B": "2"}, ["Environment="]),
        (["Environment=A=1 B=2 'A=%d/a key'"], {"B": "2"}, ["Environment='A=%d/a key'"]),
        (["Environment=A=%H B=a%%hb"], {"B": "a%hb"}, ["Environment=A=%H"]),
        ("Environment=A=1", {"A": "1"}, []),
    ],
)
def test_variables_have_the_values_that_systemd_would_give_them(service, variables, lines):
    assert split_service(service) == {"variables": variables, "lines": lines}


@pytest.mark.parametrize(("assignment", "reason"), [('"A=secret', "quote"), ("A=secret%hx", "write %%")])
def test_an_unclear_value_is_refused_without_showing_it(assignment, reason):
    with pytest.raises(ValueError, match=reason) as refusal:
        split_service([f"Environment={assignment}"])
    assert "secret" not in str(refusal.value)
