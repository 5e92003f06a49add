//! Settings of a simulated world, drawn from its seed.

use crate::random::Random;
use dqlite::internals::raft::{RaftOptions, ServerId, TrailingStrategy};

#[derive(Debug, Clone)]
pub struct Settings {
    pub nodes: usize,
    /// Whether all servers are voters from the beginning, or only the first one.
    pub together: bool,
    /// For each server, whether it behaves like a C server, which has no leases.
    pub plain: Vec<bool>,
    pub election_ms: u64,
    pub heartbeat_ms: u64,
    /// For each server, the shortest timeout of its quick failover. Empty if none has it.
    pub quick_ms: Vec<Option<u64>>,
    pub threshold: u64,
    pub trailing: u64,
    /// Smallest and largest size of the log between two snapshots, in bytes.
    pub log_bytes: (u64, u64),
    /// Memory for log entries, in bytes. Most entries have about 64 bytes.
    pub log_memory: u64,
    /// Number of reads of old entries in a thousand that fail; the same number returns wrong entries.
    pub bad_reads: u64,
    /// Time during which faults occur.
    pub duration_us: u64,
    pub delay_us: (u64, u64),
    pub loss: u64,
    pub duplication: u64,
    /// Number of messages in a thousand that arrive very late.
    pub late: u64,
    pub sync_us: (u64, u64),
    /// Number of log entries that fill a disk. From half of it on, the store reports that space is low.
    pub disk_entries: usize,
    /// Number of queued disk requests above which messages and requests of clients must wait.
    pub disk_room: usize,
    /// Shortest and longest time between faults.
    pub fault_us: (u64, u64),
    /// Shortest and longest time between changes of the configuration. There are none if the upper bound is
    /// 0.
    pub admin_us: (u64, u64),
    /// Shortest and longest time between two operations of a client.
    pub think_us: (u64, u64),
    pub clients: usize,
    /// Number of operations in a thousand that are appends.
    pub appends: u64,
    /// Largest deviation of a clock, in millionths.
    pub drift: u64,
    /// Whether this world tests leases: with short timeouts, very different clocks, and faults that concern
    /// only the leader.
    pub lease_faults: bool,
    /// Number of these faults in a thousand that are transfers of the leadership.
    pub transfers: u64,
    /// Whether clients hold read leases.
    pub read_leases: bool,
    /// Whether each start of a server draws another network latency.
    pub unequal_latencies: bool,
}

impl Settings {
    pub fn draw(random: &mut Random, seconds: u64) -> Settings {
        let election_ms = random.one_of(&[60, 150, 150, 300, 300, 1000]);
        let election_us = election_ms * 1000;
        let nodes = random.one_of(&[2, 3, 3, 3, 4, 5, 5, 7]) as usize;
        let slow_network = random.permille(300);
        let slow_disk = random.permille(200);
        let calm = random.permille(200);
        let mixed = random.permille(200);
        if random.permille(300) {
            return Settings::for_lease_faults(random, seconds);
        }
        Settings {
            nodes,
            together: random.permille(600),
            plain: (0..nodes).map(|_| mixed && random.permille(500)).collect(),
            election_ms,
            heartbeat_ms: election_ms / random.one_of(&[3, 6, 10]),
            quick_ms: Vec::new(),
            threshold: random.one_of(&[4, 16, 64, 1000]),
            trailing: random.one_of(&[0, 4, 16, 64]),
            log_bytes: log_bytes(random, 1000),
            log_memory: random.one_of(&[0, 0, 100, 1000, 1000, 1 << 20]),
            bad_reads: random.one_of(&[0, 10, 200]),
            duration_us: seconds * 1_000_000,
            delay_us: if slow_network { (200, election_us / 6) } else { (50, 2000) },
            loss: random.one_of(&[0, 0, 10, 50, 150]),
            duplication: random.one_of(&[0, 10, 100]),
            late: random.one_of(&[4, 4, 4, 50]),
            sync_us: if slow_disk { (1000, election_us / 3) } else { (50, 3000) },
            disk_entries: random.one_of(&[100, 300, u64::MAX, u64::MAX, u64::MAX]) as usize,
            disk_room: random.one_of(&[1, 4, 1000, 1000]) as usize,
            fault_us: if calm { (election_us, 20 * election_us) } else { (election_us / 8, 3 * election_us) },
            admin_us: random.one_of(&[(0, 0), (election_us, 8 * election_us), (1000, election_us)]),
            think_us: random.one_of(&[(100, 5000), (1000, election_us / 4)]),
            clients: random.between(1, 6) as usize,
            appends: 550,
            drift: random.one_of(&[0, 1000, 50_000]),
            lease_faults: false,
            transfers: 0,
            read_leases: false,
            unequal_latencies: false,
        }
    }

