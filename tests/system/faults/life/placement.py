"""A cluster with role management, failure domains and weights, and the oracle for the placement of its roles.

In other lives every node votes. Here the cluster may have more nodes than voters, and moves votes and the
leadership by itself. The oracle does not repeat the rules of role management. It tries all sets of voters,
and demands that the cluster has one of the best:

1. The voters are spread over the zones as evenly as possible. This must hold after each step.
2. No set that is spread as well has a lower total weight, and no voter is lighter than the leader. This must
   hold before a zone is lost, and at the end of the life.

An operator's transfer suspends the second rule in part, for longer than a life lasts. The new leader may
stay, and the old leader need not get the leadership back.
"""

import time
from collections import Counter
from itertools import combinations

from world import World

from cluster import PATIENCE_S, SPARE, VOTER, wait_for

# A node waits twice as long each time that it gets a vote or the leadership back. After a wait of
# LONG_WAIT_S, a life restarts all nodes at once, which resets that backoff. So no wait reaches CONVERGENCE_S.
LONG_WAIT_S = 30
CONVERGENCE_S = 300 + PATIENCE_S


def crowding(voters):
    """Returns the numbers of voters in the zones, largest first. A lower result is a better spread."""
    return sorted(Counter(voter.zone for voter in voters).values(), reverse=True)


def cost(voters):
    return crowding(voters), sum(voter.weight for voter in voters)


class ManagedWorld(World):
    def __init__(self, root, profile):
        super().__init__(root, profile)
        # The nodes to which and from which an operator has transferred the leadership.
        self.chosen_leaders = set()
        self.deposed_leaders = set()
        self.has_waited_long = False

    def form(self):
        super().form()
        self.settle()

    def roles(self):
        roles = self.on_leader(lambda client: client.servers())
        return {machine: roles[machine.id] for machine in self.machines}

    def voters(self):
        return [machine for machine, role in self.roles().items() if role == VOTER]

    def enlist(self, machine):
        """Leaves the role of a new node to the leader."""

    def minority(self, source):
        """Returns one node, because two may be a majority of the voters. The step `lose_zone` takes more."""
        return [source.choice(self.machines)]

    def verify_on(self, machines):
        """Compares the digests instead, because only a voter can lead, and a transfer suspends the weights."""
        self.verify()
        self.await_sound_status()

    def placements(self):
        return list(combinations(self.machines, self.profile.voters))

    def flaw_of_zones(self):
        """Returns what is wrong with the numbers of the roles or with the spread of the voters, or `None`."""
        roles = self.roles()
        voters = [machine for machine, role in roles.items() if role == VOTER]
        if SPARE in roles.values():
            return "a node is a spare although a stand-by is missing"
        best = min(map(crowding, self.placements()))
        return None if crowding(voters) == best else f"the zones have {crowding(voters)} voters, not {best}"

    def flaw_of_weights(self):
        """Returns why other nodes should vote or lead, or `None`."""
        leader = self.leader()
        voters = self.voters()
        lighter = {machine for machine in self.machines if machine.weight < leader.weight}
        barred = lighter if leader in self.chosen_leaders else lighter & self.deposed_leaders
        # A leader keeps its vote as long as it leads.
        best = min(cost(each) for each in self.placements() if leader in each or not barred)
        if len(voters) != self.profile.voters or cost(voters) > best:
            return f"spread and weight of the voters are {cost(voters)}, not {best}"
        if (lighter - barred) & set(voters):
            return "a voter is lighter than the leader"
        return None

    def await_placement(self, find_flaw):
        flaws = []

        def is_flawless():
            flaws[:] = [find_flaw()]
            return not flaws[0]

        def describe():
            nodes = [(each.number, each.zone, each.weight, role) for each, role in self.roles().items()]
            return f"the placement to converge: {flaws[0]}; node, zone, weight and role: {nodes}"

        begin = time.monotonic()
        wait_for(describe, is_flawless, CONVERGENCE_S, pause_s=0.2)
        waited_s = time.monotonic() - begin
        self.has_waited_long |= waited_s > LONG_WAIT_S
        print(f"no {find_flaw.__name__} after {waited_s:.1f} s", flush=True)

    def reset_backoff(self):
        """Restarts all nodes at once, so that they forget the earlier moves and transfers."""
        for machine in self.machines:
            machine.end("kill")
        for machine in self.machines:
            machine.launch()
        for machine in self.machines:
            assert machine.has_started(), f"a node does not start: {machine.said()}"
        self.chosen_leaders.clear()
        self.deposed_leaders.clear()
        self.has_waited_long = False

    def converge(self):
        """Waits for the final placement, and checks what `dqlite status` says about it."""
        self.await_placement(self.flaw_of_weights)
        is_exposed = 2 * min(map(crowding, self.placements()))[0] >= self.profile.voters
        self.expect_warning(is_exposed)

    def settle(self):
        self.await_placement(self.flaw_of_zones)
        super().settle()
        if self.has_waited_long:
            self.reset_backoff()
            super().settle()
