use super::*;
use crate::raft::{Configuration, ConfiguredServer, Entry, EntryKind, RaftRole, Seq, ServerId, Term};
use crate::store::fs::{Disk, IfFileExists};
use crate::store::metadata::RaftMetadata;
use crate::store::testing::test_fs::{TestFs, receive};
use crate::store::{AutoRecovery, DataDirectory, InstallRequest, LoadedState, Store, StoreOptions};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::io::Write;
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

const SEGMENT_SIZE: usize = 4096;
const ENTRY_SIZE: usize = 1000;

pub(in crate::store) struct Content(pub Vec<u8>);

impl SnapshotContent for Content {
    fn size(&self) -> u64 {
        self.0.len() as u64
    }
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0)
    }
}

/// Content that cannot be generated.
struct Broken;

impl SnapshotContent for Broken {
    fn size(&self) -> u64 {
        8
    }
    fn write_to(&self, _: &mut dyn Write) -> io::Result<()> {
        Err(io::Error::other("no pages"))
    }
}

fn entry(index: u64) -> Entry {
    let kind = if index == 1 { EntryKind::Change } else { EntryKind::Command };
    Entry { term: Term(1), kind, payload: vec![index as u8; ENTRY_SIZE].into() }
}

fn point(index: u64) -> SnapshotPoint {
    let server = ConfiguredServer { id: ServerId(1), address: "1".into(), role: RaftRole::Voter };
    SnapshotPoint {
        index: Index(index),
        term: Term(1),
        configuration: Configuration { servers: vec![server] },
        configuration_index: Index(1),
    }
}

pub(in crate::store) struct Running {
    pub store: Store,
    events: Receiver<StoreEvent>,
    last: u64,
}

pub(in crate::store) fn start(fs: Arc<dyn Fs>, dir: &Path) -> Running {
    let mut directory = DataDirectory::open_on(fs, dir).unwrap().lock().unwrap();
    let loaded = directory.load(AutoRecovery::On).unwrap();
    let (sender, events) = channel();
    let sender = Mutex::new(sender);
    let on_event: OnEvent = Box::new(move |event| drop(sender.lock().send(event)));
    let options = StoreOptions { segment_size: SEGMENT_SIZE };
    let last = loaded.next_index().0 - 1;
    Running { store: Store::start(directory, &loaded, options, on_event).unwrap(), events, last }
}

impl Running {
    pub fn wait(&self) -> StoreEvent {
        self.events.recv_timeout(Duration::from_secs(60)).expect("an event")
    }

    /// Appends entries up to this index durably, with one request for each.
    pub fn append_to(&mut self, index: u64) {
        while self.last < index {
            self.last += 1;
            let seq = Seq(self.last);
            self.store.append(Index(self.last), vec![entry(self.last)], seq);
            assert_eq!(self.wait(), StoreEvent::Persisted { seq });
        }
    }

    pub fn snapshot_of(
        &self,
        index: u64,
        trailing: u64,
        content: impl SnapshotContent + 'static,
    ) -> StoreEvent {
        let point = point(index);
        let content = Box::new(content);
        self.store.store_snapshot(SnapshotRequest {
            point,
            content,
            trailing,
            compression: Compression::Lz4,
        });
        self.wait()
    }

    pub fn snapshot(&self, index: u64, trailing: u64) {
        let stored = self.snapshot_of(index, trailing, Content(vec![index as u8; 100_000]));
        assert!(matches!(stored, StoreEvent::SnapshotStored { index: Index(i), size_bytes: 100_000, .. }
                if i == index));
    }
}

pub(in crate::store) fn directory() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    RaftMetadata::default().write(&Disk, dir.path(), Term(1), None).unwrap();
    dir
}

pub(in crate::store) fn load(dir: &Path) -> LoadedState {
    DataDirectory::open(dir).unwrap().lock().unwrap().load(AutoRecovery::On).unwrap()
}

pub(in crate::store) fn listing(dir: &Path) -> DataDirectoryListing {
    DataDirectoryListing::scan(&Disk, dir).unwrap()
}

#[test]
fn the_log_that_a_follower_needs_stays_however_few_entries_are_to_remain() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path());
    for index in [10, 20, 30, 40] {
        running.store.keep_log_after((index < 40).then_some(Index(10)));
        running.append_to(index);
        running.snapshot(index, 1);
        let kept = if index < 40 { 11 } else { 40 };
        assert!(listing(dir.path()).closed[0].first <= Index(kept), "snapshot {index}");
        assert_eq!(listing(dir.path()).closed[0].first > Index(11), index == 40);
    }
}

