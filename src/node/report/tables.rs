//! Defines the read-only status tables through which a node describes itself, such as `dqlite_status`,
//! `dqlite_servers` and `dqlite_connections`.
//!
//! The tables store nothing. Each has a list of columns, and a function that computes the rows from the
//! node's current state whenever a client reads the table. The Prometheus metrics are derived from the same
//! tables.
//!
//! On the leader, clients query the tables with SQL. The other servers normally execute no SQL, so the client
//! protocol also has a request that fetches a whole table from any server. The function [`answer`] encodes
//! the response to that request.
//!
//! `docs/reference/status.md` describes every column.

use super::NodeRecords;
use super::explanation::{Facts, LeaderExplanation};
use super::failure_domains::{PlacedServer, quorum_domain};
use super::names::distinct;
use super::progress::LoadProgress;
use super::sessions::{Followed, SessionActivity, SessionBlocker};
use crate::config::PAGE_SIZE;
use crate::db::{
    DatabaseRegistry, DiskSpace, Latency, LeaseStats, PageCommits, RequestStage, Totals, clock_ms,
};
use crate::defaults::Defaults;
use crate::histogram::Histogram;
use crate::memory_budget::MemoryPool;
use crate::node::fault::FailStop;
use crate::node::membership::Membership;
use crate::node::memory_limits::shortage;
use crate::raft::{CatchUp, ConfiguredServer, PeerIdentity, RaftRole, ServerId, ServerState, Time};
use crate::sqlite::{self, TableCell, TableRows, VirtualTable};
use crate::wire::failure::{self, Failure};
use crate::wire::request::STATUS_TABLES;
use crate::wire::rows::{RowsEnd, RowsFrame};
use crate::wire::tuple::WireValue;
use bytes::BytesMut;
use dqlite_protocol::lock_database::is_lock_database;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

/// The parts of a node from which its status tables are computed.
#[derive(Clone)]
pub struct ReportSources {
    /// Time at which the node started.
    pub started: Instant,
    /// Defaults of this kind of host application, on which the node's advice depends.
    pub defaults: Defaults,
    /// Facts that the threads of the node have recorded.
    pub records: Arc<NodeRecords>,
    /// Configuration, leader and id of the cluster.
    pub membership: Arc<Membership>,
    /// Supplies the applied index and the ids of recent transactions. The databases must be read through
    /// `registry.vfs()`, because a table is computed while an SQLite connection is locked, and the registry's
    /// own lock must not be taken then.
    pub registry: Arc<DatabaseRegistry>,
    /// Counters of the commits of page clients.
    pub page_commits: Arc<PageCommits>,
    /// Whether the disk is nearly full.
    pub disk_space: Arc<DiskSpace>,
    /// Durations of requests and of their stages.
    pub latency: Arc<Latency>,
    /// Counters about read leases.
    pub leases: Arc<LeaseStats>,
    /// Holds the reason why the node has halted, if it has.
    pub fence: Arc<FailStop>,
}

