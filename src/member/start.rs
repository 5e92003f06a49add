//! Runs the startup procedure of a server that bootstraps or joins its cluster by itself.
//!
//! Both the Rust API (`Node`) and the C API (`dqlite_server`) use this procedure. Each API has its own files
//! for the server's *identity* (its id and address), and the [`MemberDirectory`] trait hides that difference.
//!
//! The caller reads the stored identity or chooses a new one. [`Setup::start`] then takes these steps on the
//! calling thread:
//!
//! 1. Create the [`RawNode`], the object that runs Raft and serves clients, and bind its socket.
//! 2. If the server's address differs from the stored address, check that the server is not still running at
//!    the stored address. Otherwise a cloned data directory would give two running servers the same id, and
//!    that id could vote twice.
//! 3. If the application has supplied the addresses of all servers and this server has not joined a cluster
//!    yet, poll those servers (see [`BootstrapOrJoin`]). Their replies determine whether this server
//!    bootstraps or joins, and under which id. That id replaces the caller's choice, and is stored at once.
//!    An empty server without any addresses takes this step too, to wait for the permission to bootstrap.
//! 4. Start the `RawNode`.
//! 5. Store the identity, if the identity is new or the address has changed.
//!
//! Only then does the caller ask the leader to add the server ([`Started::contact`]). The order matters: if
//! the server joined first and crashed before it had stored its id, the next start would choose a new id and
//! try to add the same server twice.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::sync::watch;

use super::bootstrap::{self, BootstrapOrJoin, ClusterWait};
use super::identity::{self, IdentityFormat};
use super::membership_thread::{MembershipThread, MembershipThreadHandle, for_node};
use super::scrub::OwnFiles;
use super::server::files::ServerInfo;
use crate::client::Server;
use crate::client::server_list::files::FileError;
use crate::cluster_id::ClusterId;
use crate::cluster_id::record::IdRecord;
use crate::config::{NODE_JOIN_TIMEOUT_MS, SERVER_REFRESH_PERIOD_MS};
use crate::defaults::Defaults;
use crate::net::advertised::resolve;
use crate::net::connect::Connect;
use crate::node::membership::leader_polling::SuppliedAddresses;
use crate::node::membership::{self, address_changes::check_before_start};
use crate::node::{self, LiveSettings, NodeSettings, Observer, RawNode, Rights};
use crate::raft;

/// The settings that the Rust API and `dqlite_server` have in common.
#[derive(Clone)]
pub struct Setup {
    /// The node's settings that cannot change while it runs.
    pub settings: NodeSettings,
    /// The node's settings that can change while it runs. The number of voters in here is ignored; the start
    /// computes it with [`Setup::voters()`].
    pub live: LiveSettings,
    /// The method of connecting to other servers.
    pub connect: Connect,
    /// Paths of the TLS certificate and of its key.
    pub tls: Option<[PathBuf; 2]>,
    /// Rights for clients, each with the DNS name that a client's certificate must contain.
    pub access: Vec<(String, Rights)>,
    /// The address on which metrics are served.
    pub metrics_address: Option<String>,
    /// Addresses of all servers of the cluster, with or without this server's own. Empty if the application
    /// has not listed them.
    pub cluster: Vec<String>,
    /// The desired number of voters, if the application has set it.
    pub voters: Option<u32>,
    /// Whether an empty server may bootstrap a cluster without `dqlite init`.
    pub auto_bootstrap: bool,
    /// Receives the reason while the first start waits for a cluster.
    pub wait_listener: Option<watch::Sender<ClusterWait>>,
    /// How long the first start may take to bootstrap or join a cluster with the servers in `cluster`.
    pub bootstrap_timeout: Duration,
    /// Time between two fetches of the list of servers from the leader.
    pub refresh_period: Duration,
}

/// A server's identity and what it knows about its cluster, as determined from the data directory and the
/// settings.
///
/// A damaged identity file makes the start fail, because an id must never be guessed. A damaged list of
/// servers is less serious, and a node of the Rust API rebuilds that list from its Raft log.
#[derive(Debug, PartialEq, Eq)]
pub struct MemberIdentity {
    /// This server's id and address. The role is meaningless.
    pub own: Server,
    /// The last known servers of the cluster.
    pub known: Vec<Server>,
    /// Whether the identity has not been stored in the directory yet.
    pub is_new: bool,
    /// Whether the server still has to ask the leader to add it.
    pub must_join: bool,
    /// The address that is stored in the directory, if the server is being started with a different address.
    pub former_address: Option<String>,
    /// Whether the stored list of servers is damaged. If so, `known` is only a substitute for that list.
    pub has_lost_list: bool,
}

