# mypy: disable-error-code="import-not-found, import-untyped"
"""Measures SQLite programs that reconnect, idle and start cold: `sh benches/load/measure.sh habits`.

The program uses Python's sqlite3, and a request is ten reads by key. A ratio compares it on three nodes with
TLS, 0.5 ms away, and on a WAL file. Round trips are counted by how much longer it takes when all machines are
10 ms apart instead. The two sides of a row take short turns; BENCH_ROUNDS sets their number.
"""

import contextlib
import functools
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import mounts
from distance import LAN_MS, Network, distant_cluster
from measurement import (
    DQLITE,
    RUN,
    WORK,
    Table,
    fill_both,
    in_turns,
    is_chosen,
    link,
    output_of,
)

FAR_MS = 10
IDLE_S = 0.3
TURN_MS = 40
IDLE_PROGRAMS = 50
BACKUP_S_MAX = 25
COMMIT_PERIOD_S = 0.2
ROWS = {"small": 5000, "crowded": 5000, "20mb": 180_000, "45mb": 405_000}
# The ways to a database.
FILE = "file"
LINK = "link"
MOUNT = "mount"
LEADER_LAST = "link that lists the leader last"
BESIDE_FOLLOWER = "link beside a follower"
KEPT = "request"
RECONNECTED = "open request close"