const STATUS: &[(&str, &str)] = &[
    ("id", "INTEGER"),
    ("address", "TEXT"),
    ("role", "TEXT"),
    ("state", "TEXT"),
    ("term", "INTEGER"),
    ("leader_id", "INTEGER"),
    ("leader_address", "TEXT"),
    ("last_index", "INTEGER"),
    ("stored_index", "INTEGER"),
    ("commit_index", "INTEGER"),
    ("applied_index", "INTEGER"),
    ("snapshot_index", "INTEGER"),
    ("disk_full", "INTEGER"),
    ("fault", "TEXT"),
    ("uptime_ms", "INTEGER"),
    ("version", "TEXT"),
    ("sqlite_version", "TEXT"),
    ("belief", "TEXT"),
    ("asked", "TEXT"),
    ("answers", "TEXT"),
    ("heard", "TEXT"),
    ("waits_for", "TEXT"),
    ("id_text", "TEXT"),
    ("leader_id_text", "TEXT"),
    ("read_leases", "INTEGER"),
    ("read_leases_granted", "INTEGER"),
    ("read_leases_lapsed", "INTEGER"),
    ("recalls", "INTEGER"),
    ("recall_ms", "INTEGER"),
    ("history_size", "INTEGER"),
    ("commit_ids", "INTEGER"),
    ("commit_ids_after", "INTEGER"),
    ("page_commits", "INTEGER"),
    ("page_commits_repeated", "INTEGER"),
    ("page_commits_conflicting", "INTEGER"),
    ("page_commits_malformed", "INTEGER"),
    ("extensions", "TEXT"),
    ("cluster_id", "TEXT"),
    ("cluster_id_state", "TEXT"),
    ("not_ready", "TEXT"),
    ("lost_commits", "TEXT"),
    ("certificate_remaining_ms", "INTEGER"),
    ("unusable_file", "TEXT"),
    ("rights_digest", "TEXT"),
    ("allow_digest", "TEXT"),
    ("rights_problem", "TEXT"),
    ("rights_warning", "TEXT"),
    ("old_pages_size", "INTEGER"),
    ("heap_size", "INTEGER"),
    ("heap_limit", "INTEGER"),
    ("buffers_size", "INTEGER"),
    ("buffers_limit", "INTEGER"),
    ("memory_refusals", "INTEGER"),
    ("memory_evictions", "INTEGER"),
    ("databases_size", "INTEGER"),
    ("databases_limit", "INTEGER"),
    ("memory_shortage", "TEXT"),
    ("damaged_files", "INTEGER"),
    ("last_damage", "TEXT"),
    ("scrub_age_ms", "INTEGER"),
    ("unreplaced_files", "INTEGER"),
    ("amnesia", "INTEGER"),
    ("divergence", "TEXT"),
    ("build", "TEXT"),
    ("quorum_domain", "INTEGER"),
    ("loading", "TEXT"),
    ("loading_size", "INTEGER"),
    ("loading_total", "INTEGER"),
    ("loading_percent", "INTEGER"),
];

const SERVERS: &[(&str, &str)] = &[
    ("id", "INTEGER"),
    ("address", "TEXT"),
    ("role", "TEXT"),
    ("leader", "INTEGER"),
    ("heard_ms", "INTEGER"),
    ("match_index", "INTEGER"),
    ("lag", "INTEGER"),
    ("transfer", "TEXT"),
    ("lag_size", "INTEGER"),
    ("lag_ms", "INTEGER"),
    ("library", "TEXT"),
    ("id_text", "TEXT"),
    ("failure_domain", "INTEGER"),
    ("transfer_size", "INTEGER"),
    ("transfer_total", "INTEGER"),
    ("transfer_percent", "INTEGER"),
];

const CONNECTIONS: &[(&str, &str)] = &[
    ("id", "INTEGER"),
    ("address", "TEXT"),
    ("database", "TEXT"),
    ("connected_ms", "INTEGER"),
    ("requests", "INTEGER"),
    ("request_ms", "INTEGER"),
    ("busy", "INTEGER"),
    ("in_transaction", "INTEGER"),
    ("page_client", "INTEGER"),
    ("certificate", "TEXT"),
    ("program", "TEXT"),
    ("pid", "INTEGER"),
    ("certificate_remaining_ms", "INTEGER"),
    ("heap_size", "INTEGER"),
    ("buffers_size", "INTEGER"),
    ("write_lock_ms", "INTEGER"),
    ("follows", "TEXT"),
    ("follows_all", "INTEGER"),
];

const BLOCKERS: &[(&str, &str)] = &[
    ("transaction_id", "TEXT"),
    ("database", "TEXT"),
    ("age_ms", "INTEGER"),
    ("blocking_ms", "INTEGER"),
    ("idle", "INTEGER"),
    ("connection", "INTEGER"),
    ("address", "TEXT"),
    ("certificate", "TEXT"),
    ("program", "TEXT"),
    ("pid", "INTEGER"),
];

