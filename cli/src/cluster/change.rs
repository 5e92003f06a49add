//! Provides the common steps of the subcommands that change a cluster's servers or roles, such as
//! `dqlite add`, `remove`, `assign` and `drain`.
//!
//! Such a change is risky in two ways. It can leave the cluster without a quorum. And its request can fail
//! with an unknown outcome, for example when the leader changes. So each of these subcommands passes a
//! closure to [`run`]. The closure receives a [`ClusterChange`], whose methods implement the following steps:
//!
//! 1. Ask every server for its state ([`ClusterChange::survey`]), and refuse the change if the running voters
//!    would no longer be a majority.
//! 2. Send the requests. A request that fails may have taken effect anyway. So after a failure, read the
//!    cluster's list of servers, and report success if the list shows the change
//!    ([`ClusterChange::apply_and_confirm`]).
//! 3. Report each completed step ([`ClusterChange::report_step`]), as a line of text. With `--json`, the
//!    steps are collected and printed as one JSON object at the end.
//!
//! [`ClusterChange`] also implements the two operations that several subcommands need: assigning a role to a
//! server, and transferring the leadership.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use dqlite::tooling::data_directory::{ServerId, is_wildcard};
use dqlite::tooling::role_management as roles;
use dqlite::{Cause, Client, Error, Role, Server};
use serde::Serialize;
use tokio::time::sleep;

use crate::cluster::arguments::{ClusterArguments, explain, find, role_name, runtime};
use crate::cluster::json::{ServerJson, list_json};
use crate::cluster::loading::ServerLoading;
use crate::cluster::readiness;
use crate::cluster::survey::{ClusterSurvey, SurveyedMember, has_majority, voters};
use crate::error::{render, reworded};
use crate::foreign_messages;
use crate::interruption::Leftover;
use crate::output::{CommandOutcome, failed, print_json, printable};

/// Time between two lines about the progress of a server for which a subcommand waits.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Maximum time to wait for a leader to be elected.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Time between two polls of the cluster while a subcommand waits.
const POLL_PERIOD: Duration = Duration::from_millis(200);
/// After one request has timed out, each further request gets `--timeout` divided by this number. Those
/// requests only find out what has happened or undo it, and should not multiply the user's wait.
const LATE_SHARE: u32 = 8;

/// Arguments of all commands that change a cluster.
#[derive(clap::Args)]
pub struct ChangeArguments {
    #[command(flatten)]
    pub cluster: ClusterArguments,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// The context of a subcommand while it changes a cluster.
pub struct ClusterChange<'a> {
    arguments: &'a ChangeArguments,
    /// Client with the full `--timeout`. See also [`ClusterChange::limited_client`].
    pub client: Client,
    /// One sentence for each step that has been completed.
    done: RefCell<Vec<String>>,
    /// Whether a request has timed out or has found no leader. Further requests then get a shorter timeout;
    /// see [`LATE_SHARE`].
    is_late: Cell<bool>,
}

/// The `--json` output. `servers` is the list of servers after the change, or `None` if it cannot be read.
#[derive(Serialize)]
struct ChangeJson<'a> {
    result: &'static str,
    error: Option<String>,
    done: &'a [String],
    servers: Option<Vec<ServerJson<'a>>>,
}

