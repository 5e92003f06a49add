"""Fails each begin, fetch, lock and commit of transactions in turn, for test_failed_requests.py.

The program reacts to an error in each ordinary way. Its answers and the database must agree with a plain file
(failed_requests_oracle.py), and its connection must work afterwards. One example of each kind of violation
is printed.
"""

import contextlib
import itertools
import random
import struct
import time
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

import failed_requests_oracle as oracle
from failed_requests_corpus import (
    AFTERWARDS,
    AUTOCOMMIT,
    BALANCES,
    FORMS,
    MOST_FRAGILE,
    SCHEMAS,
    SUBJECTS,
    Form,
)
from failed_requests_oracle import Violation
from failed_requests_program import OK, UNKNOWN, Answer, Connection, Program, Reaction
from failed_requests_proxy import CLUSTER_REQUEST, DATABASE, Fault, Proxy

from cluster import PATIENCE_S, Client, text, wait_for, word
from harness.mounting import MountHost
from mounts import Mount

PAGE_SIZE = 4096
SCHEMA_COOKIE_OFFSET = 40
VERSION_RESPONSE, COMMITTED_RESPONSE = 131, 133
CANTOPEN, SCHEMA_CHANGED, OLD_VERSION, NOT_LEADER = 14, 17, 517, 10250
# Busy, no memory, read-only, I/O, refused pages, full, no right, forgotten.
REFUSALS = [5, 7, 8, 10, 11, 13, 23, 1010, OLD_VERSION, NOT_LEADER]
# A client gives a request up at once after these, so they take no time.
FINAL_FAULTS = [Fault(OLD_VERSION), Fault(OLD_VERSION, lasts=True)]
OUTAGES = [Fault(is_executed=is_executed, lasts=True) for is_executed in (False, True)]
FAULTS = [
    *(Fault(code) for code in REFUSALS),
    *(Fault(code, has_other_writer=True) for code in (OLD_VERSION, NOT_LEADER)),
    *itertools.starmap(Fault, itertools.product([None, UNKNOWN], [False, True], [False, True])),
    *OUTAGES,
]
# Timeouts of the clients that meet an outage. A mount must find the leader in that time when it starts.
SHORT_TIMEOUTS_MS = {"link": 50, "mount": 500}
# An outage ends after so many of them, because a commit on a mount waits for its outcome.
OUTAGE_TIMEOUTS = 3


class Case(NamedTuple):
    subject: str
    form: Form
    fault: Fault
    schema: str = "one page"

    @property
    def image(self) -> bytes:
        return oracle.created(SCHEMAS[self.schema])


