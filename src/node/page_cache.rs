//! Keeps the pages of a node in disk mode across a clean stop, and keeps them intact while the node runs.
//!
//! Rebuilding the scratch file from the snapshot and the log takes about a minute for 10 GB. Most restarts
//! are planned, so a clean stop saves what the next start needs to use the same file again: the *[page
//! cache]*. The snapshot and the log remain the only durable copy of the data. Whenever anything here fails
//! or takes too long, the next start rebuilds the file. The useless file is then removed, except on a full
//! disk, where it keeps other programs from taking the space that the next start needs.
//!
//! | file | part |
//! |---|---|
//! | this file | decides at a stop whether the pages are kept; finds the content of damaged pages |
//! | `store/page_cache.rs`, `store/outline.rs` | the files, and the proof that they are current |
//! | `db/replication/saved_state.rs`, `vfs/scratch_index.rs` | the encoding of the databases |
//! | `node/preloading.rs`, `node/replica/preloaded.rs` | the start |
//! | `vfs/scratch_repair.rs` | the repair of damaged pages |
//!
//! [page cache]: ../../docs/internals/glossary.md#page-cache

use super::raft_thread::applier::Applier;
use super::replica::Replica;
use super::report::NodeRecords;
use super::threads;
use crate::config::{FIRST_SCRUB_DELAY, FIRST_SCRUB_PAUSE, PAGE_SIZE};
use crate::db::{self, LogCommand, Snapshot};
use crate::raft::{EntryKind, Index, Term};
use crate::store::{self, LogOutline, PAGE_CACHE, PageCacheFile, PageIndex};
use crate::vfs::{LostPages, PageStore, lacks_space};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Instant;

/// Saves the databases when the Raft thread ends. Dropping the value removes the page file instead.
pub struct PageCacheSaver {
    /// The file with the pages.
    pub file: PageCacheFile,
    /// The time by which the pages and their index must be durable. It is set when the node is told to stop.
    pub deadline: Arc<OnceLock<Instant>>,
    /// The node's journal and alarms.
    pub records: Arc<NodeRecords>,
}

impl PageCacheSaver {
    /// Makes the pages durable and writes their index. The log must have been closed without an error.
    pub fn keep(self, replica: &Replica<Applier>, outline: LogOutline) {
        let records = self.records.clone();
        if let Err(reason) = self.try_keep(replica, outline) {
            records.journal.warn(format!("the next start will have to rebuild the databases: {reason}"));
        }
    }

    fn try_keep(self, replica: &Replica<Applier>, outline: LogOutline) -> io::Result<()> {
        let (Some(deadline), Some((index, term))) = (self.deadline.get(), saved_position(replica)) else {
            return Ok(());
        };
        // A restart is the remedy for wrong pages, so the restart must not keep them.
        if self.records.divergence.lock().is_some() {
            return Err(io::Error::other("the replicas differ"));
        }
        let fsm = replica.machine().fsm();
        let writer = self.file.index_writer();
        let (sender, saved) = mpsc::channel();
        let save = move || {
            let write =
                |state: Vec<u8>| writer.write(&PageIndex { index, term, outline, state: state.into() });
            let _ = sender.send(fsm.save().and_then(write));
        };
        // A sync cannot be interrupted. If the thread is late, it goes on with a file that has no name.
        if let Some(time_left) = deadline.checked_duration_since(Instant::now()) {
            threads::run_with_timeout("dqlite/keep", time_left, save);
        }
        let saved =
            saved.try_recv().map_err(|_| io::Error::other("the disk did not store the pages in time"))?;
        if saved.as_ref().err().is_none_or(lacks_space) {
            self.file.keep();
        }
        saved
    }
}

/// Returns the position of the last entry that the saved databases would contain, or `None` if the databases
/// are not worth saving.
pub fn saved_position(replica: &Replica<Applier>) -> Option<(Index, Term)> {
    if replica.is_installing() || replica.must_rewind() {
        return None;
    }
    let applied = replica.preloaded().map_or(replica.applied(), |preloaded| preloaded.index);
    let index = replica.machine().fsm().staging_after().map_or(applied, Index);
    let term = replica.core().term_at(index)?;
    // Entry 1 has no data, and a bootstrap node needs that entry in memory.
    (index > Index(1)).then_some((index, term))
}

/// Lets `pages` repair itself from the log and the snapshot in `directory`, and report that as damage.
pub fn enable_repairs(pages: &PageStore, directory: PathBuf, records: &Arc<NodeRecords>) {
    let records = Arc::downgrade(records);
    pages.repair_with(Box::new(move |lost| {
        let reason = format!("{PAGE_CACHE} has lost {} of its pages", lost.count());
        tracing::warn!("{reason}: searching the log and the snapshot for them");
        offer_stored_pages(&directory, lost);
        let Some(records) = records.upgrade() else { return };
        match lost.count() {
            0 => records.note_rewritten(reason, Ok(())),
            left => records.note_rewritten(reason, Err(format!("{left} of them again: restart this node"))),
        }
    }));
}

/// Offers the pages of the log, and then those of the snapshot. In this order, no page is missed if a new
/// snapshot replaces a part of the log meanwhile.
fn offer_stored_pages(directory: &Path, lost: &mut LostPages<'_>) {
    // A page that no transaction has written, such as SQLite's lock-byte page, is in no log entry.
    lost.offer(&[0; PAGE_SIZE]);
    for entry in store::reread_entries(directory).filter(|entry| entry.kind == EntryKind::Command) {
        if let Ok(LogCommand::Frames(frames) | LogCommand::Piece(_, frames)) =
            db::decode_command(entry.payload)
        {
            for page in frames.pages.iter().filter_map(|(_, image)| image.first_chunk()) {
                lost.offer(page);
            }
        }
        if !lost.is_searching() {
            return;
        }
    }
    let mut offer = |page: &[u8; PAGE_SIZE]| {
        lost.offer(page);
        lost.is_searching()
    };
    // If the snapshot is unreadable, pages stay lost, which the caller reports.
    let _ = store::reread_snapshot(directory, |content| Snapshot::visit_pages(content, &mut offer));
}

/// Checks all pages once, soon after a start that has taken them over unread.
pub async fn scrub_pages(pages: PageStore) {
    tokio::time::sleep(FIRST_SCRUB_DELAY).await;
    let mut next = Some(0);
    while let Some(first) = next {
        let pages = pages.clone();
        next = tokio::task::spawn_blocking(move || pages.scrub(first)).await.ok().flatten();
        tokio::time::sleep(FIRST_SCRUB_PAUSE).await;
    }
}
