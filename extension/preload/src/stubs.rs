//! Installs stub VFS methods that start our SQLite extension only when an application first needs it.
//!
//! The command `dqlite run` preloads this library into an unmodified application, so that the application can
//! use databases in a dqlite cluster. Such a database is named by a URI that lists servers, or by a [link
//! file]: a small text file that stands in place of an SQLite file and contains such a URI. Plain SQLite
//! understands neither. Our SQLite extension `vfs.so` does, once it has been started by a call of its entry
//! point.
//!
//! At its start, the extension commits a trial transaction, to check that it is compatible with the
//! application's SQLite. A process that opens only local files does not need that work.
//!
//! [`install`] loads `vfs.so`, but does not start it. It replaces `xOpen` and `xFullPathname` in SQLite's own
//! `unix` VFS with stubs, and registers a copy of that VFS under the name `dqlite`. The stubs pass local
//! files on to SQLite's original methods. The first time a stub sees a database in a cluster, it starts the
//! extension and forwards the call to the extension. A process that opens only local files never starts the
//! extension.
//!
//! When the extension starts, it overwrites the stubs with its own methods, in the same `sqlite3_vfs`
//! objects. So no connection ever has to switch to another VFS, not even a connection that was opened before
//! the extension started.
//!
//! [link file]: ../../../docs/internals/glossary.md#link-file

use std::cell::Cell;
use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::{fs, ptr};

use crate::c_types::{
    CANTOPEN, LOCAL_VFS, NAMED_VFS, OK, OPEN_MAIN_DB, OPEN_PRIVATECACHE, OPEN_READWRITE, OTHER_LOCAL_VFSES,
    Sqlite3File, Sqlite3Vfs,
};
use crate::file_name::cluster_parameters;
use crate::link_file::{self, START_BYTES};
use crate::linker::Library;
use crate::overlay::{Copies, replace_methods};
use crate::{OpenV2, load_extension, report};

type Find = unsafe extern "C" fn(*const c_char) -> *mut Sqlite3Vfs;
type Register = unsafe extern "C" fn(*mut Sqlite3Vfs, c_int) -> c_int;
type Parameter = unsafe extern "C" fn(*const c_char, *const c_char) -> *const c_char;
type ExtensionInit = unsafe extern "C" fn(*mut c_void, *mut *mut c_char, *const c_void) -> c_int;
type ReportLocalFile = unsafe extern "C" fn(*const c_char) -> bool;

/// State of one copy of SQLite in which the stubs are installed.
struct StubbedSqlite {
    /// Handle that keeps the SQLite library loaded.
    sqlite: Library,
    /// The VFS that is registered as `dqlite`.
    named: *mut Sqlite3Vfs,
    /// This copy's `sqlite3_uri_parameter`.
    parameter: Parameter,
    /// The function of `vfs.so` that tells `dqlite run --lock` of a local database, and returns whether the
    /// extension must open that database.
    report_local_file: Option<ReportLocalFile>,
}

static COPIES: Copies<StubbedSqlite> = Copies::new();
/// Serializes the installation of the stubs. While a thread holds this lock, it waits neither for the dynamic
/// linker nor for SQLite's initialization.
static INSTALLING: Mutex<()> = Mutex::new(());

thread_local! {
    /// The `sqlite3_api_routines` table that SQLite most recently passed to our automatic extension on this
    /// thread. See `table_of_routines`.
    static TABLE: Cell<*const c_void> = const { Cell::new(ptr::null()) };
}

/// Installs the stubs in `sqlite`, unless it already has the stubs or the extension. Initializes SQLite as a
/// side effect.
///
/// Returns `None` if the library lacks a required function or a suitable `unix` VFS.
pub fn install(sqlite: Library) -> Option<()> {
    // SAFETY: `Find` is the type of `sqlite3_vfs_find`.
    let find: Find = unsafe { sqlite.function(c"sqlite3_vfs_find") }?;
    // SAFETY: `name` is a C string.
    let find = |name: &CStr| Some(unsafe { find(name.as_ptr()) }).filter(|vfs| !vfs.is_null());
    if find(NAMED_VFS).is_some() {
        return Some(());
    }
    // SAFETY: `Register` is the type of `sqlite3_vfs_register`.
    let register: Register = unsafe { sqlite.function(c"sqlite3_vfs_register") }?;
    // SAFETY: `Parameter` is the type of `sqlite3_uri_parameter`.
    let parameter: Parameter = unsafe { sqlite.function(c"sqlite3_uri_parameter") }?;
    // SAFETY: SQLite returns a valid VFS.
    let local = find(LOCAL_VFS).filter(|&local| unsafe { (*local).version } >= 3)?;
    // Load `vfs.so` early, because a daemon may be unable to read the file later. A failure is reported when
    // the application first opens a database in a cluster.
    let extension = load_extension().ok();
    // SAFETY: `ReportLocalFile` is the type of that function.
    let report_local_file = extension.and_then(|it| unsafe { it.function(c"dqlite_vfs_report_local_file") });
    let _installing = INSTALLING.lock().unwrap_or_else(PoisonError::into_inner);
    if find(NAMED_VFS).is_some() {
        return Some(());
    }
    // SAFETY: `local` has version 3 or higher, as checked above.
    let original = unsafe { Sqlite3Vfs::copy_of(local, LOCAL_VFS) };
    let ours = Sqlite3Vfs { open, full_path, ..original };
    let named = Box::into_raw(Box::new(Sqlite3Vfs { name: NAMED_VFS.as_ptr(), ..ours }));
    COPIES.add(original, StubbedSqlite { sqlite, named, parameter, report_local_file });
    for vfs in OTHER_LOCAL_VFSES.into_iter().filter_map(find).chain([local]) {
        // SAFETY: SQLite has returned `vfs`, and the stubs open only the kind of file that `vfs` opened
        // before.
        unsafe { replace_methods(vfs, &ours) };
    }
    // SAFETY: the VFS is never freed.
    unsafe { register(named, 0) };
    Some(())
}

