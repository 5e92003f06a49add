//! Implements and installs the `sqlite3_vfs` methods that let an application's SQLite open databases in a
//! dqlite cluster.
//!
//! This crate is an SQLite extension. For a database in a cluster, it emulates the database file and the WAL,
//! and exchanges their pages with the cluster. Applications should not have to select a special VFS for that,
//! and must still be able to use local files for `ATTACH`, `VACUUM INTO` and temporary tables. So the
//! extension replaces four methods of SQLite's default VFS, `unix`. For local files, each new method calls
//! the original method.
//!
//! * `xFullPathname` handles URIs such as `file:app?servers=10.0.0.1:9001`. It returns a path that includes
//!   the servers, so that SQLite does not confuse databases of the same name in two clusters.
//! * `xOpen` decides whether a database is local or in a cluster (`opening.rs`).
//! * `xAccess` reports that the emulated WAL exists, although there is no such file on disk.
//! * `xSleep` is called by SQLite's busy handler while another connection holds the write lock. Instead of
//!   sleeping, the new method waits in the leader's queue for that lock (`busy.rs`).
//!
//! The methods are patched into the existing `sqlite3_vfs` object, so that connections opened before and
//! after loading the extension use the same VFS (`overlay.rs`). A copy of that VFS is registered as `dqlite`,
//! for applications that ask for a VFS by name.

use std::cell::RefCell;
use std::ffi::{CStr, CString, c_char, c_int};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;
use std::time::Duration;

use super::busy;
use super::c_types::{CANTOPEN, LOCAL_VFS, NAMED_VFS, OK, OTHER_LOCAL_VFSES, Sqlite3File, Sqlite3Vfs};
use super::file::{self, OpenFile};
use super::file_name::cluster_parameters;
use super::opening::Opening;
use super::overlay::{Copies, replace_methods};
use super::routines::Routines;
use crate::link_file::{Uri, VFS_NAME};

/// Name of a built-in VFS that has the same methods as `unix`, and that we never patch. SQLite's original
/// methods can always be found there.
const UNTOUCHED_VFS: &CStr = c"unix-none";
/// Maximum length of the file name that represents a URI. File systems allow 255 bytes, and SQLite appends
/// suffixes such as `-journal`.
const IDENTITY_BYTES_MAX: usize = 200;

static COPIES: Copies<Routines> = Copies::new();

thread_local! {
    /// The last name that this thread passed to `xFullPathname`, and the resulting path. SQLite passes only
    /// the path to `xOpen`. But `xOpen` needs the original name, because the name of a database in a cluster
    /// must not depend on the working directory or on symbolic links in it.
    static RESOLVED: RefCell<(CString, CString)> = RefCell::default();
}

/// Returns a copy of SQLite's original `unix` VFS. If the library that `dqlite run` preloads has put its stub
/// methods into that VFS, the copy has SQLite's own methods instead.
pub fn local(routines: &Routines) -> Result<Sqlite3Vfs, String> {
    // SAFETY: SQLite returns a valid VFS.
    let is_usable = |&vfs: &*mut Sqlite3Vfs| unsafe { (*vfs).version >= 3 };
    let copy = |name| {
        // SAFETY: `is_usable` has checked the version.
        routines.find(Some(name)).filter(is_usable).map(|vfs| unsafe { Sqlite3Vfs::copy_of(vfs, LOCAL_VFS) })
    };
    let local = copy(LOCAL_VFS).filter(|local| local.file_bytes as usize >= size_of::<OpenFile>());
    let local = local.ok_or("this SQLite has no VFS for the files of Unix")?;
    Ok(match (copy(NAMED_VFS), copy(UNTOUCHED_VFS)) {
        (Some(stand_in), Some(Sqlite3Vfs { open, full_path, .. }))
            if stand_in.open as usize == local.open as usize =>
        {
            Sqlite3Vfs { open, full_path, ..local }
        }
        _ => local,
    })
}

/// Whether the extension is already installed in this copy of SQLite. A VFS named `dqlite` is no proof,
/// because the preloaded library registers one too. But only the extension replaces `xSleep`.
pub fn is_registered(routines: &Routines) -> bool {
    // SAFETY: SQLite returns a valid VFS.
    let sleep_of = |name| routines.find(Some(name)).map(|vfs| unsafe { (*vfs).sleep } as usize);
    sleep_of(NAMED_VFS).is_some_and(|named| Some(named) != sleep_of(UNTOUCHED_VFS))
}

