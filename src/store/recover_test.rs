use super::*;
use crate::config::FORCED_TERM_STEP;
use crate::raft::{ConfiguredServer, RaftRole, ServerId};
use crate::store::testing::crash_fs::{CrashFs, Model, Random, files};
use parking_lot::Mutex;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

fn server(id: u64, role: RaftRole) -> ConfiguredServer {
    ConfiguredServer { id: ServerId(id), address: format!("10.0.0.{id}:9000"), role }
}

fn forced() -> Configuration {
    Configuration {
        servers: vec![server(7, RaftRole::Voter), server(8, RaftRole::Standby), server(9, RaftRole::Spare)],
    }
}

fn entry(term: u64, kind: EntryKind) -> Entry {
    let first = Configuration { servers: vec![server(1, RaftRole::Voter)] };
    let payload = if kind == EntryKind::Change { first.encode() } else { vec![0; 16].into() };
    Entry { term: Term(term), kind, payload }
}

fn locked(path: &Path) -> LockedDirectory {
    DataDirectory::open(path).unwrap().lock().unwrap()
}

/// Creates a log with entries of these terms, and metadata with this term and a vote.
fn written(terms: &[u64], metadata_term: u64) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut directory = locked(dir.path());
    let kind = |position| if position == 0 { EntryKind::Change } else { EntryKind::Command };
    let entries: Vec<_> = terms.iter().enumerate().map(|(at, term)| entry(*term, kind(at))).collect();
    write_closed(&*directory.fs, dir.path(), Index(1), &entries).unwrap();
    let fs = Arc::clone(&directory.fs);
    directory.metadata.write(&*fs, dir.path(), Term(metadata_term), Some(ServerId(3))).unwrap();
    dir
}

fn last_entry(path: &Path) -> (u64, u64) {
    let (index, term) = DataDirectory::open(path).unwrap().last_entry(AutoRecovery::On).unwrap();
    (index.0, term.0)
}

fn recover(path: &Path) -> ForcedEntry {
    locked(path).recover(&forced(), AutoRecovery::On).unwrap()
}

#[test]
fn a_forced_configuration_is_the_last_entry_in_a_term_far_above_the_log() {
    let dir = written(&[1, 2, 4], 6);
    let term = Term(4 + FORCED_TERM_STEP);
    assert_eq!(recover(dir.path()), ForcedEntry { index: Index(4), term });

    let loaded = locked(dir.path()).load(AutoRecovery::Off).unwrap();
    assert_eq!((loaded.term, loaded.voted_for), (term, None), "nobody was voted for in that term");
    let last = loaded.entries.last().unwrap();
    assert_eq!((last.term, last.kind), (term, EntryKind::Change));
    assert_eq!(Configuration::decode(last.payload.clone()).unwrap(), forced());
    assert_eq!(loaded.entries.len(), 4);
}

/// Appends a configuration in a closed segment of its own, as a recovery by C dqlite does.
fn append_forced(path: &Path, index: u64, term: u64) {
    write_closed(&*locked(path).fs, path, Index(index), &[entry(term, EntryKind::Change)]).unwrap();
}

fn set_term(path: &Path, term: u64) {
    let mut directory = locked(path);
    let fs = Arc::clone(&directory.fs);
    directory.metadata.write(&*fs, path, Term(term), None).unwrap();
}

#[test]
fn a_repeated_recovery_replaces_the_entries_of_earlier_ones_whoever_has_written_them() {
    for highest in [1, 4] {
        let once = highest + FORCED_TERM_STEP;
        let twice = once + FORCED_TERM_STEP;
        for earlier in [&[once][..], &[1], &[1, 1], &[once, twice], &[1, once, 1]] {
            let dir = written(&[1, highest], twice);
            for (index, term) in (3..).zip(earlier) {
                append_forced(dir.path(), index, *term);
            }
            let found = inspect::DirectoryInspection::of_on(&crate::store::fs::Disk, dir.path(), any_content);
            assert_eq!(found.unwrap().contents.unwrap().end_before_recovery, (Term(highest), Index(2)));
            assert_eq!(recover(dir.path()), ForcedEntry { index: Index(3), term: Term(once) }, "{earlier:?}");
            let loaded = locked(dir.path()).load(AutoRecovery::Off).unwrap();
            assert_eq!((loaded.entries.len(), loaded.has_losses), (3, false));
            assert_eq!(loaded.entries[2].payload, forced().encode());
        }
    }
}

