//! Old segments that are hidden while the node is stopped, as `hidden-SEGMENT-before-SNAPSHOT`.
//!
//! C dqlite and releases before 0.1.2 would send a staged commit in them to followers that cannot apply it.
//! But this release needs them after a restart: for followers and backups that are behind, and for the
//! outcome of a commit. The snapshot contains all their entries, so losing them harms no data. Each rename is
//! durable before the next, so a crash leaves no gap in the log.

use super::list::{ClosedName, Listing, Name, SnapshotName};
use super::{LockedDirectory, Store};
use crate::raft::Index;
use std::io;

fn hidden_name(segment: ClosedName, snapshot: SnapshotName) -> String {
    format!("hidden-{segment}-before-{snapshot}")
}

fn parse(name: &str) -> Option<(ClosedName, SnapshotName)> {
    let (segment, snapshot) = name.strip_prefix("hidden-")?.split_once("-before-")?;
    match (Name::parse(segment), Name::parse(snapshot)) {
        (Name::Closed(segment), Name::SnapshotData(snapshot)) => Some((segment, snapshot)),
        _ => None,
    }
}

impl Store {
    /// Hides the oldest segments up to the one with the entry `index`. Fails unless the durable snapshot at
    /// `snapshot_index` contains them. Waits for the disk, so it is only for a node that stops.
    pub fn hide_log_through(&self, index: Index, snapshot_index: Index) -> io::Result<()> {
        let LockedDirectory { fs, path, .. } = &self.directory;
        let Listing { closed, snapshots, .. } = Listing::scan(&**fs, path)?;
        let snapshot = *snapshots.last().ok_or(io::ErrorKind::NotFound)?;
        for segment in closed.into_iter().take_while(|name| name.first <= index) {
            if segment.last > snapshot_index {
                return Err(io::Error::other("its segment has entries after the snapshot"));
            }
            match fs.rename(&path.join(segment.to_string()), &path.join(hidden_name(segment, snapshot))) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                // The snapshot thread may have removed it.
                _ => fs.sync_dir(path)?,
            }
        }
        Ok(())
    }
}

impl LockedDirectory {
    /// Returns hidden segments to the log before it is loaded. Removes them instead if another program has
    /// replaced their snapshot or the entries after them.
    pub fn reveal_log(&self) -> io::Result<()> {
        let LockedDirectory { fs, path, .. } = self;
        let mut hidden: Vec<_> = fs.list(path)?.iter().filter_map(|name| parse(name.to_str()?)).collect();
        if hidden.is_empty() {
            return Ok(());
        }
        hidden.sort_unstable();
        let Listing { closed, snapshots, .. } = Listing::scan(&**fs, path)?;
        // In a directory that has lost its snapshots, they may help a recovery.
        let Some(newest) = snapshots.last() else { return Ok(()) };
        let mut first = closed.first().map_or(newest.index.next(), |oldest| oldest.first);
        for (segment, snapshot) in hidden.into_iter().rev() {
            let file = path.join(hidden_name(segment, snapshot));
            if snapshot == *newest && segment.last.0.checked_add(1) == Some(first.0) {
                fs.rename(&file, &path.join(segment.to_string()))?;
                fs.sync_dir(path)?;
                first = segment.first;
            } else if snapshot <= *newest {
                fs.remove(&file)?;
            }
        }
        Ok(())
    }
}
