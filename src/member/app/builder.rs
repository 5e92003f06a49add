//! Settings of a node, and its start.

use std::io;
use std::iter;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::files::{Files, Identity, ServerList};
use super::joining::Others;
use super::{Node, NodeError, Running, on_thread};
use crate::client::{Client, Dialer};
use crate::config::{
    NODE_BUSY_TIMEOUT_MS, NODE_JOIN_TIMEOUT_MS, NODE_STANDBYS, SERVER_REFRESH_PERIOD_MS, SLOW_REQUEST_MS,
    SNAPSHOT_THRESHOLD, SNAPSHOT_TRAILING,
};
use crate::member::contact::Contact;
use crate::member::founding;
use crate::member::server::files::ServerInfo;
use crate::net::advertised::resolve;
use crate::net::connect::Connect;
use crate::node::{Access, RawNode, TrailingStrategy};

/// Time limit that stands for none. A longer one could not be added to the clock.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(u32::MAX as u64);

/// Settings of a node, from [`Node::builder`]. The defaults suit most programs.
#[derive(Clone)]
#[must_use = "nothing runs before `start`"]
pub struct NodeBuilder {
    directory: PathBuf,
    address: String,
    bind_address: Option<String>,
    others: Others,
    connect: Connect,
    tls: Option<[PathBuf; 2]>,
    access: Vec<(String, Access)>,
    manages_roles: bool,
    voters: Option<u32>,
    standbys: u32,
    failure_domain: u64,
    weight: u64,
    network_latency: Option<Duration>,
    snapshot_entries: u32,
    kept_entries: u32,
    compression: bool,
    disk_mode: bool,
    memory_budget: u64,
    auto_recovery: bool,
    client_threads: Option<u32>,
    busy_timeout: Duration,
    transaction_timeout: Duration,
    slow_requests: Duration,
    shows_sql: bool,
    metrics_address: Option<String>,
    setup: Option<String>,
}

/// Sets a flag when it is dropped.
#[derive(Default)]
struct Canceller(Arc<AtomicBool>);

impl Drop for Canceller {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl NodeBuilder {
    pub(super) fn new(directory: &Path, address: String) -> NodeBuilder {
        NodeBuilder {
            directory: directory.to_owned(),
            address,
            bind_address: None,
            others: Others {
                join: Vec::new(),
                cluster: Vec::new(),
                timeout: Duration::from_millis(NODE_JOIN_TIMEOUT_MS),
            },
            connect: Connect::TcpWithNames,
            tls: None,
            access: Vec::new(),
            manages_roles: true,
            voters: None,
            standbys: NODE_STANDBYS,
            failure_domain: 0,
            weight: 0,
            network_latency: None,
            snapshot_entries: SNAPSHOT_THRESHOLD as u32,
            kept_entries: SNAPSHOT_TRAILING as u32,
            compression: true,
            disk_mode: false,
            memory_budget: 0,
            auto_recovery: true,
            client_threads: None,
            busy_timeout: Duration::from_millis(NODE_BUSY_TIMEOUT_MS),
            transaction_timeout: Duration::ZERO,
            slow_requests: Duration::from_millis(SLOW_REQUEST_MS.into()),
            shows_sql: true,
            metrics_address: None,
            setup: None,
        }
    }

    /// Names all servers of the cluster, as `HOST:PORT`. Each of them gets the same list at every start, and
    /// they may start in any order. The own address may be left out.
    ///
    /// A node with a new directory asks all of them. If they have a cluster, it joins that, and takes the
    /// place of the server that had its address before. If every one answers that it has none, they found it
    /// together. Until then the start waits, at most for [`NodeBuilder::join_timeout`]. So a server that has
    /// lost its disk never founds a second cluster.
    ///
    /// With 5 or 7 servers in the list, that many vote unless [`NodeBuilder::roles`] says otherwise.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), dqlite::NodeError> {
    /// let servers = ["10.0.0.1:9001", "10.0.0.2:9001", "10.0.0.3:9001"];
    /// let node = dqlite::Node::builder("/var/lib/myapp", servers[1]).cluster(servers).start().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn cluster<A: ToString>(mut self, addresses: impl IntoIterator<Item = A>) -> NodeBuilder {
        self.others.cluster.extend(addresses.into_iter().map(|address| address.to_string()));
        self
    }

