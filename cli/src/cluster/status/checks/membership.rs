//! Checks that there is one cluster with a leader, that its members are running and agree with the leader,
//! and that no other node responds at the given addresses.

use dqlite::{Role, Server, ServerView};

use crate::cluster::arguments::role_name;
use crate::cluster::status::finding::{Finding, FindingCode};
use crate::cluster::status::snapshot::ClusterSnapshot;
use crate::cluster::status::{REMOVED, belongs_to};
use crate::cluster::survey::{Foreign, NoAnswer, SurveyedMember, voters};
use crate::output::program_name;

pub fn several_clusters(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    let survey = &snapshot.survey;
    let Some(split) = survey.split() else { return };
    let text = if survey.clusters[1..].iter().all(|cluster| cluster.is_left_out) {
        format!(
            "{split} Clients use the first cluster if they can reach it. That cluster lacks any writes made \
             on the nodes that its recovery left out. Add those nodes to the first cluster with `dqlite \
             add`. They then rejoin it and set aside their own writes. \"Lost commits\" in \
             docs/guide/recovery.md shows how to read those writes."
        )
    } else {
        format!(
            "{split} What is written to one cluster is not in the other. Clients that name these nodes \
             follow {}. If you want both clusters, give each client the addresses of only one. Otherwise \
             save the databases of the unwanted cluster with `{} backup`, stop its nodes, rename their data \
             directories, and let the nodes join with empty directories.",
            if survey.is_tie() { "neither" } else { "the first one" },
            program_name()
        )
    };
    findings.push(Finding::new(FindingCode::SeveralClusters, text));
}

/// Reports a missing leader with its likely cause.
pub fn leader(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    if let Some(finding) = missing_commits(snapshot).or_else(|| lost_majority(snapshot)) {
        return findings.push(finding);
    }
    if snapshot.leader().is_some() {
        return;
    }
    let members = &snapshot.survey.members;
    let (online, all) = voters(members.iter());
    let (with_space, _) = voters(members.iter().filter(|member| !snapshot.has_full_disk(member)));
    let needed = all / 2 + 1;
    let text = if online < needed {
        format!(
            "There is no leader: {online} of {all} voters answer, and {needed} are needed. Start the others. \
             If they are lost for good: {} recover --help",
            program_name()
        )
    } else if with_space < needed {
        "There is no leader, and too few voters have disk space to form a quorum.".into()
    } else {
        "There is no leader, although enough voters answer. An election takes some seconds: ask again. If \
         this does not end, the nodes cannot reach one another."
            .into()
    };
    findings.push(Finding::new(FindingCode::NoLeader, text));
}

/// Returns a finding if the voters elect no leader, because their roll call has shown that commits are lost.
fn missing_commits(snapshot: &ClusterSnapshot) -> Option<Finding> {
    let says_so = |member: &SurveyedMember| {
        let reason = snapshot.status_of(member).and_then(|status| status.waits_for.as_deref());
        reason.is_some_and(|reason| reason.contains("which no log has any more"))
    };
    if snapshot.leader().is_some() || !snapshot.survey.members.iter().any(says_so) {
        return None;
    }
    let program = program_name();
    let text = format!(
        "Acknowledged writes are missing: most voters have lost entries, and no node has all that were \
         committed. The cluster elects no leader, and waiting does not help. To continue without those \
         writes, stop all nodes, and run `{program} recover` with the directories of all nodes. If a \
         backup is newer, restore it instead. See \"Most voters have lost entries\" in \
         docs/reference/cluster.md."
    );
    Some(Finding::new(FindingCode::CommitsMissing, text))
}

