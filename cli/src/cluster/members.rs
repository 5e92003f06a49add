//! Implements the subcommands that change which servers a cluster has and which roles they have:
//! `dqlite add`, `remove`, `assign` and `reconfigure`.
//!
//! A server has one of three roles. A *voter* replicates the log and votes. A *stand-by* replicates the log
//! without voting. A *spare* does neither.
//!
//! The leader would accept some changes that stop the cluster, so these subcommands first ask every server
//! for its state. For example, S1, S2 and S3 are voters, and S3 is down. Removing S2 would leave the voters
//! S1 and S3, which have no quorum while S3 is down. So `remove` refuses that, and suggests starting or
//! removing S3 first.
//!
//! * `add` checks that the new server responds at its address and belongs to no other cluster. It adds the
//!   server as a spare, and then assigns the requested role. If the assignment fails, it removes the server
//!   again.
//! * `remove` removes one server, and `assign` changes the role of one server. If that server is the leader,
//!   both subcommands first transfer the leadership to another voter.
//! * `reconfigure` computes new roles for all servers, so that responding servers replace those that are
//!   down. It shows the plan, and carries it out after confirmation.

use anyhow::{Context, Result, anyhow, bail};
use dqlite::tooling::clusters::{ClusterMatch, compare};
use dqlite::tooling::role_management::{Targets, next_change};
use dqlite::{Role, Server};
use tokio::time::sleep;

use crate::cluster::arguments::{address, positive, role_name};
use crate::cluster::change::{
    ChangeArguments, ClusterChange, for_role_management, member, reason, refuse_wildcard, run,
};
use crate::cluster::maintenance::ROLE_PERIOD;
use crate::cluster::readiness::report_full_candidate;
use crate::cluster::status::{REMOVED, belongs_to};
use crate::cluster::survey::{ClusterSurvey, SurveyedMember, ask, has_majority, voters};
use crate::error::{Reword, reworded};
use crate::interruption::Leftover;
use crate::output::consent::{self, Consent};
use crate::output::{CommandOutcome, printable};
use crate::subcommand::{ClusterUse, Properties, Subcommand};

/// Adds a running node to the cluster
///
/// Use this command for a node that does not join the cluster by itself, such as an embedded node that was
/// created through the C API. The command first checks that the node is running and does not belong to
/// another cluster. If the node is added but cannot be given the requested role, the command removes the node
/// again.
///
/// Example: dqlite add -s 10.0.0.1:9001 4 10.0.0.4:9001 --role voter
#[derive(clap::Args)]
pub struct Add {
    #[command(flatten)]
    common: ChangeArguments,
    /// Numeric id of the node to add. This must be the id with which the node was created
    #[arg(value_parser = parse_id)]
    id: u64,
    /// Address at which the other nodes can reach the new node, as HOST:PORT
    #[arg(value_parser = address)]
    address: String,
    /// Role to give the new node: voter, stand-by or spare. A spare receives no copy of the databases
    #[arg(long, default_value = "spare", value_parser = parse_role)]
    role: Role,
}

/// Removes a node from the cluster, whether or not the node is running
///
/// The command refuses to remove a node if too few of the remaining voters are reachable to form a quorum.
///
/// Example: dqlite remove -s 10.0.0.1:9001 10.0.0.3:9001
#[derive(clap::Args)]
pub struct Remove {
    #[command(flatten)]
    common: ChangeArguments,
    /// Id or address of the node to remove
    #[arg(value_name = "NODE")]
    server: String,
    /// Skip the check that enough of the remaining voters are reachable to form a quorum. Use this option if
    /// those voters are running, but cannot be reached from the machine on which you run the command
    #[arg(long)]
    force: bool,
}

