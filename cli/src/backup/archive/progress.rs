//! Progress of the idle databases of a set: until when nothing was committed after their last files.
//!
//! One short note stands for all of them. It is in the lease of a bucket, or in the file `.progress`. It
//! names only the databases that differ from the table in the file `.idle`, which is rewritten when those are
//! many. Both are a [`Record`] in JSON. Without them the backup of an idle database merely ends earlier.

use std::collections::BTreeMap;
use std::time::SystemTime;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::contents::{Piece, Point, Progress};
use super::naming::IDLE;
use super::place::{Place, at};
use crate::backup::storage::{SET_NOTE, SET_NOTE_FILE};
use crate::backup::time::milliseconds;

/// Name by which the note of a single database is sealed.
pub(super) const SINGLE_NOTE: &str = "note";
/// Number of databases in the note above which the table is rewritten.
const NOTED_MAX: usize = 128;

/// Index, term and time of a point.
type Numbers = [u64; 3];

/// Index at which the files of a database end, its digest, and its own end if that is not the common one.
type Mark = (u64, u64, Option<Numbers>);

#[derive(Serialize, Deserialize, Default)]
struct Record {
    /// Version of the table, or 0 if there is none.
    table: u64,
    /// Common end.
    end: Numbers,
    /// Point at which the list had every database with tables. Only a note has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    listed: Option<Numbers>,
    /// Marks by the names of databases. `None` withdraws that of the table.
    databases: BTreeMap<String, Option<Mark>>,
}

/// Progress that a writer has stored without files in the folders.
#[derive(Default)]
pub struct SetProgress {
    table: Record,
    note: Record,
    /// Notes about single databases, as a backup of one and 0.1.1 write them.
    single: BTreeMap<String, String>,
}

fn numbers(point: Point) -> Numbers {
    [point.index(), point.position.term, point.time_ms]
}

impl SetProgress {
    /// Reads it for a set, or for one of its folders.
    pub(super) fn read(place: &Place) -> SetProgress {
        SetProgress::with_notes(place, place.storage.notes())
    }

    /// Does the same with notes that were read already.
    pub(super) fn with_notes(place: &Place, mut single: BTreeMap<String, String>) -> SetProgress {
        let parse = |text: String| serde_json::from_str(&text).ok();
        let decode = |name, note: String| place.decode(name, note.as_bytes()).ok();
        let note = single.remove(SET_NOTE).and_then(|note| decode(SET_NOTE_FILE, note));
        let note: Record = note.and_then(parse).unwrap_or_default();
        let single = single.into_iter().filter_map(|(name, note)| Some((name, decode(SINGLE_NOTE, note)?)));
        let name = format!("../{}", place.stored(IDLE));
        let of_set = || place.decode(IDLE, place.storage.open(&name).ok()?).ok();
        let read = || parse(place.text(IDLE).ok()?.or_else(of_set)?);
        let table = if note.table == 0 { None } else { read() };
        SetProgress { table: table.unwrap_or_default(), note, single: single.collect() }
    }

    /// Returns a point at which the list had every database with tables.
    pub(super) fn listed(&self) -> Option<Point> {
        self.note.listed.map(|[index, term, time_ms]| Point::new(index, term, time_ms))
    }

    /// Returns the databases that have progress, or `None` if there is no note of a set.
    pub(super) fn databases(&self) -> Option<impl Iterator<Item = &String> + Clone> {
        let names = self.table.databases.keys().chain(self.note.databases.keys());
        (self.note.end != [0; 3]).then(|| names.filter(|name| self.of(name).is_some()))
    }

