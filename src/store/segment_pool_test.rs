//! Tests of spare segments and of their zeros.

use super::*;
use crate::store::testing::test_fs::TestFs;
use std::sync::mpsc::{Receiver, channel};

const SEGMENT_SIZE: usize = 32 * FILL_AHEAD_BYTES;
/// End of the zeros in the first segment, for which an append has waited.
const FILLED: usize = FILL_AHEAD_BYTES;

struct FirstSegment {
    pool: SegmentPool,
    segment: SpareSegment,
    fs: TestFs,
    dir: tempfile::TempDir,
}

impl FirstSegment {
    fn new() -> FirstSegment {
        FirstSegment::on(TestFs::new())
    }

    fn on(fs: TestFs) -> FirstSegment {
        let dir = tempfile::tempdir().unwrap();
        let context = PoolContext {
            fs: Arc::new(fs.clone()),
            dir: dir.path().into(),
            segment_size: SEGMENT_SIZE,
            queue: Arc::default(),
            on_event: Arc::new(Box::new(drop)),
            cancelled: Arc::default(),
            jobs: SnapshotJobs::new().0,
        };
        let pool = SegmentPool::start(context).unwrap();
        pool.shared.wants_zeros.store(true, Ordering::Relaxed);
        FirstSegment { segment: pool.take().unwrap(), pool, fs, dir }
    }

    /// Writes a batch, and returns the operations on the file that this has needed.
    fn write(&mut self, start: usize, size: usize) -> io::Result<String> {
        let before = self.fs.operations().len();
        self.pool.write_blocks(&mut self.segment, AlignedBuffer::zeros(size)?.as_slice(), start as u64)?;
        let operations = self.fs.operations().split_off(before);
        let own: Vec<_> = operations.iter().filter_map(|it| it.strip_suffix(" open-1")).collect();
        Ok(own.join(" "))
    }

    /// Returns the filled bytes of a segment that is prepared from now on, without hurry.
    fn filled_in_new_spare(&self) -> u64 {
        let take_when_all_are_ready = |_| {
            let mut state = self.pool.shared.state.lock();
            self.pool.shared.done.wait_while(&mut state, |state| state.ready.len() < SPARE_SEGMENTS);
            drop(state);
            self.pool.take().unwrap().filled
        };
        let filled: Vec<_> = (0..=SPARE_SEGMENTS).map(take_when_all_are_ready).collect();
        filled[SPARE_SEGMENTS]
    }
}

#[test]
fn small_batches_in_quick_succession_go_into_zeros() {
    let mut first = FirstSegment::new();
    assert_eq!(first.write(FILLED, BLOCK_SIZE).unwrap(), "write sync_data write sync_data");
    assert_eq!(first.write(FILLED + BLOCK_SIZE, BLOCK_SIZE).unwrap(), "write sync_data");
}

#[test]
fn a_large_batch_is_written_once_and_fails_if_the_journal_was_aborted() {
    let mut first = FirstSegment::new();
    assert_eq!(first.write(FILLED, FILLED).unwrap(), "write sync_data allocate");
    assert_eq!(first.segment.filled, 2 * FILLED as u64, "later zeros must not overwrite the batch");
    first.fs.fail("allocate open-1");
    assert!(first.write(2 * FILLED, FILLED).is_err());
}

#[test]
fn a_full_disk_that_refuses_the_check_gets_the_batch_twice() {
    let mut first = FirstSegment::new();
    first.fs.no_space(&["allocate"], usize::MAX);
    assert_eq!(first.write(FILLED, FILLED).unwrap().matches("write sync_data").count(), 2);
}

#[test]
fn a_light_load_gets_no_zeros() {
    let mut first = FirstSegment::new();
    first.pool.set_wants_zeros(false);
    assert_eq!(first.write(FILLED, BLOCK_SIZE).unwrap(), "write sync_data allocate");
    assert_eq!(first.filled_in_new_spare(), BLOCK_SIZE as u64);
}

#[test]
fn an_entry_beyond_the_size_of_a_segment_is_written_once() {
    let FirstSegment { mut pool, mut segment, fs, dir: _dir } = FirstSegment::new();
    let piece = AlignedBuffer::zeros(SEGMENT_SIZE).unwrap();
    let before = fs.count("write open-1");
    pool.write_in_pieces(&mut segment, piece.as_slice(), piece.as_slice()).unwrap();
    assert_eq!(fs.count("write open-1") - before, 2);
}