#[test]
fn a_full_disk_keeps_only_the_newest_snapshot_and_the_log_after_it() {
    let dir = directory();
    let fs = TestFs::new();
    let mut running = start(Arc::new(fs.clone()), dir.path());
    running.store.keep_log_after(Some(Index(1)));
    for index in [6, 12] {
        running.append_to(index);
        running.snapshot(index, 100);
    }
    running.append_to(13);
    let found = listing(dir.path());
    assert_eq!((found.closed[0].first, found.snapshots.len()), (Index(1), 2));
    // Entry 16 needs the sixth segment.
    while fs.count("sync open-6") == 0 {
        std::thread::sleep(Duration::from_millis(1));
    }
    fs.no_space(&["allocate"], usize::MAX);
    (14..17).for_each(|index| running.store.append(Index(index), vec![entry(index)], Seq(index)));
    while !matches!(running.wait(), StoreEvent::SpaceLow { .. }) {}
    // As long as the disk is full, the next snapshot is due as soon as it would free a segment.
    while running.wait() != StoreEvent::SnapshotUrgent {}
    let found = listing(dir.path());
    assert!(found.closed.iter().all(|closed| closed.first > Index(12)), "{:?}", found.closed);
    assert_eq!(found.snapshots.len(), 1);
    fs.free();
    while running.wait() != StoreEvent::SpaceBack {}
    let mut event = running.snapshot_of(16, 100, Content(vec![1; 8]));
    while !matches!(event, StoreEvent::SnapshotStored { .. }) {
        event = running.wait();
    }
    assert_eq!(listing(dir.path()).snapshots.len(), 2, "with space, the older snapshot stays again");
    running.store.stop().unwrap();
    assert_eq!(load(dir.path()).next_index(), Index(17));
}

#[test]
fn a_full_disk_keeps_the_older_files_if_the_newest_snapshot_is_damaged() {
    let dir = directory();
    let fs = TestFs::new();
    let mut running = start(Arc::new(fs.clone()), dir.path());
    for index in [6, 12] {
        running.append_to(index);
        running.snapshot(index, 100);
    }
    running.append_to(13);
    while fs.count("sync open-6") == 0 {
        std::thread::sleep(Duration::from_millis(1));
    }
    std::fs::write(dir.path().join(listing(dir.path()).snapshots[1].to_string()), b"damaged").unwrap();
    fs.no_space(&["allocate"], usize::MAX);
    (14..17).for_each(|index| running.store.append(Index(index), vec![entry(index)], Seq(index)));
    while !matches!(running.wait(), StoreEvent::SpaceLow { .. }) {}
    while running.wait() != StoreEvent::SnapshotUrgent {}
    let found = listing(dir.path());
    assert_eq!((found.closed[0].first, found.snapshots.len()), (Index(1), 2));
    fs.free();
}

#[test]
fn a_snapshot_of_the_leader_that_does_not_fit_displaces_the_older_files_and_the_log() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path());
    for index in [6, 12] {
        running.append_to(index);
        running.snapshot(index, 100);
    }
    running.append_to(16);
    while listing(dir.path()).closed.last().unwrap().last < Index(15) {
        std::thread::sleep(Duration::from_millis(1));
    }
    running.store.spools().make_room();
    assert_eq!(running.wait(), StoreEvent::SnapshotUrgent);
    let found = listing(dir.path());
    assert_eq!((found.closed[0].first, found.snapshots.len()), (Index(13), 1));
}

#[test]
fn a_full_disk_gets_no_snapshot_that_would_free_almost_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let create = |name: &str, size| std::fs::File::create(dir.path().join(name)).unwrap().set_len(size);
    create("snapshot-1-6-1", 5 << 20).unwrap();
    create("snapshot-1-6-1.meta", 8).unwrap();
    let writer = snapshot_writer(&TestFs::new(), dir.path());
    for (log_bytes, is_worth) in [(FREED_BYTES_MIN - 1, false), (FREED_BYTES_MIN, true)] {
        create(&format!("{:016}-{:016}", 7, 9), log_bytes).unwrap();
        assert_eq!(writer.would_snapshot_free_space(), is_worth);
    }
}

