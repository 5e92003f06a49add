//! Repair of a damaged directory. The intact and connected parts of snapshot and log are kept. Everything
//! else is moved into a folder `removed-N` inside the directory. A file that cannot be read may be intact, so
//! there is no repair then. Runs on the caller's thread, under the lock.
//!
//! 1. The newest readable snapshot is kept, and newer ones are moved away.
//! 2. Of the closed segments, the contiguous run is kept that begins at index 1 or reaches the snapshot,
//!    alone or with the open segments. It ends at the first damaged segment, which keeps its intact batches.
//!    Segments after it are moved away. Damage to entries that the snapshot contains ends no run.
//! 3. Open segments are kept if no closed one was damaged, again up to the first damage, or to a segment
//!    that shows that a file before it is missing. A log that ends before the snapshot is useless.
//! 4. Metadata that is damaged, missing or older than the log is replaced. The new term is so high that the
//!    server cannot have voted in it ([`FORCED_TERM_STEP`](crate::config::FORCED_TERM_STEP)), so forgotten
//!    votes do not matter.
//!
//! A server that lost acknowledged entries may help to elect a leader without them. So only an operator may
//! ask for that. A start *heals* the directory instead, by the rules in `src/node/healing.rs`: it takes the
//! same steps, but a server that loses entries or its vote gets [`amnesia`](crate::raft::amnesia), and no new
//! term.

use super::committed::{COMMITTED, Committed, note_lost_commit};
use super::directory::{
    self, Directory, REMOVED_PREFIX, create_removed_folder, has_amnesia_mark, set_amnesia_mark,
};
use super::error::{Error, describe, read_error};
use super::fs::{Disk, Fs, write_file};
use super::inspect::{Inspection, lock_if_present};
use super::list::{ClosedName, Listing, OpenName, SnapshotName};
use super::metadata::{self, Metadata};
use super::recover::forced_term;
use super::repair_log::LogSelection;
use super::segment::{FORMAT, LatestChange, latest_change};
use super::snapshot::{self, CheckContent};
use crate::config::{SEGMENT_SIZE, SNAPSHOT_SPACE_LEFT};
use crate::raft::{Configuration, Index, ServerId, Term};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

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
    /// Keeps the intact part of a segment, and moves the original away.
    Cut {
        /// Name of the segment.
        file: String,
        /// Name of the file with the intact part.
        kept: String,
        /// Place of the intact batches in the segment.
        bytes: Range<usize>,
        /// Damage.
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
    /// Changes in the order in which they are made. After each one, a new plan keeps the same entries.
    pub steps: Vec<RepairStep>,
    /// Last index of snapshot and log after the repair.
    pub last_index: Index,
    /// Whether the directory had entries after that index.
    pub is_lossy: bool,
    /// Whether the server gets amnesia before the first step.
    gives_amnesia: bool,
    /// Whether files are deleted instead of moved.
    deletes: bool,
    /// Last configuration in what is kept.
    configuration: Option<Configuration>,
    fs: Arc<dyn Fs>,
    path: PathBuf,
    /// Lock on the directory, held from planning to the end of the repair, so that the plan stays valid.
    lock: Option<directory::Lock>,
}

impl RepairPlan {
    /// Plans the repair of a directory without changing it. The plan has no steps if a start would lose
    /// nothing. Fails if a start would be refused and no step can change that.
    pub fn with(path: &Path, check_content: CheckContent) -> Result<RepairPlan, Error> {
        RepairPlan::plan_on(Arc::new(Disk), path, check_content)
    }

    /// Does the same, whatever the content of the snapshots is. For tests.
    #[cfg(feature = "internals")]
    pub fn plan(path: &Path) -> Result<RepairPlan, Error> {
        RepairPlan::with(path, snapshot::any_content)
    }

    pub(super) fn plan_on(fs: Arc<dyn Fs>, path: &Path, check: CheckContent) -> Result<RepairPlan, Error> {
        let found = Inspection::of_on(&*fs, path, check)?;
        let mut plan = RepairPlan::empty(fs, path)?;
        if let Some(contents) = found.contents.as_ref().ok().filter(|contents| !contents.is_lossy()) {
            plan.last_index = contents.last_index;
            return Ok(plan);
        }
        let listing = plan.listing()?;
        let highest_term = plan.keep_intact(&listing, check)?;
        plan.metadata(&found.metadata, highest_term)?;
        match found.contents {
            Err(refusal) if plan.steps.is_empty() => Err(refusal),
            _ => Ok(plan),
        }
    }

