//! `dqlite serve`: a node that is a program of its own. It hands its duties over when it is told to stop.

mod arguments;
pub mod notify;
mod own_address;
pub mod probe;
mod readiness;

use std::io::ErrorKind;
use std::process::exit;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use dqlite::tooling::starting::{self, Obstacle};
use dqlite::{Event, Node, NodeError, Role, Server};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::cluster::arguments::{role_name, runtime};
use crate::cluster::status::REMOVED;
use crate::error::render;
use crate::foreign_messages;
use crate::output::{Outcome, announce, failed};
use crate::serve::notify::notify;

pub use arguments::Arguments;

/// Time between two questions to the other servers, while this one knows no leader.
const MEMBERSHIP_PERIOD: Duration = Duration::from_secs(5);

/// Details of the event "ready". The id is also a text, for readers whose numbers have 53 bits.
#[derive(Serialize)]
struct Ready<'a> {
    address: &'a str,
    id: u64,
    id_text: String,
}

/// Details of the event "status".
#[derive(Serialize)]
struct Status<'a> {
    leader: Option<&'a str>,
    role: &'a str,
}

#[derive(Serialize)]
struct NoDetails {}

impl Arguments {
    /// Prints an event without details.
    fn tell(&self, event: &str, text: &str) {
        announce(self.json, event, text, &NoDetails {});
    }

