"""How many elections three `dqlite serve` hold under a hard condition, although no leader fails.

    needless_elections.py DIRECTORY PREFIX CONDITION SECONDS

It needs namespaces.sh, and slow_syncs.so in DIRECTORY. The condition begins when the cluster is complete, and
the shell writes all the time. The conditions are:

* `idle`: no client. Also measures the processor time of the busiest node.
* `slow-disks`: each sync takes 2 s.
* `jitter`: each packet between two nodes is delayed by 0 to 100 ms, that is by 50 ms with a jitter of 50 ms.
* `busy`: eight processes for each core compute all the time. They run while DIRECTORY has the file `busy`,
  so that clusters side by side share them.

Prints the result as JSON. Elections are counted by the term, so those without a winner count too.
"""

import contextlib
import json
import os
import subprocess
import sys
import time
import uuid
from pathlib import Path
from typing import Any

from writers import shell_writer

from cluster import wait_for
from harness.served import served_cluster
from network import Switch, Treatment, both_ways

JITTER = Treatment(delay_s=0.05, jitter=1.0)


def term(prefix: Path, cluster: Any) -> int:
    query = [prefix / "bin/dqlite", "-s", cluster.servers, "shell", "SELECT term FROM dqlite_status"]
    return int(subprocess.run(query, stdout=subprocess.PIPE, text=True, check=True).stdout)


def processor_s(member: Any) -> float:
    fields = Path(f"/proc/{member.process.pid}/stat").read_text().rsplit(") ", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def main(directory: Path, prefix: Path, condition: str, seconds: float) -> None:
    slow_syncs = directory / f"slow-syncs-{uuid.uuid4()}"
    surroundings = ["env", f"LD_PRELOAD={directory / 'slow_syncs.so'}", f"SLOW_SYNCS={slow_syncs}"]
    with (
        contextlib.closing(Switch(3)) as switch,
        served_cluster(
            directory, prefix, switch, surroundings if condition == "slow-disks" else []
        ) as cluster,
    ):
        writer = None if condition == "idle" else shell_writer(prefix, cluster)
        first_term = term(prefix, cluster)
        if condition == "slow-disks":
            slow_syncs.touch()
        elif condition == "jitter":
            switch.treat(both_ways([1, 2, 3], [1, 2, 3]), JITTER)
        elif condition == "busy":
            print("ready", flush=True)
            wait_for("the busy processes", (directory / "busy").exists, 300)
        begin = time.monotonic()
        before_s = [processor_s(member) for member in cluster.members]
        time.sleep(seconds)
        used_s = max(processor_s(member) - s for member, s in zip(cluster.members, before_s, strict=True))
        result = {"percent": 100 * used_s / (time.monotonic() - begin), "writes": 0}
        if writer:
            result["writes"] = sum(at > begin for at in writer.acknowledged)
            assert condition != "slow-disks" or result["writes"] <= seconds, "the syncs were not slow"
            slow_syncs.unlink(missing_ok=True)
            writer.finish()
        print(json.dumps(result | {"elections": term(prefix, cluster) - first_term}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3], float(sys.argv[4]))
