//! Merges the small change files of a continuous backup into larger ones.
//!
//! Steady writes produce a change file every few seconds, or 1.7 million in six months. Listing them takes
//! minutes, and a restore would need thousands of requests. So the writer concatenates the transactions of
//! consecutive files, the *sources*, into one *merged file*. The merged file is an ordinary change file, in
//! which each transaction keeps its index and its time. The module `merge_plan` chooses the sources.
//!
//! For example, `changes-100-110`, `changes-110-125` and `changes-125-130` are merged in three steps:
//!
//! 1. Replay the sources on the [digest] of the database at index 100, as a restore would, and copy their
//!    transactions into a temporary file. Checksums alone would not do: the merged file has only the digest
//!    at 130, so a source from another history would go unnoticed if later transactions overwrite its pages.
//! 2. Read the temporary file back, and store it as `changes-100-130`.
//! 3. After a *grace period* of an hour, read `changes-100-130` from the storage, and remove the sources.
//!
//! Downloads from a bucket cost money, so a running writer downloads each source once, and nothing else. It
//! keeps the digest from one merge to the next, also past a base backup. And step 3 does not read a file that
//! this writer has uploaded, because the bucket has verified the checksum of the upload.
//!
//! # Why this is safe
//!
//! * **Crash.** Change files may overlap, so the backup is valid after each step and after each removal. The
//!   next writer sees from the names and the modification times what remains to be done.
//! * **Off-site copy.** A tool such as `cp` lists a directory and then copies the files. If it lists before
//!   step 2, the sources remain for another hour. If it lists after step 2, it finds the merged file.
//! * **Restore.** The same argument applies. A restore that takes longer lists again (see `fetch`).
//! * **Corruption.** A corrupt source fails step 1, and all sources stay. A corrupt merged file fails step 3,
//!   and is written again from the sources.
//!
//! [digest]: ../../../../docs/internals/glossary.md#digest

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::contents::{BackupContents, ChangeFileRange, Point, RestoreTarget};
use super::data_files::{ChangeFileReader, ChangeFileWriter, ChangeHeader};
use super::digest::{DatabasePage, RunningDigest};
use super::errors::{Unreadable, at};
use super::fetch::ChangeFileFetcher;
use super::files::Archive;
use super::merge_plan::{CoveringFile, MergeTimes, covering_files, merge_groups};
use super::replay::{CommitReader, Replay};

/// A base backup larger than this many bytes is read only for merges that save [`SAVED_FILES_MIN`] files.
const SMALL_BASE_BACKUP_SIZE: u64 = 1 << 20;
const SAVED_FILES_MIN: usize = 8;
/// During the grace period, a merge needs twice the space. The free space of a directory must be this many
/// times the size of the duplicates, so that merging a backlog does not fill the disk.
const FREE_SPACE_FACTOR: u64 = 4;

/// The state that the writer of a backup keeps from one [`MergePass`] to the next.
#[derive(Default)]
pub struct MergeMemory {
    /// The index that the last merge has reached, and the digest there. The next merge continues from this
    /// state, and so need not read a base backup.
    replayed: Option<(u64, RunningDigest)>,
    /// The names of the merged files that this writer has uploaded, until their sources are removed.
    uploaded: BTreeSet<String>,
    /// The indexes of base backups after which a file is corrupt. The change files from there to the next
    /// base backup are not merged.
    damaged_after: BTreeSet<u64>,
    /// The names of files that cover other files, but could not be shown to replace them.
    unproven: BTreeSet<String>,
}

/// The results of a [`MergePass`].
#[derive(Default)]
pub struct MergeOutcome {
    /// Number of files that were merged, and number of files that they were merged into.
    pub sources: usize,
    pub merged: usize,
    pub removed: usize,
    /// An error for each corrupt file that was found, except for `newest_damage`.
    pub damage: Vec<anyhow::Error>,
    /// The error for a corrupt file on which the newest state depends, so that a base backup is needed.
    pub newest_damage: Option<anyhow::Error>,
    /// The time at which more work is due, in milliseconds since 1970.
    pub due_ms: Option<u64>,
}

impl MergeOutcome {
    /// Records a corrupt file. `is_current` says that the newest state depends on the file.
    pub fn note_damage(&mut self, problem: anyhow::Error, is_current: bool) {
        if is_current && self.newest_damage.is_none() {
            self.newest_damage = Some(problem);
        } else {
            self.damage.push(problem);
        }
    }
}

