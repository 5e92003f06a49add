//! `dqlite restore`: replaces the whole content of a database of a running cluster by that of a plain SQLite
//! file, at once: by its pages, or through SQL in one transaction. Its other forms read a continuous backup.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use clap::parser::ValueSource;
use dqlite::tooling::rights::Right;
use dqlite::{Client, Database, Error, Transaction, params};
use serde::Serialize;
use tokio::runtime::Runtime;

use super::all_databases::AllDatabases;
use super::operands::{Job, Operands};
use super::pages::{Copied, Copy, Way, with_reason};
use super::point_in_time::Recovery;
use super::rows::{Batch, Inserter};
use super::schema::{RELOAD, SEQUENCES, key};
use super::source::{Kind, Source, Table, unreadable};
use super::target::{self, Method, about, begin, edit_schema};
use super::{compare, reading};
use crate::backup::encryption::{self, Key, KeyArgument};
use crate::backup::partial::Partial;
use crate::backup::state;
use crate::cluster::arguments::{ClusterArguments, explain, explained, explained_read, needing, runtime};
use crate::error::render;
use crate::extensions::ExtensionArguments;
use crate::failure::Failure;
use crate::output::consent::{self, Consent};
use crate::output::progress::{Progress, counted, megabytes};
use crate::output::{Outcome, failed, print_json, printable, program_name};
use crate::quoting::identifier;
use crate::sqlite_file::is_refused_schema;

/// Largest content in bytes for SQL. C servers accept transactions of 127,000 pages, which is a little more.
const SIZE_MAX: u64 = 480_000_000;
/// Number of times that the transaction is tried. Each may wait for another leader.
const ATTEMPTS_MAX: u32 = 5;
/// Size in bytes of the rows that are sent together.
const BATCH_SIZE: usize = 1 << 20;

const USAGE: &str = "dqlite restore [OPTIONS] -s <ADDRESS,...> --from-file <FILE> --to-database <NAME>
       dqlite restore [OPTIONS] -s <ADDRESS,...> --from-backup <PLACE> --at <TIME> --to-database <NAME>
       dqlite restore [OPTIONS] -s <ADDRESS,...> --from-backup <PLACE> --at <TIME> --all
       dqlite restore [OPTIONS] --from-backup <PLACE> --at <TIME> --to-file <FILE>";

/// Gives a database the content of a SQLite file, or a state of a continuous backup
///
/// Until the last commit all clients read the old content, and whatever interrupts the command, the database
/// has either the old content or the new one. Other writers wait meanwhile, or fail with "database is
/// locked". A damaged file is refused before anything changes.
///
/// The pages of the file are copied as they are, whatever its schema uses. If the command is interrupted in a
/// new or empty database, run it again, and it continues. With a leader of C dqlite or without the right
/// write-pages, the content is copied through SQL and compared, up to 480 MB.
///
/// A database that has tables, or a file that exists, is replaced only after a question, or with --yes.
///
/// To add tables and rows to a database while others write, use `load`.
#[derive(clap::Args)]
#[command(override_usage = USAGE)]
pub struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    operands: Operands,
    #[command(flatten)]
    way: Way,
    #[command(flatten)]
    encryption: KeyArgument,
    #[command(flatten)]
    extensions: ExtensionArguments,
    /// Replace a database or a file without a question.
    #[arg(long)]
    yes: bool,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

/// Result of a restore.
#[derive(Serialize)]
struct Restored<'a> {
    database: &'a str,
    file: String,
    tables: u64,
    /// Size of the content in bytes.
    size: u64,
    /// Sentences about what is not carried over.
    notes: Vec<String>,
}

