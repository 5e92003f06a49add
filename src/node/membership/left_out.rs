//! Stops a server that a forced recovery has left out from serving, until the recovered cluster adds it.
//!
//! Suppose that S1, S2 and S3 have the [cluster id] X, and that S2 and S3 lose power. The operator recovers
//! S1 alone, which gets the id Y with the former id X. When the power returns, S2 and S3 are a quorum of the
//! old cluster. They would elect a leader, and acknowledge writes that the recovered cluster never gets.
//!
//! S1 does not contact them, so they must ask. A server that has no leader asks all other members of its
//! configuration who they are, and a leader asks the members that it does not hear. The server is *left out*
//! if a member answers at its recorded address with a successor of the cluster id, and would refuse this
//! server's messages.
//!
//! Nothing else counts as evidence. So a recovered copy at another address, as on a staging machine, cannot
//! stop the original cluster.
//!
//! A server that is left out gives up any leadership, reads no Raft messages, does not campaign, and refuses
//! follower reads. It keeps running with its data, so that it can [rejoin](super::rejoin) when it is added.
//! It also writes the file `left-out`, because S1 may be down at the next start. The first line of that file
//! is the id X, and the rest is the explanation. The file has no effect once the server has another id, so a
//! crash while the server rejoins cannot keep it out.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, interval, timeout};

use super::Membership;
use super::admissions::ConnectingServer;
use super::identity::NodeIdentity;
use super::probe::{ProbeResult, probe};
use super::rejoin::is_left_out;
use crate::cluster_id::ClusterId;
use crate::config::POLLED_SERVERS_MAX;
use crate::db::clock_ms;
use crate::node::shared::NodeHandles;
use crate::raft::{PeerIdentity, ServerId, Time};
use crate::store::file_table::LEFT_OUT_MARK;
use crate::store::{read_mark, write_mark};

/// Silence after which a server counts as not heard, in milliseconds, unless the election timeout is longer.
const SILENCE_MS: u64 = 1000;
/// Pause before a member is asked again.
const PAUSE: Duration = Duration::from_secs(1);
/// Pause before a member that has answered is asked again. A recovery of that member takes a restart.
const PAUSE_AFTER_ANSWER: Duration = Duration::from_secs(3);
/// Pause before a member that runs C dqlite is asked again. Such a member has no cluster id.
const PAUSE_AFTER_C_DQLITE: Duration = Duration::from_secs(60);
/// Interval at which the task checks whom to ask.
const CHECK_PERIOD: Duration = Duration::from_millis(500);
/// Longest time for which a member that does not answer delays the first campaign after a start.
const FIRST_ANSWERS_WAIT: Duration = Duration::from_secs(1);

/// Waits until each other member has answered the first question after the start, or has proved unreachable,
/// but at most for [`FIRST_ANSWERS_WAIT`]. Servers that were left out could otherwise elect a leader before a
/// distant member has told them of the recovery.
pub async fn await_first_answers(membership: &Membership) {
    let _ = timeout(FIRST_ANSWERS_WAIT, membership.members_asked.notified()).await;
}

/// Keeps a starting node out if an earlier run has found that it was left out. `membership` must have the
/// stored cluster id already. Blocks on the disk.
pub fn restore(directory: &Path, membership: &Membership) -> Result<(), String> {
    let Some(content) = read_mark(directory, LEFT_OUT_MARK)? else { return Ok(()) };
    let own_id = membership.lineage().map(|lineage| lineage.id);
    match content.split_once('\n') {
        Some((id, explanation)) if own_id.is_some() && id.parse().ok() == own_id => {
            let explanation = explanation.trim_end().to_owned();
            membership.admissions.decide(|decisions| decisions.left_out = Some(explanation));
        }
        // The server has rejoined, or the file is damaged. In the latter case, the members are asked again.
        _ => remove_mark(directory),
    }
    Ok(())
}

fn remove_mark(directory: &Path) {
    // A file that stays names an earlier cluster id, or is removed after the next answer of a member.
    let _ = std::fs::remove_file(directory.join(LEFT_OUT_MARK));
}

