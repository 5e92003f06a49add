//! Records the recent transactions of each database, so that clients with their own page cache can refresh
//! that cache or keep reading an older state.
//!
//! A *[page client]* runs its own SQLite and fetches database pages from the cluster. It names the state that
//! it has cached by a *[version]*: a Raft log index together with the *[digest]* (a checksum of the content)
//! at that index. To refresh its cache, the client must learn which pages have changed since that version. To
//! continue an open transaction, the client needs pages as they were at that version. The current database
//! alone can provide neither.
//!
//! So while a database has page clients, the node keeps a *history*. For each transaction, the history holds
//! the digest before the transaction, the numbers of the pages that the transaction wrote or removed by
//! truncating the database, and references to the old contents of those pages. A history has no gaps, and
//! always ends with the committed state.
//!
//! For example, log entry 41 writes the pages 2 and 7, and entry 45 writes the pages 7 and 9. A client at
//! index 40 learns that the pages 2, 7 and 9 have changed. If that client asks for its version of page 7, it
//! gets the content that was saved for entry 41. Page 9 comes from entry 45, and page 4 from the current
//! database.
//!
//! # Memory
//!
//! All histories of a node share one limit of at most 64 MiB. At the limit, the largest history loses its
//! oldest transaction, so a busy database cannot push out the short history of a quiet database. If a client
//! is still reading a version that drops out of the history, the pages of that version are not freed, but
//! passed to the module `kept_versions`.
//!
//! Followers also record the history of a database that has page clients on the leader, so that open
//! transactions can continue to read after a change of leader.
//!
//! One lock protects all histories. A thread that also needs the lock of a database must take the database's
//! lock first.
//!
//! [digest]: ../../docs/internals/glossary.md#digest
//! [page client]: ../../docs/internals/glossary.md#page-client
//! [version]: ../../docs/internals/glossary.md#version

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
use super::scratch::VfsPage;

/// The maximum total size of a node's histories, in bytes.
const HISTORY_SIZE_MAX: usize = 64 << 20;
/// The histories take at most a quarter of the node's memory budget for requests, rows and transactions.
const BUDGET_DIVISOR: u64 = 4;
/// Versions that no client has claimed, but that a client might still be reading, are kept only up to this
/// multiple of the histories' size limit.
const UNCLAIMED_FACTOR: u64 = 4;
/// A history outlives its last client by this many calls of [`Histories::expire`], so that a client whose
/// connection has broken can reconnect and continue its transaction.
const IDLE_CHECKS_MAX: u32 = 5;
/// On a follower, a history stays for this many calls of [`Histories::expire`] after the last transaction at
/// which the leader had page clients. A timeout is needed because a follower does not learn when those
/// clients leave.
const FOLLOWED_CHECKS_MAX: u32 = 300;

/// One committed transaction in a history.
#[derive(Debug)]
pub(super) struct PastTransaction {
    /// The version of the database just before the transaction.
    pub(super) before: PastVersion,
    /// The numbers of the pages that the transaction wrote or cut off, in ascending order. The first numbers
    /// belong to the elements of `replaced`, and the remaining numbers are those of new pages.
    pub(super) numbers: Vec<PageNumber>,
    /// The previous contents of those pages in `numbers` that existed before the transaction.
    pub(super) replaced: Vec<VfsPage>,
}

impl PastTransaction {
    fn memory(&self) -> usize {
        size_of::<PastTransaction>() + size_of_val(&self.numbers[..]) + self.replaced.len() * PAGE_SIZE
    }
}

/// The history of one database.
#[derive(Debug)]
struct PageHistory {
    transactions: VecDeque<PastTransaction>,
    /// The total size of `transactions` in bytes.
    memory: usize,
    clients: usize,
    /// The number of further calls of [`Histories::expire`] that the history survives without a client.
    checks_left: u32,
    kept: KeptVersions,
    /// The log index of the last recorded transaction, or 0 if that index is unknown.
    last_index: u64,
    /// The last time at which the current version was reported to a client.
    shown_at: Mutex<Option<Instant>>,
}

impl PageHistory {
    /// Removes the oldest transaction, and passes its old pages to `kept`, in case slow readers still need
    /// them.
    fn retire_oldest(&mut self, unclaimed_limit: u64, unused: &mut Vec<VfsPage>) {
        let Some(oldest) = self.transactions.pop_front() else { return };
        self.memory -= oldest.memory();
        self.kept.take(
            oldest.before,
            oldest.numbers.into_iter().zip(oldest.replaced),
            unclaimed_limit,
            unused,
        );
    }

