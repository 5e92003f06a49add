//! Histories of the databases that have page clients: for each transaction the digest before it, the numbers
//! of its pages, and by reference the pages that it has replaced or cut off. They answer which pages have
//! changed since a version, and what a page was at a version.
//!
//! A history has no gaps, and ends with the committed state of its database. All histories of a node share
//! one limit, at which the largest one loses its oldest transaction. So a database keeps its equal share,
//! however much is written to others. Their lock is taken after that of a database.
//!
//! The versions that slow readers see are kept beyond that: see `kept_versions`.
//!
//! Followers record the databases that have page clients on the leader, so that transactions can go on
//! reading after a change of the leader.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::{Mutex, RwLock};

use crate::config::PAGE_SIZE;
use crate::memory_budget::MemoryBudget;

use super::kept_versions::{KeptVersions, PastVersion, may_be_announced};
use super::old_states::OldPages;
use super::pages::PageNumber;
use super::scratch::Page;

/// Largest size of all histories of a node, in bytes.
const HISTORY_SIZE_MAX: usize = 64 << 20;
/// Largest share that they take of the budget for requests, rows and transactions: a quarter.
const BUDGET_DIVISOR: u64 = 4;
/// Multiple of the limit of the histories up to which old pages are kept for readers that may not exist.
const UNCLAIMED_FACTOR: u64 = 4;
/// Number of calls of [`Histories::expire`] for which a history outlives its last client, so that a client
/// whose connection breaks can continue its transaction.
const IDLE_CHECKS_MAX: u32 = 5;
/// Number of such calls for which a history outlives the last transaction at which the leader had page
/// clients. A follower does not learn when they leave.
const FOLLOWED_CHECKS_MAX: u32 = 300;

/// Transaction in a history.
#[derive(Debug)]
pub(super) struct PastTransaction {
    /// State of the database before it.
    pub(super) before: PastVersion,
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
#[derive(Debug)]
struct History {
    transactions: VecDeque<PastTransaction>,
    /// Size of the transactions in bytes.
    memory: usize,
    clients: usize,
    /// Number of calls of [`Histories::expire`] for which the history stays without a client.
    checks_left: u32,
    kept: KeptVersions,
    /// Index of the last transaction; 0 if it is not known.
    last_index: u64,
    /// Last time at which a client was shown the current version.
    shown_at: Mutex<Option<Instant>>,
}

impl History {
    /// Removes the oldest transaction, and keeps what readers need of it.
    fn retire_oldest(&mut self, unclaimed_limit: u64, unused: &mut Vec<Page>) {
        let Some(oldest) = self.transactions.pop_front() else { return };
        self.memory -= oldest.memory();
        self.kept.take(
            oldest.before,
            oldest.numbers.into_iter().zip(oldest.replaced),
            unclaimed_limit,
            unused,
        );
    }

    /// Forgets all versions.
    fn clear(&mut self, unused: &mut Vec<Page>) {
        unused.extend(std::mem::take(&mut self.transactions).into_iter().flat_map(|past| past.replaced));
        self.kept.states.clear(unused);
        self.memory = 0;
        self.last_index = 0;
    }

    /// Returns the position of the transaction that follows a version.
    fn position_after(&self, (index, digest): (u64, u64)) -> Option<usize> {
        let position = self.transactions.partition_point(|past| past.before.indexes.end <= index);
        (self.transactions.get(position)?.before.digest == digest).then_some(position)
    }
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

