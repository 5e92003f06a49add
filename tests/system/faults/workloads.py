"""The clients of chaos.py. During each fault some run short transactions of every kind, whose history is
checked when the fault is over; the writers of a bank go on from the first fault to the last.

Some clients follow the leader. One for each node stays with it as long as it says that it leads, and one
sends reads to all nodes without waiting for answers: these find a deposed leader that was paused or cut off.
"""

import contextlib
import itertools
import os
import random
import selectors
import sqlite3
import threading
import time
from collections import Counter

import follower_readers
import one_request
import replay
import transactions
from cluster import BUSY, BUSY_RECOVERY, OURS, Client, Refused, Session, Work, wait_for
from registers import NEVER, Operation, contradiction
from transactions import ABORTED, APPEND, DONE, READ, UNKNOWN, Transaction

# How long a cluster may take to be whole again. On a slow machine everything may take longer.
WHOLE_S = float(os.environ.get("CHAOS_WHOLE_S", 10))
ANSWER_S = 0.1 * WHOLE_S
FOLLOWING = 3
# Reads sent ahead to nodes that may be paused, how long their answers are waited for, and open connections
# that are kept.
AHEAD_MAX, AHEAD_S, IDLE_MAX = 32, 8.0, 8
NOT_LEADER, NOT_OPEN, FULL, TOO_MANY, BUSY_SNAPSHOT = 10250, 12, 13, 14, 517
NO_MEMORY, LEADERSHIP_LOST = 7, 10506
# Nothing was executed.
NOT_DONE = (NOT_LEADER, NOT_OPEN, FULL, TOO_MANY, BUSY, BUSY_RECOVERY, BUSY_SNAPSHOT)
KEYS = 4


class Reached:
    """How often each branch of the generator was taken."""

    def __init__(self):
        self.counts, self.lock = Counter(), threading.Lock()

    def __call__(self, branch):
        assert branch in BRANCHES, branch
        with self.lock:
            self.counts[branch] += 1


class Transactions:
    """Transactions of one to four steps on values that only they use. Subclasses say what a step is in
    SQL."""

    def __init__(self, reached):
        self.reached, self.history, self.values = reached, [], itertools.count(1)

    def begin(self, cluster):
        """Before a fault."""
        cluster.exec_repeatable(self.schema)
        self.history = []

    def steps(self):
        return [(random.choice((APPEND, READ)), key) for key in random.choices(range(KEYS), k=random.randint(1, 4))]

    def operate(self, client, name, begin):
        planned, done, outcome = self.steps(), [], ABORTED
        alone = len(planned) == 1 and random.random() < 0.5
        undone = not alone and random.random() < 0.1
        try:
            if not alone:
                client.exec(random.choice(("BEGIN", "BEGIN IMMEDIATE")))
            for kind, key in planned:
                if kind == READ:
                    done.append((READ, key, self.read(client, key)))
                    continue
                done.append((APPEND, key, next(self.values)))
                outcome = UNKNOWN if alone else ABORTED
                self.append(client, *done[-1][1:])
            if not alone:
                outcome = ABORTED if undone else UNKNOWN
                client.exec("ROLLBACK" if undone else "COMMIT")
            outcome = ABORTED if undone else DONE
            self.reached(f"{self.name}: rolled back" if undone else f"{self.name}: done")
        except Refused as error:
            if error.code in NOT_DONE:
                outcome = ABORTED
            with contextlib.suppress(Refused):
                client.exec("ROLLBACK")
            raise
        finally:
            if outcome == UNKNOWN:
                self.reached("without an answer")
            self.note(begin, outcome, done, name)

    def note(self, begin, outcome, done, name):
        now = time.monotonic()
        self.history.append(Transaction(begin, NEVER if outcome == UNKNOWN else now, outcome, tuple(done), name))
        if outcome != DONE:
            # Whatever became of it, what it read was true.
            read = tuple(itertools.takewhile(lambda step: step[0] == READ, done))
            self.history.append(Transaction(begin, now, DONE, read, name))

    def check(self, cluster):
        """After a fault, when no client is left. The number of transactions."""
        begin = time.monotonic()
        last = cluster.on_leader(lambda client: tuple((READ, key, self.read(client, key)) for key in range(KEYS)))
        # The reads are several transactions, and nobody writes.
        self.history += [Transaction(begin, time.monotonic(), DONE, (step,), "at the end") for step in last]
        happened = transactions.check(self.as_lists())
        if happened:
            self.reached("without an answer, and had happened")
        return len(self.history)

    def as_lists(self):
        return self.history


