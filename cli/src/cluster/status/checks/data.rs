//! Checks that the servers have intact and equal data, and the same SQLite extensions to work on it.
//!
//! Raft keeps the logs equal, but a bug or faulty memory can still make a server's databases differ. So each
//! server reports *[digests]*, which are checksums of its databases, and [`compare_all`] compares them at
//! equal log indexes. Each server also verifies its own files and memory, and reports the damage that it has
//! found.
//!
//! [digests]: ../../../../../docs/internals/glossary.md#digest

use dqlite::tooling::digests::{Comparison, ReportedDigest, ReportedDigests, compare_all};

use crate::cluster::status::finding::{Finding, FindingCode};
use crate::cluster::status::snapshot::{ClusterSnapshot, NodeTables};
use crate::cluster::tables::{DatabaseRow, DigestRow};

/// Reports each server that has set aside committed log entries because a later leader lacked them.
pub fn lost_commits(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for NodeTables { address, status, .. } in &snapshot.nodes {
        let Some(directories) = &status.lost_commits else { continue };
        let text = format!(
            "Acknowledged writes may be lost: {address} had committed entries that a leader lacked, and \
             keeps them in {directories}. To read them and end this alarm, move the named directories out of \
             the node's data directory, and see \"Lost commits\" in docs/guide/recovery.md."
        );
        findings.push(Finding::new(FindingCode::LostCommits, text).at(address));
    }
}

pub fn damaged_files(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for NodeTables { address, status, .. } in &snapshot.nodes {
        let Some(damage) = &status.last_damage else { continue };
        let is_replaced = status.unreplaced_files == Some(0);
        let code = if is_replaced { FindingCode::DamagedFileReplaced } else { FindingCode::DamagedFile };
        let text = format!("{address} has found damage, so check its disk. The file is {damage}.");
        findings.push(Finding::new(code, text).at(address));
    }
}

pub fn damaged_memory(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for node in &snapshot.nodes {
        for DatabaseRow { name, damaged_page, .. } in node.databases() {
            let Some(page) = damaged_page else { continue };
            let text = format!(
                "The memory of {} is damaged: page {page} of {name} has changed without a transaction. \
                 Restart its node: it then loads its databases from its disk.",
                node.address
            );
            findings.push(Finding::new(FindingCode::DamagedMemory, text).at(&node.address).in_database(name));
        }
    }
}

/// Compares the digests of all servers.
pub fn comparison(snapshot: &ClusterSnapshot) -> Comparison {
    let mut databases = ReportedDigests::new();
    for node in &snapshot.nodes {
        for &DigestRow { ref database, first_index, last_index, ref digest } in &node.digests {
            let reported = ReportedDigest { first_index, last_index, digest: digest.clone() };
            databases.entry(database.clone()).or_default().entry(&node.address).or_default().push(reported);
        }
    }
    compare_all(&databases)
}

pub fn different_replicas(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for difference in comparison(snapshot).differences {
        let finding = Finding::new(FindingCode::ReplicasDiffer, difference.text);
        findings.push(finding.at_only(&difference.servers).in_database(&difference.database));
    }
}

/// Warns if the servers have loaded different SQLite extensions. This is no problem, because a rolling
/// restart that adds an extension passes through this state.
pub fn different_extensions(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    let known =
        snapshot.nodes.iter().filter_map(|node| Some((&node.address, node.status.extensions.as_ref()?)));
    let known: Vec<_> = known.collect();
    if known.iter().all(|(_, names)| *names == known[0].1) {
        return;
    }
    let each = known
        .iter()
        .map(|(address, names)| format!("{address} has {}", if names.is_empty() { "none" } else { names }));
    let each = each.collect::<Vec<_>>().join("; ");
    let text =
        format!("The nodes have different SQLite extensions, so SQL may fail with another leader: {each}");
    findings.push(Finding::new(FindingCode::ExtensionsDiffer, text));
}