    pub fn for_lease_faults(random: &mut Random, seconds: u64) -> Settings {
        let mixed = random.permille(300);
        Settings {
            nodes: 3,
            together: true,
            plain: (0..3).map(|_| mixed && random.permille(500)).collect(),
            election_ms: 1000,
            heartbeat_ms: 100,
            quick_ms: Vec::new(),
            threshold: 1000,
            trailing: 64,
            log_bytes: (0, 0),
            log_memory: random.one_of(&[0, 1000, 1 << 20]),
            bad_reads: 10,
            duration_us: seconds * 1_000_000,
            delay_us: (50, 500),
            loss: 0,
            duplication: 0,
            late: 4,
            sync_us: (50, 300),
            disk_entries: usize::MAX,
            disk_room: 1000,
            fault_us: (100_000, 1_500_000),
            admin_us: (0, 0),
            think_us: (1000, 60_000),
            clients: 3,
            appends: random.one_of(&[10, 300]),
            drift: 50_000,
            lease_faults: true,
            transfers: random.one_of(&[200, 200, 700]),
            read_leases: false,
            unequal_latencies: false,
        }
    }

    /// Gives most servers of this library quick failover. Its timeout may be shorter than a lease, so that
    /// alarms are raised while promises hold.
    pub fn add_quick_failover(&mut self, random: &mut Random) {
        let timeout_ms = (self.election_ms / random.one_of(&[2, 5, 10])).max(30);
        let draw = |node: usize| (!self.plain[node] && random.permille(950)).then_some(timeout_ms);
        self.quick_ms = (0..self.nodes).map(draw).collect();
    }

    /// Draws the options for one start of a server. The heartbeats of every leader stay more frequent than
    /// the election timeouts of its followers, or the cluster could not keep a leader.
    pub fn draw_options(&self, node: usize, random: &mut Random) -> RaftOptions {
        let mut options = self.options(node);
        if self.unequal_latencies && self.lease_faults {
            let divisor = random.one_of(&[1, 1, 1, 1, 4, 8, 8, 8]);
            options.election_timeout_ms /= divisor;
            options.heartbeat_timeout_ms /= divisor;
        } else if self.unequal_latencies {
            options.election_timeout_ms += self.election_ms * random.between(0, 2) / 2;
        }
        options
    }

    pub fn options(&self, node: usize) -> RaftOptions {
        RaftOptions {
            id: id_of(node),
            address: address_of(node),
            election_timeout_ms: self.election_ms,
            heartbeat_timeout_ms: self.heartbeat_ms,
            quick_timeout_ms: self.quick_ms.get(node).copied().flatten(),
            snapshot_threshold: self.threshold,
            snapshot_log_bytes: self.log_bytes.0..=self.log_bytes.1,
            snapshot_trailing: self.trailing,
            trailing_strategy: TrailingStrategy::Static,
            log_memory_bytes: self.log_memory as usize,
            gives_up_commits: false,
        }
    }
}

/// Draws the limits of the log between two snapshots. `scale` is the size of some entries.
pub fn log_bytes(random: &mut Random, scale: u64) -> (u64, u64) {
    let least = random.one_of(&[0, 0, scale]);
    (least, least + random.one_of(&[0, 4 * scale, u64::MAX / 2]))
}

pub fn id_of(node: usize) -> ServerId {
    ServerId(node as u64 + 1)
}

pub fn node_of(id: ServerId) -> usize {
    id.0 as usize - 1
}

pub fn address_of(node: usize) -> String {
    format!("s{}", node + 1)
}
