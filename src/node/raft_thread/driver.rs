//! Runs the event loop of a node's Raft thread.
//!
//! [`Replica`] contains the Raft state machine and applies committed entries, but has no clock, disk or
//! sockets. [`Driver`] waits for the next event and passes it to the `Replica` together with the current
//! time. An event is a timeout, a finished disk write, a message from another server, or a request from a
//! task that serves a client. Between two events, the driver publishes the node's state for other threads.
//!
//! While the node runs, the loop never blocks on the disk, on SQLite, on other servers or on clients, and it
//! executes no SQL. Any such delay would hold up heartbeats and all commits, and could cost the leadership.
//!
//! The driver also enforces the checks of `node::membership`, which keep out servers of other clusters and
//! nodes that run on a copy of another server's disk. When the node stops or has a fatal error, the driver
//! disconnects from the other servers first, so that they can elect a new leader at once, and then closes the
//! log.

use super::admin_requests::AdminRequest;
use super::applier::{Applier, ReplyTo};
use super::bulk_load::BulkLoadWatch;
use super::differences::{Base, DifferenceOffer};
use super::downgrade::{DowngradeWatch, store_last_snapshot};
use super::inbound::{Inbound, InboundEvent, Receivers};
use super::ports::{NodeEvent, NodePorts, request};
use super::rejoin::Rejoining;
use crate::config::{APPLY_RETRY_MS, LEASE_MS_MAX, START_CAMPAIGN_DELAY_MS};
use crate::db::{DatabaseRegistry, Resources, Snapshot, clock_ms};
use crate::net::peer::PeerEvent;
use crate::net::receive::ReceiveEnd;
use crate::node::fault::FailStop;
use crate::node::follower_reads::Publisher;
use crate::node::joint_stop::ConnectedServers;
use crate::node::membership::admissions::{AddressAdmission, Participation};
use crate::node::membership::agreement::ClusterOrigin;
use crate::node::membership::left_out;
use crate::node::membership::split_brain::{SplitBrainCheck, SplitBrainFinding};
use crate::node::page_cache::{PageCacheSaver, saved_position};
use crate::node::replica::{AcceptedEvents, Ports, Preloaded, Replica, ReplicaEvent, ReplicaFault};
use crate::node::report::metered::MeteredSpools;
use crate::node::session::log_reader::{LogRequest, LogSource};
use crate::node::settings::{Bootstrap, NodeSettings};
use crate::raft::{Index, PeerIdentity, Raft, Start, Term, Time};
use crate::store;
use crate::vfs::lacks_space;
use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

/// Largest number of refused servers of other clusters that get an entry in the journal. The limit is needed
/// because anybody who connects can claim to be such a server.
const REFUSALS_MAX: usize = 64;

/// State of the Raft thread: the replica, and its connections to the rest of the node.
pub struct Driver {
    pub(super) replica: Replica<Applier>,
    /// The Raft core as it was before the start, from which a server starts again when it rejoins a recovered
    /// cluster.
    pub(super) unstarted_core: Raft,
    pub(super) ports: NodePorts,
    pub(super) sources: EventSources,
    pub(super) publisher: Publisher,
    registry: Arc<DatabaseRegistry>,
    fence: Arc<FailStop>,
    /// Marker file which says that read leases may still be valid. A clean stop removes it.
    lease_mark: store::LeaseMark,
    /// Whether this node is on hold, because it has a new address and may be a clone, or because a recovery
    /// has left it out. The Raft core then gets no ticks, and so does not campaign.
    is_on_hold: bool,
    /// Whether this node has bootstrapped a cluster alone, and has written nothing since.
    is_blank: bool,
    /// Texts of the refusals that are already in the journal.
    refusals: BTreeSet<String>,
    pub(super) downgrade: DowngradeWatch,
    /// The state that the databases have before the start, unless they are empty.
    preloaded: Option<Preloaded>,
    /// Saves the databases after a clean stop in disk mode.
    cache_saver: Option<PageCacheSaver>,
    pub(super) bulk_load: BulkLoadWatch,
}

