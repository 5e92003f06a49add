//! Selection of the parts of a damaged log that a [repair](super::repair) keeps.

use super::committed::Committed;
use super::error::{Error, read_error};
use super::fs::Fs;
use super::list::{ClosedName, Listing, OpenName, SnapshotName};
use super::repair::RepairStep;
use super::segment::{FORMAT, HEADER_SIZE, Segment, Tail, fault_text, is_zeroed};
use crate::codec::Reader;
use crate::raft::{Entry, EntryKind, Index, Term};
use bytes::Bytes;
use std::cell::OnceCell;
use std::ops::Range;
use std::path::Path;

/// Intact part of a segment.
#[derive(Default)]
struct IntactPart {
    entries: Vec<Entry>,
    /// Place of their batches in the file.
    bytes: Range<usize>,
    /// Damage, because of which the file is rewritten.
    fault: Option<String>,
    /// Whether entries after these are lost.
    is_cut: bool,
    /// Whether an open segment continues the log that is kept, if it tells that.
    continues: Option<bool>,
}

impl IntactPart {
    /// Returns the payload of its last configuration.
    fn last_change(&self) -> Option<Bytes> {
        let change = self.entries.iter().rfind(|entry| entry.kind == EntryKind::Change)?;
        Some(Bytes::copy_from_slice(&change.payload))
    }

    fn nothing(fault: String) -> IntactPart {
        IntactPart { fault: Some(fault), is_cut: true, ..IntactPart::default() }
    }

    /// Returns the step that leaves this part of `file` under the name `kept`, if the file is damaged.
    fn step(self, file: String, kept: String) -> Option<RepairStep> {
        let reason = self.fault?;
        Some(match self.entries.is_empty() {
            true => RepairStep::Move { file, reason },
            false => RepairStep::Cut { file, kept, bytes: self.bytes, reason },
        })
    }
}

/// Selection of the parts of the log that are kept.
pub(super) struct LogSelection<'a> {
    fs: &'a dyn Fs,
    path: &'a Path,
    snapshot: Option<SnapshotName>,
    /// Index after the last entry that is kept.
    pub(super) next: Index,
    /// Whether the log that is kept ends at a damaged segment, or before one that is not connected.
    pub(super) is_cut: bool,
    pub(super) highest_term: Term,
    /// Payload of the last configuration in the log that is kept.
    pub(super) last_change: Option<Bytes>,
    /// First failure to read a file, which makes the selection worthless.
    pub(super) read_error: OnceCell<Error>,
    /// Moves of the segments before the log that is kept. They come first: if one of these were the last
    /// closed segment after a crash, the open ones would seem to continue it.
    pub(super) steps_before: Vec<RepairStep>,
    /// Other changes, in the order of the log.
    pub(super) steps: Vec<RepairStep>,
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
    last_change: Option<Bytes>,
    steps: Vec<RepairStep>,
    is_cut: bool,
}

