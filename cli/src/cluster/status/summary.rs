//! Prints the servers of a snapshot and the findings about them, as text or as JSON. Scripts parse the JSON,
//! so its field names must not change.

use dqlite::Server;
use dqlite::tooling::digests::Comparison;
use serde::Serialize;

use super::backups::BackupOverview;
use super::checks::data::comparison;
use super::finding::{Finding, Severity, texts};
use super::snapshot::{ClusterSnapshot, NodeTables};
use crate::cluster::arguments::role_name;
use crate::cluster::blockers::BlockingTransaction;
use crate::cluster::json::{MemberJson, ServerJson, list_json, member_json};
use crate::cluster::loading::ServerLoading;
use crate::cluster::locks::RunLockStatus;
use crate::cluster::survey::{NoAnswer, SurveyedMember, voters};
use crate::output::printable;
use crate::output::table::aligned;

/// One server's explanation of why the cluster has no leader.
#[derive(Serialize)]
struct NoLeaderExplanation<'a> {
    address: &'a str,
    text: String,
}

/// Returns what each server says about a missing leader, such as whom it has asked for votes and what they
/// replied.
fn explanations(snapshot: &ClusterSnapshot) -> Vec<NoLeaderExplanation<'_>> {
    let mut explanations = Vec::new();
    for NodeTables { address, status, .. } in &snapshot.nodes {
        let columns = [&status.belief, &status.asked, &status.answers, &status.heard, &status.waits_for];
        let text = columns.into_iter().filter_map(Option::as_deref).collect::<Vec<_>>().join(" ");
        if snapshot.leader().is_none() && !text.is_empty() {
            explanations.push(NoLeaderExplanation { address, text });
        }
    }
    explanations
}

fn used_locks(snapshot: &ClusterSnapshot) -> Vec<&RunLockStatus> {
    snapshot.locks.values().flatten().filter(|lock| lock.is_used()).collect()
}

/// Prints the output for people.
pub fn print(snapshot: &ClusterSnapshot, findings: &[Finding]) {
    let members = &snapshot.survey.members;
    if let Some(split) = snapshot.survey.split() {
        println!("{} The table shows the first one.", printable(&split));
    }
    let (online, voters) = voters(members.iter());
    let leader = printable(snapshot.leader().unwrap_or("none"));
    let id = snapshot.cluster_id().map(|id| format!(" Cluster id: {}", printable(id))).unwrap_or_default();
    println!("Leader: {leader}. {online} of {voters} voters answer, {} are needed.{id}\n", voters / 2 + 1);
    let heading = ["NODE", "ID", "ROLE", "ANSWER", "ITS LEADER", "LAG", "DATA", "VERSION"].map(str::to_owned);
    let comparison = comparison(snapshot);
    let rows = members.iter().map(|member| row(snapshot, member, &comparison));
    print!("{}", aligned([heading.to_vec()].into_iter().chain(rows)));
    for lock in used_locks(snapshot) {
        println!("\n{}", printable(&lock.to_string()));
    }
    print_section("Backups", &BackupOverview::of(snapshot).lines());
    print_section("Problems", &texts(findings, Severity::Problem));
    for warning in texts(findings, Severity::Warning) {
        println!("\n{}", printable(warning));
    }
    let said = explanations(snapshot).into_iter().map(|one| format!("{}: {}", one.address, one.text));
    print_section("What the nodes say", &said.collect::<Vec<_>>());
}

/// Prints nothing if there are no `lines`.
fn print_section(title: &str, lines: &[impl AsRef<str>]) {
    if !lines.is_empty() {
        println!("\n{title}:");
    }
    for line in lines {
        println!("  {}", printable(line.as_ref()));
    }
}

fn row(snapshot: &ClusterSnapshot, member: &SurveyedMember, comparison: &Comparison) -> Vec<String> {
    let Server { id, address, role } = &member.server;
    let mut answer = "none".to_owned();
    let mut leader = "-";
    if member.foreign.is_some() {
        answer = "foreign".into();
    } else if let Ok((view, time)) = &member.answer {
        answer = format!("{:.1} ms", time.as_secs_f64() * 1000.0);
        leader = view.leader.as_ref().map_or("-", |leader| &leader.address);
    }
    let lag = snapshot.lag_of(member).map_or("-".into(), |lag| lag.to_string());
    let data = match comparison.is_same.get(address) {
        Some(true) => "same",
        Some(false) => "differs",
        None => "-",
    };
    let version = snapshot.status_of(member).map_or("-".into(), |status| match &status.build {
        Some(build) => format!("{}+{build}", status.version),
        None => status.version.clone(),
    });
    let [role, leader, data, version] = [role_name(*role), leader, data, &version].map(printable);
    vec![printable(address), id.to_string(), role, answer, leader, lag, data, version]
}

