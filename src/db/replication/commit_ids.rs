//! Ids of the newest committed transactions, by which a leader tells a client whether its transaction was
//! committed. Every server has the list, because it may become the leader.
//!
//! Each database also keeps the last few ids that have left the list. So the commits of other databases do
//! not take the outcome away from a client that was cut off for long.

use super::command::Mark;
use crate::wire::outcome::Outcome;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use twox_hash::XxHash3_64;

/// Largest number of ids in the list, which then takes 10 MiB. At 16,000 transactions a second they reach
/// back for 16 seconds.
const COMMIT_IDS_MAX: usize = 262_144;
/// Largest number of older ids of one database.
const OLDER_IDS_MAX: usize = 64;
/// Largest number of databases with older ids, which then take 5 MiB. One more makes all forget them.
const OLDER_DATABASES_MAX: usize = 2048;

/// Result of a search for an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// The entry with this index has the id.
    At(u64),
    /// None of the searched entries has it.
    No,
    /// The list does not have it, and does not have all entries that were to be searched.
    Forgotten,
}

impl Found {
    /// Returns the index of the entry that has the id.
    pub fn index(self) -> Option<u64> {
        if let Found::At(index) = self { Some(index) } else { None }
    }
}

/// Ids of the newest log entries that have one. Only the Raft thread changes the list.
#[derive(Debug, Default)]
pub struct CommitIds {
    list: Mutex<List>,
}

#[derive(Debug, Default)]
struct List {
    /// Entries with an id, oldest first.
    entries: VecDeque<Entry>,
    /// Index after which the list has all entries with an id.
    complete_after: u64,
    /// Newest entries that have left the list, by their databases, oldest first.
    older: HashMap<u64, VecDeque<Entry>>,
    /// Index after which every entry that has left the list was added to `older`.
    older_after: u64,
}

#[derive(Debug)]
struct Entry {
    index: u64,
    mark: Mark,
    /// See [`name_digest`].
    database: u64,
}

/// Returns the number that stands for the name of a database in the list.
pub fn name_digest(name: &[u8]) -> u64 {
    XxHash3_64::oneshot(name)
}

impl List {
    fn newest(&self, id: u64, after: u64) -> Option<&Entry> {
        self.entries.iter().rev().take_while(|entry| entry.index > after).find(|entry| entry.mark.id == id)
    }

    /// Moves the oldest entry to those of its database.
    fn make_room(&mut self) {
        let Some(oldest) = self.entries.pop_front() else { return };
        if self.older.len() == OLDER_DATABASES_MAX && !self.older.contains_key(&oldest.database) {
            self.older.clear();
            self.older_after = self.complete_after;
        }
        self.complete_after = oldest.index;
        let older = self.older.entry(oldest.database).or_default();
        if older.len() == OLDER_IDS_MAX {
            older.pop_front();
        }
        older.push_back(oldest);
    }

    fn find_older(&self, database: &[u8], id: u64, after: u64) -> Found {
        let none = VecDeque::new();
        let older = self.older.get(&name_digest(database)).unwrap_or(&none);
        let complete_after = if older.len() == OLDER_IDS_MAX { older[0].index } else { self.older_after };
        match older.iter().find(|entry| entry.index > after && entry.mark.id == id) {
            Some(entry) => Found::At(entry.index),
            None if complete_after <= after => Found::No,
            None => Found::Forgotten,
        }
    }
}

impl CommitIds {
    /// Adds the id of a committed entry, if it has one.
    pub fn add(&self, index: u64, database: &[u8], mark: Option<Mark>) {
        let Some(mark) = mark else { return };
        let list = &mut *self.list.lock();
        if list.entries.len() == COMMIT_IDS_MAX {
            list.make_room();
        }
        list.entries.push_back(Entry { index, mark, database: name_digest(database) });
    }

    /// Empties the list, because a snapshot up to `index` has replaced the databases.
    pub fn restart(&self, index: u64) {
        *self.list.lock() = List { complete_after: index, older_after: index, ..List::default() };
    }

    /// Searches the entries after the index `after` for a commit to this database.
    pub fn find(&self, database: &[u8], id: u64, after: u64) -> Found {
        let list = self.list.lock();
        match list.newest(id, after) {
            Some(entry) => Found::At(entry.index),
            None if list.complete_after <= after => Found::No,
            None => list.find_older(database, id, after),
        }
    }

    /// Does the same for a SQL request, which may have several entries. Also returns the [`name_digest`] of
    /// its database if it is committed.
    pub fn search(&self, id: u64, after: u64) -> (Outcome, Option<u64>) {
        let list = self.list.lock();
        match list.newest(id, after) {
            Some(entry) => (Outcome::Committed(entry.mark.receipt), Some(entry.database)),
            None if list.complete_after <= after => (Outcome::NotCommitted, None),
            None => (Outcome::Forgotten, None),
        }
    }

    /// Returns the number of ids, and the index after which the list is complete.
    pub fn extent(&self) -> (usize, u64) {
        let list = self.list.lock();
        (list.entries.len(), list.complete_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::outcome::Receipt;

    #[test]
    fn the_answer_is_no_only_where_the_list_is_complete() {
        let ids = CommitIds::default();
        let mark = |id| Some(Mark { id, receipt: Receipt::NONE });
        assert_eq!(ids.find(b"db", 7, 0), Found::No);
        ids.restart(10);
        ids.add(11, b"db", None);
        ids.add(12, b"db", mark(7));
        assert_eq!(
            [9, 11, 12].map(|after| ids.find(b"db", 7, after)),
            [Found::At(12), Found::At(12), Found::No]
        );
        assert_eq!([9, 10].map(|after| ids.find(b"db", 8, after)), [Found::Forgotten, Found::No]);
    }

    #[test]
    fn a_database_keeps_its_last_ids_however_much_another_one_commits() {
        let ids = CommitIds::default();
        let add = |id, name: &[u8]| ids.add(id, name, Some(Mark { id, receipt: Receipt::NONE }));
        let most = COMMIT_IDS_MAX as u64;
        ids.restart(10);
        add(12, b"db");
        (20..=most + 1000).for_each(|id| add(id, b"busy"));
        assert_eq!(ids.extent(), (COMMIT_IDS_MAX, 1000));
        assert_eq!(ids.find(b"db", 12, 11), Found::At(12));
        assert_eq!([9, 10].map(|after| ids.find(b"db", 8, after)), [Found::Forgotten, Found::No]);
        assert_eq!([936, 937].map(|id| ids.find(b"busy", id, 935)), [Found::Forgotten, Found::At(937)]);
        assert_eq!(ids.find(b"busy", 8, 937), Found::No);

        (2 * most..3 * most + OLDER_DATABASES_MAX as u64).for_each(|id| add(id, &id.to_le_bytes()));
        assert_eq!(ids.find(b"db", 12, 11), Found::Forgotten);
    }
}
