"""Commands that run as services outlive SIGHUP and their terminal."""

import os
import select
import signal
import subprocess

import pytest

from harness import PATIENCE


@pytest.fixture
def hung_up(stage, work):
    """hung_up(word, *arguments) starts a command on a terminal, and closes that when the word has appeared."""

    def start(word, *arguments):
        terminal, theirs = os.openpty()
        command = ["setsid", "--ctty", "env", "--default-signal=HUP", "LIBDQLITE_TRACE=1", stage.program]
        process = subprocess.Popen([*command, *arguments], cwd=work, stdin=theirs, stdout=theirs, stderr=theirs)
        os.close(theirs)
        shown = b""
        while word not in shown:
            assert select.select([terminal], [], [], 60 * PATIENCE)[0], shown
            shown += os.read(terminal, 4096)
        os.close(terminal)
        process.send_signal(signal.SIGHUP)
        return process

    return start


def test_a_node_and_its_backup_outlive_their_terminals(hung_up, dqlite, free_address):
    servers = ["-s", free_address()]
    node = hung_up(b"is ready at", "serve", "--dir", "node", "--address", servers[1])
    dqlite(*servers, "app", "CREATE TABLE t(a)")
    backup = hung_up(b'"copied"', "backup", *servers, "app", "--continuous", "place", "--json")
    dqlite(*servers, "app", "INSERT INTO t VALUES ('later')")
    backup.terminate()
    assert backup.wait(60 * PATIENCE) == -signal.SIGTERM
    dqlite("restore", *servers, "--from-backup=place", "--at=now", "--to-database=restored")
    assert dqlite(*servers, "restored", "SELECT a FROM t") == "later\n"
    node.terminate()
    assert node.wait(60 * PATIENCE) == 0
