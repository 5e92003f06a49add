//! Opens, checks and reads the SQLite file that `dqlite restore` or `dqlite load` imports into a cluster.
//!
//! An application may still be writing to the file, and an import reads the file several times: to check it,
//! to copy it, and to verify the copy. So [`SourceFile`] opens the file read-only, and keeps one read
//! transaction open. All reads then see the same committed state.
//!
//! Opening also runs an integrity check of the whole file, so that a damaged file is refused before anything
//! changes in the cluster. Only a large file with indexes gets just `PRAGMA quick_check` at first, because
//! the full check takes about as long as the upload, and the two can run in parallel. No client may see
//! anything of a file before [`SourceFile::verdict`] has succeeded.
//!
//! [`SourceFile`] also provides the file's CREATE statements, its tables with their columns, and their rows.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::HashMap;
use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, OpenFlags, Statement, ffi};

use super::fingerprint::{Fingerprint, row_hash};
use super::schema::{
    self, COLUMNS, Column, HAS_SEPARATE_ROWID, HEADER, MISSING_PARENTS, OBJECTS, SEQUENCES, STATISTICS,
    SchemaObject,
};
use super::schema::{VirtualRows, all, key};
use crate::backup::encryption::is_encrypted;
use crate::backup::partial::PartialFile;
use crate::error::Reword;
use crate::failure::SqlWorkError;
use crate::files::is_link_file;
use crate::output::progress::ProgressLine;
use crate::quoting::identifier;
use crate::sqlite_file::{CheckedFile, FileReading, Strictness, check, may_defer_check};

/// An open SQLite file that has a sound structure. All reads see the same committed state, whatever
/// other processes write.
pub struct SourceFile {
    /// Name of the file in messages. For a temporary file, this describes where the content comes from,
    /// because the path would mean nothing to the user.
    pub name: String,
    /// Read-only connection to the file, with an open transaction.
    pub db: Connection,
    /// All objects of the schema that have a CREATE statement, in the order of their creation.
    pub objects: Vec<SchemaObject>,
    /// The tables that can be copied. Ordinary tables and shadow tables come first, then virtual tables, and
    /// then SQLite's internal tables. A table may depend on the tables before it.
    pub tables: Vec<SourceTable>,
    /// Values of the pragmas in [`HEADER`]: `user_version` and `application_id`.
    pub header: [i64; 2],
    /// Size of the content in bytes, without free pages.
    pub size: u64,
    /// The file's page size in bytes.
    pub page_size: u32,
    /// Number of pages, including free pages.
    pub page_count: u32,
    /// The result of the integrity check, once the file has passed that check.
    verdict: OnceCell<CheckedFile>,
    strictness: Strictness,
    is_schema_utf8: bool,
}

/// A table of the file, with all that is needed to copy its rows.
pub struct SourceTable {
    pub name: String,
    pub sql: String,
    pub kind: SourceTableKind,
    /// The columns whose values are copied. Generated columns are left out, because they cannot be written.
    pub columns: Vec<Column>,
    /// The name by which SQL refers to the row id. `None` if the table has no row id besides its columns, or
    /// if a query cannot select the row id.
    pub rowid: Option<&'static str>,
    fingerprint: OnceCell<Fingerprint>,
}

/// The role of a table in the file, which decides how the table is copied.
#[derive(PartialEq, Eq)]
pub enum SourceTableKind {
    Ordinary,
    /// A shadow table, which holds data of the virtual table with this [`key`].
    Shadow(String),
    Virtual(VirtualRows),
    /// SQLite's own table [`SEQUENCES`] or [`STATISTICS`].
    Internal,
}

impl SourceFile {
    /// Opens the file at `path`, and checks its integrity.
    ///
    /// Fails with advice for the user if the file is damaged, empty or encrypted, or is a pipe or a link file
    /// (a text file that names a database in a cluster). Also fails if the file stays locked for five
    /// seconds, or has a hot journal, which a read-only connection cannot roll back.
    pub fn open(path: &Path, shows_progress: bool) -> Result<SourceFile> {
        SourceFile::open_as(path, &path.to_string_lossy(), Strictness::Strict, shows_progress)
    }

