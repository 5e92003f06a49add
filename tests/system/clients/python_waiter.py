"""Both clients from PyPI wait for a commit: python_waiter.py ADDRESS."""

import asyncio
import sys

import dqlitedbapi
from dqliteclient import ConnectionPool


def wait_with_dbapi(address, seen):
    cursor = dqlitedbapi.connect(address, database="app").cursor()
    cursor.execute(f"PRAGMA dqlite_wait='{seen},1'")
    assert cursor.description[0][0] == "dqlite_wait"
    while cursor.fetchone()[0] == seen:
        cursor.execute(f"pragma DQLITE_WAIT ({seen})")
    cursor.execute("SELECT count(*) FROM t")
    count = cursor.fetchone()[0]
    cursor.connection.close()
    return count


async def main(address):
    async with ConnectionPool([address], database="app") as db:
        await db.execute("CREATE TABLE t (n)")
        seen = await db.fetchval("PRAGMA dqlite_wait")
        await db.execute(f"PRAGMA dqlite_wait='{seen},1'")
        first = asyncio.create_task(db.fetchval(f"PRAGMA dqlite_wait='{seen},10000'"))
        second = asyncio.create_task(asyncio.to_thread(wait_with_dbapi, address, seen))
        done, _ = await asyncio.wait([first, second], timeout=0.2)
        assert not done, done
        await db.execute("INSERT INTO t VALUES (1)")
        assert await first > seen
        assert await second == 1


asyncio.run(main(sys.argv[1]))
