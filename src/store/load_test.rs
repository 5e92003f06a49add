use super::*;
use crate::raft::{Configuration, ConfiguredServer, Entry, RaftRole};
use crate::store::directory::{AMNESIA_MARK, DataDirectory, write_closed};
use crate::store::fs::Disk;
use crate::store::metadata::RaftMetadata;
use crate::store::segment::{batch_size, encode_batch, fill_batch};
use crate::store::snapshot::{Compression, SnapshotContent, SnapshotTarget};
use crate::store::testing::crash_fs::{CrashFs, Files, Model, Random, files};
use crate::store::testing::test_fs::TestFs;
use std::fs;
use std::io::Write;
use std::sync::Arc;

/// Data directory that is built file by file.
pub(in crate::store) struct Built(tempfile::TempDir);

struct Content(&'static [u8]);

impl SnapshotContent for Content {
    fn size(&self) -> u64 {
        self.0.len() as u64
    }
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(self.0)
    }
}

fn entry(index: u64) -> Entry {
    entry_of(1, index)
}

fn entry_of(term: u64, index: u64) -> Entry {
    let kind = if index == 1 { EntryKind::Change } else { EntryKind::Command };
    Entry {
        term: Term(term),
        kind,
        payload: Bytes::copy_from_slice(&[index, term].map(u64::to_le_bytes).concat()),
    }
}

/// Returns a change to this number of voters.
fn change(voters: u64) -> Entry {
    let server = |id| ConfiguredServer { id: ServerId(id), address: format!("s{id}"), role: RaftRole::Voter };
    let payload = Configuration { servers: (1..=voters).map(server).collect() }.encode();
    Entry { term: Term(1), kind: EntryKind::Change, payload }
}

impl Built {
    pub(in crate::store) fn new() -> Built {
        let dir = tempfile::tempdir().unwrap();
        RaftMetadata::default().write(&Disk, dir.path(), Term(9), None).unwrap();
        Built(dir)
    }

    pub(in crate::store) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(in crate::store) fn closed(self, first: u64, last: u64) -> Built {
        self.closed_of(1, first, last)
    }

    pub(in crate::store) fn closed_of(self, term: u64, first: u64, last: u64) -> Built {
        let entries: Vec<_> = (first..=last).map(|index| entry_of(term, index)).collect();
        write_closed(&Disk, self.path(), Index(first), &entries).unwrap();
        self
    }

    /// Adds an open segment with one batch for each entry, followed by `tail`.
    pub(in crate::store) fn open(
        self,
        counter: u64,
        range: std::ops::RangeInclusive<u64>,
        tail: &[u8],
    ) -> Built {
        let mut bytes = FORMAT.to_le_bytes().to_vec();
        range.for_each(|index| encode_batch(&mut bytes, &[entry(index)]));
        bytes.extend(tail);
        fs::write(self.path().join(OpenName(counter).to_string()), bytes).unwrap();
        self
    }

    /// Adds an open segment whose batches have their places, as in a copy of one that a node has written.
    pub(in crate::store) fn placed(self, counter: u64, range: std::ops::RangeInclusive<u64>) -> Built {
        let mut bytes = FORMAT.to_le_bytes().to_vec();
        for index in range {
            let mut batch = vec![0; batch_size(&[entry(index)])];
            fill_batch(&mut batch, &[entry(index)], Some(Index(index)));
            bytes.extend(batch);
        }
        self.file(&OpenName(counter).to_string(), &[&bytes, ZEROS].concat())
    }

    /// Creates a closed segment 1-3 that begins with a valid configuration of two voters.
    pub(in crate::store) fn bootstrapped() -> Built {
        let dir = Built::new();
        write_closed(&Disk, dir.path(), Index(1), &[change(2), entry(2), entry(3)]).unwrap();
        dir
    }

    pub(in crate::store) fn file(self, name: &str, content: &[u8]) -> Built {
        fs::write(self.path().join(name), content).unwrap();
        self
    }

    /// Adds an open segment whose first batch is torn.
    pub(in crate::store) fn torn(self, counter: u64) -> Built {
        self.file(&OpenName(counter).to_string(), &[&FORMAT.to_le_bytes()[..], TORN].concat())
    }

    /// Adds an open segment that contains only the format number.
    fn unused(self, counter: u64) -> Built {
        let bytes = [&FORMAT.to_le_bytes()[..], ZEROS].concat();
        fs::write(self.path().join(OpenName(counter).to_string()), bytes).unwrap();
        self
    }