class Append(Transactions):
    """Lists in the rows of a table."""

    name = "append"
    schema = "CREATE TABLE IF NOT EXISTS lists (k INTEGER PRIMARY KEY, v TEXT); DELETE FROM lists"

    def append(self, client, key, value):
        client.exec(f"INSERT INTO lists VALUES ({key}, '{value}') ON CONFLICT DO UPDATE SET v = v || ' {value}'")

    def read(self, client, key):
        return [int(value) for (values,) in client.query(f"SELECT v FROM lists WHERE k = {key}") for value in values.split()]


class Set(Transactions):
    """Rows that are inserted and counted on; all keys are one table each."""

    name = "set"
    schema = "; ".join(f"CREATE TABLE IF NOT EXISTS set{k} (v INTEGER); DELETE FROM set{k}" for k in range(KEYS))

    def steps(self):
        return [(random.choice((APPEND, READ)), random.randrange(KEYS))]

    def append(self, client, key, value):
        client.exec(f"INSERT INTO set{key} VALUES ({value})")

    def read(self, client, key):
        return [value for (value,) in client.query(f"SELECT v FROM set{key} ORDER BY rowid")]


class ReadWrite(Transactions):
    """Cells that are read and then, some of them, written."""

    name = "read-write"
    schema = "CREATE TABLE IF NOT EXISTS cells (k INTEGER PRIMARY KEY, v INTEGER); DELETE FROM cells; " + "; ".join(
        f"INSERT INTO cells VALUES ({key}, 0)" for key in range(KEYS)
    )

    def steps(self):
        planned = []
        for key in random.sample(range(KEYS), random.randint(1, 3)):
            planned += [(READ, key), (APPEND, key)][: random.randint(1, 2)]
        return planned

    def append(self, client, key, value):
        assert client.exec(f"UPDATE cells SET v = {value} WHERE k = {key}") == 1

    def read(self, client, key):
        [(value,)] = client.query(f"SELECT v FROM cells WHERE k = {key}")
        return value

    def as_lists(self):
        return transactions.chained(self.history)


class Replay:
    """Transactions that must leave the same rows as they do on a plain file."""

    name = "replay"

    def __init__(self, reached):
        self.reached = reached
        self.ids = itertools.count(1)
        self.history = {}

    def begin(self, cluster):
        cluster.exec_repeatable(replay.SCHEMA)
        self.history = {}

    def operate(self, client, name, begin):
        id = next(self.ids)
        outcome = ABORTED
        try:
            client.exec(random.choice(("BEGIN", "BEGIN IMMEDIATE")))
            for statement in replay.statements(id):
                client.exec(statement)
            outcome = UNKNOWN
            client.exec("COMMIT")
            outcome = DONE
            self.reached("replay: done")
        except Refused as error:
            if error.code in NOT_DONE:
                outcome = ABORTED
            with contextlib.suppress(Refused):
                client.exec("ROLLBACK")
            raise
        finally:
            end = time.monotonic() if outcome == DONE else NEVER
            self.history[id] = replay.Attempt(begin, end, outcome, name)

    def check(self, cluster):
        replay.check(self.history, cluster.query(replay.CONTENT))
        return len(self.history)


class Registers:
    """Single reads, blind writes and compare-and-sets."""

    name = "register"

    def __init__(self, reached):
        self.reached, self.values = reached, itertools.count(1)

    def begin(self, cluster):
        rows = ", ".join(f"({key}, 0)" for key in range(KEYS))
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS registers (k INTEGER PRIMARY KEY, v INTEGER)")
        cluster.exec_repeatable(f"INSERT OR REPLACE INTO registers VALUES {rows}")
        self.history = {key: [] for key in range(KEYS)}
        self.latest = dict.fromkeys(range(KEYS), 0)

    def statement(self, key):
        return f"SELECT v FROM registers WHERE k = {key}"

    def operate(self, client, name, begin):
        key, kind = random.randrange(KEYS), random.choice(("read", "write", "cas"))
        if kind == "read":
            [(seen,)] = client.query(self.statement(key))
            self.saw(key, seen, begin, name)
            return
        value, expected = next(self.values), self.latest[key] if kind == "cas" else None
        asked = Operation(kind, begin, NEVER, expected, value, client=name)
        condition = "" if kind == "write" else f" AND v = {expected}"
        try:
            changed = client.exec(f"UPDATE registers SET v = {value} WHERE k = {key}{condition}")
        except (OSError, Refused) as error:
            if not (isinstance(error, Refused) and error.code in NOT_DONE):
                self.reached("without an answer")
                self.history[key].append(asked)
            raise
        self.reached(f"register: {kind}" if changed else "register: cas of another value")
        self.history[key].append(asked._replace(end=time.monotonic(), done=changed == 1))
        if changed:
            self.latest[key] = value

    def saw(self, key, seen, begin, name):
        self.reached("register: read")
        self.history[key].append(Operation("read", begin, time.monotonic(), seen=seen, client=name))
        self.latest[key] = seen

    def check(self, cluster):
        begin = time.monotonic()
        for key, value in cluster.query("SELECT k, v FROM registers"):
            self.saw(key, value, begin, "at the end")
            missed = contradiction(self.history[key])
            if missed is not None:
                raise transactions.Wrong(f"register {key} is not linearizable:\n" + "\n".join(map(str, missed[:12])))
        return sum(map(len, self.history.values()))


