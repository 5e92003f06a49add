//! Decides from the listing of a continuous backup which change files to merge. This module does no I/O.
//!
//! Time is divided into *windows* of 20 minutes. Once a window is over, the change files that end in it are
//! merged into one file. The merged file ends in the same window and is alone there, so it is not merged
//! again, and no record of past merges is needed.
//!
//! The length of a window balances two costs. With a change file every 9 seconds and a daily base backup, six
//! months have 13,200 merged files. A restore reads at most 72 merged files, and about 150 small files
//! that are not merged yet.
//!
//! A merged file never spans a base backup. So pruning can remove everything before a base backup, and a
//! corrupt merged file never affects the states after the next base backup.

use std::cmp::Reverse;
use std::time::Duration;

use super::contents::{BackupContents, ChangeFileRange};

const WINDOW: Duration = Duration::from_secs(20 * 60);
const GRACE_PERIOD: Duration = Duration::from_secs(60 * 60);
/// Maximum total size of the files that are merged into one, in bytes.
const MERGED_SIZE_MAX: u64 = 64 << 20;
/// A file of this many bytes is not merged, because its transfer costs far more than its request.
const LARGE_SIZE: u64 = 16 << 20;
/// Number of change files after the base backup of an unchanged database at which they are merged.
const EMPTY_FILES_MAX: usize = 8;

/// The times that govern merging, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct MergeTimes {
    pub window_ms: u64,
    /// The *grace period*: the time for which the sources of a merged file remain after the merge.
    pub grace_ms: u64,
}

impl MergeTimes {
    /// Returns the times for a backup with this interval between base backups. Neither time is longer than
    /// the interval, because a backup with frequent base backups may keep its files only briefly.
    pub fn new(copy_every: Duration) -> MergeTimes {
        let limited = |time: Duration| (time.min(copy_every).as_millis() as u64).max(1);
        MergeTimes { window_ms: limited(WINDOW), grace_ms: limited(GRACE_PERIOD) }
    }

    /// Returns the time from which the window that contains `time_ms` is merged. That is a little after its
    /// end, because the times of commits come from the leader's clock, which may be behind.
    pub fn merge_time_ms(self, time_ms: u64) -> u64 {
        (time_ms - time_ms % self.window_ms).saturating_add(self.window_ms + self.window_ms / 10)
    }
}

/// A change file that no other file covers, together with the files that it covers.
pub struct CoveringFile {
    pub change_file: ChangeFileRange,
    /// The files whose ranges lie inside `change_file`, sorted by their ends. If `change_file` is a
    /// merged file, these are its remaining sources.
    pub covered: Vec<ChangeFileRange>,
}

/// Returns those of `change_files` that no other file covers, oldest first.
pub fn covering_files(change_files: &[ChangeFileRange]) -> Vec<CoveringFile> {
    let mut change_files = change_files.to_vec();
    change_files.sort_by_key(|change_file| (change_file.after, Reverse(change_file.end.order())));
    let mut files: Vec<CoveringFile> = Vec::new();
    for change_file in change_files {
        match files.last_mut() {
            Some(last) if last.change_file.covers(change_file) => last.covered.push(change_file),
            _ => files.push(CoveringFile { change_file, covered: Vec::new() }),
        }
    }
    for file in &mut files {
        file.covered.sort_by_key(|change_file| change_file.end.order());
    }
    files
}

/// Two or more consecutive change files that are to become one file.
pub struct MergeGroup {
    pub merged: ChangeFileRange,
    pub sources: Vec<ChangeFileRange>,
    /// Total size of the sources, in bytes.
    pub size: u64,
}

/// Returns the groups of change files to merge, oldest first, including those whose window is not over.
///
/// `is_unchanged` says that the database has had no transaction since its newest base backup. Such a database
/// gets no new base backup, but each run of a cron job may add an empty change file. Those files are merged
/// regardless of their windows, because they would otherwise accumulate forever.
pub fn merge_groups(contents: &BackupContents, times: MergeTimes, is_unchanged: bool) -> Vec<MergeGroup> {
    let copies = &contents.base_backups;
    let files = covering_files(&contents.change_files);
    let is_empty = |change_file: ChangeFileRange| {
        is_unchanged && copies.last().is_some_and(|copy| copy.index() <= change_file.after)
    };
    let has_many_empty = files.iter().filter(|file| is_empty(file.change_file)).count() >= EMPTY_FILES_MAX;
    let newest = files.last().map(|file| file.change_file);
    let mut groups: Vec<MergeGroup> = Vec::new();
    let mut previous_key = None;
    for CoveringFile { change_file, .. } in files {
        // The newest file keeps its window, because that window may never be over when a cron job looks.
        let ignores_window = has_many_empty && is_empty(change_file) && Some(change_file) != newest;
        let window = (!ignores_window).then(|| times.merge_time_ms(change_file.end.time_ms));
        let copies_at_start = copies.partition_point(|copy| copy.index() <= change_file.after);
        let spans_copy =
            copies.get(copies_at_start).is_some_and(|copy| copy.index() < change_file.end.index());
        let size = contents.file_size(&change_file.name());
        if copies_at_start == 0 || spans_copy || size >= LARGE_SIZE {
            previous_key = None;
            continue;
        }
        let is_same_key = previous_key.replace((copies_at_start, window)) == Some((copies_at_start, window));
        let fits = |group: &MergeGroup| {
            let end = group.merged.end;
            change_file.after <= end.index()
                && end.time_ms <= change_file.end.time_ms
                && group.size + size <= MERGED_SIZE_MAX
        };
        match groups.last_mut() {
            Some(group) if is_same_key && fits(group) => {
                group.merged.end = change_file.end;
                group.sources.push(change_file);
                group.size += size;
            }
            _ => groups.push(MergeGroup { merged: change_file, sources: vec![change_file], size }),
        }
    }
    groups.retain(|group| group.sources.len() > 1);
    groups
}

impl BackupContents {
    /// Returns the time at which the grace period of the files that `merged` covers is over.
    pub(super) fn grace_end_ms(&self, merged: ChangeFileRange, times: MergeTimes) -> u64 {
        self.written_ms(&merged.name(), merged.end).saturating_add(times.grace_ms)
    }

    /// Returns the time from which at least `count` change files can be merged or removed, if there is one.
    pub fn merge_due_ms(&self, times: MergeTimes, count: usize) -> Option<u64> {
        let mut steps = Vec::new();
        for group in merge_groups(self, times, false) {
            steps.push((times.merge_time_ms(group.merged.end.time_ms), group.sources.len()));
        }
        for file in covering_files(&self.change_files).iter().filter(|file| file.may_replace_covered()) {
            steps.push((self.grace_end_ms(file.change_file, times), file.covered.len()));
        }
        steps.sort_unstable();
        let mut total = 0;
        for (due_ms, files) in steps {
            total += files;
            if total >= count {
                return Some(due_ms);
            }
        }
        None
    }
}

impl CoveringFile {
    /// Returns whether this file may have been written to replace the covered files. That is not so if the
    /// covered files only record idle time at the index after which this file starts.
    pub fn may_replace_covered(&self) -> bool {
        let Some(last) = self.covered.last() else { return false };
        last.end.index() > self.change_file.after || last.end.index() == self.change_file.end.index()
    }
}
