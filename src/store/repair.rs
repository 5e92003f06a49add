//! Repairs a data directory whose log or snapshot is too damaged for a normal start.
//!
//! A repair keeps the part of the snapshot and the log that is intact and contiguous. Everything else is
//! moved into a subdirectory `removed-N`, where an operator can still find it. The repair is planned first,
//! so that the plan can be shown, and then carried out. Both happen on the caller's thread, under the lock of
//! the directory. If a file cannot be read, for example because of an I/O error, the file may still be
//! intact, so no repair is made.
//!
//! # What is kept
//!
//! The log is split into files called *segments*. Closed segments are complete; open segments were still
//! being appended to. `repair_log` implements steps 2 and 3.
//!
//! 1. The newest snapshot that is intact is kept, and newer snapshots are moved away.
//! 2. The closed segments are kept up to the first damaged or missing entry. The segment with the damage is
//!    shortened to the entries before the damage, and all later segments are moved away. Damage among the
//!    entries that the snapshot already covers does not end the log, because those entries are not needed.
//!    Without a snapshot, every entry from index 1 is needed.
//! 3. If the closed segments are intact to their end, the open segments are kept too, again up to the first
//!    damaged or missing entry. If the snapshot is newer than every kept entry, only the snapshot is kept.
//! 4. The stored term and vote are replaced if they are damaged or missing, or if the log contains an entry
//!    of a higher term. The new term is the highest term found plus one million
//!    ([`FORCED_TERM_STEP`](crate::config::FORCED_TERM_STEP)). Elections raise the term far less, so the
//!    server cannot have voted in the new term, and forgotten votes do not matter.
//!
//! For example, a directory has a snapshot at index 100, the closed segments 101-200 and 201-300, and the
//! open segment `open-1`. The first damaged entry is 151. The repair moves `open-1` and 201-300 away, and
//! replaces 101-200 by 101-150.
//!
//! # Repair and healing
//!
//! A server that has lost acknowledged entries may help to elect a leader that lacks those entries. There are
//! two ways to deal with that risk:
//!
//! * An operator accepts the risk and runs `dqlite repair`, which takes the steps above ([`RepairPlan`]).
//! * A starting node *heals* its own directory ([`HealingPlan`]). [Healing] takes the same steps, but does
//!   not raise the term in step 4. Instead, a server that loses entries or its vote gets
//!   [`amnesia`](crate::raft::amnesia): it does not vote until the leader has brought it up to date. A node
//!   heals only while the other servers have a leader, because that leader has all committed entries and can
//!   resend them. `src/node/healing.rs` has the rules.
//!
//! [Healing]: ../../docs/internals/glossary.md#healing

use super::directory::{self, DataDirectory, has_amnesia_mark, set_amnesia_mark};
use super::error::{Error, describe, read_error};
use super::file_names::{ClosedName, DataDirectoryListing, OpenName, SnapshotName};
use super::fs::{Disk, Fs, write_file};
use super::inspect::{DirectoryInspection, lock_if_present};
use super::metadata::{self, RaftMetadata};
use super::position_files::{COMMITTED, CommitPosition, note_lost_commit};
use super::recover::forced_term;
use super::repair_log::LogSelection;
use super::segment::{FORMAT, LatestChange, latest_change};
use super::set_aside::{AsideFolder, AsideReason, REMOVED_PREFIX, set_aside};
use super::snapshot::{self, CheckContent};
use crate::config::{SEGMENT_SIZE, SNAPSHOT_SPACE_LEFT};
use crate::raft::{Configuration, Index, ServerId, Term};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// One change that a repair makes to the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairStep {
    /// Moves a file into the subdirectory `removed-N`.
    Move {
        /// Name of the file.
        file: String,
        /// Why the file cannot stay, for the operator.
        reason: String,
    },
    /// Replaces a damaged segment by its intact part, and keeps the original in the subdirectory `removed-N`.
    Cut {
        /// Name of the damaged segment.
        file: String,
        /// Name of the new file with the intact part. For an open segment, this is the same as `file`.
        kept: String,
        /// The byte range of the intact batches in the damaged segment.
        bytes: Range<usize>,
        /// Description of the damage, for the operator.
        reason: String,
    },
    /// Writes a new current term, without a vote.
    NewTerm {
        /// The new term.
        term: Term,
        /// Why the stored term and vote cannot be used, for the operator.
        reason: String,
    },
}

