//! Checks for `dqlite status` that all servers have the same data.
//!
//! Raft keeps the logs equal, but a bug or faulty memory can still make a server's databases differ. So each
//! server keeps a *[digest]* of each database, which is a checksum of its content. Servers apply the log at
//! different speeds, so their current digests can differ even if nothing is wrong. Each server therefore
//! reports its recent digests, each with the range of log indexes during which the database had that digest.
//!
//! This module fetches the digests from all servers, and [`compare_all`] compares them at equal log indexes.
//! For example, S1 reports a digest for the indexes 10 to 19, and S2 reports one for 10 to 15. Both ranges
//! contain index 15, so the two digests must be equal.
//!
//! Each server also verifies the checksums of the database pages in its own memory. If a server has found a
//! corrupt page, this module reports that page too.
//!
//! [digest]: ../../../docs/internals/glossary.md#digest

pub use dqlite::tooling::digests::Comparison;
use dqlite::tooling::digests::{ReportedDigest, ReportedDigests, compare_all};
use dqlite::{Client, Row};

use crate::cluster::status_tables::{self, FetchedTable};

/// Fetches the digests of the servers at `addresses`, and compares them. The problems in the result include
/// corrupt pages that the servers have found themselves.
pub async fn compare(client: &Client, addresses: Vec<String>) -> Comparison {
    let digests = status_tables::collect(client, addresses.clone(), "digests").await;
    let mut comparison = compare_all(&by_database(&digests));
    let databases = status_tables::collect(client, addresses, "databases").await;
    comparison.problems.extend(damage(&databases));
    comparison
}

/// Groups the rows of the servers' `dqlite_digests` tables by database, and then by server address.
fn by_database(reports: &[FetchedTable]) -> ReportedDigests<'_> {
    let mut databases = ReportedDigests::new();
    for FetchedTable { address, rows } in reports {
        for row in rows.iter().flatten() {
            if let Some((database, period)) = period(row) {
                databases.entry(database).or_default().entry(address).or_default().push(period);
            }
        }
    }
    databases
}

fn period(row: &Row) -> Option<(String, ReportedDigest)> {
    let [first_index, last_index] = ["first_index", "last_index"].map(|name| row.get(name).ok());
    let period = ReportedDigest {
        first_index: first_index?,
        last_index: last_index?,
        digest: row.get("digest").ok()?,
    };
    Some((row.get("database").ok()?, period))
}

/// Returns a problem for each database in which a server has found a corrupt page in memory. `reports` are
/// the servers' `dqlite_databases` tables.
fn damage(reports: &[FetchedTable]) -> Vec<String> {
    let describe = |address: &str, row: &Row| {
        let page: i64 = row.get("damaged_page").ok()?;
        let database: String = row.get("name").ok()?;
        Some(format!(
            "The memory of {address} is damaged: page {page} of {database} has changed without a \
             transaction. Restart its node: it then loads its databases from its disk."
        ))
    };
    let rows = reports.iter().flat_map(|FetchedTable { address, rows }| {
        rows.iter().flatten().filter_map(move |row| describe(address, row))
    });
    rows.collect()
}
