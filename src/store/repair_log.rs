//! Chooses which entries of a damaged Raft log a [repair](super::repair) keeps.
//!
//! The log is split into files called *segments*. A finished segment is *closed*, and its name gives its
//! first and last index. An *open* segment was still being appended to, and gets its indexes from the files
//! before it. After damage, some segments are partly unreadable or missing.
//!
//! The repaired log must be contiguous, and must never give an entry a wrong index. It must also *connect* to
//! the snapshot: no entry may be missing between the snapshot and the log. Without a snapshot, the log must
//! start at index 1.
//!
//! [`LogSelection`] therefore reads the intact beginning of each closed segment, and groups these parts into
//! *runs* without gaps. It chooses the last run that connects to the snapshot, and extends that run with the
//! open segments unless the run ends in damage. This module changes no file itself. It returns a list of
//! steps, each of which shortens a damaged file or moves an unusable file into a subdirectory for the
//! operator.
//!
//! For example, there is a snapshot at index 100, and the closed segments are 1-40, 81-160, 161-240 and
//! 241-300. The segment 161-240 is intact only up to entry 200. The runs are 1-40, 81-200 and 241-300. Only
//! the run 81-200 connects to the snapshot. So 161-240 is shortened to 161-200. The segment 241-300 and all
//! non-empty open segments are moved into the subdirectory. The segment 1-40 can stay, because a start
//! ignores it.
//!
//! Segments that are [left over from an older copy](super::placement) of the directory are moved too, and do
//! not end the log.

use super::error::{Error, read_error};
use super::file_names::{ClosedName, DataDirectoryListing, OpenName, SnapshotName, StoreFileName};
use super::fs::Fs;
use super::placement::{SegmentLocator, is_of_older_term};
use super::position_files::CommitPosition;
use super::repair::RepairStep;
use super::segment::{FORMAT, HEADER_SIZE, Segment, Tail, fault_text, is_zeroed};
use crate::codec::Reader;
use crate::raft::{Entry, EntryKind, Index, Term};
use bytes::Bytes;
use std::cell::OnceCell;
use std::ops::Range;
use std::path::Path;

/// The part of a segment that can be kept.
#[derive(Default)]
struct IntactPart {
    entries: Vec<Entry>,
    /// The byte range of the batches with `entries` in the file.
    bytes: Range<usize>,
    /// Description of the damage, if the file is damaged and so must be rewritten or moved away.
    fault: Option<String>,
    /// Whether entries after `entries` are lost.
    is_cut: bool,
    /// For an open segment, the index of its first entry, if the segment records that index.
    first_index: Option<Index>,
    /// Whether this is an open segment that is left over from an older copy of the directory.
    is_leftover: bool,
}

impl IntactPart {
    /// Returns the payload of the last configuration entry in this part.
    fn last_change(&self) -> Option<Bytes> {
        let change = self.entries.iter().rfind(|entry| entry.kind == EntryKind::Change)?;
        Some(Bytes::copy_from_slice(&change.payload))
    }

    fn nothing(fault: String) -> IntactPart {
        IntactPart { fault: Some(fault), is_cut: true, ..IntactPart::default() }
    }

    /// Returns the step that reduces a damaged `file` to this part, under the name `kept`. Returns `None` if
    /// the file is intact.
    fn step(self, file: String, kept: String) -> Option<RepairStep> {
        let reason = self.fault?;
        Some(match self.entries.is_empty() {
            true => RepairStep::Move { file, reason },
            false => RepairStep::Cut { file, kept, bytes: self.bytes, reason },
        })
    }
}

/// The state of the selection. Call [`closed`](LogSelection::closed) first, and then
/// [`open`](LogSelection::open).
pub(super) struct LogSelection<'a> {
    fs: &'a dyn Fs,
    path: &'a Path,
    locator: SegmentLocator<'a>,
    snapshot: Option<SnapshotName>,
    /// The index after the last entry that is kept.
    pub(super) next: Index,
    /// Whether the kept log ends early, at a damaged segment or before an unconnected segment.
    pub(super) is_cut: bool,
    /// Whether an open segment is left over from an older copy. The older copy may also have overwritten a
    /// newer open segment of the same name, so entries may be lost.
    pub(super) has_leftover: bool,
    pub(super) highest_term: Term,
    /// Term of the last entry in the kept log.
    last_term: Option<Term>,
    /// Payload of the last configuration entry in the kept log.
    pub(super) last_change: Option<Bytes>,
    /// The first failure to read a file. If this is set, the selection must not be used, because the file may
    /// be intact.
    pub(super) read_error: OnceCell<Error>,
    /// The steps that move away segments before the kept log. They must run first. Otherwise a crash could
    /// leave one of these segments as the last closed segment, and the open segments would seem to continue
    /// it.
    pub(super) steps_before: Vec<RepairStep>,
    /// All other steps, in the order of the log.
    pub(super) steps: Vec<RepairStep>,
}

