//! Finds the commit at which a query turned from true to false, for `dqlite undo --was-true`.
//!
//! A binary search is not enough, because the query may have been false before its rows were created, and may
//! have turned false more than once. So the search replays the history, and runs the query after each commit.
//! It skips a commit that has written none of the pages that the query read last time, because the result
//! cannot have changed.
//!
//! A query that scans a large table would still run after almost every commit, for hours. So the search has a
//! *budget* of page reads, which grows with each replayed commit. While the budget is used up, the search
//! only keeps the states readable. If the query is false at its next run, a binary search among those states
//! finds the commit. With such a query, the search can miss a short period in which the result was different.

use std::cell::{Cell, RefCell};
use std::io;
use std::ops::ControlFlow;
use std::rc::Rc;

use anyhow::{Result, bail};
use rusqlite::Connection;

use super::history::{History, Observer};
use super::pages::{Layer, LayerMark, Mirror, PageConnection, Pages, Step, StepKind};
use super::value::StoredValue;
use crate::backup::archive::{DatabasePage, RestoreTarget};
use crate::backup::time::{now_ms, utc};
use crate::foreign_messages::{is_missing_column, is_missing_table};

/// The initial budget, in page reads. It suffices for thousands of scans of a small table.
const FIRST_BUDGET: i64 = 250_000;
/// The growth of the budget for each commit and for each written page. The first pays for a lookup by key,
/// and the second keeps the time of the queries near the time of the replay.
const BUDGET_PER_COMMIT: i64 = 8;
const BUDGET_PER_PAGE: i64 = 2;
/// The search ends when the query has turned false this many times.
const TURNS_MAX: usize = 10;
/// The search extends the given times by this many milliseconds, because commit times are only that accurate.
/// The backup and the leader can report slightly different times for the same commit.
const TIME_MARGIN_MS: u64 = 2000;

/// The query of `--was-true`, and the times between which the mistake was made.
pub struct SearchQuery<'a> {
    sql: &'a str,
    since_ms: Option<u64>,
    until_ms: Option<u64>,
}

/// The commit at which the query turned false.
pub struct FoundCommit {
    pub index: u64,
    /// Whether the budget has kept the query from running after some commits.
    pub is_sampled: bool,
}

/// A step without its pages.
#[derive(Clone, Copy)]
struct StepSpan {
    kind: StepKind,
    previous_index: u64,
    previous_time_ms: u64,
    index: u64,
    time_ms: u64,
}

/// Records which pages SQLite reads.
struct RecordedPages {
    pages: Rc<dyn Pages>,
    is_read: RefCell<Vec<bool>>,
    /// The numbers of the pages for which `is_read` is set.
    numbers: RefCell<Vec<u32>>,
    reads: Cell<i64>,
}

impl Pages for RecordedPages {
    fn size(&self) -> u32 {
        self.pages.size()
    }

    fn read(&self, number: u32, page: &mut DatabasePage) -> io::Result<()> {
        let mut is_read = self.is_read.borrow_mut();
        if is_read.len() <= number as usize {
            is_read.resize(number as usize + 1, false);
        }
        if !std::mem::replace(&mut is_read[number as usize], true) {
            self.numbers.borrow_mut().push(number);
        }
        self.reads.set(self.reads.get() + 1);
        self.pages.read(number, page)
    }
}

impl RecordedPages {
    fn clear(&self) {
        for number in self.numbers.take() {
            self.is_read.borrow_mut()[number as usize] = false;
        }
    }

    /// Returns whether `step` has written a page that was read. Every query reads page 1, which matters only
    /// if the schema has changed.
    fn is_affected_by(&self, step: &Step) -> bool {
        let is_read = self.is_read.borrow();
        step.changes_schema
            || step.pages.iter().any(|number| *number > 1 && is_read.get(*number as usize) == Some(&true))
    }
}

/// The result of the query in one state.
enum QueryResult {
    True,
    /// Has the value of the query.
    False(StoredValue),
    /// The state lacks a table or column of the query. That counts as false.
    Inapplicable(String),
}

fn evaluate(db: &Connection, sql: &str) -> Result<QueryResult> {
    let first_value = || -> rusqlite::Result<_> {
        let mut statement = db.prepare_cached(sql)?;
        if !statement.readonly() || statement.column_count() != 1 {
            return Ok(None);
        }
        let mut rows = statement.query([])?;
        Ok(Some(rows.next()?.map_or(StoredValue::Null, |row| row.get_ref_unwrap(0).into())))
    };
    match first_value() {
        Ok(Some(value)) => {
            let is_true = db.prepare_cached("SELECT 1 WHERE ?")?.exists([&value])?;
            Ok(if is_true { QueryResult::True } else { QueryResult::False(value) })
        }
        Ok(None) => {
            bail!("--was-true needs a query with one column, such as SELECT count(*) FROM t WHERE id = 17")
        }
        Err(error) => {
            let message = match error {
                rusqlite::Error::MultipleStatement => "it has more than one statement".into(),
                error => error.to_string(),
            };
            if is_missing_table(&message) || is_missing_column(&message) {
                return Ok(QueryResult::Inapplicable(message));
            }
            bail!("the query of --was-true fails: {message}")
        }
    }
}

