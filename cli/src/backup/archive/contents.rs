//! Determines which past states of a database can be restored from a continuous backup, and which files each
//! restore needs.
//!
//! A continuous backup consists of *base backups* (full copies of a database) and *change files* (the pages
//! that later transactions wrote). The name of a base backup contains its Raft log index and its time. The
//! name of a change file contains the index after which the file starts, and the index and the time at which
//! it ends. So one directory listing is enough to plan a restore, to find gaps and to choose the files to
//! prune. This module does no I/O.
//!
//! A state can be restored if a base backup is at or before the state, and an unbroken chain of change files
//! leads from there to the state.
//!
//! # Example
//!
//! ```text
//! base backup at 100    changes 100 to 150    changes 150 to 190
//! base backup at 300    changes 300 to 320
//! ```
//!
//! The states from index 100 to 190 and from 300 to 320 can be restored. For index 160,
//! [`BackupContents::plan`] selects the first base backup and both change files after it. The restore applies
//! the second change file only up to index 160. Between 190 and 300 there is a *gap*, perhaps because the
//! backup was stopped for so long that the cluster discarded those log entries. A request for index 250
//! fails. We do not return the state at 190 instead, because transactions may have been committed between 190
//! and 250, and the user would silently lose them.

use std::fmt;

use anyhow::{Result, anyhow, bail};
use dqlite::Position;

use crate::backup::storage::StorageEntry;
use crate::backup::time::{NEWEST, is_future, now_ms, utc};

/// A position in the cluster's Raft log, together with a time at which that position was the newest. Points
/// mark where the files of a backup start and end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Point {
    pub position: Position,
    /// Time in milliseconds since 1970.
    pub time_ms: u64,
}

/// The range of the log that a change file covers. The range also determines the name of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangeFileRange {
    /// The file has the database's transactions after this index, up to and including `end`.
    pub after: u64,
    pub end: Point,
}

/// The state of a database that a restore asks for.
#[derive(Debug, Clone, Copy)]
pub enum RestoreTarget {
    /// The state that includes all transactions up to and including this log index.
    Index(u64),
    /// The state at this time, in milliseconds since 1970.
    Time(u64),
}

/// An unbroken range of the history in which every state can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestorableRange {
    pub first: Point,
    pub last: Point,
}

/// A range of the history in which no state can be restored, although the backup has files before and after
/// the range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupGap {
    /// The last state before the gap that can be restored.
    pub after: Point,
    /// The first state after the gap that can be restored. If `is_open` is set, there is no such state, and
    /// this is the end of the newest change file.
    pub before: Point,
    /// Whether only change files follow the gap. Without a base backup, those files cannot be applied.
    pub is_open: bool,
}

/// A span of the history whose transactions have unknown commit times. Its states can be restored by index,
/// but not by time.
///
/// The Raft log contains no times, so the backup gets them from the leader's memory. The leader does not know
/// them for older entries, for example after it has restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Untimed {
    /// The last point before the span.
    pub after: Point,
    /// The last transaction of the span, with a time by which all transactions of the span had been
    /// committed.
    pub last: Point,
}

/// The statement that a database did not change between the end of its last file and a later point.
///
/// This says the same as an empty change file, but needs no file for each database. A writer stores it as a
/// short text (a *note*) in its S3 lease, or in the progress record of a backup of all databases.
#[derive(Debug, Clone, Copy)]
pub struct IdleProgress {
    pub change_file: ChangeFileRange,
    /// The digest of the unchanged database.
    pub digest: u64,
}

/// The files of the backup of one database, as parsed from a directory listing. The lists of points and
/// ranges are sorted from oldest to newest.
#[derive(Debug, Default, Clone)]
pub struct BackupContents {
    /// The points of the base backups.
    pub base_backups: Vec<Point>,
    pub change_files: Vec<ChangeFileRange>,
    /// The spans without known commit times, as they were recorded. They may overlap.
    untimed: Vec<Untimed>,
    /// The points by which the database had been deleted. There can be several, because a database can be
    /// created again.
    pub(super) deletions: Vec<Point>,
    /// The times of the files `ran-TIME`, in milliseconds since 1970. See the module `retention`.
    pub(super) runs_ms: Vec<u64>,
    /// Idle time after the newest file, if the writer has recorded any without a file.
    pub progress: Option<IdleProgress>,
    /// The base backups and change files, sorted by name.
    pub files: Vec<StorageEntry>,
    /// Whether only the change files for one restore were listed.
    pub(super) is_excerpt: bool,
    /// When the listing was parsed, in milliseconds since 1970. No file can have a later time, unless a clock
    /// is wrong.
    pub(super) listed_ms: u64,
}

