//! Committed state of a database as page clients see it: its version, the pages that have changed since an
//! earlier one, and the pages of a version.
//!
//! A database that is new or deleted has the same single page on every server, whatever SQL sessions see.

use std::collections::VecDeque;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;

use crate::config::PAGE_SIZE;

use super::database::{DatabaseState, VfsDatabase};
use super::digest::digest_of_first_page;
use super::history::{HistoryClient, PastTransaction, size_limit};
use super::pages::{PageNumber, empty_database, zeros};
use super::scratch::Page;

/// Largest number of changed pages that is listed, repeated ones included. A client that has missed more has
/// little use for its cache.
const CHANGED_PAGES_MAX: usize = 1 << 17;

/// Page 1 of a database that does not exist. It names the oldest supported version of SQLite as its writer.
static ABSENT: LazyLock<Page> = LazyLock::new(|| Page::new(empty_database(3_034_000)));

/// Committed state of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// Index of an entry since which the database has not changed. For a database that does not exist, that
    /// is the last deletion of any database or the last snapshot.
    pub last_change: u64,
    /// Digest of the content.
    pub digest: u64,
    /// Size in pages.
    pub size: u32,
    /// Whether the database is neither new nor deleted.
    pub exists: bool,
}

impl VfsDatabase {
    /// Begins or continues to record the history of this database.
    pub fn add_page_client(&self) -> HistoryClient {
        self.histories.add_client(self.serial)
    }

    /// Does the same for page clients of the leader. Must precede a transaction at which it had some.
    pub fn follow_page_clients(&self) {
        self.histories.follow(self.serial);
    }

    /// Whether this database has page clients on this node.
    pub fn has_page_clients(&self) -> bool {
        self.histories.has_clients(self.serial)
    }

    /// Returns the number of page clients, and the size of the history in bytes.
    pub fn history_usage(&self) -> (usize, usize) {
        self.histories.usage(self.serial)
    }

    /// Returns the committed state.
    pub fn head(&self) -> Head {
        self.head_of(&self.state.read())
    }

    fn head_of(&self, state: &DatabaseState) -> Head {
        match state.digest.current() {
            Some((last_change, digest)) => Head { last_change, digest, size: state.size, exists: true },
            None => {
                let last_change = self.last_deletion.load(Ordering::Acquire);
                Head { last_change, digest: digest_of_first_page(&ABSENT), size: 1, exists: false }
            }
        }
    }

    /// Returns the committed state, and in ascending order its pages that may differ from those of the
    /// version with this index and digest; `None` if any may.
    pub fn changes_since(&self, index: u64, digest: u64) -> (Head, Option<Vec<PageNumber>>) {
        let state = self.state.read();
        let head = self.head_of(&state);
        let mut numbers = Vec::new();
        if head.digest == digest {
            return (head, Some(numbers));
        }
        let mut fits = true;
        let found = self.histories.visit_since(self.serial, (index, digest), |past| {
            fits = numbers.len() + past.numbers.len() <= CHANGED_PAGES_MAX;
            numbers.extend(past.numbers.iter().take_while(|number| fits && **number <= head.size));
            fits
        });
        drop(state);
        numbers.sort_unstable();
        numbers.dedup();
        (head, (found.is_some() && fits).then_some(numbers))
    }

    /// Returns up to `count` pages from `first` on, of the version with this index and digest; `None` if it
    /// is neither the committed one nor in the history.
    pub fn pages_at(&self, index: u64, digest: u64, first: PageNumber, count: u32) -> Option<Vec<Page>> {
        let numbers: Vec<_> = (first.max(1)..first.saturating_add(count)).collect();
        let mut pages = vec![None; numbers.len()];
        if digest == digest_of_first_page(&ABSENT) {
            return Some(numbers.iter().take_while(|number| **number == 1).map(|_| ABSENT.clone()).collect());
        }
        let state = self.state.read();
        let head = self.head_of(&state);
        let size = match head.digest == digest {
            true => head.size,
            false => self.histories.visit_since(self.serial, (index, digest), |past| {
                let start = past.numbers.partition_point(|number| *number < first.max(1));
                for (number, page) in past.numbers[start..].iter().zip(past.replaced.iter().skip(start)) {
                    let Some(place) = pages.get_mut((number - first.max(1)) as usize) else { break };
                    place.get_or_insert_with(|| page.clone());
                }
                true
            })?,
        };
        pages.truncate(numbers.partition_point(|number| *number <= size));
        Some(state.committed_images(&numbers[..pages.len()], pages))
    }

    /// Must be called before the frames after the committed ones, up to `last`, are published. They give the
    /// database `size` pages, or delete it. The caller must drop the result after it has released all locks.
    #[must_use]
    pub(super) fn record(
        &self,
        state: &DatabaseState,
        last: u32,
        size: u32,
        deletes: bool,
    ) -> VecDeque<PastTransaction> {
        if !self.histories.records(self.serial) {
            return VecDeque::new();
        }
        let before = self.head_of(state);
        let limit = size_limit(&self.budget);
        if deletes || before.size.saturating_sub(size) as usize > limit / PAGE_SIZE {
            return self.histories.interrupt(self.serial);
        }
        let written = state.wal.range(state.committed + 1, last).map(|(number, _)| number);
        let mut numbers: Vec<_> = written.chain(size.saturating_add(1)..=before.size).collect();
        numbers.sort_unstable();
        numbers.dedup();
        let old = &numbers[..numbers.partition_point(|number| *number <= before.size)];
        let replaced = match before.exists {
            true if old.len() > limit / PAGE_SIZE => return self.histories.interrupt(self.serial),
            true => state.committed_images(old, vec![None; old.len()]),
            false => vec![ABSENT.clone(); old.len()],
        };
        let index = self.index.load(Ordering::Relaxed);
        let past = PastTransaction { index, digest: before.digest, size: before.size, numbers, replaced };
        self.histories.add(self.serial, past, limit)
    }
}

impl DatabaseState {
    /// Completes `pages` by the committed images of the pages with these numbers.
    fn committed_images(&self, numbers: &[PageNumber], pages: Vec<Option<Page>>) -> Vec<Page> {
        let committed = |number| self.page(number, self.committed).map_or_else(zeros, Page::clone);
        numbers.iter().zip(pages).map(|(number, page)| page.unwrap_or_else(|| committed(*number))).collect()
    }
}
