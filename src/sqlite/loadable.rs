//! Loads SQLite extensions from shared libraries, for all connections that the process opens afterwards.
//!
//! An operator may want clients to have additional SQL functions or virtual tables. The usual way,
//! `sqlite3_load_extension`, does not fit here: loading is turned off on our connections so that clients
//! cannot run arbitrary code, and our in-memory VFS cannot open shared libraries.
//!
//! So [`load_extension`] opens the library once, through SQLite's default VFS, and remembers its entry point.
//! A single callback, registered with `sqlite3_auto_extension`, then calls all remembered entry points for
//! each new connection. Libraries are never unloaded.

use std::cell::Cell;
use std::ffi::{CStr, CString, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{mem, ptr};

use parking_lot::Mutex;

use super::{Error, copy_text, ffi, initialize, process_guard};

/// The size of the buffer for an error message of the dynamic linker. The message may contain two paths.
const LINKER_ERROR_SIZE: usize = 2048;

type ExtensionEntryPoint =
    unsafe extern "C" fn(*mut ffi::sqlite3, *mut *mut c_char, *const ffi::sqlite3_api_routines) -> c_int;

/// The names and entry points of the loaded extensions, in the order of loading.
static LOADED: Mutex<Vec<(String, ExtensionEntryPoint)>> = Mutex::new(Vec::new());

thread_local! {
    /// Whether this thread is inside an extension's entry point. If an entry point opens a connection itself,
    /// that connection gets no extensions, because the recursion would otherwise never end.
    static IS_INITIALIZING: Cell<bool> = const { Cell::new(false) };
}

/// Loads the extension in `file` for all later connections, and tests it on an in-memory database. Loading
/// the same extension again has no effect. This implements the option `--extension` of the `dqlite` command.
///
/// As with `sqlite3_load_extension`, the suffix `.so` may be left out, and the name of the entry point is
/// derived from the file name unless `entry` is given.
pub fn load_extension(file: &Path, entry: Option<&str>) -> Result<(), String> {
    initialize().map_err(|error| error.message)?;
    let _guard = process_guard();
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let name = name.split('.').next().unwrap_or_default();
    let entries = entry.map_or_else(|| usual_entries(name), |entry| vec![entry.to_owned()]);
    let entry_point = find(file, &entries)?;
    {
        let mut loaded = LOADED.lock();
        if loaded.iter().any(|(_, known)| ptr::fn_addr_eq(*known, entry_point)) {
            return Ok(());
        }
        loaded.push((entry.map_or(name.to_owned(), |entry| format!("{name}:{entry}")), entry_point));
    }
    try_all().inspect_err(|_| LOADED.lock().retain(|(_, known)| !ptr::fn_addr_eq(*known, entry_point)))
}

/// Returns the names of the loaded extensions, without directory and suffix, in alphabetical order.
pub fn extension_names() -> Vec<String> {
    let mut names: Vec<String> = LOADED.lock().iter().map(|(name, _)| name.clone()).collect();
    names.sort();
    names
}

/// Returns the names of the entry points that SQLite would try for the library `name`. Newer releases of
/// SQLite also try a name that keeps the library's digits.
fn usual_entries(name: &str) -> Vec<String> {
    let name = name.to_ascii_lowercase();
    let name = name.strip_prefix("lib").unwrap_or(&name);
    let letters: String = name.chars().filter(char::is_ascii_alphabetic).collect();
    let with_digits: String = name.chars().filter(char::is_ascii_alphanumeric).collect();
    let mut entries =
        ["extension", &letters, &with_digits].map(|name| format!("sqlite3_{name}_init")).to_vec();
    entries.dedup();
    entries
}

/// Opens a shared library through SQLite's default VFS, and returns the first of the functions `entries` that
/// the library exports.
fn find(file: &Path, entries: &[String]) -> Result<ExtensionEntryPoint, String> {
    // SAFETY: SQLite is initialised, and NULL means the default VFS.
    let vfs = unsafe { ffi::sqlite3_vfs_find(ptr::null()) };
    // SAFETY: the result is NULL or a registered VFS.
    let methods = unsafe { vfs.as_ref() }.and_then(|vfs| Some((vfs.xDlOpen?, vfs.xDlError?, vfs.xDlSym?)));
    let (open, describe, symbol) = methods.ok_or("this SQLite was built without loadable extensions")?;
    let open = |suffix: &[u8]| {
        let path = CString::new([file.as_os_str().as_bytes(), suffix].concat()).map_err(|e| e.to_string())?;
        // SAFETY: the method belongs to this VFS, and the path ends with a NUL.
        let library = unsafe { open(vfs, path.as_ptr()) };
        if !library.is_null() {
            return Ok(library);
        }
        let mut text = [0u8; LINKER_ERROR_SIZE];
        // SAFETY: the buffer has room for this number of bytes and a NUL.
        unsafe { describe(vfs, LINKER_ERROR_SIZE as c_int - 1, text.as_mut_ptr().cast()) };
        Err(CStr::from_bytes_until_nul(&text).unwrap_or_default().to_string_lossy().into_owned())
    };
    let has_suffix = file.extension().is_some_and(|suffix| suffix == "so") || file.is_file();
    let library = open(b"").or_else(|problem| if has_suffix { Err(problem) } else { open(b".so") })?;
    let found = entries.iter().filter_map(|entry| CString::new(&**entry).ok()).find_map(|entry| {
        // SAFETY: the library is open, and the name ends with a NUL.
        unsafe { symbol(vfs, library, entry.as_ptr()) }
    });
    let advice = "If it is an SQLite extension, name its entry point: --extension FILE:ENTRY";
    let found = found.ok_or_else(|| format!("it has no function {}. {advice}", entries.join(" or ")))?;
    // SAFETY: the operator who names a function as an entry point vouches for its signature, as with
    // `sqlite3_load_extension`.
    Ok(unsafe { mem::transmute::<*const (), ExtensionEntryPoint>(found as *const ()) })
}

/// Registers [`initialize_all`] as an automatic extension, and opens a test connection to see whether all
/// entry points succeed.
fn try_all() -> Result<(), String> {
    // SAFETY: the function has the signature of an entry point. Registering it again has no effect.
    let code = unsafe { ffi::sqlite3_auto_extension(Some(initialize_all)) };
    if code != ffi::SQLITE_OK {
        return Err(Error::from_code(code).message);
    }
    let mut handle = ptr::null_mut();
    let flags = ffi::SQLITE_OPEN_READWRITE;
    // SAFETY: the name ends with a NUL, and the result is written to a local variable.
    let code = unsafe { ffi::sqlite3_open_v2(c":memory:".as_ptr(), &mut handle, flags, ptr::null()) };
    // SAFETY: the handle comes from the previous call. NULL is allowed.
    let text = unsafe { ffi::sqlite3_errmsg(handle) };
    // SAFETY: the text is valid until the handle is closed.
    let text = unsafe { copy_text(text) };
    // SAFETY: no other code has the handle.
    unsafe { ffi::sqlite3_close(handle) };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(text) }
}

