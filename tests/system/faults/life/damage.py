"""Damage to one file of a data directory."""

import contextlib
import os

from machine import CLOSED, PAGE_CACHE, PAGE_INDEX, SNAPSHOT, numbers

# Each kind of file has a pattern, and the position among the matching files. `None` is any position.
KINDS = {
    "newest snapshot": (SNAPSHOT, -1),
    "older snapshot": (SNAPSHOT, 0),
    "newest meta": (SNAPSHOT + r"\.meta", -1),
    "older meta": (SNAPSHOT + r"\.meta", 0),
    "first segment": (CLOSED, 0),
    "some segment": (f"(hidden-)?{CLOSED}.*", None),
    "last segment": (CLOSED, -1),
    "open segment": (r"open-\d+", 0),
    "spare segment": (r"open-\d+", -1),
    "metadata": (r"metadata\d", None),
    "hint": ("committed|term-starts|newest-configuration", None),
    "cluster id": ("cluster-id", 0),
    "identity": (r"info\.yaml", 0),
    "list of nodes": (r"cluster\.yaml", 0),
    PAGE_CACHE: (PAGE_CACHE, 0),
    PAGE_INDEX: (PAGE_INDEX, 0),
    "any file": (f"(?!removed-|dropped-|{PAGE_CACHE}).+", None),
}
WAYS = ["flip", "zero", "cut", "empty", "delete"]
BLOCK_SIZE = 4096


class Damage:
    """Damages a file when it is made. Without such a file, `name` is `None`."""

    def __init__(self, machine, kind, way, place):
        """`place` is a number from 0 to 1, which chooses among files and among their bytes."""
        self.machine, self.name = machine, None
        pattern, position = KINDS[kind]
        if not (names := machine.files(pattern)):
            return
        name = names[int(place * len(names)) if position is None else position]
        self.path = machine.directory / name
        # A running node may remove the file.
        with contextlib.suppress(FileNotFoundError):
            self.original = self.path.read_bytes()
            self.holds_last_copy = self.is_after_snapshot(name)
            self.apply(way, int(place * len(self.original.rstrip(b"\0"))))
            self.name = name
            machine.sync()

    def is_after_snapshot(self, name):
        """Whether the file has commits that no other file of the directory has."""
        if name.startswith("open-"):
            return bool(self.original[8:64].strip(b"\0"))
        if name.startswith("snapshot-"):
            return self.machine.may_lack_fallback
        return name[0].isdigit() and numbers(name)[1] > self.machine.snapshot_index()

    def apply(self, way, offset):
        if way == "delete":
            self.path.unlink()
        elif way == "flip" and self.original:
            with open(self.path, "r+b") as file:
                file.seek(offset)
                file.write(bytes([self.original[offset] ^ 1 << offset % 8]))
        elif way == "zero":
            with open(self.path, "r+b") as file:
                file.seek(offset - offset % BLOCK_SIZE)
                file.write(bytes(min(BLOCK_SIZE, len(self.original) - file.tell())))
        else:
            os.truncate(self.path, offset if way == "cut" else 0)

    def undo(self):
        """Restores the file, as an operator with a copy does."""
        self.path.write_bytes(self.original)
        self.machine.sync()
