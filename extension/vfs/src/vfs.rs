//! The VFS of the extension: SQLite's own one for files, with other methods for names, opening and sleeping.
//!
//! It stays the same object for the life of the process (`overlay.rs`). URIs and programs may also name it
//! `dqlite` or `dqlite-links`. Files that lead to no cluster are local, so `ATTACH`, `VACUUM INTO` and
//! temporary files work.

use std::cell::RefCell;
use std::ffi::{CStr, CString, c_char, c_int};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;
use std::time::Duration;

use super::busy;
use super::c_types::{CANTOPEN, File, LOCAL_VFS, NAMED_VFS, OK, OTHER_LOCAL_VFSES, SECOND_NAME, Vfs};
use super::file::{self, OpenFile};
use super::file_name::cluster_parameters;
use super::opening::Opening;
use super::overlay::{Copies, replace_methods};
use super::routines::Routines;
use crate::link_file::{Uri, VFS_NAME};

/// Name of another VFS of SQLite with the methods of the local one. Nobody replaces those.
const UNTOUCHED_VFS: &CStr = c"unix-none";
/// Longest name that stands for a URI. SQLite adds suffixes, and a file system takes 255 bytes.
const IDENTITY_BYTES_MAX: usize = 200;

static COPIES: Copies<Routines> = Copies::new();

thread_local! {
    /// The last name that this thread has resolved, and its path. SQLite passes only the path to `open`, but
    /// a name in a cluster has nothing to do with the working directory or with symbolic links in it.
    static RESOLVED: RefCell<(CString, CString)> = RefCell::default();
}

/// Returns SQLite's VFS for files, without the methods of the preloaded library.
pub fn local(routines: &Routines) -> Result<Vfs, String> {
    // SAFETY: SQLite returns a valid VFS.
    let is_usable = |&vfs: &*mut Vfs| unsafe { (*vfs).version >= 3 };
    let copy = |name| {
        // SAFETY: the version is checked.
        routines.find(Some(name)).filter(is_usable).map(|vfs| unsafe { Vfs::copy_of(vfs, LOCAL_VFS) })
    };
    let local = copy(LOCAL_VFS).filter(|local| local.file_bytes as usize >= size_of::<OpenFile>());
    let local = local.ok_or("this SQLite has no VFS for the files of Unix")?;
    Ok(match (copy(NAMED_VFS), copy(UNTOUCHED_VFS)) {
        (Some(stand_in), Some(Vfs { open, full_path, .. }))
            if stand_in.open as usize == local.open as usize =>
        {
            Vfs { open, full_path, ..local }
        }
        _ => local,
    })
}

/// Whether this copy of SQLite has the extension. The preloaded library leaves `sleep` alone.
pub fn is_registered(routines: &Routines) -> bool {
    // SAFETY: SQLite returns a valid VFS.
    let sleep_of = |name| routines.find(Some(name)).map(|vfs| unsafe { (*vfs).sleep } as usize);
    sleep_of(NAMED_VFS).is_some_and(|named| Some(named) != sleep_of(UNTOUCHED_VFS))
}

/// Gives SQLite the methods of the extension, for ever. They replace those of the preloaded library.
pub fn register(routines: Routines) -> Result<(), String> {
    let local = local(&routines)?;
    let ours = Vfs { open, access, full_path, sleep, ..local };
    COPIES.add(local, routines);
    for vfs in OTHER_LOCAL_VFSES.into_iter().filter_map(|name| routines.find(Some(name))) {
        // SAFETY: SQLite has just returned it, and its files are those of the local one.
        unsafe { replace_methods(vfs, &ours) };
    }
    // The last one tells other threads that all is done.
    for name in [LOCAL_VFS, SECOND_NAME, NAMED_VFS] {
        match routines.find(Some(name)) {
            // SAFETY: SQLite has just returned it, and `local` has checked the size of its files.
            Some(vfs) => unsafe { replace_methods(vfs, &ours) },
            None => {
                let vfs = Box::into_raw(Box::new(Vfs { name: name.as_ptr(), ..ours }));
                // SAFETY: the VFS is never freed.
                unsafe { routines.register(vfs) }?;
            }
        }
    }
    Ok(())
}

