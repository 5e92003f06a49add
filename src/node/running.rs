//! Starts the threads and background tasks of a node, and owns them until the node stops.
//!
//! `RawNode::start` calls [`NodeThreads::start`], which connects all parts of the node in this order:
//!
//! 1. It creates the tokio runtime that serves clients (threads `dqlite/client-N`).
//! 2. It locks and loads the data directory. The lock is held until the node has stopped.
//! 3. It starts the four threads of the storage layer, which read and write the log and the snapshots.
//! 4. It starts the thread `dqlite/raft`, which runs consensus and applies committed entries, and its helper
//!    `dqlite/restore`, which processes snapshots received from a leader.
//! 5. It spawns the background tasks. For example, one task promotes and demotes voters, and another returns
//!    freed memory to the operating system.
//! 6. It begins to accept connections.
//!
//! Accepting comes last, so that no client is served by a node whose start may still fail. The [parent
//! module](super) describes the work of each of these threads, and [`stopping`](super::stopping) stops them.

use super::fault::FailStop;
use super::follower_reads::ReadIndexTask;
use super::joint_stop::ConnectedServers;
use super::loading::{LoadedDirectory, Loading, listen};
use super::membership::Membership;
use super::membership::address_changes::AddressChangeTask;
use super::membership::id_task::IdTask;
use super::membership::leader_polling::LeaderPolling;
use super::membership::left_out::{self, LeftOutTask};
use super::membership::space::quorum_has_room;
use super::membership::split_brain::SplitBrainCheck;
use super::memory;
use super::memory_limits;
use super::network_warnings;
use super::page_cache::{self, PageCacheSaver};
use super::preloading::StartingDatabases;
use super::raft_thread::admin_requests::{AdminRequest, AdminRequests};
use super::raft_thread::applier::Applier;
use super::raft_thread::driver::{Driver, EventSources};
use super::raft_thread::inbound::{Inbound, Receivers};
use super::raft_thread::ports::{HeldMessage, NodePorts};
use super::raft_thread::spools::NodeSpools;
use super::replica::HeldMessages;
use super::report::{self, HttpEndpoint, Monitor, NodeRecords, Watcher};
use super::roles::handover::Handover;
use super::roles::health::HealthChecker;
use super::roles::manager::RoleManagement;
use super::session::busy_polling::RequestCounter;
use super::session::gateway::{self, Gateway};
use super::session::log_reader::{LogReader, LogSource};
use super::session::socket::{ConnectedClient, RequestMemory};
use super::settings::NodeSettings;
use super::shared::NodeHandles;
use super::status::Observer;
use super::stopping::{Accepting, Shutdown, Starting};
use super::threads::{self, SpawnTask, ThreadEnd};
use super::{Error, RawNode, Warning};
use crate::config::{self, CLIENT_THREADS_MAX};
use crate::db::{self, Resources, Snapshot};
use crate::net::connect::Connect;
use crate::net::handshakes::{Handshake, Handshakes};
use crate::net::http;
use crate::net::listen::{BoundSocket, DescriptorHeadroom, ListeningSocket};
use crate::net::peer::Peers;
use crate::net::reconnect::LAST_STOP_IN_PROCESS;
use crate::net::tls::Tls;
use crate::raft::{Configuration, PeerIdentity, Raft, RaftOptions};
use crate::store::{self, LoadedState, LockedDirectory, Store};
use crate::vfs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::runtime::{self, Runtime};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// Number of threads that a node needs besides its client workers: `disk`, `segments`, `snap`, `read`,
/// `raft`, `restore`, the thread that stops the node, the client worker that is kept in reserve, and the
/// blocking thread of [`occupy_thread`].
const OWN_THREADS: usize = 9;
/// Idle time in seconds after which the Raft thread's runtime would terminate a blocking thread: practically
/// never. If the system refuses a new thread, tokio queues the work for an existing blocking thread, but
/// panics if there is none.
const RESTORE_THREAD_KEPT_S: u64 = u32::MAX as u64;
/// Number of additional threads for blocking work: receiving snapshots, and calling the host application's
/// connect function.
const BLOCKING_THREADS_MAX: usize = if crate::config::SHORT_ADDRESSES { 8 } else { 64 };
/// Smallest lag, in bytes of log, at which a follower may catch up by difference (a snapshot transfer of only
/// the differing pages) instead of receiving the entries. Such a transfer aborts the follower's read
/// transactions and replaces its log, which is not worthwhile after a short absence.
const DIFFERENCE_LOG_BYTES_MIN: u64 = 8 << 20;

