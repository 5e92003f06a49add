//! Implements read-only virtual tables whose rows a Rust closure computes each time they are queried.
//!
//! A node uses such tables to report its state, for example its servers and its running statements. Any SQL
//! client can then monitor the cluster with a plain SELECT, and needs no special protocol.
//!
//! The tables must not become part of a replicated database. So they are *eponymous* in SQLite's terms: a
//! table exists on a connection as soon as [`SqliteConnection::add_table`] has added it, without CREATE
//! VIRTUAL TABLE. It appears in no schema, dump or backup, and a real table with the same name hides it.
//! Views and triggers may not read it, because they are stored in the database, and would fail on a server
//! that does not have the table.

use std::ffi::{CString, c_char, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;
use std::sync::Arc;

use super::{Error, SqliteConnection, ffi};

/// One value in a row of a [`VirtualTable`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TableCell {
    /// `NULL`.
    Null,
    /// `INTEGER`.
    Integer(i64),
    /// `TEXT`, which need not be UTF-8.
    Text(Vec<u8>),
}

impl<T: Into<TableCell>> From<Option<T>> for TableCell {
    fn from(value: Option<T>) -> TableCell {
        value.map_or(TableCell::Null, Into::into)
    }
}

impl From<u64> for TableCell {
    fn from(number: u64) -> TableCell {
        // Server ids use all 64 bits, so large values wrap to negative numbers. Clients and SQLite convert
        // them in the same way.
        TableCell::Integer(number as i64)
    }
}

impl From<bool> for TableCell {
    fn from(value: bool) -> TableCell {
        TableCell::Integer(value.into())
    }
}

impl From<&str> for TableCell {
    fn from(text: &str) -> TableCell {
        TableCell::Text(text.into())
    }
}

impl From<String> for TableCell {
    fn from(text: String) -> TableCell {
        TableCell::Text(text.into())
    }
}

/// All rows of a [`VirtualTable`], each with one cell for every column.
pub type TableRows = Vec<Vec<TableCell>>;

/// The definition of a virtual table. One `VirtualTable` can be added to many connections.
pub struct VirtualTable {
    name: CString,
    columns: &'static [(&'static str, &'static str)],
    /// The `CREATE TABLE` statement that declares the columns to SQLite.
    declaration: CString,
    compute: Box<dyn Fn() -> TableRows + Send + Sync>,
    /// If set, every statement that reads the table fails with this message.
    refusal: Option<CString>,
}

impl std::fmt::Debug for VirtualTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Table").field("name", &self.name).finish_non_exhaustive()
    }
}

impl VirtualTable {
    /// Creates a table. `columns` has the name and the SQL type of each column. `compute` returns all rows,
    /// each with a value for every column.
    ///
    /// `compute` is called while the SQLite connection is locked. So it must be quick, and may take only
    /// those locks that come after a connection's lock in the lock order (`lock_order`).
    pub fn new(
        name: &str,
        columns: &'static [(&'static str, &'static str)],
        compute: impl Fn() -> TableRows + Send + Sync + 'static,
    ) -> VirtualTable {
        let list = columns.iter().map(|(name, kind)| format!("{name} {kind}")).collect::<Vec<_>>().join(", ");
        let text = |text: String| CString::new(text).expect("names in the source have no NUL");
        let declaration = text(format!("CREATE TABLE x({list})"));
        VirtualTable {
            name: text(name.to_owned()),
            columns,
            declaration,
            compute: Box::new(compute),
            refusal: None,
        }
    }

    /// Returns a table with the same name and columns, whose rows are this table's rows after `filter` has
    /// modified them. Used to hide what a client has no right to see.
    pub fn filtered(
        self: &Arc<VirtualTable>,
        filter: impl Fn(&mut TableRows) + Send + Sync + 'static,
    ) -> VirtualTable {
        let whole = self.clone();
        VirtualTable::new(self.name(), self.columns, move || {
            let mut rows = whole.rows();
            filter(&mut rows);
            rows
        })
    }

    /// Returns a table with the same name and columns, which fails every read with `SQLITE_AUTH` and
    /// `message`.
    pub fn refusing(&self, message: &str) -> VirtualTable {
        let refusal = Some(CString::new(message).unwrap_or_default());
        VirtualTable { refusal, ..VirtualTable::new(self.name(), self.columns, TableRows::new) }
    }

    /// Returns the name by which SQL refers to the table.
    pub fn name(&self) -> &str {
        self.name.to_str().expect("the name was a text")
    }

