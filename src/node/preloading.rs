//! Fills the databases of a starting node while its directory is loaded, with as little reading as possible.
//!
//! The plain way to start reads the snapshot, reads the log to verify it, and reads the log a second time to
//! apply it, once Raft says which entries are committed. With gigabytes of data, two shortcuts matter:
//!
//! * **After a clean stop in disk mode**, the databases come from the [page cache](super::page_cache).
//!   Neither the snapshot nor the older segments are read.
//! * **Otherwise, if the log is too long to stay in memory**, its entries are applied as they are verified,
//!   up to the commit that the file `committed` records. So each byte is read once.
//!
//! Either shortcut acts before the whole directory is known to be sound. So the result counts only if the
//! loaded log contains the committed entry on which the shortcut has relied. If not, for example because the
//! end of the log is damaged, the databases are emptied and the node starts in the plain way.
//!
//! `replica/preloaded.rs` explains how Raft continues from databases that are ahead of the snapshot.

use super::replica::Preloaded;
use super::report::NodeRecords;
use super::settings::NodeSettings;
use crate::db::{Fsm, FsmError, Snapshot};
use crate::raft::{Entry, EntryKind, Index, Term};
use crate::store::{self, LoadShortcut, LoadedState, LockedDirectory, PageCacheFile, PageIndex};
use crate::vfs::{PageStore, Vfs};
use std::cell::Cell;
use std::io::{self, Read};
use std::path::Path;

/// The parts of a starting node that the preloading needs.
pub struct Preloading<'a> {
    /// The VFS that holds the databases.
    pub vfs: &'a Vfs,
    /// The state machine of these databases.
    pub fsm: &'a Fsm,
    /// Settings with which the node starts.
    pub settings: &'a NodeSettings,
    /// The node's journal.
    pub records: &'a NodeRecords,
}

/// Describes the databases after the directory has been loaded.
pub struct StartingDatabases {
    /// The state that the databases have. With `None`, they are empty, and the loaded snapshot has the
    /// content to restore. Otherwise the content of the loaded snapshot is empty.
    pub preloaded: Option<Preloaded>,
    /// The file with the pages, in disk mode.
    pub page_file: Option<PageCacheFile>,
    /// Whether the load has relied on the page cache, and so has not verified all files.
    pub is_from_cache: bool,
}

impl StartingDatabases {
    /// Empties the databases, because the node starts without the loaded log.
    pub fn discard(&mut self, fsm: &Fsm) {
        fsm.clear();
        self.preloaded = None;
        self.is_from_cache = false;
    }
}

