//! Lets the tasks that serve clients (*sessions*) read committed entries of the Raft log, for example to
//! stream changes to a continuous backup.
//!
//! Only the Raft thread may touch the log, and that thread must never wait for a disk or for a client. So a
//! session sends a request through [`LogReader`], and the Raft thread handles it at once in [`LogSource`].
//! Entries that are in memory are returned directly. For older entries, the request is passed on to the
//! thread `dqlite/read`, which reads them from the disk and replies to the session.
//!
//! The Raft thread keeps no cursor or buffer for a session. A slow client therefore costs only the one batch
//! of entries that its session holds, and at most [`LOG_READERS_MAX`] sessions hold a batch at a time.

use crate::config::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX, LOG_READERS_MAX, RAFT_REQUESTS_MAX};
use crate::db::ReplicatedDatabase;
use crate::node::raft_thread::applier::Applier;
use crate::node::replica::Replica;
use crate::raft::{Entry, Index, Term, Time};
use crate::store::{self, Store};
use crate::vfs::DatabaseImage;
use crate::wire::changes::Position;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

/// Pause after the Raft thread has copied a database for a client, as a multiple of the time that the copy
/// took. So copies take at most a tenth of that thread's time.
const COPY_PAUSE_FACTOR: u32 = 9;
/// Precision of the recorded commit times, in milliseconds.
const COMMIT_TIME_STEP_MS: u64 = 1000;
/// Number of commit times that are kept. In a busy cluster, they reach back about an hour.
const COMMIT_TIMES_MAX: usize = 4096;
/// Interval at which a session asks whether the snapshot that it waits for has been written.
const SNAPSHOT_POLL_PERIOD: Duration = Duration::from_millis(500);

/// The sessions' end of the queue to the Raft thread.
///
/// Besides requests for entries, the queue carries three other requests that need the Raft thread: to copy a
/// database together with its exact log position, to write a snapshot, and to apply an entry that is known to
/// be committed.
#[derive(Clone)]
pub struct LogReader {
    questions: mpsc::Sender<LogRequest>,
    /// Notifies waiting sessions that entries were applied.
    news: Arc<watch::Sender<()>>,
    places: Arc<Semaphore>,
    /// Earliest time for the next copy of a database. A session holds this lock until the Raft thread has
    /// made its copy.
    next_copy: Arc<Mutex<Instant>>,
}

/// The Raft thread's end of the queue, which answers the sessions' requests.
pub struct LogSource {
    questions: mpsc::Receiver<LogRequest>,
    news: Arc<watch::Sender<()>>,
    applied: Index,
    times: CommitTimes,
}

/// Request from a session or task to the Raft thread.
pub enum LogRequest {
    /// Asks for the committed entries that follow the index `after`. If `term` is given, the entry at `after`
    /// must have that term.
    Entries { after: Index, term: Option<Term>, answer: oneshot::Sender<EntriesReply> },
    /// Asks for the committed state of a database, together with its log position.
    Copy {
        database: Arc<ReplicatedDatabase>,
        next_copy: OwnedMutexGuard<Instant>,
        answer: oneshot::Sender<CommittedCopy>,
    },
    /// Reports that the entry at this position is committed. There is no reply.
    Committed(Position),
    /// Asks whether the newest snapshot includes the applied entry `index`. If it does not, also requests a
    /// new snapshot.
    Snapshot { index: Index, answer: oneshot::Sender<bool> },
}

/// Reply to a request for entries.
pub enum EntriesReply {
    /// The committed entries that follow the requested position.
    Entries(CommittedEntries),
    /// This server has applied no entry after the requested position.
    NothingNew,
    /// The log does not have the requested position, because the entry was compacted or belongs to another
    /// history.
    PositionUnknown,
    /// The entries could not be read from the disk. The error has been logged.
    Unreadable,
}

/// Consecutive committed entries.
pub struct CommittedEntries {
    /// Index of the first entry.
    pub first: Index,
    /// The entries. The list is never empty.
    pub entries: Vec<Entry>,
    times: Vec<(Index, Time)>,
}

/// Copy of the committed state of a database.
pub struct CommittedCopy {
    /// Position of the last log entry that the copy includes.
    pub position: Position,
    /// Pages of the database.
    pub image: DatabaseImage,
    /// The copy must be dropped once the database's count of written pages exceeds this limit. See
    /// [`capture_for_client`](crate::vfs::VfsDatabase::capture_for_client).
    pub written_max: u64,
}

