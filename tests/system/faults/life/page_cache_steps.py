"""The steps that disturb the page cache, which disk mode keeps across a clean stop (page_cache.py)."""

import contextlib
import time

from catalogue import is_bare, is_deployed, require, step
from damage import WAYS, Damage
from damage_steps import kept_full
from machine import PAGE_CACHE, PAGE_INDEX
from page_cache import ROT, durable_files, expect_replicas, rot, start, stop
from steps import ENDS, LARGE, clear_the_way_to_c, write_large, write_small

from cluster import C, Client, Refused, wait_for


def keeps_pages(profile):
    """The applications of a deployment write all the time, so its databases have no state to compare."""
    return profile.has_disk_mode and not is_deployed(profile)


def write(world, source):
    source.choice([write_small, write_large])(world, source)


def prepare(world, source):
    """Writes, and returns a node that has applied the write."""
    victim = source.choice([world.leader(), source.choice(world.machines)])
    write(world, source)
    expect_replicas(world, [victim])
    return victim


@step(4, keeps_pages)
def restart_from_the_cache(world, source):
    """Clean restarts use the page cache, and give the same databases as a start without it."""
    victims = source.choice([world.machines, world.minority(source)])
    # The second stop describes pages from the first cache together with newer pages.
    for _ in range(source.randint(1, 2)):
        write(world, source)
        expected = expect_replicas(world, victims)
        for victim in victims:
            stop(victim)
        if world.running() and source.random() < 0.5:
            write(world, source)
            expected = None
        # Neither a check nor a reboot invalidates the cache.
        report = victims[0].check()
        assert report["result"] == "sound", f"check finds damage without any: {report}"
        for victim in victims:
            if victim.loop:
                victim.loop.repair()
            start(victim, uses_cache=True)
        expected = expect_replicas(world, victims, expected)
    world.verify_on(victims[:1])
    victims[0].end(source.choice(["kill", "cut the power"]))
    start(victims[0], uses_cache=False)
    expect_replicas(world, victims[:1], expected)


def await_moment(machine, source, duration_s, *events):
    """Waits for a random part of a duration, or until just after an event, which chance would seldom hit."""
    if event := source.choice([None, *events]):
        wait_for(
            "the moment of a crash", lambda: event() or machine.process.poll() is not None, pause_s=0.0002
        )
        duration_s = source.choice([0, 0.005])
    time.sleep(source.uniform(0, duration_s))


def interrupt_restarts(world, source, how):
    """Crashes a node during a stop, during a start from the cache, and after later writes."""
    victim = prepare(world, source)
    cache = victim.directory / PAGE_CACHE
    begin = time.monotonic()
    stop(victim)
    stopped_at = time.monotonic()
    start(victim, uses_cache=True)
    stop_s = stopped_at - begin
    start_s = time.monotonic() - stopped_at

    def crash_in_start():
        victim.launch()
        await_moment(victim, source, start_s, lambda: not victim.files(PAGE_INDEX))
        victim.end(how)

    def in_stop():
        written_at = cache.stat().st_mtime_ns

        def moves_pages():
            return cache.stat().st_mtime_ns != written_at

        victim.process.terminate()
        await_moment(victim, source, stop_s, moves_pages, lambda: victim.files(f".*{PAGE_INDEX}.*"))
        victim.crash(how)
        if source.random() < 0.3:
            crash_in_start()

    def after_stop():
        stop(victim)
        victim.crash(how)

    def in_start():
        stop(victim)
        crash_in_start()

    def after_start():
        stop(victim)
        start(victim, uses_cache=True)
        write_large(world, source)
        victim.end(how)
        assert not victim.files(PAGE_INDEX), "a crash brings the page index back"

    for crash in in_stop, in_start, source.choice([in_stop, after_stop, after_start]):
        write(world, source)
        expected = expect_replicas(world, [victim])
        crash()
        start(victim)
        expect_replicas(world, [victim], None if crash is after_start else expected)
    world.verify_on([victim])


# Role management would answer so many restarts of one node with a backoff of minutes.
@step(1.5, lambda profile: keeps_pages(profile) and is_bare(profile))
def kill_in_restarts(world, source):
    interrupt_restarts(world, source, "kill")


@step(5, lambda profile: keeps_pages(profile) and is_bare(profile) and profile.has_power_cuts)
def cut_the_power_in_restarts(world, source):
    interrupt_restarts(world, source, "cut the power")