    /// Like [`SourceFile::open`], but messages call the file `name`, and the check may be lenient.
    pub fn open_as(
        path: &Path,
        name: &str,
        strictness: Strictness,
        shows_progress: bool,
    ) -> Result<SourceFile> {
        SourceFile::open_with(path, name, None, strictness, shows_progress)
    }

    /// Like [`SourceFile::open_as`], for a temporary file, which may already be unlinked.
    pub fn of(
        file: &PartialFile,
        name: &str,
        strictness: Strictness,
        shows_progress: bool,
    ) -> Result<SourceFile> {
        let reader = file.take_reader().reword(|problem| format!("{name} {problem}"))?;
        SourceFile::open_with(&file.path, name, reader, strictness, shows_progress)
    }

    fn open_with(
        path: &Path,
        name: &str,
        reader: Option<Connection>,
        strictness: Strictness,
        shows_progress: bool,
    ) -> Result<SourceFile> {
        if is_link_file(path) {
            let problem = "is a link to a database of a cluster, and has no data: use `backup` to copy the \
                           linked database into a SQLite file";
            bail!("{name} {problem}");
        }
        if path.is_file() && File::open(path).is_ok_and(|file| is_encrypted(&file)) {
            let remedy = "give its key to `restore` with --encryption-key, or decrypt the file with `age \
                          --decrypt`";
            bail!("{name} is encrypted: {remedy}");
        }
        let _progress = ProgressLine::new(&format!("checking {name}"), shows_progress);
        let (db, verdict) = connect(path, reader, strictness).with_context(|| name.to_owned())?;
        SourceFile::read(db, name, strictness, verdict).map_err(unreadable).with_context(|| name.to_owned())
    }

    fn read(
        db: Connection,
        name: &str,
        strictness: Strictness,
        verdict: Option<CheckedFile>,
    ) -> rusqlite::Result<SourceFile> {
        let mut is_schema_utf8 = true;
        let objects = all(&db, OBJECTS, [], |row| {
            let mut text = |column| -> rusqlite::Result<String> {
                let text = String::from_utf8_lossy(row.get_ref(column)?.as_bytes()?);
                if matches!(text, Cow::Owned(_)) {
                    is_schema_utf8 = false;
                }
                Ok(text.into_owned())
            };
            Ok(SchemaObject::from((text(0)?, text(1)?, text(2)?, text(3)?, row.get(4)?)))
        })?;
        let is_readable = is_schema_utf8 && verdict.as_ref().is_none_or(|found| found.unreadable.is_none());
        let virtuals = schema::virtual_tables(&objects)?;
        let owners: HashMap<&String, &String> = virtuals
            .iter()
            .flat_map(|(owner, table)| table.shadow_tables.iter().map(move |name| (name, owner)))
            .collect();
        let mut tables = Vec::new();
        for object in objects.iter().filter(|object| object.kind == "table") {
            let name = key(&object.name);
            let kind = match (virtuals.get(&name), owners.get(&name)) {
                (Some(table), _) => SourceTableKind::Virtual(table.rows),
                (_, Some(owner)) => SourceTableKind::Shadow((*owner).clone()),
                _ if [SEQUENCES, STATISTICS].contains(&&*name) => SourceTableKind::Internal,
                _ if object.is_internal() => continue,
                _ => SourceTableKind::Ordinary,
            };
            // An R*Tree, recognised by its shadow table `_node`, has the row id as its first column.
            let is_tree =
                virtuals.get(&name).is_some_and(|table| table.shadow_tables.contains(&(name + "_node")));
            tables.push(match SourceTable::read(&db, object, kind, is_tree) {
                // The file cannot be copied through SQL anyway, and an upload of its pages needs no columns.
                Err(_) if !is_readable => SourceTable::without_columns(object),
                table => table?,
            });
        }
        tables.sort_by_key(|table| (table.kind == SourceTableKind::Internal, table.is_virtual()));
        let pragma = |name: &str| db.query_row(&format!("PRAGMA {name}"), [], |row| row.get::<_, i64>(0));
        let header = [pragma(HEADER[0])?, pragma(HEADER[1])?];
        let page_size = pragma("page_size")? as u32;
        let page_count = pragma("page_count")? as u32;
        let size = (u64::from(page_count) - pragma("freelist_count")? as u64) * u64::from(page_size);
        Ok(SourceFile {
            name: name.into(),
            db,
            objects,
            tables,
            header,
            size,
            page_size,
            page_count,
            verdict: verdict.map(OnceCell::from).unwrap_or_default(),
            strictness,
            is_schema_utf8,
        })
    }

