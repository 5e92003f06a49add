//! One server of a test: its id, address and directory, and the node that runs there.

use super::*;
use dqlite::internals::member::server::ManagedServer;
use dqlite::internals::node::Error;
use dqlite::internals::raft::{self, Configuration, ServerId};
use dqlite::{Client, ClientBuilder, Database, Node, NodeBuilder, blocking};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use tokio::net::TcpSocket;

/// Returns an address that nobody uses. Each call has an IP address of its own on the loopback device, so
/// that no other test or process takes the port while a node is stopped.
///
/// Tests may run in many processes at once, so each process counts from a block of 256 IP addresses that its
/// process id selects. A process that needs more continues in the following blocks. Even if two tests then
/// get the same IP address, the kernel chooses their ports at random.
pub fn free_address() -> SocketAddr {
    const FIRST: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 0);
    const COUNT: u32 = 250 << 16;
    static CALLS: AtomicU32 = AtomicU32::new(1);
    let number = std::process::id() * 256 + CALLS.fetch_add(1, Ordering::Relaxed);
    let ip = Ipv4Addr::from_bits(FIRST.to_bits() + number % COUNT);
    bound_socket(ip.into()).local_addr().unwrap()
}

/// Binds a socket to a free port without listening. A listener would keep a node from the port even after
/// it is closed: a process that another test starts has a copy of it for a moment.
pub fn bound_socket(ip: IpAddr) -> TcpSocket {
    let socket = if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }.unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((ip, 0).into()).unwrap();
    socket
}

/// Reserves a port of 127.0.0.1, which all tests share, for as long as the socket exists. A node can listen
/// on it, but the kernel gives it to nobody else.
pub fn reserve_port() -> (u16, TcpSocket) {
    let socket = bound_socket(Ipv4Addr::LOCALHOST.into());
    (socket.local_addr().unwrap().port(), socket)
}

/// Returns the path of a file in tests/node/tls. `client-chain.crt` is `client.crt` with its issuer.
pub fn tls_file(name: &str) -> PathBuf {
    let root = env!("CARGO_MANIFEST_DIR");
    let root = if env!("CARGO_PKG_NAME") == "dqlite" { root.into() } else { format!("{root}/..") };
    format!("{root}/tests/node/tls/{name}").into()
}

/// Gives a node the certificate of the cluster, and these rights to the certificate of the client.
pub fn encrypt(raw: &RawNode, access: dqlite::Access) -> Result<(), Error> {
    raw.set_tls(&tls_file("cluster.crt"), &tls_file("cluster.key"))?;
    raw.set_tls_access("client", access)
}

/// Returns a database of an embedded node, with the time limit of the tests.
pub fn database_of(node: &Node, name: &str) -> Database {
    node.database(name).with_timeout(max_wait())
}

/// Prepares a client of the Rust API, with the time limit of the tests.
pub fn client_for<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> ClientBuilder {
    Client::builder(addresses).timeout(max_wait())
}

/// Starts a cluster of one node with the default settings.
pub fn lone_node() -> TestNode {
    TestNode::new(1).started()
}

/// Does the same with other settings, for this start only.
pub fn lone_node_with(set: impl FnOnce(&RawNode) -> Result<(), Error>) -> TestNode {
    let mut node = TestNode::new(1);
    node.start_with(set);
    node
}

/// Server with an address and a directory of its own. [`TestNode::start`] runs a [`RawNode`] there, and
/// [`TestNode::builder`] and [`TestNode::c_server`] prepare the two other kinds of node.
pub struct TestNode {
    pub id: u64,
    pub address: SocketAddr,
    // Declared before the directory, so that it stops before that is removed.
    raw: Option<RawNode>,
    pub directory: TempDir,
    pub(super) settings: ClusterBuilder,
    pub(super) was_stopped: bool,
}

impl TestNode {
    /// Prepares a server with the default settings. With another id than 1, it waits to be added.
    pub fn new(id: u64) -> TestNode {
        let directory = TempDir::new().unwrap();
        let settings = ClusterBuilder::default();
        TestNode { id, address: free_address(), raw: None, directory, settings, was_stopped: false }
    }

    pub fn at(self, address: SocketAddr) -> TestNode {
        TestNode { address, ..self }
    }

    pub fn started(mut self) -> TestNode {
        self.start();
        self
    }

    /// Returns a node with the settings of this server, which is not started.
    pub fn create(&self) -> RawNode {
        let raw = RawNode::create(self.id, &self.address.to_string(), self.directory.path()).unwrap();
        raw.set_bind_address(&self.address.to_string()).unwrap();
        if let Some(latency_ms) = self.settings.latency_ms {
            raw.set_network_latency_ms(latency_ms).unwrap();
        }
        self.settings.setups.iter().for_each(|set| set(&raw).unwrap());
        raw
    }