/// Runs the command. `servers` is the origin of that option.
pub fn run(arguments: Arguments, servers: Option<ValueSource>) -> Outcome {
    let key = match arguments.extensions.load().and_then(|()| arguments.encryption.load()) {
        Ok(key) => key,
        Err(problem) => return failed(arguments.json, &render(&problem)),
    };
    let Arguments { cluster, operands, way, .. } = &arguments;
    let json = arguments.json;
    let consent = Consent { yes: arguments.yes, json };
    let done = operands.job(servers).and_then(|job| match job {
        Job::FileToDatabase { file, database } => Ok(restore_file(&arguments, file, key, database)),
        Job::BackupToFile { location, target, file } => {
            state::run(&state::open(location, key)?, file, target, &consent)
        }
        Job::BackupToCluster { location, target } => {
            AllDatabases { cluster, location, key, target, way, consent }.run()
        }
        Job::BackupToDatabase { location, target, database, replaces } => {
            let archive = state::open(location, key)?;
            let recovery = Recovery { cluster, archive, target, database, way, replaces, consent };
            recovery.run().map(|()| Outcome::Good)
        }
    });
    done.unwrap_or_else(|problem| failed(json, &printable(&render(&problem))))
}

/// Restores a file, and prints the result.
fn restore_file(arguments: &Arguments, file: &Path, key: Option<&Key>, database: &str) -> Outcome {
    let name = file.to_string_lossy();
    let restored = match key {
        Some(key) => decrypt(file, key).and_then(|plain| {
            let source = Source::of(&plain, &name, !arguments.json)?;
            restore(arguments, &source, &plain.path, &name, database)
        }),
        None => Source::open(file, !arguments.json)
            .and_then(|source| restore(arguments, &source, file, &name, database)),
    };
    match restored {
        Ok(Some(restored)) if arguments.json => print_json(&restored),
        Ok(Some(Restored { database, file, tables, size, notes })) => {
            println!(
                "{database} has the content of {file}: {}, {} MB",
                counted(tables, "table"),
                megabytes(size)
            );
            notes.iter().for_each(|note| eprintln!("{note}"));
        }
        Ok(None) => return Outcome::Bad,
        Err(problem) => return failed(arguments.json, &render(&problem)),
    }
    Outcome::Good
}

/// Returns a temporary file with the plaintext of an encrypted one.
fn decrypt(path: &Path, key: &Key) -> Result<Partial> {
    let plain = Partial::temporary()?.without_name()?;
    let copy = || {
        let file = File::open(path)?;
        if path.is_file() && !encryption::is_encrypted(&file) {
            let remedy = "leave out --encryption-key or DQLITE_ENCRYPTION_KEY";
            return Err(io::Error::other(format!("it is not encrypted: {remedy}")));
        }
        let mut out = BufWriter::with_capacity(BATCH_SIZE, &plain.file);
        io::copy(&mut key.decrypt_any(file)?, &mut out).map_err(encryption::changed)?;
        out.flush()
    };
    copy().with_context(|| format!("cannot decrypt {} into TMPDIR", path.display()))?;
    Ok(plain)
}

/// Restores the file, which the user knows by `name`. Returns `None` if the operator does not agree.
fn restore<'a>(
    arguments: &Arguments,
    source: &Source,
    file: &Path,
    name: &str,
    database: &'a str,
) -> Result<Option<Restored<'a>>> {
    let Arguments { cluster, way, yes, json, .. } = arguments;
    let destination = Destination::new(cluster, database)?;
    let content = destination.content(source)?;
    if let Some(content) = &content {
        let question = format!("All content of {database} will be replaced, {content}.");
        if !consent::is_given(&Consent { yes: *yes, json: *json }, &question) {
            return Ok(None);
        }
    }
    let existing = if *yes || content.is_some() { Existing::Replaced } else { Existing::Kept };
    let notes = destination.fill(source, file, way, existing, !json)?.with_context(|| {
        format!("{database} was not restored: another client has created tables in it meanwhile")
    })?;
    let tables = source.user_tables().count() as u64;
    Ok(Some(Restored { database, file: name.into(), tables, size: source.size, notes }))
}

/// Fate of the tables and views that a database has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    Kept,
    Replaced,
}

/// Database that gets the content of a file.
pub struct Destination {
    client: Client,
    db: Database,
    runtime: &'static Runtime,
}

