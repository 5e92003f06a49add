//! Provides [`Node`], the public Rust API with which an application runs a dqlite server inside its own
//! process.
//!
//! The underlying `node::RawNode`, which the C API exposes directly, leaves cluster management to the
//! application. `Node` takes care of it. It bootstraps or joins its cluster, promotes and demotes servers so
//! that the configured number of them vote, and provides a client for SQL. When it is stopped, it first
//! performs a handover: it passes its leadership and its role, such as voter, to other servers, so that the
//! cluster continues without waiting for an election timeout.
//!
//! ```text
//! builder ─▶ read id from files ─▶ start RawNode ─▶ join ─▶ running ─▶ handover ─▶ stopped
//! ```
//!
//! Starting and stopping block, so they run on dedicated threads. The async functions only wait for those
//! threads, and therefore work in any async runtime.
//!
//! * `builder` holds the settings, and `start` turns them into a running node.
//! * [`files`] stores the server's id and the list of servers, in the format of go-dqlite (Canonical's Go
//!   library).
//! * `events` reports changes of the leader and of the cluster to the application.
//! * [`membership_thread`](crate::member::membership_thread), which the C API uses too, joins the cluster and
//!   refreshes the list of servers.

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
use crate::member::membership_thread::MembershipThreadHandle;
use crate::node::{self, ObservedStatus, Observer};
use crate::raft;
pub use builder::NodeBuilder;
pub use events::{Event, Events};
use files::StoredServerList;

/// A server of a dqlite cluster that runs inside this process, and gives it access to replicated SQLite
/// databases.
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
/// The first start waits until the command `dqlite init` creates the cluster; see
/// [`NodeBuilder::auto_bootstrap`]. All methods may be called from any thread and in any async runtime.
///
/// # Stopping
///
/// **Call [`Node::stop`] before the application exits.** The node then hands over its leadership and its
/// role, and the other servers continue without a pause.
///
/// A `Node` that is merely dropped stops in the background, without a handover. If the process exits before
/// that has finished, the effect is that of a crash. No acknowledged transaction is lost in either case. But
/// if this server was the leader, the other servers must first notice that it is gone, and the data directory
/// cannot be used again until the node has finished stopping.
pub struct Node {
    running: Option<Arc<RunningAppNode>>,
}

/// An error from starting or stopping a [`Node`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// A setting is invalid, or conflicts with another setting or with the content of the data directory.
    #[error("{0}")]
    Setting(String),
    /// A file in the data directory cannot be used, or the directory belongs to another server.
    #[error("{0}")]
    Directory(String),
    /// The cluster could not be reached or bootstrapped in time, or it refused this server. The next start
    /// tries again.
    #[error("cannot join the cluster: {0}")]
    Join(String),
    /// The node failed to start, had already halted because of a fault, or did not stop in time.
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

/// A started node, with its client and the thread that keeps its list of servers current.
struct RunningAppNode {
    id: u64,
    address: String,
    metrics: Option<SocketAddr>,
    servers: StoredServerList,
    node: node::RawNode,
    observer: Observer,
    client: Client,
    /// The thread that keeps the list of servers current. `None` once the node has been stopped.
    contact: Mutex<Option<MembershipThreadHandle>>,
}

impl Node {
    /// Returns a builder for a node that keeps its data in `directory`, and that other servers reach at
    /// `address`.
    ///
    /// Each node needs its own directory, which is created if it does not exist.
    ///
    /// The address has the form `10.0.0.1:9001` or `db-1.example.org:9001`. A host name is looked up for each
    /// connection. Servers that run C dqlite (Canonical's original implementation) accept only numeric
    /// addresses. If a later start uses a different address, the node informs its cluster.
    ///
    /// With port 0, as in `127.0.0.1:0` for tests, the kernel chooses a free port at the first start.
    /// [`Node::address`] returns that port, and later starts with the same directory use it again.
    pub fn builder(directory: impl AsRef<Path>, address: impl ToString) -> NodeBuilder {
        NodeBuilder::new(directory.as_ref(), address.to_string())
    }

    fn running(&self) -> &RunningAppNode {
        self.running.as_ref().expect("only dropping a node takes this")
    }

    /// Returns the id that identifies this server within its cluster.
    pub fn id(&self) -> u64 {
        self.running().id
    }

    /// Returns the address at which other servers and clients reach this server. If the node was built with
    /// port 0, the address contains the port that the kernel chose.
    pub fn address(&self) -> &str {
        &self.running().address
    }

