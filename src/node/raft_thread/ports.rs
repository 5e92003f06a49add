//! Carries out the disk and network operations that Raft requests on a real node.
//!
//! [`Replica`] drives the Raft state machine, but does no I/O itself, so that simulation tests can run it
//! too. It calls the trait [`Ports`] to append entries, persist a vote, send a message or transfer a
//! snapshot. [`NodePorts`] implements that trait with the node's real data directory and sockets.
//!
//! The methods run on the Raft thread, so none of them may block. Each method only hands its work to another
//! thread or to a socket's queue, and results return later as events. The methods make no consensus
//! decisions, because the simulation tests would not cover such decisions. `NodePorts` also publishes changes
//! of the leader and the configuration to the rest of the node.

use super::applier::{Applier, ReplyTo};
use super::differences::Assembled;
use crate::config::DISK_QUEUE_BYTES_MAX;
use crate::db::difference::DifferenceSource;
use crate::db::{self, Snapshot, SnapshotError};
use crate::net::peer::{Peers, Recipient};
use crate::node::membership::Membership;
use crate::node::membership::split_brain;
use crate::node::preloading::{read_databases, reread_databases};
use crate::node::replica::{
    HeldMessages, Ports, Replica, ReplicaEvent, ReplicaFault, ReplicaRequest, SnapshotOpened, SnapshotRead,
};
use crate::node::report::Watcher;
use crate::node::report::metered::{MeteredReader, MeteredSnapshot};
use crate::node::report::progress::LoadPhase;
use crate::raft::message::InstallSnapshot;
use crate::raft::{
    Entry, Index, Message, Output, Seq, ServerId, ServerState, SnapshotData, SnapshotPoint, SnapshotSource,
    Term,
};
use crate::store::{self, Spooled, Store, StoredSnapshot};
use crate::vfs::{PageStore, lacks_space};
use crate::wire::raft::{Encoded, encode, encode_difference};
use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::mpsc;

/// Event type of the replica on a real node.
pub type NodeEvent = ReplicaEvent<Applier, Arc<Spooled>>;

/// Encoded message that must not be sent until a disk write is durable, with its destination.
pub struct HeldMessage {
    to: ServerId,
    address: String,
    /// Connection to the destination at the time when the message was prepared.
    recipient: Recipient,
    encoded: Encoded,
}

impl HeldMessage {
    /// Sends the message without blocking. May be called on any thread. Returns the message if its connection
    /// has been removed in the meantime.
    pub fn send(self) -> Option<HeldMessage> {
        let HeldMessage { to, address, recipient, encoded } = self;
        let refused = recipient.send_now(encoded).err();
        refused.map(|encoded| HeldMessage { to, address, recipient, encoded })
    }
}

/// Implementation of [`Ports`] for a real node.
pub struct NodePorts {
    /// Log, metadata and snapshots on disk, with the threads that access them.
    pub store: Store,
    /// Messages that wait for disk writes. The disk thread sends them.
    pub held: Arc<HeldMessages<HeldMessage>>,
    /// Outgoing connections to other servers.
    pub peers: Peers,
    /// Place where the leader and the configuration are published for sessions.
    pub membership: Arc<Membership>,
    /// Queue of the proposals and reads that sessions send to the Raft thread.
    pub requests: db::GroupedRequests,
    /// Returns the results of reading snapshots and log entries to the Raft thread. The queue is unbounded,
    /// but stays short: a server has at most one read running for itself and one for each follower, and
    /// installs one snapshot at a time.
    pub reads: mpsc::UnboundedSender<NodeEvent>,
    /// Storage into which the pages of a received snapshot are loaded.
    pub pages: PageStore,
    /// Set when the node stops, which aborts the loading of a snapshot.
    pub stopped: Arc<AtomicBool>,
    /// Whether new snapshots are compressed. This may change while the node runs.
    pub compression: Arc<AtomicBool>,
    /// Number of entries up to the next snapshot's last index that remain in the log on disk.
    pub trailing: u64,
    /// Whether the next snapshot replaces the whole log, because it contains entries that did not fit.
    pub snapshot_replaces_log: bool,
    /// Publishes the state of the Raft thread for operators.
    pub watcher: Watcher,
}

/// Converts a session's request to the form that the replica takes. For a read, also releases the read's slot
/// in the limit on queued reads.
pub fn request(request: db::SessionRequest) -> ReplicaRequest<Applier> {
    match request {
        db::SessionRequest::Propose(proposal) => ReplicaRequest::Propose(proposal),
        db::SessionRequest::Read { done, place } => {
            drop(place);
            ReplicaRequest::Read(ReplyTo::Read(done))
        }
        db::SessionRequest::ReadLease { done, place } => {
            drop(place);
            ReplicaRequest::ReadLease(ReplyTo::ReadLease(done))
        }
    }
}