/// Threads and tasks of a running node. Must be stopped with [`NodeThreads::stop`] before it is dropped.
pub struct NodeThreads {
    statements: StatementsGuard,
    resources: Arc<Resources>,
    handover: Arc<Handover>,
    connected: Arc<ConnectedServers>,
    observer: Observer,
    warnings: Vec<Warning>,
    shutdown: Shutdown,
    stop_timeout: Duration,
    /// The time until which a stop may try to keep the pages of disk mode.
    keep_until: Arc<OnceLock<Instant>>,
}

/// Guard that interrupts all statements and releases the reserve client thread when it is dropped, even
/// during a panic. The guard must be dropped before the client runtime, which would otherwise wait for the
/// reserve thread forever.
struct StatementsGuard(Arc<Resources>);

impl Drop for StatementsGuard {
    fn drop(&mut self) {
        self.0.turns.stop();
    }
}

impl NodeThreads {
    /// Loads the data directory and starts the threads of `node`. Accepts clients only after every step that
    /// can fail has succeeded.
    pub fn start(
        node: &RawNode,
        settings: &NodeSettings,
        socket: &BoundSocket,
        metrics: Option<&BoundSocket>,
        connect: Connect,
    ) -> Result<NodeThreads, Error> {
        check_threads(settings)?;
        let group = Arc::new(db::ProposalGroup::with_client_threads());
        let clients = start_clients(settings, &group)?;
        let spare_thread = occupy_thread(&clients);
        let (requests, requests_in) = mpsc::unbounded_channel();
        let resources =
            Resources::new(node.vfs.clone(), node.leadership.clone(), node.timeouts.clone(), requests);
        let resources = Arc::new(resources.with_group(group).with_defaults(settings.defaults));
        let records = Arc::<NodeRecords>::default();
        let fence = Arc::new(FailStop::new(records.clone()));
        let endpoint = begin_reports(&clients, settings, metrics, &records)?;
        let applier = Applier::new(&resources);
        let fsm = &*applier.fsm();
        let loading =
            Loading { node, settings, socket, connect: &connect, clients: &clients, records: &records, fsm };
        let LoadedDirectory { mut directory, mut loaded, mut databases, listener, warning } =
            loading.open()?;
        // A server that stores a list of its cluster's servers reads its id from the same data directory, so
        // its id cannot be a mistake. Only other servers are checked for a foreign log.
        let has_list = !node.hints.all_addresses().is_empty();
        let foreign = if has_list { None } else { directory.ignore_foreign_log(node.id, &mut loaded)? };
        if foreign.is_some() {
            databases.discard(fsm);
        }
        network_warnings::watch(&node.address, settings.tls.clone(), &directory, &clients, records.clone());
        let id_file = directory.id_file();
        let membership = membership(node, settings, foreign.is_none().then_some(&id_file))?;
        let (orders, orders_in) = AdminRequests::new();
        let (log, log_in) = LogReader::new();
        let (inbound, incoming) = mpsc::channel(config::INBOUND_MESSAGES_MAX);
        let (stop_raft, stop) = oneshot::channel();
        let shared = NodeHandles { resources, membership, records, fence, orders, log, connect };
        endpoint.set_monitor(add_tables(node, settings, &shared));
        let lease_permit = settings.read_leases.then(|| gateway::LeasePermit::new(directory.lease_mark()));
        let stored = foreign.as_ref().map(|log| log.configuration.clone());
        let queues =
            Queues { requests: requests_in, orders: orders_in, log: log_in, incoming, foreign, stop };
        let (mut driver, spools) =
            start_store(node, settings, &shared, &clients, directory, &loaded, queues)?;
        let keep_until = adopt_databases(node, &shared, &clients, &mut driver, applier, databases, &loaded);
        let (raft, connected) = start_raft(driver, loaded, settings.clone(), &shared)?;
        let observer = Observer::new(&shared);
        let warnings = log_warnings(&shared.membership, stored, warning);
        watch_cluster(node, settings, &clients, &shared, id_file, metrics.is_some());
        let handover = manage_roles(node, &clients, shared.for_task());
        manage_memory(node, settings, &clients, &shared);
        stage_transactions(node, &clients, &shared);
        let NodeHandles { resources, membership, records, fence, orders, log, .. } = shared;
        let statements = StatementsGuard(resources.clone());
        clients.spawn_task(resources.turns.reserve.clone().watch());
        clients.spawn_task(interrupt_stuck_calls(resources.clone(), records.clone()));
        records.journal.info(format!("clients and nodes can connect to {}", socket.address()));
        let gateway = Gateway {
            resources: resources.clone(),
            membership,
            orders,
            log,
            inbound,
            spools: Arc::new(NodeSpools::new(spools, node.compression.clone(), settings.disk_mode)),
            served: RequestCounter::default(),
            metadata: node.metadata.clone(),
            roles: node.roles.clone(),
            lease_permit,
            records,
        };
        let accepting = begin_accepting(&clients, listener, gateway, settings.tls.clone());
        let shutdown =
            Shutdown { accepting, stop_raft, raft, spare_thread, clients: clients.into_runtime(), fence };
        Ok(NodeThreads {
            statements,
            resources,
            handover,
            connected,
            observer,
            warnings,
            shutdown,
            stop_timeout: settings.stop_timeout,
            keep_until,
        })
    }

