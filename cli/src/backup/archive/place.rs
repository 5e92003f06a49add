//! Directory or prefix that belongs to a continuous backup: its version, its one writer, its small files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use parking_lot::Mutex;
use rustix::fs::{Advice, FlockOperation, fadvise, flock};

use super::contents::Contents;
use super::naming::{self, AGE, DATABASE, DATABASES, FORMAT, LASTING, OWN_FILES};
use crate::backup::encryption::{Key, Mark, Plaintext};
use crate::backup::storage::{self, ARCHIVED, Entry, LOCK, Lock, Notes, SET_NOTE_FILE, Storage, temporary};
use crate::files::remove;

/// Versions of the format that this program writes. It reads all up to these.
const PLAIN_VERSION: u32 = 2;
const ENCRYPTED_VERSION: u32 = 3;
/// Number of bytes that are read of a small file.
const TEXT_SIZE_MAX: u64 = 16 << 20;

/// Settings for writing to a place.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    /// Size in bytes above which a bucket gets a file in parts.
    pub part_size: u64,
    pub key: Option<&'static Key>,
    /// Receiver of a sentence if it takes time to find out whether another writer is alive.
    pub waiting: &'a dyn Fn(&str),
}

/// Place that is open.
pub struct Place {
    /// Name of the place for error messages.
    pub location: String,
    pub storage: Box<dyn Storage>,
    pub key: Option<&'static Key>,
    /// Name of the database, once it is known. A set has none.
    pub database: String,
    /// Version of the format when the place was opened.
    pub version: u32,
    /// Whether it had a copy, a piece or a deletion then.
    pub has_states: bool,
    /// Whether it was reached as a folder of a backup of all databases.
    pub is_in_set: bool,
    /// Notes of the lease of that set, if it is written in a bucket.
    set_notes: Option<Notes>,
    /// Names of the small files: those of that moment, with the changes of this writer.
    names: Mutex<BTreeSet<String>>,
    /// Contents of the [`LASTING`] files that were read or written.
    lasting: Mutex<BTreeMap<String, String>>,
    /// [Marks](super::marks) of the place, and of the set around it.
    pub(super) own_mark: Mutex<Option<Mark>>,
    pub(super) set_mark: Option<Mark>,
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
pub fn at(place: impl Display) -> impl Fn(io::Error) -> anyhow::Error {
    move |error| anyhow!(error).context(place.to_string())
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
    pub fn at(location: &str, part_size: u64, key: Option<&'static Key>) -> Result<Place> {
        Ok(Place::in_storage(location.into(), storage::at(location, part_size).map_err(at(location))?, key))
    }

    fn in_storage(location: String, storage: Box<dyn Storage>, key: Option<&'static Key>) -> Place {
        Place {
            location,
            storage,
            key,
            database: String::new(),
            version: 1,
            has_states: false,
            is_in_set: false,
            set_notes: None,
            names: Mutex::default(),
            lasting: Mutex::default(),
            own_mark: Mutex::default(),
            set_mark: None,
            writer: None,
        }
    }

    /// Returns a folder of this set, which is not open yet.
    pub fn folder(&self, name: &str) -> Place {
        let set_notes = self.writer.as_ref().and_then(|_| self.notes().cloned());
        let folder = Place::in_storage(self.below(name), self.storage.folder(name), self.key);
        Place { is_in_set: true, set_notes, set_mark: self.mark(), ..folder }
    }

    /// Opens the place to read it.
    pub fn read(mut self) -> Result<Place> {
        self.look()?;
        Ok(self)
    }

    /// Opens the place as its only writer. Unless it is new it must be of this `kind`: [`DATABASE`] or
    /// [`DATABASES`]. `check` may refuse it before anything is written, and again under the lock.
    pub fn write(
        self,
        kind: &str,
        waiting: &dyn Fn(&str),
        check: impl Fn(&Place) -> Result<()>,
    ) -> Result<Place> {
        let mut place = self;
        let location = &place.location.clone();
        let work = place.storage.work_directory().map_err(at(location))?;
        let work_lock = place.lock(&work)?;
        // A set keeps only its own lock all the time.
        let above = work.join("..");
        if !place.is_in_set && [DATABASES, LOCK].iter().all(|name| above.join(place.stored(name)).is_file()) {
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
        if place.key.is_some_and(Key::has_several) {
            place.encrypt_texts_again();
        }
        Ok(place)
    }

    /// Lets a new identity of the key open the small files, which no pruning replaces. The backup is right
    /// without, as on a full disk, and `verify` with the new identity alone names what is left.
    fn encrypt_texts_again(&self) {
        for name in self.secret_texts() {
            if let Ok(Some(text)) = self.text(&name) {
                let _ = self.add_text(&name, &text);
            }
        }
    }

    /// Returns the names of the small files that are encrypted.
    fn secret_texts(&self) -> Vec<String> {
        let is_set = self.has(DATABASES);
        let is_secret = |name: &&String| self.key.is_some() && naming::is_secret(name, is_set);
        self.names.lock().iter().filter(is_secret).cloned().collect()
    }

    /// Fails if an encrypted small file was changed.
    pub fn check_texts(&self) -> Result<()> {
        self.secret_texts().iter().try_for_each(|name| self.text(name).map(drop))
    }

    /// Writes the [`LASTING`] files again. Unless all are due, writes only those that a directory has lost.
    pub fn renew(&self, is_due: bool) -> Result<()> {
        let is_lost = |name: &str| self.notes().is_none() && !self.path(&self.stored(name)).exists();
        let lasting = self.lasting.lock().clone();
        let mut wanted = lasting.iter().filter(|(name, _)| is_due || is_lost(name));
        wanted.try_for_each(|(name, text)| self.add_text(name, text))
    }

    /// Locks a file or a directory until the result is dropped.
    fn lock(&self, path: &Path) -> Result<File> {
        // NFS locks a file only if it is open for writing.
        let file = File::options().read(true).write(path.is_file()).open(path).map_err(at(path.display()))?;
        let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
        locked.map(|()| file).map_err(|_| anyhow!("another backup is writing to {}", self.location))
    }

    /// Gives up the descriptor of a folder, and its directory in `TMPDIR`, until [`Place::resume`].
    pub fn rest(&self) {
        if self.notes().is_some() {
            let _ = fs::remove_dir(&self.writer().work);
        }
        *self.writer().work_lock.lock() = None;
    }

    /// Prepares a folder for writing again.
    pub fn resume(&self) -> Result<()> {
        if self.notes().is_some() {
            self.storage.work_directory().map_err(at(&self.location))?;
        }
        *self.writer().work_lock.lock() = Some(self.lock(&self.writer().work)?);
        Ok(())
    }

    /// Records the version that this program writes. An existing place is opened without that, so that it can
    /// be pruned on a full disk.
    pub fn upgrade(&self) -> Result<()> {
        let version = if self.key.is_some() { ENCRYPTED_VERSION } else { PLAIN_VERSION };
        if self.version == version { Ok(()) } else { self.add_text(FORMAT, &format!("{version}\n")) }
    }

    /// Reads the names and the version. Returns all files.
    fn look(&mut self) -> Result<Vec<Entry>> {
        let location = &self.location;
        let stored = match self.storage.list() {
            Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {
                Vec::new()
            }
            stored => stored.map_err(at(location))?,
        };
        let has = |name: &str| stored.iter().any(|entry| entry.name == name);
        if has(FORMAT)
            && let Some(text) = self.read_text(FORMAT)?
        {
            let version = text.trim().parse().ok().filter(|found| (1..=ENCRYPTED_VERSION).contains(found));
            self.version = version.with_context(|| {
                let shown: String = text.trim().chars().take(40).collect();
                format!(
                    "{location} has the format {shown:?}, and this program knows the versions 1 to \
                     {ENCRYPTED_VERSION}. Use the release that has written it"
                )
            })?;
        }
        let kinds = [DATABASE, DATABASES];
        let has_states = |end: &str| stored.iter().any(|entry| entry.name.ends_with(&format!(".lz4{end}")));
        let seems_encrypted = has_states(AGE) || kinds.iter().any(|kind| has(&naming::encrypted(kind)));
        let is_plain = self.version < ENCRYPTED_VERSION
            && (kinds.into_iter().any(has) || has_states("") && !seems_encrypted);
        let is_encrypted = self.version == ENCRYPTED_VERSION || !is_plain && seems_encrypted;
        if is_encrypted && self.key.is_none() {
            bail!("{location} is encrypted: name its key with --encryption-key");
        }
        if is_plain && self.key.is_some() {
            bail!(
                "{location} is not encrypted. Leave out --encryption-key or DQLITE_ENCRYPTION_KEY to use it \
                 as it is. An encrypted backup needs a new place"
            );
        }
        let entries = self.with_plain_names(stored)?;
        let names = entries.iter().map(|entry| &entry.name);
        let contents = Contents::of(entries.clone());
        self.has_states = contents.newest().or(contents.deletion()).is_some();
        *self.names.get_mut() = names.filter(|name| !name.ends_with(".lz4")).cloned().collect();
        Ok(entries)
    }

    fn check_kind(&mut self, kind: &str) -> Result<()> {
        let entries = self.look()?;
        let location = &self.location;
        let is_left = |name: &str| self.is_in_set && LASTING.contains(&name);
        match entries.iter().map(|entry| &entry.name).find(|name| !is_harmless(name) && !is_left(name)) {
            _ if self.has(kind) => Ok(()),
            _ if self.has_states && kind == DATABASE => Ok(()),
            _ if self.has_states || self.has(DATABASE) => {
                Err(anyhow!("{location} has a backup of one database: use another place"))
            }
            _ if self.has(DATABASES) => {
                Err(anyhow!("{location} has a backup of all databases: continue it with --all"))
            }
            Some(_)
                if kind == DATABASES && (self.has(SET_NOTE_FILE) || self.has(FORMAT) && self.has(LOCK)) =>
            {
                Ok(())
            }
            Some(other) => Err(anyhow!("{location} has other files, such as {other:?}: use a new directory")),
            None => Ok(()),
        }
    }

    /// Whether the place has no file of any kind.
    pub fn is_empty(&self) -> bool {
        !self.has_states && self.names.lock().is_empty()
    }

    /// Whether the place has this small file.
    pub fn has(&self, name: &str) -> bool {
        self.names.lock().contains(name)
    }

    /// Reads a small file, if the place has it.
    pub fn text(&self, name: &str) -> Result<Option<String>> {
        if self.has(name) { self.read_text(name) } else { Ok(None) }
    }

    /// Reads a small file, unless it was removed or archived.
    fn read_text(&self, name: &str) -> Result<Option<String>> {
        let text = match self.storage.open(&self.stored(name)) {
            Err(error) if [ErrorKind::NotFound, ARCHIVED].contains(&error.kind()) => return Ok(None),
            file => file.and_then(|file| self.decode(name, file.take(TEXT_SIZE_MAX))),
        };
        let text = text.map_err(at(self.shown(name)))?;
        self.remember(name, &text);
        Ok(Some(text))
    }

    fn remember(&self, name: &str, text: &str) {
        if LASTING.contains(&name) {
            self.lasting.lock().insert(name.into(), text.into());
        }
    }

    /// Returns the text of a small file or a note in the form in which it is stored.
    pub fn encode(&self, name: &str, text: &str) -> io::Result<String> {
        match self.key.filter(|_| name != FORMAT) {
            Some(key) => key.close_text(&self.label(name), self.mark(), text),
            None => Ok(text.into()),
        }
    }

    /// Reverses [`Place::encode`].
    pub fn decode(&self, name: &str, from: impl Read) -> io::Result<String> {
        let Some(key) = self.key.filter(|_| name != FORMAT) else { return io::read_to_string(from) };
        let (text, mark) = key.open_text(&self.label(name), from)?;
        self.check_mark(name, mark).map(|()| text)
    }

    /// Returns the content of the copy or piece with this name.
    pub fn plaintext(&self, name: &str, file: File) -> io::Result<Plaintext> {
        let Some(key) = self.key else { return Ok(Box::new(file)) };
        let (content, mark) = key.open_file(&self.label(name), file)?;
        self.check_mark(name, mark).map(|()| content)
    }

    /// Returns the label for the seal of a file.
    pub fn label(&self, name: &str) -> String {
        naming::label(&self.database, name)
    }

    /// Lists all files, by the names that they have without encryption.
    pub fn list(&self) -> Result<Vec<Entry>> {
        self.with_plain_names(self.storage.list().map_err(at(&self.location))?)
    }

    fn with_plain_names(&self, stored: Vec<Entry>) -> Result<Vec<Entry>> {
        let refusal = |name: &str, kind| anyhow!("{} is {kind} backup: move it elsewhere", self.below(name));
        if self.key.is_some() {
            return naming::decrypted(stored)
                .map_err(|naming::PlainFile(name)| refusal(&name, "a plain file in an encrypted"));
        }
        match naming::stray(&stored) {
            Some(entry) => Err(refusal(&entry.name, "an encrypted file in a plain")),
            None => Ok(stored),
        }
    }

    /// Returns the name that a file has in the storage.
    pub fn stored(&self, name: &str) -> String {
        if self.key.is_some() { naming::encrypted(name) } else { name.into() }
    }

    /// Returns the name of a complete file for error messages.
    pub fn shown(&self, name: &str) -> String {
        self.below(&self.stored(name))
    }

    /// Returns the location of a file or folder.
    pub fn below(&self, name: &str) -> String {
        format!("{}/{name}", self.location.trim_end_matches('/'))
    }

    fn writer(&self) -> &Writer {
        self.writer.as_ref().expect("only a place that was opened for writing is written")
    }

    /// Returns the path of an incomplete file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.writer().work.join(name)
    }

    /// Returns the directory in `TMPDIR` for plaintext, if the work directory is an encrypted place itself.
    pub fn private_directory(&self) -> Option<PathBuf> {
        let work = &self.writer().work;
        let whole = || fs::canonicalize(work).unwrap_or_else(|_| work.clone());
        let directory = || temporary::directory_of(whole().as_os_str().as_encoded_bytes());
        (self.key.is_some() && self.notes().is_none()).then(directory)
    }

    /// Stores a small file, or replaces it.
    pub fn add_text(&self, name: &str, text: &str) -> Result<()> {
        let partial = self.path(&format!("{name}.partial"));
        let written = self.encode(name, text).and_then(|text| fs::write(&partial, text));
        written.inspect_err(|_| remove(&partial)).map_err(at(partial.display()))?;
        self.add(&partial, name, |_| Ok(()))?;
        self.names.lock().insert(name.into());
        self.remember(name, text);
        Ok(())
    }

    /// Syncs a file, lets `check` read it back from the disk, and stores it under its name.
    pub fn add<T>(&self, partial: &Path, name: &str, check: impl FnOnce(File) -> io::Result<T>) -> Result<T> {
        let checked = || {
            let file = File::open(partial)?;
            file.sync_all()?;
            // Otherwise the check would see the memory of the system. It is allowed to ignore this.
            let _ = fadvise(&file, 0, None, Advice::DontNeed);
            check(file)
        };
        let found = checked().map_err(at(partial.display()))?;
        self.confirm()?;
        self.storage.add(partial, &self.stored(name)).map_err(at(self.shown(name)))?;
        Ok(found)
    }

    /// Removes a file if it exists.
    pub fn remove(&self, name: &str) -> Result<()> {
        self.confirm()?;
        self.storage.remove(&self.stored(name)).map_err(at(self.shown(name)))?;
        self.names.lock().remove(name);
        self.lasting.lock().remove(name);
        Ok(())
    }

    /// Removes a place that has no states any more, and so ends the writing. What tells that it is a backup
    /// goes last. Files of other programs stay.
    pub fn remove_itself(&self, is_own: impl Fn(&str) -> bool) -> Result<()> {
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
    pub fn check_writer(&self) -> Result<()> {
        self.writer().lock.iter().try_for_each(|lock| lock.check()).map_err(at(&self.location))
    }

    /// Makes sure that no other writer can take over during the next write.
    fn confirm(&self) -> Result<()> {
        self.writer().lock.iter().try_for_each(|lock| lock.confirm()).map_err(at(&self.location))
    }

    /// Lets the next writer begin without a wait.
    pub fn release(&self) {
        self.writer().lock.iter().for_each(|lock| lock.release());
    }
}
