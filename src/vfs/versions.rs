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
use super::history::{HistoryClient, PastTransaction, VersionClaim, size_limit};
use super::kept_versions::PastVersion;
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

    /// Keeps the pages of the versions with these indexes and digests for a page client.
    pub fn keep_versions(&self, versions: Vec<(u64, u64)>) -> VersionClaim {
        self.histories.claim(self.serial, versions)
    }

    /// Returns the size of the old pages that slow readers of this database keep, in bytes.
    pub fn old_pages_size(&self) -> u64 {
        self.state.read().locks.passed.size() + self.histories.kept_size(self.serial)
    }

    /// Returns the committed state for a page client, which may begin transactions on it.
    pub fn show_head(&self) -> Head {
        let state = self.state.read();
        self.histories.note_shown(self.serial);
        self.head_of(&state)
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
        self.histories.note_shown(self.serial);
        let mut numbers = Vec::new();
        if head.digest == digest {
            return (head, Some(numbers));
        }
        let found = self.histories.visit_since(self.serial, (index, digest), |past| {
            let fits = numbers.len() + past.numbers.len() <= CHANGED_PAGES_MAX;
            numbers.extend(past.numbers.iter().take_while(|number| fits && **number <= head.size));
            fits
        });
        drop(state);
        numbers.sort_unstable();
        numbers.dedup();
        (head, (found == Some(true)).then_some(numbers))
    }

    /// Returns up to `count` pages from `first` on, of the version with this index and digest; `None` if it
    /// is neither the committed one nor in the history, nor kept for a slow reader.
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
            false => self.histories.find_pages(self.serial, (index, digest), first.max(1), &mut pages)?,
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
    ) -> VecDeque<Page> {
        if !self.histories.records(self.serial) {
            return VecDeque::new();
        }
        let before = self.head_of(state);
        let limit = size_limit(&self.budget);
        let is_useless = |pages| pages > limit / PAGE_SIZE && !self.histories.may_have_readers(self.serial);
        let frames = state.wal.range(state.committed + 1, last);
        let rewritten =
            frames.filter(|(number, _)| *number <= before.size).take(limit / PAGE_SIZE + 1).count();
        if deletes || is_useless(rewritten + before.size.saturating_sub(size) as usize) {
            return self.histories.interrupt(self.serial);
        }
        let written = state.wal.range(state.committed + 1, last).map(|(number, _)| number);
        let mut numbers: Vec<_> = written.chain(size.saturating_add(1)..=before.size).collect();
        numbers.sort_unstable();
        numbers.dedup();
        let old = &numbers[..numbers.partition_point(|number| *number <= before.size)];
        let replaced = match before.exists {
            true => state.committed_images(old, vec![None; old.len()]),
            false => vec![ABSENT.clone(); old.len()],
        };
        let index = self.index.load(Ordering::Relaxed);
        let before =
            PastVersion { indexes: 0..index, digest: before.digest, size: before.size, shown_at: None };
        self.histories.add(self.serial, PastTransaction { before, numbers, replaced }, limit)
    }
}

impl DatabaseState {
    /// Completes `pages` by the committed images of the pages with these numbers.
    fn committed_images(&self, numbers: &[PageNumber], pages: Vec<Option<Page>>) -> Vec<Page> {
        let committed = |number| self.page(number, self.committed).map_or_else(zeros, Page::clone);
        numbers.iter().zip(pages).map(|(number, page)| page.unwrap_or_else(|| committed(*number))).collect()
    }
}
