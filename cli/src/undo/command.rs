//! Defines the options of `dqlite undo`, and runs its steps.

use std::ops::RangeInclusive;

use anyhow::{Context, Result, bail};
use clap::ArgGroup;
use dqlite::Client;
use serde::Serialize;

use super::commit::{CommitOutcome, commit};
use super::draft::{Draft, DraftPurpose};
use super::history::{History, HistoryReplay};
use super::report::{ConflictList, UndoPlan};
use super::review::{LOOKBACK, Review};
use super::rows::Mistake;
use super::script;
use super::search::SearchQuery;
use crate::backup::archive::{self, RestoreTarget, is_full_disk};
use crate::backup::encryption::KeyArgument;
use crate::backup::time;
use crate::cluster::arguments::{ClusterArguments, runtime};
use crate::cluster::locks::warn_of_holders;
use crate::error::{Reword, followed_by, render};
use crate::extensions::ExtensionArguments;
use crate::files::refuse_link_as_database;
use crate::foreign_messages;
use crate::output::consent::{self, Consent};
use crate::output::progress::counted;
use crate::output::{CommandOutcome, failed, print_json, printable};
use crate::subcommand::{ClusterUse, Properties, Subcommand};

const USAGE: &str =
    "dqlite undo [OPTIONS] -s <ADDRESS,...> <DATABASE> --from-backup <LOCATION> --was-true <QUERY>
       dqlite undo [OPTIONS] -s <ADDRESS,...> <DATABASE> --from-backup <LOCATION> \
       --index <INDEX[-INDEX],...>";

const SAMPLED: &str = "The query reads many pages, so it was not run after every commit. It may have turned \
    false at other times too";

/// Reverts one mistake, such as a wrong DELETE, and keeps all other changes
///
/// The command finds the mistake in a continuous backup, shows what it would change, and asks for
/// confirmation. It then reverts the mistake in one transaction, while applications keep running. That
/// includes the effects of the mistake's triggers and foreign key actions, and tables that it has dropped.
///
/// If a later change conflicts with the undo, for example because a new row has taken the key of a deleted
/// row, the command lists the conflicts, changes nothing, and exits with status 1. It does the same if the
/// result would differ from the earlier state, or if the mistake has already been undone.
///
/// The directory named by the environment variable TMPDIR needs room for a copy of the database.
///
/// Example: dqlite undo -s 10.0.0.1:9001 shop --from-backup shop-backup --was-true "SELECT count(*) FROM
/// orders WHERE id = 17"
#[derive(clap::Args)]
#[command(override_usage = USAGE, group = ArgGroup::new("mistake").required(true))]
pub struct UndoArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Name of the database in which the mistake was made
    database: String,
    /// The continuous backup of the database, or of all databases: a directory or s3://BUCKET/PREFIX
    #[arg(long, value_name = "LOCATION")]
    from_backup: String,
    /// Revert the commit at which this SQL query turned from true to false. The query has one column, and is
    /// true if its first value would satisfy a WHERE clause. A query of a missing table counts as false
    #[arg(long, value_name = "QUERY", group = "mistake", allow_hyphen_values = true)]
    was_true: Option<String>,
    /// Revert the commits with these log indexes, as in 4711 or 4705,4711-4720
    #[arg(long, value_name = "INDEX[-INDEX],...", group = "mistake")]
    #[arg(value_delimiter = ',', value_parser = index_range)]
    index: Vec<RangeInclusive<u64>>,
    /// Search only the commits since this time, which is written as for `dqlite restore --at`. Commit times
    /// are accurate to two seconds, so the search has that margin. By default, it reads the whole backup
    #[arg(long, value_name = "TIME", conflicts_with = "index", value_parser = time::parse)]
    since: Option<u64>,
    /// Search only the commits up to this time
    #[arg(long, value_name = "TIME", conflicts_with = "index", value_parser = time::parse)]
    until: Option<u64>,
    /// Show the changes and the conflicts, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Print the undo as an SQL script, and change nothing. After a conflict, you can edit the script and
    /// run it with the SQL shell
    #[arg(long, conflicts_with_all = ["json", "dry_run"])]
    print_sql: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    encryption: KeyArgument,
    #[command(flatten)]
    extensions: ExtensionArguments,
}

fn index_range(text: &str) -> Result<RangeInclusive<u64>> {
    let (first, last) = text.split_once(['-', '\u{2013}']).unwrap_or((text, text));
    let range = first.trim().parse().ok().zip(last.trim().parse().ok());
    let (first, last) = range.context("expected an index such as 4711, or a range such as 4711-4720")?;
    if first > last {
        bail!("the lower index must come first");
    }
    Ok(first..=last)
}

