//! Implements the leader's side of Raft replication: sends entries, heartbeats and snapshots to the
//! followers, and handles their replies (sections 3.5 and 10.2 of the Raft dissertation).
//!
//! The leader must bring every follower's log in line with its own, and must learn when a quorum has stored
//! an entry. Whenever entries are appended, a reply arrives or a heartbeat is due, `Raft::replicate_to`
//! decides what one follower gets next. That is a batch of entries from memory, a batch that must first be
//! read from disk, a snapshot if the log no longer has the needed entries, or an empty heartbeat. The
//! decision is based on the leader's [`FollowerProgress`] record of that follower. Servers with the role
//! *spare* hold no data, and get nothing unless they are being promoted to voter.
//!
//! A successful reply advances the follower's matching index, and may thereby commit entries. A rejection
//! makes the leader retry from an earlier index. If a follower rejects entries that it had already
//! acknowledged, its disk has lost data, and the leader stops counting that follower's earlier
//! acknowledgements.
//!
//! The module also runs the leader's timers. In particular, a leader that has not heard from a quorum for an
//! election timeout steps down, so that its clients look for another leader instead of waiting.

use super::input::PeerIdentity;
use super::leader::LeaderState;
use super::lease::LeaderLease;
use super::log::{ENTRY_HEADER_SIZE, RaftLog};
use super::message::{AppendEntries, AppendEntriesResult, Features, Message};
use super::output::{Output, Outputs};
use super::planted::RaftDefect;
use super::progress::{FollowerProgress, ReplicationMode};
use super::types::{Entry, Index, RaftRole, ServerId, Stamp, Term, Time};
use super::{Raft, StateData};
use crate::config::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX, CONTACT_CHECKS_MAX, INSTALL_SNAPSHOT_TIMEOUT_MS};

impl Raft {
    /// Sends new entries, and heartbeats that are due, to every server that replicates the log.
    pub(super) fn replicate(&mut self, out: &mut Outputs) {
        self.replicate_to_all(false, out);
    }

    /// Sends at least one message to every server that replicates the log, even if no heartbeat is due.
    pub(super) fn heartbeat(&mut self, out: &mut Outputs) {
        self.replicate_to_all(true, out);
    }

    fn replicate_to_all(&mut self, heartbeat: bool, out: &mut Outputs) {
        for n in 0..self.configurations.current().servers.len() {
            let id = self.configurations.current().servers[n].id;
            self.replicate_to(id, heartbeat, out);
        }
    }

    /// Sends the server `id` the entries or the snapshot that it needs next. With `heartbeat`, sends at least
    /// one message.
    pub(super) fn replicate_to(&mut self, id: ServerId, heartbeat: bool, out: &mut Outputs) {
        if self.has_fallen_silent() {
            return;
        }
        let readable = self.readable_index();
        let needs_round_markers = self.needs_round_markers(id);
        let StateData::Leader(leader) = &mut self.state else { return };
        let Some(server) = self.configurations.current().get(id) else { return };
        let promoted = leader.promotions.contains_key(&id);
        if id == self.options.id || (server.role == RaftRole::Spare && !promoted) {
            return;
        }
        let LeaderState { progress, leases, fast_heartbeats, .. } = &mut **leader;
        let Some(progress) = progress.get_mut(&id) else { return };
        let gets_fast_heartbeats =
            server.role == RaftRole::Voter && progress.has_quick_failover == Some(true);
        // Promise frequent messages only in `Pipeline` mode. A probe may lead to a snapshot, and heartbeats
        // behind a snapshot must wait for the follower's disk.
        let is_quick =
            fast_heartbeats.is_quick && gets_fast_heartbeats && progress.mode == ReplicationMode::Pipeline;
        let sender = Sender {
            log: &self.log,
            now: self.now,
            term: self.term,
            commit_index: self.commit_index,
            heartbeat_ms: progress.heartbeat_ms(self.options.heartbeat_timeout_ms),
            reading: self.reading.contains_key(&id),
            readable,
            needs_round_markers,
            is_quick,
            has_differences: self.difference_log_bytes_min.is_some(),
        };
        let reading = &mut self.reading;
        sender.run(progress, leases, heartbeat, |output| {
            let address = server.address.clone();
            out.push(match output {
                ToSend::Append(message) => {
                    Output::Send { to: id, address, message: Message::AppendEntries(message), after: None }
                }
                ToSend::Snapshot { index, is_difference } => {
                    Output::SendSnapshot { to: id, address, term: self.term, index, is_difference }
                }
                ToSend::FromDisk { first, last } => {
                    reading.insert(id, first);
                    Output::ReadEntries { to: id, first, last }
                }
            });
        });
    }

