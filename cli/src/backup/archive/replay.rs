//! Reconstructs a past state of a database from the files of its continuous backup.
//!
//! A backup consists of *base backups* (full copies of the database) and *change files* (the pages that later
//! transactions wrote). To restore a state, we decompress the newest base backup before that state into the
//! output file. We then write the pages of each later transaction into the output file, until we reach the
//! requested log index or time.
//!
//! The checksums inside a file show that the file is intact, but not that it belongs after the preceding
//! file. A file from another cluster could yield a database that never existed. So each change file ends with
//! the *[digest]* of the database at that point: the sum of the hashes of all its pages. The replay keeps its
//! own digest, by remembering the hash of each page and replacing that hash when a transaction writes the
//! page. At the end of each change file, the replay fails if the two digests differ.
//!
//! For example, a base backup is at index 100, and a change file has the transactions 110, 130 and 150. To
//! restore index 130, we write the pages of 110 and 130 to the output file. The stored digest describes the
//! state after 150, so we also hash the pages of 150, but do not write them.
//!
//! [digest]: ../../../../docs/internals/glossary.md#digest

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::sync::mpsc::sync_channel;
use std::thread;

use anyhow::{Result, anyhow};

use super::contents::{BackupContents, ChangeFileRange, Point, RestorePlan, RestoreTarget};
use super::data_files::{BaseBackupReader, ChangeFileReader, ChangeFileWriter};
use super::digest::{DatabasePage, DigestChange, PAGE_SIZE, RunningDigest};
use super::errors::{Unreadable, at};
use super::fetch::{ChangeFileFetcher, FetchedChangeFile};
use super::files::Archive;
use super::timeline::DatedIndex;
use crate::backup::time::{NEWEST, is_clearly_after};
use crate::error::render;
use crate::files::make_empty;
use crate::output::print_warning;
use crate::output::progress::ProgressLine;

/// Maximum number of corrupt files that a restore tries to do without.
const FALLBACKS_MAX: usize = 3;
/// Maximum number of empty change files that a restore by time looks past for the next transaction.
const EMPTY_FILES_MAX: usize = 4;
/// Maximum number of decompressed chunks of a base backup that wait to be written.
const QUEUED_CHUNKS_MAX: usize = 16;

fn unwritable(error: io::Error) -> Unreadable {
    Unreadable::Failed(anyhow!(error).context("cannot write the state"))
}

/// Describes the state that a restore has written to its output file.
#[derive(Debug, Clone, Copy)]
pub struct RestoredState {
    /// Log index of the last transaction in the state, or of the base backup if no transaction was applied.
    pub index: u64,
    /// Time by which that index was committed, in milliseconds since 1970.
    pub time_ms: u64,
    /// Digest of the database, comparable with the servers' table `dqlite_digests`.
    pub digest: u64,
    /// Time up to which the backup knows the history. If this is before the requested time, the state may
    /// lack later commits.
    pub known_ms: u64,
    /// Whether the last transaction in the state deleted the database.
    pub is_deleted: bool,
}

impl RestoredState {
    /// If this state is the empty one after a deletion, prints the option that restores the state before the
    /// deletion.
    pub fn print_deletion_hint(&self) {
        if self.is_deleted {
            let index = self.index;
            let last = index - 1;
            eprintln!(
                "This state is empty: the transaction at index {index} has deleted the database. \
                 --index {last} restores the state before the deletion"
            );
        }
    }
}

/// Describes the state from which a restarted backup continues.
pub struct StoredState {
    pub digest: RunningDigest,
    /// Whether a new base backup would add nothing: no transaction follows the stored base backup, and each
    /// identity of the encryption key can read that file.
    pub is_base_backup_current: bool,
    /// The base backup or the transaction after it that has the latest time.
    pub latest: DatedIndex,
}

/// A replay in progress. It always computes the digest, and can also write the database to a file.
pub(super) struct Replay<'a> {
    archive: &'a Archive,
    /// Log index up to which all transactions have been applied to `digest`.
    pub reached: u64,
    pub digest: RunningDigest,
    /// The applied transaction with the latest time, if any has been applied.
    latest: Option<DatedIndex>,
    /// The first transaction that is not part of the requested state, once it has been seen.
    left_out: Option<DatedIndex>,
    /// The change file that was read last.
    last_change_file: Option<ChangeFileRange>,
    /// The output file and the requested state. Becomes `None` at the first transaction that is not part of
    /// that state.
    out: Option<(&'a File, RestoreTarget)>,
    /// The state that the output file currently has.
    written: RestoredState,
    /// The latest time of any transaction that has been written to the output file.
    written_latest_ms: u64,
    /// Digests and file names of base backups, by index and time. When the replay passes one of these base
    /// backups, the digests must be equal. Only [`Archive::verify`] fills this map.
    pub copies: BTreeMap<(u64, u64), (u64, String)>,
}

