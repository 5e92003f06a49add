//! Runs one server of a dqlite cluster, from its creation to its stop.
//!
//! The lower layers of this crate each do one job: `raft` is the consensus state machine (the *[Raft core]*),
//! `store` keeps the log and the snapshots in the data directory, `db` holds the SQLite databases, and `net`
//! has the sockets. This module is the only place that connects these layers and starts the threads that
//! drive them. Its entry point is [`RawNode`], on which both the C API and the Rust API are built.
//!
//! ```text
//! create ──▶ set options, bind ──▶ start ──▶ running ──▶ stop ──▶ stopped
//! ```
//!
//! A node can be started only once. A start that fails, for example because another process has locked the
//! data directory, leaves the node in its earlier state and can be retried.
//!
//! # Submodules
//!
//! | module | job |
//! |---|---|
//! | `settings`, `id` | validate the options of a node; generate server ids |
//! | `loading`, `healing` | load the data directory; repair it if it is damaged |
//! | `preloading`, `page_cache` | fill the databases during that load; keep their pages across a clean stop |
//! | `foreign_log` | moves an old log aside if none of its Raft configurations lists this server |
//! | `running`, `stopping`, `threads` | start and stop the threads and background tasks |
//! | `joint_stop` | delays a stop briefly if all members are being stopped together |
//! | `shared` | bundles the handles that the background tasks need |
//! | `replica` | drives the Raft core and carries out its outputs, without doing I/O itself |
//! | `raft_thread` | runs `replica` with the real disk, sockets and databases |
//! | `session` | serves client connections |
//! | `follower_reads` | lets followers answer queries |
//! | `membership` | decides which servers belong to this cluster, and at which addresses |
//! | `roles` | decides which servers vote; lets other servers take over as leader or voter before a stop |
//! | `report`, `status` | describe the node to operators, and to the program that embeds it |
//! | `network_warnings` | warns of problems with the node's address and TLS setup |
//! | `plain_text` | refuses a start without TLS where nobody has asked for that |
//! | `memory_limits` | derives limits from the memory of this node and of the other servers |
//! | `memory`, `memory_pressure` | return freed memory to the system; limit the memory used for clients |
//! | `housekeeping` | times the periodic checks, so that they seldom wake an idle node |
//! | `fault` | halts the node, but not the process, after a panic or a disk failure |
//!
//! # Threads
//!
//! The following threads live as long as the node runs. The documentation of [`RawNode`] gives more details,
//! and lists the threads that are started only on demand.
//!
//! | thread | work | may wait for |
//! |---|---|---|
//! | `dqlite/raft` | runs the Raft core, applies entries, serves the sockets of peers | its next event |
//! | `dqlite/disk` | writes the log, term and vote; then sends the replies to peers | the disk |
//! | `dqlite/segments` | preallocates empty log segment files, and closes full ones | the disk |
//! | `dqlite/snap` | writes snapshots; rereads stored files to find corruption | disk, compression |
//! | `dqlite/read` | reads old log entries; saves a recent commit index for the next start | the disk |
//! | `dqlite/restore` | moves received snapshots between socket, disk and memory | the disk |
//! | `dqlite/client-N` | decode requests, run SQL, encode responses; dial peers | sockets, SQLite |
//!
//! The `dqlite/client-N` threads form a tokio runtime, called the *client runtime*, which also runs the
//! node's background tasks.
//!
//! # Rules for the threads
//!
//! * **The Raft thread never waits** for a disk or for SQLite, nor for a lock whose holder may be waiting for
//!   either. All consensus state belongs to this thread and needs no locks. The thread executes no SQL: it
//!   applies a committed entry by copying the entry's pages into the database, which takes microseconds. It
//!   reads and writes the sockets of peers itself, because waking another thread costs more than the system
//!   call.
//! * **The disk thread** writes everything that is queued and then syncs once (group commit). Replies to
//!   peers that must wait for that sync, such as a granted vote, are sent by this thread too.
//! * **Client threads** never touch the Raft state or the log. Each client connection is one task, and the
//!   thread that reads a request also executes it. A write sends one message to the Raft thread and gets one
//!   reply. A read normally sends no message. The leader may answer reads without asking its followers while
//!   it holds a leader lease, and the Raft thread publishes the expiry time of that lease in an atomic
//!   variable, which the client threads check.
//! * **Queues of requests are bounded**, and a task that finds such a queue full waits for room. The Raft
//!   thread must not wait, so its queues to other servers drop messages when they are full. That is harmless,
//!   because Raft sends the messages again.
//! * **The queue of executed transactions for the Raft thread is an exception, and is unbounded.** If a
//!   client's task had to wait for room in this queue, the task could be cancelled there. Its transaction
//!   would then be executed but never proposed to Raft, and would block all later transactions of its
//!   database. The queue still cannot grow indefinitely, because each database allows only
//!   `PIPELINE_TRANSACTIONS_MAX` uncommitted transactions.
//! * **Locks** are taken in the order that `src/lock_order.rs` defines.
//!
//! [Raft core]: ../../docs/internals/glossary.md#raft-core