    pub(in crate::store) fn snapshot(self, term: u64, index: u64, timestamp_ms: u64) -> Built {
        let server = ConfiguredServer { id: ServerId(1), address: "1".into(), role: RaftRole::Voter };
        let name = SnapshotName { term: Term(term), index: Index(index), timestamp_ms };
        let point = SnapshotPoint {
            index: name.index,
            term: name.term,
            configuration: Configuration { servers: vec![server] },
            configuration_index: Index(1),
        };
        let (names, cancelled) = Default::default();
        let fs: Arc<dyn Fs> = Arc::new(Disk);
        let target = SnapshotTarget { fs: &fs, dir: self.path(), name, names: &names, cancelled: &cancelled };
        target.write(&point, &Content(b"databases"), Compression::Lz4).unwrap();
        self
    }

    pub(in crate::store) fn load(&self) -> Result<LoadedState, Error> {
        DataDirectory::open(self.path()).unwrap().lock().unwrap().load(AutoRecovery::On)
    }

    fn of(files: &Files) -> Built {
        let dir = tempfile::tempdir().unwrap();
        files.iter().for_each(|(name, content)| fs::write(dir.path().join(name), &content[..]).unwrap());
        Built(dir)
    }

    /// Loads a copy of the directory. Returns the result, and the files after a crash at any moment of
    /// loading.
    fn load_with_crashes(&self, recovery: AutoRecovery) -> (LoadedState, Vec<(String, Files)>) {
        let crash_fs = CrashFs::new(Model::new(&files(self.path())));
        let crashed = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let taken = Arc::clone(&crashed);
        let mut random = Random(1);
        crash_fs.before_each(move |operation, model| {
            let crashes = model.crashes(&mut random, false);
            taken.lock().extend(
                crashes.into_iter().map(|outcomes| (operation.to_owned(), model.after_crash(&outcomes))),
            );
        });
        let directory = DataDirectory::open_on(Arc::new(crash_fs.clone()), self.path()).unwrap();
        let loaded = directory.lock().unwrap().load(recovery).unwrap();
        (loaded, std::mem::take(&mut *crashed.lock()))
    }

    /// Loads the directory twice, which must give the same result. Returns the first and the last index.
    fn range(&self) -> (u64, u64) {
        let range = |loaded: LoadedState| (loaded.first_index.0, loaded.next_index().0 - 1);
        let first = range(self.load().unwrap());
        assert_eq!(range(self.load().unwrap()), first, "second start");
        first
    }

    fn refusal(&self) -> String {
        let before = self.files();
        let text = self.load().unwrap_err().to_string();
        assert_eq!(self.files(), before, "a refused directory is left alone");
        text.strip_prefix("raft_start(): io: ").unwrap().to_owned()
    }

    fn files(&self) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(self.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| !name.starts_with("metadata") && name != "dqlite-lock")
            .collect();
        names.sort();
        names
    }

    pub(in crate::store) fn damage(self, name: &str, offset: usize) -> Built {
        let path = self.path().join(name);
        let mut bytes = fs::read(&path).unwrap();
        bytes[offset] ^= 0x55;
        fs::write(path, bytes).unwrap();
        self
    }
}

pub(in crate::store) const ZEROS: &[u8] = &[0; 64];
/// Bytes that a torn write may leave.
pub(in crate::store) const TORN: &[u8] = &[1; 40];

#[test]
fn an_empty_directory_is_an_empty_log() {
    assert_eq!(Built::new().range(), (1, 0));
}

fn load_on(fs: Arc<dyn Fs>, dir: &Path) -> Result<LoadedState, Error> {
    DataDirectory::open_on(fs, dir)?.lock()?.load(AutoRecovery::Off)
}

#[test]
fn what_only_the_page_cache_had_is_durable_once_it_is_loaded() {
    let dir = Built::new().open(1, 1..=3, ZEROS);
    let mut files = files(dir.path());
    let segment = files["open-1"].to_vec();
    let vote: Vec<u8> = [1_u64, 2, 10, 0].into_iter().flat_map(u64::to_le_bytes).collect();
    files.insert("open-1".into(), Arc::new([&segment[..8], &vec![0; segment.len() - 8]].concat()));
    // The C library writes votes in place.
    files.insert("metadata2".into(), Arc::default());
    let fs = CrashFs::new(Model::new(&files));
    for (name, bytes) in [("open-1", &segment), ("metadata2", &vote)] {
        let file = fs.open(&dir.path().join(name)).unwrap();
        file.write_at(bytes, 0).unwrap();
        fs.fail_and_forget();
        file.sync_data().unwrap_err();
        fs.fail(None);
        file.sync_data().unwrap();
    }
    let lost = load_on(Arc::new(CrashFs::new(Model::new(&fs.model().at_worst()))), dir.path()).unwrap();
    assert_eq!((lost.term, lost.entries.len()), (Term(9), 0));
    let loaded = load_on(Arc::new(fs.clone()), dir.path()).unwrap();
    assert_eq!((loaded.term, loaded.entries.len()), (Term(10), 3));
    let again = load_on(Arc::new(CrashFs::new(Model::new(&fs.model().at_worst()))), dir.path()).unwrap();
    assert_eq!((again.term, &again.entries), (Term(10), &loaded.entries));
}

