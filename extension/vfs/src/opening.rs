//! Implements `xOpen`: decides whether SQLite is opening a local file or a database in a dqlite cluster.
//!
//! This crate is an SQLite extension that patches SQLite's default VFS, so every file that the application's
//! SQLite opens passes through here. A main database is in a cluster in three cases:
//!
//! * Its URI has a `servers` parameter, as in `file:app?vfs=dqlite&servers=10.0.0.1:9001`.
//! * Its path holds a [link file]: a small text file that stands in place of an SQLite file and contains such
//!   a URI.
//! * Its path held a link file that has been deleted or emptied. The command `dqlite link` keeps the URI in a
//!   second, hidden file for this case, so that SQLite does not silently create an unreplicated database
//!   there.
//!
//! Such a database and its WAL get the extension's own `sqlite3_io_methods`, which exchange pages with the
//! cluster. All other files, including journals and temporary files, are opened by SQLite's original method.
//!
//! [link file]: ../../../docs/internals/glossary.md#link-file

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dqlite_client::link_target::{self, HiddenLinkFile, Link};
use dqlite_client::local_files::is_on_fuse;
use dqlite_client::main_file::{Error, error};
use dqlite_client::pages::{FencingToken, PageSession, UriOptions};

use super::c_types::{
    CANTOPEN, OK, OPEN_CREATE, OPEN_MAIN_DB, OPEN_READONLY, OPEN_READWRITE, OPEN_WAL, Sqlite3File,
    Sqlite3Vfs, XOpen,
};
use super::connection::ExtensionConnection;
use super::diagnostics::{report, warn};
use super::fencing::{MissingToken, own_token};
use super::routines::Routines;
use super::{file, lock_holder, memory, unreplicated};
use crate::link_file::{self, LINK_BYTES_MAX, START_BYTES, Uri, VFS_NAME};

/// URI parameters that make SQLite skip locking. They are switched off for a database in a cluster, because a
/// connection learns of other clients' commits only when it takes a lock.
const WITHOUT_LOCKS: [&CStr; 2] = [c"immutable", c"nolock"];

/// The arguments of one call of `xOpen`, with what is needed to carry out the call.
pub struct Opening {
    open_file: XOpen,
    /// The VFS on which `xOpen` was called. SQLite's original method chooses the locking style of a local
    /// file from it.
    vfs: *mut Sqlite3Vfs,
    routines: Routines,
    path: *const c_char,
    file: *mut Sqlite3File,
    flags: c_int,
    granted: *mut c_int,
}

/// The kind of file found at a database path.
enum PathContent {
    /// A link file, with its content.
    Link(Vec<u8>),
    /// An empty file, or no file.
    Empty,
    Other,
}

impl Opening {
    /// Bundles the arguments of a call of `xOpen`.
    ///
    /// # Safety
    ///
    /// `open_file` must be SQLite's original `xOpen`. All other arguments except `routines` must be those of
    /// a call of `xOpen` that is in progress.
    pub unsafe fn new(
        open_file: XOpen,
        vfs: *mut Sqlite3Vfs,
        routines: Routines,
        path: *const c_char,
        file: *mut Sqlite3File,
        flags: c_int,
        granted: *mut c_int,
    ) -> Opening {
        Opening { open_file, vfs, routines, path, file, flags, granted }
    }

    /// Opens the file, and returns SQLite's result code. A main database is delegated to `open_main`. The WAL
    /// of a database in a cluster is opened in memory, and every other file is opened locally.
    pub fn open(&self, open_main: impl FnOnce(&Opening, &CStr) -> c_int) -> c_int {
        if self.path.is_null() {
            return self.open_local(self.flags).0;
        }
        // SAFETY: `path` is a C string.
        let path = unsafe { CStr::from_ptr(self.path) };
        // SAFETY: `self.file` is the argument of `xOpen`.
        if self.flags & OPEN_WAL != 0 && unsafe { file::open_wal(path, self.file) } {
            return self.grant(self.flags);
        }
        if self.flags & OPEN_MAIN_DB == 0 {
            return self.open_local(self.flags).0;
        }
        open_main(self, path)
    }

