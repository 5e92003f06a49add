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
use dqlite::tooling::units::{duration, duration_in, positive_duration, size_in};
use dqlite::{Node, NodeBuilder, Rights};

use super::own_address;
use crate::cluster::arguments::{TlsArguments, address, positive};
use crate::extensions::ExtensionArguments;

/// Runs a node, which creates a cluster or joins one
///
/// It runs until SIGTERM or Ctrl-C, and then hands leadership and vote over to another server. It tells
/// systemd when it is ready (Type=notify): when it has the data of its cluster and gives votes, or when too
/// few other servers run to elect a leader.
#[derive(clap::Args)]
pub struct ServeArguments {
    /// Directory of this node, which is created if it does not exist
    #[arg(long, value_name = "DIR")]
    pub(super) dir: PathBuf,
    /// Address at which the other servers and the clients reach this node, as in 10.0.0.1:9001. If it
    /// changes, the node tells its cluster. With the name of a host, the node listens on the address of that
    /// name. The default is the entry of --cluster that has the host name or a numeric address of this
    /// machine
    #[arg(long, value_name = "ADDRESS", value_parser = address, required_unless_present = "cluster")]
    address: Option<String>,
    /// All servers of the cluster: the same list for every node and every start. They found the cluster when
    /// all of them run. A node with a new directory joins it, and takes the place of its former self. A name
    /// may stand for several servers
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = address)]
    pub(super) cluster: Vec<String>,
    /// Servers of an existing cluster that this node joins. Without --cluster and --join, a node with a new
    /// directory creates a cluster alone
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = address)]
    #[arg(conflicts_with = "cluster")]
    pub(super) join: Vec<String>,
    /// Time limit for founding or joining at the first start. A number alone is seconds. The default is 30s
    /// with --join, and no limit with --cluster
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    join_timeout: Option<Duration>,
    /// Address on which the node listens, if it is another one. 0.0.0.0:PORT means all interfaces
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    pub(super) listen: Option<String>,
    #[command(flatten)]
    pub(super) tls: TlsArguments,
    /// Rights of a client whose certificate has this name and is signed with the key of the cluster: admin,
    /// write-pages, read-write, read-only or dump. As in shop=write-pages:shop,shop-*, they can be limited to
    /// databases. May be repeated. Such lines in cluster.rights, beside cluster.crt, need no restart
    #[arg(long, value_name = "NAME=RIGHTS", requires = "certificate", value_parser = rights)]
    allow: Vec<Allowed>,
    /// Number of voters that the cluster should have. The same for all servers. The default is 3, or 5 or 7
    /// if --cluster has that many servers
    #[arg(long, value_name = "NUMBER", value_parser = positive())]
    voters: Option<u64>,
    /// Number of stand-bys that the cluster should have. The same for all servers
    #[arg(long, value_name = "NUMBER", default_value_t = 3)]
    standbys: u64,
    /// Leave the roles of the servers to `assign`. A server that joins then remains a spare
    #[arg(long)]
    no_role_management: bool,
    /// Time that a message takes to another server, from 1ms to 1h. A number alone is milliseconds. An
    /// election begins 15 to 30 times this long after the leader has fallen silent; by default after 0.3
    /// seconds, or later where delays were seen. All servers should have the same, and it can be changed one
    /// by one
    #[arg(long, value_name = "DURATION", value_parser = latency)]
    network_latency: Option<Duration>,
    /// Number of the rack or zone. The leader keeps the voters spread over the zones
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    failure_domain: u64,
    /// Weight. Votes and the leadership move to servers with a lower weight, but zones come first
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    weight: u64,
    /// Memory that requests, statements, rows and transactions of all clients may take, as in 2GiB. A number
    /// alone is MiB. 0: no limit
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = mebibytes)]
    memory_budget: u64,
    /// Keep the databases in a file and not in memory
    #[arg(long)]
    disk_mode: bool,
    /// Least number of transactions between two snapshots. The default is 1024, or --snapshot-trailing if
    /// that is less. If neither is given, the size of the data decides
    #[arg(long, value_name = "NUMBER")]
    snapshot_threshold: Option<u32>,
    /// Number of transactions that the log keeps before a snapshot, for servers that are behind. The default
    /// is 8192, or --snapshot-threshold if that is more. If neither is given, the size of the data decides
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(4..))]
    snapshot_trailing: Option<u32>,
    /// Write snapshots without compression
    #[arg(long)]
    no_snapshot_compression: bool,
    /// Refuse to start with damaged files, instead of setting them aside
    #[arg(long)]
    no_auto_recovery: bool,
    /// Number of threads that execute SQL. The default is the number of processors, but at most 4
    #[arg(long, value_name = "NUMBER")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(CLIENT_THREADS_MAX)))]
    client_threads: Option<u32>,
    #[command(flatten)]
    pub(super) extensions: ExtensionArguments,
    /// Grant no read leases to programs with their own SQLite: their reads take a round trip, and no write
    /// waits for them. The setting of the leader applies
    #[arg(long)]
    no_read_leases: bool,
    /// Write a transaction above 8 MiB as one log entry, and remove staged ones from the log, so that C
    /// dqlite can start the directory
    #[arg(long)]
    no_staging: bool,
    /// Time within which the node reads its log and snapshots again, and replaces damaged ones. A number
    /// alone is seconds. 0 turns this off. The default is a day
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    scrub_period: Option<Duration>,
    /// Address at which the node answers HTTP requests: /metrics for Prometheus, /healthz and /readyz
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<String>,
    /// Time that a write waits for the open transaction of another client, as in 500ms. A number alone is
    /// seconds. The default is 5s. The setting of the leader applies
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    busy_timeout: Option<Duration>,
    /// Time without a request after which an open transaction is rolled back, so that others can write. A
    /// number alone is seconds. The default, 0, is no limit
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    transaction_timeout: Option<Duration>,
    /// Time after which a request is reported as slow in the log. A number alone is milliseconds. 0 turns
    /// this off
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = milliseconds)]
    slow_requests: Duration,
    /// Keep the text of SQL out of the log and of the tables about this node
    #[arg(long)]
    hide_sql: bool,
    /// Print each event and each line of the log as a JSON object
    #[arg(long)]
    pub(super) json: bool,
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
        // With `--cluster`, wait without a time limit by default. The machines of a new cluster may be set up
        // hours apart.
        let join_timeout = self.join_timeout.or((!self.cluster.is_empty()).then_some(Duration::MAX));
        let node = Node::builder(&self.dir, address)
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
            .if_given(self.transaction_timeout, |node, timeout| node.transaction_timeout(timeout))
            .slow_requests(self.slow_requests)
            .if_given(self.hide_sql.then_some(()), |node, ()| node.hide_sql());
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
