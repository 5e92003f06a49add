# mypy: disable-error-code="import-not-found, import-untyped"
"""Debian's PostgreSQL as a primary with two standbys, and pgbench on it.

A commit returns when the primary and one standby have synced it, which is what three voters promise. Settings
for memory and checkpoints are the defaults. The servers trust everybody, so they need the private network of
measure.sh.
"""

import contextlib
import math
import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cluster import wait_for
from measurement import WORK, output_of
from network import PORT_FIRST

VERSIONS = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"), key=lambda path: float(path.parts[-3]))
# The first release whose pgbench retries a transaction.
VERSION_MIN = 15
NOBODY = 65534
PRIMARY, STANDBYS = 1, (2, 3)
SETTINGS = [
    "unix_socket_directories=",
    "synchronous_standby_names=ANY 1 (*)",
    "synchronous_commit=on",
    "fsync=on",
]


def obstacle() -> str | None:
    if VERSIONS and float(VERSIONS[-1].parts[-3]) >= VERSION_MIN:
        return None
    return f"there is no PostgreSQL {VERSION_MIN} or newer; install Debian's package postgresql"


def program(name: str) -> list[str]:
    """Returns the command for a program, without the user's variables, which could name another server."""
    return ["env", "--ignore-environment", "--chdir", str(WORK), str(VERSIONS[-1].with_name(name))]


def owner_of(folder: Path) -> list[str]:
    """Makes a folder for the servers, and returns a command that runs a program as its unprivileged owner."""
    folder.mkdir()
    _, outside, count = Path("/proc/self/uid_map").read_text().split()[:3]
    if count == "1" and outside != "0":
        # This user is root only in the namespace of measure.sh, and gets the own id back.
        return ["unshare", "--user", f"--map-user={outside}"]
    WORK.chmod(0o711)
    os.chown(folder, NOBODY, NOBODY)
    owner = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    if subprocess.run([*owner, "test", "-w", folder], check=False).returncode != 0:
        raise SystemExit(
            f"PostgreSQL runs as the user nobody, who cannot reach {folder}; set BENCH_DIR=/var/tmp"
        )
    return owner


class Postgres:
    def __init__(self, network: Any) -> None:
        self.network = network
        self.folder = WORK / f"postgres-{type(network).__name__}"
        self.owner = owner_of(self.folder)
        self.login = ["--host", self.host(PRIMARY), "--port", str(PORT_FIRST + PRIMARY), "--username", "bank"]
        self.version = output_of(*program("postgres"), "--version").split()[2]

    def host(self, machine: int) -> str:
        return str(self.network.address(machine).partition(":")[0])

    def create_primary(self) -> None:
        data = self.folder / str(PRIMARY)
        output_of(*self.owner, *program("initdb"), "--username=bank", "--auth=trust", "--no-locale", data)
        (data / "pg_hba.conf").write_text("host all all all trust\nhost replication all all trust\n")

    def create_standby(self, machine: int) -> None:
        options = ["--write-recovery-conf", "--checkpoint=fast", "--pgdata", self.folder / str(machine)]
        output_of(*self.owner, *program("pg_basebackup"), *self.login, *options)

    @contextlib.contextmanager
    def server(self, machine: int) -> Iterator[None]:
        settings = [*SETTINGS, f"listen_addresses={self.host(machine)}", f"port={PORT_FIRST + machine}"]
        command = [*self.network.command(machine), *self.owner, *program("postgres")]
        command += ["-D", self.folder / str(machine), *(f"--{setting}" for setting in settings)]
        log = self.folder / f"{machine}.log"
        with log.open("w") as output, subprocess.Popen(command, stderr=output) as server:
            try:
                wait_for(f"PostgreSQL, see {log}", lambda: "database system is ready" in log.read_text())
                yield
            finally:
                server.send_signal(signal.SIGQUIT)

    def query(self, sql: str) -> str:
        """Returns the rows, with a bar between the values."""
        options = ["--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--command", sql]
        return output_of(*program("psql"), *self.login, *options, "postgres")

    def settle(self) -> None:
        """Waits until both standbys belong to the quorum and have applied everything."""
        position = self.query("SELECT pg_current_wal_flush_lsn()")
        ready = f"SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum' AND replay_lsn >= '{position}'"
        wait_for("the standbys", lambda: self.query(ready) == str(len(STANDBYS)))

    def pgbench(self, script: str, clients: int, warm_up_s: float, seconds: float) -> tuple[float, int]:
        """Returns the commits a second after the warm-up, and the number of all commits."""
        with tempfile.TemporaryDirectory(dir=WORK) as folder:
            Path(folder, "script").write_text(script)
            options = [f"--client={clients}", f"--jobs={min(clients, os.cpu_count() or 1)}", "--no-vacuum"]
            options += [f"--time={math.ceil(warm_up_s + seconds)}", "--protocol=prepared", "--max-tries=0"]
            options += [f"--file={folder}/script", "--log", f"--log-prefix={folder}/log"]
            output_of(*program("pgbench"), *self.login, *options, "postgres")
            lines = [
                line.split() for log in Path(folder).glob("log.*") for line in log.read_text().splitlines()
            ]
        # A line has the latency in us, or "failed" if the time ended before a retry, and the time of its end.
        commits = [
            (int(line[2]) / 1e6, int(line[4]) + int(line[5]) / 1e6) for line in lines if line[2].isdigit()
        ]
        begin_s = min(end_s - latency_s for latency_s, end_s in commits) + warm_up_s
        return sum(begin_s <= end_s < begin_s + seconds for _, end_s in commits) / seconds, len(commits)


@contextlib.contextmanager
def replicated_postgres(network: Any) -> Iterator[Postgres]:
    """Yields servers on the machines 1 to 3 of a network. The first is the primary."""
    postgres = Postgres(network)
    with contextlib.ExitStack() as stack:
        postgres.create_primary()
        stack.enter_context(postgres.server(PRIMARY))
        for machine in STANDBYS:
            postgres.create_standby(machine)
            stack.enter_context(postgres.server(machine))
        postgres.settle()
        yield postgres
