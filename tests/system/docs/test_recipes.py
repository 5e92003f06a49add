"""The manual's recipes for link files and mounts as they stand there, and their demos."""

import os
import re
import shutil
import sys
import textwrap

import pytest

from cluster import wait_for
from harness import ROOT, SUPPORT, downloaded
from harness.manual import blocks

LINK_GUIDE = "docs/guide/link-files.md"
MOUNT_GUIDE = "docs/guide/mount.md"
REFERENCE = "docs/reference/sqlite-programs.md"
FILES = {"python": "hello.py", "js": "hello.js", "go": "main.go"}
GITEA = "1.25.5"


@pytest.fixture
def django(python_with):
    return python_with(*(ROOT / "examples/django/requirements.txt").read_text().split())


class Recipes:
    """Follows recipes in one directory, with a new cluster."""

    def __init__(self, run, stage, serve, work):
        self.run, self.stage, self.work, self.cluster = run, stage, work, serve(3)
        self.follow("Recipes for link files")

    def follow(self, heading, edit=lambda commands: commands, path="", **environment):
        for language, text in blocks(heading, REFERENCE).items():
            text = text.replace("/usr/local", str(self.stage.path))
            (self.work / FILES.get(language, "recipe.sh")).write_text(
                edit(text) if language == "sh" else text
            )
        environment["PATH"] = f"{self.stage.program.parent}:{path or '/usr/bin'}:{os.environ['PATH']}"
        self.run("sh", "-eu", "recipe.sh", cwd=self.work, env=environment | {"ALL": self.cluster.servers})

    def query(self, database, sql):
        return self.run(self.stage.program, "-s", self.cluster.servers, database, sql).split()

    def greetings(self):
        return self.query("app", "SELECT text FROM greetings")


@pytest.mark.takes(5)
def test_shell_python_c_and_rust(builds, run, stage, serve, work, free_address):
    example = builds.program("examples/rusqlite_node")
    recipes = Recipes(run, stage, serve, work)
    shutil.copy(ROOT / "examples/c/hello.c", work)
    for heading in "The sqlite3 shell", "Python", "C":
        recipes.follow(heading)
    rust = blocks("Rust", REFERENCE)["rust"]
    assert textwrap.indent(rust, "    ") in (ROOT / "examples/rusqlite_node.rs").read_text()
    joined = recipes.cluster.servers.split(",")
    assert "greetings: 5" in run(example, stage.lib / "dqlite/vfs", free_address(), *joined, cwd=work)
    assert recipes.greetings() == ["run", "shell", "Python", "C", "Rust"]


@pytest.mark.parametrize(
    "tags", [pytest.param("libsqlite3", id="system"), pytest.param("", id="linked", marks=pytest.mark.long)]
)
@pytest.mark.timeout(900)
@pytest.mark.compiles
def test_go(builds, run, stage, serve, work, tags):
    builds.download("go-modules")
    if not (go := shutil.which("go")):
        pytest.skip("there is no Go here")
    # The versions and hashes that the other tests with Go use. Version 1.14.7 links a SQLite that is too old.
    for name in "go.mod", "go.sum":
        shutil.copy(SUPPORT / "go-app" / name, work)
    prepare = "" if tags else "go get github.com/mattn/go-sqlite3@v1.14.53\n"
    recipes = Recipes(run, stage, serve, work)
    recipes.follow(
        "Go",
        lambda commands: prepare + commands.partition("\n")[2],
        os.path.dirname(go),
        GOFLAGS=f"-buildvcs=false -tags={tags}",
        GOTOOLCHAIN="local",
    )
    assert recipes.greetings() == ["run", "Go"]


# npm compiles SQLite.
@pytest.mark.long
@pytest.mark.busy
@pytest.mark.timeout(1200)
@pytest.mark.compiles
def test_node(run, stage, serve, work):
    if not (node := shutil.which("node")):
        pytest.skip("there is no Node.js here")
    prefix = os.path.dirname(os.path.dirname(os.path.realpath(node)))
    recipes = Recipes(run, stage, serve, work)
    # From source and with the installed headers, so that nothing but the registry is asked.
    env = {"npm_config_build_from_source": "true", "npm_config_nodedir": prefix, "CFLAGS": "-O0"}
    recipes.follow("Node", path=f"{prefix}/bin", **env)
    assert recipes.greetings() == ["run", "Node"]


def test_django(django, run, stage, serve, work):
    recipes = Recipes(run, stage, serve, work)
    recipes.follow(
        "Django", lambda commands: commands.replace("--workers", "--check-config --workers"), django.parent
    )
    assert recipes.query("mysite", "SELECT count(*) FROM auth_user") == ["0"]

    # The guide's settings and its check work on that site, and the site can leave the cluster again.
    site = work / "mysite"
    with (site / "mysite/settings.py").open("a") as settings:
        settings.write(blocks("Adjust Django's settings", LINK_GUIDE)["python"])

    def follow_guide(heading):
        command = blocks(heading, LINK_GUIDE)["sh"].partition("sudo -u www-data ")[2]
        path = f"{stage.program.parent}:{os.environ['PATH']}"
        return run(
            "sh", "-euc", command.replace("venv/bin/python", str(django)), cwd=site, env={"PATH": path}
        )

    assert "[X] 0001_initial" in follow_guide("2. Start the site with dqlite run")
    follow_guide("Go back to a plain file")
    assert "[X] 0001_initial" in run(django, "manage.py", "showmigrations", cwd=site)