    pub fn start(&mut self) {
        self.start_with(|_| Ok(()));
    }

    /// Starts the node with more settings, for this start only.
    pub fn start_with(&mut self, set: impl FnOnce(&RawNode) -> Result<(), Error>) {
        self.was_stopped |= self.raw.take().is_some();
        let raw = self.create();
        set(&raw).unwrap();
        self.run(raw);
    }

    pub fn run(&mut self, raw: RawNode) {
        self.raw.insert(raw).start().unwrap();
    }

    pub fn stop(&mut self) {
        self.was_stopped = true;
        self.raw.take().unwrap().stop().unwrap();
    }

    pub fn restart(&mut self) {
        self.stop();
        self.start();
    }

    pub fn is_running(&self) -> bool {
        self.raw.is_some()
    }

    pub fn raw(&self) -> &RawNode {
        self.raw.as_ref().expect("the node was started")
    }

    /// Forces a configuration of these voters on the directory, whose node must not run.
    pub fn recover(&self, voters: &[(u64, SocketAddr)]) {
        let voter = |(id, address): &(u64, SocketAddr)| raft::ConfiguredServer {
            id: ServerId(*id),
            address: address.to_string(),
            role: raft::RaftRole::Voter,
        };
        let raw = RawNode::create(self.id, &self.address.to_string(), self.directory.path()).unwrap();
        raw.recover(&Configuration { servers: voters.iter().map(voter).collect() }).unwrap();
    }

    /// Prepares a node of the Rust API.
    pub fn builder(&self) -> NodeBuilder {
        let builder = Node::builder(self.directory.path(), self.address).join_timeout(max_wait());
        match self.settings.latency_ms {
            Some(latency_ms) => builder.network_latency(Duration::from_millis(latency_ms)),
            None => builder,
        }
    }

    /// Prepares a node of the Rust API that has these servers as its list.
    pub fn listing(&self, all: &[TestNode]) -> NodeBuilder {
        self.builder().cluster(all.iter().map(|node| node.address))
    }

    /// Prepares a `dqlite_server` of the C API.
    pub fn c_server(&self) -> ManagedServer {
        let server = ManagedServer::new(self.directory.path());
        server.set_address(&self.address.to_string());
        server
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn has(&self, name: &str) -> bool {
        self.path(name).exists()
    }

    /// Returns the text of a file, which is empty if the file is missing.
    pub fn file(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Returns the files whose names begin like this.
    pub fn files(&self, prefix: &str) -> Vec<PathBuf> {
        let paths = fs::read_dir(&self.directory).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with(prefix)).collect()
    }

    /// Returns the data files of the snapshots.
    pub fn snapshots(&self) -> Vec<PathBuf> {
        self.files("snapshot-").into_iter().filter(|path| path.extension().is_none()).collect()
    }

    /// Returns the term in the files `metadata1` and `metadata2`, where it is the third word.
    pub(super) fn stored_term(&self) -> u64 {
        let term_in = |path| Some(u64::from_le_bytes(fs::read(path).ok()?.get(16..24)?.try_into().ok()?));
        ["metadata1", "metadata2"].into_iter().filter_map(|name| term_in(self.path(name))).max().unwrap_or(0)
    }

    pub fn lose_disk(&mut self) {
        self.directory = TempDir::new().unwrap();
    }

    /// Returns a stopped server at another address, with a copy of the files of this one, which may run.
    pub fn copy(&self) -> TestNode {
        let copy = self.settings.node(self.id);
        for path in self.files("") {
            // The node may rename a temporary file meanwhile.
            let _ = fs::copy(&path, copy.directory.path().join(path.file_name().unwrap()));
        }
        copy
    }

    /// Returns a connection without a database.
    pub fn connect(&self) -> RawClient {
        RawClient::connect(self.address).unwrap()
    }

    pub fn open(&self, name: &str) -> RawClient {
        RawClient::open_at(self.address, name).unwrap()
    }

    /// Prepares a client of the Rust API that names only this server.
    pub fn client(&self) -> ClientBuilder {
        client_for([self.address.to_string()])
    }

    pub fn database(&self, name: &str) -> Database {
        self.client().build().database(name)
    }

    pub fn blocking(&self, name: &str) -> blocking::Database {
        blocking::Database::new(self.database(name)).unwrap()
    }

    /// Returns the id of the leader that this server names, or 0.
    pub fn leader_id(&self) -> u64 {
        self.connect().leader().unwrap().0
    }

    /// Waits until the explanation in the last columns of `dqlite_status` contains all these texts.
    pub fn wait_for_explanation(&self, parts: &[&str]) {
        wait_for_text(parts, || self.connect().table("dqlite_status")[0][17..].join(" "));
    }

    pub fn wait_for_event(&self, text: &str) {
        wait_for_text(&[text], || self.connect().table("dqlite_events").concat().join(" "));
    }
}
