//! Frees space in a continuous backup whose disk is full, by merging old changes into a new base backup.
//!
//! A backup consists of *base backups* (full copies of a database) and *change files* (the pages that later
//! transactions wrote). A state is restored from a base backup and all change files since. So even a change
//! file that is older than the retention period is still needed, until there is a newer base backup. But a
//! full disk has no space for a new base backup. Without this module, nothing could be removed, and the
//! backup would be stuck.
//!
//! [`Archive::rebase`] therefore computes the new base backup from the backup's own files, and keeps it in a
//! directory under `TMPDIR` (the *stash*) until there is room. `TMPDIR` must be on another disk. For example,
//! there is a base backup at Raft log index 100. The change files from 100 to 500 are older than the
//! retention period, and those after 500 must be kept.
//!
//! 1. Restore the state at index 500, and compress it into the stash. Give up if this new base backup is
//!    larger than the change files from 100 to 500, because removing those files could not make room for it.
//! 2. Sync the stash.
//! 3. Remove change files, starting with the one that ends at 500 and going backwards, until the new base
//!    backup fits on the backup's disk.
//! 4. Copy the new base backup to the backup's disk, and remove the stash.
//! 5. Remove the base backup at 100, and the remaining change files before 500.
//!
//! Step 3 breaks the chain of change files. Until step 4 is complete, the states from 500 on can therefore be
//! restored only with the base backup in the stash. If the process crashes in that window, the next run finds
//! the stash and completes the work.
//!
//! If the stash is lost in the crash too, the backup has a gap up to its next base backup. The order of the
//! removals limits the damage. Suppose that step 3 has removed the change files from 400 to 500. The base
//! backup at 100 and the change files up to 400 still exist, so the states from 100 to 400 can be restored.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::Result;

use super::contents::{BackupContents, ChangeFileRange, Point, RestoreTarget};
use super::errors::{at, is_full_disk};
use super::files::{Archive, BaseBackupSource};
use crate::backup::storage::{DirectoryStorage, Storage, temporary};
use crate::error::Reword;

/// Allowance in bytes for the space that a file system needs in addition to the content of a file.
const MARGIN: u64 = 64 << 10;

impl Archive {
    /// Replaces the oldest needed base backup, and its change files up to `since_ms`, with a later base
    /// backup. Returns the number of removed files.
    ///
    /// Does nothing if the gain would be small, which is when those change files occupy less than half as
    /// much as the base backup. Also does nothing if the database is deleted.
    pub fn rebase(&self, since_ms: u64) -> Result<usize> {
        // A backup in a bucket occupies no space on the local disk.
        if self.destination.notes().is_some() {
            return Ok(0);
        }
        if let Some(count) = self.finish_rebase()? {
            return Ok(count + self.prune(since_ms)?);
        }
        let contents = self.contents()?;
        let Some(former) = contents.oldest_needed(since_ms) else { return Ok(0) };
        let mut change_files = contents.follow(former, RestoreTarget::Time(since_ms)).change_files;
        change_files.retain(|change_file| change_file.end.time_ms <= since_ms);
        let change_files_size: u64 =
            change_files.iter().map(|change_file| self.space_of(&change_file.name())).sum();
        let former_size = self.space_of(&former.base_backup_name());
        let Some(&ChangeFileRange { end, .. }) = change_files.last() else { return Ok(0) };
        if change_files_size < (former_size / 2).max(MARGIN) || contents.deletion().is_some() {
            return Ok(0);
        }
        let in_tmpdir = |problem: &str| {
            format!(
                "{problem}. To prune a backup on a full disk, TMPDIR must be on another disk, with \
                 space for a copy of the database"
            )
        };

        let state = tempfile::tempfile().reword(in_tmpdir)?;
        let restored =
            self.restore(&contents, RestoreTarget::Index(end.index()), &state).reword(in_tmpdir)?;
        // The times in the names may come from a clock that was behind. The leader's clock must agree.
        if restored.time_ms > since_ms || !contents.has_expired(end, since_ms) {
            return Ok(0);
        }
        let stash = stash_of(self.location(), former)?;
        temporary::create_private(&stash.0).reword(in_tmpdir)?;
        let compress = move |copy: &File| self.compress(&BaseBackupSource::new(&state)?, copy, end);
        let stashed = stash_copy(&stash, compress, end, change_files_size);
        // Call this even if stashing has failed, because it also removes a stash with an incomplete base
        // backup.
        let stored = self.store_stash(&contents, former)?;
        stashed.reword(in_tmpdir)?;
        stored.map_or(Ok(0), |count| Ok(count + self.prune(since_ms)?))
    }

