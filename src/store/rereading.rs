//! Reads the log and the newest snapshot again while the node runs.
//!
//! A running node needs to reread its files in two rare cases. In disk mode, it looks there for the content
//! of a page that is damaged in its page file. And if a leader contradicts entries that the node has already
//! applied, the node reloads its snapshot to undo them. Both jobs take long, so they run on the caller's
//! thread and delay no request to the store. The store's own threads may rename or remove files meanwhile.

use super::file_names::DataDirectoryListing;
use super::fs::{Disk, Fs};
use super::segment::{HEADER_SIZE, Segment};
use super::snapshot;
use crate::raft::{Entry, Index};
use std::io::Read;
use std::path::Path;

/// Returns the intact entries of all readable segments in `dir`, starting with the newest segments.
pub fn reread_entries(dir: &Path) -> impl Iterator<Item = Entry> {
    let scan = move || DataDirectoryListing::scan(&Disk, dir).unwrap_or_default();
    let open = scan().open.into_iter().map(|name| name.to_string());
    // List the closed segments only after the open ones were read, to find a segment that was just closed.
    let closed = std::iter::once_with(scan).flat_map(|listing| listing.closed.into_iter().rev());
    let names = open.chain(closed.map(|name| name.to_string()));
    let files = names.filter_map(move |name| Disk.read(&dir.join(name)).ok());
    files
        .filter(|bytes| bytes.len() > HEADER_SIZE)
        .flat_map(|bytes| Segment::parse(bytes.into()).into_entries())
}

/// Passes the content of the newest snapshot in `dir` to `read`. Returns the snapshot's index and the result
/// of `read`, or `None` if there is no snapshot.
pub fn reread_snapshot<T>(
    dir: &Path,
    read: impl FnOnce(&mut dyn Read) -> Result<T, String>,
) -> Result<Option<(Index, T)>, String> {
    let listing = DataDirectoryListing::scan(&Disk, dir).map_err(|error| error.to_string())?;
    let Some(name) = listing.snapshots.last().copied() else { return Ok(None) };
    let (_, result) = snapshot::read(&Disk, dir, name, read)?;
    Ok(Some((name.index, result)))
}
