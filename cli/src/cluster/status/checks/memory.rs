//! Checks the memory that databases and clients use on each server, and the size limits of the databases.
//!
//! A server limits the memory that it uses for the requests of its clients. It counts that memory in two
//! pools, each with its own limit: SQLite's heap, and buffers for large requests and results. When a pool is
//! full, the server refuses more memory to the client that uses the most. If the pool stays over its limit,
//! the server also rolls back that client's transaction, and may disconnect the client. Operators should be
//! warned before this happens.

use std::collections::BTreeMap;

use crate::cluster::status::finding::{Finding, FindingCode};
use crate::cluster::status::snapshot::{ClusterSnapshot, NodeTables};
use crate::cluster::tables::{ConnectionRow, DatabaseRow};
use crate::output::program_name;

/// Percentage of a limit at which a warning is given.
const NEARLY_FULL_PERCENT: u64 = 80;
/// Maximum number of databases that a warning names.
const NAMED_MAX: usize = 5;

/// Returns the bytes that a connection holds in one pool.
type PoolShare = fn(&ConnectionRow) -> u64;

fn is_nearly_full(size: u64, limit: u64) -> bool {
    size >= limit / 100 * NEARLY_FULL_PERCENT
}

/// Reports each server whose databases have nearly outgrown its memory. The server words the advice, because
/// only it knows which program runs it.
pub fn shortages(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for NodeTables { address, status, .. } in &snapshot.nodes {
        if let Some(shortage) = &status.memory_shortage {
            let text = format!("{address} is short of memory: {shortage}.");
            findings.push(Finding::new(FindingCode::MemoryShort, text).at(address));
        }
    }
}

/// Reports each pool that is nearly full, where only the client with the most memory is refused, and each
/// pool that is over its limit, where any client may be refused.
pub fn full_pools(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for NodeTables { address, status, connections, .. } in &snapshot.nodes {
        let heap = status.heap_size.zip(status.heap_limit);
        let buffers = status.buffers_size.zip(status.buffers_limit);
        let pools: [(_, PoolShare, _); 2] = [
            (heap, |row| row.heap_size, "temporary tables, statements and sorting"),
            (buffers, |row| row.buffers_size, "large requests, rows and transactions"),
        ];
        for (usage, share, content) in pools {
            let Some((size, limit)) = usage.filter(|&(size, limit)| is_nearly_full(size, limit)) else {
                continue;
            };
            let code = if size > limit { FindingCode::MemoryOverLimit } else { FindingCode::MemoryNearLimit };
            let text = format!(
                "The clients of {address} hold {} of {} MiB of memory for {content}. {}When the limit is \
                 reached, the client that holds the most is refused more memory, and is evicted \
                 (disconnected) if other clients need the memory.",
                size >> 20,
                limit >> 20,
                largest_holder(connections, share).unwrap_or_default()
            );
            findings.push(Finding::new(code, text).at(address));
        }
    }
}

/// Returns a sentence that names the database whose connections use the most memory of a pool, and the
/// largest of those connections. Names that a client has chosen are quoted, so that they cannot be mistaken
/// for advice from the `dqlite` command.
fn largest_holder(connections: &[ConnectionRow], share: PoolShare) -> Option<String> {
    let mut databases = BTreeMap::<&str, Vec<&ConnectionRow>>::new();
    for row in connections {
        databases.entry(row.database.as_deref().unwrap_or_default()).or_default().push(row);
    }
    let sum = |rows: &[&ConnectionRow]| rows.iter().map(|row| share(row)).sum::<u64>();
    let (database, rows) = databases.iter().max_by_key(|(_, rows)| sum(rows))?;
    let largest = rows.iter().max_by_key(|row| share(row))?;
    let certificate = largest.certificate.as_ref().map(|name| format!(", certificate {name:?}"));
    Some(format!(
        "Those of {database:?} hold {} MiB, most of all the one at {}{}. ",
        sum(rows) >> 20,
        if largest.address.is_empty() { "a Unix socket" } else { &largest.address },
        certificate.unwrap_or_default()
    ))
}

pub fn evictions(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for NodeTables { address, status, .. } in &snapshot.nodes {
        let Some(count @ 1..) = status.memory_evictions else { continue };
        let text = format!(
            "{address} has evicted {count} of its clients for their memory since its start. To see which: {} \
             status --table events",
            program_name()
        );
        findings.push(Finding::new(FindingCode::ClientsEvicted, text).at(address));
    }
}

/// Gives one warning for all databases that are near or over their size limits.
pub fn full_databases(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    let Some(leader) = snapshot.leader_tables() else { return };
    let describe = |DatabaseRow { name, size, size_limit, .. }: &DatabaseRow| {
        let limit = size_limit.filter(|limit| is_nearly_full(*size, *limit))?;
        Some(format!("{name:?} ({} %)", size.saturating_mul(100) / limit.max(1)))
    };
    let full: Vec<_> = leader.databases().iter().filter_map(describe).take(NAMED_MAX).collect();
    if !full.is_empty() {
        let text = format!(
            "Databases near or over their size limits: {}. To see all: {} database list",
            full.join(", "),
            program_name()
        );
        findings.push(Finding::new(FindingCode::DatabaseNearLimit, text));
    }
}
