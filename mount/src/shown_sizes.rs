//! Keeps archivers from making a truncated copy of a database that changes between their `stat` and their
//! `open`.
//!
//! A tool such as `tar` gets the size of a file by name, opens the file later, and reads exactly that many
//! bytes. On the [mount], an open file shows one committed state of the database, by default the newest. If
//! the database has grown since the `stat`, the copy would be cut off, and so be corrupt.
//!
//! The mount therefore remembers which state each `stat` has shown to each process. If that process then
//! opens the database for reading and the size has changed, the process gets the state that it was shown. For
//! example, `tar` sees a size of 100 pages, and another client then commits a transaction that grows the
//! database to 120 pages. `tar` opens the file, and reads the 100 pages of the state before that commit.
//!
//! The mount does not serve the earlier state if that could mislead the reader, for example if the process
//! has itself committed since the `stat`, and so expects to see its own write. The open then fails once,
//! which is better than a corrupt copy, and the next attempt gets the newest state.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::caller::CallingThread;
use super::database::CachedStatus;

/// Maximum age of a remembered state that an application still gets. Files in `.snapshots` have no such
/// limit, because rsync lists all files before it copies the first.
const STALENESS_MAX: Duration = Duration::from_secs(60);
/// Age at which a remembered state is ignored. By then its thread id may belong to another application.
const SHOWN_TIMEOUT: Duration = Duration::from_secs(3600);
/// Number of entries, one for each database and thread, at which the older half is dropped.
const ENTRIES_MAX: usize = 32_768;

/// The state of a database that a `stat` has shown to an application.
#[derive(Clone, Copy)]
pub struct ShownState {
    pub status: CachedStatus,
    /// Whether the application must not get this state any more, so that its open fails if the size has
    /// changed.
    ///
    /// This is the case if the state is too old, if the process has committed to the database since, or if
    /// the mount cannot identify the process.
    pub is_outdated: bool,
}

#[derive(Clone, Copy)]
enum SizeEvent {
    /// A `stat` of the unopened file with this serial number. An open causes such a `stat` too, when the
    /// kernel checks permissions.
    Stat(u64, CachedStatus),
    Commit,
}

/// Events with their times, the most recent first.
type SizeEvents = Vec<(Instant, SizeEvent)>;

/// The last two events for each database and thread.
#[derive(Default)]
pub struct ShownSizes(Mutex<BTreeMap<(String, CallingThread), SizeEvents>>);

impl ShownSizes {
    /// Records that a `stat` of the unopened file `serial` has shown `status` to `thread`.
    pub fn note_stat(&self, database: &str, thread: CallingThread, serial: u64, status: CachedStatus) {
        let mut entries = self.0.lock();
        if entries.len() >= ENTRIES_MAX {
            let mut times: Vec<_> = entries.values().map(|events| events[0].0).collect();
            let median = *times.select_nth_unstable(ENTRIES_MAX / 2).1;
            entries.retain(|_, events| events[0].0 > median);
        }
        let events = entries.entry((database.into(), thread)).or_default();
        events.retain(|(_, event)| matches!(event, SizeEvent::Stat(other, _) if *other != serial));
        events.truncate(1);
        events.insert(0, (Instant::now(), SizeEvent::Stat(serial, status)));
    }

    /// Records a commit by `thread`. That thread is not in the middle of a copy, and its process must not get
    /// a state from before the commit.
    pub fn note_commit(&self, database: &str, thread: CallingThread) {
        let mut entries = self.0.lock();
        if thread.is_seen() && entries.len() < ENTRIES_MAX {
            entries.insert((database.into(), thread), vec![(Instant::now(), SizeEvent::Commit)]);
        }
    }

    /// Forgets the `stat` calls of `thread`, because they came from SQLite opening the database and not from
    /// an archiver.
    pub fn forget(&self, database: &str, thread: CallingThread) {
        self.0.lock().remove(&(database.into(), thread));
    }

    /// Returns the last state that any thread of `thread`'s process was shown, and forgets all events of that
    /// process for `database`. Ignores the `stat` of the file `opened`, which was part of the open itself.
    pub fn take(
        &self,
        database: &str,
        thread: CallingThread,
        opened: u64,
        is_snapshot: bool,
    ) -> Option<ShownState> {
        let process = thread.process();
        let all = (database.to_owned(), CallingThread::MIN)..=(database.to_owned(), CallingThread::MAX);
        let is_own =
            |(_, other): &(String, CallingThread), _: &mut _| *other == thread || other.process() == process;
        let mut events: Vec<_> =
            self.0.lock().extract_if(all, is_own).flat_map(|(_, events)| events).collect();
        events.retain(|(_, event)| !matches!(event, SizeEvent::Stat(serial, _) if *serial == opened));
        events.sort_by_key(|(time, _)| std::cmp::Reverse(*time));
        events.iter().enumerate().find_map(|(later_commits, (time, event))| match event {
            SizeEvent::Stat(_, status) if time.elapsed() < SHOWN_TIMEOUT => {
                let is_old = status.is_stale || !is_snapshot && time.elapsed() > STALENESS_MAX;
                let is_outdated = later_commits > 0 || is_old || !thread.is_seen();
                Some(ShownState { status: *status, is_outdated })
            }
            _ => None,
        })
    }
}