    /// Returns the names of the columns.
    pub fn columns(&self) -> impl ExactSizeIterator<Item = &'static str> {
        self.columns.iter().map(|(name, _)| *name)
    }

    pub(super) fn has_name(&self, name: &[u8]) -> bool {
        self.name.as_bytes().eq_ignore_ascii_case(name)
    }

    /// Computes the table's current rows.
    pub fn rows(&self) -> TableRows {
        (self.compute)()
    }
}

/// A [`VirtualTable`] as one connection has opened it. SQLite refers to this struct through a pointer to its
/// first field.
#[repr(C)]
struct OpenTable {
    base: ffi::sqlite3_vtab,
    table: Arc<VirtualTable>,
}

/// A cursor over the rows that were computed for one scan. SQLite refers to this struct through a pointer to
/// its first field.
#[repr(C)]
struct Cursor {
    base: ffi::sqlite3_vtab_cursor,
    rows: TableRows,
    position: usize,
}

/// The callbacks of all our virtual tables. Without `xCreate`, a table is eponymous and needs no CREATE.
/// Without `xUpdate`, it is read-only.
static MODULE: ffi::sqlite3_module = ffi::sqlite3_module {
    xConnect: Some(connect),
    xBestIndex: Some(best_index),
    xDisconnect: Some(disconnect),
    xDestroy: Some(disconnect),
    xOpen: Some(open),
    xClose: Some(close),
    xFilter: Some(filter),
    xNext: Some(next),
    xEof: Some(eof),
    xColumn: Some(column),
    xRowid: Some(rowid),
    // SAFETY: the struct consists of an integer and optional function pointers, for which all zeros are
    // valid. The remaining fields cannot be listed, because they depend on the version of the bindings.
    ..unsafe { std::mem::zeroed() }
};

impl SqliteConnection {
    /// Adds a table to this connection. It replaces any table of the same name that was added earlier.
    pub fn add_table(&self, table: &Arc<VirtualTable>) -> Result<(), Error> {
        let _guard = self.inner.enter();
        let handle = self.inner.handle();
        let name = table.name.as_ptr();
        self.inner.noticed().add_table(table);
        let data = Arc::into_raw(table.clone()).cast_mut().cast();
        // SAFETY: the handle is open and locked, and the module is static. SQLite calls `release` once for
        // `data`, even if this call fails.
        let code = unsafe { ffi::sqlite3_create_module_v2(handle, name, &MODULE, data, Some(release)) };
        self.inner.check(code)
    }
}

/// Calls `body`, and turns a panic into an error of the statement, because a panic must not unwind through
/// SQLite.
fn guarded(body: impl FnOnce() -> c_int) -> c_int {
    catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|_| {
        tracing::error!("internal error: a table about the node has panicked");
        ffi::SQLITE_INTERNAL
    })
}

unsafe extern "C" fn release(data: *mut c_void) {
    // SAFETY: `add_table` made the pointer with `Arc::into_raw`, and SQLite calls this once.
    drop(unsafe { Arc::from_raw(data.cast::<VirtualTable>()) });
}

