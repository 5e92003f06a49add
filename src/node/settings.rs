//! Defines the options of a node, with their defaults and their valid ranges.
//!
//! [`NodeSettings`] holds the options that are fixed when the node starts, such as Raft's timeouts and the
//! snapshot policy. [`LiveSettings`] holds the initial values of the options that can also be changed while
//! the node runs. The C API and the Rust API both use the checks in this module, so they accept the same
//! values and report the same errors.

use super::roles::manager::RoleSettings;
use super::roles::rules::RoleMetadata;
use super::{Error, PlainText, TrailingStrategy};
use crate::config;
use crate::db::Timeouts;
use crate::defaults::Defaults;
use crate::net::tls::Tls;
use crate::raft::{Configuration, ConfiguredServer, ServerId};
use crate::store::AutoRecovery;
use crate::wire::role::Role;
use std::sync::Arc;
use std::time::Duration;

/// Determines whether a node whose data directory has no log bootstraps a new cluster, and with which first
/// configuration.
#[derive(Debug, Clone, Default)]
pub enum Bootstrap {
    /// A node with one of the [`config::BOOTSTRAP_IDS`] bootstraps a cluster in which it is the only server,
    /// as in C dqlite. A node with any other id waits for a leader to contact it.
    #[default]
    ById,
    /// The node waits for a leader to contact it, whatever its id.
    Never,
    /// The node bootstraps a cluster with this configuration. The server must never have voted under its id.
    With(Configuration),
}

impl Bootstrap {
    /// Returns [`Bootstrap::With`] for the ids, addresses and roles of some servers.
    pub fn with(servers: impl Iterator<Item = (u64, String, Role)>) -> Bootstrap {
        let servers = servers.map(|(id, address, role)| ConfiguredServer {
            id: ServerId(id),
            address,
            role: role.into(),
        });
        Bootstrap::With(Configuration { servers: servers.collect() })
    }

    /// Returns the configuration with which the server with this id and address bootstraps, or `None` if the
    /// server waits for a leader.
    pub(super) fn configuration(&self, id: ServerId, address: &str) -> Option<Configuration> {
        match self {
            Bootstrap::ById if config::BOOTSTRAP_IDS.contains(&id.0) => {
                let own = ConfiguredServer { id, address: address.to_owned(), role: Role::Voter.into() };
                Some(Configuration { servers: vec![own] })
            }
            Bootstrap::ById | Bootstrap::Never => None,
            Bootstrap::With(configuration) => Some(configuration.clone()),
        }
    }
}

/// Options that are read once, when the node starts.
#[derive(Clone)]
pub struct NodeSettings {
    /// The defaults of this kind of host application, for the behaviour that has no setting.
    pub defaults: Defaults,
    /// Election timeout in milliseconds.
    pub election_timeout_ms: u64,
    /// Time between two heartbeats, in milliseconds.
    pub heartbeat_timeout_ms: u64,
    /// Whether the host application has set a network latency, from which the two timeouts above were
    /// derived.
    pub has_network_latency: bool,
    /// Whether followers replace a silent leader before the election timeout. Ignored if
    /// `has_network_latency` is set.
    pub quick_failover: bool,
    /// Whether the node campaigns [`config::START_CAMPAIGN_DELAY_MS`] after its start, with quick retries,
    /// instead of waiting for an election timeout. With quick failover it campaigns sooner in any case.
    pub campaigns_at_start: bool,
    /// Receives a copy of each log line about the progress of loading. `dqlite serve` prints these lines.
    pub progress_lines: Option<tokio::sync::mpsc::Sender<String>>,
    /// Number of log entries between two snapshots.
    pub snapshot_threshold: u64,
    /// Number of log entries that remain before a snapshot, for followers that are behind.
    pub snapshot_trailing: u64,
    /// Rule that determines how many entries before a snapshot remain in the log.
    pub trailing_strategy: TrailingStrategy,
    /// Number of worker threads that serve clients.
    pub client_threads: u32,
    /// Size of a new log segment file, in bytes.
    pub segment_size: usize,
    /// Longest time for which [`super::RawNode::stop`] waits.
    pub stop_timeout: Duration,
    /// Whether a start may move damaged files aside and continue without them.
    pub auto_recovery: AutoRecovery,
    /// Time within which the scrub, which rereads the stored files, finds a damaged file. Zero disables the
    /// scrub.
    pub scrub_period: Duration,
    /// Whether large transactions are staged, that is, replicated as several log entries. With `None`,
    /// [`NodeSettings::has_staging`] decides.
    pub staging: Option<bool>,
    /// Whether pages that no running transaction needs are kept in a scratch file instead of in memory.
    pub disk_mode: bool,
    /// Whether the node grants read leases, which let page clients read from their caches without asking the
    /// leader.
    pub read_leases: bool,
    /// Limit on the memory that all clients together can make the node allocate, in bytes.
    pub memory_budget: Option<u64>,
    /// Certificates and key of the node, or `None` if the node does not use TLS.
    pub tls: Option<Arc<Tls>>,
    /// Where the node may run without TLS.
    pub plain_text: PlainText,
    /// Whether and how the node bootstraps a cluster if its directory has no log.
    pub bootstrap: Bootstrap,
}