@step(2, lambda profile: keeps_pages(profile) and is_bare(profile))
def visit_c_beside_the_cache(world, source):
    """C dqlite, which does not know the page cache, runs between a clean stop and the next start."""
    # Releases of C before 1.18.5 fail after a drop.
    require(not world.has_dropped)
    with world.without_backup():
        victim = prepare(world, source)
        stop(victim)
        clear_the_way_to_c(world, victim)
        files = durable_files(victim)
        victim.start(C)
        if source.random() < 0.6:
            world.verify_on([victim])
            write_small(world, source)
        victim.end(source.choice(ENDS))
        start(victim, uses_cache=None if durable_files(victim) == files else False)
        expect_replicas(world, [victim])
        world.verify_on([victim])


def start_without_harm(world, victim):
    """A useless page cache costs one slow start. It does not count as damage, and nothing is set aside."""
    report = victim.check()
    assert report["result"] == "sound", f"check takes a useless page cache for damage: {report}"
    set_aside = set(victim.files("removed-.*|corrupt-.*"))
    start(victim, uses_cache=False)
    assert set(victim.files("removed-.*|corrupt-.*")) <= set_aside, "a useless page cache moves files"
    expect_replicas(world, [victim])


@step(2, keeps_pages)
def damage_the_cache(world, source):
    victim = prepare(world, source)
    for kind in PAGE_CACHE, PAGE_INDEX:
        stop(victim)
        damage = Damage(victim, kind, source.choice(WAYS), source.random())
        # Zeros may have hit zeros.
        if damage.path.exists() and damage.path.read_bytes() == damage.original:
            damage.path.unlink()
        start_without_harm(world, victim)
    world.verify_on([victim])


@step(2, keeps_pages)
def put_back_an_older_cache(world, source):
    """An operator mixes one or both files of an earlier stop into the directory."""
    victim = prepare(world, source)
    stop(victim)
    names = source.choice([[PAGE_CACHE], [PAGE_INDEX], [PAGE_CACHE, PAGE_INDEX]])
    older = {name: (victim.directory / name).read_bytes() for name in names}
    start(victim, uses_cache=True)
    write(world, source)
    expect_replicas(world, [victim])
    stop(victim)
    for name, data in older.items():
        if source.random() < 0.5:
            (victim.directory / name).unlink()
        (victim.directory / name).write_bytes(data)
    victim.sync()
    start_without_harm(world, victim)
    world.verify_on([victim])


@step(1.5, keeps_pages)
def rot_the_cache(world, source):
    """Only the hashes of the pages reveal bit rot. The node restores the pages from its log or snapshot."""
    victim = source.choice(world.machines)
    world.write("two", [(0, LARGE)])
    expected = expect_replicas(world, [victim])
    stop(victim)
    rot(victim)
    start(victim, uses_cache=True)
    # A query, a dump, or a snapshot after further writes is the first to meet the damage.
    first = source.choice(["query", "dump", "write"])
    if first == "query":
        world.verify_on([victim])
    elif first == "write":
        world.write("one", [(1, 10)] * 20)
        expected = None

    def has_noticed():
        with contextlib.suppress(Refused), Client(victim.address) as client:
            assert not any(ROT in file for file in client.dump("two").values()), "a dump has bit rot"
        return f"{PAGE_CACHE} has lost" in victim.said()

    wait_for("the node to notice bit rot", has_noticed, pause_s=0.1)
    expected = expect_replicas(world, [victim], expected)
    victim.end(source.choice(ENDS))
    start(victim)
    expect_replicas(world, [victim], expected)
    assert f"{PAGE_CACHE} has lost" not in victim.said(), "bit rot outlives its repair"


@step(1, keeps_pages)
def stop_on_a_full_disk(world, source):
    """A stop succeeds even if there is no room for the remaining pages or for the index."""
    victim = prepare(world, source)
    with kept_full(world, victim):
        victim.end("stop")
    start(victim)
    expect_replicas(world, [victim])
    world.verify_on([victim])


@step(1.5, keeps_pages)
def leave_disk_mode(world, source):
    """A start without disk mode deletes both files, so the next start in disk mode finds no stale pages."""
    victim = prepare(world, source)
    stop(victim)
    victim.has_disk_mode = False
    start(victim, uses_cache=False)
    assert not victim.files(PAGE_CACHE), "the page cache stays without disk mode"
    if source.random() < 0.7:
        write(world, source)
    expected = expect_replicas(world, [victim])
    victim.end(source.choice(ENDS))
    victim.has_disk_mode = True
    start(victim, uses_cache=False)
    expect_replicas(world, [victim], expected)
    world.verify_on([victim])