WORKLOADS = (Append, Set, ReadWrite, Replay, Registers)
BRANCHES = [
    *(f"{workload.name}: {what}" for workload in WORKLOADS[:3] for what in ("done", "rolled back")),
    "replay: done",
    *(f"register: {what}" for what in ("read", "write", "cas", "cas of another value")),
    *("without an answer", "without an answer, and had happened", "ahead: answered", "ahead: refused"),
    *(f"bank: {what}" for what in ("a row", "without an answer", "a look at a leader", "a rush")),
    *("bank: a look twice in a transaction", "bank: a look into a database"),
    *follower_readers.BRANCHES,
    *one_request.BRANCHES,
]


class Clients:
    """Of all workloads but the bank, during one fault."""

    def __init__(self, cluster, workloads, reached):
        self.cluster, self.workloads, self.reached = cluster, workloads, reached
        for workload in workloads:
            workload.begin(cluster)
        self.stopping = threading.Event()
        self.work = [Work(lambda i=i: self.follow(f"following {i}")) for i in range(FOLLOWING)]
        self.work += [Work(lambda m=m: self.stay(m)) for m in cluster.members]
        self.work.append(Work(self.read_ahead))
        self.work += follower_readers.start(self, workloads[-1], 2 * ANSWER_S)

    def follow(self, name):
        with contextlib.closing(Session(self.cluster, ANSWER_S)) as session:
            while not self.stopping.is_set():
                with contextlib.suppress(OSError, Refused):
                    session.call(lambda client: self.operate(client, name, session.leader))
                time.sleep(random.uniform(0, 0.2))

    def stay(self, member):
        while not self.stopping.is_set():
            with contextlib.suppress(OSError, Refused), leading(member) as client:
                while not self.stopping.is_set():
                    self.operate(client, f"staying with {member.id}", member)
                    time.sleep(random.uniform(0, 0.2))
            time.sleep(0.05)

    def operate(self, client, name, member):
        """A leader with the C library may show what was true earlier."""
        if member.library == OURS and random.random() < 0.15:
            one_request.operate(self.workloads[0], client, name, NOT_DONE)
        elif member.library == OURS:
            random.choice(self.workloads).operate(client, name, time.monotonic())
        else:
            random.choice(self.workloads[:3]).operate(client, name, 0.0)

    def read_ahead(self):
        """Without waiting for answers: the kernel takes reads also for a node that is paused. They go on
        connections that were open before, which such a node serves first when it goes on, or on new ones."""
        registers = self.workloads[-1]
        members = [member for member in self.cluster.members if member.library == OURS]
        idle = {member.id: [] for member in members}
        with selectors.DefaultSelector() as waiting:
            while waiting.get_map() or not self.stopping.is_set():
                member, key = random.choice(members), random.randrange(KEYS)
                if len(waiting.get_map()) < AHEAD_MAX and not self.stopping.is_set():
                    with contextlib.suppress(OSError):
                        known = bool(idle[member.id]) and random.random() < 0.5
                        client = idle[member.id].pop() if known else Client(member.address, 0.1)
                        begin = time.monotonic()
                        if not known:
                            client.ask_open("test.db")
                        client.ask(registers.statement(key))
                        waiting.register(client.socket, selectors.EVENT_READ, (client, known, member.id, key, begin))
                for chosen, _ in waiting.select(0.05):
                    waiting.unregister(chosen.fileobj)
                    self.take_answer(registers, idle, *chosen.data)
                patience_s = 0.5 if self.stopping.is_set() else AHEAD_S
                for chosen in list(waiting.get_map().values()):
                    if time.monotonic() > chosen.data[-1] + patience_s:
                        waiting.unregister(chosen.fileobj)
                        chosen.fileobj.close()
                time.sleep(0.01)
        for client in itertools.chain(*idle.values()):
            client.socket.close()

    def take_answer(self, registers, idle, client, known, member, key, begin):
        try:
            client.socket.settimeout(ANSWER_S)
            if not known:
                client.answer_open()
            [(seen,)] = client.answer()
        except (OSError, Refused):
            self.reached("ahead: refused")
            client.socket.close()
            return
        self.reached("ahead: answered")
        registers.saw(key, seen, begin, f"ahead to {member}")
        if len(idle[member]) < IDLE_MAX:
            idle[member].append(client)
        else:
            client.socket.close()

    def stop(self):
        self.stopping.set()
        for work in self.work:
            work.finish()


