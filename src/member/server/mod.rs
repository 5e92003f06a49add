//! `dqlite_server`: a node that creates or joins its cluster by itself, and stores the list of its servers.
//!
//! ```text
//! settings ─▶ start: files ─▶ node ─▶ server-info ─▶ join ─▶ node-store ─▶ running ─▶ stop ─┐
//!                 ▲                                                                        │
//!                 └────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Each start creates a new [`RawNode`]. The first start determines address and id and stores them in
//! [`files`]; later starts keep them, unless the server has moved. With the list of all servers, [`founding`]
//! determines the id. [`contact`](super::contact) joins the cluster and updates the list.

pub mod files;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::contact::RunningContact;
use super::founding;
use super::identity::{self, Form};
use super::scrub::OwnFiles;
use super::start::{self, Home, Identity, Setup};
use crate::client::server_list::files::FileError;
use crate::client::{self, Role};
use crate::config::{BOOTSTRAP_IDS, SERVER_JOIN_TIMEOUT_MS, STOP_TIMEOUT_MS};
use crate::net::addr::BindAddress;
use crate::net::advertised::{canonical, is_own, is_wildcard, resolve};
use crate::net::connect::Connect;
use crate::node::{self, ConnectFunc, RawNode, Rights, connect_with, generate_node_id};
use files::{Files, ServerInfo, is_line};

/// Server of a cluster. All methods may be called in any thread.
pub struct Server {
    path: PathBuf,
    settings: Mutex<Settings>,
    /// Id, or 0 before a start has determined it. Not in `running`, whose lock is held during the whole
    /// start.
    id: AtomicU64,
    /// Id of the process that has started the server, or 0.
    process: AtomicU32,
    running: Mutex<Option<Running>>,
}

#[derive(Clone)]
struct Settings {
    address: Option<String>,
    bind_address: Option<String>,
    auto_bootstrap: bool,
    auto_join: Vec<String>,
    join_timeout: Duration,
    member: Setup,
}

struct Running {
    node: Arc<RawNode>,
    contact: RunningContact,
}

