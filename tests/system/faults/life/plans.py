"""The plan of a life: a profile and a list of steps, which both follow from its kind and its seed."""

import functools
import random
from typing import NamedTuple

# Their steps register themselves.
import backup_steps  # noqa: F401
import condition_steps
import damage_steps
import deployment_steps  # noqa: F401
import loss_steps  # noqa: F401
import membership_steps  # noqa: F401
import memory_steps  # noqa: F401
import page_cache_steps  # noqa: F401
import placement_steps
import room_steps
import sql_steps  # noqa: F401
import steps  # noqa: F401
import volume_steps  # noqa: F401
from catalogue import STEPS

STEPS_PER_LIFE = 7
# Share of the lives of clusters that have role management.
MANAGED_SHARE = 0.15
# Share of the lives that have slow disks, and the times that a sync may take there.
SLOW_SHARE = 0.15
SYNCS_MS = [30, 30, 60, 100, 100, 200, 500]


class Deployment(NamedTuple):
    # "link" or "mount", for each of the two machines under the lock.
    ways: tuple
    is_exclusive: bool
    # Whether the backup is continuous. Otherwise it runs after each step, as from cron.
    is_continuous: bool


class Profile(NamedTuple):
    size: int
    # Whether the nodes are `dqlite serve`. Otherwise their host uses only the functions of C.
    is_served: bool
    # Whether that host has a connect function that dials one address at a time.
    dials_in_turn: bool
    # Threshold and trailing entries, or `None` for the defaults.
    snapshots: tuple | None
    compresses: bool
    has_disk_mode: bool
    has_small_disks: bool
    # The free space with which the first node is bootstrapped, if that is scarce.
    first_room_mb: int | None
    has_power_cuts: bool
    has_backup: bool
    # The zone and the weight of each node. A host with only the functions of C tells its node neither.
    zones: tuple = ()
    weights: tuple = ()
    # The number of voters that role management keeps. With `None`, all nodes vote.
    voters: int | None = None
    scrubs: bool = False
    deployment: Deployment | None = None
    # The time that each sync of a node takes in addition, once the cluster is formed.
    sync_ms: int = 0
    # Whether the nodes have no network latency set. Otherwise it is `LATENCY_MS`.
    has_default_timing: bool = False

    def slowness(self):
        """Returns the factor by which slow syncs extend the general time limits of a life."""
        return 1 + self.sync_ms // 100


def unplaced_profile(source):
    has_small_disks = source.random() < 0.2
    is_served = source.random() < 0.5
    sync_ms = source.choice(SYNCS_MS) if source.random() < SLOW_SHARE else 0
    return Profile(
        size=source.choices([1, 3, 5], [4, 5, 1])[0],
        is_served=is_served,
        dials_in_turn=not is_served and source.random() < 0.5,
        snapshots=source.choice([None, None, (4, 4), (4, 4), (8, 16)]),
        # Small disks have no room for several copies of the data.
        compresses=has_small_disks or source.random() < 0.75,
        has_disk_mode=not has_small_disks and source.random() < 0.3,
        has_small_disks=has_small_disks,
        first_room_mb=source.choice([14, 20, 28]) if source.random() < 0.1 else None,
        has_power_cuts=source.random() < 0.25,
        has_backup=source.random() < 0.2,
        sync_ms=sync_ms,
        # An election timeout that is set below the time of a sync would be the operator's mistake.
        has_default_timing=sync_ms > 0 or source.random() < 0.25,
    )


def placed(profile, zones, source):
    """Gives the nodes zones and weights. One zone may join first, and all weights may be equal."""
    source.choice([list.sort, source.shuffle])(zones)
    weights = source.choices(placement_steps.WEIGHTS, k=profile.size) if source.random() < 0.8 else []
    return profile._replace(zones=tuple(zones), weights=tuple(weights))