    /// Returns the problems that were found during the start.
    pub fn warnings(&self) -> &[Warning] {
        &self.warnings
    }

    /// Returns a handle for watching the node's leader, roles and faults.
    pub fn observe(&self) -> Observer {
        self.observer.clone()
    }

    /// Spawns a task that hands this server's leadership and role over to other servers, and returns a handle
    /// on which the caller can wait for the result. Stopping the node cancels the task.
    pub fn hand_over(&self) -> Arc<ThreadEnd<Result<(), String>>> {
        let (end, guard) = ThreadEnd::with_guard();
        let handover = self.handover.clone();
        self.shutdown.clients.spawn_task(async move { guard.finish(handover.run().await) });
        end
    }

    /// Goes on serving while the other members of a [joint stop](super::joint_stop) need this node. The time
    /// counts toward the timeout of [`NodeThreads::stop`].
    pub fn await_other_members(&mut self) {
        // The node must stop even if this step panics, as `Instant::now` does when the system clock fails.
        self.shutdown.fence.guard("of the caller", || {
            let begin = Instant::now();
            self.connected.await_other_members(&self.handover.shared.membership);
            self.stop_timeout = self.stop_timeout.saturating_sub(begin.elapsed());
        });
    }

    /// Gives page clients up to a third of the stop timeout to finish their write transactions, and then
    /// stops the node. See [`Shutdown`].
    pub fn stop(self) -> Result<(), Error> {
        let mut pause = None;
        let mut timeout = self.stop_timeout;
        // The node must stop even if this step panics, as `Instant::now` does when the system clock fails.
        self.shutdown.fence.guard("of the caller", || {
            let begin = Instant::now();
            *LAST_STOP_IN_PROCESS.lock() = Some(begin);
            // The last quarter of the time is left for the threads to end.
            self.keep_until.get_or_init(|| begin + timeout / 4 * 3);
            pause = Some(self.resources.leadership.page_locks.drain_blocking(timeout / 3));
            timeout = timeout.saturating_sub(begin.elapsed());
        });
        drop(self.statements);
        self.resources.registry.vfs().page_store().cancel_repairs();
        let stopped = self.shutdown.execute(timeout);
        drop(pause);
        stopped.map_err(Error::failed)
    }
}

/// Logs and returns the warnings of a start. `foreign` is the configuration of an ignored log of another
/// cluster, and `damage` is the warning from loading the directory.
fn log_warnings(
    membership: &Membership,
    foreign: Option<Configuration>,
    damage: Option<Warning>,
) -> Vec<Warning> {
    let stored = foreign.unwrap_or_else(|| membership.configuration());
    let warnings: Vec<Warning> = membership.warning(&stored).into_iter().chain(damage).collect();
    for warning in &warnings {
        tracing::warn!("{}", warning.text);
    }
    warnings
}

/// Gives the loaded databases to `driver`, and sets up the care of their page file. Returns the cell for the
/// deadline of the [`PageCacheSaver`].
fn adopt_databases(
    node: &RawNode,
    shared: &NodeHandles,
    clients: &Runtime,
    driver: &mut Driver,
    applier: Applier,
    databases: StartingDatabases,
    loaded: &LoadedState<Snapshot>,
) -> Arc<OnceLock<Instant>> {
    let StartingDatabases { preloaded, page_file, is_from_cache } = databases;
    let pages = node.vfs.page_store();
    pages.end_loading(loaded.log.next_index().0);
    page_cache::enable_repairs(&pages, node.directory.path().to_owned(), &shared.records);
    if is_from_cache {
        driver.scrub_early();
        clients.spawn_task(page_cache::scrub_pages(pages));
    }
    let deadline = Arc::new(OnceLock::new());
    let records = shared.records.clone();
    driver.adopt(
        applier,
        preloaded,
        page_file.map(|file| PageCacheSaver { file, deadline: deadline.clone(), records }),
    );
    deadline
}

