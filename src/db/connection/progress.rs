//! Progress of the requests of a connection: in which stage a request is, and how long each stage has taken.
//!
//! Only the session writes, and without waiting, so each change of the stage costs one look at the clock.
//! Other threads read the progress for the table `dqlite_statements`. Each statement that ends is added to
//! its [totals](super::totals).

use super::shape::{SCANNED_SIZE_MAX, shape_of};
use super::totals::{ClientName, Subject, Totals, TotalsTable, WriteLockTime};
use crate::db::Timeouts;
use crate::histogram::Histogram;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use twox_hash::XxHash3_64;

/// Longest part of the text of a request that operators see, in bytes.
const SQL_SHOWN_SIZE_MAX: usize = 200;
/// Number of shapes whose totals a connection finds without the table.
const RECENT_TEXTS: usize = 32;

/// Stage of a request. All stages of a request together last as long as the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The request waits until it may write, because of other writers of the database.
    Lane,
    /// SQLite works, or waits for a processor.
    Execution,
    /// The session waits for other servers to confirm that this one still leads.
    Leadership,
    /// The session waits until a transaction is committed and published.
    Commit,
    /// The session waits until the client accepts the rows that were found so far.
    Client,
}

impl Stage {
    /// All stages, in the order of their numbers.
    pub const ALL: [Stage; 5] =
        [Stage::Lane, Stage::Execution, Stage::Leadership, Stage::Commit, Stage::Client];

    /// Returns the name for operators.
    pub fn name(self) -> &'static str {
        match self {
            Stage::Lane => "lane",
            Stage::Execution => "execution",
            Stage::Leadership => "leadership",
            Stage::Commit => "commit",
            Stage::Client => "client",
        }
    }
}

/// Durations that the threads of a node have measured since its start.
#[derive(Default)]
pub struct Latency {
    /// Requests that use a database, from their arrival to the answer.
    pub request: Histogram,
    /// Stages of these requests, each only if a request had it.
    pub stages: [Histogram; Stage::ALL.len()],
    /// Times from the execution of a transaction until a majority of the voters has stored it.
    pub quorum: Histogram,
    /// Times for making a committed transaction visible.
    pub publishing: Histogram,
    /// Writes to the log on the disk of this server. The store measures them.
    pub disk: OnceLock<Arc<Histogram>>,
    /// Totals of each statement.
    pub totals: TotalsTable,
    /// Number of slow requests.
    pub slow: AtomicU64,
    /// Receives each of them when it has ended. Must not wait.
    pub report_slow: OnceLock<ReportSlow>,
}

/// Function that receives slow requests.
pub type ReportSlow = Box<dyn Fn(RunningRequest) + Send + Sync>;

/// Value of [`Progress::stage`] between two requests.
const IDLE: usize = Stage::ALL.len();

/// Progress of the current request.
pub struct Progress {
    database: Bytes,
    latency: Arc<Latency>,
    timeouts: Arc<Timeouts>,
    origin: Instant,
    /// Number of the stage, or [`IDLE`].
    stage: AtomicUsize,
    /// Begin of the request, in nanoseconds after `origin`, as all times here.
    begun_ns: AtomicU64,
    /// Begin of the stage.
    entered_ns: AtomicU64,
    /// Durations of the stages that have ended. 0 for stages that the request did not have.
    spent_ns: [AtomicU64; Stage::ALL.len()],
    /// Rows and pages of the statement so far.
    rows: AtomicU64,
    pages: AtomicU64,
    current: Mutex<Current>,
}

/// Statement that is being executed, and its client.
#[derive(Default)]
struct Current {
    /// Shortened text.
    sql: Vec<u8>,
    totals: Option<Arc<Totals>>,
    /// Time of the earlier statements of the request, and its part in SQLite.
    counted_ns: (u64, u64),
    client: ClientName,
    /// Time for which the client has held the write lock, also of databases that it had open earlier.
    write_lock_ns: Arc<AtomicU64>,
    /// Totals of recent shapes with their hashes, each at the place that its hash gives.
    recent: Vec<Option<(u64, Arc<Totals>)>>,
}

