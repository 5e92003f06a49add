use super::*;
use crate::raft::{ConfiguredServer, RaftRole, ServerId};
use crate::store::testing::test_fs::TestFs;
use crate::store::{AutoRecovery, LoadedState};
use std::fs::{self, Permissions};
use std::os::unix::fs::symlink;

fn configuration() -> Configuration {
    let server =
        ConfiguredServer { id: ServerId(1), address: "127.0.0.1:21001".into(), role: RaftRole::Voter };
    Configuration { servers: vec![server] }
}

fn error(path: &Path) -> String {
    DataDirectory::open(path).err().expect("a refusal").to_string()
}

fn load(path: &Path) -> Result<LoadedState, Error> {
    DataDirectory::open(path)?.lock()?.load(AutoRecovery::On)
}

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn bootstrapped() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut locked = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
    locked.bootstrap(&configuration()).unwrap();
    assert_eq!(locked.metadata().term, Term(1));
    dir
}

#[test]
fn unusable_directories_are_refused_in_the_words_of_the_c_library() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let shown = |name: &str| path(name).display().to_string();
    fs::write(path("file"), "").unwrap();
    fs::create_dir(path("read-only")).unwrap();
    fs::set_permissions(path("read-only"), Permissions::from_mode(0o555)).unwrap();
    symlink(path("loop"), path("loop")).unwrap();
    let long = "x".repeat(256);
    for (name, expected) in [
        ("absent", format!("raft_init(): io: directory '{}' does not exist", shown("absent"))),
        ("file", format!("raft_init(): io: path '{}' is not a directory", shown("file"))),
        ("file/below", format!("raft_init(): io: path '{}' is not a directory", shown("file/below"))),
        ("read-only", format!("raft_init(): io: directory '{}' is not writable", shown("read-only"))),
        (
            "loop",
            format!("raft_init(): io: can't stat '{}': too many symbolic links encountered", shown("loop")),
        ),
        (&long, format!("raft_init(): io: can't stat '{}': name too long", shown(&long))),
    ] {
        assert_eq!(error(&path(name)), expected);
    }
    let denied = Error::DirectoryNotAccessible("/a/b".into());
    assert_eq!(denied.to_string(), "raft_init(): io: can't access directory '/a/b'");
}

#[test]
fn a_directory_below_one_without_search_permission_is_not_accessible() {
    let dir = tempfile::tempdir().unwrap();
    let below = dir.path().join("below");
    fs::set_permissions(dir.path(), Permissions::from_mode(0o600)).unwrap();
    let open = || {
        // Permissions do not bind root, so this one thread becomes another user.
        if rustix::process::geteuid().is_root() {
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65534)).unwrap();
        }
        DataDirectory::open(&below).err()
    };
    let refusal = std::thread::scope(|scope| scope.spawn(open).join().unwrap());
    assert_eq!(refusal, Some(Error::DirectoryNotAccessible(below)));
}

#[test]
fn a_path_of_894_bytes_is_the_longest() {
    let longest = format!("/{}", "x/".repeat(500))[..DATA_DIR_PATH_MAX].to_owned();
    assert!(error(Path::new(&longest)).ends_with("does not exist"));
    let longer = format!("{longest}x");
    assert_eq!(error(Path::new(&longer)), "raft_uv_init(): directory path too long");
}

#[test]
fn checking_a_directory_that_needs_no_tidying_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    DataDirectory::open(dir.path()).unwrap();
    assert_eq!(names(dir.path()), [] as [&str; 0]);
}

#[test]
fn temporary_files_are_removed_and_all_others_kept() {
    let dir = tempfile::tempdir().unwrap();
    let foreign = format!("tmp-{}", "x".repeat(200));
    for name in ["tmp-1", "snapshot-1-5-3", "snapshot-1-6-3.meta", "open-", "info.yaml", &foreign] {
        fs::write(dir.path().join(name), "x").unwrap();
    }
    // This directory belongs to the disk mode of the C library.
    fs::create_dir(dir.path().join("database")).unwrap();
    DataDirectory::open(dir.path()).unwrap();
    let mut expected = ["database", "dqlite-lock", "info.yaml", "open-", "snapshot-1-5-3", &foreign];
    expected.sort();
    assert_eq!(names(dir.path()), expected);
}

