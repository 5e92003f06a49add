//! Sizes that programs were shown before they open a database to copy it.
//!
//! An archiver takes the size by name, opens the file later, and reads so many bytes. A newer state of
//! another size would be cut. So it gets the state that it was shown, or its open fails once.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::caller::Caller;
use super::database::Status;

/// Age up to which a program gets the state that it was shown. A snapshot has no such limit, because rsync
/// lists all files before it copies the first one.
const STALENESS_MAX: Duration = Duration::from_secs(60);
/// Age at which a size is forgotten. By then its thread id may belong to another program.
const SHOWN_TIMEOUT: Duration = Duration::from_secs(3600);
/// Number of threads and databases at which the older half is forgotten.
const ENTRIES_MAX: usize = 32_768;

/// State that a program was shown.
#[derive(Clone, Copy)]
pub struct Shown {
    pub status: Status,
    /// Whether the program would mind getting that state.
    pub is_outdated: bool,
}

#[derive(Clone, Copy)]
enum Event {
    /// `stat` of the offer with this serial. An open has one too, for its check of rights.
    Stat(u64, Status),
    Commit,
}

/// Events with their times, the latest first.
type Events = Vec<(Instant, Event)>;

/// Latest two events of each database and thread.
#[derive(Default)]
pub struct ShownSizes(Mutex<BTreeMap<(String, Caller), Events>>);

impl ShownSizes {
    pub fn note_stat(&self, database: &str, thread: Caller, serial: u64, status: Status) {
        let mut entries = self.0.lock();
        if entries.len() >= ENTRIES_MAX {
            let mut times: Vec<_> = entries.values().map(|events| events[0].0).collect();
            let median = *times.select_nth_unstable(ENTRIES_MAX / 2).1;
            entries.retain(|_, events| events[0].0 > median);
        }
        let events = entries.entry((database.into(), thread)).or_default();
        events.retain(|(_, event)| matches!(event, Event::Stat(other, _) if *other != serial));
        events.truncate(1);
        events.insert(0, (Instant::now(), Event::Stat(serial, status)));
    }

    /// Notes a commit. Its thread is not in the middle of a copy, and its process wants no older state.
    pub fn note_commit(&self, database: &str, thread: Caller) {
        let mut entries = self.0.lock();
        if thread.is_seen() && entries.len() < ENTRIES_MAX {
            entries.insert((database.into(), thread), vec![(Instant::now(), Event::Commit)]);
        }
    }

    /// Forgets what SQLite was shown while this thread opened the database.
    pub fn forget(&self, database: &str, thread: Caller) {
        self.0.lock().remove(&(database.into(), thread));
    }

    /// Returns and forgets the last state that the process of a thread was shown before it opened an offer.
    pub fn take(&self, database: &str, thread: Caller, opened: u64, is_snapshot: bool) -> Option<Shown> {
        let process = thread.process();
        let all = (database.to_owned(), Caller::MIN)..=(database.to_owned(), Caller::MAX);
        let is_own =
            |(_, other): &(String, Caller), _: &mut _| *other == thread || other.process() == process;
        let mut events: Vec<_> =
            self.0.lock().extract_if(all, is_own).flat_map(|(_, events)| events).collect();
        events.retain(|(_, event)| !matches!(event, Event::Stat(serial, _) if *serial == opened));
        events.sort_by_key(|(time, _)| std::cmp::Reverse(*time));
        events.iter().enumerate().find_map(|(later_commits, (time, event))| match event {
            Event::Stat(_, status) if time.elapsed() < SHOWN_TIMEOUT => {
                let is_old = status.is_stale || !is_snapshot && time.elapsed() > STALENESS_MAX;
                let is_outdated = later_commits > 0 || is_old || !thread.is_seen();
                Some(Shown { status: *status, is_outdated })
            }
            _ => None,
        })
    }
}
