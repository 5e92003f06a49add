//! Continuous backup of one database: decides from where changes are followed, and when a copy is made.
//!
//! Changes are received from the start, because the log does not wait. They are stored once the state before
//! them is in the backup and its digest is known. For that, one thread reads an existing backup, or another
//! one makes a copy.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow};
use dqlite::tooling::census::ClusterId;

use super::context::Context;
use super::copier::{self, Report, Stored};
use super::history::Leader;
use super::mailboxes::Idle;
use super::pruning::{self, Pruner};
use super::stream::{Fault, News, Stream, exists, silence};
use crate::backup::archive::{Digest, Point, Target, Unreadable, is_full_disk};
use crate::backup::notice::Notices;
use crate::backup::signals;
use crate::backup::time::milliseconds;
use crate::error::render;
use crate::output::printable;
use crate::output::progress::megabytes;
use crate::sqlite_file::unchecked_note;

/// Pause between two looks at a thread without which nothing can be done.
const PAUSE: Duration = Duration::from_millis(100);
const FILE_IS_MISSING: &str = "A file is missing that the newest state needs";
/// Time after which a failed copy is tried again.
pub const COPY_RETRY: Duration = Duration::from_secs(60);

/// State of the backup of a database that exists.
pub struct Follower {
    context: Context,
    stream: Option<Stream>,
    /// Newest point of the backup, apart from what the stream has stored.
    newest: Option<Point>,
    /// Digest at the end of an existing backup, while that is being read.
    reading: Option<Receiver<Result<Digest, Unreadable>>>,
    copy: Option<Copy>,
    next_copy_at: SystemTime,
    phase: Phase,
    /// Whether a cluster with another history was met. Then only a proof lets the backup go on, no gap.
    has_diverged: bool,
    /// Id of the cluster that the backup has recorded.
    cluster: Option<ClusterId>,
    is_waiting: bool,
    goal: Goal,
    pub pruner: Pruner,
    /// Whether the database is known to have existed. Otherwise its absence means a mistyped name.
    has_existed: bool,
    may_copy: bool,
    /// Whether the last copy had to wait for a large one of another database.
    pub is_postponed: bool,
}

/// Stage that a follower has reached.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// A backup is continued, and no cluster has proven to have that history yet.
    Continuing,
    Following,
    /// The database was found deleted, and everything before that is stored.
    Deleted,
}

/// Condition on which a follower ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// No signal has come.
    Endless,
    /// A signal has come, and this index must be stored first.
    Index(u64),
    /// A signal has come, and the cluster does not tell its newest index.
    Unknown,
}

/// Reason why a database is not followed any longer.
pub enum End {
    Signal,
    Deletion,
    /// The turn of one of all databases is over.
    Turn,
}

/// Copy that is being made.
struct Copy {
    reports: Receiver<Report>,
    /// Point that it must not be before.
    earliest: Option<Point>,
    /// Epoch of the feed before it began, or 0.
    epoch: u64,
    /// Its point once it is received, and the means to have it stored.
    received: Option<(Point, Sender<()>)>,
}

/// Orders for a turn of one of all databases.
#[derive(Clone, Copy, Default)]
pub struct Turn {
    /// Index up to which changes must be stored.
    pub goal: u64,
    /// Time without changes since the last turn.
    pub idle: Option<Idle>,
    /// Whether a copy may begin.
    pub may_copy: bool,
    /// Index of the last change that the feed knows, if an earlier turn has found the database deleted.
    pub absent_since: Option<u64>,
}

impl Follower {
    /// Begins with what the backup has. If space is short, a copy that is merely due waits for a while.
    pub fn open(context: Context, is_short_of_space: bool) -> Result<Follower, Fault> {
        context.archive.upgrade()?;
        pruning::tell(&context, 0, context.archive.finish_rebase().map(Option::unwrap_or_default));
        let mut follower = Follower::new(context)?;
        if is_short_of_space && follower.stream.is_some() {
            follower.next_copy_at = follower.next_copy_at.max(SystemTime::now() + COPY_RETRY);
        }
        Ok(follower)
    }