/// Starts the tasks that ask other servers about the cluster.
fn watch_cluster(
    node: &RawNode,
    settings: &NodeSettings,
    clients: &Runtime,
    shared: &NodeHandles,
    id_file: store::IdFile,
    has_monitor: bool,
) {
    let scrub_period = settings.scrub_period;
    let directory = node.directory.path().to_owned();
    clients.spawn_task(ReadIndexTask { shared: shared.for_task() }.run());
    clients.spawn_task(IdTask { shared: shared.for_task(), file: id_file, scrub_period }.run());
    if settings.defaults.stops_if_left_out {
        clients.spawn_task(LeftOutTask { shared: shared.for_task(), directory: directory.clone() }.run());
    }
    clients.spawn_task(AddressChangeTask { shared: shared.for_task(), directory }.run());
    clients.spawn_task(LeaderPolling { shared: shared.for_task() }.run(has_monitor));
    clients.spawn_task(report::compare_replicas(shared.for_task(), scrub_period));
    watch_domains(node, clients, shared.for_task(), has_monitor);
}

/// Checks that the system allows as many additional threads as the node needs.
fn check_threads(settings: &NodeSettings) -> Result<(), Error> {
    let threads = settings.client_threads.clamp(1, CLIENT_THREADS_MAX) as usize + OWN_THREADS;
    threads::check_available(threads).map_err(|e| {
        let advice = "raise the limit of the user (ulimit -u) or of the service (TasksMax)";
        Error::failed(format!("cannot start the {threads} threads of the node: {e}: {advice}"))
    })
}

/// Creates the node's [`Membership`], with the cluster id that is stored in `id_file`, if there is one.
fn membership(
    node: &RawNode,
    settings: &NodeSettings,
    id_file: Option<&store::IdFile>,
) -> Result<Arc<Membership>, Error> {
    let own = PeerIdentity { id: node.id, address: node.address.clone() };
    let membership = Membership::new(own).with_hints(node.hints());
    let record = match id_file {
        Some(file) => file.read().map_err(Error::failed)?,
        None => None,
    };
    membership.set_record(record);
    if settings.defaults.stops_if_left_out {
        left_out::restore(node.directory.path(), &membership).map_err(Error::failed)?;
    }
    Ok(Arc::new(membership))
}

/// Starts the reports that must work while the directory is being loaded: the log lines about progress, with
/// the timer of housekeeping that they need, and the HTTP endpoint for metrics and health checks, if a socket
/// was bound for it.
fn begin_reports(
    clients: &Runtime,
    settings: &NodeSettings,
    socket: Option<&BoundSocket>,
    records: &Arc<NodeRecords>,
) -> Result<Arc<HttpEndpoint>, Error> {
    let timer = records.clone();
    clients.spawn_task(async move { timer.housekeeping.run().await });
    clients.spawn_task(report::progress::log_progress(records.clone(), settings.progress_lines.clone()));
    let endpoint = Arc::new(HttpEndpoint::new(records.clone()));
    if let Some(socket) = socket {
        let endpoint = endpoint.clone();
        clients
            .spawn_task(http::serve(listen(clients, socket)?, Arc::new(move |path| endpoint.answer(path))));
    }
    Ok(endpoint)
}

/// Makes the status tables of the node available to client connections. Returns the monitor, which answers
/// HTTP requests from the same tables.
fn add_tables(node: &RawNode, settings: &NodeSettings, shared: &NodeHandles) -> Monitor {
    let NodeHandles { resources, membership, records, fence, .. } = shared;
    let slow = report::SlowRequests::new(records.clone());
    let report_slow: db::ReportSlow = Box::new(move |request| slow.report(request));
    resources.latency.report_slow.get_or_init(|| report_slow);
    records.loss_alarm.begin(node.directory.path(), &records.journal);
    let sources = report::ReportSources {
        started: Instant::now(),
        defaults: settings.defaults,
        records: records.clone(),
        membership: membership.clone(),
        registry: resources.registry.clone(),
        page_commits: resources.page_commits.clone(),
        disk_space: resources.disk_space.clone(),
        latency: resources.latency.clone(),
        leases: resources.leases.clone(),
        fence: fence.clone(),
    };
    resources.set_tables(report::tables(&sources));
    Monitor { sources, tables: resources.tables().to_vec() }
}

