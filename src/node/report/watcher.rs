//! Publishes a copy of the Raft thread's state, so that other threads can report the node's status.
//!
//! Those threads use the copy to answer status queries and the HTTP health check `/readyz`, which tells
//! whether the node is ready to serve clients.
//!
//! Only the Raft thread may read the Raft state, and copying that state after every event would be too
//! expensive. So the Raft thread calls [`Watcher::refresh`] before it waits for its next event, and that
//! method decides whether to publish a new [`RaftView`]:
//!
//! * It publishes at once after an important change, such as a new leader, a new configuration, a new
//!   snapshot, or a change in whether the node is ready.
//! * Otherwise it publishes at most every 100 ms ([`VIEW_INTERVAL_MS`]).
//! * If an update was skipped, a timer wakes the thread within 500 ms ([`VIEW_DELAY_MS`]) to publish it.
//!
//! So the published copy is never more than 500 ms out of date. The timer runs only after a skipped update,
//! and only if no heartbeat is due by then, so it does not keep waking an idle Raft thread.
//!
//! The watcher also records facts that Raft itself does not keep, such as when each server was last heard,
//! and writes notable events to the node's list of recent events.

use super::backlog::Backlogs;
use super::explanation::Facts;
use super::progress::{ByteMeter, LoadPhase};
use super::{NodeRecords, RaftView, RepairState, events, loss_alarm};
use crate::config::{PEERS_MAX, PROBLEM_SIZE_MAX};
use crate::net::peer::Peers;
use crate::node::session::log_reader::LogSource;
use crate::raft::message::Message;
use crate::raft::{CatchUp, ConfiguredServer, Output, PeerIdentity, Raft, Replication, ServerId, Time};
use crate::store;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::time::Sleep;

/// Shortest interval between two routine publications of the view, in milliseconds.
const VIEW_INTERVAL_MS: u64 = 100;
/// Longest delay between an event and the publication of its effects, in milliseconds. The delay is long, so
/// that a nearly idle server is seldom woken just to publish.
const VIEW_DELAY_MS: u64 = 500;
/// Time without a leader after which a server logs an explanation, in milliseconds. A normal election takes
/// less.
const LEADERLESS_LOGGED_MS: u64 = 10_000;
/// Lateness of the Raft thread from which a pause of the whole process is reported, in milliseconds.
const PAUSE_NOTED_MS: u64 = 2000;
/// Shortest interval between two reports of a slow disk, in milliseconds.
const SLOW_DISK_REPORT_MS: u64 = 60_000;

/// Collects the facts that the Raft core does not keep, and publishes them together with the core's state.
/// The Raft thread owns this value.
#[derive(Default)]
pub struct Watcher {
    records: Arc<NodeRecords>,
    /// The next view to publish. Events update some of its fields, and the other fields are copied from the
    /// Raft core at publication.
    view: RaftView,
    backlogs: Backlogs,
    now: Time,
    published_at: Time,
    /// Whether the next publication must not be delayed.
    is_urgent: bool,
    /// Whether the explanation for the current lack of a leader has been logged.
    is_explained: bool,
    /// Time until which no further slow write is reported.
    slow_disk_quiet_until: Option<Time>,
    /// Deadline by which the Raft core expects its next tick. Missing it by far reveals a pause of the
    /// process.
    core_deadline: Option<Time>,
    /// Timer for a delayed publication. It keeps running while other events arrive, because setting a timer
    /// for each event would cost more than all other work of the watcher.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Watcher {
    /// Creates a watcher that publishes to `records`.
    pub fn new(records: Arc<NodeRecords>) -> Watcher {
        Watcher { records, ..Watcher::default() }
    }

    /// Returns the records to which this watcher publishes.
    pub fn records(&self) -> &Arc<NodeRecords> {
        &self.records
    }

    /// Records that a snapshot of `total` bytes is being sent to the server `to`. `done` counts its bytes.
    pub fn sending_snapshot(&mut self, to: ServerId, done: Arc<AtomicU64>, total: u64) {
        self.backlogs.snapshots.insert(to, ByteMeter { phase: LoadPhase::ReceivingSnapshot, done, total });
    }

    /// Records the time of an event, and reports a pause of the process if the Raft core's deadline passed
    /// long ago. Must be called before each event is handled.
    pub fn begin_event(&mut self, now: Time) {
        self.now = now;
        let late_ms = self.core_deadline.take().map_or(0, |deadline| now.0.saturating_sub(deadline.0));
        if late_ms >= PAUSE_NOTED_MS {
            self.view.paused = Some((now, late_ms));
            self.records.journal.warn(format!(
                "this process did not run for {} s: it was stopped, the machine slept, or it has too little \
                 processor time",
                late_ms / 1000
            ));
        }
    }