/// The parts of the startup procedure that differ between the Rust API and `dqlite_server`, above all the
/// files in the data directory.
pub trait MemberDirectory {
    /// The format of the files with the identity and the list of servers.
    const FORM: IdentityFormat;

    /// Returns the server's data directory.
    fn directory(&self) -> &Path;

    /// Returns the numeric address on which to listen, for a server whose own address is `address`.
    fn listen_address(&self, address: &str) -> Result<String, String>;

    /// Returns addresses that count as known servers even if the stored list lacks them.
    fn also_known(&self) -> &[String];

    /// Stores the identity and the list of servers that were agreed with the other servers. Called before the
    /// node starts.
    fn write_place(&self, identity: &mut MemberIdentity) -> Result<(), FileError>;

    /// Stores the server's changed address. Called after the node has started.
    fn write_address(&self, identity: &MemberIdentity) -> Result<(), FileError>;

    /// Returns the addresses of other servers that the application has listed in its settings.
    fn named(&self) -> Vec<String>;

    /// Stores a new identity. Called after the node has started.
    fn write_identity(&self, identity: &MemberIdentity) -> Result<(), FileError>;
}

/// The reason why a start has failed. Each API converts this to its own error type and wording.
#[derive(Debug)]
pub enum MemberStartError {
    /// An address cannot be used.
    Address(String),
    /// The certificate or its key cannot be used.
    Certificate(node::Error),
    /// The node has reported an error.
    Node(node::Error),
    /// A file in the data directory cannot be read or written.
    File(FileError),
    /// The server could neither bootstrap nor join a cluster with the servers in its list.
    Bootstrap(bootstrap::BootstrapError),
    /// The directory has no identity file, but contains the data of a node. The text says how that node
    /// differs from this server.
    ForeignDirectory(String),
    /// The server has bootstrapped a cluster of its own earlier, but the listed server at this address
    /// belongs to another cluster.
    OtherCluster(String),
    /// The server was started with a new address, but the directory may be a clone of a server that still
    /// runs at the old address. The text tells the operator what to do.
    PossibleClone(String),
}

impl From<node::Error> for MemberStartError {
    fn from(error: node::Error) -> MemberStartError {
        MemberStartError::Node(error)
    }
}

impl From<FileError> for MemberStartError {
    fn from(error: FileError) -> MemberStartError {
        MemberStartError::File(error)
    }
}

impl From<bootstrap::BootstrapError> for MemberStartError {
    fn from(error: bootstrap::BootstrapError) -> MemberStartError {
        MemberStartError::Bootstrap(error)
    }
}

/// A running node whose identity is stored on disk. Dropping this value stops the node.
pub struct Started {
    /// The running node.
    pub node: RawNode,
    /// A handle for watching the node's status.
    pub observer: Observer,
    /// The identity with which the node runs.
    pub identity: MemberIdentity,
    /// The address on which the node listens. `None` for a Unix socket.
    pub listening: Option<SocketAddr>,
    /// The address on which the node serves metrics, if it does.
    pub metrics: Option<SocketAddr>,
    /// Addresses of all servers that this server knows of.
    known: Vec<String>,
    refresh_period: Duration,
    scrub_period: Duration,
    /// The cluster id that the directory had at the start. This server's own clients use only servers of that
    /// cluster.
    pub cluster: Option<ClusterId>,
}

impl Setup {
    /// Returns the settings of a host application that has changed none of its `defaults`.
    pub fn new(defaults: Defaults) -> Setup {
        Setup {
            settings: NodeSettings::new(defaults),
            live: LiveSettings::new(defaults),
            connect: Connect::TcpWithNames,
            tls: None,
            access: Vec::new(),
            metrics_address: None,
            cluster: Vec::new(),
            voters: None,
            auto_bootstrap: false,
            wait_listener: None,
            bootstrap_timeout: Duration::from_millis(NODE_JOIN_TIMEOUT_MS),
            refresh_period: Duration::from_millis(SERVER_REFRESH_PERIOD_MS),
        }
    }

    /// Returns the desired number of voters: the application's setting, or else a default that depends on the
    /// number of servers. `address` is this server's own address.
    pub fn voters(&self, address: &str) -> u32 {
        self.voters.unwrap_or_else(|| bootstrap::default_voters(address, &self.cluster))
    }

