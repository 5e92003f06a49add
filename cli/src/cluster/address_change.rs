//! Implements `dqlite move`, which changes the address that a cluster's configuration has for a server.
//!
//! A server that restarts at a new address normally announces that address to the other servers. An operator
//! needs this subcommand when that does not work, for example because the server runs [C dqlite] (Canonical's
//! original implementation), which makes no such announcement.
//!
//! The danger is that the process at the new address was started from a copy of the data directory, while the
//! original process still runs. Two processes with the same server id could vote twice in one term. So the
//! subcommand first checks that the server responds at the new address, and that no second process with its
//! id responds at the old address. Then the subcommand asks the leader to commit a configuration with the new
//! address. `--force` skips both checks.
//!
//! # Without a leader
//!
//! Suppose that all three voters have restarted at new addresses, and that no announcement has succeeded.
//! Each voter still looks for the other two at their old addresses, so no leader can be elected, and no
//! configuration can be committed. `--force` also covers this case: the subcommand then sends the server's
//! new address directly to every server that it can reach, and those servers use the address without a
//! commit. The operator repeats the command for each voter. Once a majority of the voters can reach one
//! another, they elect a leader, and the subcommand asks that leader to commit the address.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use anyhow::{Result, anyhow, bail};
use dqlite::tooling::clusters::{entries, guess};
use dqlite::{Client, Server, ServerView};

use crate::cluster::arguments::address;
use crate::cluster::change::{ChangeArguments, ClusterChange, member, refuse_wildcard, run};
use crate::cluster::survey::{ClusterSurvey, SurveyedMember, ask};
use crate::cluster::tables::{StatusRow, runs_c_dqlite};
use crate::error::Reword;
use crate::output::CommandOutcome;
use crate::subcommand::{ClusterUse, Properties, Subcommand};

/// Changes the address that the cluster has recorded for a node
///
/// Start the node with its data directory at the new address before you run this command.
///
/// A node normally announces its new address to the cluster. Use this command if the node cannot do so, for
/// example because it runs C dqlite, or because it is a spare that knows no other node's address. You also
/// need the command if the cluster cannot verify that the node has stopped at its old address, or to record a
/// different host name for a running node.
///
/// Example: dqlite move -s 10.0.0.1:9001 10.0.0.3:9001 10.0.0.4:9001
#[derive(clap::Args)]
pub struct MoveArguments {
    #[command(flatten)]
    common: ChangeArguments,
    /// Id or old address of the node whose address has changed
    #[arg(value_name = "NODE")]
    server: String,
    /// New address of the node, as HOST:PORT
    #[arg(value_parser = address)]
    address: String,
    /// Skip the checks that the node is running at its new address and has stopped at its old address, and
    /// proceed even if the cluster has no leader. Writes may be lost if the node is still running at its old
    /// address, or if it was started from an outdated copy of its data directory
    #[arg(long)]
    force: bool,
}

/// Asks the node at `address` for the id and the address that it was started with. Returns `None` if the node
/// does not respond, or runs C dqlite, which does not report them.
async fn identity(client: &Client, address: &str) -> Option<(u64, String)> {
    let status = StatusRow::read(client, address).await.ok()?;
    Some((status.id.0, status.address))
}

/// Returns whether the node that reported `view` could be `server` of the surveyed cluster, judging by the
/// node's list of servers.
fn belongs(view: &ServerView, server: &Server, survey: &ClusterSurvey) -> bool {
    let cluster = survey.members.iter().map(|member| (member.server.id, &*member.server.address));
    guess::is_moved_server(server.id, cluster, entries(&view.servers))
}

impl Subcommand for MoveArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.common.cluster, ClusterUse::General)
            .activity("waiting for the cluster")
    }
}

impl MoveArguments {
    pub fn run(&self) -> CommandOutcome {
        run(&self.common, async |change| self.execute(change).await)
    }