#[test]
fn a_directory_in_use_is_not_tidied_and_cannot_be_locked() {
    let dir = tempfile::tempdir().unwrap();
    let directory = DataDirectory::open(dir.path()).unwrap();
    let held = directory.lock().unwrap();
    fs::write(dir.path().join("tmp-1"), "x").unwrap();
    let other = DataDirectory::open(dir.path()).unwrap();
    assert_eq!(other.lock().err().unwrap().to_string(), "couldn't lock the raft directory");
    assert_eq!(names(dir.path()), ["dqlite-lock", "tmp-1"]);
    drop(held);
    other.lock().unwrap();
    assert_eq!(names(dir.path()), ["dqlite-lock"]);
}

/// A child process inherits open files until it executes its program.
#[test]
fn a_directory_is_free_once_it_is_dropped_whoever_inherited_the_lock() {
    let dir = tempfile::tempdir().unwrap();
    let lock = lock(dir.path()).unwrap();
    let inherited = lock.0.try_clone().unwrap();
    assert!(super::lock(dir.path()).is_err());
    drop(lock);
    super::lock(dir.path()).unwrap();
    drop(inherited);
}

#[test]
fn metadata_written_between_check_and_lock_is_seen() {
    let dir = tempfile::tempdir().unwrap();
    let directory = DataDirectory::open(dir.path()).unwrap();
    RaftMetadata::default().write(&Disk, dir.path(), Term(4), Some(ServerId(2))).unwrap();
    let metadata = directory.lock().unwrap().metadata();
    assert_eq!((metadata.term, metadata.voted_for), (Term(4), Some(ServerId(2))));
}

#[test]
fn a_new_directory_gets_the_files_of_the_c_library() {
    let dir = bootstrapped();
    assert_eq!(names(dir.path()), ["0000000000000001-0000000000000001", "dqlite-lock", "metadata1"]);
    for name in names(dir.path()) {
        let mode = fs::metadata(dir.path().join(&name)).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600, "{name}");
    }
    let words = |name: &str| -> Vec<u64> {
        let bytes = fs::read(dir.path().join(name)).unwrap();
        bytes.chunks(8).map(|word| u64::from_le_bytes(word.try_into().unwrap())).collect()
    };
    assert_eq!(words("metadata1"), [1, 1, 1, 0]);
    let segment = words("0000000000000001-0000000000000001");
    assert_eq!(segment[..5], [1, 0xb685_508d_86f9_992d, 1, 1, 0x28_0000_0003]);
    assert_eq!(segment.len(), 10);
}

#[test]
fn a_directory_is_bootstrapped_once() {
    let dir = bootstrapped();
    let before = fs::read(dir.path().join("0000000000000001-0000000000000001")).unwrap();
    let mut other = configuration();
    other.servers[0].address = "10.0.0.1:1".into();
    let mut locked = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
    locked.bootstrap(&other).unwrap();
    assert_eq!(fs::read(dir.path().join("0000000000000001-0000000000000001")).unwrap(), before);
    assert_eq!(locked.load(AutoRecovery::On).unwrap().entries.len(), 1);
}

#[test]
fn a_directory_with_a_term_and_no_log_is_not_bootstrapped() {
    // This is the state of a joining node without a log, or of one whose log was set aside.
    let dir = tempfile::tempdir().unwrap();
    RaftMetadata::default().write(&Disk, dir.path(), Term(1), None).unwrap();
    let mut locked = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
    locked.bootstrap(&configuration()).unwrap();
    assert_eq!(names(dir.path()), ["dqlite-lock", "metadata1"]);
}