/// The files from which a state is restored: a base backup, and the change files to apply to it, in order.
pub struct RestorePlan {
    pub base_backup: Point,
    pub change_files: Vec<ChangeFileRange>,
    /// The point up to which the history is known from these files, including idle time after the last
    /// change.
    pub end: Point,
}

impl Point {
    /// Creates a point from a log index, the term of that entry, and a time in milliseconds since 1970.
    pub fn new(index: u64, term: u64, time_ms: u64) -> Point {
        Point { position: Position { index, term }, time_ms }
    }

    /// Returns the Raft log index.
    pub fn index(self) -> u64 {
        self.position.index
    }

    /// Returns the file name of a base backup at this point.
    pub fn base_backup_name(self) -> String {
        format!("copy-{}.db.lz4", self.in_name())
    }

    /// Returns the name of the file that records that the database had been deleted by this point.
    pub fn deletion_name(self) -> String {
        format!("deleted-{}", self.in_name())
    }

    /// Formats the point as `INDEX-TERM-TIME`, for use in file names.
    pub(super) fn in_name(self) -> String {
        format!("{:012}-{}-{}", self.index(), self.position.term, self.time_ms)
    }

    /// Parses the format of [`Point::in_name`].
    pub(super) fn parse(text: &str) -> Option<Point> {
        numbers_of(text, "", "").map(|[index, term, time_ms]| Point::new(index, term, time_ms))
    }

    /// Returns the sort key: the index, and for equal indexes the time.
    pub fn order(&self) -> (u64, u64) {
        (self.index(), self.time_ms)
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "index {} at {} UTC", self.index(), utc(self.time_ms))
    }
}

impl fmt::Display for BackupGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BackupGap { after, before, is_open } = self;
        match is_open {
            true => write!(
                f,
                "a gap after {after}: a file is missing, so the later changes up to {before} cannot be \
                 restored"
            ),
            false => write!(f, "a gap between {after} and {before}"),
        }
    }
}

impl fmt::Display for Untimed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Untimed { after, last } = self;
        write!(
            f,
            "no times for the transactions between {} UTC and {} UTC, because the leader did not know when \
             they were committed. Use --index {} for the state before these transactions, --index {} for \
             the state after them, or an index in between",
            utc(after.time_ms),
            utc(last.time_ms),
            after.index(),
            last.index()
        )
    }
}

impl Untimed {
    /// Returns the name of the file that records this span.
    pub fn name(self) -> String {
        format!("untimed-{}-{}", self.after.in_name(), self.last.in_name())
    }

    fn of(name: &str) -> Option<Untimed> {
        let [after, after_term, after_ms, index, term, time_ms] = numbers_of(name, "untimed-", "")?;
        Some(Untimed {
            after: Point::new(after, after_term, after_ms),
            last: Point::new(index, term, time_ms),
        })
    }
}

impl ChangeFileRange {
    /// Returns the name of the change file that covers this range.
    pub fn name(self) -> String {
        format!("changes-{:012}-{}.lz4", self.after, self.end.in_name())
    }

    /// Returns whether this range includes the whole range `other`.
    pub fn covers(self, other: ChangeFileRange) -> bool {
        self.after <= other.after && other.end.order() <= self.end.order()
    }
}

impl IdleProgress {
    /// Formats the progress as a note for a lease: `AFTER-INDEX-TERM-TIME-DIGEST`, in decimal.
    pub fn note(self) -> String {
        format!("{}-{}-{}", self.change_file.after, self.change_file.end.in_name(), self.digest)
    }

    /// Parses the format of [`IdleProgress::note`].
    pub fn parse(note: &str) -> Option<IdleProgress> {
        let [after, index, term, time_ms, digest] = numbers_of(note, "", "")?;
        Some(IdleProgress {
            change_file: ChangeFileRange { after, end: Point::new(index, term, time_ms) },
            digest,
        })
    }