#[test]
fn a_nearly_full_disk_keeps_no_old_log_except_for_a_follower_that_needs_it() {
    for (needed, first_kept) in [(None, None), (Some(Index(3)), Some(Index(4)))] {
        let dir = directory();
        let fs = TestFs::new();
        let mut running = start(Arc::new(fs.clone()), dir.path());
        running.store.keep_log_after(needed);
        running.append_to(9);
        fs.set_space(2 * SNAPSHOT_SPACE_LEFT);
        running.snapshot(9, 100);
        let found = listing(dir.path());
        assert_eq!(found.closed.first().map(|closed| closed.first), first_kept);
    }
}

#[test]
fn the_next_snapshot_is_worth_a_log_of_the_size_of_this_one() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path());
    running.append_to(3);
    let content = Content((0..100_000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect());
    let stored = running.snapshot_of(3, 9, content);
    let StoreEvent::SnapshotStored { log_bytes_due, .. } = stored else { panic!("{stored:?}") };
    let name = listing(dir.path()).snapshots[0].to_string();
    assert_eq!(log_bytes_due, std::fs::metadata(dir.path().join(name)).unwrap().len());
}

#[test]
fn a_snapshot_is_urgent_while_it_still_fits_on_a_disk_that_fills_up() {
    let dir = directory();
    let fs = TestFs::new();
    let mut running = start(Arc::new(fs.clone()), dir.path());
    running.append_to(3);
    running.snapshot(3, 9);
    let name = listing(dir.path()).snapshots[0].to_string();
    let least = std::fs::metadata(dir.path().join(name)).unwrap().len() + SNAPSHOT_SPACE_LEFT;
    // There is space for much more log, or for no snapshot at all.
    for (space, index) in [(least + 100 * SEGMENT_SIZE as u64, 13), (least - 1, 23)] {
        fs.set_space(space);
        running.append_to(index);
        running.snapshot(index, 9);
    }
    fs.set_space(least + SEGMENT_SIZE as u64);
    (24..34).for_each(|index| running.store.append(Index(index), vec![entry(index)], Seq(index)));
    while running.wait() != StoreEvent::SnapshotUrgent {}
}

#[test]
fn a_snapshot_and_the_log_after_it_are_loaded() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path());
    running.append_to(10);
    running.snapshot(10, 100);
    running.append_to(12);
    running.store.stop().unwrap();
    let loaded = load(dir.path());
    let snapshot = loaded.snapshot.as_ref().unwrap();
    assert_eq!((&snapshot.point, snapshot.content.len()), (&point(10), 100_000));
    assert_eq!((loaded.first_index, loaded.entries.len()), (Index(1), 12));
}

#[test]
fn the_segment_in_use_is_closed_before_a_snapshot_and_appends_go_on_in_the_next() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path());
    running.append_to(2);
    running.snapshot(2, 100);
    assert_eq!(listing(dir.path()).closed.len(), 1);
    running.append_to(3);
    drop(running);
    assert_eq!(load(dir.path()).entries.len(), 3);
}

#[test]
fn the_two_newest_snapshots_are_kept() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path());
    for index in [2, 4, 6, 8] {
        running.append_to(index);
        running.snapshot(index, 100);
    }
    let indexes: Vec<_> = listing(dir.path()).snapshots.iter().map(|name| name.index.0).collect();
    assert_eq!(indexes, [6, 8]);
    assert_eq!(listing(dir.path()).leftovers, [] as [&str; 0]);
}

#[test]
fn segments_go_when_all_their_entries_are_before_the_trailing_ones() {
    // Three entries fill a segment. A snapshot at 9 closes the current one, so the segments are 1-3, 4-6 and
    // 7-9.
    for (trailing, first_kept) in [(100, 1), (9, 1), (7, 1), (6, 4), (4, 4), (3, 7), (1, 7), (0, 10)] {
        let dir = directory();
        let mut running = start(Arc::new(Disk), dir.path());
        running.append_to(9);
        running.snapshot(9, 100);
        running.snapshot(9, trailing);
        running.append_to(10);
        running.store.stop().unwrap();
        let loaded = load(dir.path());
        assert_eq!(loaded.first_index, Index(first_kept), "trailing {trailing}");
        assert_eq!(loaded.next_index(), Index(11), "trailing {trailing}");
    }
}