/// Queues from which the Raft thread takes its events. The queue of session requests is in [`NodePorts`]
/// instead, because the replica also takes requests from it directly.
pub struct EventSources {
    /// Events of the store, such as finished writes.
    pub store: mpsc::UnboundedReceiver<store::StoreEvent>,
    /// Events of the outgoing connections to other servers.
    pub peers: mpsc::UnboundedReceiver<PeerEvent>,
    /// Results of reading snapshots and log entries for the replica, and the timer event for the first
    /// campaign.
    pub reads: mpsc::UnboundedReceiver<NodeEvent>,
    /// New connections from other servers.
    pub inbound: mpsc::Receiver<Inbound>,
    /// Requests to change the configuration or to transfer the leadership.
    pub orders: mpsc::Receiver<AdminRequest>,
    /// Requests of sessions and tasks that concern the log, for example to read committed entries.
    pub log: LogSource,
    /// Stops the driver when it receives a value, or when its sender is dropped.
    pub stop: oneshot::Receiver<()>,
    /// Open connections from other servers, which deliver their messages.
    pub receivers: Receivers,
    /// Results of checking whether another cluster counts this bootstrap node as a member.
    pub split_brain: SplitBrainCheck,
}

/// Reason why the Raft thread has stopped waiting.
enum DriverWakeup {
    Event(NodeEvent),
    Inbound(Inbound),
    Received(InboundEvent),
    Question(LogRequest),
    Finding(Box<SplitBrainFinding>),
    /// The published view of the Raft state is due for an update.
    View,
    Stop,
}

impl Driver {
    /// Creates a driver. [`Driver::start`] must be called before [`Driver::run`].
    pub fn new(
        core: Raft,
        ports: NodePorts,
        sources: EventSources,
        resources: &Resources,
        fence: Arc<FailStop>,
        lease_mark: store::LeaseMark,
    ) -> Driver {
        Driver {
            unstarted_core: core.clone(),
            replica: Replica::new(core, Applier::new(resources)),
            ports,
            sources,
            publisher: Publisher::new(resources.copy.clone()),
            registry: resources.registry.clone(),
            fence,
            lease_mark,
            is_on_hold: false,
            is_blank: false,
            refusals: BTreeSet::new(),
            downgrade: DowngradeWatch::default(),
            preloaded: None,
            cache_saver: None,
            bulk_load: BulkLoadWatch::default(),
        }
    }

    /// Hands over the databases that were set up while the directory was loaded. Must precede the start.
    pub fn adopt(
        &mut self,
        applier: Applier,
        preloaded: Option<Preloaded>,
        cache_saver: Option<PageCacheSaver>,
    ) {
        self.replica = Replica::new(self.unstarted_core.clone(), applier);
        self.preloaded = preloaded;
        self.cache_saver = cache_saver;
    }

    /// Returns the handle through which other threads see which servers are connected.
    pub fn connected_servers(&self) -> Arc<ConnectedServers> {
        self.sources.receivers.connected.clone()
    }

    /// Makes the store soon check the files that the start has not read.
    pub fn scrub_early(&self) {
        self.ports.store.scrub_early();
    }

    /// Restores the databases from the loaded snapshot, and starts the Raft core. A server that has always
    /// been the only voter is the leader when this returns. The connections to other servers will run on
    /// `runtime`.
    pub fn start(
        &mut self,
        runtime: Handle,
        loaded: store::LoadedState<Snapshot>,
    ) -> Result<(), ReplicaFault> {
        self.ports.peers.run_on(runtime);
        if self.cache_saver.is_some() {
            self.ports.store.begin_outline(&loaded.log);
        }
        let snapshot_bytes = loaded.snapshot.as_ref().map_or(0, |snapshot| snapshot.stored_bytes);
        self.registry.vfs().transaction_limits().set_snapshot_bytes(snapshot_bytes);
        let (snapshot, content) = loaded.snapshot.map(|s| (s.point, s.content)).unzip();
        let mut start = Start {
            term: loaded.term,
            voted_for: loaded.voted_for,
            snapshot,
            snapshot_bytes,
            log: loaded.log,
            has_amnesia: loaded.has_amnesia,
            has_losses: loaded.has_losses,
            has_lease_mark: self.lease_mark.may_exist(),
            recorded_commits: self.ports.store.recorded_commits(),
        };
        // Read leases from the previous run may still be valid, and nothing may be committed until they
        // expire. The Raft core would wait for that in the background. But host applications expect a single
        // server to lead as soon as its start returns, so the start waits here instead.
        if start.has_lease_mark && start.was_always_alone(self.replica.core().id()) {
            std::thread::sleep(Duration::from_millis(LEASE_MS_MAX));
            start.has_lease_mark = false;
        }
        let now = self.now();
        self.ports.peers.introduce(self.ports.membership.own(), self.ports.membership.record().as_ref());
        match self.preloaded {
            Some(state) => self.replica.start_preloaded(&mut self.ports, now, start, state)?,
            None => self.replica.start(&mut self.ports, now, start, content)?,
        }
        self.publisher.start(&self.replica, self.ports.store.read_committed());
        Ok(())
    }

