//! `dqlite serve`: a node that is a program of its own. It hands its duties over when it is told to stop.

mod notify;

use std::path::PathBuf;
use std::process::exit;
use std::time::Duration;

use dqlite::{Access, Client, Event, Node, NodeBuilder, NodeError, Role, Server};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::cluster::arguments::{ANSWER_TIMEOUT, TlsArguments, address, positive, role_name, runtime};
use crate::cluster::status::REMOVED;
use crate::cluster::survey::survey;
use crate::output::{Outcome, announce, failed};
use crate::serve::notify::notify;
use crate::units::{duration, duration_in, positive_duration, size_in};

/// Time between two questions to the other servers, while this one knows no leader.
const MEMBERSHIP_PERIOD: Duration = Duration::from_secs(5);

/// Runs a node, which creates a cluster or joins one
///
/// It runs until SIGTERM or Ctrl-C, and then hands leadership and vote over to another server. It tells
/// systemd when it is ready (Type=notify).
#[derive(clap::Args)]
pub struct Arguments {
    /// Directory of this node, which is created if it does not exist
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Address at which the other servers and the clients reach this node, as in 10.0.0.1:9001. It stays the
    /// same at every start. With the name of a host, the node listens on the address of that name
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    address: String,
    /// All servers of the cluster: the same list for every node and every start. They found the cluster when
    /// all of them run. A node with a new directory joins it, and takes the place of its former self
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = address)]
    cluster: Vec<String>,
    /// Servers of an existing cluster that this node joins. Without --cluster and --join, a node with a new
    /// directory creates a cluster alone
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = address)]
    #[arg(conflicts_with = "cluster")]
    join: Vec<String>,
    /// Time limit for founding or joining at the first start. A number alone is seconds. The default is 30s
    /// with --join, and no limit with --cluster
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    join_timeout: Option<Duration>,
    /// Address on which the node listens, if it is another one. 0.0.0.0:PORT means all interfaces
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    listen: Option<String>,
    #[command(flatten)]
    tls: TlsArguments,
    /// Rights of a client whose certificate has this name and is signed with the key of the cluster: admin,
    /// read-write, read-only or dump. May be repeated
    #[arg(long, value_name = "NAME=RIGHTS", requires = "certificate", value_parser = rights)]
    allow: Vec<(String, Access)>,
    /// Number of voters that the cluster should have. The same for all servers. The default is 3, or 5 or 7
    /// if --cluster has that many servers
    #[arg(long, value_name = "NUMBER", value_parser = positive())]
    voters: Option<u64>,
    /// Number of stand-bys that the cluster should have. The same for all servers
    #[arg(long, value_name = "NUMBER", default_value_t = 3)]
    standbys: u64,
    /// Number of the rack or zone. Voters are spread over different ones
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    failure_domain: u64,
    /// Weight. Servers with a lower weight become voters first
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    weight: u64,
    /// Memory that requests, statements, rows and transactions of all clients may take, as in 2GiB. A number
    /// alone is MiB. 0: no limit
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = mebibytes)]
    memory_budget: u64,
    /// Keep the databases in a file and not in memory
    #[arg(long)]
    disk_mode: bool,
    /// Grant no read leases to programs with their own SQLite: their reads take a round trip, and no write
    /// waits for them. The setting of the leader applies
    #[arg(long)]
    no_read_leases: bool,
    /// Address at which the node answers HTTP requests: /metrics for Prometheus, /healthz and /readyz
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<String>,
    /// Time that a write waits for the open transaction of another client, as in 500ms or 30s. The default is
    /// 5s. The setting of the leader applies
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    busy_timeout: Option<Duration>,
    /// Time without a request after which an open transaction is rolled back, so that others can write. The
    /// default, 0, is no limit
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    transaction_timeout: Option<Duration>,
    /// Time after which a request is reported as slow in the log. A number alone is milliseconds. 0 turns
    /// this off
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = milliseconds)]
    slow_requests: Duration,
    /// Keep the text of SQL out of the log and of the tables about this node
    #[arg(long)]
    hide_sql: bool,
    /// Print each event and each line of the log as a JSON object
    #[arg(long)]
    json: bool,
}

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

