"""The C client and the page client of an installation, inside this process."""

import ctypes
import sqlite3
from pathlib import Path


def load_extension(path: Path) -> None:
    """Loads it into the SQLite of this process. Not every Python can do that by itself."""
    sqlite = ctypes.CDLL("libsqlite3.so.0")
    loader = ctypes.c_void_p()
    sqlite.sqlite3_open(b":memory:", ctypes.byref(loader))
    sqlite.sqlite3_enable_load_extension(loader, 1)
    assert sqlite.sqlite3_load_extension(loader, bytes(path), None, None) == 0


class Library:
    """Opens clients. Their method `run` returns "ok", or the text of the error."""

    def __init__(self, lib: Path) -> None:
        self.c = ctypes.CDLL(str(lib / "libdqlite.so.0"))
        self.c.dqlite_client_errmsg.restype = ctypes.c_char_p
        load_extension(lib / "dqlite/vfs.so")

    def clients(self, servers: str, timeout_ms: int, tls: tuple[str, ...] = ()) -> list:
        return [CClient(self.c, servers, timeout_ms, tls), PageClient(servers, timeout_ms, tls)]


class CClient:
    def __init__(self, c: ctypes.CDLL, servers: str, timeout_ms: int, tls: tuple[str, ...] = ()) -> None:
        self.c, self.handle = c, ctypes.c_void_p()
        open_client = c.dqlite_client_open_tls if tls else c.dqlite_client_open
        assert open_client(servers.encode(), b"app", *map(str.encode, tls), ctypes.byref(self.handle)) == 0
        c.dqlite_client_set_timeout(self.handle, timeout_ms)

    def reader(self) -> "CClient":
        """Turns it into a client that reads on any node."""
        first, self.handle = self.handle, ctypes.c_void_p()
        assert self.c.dqlite_client_open_reader(first, ctypes.c_int64(-1), ctypes.byref(self.handle)) == 0
        return self

    def run(self, sql: str) -> str:
        if self.c.dqlite_client_exec(self.handle, sql.encode()) == 0:
            return "ok"
        return self.c.dqlite_client_errmsg(self.handle).decode()


class PageClient:
    def __init__(self, servers: str, timeout_ms: int, tls: tuple[str, ...] = (), more: str = "") -> None:
        self.uri = f"file:app?vfs=dqlite&servers={servers}&timeout={timeout_ms}ms{more}"
        self.uri += f"&cert={tls[0]}&key={tls[1]}" if tls else ""
        self.db: sqlite3.Connection | None = None

    def run(self, sql: str) -> str:
        try:
            self.db = self.db or sqlite3.connect(self.uri, uri=True, timeout=0, isolation_level=None)
            self.db.execute(sql).fetchall()
        except sqlite3.Error as error:
            return str(error)
        return "ok"
