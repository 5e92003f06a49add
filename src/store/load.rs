//! Start-up: reading snapshot and log from a data directory. Runs on the caller's thread, under the lock.
//!
//! 0. The metadata and the names of all files are made durable.
//! 1. The newest snapshot that has both files is read. If it is corrupt, older ones are not used instead.
//! 2. The closed segments must be contiguous and reach the snapshot. If there is a gap before the snapshot,
//!    the segments before the gap are moved away, because the C library refuses some of these logs.
//!    [`load_closed`](super::load_closed) reads them.
//! 3. The open segments follow, in the order of their counters, since their names contain no index. Our own
//!    segments tell their first index, which must match: in an attribute, and for copies without it in their
//!    [batches](super::segment). A torn write at the end of the last one is dropped.
//! 4. If the snapshot has replaced the log, the log is dropped: see `supersession`.
//! 5. [`load_losses`](super::load_losses) compares the result with what other files say about the past.
//! 6. Files are changed only when all of this has succeeded in memory: open segments are closed, empty ones
//!    removed, and damaged ones set aside.
//!
//! A start, `check`, `repair` and `recover` all read a directory this way.
//!
//! **A successful sync does not prove that the content that was read is durable.** After a failed sync, the
//! kernel may treat pages as clean that are not on the disk. A restarted process reads these pages, and its
//! own sync does not write them. So everything that the last sync of the previous process may have concerned
//! is written again in place: the open segments, and metadata that the C library writes in place. All other
//! files were renamed after a successful sync.
//!
//! Differences from the C library. It loses entries silently where this library refuses to start:
//!
//! | found | C library | here |
//! |---|---|---|
//! | a valid batch after a damaged one in an open segment | drops it | refuses |
//! | an open segment that ends inside a batch, or before the first one | crashes or refuses | a torn write |
//! | an open segment with a batch of an unknown type | crashes | refuses |
//! | two closed segments with one first index (interrupted truncation) | loses writes later | the shorter |
//! | a log that a snapshot has replaced (interrupted installation) | may mix them | drops the log |
//! | a missing closed segment before an open one | gives the entries wrong indexes | refuses |
//! | a log of a higher term than the metadata | starts, may vote twice | starts with amnesia |
//!
//! The first rule has a drawback. C may write several batches at once, so a power failure during such a write
//! can look like damage. The start is refused then, and the error text explains what to do. Our own writer
//! never leaves this state.
//!
//! **A damaged segment may have contained other voters.** If the rest of the log says that this server is the
//! only voter, it would lead at once, beside the leader of a cluster that it has forgotten, and acknowledge
//! writes that contradict theirs. So the last configuration in the segments that are set aside decides. Often
//! it can still be read, because headers have checksums of their own:
//!
//! * There is none, or it has the same voter: the server is alone and leads.
//! * It has other voters: the server has amnesia, and waits for the leader of these voters. That one sends it
//!   the missing entries.
//! * It may be in a part that cannot be read: the start is refused. The operator knows whether there are
//!   other servers, and the text says what to do in either case.

use super::committed;
use super::directory::{LockedDirectory, create_removed_folder, has_amnesia_mark, set_amnesia_mark};
use super::error::{Error, describe, is_no_space};
use super::fs::{File, Fs, write_file};
use super::id_file::{self, ID_FILE};
use super::list::{ClosedName, Listing, OpenName, SnapshotName};
use super::load_closed::{ClosedSegments, Unloadable};
use super::load_losses::{Losses, Past};
use super::metadata::{self, Metadata};
use super::segment::{
    FORMAT, HEADER_SIZE, LatestChange, Segment, Tail, fault_text, is_zeroed, latest_change,
};
use super::snapshot::{self, CheckContent, StoredSnapshot};
use crate::codec::Reader;
use crate::config::LOG_MEMORY_BYTES;
use crate::raft::{Configuration, EntryKind, Index, ServerId, SnapshotPoint, StoredLog, Term};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// Remedy for damage that a start must not repair. This directory may be the last copy of the data.
pub(super) const REJOIN: &str = "if other servers have a leader, start this one with auto-recovery, and it \
    catches up; if not, keep the directory and see 'dqlite check DIR'";

/// Behaviour when segments are damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoRecovery {
    /// Renames damaged segments to `corrupt-*` and starts without them, as the C library does by default.
    On,
    /// Refuses to start.
    Off,
}

