//! Content of a plain SQLite file, as `restore` and `load` copy it: the statements that create it, and rows.
//!
//! A pipe is refused, and so is a file that stays locked for five seconds or has a journal to roll back.
//! Through SQL, the schema must be UTF-8.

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
    self, COLUMNS, Column, HAS_SEPARATE_ROWID, HEADER, MISSING_PARENTS, OBJECTS, Object, SEQUENCES,
    STATISTICS,
};
use super::schema::{VirtualRows, all, key};
use crate::backup::encryption::is_encrypted;
use crate::backup::partial::Partial;
use crate::error::Reword;
use crate::failure::Failure;
use crate::files::is_link_file;
use crate::output::progress::Progress;
use crate::quoting::identifier;
use crate::sqlite_file::{CheckedFile, check};

/// Plain SQLite file. All reads see the same committed state, whatever other programs write.
pub struct Source {
    /// Name of the file in messages. For a temporary file it says where the content comes from, because the
    /// path would mean nothing to the user.
    pub name: String,
    pub db: Connection,
    /// Everything in the schema that has a statement.
    pub objects: Vec<Object>,
    /// Tables in the order of [`Kind`].
    pub tables: Vec<Table>,
    /// Values of the pragmas in [`HEADER`].
    pub header: [i64; 2],
    /// Size of the content in bytes.
    pub size: u64,
    /// Size of a page in bytes.
    pub page_size: u32,
    /// Number of pages, the free ones included.
    pub page_count: u32,
    /// Parts of the file that SQLite cannot check or read.
    pub verdict: CheckedFile,
}

/// Table with all that is needed to copy its rows.
pub struct Table {
    pub name: String,
    pub sql: String,
    pub kind: Kind,
    /// Columns that can be written, which generated ones cannot.
    pub columns: Vec<Column>,
    /// Name of the row id, if it is no column and SQL can reach it.
    pub rowid: Option<&'static str>,
    fingerprint: OnceCell<Fingerprint>,
}

/// Kind of a table. Each may need those before it.
#[derive(PartialEq, Eq)]
pub enum Kind {
    Ordinary,
    /// Data of the virtual table with this [`key`].
    Storage(String),
    Virtual(VirtualRows),
    /// [`SEQUENCES`] or [`STATISTICS`].
    Internal,
}

impl Source {
    /// Opens a file and checks all of it. An error says what is wrong with it.
    pub fn open(path: &Path, shows_progress: bool) -> Result<Source> {
        Source::open_as(path, &path.to_string_lossy(), shows_progress)
    }

    /// Does the same for a file that messages call `name`.
    pub fn open_as(path: &Path, name: &str, shows_progress: bool) -> Result<Source> {
        Source::open_with(path, name, None, shows_progress)
    }

    /// Does the same for a temporary file, which may have no name in its directory.
    pub fn of(file: &Partial, name: &str, shows_progress: bool) -> Result<Source> {
        let reader = file.take_reader().reword(|problem| format!("{name} {problem}"))?;
        Source::open_with(&file.path, name, reader, shows_progress)
    }

    fn open_with(
        path: &Path,
        name: &str,
        reader: Option<Connection>,
        shows_progress: bool,
    ) -> Result<Source> {
        if is_link_file(path) {
            let problem = "is a link to a database of a cluster, and has no data: `backup` copies that";
            bail!("{name} {problem}");
        }
        if path.is_file() && File::open(path).is_ok_and(|file| is_encrypted(&file)) {
            let remedy = "`restore` takes its key with --encryption-key, and `age --decrypt` opens it";
            bail!("{name} is encrypted: {remedy}");
        }
        let _progress = Progress::new(&format!("checking {}", path.display()), shows_progress);
        let (db, verdict) = connect(path, reader).with_context(|| name.to_owned())?;
        Source::read(db, name, verdict).map_err(unreadable).with_context(|| name.to_owned())
    }

