//! Receives the transactions of one database from the leader, and stores them in the change files of a
//! continuous backup.
//!
//! `dqlite backup --continuous` copies every committed transaction to a directory or an S3 bucket. A *change
//! file* holds the pages that a series of transactions wrote. A file for each transaction would be too
//! expensive, especially in S3. So [`ChangeStream`] appends received transactions to a temporary file, and
//! stores that file in the backup when it is old enough (`--store-every`) or large enough. A crash loses only
//! the temporary file. The next run fetches those transactions again, as long as the leader's Raft log still
//! has them.
//!
//! Any new connection might lead to a different cluster at the same address, whose pages would corrupt the
//! backup. So the stream maintains a checksum of the database's content, which it updates with each received
//! transaction. On each new connection, it asks the leader for the leader's checksum at the same log index,
//! and stores nothing from that connection until the two checksums have matched. The module `history` does
//! this comparison.
//!
//! If nothing is committed, the stream still records up to which log index and time the database is
//! unchanged. Without that record, a restore could not tell an idle database from a backup that has stopped.
//!
//! In a backup of a single database, the stream has its own connection to the leader. In a backup of all
//! databases (`--all`), one thread receives the transactions of all databases over one connection, and
//! buffers them in memory. Each stream then reads from that buffer. A stream opens its own connection only
//! for transactions that the buffer lacks, such as very large ones.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow};
use dqlite::{Cause, Change, Changes, Error, Position};

use super::clock;
use super::context::{Context, NO_SUCH_DATABASE, has_tables};
use super::history::{DigestRange, HistoryVerifier, LeaderDigest, LeaderStatus, Mismatch};
use super::mailboxes::{MailboxStep, VerifiedIdle, later};
use crate::backup::archive::{ChangeFileRange, ChangeFileWriter, DatedIndex, IdleProgress, Point, Untimed};
use crate::backup::time::{is_clearly_after, is_future, milliseconds, now_ms};
use crate::cluster::arguments::explain_read;
use crate::error::render;

/// A change file is stored early when it reaches this many bytes, before compression.
const CHANGE_FILE_SIZE: usize = 64 << 20;
/// A change file is stored early when it spans this many log entries. After a crash, the backup must fetch
/// these entries again, so the limit is a quarter of what the servers keep.
pub const CHANGE_FILE_ENTRIES: u64 = 2048;
/// Minimum time between two empty change files, which only record that nothing was committed.
const QUIET_TIME: Duration = Duration::from_secs(10);
/// Pause before the next attempt to get the digest from a new leader.
const PAUSE: Duration = Duration::from_millis(200);
/// A span with unknown commit times is recorded only if it is longer than this. Known commit times are no
/// more accurate either.
const UNTIMED_TOLERANCE_MS: u64 = 2000;

/// The reason why a backup cannot continue.
pub enum BackupFault {
    /// The cluster's history contradicts the backup. The text describes the evidence.
    OtherHistory(String),
    Failed(anyhow::Error),
}

impl From<anyhow::Error> for BackupFault {
    fn from(problem: anyhow::Error) -> BackupFault {
        BackupFault::Failed(problem)
    }
}

impl From<Mismatch> for BackupFault {
    fn from(Mismatch(index): Mismatch) -> BackupFault {
        BackupFault::OtherHistory(format!("its database has another content at index {index}"))
    }
}

/// The result of one attempt to receive a transaction.
pub enum ReceiveOutcome {
    /// The stream has advanced, and more may be available at once.
    Change,
    /// No transaction of this database is waiting.
    Nothing,
    /// The cluster does not respond, for this reason.
    Silence(String),
    /// The leader's log does not contain the stream's position.
    Lost,
}