/// Sorts `ranges`, and joins those that overlap.
fn without_overlaps(mut ranges: Vec<RangeInclusive<u64>>) -> Vec<RangeInclusive<u64>> {
    ranges.sort_by_key(|range| *range.start());
    ranges.dedup_by(|next, kept| {
        let overlaps = next.start() <= kept.end();
        if overlaps {
            *kept = *kept.start()..=*kept.end().max(next.end());
        }
        overlaps
    });
    ranges
}

/// An undo that has been tried on the local copy.
struct PreparedUndo<'a> {
    replay: HistoryReplay<'a>,
    review: Review,
    trial: Draft,
    plan: UndoPlan,
    /// Whether later commits have made the query of `--was-true` true again.
    is_true_again: bool,
}

/// The output with `--json`, once the mistake is known.
#[derive(Serialize)]
struct UndoOutput<'a> {
    /// `done`, `planned`, `conflicts` or `already_undone`.
    result: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    database: &'a str,
    /// The log index of the undo, if it was committed.
    index: Option<u64>,
    #[serde(flatten)]
    plan: &'a UndoPlan,
    #[serde(flatten)]
    conflicts: ConflictList,
}

impl Subcommand for UndoArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.cluster, ClusterUse::Destroys).opening_sqlite_files()
    }
}

/// Runs `dqlite undo`, and prints its result or its error.
pub fn run(arguments: &UndoArguments) -> CommandOutcome {
    arguments
        .undo()
        .unwrap_or_else(|problem| failed(arguments.consent.json, &printable(&render(&with_advice(problem)))))
}

/// Adds the remedy for errors of the local machine and the local SQLite.
fn with_advice(problem: anyhow::Error) -> anyhow::Error {
    let code = problem.chain().find_map(|link| link.downcast_ref::<rusqlite::Error>()?.sqlite_error_code());
    if is_full_disk(&problem) || code == Some(rusqlite::ErrorCode::DiskFull) {
        let advice =
            "The temporary files need room for the whole database. Set TMPDIR to use another directory";
        return followed_by(problem, advice);
    }
    if foreign_messages::is_unsupported_schema(&render(&problem)) {
        let advice = format!(
            "This program uses SQLite {}. If that is too old for the schema, run the command on a machine \
             with the application's SQLite. If an extension has what is missing, name it with --extension",
            rusqlite::version()
        );
        return followed_by(problem, &advice);
    }
    problem
}

impl UndoArguments {
    fn undo(&self) -> Result<CommandOutcome> {
        refuse_link_as_database(&self.database)?;
        self.extensions.load()?;
        let query = self.was_true.as_deref().map(|sql| SearchQuery::new(sql, self.since, self.until));
        let query = query.transpose()?;
        let archive = self.open_backup()?;
        let client = self.cluster.client()?;
        let history = History::open(&archive, &client, self.cluster.timeout())?;
        let prepared = self.prepare(&history, query)?;
        self.act(&client, &history, prepared)
    }

    /// Finds the mistake, and tries to revert it on a local copy. Prints nothing, and changes nothing.
    fn prepare<'a>(&self, history: &'a History<'a>, query: Option<SearchQuery>) -> Result<PreparedUndo<'a>> {
        let found = query.as_ref().map(|query| query.find(history)).transpose()?;
        let mut ranges = without_overlaps(self.index.clone());
        ranges.extend(found.as_ref().map(|found| found.index..=found.index));
        let mut replay = history.begin(RestoreTarget::Index(ranges[0].start().saturating_sub(LOOKBACK)))?;
        let mut review = Review::new(&ranges, &replay.mirror, history.restore_advice())?;
        replay.run(&mut review, "checking the commits")?;
        review.finish()?;
        // One digit too many must not revert all later work.
        if *ranges[ranges.len() - 1].end() > replay.mirror.index.max(history.last_index()?) {
            bail!("the range ends in the future. The last commit is {}", replay.mirror.index);
        }
        let is_true_again = query.map_or(Ok(false), |query| query.is_true_in(replay.mirror.pages()))?;
        let mut notes = Vec::new();
        if found.is_some_and(|found| found.is_sampled) {
            notes.push(SAMPLED.into());
        }
        if is_true_again {
            notes.push("The query is true again now".into());
        }
        let purpose = if self.print_sql { DraftPurpose::Script } else { DraftPurpose::Trial };
        let trial = Draft::new(review.mistake(), &replay.mirror, purpose).reword(|problem| {
            format!("the mistake cannot be reverted: {problem}. {}", review.alternative())
        })?;
        let plan = UndoPlan::of(&review, &trial, notes)?;
        Ok(PreparedUndo { replay, review, trial, plan, is_true_again })
    }

