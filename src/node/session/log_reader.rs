//! Committed entries of the log, for sessions whose clients follow the changes of a database.
//!
//! Sessions ask the Raft thread, which answers at once: with entries that are in memory, or by passing the
//! question on to the thread `dqlite/read`. It keeps nothing for them. A client that reads slowly therefore
//! costs a few entries, and only [`LOG_READERS_MAX`] sessions have some at a time.

use crate::config::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX, LOG_READERS_MAX, ORDERS_MAX};
use crate::db::ReplicatedDatabase;
use crate::node::raft_thread::applier::Applier;
use crate::node::replica::Replica;
use crate::raft::{Entry, Index, Term, Time};
use crate::store::{self, Store};
use crate::vfs::Image;
use crate::wire::changes::Position;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

/// Pause after the Raft thread has copied a database for a client, as a multiple of the time for the copy. So
/// copies take at most a tenth of the time of this thread.
const COPY_PAUSE_FACTOR: u32 = 9;
/// Exactness of the time of a committed entry, in milliseconds.
const COMMIT_TIME_STEP_MS: u64 = 1000;
/// Number of such times that are kept. In a busy cluster they reach back for an hour.
const COMMIT_TIMES_MAX: usize = 4096;
/// Pause between two questions of a session that waits for a snapshot.
const SNAPSHOT_POLL_PERIOD: Duration = Duration::from_millis(500);

/// Access of sessions to the log.
#[derive(Clone)]
pub struct LogReader {
    questions: mpsc::Sender<Question>,
    /// Notification that entries were applied.
    news: Arc<watch::Sender<()>>,
    places: Arc<Semaphore>,
    /// Time before which the Raft thread copies no further database.
    next_copy: Arc<Mutex<Instant>>,
}

/// Part of the Raft thread that answers sessions.
pub struct LogSource {
    questions: mpsc::Receiver<Question>,
    news: Arc<watch::Sender<()>>,
    applied: Index,
    times: CommitTimes,
}

/// Question of a session to the Raft thread.
pub enum Question {
    /// Asks for the entries after an index, whose entry must have this term if there is one.
    Entries { after: Index, term: Option<Term>, answer: oneshot::Sender<Found> },
    /// Asks for the committed state of a database, and its position.
    Copy {
        database: Arc<ReplicatedDatabase>,
        next_copy: OwnedMutexGuard<Instant>,
        answer: oneshot::Sender<Copied>,
    },
    /// Says that an entry is committed. It has no answer.
    Committed(Position),
    /// Asks whether a snapshot contains an applied entry, and for such a snapshot otherwise.
    Snapshot { index: Index, answer: oneshot::Sender<bool> },
}

/// Answer to the question for entries.
pub enum Found {
    /// Committed entries after the position.
    Entries(CommittedEntries),
    /// All committed entries are known to the client.
    NothingNew,
    /// The log does not have the position.
    PositionUnknown,
    /// The disk cannot be read. This was logged.
    Unreadable,
}

/// Consecutive committed entries.
pub struct CommittedEntries {
    /// Index of the first entry.
    pub first: Index,
    /// At least one entry.
    pub entries: Vec<Entry>,
    times: Vec<(Index, Time)>,
}

/// Committed state of a database.
pub struct Copied {
    /// Position of the state.
    pub position: Position,
    /// Pages of the database.
    pub image: Image,
    /// See [`capture_for_client`](crate::vfs::VfsDatabase::capture_for_client).
    pub written_max: u64,
}

/// Times at which entries were applied, a few per second at most. The log itself has no times.
#[derive(Default)]
struct CommitTimes {
    /// Last index that was applied by each time, oldest first.
    marks: VecDeque<(Index, Time)>,
}

impl LogReader {
    /// Creates the access for sessions, and its counterpart for the Raft thread.
    pub fn new() -> (LogReader, LogSource) {
        let (questions, asked) = mpsc::channel(ORDERS_MAX);
        let news = Arc::new(watch::Sender::new(()));
        let places = Arc::new(Semaphore::new(LOG_READERS_MAX));
        let source = LogSource {
            questions: asked,
            news: news.clone(),
            applied: Index(0),
            times: CommitTimes::default(),
        };
        let next_copy = Arc::new(Mutex::new(Instant::now()));
        (LogReader { questions, news, places, next_copy }, source)
    }

