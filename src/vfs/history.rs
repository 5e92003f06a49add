//! Histories of the databases that have page clients: for each transaction the digest before it, the numbers
//! of its pages, and by reference the pages that it has replaced or cut off. They answer which pages have
//! changed since a version, and what a page was at a version.
//!
//! A history has no gaps, and ends with the committed state of its database. All histories of a node share
//! one limit, at which the largest one loses its oldest transaction. So a database keeps its equal share,
//! however much is written to others. Their lock is taken after that of a database.
//!
//! Followers record the databases that have page clients on the leader, so that transactions can go on
//! reading after a change of the leader.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

use crate::config::PAGE_SIZE;
use crate::memory_budget::MemoryBudget;

use super::pages::PageNumber;
use super::scratch::Page;

/// Largest size of all histories of a node, in bytes.
const HISTORY_SIZE_MAX: usize = 64 << 20;
/// Largest share that they take of the budget for requests, rows and transactions: a quarter.
const BUDGET_DIVISOR: u64 = 4;
/// Number of calls of [`Histories::expire`] for which a history outlives its last client, so that a client
/// whose connection breaks can continue its transaction.
const IDLE_CHECKS_MAX: u32 = 5;
/// Number of such calls for which a history outlives the last transaction at which the leader had page
/// clients. A follower does not learn when they leave.
const FOLLOWED_CHECKS_MAX: u32 = 300;

/// Transaction in a history.
#[derive(Debug)]
pub(super) struct PastTransaction {
    /// Index of its log entry.
    pub(super) index: u64,
    /// Digest of the database before it.
    pub(super) digest: u64,
    /// Size of the database before it, in pages.
    pub(super) size: u32,
    /// Pages that it has written or cut off, in ascending order. They begin with those of `replaced`.
    pub(super) numbers: Vec<PageNumber>,
    /// Earlier images of those pages that existed before.
    pub(super) replaced: Vec<Page>,
}

impl PastTransaction {
    fn memory(&self) -> usize {
        size_of::<PastTransaction>() + size_of_val(&self.numbers[..]) + self.replaced.len() * PAGE_SIZE
    }
}

/// History of one database.
#[derive(Debug, Default)]
struct History {
    transactions: VecDeque<PastTransaction>,
    /// Size of the transactions in bytes.
    memory: usize,
    clients: usize,
    /// Number of calls of [`Histories::expire`] for which the history stays without a client.
    checks_left: u32,
}

#[derive(Debug, Default)]
struct Recorded {
    /// Histories by the serial numbers of their databases.
    databases: HashMap<u64, History>,
    /// Size and database of each history that has transactions.
    by_size: BTreeSet<(usize, u64)>,
    /// Size of all transactions in bytes.
    memory: usize,
}

impl Recorded {
    /// Changes a history if it exists, and keeps the sizes up to date.
    fn change<T>(&mut self, database: u64, change: impl FnOnce(&mut History) -> T) -> Option<T> {
        let history = self.databases.get_mut(&database)?;
        self.by_size.remove(&(history.memory, database));
        self.memory -= history.memory;
        let result = change(history);
        self.memory += history.memory;
        if history.memory > 0 {
            self.by_size.insert((history.memory, database));
        }
        Some(result)
    }

    fn take_transactions(&mut self, database: u64) -> VecDeque<PastTransaction> {
        let take = |history: &mut History| {
            history.memory = 0;
            std::mem::take(&mut history.transactions)
        };
        self.change(database, take).unwrap_or_default()
    }

    /// Takes the oldest transaction of the largest history.
    fn make_room(&mut self) -> Option<PastTransaction> {
        let (_, largest) = *self.by_size.last()?;
        self.change(largest, |history| {
            let transaction = history.transactions.pop_front()?;
            history.memory -= transaction.memory();
            Some(transaction)
        })?
    }
}

