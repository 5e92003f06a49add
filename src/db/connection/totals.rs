//! Accumulates statistics for each kind of statement, so that operators can see which statements load the
//! node.
//!
//! The status table `dqlite_totals` shows the result, much like PostgreSQL's `pg_stat_statements`. It has one
//! row for each combination of database, client program, client machine and SQL text, with the literal values
//! removed from the text. A row sums calls, times, rows and pages since the start of the node.
//!
//! Every statement updates its row, so a node-wide lock would be a bottleneck. Each connection therefore
//! caches references to the rows that it has used recently, and adds to their atomic counters. It locks the
//! table only on a cache miss.
//!
//! The table holds at most [`TOTALS_MAX`] rows. When it is full, the rows that have recently taken the least
//! time are evicted.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::wire::program::Program;

/// The largest number of rows. When the table is full, the tenth of the rows that have recently taken the
/// least time is evicted.
const TOTALS_MAX: usize = 2000;

/// Identifies the client of a connection to operators.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientName {
    /// The client's network address, or an empty string for a Unix socket.
    pub address: String,
    /// The names in the client's TLS certificate, if it has presented one.
    pub certificate: Option<String>,
    /// The program name and process id that the client has reported about itself.
    pub program: Option<Program>,
}

impl fmt::Display for ClientName {
    /// Quotes and escapes the parts that the client has chosen itself.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the client at {}", if self.address.is_empty() { "a Unix socket" } else { &self.address })?;
        if let Some(certificate) = &self.certificate {
            write!(f, " (certificate {certificate:?})")?;
        }
        match &self.program {
            Some(program) => {
                write!(f, " (program {:?}, process {})", String::from_utf8_lossy(program.name()), program.pid)
            }
            None => Ok(()),
        }
    }
}

/// The key of one row. It contains no port or process id, so all connections and processes of a program on
/// one machine share a row.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TotalsKey {
    /// The name of the database that the statement uses.
    pub database: Bytes,
    /// The name of the client program. Empty if the client has not reported one.
    pub program: Vec<u8>,
    /// The client's address without the port.
    pub host: String,
    /// The names in the client's TLS certificate, if it has presented one.
    pub certificate: Option<String>,
    /// The statement without its literal values.
    pub shape: Vec<u8>,
}

impl TotalsKey {
    pub(super) fn new(database: &Bytes, client: &ClientName, shape: Vec<u8>) -> TotalsKey {
        TotalsKey {
            database: database.clone(),
            program: client.program.map(|program| program.name().to_vec()).unwrap_or_default(),
            host: client.address.rsplit_once(':').map_or("", |(host, _)| host).into(),
            certificate: client.certificate.clone(),
            shape,
        }
    }
}

/// The counters of one row.
#[derive(Debug)]
pub struct Totals {
    /// The statement and the client program that this row describes.
    pub subject: Arc<TotalsKey>,
    /// The number of executions.
    pub calls: AtomicU64,
    /// The total time of the executions, without the time spent waiting for the client to read rows.
    pub total_ns: AtomicU64,
    /// The part of `total_ns` that was spent in SQLite.
    pub execution_ns: AtomicU64,
    /// The time of the longest execution.
    pub longest_ns: AtomicU64,
    /// The total time for which the write lock was held after this statement had taken it. For
    /// `BEGIN IMMEDIATE`, that covers the whole transaction.
    pub write_lock_ns: AtomicU64,
    /// The number of rows that were returned or changed.
    pub rows: AtomicU64,
    /// The number of pages that were committed, or sent to a page client.
    pub pages: AtomicU64,
    is_evicted: AtomicBool,
}

/// Measures how long the write lock is held. When this is dropped, the time is added to the totals of the
/// statement that took the lock, and to the total of its client.
pub struct WriteLockTime {
    pub(super) totals: Arc<Totals>,
    pub(super) client_ns: Arc<AtomicU64>,
    pub(super) since: Instant,
}

impl Drop for WriteLockTime {
    fn drop(&mut self) {
        let held_ns = self.since.elapsed().as_nanos() as u64;
        self.totals.write_lock_ns.fetch_add(held_ns, Relaxed);
        self.client_ns.fetch_add(held_ns, Relaxed);
    }
}