#[test]
fn metadata_whose_version_belongs_into_the_other_file_outlasts_a_start() {
    let built = Built::new().closed(1, 2);
    for (name, version, term) in [("metadata1", 4u64, 9), ("metadata2", 2, 8)] {
        fs::write(built.path().join(name), [1, version, term, 0].map(u64::to_le_bytes).concat()).unwrap();
    }
    for _ in 0..2 {
        assert_eq!(built.load().unwrap().term, Term(9));
    }
}

#[test]
fn a_start_needs_no_space_for_what_it_writes_again() {
    let dir = Built::new().closed(1, 3).open(1, 4..=5, ZEROS);
    let fs = TestFs::new();
    fs.no_space(&["write"], usize::MAX);
    assert_eq!(load_on(Arc::new(fs.clone()), dir.path()).unwrap().entries.len(), 5);
    assert_eq!((fs.count("sync metadata1"), fs.count("sync open-1")), (1, 1));
}

#[test]
fn open_segments_continue_the_closed_ones_in_the_order_of_their_counters() {
    let dir = Built::new().closed(1, 3).open(10, 7..=9, ZEROS).open(9, 4..=6, &[]).unused(11);
    let loaded = dir.load().unwrap();
    assert_eq!(loaded.entries, (1..=9).map(entry).collect::<Vec<_>>());
    assert_eq!(
        dir.files(),
        [
            "0000000000000001-0000000000000003",
            "0000000000000004-0000000000000006",
            "0000000000000007-0000000000000009"
        ]
    );
    assert_eq!(dir.range(), (1, 9));
}

#[test]
fn a_torn_write_is_dropped_from_the_last_open_segment_only() {
    let last = Built::new().closed(1, 3).open(1, 4..=5, &[1; 40]).unused(2);
    assert!(
        last.load().unwrap().notes[0].starts_with("dropped a torn write at the end of open segment open-1")
    );
    assert_eq!(last.range(), (1, 5));
    let middle = Built::new().closed(1, 3).open(1, 4..=5, &[1; 40]).open(2, 6..=7, ZEROS);
    assert!(middle.refusal().contains("its last batch is damaged, but open-2 continues the log"));
}

#[test]
fn an_open_segment_may_end_anywhere_inside_its_last_batch() {
    let built = Built::new().closed(1, 3).open(1, 4..=5, &[]);
    let whole = fs::read(built.path().join("open-1")).unwrap();
    let batch = (whole.len() - 8) / 2;
    for len in 0..=whole.len() {
        let dir = Built::new().closed(1, 3);
        fs::write(dir.path().join("open-1"), &whole[..len]).unwrap();
        let expected = 3 + (len.max(8) - 8) / batch;
        assert_eq!(dir.range(), (1, expected as u64), "{len} bytes");
    }
}

#[test]
fn a_hole_in_the_log_is_refused() {
    let text = Built::new().closed(1, 3).closed(5, 6).refusal();
    assert_eq!(
        text,
        "unexpected closed segment 0000000000000005-0000000000000006: first index should have been 4"
    );
    let text = Built::new().closed(2, 3).refusal();
    assert!(text.ends_with("first index should have been 1"), "{text}");
}

#[test]
fn of_two_closed_segments_with_one_first_index_the_shorter_is_valid() {
    let dir = Built::new().closed(1, 3).closed(4, 9).closed(4, 6).open(1, 7..=8, ZEROS);
    let loaded = dir.load().unwrap();
    assert_eq!(loaded.entries, (1..=8).map(entry).collect::<Vec<_>>());
    assert_eq!(
        loaded.notes,
        ["removed closed segment 0000000000000004-0000000000000009: it was truncated to \
          0000000000000004-0000000000000006"]
    );
    assert_eq!(dir.range(), (1, 8));
}

#[test]
fn segments_after_a_truncated_one_are_not_guessed_about() {
    let text = Built::new().closed(1, 3).closed(4, 9).closed(4, 6).closed(10, 12).refusal();
    assert!(text.contains("both start at index 4, and 0000000000000010-0000000000000012 follows"), "{text}");
}