#[test]
fn a_directory_with_any_part_of_a_log_and_no_term_is_not_bootstrapped() {
    for files in
        [&["0000000000000004-0000000000000006"][..], &["open-1"], &["snapshot-1-5-3", "snapshot-1-5-3.meta"]]
    {
        let dir = tempfile::tempdir().unwrap();
        files.iter().for_each(|name| fs::write(dir.path().join(name), "x").unwrap());
        let mut locked = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
        let before = names(dir.path());
        locked.bootstrap(&configuration()).unwrap();
        assert_eq!(names(dir.path()), before);
    }
}

#[test]
fn a_failed_bootstrap_says_why() {
    let dir = tempfile::tempdir().unwrap();
    let test_fs = TestFs::new();
    test_fs.fail("sync");
    let directory = DataDirectory::open_on(Arc::new(test_fs), dir.path()).unwrap();
    let error = directory.lock().unwrap().bootstrap(&configuration()).unwrap_err().to_string();
    assert!(error.starts_with("raft_bootstrap(): write the first segment in /"), "{error}");
}

#[test]
fn a_recovered_empty_directory_starts_with_any_id() {
    // The recovery of an empty directory leaves this state: a configuration of term 1 at index 1, and no
    // metadata.
    for bootstrap in [false, true] {
        let dir = bootstrapped();
        fs::remove_file(dir.path().join("metadata1")).unwrap();
        let mut locked = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
        if bootstrap {
            locked.bootstrap(&configuration()).unwrap();
        }
        let loaded = locked.load(AutoRecovery::On).unwrap();
        assert_eq!((loaded.term, loaded.voted_for, loaded.entries.len()), (Term(1), None, 1));
        drop(locked);
        let term = RaftMetadata::read(&Disk, dir.path()).unwrap().term;
        assert_eq!(term, Term(1), "the term is durable before the node uses it");
    }
}

fn write_log(dir: &Path, terms: &[u64]) {
    let payload = configuration().encode();
    let kind = |position| if position == 0 { EntryKind::Change } else { EntryKind::Command };
    let entries: Vec<_> = terms
        .iter()
        .enumerate()
        .map(|(position, term)| Entry { term: Term(*term), kind: kind(position), payload: payload.clone() })
        .collect();
    write_closed(&Disk, dir, Index(1), &entries).unwrap();
}

