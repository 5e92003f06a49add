//! Measures how much stack the current thread has left.
//!
//! SQLite compiles nested subqueries, views and triggers recursively, and does not limit their depth. A
//! client could therefore overflow the stack, which would kill the whole process. But SQLite calls its
//! authorizer callback at each level of this recursion. Our authorizer calls [`has_left`], and fails the
//! compilation before the stack runs out.
//!
//! Each thread that runs SQL records the size of its stack when it starts. The remaining stack is then
//! computed from the address of a local variable.

use std::cell::Cell;

thread_local! {
    /// The lowest address of this thread's stack, or 0 if it is unknown.
    static LOWEST: Cell<usize> = const { Cell::new(0) };
}

/// Records that the current thread has a stack of `size` bytes. Must be called at the start of the thread. On
/// a thread that has not called this, [`has_left`] always returns true.
pub fn thread_begins(size: usize) {
    LOWEST.set(here().saturating_sub(size));
}

/// Whether at least `bytes` of this thread's stack are left.
pub fn has_left(bytes: usize) -> bool {
    match LOWEST.get() {
        0 => true,
        lowest => here().saturating_sub(lowest) >= bytes,
    }
}

/// Returns an address in the current stack frame.
#[inline(never)]
fn here() -> usize {
    let local = 0u8;
    std::hint::black_box(&raw const local).addr()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[inline(never)]
    fn deeper(levels: usize) -> bool {
        let room = std::hint::black_box([0u8; 1024]);
        levels == 0 || (has_left(1 << 20) && deeper(levels - 1) && room[levels % 1024] == 0)
    }

    #[test]
    fn what_is_left_shrinks_with_every_frame() {
        const SIZE: usize = 4 << 20;
        let seen = {
            let thread = std::thread::Builder::new().stack_size(SIZE).spawn(|| {
                thread_begins(SIZE);
                (has_left(SIZE - (64 << 10)), has_left(SIZE + 1), deeper(200), deeper(1 << 20))
            });
            thread.unwrap().join().unwrap()
        };
        assert_eq!(seen, (true, false, true, false));
        let unlimited = std::thread::spawn(|| has_left(usize::MAX)).join().unwrap();
        assert!(unlimited, "a thread that said nothing");
    }
}
