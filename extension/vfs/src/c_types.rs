//! Declares the C structures and constants of SQLite's VFS interface, with a few helpers to call their
//! methods.
//!
//! This crate is a loadable extension, which must use the SQLite of the application that loads it. It
//! therefore cannot take these declarations from `libsqlite3-sys`, because that crate links an SQLite of its
//! own. Declaring them by hand is safe because SQLite never changes their layout or values.
//!
//! The crate in `extension/preload` includes this source file too, so the file must not use any other module
//! of this crate.

use std::ffi::{CStr, c_char, c_int, c_void};

/// Name of the VFS that applications request with `vfs=dqlite`.
pub const NAMED_VFS: &CStr = c"dqlite";
/// Name of SQLite's default VFS, which accesses local files.
pub const LOCAL_VFS: &CStr = c"unix";
/// Names of SQLite's VFSes for local files with other locking styles. They share their methods with
/// [`LOCAL_VFS`], and are patched to follow link files too.
pub const OTHER_LOCAL_VFSES: [&CStr; 2] = [c"unix-excl", c"unix-dotfile"];
/// A directory that cannot exist, so that opening any path below it fails.
pub const NOWHERE: &CStr = c"/dev/null/nowhere/";

pub const OK: c_int = 0;
pub const ERROR: c_int = 1;
pub const ABORT: c_int = 4;
pub const IOERR: c_int = 10;
pub const NOTFOUND: c_int = 12;
pub const CANTOPEN: c_int = 14;
pub const WARNING: c_int = 28;
pub const IOERR_SHORT_READ: c_int = IOERR | 2 << 8;
pub const IOERR_NOMEM: c_int = IOERR | 12 << 8;
pub const IOERR_SHMMAP: c_int = IOERR | 21 << 8;

pub const OPEN_READONLY: c_int = 0x1;
pub const OPEN_READWRITE: c_int = 0x2;
pub const OPEN_CREATE: c_int = 0x4;
pub const OPEN_MAIN_DB: c_int = 0x100;
pub const OPEN_PRIVATECACHE: c_int = 0x40000;
pub const OPEN_WAL: c_int = 0x80000;

/// The type of `xOpen`.
pub type XOpen =
    unsafe extern "C" fn(*mut Sqlite3Vfs, *const c_char, *mut Sqlite3File, c_int, *mut c_int) -> c_int;

/// The C structure `sqlite3_vfs`, version 3. Methods that the extension never calls are untyped pointers.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Sqlite3Vfs {
    pub version: c_int,
    pub file_bytes: c_int,
    pub path_bytes_max: c_int,
    pub next: *mut Sqlite3Vfs,
    pub name: *const c_char,
    pub data: *mut c_void,
    pub open: XOpen,
    pub delete: *const c_void,
    pub access: unsafe extern "C" fn(*mut Sqlite3Vfs, *const c_char, c_int, *mut c_int) -> c_int,
    pub full_path: unsafe extern "C" fn(*mut Sqlite3Vfs, *const c_char, c_int, *mut c_char) -> c_int,
    pub libraries_and_randomness: [*const c_void; 5],
    pub sleep: unsafe extern "C" fn(*mut Sqlite3Vfs, c_int) -> c_int,
    pub time_errors_and_system_calls: [*const c_void; 6],
}

/// The C structure `sqlite3_file`: the start of the memory that SQLite allocates for an open file.
#[repr(C)]
pub struct Sqlite3File {
    pub methods: *const Methods,
}

/// The C structure `sqlite3_io_methods`, version 2. The methods named `*_index` are the `xShm*` methods for
/// the WAL-index.
#[repr(C)]
pub struct Methods {
    pub version: c_int,
    pub close: unsafe extern "C" fn(*mut Sqlite3File) -> c_int,
    pub read: unsafe extern "C" fn(*mut Sqlite3File, *mut c_void, c_int, i64) -> c_int,
    pub write: unsafe extern "C" fn(*mut Sqlite3File, *const c_void, c_int, i64) -> c_int,
    pub truncate: unsafe extern "C" fn(*mut Sqlite3File, i64) -> c_int,
    pub sync: unsafe extern "C" fn(*mut Sqlite3File, c_int) -> c_int,
    pub size: unsafe extern "C" fn(*mut Sqlite3File, *mut i64) -> c_int,
    pub lock: unsafe extern "C" fn(*mut Sqlite3File, c_int) -> c_int,
    pub unlock: unsafe extern "C" fn(*mut Sqlite3File, c_int) -> c_int,
    pub is_reserved: unsafe extern "C" fn(*mut Sqlite3File, *mut c_int) -> c_int,
    pub control: unsafe extern "C" fn(*mut Sqlite3File, c_int, *mut c_void) -> c_int,
    pub sector_bytes: unsafe extern "C" fn(*mut Sqlite3File) -> c_int,
    pub characteristics: unsafe extern "C" fn(*mut Sqlite3File) -> c_int,
    pub map_index: unsafe extern "C" fn(*mut Sqlite3File, c_int, c_int, c_int, *mut *mut c_void) -> c_int,
    pub lock_index: unsafe extern "C" fn(*mut Sqlite3File, c_int, c_int, c_int) -> c_int,
    pub barrier: unsafe extern "C" fn(*mut Sqlite3File),
    pub unmap_index: unsafe extern "C" fn(*mut Sqlite3File, c_int) -> c_int,
}

