//! Holds a node's side of the request ROLES, with which the leader and a server exchange what role management
//! needs beyond the failure domain and the weight.
//!
//! DESCRIBE shows that a server runs, but not whether the server should get a vote or the leadership. The
//! server may be catching up, may have just restarted, or may be about to stop. So each health check also
//! sends ROLES. The request carries the sender's [`RoleHistory`]. The response carries the receiver's history
//! and a [`SelfReport`]. C dqlite refuses the request, and is judged without a report.
//!
//! # Encoding
//!
//! The response is FILES, the client protocol's list of named byte strings, with one entry:
//!
//! ```text
//! roles   u64 flags, u64 milliseconds since the node's start, then the history
//! ```
//!
//! The flags are fields of [`SelfReport`]: 1 is `is_up_to_date`, 2 is `is_usable`, 4 is `is_withdrawn`, 8 is
//! `is_leaving`, and 16 is `is_loading`.

use super::history::RoleHistory;
use super::rules::Fitness;
use crate::codec::Reader;
use crate::config::{HANDOVER_WAIT_MS, OPERATOR_HOLD_MS};
use crate::db::clock_ms;
use crate::node::report::NodeRecords;
use crate::raft::ServerId;
use crate::wire::response::{self, FileEntry};
use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::Notify;

const ROLES_FILE: &[u8] = b"roles";

/// The weight that `dqlite drain` gives a server while it takes the server's duties away. A request to set
/// this weight is how a node learns that it is drained.
pub const DRAIN_WEIGHT: u64 = u64::MAX;

/// A server's statement about its own ability to take over a role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SelfReport {
    /// Whether the server hears the leader, has applied the log, and may vote. Meaningless for a spare.
    pub is_up_to_date: bool,
    /// Whether the server has disk space, and is not in the middle of a handover.
    pub is_usable: bool,
    /// Whether the server is expected to stop. That is so for 15 minutes, or until a restart, after `dqlite
    /// drain` or after a *handover*, in which a node passes its duties on before it stops.
    pub is_withdrawn: bool,
    /// Whether the server's drain or handover is still in progress.
    pub is_leaving: bool,
    /// Whether the server is reading or receiving a large amount of data.
    pub is_loading: bool,
    /// Whether the server's disk is full. No flag says this, but it follows from `is_usable` and
    /// `is_leaving`.
    pub has_full_disk: bool,
    /// Time since the node's start, which reveals a restart between two health checks.
    pub uptime_ms: u64,
}

impl SelfReport {
    /// Substitute for the report of a server that runs C dqlite.
    pub const ASSUMED: SelfReport = SelfReport {
        is_up_to_date: true,
        is_usable: true,
        is_withdrawn: false,
        is_leaving: false,
        is_loading: false,
        has_full_disk: false,
        uptime_ms: u64::MAX,
    };

    /// Returns the report in the entries of a response to ROLES, or `None` if the response is malformed.
    pub fn decode(files: &[(Bytes, Bytes)]) -> Option<SelfReport> {
        RoleExchange::default().accept(files)
    }

    /// Returns the part of a server's [`Fitness`] that the server knows best, and takes the rest from `rest`.
    pub fn fitness(&self, rest: Fitness) -> Fitness {
        let SelfReport { is_withdrawn, is_leaving, is_loading, has_full_disk, .. } = *self;
        Fitness { is_withdrawn, is_leaving, is_loading, has_full_disk, ..rest }
    }
}

/// Times of the events of this node's current run, on the clock of [`clock_ms`].
#[derive(Debug, Default)]
struct OwnTimes {
    started: u64,
    drained: Option<u64>,
    handed_over: Option<u64>,
}

/// The state that a node exchanges with ROLES. Its sessions, its role management and its handover share it.
#[derive(Debug, Default)]
pub struct RoleExchange {
    history: Mutex<RoleHistory>,
    own: Mutex<OwnTimes>,
    has_news: Notify,
}