    /// Opens a main database, locally or in a cluster, and reports the reason if that fails. `name` is the
    /// file name as the application wrote it, before `xFullPathname` turned it into `path`.
    pub fn open_database(&self, name: Option<&CStr>, path: &CStr) -> c_int {
        self.find(name, path).unwrap_or_else(|Error { code, message }| {
            let name = name.unwrap_or(path).to_string_lossy();
            report(&self.routines, &error(code, format!("cannot open {name}: {message}")));
            code
        })
    }

    fn find(&self, name: Option<&CStr>, path: &CStr) -> Result<c_int, Error> {
        let refuse = |reason: &str| error(CANTOPEN, reason);
        let text = |name: Option<&[u8]>| {
            let name = name.and_then(|name| std::str::from_utf8(name).ok());
            name.map(String::from).ok_or_else(|| refuse("the name is not UTF-8, or is not known"))
        };
        let name = name.map(CStr::to_bytes);
        if let Some(uri) = name.and_then(link_file::uri_in) {
            let uri = Uri::parse(&text(Some(uri))?).map_err(|reason| refuse(&reason))?;
            return self.open_cluster(&Link::from(uri), self.flags, path);
        }
        // SAFETY: `self.path` is the path that SQLite passed to `xOpen` for a main database.
        let parameters = unsafe { self.routines.parameters(self.path) };
        let given = Uri { name: String::new(), parameters };
        // Accept `server` too. It is a likely typing error, which must not silently create a local database.
        if given.parameter("servers").or(given.parameter("server")).is_some() {
            return self.open_cluster(&Link::from(Uri { name: text(name)?, ..given }), self.flags, path);
        }
        self.open_path(&given, name, path)
    }

    /// Opens a database that is named by a path: a local database, a link file, or a missing link file whose
    /// record still exists. `given` holds the URI parameters that the application passed, and `name` is its
    /// file name.
    fn open_path(&self, given: &Uri, name: Option<&[u8]>, c_path: &CStr) -> Result<c_int, Error> {
        let refuse = |reason: String| error(CANTOPEN, reason);
        let path = Path::new(OsStr::from_bytes(c_path.to_bytes()));
        // SQLite has resolved all symbolic links in `path`, but the application can replace those too.
        let alias = name.and_then(|name| std::path::absolute(OsStr::from_bytes(name)).ok());
        let alias = alias.as_deref().filter(|alias| *alias != path);
        let hidden = HiddenLinkFile::beside(path);
        let asks_for_cluster = given.parameter("vfs") == Some(VFS_NAME);
        let may_be_new = !asks_for_cluster && matches!(hidden, HiddenLinkFile::Missing);
        let (code, flags) = self.open_local(if may_be_new { self.flags } else { self.flags & !OPEN_CREATE });
        let content = match code {
            OK => self.content(),
            _ if path.try_exists().is_ok_and(|exists| !exists) => PathContent::Empty,
            _ => PathContent::Other,
        };
        if !matches!(content, PathContent::Link(_)) && may_be_new {
            return if code == OK && flags & OPEN_READWRITE != 0 {
                self.admit_local(path, alias)
            } else {
                Ok(code)
            };
        }
        let is_local = match content {
            PathContent::Link(_) => false,
            PathContent::Empty => matches!(hidden, HiddenLinkFile::Marker),
            // A link file that cannot be opened, for example for lack of descriptors, was not replaced.
            PathContent::Other if code != OK && !asks_for_cluster => return Ok(code),
            PathContent::Other => true,
        };
        // SAFETY: `self.file` has been passed to SQLite's `xOpen`.
        unsafe { Sqlite3File::close(self.file) };
        if is_local && !asks_for_cluster {
            return self.open_replaced_link(path);
        }
        let database = match (&content, &hidden) {
            (_, HiddenLinkFile::Record(record)) => Some(record.database().to_owned()),
            (PathContent::Link(line), _) => Uri::from_link(line).ok().map(|uri| uri.name),
            _ => None,
        };
        let (mut link, flags) = match (content, hidden) {
            (PathContent::Link(line), HiddenLinkFile::Record(record)) => {
                (Link::read(&line, path, Some(record)), flags)
            }
            (PathContent::Link(line), _) => (Link::read(&line, path, None), flags),
            (PathContent::Empty, HiddenLinkFile::Record(record)) => {
                warn(&self.routines, &record.explain(path));
                let may_write = record.restore(path, self.flags & OPEN_READWRITE != 0);
                (record.into_link(path), if may_write { self.flags } else { read_only(self.flags) })
            }
            (PathContent::Empty, HiddenLinkFile::Unreadable(reason)) => return Err(refuse(reason)),
            _ => return Err(refuse("this is no link file, and the URI has no servers=HOST:PORT".into())),
        };
        if let (Err(reason), Some(database)) = (&link, &database) {
            lock_holder::report_unopenable(database, &format!("{}: {reason}", path.display()));
        }
        let link = link.as_mut().map_err(|reason| refuse(reason.clone()))?;
        // Let the application's parameters override those of the link only if it asked for `vfs=dqlite`. An
        // application that expects a local file may use parameters of its own that have the same names as
        // ours. SQLite's parameters for locking are always taken over.
        for (name, value) in given.pairs() {
            if asks_for_cluster && name != "mode" || matches!(name, "immutable" | "nolock" | "readonly_shm") {
                link.uri.set(name, value);
            }
        }
        if let Some(token) = self.token_of_writer().filter(|_| link.write_refusal.is_none()) {
            lock_holder::report_link(&token, path, alias);
        }
        // The link file exists, so from the application's point of view the database exists. Allow creating
        // it in the cluster even if the application did not pass `SQLITE_OPEN_CREATE`.
        self.open_cluster(link, flags | OPEN_CREATE, c_path)
    }

