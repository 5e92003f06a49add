use super::*;
use crate::config::FORCED_TERM_STEP;
use crate::raft::{ConfiguredServer, RaftRole};
use crate::store::file_names::StoreFileName;
use crate::store::load::tests::{Built, TORN, ZEROS};
use crate::store::testing::test_fs::TestFs;
use std::os::unix::fs::{MetadataExt, chown};

const FIRST: &str = "0000000000000001-0000000000000003";
const SECOND: &str = "0000000000000004-0000000000000006";

/// Creates a log whose second closed segment has a batch for each entry up to `last`, followed by `tail`.
fn with_second(last: u64, tail: &[u8]) -> Built {
    let dir = Built::bootstrapped().open(1, 4..=last, tail);
    fs::rename(dir.path().join("open-1"), dir.path().join(SECOND)).unwrap();
    dir
}

/// Describes a plan, with short names for closed segments.
fn summary(plan: &RepairPlan) -> String {
    let short = |file: &str| match StoreFileName::parse(file) {
        StoreFileName::Closed(name) => format!("{}-{}", name.first, name.last),
        _ => file.to_owned(),
    };
    let step = |step: &RepairStep| match step {
        RepairStep::Move { .. } => format!("move {}, ", short(step.file())),
        RepairStep::Cut { kept, .. } => format!("cut {} to {}, ", short(step.file()), short(kept)),
        RepairStep::NewTerm { term, reason } => format!("term {term} as {reason}, "),
    };
    format!("{}keep {}", plan.steps.iter().map(step).collect::<String>(), plan.last_index)
}

/// Checks the plan, carries it out, and checks that a start then loads what the plan has promised.
#[track_caller]
fn assert_repair(dir: Built, expected: &str) {
    let plan = RepairPlan::plan_on(Arc::new(TestFs::new()), dir.path(), snapshot::any_content).unwrap();
    assert_eq!(summary(&plan), expected);
    let last = plan.last_index;
    plan.run().unwrap();
    let contents = DirectoryInspection::of(dir.path()).unwrap().contents.unwrap();
    assert_eq!((contents.last_index, contents.is_lossy()), (last, false), "{:?}", contents.notes);
}

fn refusal(dir: &Built) -> String {
    RepairPlan::plan(dir.path()).err().expect("a refusal").to_string()
}

#[test]
fn a_damaged_closed_segment_keeps_its_intact_batches_and_ends_the_log() {
    // A batch has 48 bytes.
    let third_batch = with_second(6, &[]).damage(SECOND, 8 + 2 * 48 + 40);
    assert_repair(third_batch.closed(7, 9), "move 7-9, cut 4-6 to 4-5, keep 5");
    assert_repair(with_second(6, ZEROS).closed(7, 9), "cut 4-6 to 4-6, keep 9");
    assert_repair(with_second(6, &[]).damage(SECOND, 0), "cut 4-6 to 4-6, keep 6");
    assert_repair(with_second(5, &[]), "cut 4-6 to 4-5, keep 5");
    assert_repair(with_second(7, &[]), "move 4-6, keep 3");
}

#[test]
fn segments_after_a_gap_are_moved_away_unless_they_were_never_written() {
    let dir = Built::bootstrapped().closed(4, 6).closed(8, 9).closed(10, 11).open(1, 12..=13, ZEROS);
    let dir = dir.file("open-2", ZEROS).file("open-3", TORN);
    assert_repair(dir, "move open-3, move open-1, move 10-11, move 8-9, keep 6");
}

#[test]
fn open_segments_are_kept_up_to_the_first_damage() {
    let dir = Built::bootstrapped().file("open-1", ZEROS).open(2, 4..=5, ZEROS).open(3, 6..=7, TORN);
    assert_repair(dir.open(4, 8..=9, ZEROS), "move open-4, cut open-3 to open-3, keep 7");
    let only_open = Built::new().open(1, 1..=3, TORN);
    assert_eq!(summary(&RepairPlan::plan(only_open.path()).unwrap()), "cut open-1 to open-1, keep 3");
}