#[test]
fn the_log_reaches_back_to_the_older_snapshot_or_to_its_beginning() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path());
    for (index, first_kept) in [(9, 1), (18, 10), (27, 19)] {
        running.append_to(index);
        running.snapshot(index, 1);
        assert_eq!(listing(dir.path()).closed[0].first, Index(first_kept), "snapshot {index}");
        assert_eq!(running.store.first_index(), Index(first_kept));
    }
}

#[test]
fn a_snapshot_that_fails_leaves_no_files_and_the_log_goes_on() {
    let dir = directory();
    let fs = TestFs::new();
    let mut running = start(Arc::new(fs.clone()), dir.path());
    running.append_to(2);
    let StoreEvent::SnapshotFailed { index: Index(2), error } = running.snapshot_of(2, 0, Broken) else {
        panic!("it did not fail")
    };
    assert!(error.to_string().ends_with(": no pages"), "{error}");
    fs.fail("rename tmp-snapshot");
    let failed = running.snapshot_of(2, 0, Content(vec![1; 8]));
    assert!(matches!(failed, StoreEvent::SnapshotFailed { index: Index(2), .. }), "{failed:?}");
    assert_eq!((listing(dir.path()).snapshots.len(), listing(dir.path()).leftovers.len()), (0, 0));
    fs.fail("nothing");
    running.append_to(3);
    running.snapshot(3, 0);
    running.store.stop().unwrap();
    assert_eq!(load(dir.path()).snapshot.unwrap().point, point(3));
}

#[test]
fn the_space_that_a_snapshot_lacked_is_told_when_it_is_there() {
    let dir = directory();
    let fs = TestFs::new();
    let mut running = start(Arc::new(fs.clone()), dir.path());
    running.append_to(2);
    fs.set_space(1000);
    fs.no_space(&["write tmp-snapshot"], usize::MAX);
    let failed = running.snapshot_of(2, 0, Content(vec![1; 8]));
    let no_space = matches!(failed, StoreEvent::SnapshotFailed { error: Error::NoSpace(_), .. });
    assert!(no_space, "{failed:?}");
    assert_eq!(running.events.recv_timeout(Duration::from_millis(1500)).ok(), None, "nothing has changed");
    fs.free();
    fs.set_space(2 << 20);
    let told = running.events.recv_timeout(Duration::from_secs(60));
    assert_eq!(told, Ok(StoreEvent::SnapshotSpaceBack));
    running.snapshot(2, 0);
    // The end of any other failure cannot be noticed.
    running.append_to(3);
    running.snapshot_of(3, 0, Broken);
    fs.set_space(u64::MAX);
    assert_eq!(running.events.recv_timeout(Duration::from_millis(1500)).ok(), None);
    running.store.stop().unwrap();
}

#[test]
fn a_snapshot_that_lacked_a_descriptor_is_tried_again_soon() {
    let dir = directory();
    let fs = TestFs::new();
    let mut running = start(Arc::new(fs.clone()), dir.path());
    running.append_to(2);
    for operation in ["create tmp-snapshot", "list"] {
        fs.short(Errno::MFILE, &[operation]);
        let failed = running.snapshot_of(2, 0, Content(vec![1; 8]));
        assert!(matches!(failed, StoreEvent::SnapshotFailed { error: Error::Shortage(_), .. }), "{failed:?}");
        let told = running.events.recv_timeout(Duration::from_secs(60));
        assert_eq!(told, Ok(StoreEvent::SnapshotSpaceBack));
    }
    fs.free();
    running.snapshot(2, 0);
    running.store.stop().unwrap();
}

#[test]
fn a_snapshot_of_the_same_index_replaces_the_older_one_even_after_a_reboot() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path());
    running.append_to(2);
    running.snapshot(2, 100);
    // The older snapshot gets the timestamp of a clock that has restarted since.
    let older = listing(dir.path()).snapshots[0];
    let future = SnapshotName { timestamp_ms: u64::MAX / 2, ..older };
    for (from, to) in [(older.to_string(), future.to_string()), (older.meta(), future.meta())] {
        std::fs::rename(dir.path().join(from), dir.path().join(to)).unwrap();
    }
    let stored = running.snapshot_of(2, 100, Content(b"newer".to_vec()));
    assert!(matches!(stored, StoreEvent::SnapshotStored { .. }));
    running.store.stop().unwrap();
    assert_eq!(load(dir.path()).snapshot.unwrap().content, &b"newer"[..]);
}

