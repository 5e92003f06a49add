//! Implements the object behind `dqlite_server` in the C API: a node that bootstraps or joins its cluster by
//! itself.
//!
//! A bare node ([`RawNode`]) needs the application to supply its id and to add it to a cluster, and cannot be
//! started again once it has stopped. A [`ManagedServer`] needs only a directory, its own address, and the
//! addresses of the servers to join. Each start creates a new `RawNode`, so a stopped `ManagedServer` can be
//! started again.
//!
//! The first start chooses an id, and stores the id and the server's address in the file `server-info`. Later
//! starts read both from that file. The file `node-store` lists the cluster's servers, so that a restarted
//! server finds its cluster.
//!
//! ```text
//! start ─▶ read files ─▶ start node ─▶ write server-info ─▶ join ─▶ write node-store ─▶ running ─▶ stop
//!   ▲                                                                                               │
//!   └───────────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! * [`files`] reads and writes the two files.
//! * [`bootstrap`] is used if the application supplies the addresses of all servers. At the first start, it
//!   polls those servers to learn whether a cluster exists and which id to use.
//! * [`membership_thread`](super::membership_thread) runs a background thread that joins the cluster and then
//!   keeps `node-store` up to date.

pub mod files;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::bootstrap;
use super::identity::{self, IdentityFormat};
use super::membership_thread::MembershipThreadHandle;
use super::scrub::OwnFiles;
use super::start::{self, MemberDirectory, MemberIdentity, Setup};
use crate::client::server_list::files::FileError;
use crate::client::{self, Role};
use crate::config::{BOOTSTRAP_IDS, SERVER_JOIN_TIMEOUT_MS, STOP_TIMEOUT_MS};
use crate::defaults::Defaults;
use crate::net::addr::BindAddress;
use crate::net::advertised::{canonical, is_own, is_wildcard, resolve};
use crate::net::connect::Connect;
use crate::node::{self, ConnectFunc, RawNode, Rights, connect_with, generate_node_id};
use files::{ManagedServerFiles, ServerInfo, is_line};

/// A server that manages its own cluster membership. All methods may be called from any thread.
pub struct ManagedServer {
    path: PathBuf,
    settings: Mutex<ManagedServerSettings>,
    /// The server's id, or 0 until a start has determined it. It is kept outside `running`, because that lock
    /// is held during the whole start.
    id: AtomicU64,
    /// The id of the process that started the server, or 0. Used to detect calls in a forked child.
    process: AtomicU32,
    running: Mutex<Option<RunningManagedServer>>,
}

#[derive(Clone)]
struct ManagedServerSettings {
    address: Option<String>,
    bind_address: Option<String>,
    auto_join: Vec<String>,
    join_timeout: Duration,
    member: Setup,
}

struct RunningManagedServer {
    node: Arc<RawNode>,
    contact: MembershipThreadHandle,
}

/// An error from starting, stopping or handing over a [`ManagedServer`].
#[derive(Debug, thiserror::Error)]
pub enum ManagedServerError {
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
    /// The directory contains `node-store` but not `server-info`, so this server's identity is lost.
    #[error("there is a node-store but no server-info in {}: the id of this node is lost", path.display())]
    OwnInfoLost {
        /// The server's data directory.
        path: PathBuf,
    },
    /// The directory has no `server-info`, but contains the data of a node with another identity.
    #[error("no server-info in {}, but the data of a node: {reason}", path.display())]
    ForeignDirectory {
        /// The server's data directory.
        path: PathBuf,
        /// How the identity in the data differs from this server's.
        reason: String,
    },
    /// A file in the data directory cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// The server has stopped, except for a thread that is still inside the application's connect function.
    #[error("the server takes no part any more, but is not gone: the connect function has not returned")]
    NotGone,
    /// The node has reported an error.
    #[error(transparent)]
    RawNode(#[from] node::Error),
    /// The cluster cannot be reached, or refuses this server.
    #[error("cannot join the cluster: {0}")]
    Join(String),
    /// The server could neither bootstrap nor join a cluster with the servers in its list.
    #[error("cannot found or join the cluster: {0}")]
    Bootstrap(#[from] bootstrap::BootstrapError),
    /// The server has bootstrapped a cluster of its own earlier, but the listed server at this address
    /// belongs to another cluster.
    #[error(
        "this node has created a cluster of its own at an earlier start, and cannot join that of {0}. Its \
         directory has the only copy of its data. To join, rename the directory and keep it, and start with \
         a new one; to serve its data, start it without the list of nodes"
    )]
    OtherCluster(String),
    /// The server was started with a new address, but the directory may be a clone of a server that still
    /// runs at the old address.
    #[error("{0}")]
    PossibleClone(String),
}

