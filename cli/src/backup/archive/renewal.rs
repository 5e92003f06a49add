//! Protects the files of a rarely changed database from the lifecycle rules of an S3 bucket.
//!
//! A lifecycle rule expires or archives objects by their age. The manual allows such a rule for objects older
//! than `--keep` plus `--copy-every`. That is safe if each file is superseded by a new base backup within
//! `--copy-every`. But an unchanged database gets no new base backup, so its files are needed for longer.
//!
//! The writer therefore *renews* such a file when its age reaches half of `--keep`: it downloads and checks
//! the file, and uploads it under the same name. The other half of `--keep` is the margin for a writer that
//! is not running. A new base backup would not help, because the states before it still need the old files.
//!
//! For example, `--keep` is 30 days, and a database is unchanged from day 0 to day 40, when it gets a new
//! base backup. The base backup of day 0 is needed until day 70. It is renewed on the days 15, 30 and 45, and
//! the last upload is safe until day 76.

use std::io::{self, Seek};

use super::contents::{BackupContents, ChangeFileRange};
use super::data_files::{BaseBackupReader, ChangeFileReader};
use super::errors::{Unreadable, at};
use super::files::Archive;
use super::merge_plan::covering_files;
use crate::files::{create, remove};

/// Base backups are slightly more than `--copy-every` apart, and S3 rounds its times. So a delay of this many
/// milliseconds, or of 1% of the interval, is no reason to upload a file again.
const TOLERANCE_MS: u64 = 2000;

/// The times that decide which files are renewed, in milliseconds.
#[derive(Clone, Copy)]
pub struct RenewalTimes {
    /// The start of the retention period.
    pub kept_since_ms: u64,
    pub copy_every_ms: u64,
    /// Files that were written after this time are not renewed yet.
    pub written_by_ms: u64,
    /// The time of the last state that depends on the newest base backup.
    pub last_state_ms: u64,
}

/// A base backup or change file that must be renewed.
pub struct AgingFile {
    pub name: String,
    /// The range of a change file, or `None` for a base backup.
    change_file: Option<ChangeFileRange>,
    /// Whether the newest state depends on the file.
    pub is_current: bool,
    /// Size in bytes.
    size: u64,
}

impl BackupContents {
    /// Returns the files that a permitted lifecycle rule could take while a kept state still needs them.
    pub fn aging_files(&self, times: RenewalTimes) -> Vec<AgingFile> {
        let change_files =
            Vec::from_iter(covering_files(&self.change_files).iter().map(|file| file.change_file));
        let safe_ms = times.copy_every_ms.saturating_add(TOLERANCE_MS.max(times.copy_every_ms / 100));
        let mut aging = Vec::new();
        for (position, copy) in self.base_backups.iter().enumerate() {
            let next = self.base_backups.get(position + 1);
            let later = &change_files
                [change_files.partition_point(|change_file| change_file.end.order() <= copy.order())..];
            let is_own = |change_file: &ChangeFileRange| {
                next.is_none_or(|next| {
                    change_file.after < next.index() || change_file.end.order() <= next.order()
                })
            };
            let own = &later[..later.partition_point(is_own)];
            let last_state_ms = match next {
                Some(next) => {
                    own.last().map_or(copy.time_ms, |change_file| change_file.end.time_ms).min(next.time_ms)
                }
                None => times.last_state_ms,
            };
            if last_state_ms < times.kept_since_ms {
                continue;
            }
            let files =
                own.iter().map(|change_file| (change_file.name(), change_file.end, Some(*change_file)));
            for (name, point, change_file) in files.chain([(copy.base_backup_name(), *copy, None)]) {
                let written_ms = self.written_ms(&name, point);
                if written_ms <= times.written_by_ms && written_ms.saturating_add(safe_ms) < last_state_ms {
                    let size = self.file_size(&name);
                    aging.push(AgingFile { name, change_file, is_current: next.is_none(), size });
                }
            }
        }
        aging
    }
}

impl Archive {
    /// Downloads and checks a file, and stores the same bytes again.
    pub fn renew_file(&self, aging: &AgingFile) -> Result<(), Unreadable> {
        let AgingFile { name, change_file, size, .. } = aging;
        let _turn = self.await_large_turn(2 * size);
        let mut file = self.open_stored(name).map_err(|error| self.unopened(name, error))?;
        let plaintext = self.decrypt(name, file.try_clone())?;
        let checked = match change_file {
            Some(change_file) => ChangeFileReader::new(plaintext, *change_file).check().map(drop),
            None => BaseBackupReader::new(plaintext, self.database()).check().map(drop),
        };
        checked.map_err(self.damaged(name))?;
        let path = self.path("renewed.partial");
        remove(&path);
        let copied = file.rewind().and_then(|()| io::copy(&mut file, &mut create(&path)?));
        drop(file);
        let stored = copied.map_err(at(path.display())).and_then(|_| self.destination.publish(&path, name));
        remove(&path);
        stored.map_err(Unreadable::Failed)
    }
}
