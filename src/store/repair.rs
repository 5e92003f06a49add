//! Repair of a damaged directory at the request of its operator. The intact and connected parts of snapshot
//! and log are kept. Everything else is moved into a folder `removed-N` inside the directory; nothing is
//! deleted. Runs on the caller's thread, under the lock.
//!
//! 1. The newest readable snapshot is kept, and newer ones are moved away.
//! 2. Of the closed segments, the contiguous run is kept that begins at index 1 or reaches the snapshot,
//!    alone or with the open segments. It ends at the first damaged segment, which keeps its intact batches.
//!    Segments after it are moved away.
//! 3. Open segments are kept if no closed one was damaged, again up to the first damage, or to a segment
//!    whose attribute shows that a file before it is missing. A log that ends before the snapshot is useless.
//! 4. Metadata that is damaged, missing or older than the log is replaced. The new term is so high that the
//!    server cannot have voted in it ([`FORCED_TERM_STEP`](crate::config::FORCED_TERM_STEP)), so forgotten
//!    votes do not matter.
//!
//! A server that lost acknowledged entries may help to elect a leader without them. That is why this is never
//! done automatically at start-up.

use super::directory;
use super::error::{Error, describe};
use super::fs::{Disk, Fs, write_file};
use super::inspect::{Inspection, lock_if_present};
use super::list::{ClosedName, Listing, OpenName, SnapshotName};
use super::metadata::Metadata;
use super::recover::forced_term;
use super::segment::{FORMAT, Segment, Tail, is_zeroed};
use super::snapshot;
use crate::codec::Reader;
use crate::raft::{Entry, EntryKind, Index, Term};
use bytes::Bytes;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Prefix of the names of folders for files that are moved away.
pub(super) const FOLDER_PREFIX: &str = "removed-";

/// Change made by a repair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairStep {
    /// Moves a file away.
    Move {
        /// Name of the file.
        file: String,
        /// Reason.
        reason: String,
    },
    /// Keeps the intact beginning of a segment, and moves the original away.
    Cut {
        /// Name of the segment.
        file: String,
        /// Name of the file with the intact part.
        kept: String,
        /// Size of the intact part in bytes.
        used: usize,
        /// Damage after the intact part.
        reason: String,
    },
    /// Writes new metadata.
    NewTerm {
        /// New term, in which the server has not voted.
        term: Term,
        /// Reason.
        reason: String,
    },
}

/// Planned repair of a directory.
pub struct RepairPlan {
    /// Changes in the order in which they are made. The log only becomes shorter at its end.
    pub steps: Vec<RepairStep>,
    /// Last index of snapshot and log after the repair.
    pub last_index: Index,
    fs: Arc<dyn Fs>,
    path: PathBuf,
    /// Lock on the directory, held from planning to the end of the repair, so that the plan stays valid.
    lock: Option<directory::Lock>,
}

impl RepairPlan {
    /// Plans the repair of a directory without changing it. The plan has no steps if a start would lose
    /// nothing. Fails if a start would be refused and no step can change that.
    pub fn plan(path: &Path) -> Result<RepairPlan, Error> {
        RepairPlan::plan_on(Arc::new(Disk), path)
    }

    pub(super) fn plan_on(fs: Arc<dyn Fs>, path: &Path) -> Result<RepairPlan, Error> {
        let found = Inspection::of_on(&*fs, path)?;
        let lock = lock_if_present(path)?;
        let last_index = Index(0);
        let mut plan = RepairPlan { steps: Vec::new(), last_index, fs, path: path.to_owned(), lock };
        if let Some(contents) = found.contents.as_ref().ok().filter(|contents| !contents.is_lossy()) {
            plan.last_index = contents.last_index;
            return Ok(plan);
        }
        let listing = Listing::scan(&*plan.fs, path).map_err(|e| Error::Load(describe("list", path, &e)))?;
        let snapshot = plan.snapshot(&listing);
        let fs = Arc::clone(&plan.fs);
        let mut log = LogSelection::new(&*fs, path, snapshot);
        log.closed(&listing);
        log.open(&listing)?;
        plan.last_index = Index(log.next.0 - 1);
        let highest = log.highest_term;
        // Changes begin at the end of the log.
        plan.steps.extend(log.steps.into_iter().rev());
        plan.metadata(&found.metadata, highest)?;
        match found.contents {
            Err(refusal) if plan.steps.is_empty() => Err(refusal),
            _ => Ok(plan),
        }
    }

    fn snapshot(&mut self, listing: &Listing) -> Option<SnapshotName> {
        for name in listing.snapshots.iter().rev() {
            match snapshot::check(&*self.fs, &self.path, *name) {
                Ok(()) => return Some(*name),
                Err(reason) => {
                    for file in [name.to_string(), name.meta()] {
                        self.steps.push(RepairStep::Move { file, reason: reason.clone() });
                    }
                }
            }
        }
        None
    }