/// Returns the number of writes to a spare segment, if `wait` begins during the first one.
fn writes_to_a_spare_during(fs: TestFs, wait: fn(&mut SegmentPool)) -> usize {
    fs.hold("write open-2");
    let FirstSegment { mut pool, fs, dir: _dir, .. } = FirstSegment::on(fs);
    fs.wait_until_held();
    let shared = Arc::clone(&pool.shared);
    let waiting = std::thread::spawn(move || wait(&mut pool));
    let has_begun = |state: &PoolState| state.stopping || !state.jobs.is_empty();
    while !has_begun(&shared.state.lock()) {
        std::thread::yield_now();
    }
    fs.release();
    waiting.join().unwrap();
    fs.count("write open-2")
}

#[test]
fn truncations_and_stops_do_not_wait_for_many_pieces_of_zeros() {
    let waits: [fn(&mut SegmentPool); 2] =
        [|pool| pool.wait_until_closed().unwrap(), |pool| drop(pool.stop())];
    for wait in waits {
        assert_eq!(writes_to_a_spare_during(TestFs::new(), wait), 1);
        let unreserved = TestFs::new();
        unreserved.short(rustix::io::Errno::OPNOTSUPP, &["allocate"]);
        let writes = writes_to_a_spare_during(unreserved, wait);
        assert!(writes <= 1 + SEGMENT_SIZE / SPARE_FILL_BYTES, "{writes} writes");
    }
}

#[test]
fn spare_segments_get_zeros_again_after_a_truncation() {
    let first = FirstSegment::new();
    first.pool.wait_until_closed().unwrap();
    assert_eq!(first.filled_in_new_spare(), SEGMENT_SIZE as u64);
}

#[test]
fn a_large_batch_into_zeros_needs_no_check() {
    assert_eq!(FirstSegment::new().write(0, FILLED).unwrap(), "write sync_data");
}

#[test]
fn zeros_in_several_pieces_reach_the_end_of_a_huge_entry_and_no_further() {
    let mut first = FirstSegment::new();
    let end = (FILLED + FILL_PIECE_BYTES + BLOCK_SIZE) as u64;
    first.segment.fill_ahead(end).unwrap();
    assert_eq!(first.fs.size(&first.dir.path().join("open-1")).unwrap(), end);
}

#[test]
fn a_dropped_pool_leaves_no_thread() {
    let first = FirstSegment::new();
    let shared = Arc::downgrade(&first.pool.shared);
    drop(first);
    assert_eq!(shared.strong_count(), 0);
}

/// Size of a segment whose last piece of zeros is shorter than the others.
const ODD_SIZE: usize = FILL_AHEAD_BYTES + BLOCK_SIZE;

/// Returns the state of the segment thread without the thread, and its events.
fn worker(fs: &TestFs, dir: &tempfile::TempDir) -> (SegmentWorker, Receiver<StoreEvent>) {
    let (sender, events) = channel();
    let context = || {
        let sender = sender.clone();
        let on_event: Arc<OnEvent> = Arc::new(Box::new(move |event| drop(sender.send(event))));
        let fs = Arc::new(fs.clone());
        let dir = dir.path().into();
        let queue = Arc::default();
        PoolContext {
            fs,
            dir,
            segment_size: ODD_SIZE,
            queue,
            on_event,
            cancelled: Arc::default(),
            jobs: SnapshotJobs::new().0,
        }
    };
    let shared = Arc::clone(&SegmentPool::start(context()).unwrap().shared);
    (SegmentWorker::new(context(), shared), events)
}

#[test]
fn a_full_disk_is_tried_again_after_a_delay_and_has_space_when_all_spares_are_ready() {
    let dir = tempfile::tempdir().unwrap();
    let fs = TestFs::new();
    let begin = Instant::now();
    let (mut worker, events) = worker(&fs, &dir);
    let prepare = |worker: &mut SegmentWorker| {
        let prepared = worker.prepare();
        worker.note_prepared(prepared);
        events.try_recv().ok()
    };
    fs.no_space(&["allocate"], 1);
    assert!(matches!(prepare(&mut worker), Some(StoreEvent::SpaceLow { .. })));
    assert!(worker.shared.state.lock().retry_at >= Some(begin + Duration::from_millis(DISK_FULL_RETRY_MS)));
    (1..SPARE_SEGMENTS).for_each(|_| assert_eq!(prepare(&mut worker), None));
    assert_eq!(prepare(&mut worker), Some(StoreEvent::SpaceBack));
    assert_eq!(worker.shared.state.lock().ready[0].name, OpenName(1), "a failure uses up no name");
}

#[test]
fn a_file_system_without_reservations_gets_zeros_up_to_the_end_of_a_spare() {
    let dir = tempfile::tempdir().unwrap();
    let fs = TestFs::new();
    fs.short(rustix::io::Errno::OPNOTSUPP, &["allocate"]);
    assert_eq!(worker(&fs, &dir).0.prepare().unwrap().filled, ODD_SIZE as u64);
    assert_eq!(fs.size(&dir.path().join("open-1")).unwrap(), ODD_SIZE as u64);
}