/// The planned repair of a directory. Nothing is changed before [`run`](RepairPlan::run) is called.
pub struct RepairPlan {
    /// The changes, in the order in which they are made. The order is crash-safe: if the repair is
    /// interrupted after any step, a new plan keeps the same entries.
    pub steps: Vec<RepairStep>,
    /// Index of the last entry that the snapshot or the log has after the repair.
    pub last_index: Index,
    /// Whether the directory had entries after `last_index`, which the repair gives up.
    pub is_lossy: bool,
    /// Whether the server is marked with amnesia before the first step. Only healing sets this.
    gives_amnesia: bool,
    /// Whether files are deleted instead of being moved. Only healing sets this, on a nearly full disk.
    deletes: bool,
    /// Whether a leader was found that can send the entries which the plan gives up.
    has_leader: bool,
    /// The last configuration in the snapshot and the log that are kept.
    configuration: Option<Configuration>,
    fs: Arc<dyn Fs>,
    path: PathBuf,
    /// The lock of the directory. It is held from the planning to the end of the repair, so that the plan
    /// stays valid.
    lock: Option<directory::DataDirectoryLock>,
}

impl RepairPlan {
    /// Plans the repair of the directory `path` without changing it. `check_content` verifies the content of
    /// a snapshot.
    ///
    /// The plan has no steps if a normal start would lose nothing. Fails if a start would be refused and no
    /// repair can change that.
    pub fn with(path: &Path, check_content: CheckContent) -> Result<RepairPlan, Error> {
        RepairPlan::plan_on(Arc::new(Disk), path, check_content)
    }

    /// Like [`with`](RepairPlan::with), but accepts snapshots with any content. For tests.
    #[cfg(feature = "internals")]
    pub fn plan(path: &Path) -> Result<RepairPlan, Error> {
        RepairPlan::with(path, snapshot::any_content)
    }