    fn metadata(&mut self, found: &Result<Metadata, Error>, highest: Term) -> Result<(), Error> {
        let reason = match found {
            Ok(metadata) if metadata.term >= highest => match metadata.missing_file(&*self.fs, &self.path) {
                Some(name) => format!("{name} is missing"),
                None => return Ok(()),
            },
            Ok(metadata) if metadata.is_absent() => "metadata1 and metadata2 are missing".into(),
            Ok(metadata) => format!("the log is at term {highest}, the metadata at {}", metadata.term),
            Err(error) => error.to_string(),
        };
        let mut term = found.as_ref().map_or(highest, |metadata| metadata.term.max(highest));
        let list = self.fs.list(&self.path);
        let folders = list.map_err(|e| Error::Load(describe("list", &self.path, &e)))?;
        for name in ["metadata1", "metadata2"] {
            // An interrupted repair may have moved the metadata away already.
            for folder in folders.iter().filter(|name| name.to_string_lossy().starts_with(FOLDER_PREFIX)) {
                let moved = self.fs.read(&self.path.join(folder).join(name)).ok();
                if let Some(Ok(Some(readable))) = moved.map(|content| Metadata::decode(name, content)) {
                    term = term.max(readable.term);
                }
            }
            let Ok(content) = self.fs.read(&self.path.join(name)) else { continue };
            if let Ok(Some(readable)) = Metadata::decode(name, content) {
                term = term.max(readable.term);
            }
            // An intact file is moved as well, because the new metadata may replace it.
            self.steps.push(RepairStep::Move { file: name.into(), reason: reason.clone() });
        }
        self.steps.push(RepairStep::NewTerm { term: forced_term(term)?, reason });
        Ok(())
    }

    /// Carries out the repair. Returns the folder with the files that were moved away, if there are any.
    pub fn run(mut self) -> Result<Option<PathBuf>, Error> {
        if self.lock.is_none() {
            self.lock = Some(directory::lock(&self.path)?);
        }
        let moves = |step: &RepairStep| !matches!(step, RepairStep::NewTerm { .. });
        let aside = self.steps.iter().any(moves).then(|| self.make_folder()).transpose()?;
        for step in &self.steps {
            let done = match (step, &aside) {
                (RepairStep::NewTerm { term, .. }, _) => self.write_term(*term)?,
                (RepairStep::Move { file, .. }, Some(aside)) => self.set_aside(file, aside),
                (RepairStep::Cut { file, kept, used, .. }, Some(aside)) => self.cut(file, kept, *used, aside),
                (_, None) => Ok(()),
            };
            let failed = |e: io::Error| Error::Disk(format!("{}: {e}", step.file()));
            done.and_then(|()| self.fs.sync_dir(&self.path)).map_err(failed)?;
        }
        Ok(aside)
    }

    fn make_folder(&self) -> Result<PathBuf, Error> {
        for number in 1.. {
            let folder = self.path.join(format!("{FOLDER_PREFIX}{number}"));
            // The folder must be durable before files are moved into it, or a crash could lose them.
            match self.fs.create_dir(&folder).and_then(|()| self.fs.sync_dir(&self.path)) {
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                Err(e) => return Err(Error::Disk(describe("create", &folder, &e))),
                Ok(()) => return Ok(folder),
            }
        }
        unreachable!("the numbers do not end")
    }

    fn set_aside(&self, file: &str, aside: &Path) -> io::Result<()> {
        self.fs.rename(&self.path.join(file), &aside.join(file))?;
        self.fs.sync_dir(aside)
    }

    /// Keeps the first `used` bytes of a segment. The original is copied to `aside` before it is replaced.
    fn cut(&self, file: &str, kept: &str, used: usize, aside: &Path) -> io::Result<()> {
        let original = self.path.join(file);
        let bytes = self.fs.read(&original)?;
        write_file(&*self.fs, aside, file, &bytes)?;
        write_file(&*self.fs, &self.path, kept, &bytes[..used])?;
        if kept != file {
            self.fs.remove(&original)?;
        }
        Ok(())
    }

    fn write_term(&self, term: Term) -> Result<io::Result<()>, Error> {
        let mut metadata = Metadata::read(&*self.fs, &self.path)?;
        metadata.write(&*self.fs, &self.path, term, None).map(Ok)
    }
}

impl RepairStep {
    /// Returns the name of the file that the change concerns.
    pub fn file(&self) -> &str {
        match self {
            RepairStep::Move { file, .. } | RepairStep::Cut { file, .. } => file,
            RepairStep::NewTerm { .. } => "metadata",
        }
    }
}