impl Default for NodeSettings {
    /// Returns the settings of the C API.
    fn default() -> NodeSettings {
        NodeSettings::new(Defaults::C_DQLITE)
    }
}

impl NodeSettings {
    /// Returns what a load of the data directory does about a damaged end of the log.
    pub(super) fn load_recovery(&self) -> AutoRecovery {
        match self.auto_recovery {
            AutoRecovery::On if !self.defaults.gives_up_commits => AutoRecovery::UnlessSoleVoter,
            recovery => recovery,
        }
    }

    /// Returns the settings of a host application that has changed none of its `defaults`.
    pub fn new(defaults: Defaults) -> NodeSettings {
        NodeSettings {
            defaults,
            election_timeout_ms: config::ELECTION_TIMEOUT_MS,
            heartbeat_timeout_ms: config::HEARTBEAT_TIMEOUT_MS,
            has_network_latency: false,
            quick_failover: defaults.quick_failover,
            campaigns_at_start: false,
            progress_lines: None,
            snapshot_threshold: config::SNAPSHOT_THRESHOLD,
            snapshot_trailing: config::SNAPSHOT_TRAILING,
            trailing_strategy: TrailingStrategy::Proportional,
            client_threads: default_client_threads(),
            segment_size: config::SEGMENT_SIZE,
            stop_timeout: Duration::from_millis(config::STOP_TIMEOUT_MS),
            auto_recovery: AutoRecovery::On,
            scrub_period: Duration::from_millis(config::SCRUB_PERIOD_MS),
            staging: None,
            disk_mode: false,
            read_leases: true,
            memory_budget: None,
            tls: None,
            plain_text: PlainText::UnlessMarked,
            bootstrap: Bootstrap::default(),
        }
    }
}

/// Initial values of the options that the C API can also change while the node runs.
#[derive(Debug, Clone)]
pub struct LiveSettings {
    /// Whether the node promotes and demotes servers while it is the leader.
    pub manages_roles: bool,
    /// Number of voters that role management tries to maintain.
    pub voters: u32,
    /// Number of stand-bys that role management tries to maintain.
    pub standbys: u32,
    /// Failure domain and weight, by which role management ranks this server.
    pub metadata: RoleMetadata,
    /// Whether snapshots are compressed.
    pub compression: bool,
    /// Time for which a write waits for another client's transaction to finish.
    pub busy_timeout_ms: u32,
    /// Time for which a client may stay idle in an open transaction before the transaction is rolled back. 0
    /// means no limit.
    pub transaction_timeout_ms: u32,
    /// Duration above which a request is reported as slow. 0 disables the reports.
    pub slow_request_ms: u32,
}

impl LiveSettings {
    /// Returns the settings of a host application that has changed none of its `defaults`.
    pub fn new(defaults: Defaults) -> LiveSettings {
        LiveSettings {
            manages_roles: defaults.manages_roles,
            voters: config::NODE_VOTERS,
            standbys: defaults.standbys,
            metadata: RoleMetadata::default(),
            compression: true,
            busy_timeout_ms: defaults.busy_timeout_ms,
            transaction_timeout_ms: 0,
            slow_request_ms: config::SLOW_REQUEST_MS,
        }
    }

