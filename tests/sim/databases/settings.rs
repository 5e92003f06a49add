//! Settings of a simulated world of databases, drawn from its seed.

use crate::random::Random;
use crate::settings::{address_of, id_of, log_bytes};
use dqlite::internals::raft::{RaftOptions, TrailingStrategy};

/// One of this many seeds has page clients.
pub const PAGE_CLIENTS_EVERY: u64 = 3;
/// One of this many seeds has quick failover.
const QUICK_FAILOVER_EVERY: u64 = 5;
/// One of this many seeds stages transactions.
pub const STAGING_EVERY: u64 = 4;

#[derive(Debug, Clone)]
pub struct Settings {
    pub nodes: usize,
    /// Whether the last server is a stand-by.
    pub standby: bool,
    pub election_ms: u64,
    /// Whether the servers have quick failover.
    pub is_quick: bool,
    pub threshold: u64,
    pub trailing: u64,
    /// Smallest and largest size of the log between two snapshots, in bytes.
    pub log_bytes: (u64, u64),
    /// Memory for log entries, in bytes. Entries have about 4 to 100 KiB.
    pub log_memory: u64,
    /// Time during which faults occur.
    pub duration_us: u64,
    pub delay_us: (u64, u64),
    pub sync_us: (u64, u64),
    /// Number of queued disk requests above which messages and requests of sessions must wait.
    pub disk_room: usize,
    /// Shortest and longest time until the Raft thread takes a request.
    pub take_us: (u64, u64),
    pub loss: u64,
    pub fault_us: (u64, u64),
    pub clients: usize,
    /// Shortest and longest time between two requests of a client.
    pub think_us: (u64, u64),
    /// Number of requests in a thousand that belong to transactions of several requests.
    pub interactive: u64,
    /// Whether writers wait for open transactions of others for ever, instead of not at all.
    pub writers_wait: bool,
    /// Number of committed frames after which databases make a checkpoint.
    pub checkpoint: u32,
    /// Number of readers on each server.
    pub readers: usize,
    /// Longest time for which a reader keeps a transaction open.
    pub held_us: u64,
    /// Number of processes of page clients.
    pub page_clients: usize,
    /// Whether writes are so rare that page clients mostly have read leases.
    pub is_quiet: bool,
    /// Number of pages above which transactions are staged, if they are.
    pub unstaged_pages_max: Option<u32>,
}

impl Settings {
    pub fn draw(random: &mut Random, seconds_tenths: u64) -> Settings {
        let election_ms = random.one_of(&[40, 60, 100, 200]);
        let election_us = election_ms * 1000;
        let nodes = random.one_of(&[1, 1, 2, 3, 3, 3, 3, 3, 4, 5]) as usize;
        let clients = random.one_of(&[1, 3, 8, 24, 64]) as usize;
        let slow = random.permille(500);
        Settings {
            nodes,
            standby: nodes >= 4 && random.permille(500),
            election_ms,
            is_quick: false,
            threshold: random.one_of(&[5, 30, 200, 5000]),
            trailing: random.one_of(&[0, 10, 100]),
            log_bytes: log_bytes(random, 50_000),
            log_memory: random.one_of(&[0, 50_000, 16 << 20]),
            duration_us: seconds_tenths * 100_000,
            delay_us: if slow { (500, election_us / 6) } else { (50, 1500) },
            sync_us: if random.permille(500) { (1000, election_us / 4) } else { (50, 2000) },
            disk_room: random.one_of(&[1, 4, 1000, 1000]) as usize,
            take_us: random.one_of(&[(1, 40), (1, 40), (200, 3000)]),
            loss: random.one_of(&[0, 0, 10, 50]),
            fault_us: random.one_of(&[(election_us / 8, 2 * election_us), (election_us, 6 * election_us)]),
            clients,
            think_us: if clients > 8 { (1000, 40_000) } else { (20, random.one_of(&[200, 5000])) },
            interactive: random.one_of(&[0, 30, 150, 400]),
            writers_wait: random.permille(600),
            checkpoint: random.one_of(&[1, 10, 100, 1000]) as u32,
            readers: random.between(1, 3) as usize,
            held_us: random.one_of(&[5_000, 100_000]),
            page_clients: 0,
            is_quiet: false,
            unstaged_pages_max: None,
        }
    }

    /// Adds quick failover, staging and page clients if the seed has them. Half of the worlds with page
    /// clients are quiet, and so fast that an election fits in a lease.
    pub fn for_seed(mut self, seed: u64, random: &mut Random) -> Settings {
        self.is_quick = seed.is_multiple_of(QUICK_FAILOVER_EVERY);
        self.unstaged_pages_max =
            seed.is_multiple_of(STAGING_EVERY).then(|| random.one_of(&[3, 5, 9]) as u32);
        if !seed.is_multiple_of(PAGE_CLIENTS_EVERY) {
            return self;
        }
        let page_clients = random.between(1, 4) as usize;
        if !seed.is_multiple_of(2 * PAGE_CLIENTS_EVERY) {
            return Settings { page_clients, clients: self.clients.min(8), ..self };
        }
        Settings {
            nodes: random.one_of(&[1, 3, 3]),
            standby: false,
            election_ms: 200,
            duration_us: 3 * self.duration_us,
            delay_us: (50, 500),
            sync_us: (50, 500),
            take_us: (1, 40),
            loss: 0,
            fault_us: (100_000, 500_000),
            clients: 1,
            think_us: (1000, 600_000),
            interactive: 0,
            readers: 0,
            page_clients,
            is_quiet: true,
            ..self
        }
    }

    pub fn options(&self, node: usize) -> RaftOptions {
        RaftOptions {
            id: id_of(node),
            address: address_of(node),
            election_timeout_ms: self.election_ms,
            heartbeat_timeout_ms: self.election_ms / 6,
            quick_timeout_ms: self.is_quick.then_some((self.election_ms / 5).max(20)),
            snapshot_threshold: self.threshold,
            snapshot_log_bytes: self.log_bytes.0..=self.log_bytes.1,
            snapshot_trailing: self.trailing,
            trailing_strategy: TrailingStrategy::Static,
            log_memory_bytes: self.log_memory as usize,
            gives_up_commits: false,
        }
    }
}
