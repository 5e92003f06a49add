//! Build script: checks the system's SQLite, sets the linker options of the shared library, and computes a
//! build id.
//!
//! * **SQLite.** The library links the system's SQLite, which must be release 3.34 or newer. The script
//!   checks that with pkg-config before anything is compiled, so that a missing or old SQLite gives a clear
//!   message instead of a linker error. The library must share one copy of SQLite with the application that
//!   embeds it, because each copy has its own locks, VFSes and settings. The feature `bundled-sqlite`
//!   compiles a private copy instead. That feature is meant for self-contained programs, and never for
//!   Debian's packages.
//! * **Linker options.** The library replaces that of C dqlite, Canonical's original C implementation, so it
//!   gets the same SONAME, `libdqlite.so.0`. With `-z defs`, a missing SQLite symbol is an error at build
//!   time instead of at program start. `-z nodelete` keeps the library loaded after `dlclose`, because its
//!   threads may still be running. There is no version script: the symbols of C dqlite have no versions, and
//!   rustc exports only the functions that are marked for export.
//! * **Build id.** `DQLITE_BUILD_ID` is a hash of the source files. The `dqlite` command and the status of a
//!   node show this id, so that two builds with the same version number can be told apart.
//!
//! # Versions of `libsqlite3-sys`
//!
//! `Cargo.toml` accepts a range of versions of `libsqlite3-sys`, the crate with the Rust bindings to SQLite.
//! `src/sqlite/ffi.rs` declares the items that the older versions lack. `Cargo.lock` pins 0.38, whose
//! bindings need only SQLite 3.34. Take care when updating: the bindings of later versions assume SQLite
//! 3.45, and the build does not report an older SQLite as an error. Also, do not turn off the default
//! features of versions 0.38 and 0.39, which need them.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

/// Files and directories that the build id covers. If this crate is built outside of its workspace, only some
/// of them exist.
const SOURCES: &[&str] =
    &["Cargo.lock", "src", "protocol/src", "client/src", "extension", "mount/src", "cli/src"];

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-env=DQLITE_BUILD_ID={:08x}", build_id());
    #[cfg(all(feature = "node", not(feature = "bundled-sqlite")))]
    require_system_sqlite();
    if env::var("CARGO_CFG_TARGET_OS").as_deref() == Ok("linux") {
        for argument in ["-soname,libdqlite.so.0", "-z,defs", "-z,nodelete"] {
            // `rustc-cdylib-link-arg` is not used, because cargo also applies it to the libraries of
            // dependent crates.
            println!("cargo:rustc-link-arg=-Wl,{argument}");
        }
    }
}

/// Returns an FNV-1a hash of the source files, which is the same on all machines and needs no git. Debug
/// builds get 0, so that editing the `dqlite` command does not recompile this library.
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

/// Returns the Rust sources and lock files at or below `path`, sorted by name. Test files and the temporary
/// files of editors are left out.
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

/// Exits with an explanation unless pkg-config finds a recent enough SQLite. This only checks;
/// `libsqlite3-sys` emits the linker instructions.
#[cfg(all(feature = "node", not(feature = "bundled-sqlite")))]
fn require_system_sqlite() {
    /// Oldest supported release, which is the first with `sqlite3_txn_state`.
    const SQLITE_VERSION_MIN: &str = "3.34";
    // Another crate of the application has made `libsqlite3-sys` build its bundled SQLite, which is recent
    // enough.
    if env::var_os("DEP_SQLITE3_LIB_DIR").is_some() {
        return;
    }
    let probe = pkg_config::Config::new()
        .atleast_version(SQLITE_VERSION_MIN)
        .cargo_metadata(false)
        .env_metadata(true)
        .probe("sqlite3");
    // With `SQLITE3_NO_PKG_CONFIG`, the application provides its own SQLite, whose version is checked at run
    // time.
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