    /// Completes the start, after [`Driver::start`].
    ///
    /// Puts the node on hold if it has a new address. Starts the grace period if the node is a bootstrap node
    /// that is still alone. Triggers an early election if there is no reason to wait for the election
    /// timeout.
    pub fn begin(&mut self, runtime: &Handle, settings: &NodeSettings) -> Result<(), ReplicaFault> {
        let is_bootstrapped = matches!(settings.bootstrap, Bootstrap::With(_));
        self.ports.membership.hold_if_address_changed();
        self.is_on_hold = !self.ports.membership.admissions.decisions().takes_part();
        self.stop_serving_if_left_out()?;
        if is_bootstrapped {
            self.ports.membership.set_origin(ClusterOrigin::Bootstrapped);
        }
        let membership = &self.ports.membership;
        let is_sole_voter = membership.configuration().is_sole_voter(membership.own_id());
        if is_sole_voter && !self.replica.core().is_lone_bootstrap_node() {
            membership.admissions.decide(|decisions| decisions.has_started_as_last_voter = true);
        }
        if self.is_lone_bootstrap_node() {
            let has_written = self.has_written();
            if !has_written {
                self.is_blank = true;
                self.ports.membership.set_origin(ClusterOrigin::Blank);
            }
            self.ports.membership.set_started_alone();
            self.sources.split_brain.begin(has_written);
        }
        let is_quick = settings.quick_timeout_ms().is_some();
        if (is_quick || settings.campaigns_at_start) && !self.is_on_hold {
            let events = self.ports.reads.clone();
            let membership = membership.clone();
            let may_be_left_out = settings.defaults.stops_if_left_out;
            runtime.spawn(async move {
                // With quick failover there is no need to wait for a running leader to reconnect. This server
                // can win only if a quorum does not hear that leader, which then steps down anyway.
                if !is_quick {
                    tokio::time::sleep(Duration::from_millis(START_CAMPAIGN_DELAY_MS)).await;
                } else if may_be_left_out {
                    left_out::await_first_answers(&membership).await;
                }
                let _ = events.send(ReplicaEvent::CampaignEarly);
            });
        }
        if is_bootstrapped { self.handle(ReplicaEvent::CampaignEarly) } else { Ok(()) }
    }

    /// Whether this server is a bootstrap node whose cluster has never had another server, and has not begun
    /// to rejoin another cluster.
    fn is_lone_bootstrap_node(&self) -> bool {
        self.replica.core().is_lone_bootstrap_node() && !self.replica.core().has_amnesia()
    }

    /// Whether the log has any entry after the bootstrap configuration.
    fn has_written(&self) -> bool {
        self.replica.core().status().last_index > Index(1)
    }

    /// Runs the event loop until the node is stopped or has a fault, and then closes the log. Must be called
    /// on the Raft thread, inside the runtime that was passed to [`Driver::start`].
    pub async fn run(self) {
        // Run the loop as a spawned task, because waking a task is cheap. To wake the future of `block_on`,
        // tokio makes a system call, even from the runtime's own thread.
        match tokio::spawn(self.run_as_task()).await {
            Ok(()) => {}
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            Err(_) => unreachable!("nobody aborts this task"),
        }
    }