class Program:
    """A process of habits_program.py."""

    def __init__(self, enter: Sequence[object], path: Path, rows: int) -> None:
        command = [*enter, sys.executable, "-S", Path(__file__).with_name("habits_program.py"), path, rows]
        self.path = path
        self.process = subprocess.Popen(
            [*map(str, command)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def time_ms(self, steps: str, count: int = 1) -> float:
        assert self.process.stdout
        print(count, steps, file=self.process.stdin, flush=True)
        answer = self.process.stdout.readline()
        assert answer, f"{steps} has failed on {self.path}"
        return float(answer)

    def warm_up(self, steps: str) -> None:
        self.time_ms("open scan close" if steps == RECONNECTED else "open scan")

    def close(self) -> None:
        self.process.communicate()
        assert self.process.returncode == 0, f"the program on {self.path} has failed"


class Habits:
    def __init__(self, cluster: Any, network: Network) -> None:
        self.cluster = cluster
        self.network = network
        head = ["habit", "time", "compared with", "result", "half of the turns", "goal"]
        self.table = Table("habits", *head)

    @contextlib.contextmanager
    def program(self, way: str, database: str = "small") -> Iterator[Program]:
        """Yields a new process that has opened nothing yet. A mount is new too."""
        path = fill_both(self.cluster, database, ROWS[database])
        enter: list[object] = []
        with contextlib.ExitStack() as stack:
            folder = Path(tempfile.mkdtemp(dir=WORK))
            if way == MOUNT:
                mount = mounts.Mount(DQLITE, folder, self.cluster.servers, *self.cluster.tls_options).start()
                stack.callback(mount.stop)
                path = mount.db / database
            elif way != FILE:
                servers = sorted(self.cluster.servers.split(","), reverse=way == LEADER_LAST)
                path = link(self.cluster, database, folder / "link.db", ",".join(servers))
                enter = [*(self.network.switch.command(3) if way == BESIDE_FOLLOWER else []), *RUN]
            yield stack.enter_context(contextlib.closing(Program(enter, path, ROWS[database])))

    def count_round_trips(self, title: str, goal: str, time_ms: Callable[[], float]) -> None:
        def apart(round_trip_ms: float) -> float:
            self.network.set_round_trip(round_trip_ms)
            return time_ms()

        turns = in_turns(lambda: apart(FAR_MS), lambda: apart(LAN_MS), 9)
        self.network.set_round_trip(LAN_MS)
        counts = [difference_ms / (FAR_MS - LAN_MS) for difference_ms in turns.differences()]
        self.table.compare(title, turns, " ms", goal, counts, "round trips")

    def back_to_back(self, title: str, goal: str, way: str, steps: str) -> None:
        def turn_ms(program: Program) -> float:
            # The first request follows a pause, the turn of the other side.
            program.time_ms(steps)
            return program.time_ms(steps, int(TURN_MS / program.time_ms(steps, 2)) + 1)

        with self.program(way) as own, self.program(FILE) as file:
            own.warm_up(steps)
            file.warm_up(steps)
            self.table.compare(title, in_turns(lambda: turn_ms(own), lambda: turn_ms(file), 31), " ms", goal)

    def after_idleness(self, title: str, goal: str, way: str, steps: str) -> None:
        def request_ms() -> float:
            time.sleep(IDLE_S)
            return program.time_ms(steps)

        with self.program(way) as program:
            program.warm_up(steps)
            self.count_round_trips(title, goal, request_ms)

    def cold_ms(self, way: str, database: str, steps: str) -> float:
        with self.program(way, database) as program:
            return program.time_ms(steps)

    def new_process(self, title: str, goal: str, way: str) -> None:
        self.count_round_trips(title, goal, lambda: self.cold_ms(way, "small", "open read"))

    def new_shell(self, title: str, goal: str, _way: str) -> None:
        def shell_ms() -> float:
            begin = time.perf_counter()
            assert output_of(*shell, "small", "SELECT id FROM rows WHERE id = 7") == "7"
            return (time.perf_counter() - begin) * 1000

        fill_both(self.cluster, "small", ROWS["small"])
        shell = [DQLITE, "-s", self.cluster.servers, *self.cluster.tls_options]
        self.count_round_trips(title, goal, shell_ms)

    def cold(self, title: str, goal: str, way: str, steps: str) -> None:
        own, file = (functools.partial(self.cold_ms, side, "45mb", steps) for side in (way, FILE))
        self.table.compare(title, in_turns(own, file, 9, enough_s=6), " ms", goal)

    def backup_ms(self, way: str) -> float:
        """The commits come from outside the mount. Raises TimeoutError if the backup does not end."""
        copy = WORK / "copy.db"
        copy.unlink(missing_ok=True)
        with (
            self.program(way, "20mb") as source,
            self.program(FILE if way == FILE else LINK, "20mb") as writer,
        ):
            writer.time_ms("open write")
            begin = time.perf_counter()
            with subprocess.Popen(
                ["sqlite3", source.path, f".backup '{copy}'"], stdout=subprocess.PIPE
            ) as shell:
                while shell.returncode is None:
                    if time.perf_counter() - begin > BACKUP_S_MAX:
                        shell.kill()
                        raise TimeoutError(f"no end in {BACKUP_S_MAX} s on the {way}")
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        shell.communicate(
                            timeout=max(COMMIT_PERIOD_S - writer.time_ms("write") / 1000, 0.001)
                        )
            took_ms = (time.perf_counter() - begin) * 1000
        assert output_of("sqlite3", copy, "SELECT count(*) FROM rows") == str(ROWS["20mb"])
        return took_ms

    def backup(self, title: str, goal: str, way: str) -> None:
        try:
            turns = in_turns(lambda: self.backup_ms(way), lambda: self.backup_ms(FILE), 3)
            self.table.compare(title, turns, " ms", goal)
        except TimeoutError as error:
            self.table.add(title, "", "", str(error), "", "NOT MET")

    def beside_idlers(self, title: str, goal: str, way: str) -> None:
        """Compares with a database that has only its writer. Half of the idlers keep their connection."""

        def commit_ms(writer: Program) -> float:
            for idler, steps in idlers:
                idler.time_ms(steps)
            time.sleep(IDLE_S)
            return writer.time_ms("write", 20)

        with contextlib.ExitStack() as stack:
            habits = [KEPT, RECONNECTED] * (IDLE_PROGRAMS // 2)
            idlers = [(stack.enter_context(self.program(way, "crowded")), steps) for steps in habits]
            crowded, alone = (stack.enter_context(self.program(way, name)) for name in ("crowded", "small"))
            for program, steps in [*idlers, (crowded, KEPT), (alone, KEPT)]:
                program.warm_up(steps)
            turns = in_turns(lambda: commit_ms(crowded), lambda: commit_ms(alone), 11)
        self.table.compare(title, turns, " ms", goal)


# Each habit has a title, a measurement with its further arguments, and the goal for each way. The goals
# for 1 and 7 round trips leave 0.4 for noise.
HABITS: list[tuple[str, Callable[..., None], list[str], dict[str, str]]] = [
    ("requests on one connection, back to back", Habits.back_to_back, [KEPT], {LINK: "", MOUNT: ""}),
    ("a connection for each request", Habits.back_to_back, [RECONNECTED], {LINK: "<= 1.5", MOUNT: "<= 3"}),
    ("a request after 0.3 s of idleness", Habits.after_idleness, [KEPT], {LINK: "<= 1.4", MOUNT: "<= 1.4"}),
    ("a new connection after idleness", Habits.after_idleness, [RECONNECTED], {LINK: "<= 1.4", MOUNT: ""}),
    ("a new process up to its first row", Habits.new_process, [], {LINK: "<= 7.4", LEADER_LAST: "<= 7.4"}),
    ("a new process with one query", Habits.new_shell, [], {"SQL shell": ""}),
    (
        "5,000 cold reads in 45 MB",
        Habits.cold,
        ["open lookups"],
        {LINK: "<= 12", BESIDE_FOLLOWER: "", MOUNT: ""},
    ),
    ("a cold scan of 45 MB", Habits.cold, ["open scan"], {LINK: "<= 2.5", BESIDE_FOLLOWER: "", MOUNT: ""}),
    ("`.backup` of 20 MB beside five commits a second", Habits.backup, [], {MOUNT: ""}),
    ("a commit beside fifty idle programs, and alone", Habits.beside_idlers, [], {LINK: "<= 1.1"}),
]


def main() -> None:
    obstacle = mounts.obstacle()
    with distant_cluster() as (cluster, network):
        habits = Habits(cluster, network)
        for habit, measure, arguments, goals in HABITS:
            for way, goal in goals.items():
                title = f"{habit}, {way}"
                if way == MOUNT and obstacle:
                    print(f"{title}: skipped: {obstacle}", file=sys.stderr)
                elif is_chosen(title):
                    cluster.lead(cluster.members[0])
                    measure(habits, title, goal, way, *arguments)
    habits.table.save()


if __name__ == "__main__":
    main()
