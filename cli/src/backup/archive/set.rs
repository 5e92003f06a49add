//! Continuous backup of all databases of a cluster: a list of their names, and a folder for each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use dqlite::tooling::census::ClusterId;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use ring::digest::{SHA256, digest};

use super::contents::{Contents, Point, Progress, Target};
use super::files::Archive;
use super::naming::{AGE, DATABASE, DATABASES, DIVERGED, FORMAT, OWN_FILES};
use super::place::{Access, Place, at};
use super::progress::SetProgress;
use super::rebase::has_stash;
use crate::backup::encryption::{Key, Mark};
use crate::backup::storage::PART_SIZE;
use crate::output::print_warning;

/// Characters of a database's name that are escaped in that of its folder.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
/// Longest name of a file in bytes, in most file systems and in MinIO.
const NAME_MAX: usize = 255;

/// Returns the name of the folder of a database. No name leads out of the place, or to one of its own files.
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

/// Returns the beginning and a hash of the name of a folder that is too long. No other folder has a tilde.
fn shortened(folder: &str) -> Option<String> {
    let hash = || hex::encode(&digest(&SHA256, folder.as_bytes()).as_ref()[..16]);
    (folder.len() > NAME_MAX).then(|| format!("{}~{}", &folder[..128], hash()))
}

/// Reverses [`folder`].
fn database_of(folder: &str) -> String {
    percent_decode_str(folder).decode_utf8_lossy().into_owned()
}

fn read_list(place: &Place) -> Result<Option<BTreeSet<String>>> {
    let parse = |text: String| serde_json::from_str(&text);
    let names = place.text(DATABASES)?.map(parse).transpose();
    names.with_context(|| format!("{} is damaged", place.shown(DATABASES)))
}

/// Returns the databases of a set, or `None` if the place is none. An outdated list is completed from the
/// progress, and a lost one also from the folders.
fn names(
    place: &Place,
    list: Option<BTreeSet<String>>,
    progress: &SetProgress,
) -> Result<Option<BTreeSet<String>>> {
    let noted = progress.databases().into_iter().flatten().cloned();
    if let Some(mut names) = list {
        let is_there = |name: &String| Folder::of(place, name).read(progress).is_ok();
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
        if found.has_states && Folder::of(place, &database).into_place().location == found.location {
            names.insert(database);
        }
    }
    if names.is_empty() {
        return Ok(None);
    }
    print_warning(&format!("{} is lost, so the folders take its place", place.shown(DATABASES)));
    names.extend(noted);
    Ok(Some(names))
}

/// Opens a place to read it. A folder of a set may also be named by its database, without escapes.
fn open(location: &str, key: Option<&'static Key>) -> Result<Place> {
    let mut place = Place::at(location, PART_SIZE, key)?.read()?;
    let (set, name) = location.trim_end_matches('/').rsplit_once('/').unwrap_or((".", location));
    let escaped = folder(name, key.is_some());
    if place.is_empty() && escaped != name {
        let escaped = format!("{set}/{}", shortened(&escaped).unwrap_or(escaped));
        let found = Place::at(&escaped, PART_SIZE, key).and_then(Place::read)?;
        place = if found.is_empty() { place } else { found };
    }
    place.database = database_of(place.location.trim_end_matches('/').rsplit('/').next().unwrap_or(name));
    Ok(place)
}

/// Returns the databases and their progress if a place that is open for reading is a set.
fn read_set(place: &Place) -> Result<Option<(BTreeSet<String>, SetProgress)>> {
    let list = read_list(place)?;
    if list.is_none() && (place.has_states || place.has(DATABASE)) {
        return Ok(None);
    }
    let progress = SetProgress::read(place);
    Ok(names(place, list, &progress)?.map(|names| (names, progress)))
}

/// Opens the backup of one database to read it.
pub fn open_one(location: &str, key: Option<&'static Key>) -> Result<Archive> {
    let place = open(location, key)?;
    if !place.has(DATABASE) && (place.has(DATABASES) || read_set(&place)?.is_some()) {
        let folder = place.below("DATABASE");
        bail!(
            "{location} has a backup of all databases. Name the folder of one, as in {folder}, or use \
             `restore --all`"
        );
    }
    Archive::read(place, None)
}

/// Function that opens the backup of a database to read it.
pub type Opener = Box<dyn Fn() -> Result<Arc<Archive>> + Send + Sync>;

/// Returns the backups at a location by the names of their databases: the only one, or that of each. With
/// `is_strict`, also those files of a set must be intact without which it can be restored.
pub fn archives(location: &str, key: Option<&'static Key>, is_strict: bool) -> Result<Vec<(String, Opener)>> {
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
        Box::new(move || Folder::of(&place, &name).read(&progress).map(Arc::new))
    };
    Ok(names.into_iter().map(|name| (name.clone(), opener(name))).collect())
}

/// Folder of a database, which any thread can open.
pub struct Folder {
    place: Place,
    /// Folder with the whole name, if that is too long for most storages. 0.1.2 has used it in buckets.
    long: Option<Place>,
}