    async fn run_as_task(mut self) {
        self.sources.receivers.follow_admissions();
        let fault = loop {
            let happened = match self.select().await {
                DriverWakeup::Stop => break None,
                DriverWakeup::Event(event) => self.handle(event),
                DriverWakeup::Inbound(inbound) => {
                    self.on_inbound(inbound);
                    Ok(())
                }
                DriverWakeup::Received(received) => match self.rejoin_if_decided(&received).await {
                    Ok(Rejoining::NotDecided) => self.on_received(received),
                    Ok(Rejoining::Done) => Ok(()),
                    Ok(Rejoining::Stopped) => break None,
                    Err(fault) => Err(fault),
                },
                DriverWakeup::Question(LogRequest::Committed(at)) => {
                    self.handle(ReplicaEvent::Committed { index: Index(at.index), term: Term(at.term) })
                }
                DriverWakeup::Question(LogRequest::Snapshot { index, answer }) => {
                    let is_there = self.replica.core().status().snapshot_index >= index;
                    let _ = answer.send(is_there);
                    if is_there {
                        Ok(())
                    } else {
                        self.handle(ReplicaEvent::Disk(store::StoreEvent::SnapshotUrgent))
                    }
                }
                DriverWakeup::Question(question @ LogRequest::Entries { after, .. }) => {
                    self.sources.log.answer(question, &self.replica, &self.ports.store);
                    self.handle(ReplicaEvent::LogFollowed { after })
                }
                DriverWakeup::Question(question) => {
                    self.sources.log.answer(question, &self.replica, &self.ports.store);
                    Ok(())
                }
                DriverWakeup::Finding(finding) => self.on_finding(*finding),
                DriverWakeup::View => Ok(()),
            };
            if let Err(fault) = happened {
                break Some(fault);
            }
            if self.is_blank && (self.has_written() || !self.is_lone_bootstrap_node()) {
                self.is_blank = false;
                self.ports.membership.set_origin(ClusterOrigin::Existing);
            }
        };
        if let Some(fault) = fault {
            self.fence.raise(fault.0);
        }
        self.disconnect();
        // Let the tasks of the connections finish before the log is closed, so that the other servers notice
        // the stop at once.
        tokio::task::yield_now().await;
        self.outlast_read_leases().await;
        if self.fence.reason().is_none() {
            store_last_snapshot(&self.replica, &mut self.ports, &mut self.sources.store).await;
            self.ports.store.outdate_copies();
        }
        self.close();
    }

    /// Waits until the last read lease has expired, which keeps the data directory locked until then. Then
    /// removes the marker file for read leases.
    ///
    /// The next process to use the directory may run C dqlite, which does not know read leases, so it would
    /// write at once and break the promise.
    async fn outlast_read_leases(&mut self) {
        let left_ms = self.replica.core().read_leases_end().0.saturating_sub(clock_ms());
        if left_ms > 0 {
            tokio::time::sleep(Duration::from_millis(left_ms)).await;
        }
        // After a fault, the disk may not respond, so leave the file in place.
        if self.fence.reason().is_none() {
            self.lease_mark.remove();
        }
    }

    /// Takes the node out of its cluster: gives up the leadership, fails waiting clients, and closes all
    /// connections to other servers.
    fn disconnect(&mut self) {
        self.ports.stopped.store(true, Ordering::Relaxed);
        self.replica.end();
        if let Some(committed) = self.publisher.close(&self.replica) {
            self.ports.store.note_committed(committed);
        }
        self.ports.membership.set_grace_period(false);
        self.ports.peers.keep(None);
        self.ports.peers.set_members(BTreeSet::new());
        self.sources.receivers.abort();
    }

    /// Gives up the leadership and closes the log, so that the next start finds the log complete.
    pub fn close(mut self) {
        self.disconnect();
        let saved = saved_position(&self.replica).map_or(Index(0), |(index, _)| index);
        let outline = self.ports.store.take_outline(saved.min(self.replica.core().status().persisted_index));
        if let Err(error) = self.ports.store.stop() {
            self.fence.raise(error.to_string());
        }
        let is_sound = self.fence.reason().is_none() && self.registry.vfs().fault().is_none();
        if let Some(cache_saver) = self.cache_saver.filter(|_| is_sound) {
            cache_saver.keep(&self.replica, outline);
        }
    }

    pub(super) fn now(&self) -> Time {
        Time(clock_ms())
    }

