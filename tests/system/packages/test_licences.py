"""The licences that the packages carry."""

import json
import re
import subprocess
import sys

import pytest

from harness import CARGO

SHIPPED = ["dqlite", "dqlite-cli", "dqlite-preload", "dqlite-vfs"]
# A sentence from the terms of each: Apache, MIT, BSD, ISC, Unicode and zlib.
TERMS = (
    "Grant of Copyright License|Permission is hereby granted|Redistribution and use in source"
    "|Permission to use, copy, modify|Permission is granted to anyone to use this software"
)


def cargo(*arguments):
    return subprocess.check_output([*CARGO, *arguments, "--locked"], text=True)


def licences(metadata):
    command = [sys.executable, "debian/crate-licences.py"]
    return subprocess.run(command, input=json.dumps(metadata), capture_output=True, text=True, check=False)


@pytest.fixture
def metadata(run):
    host = run("rustc", "--print", "host-tuple").strip()
    return json.loads(cargo("metadata", "--format-version=1", f"--filter-platform={host}"))


@pytest.mark.compiles
def test_every_linked_crate_has_the_terms_of_its_licence(metadata):
    sections = licences(metadata).stdout.split(f"\n{'=' * 80}\n")
    texts = {section.partition(":")[0]: " ".join(section.split()) for section in sections}
    tree = cargo("tree", "--edges=normal,no-proc-macro", "--prefix=none", *(f"-p{name}" for name in SHIPPED))
    # Our own crates have a path after their version.
    linked = {f"{name} {version}" for name, version in re.findall(r"(?m)^(\S+) v(\S+)$", tree)}
    assert any(crate.startswith("age ") for crate in linked)
    assert [crate for crate in sorted(linked) if not re.search(TERMS, texts.get(crate, ""))] == []


@pytest.mark.compiles
@pytest.mark.parametrize("licence", ["ISC", "MIT AND ISC", None])
def test_a_crate_without_any_text_stops_the_build(metadata, work, licence):
    (work / "empty").mkdir()
    (package,) = [package for package in metadata["packages"] if package["name"] == "tokio"]
    package.update(license=licence, manifest_path=str(work / "empty/Cargo.toml"))
    done = licences(metadata)
    assert done.returncode == 1 and "tokio has no text of its licence" in done.stderr