    /// Returns the address on which the node serves metrics, or `None` if [`NodeBuilder::metrics_on`] was not
    /// called. If that call had port 0, the address contains the port that the kernel chose.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.running().metrics
    }

    /// Returns the absolute path of this server's data directory.
    pub fn directory(&self) -> &Path {
        self.running().servers.files().directory()
    }

    /// Returns a handle to the cluster's database `name`. If the database does not exist, the first write
    /// creates it.
    ///
    /// SQL is executed on the leader, whichever server that is, and calls follow the leader when it changes.
    /// Each connection belongs to the tokio runtime that uses it.
    pub fn database(&self, name: &str) -> Database {
        self.running().client.database(name)
    }

    /// Returns the servers of the cluster and their roles, as far as this server knows them.
    ///
    /// A spare does not receive the Raft log, and instead asks the leader for the list every 30 s. So on a
    /// spare the result can be that old.
    pub fn servers(&self) -> Vec<Server> {
        self.running().servers()
    }

    /// Returns the address of the leader, or `None` if this server knows of no leader, as during an election.
    pub fn leader(&self) -> Option<String> {
        self.status().leader.map(|leader| leader.address)
    }

    /// Returns whether this server believes that it is the leader.
    pub fn is_leader(&self) -> bool {
        self.status().leader.is_some_and(|leader| leader.id.0 == self.id())
    }

    /// Returns a new stream of this node's events. The first events of each stream describe the current
    /// state.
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

    /// Returns why the HTTP endpoint `/readyz` would report this node as not ready, or `None` if it is ready.
    pub(crate) fn why_not_ready(&self) -> Option<crate::node::progress::NotReady> {
        self.running().observer.why_not_ready()
    }

    fn status(&self) -> ObservedStatus {
        self.running().observer.clone().status()
    }

    /// Stops the node gracefully.
    ///
    /// First another server takes over the leadership. If there is a stand-by or spare that can be promoted,
    /// it takes over this server's role. Then all connections are closed and the data directory is unlocked.
    ///
    /// This usually takes a fraction of a second. It takes up to 16 s if the other servers do not answer, and
    /// up to 20 s more if something cannot be interrupted, such as I/O on a disk that does not respond.
    /// Stopping a node that is already stopped does nothing. Dropping the future does not cancel the stop.
    ///
    /// # Errors
    /// Returns [`NodeError::Node`] if something could not be interrupted, or if the node had already halted,
    /// for example because its disk failed. The node is stopped in both cases. A failed handover is not an
    /// error.
    pub async fn stop(&self) -> Result<(), NodeError> {
        let running = self.running.clone();
        let stop = move || match running {
            Some(running) => running.stop(),
            None => Ok(()),
        };
        on_thread("dqlite/stop", stop).await?
    }

    /// Like [`Node::stop`], but blocks the calling thread.
    pub fn stop_blocking(&self) -> Result<(), NodeError> {
        self.running().stop()
    }
}

impl RunningAppNode {
    fn servers(&self) -> Vec<Server> {
        let servers = self.observer.clone().status().servers;
        let receives_log = servers.iter().any(|own| own.id.0 == self.id && own.role != raft::RaftRole::Spare);
        if receives_log { servers.into_iter().map(Server::from).collect() } else { self.servers.servers() }
    }

    fn stop(&self) -> Result<(), NodeError> {
        let _signal = crate::node::FileSizeSignalBlock::begin();
        self.node.check_process()?;
        let mut contact = self.contact.lock();
        let Some(contact) = contact.take() else { return Ok(()) };
        let status = self.observer.clone().status();
        if self.needs_handover(&status)
            && let Err(error) = self.node.handover()
        {
            tracing::info!(%error, "not everything could be handed over before the stop");
        }
        let contact = contact.stop(Duration::from_millis(STOP_TIMEOUT_MS));
        let servers = self.servers();
        if !servers.is_empty()
            && let Err(error) = self.servers.replace(&servers)
        {
            tracing::warn!(%error, "cannot write the list of nodes");
        }
        self.node.stop()?;
        contact.map_err(|_| NodeError::Node("the connect function has not returned".into()))
    }

    /// Whether a handover is worth attempting before the stop. That is the case if the cluster has other
    /// servers and:
    ///
    /// * this server is the leader, or
    /// * some server has a lower role than this server, and so can take over its role.
    ///
    /// In all other cases a handover would only wait for servers that may be stopping too.
    fn needs_handover(&self, status: &ObservedStatus) -> bool {
        let own = status.servers.iter().find(|server| server.id.0 == self.id);
        let leads = status.leader.as_ref().is_some_and(|leader| leader.id.0 == self.id);
        let is_below = |other: &raft::ConfiguredServer| {
            own.is_some_and(|own| other.role.steps_below_voter() > own.role.steps_below_voter())
        };
        status.servers.len() > 1 && (leads || status.servers.iter().any(is_below))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let Some(running) = self.running.take() else { return };
        if running.node.check_process().is_err() {
            // This process is a fork. The node belongs to the parent, and its threads do not exist here.
            std::mem::forget(running);
            return;
        }
        // Stopping blocks, and this may be a thread of an async runtime, so stop on a new thread. If the
        // thread cannot be started, the closure is dropped here, which stops the node after all.
        let _ = std::thread::Builder::new().name("dqlite/stop".into()).spawn(move || drop(running));
    }
}

/// Runs the blocking function `work` on a new thread, and waits for its result in any async runtime. If the
/// future is dropped, `work` continues and its result is discarded.
async fn on_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NodeError> {
    let (done, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
        let _ = done.send(work());
    });
    thread.map_err(|error| NodeError::Node(format!("cannot start a thread: {error}")))?;
    result.await.map_err(|_| NodeError::Node("internal error: the thread has panicked".into()))
}
