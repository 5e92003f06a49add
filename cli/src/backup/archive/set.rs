//! Continuous backup of all databases of a cluster: a list of their names, and a folder for each.

use std::collections::BTreeSet;

use dqlite::tooling::census::ClusterId;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::files::Archive;
use super::place::{Access, DATABASES, OWN_FILES, Place};
use crate::backup::storage::Notes;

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

/// Backup of a database at a location, or the reason why it cannot be opened.
type Opened = (String, Result<Archive, String>);

/// Opens the backups at a location to read them: the only one, or that of each database.
pub fn archives(location: &str) -> Result<Vec<Opened>, String> {
    let place = Place::open(location)?;
    let Some(names) = names(&place)? else {
        let archive = Archive::read(place)?;
        return Ok(vec![(archive.database.clone(), Ok(archive))]);
    };
    let open = |name: String| {
        let archive = Archive::open(&place.shown(&folder(&name)));
        (name, archive)
    };
    Ok(names.into_iter().map(open).collect())
}

/// Place of a backup of all databases, which is open for writing.
pub struct DatabaseSet {
    place: Place,
    names: BTreeSet<String>,
}

impl DatabaseSet {
    /// Opens the backup to continue it, or begins a new one.
    pub fn write(location: &str, access: Access) -> Result<DatabaseSet, String> {
        let place = Place::write(location, DATABASES, access, |_| Ok(()))?;
        if !place.has(DATABASES) {
            place.add_text(DATABASES, "[]\n")?;
        }
        Ok(DatabaseSet { names: names(&place)?.unwrap_or_default(), place })
    }

    /// Whether the list has a database.
    pub fn has(&self, database: &str) -> bool {
        self.names.contains(database)
    }

    /// Returns the list.
    pub fn names(&self) -> &BTreeSet<String> {
        &self.names
    }

    /// Returns the notes of the lease, which the folders share, if the storage has leases.
    pub fn notes(&self) -> Option<&Notes> {
        self.place.notes()
    }

    /// Returns the id of the cluster, as the first backup has it that can tell.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.names
            .iter()
            .find_map(|name| Archive::open(&self.place.shown(&folder(name))).ok()?.cluster().ok()?)
    }

    /// Adds a database to the list unless it is there. Returns the location of its backup.
    pub fn add(&mut self, database: &str) -> Result<String, String> {
        if self.names.insert(database.into())
            && let Err(problem) = self.store_names()
        {
            self.names.remove(database);
            return Err(problem);
        }
        Ok(self.place.shown(&folder(database)))
    }

    /// Removes a database from the list, after its folder.
    pub fn remove(&mut self, database: &str) -> Result<(), String> {
        self.names.remove(database);
        self.store_names()
    }

    fn store_names(&self) -> Result<(), String> {
        let list = serde_json::to_string(&self.names).map_err(|error| error.to_string())?;
        self.place.add_text(DATABASES, &format!("{list}\n"))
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