    /// Handles a follower's reply to AppendEntries or InstallSnapshot, and then continues everything that may
    /// have waited for that reply.
    pub(super) fn receive_append_result(
        &mut self,
        from: &PeerIdentity,
        result: &AppendEntriesResult,
        out: &mut Outputs,
    ) {
        self.note_lease_support(from.id, result.features.stamp().is_some());
        if result.term > self.term {
            self.adopt_term(result.term, out);
            return;
        }
        let is_stale = result.term < self.term && !self.has(RaftDefect::StaleResultCounts);
        if is_stale || !self.configurations.current().contains(from.id) {
            return;
        }
        self.note_staging_support(from.id, result.features.has_staging(), out);
        if result.features.has_amnesia() {
            self.call_roll_if_stuck();
        }
        let stamp = self.answered_stamp(result.features);
        // In the simulator, servers with this defect play the role of C dqlite, whose timeout for a snapshot
        // no reply extends.
        let waits_while_busy = !self.has(RaftDefect::NoLeaseSupport);
        let StateData::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(&from.id) else { return };
        let has_returned = progress.returns_with(result, self.now, self.options.heartbeat_timeout_ms);
        progress.answer_received();
        progress.last_contact = self.now;
        if result.is_busy() && waits_while_busy {
            progress.snapshot_advanced_at = Some(self.now);
        }
        progress.lacks_stamps = stamp.is_none();
        progress.has_amnesia = result.features.has_amnesia();
        progress.is_loading = result.features.is_loading();
        progress.avoids_staging = result.features.avoids_staging();
        progress.is_space_low = result.features.is_space_low();
        progress.has_quick_failover = Some(result.features.has_quick_failover());
        let trusted_stamp =
            if progress.has_amnesia || progress.loss_notice_due.is_some() { None } else { stamp };
        if let Some(stamp) = trusted_stamp {
            progress.stamp_returned(stamp, result.features.promise_ms());
        }
        // A C dqlite follower confirms reads by rejecting a round marker. That does not count if its log has
        // become shorter, because the follower may then also have forgotten a vote.
        if stamp.is_none() && result.last_index >= progress.match_index {
            progress.round_markers.refused(self.term, leader.leases.round(), result.rejected);
        }
        let is_refusal = result.rejected > Index(0);
        let has_lost_log = is_refusal && progress.proves_loss(result.rejected, result.last_index, stamp);
        let is_marker = progress.marker_refused(result.rejected);
        if has_lost_log && !self.has(RaftDefect::LossIgnored) {
            self.log_lost(from.id, result.last_index, out);
        } else if is_marker {
            // The rejection of a marker is expected, and says nothing about where the logs match.
        } else if is_refusal {
            self.append_refused(from.id, result, stamp);
        } else {
            self.append_succeeded(from.id, result.last_index, stamp, out);
        }
        self.find_gap(from.id, has_returned);
        let was_silent = self.has_fallen_silent();
        self.note_fast_heartbeat_reply();
        if was_silent {
            self.replicate(out);
        }
        self.notify_log_lost(from, out);
        self.confirm_reads(out);
        self.continue_transfer(from.id, out);
        self.replicate_to(from.id, false, out);
    }

