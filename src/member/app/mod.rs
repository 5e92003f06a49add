//! Rust API of a node: [`Node`], the service that a program adds to itself. It creates or joins its cluster,
//! keeps the roles of the servers as they should be, and gives up its duties when it stops.
//!
//! ```text
//! builder ─▶ files ─▶ node::RawNode ─▶ join ─▶ running ─▶ handover ─▶ stopped
//! ```
//!
//! The files in the directory are those of go-dqlite's package `app`, see [`files`]. The machine below is
//! `node::RawNode`, which C programs use directly; the connection to the cluster is
//! that of a `dqlite_server` ([`contact`](crate::member::contact)).
//!
//! Starting and stopping block, so they run on threads of their own. The async functions only wait for them
//! and therefore work in every async runtime.

mod builder;
mod events;
mod files;
mod start;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::client::server_list::files::FileError;
use crate::client::{Client, Database, Server};
use crate::config::STOP_TIMEOUT_MS;
use crate::member::contact::RunningContact;
use crate::node::{self, Observer, Status};
use crate::raft;
pub use builder::NodeBuilder;
pub use events::{Event, Events};
use files::ServerList;

/// Server of a cluster that runs inside this program: a replicated SQLite database.
///
/// ```no_run
/// use dqlite::{Node, params};
///
/// # async fn example(name: &str) -> Result<(), Box<dyn std::error::Error>> {
/// let servers = ["10.0.0.1:9001", "10.0.0.2:9001", "10.0.0.3:9001"];
/// let node = Node::builder("/var/lib/myapp", servers[0]).cluster(servers).start().await?;
/// let db = node.database("app");
/// db.execute("INSERT INTO visits(at, who) VALUES (datetime(), ?)", params![name]).await?;
/// node.stop().await?;
/// # Ok(())
/// # }
/// ```
///
/// All methods may be called from every thread and in every async runtime.
///
/// **Call [`Node::stop`] before the program ends.** The other servers then continue without a pause. A node
/// that is dropped stops in the background and hands nothing over; if the program ends earlier, this is the
/// same as a crash. No acknowledged transaction is lost in either case, but the others must first notice that
/// the leader is gone, and the directory can only be used again when the node has ended.
pub struct Node {
    running: Option<Arc<Running>>,
}

/// Reason why a node could not be started or stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// A setting is not allowed, or contradicts another one or the directory.
    #[error("{0}")]
    Setting(String),
    /// A file in the directory cannot be used, or the directory belongs to another server.
    #[error("{0}")]
    Directory(String),
    /// The cluster could not be reached or founded in time, or refuses this server. The next start tries
    /// again.
    #[error("cannot join the cluster: {0}")]
    Join(String),
    /// The node could not start, had stopped working before, or did not end in time.
    #[error("{0}")]
    Node(String),
}

impl From<node::Error> for NodeError {
    fn from(error: node::Error) -> NodeError {
        match error.kind {
            node::ErrorKind::Misuse => NodeError::Setting(error.message),
            node::ErrorKind::Failed => NodeError::Node(error.message),
        }
    }
}

impl From<FileError> for NodeError {
    fn from(error: FileError) -> NodeError {
        NodeError::Directory(error.to_string())
    }
}

/// Node with its connection to the cluster.
struct Running {
    id: u64,
    address: String,
    metrics: Option<SocketAddr>,
    servers: ServerList,
    node: node::RawNode,
    observer: Observer,
    client: Client,
    /// Connection to the cluster. `None` once the node was stopped.
    contact: Mutex<Option<RunningContact>>,
}

impl Node {
    /// Begins with the two things that every node needs: a directory of its own, and the address at which
    /// other servers reach it, as in `10.0.0.1:9001` or `db-1.example.org:9001`. If the address changes, the
    /// node tells its cluster. Names are looked up for each connection; servers of the C library accept
    /// numbers only. The directory is created if it does not exist.
    ///
    /// With port 0, as in `127.0.0.1:0` for tests, the kernel chooses a free port at the first start.
    /// [`Node::address`] returns it, and later starts with this directory use it again.
    pub fn builder(directory: impl AsRef<Path>, address: impl ToString) -> NodeBuilder {
        NodeBuilder::new(directory.as_ref(), address.to_string())
    }

    fn running(&self) -> &Running {
        self.running.as_ref().expect("only dropping a node takes this")
    }

    /// Returns the id of this server in its cluster.
    pub fn id(&self) -> u64 {
        self.running().id
    }

    /// Returns the address of this server.
    pub fn address(&self) -> &str {
        &self.running().address
    }

