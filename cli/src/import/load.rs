//! Implements `dqlite load`, which adds the tables and rows of an SQLite file to a database of a running
//! cluster.
//!
//! Other clients keep using the database during a load. One large transaction would block their writes for a
//! long time, so the load uses many short transactions. It is therefore not atomic, and must be safe to run
//! again after an interruption.
//!
//! If the database is empty, the command first tries to upload the file's raw pages, which [`super::pages`]
//! implements. In all other cases it sends SQL statements, as described here.
//!
//! # Steps
//!
//! 1. One transaction creates the missing tables with their indexes. It also creates the table `dqlite_load`,
//!    which records for each table how many of the file's rows have been processed.
//! 2. The rows are inserted in batches. Each batch is one transaction, which also advances the count in
//!    `dqlite_load`. The size of the batches adapts, so that each batch blocks other writers for about 50 ms.
//! 3. The command reads the rows back and compares them with the file. It also checks the foreign keys, which
//!    are not enforced in step 2 because a row may refer to a row that is loaded later.
//! 4. A last transaction creates the new views and triggers, and drops `dqlite_load`. The triggers come last
//!    so that they do not fire for the loaded rows.
//!
//! # Running a load again
//!
//! If a load was interrupted, the next run finds `dqlite_load`, and resumes after the last committed batch.
//!
//! A finished load has dropped `dqlite_load`, so a second run can recognise the first run only by its rows.
//! Before a load changes anything, it therefore searches the existing tables for rows that equal rows of the
//! file. By default, it then acts as follows:
//!
//! * If no row of the file is present, the load adds all rows.
//! * If all rows are present, the load adds nothing.
//! * If only some rows are present, the load refuses to start. Those rows may come from loading an older
//!   version of the file, and should then be skipped. Or they may be equal by chance, and should then be
//!   added. The user decides by running the command again with `--conflicts skip` to skip them, or with
//!   `--duplicates` to add them.

use std::borrow::Cow;
use std::cell::Cell;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use clap::ValueEnum;
use dqlite::tooling::page_copy::PAGE_SIZE;
use dqlite::tooling::rights::Right;
use dqlite::{Client, Database, Error, Transaction, params};
use rusqlite::ffi;

use super::ddl::{self, about, begin};
use super::existing_tables::{self, RowIds};
use super::full_text::{self, LoadEffects};
use super::load_report::{self, LoadOutput};
use super::pages::{ImportOptions, PageImport, PageImportOutcome, with_reason};
use super::plan::{self, LoadPlan, TableProgress};
use super::rows::{InsertBatch, Inserter};
use super::schema::{MISSING_PARENTS, VirtualRows, all, key};
use super::source::{SourceFile, SourceTable, SourceTableKind, unreadable};
use super::{compare, exact_reads};
use crate::cluster::arguments::{ClusterArguments, explained, runtime};
use crate::error::{Reword, render};
use crate::extensions::ExtensionArguments;
use crate::failure::SqlWorkError;
use crate::files::refuse_link_as_database;
use crate::interruption::Leftover;
use crate::output::progress::{ProgressLine, counted};
use crate::output::{CommandOutcome, failed, print_json};
use crate::subcommand::{ClusterUse, Properties, Subcommand};

/// Maximum number of attempts for one transaction. Each attempt may have to wait for a new leader.
const ATTEMPTS_MAX: u32 = 5;
/// Target for the time that a transaction spends inserting rows, during which other writers wait for the
/// write lock.
///
/// The target excludes the fixed cost of network round trips and disk syncs, which a smaller batch would not
/// reduce. That cost is estimated as the duration of the shortest transaction so far.
const LOCK_HOLD_TARGET: Duration = Duration::from_millis(50);
/// The lowest rate, in bytes per second, at which a statement is expected to work through a database.
const SCAN_RATE_MIN: u64 = 1 << 20;
/// Minimum and maximum size of a batch of rows, in bytes. The last row of a batch may exceed the size.
const BATCH_SIZES: (usize, usize) = (32 << 10, 4 << 20);