/// The transactions of one database from a given point on, including those that are received but not yet
/// stored.
pub struct ChangeStream {
    /// The stream's own connection to the leader. In a backup of all databases, it is open only while the
    /// stream fetches what its mailbox lacks.
    changes: Option<Box<Changes>>,
    /// The epoch of the feed whose leader's digest was last given to `history`, or 0 for none.
    pub epoch: u64,
    /// The number of the own connection whose leader's digest was given to `history`, or 0 for none.
    connection: u64,
    /// Status of the leader that the transactions currently come from.
    leader: Option<LeaderStatus>,
    /// The span with unknown commit times that ends with the last transaction, if that transaction's time is
    /// unknown.
    untimed: Option<Untimed>,
    /// The spans with unknown commit times in the current change file. They are stored before that file.
    untimed_in_change_file: Vec<Untimed>,
    pub history: HistoryVerifier,
    /// The point up to which transactions have been received.
    pub end: Point,
    /// The point up to which transactions have been stored.
    pub stored: Point,
    /// The index of the last transaction received, or 0 if there was none.
    pub last_change: u64,
    /// The received transaction with the latest time.
    pub latest: DatedIndex,
    /// If the clocks disagreed about the last transaction, the time by which both say that it was committed.
    /// Otherwise 0.
    pub disputed_ms: u64,
    /// Number of change files with transactions that this stream has stored.
    pub stored_files: u64,
    /// The change file that is being written, and when it was started.
    change_file: Option<(ChangeFileWriter, Instant)>,
    /// The newest stored change file, if it is empty. The next empty change file replaces it.
    quiet: Option<ChangeFileRange>,
    stored_at: Instant,
    /// Whether the storage has refused to remove a replaced file. That error is reported only once.
    keeps_files: bool,
}

fn changes_after(context: &Context, point: Point) -> Changes {
    let directory = context.archive.spool_directory();
    let changes = context.db.with_timeout(context.settings.answer_timeout).changes(point.position);
    changes.spooling(move || tempfile::tempfile_in(&directory))
}

/// Returns the claim that a stream at `index` can check soonest. If `period` starts after `index`, asks the
/// leader for its digest at `index` itself, and falls back on the digest of `period`.
fn earliest_claim(context: &Context, leader: &LeaderStatus, period: DigestRange, index: u64) -> LeaderDigest {
    let asking = context.client.past_digest(&leader.address, context.db.name(), index);
    match (period.first > index).then(|| context.runtime.block_on(asking)) {
        Some(Ok(digest @ Some(_))) => LeaderDigest { index, digest },
        _ => period.claim(index),
    }
}

impl ChangeStream {
    /// Creates a stream of the transactions after `point`. The stream stores nothing until
    /// [`HistoryVerifier::begin_with`] has supplied the digest at `point`.
    pub fn new(point: Point) -> ChangeStream {
        ChangeStream {
            changes: None,
            epoch: 0,
            connection: 0,
            leader: None,
            untimed: None,
            untimed_in_change_file: Vec::new(),
            history: HistoryVerifier::default(),
            end: point,
            stored: point,
            last_change: 0,
            latest: DatedIndex::default(),
            disputed_ms: 0,
            stored_files: 0,
            change_file: None,
            quiet: None,
            stored_at: Instant::now(),
            keeps_files: false,
        }
    }

    /// Returns whether a leader has responded and has proved to have the backup's history.
    pub fn is_proven(&self) -> bool {
        (self.connection > 0 || self.epoch > 0) && self.history.proven().is_some()
    }

    /// Returns a time such that every transaction committed before it is stored. Returns `None` while the
    /// history is not verified.
    pub fn complete_until_ms(&self) -> Option<u64> {
        let point = if self.change_file.is_some() { self.stored } else { self.end };
        (self.is_proven() && self.history.digest().is_some()).then_some(point.time_ms)
    }

    /// Returns how far the database is unchanged after its last file. Returns `None` if received transactions
    /// are not yet stored, if the history is not verified, or if the database is deleted.
    pub fn idle(&self) -> Option<VerifiedIdle> {
        let digest = self.history.proven().filter(|_| self.change_file.is_none())?.reported()?;
        let change_file = ChangeFileRange { after: self.stored.index(), end: self.end };
        Some(VerifiedIdle { progress: IdleProgress { change_file, digest }, epoch: self.epoch })
    }

