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
//! [digest]: ../../../../docs/glossary.md#digest

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Seek, Write};
use std::os::unix::fs::FileExt;
use std::sync::mpsc::sync_channel;
use std::thread;

use anyhow::{Result, anyhow};

use super::contents::{BackupContents, ChangeFileRange, Point, RestorePlan, RestoreTarget};
use super::data_files::{BaseBackupReader, ChangeFileReader};
use super::destination::at;
use super::digest::{DigestChange, PAGE_SIZE, RunningDigest};
use super::files::Archive;
use crate::backup::encryption::Plaintext;
use crate::error::render;
use crate::output::progress::ProgressLine;

/// Maximum number of older base backups that a restore tries if the nearest base backup is corrupt.
const FALLBACKS_MAX: usize = 3;
/// Maximum number of times that a reader looks for the replacement of a change file that has disappeared.
const REPLACEMENTS_MAX: u32 = 3;
/// Maximum number of decompressed chunks of a base backup that wait to be written.
const QUEUED_CHUNKS_MAX: usize = 16;

/// The reason why a state could not be reconstructed.
#[derive(Debug)]
pub enum Unreadable {
    /// A file of the backup is missing or corrupt. The message names the file.
    Damaged(anyhow::Error),
    /// The backup may be intact, but the storage could not be read or the output could not be written.
    Failed(anyhow::Error),
}

impl From<Unreadable> for anyhow::Error {
    fn from(unreadable: Unreadable) -> anyhow::Error {
        let (Unreadable::Damaged(error) | Unreadable::Failed(error)) = unreadable;
        error
    }
}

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
            eprintln!("This state is empty: index {index} has deleted the database. --index {last} has it");
        }
    }
}

/// A replay in progress. It always computes the digest, and can also write the database to a file.
pub(super) struct Replay<'a> {
    archive: &'a Archive,
    /// Log index up to which all transactions have been applied to `digest`.
    pub reached: u64,
    pub digest: RunningDigest,
    /// The output file and the requested state. Becomes `None` at the first transaction that is not part of
    /// that state.
    out: Option<(&'a File, RestoreTarget)>,
    /// The state that the output file currently has.
    written: RestoredState,
    /// Digests and file names of base backups, by index and time. When the replay passes one of these base
    /// backups, the digests must be equal. Only [`Archive::verify`] fills this map.
    pub copies: BTreeMap<(u64, u64), (u64, String)>,
}

impl Archive {
    fn open_file(&self, name: &str) -> Result<Plaintext, Unreadable> {
        let place = self.destination.shown(name);
        let file =
            self.destination.storage.open(&self.destination.stored(name)).map_err(|error| {
                match error.kind() {
                    ErrorKind::NotFound => Unreadable::Damaged(anyhow!("{place} is missing")),
                    _ => Unreadable::Failed(at(&place)(error)),
                }
            })?;
        self.destination.plaintext(name, file).map_err(|error| Unreadable::Damaged(at(&place)(error)))
    }

    /// Opens a change file, and returns the range of the file that was actually opened. A running backup
    /// regularly replaces an empty change file with a longer one, so a listed file may be gone. In that case,
    /// opens the replacement.
    pub(super) fn open_piece(
        &self,
        mut piece: ChangeFileRange,
    ) -> Result<(ChangeFileRange, ChangeFileReader), Unreadable> {
        let mut opened = self.open_file(&piece.name());
        for _ in 0..REPLACEMENTS_MAX {
            let Err(Unreadable::Damaged(_)) = opened else { break };
            let pieces = self.contents().map_err(Unreadable::Failed)?.change_files;
            let covers =
                |other: &ChangeFileRange| other.after == piece.after && other.end.order() > piece.end.order();
            let Some(longer) = pieces.into_iter().find(covers) else { break };
            piece = longer;
            opened = self.open_file(&longer.name());
        }
        Ok((piece, ChangeFileReader::new(opened?, piece)))
    }

    /// Returns a function that reports an error as corruption of the file `name`.
    pub(super) fn damaged(&self, name: &str) -> impl Fn(io::Error) -> Unreadable + use<> {
        let place = self.destination.shown(name);
        move |error| Unreadable::Damaged(anyhow!(error).context(format!("{place} is damaged")))
    }