impl Archive {
    /// Writes the state `target` of the database into `file`. If a file is corrupt, starts again with other
    /// files that reach as far: an older base backup, or the sources of a merged change file.
    pub fn restore(
        &self,
        contents: &BackupContents,
        target: RestoreTarget,
        file: &File,
    ) -> Result<RestoredState> {
        let mut plan = contents.plan(target)?;
        let end = plan.end;
        let mut usable = Cow::Borrowed(contents);
        let mut fallbacks = 0;
        loop {
            let (unreadable, change_file) = match Replay::begin(self, plan.base_backup, Some((file, target)))
            {
                Ok(mut replay) => match replay.reach_target(&usable, &plan, target) {
                    Ok(()) => {
                        if replay.has_doubtful_time(&usable, end, target) {
                            print_warning(&doubtful_time(self.database(), replay.written.index));
                        }
                        return Ok(RestoredState { known_ms: end.time_ms, ..replay.written });
                    }
                    Err(unreadable) => (unreadable, replay.last_change_file),
                },
                Err(unreadable) => (unreadable, None),
            };
            let problem = match unreadable {
                Unreadable::Damaged(problem) if fallbacks < FALLBACKS_MAX => problem,
                _ => return Err(unreadable.into()),
            };
            fallbacks += 1;
            if usable.is_excerpt {
                usable = Cow::Owned(self.contents()?);
            }
            let mut copy = plan.base_backup;
            if let Some(change_file) = change_file {
                usable.to_mut().change_files.retain(|other| *other != change_file);
            } else {
                let older = usable.base_backups.iter().rfind(|older| older.order() < copy.order());
                let Some(older) = older else { return Err(problem) };
                copy = *older;
            }
            plan = usable.follow(copy, target);
            if plan.end.index() < end.index() && target.is_after(plan.end) {
                return Err(problem);
            }
            let substitute =
                if change_file.is_some() { "Other files take" } else { "An older base backup takes" };
            eprintln!("{}. {substitute} its place", render(&problem));
        }
    }

    /// Returns the first transaction in `change_file`, or `None` if the file is empty.
    fn first_transaction(&self, change_file: ChangeFileRange) -> Result<Option<DatedIndex>> {
        let name = change_file.name();
        let head =
            ChangeFileReader::new(self.decrypt(&name, self.open_stored(&name))?, change_file).change()?;
        Ok(head.map(|head| DatedIndex { index: head.index, time_ms: head.time_ms }))
    }

    /// Reads the files of `plan`, and describes the state at their end. Writes nothing.
    pub fn read_state(
        &self,
        contents: &BackupContents,
        plan: &RestorePlan,
    ) -> Result<StoredState, Unreadable> {
        let _turn = self.await_large_turn(contents.size_of(plan));
        let name = plan.base_backup.base_backup_name();
        let file = self.open_stored(&name).map_err(|error| self.unopened(&name, error))?;
        let has_current_key = match self.destination.key.filter(|key| key.has_several()) {
            Some(key) => key.is_for_all_identities(&file).map_err(self.damaged(&name))?,
            None => true,
        };
        let reader = BaseBackupReader::new(self.decrypt(&name, Ok(file))?, self.database());
        let digest = reader.check().map_err(self.damaged(&name))?;
        let mut replay = Replay::resume(self, plan.base_backup.index(), digest);
        replay.apply_all(contents, &plan.change_files)?;
        let copy = DatedIndex { index: plan.base_backup.index(), time_ms: plan.base_backup.time_ms };
        Ok(StoredState {
            digest: replay.digest,
            is_base_backup_current: has_current_key && replay.latest.is_none(),
            latest: copy.or_later(replay.latest.unwrap_or_default()),
        })
    }
}

