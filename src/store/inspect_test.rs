use super::*;
use crate::raft::{ConfiguredServer, RaftRole, ServerId};
use crate::store::DataDirectory;
use crate::store::directory::AMNESIA_MARK;
use crate::store::load::tests::{Built, TORN, ZEROS};

fn names(path: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn an_inspection_changes_nothing_and_creates_no_lock() {
    let dir = tempfile::tempdir().unwrap();
    for (name, content) in
        [("tmp-x", &b"x"[..]), ("open-1", &[0; 16]), ("metadata1", b"short"), ("mine", b"")]
    {
        fs::write(dir.path().join(name), content).unwrap();
    }
    let before = names(dir.path());
    let found = DirectoryInspection::of(dir.path()).unwrap();
    assert_eq!(names(dir.path()), before);
    assert!(!found.has_lock_file && found.is_new());
    let kinds: Vec<FileKind> = found.files.iter().map(|file| file.kind).collect();
    let unused = FileKind::OpenSegment { entries: Some(0), is_torn: false };
    assert_eq!(kinds, [FileKind::Metadata, FileKind::Foreign, unused, FileKind::Unfinished]);
}

#[test]
fn a_directory_in_use_is_not_inspected() {
    let dir = tempfile::tempdir().unwrap();
    let lock = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
    assert_eq!(DirectoryInspection::of(dir.path()).unwrap_err(), Error::Locked);
    drop(lock);
    assert!(DirectoryInspection::of(dir.path()).unwrap().has_lock_file);
}

#[test]
fn the_configuration_in_force_is_told() {
    let dir = tempfile::tempdir().unwrap();
    let server =
        |id| ConfiguredServer { id: ServerId(id), address: format!("a:{id}"), role: RaftRole::Voter };
    let configuration = |id| Configuration { servers: vec![server(id)] };
    let mut directory = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
    directory.bootstrap(&configuration(1)).unwrap();
    directory.recover(&configuration(2), AutoRecovery::On).unwrap();
    drop(directory);
    let contents = DirectoryInspection::of(dir.path()).unwrap().contents.unwrap();
    assert_eq!(contents.configuration, Some((Index(2), configuration(2))));
    assert!(!contents.is_lossy());
}

#[test]
fn a_lock_file_that_cannot_be_opened_is_not_taken_for_a_missing_one() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join(LOCK_NAME)).unwrap();
    assert!(matches!(DirectoryInspection::of(dir.path()), Err(Error::Lock(_))));
}

#[test]
fn a_directory_with_a_term_or_a_log_is_not_new() {
    let only_term = Built::new();
    let only_log = Built::bootstrapped();
    fs::remove_file(only_log.path().join("metadata1")).unwrap();
    for dir in [only_term, only_log] {
        assert!(!DirectoryInspection::of(dir.path()).unwrap().is_new());
    }
}

#[test]
fn the_kind_of_each_file_is_told() {
    let dir = Built::new().open(1, 1..=2, TORN).file("open-2", TORN);
    let empty = ["corrupt-1-open-1", LOCK_NAME, AMNESIA_MARK, "snapshot-1-5-3"];
    let dir = empty.into_iter().fold(dir, |dir, name| dir.file(name, b""));
    let kinds: Vec<_> =
        DirectoryInspection::of(dir.path()).unwrap().files.iter().map(|file| file.kind).collect();
    let expected = [
        FileKind::SetAside,
        FileKind::Lock,
        FileKind::Metadata,
        FileKind::OpenSegment { entries: Some(2), is_torn: true },
        FileKind::OpenSegment { entries: None, is_torn: false },
        FileKind::AmnesiaMark,
        FileKind::Unfinished,
    ];
    assert_eq!(kinds, expected);
}

#[test]
fn files_that_a_start_would_set_aside_are_told_with_their_entries() {
    let name = "0000000000000004-0000000000000006";
    let dir = Built::bootstrapped().closed(4, 6).damage(name, 30).open(1, 7..=8, TORN);
    let contents = DirectoryInspection::of(dir.path()).unwrap().contents.unwrap();
    assert_eq!(contents.set_aside, [(name.to_owned(), Some(3)), ("open-1".to_owned(), Some(2))]);
    assert!(contents.is_lossy() && contents.torn.is_empty());
}

#[test]
fn a_torn_write_is_a_loss_unless_a_snapshot_has_replaced_the_log() {
    for (dir, torn) in [
        (Built::bootstrapped().open(1, 4..=5, ZEROS), &[][..]),
        (Built::bootstrapped().open(1, 4..=5, TORN), &["open-1"]),
        (Built::bootstrapped().torn(1), &["open-1"]),
        (Built::bootstrapped().closed(4, 9).open(1, 10..=11, TORN).snapshot(2, 6, 1), &[]),
    ] {
        let contents = DirectoryInspection::of(dir.path()).unwrap().contents.unwrap();
        assert_eq!(contents.torn, torn);
        assert_eq!(contents.is_lossy(), !torn.is_empty());
    }
}

#[test]
fn a_change_that_the_snapshot_contains_is_not_decoded_again() {
    // The payload of the first entry is no configuration.
    let dir = Built::new().closed(1, 3).snapshot(1, 3, 1);
    let contents = DirectoryInspection::of(dir.path()).unwrap().contents.unwrap();
    assert_eq!(contents.configuration.unwrap().1, contents.snapshot.unwrap().0.configuration);
}
