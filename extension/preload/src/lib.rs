//! Lets an unmodified SQLite application open databases that are stored in a dqlite cluster.
//!
//! An application reaches such a database through a [link file]: a small text file that stands in place of an
//! SQLite file and names a database in a cluster. Plain SQLite refuses a link file as "not a database". Our
//! SQLite extension, `vfs.so`, can follow link files, but an unmodified application never loads that
//! extension. The command `dqlite run` therefore starts the application with this library, `preload.so`, in
//! `LD_PRELOAD`.
//!
//! This library interposes `sqlite3_open`, `sqlite3_open_v2`, `sqlite3_open16` and `sqlite3_os_init`. Each
//! replacement forwards the call to the real SQLite, and also installs small stub methods in the default VFS
//! of the caller's SQLite. The stubs pass ordinary files on to SQLite's original methods, and start the
//! extension the first time they meet a database in a cluster. The stubs recognize a link file only when
//! SQLite asks the VFS to open it. So SQLite has already interpreted URIs, relative paths and symbolic links,
//! and files that are opened with `ATTACH` are covered too.
//!
//! # Modules
//!
//! * `stubs` contains the stub methods and starts the extension.
//! * `linker` asks the dynamic linker which SQLite library the caller uses.
//! * `late_loading` detects an SQLite library that is loaded later in a way that bypasses the interposed
//!   functions.
//! * The other modules are source files that this library shares with the extension and with the client
//!   crate.
//!
//! [link file]: ../../../docs/internals/glossary.md#link-file

#[allow(dead_code, reason = "the extension uses the rest")]
#[path = "../../vfs/src/c_types.rs"]
mod c_types;
#[path = "../../vfs/src/file_name.rs"]
mod file_name;
mod late_loading;
#[allow(dead_code, reason = "the extension uses the rest")]
#[path = "../../../client/src/link_file.rs"]
mod link_file;
mod linker;
#[path = "../../vfs/src/overlay.rs"]
mod overlay;
#[path = "../../vfs/src/standard_error.rs"]
mod standard_error;
mod stubs;

use std::ffi::{CStr, c_char, c_int, c_void};
use std::panic::catch_unwind;
use std::ptr;
use std::sync::OnceLock;

use c_types::{CANTOPEN, ERROR, NOWHERE, OK, OPEN_CREATE, OPEN_READWRITE};
use linker::{Library, beside_this_library};

type OpenV2 = unsafe extern "C" fn(*const c_char, *mut *mut c_void, c_int, *const c_char) -> c_int;

/// Prints to standard error why a database cannot be opened, because SQLite's own error text does not give
/// the reason.
fn report(reason: &str) {
    standard_error::print(&format!("dqlite: {reason}"));
}

/// Loads `vfs.so` from the directory of this library, on the first successful call, and returns it. Loading
/// alone does not start the extension.
fn load_extension() -> Result<&'static Library, String> {
    static EXTENSION: OnceLock<Library> = OnceLock::new();
    if let Some(extension) = EXTENSION.get() {
        return Ok(extension);
    }
    let path = beside_this_library("vfs.so").ok_or("the preloaded library cannot find its directory")?;
    let loaded = Library::load(&path)
        .map_err(|reason| format!("{reason}. Install vfs.so in the same directory as preload.so"))?;
    Ok(EXTENSION.get_or_init(|| loaded))
}

/// Returns the SQLite library that the caller would use without `preload.so`, together with that library's
/// function `name`. Prints a message and returns `None` if the process has no such function.
///
/// # Safety
///
/// `F` must be the type of the function `name`.
unsafe fn real<F: Copy>(name: &CStr) -> Option<(Library, F)> {
    let sqlite = catch_unwind(|| Library::of_caller(name)).ok().flatten();
    // SAFETY: promised by the caller.
    let found = sqlite.and_then(|sqlite| unsafe { sqlite.function(name) }.map(|function| (sqlite, function)));
    if found.is_none() {
        report(&format!("the program calls {}, but has loaded no SQLite", name.to_string_lossy()));
    }
    found
}

/// Fails an open call in the way SQLite does when it cannot even allocate a connection: stores null in
/// `*connection`, and returns `SQLITE_CANTOPEN`.
unsafe fn fail(connection: *mut *mut c_void) -> c_int {
    // SAFETY: the application passes null or a writable pointer for the connection.
    if let Some(connection) = unsafe { connection.as_mut() } {
        *connection = ptr::null_mut();
    }
    CANTOPEN
}

