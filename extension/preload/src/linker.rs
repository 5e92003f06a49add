//! Questions to the dynamic linker: which SQLite a caller would use without this library, and where the
//! extension is.

use std::ffi::{CStr, CString, OsStr, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::ptr;

const RTLD_LAZY: c_int = 1;
const RTLD_NOW: c_int = 2;
const RTLD_NOLOAD: c_int = 4;
const RTLD_NEXT: *mut c_void = ptr::without_provenance_mut(usize::MAX);

/// Most callers that are examined. Enough to get from the extension's trial back to the SQLite that loads it.
const CALLERS_MAX: usize = 64;

/// `Dl_info`.
#[repr(C)]
struct Place {
    path: *const c_char,
    base: *mut c_void,
    symbol: [*const c_void; 2],
}

/// The start of `dl_phdr_info`.
#[repr(C)]
struct Loaded {
    base: usize,
    path: *const c_char,
}

unsafe extern "C" {
    fn dlopen(path: *const c_char, flags: c_int) -> *mut c_void;
    fn dlclose(handle: *mut c_void) -> c_int;
    fn dlsym(handle: *mut c_void, name: *const c_char) -> *mut c_void;
    fn dladdr(address: *const c_void, place: *mut Place) -> c_int;
    safe fn dlerror() -> *const c_char;
    fn dl_iterate_phdr(
        visit: unsafe extern "C" fn(*const Loaded, usize, *mut c_void) -> c_int,
        data: *mut c_void,
    ) -> c_int;
    #[cfg(target_env = "gnu")]
    fn backtrace(addresses: *mut *mut c_void, room: c_int) -> c_int;
}

/// A shared library, which stays loaded as long as this value lives.
pub struct Library {
    handle: *mut c_void,
}

// SAFETY: the dynamic linker takes a handle from any thread.
unsafe impl Send for Library {}
// SAFETY: the dynamic linker takes a handle from several threads at once.
unsafe impl Sync for Library {}

impl Library {
    /// Loads a library, or returns the linker's reason.
    pub fn load(path: &Path) -> Result<Library, String> {
        let path = CString::new(path.as_os_str().as_bytes()).map_err(|error| error.to_string())?;
        Library::open(path, RTLD_NOW)
    }

    fn open(path: CString, flags: c_int) -> Result<Library, String> {
        // SAFETY: the path is a string.
        let handle = unsafe { dlopen(path.as_ptr(), flags) };
        if handle.is_null() { Err(take_error()) } else { Ok(Library { handle }) }
    }

    /// Returns a library that is loaded already.
    pub fn loaded(path: CString) -> Option<Library> {
        Library::open(path, RTLD_LAZY | RTLD_NOLOAD).ok()
    }

    /// Returns the library to which the caller's use of this function would be bound without ours.
    ///
    /// The linker searches the global libraries first, and then those that came with the caller. `RTLD_NEXT`
    /// sees only the former, but Python and others load their modules privately.
    pub fn of_caller(name: &CStr) -> Option<Library> {
        let own = own_path()?;
        let defining = |address| path_of(address).filter(|path| *path != own);
        let with = |path| defining(Library::loaded(path)?.address(name));
        let global = defining(address_in(RTLD_NEXT, name));
        // The direct caller has no SQLite if it got the function as a pointer, or has jumped here.
        let mut last = None;
        let is_other = |path: &CString| last.replace(path.clone()).as_ref() != Some(path);
        let private = callers().into_iter().filter_map(defining).filter(is_other).find_map(with);
        let path = match (global, private) {
            // A library that became global after the caller had got its own does not count.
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

    /// Returns a function of the library or of those that it needs.
    ///
    /// # Safety
    ///
    /// `F` is the type of the function.
    pub unsafe fn function<F: Copy>(&self, name: &CStr) -> Option<F> {
        // SAFETY: a function is an address, and null is `None`.
        unsafe { std::mem::transmute_copy(&self.address(name)) }
    }
}

impl Drop for Library {
    fn drop(&mut self) {
        // SAFETY: the handle came from `dlopen`.
        unsafe { dlclose(self.handle) };
    }
}

/// Returns the linker's last error and clears it, so that the program does not take it for its own.
fn take_error() -> String {
    let text = dlerror();
    if text.is_null() {
        return String::new();
    }
    // SAFETY: the linker has returned a string.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

fn address_in(handle: *mut c_void, name: &CStr) -> *mut c_void {
    // SAFETY: the handle is open or `RTLD_NEXT`, and the name is a string.
    let address = unsafe { dlsym(handle, name.as_ptr()) };
    if address.is_null() {
        take_error();
    }
    address
}

/// Returns the path of the library that contains an address.
fn path_of(address: *mut c_void) -> Option<CString> {
    let mut place = Place { path: ptr::null(), base: ptr::null_mut(), symbol: [ptr::null(); 2] };
    // SAFETY: the linker only compares the address, and fills the place.
    let is_found = unsafe { dladdr(address, &raw mut place) } != 0 && !place.path.is_null();
    // SAFETY: the path is a string.
    is_found.then(|| unsafe { CStr::from_ptr(place.path) }.into())
}

fn own_path() -> Option<CString> {
    path_of(own_path as *mut c_void)
}

/// Returns the path of a file in the directory of this library.
pub fn beside_this_library(name: &str) -> Option<PathBuf> {
    let path = PathBuf::from(OsStr::from_bytes(own_path()?.as_bytes()));
    Some(path.canonicalize().unwrap_or(path).with_file_name(name))
}

/// Returns the paths of the libraries that pass a test, in the order in which they were loaded.
pub fn all_paths(is_wanted: fn(&[u8]) -> bool) -> Vec<CString> {
    struct Search {
        is_wanted: fn(&[u8]) -> bool,
        paths: Vec<CString>,
    }
    unsafe extern "C" fn visit(loaded: *const Loaded, _: usize, search: *mut c_void) -> c_int {
        // SAFETY: the linker passes a library, whose path is a string.
        let path = unsafe { CStr::from_ptr((*loaded).path) };
        // SAFETY: the linker passes the search below.
        let search = unsafe { &mut *search.cast::<Search>() };
        if (search.is_wanted)(path.to_bytes()) {
            search.paths.push(path.into());
        }
        0
    }
    let mut search = Search { is_wanted, paths: Vec::new() };
    // SAFETY: `visit` gets the search that it expects.
    unsafe { dl_iterate_phdr(visit, (&raw mut search).cast()) };
    search.paths
}

/// Returns the return addresses of this thread, the innermost first. Only glibc tells them.
fn callers() -> Vec<*mut c_void> {
    let mut addresses = vec![ptr::null_mut(); CALLERS_MAX];
    #[cfg(target_env = "gnu")]
    // SAFETY: the vector has this much room.
    let count = unsafe { backtrace(addresses.as_mut_ptr(), CALLERS_MAX as c_int) };
    #[cfg(not(target_env = "gnu"))]
    let count = 0;
    addresses.truncate(count as usize);
    addresses
}
