//! Totals of each statement of each program since the start of the node, for the table `dqlite_totals`.
//!
//! A connection keeps the totals of its recent statements, and adds to them without a lock. The table is
//! locked only for a statement that the connection has not had lately.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::wire::program::Program;

/// Largest number of rows. The tenth that has lately taken the least time then makes room.
const TOTALS_MAX: usize = 2000;

/// Client of a connection, as operators see it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientName {
    /// Address, or an empty text for a Unix socket.
    pub address: String,
    /// Names in its certificate.
    pub certificate: Option<String>,
    /// Program that it has named.
    pub program: Option<Program>,
}

impl fmt::Display for ClientName {
    /// Quotes what the client has chosen.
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

/// Subject of one row. All connections and processes of a program on one machine share it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Subject {
    /// Name of the database.
    pub database: Bytes,
    /// Name of the program; empty if it has told none.
    pub program: Vec<u8>,
    /// Address of the client without its port.
    pub host: String,
    /// Names in its certificate.
    pub certificate: Option<String>,
    /// Statement without its values; empty if operators must not see it.
    pub shape: Vec<u8>,
}

impl Subject {
    pub(super) fn new(database: &Bytes, client: &ClientName, shape: Vec<u8>) -> Subject {
        Subject {
            database: database.clone(),
            program: client.program.map(|program| program.name().to_vec()).unwrap_or_default(),
            host: client.address.rsplit_once(':').map_or("", |(host, _)| host).into(),
            certificate: client.certificate.clone(),
            shape,
        }
    }
}

/// Sums for one subject.
#[derive(Debug)]
pub struct Totals {
    /// Statement and program.
    pub subject: Arc<Subject>,
    /// Number of executions.
    pub calls: AtomicU64,
    /// Their time, without that in which the client did not read.
    pub total_ns: AtomicU64,
    /// Part of it in SQLite.
    pub execution_ns: AtomicU64,
    /// Time of the longest one.
    pub longest_ns: AtomicU64,
    /// Time for which the write lock was held after the statement had taken it.
    pub write_lock_ns: AtomicU64,
    /// Rows that were returned or changed.
    pub rows: AtomicU64,
    /// Pages that were committed, or sent to a page client.
    pub pages: AtomicU64,
    is_evicted: AtomicBool,
}

/// Hold on the write lock, which is added to the sums of its statement and its client when it is dropped.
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

/// Totals of all subjects.
#[derive(Default)]
pub struct TotalsTable(Mutex<HashMap<Arc<Subject>, Kept>>);

struct Kept {
    totals: Arc<Totals>,
    /// Its time at the last eviction.
    earlier_ns: u64,
    /// Its recent time, of which each eviction forgets a tenth.
    weight_ns: u64,
}

impl TotalsTable {
    /// Returns the totals of a subject, which begin at zero.
    pub(super) fn of(&self, subject: Arc<Subject>) -> Arc<Totals> {
        let mut all = self.0.lock();
        if all.len() >= TOTALS_MAX && !all.contains_key(&subject) {
            evict(&mut all);
        }
        let new = |subject: &Arc<Subject>| {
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

    /// Replaces totals that a connection has kept, if they have left the table.
    pub(super) fn refresh(&self, totals: &mut Arc<Totals>) {
        if totals.is_evicted.load(Relaxed) {
            *totals = self.of(totals.subject.clone());
        }
    }

    /// Returns the totals of all that was executed, with the most time first.
    pub fn all(&self) -> Vec<Arc<Totals>> {
        let mut all: Vec<_> = self.0.lock().values().map(|kept| kept.totals.clone()).collect();
        all.retain(|totals| totals.calls.load(Relaxed) > 0);
        all.sort_by_cached_key(|totals| std::cmp::Reverse(totals.total_ns.load(Relaxed)));
        all
    }
}

fn evict(all: &mut HashMap<Arc<Subject>, Kept>) {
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
            let subject = Subject::new(&"db".into(), &ClientName::default(), number.to_string().into());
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