impl NodePorts {
    /// Reads this server's own snapshot, which ends at `index`, on another thread.
    pub(super) fn reread_snapshot(&self, index: Index) {
        let reads = self.reads.clone();
        let stopped = self.stopped.clone();
        let pages = self.pages.clone();
        let directory = self.store.path().to_owned();
        tokio::task::spawn_blocking(move || {
            let read = |inner: &mut dyn Read| read_databases(&pages, &mut WhileRunning { inner, stopped });
            let snapshot = catch_unwind(AssertUnwindSafe(|| reread_databases(&directory, index, read)));
            let snapshot = snapshot.unwrap_or_else(|_| Err("the thread that read it panicked".into()));
            let _ = reads.send(ReplicaEvent::SnapshotReread(snapshot));
        });
    }

    /// Returns the callback for a snapshot from the leader that has not fitted on the disk. The callback
    /// records that the disk is full, and lets the store free space for the leader's next attempt.
    pub(super) fn on_unfitting_snapshot(&self) -> impl Fn() + Send + use<> {
        let records = self.watcher.records().clone();
        let spools = self.store.spools();
        move || {
            records.note_snapshot_fit(false);
            spools.make_room();
        }
    }

    /// Returns the callback with which the store delivers log entries that it has read for the server `to`. A
    /// failed read is logged, and delivered as an empty list.
    fn on_entries(&self, to: ServerId, first: Index) -> store::OnEntries {
        let reads = self.reads.clone();
        Box::new(move |entries| {
            let entries = entries.unwrap_or_else(|error| {
                tracing::warn!(%to, %first, %error, "old entries of the log cannot be read");
                Vec::new()
            });
            let _ = reads.send(ReplicaEvent::EntriesRead { to, entries });
        })
    }
}

impl Ports<Applier> for NodePorts {
    type Held = HeldMessage;
    type Spooled = Arc<Spooled>;

    fn disk_has_room(&self) -> bool {
        self.store.queued_bytes() < DISK_QUEUE_BYTES_MAX
    }

    fn persist_vote(&mut self, term: Term, voted_for: Option<ServerId>, seq: Seq) {
        self.store.persist_vote(term, voted_for, seq);
    }

    fn persist_amnesia(&mut self, has_amnesia: bool, seq: Seq) {
        if has_amnesia {
            tracing::info!(
                "this node has no reliable record of its earlier votes and log entries, so no votes are \
                 given until the leader has brought this node up to date (as after the loss of its \
                 directory, or when it is new)"
            );
        } else {
            tracing::info!("this node is up to date and gives votes");
        }
        self.store.persist_amnesia(has_amnesia, seq);
    }

    fn append(&mut self, first_index: Index, entries: Vec<Entry>, seq: Seq) {
        self.store.append(first_index, entries, seq);
    }

    fn truncate(&mut self, from: Index, seq: Seq) {
        self.store.truncate(from, seq);
    }

    fn resume_appends(&mut self) {
        self.store.resume();
    }

    fn read_entries(&mut self, to: ServerId, first: Index, last: Index) {
        self.store.read_entries(first, last, self.on_entries(to, first));
    }

    fn read_to_apply(&mut self, own: ServerId, first: Index, last: Index) {
        self.store.read_segment(first, last, self.on_entries(own, first));
    }

    fn send(&mut self, to: ServerId, address: &str, message: Message) {
        self.peers.send(to, address, message);
    }

    fn prepare(&mut self, to: ServerId, address: String, message: Message) -> HeldMessage {
        let recipient = self.peers.recipient(to, &address);
        HeldMessage { to, address, recipient, encoded: encode(message) }
    }

    fn held(&self) -> &HeldMessages<HeldMessage> {
        &self.held
    }

    fn send_held(&self, message: HeldMessage) -> Option<HeldMessage> {
        message.send()
    }

    fn send_again(&mut self, HeldMessage { to, address, encoded, .. }: HeldMessage) {
        self.peers.send_encoded(to, &address, encoded);
    }

    fn store_snapshot(&mut self, point: SnapshotPoint, content: Snapshot) {
        let content = Box::new(StorableSnapshot(content));
        let compression = store::Compression::when(self.compression.load(Ordering::Relaxed));
        let trailing = self.trailing;
        let request = store::SnapshotRequest { point, content, trailing, compression };
        if std::mem::take(&mut self.snapshot_replaces_log) {
            self.store.store_snapshot_in_place_of_log(request);
        } else {
            self.store.store_snapshot(request);
        }
    }

