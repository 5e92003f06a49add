//! Names of the files of a backup, which differ if it is encrypted, and the refusal of a mixture.

use super::contents::Contents;
use crate::backup::storage::{Entry, LOCK, SET_NOTE_FILE};

/// File with the version.
pub const FORMAT: &str = "format";
/// File with the name of the database, in a backup of one.
pub const DATABASE: &str = "database";
/// File with the names of the databases, in a backup of all.
pub const DATABASES: &str = "databases";
/// File with the progress of most idle databases, in a backup of all.
pub const IDLE: &str = ".idle";
/// File with a point up to which the database had no tables.
pub const CREATED: &str = ".created";
/// File of version 1 with the reason why the backup must not be continued.
pub const CLOSED: &str = "closed";
/// File that exists since a cluster with another history was met, until one with this history is.
pub const DIVERGED: &str = "diverged";
/// File with the id of the cluster that has this history.
pub const CLUSTER: &str = "cluster";
/// Names that a place has besides copies, pieces and folders.
pub const OWN_FILES: [&str; 4] = [FORMAT, LOCK, DATABASE, DATABASES];
/// Small files that outlast the states, and so must be written again from time to time.
pub const LASTING: [&str; 6] = [FORMAT, DATABASE, DATABASES, IDLE, CLUSTER, CLOSED];
/// End of the name of an encrypted file.
pub const AGE: &str = ".age";

/// Files that are read without the name of a database.
const UNBOUND: [&str; 4] = [DATABASE, DATABASES, IDLE, SET_NOTE_FILE];

/// Whether an encrypted backup encrypts this file. In a set, most names may be those of folders.
pub fn is_secret(name: &str, is_set: bool) -> bool {
    let has_point = ["copy-", "changes-", "deleted-", "untimed-"].iter().any(|start| name.starts_with(start));
    UNBOUND.contains(&name) || !is_set && (has_point || [CREATED, CLOSED, DIVERGED, CLUSTER].contains(&name))
}

/// Returns the name that a file has in an encrypted backup.
pub fn encrypted(name: &str) -> String {
    if [FORMAT, LOCK, SET_NOTE_FILE].contains(&name) { name.into() } else { format!("{name}{AGE}") }
}

/// Returns the label in the seal of a file, which keeps it from passing for another one.
pub fn label(database: &str, name: &str) -> String {
    if UNBOUND.contains(&name) { name.into() } else { format!("{database}/{name}") }
}

/// Name of a file that is not encrypted, although it is in an encrypted backup.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{0} is not encrypted")]
pub struct PlainFile(pub String);

/// Gives the files of an encrypted backup their plain names.
pub fn decrypted(mut entries: Vec<Entry>) -> Result<Vec<Entry>, PlainFile> {
    let list = encrypted(DATABASES);
    let is_set = entries.iter().any(|entry| entry.name == list || entry.name == SET_NOTE_FILE);
    for Entry { name, .. } in &mut entries {
        match name.strip_suffix(AGE) {
            Some(plain) if is_secret(plain, is_set) => name.truncate(plain.len()),
            None if is_secret(name, is_set) && name != SET_NOTE_FILE => return Err(PlainFile(name.clone())),
            _ => {}
        }
    }
    Ok(entries)
}

/// Returns an encrypted file among those of a plain backup, if the backup seems to end earlier without it.
/// Others do no harm: people encrypt files of a plain backup, to copy them elsewhere.
pub fn stray(entries: &[Entry]) -> Option<&Entry> {
    let end = |name: &str| Some(Contents::of(vec![Entry { name: name.into(), size: 0 }]).newest()?.index());
    let encrypted = entries.iter().filter_map(|entry| Some((end(entry.name.strip_suffix(AGE)?)?, entry)));
    let (index, last) = encrypted.max_by_key(|(index, _)| *index)?;
    entries.iter().all(|entry| entry.name != DATABASES && end(&entry.name) < Some(index)).then_some(last)
}