/// Persistent state of a node.
#[derive(Debug, Clone)]
pub struct Loaded<T = Bytes> {
    /// Persisted term.
    pub term: Term,
    /// Vote in that term.
    pub voted_for: Option<ServerId>,
    /// Newest snapshot.
    pub snapshot: Option<LoadedSnapshot<T>>,
    /// Log. It may begin before the index of the snapshot.
    pub log: StoredLog,
    /// Whether the server may have forgotten votes and acknowledgements; see
    /// [`amnesia`](crate::raft::amnesia).
    pub has_amnesia: bool,
    /// Whether this start has found that votes or entries are missing. Unless the server is the only voter,
    /// it must then behave as if it had amnesia.
    pub has_losses: bool,
    /// Descriptions of everything that was repaired or dropped, one sentence each, for the operator.
    pub notes: Vec<String>,
    /// Whether the log has lost its end. Acknowledged entries are lost unless other servers have them.
    pub is_lossy: bool,
    /// Descriptions of the damage that was found, which are also among the `notes`.
    pub damage: Vec<String>,
    /// All snapshots, with the sizes of their files in bytes.
    pub(super) snapshot_sizes: BTreeMap<SnapshotName, u64>,
}

/// The log can be used without naming the field.
impl<T> Deref for Loaded<T> {
    type Target = StoredLog;

    fn deref(&self) -> &StoredLog {
        &self.log
    }
}

impl<T> Loaded<T> {
    /// Returns the highest term in log and snapshot.
    pub(super) fn highest_term(&self) -> Term {
        let snapshot = self.snapshot.as_ref().map(|snapshot| snapshot.point.term);
        self.log.headers().map(|(_, entry)| entry.term).chain(snapshot).max().unwrap_or_default()
    }
}

/// Snapshot that was read.
#[derive(Debug, Clone)]
pub struct LoadedSnapshot<T = Bytes> {
    /// Position and configuration of the snapshot.
    pub point: SnapshotPoint,
    /// Size of the file in bytes.
    pub stored_bytes: u64,
    /// Result of reading the content; by default its bytes.
    pub content: T,
}

/// Reason why a directory cannot be loaded.
#[derive(Debug)]
struct Damage {
    text: String,
    /// Remedy, with the punctuation before it.
    advice: String,
    /// Damaged segment, if the start may succeed without it.
    segment: Option<SegmentName>,
}

#[derive(Debug, Clone, Copy)]
enum SegmentName {
    Closed(ClosedName),
    Open(OpenName),
    /// Missing segment that has ended with the snapshot.
    Missing,
}

impl Damage {
    fn fatal(text: impl Into<String>) -> Damage {
        Damage { text: text.into(), advice: String::new(), segment: None }
    }

    fn of(segment: SegmentName, text: impl Into<String>) -> Damage {
        Damage { segment: Some(segment), ..Damage::fatal(text) }
    }

    /// Adds a remedy, and the one for the case that it is not possible.
    fn advise(self, remedy: &str) -> Damage {
        Damage { advice: format!("{remedy}. Otherwise: {REJOIN}"), ..self }
    }
}

/// Change of the directory at start-up, made after everything was read.
#[derive(Debug)]
pub(super) enum StartupRepair {
    /// Renames a segment with entries that the log loses.
    SetAside(String),
    /// Keeps a copy of such a segment, whose beginning stays in the log.
    SetAsideCopy(String),
    /// Moves a damaged file that is not needed into a folder `removed-N`.
    MoveAway(String),
    Remove(String),
    Reveal(ClosedName),
    Close {
        open: OpenName,
        content: Bytes,
        closed: ClosedName,
    },
}

impl StartupRepair {
    fn file(&self) -> String {
        use StartupRepair::{Close, MoveAway, Remove, Reveal, SetAside, SetAsideCopy};
        match self {
            SetAside(name) | SetAsideCopy(name) | MoveAway(name) | Remove(name) => name.clone(),
            Reveal(name) => name.to_string(),
            Close { open, .. } => open.to_string(),
        }
    }

    /// Returns the name of the file if it is to be set aside.
    pub(super) fn set_aside(&self) -> Option<&String> {
        match self {
            StartupRepair::SetAside(name) => Some(name),
            _ => None,
        }
    }
}

/// Result of reading a directory, and the changes that are needed.
pub(super) struct Attempt {
    pub(super) snapshot: Option<(SnapshotName, StoredSnapshot)>,
    pub(super) log: StoredLog,
    pub(super) repairs: Vec<StartupRepair>,
    pub(super) notes: Vec<String>,
    /// Those of the notes that describe damage.
    damage: Vec<String>,
    /// Open segment that ends with a torn write.
    pub(super) torn: Option<OpenName>,
    /// Open segment at the end of the log that does not tell its first index.
    pub(super) unplaced: Option<OpenName>,
    pub(super) losses: Losses,
}