    /// Returns whether the progress continues a file of `contents`, and reaches beyond all files.
    pub fn extends(self, contents: &BackupContents) -> bool {
        self.continues(contents)
            && contents.newest().is_some_and(|newest| newest.order() < self.change_file.end.order())
    }

    /// Returns whether the progress starts where a base backup or change file of `contents` ends. It may also
    /// start inside a change file, into which the file that ended there was merged.
    pub fn continues(self, contents: &BackupContents) -> bool {
        let start = self.change_file.after;
        contents.points().any(|point| point.index() == start)
            || contents
                .change_files
                .iter()
                .any(|change_file| change_file.after < start && start < change_file.end.index())
    }
}

impl RestoreTarget {
    /// Returns whether the target state includes a transaction with this index and commit time.
    pub fn includes(self, index: u64, time_ms: u64) -> bool {
        match self {
            RestoreTarget::Index(last) => index <= last,
            RestoreTarget::Time(last_ms) => time_ms <= last_ms,
        }
    }

    /// Returns whether the target is at or before `point`.
    pub(super) fn is_at_or_before(self, point: Point) -> bool {
        match self {
            RestoreTarget::Index(index) => index <= point.index(),
            RestoreTarget::Time(time_ms) => time_ms <= point.time_ms,
        }
    }

    /// Returns whether the target state may include transactions after `point`.
    pub(super) fn is_after(self, point: Point) -> bool {
        self.includes(point.index().saturating_add(1), point.time_ms)
    }
}

/// Returns the name of the file which records that the writer ran at `time_ms`.
pub(super) fn run_name(time_ms: u64) -> String {
    format!("ran-{time_ms}")
}

/// Parses a name that consists of the prefix `begin`, `N` numbers separated by hyphens, and the suffix `end`.
fn numbers_of<const N: usize>(name: &str, begin: &str, end: &str) -> Option<[u64; N]> {
    let text = name.strip_prefix(begin)?.strip_suffix(end)?;
    let numbers: Vec<u64> = text.split('-').map(str::parse).collect::<Result<_, _>>().ok()?;
    numbers.try_into().ok()
}

impl BackupContents {
    /// Parses a directory listing. Ignores files whose names contain no point.
    pub fn of(entries: Vec<StorageEntry>) -> BackupContents {
        let mut contents = BackupContents { listed_ms: now_ms(), ..BackupContents::default() };
        for entry in entries {
            if let Some([index, term, time_ms]) = numbers_of(&entry.name, "copy-", ".db.lz4") {
                contents.base_backups.push(Point::new(index, term, time_ms));
            } else if let Some([after, index, term, time_ms]) = numbers_of(&entry.name, "changes-", ".lz4") {
                contents.change_files.push(ChangeFileRange { after, end: Point::new(index, term, time_ms) });
            } else {
                contents.deletions.extend(entry.name.strip_prefix("deleted-").and_then(Point::parse));
                contents.runs_ms.extend(numbers_of(&entry.name, "ran-", "").map(|[time_ms]| time_ms));
                contents.untimed.extend(Untimed::of(&entry.name));
                continue;
            }
            contents.files.push(entry);
        }
        contents.files.sort_by(|a, b| a.name.cmp(&b.name));
        contents.base_backups.sort_by_key(Point::order);
        contents.change_files.sort_by_key(|change_file| (change_file.after, change_file.end.order()));
        contents.deletions.sort_by_key(Point::order);
        contents.untimed.sort_by_key(|span| span.after.order());
        contents
    }

    /// Returns the spans without known commit times, oldest first. Spans that touch or overlap are merged.
    pub fn untimed(&self) -> Vec<Untimed> {
        let mut spans = self.untimed.clone();
        spans.dedup_by(|next, span| {
            let is_joined = next.after.time_ms <= span.last.time_ms;
            if is_joined {
                let time_ms = span.last.time_ms.max(next.last.time_ms);
                span.last = Point { time_ms, ..std::cmp::max_by_key(span.last, next.last, Point::order) };
            }
            is_joined
        });
        spans
    }

