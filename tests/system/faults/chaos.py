"""Clusters of processes under faults of every kind, and what their clients saw.

    chaos.py DIRECTORY MINUTES SEED [LIBRARY...]

Clusters of three and five nodes take turns, or all have one node for each library, `ours` or `C`. Each goes
through all faults (faults.py) on all kinds of victims, in random order, sometimes two at a time. The first
half leaves the processes alone, so that they get old. Clients (workloads.py, page_clients.py,
mount_clients.py) run during each fault. Checked are their histories; that writes go on during a fault that
leaves a majority alone; that the cluster is whole again within WHOLE_S: writes go on, all nodes vote and have
what is new; then, that all hold the same databases; and that descriptors and memory of the nodes do not grow.

The seed sets the faults, their order, who is hit together, and for how long. CHAOS_ONLY, a regular
expression, leaves out faults whose names it does not match. A run of LONG rounds fails if a branch of the
generator was never taken. CHAOS_COUNT ends the run after that many faults, half of them in each of two rounds.
With CHAOS_SERVE, the nodes are `dqlite serve`, and restart from the beginning of a round on. CHAOS_LARGE,
which needs that, adds large transactions and followers that lag (large_clients.py). The histories are
also written into the folder CHAOS_HISTORIES (histories.py).
"""

import contextlib
import json
import os
import pprint
import random
import re
import shutil
import statistics
import subprocess
import sys
import time
from collections import Counter, defaultdict

from cluster import C, LIBRARIES, OURS, Cluster, wait_for
from disk_faults import DISK_MB, LoopDisk
from faults import ALL, FOLLOWER, KINDS, LEADER, MOST, choose, status, votes
from histories import Archive
from large_clients import LargeClients
from mount_clients import MOUNTS, MountClients
from network import Switch
from page_clients import PageClients
from registers import Undecided
from served_members import ServedMembers
from transactions import Wrong
from workloads import BRANCHES, WHOLE_S, WORKLOADS, Bank, Clients, Reached

LATENCY_MS = 0 if "MEMBER_QUICK_FAILOVER" in os.environ else int(2 * WHOLE_S)
DURING_S = 3 * WHOLE_S
# Rounds in which every branch of the generator must have been taken.
LONG = 2
# Of a process, beyond what it had when clients had come to it and left for the first few times.
# A node that has become the leader since also has the idle sockets of the mounts.
WARM, DESCRIPTORS_GROWTH, MEMORY_GROWTH_MB = 6, 8 + 3 * MOUNTS, 32
COUNT = int(os.environ.get("CHAOS_COUNT", "0"))
SERVES = bool(os.environ.get("CHAOS_SERVE"))
# Further kinds of clients. Each is made for a round, begins before each fault and ends after it.
GUESTS = (PageClients, MountClients) if MOUNTS else (PageClients,)
LARGE = bool(os.environ.get("CHAOS_LARGE"))
if LARGE:
    GUESTS = (LargeClients, *GUESTS)
    # The log has up to 200 entries of 1 MB.
    DISK_MB, MEMORY_GROWTH_MB = 256, 96
BRANCHES += [branch for guest in GUESTS for branch in guest.BRANCHES]


def plan(source):
    """Lists of one or two faults, each with its victims, and the seconds that they last."""
    only = os.environ.get("CHAOS_ONLY", "")
    faults = [(name, whom) for name, kind in KINDS.items() for whom in kind.victims if re.search(only, f"{name} {whom}")]
    source.shuffle(faults)
    if not SERVES:
        faults.sort(key=lambda fault: KINDS[fault[0]].restarts)
    while faults:
        together = [faults.pop(0)]
        if together[0][1] == LEADER and source.random() < 0.5:
            first = KINDS[together[0][0]]
            for second in faults:
                kind = KINDS[second[0]]
                suits = kind.restarts == first.restarts and not kind.needs_leader
                if second[1] == FOLLOWER and suits and not (kind.forgets and first.forgets):
                    faults.remove(second)
                    together.append(second)
                    break
        # Beyond ten seconds the kernel has given up connections.
        yield together, 12.0 if source.random() < 0.05 else source.uniform(0, 2)


def history_mb(member):
    """Returns the size of the earlier pages that a node keeps for page clients."""
    program = os.path.join(LIBRARIES[OURS], "../bin/dqlite")
    command = [program, "status", "-s", member.address, "--table", "status", "--json"]
    servers = json.loads(subprocess.run(command, stdout=subprocess.PIPE, timeout=DURING_S).stdout)
    [row] = [row for server in servers for row in server.get("rows") or [] if row["address"] == member.address]
    return row["history_size"] >> 20