#[test]
fn an_open_segment_after_a_deleted_file_is_moved_away() {
    let beginning_at = |first, tail| {
        let dir = Built::bootstrapped().open(1, first..=8, tail);
        Disk.open(&dir.path().join("open-1")).unwrap().note_first_index(Index(first));
        dir
    };
    assert_repair(beginning_at(7, ZEROS), "move open-1, keep 3");
    assert_repair(beginning_at(7, TORN), "move open-1, keep 3");
    assert_repair(beginning_at(4, TORN), "cut open-1 to open-1, keep 8");
}

#[test]
fn the_original_of_a_truncated_segment_is_moved_away_once() {
    assert_repair(
        Built::bootstrapped().closed(4, 9).closed(4, 6).closed(10, 12),
        "move 10-12, move 4-9, keep 6",
    );
    assert_repair(Built::bootstrapped().closed(5, 9).closed(5, 6), "move 5-6, move 5-9, keep 3");
}

#[test]
fn the_newest_snapshot_that_can_be_read_to_its_end_is_kept() {
    let dir = Built::new().closed(4, 9).snapshot(1, 5, 1).snapshot(1, 8, 2).damage("snapshot-1-8-2", 20);
    assert_repair(dir, "move snapshot-1-8-2, move snapshot-1-8-2.meta, keep 9");
}

#[test]
fn closed_segments_that_continue_the_snapshot_are_kept() {
    for dir in [
        Built::new().closed(7, 9),
        Built::new().closed(4, 9),
        // Intact segments before a gap do no harm.
        Built::bootstrapped().closed(5, 9),
    ] {
        assert_repair(dir.snapshot(1, 6, 1).open(1, 10..=11, TORN), "cut open-1 to open-1, keep 11");
    }
    let dir = Built::bootstrapped().damage(FIRST, 60).closed(5, 9).snapshot(1, 6, 1).open(1, 10..=11, TORN);
    assert_repair(dir, "move 1-3, cut open-1 to open-1, keep 11");
}

#[test]
fn closed_segments_that_do_not_continue_the_snapshot_are_not_counted() {
    let after_a_gap = Built::new().closed(8, 9).snapshot(1, 6, 1).open(1, 10..=11, ZEROS);
    assert_repair(after_a_gap, "move open-1, move 8-9, keep 6");
    assert_repair(Built::new().closed(4, 9).snapshot(2, 6, 1).torn(1), "move open-1, move 4-9, keep 6");
    assert_repair(Built::new().closed(4, 6).snapshot(2, 6, 1).torn(1), "move open-1, keep 6");
    assert_repair(Built::new().closed(4, 5).snapshot(1, 6, 1).torn(1), "move open-1, keep 6");
    let overlapping = Built::new().closed(4, 9).closed(5, 5).snapshot(1, 6, 1).torn(1);
    assert_repair(overlapping, "move open-1, move 5-5, keep 9");
}

#[test]
fn nothing_can_be_kept_without_a_snapshot_or_the_first_configuration() {
    let command_first = Built::new().closed(4, 6);
    fs::rename(command_first.path().join(SECOND), command_first.path().join(FIRST)).unwrap();
    for dir in [command_first, Built::new().closed(4, 6), Built::new().open(1, 2..=3, ZEROS)] {
        assert!(refusal(&dir).contains("nothing can be kept"), "{}", refusal(&dir));
    }
}

#[test]
fn open_segments_count_from_the_end_of_closed_ones_that_are_older_than_the_snapshot() {
    let ending_at = |last, tail| {
        let dir = Built::bootstrapped().open(1, 4..=last, tail).snapshot(1, 6, 1);
        Disk.open(&dir.path().join("open-1")).unwrap().note_first_index(Index(4));
        dir
    };
    assert_repair(ending_at(8, TORN), "cut open-1 to open-1, keep 8");
    assert_repair(ending_at(6, TORN), "cut open-1 to open-1, keep 6");
    assert_repair(ending_at(5, TORN), "move open-1, keep 6");
    assert_repair(ending_at(5, ZEROS), "move open-1, keep 6");
}