/// Returns the warning that the state at `index` may not be the state of the requested time.
fn doubtful_time(database: &str, index: u64) -> String {
    format!(
        "the backup of {database} has contradictory times near index {index}, because a clock is or was \
         wrong. The restored state may be older or newer than the requested time. Check its rows, or select \
         the state with --index"
    )
}

/// Replaces the content of `file` with the chunks that `next` returns, up to the first empty chunk. A second
/// thread writes the chunks, because writing takes about as long as decompressing.
fn write_in_parallel(
    mut file: &File,
    mut next: impl FnMut() -> Result<Vec<u8>, Unreadable>,
) -> Result<(), Unreadable> {
    make_empty(file).map_err(unwritable)?;
    thread::scope(|scope| {
        let (queue, chunks) = sync_channel::<Vec<u8>>(QUEUED_CHUNKS_MAX);
        let write = move || chunks.iter().try_for_each(|chunk| file.write_all(&chunk));
        let writer = thread::Builder::new().spawn_scoped(scope, write).map_err(unwritable)?;
        loop {
            let chunk = next()?;
            // If the writer has ended, its result has the reason.
            if chunk.is_empty() || queue.send(chunk).is_err() {
                break;
            }
        }
        drop(queue);
        writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map_err(unwritable)
    })
}

