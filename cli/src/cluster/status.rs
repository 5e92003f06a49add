//! Implements `dqlite status`, which shows the servers of a cluster and diagnoses what is wrong with it.
//!
//! Operators need this command most when the cluster has no leader, so it does not depend on one. It works in
//! three steps:
//!
//! 1. Ask every server directly for its leader and its list of servers. This shows which servers are down,
//!    and which disagree with the rest.
//! 2. Fetch the SQL tables in which the responding servers describe their own state. Check these tables for
//!    replication lag, databases that differ between servers, damaged files, and trouble with memory or
//!    access rights.
//! 3. Print one row for each server and then the findings, as text or as JSON. Most findings also say what to
//!    do.
//!
//! A finding is either a *problem* or a *warning*. A problem, such as a server that is down, makes the exit
//! code 1, so scripts can use the command as a health check. A warning does not change the exit code.
//!
//! With `--table NAME`, the command skips the diagnosis. It fetches the SQL table `NAME` from each server,
//! and prints the rows.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use dqlite::tooling::units::duration;
use dqlite::{Client, Role, Server, ServerView};
use serde::Serialize;

use crate::cluster::arguments::{ClusterArguments, role_name, runtime};
use crate::cluster::backups::BackupOverview;
use crate::cluster::blockers::{BlockingTransaction, blockers_of};
use crate::cluster::checks::{CheckArguments, CheckResults};
use crate::cluster::cluster_ids::ClusterIds;
use crate::cluster::digests::{self, Comparison};
use crate::cluster::failure_domains;
use crate::cluster::json::{MemberJson, ServerJson, list_json, member_json};
use crate::cluster::loading::ServerLoading;
use crate::cluster::locks::{RunLockStatus, locks_of};
use crate::cluster::memory;
use crate::cluster::readiness::{lost_majority, unready_voters};
use crate::cluster::rights;
use crate::cluster::status_tables::{self, FetchedTable, NoLeaderExplanation};
use crate::cluster::survey::{ClusterSurvey, Foreign, NoCluster, SurveyedMember};
use crate::cluster::textfile;
use crate::error::render;
use crate::output::table::aligned;
use crate::output::{CommandOutcome, failed, print_json, printable};

/// Time for which nodes that have only just been started may take to answer.
const START_GRACE: Duration = Duration::from_secs(1);
/// Time for which a problem must last if applications or backups are checked. A change of leader takes less.
const ELECTION_GRACE: Duration = Duration::from_secs(5);
/// Pause before the cluster is examined again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Shows the state of every node, and lists the cluster's problems
///
/// The command queries each node directly, so it also works while the cluster has no leader. If the nodes
/// belong to two different clusters, the first line of the output says so. The output also shows the
/// application locks and the age of the backups. They affect the exit status only if you give options such as
/// --require-holder and --max-backup-age.
///
/// The command exits with status 1 if replication has a problem: there is no leader, a node is unreachable, a
/// node's disk is full, a voter is missing data or cannot vote, committed transactions were lost, or the
/// nodes disagree about the state of the cluster.
///
/// Problems outside replication also cause exit status 1: a transaction is blocking other writers, clients
/// use more memory than a node allows, or a node cannot reload a TLS file that has changed. The same goes for
/// problems with the clients' access rights: the file that lists the rights is missing, the rights differ
/// between nodes, or a client whose rights the file revokes still has access.
///
/// Example: dqlite status -s 10.0.0.1:9001
///
/// Example: dqlite status --require-holder shop --require-standby shop --max-backup-age 5m
#[derive(clap::Args)]
pub struct StatusArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Instead of the summary, print one of the monitoring tables that every node keeps about itself. The
    /// manual describes the tables and their columns in docs/reference/status.md
    #[arg(long, value_name = "TABLE", value_parser = status_tables::TABLES)]
    table: Option<String>,
    #[command(flatten)]
    checks: CheckArguments,
    /// While there is a problem, examine the cluster again for up to this time, for example after the restart
    /// of a node. A number without a unit means seconds
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with = "table")]
    wait: Option<Duration>,
    /// Also write the result to this file in Prometheus's text format, for the textfile collector of
    /// node_exporter. The exit status is 2 if the file cannot be written
    #[arg(long, value_name = "FILE", conflicts_with = "table")]
    prometheus: Option<PathBuf>,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// Information from the servers' status tables. Servers that run C dqlite have no such tables, and contribute
