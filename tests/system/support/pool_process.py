"""pool_process.py DESCRIPTOR...: an ordinary SQLite program with a pool of connections, for pools.py.

Each descriptor is a socket, and gets a thread with a connection. The thread reads one order from each line,
and answers with one line. Both are JSON.
"""

import ctypes
import json
import mmap
import os
import socket
import sqlite3
import sys
import threading
import time

MS_SYNC = 4
MADV_PAGEOUT = 21
libc = ctypes.CDLL(None)


def wal_indexes():
    """Addresses at which SQLite has mapped the first page of a WAL-index."""
    with open("/proc/self/maps") as maps:
        rows = [line.split() for line in maps if "-shm" in line]
    return [ctypes.c_void_p(int(row[0].partition("-")[0], 16)) for row in rows if int(row[2], 16) == 0]


def press_memory(seconds):
    """Has the kernel write the WAL-indexes back and evict them, as it does when memory is short.

    An address may have been unmapped or used again meanwhile. Neither call changes what memory holds.
    """
    counts = {"write-backs": 0, "evictions": 0}
    size = ctypes.c_size_t(mmap.PAGESIZE)
    is_resident = ctypes.c_ubyte()
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for address in wal_indexes():
            counts["write-backs"] += libc.msync(address, size, MS_SYNC) == 0
            libc.mincore(address, size, ctypes.byref(is_resident))
            if is_resident.value & 1 and libc.madvise(address, size, MADV_PAGEOUT) == 0:
                libc.mincore(address, size, ctypes.byref(is_resident))
                counts["evictions"] += not is_resident.value & 1
        time.sleep(0.001)
    return counts


def serve(descriptor):
    channel = socket.socket(fileno=descriptor)
    database = sqlite3.connect(":memory:")
    for line in channel.makefile("rb"):
        answer = {}
        try:
            match json.loads(line):
                case "open", path, busy_timeout_s:
                    database.close()
                    database = sqlite3.connect(path, timeout=busy_timeout_s, isolation_level=None, uri=True)
                case "sql", sql:
                    cursor = database.execute(sql)
                    answer = {"rows": cursor.fetchall(), "changed": cursor.rowcount}
                case "press memory", seconds:
                    answer = press_memory(seconds)
        except sqlite3.Error as error:
            answer = {"code": error.sqlite_errorcode, "text": str(error)}
        channel.sendall(json.dumps(answer).encode() + b"\n")
    database.close()


def end_process(failure):
    """Without this, whoever waits for the answer of a failed thread would wait for ever."""
    threading.__excepthook__(failure)
    os._exit(1)


threading.excepthook = end_process
for argument in sys.argv[1:]:
    threading.Thread(target=serve, args=[int(argument)]).start()
