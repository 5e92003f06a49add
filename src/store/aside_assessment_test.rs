use super::*;
use crate::raft::{Configuration, ServerId};
use crate::store::directory::AMNESIA_MARK;
use crate::store::dropped_log::{dropped_path, keep_aside};
use crate::store::load::tests::Built;
use crate::store::snapshot::any_content;
use crate::store::testing::test_fs::TestFs;
use crate::store::{AutoRecovery, CommitPosition, DataDirectory, RepairPlan};
use std::fs;
use std::sync::Arc;

const SECOND: &str = "0000000000000004-0000000000000006";

fn assess(dir: &Built, name: &str) -> AsideAssessment {
    let found = DirectoryInspection::of(dir.path()).unwrap();
    found.assess(dir.path(), found.files.iter().find(|file| file.name == name).unwrap()).unwrap()
}

fn verdict(dir: &Built) -> (&'static str, bool) {
    let assessment = assess(dir, "removed-1");
    (assessment.reason, assessment.is_safe_to_delete)
}

/// Returns a directory whose entries up to 9 are committed, and damaged from 4 on.
fn damaged() -> Built {
    let dir = Built::bootstrapped().closed(4, 6).closed(7, 9).damage(SECOND, 30);
    CommitPosition { index: Index(9), term: Term(1), is_sole_voter: false }.write(&Disk, dir.path());
    dir
}

fn servers() -> Configuration {
    DirectoryInspection::of(Built::bootstrapped().path()).unwrap().configuration().unwrap().clone()
}

fn healed() -> Built {
    let dir = damaged();
    let plan = DataDirectory::open(dir.path()).unwrap().plan_healing(any_content).unwrap();
    plan.run(ServerId(1), &servers()).unwrap();
    dir
}

fn end_amnesia(dir: Built) -> Built {
    fs::remove_file(dir.path().join(AMNESIA_MARK)).unwrap();
    dir
}

#[test]
fn healed_files_are_safe_to_delete_only_when_the_log_has_their_commits_again() {
    let caught_up = end_amnesia(healed()).closed(4, 9).closed_of(2, 10, 11);
    assert_eq!(verdict(&caught_up), ("healed", true));
    let holds = assess(&caught_up, "removed-1").holds;
    assert!(holds.contains("entries between 4 and 9") && holds.contains(SECOND), "{holds}");

    let recovered = healed().closed(4, 9);
    let mut directory = DataDirectory::open(recovered.path()).unwrap().lock().unwrap();
    directory.recover(&servers(), AutoRecovery::Off).unwrap();
    drop(directory);
    for (case, dir) in [
        ("still has amnesia", healed().closed(4, 9)),
        ("the log is shorter", end_amnesia(healed()).closed(4, 8)),
        ("the log has other entries", end_amnesia(healed()).closed_of(2, 4, 12)),
        ("damaged again", end_amnesia(healed()).closed(4, 9).torn(1)),
        ("recovered", recovered),
    ] {
        assert_eq!(verdict(&dir), ("healed", false), "{case}");
    }
}

#[test]
fn entries_that_a_repair_gave_up_are_never_safe_to_delete() {
    let dir = damaged();
    RepairPlan::plan(dir.path()).unwrap().run().unwrap();
    assert_eq!(verdict(&dir.closed(4, 20)), ("repaired", false));
}

#[test]
fn files_that_a_snapshot_contains_are_safe_to_delete_only_with_their_recorded_reason() {
    let dir = Built::bootstrapped().closed(7, 9).snapshot(1, 8, 1);
    dir.load().unwrap();
    assert_eq!(verdict(&dir), ("unneeded", true));
    let record = dir.path().join("removed-1").join(REASON_FILE);
    for content in ["reason: of_a_later_release\ndetail: \n", "reason: unneeded\n"] {
        fs::write(&record, content).unwrap();
        assert_eq!(verdict(&dir), ("unknown", false), "{content}");
    }
    fs::remove_file(record).unwrap();
    assert_eq!(verdict(&dir), ("unknown", false));
}

#[test]
fn the_log_of_another_cluster_and_lost_commits_must_be_kept() {
    let dir = Built::bootstrapped();
    keep_aside(&Disk, dir.path(), &dropped_path(dir.path(), Index(3), Term(1)), Term(1)).unwrap();
    let mut directory = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
    let mut loaded = directory.load(AutoRecovery::Off).unwrap();
    directory.ignore_foreign_log(ServerId(7), &mut loaded).unwrap().unwrap().set_aside().unwrap();
    drop(directory);
    assert_eq!(verdict(&dir), ("other_cluster", false));
    assert!(assess(&dir, "removed-1").holds.contains("its nodes were 1@s1, 2@s2"));
    fs::remove_file(dir.path().join("dropped-3-1").join(REASON_FILE)).unwrap();
    let dropped = assess(&dir, "dropped-3-1");
    assert_eq!((dropped.reason, dropped.is_safe_to_delete), ("lost_commits", false));
}

#[test]
fn a_disk_without_room_for_the_reason_does_not_stop_a_repair() {
    let dir = damaged();
    let full = TestFs::new();
    full.no_space(&["create tmp-reason"], 1);
    RepairPlan::plan_on(Arc::new(full), dir.path(), any_content).unwrap().run().unwrap();
    assert_eq!(verdict(&dir), ("unknown", false));
}