    /// Returns the points of all base backups and change files, in no particular order.
    pub(super) fn points(&self) -> impl Iterator<Item = Point> {
        self.change_files.iter().map(|change_file| change_file.end).chain(self.base_backups.iter().copied())
    }

    /// Returns the newest point that a base backup or change file reaches.
    pub fn newest(&self) -> Option<Point> {
        self.points().max_by_key(Point::order)
    }

    /// Returns the point by which the database was deleted, unless the backup has a newer file.
    pub fn deletion(&self) -> Option<Point> {
        let is_last = |deletion: &Point| self.points().all(|point| point.order() <= deletion.order());
        self.deletions.last().copied().filter(is_last)
    }

    /// Returns the last deletion at or before `target`, unless the backup has resumed since, with a new
    /// database of the same name.
    pub(super) fn deletion_before(&self, target: RestoreTarget) -> Option<Point> {
        let is_early = |point: &&Point| target.includes(point.index(), point.time_ms);
        let deletion = *self.deletions.iter().rfind(is_early)?;
        let has_copy = self.base_backups.iter().filter(is_early).any(|copy| copy.order() > deletion.order());
        (!has_copy && !self.leads_through(deletion)).then_some(deletion)
    }

    /// Returns whether a change file continues past `deletion`. That happens if a database of the same name
    /// was created again while the writer could still follow the log.
    fn leads_through(&self, deletion: Point) -> bool {
        self.change_files
            .iter()
            .any(|change_file| (change_file.after..change_file.end.index()).contains(&deletion.index()))
    }

    /// Collects the change files that lead from the base backup `copy` towards `target`. Stops when the
    /// target is reached, or at a gap. The caller can tell the two cases apart by [`RestorePlan::end`].
    /// Prefers a merged file to the files that it covers.
    pub fn follow(&self, copy: Point, target: RestoreTarget) -> RestorePlan {
        let mut change_files: Vec<ChangeFileRange> = Vec::new();
        let mut end = copy;
        for change_file in &self.change_files {
            if change_file.after > end.index() {
                break;
            }
            if change_file.end.index() == end.index() {
                // This file adds no transaction, but it shows until when the state stayed the same.
                end.time_ms = self.later_ms(end.time_ms, change_file.end.time_ms);
            } else if change_file.end.index() > end.index() {
                if !target.is_after(end) {
                    break;
                }
                change_files.pop_if(|shorter| change_file.covers(*shorter));
                change_files.push(*change_file);
                end =
                    Point { time_ms: self.later_ms(end.time_ms, change_file.end.time_ms), ..change_file.end };
            }
        }
        if let Some(IdleProgress { change_file: quiet, .. }) = self.progress
            && (quiet.after..=quiet.end.index()).contains(&end.index())
        {
            end = Point { time_ms: self.later_ms(end.time_ms, quiet.end.time_ms), ..quiet.end };
        }
        RestorePlan { base_backup: copy, change_files, end }
    }

    /// Returns whether other change files may have commits of `change_file`.
    pub(super) fn is_overlapped(&self, change_file: ChangeFileRange) -> bool {
        let key = |file: &ChangeFileRange| (file.after, file.end.order());
        let Ok(position) = self.change_files.binary_search_by_key(&key(&change_file), key) else {
            return true;
        };
        let previous = position.checked_sub(1).map(|previous| self.change_files[previous]);
        previous.is_some_and(|previous| previous.end.index() > change_file.after)
            || self.change_files.get(position + 1).is_some_and(|next| next.after < change_file.end.index())
    }

    /// Returns whether the database was deleted at an index from `first` up to, but not including, `end`.
    pub fn has_deletion_between(&self, first: u64, end: u64) -> bool {
        self.deletions.iter().any(|deletion| (first..end).contains(&deletion.index()))
    }

    /// Returns the total size of the files of `plan`, in bytes.
    pub fn size_of(&self, plan: &RestorePlan) -> u64 {
        let names = plan
            .change_files
            .iter()
            .map(|change_file| change_file.name())
            .chain([plan.base_backup.base_backup_name()]);
        names.map(|name| self.file_size(&name)).sum()
    }

    fn file(&self, name: &str) -> Option<&StorageEntry> {
        let position = self.files.binary_search_by(|file| file.name.as_str().cmp(name)).ok()?;
        Some(&self.files[position])
    }

