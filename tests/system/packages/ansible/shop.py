"""shop.py NAME: a process of an application that writes for ever, and notes each acknowledged row in a file."""

import os
import sqlite3
import sys
import time
from contextlib import closing

ledger = os.open("ledger", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
while True:
    token = f"{sys.argv[1]}-{os.urandom(8).hex()}"
    try:
        with closing(sqlite3.connect("db.sqlite3", timeout=20)) as db, db:
            db.execute("INSERT INTO orders VALUES (?)", [token])
        os.write(ledger, f"{token}\n".encode())
    except sqlite3.Error as error:
        print(error, flush=True)
    time.sleep(0.3)
