//! Drives the continuous backup of one database: keeps transactions flowing into the backup, and decides when
//! to take a full copy.
//!
//! The name refers to following a database's changes, and has nothing to do with Raft followers.
//!
//! A backup consists of *base backups* (full copies) and *change files* (the pages of later transactions).
//! Each change file ends with a *[digest]*, a checksum of the whole database after the file's last
//! transaction. We compute that digest by updating the previous digest with the written pages.
//!
//! So when the backup command starts, it cannot store a change file right away. The preceding state of the
//! database must be in the backup, and the digest of that state must be known. A background thread provides
//! both. For a new backup, the thread takes a base backup. For an existing backup, the thread computes the
//! digest from the stored files.
//!
//! The background thread can take minutes, and meanwhile the cluster could discard the Raft log entries that
//! the backup needs next. So [`DatabaseFollower`] starts receiving transactions at once, and collects them in
//! a temporary file until the thread is done. For example, a base backup has the state at log index 100.
//! During its download, the transactions 101 to 900 arrive. Once the base backup is stored, these
//! transactions become the first change file.
//!
//! After that, a new base backup is taken in four cases:
//!
//! * The interval `--copy-every` has passed, and the database has had a transaction since the last base
//!   backup. Transactions continue to be stored meanwhile.
//! * The cluster no longer has the log entries that the backup needs next. The states between the last change
//!   file and the new base backup then cannot be restored.
//! * The newest state cannot be restored, because one of the backup's files is missing, corrupt or
//!   unreadable. Further change files would be useless without a new base backup.
//! * The newest base backup or a transaction after it has a time in the future, and the clocks agree again. A
//!   restore by time could not get past that time without a new base backup.
//!
//! [digest]: ../../../../docs/internals/glossary.md#digest

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow};
use dqlite::tooling::clusters::ClusterId;

use super::base_backup::{self, BaseBackupReport, StoredBaseBackup};
use super::context::Context;
use super::history::LeaderStatus;
use super::mailboxes::VerifiedIdle;
use super::maintenance::{self, Maintenance};
use super::pruning::{self, Pruner};
use super::stream::{BackupFault, ChangeStream, ReceiveOutcome, classify_error, exists, is_missing};
use super::{clock, replacement};
use crate::backup::age_report::Notices;
use crate::backup::archive::{DatedIndex, Point, RestoreTarget, StoredState, Unreadable, is_full_disk};
use crate::backup::signals;
use crate::backup::time::{is_future, milliseconds, now_ms};
use crate::error::render;
use crate::output::printable;
use crate::output::progress::megabytes;
use crate::sqlite_file::unchecked_note;

/// Pause between two checks of a background thread, when nothing else can be done until that thread finishes.
const PAUSE: Duration = Duration::from_millis(100);
const FILE_IS_MISSING: &str = "A file is missing that the newest state needs";
/// Time after which a failed base backup is retried.
pub const COPY_RETRY: Duration = Duration::from_secs(60);

/// The state machine that backs up one database for as long as the database exists.
pub struct DatabaseFollower {
    context: Context,
    stream: Option<ChangeStream>,
    /// The newest point in the backup, not counting what the current `stream` has stored.
    newest: Option<Point>,
    /// While a thread reads an existing backup, the channel on which it will send the digest of the newest
    /// state.
    reading: Option<Receiver<Result<StoredState, Unreadable>>>,
    copy: Option<RunningBaseBackup>,
    next_copy_at: SystemTime,
    /// An index at which the database has the state of the newest base backup. `None` if that base backup is
    /// known to be outdated or damaged.
    copied_index: Option<u64>,
    /// The newest base backup, or the transaction after it that has the latest time.
    latest: DatedIndex,
    maintenance: Maintenance,
    phase: FollowerPhase,
    /// Whether an earlier run found that the cluster's history contradicts the backup. The backup then
    /// continues only if a digest proves the history to be the same, and must not start over with a base
    /// backup.
    has_diverged: bool,
    /// The cluster id that is recorded in the backup.
    cluster: Option<ClusterId>,
    /// Whether the cluster did not respond to the last request.
    is_waiting: bool,
    /// Whether a file that the newest state needs cannot be read, and no base backup has replaced it yet.
    pub is_damaged: bool,
    goal: Goal,
    pub pruner: Pruner,
    /// Whether the database is known to have existed. If not, a missing database means that the user mistyped
    /// its name.
    has_existed: bool,
    may_copy: bool,
    /// Whether the last base backup was postponed, because a large base backup of another database was
    /// running.
    pub is_postponed: bool,
}