    /// Opens the snapshot on the store's snapshot thread. The task of the outgoing connection later reads the
    /// content.
    fn open_snapshot(&mut self, to: ServerId, address: String, term: Term, index: Index) {
        let reads = self.reads.clone();
        let stopped = self.stopped.clone();
        let reply = move |opened: Result<StoredSnapshot, store::Error>| {
            let found = opened.map_err(|error| error.to_string()).and_then(|stored| {
                verify_unless_checksummed(&stored, stopped)?;
                Ok((stored.point, SnapshotData::new(stored.content)))
            });
            let _ =
                reads.send(ReplicaEvent::SnapshotOpened(SnapshotOpened { to, address, term, index, found }));
        };
        self.store.open_snapshot(index, Box::new(reply));
    }

    fn send_snapshot(&mut self, to: ServerId, address: &str, message: InstallSnapshot) {
        let data = MeteredSnapshot { inner: message.data, done: Arc::default() };
        self.watcher.sending_snapshot(to, data.done.clone(), data.size());
        self.peers.send_snapshot(to, address, InstallSnapshot { data: SnapshotData::new(data), ..message });
    }

    fn send_difference(&mut self, to: ServerId, address: &str, offer: InstallSnapshot, state: Snapshot) {
        let head = encode_difference(&offer, state.size());
        let size = state.size();
        let source = DifferenceSource::new(state);
        self.watcher.sending_snapshot(to, source.compared_bytes.clone(), size);
        self.peers.send_difference(to, address, head, Box::new(source));
    }

    fn read_snapshot(&mut self, point: SnapshotPoint, data: SnapshotData) -> Result<(), ReplicaFault> {
        let assembled = data.clone().downcast::<Assembled>();
        let content =
            assembled.as_ref().map_or(data, |assembled| assembled.file.clone()).downcast::<Spooled>();
        let content = content.ok_or_else(|| ReplicaFault("a snapshot came from nowhere".into()))?;
        if let Some(assembled) = assembled {
            self.watcher.info(format!("caught up by difference: {}", assembled.figures));
            let snapshot = Ok(assembled.snapshot.clone());
            let _ = self.reads.send(ReplicaEvent::SnapshotRead(SnapshotRead { point, content, snapshot }));
            return Ok(());
        }
        let reads = self.reads.clone();
        let stopped = self.stopped.clone();
        let pages = self.pages.clone();
        let meter = self.watcher.records().begin_loading(
            LoadPhase::InstallingSnapshot,
            Arc::default(),
            content.size(),
        );
        let on_unfitting = self.on_unfitting_snapshot();
        tokio::task::spawn_blocking(move || {
            let read = || {
                let inner = content.open().map_err(|e| e.to_string())?;
                let inner = MeteredReader { inner, done: meter.done.clone() };
                let snapshot = Snapshot::read_into(&pages, &mut WhileRunning { inner, stopped });
                if matches!(snapshot, Err(SnapshotError::NoPlace(kind, _)) if lacks_space(&kind.into())) {
                    on_unfitting();
                }
                let snapshot = snapshot.map_err(|e| e.to_string())?;
                snapshot.check().map_err(|e| e.to_string())?;
                Ok(snapshot)
            };
            let snapshot = catch_unwind(AssertUnwindSafe(read));
            drop(meter);
            let snapshot = snapshot.unwrap_or_else(|_| Err("the thread that read it panicked".into()));
            let _ = reads.send(ReplicaEvent::SnapshotRead(SnapshotRead { point, content, snapshot }));
        });
        Ok(())
    }

    fn install_snapshot(&mut self, point: SnapshotPoint, content: Arc<Spooled>) {
        self.store.install_snapshot(store::InstallRequest { point, content });
    }

    fn next_request(&mut self) -> Option<ReplicaRequest<Applier>> {
        self.requests.try_next().map(request)
    }

    #[inline]
    fn observe(&mut self, replica: &Replica<Applier>, output: &Output) {
        self.watcher.observe(replica.core(), output);
        match output {
            Output::TakeSnapshot { .. } | Output::SendSnapshot { .. } => {
                self.trailing = replica.core().trailing_on_disk();
                self.snapshot_replaces_log = replica.core().snapshot_replaces_log();
                self.store.keep_log_after(replica.core().log_needed_after());
                self.store.note_term_starts(replica.core().term_starts());
            }
            Output::Commit { .. } | Output::PersistAmnesia { .. } => {
                self.store.note_configuration(replica.core().newest_configuration());
            }
            Output::CommitsContradicted { index, term, .. } => self.store.keep_aside(*index, *term),
            Output::RoleChanged { state, term, leader } => {
                self.membership.set_leader(leader.clone());
                if *state == ServerState::Leader {
                    self.membership.set_leading_term(*term);
                }
                self.peers.set_leading(*state == ServerState::Leader);
            }
            Output::ConfigurationChanged { configuration } => {
                self.store.note_configuration(replica.core().newest_configuration());
                self.peers.set_members(configuration.servers.iter().map(|server| server.id).collect());
                self.peers
                    .keep(split_brain::bootstrap_node_to_watch(configuration, self.membership.own_id()));
                self.membership.set_configuration(configuration.clone());
            }
            _ => {}
        }
    }
}