const DATABASES: &[(&str, &str)] = &[
    ("name", "TEXT"),
    ("size", "INTEGER"),
    ("wal_size", "INTEGER"),
    ("pending_transactions", "INTEGER"),
    ("pending_size", "INTEGER"),
    ("damaged_page", "INTEGER"),
    ("page_clients", "INTEGER"),
    ("history_size", "INTEGER"),
    ("backup_age_ms", "INTEGER"),
    ("old_pages_size", "INTEGER"),
    ("size_limit", "INTEGER"),
    ("client_memory", "INTEGER"),
];

const BACKUPS: &[(&str, &str)] = &[("database", "TEXT"), ("location", "TEXT"), ("age_ms", "INTEGER")];

const EVENTS: &[(&str, &str)] =
    &[("number", "INTEGER"), ("time", "TEXT"), ("level", "TEXT"), ("text", "TEXT")];

const STATEMENTS: &[(&str, &str)] = &[
    ("connection", "INTEGER"),
    ("database", "TEXT"),
    ("running_ms", "INTEGER"),
    ("waits_for", "TEXT"),
    ("lane_ms", "INTEGER"),
    ("execution_ms", "INTEGER"),
    ("commit_ms", "INTEGER"),
    ("sql", "TEXT"),
];

const TOTALS: &[(&str, &str)] = &[
    ("database", "TEXT"),
    ("program", "TEXT"),
    ("host", "TEXT"),
    ("certificate", "TEXT"),
    ("calls", "INTEGER"),
    ("total_ms", "INTEGER"),
    ("execution_ms", "INTEGER"),
    ("longest_ms", "INTEGER"),
    ("write_lock_ms", "INTEGER"),
    ("rows", "INTEGER"),
    ("pages", "INTEGER"),
    ("sql", "TEXT"),
];

const LATENCY: &[(&str, &str)] = &[
    ("stage", "TEXT"),
    ("count", "INTEGER"),
    ("total_ms", "INTEGER"),
    ("p50_us", "INTEGER"),
    ("p90_us", "INTEGER"),
    ("p99_us", "INTEGER"),
    ("longest_us", "INTEGER"),
];

const DIGESTS: &[(&str, &str)] =
    &[("database", "TEXT"), ("first_index", "INTEGER"), ("last_index", "INTEGER"), ("digest", "TEXT")];

/// Creates the status tables of a node, in the order of [`STATUS_TABLES`].
pub fn tables(sources: &ReportSources) -> Vec<Arc<VirtualTable>> {
    type Compute = fn(&ReportSources) -> TableRows;
    let contents: [(_, Compute); STATUS_TABLES.len()] = [
        (STATUS, |sources| vec![status(sources).into_iter().chain(loading(&sources.records)).collect()]),
        (SERVERS, servers),
        (CONNECTIONS, connections),
        (DATABASES, databases),
        (EVENTS, events),
        (STATEMENTS, statements),
        (LATENCY, latency),
        (DIGESTS, |sources| digest_rows(&sources.records, &sources.registry)),
        (BLOCKERS, blockers),
        (TOTALS, totals),
        (BACKUPS, backups),
    ];
    let tables = STATUS_TABLES.into_iter().zip(contents).map(|(name, (columns, compute))| {
        let sources = sources.clone();
        Arc::new(VirtualTable::new(name, columns, move || compute(&sources)))
    });
    tables.collect()
}

fn milliseconds(duration: Duration) -> TableCell {
    TableCell::Integer(duration.as_millis().try_into().unwrap_or(i64::MAX))
}

/// Returns the number of milliseconds until the time `until`, or 0 if that time has passed.
fn remaining(until: SystemTime) -> TableCell {
    milliseconds(until.duration_since(SystemTime::now()).unwrap_or_default())
}

fn limit_cell(limit: u64) -> TableCell {
    i64::try_from(limit).map_or(TableCell::Null, TableCell::Integer)
}