    /// Forgets all transactions and all kept versions.
    fn clear(&mut self, unused: &mut Vec<VfsPage>) {
        unused.extend(std::mem::take(&mut self.transactions).into_iter().flat_map(|past| past.replaced));
        self.kept.states.clear(unused);
        self.memory = 0;
        self.last_index = 0;
    }

    /// Returns the position in `transactions` of the first transaction after the given version, or `None` if
    /// the history does not contain that version.
    fn position_after(&self, (index, digest): (u64, u64)) -> Option<usize> {
        let position = self.transactions.partition_point(|past| past.before.indexes.end <= index);
        (self.transactions.get(position)?.before.digest == digest).then_some(position)
    }
}

#[derive(Debug, Default)]
struct Recorded {
    /// The histories, keyed by the `serial` of their databases.
    databases: HashMap<u64, PageHistory>,
    /// The size and the database of each history that has transactions, so that the largest history is easy
    /// to find.
    by_size: BTreeSet<(usize, u64)>,
    /// The total size of all histories in bytes.
    memory: usize,
}

impl Recorded {
    /// Applies `change` to the history of `database`, if it has one, and updates `by_size` and `memory`.
    fn change<T>(&mut self, database: u64, change: impl FnOnce(&mut PageHistory) -> T) -> Option<T> {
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

    /// Returns the history of `database`, and starts an empty history if there is none.
    fn open(&mut self, database: u64, old_pages: &Arc<OldPages>) -> &mut PageHistory {
        self.databases.entry(database).or_insert_with(|| PageHistory {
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

/// The histories of all databases of a node. Methods identify a database by its `serial`.
#[derive(Debug, Default)]
pub struct Histories {
    recorded: RwLock<Recorded>,
    /// Whether any database has a history. If not, commits skip the lock of `recorded`.
    is_used: AtomicBool,
    old_pages: Arc<OldPages>,
}

/// Represents one page client of a database. The database's history is recorded for as long as this value
/// exists.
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

/// A page client's claim on the versions that its transactions are reading, each given as an index and a
/// digest. The pages of these versions are kept.
///
/// If the value is dropped without a call of [`release`](VersionClaim::release), the versions are kept for a
/// little longer, because the client may reconnect.
#[derive(Debug)]
pub struct VersionClaim {
    client: HistoryClient,
    versions: Vec<(u64, u64)>,
}

impl VersionClaim {
    /// Ends the claim at once, without the grace period for a reconnection.
    pub fn release(mut self) {
        self.end(None);
    }

    fn end(&mut self, lost_at: Option<Instant>) {
        if let Some(history) = self.client.histories.recorded.write().databases.get_mut(&self.client.database)
        {
            for version in self.versions.drain(..) {
                history.kept.release(version, lost_at);
            }
        }
    }
}

impl Drop for VersionClaim {
    fn drop(&mut self) {
        self.end(Some(Instant::now()));
    }
}

/// Returns the maximum total size of the histories, in bytes, for a node with this memory `budget`.
pub(super) fn size_limit(budget: &MemoryBudget) -> usize {
    (budget.limit() / BUDGET_DIVISOR).min(HISTORY_SIZE_MAX as u64) as usize
}

impl Histories {
    /// Returns the total size of all histories in bytes.
    pub fn memory(&self) -> usize {
        self.recorded.read().memory
    }

    /// Returns the node-wide size and limit of the old pages that are kept for slow readers, both page
    /// clients and SQL sessions.
    pub fn old_pages(&self) -> &Arc<OldPages> {
        &self.old_pages
    }

    /// Drops the histories that have had no client for a while, and the kept versions that no client reads
    /// any more. Must be called about once a second.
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

    /// Registers a page client of `database`, and starts the database's history if it has none.
    pub(super) fn add_client(self: &Arc<Histories>, database: u64) -> HistoryClient {
        let mut recorded = self.recorded.write();
        recorded.open(database, &self.old_pages).clients += 1;
        self.is_used.store(true, Ordering::Release);
        HistoryClient { histories: Arc::clone(self), database }
    }

    /// Claims `versions` of a database for a page client. A version need not be in the history yet; it is
    /// kept if it gets there later. Versions beyond the limit on the number of claims are ignored.
    pub(super) fn claim(self: &Arc<Histories>, database: u64, mut versions: Vec<(u64, u64)>) -> VersionClaim {
        let client = self.add_client(database);
        let mut recorded = self.recorded.write();
        let history = recorded.open(database, &self.old_pages);
        versions.retain(|version| history.kept.claim(*version));
        VersionClaim { client, versions }
    }

    /// Records that the current version of `database` is being reported to a client, which may then start a
    /// transaction on that version.
    pub(super) fn note_shown(&self, database: u64) {
        if let Some(history) = self.recorded.read().databases.get(&database) {
            *history.shown_at.lock() = Some(Instant::now());
        }
    }

    /// Returns whether a page client may currently be reading any version of `database`.
    pub(super) fn may_have_readers(&self, database: u64) -> bool {
        self.recorded.read().databases.get(&database).is_some_and(|history| {
            let earlier = || history.transactions.iter().rev().find_map(|past| past.before.shown_at);
            history.kept.are_in_use()
                || may_be_announced(history.shown_at.lock().or_else(earlier), Instant::now())
        })
    }

    /// Returns the size in bytes of the pages that are kept for versions older than the history of
    /// `database`.
    pub(super) fn kept_size(&self, database: u64) -> u64 {
        self.recorded.read().databases.get(&database).map_or(0, |history| history.kept.states.size())
    }

    /// On a follower, starts or extends the recording of a database that has page clients on the leader.
    pub(super) fn follow(&self, database: u64) {
        let mut recorded = self.recorded.write();
        recorded.open(database, &self.old_pages).checks_left = FOLLOWED_CHECKS_MAX;
        self.is_used.store(true, Ordering::Release);
    }

    /// Returns whether `database` has page clients on this node.
    pub(super) fn has_clients(&self, database: u64) -> bool {
        self.is_used.load(Ordering::Acquire) && self.usage(database).0 > 0
    }

    /// Returns the number of page clients of `database`, and the size of its history in bytes.
    pub(super) fn usage(&self, database: u64) -> (usize, usize) {
        self.recorded.read().databases.get(&database).map_or((0, 0), |found| (found.clients, found.memory))
    }

    /// Returns whether `database` has a history, to which its transactions must be added.
    pub(super) fn records(&self, database: u64) -> bool {
        self.is_used.load(Ordering::Acquire) && self.recorded.read().databases.contains_key(&database)
    }

    /// Appends `transaction` to the history of `database`, and fills in the first index and the `shown_at` of
    /// its version. Then shrinks the histories to `limit` bytes.
    ///
    /// Returns the pages that are no longer needed, which the caller must drop only after it has released all
    /// locks.
    #[must_use]
    pub(super) fn add(
        &self,
        database: u64,
        mut transaction: PastTransaction,
        limit: usize,
    ) -> VecDeque<VfsPage> {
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

    /// Empties the history of `database`, because the database has changed in a way that is not recorded, and
    /// a history must have no gaps. The caller must drop the result only after it has released all locks.
    #[must_use]
    pub(super) fn interrupt(&self, database: u64) -> VecDeque<VfsPage> {
        let mut unused = Vec::new();
        if self.records(database) {
            self.recorded.write().change(database, |history| history.clear(&mut unused));
        }
        unused.into()
    }

    /// Calls `visit` for each transaction after `version`, oldest first, and stops if `visit` returns false.
    /// Returns whether all transactions were visited successfully, or `None` if the history does not contain
    /// `version`.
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

    /// Looks up the old contents of consecutive pages at the version `(index, digest)`. `pages[0]` stands for
    /// the page `first`. A slot is filled if its page has changed since that version, and otherwise stays
    /// `None`.
    ///
    /// Returns the size of the database at that version in pages, or `None` if the version is neither in the
    /// history nor kept for a slow reader.
    pub(super) fn find_pages(
        &self,
        database: u64,
        (index, digest): (u64, u64),
        first: PageNumber,
        pages: &mut [Option<VfsPage>],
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
        for index in 1..=3 {
            add(1, index);
        }
        for index in 4..=99 {
            add(2, index);
        }
        assert_eq!((kept(1), kept(2)), (vec![1, 2, 3], (94..=99).collect()));
        for index in 100..=199 {
            add(1, index);
        }
        assert_eq!((kept(1), kept(2)), ((195..=199).collect(), (96..=99).collect()));
    }

    #[test]
    fn a_followed_history_needs_no_client_and_ends_long_after_its_last_transaction() {
        let histories = Arc::<Histories>::default();
        histories.follow(1);
        drop(histories.add(1, transaction(1, 1), LIMIT));
        assert!(!histories.has_clients(1));
        drop(histories.add_client(1));
        for _ in 0..FOLLOWED_CHECKS_MAX {
            histories.expire(Instant::now());
        }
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
        for _ in 0..2 * IDLE_CHECKS_MAX {
            histories.expire(Instant::now());
        }
        drop(client);
        for _ in 0..IDLE_CHECKS_MAX {
            histories.expire(Instant::now());
        }
        assert!(has(&histories, 1, 1));
        histories.expire(Instant::now());
        assert!(!histories.records(1) && histories.memory() == 0);
    }
}