/// Text of a request.
pub enum Text<'a> {
    /// SQL that is executed.
    Sql(&'a [u8]),
    /// Shortened text of a prepared statement, and its totals.
    Prepared(&'a [u8], &'a mut Arc<Totals>),
    /// Name of a request without SQL.
    Label(&'static str),
    /// Text that is only shown.
    Uncounted(&'a [u8]),
}

/// Request that is being executed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningRequest {
    /// Name of the database.
    pub database: Bytes,
    /// Current stage.
    pub stage: Stage,
    /// Time since the begin of the request.
    pub running: Duration,
    /// Durations of all stages, in the order of [`Stage::ALL`].
    pub spent: [Duration; Stage::ALL.len()],
    /// Shortened text; empty if operators must not see it.
    pub sql: Vec<u8>,
    /// Client that has sent it.
    pub client: ClientName,
}

/// Returns the first part of a text, which is shown to operators.
pub fn shortened(sql: &[u8]) -> &[u8] {
    &sql[..sql.len().min(SQL_SHOWN_SIZE_MAX)]
}

impl Progress {
    /// Creates the progress of a connection to this database. Its durations are added to `latency`.
    pub fn new(database: &Bytes, latency: Arc<Latency>, timeouts: Arc<Timeouts>) -> Progress {
        Progress {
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

    /// Names the client of the later requests, and the sum of its times with the write lock.
    pub fn set_client(&self, client: ClientName, write_lock_ns: &Arc<AtomicU64>) {
        let mut current = self.current.lock();
        current.client = client;
        current.write_lock_ns = write_lock_ns.clone();
        current.recent.clear();
    }

    /// Returns the totals of a statement that is prepared.
    pub fn totals_of(&self, sql: &[u8]) -> Arc<Totals> {
        self.find_totals(&mut self.current.lock(), sql, shape_of)
    }

    fn find_totals(&self, current: &mut Current, text: &[u8], shape: fn(&[u8]) -> Vec<u8>) -> Arc<Totals> {
        let text = if self.timeouts.hides_sql() { b"" } else { text };
        let hash = XxHash3_64::oneshot(&text[..text.len().min(SCANNED_SIZE_MAX)]);
        current.recent.resize(RECENT_TEXTS, None);
        let place = |hash: u64| hash as usize % RECENT_TEXTS;
        let shape = match &current.recent[place(hash)] {
            Some((known, _)) if *known == hash => None,
            _ => Some(shape(text)),
        };
        // Texts with values in them seldom repeat, but their shapes do.
        let hash = shape.as_deref().map_or(hash, XxHash3_64::oneshot);
        let recent = &mut current.recent[place(hash)];
        let (_, totals) = match recent {
            Some(recent) if recent.0 == hash => recent,
            _ => {
                let subject = Subject::new(&self.database, &current.client, shape.unwrap_or_default());
                recent.insert((hash, self.latency.totals.of(Arc::new(subject))))
            }
        };
        self.latency.totals.refresh(totals);
        totals.clone()
    }

    fn set_text(&self, current: &mut Current, text: Text<'_>) {
        let (sql, totals) = match text {
            Text::Sql(sql) => (sql, Some(self.find_totals(current, sql, shape_of))),
            Text::Label(name) => {
                (name.as_bytes(), Some(self.find_totals(current, name.as_bytes(), <[u8]>::to_vec)))
            }
            Text::Prepared(sql, totals) => {
                self.latency.totals.refresh(totals);
                (sql, Some(totals.clone()))
            }
            Text::Uncounted(sql) => (sql, None),
        };
        current.totals = totals;
        current.sql.clear();
        if !self.timeouts.hides_sql() {
            current.sql.extend_from_slice(shortened(sql));
        }
    }

    /// Notes that the request goes on with another statement, which has totals of its own.
    pub fn continue_with(&self, sql: &[u8]) {
        if let Some(stage) = Stage::ALL.get(self.stage.load(Relaxed)) {
            self.end_stage(*stage, self.now_ns());
        }
        let mut current = self.current.lock();
        self.end_statement(&mut current);
        self.set_text(&mut current, Text::Sql(sql));
    }

    /// Counts rows that the statement has returned or changed.
    pub fn count_rows(&self, rows: u64) {
        self.rows.store(self.rows.load(Relaxed) + rows, Relaxed);
    }

    /// Counts pages that it has read for a page client, or written.
    pub fn count_pages(&self, pages: usize) {
        self.pages.store(self.pages.load(Relaxed) + pages as u64, Relaxed);
    }

    /// Notes that the statement has taken the write lock at this time. Dropping the result ends that.
    pub fn hold_write_lock(&self, since: Instant) -> Option<WriteLockTime> {
        let current = self.current.lock();
        Some(WriteLockTime {
            totals: current.totals.clone()?,
            client_ns: current.write_lock_ns.clone(),
            since,
        })
    }

    /// Adds the statement to its totals. Its last stage must have ended.
    fn end_statement(&self, current: &mut Current) {
        let Some(totals) = current.totals.take() else { return };
        let spent_ns = |stage: Stage| self.spent_ns[stage as usize].load(Relaxed);
        let all_ns = Stage::ALL.into_iter().map(spent_ns).sum::<u64>() - spent_ns(Stage::Client);
        let execution_ns = spent_ns(Stage::Execution);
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

    /// Notes that a request begins at this time, with its execution.
    pub fn begin(&self, text: Text<'_>, now: Instant) {
        let mut current = self.current.lock();
        current.counted_ns = (0, 0);
        self.set_text(&mut current, text);
        drop(current);
        let now = self.ns_at(now);
        self.spent_ns.iter().for_each(|spent| spent.store(0, Relaxed));
        self.begun_ns.store(now, Relaxed);
        self.entered_ns.store(now, Relaxed);
        self.stage.store(Stage::Execution as usize, Relaxed);
    }

    /// Notes that another stage begins, unless there is no request. Returns the previous stage.
    pub fn enter(&self, stage: Stage) -> Stage {
        let Some(before) = Stage::ALL.get(self.stage.load(Relaxed)) else { return stage };
        if *before != stage {
            self.end_stage(*before, self.now_ns());
            self.stage.store(stage as usize, Relaxed);
        }
        *before
    }

    fn end_stage(&self, stage: Stage, now_ns: u64) {
        let spent = &self.spent_ns[stage as usize];
        // A stage that was shorter than the clock can measure has taken place all the same.
        let took = now_ns.saturating_sub(self.entered_ns.load(Relaxed)).max(1);
        spent.store(spent.load(Relaxed) + took, Relaxed);
        self.entered_ns.store(now_ns, Relaxed);
    }

    /// Notes that the answer is complete, or that there will be none.
    pub fn end(&self) {
        let Some(stage) = Stage::ALL.get(self.stage.load(Relaxed)) else { return };
        let now = self.now_ns();
        self.end_stage(*stage, now);
        self.end_statement(&mut self.current.lock());
        let took_ns = now.saturating_sub(self.begun_ns.load(Relaxed));
        self.latency.request.add(Duration::from_nanos(took_ns));
        tracing::debug!(
            database = %String::from_utf8_lossy(&self.database),
            took_us = took_ns / 1000,
            sql = %String::from_utf8_lossy(&self.current.lock().sql),
            "a request has ended"
        );
        // A client that pauses while it reads rows does not make its request slow.
        let client_ns = self.spent_ns[Stage::Client as usize].load(Relaxed);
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

    /// Returns the current request. Its parts may be of different moments, since nobody waits for the reader.
    pub fn running(&self) -> Option<RunningRequest> {
        let stage = *Stage::ALL.get(self.stage.load(Relaxed))?;
        let now = self.now_ns();
        let current = self.current.lock();
        let sql = current.sql.clone();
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
        let progress = Progress::new(&"test.db".into(), latency.clone(), Arc::default());
        assert_eq!(progress.running(), None);
        progress.begin(Text::Sql(&[b'x'; 2 * SQL_SHOWN_SIZE_MAX]), Instant::now());
        for stage in [Stage::Lane, Stage::Execution, Stage::Commit] {
            progress.enter(stage);
            std::thread::sleep(PAUSE);
        }
        assert_eq!(progress.enter(Stage::Execution), Stage::Commit);
        let running = progress.running().unwrap();
        assert_eq!((running.stage, running.sql.len()), (Stage::Execution, SQL_SHOWN_SIZE_MAX));
        assert!(running.spent[Stage::Commit as usize] >= PAUSE && running.running >= 3 * PAUSE);
        progress.end();
        progress.end();
        assert_eq!((progress.running(), progress.enter(Stage::Client)), (None, Stage::Client));
        let request = latency.request.distribution();
        let stages = latency.stages.each_ref().map(Histogram::distribution);
        assert_eq!((request.count, stages.each_ref().map(|stage| stage.count)), (1, [1, 1, 0, 1, 0]));
        assert_eq!(stages.iter().map(|stage| stage.total).sum::<Duration>(), request.total);
    }

    #[test]
    fn only_requests_that_reach_the_threshold_without_their_client_are_slow() {
        let latency = Arc::new(Latency::default());
        let timeouts = Arc::new(Timeouts::default());
        let progress = Progress::new(&"test.db".into(), latency.clone(), timeouts.clone());
        let slow = |slow_ms, stage| {
            timeouts.set_slow_ms(slow_ms);
            progress.begin(Text::Sql(b""), Instant::now());
            progress.enter(stage);
            std::thread::sleep(PAUSE);
            progress.end();
            latency.slow.load(Relaxed)
        };
        assert_eq!(slow(0, Stage::Commit), 0, "0 turns the report off");
        assert_eq!(slow(60_000, Stage::Commit), 0);
        assert_eq!(slow(1, Stage::Commit), 1);
    }
}
