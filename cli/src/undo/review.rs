//! Follows the history through a mistake: notes the commits around it, records what it has changed, and
//! checks all later commits for conflicts.
//!
//! A [`Review`] ignores the history until shortly before the mistake. From there on it keeps a snapshot of
//! the state before the current step, and an index of the b-trees, which together give the rows that each
//! step has changed. The snapshot before the mistake's first commit is kept until the end.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::{ControlFlow, RangeInclusive};
use std::rc::Rc;

use anyhow::{Result, anyhow, bail};
use serde::Serialize;

use super::history::{Observer, RestoreAdvice};
use super::pages::{Layer, Mirror, PageConnection, Pages, Step, StepKind, TreeIndex};
use super::rows::foreign_keys::ForeignKey;
use super::rows::{Action, Catalog, Mistake, StateDifference, StateOfMistake, Table, TableRole};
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
            old_db,
            new_db,
            roots: catalog.roots.clone(),
            catalog,
            trees,
            tables: BTreeMap::new(),
        })
    }

    fn state_before_step(&self) -> StateOfMistake {
        StateOfMistake { pages: self.previous.clone(), catalog: self.catalog.clone() }
    }

    /// Stops following tables other than `wanted`.
    fn narrow(&mut self, wanted: &BTreeSet<String>) {
        self.roots.retain(|name, _| wanted.contains(self.catalog.owner(name)));
    }

    /// Prepares for the next step. `is_shared` says that the snapshot must keep its state, because it has
    /// become the state before the mistake.
    fn finish_step(&mut self, mirror: &mut Mirror, step: &Step, is_shared: bool) -> Result<()> {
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

/// The position of a [`Review`] relative to the mistake.
enum Phase {
    Before,
    /// The state before the mistake, with its b-trees.
    Inside(StateOfMistake, TreeIndex),
    After(Box<Mistake>),
}

/// The observer that examines the commits with the indexes in a range, and their surroundings.
pub struct Review {
    range: RangeInclusive<u64>,
    tracker: Option<StepTracker>,
    phase: Phase,
    /// The commits of the mistake.
    pub commits: Vec<CommitSummary>,
    /// The commits near the mistake. Once the mistake is known, only those that have changed related tables.
    pub neighbours: Vec<CommitSummary>,
    /// While neighbours are wanted, the tables that are related to the mistake. After that, the mistake's own
    /// tables, and no others are followed.
    followed: BTreeSet<String>,
    wants_neighbours: bool,
    /// The index of the last commit before the range.
    last_before: Option<u64>,
    advice: RestoreAdvice,
}

impl Review {
    /// Prepares the review of `range`, for a replay that begins with `mirror`.
    pub fn new(range: RangeInclusive<u64>, mirror: &Mirror, advice: RestoreAdvice) -> Result<Review> {
        if *range.start() <= mirror.index {
            bail!(
                "the backup has no state before index {}, because it begins with index {} at {} UTC. \
                 `backup list` shows what it covers",
                range.start(),
                mirror.index,
                utc(mirror.time_ms)
            );
        }
        Ok(Review {
            range,
            tracker: None,
            phase: Phase::Before,
            commits: Vec::new(),
            neighbours: Vec::new(),
            followed: BTreeSet::new(),
            wants_neighbours: true,
            last_before: None,
            advice,
        })
    }

    /// Returns the mistake. Must not be called before [`Review::end_range`] has succeeded.
    pub fn mistake(&self) -> &Mistake {
        let Phase::After(mistake) = &self.phase else { unreachable!("the range has not ended") };
        mistake
    }

    /// Returns the advice for a mistake that cannot be reverted.
    pub fn alternative(&self) -> String {
        self.advice.before(self.commits.first().map_or(*self.range.start(), |commit| commit.index))
    }

    /// Records the mistake, if that has not happened yet. `next` is the index of the step that has just been
    /// applied, if the history has not ended.
    pub fn end_range(&mut self, next: Option<u64>) -> Result<()> {
        let (before, trees) = match std::mem::replace(&mut self.phase, Phase::Before) {
            Phase::Inside(before, trees) => (before, trees),
            Phase::Before => return Err(self.no_commit(next)),
            after => {
                self.phase = after;
                return Ok(());
            }
        };
        let _progress = ProgressLine::if_slow("comparing the states");
        let tracker = self.tracker.as_ref().expect("the mistake's commits were tracked");
        let changes_schema = self.commits.iter().any(|commit| commit.changes_schema);
        let mistake = Mistake::between(before, &tracker.state_before_step(), trees, changes_schema)
            .reword(|problem| format!("the mistake cannot be reverted: {problem}. {}", self.alternative()))?;
        if mistake.is_empty() {
            bail!(
                "there is nothing to revert, because no row has changed. To find the right commit, use \
                 --was-true"
            );
        }
        self.followed = related_tables(&mistake)?;
        let first_ms = self.commits[0].time_ms;
        let followed = &self.followed;
        self.neighbours.retain(|commit| {
            commit.time_ms + NEIGHBOUR_DISTANCE_MS >= first_ms && commit.changes_any(followed)
        });
        self.neighbours.drain(..self.neighbours.len().saturating_sub(NEIGHBOURS_MAX));
        self.phase = Phase::After(Box::new(mistake));
        Ok(())
    }

    fn no_commit(&self, next: Option<u64>) -> anyhow::Error {
        let (first, last) = self.range.clone().into_inner();
        let place = if first == last {
            format!("with index {first}")
        } else {
            format!("from index {first} to {last}")
        };
        let nearest = match (self.last_before, next) {
            (Some(earlier), Some(later)) => format!("The nearest commits are {earlier} and {later}"),
            (None, Some(later)) => format!("The next commit is {later}"),
            (Some(earlier), None) => format!("The last commit is {earlier}"),
            (None, None) => "`backup list` shows the indexes".into(),
        };
        anyhow!("the database has no commit {place}. {nearest}. To search for the mistake, use --was-true")
    }

    /// Fails if `step` makes an undo impossible.
    fn check_step(&self, step: &Step) -> Result<()> {
        let overlaps = step.previous_index < *self.range.end() && step.index >= *self.range.start();
        match step.kind {
            StepKind::Deletion if step.index >= *self.range.start() => bail!(
                "the database was dropped by index {}, which an undo cannot revert or look past. {}",
                step.index,
                self.advice.before((step.previous_index + 1).min(*self.range.start()))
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

    /// After the mistake, stops following other tables once no further commit can be a neighbour.
    fn check_distance(&mut self, step: &Step) {
        let (Phase::After(mistake), Some(last), true) =
            (&self.phase, self.commits.last(), self.wants_neighbours)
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
        if self.tracker.is_none() && index.saturating_add(LOOKBACK) >= *self.range.start() {
            self.tracker = Some(StepTracker::new(mirror)?);
        }
        Ok(())
    }

    fn after_step(&mut self, mirror: &mut Mirror, step: &Step) -> Result<ControlFlow<()>> {
        self.check_step(step)?;
        let is_commit = step.kind == StepKind::Commit;
        if step.index > *self.range.end() {
            self.end_range(is_commit.then_some(step.index))?;
        } else if is_commit && step.index < *self.range.start() {
            self.last_before = Some(step.index);
        }
        self.check_distance(step);
        let Some(tracker) = &mut self.tracker else { return Ok(ControlFlow::Continue(())) };
        let is_first = is_commit && self.range.contains(&step.index) && matches!(self.phase, Phase::Before);
        if is_first {
            self.phase = Phase::Inside(tracker.state_before_step(), tracker.trees.clone());
        }
        let old_catalog = tracker.catalog.clone();
        if step.changes_schema {
            tracker.new_db = PageConnection::reader(mirror.pages())?;
            tracker.catalog = Rc::new(Catalog::read(&tracker.new_db)?);
            tracker.roots = tracker.catalog.roots.clone();
            tracker.tables.clear();
        }
        if !self.wants_neighbours {
            tracker.narrow(&self.followed);
        }
        let new = mirror.pages();
        let changes = tracker.trees.advance(&*tracker.previous, &*new, &step.pages, &tracker.roots)?;
        if !changes.is_empty() || step.changes_schema || matches!(self.phase, Phase::Inside(..)) {
            let StepTracker { previous, old_db, new_db, catalog, trees, tables, .. } = tracker;
            let _reading = [old_db.unchecked_transaction()?, new_db.unchecked_transaction()?];
            let old: &dyn Pages = &**previous;
            let difference =
                StateDifference { old, new: &*new, old_db, new_db, catalog, trees, changes: &changes };
            if is_commit && self.wants_neighbours {
                let summary = CommitSummary::of(step, &difference, &old_catalog, tables);
                match self.phase {
                    Phase::Before => self.neighbours.push(summary),
                    Phase::Inside(..) => self.commits.push(summary),
                    Phase::After(_) if summary.changes_any(&self.followed) => self.neighbours.push(summary),
                    Phase::After(_) => {}
                }
            }
            if let Phase::After(mistake) = &mut self.phase {
                mistake.check_later_step(step, &difference)?;
            }
        }
        tracker.finish_step(mirror, step, is_first)?;
        Ok(ControlFlow::Continue(()))
    }
}

/// Returns the tables of the mistake, and those that are connected with them by a chain of foreign keys.
fn related_tables(mistake: &Mistake) -> Result<BTreeSet<String>> {
    let foreign_keys = ForeignKey::all(&*PageConnection::reader(mistake.before.pages.clone())?)?;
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
            if [TableRole::ExternalIndex, TableRole::ContentlessIndex].contains(&catalog.role(object)) {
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
