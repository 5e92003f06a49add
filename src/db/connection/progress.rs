//! Measures where the requests of a connection spend their time.
//!
//! An operator who sees a slow request needs to know whether it waits for other writers, for SQLite, for Raft
//! or for its own client. So each connection records the [`RequestStage`] of its current request, and the
//! time spent in each stage. The status table `dqlite_statements` shows this for the requests that are
//! running. A finished request is added to the node's latency histograms, and each of its statements to the
//! [per-statement totals](super::totals). Slow requests are also reported one by one.
//!
//! Values such as passwords must not reach logs or status tables. So the record never holds the text of a
//! statement, but only its [shape](super::shape), which has `?` in place of each value.
//!
//! Measuring must not slow requests down. Only the task that serves the connection writes its
//! [`RequestProgress`], so a change of stage costs one clock read and a few relaxed atomic operations. Other
//! threads only read, and may see values from slightly different moments.

use super::shape::{SCANNED_SIZE_MAX, shape_of};
use super::totals::{ClientName, Totals, TotalsKey, TotalsTable, WriteLockTime};
use crate::db::Timeouts;
use crate::histogram::Histogram;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use twox_hash::XxHash3_64;

/// How much of the shape of a running request operators can see, in bytes.
const SQL_SHOWN_SIZE_MAX: usize = 200;
/// The number of slots in a [`RecentTotals`].
const RECENT_TEXTS: usize = 32;

/// The activity of a request at a given moment. A request is always in exactly one stage, so its stage times
/// add up to its duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestStage {
    /// The request waits for other writers of the database, before it may write.
    Lane,
    /// SQLite is working on the request, or is waiting for a processor.
    Execution,
    /// The session waits for other servers to confirm that this node is still the leader.
    Leadership,
    /// The session waits until a transaction is committed and published.
    Commit,
    /// The session waits until the client has accepted the rows that were produced so far.
    Client,
}

impl RequestStage {
    /// All stages, in the order of their discriminants.
    pub const ALL: [RequestStage; 5] = [
        RequestStage::Lane,
        RequestStage::Execution,
        RequestStage::Leadership,
        RequestStage::Commit,
        RequestStage::Client,
    ];

    /// Returns the name of the stage in status tables and logs.
    pub fn name(self) -> &'static str {
        match self {
            RequestStage::Lane => "lane",
            RequestStage::Execution => "execution",
            RequestStage::Leadership => "leadership",
            RequestStage::Commit => "commit",
            RequestStage::Client => "client",
        }
    }
}

/// The timing statistics of a node since its start.
#[derive(Default)]
pub struct Latency {
    /// The durations of requests that use a database, from their arrival to the reply.
    pub request: Histogram,
    /// The time that those requests spent in each stage, indexed by [`RequestStage`]. A request counts only
    /// for the stages that it entered.
    pub stages: [Histogram; RequestStage::ALL.len()],
    /// The times from the execution of a transaction until a quorum has stored it.
    pub quorum: Histogram,
    /// The times needed to make a committed transaction visible to readers.
    pub publishing: Histogram,
    /// The durations of log writes on this server's disk. The store measures them and supplies the histogram.
    pub disk: OnceLock<Arc<Histogram>>,
    /// The totals for each kind of statement.
    pub totals: TotalsTable,
    /// The number of requests that exceeded the threshold for slow requests.
    pub slow: AtomicU64,
    /// Called with each slow request when the request has ended. The callback must not block.
    pub report_slow: OnceLock<ReportSlow>,
}

/// A callback that receives slow requests.
pub type ReportSlow = Box<dyn Fn(RunningRequest) + Send + Sync>;

/// The value of [`RequestProgress::stage`] between two requests.
const IDLE: usize = RequestStage::ALL.len();