    /// Returns the stamp of the message that a reply belongs to, or `None` if the follower runs C dqlite and
    /// repeats no stamps.
    fn answered_stamp(&mut self, features: Features) -> Option<Stamp> {
        if let Some(wrong) = self.wrongly_answered_stamp(features) {
            return Some(wrong);
        }
        let StateData::Leader(leader) = &self.state else { return None };
        // A stamp that this leader never issued counts as 0.
        features.stamp().map(|stamp| leader.leases.known(stamp))
    }

    fn append_refused(&mut self, id: ServerId, result: &AppendEntriesResult, stamp: Option<Stamp>) {
        let ignores_refusal = self.has(RaftDefect::PipelineIgnoresRefusal);
        let StateData::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(&id) else { return };
        // A reply with a stamp belongs to a heartbeat. Even if that heartbeat had the index of the snapshot,
        // its rejection is not a rejection of the snapshot.
        let of_heartbeat = stamp.is_some_and(|stamp| stamp > Stamp(0));
        if let (true, ReplicationMode::Snapshot { index, .. }) = (of_heartbeat, progress.mode) {
            // If the follower's log ends exactly with the snapshot, the snapshot is installed and the reply
            // to it was lost. Replies travel on a connection that the follower opens, so the leader is not
            // notified when that connection fails.
            if result.last_index == index && !progress.is_sending_snapshot {
                progress.connection_lost(self.now, self.options.heartbeat_timeout_ms);
            }
            return;
        }
        if !(progress.mode == ReplicationMode::Pipeline && ignores_refusal) {
            let heartbeat_ms = self.options.heartbeat_timeout_ms;
            progress.rejected(self.now, heartbeat_ms, result.rejected, result.last_index);
        }
    }

    fn append_succeeded(&mut self, id: ServerId, stored: Index, stamp: Option<Stamp>, out: &mut Outputs) {
        let late_counts = self.has(RaftDefect::AnswerBeforeLossCounts);
        let StateData::Leader(leader) = &mut self.state else { return };
        // Find the first entry of this leader's term. A sole voter starts its leadership without appending an
        // entry, so its `term_start` is still an entry of an earlier term.
        let own_entries = match self.log.term_at(leader.term_start) {
            Some(term) if term < self.term => leader.term_start.next(),
            _ => leader.term_start,
        };
        let newest = leader.leases.newest();
        let Some(progress) = leader.progress.get_mut(&id) else { return };
        // Limit the reported index. The follower may have a longer log than the leader, with entries of an
        // earlier term. And a follower that has lost its log but does not know that yet may acknowledge only
        // entries that were committed without it.
        let is_unaware_of_loss = progress.loss_notice_due.is_some();
        let last = stored.min(if is_unaware_of_loss { self.commit_index } else { self.log.last_index() });
        let has_risen = match stamp {
            Some(stamp) if !late_counts && progress.may_precede_loss(stamp, last, newest) => false,
            Some(_) => progress.succeeded(last),
            // C dqlite reports the end of its whole log, even if the last entries do not match the leader's.
            None => progress.succeeded_with_tail(last, own_entries),
        };
        let trailing = self.options.snapshot_trailing;
        progress.caught_up_with(Index(self.log.last_index().0.saturating_sub(trailing)));
        if has_risen {
            progress.match_index_rose(newest);
            self.commit_by_counting(out);
        }
        self.promote_if_caught_up(id, out);
    }

    /// Handles the discovery that the follower `id` has lost entries that it had acknowledged. Warns the
    /// caller, resets the follower's progress, and schedules the notice that gives the follower amnesia.
    fn log_lost(&mut self, id: ServerId, stored: Index, out: &mut Outputs) {
        let StateData::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(&id) else { return };
        out.push(Output::LogLost { id, acknowledged: progress.match_index, stored });
        progress.log_lost(leader.leases.newest(), stored);
        leader.leases.next_stamp(self.now);
        progress.loss_notice_due = (!progress.lacks_stamps).then_some(self.now);
    }