    /// Names servers of the cluster that this one joins, as `HOST:PORT`. One that runs is enough. The own
    /// address is ignored.
    ///
    /// Exactly one server of a cluster must start without this: it creates the cluster. Later starts find the
    /// cluster by themselves, so it does not matter whether the list is given again. Prefer
    /// [`NodeBuilder::cluster`]: if that one server loses its disk while the others are down, it creates a
    /// second cluster.
    pub fn join<A: ToString>(mut self, addresses: impl IntoIterator<Item = A>) -> NodeBuilder {
        self.others.join.extend(addresses.into_iter().map(|address| address.to_string()));
        self
    }

    /// Sets how long the first start tries to found or join the cluster. The default is 30 s.
    pub fn join_timeout(mut self, timeout: Duration) -> NodeBuilder {
        self.others.timeout = timeout.min(LONGEST_TIMEOUT);
        self
    }

    /// Sets the address on which the node listens, if others reach it at another one. With the name of a
    /// host, here or in its own address, the node listens on one address of that name. 0.0.0.0 means all
    /// interfaces.
    pub fn listen_on(mut self, address: impl ToString) -> NodeBuilder {
        self.bind_address = Some(address.to_string());
        self
    }

    /// Replaces the TCP connections to other servers, for instance by encrypted ones. The function gets the
    /// address of a server and returns a connected stream socket, TCP or Unix. It is called on threads that
    /// may block, several at a time.
    pub fn connect_with(
        mut self,
        connect: impl Fn(&str) -> io::Result<OwnedFd> + Send + Sync + 'static,
    ) -> NodeBuilder {
        self.connect = Connect::Custom(Arc::new(connect));
        self
    }

    /// Encrypts all connections with the certificate `cluster.crt` and its key `cluster.key`, which must be
    /// in the directory. All servers of a cluster have the same two files. Connections without this
    /// certificate are refused, those of clients too. Needs the feature `tls`.
    ///
    /// Programs in Go do the same with `WithTLS` and `SimpleTLSConfig`. The certificate needs a DNS name:
    ///
    /// ```sh
    /// openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days 3650 -nodes \
    ///     -keyout cluster.key -out cluster.crt -subj /CN=myapp -addext subjectAltName=DNS:myapp
    /// ```
    pub fn tls(self) -> NodeBuilder {
        let (certificate, key) = (self.directory.join("cluster.crt"), self.directory.join("cluster.key"));
        self.tls_files(certificate, key)
    }