    /// Like [`with`](RepairPlan::with), but performs the file operations through `fs`.
    pub(super) fn plan_on(fs: Arc<dyn Fs>, path: &Path, check: CheckContent) -> Result<RepairPlan, Error> {
        let found = DirectoryInspection::of_on(&*fs, path, check)?;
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
            has_leader: false,
            configuration: None,
            fs,
            path,
            lock,
        })
    }

    fn listing(&self) -> Result<DataDirectoryListing, Error> {
        DataDirectoryListing::scan(&*self.fs, &self.path)
            .map_err(|e| Error::Load(describe("list", &self.path, &e)))
    }

    /// Plans the steps for the snapshots and the log, and returns the highest term among what is kept. Fails
    /// with [`Error::Load`] if nothing can be kept, and with another error if a file cannot be read.
    fn keep_intact(
        &mut self,
        listing: &DataDirectoryListing,
        check_content: CheckContent,
    ) -> Result<Term, Error> {
        let snapshot = self.snapshot(listing, check_content)?;
        let fs = Arc::clone(&self.fs);
        let path = self.path.clone();
        let mut log = LogSelection::new(&*fs, &path, listing, snapshot);
        log.closed(listing);
        let selected = log.open(listing);
        if let Some(error) = log.read_error.take() {
            return Err(error);
        }
        selected?;
        if let Some(payload) = log.last_change {
            self.configuration = Configuration::decode(payload).ok();
        }
        self.last_index = Index(log.next.0 - 1);
        self.steps.extend(log.steps_before);
        // The other steps run from the end of the log backwards, so that an interrupted repair leaves no gap.
        self.steps.extend(log.steps.into_iter().rev());
        let has_later_commits = self.move_signs_of_later_commits(listing);
        let has_later_snapshot = listing.snapshots.last().is_some_and(|name| name.index >= log.next);
        self.is_lossy = log.is_cut || log.has_leftover || has_later_commits || has_later_snapshot;
        Ok(log.highest_term)
    }

    /// Returns the newest intact snapshot, and plans to move all newer snapshots away.
    fn snapshot(
        &mut self,
        listing: &DataDirectoryListing,
        check: CheckContent,
    ) -> Result<Option<SnapshotName>, Error> {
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

    /// Confirms that the problem `found` is real damage to `files`, and not a transient read error. Fails if
    /// one of the files cannot be read to its end, or if a second check with `look` gives a different result.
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
            let Err(failure) = snapshot::read_through(&*self.fs, &path) else { continue };
            if let Some(error) = read_error(&path, &failure) {
                return Err(error);
            }
        }
        if look().as_ref() == Some(found) { Ok(()) } else { Err(Error::Disk(found.to_string())) }
    }

    fn metadata_files(&self) -> Vec<String> {
        let is_missing = |e: io::Error| e.kind() == io::ErrorKind::NotFound;
        let exists = |name: &&str| !self.fs.size(&self.path.join(name)).is_err_and(is_missing);
        metadata::NAMES.into_iter().filter(exists).map(String::from).collect()
    }

    /// Plans to move away the files from which a start would conclude that entries are missing after the kept
    /// log: incomplete snapshots with a later index, and the file `committed`. Returns whether there are any
    /// such files.
    fn move_signs_of_later_commits(&mut self, listing: &DataDirectoryListing) -> bool {
        let count = self.steps.len();
        let last_index = self.last_index;
        for name in listing.broken_snapshots.iter().filter(|name| name.index > last_index) {
            self.move_away([name.to_string()], "it is empty or lacks its .meta file");
        }
        if let Some(known) =
            CommitPosition::read(&*self.fs, &self.path).filter(|known| known.index > last_index)
        {
            let reason = format!("the log had committed entries up to index {}", known.index);
            self.move_away([COMMITTED.into()], &reason);
        }
        self.steps.len() > count
    }

    fn move_away(&mut self, files: impl IntoIterator<Item = String>, reason: &str) {
        self.steps.extend(files.into_iter().map(|file| RepairStep::Move { file, reason: reason.into() }));
    }

    /// Plans a new term if the stored term and vote (`found`) are unreadable, in doubt, or older than the
    /// term `highest` of the kept log.
    fn metadata(&mut self, found: &Result<RaftMetadata, Error>, highest: Term) -> Result<(), Error> {
        let reason = match found {
            Ok(metadata) if metadata.term >= highest => {
                match metadata.evidence_of_loss(&*self.fs, &self.path) {
                    Some(doubt) => doubt,
                    None => return Ok(()),
                }
            }
            Ok(metadata) if metadata.is_absent() => "metadata1 and metadata2 are missing".into(),
            Ok(metadata) => format!("the log is at term {highest}, the metadata at {}", metadata.term),
            Err(error) => {
                self.confirm_damage(&self.metadata_files(), error, || {
                    RaftMetadata::read(&*self.fs, &self.path).err()
                })?;
                error.to_string()
            }
        };
        let mut term = found.as_ref().map_or(highest, |metadata| metadata.term.max(highest));
        let list = self.fs.list(&self.path);
        let folders = list.map_err(|e| Error::Load(describe("list", &self.path, &e)))?;
        for name in metadata::NAMES {
            // The new term must also exceed the terms in metadata files that an interrupted repair has
            // already moved away.
            for folder in folders.iter().filter(|name| name.to_string_lossy().starts_with(REMOVED_PREFIX)) {
                let moved = self.fs.read(&self.path.join(folder).join(name)).ok();
                if let Some(Ok(Some(readable))) = moved.map(|content| RaftMetadata::decode(name, content)) {
                    term = term.max(readable.term);
                }
            }
            let Ok(content) = self.fs.read(&self.path.join(name)) else { continue };
            if let Ok(Some(readable)) = RaftMetadata::decode(name, content) {
                term = term.max(readable.term);
            }
            // Move an intact file away as well, because the new metadata may overwrite that file.
            self.steps.push(RepairStep::Move { file: name.into(), reason: reason.clone() });
        }
        self.steps.push(RepairStep::NewTerm { term: forced_term(term)?, reason });
        Ok(())
    }

    /// Carries out the repair. Returns the subdirectory `removed-N` if any files were moved there.
    pub fn run(mut self) -> Result<Option<PathBuf>, Error> {
        if self.lock.is_none() {
            self.lock = Some(directory::lock(&self.path)?);
        }
        if self.gives_amnesia {
            set_amnesia_mark(&*self.fs, &self.path, true)?;
            note_lost_commit(&*self.fs, &self.path, self.last_index.next());
        }
        let aside = self.create_folder();
        let aside = aside.map_err(|e| Error::Disk(describe("create a folder in", &self.path, &e)))?;
        for step in &self.steps {
            let done = match (step, &aside) {
                (RepairStep::NewTerm { term, .. }, _) => {
                    self.write_term(*term)?;
                    Ok(())
                }
                (RepairStep::Move { file, .. }, Some(aside)) => self.move_file(file, aside),
                (RepairStep::Cut { file, kept, bytes, .. }, Some(aside)) => {
                    self.cut(file, kept, bytes, aside)
                }
                (_, None) => Ok(()),
            };
            let failed = |e: io::Error| Error::Disk(format!("{}: {e}", step.file()));
            done.and_then(|()| self.fs.sync_dir(&self.path)).map_err(failed)?;
        }
        Ok(aside.map(|folder| folder.path))
    }

    /// Creates the subdirectory for the files that the plan moves. Returns `None` if it moves no file.
    fn create_folder(&self) -> io::Result<Option<AsideFolder<'_>>> {
        // The steps run from the end of the log backwards, so the last file of the log has the first damage.
        let causes = self.steps.iter().rev().filter_map(|step| match step {
            RepairStep::Move { file, reason } | RepairStep::Cut { file, reason, .. } => Some((file, reason)),
            RepairStep::NewTerm { .. } => None,
        });
        let Some((file, cause)) = causes.min_by_key(|(file, _)| *file == COMMITTED) else { return Ok(None) };
        let reason = match (self.is_lossy, self.has_leader) {
            (false, _) => AsideReason::Unneeded,
            (true, true) => AsideReason::Healed,
            (true, false) => AsideReason::Repaired,
        };
        let detail = format!("the log was kept up to index {}; {file}: {cause}", self.last_index);
        set_aside(&*self.fs, &self.path, None, reason, &detail).map(Some)
    }

    fn move_file(&self, file: &str, aside: &AsideFolder) -> io::Result<()> {
        if self.deletes { self.fs.remove(&self.path.join(file)) } else { aside.move_file(file) }
    }

    /// Writes the byte range `batches` of the segment `file` as the new segment `kept`. The original is first
    /// copied into the directory `aside`, unless the plan deletes files.
    fn cut(&self, file: &str, kept: &str, batches: &Range<usize>, aside: &AsideFolder) -> io::Result<()> {
        let original = self.path.join(file);
        let bytes = self.fs.read(&original)?;
        if !self.deletes {
            aside.write_file(file, &bytes)?;
        }
        write_file(&*self.fs, &self.path, kept, &[&FORMAT.to_le_bytes(), &bytes[batches.clone()]].concat())?;
        if kept != file {
            self.fs.remove(&original)?;
        }
        Ok(())
    }

    fn write_term(&self, term: Term) -> Result<(), Error> {
        let mut metadata = RaftMetadata::read(&*self.fs, &self.path)?;
        metadata.write(&*self.fs, &self.path, term, None)
    }
}

