//! Implements the Raft consensus algorithm for one server, as a state machine without clock, I/O or threads.
//!
//! This state machine, [`Raft`], is called the *[Raft core]*. Consensus bugs depend on rare orders of
//! messages, timeouts and crashes, which a test with real sockets and disks cannot reproduce. The Raft core
//! therefore performs no action itself. Its caller passes one [`Input`] at a time to [`Raft::step`], for
//! example a message from another server. The Raft core returns [`Output`]s, such as a message to send or
//! entries to write, and the caller carries them out in order before the next step. In a running node the
//! caller is `node::replica` (the *[replica]*). In tests it is a simulator, which can replay any failure from
//! a seed.
//!
//! The algorithm follows Diego Ongaro's dissertation "Consensus: Bridging Theory and Practice". Comments cite
//! its sections in the form "dissertation 3.6.2". Messages and membership rules are compatible with [C
//! dqlite], Canonical's original C implementation, so that one cluster can mix both implementations.
//!
//! # Rules
//!
//! * **The Raft core is deterministic.** The options, the random seed and the inputs determine the outputs.
//!   The simulator checks this by running every seed twice. For that reason the code here uses no
//!   floating-point numbers and does not iterate over hash maps.
//! * **Time is an input.** `now` counts milliseconds and never decreases. A node takes the time from
//!   `CLOCK_BOOTTIME`, which keeps running while the machine is suspended. Otherwise a leader could wake up
//!   and answer reads as if no time had passed, although another leader was elected long ago.
//! * **Durability is explicit.** Every disk request has a sequence number, and the caller reports up to which
//!   number the requests are durable. [`output`] describes which actions wait for that report.
//! * **Every input is allowed in every state.** If an input is invalid, `step` returns a [`StepError`] and
//!   leaves the state unchanged. Assertions check only the logic of the Raft core itself, and stay enabled in
//!   release builds.
//! * **A configuration (the list of servers and their roles) takes effect when its entry is appended**, not
//!   when the entry is committed. If the entry is truncated, the previous configuration applies again
//!   (dissertation 4.1).
//!
//! # Submodules
//!
//! | subject | module | job |
//! |---|---|---|
//! | interface | `input`, `output`, `error` | the arguments and results of `step` |
//! | | `options`, `types`, `message` | settings, basic types, and the messages between servers |
//! | | `report`, `follower_lag` | diagnostics, such as whether a follower is up to date |
//! | startup | `start`, `stored_log` | restoring the state that was loaded from disk |
//! | elections | `election`, `rng` | votes, pre-votes and randomised timers |
//! | | `quick_failover` | detecting a dead leader sooner, with frequent heartbeats |
//! | | `forced_entry` | votes for a log that a recovery has made look newer |
//! | replication | `leader`, `barrier` | appending commands and no-op entries on the leader |
//! | | `replication`, `progress` | sending entries, and tracking the log of each follower |
//! | | `reply_counter` | matching C dqlite's replies, which have no request id, to requests |
//! | | `follower` | receiving entries and snapshots |
//! | | `commit` | advancing the commit index |
//! | | `announced_commits` | a follower's use of a commit index that its caller supplies |
//! | | `staging` | large transactions that span several entries |
//! | storage | `log`, `read_back` | the log in memory, and entries that are only on disk |
//! | | `persistence`, `disk_full` | disk requests in flight, and running out of space |
//! | snapshots | `snapshot`, `snapshot_sizing` | when to take a snapshot, and how much log to keep |
//! | | `difference` | when to send only changed database pages instead of a snapshot |
//! | membership | `configuration`, `configuration_history` | the current and the earlier configurations |
//! | | `membership`, `promotion` | changing the configuration, and transferring leadership |
//! | reads | `lease` | linearizable reads on the leader |
//! | | `round_marker` | confirming leadership for a read when followers run C dqlite |
//! | | `read_leases` | delaying commits that would make a client's cached data stale |
//! | lost data | `amnesia` | keeping a server that lost data from voting until that is safe |
//! | | `roll_call` | electing a leader when too few voters have intact data |
//! | | `roll_call_rules` | deciding whether a roll call has found the most complete log |
//! | | `newest_configuration` | remembering a configuration that the log has lost |
//! | | `lost_commits` | detecting a leader that lacks committed entries |
//! | | `past_members` | recording all past members, to recognise servers of another cluster |
//! | tests | `planted` | deliberate bugs that the simulator must find |
//!
//! [Raft core]: ../../docs/internals/glossary.md#raft-core
//! [replica]: ../../docs/internals/glossary.md#replica
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

