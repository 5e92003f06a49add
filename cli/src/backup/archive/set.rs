//! Manages the layout of a continuous backup of all databases of a cluster, which is called a *backup set*.
//!
//! A backup set is a directory or S3 prefix with one subdirectory for each database. Each subdirectory is an
//! ordinary backup of one database, and can be restored on its own. A database name can contain any
//! character, such as `/`, so the name of the subdirectory is percent-encoded: the database `eu/shop` is in
//! `eu%2Fshop`.
//!
//! Readers learn which databases the set contains from the file `databases`, a list of their names. The
//! process that writes the backup ([`DatabaseSet`]) adds a name to the list before it creates the
//! subdirectory, and removes a name only after it has removed the subdirectory. So even after a crash, the
//! list covers every database that has data. If the list is lost, it is rebuilt from the subdirectories.
//!
//! A path or S3 URL that the user gives to a command can name either a backup set or the backup of one
//! database. [`archives`] accepts both, and returns the backups of all databases that it finds. [`open_one`]
//! accepts only the backup of one database.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, Result, bail};
use dqlite::tooling::clusters::ClusterId;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use ring::digest::{SHA256, digest};

use super::contents::{BackupContents, IdleProgress, Point, RestoreTarget};
use super::destination::{BackupDestination, WriteOptions};
use super::errors::at;
use super::files::Archive;
use super::idle_progress::SetProgress;
use super::naming::{AGE, DATABASE, DATABASES, DIVERGED, FORMAT, OWN_FILES, RETENTION};
use crate::backup::encryption::{BackupId, EncryptionKey};
use crate::backup::storage::PART_SIZE;
use crate::backup::time::milliseconds;
use crate::output::print_warning;

/// Characters of a database name that are percent-encoded in the name of its subdirectory.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
/// Maximum length of a file name in bytes, in most file systems and in MinIO.
const NAME_MAX: usize = 255;

/// Returns the name of the subdirectory for `database`. The escapes ensure that the result neither leads out
/// of the backup set, as `..` would, nor collides with one of the set's own files.
fn folder(database: &str, is_encrypted: bool) -> String {
    let mut name = utf8_percent_encode(database, ESCAPED).to_string();
    if let Some(start) = name.strip_suffix(AGE).filter(|_| is_encrypted) {
        name = format!("{start}%2E{}", &AGE[1..]);
    }
    let is_taken = OWN_FILES.contains(&name.strip_suffix(".partial").unwrap_or(&name));
    match name.as_bytes().first() {
        None => "%".into(),
        Some(first) if is_taken || *first == b'.' => format!("%{first:02X}{}", &name[1..]),
        Some(_) => name,
    }
}

/// If the directory name `folder` is too long, returns a shorter name: its start, a tilde and a hash. Other
/// directory names cannot collide with the result, because their tildes are escaped.
fn shortened(folder: &str) -> Option<String> {
    let hash = || hex::encode(&digest(&SHA256, folder.as_bytes()).as_ref()[..16]);
    (folder.len() > NAME_MAX).then(|| format!("{}~{}", &folder[..128], hash()))
}

/// Returns the database name that [`folder`] has encoded.
fn database_of(folder: &str) -> String {
    percent_decode_str(folder).decode_utf8_lossy().into_owned()
}

fn read_list(place: &BackupDestination) -> Result<Option<BTreeSet<String>>> {
    let parse = |text: String| serde_json::from_str(&text);
    let names = place.text(DATABASES)?.map(parse).transpose();
    names.with_context(|| format!("{} is damaged", place.shown(DATABASES)))
}