    /// Finishes opening the local database at `path`, which is open for writing. Fails if the application has
    /// reached it through a symbolic link at `alias` that has taken the place of a link file, unless that
    /// symbolic link may lead into a mount.
    fn admit_local(&self, path: &Path, alias: Option<&Path>) -> Result<c_int, Error> {
        let is_former_link =
            |alias: &&Path| matches!(HiddenLinkFile::beside(alias), HiddenLinkFile::Record(_));
        if let Some(alias) = alias.filter(is_former_link).filter(|_| !is_on_fuse(path)) {
            // SAFETY: `self.file` has been passed to SQLite's `xOpen`.
            unsafe { Sqlite3File::close(self.file) };
            return self.open_replaced_link(alias);
        }
        lock_holder::report_local_file(path);
        if unreplicated::needs_guard(path) {
            // SAFETY: SQLite's `xOpen` has just opened `self.file` as the main database `self.path`.
            unsafe { unreplicated::guard(self.routines, path, self.path, self.file) };
        }
        Ok(OK)
    }

    /// Returns the fencing token, if a process under `dqlite run --lock` opens the file for writing.
    fn token_of_writer(&self) -> Option<FencingToken> {
        if self.flags & OPEN_READWRITE == 0 { None } else { own_token().unwrap_or_default() }
    }

    /// Opens a local database at a path that has been a link. It can only be opened for reading, with a
    /// warning.
    fn open_replaced_link(&self, path: &Path) -> Result<c_int, Error> {
        if self.flags & OPEN_READWRITE != 0 {
            if let Some(token) = self.token_of_writer() {
                lock_holder::report_replaced(&token, path);
            }
            return Err(error(CANTOPEN, link_target::replaced(path)));
        }
        let (code, _) = self.open_local(self.flags);
        if code == OK {
            warn(&self.routines, &format!("{}: {}", path.display(), link_target::replaced(path)));
        }
        Ok(code)
    }

    /// Opens the path as a local file. Returns SQLite's result code and the output flags, which say whether
    /// the file could only be opened read-only.
    fn open_local(&self, mut flags: c_int) -> (c_int, c_int) {
        // SAFETY: these are the arguments of `xOpen`, and `self.file` is large enough for a local file.
        let code = unsafe { (self.open_file)(self.vfs, self.path, self.file, flags, &raw mut flags) };
        self.grant(flags);
        (code, flags)
    }