fn sqlite_version() -> String {
    let version = sqlite::version_number();
    format!("{}.{}.{}", version / 1_000_000, version / 1000 % 1000, version % 1000)
}

fn text_or_null(text: &[u8]) -> TableCell {
    if text.is_empty() { TableCell::Null } else { TableCell::Text(text.into()) }
}

/// Returns the cells of the columns `certificate`, `program` and `pid` for one session.
fn identity(activity: &SessionActivity) -> [TableCell; 3] {
    let names = activity.certificate.as_ref().map(|certificate| certificate.names.join(","));
    let program = activity.program();
    [
        names.map(|names| text_or_null(names.as_bytes())).into(),
        program.map(|program| text_or_null(program.name())).into(),
        program.map(|program| u64::from(program.pid)).into(),
    ]
}

/// Converts a server id to a cell. An id above `i64::MAX` becomes text, because it would be negative as an
/// SQLite integer.
fn id_cell(id: ServerId) -> TableCell {
    i64::try_from(id.0).map_or_else(|_| id.to_string().into(), TableCell::Integer)
}

/// Returns the servers of the cluster and their leader. A spare receives no log, so it uses the result of
/// polling the other servers.
fn cluster(sources: &ReportSources) -> (Vec<ConfiguredServer>, Option<PeerIdentity>) {
    match sources.records.polled_cluster() {
        Some(polled_cluster) => (polled_cluster.servers.clone(), polled_cluster.leader.clone()),
        None => (sources.membership.servers(), sources.membership.known_leader()),
    }
}

/// Returns an applied index that covers every commit which this node has acknowledged to a client.
///
/// The published view of the Raft thread is not enough, because it may be older. A client that reads the
/// index after its own commit would then get an index from before that commit.
fn applied_index(records: &NodeRecords, registry: &DatabaseRegistry) -> u64 {
    records.view().applied_index.0.max(registry.applied())
}

/// Joins findings for one cell. Returns `None` if there are none.
fn sentences(texts: &[String]) -> Option<String> {
    (!texts.is_empty()).then(|| texts.join(". "))
}

/// Returns the cells for the processed bytes, the total bytes and the percentage.
fn amount_cells(progress: Option<LoadProgress>) -> [TableCell; 3] {
    let amount = progress.map(|progress| progress.amount);
    [amount.map(|one| one.done), amount.and_then(|one| one.total), amount.and_then(|one| one.percent())]
        .map(TableCell::from)
}

/// Returns the cells of `dqlite_status` from the column `loading` on.
fn loading(records: &NodeRecords) -> [TableCell; 4] {
    let progress = records.loading();
    let [size, total, percent] = amount_cells(progress);
    [progress.map(|progress| progress.phase.name()).into(), size, total, percent]
}

