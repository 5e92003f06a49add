//! Puts our methods into the VFS that a copy of SQLite uses for files.
//!
//! A new default VFS would not do. SQLite tells shared caches and shared databases in memory apart by the
//! address of their VFS, so connections from before and after the change would not find each other.
//!
//! The preloaded library compiles this file too, so it uses nothing else of the crate but `c_types`.

use std::ffi::c_void;
use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};

use super::c_types::Vfs;

/// Copy of SQLite whose VFS has our methods. It is never freed.
pub struct Sqlite<T> {
    /// The VFS as it was, which gets all local files.
    pub local: *mut Vfs,
    /// Functions of this copy that the methods need.
    pub state: T,
    older: *mut Sqlite<T>,
}

/// All such copies in the process. The list has no lock, which could be held at a `fork`.
pub struct Copies<T>(AtomicPtr<Sqlite<T>>);

impl<T> Copies<T> {
    /// Returns an empty list.
    pub const fn new() -> Copies<T> {
        Copies(AtomicPtr::new(ptr::null_mut()))
    }

    /// Adds a copy. Callers take turns.
    pub fn add(&self, local: Vfs, state: T) {
        let local = Box::into_raw(Box::new(local));
        let older = self.0.load(Ordering::Acquire);
        self.0.store(Box::into_raw(Box::new(Sqlite { local, state, older })), Ordering::Release);
    }

    /// Returns the copy that a VFS belongs to. Programs copy VFSes and stack theirs on ours, so it goes by a
    /// method that we leave alone, and otherwise takes the newest.
    ///
    /// # Safety
    ///
    /// `vfs` is null or valid, and a copy has been added.
    pub unsafe fn of(&self, vfs: *const Vfs) -> &Sqlite<T> {
        // SAFETY: promised by the caller, and copies are never freed.
        let newest = unsafe { &*self.0.load(Ordering::Acquire) };
        if vfs.is_null() {
            return newest;
        }
        // SAFETY: the caller's VFS is valid, and the local ones are never freed.
        let mark = |vfs: *const Vfs| unsafe { (*vfs).delete };
        // SAFETY: copies are never freed.
        let mut all = std::iter::successors(Some(newest), |sqlite| unsafe { sqlite.older.as_ref() });
        all.find(|sqlite| mark(sqlite.local) == mark(vfs)).unwrap_or(newest)
    }
}

/// Gives a registered VFS the methods `open`, `access`, `full_path` and `sleep` of another one.
///
/// # Safety
///
/// `vfs` is valid, and its files have room for those of `ours`.
pub unsafe fn replace_methods(vfs: *mut Vfs, ours: &Vfs) {
    let store = |place: *mut *mut c_void, method: *mut c_void| {
        // SAFETY: the place holds a function. Other threads may call it meanwhile, and get either one.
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
