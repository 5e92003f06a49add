//! `dqlite transfer`, `drain`, `weight` and `describe`: the duties of single servers.

use std::time::Duration;

use dqlite::tooling::data_directory::ServerId;
use dqlite::tooling::role_management::successors;
use dqlite::{Role, Server};
use tokio::time::sleep;

use crate::cluster::arguments::{role_name, runtime};
use crate::cluster::change::{
    Change, ChangeArguments, for_role_management, has_majority, member, reason, run,
};
use crate::cluster::json::member_json;
use crate::cluster::status::voters;
use crate::cluster::survey::{Member, Survey};
use crate::output::table::aligned;
use crate::output::{Outcome, failed, print_json, printable};

/// Time after which a leader that manages roles has looked at a change. It does so every second.
pub const ROLE_PERIOD: Duration = Duration::from_millis(1500);

/// Transfers the leadership
#[derive(clap::Args)]
pub struct Transfer {
    #[command(flatten)]
    common: ChangeArguments,
    /// Id or address of the new leader, which must be a voter. By default any voter that answers
    server: Option<String>,
}

/// Takes leadership and vote from a server, so that it can be stopped for maintenance
#[derive(clap::Args)]
pub struct Drain {
    #[command(flatten)]
    common: ChangeArguments,
    /// Id or address of the server
    server: String,
}

/// Changes the weight of a server until it stops
///
/// Where roles are managed, servers with a lower weight become voters first.
#[derive(clap::Args)]
pub struct Weight {
    #[command(flatten)]
    common: ChangeArguments,
    /// Id or address of the server
    server: String,
    /// New weight
    weight: u64,
}

/// Shows one server: failure domain, weight, and what it knows about the cluster
#[derive(clap::Args)]
pub struct Describe {
    #[command(flatten)]
    common: ChangeArguments,
    /// Id or address of the server
    server: String,
}

impl Transfer {
    pub fn run(&self) -> Outcome {
        run(&self.common, async |change| self.transfer(change).await)
    }

    async fn transfer(&self, change: &mut Change<'_>) -> Result<(), String> {
        let (survey, leader) = change.survey().await?;
        let Some(wanted) = &self.server else { return change.lead_elsewhere(&survey, &leader).await };
        let Server { id, address, role } = &member(&survey, wanted)?.server;
        if leader.id == *id {
            change.tell(format!("{address} is the leader already."));
            return Ok(());
        }
        if *role != Role::Voter {
            let command = change.command("assign", &format!("{id} voter"));
            return Err(format!(
                "{address} is a {}, and only a voter can lead. First: {command}",
                role_name(*role)
            ));
        }
        if let Err(reason) = &member(&survey, wanted)?.answer {
            return Err(format!(
                "{address} does not answer, so {} still leads: {reason}. Start it first, or name no server: \
                 then any voter that answers takes over",
                leader.address
            ));
        }
        change.lead(&member(&survey, wanted)?.server).await
    }
}

impl Drain {
    pub fn run(&self) -> Outcome {
        run(&self.common, async |change| self.drain(change).await)
    }

    async fn drain(&self, change: &mut Change<'_>) -> Result<(), String> {
        let (survey, leader) = change.survey().await?;
        let found = member(&survey, &self.server)?;
        let server = &found.server;
        if !found.is_voter() {
            let role = role_name(server.role);
            change.tell(format!("{} can be stopped: it is a {role}, which has no duties.", server.address));
            return Ok(());
        }
        let leads = leader.id == server.id;
        let is_other = |member: &&Member| member.server.id != server.id && member.is_voter();
        let has_heir = survey.members.iter().filter(is_other).any(|member| member.view().is_some());
        if leads && has_heir {
            change.lead_elsewhere(&survey, server).await?;
        }
        let has_successor = promote_successor(change, &survey, server).await;
        let (survey, leader) = change.survey().await?;
        if leader.id == server.id {
            change.lead_elsewhere(&survey, server).await?;
        }
        // An odd number of voters survives no more failures without one of them.
        let is_useful = has_successor || voters(survey.members.iter()).1 % 2 == 0;
        if is_useful && has_majority(survey.members.iter().filter(|member| member.server.id != server.id)) {
            change.assign(server, Role::Standby, true).await?;
        }
        // The program of the leader may manage roles, and give the vote back.
        sleep(ROLE_PERIOD).await;
        judge(change, server).await
    }
}

