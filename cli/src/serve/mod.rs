//! Implements `dqlite serve`, which runs a dqlite node as a standalone server process.
//!
//! dqlite is a library that applications embed. This command is for users who want to run a cluster without
//! writing such an application. It starts a [`Node`] with the settings from the command line, and prints
//! events such as a change of leader. It also reports its state to systemd.
//!
//! At the first SIGTERM or SIGINT, the node hands its leadership and its voter role over to other servers and
//! then stops, so that the cluster stays available. A second signal ends the process at once.
//!
//! * `arguments` defines the options, and converts them to the settings of the node.
//! * `own_address` finds the address of this machine in the list of servers.
//! * `readiness` decides when to report that the node has started.
//! * `notify` sends notifications to systemd.
//! * `probe` implements `dqlite probe`, a health check for a running node.

mod arguments;
pub mod notify;
mod own_address;
pub mod probe;
mod readiness;

use std::io::ErrorKind;
use std::process::exit;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use dqlite::tooling::resource_limits::increase_nofile_limit;
use dqlite::tooling::starting::{self, ClusterWait, StartObstacle};
use dqlite::{Event, Node, NodeError, Role, Server};
use serde::Serialize;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use crate::cluster::arguments::{role_name, runtime};
use crate::cluster::status::REMOVED;
use crate::error::render;
use crate::foreign_messages;
use crate::output::{CommandOutcome, announce, failed};
use crate::serve::notify::notify;

pub use arguments::ServeArguments;

/// Time between two checks whether this server was removed from its cluster. The other servers are asked only
/// while this node knows no leader.
const MEMBERSHIP_PERIOD: Duration = Duration::from_secs(5);

/// Number of lines about progress that may wait to be printed. The node drops further lines.
const PROGRESS_LINES_MAX: usize = 16;

/// JSON fields of the event "ready". `id_text` repeats the id as a string, for JSON parsers that round
/// numbers to 53 bits.
#[derive(Serialize)]
struct Ready<'a> {
    address: &'a str,
    id: u64,
    id_text: String,
}

/// JSON fields of the event "status".
#[derive(Serialize)]
struct StatusEventJson<'a> {
    leader: Option<&'a str>,
    role: &'a str,
}

#[derive(Serialize)]
struct NoDetails {}

impl ServeArguments {
    /// Prints an event that has no further JSON fields. `event` is its name in JSON, and `text` is the
    /// message for people.
    fn print_event(&self, event: &str, text: &str) {
        announce(self.json, event, text, &NoDetails {});
    }

    /// Returns the message for a node that has failed to start, with advice in terms of this command's
    /// options.
    fn explain(&self, address: &str, error: &NodeError, obstacle: Option<StartObstacle>) -> String {
        let text = error.to_string();
        let listen = self.listen.as_deref().unwrap_or(address);
        let dir = self.dir.display();
        match (error, obstacle) {
            (_, Some(StartObstacle::BindMetrics)) => {
                format!("{text}. Give --metrics an address of this machine with a port of its own")
            }
            (_, Some(StartObstacle::Bind(ErrorKind::AddrInUse))) => format!(
                "{listen} is in use. Either this node runs already, or another program uses the address"
            ),
            (_, Some(StartObstacle::Bind(ErrorKind::AddrNotAvailable))) => format!(
                "this machine does not have the address {listen}. If that address is forwarded to this \
                 machine, as with NAT, give a local address with --listen"
            ),
            (_, Some(StartObstacle::NoCertificate)) => format!(
                "{text}. Give it the cluster's certificate with --cert and --key (DQLITE_CERT, DQLITE_KEY); \
                 `{} certificate cluster` creates one for a new cluster. To give full access to anyone who \
                 can connect, add --insecure (DQLITE_INSECURE=1) instead",
                crate::output::program_name()
            ),
            (_, Some(StartObstacle::Locked)) => {
                format!("a running node uses {dir}. Each node needs a directory of its own")
            }
            (NodeError::Join(_), _)
                if self.join.is_empty() || obstacle == Some(StartObstacle::AddressInCluster) =>
            {
                text
            }
            (NodeError::Join(_), _) => format!(
                "{text}. Check the addresses after --join, and whether that cluster has a leader: {} status \
                 -s {}. The next start tries again",
                crate::output::program_name(),
                self.join.join(",")
            ),
            _ => foreign_messages::with_option_names(&text),
        }
    }
}