impl ManagedServer {
    /// Creates a server that will store its files in the existing directory `path`. Does not access the
    /// directory yet.
    pub fn new(path: &Path) -> ManagedServer {
        let mut member = Setup::new(Defaults { disk_mode_advice: None, ..Defaults::C_DQLITE });
        // A start must reach a leader within its timeout, which is too short for an election timeout followed
        // by a split vote. So campaign early.
        member.settings.campaigns_at_start = true;
        let settings = ManagedServerSettings {
            address: None,
            bind_address: None,
            auto_join: Vec::new(),
            join_timeout: Duration::from_millis(SERVER_JOIN_TIMEOUT_MS),
            member,
        };
        ManagedServer {
            path: absolute(path),
            settings: Mutex::new(settings),
            id: AtomicU64::new(0),
            process: AtomicU32::new(0),
            running: Mutex::default(),
        }
    }

    /// Returns the absolute path of the server's data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Sets the address at which other servers reach this server. Like all settings, it takes effect at the
    /// next start.
    pub fn set_address(&self, address: &str) {
        self.settings.lock().address = Some(address.to_owned());
    }

    /// Sets the address on which the server listens, if that differs from the address of
    /// [`ManagedServer::set_address`].
    pub fn set_bind_address(&self, address: &str) {
        self.settings.lock().bind_address = Some(address.to_owned());
    }

    /// Sets whether the first start bootstraps a new cluster without `dqlite init`: with the servers of
    /// [`ManagedServer::set_cluster`], or else with this server as its only voter.
    pub fn set_auto_bootstrap(&self, on: bool) {
        self.settings.lock().member.auto_bootstrap = on;
    }

    /// Adds addresses of servers through which the first start joins an existing cluster.
    pub fn add_auto_join(&self, addresses: Vec<String>) {
        self.settings.lock().auto_join.extend(addresses);
    }

    /// Sets the list of all servers, with which the first start bootstraps or joins the cluster (see
    /// [`bootstrap`]). A list implies role management. An empty list turns the setting off.
    pub fn set_cluster(&self, addresses: Vec<String>) {
        self.settings.lock().member.cluster = addresses;
    }

    /// Sets the function that opens connections to other servers. `None` restores the built-in TCP
    /// connections.
    pub fn set_connect_func(&self, connect: Option<ConnectFunc>) {
        self.settings.lock().member.connect =
            if connect.is_some() { connect_with(connect) } else { Connect::TcpWithNames };
    }

    /// Enables TLS for all connections. See [`RawNode::set_tls`].
    pub fn set_tls(&self, certificate: &Path, key: &Path) {
        self.settings.lock().member.tls = Some([certificate, key].map(absolute));
    }

    /// Grants `rights` to the clients whose certificate contains `name`, replacing an earlier grant for that
    /// name. See [`RawNode::set_tls_access`].
    pub fn set_tls_access(&self, name: &str, rights: Rights) {
        let granted = &mut self.settings.lock().member.access;
        granted.retain(|(other, _)| other != name);
        granted.push((name.to_owned(), rights));
    }

    /// Sets the address on which metrics are served. See [`RawNode::set_metrics_address`].
    pub fn set_metrics_address(&self, address: &str) {
        self.settings.lock().member.metrics_address = Some(address.to_owned());
    }

    /// Makes this server assign the roles of all servers while it is the leader. See
    /// [`RawNode::enable_role_management`].
    pub fn enable_role_management(&self) {
        self.settings.lock().member.live.manages_roles = true;
    }

    /// Sets the time between two fetches of the list of servers. For tests.
    #[cfg(feature = "internals")]
    pub fn set_refresh_period(&self, period: Duration) {
        self.settings.lock().member.refresh_period = period;
    }

    /// Sets the time within which a start must reach the leader. For tests.
    #[cfg(feature = "internals")]
    pub fn set_join_timeout(&self, timeout: Duration) {
        self.settings.lock().join_timeout = timeout;
    }

    /// Returns the id of the server, or 0 before the first start has determined it.
    pub fn id(&self) -> u64 {
        self.id.load(Ordering::Relaxed)
    }