#[test]
fn a_stop_gives_up_a_snapshot_that_is_being_written() {
    let dir = directory();
    let mut running = start(Arc::new(Disk), dir.path());
    running.append_to(2);
    let point = point(2);
    let content = Box::new(Slow(Arc::clone(&running.store.cancelled)));
    running.store.store_snapshot(SnapshotRequest {
        point,
        content,
        trailing: 0,
        compression: Compression::Off,
    });
    running.store.stop().unwrap();
    let loaded = load(dir.path());
    assert!(loaded.snapshot.is_none());
    assert_eq!(loaded.entries.len(), 2);
}

/// Content that is not written before the store is stopped.
struct Slow(Arc<AtomicBool>);

impl SnapshotContent for Slow {
    fn size(&self) -> u64 {
        4 << 20
    }
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        while !self.0.load(std::sync::atomic::Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(1));
        }
        out.write_all(&vec![0; 4 << 20])
    }
}

#[test]
fn an_old_snapshot_is_freed_in_steps_unless_it_has_a_reader_or_a_hard_link() {
    let dir = directory();
    let backup = directory();
    let mut running = start(Arc::new(Disk), dir.path());
    running.append_to(5);
    let size = 2 * SNAPSHOT_SYNC_BYTES as u64 + 1;
    let large_snapshot = |index| {
        running.snapshot(index, 0);
        let name = DataDirectoryListing::scan(&Disk, dir.path()).unwrap().snapshots.pop().unwrap();
        let path = dir.path().join(name.to_string());
        Disk.open(&path).unwrap().set_len(size).unwrap();
        (std::fs::File::open(&path).unwrap(), path)
    };
    let (unused, _) = large_snapshot(1);
    let (read, path) = large_snapshot(2);
    let _reader = Disk.open_read(&path).unwrap();
    let (linked, path) = large_snapshot(3);
    std::fs::hard_link(&path, backup.path().join("link")).unwrap();
    running.snapshot(4, 0);
    running.snapshot(5, 0);
    assert!(!path.exists());
    assert_eq!([unused, read, linked].map(|file| file.metadata().unwrap().len()), [1, size, size]);
}

/// Returns the state of the snapshot thread without the thread.
fn snapshot_writer(fs: &TestFs, dir: &Path) -> SnapshotWriter {
    SnapshotWriter {
        fs: Arc::new(fs.clone()),
        dir: dir.into(),
        names: Arc::default(),
        on_event: Arc::new(Box::new(drop)),
        cancelled: Arc::default(),
        space_at_failure: None,
        queue: Arc::default(),
        jobs: SnapshotJobs::new().0,
        lock: Arc::new(crate::store::directory::lock(directory().path()).unwrap()),
        snapshots: BTreeMap::new(),
        first_index: FirstIndex::new(Index(1)),
        scrub: Scrub::default(),
        replacement: None,
        compaction: None,
        needed_after: Arc::new(AtomicU64::new(u64::MAX)),
        is_full: Arc::default(),
    }
}

#[test]
fn a_huge_snapshot_is_freed_in_a_limited_number_of_steps() {
    let dir = tempfile::tempdir().unwrap();
    let fs = TestFs::new();
    let path = dir.path().join("old");
    let file = fs.create(&path, IfFileExists::Refuse).unwrap();
    file.set_len(2 * FREE_STEPS_MAX * SNAPSHOT_SYNC_BYTES as u64).unwrap();
    fs.remove(&path).unwrap();
    snapshot_writer(&fs, dir.path()).free_in_steps(&*file).unwrap();
    assert_eq!(fs.count("sync old") as u64, FREE_STEPS_MAX - 1, "closing the file is the last step");
}

#[test]
fn a_disk_with_room_for_the_next_snapshot_and_its_log_is_not_nearly_full() {
    let fs = TestFs::new();
    let writer = snapshot_writer(&fs, Path::new("unused"));
    fs.set_space(1000 + 2 * SNAPSHOT_SPACE_LEFT);
    assert_eq!([1000, 1001].map(|size| writer.is_nearly_full(size)), [false, true]);
}

#[test]
fn the_name_of_a_snapshot_has_the_milliseconds_of_the_monotonic_clock() {
    let dir = tempfile::tempdir().unwrap();
    let now_ms = || {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
        Duration::new(now.tv_sec as u64, now.tv_nsec as u32).as_millis() as u64
    };
    let before_ms = now_ms();
    let name = snapshot_writer(&TestFs::new(), dir.path()).name(&point(1)).unwrap();
    assert!((before_ms..=now_ms()).contains(&name.timestamp_ms), "{name}");
}

