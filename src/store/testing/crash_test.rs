//! Crashes of a store at every file operation. [`super::CrashFs`] determines what a crash may leave.
//!
//! A *life* of a store is a start, a sequence of requests, and an end, all generated from a seed. Before each
//! operation the state of the file system is kept, with all requests and reports so far. Each of these points
//! is tested with several crashes: no pending change survives, all do, each single one does or does not,
//! sectors are torn, and random subsets. After some crashes a second life follows, which may crash from its
//! first operation on. Old entries are read back meanwhile; the result must be the committed ones, or an
//! error that they are gone.
//!
//! `fault_test.rs` tests disks on which operations fail, and `repair_test.rs` tests crashes of a repair.
//!
//! `CRASH_IMAGES=` sets how many directories are tested, and `SEED=` the first seed. The default number
//! is small, because the tests run after every change; `make check ALL=1` tests many.

#[path = "fault_test.rs"]
mod faults;
#[path = "repair_test.rs"]
mod repairs;

use super::*;
use crate::raft::{
    Configuration, ConfiguredServer, Entry, EntryKind, Index, RaftRole, Seq, ServerId, SnapshotPoint, Term,
};
use crate::store::crc::crc;
use crate::store::testing::test_fs::receive;
use crate::store::{
    AutoRecovery, Compression, DataDirectory, Error, InstallRequest, LoadedState, SnapshotContent,
    SnapshotRequest, Store, StoreEvent, StoreOptions,
};
use bytes::Bytes;
use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

const SEGMENT_SIZE: usize = 2048;
/// Number of entries that stay in the log before a snapshot.
const TRAILING: u64 = 4;
const TIMEOUT: Duration = Duration::from_secs(60);
const IMAGES_DEFAULT: usize = 1_500;
/// Number of requests in a first life, and in later ones.
const STEPS: [usize; 2] = [40, 12];
/// Inverse frequency of second lives.
const SECOND_LIVES: u64 = 12;

/// Term, vote and log after some of the requests.
#[derive(Debug, Clone, PartialEq)]
struct State {
    term: Term,
    voted_for: Option<ServerId>,
    first: u64,
    entries: Vec<Entry>,
}

impl State {
    fn last(&self) -> u64 {
        self.first + self.entries.len() as u64 - 1
    }
}

/// Request that led to a state.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Request {
    Start,
    Bootstrap,
    Vote,
    Append,
    Truncate,
    Install,
}

#[derive(Debug, Clone)]
struct Snapshot {
    index: u64,
    term: Term,
    content: Bytes,
}

struct Content(Bytes);

impl SnapshotContent for Content {
    fn size(&self) -> u64 {
        self.0.len() as u64
    }
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0)
    }
}

#[derive(Default)]
struct History {
    states: Vec<(Request, State)>,
    snapshots: Vec<Snapshot>,
    /// Number of successful reads of old entries.
    reads: usize,
    /// Descriptions of reads that returned wrong entries.
    wrong: Vec<String>,
}

/// States that a restart may find: the state after one of these requests, or between one and the next, with
/// one of these snapshots. Requests and snapshots before the first bound were reported as durable.
#[derive(Clone)]
struct Expected {
    history: Arc<Mutex<History>>,
    states: [usize; 2],
    snapshots: [usize; 2],
}

impl Expected {
    /// Expects a new directory before its bootstrap.
    fn of_a_new_directory() -> Expected {
        let empty = State { term: Term(0), voted_for: None, first: 1, entries: Vec::new() };
        let entry = Entry { term: Term(1), kind: EntryKind::Change, payload: configuration().encode() };
        let first = State { term: Term(1), entries: vec![entry], ..empty.clone() };
        let states = vec![(Request::Start, empty), (Request::Bootstrap, first)];
        let history = History { states, ..History::default() };
        Expected { history: Arc::new(Mutex::new(history)), states: [0, 1], snapshots: [0, 0] }
    }

    /// Expects exactly the state that was loaded.
    fn of(loaded: &LoadedState) -> Expected {
        let term = loaded.term;
        let voted_for = loaded.voted_for;
        let first = loaded.first_index.0;
        let state = State { term, voted_for, first, entries: loaded.entries.clone() };
        let snapshots: Vec<_> = loaded
            .snapshot
            .iter()
            .map(|snapshot| Snapshot {
                index: snapshot.point.index.0,
                term: snapshot.point.term,
                content: snapshot.content.clone(),
            })
            .collect();
        let count = snapshots.len();
        let history = History { states: vec![(Request::Start, state)], snapshots, ..History::default() };
        Expected { history: Arc::new(Mutex::new(history)), states: [0, 0], snapshots: [count; 2] }
    }

