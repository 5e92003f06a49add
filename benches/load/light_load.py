"""Bytes that a node writes to its disk under a light, steady load, as in a small Kubernetes cluster."""

import os
import shutil
import subprocess
from pathlib import Path

from cluster import Cluster  # type: ignore[import-not-found, import-untyped, unused-ignore]
from table import LIGHT_WRITES_PER_S

# The snapshot parameters of k8s-dqlite.
SNAPSHOTS = {"threshold": 512, "trailing": 4096}
# Part of the operations of the workload `kine` that write.
WRITING_PART = 0.4
# The measured time has one snapshot.
WARM_UP_MS, SECONDS = 1000, 15


def written_bytes(pid: int) -> int:
    fields = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(fields["write_bytes"])


def light_load(library: str, directory: str) -> float:
    """Returns the kilobytes that the leader of three nodes writes for each update. A tmpfs counts none."""
    cluster = Cluster(directory, latency_ms=0, **SNAPSHOTS)
    try:
        with cluster:
            pid = cluster.form([library] * 3).leader().process.pid
            command = [os.environ["LOAD"], "-r", str(LIGHT_WRITES_PER_S / WRITING_PART), "kine", "1"]
            command += [str(WARM_UP_MS), str(SECONDS * 1000), cluster.database]
            command += [member.address for member in cluster.members]
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as load:
                marks = {line.strip(): written_bytes(pid) for line in load.stdout or ()}
            assert load.returncode == 0, "the load has failed"
            return (written_bytes(pid) - marks["begin"]) / (LIGHT_WRITES_PER_S * SECONDS) / 1000
    finally:
        shutil.rmtree(cluster.directory)
