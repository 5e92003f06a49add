//! Initialises the Raft state machine from the term, vote, snapshot and log that a server has loaded from its
//! disk.
//!
//! This module handles the first input of the state machine, `Input::Start`. It first checks that the loaded
//! parts fit together: for example, that no entries are missing between the snapshot and the log, and that no
//! entry has a later term than the stored term. A server that ran on inconsistent files could break Raft's
//! guarantees, so such a start fails with an error and changes nothing.
//!
//! The module then restores the configuration (the membership list). At first only the snapshot counts as
//! committed. Without a snapshot, only entry 1 does, which is the initial configuration and is the same on
//! all servers unless it has term 0.
//!
//! Two rules keep the restarted server from voting too early:
//!
//! * A leader may hold a lease, during which it answers reads without contacting other servers. The lease
//!   relies on the followers' promise not to vote until it has expired. That promise is not stored on disk,
//!   so a restarted server refuses votes for the longest time that it could have promised.
//! * If files with votes or entries are damaged or missing, the server could vote twice in a term, or help to
//!   elect a leader that lacks committed entries. [`amnesia`](super::amnesia) then suspends its voting, and
//!   decides when it may vote again.
//!
//! Finally the server starts as a follower. The exception is a server that has always been the only member of
//! its cluster, which becomes leader at once.

use super::Raft;
use super::amnesia::has_no_log;
use super::configuration::Configuration;
use super::configuration_history::ConfigurationHistory;
use super::error::StepError;
use super::input::Start;
use super::log::{INDEX_MAX, RaftLog};
use super::output::{Output, Outputs};
use super::past_members::PastMembers;
use super::persistence::Persistence;
use super::planted::RaftDefect;
use super::snapshot::SnapshotSchedule;
use super::types::{EntryKind, Index, ServerId, Term};
use bytes::Bytes;

impl Raft {
    /// Handles `Input::Start`: validates the stored state, restores it, and starts the election timer.
    pub(super) fn start(&mut self, start: Start, out: &mut Outputs) -> Result<(), StepError> {
        if self.started {
            return Err(StepError::AlreadyStarted);
        }
        check(&start)?;
        self.configurations = configurations(&start)?;
        self.past_members = PastMembers::of(&start, self.options.id);
        let was_always_alone = was_always_alone(&start, &self.configurations, self.options.id);

        let had_amnesia = start.has_amnesia;
        let had_no_log = has_no_log(&start);
        let (snapshot_index, snapshot_term) = snapshot_position(&start);
        // The bootstrap entry at index 1 is committed by definition, because the log of every server in the
        // cluster begins with that entry. An entry of term 0 may differ from the leader's, which then
        // replaces it. cowsql writes such an entry when it forces a configuration onto a spare's empty log.
        let bootstrapped =
            start.snapshot.is_none() && start.log.header(Index(1)).is_some_and(|first| first.term > Term(0));
        self.commit_index = if bootstrapped { Index(1) } else { snapshot_index };
        self.applied_index = snapshot_index;
        self.snapshots = SnapshotSchedule::new(snapshot_index, start.snapshot_bytes);
        self.term = start.term;
        self.voted_for = start.voted_for;
        self.log = RaftLog::new(snapshot_index, snapshot_term, start.log);
        let lost_commit = start.recorded_commits.lost_commit;
        self.recall(start.recorded_commits);
        self.persistence = Persistence::new(self.log.last_index());
        self.started = true;
        self.inherit_promises();
        if start.has_lease_mark && !self.has(RaftDefect::StartIgnoresReadLeases) {
            self.read_leases.inherit(self.now);
        }
        self.restore_amnesia(had_amnesia, had_no_log);
        if start.has_losses && !self.configurations.current().is_sole_voter(self.options.id) {
            self.become_amnesiac(out);
        }
        if let Some(amnesia) = &mut self.amnesia {
            amnesia.lost_commit = lost_commit;
            // A host that gives up commits gets no amnesia as a precaution, so its mark stems from a loss.
            let has_losses = start.has_losses || had_no_log || lost_commit.is_some();
            amnesia.is_precaution = !has_losses && !self.options.gives_up_commits;
        }

        let configuration = self.configurations.current();
        if !configuration.servers.is_empty() {
            out.push(Output::ConfigurationChanged { configuration: configuration.clone() });
        }
        self.report_role(out);
        if self.commit_index > self.applied_index {
            out.push(Output::Commit { up_to: self.commit_index });
        }
        self.start_election_timer(was_always_alone, out);
        Ok(())
    }
}