/// nothing.
#[derive(Default)]
struct StatusDetails {
    /// Release of each server, by its address.
    versions: HashMap<String, String>,
    /// Build id of each server, by its address.
    builds: HashMap<String, String>,
    ids: ClusterIds,
    /// Number of log entries that each server lacks, by its id.
    lags: HashMap<u64, u64>,
    /// Progress of each server that is loading its data, by its address.
    loading: HashMap<String, ServerLoading>,
    /// Addresses of the servers whose disks are full.
    full_disks: HashSet<String>,
    /// The id with which each server's node runs, by its address.
    node_ids: HashMap<String, String>,
    /// The servers' explanations of why there is no leader. Empty if there is a leader.
    explanations: Vec<NoLeaderExplanation>,
    /// Whether the servers have the same data.
    comparison: Comparison,
    /// Transactions that block other writers.
    blockers: Vec<BlockingTransaction>,
    /// Locks of `dqlite run --lock` that have a holder or a waiter.
    locks: Vec<RunLockStatus>,
    backups: BackupOverview,
    checks: CheckResults,
    /// Findings that do not change the exit code.
    warnings: Vec<String>,
}

impl StatusDetails {
    /// Records which servers are loading. `statuses` are the `dqlite_status` tables, and `servers` has the
    /// leader's `dqlite_servers` table. The cluster does not rely on a spare, so a spare gets only a warning.
    fn note_loading(&mut self, survey: &ClusterSurvey, statuses: &[FetchedTable], servers: &[FetchedTable]) {
        self.node_ids = status_tables::texts_of(statuses, "id_text");
        for member in survey.members.iter().filter(|member| member.view().is_some()) {
            let address = &member.server.address;
            let Some(loading) = ServerLoading::find(address, statuses, servers) else { continue };
            if member.server.role == Role::Spare && !self.full_disks.contains(address) {
                self.warnings.push(format!("{address} is loading: {loading}."));
            }
            self.loading.insert(address.clone(), loading);
        }
    }
}

/// The result of one examination of the cluster.
struct Diagnosis {
    survey: ClusterSurvey,
    problems: Vec<String>,
    details: StatusDetails,
}

/// Prints the status of the cluster. The outcome is good only if no problem was found.
pub fn run(arguments: &StatusArguments) -> CommandOutcome {
    let fail = |problem| failed(arguments.json, &printable(&render(&problem)));
    let client = arguments.cluster.client();
    if let Some(table) = &arguments.table {
        let printed = client.and_then(|client| runtime()?.block_on(report_table(arguments, &client, table)));
        return printed.unwrap_or_else(fail);
    }
    let found = client.and_then(|client| runtime()?.block_on(diagnose_patiently(arguments, &client)));
    let written = arguments.prometheus.as_ref().map(|path| {
        let text = match &found {
            Ok(found) => textfile::render(&found.details.checks, found.problems.len()),
            Err(_) => textfile::render(&CheckResults { is_incomplete: true, ..CheckResults::default() }, 1),
        };
        textfile::write(path, &text)
    });
    let outcome = found.map_or_else(fail, |Diagnosis { survey, problems, details }| {
        if arguments.json {
            print_json(&as_json(&survey, &problems, &details));
        } else {
            print(&survey, &problems, &details);
        }
        if problems.is_empty() { CommandOutcome::Good } else { CommandOutcome::Bad }
    });
    if let Some(Err(problem)) = written {
        failed(false, &printable(&render(&problem)));
        return CommandOutcome::Unusable;
    }
    outcome
}