/// Divides the memory budget equally between buffers and SQLite's heap, and starts the tasks that keep the
/// memory use of the process low and within its limits.
fn manage_memory(node: &RawNode, settings: &NodeSettings, clients: &Runtime, shared: &NodeHandles) {
    let NodeHandles { resources, fence, .. } = shared;
    let half = settings.memory_budget.map(|budget| budget / 2);
    node.vfs.memory_budget().set_limit(half.unwrap_or(u64::MAX));
    if let Some(half) = half {
        crate::sqlite::limit_heap(half);
    }
    // Without a budget, SQLite's own heap limit still applies. Stay a quarter below that limit, so that
    // clients have room to overdraw the pool.
    let heap_limit = half.or_else(|| crate::sqlite::heap_limit().map(|limit| limit / 4 * 3));
    node.vfs.memory_budget().set_heap_limit(heap_limit.unwrap_or(u64::MAX));
    clients.spawn_task(super::memory_pressure::relieve(
        node.vfs.memory_budget().clone(),
        shared.records.clone(),
    ));
    node.vfs.histories().old_pages().lower_limit(memory::old_pages_limit(settings.memory_budget));
    vfs::limit_free_memory();
    let reserve = resources.turns.reserve.clone();
    clients.spawn_task(memory::return_freed_memory(
        reserve,
        resources.registry.clone(),
        shared.records.clone(),
        fence.clone(),
    ));
    if settings.disk_mode {
        clients.spawn_task(memory::move_pages(node.vfs.clone(), fence.clone()));
    }
    let defaults = settings.defaults;
    let limits_buffers = defaults.limits_growth && half.is_none();
    memory_limits::measure(&node.vfs, limits_buffers);
    let records = shared.records.clone();
    clients.spawn_task(memory_limits::watch_memory(node.vfs.clone(), records, defaults, limits_buffers));
    if defaults.limits_growth {
        node.vfs.growth_limit().enforce();
        clients.spawn_task(memory_limits::ask_servers(shared.for_task()));
    }
}

/// Lets the watchdog inspect the SQL connections in each round of housekeeping. Never returns.
async fn interrupt_stuck_calls(resources: Arc<Resources>, records: Arc<NodeRecords>) {
    loop {
        records.housekeeping.next_round().await;
        if resources.watchdog.inspect() {
            records.housekeeping.note_activity();
        }
    }
}

/// Starts the task that stages large transactions, that is, proposes each of them as several log entries. If
/// that task panics, the node halts.
fn stage_transactions(node: &RawNode, clients: &Runtime, shared: &NodeHandles) {
    node.vfs.transaction_limits().set_directory(node.directory.path().to_owned());
    let asker = shared.for_task();
    let has_room: db::AskForRoom = Box::new(move |pages| Box::pin(quorum_has_room(asker.clone(), pages)));
    let staging = shared.resources.clone().stage_transactions_asking(config::UNSTAGED_PAGES_MAX, has_room);
    let task = clients.spawn_task(staging);
    let fence = shared.fence.clone();
    clients.spawn_task(async move {
        if task.await.is_err_and(|error| error.is_panic()) {
            fence.raise("internal error while staging a transaction".into());
        }
    });
}

/// Starts the task that learns the failure domains of the servers, for the status tables and the metrics.
///
/// The task opens connections only if the node has metrics, or if the node has a failure domain and was given
/// the addresses of other servers. `dqlite serve` and the Rust API pass such addresses, whereas a host of the
/// C API for single nodes does not. So a host application that manages its cluster by itself sees no
/// connections for which it has no use.
fn watch_domains(node: &RawNode, clients: &Runtime, shared: NodeHandles, has_monitor: bool) {
    let checker = HealthChecker::new(node.id, shared.connect.clone(), node.metadata.clone());
    let checker = checker.within(shared.membership.clone());
    let own = node.metadata.clone();
    let hints = node.hints.clone();
    let is_wanted =
        move || has_monitor || (own.lock().failure_domain != 0 && !hints.all_addresses().is_empty());
    clients.spawn_task(report::failure_domains::watch_domains(shared, checker, is_wanted));
}

/// Starts the task for role management. Returns the [`Handover`], which shares that task's settings so that
/// it can disable the task.
fn manage_roles(node: &RawNode, clients: &Runtime, shared: NodeHandles) -> Arc<Handover> {
    let settings = node.roles.clone();
    let poller = HealthChecker::new(node.id, shared.connect.clone(), node.metadata.clone());
    let poller = Arc::new(poller.within(shared.membership.clone()));
    let management =
        RoleManagement { shared: shared.clone(), settings: settings.clone(), poller: poller.clone() };
    clients.spawn_task(management.run());
    Arc::new(Handover { shared, id: node.id, settings, poller, running: Default::default() })
}

/// Receiving ends of the queues from the rest of the node to the Raft thread.
struct Queues {
    requests: mpsc::UnboundedReceiver<db::SessionRequest>,
    orders: mpsc::Receiver<AdminRequest>,
    log: LogSource,
    incoming: mpsc::Receiver<Inbound>,
    /// Log of another cluster, which must be set aside before the first connection in `incoming` reaches the
    /// Raft thread.
    foreign: Option<store::ForeignLog>,
    stop: oneshot::Receiver<()>,
}

