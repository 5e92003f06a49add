"""PocketBase, unchanged, on two mounts while leaders and workers are killed."""

import itertools
import json
import shutil
import threading
import urllib.request
from contextlib import suppress

import pytest

from cluster import PATIENCE_S, Work, wait_for
from harness import downloaded

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

VERSION = "v0.40.4"
ACCOUNT = {"identity": "ada@example.com", "password": "only for this test"}
RECORDS = "/collections/notes/records"
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@pytest.fixture
def pocketbase(run):
    if not shutil.which("go"):
        pytest.skip("there is no Go here")

    def fetch(folder):
        quick = ["-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w"]
        env = {"GOBIN": folder, "CGO_ENABLED": 0, "GOTOOLCHAIN": "local"}
        run("go", "install", *quick, f"github.com/pocketbase/pocketbase/examples/base@{VERSION}", env=env)

    return downloaded(f"pocketbase-{VERSION}", fetch) / "base"


def request(address, path, content=None, token=""):
    """Returns the answer, or None after an error."""
    body = None if content is None else json.dumps(content).encode()
    headers = {"Content-Type": "application/json", "Authorization": token}
    asked = urllib.request.Request(f"http://{address}/api{path}", body, headers)
    with suppress(OSError), DIRECT.open(asked, timeout=4 * PATIENCE_S) as answer:
        return json.load(answer)
    return None


def test_two_instances_lose_nothing(pocketbase, mount_host, serve, run, work, free_address, setting):
    cluster = serve(3)

    def start(name):
        data = work / name / "pb_data"
        data.mkdir(parents=True)
        mount_host.mount(cluster.servers, f"--link={data}/data.db=pocketbase")
        command = [*mount_host.enter, pocketbase, f"--dir={data}", "--automigrate=false"]
        # Without a superuser, it would try to open a browser.
        run(*command, "superuser", "upsert", *ACCOUNT.values())
        address = free_address()
        process = run.start(*command, "serve", f"--http={address}")
        wait_for(
            "PocketBase", lambda: process.poll() is not None or request(address, "/health"), 10 * PATIENCE_S
        )
        return address

    first = start("first")
    token = request(first, "/collections/_superusers/auth-with-password", ACCOUNT)["token"]
    notes = {"name": "notes", "fields": [{"name": "text", "type": "text"}], "createRule": "", "viewRule": ""}
    assert request(first, "/collections", notes, token)
    # An instance keeps the list of collections in memory, so the second one starts after the change.
    second = start("second")
    stopping = threading.Event()
    acknowledged = []

    def write(here, there):
        for number in itertools.count():
            if stopping.wait(0.02):
                return
            if record := request(here, RECORDS, {"text": f"{here} {number}"}):
                acknowledged.append(record["text"])
                assert request(there, f"{RECORDS}/{record['id']}") == record

    def await_records(count):
        wanted = len(acknowledged) + count
        wait_for(
            "records", lambda: len(acknowledged) >= wanted or any(each.error for each in writers), 4 * PATIENCE_S
        )

    writers = [Work(lambda: write(first, second)), Work(lambda: write(second, first))]
    for _ in range(setting("POCKETBASE_KILLS", 3, campaign=10)):
        await_records(20)
        leader = cluster.leader()
        leader.kill()
        await_records(20)
        leader.start()
        mount_host.mounts[0].kill_worker()
        mount_host.mounts[1].reload()
    stopping.set()
    for writer in writers:
        writer.finish()
    stored = [text for (text,) in cluster.query("SELECT text FROM notes", "pocketbase")]
    print(f"{len(acknowledged)} records acknowledged, {len(stored)} stored")
    assert set(acknowledged) <= set(stored) and len(set(stored)) == len(stored)
    assert cluster.query("PRAGMA integrity_check", "pocketbase") == [("ok",)]
