//! Replaces the whole content of a database in a running cluster with the content of an SQLite file.
//!
//! Clients keep reading the database meanwhile, and the command may be interrupted at any time. So the
//! replacement is atomic: clients see the old content until one commit makes all of the new content visible.
//!
//! [`RestoreDestination::fill`] first tries to upload the file's raw pages with [`PageImport`], which gives
//! an exact copy. Not every leader accepts pages. For example, a leader that runs [C dqlite], Canonical's
//! original implementation, accepts only SQL. The fallback is a single SQL transaction, which:
//!
//! 1. drops all tables and views of the database;
//! 2. creates the file's tables and inserts their rows;
//! 3. creates the file's indexes, views and triggers;
//! 4. reads everything back, and commits only if the result equals the file.
//!
//! The fallback is limited to 480 MB, which is just below the largest transaction that C dqlite accepts.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use std::collections::HashSet;
use std::path::Path;

use anyhow::{Result, anyhow, bail};
use dqlite::tooling::rights::Right;
use dqlite::{Client, Database, Error, Transaction, params};
use tokio::runtime::Runtime;

use crate::cluster::arguments::{ClusterArguments, explain, explained, explained_read, needing, runtime};
use crate::cluster::locks::warn_of_holders;
use crate::failure::SqlWorkError;
use crate::import::ddl::{self, VirtualTableMethod, about, begin, edit_schema};
use crate::import::pages::{PageImport, PageImportOutcome, with_reason};
use crate::import::rows::{InsertBatch, Inserter};
use crate::import::schema::{RELOAD, SEQUENCES, key};
use crate::import::source::{SourceFile, SourceTable, SourceTableKind, unreadable};
use crate::import::{ImportOptions, compare, exact_reads};
use crate::output::program_name;
use crate::output::progress::{ProgressLine, counted, megabytes};
use crate::quoting::identifier;
use crate::sqlite_file::is_refused_schema;

/// Maximum size in bytes of the content that is restored through SQL. C dqlite accepts transactions of up to
/// 127,000 pages, which is slightly more.
const SIZE_MAX: u64 = 480_000_000;
/// Maximum number of attempts for the SQL transaction. Each attempt may have to wait for a new leader.
const ATTEMPTS_MAX: u32 = 5;
/// Size in bytes of a batch of rows that is read from the file and then inserted.
const BATCH_SIZE: usize = 1 << 20;

/// Whether a restore may replace the tables and views that the database already has. With `Kept`, such a
/// database is left unchanged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ExistingContent {
    Kept,
    Replaced,
}

/// A database of a cluster into which a file is restored, together with the client that reaches it.
pub struct RestoreDestination {
    client: Client,
    db: Database,
    runtime: &'static Runtime,
}

impl RestoreDestination {
    /// Prepares a restore into `database`. The first request opens the connection.
    pub fn new(cluster: &ClusterArguments, database: &str) -> Result<RestoreDestination> {
        // Turn constraints off, because the rows must be copied as they are, even if they violate a
        // constraint.
        let setup = "PRAGMA foreign_keys = OFF; PRAGMA ignore_check_constraints = ON";
        let client = cluster.builder()?.setup(setup).build();
        Ok(RestoreDestination { db: client.database(database), client, runtime: runtime()? })
    }

    /// Returns a destination for another database of the same cluster, which shares this client's
    /// connections.
    pub fn sibling(&self, database: &str) -> RestoreDestination {
        RestoreDestination { db: self.client.database(database), client: self.client.clone(), ..*self }
    }

    /// Fails if no leader of the cluster can be reached.
    pub fn check_cluster(&self) -> Result<()> {
        self.runtime.block_on(self.client.leader()).map(drop).map_err(explained_read)
    }

    /// Prints a warning for each of `databases` that an application is using under its lock.
    pub fn warn_of_holders(&self, databases: &[&str]) {
        self.runtime.block_on(warn_of_holders(&self.client, databases));
    }

    /// Describes the tables and views of the database, or returns `None` if it has none. See [`content_of`].
    pub fn tables(&self) -> Result<Option<String>> {
        self.runtime.block_on(content_of(&self.db)).map_err(|problem| needing(Right::ReadWrite, problem))
    }