    fn read(db: Connection, name: &str, mut verdict: CheckedFile) -> rusqlite::Result<Source> {
        let objects = all(&db, OBJECTS, [], |row| {
            let mut text = |column| -> rusqlite::Result<String> {
                let text = String::from_utf8_lossy(row.get_ref(column)?.as_bytes()?);
                if matches!(text, Cow::Owned(_)) {
                    verdict.unreadable.get_or_insert_with(|| "its schema is not UTF-8".into());
                }
                Ok(text.into_owned())
            };
            Ok(Object::from((text(0)?, text(1)?, text(2)?, text(3)?, row.get(4)?)))
        })?;
        let virtuals = schema::virtual_tables(&objects)?;
        let owners: HashMap<&String, &String> = virtuals
            .iter()
            .flat_map(|(owner, table)| table.storage.iter().map(move |name| (name, owner)))
            .collect();
        let mut tables = Vec::new();
        for object in objects.iter().filter(|object| object.kind == "table") {
            let name = key(&object.name);
            let kind = match (virtuals.get(&name), owners.get(&name)) {
                (Some(table), _) => Kind::Virtual(table.rows),
                (_, Some(owner)) => Kind::Storage((*owner).clone()),
                _ if [SEQUENCES, STATISTICS].contains(&&*name) => Kind::Internal,
                _ if object.is_internal() => continue,
                _ => Kind::Ordinary,
            };
            // R*Tree has the row id in its first column.
            let is_tree = virtuals.get(&name).is_some_and(|table| table.storage.contains(&(name + "_node")));
            tables.push(match Table::read(&db, object, kind, is_tree) {
                // Only its pages will be copied.
                Err(_) if verdict.unreadable.is_some() => Table::without_columns(object),
                table => table?,
            });
        }
        tables.sort_by_key(|table| (table.kind == Kind::Internal, table.is_virtual()));
        let pragma = |name: &str| db.query_row(&format!("PRAGMA {name}"), [], |row| row.get::<_, i64>(0));
        let header = [pragma(HEADER[0])?, pragma(HEADER[1])?];
        let page_size = pragma("page_size")? as u32;
        let page_count = pragma("page_count")? as u32;
        let size = (u64::from(page_count) - pragma("freelist_count")? as u64) * u64::from(page_size);
        Ok(Source { name: name.into(), db, objects, tables, header, size, page_size, page_count, verdict })
    }

    /// Fails if the file cannot be copied through SQL, which is needed for this `reason`.
    pub fn check_for_sql(&self, reason: &str) -> Result<()> {
        let Some(missing) = &self.verdict.unreadable else { return Ok(()) };
        let name = &self.name;
        Err(anyhow!(
            "{name}: only your program can read it, and not SQLite version {}: {missing}. Its pages are not \
             copied, because {reason}. If an SQLite extension has what is missing, name it with --extension",
            rusqlite::version()
        ))
    }

    /// Returns the tables that the user has created.
    pub fn user_tables(&self) -> impl Iterator<Item = &Table> {
        self.tables.iter().filter(|table| matches!(table.kind, Kind::Ordinary | Kind::Virtual(_)))
    }

    /// Returns the number of rows of a table, or 0 if only the program of the file can read it.
    pub fn count_rows(&self, table: &Table) -> u64 {
        let sql = format!("SELECT count(*) FROM {} NOT INDEXED", identifier(&table.name));
        self.db.query_row(&sql, [], |row| row.get(0)).map_or(0, i64::unsigned_abs)
    }

    /// Returns the tables with the results of [`MISSING_PARENTS`], as far as SQLite can tell without the
    /// program of the file.
    pub fn missing_parents(&self) -> Vec<(&str, String, i64)> {
        let own = "SELECT 1 FROM pragma_collation_list WHERE name NOT IN ('BINARY', 'NOCASE', 'RTRIM')";
        if self.db.prepare(own).and_then(|mut collations| collations.exists([])) != Ok(false) {
            return Vec::new();
        }
        let mut missing = Vec::new();
        for Table { name, .. } in self.tables.iter().filter(|table| table.kind == Kind::Ordinary) {
            let found = all(&self.db, MISSING_PARENTS, [name], |row| Ok((&**name, row.get(0)?, row.get(1)?)));
            missing.extend(found.unwrap_or_default());
        }
        missing
    }