mod fault;
pub mod follower_reads;
mod foreign_log;
mod healing;
mod housekeeping;
mod id;
mod joint_stop;
mod loading;
pub mod membership;
mod memory;
mod memory_limits;
mod memory_pressure;
mod network_warnings;
mod page_cache;
mod plain_text;
mod preloading;
pub mod raft_thread;
pub mod replica;
mod report;
pub mod roles;
mod running;
mod session;
mod settings;
mod shared;
mod status;
mod stopping;
#[cfg(test)]
pub(crate) mod testing;
pub mod threads;

pub use crate::db::is_schema_loadable;
pub use crate::raft::TrailingStrategy;
pub use crate::store::{AutoRecovery, LOCK_NAME, file_table, has_log};
pub use crate::vfs::FileSizeSignalBlock;
pub use crate::wire::access::Access;
pub use crate::wire::rights::{Pattern, Right, Rights, parse_named};
pub(crate) use fault::panic_text;
pub use id::generate_node_id;
pub use loading::verify_snapshot;
pub use membership::leader_polling::Hints;
pub use plain_text::PlainText;
pub use report::{comparison, failure_domains, progress};
pub use settings::{Bootstrap, LiveSettings, NodeSettings};
pub use status::{ObservedStatus, Observer};

use crate::cluster_id::record::IdRecord;
use crate::config;
use crate::db::{Leadership, Timeouts};
use crate::net::addr::BindAddress;
use crate::net::connect::Connect;
use crate::net::listen::BoundSocket;
use crate::net::tls::Tls;
use crate::raft::{Configuration, ServerId};
use crate::sqlite;
use crate::store::{self, DataDirectory};
use crate::vfs::{self, Vfs};
use parking_lot::Mutex;
use roles::manager::RoleSettings;
use roles::rules::RoleMetadata;
use running::NodeThreads;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

/// Function with which the host application (the program that embeds this library) opens connections to other
/// servers.
///
/// The function takes an address and returns a connected stream socket, which the node then owns, or `None`
/// on failure. The node calls it only on threads that are allowed to block.
pub type ConnectFunc = Box<dyn Fn(&str) -> Option<OwnedFd> + Send + Sync>;

/// Returns a [`Connect`] that uses the given function of the host application, or plain TCP for `None`.
pub fn connect_with(connect: Option<ConnectFunc>) -> Connect {
    let Some(connect) = connect else { return Connect::Tcp };
    let failed = || io::Error::other("the connect function failed");
    Connect::Custom(Arc::new(move |address: &str| connect(address).ok_or_else(failed)))
}

/// Class of an [`Error`], which determines the return code in the C API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The operation failed: `DQLITE_ERROR`.
    Failed,
    /// An argument was invalid, or the node was in the wrong state for the call: `DQLITE_MISUSE`.
    Misuse,
}

/// Error returned by the methods of [`RawNode`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// Determines the return code in the C API.
    pub kind: ErrorKind,
    /// Text that `dqlite_node_errmsg` returns. Where applications know the wording of C dqlite, the text has
    /// that wording.
    pub message: String,
    /// Machine-readable cause, set only for the causes for which the `dqlite` command prints advice.
    pub obstacle: Option<StartObstacle>,
}

/// Common reason why a node fails to start. The `dqlite` command has specific advice for each reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartObstacle {
    /// The socket for clients and other servers cannot be bound, or cannot listen.
    Bind(io::ErrorKind),
    /// The socket for the HTTP metrics endpoint cannot be bound.
    BindMetrics,
    /// Another node holds the lock of the data directory.
    Locked,
    /// The cluster already has a different server at this node's address.
    AddressInCluster,
    /// The node needs TLS, but has no certificate.
    NoCertificate,
}

impl Error {
    /// Creates an error of the class [`ErrorKind::Failed`].
    pub fn failed(message: impl ToString) -> Error {
        Error { kind: ErrorKind::Failed, message: message.to_string(), obstacle: None }
    }

    fn because(self, obstacle: StartObstacle) -> Error {
        Error { obstacle: Some(obstacle), ..self }
    }

    fn misuse(message: impl ToString) -> Error {
        Error { kind: ErrorKind::Misuse, message: message.to_string(), obstacle: None }
    }
}

impl From<store::Error> for Error {
    fn from(error: store::Error) -> Error {
        let obstacle = matches!(error, store::Error::Locked).then_some(StartObstacle::Locked);
        Error { obstacle, ..Error::failed(error) }
    }
}

impl From<sqlite::Error> for Error {
    fn from(error: sqlite::Error) -> Error {
        Error::failed(error)
    }
}

