use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use age::secrecy::ExposeSecret;
use dqlite::{Change, Position};
use parking_lot::Mutex;

use super::*;
use crate::backup::archive::destination::BackupDestination;
use crate::backup::archive::digest::PAGE_SIZE;
use crate::backup::archive::{BaseBackupSource, RenewalTimes, WriteOptions, open_one};
use crate::backup::encryption::EncryptionKey;
use crate::backup::storage::{ARCHIVED, ListedRange, Notes, Storage, StorageEntry, WriterLock};
use crate::error::render;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// A bucket in memory, with a clock that the test sets. It counts requests as S3 would need them.
#[derive(Clone, Default)]
struct MemoryBucket(Arc<Mutex<BucketState>>);

#[derive(Default)]
struct BucketState {
    /// The content and the modification time of each object.
    objects: BTreeMap<String, (Vec<u8>, u64)>,
    now_ms: u64,
    requests: usize,
    /// Number of additions and removals after which all further ones fail, as if the writer had crashed.
    changes_left: Option<usize>,
    work: PathBuf,
    /// The names of the objects that were downloaded.
    downloads: Vec<String>,
    /// The objects whose names start with this text are refused with this kind of error.
    refused: Option<(String, io::ErrorKind)>,
}

impl MemoryBucket {
    fn change(&self, name: &str, content: Option<Vec<u8>>) -> io::Result<()> {
        let state = &mut *self.0.lock();
        if let Some(left) = &mut state.changes_left {
            *left = left.checked_sub(1).ok_or_else(|| io::Error::other("crashed"))?;
        }
        match content {
            Some(content) => state.objects.insert(name.into(), (content, state.now_ms)),
            None => state.objects.remove(name),
        };
        Ok(())
    }
}

impl Storage for MemoryBucket {
    fn work_directory(&self) -> io::Result<PathBuf> {
        Ok(self.0.lock().work.clone())
    }

    fn lock(&self, work: &File, _: &dyn Fn(&str), _: Option<&Notes>) -> io::Result<Box<dyn WriterLock>> {
        Ok(Box::new(work.try_clone()?))
    }

    fn folder(&self, _: &str) -> Box<dyn Storage> {
        Box::new(MemoryBucket::default())
    }