class Growth:
    """Descriptors and memory of the nodes while nobody uses them. The history for page clients does not count: it
    has a limit of its own, and a follower keeps it for minutes."""

    def __init__(self):
        self.looks, self.usual, self.largest = defaultdict(int), defaultdict(lambda: (0, 0)), (0, 0)

    def look(self, member):
        pid = member.process.pid
        self.looks[pid] += 1
        # Asked once, because a node returns its free memory only while it gets no requests.
        kept_mb = history_mb(member)

        def sizes():
            return len(os.listdir(f"/proc/{pid}/fd")), (status(member, "VmRSS") >> 20) - kept_mb

        if self.looks[pid] <= WARM:
            self.usual[pid] = tuple(map(max, self.usual[pid], sizes()))
            return

        def growth():
            return tuple(now - then for now, then in zip(sizes(), self.usual[pid]))

        def flat():
            descriptors, megabytes = growth()
            return descriptors <= DESCRIPTORS_GROWTH and megabytes <= MEMORY_GROWTH_MB

        wait_for(lambda: f"node {member.id} to give back {growth()} descriptors and MiB", flat)
        self.largest = tuple(map(max, self.largest, growth()))


class Run:
    def __init__(self, directory, minutes, seed):
        self.directory, self.source = directory, random.Random(seed)
        self.end = time.monotonic() + 60 * minutes
        self.reached, self.growth = Reached(), Growth()
        self.whole_s, self.during_s = defaultdict(list), []
        self.checked, self.counted, self.guests = defaultdict(int), Counter(), []
        self.archive = Archive(os.environ.get("CHAOS_HISTORIES", os.path.join(directory, "histories")))

    def round(self, libraries):
        """Whether there was time for all faults."""
        with contextlib.ExitStack() as stack:
            network = stack.enter_context(contextlib.closing(Switch(len(libraries))))
            kind = ServedMembers if SERVES else Cluster
            cluster = kind(self.directory, LATENCY_MS, threshold=100, trailing=100, network=network)
            disks = [LoopDisk(os.path.join(cluster.directory, f"node{id + 1}"), DISK_MB) for id in range(len(libraries))]
            for disk in disks:
                stack.callback(disk.close)
            stack.enter_context(cluster).form(libraries)
            for member, disk in zip(cluster.members, disks):
                member.disk = disk
            bank, workloads = Bank(cluster, self.reached), [each(self.reached) for each in WORKLOADS]
            guests = (guest(cluster, bank, workloads, self.reached) for guest in GUESTS)
            self.guests = [stack.enter_context(contextlib.closing(guest)) for guest in guests]
            faults, done = list(plan(self.source)), 0
            if COUNT and faults:
                while 2 * len(faults) < COUNT:
                    faults += plan(self.source)
                del faults[(COUNT + 1) // 2 :]
            while done < len(faults) and time.monotonic() < self.end:
                print(f"{len(libraries)} nodes, {done + 1} of {len(faults)}: ", end="", flush=True)
                self.episode(cluster, bank, workloads, *faults[done])
                done += 1
            bank.finish()
        # A failure prints all logs that it finds, and those of earlier rounds would hide its own.
        shutil.rmtree(cluster.directory)
        return done == len(faults)

    def episode(self, cluster, bank, workloads, together, seconds):
        with bank.at_rest():
            clients = Clients(cluster, workloads, self.reached)
        for guest in self.guests:
            guest.begin()
        if random.random() < 0.25:
            bank.rushing.set()
            self.reached("bank: a rush")
        time.sleep(random.uniform(0.2, 0.8))
        names = self.strike(cluster, bank, together, seconds)
        print(f"{' + '.join(names)} for {seconds:.1f} s: ", end="", flush=True)
        begin = time.monotonic()
        bank.goes_on(WHOLE_S)
        writes_s = time.monotonic() - begin
        ours = [member for member in cluster.members if member.library == OURS]
        wait_for("all nodes to vote", lambda: all(map(votes, ours)), begin + WHOLE_S - time.monotonic())
        if SERVES:
            wait_for("all servers to be voters", cluster.is_whole, begin + WHOLE_S - time.monotonic())
        bank.arrives(begin + WHOLE_S - time.monotonic())
        whole_s = time.monotonic() - begin
        bank.rushing.clear()
        restarted = [whom for name, whom in together if KINDS[name].restarts]
        for guest in self.guests:
            self.counted.update(guest.end(len(restarted) > 1 or bool({MOST, ALL} & set(restarted))))
        clients.stop()
        with bank.at_rest():
            cluster.converge(DURING_S)
            for workload in workloads:
                self.checked[workload.name] += self.check(workload, cluster)
            if LARGE:
                self.counted.update(self.guests[0].check())
            for member in ours:
                self.growth.look(member)
        for name in names:
            self.whole_s[name].append(whole_s)
        print(f"a write after {writes_s:.2f} s, whole after {whole_s:.2f} s", flush=True)

    def check(self, workload, cluster):
        try:
            return workload.check(cluster)
        except (Wrong, Undecided):
            with open(os.path.join(self.directory, "history.txt"), "w") as file:
                pprint.pprint(workload.history, file, width=200)
            raise
        finally:
            self.archive.add(workload.name, workload.history)

    def strike(self, cluster, bank, together, seconds):
        """The names of the faults that took place."""
        if SERVES and any(KINDS[name].fails_a_start for name, _ in together):
            wait_for("all servers to have started", lambda: all(each.is_ready() for each in cluster.members), WHOLE_S)
        names, hit, writable = [], [], True
        with contextlib.ExitStack() as lasting:
            chosen = [(*fault, choose(cluster, fault[1])) for fault in together]
            for name, whom, victims in chosen:
                kind = KINDS[name]
                victims = [victim for victim in victims if victim.library == OURS or not kind.ours_only]
                # The leader may have changed between the two choices.
                if victims and not set(victims) & set(hit):
                    lasting.enter_context(kind.does(cluster, victims))
                    names.append(f"{name} {whom}")
                    hit += victims
                    writable &= kind.writable
            if writable and len(hit) <= (len(cluster.members) - 1) // 2:
                begin = time.monotonic()
                bank.goes_on(DURING_S)
                self.during_s.append(time.monotonic() - begin)
            time.sleep(seconds)
        return names

    def show(self):
        print(f"{'seconds until whole again: median and longest':70}{'count':>6}")
        for name, times in sorted(self.whole_s.items()):
            print(f"{name:50}{statistics.median(times):10.2f}{max(times):10.2f}{len(times):6}")
        print("branches of the generator")
        for branch in BRANCHES:
            print(f"{branch:50}{self.reached.counts[branch]:26}")
        for name, count in sorted(self.counted.items()):
            print(f"{name:50}{count:26}")
        checked = ", ".join(f"{count} of {name}" for name, count in self.checked.items())
        descriptors, megabytes = self.growth.largest
        print(
            f"chaos: {sum(map(len, self.whole_s.values()))} faults, whole again after {max(map(max, self.whole_s.values())):.1f} s"
            f" at most, writes during {len(self.during_s)} faults after {max(self.during_s, default=0):.1f} s at most; operations"
            f" checked: {checked}, and {self.reached.counts['bank: a row']} of the bank; growth at most {descriptors}"
            f" descriptors and {megabytes} MiB",
            flush=True,
        )


def main(directory, minutes, seed, *libraries):
    random.seed(seed)
    # For the nodes.
    os.environ["LD_PRELOAD"] = os.path.join(directory, "host_faults.so")
    run = Run(directory, float(minutes), seed)
    rounds = 0
    while run.round(libraries or [OURS] * (3, 5)[rounds % 2]):
        rounds += 1
        if time.monotonic() > run.end or (COUNT and rounds == 2):
            break
    run.show()
    never = [branch for branch in BRANCHES if not run.reached.counts[branch]]
    never += [f"{n} {w}" for n, k in KINDS.items() for w in k.victims if f"{n} {w}" not in run.whole_s]
    print(f"never reached in {rounds} whole rounds: {', '.join(never) or 'nothing'}", flush=True)
    assert not SERVES or not MOUNTS or not {"pages: a commit", "mounts: a transaction"} & set(never)
    assert not LARGE or all(run.counted[name] for name in LargeClients.DEMANDED), f"one is 0: {LargeClients.DEMANDED}"
    assert not never or rounds < LONG or C in libraries or "CHAOS_ONLY" in os.environ


main(*sys.argv[1:])
