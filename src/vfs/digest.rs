//! Maintains a *[digest]* for each database: a 64-bit checksum of its committed content that is updated with
//! every transaction.
//!
//! After the same Raft log entry, all servers must have identical databases. A bug or faulty memory could
//! break this silently, and comparing whole databases would be far too slow. So servers compare their digests
//! instead. The digest detects accidents; it is no protection against an attacker.
//!
//! The digest is the sum of `hash(page) * (2 * page number + 1)` over all pages, modulo 2^64. A transaction
//! therefore updates the digest by looking only at its own pages. For example, if page 3 changes, the digest
//! grows by `(new hash - old hash) * 7`. The result depends only on the content, and not on whether the pages
//! arrived as transactions or in a snapshot.
//!
//! Servers are queried one after another, and a busy database changes in between. So each database also
//! remembers some earlier digests, with the range of log indexes for which each was valid. Two servers can
//! then be compared at any index for which both know a digest.
//!
//! [digest]: ../../docs/internals/glossary.md#digest

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use bytes::BufMut;

use crate::codec::{Reader, Truncated};
#[cfg(any(test, feature = "internals"))]
use crate::config::PAGE_SIZE;
pub(super) use crate::digest::hash;
use crate::digest::part;

use super::database::{DatabaseState, VfsDatabase};
use super::page_table::PageTable;
use super::pages::{PageNumber, zeros};
use super::scratch::VfsPage;
#[cfg(feature = "internals")]
use super::{capture::DatabaseImage, pages::PageRef, scratch::PageStorage};

/// For the status table `dqlite_digests`, a database keeps one earlier digest for each period of this many
/// log entries.
const DIGEST_PERIOD_ENTRIES: u64 = 4096;
/// The maximum number of such earlier digests for each database. At 16,000 transactions a second, they reach
/// back eight seconds, which is the time available to query the servers that are to be compared.
const DIGESTS_KEPT: usize = 32;

/// A database remembers its digest after each transaction among this many most recent log entries. A backup
/// asks for the digest at its own position, and can continue from that position only while the log reaches
/// back that far. So this is twice the usual length of the log.
const RECENT_ENTRIES: u64 = 16_384;

/// A digest, with the range of log entries after each of which the database had that digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DigestPeriod {
    /// Index of the first entry of the range.
    pub first_index: u64,
    /// Index of the last entry of the range.
    pub last_index: u64,
    /// The digest of the database in this range.
    pub digest: u64,
}

/// The current digest of a database, the page hashes from which it is computed, and some earlier digests.
#[derive(Debug, Default)]
pub(super) struct DigestTracker {
    /// The hash of each committed page, starting with page 1.
    hashes: Vec<u64>,
    /// For each page, the low 32 bits of the index of the entry that last wrote the page, or 0 if that entry
    /// is unknown.
    written_by: Vec<u32>,
    sum: u64,
    /// The index of the entry that produced the current content. `None` while the database is new or deleted,
    /// because other servers may then legitimately have different content.
    since: Option<u64>,
    /// A sample of earlier digests, oldest first. Of all changes between two multiples of
    /// [`DIGEST_PERIOD_ENTRIES`], the last change is kept. This rule depends only on the log, so all servers
    /// keep the same sample.
    earlier: VecDeque<DigestPeriod>,
    /// Every digest before the current digest, as pairs of the first index at which it was valid and the
    /// digest, oldest first. Reaches back [`RECENT_ENTRIES`] entries.
    recent: VecDeque<(u64, u64)>,
}

/// Returns the digest of a database that consists only of `page`.
pub(super) fn digest_of_first_page(page: &VfsPage) -> u64 {
    part(0, page.hash)
}

impl DigestTracker {
    /// Returns the index of the last change and the current digest, or `None` if the database is new or
    /// deleted.
    pub(super) fn current(&self) -> Option<(u64, u64)> {
        self.since.map(|since| (since, self.sum))
    }

    /// Recomputes the digest from scratch, for a database that consists of `pages`.
    pub(super) fn replace(&mut self, pages: &PageTable) {
        self.hashes = pages.iter().map(|page| page.hash).collect();
        self.written_by = vec![0; self.hashes.len()];
        let parts = self.hashes.iter().enumerate().map(|(position, hash)| part(position, *hash));
        self.sum = parts.fold(0, u64::wrapping_add);
    }

    /// Changes the number of pages to `size`. Added pages count as zeros until a transaction writes them.
    fn resize(&mut self, size: usize) {
        self.written_by.resize(size, 0);
        while self.hashes.len() > size {
            let hash = self.hashes.pop().unwrap_or_default();
            self.sum = self.sum.wrapping_sub(part(self.hashes.len(), hash));
        }
        if self.hashes.len() < size {
            let zeros = zeros().hash;
            for position in self.hashes.len()..size {
                self.sum = self.sum.wrapping_add(part(position, zeros));
            }
            self.hashes.resize(size, zeros);
        }
    }

