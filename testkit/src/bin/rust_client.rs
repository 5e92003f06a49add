//! Load of the Rust client for rust_client.py, which kills, pauses and replaces the leaders meanwhile.
//!
//! ```text
//! rust_client load CANCELLED SEED ADDRESS...    until its input ends and that many calls are cancelled
//! rust_client count 0 0 ADDRESS...              increments counters until its input ends
//! rust_client stream MEGABYTES ADDRESS          reads a result of that size
//! ```
//!
//! The load inserts numbers that are used once, and notes what the client says about each of them. At the end
//! it compares this with the tables: a committed number is there once, one that was not committed is missing,
//! and of no number are there two. Reads must not fail, and never go back in time.
//!
//! The counters have no keys that would show a retry. No increment may fail, and each counter must equal
//! the number of its increments.

// A broken promise ends the program.
#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::future::Future;
use std::io::Read;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dqlite::{Batch, Client, Database, Error, params};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Number of tasks of each kind.
const TASKS: u64 = 3;
/// Number of tasks that increment counters.
const WRITERS: i64 = 16;
/// Longest time after which a call is cancelled, in microseconds.
const CANCEL_US_MAX: u64 = 4000;
/// Longest time for which a new transaction may wait at the end. An open one would hold the lock for ever.
const LOCKED_MAX: Duration = Duration::from_secs(5);

/// Knowledge about a number after the call that inserted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Known {
    Committed,
    NotCommitted,
    Unknown,
    /// The call was cancelled.
    Nothing,
}

struct Load {
    db: Database,
    next: AtomicI64,
    known: Mutex<HashMap<i64, Known>>,
    cancelled: AtomicU64,
    reads: AtomicU64,
    slowest_read_ms: AtomicU64,
    is_over: AtomicBool,
}

/// Pseudorandom numbers (splitmix64).
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % limit
    }
}

impl Load {
    fn number(&self) -> i64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    fn note<T>(&self, number: i64, outcome: Result<T, Error>) {
        let known = match outcome {
            Ok(_) => Known::Committed,
            Err(Error::NotCommitted(_)) => Known::NotCommitted,
            Err(Error::Unknown(_)) => Known::Unknown,
            Err(error) => panic!("a write failed: {error}"),
        };
        self.known.lock().unwrap().insert(number, known);
    }

    async fn insert(&self, number: i64) -> Result<(), Error> {
        self.db.execute("INSERT INTO single VALUES (?)", params![number]).await.map(drop)
    }

    async fn insert_both(&self, number: i64) -> Result<(), Error> {
        let mut tx = self.db.begin().await?;
        tx.execute("INSERT INTO first VALUES (?)", params![number]).await?;
        tx.execute("INSERT INTO second VALUES (?)", params![number]).await?;
        tx.commit().await
    }

    async fn insert_both_repeatedly(&self, number: i64) -> Result<(), Error> {
        let insert = |mut tx: dqlite::Transaction| async move {
            tx.execute("INSERT INTO first VALUES (?)", params![number]).await?;
            tx.execute("INSERT INTO second VALUES (?)", params![number]).await.map(drop)
        };
        self.db.transaction(insert).await
    }

    async fn insert_both_at_once(&self, number: i64) -> Result<(), Error> {
        let mut batch = Batch::new();
        batch.statement_changing(1, "INSERT INTO first VALUES (?)", params![number]);
        batch.statement_changing(1, "INSERT INTO second VALUES (?) RETURNING n", params![number]);
        if let Some(results) = self.db.commit(&batch).await? {
            assert_eq!(results[1].rows[0].get::<i64>(0)?, number);
        }
        Ok(())
    }

    async fn stream(&self) -> Result<(), Error> {
        let mut rows = self.db.stream("SELECT * FROM single LIMIT 5000", params![]).await?;
        while rows.next().await?.is_some() {}
        Ok(())
    }

