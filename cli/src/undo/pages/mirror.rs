//! Keeps a local copy of a database, which follows the database's history one [`Step`] at a time.
//!
//! The caller writes the pages of a commit, and then ends the step. Snapshots that were taken before keep
//! their state. The mirror also maintains the [digest] of its content, with which the caller can prove that
//! the mirror equals the database in the cluster.
//!
//! [digest]: ../../../../docs/internals/glossary.md#digest

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::rc::{Rc, Weak};

use super::layer::{Layer, Pages, offset_of};
use crate::backup::archive::{DatabasePage, DigestChange, PAGE_SIZE, RunningDigest};
use crate::backup::temporary;
use crate::import::HeaderPage;

/// Offsets of the schema cookie, `user_version` and `application_id` in the database header.
const SCHEMA_FIELDS: [usize; 3] = [40, 60, 68];

/// A transition from one known state of the database to the next.
pub struct Step {
    pub kind: StepKind,
    /// The log index and the time of the state before the step.
    pub previous_index: u64,
    pub previous_time_ms: u64,
    pub index: u64,
    pub time_ms: u64,
    /// The numbers of the written pages.
    pub pages: Vec<u32>,
    /// Whether the schema may have changed. That includes every step that may contain a VACUUM.
    pub changes_schema: bool,
    /// The number of statements that have changed the schema.
    pub schema_changes: u32,
    /// Whether the step is a commit of `dqlite undo`.
    pub is_undo: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StepKind {
    Commit,
    /// The net effect of commits that neither the backup nor the cluster's log has.
    Gap,
    /// The database was dropped. If this step spans a gap, it may have been created again.
    Deletion,
}

/// The file of the mirror. It never shrinks, because snapshots may still need the pages at its end.
struct MirrorFile {
    file: File,
    size: Cell<u32>,
}

impl Pages for MirrorFile {
    fn size(&self) -> u32 {
        self.size.get()
    }

    fn read(&self, number: u32, page: &mut DatabasePage) -> io::Result<()> {
        match self.file.read_exact_at(page, offset_of(number - 1)) {
            // A transaction need not write the free pages by which it extends the database.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => page.fill(0),
            result => result?,
        }
        Ok(())
    }
}

/// The local copy of a database.
pub struct Mirror {
    file: Rc<MirrorFile>,
    snapshots: Vec<Weak<Layer>>,
    digest: RunningDigest,
    /// The log index and the time of the current state.
    pub index: u64,
    pub time_ms: u64,
    header: HeaderPage,
    /// The versions of SQLite that have written the header of any state so far. The last one need not be the
    /// application's, because the operator's shell writes with the SQLite of the leader.
    pub sqlite_versions: BTreeSet<u32>,
    /// The pages that the unfinished step has written, and their effect on the digest.
    written: Vec<u32>,
    digest_change: DigestChange,
}

impl Mirror {
    /// Creates an empty mirror. Its first step must be a replacement.
    pub fn new() -> io::Result<Mirror> {
        Ok(Mirror {
            file: Rc::new(MirrorFile {
                file: tempfile::tempfile().map_err(temporary::unwritable)?,
                size: Cell::new(0),
            }),
            snapshots: Vec::new(),
            digest: RunningDigest::default(),
            index: 0,
            time_ms: 0,
            header: HeaderPage([0; PAGE_SIZE]),
            sqlite_versions: BTreeSet::new(),
            written: Vec::new(),
            digest_change: DigestChange::default(),
        })
    }

    /// Returns a handle that always shows the current state.
    pub fn pages(&self) -> Rc<dyn Pages> {
        self.file.clone()
    }

    /// Returns the digest of the current state, or `None` if the database is deleted.
    pub fn digest(&self) -> Option<u64> {
        self.digest.reported()
    }

    /// Returns a layer that keeps the current state.
    pub fn snapshot(&mut self) -> io::Result<Rc<Layer>> {
        let snapshot = Rc::new(Layer::over(self.pages())?);
        self.snapshots.retain(|other| other.strong_count() > 0);
        self.snapshots.push(Rc::downgrade(&snapshot));
        Ok(snapshot)
    }

    fn overwrite(&mut self, number: u32, page: &DatabasePage) -> io::Result<()> {
        for snapshot in self.snapshots.iter().filter_map(Weak::upgrade) {
            snapshot.preserve(number)?;
        }
        self.written.push(number);
        self.file.file.write_all_at(page, offset_of(number - 1))
    }

    /// Writes one page of a commit.
    pub fn write(&mut self, number: u32, page: &DatabasePage) -> io::Result<()> {
        self.digest_change.write(number, page);
        self.overwrite(number, page)
    }

    /// Ends a step whose pages were passed to [`Mirror::write`].
    pub fn end_commit(&mut self, index: u64, time_ms: u64) -> io::Result<Step> {
        self.digest.apply(&self.digest_change);
        let kind = if self.digest().is_some() { StepKind::Commit } else { StepKind::Deletion };
        self.end_step(kind, index, time_ms)
    }

    /// Writes those pages of `chunk` that differ from the mirror's. `chunk` has whole pages of a full copy of
    /// the database, and follows the first `count` pages of that copy.
    pub fn replace(&mut self, count: u32, chunk: &[u8]) -> io::Result<()> {
        if self.index == 0 {
            return self.file.file.write_all_at(chunk, offset_of(count));
        }
        let mut old = [0; PAGE_SIZE];
        for (number, page) in (count + 1..).zip(chunk.as_chunks::<PAGE_SIZE>().0) {
            self.file.read(number, &mut old)?;
            if old != *page {
                self.overwrite(number, page)?;
            }
        }
        Ok(())
    }

    /// Ends a step that has passed a full copy with this `digest` to [`Mirror::replace`]. The copy also
    /// overwrites whatever an incomplete commit or copy has written before it.
    pub fn end_replacement(&mut self, digest: RunningDigest, index: u64, time_ms: u64) -> io::Result<Step> {
        self.digest = digest;
        self.end_step(StepKind::Gap, index, time_ms)
    }

    fn end_step(&mut self, kind: StepKind, index: u64, time_ms: u64) -> io::Result<Step> {
        self.digest_change = DigestChange::default();
        let size = if kind == StepKind::Deletion { 0 } else { self.digest.size() / PAGE_SIZE as u64 };
        self.file.size.set(size as u32);
        let mut changes_schema = kind != StepKind::Commit;
        let mut schema_changes = 0;
        let mut is_undo = false;
        if changes_schema || self.written.contains(&1) {
            let before = self.header.clone();
            self.file.read(1, &mut self.header.0)?;
            // The header of a database without a schema may come from the node that has created it.
            self.sqlite_versions.extend(self.header.has_had_schema().then(|| self.header.sqlite_version()));
            changes_schema |=
                SCHEMA_FIELDS.iter().any(|at| self.header.0[*at..][..4] != before.0[*at..][..4]);
            schema_changes = self.header.schema_changes_since(&before);
            is_undo = kind == StepKind::Commit && self.header.is_undo_after(&before);
        }
        Ok(Step {
            kind,
            previous_index: std::mem::replace(&mut self.index, index),
            previous_time_ms: std::mem::replace(&mut self.time_ms, time_ms),
            index,
            time_ms,
            pages: std::mem::take(&mut self.written),
            changes_schema,
            schema_changes,
            is_undo,
        })
    }
}
