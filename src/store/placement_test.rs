use super::*;
use crate::store::fs::Disk;
use crate::store::load::tests::{Built, ZEROS};
use crate::store::position_files::{COMMITTED, TERM_STARTS, write_term_starts};
use crate::store::{AutoRecovery, DataDirectory, RepairPlan};

fn with_commit(dir: Built, index: u64, term: u64, is_sole_voter: bool) -> Built {
    CommitPosition { index: Index(index), term: Term(term), is_sole_voter }.write(&Disk, dir.path());
    dir
}

fn with_attribute(dir: Built, index: u64) -> Built {
    Disk.open(&dir.path().join("open-1")).unwrap().note_first_index(Index(index));
    dir
}

#[test]
fn an_open_segment_of_an_older_copy_is_refused_and_a_repair_keeps_the_rest() {
    let newer = || Built::bootstrapped().closed(4, 6);
    for (case, dir, last) in [
        ("one batch", newer().placed(1, 4..=4), 6),
        ("several batches", newer().placed(1, 4..=6), 6),
        ("the attribute of the overwritten file", with_attribute(newer().placed(1, 4..=4), 7), 6),
        ("only the attribute", with_attribute(newer().open(1, 4..=4, ZEROS), 4), 6),
        ("before the current open segment", newer().placed(1, 4..=4).placed(2, 7..=8), 8),
        ("after the current open segment", newer().placed(1, 7..=8).placed(2, 4..=4), 8),
        (
            "its successors are gone",
            Built::bootstrapped().placed(1, 4..=4).snapshot(1, 20, 1).closed(20, 22),
            22,
        ),
        ("of C dqlite, in an older term", Built::bootstrapped().closed_of(2, 4, 6).open(1, 4..=5, ZEROS), 6),
    ] {
        let refusal = dir.load().unwrap_err().to_string();
        assert!(refusal.contains("left over from an older copy"), "{case}: {refusal}");
        RepairPlan::plan(dir.path()).unwrap().run().unwrap();
        assert_eq!(dir.load().unwrap().next_index(), Index(last + 1), "{case}");
    }
}

#[test]
fn the_content_of_an_open_segment_counts_more_than_the_attribute_of_an_overwritten_file() {
    let dir = with_attribute(Built::bootstrapped().closed(4, 6).placed(1, 7..=7), 4);
    assert_eq!(dir.load().unwrap().next_index(), Index(8));
}

#[test]
fn a_single_batch_after_a_missing_segment_is_refused_whatever_the_recorded_commit() {
    for dir in [
        Built::bootstrapped().placed(1, 7..=7),
        with_commit(Built::bootstrapped().placed(1, 9000..=9000), 5, 1, true),
    ] {
        assert!(dir.load().unwrap_err().to_string().contains("a file is missing"));
    }
}

#[test]
fn a_place_with_an_implausible_index_counts_as_garbage() {
    let dir = Built::bootstrapped().placed(1, 5_000_000..=5_000_000);
    assert_eq!(dir.load().unwrap().next_index(), Index(5));
}

#[test]
fn a_closed_segment_of_an_older_copy_does_not_replace_the_one_with_the_last_commit() {
    let both = |term| with_commit(Built::bootstrapped().closed(4, 5).closed_of(2, 4, 9), 8, term, false);
    let dir = both(2);
    let loaded = dir.load().unwrap();
    assert_eq!((loaded.next_index(), loaded.is_lossy), (Index(10), false));
    assert!(dir.path().join("removed-1/0000000000000004-0000000000000005").exists());
    assert_eq!(RepairPlan::plan(both(2).torn(1).path()).unwrap().last_index, Index(9));
    // Here the longer segment has other entries than the committed ones.
    assert_eq!(both(3).load().unwrap().next_index(), Index(6));
}

#[test]
fn a_snapshot_of_an_older_copy_does_not_replace_a_recovered_log() {
    // The snapshot ends after the recorded commit, or before it.
    for snapshot_index in [20, 5] {
        let dir =
            with_commit(Built::bootstrapped().closed_of(5, 4, 6).snapshot(2, snapshot_index, 1), 6, 5, true);
        // An earlier loss of commits has not saved this log.
        std::fs::create_dir(dir.path().join("dropped-30-2")).unwrap();
        let refusal = dir.load().unwrap_err().to_string();
        assert!(refusal.contains("left over from an older copy"), "{refusal}");
        assert!(dir.path().join("0000000000000004-0000000000000006").exists());
    }
}

fn sole_voter() -> Built {
    Built::new().snapshot(1, 3, 1).closed(1, 3)
}

#[test]
fn a_sole_voter_forgets_a_commit_from_before_its_time_on_c_dqlite() {
    for recovery in [AutoRecovery::On, AutoRecovery::Off] {
        let dir = with_commit(sole_voter().open(1, 4..=5, ZEROS), 40, 1, true);
        write_term_starts(&Disk, dir.path(), &[(Index(2), Term(2))]);
        let loaded = DataDirectory::open(dir.path()).unwrap().lock().unwrap().load(recovery).unwrap();
        assert_eq!((loaded.next_index(), loaded.is_lossy), (Index(6), false));
        assert!(loaded.notes[0].contains("C dqlite has written open-1 since"), "{:?}", loaded.notes);
        assert!(!dir.path().join(COMMITTED).exists() && !dir.path().join(TERM_STARTS).exists());
    }
    // Without a run of C dqlite, the same gap is a loss.
    assert!(with_commit(sole_voter().placed(1, 4..=5), 40, 1, true).load().unwrap().is_lossy);
}

#[test]
fn a_voter_whose_log_went_back_to_an_older_term_on_c_dqlite_starts_without_a_vote() {
    let loaded = with_commit(Built::bootstrapped().open(1, 4..=5, ZEROS), 40, 3, false).load().unwrap();
    assert_eq!((loaded.next_index(), loaded.has_amnesia), (Index(6), true));
}
