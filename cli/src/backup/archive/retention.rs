//! Removes the files of a continuous backup that are older than its retention period (`--keep`).
//!
//! A backup consists of *base backups* (full copies of a database) and *change files* (the pages that later
//! transactions wrote). Files cannot be removed by their age alone, because a recent state is restored from
//! an older base backup and all change files since. So we keep the newest base backup that is older than the
//! retention period, and everything after it. Removing the files before that base backup is called *pruning*.
//!
//! For example, take a daily base backup at midnight and a retention of 7 days. At noon on the 10th, the
//! oldest state to keep is that of noon on the 3rd. That state needs the base backup from the start of the
//! 3rd, so only the files before that base backup are removed.
//!
//! The backup process prunes when it starts, and whenever a base backup is due or needed. Pruning never
//! removes a state within the retention period, nor the last base backup of a database that still exists.
//!
//! An old base backup may have become corrupt on disk, and pruning must not remove the last intact one. There
//! are two cases:
//!
//! * A new base backup has just been stored, and its checksums have been verified. An intact base backup is
//!   then certain to remain, so [`Archive::prune`] needs no further check.
//! * At any other time, [`Archive::prune_checked`] first verifies the oldest base backup that would remain.
//!   If that file is corrupt, the base backup before it is kept too, and is verified in the same way.

use anyhow::Result;

use super::contents::{BackupContents, Point};
use super::errors::Unreadable;
use super::files::Archive;
use super::replay::Replay;

impl Archive {
    /// Removes the files that are not needed to restore the states since `since_ms`, and returns their
    /// number. Call this only right after a base backup was stored and read back. That base backup remains
    /// usable even if the older ones are corrupt.
    pub fn prune(&self, since_ms: u64) -> Result<usize> {
        let contents = self.contents()?;
        let Some(oldest) = contents.oldest_needed(since_ms) else { return Ok(0) };
        self.remove_all(&contents.outdated(oldest, since_ms))
    }

    /// Works like [`Archive::prune`], but is safe at any time. First reads the oldest base backup that would
    /// remain. If that file is corrupt, keeps the base backup before it, which is checked in the same way.
    pub fn prune_checked(&self, since_ms: u64) -> Result<usize> {
        let contents = self.contents()?;
        let Some(needed) = contents.oldest_needed(since_ms) else { return Ok(0) };
        for oldest in contents.base_backups.iter().rev().filter(|copy| copy.order() <= needed.order()) {
            if contents.base_backups.first() == Some(oldest) || self.is_sound(&contents, *oldest)? {
                return self.remove_all(&contents.outdated(*oldest, since_ms));
            }
        }
        Ok(0)
    }

    /// Works like [`Archive::prune`] after the base backup `copy` has been stored. If there are base backups
    /// of the same state with a later time, removes those instead. That time comes from a wrong clock, and
    /// would make readers prefer those files to `copy`.
    pub fn prune_after(&self, copy: Point, since_ms: u64) -> Result<usize> {
        let contents = self.contents()?;
        let mut twins = contents.base_backups.clone();
        twins.retain(|twin| twin.position == copy.position && twin.time_ms > copy.time_ms);
        let mut names = Vec::from_iter(twins.into_iter().map(Point::base_backup_name));
        if let Some(oldest) = contents.oldest_needed(since_ms).filter(|_| names.is_empty()) {
            names = contents.outdated(oldest, since_ms);
        }
        self.remove_all(&names)
    }

    /// Removes all states of a deleted database, and returns the number of removed files. The record of the
    /// deletion stays.
    pub fn remove_states(&self, contents: &BackupContents) -> Result<usize> {
        self.remove_all(&contents.all_states())
    }

    fn is_sound(&self, contents: &BackupContents, copy: Point) -> Result<bool> {
        let _turn = self.await_large_turn(contents.file_size(&copy.base_backup_name()));
        match Replay::begin(self, copy, None) {
            Ok(_) => Ok(true),
            Err(Unreadable::Damaged(_)) => Ok(false),
            Err(Unreadable::Failed(problem)) => Err(problem),
        }
    }

    fn remove_all(&self, names: &[String]) -> Result<usize> {
        for name in names {
            self.destination.remove(name)?;
        }
        Ok(names.len())
    }
}