/// Calls all entry points for a new connection.
///
/// # Safety
/// The arguments must be those that SQLite passes to an automatic extension.
unsafe extern "C" fn initialize_all(
    handle: *mut ffi::sqlite3,
    error: *mut *mut c_char,
    api: *const ffi::sqlite3_api_routines,
) -> c_int {
    if IS_INITIALIZING.replace(true) {
        return ffi::SQLITE_OK;
    }
    let entry_points: Vec<ExtensionEntryPoint> =
        LOADED.lock().iter().map(|(_, entry_point)| *entry_point).collect();
    // SAFETY: an entry point takes the arguments of this function.
    let mut codes = entry_points.into_iter().map(|entry_point| unsafe { entry_point(handle, error, api) });
    // An entry point may report success as `SQLITE_OK_LOAD_PERMANENTLY`. That code must not be passed on,
    // because SQLite treats it as a failure of an automatic extension.
    let failure = codes.find(|code| ![ffi::SQLITE_OK, ffi::SQLITE_OK_LOAD_PERMANENTLY].contains(code));
    IS_INITIALIZING.set(false);
    failure.unwrap_or(ffi::SQLITE_OK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_points_are_named_after_the_file() {
        assert_eq!(usual_entries("libMod_Geo"), ["sqlite3_extension_init", "sqlite3_modgeo_init"]);
        assert_eq!(usual_entries("vec0")[1..], ["sqlite3_vec_init", "sqlite3_vec0_init"]);
    }
}
