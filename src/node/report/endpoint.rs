//! Answers a node's HTTP health checks from the moment at which the node starts to load its directory.
//!
//! A supervisor such as Kubernetes kills a process whose `/healthz` does not succeed in time, and the load of
//! a large directory can exceed any fixed limit. So [`HttpEndpoint`] answers before the rest of the node
//! exists: `/healthz` succeeds unless the load has stalled, and all other paths fail with the progress of the
//! load. Once the directory is loaded, the [`Monitor`] answers.

use super::progress::{LoadProgress, NotReady};
use super::{Monitor, NodeRecords};
use crate::db::clock_ms;
use crate::net::http::HttpResponse;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

/// Time without progress after which a starting node is unhealthy, in milliseconds. The limit is generous,
/// because the healing of a damaged directory reports no progress.
const STALL_MS_MAX: u64 = 3_600_000;

/// The handler of a node's HTTP requests.
pub struct HttpEndpoint {
    records: Arc<NodeRecords>,
    monitor: OnceLock<Monitor>,
    /// The progress at the previous request, and the time at which that progress was first seen.
    seen: Mutex<(Option<LoadProgress>, u64)>,
}

impl HttpEndpoint {
    /// Creates the endpoint of a node that is starting.
    pub fn new(records: Arc<NodeRecords>) -> HttpEndpoint {
        HttpEndpoint { records, monitor: OnceLock::new(), seen: Mutex::new((None, clock_ms())) }
    }

    /// Passes all further requests to `monitor`.
    pub fn set_monitor(&self, monitor: Monitor) {
        self.monitor.get_or_init(|| monitor);
    }

    /// Returns the response to an HTTP request for `path`.
    pub fn answer(&self, path: &str) -> HttpResponse {
        match self.monitor.get() {
            Some(monitor) => monitor.answer(path),
            None => self.answer_while_starting(path, clock_ms()),
        }
    }

    fn answer_while_starting(&self, path: &str, now_ms: u64) -> HttpResponse {
        let progress = self.records.loading();
        let mut seen = self.seen.lock();
        if seen.0 != progress {
            *seen = (progress, now_ms);
        }
        match (path, progress) {
            ("/healthz", _) if now_ms < seen.1 + STALL_MS_MAX => HttpResponse::line(200, "ok"),
            ("/healthz", _) => HttpResponse::line(503, "the start of this node makes no progress"),
            (_, Some(progress)) => HttpResponse::line(503, &NotReady::Loading(progress).to_string()),
            (_, None) => HttpResponse::line(503, "this node is starting"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::report::progress::LoadPhase;
    use std::sync::atomic::Ordering;

    #[test]
    fn a_starting_node_is_healthy_but_not_ready_for_as_long_as_it_makes_progress() {
        let endpoint = HttpEndpoint::new(Arc::default());
        let meter = endpoint.records.begin_loading(LoadPhase::ReadingDirectory, Arc::default(), 8_000_000);
        for hour in 1..=4 {
            meter.done.fetch_add(1_000_000, Ordering::Relaxed);
            assert_eq!(endpoint.answer_while_starting("/healthz", hour * STALL_MS_MAX).status, 200);
        }
        let text = "this node is loading: reading its directory, 4.0 MB of 8.0 MB (50 %)";
        assert_eq!(endpoint.answer("/readyz"), HttpResponse::line(503, text));
        assert_eq!(endpoint.answer_while_starting("/healthz", 5 * STALL_MS_MAX).status, 503);
    }
}
