//! Periodically checks that all servers have the same database contents, and raises an alarm if they do not.
//!
//! A bug or faulty memory can make one server's databases differ from those of the other servers, and Raft
//! would not notice. So a background task fetches the database checksums (*[digests]*) of every server that
//! replicates the log, and [compares](super::comparison) them. By default, it does so every 12 hours. Each of
//! these servers runs the check, so the alarm does not depend on the faulty server.
//!
//! The alarm appears in the log, in the status tables and in the metrics. It ends once each server that
//! differed has been found equal again, or no longer replicates the log.
//!
//! [digests]: ../../../docs/internals/glossary.md#digest

use super::comparison::{ReportedDigest, ReportedDigests, compare_all};
use super::names::distinct;
use super::tables::digest_rows;
use crate::node::shared::NodeHandles;
use crate::raft::RaftRole;
use crate::sqlite::TableCell;
use crate::wire::request::{Request, STATUS_FORMAT, STATUS_TABLES};
use crate::wire::response::Response;
use crate::wire::rows::{RowsEnd, RowsStep};
use crate::wire::tuple::WireValue;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Longest interval between two comparisons while the alarm lasts, so that the alarm ends soon after the
/// operator has fixed the problem.
const ALARM_PERIOD: Duration = Duration::from_secs(60);
/// Timeout for fetching the digests of one server.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Compares the digests of all voters and stand-bys twice in each `period`, until the node stops. A zero
/// `period` disables the check.
///
/// `period` is the period of the node's background check of its files, which is 24 hours by default.
pub async fn compare_replicas(shared: NodeHandles, period: Duration) {
    let own = shared.membership.own();
    let mut wrong: Vec<String> = Vec::new();
    while !period.is_zero() {
        sleep(if wrong.is_empty() { period / 2 } else { ALARM_PERIOD.min(period / 2) }).await;
        let mut servers = shared.membership.servers();
        servers.retain(|server| server.role != RaftRole::Spare);
        if servers.iter().all(|server| server.id != own.id) {
            servers.clear();
        }
        let mut periods = ReportedDigests::new();
        for server in &servers {
            let rows = if server.id == own.id {
                Some(own_rows(&shared))
            } else {
                ask(&shared, &server.address).await
            };
            for (database, period) in rows.into_iter().flatten() {
                periods.entry(database).or_default().entry(&server.address).or_default().push(period);
            }
        }
        let found = compare_all(&periods);
        // A server that differed earlier, and could not be compared this time, keeps the alarm raised.
        wrong.retain(|address| servers.iter().any(|server| server.address == *address));
        wrong.retain(|address| !found.is_same.contains_key(address));
        wrong.extend(found.is_same.into_iter().filter(|(_, is_same)| !is_same).map(|(address, _)| address));
        let mut alarm = shared.records.divergence.lock();
        match found.differences.into_iter().next().map(|difference| difference.text) {
            Some(problem) if alarm.replace(problem.clone()).is_none() => {
                shared.records.journal.alert(format!("replicas differ: {problem}"));
            }
            None if wrong.is_empty() => *alarm = None,
            _ => {}
        }
    }
}

fn own_rows(shared: &NodeHandles) -> Vec<(String, ReportedDigest)> {
    let decode = |row: &Vec<TableCell>| match &row[..] {
        [
            TableCell::Text(name),
            TableCell::Integer(first),
            TableCell::Integer(last),
            TableCell::Text(digest),
        ] => Some((distinct(name, |_| true), period(*first, *last, digest))),
        _ => None,
    };
    digest_rows(&shared.records, &shared.resources.registry).iter().filter_map(decode).collect()
}

/// Fetches the table `dqlite_digests` from the server at `address`. Returns `None` if that fails, as it does
/// with C dqlite, which has no such table.
async fn ask(shared: &NodeHandles, address: &str) -> Option<Vec<(String, ReportedDigest)>> {
    let number = STATUS_TABLES.iter().position(|name| *name == "dqlite_digests")?;
    let mut caller = shared.call(address, Instant::now() + ANSWER_TIMEOUT).await.ok()?;
    caller.send(&Request::Cluster { format: STATUS_FORMAT + number as u64 }).await.ok()?;
    let mut periods = Vec::new();
    let mut row = Vec::new();
    loop {
        let Response::Rows(mut rows) = caller.receive().await.ok()? else { return None };
        while rows.step(&mut row).ok()? == RowsStep::Row {
            if let [
                WireValue::Text(name),
                WireValue::Integer(first),
                WireValue::Integer(last),
                WireValue::Text(digest),
                ..,
            ] = &row[..]
            {
                periods.push((String::from_utf8_lossy(name).into(), period(*first, *last, digest)));
            }
        }
        if rows.end()? == RowsEnd::Done {
            return Some(periods);
        }
    }
}

fn period(first_index: i64, last_index: i64, digest: &[u8]) -> ReportedDigest {
    let digest = String::from_utf8_lossy(digest).into();
    ReportedDigest { first_index: first_index as u64, last_index: last_index as u64, digest }
}