pub mod amnesia;
mod announced_commits;
mod barrier;
mod commit;
pub mod configuration;
mod configuration_history;
mod difference;
mod disk_full;
mod election;
mod error;
mod follower;
mod follower_lag;
mod forced_entry;
pub mod input;
mod leader;
pub mod lease;
mod log;
pub mod lost_commits;
mod membership;
pub mod message;
pub mod newest_configuration;
mod options;
pub mod output;
mod past_members;
mod persistence;
mod planted;
mod progress;
mod promotion;
mod quick_failover;
mod read_back;
pub mod read_leases;
mod replication;
mod reply_counter;
mod report;
mod rng;
mod roll_call;
mod roll_call_rules;
mod round_marker;
mod snapshot;
mod snapshot_sizing;
mod staging;
mod start;
mod stored_log;
pub mod types;

pub use configuration::{Configuration, ConfiguredServer};
pub use difference::LogGap;
pub use election::TERM_MAX;
pub use error::StepError;
pub use follower_lag::FollowerLag;
pub use input::{Input, MembershipChange, PeerIdentity, SnapshotPoint, Start};
pub use log::EntryHeader;
pub use lost_commits::RecordedCommits;
pub use message::{Message, SnapshotData, SnapshotSource};
pub use newest_configuration::LoggedConfiguration;
pub use options::{RaftOptions, TrailingStrategy};
pub use output::{Output, Outputs, RaftRefusal, ServerState};
#[doc(hidden)]
pub use planted::RaftDefect;
pub use report::{CampaignObstacle, CatchUp, Replication, VoteObstacle};
pub use roll_call_rules::RollCallObstacle;
pub use staging::STAGED_COMMIT_HEAD;
pub use stored_log::StoredLog;
#[cfg(feature = "internals")]
pub use types::Stamp;
pub use types::{Entry, EntryKind, Index, RaftRole, Seq, ServerId, Term, Time, Token};

use crate::config::{PEER_STEP_MAX, PEER_TERM_MAX};
use amnesia::Amnesia;
use configuration_history::ConfigurationHistory;
use election::{CandidateState, ElectionTimer, FollowerState};
use follower::Installation;
use follower_lag::Completeness;
use leader::LeaderState;
use log::RaftLog;
use lost_commits::LostCommits;
use membership::LeadershipTransfer;
use past_members::PastMembers;
use persistence::Persistence;
use quick_failover::SilenceHistory;
use read_leases::GrantedReadLeases;
use rng::Rng;
use roll_call::RollCallState;
use snapshot::SnapshotSchedule;
use std::collections::{BTreeMap, BTreeSet};

/// The Raft state machine of one server, called the Raft core. Drive it with [`Raft::step`].
#[derive(Debug, Clone)]
pub struct Raft {
    options: RaftOptions,
    rng: Rng,
    started: bool,
    now: Time,
    /// Time of the first input after the process was last paused, as shown by a long gap between inputs.
    resumed_at: Time,
    /// Time before which this server grants no vote, because a leader's [`lease`] may depend on that promise.
    promised_until: Time,
    term: Term,
    voted_for: Option<ServerId>,
    state: StateData,
    /// State, term and leader that [`Output::RoleChanged`] last reported to the caller.
    reported_role: Option<(ServerState, Term, Option<PeerIdentity>)>,
    timer: ElectionTimer,
    silence_history: SilenceHistory,
    /// Time at which a message from a leader, or a part of a long message, last arrived.
    last_contact: Option<Time>,
    /// Present while this server may have forgotten votes or acknowledged entries; see [`amnesia`].
    amnesia: Option<Amnesia>,
    /// Whether [`Output::HistoriesDiffer`] has been emitted. That output is emitted only once.
    has_reported_foreign_history: bool,
    roll_call: RollCallState,
    /// Configuration that the previous process has saved; see [`newest_configuration`].
    saved_configuration: LoggedConfiguration,
    lost_commits: LostCommits,
    completeness: Completeness,
    /// Other servers that are known to observe the voting rule on which a [`lease`] depends.
    lease_supporters: BTreeSet<ServerId>,
    /// For each compared voter, whether its pre-vote counts after a recovery; see [`forced_entry`].
    counted_voters: BTreeMap<ServerId, bool>,
    read_leases: GrantedReadLeases,
    transfer: Option<LeadershipTransfer>,
    log: RaftLog,
    persistence: Persistence,
    configurations: ConfigurationHistory,
    past_members: PastMembers,
    commit_index: Index,
    /// Term and index of the newest entry that [`Input::Committed`] has reported while that term was current.
    announced: (Term, Index),
    applied_index: Index,
    /// Highest applied index that is not in the middle of a staged transaction; see [`Raft::settled_index`].
    settled_index: Index,
    /// Index before the first piece of an unfinished staged transaction, as reported by [`Input::Staging`].
    staging_after: Option<Index>,
    /// Whether this server asks leaders not to stage transactions; see [`Raft::with_staging_avoided`].
    avoids_staging: bool,
    snapshots: SnapshotSchedule,
    /// Followers for which [`Output::ReadEntries`] is outstanding, each with the first requested index. The
    /// map is not part of the leader state, because a read may complete after this server has stepped down.
    reading: BTreeMap<ServerId, Index>,
    /// Time at which a client last asked for committed entries ([`Input::LogFollowed`]).
    followed_at: Option<Time>,
    /// Smallest amount of log, in bytes, that catch-up by [`difference`] may replace. `None` if this server
    /// neither sends nor accepts differences.
    difference_log_bytes_min: Option<u64>,
    installation: Option<Installation>,
    /// Time at which appends are retried after the disk was full; `None` while appends are not suspended.
    disk_retry_at: Option<Time>,
    /// Newest snapshot from a leader that arrived while another snapshot was being installed or written.
    next_installation: Option<(PeerIdentity, message::InstallSnapshot)>,
    defect: Option<planted::RaftDefect>,
}