/// The planned automatic repair of a directory at startup. The caller runs the plan only after it has found a
/// leader among the other servers.
pub struct HealingPlan {
    log: RepairPlan,
    listing: DataDirectoryListing,
    /// The steps for the term and the vote. They run before the steps for the log, so that a shortened log
    /// never lacks a term. Such a log could be mistaken for the copy of a recovered log. And C dqlite would
    /// bootstrap a new cluster in a directory with neither a log nor a term.
    metadata: Vec<RepairStep>,
}

impl HealingPlan {
    /// Returns whether healing would take away the server's right to vote: the plan gives the server amnesia,
    /// and the server does not have amnesia yet.
    pub fn suspends_voting(&self) -> bool {
        self.log.gives_amnesia && has_amnesia_mark(&*self.log.fs, &self.log.path) != Ok(true)
    }

    /// Heals the directory of the server `own`. `servers` is the configuration that the leader has reported.
    ///
    /// If entries are lost, and the remaining log would make this server a voter among an outdated set of
    /// voters, nothing of the log is kept. Otherwise the server might later lead with that outdated
    /// configuration.
    ///
    /// Returns the subdirectory `removed-N`, and whether the files were deleted instead of being moved there.
    /// They are deleted if the disk has no room for both the old files and their replacements.
    pub fn run(mut self, own: ServerId, servers: &Configuration) -> Result<(PathBuf, bool), Error> {
        let voters = |of: &Configuration| of.voters().map(|voter| voter.id).collect::<BTreeSet<_>>();
        let is_outdated = |kept: &Configuration| kept.is_voter(own) && voters(kept) != voters(servers);
        if self.log.is_lossy && self.log.configuration.as_ref().is_some_and(is_outdated) {
            self.log.keep_nothing(&self.listing);
        }
        let mut plan = self.log;
        plan.steps.splice(0..0, self.metadata);
        let size = |step: &RepairStep| plan.fs.size(&plan.path.join(step.file())).unwrap_or(0);
        // The leader will send about as many bytes as are moved away, and a snapshot may take that amount
        // once more.
        let needed = 2 * plan.steps.iter().map(size).sum::<u64>() + SEGMENT_SIZE as u64 + SNAPSHOT_SPACE_LEFT;
        let deletes = plan.fs.free_space(&plan.path).is_some_and(|free| free < needed);
        plan.deletes = deletes;
        plan.has_leader = true;
        Ok((plan.run()?.unwrap_or_default(), deletes))
    }
}

