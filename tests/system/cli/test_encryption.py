"""`--encryption-key`, with the tool age as the judge of keys and files."""

import json
import os
import shutil
import signal
import sqlite3
import subprocess
from contextlib import closing

import pytest

from cluster import PATIENCE_S, wait_for
from harness.backups import DUMP, with_certificates
from harness.manual import blocks

KEY = "--encryption-key=key"
# A program gets SIGKILL when it has read the beginning of a database.
KILL_AT_FIRST_READ = r"""
#include <signal.h>
#include <string.h>
#include <sys/uio.h>

ssize_t pread64(int file, void *bytes, size_t size, long long offset) {
    ssize_t count = preadv(file, &(struct iovec){bytes, size}, 1, offset);
    if (count >= 16 && memcmp(bytes, "SQLite format 3", 16) == 0) raise(SIGKILL);
    return count;
}
"""


def tool(*command, stdin=b""):
    return subprocess.run(command, input=stdin, capture_output=True, check=True).stdout


def values(file):
    with closing(sqlite3.connect(file)) as db:
        return [value for (value,) in db.execute("SELECT v FROM t")]


@pytest.fixture
def dqlite(dqlite, work, monkeypatch):
    return with_certificates(dqlite, work, monkeypatch)


@pytest.fixture
def servers(launch, dqlite, work):
    """The option for a cluster with the databases a and b. The files `key` and `other` are identities."""
    servers = ["-s", launch().address]
    for name in "key", "other":
        tool("age-keygen", "-o", work / name)
    for name in "ab":
        dqlite(*servers, name, f"CREATE TABLE t AS SELECT 'top secret {name}' AS v")
    return servers


@pytest.fixture
def backup(servers, dqlite, work):
    """An encrypted backup of both databases, each with a copy and a change."""
    dqlite("backup", *servers, "--all", "all", KEY)
    for name in "ab":
        dqlite(*servers, name, "INSERT INTO t VALUES ('top secret too')")
    dqlite("backup", *servers, "--all", "all", KEY)
    return work / "all"


def test_age_opens_every_file(backup, dqlite, work):
    files = [file for file in backup.rglob("*") if file.is_file() and file.name not in ("format", "writer")]
    opened = {file: tool("age", "-d", "-i", work / "key", file) for file in files}
    assert not [file for file in files if b"top secret" in file.read_bytes()]
    (copy,) = backup.glob("a/copy-*.db.lz4.age")
    (work / "a.db").write_bytes(tool("lz4", "-dc", stdin=opened[copy]))
    assert values(work / "a.db") == ["top secret a"]
    dqlite("restore", "--from-backup=all/a", "--at=now", "--to-file=new.db", KEY)
    assert values(work / "new.db") == ["top secret a", "top secret too"]


def test_each_changed_file_is_named(backup, dqlite, work):
    def refused(file, content):
        original = file.read_bytes()
        file.write_bytes(content)
        assert file.name in dqlite("backup", "verify", "all", KEY, code=1)
        file.write_bytes(original)

    public = tool("age-keygen", "-y", work / "key").decode().strip()
    (copy,), (foreign,) = backup.glob("a/copy-*"), backup.glob("b/copy-*")
    piece = max(backup.glob("a/changes-*"))
    for file in copy, piece, backup / "a/cluster.age", backup / "databases.age", backup / ".progress":
        content = file.read_bytes()
        plain = tool("age", "-d", "-i", work / "key", file)
        refused(file, content[:-60] + bytes([content[-60] ^ 1]) + content[-59:])
        refused(file, content[:-60])
        refused(file, plain)
        refused(file, tool("age", "-r", public, stdin=plain[:-64] + b"0" * 32 + plain[-32:]))
    refused(copy, foreign.read_bytes())
    refused(backup / "a/cluster.age", (backup / "b/cluster.age").read_bytes())
    for old, new in ("a", "c"), ("b", "a"):
        (backup / old).rename(backup / new)
    assert 'all/a has the backup of "b"' in dqlite("backup", "verify", "all", KEY, code=1)


def test_a_missing_or_wrong_key_and_a_mixture_change_nothing(backup, servers, dqlite, work):
    dqlite("backup", *servers, "--all", "plain")
    before = {file: file.read_bytes() for file in work.glob("[ap]*/**/*") if file.is_file()}
    for place, key, text in [
        ("all", [], "all is encrypted: name its key with --encryption-key"),
        ("all", ["--encryption-key=other"], "all/databases.age: it is encrypted with another key than other"),
        ("plain", [KEY], "plain is not encrypted"),
    ]:
        assert text in dqlite("backup", *servers, "--all", place, *key, code=1)
        assert text in dqlite("backup", "list", place, *key, code=1)
        assert text in dqlite("restore", *servers, "--all", "--from-backup", place, "--at=now", *key, code=1)
    assert before == {file: file.read_bytes() for file in work.glob("[ap]*/**/*") if file.is_file()}
    (plain,) = work.glob("plain/a/copy-*")
    shutil.copy(plain, backup / "a")
    assert f"{plain.name} is a plain file" in dqlite("backup", "list", "all", KEY, code=1)
    tool("age", "-e", "-i", work / "key", "-o", f"{plain}.age", plain)
    dqlite("backup", "verify", "plain")
    for file in work.glob("plain/a/*.lz4"):
        file.unlink()
    assert f"{plain.name}.age is an encrypted file" in dqlite("backup", "list", "plain", code=1)


