"""pack.py PREFIX VERSION FOLDER: packs an installation into an archive and a wheel in FOLDER.

It refuses files that the oldest supported system cannot load. The tag of the wheel names the glibc that the
files really need, so that pip refuses the wheel on an older system.
"""

import base64
import gzip
import hashlib
import os
import platform
import re
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

Version = tuple[int, ...]

# That of Ubuntu 22.04.
GLIBC_MAX = (2, 35)
# The oldest tag that is used, and the newest symbols of libgcc that its systems have.
GLIBC_MIN = (2, 28)
LIBGCC_MAX = (7, 0, 0)
# The parts of glibc, and libgcc.
SYSTEM_LIBRARY = re.compile(r"(lib(c|m|dl|pthread|rt|util|gcc_s)|ld-linux[\w-]*|ld64)\.so\.\d+")
METADATA = """\
Metadata-Version: 2.1
Name: dqlite
Version: {version}
Summary: Replicated SQLite: the program dqlite, its SQLite extension and its preloaded library
License: Apache-2.0
"""
WHEEL = """\
Wheel-Version: 1.0
Generator: dqlite {version}
Root-Is-Purelib: false
Tag: {tag}
"""


def needed_glibc(file: Path) -> Version:
    """Returns the oldest glibc that can load a file. Exits if a supported system lacks what it needs."""
    command = ["readelf", "--dynamic", "--version-info", "--wide", str(file)]
    report = subprocess.check_output(command, env=os.environ | {"LC_ALL": "C"}, text=True)
    libraries = re.findall(r"\(NEEDED\).*\[(.*)\]", report)
    missing = [library for library in libraries if not SYSTEM_LIBRARY.fullmatch(library)]
    needed: Version = GLIBC_MIN
    for name in re.findall(r"Name: (\S+) +Flags:", report):
        parts = re.fullmatch(r"(GLIBC|GCC)_([\d.]+)", name)
        version = tuple(map(int, parts[2].split("."))) if parts else ()
        if not parts or version > (GLIBC_MAX if parts[1] == "GLIBC" else LIBGCC_MAX):
            missing.append(name)
        elif parts[1] == "GLIBC":
            needed = max(needed, version)
    if missing:
        sys.exit(
            f"portable: {file.name} needs {', '.join(missing)}, which a bare Ubuntu 22.04 lacks. "
            "Build on that system or on Debian 12."
        )
    return needed


def write_archive(path: Path, top: str, files: dict[str, Path]) -> None:
    """Writes no entries for directories, so that unpacking into /usr/local leaves their modes as they are."""
    with (
        gzip.GzipFile(path, "w", compresslevel=6, mtime=0) as packed,
        tarfile.open(fileobj=packed, mode="w") as archive,
    ):
        for name, file in files.items():
            entry = tarfile.TarInfo(f"{top}/{name}")
            entry.size = file.stat().st_size
            entry.mtime = int(os.environ.get("SOURCE_DATE_EPOCH") or file.stat().st_mtime)
            entry.mode = 0o755 if name.startswith("bin/") else 0o644
            with file.open("rb") as content:
                archive.addfile(entry, content)


def write_wheel(path: Path, version: str, tag: str, files: dict[str, Path]) -> None:
    """pip unpacks `data` into the prefix of an environment.

    The program is there too, and not in `scripts`, so that it finds its libraries also if an installer only
    makes symbolic links to an unpacked wheel.
    """
    data = f"dqlite-{version}.data/data"
    information = f"dqlite-{version}.dist-info"
    contents = {f"{data}/{name}": file.read_bytes() for name, file in files.items()}
    contents[f"{information}/METADATA"] = METADATA.format(version=version).encode()
    contents[f"{information}/WHEEL"] = WHEEL.format(version=version, tag=tag).encode()
    record = ""
    for name, content in contents.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
        record += f"{name},sha256={digest},{len(content)}\n"
    contents[f"{information}/RECORD"] = f"{record}{information}/RECORD,,\n".encode()
    with zipfile.ZipFile(path, "w") as wheel:
        for name, content in contents.items():
            entry = zipfile.ZipInfo(name)
            entry.external_attr = (0o100755 if name.startswith(f"{data}/bin/") else 0o100644) << 16
            wheel.writestr(entry, content, zipfile.ZIP_DEFLATED)


def pack(prefix: Path, version: str, folder: Path) -> None:
    files = {str(file.relative_to(prefix)): file for file in sorted(prefix.rglob("*")) if file.is_file()}
    glibc = max(needed_glibc(file) for name, file in files.items() if not name.startswith("share/"))
    tag = f"py3-none-manylinux_{glibc[0]}_{glibc[1]}_{platform.machine()}"
    top = f"dqlite-{version}-linux-{platform.machine()}"
    archive = folder / f"{top}.tar.gz"
    wheel = folder / f"dqlite-{version}-{tag}.whl"
    write_archive(archive, top, files)
    write_wheel(wheel, version, tag, files)
    print(archive, wheel, sep="\n")


if __name__ == "__main__":
    pack(Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]))
