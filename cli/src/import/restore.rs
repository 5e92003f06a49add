//! `dqlite restore`: replaces the whole content of a database of a running cluster by that of a plain SQLite
//! file, in one transaction.

use std::path::PathBuf;

use dqlite::{Database, Error, Transaction, Value, params};

use crate::backup::state::{self, Moment};
use crate::cluster::arguments::{ClusterArguments, explain, runtime};
use crate::failure::Failure;
use crate::import::rows::{Batch, Inserter};
use crate::import::source::{Object, Source, Table};
use crate::output::Outcome;
use crate::output::consent::{self, Consent};
use crate::output::json::Json;
use crate::output::progress::{Progress, counted, megabytes};
use crate::quoting::identifier;

/// Largest content in bytes. Servers accept transactions of 127,000 pages, which is a little more.
const SIZE_MAX: u64 = 480_000_000;
/// Number of times that the transaction is tried. Each may wait for another leader.
const ATTEMPTS_MAX: u32 = 5;
/// Size in bytes of the rows that are sent together.
const BATCH_SIZE: usize = 1 << 20;

/// Replaces the content of a database by that of a plain SQLite file, in one transaction
///
/// Everything happens in one transaction: until its end all clients read the old content, and whatever
/// interrupts the command, the database has either the old content or the new one. Other writers wait
/// meanwhile, or fail with "database is locked". A damaged file is refused before anything changes.
///
/// To add tables and rows to a database while others write, use `load`. It also takes files above 480 MB,
/// which are too large for one transaction.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Name of the database. It is created if it does not exist. With --at or --index: directory or
    /// s3://BUCKET/PREFIX of a continuous backup.
    #[arg(value_name = "DATABASE|DIR|s3://BUCKET/PREFIX")]
    database: String,
    /// Plain SQLite file, for instance from `backup`. With --at or --index: name of the new file.
    file: PathBuf,
    #[command(flatten)]
    moment: Moment,
    /// Replace a database with tables, or with --at or --index an existing file, without a question.
    #[arg(long)]
    yes: bool,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(arguments: Arguments) -> Outcome {
    if let Some(target) = arguments.moment.target() {
        let consent = Consent { yes: arguments.yes, json: arguments.json };
        return state::run(&arguments.database, &arguments.file, target, &consent);
    }
    match restore(&arguments) {
        Ok(Some(source)) => {
            let Arguments { database, file, json, .. } = arguments;
            let (file, tables) = (file.display().to_string(), source.tables.len());
            if json {
                let members = vec![
                    ("database", database.into()),
                    ("file", file.into()),
                    ("tables", (tables as u64).into()),
                    ("size", source.size.into()),
                ];
                println!("{}", Json::Object(members));
            } else {
                println!(
                    "{database} has the content of {file}: {}, {} MB",
                    counted(tables as u64, "table"),
                    megabytes(source.size)
                );
            }
            Outcome::Good
        }
        Ok(None) => Outcome::Bad,
        Err(problem) => crate::output::failed(arguments.json, &problem),
    }
}

/// Restores the file. Returns `None` if the operator does not agree.
fn restore(arguments: &Arguments) -> Result<Option<Source>, String> {
    let Arguments { cluster, database, file, yes, json, .. } = arguments;
    let source = Source::open(file, !json)?;
    if source.size > SIZE_MAX {
        let (size, most, program) =
            (megabytes(source.size), megabytes(SIZE_MAX), crate::output::program_name());
        return Err(format!(
            "{} has {size} MB, and one transaction can have {most}. Load it into a new database: \
             {program} load --help",
            file.display()
        ));
    }
    let db = cluster.builder()?.setup("PRAGMA foreign_keys = OFF").build().database(database);
    let runtime = runtime()?;
    let sql = "SELECT count(*) FROM sqlite_master WHERE type = 'table'";
    let tables: Vec<u64> = runtime.block_on(db.query_as(sql, params![])).map_err(|error| explain(&error))?;
    let question = format!("All content of {database} will be replaced, {}.", counted(tables[0], "table"));
    if tables[0] > 0 && !consent::is_given(&Consent { yes: *yes, json: *json }, &question) {
        return Ok(None);
    }
    let mut attempt = 1;
    loop {
        let mut progress = Progress::new(&format!("restoring {database}"), !json);
        let error = match runtime.block_on(replace(&db, &source, &mut progress)) {
            Ok(()) => return Ok(Some(source)),
            Err(Failure::Client(error)) => error,
            Err(failure) => return Err(failure.to_string()),
        };
        drop(progress);
        if !matches!(error, Error::NotCommitted(_)) || attempt == ATTEMPTS_MAX {
            return Err(format!("{database} keeps its old content: {}", explain(&error)));
        }
        eprintln!("The transaction begins again: {}", explain(&error));
        attempt += 1;
    }
}

