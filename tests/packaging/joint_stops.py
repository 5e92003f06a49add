"""Stops all three daemons of an Incus cluster at once, many times, and counts the slow stops.

    joint_stops.py ROOT

A daemon of Incus 7 needs the database while it stops. If the other two daemons have ended before that, the
database has no quorum, and the daemon waits for Incus's own timeouts, which take 10 to 35 s. This is a race
between the daemons, so one stop proves nothing.

ROOT is a Debian with Incus, and with our library in /ours. Called by incus.sh.

    INCUS_STOPS     the number of stops with each library
    HOST_LIBRARIES  `C` for cowsql, `ours`, or both (the default)
    INCUS_DEBUG     1 makes the daemons and our library log every step, which also changes their timing

The logs of each slow stop are kept beside ROOT, in the folder slow-stops. The exit code is 0 even after slow
stops, because cowsql has them too.
"""

import os
import socket
import statistics
import sys
import time
from pathlib import Path

import incus
import lxd
from cluster import OURS, C
from members import PATIENCE_S, Deployment, IncusMember, Member, in_parallel
from run_procedures import chosen

# The shortest of the timeouts that a daemon without a quorum waits for.
SLOW_S = 10
POLL_S = 0.005


class LoggingMember(IncusMember):
    """A daemon that logs the steps of its stop."""

    def command(self, *command: str) -> list[str]:
        if command[0] != self.DAEMON:
            return super().command(*command)
        if os.environ.get("INCUS_DEBUG"):
            return super().command("LIBDQLITE_TRACE=2", *command, "--debug")
        return super().command(*command, "--verbose")


def stop_all(site: Deployment) -> tuple[float, list[str]]:
    """Returns the seconds until the last daemon has ended, and the lines that the daemons logged meanwhile.

    Incus logs whole seconds, which cannot show the order of a race. So each line gets its arrival time.
    """
    timeline = [f"{site.leader().name} is the leader"]
    positions = {member: Path(member.log).stat().st_size for member in site.members}
    begin = time.monotonic()
    for member in site.members:
        member.process.terminate()
    seconds = 0.0
    while site.running():
        assert seconds < PATIENCE_S, f"a daemon has not ended after {PATIENCE_S} s"
        time.sleep(POLL_S)
        seconds = time.monotonic() - begin
        for member in site.running():
            status = member.process.poll()
            with open(member.log, "rb") as log:
                log.seek(positions[member])
                lines = log.read().decode(errors="replace").splitlines()
                positions[member] = log.tell()
            if status is not None:
                # A daemon that cannot hand over its role exits with 1. Any other status is a crash.
                assert status in (0, 1), f"{member.name} ended with {status}"
                member.process = None
                lines.append("has ended")
            timeline += [f"{seconds:6.3f} {member.name} {line}" for line in lines]
    return seconds, timeline


def count_slow_stops(library: str, stops: int, kept_logs: Path) -> None:
    name = incus.NAMES[library]
    for older in kept_logs.glob(f"{name}-*.log"):
        older.unlink()
    site = Deployment(LoggingMember, f"stops-{library}", library)
    site.start_cluster(3)
    times = []
    for number in range(1, stops + 1):
        site.check()
        seconds, timeline = stop_all(site)
        times.append(seconds)
        incus.say(f"stop {number} with {name}: {seconds:.1f} s")
        if seconds >= SLOW_S:
            (kept_logs / f"{name}-{number}.log").write_text("\n".join(timeline) + "\n")
        in_parallel(Member.boot, site.members)
    site.check()
    site.erase()
    slow = sum(seconds >= SLOW_S for seconds in times)
    incus.say(
        f"{slow} of {stops} stops with {name} took {SLOW_S} s or more; "
        f"median {statistics.median(times):.1f} s, longest {max(times):.1f} s"
    )


def main(root: str) -> None:
    # Incus contacts an image server when it starts.
    interfaces = [name for _, name in socket.if_nameindex()]
    assert interfaces == ["lo"], f"the network has more than loopback: {interfaces}"
    lxd.mount(root)
    kept_logs = Path(root).parent / "slow-stops"
    kept_logs.mkdir(exist_ok=True)
    for library in chosen("HOST_LIBRARIES", [C, OURS]):
        count_slow_stops(library, int(os.environ["INCUS_STOPS"]), kept_logs)


if __name__ == "__main__":
    main(*sys.argv[1:])
