//! Detects that the loss of a single failure domain would leave the cluster without a quorum.
//!
//! An operator gives servers that are likely to fail together, such as those of one zone, the same *failure
//! domain*. Role management spreads the voters over the domains. But role management may be disabled, or the
//! servers may be in too few domains. The cluster then looks healthy until the wrong zone fails.
//!
//! [`quorum_domain`] finds such a domain. For example, the voters S1, S2 and S3 are in the domains 7, 7 and
//! 8. Without domain 7, one of three voters is left, which is no majority. So domain 7 *holds the quorum*.
//! `dqlite status` and the status tables both use this function.
//!
//! The Raft configuration does not contain the domains, so [`watch_domains`] asks the servers for them. A
//! node remembers the domain of a server that no longer answers, because the placement of the voters does not
//! improve when one of them is down.

use crate::node::roles::health::HealthChecker;
use crate::node::shared::NodeHandles;
use crate::raft::RaftRole;
use std::collections::BTreeMap;
use std::time::Duration;

/// Interval at which the servers are asked for their failure domains.
const PERIOD: Duration = Duration::from_secs(5);

/// A server of the cluster, as far as the placement of the voters is concerned.
#[derive(Debug, Clone, Copy)]
pub struct PlacedServer {
    /// Whether the server is a voter.
    pub is_voter: bool,
    /// Failure domain of the server, or `None` if the domain is unknown.
    pub failure_domain: Option<u64>,
}

/// Returns a failure domain that has at least half of the voters, so that the other voters are no majority.
/// If two domains have half each, returns the lower number.
///
/// Returns `None` for a single server, which has nothing to spread, and if no server has another domain than
/// the default, 0. Otherwise 0 counts like any other domain, as it does for role management. A voter whose
/// domain is unknown is assumed to share its domain with no other voter, so it causes no false warning.
pub fn quorum_domain(servers: &[PlacedServer]) -> Option<u64> {
    if servers.len() < 2 || servers.iter().all(|server| server.failure_domain.unwrap_or(0) == 0) {
        return None;
    }
    let voters = || servers.iter().filter(|server| server.is_voter);
    let mut counts = BTreeMap::<u64, usize>::new();
    for domain in voters().filter_map(|voter| voter.failure_domain) {
        *counts.entry(domain).or_default() += 1;
    }
    let total = voters().count();
    counts.into_iter().find(|(_, count)| 2 * count >= total).map(|(domain, _)| domain)
}

/// Keeps the failure domains in the node's records up to date, until the node stops.
///
/// Only voters and stand-bys poll the other servers for their domains, so the number of connections grows
/// only linearly with the number of spares. A node polls only while `is_wanted` returns true. The job is not
/// left to the leader, because the leader may run C dqlite.
pub async fn watch_domains(shared: NodeHandles, checker: HealthChecker, is_wanted: impl Fn() -> bool) {
    loop {
        let role = shared.membership.role_of(shared.membership.own_id());
        // A voter that was demoted while it was down still has its old role in its log. Such a node polls for
        // the leader as spares do, and so has the result of a poll.
        let is_spare =
            role.is_none_or(|role| role == RaftRole::Spare) || shared.records.polled_cluster().is_some();
        if is_spare || !is_wanted() {
            shared.records.failure_domains.lock().clear();
            shared.records.housekeeping.next_round().await;
            continue;
        }
        if let Ok(checked) = checker.poll(&shared.membership.servers()).await {
            let mut domains = shared.records.failure_domains.lock();
            domains.retain(|id, _| checked.iter().any(|server| server.id == *id));
            for server in checked {
                if let Some(metadata) = server.online {
                    domains.insert(server.id, metadata.failure_domain);
                }
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls [`quorum_domain`] for servers with these domains. Each character is a server, and `?` stands for
    /// an unknown domain.
    fn holder(voters: &str, others: &str) -> Option<u64> {
        let server = |is_voter, domain: char| PlacedServer {
            is_voter,
            failure_domain: domain.to_digit(10).map(u64::from),
        };
        let voters = voters.chars().map(|domain| server(true, domain));
        quorum_domain(&voters.chain(others.chars().map(|domain| server(false, domain))).collect::<Vec<_>>())
    }

    #[test]
    fn a_failure_domain_with_half_of_the_voters_holds_the_quorum() {
        for voters in ["777", "877", "1277", "17277", "87", "7"] {
            assert_eq!(holder(voters, "12"), Some(7), "{voters}");
        }
        for voters in ["123", "1234", "11223", "1112223"] {
            assert_eq!(holder(voters, "111"), None, "{voters}");
        }
    }

    #[test]
    fn the_default_failure_domain_counts_only_beside_another_one() {
        assert_eq!(holder("000", "0?"), None);
        assert_eq!(holder("001", ""), Some(0));
        assert_eq!(holder("000", "1"), Some(0));
        assert_eq!(holder("012", "0"), None);
    }

    #[test]
    fn unknown_failure_domains_and_a_single_server_cause_no_warning() {
        assert_eq!(holder("1??", ""), None);
        assert_eq!(holder("01?", ""), None);
        assert_eq!(holder("11???", ""), None);
        assert_eq!(holder("11?", ""), Some(1));
        assert_eq!(holder("7", ""), None);
    }
}