    /// Does the same as [`NodeBuilder::tls`] with two files of any name.
    pub fn tls_files(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> NodeBuilder {
        self.tls = Some([certificate.into(), key.into()]);
        self
    }

    /// Accepts clients whose certificate contains this DNS name and is signed with the key of the cluster,
    /// and limits what they may do. Without this, only the certificate of the cluster itself is accepted. Use
    /// it with [`NodeBuilder::tls`].
    pub fn allow(mut self, name: impl ToString, access: Access) -> NodeBuilder {
        self.access.push((name.to_string(), access));
        self
    }

    /// Sets how many servers vote, and how many stand by: they have all data, and replace a voter that fails.
    /// All others are spares without data. The default is 3 and 3, as in go-dqlite. The number of voters
    /// should be odd. All servers of a cluster must have the same setting.
    pub fn roles(mut self, voters: u32, standbys: u32) -> NodeBuilder {
        (self.manages_roles, self.voters, self.standbys) = (true, Some(voters), standbys);
        self
    }

    /// Sets how many servers stand by, as [`NodeBuilder::roles`] does, and leaves the number of voters alone.
    pub fn standbys(mut self, standbys: u32) -> NodeBuilder {
        self.standbys = standbys;
        self
    }

    /// Leaves the roles of all servers to somebody else. A server that joins then remains a spare until a
    /// client gives it another role.
    pub fn without_role_management(mut self) -> NodeBuilder {
        self.manages_roles = false;
        self
    }

    /// Sets the failure domain, a number that stands for a rack or an availability zone. Voters are placed in
    /// different ones if possible. The default is 0.
    pub fn failure_domain(mut self, number: u64) -> NodeBuilder {
        self.failure_domain = number;
        self
    }

    /// Sets the weight. Servers with a lower weight become voters first. The default is 0.
    pub fn weight(mut self, weight: u64) -> NodeBuilder {
        self.weight = weight;
        self
    }

    /// Sets the time that a message takes from one server to another, from 1 ms to 1 h. An election begins 15
    /// to 30 times this long after the leader has fallen silent. By default, this is after 3 to 6 s. All
    /// servers of a cluster must have the same value.
    pub fn network_latency(mut self, latency: Duration) -> NodeBuilder {
        self.network_latency = Some(latency);
        self
    }

    /// Sets after how many transactions the node writes a snapshot of all databases at the earliest, and how
    /// many of the last ones it keeps for servers that are behind. The default is 1024 and 8192. `kept` must
    /// be at least 4 and at least `every`. If the databases are large, up to 4 times `kept` transactions lie
    /// between two snapshots, because each one writes all databases.
    pub fn snapshots(mut self, every: u32, kept: u32) -> NodeBuilder {
        (self.snapshot_entries, self.kept_entries) = (every, kept);
        self
    }

    /// Sets whether snapshots are compressed. The default is true.
    pub fn snapshot_compression(mut self, enabled: bool) -> NodeBuilder {
        self.compression = enabled;
        self
    }

    /// Sets whether databases are kept in a file of the data directory instead of in memory, so that they may
    /// be larger than memory. The default is false. `docs/operating.md` has the costs.
    pub fn disk_mode(mut self, enabled: bool) -> NodeBuilder {
        self.disk_mode = enabled;
        self
    }

    /// Sets whether a start may set aside damaged files at the end of the log and continue without them. The
    /// default is true. With false, such a start fails.
    pub fn auto_recovery(mut self, enabled: bool) -> NodeBuilder {
        self.auto_recovery = enabled;
        self
    }

    /// Sets the number of threads that execute SQL, from 1 to 512. The default is the number of processors,
    /// but at most 4.
    pub fn client_threads(mut self, count: u32) -> NodeBuilder {
        self.client_threads = Some(count);
        self
    }

    /// Sets how long a write waits for other transactions that write to the same database, before it fails
    /// with `SQLITE_BUSY`. The default is 5 s. It applies while this server is the leader.
    pub fn busy_timeout(mut self, timeout: Duration) -> NodeBuilder {
        self.busy_timeout = timeout;
        self
    }

    /// Sets after which time without a request the node rolls an open transaction back, so that others can
    /// write. With zero, the default, there is no limit.
    pub fn transaction_timeout(mut self, timeout: Duration) -> NodeBuilder {
        self.transaction_timeout = timeout;
        self
    }

    /// Limits the memory that the work of all clients may take, in bytes: at least 32 MiB, or 0, the default,
    /// for no budget. A request that would exceed it fails with `SQLITE_NOMEM`. One half becomes the limit of
    /// SQLite's heap, which applies to the whole process. `docs/operating.md` says what counts.
    pub fn memory_budget(mut self, bytes: u64) -> NodeBuilder {
        self.memory_budget = bytes;
        self
    }

    /// Sets after which time a request is reported as slow, in the log and in the table `dqlite_events`. The
    /// default is 1 s. Zero disables the reports.
    pub fn slow_requests(mut self, threshold: Duration) -> NodeBuilder {
        self.slow_requests = threshold;
        self
    }

    /// Answers HTTP requests at this address: `/metrics` for Prometheus, `/healthz` and `/readyz`.
    /// Everybody who reaches it can read the names of databases and servers.
    pub fn metrics_on(mut self, address: impl ToString) -> NodeBuilder {
        self.metrics_address = Some(address.to_string());
        self
    }

    /// Keeps the SQL text of requests out of the reports of slow ones and of the table `dqlite_statements`.
    pub fn hide_sql(mut self) -> NodeBuilder {
        self.shows_sql = false;
        self
    }

    /// Sets SQL text that each new connection of [`Node::database`] executes first, as
    /// [`ClientBuilder::setup`](crate::ClientBuilder::setup) does. Other clients of the node are not
    /// affected.
    pub fn setup(mut self, sql: &str) -> NodeBuilder {
        self.setup = Some(sql.to_owned());
        self
    }

    /// Starts the node. The first start also creates the cluster or joins one. The cluster may have no leader
    /// yet when this returns; requests wait for it.
    ///
    /// If the future is dropped, the node ends as if it were dropped itself.
    ///
    /// # Errors
    /// See [`NodeError`]. Nothing runs after an error, and the start may be repeated.
    pub async fn start(self) -> Result<Node, NodeError> {
        let canceller = Canceller::default();
        let is_cancelled = canceller.0.clone();
        on_thread("dqlite/start", move || self.start_unless(&is_cancelled)).await?
    }

    /// Does the same as [`NodeBuilder::start`] and blocks the calling thread.
    pub fn start_blocking(self) -> Result<Node, NodeError> {
        self.start_unless(&AtomicBool::new(false))
    }

    fn start_unless(self, is_cancelled: &AtomicBool) -> Result<Node, NodeError> {
        let join = self.others.addresses(&self.address, !self.connect.is_built_in())?;
        let files = Files::create(&self.directory)?;
        let identity = files.identity(&self.address, &join)?;
        let mut node = self.create_node(identity.own.id, files.directory())?;
        let identity = self.others.find_place(&mut node, &files, identity, self.voters, is_cancelled)?;
        let has_others = identity.known.iter().any(|server| server.address != self.address);
        founding::set_bootstrap(&node, files.directory(), has_others)?;
        node.start()?;
        founding::note_started(files.directory())?;
        files.note_started(&identity.own)?;
        let not_running = || NodeError::Node("the node has stopped by itself".into());
        let observer = node.observe().ok_or_else(not_running)?;
        // If anything fails from here on, the node is dropped, which stops it.
        if identity.is_new {
            if let Some(warning) = node.warnings().into_iter().find(|warning| warning.is_urgent) {
                return Err(NodeError::Directory(format!("not a new directory: {}", warning.text)));
            }
            files.write_identity(&identity, &join)?;
        } else {
            self.others.check_directory(&node, &observer, &join)?;
        }
        let Identity { own, known, must_join, .. } = identity;
        let own = ServerInfo { id: own.id, address: own.address };
        let addresses = known.iter().map(|server| server.address.clone()).collect();
        let servers = ServerList::new(files, known);
        let list = servers.clone();
        let client = self.client(&node, &own.address, &join, &servers);
        let contact = Contact {
            connect: node.connect().one_at_a_time(),
            own: own.clone(),
            store: Box::new(move |servers| list.replace(servers)),
            hints: node.hints(),
            join_timeout: must_join.then_some(self.others.timeout),
            known: addresses,
            join,
            voters: self.manages_roles.then(|| self.voters()),
            refresh_period: Duration::from_millis(SERVER_REFRESH_PERIOD_MS),
        };
        let contact = contact.start().map_err(NodeError::Join)?;
        if must_join {
            servers.files().note_joined()?;
        }
        let running = Running {
            id: own.id,
            address: own.address,
            servers,
            node,
            observer,
            client,
            contact: Mutex::new(Some(contact)),
        };
        Ok(Node { running: Some(Arc::new(running)) })
    }

    /// Returns a client that asks this node first, which knows the leader as a rule.
    fn client(&self, node: &RawNode, own: &str, join: &[String], servers: &ServerList) -> Client {
        let dialer = Dialer::of_node(node.connect(), own.to_owned(), node.bind_address(), Ok);
        let addresses = iter::once(own).chain(join.iter().map(String::as_str));
        let client = Client::builder(addresses).dialer(dialer).store(servers.clone());
        match &self.setup {
            Some(sql) => client.setup(sql).build(),
            None => client.build(),
        }
    }

    fn voters(&self) -> u32 {
        self.voters.unwrap_or_else(|| founding::default_voters(&self.address, &self.others.cluster))
    }

    /// Returns the numeric address on which the node listens.
    fn listen_address(&self) -> Result<String, NodeError> {
        match &self.bind_address {
            Some(address) => resolve(address).map_err(NodeError::Setting),
            None => resolve(&self.address).map_err(|cause| {
                NodeError::Setting(format!(
                    "{cause}. If a router or a service leads from that name to this machine, give \
                     `listen_on` an address of this machine, or 0.0.0.0:PORT for all of them"
                ))
            }),
        }
    }

    fn create_node(&self, id: u64, directory: &Path) -> Result<RawNode, NodeError> {
        let node = RawNode::create(id, &self.address, directory)?;
        node.set_connect(self.connect.clone())?;
        if let Some([certificate, key]) = &self.tls {
            node.set_tls(certificate, key).map_err(|error| NodeError::Directory(error.message))?;
        }
        for (name, access) in &self.access {
            node.set_tls_access(name, *access)?;
        }
        if self.manages_roles {
            node.set_target_voters(i32::try_from(self.voters()).unwrap_or(i32::MAX))?;
            node.set_target_standbys(i32::try_from(self.standbys).unwrap_or(i32::MAX))?;
            node.enable_role_management()?;
        }
        node.set_failure_domain(self.failure_domain)?;
        node.set_weight(self.weight)?;
        if let Some(latency) = self.network_latency {
            node.set_network_latency_ms(u64::try_from(latency.as_millis()).unwrap_or(u64::MAX))?;
        }
        node.set_snapshot_params(self.snapshot_entries, self.kept_entries, TrailingStrategy::Static)?;
        node.set_snapshot_compression(self.compression)?;
        node.set_memory_budget(self.memory_budget)?;
        if self.disk_mode {
            node.enable_disk_mode()?;
        }
        node.set_auto_recovery(self.auto_recovery)?;
        if let Some(count) = self.client_threads {
            node.set_pool_thread_count(count)?;
        }
        node.set_busy_timeout(whole_ms(self.busy_timeout))?;
        node.set_transaction_timeout(whole_ms(self.transaction_timeout))?;
        node.set_slow_requests(whole_ms(self.slow_requests), self.shows_sql)?;
        if let Some(address) = &self.metrics_address {
            node.set_metrics_address(&resolve(address).map_err(NodeError::Setting)?)?;
        }
        node.set_bind_address(&self.listen_address()?)?;
        Ok(node)
    }
}

/// Returns whole milliseconds, rounded up so that a short time does not become zero, which means no limit.
fn whole_ms(duration: Duration) -> u32 {
    u32::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_times_are_not_rounded_to_no_limit() {
        let micros = Duration::from_micros;
        assert_eq!([0, 1, 1000, 1001].map(|us| whole_ms(micros(us))), [0, 1, 1, 2]);
        assert_eq!(whole_ms(Duration::MAX), u32::MAX);
    }

    #[test]
    fn settings_out_of_range_are_refused_before_anything_runs() {
        let directory = tempfile::TempDir::new().unwrap();
        let builder = || Node::builder(directory.path(), "127.0.0.1:0");
        let latency = builder().network_latency(Duration::ZERO);
        let snapshots = builder().snapshots(100, 10);
        for wrong in [latency, snapshots] {
            let error = wrong.start_blocking().err().unwrap();
            assert!(matches!(error, NodeError::Setting(_)), "{error}");
        }
        assert!(builder().listen_on("nowhere").start_blocking().is_err());
        assert!(!directory.path().join("info.yaml").exists());
    }
}
