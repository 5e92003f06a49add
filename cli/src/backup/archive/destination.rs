//! Opens and locks the destination of a continuous backup, and stores files in it safely.
//!
//! A *destination* ([`BackupDestination`]) is a directory or an S3 prefix. It holds either the backup of one
//! database, or a backup of all databases. In the second case, each database has a subdirectory, which is a
//! `BackupDestination` of its own. The module `storage` only lists, reads, adds and removes files. This
//! module adds the rules that every destination needs:
//!
//! * **Format.** Opening fails if the backup has a newer format version than this release knows. It also
//!   fails if an encrypted backup is opened without a key, or a plain backup with a key.
//! * **No unrelated data.** A writer refuses a directory that holds unrelated files, so a mistyped path does
//!   no harm. A writer of one database also refuses a backup of all databases, and vice versa.
//! * **One writer.** Two writers would interleave their files and delete each other's data. So a writer takes
//!   a file lock. S3 has no locks, so there the writer takes a lease, which another process may take over if
//!   the writer stops renewing it. The writer therefore makes sure that it still holds the lease before it
//!   adds or removes a file.
//! * **Complete files.** The writer may crash at any time. So a file is first written locally under a
//!   temporary name and synced, and only then renamed or uploaded.
//! * **Encryption.** The names of encrypted files end in `.age`. Callers never see that suffix, because this
//!   module adds and strips it. This module also decrypts files when they are read, and encrypts small text
//!   files such as the list of databases. Files with database pages arrive here already encrypted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::SystemTime;

use anyhow::{Context, Result, anyhow, bail};
use parking_lot::Mutex;
use rustix::fs::{Advice, FlockOperation, fadvise, flock};

use super::contents::BackupContents;
use super::errors::{at, is_full_disk};
use super::listing::{ListingCache, ListingScope};
use super::naming::{self, AGE, CLOSED, DATABASE, DATABASES, FORMAT, LONG_LIVED, OWN_FILES, RETENTION};
use crate::backup::encryption::{BackupId, EncryptionKey, Plaintext};
use crate::backup::storage::{
    self, ARCHIVED, LOCK, Notes, SET_NOTE_FILE, Storage, StorageEntry, WriterLock, temporary,
};
use crate::backup::time::milliseconds;
use crate::files::remove;

/// The format versions that this release writes, without and with encryption. It can read all versions up to
/// these.
const PLAIN_VERSION: u32 = 2;
const ENCRYPTED_VERSION: u32 = 3;
/// Maximum number of requests that one reader or writer of a backup sends at the same time.
pub const PARALLEL_REQUESTS_MAX: usize = 8;
/// Maximum number of bytes that are read from a metadata file.
const TEXT_SIZE_MAX: u64 = 16 << 20;

/// Options for opening a destination for writing.
#[derive(Clone, Copy)]
pub struct WriteOptions<'a> {
    /// Files larger than this many bytes are uploaded to S3 in parts.
    pub part_size: u64,
    pub key: Option<&'static EncryptionKey>,
    /// Called with a message for the user if opening must wait to see whether another writer is alive.
    pub waiting: &'a dyn Fn(&str),
}

/// The directory or S3 prefix of a backup. Open it with [`BackupDestination::read`] or
/// [`BackupDestination::write`].
pub struct BackupDestination {
    /// The path or URL, as shown in messages.
    pub location: String,
    pub storage: Arc<dyn Storage>,
    pub(super) listing: ListingCache,
    /// Held while a metadata file is written, because two threads would share its temporary name.
    writing_text: Mutex<()>,
    pub key: Option<&'static EncryptionKey>,
    /// Name of the database, once it is known. Empty for the top directory of a backup of all databases.
    pub database: String,
    /// The format version that was found when the destination was opened.
    pub version: u32,
    /// Whether the destination had a base backup, a change file or a record of a deletion when it was opened.
    pub has_states: bool,
    /// Whether the destination is open for reading, and a writer has taken a lease there. That writer has not
    /// used the file [`SET_NOTE_FILE`] of an enclosing backup.
    pub(super) was_leased: bool,
    /// Whether the destination was opened as a subdirectory of a backup of all databases.
    pub is_in_set: bool,
    /// The notes in the lease of the enclosing backup of all databases, if this process writes that backup to
    /// a bucket.
    set_notes: Option<Notes>,
    /// Names of all files except base backups and change files. Listed when the destination is opened, and
    /// then updated as this writer adds and removes files.
    names: Mutex<BTreeSet<String>>,
    /// Contents of those [`LONG_LIVED`] files that were read or written, so that
    /// [`BackupDestination::renew_texts`] can rewrite them.
    long_lived: Mutex<BTreeMap<String, String>>,
    /// New content for the file [`RETENTION`], until [`BackupDestination::flush_retention`] stores it.
    pub(super) unstored_retention: Mutex<Option<String>>,
    /// Whether the enclosing backup of all databases has the file [`RETENTION`].
    pub(super) set_has_retention: bool,
    /// The [backup id](super::backup_id) of this destination, and that of the enclosing backup of all
    /// databases.
    pub(super) own_backup_id: Mutex<Option<BackupId>>,
    pub(super) set_backup_id: Option<BackupId>,
    writer: Option<DestinationWriter>,
}