impl<'a> SearchQuery<'a> {
    pub fn new(sql: &'a str, since_ms: Option<u64>, until_ms: Option<u64>) -> Result<Self> {
        if since_ms.zip(until_ms).is_some_and(|(since_ms, until_ms)| since_ms > until_ms) {
            bail!("--since must be earlier than --until");
        }
        let since_ms = since_ms.map(|time_ms| time_ms.saturating_sub(TIME_MARGIN_MS));
        if since_ms.is_some_and(|since_ms| since_ms > now_ms()) {
            bail!("--since is not in the past. A time without an offset is in UTC");
        }
        // Report a syntax error before the backup is read.
        evaluate(&Connection::open_in_memory()?, sql)?;
        let until_ms = until_ms.map(|time_ms| time_ms.saturating_add(TIME_MARGIN_MS));
        Ok(SearchQuery { sql, since_ms, until_ms })
    }

    pub fn is_true_in(&self, pages: Rc<dyn Pages>) -> Result<bool> {
        Ok(matches!(evaluate(&*PageConnection::reader(pages)?, self.sql)?, QueryResult::True))
    }

    /// Searches the history. Fails unless exactly one commit has made the query false.
    pub fn find(&self, history: &History) -> Result<FoundCommit> {
        let mut replay = history.begin(RestoreTarget::Time(self.since_ms.unwrap_or(0)))?;
        if self.until_ms.is_some_and(|until_ms| until_ms < replay.mirror.time_ms) {
            bail!("the backup begins at {} UTC, which is after --until", utc(replay.mirror.time_ms));
        }
        let pages = replay.mirror.pages();
        let mut search = Search {
            query: self,
            recorded: Rc::new(RecordedPages {
                pages,
                is_read: RefCell::default(),
                numbers: RefCell::default(),
                reads: Cell::new(0),
            }),
            db: None,
            budget: FIRST_BUDGET,
            first_time_ms: replay.mirror.time_ms,
            is_true: false,
            was_true: false,
            inapplicable: None,
            has_applied: false,
            false_text: None,
            is_outdated: false,
            is_sampled: false,
            past: None,
            unexamined: Vec::new(),
            turns: Vec::new(),
        };
        search.examine(&mut replay.mirror)?;
        if self.since_ms.or(self.until_ms).is_some() {
            replay.run_by_time(&mut search, "searching the history")?;
        } else {
            replay.run(&mut search, "searching the history")?;
        }
        if search.is_outdated {
            search.examine(&mut replay.mirror)?;
        }
        search.conclude(history)
    }

    fn covers(&self, step: &StepSpan) -> bool {
        let earliest_ms = if step.kind == StepKind::Commit { step.time_ms } else { step.previous_time_ms };
        self.since_ms.is_none_or(|since_ms| since_ms <= step.time_ms)
            && self.until_ms.is_none_or(|until_ms| earliest_ms <= until_ms)
    }
}

struct Search<'a> {
    query: &'a SearchQuery<'a>,
    recorded: Rc<RecordedPages>,
    /// The connection to `recorded`. It is opened again after each change of the schema.
    db: Option<PageConnection>,
    budget: i64,
    /// The time of the first state.
    first_time_ms: u64,
    /// Whether the query was true at its last run, and at any run.
    is_true: bool,
    was_true: bool,
    /// The last error for a missing table or column, and whether the query has ever run without one.
    inapplicable: Option<String>,
    has_applied: bool,
    /// A text that the query has returned. Users expect a text to be true, but in SQL it rarely is.
    false_text: Option<StoredValue>,
    /// Whether a step since the last run may have changed the result.
    is_outdated: bool,
    is_sampled: bool,
    /// While the budget is used up and the query was last true: a snapshot with the states since then.
    past: Option<Rc<Layer>>,
    /// The steps since the last run that may have changed the result, each with its state in `past`.
    unexamined: Vec<(StepSpan, Option<LayerMark>)>,
    /// The steps at which the query turned false.
    turns: Vec<StepSpan>,
}

