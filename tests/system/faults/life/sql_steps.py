"""Steps in which an application's SQL fails, or meets that of another client."""

import time

from catalogue import is_deployed, require, step
from commits import SCHEMA

from cluster import PATIENCE_S, C, Client, Refused

# Statements that fail, each with a part of its message. Slot 1 has a row.
MISTAKES = [("INSERT INTO t (slot) VALUES (1)", "UNIQUE"), ("DELETE FROM missing", "no such table")]
BUSY_SNAPSHOT = 517
BRACKETS = [("BEGIN", "COMMIT"), ("BEGIN IMMEDIATE", "END"), ("SAVEPOINT whole", "RELEASE whole")]


@step(2, lambda profile: not is_deployed(profile))
def fail_text_halfway(world, source):
    """A transaction in one text fails, and its connection goes on writing, as in a pool.

    The history has the later write, but not the number that the failed text has inserted.
    """
    require(all(machine.library != C for machine in world.machines))
    begin, end = source.choice(BRACKETS)
    mistake, message = source.choice(MISTAKES)
    rolls_back = source.choice([False, True])
    world.write("one", [(1, 10)])
    try:
        with Client(world.leader().address, PATIENCE_S, world.tls) as client:
            client.open("one")
            try:
                client.exec(f"{begin}; INSERT INTO numbers VALUES (-1); {mistake}; {end}")
            except Refused as error:
                if message not in error.text:
                    raise
            else:
                raise AssertionError(f"a mistake has succeeded: {mistake}")
            if rolls_back:
                client.exec("ROLLBACK")
            client.exec(world.history.statements("one", [(2, 10)]))
        world.history.acknowledge()
    except (OSError, Refused) as error:
        world.allow_retry(error)
    world.last_write_at = time.monotonic()
    world.verify()


@step(2, lambda profile: not is_deployed(profile))
def read_before_writing(world, source):
    """A transaction reads a slot, another client commits, and the transaction then writes.

    It may commit only if the history has the number that it has read directly before its own commit. If it is
    refused, it must still read that number.
    """
    require(all(machine.library != C for machine in world.machines))
    slot, other_slot = source.choice([1, 2]), source.choice([1, 2])
    read = f"SELECT number FROM t WHERE slot = {slot}"
    world.write("one", [(slot, 10)])
    try:
        with Client(world.leader().address, PATIENCE_S, world.tls) as client:
            client.open("one")
            client.exec("BEGIN")
            seen = client.query(read)
            world.write("one", [(other_slot, 10)])
            [*_, newest] = (number for *place, number in world.history.commits if place == ["one", slot])
            try:
                client.exec(world.history.statements("one", [(3, 10)]).removeprefix(SCHEMA))
            except Refused as error:
                if error.code != BUSY_SNAPSHOT:
                    raise
                assert client.query(read) == seen, "a refused transaction has lost its snapshot"
            else:
                client.exec("COMMIT")
                world.history.acknowledge()
                assert seen[0][0] == newest, f"a transaction has read {seen}, and has committed after {newest}"
    except (OSError, Refused) as error:
        world.allow_retry(error)
    world.last_write_at = time.monotonic()
    world.verify()
