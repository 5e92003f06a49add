use super::*;
use crate::node::testing::wait_until;
use crate::raft::{Configuration, ConfiguredServer, EntryKind, RaftRole, Seq, ServerId, SnapshotPoint, Term};
use crate::store::fs::Disk;
use crate::store::metadata::RaftMetadata;
use crate::store::testing::test_fs::{TestFs, receive};
use crate::store::{
    AutoRecovery, Compression, DataDirectory, InstallRequest, OnEvent, SnapshotContent, SnapshotRequest,
    Store, StoreEvent, StoreOptions,
};
use parking_lot::Mutex;
use std::io::Write;
use std::path::Path;

const SEGMENT_SIZE: usize = 4096;
/// Size of a payload in bytes. Three entries fill a segment.
const ENTRY_SIZE: usize = 1000;
const TIMEOUT: Duration = Duration::from_secs(60);

struct Databases;

impl SnapshotContent for Databases {
    fn size(&self) -> u64 {
        9
    }
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(b"databases")
    }
}

struct Running {
    store: Store,
    events: Receiver<StoreEvent>,
    seq: u64,
    next: u64,
}

fn directory() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    RaftMetadata::default().write(&Disk, dir.path(), Term(9), None).unwrap();
    dir
}

fn start(fs: Arc<dyn Fs>, dir: &Path, segment_size: usize) -> Running {
    let mut directory = DataDirectory::open_on(fs, dir).unwrap().lock().unwrap();
    let loaded = directory.load(AutoRecovery::Off).unwrap();
    let (sender, events) = channel();
    let sender = Mutex::new(sender);
    let on_event: OnEvent = Box::new(move |event| drop(sender.lock().send(event)));
    let next = loaded.next_index().0;
    // A failed read would start the scrub beside the test. It leaves a directory with another lock file
    // alone.
    std::fs::remove_file(dir.join("dqlite-lock")).unwrap();
    std::fs::write(dir.join("dqlite-lock"), "").unwrap();
    let store = Store::start(directory, &loaded, StoreOptions { segment_size }, on_event).unwrap();
    Running { store, events, seq: 0, next }
}

fn entry_of(index: u64, term: u64, size: usize) -> Entry {
    let kind = if index == 1 { EntryKind::Change } else { EntryKind::Command };
    Entry { term: Term(term), kind, payload: vec![(index * 7 + term) as u8; size].into() }
}

fn entry(index: u64, term: u64) -> Entry {
    entry_of(index, term, ENTRY_SIZE)
}

fn entries(range: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    range.map(|index| entry(index, term)).collect()
}

fn point(index: u64, term: u64) -> SnapshotPoint {
    let server = ConfiguredServer { id: ServerId(1), address: "1".into(), role: RaftRole::Voter };
    SnapshotPoint {
        index: Index(index),
        term: Term(term),
        configuration: Configuration { servers: vec![server] },
        configuration_index: Index(1),
    }
}

impl Running {
    fn wait(&self) -> StoreEvent {
        self.events.recv_timeout(TIMEOUT).expect("an event")
    }

    /// Appends entries durably, with one request for each.
    fn append(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            self.seq += 1;
            self.store.append(Index(self.next), vec![entry], Seq(self.seq));
            self.next += 1;
            assert_eq!(self.wait(), StoreEvent::Persisted { seq: Seq(self.seq) });
        }
    }

    fn truncate(&mut self, from: u64) {
        self.seq += 1;
        self.next = from;
        self.store.truncate(Index(from), Seq(self.seq));
        assert_eq!(self.wait(), StoreEvent::Persisted { seq: Seq(self.seq) });
    }

    fn install(&mut self, index: u64, term: u64) {
        let content = Arc::new(receive(&self.store, b"databases", Compression::Off).unwrap());
        self.store.install_snapshot(InstallRequest { point: point(index, term), content });
        assert_eq!(self.wait(), StoreEvent::SnapshotInstalled { index: Index(index) });
        self.next = index + 1;
    }

    fn ask(&self, first: u64, last: u64) -> Receiver<Result<Vec<Entry>, Error>> {
        let (reply, answer) = channel();
        self.store.read_entries(Index(first), Index(last), Box::new(move |read| drop(reply.send(read))));
        answer
    }

    fn read(&self, first: u64, last: u64) -> Result<Vec<Entry>, Error> {
        self.ask(first, last).recv_timeout(TIMEOUT).expect("an answer")
    }

    /// Reads entries with successive requests, as for a follower.
    fn read_all(&self, first: u64, last: u64) -> Vec<Entry> {
        let mut all = Vec::new();
        while first + (all.len() as u64) <= last {
            let more = self.read(first + all.len() as u64, last).unwrap();
            assert!(!more.is_empty());
            all.extend(more);
        }
        all
    }
}