    async fn execute(&self, change: &ClusterChange<'_>) -> Result<()> {
        let address = &self.address;
        refuse_wildcard(address)?;
        let survey = match change.survey().await {
            Ok((survey, _)) => survey,
            Err(_) if self.force => change.survey_without_leader().await?,
            Err(problem) => return Err(problem),
        };
        let server = member(&survey, &self.server)?.server.clone();
        if survey.leader.is_none() {
            return self.admit(change, &survey, &server).await;
        }
        let has_address = |other: &&SurveyedMember| other.server.address == *address;
        if let Some(SurveyedMember { server: other, .. }) = survey.others(server.id).find(has_address) {
            let command = change.command("move", &format!("--force {} ADDRESS", other.id));
            bail!(
                "node {} has the address {address}. First remove that node, or move that node to its \
                 own new address or to an unused address: {command}",
                other.id
            );
        }
        if !self.force {
            self.check(change, &survey, &server).await?;
        }
        self.record(change, &server).await
    }

    /// Fails unless `server` runs at the new address, and no second node with its id runs at the old address.
    /// Both addresses may lead to the same node, because a machine can have several names.
    async fn check(&self, change: &ClusterChange<'_>, survey: &ClusterSurvey, server: &Server) -> Result<()> {
        let client = &change.client;
        let address = &self.address;
        let id = server.id;
        let (view, _) = ask(client, address).await.reword(|reason| {
            format!("no node answers at {address}, so nothing was changed: {reason}. Start it there first")
        })?;
        let new = identity(client, address).await;
        if let Some((other, _)) = new.as_ref().filter(|(other, _)| *other != id) {
            bail!("the node at {address} is node {other}, not {id}");
        }
        if !belongs(&view, server, survey) {
            bail!(
                "the node at {address} has a different member list than this cluster, so it may belong to \
                 another cluster. If the node has only missed membership changes, use --force"
            );
        }
        let old = member(survey, &server.address)?;
        if server.address == *address || old.view().is_none_or(|view| !belongs(view, server, survey)) {
            return Ok(());
        }
        match identity(client, &server.address).await {
            Some(old) if old.0 != id || Some(&old) == new.as_ref() => Ok(()),
            _ => Err(anyhow!(
                "a node of this cluster still answers at {}, so the one at {address} may be a copy of it. \
                 Stop one of the two nodes. If both addresses lead to the same process, or if the two nodes \
                 have different ids, use --force",
                server.address
            )),
        }
    }

    /// Asks the leader to commit a configuration with the new address.
    async fn record(&self, change: &ClusterChange<'_>, server: &Server) -> Result<()> {
        let id = server.id;
        let address = &self.address;
        let is_done = |servers: &[Server]| servers.iter().any(|one| one.id == id && one.address == *address);
        if let Err(error) = change.apply_and_confirm(change.client.move_server(id, address), is_done).await {
            let leader = change.limited_client().leader().await.ok();
            return Err(match leader {
                Some(leader) if runs_c_dqlite(&change.limited_client(), &leader.address).await => {
                    anyhow!(
                        "node {id} was not moved: the leader {} runs C dqlite, which cannot change \
                         addresses. Let another node lead ({}), or remove the node and add it again",
                        leader.address,
                        change.command("transfer", "ADDRESS")
                    )
                }
                _ => change.failure(&format!("node {id}"), "moved", &error),
            });
        }
        change.report_step(format!("Node {id} has the address {address}."));
        Ok(())
    }

    /// Handles a move while there is no leader. Tells every responding node to accept `server` at its new
    /// address. If the nodes then elect a leader, commits the address too.
    async fn admit(&self, change: &ClusterChange<'_>, survey: &ClusterSurvey, server: &Server) -> Result<()> {
        let members = survey.members.iter().filter(|member| member.view().is_some());
        let mut nodes: Vec<&String> = members.map(|member| &member.server.address).collect();
        nodes.extend(survey.unlisted.iter().map(|(address, _)| address).chain([&self.address]));
        nodes.sort();
        nodes.dedup();
        let id = server.id;
        let address = &self.address;
        let mut accepting = Vec::new();
        for node in nodes {
            if change.limited_client().admit(node, id, address).await.is_ok() {
                accepting.push(node.as_str());
            }
        }
        if accepting.is_empty() {
            let command = change.command("status", "");
            bail!("the cluster has no leader, and no node accepts the address. See: {command}");
        }
        change.report_step(format!("The nodes at {} accept node {id} at {address}.", accepting.join(", ")));
        if change.client.leader().await.is_ok() {
            return self.record(change, server).await;
        }
        Err(anyhow!(
            "the cluster has no leader yet, so the address is not recorded. Move the other voters too, or \
             see: {}",
            change.command("status", "")
        ))
    }
}