/// Histories of all databases of a node.
#[derive(Debug, Default)]
pub struct Histories {
    recorded: RwLock<Recorded>,
    /// Whether any database has a history. Otherwise transactions take no lock.
    is_used: AtomicBool,
}

/// Page client of a database, whose history is recorded while this object exists.
#[derive(Debug)]
pub struct HistoryClient {
    histories: Arc<Histories>,
    database: u64,
}

impl Drop for HistoryClient {
    fn drop(&mut self) {
        if let Some(history) = self.histories.recorded.write().databases.get_mut(&self.database) {
            history.clients -= 1;
            history.checks_left = history.checks_left.max(IDLE_CHECKS_MAX);
        }
    }
}

/// Returns the largest size of all histories of a node with this budget, in bytes.
pub(super) fn size_limit(budget: &MemoryBudget) -> usize {
    (budget.limit() / BUDGET_DIVISOR).min(HISTORY_SIZE_MAX as u64) as usize
}

impl Histories {
    /// Returns the size of all histories in bytes.
    pub fn memory(&self) -> usize {
        self.recorded.read().memory
    }

    /// Ends the histories that have had no client for a while. Must be called about once a second.
    pub fn expire(&self) {
        if !self.is_used.load(Ordering::Acquire) {
            return;
        }
        let mut recorded = self.recorded.write();
        let mut ended = Vec::new();
        for (database, history) in recorded.databases.iter_mut().filter(|(_, history)| history.clients == 0) {
            match history.checks_left.checked_sub(1) {
                Some(left) => history.checks_left = left,
                None => ended.push(*database),
            }
        }
        let mut unused = Vec::new();
        for database in ended {
            unused.push(recorded.take_transactions(database));
            recorded.databases.remove(&database);
        }
        self.is_used.store(!recorded.databases.is_empty(), Ordering::Release);
        drop(recorded);
        drop(unused);
    }

    pub(super) fn add_client(self: &Arc<Histories>, database: u64) -> HistoryClient {
        let mut recorded = self.recorded.write();
        recorded.databases.entry(database).or_default().clients += 1;
        self.is_used.store(true, Ordering::Release);
        HistoryClient { histories: Arc::clone(self), database }
    }

    /// Begins or continues to record a database that has page clients on the leader.
    pub(super) fn follow(&self, database: u64) {
        let mut recorded = self.recorded.write();
        recorded.databases.entry(database).or_default().checks_left = FOLLOWED_CHECKS_MAX;
        self.is_used.store(true, Ordering::Release);
    }

    /// Whether a database has clients on this node.
    pub(super) fn has_clients(&self, database: u64) -> bool {
        self.is_used.load(Ordering::Acquire) && self.usage(database).0 > 0
    }

    /// Returns the number of clients of a database, and the size of its history in bytes.
    pub(super) fn usage(&self, database: u64) -> (usize, usize) {
        self.recorded.read().databases.get(&database).map_or((0, 0), |found| (found.clients, found.memory))
    }

    /// Whether the transactions of a database must be recorded.
    pub(super) fn records(&self, database: u64) -> bool {
        self.is_used.load(Ordering::Acquire) && self.recorded.read().databases.contains_key(&database)
    }

    /// Adds a transaction. Returns those that do not fit into `limit` bytes, which the caller must drop after
    /// it has released all locks.
    #[must_use]
    pub(super) fn add(
        &self,
        database: u64,
        transaction: PastTransaction,
        limit: usize,
    ) -> VecDeque<PastTransaction> {
        let recorded = &mut *self.recorded.write();
        if transaction.memory() > limit {
            return recorded.take_transactions(database);
        }
        recorded.change(database, |history| {
            history.memory += transaction.memory();
            history.transactions.push_back(transaction);
        });
        std::iter::from_fn(|| if recorded.memory > limit { recorded.make_room() } else { None }).collect()
    }