async fn replace(db: &Database, source: &Source, progress: &mut Progress) -> Result<(), Failure> {
    let mut transaction = begin(db).await?;
    let before = schema_version(&mut transaction).await?;
    clear(&mut transaction).await?;
    let mut written = 0;
    for table in &source.tables {
        create(&mut transaction, table).await?;
        let inserter = Inserter::new("INSERT", table, true);
        let mut statement = source.rows(table, true, 0)?;
        let mut rows = statement.query([]).map_err(unreadable)?;
        loop {
            let batch = Batch::read(&mut rows, inserter.columns, BATCH_SIZE).map_err(unreadable)?;
            if batch.count == 0 {
                break;
            }
            inserter.insert(&mut transaction, &batch).await?;
            written += batch.size as u64;
            progress.update(written, source.size);
        }
    }
    complete(&mut transaction, source, |_| true, |_| true).await?;
    set_header(&mut transaction, source).await?;
    match transaction.commit().await {
        Err(Error::Unknown(cause)) => match is_committed(db, before).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(Error::NotCommitted(cause).into()),
            Err(failure) => Err(Failure::Text(format!(
                "{} has either all of the old content or all of the new one. Run it again: {failure}",
                db.name()
            ))),
        },
        committed => Ok(committed?),
    }
}

/// Whether a transaction that replaced the tables of this version of the schema was committed.
async fn is_committed(db: &Database, before: i64) -> Result<bool, Failure> {
    // This transaction waits for the end of the other one.
    let mut transaction = begin(db).await?;
    let after = schema_version(&mut transaction).await?;
    transaction.rollback().await;
    Ok(after != before)
}

/// Begins a transaction. An error is final, because the client has waited for a leader and for other writers.
pub async fn begin(db: &Database) -> Result<Transaction, Failure> {
    db.begin().await.map_err(|error| explain(&error).into())
}

/// Returns a number that changes with each change of the schema.
async fn schema_version(transaction: &mut Transaction) -> Result<i64, Error> {
    Ok(transaction.query_as("PRAGMA schema_version", params![]).await?[0])
}

/// Drops all tables and views.
async fn clear(transaction: &mut Transaction) -> Result<(), Error> {
    // Otherwise SQLite may write all pages of the dropped tables again, as zeros.
    transaction.query("PRAGMA secure_delete = FAST", params![]).await?;
    // Virtual tables drop the tables with their data themselves.
    for kind in ["type = 'table' AND sql LIKE 'CREATE VIRTUAL TABLE %'", "type = 'view'", "type = 'table'"] {
        let sql = format!("SELECT type, name FROM sqlite_master WHERE {kind} AND name <> 'sqlite_sequence'");
        let objects: Vec<(String, String)> = transaction.query_as(&sql, params![]).await?;
        for (kind, name) in objects {
            transaction.execute(&format!("DROP {kind} {}", identifier(&name)), params![]).await?;
        }
    }
    Ok(())
}

/// Creates a table without rows.
pub async fn create(transaction: &mut Transaction, table: &Table) -> Result<(), Error> {
    transaction.execute(&table.sql, params![]).await?;
    let name = identifier(&table.name);
    for setting in &table.settings {
        let sql = format!("INSERT INTO {name}({name}, rank) VALUES (?, ?)");
        transaction.execute(&sql, setting).await?;
    }
    Ok(())
}

/// Adds what follows the rows: the wanted indexes, views and triggers, and the state that SQLite itself keeps
/// about tables. `is_new` tells whether a table or view was created for the file.
pub async fn complete(
    transaction: &mut Transaction,
    source: &Source,
    is_new: impl Fn(&str) -> bool,
    is_wanted: impl Fn(&Object) -> bool,
) -> Result<(), Error> {
    for object in source.others.iter().filter(|object| is_new(&object.table) && is_wanted(object)) {
        transaction.execute(&object.sql, params![]).await?;
    }
    for (table, highest) in &source.sequences {
        let sql = "UPDATE sqlite_sequence SET seq = max(seq, ?) WHERE name = ?";
        let is_there = transaction.execute(sql, params![highest, table]).await?.rows_affected > 0;
        if !is_there && is_new(table) {
            let sql = "INSERT INTO sqlite_sequence(seq, name) VALUES (?, ?)";
            transaction.execute(sql, params![highest, table]).await?;
        }
    }
    if !source.statistics.is_empty() {
        // Creates the table of the statistics, and computes none.
        transaction.execute("ANALYZE sqlite_master", params![]).await?;
    }
    for row in &source.statistics {
        if matches!(&row[0], Value::Text(table) if is_new(table)) {
            transaction.execute("INSERT INTO sqlite_stat1(tbl, idx, stat) VALUES (?, ?, ?)", row).await?;
        }
    }
    Ok(())
}

/// Sets the numbers in the header of the database.
pub async fn set_header(transaction: &mut Transaction, source: &Source) -> Result<(), Error> {
    for (name, value) in source.header {
        transaction.execute(&format!("PRAGMA {name} = {value}"), params![]).await?;
    }
    Ok(())
}

pub fn unreadable(error: rusqlite::Error) -> Failure {
    format!("the file cannot be read: {error}").into()
}
