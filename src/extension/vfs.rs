//! The VFSes of the extension, and the decision where a database is.
//!
//! Each is a copy of SQLite's own VFS with another `open`. A database is in a cluster if its URI has servers,
//! or if its file is a link file. All other files are local, so `ATTACH`, `VACUUM INTO` and temporary files
//! work.
//!
//! * `dqlite` is the one that URIs and the preloaded library name.
//! * `dqlite-links` becomes the default, for programs that can name neither a URI nor a VFS.

use std::cell::RefCell;
use std::ffi::{CStr, CString, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::ptr;
use std::time::Duration;

use super::busy;
use super::c_types::{
    CANTOPEN, DEFAULT_VFS, File, LOCAL_VFS, NAMED_VFS, OK, OPEN_CREATE, OPEN_MAIN_DB, OPEN_READONLY,
    OPEN_READWRITE, OPEN_WAL, Vfs,
};
use super::file::{self, OpenFile};
use super::reasons::report;
use super::routines::Routines;
use super::source::{Error, Source, error};
use crate::client::pages::{Options, Session};
use crate::link_file::{self, LINK_BYTES_MAX, START_BYTES, Uri, VFS_NAME};

/// A VFS of ours in one copy of SQLite.
#[repr(C)]
pub struct Registered {
    vfs: Vfs,
    /// SQLite's own VFS, which is never freed. Another default VFS might be, or might be stacked on ours.
    local: *mut Vfs,
    /// Whether this is `dqlite`, which is never the default and so gets no calls of `sqlite3_sleep`.
    is_named: bool,
    routines: Routines,
    /// Source of all databases, in place of a cluster.
    substitute: Option<Box<dyn Fn() -> Box<dyn Source>>>,
}

thread_local! {
    /// The last name that this thread has resolved, and its path. SQLite passes only the path to `open`, but
    /// a name in a cluster has nothing to do with the working directory or with symbolic links in it.
    static RESOLVED: RefCell<(CString, CString)> = RefCell::default();
}

impl Registered {
    /// Returns a VFS that is not registered yet.
    pub fn new(
        routines: Routines,
        name: &'static CStr,
        substitute: Option<Box<dyn Fn() -> Box<dyn Source>>>,
    ) -> Result<Box<Registered>, String> {
        // SAFETY: SQLite returns a valid VFS.
        let local = routines.find(Some(LOCAL_VFS)).filter(|&local| unsafe { (*local).version } >= 3);
        let local = local.ok_or("this SQLite has no VFS for the files of Unix")?;
        // SAFETY: the version is checked.
        let mut vfs = Vfs { open, full_path, sleep, ..unsafe { Vfs::copy_of(local, name) } };
        vfs.file_bytes = vfs.file_bytes.max(size_of::<OpenFile>() as c_int);
        Ok(Box::new(Registered { vfs, local, is_named: name == NAMED_VFS, routines, substitute }))
    }
}

/// Whether this copy of SQLite has the VFSes.
pub fn is_registered(routines: &Routines) -> bool {
    // SAFETY: SQLite returns a valid VFS.
    let open_of = |vfs: *mut Vfs| unsafe { (*vfs).open };
    routines.find(Some(NAMED_VFS)).is_some_and(|vfs| open_of(vfs) as usize == open as *const () as usize)
}

/// Registers the VFSes for ever. They replace the stand-ins of the preloaded library, which have their names.
pub fn register(routines: Routines) -> Result<(), String> {
    let default = routines.find(None);
    // A default VFS that the program has chosen stays.
    let replaces_default = [LOCAL_VFS, DEFAULT_VFS].iter().any(|name| routines.find(Some(name)) == default);
    for (name, is_default) in [(DEFAULT_VFS, replaces_default), (NAMED_VFS, false)] {
        let stand_in = routines.find(Some(name));
        let vfs = Box::into_raw(Registered::new(routines, name, None)?);
        // SAFETY: the VFS is never freed.
        unsafe { routines.register(vfs.cast(), is_default) }?;
        if let Some(stand_in) = stand_in {
            // SAFETY: SQLite has just returned it.
            unsafe { routines.unregister(stand_in) };
        }
    }
    Ok(())
}

unsafe extern "C" fn sleep(vfs: *mut Vfs, time_us: c_int) -> c_int {
    // SAFETY: SQLite passes the VFS that was registered.
    let Registered { local, is_named, .. } = *unsafe { &*vfs.cast::<Registered>() };
    let really = || {
        // SAFETY: the call is passed on as it came.
        unsafe { ((*local).sleep)(local, time_us) };
    };
    busy::sleep(Duration::from_micros(time_us.max(0) as u64), is_named, really);
    time_us
}

unsafe extern "C" fn full_path(vfs: *mut Vfs, name: *const c_char, room: c_int, path: *mut c_char) -> c_int {
    // SAFETY: SQLite passes the VFS that was registered.
    let local = unsafe { (*vfs.cast::<Registered>()).local };
    // SAFETY: the call is passed on as it came.
    let code = unsafe { Vfs::resolve(local, name, room, path) };
    if code & 0xff == OK {
        // SAFETY: both are strings.
        let resolved = unsafe { (CStr::from_ptr(name).into(), CStr::from_ptr(path).into()) };
        // While the thread ends, the name is lost and `open` refuses to guess it.
        let _ = RESOLVED.try_with(|last| last.replace(resolved));
    }
    code
}

/// Arguments of `open`.
struct Opening<'a> {
    vfs: &'a Registered,
    path: *const c_char,
    file: *mut File,
    flags: c_int,
    granted: *mut c_int,
}

