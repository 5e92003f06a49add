//! Lists every file that can appear in a data directory, with the code and the description that `dqlite
//! check` prints for the file.
//!
//! Many modules write files into a data directory. If `dqlite check` or the manual kept a list of its own, a
//! new file would be reported as "not a file of dqlite", and an operator might delete it. So [`FILES`] is the
//! only list. Its rows use the same constants and the same parser ([`StoreFileName`]) as a starting node, and
//! a test compares the rows with `docs/reference/data-directory.md` and the manual page `dqlite-data.5`.
//!
//! To add a file, add a row here and to both documents.

use super::configuration_file::NEWEST_CONFIGURATION;
use super::copy_detection::FILE_IDENTITY;
use super::directory::{AMNESIA_MARK, CLONE_MARK, ENCRYPTION_MARK, LOCK_NAME, OTHER_CLUSTER_MARK};
use super::dropped_log::is_dropped;
use super::file_names::StoreFileName;
use super::id_file::ID_FILE;
use super::lease_mark::LEASE_MARK;
use super::metadata;
use super::page_cache::{PAGE_CACHE, PAGE_INDEX};
use super::position_files::{COMMITTED, RECOVERY_STARTED, TERM_STARTS};
use super::set_aside::{CORRUPT_PREFIX, REASON_FILE, REMOVED_PREFIX};

// The following files are written by layers above the store.

/// Name of the identity file in go-dqlite's format.
pub const INFO: &str = "info.yaml";
/// Name of the file with the list of servers in go-dqlite's format.
pub const CLUSTER: &str = "cluster.yaml";
/// Name of an empty file that exists until the cluster has accepted the server, as in go-dqlite.
pub const JOIN: &str = "join";
/// Name of the file in which a recovery leaves the new list of servers. It exists until a server has started
/// with the directory.
pub const RECOVERED: &str = "recovered.yaml";
/// Name of the file with the address and the id of a `dqlite_server`.
pub const SERVER_INFO: &str = "server-info";
/// Name of the file with the list of servers of a `dqlite_server`.
pub const NODE_STORE: &str = "node-store";
/// Name of the file that holds the plan of a bootstrap, from the time the server is prepared until its node
/// has started.
pub const BOOTSTRAP_PLAN: &str = "founding.yaml";
/// Name of the file with the address at which a node that may be a clone has seen its cluster running.
pub const WAITING_CLONE_MARK: &str = "cluster-seen-at";
/// Name of the file that keeps a node from serving, because a forced recovery has left it out.
pub const LEFT_OUT_MARK: &str = "left-out";

/// The role of a file in a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// `metadata1` or `metadata2`, which hold the term and the vote.
    Metadata,
    /// The lock file `dqlite-lock`.
    Lock,
    /// The content of a snapshot.
    Snapshot,
    /// The `.meta` file of a snapshot, which holds the snapshot's configuration.
    SnapshotMeta,
    /// A complete part of the log, whose name gives its first and last index.
    ClosedSegment,
    /// A part of the log that was still being written, or an empty file that was prepared for that purpose.
    OpenSegment {
        /// The number of entries before the first damage, or `None` if the file is unreadable or has an
        /// unknown format.
        entries: Option<u64>,
        /// Whether a damaged batch follows those entries.
        is_torn: bool,
    },
    /// A leftover of an interrupted operation or a part of an incomplete snapshot. The next start removes the
    /// file or moves it away.
    Unfinished,
    /// A damaged segment that an earlier start has renamed to `corrupt-*`.
    SetAside,
    /// A subdirectory `removed-N` with files that a repair or a start has moved away.
    Removed,
    /// A subdirectory `dropped-INDEX-TERM`, which preserves committed entries that a leader lacked.
    Dropped,
    /// The file `past-unknown`: the server may have forgotten votes or entries, and must not vote.
    AmnesiaMark,
    /// A file with a server's identity or with a list of servers. An empty file counts as missing.
    Identity,
    /// Another file of dqlite, which is not part of the log.
    Auxiliary,
    /// A file that dqlite does not write.
    Foreign,
}

