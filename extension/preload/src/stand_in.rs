//! Stand-ins for the methods of the extension, in SQLite's own VFS and in a copy of it named `dqlite`.
//!
//! They pass local files on, and start the extension for the first database of a cluster. The extension then
//! puts its methods in their place, so the VFS of a connection never changes.

use std::cell::Cell;
use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::ptr;
use std::sync::{Mutex, PoisonError};

use crate::c_types::{
    CANTOPEN, File, LOCAL_VFS, NAMED_VFS, OK, OPEN_MAIN_DB, OPEN_PRIVATECACHE, OPEN_READWRITE,
    OTHER_LOCAL_VFSES, SECOND_NAME, Vfs,
};
use crate::file_name::cluster_parameters;
use crate::link_file::{self, START_BYTES};
use crate::linker::Library;
use crate::overlay::{Copies, replace_methods};
use crate::{OpenV2, load_extension, report};

type Find = unsafe extern "C" fn(*const c_char) -> *mut Vfs;
type Register = unsafe extern "C" fn(*mut Vfs, c_int) -> c_int;
type Parameter = unsafe extern "C" fn(*const c_char, *const c_char) -> *const c_char;
type EntryPoint = unsafe extern "C" fn(*mut c_void, *mut *mut c_char, *const c_void) -> c_int;

/// Copy of SQLite that has the stand-ins.
struct Host {
    /// Its library, which so stays loaded.
    sqlite: Library,
    /// The VFS named `dqlite`.
    named: *mut Vfs,
    parameter: Parameter,
}

static COPIES: Copies<Host> = Copies::new();
/// Held while the stand-ins are installed. Its holder waits neither for the dynamic linker nor for
/// SQLite's start.
static INSTALLING: Mutex<()> = Mutex::new(());

thread_local! {
    /// The table of routines that SQLite has last given to an extension on this thread.
    static TABLE: Cell<*const c_void> = const { Cell::new(ptr::null()) };
}

/// Gives a SQLite the stand-ins, unless it has them or the extension. That initialises it.
pub fn install(sqlite: Library) -> Option<()> {
    // SAFETY: this is its type.
    let find: Find = unsafe { sqlite.function(c"sqlite3_vfs_find") }?;
    // SAFETY: the name is a string.
    let find = |name: &CStr| Some(unsafe { find(name.as_ptr()) }).filter(|vfs| !vfs.is_null());
    if find(NAMED_VFS).is_some() {
        return Some(());
    }
    // SAFETY: this is its type.
    let register: Register = unsafe { sqlite.function(c"sqlite3_vfs_register") }?;
    // SAFETY: this is its type.
    let parameter: Parameter = unsafe { sqlite.function(c"sqlite3_uri_parameter") }?;
    // SAFETY: SQLite returns a valid VFS.
    let local = find(LOCAL_VFS).filter(|&local| unsafe { (*local).version } >= 3)?;
    // A daemon may be unable to read the file later. If it is missing, the first link says so.
    let _ = load_extension();
    let _installing = INSTALLING.lock().unwrap_or_else(PoisonError::into_inner);
    if find(NAMED_VFS).is_some() {
        return Some(());
    }
    // SAFETY: the version is checked.
    let original = unsafe { Vfs::copy_of(local, LOCAL_VFS) };
    let ours = Vfs { open, full_path, ..original };
    let [second, named] =
        [SECOND_NAME, NAMED_VFS].map(|name| Box::into_raw(Box::new(Vfs { name: name.as_ptr(), ..ours })));
    COPIES.add(original, Host { sqlite, named, parameter });
    for vfs in OTHER_LOCAL_VFSES.into_iter().filter_map(find).chain([local]) {
        // SAFETY: SQLite has returned the VFS, and the stand-ins open only its files.
        unsafe { replace_methods(vfs, &ours) };
    }
    for vfs in [second, named] {
        // SAFETY: the VFS is never freed.
        unsafe { register(vfs, 0) };
    }
    Some(())
}

impl Host {
    /// Starts the extension, and returns a VFS with its methods. Says why if that fails.
    fn extension(&self, name: &CStr) -> Option<*mut Vfs> {
        let started = catch_unwind(AssertUnwindSafe(|| self.start_extension()));
        match started.unwrap_or_else(|_| Err("internal error".into())) {
            Ok(()) => Some(self.named),
            Err(reason) => {
                report(&format!("cannot open {}: {reason}", name.to_string_lossy().escape_debug()));
                None
            }
        }
    }