#[test]
fn the_segment_that_tells_where_the_open_ones_begin_is_moved_last() {
    let dir = Built::bootstrapped().file(SECOND, b"cut").snapshot(1, 6, 1).open(1, 7..=12, ZEROS);
    assert_repair(dir, "move 1-3, move 4-6, keep 12");
}

#[test]
fn an_open_segment_that_follows_the_snapshot_needs_no_closed_one_before_it() {
    for last in [7, 12] {
        let dir = Built::bootstrapped().snapshot(1, 6, 1).file("open-1", ZEROS).placed(2, 7..=last).torn(3);
        assert_repair(dir, &format!("move 1-3, move open-3, keep {last}"));
    }
}

#[test]
fn a_directory_that_cannot_start_is_never_called_sound() {
    let dir = Built::bootstrapped().open(1, 4..=7, ZEROS).snapshot(2, 6, 1);
    assert_eq!(refusal(&dir), dir.load().unwrap_err().to_string());
}

#[test]
fn metadata_that_is_missing_or_older_than_the_log_is_replaced() {
    let dir = Built::bootstrapped().closed_of(12, 4, 5);
    let term = 12 + FORCED_TERM_STEP;
    let reason = "the log is at term 12, the metadata at 9";
    assert_repair(dir, &format!("move metadata1, term {term} as {reason}, keep 5"));
    let dir = Built::bootstrapped();
    let term = 1 + FORCED_TERM_STEP;
    fs::remove_file(dir.path().join("metadata1")).unwrap();
    assert_repair(dir, &format!("term {term} as metadata1 and metadata2 are missing, keep 3"));
}

#[test]
fn metadata_is_replaced_if_one_of_its_files_was_lost() {
    for (lost, left, term) in [("metadata1", "metadata2", 10), ("metadata2", "metadata1", 11)] {
        let dir = Built::bootstrapped();
        let mut metadata = RaftMetadata::read(&Disk, dir.path()).unwrap();
        (10..=11).for_each(|term| metadata.write(&Disk, dir.path(), Term(term), None).unwrap());
        fs::remove_file(dir.path().join(lost)).unwrap();
        let term = term + FORCED_TERM_STEP;
        assert_repair(dir, &format!("move {left}, term {term} as {lost} is missing, keep 3"));
    }
}

#[test]
fn each_repair_moves_files_into_a_new_folder_or_says_why_it_cannot() {
    let dir = Built::bootstrapped().torn(1);
    let test_fs = TestFs::new();
    let run =
        || RepairPlan::plan_on(Arc::new(test_fs.clone()), dir.path(), snapshot::any_content).unwrap().run();
    fs::create_dir(dir.path().join("removed-1")).unwrap();
    test_fs.no_space(&["create_dir removed-2"], 1);
    let error = run().unwrap_err().to_string();
    assert!(error.starts_with("create a folder in") && error.ends_with("(os error 28)"), "{error}");
    assert_eq!(run(), Ok(Some(dir.path().join("removed-2"))));
}

