"""The plugins of pytest for the system tests, and the places and settings that they share."""

import fcntl
import os
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[4]
SUPPORT = ROOT / "tests/system/support"
BUILD = ROOT / "build"
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
CARGO = (os.environ.get("CARGO") or "cargo").split()
# Factor of all time limits, for slow machines.
PATIENCE = int(os.environ.get("CHECK_PATIENCE") or 1)
# Further factor for what has a lower priority. In the long form, others take the processors for up to an hour.
LOW_PRIORITY_FACTOR = 3
# The directory of the test, if this process runs one with the marker `inside`.
INSIDE_WORK = os.environ.pop("INSIDE_WORK", None)
# Seconds for a build or a download.
BUILD_S = 1800
# Limit that only ends a hang. It includes the wait for other builds, which may have a low priority.
BUILDING_S = 2 * BUILD_S * LOW_PRIORITY_FACTOR


@contextmanager
def building() -> Iterator[None]:
    """Stops the clock of the test, which is a timer of pytest-timeout, during a build or a download."""
    left_s, _ = signal.getitimer(signal.ITIMER_REAL)
    if left_s:
        signal.setitimer(signal.ITIMER_REAL, BUILDING_S * PATIENCE)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, left_s)


@contextmanager
def locked(path: Path, kind: int = fcntl.LOCK_EX) -> Iterator[None]:
    """Holds a lock that all workers see."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "a") as file:
        fcntl.flock(file, kind)
        yield


def downloaded(name: str, fetch: Callable[[Path], object]) -> Path:
    """Returns a folder of build/suites, which `fetch` fills the first time."""
    folder = BUILD / "suites" / name
    with building(), locked(BUILD / f"suites/{name}.lock"):
        if not (folder / "complete").exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
            fetch(folder)
            (folder / "complete").touch()
    return folder
