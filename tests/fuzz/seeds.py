"""seeds.py DIRECTORY: makes the first inputs of each fuzz target, a directory each, from the recordings and data
directories of tests/conformance."""

import glob
import hashlib
import io
import json
import os
import random
import sqlite3
import ssl
import struct
import subprocess
import sys
import tarfile
import tempfile

# Larger inputs are slow, and have nothing that smaller ones do not have.
SIZE_MAX = 64 << 10
CONFORMANCE = os.path.join(os.path.dirname(__file__), "..", "conformance")
SERVERS = [
    "- {Address: 10.0.0.1:9001, ID: 1, Role: 0}\n- {Address: 10.0.0.2:9001, ID: 2, Role: 1}\n",
    "- Address: 127.0.0.1:9001\n  ID: 3297041220608546238\n  Role: 0\n- Address: '@name'\n  ID: 2\n  Role: 2\n",
    'Address: "10.0.0.1:9001"\nID: 1\nRole: 0\n',
    "v1\n10.0.0.1:9001\n1\n",
    "v1\n10.0.0.1:9001\n1\nvoter\n10.0.0.2:9001\n2\nstandby\n",
]


def write(target, content):
    if 0 < len(content) <= SIZE_MAX:
        directory = os.path.join(sys.argv[1], target)
        os.makedirs(directory, exist_ok=True)
        with open(os.path.join(directory, hashlib.sha1(content).hexdigest()), "wb") as file:
            file.write(content)


def load(path):
    with open(path, encoding="utf-8") as file:
        return json.load(file)


def data_directory(archive):
    """Returns the files of a data directory in the form that files.rs reads. Zeros at the end of open segments say
    nothing."""
    tar = subprocess.run(["zstd", "-dcq", archive], check=True, stdout=subprocess.PIPE).stdout
    packed = b""
    with tarfile.open(fileobj=io.BytesIO(tar)) as files:
        for member in filter(tarfile.TarInfo.isfile, files):
            name, content = os.path.basename(member.name).encode(), files.extractfile(member).read()
            if name.startswith(b"open-"):
                content = content.rstrip(b"\0") + bytes(16)
            packed += bytes([len(name)]) + name + struct.pack("<I", len(content)) + content
    return packed


def client_hello(versions):
    """Returns the first message of a client that encrypts."""
    context, sent = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
    context.minimum_version, context.maximum_version = versions
    try:
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname="dqlite").do_handshake()
    except ssl.SSLWantReadError:
        return sent.read()


for versions in [(ssl.TLSVersion.TLSv1_2, version) for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3)]:
    write("handshake", client_hello(versions))
    # A record of the type alert behind it.
    write("handshake", client_hello(versions) + bytes([21, 3, 3, 0, 2, 1, 0]))
for path in glob.glob(f"{CONFORMANCE}/wire/*.json"):
    recorded = load(path)
    for target in "requests", "conversation":
        write(target, bytes.fromhex(recorded.get("sent_hex") or ""))
    write("responses", bytes.fromhex(recorded.get("received_hex") or ""))
# No recording has OPTIONS: OPEN, OPTIONS, and QUERY_SQL with a text that has a NUL. Then OPTIONS and STATE as responses.
options = struct.pack("<Q IBxH 8sQ8s IBxH QQq", 1, 3, 3, 0, b"app", 0, b"", 3, 16, 0, 0x6F7074696F6E7300, 3, 7)
options += struct.pack("<IBxH Q16s BB6xQ8s", 6, 9, 0, 0, b"SELECT ?", 1, 12, 3, b"a\0b")
for target in "requests", "conversation":
    write(target, options)
write("responses", struct.pack("<IBxH Q IBxH qQQ", 1, 129, 0, 3, 3, 130, 0, 7, 1, 1))
# No recording has a page client either: each request, each response, and files as commits.
held = struct.pack("<QQ", 3, 7)
for name, fields in [
    (b"version", held + bytes(8)),
    (b"watch", held),
    (b"readpage", held + struct.pack("<II", 1, 64)),
    (b"lockpage", held + struct.pack("<Q", 1000)),
    (b"unlock", b""),
    (b"commit", held + struct.pack("<QIII4x", 9, 2, 1, 2) + bytes(4096)),
]:
    body = name.ljust(8, b"\0")[::-1] + b"app".ljust(8, b"\0") + fields
    for target in "requests", "conversation":
        write(target, struct.pack("<Q IBxH", 1, len(body) // 8, 16, 0) + body)
for kind, body in [
    (131, held + struct.pack("<QQIIII", 6, 0, 2, 2, 1, 2)),
    (132, struct.pack("<Q", 1) + bytes(4096)),
    (133, held + struct.pack("<Q", 1)),
]:
    write("responses", struct.pack("<IBxH", len(body) // 8, kind, 0) + body)
for encoding, views, length in ("UTF-8", 1, 1), ("UTF-8", 3, 2000), ("UTF-16le", 1, 3000):
    with tempfile.NamedTemporaryFile() as file:
        script = "".join(f"CREATE VIEW v{n} AS SELECT '{'x' * length}';" for n in range(views))
        sqlite3.connect(file.name).executescript(f"PRAGMA encoding = '{encoding}'; {script}")
        images = file.read()
    count = len(images) // 4096
    write("pages", bytes([count, count, *range(1, count + 1)]) + images)
for path in glob.glob(f"{CONFORMANCE}/raft-rpc/*.json"):
    for message in load(path).get("messages", []):
        write("messages", bytes.fromhex(message.get("hex") or ""))
for path in glob.glob(f"{CONFORMANCE}/datadir/*/data.tar.zst"):
    files = data_directory(path)
    # The first byte says whether checksums are corrected, and whether the directory is repaired.
    for options in range(4):
        write("data-directory", bytes([options]) + files)
for text in SERVERS:
    write("server-lists", text.encode())
numbers = random.Random(1)
for _ in range(50):
    write("databases", numbers.randbytes(400))
