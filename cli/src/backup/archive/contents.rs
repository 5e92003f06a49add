//! States that a continuous backup can restore, and its gaps, as far as the names of its files tell.

use std::collections::HashSet;
use std::fmt;

use anyhow::{Result, anyhow, bail};
use dqlite::Position;

use crate::backup::storage::Entry;
use crate::backup::time::utc;

/// Position that the backup has, and the time at which it was the newest one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Point {
    pub position: Position,
    /// Milliseconds since 1970.
    pub time_ms: u64,
}

/// File with changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece {
    /// Index after which it begins.
    pub after: u64,
    pub end: Point,
}

/// State of a database that somebody wants back.
#[derive(Debug, Clone, Copy)]
pub enum Target {
    /// State after the transaction with this index.
    Index(u64),
    /// State at this time, in milliseconds since 1970.
    Time(u64),
}

/// Range in which every state can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stretch {
    pub first: Point,
    pub last: Point,
}

/// Range without states, between two points that the backup has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// Last state before it.
    pub after: Point,
    /// First state after it. Without one, the newest point of the changes that no copy leads to.
    pub before: Point,
    /// Whether no state follows.
    pub is_open: bool,
}

/// Span in which transactions were committed at unknown times. Its states can be restored only by index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Untimed {
    /// Last point before it.
    pub after: Point,
    /// Its last transaction, with a time by which all were committed.
    pub last: Point,
}

/// Piece without changes that is stored as a note in a lease: `AFTER-INDEX-TERM-TIME-DIGEST`, in decimal.
#[derive(Debug, Clone, Copy)]
pub struct Progress {
    pub piece: Piece,
    pub digest: u64,
}

/// Files of a backup, oldest first.
#[derive(Debug, Default)]
pub struct Contents {
    /// Positions of the copies.
    pub copies: Vec<Point>,
    pub pieces: Vec<Piece>,
    /// Spans as they were recorded, which may overlap.
    untimed: Vec<Untimed>,
    /// Points at which the database was found deleted.
    deletions: Vec<Point>,
    /// Piece without changes that has no file.
    pub progress: Option<Progress>,
    /// All copies and pieces, with their sizes.
    pub files: Vec<Entry>,
}

/// Files that lead to a state.
pub struct Plan {
    pub copy: Point,
    pub pieces: Vec<Piece>,
    /// Point up to which these files know the history.
    pub end: Point,
}

impl Point {
    /// Returns the point with these numbers.
    pub fn new(index: u64, term: u64, time_ms: u64) -> Point {
        Point { position: Position { index, term }, time_ms }
    }

    /// Returns the index of the position.
    pub fn index(self) -> u64 {
        self.position.index
    }

    /// Returns the name of the copy at this point.
    pub fn copy_name(self) -> String {
        format!("copy-{}.db.lz4", self.in_name())
    }

    /// Returns the name of the file which says that the database was deleted by this point.
    pub fn deletion_name(self) -> String {
        format!("deleted-{}", self.in_name())
    }

    /// Returns its numbers as the names of files have them.
    pub(super) fn in_name(self) -> String {
        format!("{:012}-{}-{}", self.index(), self.position.term, self.time_ms)
    }

    /// Reverses [`Point::in_name`].
    pub(super) fn parse(text: &str) -> Option<Point> {
        numbers_of(text, "", "").map(|[index, term, time_ms]| Point::new(index, term, time_ms))
    }

    /// Returns the key by which points are sorted.
    pub fn order(&self) -> (u64, u64) {
        (self.index(), self.time_ms)
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "index {} at {} UTC", self.index(), utc(self.time_ms))
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Gap { after, before, is_open } = self;
        match is_open {
            true => write!(
                f,
                "a gap behind {after}: a file is missing, and later changes up to {before} are of no use"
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
            "no times for the transactions between {} UTC and {} UTC, because the leader did not know \
             them. Use --index {} for the state before them, --index {} for that behind them, or one in \
             between",
            utc(after.time_ms),
            utc(last.time_ms),
            after.index(),
            last.index()
        )
    }
}

impl Untimed {
    /// Returns the name of the file.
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

impl Piece {
    /// Returns the name of the file.
    pub fn name(self) -> String {
        format!("changes-{:012}-{}.lz4", self.after, self.end.in_name())
    }
}

impl Progress {
    /// Returns the text of the note.
    pub fn note(self) -> String {
        format!("{}-{}-{}", self.piece.after, self.piece.end.in_name(), self.digest)
    }

    /// Parses a note.
    pub fn parse(note: &str) -> Option<Progress> {
        let [after, index, term, time_ms, digest] = numbers_of(note, "", "")?;
        Some(Progress { piece: Piece { after, end: Point::new(index, term, time_ms) }, digest })
    }

    /// Whether it continues one of these files, and knows more than they do.
    pub fn extends(self, contents: &Contents) -> bool {
        self.continues(contents)
            && contents.newest().is_some_and(|newest| newest.order() < self.piece.end.order())
    }

