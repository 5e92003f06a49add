//! Changes of a database from one position on, which are collected in pieces and stored.

use std::io::ErrorKind;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow};
use dqlite::{Cause, Change, Changes, Error, Position};

use super::context::{Context, has_tables};
use super::history::{History, Leader, LeaderDigest, Mismatch, Period};
use super::mailboxes::{Idle, Next, later};
use crate::backup::archive::{Piece, PieceWriter, Point, Progress, Untimed};
use crate::backup::time::milliseconds;
use crate::cluster::arguments::explain_read;
use crate::error::render;

/// Size of a piece above which it ends earlier.
const PIECE_SIZE: usize = 64 << 20;
/// Number of log entries above which a piece ends earlier: a quarter of those that servers keep. After a
/// crash, the backup needs these entries again.
pub const PIECE_ENTRIES: u64 = 2048;
/// Shortest time between two files that only say that nothing was committed.
const QUIET_TIME: Duration = Duration::from_secs(10);
/// Pause before the next attempt to get a digest.
const PAUSE: Duration = Duration::from_millis(200);
/// Longest span without known times that is not recorded. Known times are not more exact.
const UNTIMED_TOLERANCE_MS: u64 = 2000;

/// Reason why a backup cannot go on.
pub enum Fault {
    /// The cluster has another history. The text says how that shows.
    OtherHistory(String),
    Failed(anyhow::Error),
}

impl From<anyhow::Error> for Fault {
    fn from(problem: anyhow::Error) -> Fault {
        Fault::Failed(problem)
    }
}

impl From<Mismatch> for Fault {
    fn from(Mismatch(index): Mismatch) -> Fault {
        Fault::OtherHistory(format!("its database has another content at index {index}"))
    }
}

/// Result of one question to the cluster.
pub enum News {
    /// The stream has moved on, and more may follow at once.
    Change,
    /// Nothing was committed for a while.
    Nothing,
    /// The cluster does not answer, for this reason.
    Silence(String),
    /// The log does not have the position.
    Lost,
}

/// Stream of changes, with those that are not stored yet.
pub struct Stream {
    /// Own connection. One of all databases needs it only for what its mailbox lacks.
    changes: Option<Box<Changes>>,
    /// Epoch of the feed for which the history has a claim, or 0.
    pub epoch: u64,
    /// Number of the connection for which the history has a claim.
    connection: u64,
    /// Leader of that connection.
    leader: Option<Leader>,
    /// Span up to the last change, if the time of that is not known.
    untimed: Option<Untimed>,
    /// Spans of the current piece, which are stored before it.
    untimed_in_piece: Vec<Untimed>,
    pub history: History,
    /// Point up to which changes were received.
    pub end: Point,
    /// Point up to which they are in complete pieces.
    pub stored: Point,
    /// Piece that is being written, and when it was begun.
    piece: Option<(PieceWriter, Instant)>,
    /// Newest piece, if it is complete and has no changes.
    quiet: Option<Piece>,
    stored_at: Instant,
    /// Whether the storage has refused to remove a file, which is said once.
    keeps_files: bool,
}

fn changes_after(context: &Context, point: Point) -> Changes {
    let directory = context.archive.spool_directory();
    let changes = context.db.with_timeout(context.settings.answer_timeout).changes(point.position);
    changes.spooling(move || tempfile::tempfile_in(&directory))
}

/// Returns the digest of the leader at this index if it tells that, and otherwise the one of the period.
fn earliest_claim(context: &Context, leader: &Leader, period: Period, index: u64) -> LeaderDigest {
    let asking = context.client.past_digest(&leader.address, context.db.name(), index);
    match (period.first > index).then(|| context.runtime.block_on(asking)) {
        Some(Ok(digest @ Some(_))) => LeaderDigest { index, digest },
        _ => period.claim(index),
    }
}

impl Stream {
    /// Follows the database from a point. Nothing is stored until the history gets the digest at that point.
    pub fn new(point: Point) -> Stream {
        Stream {
            changes: None,
            epoch: 0,
            connection: 0,
            leader: None,
            untimed: None,
            untimed_in_piece: Vec::new(),
            history: History::default(),
            end: point,
            stored: point,
            piece: None,
            quiet: None,
            stored_at: Instant::now(),
            keeps_files: false,
        }
    }