    /// Like [`RestoreDestination::tables`], but fails if the database has tables or views and the schema of
    /// `source` is empty. Such a restore would only destroy data.
    pub fn content(&self, source: &SourceFile) -> Result<Option<String>> {
        let content = self.tables()?;
        if content.is_some() && source.objects.is_empty() {
            // A file can look empty because it was copied without its WAL.
            let database = self.db.name();
            bail!("{}: the file has no tables, and would only empty {database}", source.name);
        }
        Ok(content)
    }

    /// Checks whether the database already has the pages of `source`. If so, returns the notes that
    /// [`RestoreDestination::fill`] would return. Returns `None` if the database differs, or if its pages
    /// cannot be compared.
    ///
    /// Existing tables are never replaced. But the caller must have seen that the database has tables,
    /// because this function would upload the file into an empty database.
    pub fn matches_already(
        &self,
        source: &SourceFile,
        path: &Path,
        import_options: &ImportOptions,
    ) -> Result<Option<Vec<String>>> {
        let copy =
            PageImport { client: &self.client, db: &self.db, source, path, import_options, replaces: false };
        Ok(match self.runtime.block_on(copy.run(&mut ProgressLine::new("", false)))? {
            PageImportOutcome::Done { notes, .. } => Some(notes),
            PageImportOutcome::NeedsSql(_) => None,
        })
    }

    /// Gives the database the content of `source`, which is the file at `path`. Uploads the pages if
    /// possible, and otherwise uses SQL.
    ///
    /// Returns messages for the user about what was not copied or not checked. Returns `None`, and changes
    /// nothing, if `existing` is [`ExistingContent::Kept`] and the database has other content.
    pub fn fill(
        &self,
        source: &SourceFile,
        path: &Path,
        import_options: &ImportOptions,
        existing: ExistingContent,
        shows_progress: bool,
    ) -> Result<Option<Vec<String>>> {
        let RestoreDestination { client, db, runtime } = self;
        let replaces = existing == ExistingContent::Replaced;
        let progress = || ProgressLine::new(&format!("restoring {}", db.name()), shows_progress);
        let copy = PageImport { client, db, source, path, import_options, replaces };
        let reason = match runtime.block_on(copy.run(&mut progress()))? {
            PageImportOutcome::Done { notes, .. } => return Ok(Some(notes)),
            PageImportOutcome::NeedsSql(reason) => reason,
        };
        if source.size > SIZE_MAX {
            return Err(too_large(source, &reason));
        }
        if !replaces && runtime.block_on(content_of(db))?.is_some() {
            return Ok(None);
        }
        source.check_for_sql(&reason)?;
        let replaced = runtime.block_on(replace_through_sql(db, source, existing, progress));
        replaced.map_err(|failure| with_reason(failure, &reason).into())
    }
}

/// Describes the content of a database for a message, as in "3 tables and 1 view". Returns `None` if the
/// database has neither tables nor views. A schema that the leader cannot parse counts as content.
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

/// Returns the error for a file that is too large for one SQL transaction. `reason` says why its pages could
/// not be uploaded instead.
fn too_large(source: &SourceFile, reason: &str) -> anyhow::Error {
    let size = megabytes(source.size);
    let most = megabytes(SIZE_MAX);
    let program = program_name();
    anyhow!(
        "{} has {size} MB, and one transaction can have {most}. Its pages are not copied, because {reason}. \
         Load it into a new database: {program} load --help",
        source.name
    )
}