    /// Advances the stream to the end of a range in which the database is known to be unchanged, provided
    /// that the stream's position is inside that range. The digest recorded for the range must match the
    /// stream's digest.
    pub fn skip(&mut self, VerifiedIdle { progress, epoch }: VerifiedIdle) -> Result<(), BackupFault> {
        let ChangeFileRange { after, end } = progress.change_file;
        if (after..=end.index()).contains(&self.end.index()) {
            self.end = later(self.end, end);
            self.epoch = epoch;
            self.stored_at = Instant::now();
            self.history.expect(LeaderDigest { index: end.index(), digest: Some(progress.digest) });
            self.history.reach(end.index())?;
        }
        Ok(())
    }

    /// Closes the stream's own connection, and stores the transactions received so far.
    pub fn rest(&mut self, context: &Context) -> Result<()> {
        self.disconnect();
        if self.change_file.is_some() { self.store(context) } else { Ok(()) }
    }

    fn disconnect(&mut self) {
        self.changes = None;
        self.connection = 0;
    }

    /// Receives the next transaction: from the database's mailbox in a backup of all databases, and otherwise
    /// from the leader. A request to the leader can block for a few seconds.
    pub fn receive(&mut self, context: &Context) -> Result<ReceiveOutcome, BackupFault> {
        let Some(feed) = &context.feed else { return self.fetch(context) };
        let mut feed = feed.lock();
        let name = context.db.name();
        // A deleted database has no digest to verify in a new epoch. It needs none, as long as it stays
        // deleted.
        let is_gone = self.is_deleted() && feed.is_absent_since(name, self.end.index());
        let next =
            if is_gone { MailboxStep::Nothing(self.end) } else { feed.next(name, self.end, self.epoch) };
        let epoch = feed.epoch;
        let leader = feed.leader.clone();
        let silence = feed.silence.clone();
        drop(feed);
        if !matches!(next, MailboxStep::Fetch(_)) {
            self.disconnect();
            self.leader = Some(leader.clone());
        }
        match next {
            MailboxStep::Fetch(point) => {
                if self.changes.is_none() {
                    self.end = point;
                }
                let news = self.fetch(context)?;
                if self.connection > 0 && matches!(news, ReceiveOutcome::Change | ReceiveOutcome::Nothing) {
                    self.epoch = epoch;
                }
                Ok(news)
            }
            MailboxStep::Prove(period) => {
                // Store what the previous epoch has delivered, because the new epoch may fail its check.
                self.rest(context)?;
                self.history.expect(earliest_claim(context, &leader, period, self.end.index()));
                self.epoch = epoch;
                self.history.reach(self.end.index())?;
                Ok(ReceiveOutcome::Change)
            }
            MailboxStep::Change(point, change) => {
                self.end = point;
                self.add(context, Some(&change), change.position, change.time)
            }
            MailboxStep::Nothing(point) => {
                self.end = point;
                self.untimed = None;
                self.history.reach(point.index())?;
                Ok(silence.map_or(ReceiveOutcome::Nothing, ReceiveOutcome::Silence))
            }
        }
    }

    /// Requests the next transaction from the leader, over the stream's own connection.
    fn fetch(&mut self, context: &Context) -> Result<ReceiveOutcome, BackupFault> {
        let changes = self.changes.get_or_insert_with(|| Box::new(changes_after(context, self.end)));
        let change = match context.runtime.block_on(changes.next()) {
            Ok(change) => change,
            Err(error) if error.is_position_unknown() => return Ok(ReceiveOutcome::Lost),
            Err(error) => {
                // Keep the kind of a local I/O error, because a full disk makes the backup prune its files.
                if let Some(kind) = changes.spool_failure() {
                    return Err(anyhow!(io::Error::new(kind, explain_read(&error))).into());
                }
                return classify_error(&error);
            }
        };
        let position = changes.position();
        let connection = changes.connections();
        let has_backlog = changes.has_backlog();
        if self.connection != connection
            && let Some(news) = self.meet_leader(context)?
        {
            self.disconnect();
            std::thread::sleep(PAUSE);
            return Ok(news);
        }
        self.connection = connection;
        if has_backlog {
            // The leader is still skipping old entries. Advance the position but not the time, because older
            // transactions may follow, and they would inherit the current time.
            self.end.position = position;
            self.history.reach(position.index)?;
            return Ok(ReceiveOutcome::Change);
        }
        let time = change.as_ref().map_or(SystemTime::now(), |change| change.time);
        self.add(context, change.as_ref(), position, time)
    }

