//! Implements four subcommands that act on one server of a running cluster: `dqlite drain`, `transfer`,
//! `weight` and `describe`.
//!
//! * `drain` prepares a server for maintenance, and says whether it can be stopped safely.
//! * `transfer` moves the leadership to another voter.
//! * `weight` sets a server's *weight*. A leader can be configured to manage roles, which means that it
//!   promotes and demotes servers by itself to keep a fixed number of voters. Such a leader prefers servers
//!   with lower weights as voters and as the leader.
//! * `describe` prints a server's settings. It also prints that server's view of the cluster: which server
//!   leads, and which servers are members.
//!
//! # Draining
//!
//! Simply stopping a voter leaves the cluster with less fault tolerance, and stopping the leader also
//! interrupts writes. So `drain` moves the server's vote and its leadership to other servers. For example,
//! S1, S2 and S3 are voters, S1 leads, and S4 is a stand-by, which replicates the log but does not vote.
//! Draining S1 takes these steps:
//!
//! 1. Check that S2 and S3 have caught up with the log, have disk space, and are able to vote.
//! 2. Give S1 the highest weight. There will briefly be four voters in step 4, and a leader that manages
//!    roles may then demote one of them. Because of the high weight, that leader would demote S1. This
//!    weight also tells S1 that it is drained, so that the leader does not give it its duties back.
//! 3. Transfer the leadership to S2.
//! 4. Promote S4 to voter, and then demote S1 to stand-by.
//! 5. Wait briefly and read the roles again, because a leader that manages roles may have undone step 4.
//!    Report whether S1 can be stopped.
//! 6. Restore the original weight of S1.
//!
//! Steps 3 and 4 are a *handover*, as a node performs it when it stops. [`HandoverState`] decides on them.
//!
//! In a cluster of only S1, S2 and S3, there is no server to promote, so S1 stays a voter. While S1 is
//! stopped, S2 and S3 must then form the quorum. So `drain` checks that both respond before it reports that
//! S1 can be stopped.

use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use dqlite::tooling::data_directory::ServerId;
use dqlite::tooling::role_management::{
    CandidateCondition, HandoverPurpose, HandoverState, HandoverStep, Succession, candidates,
};
use dqlite::{Role, Server};
use tokio::time::sleep;

use crate::cluster::arguments::{role_name, runtime};
use crate::cluster::change::{ChangeArguments, ClusterChange, for_role_management, member, reason, run};
use crate::cluster::json::member_json;
use crate::cluster::readiness::{report_full_candidate, unready_voters};
use crate::cluster::survey::{ClusterSurvey, SurveyedMember, has_majority, voters};
use crate::error::render;
use crate::interruption::Leftover;
use crate::output::table::aligned;
use crate::output::{CommandOutcome, failed, print_json, print_warning, printable};
use crate::subcommand::{ClusterUse, Properties, Subcommand};

/// Time after which a leader with automatic role management has reacted to a change of roles. Such a leader
/// checks the roles every second.
pub const ROLE_PERIOD: Duration = Duration::from_millis(1500);

/// Makes another voter the leader of the cluster
///
/// Role management normally moves the leadership to the voter with the lowest weight. After a manual
/// transfer, the new leader keeps the leadership for 15 minutes even if another voter has a lower weight.
///
/// Example: dqlite transfer -s 10.0.0.1:9001 10.0.0.2:9001
#[derive(clap::Args)]
pub struct TransferArguments {
    #[command(flatten)]
    common: ChangeArguments,
    /// Id or address of the node that should become the leader. The node must be a voter. By default, the
    /// command chooses the voter with the lowest weight among those that are reachable and up to date
    #[arg(value_name = "NODE")]
    server: Option<String>,
}

/// Prepares a node to be stopped for maintenance
///
/// If the node is the leader, the command transfers the leadership to another voter. If the node is a voter
/// and a stand-by or spare is available, the command promotes that other node to voter in its place. Finally,
/// the command reports whether you can stop the node without losing the quorum.
///
/// One of only two voters gives up its vote, so that the other goes on alone. New writes are then on a single
/// disk until you have restarted the node.
///
/// For 15 minutes after a drain, role management does not make the drained node a voter or the leader again.
/// There are two exceptions. The node may replace a voter that fails. And once the node has been restarted,
/// it becomes a voter if there are too few, or if that spreads the voters over the failure domains.
///
/// Example: dqlite drain -s 10.0.0.1:9001 10.0.0.3:9001
#[derive(clap::Args)]
pub struct Drain {
    #[command(flatten)]
    common: ChangeArguments,
    /// Id or address of the node that you want to stop
    #[arg(value_name = "NODE")]
    server: String,
}

