//! Opens the continuous backup of one database, and adds files to it.
//!
//! [`Archive`] is the handle through which the rest of the `dqlite` command uses such a backup. A backup
//! consists of *base backups* (full copies of the database), *change files* (the pages that later
//! transactions wrote) and a few metadata files, in a directory or an S3 bucket. Any number of processes can
//! read a backup, but only one process at a time can open it for writing.
//!
//! The writer may be killed at any moment, and a corrupt file would be noticed only when somebody needs to
//! restore it. So each base backup and change file is written under a temporary name, synced, and read back
//! with its checksums, before it gets its final name. The next writer removes leftover temporary files.
//!
//! The methods of `Archive` that restore, verify and prune a backup are in the neighbouring modules.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use dqlite::tooling::clusters::ClusterId;
use lz4_flex::frame::BlockMode;

use super::contents::{BackupContents, ChangeFileRange, IdleProgress, Point, RestoreTarget, Untimed};
use super::data_files::{BaseBackupReader, ChangeFileReader, ChangeFileWriter, encoder};
use super::destination::{BackupDestination, WriteOptions};
use super::digest::{DatabasePage, PAGE_SIZE, RunningDigest};
use super::errors::{EmptyLocation, Unreadable, at, is_refusal};
use super::idle_progress::{SINGLE_NOTE, SetProgress};
use super::naming::{CLOSED, CLUSTER, CREATED, DATABASE, DIVERGED, FORMAT, RETENTION};
use super::timeline::DatedIndex;
use crate::backup::background_sync::BackgroundSync;
use crate::backup::encryption::{EncryptingSink, Plaintext};
use crate::backup::partial::PartialFile;
use crate::backup::storage::{ARCHIVED, StorageEntry, temporary};
use crate::files::{create, remove};
use crate::output::print_warning;
use crate::output::progress::ProgressLine;

/// Number of bytes of a base backup that are compressed together. The encoder takes the size of its LZ4
/// blocks from the first write.
const BLOCK_SIZE: usize = 64 << 10;
/// The one content of the file [`CLOSED`] that does not close the backup. Stored backups of all databases can
/// have such a file in each subdirectory of a bucket. The file is ignored, because the lease of the enclosing
/// backup says whether another writer is running.
const IN_SET: &str = "another backup is writing to this folder, as a part of all databases. If that one has \
    ended, use its release, or remove the file \"closed\"";

/// The continuous backup of one database, open for reading or for writing. The methods that change the backup
/// panic unless it was opened for writing.
pub struct Archive {
    pub(super) destination: BackupDestination,
    /// Whether a writer of format version 1 has marked the backup as one that must not be continued.
    is_closed: bool,
    /// The idle time after the last file, as the previous writer had recorded it when the backup was opened.
    note: Option<IdleProgress>,
}

/// A complete SQLite file that is to become a base backup.
///
/// SQLite may check the file while it is being compressed, and that check may change the journal mode in
/// page 1 for a while. So page 1 is read in advance.
pub struct BaseBackupSource<'a> {
    file: &'a File,
    first_page: DatabasePage,
}

impl BaseBackupSource<'_> {
    /// Reads page 1 of `file`.
    pub fn new(file: &File) -> io::Result<BaseBackupSource<'_>> {
        let mut first_page = [0; PAGE_SIZE];
        file.read_exact_at(&mut first_page, 0)?;
        Ok(BaseBackupSource { file, first_page })
    }
}

/// A base backup that has been written and read back under a temporary name, where no reader of the backup
/// finds it. Dropping the value removes the file.
pub struct PreparedBaseBackup {
    path: PathBuf,
    point: Point,
    digest: RunningDigest,
}

impl Drop for PreparedBaseBackup {
    fn drop(&mut self) {
        remove(&self.path);
    }
}

