"""What the tests and programs of this folder share: link files to new databases, and the program `dqlite`.

The fixtures `node` and `program` set the variables.
"""

import os
import subprocess
import uuid
from pathlib import Path


def servers():
    return os.environ["SERVERS"]


def mounted():
    """The directory with the databases of a mount, if that is tested in place of the extension."""
    return os.environ.get("MOUNTED")


def new_name():
    return uuid.uuid4().hex


def uri(name, more=""):
    return f"file:{name}?vfs=dqlite&servers={servers()}{more}"


def link(path=None, name=None, more=""):
    """Writes a link file, by default to a new database with the name of the file. Returns its path.

    With a mount, it is a symbolic link, and `more` has no effect.
    """
    name = name or new_name()
    path = path or name
    if mounted():
        os.symlink(f"{mounted()}/{name}", path)
    else:
        Path(os.fsdecode(path)).write_text(uri(name, more) + "\n")
    return path


def on_the_wire(name, sql):
    """Executes SQL in the leader, and returns the output."""
    command = [os.environ["DQLITE"], "-s", servers(), "--", name, sql]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()
