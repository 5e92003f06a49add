//! `dqlite run`: starts a program with the preloaded library.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf, absolute};
use std::process::{self, Command};

use super::inherited;
use crate::output::{Outcome, failed, printable};

const PRELOADED: &str = "preload.so";
const EXTENSION: &str = "vfs.so";

/// Runs a program so that its SQLite can open link files
///
/// The program takes the place of this process, with preload.so in LD_PRELOAD, which its children inherit.
/// Signals, descriptors, limits and the rest of the environment stay as they are.
/// Preloading reaches a SQLite in a shared library. A program with its own SQLite must load the extension
/// vfs.so instead. The exit code is that of the program, or 127 if it is not found, or 126 if it cannot be
/// started.
#[derive(clap::Args)]
pub struct Arguments {
    /// Directory with preload.so and vfs.so. By default lib/dqlite in the prefix of this program
    #[arg(long, value_name = "DIRECTORY")]
    libraries: Option<PathBuf>,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM")]
    command: Vec<OsString>,
}

impl Arguments {
    /// Returns only if the libraries are missing.
    pub fn run(&self) -> Outcome {
        let (program, arguments) = self.command.split_first().expect("clap demands a program");
        let variables = match self.directory().and_then(|directory| preloading(&directory)) {
            Ok(variables) => variables,
            Err(problem) => return failed(false, &problem),
        };
        let error = inherited::exec(Command::new(program).args(arguments), &variables);
        failed(false, &format!("cannot run {}: {error}", printable(&program.to_string_lossy())));
        // The codes of shells and of `env`.
        process::exit(if error.kind() == ErrorKind::NotFound { 127 } else { 126 })
    }

    fn directory(&self) -> Result<PathBuf, String> {
        let candidates = match &self.libraries {
            Some(directory) => absolute(directory).map(|directory| vec![directory]),
            None => env::current_exe().map(|program| installed_beside(&program)),
        };
        let candidates = candidates.map_err(|error| format!("cannot find the libraries: {error}"))?;
        let is_complete =
            |directory: &&PathBuf| [PRELOADED, EXTENSION].iter().all(|name| directory.join(name).is_file());
        candidates.iter().find(is_complete).cloned().ok_or_else(|| {
            format!(
                "{} lacks {PRELOADED} or {EXTENSION}. `make install` and the package dqlite-vfs install \
                 them; --libraries names another directory",
                printable(&candidates[0].to_string_lossy())
            )
        })
    }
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
fn preloading(directory: &Path) -> Result<Vec<(&'static str, OsString)>, String> {
    let has =
        |characters: &[u8]| directory.as_os_str().as_bytes().iter().any(|byte| characters.contains(byte));
    if has(b":;") {
        return Err(format!("the dynamic linker takes no path with : or ; such as {}", directory.display()));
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