impl Destination {
    /// Returns a database of a cluster. Connects later.
    pub fn new(cluster: &ClusterArguments, database: &str) -> Result<Destination> {
        // The rows are copied as they are, also those that were stored in spite of a constraint.
        let setup = "PRAGMA foreign_keys = OFF; PRAGMA ignore_check_constraints = ON";
        let client = cluster.builder()?.setup(setup).build();
        Ok(Destination { db: client.database(database), client, runtime: runtime()? })
    }

    /// Returns another database of the cluster, which shares the connections.
    pub fn sibling(&self, database: &str) -> Destination {
        Destination { db: self.client.database(database), client: self.client.clone(), ..*self }
    }

    /// Fails unless the cluster has a leader.
    pub fn check_cluster(&self) -> Result<()> {
        self.runtime.block_on(self.client.leader()).map(drop).map_err(explained_read)
    }

    /// Returns words for its tables and views, if it has any.
    pub fn tables(&self) -> Result<Option<String>> {
        self.runtime.block_on(content_of(&self.db)).map_err(|problem| needing(Right::ReadWrite, problem))
    }

    /// Does the same, and refuses a file without tables if it has some.
    pub fn content(&self, source: &Source) -> Result<Option<String>> {
        let content = self.tables()?;
        if content.is_some() && source.objects.is_empty() {
            // A copy that lacks its write-ahead log can look like this.
            let database = self.db.name();
            bail!("{}: the file has no tables, and would only empty {database}", source.name);
        }
        Ok(content)
    }

    /// Returns the notes of [`Destination::fill`] if it has the pages of `source` already. Replaces nothing.
    pub fn recognise(&self, source: &Source, path: &Path, way: &Way) -> Result<Option<Vec<String>>> {
        let copy = Copy { client: &self.client, db: &self.db, source, path, way, replaces: false };
        Ok(match self.runtime.block_on(copy.run(&mut Progress::new("", false)))? {
            Copied::Done { notes, .. } => Some(notes),
            Copied::NeedsSql(_) => None,
        })
    }

    /// Gives it the content of `source`, which is the file at `path`. Returns sentences about what is not
    /// carried over, or `None` if it has other content that is kept.
    pub fn fill(
        &self,
        source: &Source,
        path: &Path,
        way: &Way,
        existing: Existing,
        shows_progress: bool,
    ) -> Result<Option<Vec<String>>> {
        let Destination { client, db, runtime } = self;
        let replaces = existing == Existing::Replaced;
        let progress = || Progress::new(&format!("restoring {}", db.name()), shows_progress);
        let copy = Copy { client, db, source, path, way, replaces };
        let reason = match runtime.block_on(copy.run(&mut progress()))? {
            Copied::Done { notes, .. } => return Ok(Some(notes)),
            Copied::NeedsSql(reason) => reason,
        };
        if source.size > SIZE_MAX {
            return Err(too_large(source, &reason));
        }
        if !replaces && runtime.block_on(content_of(db))?.is_some() {
            return Ok(None);
        }
        source.check_for_sql(&reason)?;
        let replaced = runtime.block_on(replace_through_sql(db, source, progress));
        replaced.map(Some).map_err(|failure| with_reason(failure, &reason).into())
    }
}

/// Returns words for the tables and views of the database, if it has any.
pub async fn content_of(db: &Database) -> Result<Option<String>> {
    let sql =
        "SELECT type, count(*) FROM sqlite_master WHERE type IN ('table', 'view') GROUP BY 1 ORDER BY 1";
    match db.query_as::<(String, u64)>(sql, params![]).await {
        Ok(kinds) if kinds.is_empty() => Ok(None),
        Ok(kinds) => {
            let counts: Vec<_> = kinds.iter().map(|(kind, count)| counted(*count, kind)).collect();
            Ok(Some(counts.join(" and ")))
        }
        Err(Error::Sql(refusal)) if is_refused_schema(&refusal.message) => {
            Ok(Some("with a schema that the SQLite of the leader does not understand".into()))
        }
        Err(error) => Err(explained(error)),
    }
}