impl Attempt {
    /// Returns the term of the last entry, or of the snapshot if the log is empty; 0 without both.
    pub(super) fn last_term(&self) -> Term {
        let snapshot = self.snapshot.as_ref().map(|(name, _)| name.term);
        self.log.last().map(|entry| entry.term).or(snapshot).unwrap_or_default()
    }

    /// Returns the highest term in log and snapshot. This is the term of the last entry, unless the C library
    /// has forced a configuration upon the log, which it does with term 1.
    pub(super) fn highest_term(&self) -> Term {
        let snapshot = self.snapshot.as_ref().map(|(name, _)| name.term);
        self.log.headers().map(|(_, entry)| entry.term).chain(snapshot).max().unwrap_or_default()
    }

    /// Returns the ids of the voters in the newest configuration; none if there is no configuration.
    pub(super) fn voters(&self) -> Vec<ServerId> {
        let newest = match self.log.changes().last() {
            Some((_, payload)) => Configuration::decode(payload.clone()).ok(),
            None => self.snapshot.as_ref().map(|(_, stored)| stored.point.configuration.clone()),
        };
        newest.map_or(Vec::new(), |newest| newest.voters().map(|voter| voter.id).collect())
    }

    /// Whether other servers may vote, too. Otherwise nobody could end the amnesia of this server.
    pub(super) fn has_several_voters(&self) -> bool {
        self.losses.has_lost_voters || self.voters().len() > 1
    }

    pub(super) fn note_damage(&mut self, text: String) {
        self.notes.push(text.clone());
        self.damage.push(text);
    }

    /// Plans what becomes of the files that are not part of the result.
    fn tidy(&mut self, listing: &Listing) {
        // The first name that is removed of an old snapshot is that of its `.meta` file.
        let newer = listing.broken_snapshots.iter().filter(|name| Some(*name) > listing.snapshots.last());
        let mut damaged = Vec::new();
        for name in newer {
            self.note_damage(format!(
                "moved {name} away, which is empty or lacks its .meta: the log has its entries"
            ));
            damaged.extend([name.to_string(), name.meta()]);
        }
        for name in &listing.lone_meta {
            self.note_damage(format!("moved {name} away, whose snapshot is missing"));
            damaged.push(name.clone());
        }
        for name in &listing.orphans {
            let repair = if damaged.contains(name) { StartupRepair::MoveAway } else { StartupRepair::Remove };
            self.repairs.push(repair(name.clone()));
        }
        let stays = |name: &&ClosedName| {
            let file = name.to_string();
            self.repairs.iter().all(|repair| repair.file() != file)
        };
        // The newest one comes first, so that the log of other programs never has a gap.
        let hidden = listing.closed.iter().rev().filter(|name| name.hidden_before.is_some()).filter(stays);
        let reveals: Vec<_> = hidden.copied().map(StartupRepair::Reveal).collect();
        self.repairs.extend(reveals);
    }

    /// Drops the log, so that a new one begins after the snapshot. Its files are removed from the last one
    /// backwards, so that after a crash the rest is recognised and dropped as well.
    fn drop_log(&mut self, listing: &Listing, reason: &str) {
        let Some((name, _)) = &self.snapshot else { return };
        self.log = StoredLog::new(name.index.next(), Vec::new());
        let open = listing.open.iter().rev().map(OpenName::to_string);
        let closed = listing.closed.iter().rev().map(ClosedName::to_string);
        self.repairs = open.chain(closed).map(StartupRepair::Remove).collect();
        self.notes.push(format!("dropped the log before snapshot {name}, which took its place: {reason}"));
    }
}