/// Installs the extension's methods in this copy of SQLite, permanently. They overwrite the stub methods of
/// the preloaded library, if there are any.
pub fn register(routines: Routines) -> Result<(), String> {
    let local = local(&routines)?;
    let ours = Sqlite3Vfs { open, access, full_path, sleep, ..local };
    COPIES.add(local, routines);
    for vfs in OTHER_LOCAL_VFSES.into_iter().filter_map(|name| routines.find(Some(name))) {
        // SAFETY: SQLite has just returned `vfs`, and its files have the same size as those of `unix`.
        unsafe { replace_methods(vfs, &ours) };
    }
    // `NAMED_VFS` must come last, because `is_registered` on another thread takes it as the sign that the
    // installation is complete.
    for name in [LOCAL_VFS, NAMED_VFS] {
        match routines.find(Some(name)) {
            // SAFETY: SQLite has just returned `vfs`, and the function `local` has checked the size of its
            // files.
            Some(vfs) => unsafe { replace_methods(vfs, &ours) },
            None => {
                let vfs = Box::into_raw(Box::new(Sqlite3Vfs { name: name.as_ptr(), ..ours }));
                // SAFETY: the VFS is never freed.
                unsafe { routines.register(vfs) }?;
            }
        }
    }
    Ok(())
}

unsafe extern "C" fn sleep(vfs: *mut Sqlite3Vfs, time_us: c_int) -> c_int {
    // SAFETY: `register` adds the SQLite copy to `COPIES` before it puts this method into a VFS.
    let local = unsafe { COPIES.of(vfs) }.local;
    // `sqlite3_sleep` always uses the default VFS, so a call on the VFS named `dqlite` comes from a busy
    // handler.
    // SAFETY: the name of a VFS is a C string.
    let is_handler = !vfs.is_null() && unsafe { CStr::from_ptr((*vfs).name) } == NAMED_VFS;
    let really = || {
        // SAFETY: the call is forwarded to the original method.
        unsafe { ((*local).sleep)(local, time_us) };
    };
    busy::sleep(Duration::from_micros(time_us.max(0) as u64), is_handler, really);
    time_us
}

unsafe extern "C" fn access(
    vfs: *mut Sqlite3Vfs,
    path: *const c_char,
    right: c_int,
    result: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes a C string.
    if file::is_wal(unsafe { CStr::from_ptr(path) }) {
        // SAFETY: SQLite passes a writable pointer for the result.
        unsafe { result.write(1) };
        return OK;
    }
    // SAFETY: `register` adds the SQLite copy to `COPIES` before it puts this method into a VFS.
    let local = unsafe { COPIES.of(vfs) }.local;
    // SAFETY: SQLite's arguments are forwarded to the original method.
    unsafe { ((*local).access)(local, path, right, result) }
}

unsafe extern "C" fn full_path(
    vfs: *mut Sqlite3Vfs,
    name: *const c_char,
    room: c_int,
    path: *mut c_char,
) -> c_int {
    // SAFETY: `register` adds the SQLite copy to `COPIES` before it puts this method into a VFS.
    let local = unsafe { COPIES.of(vfs) }.local;
    // SAFETY: SQLite passes a C string.
    let written = unsafe { CStr::from_ptr(name) };
    // SAFETY: SQLite passes a C string.
    let identity = unsafe { cluster_parameters(name) }.map(|parameters| identity(written, parameters));
    // SAFETY: these are SQLite's arguments, except that the name may be another C string.
    let code =
        unsafe { Sqlite3Vfs::resolve(local, identity.as_deref().unwrap_or(written).as_ptr(), room, path) };
    if code & 0xff == OK {
        // SAFETY: after a successful call, `path` holds a C string.
        let resolved = unsafe { CStr::from_ptr(path) };
        // This fails while the thread is exiting. The name is then lost, and `open` fails rather than guess
        // it.
        let _ = RESOLVED.try_with(|last| last.replace((written.into(), resolved.into())));
    }
    code
}

/// Returns the file name that represents the database `name` with the URI `parameters`.
///
/// In shared-cache mode, connections with the same path share a cache. So the file name includes every
/// parameter that can distinguish two databases. The file name is itself a URI, so that an application can
/// open the path that SQLite reports. A name longer than `IDENTITY_BYTES_MAX` is replaced by a hash, and
/// cannot be opened again.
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
    vfs: *mut Sqlite3Vfs,
    path: *const c_char,
    file: *mut Sqlite3File,
    flags: c_int,
    granted: *mut c_int,
) -> c_int {
    // SAFETY: `register` adds the SQLite copy to `COPIES` before it puts this method into a VFS.
    let sqlite = unsafe { COPIES.of(vfs) };
    // SAFETY: SQLite passes writable memory for a file. Null methods tell SQLite that the file is not open.
    unsafe { (*file).methods = ptr::null() };
    // SAFETY: these are the arguments of `xOpen`.
    let opening =
        unsafe { Opening::new((*sqlite.local).open, vfs, sqlite.state, path, file, flags, granted) };
    let open = || opening.open(|opening, path| opening.open_database(name_of(path).as_deref(), path));
    catch_unwind(AssertUnwindSafe(open)).unwrap_or(CANTOPEN)
}

/// Returns the name, as the application wrote it, that `xFullPathname` has just resolved to `path` on this
/// thread.
fn name_of(path: &CStr) -> Option<CString> {
    let (name, resolved) = RESOLVED.try_with(RefCell::take).ok()?;
    (*resolved == *path).then_some(name)
}