    /// Returns the listed addresses that can be checked for their syntax. With a custom connect function
    /// there are none, because that function may interpret an address in any way.
    pub fn addresses_to_check(&self) -> &[String] {
        if self.connect.is_built_in() { &self.cluster } else { &[] }
    }

    /// Runs the startup procedure and returns the running node. Setting `is_cancelled` ends the wait for the
    /// other servers early.
    pub fn start<H: MemberDirectory>(
        &self,
        home: &H,
        mut identity: MemberIdentity,
        is_cancelled: &AtomicBool,
    ) -> Result<Started, MemberStartError> {
        let directory = home.directory();
        let mut node = self.create_node(home, &identity.own)?;
        let [listening, metrics] = node.bound_addresses();
        // In a new address, replace port 0 by the port that the kernel has chosen. Leave the address alone if
        // there is a custom connect function, which may interpret it in any way.
        let is_open = (identity.is_new || identity.former_address.is_some()) && self.connect.is_built_in();
        let host = if is_open { identity.own.address.strip_suffix(":0") } else { None };
        if let Some((host, bound)) = host.zip(listening) {
            identity.own.address = format!("{host}:{}", bound.port());
            node.set_address(&identity.own.address);
        }
        check_address_change(&node, directory, &identity, &self.cluster)?;
        if self.must_find_place(home, &identity) {
            let bootstrap_or_join = BootstrapOrJoin {
                directory,
                listed: &self.cluster,
                voters: self.voters,
                earlier_id: (!identity.is_new).then_some(identity.own.id),
                auto_bootstrap: self.auto_bootstrap,
                listener: self.wait_listener.as_ref(),
                timeout: self.bootstrap_timeout,
                is_cancelled,
            };
            let place = bootstrap_or_join.find_place(&mut node)?;
            identity.own.id = place.id;
            identity.must_join = !place.is_member();
            identity.known = place.servers;
            home.write_place(&mut identity)?;
        }
        let stored = identity.known.iter().map(|server| &server.address);
        let mut known: Vec<String> = stored.chain(home.also_known()).cloned().collect();
        let has_others = identity.has_lost_list || known.iter().any(|address| address != node.address());
        bootstrap::set_bootstrap(&node, directory, has_others)?;
        node.hints().remember(&identity.last_list());
        node.hints().set_named(SuppliedAddresses { cluster: self.cluster.clone(), others: home.named() });
        // Ignore an error here. If the directory cannot be read, `node.start()` reports that.
        let record = node.id_record().ok().flatten();
        let cluster = IdRecord::settled(record.as_ref()).map(|record| record.lineage.id);
        node.start()?;
        bootstrap::remove_plan(directory)?;
        if !identity.is_new {
            node.print_urgent_warnings();
        }
        identity::complete_recovery(directory, H::FORM, identity.own.id)?;
        let stopped = || bootstrap::BootstrapError::System("the node has stopped by itself".into());
        let mut observer = node.observe().ok_or_else(stopped)?;
        let logged = observer.status().servers;
        if identity.has_lost_list && !logged.is_empty() {
            node.hints().remember(&logged);
            identity.known = logged.into_iter().map(Server::from).collect();
            known.extend(identity.known.iter().map(|server| server.address.clone()));
        }
        self.check_cluster(&node, &observer)?;
        if identity.is_new {
            // The directory has no identity file, but the node has found data of another node. Continuing
            // with that data would mix two clusters.
            if let Some(warning) = node.warnings().into_iter().find(|warning| warning.is_urgent) {
                return Err(MemberStartError::ForeignDirectory(warning.text));
            }
            home.write_identity(&identity)?;
        } else if identity.former_address.is_some() {
            home.write_address(&identity)?;
        }
        Ok(Started {
            node,
            observer,
            identity,
            listening,
            metrics,
            known,
            cluster,
            refresh_period: self.refresh_period,
            scrub_period: self.settings.scrub_period,
        })
    }

    /// Whether the server must wait in [`BootstrapOrJoin`] before its node starts.
    fn must_find_place(&self, home: &impl MemberDirectory, identity: &MemberIdentity) -> bool {
        if !self.cluster.is_empty() && (identity.is_new || identity.must_join) {
            return true;
        }
        // Otherwise the wait is only for a server whose node would bootstrap a cluster alone.
        let own = &identity.own.address;
        let known = identity.known.iter().map(|server| &server.address);
        let is_alone = known.chain(&home.named()).all(|address| address == own) && !identity.has_lost_list;
        if !is_alone || self.auto_bootstrap || bootstrap::is_trial(own, &[]) {
            return false;
        }
        // A node that has run and has lost only its log is damaged. Its start reports that.
        let has_run = !identity.is_new && home.directory().join("metadata1").exists();
        !has_run && !identity::has_log(home.directory())
    }