/// Starts the threads of the store, and builds the [`Driver`] of the Raft thread, which owns the store. Also
/// returns the spools, which write incoming snapshots to temporary files.
fn start_store(
    node: &RawNode,
    settings: &NodeSettings,
    shared: &NodeHandles,
    clients: &Runtime,
    directory: LockedDirectory,
    loaded: &LoadedState<Snapshot>,
    queues: Queues,
) -> Result<(Driver, store::Spools), Error> {
    let NodeHandles { resources, membership, connect, .. } = shared;
    let Queues { requests, orders, log, incoming, foreign, stop } = queues;
    let own = membership.own();
    let runtime = clients.handle();
    let (peer_reports, peers) = mpsc::unbounded_channel();
    // Sending fails only after the Raft thread has exited, when the events would have no effect anyway.
    let report_peer = Arc::new(move |event| {
        let _ = peer_reports.send(event);
    });
    let split_brain = SplitBrainCheck::new(
        own.clone(),
        directory.path(),
        connect.clone(),
        runtime.clone(),
        membership.clone(),
    );
    let held = Arc::new(HeldMessages::default());
    let (report, store_events) = store_reports(held.clone());
    let options = store::StoreOptions { segment_size: settings.segment_size };
    let lease_mark = directory.lease_mark();
    let store = Store::start(directory, loaded, options, report)?;
    let inbound = match foreign {
        None => {
            store.scrub_every(settings.scrub_period);
            incoming
        }
        Some(log) => {
            let (raft, inbound) = mpsc::channel(1);
            let scrub = store.scrub_later(settings.scrub_period);
            runtime.spawn(super::foreign_log::await_cluster(shared.for_task(), log, incoming, raft, scrub));
            inbound
        }
    };
    let spools = store.spools();
    // The cell is still empty, because each start of a node creates new `Resources`.
    resources.latency.disk.get_or_init(|| store.write_times());
    let (read_reports, reads) = mpsc::unbounded_channel();
    let ports = NodePorts {
        store,
        held,
        peers: Peers::new(own, connect.clone(), runtime.clone(), report_peer),
        membership: membership.clone(),
        requests: db::GroupedRequests::new(requests, resources.group.clone()),
        reads: read_reports,
        pages: node.vfs.page_store(),
        stopped: Arc::default(),
        compression: node.compression.clone(),
        trailing: settings.snapshot_trailing,
        snapshot_replaces_log: false,
        watcher: Watcher::new(shared.records.clone()),
    };
    let receivers = Receivers::new(membership.clone());
    let sources = EventSources {
        store: store_events,
        peers,
        reads,
        inbound,
        orders,
        log,
        stop,
        receivers,
        split_brain,
    };
    let core = Raft::new(core_options(node, settings), seed()).with_differences(DIFFERENCE_LOG_BYTES_MIN);
    let core = core.with_staging_avoided(!settings.has_staging());
    Ok((Driver::new(core, ports, sources, resources, shared.fence.clone(), lease_mark), spools))
}

/// Starts the Raft thread, and waits until the Raft core has started with the loaded state. Also returns the
/// thread's record of the connected servers.
fn start_raft(
    driver: Driver,
    loaded: LoadedState<Snapshot>,
    settings: NodeSettings,
    shared: &NodeHandles,
) -> Result<(JoinHandle<()>, Arc<ConnectedServers>), Error> {
    let connected = driver.connected_servers();
    let fence = shared.fence.clone();
    let leadership = shared.resources.leadership.clone();
    let (ready, started) = oneshot::channel();
    let thread = std::thread::Builder::new().name("dqlite/raft".into()).spawn(move || {
        fence.guard("dqlite/raft", move || raft_thread(driver, loaded, &settings, ready));
        // Whatever made this thread exit, clients must not keep waiting for it.
        leadership.end();
    });
    let thread = thread.map_err(|e| Error::failed(format!("cannot start the raft thread: {e}")))?;
    match started.blocking_recv() {
        Ok(Ok(())) => Ok((thread, connected)),
        failure => {
            let _ = thread.join();
            let fault = || Error::failed(shared.fence.reason().unwrap_or("the raft thread ended".into()));
            Err(failure.ok().and_then(Result::err).unwrap_or_else(fault))
        }
    }
}

/// Returns the callback through which the store reports its events, and the queue in which the Raft thread
/// receives them. The callback sends the `held` messages that waited for a write, and wakes the Raft thread
/// only if necessary.
fn store_reports(
    held: Arc<HeldMessages<HeldMessage>>,
) -> (store::OnEvent, mpsc::UnboundedReceiver<store::StoreEvent>) {
    let (events, store_events) = mpsc::unbounded_channel();
    // Sending fails only if the Raft thread has exited because of a fault. Without a fault, the Raft thread
    // outlives the store's threads.
    let report = Box::new(move |event: store::StoreEvent| {
        if held.report(&event, HeldMessage::send) {
            let _ = events.send(event);
        }
    });
    (report, store_events)
}