    fn notes(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    fn list(&self) -> io::Result<Vec<StorageEntry>> {
        Ok(self.list_range(None, None)?.entries)
    }

    fn list_range(&self, after: Option<&str>, until: Option<&str>) -> io::Result<ListedRange> {
        let state = &mut *self.0.lock();
        let mut objects = state.objects.iter().filter(|(name, _)| Some(name.as_str()) > after).peekable();
        let mut entries = Vec::new();
        loop {
            state.requests += 1;
            for (name, (content, time_ms)) in objects.by_ref().take(1000) {
                entries.push(StorageEntry {
                    name: name.clone(),
                    size: content.len() as u64,
                    modified_ms: *time_ms,
                });
            }
            let has_more = objects.peek().is_some();
            if !has_more || until.is_some_and(|until| *entries.last().unwrap().name > *until) {
                return Ok(ListedRange { entries, has_more });
            }
        }
    }

    fn global_name(&self) -> String {
        "memory".into()
    }

    fn is_remote(&self) -> bool {
        true
    }

    fn folders(&self) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn open(&self, name: &str) -> io::Result<File> {
        let mut state = self.0.lock();
        state.requests += 1;
        if let Some((_, kind)) = state.refused.as_ref().filter(|(start, _)| name.starts_with(start)) {
            return Err((*kind).into());
        }
        state.downloads.push(name.into());
        let mut file = tempfile::tempfile()?;
        file.write_all(&state.objects.get(name).ok_or(io::ErrorKind::NotFound)?.0)?;
        file.rewind()?;
        Ok(file)
    }

    fn add(&self, file: &Path, name: &str) -> io::Result<()> {
        self.change(name, Some(fs::read(file)?))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change(name, None)
    }
}

fn times() -> MergeTimes {
    MergeTimes::new(Duration::from_millis(DAY_MS))
}

/// Returns the point of an entry in a log that grows by one entry every 9 seconds.
fn point(index: u64) -> Point {
    Point::new(index, 1, index * 9000)
}

fn range(after: u64, end: u64) -> ChangeFileRange {
    ChangeFileRange { after, end: point(end) }
}

/// Returns the two pages that the database has at `index`.
fn pages(index: u64) -> [[u8; PAGE_SIZE]; 2] {
    let mut pages = [[0; PAGE_SIZE]; 2];
    pages[1][..8].copy_from_slice(&index.to_le_bytes());
    pages
}

fn digest_at(index: u64) -> u64 {
    let mut digest = RunningDigest::default();
    pages(index).iter().for_each(|page| digest.push(page));
    digest.sum()
}

/// Runs a pass as a writer that has just started.
fn pass(archive: &Archive, now_ms: u64, must_pause: bool) -> Result<MergeOutcome> {
    pass_with(&mut MergeMemory::default(), archive, now_ms, must_pause)
}

fn pass_with(
    memory: &mut MergeMemory,
    archive: &Archive,
    now_ms: u64,
    must_pause: bool,
) -> Result<MergeOutcome> {
    let mut outcome = MergeOutcome::default();
    archive.forget_listing();
    let contents = &archive.contents()?;
    let must_pause = &|| must_pause;
    MergePass { archive, contents, times: times(), now_ms, memory, outcome: &mut outcome, must_pause }
        .run(false)?;
    Ok(outcome)
}

fn restored(archive: &Archive, target: RestoreTarget) -> Result<(u64, u64, u64)> {
    let state = archive.restore(&archive.contents_for(target)?, target, &tempfile::tempfile()?)?;
    Ok((state.index, state.time_ms, state.digest))
}

fn assert_restores(archive: &Archive, indexes: impl IntoIterator<Item = u64>) {
    for index in indexes {
        let time_ms = point(index).time_ms;
        for target in [RestoreTarget::Index(index), RestoreTarget::Time(time_ms)] {
            assert_eq!(restored(archive, target).unwrap(), (index, time_ms, digest_at(index)), "{target:?}");
        }
    }
}

struct TestBackup {
    bucket: MemoryBucket,
    writer: Archive,
    _work: tempfile::TempDir,
}

fn destination(bucket: &MemoryBucket, key: Option<&'static EncryptionKey>) -> BackupDestination {
    let mut place = BackupDestination::at("memory", 0, key).unwrap();
    place.storage = Arc::new(bucket.clone());
    place
}

impl TestBackup {
    /// Creates a backup with a base backup at `first`, and a change file for each index up to `last`.
    fn new(key: Option<&'static EncryptionKey>, first: u64, last: u64) -> TestBackup {
        let work = tempfile::tempdir().unwrap();
        let bucket = MemoryBucket::default();
        bucket.0.lock().work = work.path().into();
        let writer = Archive::write_to(destination(&bucket, key), "app", &|_| ()).unwrap();
        let backup = TestBackup { bucket, writer, _work: work };
        backup.add_copy(first);
        (first..last).for_each(|after| backup.add_change_file(range(after, after + 1), digest_at(after + 1)));
        backup
    }

    fn add_copy(&self, index: u64) {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(pages(index).as_flattened()).unwrap();
        let prepared = self.writer.prepare_base_backup(&BaseBackupSource::new(&file).unwrap(), point(index));
        self.writer.add_base_backup(prepared.unwrap()).unwrap();
    }

    /// Adds a change file with one transaction, at its end.
    fn add_change_file(&self, ChangeFileRange { after, end }: ChangeFileRange, digest: u64) {
        let index = end.index();
        let pages = vec![(2, pages(index)[1].to_vec().into())];
        let change = Change { position: Position { index, term: 1 }, time: UNIX_EPOCH, pages };
        let mut file = self.writer.begin_change_file(after).unwrap();
        file.add(&change, end.time_ms, |_| unreachable!()).unwrap();
        self.writer.store_change_file(file, end, digest).unwrap();
    }

    fn reader(&self) -> Archive {
        Archive::read(destination(&self.bucket, self.writer.destination.key).read().unwrap(), None).unwrap()
    }