/// Adds the tables and rows of a SQLite file to a database in the cluster
///
/// The command creates the tables that the database lacks. Existing tables keep their rows, and receive the
/// file's rows in addition. An existing table must have every column that the same table has in the file. To
/// replace the whole content of a database instead, use `dqlite restore`.
///
/// A load is not atomic in general. The command commits the rows in many short transactions, so that
/// applications can keep writing to the database without long waits. Those applications see the new rows
/// appear gradually.
///
/// A load into an empty database is atomic: the command copies the file page by page, and the database
/// appears empty until it is an exact copy of the file. Copying pages is not possible if the leader runs C
/// dqlite, or if your TLS certificate lacks the access right named write-pages. The command then inserts the
/// rows in many transactions, so the load is not atomic. The same happens with `--sql`, and in a few rare
/// cases, such as a file whose text encoding differs from the database's.
///
/// After inserting the rows, the command reads the schema and the rows back, and compares them with the file.
/// It exits with status 1 if they differ. A difference can also mean that, during the load, another client
/// changed a loaded row or a table that the load created.
///
/// If loaded rows violate a foreign key, the command reports the violation and exits with status 1. In two
/// cases the violation was already in the source file, so the exit status is 0: if you loaded the file into
/// an empty database, or if the database already had all of the file's rows and no other tables.
///
/// If a load is interrupted, run the same command again, and the load resumes where it stopped. The command
/// records its progress in a table named dqlite_load in the destination database. To abandon an interrupted
/// load, drop that table.
///
/// If the database already contains all rows of the file, a load adds nothing. If the database contains only
/// some of the rows, the command stops before changing anything, and asks you to choose how to treat those
/// rows with --conflicts or --duplicates.
///
/// The command reports for each table how many rows it has added, how many were equal to an existing row, and
/// how many differed from an existing row. It also names the triggers that the new rows can fire. To revert a
/// wrong DELETE or UPDATE, use `dqlite undo` and not a load.
///
/// Example: dqlite load -s 10.0.0.1:9001 shop orders.db
#[derive(clap::Args)]
pub struct LoadArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Name of the database that receives the rows. The database is created if it does not exist
    database: String,
    /// SQLite database file to read the tables and rows from, for example a file written by `dqlite backup`
    file: PathBuf,
    /// Action to take when a row of the file equals an existing row or violates a constraint, for example
    /// because its primary key is already in use. The command can stop the load, skip the file's row, or
    /// replace the existing row
    #[arg(long, value_name = "REACTION", default_value = "stop")]
    conflicts: Conflicts,
    /// Insert a row of the file even if the table already has an identical row. With this option, loading the
    /// same file twice inserts its rows twice
    #[arg(long)]
    duplicates: bool,
    #[command(flatten)]
    import_options: ImportOptions,
    #[command(flatten)]
    extensions: ExtensionArguments,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// Reaction to a row that violates a constraint.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Conflicts {
    /// Stop the load. Rows that were already committed stay in the database
    Stop,
    /// Skip the file's row, and keep the existing row
    Skip,
    /// Replace the existing row with the file's row
    Replace,
}

impl Subcommand for LoadArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.cluster, ClusterUse::Destroys).opening_sqlite_files().unused_if(
            self.import_options.sql,
            &["piece-pages"],
            "--sql copies no pages",
        )
    }
}

/// Runs `dqlite load`, and prints its result or its error.
pub fn run(arguments: &LoadArguments) -> CommandOutcome {
    let LoadArguments { cluster, database, file, import_options, extensions, .. } = arguments;
    let LoadArguments { conflicts, duplicates, json, .. } = *arguments;
    let prepared = refuse_link_as_database(database).and_then(|()| extensions.load());
    let loaded = prepared.and_then(|()| SourceFile::open(file, !json)).and_then(|source| {
        let client = cluster.builder()?.setup("PRAGMA foreign_keys = OFF").build();
        let load = Load {
            db: client.database(database),
            timeout: cluster.timeout(),
            source,
            conflicts,
            duplicates,
            shows_progress: !json,
        };
        let loaded = runtime()?.block_on(load.run(&client, file, import_options));
        Ok(loaded.map_err(|failure| failure.needing(Right::ReadWrite))?)
    });
    match loaded {
        Ok(loaded) if json => print_json(&loaded),
        Ok(loaded) => loaded.print(),
        Err(problem) => return failed(json, &render(&problem)),
    }
    CommandOutcome::Good
}

/// One run of `dqlite load`: the destination, the opened file, and the user's options.
struct Load {
    db: Database,
    timeout: Duration,
    source: SourceFile,
    conflicts: Conflicts,
    duplicates: bool,
    shows_progress: bool,
}

/// Measurements for the progress line and the batch size, which are kept from one table to the next.
struct LoadPace {
    progress: ProgressLine,
    /// Total size in bytes of the rows that were sent so far.
    sent: u64,
    /// Duration of the shortest transaction so far, which estimates the fixed cost of a transaction.
    shortest: Duration,
}

