//! Parses and formats the names of the files in a data directory, and sorts a directory's files by kind.
//!
//! A data directory has no index file. The names alone tell which files make up the Raft log and the
//! snapshots, and in which order. The log is split into files called *segments*: an open segment may still be
//! appended to, and a closed segment is complete.
//!
//! ```text
//! open-N                              open segment, N = 1, 2, ...
//! FFFFFFFFFFFFFFFF-EEEEEEEEEEEEEEEE   closed segment: first and last index, decimal, at least 16 digits
//! snapshot-T-I-S                      content of a snapshot: term, index, monotonic clock in milliseconds
//! snapshot-T-I-S.meta                 cluster configuration of that snapshot
//! hidden-SEGMENT-before-SNAPSHOT      closed segment that C dqlite does not see; read, but never written
//! tmp-*, .probe, .probe_fallocate     unfinished file, which is removed at startup
//! ```
//!
//! A name is recognised only if it is spelt exactly as this module would format it. For example, `open-1` is
//! a segment, but `open-01` and `open-1.bak` are not. A starting node neither reads nor removes an
//! unrecognised file, so an operator's own files are safe. Files with fixed names, such as `metadata1`,
//! `metadata2`, `dqlite-lock` and those of [`position_files`](super::position_files), also count as
//! unrecognised here; the modules that own them open them by name.
//!
//! A segment with the prefix `hidden-` is still part of the log, and gets its usual name back at startup.

use super::fs::Fs;
use crate::raft::{Index, Term};
use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::path::Path;

/// Names that are longer than this many bytes are not recognised. Neither implementation creates such names,
/// and C dqlite has no room to store them.
const NAME_LEN_MAX: usize = 127;

/// Prefix of a file that is still being written. The file gets its final name when it is complete.
pub(super) const TEMPORARY_PREFIX: &str = "tmp-";

/// Temporary files that C dqlite creates to test the features of the file system.
const PROBES: [&str; 2] = [".probe", ".probe_fallocate"];

/// The name of a closed segment, which gives its first and last index. Names sort by first index, and then by
/// last index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClosedName {
    pub(super) first: Index,
    pub(super) last: Index,
    /// If the name is `hidden-SEGMENT-before-SNAPSHOT`, the snapshot in that name. A start renames such a
    /// file to `SEGMENT`.
    ///
    /// A stored directory can have such names for segments that a snapshot covers, and that hold transactions
    /// which span several log entries. C dqlite (Canonical's original C implementation) cannot read those
    /// entries, and ignores a file with such a name.
    pub(super) hidden_before: Option<SnapshotName>,
}

impl ClosedName {
    pub(super) fn new(first: Index, last: Index) -> ClosedName {
        ClosedName { first, last, hidden_before: None }
    }

    /// Returns the name of this segment without the `hidden-` prefix and the snapshot.
    pub(super) fn revealed(&self) -> ClosedName {
        ClosedName::new(self.first, self.last)
    }

    /// Returns the number of entries that the name implies, or `None` if the indexes are out of order or
    /// overflow.
    pub(super) fn count(&self) -> Option<u64> {
        self.last.0.checked_add(1)?.checked_sub(self.first.0)
    }
}

/// The name `open-N` of an open segment. The counter N restarts at 1 whenever the node starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OpenName(pub(super) u64);

/// The name of the file with a snapshot's content. Names sort from the oldest snapshot to the newest.
///
/// The timestamp comes from a clock that restarts at each boot of the machine, so it only orders snapshots
/// with the same term and index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SnapshotName {
    pub(super) term: Term,
    pub(super) index: Index,
    pub(super) timestamp_ms: u64,
}

impl SnapshotName {
    /// Returns the name of the snapshot's `.meta` file, which holds the configuration.
    pub(super) fn meta(&self) -> String {
        format!("{self}.meta")
    }
}

