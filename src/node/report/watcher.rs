//! Part of the Raft thread that publishes its state for the report of the node.
//!
//! The thread publishes before it waits for the next event: at once after a change of its role, its readiness
//! or its snapshot, and otherwise at most every [`VIEW_INTERVAL_MS`]. If the last events came too early for
//! that, a timer wakes the thread after [`VIEW_DELAY_MS`]. So the view is never older than that, and an idle
//! thread sleeps.

use super::explanation::Facts;
use super::{Records, View, events};
use crate::config::{PEERS_MAX, PROBLEM_SIZE_MAX};
use crate::net::peer::Peers;
use crate::node::session::log_reader::LogSource;
use crate::raft::message::Message;
use crate::raft::{CatchUp, Output, Peer, Raft, Replication, Server, ServerId, Time};
use crate::store;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Sleep;

/// Shortest time between two publications of the Raft thread's state for operators, in milliseconds.
const VIEW_INTERVAL_MS: u64 = 100;
/// Longest delay of such a publication after an event, in milliseconds. It is long, so that an idle server is
/// seldom woken for it.
const VIEW_DELAY_MS: u64 = 500;
/// Time without a leader after which a server logs the reasons, in milliseconds. Elections take less.
const LEADERLESS_LOGGED_MS: u64 = 10_000;
/// Delay of the Raft thread that is reported as a pause of the process, in milliseconds.
const PAUSE_NOTED_MS: u64 = 2000;
/// Shortest time between two such reports, in milliseconds.
const SLOW_DISK_REPORT_MS: u64 = 60_000;

/// State of the Raft thread that the core does not have, and the publication of both.
#[derive(Default)]
pub struct Watcher {
    records: Arc<Records>,
    /// Next view to be published. The events update it; the rest is copied from the core.
    view: View,
    now: Time,
    published_at: Time,
    /// Whether the next publication must not be delayed.
    is_urgent: bool,
    /// Whether the log has the explanation why there is no leader.
    is_explained: bool,
    /// Time until which no further slow write is reported.
    slow_disk_quiet_until: Option<Time>,
    /// Time at which the core must be called.
    core_deadline: Option<Time>,
    /// Timer for a delayed publication. It continues while other events arrive, because setting a timer for
    /// each of them would cost more than everything else here.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Watcher {
    /// Creates the watcher, which publishes in `records`.
    pub fn new(records: Arc<Records>) -> Watcher {
        Watcher { records, ..Watcher::default() }
    }

    /// Must be called before an event is handled. Notes whether the thread should have run much earlier.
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

    /// Notes that the core is not called in time on purpose.
    pub fn forget_deadline(&mut self) {
        self.core_deadline = None;
    }

    /// Notes a new connection of another server. Strangers are not noted, because they could fill the
    /// journal. The address is that of the configuration, because the other side can claim a new one each
    /// time.
    pub fn connected(&mut self, peer: &Peer) {
        let Some(Server { id, address, .. }) = self.view.configuration.get(peer.id) else { return };
        self.records.journal.info(format!("server {id} at {address} has connected to this one"));
        if peer.address == *address {
            self.view.moved.remove(id);
        } else {
            let printable = peer.address.chars().filter(|character| !character.is_control());
            self.view.moved.insert(*id, printable.take(PROBLEM_SIZE_MAX).collect());
        }
    }

    /// Notes that another server has no connection to this one any more.
    pub fn disconnected(&mut self, id: ServerId) {
        if self.view.configuration.contains(id) {
            self.records.journal.info(format!("server {id} has disconnected"));
        }
    }

    /// Notes a message of another server before the core handles it.
    pub fn received(&mut self, from: ServerId, message: &Message, now: Time) {
        let heard = &mut self.view.heard;
        let members = &self.view.configuration;
        // Strangers can use any number of ids.
        if members.contains(from) || heard.contains_key(&from) || heard.len() < PEERS_MAX {
            heard.insert(from, now);
        }
        // The first message of a leader arrives before this server follows it.
        if let Message::AppendEntries(append) = message {
            if self.view.leader.is_none_or(|leader| leader == from) {
                self.view.leader_commit = append.leader_commit;
            }
        }
        // A snapshot ends the whole lag of a follower at once, which is ready from then on.
        let may_jump = |one: &Replication| one.transfer == Some(CatchUp::Snapshot) || one.match_index.0 == 0;
        self.is_urgent |= self.view.replication.iter().any(|one| one.id == from && may_jump(one));
        self.view.elections.received(from, message);
    }

    /// Adds a line to the events and the log.
    pub fn info(&self, text: String) {
        self.records.journal.info(text);
    }

