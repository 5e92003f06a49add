//! `dqlite load`: adds the tables and rows of a plain SQLite file to a database of a running cluster, in many
//! short transactions.
//!
//! Each transaction also records in the table `dqlite_load` how many rows are loaded so far. So a load that
//! was interrupted continues after the last committed row, and a transaction whose outcome is unknown is
//! neither lost nor done twice:
//!
//! ```text
//! file     checksum of the file, in hexadecimal digits
//! name     name of a table, or "" for the database
//! is_new   whether the load has created it
//! rows     number of its rows that were loaded
//! ```

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use crc_fast::{CrcAlgorithm, Digest};
use dqlite::{Database, Error, Transaction, params};

use crate::cluster::arguments::{ClusterArguments, explain, runtime};
use crate::failure::Failure;
use crate::import::restore::{begin, complete, create, set_header, unreadable};
use crate::import::rows::{Batch, Inserter};
use crate::import::source::{Source, Table};
use crate::output::Outcome;
use crate::output::json::Json;
use crate::output::progress::{Progress, counted};

/// Largest number of attempts for a transaction. Each attempt may have to wait for a new leader.
const ATTEMPTS_MAX: u32 = 5;
/// Target for the time that a transaction spends on its rows while other writers wait for the write lock.
/// This excludes the fixed cost of network and disks, estimated as the duration of the shortest transaction.
const HOLD: Duration = Duration::from_millis(50);
/// Smallest and largest size of the rows in a transaction, in bytes. A single row may be larger.
const BATCH_SIZES: (usize, usize) = (32 << 10, 4 << 20);

/// Adds the tables and rows of a plain SQLite file to a database, while others use it
///
/// This is not atomic: the rows are committed in many short transactions. Other clients see them appear, and
/// other writers never wait for long. Tables that do not exist are created. Existing tables keep their rows
/// and get those of the file in addition; they must have all columns of the file. If loaded rows violate a
/// foreign key, the command says so, and the exit code is 1.
///
/// If the command is interrupted, run it again: it continues where it ended. To give up instead, drop the
/// table dqlite_load, in which it notes the progress. The last transaction drops that table, and a run after
/// that adds all rows again.
///
/// To replace the whole content of a database in a single transaction, use `restore`.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Name of the database. It is created if it does not exist.
    database: String,
    /// Plain SQLite file, for instance from `backup`.
    file: PathBuf,
    /// Reaction to a row that violates a constraint, for instance because its key exists.
    #[arg(long, value_name = "REACTION", default_value = "stop")]
    conflicts: Conflicts,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

/// Reaction to a row that violates a constraint.
#[derive(Clone, Copy, ValueEnum)]
enum Conflicts {
    /// Stop. The rows before it stay.
    Stop,
    /// Keep the existing row.
    Skip,
    /// Replace the existing row.
    Replace,
}

impl Conflicts {
    fn verb(self) -> &'static str {
        match self {
            Conflicts::Stop => "INSERT",
            Conflicts::Skip => "INSERT OR IGNORE",
            Conflicts::Replace => "INSERT OR REPLACE",
        }
    }
}

/// Runs the command.
pub fn run(arguments: Arguments) -> Outcome {
    let Arguments { cluster, database, file, conflicts, json } = arguments;
    let loaded = Source::open(&file, !json).and_then(|source| {
        let db = cluster.builder()?.setup("PRAGMA foreign_keys = OFF").build().database(&database);
        // The file must stay open: closing it would release all locks of this process on the file, including
        // the SQLite locks that `source` holds.
        let (checksum, _opened) = checksum(&file)?;
        let load = Load { db, source, file: checksum, verb: conflicts.verb(), shows_progress: !json };
        runtime()?.block_on(load.run()).map_err(|failure| failure.to_string())
    });
    match loaded {
        Ok(Loaded { tables, rows }) if json => {
            let members = vec![
                ("database", database.into()),
                ("file", file.display().to_string().into()),
                ("tables", tables.into()),
                ("rows", rows.into()),
            ];
            println!("{}", Json::Object(members));
            Outcome::Good
        }
        Ok(Loaded { tables, rows }) => {
            let (rows, tables) = (counted(rows, "row"), counted(tables, "table"));
            println!("{} was loaded into {database}: {rows} in {tables}", file.display());
            Outcome::Good
        }
        Err(problem) => crate::output::failed(json, &problem),
    }
}

/// Returns the checksum of the file and its open handle. A later run recognises the file by the checksum.
fn checksum(path: &Path) -> Result<(String, File), String> {
    let unreadable = |error| format!("{}: {error}", path.display());
    let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
    let mut file = File::open(path).map_err(unreadable)?;
    std::io::copy(&mut file, &mut digest).map_err(unreadable)?;
    Ok((format!("{:016x}", digest.finalize()), file))
}

struct Load {
    db: Database,
    source: Source,
    file: String,
    verb: &'static str,
    shows_progress: bool,
}