/// Changes the owner of files that root created to that of the directory. Otherwise the node could not read
/// them.
pub fn give_to_owner(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, lchown};
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let owner = fs::metadata(path)?;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let found = entry.metadata()?;
        if found.uid() == 0 && owner.uid() != 0 {
            // The owner could replace the file by a link to any other.
            lchown(entry.path(), Some(owner.uid()), Some(owner.gid()))?;
            if found.is_dir() {
                give_to_owner(&entry.path())?;
            }
        }
    }
    Ok(())
}

/// Intact part of a segment.
struct IntactPart {
    entries: Vec<Entry>,
    used: usize,
    fault: Option<String>,
}

/// Selection of the parts of the log that are kept.
struct LogSelection<'a> {
    fs: &'a dyn Fs,
    path: &'a Path,
    snapshot: Option<SnapshotName>,
    /// Index after the last entry that is kept.
    next: Index,
    /// Whether the log that is kept ends at a damaged segment, or before one that is not connected.
    is_cut: bool,
    highest_term: Term,
    /// Changes, in the order of the log.
    steps: Vec<RepairStep>,
}

/// Closed segments without a gap between them.
struct Run {
    segments: Vec<ClosedName>,
    first: Index,
    next: Index,
    /// Term of the entry at the index of the snapshot, if the run contains it.
    term_at_snapshot: Option<Term>,
    highest_term: Term,
    starts_with_change: bool,
    steps: Vec<RepairStep>,
    is_cut: bool,
}

impl LogSelection<'_> {
    fn new<'a>(fs: &'a dyn Fs, path: &'a Path, snapshot: Option<SnapshotName>) -> LogSelection<'a> {
        let next = snapshot.map_or(Index(1), |name| name.index.next());
        let highest_term = snapshot.map_or(Term(0), |name| name.term);
        LogSelection { fs, path, snapshot, next, is_cut: false, highest_term, steps: Vec::new() }
    }

    fn closed(&mut self, listing: &Listing) {
        let runs = self.runs(&listing.closed);
        // The last run may reach the snapshot only together with the open segments.
        let continued = runs.last().filter(|run| self.is_usable(run, !run.is_cut)).map(|_| runs.len() - 1);
        let chosen = runs.iter().rposition(|run| self.is_usable(run, false)).or(continued);
        let next = self.next;
        for (position, run) in runs.into_iter().enumerate() {
            let is_chosen = Some(position) == chosen;
            if is_chosen {
                self.next = run.next;
                self.highest_term = self.highest_term.max(run.highest_term);
                self.steps.extend(run.steps);
                self.is_cut = run.is_cut;
            } else if chosen.is_some_and(|chosen| position > chosen) || run.next > next || run.is_cut {
                // These segments are damaged, or lie beyond the end of the log that is kept. Intact segments
                // before the snapshot may stay, because they are ignored.
                self.is_cut |= chosen.is_none_or(|chosen| position > chosen);
                let reason = "not connected with what is kept of the log";
                let files = run.segments.iter().map(ClosedName::to_string);
                let moves = files.map(|file| RepairStep::Move { file, reason: reason.into() });
                self.steps.extend(moves);
            }
        }
    }

    /// Whether a run may be kept. `is_continued` tells that the open segments follow it, if there are any.
    fn is_usable(&self, run: &Run, is_continued: bool) -> bool {
        match self.snapshot {
            None => run.first == Index(1) && run.starts_with_change,
            Some(name) => {
                run.first <= name.index.next()
                    && (run.next > name.index || is_continued)
                    && run.term_at_snapshot.is_none_or(|term| term == name.term)
            }
        }
    }

    fn runs(&mut self, closed: &[ClosedName]) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        for (position, name) in closed.iter().enumerate() {
            // The names are sorted by first and then last index. A truncation leaves the shorter one of two
            // segments with the same first index; the longer one is its original.
            if let Some(shorter) = closed[..position].last().filter(|before| before.first == name.first) {
                let reason = format!("it was truncated to {shorter}");
                self.steps.push(RepairStep::Move { file: name.to_string(), reason });
                continue;
            }
            let intact = self.intact_part_of_closed(*name);
            let continues = runs.last().is_some_and(|run| run.next == name.first && !run.is_cut);
            if !continues {
                runs.push(Run::new(name.first));
            }
            let run = runs.last_mut().expect("one was just added");
            run.extend(*name, intact, self.snapshot);
        }
        runs
    }

    fn intact_part_of_closed(&self, name: ClosedName) -> IntactPart {
        let mut intact = self.intact_part(&name.to_string());
        let expected = name.last.0 - name.first.0 + 1;
        let count = intact.entries.len() as u64;
        if intact.fault.is_none() && count != expected {
            intact.fault = Some(format!("found {count} entries, not the {expected} of its name"));
        }
        if count > expected {
            intact.entries.clear();
        }
        intact
    }

    /// Reads a segment up to the first damage. Zeros at the end of an open segment are no damage.
    fn intact_part(&self, file: &str) -> IntactPart {
        let broken = |fault: String| IntactPart { entries: Vec::new(), used: 0, fault: Some(fault) };
        let bytes = match self.fs.read(&self.path.join(file)) {
            Ok(bytes) => Bytes::from(bytes),
            Err(e) => return broken(e.to_string()),
        };
        let is_open = file.starts_with("open-");
        match Reader::new(bytes.clone()).u64() {
            _ if is_open && is_zeroed(&bytes) => {
                return IntactPart { entries: Vec::new(), used: 0, fault: None };
            }
            Err(_) => return broken(format!("file has only {} bytes", bytes.len())),
            Ok(format) if format != FORMAT => return broken(format!("unexpected format version {format}")),
            Ok(_) => {}
        }
        let segment = Segment::parse(bytes);
        let used = segment.used;
        let fault = match &segment.tail {
            Tail::EndOfFile => None,
            Tail::Zeros if is_open => None,
            Tail::Zeros => Some(format!("zeros behind the last batch, from byte {used} on")),
            Tail::Fault { batch, fault } => {
                Some(format!("entries batch {batch} starting at byte {used}: {fault}"))
            }
        };
        IntactPart { entries: segment.into_entries().collect(), used, fault }
    }

    fn open(&mut self, listing: &Listing) -> Result<(), Error> {
        let closed_steps = self.steps.len();
        for name in &listing.open {
            let file = name.to_string();
            let intact = self.intact_part(&file);
            let first = self.fs.first_index(&self.path.join(&file));
            self.is_cut |= !intact.entries.is_empty() && first.is_some_and(|first| first != self.next);
            if self.is_cut {
                if intact.used > 0 || intact.fault.is_some() {
                    let reason = "it continues a part of the log that is not kept".into();
                    self.steps.push(RepairStep::Move { file, reason });
                }
                continue;
            }
            let is_beginning = self.next == Index(1);
            let starts_wrong = intact.entries.first().is_some_and(|entry| entry.kind != EntryKind::Change);
            if is_beginning && starts_wrong {
                break;
            }
            self.take_open(*name, intact);
        }
        if let Some(snapshot) = self.snapshot.filter(|snapshot| self.next <= snapshot.index) {
            // A start drops closed segments that end before the snapshot, but only without open ones.
            self.steps.truncate(closed_steps);
            self.next = snapshot.index.next();
            self.is_cut = true;
            return self.open(listing);
        }
        if self.next > Index(1) {
            return Ok(());
        }
        Err(Error::Load(
            "nothing can be kept: there is neither a snapshot that can be read nor the beginning of the log"
                .into(),
        ))
    }

    fn take_open(&mut self, name: OpenName, intact: IntactPart) {
        self.next = Index(self.next.0 + intact.entries.len() as u64);
        let terms = intact.entries.iter().map(|entry| entry.term);
        self.highest_term = terms.fold(self.highest_term, Term::max);
        let Some(reason) = intact.fault else { return };
        let file = name.to_string();
        self.is_cut = true;
        self.steps.push(match intact.entries.is_empty() {
            true => RepairStep::Move { file, reason },
            false => RepairStep::Cut { kept: file.clone(), file, used: intact.used, reason },
        });
    }
}

