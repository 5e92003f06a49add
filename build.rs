//! Refuses a SQLite that is too old before anything is compiled, gives the shared library its name, and
//! computes the id of the build.
//!
//! With `-z defs` a missing SQLite symbol is an error at build time, and not when a program starts.
//! `-z nodelete` keeps the library loaded, because its threads may outlive `dlclose`. There is no version
//! script: the symbols of the C library have no versions, and rustc exports only the functions marked for it.
//!
//! `Cargo.toml` accepts a range of `libsqlite3-sys`, and `src/sqlite/ffi.rs` declares what the older ones
//! lack. `Cargo.lock` has 0.38, whose bindings need only SQLite 3.34. Those of later versions need 3.45, but
//! the build does not fail with an older SQLite. Versions 0.38 and 0.39 need their default features.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

/// Sources of the product. The crate alone has only some of them.
const SOURCES: &[&str] =
    &["Cargo.lock", "src", "protocol/src", "client/src", "extension", "mount/src", "cli/src"];

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-env=DQLITE_BUILD_ID={:08x}", build_id());
    #[cfg(all(feature = "node", not(feature = "bundled-sqlite")))]
    require_system_sqlite();
    if env::var("CARGO_CFG_TARGET_OS").as_deref() == Ok("linux") {
        for argument in ["-soname,libdqlite.so.0", "-z,defs", "-z,nodelete"] {
            // Not rustc-cdylib-link-arg, which cargo also applies to the libraries of dependent crates.
            println!("cargo:rustc-link-arg=-Wl,{argument}");
        }
    }
}

/// Returns a hash of the sources, which is the same for all machines and needs no git. Debug builds have 0,
/// so that a change of the program does not compile the node again.
fn build_id() -> u32 {
    const FNV_OFFSET: u32 = 0x811c_9dc5;
    const FNV_PRIME: u32 = 0x0100_0193;
    if env::var("PROFILE").as_deref() != Ok("release") {
        return 0;
    }
    let files = SOURCES.iter().flat_map(|source| source_files(Path::new(source)));
    let bytes = files.flat_map(|file| {
        println!("cargo:rerun-if-changed={}", file.display());
        fs::read(file).unwrap_or_default()
    });
    bytes.fold(FNV_OFFSET, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(FNV_PRIME))
}

/// Returns the files at or below a path in the order of their names, without those of tests and editors.
fn source_files(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else {
        let name = path.to_string_lossy();
        let is_source = name.ends_with(".lock") || name.ends_with(".rs") && !name.ends_with("_test.rs");
        return if is_source && path.is_file() { vec![path.into()] } else { Vec::new() };
    };
    let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths.iter().flat_map(|path| source_files(path)).collect()
}

/// Searches SQLite only; `libsqlite3-sys` emits the link lines.
#[cfg(all(feature = "node", not(feature = "bundled-sqlite")))]
fn require_system_sqlite() {
    /// `sqlite3_txn_state` appeared in this release.
    const SQLITE_VERSION_MIN: &str = "3.34";
    // Another crate of the host has asked `libsqlite3-sys` for its private copy, which is new enough.
    if env::var_os("DEP_SQLITE3_LIB_DIR").is_some() {
        return;
    }
    let probe = pkg_config::Config::new()
        .atleast_version(SQLITE_VERSION_MIN)
        .cargo_metadata(false)
        .env_metadata(true)
        .probe("sqlite3");
    // With SQLITE3_NO_PKG_CONFIG the host brings its own SQLite, whose version is checked at run time.
    if let Err(pkg_config::Error::EnvNoPkgConfig(_)) = probe {
        return;
    }
    if let Err(error) = probe {
        eprintln!(
            "dqlite needs SQLite {SQLITE_VERSION_MIN} or newer with its header, found by pkg-config.\n\
             On Debian or Ubuntu: apt-get install libsqlite3-dev pkg-config (or run `make deps`).\n\
             For a private copy of SQLite instead: --features bundled-sqlite.\n\
             pkg-config said: {error}"
        );
        std::process::exit(1);
    }
}