#[test]
fn the_first_entry_of_a_log_without_snapshot_is_a_configuration() {
    let dir = Built::new();
    write_closed(&Disk, dir.path(), Index(1), &[entry(2)]).unwrap();
    assert_eq!(dir.refusal(), "the first entry of the log is not a configuration");
}

#[test]
fn the_newest_snapshot_is_that_of_the_highest_term_then_index_then_time() {
    let dir = Built::new().closed(1, 9).snapshot(1, 8, 5).snapshot(1, 7, 900).snapshot(1, 8, 30);
    let loaded = dir.load().unwrap();
    let snapshot = loaded.snapshot.as_ref().unwrap();
    assert_eq!((snapshot.point.index, snapshot.point.term), (Index(8), Term(1)));
    assert_eq!(snapshot.content, &b"databases"[..]);
    assert_eq!(loaded.entries.len(), 9);
}

#[test]
fn the_log_after_a_snapshot_is_the_part_without_gaps() {
    for (dir, expected) in [
        // All segments are contiguous.
        (Built::new().closed(3, 5).closed(6, 9).snapshot(1, 6, 1), (3, 9)),
        // There is a gap before the snapshot, so the segments before the gap do not count.
        (Built::new().closed(1, 3).closed(6, 9).snapshot(1, 6, 1), (6, 9)),
        // The log begins right after the snapshot.
        (Built::new().closed(7, 9).snapshot(1, 6, 1), (7, 9)),
        // The log ends before the snapshot, so a new one begins.
        (Built::new().closed(1, 3).snapshot(1, 6, 1), (7, 6)),
        (Built::new().closed(1, 3).unused(1).snapshot(1, 6, 1), (7, 6)),
        (Built::new().snapshot(1, 6, 1), (7, 6)),
        // There are only open segments.
        (Built::new().open(1, 7..=8, ZEROS).snapshot(1, 6, 1), (7, 8)),
        // An open segment contains the index of the snapshot.
        (Built::new().closed(1, 3).open(1, 4..=7, ZEROS).snapshot(1, 6, 1), (1, 7)),
    ] {
        assert_eq!(dir.range(), expected, "{:?}", dir.files());
    }
}

/// The C library excludes one segment too many from the log.
#[test]
fn what_does_not_belong_to_the_log_after_a_snapshot_is_moved_away() {
    let dir = Built::new().closed(1, 4).closed(4, 9).closed(10, 12).snapshot(1, 9, 1);
    let text = "moved the log up to closed segment 0000000000000001-0000000000000004 away: a gap follows it";
    assert_eq!(dir.load().unwrap().notes, [text]);
    let log = ["0000000000000004-0000000000000009", "0000000000000010-0000000000000012"];
    assert_eq!(dir.files(), [&log[..], &["removed-1", "snapshot-1-9-1", "snapshot-1-9-1.meta"]].concat());
    assert_eq!(dir.range(), (4, 12));
}

#[test]
fn a_log_that_does_not_reach_its_snapshot_is_refused() {
    let text = Built::new().closed(8, 9).snapshot(1, 6, 1).refusal();
    assert_eq!(text, "closed segment 0000000000000008-0000000000000009 is past last snapshot snapshot-1-6-1");
    let text = Built::new().closed(1, 3).open(1, 4..=5, ZEROS).snapshot(1, 6, 1).refusal();
    assert_eq!(text, "last entry on disk has index 5, which is behind last snapshot's index 6");
}

#[test]
fn a_log_that_a_snapshot_took_the_place_of_is_dropped() {
    let old = || Built::new().closed_of(1, 1, 3);
    for (dir, shows) in [
        (old().snapshot(2, 6, 1), "it ends at index 3"),
        (old().closed(4, 5).unused(1).snapshot(2, 6, 1), "it ends at index 5"),
        (old().closed(4, 6).snapshot(2, 6, 1), "its entry 6 has term 1"),
        (old().closed(4, 9).snapshot(2, 6, 1), "its entry 6 has term 1"),
        (old().closed(4, 9).closed(10, 12).snapshot(2, 6, 1), "its entry 6 has term 1"),
        (old().closed(4, 9).open(3, 10..=12, ZEROS).unused(4).snapshot(2, 6, 1), "its entry 6 has term 1"),
        // The C library removes segments from the first one on. An interruption leaves this state.
        (Built::new().closed(7, 9).snapshot(2, 6, 1), "its entry 7 has term 1"),
        (Built::new().open(1, 7..=9, ZEROS).snapshot(2, 6, 1), "its entry 7 has term 1"),
    ] {
        let (loaded, crashed) = dir.load_with_crashes(AutoRecovery::Off);
        let note = format!("dropped the log before snapshot snapshot-2-6-1, which took its place: {shows}");
        assert_eq!(loaded.notes, [note]);
        assert_eq!((loaded.first_index, loaded.entries.len()), (Index(7), 0));
        for (operation, files) in crashed {
            assert_eq!(Built::of(&files).range(), (7, 6), "{shows}, before {operation}");
        }
        // The old log must be gone, because new entries would continue it.
        assert_eq!(dir.range(), (7, 6));
        assert_eq!(dir.files(), ["snapshot-2-6-1", "snapshot-2-6-1.meta"]);
    }
}