impl fmt::Display for ClosedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.hidden_before {
            None => write!(f, "{:016}-{:016}", self.first.0, self.last.0),
            Some(snapshot) => write!(f, "hidden-{}-before-{snapshot}", self.revealed()),
        }
    }
}

impl fmt::Display for OpenName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "open-{}", self.0)
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "snapshot-{}-{}-{}", self.term, self.index, self.timestamp_ms)
    }
}

/// A parsed file name. `Foreign` stands for every name that this module does not recognise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StoreFileName {
    Closed(ClosedName),
    Open(OpenName),
    SnapshotData(SnapshotName),
    SnapshotMeta(SnapshotName),
    Temporary,
    Foreign,
}

impl StoreFileName {
    pub(super) fn parse(name: &str) -> StoreFileName {
        if name.len() > NAME_LEN_MAX {
            return StoreFileName::Foreign;
        }
        if name.starts_with(TEMPORARY_PREFIX) || PROBES.contains(&name) {
            return StoreFileName::Temporary;
        }
        let known = StoreFileName::parse_segment(name).or_else(|| StoreFileName::parse_snapshot(name));
        known.or_else(|| StoreFileName::parse_hidden(name)).unwrap_or(StoreFileName::Foreign)
    }

    fn parse_hidden(name: &str) -> Option<StoreFileName> {
        let (segment, snapshot) = name.strip_prefix("hidden-")?.split_once("-before-")?;
        match (StoreFileName::parse_segment(segment)?, StoreFileName::parse_snapshot(snapshot)?) {
            (StoreFileName::Closed(segment), StoreFileName::SnapshotData(snapshot)) => {
                Some(StoreFileName::Closed(ClosedName { hidden_before: Some(snapshot), ..segment }))
            }
            _ => None,
        }
    }

    fn parse_segment(name: &str) -> Option<StoreFileName> {
        if let Some(counter) = name.strip_prefix("open-") {
            let open = OpenName(counter.parse().ok()?);
            return (open.0 >= 1 && open.to_string() == name).then_some(StoreFileName::Open(open));
        }
        let (first, last) = name.split_once('-')?;
        let closed = ClosedName::new(Index(first.parse().ok()?), Index(last.parse().ok()?));
        let sound = closed.first.0 >= 1 && closed.first <= closed.last && closed.to_string() == name;
        sound.then_some(StoreFileName::Closed(closed))
    }

    fn parse_snapshot(name: &str) -> Option<StoreFileName> {
        let (data, is_meta) = match name.strip_suffix(".meta") {
            Some(data) => (data, true),
            None => (name, false),
        };
        let mut parts = data.strip_prefix("snapshot-")?.splitn(3, '-').map(|part| part.parse().ok());
        let snapshot = SnapshotName {
            term: Term(parts.next()??),
            index: Index(parts.next()??),
            timestamp_ms: parts.next()??,
        };
        let kind = if is_meta { StoreFileName::SnapshotMeta } else { StoreFileName::SnapshotData };
        (snapshot.to_string() == data).then_some(kind(snapshot))
    }
}

/// The files of a data directory, grouped by kind. Segments and snapshots are sorted from oldest to newest.
#[derive(Debug, Clone, Default)]
pub(super) struct DataDirectoryListing {
    /// The usable snapshots: both files exist, and the content file is not empty.
    pub(super) snapshots: Vec<SnapshotName>,
    /// Snapshots whose content file is empty or has no `.meta` file. A content file gets its name only when
    /// it is complete, so each of these snapshots was usable once.
    pub(super) broken_snapshots: Vec<SnapshotName>,
    /// `.meta` files whose content file is lost.
    pub(super) lone_meta: Vec<String>,
    /// The closed segments, including those named `hidden-*`.
    pub(super) closed: Vec<ClosedName>,
    pub(super) open: Vec<OpenName>,
    /// Temporary files that an interrupted operation has left behind.
    pub(super) leftovers: Vec<String>,
    /// Files that belong neither to a usable snapshot nor to the log. They are removed or moved away only
    /// after the directory has loaded successfully.
    pub(super) orphans: Vec<String>,
}

