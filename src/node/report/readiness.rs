//! Decides whether a node is ready, for the HTTP check `/readyz` and for the SQL tables in which a node
//! reports its status.
//!
//! A load balancer needs to know whether a node can serve clients. A rolling restart needs to know whether it
//! may stop the next node without losing the quorum. In both cases, it is not enough to know that the node's
//! process is running. So a node is ready only if it has recently heard from a leader, is not loading data,
//! has applied nearly all committed entries, and is allowed to vote. A node that has lost its data directory
//! is not allowed to vote until it has caught up again. A leader, too, is not ready while it applies its log.
//!
//! A *spare* is a member that neither votes nor replicates the log, and only redirects clients. It is ready
//! if it has recently found a leader by polling the other servers.

use super::progress::NotReady;
use super::{NodeRecords, PolledCluster, RaftView};
use crate::config::{READY_LAG_MAX, READY_SILENCE_MS};
use crate::db::clock_ms;
use crate::raft::{FollowerLag, Time};

impl NodeRecords {
    /// Returns why this server is not ready, or `None` if it is ready. The caller must check separately
    /// whether the node has halted.
    pub fn why_not_ready(&self) -> Option<NotReady> {
        let polled_cluster = self.polled_cluster();
        let reason = match self.loading() {
            Some(progress) if polled_cluster.is_none() => Some(NotReady::Loading(progress)),
            _ => obstacle(&self.view(), polled_cluster.as_deref(), Time(clock_ms())).map(NotReady::Other),
        };
        if reason.is_some() && self.lacks_room_for_snapshot() {
            return Some(NotReady::Other("the disk of this node is too full for the cluster's data".into()));
        }
        reason
    }
}

fn obstacle(view: &RaftView, polled_cluster: Option<&PolledCluster>, now: Time) -> Option<String> {
    if view.left_out.is_some() {
        return view.left_out.clone();
    }
    // A spare has no data that could be stale. It only needs to know a leader to which it can send clients.
    if let Some(PolledCluster { leader, at, .. }) = polled_cluster {
        let is_led = leader.is_some() && now.0.saturating_sub(at.0) <= READY_SILENCE_MS;
        return (!is_led).then(|| "this node is a spare and finds no leader".into());
    }
    if view.leader.is_none() {
        return Some(without_leader(view));
    }
    if !view.hears_leader(now, READY_SILENCE_MS.max(2 * view.election_timeout_ms)) {
        return Some("the leader is silent".into());
    }
    let known = view.commit_index.max(view.leader_commit);
    let lag = known.0.saturating_sub(view.applied_index.0);
    if lag > READY_LAG_MAX && view.lag != Some(FollowerLag::Diverged) {
        return Some(format!("this node lacks {lag} entries"));
    }
    let reason = match view.lag? {
        FollowerLag::Diverged => {
            "this node has applied entries that the leader lacks, and cannot follow it: restart it. If \
             that does not help, rename its directory and start it with a new one"
        }
        FollowerLag::Behind => "this node has not received all data of the cluster yet",
        FollowerLag::Loading => "this node has not applied its log yet",
        FollowerLag::Amnesia => "this node gives no votes yet, because its directory is new or was replaced",
    };
    Some(reason.into())
}

/// Returns the text for a server that knows no leader, with the cause if `view` shows one.
fn without_leader(view: &RaftView) -> String {
    let text = "this node knows no leader";
    if !view.configuration.servers.is_empty() && !view.configuration.contains(view.own) {
        return format!("{text}: it was removed from its cluster, or has not joined yet");
    }
    match view.elections.problems.iter().next() {
        Some((id, problem)) => format!("{text}. It has refused node {id}: {problem}"),
        None => text.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{Index, ServerId};

    #[test]
    fn a_server_is_ready_with_a_leader_and_with_nearly_all_that_the_leader_has_committed() {
        let mut view = RaftView::default();
        let now = Time(100_000);
        assert!(obstacle(&view, None, now).unwrap().contains("no leader"));
        view.leader = Some(ServerId(2));
        view.leader_commit = Index(READY_LAG_MAX + 5);
        view.commit_index = Index(4);
        view.applied_index = Index(4);
        view.heard.insert(ServerId(2), now);
        assert_eq!(
            obstacle(&view, None, now),
            Some(format!("this node lacks {} entries", READY_LAG_MAX + 1))
        );
        view.applied_index = Index(5);
        assert_eq!(obstacle(&view, None, now), None);
        let later = Time(now.0 + READY_SILENCE_MS + 1);
        assert_eq!(obstacle(&view, None, later), Some("the leader is silent".into()));
        view.own = ServerId(2);
        assert_eq!(obstacle(&view, None, later), None);
    }

    #[test]
    fn a_server_without_a_leader_tells_a_refusal_or_its_removal() {
        let mut view = RaftView { own: ServerId(3), ..RaftView::default() };
        view.elections.note_problem(ServerId(2), "it belongs to the cluster 1".into());
        assert!(without_leader(&view).ends_with("refused node 2: it belongs to the cluster 1"));
        view.configuration = crate::node::testing::configuration(&[crate::raft::RaftRole::Voter; 2]).into();
        assert!(without_leader(&view).contains("removed"));
    }

    #[test]
    fn a_spare_is_ready_while_it_finds_a_leader() {
        let view = RaftView::default();
        let at = Time(100_000);
        let leader = Some(crate::raft::PeerIdentity { id: ServerId(2), address: "b".into() });
        let mut polled_cluster = PolledCluster { leader, servers: Vec::new(), at };
        assert_eq!(obstacle(&view, Some(&polled_cluster), at), None);
        assert!(obstacle(&view, Some(&polled_cluster), Time(at.0 + READY_SILENCE_MS + 1)).is_some());
        polled_cluster.leader = None;
        assert!(obstacle(&view, Some(&polled_cluster), at).is_some());
    }

    #[test]
    fn a_server_without_its_data_or_its_vote_is_not_ready() {
        let now = Time(100_000);
        let mut view = RaftView { leader: Some(ServerId(2)), ..RaftView::default() };
        view.heard.insert(ServerId(2), now);
        for (lag, expected) in [
            (FollowerLag::Behind, "all data"),
            (FollowerLag::Loading, "not applied"),
            (FollowerLag::Amnesia, "no votes"),
            (FollowerLag::Diverged, "restart it"),
        ] {
            view.lag = Some(lag);
            assert!(obstacle(&view, None, now).unwrap().contains(expected));
        }
    }
}