    fn new(context: Context) -> Result<Follower, Fault> {
        let contents = context.archive.contents()?;
        let mut follower = Follower {
            stream: None,
            newest: contents.newest(),
            reading: None,
            copy: None,
            next_copy_at: SystemTime::UNIX_EPOCH,
            phase: Phase::Following,
            has_diverged: context.archive.has_diverged(),
            cluster: context.archive.cluster()?,
            is_waiting: false,
            goal: Goal::Endless,
            pruner: Pruner::new(),
            has_existed: context.settings.is_all || contents.newest().or(contents.deletion()).is_some(),
            may_copy: true,
            is_postponed: false,
            context,
        };
        let Some(newest) = follower.newest else { return Ok(follower) };
        if let Some(Err(error)) = follower.cluster.map(|cluster| follower.context.client.keep_to(cluster)) {
            silence(&error)?;
        }
        match contents.plan(Target::Index(newest.index())) {
            Ok(plan) => {
                let copied_at = SystemTime::UNIX_EPOCH + Duration::from_millis(plan.copy.time_ms);
                follower.next_copy_at =
                    copied_at.min(SystemTime::now()) + follower.context.settings.copy_every;
                let (sender, digest) = channel();
                let archive = Arc::clone(&follower.context.archive);
                let reader = std::thread::Builder::new().spawn(move || sender.send(archive.digest(&plan)));
                reader.context("cannot start a thread")?;
                let stream = follower.stream.insert(Stream::new(newest));
                if let Some(progress) = contents.progress {
                    stream.skip(Idle { progress, epoch: 0 })?;
                }
                follower.reading = Some(digest);
                follower.phase = Phase::Continuing;
            }
            Err(_) => follower.begin_again("damaged", FILE_IS_MISSING)?,
        }
        Ok(follower)
    }

    /// Follows a single database until it is deleted, or until a signal or an error ends this.
    pub fn run(&mut self) -> Result<End, Fault> {
        let mut notices = Notices::default();
        loop {
            if signals::is_stopping() && self.goal == Goal::Endless {
                let newest = self.context.runtime.block_on(Leader::newest_index(&self.context.client));
                self.goal = newest.map_or(Goal::Unknown, Goal::Index);
            }
            self.attend_reading()?;
            self.attend_copy()?;
            let before = self.received_index();
            let news = if self.is_at_goal() { None } else { self.attend_stream()? };
            self.notify(&mut notices);
            if self.goal != Goal::Endless && self.stop(news, self.received_index() != before)? {
                return Ok(End::Signal);
            }
            if self.phase == Phase::Deleted {
                return Ok(End::Deletion);
            }
        }
    }

    /// Follows one of all databases until nothing is left to do.
    pub fn take_turn(&mut self, turn: Turn) -> Result<End, Fault> {
        self.may_copy = turn.may_copy;
        self.skip(turn.idle)?;
        let begun = Instant::now();
        // The set tells of all databases together, unless a turn is long.
        let mut notices = Notices::deferred();
        loop {
            self.attend_reading()?;
            self.attend_copy()?;
            let news = self.attend_stream()?;
            self.notify(&mut notices);
            if self.phase == Phase::Deleted {
                return Ok(End::Deletion);
            }
            let is_silent = matches!(news, Some(News::Silence(_)));
            let is_stored = |stream: &Stream| {
                stream.is_proven() && !stream.is_deleted() && (is_silent || stream.end.index() >= turn.goal)
            };
            let has_thread = self.copy.is_some() || self.reading.is_some() || !self.pruner.is_idle();
            if !has_thread && !self.wants_copy() && self.stream.as_ref().is_none_or(is_stored) {
                self.stream.iter_mut().try_for_each(|stream| stream.rest(&self.context))?;
                return Ok(End::Turn);
            }
            if is_silent && self.context.is_ending() && !self.lacks_beginning() {
                self.close(None, false)?;
                return Ok(End::Signal);
            }
            if is_silent || matches!(news, Some(News::Nothing)) {
                // Most turns take milliseconds.
                std::thread::sleep((begun.elapsed() / 8).clamp(Duration::from_millis(1), PAUSE));
            }
        }
    }