    async fn read(&self, last: &mut i64) {
        let begin = Instant::now();
        let rows = self.db.query_as("SELECT ifnull(max(rowid), 0) FROM single", params![]).await;
        let newest: i64 = rows.unwrap_or_else(|error| panic!("a read failed: {error}"))[0];
        assert!(newest >= *last, "a read went back from {last} to {newest}");
        *last = newest;
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.slowest_read_ms.fetch_max(begin.elapsed().as_millis() as u64, Ordering::Relaxed);
    }

    /// Cancels a call at a random moment.
    async fn cancel(&self, random: &mut Random) {
        let number = self.number();
        let limit = Duration::from_micros(random.below(CANCEL_US_MAX));
        let call: std::pin::Pin<Box<dyn Future<Output = Result<(), Error>> + Send + '_>> =
            match random.below(5) {
                0 => Box::pin(self.insert(number)),
                1 => Box::pin(self.insert_both(number)),
                2 => Box::pin(self.insert_both_repeatedly(number)),
                3 => Box::pin(self.insert_both_at_once(number)),
                _ => Box::pin(self.stream()),
            };
        let is_cancelled = timeout(limit, call).await.is_err();
        self.cancelled.fetch_add(is_cancelled.into(), Ordering::Relaxed);
        self.known.lock().unwrap().insert(number, Known::Nothing);
    }

    /// Work of one task: the kind depends on its number.
    async fn work(self: Arc<Load>, task: u64, cancelled_min: u64, seed: u64) {
        let mut random = Random(seed.wrapping_add(task));
        let mut last = 0;
        while !self.is_over.load(Ordering::Relaxed) || self.cancelled.load(Ordering::Relaxed) < cancelled_min
        {
            let number = self.number();
            match task / TASKS {
                0 => self.note(number, self.insert(number).await),
                1 if number % 2 == 0 => self.note(number, self.insert_both_at_once(number).await),
                1 => self.note(number, self.insert_both(number).await),
                2 => self.note(number, self.insert_both_repeatedly(number).await),
                3 => self.read(&mut last).await,
                _ => self.cancel(&mut random).await,
            }
            sleep(Duration::from_micros(random.below(2000))).await;
        }
    }

    /// Compares the tables with what the client has said. Returns the count of numbers of each kind, and
    /// how many of them are in the tables.
    async fn audit(&self) -> HashMap<Known, (u64, u64)> {
        let mut found = HashMap::<i64, [u64; 3]>::new();
        for (table, name) in ["single", "first", "second"].into_iter().enumerate() {
            let sql = format!("SELECT n FROM {name}");
            let mut rows = self.db.stream(&sql, params![]).await.unwrap();
            while let Some(row) = rows.next().await.unwrap() {
                found.entry(row.get(0).unwrap()).or_default()[table] += 1;
            }
        }
        let mut counts = HashMap::new();
        for (number, known) in &*self.known.lock().unwrap() {
            let found = found.remove(number).unwrap_or_default();
            let is_there = found != [0; 3];
            assert!(matches!(found, [0 | 1, 0, 0] | [0, 1, 1]), "number {number} is there {found:?} times");
            assert!(*known != Known::Committed || is_there, "the committed number {number} is missing");
            assert!(*known != Known::NotCommitted || !is_there, "number {number} was committed");
            let count = counts.entry(*known).or_insert((0, 0));
            *count = (count.0 + 1, count.1 + u64::from(is_there));
        }
        assert!(found.is_empty(), "numbers that nobody inserted: {found:?}");
        counts
    }
}

