"""service.py FILE: uses a database before and after python-daemon has closed all its descriptors.

The daemon's logs get the numbers of those descriptors. At its end it writes the file `report` beside FILE.
"""

import sqlite3
import sys
import traceback
from contextlib import closing
from pathlib import Path

import daemon

DATABASE = Path(sys.argv[1])


def serve():
    logs = [DATABASE.with_name(f"log{number}").open("w", buffering=1) for number in range(8)]
    for number in range(20):
        with closing(sqlite3.connect(DATABASE)) as db:
            with db:
                db.execute("INSERT INTO events VALUES (?)", [f"request {number}"])
            (count,) = db.execute("SELECT count(*) FROM events").fetchone()
        for log in logs:
            print(count, file=log)
    for log in logs:
        log.close()
    with closing(sqlite3.connect(DATABASE)) as db:
        return db.execute("PRAGMA integrity_check").fetchone()[0]


with closing(sqlite3.connect(DATABASE)) as setup:
    setup.executescript(
        "PRAGMA journal_mode = WAL; CREATE TABLE events (text); INSERT INTO events VALUES ('start')"
    )

with daemon.DaemonContext(detach_process=True):
    try:
        outcome = serve()
    except (OSError, sqlite3.Error):
        outcome = traceback.format_exc()
    DATABASE.with_name("unfinished").write_text(outcome)
    DATABASE.with_name("unfinished").rename(DATABASE.with_name("report"))
