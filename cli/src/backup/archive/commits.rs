//! Opens the data files of a continuous backup for a reader that needs to see every single commit.
//!
//! A restore needs only one state, and uses the module `replay`. `dqlite undo` examines the database after
//! each commit, and so reads the pages itself.

use super::contents::{BackupContents, ChangeFileRange, Point};
use super::data_files::BaseBackupReader;
use super::digest::RunningDigest;
use super::errors::Unreadable;
use super::fetch::ChangeFileFetcher;
use super::files::Archive;

impl Archive {
    /// Passes the content of the base backup `copy` to `write`, in chunks of whole pages. Returns the digest
    /// of the database.
    pub fn read_base_backup(
        &self,
        copy: Point,
        mut write: impl FnMut(&[u8]) -> anyhow::Result<()>,
    ) -> Result<RunningDigest, Unreadable> {
        let name = copy.base_backup_name();
        let mut reader =
            BaseBackupReader::new(self.decrypt(&name, self.open_stored(&name))?, self.database());
        loop {
            let chunk = reader.next_pages().map_err(self.damaged(&name))?;
            if chunk.is_empty() {
                return Ok(reader.digest);
            }
            write(&chunk).map_err(Unreadable::Failed)?;
        }
    }

    /// Opens `change_files`, which are files of `contents`, one after the other.
    pub fn read_change_files<'a>(
        &'a self,
        contents: &'a BackupContents,
        change_files: &'a [ChangeFileRange],
    ) -> ChangeFileFetcher<'a> {
        ChangeFileFetcher::new(self, contents, change_files)
    }
}

impl BackupContents {
    /// Returns whether the database was deleted at an index from `first` up to, but not including, `end`.
    pub fn has_deletion_between(&self, first: u64, end: u64) -> bool {
        self.deletions.iter().any(|deletion| (first..end).contains(&deletion.index()))
    }
}