    /// Returns whether the file has passed the full integrity check.
    pub fn is_checked(&self) -> bool {
        self.verdict.get().is_some()
    }

    /// Runs the full integrity check, unless the file has already passed it. Returns the parts of the file
    /// that this SQLite could not check or cannot read.
    pub fn verdict(&self) -> Result<&CheckedFile> {
        if let Some(verdict) = self.verdict.get() {
            return Ok(verdict);
        }
        let verdict = check(&self.db, self.strictness, FileReading::Mapped)
            .reword(|problem| format!("{}: the file {problem}", self.name))?;
        Ok(self.verdict.get_or_init(|| verdict))
    }

    /// Fails if the file cannot be copied through SQL, because this SQLite cannot read all of it, or because
    /// its schema is not UTF-8. `reason` says why the pages were not uploaded instead.
    pub fn check_for_sql(&self, reason: &str) -> Result<()> {
        let missing = match &self.verdict()?.unreadable {
            Some(missing) => missing,
            None if self.is_schema_utf8 => return Ok(()),
            None => "its schema is not UTF-8",
        };
        let name = &self.name;
        Err(anyhow!(
            "{name}: only your program can read it, and not SQLite version {}: {missing}. Its pages are not \
             copied, because {reason}. If an SQLite extension has what is missing, name it with --extension",
            rusqlite::version()
        ))
    }

    /// Returns the ordinary and virtual tables, without shadow tables and SQLite's internal tables.
    pub fn user_tables(&self) -> impl Iterator<Item = &SourceTable> {
        self.tables
            .iter()
            .filter(|table| matches!(table.kind, SourceTableKind::Ordinary | SourceTableKind::Virtual(_)))
    }

    /// Returns the number of rows of a table, or 0 if this SQLite cannot read the table.
    pub fn count_rows(&self, table: &SourceTable) -> u64 {
        let sql = format!("SELECT count(*) FROM {} NOT INDEXED", identifier(&table.name));
        self.db.query_row(&sql, [], |row| row.get(0)).map_or(0, i64::unsigned_abs)
    }

    /// Returns the file's foreign key violations. Each has a child table, a parent table, and the number of
    /// child rows whose parent row is missing.
    ///
    /// Tables that this SQLite cannot check are skipped. The result is empty if the connection knows of any
    /// collation besides the built-in ones, because only the application may be able to compare such keys
    /// correctly.
    pub fn missing_parents(&self) -> Vec<(&str, String, i64)> {
        let own = "SELECT 1 FROM pragma_collation_list WHERE name NOT IN ('BINARY', 'NOCASE', 'RTRIM')";
        if self.db.prepare(own).and_then(|mut collations| collations.exists([])) != Ok(false) {
            return Vec::new();
        }
        let mut missing = Vec::new();
        for SourceTable { name, .. } in
            self.tables.iter().filter(|table| table.kind == SourceTableKind::Ordinary)
        {
            let found = all(&self.db, MISSING_PARENTS, [name], |row| Ok((&**name, row.get(0)?, row.get(1)?)));
            missing.extend(found.unwrap_or_default());
        }
        missing
    }