/// How the rows of the file are inserted into one table.
struct TableLoader<'a> {
    table: &'a SourceTable,
    inserter: Inserter,
    row_ids: RowIds,
    /// Whether CHECK constraints are turned off. This is so only for a table that the load has created: such
    /// a table is a copy of the file's table, and must accept all of its rows. An existing table enforces its
    /// constraints.
    ignores_checks: bool,
    /// Set when any row has received another row id than it has in the file.
    is_renumbered: Cell<bool>,
}

/// Result of comparing the database with the file, after all rows are loaded.
#[derive(Default)]
struct Compared {
    differences: Vec<String>,
    /// For each table, the number of the file's rows that are missing because `--conflicts skip` left them
    /// out.
    conflicts: Vec<(String, u64)>,
    notes: Vec<String>,
}

impl Load {
    /// Uploads the pages of the file if that is possible, and otherwise adds its content through SQL.
    async fn run(
        &self,
        client: &Client,
        path: &Path,
        import_options: &ImportOptions,
    ) -> Result<LoadOutput, SqlWorkError> {
        let source = &self.source;
        let file = path.display().to_string();
        if plan::names(&source.objects).contains(plan::TABLE) {
            return Err(anyhow!(
                "{file} was copied from a database during an unfinished load, and contains the progress \
                 table dqlite_load. To import this file, use restore"
            )
            .into());
        }
        let loaded = LoadOutput { database: self.db.name().into(), file, ..LoadOutput::default() };
        let copy = PageImport { client, db: &self.db, source, path, import_options, replaces: false };
        let copied = copy.run(&mut self.progress("loading")).await?;
        let reason = match copied {
            PageImportOutcome::Done { was_there: true, .. } if self.duplicates => {
                "--duplicates is given".into()
            }
            PageImportOutcome::Done { was_there, notes } => {
                return Ok(self.summary(LoadOutput { notes, ..loaded }, was_there));
            }
            PageImportOutcome::NeedsSql(reason) => reason,
        };
        source.check_for_sql(&reason)?;
        self.add_through_sql(loaded).await.map_err(|failure| with_reason(failure, &reason))
    }

    fn progress(&self, verb: &str) -> ProgressLine {
        ProgressLine::new(&format!("{verb} {}", self.db.name()), self.shows_progress)
    }

    /// Fills in the counts and notes of the result, for a database that has the pages of the file.
    /// `was_there` says that the database had these pages before this run, so that all rows count as skipped.
    fn summary(&self, mut loaded: LoadOutput, was_there: bool) -> LoadOutput {
        let _progress = ProgressLine::if_slow("counting the rows and checking the foreign keys");
        for table in self.source.user_tables() {
            loaded.tables += 1;
            if matches!(table.kind, SourceTableKind::Ordinary | SourceTableKind::Virtual(VirtualRows::Own)) {
                let rows = self.source.count_rows(table);
                loaded.note_rows(&table.name, rows);
                loaded.note_equal(&table.name, if was_there { rows } else { 0 });
            }
        }
        if let Err(error) = missing_parents(self.source.missing_parents()) {
            loaded.notes.push(format!("As in the file: {}", render(&error)));
        }
        loaded
    }