    /// Advances the stream to `position` and `time`. If there is a `change`, appends it to the current change
    /// file.
    fn add(
        &mut self,
        context: &Context,
        change: Option<&Change>,
        position: Position,
        time: SystemTime,
    ) -> Result<ReceiveOutcome, BackupFault> {
        let reported = Point { position, time_ms: milliseconds(time) };
        let complete_until = |leader: &LeaderStatus| leader.complete_until_ms(reported, self.end.time_ms);
        let time_ms = self.leader.as_ref().map_or(reported.time_ms, complete_until);
        let end = later(self.end, Point { position, time_ms });
        self.note_timing(change, end.time_ms);
        if let Some(change) = change {
            let commit_ms = self.date_commit(context, change, end.time_ms);
            self.last_change = change.position.index;
            let (change_file, _) = match &mut self.change_file {
                Some(change_file) => change_file,
                none => {
                    none.insert((context.archive.begin_change_file(self.stored.index())?, Instant::now()))
                }
            };
            let step = change_file.add(change, commit_ms, |page| {
                self.changes.as_mut().ok_or(ErrorKind::NotFound)?.read_spooled(page)
            });
            self.history.add(step.with_context(|| change_file.path.display().to_string())?)?;
        }
        self.end = end;
        self.history.reach(end.index())?;
        Ok(if change.is_some() { ReceiveOutcome::Change } else { ReceiveOutcome::Nothing })
    }

    /// Returns the time to store for `change`, after which the stream has the time `end_ms`.
    ///
    /// If the clocks disagree, this is the leader's time as it is. Adjusting it would turn a wrong time of
    /// either clock into one that looks right, and a restore could no longer notice the contradiction.
    fn date_commit(&mut self, context: &Context, change: &Change, end_ms: u64) -> u64 {
        let leader_ms = milliseconds(change.time);
        clock::note_commit(leader_ms);
        let is_disputed = is_future(leader_ms) || is_clearly_after(end_ms, leader_ms);
        if is_disputed {
            clock::warn(context, self.stored.index(), leader_ms, "A restore by time may be inexact");
        }
        self.disputed_ms = if is_disputed { leader_ms.max(now_ms()) } else { 0 };
        let time_ms = if is_disputed { leader_ms } else { end_ms };
        self.latest = self.latest.or_later(DatedIndex { index: change.position.index, time_ms });
        time_ms
    }

    /// Extends the current span with unknown commit times by `change`, or ends the span if the time of
    /// `change` is known.
    fn note_timing(&mut self, change: Option<&Change>, time_ms: u64) {
        let after = self.untimed.map_or(self.end, |span| span.after);
        let is_untimed = |last: &Point| {
            self.leader.as_ref().is_some_and(|leader| !leader.knows_time(*last, after.time_ms))
        };
        let last = change.map(|change| Point { position: change.position, time_ms });
        self.untimed = last.filter(is_untimed).map(|last| Untimed { after, last });
        let Some(span) = self.untimed else { return };
        if time_ms.saturating_sub(after.time_ms) > UNTIMED_TOLERANCE_MS {
            self.untimed_in_change_file.pop_if(|shorter| shorter.after == after);
            self.untimed_in_change_file.push(span);
        }
    }

