//! Detects encrypted files that were copied into a continuous backup from a different backup.
//!
//! Two backups may use the same encryption key and the same database name, for example those of a test
//! cluster and of a production cluster. A file of one backup would then decrypt without an error in the
//! other, and a restore could return the wrong data.
//!
//! So each encrypted backup has a random id (a [`BackupId`]), which is stored inside every encrypted file. A
//! reader learns the backup's id from the file `database`, the small file that holds the name of the
//! database. The reader then refuses any file that has a different id. A writer stores a new id in `database`
//! before it uses that id in any other file, so a crash cannot leave files with an id that the backup has not
//! recorded.
//!
//! A backup of all databases has a subdirectory for each database, and one id for all of them. That id is in
//! the file `databases`, which lists the names of the databases.
//!
//! The id is optional in the format, and stored backups without ids must stay readable. So a file is refused
//! only if both the file and the backup have an id, and the two ids differ.

use std::io;

use anyhow::Result;

use super::contents::BackupContents;
use super::destination::BackupDestination;
use super::naming::{DATABASE, DATABASES};
use crate::backup::encryption::{BackupId, new_backup_id};

/// The backup of all databases to which a subdirectory belongs.
struct EnclosingSet {
    /// The id of that backup, if it has one.
    backup_id: Option<BackupId>,
}

impl BackupDestination {
    /// Returns the backup id to put into new files, if the backup has one.
    pub fn backup_id(&self) -> Option<BackupId> {
        *self.own_backup_id.lock()
    }

    /// Fails if `found`, the backup id in the file `name`, belongs to a different backup. If the file is
    /// [`DATABASE`] or [`DATABASES`], remembers its id as the id of this backup.
    pub(super) fn check_backup_id(&self, name: &str, found: Option<BackupId>) -> io::Result<()> {
        let expected = self.set_backup_id.or(self.backup_id());
        if found.zip(expected).is_some_and(|(found, expected)| found != expected) {
            let is_set = self.set_backup_id.is_some() || self.has(DATABASES);
            let other = self.stored(if is_set { DATABASES } else { DATABASE });
            return Err(io::Error::other(format!(
                "it is part of another backup than the file {other}. Find out which of the two files does \
                 not belong here, and move that file elsewhere"
            )));
        }
        if [DATABASE, DATABASES].contains(&name) {
            *self.own_backup_id.lock() = found.or(self.backup_id());
        }
        Ok(())
    }

    /// Returns whether the destination is encrypted but has no backup id yet.
    pub(super) fn lacks_backup_id(&self) -> bool {
        self.key.is_some() && self.backup_id().is_none()
    }

    /// Stores the metadata file `kind`, which is [`DATABASE`] or [`DATABASES`]. If the destination has no
    /// backup id yet, chooses one first. A subdirectory of a backup of all databases takes the id of that
    /// backup. Any other destination takes the id that `find` returns, or else a new id.
    pub(super) fn add_kind(
        &self,
        kind: &str,
        text: &str,
        find: impl FnOnce() -> Result<Option<BackupId>>,
    ) -> Result<()> {
        let former = self.backup_id();
        if self.lacks_backup_id() {
            let backup_id = match self.enclosing_set() {
                Some(set) if kind == DATABASE => set.backup_id,
                _ => match find()? {
                    Some(found) => Some(found),
                    None => Some(new_backup_id()?),
                },
            };
            *self.own_backup_id.lock() = backup_id;
        }
        self.add_text(kind, text).inspect_err(|_| *self.own_backup_id.lock() = former)
    }

    /// Returns the enclosing backup of all databases, if this destination is one of its subdirectories. Looks
    /// at the parent directory if the destination was opened on its own.
    fn enclosing_set(&self) -> Option<EnclosingSet> {
        if self.is_in_set {
            return Some(EnclosingSet { backup_id: self.set_backup_id });
        }
        let list = self.storage.open(&format!("../{}", self.stored(DATABASES))).ok()?;
        let (_, backup_id) = self.key?.decrypt_text(DATABASES, list).ok()?;
        Some(EnclosingSet { backup_id })
    }

    /// Returns the id of a backup of one database. The id comes from the file [`DATABASE`] or, if that file
    /// is lost, from the newest readable base backup that has an id.
    pub(super) fn find_backup_id(&self) -> Result<Option<BackupId>> {
        let Some(key) = self.key else { return Ok(None) };
        if self.text(DATABASE)?.is_some() {
            return Ok(self.backup_id());
        }
        let open = |name: String| key.open_file(&self.label(&name), self.storage.open(&self.stored(&name))?);
        let copies = BackupContents::of(self.list()?).base_backups;
        Ok(copies.iter().rev().find_map(|copy| open(copy.base_backup_name()).ok()?.1))
    }
}