/// The part of a [`BackupDestination`] that exists only if it was opened for writing.
struct DestinationWriter {
    /// Local directory for incomplete files. Unless the destination is a bucket, this is the destination
    /// itself.
    work: PathBuf,
    /// The lock or lease that excludes other writers. `None` for a subdirectory of a backup of all databases
    /// on a file system, where the lock of the top directory covers all subdirectories.
    lock: Option<Box<dyn WriterLock>>,
    /// The open work directory, on which this process holds a file lock. `None` between
    /// [`BackupDestination::rest`] and [`BackupDestination::resume`].
    work_lock: Mutex<Option<File>>,
}

/// Returns whether a destination that has a file of this name still counts as empty. Such files are left by
/// file systems, by S3 tools, or by a backup that was interrupted while it started.
fn is_harmless(name: &str) -> bool {
    [FORMAT, LOCK, "lost+found"].contains(&name)
        || name.starts_with('.')
        || name.ends_with("$folder$")
        || name.strip_suffix(".partial").is_some_and(|name| OWN_FILES.contains(&name))
}

impl BackupDestination {
    /// Creates a handle for the destination at `location`, without opening it.
    pub fn at(
        location: &str,
        part_size: u64,
        key: Option<&'static EncryptionKey>,
    ) -> Result<BackupDestination> {
        Ok(BackupDestination::in_storage(
            location.into(),
            storage::at(location, part_size).map_err(at(location))?,
            key,
        ))
    }

    fn in_storage(
        location: String,
        storage: Box<dyn Storage>,
        key: Option<&'static EncryptionKey>,
    ) -> BackupDestination {
        BackupDestination {
            location,
            storage: storage.into(),
            listing: ListingCache::default(),
            writing_text: Mutex::default(),
            key,
            database: String::new(),
            version: 1,
            has_states: false,
            was_leased: false,
            is_in_set: false,
            set_notes: None,
            names: Mutex::default(),
            long_lived: Mutex::default(),
            unstored_retention: Mutex::default(),
            set_has_retention: false,
            own_backup_id: Mutex::default(),
            set_backup_id: None,
            writer: None,
        }
    }

    /// Returns a handle for the subdirectory `name` of this backup of all databases, without opening it.
    pub fn folder(&self, name: &str) -> BackupDestination {
        let set_notes = self.writer.as_ref().and_then(|_| self.notes().cloned());
        let folder = BackupDestination::in_storage(self.below(name), self.storage.folder(name), self.key);
        BackupDestination {
            is_in_set: true,
            set_notes,
            set_backup_id: self.backup_id(),
            set_has_retention: self.has(RETENTION),
            ..folder
        }
    }

    /// Opens the destination for reading. Takes no lock.
    pub fn read(mut self) -> Result<BackupDestination> {
        let entries = self.look(ListingScope::WithoutChangeFiles)?;
        self.was_leased =
            self.storage.is_remote() && entries.iter().any(|entry| entry.name == LOCK && entry.size > 0);
        Ok(self)
    }

    /// Opens the backup of one database only far enough to read the files of [`ListingScope::Identity`].
    /// Returns false if that has not found the file [`DATABASE`], so that a full listing is needed.
    pub fn read_identity(&mut self) -> Result<bool> {
        self.look(ListingScope::Identity)?;
        Ok(self.has(DATABASE))
    }