/// The stage of a [`DatabaseFollower`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum FollowerPhase {
    /// An existing backup is being resumed, and the cluster has not yet proved to have the same history.
    Continuing,
    Following,
    /// The database has been deleted, and everything before the deletion is stored.
    Deleted,
}

/// The condition under which the backup of a single database stops.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// No signal has arrived, so the backup keeps running.
    Endless,
    /// A signal has arrived, and the backup stops once this index is stored.
    Index(u64),
    /// A signal has arrived, but the cluster did not report its newest index.
    Unknown,
}

/// The reason why a [`DatabaseFollower`] has returned without an error.
pub enum FollowerExit {
    Signal,
    Deletion,
    /// In a backup of all databases, this database has nothing more to do for now.
    Turn,
}

/// A base backup that a background thread is taking.
struct RunningBaseBackup {
    reports: Receiver<BaseBackupReport>,
    /// The newest known point when the base backup was started. A base backup before this point must come
    /// from a different history.
    earliest: Option<Point>,
    /// The epoch of the feed before the base backup was started, or 0 without a feed.
    epoch: u64,
    /// While the downloaded base backup awaits approval: its point, and the channel on which to approve
    /// storing it.
    received: Option<(Point, Sender<()>)>,
}

/// The scheduler's instructions for one turn. In a backup of all databases, a turn is a period in which one
/// database has a thread.
#[derive(Clone, Copy, Default)]
pub struct TurnInstructions {
    /// The log index up to which transactions must be stored before the turn ends.
    pub goal: u64,
    /// How far the database is known to be unchanged since its last turn.
    pub idle: Option<VerifiedIdle>,
    /// Whether this turn may start a base backup or a pass of maintenance.
    pub may_copy: bool,
    /// If an earlier turn found the database deleted, the index of the database's last transaction that the
    /// feed knows.
    pub absent_since: Option<u64>,
}

impl DatabaseFollower {
    /// Starts a follower that continues from the stored files. If `is_short_of_space` is set, a periodic base
    /// backup is postponed by at least [`COPY_RETRY`]. A base backup without which the backup cannot continue
    /// is not postponed.
    pub fn open(context: Context, is_short_of_space: bool) -> Result<DatabaseFollower, BackupFault> {
        context.archive.upgrade()?;
        let mut follower = DatabaseFollower::new(context)?;
        if is_short_of_space && follower.stream.is_some() {
            follower.next_copy_at = follower.next_copy_at.max(SystemTime::now() + COPY_RETRY);
        }
        Ok(follower)
    }

    fn new(context: Context) -> Result<DatabaseFollower, BackupFault> {
        let contents = context.archive.contents()?;
        let mut follower = DatabaseFollower {
            stream: None,
            newest: contents.newest(),
            reading: None,
            copy: None,
            next_copy_at: SystemTime::UNIX_EPOCH,
            copied_index: None,
            latest: DatedIndex::default(),
            maintenance: Maintenance::new(&context),
            phase: FollowerPhase::Following,
            has_diverged: context.archive.has_diverged(),
            cluster: context.archive.cluster()?,
            is_waiting: false,
            is_damaged: false,
            goal: Goal::Endless,
            pruner: Pruner::new(),
            has_existed: context.settings.is_all || contents.newest().or(contents.deletion()).is_some(),
            may_copy: true,
            is_postponed: false,
            context,
        };
        let Some(newest) = follower.newest else { return Ok(follower) };
        if let Some(Err(error)) = follower.cluster.map(|cluster| follower.context.client.keep_to(cluster)) {
            classify_error(&error)?;
        }
        match contents.plan(RestoreTarget::Index(newest.index())) {
            Ok(plan) => {
                let copied_at = SystemTime::UNIX_EPOCH + Duration::from_millis(plan.base_backup.time_ms);
                follower.next_copy_at = copied_at + follower.context.settings.copy_every;
                follower.maintenance.schedule(follower.next_copy_at, true);
                let progress = contents.progress;
                let (sender, digest) = channel();
                let context = follower.context.clone();
                let read = move || {
                    let state = context.archive.read_state(&contents, &plan);
                    sender.send(state.map_err(|why| replacement::unless_futile(&context, &contents, why)))
                };
                std::thread::Builder::new().spawn(read).context("cannot start a thread")?;
                let stream = follower.stream.insert(ChangeStream::new(newest));
                if let Some(progress) = progress {
                    stream.skip(VerifiedIdle { progress, epoch: 0 })?;
                }
                follower.reading = Some(digest);
                follower.phase = FollowerPhase::Continuing;
            }
            Err(_) => follower.begin_again("damaged", FILE_IS_MISSING)?,
        }
        Ok(follower)
    }