unsafe extern "C" fn open(
    vfs: *mut Vfs,
    path: *const c_char,
    file: *mut File,
    flags: c_int,
    granted: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes the VFS that was registered. It changes only `next`, which is not read here.
    let opening = Opening { vfs: unsafe { &*vfs.cast() }, path, file, flags, granted };
    // SAFETY: SQLite passes memory for a file. Without methods it counts as not open.
    unsafe { (*file).methods = ptr::null() };
    catch_unwind(AssertUnwindSafe(|| opening.open())).unwrap_or(CANTOPEN)
}

impl Opening<'_> {
    fn open(&self) -> c_int {
        if self.path.is_null() {
            return self.open_local(self.flags);
        }
        let path = self.path();
        // SAFETY: this is the argument of `open`.
        if self.flags & OPEN_WAL != 0 && unsafe { file::open_wal(path, self.file) } {
            return self.grant(self.flags);
        }
        if self.flags & OPEN_MAIN_DB == 0 {
            return self.open_local(self.flags);
        }
        if let Some(substitute) = &self.vfs.substitute {
            return self.open_source(substitute(), self.flags);
        }
        let name = RESOLVED.try_with(RefCell::take).ok().filter(|(_, resolved)| **resolved == *path);
        let name = name.map(|(name, _)| name);
        self.open_database(name.as_deref(), path).unwrap_or_else(|Error { code, message }| {
            let name = name.as_deref().unwrap_or(path).to_string_lossy();
            report(&self.vfs.routines, &error(code, format!("cannot open {name}: {message}")));
            code
        })
    }

    /// Returns the path of a file that is not temporary.
    fn path(&self) -> &CStr {
        assert!(!self.path.is_null());
        // SAFETY: the path is a string.
        unsafe { CStr::from_ptr(self.path) }
    }

    /// Opens a database, wherever it is. `name` is what the program has written.
    fn open_database(&self, name: Option<&CStr>, path: &CStr) -> Result<c_int, Error> {
        let text =
            || name.and_then(|name| name.to_str().ok()).ok_or("the name is not UTF-8, or is not known");
        let refuse = |reason: String| error(CANTOPEN, reason);
        if name.is_some_and(|name| link_file::is_uri(name.to_bytes())) {
            return self.open_cluster(text().map_err(String::from).and_then(Uri::parse).map_err(refuse)?);
        }
        // SAFETY: this is the path of a database.
        let parameters = unsafe { self.vfs.routines.parameters(self.path) };
        let given = Uri { name: String::new(), parameters };
        // The singular is a likely slip, and must not create a local database.
        if given.parameter("servers").or(given.parameter("server")).is_some() {
            return self
                .open_cluster(Uri { name: text().map_err(|reason| refuse(reason.into()))?.into(), ..given });
        }
        let asks_for_cluster = given.parameter("vfs") == Some(VFS_NAME);
        let code = self.open_local(if asks_for_cluster { self.flags & !OPEN_CREATE } else { self.flags });
        let link = if code == OK { self.read_link() } else { None };
        if link.is_none() && !asks_for_cluster {
            return Ok(code);
        }
        // SAFETY: the file was passed to `open`.
        unsafe { File::close(self.file) };
        let link =
            link.ok_or_else(|| refuse("this is no link file, and the URI has no servers=HOST:PORT".into()))?;
        let mut uri = Uri::from_link(&link).map_err(refuse)?;
        resolve_files(&mut uri, Path::new(OsStr::from_bytes(path.to_bytes())));
        // A program that expects a file may have parameters of its own with the names of ours.
        for (name, value) in given.pairs() {
            if asks_for_cluster && name != "mode" || matches!(name, "immutable" | "nolock") {
                uri.set(name, value);
            }
        }
        self.open_cluster(uri)
    }

    fn open_local(&self, flags: c_int) -> c_int {
        let local = self.vfs.local;
        // SAFETY: the call is passed on as it came, and the memory is large enough for a local file.
        unsafe { ((*local).open)(local, self.path, self.file, flags, self.granted) }
    }

    /// Returns the content of the local file that is open, if it is a link file.
    fn read_link(&self) -> Option<Vec<u8>> {
        let mut start = [0; START_BYTES];
        // SAFETY: the file is open.
        if !unsafe { File::read_start(self.file, &mut start) } || !link_file::is_link(&start) {
            return None;
        }
        let mut content = vec![0; LINK_BYTES_MAX + 1];
        // SAFETY: the file is open.
        unsafe { File::read_start(self.file, &mut content) }.then_some(())?;
        content.truncate(content.iter().rposition(|&byte| byte != 0)? + 1);
        Some(content)
    }

    fn open_cluster(&self, uri: Uri) -> Result<c_int, Error> {
        let options = Options::parse(&uri.name, uri.pairs())?;
        let session = Session::open(&options)?;
        let read_only = self.flags & !(OPEN_READWRITE | OPEN_CREATE) | OPEN_READONLY;
        let flags = if options.is_read_only() { read_only } else { self.flags };
        Ok(self.open_source(Box::new(session), flags))
    }

    fn open_source(&self, source: Box<dyn Source>, flags: c_int) -> c_int {
        // SAFETY: this is the argument of `open`.
        unsafe { file::open_main(self.vfs.routines, self.path(), self.file, source) };
        self.grant(flags)
    }

    fn grant(&self, flags: c_int) -> c_int {
        // SAFETY: SQLite passes a place for the flags, or null.
        if let Some(granted) = unsafe { self.granted.as_mut() } {
            *granted = flags;
        }
        OK
    }
}

/// Makes the relative paths in a link file start at its directory.
fn resolve_files(uri: &mut Uri, link: &Path) {
    for (name, value) in &mut uri.parameters {
        let prefix = match name.as_str() {
            "cert" | "key" => "",
            "servers" => "file://",
            _ => continue,
        };
        if let Some(path) = value.strip_prefix(prefix).filter(|path| !path.is_empty()) {
            *value = format!("{prefix}{}", link.parent().unwrap_or(link).join(path).display());
        }
    }
}
