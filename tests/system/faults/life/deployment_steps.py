"""The steps that disturb the applications and the backup of a deployment."""

import contextlib
import signal
import time

import recovery
from catalogue import is_deployed, require, step
from deployment import LOCK_TIMEOUT_S, SHOP
from machine import RELEASED
from steps import ENDS, write_large

from cluster import LIBRARIES, OURS, PATIENCE_S
from instances import frozen, send

# Time in which TCP sends again what was lost during a failover.
RETRANSMISSION_S = 14


def has_mounts(profile):
    return is_deployed(profile) and "mount" in profile.deployment.ways


@contextlib.contextmanager
def killed(world, host):
    with world.cut_off(host.number):
        host.kill()
        yield
    host.start_mount()
    world.start_instance(host)


@contextlib.contextmanager
def suspended(world, host):
    with frozen(host.processes()):
        yield


@contextlib.contextmanager
def unplugged(world, host):
    with world.cut_off(host.number):
        yield


@step(8, is_deployed)
def lose_holder(world, source):
    """The machine of the active instance is lost, mostly in a transaction, and returns after the failover.

    Its successor may be idle until then, as at night.
    """
    loss = source.choice([killed, suspended, unplugged])
    is_idle = source.random() < 0.5
    host = world.holder()
    [successor] = set(world.contenders) - {host}
    journal = world.journals[SHOP]
    since = journal.length()
    time.sleep(source.uniform(0, 0.12))
    with loss(world, host):
        journal.excuse(host.name)
        if is_idle:
            world.traffic.unlink()
        world.await_event("started" if is_idle else "stored", successor.name, since=since)
    if is_idle:
        time.sleep(source.uniform(1, RETRANSMISSION_S))
        world.traffic.touch()


@step(3, is_deployed)
def end_instance(world, source):
    """An operator moves the program, or `dqlite run` is killed."""
    host = world.holder()
    since = world.journals[SHOP].length()
    time.sleep(source.uniform(0, 0.12))
    send(host.runs(), source.choice([signal.SIGTERM, signal.SIGTERM, signal.SIGKILL]))
    world.await_event("started", since=since)


def holder_with_a_mount(world):
    host = world.holder()
    if world.way_of(host) != "mount":
        host.stop_applications()
        world.await_event("stored", next(other.name for other in world.contenders if other != host))
        world.start_instance(host)
    return world.holder()


@step(4, has_mounts)
def lose_mount(world, source):
    """The mount of the active instance dies, and may return. Some instance works again by itself."""
    host = holder_with_a_mount(world)
    journal = world.journals[SHOP]
    time.sleep(source.uniform(0, 0.12))
    host.mount.kill()
    comes_back = source.random() < 0.5
    if comes_back:
        host.start_mount()
    time.sleep(1)
    world.await_event("stored")
    if not comes_back:
        host.start_mount()
    world.await_event("stored")
    journal.excuse(host.name)


@step(3, is_deployed)
def disturb_mount(world, source):
    """A reload, a restart or a crash of the worker is a pause."""
    mount = source.choice([world.holder(), world.worker]).mount
    how = source.choice(["reload", "restart", "crash"])
    if how == "reload":
        assert mount.reload(), "a mount refuses a reload"
    elif how == "restart":
        mount.stop(signal.SIGUSR2)
        mount.start()
    else:
        mount.kill_worker()


@step(4, is_deployed)
def lose_leaders(world, source):
    for _ in range(source.randint(1, 4)):
        leader = world.leader()
        world.await_event("inside")
        leader.end("kill")
        recovery.expect_write(world)
        leader.start()
        world.await_applications()


@step(2, is_deployed)
def lose_quorum(world, source):
    """An outage that outlasts the lock costs no more than it lasts."""
    victims = source.sample(world.machines, source.randint(2, 3))
    for victim in victims:
        victim.end(source.choice(ENDS))
    world.expect_alert("DqliteNodeDown")
    time.sleep(LOCK_TIMEOUT_S + source.uniform(1, 3))
    since = world.journals[SHOP].length()
    for victim in victims:
        victim.start()
    world.write("one", [(1, 10)])
    begin = time.monotonic()
    world.await_event("started", since=since)
    waited_s = time.monotonic() - begin
    assert waited_s < LOCK_TIMEOUT_S - 1, f"instances wait for a holder that has ended: {waited_s:.1f} s"


@step(2, is_deployed)
def upgrade_applications(world, source):
    """A machine starts its mount and applications with the last release, and is upgraded while they run."""
    require(LIBRARIES.get(RELEASED))
    host = source.choice(world.contenders)
    host.stop_applications()
    host.mount.stop()
    host.library = RELEASED
    host.start_mount()
    world.start_instance(host)
    while (holder := world.holder()) != host:
        holder.stop_applications()
        world.await_event("stored", host.name)
        world.start_instance(holder)
    host.install(OURS)
    assert host.mount.reload(), "a mount of the last release refuses the upgrade"
    world.await_event("stored")
    host.stop_applications()
    world.start_instance(host)


@step(3, is_deployed)
def kill_backup(world, source):
    """The backup is killed while it copies a new database, and leaves no plain data behind."""
    backup = world.all_backup
    world.attempt("two", world.history.drop("two"))
    world.verify()
    backup.complete()
    world.write("two", [(0, 4_000_000)])
    backup.launch(backup.is_continuous)
    end = time.monotonic() + source.uniform(0.2, 2)
    while time.monotonic() < end and not plain_files(backup):
        time.sleep(0.01)
    backup.kill()
    assert not plain_files(backup), f"a killed backup leaves plain data: {plain_files(backup)}"


def plain_files(backup):
    found = []
    for path in [*backup.temporary.rglob("*"), *backup.place.rglob("*")]:
        with contextlib.suppress(OSError), open(path, "rb") as file:
            if file.read(15) == b"SQLite format 3":
                found.append(str(path))
    return found


@step(2, is_deployed)
def expire_files(world, source):
    """A rule of the storage takes old files. It spares the states, which are younger than `--keep`."""
    backup = world.all_backup
    old = [
        path
        for path in backup.place.rglob("*")
        if path.name.split(".")[0] in ("format", "database", "databases")
    ]
    old = [path for path in sorted(old) if path.is_file()]
    require(old)
    for path in source.sample(old, source.randint(1, len(old))):
        path.unlink()
    write_large(world, source)
    time.sleep(min(PATIENCE_S, 5))
