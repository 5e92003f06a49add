//! Checks every file of a continuous backup, for `dqlite backup verify`.
//!
//! A restore reads only the files that it needs, so corruption could stay unnoticed until the day on which
//! the backup is needed. This module reads all *base backups* (full copies of the database) and all *change
//! files* (the pages that later transactions wrote), and verifies their checksums.
//!
//! Intact files could still fail to fit together, for example if one of them was copied from the backup of
//! another cluster. So this module also replays the history. Starting from the oldest base backup, it goes
//! through the change files in order, and computes the *[digest]* of each resulting state, a checksum of the
//! whole database. Each change file ends with the digest that the database had when the file was written, and
//! the computed digest must equal that value. When the replay reaches the log index of a later base backup,
//! the computed digest must also equal the digest of that base backup.
//!
//! A missing or corrupt file interrupts the replay, because the states after that file cannot be computed.
//! The replay resumes at the next intact base backup. For the change files in between, only the checksums of
//! each file are verified.
//!
//! The backup may be running, and prune its oldest files after they have been listed. So a file that cannot
//! be read is a problem only if a new listing still needs it.
//!
//! [digest]: ../../../../docs/internals/glossary.md#digest

use std::collections::BTreeMap;

use anyhow::Result;

use super::contents::{BackupContents, Point};
use super::errors::Unreadable;
use super::fetch::{ChangeFileFetcher, FetchedChangeFile};
use super::files::Archive;
use super::replay::Replay;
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

impl Archive {
    /// Reads every file, and returns a message for each problem found. Calls `read` with the name of each
    /// base backup and change file after reading it. Returns an error only if the check itself could not be
    /// completed.
    pub fn verify(&self, contents: &BackupContents, mut read: impl FnMut(&str)) -> Result<Vec<String>> {
        let mut problems = Vec::from_iter(self.destination.check_texts().err().as_ref().map(render));
        let mut pruned = PruningWatch { archive: self, listed: contents, current: None };
        let mut note = |unreadable, name: &str, end: Point| match unreadable {
            Unreadable::Damaged(problem) => {
                if !pruned.has_removed(name, end)? {
                    problems.push(render(&problem));
                }
                Ok(())
            }
            Unreadable::Failed(problem) => Err(problem),
        };
        let mut sound = Vec::new();
        let mut digests = BTreeMap::new();
        // The replay usually starts at the oldest base backup, which is kept so that it is read only once.
        let mut oldest = None;
        for copy in &contents.base_backups {
            match Replay::begin(self, *copy, None) {
                Ok(replay) => {
                    sound.push(*copy);
                    digests.insert(copy.order(), (replay.digest.sum(), copy.base_backup_name()));
                    oldest.get_or_insert(replay);
                }
                Err(unreadable) => note(unreadable, &copy.base_backup_name(), *copy)?,
            }
            read(&copy.base_backup_name());
        }
        let mut replay: Option<Replay> = None;
        for fetched in ChangeFileFetcher::new(self, contents, &contents.change_files) {
            let change_file = fetched.change_file;
            if replay.as_ref().is_none_or(|replay| replay.reached < change_file.after) {
                // At the start, and after a gap or a corrupt file, the replay needs an intact base backup
                // within the range of this change file.
                let copy = sound
                    .iter()
                    .find(|copy| (change_file.after..=change_file.end.index()).contains(&copy.index()));
                replay = oldest.take_if(|_| copy == sound.first());
                if let Some(copy) = copy.filter(|_| replay.is_none()) {
                    match Replay::begin(self, *copy, None) {
                        Ok(begun) => replay = Some(begun),
                        Err(unreadable) => note(unreadable, &copy.base_backup_name(), *copy)?,
                    }
                }
                if let Some(replay) = &mut replay {
                    replay.copies = digests.clone().split_off(&(replay.reached, 0));
                }
            }
            let checked = match &mut replay {
                Some(replay) => replay.apply(fetched, None),
                None => self.check_change_file(fetched),
            };
            if let Err(unreadable) = checked {
                replay = None;
                note(unreadable, &change_file.name(), change_file.end)?;
            }
            read(&change_file.name());
        }
        Ok(problems)
    }

    fn check_change_file(
        &self,
        FetchedChangeFile { change_file, reader }: FetchedChangeFile,
    ) -> Result<(), Unreadable> {
        reader?.check().map(drop).map_err(self.damaged(&change_file.name()))
    }
}