impl DataDirectoryListing {
    /// Lists and classifies the files in `dir`.
    pub(super) fn scan(fs: &dyn Fs, dir: &Path) -> io::Result<DataDirectoryListing> {
        let mut listing = DataDirectoryListing::default();
        let mut data = BTreeSet::new();
        let mut meta = BTreeSet::new();
        for name in fs.list(dir)? {
            let Some(name) = name.to_str() else { continue };
            match StoreFileName::parse(name) {
                StoreFileName::Closed(closed) => listing.closed.push(closed),
                StoreFileName::Open(open) => listing.open.push(open),
                StoreFileName::SnapshotData(snapshot) => {
                    data.insert(snapshot);
                }
                StoreFileName::SnapshotMeta(snapshot) => {
                    meta.insert(snapshot);
                }
                StoreFileName::Temporary => listing.leftovers.push(name.to_owned()),
                StoreFileName::Foreign => {}
            }
        }
        listing.closed.sort_unstable();
        listing.open.sort_unstable();
        // A new snapshot's `.meta` file is written while the content still has a temporary name. So if there
        // are temporary files, a `.meta` file without content is a leftover of a crash rather than a sign of
        // damage.
        let lone_meta = meta.difference(&data).map(SnapshotName::meta);
        if listing.leftovers.is_empty() {
            listing.lone_meta.extend(lone_meta);
            listing.orphans.clone_from(&listing.lone_meta);
        } else {
            listing.leftovers.splice(0..0, lone_meta);
        }
        for snapshot in data {
            let has_meta = meta.contains(&snapshot);
            if has_meta && fs.size(&dir.join(snapshot.to_string()))? > 0 {
                listing.snapshots.push(snapshot);
                continue;
            }
            listing.broken_snapshots.push(snapshot);
            listing.orphans.push(snapshot.to_string());
            if has_meta {
                listing.orphans.push(snapshot.meta());
            }
        }
        listing.omit_replaced_hidden();
        Ok(listing)
    }

    /// Returns whether the directory has any segment or snapshot content, even an unusable snapshot.
    pub(super) fn has_history(&self) -> bool {
        let has_snapshot = !self.snapshots.is_empty() || !self.broken_snapshots.is_empty();
        has_snapshot || !self.closed.is_empty() || !self.open.is_empty()
    }