    /// Writes the state `target` of the database into `file`. If the nearest base backup is corrupt, starts
    /// from an older base backup whose change files reach as far.
    pub fn restore(
        &self,
        contents: &BackupContents,
        target: RestoreTarget,
        file: &File,
    ) -> Result<RestoredState> {
        let mut plan = contents.plan(target)?;
        let nearest = plan.base_backup;
        let end = plan.end;
        let older = contents.base_backups.iter().rev().filter(|copy| copy.order() < nearest.order());
        let plans = older.take(FALLBACKS_MAX).map(|copy| contents.follow(*copy, target));
        let mut fallbacks = plans.filter(|plan| plan.end.index() >= end.index());
        let mut replay = loop {
            let problem = match Replay::begin(self, plan.base_backup, Some((file, target))) {
                Err(Unreadable::Damaged(problem)) => problem,
                begun => break begun?,
            };
            let Some(fallback) = fallbacks.next() else { return Err(problem) };
            plan = fallback;
            eprintln!("{}. An older copy takes its place", render(&problem));
        };
        replay.apply_all(&plan)?;
        Ok(RestoredState { known_ms: end.time_ms, ..replay.written })
    }

    /// Reads the files of `plan`, and returns the digest of the database at their end. Writes nothing.
    pub fn digest(&self, plan: &RestorePlan) -> Result<RunningDigest, Unreadable> {
        let mut replay = Replay::begin(self, plan.base_backup, None)?;
        replay.apply_all(plan)?;
        Ok(replay.digest)
    }
}

/// Replaces the content of `file` with the chunks that `next` returns, up to the first empty chunk. A second
/// thread writes the chunks, because writing takes about as long as decompressing.
fn write_in_parallel(
    mut file: &File,
    mut next: impl FnMut() -> Result<Vec<u8>, Unreadable>,
) -> Result<(), Unreadable> {
    file.set_len(0).and_then(|()| file.rewind()).map_err(unwritable)?;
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
        let mut reader = BaseBackupReader::new(archive.open_file(&name)?, archive.database());
        let damaged = archive.damaged(&name);
        let mut next_pages = || reader.next_pages().map_err(&damaged);
        match out {
            Some((file, _)) => write_in_parallel(file, next_pages)?,
            None => while !next_pages()?.is_empty() {},
        }
        let digest = reader.digest;
        let index = copy.index();
        let time_ms = copy.time_ms;
        let written =
            RestoredState { index, time_ms, digest: digest.sum(), known_ms: time_ms, is_deleted: false };
        let copies = BTreeMap::new();
        Ok(Replay { archive, reached: index, digest, out, written, copies })
    }

    fn apply_all(&mut self, plan: &RestorePlan) -> Result<(), Unreadable> {
        let _progress =
            ProgressLine::if_slow(&format!("replaying the commits of {}", self.archive.database()));
        for piece in &plan.change_files {
            self.apply(*piece)?;
        }
        Ok(())
    }

    /// Applies a change file. The file must start at or before `self.reached`, and end at or after that
    /// index. Transactions that were already applied are skipped.
    ///
    /// The digest also gets the transactions after the requested state, because it can be checked only at the
    /// end of the file.
    pub fn apply(&mut self, piece: ChangeFileRange) -> Result<(), Unreadable> {
        let (piece, mut reader) = self.archive.open_piece(piece)?;
        let damaged = self.archive.damaged(&piece.name());
        let mut page = [0; PAGE_SIZE];
        while let Some(head) = reader.change().map_err(&damaged)? {
            if head.index <= self.reached {
                for _ in &head.numbers {
                    reader.page(&mut page).map_err(&damaged)?;
                }
                continue;
            }
            self.reach(head.index - 1)?;
            self.out = self.out.filter(|(_, target)| target.includes(head.index, head.time_ms));
            let mut step = DigestChange::new(head.index);
            let mut size = self.digest.size();
            for number in head.numbers {
                reader.page(&mut page).map_err(&damaged)?;
                step.write(number, &page);
                if let Some((file, _)) = self.out {
                    let offset = (u64::from(number) - 1) * PAGE_SIZE as u64;
                    file.write_all_at(&page, offset).map_err(unwritable)?;
                    size = size.max(offset + PAGE_SIZE as u64);
                }
            }
            self.digest.apply(&step);
            self.reached = head.index;
            if let Some((file, _)) = self.out {
                if size != self.digest.size() {
                    file.set_len(self.digest.size()).map_err(unwritable)?;
                }
                let index = head.index;
                let time_ms = head.time_ms;
                let digest = self.digest.sum();
                let is_deleted = self.digest.reported().is_none();
                self.written = RestoredState { index, time_ms, digest, known_ms: time_ms, is_deleted };
            }
        }
        let recorded = reader.finish().map_err(&damaged)?;
        if piece.end.index() >= self.reached && recorded.is_some_and(|digest| digest != self.digest.sum()) {
            return Err(damaged(io::Error::other("it does not continue the history of the files before it")));
        }
        self.reach(piece.end.index().max(self.reached))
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
