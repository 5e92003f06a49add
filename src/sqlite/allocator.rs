//! mimalloc as the allocator of Rust code and of SQLite, for builds with musl. The allocator of musl has one
//! lock for all threads, and maps and unmaps memory for every few pages. `malloc` of the host stays as it is.
//! SQLite gets the allocator before `main`, and is not initialised by that.

use super::counting::{UNSET, methods, set_methods};
use super::ffi;
use mimalloc::{MiMalloc, sys};
use std::ffi::{c_int, c_void};
use std::ptr::null_mut;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Runs before `main`. Later the host may have initialised SQLite, or another thread may be doing so. This
/// does not initialise it, so the host can still configure it, also with an allocator of its own.
#[used]
#[unsafe(link_section = ".init_array")]
static AT_START: extern "C" fn() = offer_to_sqlite;

/// Lets SQLite allocate with mimalloc, unless it is initialised or the host has given it an allocator.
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
    // SAFETY: has no preconditions.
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
