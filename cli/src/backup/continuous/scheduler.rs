//! Runs a continuous backup of all databases of a cluster, including databases that are created later.
//!
//! A continuous backup stores a full copy of a database from time to time, and every transaction in between.
//! A cluster can have thousands of databases, most of them idle, and a separate backup for each would need
//! thousands of threads, connections and open files. Instead, one thread (the [`feed`]) receives the
//! transactions of all databases over one connection, and buffers them in memory. The scheduler in this
//! module starts a thread for a database only when that database has work, and the thread ends when the work
//! is done. One such run of a thread is called a *turn*. A turn stores the database's buffered transactions,
//! takes a full copy of the database, or removes expired files. Between turns, a database has no thread,
//! socket or file descriptor.
//!
//! The scheduler loops over three steps:
//!
//! 1. At least once a second, *plan*: look at all databases, and queue those that need a turn.
//! 2. Start queued turns, up to [`TURNS_MAX`] at a time.
//! 3. Collect the results of finished turns.
//!
//! A turn that only stores transactions takes milliseconds, whereas a turn that takes a full copy can last
//! minutes. Slow turns may occupy at most half of the [`TURNS_MAX`] threads. So a few large or failing
//! databases cannot delay the transactions of all other databases.
//!
//! While the cluster does not respond, the databases get only turns that need no cluster: they store what has
//! been received, and merge and renew their files.
//!
//! An idle database gets no new files, so a restore could not tell whether nothing was committed or whether
//! the backup had stopped. Every few seconds, the scheduler therefore stores one record for all idle
//! databases, which says up to which Raft log index they are unchanged.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow, bail};
use dqlite::Client;
use tokio::runtime::Handle;

use super::context::{BackupSettings, Context, has_tables};
use super::follower::{TurnInstructions, continued, stopped};
use super::history::LeaderStatus;
use super::lifecycle::{Backup, BackupExit, OfflineOutcome};
use super::mailboxes::{Feed, VerifiedIdle, later};
use super::stream::CHANGE_FILE_ENTRIES;
use super::task::{BackupHealth, BackupTask, BackupTaskState, PlanningInputs, TurnReason};
use super::{base_backup, clock, feed, pruning, retention_choice};
use crate::backup::age_report::{self, Notices};
use crate::backup::archive::{DatabaseSet, Point};
use crate::backup::signals;
use crate::backup::time::now_ms;
use crate::cluster::arguments::explained_read;
use crate::error::render;
use crate::output::printable;

/// Maximum number of turns that run at the same time. Each turn may start two more threads.
const TURNS_MAX: usize = 16;
/// Maximum number of slow turns among the running turns. See [`TurnReason::is_slow`].
const SLOW_TURNS_MAX: usize = 8;
/// Maximum time between two plans. Each plan looks at all databases.
const PLAN_PERIOD: Duration = Duration::from_secs(1);
/// Minimum time between two plans, and the interval at which the scheduler checks for a signal.
const PAUSE: Duration = Duration::from_millis(100);
/// Interval at which the progress of the idle databases is stored. It is stored earlier if the log grows
/// quickly.
const PROGRESS_PERIOD: Duration = Duration::from_secs(5);
/// Time that the command spends at its end on writing the idle time of each open backup into that backup's
/// own subdirectory. The remaining backups rely on the shared progress record.
const CLOSING_TIME: Duration = Duration::from_secs(3);
/// Maximum time for which the backup of a new database waits for the feed to reach the transaction that
/// created the database.
const BACKLOG_WAIT: Duration = Duration::from_secs(5);
/// Time after which a failed [`TurnReason::Offline`] is retried, in milliseconds.
const OFFLINE_RETRY_MS: u64 = 60_000;

/// The message that a thread sends to the scheduler when it ends.
enum ThreadExit {
    /// A turn of the named database has ended, and has left its backup in this state.
    Turn(String, BackupTaskState),
    /// A [`TurnReason::Offline`] has ended in the same way, with these findings.
    Offline(String, BackupTaskState, OfflineOutcome),
    /// The feed has failed permanently with this error.
    Feed(anyhow::Error),
}

