//! Reports an out-of-memory condition to SQLite as an error, where Rust would abort the application.
//!
//! This SQLite extension runs inside an application that expects an error code when memory runs out. That can
//! happen here, because a write transaction keeps changed pages in memory. But Rust aborts the
//! process when an ordinary allocation fails.
//!
//! The extension's global allocator therefore sets aside a block of 4 MiB as a reserve, and stores nothing in
//! it. When an allocation fails, the allocator frees the reserve and tries again, so that the current VFS
//! call can finish. Every VFS call that may need more memory begins with [`check`], which allocates the
//! reserve again if it was freed. If there is no room for the reserve even after the extension has emptied
//! its caches of database pages, the call returns `SQLITE_IOERR_NOMEM` before it has done anything.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};

use dqlite_client::main_file::{Error, error};
use dqlite_client::pages;

use super::c_types::IOERR_NOMEM;

/// Size of the reserve. It exceeds what one VFS call allocates, apart from the bytes that the call declares
/// to [`check`].
const RESERVE_LAYOUT: Layout = Layout::new::<[u8; 4 << 20]>();

static RESERVE: AtomicPtr<u8> = AtomicPtr::new(ptr::null_mut());

#[global_allocator]
static ALLOCATOR: WithReserve = WithReserve;

/// The system allocator, with one retry after freeing the reserve.
struct WithReserve;

// SAFETY: all memory is allocated and freed by the system allocator.
unsafe impl GlobalAlloc for WithReserve {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's arguments are forwarded unchanged.
        retry(|| unsafe { System.alloc(layout) })
    }

    unsafe fn realloc(&self, old: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller's arguments are forwarded unchanged. A failed attempt leaves `old` valid for the
        // retry.
        retry(|| unsafe { System.realloc(old, layout, size) })
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller's arguments are forwarded unchanged.
        unsafe { System.dealloc(memory, layout) }
    }
}

fn retry(allocate: impl Fn() -> *mut u8) -> *mut u8 {
    let memory = allocate();
    if !memory.is_null() {
        return memory;
    }
    pages::set_memory_low(true);
    replace_reserve(ptr::null_mut());
    allocate()
}

fn replace_reserve(new: *mut u8) {
    let old = RESERVE.swap(new, Ordering::AcqRel);
    if !old.is_null() {
        // SAFETY: `old` was allocated with this layout, and after the swap no other thread can reach it.
        unsafe { System.dealloc(old, RESERVE_LAYOUT) };
    }
}

/// Checks that there is memory for the reserve and for `bytes` more. Empties the page caches if necessary,
/// and fails with `SQLITE_IOERR_NOMEM` if that does not help.
#[inline]
pub fn check(bytes: usize) -> Result<(), Error> {
    if has_room(bytes) {
        return Ok(());
    }
    pages::empty_caches();
    if has_room(bytes) {
        return Ok(());
    }
    let problem = "the program has no memory left: raise its limit. Without room in a temporary directory, \
        a transaction keeps all pages that it has written in memory: split it, or set SQLITE_TMPDIR";
    Err(error(IOERR_NOMEM, problem))
}

/// Makes sure that the reserve is allocated. If `bytes` is too large to be covered by the reserve, also tests
/// that so much can be allocated.
#[inline]
fn has_room(bytes: usize) -> bool {
    let mut trial = Vec::<u8>::new();
    if bytes > RESERVE_LAYOUT.size() / 4 && trial.try_reserve_exact(bytes).is_err() {
        return false;
    }
    if RESERVE.load(Ordering::Acquire).is_null() {
        // SAFETY: the layout is not empty.
        let reserve = unsafe { System.alloc(RESERVE_LAYOUT) };
        if reserve.is_null() {
            return false;
        }
        replace_reserve(reserve);
        pages::set_memory_low(false);
    }
    // Without this, the compiler would optimize the unused test allocation away.
    std::hint::black_box(trial);
    true
}
