//! Ids of clusters that servers have in their tables `status`.

use std::collections::BTreeMap;

use crate::cluster::reports::{Report, text_of};

/// Ids that servers have told, by their addresses.
#[derive(Default)]
pub struct ClusterIds(BTreeMap<String, Told>);

struct Told {
    id: String,
    is_settled: bool,
}

impl ClusterIds {
    /// Collects the ids. Servers of C and of 0.1.0 tell none.
    pub fn of(reports: &[Report]) -> ClusterIds {
        let told = |report: &Report| {
            let is_settled = text_of(report, "cluster_id_state")? == "settled";
            Some((report.address.clone(), Told { id: text_of(report, "cluster_id")?, is_settled }))
        };
        ClusterIds(reports.iter().filter_map(told).collect())
    }

    /// Returns the id that the server at an address has told.
    pub fn at(&self, address: &str) -> Option<&str> {
        self.0.get(address).map(|told| told.id.as_str())
    }

    fn settled(&self) -> impl Iterator<Item = (&String, &str)> {
        self.0.iter().filter(|(_, told)| told.is_settled).map(|(address, told)| (address, told.id.as_str()))
    }

    /// Returns the id of the cluster: that of its leader, or else the settled one of most servers.
    pub fn common(&self, leader: Option<&str>) -> Option<&str> {
        let holders = |id: &&str| self.settled().filter(|(_, other)| other == id).count();
        leader
            .and_then(|leader| self.at(leader))
            .or_else(|| self.settled().map(|(_, id)| id).max_by_key(holders))
    }
}
