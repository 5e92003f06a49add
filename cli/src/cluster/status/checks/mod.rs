//! Finds what is wrong with a cluster, judging only by a [`ClusterSnapshot`].
//!
//! A check is a function that reads the snapshot and appends [`Finding`]s. It uses no socket, file or clock.
//! To add one:
//!
//! 1. Add the columns that it needs to their row in `cluster/tables.rs`.
//! 2. Add its code to `finding.rs`, and to the table in `docs/reference/status.md`.
//! 3. Write the function, list it in [`CHECKS`], and add a case to `checks_test.rs`.

#[cfg(test)]
mod checks_test;
pub mod data;
mod failure_domains;
mod membership;
mod memory;
mod rights;

use dqlite::Error;

use super::finding::{Finding, FindingCode};
use super::snapshot::ClusterSnapshot;
use crate::cluster::arguments::explain_read;

/// All checks that need no option, in the order in which their findings are shown.
const CHECKS: &[fn(&ClusterSnapshot, &mut Vec<Finding>)] = &[
    membership::several_clusters,
    membership::leader,
    membership::members,
    membership::outsiders,
    failure_domains::quorum_in_one_domain,
    data::lost_commits,
    data::damaged_files,
    data::damaged_memory,
    data::different_replicas,
    data::different_extensions,
    memory::shortages,
    memory::full_pools,
    memory::evictions,
    memory::full_databases,
    rights::unusable_files,
    rights::different_rights,
    rights::reported_mistakes,
    rights::uncopied_file,
    blocked_writes,
    unreadable_locks,
];

/// Runs all checks.
pub fn findings(snapshot: &ClusterSnapshot) -> Vec<Finding> {
    let mut findings = Vec::new();
    for check in CHECKS {
        check(snapshot, &mut findings);
    }
    findings
}

fn blocked_writes(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for blocker in &snapshot.blockers {
        let text = blocker.problem(&snapshot.end_transaction_command);
        let finding = Finding::new(FindingCode::WritesBlocked, text);
        findings.push(finding.at(&blocker.server).in_database(&blocker.database));
    }
}

fn unreadable_locks(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for (database, lock) in &snapshot.locks {
        match lock {
            Ok(_) => {}
            Err(Error::NotCommitted(cause)) => {
                let text = format!("The locks cannot be read at the moment: {cause}");
                findings.push(Finding::new(FindingCode::LockUnreadable, text));
            }
            Err(error) => {
                let text = format!("The lock of {database:?} cannot be read: {}", explain_read(error));
                findings.push(Finding::new(FindingCode::LockUnreadable, text).in_database(database));
            }
        }
    }
}