impl From<vfs::Error> for Error {
    fn from(error: vfs::Error) -> Error {
        Error::failed(error)
    }
}

/// Problem that was found during a start, but did not prevent the start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// Describes the problem and its solution.
    pub text: String,
    /// Whether the user must see the warning even if logging is off. See [`RawNode::print_urgent_warnings`].
    pub is_urgent: bool,
}

/// One server of a cluster, with its settings and, after [`RawNode::start`], its threads.
///
/// This type is the `dqlite_node` of the C API, and does not join a cluster by itself. `Node` of the
/// Rust API adds that step. All methods can be called from any thread.
///
/// # Details of the permanent threads
///
/// The module documentation lists the threads that live as long as the node runs. Three of them have duties
/// that the list does not show:
///
/// * `dqlite/read` reads old entries for followers that lag, for applying the log after a start, and for
///   clients that stream the changes of a database.
/// * `dqlite/restore` compares the pages, on both servers, if a snapshot transfer sends only the pages that
///   differ from the follower's.
/// * In disk mode, the setting for databases larger than memory, the `dqlite/client-N` threads move pages to
///   a temporary file, and so may wait for the disk.
///
/// # Threads that are started on demand
///
/// In this table, a *page client* is a client that runs its own SQLite and exchanges database pages with the
/// cluster, and a *read lease* is the leader's promise to such a client that a database will not change for a
/// short time.
///
/// | thread | work | may wait for |
/// |---|---|---|
/// | `dqlite/server` | joins the cluster, and updates the stored list of servers | peers, its files |
/// | `dqlite/start` | starts a node without blocking the caller's async runtime | other threads, disk |
/// | `dqlite/load` | decompresses a large snapshot, and checks half of a long log, at startup | the disk |
/// | `dqlite/stop` | stops the other threads | other threads, disk |
/// | `dqlite/free` | frees the pages of a large transaction, or an old page file | |
/// | `dqlite/connect` | calls a connect function that the application has supplied | the network |
/// | `dqlite/search` | finds the leader for a page client, whose own stack may be small | the network |
/// | `dqlite/probe` | tests whether the system allows more threads | |
/// | `dqlite/lookup` | resolves host names; at most 16 for each process | name servers |
/// | `dqlite/leases` | renews read leases, and returns them when the leader asks | sockets |
/// | `dqlite/readers` | asks the leader to retain the pages that long transactions read | sockets |
/// | `dqlite/log` | passes log lines to the function set with `dqlite_set_log_func` | the application |
///
/// `dqlite/server` exists only under the C API's `dqlite_server` and under the Rust API. `dqlite/start` also
/// blocks signals, so that all threads of the node inherit that signal mask (`protocol/src/host.rs`).
/// `dqlite/free`, `dqlite/connect`, `dqlite/search` and `dqlite/probe` exist only for a moment. A client of
/// the C API also names its helper thread `dqlite/connect`. A process has at most one `dqlite/leases`,
/// `dqlite/readers` and `dqlite/log`.
pub struct RawNode {
    id: ServerId,
    address: String,
    directory: DataDirectory,
    vfs: Arc<Vfs>,
    leadership: Arc<Leadership>,
    timeouts: Arc<Timeouts>,
    metadata: Arc<Mutex<RoleMetadata>>,
    compression: Arc<AtomicBool>,
    roles: Arc<RoleSettings>,
    hints: Hints,
    /// PID of the process that started the node, or 0 before the start. See [`RawNode::check_process`].
    process: AtomicU32,
    lifecycle: Mutex<Lifecycle>,
}

/// State of a node that is configured before the start, and changes when the node starts or stops.
struct Lifecycle {
    settings: NodeSettings,
    connect: Connect,
    bind_address: Option<String>,
    /// Socket for the HTTP metrics endpoint. A successful start takes the socket out of this field.
    metrics: Option<BoundSocket>,
    stage: LifecycleStage,
}

enum LifecycleStage {
    /// The node has not been started. Holds the socket, once a bind address is set.
    Created(Option<BoundSocket>),
    Running(Box<NodeThreads>),
    Stopped,
}

impl RawNode {
    /// Creates a node for a data directory, and registers the node's SQLite VFS. Neither opens a socket nor
    /// locks the directory.
    pub fn create(id: u64, address: &str, data_dir: &Path) -> Result<RawNode, Error> {
        let settings = NodeSettings::default();
        let live = LiveSettings::new(settings.defaults);
        RawNode::with_settings(id, address, data_dir, settings, &live)
    }

