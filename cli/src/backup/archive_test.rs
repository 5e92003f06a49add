use super::*;

const DAY_MS: u64 = 24 * 3600 * 1000;
const BEGIN_MS: u64 = 1_800_000_000_000;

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
    point(index, 1, BEGIN_MS + index * 1000)
}

fn add_copy(archive: &Archive, index: u64, pages: &[[u8; PAGE_SIZE]]) {
    let file = archive.path("copy.db");
    fs::write(&file, pages.concat()).unwrap();
    archive.add_copy(&file, at_index(index)).unwrap();
}

fn add_piece(archive: &Archive, after: u64, changes: &[Change], end: u64) -> Piece {
    let mut piece = archive.begin_piece(after).unwrap();
    changes.iter().for_each(|change| piece.add(change, at_index(change.position.index).time_ms).unwrap());
    piece.finish(archive, at_index(end)).unwrap()
}

/// Returns the first byte of each page of a state, and its index.
fn restore(archive: &Archive, target: Target) -> Result<(Vec<u8>, u64), String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let restored = archive.restore(target, file.as_file())?;
    let content = fs::read(file.path()).unwrap();
    assert!(content.len().is_multiple_of(PAGE_SIZE));
    Ok((content.chunks(PAGE_SIZE).map(|page| page[0]).collect(), restored.index))
}

/// A backup with a copy of index 10, changes 12, 15 and 18, and a copy of index 16.
fn example() -> (tempfile::TempDir, Archive) {
    let directory = tempfile::tempdir().unwrap();
    let archive = Archive::write(directory.path().join("backup").to_str().unwrap(), "app").unwrap();
    add_copy(&archive, 10, &[first_page(1, 2), page(2)]);
    let changes =
        [change(12, &[(2, page(3)), (2, page(4))]), change(15, &[(3, page(5)), (1, first_page(6, 3))])];
    add_piece(&archive, 10, &changes, 17);
    add_copy(&archive, 16, &[first_page(6, 3), page(4), page(5)]);
    add_piece(&archive, 17, &[change(18, &[(1, first_page(7, 1))])], 20);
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
        let expected = Ok((pages, last));
        assert_eq!(restore(&archive, Target::Index(index)), expected, "index {index}");
        assert_eq!(
            restore(&archive, Target::Time(at_index(index).time_ms + 999)),
            expected,
            "time of {index}"
        );
    }
    assert_eq!(restore(&archive, Target::Time(u64::MAX)), Ok((vec![7], 18)));
    assert!(restore(&archive, Target::Index(21)).unwrap_err().contains("ends, or has a gap, at index 20"));
    assert!(restore(&archive, Target::Index(9)).unwrap_err().contains("begins later, with index 10"));
}

#[test]
fn a_damaged_file_is_named_and_never_a_state() {
    let (_directory, archive) = example();
    let Contents { copies, pieces } = archive.contents().unwrap();
    let names = [(copies[0].copy_name(), 15), (pieces[0].name(), 12), (pieces[1].name(), 18)];
    for (name, index) in names {
        let path = archive.path(&name);
        let sound = fs::read(&path).unwrap();
        let step = (sound.len() / 97).max(1);
        for place in (0..sound.len()).step_by(step) {
            let mut flipped = sound.clone();
            flipped[place] ^= 1;
            for damaged in [&flipped[..], &sound[..place]] {
                fs::write(&path, damaged).unwrap();
                let problem = restore(&archive, Target::Index(index)).unwrap_err();
                assert!(problem.contains(&name) && problem.contains("damaged"), "byte {place}: {problem}");
            }
        }
        fs::write(&path, sound).unwrap();
        restore(&archive, Target::Index(index)).unwrap();
    }
}

#[test]
fn a_gap_is_never_skipped() {
    let (_directory, archive) = example();
    let first = archive.contents().unwrap().pieces[0];
    fs::remove_file(archive.path(&first.name())).unwrap();
    let problem = restore(&archive, Target::Index(15)).unwrap_err();
    assert!(problem.contains("gap, at index 10"), "{problem}");
    let problem = restore(&archive, Target::Index(18)).unwrap_err();
    assert!(problem.contains("gap, at index 16"), "{problem}");
    assert_eq!(restore(&archive, Target::Index(16)), Ok((vec![6, 4, 5], 16)));
}