/// Runs a node until a signal stops it or the node fails.
pub fn run(arguments: &ServeArguments) -> CommandOutcome {
    dqlite::tooling::log_lines::install_for_program(arguments.json);
    raise_descriptor_limit();
    let prepared = stop_signals().and_then(|stops| Ok((stops, runtime()?)));
    let (mut stops, runtime) = match prepared {
        Ok(prepared) => prepared,
        Err(problem) => return failed(arguments.json, &render(&problem)),
    };
    match runtime.block_on(serve(arguments, &mut stops)) {
        Ok(()) => CommandOutcome::Good,
        Err(error) => {
            let problem = render(&error);
            notify(&format!("STATUS=Failed: {}", problem.replace('\n', " ")));
            failed(arguments.json, &problem)
        }
    }
}

/// Raises the soft limit on open file descriptors to the hard limit. Each client needs a descriptor, and
/// systemd starts services with a soft limit of only 1024.
pub fn raise_descriptor_limit() {
    if let Err(error) = increase_nofile_limit(u64::MAX) {
        eprintln!("dqlite: cannot raise the limit of file descriptors, which limits the clients: {error}");
    }
}

/// Starts a thread that handles signals. The returned channel changes at the first SIGTERM or SIGINT. At the
/// second such signal, the thread ends the process.
///
/// SIGHUP is ignored. A node should outlive its terminal, and it needs no reload signal, because it notices
/// changed certificate and rights files by itself.
fn stop_signals() -> Result<watch::Receiver<()>> {
    let signals = Signals::new([SIGTERM, SIGINT, SIGHUP]);
    let mut signals = signals.context("cannot wait for signals")?;
    let (sender, receiver) = watch::channel(());
    std::thread::spawn(move || {
        for (number, _) in signals.forever().filter(|signal| *signal != SIGHUP).enumerate() {
            if number > 0 {
                eprintln!(
                    "dqlite: ended by a second signal, before the handover to other nodes had finished"
                );
                exit(CommandOutcome::Bad as i32);
            }
            sender.send_replace(());
        }
    });
    Ok(receiver)
}

/// Starts the node, reports its events until `stops` changes or the node fails, and then stops the node.
async fn serve(arguments: &ServeArguments, stops: &mut watch::Receiver<()>) -> Result<()> {
    arguments.extensions.load()?;
    let address = arguments.own_address()?;
    if !arguments.join.is_empty() {
        notify(&format!("STATUS=Joining {}", arguments.join.join(", ")));
    }
    if !arguments.cluster.is_empty() {
        notify(&format!("STATUS=Looking for the cluster of {}", arguments.cluster.join(", ")));
    }
    let (progress, mut lines) = mpsc::channel(PROGRESS_LINES_MAX);
    let (wait, waits) = watch::channel(ClusterWait::default());
    let node = tokio::select! {
        never = readiness::report_wait_for_cluster(waits) => never,
        never = print_progress(&mut lines, arguments, true) => never,
        started = starting::start(arguments.node(&address), progress, wait) => {
            started.map_err(|(error, obstacle)| anyhow!(arguments.explain(&address, &error, obstacle)))?
        }
        _ = stops.changed() => {
            arguments.print_event("stopped", "Stopped before the node was ready.");
            return Ok(());
        }
    };
    let fault = tokio::select! {
        biased;
        never = watch_membership(&node, arguments) => never,
        fault = watch_events(&node, arguments) => fault,
        _ = stops.changed() => None,
        never = print_progress(&mut lines, arguments, false) => never,
    };
    notify("STOPPING=1\nSTATUS=Handing leadership and vote over");
    arguments.print_event("stopping", "Stopping: leadership and vote go to another node, if there is one.");
    let stopped = node.stop().await.map_err(anyhow::Error::from);
    match fault {
        // The node has stopped because another cluster counts it as a member. A restart would not help, and
        // the message already says what to do.
        Some(fault) if arguments.dir.join(starting::OTHER_CLUSTER_MARK).exists() => Err(anyhow!(fault)),
        Some(fault) => Err(anyhow!("{fault}. Start the node again after you have corrected the problem")),
        None => stopped,
    }
}