    /// Handles the loss of messages to the server `id`. If the connection to a voter has closed, that voter
    /// is about to campaign. So it gets a heartbeat at once, which goes out on the next connection.
    pub(super) fn peer_unreachable(&mut self, id: ServerId, out: &mut Outputs) {
        let StateData::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(&id) else { return };
        let was_following = progress.mode == ReplicationMode::Pipeline;
        progress.connection_lost(self.now, self.options.heartbeat_timeout_ms);
        if was_following && self.configurations.current().is_voter(id) {
            self.replicate_to(id, true, out);
        }
    }

    /// Handles `Input::Contact`: a long message to or from the server `id` is making progress.
    ///
    /// Transmitting a single large entry can take longer than an election timeout, and heartbeats wait behind
    /// that entry. So progress counts as a sign of life on both sides: the follower does not campaign, and
    /// the leader does not step down. Progress acknowledges no entries and renews no lease.
    pub(super) fn contact(&mut self, id: ServerId) {
        let wrongly_renews_lease = self.has(RaftDefect::ContactRenewsLease);
        match &mut self.state {
            StateData::Leader(leader) => {
                let newest = leader.leases.newest();
                let Some(progress) = leader.progress.get_mut(&id) else { return };
                progress.last_contact = self.now;
                progress.last_flow = self.now;
                // A leader whose messages are accepted, but which never gets a reply, must give up
                // eventually.
                progress.is_active |= progress.checks_since_answer < CONTACT_CHECKS_MAX;
                // A snapshot can take any time, and no reply is possible before its end. A leader that needs
                // this follower for its quorum would otherwise abort every attempt to send the snapshot.
                if progress.is_sending_snapshot {
                    progress.is_active = true;
                    progress.snapshot_advanced_at = Some(self.now);
                }
                if wrongly_renews_lease {
                    progress.answered_stamp = newest;
                }
                self.note_fast_heartbeat_reply();
            }
            StateData::Follower(follower) => {
                if follower.leader.as_ref().is_some_and(|leader| leader.id == id) {
                    follower.connection_lost = false;
                    self.heard_from_leader();
                }
            }
            StateData::Candidate(_) => {}
        }
    }

    pub(super) fn snapshot_sent(&mut self, to: ServerId, ok: bool) {
        let StateData::Leader(leader) = &mut self.state else { return };
        if let Some(progress) = leader.progress.get_mut(&to) {
            progress.is_sending_snapshot = false;
            progress.last_contact = self.now;
            if ok {
                progress.snapshot_sent();
            } else {
                progress.snapshot_failed(self.now, self.options.heartbeat_timeout_ms);
            }
        }
    }

    /// Runs the leader's timers: the quorum check, heartbeats, and the timeouts of promotions and snapshots.
    pub(super) fn leader_tick(&mut self, out: &mut Outputs) {
        self.check_quorum(out);
        self.fast_heartbeat_tick(out);
        self.promotion_tick(out);
        self.confirm_reads(out);
        if let StateData::Leader(leader) = &mut self.state {
            for progress in leader.progress.values_mut() {
                let ReplicationMode::Snapshot { since, .. } = progress.mode else { continue };
                let advanced_at = progress.snapshot_advanced_at.unwrap_or(since);
                if self.now.0 >= advanced_at.0 + INSTALL_SNAPSHOT_TIMEOUT_MS {
                    progress.messages_lost();
                }
            }
        }
        self.replicate(out);
    }