    /// Checks that the file can be loaded, and then runs the four steps in the module documentation.
    async fn add_through_sql(&self, mut loaded: LoadOutput) -> Result<LoadOutput, SqlWorkError> {
        let source = &self.source;
        let identity = source.identity()?;
        self.read(async |reader| self.check_nulls(reader).await).await?;
        if self.conflicts == Conflicts::Stop && !self.duplicates {
            self.read(async |reader| self.check_overlap(reader).await).await?;
        }
        let left = Leftover::new(format!(
            "{} may have a part of the file, and the table dqlite_load with the progress: a repeated load \
             continues there. To give up, drop that table. The loaded tables and rows then stay",
            self.db.name()
        ));
        let with_leftover =
            |failure: SqlWorkError| SqlWorkError::Other(left.after(failure.needing(Right::ReadWrite)));
        let plan = retry(async |_| self.prepare(&identity).await).await.map_err(|failure| {
            if matches!(failure, SqlWorkError::Client(Error::Unknown(_))) {
                with_leftover(failure)
            } else {
                failure
            }
        })?;
        let steps = async {
            for table in source.user_tables() {
                loaded.tables += 1;
                if matches!(
                    table.kind,
                    SourceTableKind::Ordinary | SourceTableKind::Virtual(VirtualRows::Own)
                ) {
                    loaded.note_rows(&table.name, source.fingerprint(table)?.rows);
                }
            }
            let mut pace = LoadPace { progress: self.progress("loading"), sent: 0, shortest: Duration::MAX };
            for table in &source.tables {
                if let Some(step) = plan.step(table) {
                    let route = self.table_loader(table, step).await?;
                    self.add_rows(&plan, &route, step, &mut pace, &mut loaded).await?;
                    if route.is_renumbered.get() && source.tables.iter().any(SourceTable::is_virtual) {
                        let text = "have other row ids than in the file: check what refers to them";
                        loaded.notes.push(format!("Loaded rows of {} {text}", table.name));
                    }
                }
            }
            drop(pace);
            // The load creates its own triggers only in its last transaction.
            let objects = self.read(async |reader| Ok(exact_reads::objects(reader).await?)).await?;
            loaded.note_triggers(&objects);
            let _progress = self.progress("comparing");
            // The checks run before `finish` drops `dqlite_load`, so that a load that is interrupted here can
            // resume.
            let compared = self.read(async |reader| self.compare(reader, &plan).await).await?;
            let is_copy = self.read(async |reader| self.is_copy(reader, &plan).await).await?;
            let checked = self.check_references(&plan).await;
            let stale = retry(async |may_be_done| self.finish(&plan, may_be_done).await).await?;
            Ok::<_, SqlWorkError>((compared, is_copy, checked, stale))
        };
        let (compared, is_copy, checked, stale) = steps.await.map_err(with_leftover)?;
        drop(left);
        if !compared.differences.is_empty() {
            let differences = compare::listed(&compared.differences);
            let text = "A trigger, a constraint or another client has changed rows. A repeated load \
                        would add the changed rows again";
            return Err(anyhow!(
                "the load has ended, but the database differs from the file: {differences}. {text}"
            )
            .into());
        }
        if !stale.is_empty() {
            return Err(anyhow!("the rows were loaded, but {}", compare::listed(&stale)).into());
        }
        for (table, rows) in compared.conflicts {
            loaded.note_different(&table, rows, false);
        }
        loaded.notes.extend(compared.notes);
        match checked {
            Err(SqlWorkError::Other(error)) if is_copy => {
                loaded.notes.push(format!("As in the file: {}", render(&error)))
            }
            checked => checked.reword(|failure| format!("the rows were loaded, but {failure}"))?,
        }
        Ok(loaded)
    }

    /// Returns whether the database is nothing but a copy of the file. That is so if the database was empty,
    /// or if it has no other tables than the file and the load has added no row.
    ///
    /// Foreign key violations in such a database come from the file itself, so they are reported as a note
    /// and not as an error.
    async fn is_copy(&self, reader: &mut Transaction, plan: &LoadPlan) -> Result<bool, SqlWorkError> {
        let known = plan::names(&self.source.objects);
        let is_known =
            |name: &String| name == plan::TABLE || name.starts_with("sqlite_") || known.contains(name);
        Ok(plan.was_empty
            || LoadPlan::filled(reader).await?.is_empty()
                && plan::names(&exact_reads::objects(reader).await?).iter().all(is_known))
    }

    /// Fails if the file has NULL in a column where an existing table cannot store NULL.
    async fn check_nulls(&self, reader: &mut Transaction) -> Result<(), SqlWorkError> {
        let names = plan::names(&exact_reads::objects(reader).await?);
        let tables = self.source.tables.iter().filter(|table| table.kind == SourceTableKind::Ordinary);
        for table in tables.filter(|table| names.contains(&key(&table.name))) {
            existing_tables::check_nulls(reader, &self.source, table, self.conflicts == Conflicts::Skip)
                .await?;
        }
        Ok(())
    }

    /// Runs `work` in a read transaction, which blocks no writer, and retries as [`retry`] does.
    async fn read<T>(
        &self,
        work: impl AsyncFn(&mut Transaction) -> Result<T, SqlWorkError>,
    ) -> Result<T, SqlWorkError> {
        let attempt = async |_| {
            let mut reader = self.db.begin_read().await.map_err(explained)?;
            let result = work(&mut reader).await;
            reader.rollback().await;
            result
        };
        retry(attempt).await
    }