impl Archive {
    /// Opens a backup for reading, from the metadata files of `place`.
    ///
    /// `set` is the progress record of the enclosing backup of all databases, if the caller has already read
    /// that record. `place.database` must hold the name to assume if the file [`DATABASE`] is lost.
    pub(super) fn read(mut place: BackupDestination, set: Option<&SetProgress>) -> Result<Archive> {
        let location = &place.location;
        match place.text(DATABASE)? {
            Some(database) => place.database = database,
            None if Path::new(location).is_file() => bail!("{location} is a file, not a continuous backup"),
            None if place.is_empty() => bail!(EmptyLocation(location.to_string())),
            None if !place.has_states => {
                bail!("{location} is no continuous backup: it contains no backup files");
            }
            None if place.is_in_set => {}
            None => print_warning(&format!(
                "{} is lost, so the database is taken to be {:?}. If it has another name, copy the files to \
                 a folder of that name",
                place.shown(DATABASE),
                place.database
            )),
        }
        let is_closed = place.text(CLOSED).is_ok_and(|text| text.is_some_and(|text| text != IN_SET));
        let note = match set {
            Some(set) => set.of(&place.database),
            None => SetProgress::read(&place).of(&place.database),
        };
        Ok(Archive { destination: place, is_closed, note })
    }

    /// Opens the backup of `database` at `location` as its only writer, or starts a new backup there.
    pub fn write(location: &str, database: &str, access: WriteOptions) -> Result<Archive> {
        Archive::write_to(
            BackupDestination::at(location, access.part_size, access.key)?,
            database,
            access.waiting,
        )
    }

    /// Works like [`Archive::write`] for a destination that is not open yet. Fails if the destination has the
    /// data of a different database.
    pub(super) fn write_to(
        mut place: BackupDestination,
        database: &str,
        waiting: &dyn Fn(&str),
    ) -> Result<Archive> {
        place.database = database.into();
        let place = place.write(DATABASE, waiting, |place| {
            let location = &place.location;
            let found = place.text(DATABASE)?;
            if let Some(reason) = place.text(CLOSED)?.filter(|reason| reason != IN_SET) {
                bail!(reason);
            }
            match found.filter(|found| found != database) {
                // A run with a mistyped database name leaves a destination without data. Such a destination
                // may be reused under another name.
                Some(found) if !BackupContents::of(place.list()?).files.is_empty() => Err(anyhow!(
                    "{location} has a backup of {found:?}: use another directory or S3 prefix for this \
                     database"
                )),
                _ => Ok(()),
            }
        })?;
        if place.text(DATABASE)?.as_deref() != Some(database) {
            place.add_kind(DATABASE, database, || place.find_backup_id())?;
        } else if place.lacks_backup_id() {
            // Add a backup id to an encrypted backup that lacks one. Ignore a failure, such as a full disk,
            // because the backup is valid without an id.
            let _ = place.add_kind(DATABASE, database, || Ok(None));
        }
        let mut archive = Archive { destination: place, is_closed: false, note: None };
        archive.remove_incomplete();
        archive.take_over().inspect_err(|_| archive.release())?;
        Ok(archive)
    }

    /// Takes over the idle time that the previous writer has recorded without a file.
    ///
    /// In a bucket, that record is a note in the lease, which this writer is going to overwrite. So the note
    /// is first turned into an empty change file.
    fn take_over(&mut self) -> Result<()> {
        let is_in_set = self.destination.is_in_set;
        let Some(notes) = self.destination.notes() else {
            // In a directory, write no file, because the disk may be full. The record only tells this writer
            // where to continue.
            if !is_in_set {
                self.note = SetProgress::read(&self.destination).of(self.database());
            }
            return Ok(());
        };
        let is_wanted = |(database, _): &(&String, &String)| !is_in_set || *database == self.database();
        let owned = |(database, note): (&String, &String)| (database.clone(), note.clone());
        let wanted = notes.lock().iter().filter(is_wanted).map(owned).collect();
        let note = SetProgress::with_notes(&self.destination, wanted).of(self.database());
        if let Some(note @ IdleProgress { change_file, digest }) = note
            && note.extends(&self.contents()?)
        {
            self.add_change_file(self.begin_change_file(change_file.after)?, change_file.end, digest)?;
        }
        notes.lock().retain(|database, _| is_in_set && database != self.database());
        Ok(())
    }