/// Loads a directory as described in the module's documentation.
pub(super) fn load<T>(
    dir: &mut LockedDirectory,
    recovery: AutoRecovery,
    restore: impl FnOnce(&mut dyn Read) -> Result<T, String>,
) -> Result<Loaded<T>, Error> {
    let fs = &*dir.fs;
    let path = dir.path.as_path();
    let listing = Listing::scan(fs, path).map_err(|e| Error::Load(describe("list", path, &e)))?;
    // The core may have to compare all entries of a server with amnesia.
    let log_memory_bytes = if has_amnesia_mark(fs, path)? { usize::MAX } else { LOG_MEMORY_BYTES };
    let mut source = Source { fs, path, log_memory_bytes, snapshot: None };
    source.make_durable(dir.metadata).map_err(|e| Error::Load(describe("sync", path, &e)))?;
    let (content, attempt) = source.read(&listing, dir.metadata, recovery, restore)?;
    let Losses { has_lost_entries, has_lost_vote, new_metadata, forced, is_recovered_copy, .. } =
        attempt.losses;
    let has_losses = has_lost_entries || has_lost_vote;
    if has_losses && attempt.has_several_voters() {
        // The repairs remove all signs of the loss, and this start may still fail.
        set_amnesia_mark(fs, path, true)?;
        committed::note_lost_commit(fs, path, attempt.log.next_index());
    } else if is_recovered_copy {
        set_amnesia_mark(fs, path, false)?;
    }
    let has_amnesia = has_amnesia_mark(fs, path)?;
    source.repair(&attempt.repairs).map_err(Error::Load)?;
    if let Some((term, voted_for)) = new_metadata {
        let written = dir.metadata.write(&*dir.fs, &dir.path, term, voted_for);
        written.map_err(|e| Error::Load(e.to_string()))?;
    }
    if let Some(forced) = forced {
        let noted = committed::note_start_after(&*dir.fs, &dir.path, forced);
        noted.map_err(|e| Error::Load(describe("note the recovery in", &dir.path, &e)))?;
    }
    let size = |name: &SnapshotName| (*name, dir.fs.size(&dir.path.join(name.to_string())).unwrap_or(0));
    Ok(Loaded {
        snapshot_sizes: listing.snapshots.iter().map(size).collect(),
        term: dir.metadata.term,
        voted_for: dir.metadata.voted_for,
        snapshot: attempt.snapshot.zip(content).map(|((_, stored), content)| LoadedSnapshot {
            point: stored.point,
            stored_bytes: stored.content.stored_size,
            content,
        }),
        log: attempt.log,
        has_amnesia,
        has_losses,
        notes: attempt.notes,
        is_lossy: has_lost_entries,
        damage: attempt.damage,
    })
}

/// Reads a directory like [`load`], but changes nothing.
pub(super) fn preview(
    fs: &dyn Fs,
    path: &Path,
    metadata: Metadata,
    recovery: AutoRecovery,
    check_content: CheckContent,
) -> Result<Attempt, Error> {
    let listing = Listing::scan(fs, path).map_err(|e| Error::Load(describe("list", path, &e)))?;
    let mut source = Source { fs, path, log_memory_bytes: 0, snapshot: None };
    Ok(source.read(&listing, metadata, recovery, check_content)?.1)
}

struct Source<'a> {
    fs: &'a dyn Fs,
    path: &'a Path,
    /// Memory for entries of the log in bytes.
    log_memory_bytes: usize,
    /// Newest snapshot.
    snapshot: Option<(SnapshotName, StoredSnapshot)>,
}

/// Open segment that was read; without a `segment` if it was never written to.
struct Open {
    name: OpenName,
    segment: Option<Segment>,
}

