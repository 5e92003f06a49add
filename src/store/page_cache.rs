//! Manages the files `page-cache` and `page-index`, with which a node in disk mode restarts without
//! rebuilding its databases.
//!
//! `page-cache` is the scratch file of disk mode, which holds the pages of all databases. It is not synced
//! while the node runs, so it is worthless after a crash. A clean stop syncs the file and then writes
//! `page-index`, which says where each page is, and to which log entry the pages belong. Both files are
//! derived from the snapshot and the log. Deleting them costs one slow start and nothing else.
//!
//! # Why a start never uses outdated pages
//!
//! * The index is written last, and atomically. So an index implies that the pages are durable.
//! * A start removes the index durably before it changes anything. So no index survives a crash.
//! * C dqlite, `dqlite repair` and operators change a directory without removing the index.
//!   So the index has a *fingerprint* of the page file and of all files of Raft: their names, sizes, inodes
//!   and change times. The kernel sets the change time at every write, and no copy preserves it. If the
//!   fingerprint differs, the start rebuilds the pages.
//! * Each read of a page checks the hash from the index.
//!
//! # Format of the index
//!
//! ```text
//! "DQPAGES1" | u64 fingerprint | u64 index | u64 term | outline of the log | state | u64 XXH3 of all before
//! ```
//!
//! A release that changes any part of the format changes the first word, and ignores other indexes.

use super::directory::{DataDirectoryLock, LockedDirectory};
use super::error::Error;
use super::file_names::StoreFileName;
use super::fs::{Disk, Fs, open_existing, remove_if_present, write_file};
use super::metadata;
use super::outline::LogOutline;
use crate::codec::Reader;
use crate::raft::{Index, Term};
use bytes::{BufMut, Bytes};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use twox_hash::XxHash3_64;

/// Name of the file that holds the database pages in disk mode.
pub const PAGE_CACHE: &str = "page-cache";
pub(super) const PAGE_INDEX: &str = "page-index";
const MAGIC: &[u8; 8] = b"DQPAGES1";
/// A larger index is ignored without being read. This size is enough for 250 GB of pages.
const INDEX_BYTES_MAX: u64 = 1 << 30;
/// An old page file of at least this many bytes takes long enough to free that a thread is worthwhile.
const FREED_IN_BACKGROUND_FROM: u64 = 256 << 20;

/// The content of the file `page-index`.
pub struct PageIndex {
    /// Index of the last log entry that the pages contain.
    pub index: Index,
    /// Term of that entry.
    pub term: Term,
    /// Headers of the log up to that entry.
    pub outline: LogOutline,
    /// The encoded databases, which the store does not interpret.
    pub state: Bytes,
}

impl PageIndex {
    fn encode(&self, fingerprint: u64) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        for number in [fingerprint, self.index.0, self.term.0] {
            out.put_u64_le(number);
        }
        self.outline.encode(&mut out);
        out.reserve_exact(self.state.len() + size_of::<u64>());
        out.put_slice(&self.state);
        out.put_u64_le(XxHash3_64::oneshot(&out));
        out
    }

    /// Returns the index with its fingerprint, or `None` if the bytes are damaged or have another format.
    fn decode(bytes: Bytes) -> Option<(PageIndex, u64)> {
        let (content, checksum) = bytes.split_last_chunk()?;
        if XxHash3_64::oneshot(content) != u64::from_le_bytes(*checksum) {
            return None;
        }
        let mut fields = Reader::new(bytes.slice_ref(content.strip_prefix(MAGIC)?));
        let fingerprint = fields.u64().ok()?;
        let index = Index(fields.u64().ok()?);
        let term = Term(fields.u64().ok()?);
        let outline = LogOutline::decode(&mut fields)?;
        Some((PageIndex { index, term, outline, state: fields.take_all() }, fingerprint))
    }
}

/// Owns the name `page-cache`, and keeps the directory locked. Dropping the value removes the file, unless
/// [`PageCacheFile::keep`] was called.
pub struct PageCacheFile {
    writer: PageIndexWriter,
    is_kept: bool,
    _lock: Arc<DataDirectoryLock>,
}

impl PageCacheFile {
    /// Returns a writer for the index of this file.
    pub fn index_writer(&self) -> PageIndexWriter {
        self.writer.clone()
    }

    /// Leaves the file for the next start, which uses it only if its index has been written.
    pub fn keep(mut self) {
        self.is_kept = true;
    }
}

impl Drop for PageCacheFile {
    fn drop(&mut self) {
        if !self.is_kept && self.writer.is_file_in_place() {
            // If the removal fails, the next start removes the file.
            let _ = fs::remove_file(self.writer.dir.join(PAGE_CACHE));
        }
    }
}

/// Writes the file `page-index`, without holding the lock of the directory.
///
/// A stop that runs out of time does not wait for the writer, but removes the page file before it unlocks the
/// directory. An index that appears after that has the fingerprint of the removed file, and is never used.
#[derive(Clone)]
pub struct PageIndexWriter {
    dir: PathBuf,
    /// The device and the inode of the page file.
    identity: (u64, u64),
}