/// The scheduler of a backup of all databases.
struct BackupScheduler<'a> {
    client: &'a Client,
    runtime: &'a Handle,
    settings: BackupSettings,
    set: DatabaseSet,
    feed: Feed,
    tasks: BTreeMap<String, BackupTask>,
    /// The turns of the last plan that have not started yet: first the queue of quick turns, then the queue
    /// of slow turns.
    queues: [VecDeque<(TurnReason, String)>; 2],
    running: BTreeMap<String, TurnReason>,
    sender: Sender<ThreadExit>,
    messages: Receiver<ThreadExit>,
    planned_at: Instant,
    /// Whether a turn has ended that may have made another turn possible, so that the next plan should be
    /// made early.
    is_plan_outdated: bool,
    /// The point that the feed had reached at the last plan. The idle databases are unchanged up to there.
    /// `None` until the cluster has responded.
    point: Option<Point>,
    /// When the progress of the idle databases was last stored, and the log index that was stored.
    noted: (Instant, u64),
    notices: Notices,
    /// When the long-lived metadata files of the backup must be rewritten, in milliseconds since 1970.
    renewal_due_ms: u64,
    /// The error that has stopped the feed. The transactions that the feed has already received are still
    /// stored.
    fault: Option<anyhow::Error>,
    is_waiting: bool,
    /// Whether the command only brings the backup up to date, as in a cron job.
    is_once: bool,
    is_ending: bool,
    /// Whether the command is ending and has made its last check for new databases.
    has_all_names: bool,
    /// A point at which every database of the cluster had an entry in `tasks`.
    known_at: Option<Point>,
}

/// Backs up all databases until a signal arrives, or until the backups of all databases have failed. If
/// `once` is set, returns as soon as all backups are up to date, and waits at most that long for the cluster
/// to respond.
pub fn run(
    client: &Client,
    runtime: &Handle,
    location: &str,
    settings: BackupSettings,
    once: Option<Duration>,
) -> Result<()> {
    let waiting = |text: &str| settings.print_event(None, 0, "waiting", text);
    let set = DatabaseSet::write(location, settings.access(&waiting))?;
    let settings = BackupSettings { global_name: set.global_name().leak(), ..settings };
    let settings =
        retention_choice::start(settings, &set.retention(), None, location).inspect_err(|_| set.release())?;
    let idle = |name| set.progress_of(name).map(|progress| VerifiedIdle { progress, epoch: 0 });
    let tasks = set
        .names()
        .iter()
        .map(|name| (name.clone(), BackupTask::new(BackupTaskState::Closed, idle(name))))
        .collect();
    let (sender, messages) = channel();
    let mut all = BackupScheduler {
        client,
        runtime,
        settings,
        known_at: set.listed(),
        set,
        feed: Feed::default(),
        tasks,
        queues: Default::default(),
        running: BTreeMap::new(),
        sender,
        messages,
        planned_at: Instant::now(),
        is_plan_outdated: true,
        point: None,
        noted: (Instant::now(), 0),
        notices: Notices::default(),
        renewal_due_ms: 0,
        fault: None,
        is_waiting: false,
        is_once: once.is_some(),
        is_ending: false,
        has_all_names: false,
    };
    let ended = all.follow(once);
    all.set.release();
    ended
}

/// Returns whether `name` is a database's real name. A server's status tables replace bytes that are not
/// valid UTF-8.
fn is_exact(name: &str) -> bool {
    !name.contains(char::REPLACEMENT_CHARACTER)
}

