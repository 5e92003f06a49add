//! Repairs of damaged directories that are interrupted by a power failure at any operation, and retried.

use super::faults::grown;
use super::*;
use crate::store::repair::{RepairPlan, RepairStep};

/// Default of `REPAIR_SEEDS=`.
const SEEDS_DEFAULT: u64 = 1;
/// Smallest number of repairs that are tried.
const REPAIRS_MIN: usize = 16;
/// Largest number of additional seeds for them.
const SEEDS_ADDED_MAX: u64 = 20;

fn plan_repair(fs: &CrashFs, dir: &Path) -> Result<RepairPlan, Error> {
    RepairPlan::plan_on(Arc::new(fs.clone()), dir, crate::store::snapshot::any_content)
}

/// Returns copies of a directory, each with one damaged file.
fn damages(files: &Files) -> Vec<(String, Files)> {
    let mut all = Vec::new();
    for (name, content) in files {
        let used = content.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let mut add = |what: &str, content: Option<Vec<u8>>| {
            let mut damaged = files.clone();
            match content {
                Some(content) => damaged.insert(name.clone(), Arc::new(content)),
                None => damaged.remove(name),
            };
            all.push((format!("{name} {what}"), damaged));
        };
        for part in 1..4 {
            let mut flipped = content.to_vec();
            if let Some(byte) = flipped.get_mut(used * part / 3) {
                *byte ^= 0x10;
            }
            add(&format!("flipped at {part}/3"), Some(flipped));
        }
        add("cut", Some(content[..used / 2].to_vec()));
        add("gone", None);
    }
    all
}

/// Checks that the contents of all complete files still exist, under any name.
fn assert_kept(before: &Files, after: &Files, context: &str) {
    for (name, content) in before.iter().filter(|(name, _)| !name.starts_with("tmp-")) {
        assert!(after.values().any(|kept| kept == content), "{context}: {name} is gone");
    }
}

/// Tests all crashes of a repair. Returns the number of crash points and of directories after a crash.
fn explore(before: &Files, dir: &Path, damage: &str) -> (usize, usize) {
    let fs = CrashFs::new(Model::new(before));
    let plan = plan_repair(&fs, dir).unwrap();
    let last = plan.last_index;
    let points = Arc::new(Mutex::new(Vec::new()));
    let taken = Arc::clone(&points);
    fs.before_each(move |operation, model| taken.lock().push((operation.to_owned(), model.clone())));
    plan.run().unwrap();
    points.lock().push(("the end".into(), fs.model()));
    let mut random = Random(1);
    let mut count = 0;
    let points = points.lock();
    for (operation, model) in &*points {
        for outcomes in model.crashes(&mut random, false) {
            count += 1;
            let context = format!("{damage}, before {operation}:\n{}", model.describe(&outcomes));
            let found = model.after_crash(&outcomes);
            assert_kept(before, &found, &context);
            let fs = CrashFs::new(Model::new(&found));
            let again = plan_repair(&fs, dir).unwrap_or_else(|e| panic!("{context}: {e}"));
            assert_eq!(again.last_index, last, "{context}");
            again.run().unwrap();
            let model = fs.model();
            let repaired = model.after_crash(&vec![ChangeOutcome::Lost; model.writes().len()]);
            assert_kept(before, &repaired, &context);
            let after = CrashFs::new(Model::new(&repaired));
            let left = plan_repair(&after, dir).unwrap();
            assert!(left.steps.is_empty(), "{context}: there is more to do: {:?}", left.steps);
            drop(left);
            let loaded = load(&repaired, dir).unwrap_or_else(|e| panic!("{context}: {e}"));
            assert_eq!(loaded.next_index(), last.next(), "{context}");
        }
    }
    (points.len(), count)
}

#[test]
fn a_repair_that_is_cut_off_anywhere_is_finished_by_the_next_one_and_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut repairs = 0;
    let mut points = 0;
    let mut directories = 0;
    let first = setting("SEED", 1);
    let end = first + setting("REPAIR_SEEDS", SEEDS_DEFAULT);
    for seed in first..end + SEEDS_ADDED_MAX {
        // The threads of the store decide how many files a directory has when it is copied. So a busy
        // machine may need more directories.
        if seed >= end && repairs >= REPAIRS_MIN {
            break;
        }
        for (damage, before) in damages(&grown(seed, dir.path())) {
            let planned = plan_repair(&CrashFs::new(Model::new(&before)), dir.path());
            // Either no repair is needed, or nothing can be kept.
            if !planned.is_ok_and(|plan| !plan.steps.is_empty()) {
                continue;
            }
            let (tried, found) = explore(&before, dir.path(), &format!("seed {seed}, {damage}"));
            repairs += 1;
            points += tried;
            directories += found;
        }
    }
    let text =
        format!("crash simulation: {repairs} repairs, {points} crash points, {directories} directories\n");
    // The test runner does not hide this output.
    std::io::stderr().write_all(text.as_bytes()).unwrap();
    assert!(repairs >= REPAIRS_MIN && points > 100, "{text}");
}

#[test]
fn a_term_that_a_repair_moved_away_is_not_used_again() {
    let dir = tempfile::tempdir().unwrap();
    let server = Some(ServerId(1));
    let voted_in = Term(50_000_000);
    let mut directory = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
    directory.bootstrap(&configuration()).unwrap();
    directory.recover(&configuration(), AutoRecovery::Off).unwrap();
    directory.load(AutoRecovery::Off).unwrap();
    let mut metadata = directory.metadata();
    metadata.write(&crate::store::fs::Disk, dir.path(), voted_in, server).unwrap();
    drop(directory);
    // The repair was interrupted after both files had been moved.
    std::fs::create_dir(dir.path().join("removed-2")).unwrap();
    for name in ["metadata1", "metadata2"] {
        std::fs::rename(dir.path().join(name), dir.path().join("removed-2").join(name)).unwrap();
    }
    let plan = RepairPlan::plan(dir.path()).unwrap();
    let Some(RepairStep::NewTerm { term, .. }) = plan.steps.last() else { panic!("{:?}", plan.steps) };
    assert!(*term > voted_in, "{term}");
}