def managed_profile(source):
    size = source.choices([3, 4, 5, 6], [1, 3, 3, 3])[0]
    voters = 5 if size >= 5 and source.random() < 0.2 else 3
    profile = unplaced_profile(source)._replace(
        size=size, voters=voters, is_served=True, dials_in_turn=False, has_small_disks=False
    )
    zones = list(range(1, min(size, source.choice([2, 3, 3, 3, 4])) + 1))
    return placed(profile, zones + source.choices(zones, k=size - len(zones)), source)


def cluster_profile(source):
    if source.random() < MANAGED_SHARE:
        return managed_profile(source)
    profile = unplaced_profile(source)
    return placed(profile, [1, 2, 3, 1, 2][: profile.size], source) if profile.size > 1 else profile


def deployment_profile(source):
    ways = tuple(source.choices(["link", "mount"], k=2))
    return Profile(
        size=3,
        is_served=True,
        dials_in_turn=False,
        snapshots=source.choice([None, None, (64, 256)]),
        compresses=True,
        has_disk_mode=source.random() < 0.3,
        has_small_disks=False,
        first_room_mb=None,
        has_power_cuts=source.random() < 0.25,
        has_backup=False,
        deployment=Deployment(ways, is_exclusive=source.random() < 0.3, is_continuous=source.random() < 0.6),
        # The applications commit some fifteen times a second, which slower disks could not sustain.
        sync_ms=SYNCS_MS[0] if source.random() < SLOW_SHARE else 0,
        has_default_timing=True,
    )


KINDS = {
    "clusters": cluster_profile,
    "conditions": cluster_profile,
    "placements": managed_profile,
    "deployments": deployment_profile,
}

PLAIN = Profile(
    size=3,
    is_served=True,
    dials_in_turn=False,
    snapshots=None,
    compresses=True,
    has_disk_mode=False,
    has_small_disks=False,
    first_room_mb=None,
    has_power_cuts=False,
    has_backup=False,
    has_default_timing=True,
)
# The lives of the kind "short", which together have each condition once.
SHORT = [
    (PLAIN._replace(size=1, has_disk_mode=True), ["restart_on_a_full_disk", "write_with_a_small_tmpdir"]),
    (PLAIN._replace(size=5, sync_ms=100), ["lose_leader", "close_connections"]),
    (
        PLAIN._replace(size=5, voters=3, zones=(1, 2, 3, 3, 1)),
        ["fail_beside_a_full_disk", "fail_beside_a_loading_node"],
    ),
    (PLAIN._replace(is_served=False, dials_in_turn=True, has_default_timing=False), ["switch_off_a_member"]),
]


def fitting(*profiles):
    return [name for name in sorted(STEPS) if any(map(STEPS[name].fits, profiles))]


@functools.cache
def names_of(kind):
    """Returns the names of all steps that lives of this kind can have."""
    if kind == "short":
        return [name for _, names in SHORT for name in names]
    source = random.Random(0)
    return fitting(*(KINDS[kind](source) for _ in range(500)))


def plan(kind, seed):
    """Returns the profile of a life, and the names of its steps.

    One step follows from the seed in turn, so that a campaign has the rare ones too.
    """
    if kind == "short":
        return SHORT[(seed - 1) % len(SHORT)]
    source = random.Random(f"{kind} {seed}")
    all_names = names_of(kind)
    due = all_names[seed % len(all_names)]
    profile = KINDS[kind](source)
    while not STEPS[due].fits(profile):
        profile = KINDS[kind](source)
    names = fitting(profile)
    chosen = source.choices(names, [STEPS[name].weight for name in names], k=STEPS_PER_LIFE - 1)
    if kind == "conditions":
        modules = condition_steps.__name__, room_steps.__name__
        conditions = [name for name in names if STEPS[name].play.__module__ in modules]
        chosen[::2] = source.choices(conditions or names, k=len(chosen[::2]))
    chosen.insert(source.randrange(STEPS_PER_LIFE), due)
    return profile._replace(scrubs=bool(damage_steps.SCRUBBING & set(chosen))), chosen