    /// Prints the plan or the script. Unless something stands in the way, asks and commits.
    fn act(&self, client: &Client, history: &History, prepared: PreparedUndo) -> Result<CommandOutcome> {
        let UndoArguments { database, consent, .. } = self;
        let PreparedUndo { mut replay, mut review, trial, mut plan, is_true_again } = prepared;
        let mistake = review.mistake();
        let is_undone = mistake.is_undone()?;
        if self.print_sql && !is_undone {
            script::print(&plan.subject, mistake, &trial, &replay.mirror)?;
            if let count @ 1.. = ConflictList::of(mistake, &trial)?.conflict_count {
                eprintln!("The script has {}. Edit it before you run it", counted(count, "conflict"));
            }
            return Ok(CommandOutcome::Good);
        }
        if !consent.json && !is_undone {
            plan.print();
        }
        if let Some(outcome) = self.report_obstacles(&plan, mistake, &trial)? {
            return Ok(outcome);
        }
        if is_true_again {
            bail!(
                "nothing was changed, because later commits have made the query true again. To revert {} \
                 anyway, use --index {}",
                plan.subject,
                review.spans[0].start()
            );
        }
        if self.dry_run || consent.json && !consent.yes {
            let text = "Nothing conflicts with the undo. Nothing was changed, because of --dry-run";
            self.report(&plan, "planned", None, text);
            return Ok(if self.dry_run { CommandOutcome::Good } else { CommandOutcome::Bad });
        }
        runtime()?.block_on(warn_of_holders(client, &[database]));
        let subject = format!("{} of {}", plan.subject, printable(database));
        if !consent::is_given(consent, &format!("Revert {subject}?")) {
            return Ok(CommandOutcome::Bad);
        }
        match commit(&history.db, &mut replay, &mut review, &trial)? {
            CommitOutcome::Committed(draft, index) => {
                let mut text = String::new();
                // Commits since the trial may have taken further rowids.
                for note in draft.notes.into_iter().filter(|note| !trial.notes.contains(note)) {
                    text += &format!("{}.\n", printable(&note));
                    plan.notes.push(note);
                }
                self.report(
                    &plan,
                    "done",
                    Some(index),
                    &format!("{text}Reverted {subject}. The undo is commit {index}"),
                );
                Ok(CommandOutcome::Good)
            }
            CommitOutcome::Obstructed(draft) => {
                Ok(self.report_obstacles(&plan, review.mistake(), &draft)?.unwrap_or(CommandOutcome::Bad))
            }
        }
    }

    /// Opens the backup of the database. `--from-backup` may also name a backup of all databases.
    fn open_backup(&self) -> Result<std::sync::Arc<archive::Archive>> {
        let UndoArguments { database, from_backup, .. } = self;
        let archives = archive::archives(from_backup, self.encryption.load()?, false)?;
        match (archives.iter().find(|(name, _)| name == database), &archives[..]) {
            (Some((_, open)), _) => open(),
            (None, [(other, _)]) => {
                bail!("{from_backup} is the backup of another database: {other}, not {database}")
            }
            (None, _) => {
                bail!("{from_backup} has no backup of {database}. `backup list` shows its databases")
            }
        }
    }

    fn report(&self, plan: &UndoPlan, result: &'static str, index: Option<u64>, text: &str) {
        if self.consent.json {
            let conflicts = ConflictList::default();
            print_json(&UndoOutput { result, error: None, database: &self.database, index, plan, conflicts });
        } else {
            println!("{text}");
        }
    }

    /// If the mistake is undone already or has conflicts, reports that, and returns the outcome.
    fn report_obstacles(
        &self,
        plan: &UndoPlan,
        mistake: &Mistake,
        draft: &Draft,
    ) -> Result<Option<CommandOutcome>> {
        let is_undone = mistake.is_undone()?;
        let conflicts = if is_undone { ConflictList::default() } else { ConflictList::of(mistake, draft)? };
        let (result, error) = match conflicts.conflict_count {
            _ if is_undone => (
                "already_undone",
                format!(
                    "later commits have already reverted {}, so nothing was changed. If the mistake has been \
                     repeated since, undo the repetition",
                    plan.subject
                ),
            ),
            0 => return Ok(None),
            count => (
                "conflicts",
                format!(
                    "nothing was changed, because of {}. To get the undo as SQL that you can edit, use \
                     --print-sql",
                    counted(count, "conflict")
                ),
            ),
        };
        if self.consent.json {
            print_json(&UndoOutput {
                result,
                error: Some(error),
                database: &self.database,
                index: None,
                plan,
                conflicts,
            });
            return Ok(Some(CommandOutcome::Bad));
        }
        if !is_undone {
            conflicts.print();
        }
        Ok(Some(failed(false, &error)))
    }
}
