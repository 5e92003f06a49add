//! Implements the C API: all symbols that `libdqlite.so` exports.
//!
//! The library is a drop-in replacement for [C dqlite] (Canonical's original C implementation), so it exports
//! the same functions with the same ABI, and adds some of its own. This layer holds no Raft or database
//! logic. An exported function checks and converts its arguments, calls one method of a Rust object, and
//! converts the result to a return code. It also catches panics, which would otherwise abort the application
//! ([`guarded`]). Any thread may call any function.
//!
//! # Safety contract
//!
//! The doc comments of the exported functions are written for C programmers, and have no `# Safety` sections.
//! Instead, this contract applies to all of them. The `SAFETY` comments in the submodules refer to it.
//!
//! * **Node and server handles.** A `dqlite_node *` or `dqlite_server *` is NULL, or was returned by its
//!   `create` function and has not been destroyed. NULL gives `DQLITE_MISUSE`. Using a destroyed handle
//!   breaks the contract. A magic number in the object detects that mistake, but only until the freed memory
//!   is reused.
//! * **Client and statement handles.** Any value is safe, because these handles are keys into a table and are
//!   never dereferenced.
//! * **Strings.** A string argument is NULL or NUL-terminated. The function copies it.
//! * **Output pointers.** An output pointer is NULL, which is an error, or points to writable memory of its
//!   type.
//! * **Arrays.** An array has as many elements as its count says.
//!
//! # The C headers
//!
//! `tests/tidy/header.rs` generates `include/dqlite.h` and `include/dqlite_client.h` from this directory with
//! cbindgen; run `make fix` after a change. The doc comments of exported items are copied into the headers,
//! so they must not contain C comment delimiters. The test `c-tests/abi.c` includes our `dqlite.h`, and then
//! repeats the function declarations of C dqlite. If one of our signatures differs, the test fails to
//! compile.
//!
//! # Modules
//!
//! | module | job |
//! |---|---|
//! | `node`, `node_info`, `tls` | `dqlite_node`: a server whose id and membership the application manages |
//! | `server` | `dqlite_server`: a node that bootstraps or joins its cluster by itself |
//! | `client`, `statement`, `batch` | `dqlite_client`: an SQL client, which C dqlite does not have |
//! | `client_handles` | maps client and statement handles to their objects |
//! | `connect`, `log` | call the application's connect function and log function |
//! | `process` | keeps the library's threads from interfering with signals and `fork` |
//! | `version`, `tracing`, `vfs_compat` | version, debugging and obsolete symbols of C dqlite |
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

#![allow(clippy::missing_safety_doc)]

mod batch;
mod client;
mod connect;
mod log;
// rustdoc would mistake the bracketed IPv6 address in a doc comment for a link.
mod client_handles;
#[allow(rustdoc::broken_intra_doc_links)]
mod node;
mod node_info;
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

/// The values of `DQLITE_OK` and the error codes in `dqlite.h`.
const OK: c_int = 0;
const ERROR: c_int = 1;
const MISUSE: c_int = 2;
const NOMEM: c_int = 3;

/// The error of a C API call: the code to return, and the message for the `errmsg` function.
#[derive(Debug, Clone, PartialEq, Eq)]
struct CApiError {
    code: c_int,
    text: String,
}

impl CApiError {
    fn error(text: impl Into<String>) -> CApiError {
        CApiError { code: ERROR, text: text.into() }
    }

    fn misuse(text: impl Into<String>) -> CApiError {
        CApiError { code: MISUSE, text: text.into() }
    }
}

impl From<Error> for CApiError {
    fn from(error: Error) -> CApiError {
        let code = match error.kind {
            ErrorKind::Failed => ERROR,
            ErrorKind::Misuse => MISUSE,
        };
        CApiError { code, text: error.to_string() }
    }
}

/// A return type of exported functions, with the value that a function returns when it fails.
trait Fallback {
    fn fallback(failure: &CApiError) -> Self;
}

impl Fallback for c_int {
    fn fallback(failure: &CApiError) -> c_int {
        failure.code
    }
}

impl Fallback for () {
    fn fallback(_: &CApiError) {}
}

impl Fallback for u64 {
    fn fallback(_: &CApiError) -> u64 {
        0
    }
}

impl Fallback for *const c_char {
    fn fallback(_: &CApiError) -> *const c_char {
        std::ptr::null()
    }
}

/// Calls `body`, and converts a panic to a `DQLITE_ERROR` failure.
fn catch<T>(body: impl FnOnce() -> Result<T, CApiError>) -> Result<T, CApiError> {
    // Unwind safety: any state that a panic leaves behind is protected by locks, and a node halts after a
    // panic.
    catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|panic| {
        Err(CApiError::error(format!("internal error: {}", panic_text(panic.as_ref()).unwrap_or("panic"))))
    })
}

