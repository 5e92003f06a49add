//! Checks that all servers give clients the same access rights, as part of `dqlite status`.
//!
//! In a cluster with TLS, the name in a client's certificate determines which databases the client may read
//! or write. The operator grants these rights on each server separately, with the `--allow` options of
//! `dqlite serve` or in a *rights file* in the same directory as the server's certificate. The rights are not
//! replicated, and clients send their requests to the leader. So if the servers' settings differ, a client
//! gains or loses access whenever the leader changes.
//!
//! Each server reports a checksum of its rights file and a checksum of its `--allow` options, and this module
//! compares the checksums. The module also shows any mistakes that a server has found in its own rights
//! settings.
//!
//! The machine on which `dqlite status` runs may have a rights file too, next to the certificate given with
//! `--cert`. If that file differs from the file of every server, this module prints a warning, because the
//! operator has probably edited the file and forgotten to copy it to the servers.

use std::collections::BTreeMap;
use std::path::Path;

use dqlite::tooling::rights::{read_rights, rights_digest, rights_path};

use crate::cluster::status_tables::{FetchedTable, text_of};

/// Returns the findings that make `dqlite status` fail: rights that differ between servers, and the problems
/// that each server reports itself. `reports` are the `dqlite_status` tables.
pub fn problems(reports: &[FetchedTable]) -> Vec<String> {
    let files = differences(reports, "rights_digest").map(|places| {
        format!(
            "The servers have different files of rights, so a client's rights can change when another leader \
             is elected. Copy the correct rights file to all servers. One is at {places}."
        )
    });
    let options = differences(reports, "allow_digest").map(|places| {
        format!(
            "The servers give different rights with --allow, so a client's rights can change when another \
             leader is elected. Start all servers with the same options, or list those clients in the rights \
             file, which needs no restart. One set is at {places}."
        )
    });
    // The checksum of the options leaves out rights that the file overrides. So different files can make
    // equal options look different, and the options are reported only if the files agree.
    files.or(options).into_iter().chain(findings(reports, "rights_problem")).collect()
}

/// Returns warnings about likely mistakes. `certificate` is the value of `--cert`, next to which a local
/// rights file is looked for.
pub fn warnings(reports: &[FetchedTable], certificate: Option<&Path>) -> Vec<String> {
    let uncopied = certificate.and_then(|certificate| uncopied_file(reports, &rights_path(certificate)));
    findings(reports, "rights_warning").chain(uncopied).collect()
}

/// Returns a warning if the local rights file at `path` is not empty, and differs from the rights file of
/// every server.
fn uncopied_file(reports: &[FetchedTable], path: &Path) -> Option<String> {
    let listed = read_rights(path).ok().filter(|listed| !listed.is_empty())?;
    let is_in_use = servers_by(reports, "rights_digest").contains_key(&rights_digest(listed.iter()));
    (!is_in_use && !reports.is_empty()).then(|| {
        format!(
            "No server has the rights that {} has on this machine. To apply these rights, copy the file to \
             every node, next to the node's certificate.",
            path.display()
        )
    })
}

/// Groups the addresses of the servers by their text in `column`.
fn servers_by<'a>(reports: &'a [FetchedTable], column: &str) -> BTreeMap<String, Vec<&'a str>> {
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for report in reports {
        if let Some(text) = text_of(report, column) {
            groups.entry(text).or_default().push(&report.address);
        }
    }
    groups
}

/// Returns `None` if all servers have the same text in `column`. Otherwise lists the groups of servers that
/// agree, as part of a sentence.
fn differences(reports: &[FetchedTable], column: &str) -> Option<String> {
    let groups: Vec<_> = servers_by(reports, column).values().map(|addresses| addresses.join(", ")).collect();
    (groups.len() > 1).then(|| groups.join("; another at "))
}

/// Returns one message for each distinct text in `column`, with the servers that have reported that text.
fn findings(reports: &[FetchedTable], column: &str) -> impl Iterator<Item = String> {
    let groups = servers_by(reports, column).into_iter();
    groups.map(|(text, addresses)| format!("Rights at {}: {text}.", addresses.join(", ")))
}
