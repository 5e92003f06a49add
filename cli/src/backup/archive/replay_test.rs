use std::fs;
use std::io::Write;
use std::time::UNIX_EPOCH;

use dqlite::{Change, Position};

use super::*;
use crate::backup::archive::destination::WriteOptions;
use crate::backup::archive::{CommitSequence, RestoreTarget, SequenceReader, open_one};
use crate::error::render;

const DAY_MS: u64 = 24 * 3600 * 1000;
const BEGIN_MS: u64 = 1_700_000_000_000;

fn page(content: u8) -> [u8; PAGE_SIZE] {
    [content; PAGE_SIZE]
}

/// Page 1 of a database with this number of pages.
fn first_page(content: u8, size: u32) -> [u8; PAGE_SIZE] {
    let mut page = page(content);
    page[28..32].copy_from_slice(&size.to_be_bytes());
    page
}

fn change(index: u64, pages: &[(u32, [u8; PAGE_SIZE])]) -> Change {
    let pages = pages.iter().map(|(number, page)| (*number, page.to_vec().into())).collect();
    Change { position: Position { index, term: 1 }, time: UNIX_EPOCH, pages }
}

fn at_index(index: u64) -> Point {
    Point::new(index, 1, BEGIN_MS + index * 1000)
}

fn write(location: &str, database: &str) -> Result<Archive> {
    Archive::write(location, database, WriteOptions { part_size: 0, key: None, waiting: &|_| () })
}

fn add_copy(archive: &Archive, index: u64, pages: &[[u8; PAGE_SIZE]]) {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&pages.concat()).unwrap();
    let source = crate::backup::archive::BaseBackupSource::new(&file).unwrap();
    archive.add_base_backup(archive.prepare_base_backup(&source, at_index(index)).unwrap()).unwrap();
}

/// Adds a change file, at whose end the database has these pages.
fn add_change_file(
    archive: &Archive,
    after: u64,
    changes: &[Change],
    end: u64,
    pages: &[[u8; PAGE_SIZE]],
) -> ChangeFileRange {
    let mut change_file = archive.begin_change_file(after).unwrap();
    let mut digest = RunningDigest::default();
    for change in changes {
        change_file.add(change, at_index(change.position.index).time_ms, |_| unreachable!()).unwrap();
    }
    pages.iter().for_each(|page| digest.push(page));
    archive.add_change_file(change_file, at_index(end), digest.sum()).unwrap()
}

/// Returns the first byte of each page of a state, and its index.
fn restore(archive: &Archive, target: RestoreTarget) -> Result<(Vec<u8>, u64)> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let restored = archive.restore(&archive.contents()?, target, file.as_file())?;
    let content = fs::read(file.path()).unwrap();
    let (pages, rest) = content.as_chunks();
    let mut digest = RunningDigest::default();
    pages.iter().for_each(|page| digest.push(page));
    assert_eq!((restored.digest, rest.len()), (digest.sum(), 0));
    Ok((pages.iter().map(|page| page[0]).collect(), restored.index))
}

fn verify(archive: &Archive) -> Vec<String> {
    archive.verify(&archive.contents().unwrap(), |_| ()).unwrap()
}

/// Returns the pages from index 15 to 17.
fn middle() -> [[u8; PAGE_SIZE]; 3] {
    [first_page(6, 3), page(4), page(5)]
}

/// Returns the pages from index 18 on.
fn last() -> [[u8; PAGE_SIZE]; 1] {
    [first_page(7, 1)]
}

/// A backup with a copy of index 10, changes 12, 15 and 18, and a copy of index 16.
fn example() -> (tempfile::TempDir, Archive) {
    let directory = tempfile::tempdir().unwrap();
    let archive = write(directory.path().join("backup").to_str().unwrap(), "app").unwrap();
    add_copy(&archive, 10, &[first_page(1, 2), page(2)]);
    let changes =
        [change(12, &[(2, page(3)), (2, page(4))]), change(15, &[(3, page(5)), (1, first_page(6, 3))])];
    add_change_file(&archive, 10, &changes, 17, &middle());
    add_copy(&archive, 16, &middle());
    add_change_file(&archive, 17, &[change(18, &[(1, first_page(7, 1))])], 20, &last());
    assert_eq!(verify(&archive), [""; 0]);
    (directory, archive)
}