/// Error of a server.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server is already running.
    #[error("the server runs already")]
    Running,
    /// The server is not running.
    #[error("the server does not run")]
    NotRunning,
    /// This process is a fork of the process that runs the server.
    #[error("the server was started by another process, of which this one is a fork")]
    Forked,
    /// The settings are incomplete or contradict each other.
    #[error("{0}")]
    Settings(&'static str),
    /// An address cannot be used.
    #[error("{0}")]
    Address(String),
    /// The directory contains a list of servers, but the identity of this server is missing.
    #[error("there is a node-store but no server-info in {}: who this server is was lost", path.display())]
    OwnInfoLost {
        /// Directory of the server.
        path: PathBuf,
    },
    /// The directory contains the data of another server.
    #[error("no server-info in {}, but the data of a node: {reason}", path.display())]
    ForeignDirectory {
        /// Directory of the server.
        path: PathBuf,
        /// Difference between the data and this server.
        reason: String,
    },
    /// Error of a file in the directory.
    #[error(transparent)]
    File(#[from] FileError),
    /// The server is stopped, except for a thread that waits for the connect function of the application.
    #[error("the server takes no part any more, but is not gone: the connect function has not returned")]
    NotGone,
    /// Error of the node.
    #[error(transparent)]
    RawNode(#[from] node::Error),
    /// The cluster cannot be reached, or refuses this server.
    #[error("cannot join the cluster: {0}")]
    Join(String),
    /// The server has neither founded nor found its cluster.
    #[error("cannot found or join the cluster: {0}")]
    Founding(#[from] founding::Error),
    /// The server has a cluster of its own, and this listed server has another one.
    #[error(
        "this server has created a cluster of its own at an earlier start, and cannot join that of {0}. Its \
         directory has the only copy of its data. To join, rename the directory and keep it, and start with \
         a new one; to serve its data, start it without the list of servers"
    )]
    OtherCluster(String),
    /// The server has another address, and may still run at its former one.
    #[error("{0}")]
    Copy(String),
}

impl Server {
    /// Creates a server that stores its files in an existing directory. Does not access the directory yet.
    pub fn new(path: &Path) -> Server {
        let mut member = Setup::new(Connect::TcpWithNames);
        // A start needs a leader within its time limit, which has no room for a timeout and a split vote.
        member.settings.campaigns_at_start = true;
        let settings = Settings {
            address: None,
            bind_address: None,
            auto_bootstrap: false,
            auto_join: Vec::new(),
            join_timeout: Duration::from_millis(SERVER_JOIN_TIMEOUT_MS),
            member,
        };
        Server {
            path: absolute(path),
            settings: Mutex::new(settings),
            id: AtomicU64::new(0),
            process: AtomicU32::new(0),
            running: Mutex::default(),
        }
    }

    /// Returns the directory of the server.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Sets the address at which other servers reach this one. This and the other settings apply from the
    /// next start on.
    pub fn set_address(&self, address: &str) {
        self.settings.lock().address = Some(address.to_owned());
    }

    /// Sets the address on which the server listens, if it is different.
    pub fn set_bind_address(&self, address: &str) {
        self.settings.lock().bind_address = Some(address.to_owned());
    }

    /// Sets whether the first start creates a cluster.
    pub fn set_auto_bootstrap(&self, on: bool) {
        self.settings.lock().auto_bootstrap = on;
    }

    /// Adds servers through which the first start joins a cluster.
    pub fn add_auto_join(&self, addresses: Vec<String>) {
        self.settings.lock().auto_join.extend(addresses);
    }

    /// Sets the list of all servers, with which the first start founds the cluster or joins it. An empty list
    /// turns this off.
    pub fn set_cluster(&self, addresses: Vec<String>) {
        self.settings.lock().member.cluster = addresses;
    }

    /// Replaces the built-in function for TCP connections. `None` restores it.
    pub fn set_connect_func(&self, connect: Option<ConnectFunc>) {
        self.settings.lock().member.connect =
            if connect.is_some() { connect_with(connect) } else { Connect::TcpWithNames };
    }

    /// Encrypts all connections: see [`RawNode::set_tls`].
    pub fn set_tls(&self, certificate: &Path, key: &Path) {
        self.settings.lock().member.tls = Some([certificate, key].map(absolute));
    }

    /// Gives rights to the clients with this name in their certificate: see [`RawNode::set_tls_access`].
    pub fn set_tls_access(&self, name: &str, rights: Rights) {
        let granted = &mut self.settings.lock().member.access;
        granted.retain(|(other, _)| other != name);
        granted.push((name.to_owned(), rights));
    }

    /// Sets the address for metrics: see [`RawNode::set_metrics_address`].
    pub fn set_metrics_address(&self, address: &str) {
        self.settings.lock().member.metrics_address = Some(address.to_owned());
    }

    /// Enables the management of roles while this server is the leader: see
    /// [`RawNode::enable_role_management`].
    pub fn enable_role_management(&self) {
        self.settings.lock().member.live.manages_roles = true;
    }

    /// Sets the time between two updates of the list of servers.
    #[cfg(feature = "internals")]
    pub fn set_refresh_period(&self, period: Duration) {
        self.settings.lock().member.refresh_period = period;
    }

    /// Sets the time in which a start must reach the leader.
    #[cfg(feature = "internals")]
    pub fn set_join_timeout(&self, timeout: Duration) {
        self.settings.lock().join_timeout = timeout;
    }

    /// Returns the id of the server, or 0 before the first start has determined it.
    pub fn id(&self) -> u64 {
        self.id.load(Ordering::Relaxed)
    }

    /// Starts the node and joins the cluster. If this fails, the server is not running, but the directory may
    /// contain its identity for the next start.
    pub fn start(&self) -> Result<(), Error> {
        let _signal = crate::node::FileSizeSignalBlock::begin();
        let mut running = self.running.lock();
        if running.is_some() {
            return Err(Error::Running);
        }
        let settings = self.settings.lock().clone();
        settings.check()?;
        let identity = self.identity(&settings)?;
        let must_find_place = identity.is_new && !settings.member.cluster.is_empty();
        self.id.store(if must_find_place { 0 } else { identity.own.id }, Ordering::Relaxed);
        if settings.address.as_ref().is_some_and(|address| *address != identity.own.address) {
            tracing::warn!(address = identity.own.address, "a server keeps its address while it can use it");
        }
        let home = ServerHome { server: self, settings: &settings };
        let started = settings.member.start(&home, identity, &AtomicBool::new(false));
        let started = started.map_err(|error| self.error(error))?;
        let files = Files::new(&self.path);
        let store = Box::new(move |servers: &[_]| files.write_node_store(servers));
        let files = OwnFiles::new(&started, &self.path, Form::Lines, store);
        // Servers that have moved must find each other before they elect a leader.
        let attempts = if started.identity.former_address.is_some() { 2 } else { 1 };
        let join_timeout = Some(attempts * settings.join_timeout);
        // If this fails, the node is dropped, which stops it.
        let contact = started.contact(files, settings.auto_join, join_timeout, None);
        let contact = contact.map_err(|error| Error::Join(error.message))?;
        self.process.store(std::process::id(), Ordering::Relaxed);
        *running = Some(Running { node: Arc::new(started.node), contact });
        Ok(())
    }

    /// Returns the stored identity, or a new one. Writes nothing.
    fn identity(&self, settings: &Settings) -> Result<Identity, Error> {
        let (stored, known) = identity::of_server(&self.path, settings.address.as_deref())?;
        let is_new = stored.is_none();
        let ServerInfo { id, address } = match stored {
            Some(own) => own,
            None if known.is_some() => return Err(Error::OwnInfoLost { path: self.path.clone() }),
            None => new_server(settings)?,
        };
        let (address, former_address) = match settings.moved_from(&address) {
            Some(new) => (new.to_owned(), Some(address)),
            None => (address, None),
        };
        let own = client::Server { id, address, role: Role::Voter };
        // The files do not say whether the server has joined. Each start asks the leader.
        Ok(Identity {
            own,
            known: known.unwrap_or_default(),
            is_new,
            must_join: false,
            former_address,
            has_lost_list: false,
        })
    }

    fn error(&self, error: start::Error) -> Error {
        match error {
            start::Error::Address(text) => Error::Address(text),
            start::Error::Certificate(error) | start::Error::Node(error) => error.into(),
            start::Error::File(error) => error.into(),
            start::Error::Founding(error) => error.into(),
            start::Error::ForeignDirectory(reason) => {
                Error::ForeignDirectory { path: self.path.clone(), reason }
            }
            start::Error::Copy(text) => Error::Copy(text),
            start::Error::OtherCluster(other) => Error::OtherCluster(other),
        }
    }

    /// See [`RawNode::handover`].
    pub fn handover(&self) -> Result<(), Error> {
        // The lock is not held during the handover, so that the server can be stopped.
        let node = self.running.lock().as_ref().map(|running| running.node.clone());
        Ok(node.ok_or(Error::NotRunning)?.handover()?)
    }

    /// See [`RawNode::check_process`].
    pub fn check_process(&self) -> Result<(), Error> {
        match self.process.load(Ordering::Relaxed) {
            0 => Ok(()),
            process if process == std::process::id() => Ok(()),
            _ => Err(Error::Forked),
        }
    }

    /// Stops the server, which can be started again. If several threads call this, one stops it and the
    /// others get an error.
    pub fn stop(&self) -> Result<(), Error> {
        self.check_process()?;
        let mut running = self.running.lock();
        let Running { node, contact } = running.take().ok_or(Error::NotRunning)?;
        let contact = contact.stop(Duration::from_millis(STOP_TIMEOUT_MS));
        node.stop()?;
        contact.map_err(|_| Error::NotGone)
    }
}

/// Directory of a server during its start.
struct ServerHome<'a> {
    server: &'a Server,
    settings: &'a Settings,
}