    /// Whether it begins where one of these files ends.
    pub fn continues(self, contents: &Contents) -> bool {
        contents.points().any(|point| point.index() == self.piece.after)
    }
}

impl Target {
    /// Whether a transaction with this index and time is a part of the state.
    pub fn includes(self, index: u64, time_ms: u64) -> bool {
        match self {
            Target::Index(last) => index <= last,
            Target::Time(last_ms) => time_ms <= last_ms,
        }
    }

    /// Whether the state is that of a point, or an earlier one.
    pub(super) fn is_by(self, point: Point) -> bool {
        match self {
            Target::Index(index) => index <= point.index(),
            Target::Time(time_ms) => time_ms <= point.time_ms,
        }
    }

    /// Whether the state may have transactions after a point.
    fn is_after(self, point: Point) -> bool {
        self.includes(point.index().saturating_add(1), point.time_ms)
    }
}

/// Parses the numbers in a name, which have hyphens between them.
fn numbers_of<const N: usize>(name: &str, begin: &str, end: &str) -> Option<[u64; N]> {
    let text = name.strip_prefix(begin)?.strip_suffix(end)?;
    let numbers: Vec<u64> = text.split('-').map(str::parse).collect::<Result<_, _>>().ok()?;
    numbers.try_into().ok()
}

impl Contents {
    /// Sorts the files of a place. Ignores those with other names.
    pub fn of(entries: Vec<Entry>) -> Contents {
        let mut contents = Contents::default();
        for entry in entries {
            if let Some([index, term, time_ms]) = numbers_of(&entry.name, "copy-", ".db.lz4") {
                contents.copies.push(Point::new(index, term, time_ms));
            } else if let Some([after, index, term, time_ms]) = numbers_of(&entry.name, "changes-", ".lz4") {
                contents.pieces.push(Piece { after, end: Point::new(index, term, time_ms) });
            } else {
                contents.deletions.extend(entry.name.strip_prefix("deleted-").and_then(Point::parse));
                contents.untimed.extend(Untimed::of(&entry.name));
                continue;
            }
            contents.files.push(entry);
        }
        contents.copies.sort_by_key(Point::order);
        contents.pieces.sort_by_key(|piece| (piece.after, piece.end.order()));
        contents.deletions.sort_by_key(Point::order);
        contents.untimed.sort_by_key(|span| span.after.order());
        contents
    }

    /// Returns the spans without known times, oldest first. Those that touch are joined.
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

    fn points(&self) -> impl Iterator<Item = Point> {
        self.pieces.iter().map(|piece| piece.end).chain(self.copies.iter().copied())
    }

    /// Returns the newest point of any copy or piece.
    pub fn newest(&self) -> Option<Point> {
        self.points().max_by_key(Point::order)
    }

    /// Returns the point by which the database was deleted, if the backup ends with that.
    pub fn deletion(&self) -> Option<Point> {
        let is_last = |deletion: &Point| self.points().all(|point| point.order() <= deletion.order());
        self.deletions.last().copied().filter(is_last)
    }

    /// Returns the deletion after which the backup has no state until the target.
    pub(super) fn deletion_before(&self, target: Target) -> Option<Point> {
        let is_early = |point: &&Point| target.includes(point.index(), point.time_ms);
        let deletion = *self.deletions.iter().rfind(is_early)?;
        let has_copy = self.copies.iter().filter(is_early).any(|copy| copy.order() > deletion.order());
        (!has_copy && !self.leads_through(deletion)).then_some(deletion)
    }

    /// Whether a piece goes on after a deletion, with the next database of this name.
    fn leads_through(&self, deletion: Point) -> bool {
        self.pieces.iter().any(|piece| (piece.after..piece.end.index()).contains(&deletion.index()))
    }

    /// Follows the pieces from a copy towards a state, as far as they have no gap.
    pub fn follow(&self, copy: Point, target: Target) -> Plan {
        let mut pieces = Vec::new();
        let mut end = copy;
        for piece in &self.pieces {
            if piece.after > end.index() {
                break;
            }
            if piece.end.index() == end.index() {
                // It knows how long nothing followed.
                end.time_ms = end.time_ms.max(piece.end.time_ms);
            } else if piece.end.index() > end.index() {
                if !target.is_after(end) {
                    break;
                }
                pieces.push(*piece);
                end = Point { time_ms: end.time_ms.max(piece.end.time_ms), ..piece.end };
            }
        }
        if let Some(Progress { piece: quiet, .. }) = self.progress
            && (quiet.after..=quiet.end.index()).contains(&end.index())
        {
            end = Point { time_ms: end.time_ms.max(quiet.end.time_ms), ..quiet.end };
        }
        Plan { copy, pieces, end }
    }

    /// Returns the size of the files of a plan in bytes.
    pub fn size_of(&self, plan: &Plan) -> u64 {
        let names = plan.pieces.iter().map(|piece| piece.name()).chain([plan.copy.copy_name()]);
        let names: HashSet<String> = names.collect();
        self.files.iter().filter(|file| names.contains(&file.name)).map(|file| file.size).sum()
    }