    fn pass(&self, now_ms: u64) -> Result<MergeOutcome> {
        self.bucket.0.lock().now_ms = now_ms;
        pass(&self.writer, now_ms, false)
    }

    fn change_files(&self) -> Vec<(u64, u64)> {
        let change_files = self.reader().contents().unwrap().change_files;
        change_files.iter().map(|change_file| (change_file.after, change_file.end.index())).collect()
    }

    fn cut_off(&self, name: &str) {
        self.bucket.0.lock().objects.get_mut(name).unwrap().0.pop();
    }
}

#[test]
fn every_commit_stays_restorable_and_the_sources_stay_for_an_hour() {
    let identity = tempfile::NamedTempFile::new().unwrap();
    fs::write(&identity, age::pq::Identity::generate().to_string().expose_secret()).unwrap();
    for key in [None, Some(EncryptionKey::read(identity.path()).unwrap())] {
        // The first window ends between the indexes 133 and 134.
        let backup = TestBackup::new(key, 131, 135);
        assert_eq!(backup.pass(point(133).time_ms).unwrap().merged, 0);
        assert_eq!(backup.pass(DAY_MS).unwrap().merged, 2);
        let early = backup.pass(DAY_MS + HOUR_MS - 1).unwrap();
        assert_eq!((early.merged, early.removed, early.due_ms), (0, 0, Some(DAY_MS + HOUR_MS)));
        assert_eq!(backup.pass(DAY_MS + HOUR_MS).unwrap().due_ms, None);
        assert_eq!(backup.change_files(), [(131, 133), (133, 135)]);
        assert_restores(&backup.reader(), 131..=135);
    }
}

#[test]
fn a_crash_after_any_step_harms_neither_old_nor_new_readers_and_is_completed() {
    for steps in 0..=6 {
        let backup = TestBackup::new(None, 131, 135);
        let [restoring, verifying] = [backup.reader(), backup.reader()];
        backup.bucket.0.lock().changes_left = Some(steps);
        assert_eq!(backup.pass(DAY_MS).and_then(|_| backup.pass(2 * DAY_MS)).is_ok(), steps == 6);
        assert_restores(&restoring, [135]);
        assert_restores(&backup.reader(), 131..=135);
        for reader in [verifying, backup.reader()] {
            assert_eq!(reader.verify(&reader.contents().unwrap(), |_| ()).unwrap(), [""; 0]);
        }
        backup.bucket.0.lock().changes_left = None;
        backup.pass(3 * DAY_MS).and_then(|_| backup.pass(4 * DAY_MS)).unwrap();
        assert_eq!(backup.change_files(), [(131, 133), (133, 135)]);
    }
}

#[test]
fn a_corrupt_foreign_or_missing_source_stops_merging_until_the_next_base_backup() {
    let change_file = range(2, 3);
    for kind in ["corrupt", "foreign", "missing"] {
        let backup = TestBackup::new(None, 1, 7);
        backup.add_copy(5);
        match kind {
            "corrupt" => backup.cut_off(&change_file.name()),
            "foreign" => backup.add_change_file(change_file, digest_at(99)),
            _ => backup.writer.remove_change_file(change_file).unwrap(),
        }
        let mut expected = backup.change_files();
        expected.splice(expected.len() - 2.., [(5, 7)]);
        let damage = backup.pass(DAY_MS).unwrap().damage;
        assert_eq!(
            damage.iter().any(|problem| render(problem).contains(&change_file.name())),
            kind != "missing"
        );
        backup.pass(2 * DAY_MS).unwrap();
        assert_eq!(backup.change_files(), expected, "{kind}");
        assert_eq!(restored(&backup.reader(), RestoreTarget::Index(2)).unwrap().2, digest_at(2));
        assert!(restored(&backup.reader(), RestoreTarget::Index(4)).is_err());
        assert_restores(&backup.reader(), 5..=7);
    }
}

#[test]
fn the_sources_replace_a_corrupt_merged_file() {
    let backup = TestBackup::new(None, 1, 4);
    backup.pass(DAY_MS).unwrap();
    backup.cut_off(&range(1, 4).name());
    assert_restores(&backup.reader(), 1..=4);
    let outcome = backup.pass(2 * DAY_MS).unwrap();
    assert_eq!((outcome.damage.len(), outcome.merged, outcome.removed), (1, 1, 0));
    assert_eq!(backup.pass(3 * DAY_MS).unwrap().removed, 3);
    assert_restores(&backup.reader(), 1..=4);
}

#[test]
fn a_file_of_another_history_replaces_nothing() {
    let backup = TestBackup::new(None, 1, 4);
    backup.add_change_file(range(1, 4), digest_at(99));
    assert_eq!(backup.pass(DAY_MS).unwrap().removed, 0);
    assert_restores(&backup.reader(), 1..=4);
}

#[test]
fn a_running_writer_downloads_one_base_backup_and_each_source_once_despite_a_gap_and_a_failure() {
    let backup = TestBackup::new(None, 1, 5);
    backup.writer.remove_change_file(range(1, 2)).unwrap();
    backup.add_copy(5);
    let memory = &mut MergeMemory::default();
    // Each pair of files ends in a window of its own.
    let pairs =
        [[range(5, 6), range(6, 7)], [range(7, 200), range(200, 201)], [range(201, 400), range(400, 401)]];
    for (day, pair) in (1..).zip(pairs) {
        pair.iter().for_each(|source| backup.add_change_file(*source, digest_at(source.end.index())));
        if day == 1 {
            backup.bucket.0.lock().changes_left = Some(0);
            assert!(pass_with(memory, &backup.writer, DAY_MS, false).is_err());
            backup.bucket.0.lock().changes_left = None;
            backup.bucket.0.lock().downloads.retain(|name| name.starts_with("copy-"));
        } else if day == 3 {
            backup.add_copy(201);
        }
        backup.bucket.0.lock().now_ms = day * DAY_MS;
        let outcome = pass_with(memory, &backup.writer, day * DAY_MS, false).unwrap();
        assert_eq!((outcome.merged, outcome.removed), (1, if day == 1 { 0 } else { 2 }));
    }
    let mut downloads = backup.bucket.0.lock().downloads.clone();
    downloads.retain(|name| name.ends_with(".lz4"));
    downloads.sort();
    let sources = pairs.as_flattened().iter().map(|source| source.name());
    assert_eq!(downloads, Vec::from_iter(sources.chain([point(5).base_backup_name()])));
    assert_restores(&backup.reader(), [5, 7, 200, 401]);
}

#[test]
fn a_refused_file_counts_as_damaged_unless_the_storage_refuses_everything() {
    for kind in [ARCHIVED, io::ErrorKind::PermissionDenied] {
        let backup = TestBackup::new(None, 1, 7);
        backup.add_copy(5);
        let reader = backup.reader();
        backup.bucket.0.lock().refused = Some((point(5).base_backup_name(), kind));
        assert_restores(&reader, 5..=7);
        assert_eq!(backup.writer.prune_checked(u64::MAX).unwrap(), 0);
        backup.writer.remove_change_file(range(1, 2)).unwrap();
        assert!(backup.pass(DAY_MS).unwrap().newest_damage.is_some());
        backup.bucket.0.lock().refused = Some((String::new(), io::ErrorKind::PermissionDenied));
        assert!(matches!(Replay::begin(&reader, point(5)), Err(Unreadable::Failed(_))));
    }
}

#[test]
fn files_that_are_pruned_during_a_verification_are_no_damage() {
    for pruned_after in 0..4 {
        let backup = TestBackup::new(None, 1, 7);
        backup.add_copy(3);
        backup.add_copy(5);
        let reader = backup.reader();
        let mut read_files = 0;
        let prune = |_: &str| {
            if read_files == pruned_after {
                backup.writer.prune_checked(point(5).time_ms).unwrap();
            }
            read_files += 1;
        };
        assert_eq!(reader.verify(&reader.contents().unwrap(), prune).unwrap(), [""; 0]);
    }
    let backup = TestBackup::new(None, 1, 7);
    backup.add_copy(5);
    let reader = backup.reader();
    backup.writer.prune_checked(point(5).time_ms).unwrap();
    backup.writer.remove_change_file(range(5, 6)).unwrap();
    assert_eq!(reader.verify(&reader.contents().unwrap(), |_| ()).unwrap().len(), 1, "this file was needed");
}

#[test]
fn a_restore_by_time_gives_no_older_state_after_a_file_whose_name_has_too_late_a_time() {
    let backup = TestBackup::new(None, 1, 2);
    backup.add_change_file(range(2, 3), digest_at(3));
    let idle = backup.writer.begin_change_file(3).unwrap();
    backup.writer.store_change_file(idle, Point::new(3, 1, 8 * HOUR_MS), digest_at(3)).unwrap();
    (3..6).for_each(|after| backup.add_change_file(range(after, after + 1), digest_at(after + 1)));
    assert_restores(&backup.reader(), 1..=3);
    // Nothing shows which time is the wrong one, so the restore only names the index that it has reached.
    for index in 4..=6 {
        let problem = restored(&backup.reader(), RestoreTarget::Time(point(index).time_ms)).unwrap_err();
        assert!(render(&problem).contains(&format!("contradictory times near index {index},")), "{problem}");
    }
}

#[test]
fn a_backdated_base_backup_neither_expires_nor_hides_the_states_before_it() {
    let mut contents = BackupContents::of(Vec::new());
    let on_day = |index, day| Point::new(index, 1, day * DAY_MS);
    contents.base_backups = vec![on_day(10, 400), on_day(20, 401), on_day(30, 37), on_day(40, 403)];
    let oldest = |day| contents.oldest_needed(day * DAY_MS).map(Point::index);
    assert_eq!([oldest(399), oldest(400), oldest(403)], [None, Some(10), Some(40)]);
    assert_eq!(contents.plan(RestoreTarget::Time(400 * DAY_MS)).unwrap().base_backup.index(), 10);
}

#[test]
fn the_record_of_a_deletion_stays_until_the_next_base_backup_has_expired() {
    let mut contents = BackupContents::of(Vec::new());
    contents.deletions.push(point(10));
    contents.base_backups.push(point(50));
    assert_eq!(contents.outdated(point(50), point(49).time_ms), [""; 0]);
    assert_eq!(contents.outdated(point(50), point(50).time_ms), [point(10).deletion_name()]);
}

#[test]
fn a_pass_that_must_pause_does_one_step_and_stays_due() {
    let outcome = pass(&TestBackup::new(None, 131, 135).writer, DAY_MS, true).unwrap();
    assert_eq!((outcome.merged, outcome.due_ms), (1, Some(DAY_MS)));
}

#[test]
fn a_backup_of_format_1_has_the_same_states_after_a_merge() {
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-version-1");
    let directory = tempfile::tempdir().unwrap();
    for file in fs::read_dir(fixture).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), directory.path().join(file.file_name())).unwrap();
    }
    let original = open_one(fixture, None).unwrap();
    let options = WriteOptions { part_size: 0, key: None, waiting: &|_| () };
    let archive = Archive::write(directory.path().to_str().unwrap(), original.database(), options).unwrap();
    assert_eq!(pass(&archive, u64::MAX / 2, false).unwrap().merged, 1);
    assert_eq!(archive.remove_merged_sources().unwrap(), 3);
    for index in 3..=8 {
        let (_, time_ms, _) = restored(&original, RestoreTarget::Index(index)).unwrap();
        for target in [RestoreTarget::Index(index), RestoreTarget::Time(time_ms)] {
            assert_eq!(restored(&archive, target).unwrap(), restored(&original, target).unwrap());
        }
    }
}