/// Returns the cells of `dqlite_status` before the column `loading`.
fn status(sources: &ReportSources) -> Vec<TableCell> {
    let own = sources.membership.own();
    let applied = applied_index(&sources.records, &sources.registry);
    let view = sources.records.view();
    let (servers, leader) = cluster(sources);
    let role = servers.iter().find(|server| server.id == own.id).map(|server| server.role.name());
    let leader_id = leader.as_ref().map(|leader| leader.id);
    let fault = sources.fence.reason();
    let facts = Facts { view: &view, fault: fault.clone(), now: Time(clock_ms()) };
    let is_spare = sources.records.polled_cluster().is_some();
    let LeaderExplanation { belief, asked, answers, heard, waits_for } =
        if is_spare && fault.is_none() { LeaderExplanation::of_spare() } else { facts.explain() };
    let (ids, ids_after) = sources.registry.ids().extent();
    let commits = &sources.page_commits;
    let record = sources.membership.record();
    let tls = sources.records.tls.get();
    let rights = tls.map(|tls| tls.rights_findings()).unwrap_or_default();
    let (damaged_files, last_damage) = sources.records.damage.summary();
    let mut row = vec![
        id_cell(own.id),
        own.address.as_str().into(),
        role.into(),
        state_name(view.state).into(),
        view.term.0.into(),
        leader_id.map(id_cell).into(),
        leader.map(|leader| leader.address).into(),
        view.last_index.0.max(applied).into(),
        view.stored_index.0.into(),
        view.commit_index.0.max(applied).into(),
        view.applied_index.0.max(applied).into(),
        view.snapshot_index.0.into(),
        sources.records.is_disk_full(&sources.disk_space, sources.registry.vfs()).into(),
        fault.into(),
        milliseconds(sources.started.elapsed()),
        env!("CARGO_PKG_VERSION").into(),
        sqlite_version().into(),
        belief.into(),
        asked.into(),
        answers.into(),
        heard.into(),
        waits_for.into(),
        own.id.to_string().into(),
        leader_id.map(|id| id.to_string()).into(),
        sources.leases.held.load(Relaxed).into(),
        sources.leases.granted.load(Relaxed).into(),
        sources.leases.lapsed.load(Relaxed).into(),
        sources.leases.recalls.load(Relaxed).into(),
        (sources.leases.recall_us.load(Relaxed) / 1000).into(),
        (sources.registry.vfs().histories().memory() as u64).into(),
        (ids as u64).into(),
        ids_after.into(),
        commits.committed.load(Relaxed).into(),
        commits.retried.load(Relaxed).into(),
        commits.conflicts.load(Relaxed).into(),
        commits.malformed.load(Relaxed).into(),
        sqlite::extension_names().join(",").into(),
        record.as_ref().map(|record| record.lineage.id.to_string()).into(),
        record.as_ref().map(|record| record.state()).into(),
        sources.fence.reason().or_else(|| Some(sources.records.why_not_ready()?.to_string())).into(),
        sources.records.loss_alarm.directories().into(),
        tls.and_then(|tls| tls.expires_at()).map(remaining).into(),
        tls.and_then(|tls| tls.unusable_file()).into(),
        tls.map(|tls| tls.grants().digest()).into(),
        tls.map(|tls| tls.allow_digest()).into(),
        sentences(&rights.problems).into(),
        sentences(&rights.warnings).into(),
        sources.registry.vfs().histories().old_pages().size().into(),
    ];
    row.extend(memory_cells(sources));
    row.extend([
        (damaged_files as u64).into(),
        last_damage.into(),
        sources.records.damage.scrub_age().map(milliseconds).into(),
        (sources.records.damage.unreplaced() as u64).into(),
        view.has_amnesia().into(),
        sources.records.divergence.lock().clone().into(),
        env!("DQLITE_BUILD_ID").into(),
        quorum_domain(&placement(&sources.records, &servers)).into(),
    ]);
    row
}

/// Returns the columns of `dqlite_status` from `heap_size` to `memory_shortage`.
fn memory_cells(sources: &ReportSources) -> Vec<TableCell> {
    let vfs = sources.registry.vfs();
    let budget = vfs.memory_budget();
    vec![
        budget.used(MemoryPool::Heap).into(),
        limit_cell(budget.limit_of(MemoryPool::Heap)),
        budget.used(MemoryPool::Buffers).into(),
        limit_cell(budget.limit_of(MemoryPool::Buffers)),
        budget.refusals.load(Relaxed).into(),
        budget.evictions.load(Relaxed).into(),
        (vfs.growth_limit().pages() * PAGE_SIZE as u64).into(),
        vfs.growth_limit().own_max().map(|pages| pages * PAGE_SIZE as u64).into(),
        shortage(vfs, &sources.defaults).into(),
    ]
}

/// Adds the failure domains that this node knows to the roles of `servers`.
fn placement(records: &NodeRecords, servers: &[ConfiguredServer]) -> Vec<PlacedServer> {
    let domains = records.failure_domains.lock();
    let placed = |server: &ConfiguredServer| PlacedServer {
        is_voter: server.role == RaftRole::Voter,
        failure_domain: domains.get(&server.id).copied(),
    };
    servers.iter().map(placed).collect()
}