    /// Returns a history, which begins now unless it exists.
    fn open(&mut self, database: u64, old_pages: &Arc<OldPages>) -> &mut History {
        self.databases.entry(database).or_insert_with(|| History {
            transactions: VecDeque::new(),
            memory: 0,
            clients: 0,
            checks_left: 0,
            kept: KeptVersions::new(Arc::clone(old_pages)),
            last_index: 0,
            shown_at: Mutex::default(),
        })
    }
}

/// Histories of all databases of a node.
#[derive(Debug, Default)]
pub struct Histories {
    recorded: RwLock<Recorded>,
    /// Whether any database has a history. Otherwise transactions take no lock.
    is_used: AtomicBool,
    old_pages: Arc<OldPages>,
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

/// Versions that a page client reads, by index and digest. If this object is dropped and not released, they
/// stay for a while, because the client may connect again.
#[derive(Debug)]
pub struct VersionClaim {
    client: HistoryClient,
    versions: Vec<(u64, u64)>,
}

impl VersionClaim {
    /// Ends the claim at once.
    pub fn release(mut self) {
        self.end(None);
    }

    fn end(&mut self, lost_at: Option<Instant>) {
        if let Some(history) = self.client.histories.recorded.write().databases.get_mut(&self.client.database)
        {
            self.versions.drain(..).for_each(|version| history.kept.release(version, lost_at));
        }
    }
}

impl Drop for VersionClaim {
    fn drop(&mut self) {
        self.end(Some(Instant::now()));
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

    /// Returns the size and the limit of the pages that are kept for slow readers, also for SQL sessions.
    pub fn old_pages(&self) -> &Arc<OldPages> {
        &self.old_pages
    }

    /// Ends the histories that have had no client for a while, and the versions that nobody reads any more.
    /// Must be called about once a second.
    pub fn expire(&self, now: Instant) {
        if !self.is_used.load(Ordering::Acquire) {
            return;
        }
        let mut recorded = self.recorded.write();
        let mut ended = Vec::new();
        let mut unused = Vec::new();
        for (database, history) in &mut recorded.databases {
            history.kept.expire(now, &mut unused);
            if history.clients > 0 || history.kept.are_in_use() {
                continue;
            }
            match history.checks_left.checked_sub(1) {
                Some(left) => history.checks_left = left,
                None => ended.push(*database),
            }
        }
        for database in ended {
            recorded.change(database, |history| history.clear(&mut unused));
            recorded.databases.remove(&database);
        }
        self.is_used.store(!recorded.databases.is_empty(), Ordering::Release);
        drop(recorded);
        drop(unused);
    }

    pub(super) fn add_client(self: &Arc<Histories>, database: u64) -> HistoryClient {
        let mut recorded = self.recorded.write();
        recorded.open(database, &self.old_pages).clients += 1;
        self.is_used.store(true, Ordering::Release);
        HistoryClient { histories: Arc::clone(self), database }
    }

    /// Keeps these versions of a database, as far as it has them or gets them.
    pub(super) fn claim(self: &Arc<Histories>, database: u64, mut versions: Vec<(u64, u64)>) -> VersionClaim {
        let client = self.add_client(database);
        let mut recorded = self.recorded.write();
        let history = recorded.open(database, &self.old_pages);
        versions.retain(|version| history.kept.claim(*version));
        VersionClaim { client, versions }
    }

    /// Notes that a client learns the current version of a database.
    pub(super) fn note_shown(&self, database: u64) {
        if let Some(history) = self.recorded.read().databases.get(&database) {
            *history.shown_at.lock() = Some(Instant::now());
        }
    }

    /// Whether a page client may be reading any version of a database.
    pub(super) fn may_have_readers(&self, database: u64) -> bool {
        self.recorded.read().databases.get(&database).is_some_and(|history| {
            let earlier = || history.transactions.iter().rev().find_map(|past| past.before.shown_at);
            history.kept.are_in_use()
                || may_be_announced(history.shown_at.lock().or_else(earlier), Instant::now())
        })
    }

    /// Returns the size of the versions of a database that are kept beyond its history, in bytes.
    pub(super) fn kept_size(&self, database: u64) -> u64 {
        self.recorded.read().databases.get(&database).map_or(0, |history| history.kept.states.size())
    }

    /// Begins or continues to record a database that has page clients on the leader.
    pub(super) fn follow(&self, database: u64) {
        let mut recorded = self.recorded.write();
        recorded.open(database, &self.old_pages).checks_left = FOLLOWED_CHECKS_MAX;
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

    /// Adds a transaction, and completes its version by the first index and the time at which it was shown.
    /// Returns the pages that do not fit into `limit` bytes, which the caller must drop after it has released
    /// all locks.
    #[must_use]
    pub(super) fn add(
        &self,
        database: u64,
        mut transaction: PastTransaction,
        limit: usize,
    ) -> VecDeque<Page> {
        let recorded = &mut *self.recorded.write();
        let unclaimed_limit = self.old_pages.limit().min(limit as u64 * UNCLAIMED_FACTOR);
        let mut unused = Vec::new();
        recorded.change(database, |history| {
            let before = &mut transaction.before;
            before.indexes.start = std::mem::replace(&mut history.last_index, before.indexes.end);
            before.shown_at = history.shown_at.get_mut().take();
            history.memory += transaction.memory();
            history.transactions.push_back(transaction);
        });
        while let Some(&(_, largest)) = recorded.by_size.last().filter(|_| recorded.memory > limit) {
            recorded.change(largest, |history| history.retire_oldest(unclaimed_limit, &mut unused));
        }
        unused.into()
    }

    /// Empties a history, because its database has changed in a way that is not recorded. The caller must
    /// drop the result after it has released all locks.
    #[must_use]
    pub(super) fn interrupt(&self, database: u64) -> VecDeque<Page> {
        let mut unused = Vec::new();
        if self.records(database) {
            self.recorded.write().change(database, |history| history.clear(&mut unused));
        }
        unused.into()
    }

    /// Calls `visit` for each transaction after a version, oldest first, until it returns false. Returns
    /// whether it never did, or `None` if the history does not have the version.
    pub(super) fn visit_since(
        &self,
        database: u64,
        version: (u64, u64),
        visit: impl FnMut(&PastTransaction) -> bool,
    ) -> Option<bool> {
        let recorded = self.recorded.read();
        let history = recorded.databases.get(&database)?;
        Some(history.transactions.range(history.position_after(version)?..).all(visit))
    }

    /// Fills in those pages from `first` on that have changed since a version. Returns the size of the
    /// database at that version, or `None` if it is neither in the history nor kept.
    pub(super) fn find_pages(
        &self,
        database: u64,
        (index, digest): (u64, u64),
        first: PageNumber,
        pages: &mut [Option<Page>],
    ) -> Option<u32> {
        let recorded = self.recorded.read();
        let history = recorded.databases.get(&database)?;
        let (position, size) = match history.position_after((index, digest)) {
            Some(position) => (position, history.transactions[position].before.size),
            None => {
                let states = &history.kept.states;
                let next = states.since(index.saturating_add(1)).next();
                let (key, version) = next.filter(|(_, version)| version.digest == digest)?;
                states.find_pages(key, first, pages);
                (0, version.size)
            }
        };
        for past in history.transactions.range(position..) {
            let start = past.numbers.partition_point(|number| *number < first);
            for (number, page) in past.numbers[start..].iter().zip(past.replaced.iter().skip(start)) {
                let Some(place) = pages.get_mut((number - first) as usize) else { break };
                place.get_or_insert_with(|| page.clone());
            }
        }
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
        let before = PastVersion { indexes: 0..index, digest: index * 10, size: pages, shown_at: None };
        PastTransaction { before, numbers, replaced }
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
        (0..FOLLOWED_CHECKS_MAX).for_each(|_| histories.expire(Instant::now()));
        assert!(has(&histories, 1, 1));
        histories.expire(Instant::now());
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
        (0..2 * IDLE_CHECKS_MAX).for_each(|_| histories.expire(Instant::now()));
        drop(client);
        (0..IDLE_CHECKS_MAX).for_each(|_| histories.expire(Instant::now()));
        assert!(has(&histories, 1, 1));
        histories.expire(Instant::now());
        assert!(!histories.records(1) && histories.memory() == 0);
    }
}