def test_keys_as_people_save_them(backup, dqlite, work):
    key, other = (work / "key").read_text(), (work / "other").read_text()
    secret = key.split()[-1]
    crlf = key.replace("\n", "\r\n")
    for content in crlf.encode("utf-8-sig"), crlf.encode("utf-16"), f"  {secret} ".encode(), (other + key).encode():
        (work / "saved").write_bytes(content)
        dqlite("backup", "list", "all", "--encryption-key=saved")
    for content, text in [
        (tool("age-keygen", "-y", work / "key"), "public key"),
        (tool("age", "-e", "-i", work / "other", work / "key"), "passphrase"),
        (tool("age", "-a", "-e", "-i", work / "other", work / "key"), "passphrase"),
        (b"ssh-ed25519 AAAA me@host\n", "SSH"),
        (secret[:-1].encode(), "wrong or missing character"),
        (b"# nothing\n", "0 identities"),
    ]:
        (work / "saved").write_bytes(content)
        refusal = dqlite("backup", "list", "all", "--encryption-key=saved", code=1)
        assert text in refusal and secret[20:40] not in refusal
    assert secret not in dqlite("backup", "list", "all", "--encryption-key", secret, code=1)


def test_the_key_is_changed(backup, servers, dqlite, work):
    (work / "both").write_text((work / "key").read_text() + (work / "other").read_text())
    dqlite("backup", *servers, "--all", "all", "--encryption-key=both", "--copy-every=1ms")
    dqlite("backup", "verify", "all", KEY)
    assert "another key than other" in dqlite("backup", "verify", "all", "--encryption-key=other", code=1)
    dqlite("backup", *servers, "--all", "all", "--encryption-key=both", "--keep=1ms")
    dqlite("backup", "verify", "all", "--encryption-key=other")


@pytest.mark.smoke
def test_a_single_copy(servers, dqlite, run, stage, work):
    """The manual's commands encrypt one copy, and a restore of that copy needs the right key."""
    dqlite("database", "copy", *servers, "a", "shop")
    settings = {"DQLITE_SERVERS": servers[1], "PATH": f"{stage.program.parent}:{os.environ['PATH']}"}
    run("sh", "-euc", blocks("Encryption", "docs/guide/backup-s3.md")["sh"], cwd=work, env=settings)
    assert values(work / "shop.db") == ["top secret a"]
    restore = "restore", *servers, "--to-database=new", "--from-file"
    key = "--encryption-key=backup-key.txt"
    assert "shop.db.age is encrypted" in dqlite(*restore, "shop.db.age", code=1)
    assert "another key" in dqlite(*restore, "shop.db.age", KEY, code=1)
    assert "not encrypted" in dqlite(*restore, "shop.db", key, code=1)
    (work / "cut.age").write_bytes((work / "shop.db.age").read_bytes()[:-1])
    assert "cut off" in dqlite(*restore, "cut.age", key, code=1)
    assert json.loads(dqlite(*restore, "shop.db.age", key, "--json"))["file"] == "shop.db.age"
    assert dqlite(*servers, "new", "SELECT v FROM t") == "top secret a\n"


def test_commands_say_whether_a_backup_is_encrypted(servers, dqlite):
    for place, key, words in ("secret", [KEY], " encrypted"), ("plain", [], " not encrypted"):
        assert f" is{words}" in dqlite("backup", *servers, "--all", place, *key)
        assert f"MB,{words}" in dqlite("backup", *servers, "a", "a.db", *key)
        for verb in "list", "verify":
            assert f",{words}," in dqlite("backup", verb, place, *key)
            assert json.loads(dqlite("backup", verb, place, *key, "--json"))["encrypted"] == bool(key)


def test_a_copy_replaces_only_a_copy_and_never_has_plain_data_under_the_name_of_an_encrypted_file(
    backup, servers, dqlite, work
):
    (work / "link").symlink_to("a.age")
    for name in "a.age", "a.AGE", "link":
        for command in (
            ["backup", *servers, "a", name],
            ["backup", *servers, "--all", name],
            ["restore", "--from-backup=all/a", "--at=now", "--to-file", name, "--yes", KEY],
        ):
            assert "would not be encrypted" in dqlite(*command, code=1)
    assert not list(work.glob("a.*"))
    for content in "a key\n", "SQLite format 2\0 and more":
        (work / "other").write_text(content)
        for key in [], [KEY]:
            assert "neither a SQLite file nor" in dqlite("backup", *servers, "a", "other", *key, code=1)
        assert (work / "other").read_text() == content
    (work / "other").write_text("")
    for key in [], [], [KEY], [KEY]:
        dqlite("backup", *servers, "a", "other", *key)


