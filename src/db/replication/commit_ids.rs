//! Ids of the newest committed transactions, by which a leader tells a client whether its transaction was
//! committed. Every server has the list, because it may become the leader.

use super::command::Mark;
use crate::wire::outcome::Outcome;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Largest number of ids in the list, which then takes 8 MiB. At 16,000 transactions a second they reach back
/// for 16 seconds.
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
    /// Index and mark of each entry, oldest first.
    entries: VecDeque<(u64, Mark)>,
    /// Index after which the list has all entries with an id.
    complete_after: u64,
}

impl List {
    fn newest(&self, id: u64, after: u64) -> Option<&(u64, Mark)> {
        self.entries.iter().rev().take_while(|(index, _)| *index > after).find(|(_, mark)| mark.id == id)
    }
}

impl CommitIds {
    /// Adds the id of a committed entry, if it has one.
    pub fn add(&self, index: u64, mark: Option<Mark>) {
        let Some(mark) = mark else { return };
        let list = &mut *self.list.lock();
        if list.entries.len() == COMMIT_IDS_MAX {
            list.complete_after = list.entries.pop_front().map_or(index, |(index, _)| index);
        }
        list.entries.push_back((index, mark));
    }

    /// Empties the list, because a snapshot up to `index` has replaced the databases.
    pub fn restart(&self, index: u64) {
        *self.list.lock() = List { entries: VecDeque::new(), complete_after: index };
    }

    /// Searches the entries after the index `after`.
    pub fn find(&self, id: u64, after: u64) -> Found {
        let list = self.list.lock();
        match list.newest(id, after) {
            Some((index, _)) => Found::At(*index),
            None if list.complete_after <= after => Found::No,
            None => Found::Forgotten,
        }
    }

    /// Does the same for a SQL request, which may have several entries.
    pub fn search(&self, id: u64, after: u64) -> Outcome {
        let list = self.list.lock();
        match list.newest(id, after) {
            Some((_, mark)) => Outcome::Committed(mark.receipt),
            None if list.complete_after <= after => Outcome::NotCommitted,
            None => Outcome::Forgotten,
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
        ids.add(11, None);
        ids.add(12, mark(7));
        assert_eq!([9, 11, 12].map(|after| ids.find(7, after)), [Found::At(12), Found::At(12), Found::No]);
        assert_eq!([9, 10].map(|after| ids.find(8, after)), [Found::Forgotten, Found::No]);
        (0..COMMIT_IDS_MAX as u64).for_each(|n| ids.add(20 + n, mark(100 + n)));
        assert_eq!(ids.extent(), (COMMIT_IDS_MAX, 12));
        assert_eq!([11, 12].map(|after| ids.find(7, after)), [Found::Forgotten, Found::No]);
        assert_eq!(ids.find(100, 11), Found::At(20));
    }
}