#[test]
fn a_listing_is_not_retried_after_a_real_failure_or_when_the_node_stops() {
    for (errno, is_cancelled) in [(Errno::IO, false), (Errno::MFILE, true)] {
        let fs = TestFs::new();
        let writer = snapshot_writer(&fs, Path::new("unused"));
        writer.cancelled.store(is_cancelled, Ordering::Relaxed);
        fs.short(errno, &["list"]);
        assert_eq!(Errno::from_io_error(&writer.scan_with_retry().unwrap_err()), Some(errno));
    }
}

#[test]
fn the_first_segment_is_truncated_as_an_open_one_only_if_a_start_could_tell_where_it_begins() {
    // The log begins at 1 without a snapshot, right after the snapshot of entry 1, or before its end.
    for (snapshot_after, first, is_opened) in [(None, 1, true), (Some(1), 2, true), (Some(3), 1, false)] {
        let dir = directory();
        let fs = TestFs::new();
        let mut running = start(Arc::new(fs.clone()), dir.path());
        if let Some(last) = snapshot_after {
            running.append_to(last);
            running.snapshot(1, 0);
            running.snapshot(1, 0);
        }
        running.append_to(3);
        running.store.truncate(Index(3), Seq(4));
        assert_eq!(running.wait(), StoreEvent::Persisted { seq: Seq(4) });
        let closed: Vec<_> = listing(dir.path()).closed.iter().map(|it| (it.first.0, it.last.0)).collect();
        assert_eq!(closed, [(first, 2)]);
        let operations = fs.operations();
        assert_eq!(operations.iter().any(|done| done.starts_with("rename 0")), is_opened, "{operations:?}");
    }
}

#[test]
fn a_snapshot_beside_a_failed_truncation_gives_no_entry_another_index() {
    // The place of the segment follows from the lack of a snapshot, or from the segment before it.
    for last in [3, 6] {
        for failing in ["sync_dir", "rename tmp-open", "rename open"] {
            let dir = directory();
            let fs = TestFs::new();
            let mut running = start(Arc::new(fs.clone()), dir.path());
            running.append_to(last);
            // On such a disk, a snapshot removes all segments that it can.
            fs.set_space(2 * SNAPSHOT_SPACE_LEFT);
            fs.hold("sync tmp-snapshot*.meta");
            running.store.store_snapshot(SnapshotRequest {
                point: point(last - 2),
                content: Box::new(Content(vec![1; 8])),
                trailing: 0,
                compression: Compression::Off,
            });
            fs.wait_until_held();
            fs.fail_after("rename 0", failing);
            running.store.truncate(Index(last), Seq(last + 1));
            while !matches!(running.wait(), StoreEvent::Failed { .. }) {}
            fs.fail("nothing");
            fs.release();
            while !matches!(
                running.wait(),
                StoreEvent::SnapshotStored { .. } | StoreEvent::SnapshotFailed { .. }
            ) {}
            drop(running);
            let loaded = load(dir.path());
            let indexes = loaded.first_index.0..loaded.next_index().0;
            assert!(indexes.end >= last, "{failing}: {indexes:?}");
            assert!(indexes.clone().map(entry).eq(loaded.log.entries), "{failing}: {indexes:?}");
        }
    }
}

#[test]
fn a_full_disk_after_a_failed_installation_does_not_join_the_old_log_to_the_snapshot() {
    let dir = directory();
    RaftMetadata::default().write(&Disk, dir.path(), Term(2), None).unwrap();
    let running = start(Arc::new(Disk), dir.path());
    for index in 1..=6 {
        running.store.append(Index(index), vec![Entry { term: Term(2), ..entry(index) }], Seq(index));
        running.wait();
    }
    let content = Arc::new(receive(&running.store, b"databases", Compression::Off).unwrap());
    running.store.stop().unwrap();
    let fs = TestFs::new();
    fs.fail("remove 0000000000000004");
    let mut writer = snapshot_writer(&fs, dir.path());
    let (grant, granted) = channel();
    let (returned, outcome) = channel();
    grant.send(()).unwrap();
    writer.install(Install { request: InstallRequest { point: point(3), content }, granted, returned });
    assert!(outcome.recv().unwrap().is_err());
    writer.is_full.store(true, Ordering::Relaxed);
    writer.free_space();
    assert_eq!(load(dir.path()).next_index(), Index(4));
}
