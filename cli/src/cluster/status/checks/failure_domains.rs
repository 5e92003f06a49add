//! Warns if the loss of one failure domain would stop the cluster.
//!
//! For example, an operator has made three servers of one zone the voters, and the servers of the other zones
//! stand-bys. All servers answer, but the cluster would not survive the loss of that domain.
//!
//! The finding is a warning and not a problem, so it does not change the exit code. A rolling restart waits
//! for the exit code 0, and would never continue in a cluster that has only two zones.

use std::collections::BTreeSet;

use dqlite::tooling::failure_domains::{PlacedServer, quorum_domain};

use crate::cluster::status::finding::{Finding, FindingCode};
use crate::cluster::status::snapshot::ClusterSnapshot;
use crate::cluster::survey::SurveyedMember;
use crate::output::program_name;

pub fn quorum_in_one_domain(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    let members = &snapshot.survey.members;
    // Every server states its domain in the survey, also with C dqlite. If a server is down, the other
    // servers may remember its domain.
    let domain_of = |member: &SurveyedMember| match member.view() {
        Some(view) => Some(view.metadata.failure_domain),
        None => {
            let rows = snapshot.nodes.iter().flat_map(|node| &node.servers);
            rows.filter(|row| row.id.0 == member.server.id).find_map(|row| Some(row.failure_domain?.0))
        }
    };
    let placed = |member: &SurveyedMember| PlacedServer {
        is_voter: member.is_voter(),
        failure_domain: domain_of(member),
    };
    let Some(domain) = quorum_domain(&members.iter().map(placed).collect::<Vec<_>>()) else { return };
    let voters: Vec<_> = members.iter().filter(|member| member.is_voter()).collect();
    let inside = voters.iter().filter(|voter| domain_of(voter) == Some(domain));
    let inside: Vec<&str> = inside.map(|voter| &*voter.server.address).collect();
    let mut text = format!(
        "Failure domain {domain} holds the quorum: it has {} of {} voters ({}), so the loss of that domain \
         would stop the cluster. ",
        inside.len(),
        voters.len(),
        inside.join(", ")
    );
    if domain == 0 {
        text += "Nodes without --failure-domain are in domain 0. ";
    }
    let online = members.iter().filter(|member| member.view().is_some());
    let available: BTreeSet<u64> = online.filter_map(domain_of).collect();
    if available.len() < 3 {
        text += &format!(
            "Run nodes in at least 3 failure domains; those that answer are in {}.",
            available.len()
        );
    } else {
        text += &format!(
            "Each domain must have fewer than half of the voters. Role management moves the votes \
             automatically if the other domains have enough nodes. If role management is off, see: {} \
             assign --help",
            program_name()
        );
    }
    findings.push(Finding::new(FindingCode::QuorumInOneDomain, text));
}
