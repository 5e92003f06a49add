//! Warns the operator that acknowledged writes may be lost.
//!
//! Operators search their logs for these warnings, so this module has the texts of all of them:
//!
//! | occasion | warning |
//! |---|---|
//! | while starting, the node has discarded damaged entries of its log | [`dropped_entries_warning`] |
//! | a [roll call] could not show that all commits have survived | [`warn_after_roll_call`] |
//! | a damaged file may have held the only copy of some entries | [`describe_lost_file`] |
//! | a leader lacks entries that this server knows to be committed | [`LossAlarm`] |
//!
//! # The alarm about lost commits
//!
//! Raft never loses a committed entry as long as disks keep their data. But if voters are restored from old
//! backups, for example, they can elect a leader that lacks entries which this server knows to be committed.
//! This server must then follow the leader and discard these entries. Before it does, the storage layer saves
//! the old log in a subdirectory of the data directory, so that the lost writes can be recovered by hand.
//!
//! The alarm is raised for as long as such a subdirectory exists, and needs no other persistent state. The
//! operator ends the alarm by moving the subdirectory out of the data directory.
//!
//! [roll call]: ../../../docs/internals/glossary.md#roll-call

use super::Journal;
use crate::raft::{Index, ServerId, Term};
use crate::store::{dropped_path, find_dropped};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// Words that all warnings contain, except those of [`LossAlarm`].
const WRITES_MAY_BE_LOST: &str = "acknowledged writes may be lost";
/// Reason why a roll call may have lost writes. The status tables list it among the damaged files.
pub const ROLL_CALL_LOSS: &str = "too many voters were put back or damaged, so the cluster goes on with the \
                                  most complete log that any of them has";
/// End of each message of [`LossAlarm`].
const ADVICE: &str = "Acknowledged writes may be missing in the cluster, for example because a voter was \
                      restored from an old copy of its disk. To read those writes and end this alarm, move \
                      that directory out of the data directory, and see \"Lost commits\" in \
                      docs/guide/recovery.md";

/// Returns the warning for a start that has dropped the end of the log in `directory`. `repairs` describes
/// what the start has done. If this server is the only voter, the dropped entries are lost for good.
pub fn dropped_entries_warning(directory: &Path, repairs: &[String]) -> String {
    let path = directory.display();
    let repairs = repairs.join("; ");
    format!(
        "{WRITES_MAY_BE_LOST}, unless other nodes have them: {repairs}; any damaged files are kept as \
         corrupt-* in {path}: see 'dqlite check {path}'"
    )
}

/// Warns that the cluster continues after a roll call with a log that may lack commits.
pub fn warn_after_roll_call(journal: &Journal) {
    journal.alert(format!("{WRITES_MAY_BE_LOST}: {ROLL_CALL_LOSS}"));
}

/// Returns the text of the status tables for `damage` that may have destroyed the only copy of some entries.
pub fn describe_lost_file(damage: &str) -> String {
    format!("lost, and {WRITES_MAY_BE_LOST} with it: {damage}")
}

/// State of the alarm about lost commits on one node.
#[derive(Default)]
pub struct LossAlarm {
    directory: OnceLock<PathBuf>,
    /// Whether the alarm has been raised since the start. Until then, a status query need not read the data
    /// directory.
    was_raised: AtomicBool,
}

impl LossAlarm {
    /// Sets the data directory, and raises the alarm again if that directory still contains a saved log. Must
    /// be called when the node starts.
    pub fn begin(&self, directory: &Path, journal: &Journal) {
        self.directory.get_or_init(|| directory.to_owned());
        for path in find_dropped(directory).unwrap_or_default() {
            self.was_raised.store(true, Ordering::Relaxed);
            journal.error(format!("{} has committed entries that a leader lacked. {ADVICE}", path.display()));
        }
    }

    /// Raises the alarm, because `leader` lacks some of the committed entries up to `index` and `term`.
    pub fn raise(&self, leader: ServerId, index: Index, term: Term, journal: &Journal) {
        self.was_raised.store(true, Ordering::Relaxed);
        let path = dropped_path(self.directory.get().map_or(Path::new(""), PathBuf::as_path), index, term);
        journal.error(format!(
            "node {leader} leads without entries that this node knows as committed, up to entry {index} \
             of term {term}: they are kept in {}. {ADVICE}",
            path.display()
        ));
    }

    /// Returns the paths of the saved logs, separated by commas, or `None` if the alarm is not raised.
    pub fn directories(&self) -> Option<String> {
        if !self.was_raised.load(Ordering::Relaxed) {
            return None;
        }
        let directory = self.directory.get()?;
        let found = find_dropped(directory).unwrap_or_else(|_| vec![directory.clone()]);
        let names: Vec<String> = found.iter().map(|path| path.display().to_string()).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }
}
