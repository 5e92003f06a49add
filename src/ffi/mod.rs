//! C API: the exported symbols of the library, with one file per object.
//!
//! An exported function checks its arguments and then calls one method of the object. The comments of these
//! functions are the documentation in `include/dqlite.h`, which `tests/tidy/header.rs` generates. So they
//! have no `# Safety` sections. Instead, this contract applies to all of them:
//!
//! * A handle is NULL, or `create` returned it and it was not destroyed. NULL returns `DQLITE_MISUSE`. A
//!   destroyed handle often does, too, as long as its memory still contains the mark of `destroy`.
//! * `create` returns a handle even if it fails, as in C, and `destroy` must be called for it.
//! * A text is NULL or ends with a NUL. The function copies it.
//! * An output pointer is NULL, which is an error, or points to writable memory of its type.
//! * An array has as many elements as its count says.
//!
//! Panics do not leave this module: [`guarded`] converts them to the error value of the function. All
//! functions may be called in any thread.

#![allow(clippy::missing_safety_doc)]

mod batch;
mod client;
mod connect;
mod log;
// The IPv6 address in the documentation for C is no link.
#[allow(rustdoc::broken_intra_doc_links)]
mod node;
mod node_info;
mod objects;
mod process;
mod server;
mod statement;
mod tls;
mod tracing;
mod version;
mod vfs_compat;

use std::ffi::{CStr, CString, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::node::{Error, ErrorKind, panic_text};

/// Values of DQLITE_OK and the error codes in the header.
const OK: c_int = 0;
const ERROR: c_int = 1;
const MISUSE: c_int = 2;
const NOMEM: c_int = 3;

/// Error of a call: the code that it returns, and the text for `errmsg`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Failure {
    code: c_int,
    text: String,
}

impl Failure {
    fn error(text: impl Into<String>) -> Failure {
        Failure { code: ERROR, text: text.into() }
    }

    fn misuse(text: impl Into<String>) -> Failure {
        Failure { code: MISUSE, text: text.into() }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let code = match error.kind {
            ErrorKind::Failed => ERROR,
            ErrorKind::Misuse => MISUSE,
        };
        Failure { code, text: error.to_string() }
    }
}

/// Conversion of an error to the return value of an exported function.
trait Fallback {
    fn fallback(failure: &Failure) -> Self;
}

impl Fallback for c_int {
    fn fallback(failure: &Failure) -> c_int {
        failure.code
    }
}

impl Fallback for () {
    fn fallback(_: &Failure) {}
}

impl Fallback for u64 {
    fn fallback(_: &Failure) -> u64 {
        0
    }
}

impl Fallback for *const c_char {
    fn fallback(_: &Failure) -> *const c_char {
        std::ptr::null()
    }
}

/// Calls `body` and converts a panic to an error.
fn catch<T>(body: impl FnOnce() -> Result<T, Failure>) -> Result<T, Failure> {
    // Unwind safety: locks protect the state that a panic leaves, and the node stops after it.
    catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|panic| {
        Err(Failure::error(format!("internal error: {}", panic_text(panic.as_ref()).unwrap_or("panic"))))
    })
}

/// Calls the body of an exported function that has no handle in which the text of an error could be stored.
fn guarded<T: Fallback>(body: impl FnOnce() -> Result<T, Failure>) -> T {
    catch(body).unwrap_or_else(|failure| T::fallback(&failure))
}

/// Object to which C has a pointer.
trait Handle: Sized {
    /// Mark of the objects of this type.
    const MAGIC: u64;
    /// Name of the type in error messages.
    const NAME: &'static str;
}

/// Mark of a destroyed object.
const DESTROYED: u64 = u64::from_be_bytes(*b"dqGONE!!");

/// Memory behind a handle. The mark is at the beginning for every type, so that it can be checked before the
/// type is known.
#[repr(C)]
struct Marked<T> {
    magic: AtomicU64,
    object: T,
}

/// Gives ownership of an object to C, until [`take`].
fn give<T: Handle>(object: T) -> *mut T {
    Box::into_raw(Box::new(Marked { magic: AtomicU64::new(T::MAGIC), object })).cast()
}

/// Returns the object of a handle.
///
/// # Safety
/// `pointer` must follow the module's contract for handles, and the object must exist while the result is
/// used.
unsafe fn object<'a, T: Handle>(pointer: *const T) -> Result<&'a T, Failure> {
    // SAFETY: NULL returns `None`, and `give` has made every other handle.
    let magic = unsafe { pointer.cast::<AtomicU64>().as_ref() };
    let magic = magic.ok_or_else(|| Failure::misuse(format!("{} is NULL", T::NAME)))?;
    if magic.load(Ordering::Relaxed) != T::MAGIC {
        return Err(Failure::misuse(format!("this is not a {}, or a destroyed one", T::NAME)));
    }
    // SAFETY: the mark shows that `give` got a `T`, and the caller guarantees that it still exists.
    Ok(unsafe { &(*pointer.cast::<Marked<T>>()).object })
}

/// Takes ownership of an object from C and marks its memory as destroyed. Returns `None` if the handle is
/// NULL or invalid.
///
/// # Safety
/// See [`object`]. No other call may use the handle at the same time or later.
unsafe fn take<T: Handle>(pointer: *mut T) -> Option<T> {
    // SAFETY: guaranteed by the caller.
    unsafe { object(pointer.cast_const()) }.ok()?;
    // SAFETY: `give` made the pointer, and the mark shows that the object was not destroyed.
    let marked = unsafe { Box::from_raw(pointer.cast::<Marked<T>>()) };
    marked.magic.store(DESTROYED, Ordering::Relaxed);
    Some(marked.object)
}

/// Converts a text argument, which must not be NULL and must be valid UTF-8.
///
/// # Safety
/// `pointer` must follow the module's contract for texts.
unsafe fn text<'a>(pointer: *const c_char, name: &str) -> Result<&'a str, Failure> {
    // SAFETY: guaranteed by the caller.
    let bytes = unsafe { bytes(pointer, name) }?;
    std::str::from_utf8(bytes).map_err(|_| Failure::misuse(format!("{name} is not valid UTF-8")))
}

/// Converts a text argument that is a path. It must not be NULL.
///
/// # Safety
/// `pointer` must follow the module's contract for texts.
unsafe fn path<'a>(pointer: *const c_char, name: &str) -> Result<&'a Path, Failure> {
    // SAFETY: guaranteed by the caller.
    Ok(Path::new(OsStr::from_bytes(unsafe { bytes(pointer, name) }?)))
}

/// Converts a text argument that may contain any bytes. It must not be NULL.
///
/// # Safety
/// `pointer` must follow the module's contract for texts.
unsafe fn bytes<'a>(pointer: *const c_char, name: &str) -> Result<&'a [u8], Failure> {
    if pointer.is_null() {
        return Err(Failure::misuse(format!("{name} is NULL")));
    }
    // SAFETY: the text is not NULL, so it ends with a NUL according to the contract.
    Ok(unsafe { CStr::from_ptr(pointer) }.to_bytes())
}

/// Text that was returned to C. The pointer is valid until the next text replaces it.
#[derive(Default)]
struct ShownText(Mutex<CString>);

impl ShownText {
    fn show(&self, text: &str) -> *const c_char {
        let mut shown = self.0.lock();
        let text: Vec<u8> = text.bytes().filter(|byte| *byte != 0).collect();
        if shown.as_bytes() != text {
            *shown = CString::new(text).expect("its NULs were removed above");
        }
        shown.as_ptr()
    }
}

#[cfg(test)]
#[path = "mod_test.rs"]
mod tests;