/// The intact parts of consecutive closed segments, which have the entries from `first` to just before
/// `next`.
struct SegmentRun {
    segments: Vec<ClosedName>,
    first: Index,
    next: Index,
    /// Term of the entry at the snapshot's index, if the run contains that entry.
    term_at_snapshot: Option<Term>,
    highest_term: Term,
    last_term: Option<Term>,
    starts_with_change: bool,
    last_change: Option<Bytes>,
    steps: Vec<RepairStep>,
    is_cut: bool,
}

impl LogSelection<'_> {
    pub(super) fn new<'a>(
        fs: &'a dyn Fs,
        path: &'a Path,
        listing: &DataDirectoryListing,
        snapshot: Option<SnapshotName>,
    ) -> LogSelection<'a> {
        let next = snapshot.map_or(Index(1), |name| name.index.next());
        let highest_term = snapshot.map_or(Term(0), |name| name.term);
        LogSelection {
            fs,
            path,
            locator: SegmentLocator::new(fs, path, listing),
            has_leftover: false,
            last_term: None,
            snapshot,
            next,
            is_cut: false,
            highest_term,
            last_change: None,
            read_error: OnceCell::new(),
            steps_before: Vec::new(),
            steps: Vec::new(),
        }
    }

    /// Chooses the run of closed segments to keep, and plans the steps for all closed segments.
    pub(super) fn closed(&mut self, listing: &DataDirectoryListing) {
        if self.has_gap_before_open(listing) {
            self.steps_before = moves_of_unconnected(&listing.closed);
            return;
        }
        let mut closed = listing.closed.clone();
        for name in self.locator.outgrown(&listing.closed) {
            closed.retain(|other| *other != name);
            self.steps_before.push(move_of_leftover(name.to_string()));
        }
        let runs = self.runs(&closed);
        // Prefer a run that reaches the snapshot by itself. Failing that, the last run may reach the snapshot
        // together with the open segments.
        let continued = runs.last().filter(|run| self.is_usable(run, !run.is_cut)).map(|_| runs.len() - 1);
        let chosen = runs.iter().rposition(|run| self.is_usable(run, false)).or(continued);
        let next = self.next;
        for (position, run) in runs.into_iter().enumerate() {
            let is_chosen = Some(position) == chosen;
            if is_chosen {
                self.next = run.next;
                self.highest_term = self.highest_term.max(run.highest_term);
                self.last_term = run.last_term;
                self.last_change = run.last_change;
                self.steps.extend(run.steps);
                self.is_cut = run.is_cut;
            } else if chosen.is_some_and(|chosen| position > chosen) || run.next > next || run.is_cut {
                // This run is damaged, or lies beyond the end of the kept log. An intact run before the
                // snapshot does not get here; it may stay, because the loader does not use it.
                let is_before = chosen.is_some_and(|chosen| position < chosen);
                self.is_cut |= !is_before;
                let steps = if is_before { &mut self.steps_before } else { &mut self.steps };
                steps.extend(moves_of_unconnected(&run.segments));
            }
        }
    }

    /// Returns whether the closed segments end before the snapshot, while the open segments record that they
    /// start right after the snapshot.
    fn has_gap_before_open(&self, listing: &DataDirectoryListing) -> bool {
        let mut open = listing.open.iter().map(|name| self.intact_part(&name.to_string()));
        listing.closed.iter().all(|name| name.last.next() < self.next)
            && open
                .find(|part| !part.entries.is_empty())
                .is_some_and(|part| part.first_index == Some(self.next))
    }

    /// Returns whether `run` fits the snapshot, or starts a log if there is no snapshot. `is_continued` says
    /// that the open segments, if any, continue the run, so the run need not reach the snapshot by itself.
    fn is_usable(&self, run: &SegmentRun, is_continued: bool) -> bool {
        match self.snapshot {
            None => run.first == Index(1) && run.starts_with_change,
            Some(name) => {
                run.first <= name.index.next()
                    && (run.next > name.index || is_continued)
                    && run.term_at_snapshot.is_none_or(|term| term == name.term)
            }
        }
    }

    fn runs(&mut self, closed: &[ClosedName]) -> Vec<SegmentRun> {
        let mut runs: Vec<SegmentRun> = Vec::new();
        for (position, name) in closed.iter().enumerate() {
            // The names are sorted by first and then by last index. Of two segments with the same first
            // index, the shorter is the result of an interrupted truncation, and the longer is its obsolete
            // original.
            if let Some(shorter) = closed[..position].last().filter(|before| before.first == name.first) {
                let reason = format!("it was truncated to {shorter}");
                self.steps.push(RepairStep::Move { file: name.to_string(), reason });
                continue;
            }
            let intact = self.intact_part_of_closed(*name);
            let (first, intact) = self.part_after_snapshot(*name, &intact).unwrap_or((name.first, intact));
            if first > name.first {
                // Only the end of this segment is kept. No earlier run may then be continued, because a start
                // would take the following entries for the direct continuation of that run.
                for run in &mut runs {
                    run.is_cut = true;
                }
            }
            if !runs.last().is_some_and(|run| run.next == first && !run.is_cut) {
                runs.push(SegmentRun::new(first));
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
        if count != expected && !intact.is_cut {
            intact.fault = Some(format!("found {count} entries, not the {expected} of its name"));
        }
        if count > expected {
            intact.entries.clear();
        }
        IntactPart { is_cut: count != expected, ..intact }
    }

    /// Tries to salvage the end of a damaged closed segment. This is possible if the snapshot contains all
    /// entries up to and including the damaged batch, and the rest of the segment is intact. `beginning` is
    /// the part before the damage.
    ///
    /// Returns the first index of the salvaged part, together with that part.
    fn part_after_snapshot(&self, name: ClosedName, beginning: &IntactPart) -> Option<(Index, IntactPart)> {
        let snapshot = self.snapshot.filter(|_| beginning.is_cut)?.index;
        let nothing = IntactPart { fault: beginning.fault.clone(), ..IntactPart::default() };
        if name.last <= snapshot {
            return (name.last == snapshot).then(|| (snapshot.next(), nothing));
        }
        let bytes = self.read(&name.to_string()).ok()?;
        if bytes.len() <= HEADER_SIZE {
            return None;
        }
        let (damaged, end) = Segment::parse(bytes.clone()).damaged_batch()?;
        let first = Index(name.first.0 + beginning.entries.len() as u64 + damaged);
        let rest = Segment::parse(bytes.slice(end - HEADER_SIZE..));
        let is_whole = rest.tail == Tail::EndOfFile && first.0 + rest.count() == name.last.0 + 1;
        if !is_whole || first > snapshot.next() {
            return None;
        }
        let entries = rest.into_entries().collect();
        Some((first, IntactPart { entries, bytes: end..bytes.len(), ..nothing }))
    }

    fn read(&self, file: &str) -> Result<Bytes, String> {
        let path = self.path.join(file);
        self.fs.read(&path).map(Bytes::from).map_err(|e| {
            if let Some(error) = read_error(&path, &e) {
                self.read_error.get_or_init(|| error);
            }
            e.to_string()
        })
    }

    /// Reads the segment `file` up to its first damaged batch. Zeros at the end of an open segment are not
    /// damage.
    fn intact_part(&self, file: &str) -> IntactPart {
        let bytes = match self.read(file) {
            Ok(bytes) => bytes,
            Err(fault) => return IntactPart::nothing(fault),
        };
        let open = match StoreFileName::parse(file) {
            StoreFileName::Open(name) => Some(name),
            _ => None,
        };
        let is_open = open.is_some();
        let wrong_format = match Reader::new(bytes.clone()).u64() {
            _ if is_open && is_zeroed(&bytes) => return IntactPart::default(),
            Err(_) => return IntactPart::nothing(format!("file has only {} bytes", bytes.len())),
            Ok(format) => (format != FORMAT).then(|| format!("unexpected format version {format}")),
        };
        // Batches have their own checksums, so they can be trusted even if the format number is wrong.
        let segment = Segment::parse(bytes);
        let used = segment.used;
        let fault = match &segment.tail {
            Tail::EndOfFile => None,
            Tail::Zeros if is_open => None,
            Tail::Zeros => Some(format!("zeros behind the last batch, from byte {used} on")),
            Tail::Fault { batch, fault } => Some(fault_text(*batch, used, fault)),
        };
        let is_cut = fault.is_some();
        let open = open.filter(|_| segment.count() > 0);
        let first_index = open.and_then(|name| self.locator.first_index(name, &segment, self.next));
        let is_leftover = match first_index {
            Some(first) => first < self.next && self.last_term.is_some(),
            None => is_open && is_of_older_term(&segment, self.last_term),
        };
        let entries = segment.into_entries().collect();
        let fault = fault.or(wrong_format);
        IntactPart { entries, bytes: HEADER_SIZE..used, fault, is_cut, first_index, is_leftover }
    }

    /// Extends the kept log with the open segments, and plans the steps for them. Fails if nothing at all can
    /// be kept.
    pub(super) fn open(&mut self, listing: &DataDirectoryListing) -> Result<(), Error> {
        let closed_steps = self.steps.len();
        let closed_end = (self.next, self.last_change.clone());
        let mut is_unplaced = false;
        let mut leftovers = Vec::new();
        for name in &listing.open {
            let file = name.to_string();
            let intact = self.intact_part(&file);
            if intact.is_leftover && !self.is_cut {
                leftovers.push(move_of_leftover(file));
                continue;
            }
            self.is_cut |= intact.first_index.is_some_and(|first| first != self.next);
            if self.is_cut {
                if !intact.bytes.is_empty() || intact.fault.is_some() {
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
            if !intact.entries.is_empty() {
                is_unplaced = intact.first_index.is_none();
            }
            self.take_open(*name, intact);
        }
        let lacks_commits =
            CommitPosition::read(self.fs, self.path).is_some_and(|known| known.index >= self.next);
        if is_unplaced && lacks_commits && !self.is_cut {
            // Committed entries are missing, and an open segment does not record its first index. The missing
            // entries may lie before that segment, so start over and keep no open segment.
            self.steps.truncate(closed_steps);
            (self.next, self.last_change) = closed_end;
            self.is_cut = true;
            return self.open(listing);
        }
        if let Some(snapshot) = self.snapshot.filter(|snapshot| self.next <= snapshot.index) {
            // The kept log ends before the snapshot and is useless. A start drops such closed segments by
            // itself, but only if there are no open segments. So start over and move the open segments away.
            self.steps.truncate(closed_steps);
            self.next = snapshot.index.next();
            self.last_change = None;
            self.is_cut = true;
            return self.open(listing);
        }
        // Move the leftovers first, while the closed segments that reveal them are still there.
        self.has_leftover = !leftovers.is_empty();
        self.steps_before.splice(0..0, leftovers);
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
        self.last_term = intact.entries.last().map(|entry| entry.term).or(self.last_term);
        self.is_cut = intact.is_cut;
        self.last_change = intact.last_change().or(self.last_change.take());
        self.steps.extend(intact.step(name.to_string(), name.to_string()));
    }
}

fn move_of_leftover(file: String) -> RepairStep {
    RepairStep::Move { file, reason: "it is left over from an older copy of the directory".into() }
}

fn moves_of_unconnected(segments: &[ClosedName]) -> Vec<RepairStep> {
    let reason = "not connected with what is kept of the log";
    segments.iter().map(|name| RepairStep::Move { file: name.to_string(), reason: reason.into() }).collect()
}

impl SegmentRun {
    fn new(first: Index) -> SegmentRun {
        SegmentRun {
            segments: Vec::new(),
            first,
            next: first,
            term_at_snapshot: None,
            highest_term: Term(0),
            last_term: None,
            starts_with_change: false,
            last_change: None,
            steps: Vec::new(),
            is_cut: false,
        }
    }

    fn extend(&mut self, name: ClosedName, intact: IntactPart, snapshot: Option<SnapshotName>) {
        self.segments.push(name);
        let first = self.next;
        let position = snapshot.and_then(|snapshot| snapshot.index.0.checked_sub(self.next.0));
        if let Some(entry) = position.and_then(|position| intact.entries.get(position as usize)) {
            self.term_at_snapshot = Some(entry.term);
        }
        if self.next == self.first {
            self.starts_with_change = intact.entries.first().is_some_and(|e| e.kind == EntryKind::Change);
        }
        self.highest_term = intact.entries.iter().map(|entry| entry.term).fold(self.highest_term, Term::max);
        self.last_term = intact.entries.last().map(|entry| entry.term).or(self.last_term);
        self.next = Index(self.next.0 + intact.entries.len() as u64);
        self.is_cut = intact.is_cut;
        self.last_change = intact.last_change().or(self.last_change.take());
        let kept = ClosedName { first, last: Index(self.next.0 - 1), ..name };
        self.steps.extend(intact.step(name.to_string(), kept.to_string()));
    }
}