    /// Starts the node and joins the cluster. After a failure the server is not running, but its identity may
    /// already be stored in the directory for the next start.
    pub fn start(&self) -> Result<(), ManagedServerError> {
        let _signal = crate::node::FileSizeSignalBlock::begin();
        let mut running = self.running.lock();
        if running.is_some() {
            return Err(ManagedServerError::Running);
        }
        let mut settings = self.settings.lock().clone();
        settings.check()?;
        if !settings.member.cluster.is_empty() {
            // C dqlite has no such list, so the host expects none of its defaults for roles. Without role
            // management, servers that join later would hold no copy of the data.
            settings.member.live.manages_roles = Defaults::OWN.manages_roles;
            settings.member.live.standbys = Defaults::OWN.standbys;
        }
        let identity = self.identity(&settings)?;
        let must_find_place = identity.is_new && !settings.member.cluster.is_empty();
        self.id.store(if must_find_place { 0 } else { identity.own.id }, Ordering::Relaxed);
        if settings.address.as_ref().is_some_and(|address| *address != identity.own.address) {
            tracing::warn!(
                address = identity.own.address,
                "the configured address is ignored, because the address recorded in the data directory is \
                 still usable"
            );
        }
        let home = ServerHome { server: self, settings: &settings };
        let started = settings.member.start(&home, identity, &AtomicBool::new(false));
        let started = started.map_err(|error| self.error(error))?;
        let files = ManagedServerFiles::new(&self.path);
        let store = Box::new(move |servers: &[_]| files.write_node_store(servers));
        let files = OwnFiles::new(&started, &self.path, IdentityFormat::Lines, store);
        // Allow twice the time after an address change. Servers whose addresses have changed must find each
        // other before they can elect a leader.
        let attempts = if started.identity.former_address.is_some() { 2 } else { 1 };
        let join_timeout = Some(attempts * settings.join_timeout);
        // If joining fails, `started` is dropped, which stops the node.
        let contact = started.contact(files, settings.auto_join, join_timeout, None);
        let contact = contact.map_err(|error| ManagedServerError::Join(error.message))?;
        self.process.store(std::process::id(), Ordering::Relaxed);
        *running = Some(RunningManagedServer { node: Arc::new(started.node), contact });
        Ok(())
    }

    /// Returns the identity that is stored in the directory, or a new identity at the first start. Writes
    /// nothing.
    fn identity(&self, settings: &ManagedServerSettings) -> Result<MemberIdentity, ManagedServerError> {
        let (stored, known) = identity::of_server(&self.path, settings.address.as_deref())?;
        let is_new = stored.is_none();
        let ServerInfo { id, address } = match stored {
            Some(own) => own,
            None if known.is_some() => {
                return Err(ManagedServerError::OwnInfoLost { path: self.path.clone() });
            }
            None => new_server(settings)?,
        };
        let (address, former_address) = match settings.changed_address(&address) {
            Some(new) => (new.to_owned(), Some(address)),
            None => (address, None),
        };
        let own = client::Server { id, address, role: Role::Voter };
        // These files do not record whether the server has joined, so every start asks the leader.
        Ok(MemberIdentity {
            own,
            known: known.unwrap_or_default(),
            is_new,
            must_join: false,
            former_address,
            has_lost_list: false,
        })
    }

    fn error(&self, error: start::MemberStartError) -> ManagedServerError {
        match error {
            start::MemberStartError::Address(text) => ManagedServerError::Address(text),
            start::MemberStartError::Certificate(error) | start::MemberStartError::Node(error) => {
                error.into()
            }
            start::MemberStartError::File(error) => error.into(),
            start::MemberStartError::Bootstrap(error) => error.into(),
            start::MemberStartError::ForeignDirectory(reason) => {
                ManagedServerError::ForeignDirectory { path: self.path.clone(), reason }
            }
            start::MemberStartError::PossibleClone(text) => ManagedServerError::PossibleClone(text),
            start::MemberStartError::OtherCluster(other) => ManagedServerError::OtherCluster(other),
        }
    }

    /// Hands the leadership and this server's role to other servers. See [`RawNode::handover`].
    pub fn handover(&self) -> Result<(), ManagedServerError> {
        // Release the lock before the handover, so that another thread can stop the server meanwhile.
        let node = self.running.lock().as_ref().map(|running| running.node.clone());
        Ok(node.ok_or(ManagedServerError::NotRunning)?.handover()?)
    }

    /// Fails if this process is a fork of the process that started the server. See
    /// [`RawNode::check_process`].
    pub fn check_process(&self) -> Result<(), ManagedServerError> {
        match self.process.load(Ordering::Relaxed) {
            0 => Ok(()),
            process if process == std::process::id() => Ok(()),
            _ => Err(ManagedServerError::Forked),
        }
    }

    /// Stops the server, which can be started again afterwards. If several threads call this at once, one
    /// stops the server and the others get [`ManagedServerError::NotRunning`].
    pub fn stop(&self) -> Result<(), ManagedServerError> {
        self.check_process()?;
        let mut running = self.running.lock();
        let RunningManagedServer { node, contact } = running.take().ok_or(ManagedServerError::NotRunning)?;
        let contact = contact.stop(Duration::from_millis(STOP_TIMEOUT_MS));
        node.stop()?;
        contact.map_err(|_| ManagedServerError::NotGone)
    }
}

/// Adapts the files and settings of a [`ManagedServer`] to the shared startup procedure.
struct ServerHome<'a> {
    server: &'a ManagedServer,
    settings: &'a ManagedServerSettings,
}