/// One pass over the listing of a backup. Nothing else may prune the backup meanwhile.
pub struct MergePass<'a> {
    pub archive: &'a Archive,
    pub contents: &'a BackupContents,
    pub times: MergeTimes,
    pub now_ms: u64,
    pub memory: &'a mut MergeMemory,
    pub outcome: &'a mut MergeOutcome,
    /// Called after each step. If it returns true, the remaining work is left to the next pass.
    pub must_pause: &'a dyn Fn() -> bool,
}

impl MergePass<'_> {
    /// Removes the sources whose grace period is over, and merges the files whose window is over.
    /// `is_unchanged` says that the database has had no transaction since its newest base backup.
    ///
    /// Removal comes first, so that a storage that refuses removals does not get ever more duplicates.
    pub fn run(&mut self, is_unchanged: bool) -> Result<()> {
        let mut duplicate_size = 0;
        self.memory.uploaded.retain(|name| self.contents.file_size(name) > 0);
        for file in covering_files(&self.contents.change_files) {
            if !file.may_replace_covered() || self.memory.unproven.contains(&file.change_file.name()) {
                continue;
            }
            let due_ms = self.contents.grace_end_ms(file.change_file, self.times);
            if self.now_ms < due_ms {
                duplicate_size += self.contents.file_size(&file.change_file.name());
                self.continue_at(due_ms);
                continue;
            }
            self.remove_sources(&file)?;
            if (self.must_pause)() {
                self.continue_at(self.now_ms);
                return Ok(());
            }
        }
        self.merge_all(is_unchanged, duplicate_size)
    }

    fn continue_at(&mut self, due_ms: u64) {
        self.outcome.due_ms = Some(self.outcome.due_ms.map_or(due_ms, |earlier| earlier.min(due_ms)));
    }

    fn remove_sources(&mut self, file: &CoveringFile) -> Result<()> {
        let name = file.change_file.name();
        let removed = if self.memory.uploaded.remove(&name) {
            self.archive.remove_all_covered(file)
        } else {
            let _turn = self.archive.await_large_turn(self.contents.file_size(&name));
            self.archive.remove_covered(file)
        };
        let is_handled = match removed {
            Ok(count) => {
                self.outcome.removed += count;
                count > 0
            }
            Err(Unreadable::Failed(problem)) => return Err(problem),
            Err(Unreadable::Damaged(problem)) => {
                self.outcome.damage.push(problem);
                let sources =
                    Vec::from_iter(covering_files(&file.covered).iter().map(|file| file.change_file));
                self.merge(&sources, file.change_file)?
            }
        };
        if !is_handled {
            self.memory.unproven.insert(name);
        }
        Ok(())
    }

    fn merge_all(&mut self, is_unchanged: bool, mut duplicate_size: u64) -> Result<()> {
        let groups = merge_groups(self.contents, self.times, is_unchanged);
        let mut saved_files: BTreeMap<Option<u64>, usize> = BTreeMap::new();
        for group in &groups {
            let copy = self.base_backup_of(group.merged).map(Point::index);
            *saved_files.entry(copy).or_default() += group.sources.len() - 1;
        }
        for group in groups {
            let Some(copy) = self.base_backup_of(group.merged) else { continue };
            let is_worthwhile = saved_files[&Some(copy.index())] >= SAVED_FILES_MIN
                || self.contents.file_size(&copy.base_backup_name()) <= SMALL_BASE_BACKUP_SIZE
                || self.resumption(copy, group.merged).is_some();
            if !is_worthwhile {
                continue;
            }
            let due_ms = self.times.merge_time_ms(group.merged.end.time_ms);
            if self.now_ms < due_ms {
                self.continue_at(due_ms);
                continue;
            }
            if self.archive.destination.storage.free_space() / FREE_SPACE_FACTOR < duplicate_size + group.size
            {
                self.continue_at(self.now_ms + self.times.grace_ms);
                break;
            }
            if self.merge(&group.sources, group.merged)? {
                duplicate_size += group.size;
                if (self.must_pause)() {
                    self.continue_at(self.now_ms);
                    break;
                }
            }
        }
        Ok(())
    }

    fn base_backup_of(&self, change_file: ChangeFileRange) -> Option<Point> {
        self.contents.base_backups.iter().rfind(|copy| copy.index() <= change_file.after).copied()
    }

    /// Returns the change files that lead from the index `start` to the start of `merged`, or `None` if there
    /// is a gap.
    fn preceding(&self, start: u64, merged: ChangeFileRange) -> Option<Vec<ChangeFileRange>> {
        let mut files = Vec::new();
        if start < merged.after {
            files = self
                .contents
                .follow(Point::new(start, 0, 0), RestoreTarget::Index(merged.after))
                .change_files;
        }
        (start <= merged.after && leads(start, &files, merged.after)).then_some(files)
    }

    /// Returns the change files that lead from the remembered digest to the start of `merged`. Returns `None`
    /// if there are none, or if it is cheaper to start from the base backup `copy`.
    fn resumption(&self, copy: Point, merged: ChangeFileRange) -> Option<Vec<ChangeFileRange>> {
        let files = self.preceding(self.memory.replayed.as_ref()?.0, merged)?;
        let detour = files.iter().filter(|file| file.end.index() <= copy.index());
        let detour_size: u64 = detour.map(|file| self.contents.file_size(&file.name())).sum();
        (detour_size <= self.contents.file_size(&copy.base_backup_name())).then_some(files)
    }

    /// Merges `sources` into the file `merged`. Returns false if a gap or a corrupt file prevents that.
    fn merge(&mut self, sources: &[ChangeFileRange], merged: ChangeFileRange) -> Result<bool> {
        let Some(copy) = self.base_backup_of(merged) else { return Ok(false) };
        if self.memory.damaged_after.contains(&copy.index()) {
            return Ok(false);
        }
        let resumption = self.resumption(copy, merged);
        let passes_copy = resumption.iter().flatten().any(|file| file.after < copy.index());
        let mut written = self.write_merged(copy, resumption, sources, merged);
        if passes_copy && matches!(written, Err(Unreadable::Damaged(_))) {
            // The corrupt file may be before the base backup, where it does not concern these sources.
            written = self.write_merged(copy, None, sources, merged);
        }
        match written {
            Ok(true) => {
                self.outcome.sources += sources.len();
                self.outcome.merged += 1;
                self.continue_at(self.now_ms + self.times.grace_ms);
                Ok(true)
            }
            Ok(false) => Ok(false),
            Err(Unreadable::Failed(problem)) => Err(problem),
            Err(Unreadable::Damaged(problem)) => {
                self.memory.damaged_after.insert(copy.index());
                self.outcome.note_damage(problem, self.contents.base_backups.last() == Some(&copy));
                Ok(false)
            }
        }
    }

    /// Writes and stores `merged`. Starts from the remembered digest if `resumption` has the files that lead
    /// from there to the sources, and otherwise from the base backup `copy`.
    fn write_merged(
        &mut self,
        copy: Point,
        resumption: Option<Vec<ChangeFileRange>>,
        sources: &[ChangeFileRange],
        merged: ChangeFileRange,
    ) -> Result<bool, Unreadable> {
        let archive = self.archive;
        let is_resumed = resumption.is_some();
        let preceding = resumption.or_else(|| self.preceding(copy.index(), merged));
        let Some(preceding) = preceding.filter(|_| leads(merged.after, sources, merged.end.index())) else {
            return Ok(false);
        };
        let size_of = |files: &[ChangeFileRange]| -> u64 {
            files.iter().map(|file| self.contents.file_size(&file.name())).sum()
        };
        let copy_size = if is_resumed { 0 } else { self.contents.file_size(&copy.base_backup_name()) };
        let _turn = archive.await_large_turn(copy_size.max(size_of(&preceding)).max(2 * size_of(sources)));
        // Work on a copy of the digest, so that a failure does not make the next attempt read a base backup.
        let mut replay = match self.memory.replayed.as_ref().filter(|_| is_resumed) {
            Some((index, digest)) => Replay::resume(archive, *index, digest.clone()),
            None => {
                let replay = Replay::begin(archive, copy)?;
                self.memory.replayed = Some((replay.reached, replay.digest.clone()));
                replay
            }
        };
        replay.apply_all(self.contents, &preceding)?;
        let path = archive.path("merged.partial");
        let writer = ChangeFileWriter::create(path.clone(), merged.after, archive.destination.key);
        let mut writer = writer.map_err(at(path.display())).map_err(Unreadable::Failed)?;
        for fetched in ChangeFileFetcher::new(archive, self.contents, sources) {
            // The thread that follows the cluster may have replaced an empty file with a longer one.
            if !merged.covers(fetched.change_file) {
                return Ok(false);
            }
            let _ = replay.apply(fetched.change_file, &fetched.file?, &mut writer)?;
        }
        if replay.reached != merged.end.index() {
            return Ok(false);
        }
        archive.store_change_file(writer, merged.end, replay.digest.sum()).map_err(Unreadable::Failed)?;
        self.memory.replayed = Some((replay.reached, replay.digest));
        if archive.is_in_bucket() {
            self.memory.uploaded.insert(merged.name());
        }
        Ok(true)
    }
}

