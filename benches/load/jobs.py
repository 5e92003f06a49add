"""Processes of the load generator (load.c) on databases that a table of measure.sh has filled."""

import contextlib
import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from measurement import PREFIX, WORK

SECONDS = float(os.environ.get("BENCH_SECONDS") or 2)
PATIENCE_S = 60
WARM_UP_MS = 300


class Job(NamedTuple):
    """A process of the load generator. The name of its workload ends with that of its database."""

    command: Sequence[object]
    address: str
    workload: str = ""
    clients: int = 1
    warm_up_ms: int = WARM_UP_MS

    def doing(self, workload: str, *options: object, clients: int = 1) -> "Job":
        processes = ["-p"] if clients > 1 else []
        return Job([*self.command, *options, *processes], self.address, workload, clients)

    @contextlib.contextmanager
    def started(self, seconds: float) -> Iterator["subprocess.Popen[bytes]"]:
        """Yields when it has warmed up."""
        database = self.workload.partition("-")[2]
        arguments = [self.workload, self.clients, self.warm_up_ms, seconds * 1000, database, self.address]
        with subprocess.Popen(
            [*map(str, [*self.command, *arguments])], bufsize=0, stdout=subprocess.PIPE
        ) as load:
            try:
                assert load.stdout and load.stdout.readline() == b"begin\n", f"failed: {load.args!r}"
                yield load
            finally:
                load.kill()


def result_of(load: "subprocess.Popen[bytes]") -> dict[str, float]:
    output, _ = load.communicate(timeout=SECONDS + PATIENCE_S)
    assert load.returncode == 0, f"failed with {load.returncode}: {load.args!r}"
    result: dict[str, float] = json.loads(output.splitlines()[-1])
    assert not result["refusals"], f"{result['refusals']}: {load.args!r}"
    return result


def sql_client(cluster: Any) -> Job:
    return Job(["env", f"LD_LIBRARY_PATH={PREFIX}/lib", WORK / "load-client"], cluster.servers)


def sqlite(uri: str) -> Job:
    settings = [f"LOAD_EXTENSION={PREFIX}/lib/dqlite/vfs", "LOAD_BUSY_TIMEOUT_MS=30000"]
    return Job(["env", *settings, WORK / "load-sqlite"], uri)