/// Returns the refusal of a file that is too large for SQL, which is needed for this `reason`.
fn too_large(source: &Source, reason: &str) -> anyhow::Error {
    let size = megabytes(source.size);
    let most = megabytes(SIZE_MAX);
    let program = program_name();
    anyhow!(
        "{} has {size} MB, and one transaction can have {most}. Its pages are not copied, because {reason}. \
         Load it into a new database: {program} load --help",
        source.name
    )
}

/// Replaces the content, and begins again after a change of the leader. Returns what [`replace`] returns.
async fn replace_through_sql(
    db: &Database,
    source: &Source,
    progress: impl Fn() -> Progress,
) -> Result<Vec<String>, Failure> {
    let database = db.name();
    let mut attempt = 1;
    loop {
        let mut progress = progress();
        let error = match replace(db, source, &mut progress).await {
            Ok(notes) => return Ok(notes),
            Err(Failure::Client(error)) => error,
            Err(failure) => return Err(failure),
        };
        drop(progress);
        if !matches!(error, Error::NotCommitted(_)) || attempt == ATTEMPTS_MAX {
            return Err(explained(error).context(format!("{database} keeps its old content")).into());
        }
        eprintln!("The transaction begins again: {}", explain(&error));
        attempt += 1;
    }
}

/// Replaces the content in one transaction. Returns sentences about what is not carried over.
async fn replace(db: &Database, source: &Source, progress: &mut Progress) -> Result<Vec<String>, Failure> {
    let mut transaction = begin(db).await?;
    let before = schema_version(&mut transaction).await?;
    let notes = fill(&mut transaction, source, progress).await.map_err(|failure| match failure {
        Failure::Other(error) => error.context(format!("{} keeps its old content", db.name())).into(),
        Failure::Inexact(text) => Failure::Inexact(format!("{} keeps its old content: {text}", db.name())),
        failure => failure,
    })?;
    let after = schema_version(&mut transaction).await?;
    match transaction.commit().await {
        Ok(()) => Ok(notes),
        Err(Error::Unknown(cause)) => match committed_schema_version(db).await {
            Ok(version) if version == before => Err(Error::NotCommitted(cause).into()),
            Ok(version) if version == after => Ok(notes),
            unknown => Err(Failure::Other(anyhow!(
                "{} has either all of the old content or all of the new one. Run it again: {}",
                db.name(),
                unknown.map_or_else(|failure| failure.to_string(), |_| cause.to_string())
            ))),
        },
        Err(error) => Err(error.into()),
    }
}

/// Does all the work of the transaction but the commit.
async fn fill(
    transaction: &mut Transaction,
    source: &Source,
    progress: &mut Progress,
) -> Result<Vec<String>, Failure> {
    keep_pages_readable(transaction).await?;
    let method = Method::of_leader(transaction).await?;
    clear(transaction, method).await?;
    let mut written = 0;
    for table in source.tables.iter().filter(|table| method.creates(table)) {
        target::create(transaction, source, table).await?;
        if !method.fills(table) {
            continue;
        }
        let inserter = Inserter::new("INSERT", table, true);
        let mut statement = source.rows(table, true, 0)?;
        let mut rows = statement.query([]).map_err(unreadable)?;
        loop {
            let batch = Batch::read(&mut rows, inserter.columns, BATCH_SIZE, || true).map_err(unreadable)?;
            if batch.count == 0 {
                break;
            }
            inserter.insert(transaction, &batch).await.map_err(|error| about("table", &table.name, error))?;
            written += batch.size as u64;
            progress.update(written, source.size);
        }
    }
    target::create_objects(transaction, source.objects.iter(), method).await?;
    target::fill_internal_tables(transaction, source, |_| true).await?;
    target::set_header(transaction, source).await?;
    verify(transaction, source, method).await?;
    let mut notes = compare::properties(transaction, source).await?;
    notes.extend(method.note(source));
    Ok(notes)
}