#[test]
fn a_log_that_has_the_last_entry_of_the_snapshot_stays() {
    let forced = Built::new().snapshot(2, 6, 1);
    let entry = Entry { kind: EntryKind::Change, ..entry(7) };
    write_closed(&Disk, forced.path(), Index(7), &[entry]).unwrap();
    assert_eq!(forced.range(), (7, 7), "a forced configuration");
    assert_eq!(Built::new().closed_of(1, 1, 5).closed_of(2, 6, 9).snapshot(2, 6, 1).range(), (1, 9));
    assert_eq!(Built::new().closed_of(3, 7, 9).snapshot(2, 6, 1).range(), (7, 9));
}

#[test]
fn an_open_segment_that_contradicts_the_snapshot_is_refused() {
    let text = Built::new().closed(1, 3).open(1, 4..=7, ZEROS).snapshot(2, 6, 1).refusal();
    assert!(text.starts_with("entry 6 has term 1, but snapshot snapshot-2-6-1"), "{text}");
}

#[test]
fn damage_before_the_last_closed_segment_is_never_set_aside() {
    let dir = Built::new().closed(1, 3).closed(4, 6).damage("0000000000000001-0000000000000003", 60);
    assert_eq!(
        dir.refusal(),
        "load closed segment 0000000000000001-0000000000000003: entries batch 1 starting at byte 8: header \
         checksum mismatch"
    );
}

#[test]
fn a_closed_segment_set_aside_takes_the_open_ones_with_it() {
    let name = "0000000000000004-0000000000000006";
    let dir = Built::new().closed(1, 3).closed(4, 6).open(1, 7..=8, ZEROS).damage(name, 30);
    assert_eq!(dir.range(), (1, 3));
    let aside: Vec<_> =
        dir.files().into_iter().filter_map(|name| Some(name.split_once("-")?.1.to_owned())).collect();
    assert!(aside.iter().any(|rest| rest.ends_with(name)), "{aside:?}");
    assert!(aside.iter().any(|rest| rest.ends_with("-open-1")), "{aside:?}");
}

/// Creates a log that begins with server 1 as the only voter, and continues with a closed segment with these
/// entries: changes to as many voters, or commands.
fn of_bootstrap_node(entries: &[Option<u64>]) -> Built {
    let batch = |voters: &Option<u64>| voters.map_or_else(|| entry(2), change);
    let dir = Built::new();
    write_closed(&Disk, dir.path(), Index(1), &[batch(&Some(1))]).unwrap();
    let mut bytes = FORMAT.to_le_bytes().to_vec();
    entries.iter().for_each(|entry| encode_batch(&mut bytes, &[batch(entry)]));
    let name = ClosedName::new(Index(2), Index(1 + entries.len() as u64));
    fs::write(dir.path().join(name.to_string()), bytes).unwrap();
    dir
}

#[test]
fn a_bootstrap_node_that_has_lost_the_other_voters_does_not_lead_alone() {
    let name = "0000000000000002-0000000000000004";
    // The first batch begins with its header. Its payload begins 32 bytes later and has 16 bytes.
    for (entries, has_amnesia) in
        [([None, None, None], false), ([None, Some(3), None], true), ([None, Some(2), Some(1)], false)]
    {
        let dir = of_bootstrap_node(&entries).damage(name, 8 + 32);
        let loaded = dir.load().unwrap();
        assert_eq!((loaded.next_index(), loaded.has_amnesia), (Index(2), has_amnesia), "{entries:?}");
        assert_eq!(dir.load().unwrap().has_amnesia, has_amnesia, "after the repair");
    }
    for (entries, damaged) in [([None, None, None], 8), ([Some(3), None, None], 8 + 32)] {
        let refusal = of_bootstrap_node(&entries).damage(name, damaged).refusal();
        assert!(refusal.contains("must not lead alone") && refusal.contains("dqlite repair"), "{refusal}");
    }
    let dir = of_bootstrap_node(&[None, None, None]).damage(name, 8);
    crate::store::RepairPlan::plan(dir.path()).unwrap().run().unwrap();
    assert!(!dir.load().unwrap().has_amnesia, "the operator has decided");
}