    /// Empties a history, because its database has changed in a way that is not recorded. The caller must
    /// drop the result after it has released all locks.
    #[must_use]
    pub(super) fn interrupt(&self, database: u64) -> VecDeque<PastTransaction> {
        if self.records(database) {
            self.recorded.write().take_transactions(database)
        } else {
            VecDeque::new()
        }
    }

    /// Calls `visit` for each transaction after a version, oldest first, until it returns false. Returns the
    /// size of the database at that version, or `None` if the history does not have it.
    pub(super) fn visit_since(
        &self,
        database: u64,
        (index, digest): (u64, u64),
        visit: impl FnMut(&PastTransaction) -> bool,
    ) -> Option<u32> {
        let recorded = self.recorded.read();
        let transactions = &recorded.databases.get(&database)?.transactions;
        let first = transactions.partition_point(|transaction| transaction.index <= index);
        let size = transactions.get(first).filter(|transaction| transaction.digest == digest)?.size;
        transactions.range(first..).all(visit);
        Some(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vfs::pages::zeros;

    const LIMIT: usize = 10 * PAGE_SIZE;

    fn transaction(index: u64, pages: u32) -> PastTransaction {
        let numbers = (1..=pages).collect();
        let replaced = vec![zeros(); pages as usize];
        PastTransaction { index, digest: index * 10, size: pages, numbers, replaced }
    }

    /// Whether a history has the version before the entry `index`.
    fn has(histories: &Histories, database: u64, index: u64) -> bool {
        histories.visit_since(database, (index - 1, index * 10), |_| true).is_some()
    }

    #[test]
    fn the_largest_history_makes_room_with_its_oldest_transaction() {
        let histories = Arc::<Histories>::default();
        let _clients = [1, 2].map(|database| histories.add_client(database));
        let add = |database, index| {
            drop(histories.add(database, transaction(index, 1), LIMIT));
            assert!(histories.memory() <= LIMIT);
        };
        let kept = |database| (1..200).filter(|index| has(&histories, database, *index)).collect::<Vec<_>>();
        (1..=3).for_each(|index| add(1, index));
        (4..=99).for_each(|index| add(2, index));
        assert_eq!((kept(1), kept(2)), (vec![1, 2, 3], (94..=99).collect()));
        (100..=199).for_each(|index| add(1, index));
        assert_eq!((kept(1), kept(2)), ((195..=199).collect(), (96..=99).collect()));
    }

    #[test]
    fn a_followed_history_needs_no_client_and_ends_long_after_its_last_transaction() {
        let histories = Arc::<Histories>::default();
        histories.follow(1);
        drop(histories.add(1, transaction(1, 1), LIMIT));
        assert!(!histories.has_clients(1));
        drop(histories.add_client(1));
        (0..FOLLOWED_CHECKS_MAX).for_each(|_| histories.expire());
        assert!(has(&histories, 1, 1));
        histories.expire();
        assert!(!histories.records(1) && histories.memory() == 0);
    }

    #[test]
    fn a_transaction_beyond_the_limit_empties_only_its_own_history() {
        let histories = Arc::<Histories>::default();
        let _clients = [1, 2].map(|database| histories.add_client(database));
        for (database, index, pages) in [(1, 1, 1), (2, 2, 1), (1, 3, 11)] {
            drop(histories.add(database, transaction(index, pages), LIMIT));
        }
        assert!(!has(&histories, 1, 1) && !has(&histories, 1, 3) && has(&histories, 2, 2));
        assert_eq!(histories.memory(), histories.usage(2).1);
    }

    #[test]
    fn a_history_ends_a_while_after_its_last_client() {
        let histories = Arc::<Histories>::default();
        let client = histories.add_client(1);
        drop(histories.add(1, transaction(1, 1), LIMIT));
        (0..2 * IDLE_CHECKS_MAX).for_each(|_| histories.expire());
        drop(client);
        (0..IDLE_CHECKS_MAX).for_each(|_| histories.expire());
        assert!(has(&histories, 1, 1));
        histories.expire();
        assert!(!histories.records(1) && histories.memory() == 0);
    }
}