    /// Fetches the status and the digest of the leader behind a new connection, and gives the digest to
    /// `history` to check. Returns `None` on success, and otherwise the reason why no digest is available
    /// yet.
    fn meet_leader(&mut self, context: &Context) -> Result<Option<ReceiveOutcome>, BackupFault> {
        // Store what the previous connection has delivered, because the new connection may fail its check.
        if self.change_file.is_some() {
            self.store(context)?;
        }
        let client = &context.client;
        let index = self.end.index();
        let is_deleted = self.history.digest().is_some_and(|digest| digest.reported().is_none());
        let asking = async {
            let leader = LeaderStatus::ask(client).await?;
            let changes = changes_after(context, self.end);
            let claim = leader.exact_claim(client, context.db.name(), changes, is_deleted).await?;
            Ok::<_, Error>(claim.map(|claim| (leader, claim)))
        };
        match context.runtime.block_on(asking) {
            Ok(Some((leader, claim))) => {
                self.leader = Some(leader);
                self.history.expect(claim);
            }
            Err(error) if error.is_position_unknown() => return Ok(Some(ReceiveOutcome::Lost)),
            Ok(None) => {
                return Ok(Some(ReceiveOutcome::Silence(format!(
                    "the leader has not reached index {index}"
                ))));
            }
            Err(error) => return classify_error(&error).map(Some),
        }
        Ok(None)
    }

    /// Returns whether the history is verified and its last transaction deleted the database.
    pub fn is_deleted(&self) -> bool {
        self.history.proven().is_some_and(|digest| digest.reported().is_none())
    }

    /// If the stream is idle, records its progress in the S3 lease, and returns true. Returns false if this
    /// is not possible, so that a file is needed.
    fn note_progress(&self, context: &Context) -> bool {
        context.feed.is_none() && self.idle().is_some_and(|idle| context.archive.note_progress(idle.progress))
    }

    /// Stores the current change file if it is old or large enough. If there is none, records the idle time
    /// when that is due.
    ///
    /// In a directory, that record is an empty change file. In S3, the record goes into the lease object,
    /// which serves as a lock against a second backup process and is rewritten regularly anyway. With
    /// `--all`, the module `scheduler` writes one such record for all idle databases.
    pub fn store_if_due(&mut self, context: &Context) -> Result<()> {
        if self.note_progress(context) {
            return context.archive.check_writer();
        }
        let period = context.settings.store_every;
        let is_due = match &self.change_file {
            Some((change_file, begun)) => begun.elapsed() >= period || change_file.size() >= CHANGE_FILE_SIZE,
            None => self.stored_at.elapsed() >= period.max(QUIET_TIME),
        };
        let is_long = context.feed.is_none() && self.end.index() >= self.stored.index() + CHANGE_FILE_ENTRIES;
        if is_due || is_long { self.store(context) } else { Ok(()) }
    }

    /// Stores the current change file. If there is none, stores an empty change file to record that nothing
    /// was committed. Does nothing while the history is not verified.
    pub fn store(&mut self, context: &Context) -> Result<()> {
        let Some(digest) = self.history.proven().map(|digest| digest.sum()) else { return Ok(()) };
        let archive = &context.archive;
        let replaced = self.quiet;
        match self.change_file.take() {
            Some((change_file, _)) => {
                for span in self.untimed_in_change_file.drain(..) {
                    archive.add_untimed(span)?;
                }
                archive.add_change_file(change_file, self.end, digest)?;
                self.stored_files += 1;
                self.quiet = None;
            }
            None if self.end == self.stored => {}
            // Record no idle time after a deletion. The backup must end with the deletion, from which its
            // retention period counts.
            None if self.is_deleted() => return Ok(()),
            None => {
                let after = replaced.map_or(self.stored.index(), |quiet| quiet.after);
                self.quiet =
                    Some(archive.add_change_file(archive.begin_change_file(after)?, self.end, digest)?);
                // A bucket may forbid removing objects. The backup is valid even if the replaced file stays.
                if let Some(Err(problem)) = replaced.map(|quiet| archive.remove_change_file(quiet))
                    && !std::mem::replace(&mut self.keeps_files, true)
                {
                    let name = context.db.name();
                    let text = format!("Old files cannot be removed: {}", render(&problem));
                    context.settings.print_event(Some(name), self.end.index(), "prune_failed", &text);
                }
            }
        }
        self.stored = self.end;
        self.stored_at = Instant::now();
        Ok(())
    }

