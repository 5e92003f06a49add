//! Tries a commit in memory before the extension accepts a copy of SQLite.
//!
//! The VFS recognises commits by the order of SQLite's calls, which is no documented interface. A release
//! that changes it must be refused when the program starts, and not at some write.

use std::ffi::{CStr, c_char, c_int};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use dqlite_client::main_file::codes::{FULL, NOMEM};
use dqlite_client::main_file::{Error, PAGE_SIZE, Page, Source, View, first_page};
use parking_lot::Mutex;

use super::c_types::{CANTOPEN, File, Open, Vfs};
use super::connection::Connection;
use super::opening::Opening;
use super::routines::Routines;
use super::vfs;

const TRIAL_VFS: &CStr = c"dqlite-trial";
const UNSUPPORTED: &str = "this SQLite lacks WAL mode, was compiled to need temporary files that it cannot \
    write (set SQLITE_TMPDIR), or needs a newer release of dqlite";

/// The small cache makes SQLite write frames before the commit, overwrite some, and roll others back. The
/// journal of the savepoint stays in memory, because a hardened service can write no temporary file.
const WRITE: &CStr = c"PRAGMA temp_store = MEMORY; PRAGMA cache_size = 4; CREATE TABLE trial(x); BEGIN;
    INSERT INTO trial VALUES (zeroblob(40000)), (zeroblob(40000));
    SAVEPOINT s; INSERT INTO trial VALUES (zeroblob(40000)); ROLLBACK TO s;
    UPDATE trial SET x = hex(substr(x, 1, 20000)); COMMIT";
const READ: &CStr = c"SELECT count(*) FROM trial WHERE x = hex(zeroblob(20000))";

/// Database in memory, for one connection at a time.
#[derive(Clone)]
struct Memory(Arc<Mutex<(Vec<Page>, u64)>>);

impl Source for Memory {
    fn begin_read(&mut self) -> Result<View, Error> {
        let (pages, commits) = &*self.0.lock();
        Ok(View { serial: commits + 1, size: pages.len() as u32, exists: true, ..View::default() })
    }

    fn read(&mut self, number: u32, offset: usize, buffer: &mut [u8]) -> Result<(), Error> {
        buffer.copy_from_slice(&self.0.lock().0[number as usize - 1][offset..offset + buffer.len()]);
        Ok(())
    }

    fn lock(&mut self) -> Result<(), Error> {
        Ok(())
    }

    fn wait_for_lock(&mut self, _: Duration) -> Result<bool, Error> {
        Ok(true)
    }

    fn commit(&mut self, size: u32, changed: &[(u32, &Page)]) -> Result<View, Error> {
        {
            let (pages, commits) = &mut *self.0.lock();
            pages.resize(size as usize, [0; PAGE_SIZE]);
            for (number, page) in changed.iter().filter(|(number, _)| *number <= size) {
                pages[*number as usize - 1] = **page;
            }
            *commits += 1;
        }
        self.begin_read()
    }

    fn unlock(&mut self) {}

    fn keep_lock(&mut self, _: bool) {}

    fn end(&mut self) {}
}

/// VFS whose databases are all in one [`Memory`].
#[repr(C)]
struct TrialVfs {
    vfs: Vfs,
    open_file: Open,
    routines: Routines,
    memory: Memory,
}

unsafe extern "C" fn open(
    vfs: *mut Vfs,
    path: *const c_char,
    file: *mut File,
    flags: c_int,
    granted: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes the VFS that was registered. It changes only `next`, which is not read here.
    let TrialVfs { open_file, routines, memory, .. } = unsafe { &*vfs.cast() };
    // SAFETY: these are the arguments of `open`.
    let opening = unsafe { Opening::new(*open_file, vfs, *routines, path, file, flags, granted) };
    let connection = || Connection::new(Box::new(memory.clone()));
    let open = || opening.open(|opening, path| opening.open_as_asked(connection(), path));
    catch_unwind(AssertUnwindSafe(open)).unwrap_or(CANTOPEN)
}

/// Writes with one connection, and reads with another.
pub fn run(routines: Routines) -> Result<(), String> {
    let memory = Memory(Arc::new(Mutex::new((vec![first_page::empty()], 0))));
    let local = vfs::local(&routines)?;
    let vfs = Vfs { name: TRIAL_VFS.as_ptr(), open, ..local };
    let vfs = Box::into_raw(Box::new(TrialVfs { vfs, open_file: local.open, routines, memory }));
    // SAFETY: the VFS is freed below, after its connections are closed.
    unsafe { routines.register(vfs.cast()) }?;
    let execute = |sql| routines.execute(TRIAL_VFS, c"/dqlite-trial", sql);
    let rows = execute(WRITE).and_then(|_| execute(READ));
    // SAFETY: it was registered above.
    unsafe { routines.unregister(vfs.cast()) };
    // SAFETY: SQLite has forgotten it.
    drop(unsafe { Box::from_raw(vfs) });
    match rows.as_deref() {
        Ok("2") => Ok(()),
        Ok(_) => Err(format!("a trial commit loses rows: {UNSUPPORTED}")),
        Err(&code) => Err(format!("a trial commit fails with code {code}: {}", cause(code))),
    }
}

/// Returns the likely cause of an error of the trial.
fn cause(code: c_int) -> &'static str {
    match code {
        NOMEM => "the program has no memory left, or has reached SQLite's heap limit",
        CANTOPEN | FULL => "SQLite cannot write a temporary file: set SQLITE_TMPDIR to a writable directory",
        _ => UNSUPPORTED,
    }
}
