//! Calls SQLite's C API through the `sqlite3_api_routines` table that SQLite passes to a loadable extension.
//!
//! The extension links no SQLite, because it must use the copy that the application already has. A C
//! extension keeps the table in a global variable (`SQLITE_EXTENSION_INIT2`). But a process may contain
//! several copies of SQLite, each of which can load this extension, so nothing here is global.
//! [`ApiRoutinesTable::routines`] checks the version of one copy and extracts the needed function pointers
//! into a [`Routines`] value, whose methods wrap them.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr;

use dqlite_protocol::sql_tokens::{SqlToken, next_token};

use super::c_types::{OK, OPEN_CREATE, OPEN_PRIVATECACHE, OPEN_READWRITE, Sqlite3Vfs};

/// The oldest SQLite version that the extension is tested with and accepts.
const VERSION_MIN: c_int = 3_034_000;
/// The first SQLite version that has `sqlite3_db_name`.
const VERSION_WITH_DB_NAME: c_int = 3_039_000;
/// `SQLITE_TXN_WRITE`, a result of `sqlite3_txn_state`.
const TRANSACTION_WRITES: c_int = 2;

type RowCallback = unsafe extern "C" fn(*mut c_void, c_int, *mut *mut c_char, *mut *mut c_char) -> c_int;

/// The functions of one copy of SQLite. They stay valid for as long as that SQLite can call the extension.
#[derive(Clone, Copy)]
pub struct Routines {
    close: unsafe extern "C" fn(*mut c_void) -> c_int,
    exec:
        unsafe extern "C" fn(*mut c_void, *const c_char, RowCallback, *mut c_void, *mut *mut c_char) -> c_int,
    open_v2: unsafe extern "C" fn(*const c_char, *mut *mut c_void, c_int, *const c_char) -> c_int,
    vfs_find: unsafe extern "C" fn(*const c_char) -> *mut Sqlite3Vfs,
    vfs_register: unsafe extern "C" fn(*mut Sqlite3Vfs, c_int) -> c_int,
    vfs_unregister: unsafe extern "C" fn(*mut Sqlite3Vfs) -> c_int,
    log: unsafe extern "C" fn(c_int, *const c_char, ...),
    uri_parameter: unsafe extern "C" fn(*const c_char, *const c_char) -> *const c_char,
    uri_key: unsafe extern "C" fn(*const c_char, c_int) -> *const c_char,
    interrupt: unsafe extern "C" fn(*mut c_void),
    next_stmt: unsafe extern "C" fn(*mut c_void, *mut c_void) -> *mut c_void,
    stmt_busy: unsafe extern "C" fn(*mut c_void) -> c_int,
    stmt_readonly: unsafe extern "C" fn(*mut c_void) -> c_int,
    sql: unsafe extern "C" fn(*mut c_void) -> *const c_char,
    get_autocommit: unsafe extern "C" fn(*mut c_void) -> c_int,
    db_filename: unsafe extern "C" fn(*mut c_void, *const c_char) -> *const c_char,
    txn_state: unsafe extern "C" fn(*mut c_void, *const c_char) -> c_int,
    db_name: Option<unsafe extern "C" fn(*mut c_void, c_int) -> *const c_char>,
    /// The allocator for strings that are handed to SQLite.
    pub texts: StringAllocator,
}

/// Properties of a statement that a connection is currently executing.
pub struct ActiveStatement {
    /// Whether the statement may modify pages in SQLite's cache, so that an error can leave them half
    /// modified.
    pub changes_pages: bool,
    /// Whether the statement's text mentions `integrity_check` or `quick_check`.
    pub is_check: bool,
    /// Whether the statement may be a query that SQLite runs internally on the `main` database. Such a query
    /// contains the word `main`, or has no SQL text.
    pub may_be_internal: bool,
    /// Whether this is the statement that `sqlite3_serialize` keeps running while it copies the pages.
    pub is_serialization: bool,
    pub maintenance: Option<Maintenance>,
}