    /// Runs the backup of a single database until the database is deleted, a signal arrives or an error
    /// occurs.
    pub fn run(&mut self) -> Result<FollowerExit, BackupFault> {
        let mut notices = Notices::default();
        loop {
            if signals::is_stopping() && self.goal == Goal::Endless {
                let newest = self.context.runtime.block_on(LeaderStatus::newest_index(&self.context.client));
                self.goal = newest.map_or(Goal::Unknown, Goal::Index);
            }
            self.attend_reading()?;
            self.attend_copy()?;
            let news = if self.is_at_goal() { None } else { self.attend_stream()? };
            self.notify(&mut notices);
            if self.goal != Goal::Endless && self.stop(news)? {
                return Ok(FollowerExit::Signal);
            }
            if self.phase == FollowerPhase::Deleted {
                return Ok(FollowerExit::Deletion);
            }
            self.start_maintenance()?;
        }
    }

    /// Runs one turn of a backup of all databases. Returns when `turn.goal` is stored and no background
    /// thread is running.
    pub fn take_turn(&mut self, turn: TurnInstructions) -> Result<FollowerExit, BackupFault> {
        self.may_copy = turn.may_copy;
        self.skip(turn.idle)?;
        let begun = Instant::now();
        // A turn has at most one pass of maintenance, so that the turn ends even if there is a backlog.
        let mut may_maintain = turn.may_copy;
        // The scheduler reports the ages of all backups to the nodes together. Only a long turn needs to
        // report its own.
        let mut notices = Notices::deferred();
        loop {
            self.attend_reading()?;
            self.attend_copy()?;
            let news = self.attend_stream()?;
            self.notify(&mut notices);
            if self.phase == FollowerPhase::Deleted {
                return Ok(FollowerExit::Deletion);
            }
            let is_silent = matches!(news, Some(ReceiveOutcome::Silence(_)));
            let is_stored = |stream: &ChangeStream| {
                stream.is_proven() && !stream.is_deleted() && (is_silent || stream.end.index() >= turn.goal)
            };
            if !self.has_thread() && !self.wants_copy() && self.stream.as_ref().is_none_or(is_stored) {
                if let Some(stream) = &mut self.stream {
                    stream.rest(&self.context)?;
                }
                self.note_stored_files();
                if !std::mem::take(&mut may_maintain) || !self.start_maintenance()? {
                    return Ok(FollowerExit::Turn);
                }
                continue;
            }
            if is_silent && self.context.is_ending() && !self.lacks_beginning() {
                self.close(None, false)?;
                return Ok(FollowerExit::Signal);
            }
            if is_silent && may_maintain && self.start_maintenance()? {
                may_maintain = false;
            }
            if is_silent || matches!(news, Some(ReceiveOutcome::Nothing)) {
                // Poll quickly at first, because most turns take only milliseconds.
                std::thread::sleep((begun.elapsed() / 8).clamp(Duration::from_millis(1), PAUSE));
            }
        }
    }

    /// Runs a pass of maintenance in the calling thread while the cluster does not respond. Returns the time
    /// at which more work is due, in milliseconds since 1970.
    pub fn maintain_offline(&mut self) -> Option<u64> {
        let result = maintenance::run_offline(&self.context, self.stored_index());
        if result.newest_state.is_err() {
            self.note_damage();
        }
        result.due_ms
    }

    /// Reports the age of the backup to the cluster, unless the newest state cannot be restored.
    fn notify(&self, notices: &mut Notices) {
        if !self.is_damaged
            && let Some(time_ms) = self.stream.as_ref().and_then(ChangeStream::complete_until_ms)
        {
            let Context { client, runtime, db, settings, .. } = &self.context;
            notices.send_if_due(client, runtime, settings.global_name, [(db.name(), time_ms)]);
        }
    }