fn state_name(state: ServerState) -> &'static str {
    match state {
        ServerState::Follower => "follower",
        ServerState::Candidate => "candidate",
        ServerState::Leader => "leader",
    }
}

fn servers(sources: &ReportSources) -> TableRows {
    let view = sources.records.view();
    let now = clock_ms();
    let (servers, leader) = cluster(sources);
    let leader = leader.map(|leader| leader.id);
    let row = |ConfiguredServer { id, address, role }: ConfiguredServer| {
        let is_own = id == sources.membership.own_id();
        let replication = view.replication.iter().find(|replication| replication.id == id);
        let own_index = (is_own && view.state == ServerState::Leader).then_some(view.stored_index);
        let match_index = replication.map(|replication| replication.match_index).or(own_index);
        let transfer = replication.and_then(|replication| replication.transfer).map(|how| match how {
            CatchUp::Snapshot => "snapshot",
            CatchUp::ReadBack => "read-back",
        });
        let progress = view.transfers.get(&id).copied();
        let transfer = transfer.or(progress.map(|_| "log"));
        let [transfer_size, transfer_total, transfer_percent] = amount_cells(progress);
        let behind_ms = view.behind_since.get(&id).map_or(0, |Time(ms)| now.saturating_sub(*ms));
        let is_c = if is_own { Some(false) } else { replication.and_then(|replication| replication.is_c) };
        vec![
            id_cell(id),
            address.into(),
            role.name().into(),
            (leader == Some(id)).into(),
            view.heard.get(&id).map(|Time(ms)| now.saturating_sub(*ms)).into(),
            match_index.map(|index| index.0).into(),
            match_index.map(|index| view.last_index.0.saturating_sub(index.0)).into(),
            transfer.into(),
            replication.and_then(|replication| replication.lag_size).into(),
            replication.map(|_| behind_ms).into(),
            is_c.map(|is_c| if is_c { "C" } else { "Rust" }).into(),
            id.to_string().into(),
            sources.records.failure_domains.lock().get(&id).copied().into(),
            transfer_size,
            transfer_total,
            transfer_percent,
        ]
    };
    servers.into_iter().map(row).collect()
}

fn connections(sources: &ReportSources) -> TableRows {
    let sessions = sources.records.sessions.all();
    let rows = sessions.iter().map(|(number, activity)| {
        let state = activity.state();
        let [certificate, program, pid] = identity(activity);
        let (follows, follows_all) = match activity.followed() {
            Followed::Nothing => (None, false),
            Followed::Database(name) => (Some(TableCell::Text(name.into())), false),
            Followed::AllDatabases => (None, true),
        };
        vec![
            (*number).into(),
            activity.address.as_str().into(),
            state.database.map(|name| TableCell::Text(name.into())).into(),
            milliseconds(state.connected),
            state.requests.into(),
            state.last_request.map(milliseconds).into(),
            state.is_busy.into(),
            state.is_in_transaction.into(),
            state.uses_pages.into(),
            certificate,
            program,
            pid,
            activity.certificate.as_ref().map(|certificate| remaining(certificate.expires_at)).into(),
            activity.memory(MemoryPool::Heap).into(),
            activity.memory(MemoryPool::Buffers).into(),
            milliseconds(state.write_lock),
            follows.into(),
            follows_all.into(),
        ]
    });
    rows.collect()
}

fn blockers(sources: &ReportSources) -> TableRows {
    let row = |SessionBlocker { number, activity, blocker, .. }| {
        let [certificate, program, pid] = identity(&activity);
        vec![
            format!("{:016x}", blocker.id).into(),
            TableCell::Text(blocker.database.into()),
            milliseconds(blocker.age),
            milliseconds(blocker.blocking),
            (!activity.state().is_busy).into(),
            number.into(),
            text_or_null(activity.address.as_bytes()),
            certificate,
            program,
            pid,
        ]
    };
    sources.records.sessions.blockers().into_iter().map(row).collect()
}