/// A statement that writes, but adds no data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Maintenance {
    /// `PRAGMA journal_mode` or `PRAGMA wal_checkpoint`.
    Journal,
    Vacuum,
    VacuumInto,
}

/// Allocates strings that SQLite will free. Wraps `sqlite3_mprintf`, which every SQLite version has, so that
/// even an unsupported version can be given an error message.
#[derive(Clone, Copy)]
pub struct StringAllocator(unsafe extern "C" fn(*const c_char, ...) -> *mut c_char);

/// A pointer to `sqlite3_api_routines`, viewed as an array of function pointers. New SQLite releases only
/// append to the array.
#[derive(Clone, Copy)]
pub struct ApiRoutinesTable(*const *const c_void);

impl ApiRoutinesTable {
    /// Wraps the table, or returns `None` if `table` is null.
    ///
    /// # Safety
    ///
    /// `table` must be null, or the table that SQLite passes to an extension.
    pub unsafe fn new(table: *const c_void) -> Option<ApiRoutinesTable> {
        (!table.is_null()).then_some(ApiRoutinesTable(table.cast()))
    }

    /// Returns the function at index `position`. Fails if this SQLite was compiled without that function.
    ///
    /// # Safety
    ///
    /// The table of this SQLite version must have that index, and `F` must be the type of the function there.
    unsafe fn function<F: Copy>(self, position: usize) -> Result<F, String> {
        // SAFETY: the caller guarantees index and type. An omitted function is null, which reads as `None`.
        let function = unsafe { self.0.add(position).cast::<Option<F>>().read() };
        function.ok_or_else(|| "this SQLite was built without functions that a VFS needs".into())
    }

    /// Returns the allocator for strings. Works with every SQLite version.
    pub fn texts(self) -> Result<StringAllocator, String> {
        // SAFETY: `sqlite3_mprintf` has had this index since the first release of `sqlite3ext.h`.
        unsafe { self.function(69) }.map(StringAllocator)
    }

    /// Returns all functions that the extension needs. Fails if this SQLite is too old or lacks one of them.
    pub fn routines(self) -> Result<Routines, String> {
        // SAFETY: `sqlite3_libversion_number` has had this index since the first release of `sqlite3ext.h`.
        let version: extern "C" fn() -> c_int = unsafe { self.function(67) }?;
        let version = version();
        if version < VERSION_MIN {
            let major = version / 1_000_000;
            let minor = version / 1000 % 1000;
            return Err(format!("SQLite 3.34 or newer is needed, and this is {major}.{minor}"));
        }
        // SAFETY: indexes and types are those of `sqlite3ext.h` in SQLite 3.34, and in 3.39 for `db_name`.
        unsafe {
            Ok(Routines {
                close: self.function(16)?,
                exec: self.function(55)?,
                open_v2: self.function(135)?,
                vfs_find: self.function(141)?,
                vfs_register: self.function(142)?,
                vfs_unregister: self.function(143)?,
                log: self.function(167)?,
                uri_parameter: self.function(189)?,
                uri_key: self.function(245)?,
                interrupt: self.function(64)?,
                next_stmt: self.function(152)?,
                stmt_busy: self.function(184)?,
                stmt_readonly: self.function(185)?,
                sql: self.function(153)?,
                get_autocommit: self.function(60)?,
                db_filename: self.function(180)?,
                txn_state: self.function(252)?,
                db_name: if version >= VERSION_WITH_DB_NAME { self.function(264).ok() } else { None },
                texts: self.texts()?,
            })
        }
    }
}

fn c_string(text: &str) -> CString {
    CString::new(text.replace('\0', " ")).unwrap_or_default()
}

impl StringAllocator {
    /// Copies `text` into memory that SQLite can free. Returns null if no memory is left.
    pub fn allocate(self, text: &str) -> *mut c_char {
        // SAFETY: the format takes one string.
        unsafe { (self.0)(c"%s".as_ptr(), c_string(text).as_ptr()) }
    }
}