impl Run {
    fn new(first: Index) -> Run {
        Run {
            segments: Vec::new(),
            first,
            next: first,
            term_at_snapshot: None,
            highest_term: Term(0),
            starts_with_change: false,
            steps: Vec::new(),
            is_cut: false,
        }
    }

    fn extend(&mut self, name: ClosedName, intact: IntactPart, snapshot: Option<SnapshotName>) {
        self.segments.push(name);
        let position = snapshot.and_then(|snapshot| snapshot.index.0.checked_sub(self.next.0));
        if let Some(entry) = position.and_then(|position| intact.entries.get(position as usize)) {
            self.term_at_snapshot = Some(entry.term);
        }
        if self.next == self.first {
            self.starts_with_change = intact.entries.first().is_some_and(|e| e.kind == EntryKind::Change);
        }
        self.highest_term = intact.entries.iter().map(|entry| entry.term).fold(self.highest_term, Term::max);
        self.next = Index(self.next.0 + intact.entries.len() as u64);
        let Some(reason) = intact.fault else { return };
        self.is_cut = true;
        let file = name.to_string();
        self.steps.push(if intact.entries.is_empty() {
            RepairStep::Move { file, reason }
        } else {
            let kept = ClosedName { first: name.first, last: Index(self.next.0 - 1) }.to_string();
            RepairStep::Cut { file, kept, used: intact.used, reason }
        });
    }
}

#[cfg(test)]
#[path = "repair_test.rs"]
mod tests;