    /// Returns why the node does not start, and what to do next.
    fn explain(&self, address: &str, error: &NodeError, obstacle: Option<Obstacle>) -> String {
        let text = error.to_string();
        let listen = self.listen.as_deref().unwrap_or(address);
        let dir = self.dir.display();
        match (error, obstacle) {
            (_, Some(Obstacle::BindMetrics)) => {
                format!("{text}. Give --metrics an address of this machine with a port of its own")
            }
            (_, Some(Obstacle::Bind(ErrorKind::AddrInUse))) => format!(
                "{listen} is in use. Either this node runs already, or another program uses the address"
            ),
            (_, Some(Obstacle::Bind(ErrorKind::AddrNotAvailable))) => format!(
                "this machine does not have the address {listen}. If a router leads from there to this one, \
                 name its own address with --listen"
            ),
            (_, Some(Obstacle::Locked)) => {
                format!("a running node uses {dir}. Each node needs a directory of its own")
            }
            (NodeError::Join(_), _) if self.join.is_empty() || obstacle == Some(Obstacle::FormerSelf) => text,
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

/// Executes the command.
pub fn run(arguments: &Arguments) -> Outcome {
    dqlite::tooling::log_lines::install_for_program(arguments.json);
    raise_descriptor_limit();
    let prepared = stop_signals().and_then(|stops| Ok((stops, runtime()?)));
    let (mut stops, runtime) = match prepared {
        Ok(prepared) => prepared,
        Err(problem) => return failed(arguments.json, &render(&problem)),
    };
    match runtime.block_on(serve(arguments, &mut stops)) {
        Ok(()) => Outcome::Good,
        Err(error) => {
            let problem = render(&error);
            notify(&format!("STATUS=Failed: {}", problem.replace('\n', " ")));
            failed(arguments.json, &problem)
        }
    }
}

/// Raises the soft limit of file descriptors to the hard one. Each client takes a descriptor, and systemd
/// starts a service with a soft limit of 1024.
pub fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        eprintln!("dqlite: cannot raise the limit of file descriptors, which limits the clients: {error}");
    }
}

/// Returns a channel that changes at the first signal to stop. At the second one the process ends.
///
/// SIGHUP does nothing. A node outlives its terminal, and reads changed certificates and rights by itself.
fn stop_signals() -> Result<watch::Receiver<()>> {
    let signals = Signals::new([SIGTERM, SIGINT, SIGHUP]);
    let mut signals = signals.context("cannot wait for signals")?;
    let (sender, receiver) = watch::channel(());
    std::thread::spawn(move || {
        for (number, _) in signals.forever().filter(|signal| *signal != SIGHUP).enumerate() {
            if number > 0 {
                eprintln!("dqlite: ended by a second signal, without handing anything over");
                exit(Outcome::Bad as i32);
            }
            sender.send_replace(());
        }
    });
    Ok(receiver)
}

async fn serve(arguments: &Arguments, stops: &mut watch::Receiver<()>) -> Result<()> {
    arguments.extensions.load()?;
    let address = arguments.own_address()?;
    if !arguments.join.is_empty() {
        notify(&format!("STATUS=Joining {}", arguments.join.join(", ")));
    }
    if !arguments.cluster.is_empty() {
        notify(&format!("STATUS=Looking for the cluster of {}", arguments.cluster.join(", ")));
    }
    let node = tokio::select! {
        started = starting::start(arguments.node(&address)) => {
            started.map_err(|(error, obstacle)| anyhow!(arguments.explain(&address, &error, obstacle)))?
        }
        _ = stops.changed() => {
            arguments.tell("stopped", "Stopped before the node was ready.");
            return Ok(());
        }
    };
    let fault = tokio::select! {
        biased;
        never = watch_membership(&node, arguments) => never,
        fault = watch_events(&node, arguments) => fault,
        _ = stops.changed() => None,
    };
    notify("STOPPING=1\nSTATUS=Handing leadership and vote over");
    arguments.tell("stopping", "Stopping: leadership and vote go to another server, if there is one.");
    let stopped = node.stop().await.map_err(anyhow::Error::from);
    match fault {
        // This text has its remedy.
        Some(fault) if arguments.dir.join(starting::CLAIM_MARK).exists() => Err(anyhow!(fault)),
        Some(fault) => Err(anyhow!("{fault}. Start the node again when this is mended")),
        None => stopped,
    }
}

/// Prints the events of the node until it stops working. Returns the reason.
async fn watch_events(node: &Node, arguments: &Arguments) -> Option<String> {
    let mut events = node.events();
    let mut leader = None;
    let mut role = "no member yet";
    let mut told = String::new();
    while let Some(event) = events.next().await {
        match event {
            Event::LeaderChanged(address) => leader = address,
            Event::ServersChanged(servers) => role = own_role(node, &servers),
            Event::DiskSpaceLow => {
                arguments.tell("disk_full", "The disk is full: writes fail until there is space again.")
            }
            Event::DiskSpaceBack => arguments.tell("disk_space", "The disk has space again."),
            Event::Fault(reason) => return Some(reason),
            _ => continue,
        }
        let named = leader.as_ref().map_or("no leader".into(), |address| format!("leader {address}"));
        let status = format!("{named}, this server: {role}");
        if status != told {
            announce(arguments.json, "status", &status, &Status { leader: leader.as_deref(), role });
            notify(&format!("STATUS={status}"));
            told = status;
        }
    }
    Some("the node has stopped by itself".into())
}

/// Says when the node is ready, and later if the cluster has removed this server, which only the others know.
async fn watch_membership(node: &Node, arguments: &Arguments) -> ! {
    let remark = readiness::wait(node, arguments).await.map_or(String::new(), |text| format!(" {text}"));
    let id = node.id();
    let address = node.address();
    let directory = node.directory().display();
    let text = format!("Server {id} is ready at {address}. Its directory is {directory}.{remark}");
    announce(arguments.json, "ready", &text, &Ready { address, id, id_text: id.to_string() });
    notify("READY=1");
    loop {
        sleep(MEMBERSHIP_PERIOD).await;
        if node.leader().is_none() && is_removed(node, arguments).await == Some(true) {
            arguments.tell("removed", &format!("This server was removed from its cluster. {REMOVED}"));
            notify("STATUS=Removed from its cluster");
            std::future::pending::<()>().await;
        }
    }
}

/// Asks the other servers whether this one was removed. Returns `None` if they have no leader.
async fn is_removed(node: &Node, arguments: &Arguments) -> Option<bool> {
    let found = readiness::ask_others(node, arguments).await?;
    found.leader?;
    Some(found.members.iter().all(|member| member.server.id != node.id()))
}

fn own_role(node: &Node, servers: &[Server]) -> &'static str {
    let own = servers.iter().find(|server| server.id == node.id());
    own.map_or(role_name(Role::Spare), |server| role_name(server.role))
}