/// The stage and the timing of a connection's current request. The session writes it, and status tables read
/// it.
pub struct RequestProgress {
    database: Bytes,
    latency: Arc<Latency>,
    timeouts: Arc<Timeouts>,
    origin: Instant,
    /// The discriminant of the current [`RequestStage`], or [`IDLE`].
    stage: AtomicUsize,
    /// The start of the request. Like all points in time here, it is in nanoseconds after `origin`.
    begun_ns: AtomicU64,
    /// The start of the current stage.
    entered_ns: AtomicU64,
    /// The time spent in each stage, without the current visit. 0 for a stage that the request has not been
    /// in.
    spent_ns: [AtomicU64; RequestStage::ALL.len()],
    /// The numbers of rows and pages that the current statement has handled so far.
    rows: AtomicU64,
    pages: AtomicU64,
    current: Mutex<CurrentStatement>,
}

/// The statement that is being executed, and the client that sent it.
#[derive(Default)]
struct CurrentStatement {
    /// The totals for the statement's shape. They also supply the text that operators see.
    totals: Option<Arc<Totals>>,
    /// Whether the statement must be added to `totals` when it ends.
    is_counted: bool,
    /// The part of the request's time that was already added to the totals of its earlier statements: the
    /// whole time, and the time in SQLite.
    counted_ns: (u64, u64),
    client: ClientName,
    /// The client's total time with a write lock, including databases that the client had open earlier.
    write_lock_ns: Arc<AtomicU64>,
    /// Finds the totals of a text that repeats, without computing its shape.
    by_text: RecentTotals,
    /// A text that contains its values seldom repeats, but its shape does. A hit here avoids the lock of the
    /// node-wide table.
    by_shape: RecentTotals,
}

/// A direct-mapped cache of the totals of recent statements, each with the hash of its key.
#[derive(Default)]
struct RecentTotals(Vec<Option<(u64, Arc<Totals>)>>);

impl RecentTotals {
    /// Returns the totals for `hash`. If the cache does not have them, takes them from `find`.
    fn get(&mut self, hash: u64, table: &TotalsTable, find: impl FnOnce() -> Arc<Totals>) -> Arc<Totals> {
        self.0.resize(RECENT_TEXTS, None);
        let slot = &mut self.0[hash as usize % RECENT_TEXTS];
        slot.take_if(|(known, _)| *known != hash);
        let (_, totals) = slot.get_or_insert_with(|| (hash, find()));
        table.refresh(totals);
        totals.clone()
    }
}

impl CurrentStatement {
    /// Returns the start of the statement's shape, which is as much as operators get to see.
    fn shown(&self) -> &[u8] {
        let shape = self.totals.as_ref().map_or(&[][..], |totals| &totals.subject.shape);
        &shape[..shape.len().min(SQL_SHOWN_SIZE_MAX)]
    }
}

