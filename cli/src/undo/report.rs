//! Tells the operator which commits an undo reverts, what it changes, and what stands in its way.

use anyhow::Result;
use serde::Serialize;

use super::draft::{Draft, OtherConflict};
use super::review::{CommitSummary, Review, RowCounts, TableSummary};
use super::rows::{Action, AffectedTable, LaterEffect, LaterWork, Mistake, RowChange, Table};
use super::value::{StoredValue, assignments};
use crate::output::printable;
use crate::output::progress::counted;
use crate::output::table::aligned;

/// Maximum number of examples for each table and action, and of columns in an example.
const EXAMPLES_MAX: usize = 3;
const COLUMNS_MAX: usize = 6;
/// Maximum number of conflicts that a report lists.
const CONFLICTS_MAX: usize = 100;

/// The plan of an undo, which is also a part of its output with `--json`.
#[derive(Serialize)]
pub struct UndoPlan {
    /// The commits that are reverted.
    commits: Vec<CommitSummary>,
    tables: Vec<TablePlan>,
    /// Nearby commits that have changed related tables, and are not reverted.
    neighbours: Vec<CommitSummary>,
    #[serde(flatten)]
    later_work: LaterWork,
    pub notes: Vec<String>,
    /// Names the reverted commits, as in "commit 7" or "commits 7 to 9, 12".
    #[serde(skip)]
    pub subject: String,
}

/// The numbers of rows that the undo inserts, deletes and updates in one table.
#[derive(Serialize)]
struct TablePlan {
    name: String,
    /// Whether the undo creates the table.
    create: bool,
    insert: u64,
    delete: u64,
    update: u64,
    examples: Vec<String>,
}

/// The first conflicts, and the number of all.
#[derive(Serialize, Default)]
pub struct ConflictList {
    conflicts: Vec<ListedConflict>,
    pub conflict_count: u64,
}

#[derive(Serialize)]
struct ListedConflict {
    table: String,
    row: Option<String>,
    reason: String,
}

/// Identifies a row by its key. A row of a keyless table is identified by its values.
fn row_name(table: &Table, change: &RowChange) -> String {
    match change.action {
        Action::Insert if table.is_keyless => row_values(table, &change.before),
        Action::Update | Action::Delete if table.is_keyless => row_values(table, &change.after),
        _ => assignments(table.key_names(), &change.key),
    }
}

fn row_values(table: &Table, row: &[StoredValue]) -> String {
    let names = table.columns.iter().skip(usize::from(table.has_rowid)).take(COLUMNS_MAX).map(String::as_str);
    let values = table.content(row);
    format!("{}{}", assignments(names, values), if values.len() > COLUMNS_MAX { ", ..." } else { "" })
}

fn example(table: &Table, change: &RowChange) -> String {
    match change.action {
        Action::Insert => format!("insert {}", row_values(table, &change.before)),
        Action::Delete => format!("delete {}", row_values(table, &change.after)),
        Action::Update | Action::Keep => {
            let column = |at: usize| {
                format!(
                    "{} from {} to {}",
                    table.columns[at],
                    change.after[at].shown(),
                    change.before[at].shown()
                )
            };
            let columns = Vec::from_iter(change.changed_columns().take(COLUMNS_MAX).map(column));
            let more = if change.changed_columns().count() > COLUMNS_MAX { ", ..." } else { "" };
            format!("update {}: {}{more}", row_name(table, change), columns.join(", "))
        }
    }
}

impl TablePlan {
    fn of(mistake: &Mistake, table: &AffectedTable) -> Result<TablePlan> {
        let mut examples = Vec::new();
        for action in [Action::Insert, Action::Delete, Action::Update] {
            let mut previous = 0;
            for _ in 0..EXAMPLES_MAX {
                let Some(change) = mistake.ledger.next(table.number, action, previous)? else { break };
                previous = change.id;
                examples.push(example(&table.original, &change));
            }
        }
        let [delete, update, insert, _] = table.counts;
        Ok(TablePlan {
            name: table.original.name.clone(),
            create: table.is_dropped,
            insert,
            delete,
            update,
            examples,
        })
    }
}