#[test]
fn what_was_appended_is_read_back_from_closed_segments_and_from_the_one_in_use() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path(), SEGMENT_SIZE);
    running.append(entries(1..=11, 1));
    for first in [1, 2, 4, 11] {
        assert_eq!(running.read_all(first, 11), entries(first..=11, 1), "from {first} on");
    }
    assert_eq!(running.read(2, 2), Ok(entries(2..=2, 1)), "and nothing behind the last one");
    running.append(entries(12..=14, 1));
    assert_eq!(running.read_all(11, 14), entries(11..=14, 1), "the log goes on");
    running.store.stop().unwrap();
    let running = start(Arc::new(Disk), dir.path(), SEGMENT_SIZE);
    assert_eq!(running.read_all(1, 14), entries(1..=14, 1), "also those of an earlier run");
}

#[test]
fn an_answer_has_as_many_entries_as_a_message_and_a_large_one_alone() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path(), 8 << 20);
    let sizes = [8, 400 << 10, 400 << 10, 400 << 10, 2 << 20, 8, 9 << 20, 8];
    running.append((1..).zip(sizes).map(|(index, size)| entry_of(index, 1, size)).collect());
    for (first, count) in [(1, 3), (2, 2), (4, 1), (5, 1), (6, 1), (7, 1), (8, 1)] {
        let read = running.read(first, 8).unwrap();
        let expected = (first..).zip(&sizes[first as usize - 1..]).take(count);
        let expected: Vec<_> = expected.map(|(index, size)| entry_of(index, 1, *size)).collect();
        assert!(read == expected, "from {first} on");
    }
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path(), 8 << 20);
    running.append(vec![entry_of(1, 1, 8)]);
    let many = (2..=5001).map(|index| entry_of(index, 1, 8)).collect();
    running.store.append(Index(2), many, Seq(2));
    running.wait();
    assert_eq!(running.read(1, 5001).unwrap().len(), APPEND_ENTRIES_MAX);
}

#[test]
fn appends_do_not_wait_for_a_disk_that_takes_long_to_read() {
    let dir = directory();
    let fs = TestFs::new();
    let mut running = start(Arc::new(fs.clone()), dir.path(), SEGMENT_SIZE);
    running.append(entries(1..=4, 1));
    fs.hold("read 0000000000000001-0000000000000003");
    let answer = running.ask(1, 3);
    fs.wait_until_held();
    running.append(entries(5..=9, 1));
    fs.release();
    assert_eq!(answer.recv_timeout(TIMEOUT).unwrap(), Ok(entries(1..=3, 1)));
}

#[test]
fn a_failed_read_is_an_answer_and_the_next_one_may_succeed() {
    let dir = directory();
    let fs = TestFs::new();
    let mut running = start(Arc::new(fs.clone()), dir.path(), SEGMENT_SIZE);
    running.append(entries(1..=4, 1));
    fs.fail("read 0000000000000001");
    let error = running.read(1, 3).unwrap_err().to_string();
    assert!(error.contains("0000000000000001-0000000000000003"), "{error}");
    fs.fail("nothing");
    assert_eq!(running.read(1, 3), Ok(entries(1..=3, 1)));
    running.append(entries(5..=5, 1));
}

#[test]
fn a_damaged_entry_is_refused_and_those_before_it_are_read() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path(), SEGMENT_SIZE);
    running.append(entries(1..=4, 1));
    running.read(4, 4).unwrap();
    let path = dir.path().join("0000000000000001-0000000000000003");
    let mut bytes = std::fs::read(&path).unwrap();
    let at = bytes.len() - 10;
    bytes[at] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    assert_eq!(running.read(1, 3), Ok(entries(1..=2, 1)));
    let error = running.read(3, 3).unwrap_err().to_string();
    assert!(error.contains("0000000000000001-0000000000000003: damaged at byte"), "{error}");
}

