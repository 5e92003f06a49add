//! Defines the command-line options of `dqlite serve`, and converts them to the settings of a node.
//!
//! `dqlite serve` runs a dqlite node as a standalone server. Each setting of [`NodeBuilder`], the library's
//! builder for nodes, has a corresponding option here. The doc comments on [`ServeArguments`] are the text of
//! `--help`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};
use dqlite::tooling::node_settings::{
    CLIENT_THREADS_MAX, NETWORK_LATENCY_MAX_MS, SNAPSHOT_THRESHOLD, SNAPSHOT_TRAILING,
};
use dqlite::tooling::rights::parse_named;
use dqlite::tooling::starting::demand_tls;
use dqlite::tooling::units::{duration, duration_in, positive_duration, size_in};
use dqlite::{Node, NodeBuilder, Rights};

use super::own_address;
use crate::cluster::arguments::{TlsArguments, address, positive};
use crate::extensions::ExtensionArguments;
use crate::subcommand::{ProcessKind, Properties, Subcommand};

/// Runs a node of a cluster
///
/// A node with an empty data directory joins its cluster, or waits until `dqlite init` creates one. Only if
/// its own address and all listed ones are loopback addresses does a new cluster form by itself.
///
/// The node runs in the foreground until it receives SIGTERM or you press Ctrl-C. Before it exits, the node
/// hands its roles as leader and voter over to other nodes, if any can take them.
///
/// In a systemd unit with Type=notify, the node reports that it is ready once it has received the cluster's
/// data and is able to vote. The node also reports that it is ready if too few other nodes are running to
/// elect a leader, or while it waits for its cluster, so that you can start the nodes one after another.
///
/// Example: dqlite serve --dir data --cluster db1:9001,db2:9001,db3:9001 -c cluster.crt -k cluster.key
#[derive(clap::Args)]
pub struct ServeArguments {
    /// Data directory of this node. The directory is created if it does not exist
    #[arg(long, value_name = "DIR")]
    pub(super) dir: PathBuf,
    /// Address at which clients and the other nodes reach this node, for example 10.0.0.1:9001. If you give a
    /// host name, the node listens on the IP address that the name resolves to. If you restart the node with
    /// a different address, the node informs its cluster. The default is the entry in --cluster that matches
    /// this machine's host name or one of its IP addresses
    #[arg(long, value_name = "ADDRESS", value_parser = address, required_unless_present = "cluster")]
    address: Option<String>,
    /// Addresses of all nodes of the cluster, separated by commas. Give every node the same list at every
    /// start. If the cluster already exists, a node with an empty data directory joins it, and replaces any
    /// earlier node that had the same address. One DNS name in the list may resolve to several nodes
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = address)]
    pub(super) cluster: Vec<String>,
    /// Addresses of nodes of an existing cluster that this node should join, separated by commas. If you give
    /// neither --join nor --cluster, `dqlite init` creates a cluster with only this node
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = address)]
    #[arg(conflicts_with = "cluster")]
    pub(super) join: Vec<String>,
    /// Maximum time that the node may take to bootstrap or join a cluster at its first start. A number
    /// without a unit means seconds. The default is 30s with --join, and otherwise no limit
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    join_timeout: Option<Duration>,
    /// Local address on which the node accepts connections, if that differs from --address, for example
    /// behind NAT. Use 0.0.0.0:PORT to listen on all network interfaces
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    pub(super) listen: Option<String>,
    #[command(flatten)]
    pub(super) tls: TlsArguments,
    /// Run without TLS, and give full access to anyone who can connect. By default, a node without --cert
    /// starts only on a loopback address, and only if it has never had a certificate
    #[arg(long)]
    insecure: bool,
    /// Grant access to the client whose TLS certificate has the name NAME and is signed with the cluster's
    /// key. RIGHTS is dump (take backups), read-only, read-write (write as a SQL client), write-pages (also
    /// write through a link file or a mount) or admin. To restrict the client to certain databases, list them
    /// after a colon: `reports=read-only:shop,blog` lets the client "reports" read the databases shop and
    /// blog. In a database name, `*` matches any text. Repeat the option for each client
    ///
    /// To change rights without restarting the node, put the same NAME=RIGHTS lines into the file
    /// cluster.rights, next to the node's certificate cluster.crt.
    #[arg(long, value_name = "NAME=RIGHTS", requires = "certificate", value_parser = rights)]
    allow: Vec<Allowed>,
    /// Number of voters that role management maintains. Give all nodes the same value. The default is 3, but
    /// 5 if --cluster lists five or six nodes, and 7 if it lists more
    #[arg(long, value_name = "NUMBER", value_parser = positive())]
    voters: Option<u64>,
    /// Number of stand-bys that role management maintains, if there are enough nodes. Give all nodes the same
    /// value
    #[arg(long, value_name = "NUMBER", default_value_t = 3)]
    standbys: u64,
    /// Turn off role management. A node that joins the cluster then remains a spare until you change its role
    /// with `dqlite assign`
    #[arg(long)]
    no_role_management: bool,
    /// Expected one-way network latency between nodes, from 1ms to 1h. A number without a unit means
    /// milliseconds. The voters start an election when they have not heard from the leader for 15 to 30 times
    /// this value. Without this option, they start an election after 0.3 seconds of silence, or later if they
    /// have recently observed delays. Give all nodes the same value; you can change it by restarting one node
    /// at a time
    #[arg(long, value_name = "DURATION", value_parser = latency)]
    network_latency: Option<Duration>,
    /// Number that identifies this node's failure domain, such as its rack or availability zone. Role
    /// management spreads the voters over as many failure domains as possible
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    failure_domain: u64,
    /// Weight of this node. Role management prefers nodes with a lower weight as voters and as the leader,
    /// but spreading the voters over failure domains takes priority over weights
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    weight: u64,
    /// Maximum memory that this node uses for the requests, statements, result rows and open transactions of
    /// all clients together, for example 2GiB. The databases themselves do not count towards this budget. A
    /// number without a unit means MiB. The value 0 sets no budget
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = mebibytes)]
    memory_budget: u64,
    /// Turn on disk mode: keep the databases in a file in the data directory instead of in memory
    #[arg(long)]
    disk_mode: bool,
    /// Minimum number of transactions between two snapshots. By default, the node times its snapshots by the
    /// size of the databases. With this option, a snapshot is due once this many transactions have been
    /// committed and the log has grown enough. Enough growth is either 8 MiB (more for large databases), or a
    /// number of transactions that is four times --snapshot-trailing. Setting only --snapshot-trailing N
    /// implies a threshold of 1024 or N, whichever is smaller
    #[arg(long, value_name = "NUMBER")]
    snapshot_threshold: Option<u32>,
    /// Number of transactions that stay in the log after a snapshot has covered them, so that a lagging
    /// follower can still catch up from the log. By default, the node chooses how much log to keep based on
    /// the size of the databases. If you set only --snapshot-threshold N, the node keeps 8192 or N
    /// transactions, whichever is more
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(4..))]
    snapshot_trailing: Option<u32>,
    /// Write snapshots uncompressed. By default, the node compresses its snapshots
    #[arg(long)]
    no_snapshot_compression: bool,
    /// Refuse to start if the data directory contains damaged files. By default, the node tries self-healing:
    /// it moves the damaged files out of the way and fetches the missing data from the leader
    #[arg(long)]
    no_auto_recovery: bool,
    /// Number of threads that execute the SQL statements of clients. The default is the number of CPUs, but
    /// at most 4
    #[arg(long, value_name = "NUMBER")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(CLIENT_THREADS_MAX)))]
    client_threads: Option<u32>,
    #[command(flatten)]
    pub(super) extensions: ExtensionArguments,
    /// Do not grant read leases to SQLite programs. Each read transaction through a link file or a mount then
    /// needs a network round trip, but writes never have to wait for a lease to end. This option takes effect
    /// only while this node is the leader, so set it on all nodes
    #[arg(long)]
    no_read_leases: bool,
    /// Keep the log readable by C dqlite. By default, the node splits a transaction larger than 8 MiB into
    /// several log entries ("staging"), which C dqlite cannot read. With this option, the node writes each
    /// transaction as one entry, and replaces the split transactions already in its log with a snapshot. Use
    /// this option before you switch a node to C dqlite
    #[arg(long)]
    no_staging: bool,
    /// Time within which the node completes one scrub, in which it rereads its log and snapshots and replaces
    /// damaged files. A number without a unit means seconds. The value 0 turns scrubbing off. The default is
    /// one day
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    scrub_period: Option<Duration>,
    /// Serve HTTP on this address, given as HOST:PORT. The paths are /metrics for Prometheus, /healthz for
    /// liveness probes and /readyz for readiness probes. By default, the node does not serve HTTP
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<String>,
    /// Maximum time that a write waits for another client to release the write lock before it fails with
    /// "database is locked", for example 500ms. A number without a unit means seconds. The default is 5s.
    /// Only the current leader's value applies, so give all nodes the same value
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    busy_timeout: Option<Duration>,
    /// Roll back an open transaction if its client sends no request for this long, so that an idle client
    /// cannot block other writers. A number without a unit means seconds. The value 0 sets no limit
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration)]
    transaction_timeout: Duration,
    /// Log a warning for requests that take longer than this time. A number without a unit means
    /// milliseconds. The value 0 turns these warnings off
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = milliseconds)]
    slow_requests: Duration,
    /// Print each status message and log message as a JSON object on its own line
    #[arg(long)]
    pub(super) json: bool,
}

