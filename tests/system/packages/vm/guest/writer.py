"""A server that writes to its database for ever, and notes the outcome of each transaction in the file `ledger`.

It stands in for Gitea, whose variable and port it has. An HTTP request succeeds if its pool of connections works.
"""

import os
import signal
import socket
import sqlite3
import threading
import time
from contextlib import closing, suppress

PAUSE_S = 1
LEDGER = os.open("ledger", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_SYNC, 0o644)
last_outcomes: dict[str, str] = {}


def connect() -> sqlite3.Connection:
    path = os.environ["GITEA__database__PATH"]
    return sqlite3.connect(path, timeout=300, isolation_level=None, check_same_thread=False)


def store(db: sqlite3.Connection, token: str) -> None:
    with db:
        db.execute("BEGIN IMMEDIATE")
        db.execute("CREATE TABLE IF NOT EXISTS halves (token)")
        db.execute("INSERT INTO halves VALUES (?)", [token])
        # Most events are to meet an open transaction.
        time.sleep(PAUSE_S / 5)
        db.execute("INSERT INTO halves VALUES (?)", [token])


def write(thread: str, pooled: sqlite3.Connection | None) -> None:
    while True:
        token = os.urandom(8).hex()
        outcome = "ok"
        try:
            if pooled:
                store(pooled, token)
            else:
                with closing(connect()) as db:
                    store(db, token)
        except sqlite3.Error as error:
            outcome = error.sqlite_errorname
        os.write(LEDGER, f"{thread} {token} {outcome}\n".encode())
        last_outcomes[thread] = outcome
        time.sleep(PAUSE_S)


# Process 1 of a container would ignore the signal.
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
for arguments in ("pool1", connect()), ("pool2", connect()), ("opener", None):
    threading.Thread(target=write, args=arguments, daemon=True).start()
with socket.create_server(("", 3000)) as listener:
    while True:
        with suppress(OSError), listener.accept()[0] as client:
            client.recv(4096)
            status = "200 OK" if last_outcomes.get("pool1") == "ok" else "500 Error"
            client.sendall(f"HTTP/1.0 {status}\r\n\r\n".encode())
