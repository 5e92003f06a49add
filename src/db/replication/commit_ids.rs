//! Remembers the ids of recently committed transactions, so that a leader can tell a client whether its
//! transaction was committed.
//!
//! A client that loses its connection during a commit does not know the outcome. Its log entry carries an id
//! for that case, and the client asks the current leader about the id. Any server may be the leader by then,
//! so every server records the id of each entry that it applies.
//!
//! The list is in memory and has a limited size, so a missing id does not always mean "not committed". The
//! client therefore also names a log index that it saw before it sent the commit; its entry can only come
//! after that index. If the list still has all ids after that index, a missing id means that the transaction
//! was not committed. Otherwise the result is "forgotten".
//!
//! One busy database could push the ids of all other databases out of the list within seconds. So each
//! database also keeps its last [`OLDER_IDS_MAX`] ids that have left the main list. [`CommitIds::find`]
//! searches those too, so a client of a quiet database gets its answer even after a long outage.

use super::command::CommitTag;
use crate::codec::{Reader, Truncated};
use crate::wire::outcome::{OutcomeResponse, Receipt};
use bytes::BufMut;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use twox_hash::XxHash3_64;

/// The largest number of ids in the main list, which then takes 10 MiB. At 16,000 transactions a second, the
/// list reaches back 16 seconds.
const COMMIT_IDS_MAX: usize = 262_144;
/// The number of ids of the main list that a clean stop saves for the next start.
const SAVED_IDS_MAX: usize = 16_384;
/// The number of ids that each database keeps after they have left the main list.
const OLDER_IDS_MAX: usize = 64;
/// The largest number of databases that keep such older ids, which then take 5 MiB. If one more database
/// needs to, the older ids of all databases are dropped.
const OLDER_DATABASES_MAX: usize = 2048;

/// The result of a search for an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdLookup {
    /// The log entry with this index has the id.
    At(u64),
    /// No applied entry after the given index has the id.
    No,
    /// The id was not found, but the list does not reach back to the given index. The outcome is unknown.
    Forgotten,
}

impl IdLookup {
    /// Returns the index of the entry that has the id, if one was found.
    pub fn index(self) -> Option<u64> {
        if let IdLookup::At(index) = self { Some(index) } else { None }
    }
}

/// The ids of the most recently applied log entries that have an id. Only the Raft thread changes the list.
#[derive(Debug, Default)]
pub struct CommitIds {
    list: Mutex<CommitIdList>,
}

#[derive(Debug, Default)]
struct CommitIdList {
    /// The main list, oldest first.
    entries: VecDeque<CommitIdEntry>,
    /// The main list contains all entries with an id after this log index.
    complete_after: u64,
    /// For each database, by [`name_digest`], its newest entries that have left the main list, oldest first.
    older: HashMap<u64, VecDeque<CommitIdEntry>>,
    /// Every entry after this log index that has left the main list was added to `older`.
    older_after: u64,
}

#[derive(Debug)]
struct CommitIdEntry {
    index: u64,
    mark: CommitTag,
    /// The [`name_digest`] of the entry's database.
    database: u64,
}

/// Returns the hash that represents a database's name in the list.
pub fn name_digest(name: &[u8]) -> u64 {
    XxHash3_64::oneshot(name)
}

impl CommitIdList {
    fn newest(&self, id: u64, after: u64) -> Option<&CommitIdEntry> {
        self.entries.iter().rev().take_while(|entry| entry.index > after).find(|entry| entry.mark.id == id)
    }

    /// Moves the oldest entry of the main list to the older entries of its database.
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

    fn find_older(&self, database: &[u8], id: u64, after: u64) -> IdLookup {
        let none = VecDeque::new();
        let older = self.older.get(&name_digest(database)).unwrap_or(&none);
        let complete_after = if older.len() == OLDER_IDS_MAX { older[0].index } else { self.older_after };
        match older.iter().find(|entry| entry.index > after && entry.mark.id == id) {
            Some(entry) => IdLookup::At(entry.index),
            None if complete_after <= after => IdLookup::No,
            None => IdLookup::Forgotten,
        }
    }
}

impl CommitIds {
    /// Records the id of the committed entry at `index`, if the entry has an id.
    pub fn add(&self, index: u64, database: &[u8], mark: Option<CommitTag>) {
        let Some(mark) = mark else { return };
        let list = &mut *self.list.lock();
        if list.entries.len() == COMMIT_IDS_MAX {
            list.make_room();
        }
        list.entries.push_back(CommitIdEntry { index, mark, database: name_digest(database) });
    }

    /// Empties the list, because a snapshot up to `index` has replaced the databases. Snapshots contain no
    /// ids.
    pub fn restart(&self, index: u64) {
        *self.list.lock() =
            CommitIdList { complete_after: index, older_after: index, ..CommitIdList::default() };
    }

    /// Shortens the main list to [`SAVED_IDS_MAX`] ids, and encodes all remaining ids.
    pub fn save(&self, out: &mut Vec<u8>) {
        let list = &mut *self.list.lock();
        while list.entries.len() > SAVED_IDS_MAX {
            list.make_room();
        }
        out.put_u64_le(list.complete_after);
        out.put_u64_le(list.older_after);
        for entry in list.older.values().flatten().chain(&list.entries) {
            for number in [entry.index, entry.database, entry.mark.id] {
                out.put_u64_le(number);
            }
            out.put_slice(&entry.mark.receipt.to_bytes());
        }
    }

