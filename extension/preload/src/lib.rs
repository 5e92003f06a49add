//! The library that `dqlite run` preloads, so that unchanged programs can open link files.
//!
//! It takes the place of the functions that open a connection. They give the caller's SQLite stand-ins for
//! the methods of the extension, and then call the real function. So SQLite itself interprets URIs, relative
//! paths and symbolic links, and `ATTACH` works too. The extension starts when a stand-in first meets a
//! database of a cluster.

mod arrivals;
#[allow(dead_code, reason = "the extension uses the rest")]
#[path = "../../vfs/src/c_types.rs"]
mod c_types;
#[path = "../../vfs/src/file_name.rs"]
mod file_name;
#[allow(dead_code, reason = "the extension uses the rest")]
#[path = "../../../client/src/link_file.rs"]
mod link_file;
mod linker;
#[path = "../../vfs/src/overlay.rs"]
mod overlay;
mod stand_in;
#[path = "../../vfs/src/standard_error.rs"]
mod standard_error;

use std::ffi::{CStr, c_char, c_int, c_void};
use std::panic::catch_unwind;
use std::ptr;
use std::sync::OnceLock;

use c_types::{CANTOPEN, ERROR, NOWHERE, OK, OPEN_CREATE, OPEN_READWRITE};
use linker::{Library, beside_this_library};

type OpenV2 = unsafe extern "C" fn(*const c_char, *mut *mut c_void, c_int, *const c_char) -> c_int;

/// Prints why a database cannot be opened. SQLite's own text does not say it.
fn report(reason: &str) {
    standard_error::print(&format!("dqlite: {reason}"));
}

/// Returns the library of the extension. Loading it runs nothing.
fn load_extension() -> Result<&'static Library, String> {
    static EXTENSION: OnceLock<Library> = OnceLock::new();
    if let Some(extension) = EXTENSION.get() {
        return Ok(extension);
    }
    let path = beside_this_library("vfs.so").ok_or("the preloaded library cannot find its directory")?;
    let loaded = Library::load(&path).map_err(|reason| format!("{reason}. It belongs beside preload.so"))?;
    Ok(EXTENSION.get_or_init(|| loaded))
}

/// Returns the caller's SQLite, and its function with this name.
///
/// # Safety
///
/// `F` is the type of the function.
unsafe fn real<F: Copy>(name: &CStr) -> Option<(Library, F)> {
    let sqlite = catch_unwind(|| Library::of_caller(name)).ok().flatten();
    // SAFETY: promised by the caller.
    let found = sqlite.and_then(|sqlite| unsafe { sqlite.function(name) }.map(|function| (sqlite, function)));
    if found.is_none() {
        report(&format!("the program calls {}, but has loaded no SQLite", name.to_string_lossy()));
    }
    found
}

/// Reports a connection that could not even be allocated.
unsafe fn fail(connection: *mut *mut c_void) -> c_int {
    // SAFETY: the program passes a place for the connection.
    if let Some(connection) = unsafe { connection.as_mut() } {
        *connection = ptr::null_mut();
    }
    CANTOPEN
}

unsafe fn open(path: *const c_char, connection: *mut *mut c_void, flags: c_int, vfs: *const c_char) -> c_int {
    // SAFETY: this is its type.
    let Some((sqlite, open)) = (unsafe { real::<OpenV2>(c"sqlite3_open_v2") }) else {
        // SAFETY: the program passes a place for the connection.
        return unsafe { fail(connection) };
    };
    stand_in::install(sqlite);
    // SAFETY: the path is a string or null.
    let name = unsafe { path.as_ref().map(|path| CStr::from_ptr(path)) }.unwrap_or_default().to_bytes();
    // Without a name SQLite makes a temporary database, and does not ask the VFS.
    let is_unnamed = name.starts_with(b"file:?") && link_file::is_uri(name);
    if is_unnamed {
        report("the URI has no name of a database: write file:NAME?vfs=dqlite&servers=HOST:PORT");
    }
    // SAFETY: the call is passed on.
    unsafe { open(if is_unnamed { NOWHERE.as_ptr() } else { path }, connection, flags, vfs) }
}

/// Takes the place of SQLite's function.
///
/// # Safety
///
/// The arguments are valid for that function of SQLite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_open_v2(
    path: *const c_char,
    connection: *mut *mut c_void,
    flags: c_int,
    vfs: *const c_char,
) -> c_int {
    // SAFETY: the call is passed on.
    unsafe { open(path, connection, flags, vfs) }
}

/// Takes the place of SQLite's function.
///
/// # Safety
///
/// The arguments are valid for that function of SQLite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_open(path: *const c_char, connection: *mut *mut c_void) -> c_int {
    // SAFETY: the call is passed on, with the flags that SQLite uses for it.
    unsafe { open(path, connection, OPEN_READWRITE | OPEN_CREATE, ptr::null()) }
}

/// Takes the place of SQLite's function. That one also chooses the encoding of a new database.
///
/// # Safety
///
/// The arguments are valid for that function of SQLite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_open16(path: *const c_void, connection: *mut *mut c_void) -> c_int {
    type Open16 = unsafe extern "C" fn(*const c_void, *mut *mut c_void) -> c_int;
    // SAFETY: this is its type.
    let Some((sqlite, open)) = (unsafe { real::<Open16>(c"sqlite3_open16") }) else {
        // SAFETY: the program passes a place for the connection.
        return unsafe { fail(connection) };
    };
    stand_in::install(sqlite);
    // SAFETY: the call is passed on.
    unsafe { open(path, connection) }
}

/// Takes the place of the function with which SQLite registers its VFSes when it starts.
///
/// Programs that find their functions with `dlsym`, as ctypes does, bypass the functions above. SQLite's own
/// call comes here all the same, unless its library was linked with `-Bsymbolic`.
///
/// # Safety
///
/// Only SQLite calls it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_os_init() -> c_int {
    // SAFETY: this is its type.
    let Some((sqlite, start)) = (unsafe { real::<extern "C" fn() -> c_int>(c"sqlite3_os_init") }) else {
        return ERROR;
    };
    let code = start();
    if code == OK {
        stand_in::install(sqlite);
    }
    code
}
