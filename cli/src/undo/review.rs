//! Follows the history through a mistake: notes the commits around it, records what it has changed, and
//! checks all later commits for conflicts.
//!
//! A [`Review`] ignores the history until shortly before the mistake. From there on it keeps a snapshot of
//! the state before the current step, and an index of the b-trees, which together give the rows that each
//! step has changed. The snapshot before each range of the mistake is kept until the end.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::ops::{ControlFlow, RangeInclusive};
use std::rc::Rc;

use anyhow::{Result, anyhow, bail};
use serde::Serialize;

use super::history::{Observer, RestoreAdvice};
use super::pages::{Layer, Mirror, PageConnection, Pages, Step, StepKind, TreeIndex};
use super::rows::foreign_keys::ForeignKey;
use super::rows::{Action, Catalog, KeptState, Mistake, StateDifference, Table};
use super::value::encode;
use crate::backup::time::utc;
use crate::error::Reword;
use crate::import::schema::key;
use crate::output::progress::ProgressLine;

/// Number of log entries before the mistake among which neighbours are sought.
pub const LOOKBACK: u64 = 1000;
/// A neighbour is at most this far from the mistake, in milliseconds.
const NEIGHBOUR_DISTANCE_MS: u64 = 60_000;
/// Maximum number of neighbours on each side of the mistake.
const NEIGHBOURS_MAX: usize = 5;
/// A summary has no numbers of rows for a table with more changed pages than this.
const COUNTED_PAGES_MAX: usize = 256;

/// A short description of one commit.
#[derive(Serialize, Clone)]
pub struct CommitSummary {
    pub index: u64,
    pub time: String,
    time_ms: u64,
    pub changes_schema: bool,
    pub tables: Vec<TableSummary>,
}

/// The effect of one commit on one table.
#[derive(Serialize, Clone)]
pub struct TableSummary {
    pub name: String,
    /// `None` if the rows were not counted.
    pub rows: Option<RowCounts>,
}

#[derive(Serialize, Clone, Copy, Default, PartialEq, Eq)]
pub struct RowCounts {
    pub inserted: u64,
    pub deleted: u64,
    pub updated: u64,
}

/// The state before the current step, and what is needed to compare it with the mirror.
struct StepTracker {
    previous: Rc<Layer>,
    /// Whether `previous` must keep its state, because it has become a state before or after the mistake.
    is_shared: bool,
    old_db: PageConnection,
    new_db: PageConnection,
    catalog: Rc<Catalog>,
    trees: TreeIndex,
    /// The b-trees that `trees` follows.
    roots: BTreeMap<String, u32>,
    /// The definitions that summaries have needed since the schema last changed.
    tables: BTreeMap<String, Table>,
}

impl StepTracker {
    fn new(mirror: &mut Mirror) -> Result<StepTracker> {
        let _progress = ProgressLine::if_slow("reading the tables");
        let previous = mirror.snapshot()?;
        let new_db = PageConnection::reader(mirror.pages())?;
        let catalog = Rc::new(Catalog::read(&new_db)?);
        let mut trees = TreeIndex::default();
        trees.advance(&*previous, &*previous, &[], &catalog.roots)?;
        let old_db = PageConnection::reader(previous.clone())?;
        Ok(StepTracker {
            previous,
            is_shared: false,
            old_db,
            new_db,
            roots: catalog.roots.clone(),
            catalog,
            trees,
            tables: BTreeMap::new(),
        })
    }

    fn state_before_step(&self) -> KeptState {
        KeptState { pages: self.previous.clone(), catalog: self.catalog.clone() }
    }

    /// Stops following tables other than `wanted`.
    fn narrow(&mut self, wanted: &BTreeSet<String>) {
        self.roots.retain(|name, _| wanted.contains(self.catalog.owner(name)));
    }

    /// Prepares for the next step.
    fn finish_step(&mut self, mirror: &mut Mirror, step: &Step) -> Result<()> {
        let is_shared = std::mem::take(&mut self.is_shared);
        if is_shared {
            self.previous = mirror.snapshot()?;
        } else {
            self.previous.reset();
        }
        if is_shared || step.changes_schema {
            self.old_db = PageConnection::reader(self.previous.clone())?;
        }
        Ok(())
    }
}