    /// Classifies the local file that `open_local` has just opened.
    fn content(&self) -> PathContent {
        // SAFETY: the file is open.
        let read = |buffer: &mut [u8]| unsafe { Sqlite3File::read_start(self.file, buffer) };
        let mut start = [0; START_BYTES];
        if read(&mut start) && link_file::is_link(&start) {
            let mut line = vec![0; LINK_BYTES_MAX + 1];
            read(&mut line);
            line.truncate(line.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1));
            return PathContent::Link(line);
        }
        // SQLite also reports size 0 for a file of one byte, such as the newline that `echo > FILE` leaves.
        // SAFETY: the file is open.
        if unsafe { Sqlite3File::size(self.file) } == Some(0) {
            PathContent::Empty
        } else {
            PathContent::Other
        }
    }

    /// Creates a page client session for the database that `link` names, and makes the file its main file.
    fn open_cluster(&self, link: &Link, flags: c_int, path: &CStr) -> Result<c_int, Error> {
        memory::check(0)?;
        let is_read_only = flags & OPEN_READONLY != 0;
        let mode = if is_read_only { Some(("mode", "ro")) } else { None };
        let name = &link.uri.name;
        let report_failure = |error: &Error| lock_holder::report_unopenable(name, &error.message);
        let options = UriOptions::parse(name, link.uri.pairs().chain(mode)).inspect_err(report_failure)?;
        let options = options.lingering();
        let mut must_exist =
            flags & OPEN_CREATE == 0 || matches!(link.uri.parameter("mode"), Some("ro" | "rw"));
        if let Some(typo) = &link.typo {
            let place = link.path.as_ref().map_or("URI".into(), |path| path.to_string_lossy());
            warn(&self.routines, &format!("{place}: {}", typo.text));
            must_exist |= typo.forbids_creation;
        }
        let mut session = PageSession::open(&options).inspect_err(report_failure)?;
        let token = own_token();
        lock_holder::report_opened(name);
        session.set_token(token.clone().unwrap_or_default());
        session.use_machine_marks();
        let mut connection = ExtensionConnection::new(Box::new(session));
        connection.missing_token = token.is_err().then(|| MissingToken { uri: link.uri.clone() });
        connection.must_exist = must_exist.then(|| link.uri.name.clone());
        connection.write_warning.clone_from(&link.write_warning);
        connection.write_refusal.clone_from(&link.write_refusal);
        connection.link_path.clone_from(&link.path);
        connection.name.clone_from(name);
        for name in WITHOUT_LOCKS {
            // SAFETY: `self.path` is the path of a main database, and SQLite reads these parameters only
            // after `xOpen` returns.
            unsafe { self.routines.turn_off(self.path, name) };
        }
        let flags = if is_read_only || options.is_read_only() { read_only(self.flags) } else { self.flags };
        Ok(self.open_connection(connection, flags, path))
    }

    /// Makes the file the main file of `connection`, and grants exactly the open flags that SQLite asked for.
    pub fn open_as_asked(&self, connection: ExtensionConnection, path: &CStr) -> c_int {
        self.open_connection(connection, self.flags, path)
    }

    fn open_connection(&self, connection: ExtensionConnection, flags: c_int, path: &CStr) -> c_int {
        // SAFETY: `self.file` is the argument of `xOpen`.
        unsafe { file::open_main(self.routines, path, self.file, connection) };
        self.grant(flags)
    }

    /// Stores `flags` in the output parameter of `xOpen`, and returns `SQLITE_OK`.
    fn grant(&self, flags: c_int) -> c_int {
        // SAFETY: SQLite passes null or a writable pointer for the output flags.
        if let Some(granted) = unsafe { self.granted.as_mut() } {
            *granted = flags;
        }
        OK
    }
}

fn read_only(flags: c_int) -> c_int {
    flags & !(OPEN_READWRITE | OPEN_CREATE) | OPEN_READONLY
}