    /// Records the format version that this release writes. Must be called before the first base backup or
    /// change file is added.
    pub fn upgrade(&self) -> Result<()> {
        self.destination.upgrade()
    }

    /// Rewrites the long-lived metadata files, so that none is older than the newest base backup. A lifecycle
    /// rule of a bucket could otherwise expire them.
    pub fn renew(&self) -> Result<()> {
        self.destination.renew_texts(true)
    }

    /// Fails if another writer has taken over the destination. Sends no request to S3 as long as the lease is
    /// being renewed.
    pub fn check_writer(&self) -> Result<()> {
        self.destination.check_writer()
    }

    /// Removes the directory of a backup whose states have all been pruned. Nothing can be written
    /// afterwards.
    pub fn remove_destination(&self) -> Result<()> {
        self.remove_incomplete();
        let is_own = |name: &str| {
            [CLOSED, DIVERGED, CLUSTER, CREATED, RETENTION].contains(&name) || name.starts_with("deleted-")
        };
        self.destination.remove_itself(is_own)
    }

    fn remove_incomplete(&self) {
        for name in [
            "base.partial",
            "changes.partial",
            "cluster.partial",
            "copy.partial",
            "copy.db.partial",
            "copy.db",
            "merged.partial",
            "renewed.partial",
        ] {
            remove(&self.path(name));
        }
        self.remove_private_directory();
    }

    fn remove_private_directory(&self) {
        if let Some(directory) = self.destination.private_directory().filter(|found| temporary::is_own(found))
        {
            let _ = fs::remove_dir_all(directory);
        }
    }

    /// Finishes writing: removes incomplete files, and releases the lease so that the next writer need not
    /// wait for it to expire.
    pub fn release(&self) {
        self.remove_incomplete();
        self.destination.release();
    }

    /// Closes the file descriptor and removes the temporary directories of this backup, until
    /// [`Archive::resume`]. A backup of all databases calls this for each database that it is not working on,
    /// because there may be thousands.
    pub fn rest(&self) {
        self.remove_private_directory();
        self.destination.rest();
    }

    /// Prepares the backup for writing again after [`Archive::rest`].
    pub fn resume(&self) -> Result<()> {
        self.destination.resume()
    }

    /// Returns the name of the database.
    pub fn database(&self) -> &str {
        &self.destination.database
    }

    /// Returns the name under which the file `name` is stored, which differs if the backup is encrypted.
    pub fn stored_name(&self, name: &str) -> String {
        self.destination.stored(name)
    }

    /// Returns the path or the S3 URL of the backup.
    pub fn location(&self) -> &str {
        &self.destination.location
    }

    /// Returns the name under which the cluster remembers this backup.
    pub fn global_name(&self) -> String {
        self.destination.storage.global_name()
    }

    /// Returns the format version that the backup had when it was opened.
    pub fn version(&self) -> u32 {
        self.destination.version
    }