/// Returns the names of the databases in a backup set, or `None` if `place` is not a set. `list` is the
/// content of the file `databases`. An outdated list is completed with the databases in `progress`. If the
/// list is lost, the subdirectories are searched too.
fn names(
    place: &BackupDestination,
    list: Option<BTreeSet<String>>,
    progress: &SetProgress,
) -> Result<Option<BTreeSet<String>>> {
    let noted = progress.databases().into_iter().flatten().cloned();
    if let Some(mut names) = list {
        let is_there = |name: &String| DatabaseSubdirectory::of(place, name).read(progress).is_ok();
        let unlisted: Vec<_> = noted.filter(|name| !names.contains(name)).filter(is_there).collect();
        names.extend(unlisted);
        return Ok(Some(names));
    }
    let mut names = BTreeSet::new();
    let guessed =
        noted.clone().map(|name| folder(&name, place.key.is_some())).filter(|name| name.len() <= NAME_MAX);
    for name in BTreeSet::from_iter(guessed.chain(place.storage.folders().map_err(at(&place.location))?)) {
        let found = place.folder(&name).read()?;
        let database = found.text(DATABASE)?.unwrap_or_else(|| database_of(&name));
        if found.has_states
            && DatabaseSubdirectory::of(place, &database).into_place().location == found.location
        {
            names.insert(database);
        }
    }
    if names.is_empty() {
        return Ok(None);
    }
    print_warning(&format!(
        "{} is lost, so the names of the databases are taken from the backup's folders",
        place.shown(DATABASES)
    ));
    names.extend(noted);
    Ok(Some(names))
}

/// Opens `location` for reading. For a subdirectory of a backup set, the last component of `location` may be
/// the database name without escapes.
fn open(location: &str, key: Option<&'static EncryptionKey>) -> Result<BackupDestination> {
    let mut place = BackupDestination::at(location, PART_SIZE, key)?.read()?;
    let (set, name) = location.trim_end_matches('/').rsplit_once('/').unwrap_or((".", location));
    let escaped = folder(name, key.is_some());
    if place.is_empty() && escaped != name {
        let escaped = format!("{set}/{}", shortened(&escaped).unwrap_or(escaped));
        let found = BackupDestination::at(&escaped, PART_SIZE, key).and_then(BackupDestination::read)?;
        place = if found.is_empty() { place } else { found };
    }
    place.database = database_of(place.location.trim_end_matches('/').rsplit('/').next().unwrap_or(name));
    Ok(place)
}

/// If `place` is a backup set, returns the names of its databases and their recorded idle time. `place` must
/// be open for reading.
fn read_set(place: &BackupDestination) -> Result<Option<(BTreeSet<String>, SetProgress)>> {
    let list = read_list(place)?;
    if list.is_none() && (place.has_states || place.has(DATABASE)) {
        return Ok(None);
    }
    let progress = SetProgress::read(place);
    Ok(names(place, list, &progress)?.map(|names| (names, progress)))
}

/// Opens the backup of one database for reading. Fails with advice if `location` is a whole backup set.
pub fn open_one(location: &str, key: Option<&'static EncryptionKey>) -> Result<Archive> {
    let place = open(location, key)?;
    if !place.has(DATABASE) && (place.has(DATABASES) || read_set(&place)?.is_some()) {
        let folder = place.below("DATABASE");
        bail!(
            "{location} has a backup of all databases. Name the folder of one database, as in {folder}, \
             or use `restore --all`"
        );
    }
    Archive::read(place, None)
}

/// A function that opens the backup of one database for reading. It lets callers open the many databases of a
/// set only when needed, and on any thread.
pub type Opener = Box<dyn Fn() -> Result<Arc<Archive>> + Send + Sync>;

/// Returns the name of each database that is backed up at `location`, with a function that opens its backup.
/// `location` can be a backup set or the backup of one database.
///
/// With `is_strict`, all encrypted metadata files of a set must be intact, including those that a restore
/// does not need.
pub fn archives(
    location: &str,
    key: Option<&'static EncryptionKey>,
    is_strict: bool,
) -> Result<Vec<(String, Opener)>> {
    let place = open(location, key)?;
    let Some((names, progress)) = read_set(&place)? else {
        let archive = Arc::new(Archive::read(place, None)?);
        return Ok(vec![(archive.database().into(), Box::new(move || Ok(Arc::clone(&archive))))]);
    };
    if is_strict {
        place.check_texts()?;
    }
    let progress = Arc::new(progress);
    let place = Arc::new(place);
    let opener = |name: String| -> Opener {
        let place = Arc::clone(&place);
        let progress = Arc::clone(&progress);
        Box::new(move || DatabaseSubdirectory::of(&place, &name).read(&progress).map(Arc::new))
    };
    Ok(names.into_iter().map(|name| (name.clone(), opener(name))).collect())
}

/// The subdirectory of one database in a backup set. It is not open yet, and can be sent to the thread that
/// opens it.
pub struct DatabaseSubdirectory {
    place: BackupDestination,
    /// If the directory name had to be shortened, the subdirectory with the full name. A stored backup in a
    /// bucket can have its files there.
    long: Option<BackupDestination>,
}

