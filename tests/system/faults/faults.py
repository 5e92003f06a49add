"""The faults of chaos.py. Each is a context: it begins with the `with`, lasts as long, and is over behind
it."""

import contextlib
import os
import random
import resource
import shutil
import struct
import subprocess
import time
from typing import NamedTuple

from cluster import OURS, PATIENCE_S, Client, Refused, Work, word
from disk_faults import LoopDisk
from full_disk import fill
from network import CLIENTS, LOST, Treatment, both_ways, one_way

LEADER, FOLLOWER, FOUNDER = "the leader", "a follower", "the founder"
FEW, MOST, ALL = "a minority with the leader", "a majority", "all"
# A server that may have forgotten its votes has this file, see docs/reference/data-directory.md.
UNKNOWN_PAST = "past-unknown"
LIMIT_MB = 12


def ids(members):
    return [member.id for member in members]


def end(how):
    @contextlib.contextmanager
    def ended(_, victims):
        for victim in victims:
            how(victim)
        yield
        for victim in victims:
            victim.start(victim.library)

    return ended


@contextlib.contextmanager
def pause(_, victims):
    for victim in victims:
        victim.pause()
    yield
    for victim in victims:
        victim.resume()


@contextlib.contextmanager
def transfer(_, victims):
    with contextlib.suppress(OSError, Refused), Client(victims[0].address, 5.0) as client:
        reader = client.call(16, word(1), 3)
        servers = [(reader.word(), reader.text(), reader.word()) for _ in range(reader.word())]
        client.transfer(random.choice([id for id, address, _ in servers if address != victims[0].address]))
    yield


@contextlib.contextmanager
def treated(cluster, ways, treatment=LOST):
    cluster.network.treat(ways, treatment)
    yield
    cluster.network.heal(ways)


def others(cluster, victims):
    """The rest; if nobody is left, each is alone."""
    return [id for id in ids(cluster.members) if id not in ids(victims)] or ids(victims)


def isolate(cluster, victims):
    return treated(cluster, both_ways(ids(victims), others(cluster, victims)))


def isolate_from_clients(cluster, victims):
    return treated(cluster, both_ways(ids(victims), [*others(cluster, victims), CLIENTS]))


def mute(cluster, victims):
    return treated(cluster, one_way(ids(victims), others(cluster, victims)))


def deafen(cluster, victims):
    return treated(cluster, one_way(others(cluster, victims), ids(victims)))


def cut_one_link(cluster, victims):
    return treated(cluster, both_ways(ids(victims), random.sample(others(cluster, victims), 1)))


def slow(cluster, victims):
    everybody = [*ids(cluster.members), CLIENTS]
    return treated(cluster, both_ways(ids(victims), everybody), Treatment(lost=0.02, delay_s=0.03))


def drop_connections(cluster, victims):
    everybody = [*ids(cluster.members), CLIENTS]
    return treated(cluster, both_ways(ids(victims), everybody), Treatment(reset=0.03))


@contextlib.contextmanager
def unplug(cluster, victims):
    for victim in victims:
        cluster.network.plug(victim.id, "down")
    yield
    for victim in victims:
        cluster.network.plug(victim.id, "up")


@contextlib.contextmanager
def flap(cluster, victims):
    for _ in range(8):
        with isolate(cluster, victims):
            time.sleep(random.uniform(0, 0.3))
        time.sleep(random.uniform(0, 0.3))
    yield


@contextlib.contextmanager
def wake_alone(cluster, victims):
    """A leader that was paused goes on, and nobody tells it that it was deposed; clients have asked it
    meanwhile."""
    with contextlib.ExitStack() as alone:
        with pause(cluster, victims):
            yield
            alone.enter_context(isolate(cluster, victims))
        time.sleep(random.uniform(0, 1))


def clear(directory):
    """Leaves what belongs to the file system."""
    for name in set(os.listdir(directory)) - {"lost+found"}:
        path = os.path.join(directory, name)
        shutil.rmtree(path) if os.path.isdir(path) else os.remove(path)


def votes(member):
    names = os.listdir(member.directory)
    return UNKNOWN_PAST not in names and "metadata1" in names


@contextlib.contextmanager
def wipe(_, victims):
    [victim] = victims
    victim.kill()
    clear(victim.directory)
    yield
    victim.start(OURS)


@contextlib.contextmanager
def found_again(cluster, victims):
    """The founder returns without its directory, and at once a client writes to it. It must not acknowledge that
    as a cluster of its own. Nodes with the C library find it too late."""
    [founder] = victims
    with wipe(cluster, victims):
        yield
    if all(member.library != OURS for member in cluster.members if member is not founder):
        return
    with contextlib.suppress(OSError, Refused), Client(founder.address, 5.0) as client:
        client.open("second.db")
        client.exec("CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES (1)")
        assert len(client.servers()) > 1, "the founder has acknowledged a write as a second cluster"