/// The range of the mistake that the replay has entered and not left yet.
struct OpenRange {
    before: KeptState,
    /// The b-trees of `before`.
    trees: TreeIndex,
    /// The position of its first commit in [`Review::commits`].
    first: usize,
}

/// The observer that examines the commits with the indexes in some ranges, and their surroundings.
pub struct Review {
    /// The ranges that have not ended yet, in ascending order.
    ranges: VecDeque<RangeInclusive<u64>>,
    first_index: u64,
    tracker: Option<StepTracker>,
    open_range: Option<OpenRange>,
    /// The changes of those ranges of commits that have been replayed completely.
    mistake: Option<Mistake>,
    /// The commits of the mistake.
    pub commits: Vec<CommitSummary>,
    /// The first and the last commit of each range that has ended.
    pub spans: Vec<RangeInclusive<u64>>,
    /// The commits near the mistake. Once the mistake is known, only those that have changed related tables.
    pub neighbours: Vec<CommitSummary>,
    /// While neighbours are wanted, the tables that are related to the mistake. After that, the mistake's own
    /// tables, and after the last range no others are followed.
    followed: BTreeSet<String>,
    wants_neighbours: bool,
    /// The index of the last commit.
    last_commit: Option<u64>,
    advice: RestoreAdvice,
}

impl Review {
    /// Prepares the review for a replay that begins with `mirror`. `ranges` must not be empty, must ascend,
    /// and must not overlap.
    pub fn new(ranges: &[RangeInclusive<u64>], mirror: &Mirror, advice: RestoreAdvice) -> Result<Review> {
        let first_index = *ranges[0].start();
        if first_index <= mirror.index {
            bail!(
                "the backup has no state before index {first_index}, because it begins with index {} at {} \
                 UTC. `backup list` shows what it covers",
                mirror.index,
                utc(mirror.time_ms)
            );
        }
        Ok(Review {
            ranges: ranges.iter().cloned().collect(),
            first_index,
            tracker: None,
            open_range: None,
            mistake: None,
            commits: Vec::new(),
            spans: Vec::new(),
            neighbours: Vec::new(),
            followed: BTreeSet::new(),
            wants_neighbours: true,
            last_commit: None,
            advice,
        })
    }

    /// Returns the mistake. Must not be called before [`Review::finish`] has succeeded.
    pub fn mistake(&self) -> &Mistake {
        self.mistake.as_ref().expect("the ranges have ended")
    }

    /// Returns the advice for a mistake that cannot be reverted.
    pub fn alternative(&self) -> String {
        self.advice.before(self.commits.first().map_or(self.first_index, |commit| commit.index))
    }

    /// Ends all ranges, because the replay has reached the present.
    pub fn finish(&mut self) -> Result<()> {
        while !self.ranges.is_empty() {
            self.end_range(None)?;
        }
        Ok(())
    }

    /// Adds the first range to the mistake. `next` is the index of the commit that has just been applied.
    fn end_range(&mut self, next: Option<u64>) -> Result<()> {
        let range = self.ranges.pop_front().expect("a range has not ended");
        let Some(OpenRange { before, trees, first }) = self.open_range.take() else {
            return Err(self.no_commit(range, next));
        };
        let _progress = ProgressLine::if_slow("comparing the states");
        let alternative = self.alternative();
        let tracker = self.tracker.as_mut().expect("the mistake's commits were tracked");
        let commits = &self.commits[first..];
        self.spans.push(commits[0].index..=commits[commits.len() - 1].index);
        let changes_schema = commits.iter().any(|commit| commit.changes_schema);
        let part = Mistake::between(before, &tracker.state_before_step(), trees, changes_schema)
            .reword(|problem| format!("the mistake cannot be reverted: {problem}. {alternative}"))?;
        tracker.is_shared |= part.parts[0].after.is_some();
        let mistake = match &mut self.mistake {
            Some(mistake) => {
                mistake.join(part, changes_schema).reword(|problem| {
                    format!(
                        "the commits cannot be reverted together, because {problem}. Undo them one by one, \
                         the newest first"
                    )
                })?;
                mistake
            }
            none => none.insert(part),
        };
        if self.ranges.is_empty() && mistake.is_empty() {
            bail!(
                "there is nothing to revert, because no row has changed. To find the right commit, use \
                 --was-true"
            );
        }
        self.followed = related_tables(mistake)?;
        self.wants_neighbours = true;
        if first == 0 {
            let first_ms = commits[0].time_ms;
            let followed = &self.followed;
            self.neighbours.retain(|commit| {
                commit.time_ms + NEIGHBOUR_DISTANCE_MS >= first_ms && commit.changes_any(followed)
            });
            self.neighbours.drain(..self.neighbours.len().saturating_sub(NEIGHBOURS_MAX));
        }
        Ok(())
    }