/// Examines the cluster until it has no problem, or until a problem has lasted long enough to report it.
async fn diagnose_patiently(arguments: &StatusArguments, client: &Client) -> Result<Diagnosis> {
    let begun = Instant::now();
    loop {
        let found = diagnose(arguments, client).await;
        let grace = match &found {
            Ok(found) if found.problems.is_empty() => None,
            Ok(_) if arguments.checks.watches_clients() => Some(ELECTION_GRACE),
            Err(error) if error.is::<NoCluster>() => Some(START_GRACE),
            _ => Some(Duration::ZERO),
        };
        let limit = grace.map(|grace| arguments.wait.unwrap_or(grace.min(arguments.cluster.timeout())));
        if limit.is_none_or(|limit| begun.elapsed() >= limit) {
            return found;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Returns the addresses of the members that satisfy `is_asked`. Without a leader, adds the responding
/// addresses that the configuration does not list. A server whose address has changed may know why there is
/// no leader.
fn addresses_to_ask(survey: &ClusterSurvey, is_asked: fn(&&SurveyedMember) -> bool) -> Vec<String> {
    let unlisted = if survey.leader.is_none() { &survey.unlisted[..] } else { &[] };
    let members = survey.members.iter().filter(is_asked).map(|member| &member.server.address);
    members.chain(unlisted).cloned().collect()
}

/// Implements `--table`.
async fn report_table(arguments: &StatusArguments, client: &Client, table: &str) -> Result<CommandOutcome> {
    let survey = arguments.cluster.survey(client).await?;
    let answering = addresses_to_ask(&survey, |member| member.answer.is_ok());
    let tables =
        status_tables::collect(&arguments.cluster.with_short_timeout(client), answering, table).await;
    Ok(print_tables(&survey, tables, arguments.json))
}

/// Examines the cluster once.
async fn diagnose(arguments: &StatusArguments, client: &Client) -> Result<Diagnosis> {
    let survey = arguments.cluster.survey(client).await?;
    let client = &arguments.cluster.with_short_timeout(client);
    let unready = unready_voters(client, &survey).await;
    let online = addresses_to_ask(&survey, |member| member.view().is_some());
    let tables = status_tables::collect(client, online, "status").await;
    let mut details =
        StatusDetails { versions: status_tables::texts_of(&tables, "version"), ..StatusDetails::default() };
    details.builds = status_tables::texts_of(&tables, "build");
    details.ids = ClusterIds::of(&tables);
    let full = tables.iter().filter(|table| status_tables::has_full_disk(table));
    details.full_disks = full.map(|table| table.address.clone()).collect();
    details.warnings.extend(status_tables::different_extensions(&tables));
    details.warnings.extend(failure_domains::warning(client, &survey).await);
    let certificate = arguments.cluster.tls.files().map(|(certificate, _)| certificate);
    details.warnings.extend(rights::warnings(&tables, certificate));
    let memory = memory::findings(client, &tables).await;
    details.warnings.extend(memory.warnings);
    let leader = Vec::from_iter(survey.leader.iter().map(|leader| leader.address.clone()));
    let servers = status_tables::collect(client, leader, "servers").await;
    details.note_loading(&survey, &tables, &servers);
    match &survey.leader {
        Some(leader) => {
            details.warnings.extend(memory::full_databases(client, &leader.address).await);
            details.lags = status_tables::numbers_by_id(&servers, "lag");
            // C dqlite and release 0.1.0 have no table of blocking transactions.
            details.blockers = blockers_of(client, &leader.address).await.unwrap_or_default();
            let (locks, unreadable) = locks_of(client, &leader.address).await;
            details.locks = locks;
            details.warnings.extend(unreadable);
            for member in survey.members.iter().filter(|member| member.foreign.is_some()) {
                details.lags.remove(&member.server.id);
            }
        }
        None => details.explanations = status_tables::explanations(&tables),
    }
    // Compare only the servers that have sent a status table. Servers that run C dqlite have no digests
    // either.
    let comparable = tables.iter().filter(|table| table.rows.is_ok()).map(|table| table.address.clone());
    details.comparison = digests::compare(client, comparable.clone().collect()).await;
    let leader = survey.leader.as_ref().map(|leader| &*leader.address);
    details.backups = BackupOverview::fetch(client, comparable.collect(), leader).await;
    details.checks = arguments.checks.check(client, &survey, &details.backups).await;
    let mut problems =
        problems(&survey, &details, lost_majority(&survey, &tables), &arguments.checks.leaving);
    let list: Vec<Server> = survey.members.iter().map(|member| member.server.clone()).collect();
    let troubled = survey
        .members
        .iter()
        .filter(|member| problem(member, survey.leader.as_ref(), &list, &details).is_some());
    let troubled: Vec<&String> = troubled.map(|member| &member.server.address).collect();
    for voter in unready {
        // Report only one problem for each server.
        if !troubled.contains(&&voter.address) {
            problems.push(format!("{}.", voter.text));
        }
    }
    problems.extend(status_tables::lost_commits(&tables));
    let (unreplaced, replaced) = status_tables::damaged_files(&tables);
    problems.extend(unreplaced);
    details.warnings.extend(replaced);
    problems.extend(status_tables::unusable_files(&tables));
    problems.extend(memory.problems);
    problems.extend(rights::problems(&tables));
    problems.append(&mut details.comparison.problems);
    problems.extend(details.blockers.iter().map(|blocker| blocker.problem(&arguments.cluster)));
    problems.append(&mut details.checks.problems);
    Ok(Diagnosis { survey, problems, details })
}

/// Prints the output of `--table`. `tables` has the tables of the responding servers. The other servers were
/// not asked again, because they have already timed out in the survey, so the reason from the survey is shown
/// for them.
fn print_tables(survey: &ClusterSurvey, mut tables: Vec<FetchedTable>, is_json: bool) -> CommandOutcome {
    for (position, SurveyedMember { server, answer, .. }) in survey.members.iter().enumerate() {
        if let Err(reason) = answer {
            tables.insert(
                position,
                FetchedTable { address: server.address.clone(), rows: Err(reason.clone()) },
            );
        }
    }
    match survey.split() {
        Some(split) if is_json => eprintln!("{}", printable(&split)),
        Some(split) => println!("{}\n", printable(&split)),
        None => return status_tables::print(&tables, is_json),
    }
    status_tables::print(&tables, is_json);
    CommandOutcome::Bad
}

fn print(survey: &ClusterSurvey, problems: &[String], details: &StatusDetails) {
    if let Some(split) = survey.split() {
        println!("{} The table shows the first one.", printable(&split));
    }
    let (online, voters) = voters(survey.members.iter());
    let leader = printable(survey.leader.as_ref().map_or("none", |leader| &leader.address));
    let id = details.ids.common(survey.leader.as_ref().map(|leader| &*leader.address));
    let id = id.map(|id| format!(" Cluster id: {}", printable(id))).unwrap_or_default();
    println!("Leader: {leader}. {online} of {voters} voters answer, {} are needed.{id}\n", voters / 2 + 1);
    let heading =
        ["SERVER", "ID", "ROLE", "ANSWER", "ITS LEADER", "LAG", "DATA", "VERSION"].map(str::to_owned);
    let rows = survey.members.iter().map(|member| row(member, details));
    print!("{}", aligned([heading.to_vec()].into_iter().chain(rows)));
    for lock in &details.locks {
        println!("\n{}", printable(&lock.to_string()));
    }
    let backups = details.backups.lines();
    if !backups.is_empty() {
        println!("\nBackups:");
        for line in backups {
            println!("  {}", printable(&line));
        }
    }
    if !problems.is_empty() {
        println!("\nProblems:");
        for problem in problems {
            println!("  {}", printable(problem));
        }
    }
    for warning in &details.warnings {
        println!("\n{}", printable(warning));
    }
    if !details.explanations.is_empty() {
        println!("\nWhat the servers say:");
        for NoLeaderExplanation { address, text } in &details.explanations {
            println!("  {}: {}", printable(address), printable(text));
        }
    }
}

fn row(member: &SurveyedMember, details: &StatusDetails) -> Vec<String> {
    let Server { id, address, role } = &member.server;
    let mut answer = "none".to_owned();
    let mut leader = "-";
    if member.foreign.is_some() {
        answer = "foreign".into();
    } else if let Ok((view, time)) = &member.answer {
        answer = format!("{:.1} ms", time.as_secs_f64() * 1000.0);
        leader = view.leader.as_ref().map_or("-", |leader| &leader.address);
    }
    let lag = details.lags.get(id).map_or("-".into(), u64::to_string);
    let data = match details.comparison.is_same.get(address) {
        Some(true) => "same",
        Some(false) => "differs",
        None => "-",
    };
    let version = details.versions.get(address).map_or("-", String::as_str);
    let version = details.builds.get(address).map_or(version.into(), |build| format!("{version}+{build}"));
    let [role, leader, data, version] = [role_name(*role), leader, data, &version].map(printable);
    vec![printable(address), id.to_string(), role, answer, leader, lag, data, version]
}

/// Counts the voters among `members`. Returns the number that respond for this cluster, and the total number.
pub fn voters<'a>(members: impl Iterator<Item = &'a SurveyedMember>) -> (usize, usize) {
    let voters: Vec<_> = members.filter(|member| member.is_voter()).collect();
    (voters.iter().filter(|voter| voter.view().is_some()).count(), voters.len())
}

/// Returns the problems that follow from the survey: several clusters, a missing leader, servers that are
/// down, loading or disagree, and addresses that are not in the cluster. `lost_majority` is the message of
/// [`lost_majority()`]. It replaces the message about a missing leader, because it names the cause. The
/// servers at the addresses in `leaving` may be down.
fn problems(
    survey: &ClusterSurvey,
    details: &StatusDetails,
    lost_majority: Option<String>,
    leaving: &[String],
) -> Vec<String> {
    let mut problems =
        Vec::from_iter(survey.split().map(|split| format!("{split} {}", split_advice(survey))));
    let (online, voters) = voters(survey.members.iter());
    let needed = voters / 2 + 1;
    if let Some(problem) = lost_majority {
        problems.push(problem);
    } else if survey.leader.is_none() && online < needed {
        problems.push(format!(
            "There is no leader: {online} of {voters} voters answer, and {needed} are needed. Start the \
             others. If they are lost for good: {} recover --help",
            crate::output::program_name()
        ));
    } else if survey.leader.is_none() && online - full_voters(survey, details) < needed {
        problems.push("There is no leader, and too few voters have disk space to form a quorum.".into());
    } else if survey.leader.is_none() {
        problems.push(
            "There is no leader, although enough voters answer. An election takes some seconds: ask again. \
             If this does not end, the servers cannot reach one another."
                .into(),
        );
    }
    let list: Vec<Server> = survey.members.iter().map(|member| member.server.clone()).collect();
    for member in &survey.members {
        if member.answer.is_ok() || !leaving.contains(&member.server.address) {
            problems.extend(problem(member, survey.leader.as_ref(), &list, details));
        }
    }
    problems.extend(survey.foreign_nodes.iter().map(foreign_problem));
    for (address, view) in &survey.non_members {
        let is_member =
            |server: &Server| list.iter().any(|own| own.id == server.id && own.address == server.address);
        let own = view.servers.iter().find(|server| server.address == *address);
        let moved = own.and_then(|own| list.iter().find(|listed| listed.id == own.id));
        let is_related = view.servers.iter().any(is_member);
        problems.push(
            if let Some(Server { id, address: old, .. }) = moved
                && is_related
            {
                format!(
                    "{address} runs as server {id}, but the cluster has recorded that server at {old}. \
                     Either the node is changing its address, or its data directory is a copy. The node's \
                     log messages say which. See also: {} move --help",
                    crate::output::program_name()
                )
            } else if is_related {
                format!("{address} was removed from this cluster. {REMOVED}")
            } else {
                format!("{address} is not in this cluster. {}", belongs_to(view))
            },
        );
    }
    problems
}

/// Counts the responding voters whose disks are full.
fn full_voters(survey: &ClusterSurvey, details: &StatusDetails) -> usize {
    voters(survey.members.iter().filter(|member| details.full_disks.contains(&member.server.address))).0
}

/// Returns the problem and the advice for a server whose disk is full.
fn full_disk_problem(server: &Server, leader: Option<&Server>) -> String {
    let consequence = match server.role {
        _ if leader.is_some_and(|leader| leader.id == server.id) => "It is the leader, so writes fail",
        Role::Voter => "Writes fail unless a quorum of the voters has space",
        Role::Standby | Role::Spare => "It cannot replace a voter that fails",
    };
    format!(
        "{} has a full disk. {consequence}. Enlarge the disk of its data directory or delete other files \
         there, but never delete log segments or snapshots. The node then continues without a restart.",
        server.address
    )
}

/// Returns the consequences and the advice for a survey that has found several clusters.
fn split_advice(survey: &ClusterSurvey) -> String {
    if survey.clusters[1..].iter().all(|cluster| cluster.is_left_out) {
        return "Clients use the first cluster if they can reach it. That cluster lacks any writes made on \
                the servers that its recovery left out. Add those servers to the first cluster with `dqlite \
                add`. They then rejoin it and set aside their own writes. \"Lost commits\" in recovery.md \
                shows how to read those writes."
            .into();
    }
    let followed = if survey.is_tie() { "neither" } else { "the first one" };
    format!(
        "What is written to one cluster is not in the other. Clients that name these servers follow \
         {followed}. If you want both clusters, give each client the addresses of only one. Otherwise save \
         the databases of the unwanted cluster with `{} backup`, stop its nodes, rename their data \
         directories, and let the nodes join with empty directories.",
        crate::output::program_name()
    )
}

/// Returns what is wrong with one member, judging by its response to the survey. `list` is the cluster's list
/// of servers.
fn problem(
    member: &SurveyedMember,
    leader: Option<&Server>,
    list: &[Server],
    details: &StatusDetails,
) -> Option<String> {
    let Server { id, address, role } = &member.server;
    let view = match &member.answer {
        Ok((view, _)) => view,
        Err(reason) => return Some(format!("{address} does not answer: {reason}")),
    };
    if let Some(foreign) = &member.foreign {
        return Some(foreign_problem(foreign));
    }
    // A server with a full disk falls behind, and so may also seem to be loading or to disagree.
    if details.full_disks.contains(address) {
        return Some(full_disk_problem(&member.server, leader));
    }
    // The leader sends nothing to spares, so a spare's view of the cluster may be outdated without harm.
    if *role == Role::Spare {
        return None;
    }
    if let Some(loading) = details.loading.get(address) {
        return Some(format!("{address} is not ready, because it is loading: {loading}."));
    }
    if view.servers.is_empty() && details.node_ids.get(address) == Some(&id.to_string()) {
        return Some(format!(
            "{address} is not ready, because it is loading: it waits for the data of the cluster."
        ));
    }
    if view.servers.is_empty() {
        return Some(format!(
            "{address} knows no servers. It waits for the data of the cluster, or its node was created with \
             another id than {id}."
        ));
    }
    let disagreement = match (&view.leader, leader) {
        _ if view.servers != list => {
            format!("has another list of servers: {}", differences(&view.servers, list))
        }
        (_, None) => return None,
        (Some(named), Some(leader)) if named.id == leader.id => return None,
        (None, Some(_)) if *role != Role::Voter => return None,
        (Some(named), Some(_)) => format!("believes that {} leads", named.address),
        (None, Some(leader)) => format!("does not know that {} leads", leader.address),
    };
    // A server that is behind has not yet received the newest configuration, so name that cause first.
    match details.lags.get(id) {
        Some(lag @ 1..) => Some(format!("{address} lacks {lag} entries, and {disagreement}.")),
        _ => Some(format!("{address} {disagreement}.")),
    }
}

/// Returns the problem and the advice for a server that responds as a member of another cluster.
fn foreign_problem(Foreign { address, cluster, is_left_out }: &Foreign) -> String {
    let id = cluster.map(|id| format!(", {id}")).unwrap_or_default();
    if *is_left_out {
        return format!(
            "{address} was left out when this cluster was recovered, and still runs the cluster from before \
             the recovery{id}. It rejoins once you add it with `dqlite add`; see \"Members that were left \
             out\" in recovery.md. If it does not, stop it, rename its directory, and let it join with a new \
             one."
        );
    }
    format!(
        "{address} has the directory of another cluster{id}, and does not count for this one. Start the node \
         with the correct data directory, or rename the wrong directory and let the node join with an empty \
         one. If the address now belongs to the other cluster, leave that node alone, and start this \
         cluster's server at another address."
    )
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

/// Advice for a node that still runs although its server was removed from the cluster.
pub const REMOVED: &str = "Stop its node. To let it join again, rename its directory, and start it with a \
                           new one and the other servers in --cluster or --join. Without either option, the \
                           node may bootstrap a second cluster.";

/// Returns a sentence that lists the servers which a node knows, to show which cluster the node belongs to.
pub fn belongs_to(view: &ServerView) -> String {
    match view.servers.iter().map(|server| &*server.address).collect::<Vec<_>>()[..] {
        [] => "It belongs to no cluster yet.".into(),
        ref others => format!("It knows these servers: {}.", others.join(", ")),
    }
}

/// The output of `--json`.
#[derive(Serialize)]
struct StatusJson<'a> {
    result: &'static str,
    cluster_id: Option<&'a str>,
    leader: Option<&'a str>,
    servers: Vec<ServerStatusJson<'a>>,
    problems: &'a [String],
    warnings: &'a [String],
    blockers: &'a [BlockingTransaction],
    locks: &'a [RunLockStatus],
    #[serde(flatten)]
    backups: &'a BackupOverview,
    explanations: &'a [NoLeaderExplanation],
    two_clusters: bool,
    clusters: Vec<ClusterJson<'a>>,
}

#[derive(Serialize)]
struct ServerStatusJson<'a> {
    #[serde(flatten)]
    member: MemberJson<'a>,
    lag: Option<u64>,
    loading: Option<&'a ServerLoading>,
    disk_full: bool,
    same_data: Option<bool>,
    version: Option<&'a String>,
    build: Option<&'a String>,
    cluster_id: Option<String>,
}

#[derive(Serialize)]
struct ClusterJson<'a> {
    leader: Option<&'a str>,
    servers: Vec<ServerJson<'a>>,
}