    /// Publishes the state after the previous event, and waits for the next event. If several events are
    /// ready, the order of the `select!` branches is their priority.
    async fn select(&mut self) -> DriverWakeup {
        let AcceptedEvents { deadline, retry, messages, requests } =
            self.replica.awaits(self.ports.disk_has_room());
        let Time(now_ms) = self.now();
        self.sources.log.note_applied(self.replica.applied(), Time(now_ms));
        self.publisher.publish(&self.replica);
        if let Some(index) = self.replica.take_reread_request() {
            self.ports.reread_snapshot(index);
        }
        if let Some(committed) = self.publisher.take_to_store(&self.replica, Time(now_ms)) {
            self.ports.store.note_committed(committed);
        }
        if let Some(took_ms) = self.ports.store.take_slow_write_ms() {
            self.ports.watcher.observe_slow_write(took_ms, Time(now_ms));
        }
        self.downgrade.review(self.replica.core(), &self.ports, Time(now_ms));
        let watches_load = self.bulk_load.review(&self.replica, &self.ports, Time(now_ms));
        if watches_load || self.downgrade.is_waiting || self.publisher.has_unstored(&self.replica) {
            self.ports.watcher.wake_soon();
        }
        let core = self.replica.core();
        let is_preloaded = self.replica.preloaded().is_some();
        let deadline = if self.is_on_hold { None } else { deadline };
        let NodePorts { watcher, peers, .. } = &mut self.ports;
        watcher.refresh(core, deadline, is_preloaded, Time(now_ms), peers, &self.sources.log);
        let deadline = deadline.map(|Time(ms)| Duration::from_millis(ms.saturating_sub(now_ms)));
        let retry = retry.then_some(Duration::from_millis(APPLY_RETRY_MS));
        let sources = &mut self.sources;
        let is_checking = sources.split_brain.is_active();
        DriverWakeup::Event(tokio::select! {
            biased;
            _ = &mut sources.stop => return DriverWakeup::Stop,
            () = sleep(deadline) => ReplicaEvent::Deadline,
            Some(event) = sources.store.recv() => {
                self.ports.watcher.observe_store(&event);
                if let store::StoreEvent::SnapshotStored { log_bytes_due: file_bytes, .. } = event {
                    self.registry.vfs().transaction_limits().set_snapshot_bytes(file_bytes);
                }
                ReplicaEvent::Disk(event)
            }
            Some(event) = sources.peers.recv() => match event {
                PeerEvent::SnapshotDamaged => {
                    self.ports.store.scrub_soon();
                    ReplicaEvent::SnapshotDamaged
                }
                PeerEvent::Accepting { id } => ReplicaEvent::Contact { id },
                PeerEvent::Unreachable { id } => ReplicaEvent::Unreachable { id },
                PeerEvent::SnapshotSent { to, ok } => ReplicaEvent::SnapshotSent { to, ok },
            },
            Some(event) = sources.reads.recv() => event,
            finding = sources.split_brain.next(), if is_checking => {
                return DriverWakeup::Finding(Box::new(finding));
            }
            received = sources.receivers.next(), if messages => return DriverWakeup::Received(received),
            Some(inbound) = sources.inbound.recv() => return DriverWakeup::Inbound(inbound),
            Some(AdminRequest { kind, done }) = sources.orders.recv() => {
                ReplicaEvent::Admin(kind, ReplyTo::Admin(done))
            }
            // This branch must come before the session requests, whose queue is never empty while clients
            // write continuously.
            Some(question) = sources.log.next() => return DriverWakeup::Question(question),
            Some(asked) = self.ports.requests.next(), if requests => ReplicaEvent::Request(request(asked)),
            () = sleep(retry) => ReplicaEvent::Retry,
            () = self.ports.watcher.delayed() => return DriverWakeup::View,
        })
    }

    pub(super) fn handle(&mut self, event: NodeEvent) -> Result<(), ReplicaFault> {
        let now = self.now();
        self.ports.watcher.begin_event(now);
        self.replica.handle(&mut self.ports, now, event)
    }

    /// Handles a new connection from another server. Two cases start a check whether that server's cluster
    /// lists this node:
    ///
    /// * This node is a bootstrap node that is still alone. The connection is read at once, because the Raft
    ///   core itself keeps such a node from following another history.
    /// * This node leads a cluster that certainly never had the connecting server. The connection then waits
    ///   for the result.
    ///
    /// Neither case applies to a server of a cluster that a recovery has made from this node's cluster. Such
    /// a server is refused until this node has [rejoined](crate::node::membership::rejoin).
    fn on_inbound(&mut self, inbound: Inbound) {
        if self.ports.membership.note_if_recovered(inbound.connecting_server()) {
            return self.add_inbound(inbound);
        }
        let free = match self.is_lone_bootstrap_node() {
            false if !self.replica.core().is_outsider(inbound.peer.id) => Some(inbound),
            is_alone => self.sources.split_brain.ask(inbound, !is_alone),
        };
        if let Some(inbound) = free {
            self.add_inbound(inbound);
        }
    }

