//! Wraps the dynamic linker (`dlopen`, `dlsym`, `dladdr`) to find the real SQLite behind this preloaded
//! library.
//!
//! This library is loaded with `LD_PRELOAD` and interposes functions such as `sqlite3_open`, so it must
//! forward each call to the real function. The usual `dlsym(RTLD_NEXT, ..)` is not enough: it searches only
//! the global scope, whereas Python and other interpreters load their modules, and with them SQLite, with
//! `RTLD_LOCAL`. A process can also contain several copies of SQLite, and each call must reach the copy that
//! its caller uses. [`Library::of_caller`] therefore walks the call stack and searches the dependencies of
//! the calling libraries.
//!
//! The module also locates files that are installed next to this library, such as our SQLite extension
//! `vfs.so`.

use std::ffi::{CStr, CString, OsStr, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::ptr;

const RTLD_LAZY: c_int = 1;
const RTLD_NOW: c_int = 2;
const RTLD_NOLOAD: c_int = 4;
const RTLD_NEXT: *mut c_void = ptr::without_provenance_mut(usize::MAX);

/// Maximum number of stack frames that `callers` examines. This is enough to get from the extension's
/// self-test (`extension/vfs/src/self_test.rs`) back to the SQLite that is loading the extension.
const CALLERS_MAX: usize = 64;

/// The C structure `Dl_info`, which `dladdr` fills in.
#[repr(C)]
struct DlInfo {
    path: *const c_char,
    base: *mut c_void,
    symbol: [*const c_void; 2],
}

/// The leading fields of the C structure `dl_phdr_info`, which describes one loaded library.
#[repr(C)]
struct DlPhdrInfo {
    base: usize,
    path: *const c_char,
}

unsafe extern "C" {
    fn dlopen(path: *const c_char, flags: c_int) -> *mut c_void;
    fn dlclose(handle: *mut c_void) -> c_int;
    fn dlsym(handle: *mut c_void, name: *const c_char) -> *mut c_void;
    fn dladdr(address: *const c_void, place: *mut DlInfo) -> c_int;
    safe fn dlerror() -> *const c_char;
    fn dl_iterate_phdr(
        visit: unsafe extern "C" fn(*const DlPhdrInfo, usize, *mut c_void) -> c_int,
        data: *mut c_void,
    ) -> c_int;
    #[cfg(target_env = "gnu")]
    fn backtrace(addresses: *mut *mut c_void, room: c_int) -> c_int;
}

/// A `dlopen` handle. The shared library stays loaded as long as this value lives.
pub struct Library {
    handle: *mut c_void,
}

// SAFETY: a `dlopen` handle may be used from any thread.
unsafe impl Send for Library {}
// SAFETY: a `dlopen` handle may be used from several threads at once.
unsafe impl Sync for Library {}

impl Library {
    /// Loads the library at `path`. The error is the message of `dlerror`.
    pub fn load(path: &Path) -> Result<Library, String> {
        let path = CString::new(path.as_os_str().as_bytes()).map_err(|error| error.to_string())?;
        Library::open(path, RTLD_NOW)
    }

    fn open(path: CString, flags: c_int) -> Result<Library, String> {
        // SAFETY: `path` is a C string.
        let handle = unsafe { dlopen(path.as_ptr(), flags) };
        if handle.is_null() { Err(take_error()) } else { Ok(Library { handle }) }
    }

    /// Returns a handle to the library at `path` if the library is already loaded. Never loads anything.
    pub fn loaded(path: CString) -> Option<Library> {
        Library::open(path, RTLD_LAZY | RTLD_NOLOAD).ok()
    }

    /// Returns the library to which the caller's use of the function `name` would be bound without
    /// `preload.so`.
    ///
    /// The dynamic linker searches the global scope first, and then the libraries that were loaded together
    /// with the caller. `RTLD_NEXT` covers only the global scope, but Python and others load their modules
    /// with `RTLD_LOCAL`. For example, if Python's `_sqlite3` module calls `sqlite3_open_v2`, `RTLD_NEXT`
    /// finds nothing. The call stack leads to `_sqlite3`, and a lookup in that module and its dependencies
    /// finds `libsqlite3.so.0`.
    ///
    /// If neither search succeeds, returns the first loaded library that provides the function.
    pub fn of_caller(name: &CStr) -> Option<Library> {
        let own = own_path()?;
        let defining = |address| path_of(address).filter(|path| *path != own);
        let with = |path| defining(Library::loaded(path)?.address(name));
        let global = defining(address_in(RTLD_NEXT, name));
        // Walk up the whole stack. The direct caller may not depend on SQLite at all: it may have received
        // the function as a pointer, or the real caller may have reached us by a tail call.
        let mut last = None;
        let is_other = |path: &CString| last.replace(path.clone()).as_ref() != Some(path);
        let private = callers().into_iter().filter_map(defining).filter(is_other).find_map(with);
        let path = match (global, private) {
            // Choose the library that was loaded first. A library that entered the global scope after the
            // caller was bound to its private copy must not count.
            (Some(global), Some(private)) if global != private => {
                all_paths(|_| true).into_iter().find(|path| *path == private || *path == global)
            }
            (global, private) => {
                global.or(private).or_else(|| all_paths(|_| true).into_iter().find_map(with))
            }
        };
        Library::loaded(path?)
    }

    fn address(&self, name: &CStr) -> *mut c_void {
        address_in(self.handle, name)
    }

    /// Looks up the function `name` in the library and its dependencies.
    ///
    /// # Safety
    ///
    /// `F` must be the function pointer type of the function.
    pub unsafe fn function<F: Copy>(&self, name: &CStr) -> Option<F> {
        // SAFETY: `Option<F>` has the layout of an address, with null as `None`.
        unsafe { std::mem::transmute_copy(&self.address(name)) }
    }
}

impl Drop for Library {
    fn drop(&mut self) {
        // SAFETY: the handle came from `dlopen`.
        unsafe { dlclose(self.handle) };
    }
}

/// Returns the last `dlerror` message and clears it, so that the application does not mistake our error for
/// one of its own.
fn take_error() -> String {
    let text = dlerror();
    if text.is_null() {
        return String::new();
    }
    // SAFETY: `dlerror` has returned a C string.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

fn address_in(handle: *mut c_void, name: &CStr) -> *mut c_void {
    // SAFETY: `handle` is open or is `RTLD_NEXT`, and `name` is a C string.
    let address = unsafe { dlsym(handle, name.as_ptr()) };
    if address.is_null() {
        take_error();
    }
    address
}

/// Returns the path of the library that contains an address.
fn path_of(address: *mut c_void) -> Option<CString> {
    let mut place = DlInfo { path: ptr::null(), base: ptr::null_mut(), symbol: [ptr::null(); 2] };
    // SAFETY: `dladdr` does not dereference `address`, and `place` is writable.
    let is_found = unsafe { dladdr(address, &raw mut place) } != 0 && !place.path.is_null();
    // SAFETY: `dladdr` has stored a C string in `place.path`.
    is_found.then(|| unsafe { CStr::from_ptr(place.path) }.into())
}

fn own_path() -> Option<CString> {
    path_of(own_path as *mut c_void)
}

/// Returns the path of the file `name` in the directory that contains `preload.so`, with symbolic links to
/// `preload.so` resolved.
pub fn beside_this_library(name: &str) -> Option<PathBuf> {
    let path = PathBuf::from(OsStr::from_bytes(own_path()?.as_bytes()));
    Some(path.canonicalize().unwrap_or(path).with_file_name(name))
}

/// Returns the paths of all loaded libraries that satisfy `is_wanted`, in load order.
pub fn all_paths(is_wanted: fn(&[u8]) -> bool) -> Vec<CString> {
    struct Search {
        is_wanted: fn(&[u8]) -> bool,
        paths: Vec<CString>,
    }
    unsafe extern "C" fn visit(loaded: *const DlPhdrInfo, _: usize, search: *mut c_void) -> c_int {
        // SAFETY: `dl_iterate_phdr` passes a valid `dl_phdr_info`, whose path is a C string.
        let path = unsafe { CStr::from_ptr((*loaded).path) };
        // SAFETY: `dl_iterate_phdr` passes on the pointer to the `Search` that is created below.
        let search = unsafe { &mut *search.cast::<Search>() };
        if (search.is_wanted)(path.to_bytes()) {
            search.paths.push(path.into());
        }
        0
    }
    let mut search = Search { is_wanted, paths: Vec::new() };
    // SAFETY: `visit` expects a pointer to a `Search`, and gets one.
    unsafe { dl_iterate_phdr(visit, (&raw mut search).cast()) };
    search.paths
}

/// Returns the return addresses on this thread's stack, innermost first. The result is empty with C libraries
/// other than glibc, which lack `backtrace`.
fn callers() -> Vec<*mut c_void> {
    let mut addresses = vec![ptr::null_mut(); CALLERS_MAX];
    #[cfg(target_env = "gnu")]
    // SAFETY: `addresses` has `CALLERS_MAX` elements.
    let count = unsafe { backtrace(addresses.as_mut_ptr(), CALLERS_MAX as c_int) };
    #[cfg(not(target_env = "gnu"))]
    let count = 0;
    addresses.truncate(count as usize);
    addresses
}