/// What the answer of a member says about this server.
#[derive(Debug, PartialEq, Eq)]
enum RecoveryEvidence {
    /// The member has a successor of this server's cluster id, and refuses this server.
    LeftOut,
    /// The member has such an id, but its recovery has listed this server as a voter.
    Listed,
    Nothing,
}

/// Judges `other`, the node that has answered at the address which the server `own` has recorded for its
/// member `member`.
fn judge(own: &NodeIdentity, member: ServerId, other: &NodeIdentity) -> RecoveryEvidence {
    let records = other.record.as_ref().zip(own.record.as_ref());
    let connecting = ConnectingServer { server: &other.own, record: other.record.as_ref() };
    if other.own.id != member || !records.is_some_and(|(theirs, ours)| theirs.is_recovered_from(ours)) {
        RecoveryEvidence::Nothing
    } else if is_left_out(&own.own, own.record.as_ref(), connecting) {
        RecoveryEvidence::LeftOut
    } else {
        RecoveryEvidence::Listed
    }
}

/// Background task that asks the members whether a recovery has left this server out.
pub struct LeftOutTask {
    /// Handles to the rest of the node.
    pub shared: NodeHandles,
    /// Path of the data directory, which gets the file `left-out`.
    pub directory: PathBuf,
}

impl LeftOutTask {
    /// Runs until the node stops. Each answer is judged when it arrives, so that a member which is switched
    /// off delays nothing.
    pub async fn run(self) {
        let mut changes = self.shared.membership.changes();
        let mut checks = interval(CHECK_PERIOD);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut probes = JoinSet::new();
        // The earliest time of the next question to each address. `None` means that a question is under way.
        let mut paused: BTreeMap<String, Option<Instant>> = BTreeMap::new();
        let mut has_mark = false;
        if let Some(explanation) = self.explanation() {
            self.shared.records.journal.alert(explanation);
            has_mark = true;
        }
        loop {
            if has_mark && self.explanation().is_none() {
                let directory = self.directory.clone();
                // The call fails only while the node stops.
                let _ = spawn_blocking(move || remove_mark(&directory)).await;
                has_mark = false;
            }
            paused.retain(|_, until| until.is_none_or(|until| Instant::now() < until));
            for member in self.members_to_ask() {
                if probes.len() < POLLED_SERVERS_MAX && !paused.contains_key(&member.address) {
                    paused.insert(member.address.clone(), None);
                    let connect = self.shared.connect.clone();
                    probes.spawn(async move { (probe(&connect, &member.address, None).await, member) });
                }
            }
            if probes.is_empty() {
                self.shared.membership.members_asked.notify_one();
            }
            tokio::select! {
                Some(Ok((answer, member))) = probes.join_next() => {
                    let pause = match &answer {
                        ProbeResult::Node(other) => {
                            has_mark |= self.act_on(&member, other).await;
                            PAUSE_AFTER_ANSWER
                        }
                        ProbeResult::Anonymous(_) => PAUSE_AFTER_C_DQLITE,
                        _ => PAUSE,
                    };
                    paused.insert(member.address, Some(Instant::now() + pause));
                }
                () = changes.next() => {}
                _ = checks.tick() => {}
            }
        }
    }

    fn explanation(&self) -> Option<String> {
        self.shared.membership.admissions.decisions().left_out.clone()
    }

    /// Returns no members while this server follows a leader, because that leader asks.
    fn members_to_ask(&self) -> Vec<PeerIdentity> {
        let membership = &self.shared.membership;
        let view = self.shared.records.view();
        let now = Time(clock_ms());
        let silence_ms = SILENCE_MS.max(view.election_timeout_ms);
        let is_heard = |id| view.heard.get(&id).is_some_and(|heard| now.0 < heard.0 + silence_ms);
        let leader = membership.known_leader().map(|leader| leader.id);
        if membership.lineage().is_none() || leader.is_some_and(is_heard) {
            return Vec::new();
        }
        let mut members = membership.last_known().servers;
        members.retain(|member| member.id != membership.own_id() && !is_heard(member.id));
        members.into_iter().map(|member| PeerIdentity { id: member.id, address: member.address }).collect()
    }