impl Source<'_> {
    fn file(&self, name: impl std::fmt::Display) -> PathBuf {
        self.path.join(name.to_string())
    }

    fn attempt_with(&self, listing: &Listing, recovery: AutoRecovery) -> Result<Attempt, Error> {
        let attempt = match (self.attempt(listing), recovery) {
            (Err(damage), AutoRecovery::On) => self.attempt_without(listing, damage),
            (attempt, _) => attempt,
        };
        attempt.map_err(|damage| Error::Damaged { cause: damage.text, advice: damage.advice })
    }

    fn attempt(&self, listing: &Listing) -> Result<Attempt, Damage> {
        let snapshot = self.snapshot.clone();
        let mut repairs = Vec::new();
        let mut notes = Vec::new();
        let mut damage = Vec::new();
        let mut closed = drop_overlaps(&listing.closed, &mut repairs, &mut notes)?;
        // All open segments are read first, because empty ones do not count. Errors are handled in order
        // later.
        let open: Vec<_> = listing.open.iter().map(|name| self.read_open(*name, &mut notes)).collect();
        if let Some((name, _)) = &snapshot {
            let has_open = open.iter().any(holds_entries);
            let useless = select_closed(&mut closed, *name, has_open)?;
            if let Some(last) = useless.last() {
                damage.push(format!("moved the log up to closed segment {last} away: a gap follows it"));
            }
            repairs.extend(useless.iter().map(|name| StartupRepair::MoveAway(name.to_string())));
            notes.extend(damage.clone());
        }
        let first_index = match (closed.first(), &snapshot) {
            (_, None) => Index(1),
            (Some(closed), Some(_)) => closed.first,
            (None, Some((name, _))) => name.index.next(),
        };
        let segments = ClosedSegments { fs: self.fs, dir: self.path, memory_bytes: self.log_memory_bytes };
        let log = segments.load(first_index, &closed).map_err(|Unloadable { text, corrupt }| {
            let last = corrupt.filter(|name| closed.last() == Some(name));
            Damage { segment: last.map(SegmentName::Closed), ..Damage::fatal(text) }
        })?;
        let mut attempt = Attempt {
            snapshot,
            log,
            repairs,
            notes,
            damage,
            torn: None,
            unplaced: None,
            losses: Losses::default(),
        };
        self.load_open(open, &mut attempt)?;
        if let Some(reason) = supersession(&attempt, &listing.closed, &closed) {
            attempt.drop_log(listing, &reason);
        }
        check_log(&attempt)?;
        Ok(attempt)
    }

    /// Tries again without damaged segments: without a damaged open segment and all later ones, or without
    /// the last closed segment and all open ones.
    fn attempt_without(&self, listing: &Listing, damage: Damage) -> Result<Attempt, Damage> {
        let mut rest = listing.clone();
        let mut aside: Vec<String> = Vec::new();
        match damage.segment {
            None => return Err(damage),
            Some(SegmentName::Missing) => return self.attempt_without_closed(listing, damage),
            Some(SegmentName::Closed(name)) if self.snapshot_replaces(name, listing) => {
                return self.attempt_without_closed(listing, damage);
            }
            Some(SegmentName::Open(first)) => rest.open.retain(|open| *open < first),
            Some(SegmentName::Closed(name)) => {
                rest.open.clear();
                rest.closed.retain(|closed| *closed != name);
                aside.push(name.to_string());
            }
        }
        aside.extend(listing.open.iter().filter(|open| !rest.open.contains(open)).map(OpenName::to_string));
        let Ok(mut attempt) = self.attempt(&rest) else { return Err(damage) };
        attempt.note_damage(format!("set aside as corrupt: {}; {}", aside.join(", "), damage.text));
        attempt.losses.has_lost_entries = true;
        let voters = attempt.voters();
        if voters.len() == 1
            && self.voters_set_aside(listing, &rest, &damage)?.is_some_and(|lost| lost != voters)
        {
            attempt.losses.has_lost_voters = true;
            attempt
                .notes
                .push("the damaged part names other voters: this server waits for their leader".into());
        }
        // The position of an open segment follows from the files before it. So the last one is renamed first,
        // and none is ever taken for the continuation of another log.
        attempt.repairs.splice(0..0, aside.into_iter().rev().map(StartupRepair::SetAside));
        Ok(attempt)
    }

    /// Whether the snapshot contains the last closed segment, and the open ones are known to follow it.
    fn snapshot_replaces(&self, closed: ClosedName, listing: &Listing) -> bool {
        let Some((snapshot, _)) = &self.snapshot else { return false };
        if closed.last >= snapshot.index {
            return closed.last == snapshot.index;
        }
        let first =
            listing.open.iter().map(|name| self.read_open(*name, &mut Vec::new())).find(holds_entries);
        let Some(Ok(Open { name, segment: Some(segment) })) = first else { return false };
        segment.begins_at(snapshot.index.next(), self.fs.first_index(&self.file(name))) == Some(true)
    }

    /// Tries again without the closed segments, which the snapshot contains. The open ones follow that.
    fn attempt_without_closed(&self, listing: &Listing, damage: Damage) -> Result<Attempt, Damage> {
        let rest = Listing { closed: Vec::new(), ..listing.clone() };
        let Ok(mut attempt) = self.attempt(&rest) else { return Err(damage) };
        attempt.note_damage(format!("moved the log before the snapshot away: {}", damage.text));
        // The last one goes last, because it places the open segments.
        let moves = listing.closed.iter().map(|name| StartupRepair::MoveAway(name.to_string()));
        attempt.repairs.splice(0..0, moves);
        Ok(attempt)
    }

    /// Returns the voters in the last configuration in the segments that `rest` lacks; `None` if these have
    /// no configuration.
    fn voters_set_aside(
        &self,
        listing: &Listing,
        rest: &Listing,
        damage: &Damage,
    ) -> Result<Option<Vec<ServerId>>, Damage> {
        let closed = listing.closed.iter().filter(|name| !rest.closed.contains(name));
        let closed = closed.map(|name| (name.to_string(), name.count()));
        let open = listing.open.iter().filter(|name| !rest.open.contains(name));
        let mut latest = LatestChange::Absent;
        for (name, count) in closed.chain(open.map(|name| (name.to_string(), None))) {
            let bytes = self.read_segment(name);
            match bytes.map_or(LatestChange::Unknown, |bytes| latest_change(&bytes, count)) {
                LatestChange::Absent => {}
                later => latest = later,
            }
        }
        let configuration = match latest {
            LatestChange::Absent => return Ok(None),
            LatestChange::Found(payload) => Configuration::decode(payload).ok(),
            LatestChange::Unknown => None,
        };
        let Some(configuration) = configuration else {
            return Err(Damage::fatal(&damage.text).advise(&format!(
                ". The damaged part may have added other servers, so this one must not lead alone. If it \
                 has always been the only server, run 'dqlite repair {}'",
                self.path.display()
            )));
        };
        Ok(Some(configuration.voters().map(|voter| voter.id).collect()))
    }

    /// Makes durable what a killed process may have left unfinished: new names in a directory that was not
    /// synced, or a vote that the C library wrote in place. Otherwise loaded state could disappear in a
    /// crash, or files could be removed before those that replace them are durable.
    fn make_durable(&self, metadata: Metadata) -> io::Result<()> {
        let current = metadata.encode();
        for path in metadata::NAMES.map(|name| self.file(name)) {
            match self.fs.open(&path) {
                Ok(file) => {
                    // The content tells which file is the current one. A damaged version may name the other.
                    if self.fs.read(&path)? == current {
                        write_again(&*file, &current, &path)?;
                    }
                    file.sync()?;
                }
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
        self.fs.sync_dir(self.path)
    }

    /// Reads the newest snapshot, and then the log.
    fn read<T>(
        &mut self,
        listing: &Listing,
        metadata: Metadata,
        recovery: AutoRecovery,
        restore: impl FnOnce(&mut dyn Read) -> Result<T, String>,
    ) -> Result<(Option<T>, Attempt), Error> {
        let mut restored = None;
        if let Some(name) = listing.snapshots.last().copied() {
            let (snapshot, content) =
                snapshot::read(self.fs, self.path, name, restore).map_err(Error::Load)?;
            restored = Some(content);
            self.snapshot = Some((name, snapshot));
        }
        let mut attempt = self.attempt_with(listing, recovery)?;
        Past { fs: self.fs, path: self.path, listing, metadata, recovery }.find_losses(&mut attempt)?;
        attempt.tidy(listing);
        if recovery == AutoRecovery::On && id_file::is_damaged(self.fs, self.path) {
            attempt.note_damage(format!(
                "moved {ID_FILE} away, which is damaged: the server takes the id of its leader, or a new one"
            ));
            attempt.repairs.push(StartupRepair::MoveAway(ID_FILE.into()));
        }
        Ok((restored, attempt))
    }

    fn read_segment(&self, name: impl std::fmt::Display) -> Result<Bytes, String> {
        self.fs.read(&self.file(&name)).map(Bytes::from).map_err(|e| e.to_string())
    }

    /// Reads an open segment. The result has no `segment` if it was never written to.
    fn read_open(&self, name: OpenName, notes: &mut Vec<String>) -> Result<Open, Damage> {
        let context = |reason: &dyn std::fmt::Display| format!("load open segment {name}: {reason}");
        let bytes = self.read_segment(name).map_err(|e| Damage::fatal(context(&e)))?;
        if is_zeroed(&bytes) {
            return Ok(Open { name, segment: None });
        }
        let Ok(format) = Reader::new(bytes.clone()).u64() else {
            // The file is too short for a batch: a crash interrupted its creation.
            notes.push(format!("removed open segment {name}: file has only {} bytes", bytes.len()));
            return Ok(Open { name, segment: None });
        };
        if format != FORMAT && !is_zeroed(&bytes[HEADER_SIZE..]) {
            let text = context(&format_args!("unexpected format version {format}"));
            return Err(Damage::of(SegmentName::Open(name), text));
        }
        let segment = Segment::parse(bytes);
        if let Tail::Fault { batch, fault } = &segment.tail {
            let text = fault_text(*batch, segment.used, fault);
            if fault.is_unknown_kind() {
                return Err(Damage::fatal(context(&text)));
            }
            if let Some(offset) = segment.batch_after_fault() {
                let text =
                    format!("{text}, but a valid batch follows at byte {offset}: these entries were durable");
                return Err(Damage::fatal(context(&text)).advise(". Restore the file"));
            }
            notes.push(format!("dropped a torn write at the end of open segment {name}: {text}"));
        }
        Ok(Open { name, segment: Some(segment) })
    }

    fn load_open(&self, open: Vec<Result<Open, Damage>>, attempt: &mut Attempt) -> Result<(), Damage> {
        for open in open {
            let Open { name, segment } = open?;
            let Some(segment) = segment else {
                attempt.repairs.push(StartupRepair::Remove(name.to_string()));
                continue;
            };
            if let (Some(torn), true) = (attempt.torn, segment.count() > 0) {
                let text = format!(
                    "load open segment {torn}: its last batch is damaged, but {name} continues the log"
                );
                return Err(Damage::fatal(text).advise(": restore the file"));
            }
            if matches!(segment.tail, Tail::Fault { .. }) {
                attempt.torn = Some(name);
            }
            if segment.count() == 0 {
                attempt.repairs.push(StartupRepair::Remove(name.to_string()));
                continue;
            }
            let first = attempt.log.next_index();
            attempt.unplaced = (!self.check_place(name, &segment, first)?).then_some(name);
            let closed = ClosedName::new(first, Index(first.0 + segment.count() - 1));
            attempt.repairs.push(StartupRepair::Close { open: name, content: segment.content(), closed });
            attempt.log.entries.extend(segment.into_entries());
            attempt.log.evict(self.log_memory_bytes);
        }
        Ok(())
    }

    /// Refuses an open segment if its first index is known and is not `next`. A file before it was deleted,
    /// and its entries would get wrong indexes. Returns whether it is known.
    fn check_place(&self, name: OpenName, segment: &Segment, next: Index) -> Result<bool, Damage> {
        let noted = self.fs.first_index(&self.file(name));
        let place = segment.begins_at(next, noted);
        let after_snapshot = self.snapshot.as_ref().map(|(name, _)| name.index.next());
        let follows =
            after_snapshot.is_some_and(|at| next < at && segment.begins_at(at, noted) == Some(true));
        if place != Some(false) && !follows {
            return Ok(place.is_some());
        }
        let first = noted.map_or("another index".into(), |first| format!("index {first}"));
        let text = format!(
            "load open segment {name}: it begins at {first}, but the log before it ends before {next}: a \
             file is missing"
        );
        Err(Damage { segment: follows.then_some(SegmentName::Missing), ..Damage::fatal(text) }
            .advise(". Restore it"))
    }

    /// Changes the files. Each change is durable before the next, because the position of an open segment
    /// follows from the files before it.
    fn repair(&self, repairs: &[StartupRepair]) -> Result<(), String> {
        let now_ns = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos());
        let aside = |name: &str| format!("corrupt-{now_ns}-{name}");
        let mut folder = None;
        for repair in repairs {
            let name = repair.file();
            let path = self.file(&name);
            let done = match repair {
                StartupRepair::SetAside(_) => self.fs.rename(&path, &self.file(aside(&name))),
                StartupRepair::SetAsideCopy(_) => self
                    .fs
                    .read(&path)
                    .and_then(|bytes| write_file(self.fs, self.path, &aside(&name), &bytes)),
                StartupRepair::MoveAway(_) => self.move_away(&name, &mut folder),
                StartupRepair::Remove(_) => self.fs.remove(&path),
                StartupRepair::Reveal(hidden) => self.fs.rename(&path, &self.file(hidden.revealed())),
                StartupRepair::Close { open, content, closed } => self.close(*open, content, *closed),
            };
            done.and_then(|()| self.fs.sync_dir(self.path)).map_err(|e| describe("repair", &path, &e))?;
        }
        Ok(())
    }

    /// Moves a file into `folder`, which is created for the first one.
    fn move_away(&self, name: &str, folder: &mut Option<PathBuf>) -> io::Result<()> {
        let folder = match folder {
            Some(folder) => folder,
            None => folder.insert(create_removed_folder(self.fs, self.path)?),
        };
        self.fs.rename(&self.file(name), &folder.join(name))?;
        self.fs.sync_dir(folder)
    }

    fn close(&self, open: OpenName, content: &[u8], closed: ClosedName) -> io::Result<()> {
        let path = self.file(open);
        let file = self.fs.open(&path)?;
        write_again(&*file, content, &path)?;
        file.set_len(content.len() as u64)?;
        file.sync()?;
        self.fs.rename(&path, &self.file(closed))
    }
}

