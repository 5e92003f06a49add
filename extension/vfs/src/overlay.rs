//! Patches our methods into SQLite's existing default VFS, in place.
//!
//! This crate is an SQLite extension that must see every file that the application opens, because any path
//! may turn out to name a database in a dqlite cluster. The usual way is to register a new default VFS. But
//! SQLite matches shared caches and shared in-memory databases by the address of their VFS. A connection
//! opened before the extension was loaded and a connection opened afterwards would then no longer share their
//! database.
//!
//! So [`replace_methods`] overwrites four function pointers in the existing `sqlite3_vfs`, with atomic stores
//! because other threads may be calling them. Our methods pass local files on to the original methods, so
//! those must be saved first. A process can contain several copies of the SQLite library, each with its own
//! methods, so [`Copies`] saves one original VFS for each copy.
//!
//! The crate in `extension/preload` includes this source file too, so the file must not use any module of
//! this crate except `c_types`.

use std::ffi::c_void;
use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};

use super::c_types::Sqlite3Vfs;

/// One copy of SQLite whose VFS has been patched. Never freed.
pub struct Sqlite<T> {
    /// A copy of the VFS from before the patch, whose methods handle all local files.
    pub local: *mut Sqlite3Vfs,
    /// Data that our methods need for this copy of SQLite, such as pointers to its functions.
    pub state: T,
    older: *mut Sqlite<T>,
}

/// All patched copies of SQLite in the process, as a linked list with the newest first. The list uses no
/// lock, because a lock that is held during a `fork` would stay locked in the child.
pub struct Copies<T>(AtomicPtr<Sqlite<T>>);

impl<T> Copies<T> {
    /// Returns an empty list.
    pub const fn new() -> Copies<T> {
        Copies(AtomicPtr::new(ptr::null_mut()))
    }

    /// Adds a copy of SQLite, whose unpatched VFS is `local`. Callers must serialize their calls.
    pub fn add(&self, local: Sqlite3Vfs, state: T) {
        let local = Box::into_raw(Box::new(local));
        let older = self.0.load(Ordering::Acquire);
        self.0.store(Box::into_raw(Box::new(Sqlite { local, state, older })), Ordering::Release);
    }

    /// Returns the copy of SQLite to which `vfs` belongs.
    ///
    /// The address of `vfs` cannot identify the copy, because applications copy VFS structures and stack
    /// their own VFSes on ours. So the copy is identified by the address of `xDelete`, a method that we never
    /// replace. If no copy matches, or `vfs` is null, returns the newest copy.
    ///
    /// # Safety
    ///
    /// `vfs` must be null or valid, and `add` must have been called at least once.
    pub unsafe fn of(&self, vfs: *const Sqlite3Vfs) -> &Sqlite<T> {
        // SAFETY: the caller promises that the list is not empty, and entries are never freed.
        let newest = unsafe { &*self.0.load(Ordering::Acquire) };
        if vfs.is_null() {
            return newest;
        }
        // SAFETY: the caller's VFS is valid, and the saved VFSes are never freed.
        let mark = |vfs: *const Sqlite3Vfs| unsafe { (*vfs).delete };
        // SAFETY: entries are never freed.
        let mut all = std::iter::successors(Some(newest), |sqlite| unsafe { sqlite.older.as_ref() });
        all.find(|sqlite| mark(sqlite.local) == mark(vfs)).unwrap_or(newest)
    }
}

/// Overwrites the methods `open`, `access`, `full_path` and `sleep` of the registered VFS `vfs` with those of
/// `ours`.
///
/// # Safety
///
/// `vfs` must be valid, and its `szOsFile` must be large enough for the files that `ours` opens.
pub unsafe fn replace_methods(vfs: *mut Sqlite3Vfs, ours: &Sqlite3Vfs) {
    let store = |place: *mut *mut c_void, method: *mut c_void| {
        // SAFETY: `place` holds a function pointer. Other threads may call the method concurrently, and get
        // either the old or the new function.
        unsafe { AtomicPtr::from_ptr(place) }.store(method, Ordering::Release);
    };
    // SAFETY: promised by the caller.
    store(unsafe { &raw mut (*vfs).access }.cast(), ours.access as *mut c_void);
    // SAFETY: promised by the caller.
    store(unsafe { &raw mut (*vfs).full_path }.cast(), ours.full_path as *mut c_void);
    // SAFETY: promised by the caller.
    store(unsafe { &raw mut (*vfs).open }.cast(), ours.open as *mut c_void);
    // SAFETY: promised by the caller.
    store(unsafe { &raw mut (*vfs).sleep }.cast(), ours.sleep as *mut c_void);
}