    /// Creates a node like [`RawNode::create`], but with the given settings instead of the defaults.
    pub fn with_settings(
        id: u64,
        address: &str,
        data_dir: &Path,
        settings: NodeSettings,
        live: &LiveSettings,
    ) -> Result<RawNode, Error> {
        settings.check()?;
        check_random_numbers()?;
        crate::host::occupy_standard_descriptors();
        let directory = DataDirectory::open(data_dir)?;
        sqlite::initialize()?;
        if sqlite::threading() == sqlite::Threading::OneAtATime {
            tracing::warn!(
                "this process set SQLite to single-thread mode: statements run one at a time; \
                 go-dqlite regains concurrency with GO_DQLITE_MULTITHREAD=1"
            );
        }
        let lifecycle = Lifecycle {
            settings,
            connect: Connect::Tcp,
            bind_address: None,
            metrics: None,
            stage: LifecycleStage::Created(None),
        };
        Ok(RawNode {
            id: ServerId(id),
            address: address.to_owned(),
            directory,
            vfs: Arc::new(Vfs::register(config::CHECKPOINT_THRESHOLD_FRAMES)?),
            leadership: Arc::default(),
            timeouts: Arc::new(live.timeouts()),
            metadata: Arc::new(Mutex::new(live.metadata)),
            compression: Arc::new(AtomicBool::new(live.compression)),
            roles: Arc::new(live.roles()),
            hints: Hints::default(),
            process: AtomicU32::new(0),
            lifecycle: Mutex::new(lifecycle),
        })
    }

    /// Binds a socket to `ip:port`, `[ip6]:port` or `@abstract-name`. The node listens on this socket once it
    /// is started. Another call replaces the socket.
    pub fn set_bind_address(&self, address: &str) -> Result<(), Error> {
        let mut lifecycle = self.lifecycle.lock();
        let LifecycleStage::Created(socket) = &mut lifecycle.stage else { return Err(not_before_start()) };
        let parsed: BindAddress = address.parse().map_err(Error::failed)?;
        // Close the previous socket first, because it may be bound to the same address.
        *socket = None;
        let bound = BoundSocket::bind(&parsed);
        let bound = bound.map_err(|e| {
            Error::failed(format!("cannot bind to '{address}': {e}")).because(StartObstacle::Bind(e.kind()))
        })?;
        lifecycle.bind_address = Some(match bound.address() {
            BindAddress::Abstract(name) => format!("@{name}"),
            _ => address.to_owned(),
        });
        lifecycle.stage = LifecycleStage::Created(Some(bound));
        Ok(())
    }

    /// Returns the address that was passed to [`RawNode::set_bind_address`], if any. If that address was a
    /// bare "@", the result contains the abstract socket name that the kernel chose.
    pub fn bind_address(&self) -> Option<String> {
        self.lifecycle.lock().bind_address.clone()
    }

    /// Binds a socket on which the running node answers HTTP requests for `/metrics`, `/healthz` and
    /// `/readyz`. A further call replaces the address. Must be called before the start.
    pub fn set_metrics_address(&self, address: &str) -> Result<(), Error> {
        let mut lifecycle = self.lifecycle.lock();
        lifecycle.check_not_running()?;
        let parsed: BindAddress = address.parse().map_err(Error::failed)?;
        // Close the previous socket first, because it may be bound to the same address.
        lifecycle.metrics = None;
        let bound = BoundSocket::bind(&parsed);
        let bound = bound.map_err(|e| {
            Error::failed(format!("cannot bind to '{address}' for metrics: {e}"))
                .because(StartObstacle::BindMetrics)
        })?;
        lifecycle.metrics = Some(bound);
        Ok(())
    }

    /// Returns the TCP addresses of the socket for clients and of the socket for metrics, in this order. A
    /// port 0 is replaced by the port that the kernel chose. Must be called before the start.
    pub fn bound_addresses(&self) -> [Option<SocketAddr>; 2] {
        let lifecycle = self.lifecycle.lock();
        let main =
            if let LifecycleStage::Created(socket) = &lifecycle.stage { socket.as_ref() } else { None };
        [main, lifecycle.metrics.as_ref()].map(|socket| match socket?.address() {
            BindAddress::Tcp(address) => Some(*address),
            BindAddress::Abstract(_) | BindAddress::Autobind => None,
        })
    }

    /// Replaces the address under which the cluster knows this server. Takes effect at the start.
    pub fn set_address(&mut self, address: &str) {
        self.address = address.to_owned();
    }

    /// Returns the id of this server.
    pub fn id(&self) -> u64 {
        self.id.0
    }

    /// Replaces the id of this server. Takes effect at the start.
    pub fn set_id(&mut self, id: u64) {
        self.id = ServerId(id);
    }

    /// Sets whether and how the start bootstraps a cluster if the data directory has no log. Must be called
    /// before the start.
    pub fn set_bootstrap(&self, bootstrap: Bootstrap) -> Result<(), Error> {
        self.before_start(|settings| {
            settings.bootstrap = bootstrap;
            Ok(())
        })
    }

