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
//! After a jump of all clocks by a year, every state would look expired, and nothing tells such a jump from a
//! year in which the backup was stopped. So a state ages only while the backup is running: a pause between
//! two times in the backup counts as at most a quarter of the retention. With a retention of 8 days, the run
//! after the jump removes the oldest 2 days, and keeps 6. An unchanged or deleted database gets no new files
//! that would show the passing of time, so [`Archive::record_run`] adds files named `ran-TIME`.
//!
//! An old base backup may have become corrupt on disk, and pruning must not remove the last intact one. There
//! are two cases:
//!
//! * A new base backup has just been stored, and its checksums have been verified. An intact base backup is
//!   then certain to remain, so [`Archive::prune_after`] needs no further check.
//! * At any other time, [`Archive::prune_checked`] first verifies the oldest base backup that would remain.
//!   If that file is corrupt, the base backup before it is kept too, and is verified in the same way.

use anyhow::Result;

use super::contents::{BackupContents, Point, run_name};
use super::errors::Unreadable;
use super::files::Archive;
use super::replay::Replay;

/// A pause of this many milliseconds counts in full, however short the retention is.
const PAUSE_COUNTED_MIN_MS: u64 = 60_000;

/// Returns the longest pause of a backup that counts in full towards the retention period `keep_ms`.
fn counted_pause_ms(keep_ms: u64) -> u64 {
    (keep_ms / 4).max(PAUSE_COUNTED_MIN_MS)
}

/// Returns the interval at which [`Archive::record_run`] should be called, in milliseconds.
pub fn run_period_ms(keep_ms: u64) -> u64 {
    counted_pause_ms(keep_ms) / 2
}

impl BackupContents {
    /// Returns the times of the files that stay until they expire, unlike an empty change file.
    fn lasting_times_ms(&self) -> impl Iterator<Item = u64> {
        let points = self.base_backups.iter().chain(&self.deletions);
        points.map(|point| point.time_ms).chain(self.runs_ms.iter().copied())
    }

    /// Returns the time at which a retention period of `keep_ms` starts at `now_ms`, if long pauses of the
    /// backup count as the module header says.
    pub fn kept_since_ms(&self, keep_ms: u64, now_ms: u64) -> u64 {
        let change_times = self.change_files.iter().map(|change_file| change_file.end.time_ms);
        let mut times_ms = Vec::from_iter(self.lasting_times_ms().chain(change_times));
        times_ms.retain(|time_ms| *time_ms <= now_ms);
        times_ms.sort_unstable();
        let mut remaining_ms = keep_ms;
        let mut later_ms = now_ms;
        for time_ms in times_ms.into_iter().rev() {
            let counted_ms = (later_ms - time_ms).min(counted_pause_ms(keep_ms));
            if counted_ms >= remaining_ms {
                break;
            }
            remaining_ms -= counted_ms;
            later_ms = time_ms;
        }
        later_ms.saturating_sub(remaining_ms)
    }
}

impl Archive {
    /// Records that the backup is running at `now_ms`, if states are waiting to expire and no recent file
    /// shows that. `contents` are the backup's files.
    pub fn record_run(&self, contents: &BackupContents, keep_ms: u64, now_ms: u64) -> Result<()> {
        let can_expire = contents.base_backups.len() > usize::from(contents.deletion().is_none());
        let recent = now_ms.saturating_sub(run_period_ms(keep_ms))..=now_ms;
        if !can_expire || contents.lasting_times_ms().any(|time_ms| recent.contains(&time_ms)) {
            return Ok(());
        }
        self.destination.add_text(&run_name(now_ms), "The backup was running\n")
    }

    /// Removes the files that are not needed to restore the states since `since_ms`, and returns their
    /// number. First reads the oldest base backup that would remain. If that file is corrupt, keeps the base
    /// backup before it, which is checked in the same way.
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

    /// Works like [`Archive::prune_checked`] without the check, right after the base backup `copy` has been
    /// stored and read back. If there are base backups of the same state with a later time, removes those
    /// instead. That time comes from a wrong clock, and would make readers prefer those files to `copy`.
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
        match Replay::begin(self, copy) {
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