impl MemberDirectory for ServerHome<'_> {
    const FORM: IdentityFormat = IdentityFormat::Lines;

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

    fn write_place(&self, identity: &mut MemberIdentity) -> Result<(), FileError> {
        self.write_identity(identity)?;
        ManagedServerFiles::new(self.directory()).write_node_store(&identity.known)?;
        self.server.id.store(identity.own.id, Ordering::Relaxed);
        Ok(())
    }

    fn write_address(&self, identity: &MemberIdentity) -> Result<(), FileError> {
        self.write_identity(identity)
    }

    fn named(&self) -> Vec<String> {
        [&self.settings.member.cluster[..], &self.settings.auto_join].concat()
    }

    fn write_identity(&self, identity: &MemberIdentity) -> Result<(), FileError> {
        let own = ServerInfo { id: identity.own.id, address: identity.own.address.clone() };
        ManagedServerFiles::new(self.directory()).write_server_info(&own)
    }
}

impl ManagedServerSettings {
    /// Returns the configured address if it should replace the `stored` address.
    ///
    /// C dqlite ignores a configured address that differs from the stored one, and applications may rely on
    /// that. So a different address counts as an address change only if there is a further sign of one:
    ///
    /// * the new address is also the bind address, or
    /// * the list of all servers has the new address but not the stored one, or
    /// * the stored address does not belong to this machine, and no custom connect function could give it
    ///   another meaning.
    fn changed_address(&self, stored: &str) -> Option<&str> {
        let new =
            self.address.as_deref().filter(|new| *new != stored && is_line(new) && !is_wildcard(new))?;
        let is_listed = |address| self.member.cluster.iter().any(|listed| listed == address);
        let has_moved = self.bind_address.as_deref() == Some(new)
            || is_listed(new) && !is_listed(stored)
            || self.member.connect.is_built_in() && !is_own(stored);
        has_moved.then_some(new)
    }

    /// Validates the settings. Fails if more than one way to obtain a cluster is configured, if client rights
    /// are set without TLS, or if a listed address is malformed and so could never answer.
    fn check(&self) -> Result<(), ManagedServerError> {
        if self.member.auto_bootstrap && !self.auto_join.is_empty() {
            return Err(ManagedServerError::Settings("auto-bootstrap and auto-join exclude each other"));
        }
        if !self.member.cluster.is_empty() && !self.auto_join.is_empty() {
            return Err(ManagedServerError::Settings("dqlite_server_set_cluster excludes auto-join"));
        }
        if self.member.tls.is_none() && !self.member.access.is_empty() {
            return Err(ManagedServerError::Settings(
                "dqlite_server_set_tls_access needs dqlite_server_set_tls",
            ));
        }
        for address in self.member.addresses_to_check() {
            let problem = match address.parse() {
                Ok(BindAddress::Tcp(_)) => None,
                Ok(_) => Some("a Unix socket needs a connect function"),
                Err(_) => canonical(address).err(),
            };
            if let Some(why) = problem {
                let text = format!("{address:?} in dqlite_server_set_cluster is not HOST:PORT: {why}");
                return Err(ManagedServerError::Address(text));
            }
        }
        Ok(())
    }
}

impl Drop for ManagedServer {
    fn drop(&mut self) {
        if self.check_process().is_err() {
            // This process is a fork. The server's threads do not exist here, so they cannot be joined.
            std::mem::forget(self.running.get_mut().take());
            return;
        }
        // Stop the server if it is running. `drop` cannot report an error.
        let _ = self.stop();
    }
}

/// Makes `path` absolute, so that it stays valid if the application changes its working directory.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Chooses the identity for a first start: the well-known bootstrap id with auto-bootstrap, and otherwise a
/// random id.
fn new_server(settings: &ManagedServerSettings) -> Result<ServerInfo, ManagedServerError> {
    let address = settings.address.as_ref().filter(|address| is_line(address));
    let address = address
        .ok_or(ManagedServerError::Settings("no address set: call dqlite_server_set_address first"))?;
    let auto_bootstrap = settings.member.auto_bootstrap;
    if !auto_bootstrap && settings.auto_join.is_empty() && settings.member.cluster.is_empty() {
        return Err(ManagedServerError::Settings(
            "the first start needs a cluster: call dqlite_server_set_cluster with all its nodes, or \
             dqlite_server_set_auto_bootstrap to found one, or dqlite_server_set_auto_join to join one",
        ));
    }
    let [_, bootstrap_id] = BOOTSTRAP_IDS;
    let id = if auto_bootstrap { bootstrap_id } else { generate_node_id(address.as_bytes()) };
    Ok(ServerInfo { address: address.clone(), id })
}