    /// Whether a leader has answered, and is known to have the history of the backup.
    pub fn is_proven(&self) -> bool {
        (self.connection > 0 || self.epoch > 0) && self.history.proven().is_some()
    }

    /// Returns the time until which everything that was committed is known to be stored.
    pub fn complete_until_ms(&self) -> Option<u64> {
        let point = if self.piece.is_some() { self.stored } else { self.end };
        (self.is_proven() && self.history.digest().is_some()).then_some(point.time_ms)
    }

    /// Returns the progress since the last file, if everything is stored and proven.
    pub fn idle(&self) -> Option<Idle> {
        let digest = self.history.proven().filter(|_| self.piece.is_none())?.reported()?;
        let piece = Piece { after: self.stored.index(), end: self.end };
        Some(Idle { progress: Progress { piece, digest }, epoch: self.epoch })
    }

    /// Moves on to the end of a time without changes, if the stream is inside it.
    pub fn skip(&mut self, Idle { progress, epoch }: Idle) -> Result<(), Fault> {
        let Piece { after, end } = progress.piece;
        if (after..=end.index()).contains(&self.end.index()) {
            self.end = later(self.end, end);
            self.epoch = epoch;
            self.stored_at = Instant::now();
            self.history.expect(LeaderDigest { index: end.index(), digest: Some(progress.digest) });
            self.history.reach(end.index())?;
        }
        Ok(())
    }

    /// Stores the changes that were received, and closes the connection.
    pub fn rest(&mut self, context: &Context) -> Result<()> {
        self.disconnect();
        if self.piece.is_some() { self.store(context) } else { Ok(()) }
    }

    fn disconnect(&mut self) {
        self.changes = None;
        self.connection = 0;
    }

    /// Takes the next change. Waits for it, at most for some seconds, if it must ask the leader.
    pub fn receive(&mut self, context: &Context) -> Result<News, Fault> {
        let Some(feed) = &context.feed else { return self.fetch(context) };
        let mut feed = feed.lock();
        let name = context.db.name();
        // A deleted database has no digest by which it could move on to a later epoch, and needs none.
        let is_gone = self.is_deleted() && feed.is_absent_since(name, self.end.index());
        let next = if is_gone { Next::Nothing(self.end) } else { feed.next(name, self.end, self.epoch) };
        let epoch = feed.epoch;
        let leader = feed.leader.clone();
        let silence = feed.silence.clone();
        drop(feed);
        if !matches!(next, Next::Fetch(_)) {
            self.disconnect();
            self.leader = Some(leader.clone());
        }
        match next {
            Next::Fetch(point) => {
                if self.changes.is_none() {
                    self.end = point;
                }
                let news = self.fetch(context)?;
                if self.connection > 0 && matches!(news, News::Change | News::Nothing) {
                    self.epoch = epoch;
                }
                Ok(news)
            }
            Next::Prove(period) => {
                // What the earlier epoch has brought must not depend on this one.
                self.rest(context)?;
                self.history.expect(earliest_claim(context, &leader, period, self.end.index()));
                self.epoch = epoch;
                self.history.reach(self.end.index())?;
                Ok(News::Change)
            }
            Next::Change(point, change) => {
                self.end = point;
                self.add(context, Some(&change), change.position, change.time)
            }
            Next::Nothing(point) => {
                self.end = point;
                self.untimed = None;
                self.history.reach(point.index())?;
                Ok(silence.map_or(News::Nothing, News::Silence))
            }
        }
    }

    /// Asks the leader for the next change.
    fn fetch(&mut self, context: &Context) -> Result<News, Fault> {
        let changes = self.changes.get_or_insert_with(|| Box::new(changes_after(context, self.end)));
        let change = match context.runtime.block_on(changes.next()) {
            Ok(change) => change,
            Err(error) if error.is_position_unknown() => return Ok(News::Lost),
            Err(error) => return silence(&error),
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
            // The present time would be passed on to the older changes that may follow.
            self.end.position = position;
            self.history.reach(position.index)?;
            return Ok(News::Change);
        }
        let time = change.as_ref().map_or(SystemTime::now(), |change| change.time);
        self.add(context, change.as_ref(), position, time)
    }

