//! Decodes the files of a continuous backup into commits, and checks that the files fit together.
//!
//! A backup consists of *base backups* (full copies of the database) and *change files* (the pages that later
//! transactions wrote). A [`Replay`] starts at a base backup, and passes the commits of each change file to a
//! [`CommitReader`]. The module `sequence` chooses the files.
//!
//! The checksums inside a file show that the file is intact, but not that it belongs after the preceding
//! file. A file from another cluster could yield a database that never existed. So each change file ends with
//! the *[digest]* of the database at that point: the sum of the hashes of all its pages. The replay keeps its
//! own digest, by remembering the hash of each page and replacing that hash when a transaction writes the
//! page. At the end of each change file, the replay fails if the two digests differ.
//!
//! [digest]: ../../../../docs/internals/glossary.md#digest

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::ControlFlow;

use anyhow::Result;

use super::contents::{BackupContents, ChangeFileRange, Point, RestorePlan};
use super::data_files::{BaseBackupReader, ChangeHeader};
use super::digest::{DatabasePage, DigestChange, PAGE_SIZE, RunningDigest};
use super::errors::Unreadable;
use super::fetch::ChangeFileFetcher;
use super::files::Archive;
use super::timeline::DatedIndex;
use crate::output::progress::ProgressLine;

/// A receiver of commits. The default methods ignore them.
pub trait CommitReader {
    /// Returns whether the reader wants this commit. Change files may overlap, and `is_new` is false for a
    /// commit that the replay has passed already.
    fn begin_commit(&mut self, _head: &ChangeHeader, _is_new: bool) -> Result<bool> {
        Ok(false)
    }

    /// Receives one page of a wanted commit.
    fn page(&mut self, _number: u32, _page: &DatabasePage) -> Result<()> {
        Ok(())
    }

    /// Ends a wanted commit that is new. `digest` includes that commit. `Break` ends the replay.
    fn end_commit(&mut self, _commit: DatedIndex, _digest: &RunningDigest) -> Result<ControlFlow<()>> {
        Ok(ControlFlow::Continue(()))
    }
}

impl CommitReader for () {}

/// Describes the state from which a restarted backup continues.
pub struct StoredState {
    pub digest: RunningDigest,
    /// Whether a new base backup would add nothing: no transaction follows the stored base backup, and each
    /// identity of the encryption key can read that file.
    pub is_base_backup_current: bool,
    /// The base backup or the transaction after it that has the latest time.
    pub latest: DatedIndex,
}

/// A replay in progress.
#[derive(Clone)]
pub(super) struct Replay<'a> {
    archive: &'a Archive,
    /// Log index up to which all transactions have been applied to `digest`.
    pub reached: u64,
    pub digest: RunningDigest,
    /// The applied transaction with the latest time, if any has been applied.
    latest: Option<DatedIndex>,
    /// Digests and file names of base backups, by index and time. When the replay passes one of these base
    /// backups, the digests must be equal. Only [`Archive::verify`] fills this map.
    pub copies: BTreeMap<(u64, u64), (u64, String)>,
}

impl Archive {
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

impl<'a> Replay<'a> {
    /// Starts a replay by reading the base backup `copy`.
    pub fn begin(archive: &'a Archive, copy: Point) -> Result<Self, Unreadable> {
        Replay::begin_with(archive, copy, |next| {
            while !next()?.is_empty() {}
            Ok(())
        })
    }

    /// Works like [`Replay::begin`], and lets `receive` fetch all chunks of the base backup, up to an empty
    /// one.
    pub fn begin_with(
        archive: &'a Archive,
        copy: Point,
        receive: impl FnOnce(&mut dyn FnMut() -> Result<Vec<u8>, Unreadable>) -> Result<(), Unreadable>,
    ) -> Result<Self, Unreadable> {
        let name = copy.base_backup_name();
        let plaintext = archive.decrypt(&name, archive.open_stored(&name))?;
        let mut reader = BaseBackupReader::new(plaintext, archive.database());
        let damaged = archive.damaged(&name);
        receive(&mut || reader.next_pages().map_err(&damaged))?;
        Ok(Replay::resume(archive, copy.index(), reader.digest))
    }

    /// Starts a replay from the digest that the database had at `index`.
    pub fn resume(archive: &'a Archive, index: u64, digest: RunningDigest) -> Self {
        Replay { archive, reached: index, digest, latest: None, copies: BTreeMap::new() }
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
            let _ = self.apply(fetched.change_file, &fetched.file?, &mut ())?;
        }
        Ok(())
    }

    /// Applies `file`, which covers `change_file`, and passes its commits to `receiver`. The file must start
    /// at or before `self.reached`. After an error, the replay is unusable.
    pub fn apply(
        &mut self,
        change_file: ChangeFileRange,
        file: &File,
        receiver: &mut impl CommitReader,
    ) -> Result<ControlFlow<()>, Unreadable> {
        let mut reader = self.archive.read_change_file(change_file, file)?;
        let damaged = self.archive.damaged(&change_file.name());
        let mut page = [0; PAGE_SIZE];
        while let Some(head) = reader.change().map_err(&damaged)? {
            let is_new = head.index > self.reached;
            if is_new {
                self.reach(head.index - 1)?;
            }
            let is_wanted = receiver.begin_commit(&head, is_new).map_err(Unreadable::Failed)?;
            let mut step = DigestChange::new(head.index);
            for number in head.numbers {
                reader.page(&mut page).map_err(&damaged)?;
                if is_new {
                    step.write(number, &page);
                }
                if is_wanted {
                    receiver.page(number, &page).map_err(Unreadable::Failed)?;
                }
            }
            if !is_new {
                continue;
            }
            let commit = DatedIndex { index: head.index, time_ms: head.time_ms };
            self.digest.apply(&step);
            self.reached = head.index;
            self.latest = Some(self.latest.unwrap_or_default().or_later(commit));
            if is_wanted && receiver.end_commit(commit, &self.digest).map_err(Unreadable::Failed)?.is_break()
            {
                return Ok(ControlFlow::Break(()));
            }
        }
        let recorded = reader.finish().map_err(&damaged)?;
        if change_file.end.index() >= self.reached
            && recorded.is_some_and(|digest| digest != self.digest.sum())
        {
            return Err(damaged(io::Error::other("it does not continue the history of the files before it")));
        }
        self.reach(change_file.end.index().max(self.reached)).map(ControlFlow::Continue)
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