    /// Returns the progress of a database.
    pub fn of(&self, database: &str) -> Option<Progress> {
        let SetProgress { table, note, single } = self;
        let (mark, common_end) = match note.databases.get(database) {
            Some(mark) => (*mark, note.end),
            None => {
                // The note says nothing about the databases of another table than its own.
                let end = if note.table == table.table { note.end } else { table.end };
                (table.databases.get(database).copied().flatten(), end)
            }
        };
        let marked = mark.map(|(after, digest, end)| {
            let [index, term, time_ms] = end.unwrap_or(common_end);
            Progress { piece: Piece { after, end: Point::new(index, term, time_ms) }, digest }
        });
        let noted = single.get(database).and_then(|note| Progress::parse(note));
        marked.into_iter().chain(noted).max_by_key(|progress| progress.piece.end.order())
    }

    /// Replaces all progress. Those databases cost nothing that have stayed idle until `end`.
    pub(super) fn store(
        &mut self,
        place: &Place,
        end: Point,
        listed: Option<Point>,
        all: &BTreeMap<&str, Progress>,
    ) -> Result<()> {
        let marks = all.iter().map(|(name, Progress { piece, digest })| {
            (*name, Some((piece.after, *digest, (piece.end != end).then(|| numbers(piece.end)))))
        });
        let old = &self.table.databases;
        let changed = marks.clone().filter(|(name, mark)| old.get(*name) != Some(mark));
        let gone = old.keys().map(String::as_str).filter(|name| !all.contains_key(name));
        let owned = |(name, mark): (&str, Option<Mark>)| (name.to_owned(), mark);
        let mut databases: BTreeMap<_, _> = changed.chain(gone.map(|name| (name, None))).map(owned).collect();
        let text = |record: &Record| serde_json::to_string(record);
        if databases.len() > NOTED_MAX {
            let version = milliseconds(SystemTime::now()).max(self.table.table.saturating_add(1));
            let all = marks.map(owned).collect();
            let table = Record { table: version, end: numbers(end), listed: None, databases: all };
            place.add_text(IDLE, &text(&table)?)?;
            self.table = table;
            databases.clear();
        }
        let listed = listed.map(numbers);
        self.note = Record { table: self.table.table, end: numbers(end), listed, databases };
        let note = text(&self.note)?;
        let Some(notes) = place.notes() else { return place.add_text(SET_NOTE_FILE, &note) };
        let note = place.encode(SET_NOTE_FILE, &note).map_err(at(&place.location))?;
        notes.lock().insert(SET_NOTE.into(), note);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::backup::archive::naming::DATABASES;

    #[test]
    fn a_short_note_moves_all_idle_databases_on_but_only_those_of_its_own_table() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::at(directory.path().to_str().unwrap(), 0, None).unwrap();
        let place = place.write(DATABASES, &|_| (), |_| Ok(())).unwrap();
        place.add_text(DATABASES, "[]").unwrap();
        let names: Vec<String> = (0..2 * NOTED_MAX).map(|number| number.to_string()).collect();
        let point = |index| Point::new(index, 1, index);
        let idle = |after, end| Progress { piece: Piece { after, end: point(end) }, digest: after };
        let all = |after, end| BTreeMap::from_iter(names.iter().map(|name| (&**name, idle(after, end))));
        let ends = || ["0", "1", "2"].map(|name| Some(SetProgress::read(&place).of(name)?.piece.end.index()));
        let mut progress = SetProgress::default();
        progress.store(&place, point(10), None, &all(5, 10)).unwrap();
        let first_table = fs::read(place.path(IDLE)).unwrap();
        let mut later = all(5, 20);
        later.remove("0");
        later.insert("1", idle(5, 15));
        progress.store(&place, point(20), None, &later).unwrap();
        assert_eq!(ends(), [None, Some(15), Some(20)]);
        assert_eq!(fs::read(place.path(IDLE)).unwrap(), first_table);
        assert!(fs::read(place.path(SET_NOTE_FILE)).unwrap().len() < 100);
        progress.store(&place, point(30), None, &all(25, 30)).unwrap();
        assert_eq!(ends(), [Some(30); 3]);
        fs::write(place.path(IDLE), first_table).unwrap();
        assert_eq!(ends(), [Some(10); 3]);
    }
}