impl UndoPlan {
    pub fn of(review: &Review, draft: &Draft, mut notes: Vec<String>) -> Result<UndoPlan> {
        let mistake = review.mistake();
        let tables =
            mistake.changed_tables().map(|table| TablePlan::of(mistake, table)).collect::<Result<_>>()?;
        notes.extend_from_slice(&draft.notes);
        for (name, value) in &mistake.sequences {
            notes.push(format!("The AUTOINCREMENT counter of {name} is raised to at least {value}"));
        }
        let spans = review.spans.iter().map(|span| match (span.start(), span.end()) {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first} to {last}"),
        });
        let noun = if review.commits.len() == 1 { "commit" } else { "commits" };
        Ok(UndoPlan {
            commits: review.commits.clone(),
            tables,
            neighbours: review.neighbours.clone(),
            later_work: mistake.later_work.clone(),
            notes,
            subject: format!("{noun} {}", Vec::from_iter(spans).join(", ")),
        })
    }

    pub fn print(&self) {
        match &self.commits[..] {
            [commit] => println!("The mistake is commit {}, made at {} UTC.", commit.index, commit.time),
            commits => {
                println!("These {} will be reverted:", counted(commits.len() as u64, "commit"));
                print_commits(commits);
            }
        }
        println!("\nThe undo makes these changes:");
        for TablePlan { name, create, insert, delete, update, examples } in &self.tables {
            let mut deeds =
                Vec::from_iter(create.then(|| "create the table with its indexes and triggers".to_owned()));
            for (verb, count) in [("insert", insert), ("delete", delete), ("update", update)] {
                deeds.extend((*count > 0).then(|| format!("{verb} {}", counted(*count, "row"))));
            }
            println!("  {}: {}", printable(name), deeds.join(", "));
            for example in examples {
                println!("    {}", printable(example));
            }
            if insert + delete + update > examples.len() as u64 {
                println!("    ...");
            }
        }
        for note in &self.notes {
            println!("{}.", printable(note));
        }
        if !self.neighbours.is_empty() {
            println!("\nThese neighbouring commits changed related tables, and are not reverted:");
            print_commits(&self.neighbours);
            println!("If some belong to the mistake, revert them together with --index INDEX,INDEX,...");
        }
        print_later_work(&self.later_work);
        println!();
    }
}

fn print_later_work(LaterWork { later_commits, later_commit_count }: &LaterWork) {
    if later_commits.is_empty() {
        return;
    }
    println!("\nThese later commits stay, but may have been meant for the reverted rows too:");
    let lines = later_commits.iter().map(|commit| {
        let deed = match commit.effect {
            LaterEffect::ChangesAffectedRows => "changed other columns of rows that the undo updates",
            LaterEffect::ChangesMostRows => "changed most rows",
            LaterEffect::AddsColumn => "added a column",
        };
        let text = printable(&format!("{}: {deed}", commit.table));
        vec![format!("  {}", commit.index), format!("{} UTC", commit.time), text]
    });
    print!("{}", aligned(lines));
    if let more @ 1.. = later_commit_count - later_commits.len() as u64 {
        println!("  and {more} more");
    }
    println!("The undo cannot see a value that was written again, and repeats nothing for restored rows.");
}

fn print_commits(commits: &[CommitSummary]) {
    let describe = |TableSummary { name, rows }: &TableSummary| {
        let Some(RowCounts { inserted, deleted, updated }) = *rows else { return format!("{name} changed") };
        let counts = [(inserted, "inserted"), (deleted, "deleted"), (updated, "updated")];
        let counts =
            counts.iter().filter(|(count, _)| *count > 0).map(|(count, verb)| format!("{count} {verb}"));
        format!("{name}: {}", Vec::from_iter(counts).join(", "))
    };
    let line = |commit: &CommitSummary| {
        let schema = commit.changes_schema.then(|| "schema changed".to_owned());
        let changes = Vec::from_iter(schema.into_iter().chain(commit.tables.iter().map(describe)));
        vec![format!("  {}", commit.index), format!("{} UTC", commit.time), printable(&changes.join("; "))]
    };
    print!("{}", aligned(commits.iter().map(line)));
}

impl ConflictList {
    /// Collects the conflicts of the later commits, and those that `draft` has run into.
    pub fn of(mistake: &Mistake, draft: &Draft) -> Result<ConflictList> {
        let mut list = ConflictList::default();
        let has_conflict = mistake.has_conflict()?;
        for AffectedTable { number, original, obstacle, .. } in mistake.tables.iter().filter(|_| has_conflict)
        {
            if let Some(obstacle) = obstacle {
                list.add(&original.name, || None, &obstacle.text);
                continue;
            }
            mistake.ledger.each(*number, &Action::ALL, |change| {
                if let Some(obstacle) = change.conflict() {
                    list.add(&original.name, || Some(row_name(original, &change)), &obstacle.text);
                }
                Ok(())
            })?;
        }
        for OtherConflict { table, row, text } in &draft.conflicts {
            list.add(table, || row.clone(), text);
        }
        Ok(list)
    }

    fn add(&mut self, table: &str, row: impl FnOnce() -> Option<String>, reason: &str) {
        self.conflict_count += 1;
        if self.conflicts.len() < CONFLICTS_MAX {
            self.conflicts.push(ListedConflict { table: table.into(), row: row(), reason: reason.into() });
        }
    }

    pub fn print(&self) {
        println!("The undo has these conflicts:");
        for ListedConflict { table, row, reason } in &self.conflicts {
            let row = row.as_ref().map(|row| format!(" ({row})")).unwrap_or_default();
            println!("  {}", printable(&format!("{table}{row}: {reason}")));
        }
        if let more @ 1.. = self.conflict_count - self.conflicts.len() as u64 {
            println!("  and {more} more");
        }
        println!();
    }
}
