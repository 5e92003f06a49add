//! Stand-ins for the two VFSes of the extension.
//!
//! They pass local files on to SQLite's own VFS, and load the extension for the first database of a cluster.
//! The extension then registers its VFSes in their place. Connections that were opened before keep their
//! stand-in, which passes everything on to the extension from then on.

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;

use crate::c_types::{
    CANTOPEN, DEFAULT_VFS, File, LOCAL_VFS, NAMED_VFS, OK, OPEN_MAIN_DB, OPEN_PRIVATECACHE, OPEN_READWRITE,
    Vfs,
};
use crate::link_file::{self, START_BYTES};
use crate::linker::{Library, beside_this_library};
use crate::{OpenV2, report};

type Find = unsafe extern "C" fn(*const c_char) -> *mut Vfs;
type Register = unsafe extern "C" fn(*mut Vfs, c_int) -> c_int;
type Parameter = unsafe extern "C" fn(*const c_char, *const c_char) -> *const c_char;
type EntryPoint = unsafe extern "C" fn(*mut c_void, *mut *mut c_char, *const c_void) -> c_int;

#[repr(C)]
struct StandIn {
    vfs: Vfs,
    local: *mut Vfs,
    /// Path of the library of this SQLite.
    sqlite: CString,
    find: Find,
    parameter: Parameter,
}

thread_local! {
    /// The last name that this thread has resolved. The extension needs it as the program has written it.
    static RESOLVED: RefCell<CString> = RefCell::default();
    /// The table of routines that SQLite has last given to an extension on this thread.
    static TABLE: Cell<*const c_void> = const { Cell::new(ptr::null()) };
}

/// Registers the stand-ins if they are missing. Returns whether the default VFS is one of ours: one that the
/// program has chosen stays.
pub fn install(sqlite: &Library) -> bool {
    try_install(sqlite).unwrap_or(false)
}

fn try_install(sqlite: &Library) -> Option<bool> {
    // SAFETY: this is its type.
    let find: Find = unsafe { sqlite.function(c"sqlite3_vfs_find") }?;
    // SAFETY: the name is a string or null.
    let named = |name: *const c_char| Some(unsafe { find(name) }).filter(|vfs| !vfs.is_null());
    let default = named(ptr::null());
    let local = named(LOCAL_VFS.as_ptr())?;
    // SAFETY: SQLite returns a valid VFS.
    (unsafe { (*local).version } >= 3).then_some(())?;
    for (name, is_default) in [(NAMED_VFS, false), (DEFAULT_VFS, default == Some(local))] {
        let existing = named(name.as_ptr());
        // SQLite makes its own VFS the default again if it is shut down and started.
        if existing.is_some() && !is_default {
            continue;
        }
        // SAFETY: these are their types.
        let (register, parameter): (Register, Parameter) = unsafe {
            (sqlite.function(c"sqlite3_vfs_register")?, sqlite.function(c"sqlite3_uri_parameter")?)
        };
        let vfs = existing.unwrap_or_else(|| {
            // SAFETY: the version is checked. A local file is larger than one of the extension.
            let vfs = Vfs { open, full_path, sleep, ..unsafe { Vfs::copy_of(local, name) } };
            Box::into_raw(Box::new(StandIn { vfs, local, sqlite: sqlite.path(), find, parameter })).cast()
        });
        // SAFETY: the VFS is never freed.
        (unsafe { register(vfs, is_default.into()) } == OK).then_some(())?;
    }
    // SAFETY: the name of a VFS is a string.
    Some(unsafe { CStr::from_ptr((*named(ptr::null())?).name) } == DEFAULT_VFS)
}

impl StandIn {
    /// Returns the VFS with the same name, if the extension is loaded.
    fn extension(&self) -> Option<*mut Vfs> {
        // SAFETY: the name is a string.
        let vfs = unsafe { (self.find)(self.vfs.name) };
        // SAFETY: SQLite returns a valid VFS.
        (!vfs.is_null() && unsafe { (*vfs).open } as usize != self.vfs.open as usize).then_some(vfs)
    }

    /// Whether the URI of a database asks for a cluster.
    ///
    /// # Safety
    ///
    /// `path` is what SQLite has passed to `open` for a database.
    unsafe fn asks_for_cluster(&self, path: *const c_char) -> bool {
        // SAFETY: promised by the caller. SQLite returns a string or null.
        let value = |name: &CStr| unsafe {
            (self.parameter)(path, name.as_ptr()).as_ref().map(|text| CStr::from_ptr(text))
        };
        value(c"vfs") == Some(NAMED_VFS) || value(c"servers").or(value(c"server")).is_some()
    }

