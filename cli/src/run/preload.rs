//! Finds the two shared libraries that `dqlite run` needs, and computes the environment variables that load
//! them into an application.
//!
//! `dqlite run` lets an unmodified SQLite application open databases in a dqlite cluster. It does so by
//! adding `preload.so` to `LD_PRELOAD`. That library loads the SQLite extension `vfs.so`, which talks to the
//! cluster. Both files must be in one directory. The directory is either given with `--libraries`, or derived
//! from the location of the `dqlite` executable: for `/usr/bin/dqlite`, one candidate is `/usr/lib/dqlite`.

use std::env;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf, absolute};

use anyhow::{Context, Result, bail};

use crate::output::printable;

const PRELOADED: &str = "preload.so";
const EXTENSION: &str = "vfs.so";

/// Returns the absolute path of the directory that contains both libraries. `given` is the value of
/// `--libraries`. Without it, the directories of [`installed_beside`] are tried in order.
pub fn libraries(given: Option<&Path>) -> Result<PathBuf> {
    let candidates = match given {
        Some(directory) => absolute(directory).map(|directory| vec![directory]),
        None => env::current_exe().map(|program| installed_beside(&program)),
    };
    let candidates = candidates.context("cannot find the libraries")?;
    let is_complete =
        |directory: &&PathBuf| [PRELOADED, EXTENSION].iter().all(|name| directory.join(name).is_file());
    candidates.iter().find(is_complete).cloned().with_context(|| {
        format!(
            "{} lacks {PRELOADED} or {EXTENSION}. `make install` and the package dqlite-vfs install these \
             libraries. If they are in another directory, give it with --libraries",
            printable(&candidates[0].to_string_lossy())
        )
    })
}

/// Returns the directories in which the libraries may be installed, if `program` is in `PREFIX/bin`.
fn installed_beside(program: &Path) -> Vec<PathBuf> {
    let prefix = program.ancestors().nth(2).unwrap_or(Path::new("/"));
    // Debian has a library directory for each architecture, and names some architectures differently from
    // Rust.
    let processor = match env::consts::ARCH {
        "x86" => "i386",
        "powerpc64" if cfg!(target_endian = "little") => "powerpc64le",
        other => other,
    };
    let abi = if processor == "arm" { "gnueabihf" } else { "gnu" };
    let folders = ["lib", "lib64", &format!("lib/{processor}-linux-{abi}")];
    folders.iter().map(|folder| prefix.join(folder).join("dqlite")).collect()
}

/// Returns the environment variables that make the dynamic linker load `preload.so` from `directory`, in
/// addition to the libraries that are preloaded already.
pub fn preloading(directory: &Path) -> Result<Vec<(&'static str, OsString)>> {
    let has =
        |characters: &[u8]| directory.as_os_str().as_bytes().iter().any(|byte| characters.contains(byte));
    if has(b":;") {
        bail!(
            "the dynamic linker cannot load libraries from a path that contains : or ; such as {}",
            directory.display()
        );
    }
    // A space separates the entries of `LD_PRELOAD`, but not those of `LD_LIBRARY_PATH`.
    Ok(if has(b" ") {
        vec![appended("LD_LIBRARY_PATH", directory.as_os_str()), appended("LD_PRELOAD", PRELOADED.as_ref())]
    } else {
        vec![appended("LD_PRELOAD", directory.join(PRELOADED).as_os_str())]
    })
}

/// Returns `variable` with `item` appended to its colon-separated list, unless the list contains `item`
/// already. The existing entries stay first, because sanitizers demand that their library is loaded first.
fn appended(variable: &'static str, item: &OsStr) -> (&'static str, OsString) {
    let mut list = env::var_os(variable).unwrap_or_default();
    if !list.as_bytes().split(|&byte| byte == b':').any(|old| old == item.as_bytes()) {
        list.push(if list.is_empty() { "" } else { ":" });
        list.push(item);
    }
    (variable, list)
}
