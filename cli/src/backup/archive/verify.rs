//! Checks every file of a continuous backup, for `dqlite backup verify`.
//!
//! A restore reads only the files that it needs, so corruption could stay unnoticed until the day on which
//! the backup is needed. This module reads all *base backups* (full copies of the database) and all *change
//! files* (the pages that later transactions wrote), and verifies their checksums.
//!
//! Intact files could still fail to fit together, for example if one of them was copied from the backup of
//! another cluster. So this module also replays the history, as a restore would. Starting from the oldest
//! base backup, it computes the *[digest]* of each state, a checksum of the whole database. Each change file
//! ends with the digest that the database had when the file was written, and the computed digest must equal
//! that value. When the replay reaches the log index of a later base backup, the computed digest must also
//! equal the digest of that base backup.
//!
//! For the change files that the replay does not use, only the checksums are verified. These are the files in
//! a gap, and the sources of an intact merged file.
//!
//! The backup may be running, and prune its oldest files after they have been listed. So a file that cannot
//! be read is a problem only if a new listing still needs it.
//!
//! [digest]: ../../../../docs/internals/glossary.md#digest

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::contents::{BackupContents, Point, RestoreTarget};
use super::errors::Unreadable;
use super::fetch::ChangeFileFetcher;
use super::files::Archive;
use super::replay::{CommitReader, Replay};
use super::sequence::{CommitSequence, SequenceReader};
use crate::error::render;

/// Finds out whether a running backup has pruned a listed file.
struct PruningWatch<'a> {
    archive: &'a Archive,
    listed: &'a BackupContents,
    /// The newest listing that was made because a file could not be read.
    current: Option<BackupContents>,
}

impl PruningWatch<'_> {
    /// Returns whether the file `name`, which ends at `end`, has been pruned. One new listing usually
    /// explains many missing files.
    fn has_removed(&mut self, name: &str, end: Point) -> Result<bool> {
        let is_pruned = |current: &BackupContents| {
            let is_gone = current.files.iter().all(|file| file.name != name);
            is_gone
                && match current.base_backups.first() {
                    Some(oldest) => {
                        end.index() <= oldest.index() && Some(oldest) != self.listed.base_backups.first()
                    }
                    // All states of a deleted database expire together.
                    None => self.listed.deletion().is_some(),
                }
        };
        if !self.current.as_ref().is_some_and(is_pruned) {
            self.archive.forget_listing();
            self.current = Some(self.archive.contents()?);
        }
        Ok(self.current.as_ref().is_some_and(is_pruned))
    }
}

/// Collects the results of a verification.
struct Verification<'a, F> {
    pruned: PruningWatch<'a>,
    problems: Vec<String>,
    /// The names of the files that have been read, each of which is also passed to `on_read`.
    read: BTreeSet<String>,
    on_read: F,
}

impl<F> CommitReader for Verification<'_, F> {}

impl<F: FnMut(&str)> SequenceReader for Verification<'_, F> {
    fn end_file(&mut self, name: &str) {
        if self.read.insert(name.into()) {
            (self.on_read)(name);
        }
    }

    fn note_damage(&mut self, name: &str, end: Point, problem: anyhow::Error) -> Result<()> {
        let problem = render(&problem);
        if !self.problems.contains(&problem) && !self.pruned.has_removed(name, end)? {
            self.problems.push(problem);
        }
        self.end_file(name);
        Ok(())
    }
}

impl<F: FnMut(&str)> Verification<'_, F> {
    /// Records the `result` of reading the file `name`, which ends at `end`.
    fn note<T>(&mut self, name: &str, end: Point, result: Result<T, Unreadable>) -> Result<Option<T>> {
        self.end_file(name);
        match result {
            Ok(value) => Ok(Some(value)),
            Err(Unreadable::Damaged(problem)) => self.note_damage(name, end, problem).map(|()| None),
            Err(Unreadable::Failed(problem)) => Err(problem),
        }
    }
}

impl Archive {
    /// Reads every file, and returns a message for each problem found. Calls `on_read` with the name of each
    /// base backup and change file after reading it. Returns an error only if the check itself could not be
    /// completed.
    pub fn verify(&self, contents: &BackupContents, on_read: impl FnMut(&str)) -> Result<Vec<String>> {
        let mut verification = Verification {
            pruned: PruningWatch { archive: self, listed: contents, current: None },
            problems: Vec::from_iter(self.destination.check_texts().err().as_ref().map(render)),
            read: BTreeSet::new(),
            on_read,
        };
        let mut sequence = CommitSequence::new(self, contents);
        let mut digests = BTreeMap::new();
        for copy in &contents.base_backups {
            let name = copy.base_backup_name();
            if let Some(replay) = verification.note(&name, *copy, Replay::begin(self, *copy))? {
                digests.insert(copy.order(), (replay.digest.sum(), name));
                if sequence.is_broken {
                    sequence.continue_at(*copy, replay);
                }
            }
        }
        while !sequence.is_broken {
            sequence.replay.copies = digests.clone().split_off(&(sequence.end.index(), 0));
            let _ = sequence.advance(RestoreTarget::Index(u64::MAX), &mut verification)?;
            // A base backup without later change files need not be read again.
            let is_over = contents.change_files.iter().all(|file| file.end.index() <= sequence.end.index());
            if is_over || !sequence.skip_gap(&mut verification)? {
                break;
            }
        }
        let mut unused = contents.change_files.clone();
        unused.retain(|change_file| !verification.read.contains(&change_file.name()));
        for fetched in ChangeFileFetcher::new(self, contents, &unused) {
            let name = fetched.change_file.name();
            let reader = fetched.file.and_then(|file| self.read_change_file(fetched.change_file, &file));
            let checked = reader.and_then(|reader| reader.check().map_err(self.damaged(&name)));
            verification.note(&name, fetched.change_file.end, checked)?;
        }
        Ok(verification.problems)
    }
}