    /// Returns the address on which the node answers requests for metrics, if it does. With port 0 in
    /// [`NodeBuilder::metrics_on`], it has the port that the kernel has chosen.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.running().metrics
    }

    /// Returns the directory of this server.
    pub fn directory(&self) -> &Path {
        self.running().servers.files().directory()
    }

    /// Returns a database of the cluster, which is created when something is written to it. The leader
    /// executes all SQL, whichever server that is, and calls follow it when it changes. Connections belong to
    /// the tokio runtime that uses them.
    pub fn database(&self, name: &str) -> Database {
        self.running().client.database(name)
    }

    /// Returns the servers of the cluster with their roles, as far as this server knows them. The leader
    /// sends no changes to a spare, which therefore asks every 30 s.
    pub fn servers(&self) -> Vec<Server> {
        self.running().servers()
    }

    /// Returns the address of the leader, if this server knows it. During an election there is none.
    pub fn leader(&self) -> Option<String> {
        self.status().leader.map(|leader| leader.address)
    }

    /// Whether this server is the leader, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.status().leader.is_some_and(|leader| leader.id.0 == self.id())
    }

    /// Returns the events of this node. The first ones describe the present state. Each call returns another
    /// stream.
    ///
    /// ```no_run
    /// # async fn example(node: dqlite::Node) {
    /// let mut events = node.events();
    /// while let Some(event) = events.next().await {
    ///     match event {
    ///         dqlite::Event::LeadershipGained => println!("this server leads"),
    ///         dqlite::Event::DiskSpaceLow => println!("writes fail until there is space on the disk"),
    ///         other => println!("{other:?}"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn events(&self) -> Events {
        Events::new(self.id(), self.running().observer.clone())
    }

    /// Returns the reason that `/readyz` would give.
    pub(crate) fn why_not_ready(&self) -> Option<String> {
        self.running().observer.why_not_ready()
    }

    fn status(&self) -> Status {
        self.running().observer.clone().status()
    }

    /// Stops the node. Another server takes over the leadership and, if there is one without it, the role of
    /// this server. Then all connections are closed and the directory is free again.
    ///
    /// This takes a fraction of a second as a rule, at most 16 s if the other servers do not answer, and 20 s
    /// more if something cannot be interrupted, for instance a disk that does not respond. If the node was
    /// stopped already, nothing happens. A future that is dropped does not interrupt the stop.
    ///
    /// # Errors
    /// [`NodeError::Node`] if something could not be interrupted, or if the node had stopped working before,
    /// for instance because its disk failed. The node is stopped in both cases. That nothing could be handed
    /// over is no error.
    pub async fn stop(&self) -> Result<(), NodeError> {
        let running = self.running.clone();
        on_thread("dqlite/stop", move || running.map_or(Ok(()), |running| running.stop())).await?
    }

    /// Does the same as [`Node::stop`] and blocks the calling thread.
    pub fn stop_blocking(&self) -> Result<(), NodeError> {
        self.running().stop()
    }
}

impl Running {
    fn servers(&self) -> Vec<Server> {
        let servers = self.observer.clone().status().servers;
        match servers.iter().any(|own| own.id.0 == self.id && own.role != raft::Role::Spare) {
            true => servers.into_iter().map(Server::from).collect(),
            false => self.servers.servers(),
        }
    }

    fn stop(&self) -> Result<(), NodeError> {
        let _signal = crate::node::FileSizeSignalBlock::begin();
        self.node.check_process()?;
        let mut contact = self.contact.lock();
        let Some(contact) = contact.take() else { return Ok(()) };
        let status = self.observer.clone().status();
        if self.has_duties(&status) {
            if let Err(error) = self.node.handover() {
                tracing::info!(%error, "not everything could be handed over before the stop");
            }
        }
        let contact = contact.stop(Duration::from_millis(STOP_TIMEOUT_MS));
        let servers = self.servers();
        if !servers.is_empty() {
            if let Err(error) = self.servers.replace(&servers) {
                tracing::warn!(%error, "cannot write the list of servers");
            }
        }
        self.node.stop()?;
        contact.map_err(|_| NodeError::Node("the connect function has not returned".into()))
    }

    /// Whether another server could take something over: the leadership, or the role of a voter or stand-by.
    /// One of two voters leaves the voting to the other. Otherwise a handover would only wait for servers
    /// that may be stopping, too.
    fn has_duties(&self, status: &Status) -> bool {
        let own = status.servers.iter().find(|server| server.id.0 == self.id);
        let leads = status.leader.as_ref().is_some_and(|leader| leader.id.0 == self.id);
        let is_below = |other: &raft::Server| {
            own.is_some_and(|own| other.role.steps_below_voter() > own.role.steps_below_voter())
        };
        let voters = status.servers.iter().filter(|server| server.role == raft::Role::Voter).count();
        let is_one_of_two = voters == 2 && own.is_some_and(|own| own.role == raft::Role::Voter);
        status.servers.len() > 1 && (leads || is_one_of_two || status.servers.iter().any(is_below))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let Some(running) = self.running.take() else { return };
        if running.node.check_process().is_err() {
            // The node belongs to the parent of this process, and its threads do not exist here.
            std::mem::forget(running);
            return;
        }
        // Stopping blocks, which the thread of an async runtime must not do. If the system refuses a thread,
        // the closure is dropped here, and the node with it.
        let _ = std::thread::Builder::new().name("dqlite/stop".into()).spawn(move || drop(running));
    }
}

/// Runs `work`, which blocks, on a thread of its own, and waits for it in any async runtime. If the future is
/// dropped, the work continues and its result is dropped.
async fn on_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NodeError> {
    let (done, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.into()).spawn(move || drop(done.send(work())));
    thread.map_err(|error| NodeError::Node(format!("cannot start a thread: {error}")))?;
    result.await.map_err(|_| NodeError::Node("internal error: the thread has panicked".into()))
}
