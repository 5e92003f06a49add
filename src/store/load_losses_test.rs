use super::*;
use crate::store::directory::AMNESIA_MARK;
use crate::store::fs::Disk;
use crate::store::load::tests::{Built, ZEROS};
use crate::store::{DataDirectory, DirectoryInspection, RepairPlan};
use std::fs;

const SNAPSHOT: &str = "snapshot-1-6-1";

fn remove(dir: &Built, names: &[&str]) {
    names.iter().for_each(|name| fs::remove_file(dir.path().join(name)).unwrap());
}

/// Returns a directory with the entries 1 to 9, of which 1 to 6 are in `hidden-*` segments.
fn hidden() -> Built {
    let dir = Built::bootstrapped().closed(4, 6).closed(7, 9).snapshot(1, 6, 1);
    for name in ["0000000000000001-0000000000000003", "0000000000000004-0000000000000006"] {
        let hidden = format!("hidden-{name}-before-{SNAPSHOT}");
        fs::rename(dir.path().join(name), dir.path().join(hidden)).unwrap();
    }
    dir
}

#[test]
fn hidden_segments_are_part_of_the_log_whatever_becomes_of_their_snapshot() {
    let without_snapshot = hidden();
    remove(&without_snapshot, &[SNAPSHOT, "snapshot-1-6-1.meta"]);
    let repaired = hidden().damage("snapshot-1-6-1.meta", 20);
    let plan = RepairPlan::plan(repaired.path()).unwrap();
    assert_eq!((plan.last_index, plan.is_lossy), (Index(9), false));
    plan.run().unwrap();
    for dir in [hidden(), without_snapshot, repaired] {
        let predicted = DirectoryInspection::of(dir.path()).unwrap().contents.unwrap();
        assert_eq!((predicted.first_index, predicted.last_index), (Index(1), Index(9)));
        let loaded = dir.load().unwrap();
        assert_eq!((loaded.first_index, loaded.next_index()), (Index(1), Index(10)));
        assert!(dir.path().join("0000000000000004-0000000000000006").exists());
    }
}

#[test]
fn a_single_batch_after_the_snapshot_does_not_take_the_place_of_a_missing_segment() {
    let loaded = Built::bootstrapped().snapshot(1, 4, 1).placed(1, 5..=5).load().unwrap();
    assert_eq!((loaded.first_index, loaded.next_index()), (Index(5), Index(6)));
}

#[test]
fn damage_before_a_missing_segment_costs_no_entry_after_the_snapshot() {
    let damaged = || {
        let dir = Built::bootstrapped().closed(4, 6).snapshot(1, 9, 1).file("open-1", ZEROS);
        dir.damage("0000000000000004-0000000000000006", 12)
    };
    for last in [10, 15] {
        let loaded = damaged().placed(2, 10..=last).load().unwrap();
        assert_eq!((loaded.next_index(), loaded.is_lossy), (Index(last + 1), false));
    }
    // These continue the damaged segment, so they must not be put after the snapshot.
    for dir in [damaged().placed(2, 7..=11), damaged().open(2, 7..=11, ZEROS)] {
        let loaded = dir.load().unwrap();
        assert_eq!((loaded.next_index(), loaded.is_lossy), (Index(10), true));
    }
}

#[test]
fn a_log_that_ends_before_a_known_commit_is_a_loss() {
    let dir = Built::bootstrapped().placed(1, 4..=5);
    CommitPosition { index: Index(6), term: Term(1), is_sole_voter: false }.write(&Disk, dir.path());
    let strict = DataDirectory::open(dir.path()).unwrap().lock().unwrap().load(AutoRecovery::Off);
    assert!(strict.unwrap_err().to_string().contains("committed entries up to 6"));
    let loaded = dir.load().unwrap();
    assert!(loaded.is_lossy && loaded.has_amnesia);
    // The mark names that commit, also after the next start.
    dir.load().unwrap();
    assert_eq!(fs::read(dir.path().join(AMNESIA_MARK)).unwrap()[..8], 6u64.to_le_bytes());
}

#[test]
fn an_open_segment_without_its_attribute_never_gets_wrong_indexes() {
    let after_gap = Built::bootstrapped().placed(1, 7..=8);
    let of_one_batch = Built::bootstrapped().placed(1, 7..=7);
    let of_c = Built::bootstrapped().open(1, 7..=8, ZEROS);
    for dir in [&of_one_batch, &of_c] {
        CommitPosition { index: Index(7), term: Term(1), is_sole_voter: false }.write(&Disk, dir.path());
    }
    for dir in [after_gap, of_one_batch, of_c] {
        assert!(dir.load().unwrap_err().to_string().contains("a file is missing"));
        RepairPlan::plan(dir.path()).unwrap().run().unwrap();
        assert_eq!(dir.load().unwrap().next_index(), Index(4));
    }
    let loaded = Built::bootstrapped().snapshot(1, 6, 1).placed(1, 7..=8).load().unwrap();
    assert_eq!((loaded.first_index, loaded.next_index()), (Index(7), Index(9)));
}

#[test]
fn the_rest_of_a_snapshot_is_kept_and_reported() {
    for (missing, kept) in [(SNAPSHOT, "snapshot-1-6-1.meta"), ("snapshot-1-6-1.meta", SNAPSHOT)] {
        let dir = Built::bootstrapped().closed(4, 6).snapshot(1, 6, 1);
        remove(&dir, &[missing]);
        assert_eq!(dir.load().unwrap().damage.len(), 1, "{missing}");
        assert!(dir.path().join("removed-1").join(kept).exists());
    }
}

#[test]
fn a_copy_of_a_recovered_log_votes_until_it_loses_the_metadata_of_its_first_start() {
    let dir = Built::bootstrapped();
    let found = DirectoryInspection::of(dir.path()).unwrap();
    let mut directory = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
    directory.recover(found.configuration().unwrap(), AutoRecovery::Off).unwrap();
    drop(directory);
    for has_started in [false, true] {
        crate::store::metadata::NAMES.iter().for_each(|name| drop(fs::remove_file(dir.path().join(name))));
        assert_eq!(dir.load().unwrap().has_amnesia, has_started);
        assert_eq!(dir.path().join(AMNESIA_MARK).exists(), has_started);
    }
}

#[test]
fn an_open_segment_that_follows_the_snapshot_needs_no_segment_before_it() {
    let dir = Built::bootstrapped().snapshot(1, 6, 1).open(1, 7..=8, ZEROS);
    Disk.open(&dir.path().join("open-1")).unwrap().note_first_index(Index(7));
    let loaded = dir.load().unwrap();
    assert_eq!((loaded.first_index, loaded.next_index(), loaded.is_lossy), (Index(7), Index(9), false));
}

#[test]
fn a_version_that_is_too_high_is_a_lost_vote() {
    let dir = Built::bootstrapped();
    RaftMetadata::read(&Disk, dir.path()).unwrap().complete(&Disk, dir.path()).unwrap();
    let dir = dir.damage("metadata2", 15);
    assert!(dir.load().unwrap().has_amnesia);
    assert_eq!(dir.load().unwrap().damage, [] as [&str; 0]);
}