impl Start {
    /// Whether the stored state shows that the cluster never had a server other than `id`, so that this
    /// server can lead without an election.
    pub fn was_always_alone(&self, id: ServerId) -> bool {
        let history = check(self).and_then(|()| configurations(self));
        history.is_ok_and(|history| was_always_alone(self, &history, id))
    }
}

/// Whether the cluster never had a second server: it still has its first configuration, or every
/// configuration in a complete log lists only this server. Such a log can have several configurations if a
/// recovery has forced one, as LXD does before the first start.
fn was_always_alone(start: &Start, history: &ConfigurationHistory, id: ServerId) -> bool {
    let is_alone = |payload: &Bytes| {
        Configuration::decode(payload.clone()).is_ok_and(|it| it.servers.iter().all(|server| server.id == id))
    };
    let is_alone_in_log = start.snapshot.is_none() && start.log.changes().all(|(_, change)| is_alone(change));
    history.current().servers.len() == 1 && (is_alone_in_log || history.current_index() <= Index(1))
}

fn snapshot_position(start: &Start) -> (Index, Term) {
    start.snapshot.as_ref().map_or((Index(0), Term(0)), |snapshot| (snapshot.index, snapshot.term))
}

/// Fails if the stored term, snapshot and log cannot all belong to the same history.
fn check(start: &Start) -> Result<(), StepError> {
    let (snapshot_index, snapshot_term) = snapshot_position(start);
    let first_index = start.log.first_index;
    for index in [first_index, snapshot_index] {
        // Half of the maximum leaves room for the entries of the log, so that sums of indexes do not
        // overflow.
        if index > Index(INDEX_MAX.0 / 2) {
            return Err(StepError::IndexOutOfRange(index));
        }
    }
    if first_index == Index(0) || (start.snapshot.is_some() && snapshot_index == Index(0)) {
        return Err(StepError::IndexOutOfRange(Index(0)));
    }
    let last_index = Index(start.log.next_index().0 - 1);
    if first_index > snapshot_index.next() {
        if start.snapshot.is_none() {
            return Err(StepError::NoBeginning { first_index });
        }
        return Err(StepError::GapAfterSnapshot { snapshot_index, first_index });
    }
    if last_index < snapshot_index {
        return Err(StepError::BehindSnapshot { snapshot_index, last_index });
    }
    let first = start.log.header(first_index);
    if start.snapshot.is_none() && first.is_some_and(|entry| entry.kind != EntryKind::Change) {
        return Err(StepError::NoBeginning { first_index });
    }
    if snapshot_term > start.term {
        let persisted_term = start.term;
        return Err(StepError::TermFromFuture { index: snapshot_index, term: snapshot_term, persisted_term });
    }
    for (index, entry) in start.log.headers() {
        if entry.term > start.term {
            return Err(StepError::TermFromFuture { index, term: entry.term, persisted_term: start.term });
        }
        if index == snapshot_index && entry.term != snapshot_term {
            return Err(StepError::SnapshotTermDiffers { index, snapshot_term, entry_term: entry.term });
        }
    }
    Ok(())
}

/// Decodes the configurations of the snapshot and the log. The configuration with the highest index is in
/// effect. Terms cannot decide that, because C dqlite writes a forced configuration with term 1, even after
/// entries of higher terms.
fn configurations(start: &Start) -> Result<ConfigurationHistory, StepError> {
    let mut history = ConfigurationHistory::default();
    let mut newest = Index(0);
    if let Some(snapshot) = &start.snapshot {
        // C dqlite 1.11 stored the configuration in effect in a snapshot, even if that configuration was
        // uncommitted and thus newer than the snapshot. Such a configuration is treated as if it had the
        // snapshot's own index.
        newest = snapshot.configuration_index.min(snapshot.index);
        history.push(newest, snapshot.configuration.clone());
    }
    for (index, payload) in start.log.changes().filter(|(index, _)| *index > newest) {
        let configuration = Configuration::decode(payload.clone());
        history.push(index, configuration.map_err(|source| StepError::Configuration { index, source })?);
    }
    Ok(history)
}