/// Result of a load.
struct Loaded {
    tables: u64,
    rows: u64,
}

/// Progress of one table, as recorded in a row of `dqlite_load`.
#[derive(Clone, Copy)]
struct Note {
    is_new: bool,
    rows: i64,
}

type Notes = HashMap<String, Note>;

impl Load {
    async fn run(&self) -> Result<Loaded, Failure> {
        let notes = repeat(async |_| self.prepare().await).await?;
        let mut progress = Progress::new(&format!("loading {}", self.db.name()), self.shows_progress);
        let mut loaded = Loaded { tables: 0, rows: 0 };
        let (mut sent, mut shortest) = (0, Duration::MAX);
        for table in &self.source.tables {
            let Some(note) = notes.get(&table.name) else { continue };
            let inserter = Inserter::new(self.verb, table, note.is_new);
            let mut statement = self.source.rows(table, note.is_new, note.rows)?;
            let mut rows = statement.query([]).map_err(unreadable)?;
            let (mut done, mut size) = (note.rows, BATCH_SIZES.0);
            loop {
                let batch = Batch::read(&mut rows, inserter.columns, size).map_err(unreadable)?;
                if batch.count == 0 {
                    break;
                }
                let insert =
                    async |may_be_done| self.insert(table, &inserter, &batch, done, may_be_done).await;
                if let Some(held) = repeat(insert).await? {
                    shortest = shortest.min(held);
                    size = next_size(batch.size, held - shortest);
                }
                done += batch.count as i64;
                sent += batch.size as u64;
                progress.update(sent, self.source.size);
            }
            loaded.tables += 1;
            loaded.rows += done as u64;
        }
        // The check runs before `finish` drops the notes, so a load that is interrupted here can continue.
        let checked = self.check_references(&notes).await;
        repeat(async |may_be_done| self.finish(&notes, may_be_done).await).await?;
        checked.map(|()| loaded)
    }

    /// Creates the missing tables and the notes, or reads the notes of an earlier run.
    async fn prepare(&self) -> Result<Notes, Failure> {
        let mut transaction = begin(&self.db).await?;
        let existing = tables(&mut transaction).await?;
        if existing.contains("dqlite_load") {
            let sql = "SELECT name, is_new, rows FROM dqlite_load WHERE file = ?";
            let notes: Vec<(String, bool, i64)> = transaction.query_as(sql, params![self.file]).await?;
            transaction.rollback().await;
            if notes.is_empty() {
                let text = "another file was loaded into this database, and not to its end. Load it again \
                            to continue, or give up with: DROP TABLE dqlite_load";
                return Err(Failure::Text(text.into()));
            }
            return Ok(notes.into_iter().map(|(name, is_new, rows)| (name, Note { is_new, rows })).collect());
        }
        let sql = "CREATE TABLE dqlite_load (file TEXT, name TEXT PRIMARY KEY, is_new INTEGER, rows INTEGER)";
        transaction.execute(sql, params![]).await?;
        let mut notes = Notes::from([(String::new(), Note { is_new: existing.is_empty(), rows: 0 })]);
        for table in &self.source.tables {
            let is_new = !existing.contains(&table.name.to_lowercase());
            if is_new {
                create(&mut transaction, table).await?;
            } else if table.has_foreign_rows() {
                // This is a full-text index of another table, whose triggers add the rows to it.
                continue;
            } else {
                compare(&mut transaction, table).await?;
            }
            notes.insert(table.name.clone(), Note { is_new, rows: 0 });
        }
        // Indexes are created while the tables are empty, so that no single statement has to read all rows.
        for index in self.source.others.iter().filter(|object| object.kind == "index") {
            if notes.get(&index.table).is_some_and(|note| note.is_new) {
                transaction.execute(&index.sql, params![]).await?;
            }
        }
        for (name, note) in &notes {
            let sql = "INSERT INTO dqlite_load VALUES (?, ?, ?, 0)";
            transaction.execute(sql, params![self.file, name, note.is_new]).await?;
        }
        transaction.commit().await?;
        Ok(notes)
    }

    /// Inserts the rows that follow the first `done` ones. Returns for how long other writers had to wait, or
    /// `None` if an earlier attempt has already committed these rows.
    async fn insert(
        &self,
        table: &Table,
        inserter: &Inserter,
        batch: &Batch,
        done: i64,
        may_be_done: bool,
    ) -> Result<Option<Duration>, Failure> {
        let mut transaction = begin(&self.db).await?;
        let begun = Instant::now();
        let next = done + batch.count as i64;
        let sql = "UPDATE dqlite_load SET rows = ? WHERE file = ? AND name = ? AND rows = ?";
        let noted = transaction.execute(sql, params![next, self.file, table.name, done]).await?;
        if noted.rows_affected == 0 {
            let sql = "SELECT rows FROM dqlite_load WHERE file = ? AND name = ?";
            let rows: Vec<i64> = transaction.query_as(sql, params![self.file, table.name]).await?;
            transaction.rollback().await;
            if may_be_done && rows == [next] {
                return Ok(None);
            }
            return Err(Failure::Text("the same file is loaded by another command at this time".into()));
        }
        if let Err(error) = inserter.insert(&mut transaction, batch).await {
            transaction.rollback().await;
            return Err(match error {
                Failure::Client(Error::Sql(refusal)) => {
                    let (name, first) = (&table.name, done + 1);
                    let text = format!(
                        "{name}, between rows {first} and {next} of the file: {}. Earlier rows were loaded. \
                         Run the command again with --conflicts skip or replace",
                        refusal.message
                    );
                    Failure::Text(text)
                }
                failure => failure,
            });
        }
        transaction.commit().await?;
        Ok(Some(begun.elapsed()))
    }