#[test]
fn a_bootstrap_node_finds_the_other_voters_in_an_open_segment_that_is_set_aside() {
    for (voters, has_amnesia) in [(1, false), (3, true)] {
        let mut bytes = FORMAT.to_le_bytes().to_vec();
        encode_batch(&mut bytes, &[change(voters)]);
        bytes.extend(ZEROS);
        let loaded = of_bootstrap_node(&[None]).file("open-1", &bytes).damage("open-1", 0).load().unwrap();
        assert_eq!((loaded.is_lossy, loaded.has_amnesia), (true, has_amnesia), "{voters} voters");
    }
}

#[test]
fn a_bootstrap_node_does_not_lead_alone_if_the_end_of_a_closed_segment_is_missing() {
    let name = "0000000000000002-0000000000000003";
    let dir = of_bootstrap_node(&[None, Some(3)]);
    let bytes = fs::read(dir.path().join(name)).unwrap();
    // The first batch has 48 bytes.
    let refusal = dir.file(name, &bytes[..8 + 48]).refusal();
    assert!(refusal.contains("must not lead alone"), "{refusal}");
}

#[test]
fn an_open_segment_of_zeros_is_removed_and_is_no_loss() {
    let dir = Built::bootstrapped().file("open-1", ZEROS);
    let loaded = dir.load().unwrap();
    assert!(!loaded.is_lossy && !loaded.has_amnesia && loaded.notes.is_empty(), "{loaded:?}");
    assert_eq!(dir.files(), ["0000000000000001-0000000000000003"]);
}

#[test]
fn a_closed_segment_that_ends_inside_a_batch_is_refused() {
    let name = "0000000000000004-0000000000000006";
    let dir = Built::bootstrapped().closed(4, 6);
    let bytes = fs::read(dir.path().join(name)).unwrap();
    let refusal = dir.file(name, &bytes[..bytes.len() - 8]).refusal();
    assert!(refusal.ends_with("short read: 104 bytes instead of 112"), "{refusal}");
}

#[test]
fn an_entry_of_an_unknown_type_is_not_taken_for_a_torn_write() {
    let mut bytes = crate::store::segment::encode_closed(&[entry(4)]);
    bytes[32] = 9;
    let head_crc = crate::store::crc::crc(&bytes[16..40]);
    bytes[8..12].copy_from_slice(&head_crc.to_le_bytes());
    let refusal = Built::bootstrapped().file("open-1", &bytes).refusal();
    assert!(refusal.ends_with("entry 1 has the unknown type 9"), "{refusal}");
}

#[test]
fn a_start_fails_if_it_cannot_make_durable_what_it_has_read() {
    for operation in ["open", "write metadata1", "write open-1"] {
        let dir = Built::bootstrapped();
        let fs = TestFs::new();
        let dir = if operation == "open" { dir } else { dir.open(1, 4..=5, ZEROS) };
        fs.short(rustix::io::Errno::IO, &[operation]);
        let error = load_on(Arc::new(fs), dir.path()).unwrap_err().to_string();
        assert!(error.ends_with("(os error 5)"), "{operation}: {error}");
    }
}

#[test]
fn nothing_is_set_aside_if_the_rest_cannot_be_loaded_either() {
    let dir = Built::new().closed(4, 6).snapshot(1, 6, 1).open(1, 7..=8, ZEROS).damage("open-1", 0);
    // The log can be loaded without open-1, but not if the snapshot is damaged as well.
    let dir = dir.damage("snapshot-1-6-1.meta", 40);
    assert_eq!(dir.refusal(), "read snapshot-1-6-1.meta: checksum mismatch");
}

#[test]
fn an_open_segment_of_another_format_is_set_aside_with_all_later_ones() {
    let dir = Built::new().closed(1, 3).open(1, 4..=5, ZEROS).open(2, 6..=7, ZEROS).open(3, 8..=9, ZEROS);
    let dir = dir.damage("open-2", 0);
    assert_eq!(dir.range(), (1, 5));
    assert_eq!(dir.files().iter().filter(|name| name.starts_with("corrupt-")).count(), 2);
}