    /// Calls `work` with the bound sockets for clients and for metrics, and with the TLS configuration, while
    /// holding the lock of the data directory.
    ///
    /// This lets a server talk to its peers before its node starts. Incoming connections that `work` does not
    /// accept remain in the socket's backlog until the start.
    pub fn before_start_with_socket<T>(
        &self,
        work: impl FnOnce(&BoundSocket, Option<&BoundSocket>, Option<Arc<Tls>>) -> T,
    ) -> Result<T, Error> {
        let lifecycle = self.lifecycle.lock();
        let LifecycleStage::Created(Some(socket)) = &lifecycle.stage else { return Err(not_before_start()) };
        plain_text::check(&lifecycle.settings, socket, &self.directory)?;
        let _locked = self.directory.lock()?;
        Ok(work(socket, lifecycle.metrics.as_ref(), lifecycle.settings.tls.clone()))
    }

    /// Returns the address under which the cluster knows this server.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the method by which this node connects to other servers, including TLS if a certificate is
    /// set.
    pub fn connect(&self) -> Connect {
        self.lifecycle.lock().connect()
    }

    /// Sets the function that connects to other servers; `None` restores TCP. Must be called before the
    /// start.
    pub fn set_connect_func(&self, connect: Option<ConnectFunc>) -> Result<(), Error> {
        self.set_connect(connect_with(connect))
    }

    /// Sets the method by which this node connects to other servers. This variant of
    /// [`RawNode::set_connect_func`] is for a caller that uses the same [`Connect`] itself. Must be called
    /// before the start.
    pub fn set_connect(&self, connect: Connect) -> Result<(), Error> {
        let mut lifecycle = self.lifecycle.lock();
        lifecycle.check_not_running()?;
        lifecycle.connect = connect;
        Ok(())
    }

    /// Enables TLS for all connections. [`Tls`] describes the contents of the `certificate` and `key` files.
    /// Must be called before the start.
    pub fn set_tls(&self, certificate: &Path, key: &Path) -> Result<(), Error> {
        self.before_start(|settings| {
            settings.tls = Some(Arc::new(Tls::load_for_node(certificate, key).map_err(Error::failed)?));
            Ok(())
        })
    }

    /// Grants `rights` to each client whose certificate contains the DNS name `name` and is signed by one of
    /// the node's certificates.
    ///
    /// The grant applies to connections that are opened later. Can be called at any time after
    /// [`RawNode::set_tls`].
    pub fn set_tls_access(&self, name: &str, rights: impl Into<Rights>) -> Result<(), Error> {
        let lifecycle = self.lifecycle.lock();
        let tls = lifecycle.settings.tls.as_ref();
        tls.ok_or_else(|| Error::misuse("no certificate set: call dqlite_node_set_tls first"))?
            .grants()
            .give(name, rights.into());
        Ok(())
    }

    /// Sets the expected network latency between servers, from 1 to 3 600 000 ms. The election timeout
    /// becomes 15 times the latency, and the heartbeat interval 1.5 times. Must be called before the start.
    pub fn set_network_latency_ms(&self, latency_ms: u64) -> Result<(), Error> {
        self.before_start(|settings| settings.set_network_latency_ms(latency_ms))
    }

    /// Sets the failure domain of this server. Servers with the same `code` are likely to fail together, so
    /// role management spreads the voters over different domains. Can be called at any time.
    pub fn set_failure_domain(&self, code: u64) -> Result<(), Error> {
        self.metadata.lock().failure_domain = code;
        Ok(())
    }

    /// Sets the number of log entries between two snapshots (`threshold`), and the number of entries before a
    /// snapshot that remain in the log (`trailing`). `trailing` must be at least 4 and at least `threshold`.
    /// Must be called before the start.
    pub fn set_snapshot_params(
        &self,
        threshold: u32,
        trailing: u32,
        strategy: TrailingStrategy,
    ) -> Result<(), Error> {
        self.before_start(|settings| settings.set_snapshot_params(threshold, trailing, strategy))
    }

    /// Checks that `size` is a power of two from 512 bytes to 256 KiB, and has no other effect. The method
    /// exists for compatibility with C dqlite. Must be called before the start.
    pub fn set_block_size(&self, size: usize) -> Result<(), Error> {
        self.before_start(|settings| settings.set_block_size(size))
    }

    /// Sets the size of log segments in bytes, from 8 KiB to 8 MiB. Small segments are useful only for tests,
    /// so the C API has no such function. Every release can read segments of any size. Must be called before
    /// the start.
    #[cfg(feature = "internals")]
    pub fn set_segment_size(&self, size: usize) -> Result<(), Error> {
        self.before_start(|settings| settings.set_segment_size(size))
    }

    /// Overrides [`config::PINNED_PAGES_MAX`], the number of replaced pages that dumps and slow readers may
    /// keep in memory. A larger database may keep as many pages as it has. Applies to databases that are
    /// created later. Only for tests; the C API has no such function.
    #[cfg(feature = "internals")]
    pub fn set_pinned_pages_max(&self, pages: u32) -> Result<(), Error> {
        self.vfs.set_pinned_pages_max(pages);
        Ok(())
    }