class Database:
    """The database as other clients see it, which do not pass the proxy."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.sql = wait_for("the node to lead", self.connect)
        self.sql.open(DATABASE)
        self.pages = Client(self.node, PATIENCE_S)
        self.commit_ids = itertools.count(1)
        self.writes = 0

    def connect(self) -> Client | None:
        try:
            client = Client(self.node, PATIENCE_S)
        except OSError:
            return None
        return client if client.leader()[1] else client.socket.close()

    def replace(self, image: bytes) -> None:
        lock = b"lockpage"[::-1] + text(DATABASE) + bytes(16) + word(PATIENCE_S * 10**6)
        version = self.pages.call(CLUSTER_REQUEST, lock, VERSION_RESPONSE).bytes(16)
        count = len(image) // PAGE_SIZE
        numbers = struct.pack(f"<II{count}I{count % 2 * 4}x", count, count, *range(1, count + 1))
        commit = b"commit\0\0"[::-1] + text(DATABASE) + version + word(next(self.commit_ids)) + numbers
        self.pages.call(CLUSTER_REQUEST, commit + image, COMMITTED_RESPONSE)
        self.writes = 0

    def write(self) -> None:
        self.sql.exec("UPDATE other SET writes = writes + 1")
        self.writes += 1

    def image(self) -> bytes:
        image = self.sql.dump(DATABASE)[DATABASE]
        if self.writes and oracle.query(image, oracle.OTHERS_WRITES) != ((str(self.writes),),):
            raise Violation("the write of another client is lost")
        return image


class Sweep:
    def __init__(self, address: str, node: str, way: str, host: MountHost) -> None:
        """The node listens at `node`, and tells its clients `address`, where the proxy is."""
        self.host = host
        self.address = address
        self.way = way
        self.database = Database(node)
        outage_s = OUTAGE_TIMEOUTS * SHORT_TIMEOUTS_MS[way] / 1000
        self.proxy = Proxy(address, node, self.database.write, outage_s)
        self.mounts: dict[str, Mount] = {}
        self.reactions = itertools.cycle(Reaction)
        self.requests: Counter[str] = Counter()
        self.codes: Counter[int] = Counter()
        self.excuses = 0
        self.violations: Counter[tuple[str, str]] = Counter()

    def path(self, fault: Fault) -> str:
        timeout = f"{SHORT_TIMEOUTS_MS[self.way]}ms" if fault in OUTAGES else f"{4 * PATIENCE_S}s"
        if self.way == "link":
            return f"file:{DATABASE}?vfs=dqlite&servers={self.address}&cache_size=0&lease=0&timeout={timeout}"
        if timeout not in self.mounts:
            options = ["--timeout", timeout, "-p", "cache_size=0", "-p", "lease=0"]
            self.mounts[timeout] = self.host.mount(self.address, *options)
        return str(self.mounts[timeout].db / DATABASE)

    def fail_each_request(self, case: Case) -> None:
        """The reactions take turns. All of them meet each different error of the subject."""
        first_errors = {None}
        for position in itertools.count():
            reaction = next(self.reactions)
            answers = self.attempt(case, position, reaction)
            if not self.proxy.failed_request:
                return
            first_error = next((answer for answer in answers if answer.code), None)
            is_new = first_error not in first_errors
            first_errors.add(first_error)
            if is_new and first_error.sql in (SUBJECTS[case.subject] or [first_error.sql]):
                for other in Reaction:
                    if other != reaction:
                        self.attempt(case, position, other)

    def attempt(self, case: Case, position: int, reaction: Reaction) -> list[Answer]:
        with self.connected(case) as connection:
            program = Program(connection, self.note)
            self.proxy.plant(position, case.fault)
            program.run(case.form.around(SUBJECTS[case.subject]), reaction)
            self.proxy.heal()
            works = self.works_afterwards(program, case.fault)
        # After a read that can never succeed, a mount wants its connection opened again.
        is_broken = self.way == "mount" and self.proxy.has_refused_fetch
        answers = [oracle.excused(answer, self.way, case.subject) for answer in program.answers]
        self.excuses += answers != program.answers
        try:
            oracle.judge(case.image, answers, self.database.image(), is_broken)
            if not works and not is_broken:
                raise Violation("the connection fails afterwards")
            # With an old schema, a trigger on a virtual table fails like this on a file too.
            has_errors = any(answer.code not in (OK, SCHEMA_CHANGED) for answer in program.answers)
            if has_errors and not self.proxy.failed_request and case.fault not in OUTAGES:
                raise Violation("an error without a failure")
        except Violation as problem:
            self.report(case, reaction, program.answers, str(problem))
        if self.proxy.failed_request:
            self.requests[self.proxy.failed_request.split()[0]] += 1
        return program.answers

    @contextlib.contextmanager
    def connected(self, case: Case) -> Iterator[Connection]:
        """Yields a new connection to the database in its first state."""
        first = bytearray(case.image)
        first[SCHEMA_COOKIE_OFFSET + 3] -= case.form.has_old_schema
        self.database.replace(bytes(first))
        with contextlib.closing(Connection(self.path(case.fault))) as connection:
            connection.script(oracle.SETTINGS)
            if case.form.has_old_schema:
                connection.script(BALANCES)
                self.database.replace(case.image)
            yield connection

    def note(self, answer: Answer) -> None:
        self.proxy.end_outage()
        self.codes[answer.code] += 1
        if answer.code == UNKNOWN:
            # After this write, the commit is either stored or refused for good.
            self.database.write()

    def works_afterwards(self, program: Program, fault: Fault) -> bool:
        # The node may not yet have seen the end of a connection that had the lock.
        program.connection.script(f"PRAGMA busy_timeout = {1000 * PATIENCE_S}")
        # On a busy machine, the short timeout may be over at any time.
        end = time.monotonic() + (PATIENCE_S if fault in OUTAGES else 0)
        while not program.run(AFTERWARDS, Reaction.ROLL_BACK):
            if self.way == "mount" and any(answer.code == CANTOPEN for answer in program.answers):
                return False
            if time.monotonic() > end:
                return False
            time.sleep(0.05)
        return True

    def report(self, case: Case, reaction: Reaction, answers: list[Answer], problem: str) -> None:
        request = self.proxy.failed_request
        tables = dict(oracle.query(case.image, "SELECT rootpage, name FROM sqlite_master"))
        table = tables.get(request.rpartition(" ")[2], "")
        # Every subject loads the statistics, which would hide its own violations.
        kind = table if table.startswith("sqlite_stat") else case.subject, problem.partition(":")[0]
        self.violations[kind] += 1
        if self.violations[kind] == 1:
            heading = f"{case.subject}: {problem[:600]}"
            print(
                heading,
                f"{request} {table}, {reaction}, schema with {case.schema}",
                case.form,
                case.fault,
                sep="\n  ",
            )
            print(*(f"    {answer}" for answer in answers), sep="\n", flush=True)


def cases_of_statements(is_long: bool, source: random.Random) -> Iterator[Case]:
    for subject, statements in SUBJECTS.items():
        schemas = [name for name, sql in SCHEMAS.items() if oracle.can_run(oracle.created(sql), statements)]
        faults = [Fault(OLD_VERSION, has_other_writer=True)] if subject == "snapshot" else FINAL_FAULTS
        forms = FORMS if is_long or subject == "nothing" else [source.choice(FORMS)]
        for form in [AUTOCOMMIT] if subject == "vacuum" else forms:
            cases = [Case(subject, form, fault, schema) for fault in faults for schema in schemas]
            yield from cases if is_long and subject in MOST_FRAGILE else [source.choice(cases)]


def cases_of_faults(is_long: bool, source: random.Random) -> Iterator[Case]:
    forms = [Form("BEGIN", "COMMIT"), Form("BEGIN IMMEDIATE", "COMMIT")]
    for fault in FAULTS:
        for form in forms if is_long else [source.choice(forms)]:
            yield Case("nothing", form, fault)
        if is_long:
            yield Case("table_list", Form("BEGIN", "COMMIT", writes_first=True), fault)