@contextlib.contextmanager
def leading(member):
    """A client of a node that says that it leads."""
    with Client(member.address, 2 * ANSWER_S) as client:
        if client.leader()[1] != member.address:
            raise ConnectionError("not the leader")
        client.open("test.db")
        yield client


WRITERS, ACCOUNTS, BALANCE = int(os.environ.get("CHAOS_WRITERS", "32")), 8, 1000
BANK = f"""
CREATE TABLE writers (writer INTEGER PRIMARY KEY, number INTEGER NOT NULL);
CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL);
CREATE TABLE total (n INTEGER NOT NULL);
CREATE TRIGGER counted AFTER UPDATE ON writers BEGIN
    UPDATE accounts SET balance = balance - 1 WHERE id = new.writer % {ACCOUNTS};
    UPDATE accounts SET balance = balance + 1 WHERE id = new.number % {ACCOUNTS};
    UPDATE total SET n = n + new.number - old.number;
END;
"""
LOOK = """
SELECT writer, number FROM writers
UNION ALL SELECT -1, sum(balance) FROM accounts
UNION ALL SELECT -2, n FROM total
"""


class Bank:
    """Each transaction counts for its writer, moves money between accounts and counts in all, by triggers. So every state
    that transactions left in their order fulfils an equation, and none that has only a part of them, or lacks one in the
    middle. Readers ask each node as long as it leads, and look into the databases of all nodes, leaders or not: what anybody
    has seen or was told once never becomes less again. In a rush all writers have a transaction under way all the time."""

    def __init__(self, cluster, reached):
        self.cluster, self.reached = cluster, reached
        self.stopping, self.rushing, self.held = threading.Event(), threading.Event(), threading.Event()
        self.lock = threading.Lock()
        self.errors = Counter()
        # What anybody was told or has seen, and what was sent, of each writer; and what each database shows.
        self.floor, self.sent, self.idle = [0] * WRITERS, [0] * WRITERS, [False] * WRITERS
        self.shown = {member.id: [0] * WRITERS for member in cluster.members}
        rows = ", ".join(f"({writer}, 0)" for writer in range(WRITERS))
        accounts = ", ".join(f"({id}, {BALANCE})" for id in range(ACCOUNTS))
        cluster.exec_repeatable(f"BEGIN; {BANK} INSERT INTO writers VALUES {rows}; INSERT INTO accounts VALUES {accounts};"
                     " INSERT INTO total VALUES (0); COMMIT")
        self.work = [Work(lambda w=w: self.write(w)) for w in range(WRITERS)]
        self.work += [Work(lambda m=m: self.stay(m)) for m in cluster.members]
        self.work += [Work(lambda m=m: self.look_into(m)) for m in cluster.members]

    def write(self, writer):
        """Numbers 1, 2, ..., each as often as it takes. Asked twice, it happens once."""
        number = 1
        with contextlib.closing(Session(self.cluster, ANSWER_S)) as session:
            while not self.stopping.is_set():
                self.idle[writer] = self.held.is_set()
                if self.idle[writer]:
                    session.close()
                    time.sleep(0.05)
                    continue
                statement = f"UPDATE writers SET number = {number} WHERE writer = {writer} AND number = {number - 1}"
                self.sent[writer] = number
                try:
                    changed = session.call(lambda client: client.exec(statement))
                    assert changed in (0, 1), f"{changed} rows changed"
                    self.learn({writer: number})
                    self.reached("bank: a row")
                    number += 1
                except Refused as error:
                    # A founder that was emptied leads a cluster of its own until the others find it.
                    expected = error.code in (*NOT_DONE, NO_MEMORY, LEADERSHIP_LOST) or error.text == "no such table: writers"
                    assert expected, f"a write was answered with {error}"
                    self.errors[str(error)] += 1
                    time.sleep(0.01)
                except OSError as error:
                    self.reached("bank: without an answer")
                    self.errors[str(error)] += 1
                time.sleep(0 if self.rushing.is_set() else random.uniform(0, 0.6))

    def judge(self, rows, floor, where):
        """Whether this is a state that transactions left, with everything in it that was known before it was
        asked for."""
        found = dict(rows)
        money, total = found.pop(-1), found.pop(-2)
        numbers = [found[writer] for writer in range(WRITERS)]
        assert money == ACCOUNTS * BALANCE, f"{where}: the balances sum up to {money}"
        assert total == sum(numbers), f"{where}: {sum(numbers)} transactions are there, and {total} were counted"
        for writer, (number, least) in enumerate(zip(numbers, floor)):
            assert number >= least, f"{where}: writer {writer} is at {number}, and somebody had seen or was told {least}"
            assert number <= self.sent[writer], f"{where}: writer {writer} is at {number}, which it never sent"
        self.learn(dict(enumerate(numbers)))
        return numbers

    def known(self):
        with self.lock:
            return list(self.floor)

    def learn(self, numbers):
        with self.lock:
            for writer, number in numbers.items():
                self.floor[writer] = max(self.floor[writer], number)

    def stay(self, member):
        """Reads of one node as long as it leads, now and then in a transaction that stays open for a
        while."""
        while not self.stopping.is_set():
            with contextlib.suppress(OSError, Refused), leading(member) as client:
                while not (self.stopping.is_set() or self.held.is_set()):
                    twice = random.random() < 0.2
                    if twice:
                        client.exec("BEGIN")
                    known = self.known() if member.library == OURS else [0] * WRITERS
                    first = self.judge(client.query(LOOK), known, f"node {member.id}")
                    if twice:
                        time.sleep(random.uniform(0, 0.2))
                        again = dict(client.query(LOOK))
                        assert all(again[w] == number for w, number in enumerate(first)), f"{first} changed to {again}"
                        client.exec("COMMIT")
                    self.reached("bank: a look twice in a transaction" if twice else "bank: a look at a leader")
                    time.sleep(random.uniform(0, 0.1))
            time.sleep(0.05)

    def look_into(self, member):
        """The committed state of a node, whether it leads or not. Followers lag, but show nothing that goes
        away again."""
        before, process = [0] * WRITERS, None
        while not self.stopping.is_set():
            time.sleep(random.uniform(0.05, 0.5))
            if member.process is not process:
                # A node that starts again begins with its snapshot.
                before, process = [0] * WRITERS, member.process
            try:
                with Client(member.address, 2 * ANSWER_S) as client:
                    image = bytearray(client.dump("test.db")["test.db"])
            except (OSError, Refused):
                continue
            # A database in memory has no WAL.
            image[18:20] = b"\1\1"
            with contextlib.closing(sqlite3.connect(":memory:")) as database:
                database.deserialize(bytes(image))
                if not database.execute("SELECT 1 FROM sqlite_schema WHERE name = 'counted'").fetchall():
                    continue
                rows = database.execute(LOOK).fetchall()
            if member.process is process:
                before = self.judge(rows, before, f"the database of node {member.id}")
                self.shown[member.id] = before
                self.reached("bank: a look into a database")

    def check(self):
        for work in self.work:
            if work.error is not None:
                raise work.error

    def goes_on(self, seconds):
        """Waits for more writes than there are writers: not all of them can have been sent before the
        call."""
        before = sum(self.known())
        self.errors.clear()

        def written():
            self.check()
            return sum(self.known()) - before

        wait_for(lambda: f"writes to go on: {written()}, errors {self.errors}", lambda: written() > WRITERS, seconds)

    def arrives(self, seconds):
        """Waits until the databases of all nodes show what is known now. C nodes may take longer."""
        known = self.known()
        ours = [member.id for member in self.cluster.members if member.library == OURS]

        def everywhere():
            self.check()
            return all(now >= then for id in ours for now, then in zip(self.shown[id], known))

        wait_for(lambda: f"{known} in all databases: {self.shown}", everywhere, seconds)

    @contextlib.contextmanager
    def at_rest(self):
        """Nobody writes, and no connection of a client stays for long."""
        self.held.set()
        wait_for("the writers to rest", lambda: self.check() or all(self.idle))
        yield
        self.held.clear()

    def finish(self):
        self.stopping.set()
        for work in self.work:
            work.finish()
        known = self.known()
        self.judge(self.cluster.query(LOOK), known, "at the end")
