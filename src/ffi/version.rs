//! Exports the library's version to C applications, as a number and as a string.
//!
//! Applications check the version to find out which functions exist, and they expect the version numbers of
//! [C dqlite] (Canonical's original C implementation), which this library replaces. Our own, much lower
//! version would make the library look too old. So both symbols report the C dqlite release whose API we
//! implement. The string also has our own version after an `@`, as in `1.18.7@rust-0.5.0`.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use std::ffi::{c_char, c_int};

use crate::config::COMPATIBLE_VERSION_NUMBER;

/// Returns the version of the C API that the loaded library implements, in the same form as
/// DQLITE_VERSION_NUMBER: for example, 11807 for 1.18.7. If the result is less than DQLITE_VERSION_NUMBER,
/// the library is older than the header.
///
/// May be called from any thread, and does not need a node. Since 1.8.0.
#[unsafe(no_mangle)]
pub extern "C" fn dqlite_version_number() -> c_int {
    COMPATIBLE_VERSION_NUMBER
}

/// A pointer to a constant C string, wrapped so that it can be stored in a `static`.
#[repr(transparent)]
pub struct StaticText(*const c_char);

// SAFETY: the string is constant, and is never written through this pointer.
unsafe impl Sync for StaticText {}

// This must remain a pointer-sized data symbol, not a function, because an executable may contain its own
// copy of the symbol (a copy relocation).
/// cbindgen:ignore
#[unsafe(no_mangle)]
#[allow(non_upper_case_globals)]
pub static dqlite_version_string: StaticText =
    StaticText(concat!("1.18.7@rust-", env!("CARGO_PKG_VERSION"), "\0").as_ptr().cast());

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::COMPATIBLE_VERSION;
    use std::ffi::CStr;

    #[test]
    fn version_string_names_the_compatible_release_and_the_package() {
        // SAFETY: the constant ends with a NUL.
        let text = unsafe { CStr::from_ptr(dqlite_version_string.0) }.to_str().unwrap();
        assert_eq!(text, format!("{COMPATIBLE_VERSION}@rust-{}", env!("CARGO_PKG_VERSION")));
    }

    #[test]
    fn version_number_is_built_from_the_compatible_version() {
        let parts: Vec<c_int> = COMPATIBLE_VERSION.split('.').map(|part| part.parse().unwrap()).collect();
        assert_eq!(dqlite_version_number(), parts[0] * 10_000 + parts[1] * 100 + parts[2]);
    }
}