    /// Records whether a recovery has left this server out, with the explanation for the operator.
    pub fn set_left_out(&mut self, explanation: Option<String>) {
        self.is_urgent |= self.view.left_out != explanation;
        self.view.left_out = explanation;
    }

    /// Records a new connection from another server.
    ///
    /// Servers outside the configuration are ignored, because they could flood the journal. The event names
    /// the address from the configuration, because the other side could state a new address each time.
    pub fn connected(&mut self, peer: &PeerIdentity) {
        let Some(ConfiguredServer { id, address, .. }) = self.view.configuration.get(peer.id) else { return };
        self.records.journal.info(format!("node {id} at {address} has connected to this one"));
        if peer.address == *address {
            self.view.moved.remove(id);
        } else {
            let printable = peer.address.chars().filter(|character| !character.is_control());
            self.view.moved.insert(*id, printable.take(PROBLEM_SIZE_MAX).collect());
        }
    }

    /// Records that the last connection from the server `id` has closed.
    pub fn disconnected(&mut self, id: ServerId) {
        if self.view.configuration.contains(id) {
            self.records.journal.info(format!("node {id} has disconnected"));
        }
    }

    /// Records a message from another server. Must be called before the Raft core handles the message.
    pub fn received(&mut self, from: ServerId, message: &Message, now: Time) {
        let heard = &mut self.view.heard;
        let members = &self.view.configuration;
        // Limit the entries for senders outside the configuration, because they can use any number of ids.
        if members.contains(from) || heard.contains_key(&from) || heard.len() < PEERS_MAX {
            heard.insert(from, now);
        }
        // Accept the commit index also while no leader is known, because a leader's first message arrives
        // before this server follows that leader.
        if let Message::AppendEntries(append) = message
            && self.view.leader.is_none_or(|leader| leader == from)
        {
            self.view.leader_commit = append.leader_commit;
        }
        // A snapshot removes the whole lag of a follower at once, and the follower is then ready. So publish
        // the follower's reply without delay.
        let may_jump = |one: &Replication| one.transfer == Some(CatchUp::Snapshot) || one.match_index.0 == 0;
        self.is_urgent |= self.view.replication.iter().any(|one| one.id == from && may_jump(one));
        self.view.elections.received(from, message);
    }

    /// Logs an informational event, and adds it to the journal.
    pub fn info(&self, text: String) {
        self.records.journal.info(text);
    }

    /// Logs a warning, and adds it to the journal.
    pub fn warn(&self, text: String) {
        self.records.journal.warn(text);
    }

    /// Adds a warning to the journal, and shows it even if logging is off.
    pub fn alert(&self, text: String) {
        self.records.journal.alert(text);
    }

    /// Records why the messages of the server `from` cannot be used.
    pub fn refused(&mut self, from: ServerId, problem: String) {
        if self.view.configuration.contains(from) {
            self.view.elections.note_problem(from, problem);
        }
    }

    /// Updates the view and the journal for one output of the Raft core.
    #[inline]
    pub fn observe(&mut self, core: &Raft, output: &Output) {
        events::note_output(&self.records.journal, output);
        self.view.elections.sent(core, output, self.now);
        match output {
            Output::CommitsMayBeLost => {
                loss_alarm::warn_after_roll_call(&self.records.journal);
                self.records.damage.note(loss_alarm::ROLL_CALL_LOSS.into(), RepairState::Lost);
            }
            Output::PersistAmnesia { has_amnesia: false, .. } => self.records.damage.note_caught_up(),
            Output::RoleChanged { leader, .. } => {
                let leader = leader.as_ref().map(|leader| leader.id);
                if leader.is_none() && self.view.leader.is_some() {
                    self.view.leaderless_since = self.now;
                    self.is_explained = false;
                }
                self.view.leader = leader;
                self.is_urgent = true;
            }
            Output::ConfigurationChanged { configuration } => {
                self.view.heard.retain(|id, _| configuration.contains(*id));
                self.view.moved.insert(core.id(), core.address().into());
                self.view.moved.retain(|id, used| configuration.get(*id).is_some_and(|s| s.address != *used));
                self.view.elections.retain(|id| configuration.contains(id));
                self.view.configuration = Arc::new(configuration.clone());
                self.is_urgent = true;
            }
            Output::CommitsContradicted { leader, index, term } => {
                self.records.loss_alarm.raise(*leader, *index, *term, &self.records.journal);
            }
            _ => {}
        }
    }

