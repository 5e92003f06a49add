//! Turns a lack of memory into SQLite's code, where Rust would end the program.
//!
//! The extension keeps a reserve, which it never touches. An allocation that fails frees it and tries again,
//! so the running call can finish. A call that would take more memory first needs the reserve back.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};

use dqlite_client::main_file::{Error, error};
use dqlite_client::pages;

use super::c_types::IOERR_NOMEM;

/// More than a call allocates, apart from what it names in [`check`].
const RESERVE_LAYOUT: Layout = Layout::new::<[u8; 4 << 20]>();

static RESERVE: AtomicPtr<u8> = AtomicPtr::new(ptr::null_mut());

#[global_allocator]
static ALLOCATOR: WithReserve = WithReserve;

struct WithReserve;

// SAFETY: all memory comes from the allocator of the system.
unsafe impl GlobalAlloc for WithReserve {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the call is passed on as it came.
        retry(|| unsafe { System.alloc(layout) })
    }

    unsafe fn realloc(&self, old: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the call is passed on as it came. A failure leaves the old memory valid.
        retry(|| unsafe { System.realloc(old, layout, size) })
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the call is passed on as it came.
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
        // SAFETY: it was allocated with this layout, and the swap has made it ours alone.
        unsafe { System.dealloc(old, RESERVE_LAYOUT) };
    }
}

/// Fails unless there is memory for the reserve and for so many bytes beside it. The caches give way first.
#[inline]
pub fn check(bytes: usize) -> Result<(), Error> {
    if has_room(bytes) {
        return Ok(());
    }
    pages::empty_caches();
    if has_room(bytes) {
        return Ok(());
    }
    let problem = "the program has no memory left. A transaction keeps all pages that it has written in \
        memory: split it, or raise the limit";
    Err(error(IOERR_NOMEM, problem))
}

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
    // The compiler would otherwise leave the trial out.
    std::hint::black_box(trial);
    true
}
