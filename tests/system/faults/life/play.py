"""Plays one life, in namespaces of its own, and writes its outcome as JSON into FOLDER/outcome.json.

    play.py FOLDER KIND SEED NUMBERS

NUMBERS are those of the steps to play, with commas between them. The one after the last step is the end of
the life. After a failure, FOLDER also has the logs.
"""

import contextlib
import json
import os
import random
import shutil
import subprocess
import sys
import traceback
from pathlib import Path

from catalogue import STEPS, Idle
from deployment import DeployedWorld
from machine import RELEASED
from placement import ManagedWorld
from plans import plan
from world import World

from cluster import LIBRARIES


def keep_logs(root, folder, profile):
    for log in root.glob("*.log"):
        shutil.copy(log, folder)
    listing = subprocess.run(
        "ls -lR disk*/", shell=True, cwd=root, capture_output=True, text=True, check=False
    )
    (folder / "failure.txt").write_text(f"{profile}\n{traceback.format_exc()}\n{listing.stdout}")


def play(folder, kind, seed, numbers):
    profile, names = plan(kind, seed)
    root = folder / "memory"
    root.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "none", root], check=True)
    if profile.deployment:
        world = DeployedWorld(root, profile)
    elif profile.voters:
        world = ManagedWorld(root, profile)
    else:
        world = World(root, profile)
    outcome = {"acted": [], "failure": None}
    name, number = "form", -1
    try:
        world.form()
        world.slow_down()
        for number in numbers:
            name = [*names, "end"][number]
            print(f"step {number}: {name}", flush=True)
            if name == "end":
                world.end(random.Random(f"{seed} {number}"))
                break
            with contextlib.suppress(Idle):
                STEPS[name].play(world, random.Random(f"{seed} {number}"))
                outcome["acted"].append(name)
            world.settle()
    except Exception as error:  # noqa: BLE001
        keep_logs(root, folder, profile)
        outcome |= {"failure": str(error) or repr(error), "step": name, "number": number}
    return outcome


def main(folder, kind, seed, numbers):
    if prefix := os.environ.get("LIFE_RELEASED"):
        LIBRARIES[RELEASED] = f"{prefix}/lib"
    outcome = play(Path(folder), kind, int(seed), [int(number) for number in numbers.split(",") if number])
    Path(folder, "outcome.json").write_text(json.dumps(outcome))
    # The end of the namespaces takes all processes and mounts with it, also frozen ones.
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