    /// Steps down if no quorum has replied for an election timeout, so that clients look for another leader
    /// (dissertation 6.2).
    fn check_quorum(&mut self, out: &mut Outputs) {
        let StateData::Leader(leader) = &mut self.state else { return };
        let election_ms = self.options.election_timeout_ms;
        let heartbeat_ms = self.options.heartbeat_timeout_ms;
        if self.now.0 < leader.quorum_checked.0 + election_ms {
            return;
        }
        // If this process was paused, replies may be waiting to be read. Postpone the check by one heartbeat
        // interval, but only once.
        let has_just_resumed = self.now.0 < self.resumed_at.0 + heartbeat_ms;
        if has_just_resumed && !std::mem::replace(&mut leader.is_check_postponed, true) {
            leader.quorum_checked = Time((self.now.0 + heartbeat_ms).saturating_sub(election_ms));
            return;
        }
        leader.is_check_postponed = false;
        leader.quorum_checked = self.now;
        let configuration = self.configurations.current();
        let own_id = self.options.id;
        let heard = |id: ServerId| id == own_id || leader.progress.get(&id).is_some_and(|p| p.is_active);
        let contacts = configuration.voters().filter(|voter| heard(voter.id)).count();
        let quorum = configuration.quorum();
        for progress in leader.progress.values_mut() {
            progress.checks_since_answer = progress.checks_since_answer.saturating_add(1);
            if !std::mem::take(&mut progress.is_active) {
                progress.forget_fetched();
            }
        }
        if contacts < quorum {
            self.step_down(out);
        }
    }

    /// Returns the time at which the next of the leader's timers expires.
    pub(super) fn leader_deadline(&self, leader: &LeaderState) -> Option<Time> {
        let configuration = self.configurations.current();
        let own_id = self.options.id;
        let is_silent = self.has_fallen_silent();
        let heartbeats = configuration.servers.iter().filter_map(|server| {
            let promoted = leader.promotions.contains_key(&server.id);
            if is_silent || server.id == own_id || (server.role == RaftRole::Spare && !promoted) {
                return None;
            }
            let progress = leader.progress.get(&server.id)?;
            let heartbeat_ms = progress.heartbeat_ms(self.options.heartbeat_timeout_ms);
            Some(progress.last_send.map_or(self.now, |sent| Time(sent.0 + heartbeat_ms)))
        });
        let quorum_check = (!configuration.is_sole_voter(own_id))
            .then_some(Time(leader.quorum_checked.0 + self.options.election_timeout_ms));
        let others = [quorum_check, self.promotion_deadline(leader), self.fast_heartbeat_deadline(leader)];
        heartbeats.chain(others.into_iter().flatten()).min()
    }
}

/// Action that [`Sender`] has chosen for a follower.
enum ToSend {
    Append(AppendEntries),
    Snapshot {
        index: Index,
        is_difference: bool,
    },
    /// Entries that must be read from the disk before they can be sent.
    FromDisk {
        first: Index,
        last: Index,
    },
}

/// The parts of the leader's state that are needed to decide what one follower gets next.
struct Sender<'a> {
    log: &'a RaftLog,
    now: Time,
    term: Term,
    commit_index: Index,
    heartbeat_ms: u64,
    /// Whether entries for this follower are currently being read from the disk.
    reading: bool,
    /// Last index that may be read from the disk.
    readable: Index,
    /// Whether this follower can confirm reads only by rejecting round markers, because it runs C dqlite.
    needs_round_markers: bool,
    /// Whether the messages promise this follower that the next message follows soon (quick failover).
    is_quick: bool,
    /// Whether catch-up by difference is enabled on this leader.
    has_differences: bool,
}