    /// Returns a receiver that is notified when entries are applied from now on.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.news.subscribe()
    }

    /// Waits until this session may have entries in memory. It must drop them before the permit.
    pub async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        self.places.clone().acquire_owned().await.ok()
    }

    /// Whether further sessions must wait for a permit.
    pub fn is_crowded(&self) -> bool {
        self.places.available_permits() == 0
    }

    /// Returns the entries after a position; `None` if the node is stopping.
    pub async fn entries(&self, after: Position) -> Option<Found> {
        self.ask_for_entries(Index(after.index), Some(Term(after.term))).await
    }

    /// Does the same for an index that is known to be committed.
    pub async fn entries_after(&self, index: u64) -> Option<Found> {
        self.ask_for_entries(Index(index), None).await
    }

    async fn ask_for_entries(&self, after: Index, term: Option<Term>) -> Option<Found> {
        let (answer, found) = oneshot::channel();
        self.questions.send(Question::Entries { after, term, answer }).await.ok()?;
        found.await.ok()
    }

    /// Requests a snapshot that contains an applied entry, and waits for it; `None` if the node is stopping.
    pub async fn snapshot_with(&self, index: u64) -> Option<()> {
        loop {
            let (answer, is_there) = oneshot::channel();
            self.questions.send(Question::Snapshot { index: Index(index), answer }).await.ok()?;
            if is_there.await.ok()? {
                return Some(());
            }
            tokio::time::sleep(SNAPSHOT_POLL_PERIOD).await;
        }
    }

    /// Tells the Raft thread of a committed entry, which it then applies as soon as the log has it.
    pub async fn announce(&self, committed: Position) {
        // Sending fails only if the node is stopping.
        let _ = self.questions.send(Question::Committed(committed)).await;
    }

    /// Returns the committed state of a database; `None` if the node is stopping. The Raft thread needs some
    /// milliseconds for each gigabyte, so sessions take turns, with a pause after each.
    pub async fn copy(&self, database: Arc<ReplicatedDatabase>) -> Option<Copied> {
        let next_copy = self.next_copy.clone().lock_owned().await;
        tokio::time::sleep_until(*next_copy).await;
        let (answer, copied) = oneshot::channel();
        self.questions.send(Question::Copy { database, next_copy, answer }).await.ok()?;
        copied.await.ok()
    }
}

impl CommittedEntries {
    /// Returns the entries with their positions and the times by which they were committed, on the clock of
    /// [`clock_ms`](crate::db::clock_ms).
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Position, Time, &Entry)> {
        self.entries.iter().enumerate().map(|(offset, entry)| {
            let index = Index(self.first.0 + offset as u64);
            let mark = self.times.partition_point(|(last, _)| *last < index);
            let time = self.times.get(mark).or(self.times.last()).map_or(Time(0), |(_, time)| *time);
            (position(index, entry.term), time, entry)
        })
    }
}

impl LogSource {
    /// Returns the next question.
    pub async fn next(&mut self) -> Option<Question> {
        self.questions.recv().await
    }

    /// Notes the last applied entry. Sessions that wait for news are woken.
    #[inline]
    pub fn note_applied(&mut self, applied: Index, now: Time) {
        if self.applied != applied {
            self.applied = applied;
            self.times.note(applied, now);
            if self.news.receiver_count() > 0 {
                self.news.send_replace(());
            }
        }
    }

    /// Returns the time by which an entry was applied, or a later one for a very old entry. Returns `None` if
    /// the entry is not applied yet.
    pub fn applied_at(&self, index: Index) -> Option<Time> {
        self.times.between(index, index).first().map(|(_, time)| *time)
    }

    /// Answers a question, or lets the store answer it. Does not wait.
    pub fn answer(&self, question: Question, replica: &Replica<Applier>, store: &Store) {
        match question {
            Question::Entries { after, term, answer } if !answer.is_closed() => {
                let term = term.or_else(|| replica.core().term_at(after));
                let after = position(after, term.unwrap_or(Term(0)));
                self.answer_entries(after, answer, replica, store);
            }
            Question::Copy { database, mut next_copy, answer } if !answer.is_closed() => {
                let begin = Instant::now();
                let applied = replica.applied();
                let term = replica.core().term_at(applied).unwrap_or(Term(0));
                let (image, written_max) = database.vfs.capture_for_client();
                *next_copy = Instant::now() + begin.elapsed() * COPY_PAUSE_FACTOR;
                let _ = answer.send(Copied { position: position(applied, term), image, written_max });
            }
            // The session has ended.
            Question::Entries { .. } | Question::Copy { .. } => {}
            Question::Committed(_) | Question::Snapshot { .. } => unreachable!("an event of the replica"),
        }
    }