    fn set_page(&mut self, number: PageNumber, hash: u64) {
        let position = number as usize - 1;
        // Ignore a page beyond the end. A transaction may write a page and then shrink the database.
        if let Some(old) = self.hashes.get_mut(position) {
            let change = hash.wrapping_sub(std::mem::replace(old, hash));
            self.sum = self.sum.wrapping_add(part(position, change));
            self.written_by[position] = self.since.unwrap_or_default() as u32;
        }
    }

    /// Moves the current digest into `recent`, and possibly into `earlier`. Must be called before the entry
    /// `index` changes the content.
    fn begin_change(&mut self, index: u64) {
        let Some(first_index) = self.since.replace(index) else { return self.recent.clear() };
        while self.recent.get(1).is_some_and(|(next, _)| next + RECENT_ENTRIES < index) {
            self.recent.pop_front();
        }
        self.recent.push_back((first_index, self.sum));
        if first_index / DIGEST_PERIOD_ENTRIES == index / DIGEST_PERIOD_ENTRIES {
            return;
        }
        if self.earlier.len() == DIGESTS_KEPT {
            self.earlier.pop_front();
        }
        let last_index = index.saturating_sub(1);
        self.earlier.push_back(DigestPeriod { first_index, last_index, digest: self.sum });
    }
}

impl DatabaseState {
    /// Updates the digest. Must be called after the log entry `index` has committed the frames from `first`
    /// on.
    pub(super) fn update_digest(&mut self, first: u32, index: u64) {
        let size = self.size;
        self.digest.begin_change(index);
        self.digest.resize(size as usize);
        for (number, page) in self.wal.range(first, self.committed) {
            self.digest.set_page(number, page.hash);
        }
        if self.is_deleted() {
            self.digest.since = None;
        }
    }

    /// Recomputes the digest and forgets the earlier digests. Must be called after the content was replaced
    /// by a snapshot whose last entry is `index`.
    pub(super) fn restart_digest(&mut self, index: u64) {
        self.digest.replace(&self.pages);
        self.digest.earlier.clear();
        self.digest.recent.clear();
        self.digest.since = (!self.is_deleted()).then_some(index);
    }
}

#[cfg(feature = "internals")]
impl DatabaseImage {
    /// Returns the digest that a database with this content has.
    pub fn digest(&self) -> u64 {
        let mut digest = DigestTracker::default();
        digest.replace(&self.pages);
        digest.sum
    }
}

impl VfsDatabase {
    /// Encodes what the pages alone do not tell: when they were written, and the earlier digests.
    pub fn save_digests(&self, out: &mut Vec<u8>) {
        let state = self.state.read();
        let DigestTracker { written_by, since, earlier, recent, .. } = &state.digest;
        out.put_u64_le(since.unwrap_or(0));
        for index in written_by {
            out.put_u32_le(*index);
        }
        out.put_u64_le(earlier.len() as u64);
        for number in earlier.iter().flat_map(|period| [period.first_index, period.last_index, period.digest])
        {
            out.put_u64_le(number);
        }
        out.put_u64_le(recent.len() as u64);
        for number in recent.iter().flat_map(|(first_index, digest)| [*first_index, *digest]) {
            out.put_u64_le(number);
        }
    }

    /// Decodes the result of [`VfsDatabase::save_digests`]. The database must just have been restored with
    /// the pages that it had at that time.
    pub fn restore_digests(&self, saved: &mut Reader) -> Result<(), Truncated> {
        let mut state = self.state.write();
        let DigestTracker { written_by, since, earlier, recent, .. } = &mut state.digest;
        *since = Some(saved.u64()?).filter(|index| *index > 0);
        for index in written_by {
            *index = saved.u32()?;
        }
        for _ in 0..saved.u64()? {
            let period =
                DigestPeriod { first_index: saved.u64()?, last_index: saved.u64()?, digest: saved.u64()? };
            earlier.push_back(period);
        }
        for _ in 0..saved.u64()? {
            recent.push_back((saved.u64()?, saved.u64()?));
        }
        Ok(())
    }

    /// Returns the index of a committed entry after which the database has not changed. If the database
    /// exists, this is the entry or the snapshot that last changed it.
    pub fn changed_by(&self) -> u64 {
        let since = self.state.read().digest.since;
        since.unwrap_or_else(|| self.index.load(Ordering::Relaxed))
    }

    /// Estimates how many distinct pages the entries after `index` have written. Pages that came from a
    /// restored snapshot are not counted.
    pub fn pages_written_after(&self, index: u64) -> u64 {
        let state = self.state.read();
        let Some(last) = state.digest.since.filter(|last| *last > index) else { return 0 };
        let age = |written_by: u32| u64::from((last as u32).wrapping_sub(written_by));
        state.digest.written_by.iter().filter(|written_by| age(**written_by) < last - index).count() as u64
    }