#[test]
fn every_index_and_time_gives_the_state_of_that_moment() {
    let (_directory, archive) = example();
    let states = [
        (10, vec![1, 2], 10),
        (11, vec![1, 2], 10),
        (12, vec![1, 4], 12),
        (15, vec![6, 4, 5], 15),
        (17, vec![6, 4, 5], 16),
        (18, vec![7], 18),
        (20, vec![7], 18),
    ];
    for (index, pages, last) in states {
        let expected = (pages, last);
        assert_eq!(restore(&archive, RestoreTarget::Index(index)).unwrap(), expected, "index {index}");
        let time_ms = (at_index(index).time_ms + 999).min(at_index(20).time_ms);
        assert_eq!(restore(&archive, RestoreTarget::Time(time_ms)).unwrap(), expected, "time of {index}");
    }
    let too_late = restore(&archive, RestoreTarget::Time(at_index(20).time_ms + 1));
    assert!(render(&too_late.unwrap_err()).contains("the backup ends at"));
    assert_eq!(restore(&archive, RestoreTarget::Time(u64::MAX)).unwrap(), (vec![7], 18));
    assert!(
        render(&restore(&archive, RestoreTarget::Index(21)).unwrap_err()).contains("it ends with index 20")
    );
    assert!(
        render(&restore(&archive, RestoreTarget::Index(9)).unwrap_err())
            .contains("begins later, with index 10")
    );
}

#[test]
fn a_damaged_file_is_named_and_never_a_state() {
    let (_directory, archive) = example();
    let BackupContents { base_backups: copies, change_files, .. } = archive.contents().unwrap();
    let names =
        [(copies[0].base_backup_name(), 15), (change_files[0].name(), 12), (change_files[1].name(), 18)];
    for (name, index) in names {
        let path = archive.path(&name);
        let sound = fs::read(&path).unwrap();
        let step = (sound.len() / 97).max(1);
        for place in (0..sound.len()).step_by(step) {
            let mut flipped = sound.clone();
            flipped[place] ^= 1;
            for damaged in [&flipped[..], &sound[..place], &sound[..sound.len() - 16]] {
                fs::write(&path, damaged).unwrap();
                let problem = render(&restore(&archive, RestoreTarget::Index(index)).unwrap_err());
                assert!(problem.contains(&name) && problem.contains("damaged"), "byte {place}: {problem}");
                assert_eq!(verify(&archive), [problem]);
            }
        }
        fs::write(&path, sound).unwrap();
        restore(&archive, RestoreTarget::Index(index)).unwrap();
    }
}

#[test]
fn an_older_base_backup_takes_the_place_of_a_damaged_one() {
    let (_directory, archive) = example();
    fs::write(archive.path(&at_index(16).base_backup_name()), "damaged").unwrap();
    assert_eq!(restore(&archive, RestoreTarget::Index(17)).unwrap(), (vec![6, 4, 5], 15));
    assert_eq!(verify(&archive).len(), 1);
}

#[test]
fn files_of_another_history_are_found_although_their_checksums_are_right() {
    let (_directory, archive) = example();
    let other = [first_page(9, 2), page(8)];
    let change_file = add_change_file(&archive, 20, &[change(21, &[(1, first_page(9, 2))])], 21, &other);
    let problem = render(&restore(&archive, RestoreTarget::Index(21)).unwrap_err());
    assert!(problem.contains(&change_file.name()) && problem.contains("does not continue"), "{problem}");
    assert_eq!(verify(&archive), [problem]);
    archive.remove_change_file(change_file).unwrap();
    add_copy(&archive, 13, &other);
    assert!(verify(&archive)[0].contains(&at_index(13).base_backup_name()));
}

#[test]
fn pages_that_were_removed_come_back_as_zeros() {
    let (_directory, archive) = example();
    let pages = [first_page(8, 3), page(0), page(9)];
    add_change_file(&archive, 20, &[change(21, &[(1, pages[0]), (3, pages[2]), (5, page(1))])], 21, &pages);
    assert_eq!(restore(&archive, RestoreTarget::Index(21)).unwrap(), (vec![8, 0, 9], 21));
}

#[test]
fn a_gap_is_never_skipped() {
    let (_directory, archive) = example();
    archive.remove_change_file(archive.contents().unwrap().change_files[0]).unwrap();
    let time_of = |index| RestoreTarget::Time(at_index(index).time_ms);
    let cases = [
        (RestoreTarget::Index(15), "a gap between index 10 "),
        (time_of(12), "a gap between index 10 "),
        (RestoreTarget::Index(18), "a gap after index 16 "),
        (time_of(17), "a gap after index 16 "),
        (RestoreTarget::Time(u64::MAX), "use --index 16"),
    ];
    for (target, text) in cases {
        let problem = render(&restore(&archive, target).unwrap_err());
        assert!(problem.contains(text), "{problem}");
    }
    assert_eq!(restore(&archive, RestoreTarget::Index(16)).unwrap(), (vec![6, 4, 5], 16));
    assert_eq!(restore(&archive, time_of(10)).unwrap(), (vec![1, 2], 10));
    add_copy(&archive, 19, &last());
    assert_eq!(restore(&archive, RestoreTarget::Time(u64::MAX)).unwrap(), (vec![7], 19));
    let gaps = archive.contents().unwrap().gaps();
    let gaps: Vec<_> = gaps.iter().map(|gap| (gap.after.index(), gap.before.index(), gap.is_open)).collect();
    assert_eq!(gaps, [(10, 16, false), (16, 19, false)]);
}