#[test]
fn the_empty_files_of_an_unchanged_database_are_merged_across_windows() {
    let mut contents = BackupContents::of(Vec::new());
    contents.base_backups.push(point(0));
    contents.change_files.extend((0..8).map(|day| range(day * 9600, (day + 1) * 9600)));
    assert!(merge_groups(&contents, times(), false).is_empty());
    assert_eq!(merge_groups(&contents, times(), true)[0].merged, range(0, 7 * 9600));
}

/// Plays the example of the module `renewal`, under the strictest lifecycle rule that the manual allows.
#[test]
fn an_old_base_backup_is_renewed_for_as_long_as_a_kept_state_needs_it() {
    let backup = TestBackup::new(None, 0, 0);
    let mut renewed_on = Vec::new();
    for day in 15..=70 {
        let now_ms = day * DAY_MS;
        backup.bucket.0.lock().now_ms = now_ms;
        let is_spared = |name: &str, written_ms| !name.ends_with(".lz4") || now_ms - written_ms < 31 * DAY_MS;
        backup.bucket.0.lock().objects.retain(|name, (_, written_ms)| is_spared(name, *written_ms));
        if day == 40 {
            backup.add_change_file(range(0, day * 9600), digest_at(day * 9600));
            backup.add_copy(day * 9600);
        }
        let kept_since_ms = now_ms.saturating_sub(30 * DAY_MS);
        let written_by_ms = now_ms - 15 * DAY_MS;
        let times =
            RenewalTimes { kept_since_ms, copy_every_ms: DAY_MS, written_by_ms, last_state_ms: u64::MAX };
        for file in backup.reader().contents().unwrap().aging_files(times) {
            backup.writer.renew_file(&file).unwrap();
            renewed_on.push(day);
        }
        let end_ms = backup.reader().contents().unwrap().newest().unwrap().time_ms;
        restored(&backup.reader(), RestoreTarget::Time(kept_since_ms.min(end_ms))).unwrap();
    }
    // The days 55 and 70 renew the second base backup.
    assert_eq!(renewed_on, [15, 30, 45, 55, 70]);
}

