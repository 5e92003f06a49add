//! Defines the options of `dqlite undo`, and runs its steps.

use std::ops::RangeInclusive;

use anyhow::{Context, Result, bail};
use clap::ArgGroup;
use serde::Serialize;

use super::commit::{CommitOutcome, commit};
use super::history::{History, HistoryReplay};
use super::report::{ConflictList, UndoPlan};
use super::revert::Draft;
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
    "dqlite undo [OPTIONS] -s <ADDRESS,...> <DATABASE> --from-backup <PLACE> --was-true <QUERY>
       dqlite undo [OPTIONS] -s <ADDRESS,...> <DATABASE> --from-backup <PLACE> --index <INDEX[-INDEX]>";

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
/// mistake has already been undone.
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
    #[arg(long, value_name = "PLACE")]
    from_backup: String,
    /// Revert the commit at which this SQL query turned from true to false. The query has one column, and is
    /// true if its first value would satisfy a WHERE clause. A query of a missing table counts as false
    #[arg(long, value_name = "QUERY", group = "mistake", allow_hyphen_values = true)]
    was_true: Option<String>,
    /// Revert the commit with this log index, or all commits in a range such as 4711-4720
    #[arg(long, value_name = "INDEX[-INDEX]", group = "mistake", value_parser = index_range)]
    index: Option<RangeInclusive<u64>>,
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
        return followed_by(problem, "If an SQLite extension has what is missing, name it with --extension");
    }
    problem
}

impl UndoArguments {
    fn undo(&self) -> Result<CommandOutcome> {
        let UndoArguments { cluster, database, consent, .. } = self;
        refuse_link_as_database(database)?;
        self.extensions.load()?;
        let query = self.was_true.as_deref().map(|sql| SearchQuery::new(sql, self.since, self.until));
        let query = query.transpose()?;
        let archive = self.open_backup()?;
        let client = cluster.client()?;
        let history = History::open(&archive, &client, cluster.timeout())?;
        let found = query.as_ref().map(|query| query.find(&history)).transpose()?;
        let range = found.as_ref().map(|found| found.index..=found.index).or(self.index.clone());
        let range = range.expect("clap demands --was-true or --index");

        let mut replay = history.begin(RestoreTarget::Index(range.start().saturating_sub(LOOKBACK)))?;
        let mut review = Review::new(range.clone(), &replay.mirror, history.restore_advice())?;
        replay.run(&mut review, "checking the commits")?;
        review.end_range(None)?;
        // One digit too many must not revert all later work.
        if *range.end() > replay.mirror.index.max(history.last_index()?) {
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
        let plan = UndoPlan::of(&review, notes)?;
        let mistake = review.mistake();
        if !consent.json && !self.print_sql && !mistake.is_undone()? {
            plan.print();
        }

        // With --yes, the attempt under the write lock finds the same conflicts as a trial.
        let commits_at_once = consent.yes && !self.dry_run && !self.print_sql && !is_true_again;
        if !commits_at_once || mistake.has_conflict()? || mistake.is_undone()? {
            let draft = Draft::new(mistake, &replay.mirror).reword(|problem| {
                format!("the mistake cannot be reverted: {problem}. {}", review.alternative())
            })?;
            if self.print_sql && !mistake.is_undone()? {
                script::print(&plan.subject(), mistake, &draft, &replay.mirror)?;
                if let count @ 1.. = ConflictList::of(mistake, &draft)?.conflict_count {
                    eprintln!("The script has {}. Edit it before you run it", counted(count, "conflict"));
                }
                return Ok(CommandOutcome::Good);
            }
            if let Some(outcome) = self.report_obstacles(&plan, mistake, &draft)? {
                return Ok(outcome);
            }
        }
        if is_true_again {
            bail!(
                "nothing was changed, because later commits have made the query true again. To revert {} \
                 anyway, use --index {}",
                plan.subject(),
                range.start()
            );
        }
        if self.dry_run || consent.json && !consent.yes {
            self.report(
                &plan,
                "planned",
                None,
                "Nothing conflicts with the undo. Nothing was changed, because of --dry-run",
            );
            return Ok(if self.dry_run { CommandOutcome::Good } else { CommandOutcome::Bad });
        }
        runtime()?.block_on(warn_of_holders(&client, &[database]));
        self.ask_and_commit(&plan, &history, &mut replay, &mut review)
    }

    fn ask_and_commit(
        &self,
        plan: &UndoPlan,
        history: &History,
        replay: &mut HistoryReplay,
        review: &mut Review,
    ) -> Result<CommandOutcome> {
        let UndoArguments { database, consent, .. } = self;
        if !consent::is_given(consent, &format!("Revert {} of {}?", plan.subject(), printable(database))) {
            return Ok(CommandOutcome::Bad);
        }
        match commit(&history.db, replay, review)? {
            CommitOutcome::Committed(index) => {
                let text = format!(
                    "Reverted {} of {}. The undo is commit {index}",
                    plan.subject(),
                    printable(database)
                );
                self.report(plan, "done", Some(index), &text);
                Ok(CommandOutcome::Good)
            }
            CommitOutcome::Obstructed(draft) => {
                Ok(self.report_obstacles(plan, review.mistake(), &draft)?.unwrap_or(CommandOutcome::Bad))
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
                    plan.subject()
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
