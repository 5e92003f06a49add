"""Writes short transactions until its input ends, and prints how many. The first error ends it.

Each moves one unit between two accounts and is booked in a journal. The cache is too small for the accounts,
so every transaction fetches pages.
"""

import random
import select
import sqlite3
import sys
import time

from link_files import uri

name, accounts, writer = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
choose = random.Random(writer)
db = sqlite3.connect(uri(name, "&cache_size=16KiB&timeout=2m"), uri=True, timeout=120, isolation_level=None)
db.execute("PRAGMA cache_size=2")
done = 0
while not select.select([sys.stdin], [], [], 0.005)[0]:
    db.execute("BEGIN IMMEDIATE")
    db.execute("UPDATE accounts SET balance = balance - 1 WHERE id = ?", [choose.randint(1, accounts)])
    time.sleep(0.005)
    db.execute("UPDATE accounts SET balance = balance + 1 WHERE id = ?", [choose.randint(1, accounts)])
    db.execute("INSERT INTO journal VALUES (?, ?)", [writer, done])
    db.execute("COMMIT")
    done += 1
    # The others commit while this reads.
    assert db.execute("SELECT sum(balance), count(*) FROM accounts").fetchall() == [(0, accounts)]
print(done)