/// One row of the table [`FILES`].
#[derive(Debug)]
pub(super) struct FileTableRow {
    /// The names of the files as the manual spells them. Capital letters and `*` stand for a variable part.
    names: &'static [&'static str],
    /// The code in the output of `dqlite check --json`. Scripts rely on the code, so it must never change.
    pub(super) code: &'static str,
    pub(super) kind: FileKind,
    /// The description in the output of `dqlite check`.
    pub(super) text: &'static str,
}

const fn row(
    names: &'static [&'static str],
    code: &'static str,
    kind: FileKind,
    text: &'static str,
) -> FileTableRow {
    FileTableRow { names, code, kind, text }
}

const OPEN: &str = "open-N";
const CLOSED: &str = "FIRST-LAST";
const SNAPSHOT: &str = "snapshot-TERM-INDEX-TIME";
const SNAPSHOT_META: &str = "snapshot-TERM-INDEX-TIME.meta";
const TEMPORARY: &str = "tmp-*";
const CORRUPT: &str = "corrupt-TIME-NAME";
const REMOVED: &str = "removed-N";
const DROPPED: &str = "dropped-INDEX-TERM";

/// All files of a data directory.
static FILES: &[FileTableRow] = {
    use FileKind::{
        AmnesiaMark, Auxiliary, ClosedSegment, Dropped, Foreign, Identity, Lock, Metadata, OpenSegment,
        Removed, SetAside, Snapshot, SnapshotMeta, Unfinished,
    };
    &[
        row(&metadata::NAMES, "metadata", Metadata, "term and vote"),
        // `FoundFile::describe` refines the code and the text by the content of the segment.
        row(&[OPEN], "open_segment", OpenSegment { entries: None, is_torn: false }, "log, open"),
        row(&[CLOSED, "hidden-SEGMENT-before-SNAPSHOT"], "closed_segment", ClosedSegment, "log"),
        row(&[SNAPSHOT], "snapshot", Snapshot, "snapshot"),
        row(&[SNAPSHOT_META], "snapshot_meta", SnapshotMeta, "configuration of a snapshot"),
        row(
            &[TEMPORARY, ".probe", ".probe_fallocate"],
            "unfinished",
            Unfinished,
            "incomplete, taken away by the next start",
        ),
        row(&[LOCK_NAME], "lock", Lock, "lock"),
        row(&[ID_FILE], "cluster_id", Auxiliary, "id of the cluster"),
        row(
            &[AMNESIA_MARK],
            "amnesia_mark",
            AmnesiaMark,
            "gives no votes until a leader has brought it up to date",
        ),
        row(
            &[COMMITTED],
            "commit_position",
            Auxiliary,
            "how much of the log readers may see without a leader",
        ),
        row(&[FILE_IDENTITY], "file_identity", Auxiliary, "shows whether this directory is a copy"),
        row(&[TERM_STARTS], "term_starts", Auxiliary, "where the terms in the snapshot began"),
        row(&[NEWEST_CONFIGURATION], "newest_configuration", Auxiliary, "copy of the newest list of servers"),
        row(
            &[PAGE_CACHE, PAGE_INDEX],
            "page_cache",
            Auxiliary,
            "cache of disk mode, rebuilt if it is deleted",
        ),
        row(&[DROPPED], "dropped_entries", Dropped, "committed entries that the cluster has lost: keep them"),
        row(&[CORRUPT], "set_aside", SetAside, "damaged, set aside by an earlier start"),
        row(&[REMOVED], "removed_files", Removed, "files that a repair or a start has moved away"),
        row(&[REASON_FILE], "set_aside_reason", Auxiliary, "why the files of this directory were set aside"),
        row(&[INFO, SERVER_INFO], "identity", Identity, "id and address of this server"),
        row(&[CLUSTER, NODE_STORE], "server_list", Identity, "servers that were in the cluster last"),
        row(&[JOIN], "join_mark", Auxiliary, "the server has yet to join its cluster"),
        row(&[RECOVERED], "recovery_list", Identity, "servers of a recovery, for the next start"),
        row(&[RECOVERY_STARTED], "recovery_mark", Auxiliary, "the server has started since a recovery"),
        row(&[BOOTSTRAP_PLAN], "founding_list", Identity, "servers of a cluster that is being founded"),
        row(
            &[OTHER_CLUSTER_MARK],
            "other_cluster_mark",
            Auxiliary,
            "another cluster has counted this founder as a member",
        ),
        row(&[LEFT_OUT_MARK], "left_out_mark", Auxiliary, "left out of a recovery, and serves nobody"),
        row(&[CLONE_MARK], "copy_mark", Auxiliary, "this server runs with another directory"),
        row(
            &[WAITING_CLONE_MARK],
            "waiting_copy_mark",
            Auxiliary,
            "may be a copy, and stays out of the cluster that it has seen",
        ),
        row(
            &[LEASE_MARK],
            "lease_mark",
            Auxiliary,
            "has granted read leases, so the next start waits 150 ms",
        ),
        row(&[ENCRYPTION_MARK], "tls_mark", Auxiliary, "the node has had TLS, and refuses to start without"),
        row(
            &["cluster.crt", "cluster.key", "cluster.rights"],
            FOREIGN.code,
            Foreign,
            "for TLS, read if the program names it",
        ),
        row(&["database"], FOREIGN.code, Foreign, "left by the disk mode of C dqlite, ignored"),
    ]
};