#[test]
fn a_repair_cut_off_anywhere_is_completed_by_the_next_start() {
    let open = || {
        Built::new().closed(1, 3).open(1, 4..=5, ZEROS).open(2, 6..=7, &[]).open(3, 8..=9, ZEROS).unused(4)
    };
    for (dir, last) in [
        (open(), 9),
        // The damaged segment and all later ones are set aside; the earlier ones are closed.
        (open().damage("open-2", 0), 5),
        (open().damage("0000000000000001-0000000000000003", 30), 0),
        (Built::new().closed(1, 3).closed(4, 9).closed(4, 6).open(1, 7..=8, ZEROS), 8),
    ] {
        let (_, crashed) = dir.load_with_crashes(AutoRecovery::On);
        assert!(crashed.len() >= 10, "{} crashes", crashed.len());
        for (operation, files) in crashed {
            assert_eq!(Built::of(&files).load().unwrap().next_index(), Index(last + 1), "before {operation}");
        }
    }
}

#[test]
fn an_open_segment_after_a_deleted_file_is_not_taken_for_the_continuation_of_what_is_left() {
    let built = Built::new().closed(1, 3).closed(4, 6).open(1, 7..=9, ZEROS);
    let open = built.path().join(OpenName(1).to_string());
    Disk.open(&open).unwrap().note_first_index(Index(7));
    assert_eq!(Disk.first_index(&open), Some(Index(7)), "a file system with extended attributes");
    fs::remove_file(built.path().join("0000000000000004-0000000000000006")).unwrap();
    let refused = built.load().unwrap_err().to_string();
    assert!(
        refused.contains("open-1: it begins at index 7, but the log before it ends before 4"),
        "{refused}"
    );

    // Nothing was changed: the directory can be loaded when the missing file is restored.
    assert_eq!(built.closed(4, 6).load().unwrap().entries.len(), 9);
}

#[test]
fn of_a_long_log_only_the_newest_entries_stay_in_memory() {
    const SIZE: usize = 4 << 20;
    let long = |dir: Built| {
        let large = |index| Entry { payload: Bytes::from(vec![index as u8; SIZE]), ..entry(index) };
        for index in 4..=9 {
            write_closed(&Disk, dir.path(), Index(index), &[large(index)]).unwrap();
        }
        dir
    };
    let loaded = long(Built::new().closed(1, 3)).load().unwrap();
    assert_eq!((loaded.first_index, loaded.next_index()), (Index(1), Index(10)));
    assert_eq!(loaded.entries.iter().map(|entry| entry.payload[0]).collect::<Vec<_>>(), [7, 8, 9]);
    assert_eq!(loaded.changes().collect::<Vec<_>>(), [(Index(1), &entry(1).payload)]);

    let dir = long(Built::new().closed(1, 3));
    fs::write(dir.path().join(AMNESIA_MARK), "").unwrap();
    assert!(dir.load().unwrap().entries.len() < 9, "a server with amnesia has the same limit");

    let damaged = long(Built::new().closed(1, 3)).damage("0000000000000005-0000000000000005", SIZE);
    assert!(damaged.refusal().contains("data checksum mismatch"), "what is not kept is checked all the same");
}

/// Returns a log of ten segments of 4 MiB after a short one. The entries 5 and 17 are configurations.
fn log_for_two_threads() -> Built {
    let dir = Built::bootstrapped();
    for first in (4..24).step_by(2) {
        let large = Entry { payload: Bytes::from(vec![first as u8; 4 << 20]), ..entry(first) };
        let small = if [4, 16].contains(&first) { change(first) } else { entry(first + 1) };
        write_closed(&Disk, dir.path(), Index(first), &[large, small]).unwrap();
    }
    dir
}

#[test]
fn two_threads_load_one_log_and_report_its_first_damage() {
    let name = |first: u64| ClosedName::new(Index(first), Index(first + 1)).to_string();
    let dir = log_for_two_threads();
    let loaded = dir.load().unwrap();
    assert_eq!((loaded.first_index, loaded.next_index()), (Index(1), Index(24)));
    let changes: Vec<_> = loaded.changes().map(|(index, payload)| (index.0, payload.clone())).collect();
    assert_eq!(changes, [(1, change(2).payload), (5, change(4).payload), (17, change(16).payload)]);
    assert_eq!(loaded.entries.len(), 7, "as many as fit in memory");
    assert!(loaded.entries[1].payload == vec![18; 4 << 20]);

    // The second half begins with the segment 14-15.
    for (missing, after) in [(14, 16), (12, 14)] {
        let path = dir.path().join(name(missing));
        let hidden = dir.path().join("hidden");
        fs::rename(&path, &hidden).unwrap();
        let expected = format!("segment {}: first index should have been {missing}", name(after));
        assert!(dir.refusal().contains(&expected), "{}", dir.refusal());
        fs::rename(&hidden, &path).unwrap();
    }
    [20, 14, 12, 4].into_iter().fold(dir, |dir, first| {
        let dir = dir.damage(&name(first), 4 << 20);
        let expected = format!("{}: entries batch 1 starting at byte 8: data checksum mismatch", name(first));
        assert!(dir.refusal().contains(&expected), "{}", dir.refusal());
        dir
    });
}