    fn skip(&mut self, idle: Option<VerifiedIdle>) -> Result<(), BackupFault> {
        match (&mut self.stream, idle) {
            (Some(stream), Some(idle)) => stream.skip(idle),
            _ => Ok(()),
        }
    }

    /// Returns how far the database is unchanged after its last file. Returns `None` if the backup needs a
    /// base backup to continue, or has transactions that are not yet stored and verified.
    pub fn idle(&self) -> Option<VerifiedIdle> {
        self.stream.as_ref()?.idle()
    }

    /// Returns whether a base backup is due at `now`.
    pub fn is_copy_due(&self, now: SystemTime) -> bool {
        let longest_ms = self.context.settings.copy_every_ms().max(COPY_RETRY.as_millis() as u64);
        clock::is_due(milliseconds(self.next_copy_at), longest_ms, milliseconds(now)) && !self.is_unchanged()
    }

    /// Returns whether the newest base backup has the state after the last received transaction.
    fn is_unchanged(&self) -> bool {
        self.stream.as_ref().zip(self.copied_index).is_some_and(|(stream, index)| stream.last_change <= index)
    }

    fn has_thread(&self) -> bool {
        self.copy.is_some()
            || self.reading.is_some()
            || !self.pruner.is_idle()
            || self.maintenance.is_running()
    }

    /// Returns whether a pass of maintenance is due at `now`. A cluster that responds must first prove to
    /// have the backup's history.
    pub fn is_maintenance_due(&self, now: SystemTime) -> bool {
        let is_following = self.phase == FollowerPhase::Following
            && self.stream.as_ref().is_some_and(ChangeStream::is_proven);
        self.maintenance.is_due(now) && !self.has_deletion() && (is_following || self.is_offline())
    }

    /// Returns whether the backup gets nothing from the cluster, which is silent or has not given a base
    /// backup that is needed.
    fn is_offline(&self) -> bool {
        self.is_waiting || self.stream.is_none()
    }

    /// Starts a pass of maintenance and returns true, if a pass is due and nothing else is.
    fn start_maintenance(&mut self) -> Result<bool> {
        let is_busy = self.has_thread() || self.wants_copy() || signals::is_stopping();
        if is_busy || !self.is_maintenance_due(SystemTime::now()) {
            return Ok(false);
        }
        self.maintenance.start(&self.context, self.stored_index(), self.is_unchanged(), self.is_offline())?;
        Ok(true)
    }

    fn note_stored_files(&mut self) {
        if let Some(stream) = &self.stream {
            self.maintenance.note_stored_files(stream.stored_files);
        }
    }

    /// Collects a finished pass of maintenance. Returns true if a pass is still running, and then asks it to
    /// pause if a base backup or pruning is waiting.
    fn attend_maintenance(&mut self) -> Result<bool> {
        self.note_stored_files();
        if self.maintenance.collect()? {
            self.note_damage();
        }
        let is_running = self.maintenance.is_running();
        if is_running && (self.wants_copy() || self.pruner.is_wanted || self.pruner.has_missed_full_disk()) {
            self.maintenance.pause();
        }
        Ok(is_running)
    }

    /// Makes a base backup due at once, even if the database is unchanged.
    fn demand_copy(&mut self) {
        self.copied_index = None;
        self.next_copy_at = SystemTime::UNIX_EPOCH;
    }

    fn note_damage(&mut self) {
        self.is_damaged = true;
        self.demand_copy();
    }

    /// Demands a base backup if the newest state depends on a time in the future, and the clocks agree.
    fn attend_times(&mut self) {
        let Some(stream) = self.stream.as_mut().filter(|stream| stream.is_proven()) else { return };
        self.latest = self.latest.or_later(std::mem::take(&mut stream.latest));
        if self.copy.is_none() && is_future(self.latest.time_ms) && clock::is_confirmed(&self.context) {
            // The base backup stays due until it succeeds, so it is demanded only once.
            self.latest = DatedIndex::default();
            let text = "The backup has times in the future, from a clock that was wrong. It takes a new \
                base backup, from which restores by time are exact again";
            self.print_event("warning", text);
            self.demand_copy();
        }
    }