    /// Finds out why the leader's log does not contain the stream's position. Either the log has been
    /// compacted, or the cluster has a different history.
    ///
    /// Fails if the history is demonstrably different. Returns `Some(true)` if the leader's digest proves
    /// that it had the same state at that position, and `Some(false)` if there is no proof either way.
    /// Returns `None` if the stream should simply try again.
    pub fn explain_loss(&mut self, context: &Context) -> Result<Option<bool>, BackupFault> {
        let client = &context.client;
        let index = self.end.index();
        let asking = async {
            let leader = LeaderStatus::ask(client).await?;
            let claim = leader.claim(client, context.db.name(), index).await?;
            // Repeat the request. The first refusal may have come from an earlier leader with a shorter log.
            let again = changes_after(context, self.end).next().await;
            Ok((leader, claim, again.is_err_and(|error| error.is_position_unknown())))
        };
        let (leader, claim) = match context.runtime.block_on(asking) {
            Ok((leader, claim, true)) => (leader, claim),
            Ok(_) => return Ok(None),
            Err(error) => return classify_error(&error).map(|_| None),
        };
        if leader.last_index < index {
            return Err(BackupFault::OtherHistory(format!("its log ends before index {index}")));
        }
        // If the snapshot is before `index`, the log has an entry there, so the refusal suggests a different
        // term. But if the digests are equal, the cause is harmless: the next transaction is so large that it
        // spans several entries, and the log has lost the first of them.
        let own = self.history.digest().and_then(|digest| digest.reported());
        let is_same = own.is_some() && claim == Some(LeaderDigest { index, digest: own });
        if leader.snapshot_index < index && !is_same {
            return Err(BackupFault::OtherHistory(format!("its log has another entry at index {index}")));
        }
        // Only a digest for exactly this index can be compared. If the database is missing now, it may have
        // been deleted later.
        let claim = claim.filter(|claim| claim.index == index && claim.digest.is_some());
        let Some((claim, digest)) = claim.zip(self.history.digest()) else { return Ok(Some(false)) };
        if claim.digest != digest.reported() {
            return Err(Mismatch(index).into());
        }
        Ok(Some(self.history.proven().is_some()))
    }
}

/// Returns whether the database exists and has a table, or `None` if the cluster does not respond.
pub fn exists(context: &Context) -> Result<Option<bool>, BackupFault> {
    match context.runtime.block_on(has_tables(&context.client, context.db.name())) {
        Ok(exists) => Ok(Some(exists)),
        Err(error) => classify_error(&error).map(|_| None),
    }
}

/// Returns whether the leader says that the database does not exist. A database without tables does exist.
pub fn is_missing(context: &Context) -> Result<bool, BackupFault> {
    match context.runtime.block_on(context.db.with_timeout(context.settings.answer_timeout).dump()) {
        Ok(_) => Ok(false),
        Err(Error::Sql(refusal)) if refusal.code == NO_SUCH_DATABASE => Ok(true),
        Err(error) => classify_error(&error).map(|_| false),
    }
}

/// Classifies an error of the client. An unresponsive cluster becomes [`ReceiveOutcome::Silence`], so that
/// the backup retries. Every other error ends the backup.
pub fn classify_error(error: &Error) -> Result<ReceiveOutcome, BackupFault> {
    match error {
        Error::NotCommitted(Cause::OtherCluster(sign)) => Err(BackupFault::OtherHistory(sign.clone())),
        Error::NotCommitted(_) => Ok(ReceiveOutcome::Silence(explain_read(error))),
        _ => Err(anyhow!(explain_read(error)).into()),
    }
}
