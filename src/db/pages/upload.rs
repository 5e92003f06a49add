//! Collects the pages of a client's commit on the leader, and turns them into a transaction that Raft can
//! replicate.
//!
//! A *[page client]* runs its own SQLite and commits by sending the changed pages. A large commit arrives in
//! several requests, called *parts*. [`CommitUpload`] checks that each part continues the previous part. Each
//! part states the total number of pages, so most commits that exceed a limit fail at their first part.
//!
//! A commit can be very large, so the leader holds at most two copies of each page at any time:
//!
//! 1. A request arrives in a buffer, and its pages are copied into the `CommitUpload`.
//! 2. The request's buffer is freed. That buffer is reference-counted, so no code may keep a slice of it, not
//!    even the database name.
//! 3. After the last request, the collected pages are moved into a transaction without being copied.
//! 4. The transaction is encoded as a log entry, which is now the second copy.
//!
//! In *[disk mode]*, the setting for databases that are larger than memory, the pages of a large commit are
//! written to a temporary file as they arrive.
//!
//! [disk mode]: ../../../docs/internals/glossary.md#disk-mode
//! [page client]: ../../../docs/internals/glossary.md#page-client

use super::SMALL_COMMIT_PAGES_MAX;
use super::checks::malformed;
use crate::config::PAGE_SIZE;
use crate::db::replication::command;
use crate::db::{ReplicatedDatabase, RequestFailure, RequestRefusal};
use crate::memory_budget::Charge;
use crate::vfs::{ExecutedTransaction, Limit, Vfs, VfsPage, fits_in_file};
use crate::wire::commit_parts::CommitPart;
use crate::wire::failure;

/// The part of a page client's commit that has arrived so far.
#[derive(Default)]
pub(super) struct CommitUpload {
    pub id: u64,
    /// The size of the database after the commit, in pages.
    pub size: u32,
    /// The numbers of the pages that have arrived, in ascending order.
    pub numbers: Vec<u32>,
    pages: Vec<(u32, VfsPage)>,
    /// The number of pages that have other content than zeros.
    filled_pages: u32,
    charge: Option<Charge>,
}

impl CommitUpload {
    /// Adds the next part, which must have passed `check_form`. Each part states the total number of pages,
    /// so the limits apply to the whole commit from its first part on. May wait for the disk.
    pub fn add(&mut self, part: CommitPart, vfs: &Vfs) -> Result<(), RequestFailure> {
        let CommitPart { offset, total, commit } = part;
        if offset == 0 {
            *self = CommitUpload { id: commit.id, size: commit.size, ..CommitUpload::default() };
        } else if self.numbers.is_empty() {
            // The earlier parts were dropped when the client lost the write lock, so the client must start
            // again.
            return Err(failure::DATABASE_LOCKED.into());
        }
        let start = self.numbers.len();
        let continues = (commit.id, commit.size, offset as usize) == (self.id, self.size, start)
            && self.numbers.last() < commit.numbers.first()
            && start + commit.numbers.len() <= total as usize;
        if !continues {
            return Err(malformed("a part does not continue the earlier ones"));
        }
        if total as usize > SMALL_COMMIT_PAGES_MAX {
            self.check_limits(total, commit.numbers.len() as u32, vfs)?;
        }
        // A failed allocation of a page would abort the process. So first test, with a fallible allocation,
        // that there is memory for all pages.
        drop(std::hint::black_box(allocate(commit.images.len())?));
        self.pages.extend(commit.pages().map(|(number, image)| (number, VfsPage::copy_of(image))));
        self.numbers.extend(commit.numbers);
        self.filled_pages +=
            self.pages[start..].iter().filter(|(_, page)| !page.is_shared_zeros()).count() as u32;
        if vfs.transaction_limits().is_large(total) {
            vfs.page_store().take_numbered(&mut self.pages[start..]).map_err(|_| Limit::Disk)?;
        }
        Ok(())
    }

    /// Checks the limits for a commit of `total` pages, of which the next `added` are about to be stored.
    fn check_limits(&mut self, total: u32, added: u32, vfs: &Vfs) -> Result<(), RequestFailure> {
        let limits = vfs.transaction_limits();
        let is_on_disk = vfs.page_store().is_on_disk();
        if !fits_in_file(total as usize) {
            return Err(failure::FILE_TOO_LARGE.into());
        }
        if limits.is_large(total) {
            limits.check(total, self.filled_pages + added, is_on_disk)?;
        }
        if !vfs.memory_budget().charge_transaction(&mut self.charge, limits.charged_bytes(total, is_on_disk))
        {
            return Err(Limit::Budget.into());
        }
        Ok(())
    }

    /// Returns a page if the commit has it.
    pub fn page(&self, number: u32) -> Option<&VfsPage> {
        self.numbers.binary_search(&number).ok().map(|position| &self.pages[position].1)
    }

    /// Returns page 1 if the commit has it.
    pub fn first_page(&self) -> Option<&[u8; PAGE_SIZE]> {
        self.page(1)?.in_memory().map(|page| &**page)
    }

    /// Adds the pages of a checked commit to the database as a speculative transaction. The caller must
    /// propose that transaction, or it would block all later transactions.
    pub fn into_transaction(
        self,
        database: &ReplicatedDatabase,
        vfs: &Vfs,
    ) -> Result<ExecutedTransaction, RequestFailure> {
        let count = self.pages.len();
        let is_large = vfs.transaction_limits().is_large(count as u32);
        let room = allocate(if is_large { 0 } else { command::frames_size(&database.name, count) })?;
        let added = database.vfs.add_transaction(self.pages, self.size, self.charge);
        Ok(ExecutedTransaction { room, ..added.map_err(|_| RequestRefusal::NotLeader)? })
    }
}

fn allocate(size: usize) -> Result<Vec<u8>, failure::Failure> {
    let mut room = Vec::new();
    room.try_reserve_exact(size).map_err(|_| failure::NO_MEMORY)?;
    Ok(room)
}