#[test]
fn a_server_whose_term_and_vote_were_lost_knows_it() {
    for (metadata, terms, is_lost) in [
        (None, &[1, 1][..], true),
        (None, &[2], true),
        (None, &[1], false),
        (Some(3), &[1, 3, 1], false),
        (Some(3), &[1, 4], true),
        (Some(3), &[4], true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        write_log(dir.path(), terms);
        if let Some(term) = metadata {
            RaftMetadata::default().write(&Disk, dir.path(), Term(term), None).unwrap();
        }
        let loaded = load(dir.path()).unwrap();
        let seen = (loaded.has_losses, loaded.term.0, loaded.voted_for);
        let term = terms.iter().copied().chain(metadata).max().unwrap();
        assert_eq!(seen, (is_lost, term, None), "metadata {metadata:?}, log {terms:?}");
        assert!(!load(dir.path()).unwrap().has_losses, "once");
    }
}

#[test]
fn a_loss_stays_known_if_the_start_that_found_it_fails_later() {
    for voters in [1, 2] {
        let dir = tempfile::tempdir().unwrap();
        let server =
            |id| ConfiguredServer { id: ServerId(id), address: format!("s{id}"), role: RaftRole::Voter };
        let payload = Configuration { servers: (1..=voters).map(server).collect() }.encode();
        let change = Entry { term: Term(2), kind: EntryKind::Change, payload };
        write_closed(&Disk, dir.path(), Index(1), &[change]).unwrap();
        assert!(load(dir.path()).unwrap().has_losses);
        let next = load(dir.path()).unwrap();
        assert_eq!((next.has_losses, next.has_amnesia), (false, voters > 1), "{voters} voters");
    }
}

#[test]
fn one_lost_file_of_metadata_may_have_had_the_last_vote() {
    for name in ["metadata1", "metadata2"] {
        let dir = tempfile::tempdir().unwrap();
        write_log(dir.path(), &[1, 1]);
        let mut metadata = RaftMetadata::default();
        (1..5).for_each(|term| metadata.write(&Disk, dir.path(), Term(term), Some(ServerId(2))).unwrap());
        assert!(!load(dir.path()).unwrap().has_losses);
        fs::remove_file(dir.path().join(name)).unwrap();
        let loaded = load(dir.path()).unwrap();
        assert!(loaded.has_losses && loaded.voted_for == Some(ServerId(2)), "{name}");
        assert!(!load(dir.path()).unwrap().has_losses, "once");
    }
}

#[test]
fn a_lock_that_cannot_be_opened_is_not_taken_for_a_running_node() {
    let dir = tempfile::tempdir().unwrap();
    let lock = dir.path().join("dqlite-lock");
    fs::create_dir(&lock).unwrap();
    let error = DataDirectory::open(dir.path()).unwrap().lock().err().unwrap().to_string();
    let reason = "Is a directory (os error 21)";
    assert_eq!(error, format!("couldn't lock the raft directory: open {}: {reason}", lock.display()));
}

#[test]
fn a_file_that_cannot_be_read_is_refused_by_name_and_not_set_aside() {
    let fixture =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/conformance/datadir/v1_18_6-snapshot-lz4");
    for prefix in ["metadata", "open-", "0", "snapshot-"] {
        let dir = tempfile::tempdir().unwrap();
        let mut tar = std::process::Command::new("tar");
        tar.arg("--zstd").arg("-xf").arg(fixture.join("data.tar.zst")).arg("-C").arg(dir.path());
        assert!(tar.status().expect("tar and zstd are installed by `make deps`").success());
        if prefix == "open-" {
            fs::write(dir.path().join("open-9"), [0; 16]).unwrap();
        }
        // The start reads only the newest snapshot, and the segments after it.
        let name = names(dir.path()).into_iter().rfind(|name| name.starts_with(prefix)).unwrap();
        fs::remove_file(dir.path().join(&name)).unwrap();
        // A directory cannot be read like a file, not even by root.
        fs::create_dir(dir.path().join(&name)).unwrap();
        let before = names(dir.path());
        let error = load(dir.path()).unwrap_err().to_string();
        assert!(error.contains(&name) && error.ends_with("Is a directory (os error 21)"), "{name}: {error}");
        assert_eq!(names(dir.path()), before, "{name}");
    }
}

#[test]
fn the_mark_of_an_unknown_past_is_set_and_removed_and_outlives_a_start() {
    let dir = tempfile::tempdir().unwrap();
    let mark = |unknown| {
        let directory = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
        set_amnesia_mark(&*directory.fs, &directory.path, unknown).unwrap();
        set_amnesia_mark(&*directory.fs, &directory.path, unknown).unwrap();
    };
    assert!(!load(dir.path()).unwrap().has_amnesia);
    mark(true);
    assert!(load(dir.path()).unwrap().has_amnesia);
    assert!(load(dir.path()).unwrap().has_amnesia);
    mark(false);
    assert!(!load(dir.path()).unwrap().has_amnesia);
}

#[test]
fn a_mark_of_an_unknown_past_that_cannot_be_examined_is_not_taken_for_absent() {
    let dir = bootstrapped();
    symlink(AMNESIA_MARK, dir.path().join(AMNESIA_MARK)).unwrap();
    let error = load(dir.path()).unwrap_err().to_string();
    assert!(error.contains("look at") && error.contains(AMNESIA_MARK), "{error}");
}