/// Writes the beginning of a file again with the content that was read, so that the next sync writes it to
/// the disk. This needs space if the file system copies overwritten blocks. Without space, the sync alone
/// must be sufficient.
fn write_again(file: &dyn File, content: &[u8], path: &Path) -> io::Result<()> {
    match file.write_at(content, 0) {
        Err(e) if is_no_space(&e) => {
            let path = path.display();
            tracing::warn!(%path, "no space to rewrite a file: it is durable unless a sync failed before");
            Ok(())
        }
        written => written,
    }
}

/// Whether an open segment belongs to the log. A segment that cannot be read might.
fn holds_entries(open: &Result<Open, Damage>) -> bool {
    match open {
        Ok(open) => open.segment.as_ref().is_some_and(|segment| segment.count() > 0),
        Err(_) => true,
    }
}

/// Selects the valid one of two closed segments with the same first index. The shorter one is the result of a
/// truncation that was interrupted before the longer one was removed. If later segments exist, they may
/// follow either of them, so the log is refused.
fn drop_overlaps(
    closed: &[ClosedName],
    repairs: &mut Vec<StartupRepair>,
    notes: &mut Vec<String>,
) -> Result<Vec<ClosedName>, Damage> {
    let mut kept: Vec<ClosedName> = Vec::with_capacity(closed.len());
    for (position, name) in closed.iter().enumerate() {
        // The names are sorted by first and then last index, so the shorter one comes first.
        let Some(shorter) = kept.last().filter(|last| last.first == name.first) else {
            kept.push(*name);
            continue;
        };
        if let Some(later) = closed[position..].iter().find(|later| later.first != name.first) {
            return Err(Damage::fatal(format!(
                "closed segments {shorter} and {name} both start at index {}, and {later} follows: it is not \
                 known which of them are valid",
                name.first
            )));
        }
        notes.push(format!("removed closed segment {name}: it was truncated to {shorter}"));
        repairs.push(StartupRepair::Remove(name.to_string()));
    }
    Ok(kept)
}

