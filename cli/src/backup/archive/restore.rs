//! Writes a past state of a database into a file, from the database's continuous backup.
//!
//! We decompress the newest base backup before that state into the output file. We then write the pages of
//! each later transaction into the file, until we reach the requested log index or time.
//!
//! For example, a base backup is at index 100, and a change file has the transactions 110, 130 and 150. To
//! restore index 130, we write the pages of 110 and 130. We also read those of 150, because only the end of
//! the file shows that it is intact, but do not write them.

use std::fs::File;
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::sync::mpsc::sync_channel;
use std::thread;

use anyhow::{Result, anyhow, bail};

use super::contents::{BackupContents, ChangeFileRange, Point, RestoreTarget};
use super::data_files::{ChangeFileReader, ChangeHeader};
use super::digest::{DatabasePage, PAGE_SIZE, RunningDigest};
use super::errors::Unreadable;
use super::files::Archive;
use super::replay::CommitReader;
use super::sequence::{CommitSequence, SequenceReader};
use super::timeline::DatedIndex;
use crate::backup::time::{NEWEST, is_clearly_after};
use crate::error::render;
use crate::files::make_empty;
use crate::output::progress::ProgressLine;

/// Maximum number of empty change files that a restore by time looks past for the next transaction.
const EMPTY_FILES_MAX: usize = 4;
/// Maximum number of decompressed chunks of a base backup that wait to be written.
const QUEUED_CHUNKS_MAX: usize = 16;

fn unwritable(error: io::Error) -> anyhow::Error {
    anyhow!(error).context("cannot write the state")
}

/// Describes the state that a restore has written to its output file.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoredState {
    /// Log index of the last transaction in the state, or of the base backup if no transaction was applied.
    pub index: u64,
    /// Time by which that index was committed, in milliseconds since 1970.
    pub time_ms: u64,
    /// Digest of the database, comparable with the servers' table `dqlite_digests`.
    pub digest: u64,
    /// Time up to which the backup knows the history.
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

/// Writes the commits up to `target` into `file`.
struct StateWriter<'a> {
    file: &'a File,
    target: RestoreTarget,
    /// The size of the file in bytes, and the state that it has.
    size: u64,
    written: RestoredState,
    /// The latest time of any transaction that has been written.
    written_latest_ms: u64,
    /// The first transaction that is not part of the requested state, once it has been seen.
    left_out: Option<DatedIndex>,
    damage: Vec<anyhow::Error>,
}

impl Archive {
    /// Writes the state `target` of the database into `file`. Fails rather than write any other state.
    pub fn restore(
        &self,
        contents: &BackupContents,
        target: RestoreTarget,
        file: &File,
    ) -> Result<RestoredState> {
        let plan = contents.plan(target)?;
        let mut writer = StateWriter {
            file,
            target,
            size: 0,
            written: RestoredState::default(),
            written_latest_ms: 0,
            left_out: None,
            damage: Vec::new(),
        };
        let mut sequence = CommitSequence::new(self, contents);
        if sequence.begin(plan.base_backup, &mut writer)? {
            writer.size = sequence.digest().size();
            writer.written.index = sequence.end.index();
            writer.written.time_ms = sequence.end.time_ms;
            writer.written.digest = sequence.digest().sum();
            let _progress = ProgressLine::if_slow(&format!("replaying the commits of {}", self.database()));
            let _ = sequence.advance(target, &mut writer)?;
            self.look_beyond(&mut sequence, &mut writer)?;
        }
        let is_short = sequence.end.index() < plan.end.index() && target.is_after(sequence.end);
        if sequence.is_broken || is_short {
            let problem = writer.damage.into_iter().next();
            return Err(problem.unwrap_or_else(|| anyhow!("the files of the backup have changed: try again")));
        }
        for problem in &writer.damage {
            eprintln!("{}. Other files take its place", render(problem));
        }
        if writer.has_doubtful_time(sequence.usable(), plan.end) {
            bail!(
                "the backup of {} has contradictory times near index {}, because a clock is or was wrong. \
                 Select the state with --index",
                self.database(),
                writer.written.index
            );
        }
        Ok(RestoredState { known_ms: plan.end.time_ms, ..writer.written })
    }