    fn notify(&self, notices: &mut Notices) {
        if let Some(time_ms) = self.stream.as_ref().and_then(Stream::complete_until_ms) {
            let Context { client, runtime, db, .. } = &self.context;
            notices.send_if_due(client, runtime, [(db.name(), time_ms)]);
        }
    }

    fn skip(&mut self, idle: Option<Idle>) -> Result<(), Fault> {
        self.stream.as_mut().zip(idle).map_or(Ok(()), |(stream, idle)| stream.skip(idle))
    }

    /// Returns the progress since the last file, or `None` if the backup needs a copy to go on.
    pub fn idle(&self) -> Option<Idle> {
        self.stream.as_ref()?.idle()
    }

    /// Whether it is time for a copy.
    pub fn is_copy_due(&self, now: SystemTime) -> bool {
        now >= self.next_copy_at
    }

    fn wants_copy(&self) -> bool {
        let is_endless = self.goal == Goal::Endless;
        let is_ready = self.stream.as_ref().is_none_or(|stream| stream.is_proven() && is_endless);
        self.may_copy && is_ready && !self.has_deletion() && self.is_copy_due(SystemTime::now())
    }

    /// Stores what is left, and says that the backup has stopped.
    pub fn close(&mut self, idle: Option<Idle>, is_complete: bool) -> Result<(), Fault> {
        self.skip(idle)?;
        self.stream.iter_mut().try_for_each(|stream| stream.store(&self.context))?;
        let index = self.stored().map_or(0, Point::index);
        self.tell("stopped", &stopped(index, is_complete));
        Ok(())
    }

    /// Returns the point up to which the backup is stored.
    fn stored(&self) -> Option<Point> {
        let stream = self.stream.as_ref().filter(|stream| stream.history.digest().is_some());
        stream.map(|stream| stream.stored).into_iter().chain(self.newest).max_by_key(Point::order)
    }

    fn received_index(&self) -> Option<u64> {
        self.stream.as_ref().map(|stream| stream.end.index())
    }

    /// Returns the index that events name.
    fn stored_index(&self) -> u64 {
        self.stream.as_ref().map(|stream| stream.stored).or(self.newest).map_or(0, Point::index)
    }

    fn tell(&self, event: &str, text: &str) {
        self.context.tell(self.stored_index(), event, text);
    }