    fn check(&self, loaded: &LoadedState) -> Result<(), String> {
        let history = self.history.lock();
        if let Some(snapshot) = &loaded.snapshot {
            let is_it = |known: &Snapshot| {
                (known.index, known.term) == (snapshot.point.index.0, snapshot.point.term)
                    && known.content == snapshot.content
                    && snapshot.point.configuration == configuration()
            };
            let position = history.snapshots[..self.snapshots[1]].iter().position(is_it);
            let position = position.ok_or("a snapshot that nobody asked for")?;
            if position + 1 < self.snapshots[0] {
                return Err("an older snapshot than was reported".into());
            }
        } else if self.snapshots[0] > 0 {
            return Err("no snapshot, but one was reported".into());
        }
        let [from, to] = self.states;
        let is_possible = (from..=to).any(|at| {
            let (_, state) = &history.states[at];
            let next = (at < to).then(|| &history.states[at + 1]);
            is_log(loaded, state, [state.last(), state.last()])
                || match next {
                    Some((Request::Append, next)) => is_log(loaded, next, [state.last(), next.last()]),
                    Some((Request::Truncate, next)) => is_log(loaded, state, [next.last(), state.last()]),
                    _ => false,
                }
        });
        if is_possible {
            return Ok(());
        }
        let mut text = format!(
            "term {}, vote {:?}, snapshot {:?}, log {} to {}\nexpected after one of these:",
            loaded.term,
            loaded.voted_for,
            loaded.snapshot.as_ref().map(|snapshot| snapshot.point.index),
            loaded.first_index,
            loaded.next_index().0 - 1
        );
        for (request, state) in &history.states[from..=to] {
            let State { term, voted_for, first, .. } = state;
            let last = state.last();
            text += &format!("\n  {request:?}: term {term}, vote {voted_for:?}, log {first} to {last}");
        }
        Err(text)
    }
}

/// Whether the log, term and vote are those of `state`, with the end of the log between these indexes.
fn is_log(loaded: &LoadedState, state: &State, last: [u64; 2]) -> bool {
    let first = loaded.first_index.0;
    let end = loaded.next_index().0;
    let needed = match &loaded.snapshot {
        Some(snapshot) => state.first.max((snapshot.point.index.0 + 1).saturating_sub(TRAILING)),
        None => state.first,
    };
    let reaches = loaded.snapshot.as_ref().map_or(0, |snapshot| snapshot.point.index.0) + 1 >= first;
    (loaded.term, loaded.voted_for) == (state.term, state.voted_for)
        && (state.first..=needed).contains(&first)
        && reaches
        && (last[0]..=last[1]).contains(&(end - 1))
        && state.entries.get((first - state.first) as usize..(end - state.first) as usize)
            == Some(&loaded.entries[..])
}

fn configuration() -> Configuration {
    let server = ConfiguredServer { id: ServerId(1), address: "1".into(), role: RaftRole::Voter };
    Configuration { servers: vec![server] }
}

/// Moment at which the power may fail.
struct Point {
    operation: String,
    model: Model,
    expected: Expected,
}

/// Running store.
struct Life {
    random: Random,
    expected: Arc<Mutex<Expected>>,
    points: Arc<Mutex<Vec<Point>>>,
    fs: CrashFs,
    store: Store,
    events: Receiver<StoreEvent>,
    /// Highest committed index. The log is never truncated up to it.
    committed: u64,
}