impl Preloading<'_> {
    /// Loads `directory`, and preloads the databases if a shortcut applies.
    pub fn load(
        &self,
        directory: &mut LockedDirectory,
    ) -> Result<(LoadedState<Snapshot>, StartingDatabases), store::Error> {
        let (page_file, cached) = self.open_pages(directory)?;
        self.vfs.page_store().begin_loading();
        let (mut loaded, reached) = match &cached {
            Some(cached) => {
                let shortcut = LoadShortcut::Outline(&cached.outline);
                let skip_snapshot = |_: &mut dyn Read| Ok(no_databases());
                let loaded =
                    directory.load_quickly(self.settings.load_recovery(), skip_snapshot, shortcut)?;
                (loaded, Some((cached.index, cached.term)))
            }
            None => self.load_and_apply(directory)?,
        };
        let mut databases = StartingDatabases { preloaded: None, page_file, is_from_cache: cached.is_some() };
        let Some((index, term)) = reached else { return Ok((loaded, databases)) };
        let committed = if cached.is_some() { reached } else { directory.recorded_commit() };
        if contains(&loaded, (index, term)) && committed.is_some_and(|position| contains(&loaded, position)) {
            let snapshot_data_bytes = loaded.snapshot.as_ref().map_or(0, |snapshot| snapshot.content_bytes);
            databases.preloaded = Some(Preloaded { index, term, snapshot_data_bytes });
        } else {
            self.fsm.clear();
            if let Some(snapshot) = &mut loaded.snapshot {
                let pages = self.vfs.page_store();
                let read = |content: &mut dyn Read| read_databases(&pages, content);
                let content = reread_databases(directory.path(), snapshot.point.index, read);
                snapshot.content = content.map_err(store::Error::Load)?;
            }
        }
        Ok((loaded, databases))
    }

    /// Gives the VFS its scratch file in disk mode. If a clean stop has kept that file, also restores the
    /// databases from it, and returns its index.
    fn open_pages(
        &self,
        directory: &LockedDirectory,
    ) -> Result<(Option<PageCacheFile>, Option<PageIndex>), store::Error> {
        self.fsm.clear();
        if !self.settings.disk_mode {
            directory.remove_page_cache();
            return Ok((None, None));
        }
        match self.restore_cache(directory) {
            Ok(Some((owner, index))) => return Ok((Some(owner), Some(index))),
            Ok(None) => {}
            Err(reason) => {
                self.records.journal.info(format!("the databases must be rebuilt: {reason}"));
                self.fsm.clear();
            }
        }
        let (owner, file) = directory.create_page_cache()?;
        self.vfs.use_file(file);
        Ok((Some(owner), None))
    }

    fn restore_cache(&self, directory: &LockedDirectory) -> io::Result<Option<(PageCacheFile, PageIndex)>> {
        let Some((owner, file, mut cached)) = directory.reopen_page_cache()? else { return Ok(None) };
        self.vfs.use_file(file);
        self.vfs.set_index(cached.index.0);
        self.fsm.restore_saved(std::mem::take(&mut cached.state))?;
        Ok(Some((owner, cached)))
    }

    /// Reads the snapshot and the log, and applies the entries that the store offers. Unless the databases
    /// are still empty, also returns the position of the last entry that they contain.
    fn load_and_apply(
        &self,
        directory: &mut LockedDirectory,
    ) -> Result<(LoadedState<Snapshot>, Option<LogPosition>), store::Error> {
        let snapshot = Cell::new(None);
        let read_snapshot = |content: &mut dyn Read| {
            snapshot.set(Some(read_databases(&self.vfs.page_store(), content)?));
            Ok(no_databases())
        };
        let mut reached = None;
        let mut apply = |index: Index, entry: &Entry| {
            // No election gives term 0. So if the first entry cannot be applied, the shortcut is given up.
            let (last, last_term) = reached.get_or_insert((Index(index.0 - 1), Term(0)));
            if let Some(snapshot) = snapshot.take() {
                self.vfs.set_index(last.0);
                if self.fsm.replace(&snapshot).is_err() {
                    return false;
                }
            }
            // After a failure, the running node meets the same entry again, and retries or reports it.
            if !self.apply(index, entry) {
                self.vfs.set_index(last.0);
                return false;
            }
            if std::mem::replace(last_term, entry.term) != entry.term {
                self.fsm.begin_term(index.0);
            }
            *last = index;
            true
        };
        let shortcut = LoadShortcut::Replay(&mut apply);
        let mut loaded = directory.load_quickly(self.settings.load_recovery(), read_snapshot, shortcut)?;
        if let (Some(loaded), Some(content)) = (&mut loaded.snapshot, snapshot.take()) {
            loaded.content = content;
        }
        Ok((loaded, reached))
    }

    /// Applies one entry, and returns whether that has succeeded.
    fn apply(&self, index: Index, entry: &Entry) -> bool {
        self.vfs.set_index(index.0);
        if entry.kind != EntryKind::Command {
            return true;
        }
        match self.fsm.apply(entry.payload.clone()) {
            // Too many pages are in memory, and the task that moves them to the disk does not run yet.
            Err(FsmError::Busy { .. }) => {
                self.vfs.move_pages().is_ok() && self.fsm.apply(entry.payload.clone()).is_ok()
            }
            applied => applied.is_ok(),
        }
    }
}

type LogPosition = (Index, Term);

/// Returns whether the entry at this position is the last entry of the snapshot, or a later entry of the log.
fn contains(loaded: &LoadedState<Snapshot>, (index, term): LogPosition) -> bool {
    match &loaded.snapshot {
        Some(snapshot) if snapshot.point.index >= index => {
            (snapshot.point.index, snapshot.point.term) == (index, term)
        }
        _ => loaded.log.header(index).is_some_and(|header| header.term == term),
    }
}

fn no_databases() -> Snapshot {
    Snapshot { databases: Vec::new() }
}

/// Decodes the content of a snapshot into `pages`, and checks that its databases can be restored.
pub fn read_databases(pages: &PageStore, content: &mut dyn Read) -> Result<Snapshot, String> {
    let snapshot = Snapshot::read_into(pages, content).map_err(|error| error.to_string())?;
    snapshot.check().map_err(|error| error.to_string())?;
    Ok(snapshot)
}

/// Reads the newest snapshot of `directory` with `read`. That snapshot must end at `index`, where 0 stands
/// for the empty state before the first snapshot.
pub fn reread_databases(
    directory: &Path,
    index: Index,
    read: impl FnOnce(&mut dyn Read) -> Result<Snapshot, String>,
) -> Result<Snapshot, String> {
    if index == Index(0) {
        return Ok(no_databases());
    }
    match store::reread_snapshot(directory, read)? {
        Some((found, databases)) if found == index => Ok(databases),
        _ => Err(format!("the snapshot of entry {index} is gone")),
    }
}