    /// Opens the destination as its only writer.
    ///
    /// `kind` is [`DATABASE`] for a backup of one database, and [`DATABASES`] for a backup of all. The
    /// destination must be empty or hold a backup of that kind. `check` can refuse the destination for other
    /// reasons. It is called before any file is written, and again once the lock is held.
    pub fn write(
        self,
        kind: &str,
        waiting: &dyn Fn(&str),
        check: impl Fn(&BackupDestination) -> Result<()>,
    ) -> Result<BackupDestination> {
        let mut place = self;
        let location = &place.location.clone();
        let work = place.storage.work_directory().map_err(at(location))?;
        let work_lock = place.lock(&work)?;
        // A backup of all databases locks a subdirectory only while it works there. So if the parent
        // directory is such a backup, also make sure that nobody holds the parent's lock.
        let above = work.join("..");
        if !place.is_in_set && [DATABASES, LOCK].iter().all(|name| above.join(place.stored(name)).is_file()) {
            place.lock(&above.join(LOCK))?;
        }
        if kind != DATABASE || !place.read_identity()? {
            place.check_kind(kind)?;
        }
        check(&place)?;
        let lock = place.storage.lock(&work_lock, waiting, place.set_notes.as_ref()).map_err(at(location))?;
        let lock = (!place.is_in_set || lock.notes().is_some()).then_some(lock);
        place.writer = Some(DestinationWriter { work, lock, work_lock: Mutex::new(Some(work_lock)) });
        let begun = place.check_kind(kind).and_then(|()| check(&place));
        let begun = begun.and_then(|()| if place.has(kind) { Ok(()) } else { place.upgrade() });
        begun.inspect_err(|_| place.release())?;
        if place.key.is_some_and(EncryptionKey::has_several) {
            place.encrypt_texts_again();
        }
        Ok(place)
    }

    /// Encrypts the metadata files again, for all identities of the key.
    ///
    /// During a key rotation, pruning gradually replaces the data files, but never these files. Errors such
    /// as a full disk are ignored, because the backup remains valid. `dqlite backup verify` with only the new
    /// identity reports any file that was missed.
    fn encrypt_texts_again(&self) {
        for name in self.secret_texts() {
            if let Ok(Some(text)) = self.text(&name) {
                let _ = self.add_text(&name, &text);
            }
        }
    }

    /// Returns the names of the encrypted metadata files.
    fn secret_texts(&self) -> Vec<String> {
        let is_set = self.has(DATABASES);
        let is_secret = |name: &&String| self.key.is_some() && naming::is_secret(name, is_set);
        self.names.lock().iter().filter(is_secret).cloned().collect()
    }

    /// Reads all encrypted metadata files, and fails if one of them cannot be decrypted or authenticated.
    /// Skips [`RETENTION`], whose damage must not prevent a restore.
    pub fn check_texts(&self) -> Result<()> {
        for name in self.secret_texts().iter().filter(|name| *name != RETENTION) {
            self.text(name)?;
        }
        Ok(())
    }

    /// Works like [`BackupDestination::renew_texts`], and also stores a changed retention period. The caller
    /// must have recognised the cluster.
    pub fn renew(&self, is_due: bool) -> Result<()> {
        self.flush_retention()?;
        self.renew_texts(is_due)
    }

    /// Rewrites all [`LONG_LIVED`] files if `is_due` is set. Otherwise rewrites only those that have
    /// disappeared from a directory, and does nothing in a bucket.
    pub fn renew_texts(&self, is_due: bool) -> Result<()> {
        let is_lost = |name: &str| self.notes().is_none() && !self.path(&self.stored(name)).exists();
        let long_lived = self.long_lived.lock().clone();
        for (name, text) in &long_lived {
            if is_due || is_lost(name) {
                self.add_text(name, text)?;
            }
        }
        Ok(())
    }

    /// Stores the new content of the file [`RETENTION`], if there is any. Returns false if the disk is full,
    /// and then keeps the content for the next call.
    pub(super) fn flush_retention(&self) -> Result<bool> {
        let mut unstored = self.unstored_retention.lock();
        if let Some(text) = &*unstored {
            match self.add_text(RETENTION, text) {
                Ok(()) => *unstored = None,
                Err(problem) if is_full_disk(&problem) => return Ok(false),
                Err(problem) => return Err(problem),
            }
        }
        Ok(true)
    }