/// State of a server (dissertation figure 3.3), together with the data that is valid only in that state.
#[derive(Debug, Clone)]
enum StateData {
    Follower(FollowerState),
    Candidate(CandidateState),
    Leader(Box<LeaderState>),
}

/// Summary of a server's state, as returned by [`Raft::status`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus<'a> {
    /// Whether the server is a follower, a candidate or the leader.
    pub state: ServerState,
    /// Current term.
    pub term: Term,
    /// Candidate for which the server has voted in the current term.
    pub voted_for: Option<ServerId>,
    /// Leader of the current term, if the server knows it.
    pub leader: Option<ServerId>,
    /// Index of the newest entry, durable or not.
    pub last_index: Index,
    /// Term of the entry at `last_index`.
    pub last_term: Term,
    /// Highest index that is durable on this server.
    pub persisted_index: Index,
    /// Highest index known to be committed.
    pub commit_index: Index,
    /// Highest index that the caller has applied to the databases.
    pub applied_index: Index,
    /// Last index of the newest snapshot; 0 without one.
    pub snapshot_index: Index,
    /// Index of the oldest entry in the log, or of the next one if the log is empty.
    pub first_index: Index,
    /// Configuration in effect, committed or not. Empty if the server has not received any configuration yet.
    pub configuration: &'a Configuration,
}

impl Raft {
    /// Creates a Raft core, whose first input must be [`Input::Start`]. `seed` determines the random election
    /// timeouts and nonces.
    pub fn new(options: RaftOptions, seed: u64) -> Raft {
        Raft {
            options,
            rng: Rng::new(seed),
            started: false,
            now: Time(0),
            resumed_at: Time(0),
            promised_until: Time(0),
            term: Term(0),
            voted_for: None,
            state: StateData::Follower(FollowerState::default()),
            reported_role: None,
            timer: ElectionTimer::default(),
            silence_history: SilenceHistory::default(),
            last_contact: None,
            amnesia: None,
            has_reported_foreign_history: false,
            roll_call: RollCallState::default(),
            saved_configuration: LoggedConfiguration::default(),
            lost_commits: LostCommits::default(),
            completeness: Completeness::default(),
            lease_supporters: BTreeSet::new(),
            counted_voters: BTreeMap::new(),
            read_leases: GrantedReadLeases::default(),
            transfer: None,
            log: RaftLog::default(),
            persistence: Persistence::default(),
            configurations: ConfigurationHistory::default(),
            past_members: PastMembers::default(),
            commit_index: Index(0),
            announced: (Term(0), Index(0)),
            applied_index: Index(0),
            settled_index: Index(0),
            staging_after: None,
            avoids_staging: false,
            snapshots: SnapshotSchedule::default(),
            reading: BTreeMap::new(),
            followed_at: None,
            difference_log_bytes_min: None,
            installation: None,
            disk_retry_at: None,
            next_installation: None,
            defect: None,
        }
    }