/// Prints the node's `lines` about the progress of loading. While the node `is_starting`, they are also its
/// status for systemd.
async fn print_progress(
    lines: &mut mpsc::Receiver<String>,
    arguments: &ServeArguments,
    is_starting: bool,
) -> ! {
    loop {
        let line = match lines.recv().await {
            Some(line) => line,
            None => std::future::pending().await,
        };
        arguments.print_event("progress", &line);
        if is_starting {
            notify(&format!("STATUS=Not ready yet: {line}"));
        }
    }
}

/// Prints the events of the node, and keeps the status line for systemd up to date. Returns the reason once
/// the node has stopped working.
async fn watch_events(node: &Node, arguments: &ServeArguments) -> Option<String> {
    let mut events = node.events();
    let mut leader = None;
    let mut role = "no member yet";
    let mut has_had_leader = false;
    let mut told = String::new();
    while let Some(event) = events.next().await {
        match event {
            Event::LeaderChanged(address) => leader = address,
            Event::ServersChanged(servers) => role = own_role(node, &servers),
            Event::DiskSpaceLow => arguments
                .print_event("disk_full", "The disk is full: writes fail until there is space again."),
            Event::DiskSpaceBack => arguments.print_event("disk_space", "The disk has space again."),
            Event::Fault(reason) => return Some(reason),
            _ => continue,
        }
        let named = leader.as_ref().map_or("no leader".into(), |address| format!("leader {address}"));
        let status = format!("{named}, this node: {role}");
        has_had_leader |= leader.is_some();
        if status != told {
            // Every node starts without a leader, which is no news for people. If that lasts, `readiness`
            // says so.
            if has_had_leader || arguments.json {
                let details = StatusEventJson { leader: leader.as_deref(), role };
                announce(arguments.json, "status", &status, &details);
            }
            notify(&format!("STATUS={status}"));
            told = status;
        }
    }
    Some("the node has stopped by itself".into())
}

/// Announces when the node is ready. After that, announces if this server is removed from its cluster. A
/// removed server only notices that it has no leader, so it has to ask the other servers.
async fn watch_membership(node: &Node, arguments: &ServeArguments) -> ! {
    let remark = readiness::wait(node, arguments).await.map_or(String::new(), |text| format!(" {text}"));
    let id = node.id();
    let address = node.address();
    let directory = node.directory().display();
    let text = format!("Node {id} is ready at {address}. Its directory is {directory}.{remark}");
    announce(arguments.json, "ready", &text, &Ready { address, id, id_text: id.to_string() });
    notify("READY=1");
    loop {
        sleep(MEMBERSHIP_PERIOD).await;
        if node.leader().is_none() && is_removed(node, arguments).await == Some(true) {
            arguments.print_event("removed", &format!("This node was removed from its cluster. {REMOVED}"));
            notify("STATUS=Removed from its cluster");
            std::future::pending::<()>().await;
        }
    }
}

/// Asks the other servers whether this server has been removed from the cluster. Returns `None` if no leader
/// can be found.
async fn is_removed(node: &Node, arguments: &ServeArguments) -> Option<bool> {
    let found = readiness::ask_others(node, arguments).await?;
    found.leader?;
    // A server that a recovery has left out says so itself, and needs no new directory.
    let is_recovered = found.clusters.iter().any(|cluster| cluster.is_left_out);
    Some(!is_recovered && found.members.iter().all(|member| member.server.id != node.id()))
}

/// Returns the name of this node's role. A node that `servers` does not list is shown as a spare.
fn own_role(node: &Node, servers: &[Server]) -> &'static str {
    let own = servers.iter().find(|server| server.id == node.id());
    own.map_or(role_name(Role::Spare), |server| role_name(server.role))
}
