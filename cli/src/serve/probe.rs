//! Implements `dqlite probe`, which checks whether one node is healthy and reports the result in its exit
//! code.
//!
//! A node that was started with `--metrics ADDRESS` answers HTTP health checks at that address. `/healthz`
//! succeeds unless the node has halted after an internal error or a disk failure. `/readyz` succeeds only if
//! the node is also ready to serve, which requires that it knows a leader and has caught up with the log. A
//! container's health check would normally request these paths with `curl`, but a minimal image contains only
//! the `dqlite` executable. So this command sends the request itself.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use dqlite::tooling::units::positive_duration;
use ureq::Agent;

use crate::cluster::arguments::address;
use crate::output::{CommandOutcome, failed, printable};
use crate::subcommand::{Properties, Subcommand};

/// Maximum number of bytes that are read from the response body. A node responds with one line.
const ANSWER_SIZE_MAX: u64 = 4096;

/// Checks whether one node is ready, for use as a container's health check
///
/// The command sends an HTTP request for /readyz to a node that was started with `dqlite serve --metrics`.
/// The exit status is 0 if the node knows a leader, has received the cluster's data and, if it is a voter, is
/// able to vote. Otherwise the exit status is 1. To check a whole cluster, use `dqlite status`.
///
/// Example: dqlite probe --metrics 127.0.0.1:9100
#[derive(clap::Args)]
pub struct ProbeArguments {
    /// HTTP address of the node to check, as given to `dqlite serve --metrics`. The host 0.0.0.0 means the
    /// local machine
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    metrics: String,
    /// Check only that the node is running and has not failed, even if the cluster has no leader. Use this
    /// option for liveness probes. The command then requests the HTTP path /healthz instead of /readyz
    #[arg(long)]
    alive: bool,
    /// Maximum time to wait for the node's response, for example 500ms. A number without a unit means seconds
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = positive_duration)]
    timeout: Duration,
}

impl Subcommand for ProbeArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::default()
    }
}

/// Probes the node. Prints "ready" or "alive" on success, and otherwise the reason for the failure.
pub fn run(arguments: &ProbeArguments) -> CommandOutcome {
    let ProbeArguments { metrics, alive, .. } = arguments;
    let (path, state) = if *alive { ("healthz", "alive") } else { ("readyz", "ready") };
    let problem = match ask(arguments, path) {
        Ok((200, _)) => {
            println!("{state}");
            return CommandOutcome::Good;
        }
        Ok((503, reason)) => format!("the node is not {state}: {}", reason.trim()),
        Ok((status, _)) => format!(
            "{metrics} is not the metrics address of a dqlite node: it answers with the HTTP status {status}"
        ),
        Err(error) => format!(
            "no answer from {metrics}: {error}. Check that the node was started with this address in \
             --metrics"
        ),
    };
    failed(false, &printable(&problem))
}

/// Requests `path` from the node, and returns the HTTP status and the body. A wildcard address is replaced
/// with the loopback address. Uses no proxy and follows no redirects.
fn ask(arguments: &ProbeArguments, path: &str) -> Result<(u16, String), ureq::Error> {
    let host = match arguments.metrics.parse() {
        Ok(SocketAddr::V4(all)) if all.ip().is_unspecified() => {
            format!("{}:{}", Ipv4Addr::LOCALHOST, all.port())
        }
        Ok(SocketAddr::V6(all)) if all.ip().is_unspecified() => {
            format!("[{}]:{}", Ipv6Addr::LOCALHOST, all.port())
        }
        _ => arguments.metrics.clone(),
    };
    let config = Agent::config_builder().proxy(None).max_redirects(0).http_status_as_error(false);
    let agent = Agent::from(config.timeout_global(Some(arguments.timeout)).build());
    let mut answer = agent.get(format!("http://{host}/{path}")).call()?;
    let body = answer.body_mut().with_config().limit(ANSWER_SIZE_MAX).read_to_string();
    Ok((answer.status().as_u16(), body.unwrap_or_default()))
}