    /// Starts to read a connection from another server, unless that server has a different cluster id. The
    /// Raft thread reads the socket itself, so that no other thread has to wake it.
    fn add_inbound(&mut self, inbound: Inbound) {
        if let Some(reason) = self.ports.membership.refusal(inbound.connecting_server()) {
            return self.report_refusal(&inbound.peer, reason);
        }
        self.ports.peers.record_contact(inbound.peer.id);
        self.ports.watcher.connected(&inbound.peer);
        let spools =
            Arc::new(MeteredSpools { inner: inbound.spools, records: self.ports.watcher.records().clone() });
        self.sources.receivers.add(Inbound { spools, ..inbound });
    }

    /// Reports that a server of another cluster was refused. Each refusal goes into the journal only once,
    /// because the server reconnects every second.
    fn report_refusal(&mut self, server: &PeerIdentity, reason: String) {
        let text = format!("node {} at {} is refused: {reason}", server.id, server.address.escape_debug());
        if self.refusals.len() < REFUSALS_MAX && self.refusals.insert(text.clone()) {
            self.ports.watcher.warn(text);
        } else if !self.refusals.contains(&text) {
            self.sources.receivers.warn_unusable(server, &reason);
        }
        self.ports.watcher.refused(server.id, reason);
    }

    /// Handles the result of asking a connecting server for its configuration. If that server's cluster lists
    /// this node, the node rejoins that cluster. If the node cannot rejoin, because it has its own history or
    /// another server id, it halts.
    fn on_finding(
        &mut self,
        SplitBrainFinding { claim, held }: SplitBrainFinding,
    ) -> Result<(), ReplicaFault> {
        let Some(claim) = claim.filter(|claim| self.sources.split_brain.concerns_this_server(claim)) else {
            if let Some(inbound) = held {
                self.add_inbound(inbound);
            }
            return Ok(());
        };
        let core = self.replica.core();
        let has_other_id = core.is_lone_bootstrap_node() && claim.id != core.id();
        let has_own_history = held.is_some() || self.is_lone_bootstrap_node() && self.has_written();
        if !has_other_id && !has_own_history {
            return self.handle(ReplicaEvent::ClaimedByOtherCluster);
        }
        self.ports.membership.set_leader(None);
        self.disconnect();
        Err(ReplicaFault(self.sources.split_brain.give_up(&claim, has_own_history)))
    }

    /// Applies a change of the admissions: halts if this node is a clone, starts or ends its hold, and
    /// redirects messages to the new addresses of other servers.
    ///
    /// If that makes servers reachable again, an election may start without waiting for the election timeout.
    fn on_admissions(&mut self) -> Result<(), ReplicaFault> {
        let decisions = self.ports.membership.admissions.decisions().clone();
        if let Participation::Cloned(reason) = decisions.participation {
            self.ports.membership.set_leader(None);
            return Err(ReplicaFault(reason));
        }
        self.ports.peers.introduce(self.ports.membership.own(), decisions.record.as_ref());
        let was_held = std::mem::replace(&mut self.is_on_hold, !decisions.takes_part());
        self.stop_serving_if_left_out()?;
        if was_held && !self.is_on_hold {
            self.ports.membership.set_arrived();
        }
        let route =
            |one: &AddressAdmission| Some((one.server.id, (one.listed.clone()?, one.server.address.clone())));
        let has_changed = self.ports.peers.set_moved(decisions.moved().filter_map(route).collect());
        if (has_changed || was_held) && !self.is_on_hold {
            self.handle(ReplicaEvent::CampaignEarly)
        } else {
            Ok(())
        }
    }

    /// Ends the leadership and the follower reads of a node that a recovery has left out, or allows the reads
    /// again once the node has been added.
    fn stop_serving_if_left_out(&mut self) -> Result<(), ReplicaFault> {
        let explanation = self.ports.membership.admissions.decisions().left_out.clone();
        let is_left_out = explanation.is_some();
        self.ports.watcher.set_left_out(explanation);
        self.publisher.is_left_out = is_left_out;
        self.publisher.publish(&self.replica);
        if is_left_out { self.handle(ReplicaEvent::LeftOut) } else { Ok(()) }
    }

