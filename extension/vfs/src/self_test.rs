//! Runs a self-test when the extension is loaded, to check that it can recognize the commits of this SQLite
//! version.
//!
//! The extension is a VFS that sends each committed transaction to a dqlite cluster. It recognizes a commit
//! from the order in which SQLite writes to the WAL, and that order is not a documented interface. If an
//! SQLite release changes the order, the extension should fail to load, rather than fail at some later write.
//!
//! The self-test runs the extension's real file methods under a temporary VFS, with an in-memory page store
//! in place of the cluster. One connection commits a transaction that exercises the difficult cases: cache
//! spills, overwritten frames and a rollback to a savepoint. A second connection then checks that the page
//! store contains the expected rows.

use std::ffi::{CStr, c_char, c_int};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use dqlite_client::main_file::codes::{FULL, NOMEM};
use dqlite_client::main_file::{
    CommitPages, Error, PAGE_SIZE, PageImage, PageSource, TransactionView, first_page,
};
use parking_lot::Mutex;

use super::c_types::{CANTOPEN, Sqlite3File, Sqlite3Vfs, XOpen};
use super::connection::ExtensionConnection;
use super::opening::Opening;
use super::routines::Routines;
use super::vfs;

const TRIAL_VFS: &CStr = c"dqlite-trial";
const UNSUPPORTED: &str = "this SQLite lacks WAL mode, was compiled to need temporary files that it cannot \
    write (set SQLITE_TMPDIR), or needs a newer release of dqlite";

/// The test transaction. The small cache makes SQLite write frames before the commit, overwrite some of them,
/// and roll others back. `temp_store` keeps the savepoint's journal in memory, because a sandboxed service
/// may be unable to write temporary files.
const WRITE: &CStr = c"PRAGMA temp_store = MEMORY; PRAGMA cache_size = 4; CREATE TABLE trial(x); BEGIN;
    INSERT INTO trial VALUES (zeroblob(40000)), (zeroblob(40000));
    SAVEPOINT s; INSERT INTO trial VALUES (zeroblob(40000)); ROLLBACK TO s;
    UPDATE trial SET x = hex(substr(x, 1, 20000)); COMMIT";
/// The query that checks the result of `WRITE`. It must count 2 rows.
const READ: &CStr = c"SELECT count(*) FROM trial WHERE x = hex(zeroblob(20000))";

/// An in-memory database that takes the place of the cluster: its pages, and the number of commits so far.
/// Supports one connection at a time.
#[derive(Clone)]
struct InMemoryPages(Arc<Mutex<(Vec<PageImage>, u64)>>);

impl PageSource for InMemoryPages {
    fn begin_read(&mut self) -> Result<TransactionView, Error> {
        let (pages, commits) = &*self.0.lock();
        Ok(TransactionView {
            serial: commits + 1,
            size: pages.len() as u32,
            exists: true,
            ..TransactionView::default()
        })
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

    fn commit(&mut self, changed: &CommitPages<'_>) -> Result<TransactionView, Error> {
        {
            let (pages, commits) = &mut *self.0.lock();
            pages.resize(changed.size as usize, [0; PAGE_SIZE]);
            for position in 0..changed.count() {
                pages[changed.number(position) as usize - 1] = *changed.page(position, &mut None)?;
            }
            *commits += 1;
        }
        self.begin_read()
    }

    fn unlock(&mut self) {}

    fn keep_lock(&mut self, _: bool) {}

    fn end(&mut self) {}
}

/// A VFS that opens every main database on the same [`InMemoryPages`].
#[repr(C)]
struct TrialVfs {
    vfs: Sqlite3Vfs,
    open_file: XOpen,
    routines: Routines,
    memory: InMemoryPages,
}

unsafe extern "C" fn open(
    vfs: *mut Sqlite3Vfs,
    path: *const c_char,
    file: *mut Sqlite3File,
    flags: c_int,
    granted: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes the `TrialVfs` that was registered. SQLite modifies only the `next` field, which
    // is not read here.
    let TrialVfs { open_file, routines, memory, .. } = unsafe { &*vfs.cast() };
    // SAFETY: these are the arguments of `xOpen`.
    let opening = unsafe { Opening::new(*open_file, vfs, *routines, path, file, flags, granted) };
    let connection = || ExtensionConnection::new(Box::new(memory.clone()));
    let open = || opening.open(|opening, path| opening.open_as_asked(connection(), path));
    catch_unwind(AssertUnwindSafe(open)).unwrap_or(CANTOPEN)
}

/// Runs the self-test with the SQLite that `routines` belongs to. The error is a message for the user.
pub fn run(routines: Routines) -> Result<(), String> {
    let memory = InMemoryPages(Arc::new(Mutex::new((vec![first_page::empty()], 0))));
    let local = vfs::local(&routines)?;
    let vfs = Sqlite3Vfs { name: TRIAL_VFS.as_ptr(), open, ..local };
    let vfs = Box::into_raw(Box::new(TrialVfs { vfs, open_file: local.open, routines, memory }));
    // SAFETY: the VFS is freed below, after its connections are closed.
    unsafe { routines.register(vfs.cast()) }?;
    let execute = |sql| routines.execute(TRIAL_VFS, c"/dqlite-trial", sql);
    let rows = execute(WRITE).and_then(|_| execute(READ));
    // SAFETY: the VFS was registered above.
    unsafe { routines.unregister(vfs.cast()) };
    // SAFETY: the VFS is unregistered and its connections are closed, so SQLite has no pointer to it.
    drop(unsafe { Box::from_raw(vfs) });
    match rows.as_deref() {
        Ok("2") => Ok(()),
        Ok(_) => Err(format!("a trial commit loses rows: {UNSUPPORTED}")),
        Err(&code) => Err(format!("a trial commit fails with code {code}: {}", cause(code))),
    }
}

/// Returns the likely cause of an SQLite error code from the self-test.
fn cause(code: c_int) -> &'static str {
    match code {
        NOMEM => "the program has no memory left, or has reached SQLite's heap limit",
        CANTOPEN | FULL => "SQLite cannot write a temporary file: set SQLITE_TMPDIR to a writable directory",
        _ => UNSUPPORTED,
    }
}