/// Returns whether this server has the data. A spare gets no reports, and does not learn that a backup has
/// been retired.
fn knows_backups(sources: &ReportSources) -> bool {
    sources.membership.role_of(sources.membership.own_id()).is_some_and(|role| role != RaftRole::Spare)
}

fn backups(sources: &ReportSources) -> TableRows {
    let mut rows = TableRows::new();
    if knows_backups(sources) {
        for database in sources.registry.vfs().databases().iter().filter(|database| database.exists()) {
            for (location, age) in sources.records.backups.continuous(database.name()) {
                rows.push(vec![
                    TableCell::Text(database.name().into()),
                    text_or_null(&location),
                    milliseconds(age),
                ]);
            }
        }
    }
    rows
}

/// Returns the rows of `dqlite_databases`, with the committed sizes. The databases are read from the VFS,
/// because the registry's lock must not be taken while an SQLite connection is locked.
fn databases(sources: &ReportSources) -> TableRows {
    let bytes = |pages: u32| TableCell::from(u64::from(pages) * PAGE_SIZE as u64);
    let databases = sources.registry.vfs().databases();
    let knows_backups = knows_backups(sources);
    let mut client_memory = HashMap::<_, u64>::new();
    for (_, activity) in sources.records.sessions.all() {
        let size = activity.memory(MemoryPool::Heap) + activity.memory(MemoryPool::Buffers);
        *client_memory.entry(activity.state().database.unwrap_or_default()).or_default() += size;
    }
    let rows = databases.iter().filter(|database| database.exists()).map(|database| {
        let (pages, frames) = database.committed_pages();
        let pipeline = database.pipeline();
        let (page_clients, history_size) = database.history_usage();
        vec![
            TableCell::Text(database.name().into()),
            bytes(pages),
            bytes(frames),
            (pipeline.count as u64).into(),
            (pipeline.bytes as u64).into(),
            database.damaged_page().map(u64::from).into(),
            (page_clients as u64).into(),
            (history_size as u64).into(),
            sources.records.backups.age(database.name()).filter(|_| knows_backups).map(milliseconds).into(),
            database.old_pages_size().into(),
            sources.registry.shown_size_limit(database.name()).into(),
            client_memory.get(database.name()).copied().unwrap_or(0).into(),
        ]
    });
    rows.collect()
}

fn events(sources: &ReportSources) -> TableRows {
    let events = sources.records.journal.events();
    let row = |event: &Arc<super::journal::JournalEvent>| {
        vec![event.number.into(), event.time.as_str().into(), event.level.into(), event.text.as_str().into()]
    };
    events.iter().map(row).collect()
}

fn statements(sources: &ReportSources) -> TableRows {
    let mut rows = TableRows::new();
    for (number, activity) in sources.records.sessions.all() {
        let Some(request) = activity.running() else { continue };
        let spent = |stage: RequestStage| milliseconds(request.spent[stage as usize]);
        rows.push(vec![
            number.into(),
            TableCell::Text(request.database.into()),
            milliseconds(request.running),
            (request.stage != RequestStage::Execution).then(|| request.stage.name()).into(),
            spent(RequestStage::Lane),
            spent(RequestStage::Execution),
            spent(RequestStage::Commit),
            (!request.sql.is_empty()).then_some(TableCell::Text(request.sql)).into(),
        ]);
    }
    rows
}

fn totals(sources: &ReportSources) -> TableRows {
    let ms = |ns: &AtomicU64| milliseconds(Duration::from_nanos(ns.load(Relaxed)));
    let row = |totals: Arc<Totals>| {
        let subject = &totals.subject;
        vec![
            TableCell::Text(subject.database.to_vec()),
            text_or_null(&subject.program),
            text_or_null(subject.host.as_bytes()),
            subject.certificate.clone().into(),
            totals.calls.load(Relaxed).into(),
            ms(&totals.total_ns),
            ms(&totals.execution_ns),
            ms(&totals.longest_ns),
            ms(&totals.write_lock_ns),
            totals.rows.load(Relaxed).into(),
            totals.pages.load(Relaxed).into(),
            text_or_null(&subject.shape),
        ]
    };
    let all = sources.latency.totals.all().into_iter();
    all.filter(|totals| !is_lock_database(&totals.subject.database)).map(row).collect()
}

