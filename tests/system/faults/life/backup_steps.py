"""The steps in which the backup of a deployment merges its change files, or changes its retention.

Neither may cost a state. So each step first restores some states, and expects the same bytes during the step
and after it.
"""

import contextlib
import time

from backups import DEFAULT_KEEP_DAYS
from catalogue import is_deployed, step
from deployment import NAMES
from machine import must

from cluster import wait_for

SMALL_FILES = ["--store-every=100ms"]
# The time until files are merged, and the time for which their sources remain, are at most this interval.
QUICK_MERGES = [*SMALL_FILES, "--copy-every=3s"]


def restored(backup, database, target):
    file = backup.world.root / "sample.db"
    must("restore", "--from-backup", backup.place / database, target, "--to-file", file, "--yes", *backup.key)
    return file.read_bytes()


def index_ranges(backup, database):
    return [(each["first"]["index"], each["last"]["index"]) for each in backup.listed()[database]["ranges"]]


@contextlib.contextmanager
def keeping_states(backup, database, source):
    """Checks at the end that no state was lost. Yields a function that checks one state meanwhile."""
    ranges = index_ranges(backup, database)
    first, last = ranges[-1]
    indexes = [ranges[0][0], source.randint(*source.choice(ranges))]
    indexes += [source.randint(max(first, last - 30), last) for _ in range(2)]
    states = {index: restored(backup, database, f"--index={index}") for index in indexes}

    def check(index):
        is_same = restored(backup, database, f"--index={index}") == states[index]
        assert is_same, f"a state of the backup has changed: {database} at {index}"

    yield lambda: check(source.choice(indexes))
    for index in states:
        check(index)
    later = index_ranges(backup, database)
    for first, last in ranges:
        is_kept = any(begin <= first and last <= end for begin, end in later)
        assert is_kept, f"the backup has lost states: {ranges} became {later}"
    backup.verify()


@step(6, is_deployed)
def merge_backup(world, source):
    """The backup merges files while states are restored. It is killed meanwhile, and so may the leader be."""
    backup = world.all_backup
    database = source.choice(sorted(NAMES))
    backup.complete()
    backup.follow(*SMALL_FILES)
    for _ in range(5):
        world.await_event("stored", database=database)
    backup.stop()

    with keeping_states(backup, database, source) as check_a_state:
        for _ in range(source.randint(0, 3)):
            backup.follow(*QUICK_MERGES)
            time.sleep(source.uniform(0, source.choice([0.2, 4])))
            backup.kill()
            backup.judge_events()
            check_a_state()
        backup.follow(*QUICK_MERGES)
        if source.random() < 0.3:
            leader = world.leader()
            leader.end("kill")
            world.leader()
            leader.start()

        def has_replaced_files():
            check_a_state()
            backup.judge_events()
            events = {event["event"] for event in backup.events() if event.get("database") == database}
            return events >= {"merged", "pruned"}

        wait_for("a merge, and the removal of its sources", has_replaced_files, pause_s=0.5)
        backup.verify()
        backup.stop()


@step(3, is_deployed)
def change_retention(world, source):
    """One run has `--keep`, or the backup has no stored retention. No later run has `--keep`."""
    backup = world.all_backup
    backup.complete()
    with keeping_states(backup, source.choice(sorted(NAMES)), source):
        if source.random() < 0.7:
            backup.keep_days = source.choice([2, 30, 400])
            backup.run_once(f"--keep={backup.keep_days}d")
        else:
            (backup.place / ".retention.age").unlink()
            backup.keep_days = DEFAULT_KEEP_DAYS
        backup.complete()