/// Changes the role of a node to voter, stand-by or spare
///
/// This command is meant for clusters in which role management is turned off. With role management, the
/// leader may change the node's role back at once.
///
/// Example: dqlite assign -s 10.0.0.1:9001 10.0.0.4:9001 voter
#[derive(clap::Args)]
pub struct Assign {
    #[command(flatten)]
    common: ChangeArguments,
    /// Id or address of the node whose role you want to change
    #[arg(value_name = "NODE")]
    server: String,
    /// New role of the node: voter (stores the databases and votes), stand-by (stores the databases but does
    /// not vote) or spare (does neither)
    #[arg(value_parser = parse_role)]
    role: Role,
    /// Skip the checks that the node and a quorum of voters are reachable. Use this option if the nodes are
    /// running, but cannot be reached from the machine on which you run the command
    #[arg(long)]
    force: bool,
}

/// Reassigns roles so that running nodes replace unreachable ones
///
/// The command demotes unreachable nodes to spares, and promotes running nodes in their place. It prefers
/// nodes that spread the voters over more failure domains, and then nodes with a lower weight. It shows the
/// planned changes and asks for confirmation first.
///
/// You do not need this command if role management is on, because the leader then replaces failed voters
/// automatically. The command needs a leader. If the cluster has permanently lost its quorum, use `dqlite
/// recover` instead.
///
/// Example: dqlite reconfigure -s 10.0.0.1:9001 --voters 3
#[derive(clap::Args)]
pub struct Reconfigure {
    #[command(flatten)]
    cluster: crate::cluster::arguments::ClusterArguments,
    /// Number of voters that the cluster should have afterwards. Choose an odd number
    #[arg(long, value_name = "NUMBER", default_value_t = 3, value_parser = positive())]
    voters: u64,
    /// Number of stand-bys that the cluster should have afterwards, if there are enough nodes
    #[arg(long, value_name = "NUMBER", default_value_t = 3)]
    standbys: u64,
    #[command(flatten)]
    consent: Consent,
}

fn parse_id(text: &str) -> Result<u64> {
    let id = text.parse().ok().filter(|id| *id > 0);
    id.context("expected the number with which the node was created, and then its address")
}

/// Parses the name of a role, such as `voter`, `stand-by` or `spare`.
pub fn parse_role(text: &str) -> Result<Role> {
    let role = Role::ALL.into_iter().find(|role| role_name(*role) == text || role.name() == text);
    role.context("it is not voter, stand-by or spare")
}

impl Subcommand for Add {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.common.cluster, ClusterUse::General)
            .activity("waiting for the cluster")
    }
}

impl Add {
    pub fn run(&self) -> CommandOutcome {
        run(&self.common, async |change| self.add(change).await)
    }

    async fn add(&self, change: &ClusterChange<'_>) -> Result<()> {
        let Add { id, address, role, .. } = self;
        refuse_wildcard(address)?;
        let (survey, leader) = change.survey().await?;
        for SurveyedMember { server, .. } in &survey.members {
            let known = format!("{} is in the cluster already, as node {}", server.address, server.id);
            if server.id == *id && server.address == *address {
                let command = change.command("assign", &format!("{id} ROLE"));
                bail!("{known}. To change its role: {command}");
            }
            if server.id == *id || server.address == *address {
                let command = change.command("remove", &server.id.to_string());
                bail!("{known}. If that node is gone permanently, remove it first: {command}");
            }
        }
        let (view, _) = ask(&change.client, address).await.reword(|reason| {
            format!("no node answers at {address}, so it was not added: {reason}. Start it first")
        })?;
        let is_member =
            |server: &Server| survey.members.iter().any(|member| member.server.address == server.address);
        let knows_only_strangers = !view.servers.is_empty() && !view.servers.iter().any(is_member);
        if knows_only_strangers && !is_former_member(change, &leader, address).await {
            bail!(
                "{address} belongs to another cluster. {} To add it here, stop it, rename its directory, \
                 which may be the only copy of that data, and start it with an empty data directory and an \
                 id other than 1",
                belongs_to(&view)
            );
        }
        let server = Server { id: *id, address: address.clone(), role: Role::Spare };
        let added = |servers: &[Server]| servers.iter().any(|server| server.id == *id);
        let removal = change.command("remove", &id.to_string());
        let _left = Leftover::new(format!("{address} may be in the cluster. To remove it: {removal}"));
        let done = change.apply_and_confirm(change.client.add(*id, address), added).await;
        done.map_err(|error| change.failure(address, "added", &error))?;
        if *role == Role::Spare {
            let command = change.command("assign", &format!("{id} voter"));
            change.report_step(format!(
                "{address} is in the cluster, as a spare without data. To give it a vote: {command}"
            ));
            return Ok(());
        }
        let assigned = change.assign(&server, *role, true).await;
        let Err(why) = assigned else {
            change.report_step(format!("{address} is in the cluster, as a {}.", role_name(*role)));
            return Ok(());
        };
        let removed = |servers: &[Server]| servers.iter().all(|server| server.id != *id);
        match change.apply_and_confirm(change.limited_client().remove(*id), removed).await {
            Ok(()) => Err(reworded(why, |why| format!("{why}. It was removed again"))),
            Err(error) => Err(reworded(why, |why| {
                format!("{why}. It is still in the cluster ({}). To remove it: {removal}", reason(&error))
            })),
        }
    }
}