impl Routines {
    /// Writes to SQLite's error log.
    pub fn log(&self, code: c_int, text: &str) {
        // SAFETY: the format takes one string.
        unsafe { (self.log)(code, c"%s".as_ptr(), c_string(text).as_ptr()) }
    }

    /// Returns the VFS called `name`, or the default VFS if `name` is `None`.
    pub fn find(&self, name: Option<&CStr>) -> Option<*mut Sqlite3Vfs> {
        // SAFETY: the argument is null or a C string.
        let vfs = unsafe { (self.vfs_find)(name.map_or(ptr::null(), CStr::as_ptr)) };
        (!vfs.is_null()).then_some(vfs)
    }

    /// Registers `vfs` without making it the default.
    ///
    /// # Safety
    ///
    /// `vfs` must be fully initialized, and must live until it is unregistered and all its files are closed.
    pub unsafe fn register(&self, vfs: *mut Sqlite3Vfs) -> Result<(), String> {
        // SAFETY: promised by the caller.
        match unsafe { (self.vfs_register)(vfs, 0) } {
            OK => Ok(()),
            code => Err(format!("SQLite refuses the VFS with code {code}")),
        }
    }

    /// Removes `vfs` from SQLite's list of VFSes.
    ///
    /// # Safety
    ///
    /// `vfs` must be registered.
    pub unsafe fn unregister(&self, vfs: *mut Sqlite3Vfs) {
        // SAFETY: promised by the caller.
        unsafe { (self.vfs_unregister)(vfs) };
    }

    /// Returns the query parameters of the URI with which a database is being opened.
    ///
    /// # Safety
    ///
    /// `path` must be the pointer that SQLite has passed to `xOpen` for a main database.
    pub unsafe fn parameters(&self, path: *const c_char) -> Vec<(String, String)> {
        // SAFETY: `text` is called only with non-null results of the two functions below, which are C
        // strings.
        let text = |text: *const c_char| unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned();
        // SAFETY: promised by the caller.
        let keys = (0..).map(|position| unsafe { (self.uri_key)(path, position) });
        // SAFETY: promised by the caller. A key that exists has a value.
        let value = |key| unsafe { (self.uri_parameter)(path, key) };
        keys.take_while(|key| !key.is_null()).map(|key| (text(key), text(value(key)))).collect()
    }

    /// Sets the boolean URI parameter `name` to false, if the URI has it, by overwriting its value with `0`
    /// digits in SQLite's memory.
    ///
    /// # Safety
    ///
    /// `path` must be the pointer that SQLite has passed for a main database to a call of `xOpen` that is in
    /// progress.
    pub unsafe fn turn_off(&self, path: *const c_char, name: &CStr) {
        // SAFETY: promised by the caller.
        let value = unsafe { (self.uri_parameter)(path, name.as_ptr()) };
        if !value.is_null() {
            // SAFETY: SQLite returns a C string.
            let length = unsafe { CStr::from_ptr(value) }.count_bytes();
            // SAFETY: the string is in memory that SQLite has allocated for this file, and keeps its length.
            unsafe { value.cast_mut().write_bytes(b'0', length) };
        }
    }

    /// Whether `connection` has attached databases. Always false before SQLite 3.39, which has no API to list
    /// them.
    ///
    /// # Safety
    ///
    /// `connection` must be open, and must be calling the VFS.
    pub unsafe fn has_attached(&self, connection: *mut c_void) -> bool {
        // SAFETY: promised by the caller. The first two databases are `main` and `temp`.
        self.db_name.is_some_and(|name| !unsafe { name(connection, 2) }.is_null())
    }

    /// Whether `connection` is in an explicit transaction, that is, not in autocommit mode.
    ///
    /// # Safety
    ///
    /// `connection` must be open, and must be calling the VFS.
    pub unsafe fn has_begun(&self, connection: *mut c_void) -> bool {
        // SAFETY: promised by the caller.
        unsafe { (self.get_autocommit)(connection) == 0 }
    }