@contextlib.contextmanager
def roll_back(_, victims):
    [victim] = victims
    copy = victim.directory + ".copy"
    victim.kill()
    shutil.copytree(victim.directory, copy, ignore=shutil.ignore_patterns("lost+found"))
    victim.start(OURS)
    time.sleep(random.uniform(0.5, 1.5))
    victim.kill()
    clear(victim.directory)
    shutil.copytree(copy, victim.directory, dirs_exist_ok=True)
    # Otherwise a later fault of the disk would empty the copied files.
    subprocess.run(["sync", "--file-system", victim.directory], check=True)
    shutil.rmtree(copy)
    yield
    victim.start(OURS)


def damage_a_file(directory):
    """Damages a file of the log, of a snapshot or of the metadata."""
    names = [name for name in os.listdir(directory) if name.startswith(("0", "snapshot-", "metadata"))]
    path = os.path.join(directory, random.choice(names))
    how = random.choice(("flip", "cut", "empty", "delete"))
    size = os.path.getsize(path)
    print(f"{how} {os.path.basename(path)}, ", end="")
    if how == "delete":
        os.remove(path)
    elif how == "flip" and size > 0:
        with open(path, "r+b") as file:
            place = random.randrange(size)
            os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, place)[0] ^ 0x40]), place)
    else:
        os.truncate(path, size // 2 if how == "cut" else 0)


@contextlib.contextmanager
def damage_files(_, victims):
    """The node heals itself at its start, for which the others need a leader."""
    [victim] = victims
    victim.kill()
    damage_a_file(victim.directory)
    yield
    victim.start(OURS)


@contextlib.contextmanager
def fill_disk(_, victims):
    for victim in victims:
        fill(victim.directory)
    yield
    for victim in victims:
        os.remove(os.path.join(victim.directory, "foreign"))


def fail_disk(how):
    @contextlib.contextmanager
    def fail(_, victims):
        for victim in victims:
            how(victim.disk)
        yield
        for victim in victims:
            victim.process.terminate()
            status = victim.process.wait(PATIENCE_S)
            # With nothing to write it may not have noticed.
            assert status in (0, 1), f"node {victim.id} ended with {status}, see {victim.log}"
            victim.kill()
            victim.disk.repair()
            victim.start(OURS)

    return fail


@contextlib.contextmanager
def take_descriptors(_, victims):
    """A few are left."""
    before = {victim: resource.prlimit(victim.process.pid, resource.RLIMIT_NOFILE) for victim in victims}
    for victim, (_, hard) in before.items():
        highest = max(map(int, os.listdir(f"/proc/{victim.process.pid}/fd")))
        resource.prlimit(victim.process.pid, resource.RLIMIT_NOFILE, (highest + random.randint(1, 4), hard))
    yield
    for victim, limits in before.items():
        resource.prlimit(victim.process.pid, resource.RLIMIT_NOFILE, limits)


@contextlib.contextmanager
def take_memory(_, victims):
    """A few megabytes are left, and so no space for the stacks of many threads. A node that gets no memory
    for a small allocation ends, and says so."""
    for victim in victims:
        size = status(victim, "VmSize") + (LIMIT_MB << 20)
        resource.prlimit(victim.process.pid, resource.RLIMIT_AS, (size, resource.RLIM_INFINITY))
    yield
    for victim in victims:
        if victim.process.poll() is None:
            resource.prlimit(victim.process.pid, resource.RLIMIT_AS, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
            continue
        assert any("memory allocation of" in line for line in victim.trace()), f"node {victim.id} is gone, see {victim.log}"
        victim.kill()
        victim.start(OURS)


def swap_host_fault(member, field, value):
    """Sets a field of `struct faults` in c-tests/host_faults.c. Returns its previous value."""
    offset = 8 * ("clock_ahead_s", "refuses_threads", "threads_refused").index(field)
    with open(os.path.join(os.environ["HOST_FAULTS"], str(member.process.pid)), "r+b") as file:
        (before,) = struct.unpack("=q", os.pread(file.fileno(), 8, offset))
        os.pwrite(file.fileno(), struct.pack("=q", value), offset)
    return before


def compute(member):
    with contextlib.suppress(OSError, Refused), Client(member.address, 5.0) as client:
        client.open("test.db")
        client.query("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200000) SELECT max(i) FROM n")


@contextlib.contextmanager
def take_threads(_, victims):
    """A running node needs new threads only for long statements, so it gets several at once."""
    for victim in victims:
        swap_host_fault(victim, "refuses_threads", 1)
    statements = [Work(lambda victim=victim: compute(victim)) for victim in victims for _ in range(8)]
    yield
    for victim in victims:
        swap_host_fault(victim, "refuses_threads", 0)
    for statement in statements:
        statement.finish()
    print(f"{sum(swap_host_fault(victim, 'threads_refused', 0) for victim in victims)} threads refused, ", end="")


@contextlib.contextmanager
def jump_clock(_, victims):
    for victim in victims:
        swap_host_fault(victim, "clock_ahead_s", random.choice((-1, 1)) * random.choice((1, 3600, 10**8)))
    yield
    for victim in victims:
        swap_host_fault(victim, "clock_ahead_s", 0)


def status(member, field):
    """Bytes of a field of /proc/PID/status."""
    with open(f"/proc/{member.process.pid}/status") as lines:
        return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(field))


class Kind(NamedTuple):
    does: object
    victims: tuple
    # Nodes that do not lead, too few to matter, can have this while others write.
    writable: bool = True
    # Processes begin anew.
    restarts: bool = False
    # The C library does not stand it.
    ours_only: bool = False
    # Data is lost that was acknowledged, which only a minority may do.
    forgets: bool = False
    # Only a leader can notice or mend this.
    needs_leader: bool = False
    # A running server must survive this, but one that is starting ends with an error.
    fails_a_start: bool = False


KINDS = {
    "kill": Kind(end(lambda member: member.kill()), (LEADER, FOLLOWER, FEW, MOST, ALL), restarts=True),
    "stop": Kind(end(lambda member: member.stop()), (LEADER, FOLLOWER), restarts=True),
    "pause": Kind(pause, (LEADER, FOLLOWER, FEW, MOST)),
    "transfer from": Kind(transfer, (LEADER,)),
    "isolate": Kind(isolate, (LEADER, FOLLOWER, FEW, ALL)),
    "isolate from clients, too": Kind(isolate_from_clients, (LEADER, FOLLOWER)),
    "nobody hears": Kind(mute, (LEADER, FOLLOWER)),
    "nobody is heard by": Kind(deafen, (LEADER, FOLLOWER)),
    "cut one link of": Kind(cut_one_link, (LEADER, FOLLOWER)),
    "unplug": Kind(unplug, (LEADER, FOLLOWER)),
    "slow and lossy links of": Kind(slow, (LEADER, FOLLOWER, ALL)),
    "drop connections of": Kind(drop_connections, (LEADER, FOLLOWER, ALL), writable=False),
    "flapping links of": Kind(flap, (LEADER,)),
    "pause, then wake alone": Kind(wake_alone, (LEADER,)),
    "jumping clocks of": Kind(jump_clock, (LEADER, FOLLOWER, ALL)),
    "wipe": Kind(wipe, (LEADER, FOLLOWER, FOUNDER), restarts=True, ours_only=True, forgets=True),
    "wipe, then write to": Kind(found_again, (FOUNDER,), restarts=True, ours_only=True, forgets=True),
    "roll back": Kind(roll_back, (FOLLOWER,), restarts=True, ours_only=True, forgets=True, needs_leader=True),
    "damage a file of": Kind(damage_files, (LEADER, FOLLOWER), restarts=True, ours_only=True, forgets=True, needs_leader=True),
    "fill the disk of": Kind(fill_disk, (LEADER, FOLLOWER, ALL), writable=False, ours_only=True),
    "turn read-only the disk of": Kind(fail_disk(LoopDisk.turn_read_only), (LEADER, FOLLOWER), restarts=True, ours_only=True),
    "break the disk of": Kind(fail_disk(LoopDisk.break_down), (LEADER, FOLLOWER), restarts=True, ours_only=True),
    "few descriptors for": Kind(take_descriptors, (LEADER, FOLLOWER), writable=False, ours_only=True, fails_a_start=True),
    "no new threads for": Kind(take_threads, (LEADER, ALL), writable=False, ours_only=True, fails_a_start=True),
    "little memory for": Kind(take_memory, (LEADER, FOLLOWER), writable=False, restarts=True, ours_only=True, fails_a_start=True),
}


def choose(cluster, whom):
    leader = cluster.leader()
    followers = [member for member in cluster.members if member is not leader]
    random.shuffle(followers)
    minority = (len(cluster.members) - 1) // 2
    return {
        LEADER: [leader],
        FOLLOWER: followers[:1],
        FOUNDER: cluster.members[:1],
        FEW: [leader, *followers][:minority],
        MOST: random.sample(cluster.members, minority + 1),
        ALL: cluster.members,
    }[whom]