/// Returns a finding if so many voters have new, copied or damaged data directories that the other voters
/// are not a majority.
///
/// Such a voter normally votes again only after the other voters have committed an entry without it, which
/// they cannot do here. The message therefore says when a roll call of the servers helps, and otherwise
/// recommends `dqlite recover`.
fn lost_majority(snapshot: &ClusterSnapshot) -> Option<Finding> {
    let all: Vec<_> = snapshot.survey.members.iter().filter(|member| member.is_voter()).collect();
    let mut new = Vec::new();
    for voter in &all {
        let has_amnesia = snapshot.status_of(voter).is_some_and(|status| status.amnesia == Some(true));
        if has_amnesia || matches!(voter.answer, Err(NoAnswer::WaitsForCluster)) {
            new.push(&*voter.server.address);
        }
    }
    // With two voters, no commit is needed: if one of them still leads, the other may vote again as soon as
    // it has caught up.
    let can_catch_up = snapshot.leader().is_some() && new.len() == 1;
    if 2 * new.len() < all.len() || new.is_empty() || can_catch_up {
        return None;
    }
    let program = program_name();
    let text = format!(
        "The majority is lost: {} of {} voters give no votes, because their directories are new, copied or \
         damaged ({}). Nothing can be committed. If those directories are copied or damaged, start all \
         voters and stand-bys: within a minute they elect the node with the most complete log, or say here \
         why they cannot. If a directory was empty or a node is gone, waiting does not help. Then stop all \
         nodes, and run `{program} recover` with every directory that has data: it takes the newest. See \
         `{program} recover --help`.",
        new.len(),
        all.len(),
        new.join(", ")
    );
    Some(Finding::new(FindingCode::MajorityLost, text))
}

/// Reports at most one finding for each member, because one cause often has several symptoms. For example, a
/// server with a full disk falls behind, and so also seems to be loading or to disagree.
pub fn members(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for member in &snapshot.survey.members {
        findings.extend(first_cause(snapshot, member).map(|finding| finding.at(&member.server.address)));
    }
}

fn first_cause(snapshot: &ClusterSnapshot, member: &SurveyedMember) -> Option<Finding> {
    let Server { id, address, role } = &member.server;
    let found = |code, text: String| Some(Finding::new(code, text));
    let view = match &member.answer {
        Ok((view, _)) => view,
        Err(reason) => {
            return found(FindingCode::Unreachable, format!("{address} does not answer: {reason}"));
        }
    };
    if let Some(foreign) = &member.foreign {
        return Some(foreign_node(foreign));
    }
    if snapshot.has_full_disk(member) {
        return Some(full_disk(&member.server, snapshot.survey.leader.as_ref()));
    }
    let loading = snapshot.loading_of(member);
    // The cluster does not rely on a spare, and the leader sends it nothing. So a spare's view of the cluster
    // may be outdated without harm.
    if *role == Role::Spare {
        return found(FindingCode::SpareLoading, format!("{address} is loading: {}.", loading?));
    }
    let is_loading =
        |what| found(FindingCode::Loading, format!("{address} is not ready, because it is loading: {what}."));
    if let Some(loading) = loading {
        return is_loading(loading.to_string());
    }
    if view.servers.is_empty() && snapshot.status_of(member).is_some_and(|status| status.id.0 == *id) {
        return is_loading("it waits for the data of the cluster".into());
    }
    if view.servers.is_empty() {
        let text = format!(
            "{address} knows no nodes. It waits for the data of the cluster, or was created with \
             another id than {id}."
        );
        return found(FindingCode::NoMemberList, text);
    }
    if let Some(disagreement) = disagreement(snapshot, view, *role) {
        // A server that is behind has not yet received the newest configuration, so name that cause first.
        let text = match snapshot.lag_of(member) {
            Some(lag @ 1..) => format!("{address} lacks {lag} entries, and {disagreement}."),
            _ => format!("{address} {disagreement}."),
        };
        return found(FindingCode::ViewDiffers, text);
    }
    let unready = snapshot.unready.iter().find(|voter| voter.address == *address)?;
    found(FindingCode::NotReady, format!("{}.", unready.text))
}

fn full_disk(server: &Server, leader: Option<&Server>) -> Finding {
    let consequence = match server.role {
        _ if leader.is_some_and(|leader| leader.id == server.id) => "It is the leader, so writes fail",
        Role::Voter => "Writes fail unless a quorum of the voters has space",
        Role::Standby | Role::Spare => "It cannot replace a voter that fails",
    };
    let text = format!(
        "{} has a full disk. {consequence}. Enlarge the disk of its data directory or delete other files \
         there, but never delete log segments or snapshots. The node then continues without a restart.",
        server.address
    );
    Finding::new(FindingCode::DiskFull, text)
}

