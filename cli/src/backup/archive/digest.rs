//! Computes the [digest] of a database from the files of its backup, without keeping the database itself.
//!
//! The *digest* is a 64-bit checksum of a database's content. The servers compute the same checksum for their
//! databases. A continuous backup stores the pages that each transaction wrote, and these pages are useful
//! only on top of the exact state that the transaction saw. So the backup compares its own digest with the
//! leader's, to make sure that both have the same state. It also writes the digest into its files, so that a
//! restore can check its result.
//!
//! The digest is the sum of one hash for each page, computed from the page's number and content. So the
//! digest can be updated without reading the whole database again. [`RunningDigest`] keeps the hash of every
//! page, which needs 8 bytes of memory per page. For each page that a transaction writes, it subtracts the
//! old hash from the sum and adds the new hash.
//!
//! [digest]: ../../../../docs/internals/glossary.md#digest

use std::collections::BTreeMap;

use dqlite::tooling::digests::digest_part;

/// Size of a page in bytes. All databases of a cluster have this page size.
pub const PAGE_SIZE: usize = 4096;
pub type DatabasePage = [u8; PAGE_SIZE];

/// The effect of one transaction, or of several consecutive transactions, on a [`RunningDigest`].
///
/// Transactions can arrive while the backup is still reading the state that precedes them. This type holds
/// their new page hashes until the hashes can be applied to a `RunningDigest`.
#[derive(Debug, Default)]
pub struct DigestChange {
    /// Log index of the last transaction.
    pub index: u64,
    /// Number of pages of the database afterwards, if a transaction wrote page 1, which contains that number.
    /// The transaction that deletes a database sets the number to 0.
    size: Option<u32>,
    /// The smallest number of pages that the database had between the transactions. Pages beyond that number
    /// were truncated, so they consist of zeros unless a later transaction wrote them.
    least_size: Option<u32>,
    /// The new term of each written page, by page number.
    parts: BTreeMap<u32, u64>,
}

impl DigestChange {
    /// Starts to record the effect of the transaction at `index`. Add its pages with [`DigestChange::write`].
    pub fn new(index: u64) -> DigestChange {
        DigestChange { index, ..DigestChange::default() }
    }

    /// Records that the transaction wrote `page` as the page with this `number`.
    pub fn write(&mut self, number: u32, page: &DatabasePage) {
        if number == 1 {
            self.size = Some(u32::from_be_bytes([page[28], page[29], page[30], page[31]]));
        }
        self.parts.insert(number, digest_part(number, page));
    }

    /// Merges the effect of the following transaction into `self`.
    pub fn append(&mut self, next: DigestChange) {
        if let Some(size) = self.size {
            self.least_size = Some(self.least_size.map_or(size, |least| least.min(size)));
            self.parts.split_off(&size.max(1).saturating_add(1));
        }
        self.index = next.index;
        self.size = next.size.or(self.size);
        self.parts.extend(next.parts);
    }
}

/// The digest of a database, in a form that can be updated as the database changes.
#[derive(Debug, Default, Clone)]
pub struct RunningDigest {
    /// The term that each page contributes to `sum`, starting with page 1.
    parts: Vec<u64>,
    sum: u64,
    is_deleted: bool,
}

impl RunningDigest {
    /// Returns the digest, even if the database is deleted.
    pub fn sum(&self) -> u64 {
        self.sum
    }

    /// Returns the digest as a server would report it: `None` if the database is deleted.
    pub fn reported(&self) -> Option<u64> {
        (!self.is_deleted).then_some(self.sum)
    }

    /// Returns the size of the database in bytes.
    pub fn size(&self) -> u64 {
        self.parts.len() as u64 * PAGE_SIZE as u64
    }

    /// Appends a page to the database. Used while a full copy is read from start to end.
    pub fn push(&mut self, page: &DatabasePage) {
        let part = digest_part(self.parts.len() as u32 + 1, page);
        self.parts.push(part);
        self.sum = self.sum.wrapping_add(part);
    }

    /// Updates the digest with the effect of the next transactions.
    pub fn apply(&mut self, step: &DigestChange) {
        for size in [step.least_size, step.size].into_iter().flatten() {
            let count = size.max(1) as usize;
            let removed = self.parts.drain(count.min(self.parts.len())..);
            self.sum = removed.fold(self.sum, u64::wrapping_sub);
            // If the database grows, pages that no transaction has written consist of zeros.
            while self.parts.len() < count {
                self.push(&[0; PAGE_SIZE]);
            }
            self.is_deleted = size == 0;
        }
        for (number, part) in &step.parts {
            // Ignore pages beyond the end: a transaction may write a page and then truncate the database.
            if let Some(old) = self.parts.get_mut(*number as usize - 1) {
                self.sum = self.sum.wrapping_sub(std::mem::replace(old, *part)).wrapping_add(*part);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a transaction that sets the size, unless that is `None`, and fills these pages.
    fn step(index: u8, size: Option<u32>, numbers: &[u32]) -> DigestChange {
        let mut step = DigestChange::new(index.into());
        let mut page = [index; PAGE_SIZE];
        for number in numbers {
            step.write(*number, &page);
        }
        if let Some(size) = size {
            page[28..32].copy_from_slice(&size.to_be_bytes());
            step.write(1, &page);
        }
        step
    }

    #[test]
    fn transactions_have_the_same_effect_together_as_one_after_the_other() {
        let all = || {
            let first = [step(1, Some(6), &[2, 3, 4, 5, 6]), step(2, None, &[5]), step(3, Some(3), &[2, 4])];
            first.into_iter().chain([step(4, Some(7), &[6]), step(5, Some(0), &[]), step(6, Some(4), &[3])])
        };
        for begin in 0..6 {
            for end in begin + 1..=6 {
                let mut single = RunningDigest::default();
                let mut joined = RunningDigest::default();
                let mut sum = DigestChange::default();
                for step in all().take(end) {
                    single.apply(&step);
                }
                for step in all().take(begin) {
                    joined.apply(&step);
                }
                for step in all().take(end).skip(begin) {
                    sum.append(step);
                }
                joined.apply(&sum);
                assert_eq!((joined.reported(), &joined.parts), (single.reported(), &single.parts));
                assert_eq!(single.reported().is_none(), end == 5);
                assert_eq!(single.sum, single.parts.iter().copied().fold(0, u64::wrapping_add));
            }
        }
    }
}