    fn no_commit(&self, range: RangeInclusive<u64>, next: Option<u64>) -> anyhow::Error {
        let (first, last) = range.into_inner();
        let place = if first == last {
            format!("with index {first}")
        } else {
            format!("from index {first} to {last}")
        };
        let nearest = match (self.last_commit, next) {
            (Some(earlier), Some(later)) => format!("The nearest commits are {earlier} and {later}"),
            (None, Some(later)) => format!("The next commit is {later}"),
            (Some(earlier), None) => format!("The last commit is {earlier}"),
            (None, None) => "`backup list` shows the indexes".into(),
        };
        anyhow!("the database has no commit {place}. {nearest}. To search for the mistake, use --was-true")
    }

    /// Fails if `step` makes an undo impossible.
    fn check_step(&self, step: &Step) -> Result<()> {
        let overlaps = self
            .ranges
            .iter()
            .any(|range| step.previous_index < *range.end() && step.index >= *range.start());
        match step.kind {
            StepKind::Deletion if step.index >= self.first_index => bail!(
                "the database was dropped by index {}, which an undo cannot revert or look past. {}",
                step.index,
                self.advice.before((step.previous_index + 1).min(self.first_index))
            ),
            StepKind::Gap if overlaps && !step.pages.is_empty() => bail!(
                "the commits after index {} and up to {} lie in a gap of the backup. {}",
                step.previous_index,
                step.index,
                self.advice.before(step.previous_index + 1)
            ),
            _ => Ok(()),
        }
    }

    /// After a range, stops describing commits once no further commit can be a neighbour.
    fn check_distance(&mut self, step: &Step) {
        let (Some(mistake), Some(last), true) = (&self.mistake, self.commits.last(), self.wants_neighbours)
        else {
            return;
        };
        let count = self.neighbours.iter().filter(|commit| commit.index > last.index).count();
        if count >= NEIGHBOURS_MAX || step.time_ms > last.time_ms + NEIGHBOUR_DISTANCE_MS {
            self.wants_neighbours = false;
            self.followed = mistake.tables.iter().map(|table| key(&table.original.name)).collect();
        }
    }
}

impl Observer for Review {
    fn before_commit(&mut self, mirror: &mut Mirror, index: u64) -> Result<()> {
        if self.tracker.is_none() && index.saturating_add(LOOKBACK) >= self.first_index {
            self.tracker = Some(StepTracker::new(mirror)?);
        }
        Ok(())
    }

    fn after_step(&mut self, mirror: &mut Mirror, step: &Step) -> Result<ControlFlow<()>> {
        self.check_step(step)?;
        let is_commit = step.kind == StepKind::Commit;
        while self.ranges.front().is_some_and(|range| step.index > *range.end()) {
            self.end_range(is_commit.then_some(step.index))?;
        }
        if is_commit {
            self.last_commit = Some(step.index);
        }
        self.check_distance(step);
        let Some(tracker) = &mut self.tracker else { return Ok(ControlFlow::Continue(())) };
        let is_in_range = is_commit && self.ranges.front().is_some_and(|range| range.contains(&step.index));
        if is_in_range && self.open_range.is_none() {
            let (before, trees) = (tracker.state_before_step(), tracker.trees.clone());
            self.open_range = Some(OpenRange { before, trees, first: self.commits.len() });
            tracker.is_shared = true;
        }
        let old_catalog = tracker.catalog.clone();
        if step.changes_schema {
            tracker.new_db = PageConnection::reader(mirror.pages())?;
            tracker.catalog = Rc::new(Catalog::read(&tracker.new_db)?);
            tracker.roots = tracker.catalog.roots.clone();
            tracker.tables.clear();
        }
        if !self.wants_neighbours && self.ranges.is_empty() {
            tracker.narrow(&self.followed);
        }
        let new = mirror.pages();
        let changes = tracker.trees.advance(&*tracker.previous, &*new, &step.pages, &tracker.roots)?;
        if !changes.is_empty() || step.changes_schema || is_in_range {
            let StepTracker { previous, old_db, new_db, catalog, trees, tables, .. } = tracker;
            let _reading = [old_db.unchecked_transaction()?, new_db.unchecked_transaction()?];
            let old: &dyn Pages = &**previous;
            let difference =
                StateDifference { old, new: &*new, old_db, new_db, catalog, trees, changes: &changes };
            if is_in_range || is_commit && self.wants_neighbours {
                let summary = CommitSummary::of(step, &difference, &old_catalog, tables);
                if is_in_range {
                    self.commits.push(summary);
                } else if self.mistake.is_none() || summary.changes_any(&self.followed) {
                    self.neighbours.push(summary);
                }
            }
            if let (Some(mistake), None) = (&mut self.mistake, &self.open_range) {
                mistake.check_later_step(step, &difference)?;
            }
        }
        tracker.finish_step(mirror, step)?;
        Ok(ControlFlow::Continue(()))
    }
}