/// Changes the weight of a running node until that node is restarted
///
/// Role management prefers nodes with a lower weight as voters and as the leader. To set a weight
/// permanently, start the node with `dqlite serve --weight`.
///
/// Example: dqlite weight -s 10.0.0.1:9001 10.0.0.3:9001 10
#[derive(clap::Args)]
pub struct Weight {
    #[command(flatten)]
    common: ChangeArguments,
    /// Id or address of the node whose weight you want to change
    #[arg(value_name = "NODE")]
    server: String,
    /// New weight of the node, as a whole number. Nodes with a lower weight are preferred as voters and as
    /// the leader
    weight: u64,
}

/// Shows one node's failure domain, weight and view of the cluster
///
/// Example: dqlite describe -s 10.0.0.1:9001 10.0.0.3:9001
#[derive(clap::Args)]
pub struct Describe {
    #[command(flatten)]
    common: ChangeArguments,
    /// Id or address of the node to describe
    #[arg(value_name = "NODE")]
    server: String,
}

impl Subcommand for TransferArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.common.cluster, ClusterUse::General)
            .activity("waiting for the cluster")
    }
}

impl TransferArguments {
    pub fn run(&self) -> CommandOutcome {
        run(&self.common, async |change| self.transfer(change).await)
    }

    async fn transfer(&self, change: &ClusterChange<'_>) -> Result<()> {
        let (survey, leader) = change.survey().await?;
        let Some(wanted) = &self.server else { return change.lead_elsewhere(&survey, &leader).await };
        let SurveyedMember { server, answer, .. } = member(&survey, wanted)?;
        let Server { id, address, role } = server;
        if leader.id == *id {
            change.report_step(format!("{address} is the leader already."));
            return Ok(());
        }
        if *role != Role::Voter {
            let command = change.command("assign", &format!("{id} voter"));
            bail!("{address} is a {}, and only a voter can lead. First: {command}", role_name(*role));
        }
        if let Err(reason) = answer {
            bail!(
                "{address} does not answer, so {} still leads: {reason}. Start it first, or name no node: \
                 then any voter that answers takes over",
                leader.address
            );
        }
        change.lead(server).await
    }
}

impl Subcommand for Drain {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.common.cluster, ClusterUse::General)
            .activity("waiting for the cluster")
    }
}

impl Drain {
    pub fn run(&self) -> CommandOutcome {
        run(&self.common, async |change| self.drain(change).await)
    }

    async fn drain(&self, change: &ClusterChange<'_>) -> Result<()> {
        let (survey, leader) = change.survey().await?;
        let found = member(&survey, &self.server)?;
        let server = &found.server;
        if found.is_voter() {
            check_others(change, &survey, server).await?;
        }
        let Some(weight) = found.view().map(|view| view.metadata.weight) else {
            return hand_over_roles(change, &survey, server, &leader).await;
        };
        let address = &server.address;
        let command = change.command("weight", &format!("{} {weight}", server.id));
        let left = Leftover::new(format!(
            "{address} may still have the maximum weight, which drain sets temporarily. To restore the \
             previous weight, restart the node or run: {command}"
        ));
        let drain = async {
            // While the roles change, a leader with automatic role management briefly sees one voter too many
            // or too few, and corrects that. The highest weight makes that leader pick this server as the
            // non-voter, as this subcommand does. A server without a vote gets the weight too, because that
            // keeps the leader from promoting the server before it is stopped.
            if let Err(error) = change.limited_client().set_weight(address, u64::MAX).await {
                eprintln!("{}", printable(&format!("{address} keeps its weight: {}", reason(&error))));
            }
            hand_over_roles(change, &survey, server, &leader).await
        };
        let undo = async {
            change.limited_client().set_weight(address, weight).await.map_err(|error| anyhow!(reason(&error)))
        };
        let (drained, undone) = left.undone_after(drain, undo).await;
        if let Err(problem) = undone {
            print_warning(&render(&problem));
        }
        drained
    }
}