impl Folder {
    fn of(set: &Place, database: &str) -> Folder {
        let at = |name: &str| {
            let mut place = set.folder(name);
            place.database = database.into();
            place
        };
        let name = folder(database, set.key.is_some());
        match shortened(&name) {
            Some(short) => Folder { place: at(&short), long: Some(at(&name)) },
            None => Folder { place: at(&name), long: None },
        }
    }

    fn into_place(self) -> Place {
        let is_used = |place: &Place| place.list().is_ok_and(|entries| !entries.is_empty());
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

    /// Opens the backup to continue it, or begins a new one.
    pub fn write(self, waiting: &dyn Fn(&str)) -> Result<Archive> {
        let database = self.place.database.clone();
        Archive::write_to(self.into_place(), &database, waiting)
    }

    /// Returns the directory or the URL.
    pub fn location(&self) -> &str {
        &self.place.location
    }

    /// Lists the files of an idle database, and reads none. Returns them with the copy of the newest state,
    /// if they lead up to `progress` and need no attention.
    pub fn glance(&self, progress: Progress) -> Option<(Contents, Point)> {
        let entries = self.place.list().ok()?;
        let has = |name| entries.iter().any(|entry| entry.name == name);
        let is_in_order = has(DATABASE) && has(FORMAT) && !has(DIVERGED);
        let contents = Contents::of(entries);
        let newest = contents.newest()?.index();
        let copy = contents.plan(Target::Index(newest)).ok()?.copy;
        let is_reached = progress.continues(&contents) && newest <= progress.piece.end.index();
        let is_busy = contents.deletion().is_some() || has_stash(self.location(), &contents);
        (is_in_order && is_reached && !is_busy).then_some((contents, copy))
    }
}

/// Place of a backup of all databases, which is open for writing.
pub struct DatabaseSet {
    place: Place,
    names: BTreeSet<String>,
    progress: SetProgress,
}

impl DatabaseSet {
    /// Opens the backup to continue it, or begins a new one.
    pub fn write(location: &str, access: Access) -> Result<DatabaseSet> {
        let place = Place::at(location, access.part_size, access.key)?;
        let place = place.write(DATABASES, access.waiting, |place| read_list(place).map(drop))?;
        let list = read_list(&place)?;
        let progress = SetProgress::read(&place);
        // The folders in a new place of a bucket may be those of other backups.
        let is_new = list.is_none() && progress.databases().is_none() && place.version == 1;
        let names = if is_new { None } else { names(&place, list.clone(), &progress)? };
        let mut set = DatabaseSet { place, names: names.unwrap_or_default(), progress };
        if list.as_ref() != Some(&set.names) || set.place.lacks_mark() {
            // A backup with a list can be pruned on a full disk.
            set.change_list(&[], &[]).or_else(|problem| list.map(drop).ok_or(problem))?;
        }
        Ok(set)
    }

    /// Writes the small files of the set again: all if they are due, or else those that are seen to be lost.
    pub fn renew(&self, is_due: bool) -> Result<()> {
        if is_due {
            self.place.upgrade()?;
        }
        self.place.renew(is_due)
    }

    /// Whether the list has a database.
    pub fn has(&self, database: &str) -> bool {
        self.names.contains(database)
    }

    /// Returns the list.
    pub fn names(&self) -> &BTreeSet<String> {
        &self.names
    }

    /// Returns the progress that is stored for a database.
    pub fn progress_of(&self, database: &str) -> Option<Progress> {
        self.progress.of(database)
    }

    /// Returns a point at which the list had every database with tables.
    pub fn listed(&self) -> Option<Point> {
        self.progress.listed()
    }

    /// Stores the progress of all databases, most of which have reached `end`, and [`DatabaseSet::listed`].
    pub fn store_progress(
        &mut self,
        end: Point,
        listed: Option<Point>,
        all: &BTreeMap<&str, Progress>,
    ) -> Result<()> {
        self.progress.store(&self.place, end, listed, all)
    }

    /// Returns the id of the cluster, as the first backup has it that can tell.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.names.iter().find_map(|name| self.folder(name).read(&self.progress).ok()?.cluster().ok()?)
    }

    /// Returns the folder of a database of the list.
    pub fn folder(&self, database: &str) -> Folder {
        Folder::of(&self.place, database)
    }

    /// Changes the list. A database is added before its folder, and removed after it.
    pub fn change_list(&mut self, added: &[String], removed: &[String]) -> Result<()> {
        let mut names = self.names.clone();
        names.extend(added.iter().cloned());
        for name in removed {
            names.remove(name);
        }
        let list = serde_json::to_string(&names)?;
        self.place.add_kind(DATABASES, &format!("{list}\n"), || self.find_mark())?;
        self.names = names;
        Ok(())
    }

    /// Returns the mark of the first folder that has one.
    fn find_mark(&self) -> Result<Option<Mark>> {
        let folders = self.place.storage.folders().map_err(at(&self.place.location))?;
        let mut names = self.names.iter().cloned().chain(folders.iter().map(|name| database_of(name)));
        Ok(names.find_map(|name| self.folder(&name).into_place().read().ok()?.find_mark().ok()?))
    }

    /// Fails if another writer has taken over.
    pub fn check_writer(&self) -> Result<()> {
        self.place.check_writer()
    }

    /// Lets the next writer begin without a wait.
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