/// Gives another server a vote, if there is one that can take it.
async fn promote_successor(change: &mut Change<'_>, survey: &Survey, server: &Server) -> bool {
    let members = for_role_management(survey);
    for id in successors(&members, ServerId(server.id), Role::Voter.into()) {
        let Some(other) = survey.members.iter().find(|member| member.server.id == id.0) else { continue };
        match change.assign(&other.server, Role::Voter, true).await {
            Ok(()) => {
                change.tell(format!("{} has a vote now.", other.server.address));
                return true;
            }
            // The next one may be able to.
            Err(why) => eprintln!("{}", printable(&why)),
        }
    }
    false
}

/// Says whether the server can be stopped.
async fn judge(change: &mut Change<'_>, server: &Server) -> Result<(), String> {
    let (survey, _) = change.survey().await?;
    let address = &server.address;
    let is_voter = survey.members.iter().any(|member| member.server.id == server.id && member.is_voter());
    if !is_voter {
        let command = change.command("assign", &format!("{} voter", server.id));
        change.tell(format!(
            "{address} can be stopped: it has no vote any more. To give it back later: {command}"
        ));
        return Ok(());
    }
    let (online, all) = voters(survey.members.iter());
    let others = online.saturating_sub(1);
    if (online, all) == (2, 2) {
        return Err(format!(
            "do not stop {address} without a handover: the cluster needs both of its voters. `dqlite serve` \
             gives up its vote by itself when it gets SIGTERM. For other programs, add a server first"
        ));
    }
    if others <= all / 2 {
        return Err(format!(
            "do not stop {address}: the cluster needs {} of its {all} voters, and without this one only \
             {others} would answer. Start the others or add a server first",
            all / 2 + 1
        ));
    }
    change.tell(format!(
        "{address} can be stopped. It keeps its vote, because no other server can take it. Until it is back, \
         the cluster needs {} of the {others} other voters.",
        all / 2 + 1
    ));
    Ok(())
}

impl Weight {
    pub fn run(&self) -> Outcome {
        run(&self.common, async |change| {
            let survey = change.survey_without_leader().await?;
            let Member { server, answer, .. } = member(&survey, &self.server)?;
            let address = &server.address;
            if let Err(reason) = answer {
                return Err(format!(
                    "{address} does not answer, so it keeps its weight: {reason}. Start it first"
                ));
            }
            let done = change.client.set_weight(address, self.weight).await;
            done.map_err(|error| format!("{address} keeps its weight: {}", reason(&error)))?;
            change.tell(format!("{address} has the weight {} until it stops.", self.weight));
            Ok(())
        })
    }
}

impl Describe {
    pub fn run(&self) -> Outcome {
        let ChangeArguments { cluster, json } = &self.common;
        let found = cluster.client().and_then(|client| {
            let survey = runtime()?.block_on(cluster.survey(&client))?;
            let member = member(&survey, &self.server)?;
            match &member.answer {
                Ok((view, _)) => Ok((member.server.clone(), view.clone())),
                Err(reason) => Err(format!(
                    "{} does not answer: {reason}. What the others know: {}",
                    member.server.address,
                    cluster.command("status", "")
                )),
            }
        });
        let (server, view) = match found {
            Ok(found) => found,
            Err(problem) => return failed(*json, &printable(&problem)),
        };
        if *json {
            print_json(&member_json(&server, Ok(&view)));
            return Outcome::Good;
        }
        let leader = view.leader.as_ref().map_or("none", |leader| &leader.address);
        let text = |label: &str, value: String| vec![label.to_owned(), printable(&value)];
        let servers =
            view.servers.iter().map(|other| text("", format!("{} {}", other.address, role_name(other.role))));
        print!(
            "{}",
            aligned(
                [
                    text("address", server.address.clone()),
                    text("id", server.id.to_string()),
                    text("role", role_name(server.role).to_owned()),
                    text("failure domain", view.metadata.failure_domain.to_string()),
                    text("weight", view.metadata.weight.to_string()),
                    text("its leader", leader.to_owned()),
                    text("its servers", String::new()),
                ]
                .into_iter()
                .chain(servers)
            )
        );
        Outcome::Good
    }
}