    /// Returns the digest of the committed content.
    #[cfg(feature = "internals")]
    pub fn digest(&self) -> u64 {
        self.state.read().digest.sum
    }

    /// Flips one bit of a committed page in memory without updating its hash, as faulty memory would. For
    /// tests.
    #[cfg(feature = "internals")]
    pub fn damage(&self, number: PageNumber) {
        let state = &mut *self.state.write();
        let page = match state.wal.find(number, state.committed) {
            Some(frame) => state.wal.page_mut(frame),
            None => state.pages.get_mut(number as usize - 1),
        };
        match page.map(|page| &mut page.content) {
            Some(PageStorage::Memory(page)) => PageRef::make_mut(page)[PAGE_SIZE - 1] ^= 1,
            _ => panic!("page {number} is not in memory"),
        }
    }

    /// Returns the digest that the database had after the entry `index`. Returns `None` if the database has
    /// not changed since that entry, or if the digest is no longer known.
    pub fn past_digest(&self, index: u64) -> Option<u64> {
        let state = self.state.read();
        let DigestTracker { since, recent, .. } = &state.digest;
        let place = recent.partition_point(|(first_index, _)| *first_index <= index).checked_sub(1)?;
        (index < (*since)?).then(|| recent[place].1)
    }

    /// Returns the sampled earlier digests and the current digest, oldest first. All entries up to `applied`
    /// must have been applied before this call, so that the current digest is valid up to that index.
    pub fn digests(&self, applied: u64) -> Vec<DigestPeriod> {
        let state = self.state.read();
        let DigestTracker { sum: digest, since, earlier, .. } = &state.digest;
        let current = since.map(|first_index| {
            let last_index = first_index.max(applied);
            DigestPeriod { first_index, last_index, digest: *digest }
        });
        earlier.iter().copied().chain(current).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::vfs::Vfs;

    #[test]
    fn the_digest_is_the_same_number_on_all_processors_and_in_all_releases() {
        let page =
            |first: u8| VfsPage::new(Arc::new(std::array::from_fn(|i| first.wrapping_add((i / 7) as u8))));
        let mut digest = DigestTracker::default();
        digest.replace(&PageTable::from_iter([page(1), page(2)]));
        assert_eq!((hash(&[0; PAGE_SIZE]), digest.sum), (10653106456947493306, 17615789686398380276));
    }

    #[test]
    fn the_same_pages_in_another_order_or_number_have_another_digest() {
        let sum = |fills: &[u8]| {
            let pages: PageTable =
                fills.iter().map(|fill| VfsPage::new(Arc::new([*fill; PAGE_SIZE]))).collect();
            let mut digest = DigestTracker::default();
            digest.replace(&pages);
            digest.sum
        };
        let digests = [sum(&[]), sum(&[0]), sum(&[0, 0]), sum(&[1, 0]), sum(&[0, 1])];
        assert!(digests.iter().enumerate().all(|(i, digest)| !digests[..i].contains(digest)), "{digests:?}");
    }

    #[test]
    fn the_digest_of_a_restored_and_changed_database_is_the_sum_of_the_parts_of_its_pages() {
        let vfs = Vfs::register(u32::MAX).unwrap();
        let database = vfs.create_database("test.db").unwrap();
        let mut pages =
            [database.capture().pages[0].load(), Arc::new([2; PAGE_SIZE]), Arc::new([3; PAGE_SIZE])];
        let period = |pages: &[PageRef], first_index| {
            let parts = (1..).zip(pages).map(|(number, page)| crate::digest::digest_part(number, page));
            DigestPeriod { first_index, last_index: 9, digest: parts.fold(0, u64::wrapping_add) }
        };
        vfs.set_index(5);
        database.restore(DatabaseImage::new(pages.iter().cloned().map(VfsPage::new).collect())).unwrap();
        assert_eq!(database.digests(9), [period(&pages, 5)]);
        vfs.set_index(6);
        pages[1] = Arc::new([4; PAGE_SIZE]);
        database.append(&[(2, Arc::clone(&pages[1]))]).unwrap();
        assert_eq!(database.digests(9), [period(&pages, 6)]);
        assert_eq!([4, 5, 6].map(|index| database.pages_written_after(index)), [1, 1, 0]);
        assert_eq!([4, 5, 6].map(|index| database.past_digest(index).is_some()), [false, true, false]);
        for index in 7..3 * RECENT_ENTRIES {
            vfs.set_index(index);
            database.append(&[(2, Arc::clone(&pages[1]))]).unwrap();
        }
        assert_eq!(database.past_digest(2 * RECENT_ENTRIES), Some(period(&pages, 6).digest));
        assert_eq!(database.past_digest(RECENT_ENTRIES), None, "the memory is bounded");
    }
}