impl LogSelection<'_> {
    pub(super) fn new<'a>(
        fs: &'a dyn Fs,
        path: &'a Path,
        snapshot: Option<SnapshotName>,
    ) -> LogSelection<'a> {
        let next = snapshot.map_or(Index(1), |name| name.index.next());
        let highest_term = snapshot.map_or(Term(0), |name| name.term);
        LogSelection {
            fs,
            path,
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

    pub(super) fn closed(&mut self, listing: &Listing) {
        if self.has_gap_before_open(listing) {
            self.steps_before = moves_of_unconnected(&listing.closed);
            return;
        }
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
                self.last_change = run.last_change;
                self.steps.extend(run.steps);
                self.is_cut = run.is_cut;
            } else if chosen.is_some_and(|chosen| position > chosen) || run.next > next || run.is_cut {
                // These segments are damaged, or lie beyond the end of the log that is kept. Intact segments
                // before the snapshot may stay, because they are ignored.
                let is_before = chosen.is_some_and(|chosen| position < chosen);
                self.is_cut |= !is_before;
                let steps = if is_before { &mut self.steps_before } else { &mut self.steps };
                steps.extend(moves_of_unconnected(&run.segments));
            }
        }
    }

    /// Whether the closed segments end before the snapshot, and the open ones tell that they follow it.
    fn has_gap_before_open(&self, listing: &Listing) -> bool {
        let mut open = listing.open.iter().map(|name| self.intact_part(&name.to_string()));
        listing.closed.iter().all(|name| name.last.next() < self.next)
            && open.find(|part| !part.entries.is_empty()).is_some_and(|part| part.continues == Some(true))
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
            let (first, intact) = self.part_after_snapshot(*name, &intact).unwrap_or((name.first, intact));
            if first > name.first {
                // The start would take what follows for the continuation of the segments before the damage.
                runs.iter_mut().for_each(|run| run.is_cut = true);
            }
            if !runs.last().is_some_and(|run| run.next == first && !run.is_cut) {
                runs.push(Run::new(first));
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

    /// Returns the end of a damaged closed segment with its first index, if the snapshot contains all that
    /// lies before it. `beginning` is the part before the damage.
    fn part_after_snapshot(&self, name: ClosedName, beginning: &IntactPart) -> Option<(Index, IntactPart)> {
        let snapshot = self.snapshot.filter(|_| beginning.is_cut)?.index;
        let nothing = IntactPart { fault: beginning.fault.clone(), ..IntactPart::default() };
        if name.last <= snapshot {
            return (name.last == snapshot).then(|| (snapshot.next(), nothing));
        }
        let bytes = self.read(&name.to_string()).ok()?;
        let (damaged, end) =
            (bytes.len() > HEADER_SIZE).then(|| Segment::parse(bytes.clone()))?.damaged_batch()?;
        let first = Index(name.first.0 + beginning.entries.len() as u64 + damaged);
        let rest = Segment::parse(bytes.slice(end - HEADER_SIZE..));
        let is_whole = rest.tail == Tail::EndOfFile && first.0 + rest.count() == name.last.0 + 1;
        let entries = (is_whole && first <= snapshot.next()).then(|| rest.into_entries().collect())?;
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

    /// Reads a segment up to the first damaged batch. Zeros at the end of an open segment are no damage.
    fn intact_part(&self, file: &str) -> IntactPart {
        let bytes = match self.read(file) {
            Ok(bytes) => bytes,
            Err(fault) => return IntactPart::nothing(fault),
        };
        let is_open = file.starts_with("open-");
        let wrong_format = match Reader::new(bytes.clone()).u64() {
            _ if is_open && is_zeroed(&bytes) => return IntactPart::default(),
            Err(_) => return IntactPart::nothing(format!("file has only {} bytes", bytes.len())),
            Ok(format) => (format != FORMAT).then(|| format!("unexpected format version {format}")),
        };
        // Batches have checksums, so they are intact whatever the format number says.
        let segment = Segment::parse(bytes);
        let used = segment.used;
        let fault = match &segment.tail {
            Tail::EndOfFile => None,
            Tail::Zeros if is_open => None,
            Tail::Zeros => Some(format!("zeros behind the last batch, from byte {used} on")),
            Tail::Fault { batch, fault } => Some(fault_text(*batch, used, fault)),
        };
        let is_cut = fault.is_some();
        let has_place = is_open && segment.count() > 0;
        let continues = has_place
            .then(|| segment.begins_at(self.next, self.fs.first_index(&self.path.join(file))))
            .flatten();
        let entries = segment.into_entries().collect();
        IntactPart { entries, bytes: HEADER_SIZE..used, fault: fault.or(wrong_format), is_cut, continues }
    }

    pub(super) fn open(&mut self, listing: &Listing) -> Result<(), Error> {
        let closed_steps = self.steps.len();
        let closed_end = (self.next, self.last_change.clone());
        let mut is_unplaced = false;
        for name in &listing.open {
            let file = name.to_string();
            let intact = self.intact_part(&file);
            self.is_cut |= intact.continues == Some(false);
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
                is_unplaced = intact.continues.is_none();
            }
            self.take_open(*name, intact);
        }
        let lacks_commits = Committed::read(self.fs, self.path).is_some_and(|known| known.index >= self.next);
        if is_unplaced && lacks_commits && !self.is_cut {
            // The missing entries may lie before the open segments.
            self.steps.truncate(closed_steps);
            (self.next, self.last_change) = closed_end;
            self.is_cut = true;
            return self.open(listing);
        }
        if let Some(snapshot) = self.snapshot.filter(|snapshot| self.next <= snapshot.index) {
            // A start drops closed segments that end before the snapshot, but only without open ones.
            self.steps.truncate(closed_steps);
            self.next = snapshot.index.next();
            self.last_change = None;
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
        self.is_cut = intact.is_cut;
        self.last_change = intact.last_change().or(self.last_change.take());
        self.steps.extend(intact.step(name.to_string(), name.to_string()));
    }
}

fn moves_of_unconnected(segments: &[ClosedName]) -> Vec<RepairStep> {
    let reason = "not connected with what is kept of the log";
    segments.iter().map(|name| RepairStep::Move { file: name.to_string(), reason: reason.into() }).collect()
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
        self.next = Index(self.next.0 + intact.entries.len() as u64);
        self.is_cut = intact.is_cut;
        self.last_change = intact.last_change().or(self.last_change.take());
        let kept = ClosedName { first, last: Index(self.next.0 - 1), ..name };
        self.steps.extend(intact.step(name.to_string(), kept.to_string()));
    }
}
