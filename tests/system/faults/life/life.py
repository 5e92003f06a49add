"""Random lives of clusters and of whole deployments, on real disks, with the real library and commands.

    life.py DIRECTORY KIND FIRST_SEED COUNT MINUTES WORKERS

KIND is "clusters" (world.py), "placements" (only the clusters with role management), "conditions" (clusters
in which half of the steps are from condition_steps.py and room_steps.py), "short" (a few fixed lives) or
"deployments" (deployment.py). No life begins after MINUTES. A seed gives a profile and a list of steps
(plans.py), which mix what users and operators do with accidents. The rules are:

* A node that serves has every acknowledged commit, or has said what it lost. `check` predicts a start.
* Only an operator or a host of the C API gives up a commit that a node has recorded (losses.py).
* No start or command deletes the only copy of a commit, and `repair` keeps all that is intact.
* Once the faults end, a cluster with an intact majority serves again without a person.
* Recovery: a healthy majority commits and replaces failed voters in time, and nodes restart (recovery.py).
* Truth: `dqlite status` exits with 0 only if writes work, and its problems name the real cause (truth.py).
* With role management, votes and leadership converge to the best zones and weights (placement.py).
* At the end of its life, a cluster loses a whole zone. It must commit, and have every acknowledged commit.
* A start from the page cache of disk mode gives the same databases as a start without it (page_cache.py).
* What C survives with the same history, this library survives.
* Clients get only those refusals that the manual has for their situation.
* After each step all databases pass `integrity_check`, all replicas are equal, and monitoring is quiet.

A seed replays the steps, but not their timing. The first life that fails in each way is shrunk: it is played
again without each of its steps. LIFE_KEEP lists the numbers of the only steps to play, and LIFE_SHRINK=0
leaves failures as they are. LIFE_RELEASED is the installation of the last release, from which the machines of
applications are upgraded. A campaign fails if a kind of step has never acted.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from plans import SHORT, STEPS_PER_LIFE, names_of, plan

from cluster import PATIENCE

HERE = Path(__file__).parent
NAMESPACES = HERE.parents[1] / "support/namespaces.sh"
# The steps, and the end of the life.
ALL_NUMBERS = range(STEPS_PER_LIFE + 1)
# Only a hang reaches this limit of a life, which is multiplied by the life's patience.
LIFE_LIMIT_S = 900
# Each step must have acted once it was due so often. One may find no file to damage, for instance.
TURNS_TO_ACT = 3


def play(directory, kind, seed, numbers):
    """Returns the outcome of a life. The logs of a failure stay in a folder that is named by the seed."""
    folder = Path(tempfile.mkdtemp(prefix=f"{seed}.", dir=directory))
    arguments = [folder, kind, str(seed), ",".join(map(str, numbers))]
    patience = PATIENCE * plan(kind, seed)[0].slowness()
    command = [
        "env",
        f"CHECK_PATIENCE={patience}",
        "timeout",
        "--signal=KILL",
        str(LIFE_LIMIT_S * patience),
        "sh",
        NAMESPACES,
        sys.executable,
        HERE / "play.py",
    ]
    with open(folder / "steps.txt", "w") as log:
        subprocess.run([*command, *arguments], stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=False)
    if not (folder / "outcome.json").exists():
        return {"acted": [], "failure": "the life hangs or crashes", "step": "?", "number": STEPS_PER_LIFE}
    outcome = json.loads((folder / "outcome.json").read_text())
    if not outcome["failure"]:
        shutil.rmtree(folder)
    return outcome


def way_of(outcome):
    """Returns a failure without its details."""
    return outcome["failure"] and re.sub(
        r"\d+", "N", f"{outcome['step']}: {outcome['failure'].split(':')[0]}"
    )


def shrink(directory, kind, seed, outcome):
    """Returns the numbers of the steps without which the life does not fail in the same way."""
    kept = list(range(outcome["number"] + 1))

    def still_fails(numbers):
        return way_of(play(directory, kind, seed, numbers)) == way_of(outcome)

    if len(kept) > 2 and still_fails(kept[-1:]):
        return kept[-1:]
    for number in reversed(kept[:-1]):
        if still_fails([other for other in kept if other != number]):
            kept.remove(number)
    return kept


def describe(kind, seed, kept):
    profile, names = plan(kind, seed)
    steps = ", ".join([*names, "end"][number] for number in kept)
    return f"  {profile}\n  {steps}\n  replay: SEED={seed} LIVES=1 LIFE_KEEP={','.join(map(str, kept))}"


def never_acted(kind, lives, counts):
    names = names_of(kind)
    enough = len(SHORT) if kind == "short" else TURNS_TO_ACT * len(names)
    return [name for name in names if not counts[name]] if lives >= enough else []


def main(directory, kind, first, count, minutes, workers):
    begin = time.monotonic()
    keep = os.environ.get("LIFE_KEEP")
    numbers = [int(number) for number in keep.split(",")] if keep else ALL_NUMBERS
    outcomes = {}

    def live(seed):
        if time.monotonic() - begin > 60 * float(minutes):
            return
        outcomes[seed] = outcome = play(directory, kind, seed, numbers)
        if outcome["failure"]:
            print(
                f"seed {seed}, step {outcome['number']}, {outcome['step']}: {outcome['failure'][:900]}",
                flush=True,
            )

    def report_shrunk(seed):
        kept = shrink(directory, kind, seed, outcomes[seed])
        print(f"shrunk: {way_of(outcomes[seed])}\n{describe(kind, seed, kept)}", flush=True)

    with ThreadPoolExecutor(int(workers)) as pool:
        list(pool.map(live, range(int(first), int(first) + int(count))))
        failed = sorted(seed for seed, outcome in outcomes.items() if outcome["failure"])
        if os.environ.get("LIFE_SHRINK") != "0" and not keep:
            list(
                pool.map(report_shrunk, {way_of(outcomes[seed]): seed for seed in reversed(failed)}.values())
            )
    counts = Counter(name for outcome in outcomes.values() for name in outcome["acted"])
    print("acted: " + ", ".join(f"{count} {name}" for name, count in counts.most_common()))
    if idle := never_acted(kind, len(outcomes), counts):
        print(f"these steps have never acted: {', '.join(idle)}")
    seconds = time.monotonic() - begin
    print(
        f"life: {len(outcomes)} lives with {counts.total()} steps from seed {first} in {seconds:.0f} s",
        end=", ",
    )
    print(f"{len(failed)} failed")
    sys.exit(bool(failed or idle))


if __name__ == "__main__":
    main(*sys.argv[1:])