impl StubbedSqlite {
    /// Starts the extension and returns a VFS that has the extension's methods. On failure, prints why the
    /// database `name` cannot be opened and returns `None`.
    fn extension(&self, name: &CStr) -> Option<*mut Sqlite3Vfs> {
        let started = catch_unwind(AssertUnwindSafe(|| self.start_extension()));
        match started.unwrap_or_else(|_| Err("internal error".into())) {
            Ok(()) => Some(self.named),
            Err(reason) => {
                report(&format!("cannot open {}: {reason}", name.to_string_lossy().escape_debug()));
                None
            }
        }
    }

    fn start_extension(&self) -> Result<(), String> {
        // Wait for `install` to finish: another thread can call a stub before all VFSes are registered.
        drop(INSTALLING.lock());
        // SAFETY: `ExtensionInit` is the type of `sqlite3_vfs_init`.
        let entry_point: Option<ExtensionInit> = unsafe { load_extension()?.function(c"sqlite3_vfs_init") };
        let entry_point = entry_point.ok_or("the vfs.so beside preload.so is not dqlite's extension")?;
        let table = table_of_routines(&self.sqlite);
        let table = table.ok_or("the program's SQLite was built without support for extensions")?;
        let mut message = ptr::null_mut();
        // SAFETY: the entry point ignores its connection argument, so null is allowed.
        unsafe { entry_point(ptr::null_mut(), &raw mut message, table) };
        if !message.is_null() {
            // SAFETY: `message` is a C string. It is leaked, which is acceptable because the open fails
            // anyway.
            let message = unsafe { CStr::from_ptr(message) }.to_string_lossy();
            return Err(message.trim_start_matches("dqlite: ").into());
        }
        // The extension has succeeded, so it should have replaced the stub.
        // SAFETY: the VFS is never freed.
        if unsafe { (*self.named).open } as usize == open as *const () as usize {
            return Err("vfs.so and preload.so are of different releases: install both again".into());
        }
        Ok(())
    }
}

/// Returns the `sqlite3_api_routines` table that SQLite passes to extensions.
///
/// The table is obtained by registering an automatic extension and opening an in-memory database. Unlike
/// `sqlite3_load_extension`, this also works where the loading of extensions is turned off.
fn table_of_routines(sqlite: &Library) -> Option<*const c_void> {
    type Automatic = unsafe extern "C" fn(ExtensionInit) -> c_int;
    extern "C" fn keep(_: *mut c_void, _: *mut *mut c_char, table: *const c_void) -> c_int {
        TABLE.set(table);
        OK
    }
    // SAFETY: `Automatic` is the type of `sqlite3_auto_extension`.
    let add: Automatic = unsafe { sqlite.function(c"sqlite3_auto_extension") }?;
    // SAFETY: these are the types of `sqlite3_open_v2` and `sqlite3_close`.
    let (open, close): (OpenV2, unsafe extern "C" fn(*mut c_void) -> c_int) =
        unsafe { (sqlite.function(c"sqlite3_open_v2")?, sqlite.function(c"sqlite3_close")?) };
    let mut connection = ptr::null_mut();
    TABLE.set(ptr::null());
    // SAFETY: `keep` has the signature of an entry point. It is never unregistered, because other threads may
    // be iterating over SQLite's list of automatic extensions.
    unsafe { add(keep) };
    // SAFETY: both names are C strings, and `connection` is writable.
    unsafe {
        open(
            c":memory:".as_ptr(),
            &raw mut connection,
            OPEN_READWRITE | OPEN_PRIVATECACHE,
            LOCAL_VFS.as_ptr(),
        )
    };
    // SAFETY: a connection must be closed even if it failed to open, and `sqlite3_close` accepts null.
    unsafe { close(connection) };
    Some(TABLE.get()).filter(|table| !table.is_null())
}