    fn load_extension(&self) -> Result<*mut Vfs, String> {
        let path = beside_this_library("vfs.so").ok_or("the preloaded library cannot find its directory")?;
        let extension =
            Library::load(&path).map_err(|reason| format!("{reason}. It belongs beside preload.so"))?;
        // SAFETY: this is its type.
        let entry_point: Option<EntryPoint> = unsafe { extension.function(c"sqlite3_vfs_init") };
        let entry_point =
            entry_point.ok_or_else(|| format!("{} is not dqlite's extension", path.display()))?;
        let table = Library::again(&self.sqlite).and_then(|sqlite| table_of_routines(&sqlite));
        let table = table.ok_or("the program's SQLite was built without support for extensions")?;
        let mut message = ptr::null_mut();
        // SAFETY: the extension needs no connection.
        unsafe { entry_point(ptr::null_mut(), &raw mut message, table) };
        if !message.is_null() {
            // SAFETY: the message is a string. It is lost, but SQLite cannot open this database anyway.
            let message = unsafe { CStr::from_ptr(message) }.to_string_lossy();
            return Err(message.trim_start_matches("dqlite: ").into());
        }
        self.extension().ok_or_else(|| "the extension has not registered its VFS".into())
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

unsafe extern "C" fn sleep(vfs: *mut Vfs, time_us: c_int) -> c_int {
    // SAFETY: SQLite passes the VFS that was registered.
    let stand_in = unsafe { &*vfs.cast::<StandIn>() };
    let next = stand_in.extension().unwrap_or(stand_in.local);
    // SAFETY: the call is passed on.
    unsafe { ((*next).sleep)(next, time_us) }
}

unsafe extern "C" fn full_path(vfs: *mut Vfs, name: *const c_char, room: c_int, path: *mut c_char) -> c_int {
    // SAFETY: SQLite passes a string.
    let _ = RESOLVED.try_with(|last| last.replace(unsafe { CStr::from_ptr(name) }.into()));
    // SAFETY: SQLite passes the VFS that was registered.
    let local = unsafe { (*vfs.cast::<StandIn>()).local };
    // SAFETY: the call is passed on.
    unsafe { Vfs::resolve(local, name, room, path) }
}

unsafe extern "C" fn open(
    vfs: *mut Vfs,
    path: *const c_char,
    file: *mut File,
    flags: c_int,
    granted: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes the VFS that was registered.
    let stand_in = unsafe { &*vfs.cast::<StandIn>() };
    // SAFETY: the call is passed on.
    let open_with = move |next: *mut Vfs| unsafe { ((*next).open)(next, path, file, flags, granted) };
    if path.is_null() || flags & OPEN_MAIN_DB == 0 {
        return open_with(stand_in.extension().unwrap_or(stand_in.local));
    }
    let name = RESOLVED.try_with(RefCell::take).unwrap_or_default();
    // SAFETY: this is the path of a database.
    if !link_file::is_uri(name.to_bytes()) && !unsafe { stand_in.asks_for_cluster(path) } {
        let (code, mut start) = (open_with(stand_in.local), [0; START_BYTES]);
        // SAFETY: the file is open.
        if code != OK || !unsafe { File::read_start(file, &mut start) } || !link_file::is_link(&start) {
            return code;
        }
        // SAFETY: the file was passed to `open`.
        unsafe { File::close(file) };
    }
    // SAFETY: SQLite passes memory for a file. Without methods it counts as not open.
    unsafe { (*file).methods = ptr::null() };
    let load = || stand_in.extension().map_or_else(|| stand_in.load_extension(), Ok);
    match catch_unwind(AssertUnwindSafe(load)).unwrap_or_else(|_| Err("internal error".into())) {
        Ok(extension) => {
            let mut resolved = vec![0; stand_in.vfs.path_bytes_max as usize + 1];
            // SAFETY: the buffer has this much room. The extension learns the name from this call.
            unsafe {
                ((*extension).full_path)(
                    extension,
                    name.as_ptr(),
                    resolved.len() as c_int,
                    resolved.as_mut_ptr(),
                )
            };
            open_with(extension)
        }
        Err(reason) => {
            report(&format!("cannot open {}: {reason}", name.to_string_lossy().escape_debug()));
            CANTOPEN
        }
    }
}