impl Observer for Search<'_> {
    fn after_step(&mut self, mirror: &mut Mirror, step: &Step) -> Result<ControlFlow<()>> {
        let Step { kind, previous_index, previous_time_ms, index, time_ms, .. } = *step;
        self.budget += BUDGET_PER_COMMIT + BUDGET_PER_PAGE * step.pages.len() as i64;
        if step.changes_schema {
            self.db = None;
        }
        self.is_outdated |= self.recorded.is_affected_by(step);
        if self.is_outdated && self.is_true {
            let span = StepSpan { kind, previous_index, previous_time_ms, index, time_ms };
            self.unexamined.push((span, self.past.as_ref().map(|past| past.mark())));
        }
        if self.is_outdated && self.budget >= 0 {
            self.examine(mirror)?;
        }
        self.is_sampled |= self.is_outdated;
        let is_over =
            self.query.until_ms.is_some_and(|until_ms| time_ms > until_ms) || self.turns.len() >= TURNS_MAX;
        Ok(if is_over { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }
}

impl Search<'_> {
    /// Runs the query on the current state, and records the step at which it has turned false, if it has.
    fn examine(&mut self, mirror: &mut Mirror) -> Result<()> {
        let db = match &mut self.db {
            Some(db) => db,
            none => none.insert(PageConnection::reader(self.recorded.clone())?),
        };
        self.recorded.clear();
        let result = evaluate(db, self.query.sql)?;
        self.budget -= self.recorded.reads.take();
        self.is_true = matches!(result, QueryResult::True);
        self.was_true |= self.is_true;
        self.is_outdated = false;
        self.has_applied |= !matches!(result, QueryResult::Inapplicable(_));
        match result {
            QueryResult::Inapplicable(message) => self.inapplicable = Some(message),
            QueryResult::False(text @ StoredValue::Text(_)) => self.false_text = Some(text),
            QueryResult::True | QueryResult::False(_) => {}
        }
        if !self.is_true && !self.unexamined.is_empty() {
            let turn = self.bisect()?;
            if self.query.covers(&turn) {
                self.turns.push(turn);
            }
        }
        self.unexamined.clear();
        self.past = if self.is_true && self.budget < 0 { Some(mirror.snapshot()?) } else { None };
        Ok(())
    }

    /// Returns an unexamined step before which the query was true, and after which it was false.
    fn bisect(&self) -> Result<StepSpan> {
        let mut first = 0;
        let mut last = self.unexamined.len() - 1;
        while first < last {
            let middle = first.midpoint(last);
            let (past, mark) =
                self.past.as_ref().zip(self.unexamined[middle].1).expect("skipped states are kept");
            past.return_to(mark);
            if self.query.is_true_in(past.clone())? { first = middle + 1 } else { last = middle }
        }
        Ok(self.unexamined[last].0)
    }

    fn conclude(self, history: &History) -> Result<FoundCommit> {
        let SearchQuery { since_ms, until_ms, .. } = self.query;
        let is_narrowed = since_ms.is_some() || until_ms.is_some();
        let advice = if is_narrowed { "Check the query, --since and --until" } else { "Check the query" };
        match (&self.turns[..], &self.inapplicable) {
            ([], Some(message)) if !self.has_applied => bail!("the query of --was-true fails: {message}"),
            ([], _) if self.is_true && until_ms.is_none() => {
                bail!("the query is still true. Give a query that the mistake has made false")
            }
            ([], _) if self.was_true => bail!("the query did not turn false in the given time. {advice}"),
            ([], _) if let Some(text) = &self.false_text => bail!(
                "the query was not true in any state. It has returned the text {}, which SQL counts as \
                 false. Select count(*) instead",
                text.shown()
            ),
            ([], _) => bail!(
                "the query was not true in any {}state since {} UTC. {advice}{}",
                if self.is_sampled { "examined " } else { "" },
                utc(self.first_time_ms),
                if self.is_sampled { ". A query that uses an index runs after every commit" } else { "" }
            ),
            ([turn], _) if turn.kind == StepKind::Gap => bail!(
                "the query turned false in a gap of the backup, between {} UTC and {} UTC, whose commits are \
                 unknown. {}",
                utc(turn.previous_time_ms),
                utc(turn.time_ms),
                history.restore_advice().before(turn.previous_index + 1)
            ),
            ([turn], _) => Ok(FoundCommit { index: turn.index, is_sampled: self.is_sampled }),
            (turns, _) => {
                let describe = |turn: &StepSpan| match turn.kind {
                    StepKind::Gap => format!("in a gap before {} UTC", utc(turn.time_ms)),
                    _ => format!("at commit {} ({} UTC)", turn.index, utc(turn.time_ms)),
                };
                bail!(
                    "the query turned false more than once: {}{}. Choose one commit with --index, or narrow \
                     the search with --since and --until",
                    Vec::from_iter(turns.iter().map(describe)).join(", "),
                    if turns.len() >= TURNS_MAX { ", and perhaps later" } else { "" }
                )
            }
        }
    }
}