/// The output of `--json`.
#[derive(Serialize)]
pub struct StatusJson<'a> {
    result: &'static str,
    cluster_id: Option<&'a str>,
    leader: Option<&'a str>,
    servers: Vec<ServerStatusJson<'a>>,
    findings: Vec<FindingJson<'a>>,
    problems: Vec<&'a str>,
    warnings: Vec<&'a str>,
    blockers: &'a [BlockingTransaction],
    locks: Vec<&'a RunLockStatus>,
    #[serde(flatten)]
    backups: BackupOverview,
    explanations: Vec<NoLeaderExplanation<'a>>,
    two_clusters: bool,
    clusters: Vec<ClusterJson<'a>>,
}

#[derive(Serialize)]
struct ServerStatusJson<'a> {
    #[serde(flatten)]
    member: MemberJson<'a>,
    lag: Option<u64>,
    loading: Option<ServerLoading>,
    disk_full: bool,
    same_data: Option<bool>,
    version: Option<&'a String>,
    build: Option<&'a String>,
    cluster_id: Option<String>,
}

#[derive(Serialize)]
struct FindingJson<'a> {
    code: &'static str,
    severity: &'static str,
    server: Option<&'a str>,
    database: Option<&'a str>,
    text: &'a str,
}

#[derive(Serialize)]
struct ClusterJson<'a> {
    leader: Option<&'a str>,
    servers: Vec<ServerJson<'a>>,
}

/// Returns the output for scripts.
pub fn json<'a>(snapshot: &'a ClusterSnapshot, findings: &'a [Finding]) -> StatusJson<'a> {
    let survey = &snapshot.survey;
    let comparison = comparison(snapshot);
    let problems = texts(findings, Severity::Problem);
    let listed = findings.iter().map(|Finding { code, server, database, text }| FindingJson {
        code: code.name(),
        severity: code.severity().name(),
        server: server.as_deref(),
        database: database.as_deref(),
        text,
    });
    let clusters = survey.clusters.iter().map(|cluster| ClusterJson {
        leader: cluster.leader.as_deref(),
        servers: list_json(&cluster.servers),
    });
    StatusJson {
        result: if problems.is_empty() { "sound" } else { "problems" },
        cluster_id: snapshot.cluster_id(),
        leader: snapshot.leader(),
        servers: survey.members.iter().map(|member| server_json(snapshot, member, &comparison)).collect(),
        findings: listed.collect(),
        problems,
        warnings: texts(findings, Severity::Warning),
        blockers: &snapshot.blockers,
        locks: used_locks(snapshot),
        backups: BackupOverview::of(snapshot),
        explanations: explanations(snapshot),
        two_clusters: survey.clusters.len() > 1,
        clusters: clusters.collect(),
    }
}

fn server_json<'a>(
    snapshot: &'a ClusterSnapshot,
    member: &'a SurveyedMember,
    comparison: &Comparison,
) -> ServerStatusJson<'a> {
    let SurveyedMember { server, answer, foreign } = member;
    let status = snapshot.status_of(member);
    ServerStatusJson {
        member: match foreign {
            Some(_) => member_json(server, Err("it answers for another cluster".into())),
            None => member_json(server, answer.as_ref().map(|(view, _)| view).map_err(NoAnswer::to_string)),
        },
        lag: snapshot.lag_of(member),
        loading: snapshot.loading_of(member),
        disk_full: snapshot.has_full_disk(member),
        same_data: comparison.is_same.get(&server.address).copied(),
        version: status.map(|status| &status.version),
        build: status.and_then(|status| status.build.as_ref()),
        cluster_id: match foreign {
            Some(foreign) => foreign.cluster.map(|id| id.to_string()),
            None => status.and_then(|status| status.cluster_id.clone()),
        },
    }
}