@pytest.mark.takes(20)
@pytest.mark.timeout(900)
def test_demo_with_django(django, run, stage, setting):
    # After 30 s gunicorn would kill a worker that is only slow, and so each of its successors.
    env = {"GUNICORN_CMD_ARGS": "--timeout 0"}
    run(django, "examples/django/demo.py", stage.program, setting("DJANGO_KILLS", 1, long=10), env=env)


@pytest.mark.long
def test_a_bind_mount_keeps_a_link_in_place(mount_host, run, stage, serve, work):
    recipes = Recipes(run, stage, serve, work)
    binding = blocks("The link file and its hidden file", REFERENCE)["sh"]
    mount_host.output("sh", "-c", binding.removeprefix("sudo "))
    for command in "rm db.sqlite3", "mv db.sqlite3 other", "touch new && mv new db.sqlite3":
        assert "busy" in mount_host.refusal("sh", "-c", command)
    mount_host.output(stage.program, "run", "sqlite3", "db.sqlite3", "INSERT INTO greetings VALUES ('bound')")
    assert recipes.greetings() == ["run", "bound"]


@pytest.fixture
def on_mount(mount_host, run, stage, serve, work):
    """on_mount(heading) follows a recipe, after the first commands of the guide. Returns the cluster."""
    cluster = serve(1)
    mount_host.output("mount", "-t", "tmpfs", "tmpfs", "/mnt")
    common = {"ALL": cluster.servers, "PATH": f"{stage.program.parent}:{os.environ['PATH']}"}
    first, using = re.findall(r"(?ms)^```sh\n(.*?)^```", (ROOT / MOUNT_GUIDE).read_text())[:2]
    *preparing, mounting = first.splitlines()

    def shell(commands):
        return [*mount_host.enter, "sh", "-euc", commands.replace("sudo ", "")]

    run(*shell("\n".join(preparing)), env=common | {"USER": "root"})
    run.start(*shell(mounting.removesuffix("&")), env=common)
    wait_for("the mount", lambda: mount_host.attempt("test", "-d", "/mnt/dqlite/db").returncode == 0)
    run(*shell(using))

    def follow(heading, edit=lambda commands: commands, page=REFERENCE, **environment):
        for source in "Hello.java", "main.go":
            shutil.copy(ROOT / "examples/mount" / source, work)
        run(*shell(edit(blocks(heading, page)["sh"])), cwd=work, env=common | environment)
        return cluster

    return follow


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.compiles
def test_go_without_cgo_on_a_mount(on_mount):
    if not shutil.which("go"):
        pytest.skip("there is no Go here")
    cluster = on_mount(
        "Go without cgo",
        lambda commands: commands.replace("go mod tidy", "go get modernc.org/sqlite@v1.64.0"),
        GOFLAGS="-buildvcs=false '-gcflags=modernc.org/...=-N -l -dwarf=false'",
        GOTOOLCHAIN="local",
    )
    assert cluster.query("SELECT text FROM greetings", "app") == [("mount",), ("Go",)]


@pytest.mark.long
@pytest.mark.compiles
def test_java_on_a_mount(on_mount):
    if not shutil.which("mvn"):
        pytest.skip("there is no Maven here")
    assert on_mount("Java").query("SELECT text FROM greetings", "app") == [("mount",), ("Java",)]


@pytest.fixture
def gitea(run):
    if found := shutil.which(os.environ.get("GITEA") or "gitea"):
        return found
    if not shutil.which("micromamba"):
        pytest.skip("there is no Gitea here, and no micromamba to install it")

    def fetch(folder):
        run("micromamba", "create", "-y", "-q", "-p", folder / "env", "-c", "conda-forge", f"gitea={GITEA}")

    return downloaded(f"gitea-{GITEA}", fetch) / "env/bin/gitea"


@pytest.mark.long
@pytest.mark.timeout(900)
def test_gitea_moves_to_a_mount(on_mount, gitea, run, work):
    database = blocks("Move Gitea in", MOUNT_GUIDE)["ini"]
    general = f"WORK_PATH = {work}\nI_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true\n"
    general += "[security]\nINSTALL_LOCK = true\n[server]\nOFFLINE_MODE = true\n"
    (work / "app.ini").write_text(general + database.replace("/mnt/dqlite/db/gitea", "data/gitea.db"))
    command = f"{gitea} --config {work}/app.ini"
    create = f"{command} admin user create --random-password"
    first = f"{command} migrate; {create} --username=ada --email=ada@example.com"
    run("sh", "-ec", first, cwd=work, env={"HOME": work})
    (work / "app.ini").write_text(general + database)
    more = f"{create} --username=bob --email=bob@example.com"

    def without_systemd_and_tls(commands):
        importing = commands[commands.index("sudo dqlite restore") :]
        return re.sub(r"-[ck] /etc/\S+ |/var/lib/gitea/", "", importing) + more

    cluster = on_mount("Move Gitea in", without_systemd_and_tls, MOUNT_GUIDE, HOME=work)
    assert cluster.query("SELECT name FROM user ORDER BY id", "gitea") == [("ada",), ("bob",)]


@pytest.mark.long
@pytest.mark.takes(60)
@pytest.mark.timeout(900)
def test_demo_with_gitea(fuse, namespaces, gitea, run, stage, setting):
    demo = [sys.executable, "examples/mount/gitea_demo.py", stage.program, setting("GITEA_KILLS", 10)]
    run(*demo, env={"GITEA": gitea})