/// Moves the leadership and, where that helps, the vote away from `server`. Then reports whether the server
/// can be stopped.
async fn hand_over_roles(
    change: &ClusterChange<'_>,
    survey: &ClusterSurvey,
    server: &Server,
    leader: &Server,
) -> Result<()> {
    let mut state = handover_state(survey, server, leader, Succession::Untried);
    if state.next_step() == HandoverStep::Done {
        let role = role_name(server.role);
        change
            .report_step(format!("{} can be stopped: it is a {role}, which has no duties.", server.address));
        return Ok(());
    }
    let mut left = None;
    let handed_over = take_steps(change, survey, server, &mut state, &mut left).await;
    let (survey, is_demoted) = handed_over.map_err(|problem| match &left {
        Some(left) => left.after(problem),
        None => problem,
    })?;
    if let Succession::Promoted(id) = state.succession
        && let Some(successor) = survey.member(id.0).filter(|successor| successor.is_voter())
    {
        change.report_step(format!("{} has a vote now.", successor.server.address));
    }
    report_drain_result(change, &survey, server, is_demoted)
}

/// Carries out the steps of the handover until one is final. Returns a survey of the resulting roles, and
/// whether `server` was demoted. Sets `left` before the first role changes.
async fn take_steps(
    change: &ClusterChange<'_>,
    mut survey: &ClusterSurvey,
    server: &Server,
    state: &mut HandoverState,
    left: &mut Option<Leftover>,
) -> Result<(ClusterSurvey, bool)> {
    let mut after_promotion;
    let is_demoted = loop {
        match state.next_step() {
            HandoverStep::TransferLeadership => {
                change.lead_elsewhere(survey, server).await?;
                state.leads = false;
            }
            HandoverStep::PromoteSuccessor(_) => {
                *left = Some(Leftover::new(format!(
                    "Votes may have moved, but do not stop {} yet. Run drain again, or see the roles: {}",
                    server.address,
                    change.command("status", "")
                )));
                let succession = promote_successor(change, survey, server).await;
                let leader;
                (after_promotion, leader) = change.survey().await?;
                survey = &after_promotion;
                *state = handover_state(survey, server, &leader, succession);
            }
            HandoverStep::Demote(role) => {
                change.assign(server, role.into(), true).await?;
                break true;
            }
            HandoverStep::KeepLeadership => {
                bail!("{} still leads: no other voter answers. Start or add one first", server.address)
            }
            HandoverStep::KeepRole | HandoverStep::Done => break false,
        }
    };
    // A leader with automatic role management may undo the promotion and the demotion. So wait, and report
    // only the final roles. The leader reacts later if some server does not respond.
    let do_all_answer = survey.members.iter().all(|member| member.answer.is_ok());
    sleep(if do_all_answer { ROLE_PERIOD } else { 2 * ROLE_PERIOD }).await;
    Ok((change.survey().await?.0, is_demoted))
}

fn handover_state(
    survey: &ClusterSurvey,
    server: &Server,
    leader: &Server,
    succession: Succession,
) -> HandoverState {
    let role = survey.member(server.id).map_or(Role::Spare, |member| member.server.role);
    let (other_voters_online, other_voters) = voters(survey.others(server.id));
    HandoverState {
        purpose: HandoverPurpose::Drain,
        role: role.into(),
        leads: leader.id == server.id,
        other_voters,
        other_voters_online,
        succession,
    }
}

/// Checks, before anything is changed, that the cluster can do without the voter `server`. Fails if another
/// responding voter is not ready. Also fails if the other responding voters are not a majority and no server
/// could take over the vote.
async fn check_others(change: &ClusterChange<'_>, survey: &ClusterSurvey, server: &Server) -> Result<()> {
    let unready = unready_voters(&change.limited_client(), survey).await;
    if let Some(other) = unready.iter().find(|other| other.address != server.address) {
        bail!(
            "do not stop {} yet: {}. Try again when this shows no problem: {}",
            server.address,
            other.text,
            change.command("status", "")
        );
    }
    let has_successor = survey.others(server.id).any(|other| !other.is_voter() && other.view().is_some());
    if has_successor || has_majority(survey.others(server.id)) {
        Ok(())
    } else {
        Err(too_few(survey, server))
    }
}

/// Returns the error that the cluster would have no quorum without the voter `server`.
fn too_few(survey: &ClusterSurvey, server: &Server) -> anyhow::Error {
    let (_, all) = voters(survey.members.iter());
    let (online, _) = voters(survey.others(server.id));
    anyhow!(
        "do not stop {}: the cluster needs {} of its {all} voters, and without this one only {online} would \
         answer. Start the others or add a node first",
        server.address,
        all / 2 + 1
    )
}