impl PageIndexWriter {
    /// Writes the index durably. The page file must be durable and still open, and the log must be closed.
    pub fn write(&self, index: &PageIndex) -> io::Result<()> {
        // The check comes second, so that it proves that the directory was locked during the fingerprint.
        let fingerprint = fingerprint(&self.dir)?;
        if !self.is_file_in_place() {
            return Err(io::Error::other(format!("{PAGE_CACHE} was removed or replaced")));
        }
        write_file(&Disk, &self.dir, PAGE_INDEX, &index.encode(fingerprint))
    }

    fn is_file_in_place(&self) -> bool {
        fs::metadata(self.dir.join(PAGE_CACHE)).is_ok_and(|found| (found.dev(), found.ino()) == self.identity)
    }
}

impl LockedDirectory {
    /// Opens the pages that a clean stop has kept, and removes their index durably. Returns `None` if there
    /// is no index. An error says why the pages cannot be used.
    pub fn reopen_page_cache(&self) -> io::Result<Option<(PageCacheFile, File, PageIndex)>> {
        let path = self.path.join(PAGE_INDEX);
        let decoded = match Disk.size(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Ok(size) if size > INDEX_BYTES_MAX => None,
            _ => PageIndex::decode(Disk.read(&path)?.into()),
        };
        let Some((index, expected)) = decoded else {
            return Err(io::Error::other(format!("{PAGE_INDEX} is damaged, or has another format")));
        };
        if fingerprint(&self.path)? != expected {
            return Err(io::Error::other("files of the directory were changed or copied after the stop"));
        }
        Disk.remove(&path)?;
        Disk.sync_dir(&self.path)?;
        let (owner, file) = self.open_page_cache(false)?;
        Ok(Some((owner, file, index)))
    }

    /// Creates an empty page file. An old file is removed instead of truncated, because a hard link in a copy
    /// of the directory may share it.
    pub fn create_page_cache(&self) -> Result<(PageCacheFile, File), Error> {
        // Freeing a large file would delay the start. The kernel frees a removed file only when its last
        // descriptor is closed, which another thread can do. If no thread starts, this thread closes it.
        let old = hold_if_room(&self.path.join(PAGE_CACHE), self.fs.free_space(&self.path));
        self.remove_page_cache();
        if let Some(old) = old {
            let _ = std::thread::Builder::new().name("dqlite/free".into()).spawn(move || drop(old));
        }
        self.open_page_cache(true).map_err(|e| Error::disk("create", &self.path.join(PAGE_CACHE), &e))
    }

    /// Removes the page file and its index. The removal need not be durable, because the fingerprint of an
    /// index that comes back in a crash matches only an unchanged directory.
    pub fn remove_page_cache(&self) {
        for name in [PAGE_INDEX, PAGE_CACHE] {
            if let Err(error) = remove_if_present(&Disk, &self.path.join(name)) {
                tracing::warn!(name, %error, "cannot remove a file that is not needed");
            }
        }
    }

    fn open_page_cache(&self, is_new: bool) -> io::Result<(PageCacheFile, File)> {
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).create_new(is_new).mode(0o600);
        let file = open_existing(&mut options, &self.path.join(PAGE_CACHE))?;
        let found = file.metadata()?;
        let owner = PageCacheFile {
            writer: PageIndexWriter { dir: self.path.clone(), identity: (found.dev(), found.ino()) },
            is_kept: false,
            _lock: Arc::clone(&self.lock),
        };
        Ok((owner, file))
    }
}

/// Opens an old page file if it is large, and if the disk with `free_bytes` has ample room for a new page
/// file beside it. On a fuller disk, the start may need the space of the old file at once.
fn hold_if_room(path: &Path, free_bytes: Option<u64>) -> Option<File> {
    let size = fs::metadata(path).ok()?.len();
    if size < FREED_IN_BACKGROUND_FROM || free_bytes? / 2 < size {
        return None;
    }
    open_existing(fs::OpenOptions::new().read(true), path).ok()
}

/// Returns a hash that changes whenever the page file, a segment, a snapshot or the term and vote change.
fn fingerprint(dir: &Path) -> io::Result<u64> {
    let mut names = Disk.list(dir)?;
    names.sort_unstable();
    let mut facts = Vec::new();
    for name in names.iter().filter_map(|name| name.to_str()) {
        let is_log = !matches!(StoreFileName::parse(name), StoreFileName::Foreign | StoreFileName::Temporary);
        if is_log || name == PAGE_CACHE || metadata::NAMES.contains(&name) {
            let found = fs::metadata(dir.join(name))?;
            facts.put_slice(name.as_bytes());
            for number in [found.len(), found.ino(), found.ctime() as u64, found.ctime_nsec() as u64] {
                facts.put_u64_le(number);
            }
        }
    }
    Ok(XxHash3_64::oneshot(&facts))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_old_file_on_a_disk_with_room_is_freed_in_the_background() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(PAGE_CACHE);
        let is_held = |free_bytes| hold_if_room(&path, free_bytes).is_some();
        assert!(!is_held(Some(u64::MAX)));
        let file = File::create(&path).unwrap();
        assert!(!is_held(Some(u64::MAX)));
        file.set_len(FREED_IN_BACKGROUND_FROM).unwrap();
        assert!(is_held(Some(2 * FREED_IN_BACKGROUND_FROM)));
        assert!(!is_held(Some(2 * FREED_IN_BACKGROUND_FROM - 1)));
        assert!(!is_held(None));
    }
}
