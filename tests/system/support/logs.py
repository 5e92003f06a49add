"""Reads the output that a running process writes to a file."""

from pathlib import Path


def whole_lines(log: Path | str, since: int = 0) -> str:
    """Returns the text of a log from the byte `since` up to its last newline.

    A reader can meet a line of which only the beginning is written. A test that had waited for that beginning
    would then miss the rest, so an unfinished line is left for a later call.
    """
    with open(log, "rb") as file:
        file.seek(since)
        content = file.read()
    return content[: content.rfind(b"\n") + 1].decode(errors="replace")