    /// Refuses to start a load if the database has some rows of the file, but not all of them. A load that
    /// resumes is not checked.
    ///
    /// The equal rows may come from loading an earlier state of the file, and should then be skipped. Or they
    /// may be equal by chance, and should then be added. Only the user knows which, and must say so with
    /// `--conflicts` or `--duplicates`.
    async fn check_overlap(&self, reader: &mut Transaction) -> Result<(), SqlWorkError> {
        let existing = plan::names(&exact_reads::objects(reader).await?);
        if existing.contains(plan::TABLE) {
            return Ok(());
        }
        let mut is_complete = self.source.user_tables().all(|table| existing.contains(&key(&table.name)));
        let mut overlaps = Vec::new();
        for table in plan::extended(reader, &self.source, &existing).await? {
            let presence = compare::presence(reader, &self.source, table).await?;
            let equal = count(&presence, true);
            let all = presence.len() as u64;
            is_complete &= equal == all;
            if equal > 0 {
                overlaps.push(format!("{} has {equal} of the file's {}", table.name, counted(all, "row")));
            }
        }
        if is_complete || overlaps.is_empty() {
            return Ok(());
        }
        Err(SqlWorkError::Other(anyhow!(
            "nothing was loaded, because rows are there already: {}. To add only the others, run the command \
             again with --conflicts skip or replace. To add all, use --duplicates",
            compare::listed(&overlaps)
        )))
    }

    /// Starts or resumes a load, in one transaction. A new load creates the missing tables and `dqlite_load`.
    /// A resumed load reads its plan from `dqlite_load`.
    async fn prepare(&self, identity: &str) -> Result<LoadPlan, SqlWorkError> {
        let mut transaction = begin(&self.db).await?;
        let existing = plan::names(&exact_reads::objects(&mut transaction).await?);
        if existing.contains(plan::TABLE) {
            let mut plan = LoadPlan::read(&mut transaction, identity).await?;
            plan.replace_dropped(&mut transaction, &self.source, &existing).await?;
            transaction.commit().await?;
            return Ok(plan);
        }
        let plan = LoadPlan::create(&mut transaction, &self.source, identity, self.duplicates).await?;
        transaction.commit().await?;
        Ok(plan)
    }