/// Returns a number of servers. More than a cluster can have means all of them.
fn number(servers: u64) -> u32 {
    u32::try_from(servers).unwrap_or(u32::MAX)
}

fn milliseconds(text: &str) -> Result<Duration, String> {
    duration_in(text, Duration::from_millis(1))
}

fn mebibytes(text: &str) -> Result<u64, String> {
    size_in(text, 1 << 20)
}

/// Parses a name and its rights, as in `reports=read-only`.
fn rights(argument: &str) -> Result<(String, Access), String> {
    let (name, access) = argument.split_once('=').ok_or("expected NAME=RIGHTS")?;
    let access = Access::from_name(access).ok_or("the rights are admin, read-write, read-only or dump")?;
    Ok((name.to_owned(), access))
}

impl Arguments {
    fn node(&self) -> NodeBuilder {
        let mut node = Node::builder(&self.dir, &self.address)
            .cluster(&self.cluster)
            .join(&self.join)
            .standbys(number(self.standbys))
            .failure_domain(self.failure_domain)
            .weight(self.weight)
            .memory_budget(self.memory_budget)
            .disk_mode(self.disk_mode)
            .read_leases(!self.no_read_leases)
            .slow_requests(self.slow_requests);
        // The machines of a new cluster may be set up hours apart.
        if let Some(timeout) = self.join_timeout.or((!self.cluster.is_empty()).then_some(Duration::MAX)) {
            node = node.join_timeout(timeout);
        }
        if let Some(voters) = self.voters {
            node = node.roles(number(voters), number(self.standbys));
        }
        if let Some(address) = &self.metrics {
            node = node.metrics_on(address);
        }
        if let Some(timeout) = self.busy_timeout {
            node = node.busy_timeout(timeout);
        }
        if let Some(timeout) = self.transaction_timeout {
            node = node.transaction_timeout(timeout);
        }
        if self.hide_sql {
            node = node.hide_sql();
        }
        if let Some(address) = &self.listen {
            node = node.listen_on(address);
        }
        if let Some((certificate, key)) = self.tls.files() {
            node = node.tls_files(certificate, key);
        }
        for (name, access) in &self.allow {
            node = node.allow(name, *access);
        }
        node
    }

    /// Prints an event without details.
    fn tell(&self, event: &str, text: &str) {
        announce(self.json, event, text, &NoDetails {});
    }

    /// Returns why the node does not start, and what to do next.
    fn explain(&self, error: &NodeError) -> String {
        let text = error.to_string();
        let listen = self.listen.as_ref().unwrap_or(&self.address);
        let dir = self.dir.display();
        if text.contains("Address already in use") {
            return format!(
                "{listen} is in use. Either this node runs already, or another program uses the address"
            );
        }
        if text.contains("Cannot assign requested address") {
            return format!(
                "this machine does not have the address {listen}. If a router leads from there to this one, \
                 name its own address with --listen"
            );
        }
        if text.contains("lock the raft directory") {
            return format!("a running node uses {dir}. Each node needs a directory of its own");
        }
        match error {
            NodeError::Join(_) if self.join.is_empty() || text.contains("--cluster") => text,
            NodeError::Join(_) => format!(
                "{text}. Check the addresses after --join, and whether that cluster has a leader: {} status \
                 -s {}. The next start tries again",
                crate::output::program_name(),
                self.join.join(",")
            ),
            _ => text
                .replace("`join`", "--join")
                .replace("`cluster`", "--cluster")
                .replace("`listen_on`", "--listen"),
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
        Err(problem) => return failed(arguments.json, &problem),
    };
    match runtime.block_on(serve(arguments, &mut stops)) {
        Ok(()) => Outcome::Good,
        Err(problem) => {
            notify(&format!("STATUS=Failed: {}", problem.replace('\n', " ")));
            failed(arguments.json, &problem)
        }
    }
}

/// Raises the soft limit of file descriptors to the hard one. Each client takes a descriptor, and systemd
/// starts a service with a soft limit of 1024.
fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        eprintln!("dqlite: cannot raise the limit of file descriptors, which limits the clients: {error}");
    }
}