    fn empty(fs: Arc<dyn Fs>, path: &Path) -> Result<RepairPlan, Error> {
        let lock = lock_if_present(path)?;
        let path = path.to_owned();
        Ok(RepairPlan {
            steps: Vec::new(),
            last_index: Index(0),
            is_lossy: false,
            gives_amnesia: false,
            deletes: false,
            configuration: None,
            fs,
            path,
            lock,
        })
    }

    fn listing(&self) -> Result<Listing, Error> {
        Listing::scan(&*self.fs, &self.path).map_err(|e| Error::Load(describe("list", &self.path, &e)))
    }

    /// Plans the steps for snapshots and log. Returns the highest term that is kept, or fails if nothing is.
    fn keep_intact(&mut self, listing: &Listing, check_content: CheckContent) -> Result<Term, Error> {
        let snapshot = self.snapshot(listing, check_content)?;
        let fs = Arc::clone(&self.fs);
        let path = self.path.clone();
        let mut log = LogSelection::new(&*fs, &path, snapshot);
        log.closed(listing);
        let selected = log.open(listing);
        log.read_error.take().map_or(selected, Err)?;
        if let Some(payload) = log.last_change {
            self.configuration = Configuration::decode(payload).ok();
        }
        self.last_index = Index(log.next.0 - 1);
        self.steps.extend(log.steps_before);
        // The other changes begin at the end of the log.
        self.steps.extend(log.steps.into_iter().rev());
        let has_later_commits = self.move_signs_of_later_commits(listing);
        let has_later_snapshot = listing.snapshots.last().is_some_and(|name| name.index >= log.next);
        self.is_lossy = log.is_cut || has_later_commits || has_later_snapshot;
        Ok(log.highest_term)
    }

    fn snapshot(&mut self, listing: &Listing, check: CheckContent) -> Result<Option<SnapshotName>, Error> {
        for name in listing.snapshots.iter().rev() {
            let read = || snapshot::read(&*self.fs, &self.path, *name, check);
            match read() {
                Ok((stored, ())) => {
                    self.configuration = Some(stored.point.configuration);
                    return Ok(Some(*name));
                }
                Err(reason) => {
                    let files = [name.to_string(), name.meta()];
                    self.confirm_damage(&files, &reason, || read().err())?;
                    self.move_away(files, &reason);
                }
            }
        }
        Ok(None)
    }

    /// Fails if what was `found` in these files may be a read error: one of them cannot be read to its end,
    /// or a second look finds something else.
    fn confirm_damage<T>(
        &self,
        files: &[String],
        found: &T,
        look: impl Fn() -> Option<T>,
    ) -> Result<(), Error>
    where
        T: PartialEq + ToString,
    {
        for path in files.iter().map(|name| self.path.join(name)) {
            let failure = snapshot::read_through(&*self.fs, &path).err();
            failure.and_then(|e| read_error(&path, &e)).map_or(Ok(()), Err)?;
        }
        if look().as_ref() == Some(found) { Ok(()) } else { Err(Error::Disk(found.to_string())) }
    }

    fn metadata_files(&self) -> Vec<String> {
        let is_missing = |e: io::Error| e.kind() == io::ErrorKind::NotFound;
        let exists = |name: &&str| !self.fs.size(&self.path.join(name)).is_err_and(is_missing);
        metadata::NAMES.into_iter().filter(exists).map(String::from).collect()
    }

    /// Moves the files away by which a start would notice entries after the kept ones. Returns whether there
    /// are any.
    fn move_signs_of_later_commits(&mut self, listing: &Listing) -> bool {
        let count = self.steps.len();
        let last_index = self.last_index;
        for name in listing.broken_snapshots.iter().filter(|name| name.index > last_index) {
            self.move_away([name.to_string()], "it is empty or lacks its .meta file");
        }
        if let Some(known) = Committed::read(&*self.fs, &self.path).filter(|known| known.index > last_index) {
            let reason = format!("the log had committed entries up to index {}", known.index);
            self.move_away([COMMITTED.into()], &reason);
        }
        self.steps.len() > count
    }

    fn move_away(&mut self, files: impl IntoIterator<Item = String>, reason: &str) {
        self.steps.extend(files.into_iter().map(|file| RepairStep::Move { file, reason: reason.into() }));
    }