    /// Returns the VFS that holds the databases, so that tests can corrupt them.
    #[cfg(feature = "internals")]
    pub fn vfs(&self) -> &Vfs {
        &self.vfs
    }

    /// Sets the longest time for which [`RawNode::stop`] waits, instead of [`config::STOP_TIMEOUT_MS`]. For
    /// tests; the C API has no such function.
    #[cfg(feature = "internals")]
    pub fn set_stop_timeout(&self, timeout: Duration) -> Result<(), Error> {
        self.lifecycle.lock().settings.stop_timeout = timeout;
        Ok(())
    }

    /// Sets the number of voters that role management tries to maintain. Can be called at any time.
    pub fn set_target_voters(&self, count: i32) -> Result<(), Error> {
        self.roles.set_target_voters(count);
        Ok(())
    }

    /// Sets the number of stand-bys that role management tries to maintain. Can be called at any time.
    pub fn set_target_standbys(&self, count: i32) -> Result<(), Error> {
        self.roles.set_target_standbys(count);
        Ok(())
    }

    /// Sets the number of worker threads that serve clients. Takes effect at the start.
    pub fn set_pool_thread_count(&self, count: u32) -> Result<(), Error> {
        self.lifecycle.lock().settings.client_threads = count;
        Ok(())
    }

    /// Sets whether a start may move damaged files aside and continue without them, instead of failing. Takes
    /// effect at the start.
    pub fn set_auto_recovery(&self, enabled: bool) -> Result<(), Error> {
        let recovery = if enabled { AutoRecovery::On } else { AutoRecovery::Off };
        self.lifecycle.lock().settings.auto_recovery = recovery;
        Ok(())
    }

    /// Sets whether snapshots are compressed. Takes effect at the next snapshot.
    pub fn set_snapshot_compression(&self, enabled: bool) -> Result<(), Error> {
        self.compression.store(enabled, Ordering::Relaxed);
        Ok(())
    }

    /// Sets how many milliseconds a write waits for another client's transaction to finish. Can be called at
    /// any time.
    pub fn set_busy_timeout(&self, timeout_ms: u32) -> Result<(), Error> {
        self.timeouts.set_busy_ms(timeout_ms);
        Ok(())
    }

    /// Sets how many milliseconds a client may stay idle in an open transaction before the node rolls the
    /// transaction back. 0 means no limit. Can be called at any time.
    pub fn set_transaction_timeout(&self, timeout_ms: u32) -> Result<(), Error> {
        self.timeouts.set_transaction_ms(timeout_ms);
        Ok(())
    }

    /// Sets the duration in milliseconds above which a request is reported as slow. 0 disables the reports.
    /// Can be called at any time.
    pub fn set_slow_requests(&self, threshold_ms: u32) -> Result<(), Error> {
        self.timeouts.set_slow_ms(threshold_ms);
        Ok(())
    }

    /// Enables disk mode, for databases larger than memory. The node then keeps database pages in a scratch
    /// file in the data directory, except for the pages that running transactions need. Must be called before
    /// the start.
    pub fn enable_disk_mode(&self) -> Result<(), Error> {
        self.before_start(|settings| {
            settings.disk_mode = true;
            Ok(())
        })
    }

    /// Sets whether followers replace a silent leader before the election timeout has expired. Must be called
    /// before the start.
    pub fn set_quick_failover(&self, enabled: bool) -> Result<(), Error> {
        self.before_start(|settings| {
            settings.quick_failover = enabled;
            Ok(())
        })
    }

    /// Sets whether the node grants read leases. A read lease promises a page client, which runs its own
    /// SQLite, that a database will not change for a short time. Must be called before the start.
    pub fn set_read_leases(&self, enabled: bool) -> Result<(), Error> {
        self.before_start(|settings| {
            settings.read_leases = enabled;
            Ok(())
        })
    }

    /// Sets whether a large transaction is staged, that is, replicated as several log entries. Must be called
    /// before the start.
    pub fn set_staging(&self, enabled: bool) -> Result<(), Error> {
        self.before_start(|settings| {
            settings.staging = Some(enabled);
            Ok(())
        })
    }

    /// Sets the period of the scrub, which rereads the files of the data directory to detect corruption. Zero
    /// disables the scrub. Must be called before the start.
    pub fn set_scrub_period(&self, period: Duration) -> Result<(), Error> {
        self.before_start(|settings| {
            settings.scrub_period = period;
            Ok(())
        })
    }

    /// Limits the memory that all clients together can make the node allocate, in bytes. 0 means no limit.
    /// Must be called before the start.
    pub fn set_memory_budget(&self, size: u64) -> Result<(), Error> {
        self.before_start(|settings| settings.set_memory_budget(size))
    }