/// Appends the commits that the merged file does not have yet.
impl CommitReader for ChangeFileWriter {
    fn begin_commit(&mut self, head: &ChangeHeader, _is_new: bool) -> Result<bool> {
        let is_missing = self.last < head.index;
        if is_missing {
            self.write_header(head).map_err(at("cannot write the merged file"))?;
        }
        Ok(is_missing)
    }

    fn page(&mut self, _number: u32, page: &DatabasePage) -> Result<()> {
        self.write(page).map_err(at("cannot write the merged file"))
    }
}

/// Returns whether `change_files` lead without a gap from the index `start` to at least the index `end`.
fn leads(start: u64, change_files: &[ChangeFileRange], end: u64) -> bool {
    let mut reached = start;
    for change_file in change_files {
        if change_file.after > reached {
            return false;
        }
        reached = reached.max(change_file.end.index());
    }
    reached >= end
}

impl Archive {
    /// Removes the sources of all intact merged files without waiting for the grace period, to make room on a
    /// full disk. Returns the number of removed files.
    pub fn remove_merged_sources(&self) -> Result<usize> {
        // For a bucket, the full disk is that of `TMPDIR`.
        if self.destination.storage.is_remote() {
            return Ok(0);
        }
        let mut removed = 0;
        let files = covering_files(&self.contents()?.change_files);
        for file in files.iter().filter(|file| file.may_replace_covered()) {
            match self.remove_covered(file) {
                Ok(count) => removed += count,
                Err(Unreadable::Damaged(_)) => {}
                Err(Unreadable::Failed(problem)) => return Err(problem),
            }
        }
        Ok(removed)
    }