impl Home for ServerHome<'_> {
    const FORM: Form = Form::Lines;

    fn directory(&self) -> &Path {
        &self.server.path
    }

    fn listen_address(&self, address: &str) -> Result<String, String> {
        match &self.settings.bind_address {
            Some(address) => resolve(address),
            None => resolve(address).map_err(|cause| {
                format!(
                    "{cause}. If a router or a service leads from that name to this machine, give \
                     dqlite_server_set_bind_address an address of this machine"
                )
            }),
        }
    }

    fn also_known(&self) -> &[String] {
        &self.settings.member.cluster
    }

    fn write_place(&self, identity: &mut Identity) -> Result<(), FileError> {
        self.write_identity(identity)?;
        Files::new(self.directory()).write_node_store(&identity.known)?;
        self.server.id.store(identity.own.id, Ordering::Relaxed);
        Ok(())
    }

    fn write_address(&self, identity: &Identity) -> Result<(), FileError> {
        self.write_identity(identity)
    }

    fn named(&self) -> Vec<String> {
        [&self.settings.member.cluster[..], &self.settings.auto_join].concat()
    }

    fn write_identity(&self, identity: &Identity) -> Result<(), FileError> {
        let own = ServerInfo { id: identity.own.id, address: identity.own.address.clone() };
        Files::new(self.directory()).write_server_info(&own)
    }
}