    /// Handles one input at the time `now`, and appends the resulting actions to `out`. If the input is
    /// invalid, returns an error and leaves the state unchanged.
    pub fn step(&mut self, now: Time, input: Input, out: &mut Outputs) -> Result<(), StepError> {
        if now < self.now {
            return Err(StepError::ClockWentBack { before: self.now, now });
        }
        let before = (self.now, self.resumed_at);
        // A leader gets an input at least once in each heartbeat interval, so a much longer gap means that
        // the process was paused.
        if now.0 > self.now.0 + 2 * self.options.heartbeat_timeout_ms {
            self.resumed_at = now;
        }
        self.now = now;
        let result = self.handle(input, out);
        if result.is_err() {
            (self.now, self.resumed_at) = before;
        }
        self.evict();
        self.check_invariants();
        result
    }

    fn handle(&mut self, input: Input, out: &mut Outputs) -> Result<(), StepError> {
        match input {
            Input::Start(start) => self.start(start, out)?,
            _ if !self.started => return Err(StepError::NotStarted),
            Input::Tick => self.tick(out),
            Input::Receive { from, message } => {
                self.evict_unapplied();
                self.receive(from, message, out);
            }
            Input::PeerUnreachable { id } => self.peer_unreachable(id, out),
            Input::Contact { id } => self.contact(id),
            Input::ConnectionLost { leader } => self.connection_lost(leader),
            Input::CampaignEarly => self.campaign_soon(),
            Input::ClaimedByOtherCluster => self.yield_to_other_cluster(out),
            Input::LeftOut => self.become_follower(None, out),
            Input::Persisted { seq } => self.persisted(seq, out)?,
            Input::DiskFailed { seq } => self.disk_failed(seq, out)?,
            Input::DiskFull { seq, stored } => self.disk_full(seq, stored, out)?,
            Input::Propose { token, commands } => self.propose(token, commands, out)?,
            Input::Read { token } => self.read(token, false, out),
            Input::ReadLease { token } => self.read(token, true, out),
            Input::HoldCommits { from } => self.hold_commits(from, out),
            Input::Change { token, change } => self.change(token, change, out)?,
            Input::Transfer { token, to } => self.start_transfer(token, to, out),
            Input::Staging { after } => self.staging_after = after,
            Input::Applied { index } => self.applied(index, out)?,
            Input::SnapshotTaken { index, size_bytes, log_bytes_due } => {
                self.snapshot_taken(index, size_bytes, log_bytes_due, out)?;
            }
            Input::SnapshotFailed { index } => self.snapshot_failed(index, out)?,
            Input::RetrySnapshot => self.retry_snapshot(out),
            Input::RenewSnapshot { through } => self.renew_snapshot(through, out),
            Input::LogRemoved { through } => self.log_removed(through),
            Input::Space { is_low } => {
                self.snapshots.set_space_low(is_low);
                if is_low {
                    self.retry_snapshot(out);
                }
            }
            Input::CloseGap { id, by_difference } => self.close_gap(id, by_difference, out),
            Input::SnapshotSent { to, ok } => self.snapshot_sent(to, ok),
            Input::EntriesRead { to, entries } => self.entries_read(to, entries, out)?,
            Input::Committed { index, term } => self.commit_announced(index, term, out),
            Input::LogFollowed { after } => self.log_followed(after),
            Input::DataMeasured { size_bytes } => self.data_measured(size_bytes, out),
            Input::SnapshotInstalled { index, ok } => self.snapshot_installed(index, ok, out)?,
        }
        Ok(())
    }

    fn tick(&mut self, out: &mut Outputs) {
        self.transfer_tick(out);
        self.disk_full_tick(out);
        self.read_leases_tick(out);
        self.silence_tick();
        self.roll_call_tick(out);
        match self.state {
            StateData::Leader(_) => self.leader_tick(out),
            StateData::Follower(_) | StateData::Candidate(_) => self.election_tick(out),
        }
    }

    /// Whether this server accepts a message with this term. A message with an absurdly high term is ignored,
    /// because adopting that term would leave no terms for future elections.
    pub fn accepts_term(&self, term: Term) -> bool {
        let most = self.term.0.max(PEER_TERM_MAX).saturating_add(PEER_STEP_MAX);
        term.0 <= most.min(TERM_MAX.0)
    }

    fn receive(&mut self, from: PeerIdentity, message: Message, out: &mut Outputs) {
        // After a disk failure this server cannot store votes or entries, so it ignores all messages. A
        // message from this server's own id means that two servers have the same id or address, and is
        // ignored too.
        if self.persistence.has_failed() || !self.accepts_term(message.term()) || from.id == self.options.id {
            return;
        }
        self.note_end_of_silence(from.id, &message);
        match message {
            Message::RequestVote(message) => self.receive_request_vote(from, message, out),
            Message::RequestVoteResult(message) => self.receive_vote_result(from, &message, out),
            Message::AppendEntries(message) => self.receive_append_entries(from, message, out),
            Message::AppendEntriesResult(message) => self.receive_append_result(&from, &message, out),
            Message::InstallSnapshot(message) => self.receive_install_snapshot(from, message, out),
            Message::TimeoutNow(message) => self.receive_timeout_now(&from, message, out),
        }
    }

