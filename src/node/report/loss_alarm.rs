//! Alarm about committed entries that the cluster has lost. It lasts while the data directory has a directory
//! in which the store has kept them, so it survives a restart, and an operator ends it by moving that away.

use super::Journal;
use crate::raft::{Index, ServerId, Term};
use crate::store::{dropped_path, find_dropped};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

const ADVICE: &str = "Acknowledged writes may be missing in the cluster, as after a voter was put back to an \
    old copy of its disk. To read them and end this alarm, move that directory out of the data directory, \
    and see \"Lost commits\" in recovery.md";

/// Alarm of one node.
#[derive(Default)]
pub struct LossAlarm {
    directory: OnceLock<PathBuf>,
    /// Whether there has been an alarm since the start. Until then, reports do not touch the disk.
    was_raised: AtomicBool,
}

impl LossAlarm {
    /// Must be called at the start with the data directory. Raises the alarm again if it was not ended.
    pub fn begin(&self, directory: &Path, journal: &Journal) {
        self.directory.get_or_init(|| directory.to_owned());
        for path in find_dropped(directory).unwrap_or_default() {
            self.was_raised.store(true, Ordering::Relaxed);
            journal.error(format!("{} has committed entries that a leader lacked. {ADVICE}", path.display()));
        }
    }

    /// Raises the alarm, because `leader` lacks some of the entries up to this position.
    pub fn raise(&self, leader: ServerId, index: Index, term: Term, journal: &Journal) {
        self.was_raised.store(true, Ordering::Relaxed);
        let path = dropped_path(self.directory.get().map_or(Path::new(""), PathBuf::as_path), index, term);
        journal.error(format!(
            "server {leader} leads without entries that this server knows as committed, up to entry {index} \
             of term {term}: they are kept in {}. {ADVICE}",
            path.display()
        ));
    }

    /// Returns the directories with such entries, with commas between them, if there are any.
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