impl RoleExchange {
    /// Records that the node starts, which ends an earlier drain or handover.
    pub fn note_start(&self) {
        *self.own.lock() = OwnTimes { started: clock_ms(), ..OwnTimes::default() };
    }

    /// Records that this node begins a handover, or with `false` that the node is back in service.
    pub fn set_handing_over(&self, is_handing_over: bool) {
        self.own.lock().handed_over = is_handing_over.then(clock_ms);
    }

    /// Records that an operator drains this node, whose id is `own`.
    pub fn note_drain(&self, own: ServerId) {
        self.own.lock().drained = Some(clock_ms());
        self.record(|history, now_ms| history.note_drain(own, now_ms));
    }

    /// Lets `note` add an event to the history, and has the history sent to the other servers at once.
    pub fn record(&self, note: impl FnOnce(&mut RoleHistory, u64)) {
        note(&mut self.history.lock(), clock_ms());
        self.has_news.notify_one();
    }

    /// Waits until this node has recorded an event that the other servers may not know.
    pub async fn news(&self) {
        self.has_news.notified().await;
    }

    /// Returns a copy of the history.
    pub fn history(&self) -> RoleHistory {
        self.history.lock().clone()
    }

    /// Returns the body of a ROLES request.
    pub fn encode_request(&self) -> Bytes {
        self.history.lock().encode(clock_ms())
    }

    /// Returns this node's report. `weight` is the node's current weight.
    pub fn report(&self, records: &NodeRecords, has_full_disk: bool, weight: u64) -> SelfReport {
        let is_up_to_date = records.why_not_ready().is_none();
        let is_loading = records.loading().is_some();
        let own = self.own.lock();
        let now_ms = clock_ms();
        let is_within = |time: Option<u64>, limit_ms| time.is_some_and(|time| now_ms < time + limit_ms);
        let is_handing_over = is_within(own.handed_over, HANDOVER_WAIT_MS);
        let is_drained = is_within(own.drained, OPERATOR_HOLD_MS);
        SelfReport {
            is_up_to_date,
            is_loading,
            has_full_disk,
            is_usable: !has_full_disk && !is_handing_over,
            is_withdrawn: is_drained || is_within(own.handed_over, OPERATOR_HOLD_MS),
            is_leaving: is_handing_over || is_drained && weight == DRAIN_WEIGHT,
            uptime_ms: now_ms.saturating_sub(own.started),
        }
    }

    /// Merges the history in a ROLES request, and appends the response to `out`.
    pub fn answer(&self, request: Bytes, report: SelfReport, out: &mut BytesMut) {
        self.history.lock().merge(request, clock_ms());
        let history = self.encode_request();
        let flags = [
            report.is_up_to_date,
            report.is_usable,
            report.is_withdrawn,
            report.is_leaving,
            report.is_loading,
        ];
        let entry = FileEntry { name: ROLES_FILE, size: 16 + history.len() as u64 };
        response::files_head(out, &[entry]).expect("a history is smaller than the largest frame");
        response::file_head(out, entry);
        out.put_u64_le(flags.into_iter().zip(0..).map(|(is_set, bit)| u64::from(is_set) << bit).sum());
        out.put_u64_le(report.uptime_ms);
        out.put_slice(&history);
    }

    /// Merges the history in a response to ROLES, and returns the report. Returns `None` if the response is
    /// malformed.
    pub fn accept(&self, files: &[(Bytes, Bytes)]) -> Option<SelfReport> {
        let mut reader = Reader::new(files.iter().find(|file| file.0 == ROLES_FILE)?.1.clone());
        let flags = reader.u64().ok()?;
        let uptime_ms = reader.u64().ok()?;
        self.history.lock().merge(reader.take_all(), clock_ms());
        Some(SelfReport {
            is_up_to_date: flags & 1 != 0,
            is_usable: flags & 2 != 0,
            is_withdrawn: flags & 4 != 0,
            is_leaving: flags & 8 != 0,
            is_loading: flags & 16 != 0,
            has_full_disk: flags & (2 | 8) == 0,
            uptime_ms,
        })
    }
}
