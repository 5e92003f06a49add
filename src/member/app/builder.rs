//! Defines [`NodeBuilder`], with which a Rust application configures and starts an embedded dqlite server.
//!
//! The builder's methods only record settings. They are validated when the node is started (`start.rs`), so
//! that the methods can be chained and need not return errors.
//!
//! Some defaults differ from those of the C API; see [`crate::defaults`].

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{Node, NodeError, on_thread};
use crate::defaults::Defaults;
use crate::member::bootstrap::ClusterWait;
use crate::member::start::Setup;
use crate::net::connect::Connect;
use crate::node::{Access, AutoRecovery, PlainText, Rights, StartObstacle};

/// The cap for timeouts, which in practice means no timeout. Adding a much longer duration to an `Instant`
/// would overflow.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(u32::MAX as u64);

/// Configures and starts a [`Node`]. Created by [`Node::builder`]. The defaults suit most applications.
#[derive(Clone)]
#[must_use = "nothing runs before `start`"]
pub struct NodeBuilder {
    pub(super) directory: PathBuf,
    pub(super) address: String,
    pub(super) bind_address: Option<String>,
    pub(super) join: Vec<String>,
    pub(super) network_latency: Option<Duration>,
    pub(super) member: Setup,
    /// SQL that each new connection of the node's own client executes first.
    pub(super) setup: Option<String>,
}