/// Calls [`replace`], and retries while the transaction is known not to be committed, as after a change of
/// leader.
async fn replace_through_sql(
    db: &Database,
    source: &SourceFile,
    existing: ExistingContent,
    progress: impl Fn() -> ProgressLine,
) -> Result<Option<Vec<String>>, SqlWorkError> {
    let database = db.name();
    let mut attempt = 1;
    loop {
        let mut progress = progress();
        let error = match replace(db, source, existing, &mut progress).await {
            Ok(notes) => return Ok(notes),
            Err(SqlWorkError::Client(error)) => error,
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

/// Replaces the content of the database in one SQL transaction. Returns messages about what was not copied.
/// Returns `None`, and changes nothing, if `existing` is [`ExistingContent::Kept`] and the database has
/// tables or views.
///
/// If the reply to the commit is lost, the schema version decides. The transaction changes that version, so
/// the old value means that the commit has failed, and the new value means that it has succeeded. With any
/// other value, another client has changed the schema, and the outcome stays unknown.
async fn replace(
    db: &Database,
    source: &SourceFile,
    existing: ExistingContent,
    progress: &mut ProgressLine,
) -> Result<Option<Vec<String>>, SqlWorkError> {
    let mut transaction = begin(db).await?;
    // Another client may have created a table since the caller's check. The transaction holds the write lock,
    // so the result of this check stays true.
    if existing == ExistingContent::Kept {
        let sql = "SELECT name FROM sqlite_master WHERE type IN ('table', 'view') LIMIT 1";
        let found: Vec<(String,)> = transaction.query_as(sql, params![]).await?;
        if !found.is_empty() {
            transaction.rollback().await;
            return Ok(None);
        }
    }
    let before = schema_version(&mut transaction).await?;
    let notes = fill(&mut transaction, source, progress).await.map_err(|failure| match failure {
        SqlWorkError::Other(error) => error.context(format!("{} keeps its old content", db.name())).into(),
        SqlWorkError::Inexact(text) => {
            SqlWorkError::Inexact(format!("{} keeps its old content: {text}", db.name()))
        }
        failure => failure,
    })?;
    let after = schema_version(&mut transaction).await?;
    match transaction.commit().await {
        Ok(()) => Ok(Some(notes)),
        Err(Error::Unknown(cause)) => match committed_schema_version(db).await {
            Ok(version) if version == before => Err(Error::NotCommitted(cause).into()),
            Ok(version) if version == after => Ok(Some(notes)),
            unknown => Err(SqlWorkError::Other(anyhow!(
                "{} has either all of the old content or all of the new one. Run it again: {}",
                db.name(),
                unknown.map_or_else(|failure| failure.to_string(), |_| cause.to_string())
            ))),
        },
        Err(error) => Err(error.into()),
    }
}

/// Drops the old content, copies the file, and verifies the copy, all within `transaction`. Does not commit.
async fn fill(
    transaction: &mut Transaction,
    source: &SourceFile,
    progress: &mut ProgressLine,
) -> Result<Vec<String>, SqlWorkError> {
    keep_pages_readable(transaction).await?;
    let method = VirtualTableMethod::of_leader(transaction).await?;
    clear(transaction, method).await?;
    let mut written = 0;
    for table in source.tables.iter().filter(|table| method.creates(table)) {
        ddl::create(transaction, source, table).await?;
        if !method.fills(table) {
            continue;
        }
        let inserter = Inserter::new("INSERT", table, true);
        let mut statement = source.rows(table, true, 0)?;
        let mut rows = statement.query([]).map_err(unreadable)?;
        loop {
            let batch =
                InsertBatch::read(&mut rows, inserter.columns, BATCH_SIZE, || true).map_err(unreadable)?;
            if batch.count == 0 {
                break;
            }
            inserter.insert(transaction, &batch).await.map_err(|error| about("table", &table.name, error))?;
            written += batch.size as u64;
            progress.update(written, source.size);
        }
    }
    ddl::create_objects(transaction, source.objects.iter(), method).await?;
    ddl::fill_internal_tables(transaction, source, |_| true).await?;
    ddl::set_header(transaction, source).await?;
    verify(transaction, source, method).await?;
    let mut notes = compare::properties(transaction, source).await?;
    notes.extend(method.note(source));
    Ok(notes)
}

/// Makes a leader that runs C dqlite keep all changed pages of the transaction in SQLite's page cache.
///
/// C dqlite 1.11 cannot read a page back that SQLite has spilled from the cache before the commit. This
/// implementation can, and would need twice the memory with the setting. It is recognised by its table
/// `dqlite_status`.
async fn keep_pages_readable(transaction: &mut Transaction) -> Result<(), Error> {
    match transaction.query("SELECT 1 FROM dqlite_status LIMIT 0", params![]).await {
        Err(Error::Sql(_)) => transaction.execute_batch("PRAGMA cache_spill = 1000000").await,
        ours => ours.map(drop),
    }
}

/// Checks that the database has the content of the file and nothing else. Fails with
/// [`SqlWorkError::Inexact`] otherwise.
async fn verify(
    transaction: &mut Transaction,
    source: &SourceFile,
    method: VirtualTableMethod,
) -> Result<(), SqlWorkError> {
    let _progress = ProgressLine::if_slow("comparing");
    let found = exact_reads::objects(transaction).await?;
    let mut differences = compare::schema(method.objects(source), &found);
    // Look for extra objects only if no virtual table was rebuilt from its rows. In a rebuild, the leader's
    // SQLite may create other shadow tables than the file has.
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
        let is_copied = |table: &&SourceTable| method.fills(table) || table.kind == SourceTableKind::Internal;
        for table in source.tables.iter().filter(is_copied) {
            differences.extend(compare::rows(transaction, source, table).await?);
        }
    }
    differences.extend(compare::header(transaction, source).await?);
    if differences.is_empty() {
        return Ok(());
    }
    Err(SqlWorkError::Inexact(format!("the copy differs from the file: {}", compare::listed(&differences))))
}

/// Returns the committed schema version, after a transaction whose outcome is unknown.
async fn committed_schema_version(db: &Database) -> Result<i64, SqlWorkError> {
    // Begin a write transaction, because that waits until the transaction in doubt has committed or failed.
    let mut transaction = begin(db).await?;
    let version = schema_version(&mut transaction).await?;
    transaction.rollback().await;
    Ok(version)
}

/// Returns `PRAGMA schema_version`, which SQLite increments at each change of the schema.
async fn schema_version(transaction: &mut Transaction) -> Result<i64, Error> {
    exact_reads::one(transaction, "PRAGMA schema_version", &[]).await
}

/// Drops all tables and views of the database, and with them all indexes and triggers.
async fn clear(transaction: &mut Transaction, method: VirtualTableMethod) -> Result<(), SqlWorkError> {
    // With `secure_delete` on, SQLite would overwrite every page of the dropped tables with zeros.
    transaction.query("PRAGMA secure_delete = FAST", params![]).await?;
    if method == VirtualTableMethod::ShadowTables {
        // DROP TABLE fails for a virtual table that SQLite cannot open, such as a damaged table. So delete
        // the virtual tables from the schema directly. Their shadow tables are dropped as ordinary tables
        // below.
        edit_schema(
            transaction,
            "DELETE FROM sqlite_master WHERE type = 'table' AND ifnull(rootpage, 0) = 0",
        )
        .await?;
    }
    // Drop virtual tables first, because they drop their own shadow tables.
    for kind in ["type = 'table' AND rootpage = 0", "type = 'view'", "type = 'table'"] {
        let sql = format!("SELECT type, name FROM sqlite_master WHERE {kind} AND name <> '{SEQUENCES}'");
        let objects: Vec<(String, String)> = transaction.query_as(&sql, params![]).await?;
        for (kind, name) in objects {
            let dropped =
                transaction.execute(&format!("DROP {kind} IF EXISTS {}", identifier(&name)), params![]).await;
            dropped.map_err(|error| about(&kind, &name, error))?;
        }
        // Reload the schema. Otherwise the leader may still protect an ordinary table whose name looks like a
        // shadow table of a virtual table that was just dropped.
        transaction.execute_batch(RELOAD).await?;
    }
    if method == VirtualTableMethod::ShadowTables {
        // SQLite refuses to drop `sqlite_sequence`, so rename the table first.
        let sql = "UPDATE sqlite_master SET name = 's', tbl_name = 's', sql = 'CREATE TABLE s(name,seq)' \
                   WHERE name = 'sqlite_sequence'";
        edit_schema(transaction, sql).await?;
        transaction.execute("DROP TABLE IF EXISTS s", params![]).await?;
    }
    Ok(())
}
