//! Builds the event loop of the Raft thread in isolation, for unit tests.
//!
//! [`raft_thread`] creates a real [`Driver`], the type that runs that loop, for a cluster with a single
//! server and with a real data directory. No listener or background task is started. Instead, the test gets
//! the sending ends of the loop's queues in [`Controls`], so it can inject events such as a disk failure or a
//! stop and check how the loop reacts.

use super::{configuration, peer};
use crate::config::{CHECKPOINT_THRESHOLD_FRAMES, LOG_MEMORY_BYTES, SEGMENT_SIZE_MIN};
use crate::db::{ClientState, DatabaseConnection, Resources, Snapshot};
use crate::net::connect::Connect;
use crate::net::peer::{PeerEvent, Peers};
use crate::node::fault::FailStop;
use crate::node::membership::Membership;
use crate::node::membership::split_brain::SplitBrainCheck;
use crate::node::raft_thread::admin_requests::AdminRequests;
use crate::node::raft_thread::driver::{Driver, EventSources};
use crate::node::raft_thread::inbound::{Inbound, Receivers};
use crate::node::raft_thread::ports::{HeldMessage, NodePorts};
use crate::node::replica::HeldMessages;
use crate::node::session::log_reader::LogReader;
use crate::raft::{Raft, RaftOptions, RaftRole, TrailingStrategy};
use crate::store::{self, AutoRecovery, DataDirectory, LoadedState, Store};
use crate::vfs::Vfs;
use std::path::Path;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

/// Handles with which a test sends events to the Raft thread and inspects the node.
pub struct Controls {
    /// The databases, and the state that database connections share.
    pub resources: Arc<Resources>,
    /// Records the fault with which the Raft thread halts, if it does.
    pub fence: Arc<FailStop>,
    /// Injects events as if the store had reported them.
    pub store_events: mpsc::UnboundedSender<store::StoreEvent>,
    /// Sends configuration changes and leadership transfers to the Raft thread.
    pub orders: AdminRequests,
    /// Stops the Raft thread.
    pub stop: oneshot::Sender<()>,
    _peer_events: mpsc::UnboundedSender<PeerEvent>,
    _inbound: mpsc::Sender<Inbound>,
}

impl Controls {
    /// Opens the database "test".
    pub fn open(&self) -> DatabaseConnection {
        let watch = Arc::new(|| ClientState::Waiting);
        DatabaseConnection::open(&self.resources, &"test".into(), watch).unwrap()
    }
}

/// Bootstraps a single-server cluster in the data directory `path`. Returns the driver, the loaded state to
/// pass to [`Driver::start`], and the controls for the test.
pub fn raft_thread(path: &Path) -> (Driver, LoadedState<Snapshot>, Controls) {
    let mut directory = DataDirectory::open(path).unwrap().lock().unwrap();
    directory.bootstrap(&configuration(&[RaftRole::Voter])).unwrap();
    let loaded = directory
        .load_with(AutoRecovery::On, |content| Snapshot::read_from(content).map_err(|e| e.to_string()))
        .unwrap();
    let held = Arc::new(HeldMessages::default());
    let (store_events, store_events_in) = mpsc::unbounded_channel();
    let reports = held.clone();
    let sender = store_events.clone();
    let report = move |event| {
        if reports.report(&event, HeldMessage::send) {
            let _ = sender.send(event);
        }
    };
    let options = store::StoreOptions { segment_size: SEGMENT_SIZE_MIN };
    let lease_mark = directory.lease_mark();
    let store = Store::start(directory, &loaded, options, Box::new(report)).unwrap();
    let vfs = Arc::new(Vfs::register(CHECKPOINT_THRESHOLD_FRAMES).unwrap());
    let (requests, requests_in) = mpsc::unbounded_channel();
    let resources = Arc::new(Resources::new(vfs, Arc::default(), Arc::default(), requests));
    let fence = Arc::<FailStop>::default();
    let (reads, reads_in) = mpsc::unbounded_channel();
    let (orders, orders_in) = AdminRequests::new();
    let (_inbound, inbound) = mpsc::channel(1);
    let (_peer_events, peer_events) = mpsc::unbounded_channel();
    let (stop, stopped) = oneshot::channel();
    let ports = NodePorts {
        store,
        held,
        peers: Peers::new(&peer(1), Connect::Tcp, Handle::current(), Arc::new(|_| {})),
        membership: Arc::new(Membership::new(peer(1))),
        requests: crate::db::GroupedRequests::new(requests_in, resources.group.clone()),
        reads,
        pages: Default::default(),
        stopped: Arc::default(),
        compression: Arc::default(),
        trailing: 0,
        snapshot_replaces_log: false,
        watcher: Default::default(),
    };
    let membership = ports.membership.clone();
    let sources = EventSources {
        receivers: Receivers::new(membership.clone()),
        split_brain: SplitBrainCheck::new(peer(1), path, Connect::Tcp, Handle::current(), membership),
        store: store_events_in,
        peers: peer_events,
        reads: reads_in,
        inbound,
        orders: orders_in,
        log: LogReader::new().1,
        stop: stopped,
    };
    let driver =
        Driver::new(Raft::new(core_options(), 1), ports, sources, &resources, fence.clone(), lease_mark);
    (driver, loaded, Controls { resources, fence, store_events, orders, stop, _peer_events, _inbound })
}

/// Returns Raft options for server 1, with short timeouts.
pub fn core_options() -> RaftOptions {
    RaftOptions {
        id: peer(1).id,
        address: peer(1).address,
        election_timeout_ms: 1000,
        heartbeat_timeout_ms: 100,
        quick_timeout_ms: None,
        snapshot_threshold: 1000,
        snapshot_log_bytes: 0..=0,
        snapshot_trailing: 0,
        trailing_strategy: TrailingStrategy::Static,
        log_memory_bytes: LOG_MEMORY_BYTES,
        gives_up_commits: false,
    }
}