    /// Replaces the list by the result of [`CommitIds::save`], which must be the rest of `saved`.
    pub fn restore(&self, saved: &mut Reader) -> Result<(), Truncated> {
        let mut list = CommitIdList {
            complete_after: saved.u64()?,
            older_after: saved.u64()?,
            ..CommitIdList::default()
        };
        while saved.remaining() > 0 {
            let index = saved.u64()?;
            let database = saved.u64()?;
            let id = saved.u64()?;
            let mut receipt = [0; Receipt::SIZE];
            receipt.copy_from_slice(&saved.take(Receipt::SIZE)?);
            let mark = CommitTag { id, receipt: Receipt::from_bytes(&receipt) };
            let is_recent = index > list.complete_after;
            let entries = if is_recent { &mut list.entries } else { list.older.entry(database).or_default() };
            entries.push_back(CommitIdEntry { index, mark, database });
        }
        *self.list.lock() = list;
        Ok(())
    }

    /// Searches the entries after the index `after` for a page client's commit with this id. Also searches
    /// the older ids of `database`.
    pub fn find(&self, database: &[u8], id: u64, after: u64) -> IdLookup {
        let list = self.list.lock();
        match list.newest(id, after) {
            Some(entry) => IdLookup::At(entry.index),
            None if list.complete_after <= after => IdLookup::No,
            None => list.find_older(database, id, after),
        }
    }

    /// Searches the main list for a request with this id after the index `after`. A SQL request may have
    /// several entries, and the result has the receipt of the newest entry. If the request is committed, also
    /// returns the [`name_digest`] of its database.
    pub fn search(&self, id: u64, after: u64) -> (OutcomeResponse, Option<u64>) {
        let list = self.list.lock();
        match list.newest(id, after) {
            Some(entry) => (OutcomeResponse::Committed(entry.mark.receipt), Some(entry.database)),
            None if list.complete_after <= after => (OutcomeResponse::NotCommitted, None),
            None => (OutcomeResponse::Forgotten, None),
        }
    }

    /// Returns the number of ids in the main list, and the log index after which that list is complete.
    pub fn extent(&self) -> (usize, u64) {
        let list = self.list.lock();
        (list.entries.len(), list.complete_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_ids_give_the_same_answers_or_admit_that_they_are_forgotten() {
        let ids = CommitIds::default();
        let add = |id, name: &[u8]| ids.add(id, name, Some(CommitTag { id, receipt: Receipt::NONE }));
        ids.restart(10);
        add(12, b"db");
        for id in 20..=SAVED_IDS_MAX as u64 + 1000 {
            add(id, b"busy");
        }
        let mut saved = Vec::new();
        ids.save(&mut saved);
        let ids = CommitIds::default();
        ids.restore(&mut Reader::new(saved.into())).unwrap();
        assert_eq!([12, 8].map(|id| ids.find(b"db", id, 10)), [IdLookup::At(12), IdLookup::No]);
        assert_eq!(ids.find(b"db", 8, 9), IdLookup::Forgotten);
        assert_eq!([20, 2000].map(|id| ids.find(b"busy", id, 19)), [IdLookup::Forgotten, IdLookup::At(2000)]);
        assert_eq!(ids.search(2000, 19).0, OutcomeResponse::Committed(Receipt::NONE));
    }

    #[test]
    fn the_answer_is_no_only_where_the_list_is_complete() {
        let ids = CommitIds::default();
        let mark = |id| Some(CommitTag { id, receipt: Receipt::NONE });
        assert_eq!(ids.find(b"db", 7, 0), IdLookup::No);
        ids.restart(10);
        ids.add(11, b"db", None);
        ids.add(12, b"db", mark(7));
        assert_eq!(
            [9, 11, 12].map(|after| ids.find(b"db", 7, after)),
            [IdLookup::At(12), IdLookup::At(12), IdLookup::No]
        );
        assert_eq!([9, 10].map(|after| ids.find(b"db", 8, after)), [IdLookup::Forgotten, IdLookup::No]);
    }

    #[test]
    fn a_database_keeps_its_last_ids_however_much_another_one_commits() {
        let ids = CommitIds::default();
        let add = |id, name: &[u8]| ids.add(id, name, Some(CommitTag { id, receipt: Receipt::NONE }));
        let most = COMMIT_IDS_MAX as u64;
        ids.restart(10);
        add(12, b"db");
        (20..=most + 1000).for_each(|id| add(id, b"busy"));
        assert_eq!(ids.extent(), (COMMIT_IDS_MAX, 1000));
        assert_eq!(ids.find(b"db", 12, 11), IdLookup::At(12));
        assert_eq!([9, 10].map(|after| ids.find(b"db", 8, after)), [IdLookup::Forgotten, IdLookup::No]);
        assert_eq!([936, 937].map(|id| ids.find(b"busy", id, 935)), [IdLookup::Forgotten, IdLookup::At(937)]);
        assert_eq!(ids.find(b"busy", 8, 937), IdLookup::No);

        (2 * most..3 * most + OLDER_DATABASES_MAX as u64).for_each(|id| add(id, &id.to_le_bytes()));
        assert_eq!(ids.find(b"db", 12, 11), IdLookup::Forgotten);
    }
}