    /// Returns a query for the rows of a table after the first `skipped` ones. With `with_rowid`, the first
    /// column is the row id.
    pub fn rows(&self, table: &Table, with_rowid: bool, skipped: u64) -> Result<Statement<'_>, Failure> {
        let columns = table.column_names(with_rowid).join(",");
        let name = identifier(&table.name);
        // An index could have another order.
        let sql = format!("SELECT {columns} FROM {name} NOT INDEXED LIMIT -1 OFFSET {skipped}");
        self.db.prepare(&sql).map_err(unreadable)
    }

    /// Calls `visit` for each row of a table, in the order of [`Source::rows`].
    pub fn each_row(
        &self,
        table: &Table,
        with_rowid: bool,
        mut visit: impl FnMut(&[ValueRef<'_>]) -> rusqlite::Result<()>,
    ) -> Result<(), Failure> {
        let mut statement = self.rows(table, with_rowid, 0)?;
        let columns = statement.column_count();
        let mut rows = statement.query([]).map_err(unreadable)?;
        while let Some(row) = rows.next().map_err(unreadable)? {
            let values: rusqlite::Result<Vec<_>> = (0..columns).map(|column| row.get_ref(column)).collect();
            values.and_then(|values| visit(&values)).map_err(unreadable)?;
        }
        Ok(())
    }

    /// Returns the fingerprint of the rows of a table with their row ids.
    pub fn fingerprint(&self, table: &Table) -> Result<Fingerprint, Failure> {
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

    /// Returns a hash of the schema and of all rows in their order. Unlike a checksum of the file, it covers
    /// the write-ahead log, and stays the same after a checkpoint.
    pub fn identity(&self) -> Result<String, Failure> {
        let mut hashes = Vec::new();
        for table in self.tables.iter().filter(|table| !table.is_virtual()) {
            hashes.extend(self.fingerprint(table)?.ordered.to_le_bytes());
        }
        let statements = self.objects.iter().map(|object| ValueRef::Text(object.sql.as_bytes()));
        let parts: Vec<_> = statements.chain([ValueRef::Blob(&hashes)]).collect();
        Ok(format!("{:032x}", row_hash(&parts)))
    }
}

impl Table {
    fn read(db: &Connection, object: &Object, mut kind: Kind, is_tree: bool) -> rusqlite::Result<Table> {
        let Object { name, sql, .. } = object;
        let listed = all(db, COLUMNS, [name], |row| {
            Ok(Column { name: row.get(0)?, declared_type: row.get(1)?, hidden: row.get(2)? })
        });
        let mut columns = match listed {
            // Its storage can be copied although SQLite cannot open it.
            Err(_) if object.is_virtual => {
                kind = Kind::Virtual(VirtualRows::Opaque);
                Vec::new()
            }
            columns => columns?,
        };
        let has_rowid = match kind {
            Kind::Internal => false,
            Kind::Virtual(_) => !is_tree,
            _ => db.query_row(HAS_SEPARATE_ROWID, [name], |row| row.get(0))?,
        };
        let rowid = if has_rowid { schema::rowid_name(&columns) } else { None };
        // The only hidden column with data is the one that FTS4 names in its option `languageid`.
        let has_data =
            |column: &Column| ![name.as_str(), "rank", "docid", "__langid"].contains(&&*column.name);
        columns.retain(|column| column.hidden == 0 || column.hidden == 1 && has_data(column));
        Ok(Table { name: name.clone(), sql: sql.clone(), kind, columns, rowid, fingerprint: OnceCell::new() })
    }

    fn without_columns(object: &Object) -> Table {
        let Object { name, sql, is_virtual, .. } = object;
        Table {
            name: name.clone(),
            sql: sql.clone(),
            kind: if *is_virtual { Kind::Virtual(VirtualRows::Opaque) } else { Kind::Ordinary },
            columns: Vec::new(),
            rowid: None,
            fingerprint: OnceCell::new(),
        }
    }

    /// Whether this is a virtual table.
    pub fn is_virtual(&self) -> bool {
        matches!(self.kind, Kind::Virtual(_))
    }

    /// Returns the columns as SQL, with the row id as the first one if it is wanted.
    pub fn column_names(&self, with_rowid: bool) -> Vec<String> {
        let rowid = if with_rowid { self.rowid.map(str::to_owned) } else { None };
        rowid.into_iter().chain(self.columns.iter().map(|column| identifier(&column.name))).collect()
    }
}

/// Opens a file for reading unless it has a `reader`, begins a transaction, and checks the file.
fn connect(path: &Path, reader: Option<Connection>) -> Result<(Connection, CheckedFile)> {
    const NO_STREAM: &str = "SQLite cannot read a pipe, a device or standard input. Save it as a file first";
    match std::fs::metadata(path) {
        Err(_) if path == Path::new("-") => bail!(NO_STREAM),
        Err(error) => return Err(error.into()),
        Ok(found) if found.is_dir() => bail!("this is a directory: name an SQLite file"),
        Ok(found) if !found.is_file() => bail!(NO_STREAM),
        // SQLite takes an empty file for an empty database, with which `restore` would only delete.
        Ok(found) if found.len() == 0 => bail!("the file is empty"),
        Ok(_) => {}
    }
    // SQLite gives other meanings to relative names such as `:memory:` and `file:a`.
    let path = std::path::absolute(path)?;
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let db = reader.map_or_else(|| Connection::open_with_flags(path, flags), Ok)?;
    db.execute_batch("BEGIN").map_err(obstacle)?;
    // The first read takes the lock, and waits some seconds for it.
    db.query_row("PRAGMA schema_version", [], |_| Ok(())).map_err(obstacle)?;
    let verdict = check(&db, false).reword(|problem| format!("the file {problem}"))?;
    Ok((db, verdict))
}

/// Explains why the first read of a file has failed.
fn obstacle(error: rusqlite::Error) -> anyhow::Error {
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

/// Converts an error of a read of the file.
pub fn unreadable(error: rusqlite::Error) -> Failure {
    anyhow!(error).context("the file cannot be read").into()
}