impl DatabaseSubdirectory {
    fn of(set: &BackupDestination, database: &str) -> DatabaseSubdirectory {
        let at = |name: &str| {
            let mut place = set.folder(name);
            place.database = database.into();
            place
        };
        let name = folder(database, set.key.is_some());
        match shortened(&name) {
            Some(short) => DatabaseSubdirectory { place: at(&short), long: Some(at(&name)) },
            None => DatabaseSubdirectory { place: at(&name), long: None },
        }
    }

    /// Returns the subdirectory to use. The long name is used only if that subdirectory has files and the
    /// shortened one has none.
    fn into_place(self) -> BackupDestination {
        let is_used = |place: &BackupDestination| place.list().is_ok_and(|entries| !entries.is_empty());
        self.long.filter(|long| is_used(long) && !is_used(&self.place)).unwrap_or(self.place)
    }

    fn read(self, progress: &SetProgress) -> Result<Archive> {
        let database = self.place.database.clone();
        let archive = Archive::read(self.into_place().read()?, Some(progress))?;
        if archive.database() != database {
            bail!("{} has the backup of {:?}", archive.location(), archive.database());
        }
        Ok(archive)
    }

    /// Opens the database's backup for writing, or starts a new backup. `waiting` gets a message if opening
    /// must wait for another writer.
    pub fn write(self, waiting: &dyn Fn(&str)) -> Result<Archive> {
        let database = self.place.database.clone();
        Archive::write_to(self.into_place(), &database, waiting)
    }

    /// Returns the path or the S3 URL of the subdirectory.
    pub fn location(&self) -> &str {
        &self.place.location
    }

    /// Checks the backup of an idle database from a directory listing alone, without reading a file. Returns
    /// the listing, and the time of the last base backup or of the last check that none was needed. Both
    /// rewrite the file [`FORMAT`].
    ///
    /// Returns `None` if the backup must be opened: if its files do not lead up to `progress`, if a metadata
    /// file is missing, if the backup has diverged from the cluster, if the database was deleted, if the
    /// newest state has a time in the future, or if the subdirectory has a retention period of its own.
    pub fn check_listing(&self, progress: IdleProgress) -> Option<(BackupContents, u64)> {
        let entries = self.place.list().ok()?;
        let has = |name| entries.iter().any(|entry| entry.name == name);
        let is_in_order = has(DATABASE) && has(FORMAT) && !has(DIVERGED) && !has(RETENTION);
        let format = entries.iter().find(|entry| entry.name == FORMAT)?;
        // A time in the future comes from a wrong clock, and must not postpone a base backup.
        let checked_ms =
            if format.modified_ms <= milliseconds(SystemTime::now()) { format.modified_ms } else { 0 };
        let contents = BackupContents::of(entries);
        let newest = contents.newest()?.index();
        let copy = contents.plan(RestoreTarget::Index(newest)).ok()?.base_backup;
        let is_reached = progress.continues(&contents) && newest <= progress.change_file.end.index();
        let is_postdated = |point: Point| point.index() >= copy.index() && contents.is_future(point.time_ms);
        if contents.points().any(is_postdated) {
            return None;
        }
        (is_in_order && is_reached && contents.deletion().is_none())
            .then_some((contents, copy.time_ms.max(checked_ms)))
    }
}

/// A backup set that is open for writing. It holds the lock of the top directory.
pub struct DatabaseSet {
    pub(super) place: BackupDestination,
    names: BTreeSet<String>,
    progress: SetProgress,
}

impl DatabaseSet {
    /// Opens the backup set at `location` as its only writer, or starts a new set there.
    pub fn write(location: &str, access: WriteOptions) -> Result<DatabaseSet> {
        let place = BackupDestination::at(location, access.part_size, access.key)?;
        let place = place.write(DATABASES, access.waiting, |place| read_list(place).map(drop))?;
        let list = read_list(&place)?;
        let progress = SetProgress::read(&place);
        // Do not adopt the subdirectories of a new destination. In a bucket, they may be unrelated backups.
        let is_new = list.is_none() && progress.databases().is_none() && place.version == 1;
        let names = if is_new { None } else { names(&place, list.clone(), &progress)? };
        let mut set = DatabaseSet { place, names: names.unwrap_or_default(), progress };
        if list.as_ref() != Some(&set.names) || set.place.lacks_backup_id() {
            // If an older list exists, ignore a failure to update it. The disk may be full, and the backup
            // must start in order to prune.
            set.change_list(&[], &[]).or_else(|problem| list.map(drop).ok_or(problem))?;
        }
        Ok(set)
    }

