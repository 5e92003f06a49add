"""A clock that a test can set, files that a process cannot open, and a bucket that follows that clock."""

import hashlib
import os
import struct
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

from harness.processes import Runner

LIBRARY = r"""
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static volatile struct { long shift_s; long error; char refused[240]; } *machine;

__attribute__((constructor)) static void begin(void) {
    int file = syscall(SYS_openat, AT_FDCWD, getenv("MACHINE_FILE"), O_RDONLY);
    machine = mmap(0, sizeof *machine, PROT_READ, MAP_SHARED, file, 0);
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (clock == CLOCK_REALTIME && machine) now->tv_sec += machine->shift_s;
    return result;
}

int open64(const char *path, int flags, ...) {
    if (machine && machine->error && strstr(path, (const char *)machine->refused)) {
        errno = machine->error;
        return -1;
    }
    __builtin_va_list rest;
    __builtin_va_start(rest, flags);
    int mode = __builtin_va_arg(rest, int);
    __builtin_va_end(rest);
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
"""


class Machine:
    """The clock and the disk of the processes that get `env`. Both can be changed while those processes run."""

    def __init__(self, run: Runner, work: Path, name: str) -> None:
        library = work / "machine.so"
        if not library.exists():
            (work / "machine.c").write_text(LIBRARY)
            run("cc", "-shared", "-fPIC", "-o", library, work / "machine.c")
        self.file = work / f"{name}.machine"
        self.file.write_bytes(bytes(256))
        self.env = {"LD_PRELOAD": str(library), "MACHINE_FILE": str(self.file)}
        # A command that runs another one on this machine.
        self.enter = ["env", *(f"{name}={value}" for name, value in self.env.items())]

    def _write(self, offset: int, content: bytes) -> None:
        with self.file.open("r+b") as file:
            os.pwrite(file.fileno(), content, offset)

    def set_clock(self, shift_s: int) -> None:
        """Makes the clock this many seconds later than the real one."""
        self._write(0, struct.pack("q", shift_s))

    def refuse(self, part: str, error: int) -> None:
        """Makes opening fail with `error` for each path that contains `part`. The error 0 ends that."""
        self._write(8, struct.pack("q240s", error, part.encode()))


class Bucket:
    """A mock of S3 with the bucket `b`. Unlike a real server, it accepts requests from a wrong clock."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self.objects: dict[str, bytes] = {}
        self.written: dict[str, float] = {}
        # Is called for each download. It returns the code of an error with the status 403, or None.
        self.refusal: Callable[[str], str | None] = lambda _key: None
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), type("Handler", (Request,), {"bucket": self}))
        self.env = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.server.server_port}",
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_EC2_METADATA_DISABLED": "true",
            "no_proxy": "*",
        }
        threading.Thread(target=self.server.serve_forever, args=[0.05], daemon=True).start()

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()

    def listing(self, prefix: str, after: str) -> str:
        objects = dict(self.objects)
        names = [key.removeprefix(prefix) for key in objects if key.startswith(prefix)]
        body = ""
        for key in sorted({prefix + "".join(name.partition("/")[:2]) for name in names}):
            if key.endswith("/"):
                body += f"<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>"
            elif key > after:
                written = datetime.fromtimestamp(self.written.get(key, time.time()), UTC).isoformat()
                body += f"<Contents><Key>{key}</Key><Size>{len(objects[key])}</Size>"
                body += f"<LastModified>{written}</LastModified></Contents>"
        return f"<ListBucketResult>{body}</ListBucketResult>"


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    bucket: Bucket

    def log_message(self, *_: object) -> None:
        pass

    def answer(self, status: int, body: bytes = b"", tag: str = "") -> None:
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.send_header("etag", tag)
        self.end_headers()
        self.wfile.write(body)

    def refuse(self, status: int, code: str) -> None:
        self.answer(status, f"<Error><Code>{code}</Code></Error>".encode())

    def key(self) -> str:
        return unquote(urlsplit(self.path).path).removeprefix("/b/")

    def do_GET(self) -> None:
        query = dict(parse_qsl(urlsplit(self.path).query))
        content = self.bucket.objects.get(self.key())
        if not self.key():
            self.answer(
                200, self.bucket.listing(query.get("prefix", ""), query.get("start-after", "")).encode()
            )
        elif content is None:
            self.refuse(404, "NoSuchKey")
        elif code := self.bucket.refusal(self.key()):
            self.refuse(403, code)
        else:
            self.answer(200, content, tag_of(content))

    def do_PUT(self) -> None:
        content = self.rfile.read(int(self.headers["content-length"]))
        # A process that exits during an upload stores nothing.
        if len(content) < int(self.headers["content-length"]):
            return
        old = self.bucket.objects.get(self.key())
        is_unwanted = "if-none-match" in self.headers and old is not None
        if is_unwanted or self.headers.get("if-match") not in {None, tag_of(old or b"")}:
            self.refuse(412, "PreconditionFailed")
            return
        self.bucket.written[self.key()] = self.bucket.now()
        self.bucket.objects[self.key()] = content
        self.answer(200, tag=tag_of(content))

    def do_DELETE(self) -> None:
        self.bucket.objects.pop(self.key(), None)
        self.answer(204)


def tag_of(content: bytes) -> str:
    return f'"{hashlib.sha256(content).hexdigest()}"'
