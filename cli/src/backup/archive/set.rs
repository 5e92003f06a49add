//! Continuous backup of all databases of a cluster: a list of their names, and a folder for each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dqlite::tooling::census::ClusterId;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::contents::{Point, Progress};
use super::files::Archive;
use super::place::{Access, DATABASES, OWN_FILES, Place};
use super::progress::SetProgress;

/// Characters of a database's name that are escaped in that of its folder.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// Returns the name of the folder of a database. No name leads out of the place, or to one of its own files.
fn folder(database: &str) -> String {
    let name = utf8_percent_encode(database, ESCAPED).to_string();
    let is_taken = OWN_FILES.contains(&name.strip_suffix(".partial").unwrap_or(&name));
    match name.as_bytes().first() {
        None => "%".into(),
        Some(first) if is_taken || *first == b'.' => format!("%{first:02X}{}", &name[1..]),
        Some(_) => name,
    }
}

fn names(place: &Place) -> Result<Option<BTreeSet<String>>, String> {
    let parse = |text: String| serde_json::from_str(&text);
    let names = place.text(DATABASES)?.map(parse).transpose();
    names.map_err(|error| format!("{} is damaged: {error}", place.shown(DATABASES)))
}

/// Function that opens the backup of a database to read it.
pub type Opener = Box<dyn FnOnce() -> Result<Archive, String> + Send>;

/// Returns the backups at a location by the names of their databases: the only one, or that of each.
pub fn archives(location: &str) -> Result<Vec<(String, Opener)>, String> {
    let place = Place::open(location)?;
    let Some(names) = names(&place)? else {
        let archive = Archive::read(place, None)?;
        return Ok(vec![(archive.database.clone(), Box::new(|| Ok(archive)))]);
    };
    let progress = Arc::new(SetProgress::read(&place));
    let place = Arc::new(place);
    let opener = |name: String| -> Opener {
        let place = Arc::clone(&place);
        let progress = Arc::clone(&progress);
        Box::new(move || open_folder(&place, &name, &progress))
    };
    Ok(names.into_iter().map(|name| (name.clone(), opener(name))).collect())
}

fn open_folder(set: &Place, database: &str, progress: &SetProgress) -> Result<Archive, String> {
    Archive::read(set.folder(&folder(database)).read()?, Some(progress))
}

/// Folder of a database, which any thread can open.
pub struct Folder {
    place: Place,
    database: String,
}

impl Folder {
    /// Opens the backup to continue it, or begins a new one.
    pub fn write(self, waiting: &dyn Fn(&str)) -> Result<Archive, String> {
        Archive::write_to(self.place, &self.database, waiting)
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
    pub fn write(location: &str, access: Access) -> Result<DatabaseSet, String> {
        let place = Place::at(location, access.part_size)?.write(DATABASES, access.waiting, |_| Ok(()))?;
        if !place.has(DATABASES) {
            place.add_text(DATABASES, "[]\n")?;
        }
        Ok(DatabaseSet {
            names: names(&place)?.unwrap_or_default(),
            progress: SetProgress::read(&place),
            place,
        })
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

    /// Stores the progress of all databases, most of which have reached `end`.
    pub fn store_progress(&mut self, end: Point, all: &BTreeMap<&str, Progress>) -> Result<(), String> {
        self.progress.store(&self.place, end, all)
    }

    /// Returns the id of the cluster, as the first backup has it that can tell.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.names
            .iter()
            .find_map(|name| open_folder(&self.place, name, &self.progress).ok()?.cluster().ok()?)
    }

    /// Returns the folder of a database of the list.
    pub fn folder(&self, database: &str) -> Folder {
        Folder { place: self.place.folder(&folder(database)), database: database.into() }
    }

    /// Changes the list. A database is added before its folder, and removed after it.
    pub fn change_list(&mut self, added: &[String], removed: &[String]) -> Result<(), String> {
        let mut names = self.names.clone();
        names.extend(added.iter().cloned());
        for name in removed {
            names.remove(name);
        }
        let list = serde_json::to_string(&names).map_err(|error| error.to_string())?;
        self.place.add_text(DATABASES, &format!("{list}\n"))?;
        self.names = names;
        Ok(())
    }

    /// Fails if another writer has taken over.
    pub fn check_writer(&self) -> Result<(), String> {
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
        assert_eq!(names.map(super::folder), folders);
    }
}
