//! `dqlite backup --continuous`: follows a database and stores all that is committed to it, see
//! [`crate::backup::archive`] for the files. It may be killed at any time, and continues where it has ended.

use std::cell::Cell;
use std::convert::Infallible;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant, SystemTime};

use dqlite::{Change, Changes, Database, Error, Position};

use crate::backup::archive::{Archive, Piece, PieceWriter, Point, milliseconds};
use crate::backup::copy::{self as backup, JournalMode};
use crate::cluster::arguments::{ClusterArguments, explain_read, runtime};
use crate::output::progress::{counted, megabytes};

/// Longest time for which changes are not on the disk of the backup.
const PIECE_TIME: Duration = Duration::from_secs(10);
/// Size of a piece above which it ends earlier.
const PIECE_SIZE: usize = 64 << 20;
/// Number of log entries above which a piece ends earlier: a quarter of those that servers keep. After a
/// crash, the backup needs these entries again.
const PIECE_ENTRIES: u64 = 2048;
/// Time limit for an answer of the cluster, after which the program says that it waits.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two looks at a copy without which nothing can be done.
const PAUSE: Duration = Duration::from_secs(1);
/// Time after which a failed copy is tried again.
const COPY_RETRY: Duration = Duration::from_secs(60);

const OTHER_HISTORY: &str = "the cluster has another history than this backup: it is another one, or was \
    recovered from an older state. Use a new directory, and keep this one as long as you need it";

/// Settings of a continuous backup.
pub struct Settings {
    /// Time for which all states can be restored.
    pub keep: Duration,
    /// Time between two copies.
    pub copy_every: Duration,
    /// Whether events are printed as JSON.
    pub json: bool,
}

/// Report of the thread that makes a copy.
enum CopyEvent {
    /// The copy begins, which may happen several times.
    Begun(Point),
    /// The copy is older than what the backup had before, and is not stored.
    OtherHistory,
    /// The copy is complete, or has failed.
    Ended(Result<Copied, String>),
}

/// Complete copy.
struct Copied {
    point: Point,
    /// Size in bytes.
    size: u64,
    /// Number of older files that were removed then.
    removed: Result<usize, String>,
}

struct Backup {
    archive: Archive,
    settings: Settings,
    db: Database,
    changes: Option<Changes>,
    /// Point up to which changes were received.
    end: Option<Point>,
    /// Index up to which they are in complete pieces.
    stored: u64,
    /// Piece that is being written, and when it was begun.
    piece: Option<(PieceWriter, Instant)>,
    /// Newest piece, if it is complete and has no changes.
    quiet: Option<Piece>,
    last_piece_at: Instant,
    /// Reports of the copy that is being made.
    copy: Option<Receiver<CopyEvent>>,
    next_copy_at: SystemTime,
    is_waiting: bool,
}

/// Follows a database until an error ends this.
pub fn run(
    cluster: &ClusterArguments,
    database: &str,
    location: &str,
    settings: Settings,
) -> Result<Infallible, String> {
    let client = cluster.client()?;
    let db = client.database(database);
    let archive = Archive::write(location, database)?;
    let contents = archive.contents()?;
    let end = contents.end();
    let next_copy_at = contents.base().map_or(SystemTime::UNIX_EPOCH, |copy| {
        SystemTime::UNIX_EPOCH + Duration::from_millis(copy.time_ms) + settings.copy_every
    });
    let changes = end.map(|end| db.with_timeout(ANSWER_TIMEOUT).changes(end.position));
    let mut backup = Backup {
        archive,
        settings,
        db,
        changes,
        end,
        stored: end.map_or(0, |end| end.position.index),
        piece: None,
        quiet: None,
        last_piece_at: Instant::now(),
        copy: None,
        next_copy_at,
        is_waiting: false,
    };
    if end.is_some() {
        backup.tell("continued", &format!("{location} continues behind index {}", backup.stored));
    }
    let runtime = runtime()?;
    loop {
        backup.attend_copy()?;
        let Some(changes) = &mut backup.changes else { continue };
        let next = runtime.block_on(changes.next());
        let position = changes.position();
        backup.receive(next, position)?;
        backup.end_piece_if_due()?;
    }
}

