"""The crate as others get it: beside their crates, with other features, and from a registry.

The builds are not optimised, and share the folders below build/crate.
"""

import re
import shutil
import tarfile
import tomllib

import pytest

from harness import BUILD, ROOT
from harness.builds import LEAN, UNOPTIMISED

pytestmark = [pytest.mark.long, pytest.mark.busy, pytest.mark.compiles, pytest.mark.xdist_group("crate")]
MANIFEST = tomllib.loads((ROOT / "Cargo.toml").read_text())
CURRENT = LEAN | {"CARGO_TARGET_DIR": BUILD / "crate/current"}
DQLITE = f'dqlite = {{ path = "{ROOT}" }}'
TOKIO = 'tokio = { version = "1", features = ["macros", "rt-multi-thread"] }'
NEIGHBOURS = {f"rusqlite-0.{minor}": f'rusqlite = "0.{minor}"' for minor in range(32, 42)} | {
    f"sqlx-{version}-{database}": f'sqlx = {{ version = "{version}", features = ["{database}"] }}'
    for version in ("=0.8.0", "0.8", "0.9")
    for database in ("postgres", "sqlite")
}


class Host:
    """A new crate with the program host/main.rs."""

    def __init__(self, run, work, address):
        self.run, self.work, self.address = run, work, address
        (work / "src").mkdir()
        shutil.copy(ROOT / "tests/system/packages/host/main.rs", work / "src")

    def depend(self, *lines, env=CURRENT):
        """Writes the manifest and a new lock file. Returns the versions in it, by the names of the crates."""
        head = ["[workspace]", "[package]", 'name = "host"', 'edition = "2024"', "[dependencies]"]
        (self.work / "Cargo.toml").write_text("\n".join([*head, *lines, ""]))
        self.cargo("generate-lockfile", env=env)
        locked = tomllib.loads((self.work / "Cargo.lock").read_text())
        return {package["name"]: package["version"] for package in locked["package"]}

    def cargo(self, *arguments, env=CURRENT):
        return self.run("cargo", *arguments, cwd=self.work, env=env)

    def works(self, *options, env=CURRENT):
        """Runs the program, and returns the version of its SQLite."""
        output = self.cargo("run", *options, self.address, env=env)
        assert re.findall(r"(?m)^run (\d)", output) == ["1", "2"]
        return output.split()[-1]


@pytest.fixture
def host(run, work, free_address):
    return Host(run, work, free_address())


@pytest.mark.parametrize("neighbour", NEIGHBOURS.values(), ids=NEIGHBOURS)
def test_resolves_beside(host, neighbour):
    """Adding our crate does not change the release that cargo chooses for another dependency."""
    name = neighbour.split()[0]
    # The resolver could also get there with an older release of the neighbour.
    assert host.depend(neighbour)[name] == host.depend(neighbour, DQLITE)[name]


@pytest.mark.parametrize("version", ["0.30", "0.35"])
def test_compiles_with_libsqlite3_sys(host, version):
    """One of each set of bindings that the ends of the range and Cargo.lock do not have."""
    host.depend(DQLITE, TOKIO, f'libsqlite3-sys = "{version}"')
    host.cargo("check")


@pytest.mark.parametrize("end", ["lowest", "highest"])
def test_works_with_libsqlite3_sys(run, host, work, end):
    """The crate is a shared library, too, which must not get the SONAME of ours."""
    lowest, above = re.findall(r"0\.(\d+)", MANIFEST["workspace"]["dependencies"]["libsqlite3-sys"])
    minor = lowest if end == "lowest" else int(above) - 1
    (work / "src/lib.rs").write_text("pub use dqlite::Node;\n")
    host.depend(DQLITE, TOKIO, f'libsqlite3-sys = "0.{minor}"', "[lib]", 'crate-type = ["cdylib"]')
    host.cargo("build")
    assert "libdqlite" not in run("readelf", "--dynamic", CURRENT["CARGO_TARGET_DIR"] / "debug/libhost.so")
    assert host.works() == run("pkg-config", "--modversion", "sqlite3").strip()


def test_works_with_the_bundled_sqlite_of_rusqlite(host, work):
    """The system then needs no SQLite."""
    host.depend(DQLITE, TOKIO, 'rusqlite = { version = "0.32", features = ["bundled"], optional = true }')
    assert host.works("--features=rusqlite", env=CURRENT | {"PKG_CONFIG_LIBDIR": work}) == "3.46.0"


@pytest.mark.parametrize("features", ["client", "bundled-sqlite chrono jiff serde_json time tls uuid"])
def test_compiles_as_a_dependency(host, features):
    host.depend(f'dqlite = {{ path = "{ROOT}", default-features = false, features = {features.split()} }}')
    host.cargo("check", "--package=dqlite")


def test_the_libraries_build_alone(run, work, free_address):
    """As a packager does it, with Cargo.lock."""
    make = ["make", "CARGO=cargo --locked", f"PREFIX={work}", "LIBRARIES_ONLY=1"]
    env = CURRENT | UNOPTIMISED
    # Only the compiler's warnings count: cargo also warns of links that other tests have below build.
    assert not re.search(r"generated \d+ warning", run(*make, env=env))
    run(*make, "install-strip", env=env)
    assert (work / "lib/dqlite/vfs.so").exists() and not (work / "bin").exists()
    flags = run("pkg-config", "--cflags", "--libs", work / "lib/pkgconfig/dqlite.pc").split()
    run("cc", "-o", work / "host", "examples/c/host.c", *flags, f"-Wl,-rpath,{work}/lib")
    (work / "script.sql").write_text("SELECT 6 * 7\n")
    with open(work / "script.sql") as script:
        assert run(work / "host", free_address(), work / "data", stdin=script).split() == ["ready", "42"]


def test_cargo_package(run):
    """cargo builds each crate from its archive."""
    crates = ["dqlite-protocol", "dqlite-client", "dqlite", "dqlite-mount", "dqlite-cli"]
    packages = [f"--package={crate}" for crate in crates]
    run("cargo", "package", "--locked", "--allow-dirty", *packages, env=CURRENT)
    for crate in crates:
        name = f"{crate}-{MANIFEST['workspace']['package']['version']}"
        path = CURRENT["CARGO_TARGET_DIR"] / f"package/{name}.crate"
        assert path.stat().st_size < 10 << 20, "the limit of the registry"
        with tarfile.open(path) as archive:
            assert {f"{name}/LICENSE", f"{name}/README.md"} <= set(archive.getnames())
            package = tomllib.load(archive.extractfile(f"{name}/Cargo.toml"))["package"]
        assert {"categories", "description", "keywords", "license", "readme", "rust-version"} <= set(package)
