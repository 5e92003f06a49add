//! Lists the files of a continuous backup with as few requests as possible.
//!
//! S3 returns 1,000 names per request, and the requests of one listing cannot overlap. A backup of several
//! months has over ten thousand change files, or over a million if they have not been merged yet. This module
//! saves requests in two ways:
//!
//! * The listing that is made when a backup is opened is cached, and a writer enters its own changes there.
//! * S3 lists names in alphabetical order, and can start after any name. So a reader first skips the change
//!   files. A restore then lists only the change files near its base backup, which is possible because the
//!   name of a change file starts with a zero-padded log index.
//!
//! For example, there are base backups at the indexes 100, 200, 300 and 400. A restore of index 350 lists the
//! change files that start from 200 to 400. It begins at 200, because the file that contains index 301 may
//! start before 300.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;

use parking_lot::Mutex;

use crate::backup::storage::{Storage, StorageEntry};

/// Texts that sort directly before and after the names of all change files.
const BEFORE_CHANGES: &str = "changes-";
const AFTER_CHANGES: &str = "changes.";
/// Names sort by their index only while the index has at most 12 digits. This limit leaves a wide margin.
const SORTED_INDEX_MAX: u64 = 100_000_000_000;

/// The files that a listing must include. It may include more.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ListingScope {
    Everything,
    WithoutChangeFiles,
    /// The files that sort after the change files: the base backups, and the files that say whose backup this
    /// is, such as `format`, `database` and `cluster`.
    Identity,
}

/// The cached listing of one destination, with the names under which the files are stored.
#[derive(Default)]
pub struct ListingCache(Mutex<Option<CachedListing>>);

struct CachedListing {
    entries: BTreeMap<String, StorageEntry>,
    /// If change files were skipped, the last name before the skipped files.
    skipped_after: Option<String>,
}

fn by_name(entries: Vec<StorageEntry>) -> impl Iterator<Item = (String, StorageEntry)> {
    entries.into_iter().map(|entry| (entry.name.clone(), entry))
}

impl CachedListing {
    fn whole(entries: Vec<StorageEntry>) -> CachedListing {
        CachedListing { entries: by_name(entries).collect(), skipped_after: None }
    }

    fn without_change_files(storage: &dyn Storage) -> io::Result<CachedListing> {
        let start = storage.list_range(None, Some(BEFORE_CHANGES))?;
        if !start.has_more {
            return Ok(CachedListing::whole(start.entries));
        }
        // Not every server sorts its listings, or can start a listing after a given name.
        if start.entries.is_sorted_by_key(|entry| &entry.name)
            && let Ok(end) = storage.list_range(Some(AFTER_CHANGES), None)
        {
            let last = start.entries.last().map(|entry| entry.name.clone());
            let entries = by_name(start.entries).chain(by_name(end.entries)).collect();
            return Ok(CachedListing { entries, skipped_after: last.filter(|name| **name < *AFTER_CHANGES) });
        }
        Ok(CachedListing::whole(storage.list()?))
    }
}

impl ListingCache {
    /// Lists the files of `scope`, and replaces the cached listing.
    pub fn load(&mut self, storage: &dyn Storage, scope: ListingScope) -> io::Result<Vec<StorageEntry>> {
        self.forget();
        let listing = match scope {
            ListingScope::Everything => CachedListing::whole(storage.list()?),
            ListingScope::WithoutChangeFiles => CachedListing::without_change_files(storage)?,
            ListingScope::Identity => match storage.list_range(Some(AFTER_CHANGES), None) {
                // The server cannot start a listing after a given name.
                Err(error) if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::InvalidInput) => {
                    return storage.list();
                }
                listed => return Ok(listed?.entries),
            },
        };
        Ok(self.0.get_mut().insert(listing).entries.values().cloned().collect())
    }

    /// Returns all files. Asks `storage` only for those that are not cached.
    pub fn all(&self, storage: &dyn Storage) -> io::Result<Vec<StorageEntry>> {
        if let Some(listing) = &mut *self.0.lock() {
            if let Some(after) = &listing.skipped_after {
                let skipped = storage.list_range(Some(after), Some(AFTER_CHANGES))?;
                listing.entries.extend(by_name(skipped.entries));
                listing.skipped_after = None;
            }
            return Ok(listing.entries.values().cloned().collect());
        }
        storage.list()
    }

    /// Returns the cached files if change files were skipped, and otherwise `None`.
    pub fn incomplete(&self) -> Option<Vec<StorageEntry>> {
        let cache = self.0.lock();
        let listing = cache.as_ref().filter(|listing| listing.skipped_after.is_some())?;
        Some(listing.entries.values().cloned().collect())
    }

    /// Adds the change files that start at one of `indexes` to an incomplete listing.
    pub fn load_change_files(&self, storage: &dyn Storage, indexes: RangeInclusive<u64>) -> io::Result<()> {
        let name = |index: u64, suffix: &str| {
            (index <= SORTED_INDEX_MAX).then(|| format!("{BEFORE_CHANGES}{index:012}{suffix}"))
        };
        let after = name(*indexes.start(), "");
        let until = name(*indexes.end(), ".").unwrap_or_else(|| AFTER_CHANGES.into());
        let found = storage.list_range(after.as_deref(), Some(&until))?;
        if let Some(listing) = &mut *self.0.lock() {
            listing.entries.extend(by_name(found.entries));
        }
        Ok(())
    }

    /// Records a file that this process has stored.
    pub fn insert(&self, entry: StorageEntry) {
        if let Some(listing) = &mut *self.0.lock() {
            listing.entries.insert(entry.name.clone(), entry);
        }
    }

    /// Records that this process has removed the file `name`.
    pub fn remove(&self, name: &str) {
        if let Some(listing) = &mut *self.0.lock() {
            listing.entries.remove(name);
        }
    }

    /// Drops the cached listing, so that each later call of [`ListingCache::all`] asks the storage.
    pub fn forget(&self) {
        *self.0.lock() = None;
    }
}