    fn create_node(&self, home: &impl MemberDirectory, own: &Server) -> Result<RawNode, MemberStartError> {
        let live = LiveSettings { voters: self.voters(&own.address), ..self.live.clone() };
        let node =
            RawNode::with_settings(own.id, &own.address, home.directory(), self.settings.clone(), &live)?;
        node.set_connect(self.connect.clone())?;
        if let Some([certificate, key]) = &self.tls {
            node.set_tls(certificate, key).map_err(MemberStartError::Certificate)?;
        }
        for (name, access) in &self.access {
            node.set_tls_access(name, access.clone())?;
        }
        if let Some(address) = &self.metrics_address {
            node.set_metrics_address(&resolve(address).map_err(MemberStartError::Address)?)?;
        }
        node.set_bind_address(&home.listen_address(&own.address).map_err(MemberStartError::Address)?)?;
        Ok(node)
    }

    /// Fails if this server has bootstrapped a cluster alone at an earlier start, and a listed server belongs
    /// to a different cluster. Listed servers that have no cluster are no problem, because they will join
    /// this server's cluster.
    fn check_cluster(&self, node: &RawNode, observer: &Observer) -> Result<(), MemberStartError> {
        let others: Vec<String> =
            self.cluster.iter().filter(|other| *other != node.address()).cloned().collect();
        if others.is_empty() || !observer.has_started_alone() {
            return Ok(());
        }
        match bootstrap::find_other_cluster(node, &others)? {
            Some(other) => Err(MemberStartError::OtherCluster(other)),
            None => Ok(()),
        }
    }
}

impl MemberIdentity {
    /// Returns the stored list of servers. A server that has bootstrapped its cluster may appear in that list
    /// with id 0, which is replaced by its real id.
    fn last_list(&self) -> Vec<raft::ConfiguredServer> {
        let address = self.former_address.as_ref().unwrap_or(&self.own.address);
        let id = |server: &Server| {
            if server.id == 0 && server.address == *address { self.own.id } else { server.id }
        };
        self.known.iter().map(|server| for_node(&Server { id: id(server), ..server.clone() })).collect()
    }
}

/// Checks that a server with a changed address is not a clone. Fails if the server is still running at its
/// old address, or if its cluster is running on servers that are not in `list`.
fn check_address_change(
    node: &RawNode,
    directory: &Path,
    identity: &MemberIdentity,
    list: &[String],
) -> Result<(), MemberStartError> {
    let Some(former) = &identity.former_address else { return Ok(()) };
    let own =
        raft::PeerIdentity { id: raft::ServerId(identity.own.id), address: identity.own.address.clone() };
    let cluster = raft::Configuration { servers: identity.last_list() };
    let moved = membership::identity::NodeIdentity::at_rest(own, cluster, node.id_record()?);
    let connect = node.connect();
    let check = || async { Ok(check_before_start(&connect, directory, &moved, former, list).await) };
    // Hold the directory's lock during the check. A second start on the original's own directory then fails
    // on the lock, and is not mistaken for a clone.
    node.before_start_with_socket(|_, _, _| bootstrap::block_on(check))??
        .map_err(MemberStartError::PossibleClone)
}

impl Started {
    /// Starts the thread that joins the cluster and keeps the list of servers current. The arguments become
    /// the fields of the same names in [`MembershipThread`].
    ///
    /// The Rust API passes a `join_timeout`, and so waits for a leader, only until the server has joined
    /// once. A `dqlite_server` waits at every start, because its files do not record whether it has joined.
    pub fn contact(
        &self,
        files: OwnFiles,
        join: Vec<String>,
        join_timeout: Option<Duration>,
        voters: Option<u32>,
    ) -> Result<MembershipThreadHandle, node::Error> {
        let Server { id, address, .. } = self.identity.own.clone();
        let contact = MembershipThread {
            connect: self.node.connect().one_at_a_time(),
            own: ServerInfo { id, address },
            files: Arc::new(files),
            scrub_period: self.scrub_period,
            hints: self.node.hints(),
            observer: self.observer.clone(),
            join_timeout,
            known: self.known.clone(),
            cluster: self.cluster,
            join,
            voters,
            refresh_period: self.refresh_period,
        };
        contact.start()
    }
}