    /// Returns the schema name of the database whose main file was opened with the pointer `path`. Before
    /// SQLite 3.39, only `main` can be found.
    ///
    /// # Safety
    ///
    /// `connection` must be open, and must be calling the VFS.
    pub unsafe fn name_of(&self, connection: *mut c_void, path: *const c_char) -> Option<String> {
        // SAFETY: promised by the caller.
        let mut names = unsafe { self.names(connection) };
        // SAFETY: promised by the caller.
        let name = names.find(|name| unsafe { (self.db_filename)(connection, *name) } == path)?;
        // SAFETY: SQLite has returned a C string.
        Some(unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned())
    }

    /// Returns the schema name `main` and, since SQLite 3.39, the names of the attached databases.
    ///
    /// # Safety
    ///
    /// `connection` must be open, and must be calling the VFS for as long as the result is used.
    unsafe fn names(&self, connection: *mut c_void) -> impl Iterator<Item = *const c_char> {
        // SAFETY: promised by the caller.
        let name_at = move |position| self.db_name.map(|name| unsafe { name(connection, position) });
        [c"main".as_ptr()].into_iter().chain((2..).map_while(name_at)).take_while(|name| !name.is_null())
    }

    /// Whether the current transaction also writes to a database file that SQLite commits before the database
    /// that was opened with `path`. SQLite commits `main` first, and then the attached databases in order.
    ///
    /// # Safety
    ///
    /// `connection` must be open, and must be calling the VFS.
    pub unsafe fn writes_before(&self, connection: *mut c_void, path: *const c_char) -> bool {
        // SAFETY: promised by the caller.
        let file = |name| unsafe { (self.db_filename)(connection, name) };
        // SAFETY: the file name is a C string, which is empty or null for an in-memory database.
        let is_file = |name| unsafe { file(name).as_ref() }.is_some_and(|first| *first != 0);
        // SAFETY: promised by the caller.
        let writes = |name| unsafe { (self.txn_state)(connection, name) } == TRANSACTION_WRITES;
        // SAFETY: promised by the caller.
        let names = unsafe { self.names(connection) };
        names.take_while(|name| file(*name) != path).any(|name| is_file(name) && writes(name))
    }

    /// Sets the locking mode of the schema `database`, or of all schemas if it is `None`. Returns whether the
    /// pragma succeeded.
    ///
    /// # Safety
    ///
    /// `connection` must be open, and must be calling the VFS. The VFS must be ready to be called again from
    /// within this call.
    pub unsafe fn set_locking_mode(
        &self,
        connection: *mut c_void,
        database: Option<&str>,
        wanted: &str,
    ) -> bool {
        // SAFETY: promised by the caller.
        let mode = unsafe { self.pragma(connection, database, &format!("locking_mode = {wanted}")) };
        // Without a schema name, the pragma returns the mode of `main`, which is always exclusive if `main`
        // is an in-memory database. So any result counts as success.
        mode == wanted || database.is_none() && !mode.is_empty()
    }

    /// Runs a pragma on the schema `database` and returns its result, which is empty after an error.
    ///
    /// # Safety
    ///
    /// `connection` must be open, and must be calling the VFS. The VFS must be ready to be called again from
    /// within this call.
    pub unsafe fn pragma(&self, connection: *mut c_void, database: Option<&str>, pragma: &str) -> String {
        let prefix = database.map_or(String::new(), |name| format!("\"{}\".", name.replace('"', "\"\"")));
        let sql = c_string(&format!("PRAGMA {prefix}{pragma}"));
        let mut answer = String::new();
        // SAFETY: promised by the caller, and `keep` gets the `String` that it expects.
        unsafe { (self.exec)(connection, sql.as_ptr(), keep, (&raw mut answer).cast(), ptr::null_mut()) };
        answer
    }