#[test]
fn a_file_that_cannot_be_read_is_neither_healed_nor_repaired() {
    let segment: &[&str] = &["read 0000000000000004"];
    let snapshot: &[&str] = &["read_at snapshot-1-6-1"];
    for (operations, is_permanent) in [
        (segment, true),
        (snapshot, true),
        (&["read metadata1", "read_at metadata1"], true),
        (snapshot, false),
    ] {
        let dir = Built::bootstrapped().closed(4, 6).closed(7, 9).snapshot(1, 6, 1).damage(FIRST, 30);
        let fs = TestFs::new();
        let directory = DataDirectory::open_on(Arc::new(fs.clone()), dir.path()).unwrap();
        assert!(directory.plan_healing(snapshot::any_content).is_some());
        match is_permanent {
            true => fs.short(rustix::io::Errno::IO, operations),
            false => fs.no_space(operations, 1),
        }
        assert!(directory.plan_healing(snapshot::any_content).is_none(), "{operations:?}");
        let repair = RepairPlan::plan_on(Arc::new(fs), dir.path(), snapshot::any_content);
        assert_eq!(matches!(repair, Err(Error::Disk(_))), is_permanent, "{operations:?}");
    }
}

/// Heals server 1 beside a leader with this number of voters, on a disk with so many free bytes.
fn heal(dir: &Built, voters: u64, free: u64) {
    let fs = TestFs::new();
    fs.set_space(free);
    let voter = |id| ConfiguredServer { id: ServerId(id), address: format!("s{id}"), role: RaftRole::Voter };
    let servers = Configuration { servers: (1..=voters).map(voter).collect() };
    let plan = DataDirectory::open_on(Arc::new(fs), dir.path()).unwrap().plan_healing(snapshot::any_content);
    plan.unwrap().run(ServerId(1), &servers).unwrap();
}

#[test]
fn a_healed_directory_has_a_term_and_no_outdated_voters() {
    for (voters, next) in [(2, 4), (3, 1)] {
        let dir = Built::bootstrapped().closed(4, 6).closed(7, 9).damage(SECOND, 30).damage("metadata1", 0);
        heal(&dir, voters, u64::MAX);
        assert_eq!(RaftMetadata::read(&Disk, dir.path()).unwrap().term, Term(1));
        assert!(DirectoryInspection::of(dir.path()).unwrap().contents.unwrap().has_amnesia);
        assert_eq!(dir.load().unwrap().next_index(), Index(next), "{voters} voters");
    }
}

#[test]
fn a_healed_directory_remembers_the_commit_that_it_has_lost() {
    let dir = Built::bootstrapped().closed(4, 6).closed(7, 9).damage(SECOND, 30);
    CommitPosition { index: Index(9), term: Term(1), is_sole_voter: false }.write(&Disk, dir.path());
    heal(&dir, 3, u64::MAX);
    assert_eq!(fs::read(dir.path().join(directory::AMNESIA_MARK)).unwrap()[..8], 9u64.to_le_bytes());
}

#[test]
fn healing_deletes_files_only_if_they_would_take_the_room_for_catching_up() {
    for (free, kept) in [(1 << 30, 2), (1 << 20, 0)] {
        let dir = Built::bootstrapped().closed(4, 6).closed(7, 9).damage(SECOND, 30);
        heal(&dir, 2, free);
        // The file `reason` is there in both cases.
        assert_eq!(fs::read_dir(dir.path().join("removed-1")).unwrap().count(), kept + 1);
        assert_eq!(dir.load().unwrap().next_index(), Index(4));
    }
}

#[test]
fn files_that_root_created_are_given_to_the_owner_of_the_directory() {
    if !rustix::process::geteuid().is_root() {
        // Only root can give files away.
        return;
    }
    let dir = Built::new().file("foreign", b"");
    let path = |name: &str| dir.path().join(name);
    fs::create_dir(path("removed-1")).unwrap();
    fs::write(path("removed-1/open-1"), "").unwrap();
    chown(dir.path(), Some(1000), Some(1001)).unwrap();
    chown(path("foreign"), Some(2000), Some(2001)).unwrap();
    give_to_owner(dir.path()).unwrap();
    let owner = |name| fs::metadata(path(name)).map(|found| (found.uid(), found.gid())).unwrap();
    assert_eq!(["metadata1", "removed-1", "removed-1/open-1"].map(owner), [(1000, 1001); 3]);
    assert_eq!(owner("foreign"), (2000, 2001));
}