    /// Returns the handle through which the caller passes the addresses of other servers to the node. The
    /// node needs these addresses when its log cannot be relied on, for example while it is a spare and
    /// receives no entries.
    pub fn hints(&self) -> Hints {
        self.hints.clone()
    }

    /// Enables role management: whenever this node is the leader, it promotes and demotes servers to maintain
    /// the target numbers of voters and stand-bys. Can be called at any time. [`RawNode::handover`] disables
    /// role management.
    pub fn enable_role_management(&self) -> Result<(), Error> {
        self.roles.enable();
        Ok(())
    }

    /// Transfers this server's leadership and its role to other servers, if there are any. Call this before
    /// [`RawNode::stop`], so that the stop does not disturb the cluster.
    ///
    /// Returns within [`config::HANDOVER_WAIT_MS`]. An error says which duty could not be transferred.
    pub fn handover(&self) -> Result<(), Error> {
        // Release the lock before waiting, so that another thread can stop the node during the handover.
        let end = match &self.lifecycle.lock().stage {
            LifecycleStage::Running(running) => running.hand_over(),
            LifecycleStage::Created(_) | LifecycleStage::Stopped => {
                return Err(Error::misuse("the node is not running"));
            }
        };
        if !end.wait(Duration::from_millis(config::HANDOVER_WAIT_MS)) {
            return Err(Error::failed("no thread was free for the handover"));
        }
        end.take_result()
            .unwrap_or_else(|| Err("the node was stopped meanwhile".into()))
            .map_err(Error::failed)
    }

    /// Forces a new cluster configuration into the log of this node, to recover from the loss of a quorum.
    /// The node must not be running.
    pub fn recover(&self, configuration: &Configuration) -> Result<(), Error> {
        let _signal = FileSizeSignalBlock::begin();
        let lifecycle = self.lifecycle.lock();
        if let LifecycleStage::Running(_) = lifecycle.stage {
            return Err(store::Error::Locked.into());
        }
        let mut directory = self.directory.lock()?;
        let store::ForcedEntry { index, term } =
            directory.recover(configuration, lifecycle.settings.load_recovery())?;
        tracing::warn!(%index, %term, "a forced recovery has replaced the cluster's member list in the log");
        Ok(())
    }

    /// Reads the record of the cluster id from the data directory. Returns `None` if the directory has no
    /// record.
    pub fn id_record(&self) -> Result<Option<IdRecord>, Error> {
        store::IdFile::read_in(self.directory.path()).map_err(Error::failed)
    }

    /// Replaces the record of the cluster id, or removes the record for `None`. This is meant for a directory
    /// without a log, in which an earlier cluster may have left its record.
    pub fn set_id_record(&self, record: Option<&IdRecord>) -> Result<(), Error> {
        let directory = self.directory.lock()?;
        let file = directory.id_file();
        let result = match record {
            Some(record) => file.write(record),
            None => file.remove(),
        };
        result.map_err(Error::failed)
    }

    /// Returns the index and term of the last log entry on disk. Fails if the node has been started.
    pub fn last_entry(&self) -> Result<(u64, u64), Error> {
        let _signal = FileSizeSignalBlock::begin();
        let lifecycle = self.lifecycle.lock();
        let LifecycleStage::Created(_) = lifecycle.stage else {
            return Err(Error::misuse("the node was started; its last entry can be read only before"));
        };
        let (index, term) = self.directory.last_entry(lifecycle.settings.auto_recovery)?;
        Ok((index.0, term.0))
    }

    /// Locks and loads the data directory, starts the threads, and returns once the node accepts connections.
    ///
    /// This method blocks. Like all other methods, it may nevertheless be called from inside an async
    /// runtime.
    pub fn start(&self) -> Result<(), Error> {
        // All threads of the node inherit this signal mask.
        let _signal = FileSizeSignalBlock::begin();
        let mut lifecycle = self.lifecycle.lock();
        let lifecycle = &mut *lifecycle;
        let socket = match &mut lifecycle.stage {
            LifecycleStage::Created(socket) => socket.take(),
            // C dqlite returns this error for a second start, because it tries to lock the directory again.
            LifecycleStage::Running(_) => return Err(store::Error::Locked.into()),
            LifecycleStage::Stopped => {
                return Err(Error::misuse("a node can be started only once: create a new one"));
            }
        };
        let Some(socket) = socket else {
            return Err(Error::misuse("no bind address set: call dqlite_node_set_bind_address first"));
        };
        let settings = &lifecycle.settings;
        let connect = lifecycle.connect();
        let metrics = lifecycle.metrics.take();
        let start = || {
            plain_text::check(settings, &socket, &self.directory)?;
            NodeThreads::start(self, settings, &socket, metrics.as_ref(), connect)
        };
        let started = threads::run_outside_runtime("dqlite/start", start)
            .unwrap_or_else(|e| Err(Error::failed(format!("cannot start a thread: {e}"))));
        match started {
            Ok(running) => {
                self.process.store(std::process::id(), Ordering::Relaxed);
                lifecycle.stage = LifecycleStage::Running(Box::new(running));
                Ok(())
            }
            Err(error) => {
                lifecycle.stage = LifecycleStage::Created(Some(socket));
                lifecycle.metrics = metrics;
                Err(error)
            }
        }
    }