    /// Drops from `closed` the `hidden-*` segments that are obsolete. C dqlite does not see such segments,
    /// and may have replaced the log to which they belonged.
    fn omit_replaced_hidden(&mut self) {
        let snapshot_index = self.snapshots.last().map_or(Index(0), |snapshot| snapshot.index);
        let first_visible =
            self.closed.iter().find(|name| name.hidden_before.is_none()).map(|name| name.first);
        // If only hidden segments exist and they end before the snapshot, they must be dropped too. Otherwise
        // an open segment would be mistaken for their continuation.
        let ends_early = self.closed.last().is_some_and(|name| name.last < snapshot_index);
        let is_replaced = |name: &ClosedName| {
            name.hidden_before.is_some() && first_visible.map_or(ends_early, |first| name.last >= first)
        };
        let contained = self.closed.iter().filter(|name| is_replaced(name) && name.last <= snapshot_index);
        self.orphans.extend(contained.map(ClosedName::to_string));
        self.closed.retain(|name| !is_replaced(name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::fs::Disk;

    #[test]
    fn names_are_understood_only_as_the_writer_spells_them() {
        let closed = |first, last| StoreFileName::Closed(ClosedName::new(Index(first), Index(last)));
        let snapshot = SnapshotName { term: Term(1), index: Index(448), timestamp_ms: 2_902_600 };
        let long = format!("tmp-{}", "x".repeat(124));
        for (name, expected) in [
            ("open-1", StoreFileName::Open(OpenName(1))),
            ("open-12", StoreFileName::Open(OpenName(12))),
            ("open-", StoreFileName::Foreign),
            ("open-0", StoreFileName::Foreign),
            ("open-01", StoreFileName::Foreign),
            ("open-+1", StoreFileName::Foreign),
            ("open-1.bak", StoreFileName::Foreign),
            ("open-18446744073709551616", StoreFileName::Foreign),
            ("0000000000000001-0000000000000001", closed(1, 1)),
            ("0000000000000002-10000000000000000", closed(2, 10_000_000_000_000_000)),
            ("1-1", StoreFileName::Foreign),
            ("00000000000000001-0000000000000001", StoreFileName::Foreign),
            ("0000000000000002-0000000000000001", StoreFileName::Foreign),
            ("0000000000000000-0000000000000001", StoreFileName::Foreign),
            ("0000000000000001-0000000000000001x", StoreFileName::Foreign),
            ("snapshot-1-448-2902600", StoreFileName::SnapshotData(snapshot)),
            ("snapshot-1-448-2902600.meta", StoreFileName::SnapshotMeta(snapshot)),
            ("snapshot-1-448-02902600", StoreFileName::Foreign),
            ("snapshot-1-448", StoreFileName::Foreign),
            ("snapshot-1-448-2902600-1", StoreFileName::Foreign),
            ("snapshot-1-448-2902600.meta.meta", StoreFileName::Foreign),
            ("tmp-anything", StoreFileName::Temporary),
            (".probe", StoreFileName::Temporary),
            (&long[..127], StoreFileName::Temporary),
            (long.as_str(), StoreFileName::Foreign),
            ("metadata1", StoreFileName::Foreign),
            ("dqlite-lock", StoreFileName::Foreign),
            ("corrupt-1-open-1", StoreFileName::Foreign),
        ] {
            assert_eq!(StoreFileName::parse(name), expected, "{name}");
        }
    }

    #[test]
    fn a_spelt_name_is_understood() {
        let closed = ClosedName::new(Index(7), Index(u64::MAX));
        assert_eq!(StoreFileName::parse(&closed.to_string()), StoreFileName::Closed(closed));
        assert_eq!(
            StoreFileName::parse(&OpenName(u64::MAX).to_string()),
            StoreFileName::Open(OpenName(u64::MAX))
        );
    }

    #[test]
    fn a_snapshot_counts_with_both_files_and_data_only() {
        let dir = tempfile::tempdir().unwrap();
        for (name, content) in [
            ("snapshot-1-5-30", "x"),
            ("snapshot-1-5-30.meta", "x"),
            ("snapshot-2-4-10", "x"),
            ("snapshot-2-4-10.meta", "x"),
            ("snapshot-1-5-4", "x"),
            ("snapshot-1-5-4.meta", ""),
            ("snapshot-3-9-1", ""),
            ("snapshot-3-9-1.meta", "x"),
            ("snapshot-3-8-1", "x"),
            ("snapshot-3-7-1.meta", "x"),
            ("tmp-a", "x"),
            ("foreign", "x"),
        ] {
            std::fs::write(dir.path().join(name), content).unwrap();
        }
        let mut listing = DataDirectoryListing::scan(&Disk, dir.path()).unwrap();
        let names: Vec<_> = listing.snapshots.iter().map(SnapshotName::to_string).collect();
        assert_eq!(names, ["snapshot-1-5-4", "snapshot-1-5-30", "snapshot-2-4-10"]);
        listing.orphans.sort();
        let orphans = ["snapshot-3-8-1", "snapshot-3-9-1", "snapshot-3-9-1.meta"];
        assert_eq!(
            (listing.orphans, listing.leftovers),
            (orphans.map(String::from).into(), vec!["snapshot-3-7-1.meta".into(), "tmp-a".into()])
        );
    }
}