    /// Updates the view, the journal and the list of damaged files for one event of the store.
    pub fn observe_store(&mut self, event: &store::StoreEvent) {
        events::note_store(&self.records.journal, event);
        match event {
            store::StoreEvent::SpaceLow { .. } => self.view.is_disk_full = true,
            store::StoreEvent::Full { .. } => {
                self.view.is_disk_full = true;
                self.records.note_refused_entries();
            }
            store::StoreEvent::SpaceBack => self.view.is_disk_full = false,
            store::StoreEvent::SnapshotInstallFailed { error: store::Error::NoSpace(_), .. } => {
                self.records.note_snapshot_fit(false)
            }
            store::StoreEvent::SnapshotInstalled { .. } => self.records.note_snapshot_fit(true),
            store::StoreEvent::Damaged { reason, is_replaced } => {
                self.records.note_damage(reason.clone(), *is_replaced)
            }
            store::StoreEvent::Replaced { .. } if self.records.damage.note_replaced() => {
                self.info("a snapshot has replaced the damaged files".into());
            }
            store::StoreEvent::Scrubbed => self.records.damage.note_scrubbed(),
            _ => {}
        }
    }

    /// Handles a slow write to the log. Reports the first such write, and then at most one every
    /// [`SLOW_DISK_REPORT_MS`].
    pub fn observe_slow_write(&mut self, took_ms: u64, now: Time) {
        if self.slow_disk_quiet_until.is_none_or(|end| now >= end) {
            self.slow_disk_quiet_until = Some(Time(now.0 + SLOW_DISK_REPORT_MS));
            self.records.journal.warn(format!(
                "the disk needed {took_ms} ms to store entries of the log: every write waits for this"
            ));
        }
    }

    /// Publishes the view if that is due, and otherwise starts the timer. Must be called before the Raft
    /// thread waits for an event. The thread must then wait for [`Watcher::delayed`] too.
    /// `is_preloaded` says that the databases are ahead of the core's applied index.
    /// `deadline` is the time of the core's next tick, unless the thread skips that tick on purpose.
    pub fn refresh(
        &mut self,
        core: &Raft,
        deadline: Option<Time>,
        is_preloaded: bool,
        now: Time,
        peers: &Peers,
        log: &LogSource,
    ) {
        // A deadline that is already past, such as the first heartbeat to a new server, shows no pause.
        self.core_deadline = deadline.map(|deadline| deadline.max(now));
        self.is_urgent |= self.view.lag != core.follower_lag();
        if core.roll_call_obstacle().is_some_and(|new| Some(new) != self.view.roll_call_obstacle) {
            // The explanation that may have been logged already does not name this obstacle.
            self.is_explained = false;
            self.is_urgent = true;
        }
        // Publish a new snapshot index at once. If the log lacks an entry after the published snapshot index,
        // a backup client concludes that the cluster has another history.
        self.is_urgent |= self.view.snapshot_index != core.status().snapshot_index;
        if self.is_urgent || now.0 >= self.published_at.0 + VIEW_INTERVAL_MS {
            if self.view.leaderless_since == Time(0) {
                self.view.leaderless_since = now;
            }
            self.update_view(core, log);
            self.view.is_applying = !is_preloaded && self.view.applied_index < self.view.commit_index;
            self.view.loading = self.backlogs.of_this_server(core, &self.view);
            self.view.transfers = self.backlogs.of_followers(core, &self.view, now);
            if self.view.leader.is_none() {
                self.view.unreachable = peers.problems().into_iter().collect();
                self.explain_once(now);
            }
            self.records.publish(self.view.clone());
            self.published_at = now;
            self.is_urgent = false;
        } else if deadline.is_none_or(|deadline| deadline.0 > self.published_at.0 + VIEW_DELAY_MS) {
            self.wake_soon();
        }
    }