/// Removes segments from `closed` that do not belong to the log after the snapshot. Returns those before a
/// gap, which must leave the directory.
fn select_closed(
    closed: &mut Vec<ClosedName>,
    snapshot: SnapshotName,
    has_open: bool,
) -> Result<Vec<ClosedName>, Damage> {
    let Some(last) = closed.last() else { return Ok(Vec::new()) };
    if last.last < snapshot.index && !has_open {
        closed.clear();
        return Ok(Vec::new());
    }
    let mut first = closed.len() - 1;
    while first > 0 && closed[first - 1].last.next() == closed[first].first {
        first -= 1;
    }
    let useless = closed.drain(..first).collect();
    if closed[0].first > snapshot.index.next() {
        return Err(Damage::fatal(format!("closed segment {} is past last snapshot {snapshot}", closed[0])));
    }
    Ok(useless)
}

/// Returns a reason if the snapshot has replaced the whole log, which happens when its installation was
/// interrupted. A snapshot contains only committed entries. So a log without its last entry, or with a
/// different one, has no committed entries after it. Such a log must be dropped before entries are appended,
/// because the next open segment would continue it.
///
/// Only closed segments can prove this, as the position of an open one is not certain.
fn supersession(attempt: &Attempt, found: &[ClosedName], selected: &[ClosedName]) -> Option<String> {
    let (name, _) = attempt.snapshot.as_ref()?;
    if let (Some(last), true) = (found.last(), selected.is_empty()) {
        return Some(format!("it ends at index {}", last.last));
    }
    if selected.last().is_some_and(|last| last.last >= name.index) {
        let entry = attempt.log.header(name.index);
        if let Some(entry) = entry.filter(|entry| entry.term != name.term) {
            return Some(format!("its entry {} has term {}", name.index, entry.term));
        }
    }
    // The log begins right after the snapshot: C removed the entries before it, or they are in an open
    // segment. Terms never decrease, except at a forced configuration.
    let first_index = attempt.log.first_index;
    let first = attempt.log.header(first_index)?;
    if first_index != name.index.next() {
        return None;
    }
    let older = first.term < name.term && first.kind != EntryKind::Change;
    older.then(|| format!("its entry {first_index} has term {}", first.term))
}

/// Checks that the log belongs to the snapshot.
fn check_log(attempt: &Attempt) -> Result<(), Damage> {
    let Some((name, _)) = &attempt.snapshot else {
        return match attempt.log.header(attempt.log.first_index) {
            Some(entry) if entry.kind != EntryKind::Change => {
                Err(Damage::fatal("the first entry of the log is not a configuration"))
            }
            _ => Ok(()),
        };
    };
    let next = attempt.log.next_index();
    if next <= name.index {
        let last = next.0 - 1;
        let snapshot = name.index;
        return Err(Damage::fatal(format!(
            "last entry on disk has index {last}, which is behind last snapshot's index {snapshot}"
        )));
    }
    match attempt.log.header(name.index) {
        Some(entry) if entry.term != name.term => Err(Damage::fatal(format!(
            "entry {} has term {}, but snapshot {name} was taken at another: the log is not its own",
            name.index, entry.term
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
#[path = "load_test.rs"]
pub(super) mod tests;