    fn wants_copy(&self) -> bool {
        let is_endless = self.goal == Goal::Endless;
        let is_ready = self.stream.as_ref().is_none_or(|stream| stream.is_proven() && is_endless);
        self.may_copy && is_ready && !self.has_deletion() && self.is_copy_due(SystemTime::now())
    }

    /// Stores the remaining transactions and idle time, and prints the event `stopped`. `is_complete` says
    /// whether the cluster has confirmed that nothing is missing.
    pub fn close(&mut self, idle: Option<VerifiedIdle>, is_complete: bool) -> Result<(), BackupFault> {
        self.skip(idle)?;
        if let Some(stream) = &mut self.stream {
            stream.store(&self.context)?;
        }
        let index = self.stored().map_or(0, Point::index);
        self.print_event("stopped", &stopped(index, is_complete));
        Ok(())
    }

    /// Returns the point up to which the backup can be restored from stored files.
    fn stored(&self) -> Option<Point> {
        let stream = self.stream.as_ref().filter(|stream| stream.history.digest().is_some());
        stream.map(|stream| stream.stored).into_iter().chain(self.newest).max_by_key(Point::order)
    }

    /// Returns the index that events report as stored.
    fn stored_index(&self) -> u64 {
        self.stream.as_ref().map(|stream| stream.stored).or(self.newest).map_or(0, Point::index)
    }

    fn print_event(&self, event: &str, text: &str) {
        self.context.print_event(self.stored_index(), event, text);
    }