impl Sender<'_> {
    fn run(
        &self,
        progress: &mut FollowerProgress,
        leases: &mut LeaderLease,
        heartbeat: bool,
        mut send: impl FnMut(ToSend),
    ) {
        if progress.differences.gap.is_some() {
            return;
        }
        if let Some(index) = progress.differences.chosen.take() {
            self.send_snapshot(Some(index), progress, leases, &mut send);
        }
        let due = |sent: Time| self.now.0 >= sent.0 + self.heartbeat_ms;
        // The bytes of a snapshot serve as heartbeats while they flow. Real heartbeats would wait behind the
        // snapshot, and overflow the queue during a long transfer.
        if progress.is_sending_snapshot && progress.snapshot_advanced_at.is_some_and(|at| !due(at)) {
            progress.last_send = progress.last_send.max(progress.snapshot_advanced_at);
            return;
        }
        let again = progress.last_send.is_none_or(due);
        let mut heartbeat = heartbeat || again;
        let mut reading = self.reading;
        if self.needs_round_markers
            && let Some(index) = progress.round_marker(self.term, leases.round(), self.now, self.heartbeat_ms)
        {
            send(ToSend::Append(self.message(index, self.term, Vec::new(), leases)));
        }
        if again && progress.lacks_stamps && progress.needs_marker() {
            let index = progress.marker_sent(self.now);
            send(ToSend::Append(self.message(index, self.term, Vec::new(), leases)));
            return;
        }
        loop {
            let may_send = progress.may_send();
            let probe = may_send && matches!(progress.mode, ReplicationMode::Probe { .. });
            let news = may_send && progress.next_index <= self.log.last_index();
            // A probe is useful even without entries, because the reply shows where the logs match.
            if !(heartbeat || probe || news) {
                return;
            }
            let in_snapshot = matches!(progress.mode, ReplicationMode::Snapshot { .. });
            let prev = if in_snapshot { None } else { progress.prev_in(self.log) };
            // A follower that accepts differences gets no snapshot file here. Its reply to the heartbeat
            // below starts the difference.
            let needs_file =
                prev.is_none() && !(self.has_differences && progress.differences.replace_snapshots());
            if needs_file && progress.may_send_snapshot(self.now) && !self.awaits_snapshot(progress) {
                self.send_snapshot(None, progress, leases, &mut send);
                continue;
            }
            // The entries of a probe are sent again only when the reply is overdue, not with every heartbeat.
            let pipeline = progress.mode == ReplicationMode::Pipeline;
            let with_entries = may_send || (again && !pipeline);
            let send_from = if with_entries || pipeline { prev } else { None };
            let Some((prev_index, prev_term)) = send_from else {
                // No entries can be sent, typically because the follower needs entries that are only in the
                // snapshot. A heartbeat shows whether the follower is alive, which is worth knowing before a
                // snapshot is sent. The heartbeat's `prev_index` is an entry of this term, so a C dqlite
                // follower that accepts the heartbeat has no entries of another leader after that index.
                if heartbeat || probe {
                    let prev_index = self.log.last_index();
                    let prev_term = self.log.last_term();
                    progress.heartbeat_sent(self.now, prev_index, prev.is_some());
                    send(ToSend::Append(self.message(prev_index, prev_term, Vec::new(), leases)));
                }
                return;
            };
            let from_memory = !with_entries || self.has_in_memory(progress);
            if !from_memory && !reading && progress.may_read(self.now) {
                reading = true;
                // The read may include entries that are still in memory. More entries are evicted during the
                // read, so a follower that got only the already evicted entries would never catch up while
                // clients write.
                let last = self.readable.max(progress.next_index);
                send(ToSend::FromDisk { first: progress.next_index, last });
            }
            if !from_memory && !heartbeat {
                return;
            }
            let with_entries = with_entries && from_memory;
            let (entries, size) = if with_entries { self.batch(progress) } else { (Vec::new(), 0) };
            progress.append_sent(self.now, Index(prev_index.0 + entries.len() as u64), size);
            send(ToSend::Append(self.message(prev_index, prev_term, entries, leases)));
            heartbeat = false;
        }
    }

    /// Sends the difference that ends at the index `difference`, or the snapshot on disk if `difference` is
    /// `None`.
    fn send_snapshot(
        &self,
        difference: Option<Index>,
        progress: &mut FollowerProgress,
        leases: &mut LeaderLease,
        send: &mut impl FnMut(ToSend),
    ) {
        let index = difference.unwrap_or(self.log.snapshot_index());
        self.send_term_starts(index, progress, leases, send);
        progress.snapshot_started(self.now, index);
        send(ToSend::Snapshot { index, is_difference: difference.is_some() });
    }

    /// Sends one heartbeat for the first entry of each term in a snapshot, as far as the follower's log may
    /// differ there. The follower can then detect that the snapshot contradicts its committed entries; see
    /// [`lost_commits`](super::lost_commits). C dqlite followers get no such heartbeats, because they may
    /// abort their process on a contradiction.
    fn send_term_starts(
        &self,
        last: Index,
        progress: &mut FollowerProgress,
        leases: &mut LeaderLease,
        send: &mut impl FnMut(ToSend),
    ) {
        if progress.has_amnesia || progress.lacks_stamps {
            return;
        }
        let mut starts = self.log.term_starts(last);
        starts.retain(|(index, _)| *index > progress.match_index);
        for (index, term) in starts {
            progress.message_sent(self.now);
            send(ToSend::Append(self.message(index, term, Vec::new(), leases)));
        }
    }

    /// Whether the follower must skip a staged commit that the current snapshot does not contain yet, and so
    /// has to wait for a newer snapshot.
    fn awaits_snapshot(&self, progress: &FollowerProgress) -> bool {
        let staged_commit = self.log.last_staged_commit();
        progress.must_skip(staged_commit) && self.log.snapshot_index() < staged_commit
    }

    fn has_in_memory(&self, progress: &FollowerProgress) -> bool {
        !self.log.is_evicted(progress.next_index) || !progress.fetched().is_empty()
    }

    /// Returns the entries for the next AppendEntries, and their size in bytes.
    fn batch(&self, progress: &FollowerProgress) -> (Vec<Entry>, usize) {
        // Stop before a staged commit until the follower has shown whether it can apply one. This shortens
        // only probes, because a follower in any other mode has already replied.
        let may_get = |entry: &&Entry| progress.has_staging.is_some() || !entry.is_staged_commit();
        match progress.fetched() {
            [] => batch(self.log.entries_from(progress.next_index).take_while(may_get)),
            fetched => batch(fetched.iter().take_while(may_get)),
        }
    }

    fn message(
        &self,
        prev_index: Index,
        prev_term: Term,
        entries: Vec<Entry>,
        leases: &mut LeaderLease,
    ) -> AppendEntries {
        // `leader_commit` is limited to the end of the message. A C dqlite follower commits every entry that
        // it stores up to `leader_commit`, even stale entries of another leader beyond the message.
        let end = Index(prev_index.0 + entries.len() as u64);
        let stamp = leases.stamp(self.now).marked(end < self.commit_index);
        AppendEntries {
            term: self.term,
            prev_index,
            prev_term,
            leader_commit: self.commit_index.min(end),
            entries,
            stamp: if self.is_quick { stamp.quick() } else { stamp },
        }
    }
}

