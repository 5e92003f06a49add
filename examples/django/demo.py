"""Runs a Django site on three nodes, and kills their leader while people log in and post.

The site is what `django-admin startproject` makes, with some of Django's own apps. It knows nothing of dqlite.
Its posts are flat pages, which clients add through the admin.

Usage: demo.py PROGRAM [KILLS], where PROGRAM is `dqlite`, with a Python that has requirements.txt.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from http.cookiejar import CookieJar
from pathlib import Path

AUTHORS = 4
POSTS_PER_LOGIN = 25
PATIENCE_S = 90
PASSWORD = "only for this demo"
# The options are those that Django's manual advises for a SQLite file with several writers.
SETTINGS = """
INSTALLED_APPS += ["django.contrib.sites", "django.contrib.flatpages", "django.contrib.redirects"]
SITE_ID = 1
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 20}
"""


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {PATIENCE_S} s for {what}")
        time.sleep(0.1)


def free_addresses(count: int) -> list[str]:
    """Returns ports below those of outgoing connections, which could take the port of a killed node."""
    first = int(os.environ.get("PORT_FIRST", "9400"))
    free: list[str] = []
    for port in range(first, first + 100):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            free.append(f"127.0.0.1:{port}")
    return free[:count]


class Deployment:
    """The nodes and the web server, in one directory."""

    def __init__(self, program: str, directory: Path) -> None:
        self.program = program
        self.directory = directory
        self.web, *self.nodes = free_addresses(4)
        self.servers = ",".join(self.nodes)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, address: str, *command: str) -> None:
        with (self.directory / f"{address}.log").open("ab") as log:
            self.processes[address] = subprocess.Popen(
                command, cwd=self.directory, stdout=log, stderr=log, start_new_session=True
            )

    def kill(self, address: str) -> None:
        process = self.processes.pop(address)
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def run(self, *command: str) -> str:
        environment = os.environ | {"DJANGO_SUPERUSER_PASSWORD": PASSWORD}
        return subprocess.run(
            command, cwd=self.directory, env=environment, capture_output=True, text=True, check=True,
            timeout=PATIENCE_S,
        ).stdout

    def start_node(self, address: str) -> None:
        self.start(address, self.program, "serve", "--dir", f"node-{self.nodes.index(address)}",
                   "--address", address, "--cluster", self.servers)

    def leader(self) -> str:
        """Returns the address of the leader, as soon as all three nodes answer and agree."""
        found: list[str] = []

        def ask() -> bool:
            try:
                status = self.run(self.program, "status", "--json", "-s", self.servers)
            except subprocess.CalledProcessError:
                return False
            found.append(json.loads(status)["leader"])
            return True

        wait_until("a whole cluster", ask)
        return found[0]

    def manage(self, *arguments: str) -> str:
        return self.run(self.program, "run", "--", sys.executable, "manage.py", *arguments)

    def create(self) -> None:
        for address in self.nodes:
            self.start_node(address)
        self.run(sys.executable, "-m", "django", "startproject", "mysite", ".")
        with (self.directory / "mysite/settings.py").open("a") as settings:
            settings.write(SETTINGS)
        self.leader()
        print(f"$ dqlite link -s {self.servers} app db.sqlite3")
        self.run(self.program, "link", "-s", self.servers, "app", "db.sqlite3")
        print("$ dqlite run -- python manage.py migrate")
        self.manage("migrate")
        self.manage("createsuperuser", "--no-input", "--username", "admin", "--email", "")
        print(f"$ dqlite run -- gunicorn --workers 4 --bind {self.web} mysite.wsgi")
        self.start(self.web, self.program, "run", "--", sys.executable, "-m", "gunicorn", "--workers", "4",
                   "--bind", self.web, "mysite.wsgi")


class Browser:
    """Client of the admin, with its cookies."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.cookies = CookieJar()
        self.opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(self.cookies), StayOnPage()
        )

    def request(self, path: str, form: dict[str, str] | None = None) -> int:
        """Returns the status of the answer, or 0 if there is none."""
        token = next((each.value for each in self.cookies if each.name == "csrftoken"), None)
        body = None if form is None else urllib.parse.urlencode({**form, "csrfmiddlewaretoken": token}).encode()
        try:
            with self.opener.open(f"http://{self.address}{path}", body, PATIENCE_S) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as answer:
            return answer.code
        except OSError:
            return 0

    def submit(self, path: str, form: dict[str, str]) -> bool:
        """Whether Django has accepted the form, which it says by a redirection."""
        return self.request(path, form) == 302

    def log_in(self) -> bool:
        self.cookies.clear()
        return self.request("/admin/login/") == 200 and self.submit(
            "/admin/login/", {"username": "admin", "password": PASSWORD}
        )


