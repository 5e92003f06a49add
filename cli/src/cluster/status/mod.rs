//! Implements `dqlite status`, which shows the servers of a cluster and diagnoses what is wrong with it.
//!
//! Operators need this command most when the cluster has no leader, so it does not depend on one. It works in
//! three steps:
//!
//! 1. `snapshot` asks every server directly for its view of the cluster and for its status tables. `backups`
//!    combines what these tables say about backups.
//! 2. `checks` and `requirements` judge the snapshot, and return findings, which `finding` defines. A finding
//!    is either a *problem*, which makes the exit code 1, or a *warning*.
//! 3. `summary` prints the servers and the findings as text or as JSON, and `textfile` writes the findings
//!    for Prometheus.
//!
//! With `--table NAME`, the command skips all that, and `raw_tables` prints one table of each server.

mod backups;
mod checks;
mod finding;
mod raw_tables;
mod requirements;
mod snapshot;
mod summary;
mod textfile;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use dqlite::tooling::units::duration;
use dqlite::{Client, ServerView};

use crate::cluster::arguments::{ClusterArguments, runtime};
use crate::cluster::survey::NoCluster;
use crate::error::render;
use crate::output::{CommandOutcome, failed, print_json, printable};
use crate::subcommand::{ClusterUse, Properties, Subcommand};
pub use backups::rough_duration;
use finding::{Finding, FindingCode, Severity, texts};
use requirements::{CheckArguments, CheckedValues};
use snapshot::ClusterSnapshot;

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
    #[arg(long, value_name = "TABLE", value_parser = raw_tables::TABLES)]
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

impl Subcommand for StatusArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.cluster, ClusterUse::Inspects)
            .unused_if(
                self.table.is_some(),
                &["require-holder", "require-standby", "max-backup-age", "require-members", "leaving"],
                "--table checks nothing",
            )
            .unused_if(
                self.table.is_some() || self.checks.max_backup_age.is_none(),
                &["backup-of"],
                "it needs --max-backup-age",
            )
    }
}

/// The result of one examination of the cluster.
struct Diagnosis {
    snapshot: ClusterSnapshot,
    findings: Vec<Finding>,
    values: CheckedValues,
}

impl Diagnosis {
    fn is_sound(&self) -> bool {
        texts(&self.findings, Severity::Problem).is_empty()
    }
}

/// Prints the status of the cluster. The outcome is good only if no problem was found.
pub fn run(arguments: &StatusArguments) -> CommandOutcome {
    let StatusArguments { cluster, json, .. } = arguments;
    let fail = |problem| failed(*json, &printable(&render(&problem)));
    if let Some(table) = &arguments.table {
        let printed =
            runtime().and_then(|runtime| runtime.block_on(raw_tables::print(cluster, table, *json)));
        return printed.unwrap_or_else(fail);
    }
    let found =
        cluster.client().and_then(|client| runtime()?.block_on(diagnose_patiently(arguments, &client)));
    let written = arguments.prometheus.as_ref().map(|path| {
        let text = match &found {
            Ok(found) => textfile::render(&found.findings, &found.values),
            Err(problem) => {
                let finding = Finding::new(FindingCode::CheckIncomplete, render(problem));
                textfile::render(&[finding], &CheckedValues::default())
            }
        };
        textfile::write(path, &text)
    });
    let outcome = found.map_or_else(fail, |found| {
        if *json {
            print_json(&summary::json(&found.snapshot, &found.findings));
        } else {
            summary::print(&found.snapshot, &found.findings);
        }
        if found.is_sound() { CommandOutcome::Good } else { CommandOutcome::Bad }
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
            Ok(found) if found.is_sound() => None,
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

/// Examines the cluster once.
async fn diagnose(arguments: &StatusArguments, client: &Client) -> Result<Diagnosis> {
    let StatusArguments { cluster, checks: required, .. } = arguments;
    let mut snapshot = ClusterSnapshot::fetch(cluster, client, required.locked_databases()).await?;
    snapshot.empty_databases =
        required.fetch_empty_databases(&cluster.with_short_timeout(client), &snapshot).await;
    let mut findings = checks::findings(&snapshot);
    let values = required.check(&snapshot, &mut findings);
    // Rolling restarts wait for a sound cluster before each node, and they are the remedy for this problem.
    if arguments.wait.is_some() {
        for finding in findings.iter_mut().filter(|finding| finding.code == FindingCode::MemoryShort) {
            finding.code = FindingCode::MemoryShortExcused;
        }
    }
    Ok(Diagnosis { snapshot, findings, values })
}

/// Advice for a node that still runs although its server was removed from the cluster.
pub const REMOVED: &str = "Stop this node. To let it join again, rename its directory, and start it with a \
                           new one and the other nodes in --cluster or --join.";

/// Returns a sentence that lists the servers which a node knows, to show which cluster the node belongs to.
pub fn belongs_to(view: &ServerView) -> String {
    match view.servers.iter().map(|server| &*server.address).collect::<Vec<_>>()[..] {
        [] => "It belongs to no cluster yet.".into(),
        ref others => format!("It knows these nodes: {}.", others.join(", ")),
    }
}