/// Sets a flag when it is dropped. The thread that starts the node uses the flag to notice that the future of
/// the start was dropped.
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
            join: Vec::new(),
            network_latency: None,
            member: Setup::new(Defaults::OWN),
            setup: None,
        }
    }

    /// Sets the addresses of all servers of the cluster, as `HOST:PORT`.
    ///
    /// Pass the same list to every server at every start; the servers may then start in any order. A server's
    /// own address may be left out of its list, and one host name may resolve to several servers.
    ///
    /// A node with an empty data directory contacts all listed servers:
    ///
    /// * If they already have a cluster, the node joins it. If the cluster had a server at this address
    ///   before, the node replaces that server.
    /// * If every listed server replies that it has no cluster, the command `dqlite init` creates one.
    ///   [`NodeBuilder::auto_bootstrap`] says when that command is not needed.
    /// * Until one of these happens, the start waits, at most for [`NodeBuilder::join_timeout`].
    ///
    /// So servers that have lost their disks do not bootstrap a second cluster.
    ///
    /// The cluster gets 3 voters, or 5 if at least 5 servers are listed, or 7 if at least 7 are listed.
    /// [`NodeBuilder::roles`] overrides this.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), dqlite::NodeError> {
    /// let servers = ["10.0.0.1:9001", "10.0.0.2:9001", "10.0.0.3:9001"];
    /// let node = dqlite::Node::builder("/var/lib/myapp", servers[1]).cluster(servers).start().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn cluster<A: ToString>(mut self, addresses: impl IntoIterator<Item = A>) -> NodeBuilder {
        self.member.cluster.extend(addresses.into_iter().map(|address| address.to_string()));
        self
    }

    /// Sets the addresses of servers through which this node joins an existing cluster, as `HOST:PORT`. One
    /// running server is enough. This node's own address is ignored.
    ///
    /// With this method, exactly one server of the cluster must start without a list, and the cluster is
    /// created on that server. Later starts find the cluster from the data directory, so the list may be
    /// given again or left out.
    ///
    /// Prefer [`NodeBuilder::cluster`], with which a server that has lost its disk takes its former place.
    pub fn join<A: ToString>(mut self, addresses: impl IntoIterator<Item = A>) -> NodeBuilder {
        self.join.extend(addresses.into_iter().map(|address| address.to_string()));
        self
    }

    /// Sets whether a node with an empty data directory may bootstrap a new cluster by itself. The default is
    /// false: the node waits for the command `dqlite init`, unless its own address and all listed ones are
    /// loopback addresses.
    ///
    /// Pass true only at a start for which your user has asked for a new cluster. Otherwise a missing volume
    /// leads to empty databases. With [`NodeBuilder::cluster`], all listed servers need this setting, and
    /// they still join a cluster that exists. With [`NodeBuilder::join`], the setting has no effect.
    pub fn auto_bootstrap(mut self, enabled: bool) -> NodeBuilder {
        self.member.auto_bootstrap = enabled;
        self
    }

    /// Sets how long the first start tries to bootstrap or join the cluster. The default is 30 s.
    pub fn join_timeout(mut self, timeout: Duration) -> NodeBuilder {
        self.member.bootstrap_timeout = timeout.min(LONGEST_TIMEOUT);
        self
    }

    /// Sets the address on which the node listens, if that differs from the address at which others reach it.
    ///
    /// Use the IP address 0.0.0.0 to listen on all interfaces. If the listening address contains a host name,
    /// the node listens on one of the addresses to which the name resolves.
    pub fn listen_on(mut self, address: impl ToString) -> NodeBuilder {
        self.bind_address = Some(address.to_string());
        self
    }

    /// Makes the node open its connections to other servers by calling `connect`, for example to go through a
    /// proxy that encrypts.
    ///
    /// The function receives the address of a server and returns a connected stream socket, TCP or Unix. It
    /// may block, and may be called on several threads at once.
    pub fn connect_with(
        mut self,
        connect: impl Fn(&str) -> io::Result<OwnedFd> + Send + Sync + 'static,
    ) -> NodeBuilder {
        self.member.connect = Connect::Custom(Arc::new(connect));
        self
    }

    /// Enables TLS for all connections, with the certificate `cluster.crt` and the key `cluster.key` from the
    /// data directory. Requires the feature `tls`.
    ///
    /// All servers of a cluster share the same two files, which the command `dqlite certificate cluster`
    /// creates. The node refuses connections that do not present this certificate, including those of
    /// clients. This corresponds to `WithTLS` with `SimpleTLSConfig` in go-dqlite.
    pub fn tls(self) -> NodeBuilder {
        let certificate = self.directory.join("cluster.crt");
        let key = self.directory.join("cluster.key");
        self.tls_files(certificate, key)
    }

    /// Like [`NodeBuilder::tls`], but reads the certificate and the key from the given paths.
    pub fn tls_files(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> NodeBuilder {
        self.member.tls = Some([certificate.into(), key.into()]);
        self
    }

    /// Grants `access` to clients whose certificate contains the DNS name `name` and is signed with the
    /// cluster's key. Requires [`NodeBuilder::tls`].
    ///
    /// Without such a grant, the node accepts only the cluster's own certificate.
    pub fn allow(mut self, name: impl ToString, access: Access) -> NodeBuilder {
        self.member.access.push((name.to_string(), access.into()));
        self
    }

    /// Like [`NodeBuilder::allow`], but with rights that can be limited to certain databases, as in
    /// `grant("shop", "write-pages:shop".parse()?)`.
    ///
    /// A line for `name` in the file `cluster.rights`, next to `cluster.crt`, overrides these rights.
    pub fn grant(mut self, name: impl ToString, rights: Rights) -> NodeBuilder {
        self.member.access.push((name.to_string(), rights));
        self
    }

    /// Sets the desired numbers of voters and stand-bys, which the leader then maintains.
    ///
    /// A stand-by replicates all data without voting, and replaces a voter that fails. Any further servers
    /// are spares, which hold no data. The default is 3 voters and 3 stand-bys, as in go-dqlite, with more
    /// voters if [`NodeBuilder::cluster`] lists 5 or more servers. The number of voters should be odd. All
    /// servers of a cluster must use the same setting.
    pub fn roles(mut self, voters: u32, standbys: u32) -> NodeBuilder {
        self.member.live.manages_roles = true;
        self.member.voters = Some(voters);
        self.standbys(standbys)
    }

    /// Sets the desired number of stand-bys, as [`NodeBuilder::roles`] does, without changing the number of
    /// voters.
    pub fn standbys(mut self, standbys: u32) -> NodeBuilder {
        self.member.live.standbys = standbys;
        self
    }

    /// Turns off the automatic assignment of roles. A server that joins then remains a spare until a client
    /// gives it another role.
    pub fn without_role_management(mut self) -> NodeBuilder {
        self.member.live.manages_roles = false;
        self
    }

    /// Sets the failure domain: a number that identifies the server's rack or availability zone. Voters are
    /// spread over different failure domains if possible. The default is 0.
    pub fn failure_domain(mut self, number: u64) -> NodeBuilder {
        self.member.live.metadata.failure_domain = number;
        self
    }

    /// Sets the server's weight for the assignment of roles. Servers with a lower weight are preferred as
    /// voters and as the leader, but failure domains come first. The default is 0.
    pub fn weight(mut self, weight: u64) -> NodeBuilder {
        self.member.live.metadata.weight = weight;
        self
    }

    /// Sets the expected one-way network latency between servers, from 1 ms to 1 h. All servers of a cluster
    /// must use the same value.
    ///
    /// With this setting, followers start an election after the leader has been silent for 15 to 30 times the
    /// latency. Without it, they start an election after 0.3 s of silence, or later if they have observed
    /// delays.
    pub fn network_latency(mut self, latency: Duration) -> NodeBuilder {
        self.network_latency = Some(latency);
        self
    }

    /// Sets how often the node writes a snapshot of all databases, and how much of the log it keeps
    /// afterwards.
    ///
    /// `every` is the minimum number of transactions between two snapshots. If the databases are large, the
    /// node waits longer, for up to 4 times `kept` transactions. `kept` is the number of transactions that
    /// stay in the log after a snapshot, for followers that have fallen behind. It must be at least 4, and at
    /// least `every`.
    ///
    /// Without this call, the node keeps the size of snapshots and log in proportion to the size of the data.
    pub fn snapshots(mut self, every: u32, kept: u32) -> NodeBuilder {
        self.member.settings.snapshot_threshold = every.into();
        self.member.settings.snapshot_trailing = kept.into();
        self.member.settings.trailing_strategy = crate::node::TrailingStrategy::Static;
        self
    }

    /// Sets whether the node compresses its snapshots with LZ4. The default is true.
    pub fn snapshot_compression(mut self, enabled: bool) -> NodeBuilder {
        self.member.live.compression = enabled;
        self
    }

    /// Enables or disables disk mode, in which databases may be larger than memory. The default is false.
    ///
    /// In disk mode, most database pages are kept in a temporary file in the data directory instead of in
    /// memory. `docs/guide/sizing.md` describes the costs.
    pub fn disk_mode(mut self, enabled: bool) -> NodeBuilder {
        self.member.settings.disk_mode = enabled;
        self
    }

    /// Enables or disables staging, which replicates a transaction of more than 8 MiB as several smaller log
    /// entries, so that it does not hold up other databases. The default is true.
    ///
    /// C dqlite (Canonical's original implementation) cannot read such a log, so disable staging before you
    /// downgrade to it.
    pub fn staging(mut self, enabled: bool) -> NodeBuilder {
        self.member.settings.staging = Some(enabled);
        self
    }

    /// Sets the period of the scrub. Within each period, the node rereads its log and snapshot files and
    /// replaces damaged ones. The default is one day, and zero disables the scrub.
    pub fn scrub_period(mut self, period: Duration) -> NodeBuilder {
        self.member.settings.scrub_period = period;
        self
    }

    /// Sets whether this node grants read leases while it is the leader. The default is true.
    ///
    /// Read leases concern only applications that run their own SQLite and fetch database pages from the
    /// cluster. A lease is the leader's promise that a database will not change for a short time, so that the
    /// application can read its cached pages without asking. Without leases, each read transaction of such an
    /// application costs a round trip, but no write ever waits for a lease to be returned.
    pub fn read_leases(mut self, enabled: bool) -> NodeBuilder {
        self.member.settings.read_leases = enabled;
        self
    }

    /// Sets whether a start may repair a damaged data directory, by moving the damaged files aside and then
    /// catching up from a leader or continuing without those files. The default is true. If it is false, such
    /// a start fails.
    pub fn auto_recovery(mut self, enabled: bool) -> NodeBuilder {
        self.member.settings.auto_recovery = if enabled { AutoRecovery::On } else { AutoRecovery::Off };
        self
    }

    /// Sets the number of threads that execute clients' SQL, from 1 to 512. The default is the number of
    /// processors, but at most 4.
    pub fn client_threads(mut self, count: u32) -> NodeBuilder {
        self.member.settings.client_threads = count;
        self
    }

    /// Sets how long a write waits for other write transactions on the same database before it fails with
    /// `SQLITE_BUSY`. The default is 5 s. The setting applies while this server is the leader.
    pub fn busy_timeout(mut self, timeout: Duration) -> NodeBuilder {
        self.member.live.busy_timeout_ms = whole_ms(timeout);
        self
    }

    /// Sets how long a client may stay idle in an open transaction. After that time the node rolls the
    /// transaction back, so that other clients can write. The default is zero, which means no limit.
    pub fn transaction_timeout(mut self, timeout: Duration) -> NodeBuilder {
        self.member.live.transaction_timeout_ms = whole_ms(timeout);
        self
    }

    /// Limits the total memory that the node uses to serve clients, in bytes. The value must be at least 32
    /// MiB, or 0 for no limit, which is the default.
    ///
    /// A request that would exceed the budget fails with `SQLITE_NOMEM`. Three quarters of the budget become
    /// SQLite's hard heap limit, which applies to the whole process. `docs/reference/limits.md` lists what
    /// counts toward the budget.
    pub fn memory_budget(mut self, bytes: u64) -> NodeBuilder {
        self.member.settings.memory_budget = (bytes > 0).then_some(bytes);
        self
    }

    /// Sets the duration from which a request is reported as slow, in a log line and in the table
    /// `dqlite_events`. The default is 1 s, and zero disables the reports.
    pub fn slow_requests(mut self, threshold: Duration) -> NodeBuilder {
        self.member.live.slow_request_ms = whole_ms(threshold);
        self
    }

    /// Serves HTTP on `address`, with Prometheus metrics at `/metrics` and health checks at `/healthz` and
    /// `/readyz`.
    ///
    /// There is no authentication: anyone who can reach the address can read the names of databases and
    /// servers.
    pub fn metrics_on(mut self, address: impl ToString) -> NodeBuilder {
        self.member.metrics_address = Some(address.to_string());
        self
    }

    /// Sets SQL that each new connection of [`Node::database`] executes first, as
    /// [`ClientBuilder::setup`](crate::ClientBuilder::setup) does. Other clients that connect to the node are
    /// not affected.
    pub fn setup(mut self, sql: &str) -> NodeBuilder {
        self.setup = Some(sql.to_owned());
        self
    }

    /// Starts the node. The first start also bootstraps or joins the cluster.
    ///
    /// The cluster may not have a leader yet when this returns. Requests then wait until a leader is elected.
    ///
    /// If the future is dropped, the node stops in the same way as a [`Node`] that is dropped.
    ///
    /// # Errors
    /// See [`NodeError`]. After an error nothing is running, and the start may be retried.
    pub async fn start(self) -> Result<Node, NodeError> {
        self.start_explained().await.map_err(|(error, _)| error)
    }

    /// Sets where the node may run without TLS.
    pub(crate) fn plain_text(mut self, rule: PlainText) -> NodeBuilder {
        self.member.settings.plain_text = rule;
        self
    }

    /// Sets the words with which the node advises its operator to turn on disk mode.
    pub(crate) fn disk_mode_advice(mut self, advice: &'static str) -> NodeBuilder {
        self.member.settings.defaults.disk_mode_advice = Some(advice);
        self
    }

    /// Sends a copy of each log line about the progress of loading to `lines`.
    pub(crate) fn report_progress(mut self, lines: tokio::sync::mpsc::Sender<String>) -> NodeBuilder {
        self.member.settings.progress_lines = Some(lines);
        self
    }

    /// Sends the reason to `listener` while the first start waits for a cluster.
    pub(crate) fn report_wait(mut self, listener: tokio::sync::watch::Sender<ClusterWait>) -> NodeBuilder {
        self.member.wait_listener = Some(listener);
        self
    }

    /// Like [`NodeBuilder::start`], but also returns the `StartObstacle` if the failure has one of a few
    /// common causes. The `dqlite` command uses this.
    pub(crate) async fn start_explained(self) -> Result<Node, (NodeError, Option<StartObstacle>)> {
        let canceller = Canceller::default();
        let is_cancelled = canceller.0.clone();
        let start = move || {
            let mut obstacle = None;
            self.start_unless(&is_cancelled, &mut obstacle).map_err(|error| (error, obstacle))
        };
        on_thread("dqlite/start", start).await.map_err(|error| (error, None))?
    }

    /// Like [`NodeBuilder::start`], but blocks the calling thread.
    pub fn start_blocking(self) -> Result<Node, NodeError> {
        self.start_unless(&AtomicBool::new(false), &mut None)
    }
}

/// Converts `duration` to whole milliseconds. Rounds up, so that a short duration does not become zero, which
/// would mean no limit.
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