/// Installs the stub methods and calls the real `sqlite3_open_v2`. Shared by `sqlite3_open` and
/// `sqlite3_open_v2`.
unsafe fn open(path: *const c_char, connection: *mut *mut c_void, flags: c_int, vfs: *const c_char) -> c_int {
    // SAFETY: `OpenV2` is the type of `sqlite3_open_v2`.
    let Some((sqlite, open)) = (unsafe { real::<OpenV2>(c"sqlite3_open_v2") }) else {
        // SAFETY: the application passes null or a writable pointer for the connection.
        return unsafe { fail(connection) };
    };
    stubs::install(sqlite);
    // SAFETY: `path` is null or a C string.
    let name = unsafe { path.as_ref().map(|path| CStr::from_ptr(path)) }.unwrap_or_default().to_bytes();
    // For a URI with an empty name, SQLite would silently create a temporary database without asking the VFS
    // to open it. Substitute a path that cannot be opened, so that the call fails.
    let is_unnamed = name.starts_with(b"file:?") && link_file::is_uri(name);
    if is_unnamed {
        report("the URI has no name of a database: write file:NAME?vfs=dqlite&servers=HOST:PORT");
    }
    // SAFETY: these are the caller's arguments, except that `path` may be another C string.
    unsafe { open(if is_unnamed { NOWHERE.as_ptr() } else { path }, connection, flags, vfs) }
}

/// Interposes SQLite's `sqlite3_open_v2`: installs the stub methods, then calls the real function.
///
/// # Safety
///
/// The arguments must be valid for SQLite's `sqlite3_open_v2`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_open_v2(
    path: *const c_char,
    connection: *mut *mut c_void,
    flags: c_int,
    vfs: *const c_char,
) -> c_int {
    // SAFETY: the caller's arguments are forwarded unchanged.
    unsafe { open(path, connection, flags, vfs) }
}

/// Interposes SQLite's `sqlite3_open`: installs the stub methods, then opens the database.
///
/// # Safety
///
/// The arguments must be valid for SQLite's `sqlite3_open`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_open(path: *const c_char, connection: *mut *mut c_void) -> c_int {
    // SAFETY: the caller's arguments are forwarded, with the flags that SQLite's `sqlite3_open` uses.
    unsafe { open(path, connection, OPEN_READWRITE | OPEN_CREATE, ptr::null()) }
}

/// Interposes SQLite's `sqlite3_open16`: installs the stub methods, then calls the real function.
///
/// The call cannot be redirected to `sqlite3_open_v2`, because `sqlite3_open16` also chooses the text
/// encoding of a new database.
///
/// # Safety
///
/// The arguments must be valid for SQLite's `sqlite3_open16`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_open16(path: *const c_void, connection: *mut *mut c_void) -> c_int {
    type Open16 = unsafe extern "C" fn(*const c_void, *mut *mut c_void) -> c_int;
    // SAFETY: `Open16` is the type of `sqlite3_open16`.
    let Some((sqlite, open)) = (unsafe { real::<Open16>(c"sqlite3_open16") }) else {
        // SAFETY: the application passes null or a writable pointer for the connection.
        return unsafe { fail(connection) };
    };
    stubs::install(sqlite);
    // SAFETY: the caller's arguments are forwarded unchanged.
    unsafe { open(path, connection) }
}

/// Interposes `sqlite3_os_init`, which SQLite calls during its initialization to register its VFSes. Calls
/// the real function, then installs the stub methods.
///
/// An application that looks up SQLite's functions with `dlsym`, as Python's ctypes does, bypasses the
/// interposed open functions. SQLite's internal call of `sqlite3_os_init` still arrives here, unless the
/// SQLite library was linked with `-Bsymbolic`.
///
/// # Safety
///
/// Only SQLite may call this function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_os_init() -> c_int {
    // SAFETY: this is the type of `sqlite3_os_init`.
    let Some((sqlite, start)) = (unsafe { real::<extern "C" fn() -> c_int>(c"sqlite3_os_init") }) else {
        return ERROR;
    };
    let code = start();
    if code == OK {
        stubs::install(sqlite);
    }
    code
}