    fn start_extension(&self) -> Result<(), String> {
        // The stand-ins can be called before all their VFSes are registered.
        drop(INSTALLING.lock());
        // SAFETY: this is its type.
        let entry_point: Option<EntryPoint> = unsafe { load_extension()?.function(c"sqlite3_vfs_init") };
        let entry_point = entry_point.ok_or("the vfs.so beside preload.so is not dqlite's extension")?;
        let table = table_of_routines(&self.sqlite);
        let table = table.ok_or("the program's SQLite was built without support for extensions")?;
        let mut message = ptr::null_mut();
        // SAFETY: the extension needs no connection.
        unsafe { entry_point(ptr::null_mut(), &raw mut message, table) };
        if !message.is_null() {
            // SAFETY: the message is a string. It is lost, but SQLite cannot open this database anyway.
            let message = unsafe { CStr::from_ptr(message) }.to_string_lossy();
            return Err(message.trim_start_matches("dqlite: ").into());
        }
        // SAFETY: the VFS is never freed.
        if unsafe { (*self.named).open } as usize == open as *const () as usize {
            return Err("vfs.so and preload.so are of different releases: install both again".into());
        }
        Ok(())
    }
}

/// Returns the table that SQLite gives to extensions. Automatic ones get it also where loading is turned off.
fn table_of_routines(sqlite: &Library) -> Option<*const c_void> {
    type Automatic = unsafe extern "C" fn(EntryPoint) -> c_int;
    extern "C" fn keep(_: *mut c_void, _: *mut *mut c_char, table: *const c_void) -> c_int {
        TABLE.set(table);
        OK
    }
    // SAFETY: this is its type.
    let add: Automatic = unsafe { sqlite.function(c"sqlite3_auto_extension") }?;
    // SAFETY: these are their types.
    let (open, close): (OpenV2, unsafe extern "C" fn(*mut c_void) -> c_int) =
        unsafe { (sqlite.function(c"sqlite3_open_v2")?, sqlite.function(c"sqlite3_close")?) };
    let mut connection = ptr::null_mut();
    TABLE.set(ptr::null());
    // SAFETY: it is an entry point. It stays in the list, because other threads may be going through that.
    unsafe { add(keep) };
    // SAFETY: the arguments are strings, and a place for the connection.
    unsafe {
        open(
            c":memory:".as_ptr(),
            &raw mut connection,
            OPEN_READWRITE | OPEN_PRIVATECACHE,
            LOCAL_VFS.as_ptr(),
        )
    };
    // SAFETY: a connection must be closed also if it failed to open. Null is allowed.
    unsafe { close(connection) };
    Some(TABLE.get()).filter(|table| !table.is_null())
}

unsafe extern "C" fn full_path(vfs: *mut Vfs, name: *const c_char, room: c_int, path: *mut c_char) -> c_int {
    // SAFETY: the method is in a VFS only after its copy was added.
    let sqlite = unsafe { COPIES.of(vfs) };
    // SAFETY: SQLite passes a string.
    let text = unsafe { CStr::from_ptr(name) };
    // SAFETY: SQLite passes a string.
    if link_file::uri_in(text.to_bytes()).is_none() && unsafe { cluster_parameters(name) }.is_none() {
        // SAFETY: the call is passed on.
        return unsafe { ((*sqlite.local).full_path)(sqlite.local, name, room, path) };
    }
    let Some(extension) = sqlite.state.extension(text) else { return CANTOPEN };
    // SAFETY: the call is passed on.
    unsafe { ((*extension).full_path)(extension, name, room, path) }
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
    // SAFETY: the call is passed on as it came. SQLite chooses the locks of a file by its VFS.
    let open_with = move |next: *mut Vfs| unsafe { ((*next).open)(vfs, path, file, flags, granted) };
    if path.is_null() || flags & OPEN_MAIN_DB == 0 {
        return open_with(sqlite.local);
    }
    // SAFETY: the path is a string.
    let text = unsafe { CStr::from_ptr(path) };
    // SAFETY: this is the path of a database. SQLite returns a string or null.
    let value = |name: &CStr| unsafe {
        (sqlite.state.parameter)(path, name.as_ptr()).as_ref().map(|text| CStr::from_ptr(text))
    };
    let asks_for_cluster = value(c"vfs") == Some(NAMED_VFS) || value(c"servers").is_some();
    let has_record = link_file::record_path(Path::new(OsStr::from_bytes(text.to_bytes()))).is_file();
    if !asks_for_cluster && !has_record {
        let code = open_with(sqlite.local);
        let mut start = [0; START_BYTES];
        // SAFETY: the file is open.
        if code != OK || !unsafe { File::read_start(file, &mut start) } || !link_file::is_link(&start) {
            return code;
        }
        // SAFETY: the file was passed to `open`.
        unsafe { File::close(file) };
    }
    // SAFETY: SQLite passes memory for a file. Without methods it counts as not open.
    unsafe { (*file).methods = ptr::null() };
    sqlite.state.extension(text).map_or(CANTOPEN, open_with)
}
