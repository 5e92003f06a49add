"""The recipe of docs/guide/application-failover.md with its drill, on two directories that stand for machines."""

import contextlib
import http.client
import os
import re
import shlex
import shutil
import signal
import sys
import urllib.parse
import urllib.request
from pathlib import Path

import pytest

from cluster import PATIENCE_S, wait_for
from harness import PATIENCE
from harness.manual import blocks
from harness.processes import descendants
from instances import command_line, send
from suspension import suspend_all

PAGE = "docs/guide/application-failover.md"
SETUP = "Set up failover without Ansible"
JUPYTERHUB, PROXY = "jupyterhub==6.1.1", "configurable-http-proxy@5.3.0"
# The short form plays JupyterHub's part: the same files and addresses, and a login that needs both the secret
# and the database.
STAND_IN = """
import http.server, sqlite3, types
class Settings(types.SimpleNamespace):
    def __getattr__(self, name):
        return self.__dict__.setdefault(name, Settings())
c = Settings()
exec(open("jupyterhub_config.py").read())
db = sqlite3.connect("file:" + c.JupyterHub.db_url.removeprefix("sqlite:///"), uri=True, isolation_level=None)
db.execute("CREATE TABLE IF NOT EXISTS groups (name UNIQUE)")
cookie = "login=" + open("jupyterhub_cookie_secret").read().strip()
class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        is_api = "/api/" in self.path
        is_refused = is_api and cookie not in self.headers.get("Cookie", "")
        if is_api and self.command == "POST" and not is_refused:
            db.execute("INSERT INTO groups VALUES (?)", [self.path.rpartition("/")[2]])
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = repr(db.execute("SELECT * FROM groups").fetchall()) if is_api else ""
        self.send_response(403 if is_refused else 200)
        if "login" in self.path:
            self.send_header("Set-Cookie", cookie + "; Path=/")
        self.end_headers()
        self.wfile.write(body.encode())
    do_POST = do_GET
http.server.HTTPServer(("127.0.0.1", int(c.JupyterHub.bind_url.rpartition(":")[2])), Hub).serve_forever()
"""
# Who may log in, and the ports of a machine.
SETTINGS = """
c.JupyterHub.authenticator_class = "dummy"
c.JupyterHub.default_url = "/hub/home"
c.Authenticator.allow_all = True
c.Authenticator.admin_users = {{"ada"}}
c.JupyterHub.bind_url = "http://{}"
c.JupyterHub.hub_bind_url = "http://{}"
c.ConfigurableHTTPProxy.api_url = "http://{}"
"""
# JupyterHub needs 4 to 9 s of processor time to import its modules. Beside the compilers of the other long
# tests, the imports take up the whole time limit for a start.
JUPYTERHUB_MARKS = [pytest.mark.long, pytest.mark.compiles, pytest.mark.alone]


@pytest.fixture(params=["stand-in", pytest.param("jupyterhub", marks=JUPYTERHUB_MARKS)])
def installed(request, python_with, run, work):
    """The directories with the command jupyterhub and its proxy."""
    if request.param == "jupyterhub":
        run("npm", "install", "--prefix", work, PROXY)
        return f"{python_with(JUPYTERHUB).parent}:{work}/node_modules/.bin"
    (work / "jupyterhub").write_text(f"#!{sys.executable} -S{STAND_IN}")
    (work / "jupyterhub").chmod(0o755)
    return str(work)


class Browser:
    def __init__(self, address):
        self.address = address
        cookies = urllib.request.HTTPCookieProcessor()
        self.jar = cookies.cookiejar
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), cookies)

    def ask(self, path, form=None):
        token = urllib.parse.urlencode({each.name: each.value for each in self.jar if each.name == "_xsrf"})
        request = urllib.request.Request(f"http://{self.address}/hub/{path}?{token}")
        if form is not None:
            request.data = urllib.parse.urlencode(form).encode()
        if path.startswith("api/"):
            request.add_header("Content-Type", "application/json")
        with self.opener.open(request, timeout=PATIENCE_S) as answer:
            return answer.read().decode()

    def is_served(self):
        with contextlib.suppress(OSError, http.client.HTTPException):
            return self.ask("health") is not None
        return False