/// Approximate times at which entries were applied, because the log itself has no timestamps. At most a few
/// samples per second are kept.
#[derive(Default)]
struct CommitTimes {
    /// Samples, oldest first. Each has a time, and the last index that was applied by that time.
    marks: VecDeque<(Index, Time)>,
}

impl LogReader {
    /// Creates the queue, and returns the sessions' end and the Raft thread's end.
    pub fn new() -> (LogReader, LogSource) {
        let (questions, asked) = mpsc::channel(RAFT_REQUESTS_MAX);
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

    /// Returns a receiver that is notified whenever further entries are applied.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.news.subscribe()
    }

    /// Waits until this session may hold a batch of entries in memory. The session must drop the entries
    /// before it drops the permit.
    pub async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        self.places.clone().acquire_owned().await.ok()
    }

    /// Whether all permits are in use, so that further sessions must wait.
    pub fn is_crowded(&self) -> bool {
        self.places.available_permits() == 0
    }

    /// Returns a batch of the committed entries that follow the position `after`. Returns `None` if the node
    /// is stopping.
    pub async fn entries(&self, after: Position) -> Option<EntriesReply> {
        self.ask_for_entries(Index(after.index), Some(Term(after.term))).await
    }

    /// Returns entries like [`LogReader::entries`], but without checking a term. The entry at `index` must be
    /// known to be committed.
    pub async fn entries_after(&self, index: u64) -> Option<EntriesReply> {
        self.ask_for_entries(Index(index), None).await
    }

    async fn ask_for_entries(&self, after: Index, term: Option<Term>) -> Option<EntriesReply> {
        let (answer, found) = oneshot::channel();
        self.questions.send(LogRequest::Entries { after, term, answer }).await.ok()?;
        found.await.ok()
    }

    /// Waits until a snapshot includes the applied entry `index`, and requests such a snapshot if necessary.
    /// Returns `None` if the node is stopping.
    pub async fn snapshot_with(&self, index: u64) -> Option<()> {
        loop {
            let (answer, is_there) = oneshot::channel();
            self.questions.send(LogRequest::Snapshot { index: Index(index), answer }).await.ok()?;
            if is_there.await.ok()? {
                return Some(());
            }
            tokio::time::sleep(SNAPSHOT_POLL_PERIOD).await;
        }
    }

    /// Reports to the Raft thread that the entry at `committed` is committed. The Raft thread then applies
    /// the log up to that entry, as soon as the log has it.
    pub async fn announce(&self, committed: Position) {
        // Sending fails only if the node is stopping.
        let _ = self.questions.send(LogRequest::Committed(committed)).await;
    }

    /// Returns a copy of the committed state of a database. Returns `None` if the node is stopping.
    ///
    /// The Raft thread needs a few milliseconds for each gigabyte. So sessions take turns, and each copy is
    /// followed by a pause.
    pub async fn copy(&self, database: Arc<ReplicatedDatabase>) -> Option<CommittedCopy> {
        let next_copy = self.next_copy.clone().lock_owned().await;
        tokio::time::sleep_until(*next_copy).await;
        let (answer, copied) = oneshot::channel();
        self.questions.send(LogRequest::Copy { database, next_copy, answer }).await.ok()?;
        copied.await.ok()
    }
}

impl CommittedEntries {
    /// Returns the entries, each with its position and a time by which it was committed. The times are on the
    /// clock of [`clock_ms`](crate::db::clock_ms).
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
    /// Waits for the next request.
    pub async fn next(&mut self) -> Option<LogRequest> {
        self.questions.recv().await
    }

    /// Records the applied index with the current time. If the index has changed, wakes the sessions that
    /// wait for new entries.
    #[inline]
    pub fn note_applied(&mut self, applied: Index, now: Time) {
        if self.applied != applied {
            if applied < self.applied {
                // The server has given up its log in order to rejoin a recovered cluster.
                self.times = CommitTimes::default();
            }
            self.applied = applied;
            self.times.note(applied, now);
            if self.news.receiver_count() > 0 {
                self.news.send_replace(());
            }
        }
    }

