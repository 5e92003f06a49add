"""Makes a process believe that it is in a control group with a memory limit.

Real limits need a writable hierarchy of cgroups, which few test machines have. So the process gets a mount
namespace of its own, in which ordinary files replace those of its cgroup. The kernel enforces nothing.
"""

import re
from pathlib import Path

MIB = 1 << 20
ENTER = 'mount --bind "$0" /sys/fs/cgroup && mount --bind "$0/cgroup" /proc/$$/cgroup && exec "$@"'


class MemoryBox:
    def __init__(self, folder, limit):
        self.folder, self.limit = Path(folder), limit
        self.folder.mkdir(exist_ok=True)
        # The command that runs another one in the box.
        self.enter = ["unshare", "--mount", "sh", "-c", ENTER, str(self.folder)]
        files = {"cgroup": "0::/", "memory.max": limit, "memory.swap.max": 0, "memory.stat": "anon 0"}
        for name, content in files.items():
            self.write(name, content)
        self.leave(limit)

    def write(self, name, content):
        (self.folder / "new").write_text(f"{content}\n")
        (self.folder / "new").replace(self.folder / name)

    def leave(self, free):
        """Lets other programs take so much that at most `free` bytes are left."""
        self.write("memory.current", self.limit - free)


def peak_bytes(process):
    """Returns the most memory that a running process has had, without the files that it has mapped."""
    figures = dict(re.findall(r"(\w+):\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text()))
    return (int(figures["VmHWM"]) - int(figures["RssFile"])) * 1024