fn raft_thread(
    mut driver: Driver,
    loaded: LoadedState<Snapshot>,
    settings: &NodeSettings,
    ready: oneshot::Sender<Result<(), Error>>,
) {
    let runtime = match raft_runtime() {
        Ok(runtime) => runtime,
        Err(error) => {
            let _ = ready.send(Err(Error::failed(format!("cannot start the raft thread: {error}"))));
            return;
        }
    };
    let started = driver.start(runtime.handle().clone(), loaded);
    let started = started.map_err(|fault| Error::failed(format!("raft_start(): {fault}")));
    if let Err(error) = started.and_then(|()| driver.begin(runtime.handle(), settings).map_err(Error::failed))
    {
        driver.close();
        let _ = ready.send(Err(error));
        return;
    }
    if ready.send(Ok(())).is_ok() {
        runtime.block_on(driver.run());
    }
}

/// Creates the single-threaded runtime of the Raft thread, and starts its blocking thread `dqlite/restore`,
/// which processes snapshots. The runtime keeps that thread even when it is idle: see
/// [`RESTORE_THREAD_KEPT_S`].
fn raft_runtime() -> std::io::Result<Runtime> {
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .thread_name("dqlite/restore")
        .thread_keep_alive(Duration::from_secs(RESTORE_THREAD_KEPT_S))
        .build()?;
    runtime.spawn_blocking(|| {});
    Ok(runtime)
}

/// Returns the seed for the random election timeouts. Falls back to the process id if the system provides no
/// random numbers.
fn seed() -> u64 {
    let mut seed = [0; 8];
    let filled = rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::empty());
    if filled.is_err() { std::process::id().into() } else { u64::from_le_bytes(seed) }
}

fn core_options(node: &RawNode, settings: &NodeSettings) -> RaftOptions {
    RaftOptions {
        id: node.id,
        address: node.address.clone(),
        election_timeout_ms: settings.election_timeout_ms,
        heartbeat_timeout_ms: settings.heartbeat_timeout_ms,
        quick_timeout_ms: settings.quick_timeout_ms(),
        snapshot_threshold: settings.snapshot_threshold,
        snapshot_log_bytes: config::SNAPSHOT_LOG_BYTES,
        snapshot_trailing: settings.snapshot_trailing,
        trailing_strategy: settings.trailing_strategy,
        log_memory_bytes: config::LOG_MEMORY_BYTES,
        gives_up_commits: settings.defaults.gives_up_commits,
    }
}

fn start_clients(settings: &NodeSettings, group: &Arc<db::ProposalGroup>) -> Result<Starting, Error> {
    let clients = client_runtime(settings.client_threads, group)
        .map_err(|e| Error::failed(format!("cannot start the client threads: {e}")))?;
    Ok(Starting::new(clients, settings.stop_timeout / 2))
}

/// Creates the runtime that serves clients. It has `threads` workers, and one more that is kept in reserve in
/// case all others are blocked in SQLite.
fn client_runtime(threads: u32, group: &Arc<db::ProposalGroup>) -> std::io::Result<Runtime> {
    let number = AtomicUsize::new(0);
    let sleeping = group.clone();
    let waking = group.clone();
    runtime::Builder::new_multi_thread()
        .worker_threads(threads.clamp(1, CLIENT_THREADS_MAX) as usize + 1)
        .max_blocking_threads(config::LONG_STATEMENTS_MAX + BLOCKING_THREADS_MAX)
        .thread_stack_size(config::STATEMENT_STACK_SIZE)
        .on_thread_start(|| crate::sqlite::thread_begins(config::STATEMENT_STACK_SIZE))
        .on_thread_park(move || sleeping.thread_sleeps())
        .on_thread_unpark(move || waking.thread_wakes())
        .thread_name_fn(move || format!("dqlite/client-{}", number.fetch_add(1, Ordering::Relaxed)))
        .enable_io()
        .enable_time()
        .build()
}

/// Occupies one blocking thread of the runtime until the returned sender is dropped. If the system refuses a
/// new thread, tokio panics unless the runtime already has a blocking thread.
fn occupy_thread(clients: &Runtime) -> oneshot::Sender<()> {
    let (release, released) = oneshot::channel();
    clients.spawn_blocking(move || {
        let _ = released.blocking_recv();
    });
    release
}

fn begin_accepting(
    clients: &Runtime,
    listener: ListeningSocket,
    gateway: Gateway,
    tls: Option<Arc<Tls>>,
) -> Accepting {
    let (stop, stopped) = oneshot::channel();
    let (ends, ended) = std::sync::mpsc::channel::<()>();
    let task = clients.spawn(async move {
        accept_clients(listener, gateway, tls, stopped).await;
        drop(ends);
    });
    Accepting { stop, ended, task }
}