    /// Returns whether the backup is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.destination.key.is_some()
    }

    /// Returns whether the last cluster that a writer contacted had a history that contradicts this backup.
    pub fn has_diverged(&self) -> bool {
        self.destination.has(DIVERGED) || self.is_closed
    }

    /// Records for later writers that the cluster's history contradicts this backup, and why. `None` removes
    /// that record.
    pub fn set_diverged(&self, reason: Option<&str>) -> Result<()> {
        match reason {
            Some(reason) => self.destination.add_text(DIVERGED, reason),
            None => self.destination.remove(DIVERGED),
        }
    }

    /// Returns the id of the cluster that the data comes from, if the backup has recorded an id.
    pub fn cluster(&self) -> Result<Option<ClusterId>> {
        let cluster = self.destination.text(CLUSTER)?.map(|text| text.trim().parse()).transpose();
        let file = self.destination.shown(CLUSTER);
        cluster.map_err(|_| anyhow!("{file} is damaged: remove it, and the next backup writes it again"))
    }

    /// Records the id of the cluster. The caller must have verified that the backup has the history of that
    /// cluster.
    pub fn set_cluster(&self, cluster: ClusterId) -> Result<()> {
        self.destination.add_text(CLUSTER, &format!("{cluster}\n"))
    }

    /// Returns the local path at which the file `name` is written until it is complete.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.destination.path(name)
    }

    /// Returns the directory for unlinked temporary files that hold unencrypted pages. For an encrypted
    /// backup this is `TMPDIR`, so that no plaintext reaches the destination.
    pub fn spool_directory(&self) -> PathBuf {
        if self.destination.key.is_some() { std::env::temp_dir() } else { self.path("") }
    }

    /// Creates the uncompressed, unencrypted file into which a new base backup is downloaded, and in which
    /// SQLite checks it.
    pub fn begin_base_backup(&self) -> Result<PartialFile> {
        let private = self.destination.private_directory();
        if let Some(path) = &private {
            temporary::create_private(path).map_err(at(self.location()))?;
        }
        let partial = PartialFile::create(&private.unwrap_or_else(|| self.path("")).join("copy.db"))?;
        if self.is_encrypted() { partial.unlink() } else { Ok(partial) }
    }

    /// Returns whether the backup is in S3.
    pub fn is_in_bucket(&self) -> bool {
        self.destination.storage.is_remote()
    }

    /// Returns the files of the backup, together with the idle time that was recorded after them. Until
    /// [`Archive::forget_listing`], the result does not show what other processes have changed since the
    /// backup was opened.
    pub fn contents(&self) -> Result<BackupContents> {
        Ok(self.contents_of(self.destination.list()?))
    }

    fn contents_of(&self, entries: Vec<StorageEntry>) -> BackupContents {
        let mut contents = BackupContents::of(entries);
        contents.progress = self.note.filter(|note| note.extends(&contents));
        contents
    }

    /// Works like [`Archive::contents`], but may leave out change files that a restore of `target` does not
    /// need.
    pub fn contents_for(&self, target: RestoreTarget) -> Result<BackupContents> {
        let place = &self.destination;
        let listed = || Some(self.contents_of(place.with_plain_names(place.listing.incomplete()?).ok()?));
        // Whether a deleted database exists again can depend on any change file.
        if let Some(BackupContents { base_backups: copies, deletions, .. }) = listed()
            && deletions.is_empty()
            && copies.is_sorted_by_key(|copy| copy.time_ms)
            && let Some(nearest) = copies.iter().rposition(|copy| target.includes(copy.index(), copy.time_ms))
        {
            let first = nearest.checked_sub(1).map_or(0, |previous| copies[previous].index());
            // The time of the next base backup may be too late, so a target time can lie behind that one.
            let beyond = if matches!(target, RestoreTarget::Time(_)) { 2 } else { 1 };
            let last = copies.get(nearest + beyond).map_or(u64::MAX, |next| next.index());
            place.listing.load_change_files(&*place.storage, first..=last).map_err(at(self.location()))?;
            // The file that spans the base backup may start before `first`. So accept the excerpt only if it
            // reaches the target or gets past the base backup.
            if let Some(mut contents) = listed()
                && let Ok(plan) = contents.plan(target)
                && (target.is_at_or_before(plan.end) || last == u64::MAX && !plan.change_files.is_empty())
            {
                contents.is_excerpt = true;
                return Ok(contents);
            }
        }
        self.contents()
    }

    /// Makes each later call of [`Archive::contents`] list the storage, and frees the cached listing.
    pub fn forget_listing(&self) {
        self.destination.listing.forget();
    }

    /// Compresses `from` into a temporary file, which [`Archive::add_base_backup`] can store as the base
    /// backup at `point`, and reads the file back.
    pub fn prepare_base_backup(&self, from: &BaseBackupSource, point: Point) -> Result<PreparedBaseBackup> {
        let mut prepared =
            PreparedBaseBackup { path: self.path("copy.partial"), point, digest: RunningDigest::default() };
        let path = &prepared.path;
        remove(path);
        create(path).and_then(|to| self.compress(from, &to, point)).map_err(at(path.display()))?;
        prepared.digest = BackupDestination::read_back(path, |file| {
            let plaintext = self.destination.plaintext(&point.base_backup_name(), file)?;
            BaseBackupReader::new(plaintext, self.database()).check()
        })?;
        Ok(prepared)
    }

    /// Makes a prepared base backup a part of the backup. Returns the digest of the database.
    pub fn add_base_backup(&self, mut prepared: PreparedBaseBackup) -> Result<RunningDigest> {
        self.destination.publish(&prepared.path, &prepared.point.base_backup_name())?;
        Ok(std::mem::take(&mut prepared.digest))
    }

    /// Starts a change file for the transactions after the index `after`.
    pub fn begin_change_file(&self, after: u64) -> Result<ChangeFileWriter> {
        let path = self.path("changes.partial");
        ChangeFileWriter::create(path.clone(), after, self.destination.key).map_err(at(path.display()))
    }

    /// Completes and stores a change file, which must contain every transaction up to `end`. `digest` is the
    /// digest of the database at `end`.
    pub fn add_change_file(
        &self,
        writer: ChangeFileWriter,
        end: Point,
        digest: u64,
    ) -> Result<ChangeFileRange> {
        self.destination.renew(false)?;
        let change_file = self.store_change_file(writer, end, digest)?;
        if let Some(notes) = self.destination.notes() {
            notes.lock().remove(self.database());
        }
        Ok(change_file)
    }

    /// Works like [`Archive::add_change_file`] for a file that does not extend the history, and so leaves the
    /// recorded idle time valid.
    pub(super) fn store_change_file(
        &self,
        mut writer: ChangeFileWriter,
        end: Point,
        digest: u64,
    ) -> Result<ChangeFileRange> {
        let change_file = writer.until(end);
        let name = &change_file.name();
        writer
            .finish(digest, &self.destination.label(name), self.destination.backup_id())
            .map_err(at(writer.path.display()))?;
        let read_back =
            |file| ChangeFileReader::new(self.destination.plaintext(name, file)?, change_file).check();
        self.destination.add(&writer.path, name, read_back)?;
        Ok(change_file)
    }

    /// Puts `progress` into the S3 lease, whose next renewal stores it without an extra request. Returns
    /// false if that is not possible, as in a directory, which has no lease.
    pub fn note_progress(&self, progress: IdleProgress) -> bool {
        let Some(notes) = self.destination.notes() else { return false };
        let Ok(note) = self.destination.encode(SINGLE_NOTE, &progress.note()) else { return false };
        notes.lock().insert(self.database().into(), note);
        true
    }

    /// Records that the database had no tables up to `point`. A restore of all databases can then skip this
    /// database for an earlier target.
    pub fn add_creation(&self, point: Point) -> Result<()> {
        self.destination.add_text(CREATED, &format!("{}\n", point.in_name()))
    }

    /// Returns an explanation if the backup proves that the database did not exist at `target`, because it
    /// had been deleted or not yet created.
    ///
    /// A backup that merely starts after `target` proves nothing: older states may have been pruned, or never
    /// stored.
    pub fn absence(&self, contents: &BackupContents, target: RestoreTarget) -> Result<Option<String>> {
        if let Some(deletion) = contents.deletion_before(target) {
            self.destination.check_texts()?;
            return Ok(Some(format!("it was deleted by {deletion}")));
        }
        if contents.base_backup_for(target).is_some() {
            return Ok(None);
        }
        let created = self.destination.text(CREATED)?.and_then(|text| Point::parse(text.trim()));
        let is_credible = |point: &Point| {
            let created = DatedIndex { index: point.index(), time_ms: point.time_ms };
            matches!(target, RestoreTarget::Index(_))
                || !contents.may_be_postdated(DatedIndex::default(), created)
        };
        Ok(created
            .filter(|point| target.is_at_or_before(*point))
            .filter(is_credible)
            .map(|point| format!("it was created after {point}")))
    }

    /// Records that the database had been deleted by `point`.
    pub fn add_deletion(&self, point: Point) -> Result<()> {
        self.destination.add_text(&point.deletion_name(), "The database was deleted\n")
    }

    /// Records a span whose commit times are unknown. Must be called before the transactions of the span are
    /// stored, because a restore would otherwise trust their times after a crash.
    pub fn add_untimed(&self, span: Untimed) -> Result<()> {
        self.destination.add_text(&span.name(), &format!("The backup has {span}\n"))
    }

    /// Removes a change file that a longer change file or a base backup replaces.
    pub fn remove_change_file(&self, change_file: ChangeFileRange) -> Result<()> {
        self.destination.remove(&change_file.name())
    }

    /// Compresses the complete SQLite file `from` into `to`, in the format of the base backup at `point`.
    /// Also encrypts it if the backup has a key.
    fn compress(&self, from: &BaseBackupSource, to: &File, point: Point) -> io::Result<()> {
        let mut encoder =
            encoder(EncryptingSink::new(to.try_clone()?, self.destination.key)?, BlockMode::Independent);
        let mut progress = ProgressLine::if_slow(&format!("compressing {}", self.database()));
        let mut sync = BackgroundSync::default();
        let size = from.file.metadata()?.len();
        let mut buffer = vec![0; BLOCK_SIZE];
        for offset in (0..size).step_by(BLOCK_SIZE) {
            let block = &mut buffer[..(size - offset).min(BLOCK_SIZE as u64) as usize];
            from.file.read_exact_at(block, offset)?;
            if offset == 0
                && let Some(page) = block.first_chunk_mut()
            {
                *page = from.first_page;
            }
            encoder.write_all(block)?;
            sync.note_written(to, block.len() as u64)?;
            progress.update(offset, size);
        }
        sync.finish()?;
        let mut out = encoder.finish()?;
        out.flush()?;
        out.get_mut().finish(&self.destination.label(&point.base_backup_name()), self.destination.backup_id())
    }

    /// Opens or downloads the file `name`, without decrypting it.
    pub(super) fn open_stored(&self, name: &str) -> io::Result<File> {
        self.destination.storage.open(&self.destination.stored(name))
    }

    /// Classifies an error of [`Archive::open_stored`]. A refusal counts as damage only if it concerns this
    /// one file. If the storage refuses everything, neither other files nor a new base backup would help.
    pub(super) fn unopened(&self, name: &str, error: io::Error) -> Unreadable {
        let place = self.destination.shown(name);
        match error.kind() {
            ErrorKind::NotFound => Unreadable::Damaged(anyhow!("{place} is missing")),
            _ if is_refusal(&error) && self.is_storage_readable() => Unreadable::Damaged(at(&place)(error)),
            _ => Unreadable::Failed(at(&place)(error)),
        }
    }

    /// Returns whether the storage permits reading, by trying a small file.
    fn is_storage_readable(&self) -> bool {
        match self.open_stored(FORMAT).and_then(io::read_to_string) {
            Ok(_) => true,
            Err(error) => [ErrorKind::NotFound, ARCHIVED].contains(&error.kind()),
        }
    }

    /// Returns a reader for the content of the file `name`, given the result of [`Archive::open_stored`].
    pub(super) fn decrypt(&self, name: &str, opened: io::Result<File>) -> Result<Plaintext, Unreadable> {
        let file = opened.map_err(|error| self.unopened(name, error))?;
        let plaintext = self.destination.plaintext(name, file);
        plaintext.map_err(|error| Unreadable::Damaged(at(self.destination.shown(name))(error)))
    }

    /// Returns a function that reports an error as corruption of the file `name`.
    pub fn damaged(&self, name: &str) -> impl Fn(io::Error) -> Unreadable + use<> {
        let place = self.destination.shown(name);
        move |error| Unreadable::Damaged(anyhow!(error).context(format!("{place} is damaged")))
    }
}