impl Life {
    /// Starts a store like `node::RawNode`. After an error, the points tell how it came about.
    fn start(
        fs: CrashFs,
        dir: &Path,
        expected: Arc<Mutex<Expected>>,
        seed: u64,
        points: &Arc<Mutex<Vec<Point>>>,
    ) -> Result<Life, String> {
        let known = Arc::clone(&expected);
        let taken = Arc::clone(points);
        fs.before_each(move |operation, model| {
            let operation = operation.into();
            let model = model.clone();
            let expected = known.lock().clone();
            taken.lock().push(Point { operation, model, expected });
        });
        let load = || -> Result<_, Error> {
            let mut directory = DataDirectory::open_on(Arc::new(fs.clone()), dir)?.lock()?;
            directory.bootstrap(&configuration())?;
            let loaded = directory.load(AutoRecovery::On)?;
            Ok((directory, loaded))
        };
        let (directory, loaded) = load().map_err(|e| e.to_string())?;
        expected.lock().check(&loaded)?;
        *expected.lock() = Expected::of(&loaded);
        let (sender, events) = channel();
        let sender = Mutex::new(sender);
        let known = Arc::clone(&expected);
        let on_event = Box::new(move |event: StoreEvent| {
            note(&mut known.lock(), &event);
            // After the end of the life, nothing receives the events.
            let _ = sender.lock().send(event);
        });
        let options = StoreOptions { segment_size: SEGMENT_SIZE };
        let store = Store::start(directory, &loaded, options, on_event).map_err(|e| e.to_string())?;
        let committed = loaded.next_index().0 / 2;
        let committed = committed.max(loaded.snapshot.map_or(1, |snapshot| snapshot.point.index.0));
        let points = Arc::clone(points);
        Ok(Life { random: Random(seed), expected, points, fs, store, events, committed })
    }

    fn now(&self) -> State {
        self.expected.lock().history.lock().states.last().unwrap().1.clone()
    }

    /// Notes a request before it is made. Returns its number.
    fn expect(&self, request: Request, state: State) -> Seq {
        let mut expected = self.expected.lock();
        expected.history.lock().states.push((request, state));
        expected.states[1] += 1;
        Seq(expected.states[1] as u64)
    }

    /// Notes a snapshot before it is requested. Returns its content.
    fn snapshot_content(&mut self, index: u64) -> (Bytes, Compression) {
        let content = Bytes::from(vec![index as u8; 8 * self.random.between(1, 150) as usize]);
        let compression = if self.random.below(2) == 0 { Compression::Lz4 } else { Compression::Off };
        (content, compression)
    }

    fn expect_snapshot(&mut self, index: u64, term: Term, content: Bytes) -> SnapshotPoint {
        let mut expected = self.expected.lock();
        expected.history.lock().snapshots.push(Snapshot { index, term, content });
        expected.snapshots[1] += 1;
        SnapshotPoint {
            index: Index(index),
            term,
            configuration: configuration(),
            configuration_index: Index(1),
        }
    }

    fn append(&mut self) {
        let mut state = self.now();
        let entries: Vec<_> = (0..self.random.between(1, 4)).map(|_| self.entry(state.term)).collect();
        let first = Index(state.last() + 1);
        state.entries.extend(entries.clone());
        let seq = self.expect(Request::Append, state);
        self.store.append(first, entries, seq);
    }

    fn entry(&mut self, term: Term) -> Entry {
        let words = match self.random.below(20) {
            // Larger than a segment, and written in up to three pieces.
            0 => SEGMENT_SIZE as u64 / 8 + self.random.below(1000),
            1..4 => 0,
            _ => self.random.below(60),
        };
        let byte = self.random.next() as u8;
        let payload: Vec<u8> = match self.random.below(3) {
            0 => vec![0; 8 * words as usize],
            1 => (0..words).flat_map(|_| [byte, 0, 0, 0, 0, 0, 0, 0]).collect(),
            _ => (0..words).flat_map(|_| self.random.next().to_le_bytes()).collect(),
        };
        Entry { term, kind: EntryKind::Command, payload: payload.into() }
    }

    fn vote(&mut self) {
        let mut state = self.now();
        state.term = state.term.next();
        state.voted_for = Some(ServerId(self.random.below(4))).filter(|id| id.0 > 0);
        let term = state.term;
        let voted_for = state.voted_for;
        let seq = self.expect(Request::Vote, state);
        self.store.persist_vote(term, voted_for, seq);
    }

    /// Replaces the end of the log, as a new leader does.
    fn truncate(&mut self) {
        self.vote();
        let mut state = self.now();
        let first = (self.committed + 1).max(state.first);
        if first <= state.last() {
            let from = self.random.between(first, state.last());
            state.entries.truncate((from - state.first) as usize);
            let seq = self.expect(Request::Truncate, state);
            self.store.truncate(Index(from), seq);
        }
        self.append();
    }