/// Returns a channel that changes at the first signal to stop. At the second one the process ends.
fn stop_signals() -> Result<watch::Receiver<()>, String> {
    let signals = Signals::new([SIGTERM, SIGINT]);
    let mut signals = signals.map_err(|error| format!("cannot wait for signals: {error}"))?;
    let (sender, receiver) = watch::channel(());
    std::thread::spawn(move || {
        for (number, _) in signals.forever().enumerate() {
            if number > 0 {
                eprintln!("dqlite: ended by a second signal, without handing anything over");
                exit(Outcome::Bad as i32);
            }
            sender.send_replace(());
        }
    });
    Ok(receiver)
}

async fn serve(arguments: &Arguments, stops: &mut watch::Receiver<()>) -> Result<(), String> {
    if !arguments.join.is_empty() {
        notify(&format!("STATUS=Joining {}", arguments.join.join(", ")));
    }
    if !arguments.cluster.is_empty() {
        notify(&format!("STATUS=Looking for the cluster of {}", arguments.cluster.join(", ")));
    }
    let node = tokio::select! {
        started = arguments.node().start() => started.map_err(|error| arguments.explain(&error))?,
        _ = stops.changed() => {
            arguments.tell("stopped", "Stopped before the node was ready.");
            return Ok(());
        }
    };
    let (id, address, directory) = (node.id(), node.address(), node.directory().display());
    let text = format!("Server {id} is ready at {address}. Its directory is {directory}.");
    announce(arguments.json, "ready", &text, &Ready { address, id, id_text: id.to_string() });
    notify("READY=1");
    let fault = tokio::select! {
        fault = watch_events(&node, arguments) => fault,
        never = watch_membership(&node, arguments) => never,
        _ = stops.changed() => None,
    };
    notify("STOPPING=1\nSTATUS=Handing leadership and vote over");
    arguments.tell("stopping", "Stopping: leadership and vote go to another server, if there is one.");
    let stopped = node.stop().await.map_err(|error| error.to_string());
    match fault {
        // This text has its remedy.
        Some(fault) if fault.starts_with("two clusters") => Err(fault),
        Some(fault) => Err(format!("{fault}. Start the node again when this is mended")),
        None => stopped,
    }
}

/// Prints the events of the node until it stops working. Returns the reason.
async fn watch_events(node: &Node, arguments: &Arguments) -> Option<String> {
    let mut events = node.events();
    let (mut leader, mut role, mut told) = (None, "no member yet", String::new());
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

/// Says so if the cluster has removed this server, which only the others know.
async fn watch_membership(node: &Node, arguments: &Arguments) -> ! {
    loop {
        sleep(MEMBERSHIP_PERIOD).await;
        if node.leader().is_none() && is_removed(node, &arguments.tls).await == Some(true) {
            arguments.tell("removed", &format!("This server was removed from its cluster. {REMOVED}"));
            notify("STATUS=Removed from its cluster");
            std::future::pending::<()>().await;
        }
    }
}

/// Asks the other servers whether this one was removed. Returns `None` if they have no leader.
async fn is_removed(node: &Node, tls: &TlsArguments) -> Option<bool> {
    let others: Vec<_> = node.servers().into_iter().map(|server| server.address).collect();
    let client = Client::builder(&others).dialer(tls.dialer().ok()?).timeout(ANSWER_TIMEOUT).build();
    let found = survey(&client, others).await.ok()?;
    found.leader?;
    Some(found.members.iter().all(|member| member.server.id != node.id()))
}

fn own_role(node: &Node, servers: &[Server]) -> &'static str {
    let own = servers.iter().find(|server| server.id == node.id());
    own.map_or(role_name(Role::Spare), |server| role_name(server.role))
}
