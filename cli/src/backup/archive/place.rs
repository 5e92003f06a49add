//! Directory or prefix that belongs to a continuous backup: its version, its one writer, its small files.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{Advice, FlockOperation, fadvise, flock};

use crate::backup::storage::{self, Entry, LOCK, Lock, Notes, Storage};
use crate::files::remove;

/// Version of the format that this program writes. It reads all up to this one.
const VERSION: u32 = 2;
/// File with the version.
const FORMAT: &str = "format";
/// File with the name of the database, in a backup of one.
pub const DATABASE: &str = "database";
/// File with the names of the databases, in a backup of all.
pub const DATABASES: &str = "databases";
/// Names that a place has besides copies, pieces and folders.
pub const OWN_FILES: [&str; 4] = [FORMAT, LOCK, DATABASE, DATABASES];
/// Number of bytes that are read of a small file.
const TEXT_SIZE_MAX: u64 = 16 << 20;

/// Settings for writing to a place.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    /// Size in bytes above which a bucket gets a file in parts.
    pub part_size: u64,
    /// Receiver of a sentence if it takes time to find out whether another writer is alive.
    pub waiting: &'a dyn Fn(&str),
}

/// Place that is open.
pub struct Place {
    /// Name of the place for error messages.
    pub location: String,
    pub storage: Box<dyn Storage>,
    /// Version of the format when the place was opened.
    pub version: u32,
    /// Whether it was reached as a folder of a backup of all databases.
    pub is_in_set: bool,
    /// Notes of the lease of that set, if it is written in a bucket.
    set_notes: Option<Notes>,
    /// Names of the small files: those of that moment, with the changes of this writer.
    names: Mutex<BTreeSet<String>>,
    writer: Option<Writer>,
}

struct Writer {
    /// Directory for incomplete files.
    work: PathBuf,
    /// Right to write. In a directory, that of a set covers its folders.
    lock: Option<Box<dyn Lock>>,
    /// The open work directory, which is locked, unless the writer rests.
    work_lock: Mutex<Option<File>>,
}

/// Returns a problem with the name of the file that has it.
pub fn at(place: impl Display) -> impl Fn(io::Error) -> String {
    move |error| format!("{place}: {error}")
}

/// Whether a new place may have this file: file systems, tools for buckets and interrupted starts leave it.
fn is_harmless(name: &str) -> bool {
    [FORMAT, LOCK, "lost+found"].contains(&name)
        || name.starts_with('.')
        || name.ends_with("$folder$")
        || name.strip_suffix(".partial").is_some_and(|name| OWN_FILES.contains(&name))
}

impl Place {
    /// Returns a place that is not open yet.
    pub fn at(location: &str, part_size: u64) -> Result<Place, String> {
        Ok(Place::in_storage(location.into(), storage::at(location, part_size).map_err(at(location))?))
    }

    fn in_storage(location: String, storage: Box<dyn Storage>) -> Place {
        let names = Mutex::default();
        Place { location, storage, version: 1, is_in_set: false, set_notes: None, names, writer: None }
    }

    /// Returns a folder of this set, which is not open yet.
    pub fn folder(&self, name: &str) -> Place {
        let set_notes = self.writer.as_ref().and_then(|_| self.notes().cloned());
        Place { is_in_set: true, set_notes, ..Place::in_storage(self.shown(name), self.storage.folder(name)) }
    }

    /// Opens the place at a location to read it.
    pub fn open(location: &str) -> Result<Place, String> {
        Place::at(location, storage::PART_SIZE)?.read()
    }

    /// Opens the place to read it.
    pub fn read(mut self) -> Result<Place, String> {
        self.look()?;
        Ok(self)
    }

    /// Opens the place as its only writer. Unless it is new it must have the file `kind`: [`DATABASE`] or
    /// [`DATABASES`]. `check` may refuse it before anything is written, and again under the lock.
    pub fn write(
        self,
        kind: &str,
        waiting: &dyn Fn(&str),
        check: impl Fn(&Place) -> Result<(), String>,
    ) -> Result<Place, String> {
        let mut place = self;
        let location = &place.location.clone();
        let work = place.storage.work_directory().map_err(at(location))?;
        let work_lock = place.lock(&work)?;
        // A set keeps only its own lock all the time.
        let above = work.join("..");
        if !place.is_in_set && [DATABASES, LOCK].iter().all(|name| above.join(name).is_file()) {
            place.lock(&above.join(LOCK))?;
        }
        place.check_kind(kind)?;
        check(&place)?;
        let lock = place.storage.lock(&work_lock, waiting, place.set_notes.as_ref()).map_err(at(location))?;
        let lock = (!place.is_in_set || lock.notes().is_some()).then_some(lock);
        place.writer = Some(Writer { work, lock, work_lock: Mutex::new(Some(work_lock)) });
        let begun = place.check_kind(kind).and_then(|()| check(&place));
        let begun = begun.and_then(|()| if place.has(kind) { Ok(()) } else { place.upgrade() });
        begun.inspect_err(|_| place.release())?;
        Ok(place)
    }

    /// Locks a file or a directory until the result is dropped.
    fn lock(&self, path: &Path) -> Result<File, String> {
        // NFS locks a file only if it is open for writing.
        let file = File::options().read(true).write(path.is_file()).open(path).map_err(at(path.display()))?;
        let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
        locked.map(|()| file).map_err(|_| format!("another backup is writing to {}", self.location))
    }

    /// Gives up the descriptor of a folder, and its directory in `TMPDIR`, until [`Place::resume`].
    pub fn rest(&self) {
        if self.notes().is_some() {
            let _ = fs::remove_dir(&self.writer().work);
        }
        *self.writer().work_lock.lock() = None;
    }

