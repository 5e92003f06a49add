//! Attributes SQLite's memory allocations to the client whose request causes them.
//!
//! One client could fill the node's memory with temporary tables, sorts or huge values, and make the
//! statements of all other clients fail. The node therefore has a memory budget, and must know how much each
//! client uses. SQLite itself only counts a total for the process.
//!
//! So this module wraps SQLite's allocator. The wrapper charges each allocation to the account of the client
//! that the current thread is serving, and fails the allocation if the budget refuses it. The wrapper adds no
//! header to the memory blocks; it only counts their sizes. The program that embeds this library may use the
//! same SQLite, and its allocations are never refused.
//!
//! SQLite accepts another allocator only before it is initialised. If the embedding program has used SQLite
//! earlier, the wrapper cannot be installed. The node then measures each connection with
//! [`SqliteConnection::estimate_memory`] after each request instead. That fallback cannot see the memory that
//! a statement uses only while it runs.

use std::ffi::{c_int, c_void};
use std::ptr::null_mut;
use std::sync::OnceLock;

use super::{SqliteConnection, ffi};
use crate::memory_budget::{count_allocation, count_regardless};

/// An allocator without any methods. SQLite replaces it with its default allocator.
pub(super) const UNSET: ffi::sqlite3_mem_methods = ffi::sqlite3_mem_methods {
    xMalloc: None,
    xFree: None,
    xRealloc: None,
    xSize: None,
    xRoundup: None,
    xInit: None,
    xShutdown: None,
    pAppData: null_mut(),
};

/// The allocator that SQLite had before the wrapper was installed, and to which the wrapper forwards.
struct Wrapped {
    allocate: unsafe extern "C" fn(c_int) -> *mut c_void,
    free: unsafe extern "C" fn(*mut c_void),
    reallocate: unsafe extern "C" fn(*mut c_void, c_int) -> *mut c_void,
    size: unsafe extern "C" fn(*mut c_void) -> c_int,
}

static WRAPPED: OnceLock<Wrapped> = OnceLock::new();

impl Wrapped {
    fn of(methods: &ffi::sqlite3_mem_methods) -> Option<Wrapped> {
        Some(Wrapped {
            allocate: methods.xMalloc?,
            free: methods.xFree?,
            reallocate: methods.xRealloc?,
            size: methods.xSize?,
        })
    }

    /// Returns the size of a block in bytes.
    ///
    /// # Safety
    /// `block` must be NULL or a block of this allocator.
    unsafe fn size_of(&self, block: *mut c_void) -> i64 {
        if block.is_null() {
            return 0;
        }
        // SAFETY: guaranteed by the caller.
        unsafe { (self.size)(block) }.into()
    }
}

/// Returns SQLite's current allocator, or `None` if SQLite is already initialised.
pub(super) fn methods() -> Option<ffi::sqlite3_mem_methods> {
    let mut methods = UNSET;
    // SAFETY: this option takes a pointer to a `sqlite3_mem_methods`, and fills it.
    let code = unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_GETMALLOC, &raw mut methods) };
    (code == ffi::SQLITE_OK).then_some(methods)
}

/// Replaces SQLite's allocator. Has no effect if SQLite is already initialised.
pub(super) fn set_methods(methods: &ffi::sqlite3_mem_methods) {
    // SAFETY: this option takes a pointer to a `sqlite3_mem_methods`, and copies it. No block of the old
    // allocator exists: SQLite allocates nothing before it is initialised, and refuses the option afterwards.
    unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_MALLOC, std::ptr::from_ref(methods)) };
}

/// Installs the counting wrapper around SQLite's allocator. Has no effect if SQLite is already initialised.
pub(super) fn install() {
    let Some(methods) = methods() else { return };
    if Wrapped::of(&methods).is_some_and(|wrapped| WRAPPED.set(wrapped).is_ok()) {
        set_methods(&ffi::sqlite3_mem_methods {
            xMalloc: Some(allocate),
            xFree: Some(free),
            xRealloc: Some(reallocate),
            ..methods
        });
    }
}