    /// Whether the stream waits for the digest at its beginning.
    fn lacks_beginning(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.history.digest().is_none())
    }

    /// Whether a signal has come, and no further change is needed or can be had.
    fn is_at_goal(&self) -> bool {
        match (self.goal, &self.stream) {
            (Goal::Index(goal), Some(stream)) => stream.is_proven() && stream.end.index() >= goal,
            (goal, _) => goal == Goal::Unknown,
        }
    }

    /// Stores the last changes after a signal. Returns false if the backup must go on for that.
    fn stop(&mut self, news: Option<News>, has_moved: bool) -> Result<bool, Fault> {
        let is_proven = self.stream.as_ref().is_some_and(Stream::is_proven);
        // A leader before 0.1.2 also sends nothing while it passes over the entries of other databases.
        let is_drained = matches!(news, Some(News::Nothing)) && !has_moved;
        let is_complete = is_proven && self.goal != Goal::Unknown && (self.is_at_goal() || is_drained);
        let is_stuck = self.goal == Goal::Unknown
            || matches!(news, Some(News::Silence(_)))
            || self.stream.is_none() && self.copy.is_none() && SystemTime::now() < self.next_copy_at;
        if self.lacks_beginning() {
            // Without the beginning, the received changes would be lost.
            let is_received = self.stream.as_ref().is_some_and(|stream| stream.end != stream.stored);
            if !is_stuck || is_received || self.reading.is_none() {
                std::thread::sleep(if news.is_none() { PAUSE } else { Duration::ZERO });
                return Ok(false);
            }
        }
        if is_complete {
            // The proof may have come after the last answer, with the digest at the beginning.
            self.note_answer()?;
        } else if !is_stuck {
            return Ok(false);
        }
        self.close(None, is_complete)?;
        Ok(true)
    }

    /// Gives up the stream, and continues with a copy. Nothing proves then that the cluster is the same.
    fn begin_again(&mut self, event: &str, reason: &str) -> Result<(), Fault> {
        if self.has_diverged {
            return Err(Fault::OtherHistory(
                "an earlier run has found that, and nothing proves otherwise".into(),
            ));
        }
        if self.has_deletion() {
            // No state is missing: the next database of this name has a beginning of its own.
            self.store_deletion()?;
        } else {
            self.tell(event, &format!("{reason}. The backup continues with a copy"));
        }
        self.newest = self.stored();
        self.stream = None;
        self.phase = Phase::Following;
        self.next_copy_at = SystemTime::UNIX_EPOCH;
        Ok(())
    }

    fn attend_reading(&mut self) -> Result<(), Fault> {
        let read = match self.reading.as_ref().map(Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => return Ok(()),
            Some(read) => read.map_err(|_| anyhow!("the thread that reads the backup has ended"))?,
        };
        self.reading = None;
        match (read, &mut self.stream) {
            (Ok(digest), Some(stream)) => Ok(stream.history.begin_with(digest)?),
            (Ok(_), None) => Ok(()),
            (Err(Unreadable::Damaged(problem)), _) => self.begin_again("damaged", &render(&problem)),
            (Err(Unreadable::Failed(problem)), _) => Err(problem.into()),
        }
    }

    /// Receives a change, and stores what is due. Returns `None` without a stream.
    fn attend_stream(&mut self) -> Result<Option<News>, Fault> {
        let Some(stream) = &mut self.stream else { return Ok(None) };
        let news = stream.receive(&self.context)?;
        match &news {
            News::Change | News::Nothing => self.note_answer()?,
            News::Silence(reason) if !self.is_waiting && self.context.feed.is_none() => {
                self.is_waiting = true;
                self.tell("waiting", &format!("Waiting for the cluster: {reason}"));
            }
            News::Silence(_) => {}
            News::Lost => self.note_loss()?,
        }
        self.stream.iter_mut().try_for_each(|stream| stream.store_if_due(&self.context))?;
        let may_end = matches!(news, News::Nothing) && self.has_deletion() && self.copy.is_none();
        // The stream may be behind, and the database created again.
        if may_end && exists(&self.context)? == Some(false) {
            self.store_deletion()?;
            self.phase = Phase::Deleted;
        }
        Ok(Some(news))
    }

    /// Whether the last change has deleted the database.
    fn has_deletion(&self) -> bool {
        self.stream.as_ref().is_some_and(Stream::is_deleted)
    }

    /// Stores the last changes, and records that they end with a deletion.
    fn store_deletion(&mut self) -> Result<()> {
        self.stream.iter_mut().try_for_each(|stream| stream.store(&self.context))?;
        self.stored().into_iter().try_for_each(|point| self.context.archive.add_deletion(point))
    }

    /// Ends the backup of a database that is gone although no change has told that. The deletion is recorded
    /// only on the word of the backup's own cluster, because all files are removed in the end.
    fn note_absence(&mut self) -> Result<()> {
        self.phase = Phase::Deleted;
        let archive = &self.context.archive;
        let is_own_cluster = self.cluster.is_some() && self.cluster == self.context.client.cluster();
        match self.newest {
            Some(Point { position, .. }) if is_own_cluster && archive.contents()?.deletion().is_none() => {
                let now_ms = milliseconds(SystemTime::now());
                archive.add_deletion(Point::new(position.index + 1, position.term, now_ms))
            }
            _ => Ok(()),
        }
    }

    /// Does what has waited for an answer of a cluster with this history.
    fn note_answer(&mut self) -> Result<(), Fault> {
        if std::mem::take(&mut self.is_waiting) {
            self.tell("answering", "The cluster answers again");
        }
        let Some(stream) = self.stream.as_mut().filter(|stream| stream.is_proven()) else { return Ok(()) };
        let is_passed = |(point, _): &mut (Point, _)| point.index() <= stream.end.index();
        if let Some((_, approval)) = self.copy.as_mut().and_then(|copy| copy.received.take_if(is_passed)) {
            // A copy that is newer than the last piece would leave a gap after a crash.
            stream.store(&self.context)?;
            let _ = approval.send(());
        }
        let index = stream.stored.index();
        self.note_proof();
        self.record_cluster()?;
        if self.phase == Phase::Continuing {
            self.phase = Phase::Following;
            self.pruner.is_wanted = true;
            self.tell("continued", &continued(self.context.archive.location(), index));
        }
        Ok(())
    }

    /// Decides what follows when the log does not have the position of the stream.
    fn note_loss(&mut self) -> Result<(), Fault> {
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
        let reason = format!("The log does not have index {} any more", stream.end.index());
        if is_same {
            self.note_proof();
        }
        self.begin_again("gap", &reason)
    }

    /// Records the id of the cluster whose data the backup has taken. A recovery changes it.
    fn record_cluster(&mut self) -> Result<()> {
        let met = self.context.client.cluster();
        if let Some(cluster) = met
            && met != self.cluster
        {
            self.context.archive.set_cluster(cluster)?;
            self.cluster = met;
        }
        Ok(())
    }

    /// Notes that the cluster has the history of the backup, whatever an earlier run has met.
    fn note_proof(&mut self) {
        if std::mem::take(&mut self.has_diverged)
            && let Err(problem) = self.context.archive.set_diverged(None)
        {
            self.tell("prune_failed", &format!("Old files cannot be removed: {}", render(&problem)));
        }
    }

    /// Begins a copy if it is time, and notices what a running one does. Without a stream, waits for that.
    fn attend_copy(&mut self) -> Result<(), Fault> {
        if self.pruner.collect() && self.stream.is_some() && !self.lacks_beginning() {
            let contents = self.context.archive.contents()?;
            if contents.newest().is_some_and(|end| contents.plan(Target::Index(end.index())).is_err()) {
                self.begin_again("damaged", FILE_IS_MISSING)?;
            }
        }
        let stored_index = self.stored_index();
        self.pruner.attend(&self.context, stored_index)?;
        let max_wait = if self.stream.is_none() { PAUSE } else { Duration::ZERO };
        let needs_copy = self.stream.is_none() || self.lacks_beginning();
        let Some(copy) = &mut self.copy else {
            if self.wants_copy() {
                self.is_postponed = false;
                let earliest = self.stream.as_ref().map(|stream| stream.end).or(self.newest);
                let is_approved = move |point| needs_copy && check_order(earliest, point).is_ok();
                self.copy = Some(Copy {
                    epoch: self.context.feed.as_ref().map_or(0, |feed| feed.lock().epoch),
                    reports: copier::begin(&self.context, is_approved)?,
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
            Ok(Report::Begun(point)) => {
                check_order(copy.earliest, point)?;
                if needs_copy && self.newest.is_none_or(|newest| newest.index() <= point.index()) {
                    self.begin_at(point);
                }
            }
            Ok(Report::Received(point, approval)) => copy.received = Some((point, approval)),
            Ok(Report::Stored(stored)) => self.note_copy(stored)?,
            Ok(Report::Postponed) => {
                self.copy = None;
                self.may_copy = false;
                self.is_postponed = true;
                self.stream.take_if(|_| needs_copy);
            }
            // Without a copy nothing is stored.
            Ok(Report::NotStored(problem)) if needs_copy => return Err(problem.into()),
            Ok(Report::NotStored(problem) | Report::NotReceived(problem)) => {
                self.note_failed_copy(problem, needs_copy)?;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return Err(anyhow!("the thread that copies the database has ended").into());
            }
        }
        Ok(())
    }

    fn note_failed_copy(&mut self, problem: anyhow::Error, is_needed: bool) -> Result<(), Fault> {
        self.copy = None;
        self.next_copy_at = SystemTime::now() + COPY_RETRY;
        if is_needed {
            self.stream = None;
            if self.has_existed && exists(&self.context)? == Some(false) {
                return Ok(self.note_absence()?);
            }
            // Only a cluster that has answered before is waited for. Space is made at once.
            if self.newest.is_none() || is_full_disk(&problem) {
                return Err(problem.into());
            }
        }
        if !self.has_deletion() {
            let text = format!("A copy has failed and is tried again in a minute: {}", render(&problem));
            self.tell("copy_failed", &text);
            pruning::note_if_disk_is_full(&problem);
            self.pruner.is_wanted = true;
        }
        Ok(())
    }

    /// Follows the database from the position of a copy.
    fn begin_at(&mut self, point: Point) {
        self.stream.insert(Stream::new(point)).epoch = self.copy.as_ref().map_or(0, |copy| copy.epoch);
        self.tell(
            "following",
            &format!("following {} from index {}", printable(self.context.db.name()), point.index()),
        );
    }

    fn note_copy(&mut self, Stored { point, digest, unchecked, removed }: Stored) -> Result<(), Fault> {
        self.copy = None;
        if self.stream.is_none() && self.newest.is_none_or(|newest| newest.index() <= point.index()) {
            self.begin_at(point);
        }
        if self.newest.is_some() {
            self.context.archive.renew()?;
        }
        self.record_cluster()?;
        self.newest = self.newest.into_iter().chain([point]).max_by_key(Point::order);
        self.tell("copied", &format!("copy of index {}: {} MB", point.index(), megabytes(digest.size())));
        if let Some(unchecked) = unchecked {
            self.tell("unchecked", &unchecked_note("The copy", &unchecked));
        }
        pruning::tell(&self.context, self.stored_index(), removed);
        // Without a stream, only another copy has a newer position.
        let Some(stream) = &mut self.stream else { return Ok(()) };
        self.next_copy_at = SystemTime::now() + self.context.settings.copy_every;
        if stream.history.digest().is_none() {
            stream.history.begin_with(digest)?;
        }
        Ok(())
    }
}

/// Returns the text of the event `continued`.
pub fn continued(location: &str, index: u64) -> String {
    format!("{location} continues behind index {index}")
}

/// Returns the text of the event `stopped`.
pub fn stopped(index: u64, is_complete: bool) -> String {
    let rest = if is_complete { "" } else { ". The cluster does not answer, and may have more" };
    format!("Stopped. Everything up to index {index} is stored{rest}")
}

/// Fails if a copy cannot be a later state of the history that has led to the point `earliest`.
fn check_order(earliest: Option<Point>, copy: Point) -> Result<(), Fault> {
    let Some(Point { position: earliest, .. }) = earliest else { return Ok(()) };
    let index = copy.index();
    let term = copy.position.term;
    if copy.position == earliest || index > earliest.index && term >= earliest.term {
        return Ok(());
    }
    Err(Fault::OtherHistory(format!(
        "it is at index {index} in term {term}, and the backup at index {} in term {}",
        earliest.index, earliest.term
    )))
}
