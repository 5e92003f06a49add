//! Runs the background thread that adds a server to its cluster and then keeps the server's list of peers up
//! to date.
//!
//! A server that joins an existing cluster must ask the leader to add it. After a restart, the server needs
//! the current addresses of its peers to find the cluster again. The Raft log is not a reliable source for
//! those addresses, because a *spare* (a server that neither votes nor replicates) receives no log.
//!
//! So a background thread does both jobs, acting as an ordinary client of the cluster:
//!
//! 1. Unless this server is known to have joined already, the thread fetches the list of servers from the
//!    leader. If this server is missing from the list, the thread asks the leader to add it.
//!    [`MembershipThread::start`] returns only after this step.
//! 2. A new server begins as a spare. The thread asks the leader to make it a voter if the cluster has fewer
//!    voters than desired ([`MembershipThread::voters`]). It does so only if the cluster has at least three
//!    servers, because with two voters the loss of either would stop the cluster.
//! 3. The thread fetches the list of servers again every 30 s, and whenever a new address appears in this
//!    server's Raft configuration. It stores the list in the data directory, and passes it to this server's
//!    Raft node.
//! 4. The thread periodically rereads the two files that store this server's id and the list of servers, and
//!    rewrites a file that is damaged (`scrub.rs`).

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::{self, Runtime};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::scrub::OwnFiles;
use super::server::files::ServerInfo;
use crate::client::server_list::files::FileError;
use crate::client::{self, Client, Dialer, Role, Server};
use crate::cluster_id::ClusterId;
use crate::config::{ROLE_MANAGEMENT_PERIOD_MS, SERVER_JOIN_TIMEOUT_MS, STOP_TIMEOUT_MS};
use crate::net::connect::Connect;
use crate::node::threads::ThreadEnd;
use crate::node::{self, Hints, Observer, StartObstacle};
use crate::raft;

/// Minimum number of servers before a spare asks to become a voter, as in go-dqlite. With only two voters,
/// the loss of either would stop the cluster.
const SERVERS_TO_REPLICATE: usize = 3;

/// Time after the start during which the list of servers is fetched frequently, until the list shows this
/// server at its current address.
const FAST_POLL_PERIOD: Duration = Duration::from_secs(30);

/// A function that writes the list of servers to its file.
pub type StoreServers = Box<dyn FnMut(&[Server]) -> Result<(), FileError> + Send>;

/// The configuration of the thread. [`MembershipThread::start`] starts the thread.
///
/// The thread is named `dqlite/server`. It has its own async runtime, and the Raft node never waits for it.
/// Both the Rust API and the C API's `dqlite_server` use this thread.
pub struct MembershipThread {
    /// The method of connecting to servers.
    pub connect: Connect,
    /// The id and the address of this server.
    pub own: ServerInfo,
    /// The files in which each fetched list of servers is stored.
    pub files: Arc<OwnFiles>,
    /// Time within which damage to those files is detected. Zero disables the check.
    pub scrub_period: Duration,
    /// Handle through which each fetched list of servers is passed to the node.
    pub hints: Hints,
    /// Observer of the node, which shows when a server has joined or has changed its address.
    pub observer: Observer,
    /// How long [`MembershipThread::start`] may take to find the leader and, unless this server is already a
    /// member, to join the cluster. With `None`, the start does not wait and the server does not join.
    pub join_timeout: Option<Duration>,
    /// Addresses of the last known servers of the cluster. Some of these servers may have left since.
    pub known: Vec<String>,
    /// The id of the cluster to which this server belongs, if known.
    pub cluster: Option<ClusterId>,
    /// Addresses of additional servers that may know the leader.
    pub join: Vec<String>,
    /// The desired number of voters. If this is set and the cluster has fewer, this server asks to become a
    /// voter after its start.
    ///
    /// A leader that runs this library assigns roles within a second, but an application that uses go-dqlite
    /// does so only occasionally. Until then, the loss of a single server could stop the cluster.
    pub voters: Option<u32>,
    /// Time between two fetches of the list of servers.
    pub refresh_period: Duration,
}

/// A handle to the running thread.
pub struct MembershipThreadHandle {
    thread: JoinHandle<()>,
    /// Signalled when the thread ends.
    ended: Arc<ThreadEnd>,
    stop: oneshot::Sender<()>,
}