/// Accepts clients until `stopped` is signalled. Then closes all sessions, and waits until their statements
/// have ended.
async fn accept_clients(
    listener: ListeningSocket,
    gateway: Gateway,
    tls: Option<Arc<Tls>>,
    mut stopped: oneshot::Receiver<()>,
) {
    let mut sessions = JoinSet::new();
    let mut handshakes = Handshakes::default();
    let request_memory = RequestMemory::new(gateway.resources.registry.vfs().memory_budget().clone());
    let mut is_crowded = false;
    let mut peak = memory::SessionPeak::default();
    loop {
        gateway.records.housekeeping.note_activity();
        if peak.has_fallen(sessions.len()) {
            vfs::note_much_freed();
        }
        tokio::select! {
            biased;
            _ = &mut stopped => break,
            Some(_) = sessions.join_next(), if !sessions.is_empty() => {}
            stream = listener.accept() => {
                let room = DescriptorHeadroom::beside(&stream);
                if room != DescriptorHeadroom::Ample && !is_crowded {
                    tracing::warn!("too few file descriptors are left for new clients");
                }
                is_crowded = room != DescriptorHeadroom::Ample;
                let memory = request_memory.clone();
                match &tls {
                    _ if room == DescriptorHeadroom::None => continue,
                    None => {
                        let client = ConnectedClient::new(stream, memory);
                        sessions.spawn(gateway::serve(client, room, gateway.clone()))
                    }
                    Some(tls) => {
                        let handshake = handshakes.add(stream, tls.clone());
                        sessions.spawn(serve_encrypted(handshake, memory, room, gateway.clone()))
                    }
                };
            }
        }
    }
    drop(listener);
    sessions.shutdown().await;
}

/// Serves a client once it has completed the TLS handshake in time and with an accepted certificate.
/// Otherwise drops the connection.
async fn serve_encrypted(
    handshake: Handshake,
    memory: RequestMemory,
    room: DescriptorHeadroom,
    gateway: Gateway,
) {
    if let Some((stream, grant)) = handshake.complete().await {
        gateway::serve_granted(ConnectedClient::new(stream, memory), grant, room, gateway).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::ErrorKind;
    use crate::node::testing::FakeCluster;
    use crate::raft::RaftRole;

    fn start(node: &RawNode, socket: &BoundSocket) -> Result<NodeThreads, Error> {
        let settings = NodeSettings {
            client_threads: 1,
            segment_size: config::SEGMENT_SIZE_MIN,
            ..NodeSettings::default()
        };
        NodeThreads::start(node, &settings, socket, None, Connect::Tcp)
    }

    #[test]
    fn the_periodic_checks_seldom_wake_an_idle_node() {
        let wake_ups = Arc::new(AtomicUsize::new(0));
        let counter = wake_ups.clone();
        let count = move || {
            counter.fetch_add(1, Ordering::Relaxed);
        };
        let mut builder = runtime::Builder::new_current_thread();
        let clients = builder.enable_all().start_paused(true).on_thread_unpark(count).build().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let node = RawNode::create(1, "127.0.0.1:1", directory.path()).unwrap();
        let settings = NodeSettings::default();
        let shared = clients.block_on(async { FakeCluster::new(&[RaftRole::Voter], 1, 0, 0).shared() });
        begin_reports(&clients, &settings, None, &shared.records).unwrap();
        watch_domains(&node, &clients, shared.for_task(), false);
        manage_memory(&node, &settings, &clients, &shared);
        clients.spawn(interrupt_stuck_calls(shared.resources.clone(), shared.records.clone()));
        let count_in = |seconds| {
            clients.block_on(async { tokio::time::sleep(Duration::from_secs(seconds)).await });
            wake_ups.swap(0, Ordering::Relaxed)
        };
        count_in(60);
        // Each of the ten rounds counts about four times, because tokio approaches a deadline in steps.
        let count = count_in(100);
        assert!((10..50).contains(&count), "{count}");
    }

    #[test]
    fn a_node_that_was_stopped_or_could_not_start_leaves_nothing_behind() {
        let directory = tempfile::tempdir().unwrap();
        let node = RawNode::create(1, "127.0.0.1:1", directory.path()).unwrap();
        let socket = BoundSocket::bind(&"@".parse().unwrap()).unwrap();
        let lock = node.directory.lock().unwrap();
        assert_eq!(start(&node, &socket).err().unwrap().kind, ErrorKind::Failed);
        drop(lock);
        for _ in 0..2 {
            let running = start(&node, &socket).unwrap();
            let registry = Arc::downgrade(&running.resources.registry);
            let handover = Arc::downgrade(&running.handover);
            running.stop().unwrap();
            assert_eq!((registry.strong_count(), handover.strong_count()), (0, 0));
        }
    }
}
