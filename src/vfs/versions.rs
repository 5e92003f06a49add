//! Answers the requests of [page clients] about the current and the earlier contents of one database.
//!
//! A *page client* runs its own SQLite and caches database pages that it fetches from the cluster. It names a
//! state of the database by a *[version]*: a Raft log index together with the *[digest]* (a checksum of the
//! content) at that index. This module gives such a client the current version ([`CurrentVersion`]), the
//! pages that have changed since the version in its cache, and the contents of pages at the version that its
//! transaction is reading. Only data that Raft has committed is ever shown. To answer for earlier versions,
//! each commit first saves the pages that it replaces in the database's history (see `history`).
//!
//! A database that is new or deleted needs special care. Such a database has no content, but each server
//! generates a page 1 (SQLite's header page) for it. That page can differ between servers, for example in the
//! SQLite version number, and a client that switches servers would then see different digests for the same
//! state. So for such a database, every server shows page clients the same fixed page 1 instead of its own.
//!
//! [digest]: ../../docs/internals/glossary.md#digest
//! [page clients]: ../../docs/internals/glossary.md#page-client
//! [version]: ../../docs/internals/glossary.md#version

use std::collections::VecDeque;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;

use crate::config::PAGE_SIZE;

use super::database::{DatabaseState, VfsDatabase};
use super::digest::digest_of_first_page;
use super::history::{HistoryClient, PastTransaction, VersionClaim, size_limit};
use super::kept_versions::PastVersion;
use super::pages::{PageNumber, empty_database, zeros};
use super::scratch::VfsPage;

/// The maximum number of changed pages that are listed for a client, counting a page once for each
/// transaction that wrote it. A client that has missed more changes has little use for its cache.
const CHANGED_PAGES_MAX: usize = 1 << 17;

/// The page 1 that page clients see for a database that does not exist. It names the oldest supported version
/// of SQLite as its writer, so it is the same on every server.
static ABSENT: LazyLock<VfsPage> = LazyLock::new(|| VfsPage::new(empty_database(3_034_000)));

/// The current version of a database: a summary of its committed state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CurrentVersion {
    /// The index of a log entry after which the database has not changed. For a database that does not exist,
    /// this is the index of the last deletion of any database, or of the last restored snapshot.
    pub last_change: u64,
    /// The digest of the content.
    pub digest: u64,
    /// The size of the database in pages.
    pub size: u32,
    /// Whether the database is neither new nor deleted.
    pub exists: bool,
}

impl VfsDatabase {
    /// Registers a page client. The history of this database is recorded for as long as the result exists.
    pub fn add_page_client(&self) -> HistoryClient {
        self.histories.add_client(self.serial)
    }

    /// On a follower, starts or extends the recording of this database's history, because the leader has page
    /// clients. Must be called before each transaction that the leader has marked in that way is applied.
    pub fn follow_page_clients(&self) {
        self.histories.follow(self.serial);
    }

    /// Keeps the pages of `versions`, each given as an index and a digest, for as long as a page client holds
    /// the result.
    pub fn keep_versions(&self, versions: Vec<(u64, u64)>) -> VersionClaim {
        self.histories.claim(self.serial, versions)
    }

    /// Returns the size in bytes of the old pages that are kept for slow readers of this database, both SQL
    /// sessions and page clients.
    pub fn old_pages_size(&self) -> u64 {
        self.state.read().locks.passed.size() + self.histories.kept_size(self.serial)
    }

    /// Like [`head`](VfsDatabase::head), for a version that is sent to a page client. The client may start
    /// transactions on that version, so the version is kept for a while.
    pub fn show_head(&self) -> CurrentVersion {
        let state = self.state.read();
        self.histories.note_shown(self.serial);
        self.head_of(&state)
    }

    /// Returns whether this database has page clients on this node.
    pub fn has_page_clients(&self) -> bool {
        self.histories.has_clients(self.serial)
    }

    /// Returns the number of this database's page clients, and the size of its history in bytes.
    pub fn history_usage(&self) -> (usize, usize) {
        self.histories.usage(self.serial)
    }

    /// Returns the current version. Use [`show_head`](VfsDatabase::show_head) if a client may start a
    /// transaction on the result.
    pub fn head(&self) -> CurrentVersion {
        self.head_of(&self.state.read())
    }

    fn head_of(&self, state: &DatabaseState) -> CurrentVersion {
        match state.digest.current() {
            Some((last_change, digest)) => {
                CurrentVersion { last_change, digest, size: state.size, exists: true }
            }
            None => {
                let last_change = self.last_deletion.load(Ordering::Acquire);
                CurrentVersion { last_change, digest: digest_of_first_page(&ABSENT), size: 1, exists: false }
            }
        }
    }

    /// Returns the current version, and the numbers of the pages that may differ from the version
    /// `(index, digest)`, in ascending order.
    ///
    /// The list is `None` if any page may differ, because the history does not reach back to that version or
    /// too many pages have changed.
    pub fn changes_since(&self, index: u64, digest: u64) -> (CurrentVersion, Option<Vec<PageNumber>>) {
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

    /// Returns up to `count` consecutive pages from the page `first` on, as they were at the version
    /// `(index, digest)`. Returns `None` if that version is not the current one, is not in the history, and
    /// is not kept for a slow reader.
    pub fn pages_at(&self, index: u64, digest: u64, first: PageNumber, count: u32) -> Option<Vec<VfsPage>> {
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

    /// Adds a transaction to the history, if this database has one. The transaction consists of the frames
    /// after the committed frames, up to `last`. It gives the database `size` pages, or `deletes` the
    /// database.
    ///
    /// Must be called before those frames are committed, while the old pages are still current. The caller
    /// must drop the result only after it has released all locks.
    #[must_use]
    pub(super) fn record(
        &self,
        state: &DatabaseState,
        last: u32,
        size: u32,
        deletes: bool,
    ) -> VecDeque<VfsPage> {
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
    /// Fills the empty slots of `pages` with the committed contents of the corresponding pages in `numbers`.
    fn committed_images(&self, numbers: &[PageNumber], pages: Vec<Option<VfsPage>>) -> Vec<VfsPage> {
        let committed = |number| self.page(number, self.committed).map_or_else(zeros, VfsPage::clone);
        numbers.iter().zip(pages).map(|(number, page)| page.unwrap_or_else(|| committed(*number))).collect()
    }
}
