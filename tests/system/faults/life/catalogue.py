"""The kinds of steps of which lives consist.

A step takes the world and a source of random numbers of its own, so that it stays the same when the shrinking
removes other steps. It begins and ends with a whole cluster.
"""

from collections.abc import Callable
from typing import NamedTuple


class Step(NamedTuple):
    play: Callable
    weight: float
    # Says for a profile whether the step makes sense there.
    fits: Callable


class Idle(Exception):
    """Ends a step that has found nothing to do, so that it is not counted."""


STEPS: dict[str, Step] = {}


def step(weight, fits=lambda profile: True):
    def register(function):
        STEPS[function.__name__] = Step(function, weight, fits)
        return function

    return register


def require(condition):
    if not condition:
        raise Idle


def has_followers(profile):
    return profile.size > 1


def is_deployed(profile):
    return profile.deployment is not None


def is_managed(profile):
    """Whether role management chooses the voters of a cluster without applications."""
    return profile.voters is not None


def all_followers_vote(profile):
    return has_followers(profile) and not is_managed(profile)


def is_bare(profile):
    """Whether the cluster has neither applications nor role management."""
    return not is_deployed(profile) and not is_managed(profile)


def is_bare_with_followers(profile):
    return is_bare(profile) and has_followers(profile)