    /// Chooses the INSERT statement and the treatment of row ids and CHECK constraints for one table.
    async fn table_loader<'a>(
        &self,
        table: &'a SourceTable,
        step: TableProgress,
    ) -> Result<TableLoader<'a>, SqlWorkError> {
        let find = async |reader: &mut Transaction| existing_tables::row_ids(reader, table).await;
        let row_ids = if step.is_new { RowIds::Key } else { self.read(find).await? };
        let inserter = match row_ids {
            RowIds::Kept | RowIds::Key if self.conflicts == Conflicts::Skip && !step.is_new => {
                Inserter::of_free_row_ids(table)
            }
            _ => Inserter::new(self.verb(table).await?, table, row_ids != RowIds::Omitted),
        };
        let ignores_checks = step.is_new && key(&table.sql).contains("check");
        Ok(TableLoader { table, inserter, row_ids, ignores_checks, is_renumbered: Cell::new(false) })
    }

    /// Returns `INSERT` with the conflict clause that implements `--conflicts` for this table.
    async fn verb(&self, table: &SourceTable) -> Result<&'static str, SqlWorkError> {
        let replaces =
            async |reader: &mut Transaction| existing_tables::replaces_on_conflict(reader, table).await;
        Ok(match self.conflicts {
            // OR ABORT keeps a table's ON CONFLICT REPLACE from deleting existing rows. But OR ABORT also
            // overrides the conflict clauses inside triggers, so it is used only for such tables.
            Conflicts::Stop if self.read(replaces).await? => "INSERT OR ABORT",
            Conflicts::Stop => "INSERT",
            Conflicts::Skip => "INSERT OR IGNORE",
            Conflicts::Replace => "INSERT OR REPLACE",
        })
    }

    /// Inserts the rows of a table that earlier runs have not finished, one batch in each transaction.
    /// Enters the numbers of equal and of replaced rows into `loaded`.
    async fn add_rows(
        &self,
        plan: &LoadPlan,
        route: &TableLoader<'_>,
        step: TableProgress,
        pace: &mut LoadPace,
        loaded: &mut LoadOutput,
    ) -> Result<(), SqlWorkError> {
        let TableLoader { table, inserter, row_ids, .. } = route;
        let mut presence = Vec::new();
        if !step.is_new && !plan.duplicates && !self.duplicates {
            let find = async |reader: &mut Transaction| compare::presence(reader, &self.source, table).await;
            presence = self.read(find).await?;
        }
        loaded.note_equal(&table.name, count(presence.get(step.rows as usize..).unwrap_or_default(), true));
        if !step.is_new && self.conflicts == Conflicts::Replace {
            let find =
                async |reader: &mut Transaction| load_report::taken_keys(reader, &self.source, table).await;
            let taken = self.read(find).await?.into_iter().enumerate().skip(step.rows as usize);
            let replaced = taken.filter(|(row, is_taken)| *is_taken && presence.get(*row) != Some(&true));
            loaded.note_different(&table.name, replaced.count() as u64, true);
        }
        let mut statement = self.source.rows(table, *row_ids != RowIds::Omitted, step.rows)?;
        let mut rows = statement.query([]).map_err(unreadable)?;
        let mut next = step.rows;
        let mut size = BATCH_SIZES.0;
        loop {
            let done = next;
            let is_wanted = || {
                next += 1;
                presence.get(next as usize - 1) != Some(&true)
            };
            let batch =
                InsertBatch::read(&mut rows, inserter.columns, size, is_wanted).map_err(unreadable)?;
            if batch.count == 0 {
                return Ok(());
            }
            let rows = done as i64..next as i64;
            let insert = async |may_be_done| self.insert(plan, route, &batch, &rows, may_be_done).await;
            if let Some(held) = retry(insert).await? {
                pace.shortest = pace.shortest.min(held);
                size = next_size(batch.size, held - pace.shortest);
            }
            pace.sent += batch.size as u64;
            pace.progress.update(pace.sent, self.source.size);
        }
    }

    /// Inserts one batch, and advances the table's count in `dqlite_load` in the same transaction.
    ///
    /// `rows` is the range of positions in the file that the batch covers, including skipped rows.
    /// `may_be_done` says that an earlier attempt for this batch has an unknown outcome. Returns how long the
    /// write lock was held, or `None` if the earlier attempt turns out to be committed.
    async fn insert(
        &self,
        plan: &LoadPlan,
        route: &TableLoader<'_>,
        batch: &InsertBatch,
        rows: &Range<i64>,
        may_be_done: bool,
    ) -> Result<Option<Duration>, SqlWorkError> {
        let mut transaction = begin(&self.db).await?;
        let begun = Instant::now();
        let name = &route.table.name;
        let sql = "UPDATE dqlite_load SET rows = ? WHERE file = ? AND name = ? AND rows = ?";
        let noted = transaction.execute(sql, params![rows.end, plan.file, name, rows.start]).await?;
        if noted.rows_affected == 0 {
            let sql = "SELECT rows FROM dqlite_load WHERE file = ? AND name = ?";
            let done: Vec<i64> = transaction.query_as(sql, params![plan.file, name]).await?;
            transaction.rollback().await;
            if may_be_done && done == [rows.end] {
                return Ok(None);
            }
            return Err(SqlWorkError::Other(anyhow!(
                "another command is loading the same file into this database at the moment"
            )));
        }
        if let Err(error) = route.insert(&mut transaction, batch).await {
            transaction.rollback().await;
            return Err(match error {
                SqlWorkError::Client(Error::Sql(refusal)) => SqlWorkError::Other(anyhow!(
                    "{name}, between rows {} and {} of the file: {}. Earlier rows were loaded. {}",
                    rows.start + 1,
                    rows.end,
                    refusal.message,
                    remedy(refusal.code)
                )),
                failure => failure,
            });
        }
        transaction.commit().await?;
        Ok(Some(begun.elapsed()))
    }

    /// Compares the loaded rows with the file. Also collects notes about the parts of the file that were not
    /// copied, such as the indexes and triggers of tables that existed before.
    async fn compare(&self, reader: &mut Transaction, plan: &LoadPlan) -> Result<Compared, SqlWorkError> {
        let source = &self.source;
        let mut compared = Compared::default();
        for table in &source.tables {
            match plan.step(table) {
                None => {}
                // This full-text index only shows the rows of its content table, which is compared
                // separately.
                Some(_)
                    if table.kind == SourceTableKind::Virtual(VirtualRows::Indexed) && !plan.was_empty => {}
                Some(TableProgress { is_new: true, .. }) => {
                    let difference = compare::rows(reader, source, table).await;
                    compared
                        .differences
                        .extend(difference.map_err(|error| about("table", &table.name, error))?);
                }
                Some(_) => match count(&compare::presence(reader, source, table).await?, false) {
                    0 => {}
                    missing if self.conflicts == Conflicts::Skip => {
                        compared.conflicts.push((table.name.clone(), missing));
                        compared.notes.extend(self.wrong_parent_note(reader, table).await?);
                    }
                    missing => {
                        compared.differences.push(format!("{} lacks {}", table.name, counted(missing, "row")))
                    }
                },
            }
        }
        let found = exact_reads::objects(reader).await?;
        let method = plan.method(source);
        let existing = plan::names(&found);
        let kept = method.objects(source).filter(|object| !plan.is_new(&object.table, &existing));
        let kept = compare::schema(kept, &found);
        compared.notes.extend(compare::properties(reader, source).await?);
        compared.notes.extend(method.note(source));
        let note =
            |difference| format!("Existing tables and views stay as they are defined, so {difference}");
        compared.notes.extend(kept.into_iter().map(note));
        if !plan.was_empty {
            let note = |difference| format!("The database was not empty, so its {difference}");
            let differences = compare::header(reader, source).await?;
            if source.header != [0, 0] {
                compared.notes.extend(differences.into_iter().map(note));
            }
        }
        Ok(compared)
    }

    /// Returns a warning if the load has sent rows to tables that have a foreign key to `parent`. The caller
    /// has found that `--conflicts skip` left out rows of `parent`.
    ///
    /// A row of `parent` may have been skipped because an unrelated row has the same key. The loaded child
    /// rows then refer to that unrelated row, and no foreign key check notices.
    async fn wrong_parent_note(
        &self,
        reader: &mut Transaction,
        parent: &SourceTable,
    ) -> Result<Option<String>, SqlWorkError> {
        let sql = "SELECT DISTINCT child.name FROM sqlite_master AS child, \
                   pragma_foreign_key_list(child.name) \
                   WHERE child.type = 'table' AND \"table\" = ? COLLATE NOCASE";
        let mut children: Vec<String> =
            all(&self.source.db, sql, [&parent.name], |row| row.get(0)).map_err(unreadable)?;
        let filled = LoadPlan::filled(reader).await?;
        children.retain(|child| filled.contains(&key(child)));
        let parent = &parent.name;
        Ok((!children.is_empty()).then(|| {
            format!(
                "Rows of {parent} were skipped because of a conflict. If a newer row has taken the key of \
                 one, loaded rows of {} now refer to that row: check them",
                children.join(", ")
            )
        }))
    }

    /// Returns a handle for statements that work through whole tables. Such a statement sends nothing until
    /// it ends, so its timeout grows with the database. A change of the leader still ends the wait early.
    async fn for_scans(&self) -> Result<Database, SqlWorkError> {
        let pages: u64 = self.db.query_one("PRAGMA page_count", params![]).await?;
        let extra = Duration::from_secs(pages.saturating_mul(PAGE_SIZE as u64) / SCAN_RATE_MIN);
        Ok(self.db.with_timeout(self.timeout.saturating_add(extra)))
    }

    /// Checks the foreign keys of all tables that the load inserts into. This comes after the last batch,
    /// because a row may refer to a row that is loaded later.
    async fn check_references(&self, plan: &LoadPlan) -> Result<(), SqlWorkError> {
        let db = self.for_scans().await?;
        let mut missing = Vec::new();
        for SourceTable { name, .. } in self.source.tables.iter().filter(|table| plan.step(table).is_some()) {
            let found: Result<Vec<(String, i64)>, _> = db.query_as(MISSING_PARENTS, params![name]).await;
            let found = found
                .map_err(explained)
                .with_context(|| format!("the foreign keys of {name} cannot be checked"))?;
            missing.extend(found.into_iter().map(|(parent, rows)| (name.as_str(), parent, rows)));
        }
        Ok(missing_parents(missing)?)
    }

    /// Runs the last transaction of the load. Returns a message for each full-text index that cannot be
    /// rebuilt.
    ///
    /// The transaction drops `dqlite_load`, creates the remaining virtual tables, views and triggers, and
    /// fills SQLite's internal tables. Then it compares the schema with the file, and rebuilds stale
    /// full-text indexes. `may_be_done` says that an earlier attempt has an unknown outcome. If `dqlite_load`
    /// is gone, that attempt was committed.
    async fn finish(&self, plan: &LoadPlan, may_be_done: bool) -> Result<Vec<String>, SqlWorkError> {
        let source = &self.source;
        let method = plan.method(&self.source);
        let mut transaction = begin(&self.for_scans().await?).await?;
        let existing = plan::names(&exact_reads::objects(&mut transaction).await?);
        if may_be_done && !existing.contains(plan::TABLE) {
            transaction.rollback().await;
            return Ok(Vec::new());
        }
        let filled = LoadPlan::filled(&mut transaction).await?;
        transaction.execute("DROP TABLE dqlite_load", params![]).await?;
        let is_new = |name: &str| plan.is_new(name, &existing);
        let remaining =
            source.objects.iter().filter(|object| object.kind != "index" && is_new(&object.table));
        ddl::create_objects(&mut transaction, remaining, method).await?;
        ddl::fill_internal_tables(&mut transaction, source, is_new).await?;
        let found = exact_reads::objects(&mut transaction).await?;
        let mut differences =
            compare::schema(method.objects(source).filter(|object| is_new(&object.table)), &found);
        if plan.was_empty {
            ddl::set_header(&mut transaction, source).await?;
            differences.extend(compare::header(&mut transaction, source).await?);
        }
        if !differences.is_empty() {
            let differences = compare::listed(&differences);
            return Err(anyhow!(
                "the load cannot end, because the schema differs from the file: {differences}"
            )
            .into());
        }
        let shares_tables = source.user_tables().any(|table| !is_new(&table.name));
        let changes = LoadEffects { is_new: &is_new, filled: &filled, shares_tables };
        let stale = full_text::rebuild(&mut transaction, &found, &changes).await?;
        transaction.commit().await?;
        Ok(stale)
    }
}

