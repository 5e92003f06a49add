//! Reports slow client requests as warnings in the node's diagnostic log, and in `dqlite_events`, an SQL
//! table that shows the node's recent events.
//!
//! A report says where the request has spent its time, for example waiting for other writers, in SQLite or in
//! the commit. If the disk is slow, every request is slow, and reporting each of them would flood the log and
//! push all other events out of the table. So the first slow request is reported at once. After that, only
//! the slowest request of each 10 s interval is reported, together with the number of other slow requests.

use super::NodeRecords;
use crate::db::{RequestStage, RunningRequest};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// Shortest interval between two reports of slow requests, in milliseconds.
const SLOW_REQUEST_REPORT_MS: u64 = 10_000;

/// Rate-limited reporter of slow requests. It reports the first request at once, and then the slowest request
/// of each [`SLOW_REQUEST_REPORT_MS`].
pub struct SlowRequests {
    records: Arc<NodeRecords>,
    /// The slow requests since the last report. `None` while no interval is running, so that the next slow
    /// request is reported at once.
    interval: Mutex<Option<Interval>>,
}

#[derive(Default)]
struct Interval {
    slowest: Option<RunningRequest>,
    count: u64,
}

impl SlowRequests {
    /// Creates a reporter that writes to the journal of `records`.
    pub fn new(records: Arc<NodeRecords>) -> Arc<SlowRequests> {
        Arc::new(SlowRequests { records, interval: Mutex::default() })
    }

    /// Reports a slow request that has finished, or counts it for the current interval.
    pub fn report(self: &Arc<Self>, request: RunningRequest) {
        let mut interval = self.interval.lock();
        if let Some(Interval { slowest, count }) = &mut *interval {
            *count += 1;
            *slowest = slowest.take().into_iter().chain([request]).max_by_key(own_time);
            return;
        }
        // If there is no runtime, the node is stopping, and no interval is needed.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            *interval = Some(Interval::default());
            runtime.spawn(self.clone().report_intervals());
        }
        drop(interval);
        self.records.journal.warn(describe(&request));
    }

    /// Reports the slowest request of each interval, until an interval has no slow request.
    async fn report_intervals(self: Arc<Self>) {
        loop {
            tokio::time::sleep(Duration::from_millis(SLOW_REQUEST_REPORT_MS)).await;
            let mut interval = self.interval.lock();
            let Some(Interval { slowest: Some(request), count }) = interval.take() else { return };
            *interval = Some(Interval::default());
            drop(interval);
            let mut text = describe(&request);
            if count > 1 {
                text += &format!(" ({} others were slow since the last report)", count - 1);
            }
            self.records.journal.warn(text);
        }
    }
}

/// Returns the duration of a request, without the time spent waiting for the client to read the response.
fn own_time(request: &RunningRequest) -> Duration {
    request.running.saturating_sub(request.spent[RequestStage::Client as usize])
}

fn describe(request: &RunningRequest) -> String {
    let part = |(stage, spent): (RequestStage, &Duration)| {
        let purpose = match stage {
            RequestStage::Lane => "waiting for other writers",
            RequestStage::Execution => "in SQLite",
            RequestStage::Leadership => "confirming the leadership",
            RequestStage::Commit => "for the commit",
            RequestStage::Client => "waiting for the client",
        };
        let ms = spent.as_millis();
        (ms > 0).then(|| format!("{ms} ms {purpose}"))
    };
    let parts: Vec<_> = RequestStage::ALL.into_iter().zip(&request.spent).filter_map(part).collect();
    let database = printable(&request.database);
    let text = format!(
        "slow request to {database}: {} ms, {}, from {}",
        request.running.as_millis(),
        parts.join(", "),
        request.client
    );
    if request.sql.is_empty() { text } else { format!("{text}: {}", printable(&request.sql)) }
}

/// Converts a client's text for use in a log line, by replacing control characters with spaces. Control
/// characters could forge further log lines, or manipulate the terminal that shows the log.
pub(super) fn printable(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::ClientName;
    use crate::wire::program::Program;

    fn request(sql: &str, ms: u64) -> RunningRequest {
        RunningRequest {
            database: "test.db".into(),
            stage: RequestStage::Execution,
            running: Duration::from_millis(ms),
            spent: [1000, 300, 0, 200, 0].map(Duration::from_millis),
            sql: sql.into(),
            client: ClientName {
                address: "a:1".into(),
                certificate: None,
                program: Some(Program::new(7, b"p\n")),
            },
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_slow_request_is_told_at_once_and_then_the_slowest_of_each_interval() {
        let records = Arc::<NodeRecords>::default();
        let reporter = SlowRequests::new(records.clone());
        for (sql, ms) in [("SELECT\n1\u{1b}[2J", 1500), ("", 1600), ("", 1900), ("", 1700)] {
            reporter.report(request(sql, ms));
        }
        tokio::time::sleep(Duration::from_millis(3 * SLOW_REQUEST_REPORT_MS)).await;
        reporter.report(request("", 1501));
        let events = records.journal.events();
        let texts: Vec<_> = events.iter().map(|event| event.text.as_str()).collect();
        let told = |ms, end| {
            format!(
                "slow request to test.db: {ms} ms, 1000 ms waiting for other writers, 300 ms in SQLite, \
                 200 ms for the commit, from the client at a:1 (program \"p\\n\", process 7){end}"
            )
        };
        let others = " (2 others were slow since the last report)";
        assert_eq!(texts, [told(1500, ": SELECT 1 [2J"), told(1900, others), told(1501, "")]);
    }
}