    /// Rewrites the long-lived metadata files of the set if `is_due` is set. Otherwise rewrites only those
    /// that have disappeared from a directory. Once the cluster `is_recognised`, also stores a changed
    /// retention period.
    pub fn renew(&self, is_due: bool, is_recognised: bool) -> Result<()> {
        if is_due {
            self.place.upgrade()?;
        }
        if is_recognised { self.place.renew(is_due) } else { self.place.renew_texts(is_due) }
    }

    /// Returns the name under which the cluster remembers this backup.
    pub fn global_name(&self) -> String {
        self.place.storage.global_name()
    }

    /// Returns whether `database` is in the list of databases.
    pub fn has(&self, database: &str) -> bool {
        self.names.contains(database)
    }

    /// Returns the list of databases.
    pub fn names(&self) -> &BTreeSet<String> {
        &self.names
    }

    /// Returns how far `database` is recorded to be unchanged after its last file.
    pub fn progress_of(&self, database: &str) -> Option<IdleProgress> {
        self.progress.of(database)
    }

    /// Returns a point at which the list contained every database that had tables.
    pub fn listed(&self) -> Option<Point> {
        self.progress.listed()
    }

    /// Records the idle time of all databases. `end` is the point that most of them have reached, and
    /// `listed` is the new value for [`DatabaseSet::listed`].
    pub fn store_progress(
        &mut self,
        end: Point,
        listed: Option<Point>,
        all: &BTreeMap<&str, IdleProgress>,
    ) -> Result<()> {
        self.progress.store(&self.place, end, listed, all)
    }

    /// Returns the cluster id from the first subdirectory that has a readable one.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.names.iter().find_map(|name| {
            let mut place = self.folder(name).into_place();
            place.read_identity().ok()?;
            let archive = Archive::read(place, Some(&self.progress)).ok()?;
            archive.cluster().ok()?.filter(|_| archive.database() == name)
        })
    }

    /// Returns the subdirectory for `database`, which should be in the list.
    pub fn folder(&self, database: &str) -> DatabaseSubdirectory {
        DatabaseSubdirectory::of(&self.place, database)
    }

    /// Updates and stores the list of databases. The caller must add a database before creating its
    /// subdirectory, and remove a database only after removing its subdirectory.
    pub fn change_list(&mut self, added: &[String], removed: &[String]) -> Result<()> {
        let mut names = self.names.clone();
        names.extend(added.iter().cloned());
        for name in removed {
            names.remove(name);
        }
        let list = serde_json::to_string(&names)?;
        self.place.add_kind(DATABASES, &format!("{list}\n"), || self.find_backup_id())?;
        self.names = names;
        Ok(())
    }

    /// Returns the backup id from the first subdirectory that has one.
    fn find_backup_id(&self) -> Result<Option<BackupId>> {
        let folders = self.place.storage.folders().map_err(at(&self.place.location))?;
        let mut names = self.names.iter().cloned().chain(folders.iter().map(|name| database_of(name)));
        Ok(names.find_map(|name| self.folder(&name).into_place().read().ok()?.find_backup_id().ok()?))
    }

    /// Fails if another writer has taken over the backup set.
    pub fn check_writer(&self) -> Result<()> {
        self.place.check_writer()
    }

    /// Releases the lease, so that the next writer need not wait for it to expire.
    pub fn release(&self) {
        self.place.release();
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_database_has_a_folder_of_its_own_inside_the_place() {
        let names = ["app.db", "a/b", "a%2Fb", "..", "", "format", "writer.partial", "ü"];
        let folders = ["app.db", "a%2Fb", "a%252Fb", "%2E.", "%", "%66ormat", "%77riter.partial", "%C3%BC"];
        assert_eq!(names.map(|name| super::folder(name, false)), folders);
        let of_list = [false, true].map(|is_encrypted| super::folder("databases.age", is_encrypted));
        assert_eq!(of_list, ["databases.age", "databases%2Eage"]);
    }
}