#[test]
fn pieces_may_overlap() {
    let (_directory, archive) = example();
    add_piece(&archive, 12, &[change(15, &[(3, page(5)), (1, first_page(6, 3))])], 16);
    add_piece(&archive, 10, &[], 11);
    for (index, pages) in [(12, vec![1, 4]), (15, vec![6, 4, 5]), (20, vec![7])] {
        assert_eq!(restore(&archive, Target::Index(index)).unwrap().0, pages, "index {index}");
    }
}

#[test]
fn a_backup_continues_behind_its_last_piece_and_cleans_up_what_a_crash_has_left() {
    let (directory, archive) = example();
    let path = format!("{}/backup", directory.path().display());
    assert!(Archive::write(&path, "app").is_err_and(|problem| problem.contains("another backup")));
    add_copy(&archive, 30, &[first_page(8, 1)]);
    archive.begin_piece(20).unwrap().add(&change(25, &[]), 0).unwrap();
    drop(archive);
    assert!(Archive::write(&path, "other").is_err_and(|problem| problem.contains("\"app\"")));
    let archive = Archive::write(&path, "app").unwrap();
    assert!(!archive.path("changes.partial").exists());
    assert_eq!(archive.contents().unwrap().end(), Some(at_index(20)), "the copy does not hide a gap");
    assert!(
        Archive::write(directory.path().to_str().unwrap(), "app")
            .is_err_and(|problem| problem.contains("other files"))
    );
}

#[test]
fn quiet_times_take_one_file() {
    let (_directory, archive) = example();
    let mut quiet = None;
    for (after, index) in [(20, 20), (20, 25), (25, 40)] {
        quiet = Some(archive.advance(after, quiet, at_index(index)).unwrap());
    }
    assert_eq!(archive.contents().unwrap().pieces.len(), 3);
    add_piece(&archive, 40, &[change(41, &[(1, first_page(9, 1))])], 41);
    assert_eq!(restore(&archive, Target::Index(39)), Ok((vec![7], 18)));
    assert_eq!(restore(&archive, Target::Index(41)), Ok((vec![9], 41)));
    archive.advance(50, quiet, at_index(60)).unwrap();
    assert!(restore(&archive, Target::Index(55)).unwrap_err().contains("gap, at index 41"));
    add_copy(&archive, 70, &[first_page(1, 1)]);
    let end = Point { time_ms: BEGIN_MS + DAY_MS, ..at_index(70) };
    archive.advance(70, None, end).unwrap();
    let file = tempfile::tempfile().unwrap();
    assert_eq!(archive.restore(Target::Time(u64::MAX), &file).unwrap().known_ms, end.time_ms);
}

#[test]
fn only_what_no_kept_state_needs_is_removed() {
    let (_directory, archive) = example();
    assert_eq!(archive.prune(at_index(9).time_ms), Ok(0), "there is no older copy");
    assert_eq!(archive.prune(at_index(15).time_ms), Ok(0), "the changes behind the first copy are needed");
    assert_eq!(archive.prune(at_index(16).time_ms + DAY_MS), Ok(1), "the piece has a change behind the copy");
    for (index, pages) in [(16, vec![6, 4, 5]), (18, vec![7])] {
        assert_eq!(restore(&archive, Target::Index(index)).unwrap().0, pages);
    }
}

#[test]
fn times_are_written_as_they_are_read() {
    let time_ms = parse_utc("2027-01-31 14:05:07.250").unwrap();
    assert_eq!(utc(time_ms), "2027-01-31 14:05:07.250");
    assert_eq!(parse_utc("2027-01-31T15:05:07.250+01:00"), Ok(time_ms));
    assert!(parse_utc("now").unwrap() > BEGIN_MS / 2);
    assert!(parse_utc("yesterday").is_err() && parse_utc("1960-01-01").is_err());
}

#[test]
fn changes_behind_a_gap_need_a_new_copy() {
    let (_directory, archive) = example();
    let base = || archive.contents().unwrap().base();
    assert_eq!(base(), Some(at_index(16)));
    add_piece(&archive, 30, &[], 35);
    assert_eq!(base(), None);
    add_copy(&archive, 32, &[first_page(1, 1)]);
    assert_eq!(base(), Some(at_index(32)));
}

#[test]
fn a_closed_backup_is_restored_and_never_continued() {
    let (_directory, archive) = example();
    let location = archive.location.clone();
    archive.close("another history").unwrap();
    drop(archive);
    assert_eq!(Archive::write(&location, "app").err().unwrap(), "another history");
    assert_eq!(restore(&Archive::open(&location).unwrap(), Target::Index(18)), Ok((vec![7], 18)));
}