    /// Returns the size of the base backup or change file `name` in bytes, or 0 if it is not listed.
    pub fn file_size(&self, name: &str) -> u64 {
        self.file(name).map_or(0, |file| file.size)
    }

    /// Returns when the file `name`, which ends at `end`, was last written. Returns the time of `end` if the
    /// storage reports no later time, unless the time of `end` is in the future.
    pub(super) fn written_ms(&self, name: &str, end: Point) -> u64 {
        self.later_ms(self.file(name).map_or(0, |file| file.modified_ms), end.time_ms)
    }

    /// Returns the ranges in which every state can be restored, oldest first.
    pub fn restorable_ranges(&self) -> Vec<RestorableRange> {
        let mut ranges: Vec<RestorableRange> = Vec::new();
        for copy in &self.base_backups {
            match ranges.last_mut().filter(|range| copy.index() <= range.last.index()) {
                Some(range) => range.last.time_ms = self.later_ms(range.last.time_ms, copy.time_ms),
                None => ranges.push(RestorableRange {
                    first: *copy,
                    last: self.follow(*copy, RestoreTarget::Index(u64::MAX)).end,
                }),
            }
        }
        ranges
    }

    /// Returns the gaps, oldest first. The range between a deletion and the next base backup is not a gap,
    /// because the database did not exist then.
    pub fn gaps(&self) -> Vec<BackupGap> {
        self.interruptions().into_iter().filter(|gap| !self.follows_deletion(*gap)).collect()
    }

    fn follows_deletion(&self, gap: BackupGap) -> bool {
        !gap.is_open && self.deletions.iter().any(|deletion| deletion.index() == gap.after.index())
    }

    /// Returns all ranges that cannot be restored, oldest first, including those that follow a deletion.
    fn interruptions(&self) -> Vec<BackupGap> {
        let ranges = self.restorable_ranges();
        let between = |pair: &[RestorableRange]| BackupGap {
            after: pair[0].last,
            before: pair[1].first,
            is_open: false,
        };
        let last =
            ranges.last().zip(self.newest()).filter(|(last, newest)| newest.index() > last.last.index());
        let open = last.map(|(last, newest)| BackupGap { after: last.last, before: newest, is_open: true });
        ranges.windows(2).map(between).chain(open).collect()
    }

    /// Selects the files from which `target` is restored, starting with the newest base backup at or before
    /// the target. The time [`NEWEST`] selects the newest state.
    ///
    /// # Errors
    /// Fails if the target is before the first base backup, in a gap, between a deletion and the next base
    /// backup, or after the end of the backup. Also fails for a time inside a span without known
    /// commit times.
    pub fn plan(&self, target: RestoreTarget) -> Result<RestorePlan> {
        let Some(copy) = self.base_backup_for(target) else {
            return Err(match (self.base_backups.first(), self.change_files.is_empty()) {
                (Some(oldest), _) => anyhow!("the backup begins later, with {oldest}"),
                (None, true) => anyhow!("the backup has no complete base backup yet"),
                (None, false) => {
                    anyhow!(
                        "the backup has archived transactions, but the base backup that they build on is \
                         missing or not complete yet"
                    )
                }
            });
        };
        // The times of the transactions that the base backup contains do not matter.
        let mut spans = self.untimed().into_iter().filter(|span| copy.index() < span.last.index());
        if let RestoreTarget::Time(time_ms) = target
            && let Some(span) = spans.find(|span| span.after.time_ms < time_ms && time_ms < span.last.time_ms)
        {
            bail!("the backup has {span}");
        }
        let plan = self.follow(copy, target);
        let end = plan.end;
        if target.is_at_or_before(end) {
            return Ok(plan);
        }
        match (self.interruptions().into_iter().find(|gap| gap.after.index() == end.index()), target) {
            (Some(gap), _) if self.follows_deletion(gap) => Err(anyhow!(
                "the database was deleted by {}, and its backup begins again with {}",
                gap.after,
                gap.before
            )),
            (Some(gap), _) => Err(anyhow!(
                "the backup has {gap}. For the last state before the gap, use --index {}",
                end.index()
            )),
            (None, RestoreTarget::Index(index)) => {
                Err(anyhow!("the backup does not know index {index}: it ends with {end}"))
            }
            (None, RestoreTarget::Time(NEWEST)) => Ok(plan),
            (None, RestoreTarget::Time(time_ms)) => Err(self.ends_before(end, time_ms)),
        }
    }

