//! Marks a data directory as a clone, so that no node starts with it again.
//!
//! A *clone* is a copy of a server's data directory that was started at another address. It has the same
//! server id as its *original*, so the two nodes could vote twice. A clone halts when its original answers at
//! the old address. But a service manager would restart the clone again and again, until the original happens
//! to be down for a moment, and then the clone would take its place.
//!
//! So a detected clone writes the marker file `copied` into its directory, and every start checks for that
//! file. The file's first line is the address of the original, and the rest explains the situation to the
//! operator.
//!
//! A node may also only suspect that it is a clone, because its cluster runs at addresses that the operator
//! did not give it. Such a node waits, and keeps waiting while a network partition hides that cluster. A
//! restart during the partition must not end the wait. So the node writes the address at which it has seen
//! its cluster into the file `cluster-seen-at`, and removes that file when the suspicion ends.

use std::fs;
use std::path::Path;

use crate::raft::ServerId;
use crate::store::file_table::WAITING_CLONE_MARK;
use crate::store::{CLONE_MARK, read_mark, write_mark};

/// Writes the marker file into `directory`, stating that the server `id` runs at the address `original`.
/// Returns the explanation for the operator. Blocks on the disk.
///
/// # Clones that get no marker
///
/// * If a clone cannot tell whether its original runs, it waits without writing a marker. That is the case if
///   a paused process or a node of C dqlite has the old address, or if most voters are unreachable.
/// * If the original is down, the clone takes its place. When the original returns, the original gets the
///   marker.
/// * Three kinds of clone are not detected at all: a clone at the same address as its original, a clone of a
///   single-server cluster that uses the C API's `dqlite_node`, and clones of a cluster that is down as a
///   whole.
pub fn record(directory: &Path, id: ServerId, original: &str) -> String {
    let mark = directory.join(CLONE_MARK);
    let original = original.escape_debug();
    let text = format!(
        "a copy: node {id} runs at {original} with another directory, so the one in {} takes no part in \
         the cluster. To add a node, start it with a new directory. To use the data as a cluster of its \
         own, run 'dqlite recover --copy'. To let this one take the place of the other, stop that for good \
         and remove the marker file {}. That loses the writes since the copy was made, unless the other \
         voters are a majority and have a leader",
        directory.display(),
        mark.display()
    );
    write_mark(directory, CLONE_MARK, &format!("{original}\n{text}"));
    text
}

/// Fails with the stored explanation if `directory` has the marker file.
///
/// If the node is being started at the `address` of its original, removes the marker instead, because the
/// operator has evidently put this directory in the original's place.
pub fn check(directory: &Path, address: &str) -> Result<(), String> {
    let mark = directory.join(CLONE_MARK);
    let Some(content) = read_mark(directory, CLONE_MARK)? else { return Ok(()) };
    match content.split_once('\n') {
        Some((original, _)) if original == address => {
            fs::remove_file(&mark).map_err(|error| format!("cannot remove {}: {error}", mark.display()))
        }
        Some((_, text)) => Err(text.trim_end().into()),
        None => Err(format!("{} marks this directory as the copy of another one", mark.display())),
    }
}

/// Durably records the `address` at which a waiting node has seen its cluster, or removes the record if
/// `address` is `None`. Blocks on the disk.
pub fn store_seen_outside_at(directory: &Path, address: Option<&str>) {
    match address {
        Some(address) => write_mark(directory, WAITING_CLONE_MARK, address),
        // A failed removal is harmless: a later start then waits until the recorded address can be reached.
        None => drop(fs::remove_file(directory.join(WAITING_CLONE_MARK))),
    }
}

/// Returns the address that [`store_seen_outside_at`] has recorded, or `None` if there is no record. Fails if
/// the record cannot be read. Blocks on the disk.
pub fn read_seen_outside_at(directory: &Path) -> Result<Option<String>, String> {
    Ok(read_mark(directory, WAITING_CLONE_MARK)?.map(|text| text.trim_end().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_that_is_damaged_or_unreadable_still_stops_the_start() {
        let directory = tempfile::tempdir().unwrap();
        let marker = directory.path().join(CLONE_MARK);
        assert_eq!(check(directory.path(), "b:1"), Ok(()));

        fs::write(&marker, b"a:1\na copy \xff\n").unwrap();
        assert!(check(directory.path(), "b:1").unwrap_err().starts_with("a copy"));

        // Not even root can read a directory as a file.
        fs::remove_file(&marker).unwrap();
        fs::create_dir(&marker).unwrap();
        assert!(check(directory.path(), "b:1").unwrap_err().contains("Is a directory"));
    }
}
