"""The recipes of docs/sqlite.md as they stand there, and the demo with Django."""

import os
import re
import shutil
import textwrap

import pytest

from harness import ROOT, SUPPORT

FILES = {"python": "hello.py", "js": "hello.js", "go": "main.go", "c": "hello.c"}


def blocks(heading):
    """The blocks of code below a heading of the page, by their languages."""
    section = re.split(r"(?m)^#+ ", (ROOT / "docs/sqlite.md").read_text())
    (text,) = [each for each in section if each.startswith(f"{heading}\n")]
    return dict(re.findall(r"(?ms)^```(\w+)\n(.*?)^```", text))


@pytest.fixture
def django(python_with):
    return python_with(*(ROOT / "examples/django/requirements.txt").read_text().split())


class Cook:
    """Follows recipes in one directory, with a new cluster."""

    def __init__(self, run, stage, serve, work):
        self.run, self.stage, self.work, self.cluster = run, stage, work, serve(3)
        self.follow("Any SQLite program")

    def follow(self, heading, edit=lambda commands: commands, path="", **environment):
        for language, text in blocks(heading).items():
            text = text.replace("/usr/local", str(self.stage.path))
            (self.work / FILES.get(language, "recipe.sh")).write_text(edit(text) if language == "sh" else text)
        environment["PATH"] = f"{self.stage.program.parent}:{path or '/usr/bin'}:{os.environ['PATH']}"
        self.run("sh", "-eu", "recipe.sh", cwd=self.work, env=environment | {"ALL": self.cluster.servers})

    def query(self, database, sql):
        return self.run(self.stage.program, "-s", self.cluster.servers, database, sql).split()

    def greetings(self):
        return self.query("app", "SELECT text FROM greetings")


def test_shell_python_c_and_rust(builds, run, stage, serve, work, free_address):
    example = builds.program("examples/rusqlite_node")
    cook = Cook(run, stage, serve, work)
    for heading in "The sqlite3 shell", "Python", "C":
        cook.follow(heading)
    assert textwrap.indent(blocks("Rust")["rust"], "    ") in (ROOT / "examples/rusqlite_node.rs").read_text()
    joined = cook.cluster.servers.split(",")
    assert "greetings: 5" in run(example, stage.lib / "dqlite/vfs", free_address(), *joined, cwd=work)
    assert cook.greetings() == ["run", "shell", "Python", "C", "Rust"]


@pytest.mark.parametrize(
    "tags", [pytest.param("libsqlite3", id="system"), pytest.param("", id="linked", marks=pytest.mark.long)]
)
@pytest.mark.timeout(900)
def test_go(builds, run, stage, serve, work, tags):
    builds.downloads()
    if not (go := shutil.which("go")):
        pytest.skip("there is no Go here")
    # The versions and hashes that the other tests with Go use. Version 1.14.7 links a SQLite that is too old.
    for name in "go.mod", "go.sum":
        shutil.copy(SUPPORT / "go-app" / name, work)
    prepare = "" if tags else "go get github.com/mattn/go-sqlite3@v1.14.53\n"
    cook = Cook(run, stage, serve, work)
    cook.follow(
        "Go",
        lambda commands: prepare + commands.partition("\n")[2],
        os.path.dirname(go),
        GOFLAGS=f"-buildvcs=false -tags={tags}",
        GOTOOLCHAIN="local",
    )
    assert cook.greetings() == ["run", "Go"]


# npm compiles SQLite.
@pytest.mark.long
@pytest.mark.busy
@pytest.mark.timeout(1200)
def test_node(run, stage, serve, work):
    if not (node := shutil.which("node")):
        pytest.skip("there is no Node.js here")
    prefix = os.path.dirname(os.path.dirname(os.path.realpath(node)))
    cook = Cook(run, stage, serve, work)
    # From source and with the installed headers, so that nothing but the registry is asked.
    cook.follow("Node", path=f"{prefix}/bin", npm_config_build_from_source="true", npm_config_nodedir=prefix)
    assert cook.greetings() == ["run", "Node"]


def test_django(django, run, stage, serve, work):
    cook = Cook(run, stage, serve, work)
    cook.follow("Django", lambda commands: commands.replace("--workers", "--check-config --workers"), django.parent)
    assert cook.query("mysite", "SELECT count(*) FROM auth_user") == ["0"]


@pytest.mark.takes(20)
@pytest.mark.timeout(900)
def test_demo_with_django(django, run, stage, setting):
    run(django, "examples/django/demo.py", stage.program, setting("DJANGO_KILLS", 1, long=10))
