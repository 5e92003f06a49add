//! Tells an operator what the files that were [set aside](super::set_aside) hold, and whether they are safe
//! to delete.
//!
//! Deleting the only copy of acknowledged writes cannot be undone, whereas keeping rubbish only costs disk
//! space. So a subdirectory is called safe only on evidence. The subdirectory must be empty, or its recorded
//! reason must say that its entries exist elsewhere. In addition, the data directory must be sound, must
//! still belong to the same cluster, and must contain the last commit that the server knew at that time.
//!
//! For example, S3 knows that entry 900 of term 4 is committed, and then heals itself by moving the entries
//! from 701 on into `removed-1`. The subdirectory is not safe while S3 is catching up. It becomes safe when
//! the amnesia of S3 has ended and its log reaches entry 900. If the cluster has meanwhile lost entries, and
//! entry 900 now has term 5, then `removed-1` may be the only copy of the old entries and never becomes safe.

use super::file_names::DataDirectoryListing;
use super::file_table::FileKind;
use super::fs::{Disk, Fs};
use super::inspect::{DirectoryContents, DirectoryInspection, FoundFile};
use super::position_files::read_term_starts;
use super::set_aside::{AsideReason, AsideRecord, REASON_FILE, cluster_id_in};
use crate::raft::{Index, Term};
use std::path::Path;

/// A description of a subdirectory `removed-N` or `dropped-INDEX-TERM`, or of a file `corrupt-*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AsideAssessment {
    /// Why the files were set aside, as a code for scripts that must never change.
    pub reason: &'static str,
    /// The files and their origin, for people.
    pub holds: String,
    /// Whether there is evidence that deleting the files loses nothing.
    pub is_safe_to_delete: bool,
    /// The grounds for `is_safe_to_delete`, for people.
    pub advice: &'static str,
}

impl DirectoryInspection {
    /// Assesses `file` of the inspected directory `dir`. Returns `None` unless `file` was set aside.
    pub fn assess(&self, dir: &Path, file: &FoundFile) -> Option<AsideAssessment> {
        match file.kind {
            FileKind::Removed | FileKind::Dropped => Some(self.assess_folder(dir, file)),
            FileKind::SetAside => Some(AsideAssessment {
                reason: "corrupt",
                holds: "a part of the damaged end of the log".into(),
                is_safe_to_delete: false,
                advice: "unless other nodes had these entries, this is their only copy",
            }),
            _ => None,
        }
    }

    fn assess_folder(&self, dir: &Path, file: &FoundFile) -> AsideAssessment {
        let folder = dir.join(&file.name);
        let record = AsideRecord::read(&Disk, &folder);
        let reason = match file.kind {
            // The name is evidence enough, also if the subdirectory has no file `reason`.
            FileKind::Dropped => Some(AsideReason::LostCommits),
            _ => record.as_ref().map(|record| record.reason),
        };
        let is_empty = Disk.list(&folder).is_ok_and(|names| names.iter().all(|name| name == REASON_FILE));
        let is_of_other_cluster = cluster_id_in(&folder).is_some_and(|id| Some(id) != cluster_id_in(dir));
        let origin = match reason {
            Some(AsideReason::Unneeded) => "damaged or obsolete files that the log did not need",
            Some(AsideReason::Healed) => "a damaged part of the log, which a leader was to send again",
            Some(AsideReason::Repaired) => "a part of the log that 'dqlite repair' has given up",
            Some(AsideReason::ForeignLog) => "the data of another cluster",
            Some(AsideReason::LostCommits) => "committed entries that a leader lacked",
            Some(AsideReason::Rejoined) => "the log from before a recovery, which has kept its writes",
            None if is_of_other_cluster => "the data of another cluster",
            None => "files without a recorded reason",
        };
        let mut holds = format!("{origin} ({})", if is_empty { "no files".into() } else { summary(&folder) });
        if let Some(record) = record.as_ref().filter(|record| !record.detail.is_empty()) {
            holds += &format!(": {}", record.detail);
        }
        let verdict = match (reason, &record) {
            (Some(AsideReason::LostCommits), _) => {
                Err("it may be their only copy; see \"Lost commits\" in docs/guide/recovery.md")
            }
            _ if is_empty => self.sound_contents().map(|_| "it is empty"),
            (Some(AsideReason::Unneeded | AsideReason::Healed | AsideReason::Rejoined), Some(record)) => {
                self.check_replaced(dir, record).map(|()| "the data directory has all that it needs")
            }
            (Some(AsideReason::Repaired), _) => {
                Err("unless other nodes had these entries, this is their only copy")
            }
            (Some(_), _) => Err("it may be the only copy of that data"),
            (None, _) => Err("it may be the only copy of acknowledged writes, or of another cluster's data"),
        };
        AsideAssessment {
            reason: reason.map_or("unknown", AsideReason::code),
            holds,
            is_safe_to_delete: verdict.is_ok(),
            advice: verdict.unwrap_or_else(|obstacle| obstacle),
        }
    }