impl Backup {
    /// Prints an event. The JSON form has the index up to which changes are stored.
    fn tell(&self, event: &str, text: &str) {
        crate::output::print_event(
            self.settings.json,
            event,
            text,
            vec![("stored_index", self.stored.into())],
        );
    }

    /// Begins a copy if it is time, and notices what a running one does. Without a position to follow, waits
    /// for that of the copy.
    fn attend_copy(&mut self) -> Result<(), String> {
        let Some(copy) = &mut self.copy else {
            if SystemTime::now() >= self.next_copy_at {
                self.copy = Some(begin_copy(&self.db, &self.archive, self.settings.keep, self.end)?);
            } else if self.changes.is_none() {
                std::thread::sleep(PAUSE);
            }
            return Ok(());
        };
        let patience = if self.changes.is_none() { PAUSE } else { Duration::ZERO };
        match copy.recv_timeout(patience) {
            Ok(CopyEvent::Begun(point)) if self.changes.is_none() && self.stored < point.position.index => {
                self.begin_at(point);
                Ok(())
            }
            Ok(CopyEvent::OtherHistory) => {
                // A server that is alone keeps its term, so its log may have the old position again later.
                self.archive.close(OTHER_HISTORY)?;
                Err(OTHER_HISTORY.into())
            }
            Ok(CopyEvent::Ended(result)) => {
                self.copy = None;
                self.end_copy(result)
            }
            Ok(CopyEvent::Begun(_)) | Err(RecvTimeoutError::Timeout) => Ok(()),
            Err(RecvTimeoutError::Disconnected) => {
                Err("the thread that copies the database has ended".into())
            }
        }
    }

    /// Follows the database from the position of a copy.
    fn begin_at(&mut self, point: Point) {
        self.changes = Some(self.db.with_timeout(ANSWER_TIMEOUT).changes(point.position));
        (self.end, self.stored) = (Some(point), point.position.index);
        self.tell("following", &format!("following {} from index {}", self.db.name(), self.stored));
    }

    fn end_copy(&mut self, result: Result<Copied, String>) -> Result<(), String> {
        let Copied { point, size, removed } = match result {
            Ok(copied) => copied,
            Err(problem) if self.end.is_some() => {
                let text = format!("A copy has failed and is tried again in a minute: {problem}");
                self.tell("copy_failed", &text);
                self.next_copy_at = SystemTime::now() + COPY_RETRY;
                return Ok(());
            }
            Err(problem) => return Err(problem),
        };
        let text = format!("copy of index {}: {} MB", point.position.index, megabytes(size));
        self.tell("copied", &text);
        let removed = removed?;
        // Without a position to follow, only another copy has a newer one.
        let pause = if self.changes.is_some() { self.settings.copy_every } else { Duration::ZERO };
        self.next_copy_at = SystemTime::now() + pause;
        if removed > 0 {
            let text = format!("{} removed that are not needed any more", counted(removed as u64, "file"));
            self.tell("pruned", &text);
        }
        Ok(())
    }

    fn receive(&mut self, next: Result<Option<Change>, Error>, position: Position) -> Result<(), String> {
        let Some(end) = self.end else { return Ok(()) };
        let next = match next {
            Ok(next) => next,
            Err(error) if error.is_position_unknown() => {
                let index = end.position.index;
                let text =
                    format!("The log does not have index {index} any more. The backup continues with a copy");
                self.tell("gap", &text);
                self.end_piece()?;
                self.changes = None;
                return self.continue_with_copy(index);
            }
            Err(error @ Error::NotCommitted(_)) => {
                if !self.is_waiting {
                    let text = format!("Waiting for the cluster: {}", explain_read(&error));
                    self.tell("waiting", &text);
                }
                self.is_waiting = true;
                return Ok(());
            }
            Err(error) => return Err(explain_read(&error)),
        };
        if std::mem::take(&mut self.is_waiting) {
            self.tell("answering", "The cluster answers again");
        }
        let seen_at = next.as_ref().map_or(SystemTime::now(), |change| change.time);
        // The clocks of two leaders may differ, but the times of a backup must have an order.
        let time_ms = milliseconds(seen_at).max(end.time_ms);
        if let Some(change) = next {
            if self.piece.is_none() {
                self.piece = Some((self.archive.begin_piece(self.stored)?, Instant::now()));
            }
            if let Some((piece, _)) = &mut self.piece {
                piece.add(&change, time_ms)?;
            }
        }
        self.end = Some(Point { position, time_ms });
        Ok(())
    }