    /// Emits a message that the caller must hold back until the disk request `after` is durable, and also
    /// until the current term and vote are durable (dissertation figure 3.1).
    fn send(&self, to: ServerId, address: &str, message: Message, after: Option<Seq>, out: &mut Outputs) {
        let metadata = self.persistence.metadata_in_flight();
        let after = if self.has(RaftDefect::AnswerBeforeVoteIsDurable) { after } else { after.max(metadata) };
        out.push(Output::Send { to, address: address.to_owned(), message, after });
    }

    /// Returns the time at which the caller must pass [`Input::Tick`], or `None` if no timer is running. Any
    /// input may change the deadline.
    pub fn deadline(&self) -> Option<Time> {
        let deadline = match &self.state {
            _ if !self.started => None,
            StateData::Leader(leader) => self.leader_deadline(leader),
            StateData::Follower(FollowerState { silence: Some(silence), .. }) => {
                Some(self.election_deadline().map_or(silence.deadline, |time| time.min(silence.deadline)))
            }
            StateData::Follower(_) | StateData::Candidate(_) => self.election_deadline(),
        };
        // `None` is mapped to `NEVER`, behind `black_box`, because optimised code would otherwise compare the
        // uninitialised bytes of a `None`, which valgrind reports as an error.
        const NEVER: Time = Time(u64::MAX);
        let roll_call = self.roll_call_deadline();
        let all =
            [deadline, self.transfer_deadline(), self.read_leases_deadline(), self.disk_retry_at, roll_call];
        let all = std::hint::black_box(all.map(|time| time.unwrap_or(NEVER)));
        all.into_iter().min().filter(|time| *time != NEVER)
    }

    /// Whether [`Input::Persisted`] may cause outputs that must not be delayed, such as a commit. If not, the
    /// caller need not wake up when the disk finishes, and may pass that input together with the next one.
    pub fn awaits_disk(&self) -> bool {
        match &self.state {
            StateData::Follower(follower) => follower.is_handed_over_to(),
            StateData::Candidate(_) => true,
            StateData::Leader(leader) => {
                // The amnesia of a leader ends when its first entry is durable.
                let is_waiting = self.transfer.is_some() || self.amnesia.is_some();
                is_waiting || leader.leases.has_reads() || self.commits_with_disk()
            }
        }
    }

    /// Returns the current term, state, log indexes and configuration.
    pub fn status(&self) -> RaftStatus<'_> {
        let (state, leader) = self.role();
        RaftStatus {
            state,
            term: self.term,
            voted_for: self.voted_for,
            leader,
            last_index: self.log.last_index(),
            last_term: self.log.last_term(),
            persisted_index: self.persistence.persisted_index(),
            commit_index: self.commit_index,
            applied_index: self.applied_index,
            snapshot_index: self.log.snapshot_index(),
            first_index: self.log.first_index(),
            configuration: self.configurations.current(),
        }
    }

    /// Returns the term of the entry at `index`, if that entry is in the log or is the last entry of the
    /// snapshot.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// Returns the entry at `index`, or `None` if its payload is not in memory.
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        self.log.get(index)
    }

    /// Whether the log, in memory or on disk, contains `entries` starting at index `first`. Compares terms,
    /// kinds and sizes, but not payloads.
    pub fn has_entries(&self, first: Index, entries: &[Entry]) -> bool {
        self.log.has(first, entries)
    }

    /// Returns the entries in memory from `index` on, oldest first, committed or not.
    #[cfg(feature = "internals")]
    pub fn entries_from(&self, index: Index) -> impl DoubleEndedIterator<Item = &Entry> {
        self.log.entries_from(index)
    }

    /// Asserts the invariants that hold after every step.
    fn check_invariants(&self) {
        let status = self.status();
        assert!(
            status.snapshot_index <= status.applied_index
                && status.applied_index <= status.commit_index
                && status.commit_index <= status.last_index
                && status.persisted_index <= status.last_index,
            "indexes out of order: {status:?}"
        );
        assert!(status.last_term <= status.term, "an entry of a later term: {status:?}");
        if let StateData::Leader(leader) = &self.state {
            leader.check_pending(self.commit_index, self.log.last_index());
        }
    }
}

#[cfg(test)]
#[path = "mod_test.rs"]
mod tests;