/// Returns whether `dqlite link` has left its hidden record beside `name`, or beside the file to which the
/// symbolic link `name` leads. The marker of a mount has the same file name, but needs no extension.
fn is_recorded_link(name: &Path) -> bool {
    let has_record = |path: &Path| {
        let record = link_file::record_path(path);
        let may_be_record =
            |found: fs::Metadata| found.is_file() && found.len() <= link_file::LINK_BYTES_MAX as u64;
        record.metadata().is_ok_and(may_be_record)
            && fs::read(record).is_ok_and(|content| link_file::Uri::from_link(&content).is_ok())
    };
    has_record(name) || name.is_symlink() && name.canonicalize().is_ok_and(|target| has_record(&target))
}

/// Stub for `xFullPathname`. Starts the extension if `name` is a URI that names a cluster, or a link file.
/// The extension needs `name`, because `xOpen` gets a path in which symbolic links are already resolved.
unsafe extern "C" fn full_path(
    vfs: *mut Sqlite3Vfs,
    name: *const c_char,
    room: c_int,
    path: *mut c_char,
) -> c_int {
    // SAFETY: `install` adds the SQLite copy to `COPIES` before it puts this method into a VFS.
    let sqlite = unsafe { COPIES.of(vfs) };
    // SAFETY: SQLite passes a C string.
    let text = unsafe { CStr::from_ptr(name) };
    // SAFETY: SQLite passes a C string.
    let is_uri =
        link_file::uri_in(text.to_bytes()).is_some() || unsafe { cluster_parameters(name) }.is_some();
    if !is_uri && !is_recorded_link(Path::new(OsStr::from_bytes(text.to_bytes()))) {
        // SAFETY: SQLite's arguments are forwarded to the original method.
        return unsafe { ((*sqlite.local).full_path)(sqlite.local, name, room, path) };
    }
    let Some(extension) = sqlite.state.extension(text) else { return CANTOPEN };
    // SAFETY: SQLite's arguments are forwarded to the extension's method.
    unsafe { ((*extension).full_path)(extension, name, room, path) }
}

/// Stub for `xOpen`. Starts the extension if the URI asks for a cluster, if the file is a link file, or if
/// the path has the hidden record that `dqlite link` writes next to a link file. Under
/// `dqlite run --lock`, also starts it for a local file beside a link.
unsafe extern "C" fn open(
    vfs: *mut Sqlite3Vfs,
    path: *const c_char,
    file: *mut Sqlite3File,
    flags: c_int,
    granted: *mut c_int,
) -> c_int {
    // SAFETY: `install` adds the SQLite copy to `COPIES` before it puts this method into a VFS.
    let sqlite = unsafe { COPIES.of(vfs) };
    // SAFETY: SQLite's arguments are forwarded unchanged. That includes `vfs`, from which SQLite's method
    // chooses the locking style of the file.
    let open_with = move |next: *mut Sqlite3Vfs| unsafe { ((*next).open)(vfs, path, file, flags, granted) };
    if path.is_null() || flags & OPEN_MAIN_DB == 0 {
        return open_with(sqlite.local);
    }
    // SAFETY: `path` is a C string.
    let text = unsafe { CStr::from_ptr(path) };
    // SAFETY: `path` is the path of a main database, as `sqlite3_uri_parameter` requires. The result is null
    // or a C string.
    let value = |name: &CStr| unsafe {
        (sqlite.state.parameter)(path, name.as_ptr()).as_ref().map(|text| CStr::from_ptr(text))
    };
    let asks_for_cluster = value(c"vfs") == Some(NAMED_VFS) || value(c"servers").is_some();
    let has_record = link_file::record_path(Path::new(OsStr::from_bytes(text.to_bytes()))).is_file();
    if !asks_for_cluster && !has_record {
        let code = open_with(sqlite.local);
        let mut start = [0; START_BYTES];
        if code != OK {
            return code;
        }
        // SAFETY: the file is open.
        if !unsafe { Sqlite3File::read_start(file, &mut start) } || !link_file::is_link(&start) {
            let report = sqlite.state.report_local_file.filter(|_| flags & OPEN_READWRITE != 0);
            // SAFETY: `path` is a C string.
            if !report.is_some_and(|report| unsafe { report(path) }) {
                return OK;
            }
        }
        // SAFETY: `file` has been passed to `xOpen`.
        unsafe { Sqlite3File::close(file) };
    }
    // SAFETY: SQLite passes writable memory for a file. Null methods tell SQLite that the file is not open.
    unsafe { (*file).methods = ptr::null() };
    sqlite.state.extension(text).map_or(CANTOPEN, open_with)
}
