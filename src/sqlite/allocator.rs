//! Makes mimalloc the memory allocator of both Rust code and SQLite, in builds for the musl C library.
//!
//! musl's own allocator has a single lock for all threads, and maps and unmaps memory every few pages. That
//! is too slow for a server that runs SQL on several threads. The program that embeds this library keeps its
//! own `malloc`.
//!
//! SQLite accepts another allocator only before it is initialised, so this module installs the allocator from
//! a constructor that runs before `main`. Doing so does not initialise SQLite, so the program can still
//! configure SQLite as it likes.

use super::ffi;
use super::memory_accounting::{UNSET, methods, set_methods};
use mimalloc::{MiMalloc, sys};
use std::ffi::{c_int, c_void};
use std::ptr::null_mut;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Runs [`offer_to_sqlite`] before `main`. Any later, the host application might have initialised SQLite, or
/// another thread might be doing so. The function does not initialise SQLite, so the application can still
/// configure it, even with an allocator of its own.
#[used]
#[unsafe(link_section = ".init_array")]
static AT_START: extern "C" fn() = offer_to_sqlite;

/// Makes SQLite allocate with mimalloc, unless SQLite is already initialised or the host application has
/// given it an allocator. The latter is detected by resetting the allocator to SQLite's default and
/// comparing.
extern "C" fn offer_to_sqlite() {
    let Some(chosen) = methods() else { return };
    set_methods(&UNSET);
    let address = |methods: ffi::sqlite3_mem_methods| methods.xMalloc.map(|function| function as usize);
    if methods().map(address) != Some(address(chosen)) {
        return set_methods(&chosen);
    }
    set_methods(&ffi::sqlite3_mem_methods {
        xMalloc: Some(allocate),
        xFree: Some(sys::mi_free),
        xRealloc: Some(reallocate),
        xSize: Some(size),
        xRoundup: Some(round_up),
        xInit: Some(begin),
        xShutdown: Some(end),
        pAppData: null_mut(),
    });
}

extern "C" fn allocate(bytes: c_int) -> *mut c_void {
    // SAFETY: `mi_malloc` has no preconditions.
    unsafe { sys::mi_malloc(bytes as usize) }
}

unsafe extern "C" fn reallocate(block: *mut c_void, bytes: c_int) -> *mut c_void {
    // SAFETY: SQLite passes a block of this allocator.
    unsafe { sys::mi_realloc(block, bytes as usize) }
}

unsafe extern "C" fn size(block: *mut c_void) -> c_int {
    // SAFETY: SQLite passes a block of this allocator.
    unsafe { sys::mi_usable_size(block) }.try_into().unwrap_or(c_int::MAX)
}

/// Rounds up to a multiple of 8, as SQLite's own allocator does. SQLite asks for less than 0x7fffff00 bytes.
extern "C" fn round_up(bytes: c_int) -> c_int {
    bytes.saturating_add(7) & !7
}

extern "C" fn begin(_: *mut c_void) -> c_int {
    ffi::SQLITE_OK
}

extern "C" fn end(_: *mut c_void) {}