unsafe extern "C" fn allocate(bytes: c_int) -> *mut c_void {
    let Some(wrapped) = WRAPPED.get() else { return null_mut() };
    // SAFETY: this is the call that SQLite would have made.
    let block = unsafe { (wrapped.allocate)(bytes) };
    // SAFETY: the allocator has just returned the block.
    if block.is_null() || count_allocation(unsafe { wrapped.size_of(block) }) {
        return block;
    }
    // SAFETY: the block was allocated above, and SQLite has not seen it.
    unsafe { (wrapped.free)(block) };
    null_mut()
}

unsafe extern "C" fn free(block: *mut c_void) {
    let Some(wrapped) = WRAPPED.get() else { return };
    // SAFETY: SQLite passes a block of this allocator.
    count_regardless(-unsafe { wrapped.size_of(block) });
    // SAFETY: this is the call that SQLite would have made.
    unsafe { (wrapped.free)(block) };
}

unsafe extern "C" fn reallocate(block: *mut c_void, bytes: c_int) -> *mut c_void {
    let Some(wrapped) = WRAPPED.get() else { return null_mut() };
    // SAFETY: SQLite passes a block of this allocator.
    let before = unsafe { wrapped.size_of(block) };
    if !count_allocation(i64::from(bytes) - before) {
        return null_mut();
    }
    // SAFETY: this is the call that SQLite would have made.
    let moved = unsafe { (wrapped.reallocate)(block, bytes) };
    // SAFETY: the allocator has just returned the block.
    let after = if moved.is_null() { before } else { unsafe { wrapped.size_of(moved) } };
    count_regardless(after - i64::from(bytes));
    moved
}

impl SqliteConnection {
    /// Frees the pages in the connection's caches that can be read again when they are needed.
    pub fn shrink_caches(&self) {
        let _guard = self.inner.enter();
        // SAFETY: the handle is open and locked.
        unsafe { ffi::sqlite3_db_release_memory(self.inner.handle()) };
    }

    /// Estimates the memory of this connection's caches, temporary tables, schemas and statements, in bytes.
    ///
    /// Returns `None` if the wrapper counts all allocations of this connection, so that no estimate is
    /// needed. Without the wrapper, also returns `None` if SQLite's total heap has changed by less than
    /// `step` bytes since the previous estimate. `heap_size` is that total at the previous estimate, or 0 at
    /// first, and is updated with each estimate.
    pub fn estimate_memory(&self, heap_size: &mut u64, step: u64) -> Option<u64> {
        let _guard = self.inner.enter();
        // With `PRAGMA threads`, SQLite's helper threads allocate and free memory without a client's account.
        // Such a connection needs an estimate even if the wrapper is installed.
        if WRAPPED.get().is_some() && self.inner.set_limit(ffi::SQLITE_LIMIT_WORKER_THREADS, -1) == 0 {
            return None;
        }
        // SAFETY: the function has no arguments. In single-thread mode, the guard keeps other threads out.
        let current = unsafe { ffi::sqlite3_memory_used() }.unsigned_abs();
        if WRAPPED.get().is_none() && *heap_size > 0 && current.abs_diff(*heap_size) < step {
            return None;
        }
        *heap_size = current.max(1);
        let size_of = |kind| {
            let mut size = 0;
            let mut highest = 0;
            // SAFETY: the handle is open and locked. The results are written to local variables.
            unsafe { ffi::sqlite3_db_status(self.inner.handle(), kind, &mut size, &mut highest, 0) };
            u64::from(size as u32)
        };
        let kinds = [
            ffi::SQLITE_DBSTATUS_CACHE_USED,
            ffi::SQLITE_DBSTATUS_SCHEMA_USED,
            ffi::SQLITE_DBSTATUS_STMT_USED,
        ];
        Some(kinds.into_iter().map(size_of).sum())
    }
}