    /// Follows the database from the newest copy if that is behind this index. Otherwise requests a new copy.
    fn continue_with_copy(&mut self, index: u64) -> Result<(), String> {
        let newest = self.archive.contents()?.copies.last().copied();
        match newest.filter(|copy| copy.position.index > index) {
            Some(copy) => self.begin_at(copy),
            None => self.next_copy_at = SystemTime::now(),
        }
        Ok(())
    }

    fn end_piece_if_due(&mut self) -> Result<(), String> {
        let is_due = match &self.piece {
            Some((piece, begun)) => begun.elapsed() >= PIECE_TIME || piece.size() >= PIECE_SIZE,
            None => self.last_piece_at.elapsed() >= PIECE_TIME,
        };
        let is_long = self.end.is_some_and(|end| end.position.index >= self.stored + PIECE_ENTRIES);
        if is_due || is_long { self.end_piece() } else { Ok(()) }
    }

    /// Completes the current piece. Without one, notes that nothing was committed.
    fn end_piece(&mut self) -> Result<(), String> {
        let Some(end) = self.end else { return Ok(()) };
        self.last_piece_at = Instant::now();
        match self.piece.take() {
            Some((piece, _)) => {
                self.quiet = None;
                piece.finish(&self.archive, end)?;
            }
            None => self.quiet = Some(self.archive.advance(self.stored, self.quiet, end)?),
        }
        self.stored = end.position.index;
        Ok(())
    }
}

/// Copies the database in another thread, because the log would not wait for the end of a large copy. Then
/// removes what is older than `keep` and not needed any more. `end` is the newest point of the backup.
fn begin_copy(
    db: &Database,
    archive: &Archive,
    keep: Duration,
    end: Option<Point>,
) -> Result<Receiver<CopyEvent>, String> {
    let (sender, events) = channel();
    let (db, archive) = (db.clone(), archive.for_copies());
    let copy = move || drop(sender.send(CopyEvent::Ended(copy(&db, &archive, keep, end, &sender))));
    std::thread::Builder::new().spawn(copy).map_err(|error| format!("cannot start a thread: {error}"))?;
    Ok(events)
}

fn copy(
    db: &Database,
    archive: &Archive,
    keep: Duration,
    end: Option<Point>,
    events: &Sender<CopyEvent>,
) -> Result<Copied, String> {
    let (file, latest) = (archive.path("copy.db"), Cell::new(None));
    let follows = |Point { position, .. }: Point| {
        end.is_none_or(|end| end.position == position || end.position.index < position.index)
    };
    let event = |point| if follows(point) { CopyEvent::Begun(point) } else { CopyEvent::OtherHistory };
    let begun = |position: Option<Position>| {
        let time_ms = milliseconds(SystemTime::now());
        latest.set(position.map(|position| Point { position, time_ms }));
        latest.get().into_iter().for_each(|point| drop(events.send(event(point))));
    };
    let copied = backup::copy(db, &file, JournalMode::Wal, false, false, begun)?;
    let point = latest.get().ok_or("this needs servers of this library, and the leader runs C dqlite")?;
    if !follows(point) {
        return Err(OTHER_HISTORY.into());
    }
    archive.add_copy(&file, point)?;
    let since_ms = SystemTime::now().checked_sub(keep).map_or(0, milliseconds);
    Ok(Copied { point, size: copied.size, removed: archive.prune(since_ms) })
}