/// Returns the latency histogram of each measured stage of a request, with the stage's name.
pub fn stages(latency: &Latency) -> Vec<(&'static str, &Histogram)> {
    let of_requests = RequestStage::ALL.into_iter().map(RequestStage::name).zip(&latency.stages);
    let mut stages: Vec<_> = [("request", &latency.request)].into_iter().chain(of_requests).collect();
    stages.extend(latency.disk.get().map(|disk| ("disk", &**disk)));
    stages.extend([("quorum", &latency.quorum), ("publishing", &latency.publishing)]);
    stages
}

fn latency(sources: &ReportSources) -> TableRows {
    let microseconds = |duration: Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    let row = |(name, histogram): (&str, &Histogram)| {
        let found = histogram.distribution();
        let percentile = |percent| found.percentile(percent).map(microseconds).into();
        vec![
            name.into(),
            found.count.into(),
            milliseconds(found.total),
            percentile(50),
            percentile(90),
            percentile(99),
            (found.count > 0).then(|| microseconds(found.longest)).into(),
        ]
    };
    stages(&sources.latency).into_iter().map(row).collect()
}

/// Returns the rows of the table `dqlite_digests`.
pub fn digest_rows(records: &NodeRecords, registry: &DatabaseRegistry) -> TableRows {
    // The index must be read before the digests, because later entries may change a database at any moment.
    let applied = applied_index(records, registry);
    let mut rows = TableRows::new();
    for database in registry.vfs().databases() {
        rows.extend(database.digests(applied).into_iter().map(|period| {
            vec![
                TableCell::Text(database.name().into()),
                period.first_index.into(),
                period.last_index.into(),
                format!("{:016x}", period.digest).into(),
            ]
        }));
    }
    rows
}

/// Appends the rows of `table` to `out`, as the response to a CLUSTER request for that table.
pub fn answer(table: &VirtualTable, out: &mut BytesMut) -> Result<(), Failure> {
    let convert = |row: Vec<TableCell>| table.columns().zip(row).map(for_programs).collect::<Vec<_>>();
    let mut rows = table.rows().into_iter().map(convert).peekable();
    loop {
        let mut frame = RowsFrame::begin(std::mem::take(out), table.columns());
        while !frame.is_full() {
            let Some(row) = rows.next() else { break };
            frame.row(|encoder| {
                for cell in &row {
                    encoder.push(value(cell));
                }
            });
        }
        let end = if rows.peek().is_some() { RowsEnd::Part } else { RowsEnd::Done };
        match frame.finish(end) {
            Ok(buffer) => *out = buffer,
            Err((buffer, _)) => {
                *out = buffer;
                return Err(failure::ROW_TOO_LARGE);
            }
        }
        if end == RowsEnd::Done {
            return Ok(());
        }
    }
}

/// Converts a cell for the response to CLUSTER. Readers of that response expect a server id as a 64-bit
/// integer, even above `i64::MAX`, and expect all text to be valid UTF-8.
fn for_programs((column, cell): (&str, TableCell)) -> TableCell {
    let TableCell::Text(text) = cell else { return cell };
    let text = distinct(&text, |_| true);
    match text.parse::<u64>() {
        Ok(id) if matches!(column, "id" | "leader_id") => id.into(),
        _ => text.into(),
    }
}

fn value(cell: &TableCell) -> WireValue<&[u8]> {
    match cell {
        TableCell::Null => WireValue::Null,
        TableCell::Integer(number) => WireValue::Integer(*number),
        TableCell::Text(text) => WireValue::Text(text),
    }
}
