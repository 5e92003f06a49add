//! Implements `vfs.so`, a loadable SQLite extension that lets an application's own SQLite use a database
//! stored in a dqlite cluster.
//!
//! The application keeps running its SQL locally. The extension is a VFS that fetches database pages from the
//! cluster and, at each commit, sends the changed pages back. It does so through the [page client]
//! (`dqlite_client::pages`), the library that exchanges pages rather than SQL with the cluster.
//!
//! The application selects a database in a cluster in one of two ways. It can open a URI that lists the
//! cluster's servers. Or it can open a [link file], which is a small text file that names a database in a
//! cluster. All other files that the application opens stay local.
//!
//! The extension must work with whichever SQLite the application has. So it links no SQLite, and calls the
//! copy that loaded it through the `sqlite3_api_routines` table. It is not part of `libdqlite.so`.
//!
//! # Modules
//!
//! | module | job |
//! |---|---|
//! | `vfs` | implements the `sqlite3_vfs` methods |
//! | `overlay` | installs those methods in SQLite's default VFS, so that they see every opened file |
//! | `opening`, `file_name` | decide whether a name means a local file or a database in a cluster |
//! | `file` | implements the `sqlite3_io_methods` of a database in a cluster |
//! | `connection` | turns SQLite's locks and WAL writes into transactions of the page client |
//! | `busy` | turns the sleeps of SQLite's busy handler into a fair wait for the write lock |
//! | `lock_holder` | tells `dqlite run --lock` what is opened |
//! | `unreplicated` | refuses writes to local files beside a link, under `dqlite run --lock` |
//! | `fencing` | finds the token with which the leader can refuse a former holder of `dqlite run --lock` |
//! | `pragma` | classifies the pragmas that cannot work as they do on a local file |
//! | `self_test` | checks at load time that this SQLite commits in a way that the extension recognizes |
//! | `process_hooks`, `memory` | handle signals, `fork`, `exit` and allocation failures in the application |
//! | `diagnostics`, `standard_error` | report errors and warnings |
//! | `routines`, `c_types` | declare SQLite's functions, structures and constants |
//!
//! [link file]: ../../../docs/internals/glossary.md#link-file
//! [page client]: ../../../docs/internals/glossary.md#page-client

mod busy;
mod c_types;
mod connection;
mod diagnostics;
mod fencing;
mod file;
mod file_name;
mod lock_holder;
mod memory;
mod opening;
mod overlay;
mod pragma;
mod process_hooks;
mod routines;
mod self_test;
mod standard_error;
mod unreplicated;
mod vfs;

use std::cell::Cell;
use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::panic::catch_unwind;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use dqlite_client::link_file;

use c_types::{ERROR, OK};
use routines::ApiRoutinesTable;

/// The entry point that SQLite looks for when it loads the extension. Installs the VFS for the rest of the
/// process's life.
///
/// The library stays loaded because it is linked with `-z nodelete` (see `build.rs`). Returning
/// `SQLITE_OK_LOAD_PERMANENTLY` would have the same effect, but `sqlite3_auto_extension` treats that code as
/// an error.
///
/// # Safety
///
/// The arguments must be those that SQLite passes to an extension. The connection and `message` may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_extension_init(
    _: *mut c_void,
    message: *mut *mut c_char,
    table: *const c_void,
) -> c_int {
    // SAFETY: promised by the caller.
    unsafe { initialize(message, table) }
}

/// An alias of [`sqlite3_extension_init`], for database drivers that require the name of an entry point.
///
/// # Safety
///
/// See [`sqlite3_extension_init`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_vfs_init(
    _: *mut c_void,
    message: *mut *mut c_char,
    table: *const c_void,
) -> c_int {
    // SAFETY: promised by the caller.
    unsafe { initialize(message, table) }
}

/// Lets `preload.so` report a local database that the application has opened for writing. `preload.so` does
/// not start this extension for a process that opens only local files, unless this function returns true,
/// which means that the extension must open the file in order to refuse writes.
///
/// # Safety
///
/// `path` must be a C string.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_report_local_file(path: *const c_char) -> bool {
    // SAFETY: promised by the caller.
    let path = Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes()));
    let _ = catch_unwind(|| lock_holder::report_local_file(path));
    catch_unwind(|| unreplicated::needs_guard(path)).unwrap_or(true)
}

/// The body of both entry points. `sqlite3_vfs_init` cannot simply call `sqlite3_extension_init`, because the
/// dynamic linker could resolve that common name to another extension.
unsafe fn initialize(message: *mut *mut c_char, table: *const c_void) -> c_int {
    // SAFETY: promised by the caller.
    let Some(table) = (unsafe { ApiRoutinesTable::new(table) }) else { return ERROR };
    let Err(reason) = catch_unwind(|| load(table)).unwrap_or_else(|_| Err("internal error".into())) else {
        return OK;
    };
    // SAFETY: promised by the caller.
    if let (Some(message), Ok(texts)) = (unsafe { message.as_mut() }, table.texts()) {
        *message = texts.allocate(&format!("dqlite: {reason}"));
    }
    ERROR
}

/// Runs the self-test and installs the VFS in the SQLite that owns `table`, unless that SQLite already has
/// the VFS.
fn load(table: ApiRoutinesTable) -> Result<(), String> {
    static LOADING: Mutex<()> = Mutex::new(());
    thread_local! {
        /// Whether this thread is running the self-test. If the extension is registered as an automatic
        /// extension, the connections of the self-test call `load` recursively, which would deadlock on
        /// `LOADING`.
        static IS_IN_TRIAL: Cell<bool> = const { Cell::new(false) };
    }
    let routines = table.routines()?;
    if IS_IN_TRIAL.get() || vfs::is_registered(&routines) {
        return Ok(());
    }
    let _loading = LOADING.lock().unwrap_or_else(PoisonError::into_inner);
    if vfs::is_registered(&routines) {
        return Ok(());
    }
    IS_IN_TRIAL.set(true);
    let tried = catch_unwind(|| self_test::run(routines));
    IS_IN_TRIAL.set(false);
    tried.map_err(|_| "internal error in the trial commit")??;
    process_hooks::prepare();
    vfs::register(routines)
}
