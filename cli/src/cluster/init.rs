//! Implements `dqlite init`, which creates a cluster from nodes that wait with empty data directories.
//!
//! An empty node cannot tell a new cluster from one whose volumes are missing, so an operator must say that
//! the cluster is new. The library polls the nodes and permits the bootstrap. This file has the command's
//! options and its messages.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use dqlite::tooling::starting::{InitError, InitOutcome, create_cluster};
use serde::Serialize;

use crate::cluster::arguments::{ClusterArguments, runtime};
use crate::cluster::survey::certificate_advice;
use crate::error::render;
use crate::output::{CommandOutcome, failed, print_json, printable};
use crate::subcommand::{ClusterUse, Properties, Subcommand};

/// Time before the first line that says what the command waits for, and minimum time between such lines.
const REPORT_PERIOD: Duration = Duration::from_secs(2);

/// Creates a new cluster from running nodes whose data directories are empty
///
/// Start the nodes with `dqlite serve` first, and then run this command once. It creates the cluster only
/// when every node in -s and in the nodes' own --cluster lists has answered and is empty. If the nodes use
/// TLS, the command needs the cluster's certificate. If the cluster exists already, the command changes
/// nothing and exits with status 0, so you can repeat it after an interruption.
///
/// Do not run this command at every start of the nodes. If their volumes were ever missing, it would replace
/// your cluster with an empty one.
///
/// Example: dqlite init -s 10.0.0.1:9001,10.0.0.2:9001,10.0.0.3:9001 -c cluster.crt -k cluster.key
#[derive(clap::Args)]
#[command(mut_arg("timeout", |timeout| timeout.help(
    "Maximum time to wait for the nodes, for example 5m. A number without a unit means seconds"
)))]
pub struct InitArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

impl Subcommand for InitArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.cluster, ClusterUse::General)
    }
}

/// The JSON output. `result` is `created` or `exists`.
#[derive(Serialize)]
struct InitJson<'a> {
    result: &'a str,
    addresses: &'a [&'a str],
}

/// Creates the cluster unless it exists, and says which of the two was the case.
pub fn run(arguments: &InitArguments) -> CommandOutcome {
    let InitOutcome { is_created, servers } = match create(&arguments.cluster) {
        Ok(outcome) => outcome,
        Err(problem) => return failed(arguments.json, &printable(&render(&problem))),
    };
    let addresses: Vec<&str> = servers.iter().map(|server| server.address.as_str()).collect();
    if arguments.json {
        let result = if is_created { "created" } else { "exists" };
        print_json(&InitJson { result, addresses: &addresses });
    } else if is_created {
        println!("Created the cluster of {}.", printable(&addresses.join(", ")));
    } else {
        println!("The cluster exists already. Nothing was changed.");
    }
    CommandOutcome::Good
}

fn create(cluster: &ClusterArguments) -> Result<InitOutcome> {
    let addresses = cluster.addresses()?;
    let mut told = String::new();
    let mut told_at = Instant::now();
    let report = |reason: &str| {
        if reason != told && told_at.elapsed() >= REPORT_PERIOD {
            eprintln!("Waiting: {}", printable(reason));
            reason.clone_into(&mut told);
            told_at = Instant::now();
        }
    };
    let creating = create_cluster(&addresses, cluster.tls_files(), cluster.timeout(), report);
    runtime()?.block_on(creating).map_err(|error| match error {
        InitError::Certificate(cause) => match certificate_advice(&cause) {
            Some(advice) => anyhow!("{cause}. {advice}"),
            None => anyhow!(cause),
        },
        InitError::Timeout(reason) => anyhow!(
            "there is no cluster yet: {reason}. Run this command again when all nodes are running. A higher \
             --timeout waits longer"
        ),
    })
}
