"""await-application.py NAME SECONDS [HOLDER]: waits until the application works, as `dqlite status` reports it.

A new holder must keep working for some seconds. HOLDER is the JSON of the holder at the start of the run, which
need not prove that again. Prints a JSON object: `problem` is empty if the application works, and `opened` says
whether a holder was seen to open its database.
"""

import json
import subprocess
import sys
import time
from typing import Any

STEADY_S = 10


def read_lock(name: str) -> dict[str, Any]:
    output = subprocess.run(["dqlite", "status", "--json"], capture_output=True, check=False).stdout
    locks = json.loads(output or "{}").get("locks", [])
    return next((lock for lock in locks if lock["database"] == name), {})


def identity(holder: dict[str, Any] | None) -> tuple[str, int] | None:
    return (holder["host"], holder["pid"]) if holder else None


def problem_of(lock: dict[str, Any]) -> str:
    application = lock.get("application")
    if not application:
        return "no instance runs it"
    if not application["started"]:
        return "before_start has not ended"
    if application["healthy"] is False:
        return "its health URL does not answer"
    return ""


def main() -> None:
    name, seconds = sys.argv[1], int(sys.argv[2])
    proven = identity(json.loads(sys.argv[3]))
    deadline = time.monotonic() + seconds
    opened = False
    failures = None
    watched, since = None, 0.0
    while True:
        lock = read_lock(name)
        now = time.monotonic()
        opened = opened or bool((lock.get("application") or {}).get("opened"))
        problem = problem_of(lock)
        holder = None if problem else identity(lock["holder"])
        if holder != watched:
            watched, since = holder, now
        if holder and (holder == proven or now - since >= STEADY_S):
            break
        if lock and failures is not None and lock["failures"] > failures:
            problem = lock["last_failure"]
            break
        if lock:
            failures = lock["failures"]
        if now > deadline + (STEADY_S if holder else 0):
            problem = f"after {seconds} s, {problem or 'it keeps restarting'}"
            break
        time.sleep(1)
    print(json.dumps({"problem": problem, "opened": opened}))


main()
