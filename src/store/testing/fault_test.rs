//! Disks on which operations fail, once or from then on, during a life as described in [`super`]. Every kind
//! of operation is tested. An operation that fails may have had its full effect, half of it, or none.
//!
//! The store must end without a panic and report which operation failed on which file. No change that it
//! reported as durable may be missing after a restart of the process or the machine with an intact disk.
//! State that a restarted process has loaded counts as reported, too.
//!
//! `FAULT_LIVES=` sets the number of lives. In each of them every operation fails in at least one way. A life
//! does not always contain every kind of operation: for example, its random requests may never remove a file.
//! The test then adds lives with the next seeds, until every kind of operation has failed.

use super::*;
use rustix::io::Errno;
use std::collections::BTreeSet;

/// Default of `FAULT_LIVES=`.
const LIVES_DEFAULT: u64 = 1;
/// Largest number of lives that are added because a kind of operation has not occurred yet.
const ADDED_LIVES_MAX: u64 = 10;
/// Kinds of operations that must fail in each run of the test, in alphabetical order.
const KINDS: &str = "allocate create list open read remove rename set_len size sync sync_data sync_dir write";
/// Number of requests in a life.
const STEPS: usize = 12;

/// Result of a life with a fault.
struct Outcome {
    /// Operations that failed.
    failed: Vec<String>,
    /// Error of the store or its start; `None` if it could continue.
    error: Option<String>,
    fs: CrashFs,
    expected: Expected,
}

fn life(seed: u64, dir: &Path, before: &Files, fault: Option<Fault>) -> Outcome {
    let fs = CrashFs::new(Model::new(before));
    let expected = Arc::new(Mutex::new(match before.is_empty() {
        true => Expected::of_a_new_directory(),
        false => Expected::of(&load(before, dir).unwrap()),
    }));
    fs.fail(fault);
    let points = Arc::default();
    let life = Life::start(fs.clone(), dir, Arc::clone(&expected), seed, &points);
    let error = life.and_then(|life| life.run(STEPS)).err();
    fs.fail(None);
    let expected = expected.lock().clone();
    Outcome { failed: fs.failed(), error, fs, expected }
}

/// Checks a restart of the machine and one of the process. The process may load state that is not durable,
/// and this state must then survive any power failure.
fn check(outcome: &Outcome, dir: &Path, random: &mut Random) -> Result<usize, String> {
    let model = outcome.fs.model();
    let restarted = CrashFs::new(model.clone());
    let mut directory =
        DataDirectory::open_on(Arc::new(restarted.clone()), dir).and_then(|directory| directory.lock());
    let loaded = directory.as_mut().map_err(|e| e.clone()).and_then(|it| it.load(AutoRecovery::Off));
    let loaded = loaded.map_err(|e| e.to_string())?;
    outcome.expected.check(&loaded)?;
    drop(directory);
    let after_a_restart = |reason| format!("after a restart of the process, {reason}");
    let tried = check_crashes(&restarted.model(), &Expected::of(&loaded), dir, random);
    Ok(check_crashes(&model, &outcome.expected, dir, random)? + tried.map_err(after_a_restart)?)
}

fn check_crashes(
    model: &Model,
    expected: &Expected,
    dir: &Path,
    random: &mut Random,
) -> Result<usize, String> {
    let crashes = model.crashes(random, true);
    for outcomes in &crashes {
        let found = load(&model.after_crash(outcomes), dir).and_then(|loaded| expected.check(&loaded));
        found.map_err(|reason| format!("after a crash with\n{}{reason}", model.describe(outcomes)))?;
    }
    Ok(crashes.len())
}

/// Creates files with a snapshot and several segments.
pub(super) fn grown(seed: u64, dir: &Path) -> Files {
    let outcome = life(seed, dir, &Files::new(), None);
    assert_eq!(outcome.error, None);
    let model = outcome.fs.model();
    model.after_crash(&vec![ChangeOutcome::Kept; model.writes().len()])
}

/// Whether an error text contains the file, or at least the directory, and the reason.
fn is_precise(error: &str, dir: &Path, errno: Errno) -> bool {
    let names = ["metadata1", "metadata2", "segment 0", "segment open-", "snapshot-", dir.to_str().unwrap()];
    error.contains(&io::Error::from(errno).to_string()) && names.iter().any(|name| error.contains(name))
}

/// Statistics of the tests.
#[derive(Default)]
struct Tried {
    lives: usize,
    /// Number of lives that continued in spite of a fault.
    tolerated: usize,
    directories: usize,
    /// Kinds of operations that were the first to fail.
    kinds: BTreeSet<String>,
}

impl Tried {
    fn has_every_kind(&self) -> bool {
        self.kinds.iter().map(String::as_str).eq(KINDS.split(' '))
    }

    /// Tests one life. Returns false if it ended before the fault.
    fn run(&mut self, seed: u64, dir: &Path, before: &Files, fault: Fault) -> bool {
        let mut context = format!("seed {seed}, {} files, {fault:?}", before.len());
        let outcome = catch_unwind(AssertUnwindSafe(|| life(seed, dir, before, Some(fault))));
        let outcome = outcome.unwrap_or_else(|_| panic!("a panic: {context}"));
        let Some(first) = outcome.failed.first() else { return false };
        context += &format!(", {first}");
        self.kinds.insert(first.split(' ').next().unwrap().to_owned());
        self.lives += 1;
        match &outcome.error {
            None => self.tolerated += 1,
            Some(error) => assert!(is_precise(error, dir, fault.errno), "{context}: {error}"),
        }
        let checked = check(&outcome, dir, &mut Random(seed));
        self.directories += checked.unwrap_or_else(|reason| panic!("{context}: {reason}"));
        true
    }
}

#[test]
fn whatever_operation_fails_is_told_and_nothing_reported_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let mut tried = Tried::default();
    let errors = [(Errno::IO, false), (Errno::IO, true), (Errno::ROFS, true)];
    let effects = [Effect::None, Effect::Half, Effect::All];
    let first_seed = setting("SEED", 1);
    let end_seed = first_seed + setting("FAULT_LIVES", LIVES_DEFAULT);
    for seed in first_seed..end_seed + ADDED_LIVES_MAX {
        if seed >= end_seed && tried.has_every_kind() {
            break;
        }
        for before in [Files::new(), grown(seed + 1000, dir.path())] {
            for (errno, lasts) in errors {
                for (first, effect) in effects.into_iter().enumerate() {
                    // In this way every operation fails at least once.
                    let at = (first..).step_by(effects.len());
                    let mut faults = at.map(|at| Fault { at, lasts, errno, effect });
                    while tried.run(seed, dir.path(), &before, faults.next().unwrap()) {}
                }
            }
        }
    }
    let Tried { lives, tolerated, directories, kinds } = &tried;
    let text = format!(
        "crash simulation: {lives} lives on a failing disk, {tolerated} not hindered by it; \
         {directories} directories\n"
    );
    // The test runner does not hide this output.
    std::io::stderr().write_all(text.as_bytes()).unwrap();
    assert!(tried.has_every_kind(), "{kinds:?}");
}
