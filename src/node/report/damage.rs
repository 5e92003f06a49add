//! Damaged files that a start or the scrub has found. A disk that has damaged one file will damage more, so
//! the report has them for a day after they were replaced.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Time for which a replaced file is reported.
const REPORTED_FOR: Duration = Duration::from_secs(24 * 3600);
/// Number of findings that are kept.
const FINDINGS_MAX: usize = 1000;

/// Findings of one node.
#[derive(Default)]
pub struct Damage {
    findings: Mutex<VecDeque<Finding>>,
    scrubbed_at: Mutex<Option<Instant>>,
}

/// Result of damage to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The file waits for the snapshot that replaces it.
    Waiting,
    /// Its content is in other files, or comes from the leader.
    Replaced,
    /// The file could not be written again. Each further attempt replaces this finding.
    Unwritten,
    /// The file had entries that are lost, unless a leader sends them.
    Missing,
    /// The file had the only copy of some entries.
    Lost,
}

struct Finding {
    text: String,
    fate: Fate,
    /// Time at which it got this fate.
    since: Instant,
}

impl Damage {
    /// Adds a damaged file.
    pub fn note(&self, text: String, fate: Fate) {
        let mut findings = self.findings.lock();
        findings.retain(|finding| finding.fate != Fate::Unwritten || finding.text != text);
        if findings.len() == FINDINGS_MAX {
            findings.pop_front();
        }
        findings.push_back(Finding { text, fate, since: Instant::now() });
    }

    /// Notes that all waiting files are replaced. Returns whether there were any.
    pub fn note_replaced(&self) -> bool {
        self.replace(Fate::Waiting)
    }

    /// Notes that a leader has sent all that a start has found missing.
    pub fn note_caught_up(&self) {
        self.replace(Fate::Missing);
    }

    fn replace(&self, fate: Fate) -> bool {
        let mut has_any = false;
        for finding in self.findings.lock().iter_mut().filter(|finding| finding.fate == fate) {
            finding.fate = Fate::Replaced;
            finding.since = Instant::now();
            has_any = true;
        }
        has_any
    }

    /// Notes the end of a pass of the scrub.
    pub fn note_scrubbed(&self) {
        *self.scrubbed_at.lock() = Some(Instant::now());
    }

    /// Returns the time since the end of the last pass.
    pub fn scrub_age(&self) -> Option<Duration> {
        self.scrubbed_at.lock().map(|at| at.elapsed())
    }

    /// Returns the number of the files in the last [summary](Damage::summary) that are not replaced.
    pub fn unreplaced(&self) -> usize {
        self.findings.lock().iter().filter(|finding| finding.fate != Fate::Replaced).count()
    }

    /// Returns the number of the files that are reported, and a description of the last one. One that is not
    /// replaced goes first.
    pub fn summary(&self) -> (usize, Option<String>) {
        let mut findings = self.findings.lock();
        findings.retain(|finding| finding.fate == Fate::Waiting || finding.since.elapsed() < REPORTED_FOR);
        let last = findings.iter().rfind(|finding| finding.fate != Fate::Replaced).or(findings.back());
        let describe = |Finding { text, fate, .. }: &Finding| match fate {
            Fate::Waiting | Fate::Unwritten => format!("not replaced yet: {text}"),
            Fate::Replaced => format!("replaced: {text}"),
            Fate::Missing | Fate::Lost => {
                format!("lost, and acknowledged writes may be lost with it: {text}")
            }
        };
        (findings.len(), last.map(describe))
    }
}
