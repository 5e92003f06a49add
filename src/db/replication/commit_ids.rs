//! Ids of the newest committed transactions, by which a leader tells a client whether its transaction was
//! committed. Every server has the list, because it may become the leader.

use super::command::Mark;
use crate::wire::outcome::Outcome;
use parking_lot::Mutex;
use std::collections::VecDeque;
use twox_hash::XxHash3_64;

/// Largest number of ids in the list, which then takes 10 MiB. At 16,000 transactions a second they reach
/// back for 16 seconds.
const COMMIT_IDS_MAX: usize = 262_144;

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
}

impl CommitIds {
    /// Adds the id of a committed entry, if it has one.
    pub fn add(&self, index: u64, database: &[u8], mark: Option<Mark>) {
        let Some(mark) = mark else { return };
        let list = &mut *self.list.lock();
        if list.entries.len() == COMMIT_IDS_MAX {
            list.complete_after = list.entries.pop_front().map_or(index, |oldest| oldest.index);
        }
        list.entries.push_back(Entry { index, mark, database: name_digest(database) });
    }

    /// Empties the list, because a snapshot up to `index` has replaced the databases.
    pub fn restart(&self, index: u64) {
        *self.list.lock() = List { entries: VecDeque::new(), complete_after: index };
    }

    /// Searches the entries after the index `after`.
    pub fn find(&self, id: u64, after: u64) -> Found {
        let list = self.list.lock();
        match list.newest(id, after) {
            Some(entry) => Found::At(entry.index),
            None if list.complete_after <= after => Found::No,
            None => Found::Forgotten,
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
        assert_eq!(ids.find(7, 0), Found::No);
        ids.restart(10);
        ids.add(11, b"db", None);
        ids.add(12, b"db", mark(7));
        assert_eq!([9, 11, 12].map(|after| ids.find(7, after)), [Found::At(12), Found::At(12), Found::No]);
        assert_eq!([9, 10].map(|after| ids.find(8, after)), [Found::Forgotten, Found::No]);
        (0..COMMIT_IDS_MAX as u64).for_each(|n| ids.add(20 + n, b"db", mark(100 + n)));
        assert_eq!(ids.extent(), (COMMIT_IDS_MAX, 12));
        assert_eq!([11, 12].map(|after| ids.find(7, after)), [Found::Forgotten, Found::No]);
        assert_eq!(ids.find(100, 11), Found::At(20));
    }
}