    /// Returns whether the stream is still waiting for the digest of the state at its start.
    fn lacks_beginning(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.history.digest().is_none())
    }

    /// Returns whether a signal has arrived, and no more transactions are needed or can be obtained.
    fn is_at_goal(&self) -> bool {
        match (self.goal, &self.stream) {
            (Goal::Index(goal), Some(stream)) => stream.is_proven() && stream.end.index() >= goal,
            (goal, _) => goal == Goal::Unknown,
        }
    }

    /// After a signal, stores the last transactions and returns true. Returns false if the backup must keep
    /// running to get or store them. `news` is the result of the last receive.
    fn stop(&mut self, news: Option<ReceiveOutcome>) -> Result<bool, BackupFault> {
        let is_proven = self.stream.as_ref().is_some_and(ChangeStream::is_proven);
        let is_drained = matches!(news, Some(ReceiveOutcome::Nothing));
        let is_complete = is_proven && self.goal != Goal::Unknown && (self.is_at_goal() || is_drained);
        let is_stuck = self.goal == Goal::Unknown
            || matches!(news, Some(ReceiveOutcome::Silence(_)))
            || self.stream.is_none() && self.copy.is_none() && SystemTime::now() < self.next_copy_at;
        if self.lacks_beginning() {
            // Wait for the background thread. The received transactions cannot be stored without the state
            // that precedes them.
            let is_received = self.stream.as_ref().is_some_and(|stream| stream.end != stream.stored);
            if !is_stuck || is_received || self.reading.is_none() {
                std::thread::sleep(if news.is_none() { PAUSE } else { Duration::ZERO });
                return Ok(false);
            }
        }
        if is_complete {
            // The history may have been verified only after the last response, when the initial digest
            // arrived. Do the work that was waiting for that.
            self.note_answer()?;
        } else if !is_stuck {
            return Ok(false);
        }
        self.close(None, is_complete)?;
        Ok(true)
    }

    /// Abandons the stream, and schedules an immediate base backup. Prints `event` with `reason`.
    ///
    /// Nothing then proves that the cluster has the backup's history. So this fails if an earlier run has
    /// found a contradiction.
    fn begin_again(&mut self, event: &str, reason: &str) -> Result<(), BackupFault> {
        if self.has_diverged {
            return Err(BackupFault::OtherHistory(
                "an earlier run has found that the histories differ, and this run cannot prove that they \
                 match"
                    .into(),
            ));
        }
        if self.has_deletion() {
            // No state is missing, so there is no gap to report. A later database of this name starts with
            // its own base backup.
            self.store_deletion()?;
        } else {
            self.print_event(event, &format!("{reason}. The backup continues with a new base backup"));
        }
        self.newest = self.stored();
        self.is_damaged |= event == "damaged";
        self.stream = None;
        self.phase = FollowerPhase::Following;
        self.demand_copy();
        Ok(())
    }

    fn attend_reading(&mut self) -> Result<(), BackupFault> {
        let read = match self.reading.as_ref().map(Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => return Ok(()),
            Some(read) => read.map_err(|_| anyhow!("the thread that reads the backup has ended"))?,
        };
        self.reading = None;
        match (read, &mut self.stream) {
            (Ok(state), Some(stream)) => {
                self.copied_index = state.is_base_backup_current.then_some(stream.stored.index());
                self.latest = state.latest;
                Ok(stream.history.begin_with(state.digest)?)
            }
            (Ok(_), None) => Ok(()),
            (Err(Unreadable::Damaged(problem)), _) => self.begin_again("damaged", &render(&problem)),
            (Err(Unreadable::Failed(problem)), _) => Err(problem.into()),
        }
    }

    /// Receives the next transaction, and stores a change file if one is due. Returns `None` if there is no
    /// stream.
    fn attend_stream(&mut self) -> Result<Option<ReceiveOutcome>, BackupFault> {
        let Some(stream) = &mut self.stream else { return Ok(None) };
        let news = stream.receive(&self.context)?;
        match &news {
            ReceiveOutcome::Change | ReceiveOutcome::Nothing => self.note_answer()?,
            ReceiveOutcome::Silence(reason) => {
                if !std::mem::replace(&mut self.is_waiting, true) && self.context.feed.is_none() {
                    self.print_event("waiting", &format!("Waiting for the cluster: {reason}"));
                }
            }
            ReceiveOutcome::Lost => self.note_loss()?,
        }
        if let Some(stream) = &mut self.stream {
            stream.store_if_due(&self.context)?;
        }
        let may_end = matches!(news, ReceiveOutcome::Nothing) && self.has_deletion() && self.copy.is_none();
        // Ask the leader, because the stream may be behind and the database may have been created again.
        if may_end && exists(&self.context)? == Some(false) {
            self.store_deletion()?;
            self.phase = FollowerPhase::Deleted;
        }
        Ok(Some(news))
    }

    /// Returns whether the last received transaction deleted the database.
    fn has_deletion(&self) -> bool {
        self.stream.as_ref().is_some_and(ChangeStream::is_deleted)
    }

    /// Stores the remaining transactions, and records that they end with the deletion of the database.
    fn store_deletion(&mut self) -> Result<()> {
        if let Some(stream) = &mut self.stream {
            stream.store(&self.context)?;
        }
        if let Some(point) = self.stored() {
            let disputed_ms = self.stream.as_ref().map_or(0, |stream| stream.disputed_ms);
            self.context.archive.add_deletion(Point { time_ms: point.time_ms.max(disputed_ms), ..point })?;
        }
        Ok(())
    }

    /// Ends the backup of a database that is gone, although the backup has not seen the transaction that
    /// deleted it. This happens if the cluster has already discarded that log entry.
    ///
    /// The deletion is recorded with the current time, so the retention period counts from now. When that
    /// period is over, all files are removed. Therefore the deletion is recorded only if the cluster has the
    /// id that is stored in the backup.
    fn note_absence(&mut self) -> Result<()> {
        self.phase = FollowerPhase::Deleted;
        let archive = &self.context.archive;
        let is_own_cluster = self.cluster.is_some() && self.cluster == self.context.client.cluster();
        match self.newest {
            Some(Point { position, .. }) if is_own_cluster && archive.contents()?.deletion().is_none() => {
                let time_ms = clock::leader_ahead_ms(&self.context).max(now_ms());
                archive.add_deletion(Point::new(position.index + 1, position.term, time_ms))
            }
            _ => Ok(()),
        }
    }

    /// Handles a response of the cluster. Once the cluster is proved to have the backup's history, approves a
    /// waiting base backup, records the cluster id, and reports that the backup continues.
    fn note_answer(&mut self) -> Result<(), BackupFault> {
        if std::mem::take(&mut self.is_waiting) && self.context.feed.is_none() {
            self.print_event("answering", "The cluster answers again");
        }
        let Some(stream) = self.stream.as_mut().filter(|stream| stream.is_proven()) else { return Ok(()) };
        let is_passed = |(point, _): &mut (Point, _)| point.index() <= stream.end.index();
        if let Some((_, approval)) = self.copy.as_mut().and_then(|copy| copy.received.take_if(is_passed)) {
            // Store the transactions first. A base backup that is newer than the last change file would leave
            // a gap after a crash.
            stream.store(&self.context)?;
            let _ = approval.send(());
        }
        let index = stream.stored.index();
        self.note_proof();
        self.record_cluster()?;
        if self.phase == FollowerPhase::Continuing {
            self.phase = FollowerPhase::Following;
            self.pruner.is_wanted = true;
            self.print_event("continued", &continued(self.context.archive.location(), index));
        }
        self.attend_times();
        Ok(())
    }

    /// Handles the case that the leader's log does not contain the stream's position. Fails if the cluster
    /// has a different history, and otherwise starts over with a base backup.
    fn note_loss(&mut self) -> Result<(), BackupFault> {
        let lacks_beginning = self.lacks_beginning();
        let stream = match &mut self.stream {
            Some(stream) if !lacks_beginning => stream,
            _ => {
                std::thread::sleep(PAUSE);
                return Ok(());
            }
        };
        stream.store(&self.context)?;
        let Some(is_same) = stream.explain_loss(&self.context)? else { return Ok(()) };
        let reason = format!("The cluster's log does not have index {} any more", stream.end.index());
        if is_same {
            self.note_proof();
        }
        self.begin_again("gap", &reason)
    }

    /// Records the id of the cluster from which the backup has accepted data. The id can change, because a
    /// disaster recovery gives the cluster a new id. Also stores a retention period that has waited for the
    /// cluster to be recognised.
    fn record_cluster(&mut self) -> Result<()> {
        self.context.archive.retention().flush()?;
        let met = self.context.client.cluster();
        if let Some(cluster) = met
            && met != self.cluster
        {
            self.context.archive.set_cluster(cluster)?;
            self.cluster = met;
        }
        Ok(())
    }

    /// Removes the record of an earlier contradiction, because the cluster has now proved to have the
    /// backup's history.
    fn note_proof(&mut self) {
        if std::mem::take(&mut self.has_diverged)
            && let Err(problem) = self.context.archive.set_diverged(None)
        {
            self.print_event("prune_failed", &format!("Old files cannot be removed: {}", render(&problem)));
        }
    }

    /// Looks after the background threads: starts pruning and a base backup if they are due, and handles one
    /// report of a running base backup. If there is no stream, waits up to [`PAUSE`], because the caller has
    /// nothing else to do.
    fn attend_copy(&mut self) -> Result<(), BackupFault> {
        self.pruner.collect();
        let max_wait = if self.stream.is_none() { PAUSE } else { Duration::ZERO };
        if self.attend_maintenance()? {
            std::thread::sleep(max_wait);
            return Ok(());
        }
        let stored_index = self.stored_index();
        self.pruner.attend(&self.context, stored_index)?;
        let needs_copy = self.stream.is_none() || self.lacks_beginning();
        let Some(copy) = &mut self.copy else {
            if self.wants_copy() {
                self.is_postponed = false;
                let earliest = self.stream.as_ref().map(|stream| stream.end).or(self.newest);
                let is_approved = move |point| needs_copy && check_order(earliest, point).is_ok();
                self.copy = Some(RunningBaseBackup {
                    epoch: self.context.feed.as_ref().map_or(0, |feed| feed.lock().epoch),
                    reports: base_backup::begin(&self.context, is_approved)?,
                    earliest,
                    received: None,
                });
            } else {
                std::thread::sleep(max_wait);
            }
            return Ok(());
        };
        if let Some((_, approval)) = copy.received.take_if(|_| needs_copy) {
            let _ = approval.send(());
        }
        match copy.reports.recv_timeout(max_wait) {
            Ok(BaseBackupReport::Begun(point)) => {
                check_order(copy.earliest, point)?;
                if needs_copy && self.newest.is_none_or(|newest| newest.index() <= point.index()) {
                    self.begin_at(point);
                }
            }
            Ok(BaseBackupReport::Received(point, approval)) => copy.received = Some((point, approval)),
            Ok(BaseBackupReport::Stored(stored)) => self.note_copy(stored)?,
            Ok(BaseBackupReport::Postponed) => {
                self.copy = None;
                self.may_copy = false;
                self.is_postponed = true;
                if needs_copy {
                    self.stream = None;
                }
            }
            // Without this base backup, no transaction can be stored either.
            Ok(BaseBackupReport::NotStored(problem)) if needs_copy => return Err(problem.into()),
            Ok(BaseBackupReport::NotStored(problem) | BaseBackupReport::NotReceived(problem)) => {
                self.note_failed_copy(problem, needs_copy)?;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return Err(anyhow!("the thread that copies the database has ended").into());
            }
        }
        Ok(())
    }

    fn note_failed_copy(&mut self, problem: anyhow::Error, is_needed: bool) -> Result<(), BackupFault> {
        self.copy = None;
        self.next_copy_at = SystemTime::now() + COPY_RETRY;
        if is_needed {
            self.stream = None;
            if self.has_existed && is_missing(&self.context)? {
                return Ok(self.note_absence()?);
            }
            // Retry later only if the backup already has data, which shows that the cluster has worked
            // before. A full disk is also passed to the caller, which frees space at once.
            if self.newest.is_none() || is_full_disk(&problem) {
                return Err(problem.into());
            }
        }
        if !self.has_deletion() {
            let text =
                format!("A base backup has failed and is tried again in a minute: {}", render(&problem));
            self.print_event("copy_failed", &text);
            pruning::note_if_disk_is_full(&problem);
            self.pruner.is_wanted = true;
        }
        Ok(())
    }

    /// Starts a new stream of transactions at `point`, the point of a base backup.
    fn begin_at(&mut self, point: Point) {
        self.stream.insert(ChangeStream::new(point)).epoch = self.copy.as_ref().map_or(0, |copy| copy.epoch);
        self.print_event(
            "following",
            &format!("following {} from index {}", printable(self.context.db.name()), point.index()),
        );
    }

    fn note_copy(
        &mut self,
        StoredBaseBackup { point, digest, unchecked, removed }: StoredBaseBackup,
    ) -> Result<(), BackupFault> {
        self.copy = None;
        if self.stream.is_none() && self.newest.is_none_or(|newest| newest.index() <= point.index()) {
            self.begin_at(point);
        }
        let has_older_files = self.newest.is_some();
        if has_older_files {
            self.context.archive.renew()?;
        }
        self.record_cluster()?;
        self.newest = self.newest.into_iter().chain([point]).max_by_key(Point::order);
        self.print_event(
            "copied",
            &format!(
                "copy of index {} stored as a base backup: {} MB",
                point.index(),
                megabytes(digest.size())
            ),
        );
        if let Some(unchecked) = unchecked {
            self.print_event("unchecked", &unchecked_note("The base backup", &unchecked));
        }
        pruning::print_result(&self.context, self.stored_index(), removed);
        // There is no stream if the base backup is older than the backup's newest file. Another base backup
        // stays due, to get a newer point.
        let Some(stream) = &mut self.stream else { return Ok(()) };
        self.next_copy_at = SystemTime::now() + self.context.settings.copy_every;
        self.copied_index = Some(point.index());
        self.is_damaged = false;
        let copied = DatedIndex { index: point.index(), time_ms: point.time_ms };
        self.latest = if self.latest.index <= copied.index { copied } else { copied.or_later(self.latest) };
        self.maintenance.schedule(self.next_copy_at, has_older_files);
        if stream.history.digest().is_none() {
            stream.history.begin_with(digest)?;
        }
        Ok(())
    }
}

/// Returns the text of the event `continued`, which reports that an existing backup was resumed.
pub fn continued(location: &str, index: u64) -> String {
    format!("{location} continues after index {index}")
}

/// Returns the text of the event `stopped`.
pub fn stopped(index: u64, is_complete: bool) -> String {
    let rest = if is_complete {
        ""
    } else {
        ". The cluster does not answer, and may have later commits that the backup lacks"
    };
    format!("Stopped. Everything up to index {index} is stored{rest}")
}

/// Fails if a base backup at the point `copy` can be neither the state at `earliest` nor a later state of the
/// same history.
fn check_order(earliest: Option<Point>, copy: Point) -> Result<(), BackupFault> {
    let Some(Point { position: earliest, .. }) = earliest else { return Ok(()) };
    let index = copy.index();
    let term = copy.position.term;
    if copy.position == earliest || index > earliest.index && term >= earliest.term {
        return Ok(());
    }
    Err(BackupFault::OtherHistory(format!(
        "the cluster is at index {index} in term {term}, and the backup at index {} in term {}",
        earliest.index, earliest.term
    )))
}