/// Runs the body `work` of a subcommand, and prints its error or its JSON result. An error of `work` must
/// tell the user what to do next.
pub fn run(
    arguments: &ChangeArguments,
    work: impl AsyncFnOnce(&ClusterChange<'_>) -> Result<()>,
) -> CommandOutcome {
    let prepared = arguments.cluster.client().and_then(|client| Ok((client, runtime()?)));
    let (client, runtime) = match prepared {
        Ok(prepared) => prepared,
        Err(problem) => return failed(arguments.json, &render(&problem)),
    };
    let change = ClusterChange { arguments, client, done: RefCell::default(), is_late: Cell::new(false) };
    let begun = Instant::now();
    let result = runtime.block_on(work(&change));
    if !arguments.json {
        return match result {
            Ok(()) => CommandOutcome::Good,
            Err(problem) => failed(false, &printable(&render(&problem))),
        };
    }
    if result.is_err() && begun.elapsed() >= arguments.cluster.timeout() {
        change.is_late.set(true);
    }
    let servers = runtime.block_on(change.limited_client().servers()).ok();
    print_json(&ChangeJson {
        result: if result.is_ok() { "done" } else { "failed" },
        error: result.as_ref().err().map(render),
        done: &change.done.borrow(),
        servers: servers.as_deref().map(list_json),
    });
    if result.is_ok() { CommandOutcome::Good } else { CommandOutcome::Bad }
}

impl ClusterChange<'_> {
    /// Reports a completed step. The sentence is printed at once, or with `--json` becomes part of the final
    /// object.
    pub fn report_step(&self, text: String) {
        if !self.arguments.json {
            println!("{}", printable(&text));
        }
        self.done.borrow_mut().push(text);
    }

    /// Returns a command line for the subcommand `name` on the same cluster, which a message can suggest to
    /// the user.
    pub fn command(&self, name: &str, arguments: &str) -> String {
        self.arguments.cluster.command(name, arguments)
    }

    /// Returns the client for the next request. Its timeout is shortened if an earlier request has timed out.
    pub fn limited_client(&self) -> Client {
        let share = if self.is_late.get() { LATE_SHARE } else { 1 };
        self.client.with_timeout(self.arguments.cluster.timeout() / share)
    }

    /// Passes `result` through, and sets `is_late` if the request has timed out or was not committed.
    fn record_timeout<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        if matches!(result, Err(Error::NotCommitted(_) | Error::Unknown(Cause::Timeout))) {
            self.is_late.set(true);
        }
        result
    }

    async fn servers(&self) -> Result<Vec<Server>, Error> {
        self.record_timeout(self.limited_client().servers().await)
    }

    /// Asks every server for its state, and succeeds even if there is no leader. Fails if the addresses in
    /// `--servers` lead to two clusters, and neither is clearly the intended one.
    pub async fn survey_without_leader(&self) -> Result<ClusterSurvey> {
        let survey = self.arguments.cluster.survey(&self.client).await;
        let survey = survey.inspect_err(|_| self.is_late.set(true))?;
        match survey.split() {
            Some(split) if survey.is_tie() => {
                Err(anyhow!("{split} Name the nodes of only one of them after -s"))
            }
            _ => Ok(survey),
        }
    }

    /// Asks every server for its state, and returns the result together with the leader. If there is no
    /// leader but a majority of the voters responds, waits up to [`ELECTION_TIMEOUT`] for an election. Fails
    /// if there is still no leader, because nothing can be changed then.
    pub async fn survey(&self) -> Result<(ClusterSurvey, Server)> {
        let begun = Instant::now();
        let limit = self.arguments.cluster.timeout().min(ELECTION_TIMEOUT);
        loop {
            let asked = Instant::now();
            let survey = self.survey_without_leader().await?;
            if let Some(leader) = survey.leader.clone() {
                return Ok((survey, leader));
            }
            // Give up if another survey would exceed the limit, or if too few voters respond to elect a
            // leader.
            if begun.elapsed() + POLL_PERIOD + asked.elapsed() > limit || !has_majority(survey.members.iter())
            {
                break;
            }
            sleep(POLL_PERIOD).await;
        }
        self.is_late.set(true);
        Err(anyhow!(
            "the cluster has no leader, and nothing can be changed. See: {}",
            self.command("status", "")
        ))
    }

    /// Awaits the request `change`. If the request fails, it may have taken effect anyway. So this reads the
    /// list of servers, and reports success if `is_done` accepts that list.
    pub async fn apply_and_confirm(
        &self,
        change: impl Future<Output = Result<(), Error>>,
        is_done: impl Fn(&[Server]) -> bool,
    ) -> Result<(), Error> {
        let Err(error) = self.record_timeout(change.await) else { return Ok(()) };
        match self.servers().await {
            Ok(servers) if is_done(&servers) => Ok(()),
            _ => Err(error),
        }
    }

    /// Returns the error for a failed change, such as "10.0.0.4:9001 was not added", where `participle` is
    /// "added". If the outcome is unknown, the message says that the change may still take effect.
    pub fn failure(&self, subject: &str, participle: &str, error: &Error) -> anyhow::Error {
        let Error::Unknown(cause) = error else {
            return anyhow!("{subject} was not {participle}: {}", reason(error));
        };
        anyhow!(
            "{subject} may have been {participle}, or may be when the cluster has a leader again: {cause}. \
             Check the state of the cluster before you continue: {}",
            self.command("status", "")
        )
    }

    /// Gives `server` the new `role`. If that fails, tries to restore the server's old role. `is_reachable`
    /// is whether this machine can connect to the server itself, which is needed to watch the server catch
    /// up.
    pub async fn assign(&self, server: &Server, role: Role, is_reachable: bool) -> Result<()> {
        let command = |role| self.command("assign", &format!("{} {}", server.id, role_name(role)));
        let _left = Leftover::new(format!(
            "{} may have another role than before. To complete the change: {}. To give it its old role back: \
             {}",
            server.address,
            command(role),
            command(server.role)
        ));
        let needs_data = role != Role::Spare && server.role != Role::Voter;
        let assigned = tokio::select! {
            assigned = self.try_to_assign(server, role, is_reachable) => assigned,
            never = self.print_progress(server), if needs_data => never,
        };
        let Err(why) = assigned else { return Ok(()) };
        let why = why.context(format!("{} could not become a {}", server.address, role_name(role)));
        match self.change_role(server, server.role).await {
            Ok(()) => Err(why),
            Err(error) => Err(reworded(why, |why| {
                format!(
                    "{why}. To give it its old role back: {} (this failed now: {})",
                    command(server.role),
                    reason(&error)
                )
            })),
        }
    }

    /// Returns the progress of `server` if the server itself says that it is loading its data.
    pub async fn loading(&self, server: &Server) -> Option<ServerLoading> {
        ServerLoading::fetch(&self.arguments.cluster.with_short_timeout(&self.client), &server.address, None)
            .await
    }

    /// Prints every few seconds how much data `server` has loaded.
    async fn print_progress(&self, server: &Server) -> ! {
        let client = self.arguments.cluster.with_short_timeout(&self.client);
        let address = &server.address;
        loop {
            sleep(SILENCE_MAX).await;
            let leader = client.leader().await.ok().map(|leader| leader.address);
            let line = match ServerLoading::fetch(&client, address, leader).await {
                Some(loading) => format!("{address} is loading: {loading}."),
                None => format!("{address} waits for the data of the cluster."),
            };
            eprintln!("{}", printable(&line));
        }
    }

    /// Assigns a role, without restoring the old role after a failure.
    ///
    /// A spare has no data, so it is first made a stand-by, and gets its final role only when it has caught
    /// up. The data is then transferred while no membership change is pending, because a leader that runs C
    /// dqlite would refuse other changes meanwhile, and would give up after 50 s.
    async fn try_to_assign(&self, server: &Server, role: Role, is_reachable: bool) -> Result<()> {
        if role != Role::Spare && server.role != Role::Voter && is_reachable {
            if server.role == Role::Spare {
                self.change_role(server, Role::Standby).await.map_err(|error| anyhow!(reason(&error)))?;
            }
            self.wait_for_data(server).await?;
        }
        self.change_role(server, role).await.map_err(|error| anyhow!(reason(&error)))
    }

    /// Sends one request for a role change, unless the server has that role already.
    async fn change_role(&self, server: &Server, role: Role) -> Result<(), Error> {
        let has_role =
            |servers: &[Server]| servers.iter().any(|other| other.id == server.id && other.role == role);
        if has_role(&self.servers().await?) {
            return Ok(());
        }
        self.apply_and_confirm(self.limited_client().assign(server.id, role), has_role).await
    }

    /// Waits until `server` has the data of the cluster. Fails after `--timeout` without progress.
    async fn wait_for_data(&self, server: &Server) -> Result<()> {
        let limit = self.arguments.cluster.timeout();
        tokio::select! {
            caught_up = self.until_caught_up(server) => return caught_up,
            () = self.client.until_stalled(server.id, (Instant::now() + limit).into()) => {}
        }
        Err(anyhow!(
            "it has not received the data of the cluster, and has shown no progress for {} s. A higher \
             --timeout gives it more time. But if its node was created with another id than {}, the node \
             will never receive the data",
            limit.as_secs_f64(),
            server.id
        ))
    }

    /// Waits until `server` reports the same list of servers as the leader. That list is the latest
    /// configuration entry in the Raft log, so the server then also has all earlier entries. Also waits
    /// until the server has applied these entries.
    async fn until_caught_up(&self, server: &Server) -> Result<()> {
        loop {
            let servers = self.servers().await.map_err(|error| anyhow!(reason(&error)))?;
            let view = self.client.view_of(&server.address).await.map_err(|error| anyhow!(reason(&error)))?;
            // A leader with automatic role management may want no stand-by, and may have made the server a
            // spare again. Stop waiting then: the leader also sends the data as part of the promotion.
            let is_spare = servers.iter().any(|other| other.id == server.id && other.role == Role::Spare);
            if is_spare || view.servers == servers && self.loading(server).await.is_none() {
                return Ok(());
            }
            sleep(POLL_PERIOD).await;
        }
    }

    /// Returns the state of each member of the survey, for the rules of role management.
    pub async fn fitness(&self, survey: &ClusterSurvey) -> Vec<roles::Fitness> {
        readiness::fitness(&self.limited_client(), survey).await
    }

    /// Transfers the leadership from the server `from` to another voter. Tries the responding voters in turn,
    /// those that are ready and have a low weight first, and succeeds as soon as any other server leads.
    pub async fn lead_elsewhere(&self, survey: &ClusterSurvey, from: &Server) -> Result<()> {
        // A single candidate needs no ranking.
        let fitness = match voters(survey.others(from.id)) {
            (0 | 1, _) => vec![roles::Fitness::default(); survey.members.len()],
            _ => self.fitness(survey).await,
        };
        let ranked = roles::next_leaders(&for_role_management(survey), &fitness, ServerId(from.id));
        let mut problem = anyhow!("no other voter answers. Start or add one first");
        for (id, _) in ranked {
            let Some(other) = survey.member(id.0) else { continue };
            match self.lead(&other.server).await {
                Ok(()) => return Ok(()),
                Err(why) => problem = why,
            }
            if let Ok(leader) = self.limited_client().leader().await
                && leader.id != from.id
            {
                self.report_step(format!("{} is the leader now.", leader.address));
                return Ok(());
            }
            if self.is_late.get() {
                break;
            }
        }
        Err(problem.context(format!("{} still leads", from.address)))
    }

    /// Transfers the leadership to `server`, which must be a voter, and checks that it has become the leader.
    pub async fn lead(&self, server: &Server) -> Result<()> {
        if let Some(loading) = self.loading(server).await {
            bail!("{} cannot lead yet, because it is loading: {loading}. Try again later", server.address);
        }
        let transferred = self.record_timeout(self.client.transfer(Some(server.id)).await);
        let why = match (self.record_timeout(self.limited_client().leader().await), transferred) {
            (Ok(leader), _) if leader.id == server.id => {
                self.report_step(format!("{} is the leader now.", server.address));
                return Ok(());
            }
            (_, Err(error)) | (Err(error), _) => reason(&error),
            (Ok(leader), Ok(())) => format!("{} was elected instead", leader.address),
        };
        let command = self.command("transfer", &server.id.to_string());
        Err(anyhow!("{} has not become the leader: {why}. To try again: {command}", server.address))
    }
}

