//! Remembers the damaged files that a node has found in its data directory, for its status tables and
//! metrics.
//!
//! Damage is found at startup, or by the *scrub*, a background check that rereads the stored files. The node
//! usually repairs the damage by itself, from memory or from the leader, so the operator might never notice
//! it. But a disk that has damaged one file is likely to damage more. So [`DamageHistory`] keeps reporting
//! each file for a day after it was replaced. It also records when the scrub last finished a pass.

use super::loss_alarm::describe_lost_file;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Time for which a finding is reported after its latest change. A file that waits for a snapshot is reported
/// until it is replaced.
const REPORTED_FOR: Duration = Duration::from_secs(24 * 3600);
/// Largest number of findings that are kept.
const FINDINGS_MAX: usize = 1000;

/// The damaged files that one node has found recently.
#[derive(Default)]
pub struct DamageHistory {
    findings: Mutex<VecDeque<DamagedFileRecord>>,
    scrubbed_at: Mutex<Option<Instant>>,
}

/// State of the repair of a damaged file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepairState {
    /// The file will be replaced by a snapshot, which is not written yet.
    Waiting,
    /// Nothing is lost: the file's content is in other files, or comes from the leader.
    Replaced,
    /// The attempt to rewrite the file has failed. The result of the next attempt replaces this finding.
    Unwritten,
    /// The file had entries that are lost, unless a leader sends them.
    Missing,
    /// The file had the only copy of some entries.
    Lost,
}

struct DamagedFileRecord {
    text: String,
    repair_state: RepairState,
    /// Time at which `repair_state` was last set.
    since: Instant,
}

impl DamageHistory {
    /// Records a damaged file, which `text` describes.
    pub fn note(&self, text: String, repair_state: RepairState) {
        let mut findings = self.findings.lock();
        findings.retain(|finding| finding.repair_state != RepairState::Unwritten || finding.text != text);
        if findings.len() == FINDINGS_MAX {
            findings.pop_front();
        }
        findings.push_back(DamagedFileRecord { text, repair_state, since: Instant::now() });
    }

    /// Marks all findings in the state [`RepairState::Waiting`] as replaced. Returns whether there were any.
    pub fn note_replaced(&self) -> bool {
        self.replace(RepairState::Waiting)
    }

    /// Marks all findings in the state [`RepairState::Missing`] as replaced, because a leader has sent the
    /// missing entries.
    pub fn note_caught_up(&self) {
        self.replace(RepairState::Missing);
    }

    fn replace(&self, repair_state: RepairState) -> bool {
        let mut has_any = false;
        for finding in self.findings.lock().iter_mut().filter(|finding| finding.repair_state == repair_state)
        {
            finding.repair_state = RepairState::Replaced;
            finding.since = Instant::now();
            has_any = true;
        }
        has_any
    }

    /// Records that the scrub has finished a pass over all files.
    pub fn note_scrubbed(&self) {
        *self.scrubbed_at.lock() = Some(Instant::now());
    }

    /// Returns the time since the scrub last finished a pass, or `None` if it has finished none.
    pub fn scrub_age(&self) -> Option<Duration> {
        self.scrubbed_at.lock().map(|at| at.elapsed())
    }

    /// Returns how many of the files in the latest [summary](DamageHistory::summary) are not replaced.
    pub fn unreplaced(&self) -> usize {
        self.findings.lock().iter().filter(|finding| finding.repair_state != RepairState::Replaced).count()
    }

    /// Drops the expired findings, and returns the number of remaining files with a description of one of
    /// them. The description is of the latest file that is not replaced, or else of the latest file.
    pub fn summary(&self) -> (usize, Option<String>) {
        let mut findings = self.findings.lock();
        findings.retain(|finding| {
            finding.repair_state == RepairState::Waiting || finding.since.elapsed() < REPORTED_FOR
        });
        let last = findings
            .iter()
            .rfind(|finding| finding.repair_state != RepairState::Replaced)
            .or(findings.back());
        let describe = |DamagedFileRecord { text, repair_state, .. }: &DamagedFileRecord| match repair_state {
            RepairState::Waiting | RepairState::Unwritten => format!("not replaced yet: {text}"),
            RepairState::Replaced => format!("replaced: {text}"),
            RepairState::Missing | RepairState::Lost => describe_lost_file(text),
        };
        (findings.len(), last.map(describe))
    }
}