    /// Describes the statements that `connection` is executing, including the queries that SQLite runs
    /// internally.
    ///
    /// # Safety
    ///
    /// `connection` must be open, and must be calling the VFS.
    pub unsafe fn running(&self, connection: *mut c_void) -> Vec<ActiveStatement> {
        let mut running = Vec::new();
        let mut statement = ptr::null_mut();
        loop {
            // SAFETY: promised by the caller. `statement` is null or belongs to this connection.
            statement = unsafe { (self.next_stmt)(connection, statement) };
            if statement.is_null() {
                return running;
            }
            // SAFETY: SQLite has just returned the statement.
            if unsafe { (self.stmt_busy)(statement) } == 0 {
                continue;
            }
            // SAFETY: SQLite has just returned the statement.
            let is_read_only = unsafe { (self.stmt_readonly)(statement) } != 0;
            // SAFETY: the SQL text of a statement is null or a C string.
            let sql = unsafe { (self.sql)(statement).as_ref().map(|sql| CStr::from_ptr(sql)) };
            let sql = sql.unwrap_or_default().to_string_lossy().to_ascii_lowercase();
            let mut rest = sql.as_bytes();
            let mut words = std::iter::from_fn(|| next_token(&mut rest).map(SqlToken::text));
            running.push(ActiveStatement {
                changes_pages: !is_read_only || sql.contains("rollback"),
                is_check: sql.contains("integrity_check") || sql.contains("quick_check"),
                may_be_internal: sql.is_empty()
                    || sql.split(|c: char| !c.is_alphanumeric()).any(|word| word == "main"),
                is_serialization: sql.starts_with("pragma \"") && sql.ends_with("\".page_count"),
                maintenance: match words.next() {
                    Some(b"vacuum") if words.any(|word| word == b"into") => Some(Maintenance::VacuumInto),
                    Some(b"vacuum") => Some(Maintenance::Vacuum),
                    Some(b"pragma") if sql.contains("journal_mode") || sql.contains("wal_checkpoint") => {
                        Some(Maintenance::Journal)
                    }
                    _ => None,
                },
            });
        }
    }

    /// Makes the running statements of `connection` fail with `SQLITE_INTERRUPT`.
    ///
    /// # Safety
    ///
    /// `connection` must be open.
    pub unsafe fn interrupt(&self, connection: *mut c_void) {
        // SAFETY: promised by the caller.
        unsafe { (self.interrupt)(connection) };
    }

    /// Opens `path` with the VFS `vfs`, executes `sql`, and closes the connection. Returns the first column
    /// of the last row, or SQLite's error code.
    pub fn execute(&self, vfs: &CStr, path: &CStr, sql: &CStr) -> Result<String, c_int> {
        let mut connection = ptr::null_mut();
        let mut last = String::new();
        let flags = OPEN_READWRITE | OPEN_CREATE | OPEN_PRIVATECACHE;
        // SAFETY: both names are C strings, and `connection` is writable.
        let mut code = unsafe { (self.open_v2)(path.as_ptr(), &raw mut connection, flags, vfs.as_ptr()) };
        if code == OK {
            // SAFETY: the connection is open, and `keep` gets the `String` that it expects.
            code = unsafe {
                (self.exec)(connection, sql.as_ptr(), keep, (&raw mut last).cast(), ptr::null_mut())
            };
        }
        // SAFETY: a connection must be closed even if it failed to open, and `sqlite3_close` accepts null.
        unsafe { (self.close)(connection) };
        if code == OK { Ok(last) } else { Err(code) }
    }
}

/// Callback for `sqlite3_exec` that stores the first column of each row in the `String` to which `last`
/// points.
unsafe extern "C" fn keep(last: *mut c_void, _: c_int, row: *mut *mut c_char, _: *mut *mut c_char) -> c_int {
    // SAFETY: a row has at least one column.
    let text = unsafe { *row };
    if !text.is_null() {
        // SAFETY: `last` points to a `String`, and SQLite passes columns as C strings.
        unsafe { *last.cast::<String>() = CStr::from_ptr(text).to_string_lossy().into_owned() };
    }
    OK
}