/// Promotes the first of the [`candidates`] that can take the vote of `server`.
async fn promote_successor(
    change: &ClusterChange<'_>,
    survey: &ClusterSurvey,
    server: &Server,
) -> Succession {
    let members = for_role_management(survey);
    let fitness = change.fitness(survey).await;
    for (id, condition) in candidates(&members, &fitness, ServerId(server.id), Role::Voter.into()) {
        let Some(other) = survey.member(id.0) else { continue };
        if condition == CandidateCondition::FullDisk {
            report_full_candidate(&other.server);
            continue;
        }
        match change.assign(&other.server, Role::Voter, true).await {
            Ok(()) => return Succession::Promoted(id),
            // Print the error, and try the next candidate.
            Err(why) => eprintln!("{}", printable(&render(&why))),
        }
    }
    Succession::Failed
}

/// Reports that `server` can be stopped, or fails with the reason why it must not be. `was_demoted` is
/// whether this subcommand has demoted the server, which the leader may have undone since.
fn report_drain_result(
    change: &ClusterChange<'_>,
    survey: &ClusterSurvey,
    server: &Server,
    was_demoted: bool,
) -> Result<()> {
    let address = &server.address;
    if !survey.member(server.id).is_some_and(SurveyedMember::is_voter) {
        let command = change.command("assign", &format!("{} voter", server.id));
        let (_, all) = voters(survey.members.iter());
        let risk = if all == 1 { " The only voter now commits to a single disk." } else { "" };
        change.report_step(format!(
            "{address} can be stopped: it has no vote any more.{risk} To give it back later: {command}"
        ));
        return Ok(());
    }
    let (_, all) = voters(survey.members.iter());
    let (online, _) = voters(survey.others(server.id));
    if (online, all) == (1, 2) {
        bail!(
            "do not stop {address}: the cluster needs both of its voters, so writes would wait until it is \
             back. Add a node first"
        );
    }
    if online <= all / 2 {
        return Err(too_few(survey, server));
    }
    let cause = if was_demoted {
        "the leader manages the roles and gave it back"
    } else {
        "no other node can take it"
    };
    change.report_step(format!(
        "{address} can be stopped. It keeps its vote, because {cause}. Until it is back, the cluster needs \
         {} of the {online} other voters that answer.",
        all / 2 + 1
    ));
    Ok(())
}

impl Subcommand for Weight {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.common.cluster, ClusterUse::General)
    }
}

impl Weight {
    pub fn run(&self) -> CommandOutcome {
        run(&self.common, async |change| {
            let survey = change.survey_without_leader().await?;
            let SurveyedMember { server, answer, .. } = member(&survey, &self.server)?;
            let address = &server.address;
            if let Err(reason) = answer {
                bail!("{address} does not answer, so it keeps its weight: {reason}. Start it first");
            }
            let done = change.client.set_weight(address, self.weight).await;
            done.map_err(|error| anyhow!("{address} keeps its weight: {}", reason(&error)))?;
            change.report_step(format!("{address} has the weight {} until it stops.", self.weight));
            Ok(())
        })
    }
}

impl Subcommand for Describe {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.common.cluster, ClusterUse::Inspects)
    }
}

impl Describe {
    pub fn run(&self) -> CommandOutcome {
        let ChangeArguments { cluster, json } = &self.common;
        let found = cluster.client().and_then(|client| {
            let survey = runtime()?.block_on(cluster.survey(&client))?;
            let member = member(&survey, &self.server)?;
            match &member.answer {
                Ok((view, _)) => Ok((member.server.clone(), view.clone())),
                Err(reason) => Err(anyhow!(
                    "{} does not answer: {reason}. To see what the other nodes know about it: {}",
                    member.server.address,
                    cluster.command("status", "")
                )),
            }
        });
        let (server, view) = match found {
            Ok(found) => found,
            Err(problem) => return failed(*json, &printable(&render(&problem))),
        };
        if *json {
            print_json(&member_json(&server, Ok(&view)));
            return CommandOutcome::Good;
        }
        let leader = view.leader.as_ref().map_or("none", |leader| &leader.address);
        let text = |label: &str, value: String| vec![label.to_owned(), printable(&value)];
        let mut rows = vec![
            text("address", server.address.clone()),
            text("id", server.id.to_string()),
            text("role", role_name(server.role).to_owned()),
            text("failure domain", view.metadata.failure_domain.to_string()),
            text("weight", view.metadata.weight.to_string()),
            text("its leader", leader.to_owned()),
            text("its nodes", String::new()),
        ];
        for other in &view.servers {
            rows.push(text("", format!("{} {}", other.address, role_name(other.role))));
        }
        print!("{}", aligned(rows));
        CommandOutcome::Good
    }
}