/// The error of [`MembershipThreadHandle::stop`]: the application's connect function did not return in time.
/// The thread does nothing more, and ends when that function returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectFuncStuck;

impl MembershipThreadHandle {
    /// Stops the thread and waits for it, at most for `timeout`. The wait can be long only if the thread is
    /// inside the application's connect function.
    pub fn stop(self, timeout: Duration) -> Result<(), ConnectFuncStuck> {
        // Sending fails only if the thread has already ended, for example after a panic.
        let _ = self.stop.send(());
        if !self.ended.wait(timeout) {
            return Err(ConnectFuncStuck);
        }
        if self.thread.join().is_err() {
            tracing::error!("internal error: the thread that updates the list of nodes has panicked");
        }
        Ok(())
    }
}

impl MembershipThread {
    /// Starts the thread. If `join_timeout` is set, waits until the server is a member of its cluster.
    pub fn start(self) -> Result<MembershipThreadHandle, node::Error> {
        let (joined, joined_guard) = ThreadEnd::with_guard();
        let (stop, stopped) = oneshot::channel();
        // Create the runtime on the new thread, because creating it here would leave thread-local data in the
        // application's thread.
        let (ended, guard) = ThreadEnd::with_guard();
        let run = move || {
            let _guard = guard;
            let report = move |outcome| joined_guard.finish(outcome);
            match runtime() {
                Ok(runtime) => runtime.block_on(self.run(report, stopped)),
                Err(error) => report(Err(node::Error::failed(format!(
                    "cannot create the async runtime of the node: {error}"
                )))),
            }
        };
        let thread = std::thread::Builder::new().name("dqlite/server".into()).spawn(run);
        let thread = thread
            .map_err(|error| node::Error::failed(format!("cannot start the thread of the node: {error}")))?;
        let running = MembershipThreadHandle { thread, ended, stop };
        joined.wait(Duration::MAX);
        match joined.take_result().unwrap_or_else(|| Err(node::Error::failed("internal error while joining")))
        {
            Ok(()) => Ok(running),
            Err(why) => {
                // The thread may still be inside a connect function. It will do nothing else once that
                // function returns.
                let _ = running.stop(Duration::from_millis(STOP_TIMEOUT_MS));
                Err(why)
            }
        }
    }

    async fn run(mut self, report: impl FnOnce(Result<(), node::Error>), stopped: oneshot::Receiver<()>) {
        let client = self.client();
        if let Some(limit) = self.join_timeout {
            let outcome = self.join(&client, Instant::now() + limit).await;
            let has_joined = outcome.is_ok();
            report(outcome);
            if !has_joined {
                return;
            }
        } else {
            report(Ok(()));
        }
        let files = self.files.clone();
        let scrub_period = self.scrub_period;
        let scrub = async {
            loop {
                files.scrub();
                sleep(scrub_period / 2).await;
            }
        };
        let refresh = async {
            let begin = Instant::now();
            loop {
                let before = self.observer.status().servers;
                let is_listed = self.refresh(&client).await.unwrap_or_else(|error| {
                    tracing::debug!(%error, "cannot update the list of nodes");
                    false
                });
                // Retry soon if this server still wants to become a voter, or if the cluster may not have
                // recorded its new address yet.
                let polls_fast = self.voters.is_some() || !is_listed && begin.elapsed() < FAST_POLL_PERIOD;
                let role_period = Duration::from_millis(ROLE_MANAGEMENT_PERIOD_MS);
                let period =
                    if polls_fast { role_period.min(self.refresh_period) } else { self.refresh_period };
                let _ = timeout(period, new_address(&mut self.observer, &before)).await;
            }
        };
        tokio::select! {
            _ = stopped => {}
            () = refresh => {}
            () = scrub, if !scrub_period.is_zero() => {}
        }
    }

    /// Creates a client that looks for the leader at this server's own node and at all other known addresses.
    fn client(&self) -> Client {
        let connect = self.connect.clone();
        let dialer = Dialer::new(move |address: String| {
            let connect = connect.clone();
            async move { connect.connect(&address).await.map_err(io::Error::other) }
        });
        let addresses = [&self.own.address].into_iter().chain(&self.known).chain(&self.join);
        let timeout = Duration::from_millis(SERVER_JOIN_TIMEOUT_MS);
        Client::builder(addresses).dialer(dialer).timeout(timeout).cluster(self.cluster).build()
    }