    /// Checks the foreign keys of all loaded rows. This is done last, because a row may refer to a row that
    /// is loaded later. A database that was empty is not checked: it is a copy of the file, with any
    /// violations that the file has.
    async fn check_references(&self, notes: &Notes) -> Result<(), Failure> {
        if notes.get("").is_some_and(|database| database.is_new) {
            return Ok(());
        }
        let mut missing = Vec::new();
        for Table { name, .. } in self.source.tables.iter().filter(|table| notes.contains_key(&table.name)) {
            let sql = "SELECT parent, count(*) FROM pragma_foreign_key_check(?) GROUP BY parent";
            let found: Result<Vec<(String, i64)>, _> = self.db.query_as(sql, params![name]).await;
            let found = found.map_err(|error| {
                format!(
                    "the rows were loaded, but not the foreign keys of {name} checked: {}",
                    explain(&error)
                )
            })?;
            let tell = |(parent, rows)| format!("{rows} rows of {name} refer to missing rows of {parent}");
            missing.extend(found.into_iter().map(tell));
        }
        if missing.is_empty() {
            return Ok(());
        }
        let missing = missing.join(", ");
        Err(format!("the rows were loaded, but {missing}. To list them: PRAGMA foreign_key_check").into())
    }

    /// Creates views and triggers, and removes the notes.
    async fn finish(&self, notes: &Notes, may_be_done: bool) -> Result<(), Failure> {
        let mut transaction = begin(&self.db).await?;
        let existing = tables(&mut transaction).await?;
        if may_be_done && !existing.contains("dqlite_load") {
            transaction.rollback().await;
            return Ok(());
        }
        let is_new = |name: &str| match notes.get(name) {
            Some(note) => note.is_new,
            // A view.
            None => !existing.contains(&name.to_lowercase()),
        };
        complete(&mut transaction, &self.source, is_new, |object| object.kind != "index").await?;
        if notes.get("").is_some_and(|database| database.is_new) {
            set_header(&mut transaction, &self.source).await?;
        }
        transaction.execute("DROP TABLE dqlite_load", params![]).await?;
        Ok(transaction.commit().await?)
    }
}

/// Repeats `work` while it ends with `Unknown` or `NotCommitted`, for at most [`ATTEMPTS_MAX`] attempts. The
/// argument of `work` says whether an earlier attempt may have been committed.
async fn repeat<T>(work: impl AsyncFn(bool) -> Result<T, Failure>) -> Result<T, Failure> {
    let mut may_be_done = false;
    for _ in 1..ATTEMPTS_MAX {
        match work(may_be_done).await {
            Err(Failure::Client(Error::Unknown(_))) => may_be_done = true,
            Err(Failure::Client(Error::NotCommitted(_))) => {}
            outcome => return outcome,
        }
    }
    work(may_be_done).await
}

/// Returns the names of all tables and views in lower case.
async fn tables(transaction: &mut Transaction) -> Result<HashSet<String>, Error> {
    let sql = "SELECT lower(name) FROM sqlite_master WHERE type IN ('table', 'view')";
    Ok(transaction.query_as(sql, params![]).await?.into_iter().collect())
}

/// Checks that an existing table has all columns of the file.
async fn compare(transaction: &mut Transaction, table: &Table) -> Result<(), Failure> {
    let sql = "SELECT name FROM pragma_table_xinfo(?) WHERE hidden = 0";
    let existing: Vec<String> = transaction.query_as(sql, params![table.name]).await?;
    let is_missing = |column: &&String| !existing.iter().any(|other| other.eq_ignore_ascii_case(column));
    match table.columns.iter().find(is_missing) {
        Some(column) => Err(format!("the existing table {} has no column {column}", table.name).into()),
        None => Ok(()),
    }
}

/// Returns the size of the next batch in bytes, given the `size` of the last one and the time that it took.
fn next_size(size: usize, taken: Duration) -> usize {
    let factor = HOLD.as_secs_f64() / taken.as_secs_f64().max(0.001);
    ((size as f64 * factor.clamp(0.25, 2.0)) as usize).clamp(BATCH_SIZES.0, BATCH_SIZES.1)
}
