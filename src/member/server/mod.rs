//! `dqlite_server`: a node that creates or joins its cluster by itself, and stores the list of its servers.
//!
//! ```text
//! settings ─▶ start: files ─▶ node ─▶ server-info ─▶ join ─▶ node-store ─▶ running ─▶ stop ─┐
//!                 ▲                                                                        │
//!                 └────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Each start creates a new [`RawNode`]. The first start determines address and id and stores them in
//! [`files`]; later starts ignore these settings. With the list of all servers, [`founding`] determines the
//! id. [`contact`] joins the cluster and updates the list.

pub mod files;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::contact::{Contact, RunningContact};
use super::founding::{self, Founding};
use super::identity;
use crate::client::server_list::files::FileError;
use crate::config::{
    BOOTSTRAP_IDS, NODE_JOIN_TIMEOUT_MS, SERVER_JOIN_TIMEOUT_MS, SERVER_REFRESH_PERIOD_MS, STOP_TIMEOUT_MS,
};
use crate::net::addr::BindAddress;
use crate::net::connect::Connect;
use crate::node::{self, ConnectFunc, RawNode, connect_with, generate_node_id};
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
    cluster: Vec<String>,
    connect: Connect,
    manages_roles: bool,
    refresh_period: Duration,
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
}

impl Server {
    /// Creates a server that stores its files in an existing directory. Does not access the directory yet.
    pub fn new(path: &Path) -> Server {
        let settings = Settings {
            address: None,
            bind_address: None,
            auto_bootstrap: false,
            auto_join: Vec::new(),
            cluster: Vec::new(),
            connect: Connect::Tcp,
            manages_roles: false,
            refresh_period: Duration::from_millis(SERVER_REFRESH_PERIOD_MS),
        };
        Server {
            // The host may change its working directory later.
            path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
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
        self.settings.lock().cluster = addresses;
    }

    /// Replaces the built-in function for TCP connections. `None` restores it.
    pub fn set_connect_func(&self, connect: Option<ConnectFunc>) {
        self.settings.lock().connect = connect_with(connect);
    }

    /// Enables the management of roles while this server is the leader: see
    /// [`RawNode::enable_role_management`].
    pub fn enable_role_management(&self) {
        self.settings.lock().manages_roles = true;
    }

    /// Sets the time between two updates of the list of servers.
    #[cfg(feature = "internals")]
    pub fn set_refresh_period(&self, period: Duration) {
        self.settings.lock().refresh_period = period;
    }

    /// Returns the id of the server, or 0 before the first start has determined it.
    pub fn id(&self) -> u64 {
        self.id.load(Ordering::Relaxed)
    }

    /// Starts the node and joins the cluster. If this fails, the server is not running, but the directory may
    /// contain its identity for the next start.
    pub fn start(&self) -> Result<(), Error> {
        let mut running = self.running.lock();
        if running.is_some() {
            return Err(Error::Running);
        }
        let settings = self.settings.lock().clone();
        settings.check()?;
        let files = Files::new(&self.path);
        let (stored, known) = identity::of_server(&self.path, settings.address.as_deref())?;
        let mut own = match &stored {
            Some(own) => own.clone(),
            None if known.is_some() => return Err(Error::OwnInfoLost { path: self.path.clone() }),
            None => new_server(&settings)?,
        };
        let must_find_place = stored.is_none() && !settings.cluster.is_empty();
        self.id.store(if must_find_place { 0 } else { own.id }, Ordering::Relaxed);
        if settings.address.as_ref().is_some_and(|address| *address != own.address) {
            tracing::warn!(address = own.address, "a server keeps the address of its first start");
        }
        let mut known: Vec<String> = known.into_iter().flatten().map(|server| server.address).collect();
        let mut node = self.create_node(&own, &settings)?;
        if must_find_place {
            known = self.find_place(&mut node, &mut own, &settings)?;
            self.id.store(own.id, Ordering::Relaxed);
        }
        known.extend(settings.cluster.iter().cloned());
        self.start_node(&node, &known, &settings)?;
        identity::settle(&self.path, identity::Form::Lines, own.id)?;
        if stored.is_none() {
            // The directory contains the data of another node. To continue would mix two clusters.
            if let Some(warning) = node.warnings().into_iter().find(|warning| warning.is_urgent) {
                return Err(Error::ForeignDirectory { path: self.path.clone(), reason: warning.text });
            }
            files.write_server_info(&own)?;
        }
        let contact = Contact {
            connect: settings.connect.one_at_a_time(),
            own,
            store: Box::new(move |servers| files.write_node_store(servers)),
            hints: node.hints(),
            join_timeout: Some(Duration::from_millis(SERVER_JOIN_TIMEOUT_MS)),
            known,
            join: settings.auto_join,
            voters: None,
            refresh_period: settings.refresh_period,
        };
        // If this fails, the node is dropped, which stops it.
        let contact = contact.start().map_err(Error::Join)?;
        self.process.store(std::process::id(), Ordering::Relaxed);
        *running = Some(Running { node: Arc::new(node), contact });
        Ok(())
    }

    fn create_node(&self, own: &ServerInfo, settings: &Settings) -> Result<RawNode, node::Error> {
        let node = RawNode::create(own.id, &own.address, &self.path)?;
        node.set_connect(settings.connect.clone())?;
        node.set_bind_address(settings.bind_address.as_ref().unwrap_or(&own.address))?;
        if settings.manages_roles {
            node.set_target_voters(founding::default_voters(&own.address, &settings.cluster).cast_signed())?;
            node.enable_role_management()?;
        }
        Ok(node)
    }

    /// Determines the id of a new server with the listed ones, and stores it. Returns the addresses of the
    /// servers of its cluster.
    fn find_place(
        &self,
        node: &mut RawNode,
        own: &mut ServerInfo,
        settings: &Settings,
    ) -> Result<Vec<String>, Error> {
        let founding = Founding {
            directory: &self.path,
            listed: &settings.cluster,
            voters: None,
            earlier_id: None,
            timeout: Duration::from_millis(NODE_JOIN_TIMEOUT_MS),
            is_cancelled: &AtomicBool::new(false),
        };
        let (place, files) = (founding.find_place(node)?, Files::new(&self.path));
        own.id = place.id;
        files.write_server_info(own)?;
        files.write_node_store(&place.servers)?;
        Ok(place.servers.into_iter().map(|server| server.address).collect())
    }

    /// Starts the node of a server that knows of the servers at these addresses.
    fn start_node(&self, node: &RawNode, known: &[String], settings: &Settings) -> Result<(), Error> {
        founding::set_bootstrap(node, &self.path, known.iter().any(|address| address != node.address()))?;
        node.start()?;
        founding::note_started(&self.path)?;
        if !settings.cluster.is_empty()
            && node.observe().is_some_and(|observer| observer.has_started_alone())
            && let Some(other) = founding::find_other_cluster(node, &settings.cluster)?
        {
            return Err(Error::OtherCluster(other));
        }
        Ok(())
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

impl Settings {
    /// Refuses more than one way to get a cluster, and listed addresses that can never answer.
    fn check(&self) -> Result<(), Error> {
        if self.auto_bootstrap && !self.auto_join.is_empty() {
            return Err(Error::Settings("auto-bootstrap and auto-join exclude each other"));
        }
        if !self.cluster.is_empty() && (self.auto_bootstrap || !self.auto_join.is_empty()) {
            return Err(Error::Settings("dqlite_server_set_cluster excludes auto-bootstrap and auto-join"));
        }
        let is_numeric = |address: &String| matches!(address.parse(), Ok(BindAddress::Tcp(_)));
        if self.connect.is_built_in() && !self.cluster.iter().all(is_numeric) {
            return Err(Error::Settings(
                "without a connect function, dqlite_server_set_cluster needs numeric addresses: IPV4:PORT or \
                 [IPV6]:PORT",
            ));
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

/// Returns the identity of a new server according to the settings.
fn new_server(settings: &Settings) -> Result<ServerInfo, Error> {
    let address = settings.address.as_ref().filter(|address| is_line(address));
    let address = address.ok_or(Error::Settings("no address set: call dqlite_server_set_address first"))?;
    if !settings.auto_bootstrap && settings.auto_join.is_empty() && settings.cluster.is_empty() {
        return Err(Error::Settings(
            "the first start needs a cluster: call dqlite_server_set_cluster with all its servers, or \
             dqlite_server_set_auto_bootstrap to found one, or dqlite_server_set_auto_join to join one",
        ));
    }
    let [_, bootstrap_id] = BOOTSTRAP_IDS;
    let id = if settings.auto_bootstrap { bootstrap_id } else { generate_node_id(address.as_bytes()) };
    Ok(ServerInfo { address: address.clone(), id })
}