#[test]
fn what_a_snapshot_has_removed_is_not_there_and_the_rest_is() {
    let dir = directory();
    let fs = TestFs::new();
    let mut running = start(Arc::new(fs.clone()), dir.path(), SEGMENT_SIZE);
    running.append(entries(1..=9, 1));
    // The file is renamed after it was found and before it is opened.
    fs.hold("read 0000000000000001-0000000000000003");
    let answer = running.ask(1, 9);
    fs.wait_until_held();
    // The log stays until there are two snapshots.
    for _ in 0..2 {
        running.store.store_snapshot(SnapshotRequest {
            point: point(9, 1),
            content: Box::new(Databases),
            trailing: 4,
            compression: Compression::Off,
        });
        assert!(matches!(running.wait(), StoreEvent::SnapshotStored { index: Index(9), size_bytes: 9, .. }));
    }
    fs.release();
    let error = answer.recv_timeout(TIMEOUT).unwrap().unwrap_err().to_string();
    assert!(error.contains("there is no entry 1 in"), "{error}");
    assert_eq!(running.read_all(6, 9), entries(6..=9, 1));
}

#[test]
fn a_segment_that_is_truncated_meanwhile_still_gives_what_stays() {
    let dir = directory();
    let fs = TestFs::new();
    let mut running = start(Arc::new(fs.clone()), dir.path(), SEGMENT_SIZE);
    running.append(entries(1..=7, 1));
    // At this moment no file name contains these indexes.
    fs.hold("rename tmp-open-4 open-4");
    running.store.truncate(Index(6), Seq(8));
    fs.wait_until_held();
    let answer = running.ask(4, 5);
    std::thread::sleep(Duration::from_millis(50));
    fs.release();
    assert_eq!(running.wait(), StoreEvent::Persisted { seq: Seq(8) });
    running.seq = 8;
    running.next = 6;
    running.append(entries(6..=8, 2));
    assert_eq!(answer.recv_timeout(TIMEOUT).unwrap(), Ok(entries(4..=5, 1)));
    assert_eq!(running.read_all(4, 8), [entries(4..=5, 1), entries(6..=8, 2)].concat());
}

#[test]
fn what_was_kept_of_a_segment_does_not_come_back_after_a_truncation() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path(), SEGMENT_SIZE);
    running.append(entries(1..=4, 1));
    assert_eq!(running.read(1, 3), Ok(entries(1..=3, 1)));
    running.truncate(2);
    running.append(entries(2..=4, 2));
    assert_eq!(running.read_all(1, 4), [entries(1..=1, 1), entries(2..=4, 2)].concat());
}

#[test]
fn an_installed_snapshot_leaves_nothing_of_the_old_log_to_read() {
    let dir = directory();
    let fs = TestFs::new();
    let mut running = start(Arc::new(fs.clone()), dir.path(), SEGMENT_SIZE);
    running.append(entries(1..=7, 1));
    fs.hold("read 0000000000000004-0000000000000006");
    let answer = running.ask(4, 6);
    fs.wait_until_held();
    running.install(20, 3);
    fs.release();
    assert!(answer.recv_timeout(TIMEOUT).unwrap().is_err());
    running.append(entries(21..=25, 3));
    assert_eq!(running.read_all(21, 25), entries(21..=25, 3));
    assert!(running.read(7, 7).is_err());
}

fn wait_for(fs: &TestFs, begin: &str) {
    wait_until(begin, || fs.operations().iter().any(|operation| operation.starts_with(begin)));
}

