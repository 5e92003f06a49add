//! Libraries of `dqlite run`: where they are, and the variables that preload them.

use std::env;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf, absolute};

use anyhow::{Context, Result, bail};

use crate::output::printable;

const PRELOADED: &str = "preload.so";
const EXTENSION: &str = "vfs.so";

/// Returns the directory with both libraries: the given one, or that of this installation.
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
            "{} lacks {PRELOADED} or {EXTENSION}. `make install` and the package dqlite-vfs install \
             them; --libraries names another directory",
            printable(&candidates[0].to_string_lossy())
        )
    })
}

/// Returns the directories in which the libraries of a program in PREFIX/bin can be.
fn installed_beside(program: &Path) -> Vec<PathBuf> {
    let prefix = program.ancestors().nth(2).unwrap_or(Path::new("/"));
    // Debian has a directory for each processor, with its own names for some.
    let processor = match env::consts::ARCH {
        "x86" => "i386",
        "powerpc64" if cfg!(target_endian = "little") => "powerpc64le",
        other => other,
    };
    let abi = if processor == "arm" { "gnueabihf" } else { "gnu" };
    let folders = ["lib", "lib64", &format!("lib/{processor}-linux-{abi}")];
    folders.iter().map(|folder| prefix.join(folder).join("dqlite")).collect()
}

/// Returns the variables that add the library to those that the environment preloads already.
pub fn preloading(directory: &Path) -> Result<Vec<(&'static str, OsString)>> {
    let has =
        |characters: &[u8]| directory.as_os_str().as_bytes().iter().any(|byte| characters.contains(byte));
    if has(b":;") {
        bail!("the dynamic linker takes no path with : or ; such as {}", directory.display());
    }
    // LD_PRELOAD cannot have a path with a space, but the search path can.
    Ok(if has(b" ") {
        vec![appended("LD_LIBRARY_PATH", directory.as_os_str()), appended("LD_PRELOAD", PRELOADED.as_ref())]
    } else {
        vec![appended("LD_PRELOAD", directory.join(PRELOADED).as_os_str())]
    })
}

/// Returns a variable whose list ends with an item. Those before stay first, as sanitizers demand.
fn appended(variable: &'static str, item: &OsStr) -> (&'static str, OsString) {
    let mut list = env::var_os(variable).unwrap_or_default();
    if !list.as_bytes().split(|&byte| byte == b':').any(|old| old == item.as_bytes()) {
        list.push(if list.is_empty() { "" } else { ":" });
        list.push(item);
    }
    (variable, list)
}