    /// Takes an exclusive lock on a file or directory, without waiting. The lock lasts until the returned
    /// file is dropped.
    fn lock(&self, path: &Path) -> Result<File> {
        // NFS grants an exclusive lock only on a file that is open for writing.
        let file = File::options().read(true).write(path.is_file()).open(path).map_err(at(path.display()))?;
        let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
        locked.map(|()| file).map_err(|_| anyhow!("another backup is writing to {}", self.location))
    }

    /// Closes and unlocks the work directory until [`BackupDestination::resume`]. For a bucket, also removes
    /// that directory from `TMPDIR`. An idle database of a backup of all databases then uses no local
    /// resources.
    pub fn rest(&self) {
        self.listing.forget();
        if self.notes().is_some() {
            let _ = fs::remove_dir(&self.writer().work);
        }
        *self.writer().work_lock.lock() = None;
    }

    /// Opens and locks the work directory again after [`BackupDestination::rest`].
    pub fn resume(&self) -> Result<()> {
        if self.notes().is_some() {
            self.storage.work_directory().map_err(at(&self.location))?;
        }
        *self.writer().work_lock.lock() = Some(self.lock(&self.writer().work)?);
        Ok(())
    }

    /// Records the format version that this release writes. Opening an existing destination does not do this,
    /// because a backup on a full disk must be able to open and prune without writing.
    pub fn upgrade(&self) -> Result<()> {
        let version = if self.key.is_some() { ENCRYPTED_VERSION } else { PLAIN_VERSION };
        if self.version == version { Ok(()) } else { self.add_text(FORMAT, &format!("{version}\n")) }
    }

