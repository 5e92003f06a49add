# mypy: disable-error-code="import-not-found"
"""Load for bank.py through dqlite-client, which sends the writes of each transfer as one text.

    bank_client.py text-bank CLIENTS WARM_UP_MS MEASURED_MS DATABASE ADDRESSES

The arguments and the output are those of load.c. Any error ends the program.
"""

import asyncio
import json
import random
import sys
import time

from dqliteclient import ConnectionPool

# As in workloads.c.
ACCOUNTS = 100_000
TELLERS = 100
BRANCHES = 10
AMOUNT_MAX = 5000
WRITES = """BEGIN IMMEDIATE;
    UPDATE accounts SET balance = balance + ? WHERE id = ?;
    UPDATE tellers SET balance = balance + ? WHERE id = ?;
    UPDATE branches SET balance = balance + ? WHERE id = ?;
    INSERT INTO history VALUES (?, ?, ?, ?, CURRENT_TIMESTAMP);
    COMMIT"""


async def transfer(db: ConnectionPool) -> None:
    account = random.randint(1, ACCOUNTS)
    teller = random.randint(1, TELLERS)
    branch = random.randint(1, BRANCHES)
    amount = random.randint(-AMOUNT_MAX, AMOUNT_MAX)
    updates = [amount, account, amount, teller, amount, branch]
    await db.execute(WRITES, [*updates, teller, branch, account, amount])
    rows = await db.fetchall("SELECT balance FROM accounts WHERE id = ?", [account])
    assert len(rows) == 1, f"{len(rows)} balances of one account"


async def measure(db: ConnectionPool, clients: int, warm_up_s: float, measured_s: float) -> None:
    written = 0
    is_over = False

    async def keep_transferring() -> None:
        nonlocal written
        while not is_over:
            await transfer(db)
            written += 1

    async with asyncio.TaskGroup() as tasks:
        for _ in range(clients):
            tasks.create_task(keep_transferring())
        await asyncio.sleep(warm_up_s)
        print("begin", flush=True)
        begin = time.monotonic()
        before = written
        await asyncio.sleep(measured_s)
        done = written - before
        seconds = time.monotonic() - begin
        is_over = True
    print(json.dumps({"seconds": seconds, "done": done, "written": written, "refusals": []}))


async def main(clients: str, warm_up_ms: str, measured_ms: str, database: str, addresses: str) -> None:
    size = int(clients)
    async with ConnectionPool(addresses.split(","), database=database, min_size=size, max_size=size) as db:
        await measure(db, size, float(warm_up_ms) / 1000, float(measured_ms) / 1000)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[2:]))