#[test]
fn change_files_may_overlap() {
    let (_directory, archive) = example();
    add_change_file(&archive, 12, &[change(15, &[(3, page(5)), (1, first_page(6, 3))])], 16, &middle());
    add_change_file(&archive, 10, &[], 11, &[first_page(1, 2), page(2)]);
    for (index, pages) in [(12, vec![1, 4]), (15, vec![6, 4, 5]), (20, vec![7])] {
        assert_eq!(restore(&archive, RestoreTarget::Index(index)).unwrap().0, pages, "index {index}");
    }
    assert_eq!((verify(&archive), archive.contents().unwrap().gaps()), (vec![], vec![]));
}

/// Notes the indexes of the commits that it gets, as an undo would act on them.
#[derive(Default)]
struct Recorder(Vec<u64>);

impl CommitReader for Recorder {
    fn begin_commit(&mut self, head: &ChangeHeader, is_new: bool) -> Result<bool> {
        self.0.extend(is_new.then_some(head.index));
        Ok(false)
    }
}

impl SequenceReader for Recorder {
    const IS_IRREVOCABLE: bool = true;

    fn note_damage(&mut self, _: &str, _: Point, _: anyhow::Error) -> Result<()> {
        Ok(())
    }
}

#[test]
fn every_reader_gets_the_same_commits_whichever_files_are_damaged() {
    let state = |index: u64| [first_page(1, 2), page(index as u8)];
    let ranges = [(10, 11), (11, 12), (12, 13), (10, 13)];
    for damaged in 0..1 << ranges.len() {
        let directory = tempfile::tempdir().unwrap();
        let archive = write(directory.path().to_str().unwrap(), "app").unwrap();
        add_copy(&archive, 10, &state(10));
        let is_intact = |number: usize| damaged >> number & 1 == 0;
        for (number, (after, end)) in ranges.into_iter().enumerate() {
            let changes =
                Vec::from_iter((after + 1..=end).map(|index| change(index, &[(2, state(index)[1])])));
            let path = archive.path(&add_change_file(&archive, after, &changes, end, &state(end)).name());
            if !is_intact(number) {
                let content = fs::read(&path).unwrap();
                fs::write(path, &content[..content.len() - 1]).unwrap();
            }
        }
        let count = if is_intact(3) { 3 } else { (0..3).take_while(|number| is_intact(*number)).count() };
        let expected = Vec::from_iter((11..).take(count));
        let is_restored = |index: &u64| {
            let restored = restore(&archive, RestoreTarget::Index(*index));
            restored.inspect(|found| assert_eq!(found.0, [1, *index as u8])).is_ok()
        };
        assert_eq!(Vec::from_iter((11..=13).filter(is_restored)), expected, "{damaged:04b}");
        let contents = archive.contents().unwrap();
        let mut sequence = CommitSequence::new(&archive, &contents);
        let mut recorder = Recorder::default();
        assert!(sequence.skip_gap(&mut recorder).unwrap());
        assert!(sequence.advance(RestoreTarget::Index(u64::MAX), &mut recorder).unwrap().is_continue());
        assert_eq!(recorder.0, expected, "{damaged:04b}");
        assert_eq!(verify(&archive).len() as u32, u32::count_ones(damaged), "{damaged:04b}");
    }
}

#[test]
fn a_pause_counts_as_at_most_a_quarter_of_the_retention() {
    let since_day = |days: &[u64], now: u64| {
        let mut contents = BackupContents::default();
        contents.runs_ms.extend(days.iter().map(|day| day * DAY_MS));
        contents.kept_since_ms(8 * DAY_MS, now * DAY_MS) / DAY_MS
    };
    let daily = Vec::from_iter(10..=30);
    assert_eq!([30, 31, 32, 33, 400].map(|now| since_day(&daily, now)), [22, 23, 24, 24, 24]);
    assert_eq!(since_day(&daily, 20), 12, "later times are from a wrong clock");
    assert_eq!(since_day(&[7, 14, 21, 28, 35], 35), 12, "four weekly runs");
    assert_eq!(since_day(&[30], 400), 24);
}

#[test]
fn a_change_file_that_a_running_backup_replaces_is_found_under_its_new_name() {
    let (_directory, archive) = example();
    let quiet = add_change_file(&archive, 20, &[], 25, &last());
    let listed = archive.contents().unwrap();
    add_change_file(&archive, 20, &[], 30, &last());
    archive.remove_change_file(quiet).unwrap();
    let file = tempfile::tempfile().unwrap();
    assert_eq!(archive.restore(&listed, RestoreTarget::Time(u64::MAX), &file).unwrap().index, 18);
    assert_eq!(archive.verify(&listed, |_| ()).unwrap(), Vec::<String>::new());
}