/// Whether the cluster ids show that the node at `address` has belonged to the cluster of `leader`, also
/// before a recovery. Such a node need not know any of today's members, whose addresses may all have changed
/// since.
async fn is_former_member(change: &ClusterChange<'_>, leader: &Server, address: &str) -> bool {
    let node = change.client.lineage_of(address).await;
    let cluster = change.client.lineage_of(&leader.address).await;
    compare(node.map(|node| node.id), cluster.as_ref()) == ClusterMatch::Same
}

impl Subcommand for Remove {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.common.cluster, ClusterUse::Destroys)
            .activity("waiting for the cluster")
    }
}

impl Remove {
    pub fn run(&self) -> CommandOutcome {
        run(&self.common, async |change| self.remove(change).await)
    }

    async fn remove(&self, change: &ClusterChange<'_>) -> Result<()> {
        let (survey, leader) = change.survey().await?;
        let gone = member(&survey, &self.server)?;
        let server = gone.server.clone();
        if survey.members.len() == 1 {
            bail!("{} is the only node of the cluster. To end the cluster, stop it", server.address);
        }
        check_without(change, &survey, &server, self.force)?;
        if leader.id == server.id {
            change.lead_elsewhere(&survey, &server).await?;
        }
        let removed = |servers: &[Server]| servers.iter().all(|other| other.id != server.id);
        let done = change.apply_and_confirm(change.client.remove(server.id), removed).await;
        done.map_err(|error| change.failure(&server.address, "removed", &error))?;
        change.report_step(format!("{} is not in the cluster any more.", server.address));
        if gone.view().is_some() {
            change.report_step(format!("It still runs. {REMOVED}"));
        }
        Ok(())
    }
}

impl Subcommand for Assign {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.common.cluster, ClusterUse::General)
            .activity("waiting for the cluster")
    }
}

impl Assign {
    pub fn run(&self) -> CommandOutcome {
        run(&self.common, async |change| self.assign(change).await)
    }

    async fn assign(&self, change: &ClusterChange<'_>) -> Result<()> {
        let (survey, leader) = change.survey().await?;
        let found = member(&survey, &self.server)?;
        let server = &found.server;
        let role = self.role;
        if server.role == role {
            change.report_step(format!("{} is a {} already.", server.address, role_name(role)));
            return Ok(());
        }
        if let Err(reason) = &found.answer
            && !self.force
            && role != Role::Spare
        {
            bail!(
                "{} does not answer, so it stays a {}: {reason}. Start it first",
                server.address,
                role_name(server.role)
            );
        }
        if found.is_voter() {
            check_without(change, &survey, server, self.force)?;
            if leader.id == server.id {
                change.lead_elsewhere(&survey, server).await?;
            }
        }
        change.assign(server, role, !self.force).await?;
        let left = Leftover::new(format!(
            "{} has become a {}. To see whether it still is: {}",
            server.address,
            role_name(role),
            change.command("status", "")
        ));
        // A leader with automatic role management may undo the assignment, so wait and then check the role.
        // The leader reacts later if some server does not respond.
        sleep(self.common.cluster.timeout().clamp(ROLE_PERIOD, 2 * ROLE_PERIOD)).await;
        let servers = change.client.servers().await.map_err(|error| left.after(anyhow!(reason(&error))))?;
        if let Some(now) = servers.iter().find(|other| other.id == server.id && other.role != role) {
            bail!(
                "{} was a {} for a moment, and is a {} now: the leader manages the roles. To get more or \
                 fewer voters or stand-bys, change --voters or --standbys of `dqlite serve`. To influence \
                 which nodes become voters, change their weights: {}",
                server.address,
                role_name(role),
                role_name(now.role),
                change.command("weight", &format!("{} WEIGHT", server.id))
            );
        }
        change.report_step(format!("{} is a {} now.", server.address, role_name(role)));
        Ok(())
    }
}

