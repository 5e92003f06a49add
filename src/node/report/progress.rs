//! Shows how far a node is in loading its data, at a start, a join or a catch-up.
//!
//! With gigabytes of data, loading takes minutes, and an operator must be able to tell a slow node from a
//! stuck node. Loading has several phases ([`LoadPhase`]), each of which counts its own bytes. A thread that
//! reads or receives a file counts in a [`ByteMeter`]. The phases that concern the log are measured by the
//! Raft thread ([`super::backlog`]). [`NodeRecords::loading`] combines both for the readiness check and the
//! status tables, and [`log_progress`] writes log lines such as this one:
//!
//! ```text
//! this server is loading: receiving a snapshot, 812.0 MB of 2030.5 MB (39 %)
//! ```

use super::NodeRecords;
use crate::config::LOADING_BYTES_MIN;
use crate::db::clock_ms;
use crate::raft::Time;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// Time from the round of housekeeping that finds something loading to the lines about it. Together with the
/// wait for the next round, that gives a line every 4 s.
const LOGGING_DELAY: Duration = Duration::from_millis(3500);
/// Silence of the leader after which a server that waits for the leader does not count as loading,
/// in milliseconds.
const LEADER_SILENCE_MS_MAX: u64 = 60_000;

/// One step on the way to databases that are up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoadPhase {
    /// A starting node reads its snapshot and its log.
    ReadingDirectory,
    /// The node applies entries that it must read from its disk.
    ApplyingLog,
    /// The leader sends entries that the node has missed.
    ReceivingLog,
    /// The leader sends a snapshot. With a catch-up by difference, pages that are equal count as received.
    ReceivingSnapshot,
    /// The node reads a snapshot that it has received into its databases.
    InstallingSnapshot,
}

impl LoadPhase {
    /// Returns the text for the phase, which is also the value of the column `dqlite_status.loading`.
    pub fn name(self) -> &'static str {
        match self {
            LoadPhase::ReadingDirectory => "reading its directory",
            LoadPhase::ApplyingLog => "applying its log",
            LoadPhase::ReceivingLog => "receiving the log",
            LoadPhase::ReceivingSnapshot => "receiving a snapshot",
            LoadPhase::InstallingSnapshot => "installing a snapshot",
        }
    }
}

/// The number of bytes that a phase has processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadAmount {
    /// Bytes that are processed.
    pub done: u64,
    /// Bytes of the whole phase. `None` while a follower receives the log: only the leader knows its size.
    pub total: Option<u64>,
}

impl LoadAmount {
    /// Returns the processed share in percent, rounded down.
    pub fn percent(self) -> Option<u64> {
        self.done.saturating_mul(100).checked_div(self.total?)
    }

    /// Whether the phase has enough data to be worth reporting.
    pub fn is_large(self) -> bool {
        self.total.unwrap_or(self.done) >= LOADING_BYTES_MIN
    }
}

impl fmt::Display for LoadAmount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} MB", self.done as f64 / 1e6)?;
        match self.total.zip(self.percent()) {
            Some((total, percent)) => write!(f, " of {:.1} MB ({percent} %)", total as f64 / 1e6),
            None => write!(f, " so far"),
        }
    }
}

/// The state of one server's loading at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadProgress {
    /// The current phase.
    pub phase: LoadPhase,
    /// The progress within that phase.
    pub amount: LoadAmount,
}

impl fmt::Display for LoadProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", self.phase.name(), self.amount)
    }
}

/// The reason why a node is not ready.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// The node is loading its data, which ends by itself.
    #[error("this node is loading: {0}")]
    Loading(LoadProgress),
    /// Any other reason, as part of a sentence.
    #[error("{0}")]
    Other(String),
}

/// Counter of a phase that runs outside the Raft thread.
pub struct ByteMeter {
    /// The phase that is measured.
    pub phase: LoadPhase,
    /// Bytes that are processed. The working thread adds to this counter.
    pub done: Arc<AtomicU64>,
    /// Bytes of the whole phase.
    pub total: u64,
}

impl ByteMeter {
    /// Returns the current progress.
    pub fn read(&self) -> LoadProgress {
        let done = self.done.load(Ordering::Relaxed).min(self.total);
        LoadProgress { phase: self.phase, amount: LoadAmount { done, total: Some(self.total) } }
    }
}

impl NodeRecords {
    /// Reports that this node is in `phase`, until the result is dropped. `done` counts up to `total` bytes.
    pub fn begin_loading(&self, phase: LoadPhase, done: Arc<AtomicU64>, total: u64) -> Arc<ByteMeter> {
        let meter = Arc::new(ByteMeter { phase, done, total });
        *self.meter.lock() = Arc::downgrade(&meter);
        self.housekeeping.note_activity();
        meter
    }

    /// Returns the progress of this node, or `None` if it is not loading a notable amount of data.
    pub fn loading(&self) -> Option<LoadProgress> {
        let view = self.view();
        let hears_leader = view.hears_leader(Time(clock_ms()), LEADER_SILENCE_MS_MAX);
        let is_moving = hears_leader || view.is_applying;
        let of_log = view.loading.filter(|own| is_moving || own.phase == LoadPhase::InstallingSnapshot);
        let metered = self.meter.lock().upgrade().map(|meter| meter.read());
        let progress = match (metered, of_log) {
            // A catch-up by difference starts only when the follower has applied its own log.
            (Some(metered), Some(own)) if metered.amount.done == 0 && own.phase == LoadPhase::ApplyingLog => {
                own
            }
            _ => metered.or(of_log)?,
        };
        progress.amount.is_large().then_some(progress)
    }

    /// Returns a line for this node if it is loading, and a line for each follower that is catching up.
    fn progress_lines(&self) -> Vec<String> {
        let mut lines = Vec::from_iter(self.loading().map(|own| NotReady::Loading(own).to_string()));
        let view = self.view();
        for server in &view.configuration.servers {
            if let Some(progress) = view.transfers.get(&server.id).filter(|one| one.amount.is_large()) {
                lines.push(format!("node {} at {} is {progress}", server.id, server.address.escape_debug()));
            }
        }
        lines
    }
}

/// Logs the progress of all loading that lasts longer than [`LOGGING_DELAY`], until the node stops. The lines
/// also go to `listener`, unless its queue is full. They are not kept in the journal, where they would
/// displace all other events.
pub async fn log_progress(records: Arc<NodeRecords>, listener: Option<mpsc::Sender<String>>) {
    loop {
        records.housekeeping.next_round().await;
        if records.progress_lines().is_empty() {
            continue;
        }
        records.housekeeping.note_activity();
        sleep(LOGGING_DELAY).await;
        for line in records.progress_lines() {
            tracing::info!("{line}");
            if let Some(listener) = &listener {
                let _ = listener.try_send(line);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_phase_is_reported_while_its_meter_exists_unless_it_is_small() {
        let records = NodeRecords::default();
        let meter = records.begin_loading(LoadPhase::ReceivingSnapshot, Arc::default(), 8_000_000);
        meter.done.store(2_000_000, Ordering::Relaxed);
        assert_eq!(
            records.progress_lines(),
            ["this node is loading: receiving a snapshot, 2.0 MB of 8.0 MB (25 %)"]
        );
        meter.done.store(9_000_000, Ordering::Relaxed);
        assert_eq!(records.loading().unwrap().amount.percent(), Some(100));
        drop(meter);
        assert_eq!(records.loading(), None);
        let _small = records.begin_loading(LoadPhase::ReceivingSnapshot, Arc::default(), 8000);
        assert_eq!(records.loading(), None);
    }
}