impl TableLoader<'_> {
    async fn insert(&self, transaction: &mut Transaction, batch: &InsertBatch) -> Result<(), SqlWorkError> {
        let batch = match self.row_ids {
            RowIds::KeptIfFree => batch.fitted(transaction, self.table).await?,
            _ => Cow::Borrowed(batch),
        };
        if matches!(batch, Cow::Owned(_)) {
            self.is_renumbered.set(true);
        }
        if !self.ignores_checks {
            return self.inserter.insert(transaction, &batch).await;
        }
        transaction.execute_batch("PRAGMA ignore_check_constraints = ON").await?;
        let inserted = self.inserter.insert(transaction, &batch).await;
        let restored = transaction.execute_batch("PRAGMA ignore_check_constraints = OFF").await;
        inserted.and(restored.map_err(SqlWorkError::from))
    }
}

/// Turns foreign key violations into an error. Each element of `missing` has a child table, its parent table,
/// and the number of child rows whose parent row is missing.
fn missing_parents(missing: Vec<(&str, String, i64)>) -> Result<()> {
    let tell = |(name, parent, rows)| format!("{rows} rows of {name} refer to missing rows of {parent}");
    let told = missing.into_iter().map(tell).collect::<Vec<_>>().join(", ");
    if told.is_empty() { Ok(()) } else { Err(anyhow!("{told}. To list them: PRAGMA foreign_key_check")) }
}