    /// For a target time, applies the following files for as long as they start with a transaction of that
    /// time or before. Such files exist if the time in the name of the last planned file is too late.
    fn look_beyond(&self, sequence: &mut CommitSequence, writer: &mut StateWriter) -> Result<()> {
        let RestoreTarget::Time(wanted_ms) = writer.target else { return Ok(()) };
        let mut empty_files = 0;
        let reached = Point::new(sequence.replay.reached, 0, 0);
        for change_file in sequence.usable().follow(reached, RestoreTarget::Index(u64::MAX)).change_files {
            if writer.left_out.is_some() || sequence.is_broken || empty_files == EMPTY_FILES_MAX {
                break;
            }
            // An unreadable file is no error here, because its name says that the state does not need it.
            let Ok(first) = self.first_transaction(change_file) else { break };
            match first {
                None => empty_files += 1,
                Some(first) if first.time_ms > wanted_ms => writer.left_out = Some(first),
                Some(first) if is_clearly_after(writer.written.time_ms, first.time_ms) => break,
                Some(_) => {
                    let _ = sequence.advance(RestoreTarget::Index(change_file.end.index()), writer)?;
                    sequence.is_broken |=
                        writer.left_out.is_none() && sequence.end.index() < change_file.end.index();
                }
            }
        }
        Ok(())
    }

    /// Returns the first transaction in `change_file`, or `None` if the file is empty.
    fn first_transaction(&self, change_file: ChangeFileRange) -> Result<Option<DatedIndex>> {
        let name = change_file.name();
        let head =
            ChangeFileReader::new(self.decrypt(&name, self.open_stored(&name))?, change_file).change()?;
        Ok(head.map(|head| DatedIndex { index: head.index, time_ms: head.time_ms }))
    }
}

impl StateWriter<'_> {
    /// Returns whether the written state may not be that of a target time. `end` is the end of the plan.
    fn has_doubtful_time(&self, contents: &BackupContents, end: Point) -> bool {
        let RestoreTarget::Time(wanted_ms) = self.target else { return false };
        if wanted_ms == NEWEST {
            return false;
        }
        let last = DatedIndex { index: self.written.index, time_ms: self.written.time_ms };
        let next = self.left_out.unwrap_or(DatedIndex { index: end.index() + 1, time_ms: end.time_ms });
        next.time_ms > wanted_ms && contents.may_be_postdated(last, next)
            || contents.may_be_backdated(last, self.written_latest_ms, wanted_ms)
    }
}

impl CommitReader for StateWriter<'_> {
    fn begin_commit(&mut self, head: &ChangeHeader, is_new: bool) -> Result<bool> {
        if is_new && !self.target.includes(head.index, head.time_ms) {
            self.left_out.get_or_insert(DatedIndex { index: head.index, time_ms: head.time_ms });
        }
        Ok(is_new && self.left_out.is_none())
    }

    fn page(&mut self, number: u32, page: &DatabasePage) -> Result<()> {
        let offset = (u64::from(number) - 1) * PAGE_SIZE as u64;
        self.size = self.size.max(offset + PAGE_SIZE as u64);
        self.file.write_all_at(page, offset).map_err(unwritable)
    }

    fn end_commit(&mut self, commit: DatedIndex, digest: &RunningDigest) -> Result<ControlFlow<()>> {
        if self.size != digest.size() {
            self.size = digest.size();
            self.file.set_len(self.size).map_err(unwritable)?;
        }
        let DatedIndex { index, time_ms } = commit;
        let is_deleted = digest.reported().is_none();
        self.written = RestoredState { index, time_ms, digest: digest.sum(), known_ms: time_ms, is_deleted };
        self.written_latest_ms = self.written_latest_ms.max(time_ms);
        Ok(ControlFlow::Continue(()))
    }
}

impl SequenceReader for StateWriter<'_> {
    /// A second thread writes the chunks, because writing takes about as long as decompressing.
    fn base_backup(
        &mut self,
        next: &mut dyn FnMut() -> Result<Vec<u8>, Unreadable>,
    ) -> Result<(), Unreadable> {
        let failed = |error| Unreadable::Failed(unwritable(error));
        let mut file = self.file;
        make_empty(file).map_err(failed)?;
        thread::scope(|scope| {
            let (queue, chunks) = sync_channel::<Vec<u8>>(QUEUED_CHUNKS_MAX);
            let write = move || chunks.iter().try_for_each(|chunk| file.write_all(&chunk));
            let writer = thread::Builder::new().spawn_scoped(scope, write).map_err(failed)?;
            loop {
                let chunk = next()?;
                // If the writer has ended, its result has the reason.
                if chunk.is_empty() || queue.send(chunk).is_err() {
                    break;
                }
            }
            drop(queue);
            writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map_err(failed)
        })
    }

    fn note_damage(&mut self, _name: &str, _end: Point, problem: anyhow::Error) -> Result<()> {
        self.damage.push(problem);
        Ok(())
    }
}
