//! Builds the shell commands that `dqlite check`, `repair` and `recover` suggest to the operator.
//!
//! An operator who deals with a damaged data directory will paste these commands into a shell. So each
//! command is printed on a line that starts with `$`, with real paths and correct quoting, and runs without
//! editing. No suggested command deletes data, because the directory may hold the last copy of a transaction.
//! If an old directory occupies a path that is needed, the command renames that directory.

use std::fs;
use std::path::{Path, PathBuf};

use crate::output::{printable, program_name, shell_quote};

/// Prints a suggested shell command on an indented line that starts with `$`.
pub fn print_command(command: &str) {
    println!("       $ {}", printable(command));
}

/// Quotes `path`, if necessary, so that a POSIX shell reads it as one literal word.
pub fn shell_quote_path(path: &Path) -> String {
    shell_quote(&path.to_string_lossy())
}

/// Returns the canonical form of `path`, or `path` itself if it cannot be resolved.
///
/// Suggested commands use canonical paths, because `mv` and `cp` would otherwise act on a symbolic link
/// instead of the directory to which the link points.
pub fn canonical_path(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns an unused path next to `directory`: `<directory>.<suffix>`, or else `<directory>.<suffix>-2`, and
/// so on.
pub fn unused_sibling(directory: &Path, suffix: &str) -> PathBuf {
    let named = |number: u32| {
        let mut name = canonical_path(directory).into_os_string();
        name.push(if number == 1 { format!(".{suffix}") } else { format!(".{suffix}-{number}") });
        PathBuf::from(name)
    };
    (1..u32::MAX).map(named).find(|path| path.symlink_metadata().is_err()).unwrap_or_else(|| named(1))
}

/// Returns a shell command that writes `text` to the file `path`.
pub fn write_command(path: &Path, text: &str) -> String {
    let lines: Vec<String> = text.lines().map(shell_quote).collect();
    format!("printf '%s\\n' {} > {}", lines.join(" "), shell_quote_path(path))
}

/// Prints step 1 of the advice for a damaged directory: how its server can get the data back from the rest of
/// the cluster. `own` is the address of that server, if known, and `others` are the addresses of the other
/// servers.
pub fn print_rejoin(directory: &Path, own: Option<&str>, others: &[String]) {
    if others.is_empty() {
        println!("  1. No other node is known here, so this may be the only copy of the data: keep it, and");
        println!("     go on below. But if there are other nodes, start them, and then this one.");
        return;
    }
    let others = shell_quote(&others.join(","));
    println!("  1. Start the other nodes. Once they have a leader, start this one: it catches up by itself.");
    println!(
        "     If it still refuses, remove it from their cluster, which fails without a leader, and rename"
    );
    println!("     its directory. With TLS, add -c and -k.");
    if let Some(own) = own {
        let from = shell_quote_path(&canonical_path(directory));
        let to = shell_quote_path(&unused_sibling(directory, "damaged"));
        print_command(&format!(
            "{} remove -s {others} {} && mv -T {from} {to}",
            program_name(),
            shell_quote(own)
        ));
    }
    println!("     Then let it join with a new directory;");
    println!("     dqlite serve needs --join {} (or these in --cluster)", printable(&others));
}