    /// Answers an offer of a catch-up by difference. The offer is dropped if it has another term, or if
    /// another server is known to lead, so that only the leader can compare its pages with this server's.
    fn on_offer(&mut self, offer: DifferenceOffer) -> Result<(), ReplicaFault> {
        let status = self.replica.core().status();
        if offer.term != status.term || status.leader.is_some_and(|leader| leader != offer.from) {
            return Ok(());
        }
        if let Some((index, term)) = self.replica.core().commit_before_difference(offer.last_index) {
            self.handle(ReplicaEvent::Committed { index, term })?;
        }
        let applied = self.replica.applied();
        let applying = (applied < self.replica.core().status().commit_index).then_some(applied);
        // Sending fails if the connection has closed.
        let _ = offer.reply.send(Base { registry: self.registry.clone(), applying });
        Ok(())
    }

    fn on_received(&mut self, received: InboundEvent) -> Result<(), ReplicaFault> {
        match received {
            InboundEvent::Admissions => self.on_admissions(),
            InboundEvent::Message(from, _) if !self.ports.membership.admits(&from) => {
                self.sources.receivers.close(&from);
                Ok(())
            }
            InboundEvent::Message(from, message) => {
                self.ports.peers.record_contact(from.id);
                self.ports.watcher.received(from.id, &message, self.now());
                if !self.replica.core().accepts_term(message.term()) {
                    self.sources.receivers.warn_unusable(
                        &from,
                        "its Raft term is so large that later elections could overflow the term counter",
                    );
                    return Ok(());
                }
                self.handle(ReplicaEvent::Received { from, message })
            }
            InboundEvent::Offer(offer) => self.on_offer(offer),
            InboundEvent::Part(id) => {
                self.ports.peers.record_contact(id);
                self.handle(ReplicaEvent::Contact { id })
            }
            InboundEvent::Closed(number, peer, problem) => {
                let leader = peer.id;
                if let Some(problem) = problem {
                    self.sources.receivers.warn_unusable(&peer, &problem.to_string());
                    self.ports.watcher.refused(leader, problem.to_string());
                    if matches!(&problem, ReceiveEnd::NotStored { error, .. } if lacks_space(error)) {
                        self.ports.on_unfitting_snapshot()();
                    }
                }
                match self.sources.receivers.remove(number, &peer) {
                    true => {
                        self.ports.watcher.disconnected(leader);
                        self.handle(ReplicaEvent::ConnectionLost { leader })
                    }
                    false => Ok(()),
                }
            }
        }
    }
}

async fn sleep(duration: Option<Duration>) {
    match duration {
        Some(duration) => tokio::time::sleep(duration).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::raft_thread::admin_requests::AdminRequestError;
    use crate::node::replica::AdminAction;
    use crate::node::testing::{Controls, raft_thread};
    use crate::raft::Seq;
    use crate::wire::failure::CODE_LEADERSHIP_LOST;
    use crate::wire::tuple::WireParams;
    use std::path::Path;

    fn start(path: &Path) -> (Driver, Controls) {
        let (mut driver, loaded, controls) = raft_thread(path);
        driver.start(Handle::current(), loaded).unwrap();
        (driver, controls)
    }

    #[tokio::test]
    async fn transactions_are_in_the_databases_of_the_next_start() {
        let directory = tempfile::tempdir().unwrap();
        for rows in 1..=3 {
            let (driver, controls) = start(directory.path());
            let running = tokio::spawn(driver.run());
            let mut session = controls.open();
            let sql = "CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES (1)";
            let inserted = session.exec_sql(sql.into(), WireParams::none()).await.unwrap();
            assert_eq!(inserted.last_insert_id, rows);
            controls.stop.send(()).unwrap();
            running.await.unwrap();
            assert_eq!(controls.fence.reason(), None);
        }
    }

    #[tokio::test]
    async fn a_fault_fences_the_node_ends_its_leadership_and_leaves_no_request_without_an_answer() {
        let directory = tempfile::tempdir().unwrap();
        let (driver, controls) = start(directory.path());
        let mut session = controls.open();
        controls.store_events.send(store::StoreEvent::Persisted { seq: Seq(99) }).unwrap();
        let write = session.exec_sql("CREATE TABLE t (n)".into(), WireParams::none());
        let order = controls.orders.execute(AdminAction::Transfer(None));
        let (written, ordered, ()) = tokio::join!(write, order, driver.run());
        assert_eq!(written.unwrap_err().code, CODE_LEADERSHIP_LOST);
        assert_eq!(ordered, Err(AdminRequestError::Stopping));
        assert!(controls.fence.reason().unwrap().contains("disk request 99 was never made"));
        assert!(!controls.resources.leadership.is_leading());
    }
}