/// Returns the last point before the first transaction of a new database, which is known to have had no
/// tables at `absent_until`. A feed that has just started may not have reached that transaction, so this
/// waits up to [`BACKLOG_WAIT`] for the feed to catch up.
fn creation(feed: &Feed, name: &str, absent_until: Point) -> Point {
    let begun = Instant::now();
    loop {
        let feed = feed.lock();
        if feed.index() >= feed.leader.applied_index || begun.elapsed() >= BACKLOG_WAIT {
            return feed.unchanged_until(name, absent_until);
        }
        drop(feed);
        std::thread::sleep(PAUSE);
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> Result<()> {
    std::thread::Builder::new().spawn(work).map(drop).context("cannot start a thread")
}

fn failed(problem: String) -> BackupTaskState {
    BackupTaskState::Failed(problem, Instant::now())
}

fn state_after(ended: Result<BackupExit>) -> BackupTaskState {
    match ended {
        Ok(BackupExit::Resting(backup)) => BackupTaskState::Resting(backup),
        Ok(BackupExit::Stopped) => BackupTaskState::Closed,
        Ok(BackupExit::Deleted(prune_at_ms)) => BackupTaskState::Absent(prune_at_ms),
        Ok(BackupExit::Removed) => BackupTaskState::Removed,
        Err(problem) => failed(render(&problem)),
    }
}

impl BackupScheduler<'_> {
    fn follow(&mut self, once: Option<Duration>) -> Result<()> {
        self.start_feed()?;
        let begun = Instant::now();
        while !signals::is_stopping()
            && self.fault.is_none()
            && once.is_none_or(|limit| self.point.is_none() && begun.elapsed() < limit)
        {
            self.step()?;
        }
        let goal = self.await_feed()?;
        self.is_ending = true;
        self.feed.lock().is_ending = true;
        self.plan()?;
        loop {
            // A turn that ends may need another turn. So stop only if a plan that is made while no turn runs
            // finds nothing to do.
            if self.running.is_empty() {
                self.plan()?;
                if self.queues.iter().all(VecDeque::is_empty) {
                    break;
                }
            }
            self.step()?;
        }
        self.note_progress()?;
        let lagging = self.close(goal)?;
        if let Some(fault) = self.fault.take() {
            return Err(fault);
        }
        self.first_failure()?;
        if let Some((name, _)) = self.tasks.iter().find(|(_, task)| task.health == BackupHealth::Damaged)
            && !signals::is_stopping()
        {
            bail!(
                "the newest state of {} cannot be restored until a new base backup succeeds",
                printable(name)
            );
        }
        match (self.feed.lock().silence.take(), lagging) {
            _ if signals::is_stopping() => Ok(()),
            (Some(silence), _) => Err(anyhow!(silence)),
            (None, Some(name)) => Err(anyhow!("the backup of {} is not up to date", printable(&name))),
            (None, None) => Ok(()),
        }
    }

    /// Starts the feed at the point where the previous run ended. Databases whose backups were far behind do
    /// not hold the feed back. They fetch their missing transactions over their own connections.
    fn start_feed(&self) -> Result<()> {
        if let Some(cluster) = self.set.cluster() {
            self.client.keep_to(cluster).map_err(explained_read)?;
        }
        let ends = self.tasks.values().filter_map(|task| Some(task.idle?.progress.change_file.end));
        let earliest =
            ends.clone().map(Point::index).max().unwrap_or(0).saturating_sub(2 * CHANGE_FILE_ENTRIES);
        self.feed.lock().point = ends.filter(|end| end.index() >= earliest).min_by_key(Point::order);
        let client = self.short_timeout_client();
        let feed = self.feed.clone();
        let runtime = self.runtime.clone();
        let sender = self.sender.clone();
        spawn(move || {
            let problem = catch_unwind(AssertUnwindSafe(|| runtime.block_on(feed::run(client, feed))));
            let _ = sender.send(ThreadExit::Feed(problem.unwrap_or_else(|_| anyhow!("a thread has ended"))));
        })
    }

    fn short_timeout_client(&self) -> Client {
        self.client.with_timeout(self.settings.answer_timeout)
    }

    /// Keeps scheduling until the feed has received everything that is committed now, or until the cluster
    /// stops responding. Returns the index that the feed has reached.
    fn await_feed(&mut self) -> Result<u64> {
        let pauses = self.feed.lock().pauses;
        let begun_ms = now_ms();
        let mut goal = None;
        loop {
            let mut feed = self.feed.lock();
            let is_reached = feed.epoch > 0 && goal.is_some_and(|goal| feed.index() >= goal);
            if is_reached {
                // The feed's time may be that of an old transaction, or come from a wrong clock.
                feed.point = feed.point.map(|point| later(point, Point { time_ms: begun_ms, ..point }));
            }
            if is_reached || feed.pauses >= pauses + 2 || feed.silence.is_some() {
                return Ok(feed.index());
            }
            drop(feed);
            if goal.is_none() {
                goal = self.runtime.block_on(LeaderStatus::newest_index(&self.short_timeout_client())).ok();
            }
            self.step()?;
        }
    }

    /// Closes as many open backups as [`CLOSING_TIME`] allows, and prints the event `stopped`. Returns the
    /// name of a database whose backup has not reached the index `goal`, if there is one.
    fn close(&mut self, goal: u64) -> Result<Option<String>> {
        let end = |task: &BackupTask| task.idle.map_or(0, |idle| idle.progress.change_file.end.index());
        let present = self.tasks.iter().filter(|(_, task)| !matches!(task.state, BackupTaskState::Absent(_)));
        let last = present.map(|(name, task)| (end(task), name.clone())).min().filter(|(end, _)| *end < goal);
        let resting = self.tasks.iter().filter(|(_, task)| matches!(task.state, BackupTaskState::Resting(_)));
        self.queues[0] = resting.map(|(name, _)| (TurnReason::Close, name.clone())).collect();
        let deadline = Instant::now() + CLOSING_TIME;
        self.begin_turns()?;
        while !self.running.is_empty() {
            self.collect()?;
            if Instant::now() < deadline {
                self.begin_turns()?;
            }
        }
        let index = last.as_ref().map_or(goal, |(end, _)| *end);
        self.settings.print_event(None, index, "stopped", &stopped(index, !self.is_waiting));
        Ok(last.map(|(_, name)| name))
    }

    fn first_failure(&self) -> Result<()> {
        for (name, task) in &self.tasks {
            if let BackupTaskState::Failed(problem, _) = &task.state {
                return Err(anyhow!("{}: {problem}", printable(name)));
            }
        }
        Ok(())
    }

    fn plan_period(&self) -> Duration {
        (self.settings.store_every / 4).clamp(PAUSE, PLAN_PERIOD)
    }

    /// Runs one iteration of the scheduler: plans if a plan is due, starts queued turns, and waits briefly
    /// for a turn to end.
    fn step(&mut self) -> Result<()> {
        let feed = self.feed.lock();
        let is_pressed = feed.is_crowded() || !feed.urgent.is_empty();
        drop(feed);
        let is_starved = self.is_plan_outdated && self.queues.iter().all(VecDeque::is_empty);
        if self.planned_at.elapsed() >= if is_pressed || is_starved { PAUSE } else { self.plan_period() } {
            self.plan()?;
        }
        self.begin_turns()?;
        self.collect()
    }

    /// Finds out which databases need a turn, and stores the progress of the idle databases if that is due.
    /// Fails if the backups of all existing databases have failed.
    fn plan(&mut self) -> Result<()> {
        self.set.check_writer()?;
        self.update_list()?;
        self.tell_silence();
        let outlook = self.read_feed();
        self.planned_at = Instant::now();
        let Some(outlook) = outlook else {
            if self.is_waiting {
                self.renew()?;
            }
            self.queues = Default::default();
            self.queue_offline_turns();
            return Ok(());
        };
        self.is_plan_outdated = false;
        self.renew()?;
        self.queue_turns(&outlook);
        self.queue_offline_turns();
        let (noted_at, noted_index) = self.noted;
        if noted_at.elapsed() >= PROGRESS_PERIOD || outlook.index >= noted_index + CHANGE_FILE_ENTRIES {
            self.note_progress()?;
        }
        let is_over = |task: &BackupTask| {
            matches!(task.state, BackupTaskState::Failed(..) | BackupTaskState::Absent(_))
        };
        let has_turns = self.queues.iter().any(|queue| !queue.is_empty());
        if !has_turns && self.tasks.values().all(is_over) { self.first_failure() } else { Ok(()) }
    }

    /// Rewrites the long-lived metadata files as often as base backups are taken, so that a bucket's
    /// lifecycle rule does not expire them. The first call always rewrites them, because their age is
    /// unknown.
    fn renew(&mut self) -> Result<()> {
        let is_due = clock::is_due(self.renewal_due_ms, self.settings.copy_every_ms(), now_ms());
        if is_due {
            self.renewal_due_ms = now_ms().saturating_add(self.settings.copy_every_ms());
        }
        unless_disk_is_full(self.set.renew(is_due, self.point.is_some())).map(drop)
    }

    fn tell_silence(&mut self) {
        let silence = self.feed.lock().silence.clone();
        match (std::mem::replace(&mut self.is_waiting, silence.is_some()), silence) {
            (false, Some(reason)) => {
                self.settings.print_event(None, 0, "waiting", &format!("Waiting for the cluster: {reason}"));
            }
            (true, None) => self.settings.print_event(None, 0, "answering", "The cluster answers again"),
            _ => {}
        }
    }

    /// Updates `tasks` from the feed: adds new databases, marks changed databases, and advances idle
    /// databases to the feed's position. Returns `None` until the cluster has responded for the first time.
    fn read_feed(&mut self) -> Option<PlanningInputs> {
        let mut feed = self.feed.lock();
        self.point = Some(feed.point.filter(|_| feed.epoch > 0)?);
        let mut knows_all = true;
        for (name, last_change) in feed.last_changes() {
            match self.tasks.get_mut(name) {
                Some(task) => task.last_change = last_change,
                // Ignore databases that appear while the command ends, because a steady supply of them could
                // keep it running forever.
                None if self.has_all_names => knows_all = false,
                None => {
                    let absent_until = self.known_at;
                    let task = BackupTask {
                        last_change,
                        absent_until,
                        ..BackupTask::new(BackupTaskState::Absent(None), None)
                    };
                    self.tasks.insert(name.into(), task);
                }
            }
        }
        self.has_all_names = self.is_ending;
        if knows_all {
            self.known_at = self.point;
        }
        for name in feed.urgent.drain(..) {
            self.tasks.entry(name).and_modify(|task| task.is_urgent = true);
        }
        for (name, task) in &mut self.tasks {
            match (&task.state, &mut task.idle) {
                (
                    BackupTaskState::Closed | BackupTaskState::Dormant(_) | BackupTaskState::Resting(_),
                    Some(idle),
                ) => {
                    let is_idle = feed.advance(name, idle);
                    task.changed_at = if is_idle { None } else { task.changed_at.or(Some(self.planned_at)) };
                }
                (BackupTaskState::Absent(_), _) if !self.set.has(name) && task.last_change == task.seen => {
                    task.absent_until = self.point;
                }
                // This backup is waiting for a base backup, which will contain these transactions.
                (BackupTaskState::Resting(_), None) => feed.discard(name, task.last_change),
                // Free the memory. The retry of this backup fetches the transactions from the leader.
                (BackupTaskState::Failed(..), _) if feed.is_crowded() => feed.discard(name, task.last_change),
                _ => {}
            }
        }
        // Drop the tasks of databases that have neither tables nor a backup. If a database existed when the
        // feed last connected, the feed keeps its mailbox, and so the task stays, until a later connection.
        self.tasks.retain(|name, task| {
            !matches!(task.state, BackupTaskState::Absent(_))
                || self.set.has(name)
                || !feed.forget(name, task.seen)
        });
        let usual_delay = self.settings.store_every.saturating_sub(self.plan_period());
        let delay = if self.is_ending || feed.is_crowded() { Duration::ZERO } else { usual_delay };
        let copy_every_ms = self.settings.copy_every_ms();
        Some(PlanningInputs { now: SystemTime::now(), index: feed.index(), delay, copy_every_ms })
    }

    fn queue_turns(&mut self, outlook: &PlanningInputs) {
        let mut turns = Vec::new();
        for (name, task) in &self.tasks {
            let is_wanted = |need: &TurnReason| match need {
                // While the cluster does not respond, only store what has been received. Other turns would
                // just occupy threads.
                _ if self.is_waiting => *need == TurnReason::Store && !task.is_finished,
                TurnReason::LargeCopy if task.idle.is_none() => true,
                TurnReason::Upkeep | TurnReason::LargeCopy if signals::is_stopping() => false,
                TurnReason::LargeCopy => true,
                _ => !task.is_finished,
            };
            // A database that is written all the time always needs `TurnReason::Store`, but must get its base
            // backups too. So queue both turns. Whichever starts first takes place, and `begin_turn` skips
            // the other.
            let need = task.need(outlook);
            let slow_need = task.slow_need(outlook).filter(|_| need == Some(TurnReason::Store));
            let needs = need.into_iter().chain(slow_need).filter(is_wanted);
            turns.extend(needs.map(|need| (need, task.changed_at.unwrap_or(task.rested_at), name)));
        }
        turns.sort();
        let turns = turns.into_iter().map(|(need, _, name)| (need, name.clone()));
        let (slow, quick) = turns.partition(|(need, _)| need.is_slow());
        self.queues = [quick, slow];
    }

    fn queue_offline_turns(&mut self) {
        if !self.is_waiting || self.fault.is_some() || signals::is_stopping() {
            return;
        }
        for (name, task) in &self.tasks {
            if self.set.has(name) && task.needs_offline_turn(&self.settings) {
                self.queues[1].push_back((TurnReason::Offline, name.clone()));
            }
        }
    }

    fn begin_turns(&mut self) -> Result<()> {
        while self.running.len() < TURNS_MAX {
            let slow_turns = self.running.values().filter(|need| need.is_slow()).count();
            let [quick, slow] = &mut self.queues;
            // Slow turns get some threads even while quick turns are waiting.
            let slow_max = if quick.is_empty() { SLOW_TURNS_MAX } else { SLOW_TURNS_MAX / 2 };
            let next = if slow_turns < slow_max { slow.pop_front() } else { None };
            let Some((need, name)) = next.or_else(|| quick.pop_front()) else { break };
            let is_blocked = need == TurnReason::LargeCopy
                && (base_backup::is_large_one_running() || self.running.values().any(|other| *other == need));
            if need == TurnReason::Offline {
                self.begin_offline_turn(name)?;
            } else if !is_blocked {
                self.begin_turn(need, name)?;
            }
        }
        Ok(())
    }

    /// Starts a turn that merges and renews files. The turn receives nothing, so the task keeps its record of
    /// waiting transactions.
    fn begin_offline_turn(&mut self, name: String) -> Result<()> {
        let is_planned = |task: &&mut BackupTask| task.rested_at <= self.planned_at;
        let Some(task) = self.tasks.get_mut(&name).filter(is_planned) else { return Ok(()) };
        if !self.is_waiting || self.running.contains_key(&name) {
            return Ok(());
        }
        // The interval counts from the start of the turn, because the turn judges the files by that time.
        task.offline_due_ms =
            (!self.is_ending).then(|| now_ms().saturating_add(self.settings.copy_every_ms()));
        let state = std::mem::replace(&mut task.state, BackupTaskState::Running);
        let open = self.opener(name.clone(), None);
        let work = move || {
            let (backup, former) = match state {
                BackupTaskState::Resting(backup) => (backup, BackupTaskState::Closed),
                former => (open()?, former),
            };
            let (backup, outcome) = backup.maintain_offline()?;
            Ok((backup.map_or(former, BackupTaskState::Resting), outcome))
        };
        self.running.insert(name.clone(), TurnReason::Offline);
        let sender = self.sender.clone();
        spawn(move || {
            let ended =
                catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(anyhow!("its thread has ended")));
            let (state, outcome) = ended.unwrap_or_else(|problem| {
                (
                    failed(render(&problem)),
                    OfflineOutcome { due_ms: Some(now_ms() + OFFLINE_RETRY_MS), is_damaged: false },
                )
            });
            let _ = sender.send(ThreadExit::Offline(name, state, outcome));
        })
    }

    fn begin_turn(&mut self, need: TurnReason, name: String) -> Result<()> {
        let is_planned =
            |task: &&mut BackupTask| task.rested_at <= self.planned_at && !self.running.contains_key(&name);
        let Some(task) = self.tasks.get_mut(&name).filter(is_planned) else { return Ok(()) };
        let is_probe = need == TurnReason::Probe || !self.set.has(&name);
        let state = std::mem::replace(&mut task.state, BackupTaskState::Running);
        task.seen = task.last_change;
        task.changed_at = None;
        task.is_urgent = false;
        task.is_finished = self.is_ending;
        let may_copy = need.is_slow() || (self.is_once || self.is_ending) && !signals::is_stopping();
        let absent_since = matches!(state, BackupTaskState::Absent(_)).then_some(task.last_change);
        let turn =
            TurnInstructions { goal: self.feed.lock().index(), idle: task.idle, may_copy, absent_since };
        let is_complete = !self.is_waiting;
        let is_damaged = task.health == BackupHealth::Damaged;
        let absent_until = if is_probe { None } else { task.absent_until.take() };
        let work: Box<dyn FnOnce() -> BackupTaskState + Send> = match state {
            BackupTaskState::Resting(backup) if need == TurnReason::Close => Box::new(move || {
                state_after(backup.close(turn.idle, is_complete).map(|()| BackupExit::Stopped))
            }),
            BackupTaskState::Resting(backup) => Box::new(move || state_after(backup.run(Some(turn)))),
            BackupTaskState::Absent(prune_at_ms) if is_probe => {
                Box::new(self.probe(name.clone(), prune_at_ms))
            }
            _ if is_probe => Box::new(self.probe(name.clone(), None)),
            BackupTaskState::Closed if need == TurnReason::Upkeep && !is_damaged => {
                Box::new(self.glance(name.clone(), turn))
            }
            _ => Box::new(self.open(name.clone(), turn, absent_until)),
        };
        self.running.insert(name.clone(), need);
        let sender = self.sender.clone();
        spawn(move || {
            let state = catch_unwind(AssertUnwindSafe(work));
            let _ = sender.send(ThreadExit::Turn(
                name,
                state.unwrap_or_else(|_| failed("its thread has ended".into())),
            ));
        })
    }

    /// Returns the job of checking whether a database has a table. The backup of a new database starts
    /// with its first table.
    fn probe(
        &self,
        name: String,
        prune_at_ms: Option<u64>,
    ) -> impl FnOnce() -> BackupTaskState + Send + use<> {
        let client = self.short_timeout_client();
        let runtime = self.runtime.clone();
        let present = if self.set.has(&name) { BackupTaskState::Closed } else { BackupTaskState::Unlisted };
        move || {
            if !is_exact(&name) {
                return failed("its name is not UTF-8".into());
            }
            // After an error, assume that there are tables. The backup itself then runs into the error and
            // reports it.
            let has_tables = runtime.block_on(has_tables(&client, &name)).unwrap_or(true);
            if has_tables { present } else { BackupTaskState::Absent(prune_at_ms) }
        }
    }

    /// Returns the job for the first turn of a database that is idle when the command starts. The job only
    /// lists the database's subdirectory, and opens the backup only if the listing shows that there is work.
    /// This avoids reading the base backups of all idle databases at each start.
    fn glance(
        &self,
        name: String,
        turn: TurnInstructions,
    ) -> impl FnOnce() -> BackupTaskState + Send + use<> {
        let folder = self.set.folder(&name);
        let settings = self.settings;
        let open = self.open(name.clone(), turn, None);
        move || {
            let Some(VerifiedIdle { progress, epoch: 1.. }) = turn.idle else { return open() };
            let Some(dormant) = BackupTaskState::dormant(&folder, progress, settings) else { return open() };
            let index = progress.change_file.after;
            settings.print_event(Some(&name), index, "continued", &continued(folder.location(), index));
            dormant
        }
    }

    /// Returns the job for a turn that must first open the database's backup. For `absent_until`, see
    /// [`BackupTask::absent_until`].
    fn open(
        &self,
        name: String,
        turn: TurnInstructions,
        absent_until: Option<Point>,
    ) -> impl FnOnce() -> BackupTaskState + Send + use<> {
        let open = self.opener(name, absent_until);
        move || state_after(open().and_then(|backup| backup.run(Some(turn))))
    }

    /// Returns a function that opens the backup of a database for writing.
    fn opener(
        &self,
        name: String,
        absent_until: Option<Point>,
    ) -> impl FnOnce() -> Result<Box<Backup>> + Send + use<> {
        let folder = self.set.folder(&name);
        let client = self.client.clone();
        let runtime = self.runtime.clone();
        let settings = self.settings;
        let feed = self.feed.clone();
        move || {
            let opened = folder.write(&|text| settings.print_event(Some(&name), 0, "waiting", text));
            let opened = opened.and_then(|archive| {
                if let Some(absent_until) = absent_until {
                    archive.add_creation(creation(&feed, &name, absent_until))?;
                }
                Ok(archive)
            });
            if let Err(problem) = &opened {
                pruning::note_if_disk_is_full(problem);
            }
            let archive = opened?;
            let is_recognised = feed.lock().epoch > 0;
            let settings = retention_choice::for_subdirectory(settings, &archive, is_recognised);
            Ok(Backup::new(Context {
                feed: Some(feed),
                ..Context::new(&client, &runtime, settings, archive)
            }))
        }
    }

    /// Waits up to [`PAUSE`] for a turn or the feed to end, and records the result.
    fn collect(&mut self) -> Result<()> {
        match self.messages.recv_timeout(PAUSE) {
            Ok(ThreadExit::Feed(problem)) if self.point.is_none() => return Err(problem),
            Ok(ThreadExit::Feed(problem)) => {
                self.feed.lock().silence = Some(render(&problem));
                self.is_waiting = true;
                self.fault = Some(problem);
            }
            Ok(ThreadExit::Turn(name, state)) => {
                let need = self.running.remove(&name);
                self.is_plan_outdated |= matches!(need, Some(TurnReason::Probe | TurnReason::LargeCopy));
                self.set_state(&name, state, need);
            }
            Ok(ThreadExit::Offline(name, state, outcome)) => self.note_offline_turn(&name, state, outcome),
            Err(_) => {}
        }
        Ok(())
    }

    fn note_offline_turn(&mut self, name: &str, mut state: BackupTaskState, outcome: OfflineOutcome) {
        let need = self.running.remove(name);
        if outcome.is_damaged && matches!(state, BackupTaskState::Dormant(_)) {
            state = BackupTaskState::Closed;
        }
        let Some(task) = self.tasks.get_mut(name) else { return };
        let idle = task.idle;
        self.set_state(name, state, need);
        let Some(task) = self.tasks.get_mut(name) else { return };
        // The open backup has not heard of the idle time since its last ordinary turn.
        task.idle = idle;
        task.offline_due_ms =
            task.offline_due_ms.map(|due_ms| due_ms.min(outcome.due_ms.unwrap_or(u64::MAX)));
        if outcome.is_damaged {
            task.health = BackupHealth::Damaged;
        }
    }

    /// Sets the state of a database. If the state is the result of a turn, `need` is the reason for that
    /// turn.
    fn set_state(&mut self, name: &str, state: BackupTaskState, need: Option<TurnReason>) {
        let Some(task) = self.tasks.get_mut(name) else { return };
        task.state = state;
        task.rested_at = Instant::now();
        task.health = match &task.state {
            BackupTaskState::Resting(backup) if backup.is_damaged() => BackupHealth::Damaged,
            BackupTaskState::Resting(_) | BackupTaskState::Dormant(_) => BackupHealth::Sound,
            BackupTaskState::Closed => task.health,
            _ => BackupHealth::Unknown,
        };
        match &task.state {
            BackupTaskState::Resting(backup) => {
                task.idle = backup.follower.as_ref().and_then(|follower| follower.idle());
                // If storing has run into a gap, the backup needs another turn for a base backup, even while
                // the command ends.
                task.is_finished &= task.idle.is_some() || need != Some(TurnReason::Store);
            }
            BackupTaskState::Failed(problem, _) => {
                let beginning =
                    if self.set.has(name) { "The backup has failed" } else { "The database has no backup" };
                self.settings.print_event(Some(name), 0, "failed", &format!("{beginning}: {problem}"));
            }
            BackupTaskState::Absent(_) | BackupTaskState::Removed => {
                task.idle = None;
                self.feed.lock().discard(name, task.seen);
            }
            BackupTaskState::Unlisted
            | BackupTaskState::Closed
            | BackupTaskState::Dormant(_)
            | BackupTaskState::Running => task.is_finished &= need != Some(TurnReason::Probe),
        }
    }

    /// Adds new databases to the stored list of databases and removes expired ones, with a single write.
    fn update_list(&mut self) -> Result<()> {
        let with = |is_wanted: fn(&BackupTaskState) -> bool| -> Vec<String> {
            self.tasks
                .iter()
                .filter(|(_, task)| is_wanted(&task.state))
                .map(|(name, _)| name.clone())
                .collect()
        };
        let added = with(|state| matches!(state, BackupTaskState::Unlisted));
        let removed = with(|state| matches!(state, BackupTaskState::Removed));
        if added.is_empty() && removed.is_empty() {
            return Ok(());
        }
        let problem = unless_disk_is_full(self.set.change_list(&added, &removed))?;
        for name in added {
            self.set_state(&name, problem.clone().map_or(BackupTaskState::Closed, failed), None);
        }
        for name in removed {
            self.set_state(&name, problem.clone().map_or(BackupTaskState::Absent(None), failed), None);
        }
        Ok(())
    }

    /// Stores how far the idle databases are unchanged, and reports the age of all backups to the nodes.
    fn note_progress(&mut self) -> Result<()> {
        let Some(point) = self.point else { return Ok(()) };
        self.noted = (Instant::now(), point.index());
        let all = self.tasks.iter().filter_map(|(name, task)| Some((name.as_str(), task.idle?.progress)));
        let unlisted = self.tasks.iter().filter(|(name, _)| !self.set.has(name));
        let limits = unlisted.map(|(_, task)| task.absent_until).chain([self.known_at]);
        let listed = limits.min_by_key(|limit| limit.as_ref().map(Point::order)).flatten();
        unless_disk_is_full(self.set.store_progress(point, listed, &all.collect()))?;
        let time = |task: &BackupTask| {
            let is_restorable = task.health == BackupHealth::Sound;
            task.idle
                .filter(|idle| idle.epoch > 0 && is_restorable)
                .map(|idle| idle.progress.change_file.end.time_ms)
        };
        let times = self.tasks.iter().filter_map(|(name, task)| Some((name.as_str(), time(task)?)));
        let location = self.settings.global_name;
        if self.is_ending && self.running.is_empty() && !self.is_waiting {
            age_report::warn_if_lost(self.runtime.block_on(age_report::report_stored(
                self.client,
                location,
                times,
            )));
        } else {
            self.notices.send_if_due(self.client, self.runtime, location, times);
        }
        Ok(())
    }
}

/// Passes on any error except a full disk, which is returned as `Ok(Some(_))`. The backups must keep running
/// on a full disk, because their pruning may free space.
fn unless_disk_is_full(result: Result<()>) -> Result<Option<String>> {
    match result {
        Err(problem) if !pruning::note_if_disk_is_full(&problem) => Err(problem),
        result => Ok(result.err().as_ref().map(render)),
    }
}