    /// Prepares a query for the rows of a table, without the first `skipped` rows. With `with_rowid`, the
    /// first column is the row id, if the table has a separate row id.
    pub fn rows(
        &self,
        table: &SourceTable,
        with_rowid: bool,
        skipped: u64,
    ) -> Result<Statement<'_>, SqlWorkError> {
        let columns = table.column_names(with_rowid).join(",");
        let name = identifier(&table.name);
        // NOT INDEXED keeps the order of the rows the same in every query. A covering index could have
        // another order.
        let sql = format!("SELECT {columns} FROM {name} NOT INDEXED LIMIT -1 OFFSET {skipped}");
        self.db.prepare(&sql).map_err(unreadable)
    }

    /// Calls `visit` for each row of a table, in the order of [`SourceFile::rows`].
    pub fn each_row(
        &self,
        table: &SourceTable,
        with_rowid: bool,
        mut visit: impl FnMut(&[ValueRef<'_>]) -> rusqlite::Result<()>,
    ) -> Result<(), SqlWorkError> {
        let mut statement = self.rows(table, with_rowid, 0)?;
        let columns = statement.column_count();
        let mut rows = statement.query([]).map_err(unreadable)?;
        while let Some(row) = rows.next().map_err(unreadable)? {
            let values: rusqlite::Result<Vec<_>> = (0..columns).map(|column| row.get_ref(column)).collect();
            values.and_then(|values| visit(&values)).map_err(unreadable)?;
        }
        Ok(())
    }

    /// Returns the fingerprint of a table's rows, including their row ids. The table is read only at the
    /// first call.
    pub fn fingerprint(&self, table: &SourceTable) -> Result<Fingerprint, SqlWorkError> {
        if let Some(known) = table.fingerprint.get() {
            return Ok(*known);
        }
        let mut fingerprint = Fingerprint::default();
        self.each_row(table, true, |row| {
            fingerprint.add(row);
            Ok(())
        })?;
        Ok(*table.fingerprint.get_or_init(|| fingerprint))
    }

    /// Returns a hash of the schema and of all rows in their order, by which a resumed `load` recognises its
    /// file. Unlike a checksum of the file's bytes, this hash covers the content of the WAL, and stays the
    /// same after a checkpoint.
    pub fn identity(&self) -> Result<String, SqlWorkError> {
        let mut hashes = Vec::new();
        for table in self.tables.iter().filter(|table| !table.is_virtual()) {
            hashes.extend(self.fingerprint(table)?.ordered.to_le_bytes());
        }
        let statements = self.objects.iter().map(|object| ValueRef::Text(object.sql.as_bytes()));
        let parts: Vec<_> = statements.chain([ValueRef::Blob(&hashes)]).collect();
        Ok(format!("{:032x}", row_hash(&parts)))
    }
}

impl SourceTable {
    /// Reads the columns of the table `object`. `is_tree` says that it is an R*Tree.
    pub fn read(
        db: &Connection,
        object: &SchemaObject,
        mut kind: SourceTableKind,
        is_tree: bool,
    ) -> rusqlite::Result<SourceTable> {
        let SchemaObject { name, sql, .. } = object;
        let listed = all(db, COLUMNS, [name], |row| {
            Ok(Column { name: row.get(0)?, declared_type: row.get(1)?, hidden: row.get(2)? })
        });
        let mut columns = match listed {
            // SQLite cannot open this virtual table, but its shadow tables can still be copied.
            Err(_) if object.is_virtual => {
                kind = SourceTableKind::Virtual(VirtualRows::Opaque);
                Vec::new()
            }
            columns => columns?,
        };
        let has_rowid = match kind {
            SourceTableKind::Internal => false,
            SourceTableKind::Virtual(_) => !is_tree,
            _ => db.query_row(HAS_SEPARATE_ROWID, [name], |row| row.get(0))?,
        };
        let rowid = if has_rowid { schema::rowid_name(&columns) } else { None };
        // Of the hidden columns, only the column that FTS4 names in its option `languageid` holds data.
        let has_data =
            |column: &Column| ![name.as_str(), "rank", "docid", "__langid"].contains(&&*column.name);
        columns.retain(|column| column.hidden == 0 || column.hidden == 1 && has_data(column));
        Ok(SourceTable {
            name: name.clone(),
            sql: sql.clone(),
            kind,
            columns,
            rowid,
            fingerprint: OnceCell::new(),
        })
    }

    /// Returns this table with only the columns in `names`.
    pub fn with_columns(&self, names: &[String]) -> SourceTable {
        SourceTable {
            name: self.name.clone(),
            sql: self.sql.clone(),
            kind: SourceTableKind::Ordinary,
            columns: self.columns.iter().filter(|column| names.contains(&column.name)).cloned().collect(),
            rowid: None,
            fingerprint: OnceCell::new(),
        }
    }

    fn without_columns(object: &SchemaObject) -> SourceTable {
        let SchemaObject { name, sql, is_virtual, .. } = object;
        SourceTable {
            name: name.clone(),
            sql: sql.clone(),
            kind: if *is_virtual {
                SourceTableKind::Virtual(VirtualRows::Opaque)
            } else {
                SourceTableKind::Ordinary
            },
            columns: Vec::new(),
            rowid: None,
            fingerprint: OnceCell::new(),
        }
    }

    /// Returns whether the table was created by CREATE VIRTUAL TABLE.
    pub fn is_virtual(&self) -> bool {
        matches!(self.kind, SourceTableKind::Virtual(_))
    }

    /// Returns the names of the copied columns, quoted for SQL. With `with_rowid`, the row id comes first, if
    /// the table has a separate row id.
    pub fn column_names(&self, with_rowid: bool) -> Vec<String> {
        let rowid = if with_rowid { self.rowid.map(str::to_owned) } else { None };
        rowid.into_iter().chain(self.columns.iter().map(|column| identifier(&column.name))).collect()
    }
}

/// Opens the file read-only, begins a read transaction, and checks the file's integrity. If `reader` is
/// given, that connection is used instead of a new connection. Returns no verdict if the full check is
/// deferred.
fn connect(
    path: &Path,
    reader: Option<Connection>,
    strictness: Strictness,
) -> Result<(Connection, Option<CheckedFile>)> {
    const NO_STREAM: &str = "SQLite cannot read a pipe, a device or standard input. Save it as a file first";
    match std::fs::metadata(path) {
        Err(_) if path == Path::new("-") => bail!(NO_STREAM),
        Err(error) => return Err(error.into()),
        Ok(found) if found.is_dir() => bail!("this is a directory: name an SQLite file"),
        Ok(found) if !found.is_file() => bail!(NO_STREAM),
        // SQLite would take an empty file for an empty database, and restoring that would only destroy data.
        Ok(found) if found.len() == 0 => bail!("the file is empty"),
        Ok(_) => {}
    }
    // Use an absolute path, because SQLite gives a special meaning to relative names such as `:memory:` and
    // `file:a`.
    let path = std::path::absolute(path)?;
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let db = match reader {
        Some(reader) => reader,
        None => Connection::open_with_flags(path, flags)?,
    };
    db.execute_batch("BEGIN").map_err(explain_first_read)?;
    // BEGIN takes no lock. This first read takes the shared lock, and waits up to five seconds for it.
    db.query_row("PRAGMA schema_version", [], |_| Ok(())).map_err(explain_first_read)?;
    if strictness != Strictness::Quick && may_defer_check(&db) {
        return Ok((db, None));
    }
    let verdict =
        check(&db, strictness, FileReading::Cached).reword(|problem| format!("the file {problem}"))?;
    Ok((db, Some(verdict)))
}

/// Turns an error from the first read of the file into a message that tells the user what to do.
fn explain_first_read(error: rusqlite::Error) -> anyhow::Error {
    let Some(&ffi::Error { code, extended_code }) = error.sqlite_error() else { return error.into() };
    match code {
        ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked => {
            anyhow!("another program has locked the file. Try again when its transaction has ended")
        }
        _ if extended_code == ffi::SQLITE_READONLY_ROLLBACK => {
            anyhow!(
                "a program has ended in the middle of a transaction, which only a writer can roll back. Keep \
                 the journal beside the file, and run: sqlite3 FILE 'PRAGMA quick_check'"
            )
        }
        ErrorCode::ReadOnly | ErrorCode::CannotOpen => anyhow!(
            "{error}. SQLite needs to write beside a file with a write-ahead log. Copy the file and its -wal \
             to a directory of your own"
        ),
        ErrorCode::NotADatabase => anyhow!("{error}. To execute SQL text, give it to the shell as its input"),
        ErrorCode::DatabaseCorrupt => anyhow!(error).context("the file is damaged"),
        _ => error.into(),
    }
}

/// Wraps an SQLite error in the failure "the file cannot be read".
pub fn unreadable(error: rusqlite::Error) -> SqlWorkError {
    anyhow!(error).context("the file cannot be read").into()
}