impl Settings {
    /// Returns the new address of a server that has the address `stored`, if it has moved. C ignores another
    /// address, and programs may rely on that. So it takes a further sign: the server listens there, the list
    /// of its cluster has only the new one, or this machine does not have the stored one.
    fn moved_from(&self, stored: &str) -> Option<&str> {
        let new =
            self.address.as_deref().filter(|new| *new != stored && is_line(new) && !is_wildcard(new))?;
        let is_listed = |address| self.member.cluster.iter().any(|listed| listed == address);
        let has_moved = self.bind_address.as_deref() == Some(new)
            || is_listed(new) && !is_listed(stored)
            || self.member.connect.is_built_in() && !is_own(stored);
        has_moved.then_some(new)
    }

    /// Refuses more than one way to get a cluster, and listed addresses that can never answer.
    fn check(&self) -> Result<(), Error> {
        if self.auto_bootstrap && !self.auto_join.is_empty() {
            return Err(Error::Settings("auto-bootstrap and auto-join exclude each other"));
        }
        if !self.member.cluster.is_empty() && (self.auto_bootstrap || !self.auto_join.is_empty()) {
            return Err(Error::Settings("dqlite_server_set_cluster excludes auto-bootstrap and auto-join"));
        }
        if self.member.tls.is_none() && !self.member.access.is_empty() {
            return Err(Error::Settings("dqlite_server_set_tls_access needs dqlite_server_set_tls"));
        }
        for address in self.member.addresses_to_check() {
            let problem = match address.parse() {
                Ok(BindAddress::Tcp(_)) => None,
                Ok(_) => Some("a Unix socket needs a connect function"),
                Err(_) => canonical(address).err(),
            };
            if let Some(why) = problem {
                let text = format!("{address:?} in dqlite_server_set_cluster is not HOST:PORT: {why}");
                return Err(Error::Address(text));
            }
        }
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.check_process().is_err() {
            // The threads do not exist in this process, so they cannot be joined.
            std::mem::forget(self.running.get_mut().take());
            return;
        }
        // Stops a running server. Its result cannot be returned here.
        let _ = self.stop();
    }
}

/// Returns a path that stays right if the host changes its working directory.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns the identity of a new server according to the settings.
fn new_server(settings: &Settings) -> Result<ServerInfo, Error> {
    let address = settings.address.as_ref().filter(|address| is_line(address));
    let address = address.ok_or(Error::Settings("no address set: call dqlite_server_set_address first"))?;
    if !settings.auto_bootstrap && settings.auto_join.is_empty() && settings.member.cluster.is_empty() {
        return Err(Error::Settings(
            "the first start needs a cluster: call dqlite_server_set_cluster with all its servers, or \
             dqlite_server_set_auto_bootstrap to found one, or dqlite_server_set_auto_join to join one",
        ));
    }
    let [_, bootstrap_id] = BOOTSTRAP_IDS;
    let id = if settings.auto_bootstrap { bootstrap_id } else { generate_node_id(address.as_bytes()) };
    Ok(ServerInfo { address: address.clone(), id })
}