impl Sqlite3Vfs {
    /// Returns an unregistered copy of the VFS `local`, named `name`.
    ///
    /// # Safety
    ///
    /// `local` must point to a VFS of version 3 or higher.
    pub unsafe fn copy_of(local: *mut Sqlite3Vfs, name: &'static CStr) -> Sqlite3Vfs {
        // SAFETY: promised by the caller.
        Sqlite3Vfs { version: 3, next: std::ptr::null_mut(), name: name.as_ptr(), ..unsafe { *local } }
    }

    /// Makes `name` absolute with the `xFullPathname` of `local`, and writes the result to `path`.
    ///
    /// `xFullPathname` fails if the process may not search its working directory. A database in a cluster
    /// must open even then. So after `SQLITE_CANTOPEN` this function succeeds with a path below [`NOWHERE`],
    /// which no local file can have.
    ///
    /// # Safety
    ///
    /// The arguments must be valid for `xFullPathname`.
    pub unsafe fn resolve(
        local: *mut Sqlite3Vfs,
        name: *const c_char,
        room: c_int,
        path: *mut c_char,
    ) -> c_int {
        // SAFETY: promised by the caller.
        let code = unsafe { ((*local).full_path)(local, name, room, path) };
        if code & 0xff != CANTOPEN {
            return code;
        }
        // SAFETY: `name` is a C string.
        let nowhere = [NOWHERE.to_bytes(), unsafe { CStr::from_ptr(name) }.to_bytes_with_nul()].concat();
        if nowhere.len() > room as usize {
            return code;
        }
        // SAFETY: `path` has `room` bytes, which is enough as checked above.
        unsafe { path.copy_from(nowhere.as_ptr().cast(), nowhere.len()) };
        OK
    }
}

impl Sqlite3File {
    /// Fills `buffer` from the start of the file, with zeros past the end of the file. Returns false on a
    /// read error.
    ///
    /// If the file is an SQLite database, only its 100-byte header is read, as SQLite itself does when it
    /// opens a file. The file may be on the FUSE file system of `dqlite mount`, which would interpret a
    /// longer read as an application that reads without locks.
    ///
    /// The file must be read through its VFS. If we opened and closed a descriptor of our own, the close
    /// would release the POSIX locks that other connections of this process hold on a local database.
    ///
    /// # Safety
    ///
    /// `file` must be open.
    pub unsafe fn read_start(file: *mut Sqlite3File, buffer: &mut [u8]) -> bool {
        const HEADER_BYTES: usize = 100;
        let read = |part: &mut [u8]| {
            // SAFETY: an open file has methods, and the length is that of `part`.
            let code =
                unsafe { ((*(*file).methods).read)(file, part.as_mut_ptr().cast(), part.len() as c_int, 0) };
            matches!(code, OK | IOERR_SHORT_READ)
        };
        read(&mut buffer[..HEADER_BYTES]) && (buffer.starts_with(b"SQLite format 3\0") || read(buffer))
    }

    /// Returns the size of the file in bytes, or `None` on an error.
    ///
    /// # Safety
    ///
    /// `file` must be open.
    pub unsafe fn size(file: *mut Sqlite3File) -> Option<i64> {
        let mut bytes = 0;
        // SAFETY: an open file has methods.
        (unsafe { ((*(*file).methods).size)(file, &raw mut bytes) } == OK).then_some(bytes)
    }

    /// Closes the file if it is open, so that its memory can be reused for another file.
    ///
    /// # Safety
    ///
    /// `file` must have been passed to the `xOpen` of a VFS.
    pub unsafe fn close(file: *mut Sqlite3File) {
        // SAFETY: `xOpen` has set `methods`, to null if the file is not open.
        if let Some(methods) = unsafe { (*file).methods.as_ref() } {
            // SAFETY: the file is open.
            unsafe { (methods.close)(file) };
        }
        // SAFETY: the memory still belongs to the caller.
        unsafe { (*file).methods = std::ptr::null() };
    }
}