unsafe extern "C" fn connect(
    handle: *mut ffi::sqlite3,
    data: *mut c_void,
    _: c_int,
    _: *const *const c_char,
    out: *mut *mut ffi::sqlite3_vtab,
    _: *mut *mut c_char,
) -> c_int {
    let data = data.cast::<VirtualTable>();
    // SAFETY: the module owns a reference as long as it is registered, and this call adds one.
    unsafe { Arc::increment_strong_count(data) };
    // SAFETY: the reference was added above.
    let table = unsafe { Arc::from_raw(data) };
    // SAFETY: the handle is the connection that is calling `xConnect`, and the text ends with a NUL.
    let code = unsafe { ffi::sqlite3_declare_vtab(handle, table.declaration.as_ptr()) };
    if code != ffi::SQLITE_OK {
        return code;
    }
    // SAFETY: this call is allowed during `xConnect`. This option has no further argument.
    unsafe { ffi::sqlite3_vtab_config(handle, ffi::SQLITE_VTAB_DIRECTONLY) };
    let base = ffi::sqlite3_vtab { pModule: ptr::null(), nRef: 0, zErrMsg: ptr::null_mut() };
    let open = Box::into_raw(Box::new(OpenTable { base, table }));
    // SAFETY: SQLite passes the address of its own variable.
    unsafe { out.write(open.cast()) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn disconnect(table: *mut ffi::sqlite3_vtab) -> c_int {
    // SAFETY: `connect` made the pointer with `Box::into_raw`, and SQLite calls this once.
    drop(unsafe { Box::from_raw(table.cast::<OpenTable>()) });
    ffi::SQLITE_OK
}

/// Tells SQLite that a table is small, and that every use reads all of it.
unsafe extern "C" fn best_index(_: *mut ffi::sqlite3_vtab, info: *mut ffi::sqlite3_index_info) -> c_int {
    // SAFETY: SQLite passes its own object, which no other thread uses.
    let info = unsafe { &mut *info };
    info.estimatedCost = 100.0;
    info.estimatedRows = 10;
    ffi::SQLITE_OK
}

unsafe extern "C" fn open(_: *mut ffi::sqlite3_vtab, out: *mut *mut ffi::sqlite3_vtab_cursor) -> c_int {
    let base = ffi::sqlite3_vtab_cursor { pVtab: ptr::null_mut() };
    let cursor = Box::into_raw(Box::new(Cursor { base, rows: Vec::new(), position: 0 }));
    // SAFETY: SQLite passes the address of its own variable.
    unsafe { out.write(cursor.cast()) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn close(cursor: *mut ffi::sqlite3_vtab_cursor) -> c_int {
    // SAFETY: `open` made the pointer with `Box::into_raw`, and SQLite calls this once.
    drop(unsafe { Box::from_raw(cursor.cast::<Cursor>()) });
    ffi::SQLITE_OK
}

/// Computes the rows and goes to the first one.
unsafe extern "C" fn filter(
    cursor: *mut ffi::sqlite3_vtab_cursor,
    _: c_int,
    _: *const c_char,
    _: c_int,
    _: *mut *mut ffi::sqlite3_value,
) -> c_int {
    // SAFETY: SQLite has set the table of the cursor after `open`, and keeps it until `close`.
    let table = unsafe { &mut *(*cursor).pVtab.cast::<OpenTable>() };
    if let Some(refusal) = &table.table.refusal {
        // SAFETY: both texts end with a NUL. SQLite takes the message after this call, and frees it.
        table.base.zErrMsg = unsafe { ffi::sqlite3_mprintf(c"%s".as_ptr(), refusal.as_ptr()) };
        return ffi::SQLITE_AUTH;
    }
    // SAFETY: `open` made the cursor, and SQLite makes one call for it at a time.
    let cursor = unsafe { &mut *cursor.cast::<Cursor>() };
    guarded(|| {
        cursor.rows = table.table.rows();
        cursor.position = 0;
        ffi::SQLITE_OK
    })
}

unsafe extern "C" fn next(cursor: *mut ffi::sqlite3_vtab_cursor) -> c_int {
    // SAFETY: as for the cursor in `filter`.
    let cursor = unsafe { &mut *cursor.cast::<Cursor>() };
    cursor.position += 1;
    ffi::SQLITE_OK
}

unsafe extern "C" fn eof(cursor: *mut ffi::sqlite3_vtab_cursor) -> c_int {
    // SAFETY: as for the cursor in `filter`.
    let cursor = unsafe { &*cursor.cast::<Cursor>() };
    (cursor.position >= cursor.rows.len()).into()
}

unsafe extern "C" fn column(
    cursor: *mut ffi::sqlite3_vtab_cursor,
    result: *mut ffi::sqlite3_context,
    column: c_int,
) -> c_int {
    // SAFETY: as for the cursor in `filter`.
    let cursor = unsafe { &*cursor.cast::<Cursor>() };
    let row = cursor.rows.get(cursor.position);
    match row.and_then(|row| row.get(usize::try_from(column).ok()?)) {
        // SAFETY: `result` is the context that SQLite has passed for this call.
        Some(TableCell::Integer(number)) => unsafe { ffi::sqlite3_result_int64(result, *number) },
        Some(TableCell::Text(text)) => {
            let start = text.as_ptr().cast();
            let len = text.len() as u64;
            let copy = ffi::SQLITE_TRANSIENT();
            let encoding = ffi::SQLITE_UTF8 as u8;
            // SAFETY: as for `Integer`. SQLite copies the `len` readable bytes during the call.
            unsafe { ffi::sqlite3_result_text64(result, start, len, copy, encoding) }
        }
        // SAFETY: as for `Integer`.
        Some(TableCell::Null) | None => unsafe { ffi::sqlite3_result_null(result) },
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn rowid(cursor: *mut ffi::sqlite3_vtab_cursor, out: *mut ffi::sqlite3_int64) -> c_int {
    // SAFETY: as for the cursor in `filter`.
    let cursor = unsafe { &*cursor.cast::<Cursor>() };
    // SAFETY: SQLite passes the address of its own variable.
    unsafe { out.write(cursor.position as i64) };
    ffi::SQLITE_OK
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::{SqliteStep, SqliteValue};

    const COLUMNS: &[(&str, &str)] = &[("n", "INTEGER"), ("name", "TEXT")];

    /// Returns a connection to a new database in memory, with the table `info`.
    fn connection(compute: impl Fn() -> TableRows + Send + Sync + 'static) -> SqliteConnection {
        let connection = SqliteConnection::open(c":memory:", c"unix", None).unwrap();
        connection.add_table(&Arc::new(VirtualTable::new("info", COLUMNS, compute))).unwrap();
        connection
    }

    fn two_rows() -> TableRows {
        vec![vec![7u64.into(), "seven".into()], vec![None::<u64>.into(), "".into()]]
    }

    /// Returns the first value of the first row as a text, or the error.
    fn first(connection: &SqliteConnection, sql: &str) -> Result<String, String> {
        let prepared = connection.prepare(sql.as_bytes()).map_err(|error| error.message)?;
        let mut statement = prepared.statement.unwrap();
        match statement.step().map_err(|error| error.message)? {
            SqliteStep::Done => Ok("no row".into()),
            SqliteStep::Row => match statement.run().value(0).unwrap() {
                SqliteValue::Text(text) => Ok(String::from_utf8_lossy(text).into_owned()),
                SqliteValue::Integer(number) => Ok(number.to_string()),
                other => Ok(format!("{other:?}")),
            },
        }
    }

    #[test]
    fn a_table_is_read_like_any_other_and_is_in_no_schema() {
        let connection = connection(two_rows);
        assert_eq!(first(&connection, "SELECT name FROM info WHERE n = 7").unwrap(), "seven");
        assert_eq!(first(&connection, "SELECT count(*) FROM info a, info b").unwrap(), "4");
        assert_eq!(first(&connection, "SELECT n IS NULL FROM info WHERE name = ''").unwrap(), "1");
        assert_eq!(first(&connection, "SELECT count(*) FROM sqlite_schema").unwrap(), "0");
        let statement = connection.prepare(b"SELECT * FROM info").unwrap().statement.unwrap();
        assert!(!statement.writes(), "such a statement would wait for other writers");
    }

    #[test]
    fn a_table_cannot_be_changed_and_views_cannot_depend_on_it() {
        let connection = connection(two_rows);
        for sql in [
            "INSERT INTO info VALUES (1, 'one')",
            "DELETE FROM info",
            "DROP TABLE info",
            "ALTER TABLE info ADD COLUMN more",
            "CREATE VIRTUAL TABLE other USING info",
            "CREATE INDEX i ON info (n)",
        ] {
            assert!(first(&connection, sql).is_err(), "{sql}");
        }
        connection.execute(b"CREATE VIEW v AS SELECT * FROM info").unwrap();
        let refused = first(&connection, "SELECT * FROM v").unwrap_err();
        assert!(refused.contains("unsafe use of virtual table"), "{refused}");
    }

    #[test]
    fn a_table_of_the_database_with_this_name_wins() {
        let connection = connection(two_rows);
        let mut old = connection.prepare(b"SELECT count(*) FROM info").unwrap().statement.unwrap();
        assert_eq!((old.step(), old.run().value(0)), (Ok(SqliteStep::Row), Ok(SqliteValue::Integer(2))));
        old.reset();
        connection.execute(b"CREATE TABLE info (own); INSERT INTO info VALUES ('mine')").unwrap();
        assert_eq!(first(&connection, "SELECT own FROM info").unwrap(), "mine");
        assert_eq!((old.step(), old.run().value(0)), (Ok(SqliteStep::Row), Ok(SqliteValue::Integer(1))));
        old.reset();
        connection.execute(b"DROP TABLE info").unwrap();
        assert_eq!(first(&connection, "SELECT name FROM info").unwrap(), "seven");
    }

    #[test]
    fn scripts_may_drop_their_own_table_of_this_name_before_they_create_it() {
        let connection = connection(two_rows);
        for _ in 0..2 {
            connection.execute(b"DROP TABLE IF EXISTS info; CREATE TABLE info (own)").unwrap();
        }
        connection
            .execute(b"DROP TABLE info; DROP VIEW IF EXISTS info; CREATE VIEW info AS SELECT 5")
            .unwrap();
        assert_eq!(first(&connection, "SELECT * FROM info").unwrap(), "5");
        connection.execute(b"DROP VIEW info").unwrap();
        assert_eq!(first(&connection, "DROP TABLE info").unwrap_err(), "no such table: info");
    }

    #[test]
    fn a_panic_fails_the_statement_and_nothing_else() {
        let connection = connection(|| panic!("broken"));
        assert!(first(&connection, "SELECT * FROM info").is_err());
        assert_eq!(first(&connection, "SELECT 1").unwrap(), "1");
    }
}