/// Returns the message for an error of the client without a final full stop, for use inside a sentence.
pub fn reason(error: &Error) -> String {
    match error.sql() {
        Some(refusal) if foreign_messages::is_change_in_progress(&refusal.message) => {
            "another membership change is in progress. Try again when it has ended".into()
        }
        _ => explain(error).trim_end_matches('.').to_owned(),
    }
}

/// Fails if `address` is a wildcard such as `0.0.0.0:9001`, to which other servers cannot connect.
pub fn refuse_wildcard(address: &str) -> Result<()> {
    if is_wildcard(address) {
        bail!(
            "{address} means all interfaces of a machine, and other nodes cannot connect to it. Name the \
             address at which they reach the node"
        );
    }
    Ok(())
}

/// Returns the member that `wanted` names by its id or its address.
pub fn member<'a>(survey: &'a ClusterSurvey, wanted: &str) -> Result<&'a SurveyedMember> {
    let id = find(&survey.servers(), wanted)?.id;
    survey.member(id).with_context(|| format!("no node {id}"))
}

/// Converts the members to the input of the library's rules for role management, which decide which servers
/// should be voters and stand-bys.
pub fn for_role_management(survey: &ClusterSurvey) -> Vec<roles::CheckedServer> {
    let member = |member: &SurveyedMember| roles::CheckedServer {
        id: ServerId(member.server.id),
        role: member.server.role.into(),
        online: member.view().map(|view| roles::RoleMetadata {
            failure_domain: view.metadata.failure_domain,
            weight: view.metadata.weight,
        }),
    };
    survey.members.iter().map(member).collect()
}