/// The row for every file that [`FILES`] does not list.
const FOREIGN: FileTableRow = row(&[], "foreign", FileKind::Foreign, "not a file of dqlite, ignored");

/// Returns the row for the file `name`, which has `size` bytes. `is_unfinished` says that a start would take
/// the file away despite its name, such as a snapshot without its `.meta` file.
pub(super) fn find(name: &str, size: u64, is_unfinished: bool) -> &'static FileTableRow {
    let listed_as = match StoreFileName::parse(name) {
        _ if is_unfinished => TEMPORARY,
        StoreFileName::Closed(_) => CLOSED,
        StoreFileName::Open(_) => OPEN,
        StoreFileName::SnapshotData(_) => SNAPSHOT,
        StoreFileName::SnapshotMeta(_) => SNAPSHOT_META,
        StoreFileName::Temporary => TEMPORARY,
        StoreFileName::Foreign if name.starts_with(CORRUPT_PREFIX) => CORRUPT,
        StoreFileName::Foreign if name.starts_with(REMOVED_PREFIX) => REMOVED,
        StoreFileName::Foreign if is_dropped(name) => DROPPED,
        // No fixed name has a capital letter. A file that is literally called `open-N` is not a segment.
        StoreFileName::Foreign if name.contains(char::is_uppercase) => return &FOREIGN,
        StoreFileName::Foreign => name,
    };
    match FILES.iter().find(|row| row.names.contains(&listed_as)) {
        Some(row) if row.kind != FileKind::Identity || size > 0 => row,
        _ => &FOREIGN,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn document(name: &str) -> String {
        std::fs::read_to_string(format!("{}/docs/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
    }

    fn in_backticks(cell: &str) -> impl Iterator<Item = &str> {
        cell.split('`').skip(1).step_by(2)
    }

    #[test]
    fn the_manual_lists_the_same_files_and_codes() {
        let manual = document("reference/data-directory.md");
        let table = manual.lines().skip_while(|line| !line.starts_with("| File |")).skip(2);
        let mut documented = BTreeSet::new();
        for line in table.take_while(|line| line.starts_with('|')) {
            let cells: Vec<&str> = line.split('|').collect();
            let code = in_backticks(cells[2]).next().unwrap();
            documented.extend(in_backticks(cells[1]).map(|name| (name, code)));
        }
        let listed = FILES.iter().flat_map(|row| row.names.iter().map(|name| (*name, row.code)));
        assert_eq!(documented, listed.collect());
    }

    #[test]
    fn the_manual_page_lists_the_same_files() {
        let page = document("man/dqlite-data.5");
        let items = page.lines().filter_map(|line| line.strip_prefix(".It Pa "));
        let documented: BTreeSet<&str> = items.flat_map(|item| item.split(" , ")).collect();
        assert_eq!(documented, FILES.iter().flat_map(|row| row.names).copied().collect());
    }

    #[test]
    fn a_pattern_is_no_file_name_and_an_empty_identity_is_missing() {
        let code = |name, size| find(name, size, false).code;
        assert_eq!([code("open-1", 1), code(OPEN, 1)], ["open_segment", "foreign"]);
        assert_eq!([code(INFO, 1), code(INFO, 0), code(JOIN, 0)], ["identity", "foreign", "join_mark"]);
    }
}
