"""Clients of chaos.py that read the copy of one node each, whatever its role and whatever happens to it.

Their reads join the history of the registers. A linearizable read counts like one on the leader. A read of a
greatest age counts as if it had begun that much earlier.
"""

import contextlib
import random
import time

from cluster import OURS, Client, Refused, Work, text, word

CLUSTER, EMPTY, LOCAL = 16, 8, 0x6C6F_6361_6C00_0000
AGES_MS = {"copy: a linearizable read": 0, "copy: a read of a greatest age": 300}
BRANCHES = [*AGES_MS, "copy: refused"]


@contextlib.contextmanager
def local_client(address, database, max_age_ms, timeout_s):
    with Client(address, timeout_s) as client:
        client.call(CLUSTER, word(LOCAL) + word(max_age_ms) + word(0) + text(database), EMPTY)
        client.open(database)
        yield client


def start(clients, registers, timeout_s):
    """The threads of the readers. They end with the other clients."""

    def read(member, branch, age_ms):
        # An older state would be from before this history.
        clients.stopping.wait(age_ms / 1000)
        while not clients.stopping.is_set():
            try:
                with local_client(member.address, "test.db", age_ms, timeout_s) as client:
                    while not clients.stopping.is_set():
                        key, begin = random.choice(list(registers.history)), time.monotonic()
                        [(seen,)] = client.query(registers.statement(key))
                        registers.saw(key, seen, begin - age_ms / 1000, f"the copy of {member.id}")
                        clients.reached(branch)
                        time.sleep(random.uniform(0, 0.1))
            except (OSError, Refused):
                clients.reached("copy: refused")
                time.sleep(0.05)

    members = [member for member in clients.cluster.members if member.library == OURS]
    return [Work(lambda m=m, kind=kind: read(m, *kind)) for m in members for kind in AGES_MS.items()]