def test_files_of_another_backup_with_the_same_key_are_named(backup, servers, dqlite, work):
    dqlite(*servers, "a", "DELETE FROM t")
    dqlite("backup", *servers, "--all", "twin", KEY)
    dqlite(*servers, "a", "INSERT INTO t VALUES ('of the twin')")
    dqlite("backup", *servers, "--all", "twin", KEY)
    restore = "restore", *servers, "--all", "--from-backup=all", "--at=now", "--yes", KEY
    for pattern in "a/copy-*", "a/changes-*", "a/database.age", "a/cluster.age", "databases.age", ".progress":
        foreign = max((work / "twin").glob(pattern))
        own = backup / foreign.relative_to(work / "twin")
        original = own.read_bytes() if own.exists() else None
        shutil.copy(foreign, own)
        refusal = dqlite("backup", "verify", "all", KEY, code=1)
        assert own.name in refusal and "of another backup" in refusal
        if pattern == "a/copy-*":
            assert own.name in dqlite(*restore, code=1)
        own.write_bytes(original) if original else own.unlink()
    # The files that are left tell which backup it is.
    for file in [*backup.glob("**/database*"), *backup.glob("*/cluster.age"), backup / ".progress"]:
        file.unlink()
    dqlite("backup", *servers, "--all", "all", KEY)
    dqlite("backup", "verify", "all", KEY)
    shutil.copy(max(work.glob("twin/a/copy-*")), backup / "a")
    assert "of another backup" in dqlite("backup", "verify", "all/a", KEY, code=1)


def test_plain_data_has_no_name_in_tmpdir(servers, dqlite, run, stage, work):
    temporary = work / "temporary"
    temporary.mkdir()
    (work / "kill.c").write_text(KILL_AT_FIRST_READ)
    run("cc", "-shared", "-fPIC", "-o", work / "kill.so", work / "kill.c")
    settings = {"TMPDIR": temporary, "LD_PRELOAD": work / "kill.so"}
    dqlite("backup", *servers, "--all", "all", KEY)
    dqlite("backup", *servers, "a", "a.age", KEY)
    for command in [
        ["backup", *servers, *DUMP, "a", "new.age"],
        ["backup", *servers, *DUMP, "a", "--continuous", "new"],
        ["backup", "verify", "all"],
        ["restore", *servers, "--from-file=a.age", "--to-database=c"],
        ["restore", *servers, "--from-backup=all/a", "--at=now", "--to-database=c"],
        ["restore", *servers, "--from-backup=all", "--at=now", "--all", "--yes"],
    ]:
        process = run.start(stage.program, *command, KEY, cwd=work, env=settings)
        assert wait_for("its end", process.poll) == -signal.SIGKILL, command
        assert not [file for file in temporary.rglob("*") if file.is_file() and file.stat().st_size], command


# A program gets SIGKILL when it has written a page of the cluster's size with the word "secret".
KILL_AT_FIRST_SECRET = r"""
#define _GNU_SOURCE
#include <signal.h>
#include <string.h>
#include <sys/uio.h>

ssize_t pwrite64(int file, const void *bytes, size_t size, off64_t offset) {
    ssize_t count = pwritev(file, &(struct iovec){(void *)bytes, size}, 1, offset);
    if (size == 4096 && memmem(bytes, size, "secret", 6)) raise(SIGKILL);
    return count;
}
"""


@pytest.mark.parametrize("setting", ["page_size = 1024", "journal_mode = WAL"])
def test_a_killed_restore_leaves_no_copy_of_its_file_in_tmpdir(servers, run, stage, work, setting):
    temporary = work / "temporary"
    temporary.mkdir()
    (work / "kill.c").write_text(KILL_AT_FIRST_SECRET)
    run("cc", "-shared", "-fPIC", "-o", work / "kill.so", work / "kill.c")
    with closing(sqlite3.connect(work / "app.db")) as db:
        db.executescript(f"PRAGMA {setting}; CREATE TABLE t AS SELECT 'secret' AS v")
        restore = ["restore", *servers, "--from-file=app.db", "--to-database=c"]
        settings = {"TMPDIR": temporary, "LD_PRELOAD": work / "kill.so"}
        process = run.start(stage.program, *restore, cwd=work, env=settings)
        assert process.wait(PATIENCE_S) == -signal.SIGKILL
    assert not [file for file in temporary.rglob("*") if file.is_file() and b"secret" in file.read_bytes()]