class StayOnPage(urllib.request.HTTPRedirectHandler):
    """Reports a redirection instead of following it."""

    def redirect_request(self, *_: object, **__: object) -> None:
        return None


class Visitors:
    """Threads that log in, post and migrate, and what the site has told them."""

    def __init__(self, site: Deployment) -> None:
        self.site = site
        self.done = threading.Event()
        self.logins: list[bool] = []
        self.migrations: list[bool] = []
        self.posts: list[tuple[str, bool]] = []
        self.threads = [threading.Thread(target=self.write, args=[n], daemon=True) for n in range(AUTHORS)]
        self.threads.append(threading.Thread(target=self.migrate, daemon=True))
        for thread in self.threads:
            thread.start()

    def write(self, author: int) -> None:
        browser = Browser(self.site.web)
        number = 0
        while not self.done.is_set():
            is_logged_in = browser.log_in()
            self.logins.append(is_logged_in)
            for _ in range(POSTS_PER_LOGIN if is_logged_in else 0):
                number += 1
                url = f"/{author}/{number}/"
                form = {"url": url, "title": "A post", "content": "Hello. " * 100, "sites": "1"}
                self.posts.append((url, browser.submit("/admin/flatpages/flatpage/add/", form)))
                if self.done.wait(0.05):
                    return

    def migrate(self) -> None:
        """Removes the tables of one app and creates them again, by turns."""
        while not self.done.is_set():
            try:
                self.site.manage("migrate", "redirects", *([] if sum(self.migrations) % 2 else ["zero"]))
                self.migrations.append(True)
            except subprocess.CalledProcessError:
                self.migrations.append(False)

    def acknowledged(self) -> set[str]:
        return {url for url, is_accepted in self.posts if is_accepted}

    def await_posts(self, count: int) -> None:
        wanted = len(self.acknowledged()) + count
        wait_until("posts", lambda: len(self.acknowledged()) >= wanted)

    def await_progress(self) -> None:
        logins, migrations = sum(self.logins), sum(self.migrations)
        self.await_posts(20)
        wait_until("a login", lambda: sum(self.logins) > logins)
        wait_until("a migration", lambda: sum(self.migrations) > migrations)

    def stop(self) -> None:
        self.done.set()
        for thread in self.threads:
            thread.join()


def report(site: Deployment, visitors: Visitors) -> bool:
    """Compares the database, as the leader itself reads it, with the answers of the site."""

    def query(sql: str) -> list[str]:
        return site.run(site.program, "-s", site.servers, "app", sql).split()

    stored = Counter(query("SELECT url FROM django_flatpage"))
    acknowledged = visitors.acknowledged()
    lost = len(acknowledged - stored.keys())
    doubled = stored.total() - len(stored)
    unacknowledged = len(stored.keys() - acknowledged)
    integrity = " ".join(query("PRAGMA integrity_check"))
    for name, results in [("logins", visitors.logins), ("migrations", visitors.migrations),
                          ("posts", [is_accepted for _, is_accepted in visitors.posts])]:
        print(f"{name}: {sum(results)} succeeded, {results.count(False)} ended with an error")
    print(f"posts lost: {lost}, doubled: {doubled}, stored after an error: {unacknowledged}")
    print(f"PRAGMA integrity_check: {integrity}")
    return (lost, doubled, unacknowledged, integrity) == (0, 0, 0, "ok")


def demonstrate(site: Deployment, kills: int) -> bool:
    site.create()
    wait_until("gunicorn", lambda: Browser(site.web).request("/admin/login/") == 200)
    visitors = Visitors(site)
    try:
        for kill in range(1, kills + 1):
            visitors.await_progress()
            leader = site.leader()
            site.kill(leader)
            print(f"kill -9 of the leader, {kill} of {kills}, after {len(visitors.acknowledged())} posts", flush=True)
            visitors.await_posts(2 * AUTHORS)
            site.start_node(leader)
    finally:
        visitors.stop()
    return report(site, visitors)


def main() -> int:
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory(prefix="dqlite-django-") as directory:
        site = Deployment(os.path.abspath(sys.argv[1]), Path(directory))
        try:
            return 0 if demonstrate(site, int(sys.argv[2]) if sys.argv[2:] else 10) else 1
        except (subprocess.SubprocessError, TimeoutError) as error:
            print(error, getattr(error, "stderr", None) or "", file=sys.stderr)
            for log in sorted(Path(directory).glob("*.log")):
                print(f"{log.name}:", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            return 1
        finally:
            for address in list(site.processes):
                site.kill(address)


if __name__ == "__main__":
    sys.exit(main())