    /// Adds a warning to the events and the log.
    pub fn warn(&self, text: String) {
        self.records.journal.warn(text);
    }

    /// Does the same for a warning that must be seen even without a log.
    pub fn alert(&self, text: String) {
        self.records.journal.alert(text);
    }

    /// Notes why the messages of a server cannot be used.
    pub fn refused(&mut self, from: ServerId, problem: String) {
        if self.view.configuration.contains(from) {
            self.view.elections.note_problem(from, problem);
        }
    }

    /// Notes an output of the core.
    #[inline]
    pub fn observe(&mut self, core: &Raft, output: &Output) {
        events::note_output(&self.records.journal, output);
        self.view.elections.sent(core, output, self.now);
        match output {
            Output::PersistAmnesia { has_amnesia: false, .. } if core.was_put_back() => {
                let text = "too many voters were put back or damaged, so the cluster goes on with the most \
                            complete log that any of them has";
                self.alert(format!("acknowledged writes may be lost: {text}"));
                self.records.damage.note(text.into(), super::Fate::Lost);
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

    /// Notes a report of the store.
    pub fn observe_store(&mut self, event: &store::Event) {
        events::note_store(&self.records.journal, event);
        match event {
            store::Event::SpaceLow { .. } | store::Event::Full { .. } => self.view.is_disk_full = true,
            store::Event::SpaceBack => self.view.is_disk_full = false,
            store::Event::Damaged { reason, is_replaced } => {
                self.records.note_damage(reason.clone(), *is_replaced)
            }
            store::Event::Replaced { .. } if self.records.damage.note_replaced() => {
                self.info("a snapshot has replaced the damaged files".into());
            }
            store::Event::Scrubbed => self.records.damage.note_scrubbed(),
            _ => {}
        }
    }

    /// Notes a slow write to the log. Reports the first one, and then at most one in [`SLOW_DISK_REPORT_MS`].
    pub fn observe_slow_write(&mut self, took_ms: u64, now: Time) {
        if self.slow_disk_quiet_until.is_none_or(|end| now >= end) {
            self.slow_disk_quiet_until = Some(Time(now.0 + SLOW_DISK_REPORT_MS));
            self.records.journal.warn(format!(
                "the disk needed {took_ms} ms to store entries of the log: every write waits for this"
            ));
        }
    }

    /// Publishes the state if it is time. Must be called before the thread waits for an event, and
    /// [`Watcher::delayed`] must be awaited together with the event.
    pub fn refresh(&mut self, core: &Raft, now: Time, peers: &Peers, log: &LogSource) {
        self.core_deadline = core.deadline();
        self.is_urgent |= self.view.arrears != core.arrears();
        // A backup takes a missing entry after the snapshot for a sign of another history.
        self.is_urgent |= self.view.snapshot_index != core.status().snapshot_index;
        if self.is_urgent || now.0 >= self.published_at.0 + VIEW_INTERVAL_MS {
            if self.view.leaderless_since == Time(0) {
                self.view.leaderless_since = now;
            }
            self.update_view(core, log);
            if self.view.leader.is_none() {
                self.view.unreachable = peers.problems().into_iter().collect();
                self.explain_once(now);
            }
            self.records.publish(self.view.clone());
            self.published_at = now;
            self.is_urgent = false;
        } else {
            self.wake_soon();
        }
    }

    /// Lets [`Watcher::delayed`] return within [`VIEW_DELAY_MS`].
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
        view.arrears = core.arrears();
        view.campaign_obstacle = core.campaign_obstacle();
        view.next_campaign = view.leader.is_none().then(|| core.deadline()).flatten();
    }

    /// Logs why there is no leader, once until there is one.
    fn explain_once(&mut self, now: Time) {
        let leaderless_ms = now.0.saturating_sub(self.view.leaderless_since.0);
        let is_member = !self.view.configuration.servers.is_empty();
        if self.is_explained || !is_member {
            return;
        }
        if leaderless_ms < LEADERLESS_LOGGED_MS {
            // A server that is no voter gets no further event while there is no leader.
            return self.wake_soon();
        }
        self.is_explained = true;
        let explanation = Facts { view: &self.view, fault: None, now }.explain();
        if explanation.waits_for.is_some() {
            self.records.journal.warn(explanation.text());
        }
    }

    /// Waits until a delayed publication is due. May be cancelled.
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
    use crate::node::testing::configuration;
    use crate::raft::message::{AppendEntries, TimeoutNow};
    use crate::raft::{Index, Role, Term};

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
        watcher.view.configuration = Arc::new(configuration(&[Role::Voter; 2]));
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
