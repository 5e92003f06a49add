//! Converts between database names and the file names in the [mount]'s subdirectory `db`.
//!
//! The mount learns from SQLite's file locks where each transaction begins and ends. But if two connections
//! of one process open the same file, SQLite handles most of their locks internally, and the mount would not
//! see these locks. So every connection must open a different file.
//!
//! A database therefore has one *public name*, which applications use, and any number of *private names*,
//! which contain a unique number. The public name is a symbolic link, and every `readlink` on it returns a
//! new private name. SQLite resolves the link when it opens a connection, and then opens the private name.
//!
//! ```text
//! app                public name of the database "app": a link to a new private name
//! @5f3a@app          private name: the main file of one connection
//! @5f3a@app-wal      the WAL of that connection; its WAL-index ends with -shm
//! NAME-mj1A2B3C94D   SQLite's super-journal for the connection with the main file NAME
//! ```
//!
//! A database can have a name that is not a valid file name, such as `a/b`, or that looks like one of the
//! other forms, such as `app-wal`. Its file name then uses percent escapes, as in a URL: `a/b` appears as
//! `a%2Fb`. The mount escapes a slash, a leading `@`, and the hyphen of a final `-wal`, `-shm` or other
//! suffix that SQLite uses.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::ffi::OsStr;
use std::fs;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use percent_encoding::percent_decode_str;
use rustix::fs::{Mode, OFlags, open};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// Name of the directory of databases. The guard file beneath the mount has the same name; see
/// `process::mount_point`.
pub const DIRECTORY_NAME: &str = "db";
/// Name of the directory that shows the databases as read-only regular files, for copying.
pub const SNAPSHOTS_NAME: &str = ".snapshots";
/// Name of the file for liveness probes. Directory listings omit both probe files, so that a failing probe
/// cannot fail a recursive copy of the mount.
pub const ALIVE_NAME: &str = ".health";
/// Name of the file for readiness probes.
pub const READY_NAME: &str = ".ready";

const JOURNAL_SUFFIX: &str = "-journal";
const WAL_SUFFIX: &str = "-wal";
const INDEX_SUFFIX: &str = "-shm";

/// One of the three files of a connection: main file, WAL or WAL-index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SqliteFileKind {
    Main,
    Wal,
    Index,
}

/// Parsed name of a main file. The names of the WAL and the WAL-index add a suffix to it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileName {
    /// Name of the database in the cluster.
    pub database: String,
    /// The unique number in a private name, or `None` for the public name. Unrelated to fencing tokens.
    pub token: Option<u64>,
}

/// Parses a name in the directory of databases. Returns `None` if no main file, WAL or WAL-index can have
/// that name.
pub fn parse(name: &str) -> Option<(FileName, SqliteFileKind)> {
    let mut token = None;
    let mut rest = name;
    if let Some(private) = name.strip_prefix('@') {
        let (digits, after) = private.split_once('@')?;
        token = Some(u64::from_str_radix(digits, 16).ok()?);
        rest = after;
    }
    let mut part = SqliteFileKind::Main;
    if let Some(stem) = rest.strip_suffix(WAL_SUFFIX) {
        part = SqliteFileKind::Wal;
        rest = stem;
    } else if let Some(stem) = rest.strip_suffix(INDEX_SUFFIX) {
        part = SqliteFileKind::Index;
        rest = stem;
    }
    // No connection has a rollback journal, and a database name that ends with one of SQLite's suffixes is
    // escaped.
    if rest.is_empty() || suffix_start(rest).is_some() {
        return None;
    }
    let database = percent_decode_str(rest).decode_utf8().ok()?.into_owned();
    (!database.contains('\0')).then_some((FileName { database, token }, part))
}

/// Returns the public name of a database, under which the directory lists it.
pub fn public(database: &str) -> String {
    let has_escapes = *percent_decode_str(database).collect::<Vec<u8>>() != *database.as_bytes();
    let mut name = if has_escapes { database.replace('%', "%25") } else { database.into() };
    name = name.replace('/', "%2F");
    if let Some(start) = suffix_start(&name) {
        name.replace_range(start..=start, "%2D");
    }
    if name.starts_with('@') {
        name.replace_range(..1, "%40");
    } else if name == "." || name == ".." {
        name.replace_range(..1, "%2E");
    }
    name
}

/// Returns the private name of a database with the number `token`.
pub fn private(database: &str, token: u64) -> String {
    format!("@{token:x}@{}", public(database))
}

/// Returns the canonical path of a directory. Sends no request to a file system that is mounted on the
/// directory, because that file system may never reply.
pub fn resolve(given: &Path) -> Result<PathBuf, String> {
    let shown = given.display();
    match open(given, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()) {
        Ok(directory) => fs::read_link(format!("/proc/self/fd/{}", directory.as_raw_fd()))
            .map_err(|error| format!("cannot resolve {shown} through /proc: {error}")),
        Err(Errno::NOENT) => Err(format!("there is no directory {shown}: create it")),
        Err(error) => Err(format!("{shown}: {error}")),
    }
}

fn suffix_start(name: &str) -> Option<usize> {
    [JOURNAL_SUFFIX, WAL_SUFFIX, INDEX_SUFFIX]
        .iter()
        .find_map(|suffix| Some(name.strip_suffix(suffix)?.len()))
        .or_else(|| super_journal_suffix_start(name))
}

/// Returns whether `name` has the form that SQLite gives to super-journals.
pub fn is_super_journal(name: &OsStr) -> bool {
    name.to_str().and_then(super_journal_suffix_start).is_some()
}

fn super_journal_suffix_start(name: &str) -> Option<usize> {
    let (stem, digits) = name.rsplit_once("-mj")?;
    let is_hexadecimal = digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'A'..=b'F'));
    (is_hexadecimal && matches!(digits.as_bytes(), [_, _, _, _, _, _, b'9', _, _])).then_some(stem.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_database_has_a_name_that_leads_back_to_it() {
        let plain = ["app", "app.db", "a@b", "100%", "wal", "ä b", "a-wal.db", "a-mj1"];
        let odd = [
            "a/b",
            "/",
            "@a",
            "@1@a",
            "a-wal",
            "-shm",
            "a-journal",
            "a-wal-wal",
            ".",
            "..",
            "%41",
            "%/",
            "a-mj1A2B3C94D",
        ];
        for database in plain {
            assert_eq!(public(database), database);
        }
        for database in plain.into_iter().chain(odd) {
            let meaning = |token, part| Some((FileName { database: database.into(), token }, part));
            let name = public(database);
            assert!(!name.contains('/') && name != "." && name != "..", "{name}");
            assert_eq!(parse(&name), meaning(None, SqliteFileKind::Main), "{name}");
            for (suffix, part) in
                [("", SqliteFileKind::Main), ("-wal", SqliteFileKind::Wal), ("-shm", SqliteFileKind::Index)]
            {
                assert_eq!(parse(&(private(database, 171) + suffix)), meaning(Some(171), part));
            }
        }
    }

    #[test]
    fn journals_and_malformed_names_are_no_databases() {
        for name in ["a-mj1A2B3C94D", "a-journal", "@1@a-journal", "@a", "@x@a", "@1@", "%00", "%FF"] {
            assert_eq!(parse(name), None, "{name}");
        }
    }
}