unsafe extern "C" fn sleep(vfs: *mut Vfs, time_us: c_int) -> c_int {
    // SAFETY: the method is in a VFS only after its copy was added.
    let local = unsafe { COPIES.of(vfs) }.local;
    // `sqlite3_sleep` goes to the default VFS, so only a busy handler calls the named one.
    // SAFETY: the name of a VFS is a string.
    let is_handler = !vfs.is_null() && unsafe { CStr::from_ptr((*vfs).name) } == NAMED_VFS;
    let really = || {
        // SAFETY: the call is passed on as it came.
        unsafe { ((*local).sleep)(local, time_us) };
    };
    busy::sleep(Duration::from_micros(time_us.max(0) as u64), is_handler, really);
    time_us
}

unsafe extern "C" fn access(vfs: *mut Vfs, path: *const c_char, right: c_int, result: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a string.
    if file::is_wal(unsafe { CStr::from_ptr(path) }) {
        // SAFETY: SQLite passes a place for the result.
        unsafe { result.write(1) };
        return OK;
    }
    // SAFETY: the method is in a VFS only after its copy was added.
    let local = unsafe { COPIES.of(vfs) }.local;
    // SAFETY: the call is passed on as it came.
    unsafe { ((*local).access)(local, path, right, result) }
}

unsafe extern "C" fn full_path(vfs: *mut Vfs, name: *const c_char, room: c_int, path: *mut c_char) -> c_int {
    // SAFETY: the method is in a VFS only after its copy was added.
    let local = unsafe { COPIES.of(vfs) }.local;
    // SAFETY: SQLite passes a string.
    let written = unsafe { CStr::from_ptr(name) };
    // SAFETY: SQLite passes a string.
    let identity = unsafe { cluster_parameters(name) }.map(|parameters| identity(written, parameters));
    // SAFETY: the call is passed on, with a string as its name.
    let code = unsafe { Vfs::resolve(local, identity.as_deref().unwrap_or(written).as_ptr(), room, path) };
    if code & 0xff == OK {
        // SAFETY: the path is a string now.
        let resolved = unsafe { CStr::from_ptr(path) };
        // While the thread ends, the name is lost and `open` refuses to guess it.
        let _ = RESOLVED.try_with(|last| last.replace((written.into(), resolved.into())));
    }
    code
}

/// Returns the file name for a URI with servers. Connections with the same path share their cache, so it
/// has all that tells databases apart. It is that URI, so that a program can open it again.
fn identity(name: &CStr, mut parameters: Vec<(String, String)>) -> CString {
    parameters.retain(|(name, _)| !matches!(&**name, "vfs" | "mode" | "cache") && !name.starts_with('_'));
    parameters.insert(0, ("vfs".into(), VFS_NAME.into()));
    let uri = Uri { name: name.to_string_lossy().into(), parameters };
    let mut text = uri.to_string().replace('/', "%2F");
    if text.len() > IDENTITY_BYTES_MAX {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        text = format!("file:{:016x}?vfs={VFS_NAME}&shortened", hasher.finish());
    }
    CString::new(text).expect("a URI escapes NUL")
}

unsafe extern "C" fn open(
    vfs: *mut Vfs,
    path: *const c_char,
    file: *mut File,
    flags: c_int,
    granted: *mut c_int,
) -> c_int {
    // SAFETY: the method is in a VFS only after its copy was added.
    let sqlite = unsafe { COPIES.of(vfs) };
    // SAFETY: SQLite passes memory for a file. Without methods it counts as not open.
    unsafe { (*file).methods = ptr::null() };
    // SAFETY: these are the arguments of `open`.
    let opening =
        unsafe { Opening::new((*sqlite.local).open, vfs, sqlite.state, path, file, flags, granted) };
    let open = || opening.open(|opening, path| opening.open_database(name_of(path).as_deref(), path));
    catch_unwind(AssertUnwindSafe(open)).unwrap_or(CANTOPEN)
}

/// Returns the name that the program has written for a path.
fn name_of(path: &CStr) -> Option<CString> {
    let (name, resolved) = RESOLVED.try_with(RefCell::take).ok()?;
    (*resolved == *path).then_some(name)
}