class Machine:
    def __init__(self, directory, mount, addresses):
        self.directory, self.mount, self.addresses = directory, mount, addresses
        self.process = None

    def local(self, text):
        text = text.replace("/srv/jupyterhub", str(self.directory))
        return text.replace("/mnt/dqlite", str(self.mount.directory))

    def processes(self):
        """Those of the instance, which all work in its directory."""
        found = []
        for pid in descendants():
            with contextlib.suppress(OSError):
                found += [pid] * (Path(f"/proc/{pid}/cwd").readlink() == self.directory)
        return [pid for pid in found if command_line(pid)]


@pytest.mark.takes(25)
def test_a_user_stays_logged_in_through_the_drill(installed, serve, mount_host, run, stage, work, free_address):
    if not (haproxy := shutil.which("haproxy", path=f"{os.environ['PATH']}:/usr/sbin")):
        pytest.skip("there is no haproxy (make deps)")
    cluster = serve(1)
    one, two = machines = [
        Machine(work / name, mount_host.mount(cluster.servers), [free_address() for _ in range(3)])
        for name in ("web1", "web2")
    ]
    run("sh", "-ec", one.local(blocks("Prepare JupyterHub for failover", "docs/reference/fencing.md")["sh"]))
    shutil.copytree(one.directory, two.directory)
    for machine in machines:
        settings = machine.directory / "jupyterhub_config.py"
        shared = settings.read_text().replace(str(one.mount.directory), "/mnt/dqlite")
        settings.write_text(machine.local(shared) + SETTINGS.format(*machine.addresses))

    def start(machine):
        unit = machine.local(blocks(SETUP, PAGE)["ini"])
        keys = dict(re.findall(r"(?m)^(\w+)=(.*)", unit))
        command = shlex.split(keys["ExecStart"].removeprefix("/usr/bin/"))
        env = {
            "PATH": f"{installed}:{stage.program.parent}:{os.environ['PATH']}",
            "DQLITE_LOCK_TIMEOUT": f"{4 * PATIENCE}s",
        }
        machine.process = run.start(*mount_host.enter, *command, cwd=keys["WorkingDirectory"], env=env)

    browser = Browser(free_address())
    balancer = blocks("Give users one address", PAGE)["haproxy"].replace("bind :80", f"bind {browser.address}")
    balancer = balancer.replace("10.0.0.11:8000", one.addresses[0]).replace("10.0.0.12:8000", two.addresses[0])
    balancer = balancer.replace("GET /health", "GET /hub/health")
    # The file of Debian's package has these.
    defaults = "defaults\n timeout connect 5s\n timeout client 50s\n timeout server 50s\n"
    (work / "haproxy.cfg").write_text(f"global\n maxconn 100\n{defaults}{balancer}")
    run.start(haproxy, "-f", work / "haproxy.cfg")
    start(one)
    wait_for("the first instance", browser.is_served)
    browser.ask("login")
    browser.ask("login", {"username": "ada", "password": "any"})
    browser.ask("api/groups/first", {})

    def move(machine):
        machine.process.terminate()

    def kill_mount(machine):
        machine.mount.kill()
        machine.mount.start()

    def cut_power(machine):
        processes = machine.processes()
        suspend_all(processes)
        machine.mount.kill()
        send(processes, signal.SIGKILL)

    saved = ["first"]
    for failure, holder, waiter in (move, one, two), (kill_mount, two, one), (cut_power, one, two):
        start(waiter)
        wait_for(
            "a waiter",
            lambda: cluster.query(
                "SELECT pid FROM waiters WHERE token NOT IN (SELECT token FROM holder)", "hub.lock_7f3a9c1e"
            ),
        )
        failure(holder)
        holder.process.wait(PATIENCE_S)
        wait_for(f"an answer after {failure.__name__}", browser.is_served)
        saved.append(failure.__name__)
        browser.ask(f"api/groups/{saved[-1]}", {})
        groups = browser.ask("api/groups")
        assert [name for name in saved if name in groups] == saved
