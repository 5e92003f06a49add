//! Warns in `dqlite status` when clients use too much of a server's memory, or when a database is near its
//! size limit.
//!
//! A server limits the memory that it uses for the requests of its clients. It counts that memory in two
//! pools, each with its own limit: SQLite's heap, and buffers for large requests and results. When a pool is
//! full, the server refuses more memory to the client that uses the most. If the pool stays over its limit,
//! the server also rolls back that client's transaction, and may disconnect the client. Operators should be
//! warned before this happens.
//!
//! So this module reads the usage and the limit of each pool from every server. If a pool is at least 80%
//! full, the module produces a warning, which names the database whose clients use the most memory, and the
//! largest of those clients. If a pool is over its limit, the same message counts as a failure, and
//! `dqlite status` exits with code 1.
//!
//! Separately, an operator can limit the size of a database. [`full_databases`] warns about each database
//! that has reached 80% of its size limit.

use std::collections::BTreeMap;

use dqlite::{Client, Row};

use super::status_tables::FetchedTable;
use crate::output::program_name;

/// The memory pools of a server. Each has the prefix of its columns in the status tables, and a description
/// of its content for messages.
const POOLS: [(&str, &str); 2] = [
    ("heap", "temporary tables, statements and sorting"),
    ("buffers", "large requests, rows and transactions"),
];
/// Percentage of a limit at which a warning is given.
const NEARLY_FULL_PERCENT: u64 = 80;
/// Maximum number of databases that a warning names.
const NAMED_MAX: usize = 5;

/// Messages about the memory that clients use on the servers.
#[derive(Default)]
pub struct MemoryFindings {
    /// Pools that are over their limits. Requests of any client may be refused there.
    pub problems: Vec<String>,
    /// Pools that are nearly full, where only the client with the most memory is refused. Also servers that
    /// have disconnected clients to free memory.
    pub warnings: Vec<String>,
}

fn is_nearly_full(size: u64, limit: u64) -> bool {
    size >= limit / 100 * NEARLY_FULL_PERCENT
}

/// Checks the memory pools in the servers' `dqlite_status` tables. For a nearly full pool, also fetches that
/// server's connections. Releases before 0.1.2 lack the columns, and are skipped.
pub async fn findings(client: &Client, reports: &[FetchedTable]) -> MemoryFindings {
    let mut found = MemoryFindings::default();
    for FetchedTable { address, rows } in reports {
        let Some(status) = rows.iter().flatten().next() else { continue };
        for (pool, content) in POOLS {
            let column = format!("{pool}_size");
            let Ok(size) = status.get::<u64>(&*column) else { continue };
            let Ok(limit) = status.get::<u64>(&*format!("{pool}_limit")) else { continue };
            if !is_nearly_full(size, limit) {
                continue;
            }
            let connections = client.status_of(address, "dqlite_connections").await.unwrap_or_default();
            let list = if size > limit { &mut found.problems } else { &mut found.warnings };
            list.push(format!(
                "The clients of {address} hold {} of {} MiB of memory for {content}. {}When the limit is \
                 reached, the client that holds the most is refused more memory, and is evicted \
                 (disconnected) if other clients need the memory.",
                size >> 20,
                limit >> 20,
                largest_holder(&connections, &column).unwrap_or_default()
            ));
        }
        if let Ok(count @ 1..) = status.get::<u64>("memory_evictions") {
            found.warnings.push(format!(
                "{address} has evicted {count} of its clients for their memory since its start. To see \
                 which: {} status --table events",
                program_name()
            ));
        }
    }
    found
}

/// Returns a sentence that names the database whose connections use the most memory according to `column`,
/// and the largest of those connections. Names that a client has chosen are quoted, so that they cannot be
/// mistaken for advice from the `dqlite` command.
fn largest_holder(connections: &[Row], column: &str) -> Option<String> {
    let size = |row: &&Row| row.get::<u64>(column).unwrap_or(0);
    let mut databases = BTreeMap::<String, Vec<&Row>>::new();
    for row in connections {
        databases.entry(row.get("database").unwrap_or_default()).or_default().push(row);
    }
    let sum = |rows: &[&Row]| rows.iter().map(size).sum::<u64>();
    let (database, rows) = databases.iter().max_by_key(|(_, rows)| sum(rows))?;
    let largest = rows.iter().copied().max_by_key(size)?;
    let address = largest.get::<String>("address").ok().filter(|address| !address.is_empty());
    let certificate = largest.get::<String>("certificate").map(|name| format!(", certificate {name:?}"));
    Some(format!(
        "Those of {database:?} hold {} MiB, most of all the one at {}{}. ",
        sum(rows) >> 20,
        address.as_deref().unwrap_or("a Unix socket"),
        certificate.unwrap_or_default()
    ))
}

/// Returns a warning if any databases are near or over their size limits. `leader` is the address of the
/// leader.
pub async fn full_databases(client: &Client, leader: &str) -> Option<String> {
    let describe = |row: &Row| {
        let name: String = row.get("name").ok()?;
        let size: u64 = row.get("size").ok()?;
        let limit: u64 = row.get("size_limit").ok()?;
        is_nearly_full(size, limit)
            .then(|| format!("{name:?} ({} %)", size.saturating_mul(100) / limit.max(1)))
    };
    let rows = client.status_of(leader, "dqlite_databases").await.ok()?;
    let full: Vec<_> = rows.iter().filter_map(describe).take(NAMED_MAX).collect();
    let program = program_name();
    (!full.is_empty()).then(|| {
        let full = full.join(", ");
        format!("Databases near or over their size limits: {full}. To see all: {program} database list")
    })
}