    /// Returns the contents of the data directory, or the reason why the server may still need old files.
    fn sound_contents(&self) -> Result<&DirectoryContents, &'static str> {
        match &self.contents {
            Ok(contents) if contents.has_amnesia => Err("this node has not caught up with a leader yet"),
            Ok(contents) if !contents.is_lossy() && contents.last_index > Index(0) => Ok(contents),
            _ => Err("the data directory itself is damaged or has no log"),
        }
    }

    /// Checks that the data directory has the committed entries that it had when `record` was written.
    fn check_replaced(&self, dir: &Path, record: &AsideRecord) -> Result<(), &'static str> {
        let contents = self.sound_contents()?;
        // A recovery ends amnesia without a leader, but always writes a new cluster id.
        let compares_ids = record.cluster.is_some() || record.reason == AsideReason::Healed;
        if compares_ids && record.cluster != cluster_id_in(dir) {
            return Err("the cluster id has changed since, so it may be the only copy of some entries");
        }
        let Some((index, term)) = record.commit else {
            if record.reason == AsideReason::Healed {
                return Err("the last commit of that time is unknown, so it may be the only copy");
            }
            return Ok(());
        };
        // Terms do not decrease along a log, so each known position limits the term of the entry `index`.
        let contradicts = |(known_index, known_term): &(Index, Term)| {
            *known_index <= index && *known_term > term || *known_index >= index && *known_term < term
        };
        let mut known = read_term_starts(&Disk, dir);
        known.extend(&contents.term_bounds);
        if contents.last_index < index || known.iter().any(contradicts) {
            return Err("the log lacks an entry that was committed then, so it may be the only copy");
        }
        Ok(())
    }
}

/// Describes the snapshots and the log in `folder` by the names of their files.
fn summary(folder: &Path) -> String {
    let (Ok(names), Ok(listing)) = (Disk.list(folder), DataDirectoryListing::scan(&Disk, folder)) else {
        return "not readable".into();
    };
    let files: Vec<_> = names.iter().filter(|name| *name != REASON_FILE).collect();
    let bytes: u64 = files.iter().filter_map(|name| Disk.size(&folder.join(name)).ok()).sum();
    let mut text = format!("{} file{}, {bytes} bytes", files.len(), if files.len() == 1 { "" } else { "s" });
    if let Some(snapshot) = listing.snapshots.iter().chain(&listing.broken_snapshots).max() {
        text += &format!(", a snapshot up to index {}", snapshot.index);
    }
    if let (Some(first), Some(last)) = (listing.closed.first(), listing.closed.last()) {
        text += &format!(", entries between {} and {}", first.first, last.last);
    }
    if !listing.open.is_empty() {
        text += ", an open end of the log";
    }
    text
}

#[cfg(test)]
#[path = "aside_assessment_test.rs"]
mod tests;
