//! Findings of `dqlite status` about the rights of clients, from the tables `status` of all servers.

use std::collections::BTreeMap;
use std::path::Path;

use dqlite::tooling::rights::{read_rights, rights_digest, rights_path};

use crate::cluster::reports::{Report, text_of};

/// Returns what changes the exit code: rights that depend on the leader, and the problems of each server.
pub fn problems(reports: &[Report]) -> Vec<String> {
    let files = differences(reports, "rights_digest").map(|places| {
        format!(
            "The servers have different files of rights, so clients gain or lose rights with another leader. \
             Copy the right file to all of them. One is at {places}."
        )
    });
    let options = differences(reports, "allow_digest").map(|places| {
        format!(
            "The servers give different rights with --allow, so clients gain or lose rights with another \
             leader. Start all with the same options, or put those names into the file of rights, which \
             needs no restart. One set is at {places}."
        )
    });
    // A file overrides options, so different files can make equal options differ in their effect.
    files.or(options).into_iter().chain(findings(reports, "rights_problem")).collect()
}

/// Returns likely mistakes. `certificate` is that of this command.
pub fn warnings(reports: &[Report], certificate: Option<&Path>) -> Vec<String> {
    let uncopied = certificate.and_then(|certificate| uncopied_file(reports, &rights_path(certificate)));
    findings(reports, "rights_warning").chain(uncopied).collect()
}

/// Returns a warning if a file on this machine has rights that no server has.
fn uncopied_file(reports: &[Report], path: &Path) -> Option<String> {
    let listed = read_rights(path).ok().filter(|listed| !listed.is_empty())?;
    let is_in_use = servers_by(reports, "rights_digest").contains_key(&rights_digest(listed.iter()));
    (!is_in_use && !reports.is_empty()).then(|| {
        format!(
            "No server has the rights that {} has on this machine. If they shall apply, copy the file beside \
             the certificate of every node.",
            path.display()
        )
    })
}

/// Returns the addresses of the servers for each text that they have in a column.
fn servers_by<'a>(reports: &'a [Report], column: &str) -> BTreeMap<String, Vec<&'a str>> {
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for report in reports {
        if let Some(text) = text_of(report, column) {
            groups.entry(text).or_default().push(&report.address);
        }
    }
    groups
}

/// Lists the groups of servers, unless all have the same text in a column.
fn differences(reports: &[Report], column: &str) -> Option<String> {
    let groups: Vec<_> = servers_by(reports, column).values().map(|addresses| addresses.join(", ")).collect();
    (groups.len() > 1).then(|| groups.join("; another at "))
}

fn findings(reports: &[Report], column: &str) -> impl Iterator<Item = String> {
    let groups = servers_by(reports, column).into_iter();
    groups.map(|(text, addresses)| format!("Rights at {}: {text}.", addresses.join(", ")))
}