    /// Moves on to a position, with the change that leads there.
    fn add(
        &mut self,
        context: &Context,
        change: Option<&Change>,
        position: Position,
        time: SystemTime,
    ) -> Result<News, Fault> {
        let end = later(self.end, Point { position, time_ms: milliseconds(time) });
        self.note_timing(change, end.time_ms);
        if let Some(change) = change {
            let (piece, _) = match &mut self.piece {
                Some(piece) => piece,
                none => none.insert((context.archive.begin_piece(self.stored.index())?, Instant::now())),
            };
            let step = piece.add(change, end.time_ms, |page| {
                self.changes.as_mut().ok_or(ErrorKind::NotFound)?.read_spooled(page)
            });
            self.history.add(step.with_context(|| piece.path.display().to_string())?)?;
        }
        self.end = end;
        self.history.reach(end.index())?;
        Ok(if change.is_some() { News::Change } else { News::Nothing })
    }

    /// Extends or ends the span of changes whose times are not known.
    fn note_timing(&mut self, change: Option<&Change>, time_ms: u64) {
        let after = self.untimed.map_or(self.end, |span| span.after);
        let is_untimed = |last: &Point| {
            self.leader.as_ref().is_some_and(|leader| !leader.knows_time(*last, after.time_ms))
        };
        let last = change.map(|change| Point { position: change.position, time_ms });
        self.untimed = last.filter(is_untimed).map(|last| Untimed { after, last });
        let Some(span) = self.untimed else { return };
        if time_ms - after.time_ms > UNTIMED_TOLERANCE_MS {
            self.untimed_in_piece.pop_if(|shorter| shorter.after == after);
            self.untimed_in_piece.push(span);
        }
    }

    /// Gets the claim for a new connection. Returns the reason if there is none yet.
    fn meet_leader(&mut self, context: &Context) -> Result<Option<News>, Fault> {
        // What the earlier connection has brought must not depend on this one.
        if self.piece.is_some() {
            self.store(context)?;
        }
        let client = &context.client;
        let index = self.end.index();
        let is_deleted = self.history.digest().is_some_and(|digest| digest.reported().is_none());
        let asking = async {
            let leader = Leader::ask(client).await?;
            let changes = changes_after(context, self.end);
            let claim = leader.exact_claim(client, context.db.name(), changes, is_deleted).await?;
            Ok::<_, Error>(claim.map(|claim| (leader, claim)))
        };
        match context.runtime.block_on(asking) {
            Ok(Some((leader, claim))) => {
                self.leader = Some(leader);
                self.history.expect(claim);
            }
            Err(error) if error.is_position_unknown() => return Ok(Some(News::Lost)),
            Ok(None) => return Ok(Some(News::Silence(format!("the leader has not reached index {index}")))),
            Err(error) => return silence(&error).map(Some),
        }
        Ok(None)
    }

    /// Whether the last change has deleted the database, in a history that is proven.
    pub fn is_deleted(&self) -> bool {
        self.history.proven().is_some_and(|digest| digest.reported().is_none())
    }

    /// Notes in the lease that nothing was committed. Returns false if that needs a file.
    fn note_progress(&self, context: &Context) -> bool {
        context.feed.is_none() && self.idle().is_some_and(|idle| context.archive.note_progress(idle.progress))
    }

    /// Stores what was received if it is old or large enough.
    pub fn store_if_due(&mut self, context: &Context) -> Result<()> {
        if self.note_progress(context) {
            return context.archive.check_writer();
        }
        let period = context.settings.store_every;
        let is_due = match &self.piece {
            Some((piece, begun)) => begun.elapsed() >= period || piece.size() >= PIECE_SIZE,
            None => self.stored_at.elapsed() >= period.max(QUIET_TIME),
        };
        let is_long = context.feed.is_none() && self.end.index() >= self.stored.index() + PIECE_ENTRIES;
        if is_due || is_long { self.store(context) } else { Ok(()) }
    }