    fn metadata(&mut self, found: &Result<Metadata, Error>, highest: Term) -> Result<(), Error> {
        let reason = match found {
            Ok(metadata) if metadata.term >= highest => match metadata.doubt(&*self.fs, &self.path) {
                Some(doubt) => doubt,
                None => return Ok(()),
            },
            Ok(metadata) if metadata.is_absent() => "metadata1 and metadata2 are missing".into(),
            Ok(metadata) => format!("the log is at term {highest}, the metadata at {}", metadata.term),
            Err(error) => {
                self.confirm_damage(&self.metadata_files(), error, || {
                    Metadata::read(&*self.fs, &self.path).err()
                })?;
                error.to_string()
            }
        };
        let mut term = found.as_ref().map_or(highest, |metadata| metadata.term.max(highest));
        let list = self.fs.list(&self.path);
        let folders = list.map_err(|e| Error::Load(describe("list", &self.path, &e)))?;
        for name in metadata::NAMES {
            // An interrupted repair may have moved the metadata away already.
            for folder in folders.iter().filter(|name| name.to_string_lossy().starts_with(REMOVED_PREFIX)) {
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
        if self.gives_amnesia {
            set_amnesia_mark(&*self.fs, &self.path, true)?;
            note_lost_commit(&*self.fs, &self.path, self.last_index.next());
        }
        let aside = self.steps.iter().any(moves).then(|| create_removed_folder(&*self.fs, &self.path));
        let aside =
            aside.transpose().map_err(|e| Error::Disk(describe("create a folder in", &self.path, &e)))?;
        for step in &self.steps {
            let done = match (step, &aside) {
                (RepairStep::NewTerm { term, .. }, _) => self.write_term(*term)?,
                (RepairStep::Move { file, .. }, Some(aside)) => self.set_aside(file, aside),
                (RepairStep::Cut { file, kept, bytes, .. }, Some(aside)) => {
                    self.cut(file, kept, bytes, aside)
                }
                (_, None) => Ok(()),
            };
            let failed = |e: io::Error| Error::Disk(format!("{}: {e}", step.file()));
            done.and_then(|()| self.fs.sync_dir(&self.path)).map_err(failed)?;
        }
        Ok(aside)
    }

    fn set_aside(&self, file: &str, aside: &Path) -> io::Result<()> {
        if self.deletes {
            return self.fs.remove(&self.path.join(file));
        }
        self.fs.rename(&self.path.join(file), &aside.join(file))?;
        self.fs.sync_dir(aside)
    }

    /// Keeps these batches of a segment. The original is copied to `aside` before it is replaced.
    fn cut(&self, file: &str, kept: &str, batches: &Range<usize>, aside: &Path) -> io::Result<()> {
        let original = self.path.join(file);
        let bytes = self.fs.read(&original)?;
        if !self.deletes {
            write_file(&*self.fs, aside, file, &bytes)?;
        }
        write_file(&*self.fs, &self.path, kept, &[&FORMAT.to_le_bytes(), &bytes[batches.clone()]].concat())?;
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

/// Planned healing of a directory, which waits for a leader.
pub struct HealingPlan {
    log: RepairPlan,
    listing: Listing,
    /// Steps for the metadata. They come first, so that a log that was cut never lacks a term: it could pass
    /// for a recovered one, and C would bootstrap a directory without both.
    metadata: Vec<RepairStep>,
}

impl HealingPlan {
    /// Whether the server gets amnesia, and has none yet.
    pub fn takes_vote(&self) -> bool {
        self.log.gives_amnesia && has_amnesia_mark(&*self.log.fs, &self.log.path) != Ok(true)
    }

    /// Heals the directory of the server `own`, whose leader has these `servers`. Returns the folder for the
    /// files, and whether they were deleted instead, because the disk has no room for two copies.
    pub fn run(mut self, own: ServerId, servers: &Configuration) -> Result<(PathBuf, bool), Error> {
        let voters = |of: &Configuration| of.voters().map(|voter| voter.id).collect::<BTreeSet<_>>();
        let is_outdated = |kept: &Configuration| kept.is_voter(own) && voters(kept) != voters(servers);
        if self.log.is_lossy && self.log.configuration.as_ref().is_some_and(is_outdated) {
            self.log.keep_nothing(&self.listing);
        }
        let mut plan = self.log;
        plan.steps.splice(0..0, self.metadata);
        let size = |step: &RepairStep| plan.fs.size(&plan.path.join(step.file())).unwrap_or(0);
        // The leader sends about as much again, and perhaps a snapshot of it.
        let needed = 2 * plan.steps.iter().map(size).sum::<u64>() + SEGMENT_SIZE as u64 + SNAPSHOT_SPACE_LEFT;
        let deletes = plan.fs.free_space(&plan.path).is_some_and(|free| free < needed);
        plan.deletes = deletes;
        Ok((plan.run()?.unwrap_or_default(), deletes))
    }
}

impl RepairPlan {
    /// Plans that the log and all snapshots are moved away.
    fn keep_nothing(&mut self, listing: &Listing) {
        self.steps.clear();
        self.last_index = Index(0);
        self.is_lossy = true;
        self.configuration = None;
        self.move_away(log_files(listing), "nothing can be kept");
        self.move_signs_of_later_commits(listing);
    }
}

/// Returns the names of segments and snapshots. The log goes from its end, so that no open segment is ever
/// taken for the continuation of another while they are moved.
fn log_files(listing: &Listing) -> Vec<String> {
    let open = listing.open.iter().rev().map(OpenName::to_string);
    let closed = listing.closed.iter().rev().map(ClosedName::to_string);
    let snapshots = listing.snapshots.iter().flat_map(|name| [name.to_string(), name.meta()]);
    open.chain(closed).chain(snapshots).collect()
}

impl Directory {
    /// Plans the healing of a directory that a start has refused. Returns `None` if it has no damage, or if a
    /// file cannot be read, which says nothing about its content.
    pub fn plan_healing(&self, check_content: CheckContent) -> Option<HealingPlan> {
        let mut log = RepairPlan::empty(Arc::clone(&self.fs), &self.path).ok()?;
        let listing = log.listing().ok()?;
        let metadata_files = log.metadata_files();
        let cannot_open = |name: &String| self.fs.open_read(&self.path.join(name)).is_err();
        if log_files(&listing).iter().chain(&metadata_files).any(cannot_open) {
            return None;
        }
        let mut term = Term(1);
        match log.keep_intact(&listing, check_content) {
            Ok(highest) => term = term.max(highest),
            Err(Error::Load(_)) => log.keep_nothing(&listing),
            Err(_) => return None,
        }
        let read =
            || Metadata::read(&*self.fs, &self.path).and_then(|found| found.check_size().map(|()| found));
        let mut metadata = Vec::new();
        let is_term_lost = match read() {
            Ok(found) => found.is_absent() && log.is_lossy,
            Err(error) => {
                log.confirm_damage(&metadata_files, &error, || read().err()).ok()?;
                let moves = metadata_files.into_iter();
                metadata.extend(moves.map(|file| RepairStep::Move { file, reason: error.to_string() }));
                true
            }
        };
        let has_damage = !log.steps.is_empty() || !metadata.is_empty();
        metadata.extend(is_term_lost.then(|| RepairStep::NewTerm { term, reason: "it was lost".into() }));
        log.gives_amnesia = log.is_lossy || is_term_lost;
        has_damage.then_some(HealingPlan { log, listing, metadata })
    }

    /// Whether the server is known to have had other voters at its last commit.
    pub fn had_other_voters(&self) -> bool {
        Committed::read(&*self.fs, &self.path).is_some_and(|committed| !committed.is_sole_voter)
    }

    /// Returns the configurations that can still be read in a damaged directory, oldest first.
    pub fn readable_configurations(&self) -> Vec<Configuration> {
        let listing = Listing::scan(&*self.fs, &self.path).unwrap_or_default();
        let snapshots = listing.snapshots.iter().chain(&listing.broken_snapshots);
        let points = snapshots.filter_map(|name| snapshot::read_meta(&*self.fs, &self.path, *name).ok());
        let closed = listing.closed.iter().map(ClosedName::to_string);
        let in_segment =
            |name: String| match latest_change(&self.fs.read(&self.path.join(name)).ok()?.into(), None) {
                LatestChange::Found(payload) => Configuration::decode(payload).ok(),
                LatestChange::Absent | LatestChange::Unknown => None,
            };
        let changes = closed.chain(listing.open.iter().map(OpenName::to_string)).filter_map(in_segment);
        points.map(|(point, _)| point.configuration).chain(changes).collect()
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

#[cfg(test)]
#[path = "repair_test.rs"]
mod tests;
