"""Runs a Django site on three nodes, and kills their leader while people log in and post.

The site is what `django-admin startproject` makes, with some of Django's own apps. It knows nothing of dqlite.
Its posts are flat pages, which clients add through the admin.

Usage: demo.py PROGRAM [KILLS], where PROGRAM is `dqlite`, with a Python that has requirements.txt.
"""

import os
import subprocess
import sys
import threading
import urllib.error
import urllib.parse
import urllib.request
from collections import Counter
from collections.abc import Callable
from http.cookiejar import CookieJar
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from three_nodes import TIMEOUT_S, ThreeNodes, play, wait_until

AUTHORS = 4
POSTS_PER_LOGIN = 25
PASSWORD = "only for this demo"
GUNICORN = ["gunicorn", "--workers", "4", "mysite.wsgi"]
# The options are those that Django's manual advises for a SQLite file with several writers. The weak hasher is
# for this demo only: with the default one, a login computes for a second or more.
SETTINGS = """
INSTALLED_APPS += ["django.contrib.sites", "django.contrib.flatpages", "django.contrib.redirects"]
SITE_ID = 1
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 20}
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
"""


def create_project(directory: Path) -> None:
    subprocess.run([sys.executable, "-m", "django", "startproject", "mysite", directory], check=True)
    with (directory / "mysite/settings.py").open("a") as settings:
        settings.write(SETTINGS)


def create_admin(manage: Callable[..., object]) -> None:
    """Creates the tables and the user. `manage` runs manage.py."""
    os.environ["DJANGO_SUPERUSER_PASSWORD"] = PASSWORD
    manage("migrate")
    manage("createsuperuser", "--no-input", "--username", "admin", "--email", "")


class Deployment(ThreeNodes):
    """The nodes and the web server, in one directory."""

    def __init__(self, program: str, directory: Path) -> None:
        super().__init__(program, directory, others=1)
        self.web = self.others[0]

    def manage(self, *arguments: str) -> str:
        return self.run(self.program, "run", "--", sys.executable, "manage.py", *arguments)

    def create(self) -> None:
        self.start_nodes()
        create_project(self.directory)
        print(f"$ dqlite link -s {self.servers} app db.sqlite3")
        self.run(self.program, "link", "-s", self.servers, "app", "db.sqlite3")
        print("$ dqlite run -- python manage.py migrate")
        create_admin(self.manage)
        print(f"$ dqlite run -- {' '.join(GUNICORN)} --bind {self.web}")
        self.start(self.web, self.program, "run", "--", sys.executable, "-m", *GUNICORN, "--bind", self.web)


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
            with self.opener.open(f"http://{self.address}{path}", body, TIMEOUT_S) as answer:
                answer.read()
                return int(answer.status)
        except urllib.error.HTTPError as answer:
            return answer.code
        except OSError:
            return 0

    def submit(self, path: str, form: dict[str, str]) -> bool:
        """Whether Django has accepted the form, which it says by a redirection."""
        return self.request(path, form) == 302

    def post(self, url: str) -> bool:
        form = {"url": url, "title": "A post", "content": "Hello. " * 100, "sites": "1"}
        return self.submit("/admin/flatpages/flatpage/add/", form)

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
                self.posts.append((url, browser.post(url)))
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
    stored = Counter(site.query("app", "SELECT url FROM django_flatpage"))
    acknowledged = visitors.acknowledged()
    lost = len(acknowledged - stored.keys())
    doubled = stored.total() - len(stored)
    unacknowledged = len(stored.keys() - acknowledged)
    integrity = " ".join(site.query("app", "PRAGMA integrity_check"))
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


if __name__ == "__main__":
    sys.exit(play(Deployment, demonstrate, __doc__))