#[test]
fn a_forced_entry_stays_once_its_sole_voter_may_have_sent_it_to_others() {
    let dir = written(&[1, 2], 2);
    let first = recover(dir.path());
    assert_eq!(recover(dir.path()), first);
    set_term(dir.path(), first.term.0 + 1);
    let term = Term(first.term.0 + FORCED_TERM_STEP);
    assert_eq!(recover(dir.path()), ForcedEntry { index: first.index.next(), term });
}

#[test]
fn an_ordinary_configuration_that_is_known_to_be_committed_stays() {
    let dir = written(&[1, 1], 1);
    append_forced(dir.path(), 3, 1);
    let committed = CommitPosition { index: Index(3), term: Term(1), is_sole_voter: true };
    committed.write(&crate::store::fs::Disk, dir.path());
    assert_eq!(recover(dir.path()).index, Index(4));
}

#[test]
fn a_copy_of_a_repeated_recovery_with_another_list_gives_no_amnesia() {
    let source = written(&[1, 2], 2);
    let target = written(&[1, 2], 2);
    for ids in [[7, 8], [7, 9]] {
        let servers = ids.map(|id| server(id, RaftRole::Voter)).into();
        let ForcedEntry { index, .. } =
            locked(source.path()).recover(&Configuration { servers }, AutoRecovery::On).unwrap();
        let segment = ClosedName::new(index, index).to_string();
        std::fs::copy(source.path().join(&segment), target.path().join(&segment)).unwrap();
        for name in ["metadata1", "metadata2"] {
            remove_if_present(&crate::store::fs::Disk, &target.path().join(name)).unwrap();
        }
        assert!(!locked(target.path()).load(AutoRecovery::On).unwrap().has_amnesia, "{ids:?}");
    }
}

#[test]
fn a_recovery_continues_the_id_of_the_cluster_unless_the_directory_is_a_copy() {
    let dir = written(&[1, 2], 2);
    let record = || crate::store::IdFile::read_in(dir.path()).unwrap().unwrap();
    recover(dir.path());
    let first = record();
    assert!(
        first.is_settled && first.lineage.former.is_empty() && first.unconfirmed_servers.len() == 3,
        "{first}"
    );
    recover(dir.path());
    let kept = KeptLog { term: 2, term_start: 2, last_index: 2 };
    assert_eq!(record().kept_logs, [(first.lineage.id, kept)].into());
    let second = record().lineage;
    assert_eq!(second.former, [first.lineage.id]);
    locked(dir.path()).recover_copy(&forced(), AutoRecovery::On).unwrap();
    let copy = record();
    assert!(copy.is_settled && copy.lineage.id != second.id && copy.lineage.former.is_empty(), "{copy}");
}

#[test]
fn metadata_of_a_higher_term_keep_term_and_vote() {
    let dir = written(&[1], 5 * FORCED_TERM_STEP);
    assert_eq!(recover(dir.path()).term, Term(1 + FORCED_TERM_STEP));
    let metadata = locked(dir.path()).metadata();
    assert_eq!((metadata.term.0, metadata.voted_for), (5 * FORCED_TERM_STEP, Some(ServerId(3))));
}

#[test]
fn a_vote_in_the_forced_term_itself_is_kept() {
    let dir = written(&[1], 1 + FORCED_TERM_STEP);
    assert_eq!(recover(dir.path()).term, Term(1 + FORCED_TERM_STEP));
    assert_eq!(locked(dir.path()).metadata().voted_for, Some(ServerId(3)));
}

#[test]
fn logs_keep_their_order_whatever_the_metadata_are() {
    // The server with the shorter log has the higher term, because it campaigned without success.
    let ahead = written(&[1, 3, 3], 3);
    let behind = written(&[1, 3], 9);
    let ahead = recover(ahead.path());
    let behind = recover(behind.path());
    assert!((ahead.term, ahead.index) > (behind.term, behind.index));
}

