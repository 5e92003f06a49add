//! The SQLite extension `vfs.so`: a VFS through which a program's own SQLite uses a database of a cluster.
//!
//! It links no SQLite, and calls the copy that has loaded it through the table of routines. It is not part of
//! libdqlite.

mod busy;
mod c_types;
mod connection;
mod file;
mod file_name;
mod host;
mod link;
mod memory;
mod opening;
mod overlay;
mod pragma;
mod reasons;
mod routines;
mod standard_error;
mod trial;
mod vfs;

use std::cell::Cell;
use std::ffi::{c_char, c_int, c_void};
use std::panic::catch_unwind;
use std::sync::{Mutex, PoisonError};

use dqlite_client::link_file;

use c_types::{ERROR, OK};
use routines::Table;

/// Entry point that SQLite looks for. Installs the VFS for the whole life of the process.
///
/// The linker keeps the library loaded. `SQLITE_OK_LOAD_PERMANENTLY` would do that too, but counts as an
/// error with `sqlite3_auto_extension`.
///
/// # Safety
///
/// The arguments are those that SQLite passes to an extension. The connection and `message` may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sqlite3_extension_init(
    _: *mut c_void,
    message: *mut *mut c_char,
    table: *const c_void,
) -> c_int {
    // SAFETY: promised by the caller.
    unsafe { initialize(message, table) }
}

/// Second name of the entry point, for drivers that demand one.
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

/// The body of both entry points. A call of the first one by its name could reach another extension.
unsafe fn initialize(message: *mut *mut c_char, table: *const c_void) -> c_int {
    // SAFETY: promised by the caller.
    let Some(table) = (unsafe { Table::new(table) }) else { return ERROR };
    let Err(reason) = catch_unwind(|| load(table)).unwrap_or_else(|_| Err("internal error".into())) else {
        return OK;
    };
    // SAFETY: promised by the caller.
    if let (Some(message), Ok(texts)) = (unsafe { message.as_mut() }, table.texts()) {
        *message = texts.allocate(&format!("dqlite: {reason}"));
    }
    ERROR
}

fn load(table: Table) -> Result<(), String> {
    static LOADING: Mutex<()> = Mutex::new(());
    thread_local! {
        /// Whether this thread runs the trial, whose connections also load automatic extensions.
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
    let tried = catch_unwind(|| trial::run(routines));
    IS_IN_TRIAL.set(false);
    tried.map_err(|_| "internal error in the trial commit")??;
    host::prepare();
    vfs::register(routines)
}