    /// Removes the files that `file` covers, if `file` is intact and ends with the same state as the last of
    /// them. Returns the number of removed files.
    fn remove_covered(&self, file: &CoveringFile) -> Result<usize, Unreadable> {
        let Some(last) = file.covered.last() else { return Ok(0) };
        let read = |change_file: ChangeFileRange| {
            let name = change_file.name();
            match self.open_stored(&name) {
                // The thread that follows the cluster has replaced an empty file.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
                opened => {
                    let reader = ChangeFileReader::new(self.decrypt(&name, opened)?, change_file);
                    reader.check().map(Some).map_err(self.damaged(&name))
                }
            }
        };
        let Some(digest) = read(file.change_file)? else { return Ok(0) };
        let expected = match read(*last) {
            Ok(Some(expected)) => expected,
            Ok(None) | Err(Unreadable::Damaged(_)) => return Ok(0),
            Err(failed) => return Err(failed),
        };
        // A file of format version 1 has no digest.
        if expected.is_some() && digest != expected {
            return Ok(0);
        }
        self.remove_all_covered(file)
    }

    /// Removes the files that `file` covers, without a check. Returns their number.
    fn remove_all_covered(&self, file: &CoveringFile) -> Result<usize, Unreadable> {
        let Some((last, others)) = file.covered.split_last() else { return Ok(0) };
        let names = Vec::from_iter(others.iter().map(|change_file| change_file.name()));
        self.destination.remove_in_parallel(&names).map_err(Unreadable::Failed)?;
        // This file goes last, because the next writer needs it for its check after a crash.
        self.remove_change_file(*last).map_err(Unreadable::Failed)?;
        Ok(file.covered.len())
    }
}

#[cfg(test)]
#[path = "merge_test.rs"]
mod tests;