    /// Converts the timeouts to the shared form that sessions read.
    pub(super) fn timeouts(&self) -> Timeouts {
        let timeouts = Timeouts::default();
        timeouts.set_busy_ms(self.busy_timeout_ms);
        timeouts.set_transaction_ms(self.transaction_timeout_ms);
        timeouts.set_slow_ms(self.slow_request_ms);
        timeouts
    }

    /// Converts the role options to the shared form that role management reads.
    pub(super) fn roles(&self) -> RoleSettings {
        let roles = RoleSettings::default();
        if self.manages_roles {
            roles.set_target_voters(i32::try_from(self.voters).unwrap_or(i32::MAX));
            roles.set_target_standbys(i32::try_from(self.standbys).unwrap_or(i32::MAX));
            roles.enable();
        }
        roles
    }
}

fn check_snapshot_params(threshold: u64, trailing: u64) -> Result<(), Error> {
    if trailing < 4 {
        return Err(Error::misuse(format!("{trailing} trailing entries are too few: use 4 or more")));
    }
    if trailing < threshold {
        return Err(Error::misuse(format!(
            "{trailing} trailing entries are fewer than the snapshot threshold {threshold}"
        )));
    }
    Ok(())
}

fn check_memory_budget(size: u64) -> Result<(), Error> {
    let min = config::MEMORY_BUDGET_MIN;
    if (1..min).contains(&size) {
        return Err(Error::misuse(format!(
            "a memory budget of {size} bytes is too small: use {min} or more"
        )));
    }
    Ok(())
}

fn default_client_threads() -> u32 {
    let processors = std::thread::available_parallelism().map_or(1, |count| count.get() as u32);
    processors.min(config::CLIENT_THREADS_DEFAULT)
}

impl NodeSettings {
    /// Validates the snapshot parameters and the memory budget, which callers may have assigned directly
    /// instead of through the setters.
    pub(super) fn check(&self) -> Result<(), Error> {
        check_snapshot_params(self.snapshot_threshold, self.snapshot_trailing)?;
        check_memory_budget(self.memory_budget.unwrap_or(0))
    }

    /// Derives Raft's timeouts from the network latency between servers: the heartbeat interval is 1.5 times
    /// the latency, and the election timeout 15 times.
    pub fn set_network_latency_ms(&mut self, latency_ms: u64) -> Result<(), Error> {
        if !(1..=config::NETWORK_LATENCY_MAX_MS).contains(&latency_ms) {
            return Err(Error::misuse(format!(
                "network latency of {latency_ms} ms is out of range: use 1 to {}",
                config::NETWORK_LATENCY_MAX_MS
            )));
        }
        self.heartbeat_timeout_ms = latency_ms * 15 / 10;
        self.election_timeout_ms = latency_ms * 15;
        self.has_network_latency = true;
        Ok(())
    }

    /// Whether large transactions are staged. A memory budget turns staging on by default, because the budget
    /// relies on it.
    pub(super) fn has_staging(&self) -> bool {
        self.staging.unwrap_or(self.defaults.staging || self.memory_budget.is_some())
    }

    /// Returns the shortest silence in milliseconds after which followers suspect that the leader has failed,
    /// or `None` if quick failover is off.
    pub(super) fn quick_timeout_ms(&self) -> Option<u64> {
        (self.quick_failover && !self.has_network_latency).then_some(config::QUICK_TIMEOUT_MS)
    }

    /// Sets the number of log entries between two snapshots (`threshold`), and the number of entries before a
    /// snapshot that remain in the log (`trailing`). Fails and changes nothing unless `trailing` is at least
    /// 4 and at least `threshold`.
    pub fn set_snapshot_params(
        &mut self,
        threshold: u32,
        trailing: u32,
        strategy: TrailingStrategy,
    ) -> Result<(), Error> {
        check_snapshot_params(threshold.into(), trailing.into())?;
        self.snapshot_threshold = threshold.into();
        self.snapshot_trailing = trailing.into();
        self.trailing_strategy = strategy;
        Ok(())
    }