#[test]
fn a_term_one_in_the_middle_of_the_log_does_not_lower_the_new_term() {
    let dir = written(&[1, 3, 1], 3);
    assert_eq!(recover(dir.path()).term, Term(3 + FORCED_TERM_STEP));
}

#[test]
fn an_empty_directory_is_given_term_one_and_is_not_bootstrapped_again() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(last_entry(dir.path()), (0, 0));
    assert_eq!(recover(dir.path()), ForcedEntry { index: Index(1), term: Term(1) });
    assert_eq!(last_entry(dir.path()), (1, 1));
    let mut directory = locked(dir.path());
    directory.bootstrap(&Configuration { servers: vec![server(1, RaftRole::Voter)] }).unwrap();
    assert_eq!(directory.load(AutoRecovery::Off).unwrap().entries.len(), 1);
}

#[test]
fn an_entry_after_those_of_term_zero_gets_a_term_that_no_leader_has_used() {
    let dir = tempfile::tempdir().unwrap();
    append_forced(dir.path(), 1, 0);
    for _ in 0..2 {
        assert_eq!(recover(dir.path()), ForcedEntry { index: Index(2), term: Term(FORCED_TERM_STEP) });
    }
}

#[test]
fn a_term_without_room_above_it_is_refused() {
    let dir = written(&[1, u64::MAX / 2], u64::MAX / 2);
    let error = locked(dir.path()).recover(&forced(), AutoRecovery::On).unwrap_err();
    assert!(error.to_string().starts_with("raft_recover(): io: there is no term"), "{error}");
    assert_eq!(last_entry(dir.path()).0, 2, "nothing was written");
}

#[test]
fn a_directory_that_cannot_be_loaded_is_not_recovered() {
    let dir = written(&[1, 2], 2);
    std::fs::write(dir.path().join("0000000000000009-0000000000000009"), "x").unwrap();
    let error = locked(dir.path()).recover(&forced(), AutoRecovery::On).unwrap_err();
    assert!(error.to_string().starts_with("raft_recover(): io: unexpected closed segment"), "{error}");
}

#[test]
fn the_last_entry_of_a_directory_in_use_is_not_told() {
    let dir = written(&[1], 1);
    let open = DataDirectory::open(dir.path()).unwrap();
    let lock = open.lock().unwrap();
    assert_eq!(open.last_entry(AutoRecovery::On), Err(Error::Locked));
    drop(lock);
    assert_eq!(open.last_entry(AutoRecovery::On), Ok((Index(1), Term(1))));
}

#[test]
fn a_crash_at_any_point_leaves_the_old_log_or_the_forced_configuration() {
    let dir = written(&[1, 2], 2);
    let fs = CrashFs::new(Model::new(&files(dir.path())));
    let models = Arc::new(Mutex::new(Vec::new()));
    let taken = Arc::clone(&models);
    fs.before_each(move |_, model| taken.lock().push(model.clone()));
    let mut directory = DataDirectory::open_on(Arc::new(fs.clone()), dir.path()).unwrap().lock().unwrap();
    directory.recover(&forced(), AutoRecovery::On).unwrap();
    drop(directory);
    models.lock().push(fs.model());
    let mut random = Random(1);
    let mut found = Vec::new();
    for model in models.lock().iter() {
        for outcomes in model.crashes(&mut random, false) {
            let after = CrashFs::new(Model::new(&model.after_crash(&outcomes)));
            let mut directory = DataDirectory::open_on(Arc::new(after), dir.path()).unwrap().lock().unwrap();
            let loaded = directory.load(AutoRecovery::Off).unwrap();
            assert!(
                loaded.headers().all(|(_, entry)| entry.term <= loaded.term),
                "{}",
                model.describe(&outcomes)
            );
            found.push(loaded.entries.len());
        }
    }
    let text = format!("crash simulation: a recovery, {} crash points\n", models.lock().len());
    // The test runner does not hide this output.
    std::io::stderr().write_all(text.as_bytes()).unwrap();
    assert!(found.len() > 10 && found.first() == Some(&2) && found.last() == Some(&3), "{found:?}");
    assert!(found.iter().all(|count| matches!(count, 2 | 3)), "{found:?}");
}