    /// Completes an interrupted [`Archive::rebase`], by storing the base backup from its stash. Returns the
    /// number of removed files, or `None` if there was nothing to complete.
    pub fn finish_rebase(&self) -> Result<Option<usize>> {
        if self.destination.notes().is_some() {
            return Ok(None);
        }
        let contents = self.contents()?;
        contents
            .base_backups
            .iter()
            .find_map(|former| self.store_stash(&contents, *former).transpose())
            .transpose()
    }

    /// Stores the base backup that was stashed to replace `former`, if the stash has a complete one, and then
    /// removes the stash. Returns the number of change files removed to make room, or `None` if nothing was
    /// stored.
    fn store_stash(&self, contents: &BackupContents, former: Point) -> Result<Option<usize>> {
        let stash = stash_of(self.location(), former)?;
        if !temporary::is_own(&stash.0) {
            return Ok(None);
        }
        let stashed = BackupContents::of(stash.list().map_err(at(stash.0.display()))?);
        let mut count = None;
        if let (&[end], [file]) = (&stashed.base_backups[..], &stashed.files[..])
            && !contents.base_backups.contains(&end)
        {
            let copy = stash.0.join(&file.name);
            let mut change_files = contents.follow(former, RestoreTarget::Index(end.index())).change_files;
            change_files.retain(|change_file| change_file.end.order() <= end.order());
            let advise = |problem: &str| {
                format!(
                    "{problem}. Make room on the backup's disk. Do not delete {}, because the backup needs \
                     that file at its next start",
                    copy.display()
                )
            };
            count =
                Some(self.store_in_place_of(&copy, file.size + MARGIN, end, &change_files).reword(advise)?);
        }
        fs::remove_dir_all(&stash.0).map_err(at(stash.0.display()))?;
        Ok(count)
    }

    /// Stores the file `copy` as the base backup at `end`. Whenever the disk turns out to be full, frees
    /// `size` bytes by removing files of `change_files`, newest first, and tries again. Returns the number of
    /// removed files.
    fn store_in_place_of(
        &self,
        copy: &Path,
        size: u64,
        end: Point,
        change_files: &[ChangeFileRange],
    ) -> Result<usize> {
        let write = |mut to: &File| io::copy(&mut File::open(copy)?, &mut to).map(drop);
        let mut remaining = change_files.to_vec();
        loop {
            let prepared = self.prepare_base_backup_with("base.partial", end, write);
            match prepared.and_then(|prepared| self.add_base_backup(prepared)) {
                Ok(_) => return Ok(change_files.len() - remaining.len()),
                Err(problem) if remaining.is_empty() || !is_full_disk(&problem) => return Err(problem),
                // Make room and retry. This can happen repeatedly, because other writers may take the freed
                // space.
                Err(_) => {}
            }
            let mut freed = 0;
            while let Some(change_file) = remaining.pop_if(|_| freed < size) {
                freed += self.space_of(&change_file.name());
                self.remove_change_file(change_file)?;
            }
        }
    }

    /// Returns the number of bytes that removing the file `name` would free. That is 0 if the file has other
    /// hard links.
    fn space_of(&self, name: &str) -> u64 {
        let found = fs::metadata(self.path(&self.stored_name(name))).ok();
        found.filter(|found| found.nlink() == 1).map_or(0, |found| found.blocks() * 512)
    }
}

/// Returns the stash for the base backup that replaces `former`. The path depends on the name of `former`, so
/// a different backup that later uses the same directory does not pick up this stash.
fn stash_of(location: &str, former: Point) -> Result<DirectoryStorage> {
    let place = fs::canonicalize(location).map_err(at(location))?;
    Ok(DirectoryStorage(temporary::directory_of(
        place.join(former.base_backup_name()).as_os_str().as_encoded_bytes(),
    )))
}

/// Returns whether an interrupted [`Archive::rebase`] has left a stash for the backup at `location`.
pub(super) fn has_stash(location: &str, contents: &BackupContents) -> bool {
    contents
        .base_backups
        .iter()
        .any(|copy| stash_of(location, *copy).is_ok_and(|stash| temporary::is_own(&stash.0)))
}

/// Lets `write` produce the base backup at `end` in the stash, and makes the file durable. If the file would
/// need more than `space` bytes, it keeps its temporary name, and so is never used.
fn stash_copy(
    stash: &DirectoryStorage,
    write: impl FnOnce(&File) -> io::Result<()>,
    end: Point,
    space: u64,
) -> io::Result<()> {
    let partial = stash.0.join("base.partial");
    let copy = File::create(&partial)?;
    write(&copy)?;
    if copy.metadata()?.len() + MARGIN > space {
        return Ok(());
    }
    copy.sync_all()?;
    File::open(std::env::temp_dir())?.sync_all()?;
    stash.add(&partial, &end.base_backup_name())
}