    /// Lists the destination, reads its format version, and checks that a key was given exactly if the backup
    /// is encrypted. Returns the files of `scope` under their plain names.
    fn look(&mut self, scope: ListingScope) -> Result<Vec<StorageEntry>> {
        let location = &self.location;
        let stored = match self.listing.load(&*self.storage, scope) {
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
                "{location} is not encrypted. To use this backup without encryption, omit \
                 --encryption-key and unset DQLITE_ENCRYPTION_KEY. To start an encrypted backup, use a new \
                 directory or S3 prefix"
            );
        }
        let entries = match self.with_plain_names(stored) {
            // Whether an encrypted file in a plain backup is harmless depends on the skipped files.
            Err(_) if scope != ListingScope::Everything => return self.look(ListingScope::Everything),
            entries => entries?,
        };
        let names = entries.iter().map(|entry| &entry.name);
        self.has_states = entries.iter().any(|entry| {
            let contents = BackupContents::of(vec![entry.clone()]);
            contents.newest().or(contents.deletion()).is_some()
        });
        *self.names.get_mut() = names.filter(|name| !name.ends_with(".lz4")).cloned().collect();
        Ok(entries)
    }

    /// Lists the destination again, and fails unless it is empty or holds a backup of this `kind`. Also
    /// recognizes a backup that has lost its file [`DATABASE`] or [`DATABASES`].
    fn check_kind(&mut self, kind: &str) -> Result<()> {
        let entries = self.look(ListingScope::Everything)?;
        let location = &self.location;
        let is_left = |name: &str| self.is_in_set && (LONG_LIVED.contains(&name) || name == CLOSED);
        match entries.iter().map(|entry| &entry.name).find(|name| !is_harmless(name) && !is_left(name)) {
            _ if self.has(kind) => Ok(()),
            _ if self.has_states && kind == DATABASE => Ok(()),
            _ if self.has_states || self.has(DATABASE) => Err(anyhow!(
                "{location} has a backup of one database: use another directory or S3 prefix for --all"
            )),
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

    /// Returns whether the destination has no files at all.
    pub fn is_empty(&self) -> bool {
        !self.has_states && self.names.lock().is_empty()
    }

    /// Returns whether the destination has the metadata file `name`. Uses the cached listing.
    pub fn has(&self, name: &str) -> bool {
        self.names.lock().contains(name)
    }

    /// Reads the metadata file `name`. Returns `None` if the destination does not have that file.
    pub fn text(&self, name: &str) -> Result<Option<String>> {
        if self.has(name) { self.read_text(name) } else { Ok(None) }
    }

    /// Reads a metadata file. Returns `None` if the file has been removed, or moved to an archival storage
    /// class of S3.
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
        if LONG_LIVED.contains(&name) {
            self.long_lived.lock().insert(name.into(), text.into());
        }
    }

    /// Converts the text of a metadata file or of a lease note to its stored form, which is encrypted if the
    /// backup has a key.
    pub fn encode(&self, name: &str, text: &str) -> io::Result<String> {
        match self.key.filter(|_| name != FORMAT) {
            Some(key) => key.encrypt_text(&self.label(name), self.backup_id(), text),
            None => Ok(text.into()),
        }
    }

    /// Reads what [`BackupDestination::encode`] has produced. Fails if an encrypted text was written under
    /// another name, or by another backup.
    pub fn decode(&self, name: &str, from: impl Read) -> io::Result<String> {
        let Some(key) = self.key.filter(|_| name != FORMAT) else { return io::read_to_string(from) };
        let (text, backup_id) = key.decrypt_text(&self.label(name), from)?;
        self.check_backup_id(name, backup_id).map(|()| text)
    }

    /// Returns a reader for the base backup or change file `name`, which decrypts `file` if the backup has a
    /// key.
    pub fn plaintext(&self, name: &str, file: File) -> io::Result<Plaintext> {
        let Some(key) = self.key else { return Ok(Box::new(file)) };
        let (content, backup_id) = key.open_file(&self.label(name), file)?;
        self.check_backup_id(name, backup_id).map(|()| content)
    }

    /// Returns the label to which the encrypted file `name` is bound. See [`naming::label`].
    pub fn label(&self, name: &str) -> String {
        naming::label(&self.database, name)
    }

    /// Returns all files under their plain names, from the cached listing if there is one. Fails if plain and
    /// encrypted files are mixed.
    pub fn list(&self) -> Result<Vec<StorageEntry>> {
        self.with_plain_names(self.listing.all(&*self.storage).map_err(at(&self.location))?)
    }

    /// Converts a listing to plain names. Fails if plain and encrypted files are mixed.
    pub(super) fn with_plain_names(&self, stored: Vec<StorageEntry>) -> Result<Vec<StorageEntry>> {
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

    /// Returns the name under which the file `name` is stored, which differs if the backup is encrypted.
    pub fn stored(&self, name: &str) -> String {
        if self.key.is_some() { naming::encrypted(name) } else { name.into() }
    }

    /// Returns the full path or URL of the stored file `name`, for messages.
    pub fn shown(&self, name: &str) -> String {
        self.below(&self.stored(name))
    }

    /// Returns the path or URL of `name` inside this destination.
    pub fn below(&self, name: &str) -> String {
        format!("{}/{name}", self.location.trim_end_matches('/'))
    }

    fn writer(&self) -> &DestinationWriter {
        self.writer.as_ref().expect("only a place that was opened for writing is written")
    }

    /// Returns the path of `name` in the local work directory, where files are written until they are
    /// complete.
    pub fn path(&self, name: &str) -> PathBuf {
        self.writer().work.join(name)
    }

    /// Returns the path of a directory in `TMPDIR` for unencrypted data, if one is needed. That is the case
    /// for an encrypted backup in a directory, whose work directory is the destination itself.
    pub fn private_directory(&self) -> Option<PathBuf> {
        let work = &self.writer().work;
        let whole = || fs::canonicalize(work).unwrap_or_else(|_| work.clone());
        let directory = || temporary::directory_of(whole().as_os_str().as_encoded_bytes());
        (self.key.is_some() && self.notes().is_none()).then(directory)
    }

    /// Stores a metadata file, or replaces it atomically.
    pub fn add_text(&self, name: &str, text: &str) -> Result<()> {
        let _writing = self.writing_text.lock();
        let partial = self.path(&format!("{name}.partial"));
        let written = self.encode(name, text).and_then(|text| fs::write(&partial, text));
        written.inspect_err(|_| remove(&partial)).map_err(at(partial.display()))?;
        self.add(&partial, name, |_| Ok(()))?;
        self.names.lock().insert(name.into());
        self.remember(name, text);
        Ok(())
    }

    /// Syncs the local file `partial`, lets `check` read it back, and then stores it under `name`. Returns
    /// the result of `check`.
    pub fn add<T>(&self, partial: &Path, name: &str, check: impl FnOnce(File) -> io::Result<T>) -> Result<T> {
        let found = BackupDestination::read_back(partial, check)?;
        self.publish(partial, name)?;
        Ok(found)
    }

    /// Does the first half of [`BackupDestination::add`]: syncs `partial`, and lets `check` read it.
    pub fn read_back<T>(partial: &Path, check: impl FnOnce(File) -> io::Result<T>) -> Result<T> {
        let checked = || {
            let file = File::open(partial)?;
            file.sync_all()?;
            // Evict the file from the page cache, so that the check reads from the disk. The kernel may
            // ignore this advice.
            let _ = fadvise(&file, 0, None, Advice::DontNeed);
            check(file)
        };
        checked().map_err(at(partial.display()))
    }

    /// Does the second half of [`BackupDestination::add`]: stores `partial` under `name`.
    pub fn publish(&self, partial: &Path, name: &str) -> Result<()> {
        self.confirm()?;
        let size = fs::metadata(partial).map_err(at(partial.display()))?.len();
        let stored = self.stored(name);
        // After a failure, it is unknown whether the file exists.
        self.storage
            .add(partial, &stored)
            .inspect_err(|_| self.listing.forget())
            .map_err(at(self.shown(name)))?;
        self.listing.insert(StorageEntry {
            name: stored,
            size,
            modified_ms: milliseconds(SystemTime::now()),
        });
        Ok(())
    }

    /// Removes a file if it exists.
    pub fn remove(&self, name: &str) -> Result<()> {
        self.confirm()?;
        let stored = self.stored(name);
        self.storage.remove(&stored).inspect_err(|_| self.listing.forget()).map_err(at(self.shown(name)))?;
        self.listing.remove(&stored);
        self.names.lock().remove(name);
        self.long_lived.lock().remove(name);
        Ok(())
    }

    /// Removes files in any order. In a bucket, several requests run at the same time.
    pub fn remove_in_parallel(&self, names: &[String]) -> Result<()> {
        let remove_each = |names: &[String]| names.iter().try_for_each(|name| self.remove(name));
        if !self.storage.is_remote() || names.len() < 2 {
            return remove_each(names);
        }
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for share in names.chunks(names.len().div_ceil(PARALLEL_REQUESTS_MAX)) {
                let thread = thread::Builder::new().spawn_scoped(scope, move || remove_each(share));
                threads.push(thread.context("cannot start a thread")?);
            }
            for thread in threads {
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            }
            Ok(())
        })
    }

    /// Removes a destination whose states have all been pruned. Nothing can be written afterwards. Removes
    /// the files that `is_own` selects first, and the files that identify the directory as a backup last.
    /// Files of other programs stay.
    pub fn remove_itself(&self, is_own: impl Fn(&str) -> bool) -> Result<()> {
        let names = self.names.lock().clone();
        let own = names.iter().map(String::as_str).filter(|name| is_own(name));
        for name in own.chain([DATABASE, FORMAT, LOCK]) {
            self.remove(name)?;
        }
        let _ = fs::remove_dir(&self.writer().work);
        Ok(())
    }

    /// Returns the notes that this writer stores with each renewal of its lease. Returns `None` for a
    /// directory, which has no lease, so callers also use this method to recognize a bucket.
    pub fn notes(&self) -> Option<&Notes> {
        self.writer().lock.as_ref()?.notes()
    }

    /// Fails if another writer has taken over. Sends no request to S3 as long as the lease is being renewed.
    pub fn check_writer(&self) -> Result<()> {
        match &self.writer().lock {
            Some(lock) => lock.check().map_err(at(&self.location)),
            None => Ok(()),
        }
    }

    /// Fails if another writer has taken over. Renews the lease first unless it was renewed recently, so that
    /// it does not expire just as a write starts.
    fn confirm(&self) -> Result<()> {
        match &self.writer().lock {
            Some(lock) => lock.confirm().map_err(at(&self.location)),
            None => Ok(()),
        }
    }

    /// Releases the lease, so that the next writer need not wait for it to expire.
    pub fn release(&self) {
        if let Some(lock) = &self.writer().lock {
            lock.release();
        }
    }
}
