"""The commits of a life, and the oracle for them: the databases always have a prefix of this history.

Each commit gives a slot of a database a new number, and a text that follows from number and size. A trigger
also appends the number to a table that only grows, so a commit that is lost or doubled shows for ever.
"""

from cluster import Refused

DATABASES = ["one", "two", "three"]
SCHEMA = (
    "CREATE TABLE IF NOT EXISTS t (slot INTEGER PRIMARY KEY, number, size, content);"
    "CREATE TABLE IF NOT EXISTS numbers (number);"
    "CREATE TRIGGER IF NOT EXISTS note AFTER INSERT ON t BEGIN INSERT INTO numbers VALUES (new.number); END"
)
CONTENT = "printf('%.*c', size, char(65 + number % 26))"
ROWS = f"SELECT slot, CASE WHEN content = {CONTENT} THEN number ELSE 'wrong content' END FROM t"
NUMBERS = "SELECT number FROM numbers ORDER BY rowid"
DROP = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT"


def content_of(query):
    """Returns all numbers of a database, and those in its slots. `query` returns the rows of a statement."""
    return [number for (number,) in query(NUMBERS)], dict(query(ROWS))


def read(client):
    """Returns the content of the database that the client has opened."""
    try:
        return content_of(client.query)
    except Refused as error:
        if "no such table" not in error.text:
            raise
        return [], {}


def read_marker(client):
    return client.query("PRAGMA user_version")


class History:
    def __init__(self):
        # Database, slot and number of each commit. A drop has no slot.
        self.commits = []
        # Number of commits that must be there. Later ones have an unknown outcome.
        self.acknowledged = 0
        self.last_number = 0
        self.markers = 0
        # Whether nodes have a reason to report lost commits.
        self.has_losses = False

    def statements(self, database, rows):
        """Returns the SQL for a commit for each pair of slot and size, and notes them as attempted."""
        statements = [SCHEMA]
        for slot, size in rows:
            self.last_number += 1
            self.commits.append((database, slot, self.last_number))
            values = f"SELECT {slot} AS slot, {self.last_number} AS number, {size} AS size"
            statements.append(f"REPLACE INTO t SELECT slot, number, size, {CONTENT} FROM ({values})")
        return ";".join(statements)

    def marker(self):
        """Returns the SQL for a commit that changes no row. `read_marker` shows whether it is there."""
        self.markers += 1
        return f"{SCHEMA}; PRAGMA user_version = {self.markers}"

    def drop(self, database):
        self.commits.append((database, None, None))
        return DROP

    def existing(self):
        """Returns the databases that have commits, and have not been dropped since."""
        last_slots = {database: slot for database, slot, _ in self.commits}
        return [database for database, slot in last_slots.items() if slot is not None]

    def acknowledge(self):
        self.acknowledged = len(self.commits)

    def is_certain(self):
        return self.acknowledged == len(self.commits)

    def excuse(self):
        """Allows the loss of any number of the newest commits, because somebody has said so."""
        self.acknowledged = 0
        self.has_losses = True

    def go_back(self, length):
        """Forgets the commits after an earlier state, to which an operator has returned."""
        del self.commits[length:]
        self.has_losses = True
        self.acknowledge()

    def prefix(self, seen):
        """Returns the length of the longest prefix that gives these databases, or `None`."""
        state = {database: ([], {}) for database in DATABASES}
        length = 0 if state == seen else None
        for count, (database, slot, number) in enumerate(self.commits, 1):
            if slot is None:
                state[database] = [], {}
            else:
                numbers, slots = state[database]
                numbers.append(number)
                slots[slot] = number
            if state == seen:
                length = count
        return length

    def verify(self, seen):
        """Checks what a leader serves, and decides the commits whose outcome was unknown."""
        length = self.prefix(seen)
        assert length is not None, f"a state that never existed: {seen}"
        assert length >= self.acknowledged, (
            f"commits are lost in silence: {length} of {self.acknowledged} are left"
        )
        del self.commits[length:]
        self.acknowledge()