    fn answer_entries(
        &self,
        after: Position,
        answer: oneshot::Sender<Found>,
        replica: &Replica<Applier>,
        store: &Store,
    ) {
        let core = replica.core();
        let applied = replica.applied();
        let index = Index(after.index);
        let status = core.status();
        // Another server may have more entries than this one. But a leader has all that were ever committed.
        let may_follow = index > applied && !(core.is_ready_to_execute() && index > status.last_index);
        let first = Index(after.index.saturating_add(1));
        let found = if may_follow {
            Found::NothingNew
        } else if core.term_at(index) != Some(Term(after.term)) {
            Found::PositionUnknown
        } else if index == applied {
            Found::NothingNew
        } else if core.entry(first).is_none() {
            let last = applied.min(status.persisted_index);
            let times = self.times.between(first, last);
            let is_in_snapshot = first <= status.snapshot_index;
            let reply = move |read: Result<Vec<Entry>, store::Error>| {
                let found = read.map(|entries| Found::Entries(CommittedEntries { first, entries, times }));
                let _ = answer.send(found.unwrap_or_else(|error| {
                    tracing::warn!(%first, %error, "old entries cannot be read for a client");
                    // A full disk keeps no entries before the snapshot, although the core knows their terms.
                    match error {
                        store::Error::Disk(_) if is_in_snapshot => Found::PositionUnknown,
                        _ => Found::Unreadable,
                    }
                }));
            };
            return store.read_entries(first, last, Box::new(reply));
        } else {
            let entries = take_piece((first.0..=applied.0).map_while(|index| core.entry(Index(index))));
            let last = Index(after.index + entries.len() as u64);
            Found::Entries(CommittedEntries { first, entries, times: self.times.between(first, last) })
        };
        let _ = answer.send(found);
    }
}

/// Returns the position of an entry as clients know it.
pub fn position(index: Index, term: Term) -> Position {
    Position { index: index.0, term: term.0 }
}

/// Returns as many entries as fit in a message between servers, at least one.
fn take_piece<'a>(entries: impl Iterator<Item = &'a Entry>) -> Vec<Entry> {
    let mut size = 0;
    let fits = |entry: &&Entry| {
        let is_first = size == 0;
        size += entry.size_in_memory();
        is_first || size <= APPEND_BYTES_MAX
    };
    entries.take(APPEND_ENTRIES_MAX).take_while(fits).cloned().collect()
}

impl CommitTimes {
    fn note(&mut self, applied: Index, now: Time) {
        let last_but_one = self.marks.len().checked_sub(2).and_then(|place| self.marks.get(place));
        if last_but_one.is_some_and(|(_, time)| now.0 < time.0 + COMMIT_TIME_STEP_MS) {
            self.marks.pop_back();
        }
        if self.marks.len() >= COMMIT_TIMES_MAX {
            self.marks.pop_front();
        }
        self.marks.push_back((applied, now));
    }

    /// Returns the marks that are needed for these entries.
    fn between(&self, first: Index, last: Index) -> Vec<(Index, Time)> {
        let place = |index| self.marks.partition_point(|(applied, _)| *applied < index);
        let end = (place(last) + 1).min(self.marks.len());
        self.marks.range(place(first).min(end)..end).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_raft_thread_gets_one_copy_at_a_time_and_a_pause_after_it() {
        let vfs = crate::vfs::Vfs::register(crate::config::CHECKPOINT_THRESHOLD_FRAMES).unwrap();
        let registry = crate::db::Registry::new(Arc::new(vfs));
        let (reader, mut source) = LogReader::new();
        for _ in 0..2 {
            let reader = reader.clone();
            let database = registry.open(&"test.db".into()).unwrap();
            tokio::spawn(async move { reader.copy(database).await.is_some() });
        }
        let Some(Question::Copy { mut next_copy, .. }) = source.next().await else { panic!("no copy") };
        let end_of_pause = Instant::now() + Duration::from_secs(1);
        *next_copy = end_of_pause;
        drop(next_copy);
        assert!(source.next().await.is_some() && Instant::now() >= end_of_pause);
    }

    #[test]
    fn the_time_of_an_entry_is_never_too_early_and_at_most_a_step_too_late() {
        let mut times = CommitTimes::default();
        let commits: Vec<(Index, Time)> = (1..=3 * COMMIT_TIMES_MAX as u64)
            .scan(0, |now, index| {
                *now += if index % 100 == 0 { 50 * COMMIT_TIME_STEP_MS } else { COMMIT_TIME_STEP_MS / 3 };
                Some((Index(index), Time(*now)))
            })
            .collect();
        commits.iter().for_each(|(index, now)| times.note(*index, *now));
        assert_eq!(times.marks.len(), COMMIT_TIMES_MAX);
        let oldest = times.marks[0].0;
        for (index, time) in commits.iter().filter(|(index, _)| *index >= oldest) {
            let marks = times.between(*index, *index);
            assert_eq!(marks.len(), 1);
            let late = marks[0].1.0.checked_sub(time.0).expect("a time before the commit");
            assert!(late <= COMMIT_TIME_STEP_MS, "entry {index} is {late} ms late");
        }
        assert_eq!(times.between(Index(1), Index(2)), [times.marks[0]], "older entries have the oldest time");
    }
}
