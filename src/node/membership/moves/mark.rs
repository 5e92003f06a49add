//! File that marks a directory as a copy. Without it, a service manager would start the copy again and again,
//! until the original is down for a moment. Its first line is the address of the original, and the rest is
//! the reason for operators.
//!
//! A copy gets this file when its original answers. It waits while a paused process or a node of C has the
//! old address, or most voters are unreachable. It replaces an original that is down, which then stops as the
//! copy when it returns. Three kinds are not recognised: a copy with the address of its original, one of a
//! `dqlite_node` that is alone, and copies of a cluster that is down as a whole.

use std::fs;
use std::path::Path;

use crate::raft::ServerId;
use crate::store::{COPY_MARK, write_mark};

/// Marks a directory, and returns the reason. Waits for the disk.
pub fn record(directory: &Path, id: ServerId, original: &str) -> String {
    let mark = directory.join(COPY_MARK);
    let original = original.escape_debug();
    let text = format!(
        "a copy: server {id} runs at {original} with another directory, so the one in {} takes no part in \
         the cluster. To add a server, start it with a new directory. To use the data as a cluster of its \
         own, run 'dqlite recover --copy'. To let this one take the place of the other, stop that for good \
         and remove the marker file {}. That loses the writes since the copy was made, unless the other \
         voters are a majority and have a leader",
        directory.display(),
        mark.display()
    );
    write_mark(directory, COPY_MARK, &format!("{original}\n{text}"));
    text
}

/// Fails with the reason if the directory is marked. A start at the address of the original removes the mark:
/// the operator has put this directory in its place.
pub fn check(directory: &Path, address: &str) -> Result<(), String> {
    let mark = directory.join(COPY_MARK);
    let Ok(content) = fs::read_to_string(&mark) else { return Ok(()) };
    match content.split_once('\n') {
        Some((original, _)) if original == address => {
            fs::remove_file(&mark).map_err(|error| format!("cannot remove {}: {error}", mark.display()))
        }
        Some((_, text)) => Err(text.trim_end().into()),
        None => Err(format!("{} marks this directory as the copy of another one", mark.display())),
    }
}