    /// Stores the current piece. Without one, notes that nothing was committed. Does nothing while the
    /// history is not proven.
    pub fn store(&mut self, context: &Context) -> Result<()> {
        let Some(digest) = self.history.proven().map(|digest| digest.sum()) else { return Ok(()) };
        let archive = &context.archive;
        let replaced = self.quiet;
        match self.piece.take() {
            Some((piece, _)) => {
                self.untimed_in_piece.drain(..).try_for_each(|span| archive.add_untimed(span))?;
                archive.add_piece(piece, self.end, digest)?;
                self.quiet = None;
            }
            None if self.end == self.stored => {}
            // The backup ends with the deletion, from which the time to keep it counts.
            None if self.is_deleted() => return Ok(()),
            None => {
                let after = replaced.map_or(self.stored.index(), |quiet| quiet.after);
                self.quiet = Some(archive.add_piece(archive.begin_piece(after)?, self.end, digest)?);
                // A bucket may forbid it. The backup is right without.
                if let Some(Err(problem)) = replaced.map(|quiet| archive.remove_piece(quiet))
                    && !std::mem::replace(&mut self.keeps_files, true)
                {
                    let name = context.db.name();
                    let text = format!("Old files cannot be removed: {}", render(&problem));
                    context.settings.tell(Some(name), self.end.index(), "prune_failed", &text);
                }
            }
        }
        self.stored = self.end;
        self.stored_at = Instant::now();
        Ok(())
    }

    /// Finds out why the log does not have the position. Returns `None` if the stream should ask again, and
    /// otherwise whether the leader has proven that it had the same state there.
    pub fn explain_loss(&mut self, context: &Context) -> Result<Option<bool>, Fault> {
        let client = &context.client;
        let index = self.end.index();
        let asking = async {
            let leader = Leader::ask(client).await?;
            let claim = leader.claim(client, context.db.name(), index).await?;
            // The first answer may have come from an earlier leader, with a shorter log.
            let again = changes_after(context, self.end).next().await;
            Ok((leader, claim, again.is_err_and(|error| error.is_position_unknown())))
        };
        let (leader, claim) = match context.runtime.block_on(asking) {
            Ok((leader, claim, true)) => (leader, claim),
            Ok(_) => return Ok(None),
            Err(error) => return silence(&error).map(|_| None),
        };
        if leader.last_index < index {
            return Err(Fault::OtherHistory(format!("its log ends before index {index}")));
        }
        // A digest that is still known shows that the log lacks only the beginning of a large transaction.
        let own = self.history.digest().and_then(|digest| digest.reported());
        let is_same = own.is_some() && claim == Some(LeaderDigest { index, digest: own });
        if leader.snapshot_index < index && !is_same {
            return Err(Fault::OtherHistory(format!("its log has another entry at index {index}")));
        }
        // A database that was deleted later says nothing about this index.
        let claim = claim.filter(|claim| claim.index == index && claim.digest.is_some());
        let Some((claim, digest)) = claim.zip(self.history.digest()) else { return Ok(Some(false)) };
        if claim.digest != digest.reported() {
            return Err(Mismatch(index).into());
        }
        Ok(Some(self.history.proven().is_some()))
    }
}

/// Returns whether the database exists and has a table, or `None` if the cluster does not answer.
pub fn exists(context: &Context) -> Result<Option<bool>, Fault> {
    match context.runtime.block_on(has_tables(&context.client, context.db.name())) {
        Ok(exists) => Ok(Some(exists)),
        Err(error) => silence(&error).map(|_| None),
    }
}

/// Returns what an error of the cluster means.
pub fn silence(error: &Error) -> Result<News, Fault> {
    match error {
        Error::NotCommitted(Cause::OtherCluster(sign)) => Err(Fault::OtherHistory(sign.clone())),
        Error::NotCommitted(_) => Ok(News::Silence(explain_read(error))),
        _ => Err(anyhow!(explain_read(error)).into()),
    }
}
