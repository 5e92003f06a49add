//! Reads the history in a continuous backup as one sequence of commits and gaps.
//!
//! A restore, a verification and an undo must agree on what a backup contains, also if files are damaged.
//! Otherwise an undo could refuse a commit that a restore can read, or advise a restore that fails. So all
//! three get their commits from a [`CommitSequence`], which alone decides which files to read.
//!
//! A damaged file counts as missing, with all its commits, and other files take its place where they can. For
//! example, the merged file `changes-100-190` is damaged, and its sources `changes-100-150` and
//! `changes-150-190` still exist. The sequence then has all commits up to 190. Without the second source, it
//! has the commits up to 150, and then a gap up to the next intact base backup.
//!
//! Damage may show only at the end of a file, when its commits have been passed on. So the sequence first
//! reads a file on trial if it could otherwise not go on after damage: if another file overlaps it, or if the
//! reader must never get a damaged file's commits. In the remaining cases, one pass is enough.

use std::borrow::Cow;
use std::ops::ControlFlow;

use anyhow::Result;

use super::contents::{BackupContents, ChangeFileRange, Point, RestoreTarget};
use super::digest::RunningDigest;
use super::errors::Unreadable;
use super::fetch::ChangeFileFetcher;
use super::files::Archive;
use super::replay::{CommitReader, Replay};

/// A receiver of the whole history, including the base backups and the news of damaged files.
pub trait SequenceReader: CommitReader {
    /// Whether the reader acts on each commit at once, and so must get none from a damaged file.
    const IS_IRREVOCABLE: bool = false;

    /// Receives a base backup, which replaces the reader's state. `next` returns whole pages, and an empty
    /// chunk at the end. The reader must ask for all chunks.
    fn base_backup(
        &mut self,
        next: &mut dyn FnMut() -> Result<Vec<u8>, Unreadable>,
    ) -> Result<(), Unreadable> {
        while !next()?.is_empty() {}
        Ok(())
    }

    /// Is called when the change file `name` has been read and found intact.
    fn end_file(&mut self, _name: &str) {}

    /// Is called for the damaged file `name`, which ends at `end`. The sequence goes on without that file.
    fn note_damage(&mut self, name: &str, end: Point, problem: anyhow::Error) -> Result<()>;
}

/// A position in the history of a backup, which can only move forward.
pub struct CommitSequence<'a> {
    archive: &'a Archive,
    /// The files that have not turned out to be damaged.
    usable: Cow<'a, BackupContents>,
    pub(super) replay: Replay<'a>,
    /// The point up to which intact files have been read.
    pub end: Point,
    /// Whether the reader's state is unusable, so that only a base backup can continue the sequence.
    pub is_broken: bool,
}

impl<'a> CommitSequence<'a> {
    /// Creates a sequence that stands before the first base backup of `contents`.
    pub fn new(archive: &'a Archive, contents: &'a BackupContents) -> Self {
        CommitSequence {
            archive,
            usable: Cow::Borrowed(contents),
            replay: Replay::resume(archive, 0, RunningDigest::default()),
            end: Point::new(0, 0, 0),
            is_broken: true,
        }
    }

    /// Returns the digest of the database after the last commit or base backup.
    pub fn digest(&self) -> &RunningDigest {
        &self.replay.digest
    }

    /// Returns the files that are not known to be damaged.
    pub fn usable(&self) -> &BackupContents {
        &self.usable
    }

    /// Starts at the newest intact base backup that is not after `copy`. Returns false if there is none.
    pub fn begin(&mut self, copy: Point, reader: &mut impl SequenceReader) -> Result<bool> {
        while let Some(&older) = self.usable.base_backups.iter().rfind(|older| older.order() <= copy.order())
        {
            if self.load(older, reader)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Continues at the next intact base backup. Returns false if there is none.
    pub fn skip_gap(&mut self, reader: &mut impl SequenceReader) -> Result<bool> {
        while let Some(&next) = self.usable.base_backups.iter().find(|next| next.index() > self.end.index()) {
            if self.load(next, reader)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Continues at the base backup `copy`. Returns false if that file is damaged.
    fn load(&mut self, copy: Point, reader: &mut impl SequenceReader) -> Result<bool> {
        self.is_broken = true;
        match Replay::begin_with(self.archive, copy, |next| reader.base_backup(next)) {
            Ok(replay) => self.continue_at(copy, replay),
            Err(Unreadable::Failed(problem)) => return Err(problem),
            Err(Unreadable::Damaged(problem)) => {
                self.all_usable()?.base_backups.retain(|other| *other != copy);
                reader.note_damage(&copy.base_backup_name(), copy, problem)?;
            }
        }
        Ok(!self.is_broken)
    }

    /// Continues with `replay`, which has read the base backup `copy`.
    pub(super) fn continue_at(&mut self, copy: Point, replay: Replay<'a>) {
        self.replay = replay;
        self.end = copy;
        self.is_broken = false;
    }

    /// Returns the list of usable files for a change. A substitute may lie outside an excerpt.
    fn all_usable(&mut self) -> Result<&mut BackupContents> {
        if self.usable.is_excerpt {
            self.usable = Cow::Owned(self.archive.contents()?);
        }
        Ok(self.usable.to_mut())
    }

    /// Passes on the commits of the files that lead to `target`, or as far as the next gap. The last file may
    /// have commits after `target`. Returns `Break` if the reader has.
    pub fn advance<R: SequenceReader>(
        &mut self,
        target: RestoreTarget,
        reader: &mut R,
    ) -> Result<ControlFlow<()>> {
        while !self.is_broken {
            let plan = self.usable.follow(self.end, target);
            let mut damage = None;
            for fetched in ChangeFileFetcher::new(self.archive, &self.usable, &plan.change_files) {
                let change_file = fetched.change_file;
                let needs_trial = R::IS_IRREVOCABLE || self.usable.is_overlapped(change_file);
                let applied = fetched.file.and_then(|file| {
                    if needs_trial {
                        let _ = self.replay.clone().apply(change_file, &file, &mut ())?;
                    }
                    self.replay.apply(change_file, &file, reader).inspect_err(|_| self.is_broken = true)
                });
                match applied {
                    Ok(ControlFlow::Continue(())) => reader.end_file(&change_file.name()),
                    Ok(ControlFlow::Break(())) => return Ok(ControlFlow::Break(())),
                    Err(Unreadable::Failed(problem)) => return Err(problem),
                    Err(Unreadable::Damaged(problem)) => {
                        damage = Some((change_file, problem));
                        break;
                    }
                }
                let time_ms = self.usable.later_ms(self.end.time_ms, change_file.end.time_ms);
                self.end = Point { time_ms, ..change_file.end };
            }
            let Some((change_file, problem)) = damage else {
                // The plan's end includes idle time. But the replacement of a planned file may be longer.
                if plan.end.index() >= self.end.index() {
                    self.end = plan.end;
                }
                break;
            };
            self.leave_out(change_file)?;
            reader.note_damage(&change_file.name(), change_file.end, problem)?;
        }
        Ok(ControlFlow::Continue(()))
    }

    fn leave_out(&mut self, damaged: ChangeFileRange) -> Result<()> {
        let files = &mut self.all_usable()?.change_files;
        // A file that is not listed has replaced the listed files that it covers.
        let is_listed = files.contains(&damaged);
        files.retain(|other| if is_listed { *other != damaged } else { !damaged.covers(*other) });
        Ok(())
    }
}