fn load_as_own_host(dir: &Built) -> Result<LoadedState, Error> {
    DataDirectory::open(dir.path()).unwrap().lock().unwrap().load(AutoRecovery::UnlessSoleVoter)
}

/// Returns the directory of a sole voter whose closed segment 2-4 is damaged in its last batch.
fn sole_voter_with_damaged_end() -> Built {
    of_bootstrap_node(&[None, None, None]).damage("0000000000000002-0000000000000004", 8 + 2 * 48 + 32)
}

#[test]
fn a_sole_voter_that_lacks_commits_starts_only_after_a_repair() {
    let committed = |dir: Built, index| {
        CommitPosition { index: Index(index), term: Term(1), is_sole_voter: true }.write(&Disk, dir.path());
        dir
    };
    let whole = || of_bootstrap_node(&[None, None, None]);
    for (dir, kept) in [
        (sole_voter_with_damaged_end(), 3),
        (committed(whole(), 5), 4),
        (committed(whole().torn(1), 5), 4),
        (whole().open(1, 5..=6, ZEROS).damage("open-1", 0), 6),
    ] {
        let before = dir.files();
        let refusal = load_as_own_host(&dir).unwrap_err();
        assert!(refusal.to_string().contains("run 'dqlite repair "), "{refusal}");
        assert_eq!(dir.files(), before);
        let predicted = crate::store::DirectoryInspection::of(dir.path()).unwrap().contents.unwrap();
        assert_eq!(predicted.sole_voter_refusal, Some(refusal));
        crate::store::RepairPlan::plan(dir.path()).unwrap().run().unwrap();
        assert_eq!(load_as_own_host(&dir).unwrap().next_index(), Index(kept + 1));
    }
    let unacknowledged = load_as_own_host(&committed(whole().torn(1), 4)).unwrap();
    assert!(!unacknowledged.is_lossy && unacknowledged.damage.is_empty(), "{unacknowledged:?}");
}

#[test]
fn a_sole_voter_that_has_lost_its_whole_log_refuses() {
    let dir = Built::new();
    CommitPosition { index: Index(5), term: Term(1), is_sole_voter: true }.write(&Disk, dir.path());
    assert!(load_as_own_host(&dir).unwrap_err().to_string().contains("the only voter has lost"));
}

#[test]
fn one_of_several_voters_starts_without_its_damaged_end_under_any_defaults() {
    let name = "0000000000000002-0000000000000004";
    for entries in [[Some(3), None, None], [None, None, Some(3)]] {
        let size = |entry: &Option<u64>| batch_size(&[entry.map_or_else(|| self::entry(2), change)]);
        let dir = of_bootstrap_node(&entries).damage(name, 8 + size(&entries[0]) + 32);
        let loaded = load_as_own_host(&dir).unwrap();
        assert_eq!((loaded.next_index(), loaded.has_amnesia), (Index(2), true), "{entries:?}");
    }
}

#[test]
fn a_sole_voter_of_the_c_api_keeps_its_entries_before_the_damage() {
    let dir = sole_voter_with_damaged_end().open(1, 5..=6, ZEROS);
    let (loaded, crashed) = dir.load_with_crashes(AutoRecovery::On);
    assert_eq!((loaded.next_index(), loaded.is_lossy, loaded.has_amnesia), (Index(4), true, false));
    for (operation, files) in crashed {
        let dir = Built::of(&files);
        assert_eq!(dir.load().unwrap().next_index(), Index(4), "before {operation}");
        let is_copy = |name: &String| name.starts_with("corrupt-") && name.ends_with("0000000000000004");
        assert!(dir.files().iter().any(is_copy), "before {operation}: {:?}", dir.files());
    }
}

#[test]
fn the_intact_part_of_a_damaged_segment_takes_the_place_of_that_segment() {
    let dir = sole_voter_with_damaged_end();
    dir.load().unwrap();
    let closed: Vec<_> =
        dir.files().into_iter().filter(|name| name.starts_with("0000000000000002-")).collect();
    assert_eq!(closed, ["0000000000000002-0000000000000003"]);
}

#[test]
fn one_of_several_voters_that_lacks_commits_starts_with_amnesia() {
    let dir = Built::bootstrapped().placed(1, 4..=5);
    CommitPosition { index: Index(6), term: Term(1), is_sole_voter: false }.write(&Disk, dir.path());
    assert!(load_as_own_host(&dir).unwrap().has_amnesia);
}
