"""Steps in which an application's SQL fails."""

import time

from catalogue import is_deployed, require, step

from cluster import PATIENCE_S, C, Client, Refused

# Statements that fail, each with a part of its message. Slot 1 has a row.
MISTAKES = [("INSERT INTO t (slot) VALUES (1)", "UNIQUE"), ("DELETE FROM missing", "no such table")]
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