    /// Returns the ranges that can be restored, oldest first.
    pub fn stretches(&self) -> Vec<Stretch> {
        let mut stretches: Vec<Stretch> = Vec::new();
        for copy in &self.copies {
            match stretches.last_mut().filter(|stretch| copy.index() <= stretch.last.index()) {
                Some(stretch) => stretch.last.time_ms = stretch.last.time_ms.max(copy.time_ms),
                None => stretches
                    .push(Stretch { first: *copy, last: self.follow(*copy, Target::Index(u64::MAX)).end }),
            }
        }
        stretches
    }

    /// Returns the gaps, oldest first. The time between a deletion and the next copy is none.
    pub fn gaps(&self) -> Vec<Gap> {
        self.interruptions().into_iter().filter(|gap| !self.follows_deletion(*gap)).collect()
    }

    fn follows_deletion(&self, gap: Gap) -> bool {
        !gap.is_open && self.deletions.iter().any(|deletion| deletion.index() == gap.after.index())
    }

    /// Returns the ranges without states, oldest first.
    fn interruptions(&self) -> Vec<Gap> {
        let stretches = self.stretches();
        let between = |pair: &[Stretch]| Gap { after: pair[0].last, before: pair[1].first, is_open: false };
        let last =
            stretches.last().zip(self.newest()).filter(|(last, newest)| newest.index() > last.last.index());
        let open = last.map(|(last, newest)| Gap { after: last.last, before: newest, is_open: true });
        stretches.windows(2).map(between).chain(open).collect()
    }

    /// Returns the files that lead to a state, beginning with the newest copy before it. A time after the
    /// end of the backup gets the newest state. A state in a gap is an error, and so is a time in a span
    /// without known times.
    pub fn plan(&self, target: Target) -> Result<Plan> {
        let is_early = |copy: &&Point| target.includes(copy.index(), copy.time_ms);
        let Some(copy) = self.copies.iter().rev().find(is_early) else {
            return Err(match (self.copies.first(), self.pieces.is_empty()) {
                (Some(oldest), _) => anyhow!("the backup begins later, with {oldest}"),
                (None, true) => anyhow!("the backup has no complete copy yet"),
                (None, false) => {
                    anyhow!("the backup has changes, but their copy is missing or not complete yet")
                }
            });
        };
        if let Target::Time(time_ms) = target
            && let Some(span) =
                self.untimed().iter().find(|span| span.after.time_ms < time_ms && time_ms < span.last.time_ms)
        {
            bail!("the backup has {span}");
        }
        let plan = self.follow(*copy, target);
        let end = plan.end;
        if target.is_by(end) {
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
            (None, Target::Index(index)) => {
                Err(anyhow!("the backup does not know index {index}: it ends with {end}"))
            }
            (None, Target::Time(_)) => Ok(plan),
        }
    }

    /// Returns the oldest copy that the states since this time need.
    pub fn oldest_needed(&self, since_ms: u64) -> Option<Point> {
        let by_time = self.copies.iter().rfind(|copy| copy.time_ms <= since_ms).copied();
        // The time after a deletion has no states, unless pieces lead through it.
        let is_end = |deletion: &&Point| deletion.time_ms <= since_ms && !self.leads_through(**deletion);
        let next_copy = |end: &Point| self.copies.iter().find(|copy| copy.order() > end.order()).copied();
        self.deletions.iter().filter(is_end).filter_map(next_copy).chain(by_time).max_by_key(Point::order)
    }

    /// Returns the next time that the oldest kept state must pass before more files can be removed.
    pub fn next_outdating_ms(&self, since_ms: u64) -> Option<u64> {
        let points = self.copies.iter().skip(1).copied().chain(self.deletion());
        points.map(|point| point.time_ms).filter(|time_ms| *time_ms > since_ms).min()
    }

    /// Returns the names of the files that no state since this time needs if this copy is the oldest one. The
    /// copies come first: without them the older pieces are of no use, but not the other way round.
    pub fn outdated(&self, oldest: Point, since_ms: u64) -> Vec<String> {
        let copies = self.copies.iter().filter(|copy| copy.order() < oldest.order());
        let pieces = self.pieces.iter().filter(|piece| piece.end.order() <= (oldest.index(), since_ms));
        let spans = self.untimed.iter().filter(|span| span.last.time_ms <= oldest.time_ms);
        let deletions = self.deletions.iter().filter(|deletion| deletion.order() < oldest.order());
        let names = copies.map(|copy| copy.copy_name()).chain(pieces.map(|piece| piece.name()));
        let names = names.chain(spans.map(|span| span.name()));
        names.chain(deletions.map(|deletion| deletion.deletion_name())).collect()
    }

    /// Returns the names of all files with states, and of all deletions but the last one.
    pub fn all_states(&self) -> Vec<String> {
        let mut names = self.outdated(Point::new(u64::MAX, 0, u64::MAX), u64::MAX);
        if !self.deletions.is_empty() {
            names.pop();
        }
        names
    }
}