impl Subcommand for ServeArguments {
    fn properties(&mut self) -> Properties<'_> {
        let manual_roles = "with --no-role-management, you set the roles yourself with `assign`";
        Properties::default()
            .kind(ProcessKind::Service)
            // A node has done its work even if nobody has read its output.
            .ignoring_lost_output()
            .unused_if(self.tls.files().is_some(), &["insecure"], "with --cert, the node accepts only TLS")
            .unused_if(self.no_role_management, &["standbys"], manual_roles)
            .unused_if(self.no_role_management && self.cluster.is_empty(), &["voters"], manual_roles)
    }
}

/// Converts a count to `u32`, saturating. For a number of servers, any value above the size of the cluster
/// means all servers.
fn number(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn milliseconds(text: &str) -> Result<Duration> {
    duration_in(text, Duration::from_millis(1)).map_err(anyhow::Error::msg)
}

fn latency(text: &str) -> Result<Duration> {
    let range = Duration::from_millis(1)..=Duration::from_millis(NETWORK_LATENCY_MAX_MS);
    let latency = milliseconds(text)?;
    if !range.contains(&latency) {
        bail!("it must be from 1ms to 1h");
    }
    Ok(latency)
}

fn mebibytes(text: &str) -> Result<u64> {
    size_in(text, 1 << 20).map_err(anyhow::Error::msg)
}

/// The certificate names and their rights from one `--allow` option.
type Allowed = Vec<(String, Rights)>;

/// Parses the value of `--allow`, such as `shop=read-write:shop,blog,reports=read-only`. This example gives
/// the certificate `shop` access to the databases `shop` and `blog`, and lets the certificate `reports` read
/// all databases.
///
/// Commas separate both databases and certificates. A comma starts the next certificate if the text up to the
/// following comma contains `=`, which the database names in this option never do.
fn rights(argument: &str) -> Result<Allowed> {
    let pieces: Vec<&str> = argument.split(',').collect();
    let named = pieces.chunk_by(|_, next| !next.contains('='));
    named.map(|pieces| parse_named(&pieces.join(",")).map_err(anyhow::Error::msg)).collect()
}

/// Combines all `--allow` options into the rights of each certificate name.
///
/// Several entries for one name add up, with two exceptions. `none` replaces all earlier entries. A right to
/// all databases replaces the earlier entries too, unless those grant more on particular databases than on
/// the rest.
fn by_name(allowed: &[Allowed]) -> BTreeMap<&str, Rights> {
    let mut all = BTreeMap::<&str, Rights>::new();
    for (name, rights) in allowed.iter().flatten() {
        let sum = all.entry(name).or_default();
        let is_unlimited = rights.greatest() == rights.everywhere();
        if is_unlimited && sum.greatest() == sum.everywhere() || rights.greatest().is_none() {
            *sum = Rights::default();
        }
        sum.add(rights);
    }
    all
}

/// Lets a chain of builder calls skip the settings whose options were not given.
trait IfGiven: Sized {
    fn if_given<T>(self, value: Option<T>, set: impl FnOnce(Self, T) -> Self) -> Self {
        match value {
            Some(value) => set(self, value),
            None => self,
        }
    }
}

impl IfGiven for NodeBuilder {}

impl ServeArguments {
    /// Returns the value of `--address`, or else the entry of `--cluster` that belongs to this machine.
    pub(super) fn own_address(&self) -> Result<String> {
        match &self.address {
            Some(address) => Ok(address.clone()),
            None => own_address::find(&self.cluster),
        }
    }

    /// Returns a builder for the node at `address`, with all options applied.
    pub(super) fn node(&self, address: &str) -> NodeBuilder {
        // Only joining has a time limit by default. The machines of a new cluster may be set up hours apart.
        let joins = self.join.iter().any(|other| other != address);
        let join_timeout = self.join_timeout.or((!joins).then_some(Duration::MAX));
        let node = demand_tls(Node::builder(&self.dir, address), self.insecure)
            .cluster(&self.cluster)
            .join(&self.join)
            .if_given(join_timeout, |node, timeout| node.join_timeout(timeout))
            .if_given(self.listen.as_ref(), |node, address| node.listen_on(address))
            .if_given(self.tls.files(), |node, (certificate, key)| node.tls_files(certificate, key))
            .standbys(number(self.standbys))
            .if_given(self.voters, |node, voters| node.roles(number(voters), number(self.standbys)))
            .if_given(self.no_role_management.then_some(()), |node, ()| node.without_role_management())
            .if_given(self.network_latency, |node, latency| node.network_latency(latency))
            .failure_domain(self.failure_domain)
            .weight(self.weight)
            .memory_budget(self.memory_budget)
            .disk_mode(self.disk_mode)
            .if_given(self.snapshots(), |node, (threshold, trailing)| node.snapshots(threshold, trailing))
            .snapshot_compression(!self.no_snapshot_compression)
            .auto_recovery(!self.no_auto_recovery)
            .if_given(self.client_threads, |node, count| node.client_threads(count))
            .read_leases(!self.no_read_leases)
            .staging(!self.no_staging)
            .if_given(self.scrub_period, |node, period| node.scrub_period(period))
            .if_given(self.metrics.as_ref(), |node, address| node.metrics_on(address))
            .if_given(self.busy_timeout, |node, timeout| node.busy_timeout(timeout))
            .transaction_timeout(self.transaction_timeout)
            .slow_requests(self.slow_requests);
        by_name(&self.allow).into_iter().fold(node, |node, (name, rights)| node.grant(name, rights))
    }

    /// Returns the snapshot threshold and the number of trailing log entries, or `None` if neither option is
    /// given. If only one is given, the default of the other is adjusted so that the threshold does not
    /// exceed the number of trailing entries.
    fn snapshots(&self) -> Option<(u32, u32)> {
        self.snapshot_threshold.or(self.snapshot_trailing)?;
        let least = self.snapshot_threshold.unwrap_or(0);
        let trailing = self.snapshot_trailing.unwrap_or(number(SNAPSHOT_TRAILING).max(least));
        Some((self.snapshot_threshold.unwrap_or(number(SNAPSHOT_THRESHOLD).min(trailing)), trailing))
    }
}
