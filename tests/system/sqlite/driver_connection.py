"""Connections of a SQLite for another language, with those methods of the module sqlite3 that model.py uses.

DRIVER is the command of a program in `drivers`. It has all connections, as a program with a pool has.
"""

import itertools
import json
import os
import shlex
import subprocess

driver = subprocess.Popen(
    shlex.split(os.environ["DRIVER"]), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
)
numbers = itertools.count()


class Error(Exception):
    def __init__(self, code):
        super().__init__(code)
        self.sqlite_errorcode = code


class Connection:
    def __init__(self, path):
        self.number = next(numbers)
        self.order("connect", path)

    def order(self, action, text=""):
        line = json.dumps({"action": action, "connection": self.number, "text": text})
        print(line, file=driver.stdin, flush=True)
        answer = json.loads(driver.stdout.readline())
        if answer["code"]:
            raise Error(answer["code"])
        return [tuple(row) for row in answer["rows"] or []]

    def execute(self, sql):
        return self.order("all", sql)

    def cursor(self):
        return Cursor(self)


class Cursor:
    """The one cursor of a connection that stays open."""

    def __init__(self, connection):
        self.connection = connection

    def execute(self, sql):
        self.connection.order("start", sql)
        return self

    def fetchone(self):
        return next(iter(self.connection.order("next")), None)

    def close(self):
        self.connection.order("close")
