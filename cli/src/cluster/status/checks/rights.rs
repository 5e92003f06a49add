//! Checks that all servers can use their TLS files, and give clients the same access rights.
//!
//! In a cluster with TLS, the name in a client's certificate determines which databases the client may read
//! or write. The operator grants these rights on each server separately, with the `--allow` options of
//! `dqlite serve` or in a *rights file* in the same directory as the server's certificate. The rights are not
//! replicated, and clients send their requests to the leader. So if the servers' settings differ, a client
//! gains or loses access whenever the leader changes.
//!
//! Each server therefore reports a checksum of its rights file and a checksum of its `--allow` options, and
//! this module compares the checksums.

use std::collections::BTreeMap;

use crate::cluster::status::finding::{Finding, FindingCode};
use crate::cluster::status::snapshot::{ClusterSnapshot, NodeTables};
use crate::cluster::tables::StatusRow;

/// Selects a column of text.
type TextColumn = fn(&StatusRow) -> &Option<String>;

pub fn unusable_files(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for NodeTables { address, status, .. } in &snapshot.nodes {
        let Some(reason) = &status.unusable_file else { continue };
        let text = format!(
            "{address} cannot load a changed certificate, key or rights file, and keeps using the old \
             content of that file. Correct the file, or the node's next start will fail: {reason}"
        );
        findings.push(Finding::new(FindingCode::UnusableFile, text).at(address));
    }
}

pub fn different_rights(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    // The checksum of the options leaves out rights that the file overrides. So different files can make
    // equal options look different, and the options are reported only if the files agree.
    let text = if let Some(places) = differences(snapshot, |status| &status.rights_digest) {
        format!(
            "The nodes have different files of rights, so a client's rights can change when another leader \
             is elected. Copy the correct rights file to all nodes. One is at {places}."
        )
    } else if let Some(places) = differences(snapshot, |status| &status.allow_digest) {
        format!(
            "The nodes give different rights with --allow, so a client's rights can change when another \
             leader is elected. Start all nodes with the same options, or list those clients in the rights \
             file, which needs no restart. One set is at {places}."
        )
    } else {
        return;
    };
    findings.push(Finding::new(FindingCode::RightsDiffer, text));
}

/// Reports the mistakes that servers have found in their own rights. Servers with the same mistake share a
/// finding.
pub fn reported_mistakes(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    let problems = (FindingCode::RightsProblem, servers_by(snapshot, |status| &status.rights_problem));
    let warnings = (FindingCode::RightsWarning, servers_by(snapshot, |status| &status.rights_warning));
    for (code, mistakes) in [problems, warnings] {
        for (mistake, addresses) in mistakes {
            let text = format!("Rights at {}: {mistake}.", addresses.join(", "));
            findings.push(Finding::new(code, text).at_only(&addresses));
        }
    }
}

/// Warns if the rights file on this machine differs from the file of every server. The operator has then
/// probably edited the file and forgotten to copy it.
pub fn uncopied_file(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    let Some((path, digest)) = &snapshot.local_rights else { return };
    let is_in_use = snapshot.nodes.iter().any(|node| node.status.rights_digest.as_ref() == Some(digest));
    if !is_in_use && !snapshot.nodes.is_empty() {
        let text = format!(
            "No node has the rights that {} has on this machine. To apply these rights, copy the file to \
             every node, next to the node's certificate.",
            path.display()
        );
        findings.push(Finding::new(FindingCode::RightsNotCopied, text));
    }
}

/// Groups the addresses of the servers by their text in `column`.
fn servers_by(snapshot: &ClusterSnapshot, column: TextColumn) -> BTreeMap<&str, Vec<&str>> {
    let mut groups: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in &snapshot.nodes {
        if let Some(text) = column(&node.status) {
            groups.entry(text).or_default().push(&node.address);
        }
    }
    groups
}

/// Returns `None` if all servers have the same text in `column`. Otherwise lists the groups of servers that
/// agree, as part of a sentence.
fn differences(snapshot: &ClusterSnapshot, column: TextColumn) -> Option<String> {
    let groups: Vec<_> =
        servers_by(snapshot, column).values().map(|addresses| addresses.join(", ")).collect();
    (groups.len() > 1).then(|| groups.join("; another at "))
}