    /// Sets the memory budget in bytes, which must be at least [`config::MEMORY_BUDGET_MIN`]. 0 means no
    /// budget.
    pub fn set_memory_budget(&mut self, size: u64) -> Result<(), Error> {
        check_memory_budget(size)?;
        self.memory_budget = (size > 0).then_some(size);
        Ok(())
    }

    /// Checks that `size` is a power of two from 512 bytes to 256 KiB, and has no other effect. C dqlite uses
    /// the block size for direct I/O, but this library always writes blocks of 4096 bytes.
    pub fn set_block_size(&mut self, size: usize) -> Result<(), Error> {
        if !size.is_power_of_two() || !(512..=256 << 10).contains(&size) {
            return Err(Error::failed(format!(
                "block size {size} is not supported: use a power of two from 512 to 262144"
            )));
        }
        Ok(())
    }

    /// Sets the size of new open segments in bytes, from [`config::SEGMENT_SIZE_MIN`] to
    /// [`config::SEGMENT_SIZE`].
    #[cfg(feature = "internals")]
    pub fn set_segment_size(&mut self, size: usize) -> Result<(), Error> {
        let range = config::SEGMENT_SIZE_MIN..=config::SEGMENT_SIZE;
        if !range.contains(&size) {
            let (min, max) = range.into_inner();
            return Err(Error::misuse(format!("segment size {size} is out of range: use {min} to {max}")));
        }
        self.segment_size = size;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::ErrorKind;

    #[test]
    fn network_latency_sets_both_timeouts_within_its_range() {
        let mut settings = NodeSettings::default();
        settings.set_network_latency_ms(5).unwrap();
        assert_eq!((settings.heartbeat_timeout_ms, settings.election_timeout_ms), (7, 75));
        settings.set_network_latency_ms(3_600_000).unwrap();
        for bad in [0, 3_600_001] {
            assert_eq!(settings.set_network_latency_ms(bad).unwrap_err().kind, ErrorKind::Misuse);
        }
        assert_eq!(settings.election_timeout_ms, 54_000_000);
    }

    #[test]
    fn quick_failover_is_off_unless_it_is_asked_for_and_no_latency_is_set() {
        assert_eq!(NodeSettings::default().quick_timeout_ms(), None);
        let mut settings = NodeSettings { quick_failover: true, ..NodeSettings::default() };
        assert_eq!(settings.quick_timeout_ms(), Some(300));
        settings.set_network_latency_ms(200).unwrap();
        assert_eq!(settings.quick_timeout_ms(), None);
    }

    #[test]
    fn snapshot_parameters_are_refused_whole() {
        let mut settings = NodeSettings::default();
        for (threshold, trailing) in [(1, 3), (10, 9)] {
            let outcome = settings.set_snapshot_params(threshold, trailing, TrailingStrategy::Dynamic);
            assert_eq!(outcome.unwrap_err().kind, ErrorKind::Misuse);
        }
        assert_eq!((settings.snapshot_threshold, settings.snapshot_trailing), (1024, 8192));
        assert_eq!(settings.trailing_strategy, TrailingStrategy::Proportional);
        settings.set_snapshot_params(0, 4, TrailingStrategy::Dynamic).unwrap();
    }

    #[test]
    fn block_sizes_are_powers_of_two_between_512_and_256_kib() {
        let mut settings = NodeSettings::default();
        for good in (9..=18).map(|bits| 1 << bits) {
            settings.set_block_size(good).unwrap();
        }
        for bad in [0, 1, 256, 513, 4095, 512 << 10] {
            assert_eq!(settings.set_block_size(bad).unwrap_err().kind, ErrorKind::Failed);
        }
    }

    #[test]
    fn segments_have_at_most_their_usual_size_and_room_for_a_page() {
        let mut settings = NodeSettings::default();
        assert_eq!(settings.segment_size, 8 << 20);
        for bad in [0, 8191, (8 << 20) + 1] {
            assert_eq!(settings.set_segment_size(bad).unwrap_err().kind, ErrorKind::Misuse);
        }
        settings.set_segment_size(8192).unwrap();
        assert_eq!(settings.segment_size, 8192);
    }
}