    /// Reads committed and durable entries, as for a slow follower. They may be gone already.
    fn read(&mut self) {
        let (state, durable) = {
            let expected = self.expected.lock();
            let history = expected.history.lock();
            let last = history.states[expected.states[0]..].iter().map(|(_, state)| state.last()).min();
            (history.states.last().unwrap().1.clone(), last.unwrap_or(0))
        };
        if self.random.below(3) == 0 {
            self.committed = self.committed.max(durable);
        }
        let last = self.committed.min(durable);
        if last < state.first {
            return;
        }
        let first = self.random.between(state.first, last);
        let last = self.random.between(first, last);
        let place = |index: u64| (index - state.first) as usize;
        let wanted = state.entries[place(first)..=place(last)].to_vec();
        let history = Arc::clone(&self.expected.lock().history);
        let reply = move |found: Result<Vec<Entry>, Error>| match found {
            Ok(found) if !found.is_empty() && wanted.starts_with(&found) => history.lock().reads += 1,
            Ok(found) => history.lock().wrong.push(format!("{first} to {last} were read as {found:?}")),
            Err(_) => {}
        };
        self.store.read_entries(Index(first), Index(last), Box::new(reply));
    }

    fn snapshot(&mut self) -> Result<(), String> {
        self.wait()?;
        let state = self.now();
        let taken = self.expected.lock().history.lock().snapshots.last().map_or(0, |last| last.index);
        let first = (taken + 1).max(state.first);
        if first <= state.last() {
            let index = self.random.between(first, state.last());
            self.committed = self.committed.max(index);
            let term = state.entries[(index - state.first) as usize].term;
            let (content, compression) = self.snapshot_content(index);
            let point = self.expect_snapshot(index, term, content.clone());
            let content = Box::new(Content(content));
            self.store.store_snapshot(SnapshotRequest { point, content, trailing: TRAILING, compression });
        }
        Ok(())
    }

    /// Replaces the whole log by a snapshot, as a new leader does.
    fn install(&mut self) {
        self.vote();
        let mut state = self.now();
        let index = self.random.between(self.committed + 1, state.last().max(self.committed) + 5);
        let (content, compression) = self.snapshot_content(index);
        // A snapshot that cannot be received is not installed.
        let Ok(received) = receive(&self.store, &content, compression) else { return };
        self.committed = index;
        state.first = index + 1;
        state.entries = Vec::new();
        let point = self.expect_snapshot(index, state.term, content);
        self.expect(Request::Install, state);
        let content = Arc::new(received);
        self.store.install_snapshot(InstallRequest { point, content });
    }

    /// Replaces the whole log by an own snapshot that is ahead of it, as after a full disk.
    fn snapshot_ahead(&mut self) {
        let mut state = self.now();
        let index = state.last().max(self.committed) + self.random.between(1, 5);
        let (content, compression) = self.snapshot_content(index);
        self.committed = index;
        state.first = index + 1;
        state.entries = Vec::new();
        let point = self.expect_snapshot(index, state.term, content.clone());
        self.expect(Request::Install, state);
        let content = Box::new(Content(content));
        let request = SnapshotRequest { point, content, trailing: TRAILING, compression };
        self.store.store_snapshot_in_place_of_log(request);
    }

    /// Waits until all requests are reported.
    fn wait(&self) -> Result<(), String> {
        loop {
            let expected = self.expected.lock().clone();
            if expected.states[0] == expected.states[1] && expected.snapshots[0] == expected.snapshots[1] {
                return Ok(());
            }
            match self.events.recv_timeout(TIMEOUT) {
                Ok(StoreEvent::Failed { error, .. }) => return Err(error.to_string()),
                // The cause is a failure of the log, which is reported as well.
                Ok(
                    StoreEvent::SnapshotFailed { error: Error::Closed, .. }
                    | StoreEvent::SnapshotInstallFailed { error: Error::Closed, .. },
                ) => {}
                Ok(
                    StoreEvent::SnapshotFailed { error, .. }
                    | StoreEvent::SnapshotInstallFailed { error, .. },
                ) => {
                    return Err(error.to_string());
                }
                Ok(_) => {}
                Err(e) => return Err(e.to_string()),
            }
        }
    }

