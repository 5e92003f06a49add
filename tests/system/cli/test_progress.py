"""In a terminal, a long command shows that it is alive, even inside a step that cannot report progress."""

import fcntl
import os
import re
import select
import shutil
import struct
import subprocess
import termios

import pytest

from harness import PATIENCE

COLUMNS = 60
ELAPSED = r" 00:\d\d:(?!00)\d\d"
ERASE = "\r\x1b[2K"


class Terminal:
    """A command that runs in a pseudo-terminal."""

    def __init__(self, command, work):
        self.ours, theirs = os.openpty()
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 24, COLUMNS, 0, 0))
        self.process = subprocess.Popen(
            ["setsid", "--ctty", "env", "TERM=xterm", *command], cwd=work, stdin=theirs, stdout=theirs, stderr=theirs
        )
        os.close(theirs)
        self.shown = ""

    def read(self):
        """Waits for more output, and returns False if the command has ended."""
        assert select.select([self.ours], [], [], 4 * PATIENCE)[0], f"silent after {self.shown!r}"
        try:
            self.shown += os.read(self.ours, 4096).decode()
        except OSError:
            return False
        return True

    def wait_for(self, pattern):
        while not re.search(pattern, self.shown):
            assert self.read(), self.shown

    def finish(self):
        """Waits for success, and checks that no progress line has wrapped, remained or joined a message."""
        while self.read():
            pass
        os.close(self.ours)
        assert self.process.wait() == 0, self.shown
        for line in re.finditer(r"([^\r\n]* \d\d:\d\d:\d\d)(?![.\d])(?=(.{0,5}))", self.shown, re.DOTALL):
            assert len(line[1].removeprefix(ERASE[1:])) == COLUMNS and line[2] == ERASE, self.shown


@pytest.fixture
def node(serve, dqlite):
    """A node with the database app, of which app.db is a copy."""
    node = serve(1).members[0]
    dqlite("-s", node.address, "app", "CREATE TABLE t AS SELECT 1 AS a")
    dqlite("backup", "-s", node.address, "app", "app.db")
    return node


def test_commands_show_their_time_while_they_wait_for_the_cluster(node, stage, dqlite, work):
    servers = ["-s", node.address, "--timeout", "100"]
    shutil.copy(work / "app.db", work / "moved.db")
    shutil.copy(work / "app.db", work / "back.db")
    dqlite("link", *servers, "--move", "back", "back.db")
    commands = [
        ["restore", *servers, "--from-file", "app.db", "--to-database", "long" * 30],
        ["load", *servers, "loaded", "app.db"],
        ["link", *servers, "--move", "moved", "moved.db"],
        ["link", "--move-back", "back.db", "--yes"],
        ["backup", *servers, "app", "copy.db"],
        ["backup", *servers, "--all", "place"],
        ["database", "copy", *servers, "app", "copied"],
    ]
    node.pause()
    as_json = Terminal([stage.program, "backup", *servers, "app", "json.db", "--json"], work)
    piped = subprocess.Popen([stage.program, "backup", *servers, "app", work / "piped.db"], stderr=subprocess.PIPE)
    terminals = [Terminal([stage.program, *command], work) for command in commands]
    for terminal in terminals:
        terminal.wait_for(ELAPSED)
    node.resume()
    for terminal in [*terminals, as_json]:
        terminal.finish()
    assert "\x1b" not in as_json.shown
    assert piped.communicate()[1] == b""


def test_commands_show_their_time_while_they_wait_for_a_file(node, stage, dqlite, work):
    dqlite("backup", "-s", node.address, "--all", "place")
    node.stop()
    shutil.copytree(node.directory, work / "second")
    # While we hold a write lease on a file, another process blocks in opening that file.
    paths = [*work.glob("place/app/copy-*"), node.directory / "info.yaml", work / "second/info.yaml"]
    leases = [os.open(path, os.O_RDWR) for path in paths]
    for lease in leases:
        fcntl.fcntl(lease, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        fcntl.fcntl(lease, fcntl.F_SETOWN, 0)
    commands = [
        ["backup", "verify", "place"],
        ["restore", "--from-backup", "place/app", "--at=now", "--to-file", "restored.db"],
        ["check", node.directory],
        ["repair", "second"],
    ]
    terminals = [Terminal([stage.program, *command], work) for command in commands]
    for terminal in terminals:
        terminal.wait_for(ELAPSED)
    for lease in leases:
        os.close(lease)
    for terminal in terminals:
        terminal.finish()


def test_a_question_is_not_overwritten(node, stage, work):
    terminal = Terminal([stage.program, "database", "reset", "-s", node.address, "app"], work)
    terminal.wait_for("Type yes: $")
    assert not select.select([terminal.ours], [], [], 1.5)[0]
    os.write(terminal.ours, b"yes\n")
    terminal.finish()
