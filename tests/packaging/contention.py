"""Lets the three members of an LXD or Incus cluster create profiles at once, and counts the host's retries.

    contention.py ROOT

After "database is locked", a host sleeps and repeats its transaction. Its debug log has a line for each
retry, but not the error's code. So the members do their work a second time, while strace reads the codes from
the leader's responses. The times of that pass include the delays of strace. Code 5 means that another
transaction holds the write lock. Code 517 means that another one has committed since this one began to read.

ROOT is a Debian with the host, and with our library in /ours. Called by lxd.sh and incus.sh.

    HOST_CONTENTION  the number of profiles that each member creates in a pass, one after another
    HOST_LIBRARIES   `C` for Debian's library, `ours`, or both (the default)
"""

import contextlib
import os
import re
import socket
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import lxd
from cluster import BUSY, OURS, C
from members import Deployment, IncusMember, Member, in_parallel
from run_procedures import chosen, has_incus

BUSY_SNAPSHOT = 517
RETRY = re.compile(rb"Database error, retrying.*database is locked")
# In a failure response, the word before the text is the code. The node writes it without TLS.
FAILURE = re.compile(rb"(..)\0{6}database is locked", re.DOTALL)
HEAD = "library", "requests", "failed", "retries", "median", "p99", "longest", "all", "code 5", "code 517"


class LoggingLxd(Member):
    """A daemon that logs its retries."""

    def command(self, *command: str) -> list[str]:
        is_daemon = command[:2] == (self.DAEMON, "--group")
        return super().command(*command, *(["--debug"] if is_daemon else []))


class LoggingIncus(LoggingLxd, IncusMember):
    """The same for Incus."""


@contextlib.contextmanager
def counted_codes(leader: Member) -> Iterator[Counter[int]]:
    """Yields a counter, which afterwards has the codes that the leader has sent with "database is locked"."""
    codes: Counter[int] = Counter()
    trace = leader.path / "strace.txt"
    options = "-f", "-xx", "-s", "64", "-e", "trace=write,writev,sendto,sendmsg", "-o", trace
    command = ["strace", *options, "-p", str(leader.process.pid)]
    with subprocess.Popen(command, stderr=subprocess.PIPE) as strace:
        try:
            assert b"attached" in (line := strace.stderr.readline()), line
            yield codes
        finally:
            strace.terminate()
            strace.communicate()
    for written in re.findall(r'"([\\x0-9a-f]+)"', trace.read_text()):
        found = FAILURE.findall(bytes.fromhex(written.replace("\\x", "")))
        codes.update(int.from_bytes(code, "little") for code in found)


def create_at_once(site: Deployment, label: str) -> list[object]:
    """Returns the cells from "requests" to "all"."""
    positions = {Path(member.log): Path(member.log).stat().st_size for member in site.members}
    times_ms, failures = [], []

    def create(member: Member) -> None:
        for number in range(int(os.environ["HOST_CONTENTION"])):
            name = f"{label}-{member.name}-{number}"
            begin = time.monotonic()
            try:
                member.request("POST", "/1.0/profiles", {"name": name})
                site.rows.add(name)
            except lxd.Refused as error:
                assert "database is locked" in str(error), error
                failures.append(name)
            times_ms.append((time.monotonic() - begin) * 1000)

    begin = time.monotonic()
    in_parallel(create, site.members)
    seconds = time.monotonic() - begin
    retries = sum(len(RETRY.findall(log.read_bytes(), start)) for log, start in positions.items())
    p99_ms = statistics.quantiles(times_ms, n=100, method="inclusive")[-1]
    times = (f"{each:,.0f} ms" for each in (statistics.median(times_ms), p99_ms, max(times_ms)))
    return [len(times_ms), len(failures), retries, *times, f"{seconds:.1f} s"]


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def main(root: str) -> None:
    # Both hosts contact an image server when they start.
    interfaces = [name for _, name in socket.if_nameindex()]
    assert interfaces == ["lo"], f"the network has more than loopback: {interfaces}"
    lxd.mount(root)
    print_row(*HEAD)
    print_row("---", *["--:"] * (len(HEAD) - 1))
    for library in chosen("HOST_LIBRARIES", [C, OURS]):
        site = Deployment(LoggingIncus if has_incus(root) else LoggingLxd, f"contention-{library}", library)
        site.start_cluster(3)
        print_row(library, *create_at_once(site, "timed"), "", "")
        with counted_codes(site.leader()) as codes:
            cells = create_at_once(site, "traced")
        print_row(f"{library}, under strace", *cells, codes[BUSY], codes[BUSY_SNAPSHOT])
        # This dump is one request. For a list of profiles, LXD makes several queries for each profile.
        site.wait_for_copy(site.leader())
        site.erase()


if __name__ == "__main__":
    main(*sys.argv[1:])
