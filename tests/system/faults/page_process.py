"""A program with its own SQLite on a database of a cluster, for page_clients.py.

    page_process.py EXTENSION URI

It reads one order from each line of its input, and answers with one line. Both are JSON.
"""

import json
import os
import sqlite3
import sys
import time

BUSY_TIMEOUT_S = 1.0
extension, uri = sys.argv[1:]
loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(extension)
database = None


def commit_in_child():
    """A transaction that is open at a fork belongs to the parent. The history shows any effect of this."""
    if (child := os.fork()) == 0:
        try:
            database.execute("COMMIT")
        finally:
            os._exit(0)
    assert os.waitpid(child, 0)[1] == 0


def continue_in_child():
    """The parent stays, as the master of a web server does, and keeps connection and lease for a second.

    If it kept them longer, its sockets would look like a leak of the leader."""
    if child := os.fork():
        time.sleep(1)
        if database:
            database.close()
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


for line in sys.stdin:
    order, sql = json.loads(line)
    answer = {}
    try:
        if order == "sql":
            database = database or sqlite3.connect(uri, timeout=BUSY_TIMEOUT_S, isolation_level=None, uri=True)
            cursor = database.execute(sql)
            answer = {"rows": cursor.fetchall(), "changed": cursor.rowcount}
        elif order == "fork":
            commit_in_child() if database and database.in_transaction else continue_in_child()
        elif order == "close" and database:
            database = database.close()
    except sqlite3.Error as error:
        answer = {"code": error.sqlite_errorcode, "text": str(error)}
    os.write(1, json.dumps(answer).encode() + b"\n")