impl<'a> Replay<'a> {
    /// Starts a replay by reading the base backup `copy`. With `out`, also replaces the content of that file
    /// with the base backup.
    pub fn begin(
        archive: &'a Archive,
        copy: Point,
        out: Option<(&'a File, RestoreTarget)>,
    ) -> Result<Self, Unreadable> {
        let name = copy.base_backup_name();
        let plaintext = archive.decrypt(&name, archive.open_stored(&name))?;
        let mut reader = BaseBackupReader::new(plaintext, archive.database());
        let damaged = archive.damaged(&name);
        let mut next_pages = || reader.next_pages().map_err(&damaged);
        match out {
            Some((file, _)) => write_in_parallel(file, next_pages)?,
            None => while !next_pages()?.is_empty() {},
        }
        let mut replay = Replay::resume(archive, copy.index(), reader.digest);
        replay.out = out;
        replay.written.time_ms = copy.time_ms;
        Ok(replay)
    }

    /// Starts a replay without an output file, from the digest that the database had at `index`.
    pub fn resume(archive: &'a Archive, index: u64, digest: RunningDigest) -> Self {
        let written =
            RestoredState { index, time_ms: 0, digest: digest.sum(), known_ms: 0, is_deleted: false };
        let copies = BTreeMap::new();
        Replay {
            archive,
            reached: index,
            digest,
            latest: None,
            left_out: None,
            last_change_file: None,
            out: None,
            written,
            written_latest_ms: 0,
            copies,
        }
    }

    /// Applies the files of `plan`. For a target time, also applies the following files for as long as they
    /// start with a transaction of that time or before. Such files exist if the time in the name of the last
    /// planned file is too late.
    fn reach_target(
        &mut self,
        contents: &BackupContents,
        plan: &RestorePlan,
        target: RestoreTarget,
    ) -> Result<(), Unreadable> {
        self.apply_all(contents, &plan.change_files)?;
        let RestoreTarget::Time(wanted_ms) = target else { return Ok(()) };
        let mut empty_files = 0;
        let rest = contents.follow(Point::new(self.reached, 0, 0), RestoreTarget::Index(u64::MAX));
        for change_file in &rest.change_files {
            if self.left_out.is_some() || empty_files == EMPTY_FILES_MAX {
                break;
            }
            // An unreadable file is no error here, because its name says that the state does not need it.
            let Ok(first) = self.archive.first_transaction(*change_file) else { break };
            match first {
                None => empty_files += 1,
                Some(first) if first.time_ms > wanted_ms => self.left_out = Some(first),
                Some(first) if is_clearly_after(self.written.time_ms, first.time_ms) => break,
                Some(_) => self.apply_all(contents, &[*change_file])?,
            }
        }
        Ok(())
    }

    /// Returns whether the written state may not be that of a target time. `end` is the end of the plan.
    fn has_doubtful_time(&self, contents: &BackupContents, end: Point, target: RestoreTarget) -> bool {
        let RestoreTarget::Time(wanted_ms) = target else { return false };
        if wanted_ms == NEWEST {
            return false;
        }
        let last = DatedIndex { index: self.written.index, time_ms: self.written.time_ms };
        let next = self.left_out.unwrap_or(DatedIndex { index: end.index() + 1, time_ms: end.time_ms });
        next.time_ms > wanted_ms && contents.may_be_postdated(last, next)
            || contents.may_be_backdated(last, self.written_latest_ms, wanted_ms)
    }

    /// Applies `change_files`, which are consecutive change files of `contents`.
    pub fn apply_all(
        &mut self,
        contents: &BackupContents,
        change_files: &[ChangeFileRange],
    ) -> Result<(), Unreadable> {
        let _progress =
            ProgressLine::if_slow(&format!("replaying the commits of {}", self.archive.database()));
        for fetched in ChangeFileFetcher::new(self.archive, contents, change_files) {
            self.apply(fetched, None)?;
        }
        Ok(())
    }

    /// Applies a change file. The file must start at or before `self.reached`, and end at or after that
    /// index. Transactions that were already applied are skipped.
    ///
    /// The digest also gets the transactions after the requested state, because it can be checked only at the
    /// end of the file.
    ///
    /// If `merged` is given, the transactions that it does not have yet are appended to it.
    pub fn apply(
        &mut self,
        FetchedChangeFile { change_file, reader }: FetchedChangeFile,
        mut merged: Option<&mut ChangeFileWriter>,
    ) -> Result<(), Unreadable> {
        self.last_change_file = Some(change_file);
        let mut reader = reader?;
        let damaged = self.archive.damaged(&change_file.name());
        let unmerged = |error| Unreadable::Failed(at("cannot write the merged file")(error));
        let mut page = [0; PAGE_SIZE];
        while let Some(head) = reader.change().map_err(&damaged)? {
            let mut merged = merged.as_deref_mut().filter(|merged| merged.last < head.index);
            if let Some(merged) = &mut merged {
                merged.write_header(&head).map_err(unmerged)?;
            }
            let mut read_page = |page: &mut DatabasePage| {
                reader.page(page).map_err(&damaged)?;
                match &mut merged {
                    Some(merged) => merged.write(page).map_err(unmerged),
                    None => Ok(()),
                }
            };
            if head.index <= self.reached {
                for _ in &head.numbers {
                    read_page(&mut page)?;
                }
                continue;
            }
            self.reach(head.index - 1)?;
            let dated = DatedIndex { index: head.index, time_ms: head.time_ms };
            if self.out.take_if(|(_, target)| !target.includes(head.index, head.time_ms)).is_some() {
                self.left_out = Some(dated);
            }
            let mut step = DigestChange::new(head.index);
            let mut size = self.digest.size();
            for number in head.numbers {
                read_page(&mut page)?;
                step.write(number, &page);
                if let Some((file, _)) = self.out {
                    let offset = (u64::from(number) - 1) * PAGE_SIZE as u64;
                    file.write_all_at(&page, offset).map_err(unwritable)?;
                    size = size.max(offset + PAGE_SIZE as u64);
                }
            }
            self.digest.apply(&step);
            self.reached = head.index;
            self.latest = Some(self.latest.unwrap_or_default().or_later(dated));
            if let Some((file, _)) = self.out {
                if size != self.digest.size() {
                    file.set_len(self.digest.size()).map_err(unwritable)?;
                }
                let index = head.index;
                let time_ms = head.time_ms;
                let digest = self.digest.sum();
                let is_deleted = self.digest.reported().is_none();
                self.written = RestoredState { index, time_ms, digest, known_ms: time_ms, is_deleted };
                self.written_latest_ms = self.written_latest_ms.max(time_ms);
            }
        }
        let recorded = reader.finish().map_err(&damaged)?;
        if change_file.end.index() >= self.reached
            && recorded.is_some_and(|digest| digest != self.digest.sum())
        {
            return Err(damaged(io::Error::other("it does not continue the history of the files before it")));
        }
        self.reach(change_file.end.index().max(self.reached))
    }

    /// Records that there is no further transaction up to `index`, and compares the digest with the base
    /// backups up to there.
    fn reach(&mut self, index: u64) -> Result<(), Unreadable> {
        self.reached = index;
        while let Some(first) = self.copies.first_entry().filter(|first| first.key().0 <= index) {
            let (digest, name) = first.remove();
            if digest != self.digest.sum() {
                let problem = "it is not the state that the files before it lead to";
                return Err(self.archive.damaged(&name)(io::Error::other(problem)));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "replay_test.rs"]
mod tests;
