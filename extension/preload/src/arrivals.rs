//! Finds a SQLite that comes into the process with a module which bypasses this library.
//!
//! PHP loads its modules with `RTLD_DEEPBIND`, so they and their SQLite call the real functions. Taking the
//! place of `dlopen` would change where it searches, because that depends on its caller. But every library
//! calls `__gmon_start__` when it starts, if anybody defines it.

use std::ffi::{CString, c_int};
use std::panic::catch_unwind;
use std::sync::{Mutex, PoisonError};

use crate::c_types::OK;
use crate::linker::{Library, all_paths};
use crate::{load_extension, stand_in};

const CONFIG_MUTEX: c_int = 10;
const CONFIG_GET_MUTEX: c_int = 11;

/// Paths of the copies of SQLite that were seen. `None` until the program has been loaded.
static SEEN: Mutex<Option<Vec<CString>>> = Mutex::new(None);

#[used]
#[unsafe(link_section = ".init_array")]
static AT_START: extern "C" fn() = note_start;

/// Notes the copies that came with the program. Their callers come through this library.
extern "C" fn note_start() {
    let _ = catch_unwind(|| {
        let paths = sqlite_paths();
        // A daemon may be unable to read the file later. If it is missing, the first link says so.
        if !paths.is_empty() {
            let _ = load_extension();
        }
        *SEEN.lock().unwrap_or_else(PoisonError::into_inner) = Some(paths);
    });
}

/// Gives the stand-ins to a SQLite that is being loaded. The dynamic linker lets one thread at a time in.
#[unsafe(no_mangle)]
pub extern "C" fn __gmon_start__() {
    let _ = catch_unwind(|| {
        // Only a child of `fork` can find the lock taken, by a thread that it does not have.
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

fn sqlite_paths() -> Vec<CString> {
    all_paths(|path| path.rsplit(|&byte| byte == b'/').next().unwrap_or(path).starts_with(b"libsqlite3"))
}

/// Installs the stand-ins, and leaves SQLite as it was: the program can configure it only before it starts.
fn install_without_starting(sqlite: Library) -> Option<()> {
    // SAFETY: this is its type.
    let configure: unsafe extern "C" fn(c_int, ...) -> c_int = unsafe { sqlite.function(c"sqlite3_config") }?;
    // SAFETY: this is its type.
    let shut_down: unsafe extern "C" fn() -> c_int = unsafe { sqlite.function(c"sqlite3_shutdown") }?;
    // `sqlite3_mutex_methods`. A start chooses them for good, by the threading mode at that time.
    let mut mutex_methods = [0_usize; 9];
    // SAFETY: the option takes a place for these methods. It fails if SQLite has started.
    let has_started = unsafe { configure(CONFIG_GET_MUTEX, mutex_methods.as_mut_ptr()) } != OK;
    stand_in::install(sqlite)?;
    if !has_started {
        // SAFETY: nobody has used this SQLite yet, and the stand-ins keep it loaded. Its VFSes stay.
        unsafe { shut_down() };
        // SAFETY: the option takes the methods that SQLite has returned.
        unsafe { configure(CONFIG_MUTEX, mutex_methods.as_ptr()) };
    }
    Some(())
}