    fn run(mut self, steps: usize) -> Result<(), String> {
        for _ in 0..steps {
            match self.random.below(24) {
                0..10 => self.append(),
                10..13 => self.wait()?,
                13..15 => self.vote(),
                15..17 => self.truncate(),
                17..19 => self.snapshot()?,
                19..23 => self.read(),
                _ => {
                    if self.random.below(2) == 0 {
                        self.install();
                    } else {
                        self.snapshot_ahead();
                    }
                    if self.fs.may_fail() {
                        // Later requests assume that this one has succeeded.
                        self.wait()?;
                    }
                }
            }
        }
        let is_stopped = self.random.below(2) == 0;
        let fs = self.fs.clone();
        let expected = Arc::clone(&self.expected);
        let points = Arc::clone(&self.points);
        if is_stopped {
            self.wait()?;
            self.store.stop().map_err(|e| e.to_string())?;
        } else {
            drop(self.store);
        }
        let model = fs.model();
        let expected = expected.lock().clone();
        if let Some(wrong) = expected.history.lock().wrong.first() {
            return Err(format!("committed entries {wrong}"));
        }
        points.lock().push(Point { operation: "the end".into(), model, expected });
        Ok(())
    }
}

/// Notes an event of the store.
fn note(expected: &mut Expected, event: &StoreEvent) {
    let history = expected.history.lock();
    let snapshot = |index: &Index| {
        history.snapshots.iter().position(|taken| taken.index == index.0).map_or(0, |at| at + 1)
    };
    let request = |index: &Index| {
        let is_it = |(request, state): &(Request, State)| {
            *request == Request::Install && state.first == index.next().0
        };
        history.states.iter().position(is_it).unwrap_or(0)
    };
    let (reported, taken) = match event {
        StoreEvent::Persisted { seq } => (seq.0 as usize, 0),
        StoreEvent::SnapshotStored { index, .. } | StoreEvent::SnapshotInstalled { index } => {
            (request(index), snapshot(index))
        }
        StoreEvent::Failed { .. }
        | StoreEvent::SnapshotFailed { .. }
        | StoreEvent::SnapshotInstallFailed { .. } => (0, 0),
        StoreEvent::Full { .. } | StoreEvent::SpaceLow { .. } | StoreEvent::SpaceBack => (0, 0),
        StoreEvent::SnapshotUrgent | StoreEvent::SnapshotSpaceBack => (0, 0),
        StoreEvent::Damaged { .. }
        | StoreEvent::SnapshotNeeded { .. }
        | StoreEvent::Replaced { .. }
        | StoreEvent::Scrubbed => (0, 0),
    };
    drop(history);
    expected.states[0] = expected.states[0].max(reported);
    expected.snapshots[0] = expected.snapshots[0].max(taken);
}

/// Search for a crash after which a reported change is missing.
struct Search {
    random: Random,
    dirs: [tempfile::TempDir; 2],
    seen: HashSet<u64>,
    lie: Option<&'static str>,
    points: usize,
    images: usize,
    lives: usize,
    /// Number of successful reads of old entries.
    reads: usize,
    limit: usize,
}

impl Search {
    fn new(lie: Option<&'static str>, limit: usize) -> Search {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let random = Random(0);
        let seen = HashSet::new();
        Search { random, dirs, seen, lie, points: 0, images: 0, lives: 0, reads: 0, limit }
    }

    /// Tests a life with this seed and the crashes in it. An error describes what was found.
    fn run(&mut self, seed: u64) -> Result<(), String> {
        self.random = Random(seed);
        self.seen.clear();
        let points = self.live(Model::default(), Expected::of_a_new_directory(), 0)?;
        for point in points {
            self.explore(&point, false)?;
            if self.images >= self.limit {
                return Ok(());
            }
            if self.random.below(SECOND_LIVES) > 0 {
                continue;
            }
            // Either the process or the whole machine crashes.
            let model = if self.random.below(3) == 0 {
                point.model.clone()
            } else {
                let outcomes = point.model.any_crash(&mut self.random);
                Model::new(&point.model.after_crash(&outcomes))
            };
            let before = point.operation.clone();
            let second = self.live(model, point.expected, 1).map_err(|e| format!("{e}\n{before}"))?;
            for point in second {
                let context = format!("in a second life, the first ended before {before}");
                self.explore(&point, true).map_err(|e| format!("{e}\n{context}"))?;
            }
        }
        Ok(())
    }