/// Runs the body of an exported function, and converts an error or a panic to the function's error value. The
/// error message is discarded, so this is for functions that have no handle in which to store it.
fn guarded<T: Fallback>(body: impl FnOnce() -> Result<T, CApiError>) -> T {
    catch(body).unwrap_or_else(|failure| T::fallback(&failure))
}

/// An object that the application refers to through an opaque pointer.
trait OpaqueHandle: Sized {
    /// The magic number that identifies live objects of this type in memory.
    const MAGIC: u64;
    /// The name of the handle in error messages.
    const NAME: &'static str;
}

/// The value that replaces the magic number when an object is destroyed.
const DESTROYED: u64 = u64::from_be_bytes(*b"dqGONE!!");

/// The allocation to which a handle points. The magic number comes first for every `T`, so that it can be
/// checked before the type is known.
#[repr(C)]
struct Marked<T> {
    magic: AtomicU64,
    object: T,
}

/// Moves `object` to the heap and returns its handle. The application owns the object until [`take`] is
/// called.
fn give<T: OpaqueHandle>(object: T) -> *mut T {
    Box::into_raw(Box::new(Marked { magic: AtomicU64::new(T::MAGIC), object })).cast()
}

/// Returns the object of a handle. Fails with `DQLITE_MISUSE` if the handle is NULL or has the wrong magic
/// number.
///
/// # Safety
/// `pointer` must follow the module's contract for handles, and the object must not be destroyed while the
/// result is in use.
unsafe fn object<'a, T: OpaqueHandle>(pointer: *const T) -> Result<&'a T, CApiError> {
    // SAFETY: NULL gives `None`. Every other handle was created by `give`, and so starts with the magic
    // number.
    let magic = unsafe { pointer.cast::<AtomicU64>().as_ref() };
    let magic = magic.ok_or_else(|| CApiError::misuse(format!("{} is NULL", T::NAME)))?;
    if magic.load(Ordering::Relaxed) != T::MAGIC {
        return Err(CApiError::misuse(format!("this is not a {}, or a destroyed one", T::NAME)));
    }
    // SAFETY: the magic number shows that `give` was called with a `T`, and the caller guarantees that the
    // object still exists.
    Ok(unsafe { &(*pointer.cast::<Marked<T>>()).object })
}

/// Takes an object back from the application, and marks its memory as destroyed. Returns `None` if the handle
/// is NULL or invalid.
///
/// # Safety
/// See [`object`]. No other call may use the handle at the same time or later.
unsafe fn take<T: OpaqueHandle>(pointer: *mut T) -> Option<T> {
    // SAFETY: guaranteed by the caller.
    unsafe { object(pointer.cast_const()) }.ok()?;
    // SAFETY: `give` created the pointer, and the magic number shows that the object has not been destroyed.
    let marked = unsafe { Box::from_raw(pointer.cast::<Marked<T>>()) };
    marked.magic.store(DESTROYED, Ordering::Relaxed);
    Some(marked.object)
}

/// Converts a C string argument to `&str`. Fails if the argument is NULL or not valid UTF-8. `name` is the
/// argument's name for the error message.
///
/// # Safety
/// `pointer` must follow the module's contract for strings.
unsafe fn text<'a>(pointer: *const c_char, name: &str) -> Result<&'a str, CApiError> {
    // SAFETY: guaranteed by the caller.
    let bytes = unsafe { bytes(pointer, name) }?;
    std::str::from_utf8(bytes).map_err(|_| CApiError::misuse(format!("{name} is not valid UTF-8")))
}

/// Converts a C string argument to a path, which need not be UTF-8. Fails if the argument is NULL.
///
/// # Safety
/// `pointer` must follow the module's contract for strings.
unsafe fn path<'a>(pointer: *const c_char, name: &str) -> Result<&'a Path, CApiError> {
    // SAFETY: guaranteed by the caller.
    Ok(Path::new(OsStr::from_bytes(unsafe { bytes(pointer, name) }?)))
}

/// Returns the bytes of a C string argument, without the NUL. Fails if the argument is NULL.
///
/// # Safety
/// `pointer` must follow the module's contract for strings.
unsafe fn bytes<'a>(pointer: *const c_char, name: &str) -> Result<&'a [u8], CApiError> {
    if pointer.is_null() {
        return Err(CApiError::misuse(format!("{name} is NULL")));
    }
    // SAFETY: the pointer is not NULL, so by the contract it points to a NUL-terminated string.
    Ok(unsafe { CStr::from_ptr(pointer) }.to_bytes())
}

/// Owns a string that has been returned to the application, so that the returned pointer stays valid until a
/// different string replaces it.
#[derive(Default)]
struct ReturnedString(Mutex<CString>);

impl ReturnedString {
    /// Stores `text` without any NUL bytes, and returns it as a C string. If the text is unchanged, the
    /// previous pointer stays valid.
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