impl RepairPlan {
    /// Replaces the plan by one that moves the whole log and all snapshots away.
    fn keep_nothing(&mut self, listing: &DataDirectoryListing) {
        self.steps.clear();
        self.last_index = Index(0);
        self.is_lossy = true;
        self.configuration = None;
        self.move_away(log_files(listing), "nothing can be kept");
        self.move_signs_of_later_commits(listing);
    }
}

/// Returns the names of all segments and snapshots, in a crash-safe order for moving them. The log is listed
/// from its end backwards, so that an open segment is never left behind as the apparent continuation of an
/// earlier segment.
fn log_files(listing: &DataDirectoryListing) -> Vec<String> {
    let open = listing.open.iter().rev().map(OpenName::to_string);
    let closed = listing.closed.iter().rev().map(ClosedName::to_string);
    let snapshots = listing.snapshots.iter().flat_map(|name| [name.to_string(), name.meta()]);
    open.chain(closed).chain(snapshots).collect()
}

impl DataDirectory {
    /// Plans the healing of a directory that a start has refused. Returns `None` if healing finds no damage,
    /// or if a file cannot be read, because a read error says nothing about the file's content.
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
            || RaftMetadata::read(&*self.fs, &self.path).and_then(|found| found.check_size().map(|()| found));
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
        if is_term_lost {
            metadata.push(RepairStep::NewTerm { term, reason: "it was lost".into() });
        }
        log.gives_amnesia = log.is_lossy || is_term_lost;
        has_damage.then_some(HealingPlan { log, listing, metadata })
    }

    /// Returns whether the file `committed` shows that the cluster had other voters at the last recorded
    /// commit.
    pub fn had_other_voters(&self) -> bool {
        CommitPosition::read(&*self.fs, &self.path).is_some_and(|committed| !committed.is_sole_voter)
    }

    /// Returns the configurations that can still be read in a damaged directory: those of the snapshots, and
    /// then the last one of each segment, each from oldest to newest. Healing uses them to find the other
    /// servers.
    pub fn readable_configurations(&self) -> Vec<Configuration> {
        let listing = DataDirectoryListing::scan(&*self.fs, &self.path).unwrap_or_default();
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
    /// Returns the name of the file that this step changes, or `"metadata"` for a new term.
    pub fn file(&self) -> &str {
        match self {
            RepairStep::Move { file, .. } | RepairStep::Cut { file, .. } => file,
            RepairStep::NewTerm { .. } => "metadata",
        }
    }
}

/// Gives the files in `path` that belong to root to the owner of the directory. Does nothing unless the
/// process runs as root. Without this, the node could not read the files that a repair under `sudo` has
/// created.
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
            // Use `lchown`, which does not follow symbolic links. The owner of the directory could otherwise
            // replace the file by a link, and so gain ownership of any file on the system.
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