/// Returns advice for the user after SQLite has refused a batch with this extended result code.
fn remedy(code: i32) -> &'static str {
    match code {
        ffi::SQLITE_CONSTRAINT_CHECK | ffi::SQLITE_CONSTRAINT_NOTNULL => {
            "To leave such rows out, run the command again with --conflicts skip. To keep them, load the \
             file into a new database"
        }
        ffi::SQLITE_CONSTRAINT
        | ffi::SQLITE_CONSTRAINT_PRIMARYKEY
        | ffi::SQLITE_CONSTRAINT_UNIQUE
        | ffi::SQLITE_CONSTRAINT_ROWID
        | ffi::SQLITE_CONSTRAINT_VTAB => "Run the command again with --conflicts skip or replace",
        _ => "Remove the cause and run the command again to continue, or load the file into a new database",
    }
}

fn count(presence: &[bool], wanted: bool) -> u64 {
    presence.iter().filter(|is_present| **is_present == wanted).count() as u64
}

/// Runs `work`, and retries it while it fails with `Error::Unknown` or `Error::NotCommitted`, for at most
/// [`ATTEMPTS_MAX`] attempts in total. The argument of `work` says whether an earlier attempt may have been
/// committed.
async fn retry<T>(work: impl AsyncFn(bool) -> Result<T, SqlWorkError>) -> Result<T, SqlWorkError> {
    let mut may_be_done = false;
    for _ in 1..ATTEMPTS_MAX {
        match work(may_be_done).await {
            Err(SqlWorkError::Client(Error::Unknown(_))) => may_be_done = true,
            Err(SqlWorkError::Client(Error::NotCommitted(_))) => {}
            outcome => return outcome,
        }
    }
    work(may_be_done).await
}

/// Returns the size of the next batch in bytes, given the `size` of the last batch and the time `taken` for
/// its rows.
///
/// The size is scaled so that the next batch takes [`LOCK_HOLD_TARGET`], but at most doubles or shrinks to a
/// quarter. For example, if 1 MiB took 100 ms, the next batch has 512 KiB.
fn next_size(size: usize, taken: Duration) -> usize {
    let factor = LOCK_HOLD_TARGET.as_secs_f64() / taken.as_secs_f64().max(0.001);
    ((size as f64 * factor.clamp(0.25, 2.0)) as usize).clamp(BATCH_SIZES.0, BATCH_SIZES.1)
}