async fn load(cancelled_min: u64, seed: u64, addresses: &[String]) {
    let db = Client::builder(addresses).pool_size(64).build().database("test.db");
    for name in ["single", "first", "second"] {
        db.execute(&format!("CREATE TABLE IF NOT EXISTS {name} (n)"), params![]).await.unwrap();
    }
    let known = Mutex::default();
    let is_over = AtomicBool::default();
    let (next, cancelled, reads, slowest_read_ms) = Default::default();
    let load = Arc::new(Load { db, next, known, cancelled, reads, slowest_read_ms, is_over });
    let mut tasks = JoinSet::new();
    // Only the last tasks cancel calls.
    for task in 0..if cancelled_min == 0 { 4 * TASKS } else { 5 * TASKS } {
        tasks.spawn(load.clone().work(task, cancelled_min, seed));
    }
    println!("ready");
    let input = tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new()));
    tokio::select! {
        _ = input => load.is_over.store(true, Ordering::Relaxed),
        Some(Err(error)) = tasks.join_next() => panic!("{error}"),
    }
    while let Some(ended) = tasks.join_next().await {
        ended.unwrap();
    }
    let begin = Instant::now();
    load.db.with_timeout(LOCKED_MAX).begin().await.expect("no transaction is open").rollback().await;
    let locked_ms = begin.elapsed().as_millis();
    let reads = load.reads.load(Ordering::Relaxed);
    let slowest = load.slowest_read_ms.load(Ordering::Relaxed);
    let cancelled = load.cancelled.load(Ordering::Relaxed);
    println!(
        "{reads} reads without an error, the slowest took {slowest} ms; {cancelled} calls were cancelled"
    );
    for (known, (count, there)) in load.audit().await {
        println!("{known:?}: {count} writes, {there} of them are in the database");
    }
    println!("the write lock was free after {locked_ms} ms");
}

/// Increments the counters of a writer until the end, and returns how often. Neighbours have different
/// numbers of counters, so that the result of another writer would be noticed.
async fn increment(db: Database, writer: i64, is_over: Arc<AtomicBool>) -> i64 {
    let counters = 1 + writer as usize % 3;
    let mut acknowledged = 0;
    for _ in 0..counters {
        db.execute("INSERT INTO counters VALUES (?, 0)", params![writer]).await.unwrap();
    }
    while !is_over.load(Ordering::Relaxed) {
        let done = db.execute("UPDATE counters SET n = n + 1 WHERE writer = ?", params![writer]).await;
        assert_eq!(done.unwrap().rows_affected, counters as u64);
        acknowledged += 1;
    }
    let found: Vec<i64> =
        db.query_as("SELECT n FROM counters WHERE writer = ?", params![writer]).await.unwrap();
    assert_eq!(found, vec![acknowledged; counters], "writer {writer}");
    acknowledged
}

async fn count(addresses: &[String]) {
    let db = Client::new(addresses).database("test.db");
    let is_over = Arc::new(AtomicBool::default());
    db.execute("CREATE TABLE counters (writer, n)", params![]).await.unwrap();
    let writers: JoinSet<i64> =
        (0..WRITERS).map(|writer| increment(db.clone(), writer, is_over.clone())).collect();
    println!("ready");
    std::thread::spawn(move || {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        is_over.store(true, Ordering::Relaxed);
    });
    let acknowledged: i64 = writers.join_all().await.into_iter().sum();
    println!("{acknowledged} increments without an error, and the counters are right");
}

/// Reads rows of 100 kB, and returns the largest memory of this process in kilobytes.
async fn stream(megabytes: u64, address: &str) {
    let db = Client::new([address]).database("test.db");
    let sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) \
               SELECT i, zeroblob(100000) FROM n";
    let begin = Instant::now();
    let mut size = 0;
    let mut rows = db.stream(sql, params![megabytes as i64 * 10]).await.unwrap();
    while let Some(row) = rows.next().await.unwrap() {
        size += row.blob(1).unwrap().len() as u64;
    }
    assert_eq!(size, megabytes * 1_000_000);
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find(|line| line.starts_with("VmHWM")).unwrap();
    let seconds = begin.elapsed().as_secs_f64();
    println!("{megabytes} MB in {seconds:.1} s, memory {}", peak.split_whitespace().nth(1).unwrap());
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // A panic in a task must end the program at once.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        match &arguments[..] {
            [mode, cancelled, seed, addresses @ ..] if mode == "load" => {
                load(cancelled.parse().unwrap(), seed.parse().unwrap(), addresses).await;
            }
            [mode, _, _, addresses @ ..] if mode == "count" => count(addresses).await,
            [mode, megabytes, address] if mode == "stream" => {
                stream(megabytes.parse().unwrap(), address).await
            }
            _ => panic!("see the comment at the top of the source"),
        }
    });
}