/// The planner gets all 1.77 million change files, day by day. Only the files that the restore reads have a
/// content. The backup ends at the worst moment: just before both a base backup and a merge.
#[test]
fn six_months_of_steady_writes_need_few_objects_and_requests() {
    const FILES_PER_DAY: u64 = 9600;
    let first = 14;
    let last = first + 184 * FILES_PER_DAY;
    let newest_copy = last - FILES_PER_DAY;
    let now_ms = point(last).time_ms - 7000;
    let backup = TestBackup::new(None, newest_copy, newest_copy);
    let add = |change_file: ChangeFileRange, is_read: bool| match is_read {
        true => backup.add_change_file(change_file, digest_at(change_file.end.index())),
        false => backup.bucket.change(&change_file.name(), Some(Vec::new())).unwrap(),
    };
    for copy in (first..last).step_by(FILES_PER_DAY as usize) {
        let mut day = BackupContents::of(Vec::new());
        day.base_backups.push(point(copy));
        day.change_files.extend((copy..copy + FILES_PER_DAY).map(|after| range(after, after + 1)));
        backup.bucket.0.lock().objects.entry(point(copy).base_backup_name()).or_default();
        for group in merge_groups(&day, times(), false) {
            let merged_ms = times().merge_time_ms(group.merged.end.time_ms);
            if merged_ms <= now_ms {
                add(group.merged, copy == newest_copy);
            }
            if now_ms < merged_ms + times().grace_ms {
                group.sources.iter().for_each(|source| add(*source, now_ms < merged_ms));
            }
        }
    }
    let contents = backup.reader().contents().unwrap();
    assert_eq!((contents.restorable_ranges()[0].first, contents.gaps()), (point(first), vec![]));
    backup.bucket.0.lock().requests = 0;
    let reader = backup.reader();
    let newest = RestoreTarget::Time(u64::MAX);
    assert_eq!(restored(&reader, newest).unwrap().2, digest_at(last));
    let requests = backup.bucket.0.lock().requests;
    let objects = backup.bucket.0.lock().objects.len();
    println!("{objects} objects, {requests} requests");
    assert!(objects < 20_000 && requests < 300);
    for index in [first, first + 1, last / 2, last / 2 + 1, newest_copy - 1, last] {
        // A time after the end of the backup would be an error.
        let time_ms = point(last).time_ms.min(point(index).time_ms + 1);
        for target in [RestoreTarget::Index(index), RestoreTarget::Time(time_ms)] {
            let excerpt = backup.reader().contents_for(target).unwrap();
            assert!(excerpt.files.len() < 3000, "{target:?}");
            assert_eq!(
                excerpt.plan(target).unwrap().change_files,
                contents.plan(target).unwrap().change_files
            );
        }
    }
}