#[test]
fn a_place_has_one_writer_one_database_and_a_known_version() {
    let (directory, archive) = example();
    let path = archive.location().to_owned();
    let refusal = |path: &str, database| render(&write(path, database).err().unwrap());
    assert!(refusal(&path, "app").contains("another backup"));
    let incomplete = archive.path("changes.partial");
    fs::write(&incomplete, "left by a crash").unwrap();
    drop(archive);
    assert!(refusal(&path, "other").contains("\"app\""));
    drop(write(&path, "app").unwrap());
    assert!(!incomplete.exists());
    assert!(refusal(directory.path().to_str().unwrap(), "app").contains("other files"));
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1, "a refused place gets no file");
    for version in ["4\n", "0", ""] {
        fs::write(format!("{path}/format"), version).unwrap();
        assert!(refusal(&path, "app").contains("knows the versions 1 to 3"));
        assert!(
            open_one(&path, None)
                .is_err_and(|problem| render(&problem).contains("knows the versions 1 to 3"))
        );
    }
}

#[test]
fn a_new_place_may_have_what_file_systems_and_failed_starts_leave() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    fs::create_dir(format!("{path}/lost+found")).unwrap();
    [".keep", "database.partial"].iter().for_each(|name| fs::write(format!("{path}/{name}"), "").unwrap());
    drop(write(path, "mistyped").unwrap());
    drop(write(path, "app").unwrap());
    assert_eq!(open_one(path, None).unwrap().database(), "app");
}

#[test]
fn only_what_no_kept_state_needs_is_removed() {
    let (_directory, archive) = example();
    assert_eq!(archive.prune_checked(at_index(9).time_ms).unwrap(), 0, "there is no older copy");
    assert_eq!(
        archive.prune_checked(at_index(15).time_ms).unwrap(),
        0,
        "the changes after the first copy are needed"
    );
    assert_eq!(
        archive.prune_checked(at_index(16).time_ms + DAY_MS).unwrap(),
        1,
        "the change file has a change after the base backup"
    );
    for (index, pages) in [(16, vec![6, 4, 5]), (18, vec![7])] {
        assert_eq!(restore(&archive, RestoreTarget::Index(index)).unwrap().0, pages);
    }
    assert_eq!((verify(&archive), archive.contents().unwrap().gaps()), (vec![], vec![]));
}

#[test]
fn without_a_new_base_backup_an_old_one_is_removed_only_if_the_next_one_is_sound() {
    let (_directory, archive) = example();
    let path = archive.path(&at_index(16).base_backup_name());
    let sound = fs::read(&path).unwrap();
    fs::write(&path, &sound[..sound.len() - 1]).unwrap();
    assert_eq!(archive.prune_checked(u64::MAX).unwrap(), 0);
    assert_eq!(restore(&archive, RestoreTarget::Index(18)).unwrap(), (vec![7], 18));
    fs::write(&path, sound).unwrap();
    assert_eq!([archive.prune_checked(u64::MAX).unwrap(), archive.prune_checked(u64::MAX).unwrap()], [1, 0]);
    assert_eq!(restore(&archive, RestoreTarget::Index(18)).unwrap(), (vec![7], 18));
}

#[test]
fn the_time_after_a_deletion_is_no_gap_and_needs_older_files_only_if_change_files_lead_through_it() {
    let (_directory, archive) = example();
    archive.add_deletion(at_index(20)).unwrap();
    assert_eq!(archive.contents().unwrap().deletion(), Some(at_index(20)));
    add_copy(&archive, 30, &middle());
    let contents = archive.contents().unwrap();
    assert_eq!((contents.deletion(), contents.gaps()), (None, vec![]));
    assert!(
        render(&restore(&archive, RestoreTarget::Index(25)).unwrap_err()).contains("was deleted by index 20")
    );
    let oldest = |index| archive.contents().unwrap().oldest_needed(at_index(index).time_ms).unwrap().index();
    assert_eq!([oldest(19), oldest(20)], [16, 30]);
    add_change_file(&archive, 20, &[], 30, &last());
    assert_eq!([oldest(20), oldest(30)], [16, 30]);
}

#[test]
fn a_closed_backup_is_restored_and_never_continued() {
    let (_directory, archive) = example();
    let location = archive.location().to_owned();
    fs::write(archive.path("closed"), "another history").unwrap();
    drop(archive);
    assert_eq!(render(&write(&location, "app").err().unwrap()), "another history");
    assert_eq!(
        restore(&open_one(&location, None).unwrap(), RestoreTarget::Index(18)).unwrap(),
        (vec![7], 18)
    );
}