    /// Returns the error for a restore of `time_ms` from a backup that ends earlier, at `end`.
    fn ends_before(&self, end: Point, time_ms: u64) -> anyhow::Error {
        let advice = if is_future(time_ms) {
            "That time is in the future: a local time needs its offset, as in 15:05:00+01:00".into()
        } else if let Some(deletion) = self.deletion() {
            format!("The database was deleted by {deletion}. Choose an earlier time or index")
        } else {
            "If the backup is running, wait until it has stored that time, and try again. For the newest \
             state that it has, use --at now"
                .into()
        };
        anyhow!(
            "the backup ends at {} UTC, and does not reach {} UTC. {advice}",
            utc(end.time_ms),
            utc(time_ms)
        )
    }

    /// Returns the oldest base backup that is needed to restore every state since `since_ms`. Returns `None`
    /// if there is no base backup, or if all are newer than that time and so must be kept.
    pub fn oldest_needed(&self, since_ms: u64) -> Option<Point> {
        let by_time = self.base_backups.iter().rfind(|copy| self.has_expired(**copy, since_ms)).copied();
        // If the database was deleted before `since_ms`, its states up to the deletion have all expired, and
        // the next base backup is the oldest one needed. This does not hold if change files continue past the
        // deletion, because the later states are then restored from an earlier base backup.
        let is_end =
            |deletion: &&Point| self.has_expired(**deletion, since_ms) && !self.leads_through(**deletion);
        let next_copy =
            |end: &Point| self.base_backups.iter().find(|copy| copy.order() > end.order()).copied();
        self.deletions.iter().filter(is_end).filter_map(next_copy).chain(by_time).max_by_key(Point::order)
    }

    /// Returns the next time that the start of the retention period, currently `since_ms`, must reach before
    /// more files can be removed.
    pub fn next_outdating_ms(&self, since_ms: u64) -> Option<u64> {
        let points = self.base_backups.iter().skip(1).copied().chain(self.deletion());
        points.map(|point| self.age_origin_ms(point)).filter(|time_ms| *time_ms > since_ms).min()
    }

    /// Returns the names of the files that can be removed if `oldest` is the oldest base backup to keep, and
    /// all states since `since_ms` must remain.
    ///
    /// The caller must remove the files in this order, which has the base backups first. If the removal is
    /// interrupted, leftover change files without a base backup are simply unused. A leftover base backup
    /// without its change files would show up as a gap.
    pub fn outdated(&self, oldest: Point, since_ms: u64) -> Vec<String> {
        let copies = self.base_backups.iter().filter(|copy| copy.order() < oldest.order());
        let change_files = self
            .change_files
            .iter()
            .filter(|change_file| change_file.end.order() <= (oldest.index(), since_ms));
        let spans = self.untimed.iter().filter(|span| span.last.index() <= oldest.index());
        let mut deletions = Vec::from_iter(self.deletions.iter().filter(|end| end.order() < oldest.order()));
        // While the retention period starts before `oldest`, a restore of all databases needs the last of
        // these records to know that the database did not exist then.
        if since_ms < oldest.time_ms {
            deletions.pop();
        }
        let names = copies
            .map(|copy| copy.base_backup_name())
            .chain(change_files.map(|change_file| change_file.name()));
        let runs = self.runs_ms.iter().filter(|time_ms| **time_ms <= since_ms.min(oldest.time_ms));
        let names = names.chain(spans.map(|span| span.name())).chain(runs.copied().map(run_name));
        names.chain(deletions.into_iter().map(|deletion| deletion.deletion_name())).collect()
    }

    /// Returns the names of the files to remove when all states of a deleted database have expired: every
    /// file with a point in its name, except for the record of the last deletion.
    pub fn all_states(&self) -> Vec<String> {
        let mut names = self.outdated(Point::new(u64::MAX, 0, u64::MAX), u64::MAX);
        if !self.deletions.is_empty() {
            names.pop();
        }
        names
    }
}