    fn live(&mut self, model: Model, expected: Expected, generation: usize) -> Result<Vec<Point>, String> {
        self.lives += 1;
        let fs = CrashFs::new(model);
        fs.lie_about(self.lie);
        let points = Arc::new(Mutex::new(Vec::new()));
        let seed = self.random.next();
        let expected = Arc::new(Mutex::new(expected));
        let life = Life::start(fs, self.dirs[0].path(), Arc::clone(&expected), seed, &points)?;
        life.run(STEPS[generation])?;
        self.reads += expected.lock().history.lock().reads;
        Ok(std::mem::take(&mut *points.lock()))
    }

    fn explore(&mut self, point: &Point, is_brief: bool) -> Result<(), String> {
        self.points += 1;
        for outcomes in point.model.crashes(&mut self.random, is_brief) {
            let files = point.model.after_crash(&outcomes);
            if !self.seen.insert(digest(&files, &point.expected)) {
                continue;
            }
            self.images += 1;
            let found = catch_unwind(AssertUnwindSafe(|| load(&files, self.dirs[1].path())))
                .unwrap_or_else(|_| Err("a panic".into()))
                .and_then(|loaded| point.expected.check(&loaded));
            found.map_err(|reason| {
                let names: Vec<_> =
                    files.iter().map(|(name, content)| format!("{name} ({})", content.len())).collect();
                format!(
                    "before {}:\n{}{}\nfound: {reason}",
                    point.operation,
                    point.model.describe(&outcomes),
                    names.join(", ")
                )
            })?;
        }
        Ok(())
    }
}

/// Returns a hash of files and expectation, to skip repetitions.
fn digest(files: &Files, expected: &Expected) -> u64 {
    let mut hasher = DefaultHasher::new();
    for (name, content) in files {
        (name, content.len(), crc(content)).hash(&mut hasher);
    }
    let Expected { history, states, snapshots } = expected;
    (Arc::as_ptr(history) as usize, states, snapshots).hash(&mut hasher);
    hasher.finish()
}

/// Restarts a store. No crash may require damaged segments to be set aside.
fn load(files: &Files, dir: &Path) -> Result<LoadedState, String> {
    let fs = Arc::new(CrashFs::new(Model::new(files)));
    let directory = DataDirectory::open_on(fs, dir).and_then(|directory| directory.lock());
    directory.and_then(|mut directory| directory.load(AutoRecovery::Off)).map_err(|e| e.to_string())
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

#[test]
fn a_crash_anywhere_leaves_everything_that_was_reported() {
    let mut search = Search::new(None, setting("CRASH_IMAGES", IMAGES_DEFAULT as u64) as usize);
    for seed in setting("SEED", 1).. {
        if let Err(found) = search.run(seed) {
            panic!("seed {seed}, {found}");
        }
        if search.images >= search.limit {
            break;
        }
    }
    let Search { points, images, lives, reads, .. } = search;
    let text = format!(
        "crash simulation: {images} directories after {points} crash points of {lives} lives, in which \
         entries were read back {reads} times\n"
    );
    assert!(reads > 0, "nothing was read back");
    // The test runner does not hide this output.
    std::io::stderr().write_all(text.as_bytes()).unwrap();
}

/// A disk that only pretends to do a sync must cause a failure. This shows that the tests notice a missing
/// sync, and that each of these syncs is needed.
#[test]
fn a_sync_that_is_left_out_is_missed() {
    for lie in [
        // An append is reported before it is durable.
        "sync_data open-",
        // A segment is used or closed before it is durable.
        "sync open-",
        "sync_dir after create open-",
        // A vote is reported before it is durable.
        "sync tmp-metadata",
        "sync_dir after rename tmp-metadata",
        // Old snapshots and segments go before the new snapshot is durable.
        "sync tmp-snapshot-",
        "sync_dir after rename tmp-snapshot-",
        // The first segment is not durable before the term, or the end of the log is removed before the rest
        // of its last segment is durable.
        "sync tmp-0",
        "sync_dir after rename tmp-0",
        // A truncated log is continued before the removal of its old end is durable.
        "sync_dir after remove 0",
    ] {
        let mut search = Search::new(Some(lie), usize::MAX);
        let found = (1..200).find_map(|seed| search.run(seed).err());
        let found = found.unwrap_or_else(|| panic!("nobody misses {lie}, {} directories", search.images));
        let reason = found.lines().find(|line| line.starts_with("found: ")).unwrap_or(&found);
        println!("without {lie}: after {} directories, {reason}", search.images);
    }
}