    /// Returns the problems that were found during the start. The list is empty unless the node is running.
    pub fn warnings(&self) -> Vec<Warning> {
        match &self.lifecycle.lock().stage {
            LifecycleStage::Running(running) => running.warnings().to_vec(),
            LifecycleStage::Created(_) | LifecycleStage::Stopped => Vec::new(),
        }
    }

    /// Writes the urgent [warnings](RawNode::warnings) to standard error. Does nothing if logging is enabled
    /// for warnings, because the log already contains them.
    pub fn print_urgent_warnings(&self) {
        if !tracing::enabled!(tracing::Level::WARN) {
            for warning in self.warnings() {
                if warning.is_urgent {
                    crate::trace::tell(&warning.text);
                }
            }
        }
    }

    /// Returns a handle for watching the node's leader, roles and faults, or `None` if the node is not
    /// running.
    pub fn observe(&self) -> Option<Observer> {
        match &self.lifecycle.lock().stage {
            LifecycleStage::Running(running) => Some(running.observe()),
            LifecycleStage::Created(_) | LifecycleStage::Stopped => None,
        }
    }

    /// Fails if the node was started by another process, of which the current process is a fork.
    ///
    /// A forked child has none of the node's threads, so the locks that these threads held at the fork are
    /// never released. In such a child, every other method may block forever.
    pub fn check_process(&self) -> Result<(), Error> {
        match self.process.load(Ordering::Relaxed) {
            0 => Ok(()),
            process if process == std::process::id() => Ok(()),
            _ => Err(Error::misuse("the node was started by another process, of which this one is a fork")),
        }
    }

    /// Closes all connections and the log, and stops the threads. If this takes longer than
    /// [`config::STOP_TIMEOUT_MS`], returns an error that says what is still running.
    pub fn stop(&self) -> Result<(), Error> {
        self.check_process()?;
        let mut lifecycle = self.lifecycle.lock();
        match std::mem::replace(&mut lifecycle.stage, LifecycleStage::Stopped) {
            LifecycleStage::Running(running) => running.stop(),
            other => {
                lifecycle.stage = other;
                Err(Error::misuse("the node is not running"))
            }
        }
    }

    /// Like [`RawNode::stop`], but first goes on serving for up to 2 s if the other members are being stopped
    /// too, and need this node to finish their last transactions.
    pub fn stop_jointly(&self) -> Result<(), Error> {
        self.check_process()?;
        if let LifecycleStage::Running(running) = &mut self.lifecycle.lock().stage {
            running.await_other_members();
        }
        self.stop()
    }

    fn before_start(&self, change: impl FnOnce(&mut NodeSettings) -> Result<(), Error>) -> Result<(), Error> {
        let mut lifecycle = self.lifecycle.lock();
        lifecycle.check_not_running()?;
        change(&mut lifecycle.settings)
    }
}

impl Drop for RawNode {
    fn drop(&mut self) {
        if self.check_process().is_err() {
            // This process is a fork and does not have the threads, so joining them would block forever.
            std::mem::forget(std::mem::replace(&mut self.lifecycle.get_mut().stage, LifecycleStage::Stopped));
            return;
        }
        // `drop` cannot report an error. Besides, `stop` also fails if the node simply is not running.
        let _ = self.stop();
    }
}

impl Lifecycle {
    fn connect(&self) -> Connect {
        match &self.settings.tls {
            Some(tls) => Connect::Tls(Box::new(self.connect.clone()), tls.clone()),
            None => self.connect.clone(),
        }
    }

    fn check_not_running(&self) -> Result<(), Error> {
        match self.stage {
            LifecycleStage::Running(_) => Err(not_before_start()),
            LifecycleStage::Created(_) | LifecycleStage::Stopped => Ok(()),
        }
    }
}

/// Checks that the system provides random numbers, because the hash tables of the standard library panic
/// without them.
///
/// It is no error if a sandbox forbids `getrandom` or an old kernel lacks it, because the standard library
/// then uses another source.
fn check_random_numbers() -> Result<(), Error> {
    use rustix::io::Errno;
    match rustix::rand::getrandom(&mut [0; 1], rustix::rand::GetRandomFlags::empty()) {
        Ok(_) | Err(Errno::PERM | Errno::NOSYS | Errno::INTR) => Ok(()),
        Err(e) => Err(Error::failed(format!("this system refuses random numbers (getrandom): {e}"))),
    }
}

fn not_before_start() -> Error {
    Error::misuse("not allowed once the node has been started")
}
