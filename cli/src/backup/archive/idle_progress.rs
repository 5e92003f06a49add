//! Lets a continuous backup of all databases record cheaply that its copies of idle databases are still
//! current.
//!
//! A continuous backup stores the transactions of each database in a series of files. Suppose that the last
//! file of a database ends at log index 40, and the cluster is now at index 900. To restore index 900, we
//! must know that the database has been idle since 40, and not that the backup has stopped. A restarted
//! backup needs the same knowledge: it can then continue from 900, whereas the cluster may have discarded the
//! log entries after 40. So the backup process records every few seconds up to which index each database is
//! unchanged. With thousands of databases, a file for each, or even one full list, would be too expensive to
//! write that often.
//!
//! The record therefore has two parts, each an [`IdleRecord`] in JSON:
//!
//! * The *table* (the file `.idle`) is large and rarely rewritten. For each database, it has the index at
//!   which the database's files end, and a checksum of the database's content at that index.
//! * The *note* (the file `.progress`) is small and rewritten every few seconds. It has a single index, and
//!   states that each database is unchanged from the end of its files up to that index.
//!
//! The note also lists *exceptions*, which override the table. A database is an exception if it was changed,
//! created or deleted after the table was written. A database whose backup lags behind the note's index is an
//! exception too, and the note gives the lower index up to which that database is known to be unchanged.
//!
//! For example, the table lists 1,000 databases, and says that the files of `shop` end at index 40. Then
//! `shop` commits a transaction at index 870, which the backup stores in a new file. The next note has the
//! index 900 and one exception: the files of `shop` now end at 870. So `shop` is unchanged from 870 to 900,
//! and each other database is unchanged from its index in the table to 900. When there are more than
//! [`NOTED_MAX`] exceptions, the backup stores a new table, and the note becomes short again.
//!
//! In a bucket, the note is not a file, but a part of the lease. A backup can be copied between a bucket and
//! a directory, so a reader looks in both places, and takes the note that reaches further.
//!
//! Losing either part loses no transaction. The backup of an idle database then merely appears to end with
//! its last file.

use std::collections::BTreeMap;
use std::time::SystemTime;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::contents::{ChangeFileRange, IdleProgress, Point};
use super::destination::BackupDestination;
use super::errors::at;
use super::naming::{DATABASES, IDLE};
use crate::backup::storage::{SET_NOTE, SET_NOTE_FILE};
use crate::backup::time::milliseconds;

/// The name to which the encrypted lease note of a single database is bound, in place of a file name.
pub(super) const SINGLE_NOTE: &str = "note";
/// Maximum number of exceptions in the note. With more, the table is rewritten.
const NOTED_MAX: usize = 128;

/// The index, term and time of a [`Point`], as stored in JSON.
type Numbers = [u64; 3];

/// The entry of one database in an [`IdleRecord`]: the index at which its files end, its digest, and the
/// point up to which it is unchanged. That point is `None` if it equals [`IdleRecord::end`].
type IdleEntry = (u64, u64, Option<Numbers>);

/// The JSON content of the table or of the note.
#[derive(Serialize, Deserialize, Default)]
struct IdleRecord {
    /// Version of the table, or 0 if there is no table. In a note, this identifies the table that the note
    /// refers to.
    table: u64,
    /// The point up to which the databases are unchanged, unless their entries name another point.
    end: Numbers,
    /// A point at which the file `databases` listed every database that had tables. A database that is added
    /// later had no tables at this point. Only the note has this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    listed: Option<Numbers>,
    /// The entries by database name. In the note, `None` cancels the table's entry for that database.
    databases: BTreeMap<String, Option<IdleEntry>>,
}

/// The idle time of all databases of a backup, as recorded outside their subdirectories.
#[derive(Default)]
pub struct SetProgress {
    table: IdleRecord,
    note: IdleRecord,
    /// Lease notes that each concern a single database, by database name. A backup of one database writes
    /// such a note. A stored backup of all databases can also have one for each database.
    single: BTreeMap<String, String>,
}

fn numbers(point: Point) -> Numbers {
    [point.index(), point.position.term, point.time_ms]
}

/// Reads the note from its file, in `place` or in the enclosing backup of all databases.
fn read_note_file(place: &BackupDestination) -> Option<String> {
    let name = if place.has(SET_NOTE_FILE) {
        SET_NOTE_FILE.into()
    } else if place.has(DATABASES) || place.is_in_set || place.was_leased {
        return None;
    } else {
        format!("../{SET_NOTE_FILE}")
    };
    place.decode(SET_NOTE_FILE, place.storage.open(&name).ok()?).ok()
}

impl SetProgress {
    /// Reads the record. `place` is the top directory of a backup of all databases, or the backup of one
    /// database, which may be a subdirectory of the former. Parts that cannot be read count as empty.
    pub(super) fn read(place: &BackupDestination) -> SetProgress {
        SetProgress::with_notes(place, place.storage.notes())
    }