    /// Prepares a folder for writing again.
    pub fn resume(&self) -> Result<(), String> {
        if self.notes().is_some() {
            self.storage.work_directory().map_err(at(&self.location))?;
        }
        *self.writer().work_lock.lock() = Some(self.lock(&self.writer().work)?);
        Ok(())
    }

    /// Records the version that this program writes. An existing place is opened without that, so that it can
    /// be pruned on a full disk.
    pub fn upgrade(&self) -> Result<(), String> {
        if self.version == VERSION { Ok(()) } else { self.add_text(FORMAT, &format!("{VERSION}\n")) }
    }

    /// Reads the names and the version. Returns all files.
    fn look(&mut self) -> Result<Vec<Entry>, String> {
        let entries = self.list()?;
        let names = entries.iter().map(|entry| &entry.name);
        *self.names.get_mut() = names.filter(|name| !name.ends_with(".lz4")).cloned().collect();
        if let Some(text) = self.text(FORMAT)? {
            let version = text.trim().parse().ok().filter(|version| (1..=VERSION).contains(version));
            self.version = version.ok_or_else(|| {
                let shown: String = text.trim().chars().take(40).collect();
                format!(
                    "{} has the format {shown:?}, and this program knows the versions 1 to {VERSION}. Use \
                     the release that has written it",
                    self.location
                )
            })?;
        }
        Ok(entries)
    }

    fn check_kind(&mut self, kind: &str) -> Result<(), String> {
        let entries = self.look()?;
        let location = &self.location;
        match entries.iter().find(|entry| !is_harmless(&entry.name)) {
            _ if self.has(kind) => Ok(()),
            _ if self.has(DATABASE) => {
                Err(format!("{location} has a backup of one database: use another place"))
            }
            _ if self.has(DATABASES) => {
                Err(format!("{location} has a backup of all databases: continue it with --all"))
            }
            Some(other) => {
                Err(format!("{location} has other files, such as {:?}: use a new directory", other.name))
            }
            None => Ok(()),
        }
    }

    /// Whether the place has this small file.
    pub fn has(&self, name: &str) -> bool {
        self.names.lock().contains(name)
    }

    /// Reads a small file, if the place has it.
    pub fn text(&self, name: &str) -> Result<Option<String>, String> {
        let read = || io::read_to_string(self.storage.open(name)?.take(TEXT_SIZE_MAX));
        self.has(name).then(read).transpose().map_err(at(self.shown(name)))
    }

    /// Lists all files.
    pub fn list(&self) -> Result<Vec<Entry>, String> {
        self.storage.list().map_err(at(&self.location))
    }

    /// Returns the name of a complete file for error messages.
    pub fn shown(&self, name: &str) -> String {
        format!("{}/{name}", self.location.trim_end_matches('/'))
    }

    fn writer(&self) -> &Writer {
        self.writer.as_ref().expect("only a place that was opened for writing is written")
    }

    /// Returns the path of an incomplete file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.writer().work.join(name)
    }

    /// Stores a small file, or replaces it.
    pub fn add_text(&self, name: &str, text: &str) -> Result<(), String> {
        let partial = self.path(&format!("{name}.partial"));
        fs::write(&partial, text).inspect_err(|_| remove(&partial)).map_err(at(partial.display()))?;
        self.add(&partial, name, |_| Ok(()))?;
        self.names.lock().insert(name.into());
        Ok(())
    }

    /// Syncs a file, lets `check` read it back from the disk, and stores it under its name.
    pub fn add<T>(
        &self,
        partial: &Path,
        name: &str,
        check: impl FnOnce(File) -> io::Result<T>,
    ) -> Result<T, String> {
        let checked = || {
            let file = File::open(partial)?;
            file.sync_all()?;
            // Otherwise the check would see the memory of the system. It is allowed to ignore this.
            let _ = fadvise(&file, 0, None, Advice::DontNeed);
            check(file)
        };
        let found = checked().map_err(at(partial.display()))?;
        self.confirm()?;
        self.storage.add(partial, name).map_err(at(self.shown(name)))?;
        Ok(found)
    }

    /// Removes a file if it exists.
    pub fn remove(&self, name: &str) -> Result<(), String> {
        self.confirm()?;
        self.storage.remove(name).map_err(at(self.shown(name)))?;
        self.names.lock().remove(name);
        Ok(())
    }

    /// Removes a place that has no states any more, and so ends the writing. What tells that it is a backup
    /// goes last. Files of other programs stay.
    pub fn remove_itself(&self, is_own: impl Fn(&str) -> bool) -> Result<(), String> {
        let names = self.names.lock().clone();
        let own = names.iter().map(String::as_str).filter(|name| is_own(name));
        own.chain([DATABASE, FORMAT, LOCK]).try_for_each(|name| self.remove(name))?;
        let _ = fs::remove_dir(&self.writer().work);
        Ok(())
    }

    /// Returns the notes of the writer's lease, if the storage has leases.
    pub fn notes(&self) -> Option<&Notes> {
        self.writer().lock.as_ref()?.notes()
    }

    /// Fails if another writer has taken over. Costs no request while all is well.
    pub fn check_writer(&self) -> Result<(), String> {
        self.writer().lock.iter().try_for_each(|lock| lock.check()).map_err(at(&self.location))
    }

    /// Makes sure that no other writer can take over during the next write.
    fn confirm(&self) -> Result<(), String> {
        self.writer().lock.iter().try_for_each(|lock| lock.confirm()).map_err(at(&self.location))
    }

    /// Lets the next writer begin without a wait.
    pub fn release(&self) {
        self.writer().lock.iter().for_each(|lock| lock.release());
    }
}