/// Makes a leader in C keep all changed pages in SQLite's cache. Release 1.11 cannot read one again that has
/// left it before the commit. Leaders of this library can, and would need twice the memory.
async fn keep_pages_readable(transaction: &mut Transaction) -> Result<(), Error> {
    match transaction.query("SELECT 1 FROM dqlite_status LIMIT 0", params![]).await {
        Err(Error::Sql(_)) => transaction.execute_batch("PRAGMA cache_spill = 1000000").await,
        ours => ours.map(drop),
    }
}

/// Checks that the database has the content of the file, and nothing else.
async fn verify(transaction: &mut Transaction, source: &Source, method: Method) -> Result<(), Failure> {
    let found = reading::objects(transaction).await?;
    let mut differences = compare::schema(method.objects(source), &found);
    // The leader may build other storage than the file has.
    if method.note(source).is_none() {
        let names: HashSet<_> =
            source.objects.iter().map(|object| (&object.kind, key(&object.name))).collect();
        let others = found
            .iter()
            .filter(|object| !object.is_internal() && !names.contains(&(&object.kind, key(&object.name))));
        differences
            .extend(others.map(|object| format!("{} {} is not in the file", object.kind, object.name)));
    }
    if differences.is_empty() {
        let is_copied = |table: &&Table| method.fills(table) || table.kind == Kind::Internal;
        for table in source.tables.iter().filter(is_copied) {
            differences.extend(compare::rows(transaction, source, table).await?);
        }
    }
    differences.extend(compare::header(transaction, source).await?);
    if differences.is_empty() {
        return Ok(());
    }
    Err(Failure::Inexact(format!("the copy differs from the file: {}", compare::listed(&differences))))
}

/// Returns the version of the schema after the end of a transaction whose outcome is unknown.
async fn committed_schema_version(db: &Database) -> Result<i64, Failure> {
    // This transaction waits for the end of the other one.
    let mut transaction = begin(db).await?;
    let version = schema_version(&mut transaction).await?;
    transaction.rollback().await;
    Ok(version)
}

/// Returns a number that changes with each change of the schema.
async fn schema_version(transaction: &mut Transaction) -> Result<i64, Error> {
    reading::one(transaction, "PRAGMA schema_version", &[]).await
}

/// Drops all tables and views.
async fn clear(transaction: &mut Transaction, method: Method) -> Result<(), Failure> {
    // Otherwise SQLite may write all pages of the dropped tables again, as zeros.
    transaction.query("PRAGMA secure_delete = FAST", params![]).await?;
    if method == Method::Storage {
        // SQLite cannot drop a virtual table that it cannot open, such as a damaged one.
        edit_schema(
            transaction,
            "DELETE FROM sqlite_master WHERE type = 'table' AND ifnull(rootpage, 0) = 0",
        )
        .await?;
    }
    // Virtual tables drop their storage themselves.
    for kind in ["type = 'table' AND rootpage = 0", "type = 'view'", "type = 'table'"] {
        let sql = format!("SELECT type, name FROM sqlite_master WHERE {kind} AND name <> '{SEQUENCES}'");
        let objects: Vec<(String, String)> = transaction.query_as(&sql, params![]).await?;
        for (kind, name) in objects {
            let dropped =
                transaction.execute(&format!("DROP {kind} IF EXISTS {}", identifier(&name)), params![]).await;
            dropped.map_err(|error| about(&kind, &name, error))?;
        }
        // A leader may protect a table that is only named like the storage of a dropped one.
        transaction.execute_batch(RELOAD).await?;
    }
    if method == Method::Storage {
        // SQLite drops this table only under another name.
        let sql = "UPDATE sqlite_master SET name = 's', tbl_name = 's', sql = 'CREATE TABLE s(name,seq)' \
                   WHERE name = 'sqlite_sequence'";
        edit_schema(transaction, sql).await?;
        transaction.execute("DROP TABLE IF EXISTS s", params![]).await?;
    }
    Ok(())
}
