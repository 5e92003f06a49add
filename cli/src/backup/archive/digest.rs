//! Digest of a database, as the servers have it in their table `dqlite_digests`, computed from a copy and the
//! changes after it. Needs 8 bytes of memory for each page.

use std::collections::BTreeMap;

use dqlite::tooling::digests::digest_part;

pub const PAGE_SIZE: usize = 4096;
pub type Page = [u8; PAGE_SIZE];

/// Effect of one or more transactions on a digest.
#[derive(Debug, Default)]
pub struct DigestChange {
    /// Index of the last of them.
    pub index: u64,
    /// Number of pages afterwards, if they have written it. A deleted database declares 0.
    size: Option<u32>,
    /// Smallest number of pages between them. Pages after it that were not written again are zeros.
    least_size: Option<u32>,
    /// Parts of the written pages in the digest, by their numbers.
    parts: BTreeMap<u32, u64>,
}

impl DigestChange {
    /// Returns the effect of the transaction with this index before it has written a page.
    pub fn new(index: u64) -> DigestChange {
        DigestChange { index, ..DigestChange::default() }
    }

    /// Notes a page that the transaction has written.
    pub fn write(&mut self, number: u32, page: &Page) {
        if number == 1 {
            self.size = Some(u32::from_be_bytes([page[28], page[29], page[30], page[31]]));
        }
        self.parts.insert(number, digest_part(number, page));
    }

    /// Adds the effect of the next transaction.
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

/// Digest that follows the changes of a database.
#[derive(Debug, Default)]
pub struct Digest {
    /// Part of each page.
    parts: Vec<u64>,
    sum: u64,
    is_deleted: bool,
}

impl Digest {
    /// Returns the digest of the pages.
    pub fn sum(&self) -> u64 {
        self.sum
    }

    /// Returns the digest as a server reports it, which has none for a deleted database.
    pub fn reported(&self) -> Option<u64> {
        (!self.is_deleted).then_some(self.sum)
    }

    /// Returns the size of the database in bytes.
    pub fn size(&self) -> u64 {
        self.parts.len() as u64 * PAGE_SIZE as u64
    }

    /// Adds a page at the end.
    pub fn push(&mut self, page: &Page) {
        let part = digest_part(self.parts.len() as u32 + 1, page);
        self.parts.push(part);
        self.sum = self.sum.wrapping_add(part);
    }

    /// Applies the effect of transactions.
    pub fn apply(&mut self, step: &DigestChange) {
        for size in [step.least_size, step.size].into_iter().flatten() {
            let count = size.max(1) as usize;
            let removed = self.parts.drain(count.min(self.parts.len())..);
            self.sum = removed.fold(self.sum, u64::wrapping_sub);
            // Pages that no transaction writes are zeros.
            (self.parts.len()..count).for_each(|_| self.push(&[0; PAGE_SIZE]));
            self.is_deleted = size == 0;
        }
        for (number, part) in &step.parts {
            // A transaction may write pages before it removes them.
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
        numbers.iter().for_each(|number| step.write(*number, &page));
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
                let mut single = Digest::default();
                let mut joined = Digest::default();
                let mut sum = DigestChange::default();
                all().take(end).for_each(|step| single.apply(&step));
                all().take(begin).for_each(|step| joined.apply(&step));
                all().take(end).skip(begin).for_each(|step| sum.append(step));
                joined.apply(&sum);
                assert_eq!((joined.reported(), &joined.parts), (single.reported(), &single.parts));
                assert_eq!(single.reported().is_none(), end == 5);
                assert_eq!(single.sum, single.parts.iter().copied().fold(0, u64::wrapping_add));
            }
        }
    }
}