    /// Works like [`SetProgress::read`] if the caller has already read the stored notes, and passes them in
    /// `single`.
    pub(super) fn with_notes(place: &BackupDestination, mut single: BTreeMap<String, String>) -> SetProgress {
        let parse = |text: String| serde_json::from_str(&text).ok();
        let decode = |name, note: String| place.decode(name, note.as_bytes()).ok();
        let leased = single.remove(SET_NOTE).and_then(|note| decode(SET_NOTE_FILE, note));
        let notes = [read_note_file(place), leased].into_iter().flatten().filter_map(parse);
        let note = notes.max_by_key(|note: &IdleRecord| note.end).unwrap_or_default();
        let single = single.into_iter().filter_map(|(name, note)| Some((name, decode(SINGLE_NOTE, note)?)));
        let name = format!("../{}", place.stored(IDLE));
        let of_set = || place.decode(IDLE, place.storage.open(&name).ok()?).ok();
        let read = || parse(place.text(IDLE).ok()?.or_else(of_set)?);
        let table = if note.table == 0 { None } else { read() };
        SetProgress { table: table.unwrap_or_default(), note, single: single.collect() }
    }

    /// Returns a point at which the file `databases` listed every database that had tables.
    pub(super) fn listed(&self) -> Option<Point> {
        self.note.listed.map(|[index, term, time_ms]| Point::new(index, term, time_ms))
    }

    /// Returns the names of the databases that have recorded progress, or `None` if no backup of all
    /// databases has left a note.
    pub(super) fn databases(&self) -> Option<impl Iterator<Item = &String> + Clone> {
        let names = self.table.databases.keys().chain(self.note.databases.keys());
        (self.note.end != [0; 3]).then(|| names.filter(|name| self.of(name).is_some()))
    }

    /// Returns how far `database` is known to be unchanged after its last file.
    pub fn of(&self, database: &str) -> Option<IdleProgress> {
        let SetProgress { table, note, single } = self;
        let (entry, common_end) = match note.databases.get(database) {
            Some(entry) => (*entry, note.end),
            None => {
                // The note applies only to the version of the table that it was written for. The versions can
                // differ after a crash between the two writes. Then use the table's own end.
                let end = if note.table == table.table { note.end } else { table.end };
                (table.databases.get(database).copied().flatten(), end)
            }
        };
        let from_entry = entry.map(|(after, digest, end)| {
            let [index, term, time_ms] = end.unwrap_or(common_end);
            IdleProgress {
                change_file: ChangeFileRange { after, end: Point::new(index, term, time_ms) },
                digest,
            }
        });
        let noted = single.get(database).and_then(|note| IdleProgress::parse(note));
        from_entry.into_iter().chain(noted).max_by_key(|progress| progress.change_file.end.order())
    }

    /// Replaces the record with the progress in `all`. A database takes no space in the note if it is
    /// unchanged up to `end` and matches its entry in the table.
    ///
    /// In S3 the note is not a file of its own. It is part of the lease object, which serves as a lock
    /// against a second backup process and must be rewritten regularly anyway. The next renewal of the lease
    /// stores the note.
    pub(super) fn store(
        &mut self,
        place: &BackupDestination,
        end: Point,
        listed: Option<Point>,
        all: &BTreeMap<&str, IdleProgress>,
    ) -> Result<()> {
        let entries = all.iter().map(|(name, IdleProgress { change_file, digest })| {
            let own_end = (change_file.end != end).then(|| numbers(change_file.end));
            (*name, Some((change_file.after, *digest, own_end)))
        });
        let old = &self.table.databases;
        let changed = entries.clone().filter(|(name, entry)| old.get(*name) != Some(entry));
        let gone = old.keys().map(String::as_str).filter(|name| !all.contains_key(name));
        let owned = |(name, entry): (&str, Option<IdleEntry>)| (name.to_owned(), entry);
        let mut databases: BTreeMap<_, _> = changed.chain(gone.map(|name| (name, None))).map(owned).collect();
        let text = |record: &IdleRecord| serde_json::to_string(record);
        if databases.len() > NOTED_MAX {
            let version = milliseconds(SystemTime::now()).max(self.table.table.saturating_add(1));
            let all = entries.map(owned).collect();
            let table = IdleRecord { table: version, end: numbers(end), listed: None, databases: all };
            place.add_text(IDLE, &text(&table)?)?;
            self.table = table;
            databases.clear();
        }
        let listed = listed.map(numbers);
        self.note = IdleRecord { table: self.table.table, end: numbers(end), listed, databases };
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

    #[test]
    fn a_short_note_moves_all_idle_databases_on_but_only_those_of_its_own_table() {
        let directory = tempfile::tempdir().unwrap();
        let place = BackupDestination::at(directory.path().to_str().unwrap(), 0, None).unwrap();
        let place = place.write(DATABASES, &|_| (), |_| Ok(())).unwrap();
        place.add_text(DATABASES, "[]").unwrap();
        let names: Vec<String> = (0..2 * NOTED_MAX).map(|number| number.to_string()).collect();
        let point = |index| Point::new(index, 1, index);
        let idle = |after, end| IdleProgress {
            change_file: ChangeFileRange { after, end: point(end) },
            digest: after,
        };
        let all = |after, end| BTreeMap::from_iter(names.iter().map(|name| (&**name, idle(after, end))));
        let ends =
            || ["0", "1", "2"].map(|name| Some(SetProgress::read(&place).of(name)?.change_file.end.index()));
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