/// Fails if the cluster could not elect a leader once `server` has no vote. With `force`, the other voters
/// need not respond, but at least one other voter must exist.
fn check_without(
    change: &ClusterChange<'_>,
    survey: &ClusterSurvey,
    server: &Server,
    force: bool,
) -> Result<()> {
    let others = || survey.others(server.id);
    let (online, left) = voters(others());
    if left == 0 {
        let command = change.command("assign", "NODE voter");
        bail!("{} is the only voter. Give another node a vote first: {command}", server.address);
    }
    if force || server.role != Role::Voter || has_majority(others()) {
        return Ok(());
    }
    let silent = others().filter(|member| member.is_voter() && member.view().is_none());
    let silent: Vec<_> = silent.map(|member| &*member.server.address).collect();
    Err(anyhow!(
        "the cluster would stop: only {online} of the other {left} voters answer. Start {0} first, or remove \
         {0} first",
        silent.join(", ")
    ))
}

impl Subcommand for Reconfigure {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.cluster, ClusterUse::General)
    }
}

impl Reconfigure {
    pub fn run(&self) -> CommandOutcome {
        let Reconfigure { cluster, voters, standbys, consent } = self;
        let targets = Targets { voters: *voters as usize, standbys: *standbys as usize };
        let common = ChangeArguments { cluster: cluster.clone(), json: consent.json };
        run(&common, async |change| reconfigure(change, targets, consent).await)
    }
}

/// Plans the role changes with the rules of automatic role management, asks for confirmation, and carries the
/// changes out one at a time.
async fn reconfigure(change: &ClusterChange<'_>, targets: Targets, consent: &Consent) -> Result<()> {
    let (survey, leader) = change.survey().await?;
    let leader = dqlite::tooling::data_directory::ServerId(leader.id);
    let mut members = for_role_management(&survey);
    let fitness = change.fitness(&survey).await;
    for (SurveyedMember { server, .. }, fitness) in survey.members.iter().zip(&fitness) {
        if fitness.has_full_disk && server.role != Role::Voter {
            report_full_candidate(server);
        }
    }
    let mut plan = Vec::new();
    // Each server changes its role at most twice, which bounds the length of the plan.
    while plan.len() < 2 * members.len()
        && let Some(next) = next_change(&members, &fitness, targets, leader)
    {
        for member in &mut members {
            if member.id == next.id {
                member.role = next.role;
            }
        }
        plan.push(next);
    }
    let steps: Vec<(&Server, Role)> =
        plan.iter().filter_map(|next| Some((&survey.member(next.id.0)?.server, next.role.into()))).collect();
    if steps.is_empty() {
        change.report_step("All nodes have the right roles already.".into());
        return Ok(());
    }
    let plan =
        steps.iter().map(|(server, role)| format!("{} becomes a {}", server.address, role_name(*role)));
    let plan: Vec<String> = plan.collect();
    if !consent.json {
        for step in &plan {
            println!("{}", printable(step));
        }
    }
    if !consent::is_given(consent, "Do this?") {
        bail!("not done yet: {}", plan.join(", "));
    }
    let left = Leftover::new("Not all nodes have their new roles: run reconfigure again".into());
    for (server, role) in steps {
        change.assign(server, role, true).await.map_err(|problem| left.after(problem))?;
        change.report_step(format!("{} is a {} now.", server.address, role_name(role)));
    }
    Ok(())
}
