//! Detects an SQLite library that an application loads at run time in a way that bypasses `LD_PRELOAD`.
//!
//! This preloaded library lets an application open databases in a dqlite cluster. To do so, it must patch the
//! default VFS of the application's SQLite. Normally it interposes `sqlite3_open` and related functions, and
//! patches the VFS when one of them is called. But PHP, for example, loads its modules with `RTLD_DEEPBIND`.
//! Such a module and its SQLite bind directly to the real functions, so our versions never run, and the VFS
//! would never be patched.
//!
//! Interposing `dlopen` is not an option. The search path of `dlopen` depends on the library that calls it,
//! so if our library became the caller, the application's libraries might not be found.
//!
//! Instead we define `__gmon_start__`, a profiling hook that the startup code of every shared library calls
//! if some library in the process defines it. Each time the hook runs, it looks for newly loaded libraries
//! named `libsqlite3*` and patches their default VFS.

use std::ffi::{CString, c_int};
use std::panic::catch_unwind;
use std::sync::{Mutex, PoisonError};

use crate::c_types::OK;
use crate::linker::{Library, all_paths};
use crate::{load_extension, stubs};

const CONFIG_MUTEX: c_int = 10;
const CONFIG_GET_MUTEX: c_int = 11;

/// Paths of the SQLite libraries that have been seen so far. `None` until this library's constructor has run
/// at process startup.
static SEEN: Mutex<Option<Vec<CString>>> = Mutex::new(None);

#[used]
#[unsafe(link_section = ".init_array")]
static AT_START: extern "C" fn() = record_initial_libraries;

/// Records the SQLite libraries that are loaded at process startup. These need no special treatment, because
/// their callers reach the interposed functions.
extern "C" fn record_initial_libraries() {
    let _ = catch_unwind(|| {
        let paths = sqlite_paths();
        // Load `vfs.so` early, because a daemon may be unable to read the file later. A failure is reported
        // when the application first opens a database in a cluster.
        //
        // Under `dqlite run --lock`, do so even without an SQLite. `vfs.so` remembers the fencing token when
        // it is loaded, and the application may clear its environment before it loads SQLite.
        if !paths.is_empty() || std::env::var_os("DQLITE_LOCK_TOKEN").is_some() {
            let _ = load_extension();
        }
        *SEEN.lock().unwrap_or_else(PoisonError::into_inner) = Some(paths);
    });
}

/// Installs the stub methods in each SQLite library that has appeared since the last call.
///
/// Every shared library calls this hook while it is being loaded. The dynamic linker serializes these calls.
#[unsafe(no_mangle)]
pub extern "C" fn __gmon_start__() {
    let _ = catch_unwind(|| {
        // Calls are serialized, so the lock can be taken only in a child of `fork`, by a thread that exists
        // only in the parent. Waiting for that thread would deadlock.
        let new = match SEEN.try_lock().as_deref_mut() {
            Ok(Some(seen)) => {
                let new: Vec<_> = sqlite_paths().into_iter().filter(|path| !seen.contains(path)).collect();
                seen.extend_from_slice(&new);
                new
            }
            _ => Vec::new(),
        };
        for sqlite in new.into_iter().filter_map(Library::loaded) {
            install_without_starting(sqlite);
        }
    });
}

/// Returns the paths of the loaded libraries whose file name starts with `libsqlite3`.
fn sqlite_paths() -> Vec<CString> {
    all_paths(|path| path.rsplit(|&byte| byte == b'/').next().unwrap_or(path).starts_with(b"libsqlite3"))
}

/// Installs the stub methods in `sqlite`, and leaves SQLite uninitialized if it was uninitialized before.
///
/// Installing initializes SQLite as a side effect. But the application can call `sqlite3_config` only on an
/// uninitialized SQLite, so this function undoes the initialization.
fn install_without_starting(sqlite: Library) -> Option<()> {
    // SAFETY: this is the type of `sqlite3_config`.
    let configure: unsafe extern "C" fn(c_int, ...) -> c_int = unsafe { sqlite.function(c"sqlite3_config") }?;
    // SAFETY: this is the type of `sqlite3_shutdown`.
    let shut_down: unsafe extern "C" fn() -> c_int = unsafe { sqlite.function(c"sqlite3_shutdown") }?;
    // A `sqlite3_mutex_methods` structure. Initialization chooses the mutex methods from the threading mode
    // at that moment, and `sqlite3_shutdown` does not reset them. So they are saved here and restored below.
    let mut mutex_methods = [0_usize; 9];
    // SAFETY: this option takes a pointer to a `sqlite3_mutex_methods`. It fails if SQLite is initialized.
    let has_started = unsafe { configure(CONFIG_GET_MUTEX, mutex_methods.as_mut_ptr()) } != OK;
    stubs::install(sqlite)?;
    if !has_started {
        // SAFETY: nothing has used this SQLite yet, and `stubs::install` keeps the library loaded. The
        // VFSes stay registered across a shutdown.
        unsafe { shut_down() };
        // SAFETY: this option takes a `sqlite3_mutex_methods`, and SQLite itself has filled in this one.
        unsafe { configure(CONFIG_MUTEX, mutex_methods.as_ptr()) };
    }
    Some(())
}