/// Describes how the `view` of a member with this `role` differs from the cluster's leader and members.
fn disagreement(snapshot: &ClusterSnapshot, view: &ServerView, role: Role) -> Option<String> {
    let list = snapshot.survey.servers();
    if view.servers != list {
        return Some(format!("has another list of nodes: {}", differences(&view.servers, &list)));
    }
    let leader = snapshot.survey.leader.as_ref()?;
    match &view.leader {
        Some(named) if named.id != leader.id => Some(format!("believes that {} leads", named.address)),
        None if role == Role::Voter => Some(format!("does not know that {} leads", leader.address)),
        _ => None,
    }
}

/// Describes how the list of servers that one server has (`found`) differs from the cluster's list
/// (`expected`).
fn differences(found: &[Server], expected: &[Server]) -> String {
    let missing = expected.iter().filter(|server| !found.iter().any(|other| other.id == server.id));
    let mut texts: Vec<_> = missing.map(|server| format!("without {}", server.address)).collect();
    for server in found {
        match expected.iter().find(|other| other.id == server.id) {
            None => texts.push(format!("with {}", server.address)),
            Some(other) if other.role != server.role => {
                texts.push(format!("{} is a {} there", server.address, role_name(server.role)));
            }
            Some(other) if other.address != server.address => {
                texts.push(format!("{} has the address {} there", other.address, server.address));
            }
            Some(_) => {}
        }
    }
    if texts.is_empty() { "in another order".into() } else { texts.join(", ") }
}

/// Reports the responding nodes that are no members.
pub fn outsiders(snapshot: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    let survey = &snapshot.survey;
    findings.extend(survey.foreign_nodes.iter().map(foreign_node));
    let member_with = |id| survey.member(id).map(|member| &member.server);
    // An unlisted address with the cluster's list of servers is taken to be another name of a member.
    for (address, view) in survey.unlisted.iter().filter(|(_, view)| view.servers != survey.servers()) {
        let is_member =
            |server: &Server| member_with(server.id).is_some_and(|member| member.address == server.address);
        let own = view.servers.iter().find(|server| server.address == *address);
        let finding = if !view.servers.iter().any(is_member) {
            let text = format!("{address} is not in this cluster. {}", belongs_to(view));
            Finding::new(FindingCode::NotMember, text)
        } else if let Some(Server { id, address: old, .. }) = own.and_then(|own| member_with(own.id)) {
            let text = format!(
                "{address} runs as node {id}, but the cluster has recorded that node at {old}. Either \
                 the node is changing its address, or its data directory is a copy. The node's log messages \
                 say which. See also: {} move --help",
                program_name()
            );
            Finding::new(FindingCode::AddressDiffers, text)
        } else {
            Finding::new(
                FindingCode::NotMember,
                format!("{address} was removed from this cluster. {REMOVED}"),
            )
        };
        findings.push(finding.at(address));
    }
}

/// Returns the finding for a node that responds as a member of another cluster.
fn foreign_node(Foreign { address, cluster, is_left_out }: &Foreign) -> Finding {
    let id = cluster.map(|id| format!(", {id}")).unwrap_or_default();
    if *is_left_out {
        let text = format!(
            "{address} was left out when this cluster was recovered, and still has the cluster from before \
             the recovery{id}. It rejoins once you add it with `dqlite add`; see \"Members that were left \
             out\" in docs/guide/recovery.md. If it does not, stop it, rename its directory, and let it join \
             with a new one."
        );
        return Finding::new(FindingCode::LeftOut, text).at(address);
    }
    let text = format!(
        "{address} has the directory of another cluster{id}, and does not count for this one. Start the node \
         with the correct data directory, or rename the wrong directory and let the node join with an empty \
         one. If the address now belongs to the other cluster, leave that node alone, and start this \
         cluster's node at another address."
    );
    Finding::new(FindingCode::OtherCluster, text).at(address)
}