    /// Fetches and stores the list of servers. Until the first success, also asks to promote this server if
    /// the cluster has too few voters. Returns whether the list shows this server at its current address.
    async fn refresh(&mut self, client: &Client) -> Result<bool, client::Error> {
        let mut servers = client.servers().await?;
        let voters = servers.iter().filter(|server| server.role == Role::Voter).count();
        let is_spare = |server: &Server| server.id == self.own.id && server.role == Role::Spare;
        let wanted = self.voters.filter(|wanted| voters < *wanted as usize);
        if wanted.is_some() && servers.len() >= SERVERS_TO_REPLICATE && servers.iter().any(is_spare) {
            client.assign(self.own.id, Role::Voter).await?;
            if voters == 1 {
                // Promote a third server too. With two voters, the loss of either would stop the cluster.
                let third = servers.iter().find(|other| other.id != self.own.id && other.role != Role::Voter);
                if let Some(third) = third {
                    client.assign(third.id, Role::Voter).await?;
                }
            }
            servers = client.servers().await?;
        }
        self.voters = None;
        self.store_servers(&servers);
        Ok(servers.iter().any(|server| server.id == self.own.id && server.address == self.own.address))
    }

    /// Asks the leader to add this server, unless the server is already a member.
    async fn join(&mut self, client: &Client, deadline: Instant) -> Result<(), node::Error> {
        loop {
            // The client retries each request until its timeout, because the cluster may be electing a leader
            // or may be starting at the same time.
            let client = client.with_timeout(deadline - Instant::now());
            let servers = client.servers().await.map_err(node::Error::failed)?;
            if servers.iter().any(|server| server.id == self.own.id) {
                self.store_servers(&servers);
                return Ok(());
            }
            match client.add(self.own.id, &self.own.address).await {
                // Even if the outcome is unknown, the next iteration's list shows whether the server was
                // added.
                Ok(()) | Err(client::Error::Unknown(_)) => {}
                Err(client::Error::Sql(mut error)) => {
                    let remedy = self.former_self(&servers);
                    let obstacle = remedy.is_some().then_some(StartObstacle::AddressInCluster);
                    error.message.extend(remedy);
                    return Err(node::Error { obstacle, ..node::Error::failed(client::Error::Sql(error)) });
                }
                Err(error) => return Err(node::Error::failed(error)),
            }
        }
    }

    /// Returns advice for the operator if the cluster already has a server at this server's address. That is
    /// probably this server itself, from before it lost its data directory.
    fn former_self(&self, servers: &[Server]) -> Option<String> {
        let Server { id, address, .. } = servers.iter().find(|server| server.address == self.own.address)?;
        let all: Vec<&str> = servers.iter().map(|server| server.address.as_str()).collect();
        Some(format!(
            ": the cluster has node {id} at {address}. If that was this node before its directory was \
             lost, give it the list of all nodes to take its place ('dqlite serve --cluster {0}'), or run \
             'dqlite remove -s {0} {id}' first",
            all.join(",")
        ))
    }

    /// Passes the list of servers to the node and writes it to its file. A failed write is only logged,
    /// because the server works without the file, and the next update tries again.
    fn store_servers(&mut self, servers: &[Server]) {
        self.hints.set(&servers.iter().map(for_node).collect::<Vec<_>>());
        if let Err(error) = self.files.store_servers(servers) {
            tracing::warn!(%error, "cannot write the list of nodes");
        }
    }
}

/// Converts the client's description of a server to the Raft core's.
pub(super) fn for_node(server: &Server) -> raft::ConfiguredServer {
    raft::ConfiguredServer {
        id: raft::ServerId(server.id),
        address: server.address.clone(),
        role: server.role.into(),
    }
}

/// Waits until the node's configuration contains a server or an address that is not in `before`. Never
/// returns after the node has stopped.
async fn new_address(observer: &mut Observer, before: &[raft::ConfiguredServer]) {
    let is_known = |now: &raft::ConfiguredServer| {
        before.iter().any(|old| old.id == now.id && old.address == now.address)
    };
    while observer.status().servers.iter().all(is_known) {
        if !observer.changed().await {
            std::future::pending::<()>().await;
        }
    }
}

/// Creates the single-threaded async runtime for the thread `dqlite/server`.
pub(super) fn runtime() -> io::Result<Runtime> {
    runtime::Builder::new_current_thread().thread_name("dqlite/connect").enable_io().enable_time().build()
}
