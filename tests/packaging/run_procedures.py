"""Runs the procedures of procedures.py with LXD or Incus, and prints one line for each run.

    run_procedures.py ROOT

ROOT is a Debian with one of the two hosts, and with our library in /ours. Called by lxd.sh and incus.sh.

    HOST_PROCEDURES  the names of the procedures, or `all` (the default)
    HOST_LIBRARIES   `C` for the host's own library, `ours`, or both (the default)
    HOST_JOBS        how many runs go on at the same time (4). A run mostly waits for the host's heartbeats

Each run is a process with a network of its own, so all runs can use the same addresses. A run that fails
leaves its logs and data directories in ROOT.
"""

import os
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

import incus
import lxd
from cluster import OURS, C
from members import Deployment, IncusMember, Member
from procedures import PROCEDURES

NAMESPACES = Path(__file__).parent.parent / "system/support/namespaces.sh"
# This procedure has no control. With the original libraries, the recovered member and the old voters can
# commit different entries at the same indexes. C dqlite's cluster then stays split, and cowsql corrupts a
# member's database.
FAILS_WITH_C = "quorum_loss_second_leader"


def has_incus(root: str) -> bool:
    return Path(root + incus.Daemon.DAEMON).exists()


def run_here(root: str, name: str, library: str) -> None:
    # Both hosts contact an image server when they start.
    interfaces = [interface for _, interface in socket.if_nameindex()]
    assert interfaces == ["lo"], f"the network has more than loopback: {interfaces}"
    lxd.mount(root)
    label = f"{name}-{library}"
    site = Deployment(IncusMember if has_incus(root) else Member, label, library)
    PROCEDURES[name](site)
    site.erase()
    for log in Path(root).glob(f"node*-{label}.log"):
        log.unlink()


def run_in_namespaces(root: str, name: str, library: str) -> bool:
    begin = time.monotonic()
    command = ["sh", NAMESPACES, sys.executable, __file__, root, name, library]
    run = subprocess.run(command, check=False, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    outcome = "ok" if run.returncode == 0 else f"FAILED\n{run.stdout}"
    host = "incus" if has_incus(root) else "lxd"
    print(f"{host}: {name} with {library}, {time.monotonic() - begin:.0f} s: {outcome}", flush=True)
    return run.returncode == 0


def chosen(variable: str, known: list[str]) -> list[str]:
    names = os.environ.get(variable, "").split()
    if names in ([], ["all"]):
        return known
    if not set(names) <= set(known):
        sys.exit(f"{variable} must be `all`, or some of: {' '.join(known)}")
    return names


def main(root: str) -> None:
    names, libraries = chosen("HOST_PROCEDURES", list(PROCEDURES)), chosen("HOST_LIBRARIES", [C, OURS])
    choices = list(product(names, libraries))
    if (FAILS_WITH_C, C) in choices:
        choices.remove((FAILS_WITH_C, C))
        print(f"{FAILS_WITH_C} with C: not run, because the original library is known to fail", flush=True)
    if not choices:
        sys.exit("HOST_PROCEDURES and HOST_LIBRARIES leave nothing to run")
    with ThreadPoolExecutor(int(os.environ.get("HOST_JOBS") or 4)) as threads:
        runs = [threads.submit(run_in_namespaces, root, *choice) for choice in choices]
    failures = sum(not run.result() for run in runs)
    if failures:
        sys.exit(f"{failures} of {len(runs)} runs failed")


if __name__ == "__main__":
    if len(sys.argv) == 2:
        main(sys.argv[1])
    else:
        run_here(*sys.argv[1:])