#[test]
fn a_store_stops_while_entries_are_read() {
    let dir = directory();
    let fs = TestFs::new();
    let mut running = start(Arc::new(fs.clone()), dir.path(), SEGMENT_SIZE);
    running.append(entries(1..=4, 1));
    // Otherwise the first read would close the current segment.
    wait_for(&fs, "rename open-1");
    fs.hold("read 0000000000000001-0000000000000003");
    let held = running.ask(1, 3);
    let later = running.ask(4, 4);
    fs.wait_until_held();
    let stopping = std::thread::spawn(move || running.store.stop());
    wait_for(&fs, "rename open-2");
    fs.release();
    assert_eq!(stopping.join().unwrap(), Ok(()));
    assert_eq!(held.recv_timeout(TIMEOUT).unwrap(), Ok(entries(1..=3, 1)));
    assert_eq!(later.recv_timeout(TIMEOUT).unwrap(), Err(Error::Closed));
}

#[test]
fn followers_that_are_far_from_each_other_make_the_thread_read_each_segment_once() {
    let dir = directory();
    let fs = Arc::new(TestFs::new());
    let mut running = start(Arc::new(Disk), dir.path(), SEGMENT_SIZE);
    running.append(entries(1..=13, 1));
    running.read(13, 13).unwrap();
    let mut reader = reader(fs.clone(), dir.path(), running.store.queue.clone());
    for index in (1..=6).flat_map(|index| [index, index + 6]) {
        assert_eq!(reader.read(Index(index), Index(13)).unwrap()[0], entry(index, 1));
        assert!(reader.cached.len() <= 2, "a segment leaves the cache when its follower needs the next one");
    }
    assert_eq!(fs.operations().iter().filter(|done| done.starts_with("read ")).count(), 4);
}

/// Returns a reader of the closed segments 1-3 and 4-6. It has no disk thread that could close another one.
fn reader_of_two_segments(dir: &Path) -> SegmentReader {
    let mut running = start(Arc::new(TestFs::new()), dir, SEGMENT_SIZE);
    running.append(entries(1..=6, 1));
    let queue = Arc::clone(&running.store.queue);
    running.store.stop().unwrap();
    reader(Arc::new(Disk), dir, queue)
}

fn reader(fs: Arc<dyn Fs>, dir: &Path, queue: Arc<DiskQueue>) -> SegmentReader {
    SegmentReader::new(
        fs,
        dir.into(),
        queue,
        Arc::default(),
        FirstIndex::new(Index(1)),
        SnapshotJobs::new().0,
    )
}

#[test]
fn entries_after_the_last_durable_one_are_neither_cached_nor_returned() {
    let dir = directory();
    let mut reader = reader_of_two_segments(dir.path());
    assert_eq!(reader.read(Index(4), Index(5)), Ok(entries(4..=5, 1)));
    assert_eq!(reader.cached[0].next_index(), Index(6));
    assert_eq!(reader.read(Index(4), Index(4)), Ok(entries(4..=4, 1)));
}

#[test]
fn an_answer_does_not_keep_its_segment_in_memory() {
    let dir = directory();
    let mut reader = reader_of_two_segments(dir.path());
    let answer = reader.read(Index(1), Index(6)).unwrap();
    assert_ne!(answer[0].payload.as_ptr(), reader.cached[0].entries[0].payload.as_ptr());
}

#[test]
fn a_stop_returns_only_after_the_last_answer() {
    let dir = directory();
    let running = start(Arc::new(TestFs::new()), dir.path(), SEGMENT_SIZE);
    let (stopped, has_stopped) = channel();
    let (answered, has_answered) = channel();
    // The callback gives the stop a chance to overtake it.
    let reply = move |_| answered.send(has_stopped.recv_timeout(Duration::from_millis(100)).is_ok()).unwrap();
    running.store.read_entries(Index(1), Index(1), Box::new(reply));
    running.store.stop().unwrap();
    let _ = stopped.send(());
    assert_eq!(has_answered.try_recv(), Ok(false));
}

#[test]
fn entries_to_apply_reach_the_end_of_their_segment_and_are_not_cached() {
    let dir = directory();
    let mut reader = reader_of_two_segments(dir.path());
    for (first, last, end) in [(1, 6, 3), (2, 6, 3), (3, 6, 3), (4, 5, 5), (6, 6, 6)] {
        let read = reader.read_guarded(Index(first), Index(last), Portion::Segment);
        assert_eq!(read, Ok(entries(first..=end, 1)));
        assert!(reader.cached.is_empty());
    }
}