/// Returns the tables of the mistake, and those that are connected with them by a chain of foreign keys.
fn related_tables(mistake: &Mistake) -> Result<BTreeSet<String>> {
    let foreign_keys = ForeignKey::all(&mistake.before().open()?.db)?;
    let mut related = BTreeSet::from_iter(mistake.tables.iter().map(|table| key(&table.original.name)));
    loop {
        let count = related.len();
        for ends in foreign_keys.iter().map(|foreign_key| [key(&foreign_key.child), key(&foreign_key.parent)])
        {
            if ends.iter().any(|name| related.contains(name)) {
                related.extend(ends);
            }
        }
        if related.len() == count {
            return Ok(related);
        }
    }
}

impl CommitSummary {
    /// Summarises a commit. `tables` is a cache of definitions.
    fn of(
        step: &Step,
        difference: &StateDifference,
        old_catalog: &Catalog,
        tables: &mut BTreeMap<String, Table>,
    ) -> CommitSummary {
        let catalog = difference.catalog;
        let mut summaries = Vec::new();
        for (name, pages) in difference.changed_tables() {
            let Some(object) = catalog.table(name) else { continue };
            if catalog.role(object).is_index() {
                continue;
            }
            let is_countable = !step.changes_schema && pages <= COUNTED_PAGES_MAX;
            // An unrelated table may need an extension, which is no reason to refuse the undo.
            if is_countable
                && !tables.contains_key(name)
                && let Ok(table) = Table::read(difference.new_db, catalog, object)
            {
                tables.insert(name.into(), table);
            }
            let table = tables.get(name).filter(|table| is_countable && table.row_tree.is_some());
            let rows = table.and_then(|table| count_rows(difference, table).ok());
            if rows != Some(RowCounts::default()) {
                summaries.push(TableSummary { name: object.name.clone(), rows });
            }
        }
        for object in
            old_catalog.objects.iter().filter(|object| step.changes_schema && object.kind == "table")
        {
            if catalog.table(&object.name).is_none() && !old_catalog.is_shadow_table(&object.name) {
                summaries.push(TableSummary { name: object.name.clone(), rows: None });
            }
        }
        let Step { index, time_ms, changes_schema, .. } = *step;
        CommitSummary { index, time: utc(time_ms), time_ms, changes_schema, tables: summaries }
    }

    fn changes_any(&self, tables: &BTreeSet<String>) -> bool {
        self.tables.iter().any(|table| tables.contains(&key(&table.name)))
    }
}

fn count_rows(difference: &StateDifference, table: &Table) -> Result<RowCounts> {
    let mut counts = RowCounts::default();
    let mut seen = HashSet::new();
    difference.each_key(table, |key| {
        if seen.insert(encode(&key)) {
            let old = table.find(difference.old_db, &key)?;
            let new = table.find(difference.new_db, &key)?;
            match Action::reverting(old.as_ref(), new.as_ref()) {
                _ if old == new => {}
                Action::Delete => counts.inserted += 1,
                Action::Insert => counts.deleted += 1,
                Action::Update | Action::Keep => counts.updated += 1,
            }
        }
        Ok(())
    })?;
    Ok(counts)
}