/// Describes a request: which text operators see, and to which totals the request is added.
pub enum RequestText<'a> {
    /// SQL that is executed directly. Its totals are found by its normalized text.
    Sql(&'a [u8]),
    /// The totals of a prepared statement, which were looked up when it was prepared.
    Prepared(&'a mut Arc<Totals>),
    /// The name of a request that has no SQL, such as a page client's COMMIT.
    Label(&'static str),
    /// A request that is added to no totals. Operators see the shape of the given totals, if there are any.
    Uncounted(Option<&'a Arc<Totals>>),
}

/// A snapshot of a request, for the table `dqlite_statements` and for reports of slow requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningRequest {
    /// The name of the database that the request uses.
    pub database: Bytes,
    /// The stage that the request is in.
    pub stage: RequestStage,
    /// The time since the start of the request.
    pub running: Duration,
    /// The time spent in each stage, in the order of [`RequestStage::ALL`].
    pub spent: [Duration; RequestStage::ALL.len()],
    /// The start of the SQL text, with `?` in place of each value.
    pub sql: Vec<u8>,
    /// The client that sent the request.
    pub client: ClientName,
}

impl RequestProgress {
    /// Creates the record for a connection to `database`. Finished requests are added to `latency`.
    pub fn new(database: &Bytes, latency: Arc<Latency>, timeouts: Arc<Timeouts>) -> RequestProgress {
        RequestProgress {
            // The name is copied, because a slice would keep the whole request in memory.
            database: Bytes::copy_from_slice(database),
            latency,
            timeouts,
            origin: Instant::now(),
            stage: AtomicUsize::new(IDLE),
            begun_ns: AtomicU64::new(0),
            entered_ns: AtomicU64::new(0),
            spent_ns: Default::default(),
            rows: AtomicU64::new(0),
            pages: AtomicU64::new(0),
            current: Mutex::default(),
        }
    }

    fn now_ns(&self) -> u64 {
        self.ns_at(Instant::now())
    }

    fn ns_at(&self, time: Instant) -> u64 {
        u64::try_from(time.saturating_duration_since(self.origin).as_nanos()).unwrap_or(u64::MAX)
    }

    /// Sets the client to which later requests are attributed. Their time with the write lock is added to the
    /// counter `write_lock_ns`.
    pub fn set_client(&self, client: ClientName, write_lock_ns: &Arc<AtomicU64>) {
        let mut current = self.current.lock();
        current.client = client;
        current.write_lock_ns = write_lock_ns.clone();
        current.by_text = RecentTotals::default();
        current.by_shape = RecentTotals::default();
    }

    /// Looks up the totals for a statement that is being prepared, so that its executions need no lookup.
    pub fn totals_of(&self, sql: &[u8]) -> Arc<Totals> {
        self.find_totals(&mut self.current.lock(), sql, shape_of)
    }

    fn find_totals(
        &self,
        current: &mut CurrentStatement,
        text: &[u8],
        shape: fn(&[u8]) -> Vec<u8>,
    ) -> Arc<Totals> {
        let CurrentStatement { by_text, by_shape, client, .. } = current;
        let table = &self.latency.totals;
        by_text.get(XxHash3_64::oneshot(&text[..text.len().min(SCANNED_SIZE_MAX)]), table, || {
            let shape = shape(text);
            by_shape.get(XxHash3_64::oneshot(&shape), table, || {
                table.of(Arc::new(TotalsKey::new(&self.database, client, shape)))
            })
        })
    }

    fn set_text(&self, current: &mut CurrentStatement, text: RequestText<'_>) {
        current.is_counted = !matches!(text, RequestText::Uncounted(_));
        current.totals = match text {
            RequestText::Sql(sql) => Some(self.find_totals(current, sql, shape_of)),
            RequestText::Label(name) => Some(self.find_totals(current, name.as_bytes(), <[u8]>::to_vec)),
            RequestText::Prepared(totals) => {
                self.latency.totals.refresh(totals);
                Some(totals.clone())
            }
            RequestText::Uncounted(totals) => totals.cloned(),
        };
    }

    /// Records that the request continues with another statement, which is added to its own totals.
    pub fn continue_with(&self, sql: &[u8]) {
        if let Some(stage) = RequestStage::ALL.get(self.stage.load(Relaxed)) {
            self.end_stage(*stage, self.now_ns());
        }
        let mut current = self.current.lock();
        self.end_statement(&mut current);
        self.set_text(&mut current, RequestText::Sql(sql));
    }

    /// Adds to the number of rows that the current statement has returned or changed.
    pub fn count_rows(&self, rows: u64) {
        self.rows.store(self.rows.load(Relaxed) + rows, Relaxed);
    }

    /// Adds to the number of pages that the current statement has written, or has read for a page client.
    pub fn count_pages(&self, pages: usize) {
        self.pages.store(self.pages.load(Relaxed) + pages as u64, Relaxed);
    }

    /// Starts to measure how long the write lock is held, from `since` until the result is dropped. Returns
    /// `None` if the current statement has no totals.
    pub fn hold_write_lock(&self, since: Instant) -> Option<WriteLockTime> {
        let current = self.current.lock();
        Some(WriteLockTime {
            totals: current.totals.clone().filter(|_| current.is_counted)?,
            client_ns: current.write_lock_ns.clone(),
            since,
        })
    }

    /// Adds the current statement to its totals. The time of its last stage must already be in `spent_ns`.
    fn end_statement(&self, current: &mut CurrentStatement) {
        let is_counted = std::mem::take(&mut current.is_counted);
        let Some(totals) = current.totals.as_ref().filter(|_| is_counted) else { return };
        let spent_ns = |stage: RequestStage| self.spent_ns[stage as usize].load(Relaxed);
        let all_ns =
            RequestStage::ALL.into_iter().map(spent_ns).sum::<u64>() - spent_ns(RequestStage::Client);
        let execution_ns = spent_ns(RequestStage::Execution);
        let earlier_ns = std::mem::replace(&mut current.counted_ns, (all_ns, execution_ns));
        totals.calls.fetch_add(1, Relaxed);
        totals.total_ns.fetch_add(all_ns - earlier_ns.0, Relaxed);
        totals.execution_ns.fetch_add(execution_ns - earlier_ns.1, Relaxed);
        if all_ns - earlier_ns.0 > totals.longest_ns.load(Relaxed) {
            totals.longest_ns.fetch_max(all_ns - earlier_ns.0, Relaxed);
        }
        for (own, total) in [(&self.rows, &totals.rows), (&self.pages, &totals.pages)] {
            if own.load(Relaxed) > 0 {
                total.fetch_add(own.load(Relaxed), Relaxed);
                own.store(0, Relaxed);
            }
        }
    }

    /// Records that a request starts at `now`, in [`RequestStage::Execution`].
    pub fn begin(&self, text: RequestText<'_>, now: Instant) {
        let mut current = self.current.lock();
        current.counted_ns = (0, 0);
        self.set_text(&mut current, text);
        drop(current);
        let now = self.ns_at(now);
        for spent in &self.spent_ns {
            spent.store(0, Relaxed);
        }
        self.begun_ns.store(now, Relaxed);
        self.entered_ns.store(now, Relaxed);
        self.stage.store(RequestStage::Execution as usize, Relaxed);
    }

    /// Switches the current request to `stage`, and returns the previous stage. Does nothing between
    /// requests.
    pub fn enter(&self, stage: RequestStage) -> RequestStage {
        let Some(before) = RequestStage::ALL.get(self.stage.load(Relaxed)) else { return stage };
        if *before != stage {
            self.end_stage(*before, self.now_ns());
            self.stage.store(stage as usize, Relaxed);
        }
        *before
    }

    fn end_stage(&self, stage: RequestStage, now_ns: u64) {
        let spent = &self.spent_ns[stage as usize];
        // Count at least 1 ns, because 0 means that the request was never in this stage.
        let took = now_ns.saturating_sub(self.entered_ns.load(Relaxed)).max(1);
        spent.store(spent.load(Relaxed) + took, Relaxed);
        self.entered_ns.store(now_ns, Relaxed);
    }

    /// Records that the reply is complete, or that there will be no reply, and adds the request to the
    /// statistics.
    pub fn end(&self) {
        let Some(stage) = RequestStage::ALL.get(self.stage.load(Relaxed)) else { return };
        let now = self.now_ns();
        self.end_stage(*stage, now);
        self.end_statement(&mut self.current.lock());
        let took_ns = now.saturating_sub(self.begun_ns.load(Relaxed));
        self.latency.request.add(Duration::from_nanos(took_ns));
        tracing::debug!(
            database = %String::from_utf8_lossy(&self.database),
            took_us = took_ns / 1000,
            sql = %String::from_utf8_lossy(self.current.lock().shown()),
            "a request has ended"
        );
        // A client that pauses while it reads rows does not make its request slow.
        let client_ns = self.spent_ns[RequestStage::Client as usize].load(Relaxed);
        if self.timeouts.is_slow(Duration::from_nanos(took_ns.saturating_sub(client_ns))) {
            self.report_slow();
        }
        self.stage.store(IDLE, Relaxed);
        for (spent, histogram) in self.spent_ns.iter().zip(&self.latency.stages) {
            let spent = spent.load(Relaxed);
            if spent > 0 {
                histogram.add(Duration::from_nanos(spent));
            }
        }
    }

    #[cold]
    fn report_slow(&self) {
        self.latency.slow.fetch_add(1, Relaxed);
        if let (Some(report), Some(request)) = (self.latency.report_slow.get(), self.running()) {
            report(request);
        }
    }

    /// Returns a snapshot of the current request, or `None` between requests. The session keeps running
    /// meanwhile, so the fields may be from slightly different moments.
    pub fn running(&self) -> Option<RunningRequest> {
        let stage = *RequestStage::ALL.get(self.stage.load(Relaxed))?;
        let now = self.now_ns();
        let current = self.current.lock();
        let sql = current.shown().to_vec();
        let client = current.client.clone();
        drop(current);
        let since = |begin: &AtomicU64| Duration::from_nanos(now.saturating_sub(begin.load(Relaxed)));
        let mut spent = self.spent_ns.each_ref().map(|spent| Duration::from_nanos(spent.load(Relaxed)));
        spent[stage as usize] += since(&self.entered_ns);
        let database = self.database.clone();
        Some(RunningRequest { database, stage, running: since(&self.begun_ns), spent, sql, client })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE: Duration = Duration::from_millis(2);

    #[test]
    fn the_stages_of_a_request_make_up_its_duration() {
        let latency = Arc::new(Latency::default());
        let progress = RequestProgress::new(&"test.db".into(), latency.clone(), Arc::default());
        assert_eq!(progress.running(), None);
        progress.begin(RequestText::Sql(&[b'x'; 2 * SQL_SHOWN_SIZE_MAX]), Instant::now());
        for stage in [RequestStage::Lane, RequestStage::Execution, RequestStage::Commit] {
            progress.enter(stage);
            std::thread::sleep(PAUSE);
        }
        assert_eq!(progress.enter(RequestStage::Execution), RequestStage::Commit);
        let running = progress.running().unwrap();
        assert_eq!((running.stage, running.sql.len()), (RequestStage::Execution, SQL_SHOWN_SIZE_MAX));
        assert!(running.spent[RequestStage::Commit as usize] >= PAUSE && running.running >= 3 * PAUSE);
        progress.end();
        progress.end();
        assert_eq!((progress.running(), progress.enter(RequestStage::Client)), (None, RequestStage::Client));
        let request = latency.request.distribution();
        let stages = latency.stages.each_ref().map(Histogram::distribution);
        assert_eq!((request.count, stages.each_ref().map(|stage| stage.count)), (1, [1, 1, 0, 1, 0]));
        assert_eq!(stages.iter().map(|stage| stage.total).sum::<Duration>(), request.total);
    }

    #[test]
    fn only_requests_that_reach_the_threshold_without_their_client_are_slow() {
        let latency = Arc::new(Latency::default());
        let timeouts = Arc::new(Timeouts::default());
        let progress = RequestProgress::new(&"test.db".into(), latency.clone(), timeouts.clone());
        let slow = |slow_ms, stage| {
            timeouts.set_slow_ms(slow_ms);
            progress.begin(RequestText::Sql(b""), Instant::now());
            progress.enter(stage);
            std::thread::sleep(PAUSE);
            progress.end();
            latency.slow.load(Relaxed)
        };
        assert_eq!(slow(0, RequestStage::Commit), 0, "0 turns the report off");
        assert_eq!(slow(60_000, RequestStage::Commit), 0);
        assert_eq!(slow(1, RequestStage::Commit), 1);
    }
}