/// All rows of a node's statement statistics.
#[derive(Default)]
pub struct TotalsTable(Mutex<HashMap<Arc<TotalsKey>, Kept>>);

struct Kept {
    totals: Arc<Totals>,
    /// The row's total time at the last eviction. The next eviction subtracts it to get the time since.
    earlier_ns: u64,
    /// The row's recent time, which decides whether the row is evicted. Each eviction reduces it by a tenth,
    /// and adds the time since the previous eviction.
    weight_ns: u64,
}

impl TotalsTable {
    /// Returns the row for `subject`. Creates the row with all counters at zero if it does not exist.
    pub(super) fn of(&self, subject: Arc<TotalsKey>) -> Arc<Totals> {
        let mut all = self.0.lock();
        if all.len() >= TOTALS_MAX && !all.contains_key(&subject) {
            evict(&mut all);
        }
        let new = |subject: &Arc<TotalsKey>| {
            let totals = Arc::new(Totals {
                subject: subject.clone(),
                calls: AtomicU64::default(),
                total_ns: AtomicU64::default(),
                execution_ns: AtomicU64::default(),
                longest_ns: AtomicU64::default(),
                write_lock_ns: AtomicU64::default(),
                rows: AtomicU64::default(),
                pages: AtomicU64::default(),
                is_evicted: AtomicBool::default(),
            });
            Kept { totals, earlier_ns: 0, weight_ns: 0 }
        };
        all.entry(subject).or_insert_with_key(new).totals.clone()
    }

    /// Replaces a connection's cached reference with a row of the table, if the cached row has been evicted.
    pub(super) fn refresh(&self, totals: &mut Arc<Totals>) {
        if totals.is_evicted.load(Relaxed) {
            *totals = self.of(totals.subject.clone());
        }
    }

    /// Returns all rows whose statement has been executed, sorted by descending total time.
    pub fn all(&self) -> Vec<Arc<Totals>> {
        let mut all: Vec<_> = self.0.lock().values().map(|kept| kept.totals.clone()).collect();
        all.retain(|totals| totals.calls.load(Relaxed) > 0);
        all.sort_by_cached_key(|totals| std::cmp::Reverse(totals.total_ns.load(Relaxed)));
        all
    }
}

fn evict(all: &mut HashMap<Arc<TotalsKey>, Kept>) {
    for kept in all.values_mut() {
        let time_ns =
            kept.totals.total_ns.load(Relaxed).wrapping_add(kept.totals.write_lock_ns.load(Relaxed));
        let new_ns = time_ns.wrapping_sub(std::mem::replace(&mut kept.earlier_ns, time_ns));
        kept.weight_ns = (kept.weight_ns - kept.weight_ns / 10).saturating_add(new_ns);
    }
    let mut by_weight: Vec<_> = all.values().map(|kept| (kept.weight_ns, kept.totals.clone())).collect();
    let (lightest, _, _) = by_weight.select_nth_unstable_by_key(TOTALS_MAX / 10, |(weight_ns, _)| *weight_ns);
    for (_, totals) in lightest {
        totals.is_evicted.store(true, Relaxed);
        all.remove(&totals.subject);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_statements_leaves_the_costly_ones_and_an_evicted_one_returns() {
        let table = TotalsTable::default();
        let run = |number: usize, ns| {
            let subject = TotalsKey::new(&"db".into(), &ClientName::default(), number.to_string().into());
            let totals = table.of(Arc::new(subject));
            totals.calls.fetch_add(1, Relaxed);
            totals.total_ns.fetch_add(ns, Relaxed);
            totals
        };
        let mut cheap = run(0, 1);
        run(1, 1_000_000_000);
        (2..3 * TOTALS_MAX).for_each(|number| drop(run(number, 1000)));
        assert!(table.all().len() <= TOTALS_MAX);
        assert_eq!(table.all()[0].subject.shape, b"1");
        table.refresh(&mut cheap);
        assert!(Arc::ptr_eq(&cheap, &run(0, 1)));
        assert_eq!(cheap.calls.load(Relaxed), 1);
    }
}
