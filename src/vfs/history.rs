//! Histories of the databases that have page clients: for each transaction the digest before it, the numbers
//! of its pages, and by reference the pages that it has replaced or cut off. They answer which pages have
//! changed since a version, and what a page was at a version.
//!
//! A history has no gaps, and ends with the committed state of its database. All histories of a node share
//! one limit, at which the oldest transaction of any database is dropped. Their lock is taken after that of a
//! database.

use std::collections::{HashMap, VecDeque};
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

/// Transaction in a history.
#[derive(Debug)]
pub(super) struct Step {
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

impl Step {
    fn memory(&self) -> usize {
        size_of::<Step>() + size_of_val(&self.numbers[..]) + self.replaced.len() * PAGE_SIZE
    }
}

/// History of one database.
#[derive(Debug, Default)]
struct History {
    steps: VecDeque<Step>,
    /// Size of the steps in bytes.
    memory: usize,
    clients: usize,
    /// Number of calls of [`Histories::expire`] since the last client has left.
    idle_checks: u32,
}

#[derive(Debug, Default)]
struct Recorded {
    /// Histories by the serial numbers of their databases.
    databases: HashMap<u64, History>,
    /// Database of each step, oldest first.
    order: VecDeque<u64>,
    /// Size of all steps in bytes.
    memory: usize,
}

impl Recorded {
    fn take_steps(&mut self, database: u64) -> VecDeque<Step> {
        let history = self.databases.get_mut(&database).filter(|history| !history.steps.is_empty());
        let Some(history) = history else { return VecDeque::new() };
        self.memory -= std::mem::take(&mut history.memory);
        self.order.retain(|other| *other != database);
        std::mem::take(&mut history.steps)
    }

    fn take_oldest(&mut self) -> Option<Step> {
        let history = self.databases.get_mut(&self.order.pop_front()?)?;
        let step = history.steps.pop_front()?;
        history.memory -= step.memory();
        self.memory -= step.memory();
        Some(step)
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
            history.idle_checks += 1;
            if history.idle_checks > IDLE_CHECKS_MAX {
                ended.push(*database);
            }
        }
        let unused: Vec<History> =
            ended.iter().filter_map(|ended| recorded.databases.remove(ended)).collect();
        if !unused.is_empty() {
            let Recorded { databases, order, memory } = &mut *recorded;
            *memory -= unused.iter().map(|history| history.memory).sum::<usize>();
            order.retain(|database| databases.contains_key(database));
            order.shrink_to_fit();
            self.is_used.store(!databases.is_empty(), Ordering::Release);
        }
        drop(recorded);
        drop(unused);
    }

    pub(super) fn add_client(self: &Arc<Histories>, database: u64) -> HistoryClient {
        let mut recorded = self.recorded.write();
        let history = recorded.databases.entry(database).or_default();
        (history.clients, history.idle_checks) = (history.clients + 1, 0);
        self.is_used.store(true, Ordering::Release);
        HistoryClient { histories: Arc::clone(self), database }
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
    pub(super) fn add(&self, database: u64, step: Step, limit: usize) -> VecDeque<Step> {
        let recorded = &mut *self.recorded.write();
        let fitting = recorded.databases.get_mut(&database).filter(|_| step.memory() <= limit);
        let Some(history) = fitting else { return recorded.take_steps(database) };
        history.memory += step.memory();
        recorded.memory += step.memory();
        history.steps.push_back(step);
        recorded.order.push_back(database);
        std::iter::from_fn(|| if recorded.memory > limit { recorded.take_oldest() } else { None }).collect()
    }

    /// Empties a history, because its database has changed in a way that is not recorded. The caller must
    /// drop the result after it has released all locks.
    #[must_use]
    pub(super) fn interrupt(&self, database: u64) -> VecDeque<Step> {
        if self.records(database) { self.recorded.write().take_steps(database) } else { VecDeque::new() }
    }

    /// Calls `visit` for each transaction behind a version, oldest first, until it returns false. Returns the
    /// size of the database at that version, or `None` if the history does not have it.
    pub(super) fn visit_since(
        &self,
        database: u64,
        (index, digest): (u64, u64),
        visit: impl FnMut(&Step) -> bool,
    ) -> Option<u32> {
        let recorded = self.recorded.read();
        let steps = &recorded.databases.get(&database)?.steps;
        let first = steps.partition_point(|step| step.index <= index);
        let size = steps.get(first).filter(|step| step.digest == digest)?.size;
        steps.range(first..).all(visit);
        Some(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vfs::pages::zeros;

    const LIMIT: usize = 10 * PAGE_SIZE;

    fn step(index: u64, pages: u32) -> Step {
        let (numbers, replaced) = ((1..=pages).collect(), vec![zeros(); pages as usize]);
        Step { index, digest: index * 10, size: pages, numbers, replaced }
    }

    /// Whether a history has the version before the entry `index`.
    fn has(histories: &Histories, database: u64, index: u64) -> bool {
        histories.visit_since(database, (index - 1, index * 10), |_| true).is_some()
    }

    #[test]
    fn the_oldest_transaction_of_any_database_makes_room() {
        let histories = Arc::<Histories>::default();
        let _clients = [1, 2].map(|database| histories.add_client(database));
        for (database, index) in [(1, 1), (2, 2), (1, 3), (2, 4)] {
            drop(histories.add(database, step(index, 3), LIMIT));
            assert!(histories.memory() <= LIMIT);
        }
        let kept = [(1, 1), (2, 2), (1, 3), (2, 4)].map(|(database, index)| has(&histories, database, index));
        assert_eq!(kept, [false, true, true, true]);
    }

    #[test]
    fn a_transaction_beyond_the_limit_empties_only_its_own_history() {
        let histories = Arc::<Histories>::default();
        let _clients = [1, 2].map(|database| histories.add_client(database));
        for (database, index, pages) in [(1, 1, 1), (2, 2, 1), (1, 3, 11)] {
            drop(histories.add(database, step(index, pages), LIMIT));
        }
        assert!(!has(&histories, 1, 1) && !has(&histories, 1, 3) && has(&histories, 2, 2));
        assert_eq!(histories.memory(), histories.usage(2).1);
    }

    #[test]
    fn a_history_ends_a_while_after_its_last_client() {
        let histories = Arc::<Histories>::default();
        let client = histories.add_client(1);
        drop(histories.add(1, step(1, 1), LIMIT));
        (0..2 * IDLE_CHECKS_MAX).for_each(|_| histories.expire());
        drop(client);
        (0..IDLE_CHECKS_MAX).for_each(|_| histories.expire());
        assert!(has(&histories, 1, 1));
        histories.expire();
        assert!(!histories.records(1) && histories.memory() == 0);
    }
}