/// Checks the structure of a snapshot that has no checksum, before the snapshot is sent to a follower. The
/// start of this node may not have read the file, and C dqlite stores a snapshot without checking it. A
/// snapshot with a checksum needs no extra pass, because the sender holds back the last bytes until the
/// checksum has matched.
fn verify_unless_checksummed(stored: &StoredSnapshot, stopped: Arc<AtomicBool>) -> Result<(), String> {
    if stored.content.has_checksum() {
        return Ok(());
    }
    let inner = stored.content.open().map_err(|error| error.to_string())?;
    Snapshot::verify(&mut WhileRunning { inner, stopped })
}

/// Reader that fails as soon as the node stops, so that loading a large snapshot does not delay the stop.
struct WhileRunning<R> {
    inner: R,
    stopped: Arc<AtomicBool>,
}

impl<R: Read> Read for WhileRunning<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self.stopped.load(Ordering::Relaxed) {
            true => Err(io::Error::other("the node stops")),
            false => self.inner.read(out),
        }
    }
}

/// Adapter that lets the store write a [`Snapshot`] of the databases to a file.
struct StorableSnapshot(Snapshot);

impl store::SnapshotContent for StorableSnapshot {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        self.0.write_to(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::raft_thread::driver::Driver;
    use crate::node::testing::{configuration, raft_thread};
    use crate::raft::RaftRole;

    /// Receives a snapshot with this content on a new node. Returns the size that it has when it was read.
    async fn read(content: &[u8], is_stopped: bool) -> Result<u64, String> {
        let directory = tempfile::tempdir().unwrap();
        let (Driver { mut ports, mut sources, .. }, ..) = raft_thread(directory.path());
        ports.stopped.store(is_stopped, Ordering::Relaxed);
        let mut spool = ports.store.spools().begin(content.len() as u64, store::Compression::Off).unwrap();
        spool.write(content).unwrap();
        let data = SnapshotData::new(spool.finish().unwrap());
        let configuration = configuration(&[RaftRole::Voter]);
        let index = Index(1);
        let term = Term(1);
        let configuration_index = Index(1);
        let point = SnapshotPoint { index, term, configuration, configuration_index };
        ports.read_snapshot(point, data).unwrap();
        let Some(ReplicaEvent::SnapshotRead(read)) = sources.reads.recv().await else {
            panic!("another event")
        };
        read.snapshot.map(|snapshot| snapshot.size())
    }

    #[tokio::test]
    async fn a_snapshot_with_damage_in_any_byte_is_not_read_to_its_end_for_a_follower() {
        let directory = tempfile::tempdir().unwrap();
        let (Driver { mut ports, mut sources, .. }, ..) = raft_thread(directory.path());
        ports.compression.store(true, Ordering::Relaxed);
        let configuration = configuration(&[RaftRole::Voter]);
        let point =
            SnapshotPoint { index: Index(1), term: Term(1), configuration, configuration_index: Index(1) };
        ports.store_snapshot(point, Snapshot { databases: Vec::new() });
        let mut is_sent = async || {
            ports.open_snapshot(ServerId(2), "2".into(), Term(1), Index(1));
            let Some(ReplicaEvent::SnapshotOpened(opened)) = sources.reads.recv().await else {
                panic!("another event")
            };
            opened.found.is_ok_and(|(_, data)| io::copy(&mut data.open().unwrap(), &mut io::sink()).is_ok())
        };
        assert!(is_sent().await);
        let paths = std::fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().path());
        let path = paths.filter(|path| path.to_string_lossy().contains("/snapshot-")).min().unwrap();
        let intact = std::fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 0x20;
            std::fs::write(&path, damaged).unwrap();
            assert!(!is_sent().await, "byte {at}");
        }
    }

    #[tokio::test]
    async fn a_snapshot_of_the_leader_is_read_unless_it_is_damaged_or_the_node_stops() {
        let mut content = Vec::new();
        Snapshot { databases: Vec::new() }.write_to(&mut content).unwrap();
        assert_eq!(read(&content, false).await, Ok(content.len() as u64));
        let damaged = read(&content[..content.len() - 8], false).await;
        assert!(damaged.is_err(), "{damaged:?}");
        let stopped = read(&content, true).await.unwrap_err();
        assert!(stopped.contains("the node stops"), "{stopped}");
    }
}
