"""Three contenders for a lock and three nodes, each on a machine of its own, under random faults.

Two programs never run at once, except for a frozen one in the moment of waking. The lock stays where it is
through every fault that lets its holder reach a leader in time, and otherwise moves within its time limits.
"""

import contextlib
import itertools
import random
import signal
import time
from collections import defaultdict

import pytest

from cluster import PATIENCE_S, wait_for
from harness.served import served_cluster
from instances import Instance, frozen, send
from network import CLIENTS, LOST, Switch, Treatment, both_ways, one_way

NODES = [1, 2, 3]
MACHINES = [4, 5, 6]
TIMEOUT_S = 10
WAKING_S = 0.5


class Chaos:
    def __init__(self, cluster, switch, start, chance):
        self.cluster, self.switch, self.start, self.chance = cluster, switch, start, chance
        self.current = {}
        self.past = []
        self.wakings = {}
        self.delays_s = defaultdict(list)

    def settle(self):
        """Restarts the instances that have ended, as a supervisor would. Returns the machine of the holder."""
        for machine in MACHINES:
            if machine not in self.current or self.current[machine].process.poll() is not None:
                self.current[machine] = self.start(machine)
                self.past.append(self.current[machine])
        holder = wait_for("a holder", self.running)
        for machine in set(MACHINES) - {holder}:
            self.current[machine].await_output("waiting for the lock")
        return holder

    def running(self, apart_from=None):
        return next((id for id, each in self.current.items() if id != apart_from and each.programs()), None)

    def leader(self):
        return self.cluster.members.index(self.cluster.leader()) + 1

    @contextlib.contextmanager
    def treated(self, ways, treatment=LOST):
        self.switch.treat(ways, treatment)
        yield
        self.switch.heal(ways)

    def await_successor(self, holder, kind):
        begin = time.monotonic()
        successor = self.current[wait_for("a successor", lambda: self.running(holder))]
        self.delays_s[kind].append(successor.times()[0] - begin)
        print(f"  {successor.name} ran after {self.delays_s[kind][-1]:.2f} s", flush=True)

    def stay_leader_killed(self, _holder):
        self.cluster.leader().restart()

    def stay_rolling_restart(self, _holder):
        for member in self.cluster.members:
            member.stop()
            member.start()

    def stay_all_nodes_killed(self, _holder):
        for member in self.cluster.members:
            member.kill()
        for member in self.cluster.members:
            member.start()

    def stay_leader_cut_off(self, _holder):
        with self.treated(both_ways([self.leader()], [*NODES, *MACHINES, CLIENTS])):
            time.sleep(TIMEOUT_S + 2)

    def stay_leader_frozen(self, _holder):
        with frozen([self.cluster.leader().process.pid]):
            time.sleep(TIMEOUT_S + 2)

    def stay_holder_cut_briefly(self, holder):
        with self.treated(both_ways([holder], NODES)):
            time.sleep(self.chance.uniform(1, TIMEOUT_S / 2))

    def stay_holder_frozen_briefly(self, holder):
        with frozen(self.current[holder].machine()):
            time.sleep(self.chance.uniform(1, TIMEOUT_S * 0.7))

    def stay_bad_network(self, _holder):
        with self.treated(both_ways(MACHINES, NODES), Treatment(lost=0.05, delay_s=0.03, reset=0.01)):
            time.sleep(TIMEOUT_S)

    def stay_waiter_frozen(self, holder):
        with frozen(self.current[self.chance.choice([id for id in MACHINES if id != holder])].machine()):
            time.sleep(TIMEOUT_S + 2)

    def move_orderly(self, holder):
        self.current[holder].process.terminate()
        self.await_successor(holder, "orderly")

    def move_run_killed(self, holder):
        self.current[holder].process.kill()
        self.await_successor(holder, "lost")

    def move_cut_off(self, holder):
        ways = self.chance.choice([both_ways([holder], NODES), one_way([holder], NODES)])
        with self.treated(ways):
            self.await_successor(holder, "lost")

    def move_deaf(self, holder):
        with self.treated(one_way(NODES, [holder])):
            self.await_successor(holder, "deaf")

    def move_lost_with_the_leader(self, holder):
        with self.treated(both_ways([holder, self.leader()], [*NODES, *MACHINES, CLIENTS])):
            send(self.current[holder].machine(), signal.SIGKILL)
            self.await_successor(holder, "lost")

    def move_frozen(self, holder):
        with frozen(self.current[holder].machine()):
            self.await_successor(holder, "lost")
            self.wakings[self.current[holder].name] = time.monotonic()

    def strike(self, name):
        holder = self.settle()
        instance = self.current[holder]
        print(f"{time.monotonic():.1f} {name} with {instance.name}", flush=True)
        getattr(self, name)(holder)
        # A fault lasts until there is a leader again, which takes 3 to 6 s after all nodes have restarted.
        self.cluster.leader()
        if name.startswith("move"):
            instance.process.wait(PATIENCE_S)
        else:
            time.sleep(TIMEOUT_S / 3)
            assert instance.process.poll() is None, f"{name} has moved the lock: {instance.log.read_text()}"
        time.sleep(self.chance.uniform(1, 2))

    def spans(self):
        """First and last moment of each program that has run."""
        for instance in self.past:
            waking = self.wakings.get(instance.name, -WAKING_S)
            if times := [moment for moment in instance.times() if not waking <= moment <= waking + WAKING_S]:
                yield times[0], times[-1], instance.name


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.timeout(0)
@pytest.mark.inside("namespaces")
def test_lock_chaos(work, stage, run, setting, seed):
    """Two programs never run at once. The faults `move_*` must move the lock, and `stay_*` must not."""
    chance = random.Random(seed())
    end = time.monotonic() + 60 * setting("MINUTES", 2.0, campaign=20.0)
    numbers = itertools.count(1)
    with contextlib.closing(Switch(6)) as switch, served_cluster(work, stage.path, switch) as cluster:
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (a)", "app")

        def start(machine):
            command = [*switch.command(machine), stage.program, "run", "-s", cluster.servers, "--lock", "app"]
            return Instance(run, work, f"instance{next(numbers)}", command)

        chaos = Chaos(cluster, switch, start, chance)
        faults = [name for name in dir(chaos) if name.startswith(("stay_", "move_"))]
        faults = setting("LOCK_FAULTS", "").split() or faults
        count = 0
        while time.monotonic() < end:
            if count % len(faults) == 0:
                chance.shuffle(faults)
            chaos.strike(faults[count % len(faults)])
            count += 1
    spans = sorted(chaos.spans())
    longest_s = {kind: round(max(delays_s), 2) for kind, delays_s in chaos.delays_s.items()}
    print(f"{count} faults, {len(spans)} holders. Longest time until a successor ran: {longest_s}")
    for (_, last, name), (first, _, next_name) in itertools.pairwise(spans):
        assert last < first, f"{name} and {next_name} have run at once"
    assert longest_s.get("orderly", 0) < 1
    assert longest_s.get("lost", 0) < TIMEOUT_S + 2