fn as_json<'a>(
    survey: &'a ClusterSurvey,
    problems: &'a [String],
    details: &'a StatusDetails,
) -> StatusJson<'a> {
    let servers = survey.members.iter().map(|SurveyedMember { server, answer, foreign }| ServerStatusJson {
        member: match foreign {
            Some(_) => member_json(server, Err("it answers for another cluster")),
            None => member_json(server, answer.as_ref().map(|(view, _)| view).map_err(|reason| &*reason.0)),
        },
        lag: details.lags.get(&server.id).copied(),
        loading: details.loading.get(&server.address),
        disk_full: details.full_disks.contains(&server.address),
        same_data: details.comparison.is_same.get(&server.address).copied(),
        version: details.versions.get(&server.address),
        build: details.builds.get(&server.address),
        cluster_id: match foreign {
            Some(foreign) => foreign.cluster.map(|id| id.to_string()),
            None => details.ids.at(&server.address).map(String::from),
        },
    });
    let clusters = survey.clusters.iter().map(|cluster| ClusterJson {
        leader: cluster.leader.as_deref(),
        servers: list_json(&cluster.servers),
    });
    StatusJson {
        result: if problems.is_empty() { "sound" } else { "problems" },
        cluster_id: details.ids.common(survey.leader.as_ref().map(|leader| &*leader.address)),
        leader: survey.leader.as_ref().map(|leader| &*leader.address),
        servers: servers.collect(),
        problems,
        warnings: &details.warnings,
        blockers: &details.blockers,
        locks: &details.locks,
        backups: &details.backups,
        explanations: &details.explanations,
        two_clusters: survey.clusters.len() > 1,
        clusters: clusters.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::survey::NoAnswer;
    use dqlite::Metadata;
    use std::time::Duration;

    fn server(id: u64, role: Role) -> Server {
        Server { id, address: format!("s{id}"), role }
    }

    /// Returns a member that believes in this leader and these servers.
    fn member(id: u64, role: Role, leader: Option<u64>, servers: &[Server]) -> SurveyedMember {
        let leader = leader.map(|id| server(id, Role::Voter));
        let metadata = Metadata { failure_domain: 0, weight: 0 };
        let view = ServerView { leader, servers: servers.to_vec(), metadata };
        SurveyedMember { server: server(id, role), answer: Ok((view, Duration::ZERO)), foreign: None }
    }

    fn survey(leader: Option<Server>, members: Vec<SurveyedMember>) -> ClusterSurvey {
        ClusterSurvey {
            leader,
            members,
            non_members: Vec::new(),
            unlisted: Vec::new(),
            foreign_nodes: Vec::new(),
            clusters: Vec::new(),
        }
    }

    #[test]
    fn every_disagreement_is_a_problem_except_for_what_a_spare_cannot_know() {
        let list: Vec<Server> =
            [(1, Role::Voter), (2, Role::Voter), (3, Role::Voter), (4, Role::Standby), (5, Role::Spare)]
                .map(|(id, role)| server(id, role))
                .into();
        let mut other = list.clone();
        other.remove(0);
        other[0].role = Role::Spare;
        let healthy = |id: u64, role, leader| member(id, role, leader, &list);
        let members = vec![
            healthy(1, Role::Voter, Some(1)),
            healthy(2, Role::Voter, Some(1)),
            healthy(3, Role::Voter, Some(1)),
            healthy(4, Role::Standby, None),
            member(5, Role::Spare, None, &[]),
        ];
        let mut survey = survey(Some(list[0].clone()), members);
        assert_eq!(problems(&survey, &StatusDetails::default(), None, &[]), Vec::<String>::new());
        survey.members[1] = healthy(2, Role::Voter, Some(2));
        survey.members[2] = member(3, Role::Voter, Some(1), &other);
        survey.members[3] = member(4, Role::Standby, None, &[]);
        survey.members[4].answer = Err(NoAnswer("refused".into()));
        let found = problems(&survey, &StatusDetails::default(), None, &[]);
        for (problem, expected) in found.iter().zip([
            "s2 believes that s2 leads.",
            "s3 has another list of servers: without s1, s2 is a spare there.",
            "s4 knows no servers.",
            "s5 does not answer: refused",
        ]) {
            assert!(problem.starts_with(expected), "{found:?}");
        }
        assert_eq!(found.len(), 4, "{found:?}");
    }

    #[test]
    fn a_cluster_without_a_leader_has_a_reason() {
        let list = [server(1, Role::Voter), server(2, Role::Voter)];
        let members = vec![member(1, Role::Voter, None, &list), member(2, Role::Voter, None, &list)];
        let mut survey = survey(None, members);
        assert!(
            problems(&survey, &StatusDetails::default(), None, &[])[0]
                .contains("although enough voters answer")
        );
        survey.members[1].answer = Err(NoAnswer("refused".into()));
        assert!(
            problems(&survey, &StatusDetails::default(), None, &[])[0]
                .contains("1 of 2 voters answer, and 2 are needed")
        );
    }

    #[test]
    fn a_majority_without_directories_is_named_with_the_server_that_has_the_data() {
        let list = [1, 2, 3].map(|id| server(id, Role::Voter));
        let mut survey = survey(None, [1, 2, 3].map(|id| member(id, Role::Voter, None, &list)).into());
        let empty = "this server has no cluster yet and waits for the other servers";
        survey.members[0].answer = Err(NoAnswer(empty.into()));
        survey.members[1].answer = Err(NoAnswer("refused".into()));
        assert_eq!(lost_majority(&survey, &[]), None);
        survey.members[1].answer = Err(NoAnswer(empty.into()));
        let found = problems(&survey, &StatusDetails::default(), lost_majority(&survey, &[]), &[]);
        assert!(found[0].contains("damaged (s1, s2)") && !found[0].contains("empty"), "{found:?}");
        assert!(!found.concat().contains("There is no leader"), "{found:?}");
    }
}