/// Takes as many entries from the front of `from` as fit into one message, and returns them with their size
/// in bytes. A single entry may exceed the limit.
fn batch<'a>(from: impl Iterator<Item = &'a Entry>) -> (Vec<Entry>, usize) {
    let mut size = 0;
    let mut entries = Vec::new();
    for entry in from.take(APPEND_ENTRIES_MAX) {
        let more = entry.payload.len() + ENTRY_HEADER_SIZE;
        if !entries.is_empty() && size + more > APPEND_BYTES_MAX {
            break;
        }
        size += more;
        entries.push(entry.clone());
    }
    (entries, size)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::EntryKind;

    /// Returns the number and the size of the entries in the first message. The sizes include the headers.
    fn first_batch(sizes: &[usize]) -> (usize, usize) {
        let payload = |size: &usize| vec![0; size - ENTRY_HEADER_SIZE].into();
        let entry = |size| Entry { term: Term(1), kind: EntryKind::Command, payload: payload(size) };
        let entries: Vec<Entry> = sizes.iter().map(entry).collect();
        let (entries, size) = batch(entries.iter());
        (entries.len(), size)
    }

    #[test]
    fn a_message_is_filled_up_to_its_limit_and_a_larger_entry_is_sent_alone() {
        let half = APPEND_BYTES_MAX / 2;
        let large = APPEND_BYTES_MAX + 8;
        assert_eq!(first_batch(&[half, half, 24]), (2, APPEND_BYTES_MAX));
        assert_eq!(first_batch(&[half, half + 8, 24]), (1, half));
        assert_eq!(first_batch(&[large, 24]), (1, large));
    }
}
