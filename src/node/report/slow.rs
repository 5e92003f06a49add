//! Reports of slow requests in the log and in the table `dqlite_events`.

use super::Records;
use crate::db::{RunningRequest, Stage};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Shortest time between two such reports, in milliseconds.
const SLOW_REQUEST_REPORT_MS: u64 = 10_000;

/// Reporter of slow requests. It reports the first one, and then at most one in [`SLOW_REQUEST_REPORT_MS`]:
/// if the disk is slow, all requests are, and would drive every other event out of the table.
pub struct SlowRequests {
    records: Arc<Records>,
    silence: Mutex<Silence>,
}

/// Time after a report.
#[derive(Default)]
struct Silence {
    until: Option<Instant>,
    /// Number of slow requests since the report.
    unreported: u64,
}

impl SlowRequests {
    /// Creates a reporter that writes to the journal of `records`.
    pub fn new(records: Arc<Records>) -> SlowRequests {
        SlowRequests { records, silence: Mutex::default() }
    }

    /// Reports a request that has ended.
    pub fn report(&self, request: &RunningRequest, now: Instant) {
        let mut silence = self.silence.lock();
        if silence.until.is_some_and(|until| now < until) {
            silence.unreported += 1;
            return;
        }
        let until = now + Duration::from_millis(SLOW_REQUEST_REPORT_MS);
        let before = std::mem::replace(&mut *silence, Silence { until: Some(until), unreported: 0 });
        drop(silence);
        let mut text = describe(request);
        if before.unreported > 0 {
            text += &format!(" ({} others were slow since the last report)", before.unreported);
        }
        self.records.journal.warn(text);
    }
}

fn describe(request: &RunningRequest) -> String {
    let part = |(stage, spent): (Stage, &Duration)| {
        let purpose = match stage {
            Stage::Lane => "waiting for other writers",
            Stage::Execution => "in SQLite",
            Stage::Leadership => "confirming the leadership",
            Stage::Commit => "for the commit",
            Stage::Client => "waiting for the client",
        };
        let ms = spent.as_millis();
        (ms > 0).then(|| format!("{ms} ms {purpose}"))
    };
    let parts: Vec<_> = Stage::ALL.into_iter().zip(&request.spent).filter_map(part).collect();
    let database = printable(&request.database);
    let text =
        format!("slow request to {database}: {} ms, {}", request.running.as_millis(), parts.join(", "));
    if request.sql.is_empty() { text } else { format!("{text}: {}", printable(&request.sql)) }
}

/// Returns a text of a client as a part of a line. Control characters could forge lines of the log, or change
/// the terminal that shows it.
pub(super) fn printable(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(sql: &str) -> RunningRequest {
        RunningRequest {
            database: "test.db".into(),
            stage: Stage::Execution,
            running: Duration::from_millis(1500),
            spent: [1000, 300, 0, 200, 0].map(Duration::from_millis),
            sql: sql.into(),
        }
    }

    #[test]
    fn slow_requests_are_told_with_their_stages_and_not_too_often() {
        let records = Arc::<Records>::default();
        let reporter = SlowRequests::new(records.clone());
        let now = Instant::now();
        let later = now + Duration::from_millis(SLOW_REQUEST_REPORT_MS);
        for (sql, at) in [("SELECT\n1\u{1b}[2J", now), ("", now), ("", now), ("", later)] {
            reporter.report(&request(sql), at);
        }
        let events = records.journal.events();
        let texts: Vec<_> = events.iter().map(|event| event.text.as_str()).collect();
        let stages = "slow request to test.db: 1500 ms, 1000 ms waiting for other writers, 300 ms in SQLite, \
                      200 ms for the commit";
        let others = " (2 others were slow since the last report)";
        assert_eq!(texts, [format!("{stages}: SELECT 1 [2J"), format!("{stages}{others}")]);
    }
}