    /// Returns a time by which the entry `index` was applied. For a very old entry, that is the oldest time
    /// that is still kept. Returns `None` if the entry is not applied yet.
    pub fn applied_at(&self, index: Index) -> Option<Time> {
        self.times.between(index, index).first().map(|(_, time)| *time)
    }

    /// Answers a request for entries or for a copy, without blocking. If the entries are only on disk, the
    /// store answers instead.
    pub fn answer(&self, question: LogRequest, replica: &Replica<Applier>, store: &Store) {
        match question {
            LogRequest::Entries { after, term, answer } if !answer.is_closed() => {
                let term = term.or_else(|| replica.core().term_at(after));
                let after = position(after, term.unwrap_or(Term(0)));
                self.answer_entries(after, answer, replica, store);
            }
            LogRequest::Copy { database, mut next_copy, answer } if !answer.is_closed() => {
                let begin = Instant::now();
                let applied = replica.applied();
                let term = replica.core().term_at(applied).unwrap_or(Term(0));
                let (image, written_max) = database.vfs.capture_for_client();
                *next_copy = Instant::now() + begin.elapsed() * COPY_PAUSE_FACTOR;
                let _ = answer.send(CommittedCopy { position: position(applied, term), image, written_max });
            }
            // The session has closed, so nobody waits for the reply.
            LogRequest::Entries { .. } | LogRequest::Copy { .. } => {}
            LogRequest::Committed(_) | LogRequest::Snapshot { .. } => unreachable!("an event of the replica"),
        }
    }

    fn answer_entries(
        &self,
        after: Position,
        answer: oneshot::Sender<EntriesReply>,
        replica: &Replica<Applier>,
        store: &Store,
    ) {
        let core = replica.core();
        let applied = replica.applied();
        let index = Index(after.index);
        let status = core.status();
        // A position beyond the applied index may still be valid, because the client may have it from a
        // server that is ahead of this server. Only a leader can rule that out, because its log has every
        // entry that was ever committed.
        let may_follow = index > applied && !(core.is_ready_to_execute() && index > status.last_index);
        let first = Index(after.index.saturating_add(1));
        let found = if may_follow {
            EntriesReply::NothingNew
        } else if core.term_at(index) != Some(Term(after.term)) {
            EntriesReply::PositionUnknown
        } else if index == applied {
            EntriesReply::NothingNew
        } else if core.entry(first).is_none() {
            let last = applied.min(status.persisted_index);
            let times = self.times.between(first, last);
            let is_in_snapshot = first <= status.snapshot_index;
            let reply = move |read: Result<Vec<Entry>, store::Error>| {
                let found =
                    read.map(|entries| EntriesReply::Entries(CommittedEntries { first, entries, times }));
                let _ = answer.send(found.unwrap_or_else(|error| {
                    tracing::warn!(%first, %error, "cannot read old log entries that a client has requested");
                    // When the disk is full, the store keeps no entries before the snapshot, although the
                    // Raft core still knows their terms.
                    match error {
                        store::Error::Disk(_) if is_in_snapshot => EntriesReply::PositionUnknown,
                        _ => EntriesReply::Unreadable,
                    }
                }));
            };
            return store.read_entries(first, last, Box::new(reply));
        } else {
            let entries = take_piece((first.0..=applied.0).map_while(|index| core.entry(Index(index))));
            let last = Index(after.index + entries.len() as u64);
            EntriesReply::Entries(CommittedEntries { first, entries, times: self.times.between(first, last) })
        };
        let _ = answer.send(found);
    }
}

/// Converts an index and a term to a position of the client protocol.
pub fn position(index: Index, term: Term) -> Position {
    Position { index: index.0, term: term.0 }
}

/// Takes as many entries as fit into one message between servers, but at least one entry.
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

    /// Returns the samples that are needed to find the times of the entries `first` to `last`.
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
        let registry = crate::db::DatabaseRegistry::new(Arc::new(vfs));
        let (reader, mut source) = LogReader::new();
        for _ in 0..2 {
            let reader = reader.clone();
            let database = registry.open(&"test.db".into()).unwrap();
            tokio::spawn(async move { reader.copy(database).await.is_some() });
        }
        let Some(LogRequest::Copy { mut next_copy, .. }) = source.next().await else { panic!("no copy") };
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
