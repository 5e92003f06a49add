//! Collects the [cluster id] that each server reports, for the output of `dqlite status`.
//!
//! A cluster id is a random number that identifies a cluster, so that servers and clients notice when an
//! address leads to the wrong cluster. A new cluster starts without an id. Its leader proposes one, and the
//! id becomes *settled*, which means final, once a majority of the voters has stored it. Each server reports
//! its id, and whether the id is settled, in its read-only SQL table `dqlite_status`.
//!
//! Servers can therefore report different ids, but `dqlite status` must also show one id for the cluster as a
//! whole. This module chooses the id that the leader reports. If there is no leader, it chooses the settled
//! id that most servers report.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id

use std::collections::BTreeMap;

use crate::cluster::status_tables::{FetchedTable, text_of};

/// The cluster ids that servers have reported, by server address.
#[derive(Default)]
pub struct ClusterIds(BTreeMap<String, ReportedClusterId>);

/// The cluster id that one server has reported, and whether that id is final.
struct ReportedClusterId {
    id: String,
    is_settled: bool,
}

impl ClusterIds {
    /// Collects the ids from the servers' `dqlite_status` tables. Servers that run C dqlite or release 0.1.0
    /// report none.
    pub fn of(reports: &[FetchedTable]) -> ClusterIds {
        let told = |report: &FetchedTable| {
            let is_settled = text_of(report, "cluster_id_state")? == "settled";
            Some((
                report.address.clone(),
                ReportedClusterId { id: text_of(report, "cluster_id")?, is_settled },
            ))
        };
        ClusterIds(reports.iter().filter_map(told).collect())
    }

    /// Returns the id that the server at `address` has reported.
    pub fn at(&self, address: &str) -> Option<&str> {
        self.0.get(address).map(|told| told.id.as_str())
    }

    fn settled(&self) -> impl Iterator<Item = (&String, &str)> {
        self.0.iter().filter(|(_, told)| told.is_settled).map(|(address, told)| (address, told.id.as_str()))
    }

    /// Returns the id of the cluster as a whole. That is the id of the server at the address `leader`, or
    /// else the settled id that most servers have reported.
    pub fn common(&self, leader: Option<&str>) -> Option<&str> {
        let holders = |id: &&str| self.settled().filter(|(_, other)| other == id).count();
        leader
            .and_then(|leader| self.at(leader))
            .or_else(|| self.settled().map(|(_, id)| id).max_by_key(holders))
    }
}