#[test]
fn a_snapshot_is_urgent_if_it_fits_but_not_with_the_log_after_it_and_two_segments() {
    let dir = tempfile::tempdir().unwrap();
    let fs = TestFs::new();
    let create = |name: &str, size| std::fs::write(dir.path().join(name), vec![1; size]).unwrap();
    for (first, size) in [(1, 100), (4, 200), (7, 400)] {
        create(&format!("{first:016}-{:016}", first + 2), size);
    }
    create("snapshot-1-6-1", 1000);
    create("snapshot-1-6-1.meta", 8);
    let (mut worker, events) = worker(&fs, &dir);
    let least = 1000 + SNAPSHOT_SPACE_LEFT;
    let ample = least + 400 + 2 * ODD_SIZE as u64;
    for (free, is_urgent) in [(least - 1, false), (least, true), (ample - 1, true), (ample, false)] {
        fs.set_space(free);
        worker.urged_at = None;
        worker.check_space_for_snapshot();
        assert_eq!(events.try_recv().ok(), is_urgent.then_some(StoreEvent::SnapshotUrgent), "{free}");
    }
}

#[test]
fn an_urgent_snapshot_that_has_not_succeeded_is_not_requested_after_every_segment() {
    let dir = tempfile::tempdir().unwrap();
    let fs = TestFs::new();
    let create = |name: &str, size| std::fs::File::create(dir.path().join(name)).unwrap().set_len(size);
    create(&format!("{:016}-{:016}", 1, 9), 900 << 20).unwrap();
    let (mut worker, events) = worker(&fs, &dir);
    let mut is_urged = |free_mib: u64| {
        fs.set_space(free_mib << 20);
        worker.check_space_for_snapshot();
        events.try_recv().is_ok()
    };
    assert_eq!([800, 792, 701, 700, 692].map(&mut is_urged), [true, false, false, true, false]);
    create("snapshot-1-6-1", 1000).unwrap();
    create("snapshot-1-6-1.meta", 8).unwrap();
    assert!(is_urged(684), "the last request has succeeded");
}

#[test]
fn the_space_of_a_closed_segment_does_not_end_a_shortage() {
    let dir = tempfile::tempdir().unwrap();
    let fs = TestFs::new();
    let (mut worker, events) = worker(&fs, &dir);
    let mut prepare = |has_closed_current| {
        worker.shared.state.lock().lacks_current = has_closed_current;
        let prepared = worker.prepare();
        worker.note_prepared(prepared);
        events.try_recv().ok()
    };
    assert_eq!(prepare(false), None);
    fs.no_space(&["allocate"], 1);
    assert!(matches!(prepare(false), Some(StoreEvent::SpaceLow { .. })));
    assert_eq!(prepare(true), None, "the next append would take the second spare");
    assert_eq!(prepare(true), Some(StoreEvent::SpaceBack));
}

#[test]
fn segments_are_small_until_the_disk_has_had_room_for_the_usual_ones() {
    let dir = tempfile::tempdir().unwrap();
    let fs = TestFs::new();
    let (mut worker, _events) = worker(&fs, &dir);
    worker.context.segment_size = 8 << 20;
    for (free_mib, size_kib) in [(14, 512), (39, 512), (40, 8192), (14, 8192)] {
        fs.set_space(free_mib << 20);
        let spare = worker.prepare().unwrap();
        let reserved = fs.size(&dir.path().join(spare.name.to_string())).unwrap();
        assert_eq!((spare.size as u64, reserved), (size_kib << 10, size_kib << 10), "{free_mib}");
    }
}

#[test]
fn small_spare_segments_grow_without_a_write_when_the_disk_has_room_again() {
    let fs = TestFs::new();
    fs.set_space(2 * SEGMENT_SIZE as u64);
    let first = FirstSegment::on(fs);
    let wait_for_spares_of = |size: usize| {
        let is_pending = |state: &mut PoolState| {
            state.ready.iter().filter(|spare| spare.size == size).count() < SPARE_SEGMENTS
        };
        let mut state = first.pool.shared.state.lock();
        let waited = first.pool.shared.done.wait_while_for(&mut state, is_pending, Duration::from_secs(60));
        assert!(!waited.timed_out(), "the spare segments do not have {size} bytes");
    };
    wait_for_spares_of(SMALL_SEGMENT_BYTES);
    first.fs.set_space((AMPLE_SEGMENTS * SEGMENT_SIZE) as u64);
    wait_for_spares_of(SEGMENT_SIZE);
    for name in ["open-2", "open-3"] {
        assert_eq!(first.pool.take().unwrap().name.to_string(), name);
        assert_eq!(first.fs.size(&first.dir.path().join(name)).unwrap(), SEGMENT_SIZE as u64);
    }
}
