//! Keeps `mv` from deleting a database when a user moves it out of the [mount].
//!
//! In the mount, the name of a database is a symbolic link, which points to the database file elsewhere in
//! the mount. If the mount has the option `--allow-remove`, removing that link deletes the database from the
//! cluster.
//!
//! To move a link to another file system, `mv` reads the link, creates a copy of the link, and removes the
//! original. The user would lose the database, and be left with a dangling link.
//!
//! The mount recognises a move because `mv` reads the link but never follows it. This module records which
//! thread has read which link, and drops the record when the link is followed. If a thread tries to remove a
//! link that it has read in the last 30 seconds and has not followed, the removal is refused. An application
//! that opens the database follows the link, and so is not affected.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::caller::CallingThread;

const LINKS_MAX: usize = 16_384;
/// Time after the read of a link during which a removal counts as the second half of a move.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

struct Read {
    database: Arc<str>,
    caller: CallingThread,
    time: Instant,
}

/// Recent reads of links that were not followed. Each read returns a target with a new number, which is the
/// key.
#[derive(Default)]
pub struct CopiedLinks(Mutex<BTreeMap<u64, Read>>);

impl CopiedLinks {
    /// Records that `caller` has read the link of `database`, and got the target with the number `token`.
    pub fn note_read(&self, token: u64, database: Arc<str>, caller: CallingThread) {
        let mut reads = self.0.lock();
        if reads.len() == LINKS_MAX {
            reads.pop_first();
        }
        reads.insert(token, Read { database, caller, time: Instant::now() });
    }

    /// Records that the target with the number `token` was looked up, so the read was not part of a move.
    pub fn note_followed(&self, token: u64) {
        self.0.lock().remove(&token);
    }

    /// Fails with a message for the log if `caller` seems to be moving `database`.
    pub fn check_removal(&self, database: &str, caller: CallingThread) -> Result<(), String> {
        let reads = self.0.lock();
        let mut recent = reads.values().rev().take_while(|read| read.time.elapsed() < MOVE_TIMEOUT);
        if recent.any(|read| read.caller == caller && *read.database == *database) {
            return Err("it cannot be moved, which would copy only its link: use `cp`, and then `rm`".into());
        }
        Ok(())
    }
}