    /// Stops or resumes serving, if the answer `other` of `member` calls for that. Returns whether the file
    /// `left-out` was written.
    async fn act_on(&self, member: &PeerIdentity, other: &NodeIdentity) -> bool {
        let own = self.shared.identity();
        let admissions = &self.shared.membership.admissions;
        match (judge(&own, member.id, other), &own.record) {
            (RecoveryEvidence::LeftOut, Some(record)) if self.explanation().is_none() => {
                self.stay_out(record.lineage.id, explain(&own.own, member)).await;
                true
            }
            // The operator has repeated the recovery, and its election may need this server's vote.
            (RecoveryEvidence::Listed, _) => {
                admissions.decide(|decisions| decisions.left_out = None);
                false
            }
            _ => false,
        }
    }

    async fn stay_out(&self, id: ClusterId, explanation: String) {
        let mut is_current = false;
        self.shared.membership.admissions.decide(|decisions| {
            // The server may have rejoined just now.
            is_current = decisions.record.as_ref().is_some_and(|record| record.lineage.id == id);
            if is_current {
                decisions.left_out = Some(explanation.clone());
            }
        });
        if is_current {
            let directory = self.directory.clone();
            let content = format!("{id}\n{explanation}");
            // The call fails only while the node stops.
            let _ = spawn_blocking(move || write_mark(&directory, LEFT_OUT_MARK, &content)).await;
            self.shared.records.journal.alert(explanation);
        }
    }
}

/// Returns the explanation for the operator of the server `own`, which `member` has shown to be left out.
fn explain(own: &PeerIdentity, member: &PeerIdentity) -> String {
    let recovered = member.address.escape_debug();
    format!(
        "this node was left out when its cluster was recovered, as node {} at {recovered} has shown. It \
         keeps its data, but serves no clients until you add it: 'dqlite add -s {recovered} {} {}'. If the \
         recovery was a mistake, see \"Members that were left out\" in docs/guide/recovery.md",
        member.id,
        own.id,
        own.address.escape_debug()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_id::record::{IdRecord, KeptLog};
    use crate::node::testing::peer;
    use crate::raft::Configuration;

    fn settled(id: u128) -> IdRecord {
        let mut record = IdRecord::proposed(ClusterId::new(id).unwrap(), 1);
        record.settle([]);
        record
    }

    fn recovered(survivors: &[PeerIdentity]) -> IdRecord {
        let kept = KeptLog { term: 1, last_index: 9, term_start: 1 };
        let survivors = survivors.iter().map(|server| (server.id.0, server.address.as_str()));
        settled(1).recovered(ClusterId::new(2).unwrap(), 5, kept, survivors)
    }

    #[test]
    fn only_the_member_itself_with_a_successor_that_refuses_this_server_leaves_it_out() {
        let node = |id, record| NodeIdentity::at_rest(peer(id), Configuration::default(), Some(record));
        let own = node(1, settled(1));
        for (other, expected) in [
            (node(2, recovered(&[peer(2)])), RecoveryEvidence::LeftOut),
            (node(2, recovered(&[peer(1), peer(2)])), RecoveryEvidence::Listed),
            (node(3, recovered(&[peer(3)])), RecoveryEvidence::Nothing),
            (node(2, settled(1)), RecoveryEvidence::Nothing),
            (node(2, settled(7)), RecoveryEvidence::Nothing),
        ] {
            assert_eq!(judge(&own, ServerId(2), &other), expected, "{other:?}");
        }
        let survivor = node(2, recovered(&[peer(2)]));
        assert_eq!(judge(&survivor, ServerId(1), &own), RecoveryEvidence::Nothing);
    }

    #[test]
    fn the_mark_holds_only_for_the_cluster_id_that_it_names() {
        let directory = tempfile::tempdir().unwrap();
        write_mark(directory.path(), LEFT_OUT_MARK, &format!("{}\nwhy", settled(1).lineage.id));
        for (record, expected) in [(settled(1), Some("why")), (recovered(&[]), None), (settled(1), None)] {
            let membership = Membership::new(peer(1));
            membership.set_record(Some(record));
            restore(directory.path(), &membership).unwrap();
            assert_eq!(membership.admissions.decisions().left_out.as_deref(), expected);
        }
    }
}
