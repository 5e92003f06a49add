"""habits_program.py PATH ROWS: the SQLite program that habits.py measures. It checks every answer.

Each line of its input has a count and some steps, as in "100 open request close". It repeats the steps that
often, and answers with the milliseconds that one repetition took on average.
"""

import random
import sqlite3
import sys
import time

VALUE_BYTES = 100
READS_PER_REQUEST = 10


class Steps:
    def __init__(self, path: str, rows: int) -> None:
        self.path = path
        self.rows = rows

    def open(self) -> None:
        self.connection = sqlite3.connect(self.path, isolation_level=None)

    def close(self) -> None:
        self.connection.close()

    def read(self) -> None:
        key = int(random.random() * self.rows) + 1
        [(value,)] = self.connection.execute("SELECT value FROM rows WHERE id = ?", [key])
        assert int(value) == key

    def request(self) -> None:
        for _ in range(READS_PER_REQUEST):
            self.read()

    def lookups(self) -> None:
        for _ in range(5000):
            self.read()

    def scan(self) -> None:
        [(size,)] = self.connection.execute("SELECT sum(length(value)) FROM rows")
        assert size == self.rows * VALUE_BYTES

    def write(self) -> None:
        assert self.connection.execute("UPDATE counter SET n = n + 1").rowcount == 1


def main() -> None:
    program = Steps(sys.argv[1], int(sys.argv[2]))
    for line in sys.stdin:
        count, *names = line.split()
        steps = [getattr(program, name) for name in names] * int(count)
        begin = time.perf_counter()
        for step in steps:
            step()
        print((time.perf_counter() - begin) * 1000 / int(count), flush=True)


if __name__ == "__main__":
    main()
