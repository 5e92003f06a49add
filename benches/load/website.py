# mypy: disable-error-code="import-not-found, import-untyped"
"""Measures the Django site of `make demo-django`: `sh benches/load/measure.sh website`.

It runs twice under gunicorn: on a link to three nodes with TLS, 0.5 ms away, and on a WAL file. Django has its
default settings, so each request opens a connection. One request in twenty adds a post. The others read one:
in the admin, where rendering takes most of the time, or as a public page with three queries and little else.
The two sites take short turns; BENCH_ROUNDS sets their number.
"""

import contextlib
import itertools
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import wait_for
from demo import GUNICORN, Browser, create_admin, create_project
from distance import distant_cluster
from measurement import RUN, WORK, Table, in_turns, is_chosen, link, output_of
from network import Loopback

VISITORS = 8
REQUESTS_PER_POST = 20
FIRST_POSTS = 20
TURN_S = 0.5
RATE_TURNS = 13
LATENCY_S = 12
PAGES = {"admin pages": "/admin/flatpages/flatpage/{}/change/", "public pages": "/posts/{}/"}
PUBLIC_FILES = {
    "mysite/settings.py": 'TEMPLATES[0]["DIRS"] = [BASE_DIR]',
    "mysite/urls.py": "from django.contrib.flatpages.views import flatpage\n"
    'urlpatterns += [path("posts/<path:url>", flatpage)]',
    "flatpages/default.html": "<h1>{{ flatpage.title }}</h1> {{ flatpage.content }} <p>{{ user.username }}",
}


class Site:
    """Requests to one site by somebody who is logged in."""

    def __init__(self, address: str) -> None:
        self.browser = Browser(address)
        self.requests = itertools.count()
        self.posts = itertools.count(1)
        wait_for("gunicorn", self.browser.log_in)
        for _ in range(FIRST_POSTS):
            self.post()

    def post(self) -> None:
        assert self.browser.post(f"/{next(self.posts)}/"), "a post has failed"

    def request_ms(self, page: str) -> float:
        begin = time.perf_counter()
        if next(self.requests) % REQUESTS_PER_POST == 0:
            self.post()
        else:
            assert self.browser.request(page.format(random.randint(1, FIRST_POSTS))) == 200, (
                "a read has failed"
            )
        return (time.perf_counter() - begin) * 1000

    def rate(self, page: str, posts: int) -> float:
        """Returns the requests a second of a turn that has this many posts."""
        count = posts * REQUESTS_PER_POST
        begin = time.perf_counter()
        with ThreadPoolExecutor(VISITORS) as visitors:
            list(visitors.map(self.request_ms, [page] * count))
        return count / (time.perf_counter() - begin)


@contextlib.contextmanager
def serving(folder: Path, enter: Sequence[object]) -> Iterator[Site]:
    """Runs a site on the db.sqlite3 of a folder, and checks at the end that it has every post."""
    python = [*map(str, ["env", "-C", folder, *enter, sys.executable])]
    create_project(folder)
    for name, text in PUBLIC_FILES.items():
        (folder / name).parent.mkdir(exist_ok=True)
        with (folder / name).open("a") as file:
            print(text, file=file)
    create_admin(lambda *arguments: output_of(*python, "manage.py", *arguments))
    address = Loopback().address(None)
    with (
        folder.with_suffix(".log").open("w") as log,
        subprocess.Popen([*python, "-m", *GUNICORN, "--bind", address], stderr=log) as gunicorn,
    ):
        try:
            site = Site(address)
            yield site
        finally:
            gunicorn.terminate()
    stored = output_of(*enter, "sqlite3", folder / "db.sqlite3", "SELECT count(*) FROM django_flatpage")
    assert int(stored) == next(site.posts) - 1, "posts are lost or doubled"


def measure(table: Table, title: str, own: Site, file: Site) -> None:
    page = PAGES[title]
    # Each worker loads its templates first.
    own.rate(page, 2)
    file.rate(page, 2)
    posts = max(round(file.rate(page, 2) * TURN_S / REQUESTS_PER_POST), 1)
    rates = in_turns(lambda: own.rate(page, posts), lambda: file.rate(page, posts), RATE_TURNS, enough_s=15)
    table.compare(f"{title}: requests served to {VISITORS} concurrent visitors", rates, "/s", ">= 0.8")

    # The sites get single requests by turns, after random pauses, and each at a tenth of the file's rate.
    light_rate = statistics.median(rates.other) / 10

    def latency_ms(site: Site) -> float:
        took_ms = site.request_ms(page)
        time.sleep(random.uniform(0, 2) * max(0.5 / light_rate - took_ms / 1000, 0))
        return took_ms

    times = in_turns(lambda: latency_ms(own), lambda: latency_ms(file), round(LATENCY_S * light_rate))
    table.compare(
        f"{title}: request latency under light load", times, " ms", "<= 1.5", times.differences(), "ms more"
    )


def main() -> None:
    linked = WORK / "linked"
    plain = WORK / "plain"
    linked.mkdir()
    plain.mkdir()
    output_of("sqlite3", plain / "db.sqlite3", "PRAGMA journal_mode = WAL")
    with distant_cluster() as (cluster, _):
        link(cluster, "app", linked / "db.sqlite3")
        with serving(linked, RUN) as own, serving(plain, []) as file:
            head = ["Django, 95 % reads", "link file", "local file", "result", "half of the turns", "goal"]
            table = Table("website", *head)
            for title in filter(is_chosen, PAGES):
                measure(table, title, own, file)
    table.save([row[:3] for row in table.rows])


if __name__ == "__main__":
    main()
