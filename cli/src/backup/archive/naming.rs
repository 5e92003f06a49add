//! Defines the names of the files of a continuous backup, and how encryption changes those names.
//!
//! A continuous backup is a directory to which a database's transactions are written as a series of files.
//! The files can be encrypted in the format of the encryption tool `age`, and their names then end in `.age`.
//! For example, the file `database`, which holds the name of the database, is stored as `database.age`. The
//! rest of the code always uses the plain name, and this module converts between the two forms.
//!
//! This module also detects a directory that mixes plain and encrypted files:
//!
//! * An encrypted backup must not contain a plain file where an encrypted one belongs. Anybody with write
//!   access to the directory could have created that file, without knowing the key.
//! * In a plain backup, the newest transactions must not be in an encrypted file. A restore would ignore that
//!   file, and would return an old state as if it were the newest.

use super::contents::BackupContents;
use crate::backup::storage::{LOCK, SET_NOTE_FILE, StorageEntry};

/// File with the format version.
pub const FORMAT: &str = "format";
/// File with the name of the database, in a backup of one database.
pub const DATABASE: &str = "database";
/// File with the names of the databases, in a backup of all databases.
pub const DATABASES: &str = "databases";
/// File with the table of idle databases, in a backup of all databases. See the module `idle_progress`.
pub const IDLE: &str = ".idle";
/// File with a point up to which the database had no tables. Only a backup of all databases writes this file.
pub const CREATED: &str = ".created";
/// File that makes a writer refuse the destination, and contains the reason. In format version 1, it marks a
/// backup that must not be continued. The file is only read, and never written.
pub const CLOSED: &str = "closed";
/// File that is created when a writer finds that the cluster's history contradicts the backup. It is removed
/// when a cluster proves to have the backup's history.
pub const DIVERGED: &str = "diverged";
/// File with the id of the cluster that the data comes from. It is written once a cluster has reported an id
/// and has proved to have the backup's history.
pub const CLUSTER: &str = "cluster";
/// File with the retention period. See the module `retention_record`.
pub const RETENTION: &str = ".retention";
/// Names that the top directory of a backup uses for its own files. The subdirectory of a database must not
/// have one of these names.
pub const OWN_FILES: [&str; 4] = [FORMAT, LOCK, DATABASE, DATABASES];
/// Metadata files that live longer than the retention period.
///
/// A lifecycle rule of a bucket may expire these files because of their age, so the writer rewrites them from
/// time to time. No state depends on [`FORMAT`], [`DATABASE`], [`DATABASES`] or [`CLUSTER`]: if those files
/// are lost, a reader takes the database names from the names of the directories.
pub const LONG_LIVED: [&str; 6] = [FORMAT, DATABASE, DATABASES, IDLE, CLUSTER, RETENTION];
/// Suffix of the name of an encrypted file.
pub const AGE: &str = ".age";

/// Files whose [`label`] contains no database name, because a reader opens them before it knows such a name,
/// or because they concern all databases.
const UNBOUND: [&str; 5] = [DATABASE, DATABASES, IDLE, SET_NOTE_FILE, RETENTION];

/// Returns whether an encrypted backup encrypts the file `name`. `is_set` is true for the top directory of a
/// backup of all databases. There, a name such as `cluster` is the subdirectory of a database, and not a
/// file.
pub fn is_secret(name: &str, is_set: bool) -> bool {
    // No reader uses a file that is still being written, or that a crash has left incomplete.
    let has_point = !name.ends_with(".partial")
        && ["copy-", "changes-", "deleted-", "untimed-", "ran-"].iter().any(|start| name.starts_with(start));
    UNBOUND.contains(&name) || !is_set && (has_point || [CREATED, CLOSED, DIVERGED, CLUSTER].contains(&name))
}

/// Returns the name under which an encrypted backup stores the file `name`.
///
/// Three names get no suffix. [`FORMAT`] (the format version) and [`LOCK`] (the writer's lock) are not
/// encrypted. [`SET_NOTE_FILE`] (the record of idle databases) is encrypted, but keeps its name.
pub fn encrypted(name: &str) -> String {
    if [FORMAT, LOCK, SET_NOTE_FILE].contains(&name) { name.into() } else { format!("{name}{AGE}") }
}

/// Returns the label that is authenticated inside the encrypted file `name`. A reader expects the same label,
/// so the file cannot be passed off under another name or for another database.
pub fn label(database: &str, name: &str) -> String {
    if UNBOUND.contains(&name) { name.into() } else { format!("{database}/{name}") }
}

/// The error that an encrypted backup contains an unencrypted file with this name.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{0} is not encrypted")]
pub struct PlainFile(pub String);

/// Converts the listing of an encrypted backup to plain names. Fails if the listing contains a plain file
/// that should be encrypted.
pub fn decrypted(mut entries: Vec<StorageEntry>) -> Result<Vec<StorageEntry>, PlainFile> {
    let list = encrypted(DATABASES);
    let is_set = entries.iter().any(|entry| entry.name == list || entry.name == SET_NOTE_FILE);
    for StorageEntry { name, .. } in &mut entries {
        match name.strip_suffix(AGE) {
            Some(plain) if is_secret(plain, is_set) => name.truncate(plain.len()),
            None if is_secret(name, is_set) && name != SET_NOTE_FILE => return Err(PlainFile(name.clone())),
            _ => {}
        }
    }
    Ok(entries)
}

/// Looks in the listing of a plain backup for an encrypted file that is newer than all plain files. Ignoring
/// such a file would make the backup seem to end earlier than it does. Other encrypted files are harmless,
/// and can exist because users encrypt files of a plain backup to copy them elsewhere.
pub fn stray(entries: &[StorageEntry]) -> Option<&StorageEntry> {
    let end = |name: &str| {
        Some(
            BackupContents::of(vec![StorageEntry { name: name.into(), size: 0, modified_ms: 0 }])
                .newest()?
                .index(),
        )
    };
    let encrypted = entries.iter().filter_map(|entry| Some((end(entry.name.strip_suffix(AGE)?)?, entry)));
    let (index, last) = encrypted.max_by_key(|(index, _)| *index)?;
    entries.iter().all(|entry| entry.name != DATABASES && end(&entry.name) < Some(index)).then_some(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_marker_is_no_plain_file_of_an_encrypted_backup() {
        let listing = |name: String| decrypted(vec![StorageEntry { name, size: 0, modified_ms: 0 }]);
        for marker in ["deleted-8-1-5", "untimed-8-1-5-9-1-6", "ran-5"] {
            assert!(listing(format!("{marker}.partial")).is_ok());
            assert_eq!(listing(marker.into()).err(), Some(PlainFile(marker.into())));
        }
    }
}