    /// Makes [`Watcher::delayed`] return within [`VIEW_DELAY_MS`].
    pub fn wake_soon(&mut self) {
        self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(Duration::from_millis(VIEW_DELAY_MS))));
    }

    fn update_view(&mut self, core: &Raft, log: &LogSource) {
        let view = &mut self.view;
        let status = core.status();
        view.own = core.id();
        view.election_timeout_ms = core.election_timeout_ms();
        view.state = status.state;
        view.term = status.term;
        view.last_index = status.last_index;
        view.stored_index = status.persisted_index;
        view.commit_index = status.commit_index;
        view.applied_index = status.applied_index;
        view.snapshot_index = status.snapshot_index;
        view.is_transferring = core.is_transferring();
        view.replication = core.replication();
        let since = |other: &Replication| Some((other.id, log.applied_at(other.match_index.next())?));
        view.behind_since = view.replication.iter().filter_map(since).collect();
        view.lag = core.follower_lag();
        view.campaign_obstacle = core.campaign_obstacle();
        view.roll_call_obstacle = core.roll_call_obstacle();
        view.uncounted_voter = core.uncounted_voter();
        view.next_campaign = view.leader.is_none().then(|| core.deadline()).flatten();
    }

    /// Logs why there is no leader, once there has been none for `LEADERLESS_LOGGED_MS`. Logs only once for
    /// each period without a leader.
    fn explain_once(&mut self, now: Time) {
        let leaderless_ms = now.0.saturating_sub(self.view.leaderless_since.0);
        let is_member = !self.view.configuration.servers.is_empty();
        if self.is_explained || !is_member {
            return;
        }
        if leaderless_ms < LEADERLESS_LOGGED_MS {
            // Arrange to be called again, because a server that is not a voter gets no further events while
            // there is no leader.
            return self.wake_soon();
        }
        self.is_explained = true;
        let explanation = Facts { view: &self.view, fault: None, now }.explain();
        if explanation.waits_for.is_some() {
            self.records.journal.warn(explanation.text());
        }
    }

    /// Waits until a delayed publication is due. This method is cancel safe.
    pub async fn delayed(&mut self) {
        match &mut self.timer {
            Some(timer) => timer.await,
            None => std::future::pending().await,
        }
        self.timer = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::connect::Connect;
    use crate::node::session::log_reader::LogReader;
    use crate::node::testing::{configuration, core_options, peer};
    use crate::raft::message::{AppendEntries, TimeoutNow};
    use crate::raft::{Index, RaftRole, Term};

    #[tokio::test]
    async fn a_skipped_publication_needs_a_timer_only_if_no_tick_comes_in_time() {
        let core = Raft::new(core_options(), 1);
        let peers = Peers::new(&peer(1), Connect::Tcp, tokio::runtime::Handle::current(), Arc::new(|_| {}));
        let (_, log) = LogReader::new();
        for (deadline, has_timer) in [(Some(1500), false), (Some(1501), true), (None, true)] {
            let mut watcher = Watcher::default();
            for now in [1000, 1001] {
                watcher.refresh(&core, deadline.map(Time), false, Time(now), &peers, &log);
            }
            assert_eq!(watcher.timer.is_some(), has_timer, "{deadline:?}");
        }
    }

    #[test]
    fn a_slow_disk_and_a_pause_of_the_process_are_events_and_not_too_many() {
        let mut watcher = Watcher::default();
        for (took_ms, now) in [(1500, 5), (1501, 10), (1502, 5 + SLOW_DISK_REPORT_MS)] {
            watcher.observe_slow_write(took_ms, Time(now));
        }
        watcher.core_deadline = Some(Time(100_000));
        watcher.begin_event(Time(100_000 + PAUSE_NOTED_MS));
        watcher.begin_event(Time(200_000));
        let events = watcher.records.journal.events();
        let begins = |text: &str| events.iter().filter(|event| event.text.starts_with(text)).count();
        assert_eq!((begins("the disk needed 150"), begins("this process did not run for 2 s")), (2, 1));
    }

    #[test]
    fn only_the_leader_can_say_how_much_this_server_lacks() {
        let mut watcher = Watcher::default();
        watcher.view.leader = Some(ServerId(1));
        for (from, leader_commit) in [(1, 70), (2, 90)] {
            let prev_index = Index(1);
            let prev_term = Term(1);
            let term = Term(1);
            let leader_commit = Index(leader_commit);
            let entries = Vec::new();
            let stamp = Default::default();
            let append = AppendEntries { term, prev_index, prev_term, leader_commit, entries, stamp };
            watcher.received(ServerId(from), &Message::AppendEntries(append), Time(5));
        }
        assert_eq!(watcher.view.leader_commit, Index(70));
    }

    #[test]
    fn strangers_cannot_fill_the_memory_with_their_ids() {
        let mut watcher = Watcher::default();
        watcher.view.configuration = Arc::new(configuration(&[RaftRole::Voter; 2]));
        let message = TimeoutNow { term: Term(1), last_index: Index(1), last_term: Term(1) };
        let message = Message::TimeoutNow(message);
        let strangers = (0..2 * PEERS_MAX as u64).map(|n| ServerId(1000 + n));
        for id in strangers.chain([ServerId(2)]) {
            watcher.received(id, &message, Time(5));
            watcher.refused(id, "invalid".into());
        }
        assert_eq!(watcher.view.heard.len(), PEERS_MAX + 1);
        assert_eq!(watcher.view.elections.problems.len(), 1);
    }
}
